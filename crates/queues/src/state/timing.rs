//! Messages that arrive later or leave early: delays, expiry, eviction and cancellation.
//!
//! A delayed message is stored beside its queue. When it is due, it gets the next offset, so it
//! joins the tail (promise P3). Its payload stays in place. No checkout leases an expired message,
//! but it is deleted only when its age is certain (P7), and never under a lease.

use std::{borrow::Cow, collections::BTreeSet};

use swarmmq_admin::{history::DeletionCause, message::MessageRef};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, Offset},
    time::WallTime,
};

use super::State;
use crate::{
    bug::Bug,
    fact::{Deletion, Fact},
    message::Message,
    outcome::Outcome,
    queue::expiry::BATCH_MAX,
};

/// The group in the dead letter of a message that expires in an address without groups.
const NO_GROUP: &str = "none";

impl State {
    /// Moves the delayed messages that are due to the tail of their queue, the earliest first.
    pub(crate) fn make_due(&mut self, address: &Address, facts: &mut Vec<Fact>) -> Outcome {
        let Some(queue) = self.queues.get(address) else { return Outcome::Count(0) };
        let time = if self.bugs.has(Bug::MakeAllDue) { WallTime(u64::MAX) } else { self.time };
        let due = queue.delayed.by_due_time().take_while(|(at, _)| *at <= time).take(BATCH_MAX);
        let due: Vec<u64> = due.map(|(_, offset)| offset).collect();
        due.iter().for_each(|offset| self.end_delay(address, *offset));
        facts.push(Fact::Ready(address.clone()));
        Outcome::Count(due.len() as u64)
    }

    fn end_delay(&mut self, address: &Address, offset: u64) {
        self.end_delay_with(address, offset, None);
    }

    /// Moves a delayed message to the tail of its queue. `expires_at` replaces its time to live.
    pub(super) fn end_delay_with(
        &mut self,
        address: &Address,
        offset: u64,
        expires_at: Option<WallTime>,
    ) {
        let (mut message, next) =
            (self.queues[address].delayed.at(offset).into_owned(), self.next_offset);
        let timing = message.timing.as_mut().expect("it is delayed");
        timing.due_at = None;
        timing.expires_at = expires_at.or(timing.expires_at);
        if !self.bugs.has(Bug::AgeWhileDelayed) {
            message.published_at = self.time;
        }
        self.take_message(address, offset);
        self.next_offset += 1;
        self.add(address.clone(), next, message);
    }

    /// Makes a delayed or pausing message ready, for all groups. Counts what has ended.
    pub(crate) fn expedite(&mut self, named: &MessageRef, facts: &mut Vec<Fact>) -> Outcome {
        let places = self.places(named);
        if places.is_empty() {
            return Outcome::Refused(Code::MessageGone);
        }
        let living = places.iter().filter(|(.., it)| it.dead.is_none());
        let living = Vec::from_iter(living.map(|(_, at, it)| (*at, it.due_at().is_some())));
        let mut count = 0;
        for (offset, is_delayed) in living {
            if is_delayed {
                self.end_delay(&named.address, offset);
                count += 1;
                continue;
            }
            let queue = self.queues.get_mut(&named.address).expect("it has the message");
            for group in queue.groups.values_mut() {
                let messages = (&queue.messages, queue.order);
                count += u64::from(group.end_pause_early(messages, offset, self.time));
            }
        }
        if count == 0 {
            return Outcome::Refused(Code::TooLate);
        }
        facts.push(Fact::Ready(named.address.clone()));
        Outcome::Count(count)
    }

    /// Deletes those of these messages that have expired and that no consumer holds.
    pub(crate) fn expire(
        &mut self,
        address: &Address,
        offsets: &[Offset],
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let Some(queue) = self.queues.get(address) else { return Outcome::Count(0) };
        let (horizon, makes_letters) = (self.horizon_at(self.time), queue.dead_letters_expired());
        let cause =
            if makes_letters { DeletionCause::DeadLetterExpiry } else { DeletionCause::Expiry };
        let mut deletion = Deletion::of(queue, cause, None);
        for Offset(offset) in BTreeSet::from_iter(offsets.iter().copied()) {
            let queue = &self.queues[address];
            let is_over =
                |it: &Cow<'_, Message>| it.has_certainly_expired(queue.settings.max_age, horizon);
            let message = queue.messages.get(offset).filter(|_| !queue.is_leased(offset));
            let Some(message) = message.filter(is_over).map(Cow::into_owned) else { continue };
            let losers = queue.groups.iter().filter(|(_, it)| makes_letters && it.wants(offset));
            let losers = Vec::from_iter(
                losers.map(|(name, it)| (name.clone(), it.attempt(offset), it.failures(offset))),
            );
            if makes_letters && queue.groups.is_empty() {
                let name = GroupName::parse(NO_GROUP).expect("a valid name");
                self.add_dead_letter((address, &name), offset, ("expired", 0, 0), facts);
            }
            let count = if self.bugs.has(Bug::ExpireWithOneLetter) { 1 } else { losers.len() };
            for (name, next, failures) in losers.into_iter().take(count) {
                self.dead_letter_message(
                    (address, &name),
                    offset,
                    ("expired", next.0 - 1, failures),
                    facts,
                );
            }
            // The last dead letter may have deleted it already.
            self.drop_message(address, offset);
            deletion.queue.messages.keep(offset, message);
        }
        self.raise_floors(address);
        let count = deletion.queue.count();
        facts.push(deletion.into());
        Outcome::Count(count)
    }

    /// Deletes kept messages of a full queue.
    pub(crate) fn evict(&mut self, address: &Address, facts: &mut Vec<Fact>) -> Outcome {
        let Some(queue) = self.queues.get(address) else { return Outcome::Count(0) };
        let mut deletion = Deletion::of(queue, DeletionCause::Eviction, None);
        self.delete(&mut deletion, queue.evictable());
        let count = deletion.queue.count();
        facts.push(deletion.into());
        Outcome::Count(count)
    }

    pub(crate) fn raise_floors(&mut self, address: &Address) {
        let Some(queue) = self.queues.get_mut(address) else { return };
        let names: Vec<GroupName> = queue.groups.keys().cloned().collect();
        names.iter().for_each(|name| queue.raise_floor(name));
    }
}
