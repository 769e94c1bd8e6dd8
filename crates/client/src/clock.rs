//! Time for the driver: converts between the runtime's clock and that of the sessions.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};
use swarmmq_protocol::time::{Instant, WallTime};

/// Start of the sessions' clock. Above zero, so that instants before the start exist.
const START: Instant = Instant::from_millis(1000);
/// Stands for "never". Longer durations, which a clock may not be able to represent, are cut to
/// this.
const FAR: Duration = Duration::from_hours(30 * 365 * 24);
/// A smaller difference between two clocks is no sleep of the machine.
const SLEEP_MIN: Duration = Duration::from_millis(10);

/// `duration` from now, at most thirty years.
pub(crate) fn after(duration: Duration) -> tokio::time::Instant {
    let now = tokio::time::Instant::now();
    now.checked_add(duration.min(FAR)).unwrap_or(now)
}

/// This machine's wall clock, for display. [`Clock::wall`] is for timestamps that the cluster
/// compares.
pub(crate) fn wall() -> WallTime {
    WallTime(
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64),
    )
}

/// The clock of a driver, shared by its modules.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    started: tokio::time::Instant,
    /// A node's wall clock, and when it was received.
    welcomed: Option<(WallTime, Instant)>,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { started: tokio::time::Instant::now(), welcomed: None }
    }

    /// The current time on the sessions' clock.
    pub(crate) fn now(self) -> Instant {
        START + self.started.elapsed()
    }

    /// Stores the wall clock that a node reported.
    pub(crate) fn welcomed(&mut self, server_time: WallTime) {
        self.welcomed = Some((server_time, self.now()));
    }

    /// The cluster's wall clock. This machine's own may be wrong.
    pub(crate) fn wall(self) -> WallTime {
        self.welcomed.map_or_else(wall, |(time, at)| time.plus(self.now().since(at)))
    }

    /// Converts an instant of the runtime to the sessions' clock.
    pub(crate) fn of(self, at: tokio::time::Instant) -> Instant {
        START + at.saturating_duration_since(self.started)
    }

    /// Converts an instant of the sessions to the runtime's clock.
    pub(crate) fn at(self, instant: Instant) -> tokio::time::Instant {
        self.started + instant.since(START).min(FAR)
    }
}

/// Measures for how long the machine is suspended. The runtime's clock does not count that time.
pub(crate) struct SleepMeter {
    started: std::time::Instant,
    started_with_sleep: Duration,
    counted: Duration,
}

impl SleepMeter {
    pub(crate) fn start() -> Self {
        let started = std::time::Instant::now();
        Self { started, started_with_sleep: time_with_sleep(), counted: Duration::ZERO }
    }

    /// The time since the last result. `None`: the machine has not slept.
    pub(crate) fn take(&mut self) -> Option<Duration> {
        // In this order, a pause of the thread between the two readings is never taken for sleep.
        let with_sleep = time_with_sleep().saturating_sub(self.started_with_sleep);
        let slept = with_sleep.saturating_sub(self.started.elapsed() + self.counted);
        (slept >= SLEEP_MIN).then(|| {
            self.counted += slept;
            slept
        })
    }
}

fn time_with_sleep() -> Duration {
    #[cfg(target_os = "linux")]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    const CLOCK: ClockId = ClockId::Monotonic;
    clock_gettime(CLOCK).try_into().expect("the clock begins at 0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_clocks_agree() {
        let clock = Clock::start();
        let at = clock.started + Duration::from_millis(1500);
        assert_eq!(clock.of(at), Instant::from_millis(2500));
        assert_eq!(clock.at(Instant::from_millis(2500)), at);
        assert_eq!(clock.at(Instant(0)), clock.started, "before the start is at the start");
    }

    #[test]
    fn timestamps_use_the_clock_of_the_cluster() {
        let mut clock = Clock::start();
        assert!([wall(), clock.wall(), wall()].is_sorted(), "before any node reported its clock");
        clock.welcomed(WallTime(5_000));
        assert!((5_000..65_000).contains(&clock.wall().0), "{:?}", clock.wall());
    }

    #[test]
    fn time_that_only_the_clock_with_sleep_has_counted_is_reported_once() {
        let mut meter = SleepMeter::start();
        assert_eq!(meter.take(), None);
        meter.started_with_sleep -= Duration::from_secs(5);
        assert!(meter.take().is_some_and(|slept| slept <= Duration::from_secs(5)));
        meter.take();
        assert!(meter.counted <= Duration::from_secs(5));
    }

    #[test]
    fn an_infinite_deadline_is_far_away_and_does_not_overflow() {
        let far = after(Duration::MAX);
        assert!(far > tokio::time::Instant::now() + Duration::from_hours(365 * 24));
        let clock = Clock::start();
        assert!(clock.at(Instant(u64::MAX)) > clock.started);
    }
}
