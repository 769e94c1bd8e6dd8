//! Messages between nodes: each peer message is the body of one packet.
//!
//! ```text
//! message | kind u8 | body |                         (kinds are never reused)
//! ```
//!
//! Peer messages come only from nodes that have proven to belong to the cluster. Malformed ones are
//! counted. They are dropped, but a request that they belong to ends with an error.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use swarmmq_admin::{
    group::Backlog,
    history::{HybridTime, VectorClock},
    overrides::Override,
    overview::{AddressDetails, AddressOverview, NodeReport},
    placement::Load,
    status::{NodeStatus, Problem, ShardStatus},
    trial::Finding,
};
use swarmmq_codec::{DecodeError, Field, Reader, record, variants};
use swarmmq_protocol::{
    error::Code,
    frame::DeliverItem,
    generation::Generation,
    id::{Address, Attempt, GroupName, NodeId, Offset, ShardId, Term},
    shard_set::ShardSet,
    time::{Instant, WallTime},
};

use swarmmq_queues::{message::MessageName, owner::Owner, usage::Usage};
use swarmmq_replica::{
    figures::Table,
    journal::{Part, VersionVector},
    shard::{
        Response,
        snapshot_receiver::{SentPayload, SnapshotPart},
    },
    wire::{
        consensus::{Message, batch_bytes, decode_batch, encode_batch},
        packet::Class,
    },
};

use super::{recovery::Query, request::ShardRequest};
use crate::clocks::cluster_time::TimeReport;

record! {
    /// What a leader reports about its shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct LeaderReport {
        pub(crate) shard: ShardId,
        pub(crate) term: Term,
        /// Index up to which the leader has applied the log.
        pub(crate) applied: u64,
        pub(crate) voters: Vec<u64>,
        pub(crate) learners: Vec<u64>,
        /// No replica can still use an earlier membership, even after a restart.
        pub(crate) is_settled: bool,
        pub(crate) in_sync: Vec<u64>,
    }
}

