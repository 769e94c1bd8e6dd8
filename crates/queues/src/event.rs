//! The events that change the queues of a shard. Their numbers are never reused.

use std::time::Duration;

use swarmmq_admin::{format, message::MessageRef, transfer::Activations};
use swarmmq_codec::variants;
use swarmmq_protocol::{
    envelope::Batch,
    frame::LeaseName,
    id::{Address, Attempt, DedupHash, GroupName, LaneName, Offset, Sequence},
    limits::SEQUENCE_MAX,
    order::Order,
    shard_set::ShardSet,
};

use crate::{
    clock::Doubt,
    group::{bounds::Bounds, runs::Runs},
    job_event::JobEvent,
    lease::{Holder, ReceiptUse, Returned, Take},
    moves::{AddressMove, MoveStep},
    owner::Owner,
    producers::Opening,
    settings::{Settings, Start, VersionedControls},
};

variants! {
    /// One change of a shard's state.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Event {
        /// A producer opened a lane.
        Opened(Opening) = 1,
        /// A producer closed a lane.
        Closed(LaneName) = 2,
        /// Closes sequences that will never carry a message.
        Skipped {
            /// Lane of the sequences.
            lane: LaneName,
            /// First skipped sequence.
            first: Sequence [max SEQUENCE_MAX],
            /// Last skipped sequence, inclusive.
            last: Sequence [max SEQUENCE_MAX],
        } = 3,
        /// The deduplication keys of these messages are in use. A leader at a limit logs this in
        /// their place.
        Deduplicated {
            /// Lane of the messages.
            lane: LaneName,
            /// First sequence.
            first: Sequence [max SEQUENCE_MAX],
            /// Last sequence, inclusive. There can be none.
            last: Sequence [max SEQUENCE_MAX],
        } = 33,
        /// Sealed messages.
        Published {
            /// Whether they may replace the messages of other principals.
            is_admin: bool,
            /// The messages. Their rows are a slice of the entry, and end the encoded event.
            batch: Batch,
            /// Position of the rows within the entry. [`Entry::read`] sets it.
            at: u32 = 0,
        } = 4,
        /// The shard created a queue for an address.
        QueueCreated {
            /// Address of the queue.
            address: Address,
            /// Order of the address in the catalog.
            order: Order,
            /// Shards of the address in the catalog.
            shards: ShardSet,
            /// Settings of the address in the catalog.
            settings: Settings,
            /// Catalog revision of the address.
            revision: u64,
        } = 5,
        /// The settings of a queue changed.
        QueueChanged {
            /// Address of the queue.
            address: Address,
            /// All settings, changed or not.
            settings: Settings,
        } = 6,
        /// A queue was removed with its messages.
        QueueRemoved {
            /// Address of the queue.
            address: Address,
            /// Highest catalog revision to remove. A queue created by a later revision stays.
            revision: u64,
        } = 7,
        /// All messages of a queue were deleted.
        QueuePurged {
            /// Address of the queue.
            address: Address,
        } = 8,
        /// The shard created a group.
        GroupCreated {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Where the group starts.
            start: Start,
            /// Catalog revision of the group.
            revision: u64,
            /// Principal that has created it.
            owner: Owner,
        } = 9,
        /// A group was removed.
        GroupRemoved {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Highest catalog revision to remove. A group created by a later revision stays.
            revision: u64,
        } = 10,
        /// A group was moved to another position.
        GroupRepositioned {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// New position.
            start: Start,
        } = 11,
        /// Ends the pauses of a group that are over, and leases its first ready messages. The rule
        /// that selects them belongs to this kind of event: another rule needs another kind.
        Checkout {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Consumer that gets the messages.
            holder: Holder,
            /// Most messages to lease. There may be fewer, or none.
            max: u32,
            /// What the group may take.
            bounds: Bounds,
        } = 12,
        /// Like [`Event::Checkout`], for a group that leases runs of keys.
        RunsCheckout {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Consumer that gets the messages.
            holder: Holder,
            /// Most messages to lease. There may be fewer, or none.
            max: u32,
            /// Most sealed bytes, unless it is only one message.
            bytes_max: u32,
            /// Which of them may follow others of their keys.
            runs: Runs,
            /// What the group may take.
            bounds: Bounds,
        } = 51,
        /// Like [`Event::Checkout`], but the leases have a deadline and no subscription.
        Pulled {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The pull, and its limits.
            take: Take,
            /// What the group may take.
            bounds: Bounds,
        } = 13,
        /// The holder of a receipt settles its message, or moves the deadline.
        ReceiptUsed {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The lease. It may have ended.
            lease: LeaseName,
            /// What is requested.
            usage: ReceiptUse,
        } = 14,
        /// A pushed lease is extended by more than it was granted for. Other extensions are not
        /// logged.
        Prolonged {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The lease. It may have ended.
            lease: (Offset, Attempt),
            /// Length of the extension.
            duration: Duration,
        } = 15,
        /// Applications have begun to work on leased messages.
        Begun {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The leases. Those that have ended are ignored.
            items: Vec<(Offset, Attempt)>,
        } = 16,
        /// The subscription of a consumer has ended. Its leases end soon, unless it returns.
        Departed {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The consumer, and the subscription that has ended.
            holder: Holder,
            /// A message that it may have begun without reporting it.
            presumed: Option<Offset>,
            /// It had begun several messages, in any shards.
            is_shared: bool,
        } = 30,
        /// A consumer that had departed has subscribed again, and keeps its leases.
        Reclaimed {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The consumer, and its new subscription.
            holder: Holder,
        } = 31,
        /// A group settled messages.
        Settled {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// First offset and length of each range.
            ranges: Vec<(Offset, u32)>,
        } = 17,
        /// Messages returned to a group for redelivery.
        Returned {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The messages, each with its cause.
            items: Vec<Returned>,
        } = 18,
        /// A group gave up a message.
        DeadLettered {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Offset of the message.
            offset: Offset,
            /// Reason given by the consumer.
            reason: String,
        } = 19,
        /// Dead letters return to a group, with as many attempts left as new messages.
        Redriven {
            /// Address that the messages were published to.
            address: Address,
            /// Group that receives them. `None`: each message returns to the group that gave it up.
            to_group: Option<GroupName>,
            /// Offsets in the dead-letter queue, in the order of redelivery.
            offsets: Vec<Offset>,
        } = 20,
        /// Dead letters were deleted.
        DeadLettersPurged {
            /// Address that the messages were published to.
            address: Address,
            /// Offsets in the dead-letter queue.
            offsets: Vec<Offset>,
        } = 21,
        /// The delayed messages that are due join the order of their address.
        Due {
            /// Address of the queue.
            address: Address,
        } = 22,
        /// Expired messages are deleted, or become dead letters.
        Expired {
            /// Address of the queue.
            address: Address,
            /// The messages. Those that have not expired, or are leased, stay.
            offsets: Vec<Offset>,
        } = 23,
        /// Settled messages of a full queue give way.
        Evicted {
            /// Address of the queue.
            address: Address,
        } = 24,
        /// A message and its dead letters are deleted, unless it is too late.
        Cancelled(MessageRef) = 25,
        /// The delay of a message ends, or its pauses before further attempts.
        Expedited(MessageRef) = 34,
        /// Delayed messages join their address for some groups, or become dead letters.
        Activated(Activations) = 50,
        /// Messages whose payloads no replica has are deleted, also if they are leased.
        Lost {
            /// Address of the queue.
            address: Address,
            /// Their offsets, rising.
            offsets: Vec<Offset>,
        } = 32,
        /// A group follows the pause and the limits that the catalog has for it.
        GroupControlled {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Catalog revision of the group.
            revision: u64,
            /// Ignored unless they are newer than those of the group.
            controls: VersionedControls,
        } = 26,
        /// One step of the move of an address.
        Moved {
            /// The address.
            address: Address,
            /// The move.
            of: AddressMove,
            /// What this shard does.
            step: MoveStep,
        } = 27,
        /// A change of follow-ups, records, batches or schedules.
        Job(Box<JobEvent>) = 60,
        /// Time passed: messages, producers or deduplication keys can be old enough to remove.
        Ticked = 28,
        /// The cluster's time stepped, or its doubts changed. After a step back, the stamp of this
        /// entry becomes the shard's time although it is earlier.
        ClockSet {
            /// Milliseconds by which it stepped ahead; negative: back.
            step_ms: i64,
            /// What is in doubt from here on.
            doubt: Doubt,
        } = 29,
    }
}

