//! The identity of a disk: its cluster, node number and incarnation. Also creates and locks the
//! data directory.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use swarmmq_admin::format::{self, Formats};
use swarmmq_protocol::id::{ClusterId, NodeId};

use crate::{NewCluster, StartError, clock, disk::is_full};

const FILE: &str = "identity.toml";

/// Why a log cannot be used any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogFailure {
    /// It is missing, empty, or older than what other nodes know of it.
    Lost,
    /// Synced data is damaged or inconsistent.
    Corrupt,
}

/// The cluster and node that this disk belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    /// Incarnation of the disk.
    pub(crate) incarnation: u64,
    pub(crate) shard_count: u32,
    /// Whether `init` created the cluster on this disk. Only a founder starts shards with an empty
    /// log; all other disks join (safety rule 20).
    pub(crate) founder: bool,
    /// Number of starts in this incarnation.
    pub(crate) boot: u64,
    /// Whether anything was synced to the log in this incarnation. If so, an empty log means that
    /// it was lost.
    pub(crate) begun: bool,
    /// Whether the cluster was created for nodes to join without a token. Used once, by the
    /// founder.
    pub(crate) open_join: bool,
    /// Newest data format that may be on this disk. An older build does not start with it.
    pub(crate) format: u8,
    created_at_ms: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Written {
    version: u32,
    cluster: String,
    node: u16,
    incarnation: String,
    shard_count: u32,
    created_at_ms: u64,
    founder: bool,
    boot: u64,
    begun: bool,
    open_join: bool,
    format: u8,
}

/// What every build can read of an identity, whatever later ones add.
#[derive(Deserialize)]
struct Readable {
    format: u8,
}

/// A random incarnation for a new or emptied disk.
pub(crate) fn new_incarnation() -> u64 {
    u64::from_be_bytes(clock::random()) >> 16 | 1
}

impl Identity {
    /// Creates a new cluster and stores the identity, together with an empty log.
    pub(crate) fn make(data: &Path, node: NodeId, plan: NewCluster) -> Result<Self, StartError> {
        if data.join(FILE).exists() {
            return Err(StartError::local(
                format!("{} is already part of a cluster", data.display()),
                "run `swarmmq node --config FILE`; for a new cluster, use an empty data directory",
            ));
        }
        refuse_orphaned_log(data)?;
        let identity = Self::founder(ClusterId(u128::from_be_bytes(clock::random())), node, plan);
        identity.begin_log(data)?;
        identity.write(data)?;
        Ok(identity)
    }

    /// Identity of the first disk of a cluster. It is not stored yet.
    pub(crate) fn founder(cluster: ClusterId, node: NodeId, plan: NewCluster) -> Self {
        Self {
            cluster,
            node,
            incarnation: new_incarnation(),
            shard_count: plan.shard_count,
            founder: true,
            boot: 0,
            begun: false,
            open_join: plan.open_join,
            format: Formats::THIS_BUILD.newest,
            created_at_ms: clock::wall().0,
        }
    }

    /// Stores that this disk belongs to an existing cluster, together with an empty log.
    ///
    /// * `incarnation`: the one that the node used when it asked for the cluster.
    pub(crate) fn join(
        data: &Path,
        node: NodeId,
        incarnation: u64,
        cluster: ClusterId,
        shard_count: u32,
    ) -> Result<Self, StartError> {
        refuse_orphaned_log(data)?;
        let created_at_ms = clock::wall().0;
        let (founder, boot, begun, open_join, format) =
            (false, 0, false, false, Formats::THIS_BUILD.oldest);
        let identity = Self {
            cluster,
            node,
            incarnation,
            shard_count,
            founder,
            boot,
            begun,
            open_join,
            format,
            created_at_ms,
        };
        identity.begin_log(data)?;
        identity.write(data)?;
        Ok(identity)
    }

