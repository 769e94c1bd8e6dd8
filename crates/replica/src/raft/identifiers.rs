//! Index and term of every entry that a replica has promised to have, stored apart from the
//! entries.
//!
//! Terms never decrease along a log, so a few numbers describe all entries. They are written again
//! from time to time, away from the entries. If entries are damaged, the replica still knows its
//! true last entry and votes accordingly. It cannot help to elect a leader that lacks these entries
//! (safety rule 15).
//!
//! Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018.

use swarmmq_codec::record;

record! {
    /// Index and term of every entry above the latest snapshot.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Identifiers {
        /// Index and term of the latest entry in the snapshot on disk.
        base: (u64, u64),
        /// First index and term of each term above the snapshot.
        terms: Vec<(u64, u64)>,
        last: u64,
    }
}

impl Identifiers {
    /// Starts with a snapshot up to `index` and no entries above it.
    pub fn new(index: u64, term: u64) -> Self {
        Self { base: (index, term), terms: Vec::new(), last: index }
    }

    /// Index and term of the latest entry in the snapshot.
    pub fn base(&self) -> (u64, u64) {
        self.base
    }

    /// Index of the latest entry.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Term of the entry at `index`; `None` if there is no such entry above the snapshot.
    pub fn term(&self, index: u64) -> Option<u64> {
        if index <= self.base.0 || index > self.last {
            return None;
        }
        let begun = self.terms.iter().rev().find(|(first, _)| *first <= index);
        begun.map(|(_, term)| *term)
    }

    /// Records an appended entry. It replaces all entries from its index on.
    pub fn appended(&mut self, index: u64, term: u64) {
        if index <= self.last {
            while self.terms.last().is_some_and(|(first, _)| *first >= index) {
                self.terms.pop();
            }
        }
        self.last = index;
        if self.terms.last().is_none_or(|(_, latest)| *latest != term) {
            self.terms.push((index, term));
        }
    }

    /// Records a new snapshot up to `index`.
    pub fn included(&mut self, index: u64, term: u64) {
        let next = index + 1;
        self.base = (index, term);
        self.last = self.last.max(index);
        let ended = self.terms.windows(2).take_while(|pair| pair[1].0 <= next).count();
        self.terms.drain(..ended);
        if self.last == index {
            self.terms.clear();
        } else if let Some(first) = self.terms.first_mut() {
            first.0 = first.0.max(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use swarmmq_codec::Field;

    use super::*;

    proptest! {
        /// Compares with a plain list of terms through random appends, replacements and snapshots.
        #[test]
        fn every_later_entry_has_the_right_term(steps in prop::collection::vec((0u8..10, 0u64..4), 1..60)) {
            let (mut base, mut term) = ((5, 2), 2);
            let mut identifiers = Identifiers::new(base.0, base.1);
            let mut log: Vec<u64> = Vec::new();
            for (what, by) in steps {
                let last = base.0 + log.len() as u64;
                match what {
                    0 if by < log.len() as u64 => {
                        let kept = log.split_off(by as usize + 1);
                        base = (base.0 + by + 1, log[by as usize]);
                        log = kept;
                        identifiers.included(base.0, base.1);
                    }
                    1 => {
                        // A new leader with a shorter log.
                        term += 1;
                        log.truncate((log.len() as u64).saturating_sub(by) as usize);
                        log.push(term);
                        identifiers.appended(base.0 + log.len() as u64, term);
                    }
                    _ => {
                        log.push(term);
                        identifiers.appended(last + 1, term);
                    }
                }
                prop_assert_eq!(identifiers.base(), base);
                prop_assert_eq!(identifiers.last(), base.0 + log.len() as u64);
                for (at, term) in log.iter().enumerate() {
                    prop_assert_eq!(identifiers.term(base.0 + 1 + at as u64), Some(*term));
                }
                prop_assert_eq!(identifiers.term(base.0), None);
                prop_assert_eq!(identifiers.term(identifiers.last() + 1), None);
                prop_assert_eq!(Identifiers::from_bytes(identifiers.to_bytes()), Ok(identifiers.clone()));
            }
        }
    }
}
