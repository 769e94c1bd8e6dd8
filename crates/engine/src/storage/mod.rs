//! The log of a node: what is written when, what holds once it is synced, and which segments can
//! go.
//!
//! Everything that shards write until the disk is free again becomes one batch (group commit). With
//! each batch go its promises: consensus rounds, snapshots and copies that count once the batch is
//! on stable storage.

mod cleaning;
mod exports;
mod log_compaction;
mod salvage;
mod scrubber;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use swarmmq_protocol::{
    id::{Address, Offset},
    time::Instant,
};
use swarmmq_queues::{bug::Bug, payload::Position};
use swarmmq_replica::{
    log::{Append, Writer},
    shard::{
        Work,
        set::{ShardIndex, Shards},
    },
    time::Now,
};

use self::{
    exports::{Export, ExportRead},
    log_compaction::Space,
    salvage::Salvage,
    scrubber::Scrubber,
};
use crate::messages::{
    io::{Config, ReadRequest},
    payload_read::PayloadRead,
    peer::Health,
};

/// Pause without writes after which the watermark is logged on its own.
const WATERMARK_PAUSE: Duration = Duration::from_millis(10);
/// More than the watermark record that follows a list of entries, and less than any record that has
/// to be listed.
const WATERMARK_BYTES: u64 = 64;
/// Log between two lists of entries while messages keep arriving, in bytes. A list for 17 shards
/// takes 2 KiB.
const LIST_INTERVAL_BYTES: u64 = 256 << 10;
/// Time between two lists of entries while messages arrive slowly.
const LIST_INTERVAL: Duration = Duration::from_secs(10);
/// Pause without writes after which a list of entries is written on its own.
const LIST_PAUSE: Duration = Duration::from_secs(1);
/// Growth of the log after which it is cleaned, and the caches are trimmed, at the latest.
const CLEANING_STEP_BYTES: u64 = 1 << 20;

/// Purpose of a disk read.
#[derive(Clone, Debug)]
pub(crate) enum Reading {
    /// A shard needs the payload that lies here.
    Shard { shard: ShardIndex, place: Position },
    /// A message is copied to the end of the log.
    Copy(Copied),
    /// Another node needs a payload.
    Payload(PayloadRead),
    /// A backup needs entries or payloads.
    Export(ExportRead),
    /// The scrubber checks a piece of a segment.
    Scrub,
    /// Shards search a piece of a segment for their missing payloads.
    Salvage,
}

/// A message that is copied from an old segment to the end of the log.
#[derive(Clone, Debug)]
pub(crate) struct Copied {
    shard: ShardIndex,
    address: Address,
    offset: Offset,
    /// The old position, or the new one after it was written.
    place: Position,
}

/// What holds once a batch is on stable storage.
#[derive(Debug, Default)]
struct Promises {
    /// Consensus rounds, by shard.
    rounds: Vec<(ShardIndex, u64)>,
    /// Snapshots: the shard, and the oldest segment that it needs afterwards.
    snapshots: Vec<(ShardIndex, u32)>,
    copies: Vec<Copied>,
}

/// The log writer, the batch in flight, the reads, and the cleaning of old segments.
#[derive(Debug)]
pub(crate) struct Storage {
    pub(crate) writer: Writer,
    segment_bytes: u32,
    reserve_bytes: u64,
    /// `None`: the disk has not reported it yet.
    free_bytes: Option<u64>,
    /// Why nothing is written any more.
    stopped: Option<String>,
    space: Space,
    pub(crate) scrubber: Scrubber,
    salvage: Option<Salvage>,
    /// A start of the log that the disk is to learn.
    new_start: Option<u32>,
    /// Shards that backups are reading, by number.
    exports: BTreeMap<u64, Export>,
    /// When to clean without other progress. `None`: nothing is kept for backups, or postponed.
    clean_at: Option<Instant>,
    /// Earliest time at which cleaning looks at all segments again.
    next_survey: Instant,
    /// Promises of the batch that is being collected.
    promises: Promises,
    /// The batch that is being synced.
    in_flight: Option<(u64, Promises)>,
    last_write: Instant,
    /// Memory that the index may take.
    pub(crate) memory_bytes: u64,
    /// `batch.write_pause`.
    pub(crate) write_pause: Duration,
    /// Highest data format that this disk may contain, and whether the shell has recorded it.
    format: (u8, bool),
    /// End of the latest list of entries, and when it was written.
    listed: (Position, Instant),
    readings: BTreeMap<u64, Reading>,
    reads: Vec<ReadRequest>,
    next_ticket: u64,
    /// Messages to copy, with their lengths.
    to_copy: VecDeque<(Copied, u32)>,
    copies_reading: usize,
    snapshots_pending: usize,
    /// A shard, a batch or a read made progress since the last cleaning.
    has_changed: bool,
    /// Length of the log from which on that leads to a cleaning.
    clean_from_bytes: u64,
    has_last_snapshots: bool,
    /// Shard snapshots written since the start.
    pub(crate) snapshots_total: u64,
    /// Messages copied to the end of the log since the start.
    pub(crate) copies_total: u64,
}

