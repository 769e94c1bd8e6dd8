//! Reads a backup: rebuilds its shards as of a time, verifies them, and writes them as a new log.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
};

use bytes::Bytes;
use swarmmq_engine::{
    log::Append,
    shard::backup::{
        CopyError, DELETION_SPREAD, Deleted, Deletion, Image, NewLog, Payload, prepare_cluster,
        restored,
    },
};
use swarmmq_protocol::{
    admin::{Order, Settings},
    history::DeletionCause,
    id::{Address, GroupName, ShardId},
    time::WallTime,
};

use crate::{
    Error, Manifest, Repository,
    manifest::{Period, ShardFiles},
};

/// Bytes of the new log in one write.
const BATCH_BYTES: usize = 8 << 20;
/// Files that stay in memory while messages are read.
const CACHED_FILES: usize = 4;

/// Shards whose entries up to the requested time are not in the backups.
#[derive(Debug, Default)]
pub struct Gap {
    /// Number of such shards, the cluster shard included.
    pub shards: u32,
    /// Upper limit for messages that are missing, because they were settled or deleted before a
    /// backup saw them.
    pub missing_max: u64,
}

/// The deletion that [`Repository::before_deletion`] has found.
#[derive(Clone, Copy, Debug)]
pub struct Undone {
    /// The kind of command.
    pub cause: DeletionCause,
    /// Stamp of its last part.
    pub time: WallTime,
    /// No part of it has a later stamp.
    ended_by: WallTime,
}

impl Undone {
    /// Whether a deletion with the stamp `time` is another and later one.
    pub fn precedes(&self, cause: DeletionCause, time: WallTime) -> bool {
        time > if cause == self.cause { self.ended_by } else { self.time }
    }
}

/// All shards of a backup as of one time.
#[derive(Debug)]
pub struct RestorePoint<'a> {
    repository: &'a Repository,
    /// The backup that has this time.
    pub manifest: Manifest,
    /// Entries that were stamped later are left out.
    pub time: WallTime,
    /// Empty if the result is exact.
    pub gap: Gap,
    /// The deletion whose messages these are. `None`: the point was chosen by time.
    pub undone: Option<Undone>,
    /// In the order of the manifest.
    images: Vec<Image>,
}

/// The latest deletion in one shard.
struct Part {
    /// Of the shard in a manifest.
    position: usize,
    shard: ShardFiles,
    deleted: Deleted,
    /// See [`Deletion::idle`].
    idle: Vec<(DeletionCause, WallTime)>,
}

impl Repository {
    /// The state of `period` after its entries up to `until`.
    pub(crate) async fn replay(
        &self,
        shard: &ShardFiles,
        period: &Period,
        until: WallTime,
        mut deletion: Option<&mut Deletion<'_>>,
    ) -> Result<Image, Error> {
        let state = self.file(shard, period.state).await?;
        let mut image = Image::read(&state).map_err(unusable(shard, period.state))?;
        let mut through = 0;
        // The time may have been set back, and then the last entry up to `until` counts.
        if until.0 < u64::MAX && shard.periods[1..].iter().any(|it| !it.continues) {
            for number in period.entries.iter().copied() {
                let last = Image::last_index_until(&self.file(shard, number).await?, until);
                through = through.max(last.map_err(unusable(shard, number))?);
            }
        }
        for number in period.entries.iter().copied() {
            if !image
                .replay(
                    number,
                    &self.file(shard, number).await?,
                    (until, through),
                    deletion.as_deref_mut(),
                )
                .map_err(unusable(shard, number))?
            {
                break;
            }
        }
        Ok(image)
    }

