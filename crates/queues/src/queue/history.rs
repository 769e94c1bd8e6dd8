//! Whether a queue still has the messages from a position on.

use std::collections::BTreeMap;

use swarmmq_protocol::{id::Address, position::Mark};

use super::{Queue, set::Queues};

/// The offset after the latest message that a queue has deleted. 0: none that this replica knows.
///
/// Snapshots of format 3 lack it, so replicas can differ. No result of `apply` depends on it, and
/// all values count as equal.
#[derive(Clone, Copy, Debug, Default, Eq)]
pub struct Deleted(u64);

impl PartialEq for Deleted {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Deleted {
    #[inline]
    pub(super) fn include(&mut self, offset: u64) {
        self.0 = self.0.max(offset + 1);
    }
}

impl Queue {
    /// Whether reading can begin at `mark`: its message is stored, or it is not wanted and no later
    /// one is gone.
    pub fn keeps(&self, mark: &Mark) -> bool {
        self.messages.get(mark.offset.0).is_some()
            || mark.is_after && self.deleted.0 == mark.first_offset()
    }

    /// The offset after its latest message, also if that is gone.
    pub fn end(&self) -> u64 {
        self.messages.last_offset().map_or(0, |last| last + 1).max(self.deleted.0)
    }
}

impl Queues {
    /// How far each queue has deleted its messages, for a snapshot.
    pub fn deletions(&self) -> BTreeMap<Address, u64> {
        let some = self.values().filter(|queue| queue.deleted.0 > 0);
        some.map(|queue| (queue.address.clone(), queue.deleted.0)).collect()
    }

    /// Takes what [`Queues::deletions`] has returned.
    pub fn restore_deletions(&mut self, deletions: &BTreeMap<Address, u64>) {
        for queue in self.each_mut() {
            queue.deleted = Deleted(deletions.get(&queue.address).copied().unwrap_or_default());
        }
    }
}
