//! The events of the history: their kinds, their fields and their encoding.
//!
//! A later release may add kinds, and fields at the end of a kind. This release skips both.

use bytes::{BufMut, Bytes, BytesMut};
use serde::Serialize;
use swarmmq_codec::{DecodeError, Field, Reader};
use swarmmq_protocol::{
    id::{ConsumerId, MessageId, NodeId, Offset, ShardId, Term},
    shown_as,
    time::{Instant, WallTime},
};

use super::{EventId, Flows, HybridTime, Measurement, Origin, VectorClock, ViewChange};
use crate::{
    json::{names, view},
    overrides::{OverrideState, Subject},
    placement::Move,
    route::{Damping, RouteWhy},
    status::{NodeState, Problem},
    trial::{TrialEnd, TrialPlan},
};

names! {
    /// A part of the journal with its own limits. A flood in one space displaces nothing in
    /// another.
    Space {
        Changes = 0, "changes", "starts, stops, members, settings, access, commands, overrides, damage";
        Incidents = 1, "incidents", "states of nodes and links, leaders, routes, problems";
        Views = 2, "views", "the status of each node over time";
        Clients = 3, "clients", "refusals, addresses, groups, messages that came back or were deleted";
        Traces = 4, "traces", "messages that failed, or whose sender asked for a trace";
        Hours = 5, "hours", "measurements of an hour";
        Minutes = 6, "minutes", "measurements of a minute";
        Seconds = 7, "seconds", "measurements of 10 s";
        Details = 8, "details", "measurements of 0.5 s around an incident";
        Routing = 9, "routing", "the costs by which paths were chosen";
        Samples = 10, "samples", "slow messages, and a sample of all";
        Flows = 11, "flows", "rates and backlogs of addresses and groups in 10 s";
        LongFlows = 12, "long_flows", "rates and backlogs of addresses and groups in 5 minutes";
    }
}

names! {
    /// How much an event matters to an operator.
    Level {
        Info = 0, "info", "normal operation";
        Warning = 1, "warning", "the cluster copes";
        Error = 2, "error", "something does not work";
    }
}

names! {
    /// Why a replica became the leader.
    LeaderReason {
        Start = 0, "start", "no leader was known since its start";
        Transfer = 1, "transfer", "the leader transferred the leadership";
        Ended = 2, "ended", "the leader's process or log ended";
        Timeout = 3, "timeout", "the leader was not heard";
        Again = 4, "again", "it had stepped down without a majority";
    }
}

names! {
    /// Why a leader gives a shard away.
    TransferReason {
        Balance = 0, "balance", "that is the preferred leader";
        Slow = 1, "slow", "this node is slow";
        DiskFull = 2, "disk_full", "the disk of this node is full";
        Stopping = 3, "stopping", "this node stops";
        Avoided = 4, "avoided", "an operator avoids this node";
        WrongClock = 5, "wrong_clock", "the clock of this node is wrong";
        Moving = 6, "moving", "the replica moves away from this node";
    }
}

names! {
    /// State of the link with a neighbour.
    LinkState {
        Up = 0, "up", "works";
        Closed = 1, "closed", "is closed";
        Ended = 2, "ended", "is closed, and that host refuses connections: the process ended";
        Silent = 3, "silent", "is silent: nothing arrives";
        Lossy = 4, "lossy", "loses packets";
        Narrow = 5, "narrow", "has low throughput";
        Flapping = 6, "flapping", "failed repeatedly and is avoided for a while";
    }
}

names! {
    /// What happened to a message.
    TraceStep {
        Durable = 0, "durable", "is durable";
        Delivered = 1, "delivered", "was delivered";
        Acknowledged = 2, "acknowledged", "was acknowledged";
        Refused = 3, "refused", "was refused by its consumer";
        Expired = 4, "expired", "came back: its lease ended";
        Released = 5, "released", "came back unprocessed";
        DeadLettered = 6, "dead_lettered", "was dead-lettered";
        Redriven = 7, "redriven", "was redriven";
        Purged = 8, "purged", "was purged";
    }
}