impl Event {
    /// The first data format that has this event with these values. The match has no wildcard, so
    /// that a new event cannot pass as one that released builds read.
    pub fn format(&self) -> u8 {
        match self {
            Self::ReceiptUsed { usage, .. } => usage.format(),
            Self::GroupCreated { start: Start::Position(_), .. }
            | Self::GroupRepositioned { start: Start::Position(_), .. }
            | Self::Activated(_)
            | Self::RunsCheckout { .. }
            | Self::Job(_) => format::FOURTH,
            Self::Opened(_)
            | Self::Closed(_)
            | Self::Skipped { .. }
            | Self::Deduplicated { .. }
            | Self::Published { .. }
            | Self::QueueCreated { .. }
            | Self::QueueChanged { .. }
            | Self::QueueRemoved { .. }
            | Self::QueuePurged { .. }
            | Self::GroupCreated { .. }
            | Self::GroupRemoved { .. }
            | Self::GroupRepositioned { .. }
            | Self::Checkout { .. }
            | Self::Pulled { .. }
            | Self::Prolonged { .. }
            | Self::Begun { .. }
            | Self::Departed { .. }
            | Self::Reclaimed { .. }
            | Self::Settled { .. }
            | Self::Returned { .. }
            | Self::DeadLettered { .. }
            | Self::Redriven { .. }
            | Self::DeadLettersPurged { .. }
            | Self::Due { .. }
            | Self::Expired { .. }
            | Self::Evicted { .. }
            | Self::Cancelled(_)
            | Self::Expedited(_)
            | Self::Lost { .. }
            | Self::GroupControlled { .. }
            | Self::Moved { .. }
            | Self::Ticked
            | Self::ClockSet { .. } => format::FIRST,
        }
    }

