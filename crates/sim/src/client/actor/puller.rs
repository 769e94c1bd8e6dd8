//! An application that pulls messages and settles them by their receipts, also too late, twice, or
//! never. Its records outlast its processes, like receipts in a database.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use bytes::BytesMut;
use swarmmq_admin::frame::Frame;
use swarmmq_model::history::{Call, Delivery, Operation, Outcome, Settlement, Suspects};
use swarmmq_protocol::{
    error::{Code, Outcome as Reported},
    frame::{self, LeaseReceipt, Pull, PulledItem, Response, SettleAction, SettleReceipt},
    id::{ClusterId, PullId},
    time::Instant,
};
use swarmmq_seal::Opener;

use super::{
    REACTION_TIME, position, time_of,
    worker::{Behaviour, CLOCK_ERROR, draw_settlement},
};
use crate::{plan::verbs::Verb, rng::Rng};

/// Pause after a refusal.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A lease that no run outlasts.
const LONG_LEASE: Duration = Duration::from_hours(1);

/// A request, over all its copies.
#[derive(Debug)]
struct Open<T> {
    what: T,
    /// When its first copy was sent, or it is due.
    invoked: Instant,
    /// When to send a copy. `None`: one is under way.
    send_at: Option<Instant>,
    /// A copy has no known outcome.
    is_unsure: bool,
}

impl<T> Open<T> {
    fn at(at: Instant, what: T) -> Self {
        Self { what, invoked: at, send_at: Some(at), is_unsure: false }
    }

    fn repeat(&mut self, at: Instant, is_unsure: bool) {
        self.is_unsure |= is_unsure && self.send_at.is_none();
        self.send_at.get_or_insert(at);
    }
}

/// Milliseconds until a receipt is used, how, and what the model calls that.
type PlannedUse = (u64, SettleAction, Option<Settlement>);

/// One use of a receipt.
#[derive(Debug)]
struct Use {
    delivery: u64,
    /// From when on the message can have left the group.
    leased: Duration,
    frame: SettleReceipt,
    /// `None`: it moves the deadline.
    settlement: Option<Settlement>,
}

/// One pulling application.
#[derive(Debug)]
pub struct Puller {
    name: u64,
    behaviour: Behaviour,
    cluster: ClusterId,
    /// When faults, or their consequences, are present.
    disturbed: Option<Range<Duration>>,
    opener: Opener,
    rng: Rng,
    requests: u64,
    /// Number of the request, and the pull.
    pull: Option<(u64, Open<Pull>)>,
    uses: BTreeMap<u64, Open<Use>>,
    /// The latest time at which each lease ends by itself.
    deadlines: BTreeMap<u64, Duration>,
    /// No message is ready before this time because of anything that this application did.
    active_until: Duration,
    /// Messages that it never saw may have been leased to it.
    has_missed: bool,
    operations: Vec<Operation>,
    /// The latest pull whose response it threw away.
    repeated: Option<PullId>,
    /// Responses that it threw away, to get them again.
    pub repetitions: u64,
}

impl Puller {
    /// Creates an application. `name` must differ from that of every other one.
    pub fn new(
        (name, behaviour): (u64, Behaviour),
        (cluster, disturbed): (ClusterId, Option<Range<Duration>>),
        opener: Opener,
        rng: Rng,
    ) -> Self {
        Self {
            name,
            behaviour,
            cluster,
            disturbed,
            opener,
            rng,
            requests: 0,
            pull: None,
            uses: BTreeMap::new(),
            deadlines: BTreeMap::new(),
            active_until: Duration::ZERO,
            has_missed: false,
            operations: Vec::new(),
            repeated: None,
            repetitions: 0,
        }
    }

    /// Whether it has only waited since `since`, and none of its leases has lasted that long.
    pub fn is_idle_since(&self, since: Duration) -> bool {
        self.uses.is_empty() && self.active_until <= since
    }