    /// Starts a new incarnation after the log became unusable. The disk can then only rejoin. The
    /// old log is kept in a directory beside it, named after `failure`.
    ///
    /// * `incarnation`: the new one.
    pub(crate) fn renew(
        &mut self,
        data: &Path,
        incarnation: u64,
        failure: LogFailure,
    ) -> Result<(), StartError> {
        let log = data.join("log");
        if log.exists() {
            let old_log = self.old_log_path(data, failure);
            fs::rename(&log, &old_log).map_err(|error| {
                StartError::local(
                    format!("cannot rename {}: {error}", log.display()),
                    "check the data directory and its disk",
                )
            })?;
        }
        self.incarnation = incarnation;
        (self.founder, self.boot, self.begun) = (false, 0, false);
        self.begin_log(data)?;
        self.write(data)
    }

    /// Directory that keeps the log of this incarnation after it became unusable.
    pub(crate) fn old_log_path(&self, data: &Path, failure: LogFailure) -> PathBuf {
        let name = match failure {
            LogFailure::Lost => "lost",
            LogFailure::Corrupt => "corrupt",
        };
        data.join(format!("log.{name}-{:016x}", self.incarnation))
    }

    /// Increments the boot number.
    pub(crate) fn count_boot(&mut self, data: &Path) -> Result<(), StartError> {
        self.boot += 1;
        self.write(data)
    }

    /// Records that the log contains data.
    pub(crate) fn set_begun(&mut self, data: &Path) -> Result<(), StartError> {
        self.begun = true;
        self.write(data)
    }

    /// Records that the disk may contain data of this format.
    pub(crate) fn set_format(&mut self, data: &Path, format: u8) -> Result<(), StartError> {
        if format <= self.format {
            return Ok(());
        }
        self.format = format;
        self.write(data)
    }

    /// Creates the first segment. This happens before the identity is stored, so that an identity
    /// without a log always means a lost disk.
    fn begin_log(&self, data: &Path) -> Result<(), StartError> {
        let log = data.join("log");
        let first = log.join(crate::disk::segment_name(1));
        fs::create_dir_all(&log)
            .and_then(|()| File::create(&first)?.sync_all())
            .and_then(|()| sync_directory(&log))
            .map_err(|error| unwritable(data, &error))
    }

    /// Replaces the identity file. The change is durable when this returns.
    pub(crate) fn write(&self, data: &Path) -> Result<(), StartError> {
        let written = Written {
            version: 1,
            cluster: self.cluster.to_string(),
            node: self.node.0,
            incarnation: format!("{:016x}", self.incarnation),
            shard_count: self.shard_count,
            created_at_ms: self.created_at_ms,
            founder: self.founder,
            boot: self.boot,
            begun: self.begun,
            open_join: self.open_join,
            format: self.format,
        };
        let text = toml::to_string(&written).expect("plain fields can be serialized");
        let path = data.join(FILE);
        let stored = match replace(&path, &text) {
            Err(error) if is_full(&error) && path.exists() => overwrite(&path, &text),
            replaced => replaced,
        };
        stored.and_then(|()| sync_directory(data)).map_err(|error| unwritable(data, &error))
    }

    /// Reads the identity. `None`: this disk has none yet.
    pub(crate) fn load(data: &Path) -> Result<Option<Self>, StartError> {
        let path = data.join(FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(StartError::local(
                    format!("cannot read {}: {error}", path.display()),
                    "check permissions and the disk",
                ));
            }
        };
        let broken = |what: String| {
            StartError::local(
                format!("{} is damaged: {what}", path.display()),
                "restore the file from a backup",
            )
        };
        check_format(data, &text)?;
        let written: Written =
            toml::from_str(&text).map_err(|error| broken(error.message().to_owned()))?;
        let cluster = u128::from_str_radix(&written.cluster, 16)
            .map_err(|error| broken(error.to_string()))?;
        let incarnation = u64::from_str_radix(&written.incarnation, 16)
            .map_err(|error| broken(error.to_string()))?;
        if written.version != 1 || written.shard_count == 0 {
            return Err(broken(format!(
                "version {} with {} shards",
                written.version, written.shard_count
            )));
        }
        Ok(Some(Self {
            cluster: ClusterId(cluster),
            node: NodeId(written.node),
            incarnation,
            shard_count: written.shard_count,
            founder: written.founder,
            boot: written.boot,
            open_join: written.open_join,
            format: written.format,
            begun: written.begun,
            created_at_ms: written.created_at_ms,
        }))
    }
}

