//! Follows messages through a shard, for `swarmmq trace` and for latencies. Only the leader does.
//!
//! Whether a message is worth a trace may show only when a delivery fails. So the leader remembers
//! for all recent messages where they came from, and each lease remembers its message. Reasons that
//! consumers give are left out, because they may quote the content.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_admin::{
    history::{Body, DeletionCause, Trace, TraceDelivery, TraceReason, TraceStep},
    settings::HistorySettings,
};
use swarmmq_protocol::{
    envelope,
    id::{Address, GroupName, MessageId, NodeId, Offset, ShardId},
    time::{Instant, WallTime},
};
use swarmmq_queues::{
    fact::{End, Fact},
    lease::Cause,
    message::Excerpt,
    outcome::{Placed, PlacedRun},
    payload::Position,
    state::State,
};

use super::{
    Ticket,
    cache::{Cache, Fetched},
    deletions,
    delivery::{Delivery, LeaseTrace},
};
use crate::{latency::Latency, time::Now};

/// Runs of accepted messages that are remembered: 768 KiB.
const ARRIVALS_MAX: usize = 1 << 15;
/// Commits up to this time share a run.
const QUICK_MS: u32 = 10;
/// Steps per second and at once: requested, failed, sampled, slow. Others are only counted.
const LIMITS: [(u64, u64); 4] = [(2_000, 30_000), (2_000, 30_000), (1_000, 10_000), (20, 1_000)];

/// Why a message is traced whatever happens to it.
pub(crate) fn reason_to_trace(
    id: MessageId,
    is_requested: bool,
    settings: &HistorySettings,
) -> Option<TraceReason> {
    if is_requested {
        Some(TraceReason::Requested)
    } else {
        id.is_sampled(settings.trace_sample).then_some(TraceReason::Sampled)
    }
}

/// Whether a step that took `time` is slow.
pub(super) fn slow(time: Duration, settings: &HistorySettings) -> Option<TraceReason> {
    (time >= settings.trace_slow && !settings.trace_slow.is_zero()).then_some(TraceReason::Slow)
}

/// Failed deliveries to one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Failures {
    pub(crate) refused: u64,
    pub(crate) expired: u64,
    pub(crate) dead_lettered: u64,
}

impl Failures {
    pub(crate) fn add(&mut self, other: Self) {
        self.refused += other.refused;
        self.expired += other.expired;
        self.dead_lettered += other.dead_lettered;
    }
}

/// Consecutive messages from one gateway.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    first: u64,
    end: u64,
    gateway: NodeId,
    durable_within_ms: u32,
}

/// A message, and its lease if this leader has sent it or found it at a gateway.
type Traced = (Excerpt, Option<LeaseTrace>);

/// One step, and the message that makes it.
struct MessageStep<'a> {
    step: TraceStep,
    reason: TraceReason,
    address: &'a Address,
    group: Option<&'a GroupName>,
    message: Excerpt,
    id: Option<MessageId>,
    lease: Option<LeaseTrace>,
}

#[derive(Debug)]
pub(crate) struct Tracer {
    shard: ShardId,
    pub(super) settings: HistorySettings,
    /// Proposed publishes: ticket, gateway, and whether one of the messages is traced.
    proposed: VecDeque<(Ticket, NodeId, bool)>,
    arrivals: VecDeque<Arrival>,
    /// For each of [`LIMITS`]: when its steps so far are paid for (generic cell rate algorithm).
    paid_at: [Instant; 4],
    pub(crate) dropped: u64,
    pub(crate) deleted: u64,
    pub(crate) failures: BTreeMap<(Address, GroupName), Failures>,
    pub(super) events: Vec<Body>,
    /// Events without the id of their message, with place and length of its bytes.
    unnamed: Vec<(usize, Position, u32)>,
    /// From the log to the first delivery.
    pub(crate) deliver: Latency,
    /// From a delivery to its committed settlement.
    pub(crate) settle: Latency,
}

impl Tracer {
    pub(super) fn new(shard: ShardId) -> Self {
        Self {
            shard,
            settings: HistorySettings::default(),
            proposed: VecDeque::new(),
            arrivals: VecDeque::new(),
            paid_at: Default::default(),
            dropped: 0,
            deleted: 0,
            deliver: Latency::default(),
            settle: Latency::default(),
            failures: BTreeMap::new(),
            events: Vec::new(),
            unnamed: Vec::new(),
        }
    }

    pub(super) fn proposed(&mut self, ticket: Ticket, gateway: NodeId, has_traced: bool) {
        self.proposed.push_back((ticket, gateway, has_traced));
    }

