//! Merges the subscriptions of one application to several addresses.
//!
//! Any address may have the next message, so more can arrive than the application has room for.
//! The addresses take turns, and what has to wait for long goes back to the group, where another
//! consumer may be idle. What a rate has spaced goes back almost at once, while the leader can
//! still refund it.
//!
//! Only subscriptions that have changed, or whose time has come, are looked at. Idle ones cost
//! nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::BytesMut;
use swarmmq_protocol::time::Instant;

use super::{
    Consumer, Delivery, Handout, Stage,
    credit::Tally,
    credit_line::{Candidate, CreditLine, OPEN_MIN, Standing},
    demand::Demand,
    rotation::Rotation,
};

/// Time after which messages go back that the application has no room for.
const SURPLUS_TIME_MAX: Duration = Duration::from_secs(1);

/// A handout, with the number of its subscription.
pub type MergedHandout = (u32, Handout);

/// What a subscription waits for.
#[derive(Clone, Copy, Debug)]
enum Alarm {
    Pump,
    /// Its messages go back if the application has more than it needs.
    Surplus,
    /// They go back in any case, because a rate has spaced them.
    Spacing,
}

#[derive(Debug)]
struct Member {
    consumer: Consumer,
    /// Its part of [`MergedConsumer::total`].
    tally: Tally,
    /// Its entries in [`MergedConsumer::alarms`].
    alarms: [Option<Instant>; 3],
}

/// The subscriptions of one consumer.
#[derive(Debug, Default)]
pub struct MergedConsumer {
    all: BTreeMap<u32, Member>,
    /// `None`: there is only one subscription, which decides for itself.
    demand: Option<Demand>,
    total: Tally,
    line: CreditLine,
    rotation: Rotation,
    /// By [`Alarm`].
    alarms: [BTreeSet<(Instant, u32)>; 3],
    /// Those that have changed since they were counted, pumped, and visited.
    uncounted: BTreeSet<u32>,
    unpumped: BTreeSet<u32>,
    unvisited: BTreeSet<u32>,
}

impl MergedConsumer {
    /// For exactly one subscription, to which it adds nothing.
    pub fn single() -> Self {
        Self::default()
    }

    /// For any number of them. `prefetch` and `credit` bound what waits for the application, as
    /// in a [`ConsumerConfig`](super::ConsumerConfig).
    pub fn several(prefetch: Option<u32>, credit: u32) -> Self {
        Self { demand: Some(Demand::new(prefetch, credit)), ..Self::default() }
    }

    /// Adds a subscription.
    pub fn insert(&mut self, mut consumer: Consumer) {
        if let Some(demand) = &self.demand {
            consumer.is_merged = true;
            demand.job_slots.inspect(|slots| consumer.set_job_slots(*slots));
            if demand.takes_runs() {
                consumer.allow_runs();
            }
        }
        let number = consumer.subscription();
        self.all.insert(number, Member { consumer, tally: Tally::default(), alarms: [None; 3] });
        self.mark(number);
    }

    fn mark(&mut self, number: u32) {
        for set in [&mut self.uncounted, &mut self.unpumped, &mut self.unvisited] {
            set.insert(number);
        }
    }

    /// Number of subscriptions.
    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// The subscription with this number.
    pub fn get(&self, subscription: u32) -> Option<&Consumer> {
        self.all.get(&subscription).map(|it| &it.consumer)
    }

    /// The same, to be changed.
    pub fn get_mut(&mut self, subscription: u32) -> Option<&mut Consumer> {
        self.all.contains_key(&subscription).then(|| self.mark(subscription))?;
        self.all.get_mut(&subscription).map(|it| &mut it.consumer)
    }

    /// All subscriptions.
    pub fn iter(&self) -> impl Iterator<Item = &Consumer> {
        self.all.values().map(|it| &it.consumer)
    }

