//! Gives each event its sequence, its vector clock and its hybrid time, and collects events into
//! batches.

use std::time::Duration;

use swarmmq_admin::history::{Body, Event, EventId, HybridTime, Origin, Space, VectorClock};
use swarmmq_protocol::{
    split_mix::mix,
    time::{Instant, WallTime},
};
use swarmmq_queues::bug::{Bug, Bugs};
use swarmmq_replica::{journal::EventBatch, time::Now};

use crate::{clocks::ClockReading, messages::io::Config};

/// Hybrid time stays at most this far ahead of the agreed time. Otherwise one wrong clock would
/// spoil the times of all nodes for good. The vector clocks keep the order in that case.
const AHEAD_MAX: Duration = Duration::from_secs(2);
/// How long the first events of a process wait for the agreed time.
const CLOCK_WAIT: Duration = Duration::from_secs(1);
const BATCH_EVENTS_MAX: usize = 128;

/// How long an event waits for others to share its batch.
fn linger(space: Space) -> Duration {
    Duration::from_millis(match space {
        Space::Changes | Space::Incidents | Space::Hours | Space::Minutes | Space::Seconds => 0,
        Space::Flows | Space::LongFlows => 0,
        Space::Views | Space::Clients | Space::Traces => 100,
        Space::Details | Space::Routing | Space::Samples => 800,
    })
}

pub(super) fn disk_of(incarnation: u64) -> u32 {
    mix(incarnation) as u32
}

#[derive(Debug, Default)]
struct OpenStream {
    /// Number of the first open event.
    first: u64,
    events: Vec<Event>,
    due: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Recorder {
    latest: EventId,
    /// Events of other disks.
    seen: VectorClock,
    /// Latest time that was given out or received.
    time: HybridTime,
    clock: ClockReading,
    /// Until then, events wait for the agreed time.
    waits_until: Option<Instant>,
    streams: [OpenStream; Space::ALL.len()],
    due: Option<Instant>,
    bugs: Bugs,
}

impl Recorder {
    pub(super) fn new(config: &Config, now: Now) -> Self {
        let nonce = mix(now.wall.0) as u16;
        let process = Origin {
            node: config.node,
            disk: disk_of(config.incarnation),
            boot: config.boot,
            nonce,
        };
        Self {
            latest: EventId { process, sequence: 0 },
            seen: VectorClock::default(),
            time: HybridTime::default(),
            clock: ClockReading {
                own_ms: now.wall.0 as i64 - (now.monotonic.0 / 1_000_000) as i64,
                agreed_ms: None,
            },
            waits_until: Some(now.monotonic + CLOCK_WAIT),
            streams: Default::default(),
            due: None,
            bugs: config.bugs,
        }
    }

    pub(super) fn latest(&self) -> EventId {
        self.latest
    }

    pub(super) fn clock(&self) -> ClockReading {
        self.clock
    }

    /// Returns whether the time jumped.
    pub(super) fn set_clock(&mut self, clock: ClockReading) -> bool {
        let jump_ms =
            clock.used_ms().saturating_sub(std::mem::replace(&mut self.clock, clock).used_ms());
        if self.waits_until.take_if(|_| clock.agreed_ms.is_some()).is_some() {
            let shift = |time: &mut HybridTime| {
                time.0 = time.0.saturating_add_signed(jump_ms.saturating_mul(1_000))
            };
            shift(&mut self.time);
            for event in self.streams.iter_mut().flat_map(|stream| &mut stream.events) {
                shift(&mut event.time);
                event.clock_ahead_ms = event.clock_ahead_ms.saturating_sub(jump_ms);
            }
        }
        Duration::from_millis(jump_ms.unsigned_abs()) > AHEAD_MAX
    }

    fn physical(&self, at: Instant) -> WallTime {
        WallTime((at.0 / 1_000_000).saturating_add_signed(self.clock.used_ms()))
    }

    fn is_plausible(&self, now: Instant, time: HybridTime) -> bool {
        time.wall().since(self.physical(now)) <= AHEAD_MAX
    }

    /// The time of an event that happens now.
    pub(super) fn time(&self, now: Instant) -> HybridTime {
        let physical = HybridTime::at(self.physical(now));
        if self.is_plausible(now, self.time) {
            physical.max(HybridTime(self.time.0.saturating_add(1)))
        } else {
            physical
        }
    }

    pub(super) fn record(&mut self, now: Instant, body: Body) {
        self.time = self.time(now);
        self.push(now, self.time, body);
    }

    /// Records a measurement that was taken earlier.
    pub(super) fn record_past(&mut self, now: Instant, at: Instant, body: Body) {
        self.push(now, HybridTime::at(self.physical(at)), body);
    }

    fn push(&mut self, now: Instant, time: HybridTime, body: Body) {
        let space = body.kind().space();
        self.latest.sequence += 1;
        let clock_ahead_ms = self.clock.own_ms.saturating_sub(self.clock.used_ms());
        let stream = &mut self.streams[space as usize];
        stream.events.push(Event {
            id: self.latest,
            seen: self.seen.clone(),
            time,
            clock_ahead_ms,
            body,
        });
        let due = *stream.due.get_or_insert(now + linger(space));
        self.due = Some(self.due.map_or(due, |other| other.min(due)));
    }

    /// What another node needs to put its events after those of this one.
    pub(super) fn clocks(&self) -> (VectorClock, HybridTime) {
        let ahead = u64::from(self.bugs.has(Bug::AnnounceUnrecordedEvent));
        let latest = EventId { sequence: self.latest.sequence + ahead, ..self.latest };
        (
            self.seen.with([latest]),
            if self.waits_until.is_none() { self.time } else { HybridTime(0) },
        )
    }

    pub(super) fn merge(&mut self, now: Instant, clock: &VectorClock, time: HybridTime) {
        let others = clock.entries().iter().filter(|id| id.writer() != self.latest.writer());
        self.seen = self.seen.with(others.copied());
        if self.waits_until.is_none() && self.is_plausible(now, time) {
            self.time = self.time.max(time);
        }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| due <= now) && self.waits_until.is_none_or(|until| until <= now)
    }

    /// Turns the events that have waited long enough, or all, into batches. Rare events come first.
    pub(super) fn seal(&mut self, now: Instant, all: bool) -> Vec<EventBatch> {
        self.waits_until = None;
        let mut batches = Vec::new();
        for stream in &mut self.streams {
            if stream.due.take_if(|due| all || *due <= now).is_some() {
                for events in std::mem::take(&mut stream.events).chunks(BATCH_EVENTS_MAX) {
                    batches.push(EventBatch::new(stream.first, events));
                    stream.first += events.len() as u64;
                }
            }
        }
        self.due = self.streams.iter().filter_map(|stream| stream.due).min();
        batches
    }
}
