//! Redriven messages in their queue.
//!
//! A redrive stores a message anew at the tail, for one group. All others count it as settled, so
//! what they get, and in which order, does not depend on it (promise P3). No minimum age keeps it.
//! The queue may still have the original, for other groups or for its minimum age.
//!
//! Invariant: no group wants two messages with one payload. A seek puts a redriven message back in
//! its first place, unless it can expire there: a redrive ends a time to live. For the same reason
//! a dead letter stays while its group waits for an original that can expire.

use std::collections::BTreeSet;

use swarmmq_protocol::{id::Offset, range_map::RangeMap};

use super::Queue;
use crate::{group::Group, index::Listing};

impl Queue {
    /// Rising offsets of the messages whose payload the shard accepted at this offset.
    pub fn offsets_of(&self, accepted_as: Offset) -> impl Iterator<Item = u64> {
        let first = self.stored(accepted_as.0).filter(|it| it.accepted_as == accepted_as);
        let later =
            self.messages.stored_anew(accepted_as).chain(self.delayed.stored_anew(accepted_as));
        first.map(|_| accepted_as.0).into_iter().chain(later)
    }

    /// Offset of the message with this payload that `group` wants.
    pub fn wanted_offset(&self, group: &Group, accepted_as: Offset) -> Option<u64> {
        self.offsets_of(accepted_as).find(|at| self.messages.contains(*at) && group.wants(*at))
    }

    /// Whether the message at `offset` was redriven, and an earlier one has its payload.
    pub fn is_double(&self, offset: u64) -> bool {
        let redriven = self.messages.get(offset).filter(|message| message.is_redriven);
        redriven.is_some_and(|it| self.offsets_of(it.accepted_as).next() != Some(offset))
    }

    /// Whether the message at `offset` has a time to live or a maximum age.
    pub(crate) fn can_expire(&self, offset: u64) -> bool {
        self.messages.at(offset).expires_at(self.settings.max_age).is_some()
    }

    /// The messages from `floor` on that `group` does not get if it starts there. `None`: a new
    /// group. The first one takes over what was redriven to a group that is gone.
    pub(crate) fn passed_over(&self, group: Option<&Group>, floor: u64) -> RangeMap<u64, ()> {
        let mut passed = BTreeSet::new();
        for (accepted_as, offset) in self.messages.redriven().filter(|(_, offset)| *offset >= floor)
        {
            let is_own = group.map_or(self.groups.is_empty(), |group| group.wants(offset));
            let is_taken = |at: &u64| (floor..offset).contains(at) && !passed.contains(at);
            match self.offsets_of(accepted_as).find(is_taken) {
                None if is_own => {}
                Some(earlier) if is_own && self.can_expire(earlier) => _ = passed.insert(earlier),
                _ => _ = passed.insert(offset),
            }
        }
        passed.into_iter().collect()
    }

    /// Number of messages that `group` gets if it starts at `floor`. `None`: a new group.
    pub fn lag_from(&self, group: Option<&Group>, floor: u64) -> u64 {
        self.lag(&Group::starting_at(floor, self.passed_over(group, floor)))
    }

    pub(crate) fn has_payload(&self, accepted_as: Offset) -> bool {
        self.offsets_of(accepted_as).next().is_some()
    }

    /// Finds the messages that share a payload, after [`Queue::messages`] was filled directly.
    /// Cost: O(1) without redriven messages, or if it has its lists. Else that of making them.
    pub fn index_payloads(&mut self) {
        if self.messages.has_redriven() && self.messages.listing() == Listing::Nothing {
            self.messages.list(Listing::Times);
        }
        self.doubles = self.count_doubles();
    }

    pub(super) fn count_doubles(&self) -> u64 {
        self.messages.redriven().filter(|(_, offset)| self.is_double(*offset)).count() as u64
    }

    pub(super) fn check_redrives(&self) {
        assert_eq!(self.doubles, self.count_doubles(), "messages that are stored twice");
        for (accepted_as, offset) in self.messages.redriven() {
            let mut wanting = self.groups.values().filter(|group| group.wants(offset));
            let wanted = wanting.next().and_then(|group| self.wanted_offset(group, accepted_as));
            assert!(wanting.next().is_none(), "{offset} was redriven to several groups");
            assert!(
                wanted == Some(offset) || self.groups.is_empty(),
                "{offset} is not wanted once"
            );
        }
    }
}