    /// What it observed. `idle_at`: when all consumers had waited long enough in vain.
    pub fn into_operations(mut self, idle_at: Option<Duration>) -> Vec<Operation> {
        for (delivery, deadline) in std::mem::take(&mut self.deadlines) {
            // No leader restarts a deadline, so a receipt would be refused then.
            let at = self.calm(deadline..deadline) + REACTION_TIME;
            self.record(Call::Settle(delivery, Settlement::Ack), at..at, Outcome::Failed);
        }
        if let Some(at) = idle_at {
            let idle = Call::Idle(self.behaviour.group.to_string());
            self.record(idle, at - REACTION_TIME..at, Outcome::Done);
            if self.sees_all() {
                let Behaviour { group, mix, .. } = &self.behaviour;
                let (group, may_limit_keys) = (group.to_string(), mix.has(Verb::Control));
                let seen = Call::AllLeasesSeen { group, may_limit_keys };
                self.record(seen, Duration::ZERO..at, Outcome::Done);
            }
        }
        self.operations
    }

    /// Whether it makes sure to see every lease of its group, in their order: it takes one message
    /// at a time, settles each once, and lets no lease run out.
    fn sees_all(&self) -> bool {
        self.behaviour.mix.has(Verb::Compete)
    }

    fn record(&mut self, call: Call, during: Range<Duration>, outcome: Outcome) {
        let (address, invoked, completed) =
            (self.behaviour.address.to_string(), during.start, during.end);
        self.operations.push(Operation { address, call, invoked, completed, outcome });
    }

    /// The end of `during`, or of a disturbance that overlaps it.
    fn calm(&self, during: Range<Duration>) -> Duration {
        let overlaps = |it: &&Range<Duration>| {
            it.start <= during.end + REACTION_TIME && during.start <= it.end
        };
        self.disturbed
            .as_ref()
            .filter(overlaps)
            .map_or(during.end, |it| it.end.max(during.end) + Duration::from_nanos(1))
    }

    /// When a lease ends at the latest that began between `earliest` and `latest`. After a start of
    /// all nodes with clocks that are behind, the time for which they were down does not count.
    fn latest_end(&self, latest: Duration, lease: Duration, earliest: Duration) -> Duration {
        let may_stand_still = |it: &&Range<Duration>| {
            self.behaviour.mix.has(Verb::ClockJump)
                && earliest < it.start
                && it.start < latest + lease
        };
        let disturbed = self.disturbed.as_ref().filter(may_stand_still);
        latest + lease + disturbed.map_or(Duration::ZERO, |it| it.end - it.start)
    }

    pub(super) fn disconnected(&mut self) {
        self.pull.iter_mut().for_each(|(_, pull)| pull.repeat(Instant(0), true));
        self.uses.values_mut().for_each(|open| open.repeat(Instant(0), true));
    }

    pub(super) fn pump(&mut self, now: Instant, out: &mut BytesMut) {
        if self.pull.is_none() {
            self.requests += 1;
            let (mut at, mut pull) = (now, self.draw_pull(now));
            if self.sees_all() {
                (pull.messages_max, pull.lease, pull.batches_keys) = (1, Some(LONG_LEASE), false);
                // The backlog lasts, and short pulls tell when their leases began.
                if now < self.behaviour.until {
                    pull.wait = pull.wait.min(Duration::from_millis(30));
                    at = now + Duration::from_millis(self.rng.between(1, 80));
                }
            }
            self.pull = Some((self.requests, Open::at(at, pull)));
        }
        if let Some((request, pull)) = &mut self.pull
            && pull.send_at.take_if(|at| *at <= now).is_some()
        {
            frame::encode(&pull.what, *request, out);
        }
        for (request, open) in &mut self.uses {
            if open.send_at.take_if(|at| *at <= now).is_some() {
                frame::encode(&open.what.frame, *request, out);
            }
        }
    }

