//! What this replica has in the log of its node: hard state, entries, snapshots, and where they
//! are.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use swarmmq_codec::{DecodeError, Field, Reader, put_name};
use swarmmq_protocol::id::{Address, ShardId};
use swarmmq_queues::{
    payload::{Position, crc32c},
    state::State,
};

use super::{applied_entries::AppliedEntries, entry::Entry};
use crate::{
    log::{Extent, Writer, record::Label},
    raft::{
        consensus::{Hard, LogEntry},
        identifiers::Identifiers,
        membership::Membership,
    },
    shard::state::ReplicaState,
    wire::consensus::EntryKind,
};

/// Log record: hard state of consensus.
pub const RECORD_HARD: u8 = 1;
/// Log record: one entry.
pub const RECORD_ENTRY: u8 = 2;
/// Log record: part of a snapshot.
pub const RECORD_SNAPSHOT: u8 = 3;
/// Log record: a live message, copied out of an old segment or fetched from another replica.
pub const RECORD_MOVED: u8 = 4;
/// Log record: one entry that changes the membership of the shard.
pub const RECORD_MEMBERSHIP: u8 = 5;
/// Log record: part of a snapshot received from another replica. It voids what the log held before.
pub const RECORD_INSTALLED: u8 = 6;
/// Log record: index and term of every entry, stored apart from the entries, with hard state and
/// membership.
pub const RECORD_IDENTIFIERS: u8 = 7;
/// Log record: a packed chunk or a payload that counts only once a snapshot names it.
pub const RECORD_NAMED: u8 = 8;

/// State bytes in one snapshot record.
const SNAPSHOT_PART_BYTES: usize = 4 << 20;
/// Most bytes before the state in a snapshot record: its number, their count, hard state, and a
/// position. The state includes every [`RECORD_MOVED`] before that position.
const SNAPSHOT_HEAD_BYTES: usize = 40;
/// Mirrors of chunks that one snapshot writes. That takes some milliseconds.
const MIRRORS_MAX: usize = 1024;
/// Log written between snapshots, as a multiple of the latest snapshot's length. Snapshots then add
/// at most a quarter to the log. In return, a restart reads up to this much more log.
pub const SNAPSHOT_PAYS: u64 = 4;
/// Messages stored or leased between two snapshots, which a restart applies again. With keys that
/// takes up to a second. Bytes would not tell: one short checkout leases a thousand.
const REPLAYED_MESSAGES_MAX: u64 = 1 << 18;
/// Bytes of an entry's record in addition to its data, estimated.
pub(super) const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// An entry that is in the log but not applied yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unapplied {
    pub(super) index: u64,
    pub(super) term: u64,
    /// [`NOWHERE`](swarmmq_queues::payload::NOWHERE) if the entry is lost.
    pub(super) place: Position,
}

/// The latest snapshot in the log.
#[derive(Clone, Copy, Debug, Default)]
struct LatestSnapshot {
    bytes: u64,
    /// Messages without payload in it.
    holes: u64,
    /// It has left mirrors to the next one.
    lacks_mirrors: bool,
}

/// Bytes of packed chunks, by segment.
pub(super) type ChunkBytes = BTreeMap<u32, u64>;

/// What the log has of the chunks of `state`.
pub(super) fn chunk_bytes(state: &State) -> ChunkBytes {
    let mut all = ChunkBytes::new();
    for chunk in state.packed() {
        for place in chunk.places() {
            let bytes = chunk.encoded().0.len() as u64 + ENTRY_OVERHEAD_BYTES;
            *all.entry(place.segment).or_default() += bytes;
        }
    }
    all
}

/// Reads the address that a [`RECORD_MOVED`] begins with. The payload follows it.
pub(super) fn read_moved_address(reader: &mut Reader<&[u8]>) -> Result<Address, DecodeError> {
    reader.name_as("address", |text| Address::parse_any(text).ok())
}

/// This replica's records in the log of its node.
#[derive(Debug)]
pub(super) struct ReplicaLog {
    shard: ShardId,
    applied: AppliedEntries,
    unapplied: VecDeque<Unapplied>,
    /// Term of the latest applied entry.
    applied_term: u64,
    /// Index and term of every entry that is, or should be, in the log above the latest snapshot.
    identifiers: Identifiers,
    snapshot: LatestSnapshot,
    /// Chunks of the snapshots that a restart may use, each with the end of its snapshot.
    chunks: VecDeque<(Position, ChunkBytes)>,
    /// Snapshots that are not synced yet.
    snapshots_unsynced: u32,
    bytes_since_snapshot: u64,
    /// Messages that were stored or leased since.
    pub(super) messages_since_snapshot: u64,
    /// Oldest segment that this shard needs, apart from segments with live messages.
    floor_segment: u32,
}

