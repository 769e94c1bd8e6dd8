//! The progress of one consumer group in one queue: which messages it wants, who holds them, and
//! which come next. This is replicated state: only `apply` changes it.
//!
//! Invariant: a message that the group wants is in exactly one state: ready, leased, paused, or
//! behind an earlier message of its key. Only a run or a pull for batches leases one that is
//! behind.
//!
//! The offset of a message is its place in the order of every group. For priorities, and the turns
//! of keys and retries, see `scheduling.rs`. A group remembers only the messages that it has
//! *touched*, by a lease or a redrive. `search.rs` finds the others, and `bounds.rs` limits both.

pub mod bounds;
pub mod key_rule;
pub mod line;
pub mod runs;
mod scheduling;
mod search;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
};

use swarmmq_admin::group::Controls;
use swarmmq_codec::record;
use swarmmq_protocol::{
    delivery::Priority,
    id::{Attempt, KeyHash, Offset, PullId},
    order::Order,
    range_map::RangeMap,
    time::WallTime,
};

use self::{
    key_rule::KeyRule,
    line::{Flow, Place, Rotation, Standing},
    search::Cursors,
};
use crate::{
    clock::StepAhead,
    index::MessageIndex,
    lease::{Cause, Holder, Lease, Loss, Returned, Tenure},
    lease_map::LeaseMap,
    message::Message,
    owner::Owner,
    settings::VersionedControls,
    tally::Tally,
};

/// The messages of a queue by offset, and the order of its address.
pub(crate) type Messages<'a> = (&'a MessageIndex, Order);

impl Group {
    /// A group that wants the messages from `floor` on but the `settled` ones.
    pub fn starting_at(floor: u64, settled: RangeMap<u64, ()>) -> Self {
        Self { floor, settled, ..Self::default() }
    }

    /// Whether the group still wants the existing message at `offset`.
    pub fn wants(&self, offset: u64) -> bool {
        offset >= self.floor && !self.settled.contains(&offset)
    }

    /// A copy that only tells which messages it wants.
    pub(crate) fn outline(&self) -> Self {
        let Self { revision, floor, attempts, .. } = *self;
        Self { revision, floor, attempts, settled: self.settled.clone(), ..Self::default() }
    }

    /// Whether it remembers any single message at these offsets.
    pub fn names(&self, offsets: RangeInclusive<u64>) -> bool {
        self.next_named(*offsets.start()) <= *offsets.end()
    }

    /// The first offset from `from` on that is settled, leased or has come back.
    pub(crate) fn next_named(&self, from: u64) -> u64 {
        let settled = self.settled.within(from..u64::MAX).next().map(|(it, _)| it.start);
        let leased = self.leases.within(from..u64::MAX).next().map(|(it, _)| it.start);
        let retried = self.retries.range(from..).next().map(|(offset, _)| *offset);
        [settled, leased, retried].into_iter().flatten().min().unwrap_or(u64::MAX)
    }

    /// Cuts `offsets` where attempt, failures or suspicion can differ.
    pub fn alike(&self, mut offsets: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        std::iter::from_fn(move || {
            let first = offsets.clone().next()?;
            let retried = self.retries.range(offsets.clone()).next().map(|(at, _)| *at);
            let replayed = Some(self.attempts.replayed_to).filter(|to| *to > first);
            let end = retried.into_iter().chain(replayed).fold(offsets.end, u64::min);
            offsets.start = end.max(first + 1);
            Some(first..offsets.start)
        })
    }

    /// Number of the current or next lease of `offset`.
    pub fn attempt(&self, offset: u64) -> Attempt {
        self.retries.get(&offset).map_or(self.first_attempt(offset), |retry| Attempt(retry.attempt))
    }

    /// Number of the first lease of `offset` since the latest seek.
    pub(crate) fn first_attempt(&self, offset: u64) -> Attempt {
        let Attempts { replayed_to, replayed_highest, .. } = self.attempts;
        Attempt(if offset < replayed_to { replayed_highest.saturating_add(1) } else { 1 })
    }

