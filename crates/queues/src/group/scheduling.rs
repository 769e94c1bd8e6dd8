//! Which ready message of a group is leased next. This rule is part of the data format.
//!
//! Each priority has a line, and the lines are served by weight, so that none starves. A line holds
//! only the first ready message of each key. When that one is leased, its key goes to the back of
//! the line. So a new key waits for at most one message of each other key, however long their
//! backlogs are. A message without a key counts as a key of its own. A pull for batches takes all
//! that it can of a key in one turn.
//!
//! Within a line, messages that came back unprocessed are first. Due retries and new messages then
//! take turns, so that neither starves the other: see [`Standing`]. With order `key` a message that
//! comes back stays the first of its key, and a failure costs the key its turn.
//!
//! Source: "On packet switches with infinite storage", Nagle, RFC 970.

use std::{mem::discriminant, ops::Range};

use swarmmq_protocol::{
    delivery::Priority,
    id::KeyHash,
    order::Order,
    range_map::{count_of, push_range},
    time::WallTime,
};

use super::{
    Group, Messages, Retry,
    line::{CYCLE, Flow, Place, Rule, Standing},
};
use crate::{index::MessageIndex, lease::Lease, message::Message};

/// The line that is served next, while several wait: nine, three and one of thirteen.
const PATTERN: [Priority; CYCLE] = {
    use Priority::{High as H, Low as L, Normal as N};
    [H, H, N, H, H, N, H, H, L, H, H, N, H]
};

/// Expired messages that one checkout passes.
const WITHHELD_MAX: usize = 4096;

