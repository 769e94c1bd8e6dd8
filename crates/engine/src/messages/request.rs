//! Requests to a shard's leader, and their encoding. They travel in a peer message, or stay within
//! one node.

use std::collections::BTreeSet;

use swarmmq_admin::{
    dead_letter::DeadLetterRequest, export::ExportRequest, job::JobVerb, message::MessageQuery,
    watch::WatchRequest,
};
use swarmmq_codec::variants;
use swarmmq_protocol::{
    envelope::Batch,
    frame::{Peek, SettleItem},
    id::{Address, Attempt, ConsumerId, DedupHash, GroupName, MessageId, Offset},
    order::Order,
    principal::PrincipalName,
    shard_set::ShardSet,
    time::WallTime,
};

use swarmmq_catalog::Catalog;
use swarmmq_queues::{
    event::Event,
    owner::Owner,
    settings::{Settings, Start},
};
use swarmmq_replica::{
    shard::{
        delivery::{Departure, PullRequest},
        entry::Command,
    },
    wire::packet::Class,
};

variants! {
    /// A request to a shard's leader. The requester is the node of a client connection, or the
    /// leader's own node.
    #[derive(Clone, Debug)]
    pub(crate) enum ShardRequest {
        /// Store these messages. The node that received them has verified their admission MAC.
        /// The flag says whether their sender administers the address.
        Publish(bool, Batch) = 1,
        /// Propose this event.
        Propose(Command) = 2,
        /// Create the queue and the group if they do not exist.
        Prepare {
            address: Address,
            order: Order,
            shards: ShardSet,
            settings: Settings,
            /// Catalog revision of the address.
            revision: u64,
            group: GroupName,
            start: Start,
            /// Catalog revision of the group.
            group_revision: u64,
            /// Principal that has created the group.
            owner: Owner,
            /// The groups that the address has inherited. They are created first.
            inherited: Vec<GroupName>,
        } = 3,
        /// Add a consumer to its group.
        Join {
            /// Number of the subscription at the requesting node.
            subscriber: u64,
            consumer: ConsumerId,
            /// Increases with every subscription of this consumer, over all its connections.
            order: u64,
            address: Address,
            group: GroupName,
            credit_messages: u32,
            credit_bytes: u64,
            /// The client has just requested it. `false`: its node joins again by itself.
            is_new: bool,
            /// The shard has committed an entry since then.
            is_leader_confirmed: bool,
            /// The client reports which messages the application has begun.
            reports_begun: bool,
            held: Vec<(Offset, Attempt)>,
        } = 4,
        /// Stop the deliveries to a subscription, from all shards of this leader. No response.
        Leave { subscriber: u64 } = 5,
        /// End the leases of a subscription. Unlike `Leave` it follows the shard to its next
        /// leader.
        Depart(Departure) = 31,
        /// Like `Depart`, but the consumer may live, and keeps its leases to their end. From data
        /// format 4 on.
        FallSilent(Departure) = 48,
        /// The application of a consumer has begun these messages. No response.
        Begun { subscriber: u64, items: Vec<(Offset, Attempt)> } = 30,
        /// A consumer can take more. No response.
        ///
        /// * `is_awaited`: no other leader gets credit until this one delivers. If it has no
        ///   message, it says so with an empty delivery.
        Credit { subscriber: u64, messages: u32, bytes: u64, is_awaited: bool } = 6,
        /// Takes back credit for so many messages, also if they are on their way. No response. From
        /// data format 4 on.
        Withdraw { subscriber: u64, messages: u32 } = 161,
        /// Most messages of one key that a consumer wants to hold. No response. From data format 4
        /// on.
        LimitRuns { subscriber: u64, per_key: u32 } = 162,
        /// Settle these messages.
        Settle { subscriber: u64, items: Vec<SettleItem> } = 7,
        /// One step of a pull.
        Pull(PullRequest) = 32,
        /// Return messages without leasing them.
        Peek(Peek) = 8,
        /// Like `Peek`, for the dead letters of these groups only. From data format 4 on, before
        /// which no group is closed.
        PeekLetters { frame: Peek, groups: BTreeSet<GroupName> } = 140,
        /// Like `DeadLetters`, but it redrives only those of these groups.
        RedriveOwn { request: DeadLetterRequest, groups: BTreeSet<GroupName> } = 141,
        /// Return the index up to which the log is applied.
        Mark = 10,
        /// Return messages and groups of an address.
        Inspect {
            address: Address,
            /// Start of a possible new group. The response says how many messages it would get.
            start: Option<Start>,
        } = 9,
        /// List, redrive or remove dead letters.
        DeadLetters(DeadLetterRequest) = 38,
        /// Return the size of an address's backlog and its cause.
        Backlog { address: Address } = 34,
        /// Delete the messages of an address that no replica has, or only count them.
        PurgeLost { address: Address, dry_run: bool } = 43,
        /// Count the messages that can end by their age, or that of a group, `until` then. Leave
        /// out those that were stored after `counted_at`, if no doubt about the clocks can age
        /// them.
        CountAged { until: WallTime, counted_at: WallTime } = 46,
        /// One step of a backup.
        Export(ExportRequest) = 39,
        /// Describe the message with this id, if its address begins with one of the prefixes.
        Search(MessageId, Vec<String>) = 42,
        /// Describes the message to an address that has this deduplication key.
        SearchName(Address, DedupHash) = 45,
        /// List messages by their state.
        List(MessageQuery) = 44,
        /// List all messages of an address. From data format 4 on.
        Inventory(swarmmq_admin::transfer::InventoryQuery) = 60,
        /// A request about jobs from this principal, or from root. From data format 4 on.
        Job(Option<PrincipalName>, Box<JobVerb>) = 160,
        /// One step of a watch of the catalog. Only for the cluster shard, from data format 4 on.
        Watch(WatchRequest) = 47,
    }
}