    /// How many deliveries of `offset` failed.
    pub fn failures(&self, offset: u64) -> u32 {
        self.retries.get(&offset).map_or(0, |retry| retry.failures)
    }

    /// Start of the first failed lease of the leased message at `offset`, or of its present one.
    pub fn first_leased_at(&self, offset: u64) -> WallTime {
        let first = self.retries.get(&offset).and_then(|retry| retry.first_leased_at);
        first.unwrap_or(self.leases[&offset].since)
    }

    /// Whether a consumer was lost while it worked on `offset`.
    pub fn is_suspect(&self, offset: u64) -> bool {
        self.retries.get(&offset).is_some_and(|retry| retry.is_suspect)
    }

    /// Offsets of the listed messages of `key`, in their order. Empty unless keys are ordered.
    pub fn of_key(&self, key: KeyHash) -> impl Iterator<Item = u64> {
        self.schedule.keyed.range((key, 0)..=(key, u64::MAX)).map(|(_, offset)| *offset)
    }

    /// Offset of the listed message of `key` that follows the one at `offset`.
    pub(crate) fn next_of_key(&self, key: KeyHash, offset: u64) -> Option<u64> {
        self.schedule.keyed.range((key, offset + 1)..=(key, u64::MAX)).next().map(|(_, next)| *next)
    }

    /// Length in bytes of the message that becomes ready when the leased one at `offset` is
    /// settled.
    pub fn length_behind(&self, messages: Messages<'_>, offset: u64) -> Option<u32> {
        let flow = self.keys.flow_of(&*messages.0.get(offset)?)?;
        match self.next_of_key(flow.0, offset) {
            Some(next) if self.leases.contains(&next) => None,
            Some(next) => Some(messages.0.at(next).length),
            None => self.first_untouched(messages, flow, offset + 1).map(|(_, it)| it.length),
        }
    }

    /// Whether it holds or lists a message of any key that is ordered.
    pub fn has_busy_key(&self) -> bool {
        !self.schedule.keyed.is_empty()
    }

    /// Whether a settlement can make a message ready: one waits behind another of its key.
    pub fn may_wait_for_key(&self, messages: Messages<'_>) -> bool {
        let Schedule { keyed, flows, working, .. } = &self.schedule;
        let has_busy_key = !keyed.is_empty() || !working.is_empty();
        keyed.len() > self.leases.len()
            || !flows.is_empty()
            || has_busy_key && self.has_unseen(messages)
    }

    /// The first end of a pause after `time`: of a message, or of the whole group.
    pub fn next_pause_end(&self, time: WallTime) -> Option<WallTime> {
        match self.controls.controls.paused_until {
            Controls::UNTIL_RESUMED => None,
            end if time < end => Some(end),
            _ => self.schedule.paused.range((time, u64::MAX)..).next().map(|(end, _)| *end),
        }
    }

    /// The first deadline of a pulled lease.
    pub fn next_deadline(&self) -> Option<WallTime> {
        self.schedule.deadlines.first().map(|(until, _)| *until)
    }

    /// Offsets of the pulled leases whose deadlines have passed at `time`.
    pub fn overdue(&self, time: WallTime) -> impl Iterator<Item = u64> {
        self.schedule.deadlines.range(..=(time, u64::MAX)).map(|(_, offset)| *offset)
    }

    /// Offsets that `pull` has leased, in their order.
    pub fn pulled_by(&self, pull: PullId) -> Vec<u64> {
        self.schedule.pulls.range((pull, 0)..=(pull, u64::MAX)).map(|(_, offset)| *offset).collect()
    }

