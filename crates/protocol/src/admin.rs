//! Requests and responses for administration: addresses, groups, nodes, routes, settings and
//! recovery. They travel as frames over the same connections as messages.

use std::time::Duration;

use bytes::{BufMut, BytesMut};

use crate::{
    access::{AccessRequest, PrincipalInfo, put_principals, read_principals},
    codec::{DecodeError, Reader, put_name, put_text},
    dead_letter::{DeadLetterPage, DeadLetterRequest},
    export::{ExportPart, ExportRequest},
    frame::{Availability, StartAt},
    group::{Backlog, GroupConsumers, GroupRequest, Lifetime},
    history::{Page, Query, value::Value},
    id::{
        Address, ClusterId, GroupName, NodeId, ProducerEpoch, ProducerId, ProducerName, ShardId,
        Term,
    },
    limits::{ADDRESSES_MAX, GROUPS_PER_ADDRESS_MAX},
    mac::BackupKey,
    overrides::{OverrideChange, OverrideList},
    overview::Overview,
    route::{NodeRoutes, RouteExplanation},
    time::WallTime,
};

/// Order that an address promises its consumers. It is fixed when the address is created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Order {
    /// The address has one shard. First deliveries follow the log.
    #[default]
    Total,
    /// One message of each key is in flight at a time, in order.
    Key,
    /// No order is promised.
    None,
}

impl Order {
    /// Number on the wire and on disk.
    pub const fn to_u8(self) -> u8 {
        self as u8
    }

    /// Order for a number on the wire or on disk. `None`: unknown number.
    pub const fn from_u8(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::Total),
            1 => Some(Self::Key),
            2 => Some(Self::None),
            _ => None,
        }
    }

    /// Name on the command line and in JSON.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Total => "total",
            Self::Key => "key",
            Self::None => "none",
        }
    }

    /// Order with this name.
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Total, Self::Key, Self::None].into_iter().find(|order| order.text() == text)
    }
}

/// Settings of an address. In a change, absent ones stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Time that messages stay at least, even if they are settled.
    pub min_age: Option<Duration>,
    /// Failed attempts after which a message is dead-lettered.
    pub attempts_max: Option<u32>,
    /// Lease duration of a delivery.
    pub lease: Option<Duration>,
    /// Largest backlog of one shard, in sealed bytes. Publishing beyond it is refused.
    pub backlog_bytes_max: Option<u64>,
    /// Time for which a deduplication key is remembered.
    pub dedup_window: Option<Duration>,
}

