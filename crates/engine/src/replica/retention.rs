//! Log retention of a shard: snapshots, live messages copied out of old segments, and payload
//! reads.

use bytes::Bytes;
use swarmmq_protocol::{
    error::Code,
    id::{Address, Offset},
};
use swarmmq_queues::{
    bug::Bug,
    payload::{NOWHERE, Position},
};

use super::{Shard, Status, Work, cache, replica_log::RECORD_SNAPSHOT};
use crate::log::Writer;

impl Shard {
    /// Oldest segment with records that this shard still needs, apart from live messages.
    pub fn floor_segment(&self) -> u32 {
        // A snapshot being received refers to segments that our own state may release meanwhile.
        let is_foreign =
            self.snapshot_receiver.is_some() || self.is_stateless() || self.needs_salvage();
        let floor = if is_foreign { 0 } else { self.records.floor_segment() };
        floor.min(self.oldest_misread().unwrap_or(u32::MAX))
    }

    /// Oldest segment that must stay even if a new snapshot is written. It holds entries that are
    /// not applied yet. 0 while it is unknown what will be needed.
    pub fn anchor(&self) -> u32 {
        if !self.can_write() || self.snapshot_receiver.is_some() || self.needs_salvage() {
            return 0;
        }
        let segments = [self.records.oldest_unapplied(), self.oldest_misread()];
        segments.into_iter().flatten().min().unwrap_or(u32::MAX)
    }

    /// Index of the latest applied entry, and bytes logged since the latest snapshot. While both
    /// stay the same, so does the needed part of the log.
    pub fn extent(&self) -> (u64, u64) {
        (self.state.applied, self.records.bytes_since_snapshot())
    }

    /// Length of the latest snapshot in bytes.
    pub fn snapshot_bytes(&self) -> u64 {
        self.records.snapshot_bytes()
    }

    /// Whether a snapshot of the current state may be written.
    pub fn can_write(&self) -> bool {
        !self.is_stopped() && !self.is_stateless() && !self.is_in_doubt()
    }

    /// Whether a new snapshot is due.
    pub fn wants_snapshot(&self, interval_bytes: u64) -> bool {
        // A single replica can restart only if its snapshot lists the missing payloads.
        let is_alone = self.state.membership.members().count() == 1;
        let is_news = is_alone && self.state.data.hole_count() > self.records.snapshot_holes();
        self.can_write() && (self.records.snapshot_pays(interval_bytes) || is_news)
    }

    /// Appends a snapshot of the state. Returns the oldest segment needed once it is synced. The
    /// caller reports that with [`Shard::snapshot_synced`].
    pub fn write_snapshot(&mut self, log: &mut Writer) -> u32 {
        self.records.await_snapshot();
        self.put_snapshot(RECORD_SNAPSHOT, log)
    }

    pub(super) fn put_snapshot(&mut self, kind: u8, log: &mut Writer) -> u32 {
        self.records.append_snapshot(kind, &mut self.state, self.group.consensus().hard(), log)
    }

    /// Writes a snapshot of a state that replaces the previous one. Until it is synced, this
    /// replica takes no part in consensus.
    pub(super) fn restart_from_snapshot(&mut self, kind: u8, log: &mut Writer, work: &mut Work) {
        self.status = Status::Recovering;
        self.records.await_snapshot();
        work.snapshot = Some(self.put_snapshot(kind, log));
        work.regrouped = true;
    }

    /// The snapshot is synced. Below `floor_segment` only live messages are needed.
    pub fn snapshot_synced(&mut self, floor_segment: u32) {
        let are_synced = self.records.snapshot_synced(floor_segment);
        if are_synced && self.status == Status::Recovering {
            self.status = Status::Running;
        }
    }

    /// The log no longer has this segment, nor any before it.
    pub fn segment_released(&mut self, segment: u32) {
        self.records.segment_released(segment);
    }

    /// Appends index and term of all entries, with hard state and membership.
    pub fn write_identifiers(&self, log: &mut Writer) {
        self.records.append_identifiers(&self.state.membership, self.group.consensus().hard(), log);
    }

    /// Live messages with payloads in `segment`. Cost: O(chunks + these messages).
    pub fn messages_in(
        &self,
        segment: u32,
    ) -> impl Iterator<Item = (Address, Offset, Position, u32)> {
        self.state.data.queues.active().flat_map(move |queue| {
            let there = queue.in_segments(move |it| it == segment);
            there.map(|(at, it)| (queue.address.clone(), Offset(at), it.place, it.length))
        })
    }

    /// Segments with chunks of the index that a restart may read, and their bytes.
    pub(crate) fn chunk_segments(&self) -> impl Iterator<Item = (u32, u64)> {
        self.records.chunk_segments().filter(|_| !self.bugs.has(Bug::ReleaseNamedChunks))
    }

    /// Whether payloads or chunks lie in `segment`, misread ones included.
    pub(crate) fn has_data_in(&self, segment: u32) -> bool {
        self.state.data.live_segments().contains_key(&segment)
            || self.chunk_segments().any(|(it, _)| it == segment)
            || self.has_misread_in(segment)
    }

