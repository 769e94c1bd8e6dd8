//! The input of the checker: what clients and operators requested and were told, and when.
//!
//! It contains only what can be seen from outside. All times are on one monotonic clock, counted
//! from any moment. When in doubt a driver reports wider intervals and [`Outcome::Unknown`]: that
//! can hide a violation, but never invents one.

use std::{collections::BTreeMap, time::Duration};

/// Names a message. The driver chooses it, puts it into the body, and never repeats it.
pub type MessageId = u64;
/// Names one delivery to an application. The driver chooses it and never repeats it.
pub type DeliveryId = u64;

/// Everything that happened in one run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Settings by address. An address that is removed and created again keeps them.
    pub addresses: BTreeMap<String, Settings>,
    /// All operations, in any order; deliveries to one consumer in the order of their arrival.
    pub operations: Vec<Operation>,
}

/// Settings of an address. Its deduplication window must be zero or longer than the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Order that the address promises.
    pub order: Order,
    /// Failures at which a message becomes a dead letter.
    pub attempts_max: u32,
    /// Whether the minimum age of messages is longer than the run, so that settled ones are kept.
    pub keeps_settled: bool,
    /// Whether its deduplication window is zero.
    pub frees_names: bool,
    /// Least and longest time after which a ready message expires.
    pub max_age: Option<(Duration, Duration)>,
    /// Whether expired messages become dead letters. Otherwise they are dropped.
    pub dead_letters_expired: bool,
    /// Whether a consumer can hold several messages of a key, where keys are ordered.
    pub has_runs: bool,
}

impl Settings {
    /// An address that keeps no settled message, and lets none expire by its age.
    pub fn new(order: Order, attempts_max: u32) -> Self {
        let [keeps_settled, frees_names, dead_letters_expired] = [false; 3];
        Self {
            order,
            attempts_max,
            keeps_settled,
            frees_names,
            max_age: None,
            dead_letters_expired,
            has_runs: order == Order::Total,
        }
    }
}

/// Order that an address promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Ready messages are leased lowest offset first. Those of one key go to one consumer at a
    /// time, and wait for each other.
    Total,
    /// The messages of one key are leased one at a time, lowest offset first.
    Key,
    /// No order.
    None,
}

/// One request with its response.
#[derive(Clone, Debug)]
pub struct Operation {
    /// Address that it concerns.
    pub address: String,
    /// What was requested, and what the response said.
    pub call: Call,
    /// Earliest time at which it can have taken effect.
    pub invoked: Duration,
    /// Latest time at which it can have taken effect. With an unknown outcome that is usually
    /// [`Duration::MAX`], because the request may still be in a log or a buffer.
    pub completed: Duration,
    /// Whether it took effect.
    pub outcome: Outcome,
}

/// What the caller was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It took effect.
    Done,
    /// It had no effect, and never will. For a settlement: the lease had ended.
    Failed,
    /// It may take effect for each message, once.
    Unknown,
}

/// Place of a message in the log of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Number of the shard. Offsets of different shards cannot be compared.
    pub shard: u32,
    /// Offset in that shard.
    pub offset: u64,
}

/// Where a group starts reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// At the oldest message that is kept.
    Oldest,
    /// At the next message that is published.
    End,
    /// At the first message stored since a moment between these two times. Only for a seek.
    Between(Duration, Duration),
}

/// How an application ends a lease. A delay is the least that the caller may expect: the driver
/// subtracts jitter and the error of clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settlement {
    /// The message is processed.
    Ack,
    /// Processing failed; the message returns after this delay.
    Nack(Duration),
    /// The message returns after this delay, and no failure counts. A release has no delay.
    Defer(Duration),
    /// The group gives the message up.
    DeadLetter,
    /// The message is processed, although its lease may have ended. Only for pulled messages.
    LateAck,
    /// The same, also while a later pull has the message.
    AckOverLaterPull,
}

impl Settlement {
    /// Whether its success leaves open that its own lease had ended before.
    pub(crate) fn may_be_late(self) -> bool {
        matches!(self, Self::LateAck | Self::AckOverLaterPull)
    }
}

/// The begun messages of a lost consumer. Each may be the reason for its crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suspects {
    /// The application began nothing else that it left unsettled with this message.
    One,
    /// It died while the cluster knew of this begun message and of another one.
    Several,
    /// Neither is certain.
    Unknown,
}

/// A message that an application received. The operation is invoked when the lease can have begun
/// at the earliest, which with prefetching is long before the application waited for it.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Name of this delivery.
    pub id: DeliveryId,
    /// Group of the consumer.
    pub group: String,
    /// Names the subscription. A restarted process has a new one.
    pub consumer: u64,
    /// The message, as its body says.
    pub message: MessageId,
    /// Its place, if the consumer was told.
    pub position: Option<Position>,
    /// The attempt that the application saw, from 1.
    pub attempt: u32,
    /// Until then the lease must not expire: it was long enough, the consumer was alive, connected
    /// and extending it, or a worker let its job run, also without a connection. Zero promises
    /// nothing.
    pub holds_until: Duration,
    /// Whether the cluster must know that the application began the message, because the consumer
    /// had time to report that.
    pub is_begun: bool,
    /// What else the consumer was working on, in case it was lost.
    pub suspects: Suspects,
    /// Whether no other consumer of the group can have held messages, and this one lost none.
    pub is_only_consumer: bool,
    /// Names the pull, if that asked for batches of a key.
    pub batch: Option<u64>,
}

