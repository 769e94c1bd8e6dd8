//! Follows messages through a shard, for `swarmmq trace` and for latencies. Only the leader does.
//!
//! Whether a message is worth a trace may show only when a delivery fails. So the leader remembers
//! where recent messages came from, for as long as they are stored. Reasons that consumers give are
//! left out, because they may quote the content.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_admin::{
    history::{Body, DeletionCause, Trace, TraceDelivery, TraceReason, TraceStep},
    settings::HistorySettings,
};
use swarmmq_protocol::{
    envelope::{Batch, Row},
    id::{Address, GroupName, NodeId, Offset, ShardId},
    range_map::{Key, RangeMap, count_of},
    time::{Instant, WallTime},
};

use swarmmq_queues::{
    fact::{End, Fact},
    lease::Cause,
    message::Excerpt,
    outcome::{Placed, PlacedRun},
    state::State,
};

use super::{
    Ticket, deletions,
    delivery::{Delivery, LeaseTrace},
};
use crate::{figures::Counts, latency::Latency, time::Now};

/// Most runs of stored messages that are remembered: 768 KiB.
const ARRIVALS_MAX: usize = 1 << 15;
/// Commits up to this time share a run.
const QUICK_MS: u32 = 10;
/// Steps per second and at once: requested, failed, sampled, slow. Others are only counted.
const LIMITS: [(u64, u64); 4] = [(2_000, 30_000), (2_000, 30_000), (1_000, 10_000), (20, 1_000)];

/// Whether a step that took `time` is slow.
pub(super) fn slow(time: Duration, settings: &HistorySettings) -> Option<TraceReason> {
    (time >= settings.trace_slow && !settings.trace_slow.is_zero()).then_some(TraceReason::Slow)
}

/// Failed deliveries to one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Failures {
    /// Deliveries that a consumer has refused.
    pub refused: u64,
    /// Deliveries whose lease has run out.
    pub expired: u64,
    /// Messages that have become dead letters.
    pub dead_lettered: u64,
}

impl Failures {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: Self) {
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

/// Messages, and their lease if this leader has sent them or found them at a gateway.
type Traced = (Excerpt, Option<LeaseTrace>);

/// One step, and the message that makes it.
struct MessageStep<'a> {
    step: TraceStep,
    reason: TraceReason,
    address: &'a Address,
    group: Option<&'a GroupName>,
    message: Excerpt,
    lease: Option<LeaseTrace>,
}

