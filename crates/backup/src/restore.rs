//! Reads a backup: rebuilds its shards as of a time, verifies them, and writes them as a new log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use swarmmq_admin::{address::Settings, job::AddressJobs};
use swarmmq_protocol::{
    envelope::Batch,
    id::{Address, GroupName, ShardId},
    order::Order,
    time::WallTime,
};
use swarmmq_replica::{
    log::Append,
    shard::backup::{
        Arrivals, CopyError, DeletionSearch, Image, NewLog, Payload, Stop, prepare_cluster,
        restored,
    },
};

use crate::{
    Error, Manifest, Repository, Undone,
    manifest::{Period, ShardFiles},
    repository::{CLOCK_LEAD_MAX, ENTRY_COPIES, MESSAGE_BYTES, STATE_COPIES},
    timeline::{Moment, Place},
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

/// All shards of a backup as of one time.
#[derive(Debug)]
pub struct RestorePoint<'a> {
    /// Where its files are.
    pub repository: &'a Repository,
    /// The backup that has this time.
    pub manifest: Manifest,
    /// Entries that were stamped later are left out.
    pub time: WallTime,
    /// Messages of such entries that it has all the same. See [`Arrivals`].
    pub later_messages: u64,
    /// Empty if the result is exact.
    pub gap: Gap,
    /// The deletion whose messages these are. `None`: the point was chosen by time.
    pub undone: Option<Undone>,
    /// In the order of the manifest.
    pub(crate) images: Vec<Image>,
}

impl Repository {
    /// The state of `period` after its entries up to `stop`.
    pub(crate) async fn replay(
        &self,
        shard: &ShardFiles,
        period: &Period,
        stop: Stop,
        mut deletion: Option<&mut DeletionSearch<'_>>,
    ) -> Result<Image, Error> {
        let state = self.file_with_copies(shard, period.state, STATE_COPIES).await?;
        let mut image = Image::read(&state).map_err(unusable(shard, period.state))?;
        drop(state);
        for number in period.entries.iter().copied() {
            let file = self.file_with_copies(shard, number, ENTRY_COPIES).await?;
            let replayed = image.replay(number, &file, stop, deletion.as_deref_mut());
            if !replayed.map_err(unusable(shard, number))? {
                break;
            }
        }
        Ok(image)
    }

