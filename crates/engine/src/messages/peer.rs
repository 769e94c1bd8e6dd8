//! Messages between nodes: each peer message is the body of one packet.
//!
//! ```text
//! message | kind u8 | body |                         (big-endian; kinds are never reused)
//! ```
//!
//! Peer messages come only from nodes that have proven to belong to the cluster. Malformed ones are
//! dropped and counted.

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_admin::{
    group::Backlog,
    history::{HybridTime, VectorClock},
    overrides::Override,
    overview::{AddressDetails, AddressOverview, NodeReport},
    placement::Load,
    status::Problem,
    trial::Tally,
    values,
};
use swarmmq_protocol::{
    codec::{DecodeError, Reader},
    frame::Latencies,
    generation::Generation,
    id::{Address, Attempt, GroupName, NodeId, Offset, ShardId, Term},
    time::{Instant, WallTime},
};

use super::{recovery::Query, request::ShardRequest};
use crate::{
    catalog::owner::Owner,
    clocks::cluster_time::TimeReport,
    encoding::{ConsensusBatch, Field, decode, of_journal, record, variants},
    journal::{Part, VersionVector},
    outcome::{Outcome, Placed, PlacedRun},
    queues::{state::MessageName, usage::Usage},
    replica::{
        Response,
        delivery::{Offer, Taken},
        snapshot_receiver::{Payload, SnapshotPart},
    },
    wire::{consensus::batch_bytes, packet::Class},
};

/// A message that the leader delivers to the node of its consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SealedDelivery {
    pub(crate) offset: Offset,
    pub(crate) attempt: Attempt,
    /// Failed deliveries so far.
    pub(crate) failures: u32,
    pub(crate) is_suspect: bool,
    pub(crate) lease_millis: u32,
    pub(crate) reason: String,
    pub(crate) sealed: Bytes,
}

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

/// Everything that one node can send to another.
#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost each forwarded request an allocation"
)]
pub(crate) enum PeerMessage {
    /// A request for the report of a node, with the addresses that match.
    OverviewWanted(String),
    /// The response to it.
    Overview(String, Box<OverviewPart>),
    /// Precedes that response if exactly one address is wanted, from data format 2 on.
    Details(String, Box<AddressDetails>),
    /// Events and their clocks.
    History(HistoryMessage),
    /// All versions of overrides that the sender knows.
    Overrides(Vec<Override>),
    /// Generation of the sender, and one that fences it.
    Generations(Vec<Generation>),
    Consensus(ConsensusBatch),
    Request {
        ticket: u64,
        shard: ShardId,
        request: ShardRequest,
    },
    Response {
        ticket: u64,
        response: Response,
    },
    Deliver {
        subscriber: u64,
        shard: ShardId,
        term: Term,
        sealed_deliveries: Vec<SealedDelivery>,
    },
    Expired {
        subscriber: u64,
        shard: ShardId,
        term: Term,
        items: Vec<(Offset, Attempt)>,
    },
    /// Sealed bytes of deliveries received since the previous such message.
    Arrived(u64),
    /// Shards that the sender leads.
    LeaderReports {
        reports: Vec<LeaderReport>,
        /// The list is complete: the sender leads no other shard.
        is_all: bool,
    },
    /// All problems of the sender, the worst first.
    Problems(Vec<Problem>),
    SnapshotWanted {
        shard: ShardId,
    },
    SnapshotPart {
        shard: ShardId,
        part: SnapshotPart,
    },
    /// Bytes of log entries, snapshots and payloads received since the previous such message.
    Confirmed(u64),
    /// Number of snapshot parts received, counted from the first one. The sender may send more.
    PartsReceived {
        shard: ShardId,
        index: u64,
        term: u64,
        received: u32,
    },
    PayloadsWanted {
        shard: ShardId,
        items: Vec<MessageName>,
    },
    Payloads {
        shard: ShardId,
        items: Vec<Payload>,
    },
    /// A packet could not be forwarded to its destination because the relay's link to `next` is
    /// broken.
    Broken {
        destination: NodeId,
        next: NodeId,
    },
    /// Disk state of the sender.
    Health(Health),
    /// Memory of the sender, and what principals use.
    Usage(UsageReport),
    /// Loads of the shards that the sender leads. From data format 2 on.
    Loads(LoadReport),
    /// What the sender has seen of the running trial. From data format 2 on.
    Trial(Box<TrialReport>),
    /// Request for what is left of shards that have lost their majority.
    RecoveryQuery {
        ticket: u64,
        query: Query,
    },
    /// Response to `RecoveryQuery`.
    RecoveryReply {
        ticket: u64,
        response: Bytes,
    },
    /// Request for the receiver's wall clock.
    ClockWanted {
        /// Monotonic clock of the sender. The response repeats it.
        sent_at: Instant,
    },
    /// Response to `ClockWanted`.
    Clock {
        sent_at: Instant,
        wall: WallTime,
        /// `None`: the sender does not know the cluster's time yet.
        time: Option<TimeReport>,
    },
    /// Whether the sender considers itself too slow to lead.
    Slow(bool),
    /// Request for information that only the receiver has.
    SurveyWanted {
        ticket: u64,
        wanted: Wanted,
    },
    /// All backlogs that are nearly full, in shards that the sender leads.
    Backlogs(Vec<Backlog>),
    /// Temporary groups that have consumers at the sender.
    Consuming(Vec<GroupKey>),
    /// Addresses that can expire, and are in use at the sender.
    AddressesUsed(Vec<Address>),
    /// Response to `SurveyWanted`.
    Surveyed {
        ticket: u64,
        response: Bytes,
    },
    /// Last packet of its class along the old path of a migration.
    Barrier {
        migration: u32,
        class: Class,
    },
    /// Response to `Barrier`: it has arrived.
    BarrierReached {
        migration: u32,
        class: Class,
    },
}

