//! Recent log entries in memory, as the `raft` crate reads them.

use std::collections::VecDeque;

use raft::{
    GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{ConfState, Entry, HardState, Snapshot},
};

use super::translate;

/// Memory per entry in addition to its data, in bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 128;

/// Log entries in memory. The crate reads them synchronously.
pub(super) struct Memory {
    pub(super) hard: HardState,
    pub(super) membership: ConfState,
    /// Index and term just before the first entry in memory.
    pub(super) floor: (u64, u64),
    pub(super) entries: VecDeque<Entry>,
    pub(super) entry_bytes: u64,
    /// Index and term of the latest applied entry, which a snapshot would cover.
    pub(super) applied: (u64, u64),
}

fn cost(entry: &Entry) -> u64 {
    entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES
}

impl Memory {
    pub(super) fn last(&self) -> u64 {
        self.floor.0 + self.entries.len() as u64
    }

    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.floor.0 && first.index <= self.last() + 1,
            "entries follow without a gap"
        );
        while self.last() >= first.index {
            let gone = self.entries.pop_back().expect("the last is above the floor");
            self.entry_bytes -= cost(&gone);
        }
        self.entry_bytes += entries.iter().map(cost).sum::<u64>();
        self.entries.extend(entries.iter().cloned());
    }

    /// Drops applied entries up to `needed_above`, and further ones while more than `bytes_max` are
    /// in memory.
    pub(super) fn forget(&mut self, needed_above: u64, bytes_max: u64) {
        while let Some(front) = self.entries.front()
            && front.index <= self.applied.0
            && (front.index <= needed_above || self.entry_bytes > bytes_max)
        {
            self.floor = (front.index, front.term);
            self.entry_bytes -= cost(front);
            self.entries.pop_front();
        }
        // Else every shard would keep the list of its busiest time.
        if self.entries.capacity() > 4 * self.entries.len().max(64) {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    pub(super) fn restore(&mut self, index: u64, term: u64, membership: ConfState) {
        self.floor = (index, term);
        self.entries.clear();
        self.entry_bytes = 0;
        self.membership = membership;
        self.applied = (index, term);
    }
}

impl Storage for Memory {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard.clone(), self.membership.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.floor.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= self.last() + 1,
            "asked for entries below {high}, the last is {}",
            self.last()
        );
        let max_size = max_size.into().unwrap_or(u64::MAX);
        let mut size = 0u64;
        let mut found = Vec::new();
        for index in low..high {
            let entry = &self.entries[(index - self.floor.0 - 1) as usize];
            size += entry.data.len() as u64;
            if !found.is_empty() && size > max_size {
                break;
            }
            found.push(entry.clone());
        }
        Ok(found)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.floor.0 {
            return Ok(self.floor.1);
        }
        if index < self.floor.0 {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        match self.entries.get((index - self.floor.0 - 1) as usize) {
            Some(entry) => Ok(entry.term),
            None => Err(raft::Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.floor.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns only the position of the snapshot. The receiver requests the state itself.
    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        if self.applied.0 < request_index.max(1) {
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mark =
            translate::membership_from_raft(&self.membership).mark(self.applied.0, self.applied.1);
        Ok(translate::snapshot_to_raft(mark))
    }
}