    /// Rebuilds all shards in memory, without the bytes of their messages.
    ///
    /// * `number`: the backup to use. Default: the one that has `time`, or the latest.
    /// * `time`: default: that of the backup. If it occurred twice, the later one counts.
    /// * `now`: this machine's clock. It serves only to refuse: see [`Error::Skipped`].
    pub async fn restore_point(
        &self,
        number: Option<u64>,
        time: Option<WallTime>,
        now: WallTime,
    ) -> Result<RestorePoint<'_>, Error> {
        let all = self.numbers().await?;
        let numbers = number.map_or(all, |number| vec![number]);
        let manifest = self.choose(&numbers, time, number.is_none()).await?;
        let (time, end) = (time.unwrap_or(manifest.time()), manifest.time());
        let moments = manifest.moments(time);
        // A time from before a step back may also be one that the latest backup has not reached.
        if end < time && (number.is_none() || !moments.iter().all(|it| it.has_passed)) {
            return Err(Error::TooLate { time, end });
        }
        let resumes = moments.iter().map(|it| it.resumes).min().flatten();
        let now = now.plus(CLOCK_LEAD_MAX);
        if let Some(resumes) = resumes.filter(|resumes| time <= now && now < *resumes) {
            return Err(Error::Skipped(resumes));
        }
        let point = self.point_at(manifest, time, time == end).await?;
        if moments.iter().all(|it| it.before.is_none()) && point.size().0 == 0 {
            return Err(Error::TooEarly(end));
        }
        Ok(point)
    }

    /// The one of these backups that has `time`, or else the last, with the periods of the earlier
    /// ones that `time` needs.
    ///
    /// * `checks_place`: whether it must follow the backup before it.
    pub(crate) async fn choose(
        &self,
        numbers: &[u64],
        time: Option<WallTime>,
        checks_place: bool,
    ) -> Result<Manifest, Error> {
        let position = match time {
            Some(time) => self.locate(numbers, time).await?,
            None => None,
        };
        let position = position.unwrap_or(numbers.len() - 1);
        let mut manifest = self.manifest(numbers[position]).await?;
        if checks_place {
            self.check_place(&manifest).await?;
        }
        let Some(time) = time else { return Ok(manifest) };
        // A full backup does not list where the one before it ended, and a backup after a wrong
        // clock may begin later than it ends.
        for number in numbers[..position].iter().rev() {
            let moments = manifest.moments(time);
            if moments.iter().all(|it| it.has_passed) {
                break;
            }
            let is_needed = moments.iter().any(|it| it.before.is_none());
            let earlier = match self.manifest(*number).await {
                // As after any downtime, this only looks whether the time has occurred before.
                Err(Error::Damaged { .. } | Error::OtherKey(_)) if !is_needed => break,
                earlier => earlier?,
            };
            if earlier.cluster != manifest.cluster {
                return Err(Error::OtherCluster(earlier.cluster));
            }
            for earlier in earlier.shards {
                // Shards that were added since have no earlier periods.
                let same = manifest.shards.iter_mut().find(|shard| shard.id() == earlier.id());
                let Some(shard) = same else { continue };
                let first = shard.periods[0].state;
                let periods = earlier.periods.into_iter().filter(|period| period.state < first);
                shard.periods.splice(..0, periods);
                shard.files.extend(earlier.files);
            }
        }
        Ok(manifest)
    }

    /// * `manifest`: from [`Repository::choose`].
    /// * `adds_arrivals`: the messages of all later entries are added.
    pub(crate) async fn point_at(
        &self,
        manifest: Manifest,
        time: WallTime,
        adds_arrivals: bool,
    ) -> Result<RestorePoint<'_>, Error> {
        let (mut gap, mut images, mut are_exact) = (Gap::default(), Vec::new(), Vec::new());
        let mut later_messages = 0;
        for (shard, Moment { before, after, .. }) in
            manifest.shards.iter().zip(manifest.moments(time))
        {
            are_exact.push(after.is_none());
            if let Some(place) = before.filter(|_| adds_arrivals && after.is_none()) {
                let (image, added) = self.image_with_arrivals(shard, place).await?;
                images.push(image);
                later_messages += added;
                continue;
            }
            let mut image = self.image_at(shard, before).await?;
            if let Some(later) = self.image_at(shard, after).await? {
                // It unpacks the messages.
                self.check_memory(3 * MESSAGE_BYTES * later.count())?;
                let (between, missing_max) = Image::between(image, &later, time);
                image = Some(between);
                gap.shards += 1;
                gap.missing_max = gap.missing_max.saturating_add(missing_max);
            }
            images.push(image.expect("a shard has a period before or after every time"));
        }
        forget_later_addresses(&mut images, &are_exact);
        Ok(RestorePoint {
            repository: self,
            manifest,
            time,
            later_messages,
            gap,
            undone: None,
            images,
        })
    }

    async fn image_at(
        &self,
        shard: &ShardFiles,
        place: Option<Place>,
    ) -> Result<Option<Image>, Error> {
        let Some(Place { state, stop }) = place else { return Ok(None) };
        let period = shard.periods.iter().find(|period| period.state == state);
        self.replay(shard, period.expect("a place of this shard"), stop, None).await.map(Some)
    }

    /// The shard at `place` with the messages of the entries that follow, and their number.
    async fn image_with_arrivals(
        &self,
        shard: &ShardFiles,
        place: Place,
    ) -> Result<(Image, u64), Error> {
        let state = self.file_with_copies(shard, place.state, STATE_COPIES).await?;
        let mut image = Image::read(&state).map_err(unusable(shard, place.state))?;
        drop(state);
        let periods = shard.periods.iter().skip_while(|period| period.state != place.state);
        let periods = periods.take_while(|period| period.state == place.state || period.continues);
        let mut arrivals = None;
        for (state, number) in
            periods.flat_map(|it| it.entries.iter().map(|file| (it.state, *file)))
        {
            let file = self.file_with_copies(shard, number, ENTRY_COPIES).await?;
            let is_before = arrivals.is_none()
                && state == place.state
                && image
                    .replay(number, &file, place.stop, None)
                    .map_err(unusable(shard, number))?;
            if !is_before {
                self.check_memory(image.data().usage(None).memory_bytes)?;
                let arrivals = arrivals.get_or_insert_with(|| Arrivals::after(&image));
                arrivals.replay(number, &file).map_err(unusable(shard, number))?;
            }
        }
        let added = arrivals.map_or(0, |arrivals| arrivals.add_to(&mut image));
        Ok((image, added))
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
                let image = self.replay(shard, period, Stop::NEVER, None).await?;
                self.check_memory(MESSAGE_BYTES * image.count())?;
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

/// Forgets the empty queues that only a later state has, unless something shows that their address
/// existed already. The last image is the cluster shard.
fn forget_later_addresses(images: &mut [Image], are_exact: &[bool]) {
    let (cluster, is_catalog_exact) = (&images[images.len() - 1], are_exact[images.len() - 1]);
    let newest_proven = |address: &Address| {
        let names = [Some(address.base()), address.base().dead_letter()];
        let of_shards = images.iter().zip(are_exact).flat_map(|(image, is_exact)| {
            names.iter().flatten().filter_map(|name| image.proven_revision(name, *is_exact))
        });
        let listed = cluster.state().catalog.addresses.get(&address.base());
        of_shards.chain(listed.map(|entry| entry.revision)).max()
    };
    let mut later = Vec::new();
    for (at, image) in images.iter().enumerate().filter(|(at, _)| !are_exact[*at]) {
        for queue in image.data().queues.values() {
            let address = &queue.address;
            if newest_proven(address).map_or(is_catalog_exact, |proven| proven < queue.revision) {
                later.push((at, address.clone()));
            }
        }
    }
    later.iter().for_each(|(at, address)| images[*at].omit(address));
}

fn unusable(shard: &ShardFiles, number: u32) -> impl Fn(CopyError) -> Error {
    move |error| shard.damaged(number, format!("is unusable: {error}"))
}

impl RestorePoint<'_> {
    /// Number and sealed bytes of all messages.
    pub fn size(&self) -> (u64, u64) {
        let queues = self.images.iter().flat_map(|image| image.data().queues.values());
        queues.fold((0, 0), |(count, bytes), queue| (count + queue.count(), bytes + queue.bytes))
    }

    /// The same with follow-ups, callbacks, results, steps and templates.
    pub fn size_with_jobs(&self) -> (u64, u64) {
        let live = self.images.iter().flat_map(|image| image.data().live_segments().values());
        live.fold((0, 0), |(count, bytes), live| (count + live.messages, bytes + live.bytes))
    }

    /// What the shards kept for the jobs of `address`, beside their messages.
    pub fn jobs(&self, address: &Address) -> AddressJobs {
        let parts = self.images.iter().map(|image| image.data().jobs.count(address));
        parts.fold(AddressJobs::default(), |all, part| AddressJobs {
            keep_s: all.keep_s.max(part.keep_s),
            records: all.records + part.records,
            begun: all.begun + part.begun,
            in_batches: all.in_batches + part.in_batches,
            successors: all.successors + part.successors,
            incoming: all.incoming + part.incoming,
            schedules: all.schedules + part.schedules,
        })
    }

    /// Number of the schedules for which the cluster sent ticks.
    pub fn ticking_schedules(&self) -> u64 {
        let all = self.images.iter().flat_map(|it| it.data().jobs.tables.schedules.after(None));
        all.filter(|(_, it)| it.name.is_some() && !it.is_paused).count() as u64
    }

    /// What all messages and their keys take of the index of a node, in bytes.
    pub fn index_bytes(&self) -> u64 {
        let states = self.images.iter().map(Image::data);
        states.map(|state| state.usage(None).memory_bytes - state.group_bytes(None)).sum()
    }

    /// Refuses unless the process has memory to read the messages of `address`, or with `None` all.
    /// Reading checks nothing more, so that it does not stop after a first change.
    pub fn check_memory(&self, address: Option<&Address>) -> Result<(), Error> {
        let count = |image: &Image| match address {
            Some(address) => image.data().queues.get(address).map_or(0, |queue| queue.count()),
            None => image.count(),
        };
        // The lists of one address are made for all its shards at once.
        let counts = self.images.iter().map(count);
        let messages = if address.is_some() { counts.sum() } else { counts.max().unwrap_or(0) };
        let cached = |(shard, image): (&ShardFiles, &Image)| {
            let used = image.data().live_segments().keys().filter_map(|it| shard.files.get(it));
            let mut lengths = Vec::from_iter(used.map(|file| file.bytes));
            lengths.sort_unstable();
            lengths.into_iter().rev().take(CACHED_FILES).sum::<u64>()
        };
        let read = self.manifest.shards.iter().zip(&self.images).filter(|(_, it)| count(it) > 0);
        self.repository.check_memory(MESSAGE_BYTES * messages + read.map(cached).max().unwrap_or(0))
    }

    /// Number of the deliveries that consumers held then.
    pub fn leases(&self) -> u64 {
        let queues = self.images.iter().flat_map(|image| image.data().queues.values());
        queues.flat_map(|it| it.groups.values()).map(|group| group.leases.len() as u64).sum()
    }

    /// The data format that the cluster wrote then.
    pub fn format(&self) -> u8 {
        let formats =
            self.images.iter().map(|it| it.state().format.max(it.state().catalog.members.format));
        formats.max().expect("a manifest has the cluster shard")
    }

    /// Principals and keys as they were then.
    pub fn roster(&self) -> Option<&swarmmq_admin::roster::Roster> {
        self.images.iter().find_map(|image| image.state().catalog.access.roster.as_ref())
    }

    /// Number of messages of each address, dead-letter queues included.
    pub fn addresses(&self) -> BTreeMap<&Address, u64> {
        let defined = self.images.iter().flat_map(|image| image.state().catalog.addresses.keys());
        let mut addresses: BTreeMap<&Address, u64> = defined.map(|address| (address, 0)).collect();
        for queue in self.images.iter().flat_map(|image| image.data().queues.values()) {
            let address = &queue.address;
            *addresses.entry(address).or_default() += queue.count();
        }
        addresses.retain(|address, count| *count > 0 || !address.is_reserved());
        addresses
    }

    /// Order, settings and groups of an address. `None`: no shard has a queue for it.
    pub fn definition(&self, address: &Address) -> Option<(Order, Settings, BTreeSet<&GroupName>)> {
        let queues = || self.images.iter().filter_map(|image| image.data().queues.get(address));
        let queue = queues().min_by_key(|queue| std::cmp::Reverse(queue.succession()))?;
        // An address without its groups would expire.
        let shards = Some(queue.shards.len()).filter(|count| *count > 1);
        let settings = Settings { expire_after: None, shards, ..queue.settings.to_wire() };
        Some((queue.order, settings, queues().flat_map(|queue| queue.groups.keys()).collect()))
    }

    /// The messages of an address, shard by shard in their order. With `group`: only those that it
    /// had not settled, in its order.
    pub fn messages(&self, address: &Address, group: Option<&GroupName>) -> Vec<Payloads<'_>> {
        let shards = self.manifest.shards.iter().zip(&self.images);
        let mut shards: Vec<_> = shards
            .filter_map(|(files, it)| Some((it.data().queues.get(address)?.version(), files, it)))
            .collect();
        // A shard that was copied before a move has messages that were settled before the move.
        shards.sort_by_key(|(version, ..)| *version);
        let payloads = |(_, files, image): (_, _, &Image)| {
            Payloads::new(self.repository, files, image.payloads_of(address, group))
        };
        shards.into_iter().map(payloads).collect()
    }

    /// The groups that the queue of this message of `shard` had, and whether each had settled it.
    pub fn settlements(
        &self,
        shard: ShardId,
        payload: &Payload,
    ) -> impl Iterator<Item = (&GroupName, bool)> + Clone + use<'_> {
        let image = self.manifest.shards.iter().zip(&self.images).find(|(it, _)| it.id() == shard);
        let queue = image.and_then(|(_, image)| image.data().queues.get(&payload.address));
        let groups =
            queue.into_iter().flat_map(|queue| queue.groups.iter().map(move |it| (queue, it)));
        let due =
            queue.and_then(|queue| queue.messages.get(payload.offset)).map(|it| it.accepted_as);
        groups.map(move |(queue, (name, group))| {
            (name, due.is_some_and(|accepted_as| queue.wanted_offset(group, accepted_as).is_none()))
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
    ///
    /// * `keeps_principals`: the cluster admits those of the backup at once. Otherwise it admits
    ///   only the master key, until that has signed the next roster.
    pub async fn write_log<E: From<Error>>(
        mut self,
        mut log: NewLog,
        keeps_principals: bool,
        now: WallTime,
        mut write: impl FnMut(&Append) -> Result<(), E>,
    ) -> Result<(), E> {
        let (cluster, data) =
            self.images.split_last_mut().expect("a manifest has the cluster shard");
        let origin = restored(self.manifest.number, self.time);
        let origin = format!("cluster {}: {origin}", self.manifest.cluster);
        prepare_cluster((cluster, data), origin, keeps_principals, now);
        for (shard, image) in self.manifest.shards.iter().zip(self.images) {
            let mut payloads = Payloads::by_file(self.repository, shard, &image);
            while let Some((payload, sealed)) = payloads.next().await? {
                log.put_payload(shard.id(), &payload, sealed.bytes());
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
    pub async fn next(&mut self) -> Result<Option<(Payload, Batch)>, Error> {
        let Some(payload) = self.left.next() else { return Ok(None) };
        let number = payload.place.segment;
        let cached = self.files.iter().position(|(cached, _)| *cached == number);
        if cached.is_none() {
            self.files.truncate(CACHED_FILES - 1);
            self.files.push_front((number, self.repository.file(self.shard, number).await?));
        }
        let sealed = payload.sealed(&self.files[cached.unwrap_or(0)].1);
        Ok(Some((payload, sealed.map_err(unusable(self.shard, number))?)))
    }
}