/// Disk state of a node, as it reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Health {
    /// Free space is below the node's reserve. It accepts no new messages.
    pub(crate) is_below_reserve: bool,
    /// The log has stopped. The node stores nothing any more.
    pub(crate) has_stopped: bool,
}

record! { SealedDelivery { offset, attempt, failures, is_suspect, lease_millis, reason, sealed } }
record! { LeaderReport { shard, term, applied, is_settled, voters, learners, in_sync } }
record! { Health { is_below_reserve, has_stopped } }
record! { SnapshotPart { index, term, part, parts, bytes } }
record! { MessageName { address, offset, accepted_as } }
record! { Payload { address, offset, sealed } }
record! { PlacedRun { count, placed } }

variants! { Placed {
    0 => New(offset);
    1 => Seen(offset);
    2 => Refused(code);
} }

variants! { Outcome {
    1 => Done;
    2 => Count(messages);
    3 => Placed(runs);
    4 => Refused(code);
    5 => Leased(offsets);
} }

variants! { Response {
    1 => Committed(outcome);
    2 => Refused(code);
    3 => Unknown(code);
    4 => Joined { term, lost };
    5 => Settled(results);
    6 => Found(response);
    7 => Offered(offer);
    8 => Taken(messages, first_leases);
} }

impl Field for Offer {
    /// No offer is urgent in data format 1, where the first byte is 0 or 1.
    fn put(&self, out: &mut BytesMut) {
        out.put_u8(u8::from(self.is_leased) | u8::from(self.is_urgent) << 1);
        (self.messages, self.bytes).put(out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let flags = Some(reader.u8()?).filter(|it| *it < 4).ok_or(DecodeError::Invalid("Offer"))?;
        let (messages, bytes) = Field::read(reader)?;
        Ok(Self { is_leased: flags & 1 != 0, is_urgent: flags & 2 != 0, messages, bytes })
    }
}

record! { Taken { lease, remaining, failures, reason, sealed } }

variants! { Wanted {
    0 => Routes;
    1 => Explanation(to);
    2 => Consumers(address, group);
} }

variants! { PeerMessage {
    1 => Consensus(messages);
    2 => Request { ticket, shard, request };
    3 => Response { ticket, response };
    4 => Deliver { subscriber, shard, term, sealed_deliveries };
    5 => Expired { subscriber, shard, term, items };
    6 => LeaderReports { is_all, reports };
    7 => SnapshotWanted { shard };
    8 => SnapshotPart { shard, part };
    9 => PayloadsWanted { shard, items };
    10 => Payloads { shard, items };
    11 => Broken { destination, next };
    12 => Health(health);
    13 => SurveyWanted { ticket, wanted };
    14 => Surveyed { ticket, response };
    15 => Slow(is_slow);
    16 => Arrived(bytes);
    17 => PartsReceived { shard, index, term, received };
    18 => Barrier { migration, class };
    19 => BarrierReached { migration, class };
    35 => Consuming(groups);
    36 => Backlogs(backlogs);
    42 => Problems(problems);
    43 => Confirmed(bytes);
    46 => ClockWanted { sent_at };
    47 => Clock { sent_at, wall, time };
    48 => RecoveryQuery { ticket, query };
    49 => RecoveryReply { ticket, response };
    50 => History(message);
    51 => Overrides(versions);
    52 => OverviewWanted(search);
    53 => Overview(search, part);
    54 => Generations(generations);
    56 => Usage(report);
    57 => Loads(report);
    58 => Trial(report);
    59 => AddressesUsed(addresses);
    60 => Details(search, part);
} }

impl PeerMessage {
    /// Encodes the message.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let capacity =
            if let Self::Consensus(messages) = self { batch_bytes(&messages.0) } else { 64 };
        let mut out = BytesMut::with_capacity(1 + capacity);
        self.put(&mut out);
        out.freeze()
    }