    fn draw_pull(&mut self, now: Instant) -> Pull {
        let Behaviour { address, group, credit, until, lease, .. } = self.behaviour.clone();
        let wait = if now < until { [30, 500, 7000][self.rng.below(3) as usize] } else { 20_000 };
        // Some leases outlast a whole disturbance.
        let lease = Some(if self.rng.chance(100) { lease * 5 } else { lease });
        let (id, messages_max) = (PullId(u128::from_be_bytes(self.rng.bytes())), credit as u16);
        let batches_keys = id.0 % 2 == 0;
        Pull {
            id,
            address,
            group,
            messages_max,
            wait: Duration::from_millis(wait),
            lease,
            batches_keys,
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        let pull = self.pull.as_ref().map_or(Some(Instant(0)), |(_, pull)| pull.send_at);
        self.uses.values().filter_map(|open| open.send_at).chain(pull).min()
    }

    pub(super) fn frame(&mut self, now: Instant, request: u64, frame: Frame) {
        let sees_all = self.sees_all();
        let pull = self.pull.as_mut().filter(|(of, _)| *of == request).map(|(_, pull)| pull);
        match (frame, pull) {
            (Frame::Pulled(pulled), Some(pull))
                if !pulled.items.is_empty() && self.rng.chance(150) =>
            {
                pull.repeat(now, false);
                (self.repeated, self.repetitions) = (Some(pull.what.id), self.repetitions + 1);
            }
            // An earlier copy can still lease a message, which only the same pull would get.
            (Frame::Pulled(pulled), Some(pull))
                if pulled.items.is_empty() && pull.is_unsure && sees_all =>
            {
                pull.repeat(now + RETRY_PAUSE, false);
            }
            (Frame::Pulled(pulled), Some(_)) => self.pulled(now, pulled.items),
            (Frame::Response(response), Some(pull)) => {
                pull.repeat(now + RETRY_PAUSE, response.outcome == Reported::Unknown);
                self.active_until = self.active_until.max(time_of(now));
            }
            (Frame::Response(response), None) => self.used(now, request, &response),
            _ => {}
        }
    }

    fn pulled(&mut self, now: Instant, items: Vec<PulledItem>) {
        let (_, pull) = self.pull.take().expect("the caller found it");
        let (during, lease) =
            (time_of(pull.invoked)..time_of(now), pull.what.lease.expect("drawn"));
        let is_calm = self.calm(during.clone()) == during.end;
        let deadline = self.latest_end(self.calm(during.clone()), lease, during.start);
        // A failover can take longer than a lease, or hide a shard from a repetition.
        let is_long = during.start + lease <= during.end + CLOCK_ERROR;
        let may_miss =
            pull.is_unsure || !is_calm && (is_long || self.repeated == Some(pull.what.id));
        if may_miss && !self.sees_all() {
            let until = self.calm(deadline..deadline) + 2 * REACTION_TIME;
            let missed = Call::Uncollected(self.behaviour.group.to_string());
            self.record(missed, during.start..until, Outcome::Unknown);
            (self.has_missed, self.active_until) = (true, self.active_until.max(until));
        }
        assert!(items.len() <= pull.what.messages_max.into(), "a pull got too many messages");
        for item in items {
            let Behaviour { address, group, mix, .. } = &self.behaviour;
            let opened = self.opener.open_from(address, &item.sealed);
            let body = opened.expect("a delivered message can be decrypted").body;
            let id = self.name * 1_000_000_000 + self.deadlines.len() as u64;
            let promised = (during.end + item.remaining).saturating_sub(REACTION_TIME);
            let delivery = Delivery {
                id,
                group: group.to_string(),
                consumer: self.name,
                message: super::number_of(&body),
                position: Some(position(item.shard, item.lease.offset)),
                attempt: 1 + item.failures,
                holds_until: if is_calm { promised } else { during.start + lease - CLOCK_ERROR },
                is_begun: true,
                suspects: Suspects::One,
                is_only_consumer: mix.consumers == 1 && !self.has_missed && !pull.is_unsure,
                batch: pull.what.batches_keys.then_some((pull.what.id.0 >> 64) as u64),
            };
            self.record(Call::Deliver(delivery), during.clone(), Outcome::Done);
            self.set_deadline(id, deadline);
            let leased = if is_calm { during.end } else { during.start };
            self.plan_uses(now, (id, leased), &item, lease);
        }
    }

    fn set_deadline(&mut self, delivery: u64, deadline: Duration) {
        self.deadlines.insert(delivery, deadline);
        if !self.sees_all() {
            self.active_until = self.active_until.max(deadline);
        }
    }

    /// Decides what happens to one message, and when.
    fn plan_uses(
        &mut self,
        now: Instant,
        (delivery, leased): (u64, Duration),
        item: &PulledItem,
        lease: Duration,
    ) {
        let Behaviour { address, group, .. } = self.behaviour.clone();
        let (cluster, shard) = (self.cluster, item.shard);
        let receipt = LeaseReceipt { cluster, address, group, shard, lease: item.lease };
        let plan =
            if self.sees_all() { vec![self.draw_end(now)] } else { self.draw_uses(now, lease) };
        for (millis, action, settlement) in plan {
            let (is_late, reason) = (settlement == Some(Settlement::LateAck), String::new());
            let frame = SettleReceipt { receipt: receipt.clone(), action, is_late, reason };
            let at = now + Duration::from_millis(millis);
            self.requests += 1;
            self.uses
                .insert(self.requests, Open::at(at, Use { delivery, leased, frame, settlement }));
        }
    }

    /// The only use of a receipt, which ends its lease.
    fn draw_end(&mut self, now: Instant) -> PlannedUse {
        let is_wild = now < self.behaviour.until;
        let longest = if is_wild && self.rng.chance(300) { 500 } else { 10 };
        let delay = Duration::from_millis(self.rng.below(2) * self.rng.between(50, 500));
        let least = delay.saturating_sub(CLOCK_ERROR);
        let (action, settlement) = match self.rng.below(10) {
            0..3 if is_wild => (SettleAction::Nack { delay: Some(delay) }, Settlement::Nack(least)),
            3 if is_wild => (SettleAction::Release, Settlement::Defer(Duration::ZERO)),
            4 if is_wild => (SettleAction::Defer { delay }, Settlement::Defer(least)),
            _ => (SettleAction::Ack, Settlement::Ack),
        };
        (self.rng.between(1, longest), action, Some(settlement))
    }

    fn draw_uses(&mut self, now: Instant, lease: Duration) -> Vec<PlannedUse> {
        let Behaviour { mix, until, .. } = self.behaviour.clone();
        let (is_wild, longest) = (now < until, lease.as_millis() as u64);
        let overruns = is_wild && mix.has(Verb::Overrun);
        let mut plan = Vec::new();
        if is_wild && self.rng.chance(200) {
            let duration = Duration::from_millis(self.rng.between(50, 2 * longest));
            plan.push((self.rng.between(1, 500), SettleAction::Extend { duration }, None));
        }
        let uses = if is_wild { [0, 2, 1, 1, 1, 1, 1, 1][self.rng.below(8) as usize] } else { 1 };
        for _ in 0..uses {
            let millis = match self.rng.below(10) {
                0..2 if overruns => self.rng.between(longest - 400, longest + 1500),
                0..3 if is_wild => self.rng.between(100, longest),
                _ => self.rng.between(1, 30),
            };
            let (action, settlement) = match is_wild && self.rng.chance(150) {
                true => (SettleAction::Ack, Settlement::LateAck),
                false => draw_settlement(&self.behaviour, &mut self.rng, now),
            };
            plan.push((millis, action, Some(settlement)));
        }
        plan
    }

    fn used(&mut self, now: Instant, request: u64, response: &Response) {
        let Some(open) = self.uses.get_mut(&request) else { return };
        let code = Code::from_number(response.code);
        open.is_unsure |= response.outcome == Reported::Unknown;
        if !matches!(code, None | Some(Code::LeaseLost | Code::MessageGone)) {
            return open.repeat(now + RETRY_PAUSE, false);
        }
        let Open { what, invoked, is_unsure, .. } =
            self.uses.remove(&request).expect("found above");
        let during = time_of(invoked)..time_of(now);
        let latest = self.calm(during.clone()) + REACTION_TIME;
        self.active_until = self.active_until.max(latest);
        let outcome = match (code, is_unsure) {
            (None, _) => Outcome::Done,
            // Nothing but an earlier copy can have ended the lease.
            (_, true) if self.sees_all() => Outcome::Done,
            (_, true) => Outcome::Unknown,
            (_, false) => Outcome::Failed,
        };
        let call = match (what.settlement, what.frame.action) {
            (Some(settlement), _) => Call::Settle(what.delivery, settlement),
            (None, SettleAction::Extend { duration }) => {
                let known = self.deadlines[&what.delivery];
                let end = self.latest_end(latest, duration, during.start);
                match outcome {
                    Outcome::Done => self.set_deadline(what.delivery, end),
                    Outcome::Unknown => self.set_deadline(what.delivery, known.max(end)),
                    Outcome::Failed => {}
                }
                Call::SetLease(what.delivery, during.start + duration - CLOCK_ERROR)
            }
            (None, _) => unreachable!("only an extension is no settlement"),
        };
        if code == Some(Code::MessageGone) {
            self.record(Call::Gone(what.delivery), what.leased..during.end, Outcome::Done);
        }
        let completed = if outcome == Outcome::Unknown { latest } else { during.end };
        self.record(call, during.start..completed, outcome);
    }
}
