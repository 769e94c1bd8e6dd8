//! Measurements of a node in intervals of 0.5 s, 10 s, a minute and an hour.
//!
//! The shortest ones stay in a ring and are recorded only around an incident. The others are merged
//! as they come, so a journal compacts by deleting the shorter ones.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_admin::history::{Body, GroupMeasurement, Measurement};
use swarmmq_protocol::{
    id::{Address, GroupName},
    time::{Instant, WallTime},
};
use swarmmq_replica::shard::traces::Failures;

use crate::context::Context;

/// Length in milliseconds, and event, of each interval that is always recorded.
type Interval = (u64, fn(Measurement) -> Body);
const INTERVALS: [Interval; 3] = [
    (10_000, |measured| Body::Measurement { measured }),
    (60_000, |measured| Body::Minute { measured }),
    (3_600_000, |measured| Body::Hour { measured }),
];
/// Details before an incident: 20 s.
const RING_MAX: usize = 40;
/// Intervals that the dashboard shows as the present: 3 s.
const RECENT_MAX: usize = 6;
/// Time after an incident for which details are recorded.
const DETAILS_AFTER: Duration = Duration::from_secs(10);
/// A delay of the event loop or of a sync is an event from this length on.
const STALL_US: u64 = 500_000;
/// Least pause between two events about failed deliveries.
const FAILURES_PAUSE: Duration = Duration::from_secs(10);
/// Groups that are examined for one measurement.
const GROUPS_EXAMINED_MAX: usize = 10_000;

/// A measurement whose counts are totals since the start of the process.
#[derive(Debug, Default)]
pub(crate) struct ProcessTotals(pub(crate) Measurement);

#[derive(Debug)]
pub(super) struct Measurements {
    previous: (Instant, ProcessTotals),
    ring: VecDeque<(Instant, Measurement)>,
    details_until: Instant,
    /// The latest ones, for the dashboard.
    recent: VecDeque<Measurement>,
    /// For each of [`INTERVALS`]: its number since 1970, and what it has so far.
    open: [(Option<u64>, Measurement); 3],
    next_failures: Instant,
}

impl Measurements {
    pub(super) fn new(now: Instant) -> Self {
        let previous = (now, ProcessTotals::default());
        Self {
            previous,
            ring: VecDeque::new(),
            details_until: now,
            recent: VecDeque::new(),
            open: Default::default(),
            next_failures: now,
        }
    }

    /// Returns the events that follow from a reading.
    pub(super) fn add(
        &mut self,
        cx: &mut Context,
        time: WallTime,
        reading: ProcessTotals,
    ) -> Vec<Body> {
        let now = cx.now.monotonic;
        let mut measured = self.since_previous(now, reading);
        let mut events = if now >= self.next_failures { self.failures(cx) } else { Vec::new() };
        for (is_disk, us) in [(false, measured.lag_us), (true, measured.fsync_us)] {
            // A process that does not run notices the end of a sync late.
            let own_us = if is_disk { us.saturating_sub(measured.lag_us) } else { us };
            events.extend(
                (own_us >= STALL_US).then_some(Body::Stall { is_disk, duration_ms: us / 1_000 }),
            );
        }
        self.recent.truncate(RECENT_MAX - 1);
        self.recent.push_front(measured.clone());
        if now < self.details_until {
            events.push(Body::Detail { measured: measured.clone() });
        } else {
            self.ring.drain(..self.ring.len().saturating_sub(RING_MAX - 1));
            self.ring.push_back((now, measured.clone()));
        }
        if self.open[0].0 != Some(time.0 / INTERVALS[0].0) {
            add_groups(cx, &mut measured);
        }
        for ((length_ms, event), (number, open)) in INTERVALS.into_iter().zip(&mut self.open) {
            open.merge(&measured);
            if number.replace(time.0 / length_ms).is_some_and(|before| before != time.0 / length_ms)
            {
                events.push(event(std::mem::take(open)));
            }
        }
        events
    }

    fn since_previous(&mut self, now: Instant, reading: ProcessTotals) -> Measurement {
        let mut new = reading.0.clone();
        let (since, ProcessTotals(old)) = std::mem::replace(&mut self.previous, (now, reading));
        for link in &mut new.links {
            link.bytes -= old.links.iter().find(|old| old.peer == link.peer).unwrap_or(link).bytes;
        }
        Measurement {
            interval_ms: now.since(since).as_millis() as u64,
            confirmed: new.confirmed - old.confirmed,
            refused: new.refused - old.refused,
            delivered: new.delivered - old.delivered,
            settled: new.settled - old.settled,
            traces_dropped: new.traces_dropped.saturating_sub(old.traces_dropped),
            processor_ms: new.processor_ms.saturating_sub(old.processor_ms),
            confirm: new.confirm.since(&old.confirm),
            deliver: new.deliver.since(&old.deliver),
            settle: new.settle.since(&old.settle),
            ..new
        }
    }

    /// One event for each group with failed deliveries.
    pub(super) fn failures(&mut self, cx: &mut Context) -> Vec<Body> {
        let mut all: BTreeMap<(Address, GroupName), Failures> = BTreeMap::new();
        for index in cx.shards.indices() {
            for (name, failures) in std::mem::take(&mut cx.shards.quiet_mut(index).tracer.failures)
            {
                all.entry(name).or_default().add(failures);
                self.next_failures = cx.now.monotonic + FAILURES_PAUSE;
            }
        }
        let event = |((address, group), failures): ((Address, GroupName), Failures)| {
            let Failures { refused, expired, dead_lettered } = failures;
            Body::Returned {
                address: address.to_string(),
                group: group.to_string(),
                refused,
                expired,
                dead_lettered,
            }
        };
        all.into_iter().map(event).collect()
    }

    /// Something went wrong: returns the ring, and records the details of the next seconds.
    pub(super) fn take_details(&mut self, now: Instant) -> VecDeque<(Instant, Measurement)> {
        self.details_until = now + DETAILS_AFTER;
        std::mem::take(&mut self.ring)
    }

    pub(super) fn recent(&self) -> Measurement {
        let mut all = Measurement::default();
        self.recent.iter().for_each(|one| all.merge(one));
        all
    }

    /// Ends all intervals early.
    pub(super) fn finish(&mut self) -> Vec<Body> {
        let open = INTERVALS.into_iter().zip(std::mem::take(&mut self.open));
        open.filter(|(_, (_, open))| open.interval_ms > 0)
            .map(|((_, event), (_, open))| event(open))
            .collect()
    }
}

/// Adds the groups that are furthest behind, and by more than a second.
fn add_groups(cx: &Context, measured: &mut Measurement) {
    let led = cx.shards.iter().filter(|shard| shard.is_serving());
    let queues =
        led.flat_map(|shard| shard.data().queues.active().map(move |queue| (shard, queue)));
    let queues = queues.filter(|(_, queue)| !queue.messages.is_empty());
    let groups = queues
        .flat_map(|(shard, queue)| queue.groups.iter().map(move |group| (shard, queue, group)));
    for (shard, queue, (name, group)) in groups.take(GROUPS_EXAMINED_MAX) {
        let Some(oldest) = queue.oldest_wanted(group) else { continue };
        let lag_ms = cx.now.wall.since(oldest.published_at).as_millis() as u64;
        if lag_ms
            > measured.groups.get(Measurement::GROUPS_MAX - 1).map_or(1_000, |least| least.lag_ms)
        {
            let (address, consumers) =
                (queue.address.to_string(), shard.consumers(&queue.address, name));
            measured.add_group(GroupMeasurement {
                address,
                group: name.to_string(),
                lag_ms,
                consumers,
            });
        }
    }
}
