//! Messages that arrive later or leave early: delays, expiry, eviction and cancellation.
//!
//! A delayed message is stored beside its queue. When it is due, it gets the next offset, so it
//! joins the tail (promise P3). Its payload stays in place. No checkout leases an expired message,
//! but it is deleted only by the time that deletions may use (P7), and never under a lease.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::BufMut;
use swarmmq_admin::{
    history::DeletionCause,
    message::{GroupProgress, MessageRef, MessageState, StoredMessage},
};
use swarmmq_codec::{DecodeError, Reader, Source};
use swarmmq_protocol::{
    delivery::Due,
    envelope::HeaderView,
    error::Code,
    id::{Address, GroupName, MessageId, Offset},
    time::WallTime,
};

use super::{
    consumer_group::{Group, Retry},
    dedup::Verdict,
    fact::{Deletion, Fact},
    leases::{deadline, has_dead_letters},
    message::Message,
    queue::Queue,
    state::State,
};
use crate::{bug::Bug, catalog::owner::Owner, outcome::Outcome};

/// Messages that one event makes due, or lets expire.
pub(crate) const BATCH_MAX: usize = 4096;
/// Messages that one eviction examines.
const EVICTION_SCAN_MAX: usize = 16_384;
/// An eviction frees this part of the limit beyond what is needed, so that few entries carry one.
const EVICTION_DIVISOR: u64 = 64;
/// The group in the dead letter of a message that expires in an address without groups.
const NO_GROUP: &str = "none";

/// A message with its queue and its offset.
type Found<'a> = (&'a Queue, u64, Cow<'a, Message>);
type TimeIndex = BTreeSet<(WallTime, u64)>;

/// The times of a message that has a delay or a time to live.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timing {
    /// Stamp of the entry that stored it.
    pub set_at: WallTime,
    /// When it joins the order of its address. `None`: it has.
    pub due_at: Option<WallTime>,
    /// The producer has named that time, so steps of the clock do not move it.
    pub is_absolute: bool,
    /// When its time to live ends.
    pub expires_at: Option<WallTime>,
    /// The offset that it got when it was due.
    pub ready_as: Option<u64>,
}

impl Timing {
    pub(super) fn put(&self, out: &mut impl BufMut) {
        let [due_at, expires_at] = [self.due_at, self.expires_at].map(|at| at.map(|it| it.0));
        for number in [Some(self.set_at.0), due_at, expires_at, self.ready_as] {
            out.put_slice(&number.unwrap_or(0).to_be_bytes());
        }
        out.put_u8(self.is_absolute.into());
    }

    /// None of the optional numbers can be 0: each follows a stamp or an offset.
    pub(super) fn read(r: &mut Reader<impl Source>) -> Result<Self, DecodeError> {
        let set_at = WallTime(r.u64()?);
        let [due_at, expires_at, ready_as] =
            [r.u64()?, r.u64()?, r.u64()?].map(|it| (it > 0).then_some(it));
        let (due_at, expires_at) = (due_at.map(WallTime), expires_at.map(WallTime));
        Ok(Self { set_at, due_at, expires_at, ready_as, is_absolute: r.u8()? != 0 })
    }
}

impl Message {
    /// When it is due. `None`: it is not delayed, or not any more.
    pub fn due_at(&self) -> Option<WallTime> {
        self.timing.as_ref()?.due_at
    }

    /// When it reaches `max_age`. Zero: never.
    fn aged_at(&self, max_age: Duration) -> Option<WallTime> {
        let since = || self.dead.as_ref().map_or(self.published_at, |dead| dead.at);
        (!max_age.is_zero()).then(|| deadline(self.due_at().unwrap_or_else(since), max_age))
    }

    /// When it expires, by its time to live or by `max_age`.
    pub(super) fn expires_at(&self, max_age: Duration) -> Option<WallTime> {
        let by_ttl = self.timing.as_ref().and_then(|timing| timing.expires_at);
        by_ttl.into_iter().chain(self.aged_at(max_age)).min()
    }

    /// The message as a dead letter keeps it: its time to live has no meaning any more.
    pub(super) fn without_ttl(mut self) -> Self {
        self.timing.iter_mut().for_each(|timing| timing.expires_at = None);
        self
    }
}

impl Group {
    /// When `message`, which is at `offset`, expires for this group.
    fn expires_at(&self, offset: u64, message: &Message, max_age: Duration) -> Option<WallTime> {
        let for_all = message.expires_at(max_age)?;
        match self.retries.get(&offset).and_then(|retry| retry.renewed_at) {
            Some(since) => (!max_age.is_zero()).then(|| deadline(since, max_age)),
            None => Some(for_all),
        }
    }

