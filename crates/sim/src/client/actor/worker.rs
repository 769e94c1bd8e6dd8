//! An application with one subscription that works on messages, and ends each job with a random
//! one of the settlements that its run allows.

use std::{collections::BTreeMap, time::Duration};

use bytes::BytesMut;
use swarmmq_admin::frame::Frame;
use swarmmq_model::history::{MessageId, Outcome, Position, Settlement};
use swarmmq_protocol::{
    frame::{DeliverItem, SettleAction},
    id::{Address, ConsumerId, GroupName},
    limits::BACKOFF_FIRST,
    time::Instant,
};

use swarmmq_seal::Opener;
use swarmmq_session::consumer::{
    Consumer, ConsumerConfig, Delivery, Handout, SettleResolution, SettleResult,
};

use super::{position, time_of};
use crate::{
    plan::verbs::{Mix, Verb},
    rng::Rng,
};

/// A pause that no run outlasts.
pub const LONG_PAUSE: Duration = Duration::from_hours(1);
/// By how much the clocks of the nodes may disagree about the end of a pause.
pub(super) const CLOCK_ERROR: Duration = Duration::from_millis(20);

/// What a worker does.
#[derive(Clone, Debug)]
pub struct Behaviour {
    /// Address to read.
    pub address: Address,
    /// Group to join.
    pub group: GroupName,
    /// Lease duration of the address.
    pub lease: Duration,
    /// Whether it extends leases.
    pub extends: bool,
    /// Most jobs at a time.
    pub parallel: usize,
    /// Most messages held at a time.
    pub credit: u32,
    /// Verbs of the run.
    pub mix: Mix,
    /// From then on it acknowledges everything at once.
    pub until: Instant,
}

/// One message that the application began.
#[derive(Clone, Debug)]
pub struct Job {
    /// The message, as its body says.
    pub message: MessageId,
    /// Its place.
    pub position: Position,
    /// The attempt that the application saw.
    pub attempt: u32,
    /// The message did not reach the gateway of the process before this time.
    pub arrived: Duration,
    /// When the application began it.
    pub begun: Duration,
    /// When its start was requested and granted. `None`: not yet, or its group had no rate.
    pub started: Option<(Duration, Duration)>,
    /// How and when the application settled it.
    pub settled: Option<(Settlement, Duration)>,
    /// What it was told about that, and when.
    pub resolved: Option<(Outcome, Duration)>,
}

/// A job that waits until the rate of its group lets it start.
#[derive(Debug)]
struct Waiting {
    index: usize,
    handout: Handout,
    length: Duration,
    /// When it requests its start, or has done so.
    requests_at: Instant,
    has_requested: bool,
}

/// One consuming process.
#[derive(Debug)]
pub struct Worker {
    /// Number of the process.
    pub name: u64,
    /// What it does.
    pub behaviour: Behaviour,
    /// Its jobs, in the order in which it began them.
    pub jobs: Vec<Job>,
    /// The session under test.
    pub session: Consumer,
    opener: Opener,
    rng: Rng,
    /// End, index and handout of the jobs that run.
    running: Vec<(Instant, usize, Handout)>,
    waiting: Vec<Waiting>,
    /// Since when the session may have had messages ready. `None`: the application waits.
    buffered_since: Option<Instant>,
    /// For how long the last delivery of each message had waited in the gateway.
    parked: BTreeMap<Position, Duration>,
}

impl Worker {
    /// Creates a process. `name` must differ for every process.
    pub fn new(name: u64, behaviour: Behaviour, opener: Opener, mut rng: Rng) -> Self {
        let session = Consumer::new(ConsumerConfig {
            tag: 1,
            subscription: 1,
            consumer: ConsumerId(u128::from_be_bytes(rng.bytes())),
            address: behaviour.address.clone(),
            group: behaviour.group.clone(),
            start: None,
            prefetch: None,
            credit_messages: behaviour.credit,
            credit_bytes: 1 << 20,
            extend: behaviour.extends,
        });
        let (jobs, running) = (Vec::new(), Vec::new());
        Self {
            name,
            behaviour,
            jobs,
            session,
            opener,
            rng,
            running,
            waiting: Vec::new(),
            buffered_since: None,
            parked: BTreeMap::new(),
        }
    }

    /// Whether it is subscribed, holds nothing, and has done nothing since `since`.
    pub fn is_idle_since(&self, since: Duration) -> bool {
        let is_old = |job: &Job| job.resolved.is_some_and(|(_, at)| at <= since);
        self.session.is_active() && !self.session.holds_any() && self.jobs.iter().all(is_old)
    }

    pub(super) fn frame(&mut self, now: Instant, request: u64, frame: Frame) {
        let session = &mut self.session;
        match frame {
            Frame::Deliver(deliver) => {
                for item in deliver.items.iter().flat_map(DeliverItem::singles) {
                    let waited = self.behaviour.lease.saturating_sub(item.lease);
                    self.parked.insert(position(item.shard, item.offset), waited);
                }
                session.on_deliver(now, deliver);
            }
            Frame::LeaseLost(lost) => session.on_lease_lost(&lost),
            Frame::Subscribed(subscribed) => session.on_subscribed(request, &subscribed),
            Frame::SubscriptionEnded(ended) => session.on_subscription_ended(&ended),
            Frame::Settled(settled) => session.on_settled(now, request, &settled),
            Frame::Response(response) => session.on_response(now, request, &response),
            _ => {}
        }
    }

