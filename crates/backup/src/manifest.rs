//! The manifest: a JSON file that names everything that belongs to one backup.

use std::collections::{BTreeMap, BTreeSet};

use base16ct::lower::encode_string as hex;
use ring::digest;
use serde::{Deserialize, Serialize};
use swarmmq_admin::format::Formats;
use swarmmq_protocol::{
    id::{ClusterId, ShardId},
    limits::SHARDS_MAX,
    mac::{MacKey, sha256},
    time::WallTime,
};
use swarmmq_replica::shard::backup::TimeStep;

use crate::Error;

/// One backup. It shares files with earlier ones, but needs no other manifest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// Counts the backups of a repository, from 1.
    pub number: u64,
    /// Id of the cluster, 32 hex digits.
    pub cluster: String,
    /// The time that it restores by default, in milliseconds since 1970.
    pub time_ms: u64,
    /// The part of that time that the cluster did not doubt: `prune` counts ages from it.
    pub(crate) confirmed_ms: u64,
    /// Digest of the manifest before this one. `None`: there was no readable one.
    pub(crate) previous: Option<String>,
    /// SHA-256 of this manifest, once it is read.
    #[serde(skip)]
    pub(crate) digest: String,
    /// Stored messages when the shards were copied.
    pub messages: u64,
    /// Sealed bytes of these messages.
    pub bytes: u64,
    /// Bytes in the files that this backup added.
    pub added_bytes: u64,
    /// The data shards in order, then the cluster shard.
    pub(crate) shards: Vec<ShardFiles>,
}

/// What a backup has of one shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ShardFiles {
    pub(crate) shard: u32,
    /// Oldest first. The first one is the last one of the previous backup, continued.
    pub(crate) periods: Vec<Period>,
    /// All files that the periods need, by number.
    pub(crate) files: BTreeMap<u32, StoredFile>,
    /// Later backups number their files from here.
    pub(crate) next_file: u32,
}

/// A state with the stamp `from_ms`, and the entries after it. The last has the stamp `until_ms`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Period {
    pub(crate) from_ms: u64,
    pub(crate) until_ms: u64,
    /// Whether the entries of the period before lead to this state.
    pub(crate) continues: bool,
    /// Where its time did not simply pass, in the order of the log.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) steps: Vec<Step>,
    /// Number of the state file.
    pub(crate) state: u32,
    /// Files with the messages of that state.
    pub(crate) payloads: Vec<u32>,
    /// Files of entries, in order.
    pub(crate) entries: Vec<u32>,
}

/// See [`TimeStep`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) index: u64,
    pub(crate) from_ms: u64,
    pub(crate) to_ms: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredFile {
    pub(crate) bytes: u64,
    pub(crate) sha256: String,
}

impl StoredFile {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self { bytes: bytes.len() as u64, sha256: hash(bytes) }
    }
}

/// The hash of a file that is listed again and again while it grows.
pub(crate) struct RunningHash {
    file: u32,
    length: usize,
    context: digest::Context,
}

impl RunningHash {
    pub(crate) fn new(file: u32) -> Self {
        Self { file, length: 0, context: digest::Context::new(&digest::SHA256) }
    }

    /// Like [`StoredFile::of`], but reads only what the file has gained since the last call.
    pub(crate) fn update(&mut self, file: u32, bytes: &[u8]) -> StoredFile {
        if file != self.file {
            *self = Self::new(file);
        }
        self.context.update(&bytes[self.length..]);
        self.length = bytes.len();
        StoredFile {
            bytes: bytes.len() as u64,
            sha256: hex(self.context.clone().finish().as_ref()),
        }
    }
}

/// Content of a manifest file. Every build can read these fields.
#[derive(Serialize, Deserialize)]
struct Envelope {
    format: u8,
    /// Of `backup` as compact JSON with sorted keys.
    sha256: String,
    /// Fingerprint of the key of `mac`.
    key: u32,
    /// HMAC-SHA256 of `format` and `sha256`. It covers all files: `backup` has their hashes.
    mac: String,
    backup: serde_json::Value,
}