/// A replica's log as found after a restart.
#[derive(Debug, Default)]
pub(super) struct RecoveredLog {
    pub(super) applied: AppliedEntries,
    pub(super) unapplied: VecDeque<Unapplied>,
    pub(super) applied_term: u64,
    pub(super) identifiers: Identifiers,
    pub(super) entry_bytes: u64,
    pub(super) snapshot_bytes: u64,
    pub(super) chunks: ChunkBytes,
    pub(super) holes: u64,
    pub(super) floor_segment: u32,
}

impl ReplicaLog {
    pub(super) fn new(shard: ShardId, found: RecoveredLog) -> Self {
        Self {
            shard,
            applied: found.applied,
            unapplied: found.unapplied,
            applied_term: found.applied_term,
            identifiers: found.identifiers,
            snapshot: LatestSnapshot {
                bytes: found.snapshot_bytes,
                holes: found.holes,
                lacks_mirrors: false,
            },
            chunks: [(Position::default(), found.chunks)].into(),
            snapshots_unsynced: 0,
            bytes_since_snapshot: found.entry_bytes,
            messages_since_snapshot: 0,
            floor_segment: found.floor_segment,
        }
    }

    /// Term of the latest applied entry.
    pub(super) fn applied_term(&self) -> u64 {
        self.applied_term
    }

    /// Term of the entry at `index`.
    pub(super) fn term(&self, index: u64) -> u64 {
        self.identifiers.term(index).unwrap_or(self.applied_term)
    }

    /// Index up to which the latest snapshot on disk goes.
    pub(super) fn snapshot_index(&self) -> u64 {
        self.identifiers.base().0
    }

    pub(super) fn append_hard(&self, hard: Hard, log: &mut Writer) {
        log.append(RECORD_HARD, self.shard.0, 0, hard.term, &[&hard.to_bytes()]);
    }

    /// Appends an entry, which replaces all entries from its index on.
    pub(super) fn append(&mut self, entry: &LogEntry, log: &mut Writer) {
        let kind = match entry.kind {
            EntryKind::Normal => RECORD_ENTRY,
            EntryKind::Membership => RECORD_MEMBERSHIP,
        };
        while self.unapplied.back().is_some_and(|last| last.index >= entry.index) {
            self.unapplied.pop_back();
        }
        let before = self.unapplied.back().map_or(0, |last| last.term);
        assert!(before <= entry.term, "terms rise along the log");
        let label = Label { kind, shard: self.shard.0, index: entry.index, epoch: entry.term };
        let place = log.append_shared(label, &entry.data);
        self.identifiers.appended(entry.index, entry.term);
        self.bytes_since_snapshot += entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES;
        self.unapplied.push_back(Unapplied { index: entry.index, term: entry.term, place });
    }

    /// Position of an entry that is not applied yet.
    pub(super) fn place(&self, index: u64) -> Option<Position> {
        self.unapplied.iter().find(|entry| entry.index == index).map(|entry| entry.place)
    }

    /// See [`AppliedEntries::since`].
    pub(super) fn applied_since(&self, index: u64, term: u64) -> Option<Vec<Extent>> {
        self.applied.since(index, term)
    }

    pub(super) fn segment_released(&mut self, segment: u32) {
        self.applied.segment_released(segment);
    }

    /// Frees the room that the replay at a start or a burst has needed.
    pub(super) fn shrink(&mut self) {
        self.unapplied.shrink_to(2 * self.unapplied.len().max(32));
    }

    /// The entry at `index`, of `length` bytes, is applied now. Returns its position.
    pub(super) fn apply(&mut self, index: u64, length: u32) -> Position {
        loop {
            let entry = self.unapplied.pop_front().expect("a committed entry was appended before");
            assert!(entry.index <= index, "the log has no gap before a committed entry");
            if entry.index == index {
                self.applied_term = entry.term;
                self.applied.push(index, entry.term, Extent { place: entry.place, length });
                return entry.place;
            }
        }
    }