variants! {
    /// Everything that one node can send to another.
    #[derive(Clone, Debug)]
    pub(crate) enum PeerMessage {
        /// A request for the report of a node, with the addresses that match.
        OverviewWanted(String) = 52,
        /// The response to it.
        Overview(String, Box<OverviewPart>) = 53,
        /// Precedes that response if exactly one address is wanted.
        Details(String, Box<AddressDetails>) = 60,
        /// Events and their clocks.
        History(HistoryMessage) = 50,
        /// All versions of overrides that the sender knows.
        Overrides(Vec<Override>) = 51,
        /// Generation of the sender, and one that fences it.
        Generations(Vec<Generation>) = 54,
        Consensus(ConsensusBatch) = 1,
        Heartbeat(Heartbeat) = 61,
        Request {
            ticket: u64,
            shard: ShardId,
            request: ShardRequest,
        } = 2,
        Response {
            ticket: u64,
            response: Response,
        } = 3,
        Deliver {
            subscriber: u64,
            shard: ShardId,
            term: Term,
            deliveries: Vec<DeliverItem>,
        } = 4,
        Expired {
            subscriber: u64,
            shard: ShardId,
            term: Term,
            items: Vec<(Offset, Attempt)>,
        } = 5,
        /// Sealed bytes of deliveries received since the previous such message.
        Arrived(u64) = 16,
        /// Shards that the sender leads.
        LeaderReports {
            reports: Vec<LeaderReport>,
            /// The list is complete: the sender leads no other shard.
            is_all: bool,
        } = 6,
        /// All problems of the sender, the worst first.
        Problems(Vec<Problem>) = 42,
        SnapshotWanted {
            shard: ShardId,
        } = 7,
        SnapshotPart {
            shard: ShardId,
            part: SnapshotPart,
        } = 8,
        /// Bytes of log entries, snapshots and payloads received since the previous such message.
        Confirmed(u64) = 43,
        /// Number of snapshot parts received, counted from the first one. The sender may send more.
        PartsReceived {
            shard: ShardId,
            index: u64,
            term: u64,
            received: u32,
        } = 17,
        PayloadsWanted {
            shard: ShardId,
            items: Vec<MessageName>,
        } = 9,
        Payloads {
            shard: ShardId,
            items: Vec<SentPayload>,
        } = 10,
        /// A packet could not be forwarded to its destination because the relay's link to `next` is
        /// broken.
        Broken {
            destination: NodeId,
            next: NodeId,
        } = 11,
        /// Disk state of the sender.
        Health(Health) = 12,
        /// Memory of the sender, and what principals use.
        Usage(UsageReport) = 56,
        /// What principals store in the shards that the sender leads.
        Stored(StoredReport) = 63,
        /// Loads of the shards that the sender leads.
        Loads(LoadReport) = 57,
        /// What the sender has seen of the running trial.
        Trial(Box<TrialReport>) = 58,
        /// What users have felt at the sender in the last second.
        Figures(Table) = 62,
        /// Request for what is left of shards that have lost their majority.
        RecoveryQuery {
            ticket: u64,
            query: Query,
        } = 48,
        /// Response to `RecoveryQuery`.
        RecoveryReply {
            ticket: u64,
            response: Bytes,
        } = 49,
        /// Request for the receiver's wall clock.
        ClockWanted {
            /// Monotonic clock of the sender. The response repeats it.
            sent_at: Instant,
        } = 46,
        /// Response to `ClockWanted`.
        Clock {
            sent_at: Instant,
            wall: WallTime,
            /// `None`: the sender does not know the cluster's time yet.
            time: Option<TimeReport>,
        } = 47,
        /// Whether the sender considers itself too slow to lead.
        Slow(bool) = 15,
        /// Request for information that only the receiver has.
        SurveyWanted {
            ticket: u64,
            wanted: Wanted,
        } = 13,
        /// All backlogs that are nearly full, in shards that the sender leads.
        Backlogs(Vec<Backlog>) = 36,
        /// Temporary groups that have consumers at the sender.
        Consuming(Vec<GroupKey>) = 35,
        /// Addresses that can expire, and are in use at the sender.
        AddressesUsed(Vec<Address>) = 59,
        /// Response to `SurveyWanted`.
        Surveyed {
            ticket: u64,
            response: Bytes,
        } = 14,
        /// Last packet of its class along the old path of a migration.
        Barrier {
            migration: u32,
            class: Class,
        } = 18,
        /// Response to `Barrier`: it has arrived.
        BarrierReached {
            migration: u32,
            class: Class,
        } = 19,
    }
}

record! {
    /// Disk state of a node, as it reports it.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct Health {
        /// Free space is below the node's reserve. It accepts no new messages.
        pub(crate) is_below_reserve: bool,
        /// The log has stopped. The node stores nothing any more.
        pub(crate) has_stopped: bool,
    }
}

record! {
    /// What a node tells another at each tick, in the place of a heartbeat for each shard.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct Heartbeat {
        /// The shards of the receiver that sleep under the lead of the sender.
        pub(crate) asleep: ShardSet,
        /// The shards in which the sender follows the receiver.
        pub(crate) followed: ShardSet,
    }
}

impl PeerMessage {
    /// The request or response that `bytes` begin with, which could not be decoded for `error`.
    pub(crate) fn unreadable(bytes: Bytes, error: &DecodeError) -> Option<Unreadable> {
        let is_later = matches!(error, DecodeError::Unsupported(..));
        let code = if is_later { Code::Version } else { Code::Malformed };
        let (kind, ticket): (u8, u64) = Field::read(&mut Reader::new(bytes)).ok()?;
        match kind {
            2 => Some(Unreadable::Request { ticket, code }),
            3 => Some(Unreadable::Response { ticket, code }),
            _ => None,
        }
    }

    /// See [`Input::is_flow`](super::io::Input::is_flow).
    pub(crate) fn is_flow(&self) -> bool {
        use PeerMessage::*;
        matches!(self, Consensus(_) | Heartbeat(_) | Arrived(_) | Confirmed(_))
            || matches!(self, Request { .. } | Response { .. } | Deliver { .. })
    }