    pub(super) fn has_expired(
        &self,
        offset: u64,
        message: &Message,
        max_age: Duration,
        time: WallTime,
    ) -> bool {
        self.expires_at(offset, message, max_age).is_some_and(|at| at <= time)
    }
}

impl Queue {
    /// The groups that keep the message at `offset` although it has expired at `time`, because it
    /// was redriven to them.
    pub(crate) fn renewals(&self, offset: u64, time: WallTime) -> BTreeMap<GroupName, Retry> {
        let renewal = |name: &GroupName, group: &Group| {
            let retry = group.retries.get(&offset).filter(|retry| retry.renewed_at.is_some())?;
            let (message, max_age) = (self.messages.at(offset), self.settings.max_age);
            (!group.has_expired(offset, &message, max_age, time)).then(|| (name.clone(), *retry))
        };
        self.groups.iter().filter_map(|(name, group)| renewal(name, group)).collect()
    }

    /// Computes `due_times` and `expiries`.
    pub(super) fn time_indexes(&self) -> (TimeIndex, TimeIndex) {
        let due = self.delayed.iter().filter_map(|(at, it)| Some((it.due_at()?, at)));
        let expiring = self
            .messages
            .detailed(0)
            .filter_map(|(at, it)| Some((it.expires_at(Duration::ZERO)?, at)));
        (due.collect(), expiring.collect())
    }

    /// Whether a message can become due or expire.
    pub(crate) fn has_timers(&self) -> bool {
        let ages = !self.settings.max_age.is_zero() && !self.messages.is_empty();
        ages || !self.due_times.is_empty() || !self.expiries.is_empty()
    }

    /// When the first delayed message is due.
    pub(crate) fn next_due(&self) -> Option<WallTime> {
        self.due_times.first().map(|(at, _)| *at)
    }

    /// When the first message expires, or has expired.
    pub(crate) fn next_expiry(&self) -> Option<WallTime> {
        let oldest = self.messages.values().next().and_then(|it| it.aged_at(self.settings.max_age));
        self.expiries.first().map(|(at, _)| *at).into_iter().chain(oldest).min()
    }

    /// Up to [`BATCH_MAX`] messages that an entry can let expire at `time`. A young message before
    /// an old one only delays the deletion of that one.
    pub(crate) fn expired(&self, time: WallTime) -> Vec<Offset> {
        let is_old = |it: &Message| it.aged_at(self.settings.max_age).is_some_and(|at| at <= time);
        let old = self.messages.iter().take_while(|(_, it)| is_old(it)).map(|(at, _)| at);
        let all = self.expiries.range(..=(time, u64::MAX)).map(|(_, at)| *at).chain(old);
        let free: BTreeSet<u64> = all.filter(|at| !self.is_leased(*at)).take(BATCH_MAX).collect();
        free.into_iter().map(Offset).collect()
    }

    /// Whether its expired messages become dead letters.
    pub(crate) fn dead_letters_expired(&self) -> bool {
        self.settings.dead_letters_expired && has_dead_letters(&self.address)
    }

    /// The settled messages that give way to new ones, oldest first. Empty unless it is full.
    pub(crate) fn evictable(&self) -> Vec<u64> {
        let max = self.settings.backlog_bytes_max;
        let slowest = self.slowest_group();
        let Some(slowest) = slowest.filter(|_| self.bytes >= max) else { return Vec::new() };
        let passed = self.messages.iter().map(|it| it.0).take_while(|at| *at < slowest.floor);
        let kept = passed.chain(slowest.settled.iter().copied()).take(EVICTION_SCAN_MAX);
        let mut left = self.bytes;
        let is_needed = |offset: &u64| {
            let before = left;
            left -= u64::from(self.messages.at(*offset).length);
            before >= max - max / EVICTION_DIVISOR
        };
        kept.filter(|offset| self.settled_by_all(*offset)).take_while(is_needed).collect()
    }

    /// Lets the groups have the messages that checkouts have found expired: the time has stepped
    /// back, or the maximum age has changed. The caller computes the indexes anew.
    pub(super) fn release_withheld(&mut self) {
        let retries = self.groups.values_mut().flat_map(|group| group.retries.values_mut());
        retries.for_each(|retry| retry.is_withheld = false);
    }

