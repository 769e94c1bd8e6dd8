//! Creates a backup: copies what the previous one lacks from the leaders of all shards.
//!
//! Shards are copied one after the other, so they end at different times. A second, short pass
//! fetches the entries up to the latest of these times, which becomes the time of the backup.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_util::{StreamExt, stream};
use swarmmq_admin::{
    export::{ExportPart, ExportRequest, ExportStep},
    format::Formats,
    settings::Setting,
};
use swarmmq_client::{AdminRequest, AdminResponse, Code, Error as ClientError, SwarmMq};
use swarmmq_engine::replica::backup::{CopyError, Download, Image, Stop};
use swarmmq_protocol::{id::ShardId, mac::MacKey, time::WallTime};

use crate::{
    Error, Manifest, Repository,
    manifest::{Period, ShardFiles, Step, shard_ids},
    repository::{MESSAGE_BYTES, STATE_COPIES},
};

/// A file is complete above this length. One read more than that is in memory.
const FILE_BYTES: usize = 16 << 20;
/// Space that the smallest file takes.
const BLOCK_BYTES: u64 = 4096;
/// Reads in flight. More would delay the leader's writes.
const READS_MAX: usize = 2;
/// Files of entries after which a state is stored, however large. The next backup reads them all.
const ENTRY_FILES_MAX: usize = 32;
/// Further passes to reach a time that all shards have.
const PASSES_MAX: usize = 3;
/// How long a shard may send nothing before the backup fails.
const PATIENCE: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How to create a backup.
pub struct Options<'a> {
    /// Copy everything, and use no file of an earlier backup.
    pub is_full: bool,
    /// Authenticates the manifest.
    pub key: &'a MacKey,
    /// Gets the length of each stored file.
    pub progress: &'a dyn Fn(u64),
    /// Gets the number of copied shards, and of all, before each shard.
    pub shard_progress: &'a dyn Fn(u64, u64),
}

/// Creates the next backup. It has everything that was acknowledged before the call.
pub async fn create(
    client: &SwarmMq,
    repository: &Repository,
    options: Options<'_>,
) -> Result<Manifest, Error> {
    let count = shard_count(client).await?;
    let (number, previous) = starting_point(client, repository, options.is_full).await?;
    let added_after = previous.as_ref().filter(|_| !options.is_full).map(Manifest::time);
    let (mut known, mut copies) = (previous.map_or_else(Vec::new, |it| it.shards), Vec::new());
    for id in shard_ids(count) {
        let files = known.iter().position(|it| it.id() == id).map(|at| known.remove(at));
        let founded = added_after.filter(|_| files.is_none()).map(Image::founded);
        let files = files.unwrap_or_else(|| ShardFiles::empty(id));
        copies.push(ShardCopy::resume(client, repository, files, options.progress).await?);
        if let Some((copy, founded)) = copies.last_mut().zip(founded) {
            // Its entries then lead from the previous backup to this one, as in the other shards.
            copy.download = Download::new(Some(founded), copy.files.next_file);
            copy.begin_period(false).await?;
        }
    }
    for (copy, done) in copies.iter_mut().zip(0..) {
        (options.shard_progress)(done, u64::from(count) + 1);
        copy.catch_up().await?;
        if copy.needs_state() {
            copy.begin_period(true).await?;
        }
    }
    let time_ms = common_time(&mut copies).await?.0;
    // A message in a later shard may be older than `time_ms`.
    if copies.iter().any(|copy| copy.image().state().catalog.shard_count > count) {
        return Err(Error::ShardsAdded);
    }
    let confirmed = copies.iter().map(|copy| copy.image().data().deletion_time()).min();
    let previous = repository.usable_manifest(number - 1).await?;
    let queues = || copies.iter().flat_map(|copy| copy.image().data().queues.values());
    let format = copies.iter().map(|copy| copy.image().state().format);
    let format = format.fold(Formats::THIS_BUILD.oldest, u8::max);
    let manifest = Manifest {
        number,
        cluster: client.cluster().to_string(),
        time_ms,
        confirmed_ms: confirmed.unwrap_or_default().0,
        previous: previous.map(|previous| previous.digest),
        digest: String::new(),
        messages: queues().map(|queue| queue.count()).sum(),
        bytes: queues().map(|queue| queue.bytes).sum(),
        added_bytes: copies.iter().map(|copy| copy.added_bytes).sum(),
        shards: copies.into_iter().map(|copy| copy.files).collect(),
    };
    repository.put_manifest(&manifest, options.key, format).await?;
    Ok(manifest)
}

