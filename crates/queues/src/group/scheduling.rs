//! Which ready message of a group is leased next. This rule is part of the data format.
//!
//! Each priority has a line, and the lines are served by weight, so that none starves. A line holds
//! only the first ready message of each key. When that one is leased, its key goes to the back of
//! the line. So a new key waits for at most one message of each other key, however long their
//! backlogs are. A message without a key counts as a key of its own. A pull for batches takes all
//! that it can of a key in one turn, and `runs.rs` has what else comes with a message.
//!
//! Within a line, messages that came back unprocessed are first. Due retries and new messages then
//! take turns, so that neither starves the other: see [`Standing`]. With order `key` a message that
//! comes back stays the first of its key, and a failure costs the key its turn.
//!
//! Source: "On packet switches with infinite storage", Nagle, RFC 970.

use std::{collections::BTreeSet, mem::discriminant, ops::Range};

use swarmmq_protocol::{
    delivery::Priority,
    id::KeyHash,
    order::Order,
    range_map::{count_of, push_range},
    time::WallTime,
};

use super::{
    Group, Messages, Retry,
    bounds::Limits,
    key_rule::KeyRule,
    line::{CYCLE, Flow, Place, Rule, Standing, first_in},
    runs::Followers,
    search::{BLOCK_STEPS, CHECKOUT_STEPS, Finding, Search},
};
use crate::{index::MessageIndex, lease::Lease, lease_map::Held, message::Message};

/// The line that is served next, while several wait: nine, three and one of thirteen.
const PATTERN: [Priority; CYCLE] = {
    use Priority::{High as H, Low as L, Normal as N};
    [H, H, N, H, H, N, H, H, L, H, H, N, H]
};

/// Expired messages that one checkout passes, and pauses that it ends.
const EXCEPTIONS_MAX: usize = 4096;

/// One checkout in progress.
pub(super) struct Checkout<'a> {
    pub(super) messages: Messages<'a>,
    pub(super) lease: Lease,
    pub(super) rule: Rule,
    /// For each priority.
    pub(super) searches: [Search<'a>; 3],
    pub(super) followers: Followers,
    /// What the searches may still pass.
    steps: usize,
    /// The offset behind the last message.
    pub(super) end: u64,
    pub(super) messages_left: u64,
    /// How many of those may be no followers.
    leading_left: u64,
    pub(super) bytes_left: u32,
    leased: Vec<Range<u64>>,
}

impl Checkout<'_> {
    fn has_expired(&self, message: &Message) -> bool {
        message.has_expired(self.rule.max_age, self.lease.since)
    }

    /// A subscriber with any credit takes one message of any length.
    fn has_bytes_for(&self, message: &Message) -> bool {
        message.length <= self.bytes_left
            || self.leased.is_empty() && self.lease.consumer().is_some()
    }

    /// Whether it may lease one more message that is no follower. That one is counted then.
    #[inline]
    pub(super) fn admits_leading(&mut self) -> bool {
        let Some(left) = self.leading_left.checked_sub(1) else { return false };
        self.leading_left = left;
        true
    }

    /// Whether it may have to continue with followers alone.
    pub(super) fn leaves_keys(&self) -> bool {
        self.leading_left < self.messages_left
    }
}