names! {
    /// Why messages were deleted or skipped before their time.
    DeletionCause {
        Purge = 0, "purge", "the address was purged";
        AddressRemoval = 1, "address_removal", "the address was removed";
        GroupRemoval = 2, "group_removal", "the group was removed, or has expired";
        Seek = 3, "seek", "the group was moved by a seek";
        FirstGroup = 4, "first_group", "the first group was created with a later start";
        MinimumAge = 5, "min_age", "min-age was lowered";
        DeadLetterPurge = 6, "dlq_purge", "dead letters were purged";
        Expiry = 7, "expiry", "its time to live or the maximum age had passed";
        DeadLetterExpiry = 8, "expiry_to_dlq", "it expired, and became a dead letter of each group that had not settled it";
        Eviction = 9, "eviction", "it was settled, and gave way to new messages in a full address";
        Cancellation = 10, "cancellation", "it was cancelled";
        Loss = 11, "loss", "it was damaged on all replicas, and an operator gave it up";
        Replacement = 12, "replacement", "a message with its deduplication key has replaced it";
    }
}

view! {
    /// Messages that one entry has taken from a queue, or from one of its groups.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Deletion {
        /// Shard of the queue.
        pub shard: ShardId,
        /// Address of the queue.
        pub address: String,
        /// Group that the cause concerns. Empty: none.
        pub group: String,
        /// The command or rule.
        pub cause: DeletionCause,
        /// Messages that are no longer stored.
        pub deleted: u64,
        /// Messages that `group` has not settled and will not get. Other groups may still keep
        /// them.
        pub skipped: u64,
        /// First and last [`Trace::offset`] of runs of the skipped messages; without a group, of
        /// the deleted ones. Offsets of other addresses can lie within a run.
        pub offsets: Vec<(Offset, Offset)>,
    }
}

impl Deletion {
    /// Whether it has taken the message that `trace` is a step of, or a dead letter of it.
    pub fn covers(&self, trace: &Trace) -> bool {
        let [of, traced] = [&self.address, &trace.address].map(|it| it.trim_end_matches(".dlq"));
        (self.shard, of) == (trace.shard, traced)
            && self.offsets.iter().any(|(first, last)| (*first..=*last).contains(&trace.offset))
    }
}

names! {
    /// Why a step of a message was recorded, the most important reason first.
    TraceReason {
        Requested = 0, "requested", "its sender asked for a trace";
        Failed = 1, "failed", "a delivery failed or was repeated";
        Failover = 2, "failover", "its leader changed while a consumer held it";
        Sampled = 3, "sampled", "it belongs to the sample";
        Slow = 4, "slow", "it was slow";
    }
}

view! {
    /// One step of a message. It repeats the steps before it: only a late step may show that the
    /// message is worth a trace.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Trace {
        /// `None`: this leader has not read the message.
        pub id: Option<MessageId>,
        /// Shard of the message.
        pub shard: ShardId,
        /// Offset at which it was accepted. It stays the same for its dead letters.
        pub offset: Offset,
        /// Address that holds it at this step.
        pub address: String,
        /// What happened.
        pub step: TraceStep,
        /// Why it was recorded.
        pub reason: TraceReason,
        /// When a leader put it into the log.
        pub accepted_ms: WallTime,
        /// Node that its producer was connected to. `None`: this leader does not remember.
        pub gateway: Option<NodeId>,
        /// Upper limit for the time until a majority had synced it. Known together with `gateway`.
        pub durable_within_ms: Option<u32>,
        /// Group that the step concerns. Empty: none.
        pub group: String,
        /// The delivery that this step begins or ends.
        pub delivery: Option<TraceDelivery>,
    }
}

view! {
    /// One delivery of a traced message.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct TraceDelivery {
        /// Process that received it.
        pub consumer: ConsumerId,
        /// Node that the consumer was connected to.
        pub gateway: NodeId,
        /// Counts from 1.
        pub attempt: u32,
        /// Time since the delivery, or since this leader took the lease over.
        pub held_ms: u64,
        /// An earlier leader delivered it, and this one took the lease over.
        pub is_reclaimed: bool,
    }
}

view! {
    /// Everything by which a node chose its paths in one step, and the result.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RouteInputs {
        /// Counts the recorded steps of the process, so that a missing one is noticed.
        pub number: u64,
        /// Monotonic time of the step.
        pub now_ns: Instant,
        /// Samples since the previous recorded step. They changed nothing.
        pub samples_skipped: u32,
        /// There were new measurements, so a cheaper path could be taken.
        pub is_sample: bool,
        /// The policy allowed paths through other nodes.
        pub is_adaptive: bool,
        /// An operator had frozen the routes.
        pub is_frozen: bool,
        /// All known nodes, in ascending order.
        pub nodes: Vec<NodeId>,
        /// Cost of passing through each node. `None`: it does not relay.
        pub relays_us: Vec<Option<u32>>,
        /// Cost of each link, from row to column. `None`: there is no link.
        pub links_us: Vec<Option<u32>>,
        /// State after the step.
        pub routes: Vec<RouteState>,
        /// The rules of the step.
        pub damping: Damping,
    }
}

