//! Requests and responses for administration: addresses, groups, nodes, routes, settings and
//! recovery. They travel as frames over the same connections as messages.

use std::time::Duration;

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    frame::StartAt,
    id::{Address, DedupHash, GroupName, MessageId, NodeId, ProducerName, ShardId, Term},
    limits::NODES_MAX,
    order::Order,
    principal::PrincipalName,
    time::WallTime,
};

use crate::{
    access::AccessRequest,
    address::Metadata,
    address::Settings,
    dead_letter::DeadLetterRequest,
    export::ExportRequest,
    group::{DeathReport, GroupRequest},
    history::Query,
    message::{MessageQuery, MessageRef},
    overrides::OverrideChange,
    own_settings::OwnSettingsChange,
    transfer::{Activations, InventoryQuery},
    trial::TrialPlan,
    watch::WatchRequest,
};

/// Longest name or value of a setting, and longest search, in bytes.
pub const TEXT_BYTES_MAX: usize = 255;

record! {
    /// What the cluster does not believe of its wall clocks, and what accepting them can delete.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct ClockCount {
        /// Number of the jumps and downtimes that were decided before.
        pub decisions: u64,
        /// By how much the clocks are ahead of the time up to which deletions act, or behind it.
        pub ahead_ms: i64,
        /// The cluster's time at the count.
        pub at: WallTime,
        /// Messages that can expire by the clocks within a minute, reach their minimum age, or lose
        /// their group.
        pub messages_max: u64,
    }
}

