//! Random events on one queue, with and without tight bounds.

use std::{borrow::Cow, collections::BTreeSet, time::Duration};

use swarmmq_admin::{
    group::{Controls, GroupLimit},
    message::MessageRef,
};
use swarmmq_protocol::{
    delivery::Priority,
    id::{Address, Attempt, ConsumerId, GroupName, KeyHash, NodeId, Offset, PullId, ShardId},
    order::Order,
    split_mix::mix,
    time::WallTime,
};

use super::State;
use crate::{
    event::Event,
    fact::Fact,
    group::{Group, bounds::Bounds, runs::Runs},
    index::ChunkSize,
    lease::{Cause, Holder, Returned, Take},
    lease_map::Held,
    message::{Message, Timing},
    owner::Owner,
    payload::NOWHERE,
    queue::Queue,
    settings::{Settings, Start, VersionedControls},
    usage::GROUP_ENTRY_MEMORY_BYTES,
};

struct Story {
    state: State,
    address: Address,
    seed: u64,
    draws: u64,
    /// All offsets that were leased, in order.
    leased: Vec<u64>,
    /// A group has had another rule for keys, by which several consumers may still hold one.
    has_changed_rule: bool,
}

fn name(number: u64) -> GroupName {
    GroupName::parse(["g", "h"][number as usize]).unwrap()
}

impl Story {
    fn new(seed: u64, order: Order, chunk_size: ChunkSize, bounds: Bounds) -> Self {
        let address = Address::parse("a").unwrap();
        let min_age = Duration::from_millis(seed / 3 % 2 * 300);
        let backoff_first = Duration::from_millis(9);
        let settings = Settings { min_age, attempts_max: 3, backoff_first, ..Settings::default() };
        let has_jobs = seed >= 36;
        let mut queue = Queue::new(address.clone(), (order, Default::default()), settings, 1)
            .in_format_4(has_jobs);
        (0..2).for_each(|it| queue.add_group(&name(it), (1, Owner::default()), 0));
        if has_jobs && order == Order::Key {
            queue.groups.values_mut().for_each(|it| it.controls.controls.key_limit = 6);
            queue.reindex();
        }
        let queues = [queue].into_iter().collect();
        let mut state =
            State { queues, chunk_size, has_jobs, time: WallTime(1000), ..State::default() };
        state.grants.of_others = bounds;
        Self { state, address, seed, draws: 0, leased: Vec::new(), has_changed_rule: false }
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.draws += 1;
        mix(self.seed << 32 | self.draws) % below.max(1)
    }

    fn queue(&self) -> &Queue {
        &self.state.queues[&self.address]
    }

    fn apply(&mut self, event: &Event) -> Vec<u64> {
        let mut facts = Vec::new();
        self.state.apply(self.state.time, NOWHERE, event, &mut facts);
        let Some(Fact::Leased { offsets, .. }) = facts.pop() else { return Vec::new() };
        let offsets = Vec::from_iter(offsets.into_iter().flatten());
        self.leased.extend(&offsets);
        offsets
    }

    fn add(&mut self, message: impl FnOnce(Message) -> Message) {
        let (offset, published_at) = (self.state.next_offset, self.state.time);
        let owner = Owner::of(Message::sample(0).head.lane.producer);
        let plain = Message { length: 1, published_at, owner, ..Message::sample(offset) };
        self.state.add(self.address.clone(), offset, message(plain));
        self.state.next_offset += 1;
    }

    fn publish(&mut self) {
        let key = Some(KeyHash([self.draw(3 + self.seed % 11) as u8; 16])).filter(|it| it.0[0] > 0);
        let is_mixed = self.queue().order != Order::Total && self.seed % 5 < 3;
        let priority = Priority::ALL[if is_mixed { self.draw(3) } else { 1 } as usize];
        let (set_at, after) = (self.state.time, 1 + self.draw(80));
        let [due_at, expires_at] =
            [12, 16].map(|one_in| (self.draw(one_in) == 0).then_some(WallTime(set_at.0 + after)));
        let timing = Timing { set_at, due_at, is_absolute: false, expires_at };
        let timing = due_at.or(expires_at).map(|_| Box::new(timing));
        self.add(|plain| Message { key, priority, timing, ..plain });
        self.state.next_offset += self.draw(5) / 4;
    }

