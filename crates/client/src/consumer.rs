//! Consumers: joining a group, receiving messages with their leases, settling them, and peeking.

use std::{
    collections::VecDeque,
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_core::Stream;
use swarmmq_admin::group::Lifetime;
use swarmmq_protocol::{
    error::Code,
    frame::{Peek, SettleAction, StartAt},
    id::{Address, GroupName, MessageId, Offset, ShardId},
    limits::FRAME_BYTES_MAX,
    time::WallTime,
};
use swarmmq_seal::OpenError;
use swarmmq_session::consumer::MergedHandout as Handout;
use tokio::sync::{
    mpsc::{self, error::SendError as NotSent},
    oneshot,
};
use tokio::task::JoinSet;

use crate::{
    Error, Lease, SettleError, SwarmMq,
    driver::{Command, OUTBOX_MESSAGES, Request, Settlement, Subscription, TakenCounter, after},
    hidden::{Hidden, HiddenHeaders},
    options::setters,
    parse_address, parse_group, spans,
};

/// Largest number of messages in one peek request.
const PEEK_MESSAGES: u16 = 256;
/// Number of messages taken from the outbox before the driver is notified of free space. Half of
/// the outbox, so that neither side waits for the other while messages flow.
const TAKEN_MESSAGES: usize = OUTBOX_MESSAGES / 2;

/// What happens to a message that cannot be decrypted, after the program got the error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Unopened {
    /// The message becomes a dead letter with the error as reason. The group never gets it again.
    ///
    /// This happens at once if the message is corrupt or encrypted with another key, and after
    /// [`SubscribeOptions::key_patience`] if the key is missing. A message of another address is
    /// treated as with [`Unopened::Retry`], because the fault is the node's and not the message's.
    #[default]
    DeadLetter,
    /// The delivery counts as a failed attempt. The message comes again after the usual back-off (1
    /// s, doubling to 60 s), perhaps to a consumer with the right key. After the usual number of
    /// attempts (10) it becomes a dead letter.
    Retry,
}

/// How a consumer joins a group. Each field has a method of the same name that sets it.
///
/// ```
/// use swarmmq_client::{StartAt, SubscribeOptions};
///
/// # swarmmq_testing::doctest(async |client| {
/// let options = SubscribeOptions::default().group("billing").start(StartAt::Oldest);
/// let consumer = client.subscribe("shop.orders", options).await?;
/// # Ok(()) });
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscribeOptions {
    /// Name of the group, by default `default`. The group is created if it does not exist. Every
    /// group gets all messages of an address; the consumers of one group share them.
    pub group: String,
    /// Where a new group starts; `None` for an existing group. By default the first group of an
    /// address starts at the oldest message, later groups start at the end.
    pub start: Option<StartAt>,
    /// When a new group is removed automatically. By default never: the group keeps messages until
    /// it is removed.
    ///
    /// Use [`Lifetime::Temporary`] for a short inspection, and [`Lifetime::Idle`] for consumers
    /// that may not come back. For an existing group the value must match the group's.
    pub lifetime: Lifetime,
    /// Whether a message that a crashed consumer had worked on is handed out alone: after all
    /// earlier ones are settled, and before any later one. Then only a message that crashes its
    /// process becomes a dead letter, not those that ran beside it. Default false, because a
    /// program that collects several messages before it settles one would wait for ever.
    /// [`Consumer::run`] always isolates suspects.
    pub isolate_suspects: bool,
    /// Whether a [`Received`] that is dropped without a settlement counts as a failed attempt and
    /// is retried. Default true.
    ///
    /// If false, the message stays leased until the consumer closes, which releases it. This suits
    /// a program that drops messages only when it stops.
    pub retry_dropped: bool,
    /// Largest number of messages held at a time: delivered and not settled. Default 256. With 1,
    /// the next message comes only after the previous settlement is committed.
    pub credit_messages: u32,
    /// Number of messages fetched before the program asks for them.
    ///
    /// `None` (default) adapts to the program's pace, up to [`SubscribeOptions::credit_messages`].
    /// A program with long jobs gets one message at a time, and the group's other consumers get the
    /// rest. `Some(0)` always fetches one at a time, even for a fast program that works on many
    /// messages at once. [`Consumer::run`] ignores this, and fetches one for each free job slot.
    pub prefetch: Option<u32>,
    /// Largest number of encrypted bytes held at a time. Default 8 MiB. The last message may exceed
    /// the limit.
    pub credit_bytes: u64,
    /// Timeout for joining and for each settlement. Default 30 s.
    pub deadline: Duration,
    /// What happens to messages that cannot be decrypted.
    pub unopened: Unopened,
    /// How long messages wait for a missing payload key. Default 30 s.
    ///
    /// Until then the consumer defers messages that need the key, and they come again a little
    /// later. Waiting for a key is not a failed attempt, whatever the attempt limit of the address.
    /// [`KeyringState::missing`](crate::KeyringState::missing) lists the missing keys. Applies only
    /// with [`Unopened::DeadLetter`].
    pub key_patience: Duration,
}