impl ShardRequest {
    /// Request that creates a group in a shard that could not answer at `since`, when a consumer
    /// joined the group.
    pub(crate) fn preparation(
        catalog: &Catalog,
        address: &Address,
        group: &GroupName,
        since: WallTime,
    ) -> Option<Self> {
        let (of, entry) =
            (catalog.addresses.get(&address.base())?, catalog.addresses.get(address)?);
        let known = catalog.group(address, group)?;
        Some(Self::Prepare {
            address: address.clone(),
            order: entry.order,
            shards: of.shards,
            settings: entry.settings.clone(),
            revision: of.revision,
            group: group.clone(),
            start: match known.start {
                // Messages stored there since then belong to the group.
                Start::End => Start::Time(since),
                start => start,
            },
            group_revision: known.revision,
            owner: catalog.owner_of(address, group),
            inherited: entry.inherited().collect(),
        })
    }

    /// Class of the packets that carry it.
    pub(crate) fn class(&self) -> Class {
        match self {
            Self::Publish(..) => Class::Publish,
            Self::Job(_, verb) if verb.changes() => Class::Publish,
            Self::Propose(Command::Queues(Event::Job(event))) if event.has_payloads() => {
                Class::Publish
            }
            _ => Class::Settlement,
        }
    }
}

/// One request of each kind, for tests of the peer messages that contain them.
#[cfg(test)]
pub(crate) fn examples() -> Vec<ShardRequest> {
    use std::time::Duration;

    use swarmmq_admin::export::ExportStep;
    use swarmmq_protocol::{
        frame::SettleAction,
        id::{PullId, ShardId, Term},
    };
    use swarmmq_queues::lease::{Holder, Take};
    use swarmmq_replica::shard::delivery::PullStep;

    let (a, g) = (Address::parse("a.b").unwrap(), GroupName::parse("g").unwrap());
    let item = |action| SettleItem {
        shard: ShardId(3),
        offset: Offset(4),
        count: 2,
        term: Term(5),
        attempt: Attempt(6),
        action,
        reason: "why".to_owned(),
    };
    let second = Duration::from_secs(1);
    let (address, group) = (a.clone(), g.clone());
    let pull = |step| {
        ShardRequest::Pull(PullRequest {
            address: address.clone(),
            group: group.clone(),
            revision: 5,
            step,
        })
    };
    vec![
        ShardRequest::Publish(true, swarmmq_protocol::envelope::samples::plain("a.b", 1..3, 6)),
        ShardRequest::Propose(swarmmq_queues::event::Event::Ticked.into()),
        ShardRequest::Prepare {
            address: a.clone(),
            order: Order::Key,
            shards: ShardSet::first(3),
            settings: Settings::default(),
            revision: 8,
            group: g.clone(),
            start: Start::Time(WallTime(7)),
            group_revision: 9,
            owner: Owner([3; 6]),
            inherited: Default::default(),
        },
        ShardRequest::Join {
            subscriber: 1,
            consumer: ConsumerId(2),
            address: a.clone(),
            group: g.clone(),
            credit_messages: 3,
            credit_bytes: 4,
            order: 7,
            is_new: false,
            is_leader_confirmed: true,
            reports_begun: true,
            held: vec![(Offset(5), Attempt(6))],
        },
        pull(PullStep::Query(PullId(1), 2)),
        pull(PullStep::Await),
        pull(PullStep::Take(Take {
            pull: PullId(1),
            gateway: swarmmq_protocol::id::NodeId(2),
            messages_max: 3,
            bytes_max: 4,
            lease: second,
            batches_keys: false,
        })),
        ShardRequest::Leave { subscriber: 1 },
        ShardRequest::Depart(Departure {
            address: a.clone(),
            group: g,
            holder: Holder { consumer: ConsumerId(2), order: 7 },
            gives_back: true,
            begun: vec![(Offset(5), Attempt(6))],
            presumed: Some(Offset(8)),
            is_shared: true,
        }),
        ShardRequest::Begun { subscriber: 1, items: vec![(Offset(5), Attempt(6))] },
        ShardRequest::Credit { subscriber: 1, messages: 2, bytes: 3, is_awaited: true },
        ShardRequest::Settle {
            subscriber: 1,
            items: vec![
                item(SettleAction::Ack),
                item(SettleAction::Nack { delay: None }),
                item(SettleAction::Nack { delay: Some(second) }),
                item(SettleAction::Extend { duration: second }),
                item(SettleAction::DeadLetter),
                item(SettleAction::Release),
                item(SettleAction::Defer { delay: second }),
                item(SettleAction::Start),
            ],
        },
        ShardRequest::Mark,
        ShardRequest::List(MessageQuery {
            address: Address::parse("a").unwrap(),
            shard: ShardId(3),
            state: swarmmq_admin::message::MessageState::Retrying,
            group: GroupName::parse("g").ok(),
            from_offset: Offset(7),
        }),
        ShardRequest::Search(
            MessageId::parse(&format!("{:032x}-1-2-3", 4)).unwrap(),
            vec!["a".into()],
        ),
        ShardRequest::Inspect { address: a.clone(), start: None },
        ShardRequest::Backlog { address: a.clone() },
        ShardRequest::CountAged { until: WallTime(5), counted_at: WallTime(4) },
        ShardRequest::PurgeLost { address: a.clone(), dry_run: true },
        ShardRequest::DeadLetters(DeadLetterRequest::Purge {
            address: a,
            shard: ShardId(3),
            offsets: vec![Offset(4)],
        }),
        ShardRequest::Export(ExportRequest {
            shard: ShardId(3),
            step: ExportStep::Begin { after: None },
        }),
        ShardRequest::Watch(WatchRequest {
            wildcard: Address::parse_any("a.>").unwrap(),
            step: swarmmq_admin::watch::WatchStep::AwaitChange(7),
        }),
        ShardRequest::FallSilent(Departure {
            address: address.clone(),
            group: group.clone(),
            holder: Holder { consumer: ConsumerId(2), order: 7 },
            gives_back: false,
            begun: Vec::new(),
            presumed: Some(Offset(8)),
            is_shared: false,
        }),
        ShardRequest::Withdraw { subscriber: 1, messages: 2 },
        ShardRequest::LimitRuns { subscriber: 1, per_key: 2 },
    ]
}