impl Settings {
    fn put(&self, out: &mut BytesMut) {
        let present = [
            self.min_age.is_some(),
            self.attempts_max.is_some(),
            self.lease.is_some(),
            self.backlog_bytes_max.is_some(),
            self.dedup_window.is_some(),
        ];
        out.put_u8(
            present.iter().enumerate().fold(0, |mask, (bit, set)| mask | u8::from(*set) << bit),
        );
        if let Some(min_age) = self.min_age {
            out.put_u64(min_age.as_millis() as u64);
        }
        if let Some(attempts) = self.attempts_max {
            out.put_u32(attempts);
        }
        if let Some(lease) = self.lease {
            out.put_u32(lease.as_millis() as u32);
        }
        if let Some(bytes) = self.backlog_bytes_max {
            out.put_u64(bytes);
        }
        if let Some(window) = self.dedup_window {
            out.put_u64(window.as_millis() as u64);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mask = reader.u8()?;
        if mask & !0x1f != 0 {
            return Err(DecodeError::Invalid("settings"));
        }
        Ok(Self {
            min_age: (mask & 1 != 0)
                .then(|| reader.u64().map(Duration::from_millis))
                .transpose()?,
            attempts_max: (mask & 2 != 0).then(|| reader.u32()).transpose()?,
            lease: (mask & 4 != 0)
                .then(|| reader.u32().map(|millis| Duration::from_millis(millis.into())))
                .transpose()?,
            backlog_bytes_max: (mask & 8 != 0).then(|| reader.u64()).transpose()?,
            dedup_window: (mask & 16 != 0)
                .then(|| reader.u64().map(Duration::from_millis))
                .transpose()?,
        })
    }
}

/// Request of an operator to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminRequest {
    /// Creates an address. Succeeds too if it exists with the same order.
    AddressCreate {
        /// Name of the new address.
        address: Address,
        /// Order of the address. It can never be changed.
        order: Order,
        /// Initial settings.
        settings: Settings,
    },
    /// Lists all addresses with their orders.
    AddressList,
    /// Asks for shards, groups and settings of one address.
    AddressInfo {
        /// Address to describe.
        address: Address,
    },
    /// Changes settings of an address.
    AddressSet {
        /// Address to change.
        address: Address,
        /// Settings to change; the others stay.
        settings: Settings,
    },
    /// Removes an address with its messages, groups and dead letters.
    AddressRemove {
        /// Address to remove.
        address: Address,
        /// Whether to only count the messages.
        dry_run: bool,
    },
    /// Removes the messages of an address.
    AddressPurge {
        /// Address to empty.
        address: Address,
        /// Whether to only count the messages.
        dry_run: bool,
    },
    /// Lists the groups of an address.
    GroupList {
        /// Address of the groups.
        address: Address,
    },
    /// Moves a group to another position.
    GroupSeek {
        /// Address of the group.
        address: Address,
        /// Group to move.
        group: GroupName,
        /// New position.
        start: StartAt,
        /// Whether to only count the messages.
        dry_run: bool,
    },
    /// Removes a group.
    GroupRemove {
        /// Address of the group.
        address: Address,
        /// Group to remove.
        group: GroupName,
        /// Whether to only count the messages.
        dry_run: bool,
    },
    /// Asks for the state of nodes and shards, and for problems.
    Status,
    /// Starts the next epoch of a named producer. In every shard where it opens a session, it
    /// fences earlier epochs.
    ProducerTakeOver {
        /// Name of the producer.
        name: ProducerName,
    },
    /// Starts or ends draining a node.
    NodeDrain {
        /// Node to drain.
        node: NodeId,
        /// Whether to drain. A draining node holds no replica that another node could hold.
        draining: bool,
    },
    /// Removes a node from the cluster. A node with the same disk can never rejoin.
    NodeRemove {
        /// Node to remove.
        node: NodeId,
    },
    /// Asks for the routes from every node to every other node.
    Routes,
    /// Asks why packets take their current path.
    RouteExplain {
        /// Origin of the packets. This node answers.
        from: NodeId,
        /// Destination of the packets.
        to: NodeId,
    },
    /// Changes a setting of the cluster. Name and value are text; see
    /// [`Setting`](crate::policy::Setting).
    SettingSet {
        /// Name of the setting.
        name: String,
        /// New value.
        value: String,
    },
    /// Lists all settings of the cluster.
    SettingList,
    /// Request about principals or join tokens.
    Access(AccessRequest),
    /// Asks which shards have lost their majority for good, and what is left of them.
    RecoveryPlan {
        /// Nodes that are lost for good.
        lost: Vec<NodeId>,
    },
    /// Restores one of these shards from a remaining copy.
    Recover {
        /// Nodes that are lost for good.
        lost: Vec<NodeId>,
        /// Shard to restore.
        shard: ShardId,
        /// Node with the copy to use.
        node: NodeId,
        /// Index and term of the last entry in that copy, as in the recovery plan. A copy with
        /// another last entry is not touched.
        last: (u64, Term),
    },
    /// Request about dead letters.
    DeadLetters(DeadLetterRequest),
    /// Request about one group.
    Group(GroupRequest),
    /// One step of a backup.
    Export(ExportRequest),
    /// Reads events from the node's journal. Needs no quorum.
    History(Box<Query>),
    /// Lists the overrides, after this change if there is one. Needs no quorum.
    Override(Option<OverrideChange>),
    /// The cluster at a glance, with the addresses that contain this text; `=NAME` for exactly one.
    /// Needs no quorum.
    Overview(String),
    /// Asks which node answers, what it can serve, and which members it knows. Needs no quorum.
    Identify,
    /// Ends a conflict between two forced recoveries in favour of the generation of the node that
    /// answers. The nodes of the other one are expelled.
    ChooseGeneration,
    /// The wall clocks are right: a jump or a downtime counts now, not after `clock.grace`.
    ClockAccept,
    /// A backup is complete. The cluster remembers when, for its metrics.
    BackupCompleted,
    /// Asks for the key that authenticates backups.
    BackupKey,
    /// Messages were restored from a backup. Only leaves an event in the history.
    Restored {
        /// Address that got them.
        address: Address,
        /// Number of the backup.
        backup: u64,
        /// The moment that was restored.
        time: WallTime,
        /// Number of messages.
        count: u64,
    },
}

/// Writes the number of a request and the names that follow it.
fn begin(out: &mut BytesMut, number: u8, names: &[&str]) {
    out.put_u8(number);
    names.iter().for_each(|name| put_name(out, name));
}

fn put_value(out: &mut BytesMut, verb: u8, value: &impl Value) {
    out.put_u8(verb);
    value.encode(out);
}