impl Default for SubscribeOptions {
    fn default() -> Self {
        Self {
            group: "default".into(),
            start: None,
            lifetime: Lifetime::Permanent,
            isolate_suspects: false,
            retry_dropped: true,
            credit_messages: 256,
            prefetch: None,
            credit_bytes: 8 << 20,
            deadline: Duration::from_secs(30),
            unopened: Unopened::default(),
            key_patience: Duration::from_secs(30),
        }
    }
}

impl SubscribeOptions {
    setters! {
        group: into String,
        start: into Option<StartAt>,
        lifetime: Lifetime,
        isolate_suspects: bool,
        retry_dropped: bool,
        credit_messages: u32,
        prefetch: into Option<u32>,
        credit_bytes: u64,
        deadline: Duration,
        unopened: Unopened,
        key_patience: Duration,
    }
}

/// What the driver passes to the program.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all are messages, and a box would cost each an allocation"
)]
pub(crate) enum Handed {
    Message(Received),
    Unopened { id: MessageId, delivery: Handout, error: OpenError },
}

/// The reason stored with the dead letter.
fn why_unopened(error: &OpenError) -> String {
    match error {
        OpenError::UnknownKey(id) => format!("undecryptable: no key {} in this keyring", id.0),
        OpenError::Forged => "undecryptable: the seal does not match".into(),
        other => format!("undecryptable: {other}"),
    }
}

/// One consumer of a group, created with [`SwarmMq::subscribe`].
///
/// Most programs hand it to [`Consumer::run`]. For full control, call [`Consumer::next`] or use it
/// as a [`Stream`]:
///
/// ```
/// use futures_util::StreamExt;
/// # use swarmmq_client::{Message, SubscribeOptions};
///
/// # swarmmq_testing::doctest(async |client| {
/// # let producer = client.producer(Default::default());
/// # for body in ["a", "b", "c"] { producer.send(Message::new("shop.orders", body)).await?; }
/// let consumer = client.subscribe("shop.orders", SubscribeOptions::default()).await?;
/// let mut batches = consumer.chunks(3);
/// for received in batches.next().await.unwrap_or_default() {
///     received?.ack().await?;
/// }
/// # Ok(()) });
/// ```
///
/// The client extends the leases of held messages in the background, for at most 12 hours from
/// their delivery (setting `consumer.lease_max`). After a reconnect it reclaims the messages that
/// it holds, so that no message is delivered twice.
///
/// A message is **begun** when [`Consumer::next`] or [`Consumer::try_next`] returns it. If the
/// process ends without settling a begun message, this counts as a failed attempt. Messages that
/// were only fetched ahead go to other consumers unchanged, oldest first.
///
/// **Dropped**, the consumer leaves its group in the background. Unsettled messages are released at
/// once and do not count as failed attempts. [`Consumer::close`] waits for this.
#[derive(Debug)]
pub struct Consumer {
    group: GroupName,
    commands: mpsc::UnboundedSender<Command>,
    number: u64,
    /// Bounded by [`OUTBOX_MESSAGES`]. Further deliveries wait in the session, bounded by the
    /// credit.
    inbox: mpsc::Receiver<Handed>,
    taken_counter: Arc<TakenCounter>,
    end: oneshot::Receiver<Error>,
    /// The driver knows that the program waits for a message.
    waits: bool,
    taken: usize,
    unopened: Unopened,
    retries_dropped: bool,
    /// Looks for new addresses below its wildcards, until this is dropped.
    watching: JoinSet<()>,
}

