//! The only module that reads clocks and random numbers.

use std::time::{Duration, Instant as StdInstant, SystemTime, UNIX_EPOCH};

use ring::rand::{SecureRandom, SystemRandom};
use swarmmq_engine::node::Now;
use swarmmq_protocol::time::{Instant, WallTime};

/// How long a start waits for the lock and ports of a process that was killed a moment ago.
pub(crate) const PREDECESSOR_TIME_MAX: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The clocks of a process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    started: StdInstant,
}

impl Clock {
    /// Starts at a nonzero instant, so that earlier instants exist.
    pub(crate) fn start() -> Self {
        Self { started: StdInstant::now() }
    }

    /// The current monotonic and wall-clock time.
    pub(crate) fn now(&self) -> Now {
        let monotonic = self.started.elapsed().as_nanos() as u64 + 1_000_000_000;
        Now { monotonic: Instant(monotonic), wall: wall() }
    }
}

/// Measures elapsed time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch(StdInstant);

impl Stopwatch {
    /// Starts at zero.
    pub(crate) fn start() -> Self {
        Self(StdInstant::now())
    }

    /// Time since the start.
    pub(crate) fn elapsed(self) -> Duration {
        self.0.elapsed()
    }
}

/// Retries until success, until an error for which `is_temporary` is false, or until `patience` is
/// over. Blocks: only for startup.
pub(crate) fn retry_for<T, E>(
    patience: Duration,
    is_temporary: impl Fn(&E) -> bool,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let began = Stopwatch::start();
    loop {
        match attempt() {
            Err(error) if is_temporary(&error) && began.elapsed() < patience => {
                std::thread::sleep(RETRY_PAUSE)
            }
            done => return done,
        }
    }
}

/// The current wall-clock time.
pub(crate) fn wall() -> WallTime {
    // A clock before 1970 was never set. Timestamps are zero then.
    WallTime(
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64),
    )
}

/// Cryptographically secure random bytes.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system gives random bytes");
    bytes
}

/// Processor time of all threads of this process.
pub(crate) fn processor_time() -> Duration {
    Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_temporary_errors_are_retried_and_only_for_a_limited_time() {
        let mut responses = [Err("held"), Err("held"), Ok(3)].into_iter();
        assert_eq!(
            retry_for(PREDECESSOR_TIME_MAX, |error| *error == "held", || responses.next().unwrap()),
            Ok(3)
        );
        let mut tries = 0;
        let mut attempt = |error| {
            tries += 1;
            Err::<(), _>(error)
        };
        assert!(
            retry_for(PREDECESSOR_TIME_MAX, |error| *error == "held", || attempt("broken"))
                .is_err()
        );
        assert!(retry_for(Duration::ZERO, |error| *error == "held", || attempt("held")).is_err());
        assert_eq!(tries, 2);
    }
}
