//! What the handles of a program and the driver send each other. Neither side imports the other.

use std::{collections::BTreeSet, sync::Arc};

use swarmmq_admin::{request::AdminRequest, response::AdminResponse};
use swarmmq_protocol::{
    frame::{Peek, Pull, Resolve, Resolved, SettleAction, SettleReceipt},
    id::{Address, ClusterId, ConsumerId, GroupName, MessageId, Offset, ProducerEpoch, ProducerId},
    time::Instant,
};
use swarmmq_seal::{ClientKeyring, Keys, OpenError};
use swarmmq_session::{
    consumer::{LeaseTimes, MergedHandout as Handout},
    worker::JobId,
};
use tokio::sync::{mpsc, oneshot};

use crate::{
    Error, KeyringState, Lease, Leased, Message, ProducerOptions, Receipt, Seen, SubscribeOptions,
    clock::Clock,
    handover::{Consecutive, Replies},
    outbox::TakenCounter,
    returned_keys::OrderedKey,
};

/// Largest number of messages that lie decrypted and ready for the program.
///
/// It is large enough that a program which takes messages in bursts rarely waits for the driver. It
/// is small enough that few messages can lose their lease there unnoticed.
pub(crate) const OUTBOX_MESSAGES: u32 = 256;

/// Commands from the program's handles.
pub(crate) enum Command {
    OpenProducer {
        number: u64,
        options: ProducerOptions,
        named: Option<Identity>,
    },
    /// A producer has begun a batch of messages to one address.
    Submit {
        producer: u64,
        address: Address,
        replies: SendReply,
    },
    CloseProducer {
        number: u64,
        done: Option<oneshot::Sender<()>>,
    },
    OpenConsumer(Box<Subscription>),
    /// A consumer should subscribe to these addresses below its wildcards.
    Matched {
        number: u64,
        addresses: BTreeSet<Address>,
        /// Places to keep free for further ones.
        spare: usize,
        reply: oneshot::Sender<Admission>,
    },
    /// A consumer has begun a batch of settlements.
    Settle {
        consumer: u64,
        replies: SettleReply,
    },
    /// The program took messages: its outbox has free space, or it has begun the first of them.
    Taken,
    /// The program waits for a message of this consumer, and none is ready.
    Wait(u64),
    /// A worker runs this many jobs of this consumer at a time.
    JobSlots {
        number: u64,
        slots: u32,
    },
    /// The worker of this consumer starts only jobs that have their leases, so it can hold runs.
    AllowRuns(u64),
    /// The program still runs: see [`SwarmMq::heartbeat`](crate::SwarmMq::heartbeat).
    Heartbeat,
    /// The program begins a message of this consumer, and follows its lease.
    FollowLease {
        number: u64,
        handout: Handout,
        follower: Follower,
    },
    /// A worker asks whether the job of a message that it follows may start now.
    RequestStart {
        number: u64,
        handout: Handout,
    },
    CloseConsumer {
        number: u64,
        done: Option<oneshot::Sender<()>>,
    },
    Request(Request, tokio::time::Instant),
    /// Check the keyring file now.
    ReloadKeyring(ReloadReply),
    UseKeyring(ClientKeyring, ReloadReply),
    KeyringState(oneshot::Sender<KeyringState>),
    /// Read the cluster's clock.
    #[cfg(feature = "schedule")]
    Time(oneshot::Sender<crate::WallTime>),
    Close {
        done: oneshot::Sender<()>,
    },
}

/// What has become of the addresses of [`Command::Matched`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Admission {
    /// Some have to wait for a place.
    pub(crate) is_crowded: bool,
    /// The gateway knows the requests that wait for addresses and for their messages.
    pub(crate) can_wait: bool,
}

/// Who follows a lease. The driver drops it when the lease has ended.
pub(crate) enum Follower {
    Program(oneshot::Sender<Lease>),
    Job(JobChannel),
}

/// Leads to the worker of one job.
pub(crate) struct JobChannel {
    pub(crate) job: JobId,
    pub(crate) news: mpsc::UnboundedSender<(JobId, JobNews)>,
}

/// What the driver has learned about a job.
pub(crate) enum JobNews {
    /// `None`: it has ended.
    Lease(Option<LeaseTimes>),
    /// Whether its start is granted.
    Start(bool),
}

impl JobChannel {
    /// Returns whether the worker still exists.
    pub(crate) fn send(&self, news: JobNews) -> bool {
        self.news.send((self.job, news)).is_ok()
    }
}

impl Drop for JobChannel {
    fn drop(&mut self) {
        self.send(JobNews::Lease(None));
    }
}

/// Producer id and epoch of a named producer.
pub(crate) type Identity = (ProducerId, ProducerEpoch);

/// Receives the outcomes of messages.
pub(crate) type SendReply = Replies<Outgoing, Receipt>;