impl Storage {
    /// State of the disk, for the other components and nodes.
    pub(crate) fn health(&self) -> Health {
        Health { is_below_reserve: self.is_below_reserve(), has_stopped: self.has_stopped() }
    }

    /// * `start`: the segments below it were not read.
    pub(crate) fn new(
        config: &Config,
        now: Instant,
        writer: Writer,
        (segments, start): (Vec<u32>, u32),
    ) -> Self {
        let is_skipped = |it: &u32| *it < start && !config.bugs.has(Bug::TrustSkippedSegments);
        let skipped = segments.iter().copied().filter(is_skipped).collect();
        Self {
            writer,
            segment_bytes: config.segment_bytes,
            reserve_bytes: config.reserve_bytes,
            free_bytes: None,
            stopped: None,
            space: Space {
                segments: segments.into_iter().map(|segment| (segment, now)).collect(),
                start,
            },
            scrubber: Scrubber::new(config.log(), now, skipped, config.boot),
            salvage: None,
            new_start: None,
            exports: BTreeMap::new(),
            clean_at: None,
            next_survey: now,
            promises: Promises::default(),
            in_flight: None,
            last_write: now,
            memory_bytes: u64::MAX,
            write_pause: Duration::ZERO,
            format: (0, true),
            listed: (Position::default(), now),
            readings: BTreeMap::new(),
            reads: Vec::new(),
            next_ticket: 0,
            to_copy: VecDeque::new(),
            copies_reading: 0,
            snapshots_pending: 0,
            has_changed: true,
            clean_from_bytes: 0,
            has_last_snapshots: false,
            snapshots_total: 0,
            copies_total: 0,
        }
    }

    /// Notes that data of this format may be written from now on.
    pub(crate) fn raise_format(&mut self, format: u8) {
        if format > self.format.0 {
            self.format = (format, false);
        }
    }

    /// The format to record before the next batch, if it has changed.
    pub(crate) fn take_new_format(&mut self) -> Option<u8> {
        let is_recorded = std::mem::replace(&mut self.format.1, true);
        (!is_recorded).then_some(self.format.0)
    }

