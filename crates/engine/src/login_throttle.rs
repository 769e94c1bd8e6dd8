//! Counts failed logins per source address and decides when a client gets the error `throttled`
//! instead of the reason.
//!
//! Five failures within a second get the reason. Then failures from that address get `throttled`,
//! for a second at first. The pause doubles after each further failure that gets the reason, up to
//! a minute. Ten minutes without a failure reset the count; a successful login does not.
//!
//! A valid proof is never delayed. Many services share one address behind NAT, and a token has 256
//! random bits, so guessing is hopeless at any rate. The table is bounded. Loopback is treated like
//! any other address.
//!
//! Not here: the login itself, and clocks.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{principal::Source, time::Instant};

/// Failures of one source within [`WINDOW`] that get the reason.
const FAILURES_MAX: u32 = 5;
/// Time over which failures are counted.
const WINDOW: Duration = Duration::from_secs(1);
/// First period in which failures are throttled.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Longest period in which failures are throttled.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time without a failure after which a source is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// Most sources that are remembered. When the table is full, the one with the oldest failure is
/// forgotten.
const SOURCES_MAX: usize = 4096;

#[derive(Debug)]
struct Tries {
    /// When counting began.
    since: Instant,
    failures: u32,
    last: Instant,
    throttled_until: Instant,
    /// Length of the last pause; zero before the first one.
    pause: Duration,
}

/// Failed logins of all sources.
#[derive(Debug, Default)]
pub struct Guard {
    tries: BTreeMap<Source, Tries>,
}

impl Guard {
    /// Records a failed login from `source`. Returns whether the client should get `throttled`
    /// instead of the reason. Cost: O(log sources), and O(sources) when the table is full.
    pub fn failed(&mut self, now: Instant, source: Source) -> bool {
        let source = source.network();
        if !self.tries.contains_key(&source) && self.tries.len() >= SOURCES_MAX {
            self.forget_one(now);
        }
        let tries = self.tries.entry(source).or_insert(Tries {
            since: now,
            failures: 0,
            last: now,
            throttled_until: Instant(0),
            pause: Duration::ZERO,
        });
        let is_forgotten = now.since(tries.last) >= FORGET_AFTER;
        tries.last = now;
        if now < tries.throttled_until {
            return true;
        }
        if is_forgotten {
            tries.pause = Duration::ZERO;
        }
        if now.since(tries.since) >= WINDOW {
            (tries.since, tries.failures) = (now, 0);
        }
        tries.failures += 1;
        // A source that was throttled before gets only one reason per pause.
        if tries.failures >= FAILURES_MAX || !tries.pause.is_zero() {
            tries.pause = (tries.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            tries.throttled_until = now + tries.pause;
        }
        false
    }

    fn forget_one(&mut self, now: Instant) {
        self.tries.retain(|_, tries| now.since(tries.last) < FORGET_AFTER);
        if self.tries.len() >= SOURCES_MAX
            && let Some(oldest) =
                self.tries.iter().min_by_key(|(_, tries)| tries.last).map(|(source, _)| *source)
        {
            self.tries.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Source = Source([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 10, 0, 0, 1]);

    fn at(ms: u64) -> Instant {
        Instant(1_000_000_000 + ms * 1_000_000)
    }

    #[test]
    fn five_failures_per_second_get_the_reason_then_one_per_doubling_pause() {
        let mut guard = Guard::default();
        for ms in 0..5 {
            assert!(!guard.failed(at(ms), HERE));
        }
        let mut now = 4;
        for pause in [1, 2, 4, 8, 16, 32, 60, 60].map(|seconds| seconds * 1000) {
            assert!(guard.failed(at(now + pause - 1), HERE), "{pause}");
            now += pause;
            assert!(!guard.failed(at(now), HERE), "{pause}");
        }
    }

    #[test]
    fn ten_thousand_answered_guesses_take_almost_a_week() {
        let (mut guard, mut now, mut responded) = (Guard::default(), 0, 0);
        while responded < 10_000 {
            responded += u32::from(!guard.failed(at(now), HERE));
            now += 100;
        }
        assert!(now > 6 * 24 * 3_600_000, "{now} ms");
    }

    #[test]
    fn occasional_failures_always_get_the_reason() {
        let mut guard = Guard::default();
        for try_ in 0..1000 {
            assert!(!guard.failed(at(try_ * 260), HERE));
        }
    }

    #[test]
    fn ten_quiet_minutes_reset_the_count() {
        let mut guard = Guard::default();
        (0..5).for_each(|ms| assert!(!guard.failed(at(ms), HERE)));
        assert!(guard.failed(at(6), HERE));
        assert!(!guard.failed(at(700_000), HERE));
        assert!(!guard.failed(at(700_001), HERE), "as if that were the first");
    }

    #[test]
    fn sources_are_counted_separately_and_an_ipv6_network_is_one_source() {
        let mut guard = Guard::default();
        let of = |last| Source([0x20, 1, 0xd, 0xb8, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, last]);
        (0..5).for_each(|last| assert!(!guard.failed(at(0), of(last))));
        assert!(guard.failed(at(1), of(77)));
        assert!(!guard.failed(at(1), HERE) && !guard.failed(at(1), Source::v4([10, 0, 0, 2])));
        assert!(
            !guard.failed(at(1), Source([0x20, 1, 0xd, 0xb8, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 1]))
        );
    }

    #[test]
    fn the_table_is_bounded_and_forgets_the_source_with_the_oldest_failure() {
        let mut guard = Guard::default();
        (0..5).for_each(|ms| assert!(!guard.failed(at(ms), HERE)));
        for other in 0..SOURCES_MAX as u64 * 2 {
            let [.., a, b, c] = other.to_be_bytes();
            guard.failed(at(10 + other / 100), Source::v4([11, a, b, c]));
            if other == 100 {
                assert!(guard.failed(at(11), HERE));
            }
        }
        assert_eq!(guard.tries.len(), SOURCES_MAX);
        assert!(!guard.failed(at(100), HERE), "it was forgotten for others that failed later");
    }

    #[test]
    fn sources_are_displayed_as_ip_addresses() {
        assert_eq!(HERE.to_string(), "10.0.0.1");
        assert_eq!(
            Source([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]).to_string(),
            "0:0:0:0:0:0:0:1"
        );
    }
}