    pub(super) fn pump(&mut self, now: Instant, is_open: bool, out: &mut BytesMut) {
        while let Some(at) = self.running.iter().position(|(end, ..)| *end <= now) {
            let (_, index, handout) = self.running.remove(at);
            let (action, settlement) = draw_settlement(&self.behaviour, &mut self.rng, now);
            self.jobs[index].settled = Some((settlement, time_of(now)));
            self.session.settle(handout, action, String::new(), index as u64);
        }
        while self.running.len() + self.waiting.len() < self.behaviour.parallel {
            let Some(delivery) = self.session.next_delivery(1) else {
                self.buffered_since = None;
                self.session.wait(now);
                break;
            };
            self.begin(now, &delivery);
        }
        for job in self.waiting.iter_mut().filter(|it| it.requests_at <= now && !it.has_requested) {
            (job.requests_at, job.has_requested) = (now, true);
            self.session.request_start(job.handout);
        }
        if is_open {
            self.session.pump(now, out);
        }
        self.start_jobs(now);
        let mut resolutions = Vec::new();
        self.session.take_resolutions(&mut resolutions);
        for resolution in resolutions.into_iter().flat_map(SettleResolution::singles) {
            let outcome = match resolution.result {
                SettleResult::Done => Outcome::Done,
                SettleResult::LeaseLost => Outcome::Failed,
                SettleResult::Unknown => Outcome::Unknown,
            };
            self.jobs[resolution.ticket as usize].resolved = Some((outcome, time_of(now)));
        }
    }

    /// Follows the responses to starts. A job without a lease ends at once.
    fn start_jobs(&mut self, now: Instant) {
        let starts = self.session.take_starts();
        for mut job in std::mem::take(&mut self.waiting) {
            match starts.iter().find(|(of, _)| *of == job.handout) {
                Some((_, true)) => {
                    self.jobs[job.index].started = Some((time_of(job.requests_at), time_of(now)));
                    self.running.push((now + job.length, job.index, job.handout));
                }
                _ if self.session.lease(job.handout).is_none() => {
                    self.running.push((now, job.index, job.handout));
                }
                Some((_, false)) => {
                    (job.requests_at, job.has_requested) = (now + Duration::from_millis(50), false);
                    self.waiting.push(job);
                }
                None => self.waiting.push(job),
            }
        }
    }

    fn begin(&mut self, now: Instant, delivery: &Delivery) {
        let Behaviour { address, lease, mix, until, .. } = &self.behaviour;
        let opened = self.opener.open_from(address, &delivery.sealed);
        let body = opened.expect("a delivered message can be decrypted").body;
        let longest = lease.as_millis() as u64;
        let millis = match self.rng.below(20) {
            _ if now >= *until => 1,
            0..2 if mix.has(Verb::Overrun) => self.rng.between(longest - 20, longest + 800),
            0..5 => self.rng.between(100, 1200),
            _ => self.rng.between(1, 30),
        };
        self.session.begin(now, delivery.handout());
        let (index, handout) = (self.jobs.len(), delivery.handout());
        let length = Duration::from_millis(millis);
        if delivery.start_within.is_zero() {
            self.running.push((now + length, index, handout));
        } else {
            // Some processes are stalled.
            let stall_ms = if self.rng.below(3) == 0 { self.rng.between(1, 1500) } else { 0 };
            let requests_at = now + Duration::from_millis(stall_ms);
            self.waiting.push(Waiting {
                index,
                handout,
                length,
                requests_at,
                has_requested: false,
            });
        }
        let position = position(delivery.id.shard, delivery.id.offset);
        let received = time_of(*self.buffered_since.get_or_insert(now));
        self.jobs.push(Job {
            message: super::number_of(&body),
            position,
            attempt: 1 + delivery.failures,
            arrived: received.saturating_sub(self.parked[&position]),
            begun: time_of(now),
            started: None,
            settled: None,
            resolved: None,
        });
    }

    pub(super) fn next_wake(&self, is_open: bool) -> Option<Instant> {
        let session = self.session.next_wake().filter(|_| is_open);
        let requests = self.waiting.iter().filter(|it| !it.has_requested).map(|it| it.requests_at);
        self.running.iter().map(|(end, ..)| *end).chain(requests).chain(session).min()
    }
}

/// A random one of the settlements that the run allows, and what the model calls it.
pub(super) fn draw_settlement(
    behaviour: &Behaviour,
    rng: &mut Rng,
    now: Instant,
) -> (SettleAction, Settlement) {
    let has = |verb| now < behaviour.until && behaviour.mix.has(verb);
    let least = |delay: Duration| delay.saturating_sub(CLOCK_ERROR);
    let nack = |delay| (SettleAction::Nack { delay: Some(delay) }, Settlement::Nack(least(delay)));
    let defer = |delay| (SettleAction::Defer { delay }, Settlement::Defer(least(delay)));
    let short = Duration::from_millis(rng.between(50, 2000));
    match rng.below(20) {
        0..3 if has(Verb::Retry) => nack(short),
        3..5 if has(Verb::Retry) => {
            let back_off = least(BACKOFF_FIRST * 4 / 5);
            (SettleAction::Nack { delay: None }, Settlement::Nack(back_off))
        }
        5 if has(Verb::RetryLate) => nack(LONG_PAUSE),
        6 if has(Verb::RetryLate) => defer(LONG_PAUSE),
        7..9 if has(Verb::Release) => (SettleAction::Release, Settlement::Defer(Duration::ZERO)),
        9 if has(Verb::Release) => defer(short),
        10..13 if has(Verb::DeadLetter) => (SettleAction::DeadLetter, Settlement::DeadLetter),
        _ => (SettleAction::Ack, Settlement::Ack),
    }
}
