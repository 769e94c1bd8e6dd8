//! Copies one shard from its leader into the files of a backup.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_util::{StreamExt, stream};
use swarmmq_admin::export::{ExportPart, ExportRequest, ExportStep};
use swarmmq_client::{AdminRequest, AdminResponse, Code, Error as ClientError, SwarmMq};
use swarmmq_protocol::{id::ShardId, time::WallTime};
use swarmmq_replica::shard::backup::{CopyError, Download, Image, Stop};

use crate::{
    Error, Repository,
    manifest::{Period, RunningHash, ShardFiles},
    repository::{MESSAGE_BYTES, STATE_COPIES},
    tail::Piece,
};

/// A file is complete above this length. One read more than that is in memory.
const FILE_BYTES: usize = 16 << 20;
/// Space that the smallest file takes.
const BLOCK_BYTES: u64 = 4096;
/// Reads in flight. More would delay the leader's writes.
const READS_MAX: usize = 2;
/// Files of entries after which a state is stored, however large. The next backup reads them all.
const ENTRY_FILES_MAX: usize = 32;
/// How long a shard may send nothing before the backup fails.
const PATIENCE: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// One shard on its way into a backup.
pub(crate) struct ShardCopy<'a> {
    client: &'a SwarmMq,
    repository: &'a Repository,
    progress: &'a dyn Fn(u64),
    files: ShardFiles,
    download: Download,
    /// The latest export, which keeps the log that follows it.
    export: Option<u64>,
    /// Number of the open file, and how many of its bytes tails have.
    in_tails: (u32, usize),
    /// Of the open file, which a following backup lists every second.
    open_hash: RunningHash,
    pub(crate) added_bytes: u64,
}

impl<'a> ShardCopy<'a> {
    /// * `added_after`: the time of the previous backup, if that lacks this shard.
    pub(crate) async fn resume(
        (client, repository): (&'a SwarmMq, &'a Repository),
        files: ShardFiles,
        added_after: Option<WallTime>,
        progress: &'a dyn Fn(u64),
    ) -> Result<Self, Error> {
        let mut image = added_after.map(Image::founded);
        if let Some(period) = files.periods.last() {
            repository.check_lengths(&files).await?;
            image = Some(repository.replay(&files, period, Stop::NEVER, None).await?);
        }
        let (download, export, in_tails) = (Download::new(image, files.next_file), None, (0, 0));
        let mut copy = Self {
            client,
            repository,
            progress,
            open_hash: RunningHash::new(files.next_file),
            files,
            download,
            export,
            in_tails,
            added_bytes: 0,
        };
        if added_after.is_some() {
            // Its entries then lead from the previous backup to this one, as in the other shards.
            copy.begin_period(false).await?;
        }
        Ok(copy)
    }

    pub(crate) fn image(&self) -> &Image {
        self.download.image().expect("the shard was copied before")
    }

    pub(crate) fn time(&self) -> WallTime {
        self.image().data().time
    }

    /// See [`Download::changed_at`].
    pub(crate) fn changed_at(&self) -> WallTime {
        self.download.changed_at()
    }

    /// Copies everything up to now, from whichever node leads. Returns whether entries lead there,
    /// and the time was not set back on the way.
    pub(crate) async fn catch_up(&mut self) -> Result<bool, Error> {
        let (mut progress_at, mut wants_entries) = (Instant::now(), true);
        let continues = loop {
            let (before, is_next) = (self.received_bytes(), self.export.is_some());
            let exported = self.export(wants_entries).await;
            if self.received_bytes() > before {
                progress_at = Instant::now();
            }
            match exported
                .and_then(|()| self.download.finish().map_err(wrong_bytes(self.files.id())))
            {
                Ok(continues) => break continues,
                // Old entries are damaged, or do not continue the copy. The state may be intact.
                Err(error) if wants_entries && is_damage(&error) => wants_entries = false,
                // The previous export has ended, or another node leads.
                Err(Error::Cluster(_, ClientError::Failed { code: Code::State, .. }))
                    if is_next =>
                {
                    self.export = None;
                }
                Err(error) if is_temporary(&error) && progress_at.elapsed() < PATIENCE => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        };
        // The next backup continues the last period, and must not list a step back as its own.
        let mut steps = self.files.periods.last().into_iter().flat_map(|period| &period.steps);
        let rises = continues
            && steps.all(|step| step.from_ms < step.to_ms)
            && self.download.open_file().2.iter().all(|step| step.from < step.to);
        if !rises {
            self.begin_period(continues).await?;
        }
        Ok(rises)
    }

    /// Reads one export to its end.
    async fn export(&mut self, wants_entries: bool) -> Result<(), Error> {
        let (client, shard) = (self.client, self.files.id());
        let after = self.download.image().map(Image::last_entry).filter(|_| wants_entries);
        let next = self.export.take().map(|export| ExportStep::Next { export, after });
        let mut part = request(client, shard, next.unwrap_or(ExportStep::Begin { after })).await?;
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
        self.store_file(FILE_BYTES).await?;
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
        self.export = Some(export);
        Ok(())
    }

    /// Bytes that have arrived since the previous backup.
    pub(crate) fn received_bytes(&self) -> u64 {
        self.added_bytes + self.download.open_file().1.len() as u64
    }

    /// The files as a backup would list them now.
    pub(crate) fn listed(&mut self) -> ShardFiles {
        let (mut files, (number, bytes, steps)) = (self.files.clone(), self.download.open_file());
        if !bytes.is_empty() {
            files.add_file(number, self.open_hash.update(number, bytes));
            files.add_entries(number, steps, self.time());
        }
        files
    }

    /// The part of the open file that no tail has yet. `None`: there is no open file.
    pub(crate) fn take_piece(&mut self) -> Option<Piece<'_>> {
        let (file, bytes, _) = self.download.open_file();
        let (earlier_file, length) = std::mem::replace(&mut self.in_tails, (file, bytes.len()));
        let offset = if earlier_file == file { length } else { 0 };
        let piece = Piece { shard: self.files.id(), file, offset, bytes: &bytes[offset..] };
        (!bytes.is_empty()).then_some(piece)
    }

    /// Stores the open file, and the state if that pays.
    pub(crate) async fn store_all(&mut self, may_store_state: bool) -> Result<(), Error> {
        self.store_file(0).await?;
        if may_store_state && self.needs_state() {
            self.begin_period(true).await?;
        }
        Ok(())
    }

    /// Begins the next backup, which continues only the last period.
    pub(crate) fn begin_backup(&mut self) {
        self.files.keep_last(1);
        self.added_bytes = 0;
    }

    async fn store_file(&mut self, above_bytes: usize) -> Result<(), Error> {
        let Some(file) = self.download.take_file(above_bytes) else { return Ok(()) };
        if file.has_entries {
            let time = self.time();
            self.files.add_entries(file.number, &file.steps, time);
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
        self.store_file(0).await?;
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

pub(crate) fn is_damage(error: &Error) -> bool {
    matches!(
        error,
        Error::Leader(..) | Error::Cluster(_, ClientError::Failed { code: Code::Corrupt, .. })
    )
}

/// Whether a new export may succeed. `state`: the previous one has ended.
pub(crate) fn is_temporary(error: &Error) -> bool {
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