/// Records the steps of traced messages, and counts what happens to all messages of a shard.
#[derive(Debug)]
pub struct Tracer {
    shard: ShardId,
    pub(super) settings: HistorySettings,
    /// Proposed publishes: ticket and gateway.
    proposed: VecDeque<(Ticket, NodeId)>,
    arrivals: VecDeque<Arrival>,
    /// For each of [`LIMITS`]: when its steps so far are paid for (generic cell rate algorithm).
    paid_at: [Instant; 4],
    /// Steps that were left out because of the limits on their rate.
    pub dropped: u64,
    /// Messages and dead letters that a command or the expiry of a group has deleted.
    pub deleted: u64,
    /// By group, since the node has last taken them.
    pub failures: BTreeMap<(Address, GroupName), Failures>,
    pub(super) events: Vec<Body>,
    /// From the log to the first delivery.
    pub deliver: Latency,
    /// From a delivery to its committed settlement.
    pub settle: Latency,
    /// For the table of what users feel, since the last report.
    pub counts: Counts,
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
            counts: Counts::default(),
            failures: BTreeMap::new(),
            events: Vec::new(),
        }
    }

    pub(super) fn proposed(&mut self, ticket: Ticket, gateway: NodeId) {
        self.proposed.push_back((ticket, gateway));
    }

    /// Why the messages of `batch` are traced, by their numbers from `first` on. `of_all`: a reason
    /// that all have. It gives way to a stronger one. Usually the result is empty.
    pub(super) fn reasons(
        &self,
        batch: &Batch,
        first: u64,
        of_all: Option<TraceReason>,
    ) -> RangeMap<u64, TraceReason> {
        let mut reasons = RangeMap::default();
        of_all.inspect(|reason| _ = reasons.insert(first.span(batch.count().into()), *reason));
        for (at, row) in batch.traced(self.settings.trace_sample) {
            let is_requested = row.is_some_and(Row::wants_trace);
            let own = if is_requested { TraceReason::Requested } else { TraceReason::Sampled };
            reasons.insert((first + u64::from(at)).span(1), of_all.map_or(own, |it| it.min(own)));
        }
        reasons
    }

    pub(super) fn end_term(&mut self) {
        self.proposed.clear();
    }

    /// The publish with `ticket` was applied at `time`, with this result for its messages.
    pub(super) fn published(
        &mut self,
        (now, time): (Now, WallTime),
        ticket: Ticket,
        batch: &Batch,
        runs: &[PlacedRun],
    ) {
        // Tickets before it were refused.
        let found =
            std::iter::from_fn(|| self.proposed.pop_front()).find(|(known, _)| *known == ticket);
        let Some((_, gateway)) = found else { return };
        let took = now.wall.since(time);
        // Both times are cut to milliseconds.
        let durable_within_ms = (took.as_millis() as u32).saturating_add(1);
        let reasons = self.reasons(batch, 0, slow(took, &self.settings));
        let is_exact = reasons.ranges().any(|(_, reason)| *reason != TraceReason::Slow);
        let mut positions = 0_u64..0;
        for run in runs {
            positions = positions.end.span(run.count.into());
            let Placed::New(accepted_as @ Offset(first)) = run.placed else { continue };
            let (count, id) = (run.count.into(), batch.id().plus(positions.start));
            self.arrived(
                Arrival { first, end: first + count, gateway, durable_within_ms },
                is_exact,
            );
            let all = Excerpt { offset: first, count, accepted_as, id, published_at: time };
            for (part, &reason) in reasons.within(positions.clone()) {
                let message =
                    all.part((first + part.start - positions.start).span(count_of(&part)));
                let (step, address) = (TraceStep::Durable, &batch.lane().address);
                self.record(
                    now,
                    &MessageStep { step, reason, address, group: None, message, lease: None },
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

    /// Forgets the arrivals that lie between the oldest and the newest message of no queue. Cost:
    /// O(active queues + arrivals).
    pub(super) fn forget_departed(&mut self, state: &State) {
        if self.arrivals.is_empty() {
            return;
        }
        let indexes = state.queues.active().flat_map(|queue| [&queue.messages, &queue.delayed]);
        // A message that was delayed or has failed has a later offset than it arrived with.
        let mut spans = Vec::from_iter(
            indexes.filter_map(|it| Some((it.first()?.1.accepted_as.0, it.last_offset()?))),
        );
        spans.sort_unstable();
        let mut spans = spans.into_iter().peekable();
        self.arrivals.retain(|arrival| {
            while spans.next_if(|(_, last)| *last < arrival.first).is_some() {}
            spans.peek().is_some_and(|(first, _)| *first < arrival.end)
        });
        self.arrivals.shrink_to(2 * self.arrivals.len());
    }

    /// Number of the runs of messages whose gateway is still known.
    #[cfg(feature = "test-hooks")]
    pub fn arrival_count(&self) -> usize {
        self.arrivals.len()
    }

    /// Messages with a reason to be traced were leased.
    pub(super) fn delivered(
        &mut self,
        now: Now,
        name: (&Address, &GroupName),
        messages: Excerpt,
        lease: LeaseTrace,
    ) {
        self.of_group(now, name, (messages, Some(lease)), (TraceStep::Delivered, None));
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
                for (messages, end) in items {
                    let mut offsets = messages.offsets();
                    while !offsets.is_empty() {
                        let (next, lease) = lease_at(offsets.clone());
                        let part = messages.part(std::mem::replace(&mut offsets.start, next)..next);
                        self.ended(now, (address, group), (part, lease), *end);
                    }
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
        // Only a message whose trace is certainly recorded is an exemplar. Those of slow ones are
        // few.
        let is_exemplar =
            |lease: LeaseTrace| lease.reason.is_some_and(|it| it != TraceReason::Slow);
        let exemplar = of.1.is_some_and(is_exemplar).then_some((of.0.id, now.wall));
        let held = of.1.map(|lease| now.monotonic.since(lease.since));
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
        if let Some(time) = held.filter(|_| is_settled) {
            self.settle.add(Some(name.0), time, of.0.count, exemplar);
        }
        if end == (End::Acknowledged { is_late: false }) {
            let slow = held.and_then(|time| slow(time, &self.settings));
            return self.of_group(now, name, of, (step, slow));
        }
        let is_last = matches!(end, End::Returned { is_last: true, .. });
        if matches!(end, End::Returned { cause: Cause::Expired | Cause::Overdue { .. }, .. }) {
            self.counts.count(name.0, |it| {
                it.expired += of.0.count;
                it.dead_letters += of.0.count * u64::from(is_last);
            });
        }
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
                &MessageStep { step, reason, address, group: None, message, lease: None },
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
            self.record(
                now,
                &MessageStep { step, reason, address, group: Some(group), message, lease },
            );
        }
    }

    /// Records a step for each of its messages, as far as the limits allow.
    fn record(&mut self, now: Now, step: &MessageStep<'_>) {
        for offset in step.message.offsets() {
            if !self.is_within_limit(now.monotonic, step.reason) {
                return self.dropped += step.message.offsets().end - offset;
            }
            self.record_single(now, &MessageStep { message: step.message.single(offset), ..*step });
        }
    }

    fn record_single(&mut self, now: Now, step: &MessageStep<'_>) {
        let offset = step.message.accepted_as;
        let arrival =
            self.arrivals.get(self.arrivals.partition_point(|arrival| arrival.end <= offset.0));
        let arrival = arrival.filter(|arrival| arrival.first <= offset.0);
        let message = Trace {
            id: Some(step.message.id),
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