    /// Whether payloads or chunks lie behind `place`, a boundary of records, in the same segment.
    pub(crate) fn has_data_after(&self, place: Position) -> bool {
        let mut chunks = self.state.data.packed().flat_map(|chunk| chunk.places());
        self.state
            .data
            .overlapping(&[(place, Position { offset: u32::MAX, ..place })])
            .next()
            .is_some()
            || chunks.any(|at| at.segment == place.segment && at > place)
    }

    /// Makes the next snapshot write the chunks again that lie in `segment`.
    pub(crate) fn forget_chunks_in(&mut self, segment: u32) {
        for chunk in self.state.data.packed_mut() {
            chunk.forget_places(|place| place.segment == segment);
        }
    }

    /// The log is synced up to `end`.
    pub(crate) fn synced_to(&mut self, end: Position) {
        self.records.synced_to(end);
    }

    /// Whether the message exists and its payload is at `place`.
    pub fn lies_at(&self, address: &Address, offset: Offset, place: Position) -> bool {
        let message = self.state.data.queues.get(address).and_then(|queue| queue.stored(offset.0));
        message.is_some_and(|message| message.place == place)
    }

    /// Verifies a live message's payload and appends a copy of it. `None`: no copy was written.
    pub fn write_moved(
        &mut self,
        log: &mut Writer,
        address: &Address,
        offset: Offset,
        sealed: &[u8],
    ) -> Option<Position> {
        let message = self.state.data.queues.get(address)?.stored(offset.0)?;
        if swarmmq_queues::payload::crc32c(sealed) != message.crc {
            self.lose(address, offset);
            return None;
        }
        Some(self.records.append_moved(address, offset.0, sealed, log))
    }

    /// The copy is synced. The message uses it from now on.
    pub fn set_place(&mut self, address: &Address, offset: Offset, place: Position) {
        self.state.data.set_place(address, offset.0, place);
    }

    /// Payload of a message for a reader outside any group. `None`: it is not in memory, and a read
    /// is requested.
    pub fn peek(
        &mut self,
        place: Position,
        length: u32,
        crc: u32,
        work: &mut Work,
    ) -> Option<Result<Bytes, Code>> {
        if place == NOWHERE {
            return Some(Err(Code::Corrupt));
        }
        match self.cache.get(place, length) {
            cache::Fetched::Written(sealed) => Some(Ok(sealed)),
            cache::Fetched::Read(sealed) if swarmmq_queues::payload::crc32c(&sealed) == crc => {
                Some(Ok(sealed))
            }
            cache::Fetched::Read(_) => {
                self.lose_at(place);
                Some(Err(Code::Corrupt))
            }
            cache::Fetched::Missing => {
                work.reads.extend(self.cache.request(place, length));
                None
            }
        }
    }

    /// Takes bytes that were requested from the log. An unreadable range counts as damaged, like
    /// bytes with a wrong checksum, once the message alone is unreadable too.
    pub fn read(&mut self, place: Position, result: Result<Bytes, String>) {
        let is_for_cache = self.cache.awaits(place);
        let can_read_less = self.cache.read_ended(place, result.is_ok());
        match result {
            Ok(bytes) if is_for_cache => self.cache.fetched(place, bytes),
            Ok(bytes) => self.read_again(place, &bytes),
            Err(_) if can_read_less || !is_for_cache => {}
            Err(_) => self.lose_at(place),
        }
    }

    /// Checks the messages within `bytes`, which were read at `place`.
    pub(crate) fn check_read(&mut self, place: Position, bytes: &[u8]) {
        let range = [(place, Position { offset: place.offset + bytes.len() as u32, ..place })];
        let wrong =
            self.state.data.overlapping(&range).filter_map(|(address, (offset, message))| {
                let from = message.place.offset.checked_sub(place.offset)? as usize;
                let sealed = bytes.get(from..from + message.length as usize)?;
                (swarmmq_queues::payload::crc32c(sealed) != message.crc)
                    .then(|| (address.clone(), Offset(offset)))
            });
        for (address, offset) in Vec::from_iter(wrong) {
            self.lose(&address, offset);
        }
    }

    /// Bytes that were read from disk and are still in memory.
    pub fn read_bytes(&self) -> usize {
        self.cache.read_bytes()
    }

    /// Drops what was read for messages that are gone.
    pub fn forget_reads(&mut self) {
        self.cache.retain_read(|segment| self.state.data.live_segments().contains_key(&segment));
    }

    /// Bytes of recently written entries in memory.
    pub fn cache_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// Drops payload bytes from memory, oldest first.
    pub fn shrink_cache(&mut self, bytes_max: usize) {
        self.cache.shrink(bytes_max);
    }

    /// Bytes of entries kept in memory for replicas that lag. The payload cache shares many of
    /// them.
    pub fn retained_bytes(&self) -> usize {
        self.group.consensus().retained_bytes() as usize
    }

    /// Drops applied entries, oldest first. A replica that lags further catches up through a
    /// snapshot.
    pub fn shrink_retained(&mut self, bytes_max: usize) {
        self.group.shrink(bytes_max as u64);
    }
}