    /// The leased message at `offset`, and those of its `key` that `pull` has leased with it.
    pub(crate) fn batch_of(&self, offset: u64, key: Option<KeyHash>, pull: PullId) -> Vec<u64> {
        let is_of_key = |at| key.is_some_and(|key| self.schedule.keyed.contains(&(key, at)));
        self.pulled_by(pull).into_iter().filter(|at| *at == offset || is_of_key(*at)).collect()
    }

    /// Gives the pulled lease of `offset` another deadline.
    pub(crate) fn reschedule(&mut self, offset: u64, deadline: WallTime) {
        let mut lease = self.remove_lease(offset).expect("the caller found the lease");
        let Tenure::Pulled { until, .. } = &mut lease.tenure else { unreachable!("it was pulled") };
        *until = deadline;
        self.insert_leases(offset..offset + 1, lease);
    }

    /// Notes in the pushed leases of a consumer among `offsets` whether it is lost.
    pub(crate) fn set_loss(&mut self, of: Holder, offsets: Range<u64>, new: Option<Loss>) {
        for its in Vec::from_iter(self.leases.held_by(of.consumer).map(|(its, _)| its)) {
            let offsets = its.start.max(offsets.start)..its.end.min(offsets.end);
            if offsets.is_empty() {
                continue;
            }
            self.leases.update(offsets, |_, lease| {
                let Tenure::Pushed { holder, loss, .. } = &mut lease.tenure else { return };
                // No earlier subscription can reclaim it then, also under another leader.
                (*loss, holder.order) = (new, if new.is_some() { of.order } else { holder.order });
            });
        }
    }

    /// Changes the lease of `offset`, if there is one, but neither its kind nor its deadline.
    pub(crate) fn change_tenure(&mut self, offset: u64, mut change: impl FnMut(&mut Tenure)) {
        self.leases.update(offset..offset + 1, |_, lease| change(&mut lease.tenure));
    }

    /// Notes that a repetition of its pull has found the lease of `offset`.
    pub(crate) fn repeat(&mut self, offset: u64) {
        self.change_tenure(offset, |tenure| {
            if let Tenure::Pulled { is_repeated, .. } = tenure {
                *is_repeated = true;
            }
        });
    }

    /// Moves the deadlines of all pulled leases.
    pub(crate) fn move_deadlines(&mut self, change: impl Fn(&mut WallTime)) {
        for (mut until, offset) in self.schedule.deadlines.clone() {
            change(&mut until);
            self.reschedule(offset, until);
        }
    }

    pub(crate) fn insert_leases(&mut self, offsets: Range<u64>, lease: Lease) {
        debug_assert!(offsets.clone().all(|it| self.wants(it)), "{offsets:?} are settled");
        self.schedule.index_leases(offsets.clone(), lease);
        self.leases.insert(offsets, lease);
    }

    fn remove_lease(&mut self, offset: u64) -> Option<Lease> {
        let (_, lease) = self.leases.take_first(offset..offset + 1)?;
        if let Tenure::Pulled { pull, until, .. } = lease.tenure {
            self.schedule.deadlines.remove(&(until, offset));
            self.schedule.pulls.remove(&(pull, offset));
        }
        Some(lease)
    }

    /// Moves the ends of the pauses that `step` would shorten.
    pub(crate) fn delay_pauses(&mut self, step: StepAhead) {
        for (_, offset) in self.schedule.paused.split_off(&(step.before, u64::MAX)) {
            let retry = self.retries.get_mut(&offset).expect("a pause belongs to a retry");
            let Pause { until, set_at } = retry.pause.as_mut().expect("it is listed as pausing");
            step.period(set_at, until);
            self.schedule.paused.insert((*until, offset));
        }
    }

