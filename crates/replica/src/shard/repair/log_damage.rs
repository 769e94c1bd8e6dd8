//! Lost entries and lost state: why a replica cannot apply its log.

use std::{collections::BTreeSet, time::Duration};

use swarmmq_protocol::time::Instant;

use super::{LONG_PAUSE, PAUSE};

/// Time to wait for a leader, which is asked first.
pub(super) const LEADER_WITHIN: Duration = Duration::from_secs(2);
/// Entries, in bytes, that wait in memory until they can be applied. Beyond it new entries are
/// refused.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// The part of its log that a replica cannot apply.
#[derive(Debug)]
pub(crate) struct LogDamage {
    is_stateless: bool,
    /// Entries of which only index and term are known.
    entries: BTreeSet<u64>,
    /// Replicas that may help, as far as known. The membership may have changed in the lost part.
    others: Vec<u64>,
    attempts: usize,
    retry_at: Instant,
    /// Bytes of entries in memory when the first entry arrived from another replica.
    bytes_at_first: Option<usize>,
}

impl LogDamage {
    /// `None` if nothing is missing.
    pub(crate) fn new(
        is_stateless: bool,
        entries: BTreeSet<u64>,
        others: Vec<u64>,
    ) -> Option<Self> {
        let is_any = is_stateless || !entries.is_empty();
        is_any.then_some(Self {
            is_stateless,
            entries,
            others,
            attempts: 0,
            retry_at: Instant(0),
            bytes_at_first: None,
        })
    }

    /// Describes the missing part, for people.
    pub(crate) fn in_words(&self) -> String {
        match (self.is_stateless, self.entries.first()) {
            (true, _) => "the state".to_owned(),
            (false, first) => {
                format!(
                    "{} entries from {} on",
                    self.entries.len(),
                    first.copied().unwrap_or_default()
                )
            }
        }
    }

    /// Whether the state is lost.
    pub(super) fn is_stateless(&self) -> bool {
        self.is_stateless
    }

    /// Replicas that may help.
    pub(super) fn others(&self) -> &[u64] {
        &self.others
    }

    /// Whether the entry at `index` cannot be applied.
    pub(super) fn blocks(&self, index: u64) -> bool {
        self.is_stateless || self.entries.first().is_some_and(|first| *first <= index)
    }

    /// The lowest index at which another replica's snapshot helps. `None`: any snapshot helps that
    /// is not older than the lost state.
    pub(super) fn repaired_from(&self) -> Option<u64> {
        self.entries.first().copied().filter(|_| !self.is_stateless)
    }

    /// The entry at `index` was written, so all entries that were there from `index` on are void.
    /// Returns whether nothing is missing any more.
    pub(in crate::shard) fn replaced(&mut self, index: u64) -> bool {
        self.entries.split_off(&index);
        !self.is_stateless && self.entries.is_empty()
    }

    /// What is missing after a snapshot up to `index`.
    ///
    /// * `keeps_entries`: the entries above the snapshot stay.
    pub(in crate::shard) fn after_snapshot(
        mut self,
        index: u64,
        keeps_entries: bool,
    ) -> Option<Self> {
        let missing = self.entries.split_off(&(index + 1));
        Self::new(false, if keeps_entries { missing } else { BTreeSet::new() }, self.others)
    }

    /// Whether too many entries wait already.
    ///
    /// * `bytes`: length of all entries in memory.
    pub(in crate::shard) fn is_full(&mut self, bytes: usize) -> bool {
        bytes > *self.bytes_at_first.get_or_insert(bytes) + WAITING_BYTES_MAX
    }

    /// When to ask the next replica.
    pub(super) fn retry_at(&self) -> Instant {
        self.retry_at
    }

    /// The replica to ask for a snapshot now, if it is time.
    ///
    /// * `leader` is asked first: it is reachable and has the latest state.
    pub(super) fn next_source(
        &mut self,
        now: Instant,
        leader: Option<u64>,
        others: &[u64],
    ) -> Option<u64> {
        if self.retry_at == Instant(0) {
            self.retry_at = now + LEADER_WITHIN;
        }
        if now < self.retry_at && (self.attempts > 0 || leader.is_none()) {
            return None;
        }
        let sources: Vec<u64> = leader.into_iter().chain(others.iter().copied()).collect();
        let source = sources[self.attempts % sources.len()];
        self.attempts += 1;
        let is_vain = self.attempts > 2 * sources.len();
        self.retry_at = now + if is_vain { LONG_PAUSE } else { PAUSE };
        Some(source)
    }
}
