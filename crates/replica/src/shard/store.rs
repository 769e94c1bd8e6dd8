//! What a replica has on its own disk: its state, its part of the log, and what of that it still
//! needs. `payloads.rs` reads and moves messages there, and `repair/` gets back what is damaged.
//!
//! Absent here: consensus, and all that only a leader does.

use swarmmq_queues::{
    bug::{Bug, Bugs},
    payload::Position,
};

use super::{
    cache::Cache, repair::Repair, replica_log::ReplicaLog, snapshot_receiver::SnapshotReceiver,
    state::ReplicaState,
};

/// Whether a replica works.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Running,
    /// It restarted from a state that is not synced yet. Until it is, the replica takes no part in
    /// consensus.
    Recovering,
    /// The log has stopped, and with it the shard for good.
    Stopped {
        why: String,
    },
}

/// The stored part of one replica.
#[derive(Debug)]
pub struct Store {
    /// Id of this replica in its consensus group.
    pub(super) replica: u64,
    pub(super) status: Status,
    /// The queues, as of the latest applied entry.
    pub(super) state: ReplicaState,
    /// This replica's part of the log.
    pub(super) records: ReplicaLog,
    pub(super) cache: Cache,
    pub(super) repair: Repair,
    /// Snapshot transfer from another replica.
    pub(super) snapshot_receiver: Option<SnapshotReceiver>,
    pub(super) bugs: Bugs,
}

impl Store {
    /// Why the shard stopped for good; `None` while it runs.
    #[inline]
    pub fn stopped(&self) -> Option<&str> {
        match &self.status {
            Status::Stopped { why } => Some(why),
            Status::Running | Status::Recovering => None,
        }
    }

    #[inline]
    pub(super) fn is_stopped(&self) -> bool {
        self.stopped().is_some()
    }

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
    #[inline]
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

    /// Counts messages towards the next snapshot, as if they had been stored or leased.
    #[cfg(feature = "test-hooks")]
    pub fn count_messages(&mut self, count: u64) {
        self.records.messages_since_snapshot += count;
    }

    /// Whether a new snapshot is due.
    pub fn wants_snapshot(&self, interval_bytes: u64) -> bool {
        // A single replica can restart only if its snapshot lists the missing payloads.
        let is_alone = self.state.membership.members().count() == 1;
        let is_news = is_alone && self.state.data.hole_count() > self.records.snapshot_holes();
        self.can_write() && (self.records.snapshot_pays(interval_bytes) || is_news)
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

    /// Segments with chunks of the index that a restart may read, and their bytes.
    pub fn chunk_segments(&self) -> impl Iterator<Item = (u32, u64)> {
        self.records.chunk_segments().filter(|_| !self.bugs.has(Bug::ReleaseNamedChunks))
    }

    /// Whether payloads or chunks lie in `segment`, misread ones included.
    pub fn has_data_in(&self, segment: u32) -> bool {
        self.state.data.live_segments().contains_key(&segment)
            || self.chunk_segments().any(|(it, _)| it == segment)
            || self.has_misread_in(segment)
    }

    /// Whether payloads or chunks lie behind `place`, a boundary of records, in the same segment.
    pub fn has_data_after(&self, place: Position) -> bool {
        let mut chunks = self.state.data.packed().flat_map(|chunk| chunk.places());
        self.state
            .data
            .overlapping(&[(place, Position { offset: u32::MAX, ..place })])
            .next()
            .is_some()
            || chunks.any(|at| at.segment == place.segment && at > place)
    }

    /// Makes the next snapshot write the chunks again that lie in `segment`.
    pub fn forget_chunks_in(&mut self, segment: u32) {
        for chunk in self.state.data.packed_mut() {
            chunk.forget_places(|place| place.segment == segment);
        }
    }

    /// The log is synced up to `end`.
    #[inline]
    pub fn synced_to(&mut self, end: Position) {
        self.records.synced_to(end);
    }
}