/// Replaces a file by a rename, so that it has either its old or its new content.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

/// Replaces the content of a file within the block that it has, which works on a full disk.
///
/// An identity is shorter than a sector, and a disk writes a sector whole or not at all. Line feeds
/// cover the rest of a longer old text, so no truncation has to be durable with the write.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    let old_length = file.metadata()?.len() as usize;
    file.write_all_at(format!("{text:\n<old_length$}").as_bytes(), 0)?;
    file.sync_all()
}

/// Refuses a data directory whose `identity` names a format that this build does not read.
fn check_format(data: &Path, identity: &str) -> Result<(), StartError> {
    let Ok(Readable { format }) = toml::from_str(identity) else { return Ok(()) };
    let next = match format {
        _ if Formats::THIS_BUILD.include(format) => return Ok(()),
        ..format::FIRST => "export its messages as that page says, and use an empty data directory",
        _ if format < Formats::THIS_BUILD.oldest => "install the release in between first",
        _ => {
            "start the release that ran here last, or a newer one: `swarmmq upgrade finalize` ended the way back"
        }
    };
    let what = format!("{} {}; nothing was changed", data.display(), format::unreadable(format));
    Err(StartError::local(what, next))
}

/// Refuses a log without an identity: the data may still be needed.
pub(crate) fn refuse_orphaned_log(data: &Path) -> Result<(), StartError> {
    let log = data.join("log");
    if holds_bytes(&log) {
        return Err(StartError::local(
            format!("{} contains a log, but its identity.toml is missing", log.display()),
            "restore identity.toml from a backup, or use an empty data directory",
        ));
    }
    Ok(())
}

pub(crate) fn unwritable(data: &Path, error: &io::Error) -> StartError {
    StartError::local(
        format!("cannot write to {}: {error}", data.display()),
        "check the directory and its disk",
    )
    .caused_by(error)
}

/// Whether the log directory contains data. An interrupted `init` leaves only empty files.
fn holds_bytes(log: &Path) -> bool {
    let Ok(entries) = log.read_dir() else { return false };
    entries.flatten().any(|entry| entry.metadata().map_or(true, |metadata| metadata.len() > 0))
}

pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Creates the data directory durably, including missing parents.
pub(crate) fn make_directory(data: &Path) -> Result<(), StartError> {
    let missing: Vec<&Path> = data.ancestors().take_while(|path| !path.exists()).collect();
    fs::create_dir_all(data)
        .and_then(|()| {
            let parents = missing.iter().filter_map(|path| path.parent());
            parents
                .map(|path| if path.as_os_str().is_empty() { Path::new(".") } else { path })
                .try_for_each(sync_directory)
        })
        .map_err(|error| {
            StartError::local(
                format!("cannot use {}: {error}", data.display()),
                hint_for(&error, "check `node.data` and its permissions"),
            )
        })
}

