//! Messages that arrive later or leave early: delays, expiry, eviction and cancellation.
//!
//! A delayed message is stored beside its queue. When it is due, it gets the next offset, so it
//! joins the tail (promise P3). Its payload stays in place. No checkout leases an expired message,
//! but it is deleted only by the time that deletions may use (P7), and never under a lease.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use swarmmq_admin::history::DeletionCause;
use swarmmq_protocol::{
    id::{Address, GroupName, Offset},
    time::WallTime,
};

use super::State;
use crate::{
    bug::Bug,
    fact::{Deletion, Fact},
    group::{Group, Retry},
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
        let due = queue.due_times.range(..=(time, u64::MAX)).take(BATCH_MAX);
        let due: Vec<u64> = due.map(|(_, offset)| *offset).collect();
        for offset in &due {
            let (mut message, next) =
                (self.queues[address].delayed.at(*offset).into_owned(), self.next_offset);
            let timing = message.timing.as_mut().expect("it is delayed");
            (timing.due_at, timing.ready_as) = (None, Some(next));
            message.published_at = self.time;
            self.drop_message(address, *offset);
            self.next_offset += 1;
            self.add(address.clone(), next, message);
        }
        facts.push(Fact::Ready(address.clone()));
        Outcome::Count(due.len() as u64)
    }

    /// Deletes those of these messages that have expired and that no consumer holds.
    pub(crate) fn expire(
        &mut self,
        address: &Address,
        offsets: &[Offset],
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let Some(queue) = self.queues.get(address) else { return Outcome::Count(0) };
        let (time, makes_letters) = (self.deletion_time(), queue.dead_letters_expired());
        let cause =
            if makes_letters { DeletionCause::DeadLetterExpiry } else { DeletionCause::Expiry };
        let mut deletion = Deletion::of(queue, cause, None);
        let (mut skips, mut count) = (BTreeMap::<GroupName, Deletion>::new(), 0);
        for Offset(offset) in BTreeSet::from_iter(offsets.iter().copied()) {
            let queue = &self.queues[address];
            let is_over = |it: &Cow<'_, Message>| {
                it.expires_at(queue.settings.max_age).is_some_and(|at| at <= time)
            };
            let message = queue.messages.get(offset).filter(|_| !queue.is_leased(offset));
            let Some(message) = message.filter(is_over).map(Cow::into_owned) else { continue };
            let renewals = queue.renewals(offset, time);
            let loses =
                |name: &GroupName, it: &Group| it.wants(offset) && !renewals.contains_key(name);
            let mut losers = Vec::new();
            for (name, group) in queue.groups.iter().filter(|(name, it)| loses(name, it)) {
                losers.extend(makes_letters.then(|| (name.clone(), group.attempt(offset).0 - 1)));
                if !renewals.is_empty() {
                    let empty = || Deletion::of(queue, cause, Some(name));
                    skips
                        .entry(name.clone())
                        .or_insert_with(empty)
                        .skipped
                        .keep(offset, message.clone());
                }
            }
            if makes_letters && queue.groups.is_empty() {
                let name = GroupName::parse(NO_GROUP).expect("a valid name");
                self.add_dead_letter((address, &name), offset, ("expired", 0), facts);
            }
            for (name, attempts) in losers {
                self.dead_letter_message((address, &name), offset, ("expired", attempts), facts);
            }
            if renewals.is_empty() {
                // The last dead letter may have deleted it already.
                self.drop_message(address, offset);
                deletion.queue.messages.keep(offset, message);
            } else {
                self.keep_for(address, offset, &renewals);
            }
            count += 1;
        }
        self.raise_floors(address);
        facts.extend(skips.into_values().chain([deletion]).map(Fact::from));
        Outcome::Count(count)
    }

    /// Moves an expired message to a new offset, as if it had been gone when it was redriven. So no
    /// later search for expired messages passes it. Its groups keep its place and its attempts.
    fn keep_for(&mut self, address: &Address, offset: u64, renewals: &BTreeMap<GroupName, Retry>) {
        let mut message = self.queues[address].messages.at(offset).into_owned().without_ttl();
        self.drop_message(address, offset);
        let (queue, next) = (self.queues.get_mut(address).expect("it had it"), self.next_offset);
        if !queue.settings.max_age.is_zero() {
            let times = renewals.values().filter_map(|retry| retry.renewed_at);
            message.published_at = times.max().expect("a group has renewed it");
        }
        for (name, group) in &mut queue.groups {
            match renewals.get(name) {
                Some(retry) => _ = group.retries.insert(next, *retry),
                None => _ = group.settled.insert(next),
            }
        }
        self.next_offset += 1;
        self.add(address.clone(), next, message);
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