const MAC_LABEL: &[u8] = b"swarmmq/manifest/v1";

fn is_mac(key: &MacKey, format: u8, sha256: &str, mac: &str) -> bool {
    base16ct::lower::decode_vec(mac).is_ok_and(|bytes| {
        bytes.len() == 32 && key.verify(&[MAC_LABEL, &[format], sha256.as_bytes()], &bytes)
    })
}

pub(crate) fn hash(bytes: &[u8]) -> String {
    hex(&sha256(&[bytes]))
}

impl Manifest {
    pub(crate) fn path(number: u64) -> String {
        format!("manifests/{number:08}.json")
    }

    /// * `format`: newest data format in the files of the backup. The release before must read a
    ///   backup until its upgrade is finalized, whichever build has made it.
    pub(crate) fn to_bytes(&self, key: &MacKey, format: u8) -> Vec<u8> {
        let backup = serde_json::to_value(self).expect("plain fields can be serialized");
        let sha256 = hash(backup.to_string().as_bytes());
        let mac = hex(&key.sign(&[MAC_LABEL, &[format], sha256.as_bytes()]));
        serde_json::to_vec(&Envelope { format, sha256, key: key.fingerprint(), mac, backup })
            .expect("plain fields can be serialized")
    }

    /// * `keys`: one of them must have made it. `None`: it is not authenticated.
    pub(crate) fn read(number: u64, bytes: &[u8], keys: Option<&[MacKey]>) -> Result<Self, Error> {
        let damaged =
            |what: &str| Error::Damaged { file: Self::path(number), what: what.to_owned() };
        let unreadable = |error| damaged(&format!("is no manifest: {error}"));
        let Envelope { format, sha256, key, mac, backup } =
            serde_json::from_slice(bytes).map_err(unreadable)?;
        if !Formats::THIS_BUILD.include(format) {
            return Err(Error::Format(format));
        }
        if hash(backup.to_string().as_bytes()) != sha256 {
            return Err(damaged("has a wrong checksum"));
        }
        if let Some(keys) = keys {
            let key = keys.iter().find(|known| known.fingerprint() == key);
            if !is_mac(key.ok_or(Error::OtherKey(number))?, format, &sha256, &mac) {
                return Err(damaged("was changed by somebody without the key"));
            }
        }
        let manifest =
            Self { digest: sha256, ..serde_json::from_value(backup).map_err(unreadable)? };
        let is_valid = manifest.number == number
            && u128::from_str_radix(&manifest.cluster, 16).is_ok()
            && (2..=SHARDS_MAX as usize + 1).contains(&manifest.shards.len())
            && manifest.shards.iter().map(ShardFiles::id).eq(shard_ids(manifest.shard_count()))
            && manifest.shards.iter().all(|shard| !shard.periods.is_empty());
        if is_valid { Ok(manifest) } else { Err(damaged("was renamed, or contradicts itself")) }
    }

    /// Checks that this backup was made right after `earlier`, in the same location.
    pub(crate) fn check_follows(&self, earlier: &Self) -> Result<(), Error> {
        let what = if self.cluster != earlier.cluster {
            format!("is from another cluster than backup {}", earlier.number)
        } else if self.previous.as_ref().is_some_and(|digest| *digest != earlier.digest) {
            format!("does not follow backup {}: one of them was replaced", earlier.number)
        } else {
            return Ok(());
        };
        Err(Error::Damaged { file: Self::path(self.number), what })
    }