    /// Like [`Field::to_bytes`], but never has to grow its buffer for entries.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let capacity =
            if let Self::Consensus(messages) = self { batch_bytes(&messages.0) } else { 64 };
        let mut out = BytesMut::with_capacity(1 + capacity);
        self.put(&mut out);
        out.freeze()
    }
}

/// A request or a response of which only the ticket can be read, with the code for that.
#[derive(Debug)]
pub(crate) enum Unreadable {
    Request { ticket: u64, code: Code },
    Response { ticket: u64, code: Code },
}

/// Messages of consensus. They take the rest of the message that contains them.
#[derive(Clone, Debug)]
pub(crate) struct ConsensusBatch(pub(crate) Vec<(ShardId, Message)>);

impl Field for ConsensusBatch {
    fn put(&self, out: &mut BytesMut) {
        encode_batch(&self.0, out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        decode_batch(reader.rest()).map(Self)
    }
}

/// Key of a group: its address and its name.
pub(crate) type GroupKey = (Address, GroupName);

variants! {
    /// Information to request.
    #[derive(Clone, Debug)]
    pub(crate) enum Wanted {
        /// All routes of the node.
        Routes = 0,
        /// Why the route to this node was chosen.
        Explanation(NodeId) = 1,
        /// Consumers of this group that are connected to the node.
        Consumers(Address, GroupName) = 2,
        /// Which of its clients seal with the keys of the roster of this version.
        Confirmations(u64) = 3,
        /// Ended key epochs of which it neither stores nor accepts a message.
        UnusedKeys = 4,
        /// Its [`Standing`].
        Standing {
            /// Whether the node that asks waits to stop.
            wants_to_stop: bool,
        } = 5,
        /// How far it has checked its disk. A number that is new to it begins a pass.
        Scrub(Option<u64>) = 6,
        /// The response to [`PeerMessage::ClockWanted`]. An empty one to the survey follows it.
        Clock { sent_at: Instant } = 7,
        /// The shards that it leads, and the key epochs of their messages. From data format 4 on.
        KeyUses = 150,
    }
}

record! {
    /// What a node says before another one leaves.
    #[derive(Clone, Debug)]
    pub(crate) struct Standing {
        /// Tells its processes apart.
        pub(crate) boot: u64,
        pub(crate) is_ready: bool,
        /// Whether it waits to stop, or has waited.
        pub(crate) wants_to_stop: bool,
        /// Its state and its links, which say whether it can carry the packets of others.
        /// `None`: it is no member.
        pub(crate) node: Option<NodeStatus>,
        /// Its rows of the table of what can be lost.
        pub(crate) led: Vec<ShardStatus>,
    }
}

variants! {
    /// What the histories of two nodes tell each other.
    #[derive(Clone, Debug)]
    pub(crate) enum HistoryMessage {
        /// The clocks of the sender after a rare event. It overtakes the event itself.
        Seen(VectorClock, HybridTime) = 1,
        /// New events of the sender.
        Pushed(Part) = 2,
        /// A request for what the sender lacks.
        Pull(VersionVector) = 3,
        /// The response to it.
        Pulled(Part) = 4,
    }
}

record! {
    /// What a node leads, and how much it is meant for.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct LoadReport {
        pub(crate) weight: u16,
        pub(crate) shards: Vec<(ShardId, Load)>,
        /// For those with several busy addresses: one that can move.
        pub(crate) crowded: Vec<(ShardId, Address)>,
        /// The neighbours whose responses are often late, and by how many microseconds.
        pub(crate) delays_us: BTreeMap<NodeId, u32>,
    }
}

record! {
    /// What one node has seen of a trial so far.
    #[derive(Clone, Debug)]
    pub(crate) struct TrialReport {
        pub(crate) number: u64,
        /// Whether it uses the new value now.
        pub(crate) is_trying: bool,
        /// For how long its process has known of the trial.
        pub(crate) watched_ms: u64,
        /// Harmful from the first harm on that it has seen or heard of.
        pub(crate) finding: Finding,
    }
}