    /// All subscriptions, to be changed. Cost: each is looked at again.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Consumer> {
        for set in [&mut self.uncounted, &mut self.unpumped, &mut self.unvisited] {
            set.extend(self.all.keys());
        }
        self.all.values_mut().map(|it| &mut it.consumer)
    }

    /// Those that can give way to other addresses: they hold nothing, and have had their turns.
    pub fn dispensable(&self, now: Instant) -> impl Iterator<Item = &Consumer> {
        let idle = self.iter().filter(|it| it.is_active() && !it.closing && !it.holds_any());
        idle.filter(move |it| self.line.can_yield(now, it.subscription()))
    }

    /// Number of those that are closing.
    pub fn closing_count(&self) -> usize {
        self.iter().filter(|it| it.closing).count()
    }

    /// Calls `visit` for those that have changed since the last call, so that it can take their
    /// results. Then forgets those that are closed.
    pub fn visit_changed(&mut self, mut visit: impl FnMut(&mut Consumer)) {
        while let Some(number) = self.unvisited.pop_first() {
            let Some(Member { consumer, tally, .. }) = self.all.get_mut(&number) else { continue };
            visit(consumer);
            if consumer.is_closed() {
                self.total.replace(*tally, Tally::default());
                self.set_alarms(number, [None; 3]);
                self.all.remove(&number);
                self.line.remove(number);
                self.rotation.remove(number);
            }
        }
    }

    /// As [`Consumer::set_job_slots`], for all addresses together.
    pub fn set_job_slots(&mut self, slots: u32) {
        let earlier = self.demand.as_mut().and_then(|it| it.job_slots.replace(slots));
        // One of several only has to know that there are slots.
        if earlier.is_none() {
            self.iter_mut().for_each(|consumer| consumer.set_job_slots(slots));
        }
    }

    /// As [`Consumer::allow_runs`], for all addresses together.
    pub fn allow_runs(&mut self) {
        self.demand.iter_mut().for_each(Demand::allow_runs);
        self.iter_mut().for_each(Consumer::allow_runs);
    }

    /// As [`Consumer::wait`].
    pub fn wait(&mut self, now: Instant) {
        match &mut self.demand {
            Some(demand) => demand.prefetch.on_wait(now),
            None => self.iter_mut().for_each(|consumer| consumer.wait(now)),
        }
    }

    /// As [`Consumer::begin`].
    pub fn begin(&mut self, now: Instant, (subscription, handout): MergedHandout) {
        let Some(consumer) = self.get_mut(subscription) else { return };
        let arrived_at = consumer.held.get(&handout.id).map_or(now, |it| it.arrived_at);
        consumer.begin(now, handout);
        if let Some(demand) = &mut self.demand {
            demand.prefetch.on_taken(now, now.since(arrived_at), handout.count);
        }
    }

    /// Writes the frames that can be sent now.
    pub fn pump(&mut self, now: Instant, out: &mut BytesMut) {
        self.count_changed(now);
        while let Some((at, number)) = self.next_return().filter(|(at, _)| *at <= now) {
            let consumer = self.get_mut(number).expect("it has an alarm");
            let arrived_at = consumer.returnable().map(|it| it.arrived_at).min();
            consumer.give_back(now);
            self.rotation.owe(now, number, at.since(arrived_at.unwrap_or(at)));
            self.count_changed(now);
        }
        let due = self.alarms[Alarm::Pump as usize].range(..=(now, u32::MAX));
        self.unpumped.extend(due.map(|(_, number)| number));
        while let Some(number) = self.unpumped.pop_first() {
            let Some(member) = self.all.get_mut(&number) else { continue };
            member.consumer.merged_run = self.demand.as_ref().map(Demand::run);
            member.consumer.pump(now, out);
            self.uncounted.insert(number);
            self.unvisited.insert(number);
        }
        self.count_changed(now);
        self.line.expire(now);
        while let Some((number, window)) = self.next_grant() {
            let consumer = &mut self.all.get_mut(&number).expect("it is in line").consumer;
            let count = consumer.grant(self.line.share(number, window), out);
            self.line.granted(now, number, count);
        }
    }

    /// Brings the sums, the line, the turns and the alarms up to date.
    fn count_changed(&mut self, now: Instant) {
        let mut short_jobs = 0;
        while let Some(number) = self.uncounted.pop_first() {
            let Some(Member { consumer, tally, .. }) = self.all.get_mut(&number) else { continue };
            let mut alarms = [consumer.next_wake(), None, None];
            if self.demand.is_some() {
                self.total.replace(std::mem::replace(tally, consumer.tally()), *tally);
                let (count, can_withdraw) =
                    (std::mem::take(&mut consumer.short_jobs), consumer.can_withdraw());
                short_jobs += if can_withdraw { count } else { 0 };
                let is_ready = !consumer.ready.is_empty();
                let owed_as =
                    self.rotation.update(now, number, is_ready, || consumer.is_releasing());
                let Consumer { granted, untaken, .. } = *consumer;
                let can_grant = consumer.can_grant();
                self.line.update(now, number, Standing { granted, untaken, can_grant, owed_as });
                for (alarm, at) in consumer.return_times() {
                    let earliest = alarms[alarm as usize].get_or_insert(at);
                    *earliest = at.min(*earliest);
                }
            }
            self.set_alarms(number, alarms);
        }
        if let Some(demand) = &mut self.demand {
            demand.count_short_jobs(now, short_jobs);
        }
    }

    fn set_alarms(&mut self, number: u32, times: [Option<Instant>; 3]) {
        let member = self.all.get_mut(&number).expect("the caller has looked it up");
        let earlier = std::mem::replace(&mut member.alarms, times);
        for ((set, old), new) in self.alarms.iter_mut().zip(earlier).zip(times) {
            if old != new {
                if let Some(at) = old {
                    set.remove(&(at, number));
                }
                set.extend(new.map(|at| (at, number)));
            }
        }
    }

    /// As [`Consumer::wanted`]. `None`: there is a single subscription.
    fn wanted(&self) -> Option<(u32, u32)> {
        let demand = self.demand.as_ref()?;
        let runs_alone = demand.job_slots.is_some() && self.total.suspects > 0;
        Some(if runs_alone { (0, 0) } else { (demand.needed(self.total.jobs), demand.run()) })
    }

    /// When which subscription has to give its messages back.
    fn next_return(&self) -> Option<(Instant, u32)> {
        let is_crowded = self.total.untaken > self.wanted()?.0;
        let first = |alarm: Alarm| self.alarms[alarm as usize].first().copied();
        first(Alarm::Surplus).filter(|_| is_crowded).into_iter().chain(first(Alarm::Spacing)).min()
    }

    /// The subscription that gets credit now, and how many messages the application wants.
    fn next_grant(&self) -> Option<(u32, u32)> {
        let (needed, run) = self.wanted()?;
        let Candidate { number, is_owed, has_untaken } = self.line.next()?;
        if self.total.untaken < needed.saturating_add(run / 2) {
            return Some((number, needed.saturating_add(run)));
        }
        // Others have filled the room, but this one needs a message for its turn.
        let is_awaited = is_owed && self.rotation.waits_until().is_some();
        let is_next_soon = needed > 0 && !has_untaken && self.rotation.ready_count() < OPEN_MIN;
        (is_awaited || is_next_soon).then_some((number, 1))
    }

    /// Takes the next messages for the application, and the number of their subscription. Several
    /// addresses take turns message by message.
    ///
    /// * `untaken`: messages that were returned before, and that the application has not begun.
    /// * `count_max`: at least 1.
    pub fn next_delivery(
        &mut self,
        now: Instant,
        untaken: u32,
        count_max: u32,
    ) -> Option<(u32, Delivery)> {
        self.count_changed(now);
        let Some(demand) = &self.demand else {
            let (number, only) = self.all.iter_mut().next()?;
            let delivery = only.consumer.next_delivery(count_max)?;
            self.uncounted.insert(*number);
            return Some((*number, delivery));
        };
        if demand.needed(self.total.jobs).saturating_add(demand.run()) <= untaken {
            self.rotation.stop_waiting();
            return None;
        }
        let number = self.rotation.choose(now)?;
        let next = &self.all[&number].consumer;
        let is_suspect = next.held.get(&next.ready[0].id).is_some_and(|it| it.is_suspect);
        let in_the_way = if is_suspect { self.total.in_work } else { self.total.suspects_in_work };
        if next.isolates_suspects && in_the_way > 0 {
            return None;
        }
        self.rotation.served();
        Some((number, self.get_mut(number)?.next_delivery(1)?))
    }

    /// When [`MergedConsumer::pump`] or [`MergedConsumer::next_delivery`] has something to do.
    pub fn next_wake(&self) -> Option<Instant> {
        let is_stale = !self.uncounted.is_empty();
        if is_stale && self.demand.is_none() {
            return self.iter().next()?.next_wake();
        }
        let at_once = (is_stale || self.next_grant().is_some()).then_some(Instant(0));
        let pump = self.alarms[Alarm::Pump as usize].first().map(|(at, _)| *at);
        let returns = self.next_return().map(|(at, _)| at);
        let all = [at_once, pump, returns, self.line.next_wake(), self.rotation.waits_until()];
        all.into_iter().flatten().min()
    }
}

impl Consumer {
    /// When the messages that wait for the application go back, and under which condition.
    fn return_times(&self) -> impl Iterator<Item = (Alarm, Instant)> {
        self.returnable().map(|it| match (it.start_within, &it.stage, self.demand.job_slots) {
            (Duration::ZERO, ..) | (_, Stage::WithApplication, _) => {
                (Alarm::Surplus, it.arrived_at + SURPLUS_TIME_MAX)
            }
            (spacing, _, Some(_)) => (Alarm::Spacing, it.arrived_at + spacing),
            (spacing, _, None) => (Alarm::Surplus, it.arrived_at + spacing),
        })
    }
}