impl Consumer {
    pub(crate) async fn join(
        commands: mpsc::UnboundedSender<Command>,
        (named, matched): (Vec<Address>, Vec<Address>),
        options: SubscribeOptions,
    ) -> Result<Self, Error> {
        let group = parse_group(&options.group)?;
        let number = u64::from_be_bytes(crate::random());
        let (outbox, inbox) = mpsc::channel(OUTBOX_MESSAGES);
        let (why, end) = oneshot::channel();
        let (reply, joined) = oneshot::channel();
        let until = after(options.deadline);
        let (unopened, retries_dropped) = (options.unopened, options.retry_dropped);
        let taken_counter = Arc::new(TakenCounter::default());
        let subscription = Subscription {
            number,
            named,
            matched,
            group: group.clone(),
            options,
            until,
            outbox,
            taken_counter: Arc::clone(&taken_counter),
            end: why,
            joined: reply,
        };
        commands.send(Command::OpenConsumer(Box::new(subscription))).map_err(|_| Error::Closed)?;
        // The consumer exists before the wait. If this future is dropped, the consumer is dropped
        // too and leaves the group.
        let consumer = Self {
            group,
            commands,
            number,
            inbox,
            taken_counter,
            end,
            waits: false,
            taken: 0,
            unopened,
            retries_dropped,
            watching: JoinSet::new(),
        };
        joined.await.unwrap_or(Err(Error::Closed)).map(|()| consumer)
    }

    /// Subscribes to addresses below `wildcards` as they are created.
    pub(crate) fn watch(&mut self, client: &SwarmMq, wildcards: Vec<Address>) {
        self.watching.spawn(crate::subscribing::watch(client.detached(), self.number, wildcards));
    }

    /// Returns the next message, decrypted. `None`: the consumer has ended, because the client was
    /// closed.
    ///
    /// * Waits without a deadline. The client reconnects meanwhile if the node fails.
    /// * [`Error::Open`]: a message cannot be decrypted. [`SubscribeOptions::unopened`] decides
    ///   what happens to it. The consumer continues with the next message.
    /// * [`Error::Failed`]: the cluster ended the subscription, for instance because the group was
    ///   removed. The next call returns `None`.
    /// * Cancel safe: no message is lost if this future is dropped.
    pub async fn next(&mut self) -> Option<Result<Received, Error>> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the next message if one is already fetched. Otherwise it returns `None` and makes
    /// the client fetch one.
    pub fn try_next(&mut self) -> Option<Result<Received, Error>> {
        match self.inbox.try_recv() {
            Ok(handed) => Some(self.take(handed)),
            Err(_) => {
                self.wait();
                None
            }
        }
    }

    /// For a worker loop of your own: from now on, fetches one message for each of `slots` that
    /// has no unsettled message, and isolates suspects. Call it with 0 to stop fetching.
    ///
    /// [`Consumer::run`] does this by itself.
    pub fn set_job_slots(&self, slots: u32) {
        // If the driver has ended, no more messages come.
        let _gone = self.commands.send(Command::JobSlots { number: self.number, slots }).is_err();
    }

    /// Notifies the driver that the program waits, so that it fetches a message.
    fn wait(&mut self) {
        if !std::mem::replace(&mut self.waits, true) {
            // If the driver has ended, no more messages come.
            let _gone = self.commands.send(Command::Wait(self.number)).is_err();
        }
    }

    fn take(&mut self, handed: Handed) -> Result<Received, Error> {
        self.waits = false;
        self.taken += 1;
        if self.taken_counter.take() || self.taken == TAKEN_MESSAGES {
            self.taken = 0;
            // If the driver has ended, no more messages come.
            let _gone = self.commands.send(Command::Taken).is_err();
        }
        match handed {
            Handed::Message(mut received) => {
                received.span = spans::process(&received, self.group.as_str());
                *received.settler.retries_when_dropped.get_mut() = self.retries_dropped;
                Ok(received)
            }
            Handed::Unopened { id, delivery, error } => {
                // The settlement happens only when the program gets the error. Otherwise a wrong
                // key could dead-letter a whole backlog before an operator notices.
                let reason = why_unopened(&error);
                let action = match self.unopened {
                    Unopened::DeadLetter if error != OpenError::Misplaced => {
                        SettleAction::DeadLetter
                    }
                    Unopened::DeadLetter | Unopened::Retry => SettleAction::Nack { delay: None },
                };
                // The result is ignored: if the settlement fails, the message comes again.
                drop(settle(&self.commands, self.number, delivery, action, reason));
                Err(Error::Open { id: id.to_string(), error })
            }
        }
    }

