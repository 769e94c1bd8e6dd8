//! A message that a consumer holds, and its settlement.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use swarmmq_admin::job::JobLease;
use swarmmq_protocol::{
    delivery::DeliveryOptions,
    frame::SettleAction,
    id::{Address, Attempt, GroupName, MessageId, Offset, ShardId},
    position::Position,
    time::WallTime,
};
use swarmmq_session::consumer::MergedHandout as Handout;
use tokio::{
    sync::{mpsc::error::SendError as NotSent, oneshot},
    task::JoinHandle,
};

#[cfg(doc)]
use crate::SubscribeOptions;
use crate::{
    Error, Lease, Seen, SettleError,
    commands::{Command, Follower, Settlement},
    completion::{Completed, Completer, Held, Outputs, locked},
    handover::{Appender, Outcome},
    hidden::{Hidden, HiddenHeaders},
    link::Link,
    message::header,
    returned_keys::{OrderedKey, ReturnedKeys},
    spans,
};

/// A message with its lease. Settle it once: with [`ack`](Received::ack),
/// [`retry_in`](Received::retry_in), [`dead_letter`](Received::dead_letter) or
/// [`release`](Received::release).
///
/// A settlement ends in one of three ways, at the latest at [`SubscribeOptions::deadline`]:
///
/// * `Ok`: the settlement is committed.
/// * [`Error::LeaseLost`]: nothing was settled. The lease expired or the consumer was closed.
///   Another consumer has or had the message.
/// * [`Error::Unknown`]: the message may be settled. As long as the consumer exists, the client
///   repeats the settlement, and the message is not delivered again.
///
/// An acknowledgement also stores the [follow-ups](Received::send) and the
/// [result](Received::set_result). With those it has no deadline: it waits for a full target, or
/// through an outage, until its lease is known to be lost or its consumer closes.
///
/// Cancel safety: a settlement starts when its future is first polled, or when
/// [`ack_later`](Received::ack_later) returns. Dropping the future discards only the result.
///
/// **Dropped** without a settlement, for instance by a panic, the message is retried as with
/// [`retry_in`](Received::retry_in): see [`SubscribeOptions::retry_dropped`]. Like every handle it
/// keeps the client open.
///
/// ```
/// # use swarmmq_client::{Message, SubscribeOptions};
/// # swarmmq_testing::doctest(async |client| {
/// # client.producer(Default::default()).send(Message::new("shop.orders", "apples")).await?;
/// let mut consumer = client.subscribe("shop.orders", SubscribeOptions::default()).await?;
/// let first = consumer.next().await.unwrap()?;
/// first.retry_in(None, "no stock").await?;
///
/// let second = consumer.next().await.unwrap()?;
/// assert_eq!((second.id, second.attempt), (first.id, 2));
/// second.ack().await?;
/// # Ok(()) });
/// ```
pub struct Received {
    /// Message id, the same in every delivery. Store it to make processing idempotent.
    pub id: MessageId,
    /// Address that the message comes from; `ADDRESS.dlq` for a dead letter.
    pub address: String,
    /// The principal that has sent it. Only a node together with a reader of the address could
    /// forge that. Empty for a reply.
    pub sender: Arc<str>,
    /// Message key, decrypted.
    pub key: Option<Bytes>,
    /// User headers, decrypted.
    pub headers: Vec<(String, Bytes)>,
    /// Payload, decrypted. Messages that have arrived together share one buffer of about 64 KiB:
    /// copy a small body that is kept for long.
    pub body: Bytes,
    /// Shard that stores the message.
    pub shard: ShardId,
    /// Position of the message in its shard.
    pub offset: Offset,
    /// 1, plus one for each failed attempt.
    pub attempt: u32,
    /// The message was delivered to the group before. A consumer may have processed it, and newer
    /// messages may have been delivered since.
    pub redelivered: bool,
    /// When the message was encrypted, by the producer's clock. For a tick, its time.
    pub published_at: WallTime,
    /// Delay, time to live and priority as the sender has sealed them. A node can ignore them, so
    /// compare them with `published_at` and your clock if that matters.
    pub delivery: DeliveryOptions,
    /// Why the message is a dead letter; empty for other messages.
    pub dead_reason: String,
    pub(crate) settler: Settler,
    pub(crate) span: tracing::Span,
}