    /// Another state replaces the applied one.
    ///
    /// * `kept_above`: index above which unapplied entries stay. `None`: none stays.
    pub(super) fn replace_state(&mut self, term: u64, kept_above: Option<u64>) {
        self.applied_term = term;
        self.unapplied.retain(|entry| kept_above.is_some_and(|index| entry.index > index));
    }

    /// Appends a snapshot of `state`. Returns the oldest segment needed once it is synced.
    ///
    /// * `kind`: [`RECORD_SNAPSHOT`] or [`RECORD_INSTALLED`].
    pub(super) fn append_snapshot(
        &mut self,
        kind: u8,
        state: &mut ReplicaState,
        hard: Hard,
        log: &mut Writer,
    ) -> u32 {
        let lacks_mirrors = !self.append_mirrors(&mut state.data, MIRRORS_MAX, log);
        self.append_chunks(&mut state.data, usize::MAX, log);
        let bytes = state.to_logged();
        // A copy counts once it is synced, and after a restart once its entry is applied.
        let needed =
            self.unapplied.iter().take(1).map(|it| it.place).fold(log.synced_end(), Ord::min);
        let position = [needed.segment, needed.offset].map(u32::to_be_bytes);
        let part_bytes = SNAPSHOT_PART_BYTES.min(log.body_bytes_max() - SNAPSHOT_HEAD_BYTES);
        let parts: Vec<&[u8]> = bytes.chunks(part_bytes).collect();
        for (part, chunk) in parts.iter().enumerate() {
            let mut numbers = [0; 8];
            numbers[..4].copy_from_slice(&(part as u32).to_be_bytes());
            numbers[4..].copy_from_slice(&(parts.len() as u32).to_be_bytes());
            let body: [&[u8]; 4] = [&numbers, &hard.to_bytes(), position.as_flattened(), chunk];
            log.append(kind, self.shard.0, state.applied, self.applied_term, &body);
        }
        self.chunks.push_back((log.tail().position, chunk_bytes(&state.data)));
        if kind == RECORD_INSTALLED {
            self.identifiers = Identifiers::new(state.applied, self.applied_term);
        } else {
            self.identifiers.included(state.applied, self.applied_term);
        }
        self.applied.end_at(state.applied, self.applied_term);
        (self.bytes_since_snapshot, self.messages_since_snapshot) = (0, 0);
        self.snapshot = LatestSnapshot {
            bytes: bytes.len() as u64,
            holes: state.data.hole_count(),
            lacks_mirrors,
        };
        needed.segment
    }

    /// Appends up to `count_max` chunks that the log lacks, and returns whether those were all. One
    /// that fits no record stays within the snapshot.
    pub(super) fn append_chunks(
        &self,
        state: &mut State,
        count_max: usize,
        log: &mut Writer,
    ) -> bool {
        let bytes_max = log.body_bytes_max();
        let mut lacking = state
            .packed_mut()
            .filter(|it| it.stored.is_none() && it.encoded().0.len() <= bytes_max);
        for chunk in lacking.by_ref().take(count_max) {
            let (bytes, ..) = chunk.encoded();
            chunk.stored = Some((self.append_chunk(bytes, log), crc32c(bytes)));
        }
        lacking.next().is_none()
    }

    /// Appends a second copy of chunks that lie in an earlier segment, and returns whether those
    /// were all. Without one chunk the whole state is lost, so one segment must not decide that.
    pub(super) fn append_mirrors(
        &self,
        state: &mut State,
        count_max: usize,
        log: &mut Writer,
    ) -> bool {
        let active = log.active_segment();
        let is_old = |(place, _): (Position, u32)| place.segment < active;
        let mut lacking =
            state.packed_mut().filter(|it| it.mirror.is_none() && it.stored.is_some_and(is_old));
        for chunk in lacking.by_ref().take(count_max) {
            chunk.mirror = Some(self.append_chunk(chunk.encoded().0, log));
        }
        lacking.next().is_none()
    }

    fn append_chunk(&self, bytes: &Bytes, log: &mut Writer) -> Position {
        let label = Label { kind: RECORD_NAMED, shard: self.shard.0, index: 0, epoch: 0 };
        log.append_shared(label, bytes)
    }

    /// The log is synced up to `end`. Only the latest snapshot before that can still be used.
    pub(super) fn synced_to(&mut self, end: Position) {
        while self.chunks.get(1).is_some_and(|(later, _)| *later <= end) {
            self.chunks.pop_front();
        }
    }