    /// When `message`, which is at `offset`, expires for the first group that wants it.
    fn first_expiry(&self, offset: u64, message: &Message) -> Option<WallTime> {
        let max_age = self.settings.max_age;
        let mut groups = self.groups.values().filter(|group| group.wants(offset)).peekable();
        match groups.peek() {
            Some(_) => groups.filter_map(|it| it.expires_at(offset, message, max_age)).min(),
            None => message.expires_at(max_age),
        }
    }

    fn progress(&self, name: &GroupName, offset: u64, time: WallTime) -> GroupProgress {
        let (group, message) = (&self.groups[name], self.messages.get(offset));
        let expires_at =
            message.as_ref().and_then(|it| group.expires_at(offset, it, self.settings.max_age));
        let pause = group.retries.get(&offset).and_then(|retry| retry.pause);
        let retry_at = pause.map(|pause| pause.until).filter(|until| *until > time);
        let state = match () {
            () if message.is_none() => MessageState::Delayed,
            () if !group.wants(offset) => MessageState::Settled,
            () if group.leases.contains_key(&offset) => MessageState::Leased,
            () if expires_at.is_some_and(|at| at <= time) => MessageState::Expired,
            () if retry_at.is_some() => MessageState::Retrying,
            () => MessageState::Ready,
        };
        let attempts = group.failures(offset);
        GroupProgress { group: name.clone(), state, attempts, retry_at, dead_letter: None }
    }
}

impl State {
    /// Gives a new message what its header and its address say about its delivery.
    pub(super) fn schedule(
        &self,
        address: &Address,
        header: &HeaderView<'_>,
        message: &mut Message,
    ) -> Result<(), Code> {
        message.fingerprint = header.message_id().fingerprint();
        let (queue, options) = (&self.queues[address], header.options());
        if !queue.settings.takes(header) {
            return Err(Code::TooLarge);
        }
        let delay = options.delay(self.time, queue.order, queue.settings.delay);
        let delay = delay.map_err(|_| Code::BadDelivery)?;
        let is_absolute = matches!(options.due, Some(Due::At(_)));
        let due_at = (!delay.is_zero()).then(|| deadline(self.time, delay));
        let expires_at = options.ttl.map(|ttl| deadline(self.time, ttl));
        let timing = Timing { set_at: self.time, due_at, is_absolute, expires_at, ready_as: None };
        message.timing = due_at.or(expires_at).map(|_| Box::new(timing));
        message.priority = options.priority;
        Ok(())
    }

    /// Moves the delayed messages that are due to the tail of their queue, the earliest first.
    pub(super) fn make_due(&mut self, address: &Address, facts: &mut Vec<Fact>) -> Outcome {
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
    pub(super) fn expire(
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
            let loses = |(name, it): &(&GroupName, &Box<Group>)| {
                it.wants(offset) && !renewals.contains_key(*name)
            };
            let mut losers = Vec::new();
            for (name, group) in queue.groups.iter().filter(loses) {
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
    pub(super) fn evict(&mut self, address: &Address, facts: &mut Vec<Fact>) -> Outcome {
        let Some(queue) = self.queues.get(address) else { return Outcome::Count(0) };
        let mut deletion = Deletion::of(queue, DeletionCause::Eviction, None);
        self.delete(&mut deletion, queue.evictable());
        let count = deletion.queue.count();
        facts.push(deletion.into());
        Outcome::Count(count)
    }

    pub(super) fn raise_floors(&mut self, address: &Address) {
        let Some(queue) = self.queues.get_mut(address) else { return };
        let names: Vec<GroupName> = queue.groups.keys().cloned().collect();
        names.iter().for_each(|name| queue.raise_floor(name));
    }

    /// Where the shard has the message that it accepted at this offset, and its dead letters.
    fn places_of(&self, accepted_as: Offset) -> impl Iterator<Item = Found<'_>> {
        let renumbered = self.renumbered.range((accepted_as.0, 0)..=(accepted_as.0, u64::MAX));
        let renumbered = renumbered.map(|((_, offset), address)| (&self.queues[address], *offset));
        let first = self.queues.active().map(move |queue| (queue, accepted_as.0));
        let all =
            first.chain(renumbered).filter_map(|(queue, at)| Some((queue, at, queue.stored(at)?)));
        all.filter(move |(.., message)| message.accepted_as == accepted_as)
    }

    /// The offset at which the shard accepted `id`, if the session of its producer still tells.
    fn offset_by_session(&self, id: MessageId) -> Option<Offset> {
        match self.producers.classify(id.producer, id.epoch, id.sequence) {
            Verdict::Seen(offset) => offset,
            _ => None,
        }
    }

    /// The places of a named message. Empty if another message is there.
    pub(crate) fn places(&self, named: &MessageRef) -> Vec<Found<'_>> {
        let is_it = |(queue, _, message): &Found<'_>| {
            queue.address.base() == named.address
                && message.owner == Owner::of_message(&queue.address, named.id.producer)
                && (message.fingerprint == named.id.fingerprint()
                    || self.offset_by_session(named.id) == Some(named.accepted_as))
        };
        self.places_of(named.accepted_as).filter(is_it).collect()
    }

