//! Frees segments of the log: writes snapshots, copies the live messages out of old segments, and
//! releases those that nothing needs. `log_compaction` decides which.

use std::time::Duration;

use bytes::Bytes;
use swarmmq_protocol::time::Instant;
use swarmmq_replica::shard::set::{ShardIndex, Shards};

use super::{
    Copied, Reading, Storage,
    log_compaction::{Cleaning, next_step, snapshot_interval},
};

/// Messages copied out of an old segment in one batch.
const COPIES_MAX: usize = 64;
/// Bytes of snapshots after which cleaning leaves the other shards to the next batch.
const SNAPSHOT_STEP_BYTES: u64 = 512 << 10;
/// Chunks that one batch takes ahead of their snapshot: up to 2 MB.
const STEP_CHUNKS: usize = 64;
/// Copies that are planned at once.
const PLANNED_MAX: usize = 16_384;
/// Log that could go is kept only while this multiple of the reserve is free.
const KEEP_LOG_RESERVES: u64 = 4;
/// Log that is kept once a backup exists, whatever its age, in bytes. A restart reads all of it.
const KEPT_BYTES_MAX: u64 = 2 << 30;
/// Pause between checks whether backups still need the segments that are kept for them.
const KEPT_PAUSE: Duration = Duration::from_secs(1);
/// Segments for each millisecond between two surveys. Looking at them takes about 4 us.
const SURVEYED_PER_MS: u64 = 64;

impl Storage {
    /// Returns segments that hold nothing needed, oldest first. Copies the live messages of
    /// segments that are mostly dead. `is_last`: the node ends soon, and its shards write their
    /// last snapshots.
    pub(crate) fn clean(&mut self, now: Instant, shards: &mut Shards, is_last: bool) -> Vec<u32> {
        let kept = self.begin_survey(now, shards);
        shards
            .indices()
            .for_each(|index| shards.quiet_mut(index).store.synced_to(self.writer.synced_end()));
        let released = kept.map_or_else(Vec::new, |kept| self.release(shards, kept));
        if self.snapshots_pending > 0 {
            return released;
        }
        let interval_bytes =
            snapshot_interval(self.memory_bytes, shards).min(self.segment_bytes.into());
        let ends = is_last && !std::mem::replace(&mut self.has_last_snapshots, true);
        let mut is_preparing = false;
        for index in shards.indices() {
            let store = &shards[index].store;
            if ends && store.can_write() {
                self.write_snapshot(shards, index);
            } else if store.wants_snapshot(interval_bytes) && !is_preparing {
                is_preparing = !self.write_snapshot_in_steps(shards, index);
            }
        }
        if self.snapshots_pending > 0 || is_preparing {
            return released;
        }
        self.copy_messages(shards);
        let Some(kept) = kept.filter(|_| !self.is_copying()) else { return released };
        match self.next_cleaning(shards, kept) {
            Cleaning::Nothing => {}
            Cleaning::Checkpoint(oldest) => self.write_some_snapshots(shards, &oldest, None),
            Cleaning::Snapshot(segment, pinning) => {
                self.write_some_snapshots(shards, &pinning, Some(segment));
            }
            Cleaning::Copy(segment, pinning) => {
                self.plan_copies(shards, segment, &pinning);
                self.copy_messages(shards);
            }
        }
        released
    }

    /// Whether this cleaning looks at all segments, and if so the oldest one that is kept. In a
    /// long log most do not, so that a batch costs no more beside a backlog.
    fn begin_survey(&mut self, now: Instant, shards: &Shards) -> Option<u32> {
        if now < self.next_survey {
            self.clean_at = Some(self.next_survey);
            return None;
        }
        self.next_survey = now + Duration::from_millis(self.segments() / SURVEYED_PER_MS);
        Some(self.oldest_kept(now, shards.catalog()))
    }

    /// Returns the segments below `kept` that hold nothing needed, and moves the start of the log.
    fn release(&mut self, shards: &mut Shards, kept: u32) -> Vec<u32> {
        let released = self.space.release(shards, kept);
        if let Some(segment) = released.last() {
            shards
                .indices()
                .for_each(|index| shards.quiet_mut(index).store.segment_released(*segment));
        }
        self.new_start = self.space.advance_start(shards, kept);
        self.scrubber
            .damaged
            .retain(|it, _| shards.iter().any(|shard| shard.store.has_data_in(*it)));
        released
    }

    /// Damaged segments are emptied first, unless their copies would use up the reserve.
    fn next_cleaning(&self, shards: &Shards, kept: u32) -> Cleaning {
        let damaged = self.scrubber.damaged.iter().filter(|_| !self.is_below_reserve());
        let mut steps = damaged.map(|(segment, endangered)| match next_step(shards, *segment) {
            Cleaning::Copy(segment, mut pinning) => {
                pinning.retain(|it| endangered.is_empty() || !shards[*it].store.is_only_copy());
                if pinning.is_empty() {
                    Cleaning::Nothing
                } else {
                    Cleaning::Copy(segment, pinning)
                }
            }
            other => other,
        });
        match steps.find(|step| *step != Cleaning::Nothing) {
            Some(step) => step,
            None if self.has_space() && self.space.is_short(shards) => Cleaning::Nothing,
            None => self.space.cleaning(shards, kept, u64::from(self.segment_bytes)),
        }
    }

