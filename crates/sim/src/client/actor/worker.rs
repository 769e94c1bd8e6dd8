//! An application with one subscription that works on messages, and ends each job with a random
//! one of the settlements that its run allows.
//!
//! One that extends its leases drives the worker that ships. Any other takes its messages by hand,
//! and works on whatever becomes of their leases.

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
use swarmmq_session::{
    consumer::{Consumer, ConsumerConfig, Delivery, Handout, SettleResolution, SettleResult},
    worker::{self, Action, JobId, WorkerConfig},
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

/// What the model calls a release.
const GIVEN_BACK: Settlement = Settlement::Defer(Duration::ZERO);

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
    /// Until when the worker has let its handler run, under a lease that the leader had extended.
    pub ran_until: Duration,
    /// How and when the application settled it.
    pub settled: Option<(Settlement, Duration)>,
    /// What it was told about that, and when.
    pub resolved: Option<(Outcome, Duration)>,
}

/// A job that is not settled.
#[derive(Debug)]
struct Open {
    /// Its place in [`Worker::jobs`].
    index: usize,
    handout: Handout,
    length: Duration,
    /// When its handler ends. `None`: that does not run.
    ends_at: Option<Instant>,
    /// What the model calls the result of its handler.
    result: Settlement,
    /// From when on the worker hears of its lease. Some processes are stalled.
    reported_from: Option<Instant>,
    requested_at: Option<Instant>,
    /// The end of its lease as it arrived. That may have been on its way for any time.
    first_end: Option<Instant>,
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
    /// `None`: it takes its messages by hand.
    machine: Option<worker::Worker>,
    open: BTreeMap<JobId, Open>,
    /// When each message that the session holds can have reached the gateway.
    arrivals: BTreeMap<Position, Duration>,
}