impl AdminRequest {
    #[expect(clippy::too_many_lines, reason = "a table with one arm for each request")]
    pub(crate) fn put(&self, out: &mut BytesMut) {
        match self {
            Self::AddressCreate { address, order, settings } => {
                begin(out, 1, &[address.as_str()]);
                out.put_u8(order.to_u8());
                settings.put(out);
            }
            Self::AddressList => out.put_u8(2),
            Self::AddressInfo { address } => begin(out, 3, &[address.as_str()]),
            Self::AddressSet { address, settings } => {
                begin(out, 4, &[address.as_str()]);
                settings.put(out);
            }
            Self::AddressRemove { address, dry_run } => {
                begin(out, 5, &[address.as_str()]);
                out.put_u8((*dry_run).into());
            }
            Self::AddressPurge { address, dry_run } => {
                begin(out, 6, &[address.as_str()]);
                out.put_u8((*dry_run).into());
            }
            Self::GroupList { address } => begin(out, 7, &[address.as_str()]),
            Self::GroupSeek { address, group, start, dry_run } => {
                begin(out, 8, &[address.as_str(), group.as_str()]);
                Some(*start).put(out);
                out.put_u8((*dry_run).into());
            }
            Self::GroupRemove { address, group, dry_run } => {
                begin(out, 9, &[address.as_str(), group.as_str()]);
                out.put_u8((*dry_run).into());
            }
            Self::Status => out.put_u8(10),
            Self::ProducerTakeOver { name } => begin(out, 11, &[name.as_str()]),
            Self::NodeDrain { node, draining } => {
                out.put_u8(12);
                out.put_u16(node.0);
                out.put_u8((*draining).into());
            }
            Self::NodeRemove { node } => {
                out.put_u8(13);
                out.put_u16(node.0);
            }
            Self::Routes => out.put_u8(14),
            Self::RouteExplain { from, to } => {
                out.put_u8(15);
                [from, to].iter().for_each(|node| out.put_u16(node.0));
            }
            Self::SettingSet { name, value } => begin(out, 16, &[name, value]),
            Self::SettingList => out.put_u8(17),
            Self::Access(request) => request.put(out),
            Self::RecoveryPlan { lost } => {
                out.put_u8(53);
                put_nodes(out, lost);
            }
            Self::Recover { lost, shard, node, last } => {
                put_recover(out, lost, *shard, *node, *last)
            }
            Self::DeadLetters(request) => request.put(out),
            Self::History(query) => put_value(out, 56, &**query),
            Self::Override(change) => put_value(out, 57, change),
            Self::Overview(search) => begin(out, 58, &[search]),
            Self::Identify => out.put_u8(59),
            Self::ChooseGeneration => out.put_u8(60),
            Self::ClockAccept => out.put_u8(62),
            Self::BackupCompleted => out.put_u8(63),
            Self::BackupKey => out.put_u8(65),
            Self::Restored { address, backup, time, count } => {
                begin(out, 64, &[address.as_str()]);
                [*backup, time.0, *count].into_iter().for_each(|number| out.put_u64(number));
            }
            Self::Group(request) => request.put(out),
            Self::Export(request) => {
                out.put_u8(ExportRequest::VERB);
                request.put(out);
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            1 => Self::AddressCreate {
                address: reader.address()?,
                order: read_order(reader)?,
                settings: Settings::read(reader)?,
            },
            2 => Self::AddressList,
            3 => Self::AddressInfo { address: reader.address()? },
            4 => Self::AddressSet { address: reader.address()?, settings: Settings::read(reader)? },
            5 => {
                Self::AddressRemove { address: reader.address()?, dry_run: reader.flag("dry_run")? }
            }
            6 => {
                Self::AddressPurge { address: reader.address()?, dry_run: reader.flag("dry_run")? }
            }
            7 => Self::GroupList { address: reader.address()? },
            8 => Self::GroupSeek {
                address: reader.address()?,
                group: reader.group()?,
                start: Option::<StartAt>::read(reader)?.ok_or(DecodeError::Invalid("start"))?,
                dry_run: reader.flag("dry_run")?,
            },
            9 => Self::GroupRemove {
                address: reader.address()?,
                group: reader.group()?,
                dry_run: reader.flag("dry_run")?,
            },
            10 => Self::Status,
            11 => Self::ProducerTakeOver { name: reader.producer_name()? },
            12 => {
                Self::NodeDrain { node: NodeId(reader.u16()?), draining: reader.flag("draining")? }
            }
            13 => Self::NodeRemove { node: NodeId(reader.u16()?) },
            14 => Self::Routes,
            15 => Self::RouteExplain { from: NodeId(reader.u16()?), to: NodeId(reader.u16()?) },
            16 => Self::SettingSet { name: reader.name("name")?, value: reader.name("value")? },
            17 => Self::SettingList,
            53 => Self::RecoveryPlan { lost: read_lost(reader)? },
            54 => Self::Recover {
                lost: read_lost(reader)?,
                shard: ShardId(reader.u32()?),
                node: NodeId(reader.u16()?),
                last: (reader.u64()?, Term(reader.u64()?)),
            },
            56 => Self::History(Box::new(Value::decode(reader)?)),
            57 => Self::Override(Value::decode(reader)?),
            58 => Self::Overview(reader.name("search")?),
            59 => Self::Identify,
            60 => Self::ChooseGeneration,
            62 => Self::ClockAccept,
            63 => Self::BackupCompleted,
            65 => Self::BackupKey,
            64 => Self::Restored {
                address: reader.address()?,
                backup: reader.u64()?,
                time: WallTime(reader.u64()?),
                count: reader.u64()?,
            },
            ExportRequest::VERB => Self::Export(ExportRequest::read(reader)?),
            verb if AccessRequest::VERBS.contains(&verb) => {
                Self::Access(AccessRequest::read(verb, reader)?)
            }
            verb if DeadLetterRequest::VERBS.contains(&verb) => {
                Self::DeadLetters(DeadLetterRequest::read(verb, reader)?)
            }
            verb if GroupRequest::VERBS.contains(&verb) => {
                Self::Group(GroupRequest::read(verb, reader)?)
            }
            verb => return Err(DecodeError::Unsupported("admin verb", verb)),
        })
    }
}