    fn has_space(&self) -> bool {
        self.free_bytes.is_none_or(|free| free / KEEP_LOG_RESERVES >= self.reserve_bytes)
    }

    /// Oldest segment that stays although no shard may need it: the active one, or an older one for
    /// backups. These give way before they fill the disk.
    fn oldest_kept(&mut self, now: Instant, catalog: &swarmmq_catalog::Catalog) -> u32 {
        let active = self.writer.active_segment();
        let keep_log = catalog.values.keep_log;
        let has_backup = crate::views::backup::has_backup(catalog);
        if self.exports.is_empty() && keep_log.is_zero() && !has_backup {
            return active;
        }
        self.expire_exports(now);
        self.clean_at = Some(now + KEPT_PAUSE);
        // The positions of kept entries take memory: at most an eighth of their length.
        let segments = KEPT_BYTES_MAX.min(self.memory_bytes) / u64::from(self.segment_bytes);
        let by_size = has_backup.then(|| active.saturating_sub(segments.max(1) as u32));
        let by_age = self.space.oldest_written_within(now, keep_log);
        let recent = by_size.into_iter().chain(by_age).filter(|_| self.has_space());
        let exported = self.exports.values().map(|export| export.oldest_segment);
        // At the reserve itself, a slow backup would already have publishes refused.
        let has_margin = self.free_bytes.is_none_or(|free| free / 2 >= self.reserve_bytes);
        exported.filter(|_| has_margin).chain(recent).fold(active, u32::min)
    }

    /// Whether the last snapshots before the node ends were begun.
    pub(crate) fn has_last_snapshots(&self) -> bool {
        self.has_last_snapshots
    }

    /// Writes a snapshot, or some of its chunks if those would stall the event loop. Returns
    /// whether it is written. Otherwise the next step follows when this one is synced.
    fn write_snapshot_in_steps(&mut self, shards: &mut Shards, index: ShardIndex) -> bool {
        let is_ready = shards.quiet_mut(index).prepare_snapshot(STEP_CHUNKS, &mut self.writer);
        if is_ready {
            self.write_snapshot(shards, index);
        }
        is_ready
    }

    /// Writes snapshots of as many of these shards as suit one batch, with their chunks that lie in
    /// the segment `emptied`.
    fn write_some_snapshots(
        &mut self,
        shards: &mut Shards,
        indices: &[ShardIndex],
        emptied: Option<u32>,
    ) {
        let mut bytes = 0;
        for index in indices.iter().copied() {
            if let Some(segment) = emptied {
                shards.quiet_mut(index).store.forget_chunks_in(segment);
            }
            if !self.write_snapshot_in_steps(shards, index) {
                break;
            }
            bytes += shards[index].store.snapshot_bytes();
            if bytes >= SNAPSHOT_STEP_BYTES {
                break;
            }
        }
    }

    pub(crate) fn write_snapshot(&mut self, shards: &mut Shards, index: ShardIndex) {
        let floor = shards.quiet_mut(index).write_snapshot(&mut self.writer);
        self.promises.snapshots.push((index, floor));
        self.snapshots_pending += 1;
        self.snapshots_total += 1;
    }

    /// Whether messages are on their way from old segments to the end of the log.
    fn is_copying(&self) -> bool {
        let in_flight = self.in_flight.iter().map(|(_, promises)| promises);
        !self.to_copy.is_empty()
            || self.copies_reading > 0
            || in_flight.chain([&self.promises]).any(|promises| !promises.copies.is_empty())
    }

    /// Plans to copy messages of these shards out of `segment`.
    fn plan_copies(&mut self, shards: &Shards, segment: u32, pinning: &[ShardIndex]) {
        for shard in pinning.iter().copied() {
            let some =
                shards[shard].store.messages_in(segment).take(PLANNED_MAX - self.to_copy.len());
            for (address, offset, place, length) in some {
                self.to_copy.push_back((Copied { shard, address, offset, place }, length));
            }
        }
    }

    /// Reads the next messages to copy.
    pub(super) fn copy_messages(&mut self, shards: &Shards) {
        while self.copies_reading < COPIES_MAX
            && let Some((copied, length)) = self.to_copy.pop_front()
        {
            // Settled in the meantime: its segment may be gone.
            let place = copied.place;
            if !shards[copied.shard].store.lies_at(&copied.address, copied.offset, place) {
                continue;
            }
            self.copies_reading += 1;
            self.copies_total += 1;
            self.read(Reading::Copy(copied), place, length);
        }
    }

    /// Writes a message that was read from an old segment to the end of the log.
    pub(crate) fn write_copy(
        &mut self,
        shards: &mut Shards,
        copied: Copied,
        result: Result<Bytes, String>,
    ) {
        self.copies_reading -= 1;
        shards.mark(copied.shard);
        let shard = shards.quiet_mut(copied.shard);
        match result {
            Ok(sealed) => {
                if let Some(place) = shard.store.write_moved(
                    &mut self.writer,
                    &copied.address,
                    copied.offset,
                    &sealed,
                ) {
                    self.promises.copies.push(Copied { place, ..copied });
                }
            }
            Err(_) => shard.store.lose_at(copied.place),
        }
    }
}