    /// Rebuilds all shards in memory, without the bytes of their messages.
    ///
    /// * `number`: the backup to use. Default: the first one that has `time`, or the latest.
    /// * `time`: default: that of the backup.
    pub async fn restore_point(
        &self,
        number: Option<u64>,
        time: Option<WallTime>,
    ) -> Result<RestorePoint<'_>, Error> {
        let manifest = self.choose(number, time).await?;
        let time = time.unwrap_or(manifest.time());
        let (mut gap, mut images) = (Gap::default(), Vec::new());
        for shard in &manifest.shards {
            images.push(self.image_at(shard, time, &mut gap).await?);
        }
        let is_before = manifest.shards.iter().all(|shard| time.0 < shard.periods[0].from_ms);
        let point = RestorePoint { repository: self, manifest, time, gap, undone: None, images };
        if is_before && point.size().0 == 0 {
            return Err(Error::TooEarly(point.manifest.time()));
        }
        Ok(point)
    }

    /// The messages that the latest deletion up to `until` has taken from `address`, exact to the
    /// event. Reads the entries of all backups since then. Other addresses are incomplete.
    pub async fn before_deletion(
        &self,
        address: &Address,
        until: WallTime,
    ) -> Result<RestorePoint<'_>, Error> {
        let mut parts = self.latest_deletions(address, until).await?;
        parts.sort_by_key(|part| Reverse(part.deleted.until));
        let latest = &parts.first().ok_or(Error::NoDeletion)?.deleted;
        let (cause, end, mut first) = (latest.cause, latest.until, latest.from);
        parts.retain(|Part { deleted, idle, .. }| {
            // If the latest command found nothing in this shard, `deleted` is of an earlier one.
            let is_nearer = |(of, time): &(DeletionCause, WallTime)| {
                *of == cause
                    && *time > deleted.until
                    && time.0.abs_diff(end.0) < end.0 - deleted.until.0
            };
            let belongs = deleted.cause == cause
                && first.since(deleted.until) <= DELETION_SPREAD
                && !idle.iter().any(is_nearer);
            first = if belongs { first.min(deleted.from) } else { first };
            belongs
        });
        // For shards whose entries of that moment are missing.
        let mut point = self.restore_point(None, Some(WallTime(first.0.saturating_sub(1)))).await?;
        if point.gap.shards == 0 {
            point.images.iter_mut().for_each(|image| image.omit(address));
        }
        for Part { position, shard, deleted, .. } in parts {
            (point.images[position], point.manifest.shards[position]) = (deleted.image, shard);
        }
        let spread_end = WallTime(end.0.saturating_add(DELETION_SPREAD.as_millis() as u64));
        let ended_by = spread_end.min(self.choose(None, None).await?.time());
        point.undone = Some(Undone { cause, time: end, ended_by });
        Ok(point)
    }

    /// The latest deletion of each shard, except those that are long before the latest of all.
    async fn latest_deletions(
        &self,
        address: &Address,
        until: WallTime,
    ) -> Result<Vec<Part>, Error> {
        let mut parts: Vec<Part> = Vec::new();
        let mut idle: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for number in self.numbers().await?.into_iter().rev() {
            let manifest = self.manifest(number).await?;
            let latest = parts.iter().map(|part| part.deleted.from).max();
            if latest.is_some_and(|latest| latest.since(manifest.time()) > DELETION_SPREAD) {
                break;
            }
            let until = until.min(manifest.time());
            for (position, shard) in manifest.shards.into_iter().enumerate() {
                if parts.iter().any(|part| part.position == position) {
                    continue;
                }
                let later = idle.remove(&position).unwrap_or_default();
                let mut search = Deletion { address, found: None, idle: later };
                for period in &shard.periods {
                    self.replay(&shard, period, until, Some(&mut search)).await?;
                }
                if let Some(deleted) = search.found {
                    parts.push(Part { position, shard, deleted, idle: search.idle });
                } else {
                    idle.insert(position, search.idle);
                }
            }
        }
        Ok(parts)
    }

    async fn choose(&self, number: Option<u64>, time: Option<WallTime>) -> Result<Manifest, Error> {
        let mut numbers = self.numbers().await?;
        if let Some(number) = number {
            numbers = vec![number];
        }
        let position = match time {
            Some(time) => self.locate(&numbers, time).await?.1,
            None => None,
        };
        let position = position.unwrap_or(numbers.len() - 1);
        let mut manifest = self.manifest(numbers[position]).await?;
        if number.is_none() {
            self.check_place(&manifest).await?;
        }
        let Some(time) = time else { return Ok(manifest) };
        if manifest.time() < time {
            return Err(Error::TooLate { time, end: manifest.time() });
        }
        // A full backup does not list where the one before it ended, and a backup after a wrong
        // clock may begin later than it ends.
        for number in numbers[..position].iter().rev() {
            if manifest.shards.iter().all(|shard| shard.periods[0].from_ms <= time.0) {
                break;
            }
            let earlier = self.manifest(*number).await?;
            if earlier.cluster != manifest.cluster {
                return Err(Error::OtherCluster(earlier.cluster));
            }
            for (shard, earlier) in manifest.shards.iter_mut().zip(earlier.shards) {
                let first = shard.periods[0].state;
                let periods = earlier.periods.into_iter().filter(|period| period.state < first);
                shard.periods.splice(..0, periods);
                shard.files.extend(earlier.files);
            }
        }
        Ok(manifest)
    }

    async fn image_at(
        &self,
        shard: &ShardFiles,
        time: WallTime,
        gap: &mut Gap,
    ) -> Result<Image, Error> {
        let begun = shard.periods.iter().rposition(|period| period.from_ms <= time.0);
        let next = begun.map_or(0, |begun| begun + 1);
        let mut earlier = None;
        if let Some(period) = begun.map(|begun| &shard.periods[begun]) {
            let image = self.replay(shard, period, time, None).await?;
            // After the last period: the clock of this shard's leader was behind the others.
            let Some(later) = shard.periods.get(next) else { return Ok(image) };
            // If the time was set back where the log is missing, `time` may have come again there.
            let may_recur = later.from_ms < period.until_ms && !period.has_turned_back;
            if time.0 <= period.until_ms && !may_recur {
                return Ok(image);
            }
            earlier = Some(image);
        }
        let later = self.replay(shard, &shard.periods[next], time, None).await?;
        let (image, missing_max) = Image::between(earlier, &later, time);
        gap.shards += 1;
        gap.missing_max = gap.missing_max.saturating_add(missing_max);
        Ok(image)
    }

    /// Reads everything that a restore from this backup can need, replays all entries, and checks
    /// every message.
    ///
    /// * `verified`: files of messages that need not be read again. Grows.
    pub async fn verify(
        &self,
        manifest: &Manifest,
        verified: &mut BTreeSet<String>,
    ) -> Result<(), Error> {
        for shard in &manifest.shards {
            for period in &shard.periods {
                let image = self.replay(shard, period, WallTime(u64::MAX), None).await?;
                let mut by_file: BTreeMap<u32, Vec<Payload>> =
                    period.payloads.iter().map(|number| (*number, Vec::new())).collect();
                image
                    .payloads()
                    .for_each(|one| by_file.entry(one.place.segment).or_default().push(one));
                by_file.retain(|number, _| !verified.contains(&shard.path(*number)));
                for (number, payloads) in by_file {
                    let file = self.file(shard, number).await?;
                    let checked =
                        payloads.iter().try_for_each(|payload| payload.cut_from(&file).map(drop));
                    checked.map_err(unusable(shard, number))?;
                    verified.insert(shard.path(number));
                }
            }
        }
        Ok(())
    }
}