/// Encoding of a start position. An absent one means that the cluster decides.
pub(crate) trait PutStart: Sized {
    fn put(&self, out: &mut BytesMut);
    fn read(reader: &mut Reader) -> Result<Self, DecodeError>;
}

impl PutStart for Option<StartAt> {
    fn put(&self, out: &mut BytesMut) {
        let (kind, time) = match self {
            None => (0, 0),
            Some(StartAt::Oldest) => (1, 0),
            Some(StartAt::End) => (2, 0),
            Some(StartAt::Time(time)) => (3, time.0),
        };
        out.put_u8(kind);
        out.put_u64(time);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let kind = reader.u8()?;
        let time = reader.u64()?;
        match (kind, time) {
            (0, 0) => Ok(None),
            (1, 0) => Ok(Some(StartAt::Oldest)),
            (2, 0) => Ok(Some(StartAt::End)),
            (3, _) => Ok(Some(StartAt::Time(crate::time::WallTime(time)))),
            _ => Err(DecodeError::Invalid("start")),
        }
    }
}

fn read_order(reader: &mut Reader) -> Result<Order, DecodeError> {
    Order::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("order"))
}

fn put_nodes(out: &mut BytesMut, nodes: &[NodeId]) {
    out.put_u8(nodes.len() as u8);
    nodes.iter().for_each(|node| out.put_u16(node.0));
}

fn put_recover(out: &mut BytesMut, lost: &[NodeId], shard: ShardId, on: NodeId, last: (u64, Term)) {
    out.put_u8(54);
    put_nodes(out, lost);
    out.put_u32(shard.0);
    out.put_u16(on.0);
    [last.0, last.1.0].into_iter().for_each(|number| out.put_u64(number));
}

fn read_lost(reader: &mut Reader) -> Result<Vec<NodeId>, DecodeError> {
    Ok(read_nodes(reader)?.into_iter().map(NodeId).collect())
}

/// What is left of a shard that has lost its majority for good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRecovery {
    /// Number of the shard.
    pub shard: ShardId,
    /// Node that the shard is restored on. It has the best copy; without any copy it starts with an
    /// empty shard.
    pub node: NodeId,
    /// Index and term of the last entry in that copy. Index 0: no copy is left.
    pub last: (u64, Term),
    /// Time of the last write to that copy.
    pub written_at: WallTime,
    /// Number of messages in that copy.
    pub messages: u64,
    /// Entries that the lost leader had announced and that no copy contains. 0: none are known.
    pub missing: u64,
    /// Whether the copy contains every acknowledged entry.
    pub is_complete: bool,
    /// Lost nodes that were voters of the shard.
    pub lost: Vec<u16>,
}

impl ShardRecovery {
    /// Result for a shard without any copy: `node` starts with an empty shard.
    pub fn none(shard: ShardId, node: NodeId) -> Self {
        let (last, written_at, lost) = ((0, Term(0)), WallTime(0), Vec::new());
        Self { shard, node, last, written_at, messages: 0, missing: 0, is_complete: false, lost }
    }

    fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.shard.0);
        out.put_u16(self.node.0);
        for number in [self.last.0, self.last.1.0, self.written_at.0, self.messages, self.missing] {
            out.put_u64(number);
        }
        out.put_u8(self.is_complete.into());
        out.put_u8(self.lost.len() as u8);
        self.lost.iter().for_each(|node| out.put_u16(*node));
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            shard: ShardId(reader.u32()?),
            node: NodeId(reader.u16()?),
            last: (reader.u64()?, Term(reader.u64()?)),
            written_at: WallTime(reader.u64()?),
            messages: reader.u64()?,
            missing: reader.u64()?,
            is_complete: reader.flag("is complete")?,
            lost: read_nodes(reader)?,
        })
    }
}

/// One shard of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardInfo {
    /// Number of the shard.
    pub id: ShardId,
    /// Node that leads the shard; 0 if it has no leader.
    pub leader: u16,
    /// Messages of the address in this shard.
    pub messages: u64,
    /// Sealed bytes of these messages.
    pub bytes: u64,
}