    /// Releases all unsettled messages and leaves the group. Waits for pending settlements.
    ///
    /// Takes at most [`Options::close_timeout`](crate::Options::close_timeout). If the node is
    /// down, messages that were not released by then become available when their leases expire.
    /// Cancel safety: if this future is dropped, closing continues in the background.
    pub async fn close(self) {
        let (done, closed) = oneshot::channel();
        if self
            .commands
            .send(Command::CloseConsumer { number: self.number, done: Some(done) })
            .is_ok()
        {
            // An error means that the whole client ended first.
            let _ended: Result<(), _> = closed.await;
        }
    }
}

/// Yields what [`Consumer::next`] returns.
impl Stream for Consumer {
    type Item = Result<Received, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.inbox.poll_recv(context) {
            Poll::Ready(Some(handed)) => Poll::Ready(Some(self.take(handed))),
            Poll::Ready(None) => Poll::Ready(self.end.try_recv().ok().map(Err)),
            Poll::Pending => {
                self.wait();
                Poll::Pending
            }
        }
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        // Closing twice is harmless, and a driver that has ended needs no notification.
        let _gone =
            self.commands.send(Command::CloseConsumer { number: self.number, done: None }).is_err();
    }
}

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
    /// Message key, decrypted.
    pub key: Option<Bytes>,
    /// User headers, decrypted.
    pub headers: Vec<(String, Bytes)>,
    /// Payload, decrypted.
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
    /// When the message was encrypted, by the producer's clock.
    pub published_at: WallTime,
    /// Why the message is a dead letter; empty for other messages.
    pub dead_reason: String,
    pub(crate) settler: Settler,
    pub(crate) span: tracing::Span,
}

/// The part of a [`Received`] that settles it. If `Received` itself had a destructor, programs
/// could not move its body out.
pub(crate) struct Settler {
    commands: mpsc::UnboundedSender<Command>,
    consumer: u64,
    handout: Handout,
    /// The program has taken the message and has not settled it.
    retries_when_dropped: AtomicBool,
}

impl Settler {
    pub(crate) fn new(
        commands: mpsc::UnboundedSender<Command>,
        consumer: u64,
        handout: Handout,
    ) -> Self {
        Self { commands, consumer, handout, retries_when_dropped: AtomicBool::new(false) }
    }

    fn settle(&self, action: SettleAction, reason: &str) -> PendingAck {
        self.retries_when_dropped.store(false, Relaxed);
        settle(&self.commands, self.consumer, self.handout, action, reason.to_owned())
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
    pub(crate) fn settle(&self, action: SettleAction, reason: &str) -> PendingAck {
        let name = match action {
            SettleAction::Ack => "ack",
            SettleAction::DeadLetter => "dead_letter",
            SettleAction::Release => "release",
            _ => "nack",
        };
        let span = spans::settle(self, name);
        PendingAck { span, ..self.settler.settle(action, reason) }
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
    ///
    /// Needs no connection. Cost: one comparison for each step of the client, until the lease ends.
    pub async fn lease(&self) -> Lease {
        let (reply, lease) = oneshot::channel();
        let Settler { commands, consumer, handout, .. } = &self.settler;
        let watch = Command::WatchLease { number: *consumer, handout: *handout, reply };
        // The reply is dropped if the client, the consumer or the lease has ended.
        let _gone = commands.send(watch).is_err();
        lease.await.unwrap_or_else(|_| Lease::ended())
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

pub(crate) fn header<'a>(headers: &'a [(String, Bytes)], name: &str) -> Option<&'a Bytes> {
    headers.iter().find(|(known, _)| known == name).map(|(_, value)| value)
}

/// Receives the result of a settlement.
pub(crate) type SettleReply = oneshot::Sender<Result<(), SettleError>>;

fn settle(
    commands: &mpsc::UnboundedSender<Command>,
    consumer: u64,
    handout: Handout,
    action: SettleAction,
    reason: String,
) -> PendingAck {
    let (reply, response) = oneshot::channel();
    let settlement = Settlement { consumer, handout, action, reason, reply };
    if let Err(NotSent(Command::Settle(settlement))) = commands.send(Command::Settle(settlement)) {
        // The client has ended. The receiver is still held below, so this send succeeds.
        let _dropped = settlement.reply.send(Err(Error::Closed)).is_err();
    }
    PendingAck { response, span: tracing::Span::none() }
}

/// A pending settlement. Await it for the result, which is described at [`Received`].
///
/// Cancel safe: it can be awaited by reference, and again. **Dropped**, the settlement still
/// happens, but its result is lost.
#[derive(Debug)]
#[must_use = "a message is known to be settled only when this was awaited"]
pub struct PendingAck {
    span: tracing::Span,
    response: oneshot::Receiver<Result<(), SettleError>>,
}

impl Future for PendingAck {
    type Output = Result<(), SettleError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = std::task::ready!(Pin::new(&mut self.response).poll(context))
            .unwrap_or(Err(Error::cut_off()));
        Poll::Ready(result.inspect_err(|error| spans::fail(&self.span, error)))
    }
}

/// A message as it is stored, decrypted.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Seen {
    /// Message id.
    pub id: MessageId,
    /// Address that the message was sent to.
    pub address: String,
    /// Message key, decrypted.
    pub key: Option<Bytes>,
    /// User headers, decrypted.
    pub headers: Vec<(String, Bytes)>,
    /// Payload, decrypted.
    pub body: Bytes,
    /// Shard that stores the message.
    pub shard: ShardId,
    /// Position of the message in its shard.
    pub offset: Offset,
    /// When the message was encrypted, by the producer's clock.
    pub published_at: WallTime,
    /// Why the message is a dead letter; empty for other messages.
    pub dead_reason: String,
    /// Keyed hash of its [deduplication key](crate::Message::dedup_key), as nodes see it.
    pub dedup_hash: Option<swarmmq_protocol::id::DedupHash>,
}

