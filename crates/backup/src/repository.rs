//! The place where the backups of one cluster are stored.
//!
//! ```text
//! manifests/NUMBER.json       one for each backup, written last
//! shards/SHARD/NUMBER-HASH    states, entries and messages
//! tails/NUMBER-SEQUENCE       the seconds after the latest backup
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::{ObjectStore, ObjectStoreExt, PutMode, local::LocalFileSystem};
use swarmmq_protocol::{mac::MacKey, time::WallTime};

use crate::{
    Error, Manifest, bucket,
    manifest::{ShardFiles, StoredFile, hash},
    tail::Tail,
};

/// How far this machine's clock is believed beyond the time of the latest backup.
pub(crate) const CLOCK_LEAD_MAX: Duration = Duration::from_secs(60);
/// An empty object in a bucket, which shows whether the service refuses to replace it.
const PROBE: &str = "conditional-writes";
/// Memory that must stay free for the file or the batch that is being written.
const SPARE_BYTES: u64 = 32 << 20;
/// Memory for each message whose payload is copied, with the peaks of its lists, in bytes.
pub(crate) const MESSAGE_BYTES: u64 = 160;
/// Memory that decoding a state takes beside its bytes, as a multiple of their length.
pub(crate) const STATE_COPIES: u64 = 8;
/// The same for applying a file of entries.
pub(crate) const ENTRY_COPIES: u64 = 3;

/// A directory, or a prefix in a bucket.
#[derive(Debug)]
pub struct Repository {
    store: Box<dyn ObjectStore>,
    location: String,
    /// See [`Repository::trusting`].
    keys: Option<Vec<MacKey>>,
    free_memory: fn() -> Option<u64>,
    /// See [`Repository::probe_conditional_writes`].
    has_conditional_writes: bool,
    /// See [`Repository::with_tail`].
    pub(crate) tail: Option<Tail>,
    /// A backup that tails continue, and whose manifest is gone.
    pub(crate) lost: Option<u64>,
}

/// What [`Repository::prune`] removes.
#[derive(Debug)]
pub struct Pruned {
    /// Numbers of the backups.
    pub backups: Vec<u64>,
    /// Bytes in files that no remaining backup needs.
    pub bytes: u64,
}

impl Repository {
    /// * `location`: a directory, or `s3://BUCKET/PREFIX` with the usual `AWS_*` variables in the
    ///   environment.
    /// * `creates`: whether a missing directory is created.
    /// * `free_memory`: how many more bytes the process can take, if that is known.
    pub fn open(
        location: &str,
        creates: bool,
        free_memory: fn() -> Option<u64>,
    ) -> Result<Self, Error> {
        let store = match location.split_once("://") {
            None if location.starts_with("s3:") => Err("a bucket begins with s3://".to_owned()),
            None => open_directory(location, creates),
            Some(("s3", path)) => bucket::open(path),
            Some((scheme, _)) => Err(format!("{scheme}:// is not supported")),
        };
        let location = location.to_owned();
        match store {
            Ok(store) => Ok(Self {
                store,
                location,
                keys: None,
                free_memory,
                has_conditional_writes: true,
                tail: None,
                lost: None,
            }),
            Err(why) => Err(Error::Location { location, why }),
        }
    }

    /// From now on accepts only manifests that one of `keys` has made. With `None`, anyone who can
    /// write to the location decides what a restore brings back.
    #[must_use]
    pub fn trusting(self, keys: Option<Vec<MacKey>>) -> Self {
        Self { keys, ..self }
    }

    /// Refuses with [`Error::Memory`] unless the process can take `bytes` more (promise P10).
    pub fn check_memory(&self, bytes: u64) -> Result<(), Error> {
        let needed = bytes.saturating_add(SPARE_BYTES);
        match (self.free_memory)() {
            Some(free) if free < needed => Err(Error::Memory { needed, free }),
            _ => Ok(()),
        }
    }

    /// Whether manifests are authenticated.
    pub fn authenticates(&self) -> bool {
        self.keys.is_some()
    }