/// One group of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupInfo {
    /// Name of the group.
    pub name: GroupName,
    /// Messages that the group has not settled.
    pub lag_messages: u64,
    /// Age of the oldest of them, in milliseconds.
    pub lag_ms: u64,
    /// Messages that are leased to its consumers.
    pub leased: u64,
    /// Messages that the group has given up.
    pub dead_lettered: u64,
    /// Consumers of the group on all nodes.
    pub consumers: u64,
    /// When the group expires by itself.
    pub lifetime: Lifetime,
}

/// Shards, groups and settings of one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressInfo {
    /// Name of the address.
    pub address: Address,
    /// Order of the address.
    pub order: Order,
    /// All settings with their current values.
    pub settings: Settings,
    /// Shards that store the address.
    pub shards: Vec<ShardInfo>,
    /// Groups that consume from the address.
    pub groups: Vec<GroupInfo>,
}

/// State of a node, as other nodes see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// Running normally.
    Alive,
    /// Running, but slower than its peers.
    Slow,
    /// May have failed.
    Suspect,
    /// Has failed or is unreachable.
    Dead,
    /// Moving its replicas away, or stopping.
    Draining,
}

impl NodeState {
    const ALL: [Self; 5] = [Self::Alive, Self::Slow, Self::Suspect, Self::Dead, Self::Draining];

    /// Name in JSON.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Slow => "slow",
            Self::Suspect => "suspect",
            Self::Dead => "dead",
            Self::Draining => "draining",
        }
    }
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// Number of the node.
    pub id: NodeId,
    /// State of the node.
    pub state: NodeState,
    /// Bit 0 ingress, bit 1 router, bit 2 store.
    pub roles: u8,
    /// Software version of the node.
    pub version: String,
}

/// One shard of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardStatus {
    /// Number of the shard.
    pub id: ShardId,
    /// Node that leads the shard; 0 if it has no leader.
    pub leader: u16,
    /// Current term.
    pub term: Term,
    /// Nodes that hold a replica.
    pub replicas: Vec<u16>,
    /// Nodes whose replicas have every committed entry.
    pub in_sync: Vec<u16>,
}

/// How urgent a [`Problem`] is. `status` lists the most urgent ones first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Some requests are refused or not served until the problem is solved.
    Critical,
    /// Everything is served, but a further failure may change that.
    #[default]
    Degraded,
    /// Has no effect yet, but will have one without action by an operator.
    Warning,
}

impl Severity {
    fn from_u8(number: u8) -> Option<Self> {
        [Self::Critical, Self::Degraded, Self::Warning]
            .into_iter()
            .find(|known| *known as u8 == number)
    }
}

/// A problem that an operator should know about: one cause, and the command that solves it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problem {
    /// How urgent the problem is.
    pub severity: Severity,
    /// Node that has the problem. `None`: it concerns the cluster, and reports from different nodes
    /// mean the same problem.
    pub node: Option<NodeId>,
    /// Description of the problem. It does not change while the problem lasts; changing numbers
    /// belong in `meaning`. `status` puts the node's number in front.
    pub what: String,
    /// Consequences of the problem.
    pub meaning: String,
    /// What to do, starting with the command.
    pub action: String,
}

impl Problem {
    /// Fewest bytes of an encoded problem.
    pub const BYTES_MIN: usize = 9;
    /// [`Problem::what`] of a cluster that had three nodes, and has too few for three replicas.
    pub const ONE_COPY: &str = "only one copy of each message is left";
    /// Part of [`Problem::what`] for a table that is three quarters full.
    pub const NEAR_LIMIT: &'static str = "is near its limit of";

    /// Appends the encoded problem.
    pub fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.severity as u8);
        out.put_u16(self.node.map_or(0, |node| node.0));
        put_text(out, &self.what);
        put_text(out, &self.meaning);
        put_text(out, &self.action);
    }

    /// Decodes the output of [`Problem::put`].
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            severity: Severity::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("severity"))?,
            node: Some(NodeId(reader.u16()?)).filter(|node| node.0 != 0),
            what: reader.text("what")?,
            meaning: reader.text("meaning")?,
            action: reader.text("action")?,
        })
    }
}

/// State of the cluster from the view of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusReport {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// All nodes.
    pub nodes: Vec<NodeStatus>,
    /// All data shards; the cluster shard is not listed.
    pub shards: Vec<ShardStatus>,
    /// Current problems.
    pub problems: Vec<Problem>,
}

/// Summary of a [`StatusReport`], the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterState {
    /// Any one node can be lost, unless the cluster never had three.
    Healthy,
    /// Everything is served, but there is a problem.
    Degraded,
    /// A shard has no leader, or is about to lose it.
    Critical,
}