    /// Also asserts that a leader foresees whether it has any effect.
    fn check_out(&mut self, group: &GroupName, max: u32, is_pull: bool) -> Vec<u64> {
        let (address, group) = (self.address.clone(), group.clone());
        let before = self.queue().groups[&group].clone();
        let bounds = self.state.bounds_of(&before);
        let limits = self.state.next_limits(&before);
        let is_ready = before.ready(self.queue().indexed(), self.state.time, limits).next();
        let (pull, gateway, lease) = (PullId(self.draws.into()), NodeId(1), Duration::ZERO);
        let batches_keys = self.queue().order == Order::Key && self.draws.is_multiple_of(2);
        let take = Take { pull, gateway, messages_max: max, bytes_max: 5, lease, batches_keys };
        let consumer = ConsumerId(1 + u128::from(self.draw(3) / 2));
        let (holder, name) = (Holder { consumer, order: self.draws }, group.clone());
        let per_key = [1, 3, u32::MAX, u32::MAX][self.draw(4) as usize];
        let runs = match self.draw(2) {
            0 => Runs { per_key, leading_max: u32::MAX, extends: true },
            _ => Runs { per_key, leading_max: 1 + self.draw(3) as u32, extends: false },
        };
        let extends = !is_pull && runs.extends && before.keys.has_runs();
        let has_followers = extends
            && before
                .holders_of_followers(self.queue().indexed(), limits, |_| per_key)
                .any(|it| it == consumer);
        let leased = self.apply(&match is_pull {
            true => Event::Pulled { address, group, take, bounds },
            false if before.keys.has_runs() => {
                Event::RunsCheckout { address, group, holder, max, bytes_max: 99, runs, bounds }
            }
            false => Event::Checkout { address, group, holder, max, bounds },
        });
        let after: &Group = &self.queue().groups[&name];
        let is_foreseen = is_ready.is_some() || has_followers;
        assert!(!is_foreseen || *after != *before, "the leader would repeat it for ever");
        // A group that can block no more keys may miss the followers at its cursor.
        let may_miss = extends && bounds.active_max < 1000;
        assert!(is_foreseen || leased.is_empty() || may_miss, "the leader would not propose it");
        assert!(after.leases.len() <= bounds.active_max as usize);
        if after.keys.is_ordered() {
            self.check_keys(&name, &leased);
        }
        leased
    }

    /// Asserts that each of these new leases follows all earlier messages of its key, and that the
    /// same consumer or pull holds those.
    fn check_keys(&self, name: &GroupName, leased: &[u64]) {
        let (all, group) = (&self.queue().messages, &self.queue().groups[name]);
        let holder = |offset| group.leases.get(&offset).map(Held::consumer);
        for &offset in leased {
            let Some(key) = all.at(offset).key else { continue };
            let earlier =
                all.within(0..offset).filter(|(at, it)| it.key == Some(key) && group.wants(*at));
            for (earlier, _) in earlier {
                let is_mixed = self.has_changed_rule && holder(earlier).is_some();
                assert!(holder(earlier) == holder(offset) || is_mixed, "{offset} passes {earlier}");
            }
        }
    }