    /// The address whose groups it can give or take entries, and whether it concerns those of its
    /// dead letters too.
    pub(crate) fn address_of_groups(&self) -> Option<(&Address, bool)> {
        match self {
            Self::QueueChanged { address, .. }
            | Self::GroupCreated { address, .. }
            | Self::GroupRemoved { address, .. }
            | Self::GroupRepositioned { address, .. }
            | Self::GroupControlled { address, .. }
            | Self::ReceiptUsed { address, .. }
            | Self::Settled { address, .. }
            | Self::Returned { address, .. }
            | Self::DeadLettered { address, .. }
            | Self::Expired { address, .. }
            | Self::Lost { address, .. }
            | Self::Expedited(MessageRef { address, .. })
            | Self::Evicted { address } => Some((address, false)),
            Self::Redriven { address, .. }
            | Self::DeadLettersPurged { address, .. }
            | Self::Activated(Activations { address, .. })
            | Self::Cancelled(MessageRef { address, .. }) => Some((address, true)),
            Self::Job(event) => match &**event {
                JobEvent::Completed { lease, .. } => Some((&lease.address, false)),
                JobEvent::Interrupted(message) => Some((&message.address, true)),
                _ => None,
            },
            // Checkouts, pulls, purges and ticks count by themselves.
            _ => None,
        }
    }

    /// The deduplication keys of the messages that it can store in a queue.
    pub fn names(&self) -> impl Iterator<Item = DedupHash> {
        let (published, of_jobs) = match self {
            Self::Published { batch, .. } => (Some(batch), None),
            Self::Job(event) => (None, Some(event.arrivals().map(|it| &it.batch))),
            _ => (None, None),
        };
        let batches = published.into_iter().chain(of_jobs.into_iter().flatten());
        batches.flat_map(Batch::detailed_rows).filter_map(|row| row.dedup())
    }

    /// Catalog revision up to which the event removes something; 0 if it removes nothing.
    pub fn removed_revision(&self) -> u64 {
        match self {
            Self::QueueRemoved { revision, .. } | Self::GroupRemoved { revision, .. } => *revision,
            _ => 0,
        }
    }
}

impl From<JobEvent> for Event {
    fn from(event: JobEvent) -> Self {
        Self::Job(Box::new(event))
    }
}