    /// Ends the lease of `offset`, which the group still wants. `change` updates what the group
    /// remembers of it. Unless that makes it a retry, the message keeps its place and its key.
    pub(crate) fn put_back(
        &mut self,
        messages: Messages<'_>,
        offset: u64,
        change: impl FnOnce(&mut Retry),
    ) {
        assert!(self.remove_lease(offset).is_some(), "only a leased message comes back");
        let message = messages.0.at(offset);
        self.count_work(&message, -1);
        let attempt = self.attempt(offset).0;
        let retry = self.retries.entry(offset).or_insert(Retry::new(attempt));
        retry.attempt = attempt.saturating_add(1);
        retry.standing = if messages.1 == Order::Key { Standing::New } else { Standing::Returned };
        change(retry);
        self.list_again(offset, &message);
        if let Some(key) = message.key.filter(|_| self.keys.has_runs()) {
            self.list_first(messages, key);
        }
    }

    /// Lists the first message of `key`, unless that has to wait for the end of a run.
    fn list_first(&mut self, messages: Messages<'_>, key: KeyHash) {
        if self.is_taken(key) {
            return;
        }
        let first = self.of_key(key).next();
        match first {
            Some(first) => self.list(first, &messages.0.at(first)),
            None => self.rotation.forget((key, Priority::Normal)),
        }
    }

    /// Lists a message that has had a lease. After a batch, another one of its key can precede it.
    /// Then only its pause is listed.
    pub(crate) fn list_again(&mut self, offset: u64, message: &Message) {
        let first = message.key.and_then(|key| self.of_key(key).next());
        if first.is_none_or(|first| first == offset) || self.has_pause(offset) {
            self.list(offset, message);
        }
    }

    pub(crate) fn has_pause(&self, offset: u64) -> bool {
        self.retries.get(&offset).is_some_and(|retry| retry.pause.is_some())
    }

    /// Lists a message as paused, or as ready. No other one of its key precedes a ready one.
    fn list(&mut self, offset: u64, message: &Message) {
        match self.retries.get(&offset) {
            _ if self.leases.contains(&offset) => {}
            Some(Retry { is_withheld: true, .. }) => {}
            Some(Retry { pause: Some(pause), .. }) => {
                self.schedule.paused.insert((pause.until, offset));
            }
            _ if message.key.is_some_and(|key| self.is_taken(key)) => {}
            _ => self.enter_line(offset, message),
        }
    }

    /// Adds a stored message to the indexes: a touched one, or the first of a blocked key.
    fn enqueue(&mut self, messages: Messages<'_>, offset: u64, message: &Message) {
        debug_assert!(self.wants(offset), "{offset} is listed although it is settled");
        if let Some(key) = message.key.filter(|_| self.keys.is_ordered()) {
            let first = self.of_key(key).next();
            let is_first = first.is_none_or(|first| offset < first);
            if let Some(passed) = first.filter(|_| is_first) {
                self.leave_line(passed, &messages.0.at(passed));
            }
            assert!(self.schedule.keyed.insert((key, offset)), "{offset} is listed once");
            if !is_first && !self.has_pause(offset) {
                return;
            }
        }
        self.list(offset, message);
    }

    /// Adds a message that a redrive has just stored for this group.
    pub(crate) fn readmit(&mut self, messages: Messages<'_>, offset: u64) {
        let message = messages.0.at(offset);
        self.list_earlier(messages, &message);
        self.enqueue(messages, offset, &message);
    }

    /// Keeps a redriven message from passing an earlier one of its key that no search has seen yet.
    fn list_earlier(&mut self, messages: Messages<'_>, message: &Message) {
        if let Some(flow) = self.keys.flow_of(message).filter(|_| self.keys.is_ordered())
            && !self.blocked.contains_key(&flow)
        {
            self.block(messages, flow, 0);
        }
    }