    /// Segments with chunks that a restart may read, and their bytes. A segment can repeat.
    pub(super) fn chunk_segments(&self) -> impl Iterator<Item = (u32, u64)> {
        self.chunks.iter().flat_map(|(_, all)| all).map(|(segment, bytes)| (*segment, *bytes))
    }

    /// The caller will report a snapshot with [`ReplicaLog::snapshot_synced`].
    pub(super) fn await_snapshot(&mut self) {
        self.snapshots_unsynced += 1;
    }

    /// A snapshot is synced. Below `floor_segment` only live messages are needed. Returns whether
    /// all snapshots are synced.
    pub(super) fn snapshot_synced(&mut self, floor_segment: u32) -> bool {
        assert!(self.snapshots_unsynced > 0, "only a snapshot that was written is synced");
        self.floor_segment = floor_segment;
        self.snapshots_unsynced -= 1;
        self.snapshots_unsynced == 0
    }

    /// Appends a copy of a message's payload. Returns its position.
    pub(super) fn append_moved(
        &mut self,
        address: &Address,
        offset: u64,
        sealed: &[u8],
        log: &mut Writer,
    ) -> Position {
        self.bytes_since_snapshot += sealed.len() as u64 + ENTRY_OVERHEAD_BYTES;
        let mut head = Vec::with_capacity(address.as_str().len() + 1);
        put_name(&mut head, address.as_str());
        let place = log.append(RECORD_MOVED, self.shard.0, offset, 0, &[&head, sealed]);
        Position { segment: place.segment, offset: place.offset + head.len() as u32 }
    }

    /// Appends a payload of a state whose snapshot will follow.
    pub(super) fn append_payload(&self, offset: u64, sealed: &[u8], log: &mut Writer) -> Position {
        log.append(RECORD_NAMED, self.shard.0, offset, 0, &[sealed])
    }

    /// Appends index and term of all entries, with hard state and membership.
    pub(super) fn append_identifiers(&self, membership: &Membership, hard: Hard, log: &mut Writer) {
        let mut body = BytesMut::with_capacity(128);
        body.extend_from_slice(&hard.to_bytes());
        self.identifiers.put(&mut body);
        membership.put(&mut body);
        // With extremely many terms the record would be too long. The previous one has to suffice.
        if body.len() <= log.body_bytes_max() {
            log.append(
                RECORD_IDENTIFIERS,
                self.shard.0,
                self.identifiers.last(),
                hard.term,
                &[&body],
            );
        }
    }

    /// Oldest segment that the shard needs, apart from segments with live messages.
    pub(super) fn floor_segment(&self) -> u32 {
        self.floor_segment
    }

    /// Oldest segment with an entry that is not applied yet.
    pub(super) fn oldest_unapplied(&self) -> Option<u32> {
        self.unapplied.front().map(|entry| entry.place.segment)
    }

    /// Whether all entries before `end` are applied.
    pub(super) fn has_applied_to(&self, end: Position) -> bool {
        self.unapplied.front().is_none_or(|entry| entry.place >= end)
    }

    pub(super) fn bytes_since_snapshot(&self) -> u64 {
        self.bytes_since_snapshot
    }

    pub(super) fn snapshot_bytes(&self) -> u64 {
        self.snapshot.bytes
    }

    /// Messages without payload in the latest snapshot.
    pub(super) fn snapshot_holes(&self) -> u64 {
        self.snapshot.holes
    }

    /// Whether a restart would replay so much that a snapshot pays, or mirrors wait for one.
    ///
    /// * `interval_bytes`: smallest log between two snapshots.
    pub(super) fn snapshot_pays(&self, interval_bytes: u64) -> bool {
        self.bytes_since_snapshot > interval_bytes.max(self.snapshot.bytes * SNAPSHOT_PAYS)
            || self.messages_since_snapshot
                > REPLAYED_MESSAGES_MAX.max(self.snapshot.bytes / SNAPSHOT_PAYS)
            || self.snapshot.lacks_mirrors
    }
}

/// The events of an entry in the log. `None`: it begins a term, or changes the membership.
pub(super) fn events_of(entry: &LogEntry) -> Option<Entry> {
    let has_events = entry.kind == EntryKind::Normal && !entry.data.is_empty();
    has_events.then(|| Entry::read(&entry.data).expect("a leader wrote it, and its checksum holds"))
}