    /// Finds out whether the storage can refuse to replace a file. Some services ignore that
    /// condition, and some refuse every write that has it. Then a read comes before each such
    /// write, and of two backups at the same time one can replace the other.
    pub async fn probe_conditional_writes(&mut self) -> Result<bool, Error> {
        if !self.location.starts_with("s3://") {
            return Ok(true);
        }
        self.has_conditional_writes = match self.put_new(PROBE, Bytes::new()).await {
            Ok(false) => true,
            Ok(true) => !self.put_new(PROBE, Bytes::new()).await?,
            // If the condition was not the cause, this fails too.
            Err(_) => self.put_at(PROBE.to_owned(), Bytes::new()).await.map(|()| false)?,
        };
        Ok(self.has_conditional_writes)
    }

    /// Returns false if the file exists.
    pub(crate) async fn put_new(&self, path: &str, bytes: Bytes) -> Result<bool, Error> {
        if !self.has_conditional_writes {
            let is_new = !self.exists(path).await?;
            if is_new {
                self.put_at(path.to_owned(), bytes).await?;
            }
            return Ok(is_new);
        }
        match self.store.put_opts(&path.into(), bytes.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Names and lengths of the files in a directory.
    pub(crate) async fn list(&self, directory: &str) -> Result<BTreeMap<String, u64>, Error> {
        let files = self.store.list(Some(&directory.into()));
        Ok(files.map_ok(|file| (file.location.to_string(), file.size)).try_collect().await?)
    }

    pub(crate) async fn put_at(&self, path: String, bytes: Bytes) -> Result<(), Error> {
        Ok(self.store.put(&path.into(), bytes.into()).await.map(drop)?)
    }

    pub(crate) async fn exists(&self, path: &str) -> Result<bool, Error> {
        match self.store.head(&path.into()).await {
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            found => Ok(found.map(|_| true)?),
        }
    }

    /// Removes files with few requests. Another command may remove them too.
    pub(crate) async fn remove(&self, paths: Vec<String>) -> Result<(), Error> {
        let mut removed =
            self.store.delete_stream(stream::iter(paths).map(|it| Ok(it.into())).boxed());
        while let Some(result) = removed.next().await {
            if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                result?;
            }
        }
        Ok(())
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Option<Bytes>, Error> {
        if let Some(Tail { number, manifest, files, .. }) = &self.tail
            && let Some(bytes) =
                files.get(path).or((path == Manifest::path(*number)).then_some(manifest))
        {
            return Ok(Some(bytes.clone()));
        }
        match self.store.get(&path.into()).await {
            Ok(found) => Ok(Some(found.bytes().await?)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Numbers of all backups, ascending. [`Error::Empty`] if there is none.
    pub async fn numbers(&self) -> Result<Vec<u64>, Error> {
        let mut numbers = self.complete_numbers().await?;
        numbers.extend(self.tail.iter().map(|tail| tail.number).chain(self.lost));
        if numbers.is_empty() {
            return Err(Error::Empty(self.location.clone()));
        }
        Ok(numbers.into_iter().collect())
    }

    /// Numbers of the backups that need no tails.
    pub(crate) async fn complete_numbers(&self) -> Result<BTreeSet<u64>, Error> {
        let number = |path: &String| {
            let number = path.strip_prefix("manifests/")?.strip_suffix(".json")?.parse().ok()?;
            (*path == Manifest::path(number)).then_some(number)
        };
        Ok(self.list("manifests").await?.keys().filter_map(number).collect())
    }

    /// Reads and checks the manifest of a backup.
    pub async fn manifest(&self, number: u64) -> Result<Manifest, Error> {
        if self.lost == Some(number) {
            let what = "is missing, although tails continue it".into();
            return Err(Error::Damaged { file: Manifest::path(number), what });
        }
        let bytes = self.get(&Manifest::path(number)).await?.ok_or(Error::NoSuchBackup(number))?;
        Manifest::read(number, &bytes, self.keys.as_deref()).map_err(|error| match &self.tail {
            Some(tail) if tail.number == number => tail.blame(error),
            _ => error,
        })
    }

    /// What a manifest claims, also a forged one.
    pub(crate) async fn unauthenticated_manifest(&self, number: u64) -> Result<Manifest, Error> {
        let bytes = self.get(&Manifest::path(number)).await?.ok_or(Error::NoSuchBackup(number))?;
        Manifest::read(number, &bytes, None)
    }

    /// `None`: it is missing, damaged or made with another key.
    pub(crate) async fn usable_manifest(&self, number: u64) -> Result<Option<Manifest>, Error> {
        match self.manifest(number).await {
            Err(Error::NoSuchBackup(_) | Error::Damaged { .. } | Error::OtherKey(_)) => Ok(None),
            manifest => manifest.map(Some),
        }
    }

    /// Checks that `manifest` belongs behind the one before it, if that is usable.
    pub async fn check_place(&self, manifest: &Manifest) -> Result<(), Error> {
        let earlier = self.usable_manifest(manifest.number.saturating_sub(1)).await?;
        earlier.map_or(Ok(()), |earlier| manifest.check_follows(&earlier))
    }

    /// Position of the backup that has `time`, among these whose times need not rise: the first one
    /// that ends after it for good, or a later one that takes that end back. Reads the manifests
    /// since then. `None`: the latest one ends before it.
    pub(crate) async fn locate(
        &self,
        numbers: &[u64],
        time: WallTime,
    ) -> Result<Option<usize>, Error> {
        let mut since = Vec::new();
        for (position, number) in numbers.iter().enumerate().rev() {
            let Some(manifest) = self.usable_manifest(*number).await? else { continue };
            if manifest.time() < time {
                break;
            }
            since.push((position, manifest.lowest_time(), manifest.time()));
        }
        let found = since.into_iter().rev().reduce(
            |found @ (_, _, end), later @ (_, lowest, _)| {
                if lowest < end { later } else { found }
            },
        );
        Ok(found.map(|(position, ..)| position))
    }

    /// How many of the first backups are older than `time`. One that is dated after `latest` is as
    /// old as the next one. One that follows a recent backup is recent, whatever its date.
    async fn count_older(
        &self,
        numbers: &[u64],
        time: WallTime,
        latest: WallTime,
    ) -> Result<usize, Error> {
        let mut older = 0;
        for (position, number) in numbers.iter().enumerate() {
            match self.usable_manifest(*number).await?.map(|manifest| manifest.time()) {
                Some(end) if end < time => older = position + 1,
                Some(end) if end <= latest => break,
                _ => {}
            }
        }
        Ok(older)
    }

    /// Completes a backup whose files are all stored.
    pub(crate) async fn put_manifest(&self, number: u64, bytes: Vec<u8>) -> Result<(), Error> {
        let (path, bytes) = (Manifest::path(number), Bytes::from(bytes));
        let later = self.tails_where(|backup| backup > number).await?;
        // The reads notice most races on a service that ignores the condition of the write.
        if self.exists(&path).await? {
            return Err(Error::Concurrent(number));
        }
        // They are older than this manifest, so they continue one that was lost.
        self.remove(later).await?;
        let is_ours = self.put_new(&path, bytes.clone()).await?
            && self.get(&path).await?.is_some_and(|stored| stored == bytes);
        if is_ours { self.remove_tails(number).await } else { Err(Error::Concurrent(number)) }
    }

    /// Stores a file durably and adds it to `shard`.
    pub(crate) async fn put(
        &self,
        shard: &mut ShardFiles,
        number: u32,
        bytes: Vec<u8>,
    ) -> Result<(), Error> {
        shard.add_file(number, StoredFile::of(&bytes));
        self.put_at(shard.path(number), bytes.into()).await
    }

    /// Reads a file if there is memory for it, and for so many `copies` of it.
    pub(crate) async fn file_with_copies(
        &self,
        shard: &ShardFiles,
        number: u32,
        copies: u64,
    ) -> Result<Bytes, Error> {
        let bytes = shard.files.get(&number).map_or(0, |file| file.bytes);
        self.check_memory(bytes.saturating_mul(1 + copies))?;
        self.file(shard, number).await
    }

    /// Reads a file and checks its hash.
    pub(crate) async fn file(&self, shard: &ShardFiles, number: u32) -> Result<Bytes, Error> {
        let stored = shard
            .files
            .get(&number)
            .ok_or_else(|| shard.damaged(number, "is not in the manifest"))?;
        let path = shard.path(number);
        let bytes = self.get(&path).await?.ok_or_else(|| match &self.tail {
            Some(tail) if tail.lacks(&path) => tail.damage(),
            _ => shard.damaged(number, "is missing"),
        })?;
        if hash(&bytes) != stored.sha256 {
            return Err(shard.damaged(number, "has a wrong checksum"));
        }
        Ok(bytes)
    }

    /// Checks that all files of `shard` exist with their lengths, without reading them.
    pub(crate) async fn check_lengths(&self, shard: &ShardFiles) -> Result<(), Error> {
        let found = self.list(&shard.directory()).await?;
        shard.files.iter().try_for_each(|(number, file)| match found.get(&shard.path(*number)) {
            None => Err(shard.damaged(*number, "is missing")),
            Some(bytes) if *bytes != file.bytes => {
                Err(shard.damaged(*number, "has a wrong length"))
            }
            Some(_) => Ok(()),
        })
    }

    /// Removes the backups that are older than `keep`, and the files that no other backup needs.
    /// The latest backup always stays, and must be intact. Safe while a backup is created.
    ///
    /// * `now`: this machine's clock. It may be wrong, so it is limited by the latest backup.
    pub async fn prune(
        &self,
        now: WallTime,
        keep: Duration,
        is_dry_run: bool,
    ) -> Result<Pruned, Error> {
        assert!(self.tail.is_none(), "the numbers of its open files are still to be used");
        let mut backups = self.numbers().await?;
        let last = backups.len() - 1;
        let latest = self.manifest(backups[last]).await?;
        let now = now.min(WallTime(latest.confirmed_ms).plus(CLOCK_LEAD_MAX));
        let time = WallTime(now.0.saturating_sub(keep.as_millis() as u64));
        let older = self.count_older(&backups, time, latest.time()).await?.min(last);
        if older > 0 {
            self.verify(&latest, &mut BTreeSet::new()).await?;
        }
        let mut needed = BTreeSet::new();
        for number in backups.split_off(older) {
            let shards = match self.manifest(number).await {
                // Its files cannot be restored without it.
                Err(Error::Damaged { .. }) if number != latest.number => continue,
                manifest => manifest?.shards,
            };
            needed.extend(
                shards.iter().flat_map(|shard| shard.files.keys().map(|file| shard.path(*file))),
            );
        }
        let mut unneeded = BTreeMap::new();
        for shard in &latest.shards {
            // A backup in progress has written the files with higher numbers.
            let is_old =
                |path: &str| file_number(path).is_some_and(|number| number < shard.next_file);
            let files = self.list(&shard.directory()).await?.into_iter();
            unneeded.extend(files.filter(|(path, _)| is_old(path) && !needed.contains(path)));
        }
        let bytes = unneeded.values().sum();
        // Manifests go first, so that an interruption leaves no backup without its files.
        let paths =
            backups.iter().map(|number| Manifest::path(*number)).chain(unneeded.into_keys());
        for path in paths.filter(|_| !is_dry_run) {
            self.store.delete(&path.into()).await?;
        }
        Ok(Pruned { backups, bytes })
    }
}

fn file_number(path: &str) -> Option<u32> {
    let (number, hash) = path.rsplit_once('/')?.1.split_once('-')?;
    number.parse().ok().filter(|_| hash.len() == 16 && u64::from_str_radix(hash, 16).is_ok())
}

fn open_directory(path: &str, creates: bool) -> Result<Box<dyn ObjectStore>, String> {
    if creates {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(|error| error.to_string())?;
    }
    std::fs::read_dir(path).map_err(|error| error.to_string())?;
    let store = LocalFileSystem::new_with_prefix(path).map_err(|error| error.to_string())?;
    Ok(Box::new(store.with_fsync(true)))
}