view! {
    /// The path to one node, and the state of its flap damping.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RouteState {
        /// Destination.
        pub to: NodeId,
        /// Both ends included. Empty: there is none.
        pub path: Vec<NodeId>,
        /// Consecutive samples in which another path was cheaper by enough.
        pub streak: u8,
        /// Penalty for recent changes, and when it had that value.
        pub penalty: (u32, Instant),
    }
}

macro_rules! events {
    ($($variant:ident = $number:literal, $name:literal, $space:ident, $meaning:literal
        { $($field:ident: $type:ty),* })*) => {
        names! {
            /// The kind of an event.
            Kind { $($variant = $number, $name, $meaning;)* }
        }

        impl Kind {
            /// Names of the fields.
            pub const fn fields(self) -> &'static [&'static str] {
                match self { $(Self::$variant => &[$(stringify!($field)),*]),* }
            }

            /// Where events of this kind are stored.
            pub const fn space(self) -> Space {
                match self { $(Self::$variant => Space::$space),* }
            }
        }

        /// What happened. In `old` and `new`, an empty text means that the thing does not exist.
        /// `entry` is index and time of the log entry that made a change.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize)]
        #[serde(untagged)]
        #[allow(missing_docs, reason = "the meaning of each kind explains its fields")]
        pub enum Body { $(#[doc = $meaning] $variant { $($field: $type),* },)* }

        impl Body {
            /// The kind of this event.
            pub const fn kind(&self) -> Kind {
                match self { $(Self::$variant { .. } => Kind::$variant),* }
            }

            fn encode(&self, out: &mut BytesMut) {
                match self { $(Self::$variant { $($field),* } => { $($field.put(out);)* })* }
            }

            fn decode(kind: u8, reader: &mut Reader) -> Result<Self, DecodeError> {
                match kind {
                    $($number => Ok(Self::$variant { $($field: Field::read(reader)?),* }),)*
                    _ => Err(DecodeError::Invalid("kind of event")),
                }
            }
        }
    };
}

events! {
    Gap = 0, "gap", Changes, "Events of this node are missing before this point, or this release cannot read them"
        { space: Option<Space>, missing: u64 }
    Start = 1, "start", Changes, "A process started; boot 1 is the first on its disk"
        { version: String, boot: u64 }
    Stop = 2, "stop", Changes, "A process ended in order"
        { why: String }
    Crash = 3, "crash", Changes, "The previous process ended without recording a stop"
        { last_event_ms: WallTime }
    Member = 4, "member", Changes, "A node joined, left, was drained or counts as lost"
        { peer: NodeId, old: String, new: String, entry: (u64, WallTime) }
    Setting = 5, "setting", Changes, "A setting of the cluster or of an address changed"
        { name: String, address: String, old: String, new: String, entry: (u64, WallTime) }
    Trial = 35, "trial", Changes, "A trial or an experiment began, or ended with a verdict"
        { number: u64, plan: TrialPlan, old: String, end: Option<TrialEnd>, entry: (u64, WallTime) }
    Access = 6, "access", Changes, "A principal, its rules or its quotas changed"
        { principal: String, old: String, new: String, entry: (u64, WallTime) }
    Command = 7, "command", Changes, "An operator's command was carried out"
        { principal: String, source: String, verb: String, object: String }
    Config = 8, "config", Changes, "A node took a change of its configuration or keyring"
        { name: String, old: String, new: String }
    Override = 9, "override", Changes, "An override was set or cleared, or it ended"
        { subject: Subject, old: Option<OverrideState>, new: OverrideState }
    Damage = 10, "damage", Changes, "A node found damage on its disk, or its log stopped"
        { what: String }
    Repair = 11, "repair", Changes, "A damaged replica is complete again"
        { shard: ShardId }
    Node = 12, "node", Incidents, "A node sees another state of a member: alive, slow, suspect, dead or draining"
        { peer: NodeId, old: NodeState, new: NodeState, fsync_us: u32, lag_us: u32, failed_permille: u16 }
    Link = 13, "link", Incidents, "The link with a neighbour changed its state"
        { peer: NodeId, state: LinkState, rtt_us: u32, loss_permille: u16 }
    Leader = 14, "leader", Incidents, "A node became the leader of a shard"
        { shard: ShardId, term: Term, peer: Option<NodeId>, reason: LeaderReason,
          silent_ms: Option<u64> }
    Transfer = 15, "transfer", Incidents, "A leader began to transfer a shard"
        { shard: ShardId, peer: NodeId, reason: TransferReason }
    Replicas = 16, "replicas", Incidents, "A shard has other voters"
        { shard: ShardId, old: Vec<NodeId>, new: Vec<NodeId> }
    Move = 34, "move", Incidents, "The planner or an operator chose the leader of a shard"
        { step: Move, entry: (u64, WallTime) }
    Route = 17, "route", Incidents, "The path to another node changed, with the costs that decided"
        { peer: NodeId, old: Vec<NodeId>, new: Vec<NodeId>, reason: RouteWhy, old_cost_us: Option<u64>, new_cost_us: Option<u64> }
    Problem = 18, "problem", Incidents, "A problem of `status` began or ended"
        { problem: Problem, is_solved: bool }
    Stall = 19, "stall", Incidents, "The process did not run, or the disk did not sync, for 0.5 s or more"
        { is_disk: bool, duration_ms: u64 }
    Refused = 20, "refused", Clients, "A client or node was refused"
        { principal: String, source: String, verb: String, object: String, code: String, count: u64 }
    Address = 21, "address", Clients, "An address or a group was created or removed"
        { address: String, group: String, old: String, new: String, entry: (u64, WallTime) }
    Returned = 22, "returned", Clients, "Deliveries to a group failed since the previous such event"
        { address: String, group: String, refused: u64, expired: u64, dead_lettered: u64 }
    Deleted = 32, "deleted", Clients, "Messages of one shard were deleted, or skipped for a group, by a command or an expiry"
        { messages: Deletion, entry: (u64, WallTime) }
    Expired = 33, "expired", Clients, "A group or an address was not used for longer than it may"
        { address: String, group: String, rule: String, entry: (u64, WallTime) }
    Routine = 23, "routine", Clients, "A command that programs repeat: backup, producer take-over, address create, group create"
        { principal: String, source: String, verb: String, object: String }
    Trace = 24, "trace", Traces, "A step of a message that failed, or whose sender asked for a trace"
        { message: Trace }
    Sample = 25, "sample", Samples, "A step of a message that was slow, or belongs to the sample"
        { message: Trace }
    Detail = 26, "detail", Details, "Measurements of 0.5 s, around a warning or an error"
        { measured: Measurement }
    Measurement = 27, "measurement", Seconds, "Measurements of 10 s"
        { measured: Measurement }
    Minute = 28, "minute", Minutes, "Measurements of a minute"
        { measured: Measurement }
    Hour = 29, "hour", Hours, "Measurements of an hour"
        { measured: Measurement }
    Flow = 36, "flow", Flows, "Rates and backlogs of the busiest addresses and groups in 10 s"
        { flows: Flows }
    LongFlow = 37, "long_flow", LongFlows, "Rates and backlogs of the busiest addresses and groups in 5 minutes"
        { flows: Flows }
    View = 30, "view", Views, "What changed in the status of a node; `explain` reads it"
        { change: ViewChange }
    Costs = 31, "costs", Routing, "The inputs of a routing decision; `route replay` reads them"
        { inputs: RouteInputs }
}

impl Kind {
    /// The kinds that a timeline shows unless others are asked for.
    pub fn timeline() -> Vec<Self> {
        let is_shown = |kind: &Self| {
            matches!(kind.space(), Space::Changes | Space::Incidents | Space::Clients)
        };
        Self::ALL.iter().copied().filter(is_shown).collect()
    }

    /// Whether events of this kind name principals and their source addresses.
    pub fn needs_admin(self) -> bool {
        matches!(self, Self::Access | Self::Command | Self::Refused | Self::Routine)
    }
}

impl Body {
    /// The other node that the event is about.
    pub fn peer(&self) -> Option<NodeId> {
        match self {
            Self::Member { peer, .. }
            | Self::Node { peer, .. }
            | Self::Link { peer, .. }
            | Self::Leader { peer: Some(peer), .. }
            | Self::Transfer { peer, .. }
            | Self::Move { step: Move { to: peer, .. }, .. }
            | Self::Override { subject: Subject::Node(peer), .. }
            | Self::Route { peer, .. } => Some(*peer),
            Self::Problem { problem, .. } => problem.node,
            _ => None,
        }
    }

    /// Index and time of the log entry that made this change. A new leader cannot know whether the
    /// previous one has recorded an entry, so it records it again.
    pub fn entry(&self) -> Option<(u64, WallTime)> {
        match self {
            Self::Member { entry, .. }
            | Self::Setting { entry, .. }
            | Self::Trial { entry, .. }
            | Self::Access { entry, .. }
            | Self::Deleted { entry, .. }
            | Self::Expired { entry, .. }
            | Self::Move { entry, .. }
            | Self::Address { entry, .. } => Some(*entry),
            _ => None,
        }
    }

    /// The deleted or skipped messages, if this tells of some.
    pub fn deletion(&self) -> Option<&Deletion> {
        match self {
            Self::Deleted { messages, .. } => Some(messages),
            _ => None,
        }
    }

    /// The step of a message, if this is one.
    pub fn trace(&self) -> Option<&Trace> {
        match self {
            Self::Trace { message } | Self::Sample { message } => Some(message),
            _ => None,
        }
    }

    /// The flows of an interval of any length.
    pub fn flows(&self) -> Option<&Flows> {
        match self {
            Self::Flow { flows } | Self::LongFlow { flows } => Some(flows),
            _ => None,
        }
    }

    /// The measurements of an interval of any length.
    pub fn measurement(&self) -> Option<&Measurement> {
        match self {
            Self::Detail { measured }
            | Self::Measurement { measured }
            | Self::Minute { measured }
            | Self::Hour { measured } => Some(measured),
            _ => None,
        }
    }
}

/// Something that one node observed or did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Process and sequence.
    pub id: EventId,
    /// The latest events of other nodes that this node knew of.
    pub seen: VectorClock,
    /// Time for people.
    pub time: HybridTime,
    /// How far the node's own wall clock was ahead of `time`.
    pub clock_ahead_ms: i64,
    /// What happened.
    pub body: Body,
}

