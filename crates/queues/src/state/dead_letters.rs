//! Redriving and purging dead letters.
//!
//! A redrive is one event, so it happens once or not at all. If the queue still has the message, or
//! has it again since a redrive to another group, the group wants it at that offset. Otherwise the
//! message returns to the queue at a new offset and counts as settled for every other group. So a
//! queue never has a message twice. Either way it joins the group's order at the tail. Its payload
//! stays in place in the log, and it does not expire with the original.
//!
//! A dead letter that a consumer holds is neither redriven nor purged.

use std::collections::BTreeSet;

use swarmmq_admin::history::DeletionCause;
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, Offset},
};

use super::{State, ended};
use crate::{
    bug::Bug,
    fact::{Deletion, End, Fact},
    group::Retry,
    message::{DeadLetter, Excerpt, Message, has_dead_letters},
    outcome::Outcome,
    queue::Queue,
};

impl State {
    /// Returns dead letters to `to_group`, or each to the group that gave it up. Letters of removed
    /// groups stay. Returns the number of redriven messages.
    pub(crate) fn redrive(
        &mut self,
        address: &Address,
        to_group: Option<&GroupName>,
        offsets: &[Offset],
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let Some(queue) = self.queues.get(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        if to_group.is_some_and(|group| !queue.groups.contains_key(group)) {
            return Outcome::Refused(Code::NoSuchGroup);
        }
        let Some(dead_address) = address.dead_letter().filter(|dead| dead != address) else {
            return Outcome::Count(0);
        };
        let mut offsets = offsets.to_vec();
        if self.bugs.has(Bug::RedriveInReverse) {
            offsets.reverse();
        }
        let redrive =
            |offset: &Offset| self.redrive_one(address, &dead_address, to_group, offset.0);
        let letters = Vec::from_iter(offsets.iter().filter_map(redrive));
        let count = letters.len();
        facts.extend([
            Fact::Ready(address.clone()),
            Fact::Redriven { address: dead_address, letters },
        ]);
        self.raise_floors(address);
        Outcome::Count(count as u64)
    }

    fn redrive_one(
        &mut self,
        address: &Address,
        dead_address: &Address,
        to_group: Option<&GroupName>,
        offset: u64,
    ) -> Option<Excerpt> {
        let letters = self.queues.get(dead_address).filter(|queue| !queue.is_leased(offset))?;
        let message = letters.messages.get(offset)?.into_owned();
        let dead = message.dead.as_deref()?;
        let name = to_group.unwrap_or(&dead.group);
        // Failures start at zero again, but attempts continue. The application can see that it may
        // have received the message before.
        let attempt = dead.attempts.saturating_add(1);
        let next = self.next_offset;
        let stored = self.stored_offset(address, message.accepted_as);
        let queue = self.queues.get_mut(address)?;
        let group = queue.groups.get_mut(name)?;
        if let Some(stored) = stored {
            // After a seek the group may want it already.
            if !group.wants(stored) {
                group.settled.remove(&stored);
                let attempt = attempt.max(group.attempt(stored).0);
                group.retries.insert(stored, Retry::new(attempt, next));
                group.enqueue((&queue.messages, queue.order), stored, &queue.messages.at(stored));
                self.next_offset += 1;
            }
            if !self.bugs.has(Bug::ExpireRedriven) {
                group.renew((&queue.messages, queue.order), stored, self.time);
            }
        } else {
            group.retries.insert(next, Retry::new(attempt, next));
            let others = queue.groups.iter_mut().filter(|(other, _)| *other != name);
            for (_, other) in others.filter(|_| !self.bugs.has(Bug::RedriveToAll)) {
                other.settled.insert(next);
            }
            self.next_offset += 1;
            // Its age begins anew, or it could expire again at once.
            let ages = !queue.settings.max_age.is_zero();
            let published_at = if ages { self.time } else { message.published_at };
            self.add(address.clone(), next, Message { dead: None, published_at, ..message });
        }
        self.drop_message(dead_address, offset).map(|letter| Excerpt::of(offset, &letter))
    }

    /// Offset of a message in the queue of `address`, if the queue has it: the one at which it was
    /// accepted, or a later one since a redrive.
    fn stored_offset(&self, address: &Address, accepted_as: Offset) -> Option<u64> {
        let queue = self.queues.get(address)?;
        let renumbered = self.renumbered.range((accepted_as.0, 0)..=(accepted_as.0, u64::MAX));
        let redriven = renumbered.filter(|(_, of)| *of == address).map(|((_, offset), _)| *offset);
        std::iter::once(accepted_as.0)
            .chain(redriven)
            .find(|offset| queue.messages.contains(*offset))
    }

    /// Deletes dead letters. Returns how many there were.
    pub(crate) fn purge_dead_letters(
        &mut self,
        address: &Address,
        offsets: &[Offset],
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let dead_address = address.dead_letter().filter(|dead| dead != address);
        let Some(queue) = dead_address.and_then(|it| self.queues.get(&it)) else {
            return Outcome::Count(0);
        };
        let mut deletion = Deletion::of(queue, DeletionCause::DeadLetterPurge, None);
        let free = offsets.iter().map(|offset| offset.0).filter(|offset| !queue.is_leased(*offset));
        let free = BTreeSet::from_iter(free);
        self.delete(&mut deletion, free);
        let count = deletion.queue.count();
        facts.push(deletion.into());
        Outcome::Count(count)
    }

    pub(crate) fn give_up(
        &mut self,
        (address, name): (&Address, &GroupName),
        at: Offset,
        why: &str,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let group = self.queues.get(address).and_then(|queue| queue.groups.get(name));
        let attempts = group.map_or(1, |group| group.attempt(at.0).0);
        let message = self.dead_letter_message((address, name), at.0, (why, attempts), facts);
        ended((address, name), Vec::from_iter(message.map(|it| (it, End::DeadLettered))), facts)
    }

    /// Moves the message at `offset` to `ADDRESS.dlq` of this shard. Its payload stays in place.
    /// `None`: the group does not want it, or it cannot become a dead letter.
    pub(crate) fn dead_letter_message(
        &mut self,
        (address, name): (&Address, &GroupName),
        offset: u64,
        (reason, attempts): (&str, u32),
        facts: &mut Vec<Fact>,
    ) -> Option<Excerpt> {
        let queue = self.queues.get_mut(address).filter(|_| has_dead_letters(address))?;
        let is_stored = queue.messages.contains(offset);
        let group = queue.groups.get_mut(name).filter(|group| is_stored && group.wants(offset))?;
        group.dead_lettered += 1;
        self.add_dead_letter((address, name), offset, (reason, attempts), facts);
        let (message, _) = self.settle(address, name, offset).expect("the group wants it");
        self.queues.get_mut(address).expect("found above").raise_floor(name);
        Some(message)
    }

    /// Stores a dead letter of the message at `offset`. The caller has checked that it can have
    /// one.
    pub(crate) fn add_dead_letter(
        &mut self,
        (address, name): (&Address, &GroupName),
        offset: u64,
        (reason, attempts): (&str, u32),
        facts: &mut Vec<Fact>,
    ) {
        let queue = &self.queues[address];
        let message = queue.messages.at(offset).into_owned().without_ttl();
        let dead_address = address.dead_letter().expect("the caller has checked it");
        let settings = queue.settings.for_dead_letters();
        let (layout, revision) = ((queue.order, queue.shards), queue.revision);
        self.queues.get_or_create(&dead_address, || {
            Queue::new(dead_address.clone(), layout, settings, revision)
        });
        let (group, origin, reason) = (name.clone(), Offset(offset), reason.to_owned());
        let dead = DeadLetter { group, origin, reason, attempts, at: self.time };
        let next = self.next_offset;
        self.next_offset += 1;
        facts.push(Fact::Ready(dead_address.clone()));
        self.add(dead_address, next, Message { dead: Some(Box::new(dead)), ..message });
    }
}