impl StatusReport {
    /// The state that `status` prints.
    pub fn state(&self) -> ClusterState {
        let is_dead = |node: &&u16| {
            let known = self.nodes.iter().find(|known| known.id.0 == **node);
            known.is_none_or(|known| known.state == NodeState::Dead)
        };
        // A leader serves even if followers lag behind, but without a majority it must soon step
        // down.
        let is_leaderless = |shard: &ShardStatus| {
            shard.leader == 0
                || shard.replicas.iter().filter(is_dead).count() * 2 >= shard.replicas.len()
        };
        if self.shards.iter().any(is_leaderless) {
            ClusterState::Critical
        } else if self.nodes.iter().any(|node| node.state != NodeState::Alive)
            || self.shards.iter().any(|shard| shard.in_sync.len() < shard.replicas.len())
            || !self.problems.is_empty()
        {
            ClusterState::Degraded
        } else {
            ClusterState::Healthy
        }
    }
}

/// A member of the cluster, and where it can be dialled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberAddress {
    /// Number of the node.
    pub node: NodeId,
    /// Incarnation of its disk.
    pub incarnation: u64,
    /// Address for clients. Empty: it takes none.
    pub client: String,
    /// Address for other nodes.
    pub peer: String,
}

/// What a node says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Number of the node.
    pub node: NodeId,
    /// Incarnation of its disk.
    pub incarnation: u64,
    /// What it cannot serve.
    pub availability: Availability,
    /// Members as far as it knows. Empty: it has not received the cluster's metadata.
    pub members: Vec<MemberAddress>,
}

impl NodeIdentity {
    fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.node.0);
        out.put_u64(self.incarnation);
        self.availability.put(out);
        out.put_u16(self.members.len() as u16);
        for member in &self.members {
            out.put_u16(member.node.0);
            out.put_u64(member.incarnation);
            put_name(out, &member.client);
            put_name(out, &member.peer);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (node, incarnation) = (NodeId(reader.u16()?), reader.u64()?);
        let availability = Availability::read(reader)?;
        let count = usize::from(reader.u16()?);
        let members = reader.list(count, 12, "members", |reader| {
            Ok(MemberAddress {
                node: NodeId(reader.u16()?),
                incarnation: reader.u64()?,
                client: reader.name("client")?,
                peer: reader.name("peer")?,
            })
        })?;
        Ok(Self { node, incarnation, availability, members })
    }
}

/// Response to an [`AdminRequest`]. Errors come as a general `Response` instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminResponse {
    /// Response to `AddressList`.
    Addresses(Vec<(Address, Order)>),
    /// Response to `AddressInfo`.
    Address(AddressInfo),
    /// Response to `GroupList`.
    Groups(Vec<GroupInfo>),
    /// Response to `AddressRemove`, `AddressPurge`, `GroupSeek` and `GroupRemove`, and to `Redrive`
    /// and `Purge` of dead letters.
    Count {
        /// Number of messages removed. After a seek or a dry run: number of messages affected.
        messages: u64,
    },
    /// Response to `Status`.
    Status(StatusReport),
    /// Response to `ProducerTakeOver`.
    Producer {
        /// Id of the producer. It is the same in every epoch.
        producer: ProducerId,
        /// New epoch of the producer.
        epoch: ProducerEpoch,
    },
    /// Response to `Routes`, with one entry per node.
    Routes(Vec<NodeRoutes>),
    /// Response to `RouteExplain`. `None`: the origin node did not respond.
    RouteExplanation(Option<Box<RouteExplanation>>),
    /// Response to `BackupKey`.
    BackupKey(BackupKey),
    /// Response to `SettingList`: names and values as text.
    Settings(Vec<(String, String)>),
    /// Response to `Add` and `Rotate` of a principal: generation of its current token.
    Generation(u64),
    /// Response to `List` of principals.
    Principals(Vec<PrincipalInfo>),
    /// Response to `RecoveryPlan`: every shard that has lost its majority for good, the cluster
    /// shard first.
    RecoveryPlan(Vec<ShardRecovery>),
    /// Response to `List` of dead letters.
    DeadLetters(DeadLetterPage),
    /// Response to `Consumers` of a group.
    Consumers(GroupConsumers),
    /// Response to `Backlog`. `None`: the backlog is empty.
    Backlog(Option<Backlog>),
    /// Response to `Export`.
    Export(ExportPart),
    /// Response to [`AdminRequest::History`].
    History(Page),
    /// Response to [`AdminRequest::Override`].
    Overrides(OverrideList),
    /// Response to [`AdminRequest::Overview`].
    Overview(Box<Overview>),
    /// Response to [`AdminRequest::Identify`].
    Identity(NodeIdentity),
}

