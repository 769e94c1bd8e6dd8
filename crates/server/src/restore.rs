//! Fills an empty data directory with a log from a backup, for the first node of a new cluster.
//!
//! The log gets its final name last. Until then the node refuses to start, so that it neither
//! serves a part of the backup nor creates an empty cluster instead.

use std::{
    fs,
    path::{Path, PathBuf},
};

use swarmmq_admin::group::size;
use swarmmq_catalog::replicas::replica_of;
use swarmmq_engine::node::log_id;
use swarmmq_protocol::{
    id::ClusterId,
    key_pair::PublicKey,
    mac::{BackupKey, MacKey},
};
use swarmmq_replica::{
    log::{self, Append},
    shard::backup::NewLog,
};

use crate::{
    NewCluster, SEGMENT_BYTES, StartError,
    clock::{self, PREDECESSOR_TIME_MAX},
    config::NodeConfig,
    disk::{AppendError, SegmentFiles},
    identity::{self, Identity, Lock, unwritable},
    keyring::NodeKeyring,
};

/// Name of the log while it is written.
const UNFINISHED: &str = "log.restoring";
/// Log for one message in addition to its sealed bytes, estimated: its record and its part of the
/// snapshot.
const MESSAGE_OVERHEAD_BYTES: u64 = 128;

/// What is restored.
#[derive(Clone, Copy, Debug)]
pub struct RestorePlan {
    /// Cluster that the backup was taken from.
    pub origin: ClusterId,
    /// The data format of the backup.
    pub format: u8,
    /// Its number of data shards.
    pub shard_count: u32,
    /// Let nodes join without a token, whatever the old cluster did.
    pub open_join: bool,
    /// The master key of the backup's roster, which must be that of the node.
    pub master: Option<PublicKey>,
    /// Number of messages.
    pub messages: u64,
    /// Sealed bytes of all messages.
    pub bytes: u64,
}

/// A data directory that is being restored.
#[derive(Debug)]
pub struct RestoredDisk {
    data: PathBuf,
    identity: Identity,
    files: SegmentFiles,
    _lock: Lock,
}

impl RestorePlan {
    /// The keys of backups that the node of this `node.toml` trusts.
    pub fn backup_keys(config_path: &Path) -> Result<Vec<MacKey>, StartError> {
        let config = crate::founder_config(config_path)?;
        let keys = NodeKeyring::load(&config.keyring, false)?.backup_key;
        Ok(keys.all().map(|key| BackupKey::of(key).mac_key()).collect())
    }

    /// Memory that the node of this `node.toml` has for its index, in bytes. Unless that sets a
    /// limit, the limits of this process count.
    pub fn index_bytes_max(config_path: &Path) -> Result<u64, StartError> {
        Ok(crate::founder_config(config_path)?.limits.index_bytes())
    }

    /// Checks whether the node of this `node.toml` can take the backup. Changes nothing.
    pub fn check(&self, config_path: &Path) -> Result<(), StartError> {
        let config = crate::founder_config(config_path)?;
        if let Some(first) = config.initial_nodes.first().filter(|first| **first != config.node) {
            return Err(StartError::config(
                format!(
                    "this is node {}, but only node {} restores; nothing was changed",
                    config.node.0, first.0
                ),
                "restore on that node; the others start with empty data directories and get their replicas from it",
            ));
        }
        refuse_data(&config.data)?;
        let own = NodeKeyring::load(&config.keyring, false)?.roster.first_master();
        if self.master.is_some_and(|master| master != own) {
            return Err(StartError::config(
                format!(
                    "the backup is from a cluster with other keys than {}, so clients could not decrypt its messages; nothing was changed",
                    config.keyring.display()
                ),
                "give the new cluster the keys of the old one: `swarmmq cluster prepare --keys-from DIR`",
            ));
        }
        Ok(())
    }