    /// Id of the cluster.
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId(u128::from_str_radix(&self.cluster, 16).expect("checked when it was read"))
    }

    /// Number of data shards.
    pub fn shard_count(&self) -> u32 {
        self.shards.len() as u32 - 1
    }

    /// The time that it restores by default.
    pub fn time(&self) -> WallTime {
        WallTime(self.time_ms)
    }

    /// Every moment from this one to [`Manifest::time`] is restored exactly, in all shards.
    pub fn exact_from(&self) -> WallTime {
        self.shards.iter().filter_map(ShardFiles::exact_from).max().unwrap_or(self.time())
    }

    /// Whether the nodes no longer had all the log since the backup before it.
    pub fn lacks_log(&self) -> bool {
        let mut later = self.shards.iter().flat_map(|shard| shard.periods.iter().skip(1));
        later.any(|period| !period.continues)
    }

    /// Its time, or a lower one to which a shard was set back since the backup before it.
    pub(crate) fn lowest_time(&self) -> WallTime {
        let set_back = self.shards.iter().filter_map(|shard| shard.set_back_after(0, 0));
        set_back.fold(self.time(), WallTime::min)
    }
}

/// The cluster shard is last: its copy then knows all addresses that the others have.
pub(crate) fn shard_ids(shard_count: u32) -> impl Iterator<Item = ShardId> {
    (0..shard_count).map(ShardId).chain([ShardId::CLUSTER])
}

impl ShardFiles {
    pub(crate) fn empty(shard: ShardId) -> Self {
        Self { shard: shard.0, periods: Vec::new(), files: BTreeMap::new(), next_file: 1 }
    }

    pub(crate) fn id(&self) -> ShardId {
        ShardId(self.shard)
    }

    pub(crate) fn directory(&self) -> String {
        match self.id() {
            ShardId::CLUSTER => "shards/cluster".to_owned(),
            ShardId(number) => format!("shards/{number}"),
        }
    }

    /// The name contains a part of the hash, so that commands that run at the same time cannot
    /// replace each other's files.
    pub(crate) fn path(&self, number: u32) -> String {
        let hash = self.files.get(&number).map_or("", |file| &file.sha256);
        format!("{}/{number:08}-{hash:.16}", self.directory())
    }

    /// Lists a file.
    pub(crate) fn add_file(&mut self, number: u32, file: StoredFile) {
        self.files.insert(number, file);
        self.next_file = number + 1;
    }

    /// Whether the listed file has these bytes.
    pub(crate) fn has_file(&self, number: u32, bytes: &[u8]) -> bool {
        self.files.get(&number).is_some_and(|file| file.sha256 == hash(bytes))
    }

    /// Continues the last period with a file of entries, the last of which has the stamp `until`.
    pub(crate) fn add_entries(&mut self, number: u32, steps: &[TimeStep], until: WallTime) {
        let period = self.periods.last_mut().expect("entries follow a state");
        period.entries.push(number);
        period.until_ms = until.0;
        let step = |it: &TimeStep| Step { index: it.index, from_ms: it.from.0, to_ms: it.to.0 };
        period.steps.extend(steps.iter().map(step));
    }

    pub(crate) fn damaged(&self, number: u32, what: impl Into<String>) -> Error {
        Error::Damaged { file: self.path(number), what: what.into() }
    }

    /// Keeps this many periods, the latest ones, and the files that they need.
    pub(crate) fn keep_last(&mut self, periods: usize) {
        self.periods.drain(..self.periods.len().saturating_sub(periods));
        let needed = self
            .periods
            .iter()
            .flat_map(|of| of.payloads.iter().chain(&of.entries).chain([&of.state]));
        let needed: BTreeSet<&u32> = needed.collect();
        self.files.retain(|number, _| needed.contains(number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_hash_reads_each_byte_of_a_file_once() {
        let mut running = RunningHash::new(1);
        assert_eq!(running.update(1, b"first").sha256, hash(b"first"));
        let grown = running.update(1, b"????? second");
        assert_eq!((grown.bytes, grown.sha256), (12, hash(b"first second")));
        assert_eq!(running.update(2, b"next").sha256, hash(b"next"));
    }
}