    /// Forgets lease, pause and place of a message that is settled or deleted. The next message of
    /// its key becomes ready.
    pub(crate) fn dequeue(&mut self, messages: Messages<'_>, offset: u64, message: &Message) {
        if self.remove_lease(offset).is_some() {
            self.count_work(message, -1);
        } else {
            self.pass_on(messages, offset, message);
            self.leave_line(offset, message);
        }
        let retry = self.retries.remove(&offset);
        self.schedule.withheld.remove(&offset);
        if let Some(pause) = retry.and_then(|retry| retry.pause) {
            self.schedule.paused.remove(&(pause.until, offset));
        }
        self.free_key(messages, offset, message);
    }

    fn free_key(&mut self, messages: Messages<'_>, offset: u64, message: &Message) {
        if let Some(key) = message.key.filter(|key| self.schedule.keyed.remove(&(*key, offset))) {
            self.list_first(messages, key);
        }
    }

    /// The same for stored messages that all have one lease, or all have none.
    pub(crate) fn dequeue_all(&mut self, messages: Messages<'_>, offsets: Range<u64>) {
        let is_pushed = |lease: &Lease| matches!(lease.tenure, Tenure::Pushed { .. });
        let is_only_leased = self.leases.get(&offsets.start).is_some_and(is_pushed)
            && self.retries.range(offsets.clone()).next().is_none();
        if !is_only_leased {
            messages.0.within(offsets).for_each(|(offset, it)| self.dequeue(messages, offset, &it));
            return;
        }
        if self.has_busy_key() || !self.schedule.working.is_empty() {
            for (offset, message) in messages.0.within(offsets.clone()) {
                self.count_work(&message, -1);
                self.free_key(messages, offset, &message);
            }
        }
        self.leases.remove(offsets);
    }

    /// The same for all messages at once.
    pub(crate) fn forget_messages(&mut self) {
        (self.settled, self.leases, self.retries, self.schedule) = Default::default();
        self.blocked.clear();
        self.rotation.forget_all();
    }

    /// Makes the group want all messages from `floor` on but the `settled` ones, as if they were
    /// new. All leases and pauses end. Cost: O(retries).
    pub(crate) fn seek(&mut self, floor: u64, settled: RangeMap<u64, ()>) {
        assert!(settled.first_key().is_none_or(|first| first >= floor));
        let attempts = &mut self.attempts;
        // A redriven message has had leases before it was stored.
        for (offset, retry) in &self.retries {
            attempts.leased_to = attempts.leased_to.max(offset + 1);
            attempts.highest = attempts.highest.max(retry.attempt.saturating_sub(1));
        }
        (attempts.replayed_to, attempts.replayed_highest) = (attempts.leased_to, attempts.highest);
        (self.floor, self.settled) = (floor, settled);
        (self.leases, self.retries, self.rotation) = Default::default();
        (self.cursors, self.blocked, self.schedule) = Default::default();
    }

    /// Follows a change of its limit per key. Cost: that of [`Group::reindex`].
    pub(crate) fn change_key_rule(&mut self, messages: Messages<'_>) {
        let (old, new) = (self.keys, KeyRule::of(messages, self.controls.controls));
        if new == KeyRule::Ignored {
            let passed = std::mem::take(&mut self.blocked).into_values().min();
            let cursor = &mut self.cursors.0[Priority::Normal as usize];
            *cursor = passed.map_or(*cursor, |passed| passed.min(*cursor));
        }
        self.reindex(messages);
        if old == KeyRule::Ignored {
            for offset in Vec::from_iter(self.retries.keys().copied()) {
                self.list_earlier(messages, &messages.0.at(offset));
            }
        }
    }

    /// Computes the [`Schedule`] anew. Cost: O(leases + retries + blocked keys).
    pub(crate) fn reindex(&mut self, messages: Messages<'_>) {
        let all = messages.0;
        self.keys = KeyRule::of(messages, self.controls.controls);
        let withheld = self.retries.iter().filter(|(_, it)| it.is_withheld).map(|(at, _)| *at);
        self.schedule = Schedule { withheld: withheld.collect(), ..Schedule::default() };
        for (offset, lease) in self.leases.clone().iter() {
            self.schedule.index_leases(offset..offset + 1, *lease);
            self.count_work(&all.at(offset), 1);
        }
        // A flow that has listed no new message would lose its rank.
        let listed = self.listed().map(|offset| (self.standing(offset) != Standing::New, offset));
        for (_, offset) in BTreeSet::from_iter(listed) {
            self.enqueue(messages, offset, &all.at(offset));
        }
    }

