//! Payload bytes in memory: recent entries with messages, and data read back for a backlog.
//! Bounded; a miss only costs a read.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;
use swarmmq_queues::payload::Position;

/// Memory of an entry beside its bytes: its place in the list, its reference count, and what the
/// allocator adds. At low rates most entries are shorter than this.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// Data read from disk that is kept, in bytes. A single longer read is kept too.
const READ_BYTES_MAX: usize = 4 << 20;
/// Read size if no earlier read precedes the position.
const READ_AHEAD_FIRST_BYTES: u32 = 256 << 10;
/// Read size if the position follows an earlier read. A consumer is then working through a backlog,
/// and each read waits for a batch.
const READ_AHEAD_BYTES: u32 = 1 << 20;
/// Largest gap between two reads that count as consecutive: one message, besides records of other
/// shards.
const READ_GAP_BYTES: u32 = 1 << 20;

/// Result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fetched {
    /// Not in memory.
    Missing,
    /// Bytes as this process wrote them.
    Written(Bytes),
    /// Bytes as read from disk. The caller must verify the checksum.
    Read(Bytes),
}

#[derive(Debug)]
struct Chunk {
    at: Position,
    bytes: Bytes,
}

impl Chunk {
    /// Its bytes from `place` on, if those are at least `length`.
    fn slice(&self, place: Position, length: u32) -> Option<Bytes> {
        if place.segment != self.at.segment || place.offset < self.at.offset {
            return None;
        }
        let from = (place.offset - self.at.offset) as usize;
        let to = from.checked_add(length as usize)?;
        (to <= self.bytes.len()).then(|| self.bytes.slice(from..))
    }
}

/// Cached bytes of one shard's log entries.
#[derive(Debug, Default)]
pub struct Cache {
    written: VecDeque<Chunk>,
    written_bytes: usize,
    read: VecDeque<Chunk>,
    read_bytes: usize,
    /// Position of the read in progress, and whether it reads ahead.
    reading: Option<(Position, bool)>,
    /// Where reading ahead has failed. The bytes behind the message may be the cause.
    failed_ahead: Option<Position>,
}

impl Cache {
    /// Adds an applied entry or a repaired payload that was written to the log at `at`.
    pub fn wrote(&mut self, at: Position, bytes: Bytes) {
        self.written_bytes += bytes.len() + ENTRY_OVERHEAD_BYTES;
        // A repaired payload comes before older entries that are not applied yet.
        let later = self.written.iter().rev().take_while(|chunk| chunk.at > at).count();
        self.written.insert(self.written.len() - later, Chunk { at, bytes });
    }

    /// Adds data read from disk and evicts the oldest such data.
    pub fn fetched(&mut self, at: Position, bytes: Bytes) {
        self.read_bytes += bytes.len();
        while self.read_bytes > READ_BYTES_MAX
            && let Some(oldest) = self.read.pop_front()
        {
            self.read_bytes -= oldest.bytes.len();
        }
        self.read.push_back(Chunk { at, bytes });
    }

    /// Requests the `length` bytes at `place`. Returns position and length of the read, or `None`
    /// while another one is in progress.
    pub fn request(&mut self, place: Position, length: u32) -> Option<(Position, u32)> {
        if self.reading.is_some() {
            return None;
        }
        let is_alone = self.failed_ahead.take() == Some(place);
        let bytes = if is_alone { length } else { self.read_ahead(place, length) };
        self.reading = Some((place, bytes > length));
        Some((place, bytes))
    }

    /// Whether the read in progress is at `place`.
    pub fn awaits(&self, place: Position) -> bool {
        self.reading.is_some_and(|(reading, _)| reading == place)
    }

    /// A read at `place` has ended. Returns whether it has failed, and the next one there will be
    /// shorter.
    pub fn read_ended(&mut self, place: Position, is_ok: bool) -> bool {
        let ended = self.reading.take_if(|(reading, _)| *reading == place);
        let has_failed_ahead = !is_ok && ended.is_some_and(|(_, is_ahead)| is_ahead);
        self.failed_ahead = has_failed_ahead.then_some(place).or(self.failed_ahead);
        has_failed_ahead
    }

    /// How many bytes to read at `place` if `length` bytes are needed there.
    fn read_ahead(&self, place: Position, length: u32) -> u32 {
        let is_sequential = self.read.iter().any(|chunk| {
            let end = chunk.at.offset.saturating_add(chunk.bytes.len() as u32);
            chunk.at.segment == place.segment
                && (chunk.at.offset..=end.saturating_add(READ_GAP_BYTES)).contains(&place.offset)
        });
        length.max(if is_sequential { READ_AHEAD_BYTES } else { READ_AHEAD_FIRST_BYTES })
    }

    /// Drops all data read from disk, for example after a wrong checksum.
    pub fn distrust(&mut self) {
        self.read.clear();
        self.read_bytes = 0;
    }

    /// Drops all that is from segments without a message. Otherwise a quiet shard would keep its
    /// entries for days, and each of them a page of the allocator.
    pub fn retain(&mut self, has_messages: impl Fn(u32) -> bool) {
        let mut end = self.written.len();
        while end > 0 {
            let segment = self.written[end - 1].at.segment;
            let start = self.written.partition_point(|chunk| chunk.at.segment < segment);
            if !has_messages(segment) {
                self.drop_written(start..end);
            }
            end = start;
        }
        self.read.retain(|chunk| has_messages(chunk.at.segment));
        self.read_bytes = self.read.iter().map(|chunk| chunk.bytes.len()).sum();
    }

