//! Where the latest applied entries of a replica are in its log, so that a backup can continue
//! after the entry at which the previous one ended.

use std::collections::VecDeque;

use swarmmq_queues::payload::NOWHERE;

use super::entry::ENTRY_HEADER_BYTES;
use crate::{
    log::Extent,
    raft::{group::FOUNDING_INDEX, identifiers::Identifiers},
};

/// Entries that are remembered. They take 12 bytes each.
const ENTRIES_MAX: usize = 4 << 20;

/// Consecutive entries that end with the latest applied one.
#[derive(Debug, Default)]
pub(super) struct AppliedEntries {
    identifiers: Identifiers,
    /// Bodies of the entries above the base of `identifiers`.
    bodies: VecDeque<Extent>,
}

impl AppliedEntries {
    /// Index and term of the latest entry.
    fn last(&self) -> (u64, u64) {
        let last = self.identifiers.last();
        self.identifiers.term(last).map_or(self.identifiers.base(), |term| (last, term))
    }

    /// The replica has the state after this entry. Entries that do not lead to it are forgotten.
    pub(super) fn end_at(&mut self, index: u64, term: u64) {
        if self.last() != (index, term) {
            *self = Self { identifiers: Identifiers::new(index, term), bodies: VecDeque::new() };
        }
    }

    pub(super) fn push(&mut self, index: u64, term: u64, body: Extent) {
        if index != self.identifiers.last() + 1 || body.place == NOWHERE {
            return self.end_at(index, term);
        }
        if self.bodies.len() == ENTRIES_MAX {
            self.forget(1);
        }
        self.identifiers.appended(index, term);
        self.bodies.push_back(body);
    }

    /// Forgets the entries in this segment and before it.
    pub(super) fn segment_released(&mut self, segment: u32) {
        self.forget(self.bodies.partition_point(|body| body.place.segment <= segment));
        self.bodies.shrink_to(self.bodies.len() * 4);
    }

    fn forget(&mut self, count: usize) {
        let index = self.identifiers.base().0 + count as u64;
        if let Some(term) = self.identifiers.term(index) {
            self.identifiers.included(index, term);
            self.bodies.drain(..count);
        }
    }

    /// The last entry with a stamp up to this one, and all after it. `None`: some are forgotten, or
    /// the log has another entry there.
    pub(super) fn since(&self, index: u64, term: u64) -> Option<Vec<Extent>> {
        // All logs of a shard begin alike, so there the copy needs no entry to compare.
        if index == FOUNDING_INDEX && self.identifiers.base() == (index, term) {
            return Some(self.bodies.iter().copied().collect());
        }
        self.identifiers.term(index).filter(|known| *known == term)?;
        let mut known = self.bodies.range(..(index - self.identifiers.base().0) as usize);
        // Changes of the membership and the first entry of a term are shorter.
        let stamped = known.rposition(|body| body.length as usize > ENTRY_HEADER_BYTES)?;
        Some(self.bodies.range(stamped..).copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_queues::payload::Position;

    use super::*;

    fn body(segment: u32) -> Extent {
        Extent { place: Position { segment, offset: 64 }, length: 80 }
    }

    /// Entries 5 to 7 in segments 1 to 3. The last one has term 3.
    fn example() -> AppliedEntries {
        let mut entries = AppliedEntries::default();
        entries.end_at(4, 2);
        [(5, 2), (6, 2), (7, 3)]
            .into_iter()
            .for_each(|(at, term)| entries.push(at, term, body(at as u32 - 4)));
        entries
    }

    #[test]
    fn entries_follow_only_an_entry_of_the_same_log() {
        assert_eq!(example().since(6, 2), Some(vec![body(2), body(3)]));
        assert_eq!(example().since(7, 3), Some(vec![body(3)]));
        assert_eq!(
            [(3, 2), (7, 2), (8, 3)].map(|(at, term)| example().since(at, term)),
            [None, None, None]
        );
    }

    #[test]
    fn entries_in_released_segments_are_forgotten() {
        let mut entries = example();
        entries.segment_released(2);
        assert_eq!((entries.since(6, 2), entries.since(7, 3)), (None, Some(vec![body(3)])));
    }

    #[test]
    fn no_list_reaches_over_a_gap_or_a_received_snapshot() {
        let (mut gap, mut replaced) = (example(), example());
        gap.push(9, 3, body(3));
        replaced.end_at(7, 4);
        assert_eq!((gap.since(6, 2), replaced.since(6, 2)), (None, None));
    }
}