/// When a message may be delivered, from the moment at which it is stored. The driver allows for
/// the error of clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timing {
    /// Least time until it joins the order. `None`: it does so at once.
    pub delay: Option<Duration>,
    /// Least and longest time until it expires.
    pub ttl: Option<(Duration, Duration)>,
}

/// Priority of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Priority {
    /// Nine of thirteen deliveries.
    High,
    /// Three of thirteen.
    #[default]
    Normal,
    /// One of thirteen.
    Low,
}

/// The limits of a group in each shard of its address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Most leases that begin within a period. The driver multiplies the period by the number of
    /// shards.
    pub rate: Option<(u32, Duration)>,
    /// Most leases of one key at a time.
    pub per_key: Option<u32>,
}

/// What a publish has done with its deduplication key, as far as its producer knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Naming {
    /// It has taken the key.
    Took,
    /// It was to take the key, also from a message that no group has leased.
    Replaces,
    /// This message had the key, so nothing was stored.
    DuplicateOf(MessageId),
}

/// The verbs of clients and operators.
#[derive(Clone, Debug)]
pub enum Call {
    /// Publishes a message. `Done` includes the response that it is a duplicate.
    Publish {
        /// The message.
        message: MessageId,
        /// Its key. Messages with the same deduplication key must have the same one.
        key: Option<String>,
        /// Its deduplication key.
        dedup_key: Option<String>,
        /// Its place, or that of the message that it duplicates, if the producer was told.
        position: Option<Position>,
        /// Its delay and its time to live.
        timing: Timing,
        /// Its priority.
        priority: Priority,
    },
    /// More about the publish of this message, which has a deduplication key. Its times and its
    /// outcome are those of the publish.
    Named(MessageId, Naming),
    /// The holder of a request replies to it.
    Reply(DeliveryId),
    /// The sender of this request gets the reply of that delivery. `None`: it got none, although it
    /// waited long enough for each that was confirmed before this operation completed.
    Response(MessageId, Option<DeliveryId>),
    /// An application receives a message.
    Deliver(Delivery),
    /// A worker starts the job of a delivery. It is invoked with the request that was granted.
    Start(DeliveryId),
    /// An application settles a delivery.
    Settle(DeliveryId, Settlement),
    /// The holder of a pulled message moves its deadline, to this time at the earliest.
    SetLease(DeliveryId, Duration),
    /// The holder of a receipt is told that its message has left the group. It is invoked with the
    /// lease, because a redrive can have brought the message back since.
    Gone(DeliveryId),
    /// A pull in this group may have leased messages that its caller never saw. Its outcome is
    /// `Unknown`, and it completes when those leases have run out.
    Uncollected(String),
    /// Creates this group, unless it exists. A subscription that may create it counts too.
    CreateGroup(String, Start),
    /// Moves this group.
    Seek(String, Start),
    /// Removes this group. The response counts the messages that it had not settled.
    RemoveGroup(String, Option<u64>),
    /// Deletes the messages of the address, but not its dead letters. The response counts them.
    Purge(Option<u64>),
    /// Deletes this message and its dead letters, and frees its deduplication key.
    Cancel(MessageId),
    /// Ends the delay of this message, or its pauses in all groups.
    Run(MessageId),
    /// This group was paused during all of the operation.
    Paused(String),
    /// This group had these limits during all of the operation.
    Limited(String, Limits),
    /// The operation spans the whole life of a group, whose turns can then be judged. Every lease
    /// is a delivery of the history, in their order, and ended by a confirmed settlement. No
    /// message had a timing or a deduplication key, and none was moved or deleted by an operator.
    AllLeasesSeen {
        /// The group.
        group: String,
        /// Whether it can have had a limit per key at any time.
        may_limit_keys: bool,
    },
    /// Removes the address with its groups, messages, dead letters and deduplication keys.
    RemoveAddress,
    /// Returns these dead letters to the groups that gave them up, in this order. `Done`: all.
    Redrive(Vec<(String, MessageId)>),
    /// The same, but this group receives all of them.
    RedriveTo(String, Vec<(String, MessageId)>),
    /// All nodes were down, and start with clocks that are far ahead. Its outcome is `Unknown`.
    Downtime,
    /// Deletes these dead letters. `Done`: all of them.
    PurgeDeadLetters(Vec<(String, MessageId)>),
    /// Lists all dead letters of the address, each with its group.
    ListDeadLetters(Vec<(String, MessageId)>),
    /// Counts the messages that this group has not settled.
    Count(String, u64),
    /// A consumer of this group waited in a healthy cluster and received nothing. No application
    /// held a message, and all leases and all pauses but those far in the future had time to end.
    Idle(String),
    /// The cluster learns that a consumer of this group was killed. Its outcome is `Unknown`,
    /// because it changes at most one message.
    ConsumerLost(String),
}