impl fmt::Debug for Seen {
    /// Prints sizes instead of contents, so that decrypted data stays out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Seen")
            .field("id", &self.id)
            .field("address", &self.address)
            .field("key", &self.key.as_ref().map(Hidden))
            .field("headers", &HiddenHeaders(&self.headers))
            .field("body", &Hidden(&self.body))
            .field("shard", &self.shard)
            .field("offset", &self.offset)
            .field("published_at", &self.published_at)
            .field("dead_reason", &self.dead_reason)
            .finish()
    }
}

impl SwarmMq {
    /// Reads messages of an address page by page without leasing them, oldest first in each shard.
    /// Changes nothing.
    ///
    /// * `messages_max`: total limit, including messages that cannot be decrypted.
    /// * Fails like [`SwarmMq::resolve`] if the address does not exist.
    ///
    /// ```
    /// # swarmmq_testing::doctest(async |client| {
    /// # client.producer(Default::default()).send(swarmmq_client::Message::new("jobs", "")).await?;
    /// let mut pages = client.peek_pages("jobs", None, 10_000).await?;
    /// while let Some(page) = pages.next_page().await? {
    ///     for message in page {
    ///         println!("{} bytes", message?.body.len());
    ///     }
    /// }
    /// # Ok(()) });
    /// ```
    pub async fn peek_pages(
        &self,
        address: &str,
        start: Option<StartAt>,
        messages_max: usize,
    ) -> Result<Peeking, Error> {
        let address = parse_address(address)?;
        let shards = self.shards_of(&address).await?;
        Ok(Peeking {
            client: self.clone(),
            address,
            start,
            shards,
            from_offset: Offset(0),
            left: messages_max,
            is_delayed: false,
        })
    }

    /// Like [`SwarmMq::peek_pages`], for the messages that are not due yet, in the order in which
    /// each shard has stored them.
    pub async fn peek_delayed(&self, address: &str, messages_max: usize) -> Result<Peeking, Error> {
        let peeking = self.peek_pages(address, None, messages_max).await?;
        Ok(Peeking { is_delayed: true, ..peeking })
    }
}

/// Reads an address page by page, created with [`SwarmMq::peek_pages`]. Keeps no messages: each
/// page belongs to the caller.
#[derive(Debug)]
pub struct Peeking {
    client: SwarmMq,
    address: Address,
    start: Option<StartAt>,
    /// Shards not read to their end. Reading continues in the first one at `from_offset`.
    shards: VecDeque<ShardId>,
    from_offset: Offset,
    left: usize,
    is_delayed: bool,
}