    /// Memory that the data read from disk takes, in bytes.
    pub fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    /// The payload at `place`. Cost: O(log entries).
    pub fn get(&self, place: Position, length: u32) -> Fetched {
        let mut fetched = self.get_from(place, length);
        if let Fetched::Written(bytes) | Fetched::Read(bytes) = &mut fetched {
            bytes.truncate(length as usize);
        }
        fetched
    }

    /// The same with all bytes that follow it in memory.
    pub fn get_from(&self, place: Position, length: u32) -> Fetched {
        let after = self.written.partition_point(|chunk| chunk.at <= place);
        if let Some(sealed) =
            after.checked_sub(1).and_then(|index| self.written[index].slice(place, length))
        {
            return Fetched::Written(sealed);
        }
        match self.read.iter().rev().find_map(|chunk| chunk.slice(place, length)) {
            Some(sealed) => Fetched::Read(sealed),
            None => Fetched::Missing,
        }
    }

    /// Memory that the written entries take, in bytes.
    pub fn bytes(&self) -> usize {
        self.written_bytes
    }

    /// Drops the oldest entries until at most `bytes_max` are in memory.
    pub fn shrink(&mut self, bytes_max: usize) {
        while self.written_bytes > bytes_max {
            self.drop_written(0..1);
        }
    }

    fn drop_written(&mut self, range: Range<usize>) {
        for chunk in self.written.drain(range) {
            self.written_bytes -= chunk.bytes.len() + ENTRY_OVERHEAD_BYTES;
        }
        // Else every shard would keep the list of its busiest time.
        if self.written.capacity() > 4 * self.written.len() {
            self.written.shrink_to(2 * self.written.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u32) -> Position {
        Position { segment: 1, offset }
    }

    #[test]
    fn a_message_is_found_inside_its_entry() {
        let mut cache = Cache::default();
        cache.wrote(at(100), Bytes::from_static(b"abcdef"));
        cache.wrote(at(200), Bytes::from_static(b"ghi"));
        assert_eq!(cache.get(at(102), 3), Fetched::Written(Bytes::from_static(b"cde")));
        assert_eq!(cache.get(at(200), 3), Fetched::Written(Bytes::from_static(b"ghi")));
        assert_eq!(cache.get(at(104), 9), Fetched::Missing);
        assert_eq!(cache.get(Position { segment: 2, offset: 100 }, 1), Fetched::Missing);
    }

    #[test]
    fn consecutive_reads_are_larger_than_a_single_one() {
        let mut cache = Cache::default();
        assert_eq!(cache.read_ahead(at(100), 10), READ_AHEAD_FIRST_BYTES);
        cache.fetched(at(100), Bytes::from(vec![0; READ_AHEAD_FIRST_BYTES as usize]));
        let end = 100 + READ_AHEAD_FIRST_BYTES;
        assert_eq!(cache.read_ahead(at(end - 5), 10), READ_AHEAD_BYTES);
        assert_eq!(cache.read_ahead(at(end + 300), 2 << 20), 2 << 20, "never less than is wanted");
        assert_eq!(cache.read_ahead(at(99), 10), READ_AHEAD_FIRST_BYTES);
        assert_eq!(cache.read_ahead(at(end + READ_GAP_BYTES + 1), 10), READ_AHEAD_FIRST_BYTES);
        for n in 1..=8 {
            cache.fetched(at(n << 20), Bytes::from(vec![0; 1 << 20]));
        }
        assert_eq!((cache.read.len(), cache.read_bytes), (4, 4 << 20));
    }

    #[test]
    fn the_list_of_tiny_entries_stays_within_the_limit() {
        let mut cache = Cache::default();
        (0..100_000).for_each(|offset| cache.wrote(at(offset), Bytes::from_static(b"a")));
        cache.shrink(100_000);
        assert!(cache.written.capacity() * size_of::<Chunk>() <= 100_000);
    }

    #[test]
    fn only_segments_with_messages_keep_their_entries() {
        let places = [1, 5, 2, 4].map(|segment| [0, 8].map(|offset| Position { segment, offset }));
        for live in 0..1 << 6 {
            let (mut cache, has_messages) = (Cache::default(), |segment| live >> segment & 1 == 1);
            places.as_flattened().iter().for_each(|at| cache.wrote(*at, Bytes::from_static(b"a")));
            cache.retain(has_messages);
            for at in places.as_flattened() {
                assert_eq!(cache.get(*at, 1) != Fetched::Missing, has_messages(at.segment));
            }
            assert_eq!(cache.bytes(), cache.written.len() * (ENTRY_OVERHEAD_BYTES + 1));
        }
    }

    #[test]
    fn the_oldest_entries_are_dropped_first() {
        let mut cache = Cache::default();
        cache.wrote(at(0), Bytes::from_static(b"abcdef"));
        cache.wrote(at(8), Bytes::from_static(b"ghi"));
        cache.shrink(ENTRY_OVERHEAD_BYTES + 5);
        assert_eq!(cache.get(at(0), 1), Fetched::Missing);
        assert_eq!(cache.bytes(), ENTRY_OVERHEAD_BYTES + 3);
        cache.fetched(at(0), Bytes::from_static(b"abcdef"));
        assert_eq!(cache.get(at(0), 1), Fetched::Read(Bytes::from_static(b"a")));
    }
}
