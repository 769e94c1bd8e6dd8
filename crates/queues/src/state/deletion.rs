//! How messages leave a queue: settled by all groups and old enough, or purged.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use swarmmq_admin::history::DeletionCause;
use swarmmq_protocol::{
    error::Code,
    id::{Address, Offset},
};

use super::{State, is_aged};
use crate::{
    bug::Bug,
    fact::{Deletion, End, Fact},
    index::{Chunk, MessageIndex, Packed},
    lease::Cause,
    message::{Excerpt, Message},
    outcome::Outcome,
    owner::Owner,
    payload::Live,
    queue::Queue,
    usage::Usage,
};

impl State {
    /// Forgets producers, deduplication keys and messages that are old enough.
    pub(crate) fn forget_old(&mut self) -> Outcome {
        self.producers.forget(self.deletion_time());
        self.dedup_keys.forget(self.deletion_time());
        self.check_some_names();
        let ages = |queue: &&Queue| queue.settings.min_age > Duration::ZERO;
        let aging: Vec<Address> =
            self.queues.active().filter(ages).map(|queue| queue.address.clone()).collect();
        let time = self.deletion_time();
        for address in &aging {
            // A young message before an old one only delays its deletion.
            let queue = &self.queues[address];
            let is_young = |at| !is_aged(time, at, queue.settings.min_age);
            let candidates = queue.messages.scan(0, |chunk| is_young(chunk.times().1));
            let young = { candidates }.find(|(_, it)| is_young(it.published_at));
            self.drop_settled(address, young.map_or(u64::MAX, |(offset, _)| offset));
            self.count_groups(address);
        }
        Outcome::Done
    }

    /// Whether [`State::sweep_lists`] has anything to do.
    pub fn needs_sweep(&self) -> bool {
        !self.unswept.is_empty() || self.dedup_keys.needs_sweep()
    }

    /// Frees memory that the deletion of many messages has left in the lists of an index, in a step
    /// of bounded size. No result of `apply` depends on it.
    pub fn sweep_lists(&mut self) {
        let Some(address) = self.unswept.pop_first() else { return self.dedup_keys.sweep() };
        if self.queues.get_mut(&address).is_some_and(|queue| queue.messages.sweep()) {
            self.unswept.insert(address);
        }
    }

    /// Deletes a message, and returns it.
    pub(crate) fn drop_message(&mut self, address: &Address, offset: u64) -> Option<Message> {
        let message = self.take_message(address, offset)?;
        if self.has_names(address) {
            self.release_names(address, [message.accepted_as]);
        }
        Some(message)
    }

    /// The same, but its deduplication key stays as it is.
    pub(crate) fn take_message(&mut self, address: &Address, offset: u64) -> Option<Message> {
        let queue = self.queues.get_mut(address)?;
        let removed = queue.remove(offset);
        self.usages.follow_packing(queue);
        let message = removed?;
        self.usages.remove(message.owner, Usage::of(&message));
        self.release(message.place.segment, Live::of(&message));
        Some(message)
    }

    /// Deletes the messages at these offsets, which all groups have settled.
    pub(crate) fn drop_run(&mut self, address: &Address, offsets: Range<u64>) {
        let named = self.has_names(address).then(|| {
            let messages = self.queues[address].messages.within(offsets.clone());
            Vec::from_iter(messages.map(|(_, message)| message.accepted_as))
        });
        let queue = self.queues.get_mut(address).expect("it has the messages");
        if queue.has_doubles() {
            return offsets.for_each(|offset| _ = self.drop_message(address, offset));
        }
        // One sum for each owner and segment in a row. The first needs no allocation.
        let (mut latest, mut earlier) = (None::<((Owner, u32), Usage, Live)>, Vec::new());
        queue.remove_settled(offsets, |message| {
            let of = (message.owner, message.place.segment);
            earlier.extend(latest.take_if(|(known, ..)| *known != of));
            let (_, usage, live) = latest.get_or_insert((of, Usage::default(), Live::default()));
            *usage += Usage::of(message);
            *live += Live::of(message);
        });
        self.usages.follow_packing(queue);
        for ((owner, segment), usage, live) in earlier.into_iter().chain(latest) {
            self.usages.remove(owner, usage);
            self.release(segment, live);
        }
        if let Some(named) = named {
            self.release_names(address, named);
        }
    }

    /// Deletes the messages at these rising offsets, as part of `deletion`.
    pub(crate) fn delete(
        &mut self,
        deletion: &mut Deletion,
        offsets: impl IntoIterator<Item = u64>,
    ) {
        let Queue { address, messages, delayed, .. } = &mut deletion.queue;
        for offset in offsets {
            let Some(message) = self.drop_message(address, offset) else { continue };
            if message.due_at().is_some() { &mut *delayed } else { &mut *messages }
                .keep(offset, message);
        }
    }

    /// Stops counting a chunk that its queue has lost. What its packing saved is counted back.
    pub(crate) fn release_chunk(&mut self, chunk: &Packed) {
        chunk.usages().for_each(|(owner, usage)| self.usages.remove(owner, usage));
        chunk.live().iter().for_each(|(segment, live)| self.release(*segment, *live));
    }