record! {
    /// What a node has, and what its replicas take of it.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct UsageReport {
        /// Memory that the index may take.
        pub(crate) budget_bytes: u64,
        /// Memory that it takes; 0 if there is no limit.
        pub(crate) memory_bytes: u64,
        /// Memory that the entries of groups take besides it; 0 if there is no limit.
        pub(crate) entry_bytes: u64,
        /// Free disk space above the reserve, less what new replicas will take.
        pub(crate) free_bytes: u64,
        /// For each shard that it leads: what a new replica takes.
        pub(crate) sizes: Vec<(ShardId, Usage)>,
        /// For each replica that it is to get: whether it has reserved that.
        pub(crate) copies: Vec<(ShardId, bool)>,
        /// The shards in which it may still find a payload that it lacks.
        pub(crate) repairing: Vec<ShardId>,
        /// For each principal: what it has on this node.
        pub(crate) principals: Vec<(Owner, Usage)>,
    }
}

impl Default for UsageReport {
    fn default() -> Self {
        Self {
            budget_bytes: u64::MAX,
            memory_bytes: 0,
            entry_bytes: 0,
            free_bytes: u64::MAX,
            sizes: Vec::new(),
            copies: Vec::new(),
            repairing: Vec::new(),
            principals: Vec::new(),
        }
    }
}

impl UsageReport {
    pub(crate) fn of(&self, owner: Owner) -> Usage {
        let found = self.principals.iter().find(|(other, _)| *other == owner);
        found.map(|(_, usage)| *usage).unwrap_or_default()
    }
}

pub(crate) type StoredCounts = BTreeMap<ShardId, StoredCount>;

record! {
    /// The sealed bytes of the principals that have any in a shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct StoredCount {
        /// The term of the leader that has counted, and the number of its count.
        pub(crate) version: (Term, u64),
        pub(crate) bytes: BTreeMap<Owner, u64>,
    }
}

record! {
    /// The bytes in the shards that a node leads, with those of publishes in flight. A request also
    /// has what the node knows of all other shards.
    #[derive(Clone, Debug)]
    pub(crate) struct StoredReport {
        pub(crate) counts: StoredCounts,
        pub(crate) step: StoredStep,
    }
}

variants! {
    /// Why a [`StoredReport`] is sent.
    #[derive(Clone, Copy, Debug)]
    pub(crate) enum StoredStep {
        Report = 0,
        /// The sender wants a confirmation. Its monotonic time names the round.
        Request(Instant) = 1,
        /// The sender has the counts of that round.
        Confirmation(Instant) = 2,
    }
}

record! {
    /// The report of one node, with the addresses in the shards that it leads.
    #[derive(Clone, Debug)]
    pub(crate) struct OverviewPart {
        pub(crate) report: NodeReport,
        pub(crate) led: Vec<ShardId>,
        pub(crate) addresses: Vec<AddressOverview>,
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_admin::group::Keeper;
    use swarmmq_protocol::{
        envelope::samples,
        error::{Code, Outcome as MessageOutcome},
        frame::SettledRun,
        id::{Address, GroupName},
    };

    use swarmmq_queues::outcome::{Outcome, Placed, PlacedRun};
    use swarmmq_replica::wire::consensus::{Message, MessageKind};

    use super::*;
    use crate::messages::{recovery::RecoveryAction, request::examples};

    fn responses() -> Vec<Response> {
        let run = |placed| PlacedRun { count: 1, placed };
        vec![
            Response::Committed(Outcome::Done),
            Response::Committed(Outcome::Count(1)),
            Response::Committed(Outcome::Placed(vec![
                run(Placed::New(Offset(1))),
                run(Placed::Seen(None)),
                run(Placed::Seen(Some(Offset(2)))),
                run(Placed::Refused(Code::Gap)),
            ])),
            Response::Committed(Outcome::Refused(Code::Limit)),
            Response::Refused(Code::NotLeader),
            Response::Unknown(Code::QuorumLost),
            Response::Joined { term: Term(1), lost: vec![Offset(2)] },
            Response::Settled(vec![
                SettledRun { count: 3, outcome: MessageOutcome::Ok, code: 0 },
                SettledRun {
                    count: 1,
                    outcome: MessageOutcome::Failed,
                    code: Code::LeaseLost.number(),
                },
            ]),
            Response::Found(Bytes::from_static(b"view")),
        ]
    }