    fn end_lease(&mut self, group: GroupName) {
        let leases = Vec::from_iter(self.queue().groups[&group].leases.keys());
        let Some(&offset) = leases.get(self.draw(leases.len() as u64) as usize) else { return };
        let (address, attempt) =
            (self.address.clone(), self.queue().groups[&group].attempt(offset));
        let delay = Duration::from_millis(self.draw(3) * 10);
        let refused = Cause::Refused { delay: Some(delay) };
        let causes = [Cause::Released, Cause::Lapsed, Cause::Expired, Cause::Deferred { delay }];
        let event = match causes.into_iter().chain([refused; 2]).nth(self.draw(14) as usize) {
            None => Event::Settled { address, group, ranges: vec![(Offset(offset), 1)] },
            Some(cause) => {
                let items = vec![Returned { cause, ..Returned::unprocessed(offset, attempt) }];
                Event::Returned { address, group, items }
            }
        };
        self.apply(&event);
    }

    fn rare_event(&mut self, group: GroupName) -> Event {
        let (address, time, any) = (self.address.clone(), self.state.time, self.draw(u64::MAX));
        let letters = self.state.queues.get(&address.dead_letter().unwrap());
        let letters = letters.into_iter().flat_map(|it| it.messages.iter()).map(|it| Offset(it.0));
        let message = self.queue().messages.values().nth(any as usize % 20).map(Cow::into_owned);
        match ((any >> 32) % 16, message) {
            (0, _) => {
                let start = Start::Time(WallTime(time.0 - any % 400));
                Event::GroupRepositioned { address, group, start }
            }
            (1..=2, _) if self.queue().order == Order::None => {
                let mut controls = VersionedControls { version: self.draws, ..Default::default() };
                controls.controls.key_limit = any as u32 % 3;
                Event::GroupControlled { address, group, revision: 1, controls }
            }
            (1, _) if self.state.has_jobs => {
                let mut controls = VersionedControls { version: self.draws, ..Default::default() };
                let ignored = if self.seed.is_multiple_of(2) { Controls::KEYS_IGNORED } else { 9 };
                controls.controls.key_limit = [0, 2, 9, ignored][any as usize % 4];
                self.has_changed_rule |=
                    self.seed.is_multiple_of(2) || self.queue().order == Order::Key;
                Event::GroupControlled { address, group, revision: 1, controls }
            }
            (3..=5, _) => Event::Redriven { address, to_group: None, offsets: letters.collect() },
            (6..=7, Some(it)) => {
                let (shard, id, accepted_as) = (ShardId(0), it.id(), it.accepted_as);
                let event = if any % 2 == 0 { Event::Cancelled } else { Event::Expedited };
                event(MessageRef { address, shard, id, accepted_as })
            }
            (8..=9, _) => Event::Expired {
                address,
                offsets: self.queue().expired(self.state.horizon_at(time)),
            },
            (10, _) => Event::Ticked,
            _ => Event::Due { address },
        }
    }

    fn step(&mut self) {
        self.state.time.0 += self.draw(2);
        let group = name(self.draw(3) / 2);
        match self.draw(16) {
            0..=1 => (0..=self.draw(3)).for_each(|_| self.publish()),
            2..=6 => {
                let (max, is_pull) = (1 + self.draw(4) as u32, self.draw(2) == 0);
                self.check_out(&group, max, is_pull);
            }
            7..=13 => self.end_lease(group),
            _ => {
                let event = self.rare_event(group);
                self.apply(&event);
            }
        }
    }

    /// Settles all that `group` holds and gets. Returns the number of checkouts.
    fn drain(&mut self, group: &GroupName) -> usize {
        let mut count = 0;
        while self.queue().lag(&self.queue().groups[group]) > 0 {
            self.check_out(group, 1000, false);
            let leases = self.queue().groups[group].leases.keys();
            let (address, ranges) =
                (self.address.clone(), leases.map(|it| (Offset(it), 1)).collect());
            self.apply(&Event::Settled { address, group: group.clone(), ranges });
            count += 1;
            assert!(count < 2000, "a message is never leased");
        }
        count
    }

    fn limit_reached(&self, group: &GroupName) -> Option<GroupLimit> {
        self.state.limit_reached(self.queue(), &self.queue().groups[group])
    }
}