variants! {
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
        } = 1,
        /// Reads the metadata of an address.
        MetadataGet {
            /// The address.
            address: Address,
        } = 80,
        /// Replaces the metadata of an address, or is refused with `exists`.
        MetadataSet {
            /// The address.
            address: Address,
            /// The new content, with the version that it replaces.
            metadata: Metadata,
        } = 81,
        /// One step of a watch of the metadata below a wildcard.
        Watch(WatchRequest) = 110,
        /// Lets an address expire after its `expire_after` without consumers, with all its
        /// messages. Refused with `version` before data format 4.
        AddressMakeEphemeral(Address) = 111,
        /// Sets how long the messages of a group may wait before `status` reports `unforwarded`.
        /// Refused with `version` before data format 4.
        GroupLimitWait {
            /// Address of the group.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The longest tolerated wait. `None`: any wait is tolerated.
            wait_max: Option<Duration>,
        } = 112,
        /// Ends the leases of a consumer as if its direct connection had closed. It can be
        /// repeated.
        ConsumerDied(DeathReport) = 113,
        /// Lists one page of the addresses, dead-letter queues and wildcards below a wildcard.
        AddressMatch {
            /// The wildcard, such as `shop.>`.
            wildcard: Address,
            /// The last address of the page before.
            after: Option<Address>,
        } = 79,
        /// Asks for shards, groups and settings of one address.
        AddressInfo {
            /// Address to describe.
            address: Address,
        } = 3,
        /// Changes settings of an address.
        AddressSet {
            /// Address to change.
            address: Address,
            /// Settings to change; the others stay.
            settings: Settings,
        } = 4,
        /// Records which settings an address has set itself. Refused with `version` before data
        /// format 4.
        OwnSettingsChange(OwnSettingsChange) = 120,
        /// Lists one page of the addresses below a wildcard that have set settings themselves.
        /// Refused with `version` before data format 4.
        OwnSettingsList {
            /// The wildcard, such as `shop.>`.
            wildcard: Address,
            /// The last address of the page before.
            after: Option<Address>,
        } = 121,
        /// Removes an address with its messages, groups and dead letters.
        AddressRemove {
            /// Address to remove.
            address: Address,
            /// Whether to only count the messages.
            dry_run: bool,
        } = 5,
        /// Removes the messages of an address.
        AddressPurge {
            /// Address to empty.
            address: Address,
            /// Whether to only count the messages.
            dry_run: bool,
        } = 6,
        /// Removes up to 4,096 messages of an address in each shard that disk damage has taken from
        /// all replicas.
        AddressPurgeLost {
            /// Their address.
            address: Address,
            /// Whether to only count them, all of them.
            dry_run: bool,
        } = 82,
        /// Lists the groups of an address.
        GroupList {
            /// Address of the groups.
            address: Address,
        } = 7,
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
        } = 8,
        /// Removes a group.
        GroupRemove {
            /// Address of the group.
            address: Address,
            /// Group to remove.
            group: GroupName,
            /// Whether to only count the messages.
            dry_run: bool,
        } = 9,
        /// Asks for the state of nodes and shards, and for problems.
        Status = 10,
        /// Starts the next epoch of a named producer. In every shard where it opens a session, it
        /// fences earlier epochs.
        ProducerTakeOver {
            /// Name of the producer.
            name: ProducerName,
        } = 11,
        /// Starts or ends draining a node.
        NodeDrain {
            /// Node to drain.
            node: NodeId,
            /// Whether to drain. A draining node holds no replica that another node could hold.
            draining: bool,
        } = 12,
        /// Starts draining a node if its replicas can move and shards keep as many. Otherwise it is
        /// refused with `too_few_nodes`.
        NodeDrainIfSafe(NodeId) = 83,
        /// Reserves the stop of a node if all shards serve without it and no other node may stop.
        /// Otherwise it is refused with `too_few_nodes`.
        NodeOkToStop {
            /// Node to stop.
            node: NodeId,
            /// Length of the reservation, unless the node starts again before.
            time: Duration,
        } = 84,
        /// As [`AdminRequest::AddressInfo`], but shards that do not respond are left out.
        AddressInfoSoFar(Address) = 85,
        /// Removes a node from the cluster. A node with the same disk can never rejoin.
        NodeRemove {
            /// Node to remove.
            node: NodeId,
        } = 13,
        /// Changes nothing, and is refused if [`AdminRequest::NodeRemove`] would be.
        NodeRemoveCheck {
            /// Node to remove.
            node: NodeId,
        } = 78,
        /// Asks for the routes from every node to every other node.
        Routes = 14,
        /// Asks every node how far it has checked its stored messages for damage. With a random
        /// number, a node that has not seen it yet first begins to check all of them anew.
        Scrub(Option<u64>) = 91,
        /// Asks why packets take their current path.
        RouteExplain {
            /// Origin of the packets. This node answers.
            from: NodeId,
            /// Destination of the packets.
            to: NodeId,
        } = 15,
        /// Changes a setting of the cluster. Name and value are text; see
        /// [`Setting`](crate::settings::Setting).
        SettingSet {
            /// Name of the setting.
            name: String [max TEXT_BYTES_MAX],
            /// New value.
            value: String [max TEXT_BYTES_MAX],
        } = 16,
        /// Lists all settings of the cluster.
        SettingList = 17,
        /// As [`AdminRequest::SettingList`], unless [`AdminRequest::SettingSet`] would be refused.
        SettingCheck {
            /// Name of the setting.
            name: String [max TEXT_BYTES_MAX],
            /// New value.
            value: String [max TEXT_BYTES_MAX],
        } = 72,
        /// Asks for the settings with their defaults, and for the latest trial. Needs no quorum.
        SettingsReport = 69,
        /// Starts a trial or an experiment. It can be repeated.
        TrialStart(Box<TrialPlan>) = 70,
        /// Ends a trial or an experiment now. It can be repeated.
        TrialEnd {
            /// Its number.
            number: u64,
            /// Whether the new value stays.
            keeps: bool,
        } = 71,
        /// Request about principals or join tokens.
        Access(AccessRequest) = 18..=25 | 150..=152,
        /// Lists one page of the groups that a principal has created, or that its rules name.
        GroupsOfPrincipal {
            /// The principal.
            name: PrincipalName,
            /// The last group of the page before.
            after: Option<(Address, GroupName)>,
        } = 140,
        /// Closes a group to all principals but one, as if that had created it.
        GroupGive {
            /// Address that the group consumes.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// That principal.
            to: PrincipalName,
        } = 141,
        /// Lists one page of the groups that are closed by their creators.
        ClosedGroups {
            /// The last group of the page before.
            after: Option<(Address, GroupName)>,
        } = 142,
        /// Asks which shards have lost their majority for good, and what is left of them.
        RecoveryPlan {
            /// Nodes that are lost for good.
            lost: Vec<NodeId> [max NODES_MAX],
        } = 53,
        /// Restores one of these shards from a remaining copy.
        Recover {
            /// Nodes that are lost for good.
            lost: Vec<NodeId> [max NODES_MAX],
            /// Shard to restore.
            shard: ShardId,
            /// Node with the copy to use.
            node: NodeId,
            /// Index and term of the last entry in that copy, as in the recovery plan. A copy with
            /// another last entry is not touched.
            last: (u64, Term),
        } = 54,
        /// Request about dead letters.
        DeadLetters(DeadLetterRequest) = 46..=48,
        /// Request about one group.
        Group(GroupRequest) = 42..=45,
        /// One step of a backup.
        Export(ExportRequest) = 55,
        /// Reads events from the node's journal. Needs no quorum.
        History(Box<Query>) = 56,
        /// Lists the overrides, after this change if there is one. Needs no quorum.
        Override(Option<OverrideChange>) = 57,
        /// The cluster at a glance, with the addresses that contain this text; `=NAME` for exactly
        /// one. Needs no quorum.
        Overview(String [max TEXT_BYTES_MAX]) = 58,
        /// Asks which node answers, what it can serve, and which members it knows. Needs no quorum.
        Identify = 59,
        /// Ends a conflict between two forced recoveries in favour of the generation of the node
        /// that answers. The nodes of the other one are expelled.
        ChooseGeneration = 60,
        /// The wall clocks are right: a jump or a downtime counts now, not after `clock.grace`.
        /// Refused if clocks differ and no majority agrees, or if `ClockCheck` has found another
        /// doubt or fewer messages. A repetition succeeds, and changes nothing.
        ClockAccept(ClockCount) = 62,
        /// Asks what `ClockAccept` would do now. Changes nothing.
        ClockCheck = 92,
        /// A backup is complete. The cluster remembers when, for its metrics.
        BackupCompleted = 63,
        /// A following backup is complete up to this time. `None`: none is expected any more.
        BackupFollowed(Option<WallTime>) = 90,
        /// Asks for the key that authenticates backups.
        BackupKey = 65,
        /// Asks for zones, leaders, loads and the next moves. Needs no quorum.
        Placement {
            /// List the replicas that would not fit if this node were drained.
            without: Option<NodeId>,
        } = 66,
        /// Chooses the leader of a shard against the planner, or lifts that.
        Pin {
            /// A data shard.
            shard: ShardId,
            /// A node with a replica of it. `None`: the planner chooses again.
            node: Option<NodeId>,
        } = 67,
        /// Moves an address with one shard to another, if it is empty within two seconds. It is
        /// answered when that is decided, and can be repeated.
        AddressMove {
            /// The address.
            address: Address,
            /// A data shard.
            to: ShardId,
        } = 68,
        /// Searches the shard of an id for its message. Cost: up to O(messages of the shard).
        MessageFind(MessageId) = 76,
        /// Looks for the message that has a deduplication key.
        MessageFindNamed {
            /// Address that it was sent to.
            address: Address,
            /// Hash of the key.
            key: DedupHash,
        } = 88,
        /// Replaces the settings that new addresses below a wildcard begin with.
        WildcardSet {
            /// The wildcard.
            address: Address,
            /// An absent one is left to wider wildcards.
            settings: Settings,
        } = 89,
        /// Deletes a message and its dead letters, unless a consumer holds it or all groups have
        /// settled it. The response counts the groups that had settled it or had attempts at it.
        MessageCancel(MessageRef) = 77,
        /// Lists messages by their state, page by page.
        MessageList(MessageQuery) = 86,
        /// Ends the delay of a message, or its pauses before further attempts. The response counts
        /// what has ended.
        MessageRun(MessageRef) = 87,
        /// Lists all messages and dead letters with their state, page by page. Refused with
        /// `version` before data format 4.
        MessageInventory(InventoryQuery) = 130,
        /// Ends the delays of messages and gives them a state. The response counts them. It can be
        /// repeated. Refused with `version` before data format 4.
        MessageActivate(Activations) = 131,
        /// A request about jobs. Refused with `version` before data format 4.
        Job(Box<crate::job::JobRequest>) = 160,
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
        } = 64,
    }
}