/// The part of a [`Received`] that settles it. If `Received` itself had a destructor, programs
/// could not move its body out.
pub(crate) struct Settler {
    pub(crate) settlements: Arc<Settlements>,
    handout: Handout,
    /// Not zero: its group has a rate, and this is the pause between two requests for its start.
    pub(crate) start_within: Duration,
    /// `None`: it has no key, or its group keeps no order of keys.
    pub(crate) key: Option<OrderedKey>,
    /// The program has taken the message and has not settled it.
    retries_when_dropped: AtomicBool,
    /// The program has settled it, so nothing that it hands in would be stored.
    pub(crate) is_settled: AtomicBool,
    /// `None`: its handler has handed nothing in.
    pub(crate) work: Mutex<Option<Box<Work>>>,
}

/// What a handler has done in one attempt.
#[derive(Default)]
pub(crate) struct Work {
    pub(crate) outputs: Outputs,
    /// The results of the steps of earlier attempts by name. `None`: they are not fetched yet.
    pub(crate) steps: Option<BTreeMap<Bytes, Bytes>>,
    /// The names of the steps that have returned in this attempt.
    pub(crate) returned: BTreeSet<String>,
}

impl Settler {
    pub(crate) fn new(
        settlements: Arc<Settlements>,
        handout: Handout,
        retries_when_dropped: bool,
    ) -> Self {
        let (start_within, retries_when_dropped) = (Duration::ZERO, retries_when_dropped.into());
        Self {
            settlements,
            handout,
            start_within,
            key: None,
            retries_when_dropped,
            is_settled: false.into(),
            work: Mutex::new(None),
        }
    }

    /// Notes that the program settles the message, and takes what it has handed in.
    fn take_outputs(&self) -> Option<Outputs> {
        let mut work = locked(&self.work);
        self.retries_when_dropped.store(false, Relaxed);
        self.is_settled.store(true, Relaxed);
        Some(std::mem::take(&mut work.as_mut()?.outputs)).filter(|it| !it.is_empty())
    }

    /// Settles the message together with `outputs`, in a task of its own.
    fn complete(&self, job: Held, outputs: Outputs) -> PendingAck {
        let Self { handout, key, .. } = *self;
        let settlements = Arc::clone(&self.settlements);
        let mut closing = settlements.completer.is_closing.subscribe();
        let task = self.settlements.completer.runtime.spawn(async move {
            let settle =
                |action, reason| settlements.add(Settlement { handout, action, reason }, key);
            // Session and gateway forget the message by the usual settlement.
            match settlements.completer.complete(&job, &outputs, &mut closing).await {
                Completed::Stored => {
                    drop(settle(SettleAction::Ack, String::new()));
                    Ok(())
                }
                Completed::Gone => settle(SettleAction::Ack, String::new()).await,
                Completed::Refused(error, action) => {
                    drop(settle(
                        action,
                        format!("its follow-ups or its result were refused: {}", error.code()),
                    ));
                    Err(error)
                }
            }
        });
        PendingAck { span: tracing::Span::none(), outcome: Pending::Completion(task) }
    }

    fn settle(&self, action: SettleAction, reason: &str) -> PendingAck {
        self.settlements
            .add(Settlement { handout: self.handout, action, reason: reason.to_owned() }, self.key)
    }
}

impl Drop for Settler {
    fn drop(&mut self) {
        if *self.retries_when_dropped.get_mut() {
            // The result is ignored: if the settlement fails, the message comes again all the same.
            drop(self.settle(SettleAction::Nack { delay: None }, "dropped without a settlement"));
        }
    }
}

impl fmt::Debug for Received {
    /// Prints sizes instead of contents, so that decrypted data stays out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Received")
            .field("id", &self.id)
            .field("address", &self.address)
            .field("sender", &self.sender)
            .field("key", &self.key.as_ref().map(Hidden))
            .field("headers", &HiddenHeaders(&self.headers))
            .field("body", &Hidden(&self.body))
            .field("shard", &self.shard)
            .field("offset", &self.offset)
            .field("attempt", &self.attempt)
            .field("redelivered", &self.redelivered)
            .field("published_at", &self.published_at)
            .field("dead_reason", &self.dead_reason)
            .finish_non_exhaustive()
    }
}

impl Received {
    /// Where it is stored. Store that with your data, and resume [after it](Position::after).
    pub fn position(&self) -> Position {
        Position { address: self.address.clone(), shard: self.shard, offset: self.offset }
    }

    /// Begins the processing of `message`, of which `failures` deliveries have failed.
    pub(crate) fn new(message: Seen, failures: u32, settler: Settler, group: &GroupName) -> Self {
        let span = spans::process(&message, group.as_str());
        let Seen { id, address, key, headers, body, shard, offset, published_at, .. } = message;
        Self {
            id,
            address,
            sender: message.sender,
            key,
            headers,
            body,
            shard,
            offset,
            attempt: failures.saturating_add(1),
            redelivered: settler.handout.1.attempt > Attempt(1),
            published_at,
            delivery: message.delivery,
            dead_reason: message.dead_reason,
            settler,
            span,
        }
    }