/// Number of the next backup, and the previous one with the files that it builds on.
async fn starting_point(
    client: &SwarmMq,
    repository: &Repository,
    is_full: bool,
) -> Result<(u64, Option<Manifest>), Error> {
    let numbers = match repository.numbers().await {
        Err(Error::Empty(_)) => Vec::new(),
        numbers => numbers?,
    };
    let next = numbers.last().map_or(1, |last| last.saturating_add(1));
    for number in numbers.into_iter().rev() {
        let mut previous = match repository.manifest(number).await {
            // A full backup is the way out of a damaged one.
            Err(Error::Damaged { .. }) if is_full => continue,
            Err(Error::OtherKey(_)) => {
                // Only a full backup can follow it. What it claims serves to refuse, and to number.
                let claimed = repository.unauthenticated_manifest(number).await?;
                if !is_full && claimed.cluster_id() == client.cluster() {
                    return Err(Error::OtherKey(number));
                }
                claimed
            }
            previous => previous?,
        };
        if previous.cluster_id() != client.cluster() {
            return Err(Error::OtherCluster(previous.cluster));
        }
        previous.shards.iter_mut().for_each(|shard| shard.keep_last(usize::from(!is_full)));
        return Ok((next, Some(previous)));
    }
    Ok((next, None))
}

/// Number of data shards that the cluster has now.
async fn shard_count(client: &SwarmMq) -> Result<u32, Error> {
    let settings = match client.admin(AdminRequest::SettingList).await {
        Ok(Some(AdminResponse::Settings(settings))) => settings,
        Ok(_) => Vec::new(),
        Err(error) => return Err(Error::Cluster(ShardId::CLUSTER, error)),
    };
    let count = settings.iter().find_map(|(name, value)| match Setting::parse(name, value) {
        Ok(Setting::Shards(count)) => Some(count),
        _ => None,
    });
    count.ok_or(Error::Leader(ShardId::CLUSTER, CopyError::Malformed))
}