impl Group {
    /// Lengths in bytes of the messages that a checkout at `time` can lease, in no certain order.
    /// A pause of the group does not count here.
    pub fn ready<'a>(
        &'a self,
        messages: Messages<'a>,
        time: WallTime,
    ) -> impl Iterator<Item = u32> {
        self.ready_below(messages, time, u64::MAX)
    }

    /// The same, with unlisted messages only below the offset `fresh_to`.
    pub fn ready_below<'a>(
        &'a self,
        messages: Messages<'a>,
        time: WallTime,
        fresh_to: u64,
    ) -> impl Iterator<Item = u32> {
        let (all, order) = messages;
        let listed = self.schedule.line.iter().flat_map(move |place| {
            let first = all.at(place.offset);
            let key = first.key.filter(|_| order == Order::None);
            let behind = key.into_iter().flat_map(move |key| {
                let part = self.flow_from((key, place.priority), place.standing);
                let is_same = |(it, _): &_| discriminant(it) == discriminant(&place.standing);
                part.take_while(is_same).take(self.free_slots(key)).skip(1)
            });
            let behind = behind.map(move |(_, offset)| all.at(offset).length);
            std::iter::once(first.length).chain(behind)
        });
        let due = self.schedule.paused.range(..=(time, u64::MAX)).map(move |(_, at)| all.at(*at));
        let due = due.filter(|it| it.key.is_none_or(|key| self.free_slots(key) > 0));
        let due = due.map(|message| message.length);
        let unlisted = self.unlisted(messages).take_while(move |(offset, _)| *offset < fresh_to);
        listed.chain(due).chain(unlisted.map(|(_, message)| message.length))
    }

    /// Ends the pauses that are over at `lease.since`, and leases the next ready messages, within
    /// both limits. Returns their offsets. Cost: O(log messages) for each that is listed, and
    /// for each run of others.
    pub(crate) fn check_out(
        &mut self,
        messages: Messages<'_>,
        lease: Lease,
        (messages_max, bytes_max): (u32, u32),
        rule: Rule,
    ) -> Vec<Range<u64>> {
        let (all, order) = messages;
        let (mut leased, mut left) = (Vec::new(), u64::from(messages_max));
        if self.controls.controls.is_paused(lease.since) {
            return leased;
        }
        self.end_pauses(messages, lease.since);
        let mut fresh = self.maybe_unlisted(messages).peekable();
        let (mut bytes, mut withheld) = (0_u32, 0);
        let end = all.last_offset().map_or(0, |last| last + 1);
        while left > 0 && withheld < WITHHELD_MAX {
            while fresh.next_if(|(offset, _)| !self.is_unlisted(*offset)).is_some() {}
            let next_fresh = fresh.peek().map(|(offset, _)| *offset);
            // So that the next search does not pass the same listed messages.
            self.schedule.cursor = next_fresh.unwrap_or(end);
            let Some((place, is_mixed)) = self.next_place(next_fresh) else { break };
            let unlisted = fresh.next_if(|(offset, _)| place == Place::at(*offset));
            let is_fresh = unlisted.is_some();
            let (offset, message) =
                unlisted.unwrap_or_else(|| (place.offset, all.at(place.offset)));
            let is_expired = message.has_expired(rule.max_age, lease.since);
            bytes = bytes.saturating_add(if is_expired { 0 } else { message.length });
            if bytes > bytes_max {
                break;
            }
            match is_fresh {
                true => self.schedule.cursor = offset + 1,
                false => self.leave_line(order, offset, &message),
            }
            if is_expired {
                let attempt = self.attempt(offset).0;
                self.retries.entry(offset).or_insert(Retry::new(attempt)).is_withheld = true;
                withheld += 1;
                continue;
            }
            self.rotation.advance(place, is_mixed);
            let mut run = offset..offset + 1;
            // While nothing is listed, no rule can choose another message than the next one.
            if is_fresh && self.schedule.line.is_empty() && !self.counts_keys(rule) {
                let end = self.next_named(run.end).min(offset + left);
                while let Some((_, next)) = fresh.next_if(|(at, it)| {
                    let fits = bytes.saturating_add(it.length) <= bytes_max;
                    *at == run.end
                        && *at < end
                        && fits
                        && !it.has_expired(rule.max_age, lease.since)
                }) {
                    (run.end, bytes) = (run.end + 1, bytes.saturating_add(next.length));
                }
                self.schedule.cursor = run.end;
            }
            self.begin_leases(run.clone(), &message, lease);
            if let Some(key) = message.key.filter(|_| place.standing == Standing::New) {
                self.go_to_back(messages, (key, message.priority));
            }
            left -= count_of(&run);
            push_range(&mut leased, run);
            if rule.batches_keys {
                let capacity = (left as usize, bytes_max - bytes);
                for offset in self.lease_behind(messages, offset, lease, capacity, rule) {
                    (left, bytes) = (left - 1, bytes + all.at(offset).length);
                    push_range(&mut leased, offset..offset + 1);
                }
            }
        }
        leased
    }

    /// Whether a lease can concern other messages of its key.
    fn counts_keys(&self, rule: Rule) -> bool {
        rule.batches_keys || self.controls.controls.key_limit > 0
    }

    /// Leases `first`, and the messages behind it at `offsets`, which have had no lease.
    fn begin_leases(&mut self, offsets: Range<u64>, first: &Message, lease: Lease) {
        debug_assert!(!self.has_pause(offsets.start), "{offsets:?} is leased during its pause");
        debug_assert!(first.key.is_none_or(|key| self.free_slots(key) > 0), "limit per key");
        self.attempts.leased_to = self.attempts.leased_to.max(offsets.end);
        self.attempts.highest = self.attempts.highest.max(self.attempt(offsets.start).0);
        self.insert_leases(offsets, lease);
        self.count_work(first, 1);
    }

    /// Leases the messages that follow `first` in its key, up to one that is leased, paused,
    /// expired or beyond a limit. They are in no line.
    fn lease_behind(
        &mut self,
        (all, _): Messages<'_>,
        first: u64,
        lease: Lease,
        (messages_max, mut bytes_left): (usize, u32),
        rule: Rule,
    ) -> Vec<u64> {
        let (mut batch, mut last) = (Vec::new(), first);
        while batch.len() < messages_max
            && let Some(offset) = all.at(first).key.and_then(|key| self.next_of_key(key, last))
        {
            let message = all.at(offset);
            let is_expired = message.has_expired(rule.max_age, lease.since);
            let is_withheld = self.retries.get(&offset).is_some_and(|retry| retry.is_withheld);
            let is_taken = self.leases.contains(&offset) || self.has_pause(offset);
            if is_expired || is_withheld || is_taken || message.length > bytes_left {
                break;
            }
            self.begin_leases(offset..offset + 1, &message, lease);
            batch.push(offset);
            (last, bytes_left) = (offset, bytes_left - message.length);
        }
        batch
    }

    fn end_pauses(&mut self, messages: Messages<'_>, time: WallTime) {
        while let Some((end, offset)) = self.schedule.paused.first().copied()
            && end <= time
        {
            self.schedule.paused.pop_first();
            self.retries.get_mut(&offset).expect("a pause belongs to a retry").pause = None;
            self.list_again(messages, offset);
        }
    }

    /// The place that is served next, and whether any has another priority than the normal one.
    fn next_place(&self, unlisted: Option<u64>) -> Option<(Place, bool)> {
        let line = &self.schedule.line;
        let unlisted = unlisted.map(Place::at);
        let is_normal =
            |place: Option<&Place>| place.is_none_or(|it| it.priority == Priority::Normal);
        if line.is_empty() {
            return unlisted.map(|it| (it, false));
        }
        if is_normal(line.first()) && is_normal(line.last()) {
            return self.first_of(Priority::Normal, unlisted).map(|it| (it, false));
        }
        let first = |priority| self.first_of(priority, unlisted);
        let preferred = PATTERN[usize::from(self.rotation.served)];
        [preferred].into_iter().chain(Priority::ALL).find_map(first).map(|it| (it, true))
    }

    /// The place that the line of `priority` serves next.
    fn first_of(&self, priority: Priority, unlisted: Option<Place>) -> Option<Place> {
        let first_from = |standing| {
            let start = Place { priority, standing, rank: (0, 0), offset: 0 };
            let listed = self.schedule.line.range(start..).next().copied();
            listed.into_iter().chain(unlisted).filter(|it| it.priority == priority).min()
        };
        let first = first_from(Standing::Returned)?;
        let gives_way = matches!(first.standing, Standing::Retry(_))
            && self.rotation.after_retry.contains(&priority);
        let new = gives_way.then(|| first_from(Standing::New)).flatten();
        Some(new.unwrap_or(first))
    }

    /// Sends a key whose message was just leased behind all that waits now, if it has more.
    fn go_to_back(&mut self, (all, order): Messages<'_>, (key, priority): Flow) {
        let back = |group: &mut Self, flow| group.rank_last(all, flow);
        match order {
            Order::Key if self.of_key(key).nth(1).is_some() => back(self, (key, Priority::Normal)),
            Order::None if self.flow_from((key, priority), Standing::New).next().is_some() => {
                self.change_flow((key, priority), |group| back(group, (key, priority)));
            }
            _ => {}
        }
    }

    /// Sends the key of a leased message that has failed behind all that waits now, if that is its
    /// first. Else a key that fails at once would take every turn (promise P3).
    pub(crate) fn lose_turn(&mut self, (all, _): Messages<'_>, offset: u64) {
        if let Some(key) = all.at(offset).key.filter(|key| self.of_key(*key).next() == Some(offset))
        {
            self.rank_last(all, (key, Priority::Normal));
        }
    }

    /// Takes back [`Group::go_to_back`] for a leased message that was not processed, if it is the
    /// first of its key. Else a consumer that gives every other message back could starve a key.
    pub(crate) fn regain_place(&mut self, (all, _): Messages<'_>, offset: u64) {
        if let Some(key) = all.at(offset).key.filter(|key| self.of_key(*key).next() == Some(offset))
        {
            self.rotation.forget((key, Priority::Normal));
        }
    }

    fn rank_last(&mut self, all: &MessageIndex, flow: Flow) {
        let (offset, number) = self.rotation.back;
        self.rotation.back = (offset.max(all.last_offset().unwrap_or(0)), number + 1);
        self.rotation.of_flows.insert(flow, self.rotation.back);
    }

    /// Fills an empty schedule with the marked messages that wait for their first lease. Sorting
    /// them is several times faster than [`Group::enqueue`] for each.
    pub(crate) fn list_fresh(&mut self, (all, order): Messages<'_>) {
        let (mut keyed, mut line) = (Vec::new(), Vec::new());
        for (offset, message) in all.detailed(self.floor).filter(|it| self.is_unlisted(it.0)) {
            match (message.key, message.priority) {
                (Some(key), priority) => keyed.push((key, priority, offset)),
                (None, Priority::Normal) => {}
                (None, priority) => line.push(self.place(None, priority, offset)),
            }
        }
        let flow_of = |(key, priority, _): &(KeyHash, Priority, u64)| match order {
            Order::Key => (*key, Priority::Normal),
            _ => (*key, *priority),
        };
        keyed.sort_unstable_by_key(|it| (flow_of(it), it.2));
        let heads = keyed.chunk_by(|a, b| flow_of(a) == flow_of(b)).map(|flow| &flow[0]);
        let heads = heads.filter(|(key, ..)| order == Order::Key || self.free_slots(*key) > 0);
        line.extend(heads.map(|it| self.place(Some(flow_of(it)), it.1, it.2)));
        self.schedule.line = line.into_iter().collect();
        match order {
            Order::Key => self.schedule.keyed = keyed.into_iter().map(|it| (it.0, it.2)).collect(),
            _ => {
                let entry = |it: (KeyHash, Priority, u64)| (flow_of(&it), Standing::New, it.2);
                self.schedule.flows = keyed.into_iter().map(entry).collect();
            }
        }
    }

    /// Makes a ready message eligible.
    pub(crate) fn enter_line(&mut self, order: Order, offset: u64, message: &Message) {
        let standing = self.standing(offset);
        match message.key.filter(|_| order == Order::None).map(|key| (key, message.priority)) {
            Some(flow) => {
                self.change_flow(flow, |it| _ = it.schedule.flows.insert((flow, standing, offset)))
            }
            None => _ = self.schedule.line.insert(self.place_of(order, offset, message)),
        }
    }

    /// Reverses [`Group::enter_line`]. Nothing happens if the message is not eligible.
    pub(crate) fn leave_line(&mut self, order: Order, offset: u64, message: &Message) {
        let standing = self.standing(offset);
        match message.key.filter(|_| order == Order::None).map(|key| (key, message.priority)) {
            Some(flow) => {
                self.change_flow(flow, |it| _ = it.schedule.flows.remove(&(flow, standing, offset)))
            }
            None => _ = self.schedule.line.remove(&self.place_of(order, offset, message)),
        }
    }

    fn place_of(&self, order: Order, offset: u64, message: &Message) -> Place {
        let flow = message.key.filter(|_| order == Order::Key).map(|key| (key, Priority::Normal));
        self.place(flow, message.priority, offset)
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
    fn standing(&self, offset: u64) -> Standing {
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

    /// How many more messages of `key` can be leased.
    fn free_slots(&self, key: KeyHash) -> usize {
        match self.controls.controls.key_limit {
            0 => usize::MAX,
            max => max.saturating_sub(*self.schedule.working.get(&key).unwrap_or(&0)) as usize,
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
        let Some(key) = message.key.filter(|_| self.controls.controls.key_limit > 0) else {
            return;
        };
        let count = self.schedule.working.remove(&key).unwrap_or(0).checked_add_signed(change);
        let count = count.expect("a lease that ends was counted when it began");
        self.schedule.working.extend((count > 0).then_some((key, count)));
        for flow in Priority::ALL.map(|priority| (key, priority)) {
            if self.flow_from(flow, Standing::Returned).next().is_some() {
                self.change_flow(flow, |_| {});
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
        let rule = Rule { batches_keys: true, max_age: Duration::ZERO };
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
        assert_eq!(pull_batch(&mut queue, &name, 3, 9), []);
        put_back(&mut queue, 0, None);
        assert_eq!(pull_batch(&mut queue, &name, 4, 9), [0]);
        [2, 0].into_iter().for_each(|offset| put_back(&mut queue, offset, None));
        assert_eq!(pull_batch(&mut queue, &name, 5, 9), [0, 2]);
        assert_eq!(pull_batch(&mut queue, &name, 6, 9), []);
        assert!(
            [0..1, 2..3].into_iter().all(|it| queue.settle_first(&name, it, |_, _| ()).is_some())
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
            queue.reindex();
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
