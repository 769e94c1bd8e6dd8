//! Responses to the requests of operators, with their byte layout.

use std::collections::BTreeMap;

use swarmmq_codec::variants;
use swarmmq_protocol::{
    id::{Address, GroupName, NodeId, ProducerEpoch, ProducerId, ShardId},
    mac::BackupKey,
    order::Order,
};

use crate::{
    access::PrincipalInfo,
    address::{AddressInfo, GroupInfo, Metadata},
    dead_letter::DeadLetterPage,
    export::ExportPart,
    group::{Backlog, GroupConsumers},
    history::Page,
    message::{MessagePage, StoredMessage},
    overrides::OverrideList,
    overview::Overview,
    own_settings::SettingNames,
    placement::PlacementReport,
    recovery::{NodeIdentity, ShardRecovery},
    roster::{Confirmations, RosterState},
    route::{NodeRoutes, RouteExplanation},
    status::{ScrubState, StatusReport},
    transfer::InventoryPage,
    trial::SettingsReport,
    watch::WatchReply,
};

variants! {
    /// Response to an [`AdminRequest`]. Errors come as a general `Response` instead.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum AdminResponse {
        /// Response to `AddressMatch`.
        Addresses(Vec<(Address, Order)>) = 79,
        /// Response to `AddressInfo`.
        Address(AddressInfo) = 3,
        /// Response to `AddressInfoSoFar` if shards do not respond.
        PartialAddress {
            /// Its counts lack those shards.
            so_far: AddressInfo,
            /// At least one.
            silent: Vec<ShardId>,
        } = 85,
        /// Response to `OwnSettingsList`.
        OwnSettings(Vec<(Address, SettingNames)>) = 121,
        /// Response to `GroupList`.
        Groups(Vec<GroupInfo>) = 7,
        /// Response to `AddressRemove`, `AddressPurge`, `GroupSeek` and `GroupRemove`, and to
        /// `Redrive` and `Purge` of dead letters.
        Count {
            /// Number of messages removed. After a seek or a dry run: number of messages affected.
            messages: u64,
            /// Only for the dry run of a seek: unsettled messages that the
            /// group would skip.
            skipped: Option<u64>,
        } = 5,
        /// Response to `Status`.
        Status(StatusReport) = 10,
        /// Response to `ProducerTakeOver`.
        Producer {
            /// Id of the producer. It is the same in every epoch.
            producer: ProducerId,
            /// New epoch of the producer.
            epoch: ProducerEpoch,
        } = 11,
        /// Response to `Routes`, with one entry per node.
        Routes(Vec<NodeRoutes>) = 14,
        /// Response to `RouteExplain`. `None`: the origin node did not respond.
        RouteExplanation(Option<Box<RouteExplanation>>) = 15,
        /// Response to `BackupKey`.
        BackupKey(BackupKey) = 65,
        /// Response to `SettingList`: names and values as text.
        Settings(Vec<(String, String)>) = 17,
        /// Response to `GetRoster`.
        Roster(Box<RosterState>) = 19,
        /// Response to `Confirmations`.
        Confirmations(Confirmations) = 21,
        /// Response to `KeyUses`. `None`: the leader of a shard has not responded.
        KeyUses(Option<crate::key_uses::KeyUses>) = 150,
        /// Response to `Overlaps`, by principal.
        Overlaps(BTreeMap<String, swarmmq_protocol::time::WallTime>) = 151,
        /// Response to `List` of principals.
        Principals(Vec<PrincipalInfo>) = 24,
        /// Response to `GroupsOfPrincipal`.
        GroupsOfPrincipal(Vec<(Address, GroupName)>) = 140,
        /// Response to `ClosedGroups`: each with the principal that it is open to.
        ClosedGroups(Vec<((Address, GroupName), swarmmq_protocol::principal::PrincipalName)>) = 142,
        /// Response to `RecoveryPlan`: every shard that has lost its majority for good, the cluster
        /// shard first.
        RecoveryPlan(Vec<ShardRecovery>) = 53,
        /// Response to `List` of dead letters.
        DeadLetters(DeadLetterPage) = 46,
        /// Response to `Consumers` of a group.
        Consumers(GroupConsumers) = 43,
        /// Response to `Backlog`. `None`: the backlog is empty.
        Backlog(Option<Backlog>) = 44,
        /// Response to `Export`.
        Export(ExportPart) = 55,
        /// Response to [`AdminRequest::History`].
        History(Page) = 56,
        /// Response to [`AdminRequest::Override`].
        Overrides(OverrideList) = 57,
        /// Response to [`AdminRequest::Overview`].
        Overview(Box<Overview>) = 58,
        /// Response to [`AdminRequest::Identify`].
        Identity(NodeIdentity) = 59,
        /// Response to [`AdminRequest::Placement`].
        Placement(Box<PlacementReport>) = 66,
        /// Response to [`AdminRequest::SettingsReport`].
        SettingsReport(Box<SettingsReport>) = 69,
        /// Response to [`AdminRequest::MessageFind`]. `None`: the shard does not store it, or the
        /// client may not see it.
        Message(Option<Box<StoredMessage>>) = 76,
        /// Response to [`AdminRequest::MessageList`].
        Messages(MessagePage) = 86,
        /// Response to [`AdminRequest::MessageInventory`].
        Inventory(InventoryPage) = 130,
        /// Response to [`AdminRequest::Job`].
        Job(Box<crate::job::JobResponse>) = 160,
        /// Response to [`AdminRequest::MetadataGet`].
        Metadata(Metadata) = 80,
        /// Response to [`AdminRequest::Watch`].
        Watch(WatchReply) = 110,
        /// Response to [`AdminRequest::Scrub`], of the nodes that have responded.
        Scrub(BTreeMap<NodeId, ScrubState>) = 91,
        /// Response to [`AdminRequest::ClockCheck`].
        ClockCheck(crate::request::ClockCount) = 92,
    }
}