    /// Offsets of the touched messages, and of the first of each blocked key. Some come twice.
    fn listed(&self) -> impl Iterator<Item = u64> {
        self.retries.keys().chain(self.blocked.values()).copied().chain(self.leases.keys())
    }

    /// Whether all messages that it names are stored, and are what it takes them for.
    pub(crate) fn fits(&self, messages @ (all, _): Messages<'_>) -> bool {
        let keys = KeyRule::of(messages, self.controls.controls);
        let is_first = |(flow, offset): (&Flow, &u64)| {
            self.is_untouched(*offset) && keys.flow_of(&all.at(*offset)) == Some(*flow)
        };
        self.listed().all(|offset| all.contains(offset) && self.wants(offset))
            && self.settled.ranges().all(|(run, ())| {
                let stored: usize = all.counts_within(run.start..=run.end - 1).sum();
                stored as u64 == run.end - run.start
            })
            && self.blocked.iter().all(is_first)
    }

    /// Asserts the invariants. Cost: O(messages).
    pub fn check(&self, messages: Messages<'_>) {
        assert!(self.fits(messages), "the group names a message that is gone or settled");
        assert!(self.settled.first_key().is_none_or(|offset| offset >= self.floor));
        let mut anew = self.clone();
        anew.reindex(messages);
        self.check_cursors(messages);
        assert_eq!(anew.keys, self.keys);
        assert_eq!(anew.schedule, self.schedule, "the indexes follow from the stored state");
    }

    /// Whether `offset` is leased now, with this number.
    pub fn is_leased(&self, offset: Offset, attempt: Attempt) -> bool {
        self.leases.contains(&offset.0) && self.attempt(offset.0) == attempt
    }

    /// Whether `offset` has had a lease with this number since the latest seek, which has ended.
    pub(crate) fn has_ended(&self, offset: Offset, attempt: Attempt) -> bool {
        (self.first_attempt(offset.0)..self.attempt(offset.0)).contains(&attempt)
    }

    /// Whether `item` names a lease that it can end at `time`. A deadline may have been moved since
    /// the leader saw it pass.
    pub(crate) fn is_ended_by(&self, item: &Returned, time: WallTime) -> bool {
        let is_due = |lease: &Lease| match (item.cause, lease.tenure) {
            (Cause::Overdue { .. }, Tenure::Pulled { until, .. }) => until <= time,
            _ => true,
        };
        self.leases.get(&item.offset.0).is_some_and(is_due)
            && self.attempt(item.offset.0) == item.attempt
    }
}

record! {
    /// The time for which a message is withheld.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Pause {
        /// Its end.
        pub until: WallTime,
        /// Stamp of the entry that set the end. If the time steps back, it shows whether that was
        /// before the clocks went wrong.
        pub set_at: WallTime,
    }
}

record! {
    /// What a group remembers of a message that it has had before.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Retry {
        /// Number of its current or next lease.
        pub attempt: u32,
        /// Number of refusals and expired leases. Giving a message back unprocessed does not count.
        pub failures: u32,
        /// `None`: it has no pause, or a checkout has ended it.
        pub pause: Option<Pause>,
        /// A consumer was lost while it worked on this message.
        pub is_suspect: bool,
        /// A checkout has found it expired. It waits for its deletion, or for the time to step
        /// back.
        pub is_withheld: bool,
        /// Start of the first lease that failed. `None`: none has.
        pub first_leased_at: Option<WallTime>,
        /// Where it waits in its line.
        pub standing: Standing,
    }
}