    fn messages() -> Vec<PeerMessage> {
        let (shard, address) = (ShardId(3), Address::parse("a").unwrap());
        let message =
            Message { kind: MessageKind::Heartbeat, from: 1, to: 2, term: 3, ..Message::default() };
        let item = DeliverItem {
            offset: Offset(1),
            attempt: Attempt(2),
            failures: 1,
            is_suspect: true,
            orders_keys: false,
            shard,
            term: Term(4),
            lease: std::time::Duration::from_millis(3),
            start_within: std::time::Duration::from_millis(5),
            reason: "dead".to_owned(),
            batch: samples::plain("a", 1..3, 2),
        };
        let report = LeaderReport {
            shard,
            term: Term(1),
            applied: 2,
            voters: vec![3],
            learners: vec![4, 5],
            is_settled: true,
            in_sync: Vec::new(),
        };
        let part = SnapshotPart {
            index: 1,
            term: 2,
            part: 0,
            parts: 1,
            bytes: Bytes::from_static(b"state"),
        };
        let name = |text| GroupName::parse(text).unwrap();
        let payload = |sealed| SentPayload { address: address.clone(), offset: 1, sealed };
        let resume = RecoveryAction::Continue { shard, node: NodeId(4), last: (5, Term(6)) };
        let mut messages: Vec<PeerMessage> = examples()
            .into_iter()
            .map(|request| PeerMessage::Request { ticket: 1, shard, request })
            .collect();
        messages.extend(
            responses().into_iter().map(|response| PeerMessage::Response { ticket: 1, response }),
        );
        messages.extend([
            PeerMessage::Consensus(ConsensusBatch(vec![(shard, message)])),
            PeerMessage::Deliver { subscriber: 1, shard, term: Term(2), deliveries: vec![item] },
            PeerMessage::Expired {
                subscriber: 1,
                shard,
                term: Term(2),
                items: vec![(Offset(1), Attempt(2))],
            },
            PeerMessage::Arrived(1),
            PeerMessage::Confirmed(1),
            PeerMessage::Loads(LoadReport {
                weight: 1,
                delays_us: [(NodeId(2), 3)].into(),
                shards: vec![(shard, Load::default())],
                crowded: vec![(shard, Address::parse("a").unwrap())],
            }),
            PeerMessage::Figures(Table {
                rows: [(swarmmq_replica::figures::Row::Rest(shard), Default::default())].into(),
                elections: 1,
            }),
            PeerMessage::Usage(UsageReport::default()),
            PeerMessage::Stored(StoredReport {
                counts: [(
                    shard,
                    StoredCount { version: (Term(2), 3), bytes: [(Owner::default(), 1)].into() },
                )]
                .into(),
                step: StoredStep::Request(Instant(7)),
            }),
            PeerMessage::Trial(Box::new(TrialReport {
                number: 1,
                is_trying: true,
                watched_ms: 2,
                finding: Finding {
                    verdict: swarmmq_admin::trial::Verdict::NoHarm,
                    figures: String::new(),
                },
            })),
            PeerMessage::PartsReceived { shard, index: 1, term: 2, received: 3 },
            PeerMessage::LeaderReports { reports: vec![report], is_all: true },
            PeerMessage::Problems(vec![Problem::of(
                swarmmq_admin::status::ProblemKind::NodeSlow,
                None,
            )]),
            PeerMessage::SnapshotWanted { shard },
            PeerMessage::SnapshotPart { shard, part },
            PeerMessage::PayloadsWanted {
                shard,
                items: vec![MessageName {
                    address: address.clone(),
                    offset: 1,
                    accepted_as: Offset(0),
                }],
            },
            PeerMessage::Payloads {
                shard,
                items: vec![payload(None), payload(Some(Bytes::from_static(b"x")))],
            },
            PeerMessage::Broken { destination: NodeId(1), next: NodeId(2) },
            PeerMessage::Health(Health { is_below_reserve: true, has_stopped: false }),
            PeerMessage::Slow(true),
            PeerMessage::RecoveryQuery {
                ticket: 1,
                query: Query { lost: vec![NodeId(4)], action: RecoveryAction::Copies },
            },
            PeerMessage::RecoveryQuery {
                ticket: 1,
                query: Query { lost: Vec::new(), action: resume },
            },
            PeerMessage::RecoveryReply { ticket: 1, response: Bytes::from_static(b"said") },
            PeerMessage::ClockWanted { sent_at: Instant(7) },
            PeerMessage::Clock {
                sent_at: Instant(7),
                wall: WallTime(8),
                time: Some(TimeReport::default()),
            },
            PeerMessage::SurveyWanted { ticket: 1, wanted: Wanted::Routes },
            PeerMessage::SurveyWanted { ticket: 1, wanted: Wanted::Clock { sent_at: Instant(7) } },
            PeerMessage::SurveyWanted { ticket: 1, wanted: Wanted::Explanation(NodeId(2)) },
            PeerMessage::SurveyWanted {
                ticket: 1,
                wanted: Wanted::Consumers(address.clone(), name("g")),
            },
            PeerMessage::Backlogs(vec![Backlog {
                address: address.clone(),
                bytes: 1,
                bytes_max: 2,
                keeper: Keeper::Group { name: name("g"), consumers: 3, is_only: true },
                messages: 4,
                oldest: WallTime(5),
            }]),
            PeerMessage::Details("=a".into(), Box::default()),
            PeerMessage::AddressesUsed(vec![address.clone()]),
            PeerMessage::Consuming(vec![(address, name("g"))]),
            PeerMessage::Surveyed { ticket: 1, response: Bytes::from_static(b"said") },
            PeerMessage::Barrier { migration: 1, class: Class::Bulk },
            PeerMessage::BarrierReached { migration: 1, class: Class::Delivery },
        ]);
        messages
    }

