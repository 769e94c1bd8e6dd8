//! Lets deduplication keys follow their messages: a key is released when the last copy of its
//! message has gone, in its address or among the dead letters.
//!
//! Invariant: the message of a key with the term `Stored` is stored, unless the key is unchecked.

use swarmmq_admin::history::DeletionCause;
use swarmmq_protocol::{
    envelope::Batch,
    id::{Address, DedupHash, Offset},
    time::WallTime,
};

use super::State;
use crate::{
    dedup_keys::{Term, UsedKey},
    fact::{Deletion, Fact},
    index::MessageIndex,
};

/// Keys that one event releases. It bounds the time of that event.
pub(super) const RELEASED_AT_ONCE: usize = if cfg!(test) { 8 } else { 4096 };

impl State {
    /// Whether the deletion of a message of `address` can release a key.
    #[inline]
    pub(super) fn has_names(&self, address: &Address) -> bool {
        !self.dedup_keys.is_empty() && self.dedup_keys.count(&address.base()) > 0
    }

    /// Tells whether the shard has the message to `address` that it accepted at an offset.
    fn stores(&self, address: &Address) -> impl Fn(Offset) -> bool + use<'_> {
        let queues =
            [self.queues.get(address), address.dead_letter().and_then(|it| self.queues.get(&it))];
        move |accepted_as| queues.iter().flatten().any(|queue| queue.has_payload(accepted_as))
    }

    /// The message that keeps others with `key` out of `address` at `time`. With a window of zero,
    /// one that is only kept for its minimum age does not.
    pub fn holder(&self, time: WallTime, address: &Address, key: &DedupHash) -> Option<UsedKey> {
        let queue = self.queues.get(address)?;
        let is_open = |offset| {
            let letters = address.dead_letter().and_then(|it| self.queues.get(&it));
            queue.is_awaited(offset) || letters.is_some_and(|it| it.has_payload(offset))
        };
        let has_window = !queue.settings.dedup_window.is_zero();
        let taken = self.dedup_keys.find_at(time, address, key)?;
        (has_window || taken.term != Term::Stored || is_open(taken.offset)).then_some(taken)
    }

    /// Forgets those keys of `batch` that keep no message out any more.
    pub(super) fn free_settled_names(&mut self, batch: &Batch) {
        let address = &batch.lane().address;
        let mut keys = batch.detailed_rows().filter_map(|row| row.dedup()).peekable();
        if keys.peek().is_some()
            && self.queues.get(address).is_some_and(|it| it.settings.dedup_window.is_zero())
        {
            for key in keys {
                if self.holder(self.deletion_time(), address, &key).is_none() {
                    self.dedup_keys.free(address, &key);
                }
            }
        }
    }

    /// Releases the keys of the messages that were accepted at these offsets, and have gone.
    pub(super) fn release_names(
        &mut self,
        address: &Address,
        offsets: impl IntoIterator<Item = Offset>,
    ) {
        let address = address.base();
        let held = offsets.into_iter().filter_map(|at| self.dedup_keys.held_by(&address, at));
        let (mut keys, stores) = (Vec::from_iter(held), self.stores(&address));
        keys.retain(move |taken| !stores(taken.offset));
        // A message can have had several copies.
        keys.sort_by_key(|taken| taken.offset);
        keys.dedup();
        if !keys.is_empty() {
            self.dedup_keys.release(&address, &keys, self.time, self.chunk_size);
        }
    }

    /// The same for `deleted` messages. If they are many, later ticks continue.
    pub(super) fn release_names_of(&mut self, address: &Address, deleted: &[&MessageIndex]) {
        if !self.has_names(address) {
            return;
        }
        if deleted.iter().map(|it| it.len()).sum::<usize>() > RELEASED_AT_ONCE {
            return self.dedup_keys.doubt_below(&address.base(), self.next_offset);
        }
        let messages = deleted.iter().flat_map(|it| it.values());
        self.release_names(address, messages.map(|message| message.accepted_as));
    }

    /// One step of that.
    pub(super) fn check_some_names(&mut self) {
        if let Some(address) = self.dedup_keys.first_unchecked().cloned() {
            let offsets = self.dedup_keys.take_unchecked(&address, RELEASED_AT_ONCE);
            self.release_names(&address, offsets);
        }
    }

    /// Deletes the messages at these offsets, whose keys others have taken.
    pub(super) fn drop_replaced(
        &mut self,
        address: &Address,
        mut offsets: Vec<u64>,
        facts: &mut Vec<Fact>,
    ) {
        let mut deletion = Deletion::of(&self.queues[address], DeletionCause::Replacement, None);
        offsets.sort_unstable();
        self.delete(&mut deletion, offsets);
        self.raise_floors(address);
        self.count_groups(address);
        facts.push(deletion.into());
    }

    /// Deletes the message that another state had at `offset` when it was replaced there, and frees
    /// its key.
    pub fn forget_replaced(&mut self, address: &Address, offset: u64, accepted_as: Offset) {
        let Some(queue) = self.queues.get(address) else { return };
        // It got another offset if its delay ended in between.
        let here = [offset, accepted_as.0].into_iter().find(|at| queue.stored(*at).is_some());
        if let Some(taken) = self.dedup_keys.held_by(address, accepted_as) {
            self.dedup_keys.free(address, &taken.key);
        }
        self.drop_replaced(address, Vec::from_iter(here), &mut Vec::new());
    }

    /// Remembers a key of another state, unless it is known. One whose message is not here is
    /// released.
    pub fn adopt_name(&mut self, address: &Address, mut taken: UsedKey) {
        let Some(queue) = self.queues.get(address) else { return };
        let held = self.dedup_keys.tables.get(address).map(|table| &table.held);
        let is_here = self.stores(address)(taken.offset)
            && held.is_none_or(|it| it.ends_before(taken.offset.0));
        if taken.term == Term::Stored && !is_here {
            (taken.at, taken.term) = (self.time.max(taken.at), Term::Window);
        }
        self.dedup_keys.take(address, queue.settings.dedup_window, taken, self.chunk_size);
    }

    /// Asserts the invariant. Cost: O(held keys).
    pub(super) fn check_names(&self) {
        for (address, table) in &self.dedup_keys.tables {
            let stores = self.stores(address);
            for (at, stub) in table.held.iter().filter(|(_, stub)| stub.timing.is_none()) {
                let is_right = table.unchecked.contains(&at) || stores(stub.accepted_as);
                assert!(is_right, "the key of {at} in {address} outlasts its message");
            }
        }
    }
}

#[cfg(test)]
#[path = "names_tests.rs"]
mod tests;