    /// Checks the node, locks its data directory, and removes what an interrupted restore has left.
    pub fn begin(&self, config_path: &Path) -> Result<RestoredDisk, StartError> {
        self.check(config_path)?;
        let NodeConfig { data, node, limits, .. } = NodeConfig::load(config_path)?;
        identity::make_directory(&data)?;
        let lock = identity::lock(&data, PREDECESSOR_TIME_MAX)?;
        // A node may have run since the first check.
        refuse_data(&data)?;
        let unfinished = data.join(UNFINISHED);
        empty(&data).map_err(|error| unwritable(&data, &error))?;
        let files = SegmentFiles::open(&unfinished, SEGMENT_BYTES)?;
        let needed = self.bytes
            + self.messages * MESSAGE_OVERHEAD_BYTES
            + limits.reserve_bytes(files.total_bytes());
        if files.free_bytes() < needed {
            return Err(StartError::local(
                format!(
                    "{} has {} free, and the restore needs {}",
                    data.display(),
                    size(files.free_bytes()),
                    size(needed)
                ),
                "free space or use a larger disk: the first node holds all shards until others have joined",
            ));
        }
        let cluster = self.origin.restored(u64::from_be_bytes(clock::random()));
        let plan = NewCluster { shard_count: self.shard_count, open_join: self.open_join };
        let mut identity = Identity::founder(cluster, node, plan);
        // The release before can then run it, as it could run the cluster of the backup.
        (identity.begun, identity.format) = (true, self.format);
        Ok(RestoredDisk { data, identity, files, _lock: lock })
    }
}

impl RestoredDisk {
    /// A log whose batches belong on this disk.
    pub fn new_log(&self) -> NewLog {
        let Identity { cluster, node, incarnation, .. } = self.identity;
        let config = log::Config {
            segment_bytes: SEGMENT_BYTES,
            log_id: log_id(cluster, node, incarnation),
        };
        NewLog::new(config, replica_of(node, incarnation))
    }

    /// Writes and syncs one batch.
    pub fn write(&mut self, append: &Append) -> Result<(), StartError> {
        let written = self.files.append(append);
        written.map_err(|(AppendError::Shortage(error) | AppendError::Failed(error))| {
            unwritable(&self.data, &error)
        })
    }

    /// Lets the node start with the log. Returns the id of the new cluster.
    pub fn finish(self) -> Result<ClusterId, StartError> {
        self.identity.write(&self.data)?;
        fs::rename(self.data.join(UNFINISHED), self.data.join("log"))
            .and_then(|()| identity::sync_directory(&self.data))
            .map_err(|error| unwritable(&self.data, &error))?;
        Ok(self.identity.cluster)
    }
}

/// Leaves an empty unfinished log, and no finished one. The caller has checked that it has no data.
fn empty(data: &Path) -> std::io::Result<()> {
    let (unfinished, finished) = (data.join(UNFINISHED), data.join("log"));
    fs::create_dir_all(&unfinished)?;
    unfinished.read_dir()?.try_for_each(|file| fs::remove_file(file?.path()))?;
    if finished.exists() {
        fs::remove_dir_all(finished)?;
    }
    identity::sync_directory(data)
}

fn refuse_data(data: &Path) -> Result<(), StartError> {
    // An interrupted restore may have stored its identity already.
    let is_interrupted = data.join(UNFINISHED).exists() && !data.join("log").exists();
    match Identity::load(data)? {
        Some(identity) if !is_interrupted => Err(StartError::local(
            format!(
                "{} is not empty: it belongs to cluster {}; nothing was changed",
                data.display(),
                identity.cluster
            ),
            "stop all nodes and move their data directories away; or restore one address into the running cluster with --address and --as",
        )),
        _ => identity::refuse_orphaned_log(data),
    }
}

/// Refuses a data directory with a part of a backup.
pub(crate) fn refuse_unfinished(data: &Path) -> Result<(), StartError> {
    if !data.join(UNFINISHED).exists() {
        return Ok(());
    }
    Err(StartError::local(
        format!("a restore into {} has not finished", data.display()),
        "wait for it, or run `swarmmq restore` again; to start without the backup, empty the directory",
    ))
}
