//! Load of this node, as it measures it itself: how late its event loop runs, how long its disk
//! takes, and how many requests fail.

use std::time::Duration;

use swarmmq_admin::histogram::Histogram;
use swarmmq_overlay::{
    membership::signed_reports::Load, routing::link_measurements::PROBE_INTERVAL, smoothing::Peak,
};
use swarmmq_protocol::time::Instant;

use crate::leader::ResponseCounts;

/// Time without writes after which older disk measurements are gradually forgotten, because only
/// new writes can show the current latency. Also applies to requests and their failure rate.
const IDLE: Duration = Duration::from_secs(5);

/// Load of this node, as it measures it itself.
#[derive(Debug, Default)]
pub(crate) struct OwnLoad {
    /// When the event loop should have run next.
    planned: Option<Instant>,
    /// Largest delay of the event loop since the last sample.
    lag: Duration,
    lags: Peak,
    syncs: Peak,
    /// Longest sync in each of the last three samples that had one, the latest first.
    sampled_syncs: [Duration; 3],
    /// Longest sync since the last sample.
    longest_sync: Option<Duration>,
    /// Set while nothing is written. The peak cannot fall then, so one burst of slow syncs would
    /// count in sample after sample. Only what several samples have measured is reported.
    idle_limit_us: Option<u32>,
    /// Since when a batch is being written.
    writing_since: Option<Instant>,
    synced_at: Option<Instant>,
    /// Responses since the last sample.
    responses: ResponseCounts,
    responded_at: Option<Instant>,
    /// Failures in 1,000 responses.
    errors: Peak,
    next_sample: Option<Instant>,
    /// Longest sync and longest delay of the event loop since [`OwnLoad::take_peaks`].
    peaks: (Duration, Duration),
    /// The largest delay of the event loop in each sample.
    pub(crate) lag_histogram: Histogram,
}

impl OwnLoad {
    /// Longest sync and longest delay of the event loop since the last call.
    pub(crate) fn take_peaks(&mut self) -> (Duration, Duration) {
        std::mem::take(&mut self.peaks)
    }

    /// The load that other nodes are told.
    ///
    /// * `queued`: requests that wait for a shard.
    pub(crate) fn report(&self, queued: usize, is_draining: bool) -> Load {
        let us = |peak: &Peak| peak.value().unwrap_or(0).min(u64::from(u32::MAX)) as u32;
        Load {
            lag_us: us(&self.lags),
            fsync_us: us(&self.syncs).min(self.idle_limit_us.unwrap_or(u32::MAX)),
            queued: queued as u32,
            errors_permille: self.errors.value().unwrap_or(0) as u16,
            is_draining,
        }
    }

    /// Records that a batch was handed to the disk.
    pub(crate) fn writes(&mut self, now: Instant) {
        self.writing_since = Some(now);
    }

