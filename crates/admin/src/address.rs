//! Settings of an address, and what operators see of addresses and groups.

use std::time::Duration;

use bytes::Bytes;
use swarmmq_codec::record;
use swarmmq_protocol::{
    id::{Address, GroupName, ShardId},
    limits::GROUPS_PER_ADDRESS_MAX,
    order::Order,
    time::WallTime,
};

use crate::{
    group::{Controls, Lifetime},
    json::view,
};

record! {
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
        /// Delay of messages that name none.
        pub delay: Option<Duration>,
        /// Time after which a message expires, from when it became ready. Zero: never.
        pub max_age: Option<Duration>,
        /// Whether expired messages become dead letters. Otherwise they are deleted.
        pub dead_letters_expired: Option<bool>,
        /// Pause after the first failed attempt. It doubles with every further one.
        pub backoff_first: Option<Duration>,
        /// Longest pause after a failed attempt.
        pub backoff_max: Option<Duration>,
        /// Time without messages and consumers after which the address is removed. Zero: never.
        pub expire_after: Option<Duration>,
        /// Limit for body and headers of one message, in bytes.
        pub message_bytes_max: Option<u64>,
        /// Number of shards, each a queue of its own. It is fixed when the address is created.
        pub shards: Option<u32>,
    }
}

view! {
    /// Bytes that clients store with an address. They mean nothing to nodes, and are not encrypted.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Metadata {
        /// Changes with the content, and never returns. 0: the address has had none.
        pub version: u64,
        /// At most [`METADATA_BYTES_MAX`].
        #[serde(serialize_with = "crate::json::length")]
        pub content: Bytes,
    }
}

/// Limit of [`Metadata::content`]: 32 KiB, and the signature that the libraries add.
pub const METADATA_BYTES_MAX: usize = (32 << 10) + crate::roster::METADATA_SIGNATURE_BYTES;

/// [`Settings::attempts_max`] of an address whose messages never run out of attempts.
pub const UNLIMITED_ATTEMPTS: u32 = u32::MAX;

record! {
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
}

record! {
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
        /// Its pause and its limits.
        pub controls: Controls,
        /// When the first of its unsettled messages was stored that a leader lacks because of disk
        /// damage. It waits until it is repaired or skipped, and so do those that must follow it.
        pub first_missing: Option<WallTime>,
        /// The bound that keeps it from beginning new messages in a shard.
        pub limit_reached: Option<crate::group::GroupLimit>,
    }
}

record! {
    /// Shards, groups and settings of one address.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AddressInfo {
        /// Name of the address.
        pub address: Address,
        /// Order of the address.
        pub order: Order,
        /// All settings with their current values. A wildcard has only those that it was given.
        pub settings: Settings,
        /// Shards that store the address.
        pub shards: Vec<ShardInfo>,
        /// Groups that consume from the address.
        pub groups: Vec<GroupInfo> [max GROUPS_PER_ADDRESS_MAX],
        /// Messages that are not due yet. They count for the shards, but for no group.
        pub delayed: u64,
        /// The settings that it would begin with now: by the wildcards above it, or for dead
        /// letters by their address.
        pub defaults: Settings,
        /// The groups that wildcards would give it now.
        pub default_groups: Vec<GroupName>,
    }
}