impl Retry {
    /// A message without failures and pause.
    pub fn new(attempt: u32) -> Self {
        Self {
            attempt,
            failures: 0,
            pause: None,
            is_suspect: false,
            is_withheld: false,
            first_leased_at: None,
            standing: Standing::New,
        }
    }
}

record! {
    /// Numbers of leases. They rise for each message, also over a seek.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Attempts {
        /// No message before this offset has had a lease. `None`: none at all has.
        pub leased_from: Option<u64>,
        /// No message from this offset on has had a lease.
        pub leased_to: u64,
        /// Highest number so far.
        pub highest: u32,
        /// `leased_to` at the latest seek.
        pub replayed_to: u64,
        /// `highest` at the latest seek.
        pub replayed_highest: u32,
    }
}

impl Attempts {
    /// No message outside of these offsets has had a lease.
    pub(crate) fn leased(&self) -> Range<u64> {
        self.leased_from.map_or(0..0, |from| from..self.leased_to)
    }
}

/// Indexes over the listed messages of a group. They follow from the rest, and are not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The listed messages that can be leased next.
    pub(crate) line: BTreeSet<Place>,
    /// With order `none`: the ready messages that have a key, with their offsets.
    pub(crate) flows: BTreeSet<(Flow, Standing, u64)>,
    /// With a limit per key or with runs: the number of leases of each key.
    pub(crate) working: BTreeMap<KeyHash, u32>,
    /// Ends of pauses, with their offsets.
    pub(crate) paused: BTreeSet<(WallTime, u64)>,
    /// Where keys are ordered: key and offset of every listed message that has one.
    pub(crate) keyed: BTreeSet<(KeyHash, u64)>,
    /// Deadlines of pulled leases, with their offsets.
    deadlines: BTreeSet<(WallTime, u64)>,
    /// Pulls and the offsets of their leases.
    pulls: BTreeSet<(PullId, u64)>,
    /// Offsets of the messages that are [withheld](Retry::is_withheld).
    pub(crate) withheld: BTreeSet<u64>,
}

impl Schedule {
    fn index_leases(&mut self, offsets: Range<u64>, lease: Lease) {
        if let Tenure::Pulled { pull, until, .. } = lease.tenure {
            self.deadlines.extend(offsets.clone().map(|offset| (until, offset)));
            self.pulls.extend(offsets.map(|offset| (pull, offset)));
        }
    }
}