    /// For how long the disk has been writing its current batch. Zero without one.
    pub(crate) fn writing_for(&self, now: Instant) -> Duration {
        self.writing_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Records that the batch is durable.
    pub(crate) fn synced(&mut self, now: Instant) {
        if let Some(since) = self.writing_since.take() {
            self.peaks.0 = self.peaks.0.max(now.since(since));
            self.longest_sync = self.longest_sync.max(Some(now.since(since)));
            self.syncs.add(now.since(since).as_micros() as u64);
        }
        self.synced_at = Some(now);
    }

    /// Clears the disk measurements after the log has stopped, because a lost disk is not a slow
    /// one.
    pub(crate) fn lost_disk(&mut self) {
        self.writing_since = None;
        self.syncs = Peak::default();
    }

    /// Records when the event loop should run next if nothing else happens.
    pub(crate) fn plan(&mut self, at: Option<Instant>) {
        self.planned = at;
    }

    /// Records the start of an event loop iteration.
    ///
    /// * `answers`: responses of shards led here since the last iteration.
    pub(crate) fn tick(&mut self, now: Instant, responses: ResponseCounts) {
        self.responses.all += responses.all;
        self.responses.failures += responses.failures;
        let late = self.planned.take().map_or(Duration::ZERO, |planned| now.since(planned));
        self.lag = self.lag.max(late);
        self.peaks.1 = self.peaks.1.max(late);
        if self.next_sample.is_none_or(|at| at <= now) {
            self.next_sample = Some(now + PROBE_INTERVAL);
            self.lag_histogram.add(self.lag, 1);
            self.lags.add(std::mem::take(&mut self.lag).as_micros() as u64);
            self.sample_disk(now);
            self.sample_responses(now);
        }
    }

    fn sample_responses(&mut self, now: Instant) {
        let ResponseCounts { all, failures } = std::mem::take(&mut self.responses);
        if all > 0 {
            self.responded_at = Some(now);
            self.errors.add(u64::from(failures) * 1_000 / u64::from(all));
        } else if self.responded_at.is_some_and(|at| now.since(at) >= IDLE) {
            self.errors.add(0);
        }
    }

    /// Counts the time of an unfinished write as a lower bound, because a stalled disk reports
    /// nothing.
    fn sample_disk(&mut self, now: Instant) {
        let measured =
            self.longest_sync.take().max(self.writing_since.map(|since| now.since(since)));
        if let Some(time) = measured {
            self.sampled_syncs = [time, self.sampled_syncs[0], self.sampled_syncs[1]];
        }
        let shortest = self.sampled_syncs.into_iter().min().filter(|_| measured.is_none());
        self.idle_limit_us = shortest.and_then(|time| time.as_micros().try_into().ok());
        match (self.writing_since, self.synced_at) {
            (Some(since), _) if now.since(since) >= PROBE_INTERVAL => {
                self.syncs.add(now.since(since).as_micros() as u64);
            }
            (None, Some(at)) if now.since(at) >= IDLE => self.syncs.add(0),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant(1_000_000_000 + millis * 1_000_000)
    }

    /// Runs an iteration every 50 ms, each on time.
    fn run(own_load: &mut OwnLoad, millis: std::ops::Range<u64>) {
        for now in millis.step_by(50) {
            own_load.tick(at(now), ResponseCounts::default());
            own_load.plan(Some(at(now + 50)));
        }
    }

    fn disk_ms(own_load: &OwnLoad) -> u64 {
        own_load.syncs.value().unwrap_or(0) / 1_000
    }

    #[test]
    fn a_stalled_disk_counts_as_slow_before_its_write_rerun() {
        let mut own_load = OwnLoad::default();
        for sync in 0..10 {
            own_load.writes(at(sync * 10));
            own_load.synced(at(sync * 10 + 1));
        }
        own_load.writes(at(100));
        run(&mut own_load, 100..2_000);
        assert!(disk_ms(&own_load) >= 1_000, "{}", disk_ms(&own_load));
        own_load.lost_disk();
        run(&mut own_load, 2_000..4_000);
        assert_eq!(disk_ms(&own_load), 0, "a log that has stopped is not slow");
    }

    #[test]
    fn old_disk_latency_is_forgotten_after_five_seconds_without_writes() {
        let mut own_load = OwnLoad::default();
        for sync in 0..5 {
            own_load.writes(at(sync * 300));
            own_load.synced(at(sync * 300 + 300));
        }
        run(&mut own_load, 1_500..6_400);
        assert_eq!(disk_ms(&own_load), 300);
        run(&mut own_load, 6_400..20_000);
        assert_eq!(disk_ms(&own_load), 0);
    }

    #[test]
    fn one_burst_of_slow_syncs_is_not_reported_while_the_disk_is_idle_but_three_are() {
        let mut own_load = OwnLoad::default();
        let reported = [0, 1_000, 2_000].map(|start| {
            for sync in [start, start + 40] {
                own_load.writes(at(sync));
                own_load.synced(at(sync + 40));
            }
            run(&mut own_load, start + 100..start + 600);
            own_load.report(0, false).fsync_us
        });
        assert_eq!(reported, [0, 0, 40_000]);
    }

    #[test]
    fn a_single_burst_of_failures_is_ignored_and_repeated_failures_count() {
        let mut own_load = OwnLoad::default();
        let respond = |own_load: &mut OwnLoad, good: u32, bad: u32, at_ms: u64| {
            own_load.tick(at(at_ms), ResponseCounts { all: good + bad, failures: bad });
            run(own_load, at_ms..at_ms + 200);
        };
        (0..5).for_each(|n| respond(&mut own_load, 10, 0, n * 200));
        respond(&mut own_load, 0, 50, 1_000);
        respond(&mut own_load, 10, 0, 1_200);
        assert_eq!(own_load.errors.value(), Some(0), "a lead that was lost");
        (7..12).for_each(|n| respond(&mut own_load, 9, 1, n * 200));
        assert_eq!(own_load.errors.value(), Some(100));
        run(&mut own_load, 2_400..20_000);
        assert_eq!(own_load.errors.value(), Some(0), "the errors are too old to count");
    }

    #[test]
    fn one_late_iteration_is_ignored_and_two_count() {
        let mut own_load = OwnLoad::default();
        run(&mut own_load, 0..1_000);
        run(&mut own_load, 6_000..7_000);
        assert_eq!(own_load.lags.value(), Some(0));
        run(&mut own_load, 7_300..7_350);
        run(&mut own_load, 7_700..7_750);
        assert!(own_load.lags.value().is_some_and(|us| us >= 250_000), "{:?}", own_load.lags);
    }
}