/// Continues all copies up to the end of the latest one, and returns that time.
async fn common_time(copies: &mut [ShardCopy<'_>]) -> Result<WallTime, Error> {
    let latest =
        |copies: &[ShardCopy<'_>]| copies.iter().map(ShardCopy::time).max().unwrap_or_default();
    for _ in 0..PASSES_MAX {
        let (time, mut have_all) = (latest(copies), true);
        for copy in copies.iter_mut().filter(|copy| copy.time() < time) {
            have_all &= copy.catch_up().await?;
        }
        if have_all {
            return Ok(time);
        }
    }
    Ok(latest(copies))
}

/// One shard on its way into a backup.
struct ShardCopy<'a> {
    client: &'a SwarmMq,
    repository: &'a Repository,
    progress: &'a dyn Fn(u64),
    files: ShardFiles,
    download: Download,
    added_bytes: u64,
}

impl<'a> ShardCopy<'a> {
    async fn resume(
        client: &'a SwarmMq,
        repository: &'a Repository,
        files: ShardFiles,
        progress: &'a dyn Fn(u64),
    ) -> Result<Self, Error> {
        let mut image = None;
        if let Some(period) = files.periods.last() {
            repository.check_lengths(&files).await?;
            image = Some(repository.replay(&files, period, Stop::NEVER, None).await?);
        }
        let download = Download::new(image, files.next_file);
        Ok(Self { client, repository, progress, files, download, added_bytes: 0 })
    }

    fn image(&self) -> &Image {
        self.download.image().expect("the shard was copied before")
    }

    fn time(&self) -> WallTime {
        self.image().data().time
    }

    /// Copies everything up to now, from whichever node leads. Returns whether entries lead there,
    /// and the time was not set back on the way.
    async fn catch_up(&mut self) -> Result<bool, Error> {
        let (mut progress_at, mut wants_entries) = (Instant::now(), true);
        let continues = loop {
            let before = self.added_bytes;
            let exported = self.export(wants_entries).await;
            self.store_file(0).await?;
            if self.added_bytes > before {
                progress_at = Instant::now();
            }
            match exported
                .and_then(|()| self.download.finish().map_err(wrong_bytes(self.files.id())))
            {
                Ok(continues) => break continues,
                // Old entries are damaged, or do not continue the copy. The state may be intact.
                Err(error) if wants_entries && is_damage(&error) => wants_entries = false,
                Err(error) if is_temporary(&error) && progress_at.elapsed() < PATIENCE => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        };
        // The next backup continues the last period, and must not list a step back as its own.
        let mut steps = self.files.periods.last().into_iter().flat_map(|period| &period.steps);
        let rises = continues && steps.all(|step| step.from_ms < step.to_ms);
        if !rises {
            self.begin_period(continues).await?;
        }
        Ok(rises)
    }

    /// Reads one export to its end.
    async fn export(&mut self, wants_entries: bool) -> Result<(), Error> {
        let (client, shard) = (self.client, self.files.id());
        let after = self.download.image().map(Image::last_entry).filter(|_| wants_entries);
        let mut part = request(client, shard, ExportStep::Begin { after }).await?;
        let (export, mut listing) = (part.export, BytesMut::from(&part.bytes[..]));
        while part.has_more {
            self.repository.check_memory(2 * listing.len() as u64)?;
            part =
                request(client, shard, ExportStep::Listing { export, from: listing.len() as u64 })
                    .await?;
            listing.extend_from_slice(&part.bytes);
        }
        self.repository.check_memory(STATE_COPIES * listing.len() as u64)?;
        let messages = self.download.begin(listing.freeze()).map_err(wrong_bytes(shard))?;
        self.repository.check_memory(MESSAGE_BYTES * messages)?;
        let reads = self.download.reads().map_err(wrong_bytes(shard))?;
        let read = |ranges| request(client, shard, ExportStep::Read { export, ranges });
        let mut parts = stream::iter(reads).map(read).buffered(READS_MAX);
        while let Some(part) = parts.next().await {
            // Entries let the index grow.
            self.repository.check_memory(0)?;
            self.download.receive(part?.bytes).map_err(wrong_bytes(shard))?;
            self.store_file(FILE_BYTES).await?;
        }
        Ok(())
    }

    async fn store_file(&mut self, above_bytes: usize) -> Result<(), Error> {
        let Some(file) = self.download.take_file(above_bytes) else { return Ok(()) };
        if file.has_entries {
            let time = self.time();
            let period = self.files.periods.last_mut().expect("entries follow a state");
            period.entries.push(file.number);
            period.until_ms = time.0;
            let steps = file.steps.iter();
            period.steps.extend(steps.map(|it| Step {
                index: it.index,
                from_ms: it.from.0,
                to_ms: it.to.0,
            }));
        }
        self.store(file.number, file.bytes).await
    }

    async fn store(&mut self, number: u32, bytes: Vec<u8>) -> Result<(), Error> {
        self.added_bytes += bytes.len() as u64;
        (self.progress)(bytes.len() as u64);
        self.repository.put(&mut self.files, number, bytes).await
    }

    /// Whether a new state is cheaper than replaying the entries since the last one, or lets
    /// `prune` remove files whose messages are gone.
    fn needs_state(&self) -> bool {
        let period = self.files.periods.last().expect("the shard was copied before");
        let bytes =
            |file: &u32| self.files.files.get(file).map_or(0, |file| file.bytes.max(BLOCK_BYTES));
        let is_unused = |file: &&u32| !self.image().data().live_segments().contains_key(file);
        let saved: u64 =
            period.entries.iter().chain(period.payloads.iter().filter(is_unused)).map(bytes).sum();
        saved > bytes(&period.state) || period.entries.len() >= ENTRY_FILES_MAX
    }

    /// Stores the current state.
    async fn begin_period(&mut self, continues: bool) -> Result<(), Error> {
        self.repository.check_memory(self.image().data().usage(None).memory_bytes)?;
        let (state, time) = (self.download.take_number(), self.time().0);
        let payloads = self.image().data().live_segments().keys().copied().collect();
        let entries = Vec::new();
        self.files.periods.push(Period {
            from_ms: time,
            until_ms: time,
            continues,
            steps: Vec::new(),
            state,
            payloads,
            entries,
        });
        self.store(state, self.image().to_bytes()).await
    }
}

async fn request(client: &SwarmMq, shard: ShardId, step: ExportStep) -> Result<ExportPart, Error> {
    match client.admin(AdminRequest::Export(ExportRequest { shard, step })).await {
        Ok(Some(AdminResponse::Export(part))) => Ok(part),
        Ok(_) => Err(Error::Leader(shard, CopyError::Malformed)),
        Err(error) => Err(Error::Cluster(shard, error)),
    }
}

fn wrong_bytes(shard: ShardId) -> impl Fn(CopyError) -> Error {
    move |error| Error::Leader(shard, error)
}

fn is_damage(error: &Error) -> bool {
    matches!(
        error,
        Error::Leader(..) | Error::Cluster(_, ClientError::Failed { code: Code::Corrupt, .. })
    )
}

/// Whether a new export may succeed. `state`: the previous one has ended.
fn is_temporary(error: &Error) -> bool {
    use Code::{Busy, Deadline, Draining, LogStopped, NotLeader, QuorumLost, State};
    matches!(
        error,
        Error::Cluster(
            _,
            ClientError::Unknown { .. }
                | ClientError::Failed {
                    code: State | Busy | Deadline | Draining | LogStopped | NotLeader | QuorumLost,
                    ..
                }
        )
    )
}