    pub(crate) fn settle(&self, action: SettleAction, reason: &str) -> PendingAck {
        let name = match action {
            SettleAction::Ack => "ack",
            SettleAction::DeadLetter => "dead_letter",
            SettleAction::Release => "release",
            _ => "nack",
        };
        let span = spans::settle(&self.span, &self.address, (self.id, self.shard), name);
        let pending = match self.settler.take_outputs().filter(|_| action == SettleAction::Ack) {
            Some(outputs) => self.settler.complete(self.held(), outputs),
            None => self.settler.settle(action, reason),
        };
        PendingAck { span, ..pending }
    }

    /// Names this attempt for the requests that need its lease.
    pub(crate) fn held(&self) -> Held {
        let lease = JobLease {
            address: Address::parse_any(&self.address).expect("it was delivered from there"),
            group: self.settler.settlements.group.clone(),
            id: self.id,
            offset: self.offset,
            attempt: self.settler.handout.1.attempt,
        };
        Held { shard: self.shard, lease, sender: Arc::clone(&self.sender) }
    }

    /// The value of the first header with this name.
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        header(&self.headers, name)
    }

    /// The span `process`, which ends when this value is dropped. Run your work within it.
    pub fn span(&self) -> &tracing::Span {
        &self.span
    }

    /// Starts to follow the lease, for work that must stop when it is lost: see [`Lease::lost`].
    /// With [job slots](crate::Consumer::set_job_slots) this also begins the message, and returns
    /// when that report has left.
    ///
    /// Needs no connection. Cost, until the lease ends: one comparison for each step of the client,
    /// and two requests a second for all such leases of an address.
    pub async fn lease(&self) -> Lease {
        let (reply, lease) = oneshot::channel();
        self.follow_lease(Follower::Program(reply));
        // The reply is dropped if the client, the consumer or the lease has ended.
        lease.await.unwrap_or_else(|_| Lease::ended())
    }

    pub(crate) fn follow_lease(&self, follower: Follower) {
        let Settler { settlements, handout, .. } = &self.settler;
        let number = settlements.consumer;
        settlements.send(Command::FollowLease { number, handout: *handout, follower });
    }

    /// Asks whether the rate lets its job start. The follower of its lease gets the response.
    pub(crate) fn request_start(&self) {
        let Settler { settlements, handout, .. } = &self.settler;
        settlements.send(Command::RequestStart { number: settlements.consumer, handout: *handout });
    }

    /// Acknowledges the message. Returns when the settlement is committed.
    pub async fn ack(&self) -> Result<(), SettleError> {
        self.ack_later().await
    }

    /// Acknowledges the message without waiting. The returned handle reports when the settlement is
    /// committed. Use it to process the next message meanwhile.
    pub fn ack_later(&self) -> PendingAck {
        self.settle(SettleAction::Ack, "")
    }

    /// Requests another delivery after `delay`, or with `None` after the default back-off (1 s,
    /// doubling to 60 s).
    ///
    /// This counts as a failed attempt. After the last attempt the message becomes a dead letter
    /// with this reason. The first 256 bytes of the reason are kept, and are not encrypted.
    pub async fn retry_in(&self, delay: Option<Duration>, reason: &str) -> Result<(), SettleError> {
        self.settle(SettleAction::Nack { delay }, reason).await
    }

    /// Moves the message to `ADDRESS.dlq` with this reason, of which the first 256 bytes are kept.
    /// The group does not get it again. The reason is not encrypted.
    pub async fn dead_letter(&self, reason: &str) -> Result<(), SettleError> {
        self.settle(SettleAction::DeadLetter, reason).await
    }

    /// Returns the message unprocessed. It is delivered again at once, perhaps to another consumer.
    /// This does not count as a failed attempt.
    pub async fn release(&self) -> Result<(), SettleError> {
        self.settle(SettleAction::Release, "").await
    }
}

/// The way of a consumer's settlements to the driver. Its messages share it.
#[derive(Debug)]
pub(crate) struct Settlements {
    pub(crate) completer: Completer,
    consumer: u64,
    group: GroupName,
    /// The latest batch. The driver may have taken it.
    open: Mutex<Option<Appender<Settlement, ()>>>,
    returned: Mutex<ReturnedKeys>,
}