fn unusable(shard: &ShardFiles, number: u32) -> impl Fn(CopyError) -> Error {
    move |error| shard.damaged(number, format!("is unusable: {error}"))
}

impl RestorePoint<'_> {
    /// Number and sealed bytes of all messages.
    pub fn size(&self) -> (u64, u64) {
        let queues = self.images.iter().flat_map(|image| image.state().queues.values());
        queues.fold((0, 0), |(count, bytes), queue| {
            (count + queue.messages.len() as u64, bytes + queue.bytes)
        })
    }

    /// Number of messages of each address, dead-letter queues included.
    pub fn addresses(&self) -> BTreeMap<&Address, u64> {
        let defined = self.images.iter().flat_map(|image| image.state().catalog.addresses.keys());
        let mut addresses: BTreeMap<&Address, u64> = defined.map(|address| (address, 0)).collect();
        for (address, queue) in self.images.iter().flat_map(|image| &image.state().queues) {
            *addresses.entry(address).or_default() += queue.messages.len() as u64;
        }
        addresses
    }

    /// Order, settings and groups of an address. `None`: no shard has a queue for it.
    pub fn definition(&self, address: &Address) -> Option<(Order, Settings, BTreeSet<&GroupName>)> {
        let queues = || self.images.iter().filter_map(|image| image.state().queues.get(address));
        let queue = queues().next()?;
        let settings = Settings {
            min_age: Some(queue.settings.min_age),
            attempts_max: Some(queue.settings.attempts_max),
            lease: Some(queue.settings.lease),
            backlog_bytes_max: Some(queue.settings.backlog_bytes_max),
            dedup_window: Some(queue.settings.dedup_window),
        };
        Some((queue.order, settings, queues().flat_map(|queue| queue.groups.keys()).collect()))
    }

    /// The messages of an address, shard by shard in their order. With `group`: only those that it
    /// had not settled, in its order.
    pub fn messages(&self, address: &Address, group: Option<&GroupName>) -> Vec<Payloads<'_>> {
        let of_shard = |(shard, image): (_, &Image)| {
            Payloads::new(self.repository, shard, image.payloads_of(address, group))
        };
        self.manifest.shards.iter().zip(&self.images).map(of_shard).collect()
    }

    /// Whether the queue of this message of `shard` had groups, and all of them had settled it.
    pub fn is_settled(&self, shard: ShardId, payload: &Payload) -> bool {
        let image = self.manifest.shards.iter().zip(&self.images).find(|(it, _)| it.id() == shard);
        image.and_then(|(_, image)| image.state().queues.get(&payload.address)).is_some_and(|it| {
            !it.groups.is_empty() && !it.groups.values().any(|group| group.wants(payload.offset))
        })
    }

    /// Reads and checks every message, as a restore would.
    pub async fn check_messages(&self) -> Result<(), Error> {
        for (shard, image) in self.manifest.shards.iter().zip(&self.images) {
            let mut payloads = Payloads::by_file(self.repository, shard, image);
            while payloads.next().await?.is_some() {}
        }
        Ok(())
    }

    /// Turns all shards into the log of a new cluster. `write` stores one batch durably.
    pub async fn write_log<E: From<Error>>(
        mut self,
        mut log: NewLog,
        now: WallTime,
        mut write: impl FnMut(&Append) -> Result<(), E>,
    ) -> Result<(), E> {
        let (cluster, data) =
            self.images.split_last_mut().expect("a manifest has the cluster shard");
        let origin = restored(self.manifest.number, self.time);
        prepare_cluster(
            cluster,
            data.iter(),
            format!("cluster {}: {origin}", self.manifest.cluster),
            now,
        );
        for (shard, image) in self.manifest.shards.iter().zip(self.images) {
            let mut payloads = Payloads::by_file(self.repository, shard, &image);
            while let Some((payload, sealed)) = payloads.next().await? {
                log.put_payload(shard.id(), &payload, sealed);
                log.take_batch(BATCH_BYTES, now).iter().try_for_each(&mut write)?;
            }
            log.put_state(shard.id(), image);
        }
        log.finish(now).iter().try_for_each(write)
    }
}