    /// The events since the last call. A message that the previous leader delivered gets its id
    /// from `cache`: a trace is not worth a read from disk.
    pub(super) fn take_events(&mut self, cache: &Cache) -> Vec<Body> {
        while let Some((at, place, length)) = self.unnamed.pop() {
            if let Body::Trace { message } | Body::Sample { message } = &mut self.events[at]
                && let Fetched::Written(sealed) = cache.get(place, length)
            {
                message.id = envelope::identify(&sealed).map(|(id, _)| id);
            }
        }
        std::mem::take(&mut self.events)
    }

    pub(super) fn end_term(&mut self) {
        self.proposed.clear();
    }

    /// The publish with `ticket` was applied to `state`, with this result for its messages.
    pub(super) fn published(
        &mut self,
        now: Now,
        state: &State,
        ticket: Ticket,
        (messages, runs): (&[u8], &[PlacedRun]),
    ) {
        // Tickets before it were refused.
        let found =
            std::iter::from_fn(|| self.proposed.pop_front()).find(|(known, ..)| *known == ticket);
        let Some((_, gateway, has_traced)) = found else { return };
        let took = now.wall.since(state.time);
        for run in runs {
            if let Placed::New(Offset(first)) = run.placed {
                // Both times are cut to milliseconds.
                let durable_within_ms = (took.as_millis() as u32).saturating_add(1);
                self.arrived(
                    Arrival {
                        first,
                        end: first + u64::from(run.count),
                        gateway,
                        durable_within_ms,
                    },
                    has_traced,
                );
            }
        }
        let slow = slow(took, &self.settings);
        if !has_traced && slow.is_none() {
            return;
        }
        let mut rest = messages;
        for (placed, number) in
            runs.iter().flat_map(|run| (0..u64::from(run.count)).map(|n| (run.placed, n)))
        {
            let Ok((sealed, after)) = envelope::split_sealed(rest) else { return };
            rest = after;
            let (header, id) = (sealed.header(), sealed.header().message_id());
            if let Placed::New(first) = placed
                && let Some(reason) =
                    reason_to_trace(id, header.wants_trace(), &self.settings).or(slow)
                && let Ok(address) = &Address::parse_any(header.address())
                && let Some(message) = find(state, address, first.0 + number)
            {
                self.record(
                    now,
                    &MessageStep {
                        step: TraceStep::Durable,
                        reason,
                        address,
                        group: None,
                        message,
                        id: Some(id),
                        lease: None,
                    },
                );
            }
        }
    }

    fn arrived(&mut self, new: Arrival, is_exact: bool) {
        let continues = |last: &&mut Arrival| {
            (last.end, last.gateway) == (new.first, new.gateway)
                && last.durable_within_ms.max(new.durable_within_ms) <= QUICK_MS
        };
        if let Some(last) = self.arrivals.back_mut().filter(continues).filter(|_| !is_exact) {
            (last.end, last.durable_within_ms) =
                (new.end, last.durable_within_ms.max(new.durable_within_ms));
            return;
        }
        if self.arrivals.len() == ARRIVALS_MAX {
            self.arrivals.pop_front();
        }
        self.arrivals.push_back(new);
    }

    /// A message with a reason to be traced was leased.
    pub(super) fn delivered(
        &mut self,
        now: Now,
        state: &State,
        name: (&Address, &GroupName),
        lease: LeaseTrace,
    ) {
        let Some(message) = find(state, name.0, lease.offset) else { return };
        self.of_group(now, name, (message, Some(lease)), (TraceStep::Delivered, None));
    }

    /// Records what an entry with this index and stamp has deleted.
    pub(super) fn record_deletion(&mut self, fact: &Fact, entry: (u64, WallTime)) {
        if let Fact::Deleted(deletion) = fact
            && let Some(messages) = deletions::describe(deletion, self.shard)
        {
            self.deleted += messages.deleted;
            self.events.push(Body::Deleted { messages, entry });
        }
    }

    /// Records the steps of the messages in `fact`. `delivery` must not have followed it yet.
    pub(super) fn follow(&mut self, now: Now, delivery: &Delivery, fact: &Fact) {
        match fact {
            Fact::Ended { address, group, items } => {
                let lease_at = delivery.lease_traces(address, group);
                for (message, end) in items {
                    self.ended(now, (address, group), (*message, lease_at(message.offset)), *end);
                }
            }
            Fact::Redriven { address, letters } => {
                self.left_dead_letters(now, address, letters.iter().copied(), TraceStep::Redriven);
            }
            Fact::Deleted(it) if it.cause == DeletionCause::DeadLetterPurge => {
                let letters = it.queue.all().map(|(offset, letter)| Excerpt::of(offset, &letter));
                self.left_dead_letters(now, &it.queue.address, letters, TraceStep::Purged);
            }
            _ => {}
        }
    }

