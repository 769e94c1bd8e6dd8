//! Merges the subscriptions of one application to several addresses.
//!
//! Each subscription has to request messages by itself, since any address may have the next one. So
//! more can arrive than the application has room for. The addresses take turns, and what has to
//! wait for long goes back to the group, where another consumer may be idle. What a rate has spaced
//! goes back almost at once, while the leader can still refund it.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_protocol::{range_map::count_of, time::Instant};

use super::{Consumer, Delivery, Handout, Message, Stage};

/// Time after which messages go back that the application has no room for.
const SURPLUS_TIME_MAX: Duration = Duration::from_secs(1);
/// What the wait for an address that has given messages back allows beyond the way to its leader.
const JITTER_MAX: Duration = Duration::from_millis(200);
/// Time after which a leader that has not confirmed a release counts as unreachable (promise P6).
const RELEASE_TIME_MAX: Duration = Duration::from_secs(2);

/// A subscription that has given messages back, and so has one of the next turns. Without a wait
/// for it, the address with the nearest leader would get every turn.
#[derive(Clone, Copy, Debug)]
struct Owed {
    subscription: u32,
    released_at: Instant,
    /// How long the release took. Like the next delivery, it went to the leader and into its log.
    round_trip: Option<Duration>,
    /// What the wait allows beyond that. Shorter with a rate, which often has no message.
    jitter: Duration,
}

impl Owed {
    /// When it has no message, if none has come since the application asked at this time.
    fn until(self, asked_at: Instant) -> Instant {
        match self.round_trip {
            Some(round_trip) => asked_at + round_trip.min(RELEASE_TIME_MAX) * 2 + self.jitter,
            None => self.released_at + RELEASE_TIME_MAX,
        }
    }
}

/// A handout, with the number of its subscription.
pub type MergedHandout = (u32, Handout);

/// The subscriptions of one consumer. With a single one it adds nothing to that.
#[derive(Debug, Default)]
pub struct MergedConsumer {
    all: BTreeMap<u32, Consumer>,
    job_slots: Option<u32>,
    is_waiting: bool,
    /// The subscription from which on the next message is searched.
    cursor: u32,
    owed: VecDeque<Owed>,
    /// Since when the application waits for the first of them.
    asked_at: Option<Instant>,
}

impl MergedConsumer {
    /// Adds a subscription.
    pub fn insert(&mut self, now: Instant, mut consumer: Consumer) {
        self.job_slots.inspect(|slots| consumer.set_job_slots(*slots));
        if self.is_waiting {
            consumer.wait(now);
        }
        self.all.insert(consumer.subscription(), consumer);
    }

    /// Removes the subscriptions for which `is_over` holds.
    pub fn remove(&mut self, mut is_over: impl FnMut(&Consumer) -> bool) {
        self.all.retain(|_, consumer| !is_over(consumer));
    }

    /// The subscription with this number.
    pub fn get(&self, subscription: u32) -> Option<&Consumer> {
        self.all.get(&subscription)
    }

    /// The same, to be changed.
    pub fn get_mut(&mut self, subscription: u32) -> Option<&mut Consumer> {
        self.all.get_mut(&subscription)
    }

    /// All subscriptions.
    pub fn iter(&self) -> impl Iterator<Item = &Consumer> {
        self.all.values()
    }

