//! Events that change the catalog, and the definitions of addresses and groups in them.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    address, format,
    group::{ControlChange, Lifetime},
    own_settings::OwnSettingsChange,
    placement::Move,
    settings::Setting,
};
use swarmmq_codec::variants;
use swarmmq_protocol::{
    id::{Address, GroupName, ProducerName, ShardId},
    limits::SHARDS_MAX,
    order::Order,
    shard_set::ShardSet,
    time::WallTime,
};
use swarmmq_queues::{
    clock::Acceptance,
    moves::MoveEnd,
    settings::{Settings, Start},
};

use crate::{access::AccessEvent, expiry::Expiring, members::NodeEvent, trials::TrialEvent};

variants! {
    /// An event of the cluster shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum CatalogEvent {
        /// An operator has confirmed the wall clocks.
        ClockAccepted(Acceptance) = 1,
        /// A backup is complete.
        BackupCompleted = 2,
        /// A following backup is complete up to this time. `None`: none is expected any more.
        BackupFollowed(Option<WallTime>) = 23,
        /// Messages were restored into an address. It changes nothing here.
        AddressRestored = 3,
        /// A change of the cluster's nodes.
        Node(NodeEvent) = 4,
        /// The planner or an operator has chosen the leader of a shard.
        Moved(Move) = 5,
        /// A named producer starts its next epoch.
        ProducerEpochIssued {
            /// Name of the producer.
            name: ProducerName,
        } = 6,
        /// The cluster has more data shards, or states how many it was created with.
        ShardsAdded {
            /// Number of data shards afterwards.
            count: u32 [max SHARDS_MAX],
            /// The replicas that each new shard begins with. The proposer chooses them, so the rule
            /// of placement is no part of the data format.
            founders: BTreeMap<ShardId, Vec<u64>>,
        } = 7,
        /// An address was created.
        AddressCreated {
            /// The new address.
            address: Address,
            /// Order of its messages. It never changes.
            order: Order,
            /// Shards that hold its messages, as the proposer chose them.
            shards: ShardSet,
            /// The settings that it does not take from
            /// [`Catalog::defaults`](crate::Catalog::defaults).
            settings: address::Settings,
        } = 8,
        /// Replaces the settings that new addresses below a wildcard begin with.
        WildcardSet {
            /// The wildcard. It exists while it has settings or groups.
            address: Address,
            /// An absent one is left to wider wildcards.
            settings: address::Settings,
        } = 22,
        /// The settings of an address changed.
        AddressChanged {
            /// The changed address.
            address: Address,
            /// All settings, changed or not.
            settings: Settings,
        } = 9,
        /// An address has set some settings itself, or inherits them again.
        OwnSettingsChanged(OwnSettingsChange) = 26,
        /// An address is to get another shard. Its present shard decides whether it does.
        AddressMoveBegun {
            /// The address.
            address: Address,
            /// Its version before. With another one the event changes nothing.
            after: u64,
            /// The new shard.
            to: ShardId [max SHARDS_MAX - 1],
        } = 10,
        /// The old shard has given the address up, or has refused to.
        AddressMoveEnded {
            /// The address.
            address: Address,
            /// Version of the move.
            version: u64,
            /// What the old shard has decided.
            end: MoveEnd,
        } = 11,
        /// An address was removed.
        AddressRemoved {
            /// The removed address.
            address: Address,
        } = 12,
        /// The messages of an address no longer keep it from expiring. They end with it.
        AddressMadeEphemeral {
            /// The address.
            address: Address,
        } = 24,
        /// A group was defined. The shards of the address create it next.
        GroupDefined {
            /// Address that the group consumes.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Where it starts. `None`: at the oldest message for the first group, at the end for
            /// later ones.
            start: Option<Start>,
            /// When the group ends by itself.
            lifetime: Lifetime,
        } = 13,
        /// The metadata of an address is replaced, if it still has this version.
        MetadataSet {
            /// The address.
            address: Address,
            /// The new content, and the version that it replaces.
            metadata: address::Metadata,
        } = 14,
        /// A group was paused, resumed or limited. The shards of the address follow next.
        GroupControlled {
            /// Address that the group consumes.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// What changes.
            change: ControlChange,
        } = 15,
        /// The longest tolerated wait for the messages of a group was set.
        GroupWaitLimited {
            /// Address that the group consumes.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// `None`: any wait is tolerated.
            wait_max: Option<Duration>,
        } = 25,
        /// A group was closed to all principals but one.
        GroupGiven {
            /// Address that the group consumes.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// That principal.
            to: swarmmq_protocol::principal::PrincipalName,
        } = 141,
        /// A group was removed.
        GroupDropped {
            /// Address that the group consumed.
            address: Address,
            /// Name of the group.
            group: GroupName,
        } = 16,
        /// A group or an address that ends by itself came into use, or went out of use.
        Used {
            /// The group or the address.
            of: Expiring,
            /// Whether it is in use now.
            is_used: bool,
        } = 17,
        /// A group or an address was not used for its whole idle time. It ends if that still holds
        /// when this entry is applied.
        Expired(Expiring) = 18,
        /// A cluster setting changed. It is text, so that every release can apply it.
        Set {
            /// Name of the setting.
            name: String,
            /// Its new value.
            value: String,
        } = 19,
        /// A trial or an experiment began, took a step or ended.
        Trial(TrialEvent) = 20,
        /// Principals, their rules or join tokens changed.
        Access(AccessEvent) = 21,
    }
    check |event| match event {
        Self::MetadataSet { metadata, .. } => metadata.content.len() <= address::METADATA_BYTES_MAX,
        _ => true,
    };
}

