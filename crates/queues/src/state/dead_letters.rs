//! Redriving and purging dead letters.
//!
//! A redrive is one event, so it happens once or not at all. The payload stays in place in the log.
//! `queue/redrives.rs` says what the message is then.
//!
//! A dead letter that a consumer holds is neither redriven nor purged.

use std::collections::BTreeSet;

use swarmmq_admin::{history::DeletionCause, job::JobState};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, Offset},
};

use super::{State, ended};
use crate::{
    bug::Bug,
    fact::{Deletion, End, Fact},
    group::Retry,
    job_details::Tracking,
    message::{DeadLetter, Excerpt, Message, has_dead_letters},
    outcome::Outcome,
    queue::Queue,
};

/// The reason of a dead letter, its [attempts](DeadLetter::attempts) and its failures.
type Why<'a> = (&'a str, u32, u32);

impl State {
    /// Returns dead letters to `to_group`, or each to the group that gave it up. Letters of removed
    /// groups stay, and those whose group waits for an original that can expire. Returns the number
    /// of redriven messages.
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
        let dead = message.dead.clone()?;
        let name = to_group.unwrap_or(&dead.group);
        // Failures start at zero again, but attempts continue. The application can see that it may
        // have received the message before.
        let attempt = dead.attempts.saturating_add(1);
        let queue = &self.queues[address];
        // After a seek, or if another group gave it up, the group may wait for it already.
        match queue.wanted_offset(queue.groups.get(name)?, message.accepted_as) {
            Some(at) if queue.can_expire(at) && !queue.messages.at(at).is_redriven => return None,
            Some(_) => {}
            None => self.store_for((address, name), message, attempt),
        }
        self.drop_message(dead_address, offset).map(|letter| Excerpt::of(offset, &letter))
    }

    /// Stores a dead letter anew at the tail of its queue, for one group.
    fn store_for(
        &mut self,
        (address, name): (&Address, &GroupName),
        letter: Message,
        attempt: u32,
    ) {
        let (queue, next) =
            (self.queues.get_mut(address).expect("it has the group"), self.next_offset);
        for (other, group) in &mut queue.groups {
            if other == name {
                group.retries.insert(next, Retry::new(attempt));
            } else if !self.bugs.has(Bug::RedriveToAll) {
                group.settled.insert(next..next + 1, ());
            }
        }
        // Its age begins anew, or it could expire again at once.
        let ages = !queue.settings.max_age.is_zero();
        let published_at = if ages { self.time } else { letter.published_at };
        let is_redriven = !self.bugs.has(Bug::RedriveToAll);
        let mut message = Message { dead: None, is_redriven, published_at, ..letter };
        if self.has_jobs {
            let tracking = message.tracking();
            let redrives = tracking.redrives.saturating_add(1);
            message.set_tracking(Tracking { redrives, ..tracking });
        }
        if self.bugs.has(Bug::ExpireRedriven) {
            message.timing.iter_mut().for_each(|timing| timing.expires_at = Some(self.time));
        }
        self.next_offset += 1;
        self.add(address.clone(), next, message);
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
        let (attempts, earlier) =
            group.map_or((1, 0), |it| (it.attempt(at.0).0, it.failures(at.0)));
        self.note_failure((address, name), at.0, why, facts);
        let why = (why, attempts, earlier.saturating_add(1));
        let message = self.dead_letter_message((address, name), at.0, why, facts);
        ended((address, name), Vec::from_iter(message.map(|it| (it, End::DeadLettered))), facts)
    }

    /// Moves the message at `offset` to `ADDRESS.dlq` of this shard. Its payload stays in place.
    /// `None`: the group does not want it, or it cannot become a dead letter.
    pub(crate) fn dead_letter_message(
        &mut self,
        (address, name): (&Address, &GroupName),
        offset: u64,
        why: Why<'_>,
        facts: &mut Vec<Fact>,
    ) -> Option<Excerpt> {
        let queue = self.queues.get_mut(address).filter(|_| has_dead_letters(address))?;
        let is_stored = queue.messages.contains(offset);
        let group = queue.groups.get_mut(name).filter(|group| is_stored && group.wants(offset))?;
        group.dead_lettered += 1;
        self.add_dead_letter((address, name), offset, why, facts);
        let mut message = None;
        let job = self.ending_jobs((address, name), offset..offset + 1).pop();
        self.settle((address, name), offset..offset + 1, |it, _, _| message = Some(it));
        self.queues.get_mut(address).expect("found above").raise_floor(name);
        if let Some((job, _)) = job {
            self.follow_end((address, name), (&job, why.2), JobState::Dead, facts);
        }
        Some(message.expect("the group wants it"))
    }

    /// Stores a dead letter of the message at `offset`. The caller has checked that it can have
    /// one.
    pub(crate) fn add_dead_letter(
        &mut self,
        (address, name): (&Address, &GroupName),
        offset: u64,
        (reason, attempts, failures): Why<'_>,
        facts: &mut Vec<Fact>,
    ) {
        let queue = &self.queues[address];
        let message = queue.messages.at(offset).into_owned().without_ttl();
        let dead_address = address.dead_letter().expect("the caller has checked it");
        let settings = queue.settings.for_dead_letters();
        let (layout, revision) = ((queue.order, queue.shards), queue.revision);
        self.queues.get_or_create(&dead_address, || {
            Queue::new(dead_address.clone(), layout, settings, revision).in_format_4(self.has_jobs)
        });
        let (group, origin, reason) = (name.clone(), Offset(offset), reason.to_owned());
        let dead = DeadLetter { group, origin, reason, attempts, failures, at: self.time };
        let next = self.next_offset;
        self.next_offset += 1;
        facts.push(Fact::Ready(dead_address.clone()));
        let letter = Message { dead: Some(Box::new(dead)), is_redriven: false, ..message };
        self.add(dead_address, next, letter);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use swarmmq_protocol::{id::ConsumerId, order::Order, time::WallTime};

    use super::*;
    use crate::{
        event::Event,
        lease::Holder,
        payload::NOWHERE,
        settings::{Settings, Start},
    };

    /// One address. Messages are named by the offsets at which they were accepted.
    struct Story(State, Address);

    fn name(group: &str) -> GroupName {
        GroupName::parse(group).unwrap()
    }

    impl Story {
        /// Group `g` has given up message 0 of three, and an operator has redriven it.
        fn redriven(min_age: Duration) -> Self {
            let address = Address::parse("a").unwrap();
            let settings = Settings { min_age, ..Settings::default() };
            let queue =
                Queue::new(address.clone(), (Order::Total, Default::default()), settings, 1);
            let queues = [queue].into_iter().collect();
            let mut story =
                Self(State { queues, next_offset: 3, ..State::default() }, address.clone());
            (0..3).for_each(|at| story.0.add(address.clone(), at, Message::sample(at)));
            story.create("g");
            let (group, offset, reason) = (name("g"), Offset(0), String::new());
            story.apply(Event::DeadLettered { address: address.clone(), group, offset, reason });
            story.apply(Event::Redriven { address, to_group: None, offsets: vec![Offset(3)] });
            story
        }

        fn apply(&mut self, event: Event) -> Vec<Fact> {
            let mut facts = Vec::new();
            self.0.apply(WallTime(1), NOWHERE, &event, &mut facts);
            self.0.check();
            facts
        }

        fn create(&mut self, group: &str) {
            let (address, group) = (self.1.clone(), name(group));
            self.apply(Event::GroupCreated {
                address,
                group,
                start: Start::Oldest,
                revision: 1,
                owner: Default::default(),
            });
        }

        fn seek(&mut self, group: &str) {
            let (address, group) = (self.1.clone(), name(group));
            self.apply(Event::GroupRepositioned { address, group, start: Start::Oldest });
        }

        /// Leases and settles all that `group` gets.
        fn drain(&mut self, group: &str) -> Vec<u64> {
            let (address, group) = (self.1.clone(), name(group));
            let holder = Holder { consumer: ConsumerId(1), order: 1 };
            let checkout = Event::Checkout {
                address: address.clone(),
                group: group.clone(),
                holder,
                max: 9,
                bounds: Default::default(),
            };
            let Some(Fact::Leased { offsets, .. }) = self.apply(checkout).pop() else { panic!() };
            let messages = &self.0.queues[&address].messages;
            let names =
                offsets.iter().cloned().flatten().map(|at| messages.at(at).accepted_as.0).collect();
            let ranges = offsets.into_iter().flatten().map(|at| (Offset(at), 1)).collect();
            self.apply(Event::Settled { address, group, ranges });
            names
        }
    }

    const KEPT: Duration = Duration::from_hours(1);

    #[test]
    fn a_redriven_message_joins_the_tail_of_its_group_and_changes_no_other() {
        for (min_age, others) in [(KEPT, &[0, 1, 2][..]), (Duration::ZERO, &[1, 2])] {
            let mut story = Story::redriven(min_age);
            story.create("h");
            story.seek("h");
            assert_eq!(story.0.queues[&story.1].count(), 3, "it counts once");
            assert_eq!((story.drain("h"), story.drain("g")), (others.to_vec(), vec![1, 2, 0]));
            let kept = if min_age.is_zero() { 0 } else { 3 };
            assert_eq!(
                story.0.queues[&story.1].messages.len(),
                kept,
                "no minimum age keeps it twice"
            );
        }
    }

    #[test]
    fn after_a_seek_it_comes_once_and_in_its_first_place_if_that_is_kept() {
        for (min_age, replay) in [(KEPT, [0, 1, 2]), (Duration::ZERO, [1, 2, 0])] {
            let mut story = Story::redriven(min_age);
            story.seek("g");
            assert_eq!(
                (story.0.queues[&story.1].messages.len(), story.drain("g")),
                (3, replay.to_vec())
            );
        }
    }

    #[test]
    fn skipping_it_deletes_nothing_while_the_original_is_kept() {
        for (min_age, deleted) in [(KEPT, 0), (Duration::ZERO, 3)] {
            let mut story = Story::redriven(min_age);
            let (address, group) = (story.1.clone(), name("g"));
            let mut facts =
                story.apply(Event::GroupRepositioned { address, group, start: Start::End });
            let Some(Fact::Deleted(deletion)) = facts.pop() else { panic!("{facts:?}") };
            assert_eq!((deletion.skipped.len(), deletion.queue.count()), (3, deleted));
        }
    }

    #[test]
    fn it_waits_for_the_next_group_if_the_last_one_is_removed() {
        for (min_age, taken) in [(KEPT, [0, 1, 2]), (Duration::ZERO, [1, 2, 0])] {
            let mut story = Story::redriven(min_age);
            story.apply(Event::GroupRemoved {
                address: story.1.clone(),
                group: name("g"),
                revision: 1,
            });
            story.create("h");
            assert_eq!(story.drain("h"), taken);
        }
    }
}