impl Worker {
    /// Creates a process. `name` must differ for every process.
    pub fn new(name: u64, behaviour: Behaviour, opener: Opener, mut rng: Rng) -> Self {
        let mut session = Consumer::new(ConsumerConfig {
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
        let slots = behaviour.parallel as u32;
        let config =
            WorkerConfig { slots, grace: Duration::ZERO, job_timeout: None, cleanup: None };
        let machine = behaviour.extends.then(|| worker::Worker::new(config));
        // The others fetch ahead.
        if machine.is_some() && rng.chance(500) {
            session.set_job_slots(slots);
            session.allow_runs();
        }
        Self {
            name,
            behaviour,
            jobs: Vec::new(),
            session,
            opener,
            rng,
            machine,
            open: BTreeMap::new(),
            arrivals: BTreeMap::new(),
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
                    let at = time_of(now).saturating_sub(waited);
                    let earliest =
                        self.arrivals.entry(position(item.shard, item.offset)).or_insert(at);
                    let is_held =
                        session.held().any(|id| (id.shard, id.offset) == (item.shard, item.offset));
                    *earliest = if is_held { at.min(*earliest) } else { at };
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
        self.end_handlers(now);
        self.drive(now);
        while self.open.len() < self.behaviour.parallel {
            let Some(delivery) = self.session.next_delivery(1) else {
                self.session.wait(now);
                break;
            };
            self.fetch(now, &delivery);
            self.drive(now);
        }
        if is_open {
            self.session.pump(now, out);
        }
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

    fn end_handlers(&mut self, now: Instant) {
        let ended = self.open.iter().filter(|(_, open)| open.ends_at.is_some_and(|at| at <= now));
        for id in Vec::from_iter(ended.map(|(id, _)| *id)) {
            let (action, result) = draw_settlement(&self.behaviour, &mut self.rng, now);
            self.stop_handler(now, id, result);
            match &mut self.machine {
                Some(machine) => {
                    machine.finish(id, worker::Settlement { action, reason: String::new() });
                }
                None => self.settle(now, id, action),
            }
        }
    }

    fn stop_handler(&mut self, now: Instant, id: JobId, result: Settlement) {
        self.note_running(now);
        let open = self.open.get_mut(&id).expect("it runs");
        open.ends_at = None;
        open.result = result;
    }

    /// Notes that the handlers have run until now, where the leader has vouched for that.
    fn note_running(&mut self, now: Instant) {
        for open in self.open.values().filter(|open| open.ends_at.is_some()) {
            let end = self.session.lease(open.handout).map(|lease| lease.end);
            if end > open.first_end {
                self.jobs[open.index].ran_until = time_of(now);
            }
        }
    }

    /// Passes the session's news to the worker, and does what that says.
    fn drive(&mut self, now: Instant) {
        let Some(mut machine) = self.machine.take() else { return };
        for (handout, is_granted) in self.session.take_starts() {
            let job = self.open.iter().find(|(_, open)| open.handout == handout);
            job.into_iter().for_each(|(id, _)| machine.on_start_response(*id, is_granted));
        }
        loop {
            for (id, open) in &mut self.open {
                if let Some(from) = open.reported_from.as_mut().filter(|from| **from <= now) {
                    *from = Instant(0);
                    machine.set_lease(*id, self.session.lease(open.handout));
                }
            }
            let Some((id, action)) = machine.poll(now) else { break };
            let open = self.open.get_mut(&id).expect("the worker has the same jobs");
            match action {
                Action::Begin => {
                    self.session.follow(open.handout);
                    open.reported_from.get_or_insert(now);
                }
                Action::RequestStart => {
                    self.session.request_start(open.handout);
                    open.requested_at = Some(now);
                }
                Action::Start { .. } => {
                    open.ends_at = Some(now + open.length);
                    let granted = open.requested_at.map(|at| (time_of(at), time_of(now)));
                    self.jobs[open.index].started = granted;
                }
                Action::Cancel(_) => {
                    self.stop_handler(now, id, GIVEN_BACK);
                    machine.finish(id, worker::Settlement::ACK);
                }
                Action::Settle(settlement) => self.settle(now, id, settlement.action),
                Action::GiveBack => self.settle(now, id, SettleAction::Release),
                Action::MoveDeadline(_) | Action::Abandon => {}
            }
        }
        self.note_running(now);
        self.machine = Some(machine);
    }

    fn settle(&mut self, now: Instant, id: JobId, action: SettleAction) {
        let Open { index, handout, result, .. } = self.open.remove(&id).expect("it is open");
        self.jobs[index].settled = Some((result, time_of(now)));
        self.session.settle(handout, action, String::new(), index as u64);
    }

    fn fetch(&mut self, now: Instant, delivery: &Delivery) {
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
        let id = match &mut self.machine {
            Some(machine) => machine.fetch(delivery.start_within),
            None => JobId(index as u64),
        };
        let is_stalled = !delivery.start_within.is_zero() && self.rng.below(3) == 0;
        let stall = is_stalled.then(|| Duration::from_millis(self.rng.between(1, 1500)));
        let open = Open {
            index,
            handout,
            length,
            ends_at: self.machine.is_none().then_some(now + length),
            result: GIVEN_BACK,
            reported_from: stall.filter(|_| self.machine.is_some()).map(|stall| now + stall),
            requested_at: None,
            first_end: self.session.lease(handout).map(|lease| lease.end),
        };
        self.open.insert(id, open);
        let position = position(delivery.id.shard, delivery.id.offset);
        self.jobs.push(Job {
            message: super::number_of(&body),
            position,
            attempt: 1 + delivery.failures,
            arrived: self.arrivals[&position],
            begun: time_of(now),
            started: None,
            ran_until: Duration::ZERO,
            settled: None,
            resolved: None,
        });
    }

    pub(super) fn next_wake(&self, is_open: bool) -> Option<Instant> {
        let session = self.session.next_wake().filter(|_| is_open);
        let machine = self.machine.as_ref().and_then(worker::Worker::next_wake);
        let of_job = |open: &Open| [open.ends_at, open.reported_from.filter(|from| from.0 > 0)];
        self.open.values().flat_map(of_job).chain([session, machine]).flatten().min()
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
        7..9 if has(Verb::Release) => (SettleAction::Release, GIVEN_BACK),
        9 if has(Verb::Release) => defer(short),
        10..13 if has(Verb::DeadLetter) => (SettleAction::DeadLetter, Settlement::DeadLetter),
        _ => (SettleAction::Ack, Settlement::Ack),
    }
}