    /// Describes the message with this id at `time`. Cost: O(queues), but O(messages) for an id
    /// that its session has forgotten.
    pub(crate) fn search(&self, id: MessageId, time: WallTime) -> Option<StoredMessage> {
        let is_own = |queue: &Queue, it: &Message| {
            it.owner == Owner::of_message(&queue.address, id.producer)
        };
        let scan = |fingerprint| {
            self.queues.active().find_map(|queue| {
                let found =
                    queue.all().find(|(_, it)| it.fingerprint == fingerprint && is_own(queue, it));
                found.map(|(_, it)| it.accepted_as)
            })
        };
        let accepted_as = self.offset_by_session(id).or_else(|| scan(id.fingerprint()))?;
        let mut found: Option<StoredMessage> = None;
        let mut places: Vec<_> =
            self.places_of(accepted_as).filter(|(queue, _, it)| is_own(queue, it)).collect();
        places.sort_by_key(|(.., message)| message.dead.is_some());
        for (queue, offset, message) in places {
            let found = found.get_or_insert_with(|| StoredMessage {
                address: queue.address.base(),
                accepted_as,
                offset: message.dead.is_none().then_some(Offset(offset)),
                bytes: message.length,
                stored_at: message.timing.as_ref().map_or(message.published_at, |it| it.set_at),
                priority: message.priority,
                due_at: message.due_at(),
                expires_at: queue.first_expiry(offset, &message),
                groups: Vec::new(),
            });
            let Some(dead) = &message.dead else {
                found
                    .groups
                    .extend(queue.groups.keys().map(|name| queue.progress(name, offset, time)));
                continue;
            };
            found.groups.retain(|it| (&it.group, it.state) != (&dead.group, MessageState::Settled));
            found.groups.push(GroupProgress {
                group: dead.group.clone(),
                state: MessageState::DeadLetter,
                attempts: dead.attempts,
                retry_at: None,
                dead_letter: Some((Offset(offset), dead.reason.clone())),
            });
        }
        found
    }

    /// Deletes a message and its dead letters. Counts the groups that have had it.
    pub(super) fn cancel(&mut self, named: &MessageRef, facts: &mut Vec<Fact>) -> Outcome {
        let places = self.places(named);
        let is_kept = |(queue, at, it): &Found<'_>| {
            it.due_at().is_none() && it.dead.is_none() && queue.settled_by_all(*at)
        };
        let is_held = places.iter().any(|(it, at, _)| it.is_leased(*at));
        if places.is_empty() {
            return Outcome::Refused(Code::MessageGone);
        } else if places.iter().all(is_kept) || is_held && !self.bugs.has(Bug::CancelHeldMessages) {
            return Outcome::Refused(Code::TooLate);
        }
        let groups = self.queues.get(&named.address).map(|queue| queue.groups.values());
        let has_had = |group: &&Group| match places.iter().find(|(.., it)| it.dead.is_none()) {
            Some((.., message)) if message.due_at().is_some() => false,
            // It was gone before a redrive, and a seek can have hidden that.
            Some((_, at, message)) if message.first_position() != *at => true,
            Some((_, at, _)) => !group.wants(*at) || group.attempt(*at).0 > 1,
            None => true,
        };
        let count = groups.into_iter().flatten().map(AsRef::as_ref).filter(has_had).count() as u64;
        // It counts in one queue: its dead letters are no further messages.
        let mut deletion = Deletion::of(places[0].0, DeletionCause::Cancellation, None);
        let places: Vec<_> = places.iter().map(|(it, at, _)| (it.address.clone(), *at)).collect();
        for (address, offset) in places {
            match address == deletion.queue.address {
                true => self.delete(&mut deletion, [offset]),
                false => _ = self.drop_message(&address, offset),
            }
            self.raise_floors(&address);
            facts.push(Fact::Ready(address));
        }
        facts.push(deletion.into());
        Outcome::Count(count)
    }
}