    /// Free disk space, as far as the disk has reported it.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.free_bytes
    }

    /// Free disk space that messages may take. `None`: unknown.
    pub(crate) fn bytes_above_reserve(&self) -> Option<u64> {
        self.free_bytes.map(|free| free.saturating_sub(self.reserve_bytes))
    }

    pub(crate) fn set_free_bytes(&mut self, free_bytes: u64) {
        self.free_bytes = Some(free_bytes);
    }

    pub(crate) fn set_reserve_bytes(&mut self, reserve_bytes: u64) {
        self.reserve_bytes = reserve_bytes;
    }

    /// Whether free disk space is below the reserve. The reserve is for settlements, not for
    /// publishes.
    pub(crate) fn is_below_reserve(&self) -> bool {
        self.free_bytes.is_some_and(|free| free < self.reserve_bytes)
    }

    /// Number of segments in use.
    pub(crate) fn segments(&self) -> u64 {
        self.space.segments.len() as u64
    }

    /// Writes nothing any more. The content of the disk is unknown after a failed write or sync
    /// (safety rule 18).
    pub(crate) fn stop(&mut self, why: &str) {
        self.stopped = Some(why.to_owned());
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.stopped.is_some()
    }

    /// Why nothing is written any more. `None`: the log works.
    pub(crate) fn stopped(&self) -> Option<&str> {
        self.stopped.as_deref()
    }

    /// Whether everything written so far is on stable storage.
    pub(crate) fn is_synced(&self) -> bool {
        self.in_flight.is_none() && self.writer.buffered_bytes() == 0
    }

    /// The batch that is being synced.
    pub(crate) fn batch_in_flight(&self) -> Option<u64> {
        self.in_flight.as_ref().map(|(batch, _)| *batch)
    }

    /// When there is something to write although no shard wants it.
    pub(crate) fn next_write_at(&self) -> Option<Instant> {
        if self.in_flight.is_some() {
            return None;
        }
        let watermark = self.writer.watermark_lags().then_some(self.last_write + WATERMARK_PAUSE);
        let paused_until = self.last_write + self.write_pause;
        let held = (self.writer.buffered_bytes() > 0 && !self.write_pause.is_zero())
            .then_some(paused_until);
        [watermark, self.next_list_at(), held]
            .into_iter()
            .flatten()
            .min()
            .map(|at| at.max(paused_until))
    }

    /// Remembers what a shard has written: it holds after the next sync.
    pub(crate) fn promise(&mut self, shard: ShardIndex, work: &mut Work) {
        self.promises.rounds.extend(work.rounds.drain(..).map(|round| (shard, round)));
        if let Some(floor) = work.snapshot.take() {
            self.promises.snapshots.push((shard, floor));
            self.snapshots_pending += 1;
        }
        for (place, length) in work.reads.drain(..) {
            let length = self.writer.readable(place, length);
            self.read(Reading::Shard { shard, place }, place, length);
        }
    }

    /// Something was written or settled: segments may have become free.
    pub(crate) fn mark_changed(&mut self) {
        self.has_changed = true;
    }

    /// Whether it is time to [clean](Self::clean): only after progress, and between two batches.
    /// Without an upkeep of the node, the log must have grown by a step.
    pub(crate) fn take_changed(&mut self, now: Instant, has_upkeep: bool) -> bool {
        self.has_changed |= self.clean_at.take_if(|at| *at <= now).is_some();
        let end = self.bytes_before(self.writer.tail().position);
        if has_upkeep {
            self.clean_from_bytes = 0;
        }
        if self.in_flight.is_some() || end < self.clean_from_bytes {
            return false;
        }
        self.clean_from_bytes = end + u64::from(self.segment_bytes / 8).min(CLEANING_STEP_BYTES);
        std::mem::take(&mut self.has_changed)
    }

    /// Requests a read from disk.
    pub(crate) fn read(&mut self, reading: Reading, position: Position, length: u32) {
        self.next_ticket += 1;
        let is_scrub = matches!(reading, Reading::Scrub | Reading::Salvage);
        self.readings.insert(self.next_ticket, reading);
        self.reads.push(ReadRequest { ticket: self.next_ticket, position, length, is_scrub });
    }

    /// See [`crate::node::Node::restore_damaged_segments`].
    pub(crate) fn restore_damaged_segments(&mut self, segments: BTreeSet<u32>) {
        self.scrubber.restore(segments, self.writer.synced_end().segment);
    }

    /// Requests the next read of the scrubber, if it is due.
    pub(crate) fn scrub(&mut self, now: Instant, shards: &Shards) {
        let (active, synced) = (self.writer.active_segment(), self.writer.synced_end().segment);
        let has_space = !self.is_below_reserve();
        if self.scrubber.is_pass_due(now, active, has_space) {
            let is_empty = !shards.iter().any(|shard| shard.store.has_data_in(active));
            let closes = !is_empty && self.scrubber.may_close(now) && has_space;
            if closes {
                self.writer.close_segment();
            }
            let closed = self.space.scrubbable(shards, active + u32::from(closes));
            self.scrubber.begin_due_pass(now, closed, is_empty || closes);
        }
        if let Some(piece) = self.scrubber.next_read(now, shards, synced) {
            self.read(Reading::Scrub, piece.place, piece.length);
        }
    }

    /// Tells the scrubber where the reads of shards have met damage. Returns what is new, in words.
    pub(crate) fn follow_misreads(&mut self, now: Instant, shards: &mut Shards) -> Vec<String> {
        let segments =
            shards.data().flat_map(|it| shards.quiet_mut(it).store.take_suspect_segments());
        let segments = Vec::from_iter(segments).into_iter();
        let closed = || self.space.scrubbable(shards, self.writer.synced_end().segment);
        let news = segments.filter(|segment| self.scrubber.suspect(now, *segment, closed));
        news.map(|it| format!("messages in {it:08x}.seg are damaged or missing")).collect()
    }

    /// Takes the result of the scrubber's read. Returns the damage that it shows, in words.
    pub(crate) fn scrubbed(
        &mut self,
        now: Instant,
        shards: &Shards,
        result: Result<Bytes, String>,
    ) -> Option<String> {
        if self.has_stopped() {
            return None;
        }
        let why = result.as_ref().map_or("cannot be read", |_| "fails its checksum");
        let Position { segment, offset } = self.scrubber.read(now, shards, result)?;
        let endangered = self.scrubber.damaged[&segment].iter();
        let lost =
            String::from_iter(endangered.map(|it| format!("; behind that and in doubt: {it}")));
        Some(format!("its disk is damaged: {segment:08x}.seg {why} after byte {offset}{lost}"))
    }

    /// The start of the log, if it has moved since the last call.
    pub(crate) fn take_new_start(&mut self) -> Option<u32> {
        self.new_start.take()
    }

    /// Reads for the shell, since the last call.
    pub(crate) fn take_reads(&mut self) -> std::vec::Drain<'_, ReadRequest> {
        self.reads.drain(..)
    }

    /// A read has ended. Returns what it was for.
    pub(crate) fn take_reading(&mut self, ticket: u64) -> Option<Reading> {
        self.has_changed = true;
        self.readings.remove(&ticket)
    }

    /// Writes everything that is buffered as one batch, once the batch before it is synced.
    pub(crate) fn write(&mut self, now: Now, shards: &Shards) -> Option<Append> {
        let is_paused = now.monotonic.since(self.last_write) < self.write_pause;
        if self.stopped.is_some() || self.in_flight.is_some() || is_paused {
            return None;
        }
        self.list_entries(now.monotonic, shards);
        if self.writer.buffered_bytes() == 0
            && self.writer.watermark_lags()
            && now.monotonic >= self.last_write + WATERMARK_PAUSE
        {
            self.writer.idle_watermark();
        }
        let append = self.writer.take(now.wall)?;
        self.space
            .segments
            .extend(append.writes.iter().map(|write| (write.segment, now.monotonic)));
        self.in_flight = Some((append.batch, std::mem::take(&mut self.promises)));
        self.last_write = now.monotonic;
        Some(append)
    }

    /// A batch is on stable storage: what was promised holds. Returns whether a batch was in
    /// flight.
    pub(crate) fn synced(&mut self, now: Instant, batch: u64, shards: &mut Shards) -> bool {
        let Some((expected, promises)) = self.in_flight.take() else { return false };
        assert_eq!(expected, batch, "batches are synced one after the other");
        self.has_changed = true;
        if !promises.snapshots.is_empty() || !promises.copies.is_empty() {
            self.clean_from_bytes = 0;
        }
        self.writer.synced(batch);
        self.last_write = now;
        for (shard, round) in promises.rounds {
            shards.get_mut(shard).group.persisted(round);
        }
        for (shard, floor) in promises.snapshots {
            self.snapshots_pending -= 1;
            shards.get_mut(shard).store.snapshot_synced(floor);
        }
        for Copied { shard, address, offset, place } in promises.copies {
            shards.quiet_mut(shard).store.set_place(&address, offset, place);
        }
        true
    }

    /// Appends a list that identifies all entries, if it is due. If bytes before such a list are
    /// corrupt, it tells which entries are lost. Only in the part after the latest list does
    /// corruption cost the whole disk (safety rule 15).
    fn list_entries(&mut self, now: Instant, shards: &Shards) {
        let is_much = self.unlisted_bytes() >= LIST_INTERVAL_BYTES
            || now.since(self.listed.1) >= LIST_INTERVAL;
        let is_quiet = self.next_list_at().is_some_and(|at| at <= now);
        if is_quiet || is_much && self.writer.buffered_bytes() > 0 {
            shards.iter().for_each(|shard| shard.write_identifiers(&mut self.writer));
            self.listed = (self.writer.tail().position, now);
        }
    }

    /// When a list of entries is due although nothing else is written.
    fn next_list_at(&self) -> Option<Instant> {
        (self.unlisted_bytes() > WATERMARK_BYTES && !self.is_below_reserve())
            .then_some(self.last_write + LIST_PAUSE)
    }

    /// Bytes of log since the latest list of entries.
    fn unlisted_bytes(&self) -> u64 {
        self.bytes_before(self.writer.tail().position) - self.bytes_before(self.listed.0)
    }

    fn bytes_before(&self, place: Position) -> u64 {
        u64::from(place.segment) * u64::from(self.segment_bytes) + u64::from(place.offset)
    }
}

#[cfg(test)]
impl Storage {
    /// Copies one message, as if its segment was mostly dead.
    pub(crate) fn copy_message(
        &mut self,
        shards: &Shards,
        shard: ShardIndex,
        (address, offset, place, length): (Address, Offset, Position, u32),
    ) {
        self.to_copy.push_back((Copied { shard, address, offset, place }, length));
        self.copy_messages(shards);
    }

    /// Whether no read is waiting for the disk.
    pub(crate) fn reads_nothing(&self) -> bool {
        self.readings.is_empty()
    }
}