/// The unit for systemd makes all but the default data directory read-only.
fn hint_for(error: &io::Error, otherwise: &'static str) -> &'static str {
    if error.kind() != io::ErrorKind::ReadOnlyFilesystem {
        return otherwise;
    }
    "check the mount; under systemd, create the directory and name it in `ReadWritePaths=` of swarmmq.service: docs/operate/install.md#another-data-directory"
}

/// Exclusive lock of the data directory. Released when dropped or when the process ends.
#[derive(Debug)]
pub(crate) struct Lock {
    _file: File,
}

/// Locks the data directory. The error names the process that still holds the lock after
/// `patience`.
pub(crate) fn lock(data: &Path, patience: Duration) -> Result<Lock, StartError> {
    // The lock is a change too. An identity that cannot be read is reported when it is loaded.
    if let Ok(identity) = fs::read_to_string(data.join(FILE)) {
        check_format(data, &identity)?;
    }
    let path = data.join("lock");
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(|error| {
            StartError::local(
                format!("cannot open {}: {error}", path.display()),
                hint_for(&error, "check permissions"),
            )
        })?;
    let is_held = |error: &fs::TryLockError| matches!(error, fs::TryLockError::WouldBlock);
    if let Err(error) = clock::retry_for(patience, is_held, || file.try_lock()) {
        if !is_held(&error) {
            return Err(StartError::local(
                format!("cannot lock {}: {error}", path.display()),
                "use a file system that supports locks",
            ));
        }
        let mut holder = String::new();
        let known = file.read_to_string(&mut holder).is_ok() && !holder.trim().is_empty();
        let who =
            if known { format!("process {}", holder.trim()) } else { "another process".to_owned() };
        return Err(StartError::local(
            format!("{} is locked by {who}", data.display()),
            "a data directory belongs to one process: stop the other one, or use another directory",
        ));
    }
    match file.set_len(0).and_then(|()| write!(file, "{}", std::process::id())) {
        // The process id is only for the error above, and a node must start on a full disk.
        Err(error) if !is_full(&error) => Err(StartError::local(
            format!("cannot write {}: {error}", path.display()),
            "check the disk",
        )),
        _ => Ok(Lock { _file: file }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_created_once_and_read_back() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Identity::load(dir.path()), Ok(None));
        let made = Identity::make(dir.path(), NodeId(3), NewCluster::default()).unwrap();
        assert_eq!((made.founder, made.boot, made.begun), (true, 0, false));
        assert_eq!(Identity::load(dir.path()), Ok(Some(made)));
        let again = Identity::make(dir.path(), NodeId(3), NewCluster::default()).unwrap_err();
        assert_eq!(again.exit_code(), 7);
        assert!(again.message().contains("already"), "{again}");
    }

    #[test]
    fn init_replaces_remains_of_an_interrupted_init_but_never_a_log() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        fs::create_dir(&log).unwrap();
        File::create(log.join(crate::disk::segment_name(1))).unwrap();
        fs::write(dir.path().join("identity.tmp"), "half").unwrap();
        Identity::make(dir.path(), NodeId(1), NewCluster::default()).unwrap();

        fs::remove_file(dir.path().join(FILE)).unwrap();
        fs::write(log.join(crate::disk::segment_name(1)), "records").unwrap();
        let error = Identity::make(dir.path(), NodeId(1), NewCluster::default()).unwrap_err();
        assert_eq!(error.exit_code(), 7);
        assert!(error.message().contains("identity.toml is missing"), "{error}");
    }

    #[test]
    fn a_damaged_identity_is_not_treated_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Identity::load(dir.path()), Ok(None));
        Identity::make(dir.path(), NodeId(1), NewCluster::default()).unwrap();
        fs::write(dir.path().join(FILE), "version = 1\ncluster = \"").unwrap();
        let error = Identity::load(dir.path()).unwrap_err();
        assert_eq!(error.exit_code(), 7);
        assert!(error.message().contains("damaged"), "{error}");
    }

    #[test]
    fn a_disk_of_a_newer_release_is_refused_with_the_way_out_whatever_that_release_added() {
        let dir = tempfile::tempdir().unwrap();
        let mut identity = Identity::make(dir.path(), NodeId(1), NewCluster::default()).unwrap();
        identity.set_format(dir.path(), Formats::THIS_BUILD.newest + 1).unwrap();
        let path = dir.path().join(FILE);
        let newer = fs::read_to_string(&path).unwrap() + "colour = \"red\"\n";
        fs::write(&path, &newer).unwrap();
        let error = Identity::load(dir.path()).unwrap_err();
        let format = format!("data format {}", Formats::THIS_BUILD.newest + 1);
        assert!(error.exit_code() == 7 && error.message().contains(&format), "{error}");
        assert!(error.hint().contains("a newer one"), "{}", error.hint());
        assert_eq!(fs::read_to_string(&path).unwrap(), newer);
    }

    #[test]
    fn starts_and_the_first_sync_are_recorded_and_nothing_else_changes() {
        let dir = tempfile::tempdir().unwrap();
        let mut identity = Identity::make(dir.path(), NodeId(1), NewCluster::default()).unwrap();
        let made = identity;
        identity.count_boot(dir.path()).unwrap();
        identity.count_boot(dir.path()).unwrap();
        identity.set_begun(dir.path()).unwrap();
        assert_eq!(identity, Identity { boot: 2, begun: true, ..made });
        assert_eq!(Identity::load(dir.path()), Ok(Some(identity)));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn starts_are_counted_without_space_for_another_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut identity = Identity::make(dir.path(), NodeId(1), NewCluster::default()).unwrap();
        std::os::unix::fs::symlink("/dev/full", dir.path().join("identity.tmp")).unwrap();
        // The text becomes shorter here, and longer at 10 and 100.
        identity.set_begun(dir.path()).unwrap();
        for boot in 1..=100 {
            assert_eq!(Identity::load(dir.path()), Ok(Some(identity)));
            identity.count_boot(dir.path()).unwrap();
            assert_eq!(Identity::load(dir.path()).unwrap().unwrap().boot, boot);
        }
        assert!(fs::metadata(dir.path().join(FILE)).unwrap().len() < 512, "one sector");
    }

    #[test]
    fn a_joining_disk_does_not_create_a_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let joined = Identity::join(dir.path(), NodeId(2), 77, ClusterId(5), 4).unwrap();
        assert_eq!((joined.founder, joined.boot, joined.begun), (false, 0, false));
        assert_eq!((joined.incarnation, joined.cluster, joined.shard_count), (77, ClusterId(5), 4));
        assert_eq!(Identity::load(dir.path()), Ok(Some(joined)));
        assert_eq!(
            Identity::make(dir.path(), NodeId(2), NewCluster::default()).unwrap_err().exit_code(),
            7
        );
    }

    #[test]
    fn a_new_incarnation_is_not_a_founder_and_keeps_the_old_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut identity = Identity::make(dir.path(), NodeId(1), NewCluster::default()).unwrap();
        identity.count_boot(dir.path()).unwrap();
        identity.set_begun(dir.path()).unwrap();
        let before = identity;
        fs::write(dir.path().join("log/note"), "left").unwrap();
        identity.renew(dir.path(), 99, LogFailure::Lost).unwrap();
        assert_eq!(identity.incarnation, 99);
        assert_eq!((identity.founder, identity.boot, identity.begun), (false, 0, false));
        assert_eq!((identity.cluster, identity.shard_count), (before.cluster, before.shard_count));
        assert_eq!(Identity::load(dir.path()), Ok(Some(identity)));
        let old_log = dir.path().join(format!("log.lost-{:016x}", before.incarnation));
        assert_eq!(fs::read(old_log.join("note")).unwrap(), b"left");
        assert!(dir.path().join("log").join(crate::disk::segment_name(1)).exists());
    }

    #[test]
    fn a_directory_is_created_with_its_parents() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("a/b/data");
        make_directory(&data).unwrap();
        make_directory(&data).unwrap();
        lock(&data, Duration::ZERO).unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        assert_eq!(make_directory(&dir.path().join("file/data")).unwrap_err().exit_code(), 7);
    }

    #[test]
    fn a_directory_is_locked_by_one_process_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let held = lock(dir.path(), Duration::ZERO).unwrap();
        let refused = lock(dir.path(), Duration::ZERO).unwrap_err();
        assert_eq!(refused.exit_code(), 7);
        assert!(refused.message().contains(&std::process::id().to_string()), "{refused}");
        drop(held);
        lock(dir.path(), Duration::ZERO).unwrap();
    }
}
