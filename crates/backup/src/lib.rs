//! Backups of a running cluster, in a directory or in object storage.
//!
//! A [`Repository`] holds the backups of one cluster. Its files never change, and a backup exists
//! from the moment at which its [`Manifest`] does. So an interrupted command harms nothing.
//! Messages stay encrypted, and manifests are authenticated.
//! Reasons: docs/decisions/0025-backups.md.

mod bucket;
mod create;
mod deletion;
mod expectation;
mod follow;
mod manifest;
mod repository;
mod restore;
mod shard_copy;
mod tail;
mod timeline;
mod timeouts;

use swarmmq_admin::group::size;
use swarmmq_protocol::{id::ShardId, time::WallTime};

pub use self::{
    create::{Options, create},
    deletion::Undone,
    expectation::{announce, report_nothing_saved},
    follow::{News, follow},
    manifest::Manifest,
    repository::{Pruned, Repository},
    restore::{Gap, Payloads, RestorePoint},
};
pub use swarmmq_replica::shard::backup::CopyError;

/// Why a command failed. Complete backups and the cluster are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The location is neither a directory nor a bucket.
    #[error("cannot use {location}: {why}")]
    Location {
        /// As the user gave it.
        location: String,
        /// What is wrong with it.
        why: String,
    },
    /// Reading or writing failed. Blame: disk, network or credentials.
    #[error("the storage of the backups failed: {0}")]
    Storage(#[from] object_store::Error),
    /// The next step does not fit the memory of this process, and was not begun.
    #[error("the next step needs {} of memory, {} more than this process has left", size(*.needed), size(.needed - .free))]
    Memory {
        /// Bytes that the step may take.
        needed: u64,
        /// Bytes that the process can still take.
        free: u64,
    },
    /// The location has no manifest.
    #[error("{0} has no complete backup")]
    Empty(String),
    /// The location has no manifest with this number.
    #[error("there is no backup {0}")]
    NoSuchBackup(u64),
    /// A file is missing or has another content than when it was written.
    #[error("the backup is damaged: {file} {what}")]
    Damaged {
        /// Path below the location.
        file: String,
        /// Continues a sentence about the file.
        what: String,
    },
    /// The manifest with this number names a key that was not given.
    #[error(
        "backup {0} cannot be authenticated: it is from a cluster with other keys, or from before the backup key was replaced, or forged"
    )]
    OtherKey(u64),
    /// The backup has this data format, which this build does not read.
    #[error("the backup {}", swarmmq_admin::format::unreadable(*.0))]
    Format(u8),
    /// The location belongs to the cluster with this id.
    #[error("the location has backups of another cluster, {0}")]
    OtherCluster(String),
    /// Another command has completed the backup with this number first.
    #[error("another command has written backup {0} in the meantime")]
    Concurrent(u64),
    /// Another command follows the cluster into this location.
    #[error("another `backup create --follow` writes to this location")]
    Followed,
    /// The cluster has got shards that this backup lacks. It was not completed.
    #[error("shards were added during the backup, so it was not completed")]
    ShardsAdded,
    /// The backup ends too early.
    #[error("the backup ends before the requested time")]
    TooLate {
        /// The requested time.
        time: WallTime,
        /// The time of the backup.
        end: WallTime,
    },
    /// The stamps skip the requested time, and go on at this one, which is still to come. So the
    /// clocks were ahead, and no backup has their correction.
    #[error("the backups skip the requested time: the clocks of the cluster were ahead")]
    Skipped(WallTime),
    /// No entry in the backups deletes messages of the address.
    #[error("the log in the backups has no purge or removal that deleted messages of this address")]
    NoDeletion,
    /// The backups have nothing from the requested time. The first one is from this time.
    #[error("the backups have nothing from the requested time")]
    TooEarly(WallTime),
    /// The leader of a shard did not respond, or refused.
    #[error("cannot copy {name}: {1}", name = shard_name(*.0))]
    Cluster(ShardId, swarmmq_client::Error),
    /// The leader of a shard sent wrong bytes. Blame: its disk.
    #[error("cannot copy {name} from its leader: {1}", name = shard_name(*.0))]
    Leader(ShardId, CopyError),
}

fn shard_name(shard: ShardId) -> String {
    if shard == ShardId::CLUSTER {
        "the cluster shard".to_owned()
    } else {
        format!("shard {}", shard.0)
    }
}