    /// Decodes the message.
    pub(crate) fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        decode(bytes)
    }
}

/// Key of a group: its address and its name.
pub(crate) type GroupKey = (Address, GroupName);

/// Information to request.
#[derive(Clone, Debug)]
pub(crate) enum Wanted {
    /// All routes of the node.
    Routes,
    /// Why the route to this node was chosen.
    Explanation(NodeId),
    /// Consumers of this group that are connected to the node.
    Consumers(Address, GroupName),
}

/// What the histories of two nodes tell each other.
#[derive(Clone, Debug)]
pub(crate) enum HistoryMessage {
    /// The clocks of the sender after a rare event. It overtakes the event itself.
    Seen(VectorClock, HybridTime),
    /// New events of the sender.
    Pushed(Part),
    /// A request for what the sender lacks.
    Pull(VersionVector),
    /// The response to it.
    Pulled(Part),
}

variants! { HistoryMessage {
    1 => Seen(clock, time);
    2 => Pushed(part);
    3 => Pull(vector);
    4 => Pulled(part);
} }

/// What a node leads, and how much it is meant for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LoadReport {
    pub(crate) weight: u16,
    pub(crate) shards: Vec<(ShardId, Load)>,
    /// For those with two busy addresses of order `total`: the second one.
    pub(crate) crowded: Vec<(ShardId, Address)>,
}

record! { LoadReport { weight, shards, crowded } }
record! { Load { messages_per_second, bytes_per_second } }

/// What one node has seen of a trial so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrialReport {
    pub(crate) number: u64,
    /// Whether it uses the new value now.
    pub(crate) is_trying: bool,
    /// For how long its process has known of the trial.
    pub(crate) watched_ms: u64,
    /// Whether its latest second was bad.
    pub(crate) is_suspicious: bool,
    /// The first harm that it has seen or heard of.
    pub(crate) harm: Option<String>,
    pub(crate) before: Tally,
    pub(crate) during: Tally,
    /// The last two windows of an experiment.
    pub(crate) windows: Vec<(u32, Latencies)>,
    pub(crate) votes: Vec<Vote>,
}

/// What the clients of one principal, or one connection of root, have reported to a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Vote {
    pub(crate) voter: u64,
    pub(crate) is_harmed: bool,
    /// Medians.
    pub(crate) before_us: Option<u64>,
    pub(crate) during_us: Option<u64>,
    /// The percentile of the experiment, in the last two windows.
    pub(crate) windows_us: Vec<(u32, u64)>,
}