    #[inline]
    fn ended(&mut self, now: Now, name: (&Address, &GroupName), of: Traced, end: End) {
        let held = of.1.map(|lease| (now.monotonic.since(lease.since), lease.exemplar(now)));
        let step = match end {
            End::Acknowledged { .. } => TraceStep::Acknowledged,
            End::DeadLettered => TraceStep::DeadLettered,
            End::Returned { cause: Cause::Refused { .. }, .. } => TraceStep::Refused,
            End::Returned { cause: Cause::Released | Cause::Deferred { .. }, .. } => {
                TraceStep::Released
            }
            End::Returned { .. } => TraceStep::Expired,
        };
        let is_settled = !matches!(step, TraceStep::Released | TraceStep::Expired);
        if let Some((time, exemplar)) = held.filter(|_| is_settled) {
            self.settle.add(Some(name.0), time, exemplar);
        }
        if end == (End::Acknowledged { is_late: false }) {
            let slow = held.and_then(|(time, _)| slow(time, &self.settings));
            return self.of_group(now, name, of, (step, slow));
        }
        let is_last = matches!(end, End::Returned { is_last: true, .. });
        let failures = Failures {
            refused: (step == TraceStep::Refused).into(),
            expired: (step == TraceStep::Expired).into(),
            dead_lettered: (step == TraceStep::DeadLettered || is_last).into(),
        };
        if failures != Failures::default() {
            self.failures.entry((name.0.clone(), name.1.clone())).or_default().add(failures);
        }
        for step in [step].into_iter().chain(is_last.then_some(TraceStep::DeadLettered)) {
            self.of_group(now, name, of, (step, Some(TraceReason::Failed)));
        }
    }

    fn left_dead_letters(
        &mut self,
        now: Now,
        address: &Address,
        letters: impl Iterator<Item = Excerpt>,
        step: TraceStep,
    ) {
        for message in letters {
            let reason = TraceReason::Failed;
            self.record(
                now,
                &MessageStep { step, reason, address, group: None, message, id: None, lease: None },
            );
        }
    }

    /// Records a step if it, or its lease, has a reason.
    #[inline]
    fn of_group(
        &mut self,
        now: Now,
        (address, group): (&Address, &GroupName),
        (message, lease): Traced,
        (step, reason): (TraceStep, Option<TraceReason>),
    ) {
        if let Some(reason) = reason.into_iter().chain(lease.and_then(|lease| lease.reason)).min() {
            let id = lease.and_then(|lease| lease.id);
            self.record(
                now,
                &MessageStep { step, reason, address, group: Some(group), message, id, lease },
            );
        }
    }

    fn record(&mut self, now: Now, step: &MessageStep<'_>) {
        if !self.is_within_limit(now.monotonic, step.reason) {
            return self.dropped += 1;
        }
        let offset = step.message.accepted_as;
        let arrival =
            self.arrivals.get(self.arrivals.partition_point(|arrival| arrival.end <= offset.0));
        let arrival = arrival.filter(|arrival| arrival.first <= offset.0);
        let message = Trace {
            id: step.id,
            shard: self.shard,
            offset,
            address: step.address.to_string(),
            step: step.step,
            reason: step.reason,
            accepted_ms: step.message.published_at,
            gateway: arrival.map(|arrival| arrival.gateway),
            durable_within_ms: arrival.map(|arrival| arrival.durable_within_ms),
            group: step.group.map(GroupName::to_string).unwrap_or_default(),
            delivery: step.lease.map(|lease| TraceDelivery {
                consumer: lease.consumer,
                gateway: lease.gateway,
                attempt: lease.attempt.0,
                is_reclaimed: lease.reason == Some(TraceReason::Failover),
                held_ms: now.monotonic.since(lease.since).as_millis() as u64,
            }),
        };
        if step.id.is_none() {
            self.unnamed.push((self.events.len(), step.message.place, step.message.length));
        }
        self.events.push(if step.reason < TraceReason::Sampled {
            Body::Trace { message }
        } else {
            Body::Sample { message }
        });
    }

    fn is_within_limit(&mut self, now: Instant, reason: TraceReason) -> bool {
        let limit = match reason {
            TraceReason::Requested => 0,
            TraceReason::Failed | TraceReason::Failover => 1,
            TraceReason::Sampled => 2,
            TraceReason::Slow => 3,
        };
        let ((per_second, at_once), paid_at) = (LIMITS[limit], &mut self.paid_at[limit]);
        let is_within = paid_at.since(now).as_secs() < at_once / per_second;
        if is_within {
            *paid_at = now.max(*paid_at) + Duration::from_nanos(1_000_000_000 / per_second);
        }
        is_within
    }
}

fn find(state: &State, address: &Address, offset: u64) -> Option<Excerpt> {
    state.queues.get(address)?.stored(offset).map(|message| Excerpt::of(offset, &message))
}