const SEEDS: u64 = 72;
const ORDERS: [Order; 3] = [Order::Total, Order::Key, Order::None];

#[test]
fn bounds_hold_leave_no_message_behind_and_do_not_depend_on_chunks_or_restarts() {
    let mut reached = BTreeSet::new();
    // From 36 on with data format 4.
    for seed in 0..SEEDS {
        let bounds = Bounds {
            active_max: [2, 3, 1000][seed as usize / 3 % 3],
            group_bytes_max: [0, 6, 1000, 1000][seed as usize % 4] * GROUP_ENTRY_MEMORY_BYTES,
            ..Bounds::default()
        };
        let sizes = [ChunkSize::default(), ChunkSize::for_segments(0)];
        let [mut open, mut packed] =
            sizes.map(|size| Story::new(seed, ORDERS[seed as usize % 3], size, bounds));
        for step in 0..400 {
            [&mut open, &mut packed].into_iter().for_each(Story::step);
            open.state.check();
            reached.extend(open.limit_reached(&name(0)));
            if step % 40 == 0 {
                let State { grants, chunk_size, .. } = packed.state.clone();
                packed.state = State { grants, chunk_size, ..packed.state.reloaded() };
                packed.state.check();
            }
        }
        assert_eq!((&open.leased, &open.state.queues), (&packed.leased, &packed.state.queues));
        open.state.release_all();
        open.state.time.0 += 100_000;
        let (address, offsets) =
            (open.address.clone(), open.queue().expired(open.state.horizon_at(open.state.time)));
        open.apply(&Event::Expired { address, offsets });
        (0..2).for_each(|group| _ = open.drain(&name(group)));
    }
    assert_eq!(reached.len(), 3, "{reached:?}");
}

#[test]
fn failing_messages_stop_a_group_only_when_they_have_taken_its_memory() {
    let group_bytes_max = 50 * GROUP_ENTRY_MEMORY_BYTES;
    let bounds = Bounds { active_max: 4, group_bytes_max, ..Bounds::default() };
    for order in ORDERS {
        let (mut story, group) = (Story::new(0, order, ChunkSize::default(), bounds), name(0));
        (0..100)
            .for_each(|it| story.add(|plain| Message { key: Some(KeyHash([it; 16])), ..plain }));
        while let offsets @ [_, ..] = &story.check_out(&group, 9, false)[..] {
            let is_full = story.leased.len() == 50;
            assert_eq!(story.limit_reached(&group) == Some(GroupLimit::Leases), !is_full);
            let (cause, attempt) = (Cause::Refused { delay: None }, Attempt(1));
            let refused = |at: &u64| Returned { cause, ..Returned::unprocessed(*at, attempt) };
            let (address, items) = (story.address.clone(), offsets.iter().map(refused).collect());
            story.apply(&Event::Returned { address, group: group.clone(), items });
        }
        assert_eq!(
            (story.leased.len(), story.limit_reached(&group)),
            (50, Some(GroupLimit::Memory))
        );
        assert_eq!(story.state.group_bytes(None), group_bytes_max);
        story.state.time.0 += 100;
        story.drain(&group);
    }
}

#[test]
fn a_new_group_passes_the_backlog_of_one_key_at_once_and_that_of_several_in_steps() {
    for (keys, checkouts) in [(1, 1), (2, 3)] {
        let mut story = Story::new(0, Order::Key, ChunkSize::default(), Bounds::default());
        for key in (0..80_000).map(|it| it % keys).chain([9]) {
            story.add(|plain| Message { key: Some(KeyHash([key as u8; 16])), ..plain });
        }
        (0..checkouts).for_each(|_| _ = story.check_out(&name(0), 9, false));
        assert_eq!(story.leased, Vec::from_iter((0..keys).chain([80_000])));
        assert!(story.state.group_bytes(None) <= (2 * keys + 1) * GROUP_ENTRY_MEMORY_BYTES);
    }
}