impl Event {
    /// Node that recorded the event.
    pub fn node(&self) -> NodeId {
        self.id.process.node
    }

    /// Whether the node of `other` knew of this event. If neither knew, they are concurrent.
    pub fn happened_before(&self, other: &Self) -> bool {
        if self.id.writer() == other.id.writer() {
            self.id < other.id
        } else {
            other.seen.includes(self.id)
        }
    }
}

#[derive(Serialize)]
struct EventJson<'a> {
    time_ms: WallTime,
    node: NodeId,
    kind: Kind,
    level: Level,
    text: String,
    fields: &'a Body,
    process: Origin,
    sequence: u64,
    seen: &'a VectorClock,
    clock_ahead_ms: i64,
}

shown_as!(Event => |event| EventJson {
    time_ms: event.time.wall(),
    node: event.node(),
    kind: event.body.kind(),
    level: event.body.level(),
    text: event.body.to_string(),
    fields: &event.body,
    process: event.id.process,
    sequence: event.id.sequence,
    seen: &event.seen,
    clock_ahead_ms: event.clock_ahead_ms,
});

/// Encodes events. Process and vector clock are left out where they equal those of the event
/// before.
pub fn encode_events(events: &[Event]) -> Bytes {
    let (mut out, mut body) = (BytesMut::new(), BytesMut::new());
    let mut before: Option<&Event> = None;
    for event in events {
        let is_same =
            before.is_some_and(|it| it.id.process == event.id.process && it.seen == event.seen);
        (!is_same).then(|| (event.id.process, event.seen.clone())).put(&mut out);
        (event.id.sequence, (event.time, event.clock_ahead_ms)).put(&mut out);
        out.put_u8(event.body.kind() as u8);
        event.body.encode(&mut body);
        body.split().freeze().put(&mut out);
        before = Some(event);
    }
    out.freeze()
}

/// Decodes the output of [`encode_events`]. An event of a later release becomes a gap.
pub fn decode_events(bytes: Bytes) -> Result<Vec<Event>, DecodeError> {
    let (mut reader, mut events) = (Reader::new(bytes), Vec::<Event>::new());
    while reader.remaining() > 0 {
        let before = || events.last().map(|before| (before.id.process, before.seen.clone()));
        let (process, seen) =
            Option::read(&mut reader)?.or_else(before).ok_or(DecodeError::Invalid("process"))?;
        let (sequence, (time, clock_ahead_ms)) = Field::read(&mut reader)?;
        let (kind, body) = (reader.u8()?, Bytes::read(&mut reader)?);
        let body = Body::decode(kind, &mut Reader::new(body))
            .unwrap_or(Body::Gap { space: None, missing: 1 });
        events.push(Event { id: EventId { process, sequence }, seen, time, clock_ahead_ms, body });
    }
    Ok(events)
}
