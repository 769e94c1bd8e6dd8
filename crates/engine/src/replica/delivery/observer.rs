//! Observers: consumers that may not settle. They receive copies of the messages that their group
//! still wants, in log order. They hold no leases and do not affect other consumers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_protocol::{
    id::{Attempt, Offset},
    time::Instant,
};

use super::{Expired, SubscriberId};

/// Time after which an observer's copy expires, which frees its credit for other messages.
pub(super) const COPY_TIME: Duration = Duration::from_secs(5);

/// The observers of one group.
#[derive(Debug, Default)]
pub(super) struct Observers {
    /// Next offset for each observer.
    next: BTreeMap<SubscriberId, u64>,
    copies: BTreeSet<(Instant, SubscriberId, u64, Attempt)>,
}

impl Observers {
    /// Adds `subscriber`. It receives the messages from offset `next` on.
    pub(super) fn join(&mut self, subscriber: SubscriberId, next: u64) {
        self.next.insert(subscriber, next);
    }

    pub(super) fn leave(&mut self, subscriber: SubscriberId) {
        if self.next.remove(&subscriber).is_some() {
            self.copies.retain(|(_, of, ..)| *of != subscriber);
        }
    }

    /// Shows all messages again, after a seek of the group or a purge of the queue.
    pub(super) fn begin_anew(&mut self) {
        self.next.values_mut().for_each(|next| *next = 0);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.next.is_empty()
    }

    pub(super) fn all(&self) -> Vec<(SubscriberId, u64)> {
        self.next.iter().map(|(subscriber, next)| (*subscriber, *next)).collect()
    }

    pub(super) fn shown(
        &mut self,
        now: Instant,
        subscriber: SubscriberId,
        offset: u64,
        attempt: Attempt,
    ) {
        self.next.insert(subscriber, offset + 1);
        self.copies.insert((now + COPY_TIME, subscriber, offset, attempt));
    }

    /// Adds the expired copies to `out`.
    pub(super) fn expire(&mut self, now: Instant, out: &mut Vec<Expired>) {
        while let Some((at, subscriber, offset, attempt)) = self.copies.first().copied()
            && at <= now
        {
            self.copies.pop_first();
            out.push(Expired { subscriber, offset: Offset(offset), attempt });
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.copies.first().map(|(at, ..)| *at)
    }
}