impl AdminResponse {
    /// First byte on the wire.
    fn number(&self) -> u8 {
        match self {
            Self::Addresses(_) => 2,
            Self::Address(_) => 3,
            Self::Groups(_) => 7,
            Self::Count { .. } => 5,
            Self::Producer { .. } => 11,
            Self::Status(_) => 10,
            Self::Routes(_) => 14,
            Self::RouteExplanation(_) => 15,
            Self::Settings(_) => 17,
            Self::BackupKey(_) => 65,
            Self::Generation(_) => 18,
            Self::Principals(_) => 24,
            Self::RecoveryPlan(_) => 53,
            Self::DeadLetters(_) => 46,
            Self::Export(_) => ExportRequest::VERB,
            Self::Consumers(_) => 43,
            Self::Backlog(_) => 44,
            Self::History(_) => 56,
            Self::Overrides(_) => 57,
            Self::Overview(_) => 58,
            Self::Identity(_) => 59,
        }
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.number());
        match self {
            Self::Addresses(addresses) => put_addresses(out, addresses),
            Self::Address(info) => put_address(out, info),
            Self::Groups(groups) => put_groups(out, groups),
            Self::Count { messages } => out.put_u64(*messages),
            Self::Producer { producer, epoch } => {
                out.put_u128(producer.0);
                out.put_u64(epoch.0);
            }
            Self::Status(report) => put_status(out, report),
            Self::Routes(all) => {
                out.put_u16(all.len() as u16);
                all.iter().for_each(|of_node| of_node.put(out));
            }
            Self::RouteExplanation(explanation) => {
                out.put_u8(explanation.is_some().into());
                explanation.iter().for_each(|explanation| explanation.put(out));
            }
            Self::BackupKey(key) => out.put_slice(&key.0[..]),
            Self::Settings(settings) => {
                out.put_u16(settings.len() as u16);
                settings
                    .iter()
                    .flat_map(|(name, value)| [name, value])
                    .for_each(|text| put_name(out, text));
            }
            Self::Generation(generation) => out.put_u64(*generation),
            Self::Principals(principals) => put_principals(out, principals),
            Self::RecoveryPlan(plan) => {
                out.put_u16(plan.len() as u16);
                plan.iter().for_each(|of_shard| of_shard.put(out));
            }
            Self::DeadLetters(page) => page.put(out),
            Self::Export(part) => part.put(out),
            Self::History(page) => page.encode(out),
            Self::Overrides(list) => list.encode(out),
            Self::Overview(overview) => overview.encode(out),
            Self::Identity(identity) => identity.put(out),
            Self::Consumers(consumers) => consumers.put(out),
            Self::Backlog(backlog) => {
                out.put_u8(backlog.is_some().into());
                backlog.iter().for_each(|backlog| backlog.put(out));
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            2 => {
                let count = reader.u32()? as usize;
                if count > ADDRESSES_MAX * 2 {
                    return Err(DecodeError::TooLarge("addresses"));
                }
                Self::Addresses(reader.list(count, 3, "addresses", |reader| {
                    Ok((reader.address()?, read_order(reader)?))
                })?)
            }
            3 => Self::Address(read_address(reader)?),
            5 => Self::Count { messages: reader.u64()? },
            7 => Self::Groups(read_groups(reader)?),
            10 => Self::Status(read_status(reader)?),
            11 => Self::Producer {
                producer: ProducerId(reader.u128()?),
                epoch: ProducerEpoch(reader.u64()?),
            },
            14 => {
                let count = usize::from(reader.u16()?);
                Self::Routes(reader.list(
                    count,
                    NodeRoutes::BYTES_MIN,
                    "nodes",
                    NodeRoutes::read,
                )?)
            }
            15 => {
                let has_answered = reader.flag("has answered")?;
                let explanation =
                    has_answered.then(|| RouteExplanation::read(reader)).transpose()?;
                Self::RouteExplanation(explanation.map(Box::new))
            }
            17 => {
                let count = usize::from(reader.u16()?);
                let one = |reader: &mut Reader| Ok((reader.name("name")?, reader.name("value")?));
                Self::Settings(reader.list(count, 2, "settings", one)?)
            }
            65 => Self::BackupKey(BackupKey(reader.array()?.into())),
            18 => Self::Generation(reader.u64()?),
            24 => Self::Principals(read_principals(reader)?),
            53 => {
                let count = usize::from(reader.u16()?);
                Self::RecoveryPlan(reader.list(count, 48, "plan", ShardRecovery::read)?)
            }
            46 => Self::DeadLetters(DeadLetterPage::read(reader)?),
            ExportRequest::VERB => Self::Export(ExportPart::read(reader)?),
            56 => Self::History(Value::decode(reader)?),
            57 => Self::Overrides(Value::decode(reader)?),
            58 => Self::Overview(Box::new(Value::decode(reader)?)),
            59 => Self::Identity(NodeIdentity::read(reader)?),
            43 => Self::Consumers(GroupConsumers::read(reader)?),
            44 => {
                let waits = reader.flag("waits")?;
                Self::Backlog(waits.then(|| Backlog::read(reader)).transpose()?)
            }
            _ => return Err(DecodeError::Invalid("admin answer")),
        })
    }
}