/// A message on its way from the program to the driver.
pub(crate) struct Outgoing {
    pub(crate) message: Message,
    /// The trace context for the clear header.
    pub(crate) context: Option<[u8; 25]>,
    /// Its deadline. `None`: that of its producer, from when the driver takes it.
    pub(crate) until: Option<tokio::time::Instant>,
}

impl Consecutive for Receipt {
    fn plus(&self, count: u32) -> Self {
        let offset = self.offset.map(|first| Offset(first.0.wrapping_add(count.into())));
        Self { id: self.id.plus(count.into()), offset, ..*self }
    }
}

/// A consumer to open.
pub(crate) struct Subscription {
    pub(crate) number: u64,
    pub(crate) id: ConsumerId,
    /// The addresses and wildcards that the program has named.
    pub(crate) named: Vec<Address>,
    /// The other addresses that those wildcards stand for now.
    pub(crate) matched: Vec<Address>,
    pub(crate) group: GroupName,
    pub(crate) options: SubscribeOptions,
    /// Deadline for joining the group.
    pub(crate) until: tokio::time::Instant,
    pub(crate) outbox: mpsc::UnboundedSender<Vec<Handed>>,
    pub(crate) taken_counter: Arc<TakenCounter>,
    /// Receives the reason if the cluster ends the subscription, before the outbox closes.
    pub(crate) end: oneshot::Sender<Error>,
    /// Receives the clock of the driver, on which it reports leases.
    pub(crate) joined: oneshot::Sender<Result<Clock, Error>>,
}

/// What the driver passes to a consumer.
#[expect(clippy::large_enum_variant, reason = "nearly all are messages; a box would allocate")]
pub(crate) enum Handed {
    Message {
        message: Seen,
        failures: u32,
        start_within: std::time::Duration,
        handout: Handout,
        key: Option<OrderedKey>,
    },
    Unopened {
        id: MessageId,
        delivery: Handout,
        error: OpenError,
        key: Option<OrderedKey>,
    },
}

impl Handed {
    /// The handout of a message that has an ordered key, with that key.
    pub(crate) fn ordered(&self) -> Option<(Handout, OrderedKey)> {
        let (Self::Message { handout, key, .. } | Self::Unopened { delivery: handout, key, .. }) =
            self;
        Some((*handout, (*key)?))
    }
}

/// Receives the results of settlements.
pub(crate) type SettleReply = Replies<Settlement, ()>;

/// The same settlement for consecutive messages.
pub(crate) struct Settlement {
    pub(crate) handout: Handout,
    pub(crate) action: SettleAction,
    pub(crate) reason: String,
}

/// Receives the result of a request.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, Error>>;

/// Result of one peek request: messages or their errors, each with its offset, then the next offset
/// and whether the shard ends there.
pub(crate) type Page = (Vec<(Offset, Result<Seen, Error>)>, Offset, bool);

/// A pending request with the receiver of its result.
pub(crate) enum Request {
    Admin(AdminRequest, Reply<Option<AdminResponse>>),
    Resolve(Resolve, Reply<Resolved>),
    Peek(Peek, Reply<Page>),
    /// Waits until the client has keys. Nothing is sent for it.
    Keys(Reply<Keys>),
    Pull(PullCall, Reply<Vec<Result<Leased, Error>>>),
    /// `None`: the client releases a message by itself.
    Receipt(SettleReceipt, Option<Reply<()>>),
}

/// A pull, over all connections on which it is sent.
pub(crate) struct PullCall {
    pub(crate) cluster: ClusterId,
    pub(crate) frame: Pull,
    /// The program knows the id, and can repeat the pull.
    pub(crate) is_repeatable: bool,
    /// End of the wait, once the pull was sent.
    pub(crate) wait_until: Option<Instant>,
    pub(crate) is_cancelled: bool,
}

impl PullCall {
    pub(crate) fn new(cluster: ClusterId, frame: Pull, is_repeatable: bool) -> Self {
        Self { cluster, frame, is_repeatable, wait_until: None, is_cancelled: false }
    }
}

/// Receives the result of a reload: whether the client now uses different keys.
pub(crate) type ReloadReply = oneshot::Sender<Result<bool, Error>>;

/// Passes a request to the driver, and waits for its result.
pub(crate) async fn call<T>(
    commands: &mpsc::UnboundedSender<Command>,
    deadline: std::time::Duration,
    request: impl FnOnce(Reply<T>) -> Request,
) -> Result<T, Error> {
    let (reply, response) = oneshot::channel();
    let until = crate::clock::after(deadline);
    commands.send(Command::Request(request(reply), until)).map_err(|_| Error::Closed)?;
    // The driver enforces the deadline, because only it knows whether the request was sent.
    response.await.unwrap_or(Err(Error::cut_off()))
}

/// Sends a result to the program, which may have stopped waiting.
pub(crate) fn respond<T>(reply: oneshot::Sender<T>, result: T) {
    let _dropped = reply.send(result).is_err();
}
