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

use super::{
    consumer_group::Retry,
    fact::{Deletion, Excerpt, Fact},
    message::Message,
    state::State,
};
use crate::{bug::Bug, outcome::Outcome};

impl State {
    /// Returns dead letters to `to_group`, or each to the group that gave it up. Letters of removed
    /// groups stay. Returns the number of redriven messages.
    pub(super) fn redrive(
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
    pub(super) fn purge_dead_letters(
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
}