impl Peeking {
    /// Returns the next messages, at least one and at most 256 (about 1 MiB, or one larger
    /// message). `None` at the end.
    ///
    /// * A message that cannot be decrypted is an [`Error::Open`] with its id.
    /// * Fails if the cluster refuses or does not answer.
    ///   [`Options::deadline`](crate::Options::deadline) applies to each request. After a failure
    ///   it can be called again.
    /// * Cancel safe: the next call fetches a page again if its future was dropped.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Result<Seen, Error>>>, Error> {
        while self.left > 0
            && let Some(shard) = self.shards.front().copied()
        {
            let peek = Peek {
                address: self.address.clone(),
                shard,
                start: self.start,
                from_offset: self.from_offset,
                messages_max: u16::try_from(self.left).unwrap_or(u16::MAX).min(PEEK_MESSAGES),
                bytes_max: FRAME_BYTES_MAX as u32 / 4,
                is_delayed: self.is_delayed,
            };
            let (mut messages, next, end) =
                self.client.call(self.client.deadline, |reply| Request::Peek(peek, reply)).await?;
            if end {
                self.shards.pop_front();
                self.from_offset = Offset(0);
            } else if next > self.from_offset {
                self.from_offset = next;
            } else {
                let message = "the node's response has an offset that does not advance".into();
                return Err(Error::Failed { code: Code::Malformed, message });
            }
            messages.truncate(self.left);
            self.left -= messages.len();
            if !messages.is_empty() {
                return Ok(Some(messages));
            }
        }
        Ok(None)
    }
}

pub(crate) async fn peek(
    client: &SwarmMq,
    address: &str,
    start: Option<StartAt>,
    messages_max: usize,
) -> Result<Vec<Seen>, Error> {
    let mut peeking = client.peek_pages(address, start, messages_max).await?;
    let mut seen = Vec::new();
    while let Some(page) = peeking.next_page().await? {
        for message in page {
            seen.push(message?);
        }
    }
    Ok(seen)
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::{Attempt, ClusterId};
    use swarmmq_session::consumer::DeliveryId;

    use super::*;

    /// Answers the next peek request. `page`: number of messages (all undecryptable), next offset,
    /// and whether the shard ends there.
    async fn respond(
        inbox: &mut mpsc::UnboundedReceiver<Command>,
        page: (usize, u64, bool),
    ) -> Peek {
        let Some(Command::Request(Request::Peek(peek, reply), _)) = inbox.recv().await else {
            panic!()
        };
        let messages = vec![Err(Error::Open { id: "x".into(), error: OpenError::Forged }); page.0];
        reply.send(Ok((messages, Offset(page.1), page.2))).unwrap();
        peek
    }

    #[tokio::test]
    async fn peeking_pages_through_all_shards_and_stops_at_the_message_limit() {
        let (commands, mut inbox) = mpsc::unbounded_channel();
        let client = SwarmMq {
            commands,
            tasks: Default::default(),
            cluster: ClusterId(1),
            deadline: Duration::from_secs(1),
            states: crate::events::channel(1).1,
            requesters: Arc::default(),
        };
        let mut peeking = Peeking {
            client,
            address: Address::parse("a").unwrap(),
            start: None,
            shards: [ShardId(0), ShardId(1), ShardId(2)].into(),
            from_offset: Offset(0),
            left: 302,
            is_delayed: false,
        };
        // Shard 1 is empty; shard 2 returns more messages than requested.
        let reading = async {
            let mut sizes = Vec::new();
            while let Some(page) = peeking.next_page().await.unwrap() {
                sizes.push(page.len());
            }
            sizes
        };
        let responding = async {
            let mut requested = Vec::new();
            for page in [(256, 300, false), (44, 400, true), (0, 0, true), (5, 9, false)] {
                let peek = respond(&mut inbox, page).await;
                requested.push((peek.shard.0, peek.from_offset.0, peek.messages_max));
            }
            requested
        };
        let (sizes, requested) = tokio::join!(reading, responding);
        assert_eq!(requested, [(0, 0, 256), (0, 300, 46), (1, 0, 2), (2, 0, 2)]);
        assert_eq!(sizes, [256, 44, 2]);

        // A node that returns the same offset again causes an error instead of an endless loop.
        peeking.left = 1;
        let (page, _) = tokio::join!(peeking.next_page(), respond(&mut inbox, (0, 9, false)));
        assert_eq!(page.unwrap_err().code(), "malformed");
    }

    #[tokio::test]
    async fn a_settlement_after_the_client_ended_fails_as_closed() {
        let (commands, inbox) = mpsc::unbounded_channel();
        let id = DeliveryId { shard: ShardId(0), offset: Offset(1) };
        let id = (1, swarmmq_session::consumer::Handout { id, attempt: Attempt(1) });
        let under_way = settle(&commands, 1, id, SettleAction::Ack, String::new());
        drop(inbox);
        let late = settle(&commands, 1, id, SettleAction::Ack, String::new());
        assert_eq!(late.await, Err(Error::Closed));
        assert!(matches!(under_way.await, Err(Error::Unknown { .. })), "it may have been sent");
    }
}