    pub(crate) fn release(&mut self, segment: u32, freed: Live) {
        let live = self.live.get_mut(&segment).expect("every message is counted in its segment");
        *live -= freed;
        if live.messages == 0 {
            self.live.remove(&segment);
        }
    }

    /// Completes `deletion` with the messages that every group has settled now, and that have
    /// reached their minimum age.
    pub(crate) fn sweep(&mut self, mut deletion: Deletion, facts: &mut Vec<Fact>) {
        self.raise_floors(&deletion.queue.address);
        deletion.queue.messages = self.drop_settled(&deletion.queue.address, u64::MAX);
        facts.push(deletion.into());
    }

    /// Deletes such messages below the offset `end`, and returns them. Cost: O(chunks + settled
    /// messages that are named singly).
    pub(crate) fn drop_settled(&mut self, address: &Address, end: u64) -> MessageIndex {
        let (time, mut dropped) = (self.deletion_time(), MessageIndex::default());
        let Some(queue) = self.queues.get_mut(address) else { return dropped };
        let Some(slowest) = queue.slowest_group() else { return dropped };
        let (floor, min_age) = (slowest.floor.min(end), queue.settings.min_age);
        let is_old = |published_at| is_aged(time, published_at, min_age);
        let whole = queue.remove_chunks(|it| *it.offsets().end() < floor && is_old(it.times().1));
        self.usages.follow_packing(queue);
        self.unswept.extend(queue.messages.needs_sweep().then(|| address.clone()));

        let passed =
            queue.messages.scan(0, |it| is_old(it.times().0)).take_while(|it| it.0 < floor);
        let settled = queue.slowest_group().into_iter().flat_map(|it| it.settled.within(0..end));
        let settled = settled.flat_map(|(offsets, ())| offsets);
        // Only commands leave a redriven message that no group wants, and they have no `end`.
        let redriven = (end == u64::MAX).then(|| queue.messages.redriven()).into_iter().flatten();
        let single: BTreeSet<u64> = passed
            .chain(settled.map(|offset| (offset, queue.messages.at(offset))))
            .filter_map(|(offset, it)| is_old(it.published_at).then_some(offset))
            .chain(redriven.map(|(_, offset)| offset))
            .filter(|offset| queue.settled_by_all(*offset))
            .collect();
        whole.iter().for_each(|chunk| self.release_chunk(chunk));
        let mut whole = whole.into_iter().peekable();
        for offset in single {
            while let Some(chunk) = whole.next_if(|it| *it.offsets().start() < offset) {
                dropped.push_packed(chunk);
            }
            let message = self.take_message(address, offset).expect("it was found");
            // A redriven message is not deleted while the queue has its original.
            if !(message.is_redriven && self.queues[address].has_payload(message.accepted_as)) {
                dropped.keep(offset, message);
            }
        }
        whole.for_each(|chunk| dropped.push_packed(chunk));
        // All in one call, because replicas differ in their chunks.
        self.release_names_of(address, &[&dropped]);
        dropped
    }

    /// Deletes the messages at `offsets` whatever their state, and counts them. No consumer can
    /// have got them, so their leases end without a failure.
    pub(crate) fn purge_lost(
        &mut self,
        address: &Address,
        offsets: &[Offset],
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let Some(queue) = self.queues.get(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let offsets = BTreeSet::from_iter(offsets.iter().map(|offset| offset.0));
        let end = End::Returned { cause: Cause::Released, is_last: false };
        for (name, group) in &queue.groups {
            let leased = offsets.iter().filter(|offset| group.leases.get(offset).is_some());
            let items =
                Vec::from_iter(leased.map(|at| (Excerpt::of(*at, &queue.messages.at(*at)), end)));
            if !items.is_empty() {
                facts.push(Fact::Ended { address: address.clone(), group: name.clone(), items });
            }
        }
        let mut deletion = Deletion::of(queue, DeletionCause::Loss, None);
        self.delete(&mut deletion, offsets);
        self.raise_floors(address);
        let count = deletion.queue.count();
        facts.push(deletion.into());
        Outcome::Count(count)
    }

    /// Deletes all messages of a queue. Cost: O(chunks + open messages).
    pub(crate) fn purge(
        &mut self,
        address: &Address,
        cause: DeletionCause,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let mut count = queue.count();
        if self.bugs.has(Bug::CountOnlyUnreadInPurge) {
            count -= queue.messages.iter().filter(|it| queue.settled_by_all(it.0)).count() as u64;
        }
        let mut deletion = Deletion::of(queue, cause, None);
        (deletion.queue.messages, deletion.queue.delayed) = queue.purge();
        queue.count_groups(&mut self.group_usages);
        for chunk in deletion.queue.chunks() {
            self.usages.remove_chunk(chunk);
            match chunk {
                Chunk::Packed(it) => it.live().iter().for_each(|it| self.release(it.0, it.1)),
                Chunk::Open(all) => {
                    all.iter().for_each(|(_, it)| self.release(it.place.segment, Live::of(it)));
                }
            }
        }
        self.release_names_of(address, &[&deletion.queue.messages, &deletion.queue.delayed]);
        let groups = deletion.queue.groups.keys().cloned();
        facts.extend(groups.map(|group| Fact::Revoked { address: address.clone(), group }));
        facts.push(deletion.into());
        Outcome::Count(count)
    }
}
