//! Events that change the catalog, and the definitions of addresses and groups in them.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    address, format,
    group::{ControlChange, Lifetime},
    placement::Move,
    settings::Setting,
};
use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    envelope::HeaderView,
    frame::StartAt,
    id::{Address, GroupName, ProducerName, ShardId},
    limits::{
        ATTEMPTS_MAX, BACKOFF_FIRST, BACKOFF_MAX, DEDUP_WINDOW, LEASE, PLAINTEXT_BYTES_DEFAULT,
        SHARDS_MAX, ciphertext_bytes_max,
    },
    order::Order,
    shard_set::ShardSet,
    time::WallTime,
};

use super::{access::AccessEvent, expiry::Expiring, members::NodeEvent, trials::TrialEvent};

record! {
    /// Settings of an address that operators can change.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Settings {
        /// Minimum age: messages stay at least this long, settled or not.
        pub min_age: Duration,
        /// Failed attempts after which a message is dead-lettered.
        pub attempts_max: u32,
        /// Length of a lease.
        pub lease: Duration,
        /// Largest backlog of one shard, in sealed bytes. Beyond it publishing is refused.
        pub backlog_bytes_max: u64,
        /// Time for which a deduplication key is remembered.
        pub dedup_window: Duration,
        /// Delay of messages that name none.
        pub delay: Duration,
        /// Time after which a message expires, from when it became ready. Zero: never.
        pub max_age: Duration,
        /// Whether expired messages become dead letters. Otherwise they are deleted.
        pub dead_letters_expired: bool,
        /// Pause after the first failed attempt. It doubles with every further one.
        pub backoff_first: Duration,
        /// Longest pause after a failed attempt.
        pub backoff_max: Duration,
        /// Time without messages and consumers after which the address is removed. Zero: never.
        pub expire_after: Duration,
        /// Limit for body and headers of one message, in bytes.
        pub message_bytes_max: u64,
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            min_age: Duration::ZERO,
            attempts_max: ATTEMPTS_MAX,
            lease: LEASE,
            backlog_bytes_max: 16 << 30,
            dedup_window: DEDUP_WINDOW,
            delay: Duration::ZERO,
            max_age: Duration::ZERO,
            dead_letters_expired: false,
            backoff_first: BACKOFF_FIRST,
            backoff_max: BACKOFF_MAX,
            expire_after: Duration::ZERO,
            message_bytes_max: PLAINTEXT_BYTES_DEFAULT as u64,
        }
    }
}

impl Settings {
    /// Settings of the dead-letter queue. It has no minimum and no maximum age: messages stay until
    /// they are settled.
    pub(crate) fn for_dead_letters(&self) -> Self {
        let Self { min_age, delay, max_age, dead_letters_expired, expire_after, .. } =
            Self::default();
        Self { min_age, delay, max_age, dead_letters_expired, expire_after, ..self.clone() }
    }

    /// Whether a message is within the limit of size, as far as its ciphertext shows that.
    pub(crate) fn takes(&self, header: &HeaderView<'_>) -> bool {
        header.ciphertext_bytes() <= ciphertext_bytes_max(self.message_bytes_max as usize)
    }

    /// All settings, as operators see them.
    pub fn to_wire(&self) -> address::Settings {
        address::Settings {
            min_age: Some(self.min_age),
            attempts_max: Some(self.attempts_max),
            lease: Some(self.lease),
            backlog_bytes_max: Some(self.backlog_bytes_max),
            dedup_window: Some(self.dedup_window),
            delay: Some(self.delay),
            max_age: Some(self.max_age),
            dead_letters_expired: Some(self.dead_letters_expired),
            backoff_first: Some(self.backoff_first),
            backoff_max: Some(self.backoff_max),
            expire_after: Some(self.expire_after),
            message_bytes_max: Some(self.message_bytes_max),
            shards: None,
        }
    }

    /// These settings with `changes`.
    pub(crate) fn changed(&self, changes: &address::Settings) -> Self {
        Self {
            min_age: changes.min_age.unwrap_or(self.min_age),
            attempts_max: changes.attempts_max.unwrap_or(self.attempts_max),
            lease: changes.lease.unwrap_or(self.lease),
            backlog_bytes_max: changes.backlog_bytes_max.unwrap_or(self.backlog_bytes_max),
            dedup_window: changes.dedup_window.unwrap_or(self.dedup_window),
            delay: changes.delay.unwrap_or(self.delay),
            max_age: changes.max_age.unwrap_or(self.max_age),
            dead_letters_expired: changes.dead_letters_expired.unwrap_or(self.dead_letters_expired),
            backoff_first: changes.backoff_first.unwrap_or(self.backoff_first),
            backoff_max: changes.backoff_max.unwrap_or(self.backoff_max),
            expire_after: changes.expire_after.unwrap_or(self.expire_after),
            message_bytes_max: changes.message_bytes_max.unwrap_or(self.message_bytes_max),
        }
    }
}

variants! {
    /// Where a new group starts reading.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Start {
        /// At the oldest stored message.
        Oldest = 0,
        /// After the newest message.
        End = 1,
        /// At the first message published at this time or later.
        Time(WallTime) = 2,
    }
}

pub(crate) fn start_of(start: StartAt) -> Start {
    match start {
        StartAt::Oldest => Start::Oldest,
        StartAt::End => Start::End,
        StartAt::Time(time) => Start::Time(time),
    }
}

variants! {
    /// An event of the cluster shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum CatalogEvent {
        /// An operator has confirmed the wall clocks.
        ClockAccepted {
            /// What they showed.
            wall: WallTime,
        } = 1,
        /// A backup is complete.
        BackupCompleted = 2,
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
            /// Initial settings.
            settings: Settings,
        } = 8,
        /// The settings of an address changed.
        AddressChanged {
            /// The changed address.
            address: Address,
            /// All settings, changed or not.
            settings: Settings,
        } = 9,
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
            end: super::address_moves::MoveEnd,
        } = 11,
        /// An address was removed.
        AddressRemoved {
            /// The removed address.
            address: Address,
        } = 12,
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

    /// The first data format that has this event with these values.
    pub(crate) fn format(&self) -> u8 {
        match self {
            Self::Set { name, value } => match Setting::parse(name, value) {
                // A build reads only its own format and the one before, so none can be left out.
                Ok(Setting::Format(next)) => next - 1,
                _ => format::FIRST,
            },
            Self::Access(AccessEvent::RequestedBy { event, .. }) => event.format(),
            #[cfg(feature = "planted-bugs")]
            Self::AddressCreated { address, .. } if address.as_str() == NEXT_FORMAT_ADDRESS => {
                swarmmq_admin::format::Formats::THIS_BUILD.newest + 1
            }
            _ => format::FIRST,
        }
    }
}

/// The simulator pretends that only the next data format can have an address of this name. So the
/// gate has something to refuse while there is only one real format.
#[cfg(feature = "planted-bugs")]
pub const NEXT_FORMAT_ADDRESS: &str = "pretended.next-format";