/// Reads messages of one shard from a backup.
#[derive(Debug)]
pub struct Payloads<'a> {
    repository: &'a Repository,
    shard: &'a ShardFiles,
    left: std::vec::IntoIter<Payload>,
    /// The latest files by number, newest first.
    files: VecDeque<(u32, Bytes)>,
}

impl<'a> Payloads<'a> {
    fn new(repository: &'a Repository, shard: &'a ShardFiles, all: Vec<Payload>) -> Self {
        Self { repository, shard, left: all.into_iter(), files: VecDeque::new() }
    }

    /// All messages of `image`, in an order that reads each file once.
    fn by_file(repository: &'a Repository, shard: &'a ShardFiles, image: &Image) -> Self {
        let mut all: Vec<Payload> = image.payloads().collect();
        all.sort_unstable_by_key(|payload| payload.place);
        Self::new(repository, shard, all)
    }

    /// Shard that stored the messages.
    pub fn shard(&self) -> ShardId {
        self.shard.id()
    }

    /// The next message with its sealed bytes, checked against its checksum.
    pub async fn next(&mut self) -> Result<Option<(Payload, &[u8])>, Error> {
        let Some(payload) = self.left.next() else { return Ok(None) };
        let number = payload.place.segment;
        let cached = self.files.iter().position(|(cached, _)| *cached == number);
        if cached.is_none() {
            self.files.truncate(CACHED_FILES - 1);
            self.files.push_front((number, self.repository.file(self.shard, number).await?));
        }
        let sealed = payload.cut_from(&self.files[cached.unwrap_or(0)].1);
        Ok(Some((payload, sealed.map_err(unusable(self.shard, number))?)))
    }
}