    /// All subscriptions, to be changed.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Consumer> {
        self.all.values_mut()
    }

    /// As [`Consumer::set_job_slots`], for all addresses together.
    pub fn set_job_slots(&mut self, slots: u32) {
        self.job_slots = Some(slots);
        self.iter_mut().for_each(|consumer| consumer.set_job_slots(slots));
    }

    /// As [`Consumer::wait`].
    pub fn wait(&mut self, now: Instant) {
        self.is_waiting = true;
        self.iter_mut().for_each(|consumer| consumer.wait(now));
    }

    /// As [`Consumer::begin`].
    pub fn begin(&mut self, now: Instant, (subscription, handout): MergedHandout) {
        if let Some(consumer) = self.get_mut(subscription) {
            consumer.begin(now, handout);
        }
        if self.all.len() > 1 && std::mem::take(&mut self.is_waiting) {
            self.iter_mut().for_each(|consumer| consumer.prefetch.stop_waiting());
        }
    }

    /// Shares the free job slots, and gives back what has waited for too long. Call it before the
    /// subscriptions write their output. Cost: O(addresses), with job slots O(held messages).
    pub fn balance(&mut self, now: Instant) {
        if let Some(slots) = self.job_slots {
            let free = slots.saturating_sub(self.iter().map(Consumer::jobs).sum());
            self.iter_mut().for_each(|it| it.job_slots = Some(slots.min(it.jobs() + free)));
        }
        for owed in self.owed.iter_mut().filter(|owed| owed.round_trip.is_none()) {
            let mut held = self.all.get(&owed.subscription).into_iter().flat_map(Consumer::runs);
            let is_confirmed = !held.any(|message| message.stage.is_release());
            owed.round_trip = is_confirmed.then(|| now.since(owed.released_at));
        }
        if self.next_wake().is_none_or(|at| at > now) {
            return;
        }
        for (number, consumer) in &mut self.all {
            if let Some((_, time)) = consumer.surplus().filter(|(at, time)| *at + *time <= now) {
                consumer.release_ready();
                let jitter = time.min(JITTER_MAX);
                let owed =
                    Owed { subscription: *number, released_at: now, round_trip: None, jitter };
                match self.owed.iter_mut().find(|it| it.subscription == *number) {
                    Some(earlier) => *earlier = owed,
                    None => self.owed.push_back(owed),
                }
            }
        }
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
        if self.all.len() == 1 {
            let (number, only) = self.all.iter_mut().next()?;
            return Some((*number, only.next_delivery(count_max)?));
        }
        let capacity = match self.job_slots {
            Some(slots) => slots.saturating_sub(self.iter().map(Consumer::jobs).sum()),
            None => self.iter().map(Consumer::window).max()?,
        };
        if capacity <= untaken {
            self.asked_at = None;
            return None;
        }
        let number = self.choose(now)?;
        let next = &self.all[&number];
        if next.isolates_suspects {
            let is_suspect = next.held.get(&next.ready[0].id).is_some_and(|it| it.is_suspect);
            let held = self.iter().flat_map(Consumer::runs);
            if held.filter(|it| it.stage != Stage::Buffered).any(|it| is_suspect || it.is_suspect) {
                self.cursor = number;
                return None;
            }
        }
        self.cursor = number + 1;
        Some((number, self.get_mut(number)?.next_delivery(1)?))
    }

    /// The subscription that has the turn and a message.
    fn choose(&mut self, now: Instant) -> Option<u32> {
        let is_ready = |number: &u32| self.all.get(number).is_some_and(|it| !it.ready.is_empty());
        while let Some(owed) = self.owed.front().copied() {
            let asked_at = *self.asked_at.get_or_insert(now);
            if !is_ready(&owed.subscription) && now < owed.until(asked_at) {
                return None;
            }
            self.owed.pop_front();
            if is_ready(&owed.subscription) {
                self.asked_at = None;
                return Some(owed.subscription);
            }
        }
        self.asked_at = None;
        let from_cursor = self.all.range(self.cursor..).chain(self.all.range(..self.cursor));
        from_cursor.map(|(number, _)| *number).find(is_ready)
    }

    /// When [`MergedConsumer::balance`] or [`MergedConsumer::next_delivery`] has something to do.
    pub fn next_wake(&self) -> Option<Instant> {
        let surplus = self
            .iter()
            .filter(|_| self.all.len() > 1)
            .filter_map(Consumer::surplus)
            .map(|(at, time)| at + time);
        let owed =
            self.owed.front().zip(self.asked_at).map(|(owed, asked_at)| owed.until(asked_at));
        surplus.chain(owed.filter(|_| self.all.len() > 1)).min()
    }
}

impl Consumer {
    /// Number of messages that the application has taken and not settled.
    pub(super) fn jobs(&self) -> u32 {
        let is_running = |it: &Message| it.stage == Stage::WithApplication && !it.is_untaken;
        self.held
            .ranges()
            .filter(|(_, it)| is_running(it))
            .map(|(ids, _)| count_of(&ids) as u32)
            .sum()
    }

    /// When the waiting messages have come, and after what time they go back. `None`: the
    /// application wants them.
    fn surplus(&self) -> Option<(Instant, Duration)> {
        let oldest = self.held.get(&self.ready.front()?.id).filter(|it| !it.is_suspect)?;
        let is_spaced = !oldest.start_within.is_zero();
        let time = if is_spaced { oldest.start_within } else { SURPLUS_TIME_MAX };
        let is_surplus = is_spaced && self.job_slots.is_some() || self.window() == 0;
        is_surplus.then_some((oldest.arrived_at, time))
    }