values! { TrialReport { number, is_trying, watched_ms, is_suspicious, harm, before, during, windows, votes } }
values! { Vote { voter, is_harmed, before_us, during_us, windows_us } }
of_journal! { TrialReport }

/// What a node has, and what its replicas take of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UsageReport {
    /// Memory that the index may take.
    pub(crate) budget_bytes: u64,
    /// Memory that it takes; 0 if there is no limit.
    pub(crate) memory_bytes: u64,
    /// Free disk space above the reserve. Unlimited while there are no principals to share it.
    pub(crate) free_bytes: u64,
    /// For each principal: what it has on this node, and its bytes in the shards that the node
    /// leads.
    pub(crate) principals: Vec<(Owner, (Usage, u64))>,
}

record! { UsageReport { budget_bytes, memory_bytes, free_bytes, principals } }

impl Default for UsageReport {
    fn default() -> Self {
        Self {
            budget_bytes: u64::MAX,
            memory_bytes: 0,
            free_bytes: u64::MAX,
            principals: Vec::new(),
        }
    }
}

impl UsageReport {
    pub(crate) fn of(&self, owner: Owner) -> (Usage, u64) {
        let found = self.principals.iter().find(|(other, _)| *other == owner);
        found.map(|(_, usage)| *usage).unwrap_or_default()
    }
}

/// The report of one node, with the addresses in the shards that it leads.
#[derive(Clone, Debug)]
pub(crate) struct OverviewPart {
    pub(crate) report: NodeReport,
    pub(crate) led: Vec<ShardId>,
    pub(crate) addresses: Vec<AddressOverview>,
}

values! { OverviewPart { report, led, addresses } }
of_journal! { OverviewPart }
of_journal! { AddressDetails }

#[cfg(test)]
mod tests {
    use crate::wire::consensus::{Message, MessageKind};
    use bytes::BufMut;
    use swarmmq_admin::group::Keeper;
    use swarmmq_protocol::{
        error::{Code, Outcome as MessageOutcome},
        id::{Address, GroupName},
    };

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
                (MessageOutcome::Ok, None),
                (MessageOutcome::Failed, Some(Code::LeaseLost)),
            ]),
            Response::Found(Bytes::from_static(b"view")),
        ]
    }

    fn messages() -> Vec<PeerMessage> {
        let (shard, address) = (ShardId(3), Address::parse("a").unwrap());
        let message =
            Message { kind: MessageKind::Heartbeat, from: 1, to: 2, term: 3, ..Message::default() };
        let sealed_delivery = SealedDelivery {
            offset: Offset(1),
            attempt: Attempt(2),
            failures: 1,
            is_suspect: true,
            lease_millis: 3,
            reason: "dead".to_owned(),
            sealed: Bytes::from_static(b"sealed"),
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
        let payload = |sealed| Payload { address: address.clone(), offset: 1, sealed };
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
            PeerMessage::Deliver {
                subscriber: 1,
                shard,
                term: Term(2),
                sealed_deliveries: vec![sealed_delivery],
            },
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
                shards: vec![(shard, Load::default())],
                crowded: vec![(shard, Address::parse("a").unwrap())],
            }),
            PeerMessage::Usage(UsageReport::default()),
            PeerMessage::Trial(Box::new(TrialReport {
                votes: vec![Vote::default()],
                ..Default::default()
            })),
            PeerMessage::PartsReceived { shard, index: 1, term: 2, received: 3 },
            PeerMessage::LeaderReports { reports: vec![report], is_all: true },
            PeerMessage::Problems(vec![Problem { what: "is slow".into(), ..Problem::default() }]),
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
        bytes.put_u8(6);
        bytes.put_u8(0);
        bytes.put_u32(u32::MAX);
        bytes.put_slice(&[0; 64]);
        assert_eq!(
            PeerMessage::from_bytes(bytes.freeze()).unwrap_err(),
            DecodeError::TooLarge("list")
        );
    }
}