record! {
    /// A named set of consumers and its progress in one queue.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Group {
        /// Catalog revision of its definition.
        pub revision: u64,
        /// Principal that has created it. Its entries count for that one.
        pub owner: Owner,
        /// The group has settled or never wanted the messages below this offset.
        pub floor: u64,
        /// Settled messages at or above the floor that still exist.
        pub settled: RangeMap<u64, ()>,
        /// Leases by offset.
        pub leases: LeaseMap<Lease>,
        /// Messages that came back, by offset.
        pub retries: BTreeMap<u64, Retry>,
        /// Where it searches for messages that it has not touched.
        cursors: Cursors,
        /// The first such message of each key that a cursor may pass.
        blocked: BTreeMap<Flow, u64>,
        /// [`Bounds::active_max`](bounds::Bounds::active_max) of the latest checkout.
        active_max: u32,
        /// Numbers of leases.
        pub attempts: Attempts,
        /// Number of messages dead-lettered so far.
        pub dead_lettered: u64,
        /// Messages that it has settled or given up.
        pub finished: Tally = Tally::default(),
        /// The memory that its shard has counted for it, in bytes.
        pub(crate) counted_bytes: Tally = Tally::default(),
        /// Its pause and its limits.
        pub controls: VersionedControls,
        /// Which keys and priorities come next.
        pub rotation: Rotation,
        /// What keys mean for it. That follows from its queue and its controls.
        pub keys: KeyRule = KeyRule::Ignored,
        /// Indexes over all of the above.
        pub schedule: Schedule = Schedule::default(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use swarmmq_protocol::id::{Address, ConsumerId, GroupName};

    use super::*;
    use crate::{group::line::Rule, index::ChunkSize, queue::Queue, settings::Settings};

    const HOLDER: Holder = Holder { consumer: ConsumerId(1), order: 1 };

    /// A queue with group `g`, and one message for each key.
    pub(crate) fn queue_of(order: Order, keys: impl IntoIterator<Item = u8>) -> (Queue, GroupName) {
        let mut queue = Queue::new(
            Address::parse("a").unwrap(),
            (order, Default::default()),
            Settings::default(),
            1,
        );
        let name = GroupName::parse("g").unwrap();
        queue.add_group(&name, (1, Owner::default()), 0);
        for (offset, key) in (0..).zip(keys) {
            let key = Some(KeyHash([key; 16]));
            let message = Message { length: 1, key, ..Message::sample(offset) };
            queue.insert(offset, message, Some(ChunkSize::for_segments(0)));
        }
        (queue, name)
    }

    pub(crate) fn rule(batches_keys: bool) -> Rule {
        let limits = Group::default().limits(bounds::Bounds::default(), &Default::default());
        Rule { batches_keys, runs: runs::Runs::NONE, max_age: Duration::ZERO, limits }
    }

    pub(crate) fn check_out(queue: &mut Queue, name: &GroupName, at: u64) -> Vec<u64> {
        let lease = Lease {
            since: WallTime(at),
            tenure: Tenure::Pushed {
                holder: HOLDER,
                is_begun: false,
                duration: Duration::ZERO,
                loss: None,
            },
        };
        queue
            .groups
            .get_mut(name)
            .unwrap()
            .check_out((&queue.messages, queue.order), lease, (8, u32::MAX), rule(false))
            .into_iter()
            .flatten()
            .collect()
    }

    #[test]
    fn a_key_with_a_long_backlog_holds_up_no_other_key() {
        let (mut queue, name) = queue_of(Order::Key, std::iter::repeat_n(1, 70_000).chain([2]));
        assert_eq!(check_out(&mut queue, &name, 1), [0, 70_000]);
        assert!(queue.settle_first(&name, 0..1, |_, _, _| ()).is_some());
        assert_eq!(check_out(&mut queue, &name, 1), [1]);
    }

    #[test]
    fn a_paused_message_keeps_its_key_until_its_pause_ends() {
        let (mut queue, name) = queue_of(Order::Key, [1, 1, 2]);
        assert_eq!(check_out(&mut queue, &name, 1), [0, 2]);
        let group = queue.groups.get_mut(&name).unwrap();
        let pause = Pause { until: WallTime(50), set_at: WallTime(1) };
        group.put_back((&queue.messages, queue.order), 0, |retry| retry.pause = Some(pause));
        queue.check(3);
        assert_eq!(check_out(&mut queue, &name, 49), [0_u64; 0]);
        assert_eq!(check_out(&mut queue, &name, 50), [0]);
    }

    #[test]
    fn a_seek_ends_leases_and_pauses_and_no_lease_number_repeats() {
        let (mut queue, name) = queue_of(Order::Total, [1, 2]);
        assert_eq!(check_out(&mut queue, &name, 1), [0, 1]);
        queue
            .groups
            .get_mut(&name)
            .unwrap()
            .put_back((&queue.messages, queue.order), 0, |retry| retry.failures = 1);
        assert_eq!(check_out(&mut queue, &name, 1), [0]);
        queue.groups.get_mut(&name).unwrap().seek(0, RangeMap::default());
        assert_eq!(check_out(&mut queue, &name, 1), [0, 1]);
        let group = &queue.groups[&name];
        assert_eq!((group.attempt(0), group.failures(0)), (Attempt(3), 0));
        queue.check(2);
    }
}
