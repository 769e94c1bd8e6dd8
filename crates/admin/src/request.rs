//! Requests and responses for administration: addresses, groups, nodes, routes, settings and
//! recovery. They travel as frames over the same connections as messages.

use bytes::{BufMut, BytesMut};
use swarmmq_protocol::{
    codec::{DecodeError, Reader, put_name},
    frame::{PutStart, StartAt},
    id::{Address, GroupName, MessageId, NodeId, ProducerName, ShardId, Term},
    order::Order,
    time::WallTime,
};

use crate::{
    access::AccessRequest,
    address::Metadata,
    address::{Settings, read_order},
    dead_letter::DeadLetterRequest,
    export::ExportRequest,
    group::GroupRequest,
    history::{Query, value::Value},
    message::MessageRef,
    overrides::OverrideChange,
    recovery::{put_nodes, put_recover, read_lost},
    trial::TrialPlan,
};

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
    /// Like [`AdminRequest::AddressCreate`] with default settings, but with only one shard for any
    /// order. So its deduplication keys hold across message keys.
    AddressCreateInOneShard {
        /// Address to create.
        address: Address,
        /// Order of its messages.
        order: Order,
    },
    /// Reads the metadata of an address.
    MetadataGet {
        /// The address.
        address: Address,
    },
    /// Replaces the metadata of an address, or is refused with `exists`.
    MetadataSet {
        /// The address.
        address: Address,
        /// The new content, with the version that it replaces.
        metadata: Metadata,
    },
    /// Lists one page of the addresses, dead-letter queues and wildcards below a wildcard.
    AddressMatch {
        /// The wildcard, such as `shop.>`.
        wildcard: Address,
        /// The last address of the page before.
        after: Option<Address>,
    },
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
    /// Changes nothing, and is refused if [`AdminRequest::NodeRemove`] would be.
    NodeRemoveCheck {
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
    /// [`Setting`](crate::settings::Setting).
    SettingSet {
        /// Name of the setting.
        name: String,
        /// New value.
        value: String,
    },
    /// Lists all settings of the cluster.
    SettingList,
    /// As [`AdminRequest::SettingList`], unless [`AdminRequest::SettingSet`] would be refused.
    SettingCheck {
        /// Name of the setting.
        name: String,
        /// New value.
        value: String,
    },
    /// Asks for the settings with their defaults, and for the latest trial. Needs no quorum.
    SettingsReport,
    /// Starts a trial or an experiment. It can be repeated.
    TrialStart(Box<TrialPlan>),
    /// Ends a trial or an experiment now. It can be repeated.
    TrialEnd {
        /// Its number.
        number: u64,
        /// Whether the new value stays.
        keeps: bool,
    },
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
    /// Asks for zones, leaders, loads and the next moves. Needs no quorum.
    Placement,
    /// Chooses the leader of a shard against the planner, or lifts that.
    Pin {
        /// A data shard.
        shard: ShardId,
        /// A node with a replica of it. `None`: the planner chooses again.
        node: Option<NodeId>,
    },
    /// Lets an address of order `total` continue in another shard. Its stored messages stay, and
    /// are delivered first. It is answered when the new shard takes messages, and can be repeated.
    AddressMove {
        /// The address.
        address: Address,
        /// A data shard.
        to: ShardId,
    },
    /// Searches the shard of an id for its message. Cost: up to O(messages of the shard).
    MessageFind(MessageId),
    /// Deletes a message and its dead letters, unless a consumer holds it or all groups have
    /// settled it. The response counts the groups that had settled it or had attempts at it.
    MessageCancel(MessageRef),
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

/// Added settings follow the others. Their requests have verbs that release 0.1 refuses.
fn put_settings(out: &mut BytesMut, settings: &Settings) {
    settings.put(out);
    Some(settings.added()).filter(|added| !added.is_empty()).iter().for_each(|it| it.encode(out));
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
                begin(out, if settings.added().is_empty() { 1 } else { 73 }, &[address.as_str()]);
                out.put_u8(order.to_u8());
                put_settings(out, settings);
            }
            Self::AddressList => out.put_u8(2),
            Self::MetadataGet { address } => begin(out, 80, &[address.as_str()]),
            Self::MetadataSet { address, metadata } => {
                begin(out, 81, &[address.as_str()]);
                metadata.encode(out);
            }
            Self::AddressCreateInOneShard { address, order } => {
                begin(out, 82, &[address.as_str()]);
                out.put_u8(order.to_u8());
            }
            Self::AddressMatch { wildcard, after: None } => begin(out, 79, &[wildcard.as_str()]),
            Self::AddressMatch { wildcard, after: Some(after) } => {
                begin(out, 83, &[wildcard.as_str(), after.as_str()])
            }
            Self::AddressInfo { address } => begin(out, 3, &[address.as_str()]),
            Self::AddressSet { address, settings } => {
                begin(out, if settings.added().is_empty() { 4 } else { 74 }, &[address.as_str()]);
                put_settings(out, settings);
            }
            Self::MessageFind(id) => put_value(out, 76, id),
            Self::MessageCancel(message) => put_value(out, 77, message),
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
            Self::NodeRemoveCheck { node } => put_value(out, 78, node),
            Self::Routes => out.put_u8(14),
            Self::RouteExplain { from, to } => {
                out.put_u8(15);
                [from, to].iter().for_each(|node| out.put_u16(node.0));
            }
            Self::SettingSet { name, value } => begin(out, 16, &[name, value]),
            Self::SettingList => out.put_u8(17),
            Self::SettingsReport => out.put_u8(69),
            Self::TrialStart(plan) => put_value(out, 70, &**plan),
            Self::TrialEnd { number, keeps } => {
                out.put_u8(71);
                out.put_u64(*number);
                out.put_u8((*keeps).into());
            }
            Self::SettingCheck { name, value } => begin(out, 72, &[name, value]),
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
            Self::Placement => out.put_u8(66),
            Self::Pin { shard, node } => {
                out.put_u8(67);
                out.put_u32(shard.0);
                out.put_u16(node.map_or(0, |node| node.0));
            }
            Self::AddressMove { address, to } => {
                begin(out, 68, &[address.as_str()]);
                out.put_u32(to.0);
            }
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

    #[expect(clippy::too_many_lines, reason = "a table with one arm for each request")]
    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            1 => Self::AddressCreate {
                address: reader.address()?,
                order: read_order(reader)?,
                settings: Settings::read(reader)?,
            },
            73 => Self::AddressCreate {
                address: reader.address()?,
                order: read_order(reader)?,
                settings: Settings::read_all(reader)?,
            },
            74 => Self::AddressSet {
                address: reader.address()?,
                settings: Settings::read_all(reader)?,
            },
            76 => Self::MessageFind(Value::decode(reader)?),
            77 => Self::MessageCancel(Value::decode(reader)?),
            2 => Self::AddressList,
            80 => Self::MetadataGet { address: reader.address()? },
            81 => {
                Self::MetadataSet { address: reader.address()?, metadata: Value::decode(reader)? }
            }
            82 => Self::AddressCreateInOneShard {
                address: reader.address()?,
                order: read_order(reader)?,
            },
            79 => Self::AddressMatch { wildcard: reader.address()?, after: None },
            83 => {
                Self::AddressMatch { wildcard: reader.address()?, after: Some(reader.address()?) }
            }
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
            78 => Self::NodeRemoveCheck { node: Value::decode(reader)? },
            14 => Self::Routes,
            15 => Self::RouteExplain { from: NodeId(reader.u16()?), to: NodeId(reader.u16()?) },
            16 => Self::SettingSet { name: reader.name("name")?, value: reader.name("value")? },
            17 => Self::SettingList,
            69 => Self::SettingsReport,
            70 => Self::TrialStart(Box::new(Value::decode(reader)?)),
            71 => Self::TrialEnd { number: reader.u64()?, keeps: reader.flag("keeps")? },
            72 => Self::SettingCheck { name: reader.name("name")?, value: reader.name("value")? },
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
            66 => Self::Placement,
            67 => Self::Pin {
                shard: ShardId(reader.u32()?),
                node: Some(NodeId(reader.u16()?)).filter(|node| node.0 != 0),
            },
            68 => Self::AddressMove { address: reader.address()?, to: ShardId(reader.u32()?) },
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