impl Group {
    /// Lengths in bytes of the messages that a checkout at `time` can lease, in no certain order.
    /// It may miss some that a long search would find; then it has a 0 in their place. A pause of
    /// the group does not count here.
    pub fn ready<'a>(
        &'a self,
        messages: Messages<'a>,
        time: WallTime,
        limits: Limits,
    ) -> impl Iterator<Item = u32> {
        let (all, order) = messages;
        let entries_left = self.entries_left(limits);
        let is_open = move |it: &&Place| {
            entries_left > 0 || order != Order::None || it.standing != Standing::New
        };
        let listed = self.schedule.line.iter().filter(is_open).flat_map(move |place| {
            let first = all.at(place.offset);
            let key = first.key.filter(|_| order == Order::None).into_iter();
            std::iter::once(first.length)
                .chain(key.flat_map(move |it| self.behind(messages, it, place)))
        });
        let due = self.schedule.paused.range(..=(time, u64::MAX)).map(move |(_, at)| all.at(*at));
        let due = due.filter(|it| it.key.is_none_or(|key| self.free_slots(key) > 0));
        let priorities = Priority::ALL.into_iter().filter(|it| all.has_any(*it));
        let found = priorities.flat_map(move |it| self.look_ahead(messages, it, limits));
        let all = listed.chain(due.map(|it| it.length)).chain(found.take(entries_left));
        all.take(self.leases_left(limits))
    }

    /// With order `none`: lengths of the ready messages that have the key and standing of `first`.
    fn behind<'a>(
        &'a self,
        messages: Messages<'a>,
        key: KeyHash,
        first: &'a Place,
    ) -> impl Iterator<Item = u32> {
        let flow = (key, first.priority);
        let is_same = |(it, _): &_| discriminant(it) == discriminant(&first.standing);
        let listed = self.flow_from(flow, first.standing).take_while(is_same);
        let next = self.blocked.get(&flow).filter(|_| first.standing == Standing::New);
        let others = next.into_iter().flat_map(move |at| self.untouched(messages, flow, at + 1));
        let all = listed.map(move |(_, at)| messages.0.at(at)).chain(others.map(|(_, it)| it));
        all.take(self.free_slots(key)).skip(1).map(|message| message.length)
    }

    /// Whether no lease or pause can end, and no retry waits in a line.
    pub(super) fn has_nothing_in_work(&self) -> bool {
        let is_new = |it: Place| it.standing == Standing::New;
        let has_no_retry =
            |it| first_in(&self.schedule.line, it, Standing::Returned).is_none_or(is_new);
        self.leases.is_empty()
            && self.schedule.paused.is_empty()
            && Priority::ALL.into_iter().all(has_no_retry)
            && (self.retries.is_empty() || self.schedule.keyed.is_empty())
    }

    /// Ends the pauses that are over at `lease.since`, and leases the next ready messages, within
    /// both limits. Returns their offsets. Cost: O(log messages) for each that has a key or has
    /// come back, and for each run of others; and a search of bounded length.
    pub(crate) fn check_out(
        &mut self,
        messages: Messages<'_>,
        lease: Lease,
        (messages_max, bytes_left): (u32, u32),
        rule: Rule,
    ) -> Vec<Range<u64>> {
        if self.controls.controls.is_paused(lease.since) {
            return Vec::new();
        }
        self.active_max = rule.limits.active_max;
        self.end_pauses(messages, lease.since);
        let mut checkout = Checkout {
            messages,
            lease,
            rule,
            searches: Priority::ALL.map(|priority| self.search(messages, priority)),
            followers: Followers::default(),
            steps: CHECKOUT_STEPS,
            end: messages.0.last_offset().map_or(0, |last| last + 1),
            messages_left: u64::from(messages_max).min(self.leases_left(rule.limits) as u64),
            leading_left: rule.runs.leading_max.into(),
            bytes_left,
            leased: Vec::new(),
        };
        self.note_earlier_keys(&mut checkout);
        let mut withheld = 0;
        while checkout.messages_left > 0
            && withheld < EXCEPTIONS_MAX.min(rule.limits.passes_max)
            && let Some((place, is_mixed)) = self.next_place(&mut checkout)
        {
            let (offset, search) = (place.offset, &mut checkout.searches[place.priority as usize]);
            let head = search.head.as_ref().filter(|(at, _)| *at == offset).map(|(_, it)| it);
            let message = head.cloned().unwrap_or_else(|| messages.0.at(offset));
            checkout.followers.line.remove(&place);
            if checkout.has_expired(&message) {
                self.take(&mut checkout, offset, &message);
                let attempt = self.attempt(offset).0;
                self.retries.entry(offset).or_insert(Retry::new(attempt)).is_withheld = true;
                self.schedule.withheld.insert(offset);
                withheld += 1;
            } else if checkout.has_bytes_for(&message) {
                self.rotation.advance(place, is_mixed);
                self.serve(&mut checkout, place, &message, is_mixed);
            } else {
                break;
            }
        }
        checkout.leased
    }

    /// Takes a ready message from its line, or from its cursor. Returns whether it was not listed.
    fn take(&mut self, checkout: &mut Checkout<'_>, offset: u64, message: &Message) -> bool {
        let (messages, search) =
            (checkout.messages, &mut checkout.searches[message.priority as usize]);
        let is_listed =
            self.pass_on(messages, offset, message) || self.retries.contains_key(&offset);
        if is_listed {
            self.leave_line(offset, message);
            return false;
        }
        assert!(search.advance().is_some_and(|(at, _)| at == offset), "a search has found it");
        self.follow(search, checkout.end);
        let key = message.key.filter(|_| self.keys.is_ordered());
        self.schedule.keyed.extend(key.map(|key| (key, offset)));
        true
    }

    /// Leases the message at `place`, and those that come with it.
    fn serve(&mut self, checkout: &mut Checkout<'_>, place: Place, of: &Message, is_mixed: bool) {
        let Checkout { messages, rule, .. } = *checkout;
        let is_unlisted = self.take(checkout, place.offset, of);
        let flow = self.keys.flow_of(of);
        if !flow.is_some_and(|(key, _)| self.is_taken(key)) {
            assert!(checkout.admits_leading(), "only followers are served beyond the limit");
        }
        self.lease_one(checkout, place.offset, of);
        let mut keys = BTreeSet::new();
        let mut end = place.offset + 1;
        if self.takes_keyed_neighbours(checkout, place) {
            end = self.lease_neighbours(checkout, place.offset, Some(&mut keys)).end;
        } else if is_unlisted
            && flow.is_none()
            && !is_mixed
            && self.schedule.line.is_empty()
            && checkout.followers.line.is_empty()
        {
            // While nothing else waits, no rule can choose another message than the next one.
            end = self.lease_neighbours(checkout, place.offset, None).end;
        }
        if self.keys.has_runs() {
            keys.extend(of.key);
            self.end_run(checkout, &keys, end);
        } else if let Some(flow) = flow.filter(|_| place.standing == Standing::New) {
            self.go_to_back(messages, flow, self.may_block(rule.limits));
        }
        if let Some((key, _)) = flow.filter(|_| rule.batches_keys) {
            self.lease_behind(checkout, key, place.offset);
        }
    }

    fn lease_one(&mut self, checkout: &mut Checkout<'_>, offset: u64, message: &Message) {
        debug_assert!(message.key.is_none_or(|key| self.free_slots(key) > 0), "limit per key");
        checkout.bytes_left = checkout.bytes_left.saturating_sub(message.length);
        self.begin_leases(checkout, offset..offset + 1);
        self.count_work(message, 1);
    }

    /// Leases the messages at `offsets`, of which only the first can have had a lease.
    pub(super) fn begin_leases(&mut self, checkout: &mut Checkout<'_>, offsets: Range<u64>) {
        debug_assert!(!self.has_pause(offsets.start), "{offsets:?} is leased during its pause");
        let from = self.attempts.leased_from.unwrap_or(u64::MAX);
        self.attempts.leased_from = Some(from.min(offsets.start));
        self.attempts.leased_to = self.attempts.leased_to.max(offsets.end);
        self.attempts.highest = self.attempts.highest.max(self.attempt(offsets.start).0);
        self.insert_leases(offsets.clone(), checkout.lease);
        checkout.messages_left -= count_of(&offsets);
        push_range(&mut checkout.leased, offsets);
    }

    /// Leases the messages of `key` that follow `last`, up to one that is leased, paused, expired
    /// or beyond a limit. They are in no line.
    fn lease_behind(&mut self, checkout: &mut Checkout<'_>, key: KeyHash, mut last: u64) {
        while checkout.messages_left > 0
            && self.entries_left(checkout.rule.limits) > 0
            && self.free_slots(key) > 0
            && let Some(offset) = self.next_of_key(key, last)
        {
            let message = checkout.messages.0.at(offset);
            let is_withheld = self.retries.get(&offset).is_some_and(|retry| retry.is_withheld);
            let is_taken = is_withheld || self.leases.contains(&offset) || self.has_pause(offset);
            if is_taken || checkout.has_expired(&message) || message.length > checkout.bytes_left {
                break;
            }
            self.pass_on(checkout.messages, offset, &message);
            self.lease_one(checkout, offset, &message);
            last = offset;
        }
    }

    fn end_pauses(&mut self, messages: Messages<'_>, time: WallTime) {
        for _ in 0..EXCEPTIONS_MAX {
            let first = self.schedule.paused.first().filter(|(end, _)| *end <= time);
            let Some(&(_, offset)) = first else { return };
            self.schedule.paused.pop_first();
            self.resume(messages, offset);
        }
    }

    /// Ends the pause of the message at `offset`. Returns whether it had one beyond `time`.
    pub(crate) fn end_pause_early(
        &mut self,
        messages: Messages<'_>,
        offset: u64,
        time: WallTime,
    ) -> bool {
        let pause = self.retries.get(&offset).and_then(|retry| retry.pause);
        let lasts = pause
            .is_some_and(|it| it.until > time && self.schedule.paused.remove(&(it.until, offset)));
        if lasts {
            self.resume(messages, offset);
        }
        lasts
    }

    /// Lists a message as ready that has left the list of pauses.
    fn resume(&mut self, messages: Messages<'_>, offset: u64) {
        self.retries.get_mut(&offset).expect("a pause belongs to a retry").pause = None;
        self.list_again(offset, &messages.0.at(offset));
    }

    /// Moves a cursor to its next ready message, and returns its offset. `Err`: the search is cut.
    #[inline]
    fn next_found(&mut self, checkout: &mut Checkout<'_>, of: Priority) -> Result<Option<u64>, ()> {
        let Checkout { messages, rule, end, .. } = *checkout;
        loop {
            let search = &mut checkout.searches[of as usize];
            let finding = self.find(messages, search, &mut checkout.steps);
            self.follow(search, end);
            let (flow, first) = match finding {
                Finding::Ready(offset) => return Ok(Some(offset)),
                Finding::Waits(flow, first) => (flow, first),
                Finding::End => return Ok(None),
                Finding::Cut => return Err(()),
            };
            let is_at_cursor = search.head.as_ref().is_some_and(|(offset, _)| *offset == first);
            let previous = self.previous_of_key(flow.0, first).filter(|_| is_at_cursor);
            if previous.is_some_and(|it| self.may_continue(checkout, flow.0, it)) {
                return Ok(Some(first));
            }
            if !self.may_block(rule.limits) {
                return Ok(None);
            }
            checkout.steps = checkout.steps.checked_sub(BLOCK_STEPS).ok_or(())?;
            self.block(messages, flow, first);
        }
    }

    /// The place that is served next, and whether any has another priority than the normal one.
    /// `None`: there is none, or only a longer search can tell which.
    fn next_place(&mut self, checkout: &mut Checkout<'_>) -> Option<(Place, bool)> {
        let (mut found, may_begin) = ([None; 3], self.entries_left(checkout.rule.limits) > 0);
        let may_lead = checkout.leading_left > 0;
        for priority in Priority::ALL.into_iter().filter(|_| may_begin && may_lead) {
            let offset = self.next_found(checkout, priority).ok()?;
            found[priority as usize] = offset.map(|offset| Place::at(priority, offset));
        }
        // Only with order `none` can one blocked key become any number of retries.
        let takes_new = may_begin || checkout.messages.1 != Order::None;
        let none = BTreeSet::new();
        let lines = [
            if may_lead { &self.schedule.line } else { &none },
            if may_begin { &checkout.followers.line } else { &none },
        ];
        let first = |priority| self.first_of(lines, priority, found[priority as usize], takes_new);
        let is_normal =
            |place: Option<&Place>| place.is_none_or(|it| it.priority == Priority::Normal);
        if lines.iter().all(|line| is_normal(line.first()) && is_normal(line.last()))
            && found.iter().all(|place| is_normal(place.as_ref()))
        {
            return first(Priority::Normal).map(|it| (it, false));
        }
        let preferred = PATTERN[usize::from(self.rotation.served)];
        [preferred].into_iter().chain(Priority::ALL).find_map(first).map(|it| (it, true))
    }

    /// The place that `lines` serve next in `priority`, if its cursor has `found` one or none.
    fn first_of(
        &self,
        lines: [&BTreeSet<Place>; 2],
        priority: Priority,
        found: Option<Place>,
        takes_new: bool,
    ) -> Option<Place> {
        let first_from = |standing| {
            let listed = lines.iter().filter(|line| !line.is_empty());
            let first = listed.filter_map(|line| first_in(line, priority, standing));
            first.chain(found).min().filter(|it| takes_new || it.standing != Standing::New)
        };
        let first = first_from(Standing::Returned)?;
        let gives_way = matches!(first.standing, Standing::Retry(_))
            && self.rotation.after_retry.contains(&priority);
        let new = gives_way.then(|| first_from(Standing::New)).flatten();
        Some(new.unwrap_or(first))
    }

    /// Sends a key whose message was just leased behind all that waits now, if it has more. One
    /// that cannot be blocked keeps the places of its messages.
    fn go_to_back(&mut self, messages: Messages<'_>, flow: Flow, may_block: bool) {
        if may_block && !self.blocked.contains_key(&flow) {
            self.block(messages, flow, 0);
        }
        let back = |group: &mut Self| group.rank_last(messages.0, flow);
        match messages.1 {
            Order::Key if self.of_key(flow.0).nth(1).is_some() => back(self),
            Order::None if self.flow_from(flow, Standing::New).next().is_some() => {
                self.change_flow(flow, back);
            }
            _ => {}
        }
    }

    /// Sends the key of a leased message that has failed behind all that waits now, if that is its
    /// first. Else a key that fails at once would take every turn (promise P3).
    pub(crate) fn lose_turn(&mut self, messages: Messages<'_>, offset: u64, message: &Message) {
        let is_first = |key: &KeyHash| self.of_key(*key).next() == Some(offset);
        let key = message.key.filter(|key| self.keys.takes_turns() && is_first(key));
        let Some(flow) = key.map(|key| (key, Priority::Normal)) else { return };
        // The rank must outlast this message if another one waits.
        if self.blocked.len() < self.active_max as usize && !self.blocked.contains_key(&flow) {
            self.block(messages, flow, 0);
        }
        self.rank_last(messages.0, flow);
    }

    /// Takes back [`Group::go_to_back`] for a leased message that was not processed, if it is the
    /// first of its key. Else a consumer that gives every other message back could starve a key.
    pub(crate) fn regain_place(&mut self, offset: u64, message: &Message) {
        if let Some(key) = message.key.filter(|key| self.of_key(*key).next() == Some(offset)) {
            self.rotation.forget((key, Priority::Normal));
        }
    }

    fn rank_last(&mut self, all: &MessageIndex, flow: Flow) {
        let rank = self.next_rank(all);
        self.rotation.of_flows.insert(flow, rank);
    }

    /// A rank behind all that waits now.
    pub(super) fn next_rank(&mut self, all: &MessageIndex) -> (u64, u64) {
        let (offset, number) = self.rotation.back;
        self.rotation.back = (offset.max(all.last_offset().unwrap_or(0)), number + 1);
        self.rotation.back
    }

    /// Makes a ready message eligible.
    pub(crate) fn enter_line(&mut self, offset: u64, message: &Message) {
        let standing = self.standing(offset);
        match self.keys.flow_of(message).filter(|_| self.keys == KeyRule::Unordered) {
            Some(flow) => {
                self.change_flow(flow, |it| _ = it.schedule.flows.insert((flow, standing, offset)))
            }
            None => _ = self.schedule.line.insert(self.place_of(offset, message)),
        }
    }

    /// Reverses [`Group::enter_line`]. Nothing happens if the message is not eligible.
    pub(crate) fn leave_line(&mut self, offset: u64, message: &Message) {
        let standing = self.standing(offset);
        match self.keys.flow_of(message).filter(|_| self.keys == KeyRule::Unordered) {
            Some(flow) => {
                self.change_flow(flow, |it| _ = it.schedule.flows.remove(&(flow, standing, offset)))
            }
            None => _ = self.schedule.line.remove(&self.place_of(offset, message)),
        }
    }

    pub(super) fn place_of(&self, offset: u64, message: &Message) -> Place {
        self.place(self.keys.flow_of(message), message.priority, offset)
    }

    fn place(&self, flow: Option<Flow>, priority: Priority, offset: u64) -> Place {
        self.place_at(flow, priority, (self.standing(offset), offset))
    }

    fn place_at(
        &self,
        flow: Option<Flow>,
        priority: Priority,
        (standing, offset): (Standing, u64),
    ) -> Place {
        let flow = flow.filter(|_| standing == Standing::New);
        let rank = flow.and_then(|flow| self.rotation.of_flows.get(&flow).copied());
        Place { priority, standing, rank: rank.unwrap_or_default().max((offset, 0)), offset }
    }

    /// Of the wanted message at `offset`.
    pub(super) fn standing(&self, offset: u64) -> Standing {
        self.retries.get(&offset).map_or(Standing::New, |it| it.standing)
    }

    /// Standings and offsets of the ready messages of a flow with order `none`, from `first` on.
    fn flow_from(&self, flow: Flow, first: Standing) -> impl Iterator<Item = (Standing, u64)> {
        let entries = self.schedule.flows.range((flow, first, 0)..=(flow, Standing::New, u64::MAX));
        entries.map(|(_, standing, offset)| (*standing, *offset))
    }

    /// The first message of a flow in each part of its line.
    fn heads_of(&self, flow: Flow) -> [Option<Place>; 3] {
        let (mut heads, mut from) = ([None; 3], Some(Standing::Returned));
        for head in &mut heads {
            let Some(entry) = from.and_then(|from| self.flow_from(flow, from).next()) else {
                break;
            };
            *head = Some(self.place_at(Some(flow), flow.1, entry));
            from = match entry.0 {
                Standing::Returned => Some(Standing::Retry(0)),
                Standing::Retry(_) => Some(Standing::New),
                Standing::New => None,
            };
        }
        heads
    }

    /// Most leases of one key, where the controls decide that.
    pub(super) fn key_limit(&self) -> Option<u32> {
        let has_limits = self.keys == KeyRule::Unordered || self.keys.has_runs();
        Some(self.controls.controls.key_limit).filter(|limit| *limit > 0 && has_limits)
    }

    /// How many more messages of `key` can be leased.
    pub(super) fn free_slots(&self, key: KeyHash) -> usize {
        match self.key_limit() {
            None => usize::MAX,
            Some(max) => {
                max.saturating_sub(*self.schedule.working.get(&key).unwrap_or(&0)) as usize
            }
        }
    }

    /// Changes a flow, and keeps its first messages in the line if its key is below the limit.
    fn change_flow(&mut self, flow: Flow, change: impl FnOnce(&mut Self)) {
        for head in self.heads_of(flow).iter().flatten() {
            self.schedule.line.remove(head);
        }
        change(self);
        let heads = self.heads_of(flow).into_iter().flatten();
        if !heads.clone().any(|head| head.standing == Standing::New) {
            self.rotation.forget(flow);
        }
        if self.free_slots(flow.0) > 0 {
            self.schedule.line.extend(heads);
        }
    }

    /// Counts a lease that begins or ends against the limit of its key.
    pub(crate) fn count_work(&mut self, message: &Message, change: i32) {
        let is_counted = self.keys.has_runs() || self.key_limit().is_some();
        let Some(key) = message.key.filter(|_| is_counted) else { return };
        let count = self.schedule.working.entry(key).or_insert(0);
        *count = count.checked_add_signed(change).expect("a lease that ends was counted");
        if *count == 0 {
            self.schedule.working.remove(&key);
        }
        if self.keys.has_runs() {
            return;
        }
        for flow in Priority::ALL.map(|priority| (key, priority)) {
            if self.flow_from(flow, Standing::Returned).next().is_some() {
                self.change_flow(flow, |_| {});
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{
        id::{GroupName, NodeId, PullId},
        split_mix::mix,
    };

    use super::*;
    use crate::{
        group::{
            Pause,
            tests::{check_out, queue_of},
        },
        index::Indexed,
        lease::Tenure,
        queue::Queue,
    };

    #[test]
    fn a_key_waits_for_one_message_of_each_other_key() {
        let (mut queue, name) = queue_of(Order::None, [1, 1, 1, 1, 2, 2, 1, 3]);
        assert_eq!(check_out(&mut queue, &name, 1), [0, 4, 7, 1, 5, 2, 3, 6]);
    }

    fn pull_batch(queue: &mut Queue, name: &GroupName, at: u64, max: u32) -> Vec<u64> {
        let (pull, gateway, until) = (PullId(at.into()), NodeId(1), WallTime(at + 9));
        let tenure = Tenure::Pulled { pull, gateway, until, is_repeated: false };
        let rule = crate::group::tests::rule(true);
        let (messages, lease) =
            ((&queue.messages, queue.order), Lease { since: WallTime(at), tenure });
        let leased =
            queue.groups.get_mut(name).unwrap().check_out(messages, lease, (max, 99), rule);
        queue.check(99);
        leased.into_iter().flatten().collect()
    }

    #[test]
    fn a_batch_ends_before_a_message_that_is_leased_or_paused() {
        let (mut queue, name) = queue_of(Order::Key, [1, 2, 1, 1, 1]);
        assert_eq!(pull_batch(&mut queue, &name, 1, 3), [0, 2, 3]);
        assert_eq!(pull_batch(&mut queue, &name, 2, 9), [1]);
        let put_back = |queue: &mut Queue, offset, pause| {
            let group = queue.groups.get_mut(&name).unwrap();
            group.put_back((&queue.messages, queue.order), offset, |retry| retry.pause = pause);
        };
        put_back(&mut queue, 3, Some(Pause { until: WallTime(6), set_at: WallTime(2) }));
        assert_eq!(pull_batch(&mut queue, &name, 3, 9), [0_u64; 0]);
        put_back(&mut queue, 0, None);
        assert_eq!(pull_batch(&mut queue, &name, 4, 9), [0]);
        [2, 0].into_iter().for_each(|offset| put_back(&mut queue, offset, None));
        assert_eq!(pull_batch(&mut queue, &name, 5, 9), [0, 2]);
        assert_eq!(pull_batch(&mut queue, &name, 6, 9), [0_u64; 0]);
        assert!(
            [0..1, 2..3]
                .into_iter()
                .all(|it| queue.settle_first(&name, it, |_, _, _| ()).is_some())
        );
        assert_eq!(pull_batch(&mut queue, &name, 7, 9), [3, 4]);
    }

    /// Ends the lease of `offset` as a failure without a pause does.
    fn fail(queue: &mut Queue, name: &GroupName, offset: u64) {
        let group = queue.groups.get_mut(name).unwrap();
        let standing = group.rotation.next_retry();
        group.put_back((&queue.messages, queue.order), offset, |retry| retry.standing = standing);
    }

    #[test]
    fn retries_and_new_messages_take_turns_behind_those_that_came_back_unprocessed() {
        for order in [Order::Total, Order::None] {
            let (mut queue, name) = queue_of(order, [1; 12]);
            assert_eq!(pull_batch(&mut queue, &name, 1, 5), [0, 1, 2, 3, 4]);
            [2, 0, 1].into_iter().for_each(|offset| fail(&mut queue, &name, offset));
            for offset in [4, 3] {
                queue.groups.get_mut(&name).unwrap().put_back(
                    (&queue.messages, order),
                    offset,
                    |_| {},
                );
            }
            assert_eq!(pull_batch(&mut queue, &name, 2, 4), [3, 4, 2, 5]);
            fail(&mut queue, &name, 2);
            assert_eq!(pull_batch(&mut queue, &name, 3, 7), [0, 6, 1, 7, 2, 8, 9]);
        }
    }

    /// The back of the line was the newest stored message. After its deletion a key went ahead of
    /// those that were there already, and got every turn.
    #[test]
    fn keys_still_take_turns_after_the_newest_message_is_deleted() {
        let (mut queue, name) = queue_of(Order::None, [1, 1, 1, 2, 2, 2, 3]);
        assert_eq!(pull_batch(&mut queue, &name, 1, 3), [0, 3, 6]);
        queue.remove(6);
        assert_eq!(pull_batch(&mut queue, &name, 2, 4), [1, 4, 2, 5]);
    }

    #[test]
    fn priorities_are_served_by_weight() {
        let (mut queue, name) = queue_of(Order::None, 0..=255);
        for offset in 0..256 {
            let message = queue.remove(offset).unwrap();
            let priority = Priority::ALL[2 - offset as usize / 86];
            queue.insert(256 + offset, Message { priority, key: None, ..message }, None);
        }
        let leased: Vec<u64> = (0..13).flat_map(|_| check_out(&mut queue, &name, 1)).collect();
        let count = |priority| {
            leased.iter().filter(|at| queue.messages.at(**at).priority == priority).count()
        };
        assert_eq!(Priority::ALL.map(count), [72, 24, 8]);
        assert_eq!(leased[0], 256 + 172);
    }

    /// Random leases, returns and deletions keep the indexes right, the limit, and every message.
    #[test]
    fn no_key_exceeds_its_limit_and_no_message_is_left_behind() {
        for (seed, order) in (0..200).zip([Order::None, Order::Key].into_iter().cycle()) {
            let mut draws = (0..).map(|at| mix(seed << 20 | at));
            let mut draw = |below: usize| draws.next().unwrap() as usize % below;
            let (mut queue, name) =
                queue_of(order, (0..40).map(|_| draw(4) as u8).collect::<Vec<_>>());
            let vary = |(offset, message): Indexed<'_>| {
                let (priority, key) =
                    (Priority::ALL[draw(3)], message.key.filter(|it| it.0[0] > 0));
                (offset, Message { priority, key, ..message.into_owned() })
            };
            queue.messages = queue.messages.iter().map(vary).collect();
            let limit = if order == Order::Key { 1 } else { 1 + draw(3) };
            queue.groups.get_mut(&name).unwrap().controls.controls.key_limit = limit as u32;
            queue.messages.list(crate::index::Listing::Keys);
            while let Some(any) =
                { queue.messages.iter().nth(draw(queue.messages.len().max(1))).map(|it| it.0) }
            {
                check_out(&mut queue, &name, 1);
                queue.check(40);
                let leases: Vec<u64> = queue.groups[&name].leases.keys().collect();
                let keys: Vec<KeyHash> =
                    leases.iter().filter_map(|at| queue.messages.at(*at).key).collect();
                assert!(
                    keys.iter().all(|key| keys.iter().filter(|it| *it == key).count() <= limit)
                );
                let (leased, messages) = (leases[draw(leases.len())], (&queue.messages, order));
                match draw(5) {
                    4 if order == Order::None => fail(&mut queue, &name, leased),
                    0 => queue.groups.get_mut(&name).unwrap().put_back(messages, leased, |_| {}),
                    1 => drop(queue.remove(any)),
                    _ => drop(queue.remove(leased)),
                }
            }
            assert!(queue.groups[&name].rotation.of_flows.is_empty());
        }
    }
}
