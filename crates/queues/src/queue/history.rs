//! Whether a queue still has the messages from a position on.

use std::collections::BTreeMap;

use swarmmq_protocol::{id::Address, position::Mark};

use super::{Queue, set::Queues};
use crate::message::Message;

/// How far a queue has deleted its messages. Each is the offset after the latest one, or 0 for none
/// that this replica knows.
///
/// Snapshots of format 3 lack it, so replicas can differ. No result of `apply` depends on it, and
/// all values count as equal.
#[derive(Clone, Copy, Debug, Default, Eq)]
pub struct Deleted {
    /// Of all messages.
    any: u64,
    /// Of those that a reader misses. It does not miss one that was cancelled or has expired.
    missed: u64,
}

impl PartialEq for Deleted {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Deleted {
    #[inline]
    pub(super) fn include(&mut self, offset: u64, is_missed: bool) {
        self.any = self.any.max(offset + 1);
        if is_missed {
            self.missed = self.missed.max(offset + 1);
        }
    }
}

impl Queue {
    /// Whether reading can begin at `mark` and miss nothing. Its own message must be stored, or be
    /// the latest that is gone: other offsets may never have been those of this address.
    pub fn keeps(&self, mark: &Mark) -> bool {
        let is_stored = self.messages.get(mark.offset.0).is_some();
        is_stored && self.deleted.missed <= mark.first_offset()
            || mark.is_after && self.deleted.any == mark.first_offset()
    }

    /// Whether a reader misses `message`, which is deleted although no group wants it.
    pub(super) fn is_missed(&self, message: &Message) -> bool {
        let may_expire = message.timing.as_ref().is_some_and(|it| it.expires_at.is_some());
        let has_expired = may_expire && !self.settings.min_age.is_zero();
        !self.groups.is_empty() && !message.is_redriven && !has_expired
    }

    /// The offset after its latest message, also if that is gone.
    pub fn end(&self) -> u64 {
        self.messages.last_offset().map_or(0, |last| last + 1).max(self.deleted.any)
    }
}

impl Queues {
    /// How far each queue has deleted its messages, for a snapshot.
    pub fn deletions(&self) -> BTreeMap<Address, (u64, u64)> {
        let some = self.values().filter(|queue| queue.deleted.any > 0);
        some.map(|it| (it.address.clone(), (it.deleted.any, it.deleted.missed))).collect()
    }

    /// Takes what [`Queues::deletions`] has returned.
    pub fn restore_deletions(&mut self, deletions: &BTreeMap<Address, (u64, u64)>) {
        for queue in self.each_mut() {
            let (any, missed) = deletions.get(&queue.address).copied().unwrap_or_default();
            queue.deleted = Deleted { any, missed };
        }
    }
}