    #[test]
    fn every_peer_message_decodes_to_itself_and_every_truncated_one_is_refused() {
        for message in messages() {
            let bytes = message.to_bytes();
            let read = PeerMessage::from_bytes(bytes.clone())
                .unwrap_or_else(|error| panic!("{message:?}: {error}"));
            assert_eq!(read.to_bytes(), bytes, "{message:?}");
            for end in 0..bytes.len() {
                assert!(
                    PeerMessage::from_bytes(bytes.slice(..end)).is_err(),
                    "{message:?} cut at {end}"
                );
            }
        }
    }

    #[test]
    fn the_peer_messages_are_the_recorded_ones() {
        let lines = messages().into_iter().map(|message| format!("{:x}\n", message.to_bytes()));
        swarmmq_codec::assert_recorded!("testdata/peer_messages.txt", String::from_iter(lines));
    }

    #[test]
    fn random_changes_of_valid_messages_never_panic_the_decoder() {
        let mut seed = 0x9e37_79b9_7f4a_7c15_u64;
        let mut next = || {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            seed
        };
        let all: Vec<Bytes> = messages().iter().map(PeerMessage::to_bytes).collect();
        let mut read = 0;
        for _ in 0..20_000 {
            let mut bytes = all[next() as usize % all.len()].to_vec();
            for _ in 0..=next() % 4 {
                let at = next() as usize % bytes.len();
                bytes[at] = next() as u8;
            }
            read += usize::from(PeerMessage::from_bytes(bytes.into()).is_ok());
        }
        assert!(read > 100, "some flips leave a valid message: {read}");
    }

    #[test]
    fn a_list_length_beyond_the_available_bytes_is_refused_before_memory_is_allocated() {
        let mut bytes = BytesMut::new();
        bytes.extend_from_slice(&[6]);
        u32::MAX.put(&mut bytes);
        bytes.extend_from_slice(&[0; 64]);
        assert_eq!(PeerMessage::from_bytes(bytes.freeze()).unwrap_err(), DecodeError::Truncated);
    }
}