    fn release_ready(&mut self) {
        for delivery in self.ready.drain(..) {
            self.held.update(delivery.handout().ids(), |ids, message| {
                let was_untaken = std::mem::take(&mut message.is_untaken);
                self.untaken -= u32::from(was_untaken) * count_of(&ids) as u32;
                message.stage = Stage::release();
                self.to_settle.push_back(ids);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use swarmmq_protocol::{
        error::Outcome,
        frame::{Frame, FrameReader, SettleAction, Settled, SettledRun, Subscribed},
        id::Term,
    };

    use super::*;
    use crate::consumer::{
        ConsumerConfig,
        tests::{LEASE, S, config, deliver},
    };

    /// The leader of an endless backlog, and the frames on their way to it and back.
    struct Leader {
        round_trip: Duration,
        frames: VecDeque<(Instant, u64, Frame)>,
        delivered: u64,
        /// When the latest message has arrived.
        delivered_at: Instant,
        start_within: Duration,
    }

    impl Leader {
        fn exchange(&mut self, now: Instant, consumer: &mut Consumer) {
            let (mut bytes, mut reader) = (BytesMut::new(), FrameReader::new());
            consumer.pump(now, &mut bytes);
            reader.set_authenticated();
            reader.buffer().extend_from_slice(&bytes);
            while let Some((header, body)) = reader.next_frame().unwrap() {
                let frame = Frame::decode(header.kind, body).unwrap();
                self.frames.push_back((now + self.round_trip, header.request, frame));
            }
            while self.frames.front().is_some_and(|(at, ..)| *at <= now) {
                let (_, request, frame) = self.frames.pop_front().unwrap();
                for _ in 0..respond(now, request, frame, consumer) {
                    self.delivered += 1;
                    self.delivered_at = now;
                    let mut frame = deliver(1, LEASE, &[(self.delivered, 1)]);
                    frame.items[0].start_within = self.start_within;
                    consumer.on_deliver(now, frame);
                }
            }
        }
    }

    /// Returns the credit that `frame` gives.
    fn respond(now: Instant, request: u64, frame: Frame, consumer: &mut Consumer) -> u32 {
        match frame {
            Frame::Subscribe(frame) => {
                let subscribed = Subscribed { shards: vec![(S, Term(1))], lost: Vec::new() };
                consumer.on_subscribed(request, &subscribed);
                frame.credit_messages
            }
            Frame::Credit(frame) => frame.messages,
            Frame::Begun(_) => 0,
            Frame::Settle(frame) => {
                let (count, outcome) = (frame.items.len() as u16, Outcome::Ok);
                let runs = vec![SettledRun { count, outcome, code: 0 }];
                consumer.on_settled(now, request, &Settled { runs });
                0
            }
            other => panic!("a consumer does not send {other:?}"),
        }
    }

    /// The addresses of the first jobs of a worker that needs 3 s for each.
    fn jobs(round_trips_ms: [u64; 2]) -> Vec<u32> {
        let all = jobs_and_waits(round_trips_ms, Duration::from_secs(3), Duration::ZERO);
        all.into_iter().map(|(of, _)| of).collect()
    }

    /// With the time that each has waited in the worker. `start_within` is for the second address.
    fn jobs_and_waits(
        round_trips_ms: [u64; 2],
        job: Duration,
        start_within: Duration,
    ) -> Vec<(u32, Duration)> {
        let (mut worker, mut now) = (MergedConsumer::default(), Instant::from_millis(1000));
        let mut leaders = round_trips_ms.map(Duration::from_millis).map(|round_trip| Leader {
            round_trip,
            frames: VecDeque::new(),
            delivered: 0,
            delivered_at: now,
            start_within: Duration::ZERO,
        });
        leaders[1].start_within = start_within;
        worker.set_job_slots(1);
        worker.wait(now);
        for subscription in 0..2 {
            let mut consumer = Consumer::new(ConsumerConfig { subscription, ..config() });
            consumer.connected(now, Default::default());
            worker.insert(now, consumer);
        }
        let (mut begun, mut running) = (Vec::new(), None::<(Instant, MergedHandout)>);
        while begun.len() < 8 {
            now = now + Duration::from_millis(5);
            if let Some((_, (of, handout))) = running.take_if(|(until, _)| *until <= now) {
                worker.get_mut(of).unwrap().settle(handout, SettleAction::Ack, String::new(), 1);
                worker.wait(now);
            }
            worker.balance(now);
            leaders.iter_mut().zip(worker.iter_mut()).for_each(|(at, it)| at.exchange(now, it));
            if let Some((of, Delivery { id, attempt, .. })) = worker.next_delivery(now, 0, 1) {
                let handout = (of, Handout { id, count: 1, attempt });
                worker.begin(now, handout);
                running = Some((now + job, handout));
                begun.push((of, now.since(leaders[of as usize].delivered_at)));
            }
        }
        begun
    }

    #[test]
    fn a_slow_worker_gives_an_address_its_turn_however_far_its_leader_is() {
        for round_trip_ms in [20, 150, 600] {
            assert_eq!(jobs([10, round_trip_ms]), [0, 1].repeat(4), "{round_trip_ms} ms");
        }
    }

    /// Promise P3. Found bug: such a job started up to a second late, right beside the next.
    #[test]
    fn a_delivery_under_a_rate_starts_at_once_or_goes_back_and_keeps_its_turn() {
        let limit = Duration::from_millis(20);
        for (round_trip_ms, job_ms) in [(20, 500), (150, 900), (20, 3000)] {
            let all = jobs_and_waits([10, round_trip_ms], Duration::from_millis(job_ms), limit);
            assert_eq!(Vec::from_iter(all.iter().map(|(of, _)| *of)), [0, 1].repeat(4));
            assert!(all.iter().all(|(of, waited)| *of == 0 || *waited <= limit), "{all:?}");
        }
    }

    #[test]
    fn a_leader_that_does_not_answer_holds_up_no_other_address() {
        assert_eq!(jobs([10, 3_600_000]), [0; 8]);
    }
}