impl Settlements {
    pub(crate) fn new(link: Link, consumer: u64, group: GroupName) -> Arc<Self> {
        Arc::new(Self {
            completer: Completer::new(link),
            consumer,
            group,
            open: Mutex::new(None),
            returned: Mutex::default(),
        })
    }

    fn send(&self, command: Command) {
        // A driver that has ended has dropped all followers, and so ended their leases.
        let _gone = self.completer.link.commands.send(command).is_err();
    }

    /// Adds the settlement of one message to the open batch, or begins the next one.
    pub(crate) fn add(&self, mut settlement: Settlement, key: Option<OrderedKey>) -> PendingAck {
        let span = tracing::Span::none();
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if settlement.action.gives_back() {
            locked(&self.returned).add(settlement.handout, key);
        }
        if let Some(appender) = &*open {
            match appender.append(settlement, join_acks) {
                Ok(outcome) => return PendingAck { outcome: Pending::Settlement(outcome), span },
                Err(back) => settlement = back,
            }
        }
        let (appender, replies, outcome) = Appender::begin(settlement, None);
        *open = Some(appender);
        let sent =
            self.completer.link.commands.send(Command::Settle { consumer: self.consumer, replies });
        if let Err(NotSent(Command::Settle { replies, .. })) = sent {
            replies.refuse(Error::Closed);
        }
        PendingAck { outcome: Pending::Settlement(outcome), span }
    }

    /// Gives the next message of the outbox back if it would overtake one of its key. Returns
    /// whether it has.
    pub(crate) fn return_if_follower(&self, handout: Handout, key: OrderedKey) -> bool {
        let is_follower = locked(&self.returned).precede(handout, key);
        if is_follower {
            let release =
                Settlement { handout, action: SettleAction::Release, reason: String::new() };
            // The result is ignored: usually the session has given it back already.
            drop(self.add(release, None));
        }
        is_follower
    }
}

/// Appends `next`. An acknowledgement that continues the last one only makes that longer.
fn join_acks(all: &mut Vec<Settlement>, next: Settlement) {
    let (subscription, handout) = next.handout;
    let is_continued = |last: &&mut Settlement| {
        [last.action, next.action] == [SettleAction::Ack; 2]
            && (last.handout.0, last.handout.1.part(last.handout.1.count, 1))
                == (subscription, handout)
    };
    match all.last_mut().filter(is_continued) {
        Some(last) => last.handout.1.count += 1,
        None => all.push(next),
    }
}

/// A pending settlement. Await it for the result, which is described at [`Received`].
///
/// Cancel safe: it can be awaited by reference, and again. **Dropped**, the settlement still
/// happens, but its result is lost.
#[derive(Debug)]
#[must_use = "a message is known to be settled only when this was awaited"]
pub struct PendingAck {
    span: tracing::Span,
    outcome: Pending,
}

#[derive(Debug)]
enum Pending {
    Settlement(Outcome<Settlement, ()>),
    Completion(JoinHandle<Result<(), SettleError>>),
    /// The result of a completion, for a further poll.
    Ended(Result<(), SettleError>),
}

impl PendingAck {
    /// Whether it also stores follow-ups or a result.
    pub(crate) fn is_completion(&self) -> bool {
        matches!(self.outcome, Pending::Completion(_))
    }
}

impl Future for PendingAck {
    type Output = Result<(), SettleError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = match &mut self.outcome {
            Pending::Settlement(outcome) => ready!(outcome.poll(context)),
            Pending::Ended(result) => result.clone(),
            Pending::Completion(task) => {
                let result = ready!(Pin::new(task).poll(context)).unwrap_or(Err(Error::cut_off()));
                self.outcome = Pending::Ended(result.clone());
                result
            }
        };
        Poll::Ready(result.inspect_err(|error| spans::fail(&self.span, error)))
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_session::consumer::DeliveryId;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_settlement_after_the_client_ended_fails_as_closed() {
        let (commands, inbox) = mpsc::unbounded_channel();
        let id = DeliveryId { shard: ShardId(0), offset: Offset(1) };
        let handout = (1, swarmmq_session::consumer::Handout { id, count: 1, attempt: Attempt(1) });
        let link = Link { commands, deadline: Duration::ZERO };
        let settlements = Settlements::new(link, 1, GroupName::parse("g").unwrap());
        let settler = Settler::new(settlements, handout, false);
        let under_way = settler.settle(SettleAction::Ack, "");
        drop(inbox);
        let late = settler.settle(SettleAction::Ack, "");
        assert_eq!(late.await, Err(Error::Closed));
        assert!(matches!(under_way.await, Err(Error::Unknown { .. })), "it may have been sent");
    }
}
