//! The catalog watch: a client keeps a copy of the metadata below a wildcard, and uses it without a
//! request for as long as its lease lasts.
//!
//! A change counts everywhere once every lease from before it is released or has lapsed. The leader
//! of the cluster shard keeps the leases in memory.
//!
//! Source: "Leases: an efficient fault-tolerant mechanism for distributed file cache consistency",
//! Gray and Cheriton, 1989.

use std::time::Duration;

use swarmmq_codec::{record, variants};
use swarmmq_protocol::id::Address;

use crate::address::Metadata;

/// A watch covers only the metadata whose content begins with this byte.
pub const WATCHED_MARK: u8 = 1;

/// Length of a lease. A watcher that is frozen or cut off delays a change by this much.
pub const WATCH_LEASE: Duration = Duration::from_millis(1500);

record! {
    /// Tells two states of the watched metadata below a wildcard apart. Versions never return, so
    /// each change raises `latest` or lowers `count`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Edition {
        /// The highest [`Metadata::version`].
        pub latest: u64,
        /// Number of addresses with watched metadata.
        pub count: u64,
    }
}

impl Edition {
    /// The edition of the metadata with these versions.
    pub fn of(versions: impl IntoIterator<Item = u64>) -> Self {
        versions.into_iter().fold(Self::default(), |edition, version| Self {
            latest: edition.latest.max(version),
            count: edition.count + 1,
        })
    }
}

record! {
    /// One step of a watch. Each can be repeated. Refused with `version` before data format 4.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct WatchRequest {
        /// The wildcard, such as `celery.>`.
        pub wildcard: Address,
        /// What to do.
        pub step: WatchStep,
    }
    check |request| request.wildcard.is_wildcard();
}

variants! {
    /// What a watcher, or a client that has changed something, asks for.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum WatchStep {
        /// Returns what has changed, and takes a lease.
        Read {
            /// Id of the new lease: 64 random bits.
            lease: u64,
            /// What the watcher has.
            known: Edition,
        } = 1,
        /// Waits until a change outdates this lease, or until it lapses.
        AwaitChange(u64) = 2,
        /// The watcher no longer relies on this lease.
        Release(u64) = 3,
        /// Waits until the leases for this wildcard that are outdated now have ended.
        AwaitWatchers = 4,
    }
}

impl WatchStep {
    /// Whether the leader can hold its response for the length of a lease.
    pub fn waits(self) -> bool {
        matches!(self, Self::AwaitChange(_) | Self::AwaitWatchers)
    }
}

variants! {
    /// Response to a [`WatchRequest`].
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum WatchReply {
        /// For [`WatchStep::Read`]: the watcher's edition is the current one.
        Unchanged {
            /// Whether it has the lease. Without it, the response is good for one use.
            is_leased: bool,
        } = 1,
        /// For [`WatchStep::Read`]: it has another one.
        Changed {
            /// As above. A response that lacks some changes has no lease.
            is_leased: bool,
            /// The version of all watched metadata, so the watcher sees what was removed.
            versions: Vec<u64>,
            /// What is newer than [`Edition::latest`], oldest first, up to about 1 MiB.
            newer: Vec<(Address, Metadata)>,
        } = 2,
        /// For [`WatchStep::AwaitChange`]: release the lease.
        Outdated = 3,
        /// The lease, or all awaited ones, have ended.
        Ended = 4,
    }
}