fn put_addresses(out: &mut BytesMut, addresses: &[(Address, Order)]) {
    out.put_u32(addresses.len() as u32);
    for (address, order) in addresses {
        put_name(out, address.as_str());
        out.put_u8(order.to_u8());
    }
}

fn put_address(out: &mut BytesMut, info: &AddressInfo) {
    put_name(out, info.address.as_str());
    out.put_u8(info.order.to_u8());
    info.settings.put(out);
    out.put_u16(info.shards.len() as u16);
    for shard in &info.shards {
        out.put_u32(shard.id.0);
        out.put_u16(shard.leader);
        out.put_u64(shard.messages);
        out.put_u64(shard.bytes);
    }
    put_groups(out, &info.groups);
}

fn read_address(reader: &mut Reader) -> Result<AddressInfo, DecodeError> {
    let address = reader.address()?;
    let order = read_order(reader)?;
    let settings = Settings::read(reader)?;
    let count = usize::from(reader.u16()?);
    let shards = reader.list(count, 22, "shards", |reader| {
        Ok(ShardInfo {
            id: ShardId(reader.u32()?),
            leader: reader.u16()?,
            messages: reader.u64()?,
            bytes: reader.u64()?,
        })
    })?;
    Ok(AddressInfo { address, order, settings, shards, groups: read_groups(reader)? })
}

fn put_groups(out: &mut BytesMut, groups: &[GroupInfo]) {
    out.put_u16(groups.len() as u16);
    for group in groups {
        put_name(out, group.name.as_str());
        out.put_u64(group.lag_messages);
        out.put_u64(group.lag_ms);
        out.put_u64(group.leased);
        out.put_u64(group.dead_lettered);
        out.put_u64(group.consumers);
        group.lifetime.put(out);
    }
}

fn read_groups(reader: &mut Reader) -> Result<Vec<GroupInfo>, DecodeError> {
    let count = usize::from(reader.u16()?);
    if count > GROUPS_PER_ADDRESS_MAX {
        return Err(DecodeError::TooLarge("groups"));
    }
    reader.list(count, 50, "groups", |reader| {
        Ok(GroupInfo {
            name: reader.group()?,
            lag_messages: reader.u64()?,
            lag_ms: reader.u64()?,
            leased: reader.u64()?,
            dead_lettered: reader.u64()?,
            consumers: reader.u64()?,
            lifetime: Lifetime::read(reader)?,
        })
    })
}

fn put_status(out: &mut BytesMut, report: &StatusReport) {
    out.put_u128(report.cluster.0);
    out.put_u16(report.nodes.len() as u16);
    for node in &report.nodes {
        out.put_u16(node.id.0);
        out.put_u8(node.state as u8);
        out.put_u8(node.roles);
        put_name(out, &node.version);
    }
    out.put_u16(report.shards.len() as u16);
    for shard in &report.shards {
        out.put_u32(shard.id.0);
        out.put_u16(shard.leader);
        out.put_u64(shard.term.0);
        for nodes in [&shard.replicas, &shard.in_sync] {
            out.put_u8(nodes.len() as u8);
            nodes.iter().for_each(|node| out.put_u16(*node));
        }
    }
    out.put_u16(report.problems.len() as u16);
    report.problems.iter().for_each(|problem| problem.put(out));
}

fn read_status(reader: &mut Reader) -> Result<StatusReport, DecodeError> {
    let cluster = ClusterId(reader.u128()?);
    let count = usize::from(reader.u16()?);
    let nodes = reader.list(count, 5, "nodes", |reader| {
        Ok(NodeStatus {
            id: NodeId(reader.u16()?),
            state: *NodeState::ALL
                .get(usize::from(reader.u8()?))
                .ok_or(DecodeError::Invalid("node state"))?,
            roles: reader.u8()?,
            version: reader.name("version")?,
        })
    })?;
    let count = usize::from(reader.u16()?);
    let shards = reader.list(count, 16, "shards", |reader| {
        Ok(ShardStatus {
            id: ShardId(reader.u32()?),
            leader: reader.u16()?,
            term: Term(reader.u64()?),
            replicas: read_nodes(reader)?,
            in_sync: read_nodes(reader)?,
        })
    })?;
    let count = usize::from(reader.u16()?);
    let problems = reader.list(count, Problem::BYTES_MIN, "problems", Problem::read)?;
    Ok(StatusReport { cluster, nodes, shards, problems })
}

fn read_nodes(reader: &mut Reader) -> Result<Vec<u16>, DecodeError> {
    let count = usize::from(reader.u8()?);
    reader.list(count, 2, "nodes", Reader::u16)
}