impl CatalogEvent {
    /// The event that changes `setting`.
    pub fn set(setting: &Setting) -> Self {
        Self::Set { name: setting.name().to_owned(), value: setting.value() }
    }

    /// The first data format that has this event with these values. The match has no wildcard, so
    /// that a new event cannot pass as one that released builds read.
    pub fn format(&self) -> u8 {
        match self {
            Self::Set { name, value } => match Setting::parse(name, value) {
                // All replicas pass through each format, so none can be left out.
                Ok(Setting::Format(next)) => next - 1,
                _ => format::FIRST,
            },
            Self::Node(event) => event.format(),
            Self::Trial(event) => event.format(),
            Self::Access(event) => event.format(),
            Self::AddressMadeEphemeral { .. }
            | Self::GroupDefined { start: Some(Start::Position(_)), .. }
            | Self::GroupWaitLimited { .. }
            | Self::GroupGiven { .. }
            | Self::OwnSettingsChanged(_) => format::FOURTH,
            #[cfg(feature = "planted-bugs")]
            Self::AddressCreated { address, .. } if address.as_str() == NEXT_FORMAT_ADDRESS => {
                swarmmq_admin::format::Formats::THIS_BUILD.newest + 1
            }
            Self::ClockAccepted(_)
            | Self::BackupCompleted
            | Self::BackupFollowed(_)
            | Self::AddressRestored
            | Self::Moved(_)
            | Self::ProducerEpochIssued { .. }
            | Self::ShardsAdded { .. }
            | Self::AddressCreated { .. }
            | Self::WildcardSet { .. }
            | Self::AddressChanged { .. }
            | Self::AddressMoveBegun { .. }
            | Self::AddressMoveEnded { .. }
            | Self::AddressRemoved { .. }
            | Self::GroupDefined { .. }
            | Self::MetadataSet { .. }
            | Self::GroupControlled { .. }
            | Self::GroupDropped { .. }
            | Self::Used { .. }
            | Self::Expired(_) => format::FIRST,
        }
    }
}

impl NodeEvent {
    fn format(&self) -> u8 {
        match self {
            Self::Joined { .. }
            | Self::Drained { .. }
            | Self::Removed { .. }
            | Self::ReplicaCountSet { .. }
            | Self::Lost { .. }
            | Self::DrainRequested { .. }
            | Self::StopReserved { .. }
            | Self::StopReleased { .. } => format::FIRST,
        }
    }
}

impl TrialEvent {
    fn format(&self) -> u8 {
        match self {
            Self::Started { .. } | Self::Advanced { .. } | Self::Ended { .. } => format::FIRST,
        }
    }
}

impl AccessEvent {
    fn format(&self) -> u8 {
        match self {
            Self::RequestedBy { event, .. } => event.format(),
            Self::RosterSet { roster, .. } if roster.names_groups() || roster.is_upgraded() => {
                format::FOURTH
            }
            Self::RosterSet { .. }
            | Self::KeysDropped(_)
            | Self::Bounded { .. }
            | Self::Enabled { .. }
            | Self::JoinTokenIssued { .. }
            | Self::JoinTokensRevoked
            | Self::JoinedWith { .. } => format::FIRST,
            Self::RosterScheduled(_) => format::FOURTH,
        }
    }
}

/// The simulator pretends that only the next data format can have an address of this name. So the
/// gate has something to refuse that no real format has.
#[cfg(feature = "planted-bugs")]
pub const NEXT_FORMAT_ADDRESS: &str = "pretended.next-format";
