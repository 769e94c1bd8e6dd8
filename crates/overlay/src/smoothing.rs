//! Smoothed measurements: a peak that falls slowly, and a penalty that halves every ten seconds.

use std::time::Duration;

use swarmmq_protocol::time::Instant;

/// Each better sample reduces a peak by one of this many parts of the difference.
const DECAY: u64 = 8;
/// Penalty of one failure.
const FLAP: u32 = 1_000;
/// Time in which a penalty halves.
const HALF_LIFE: Duration = Duration::from_secs(10);
/// Highest penalty, so that a quiet minute always ends the suppression.
const PENALTY_MAX: u32 = 20_000;
/// A higher penalty suppresses what it belongs to, such as a link...
const SUPPRESS: u32 = 2_500;
/// ...until its penalty falls below this.
const REUSE: u32 = 750;
/// After this time even the highest penalty is below [`REUSE`].
const FORGOTTEN: Duration = Duration::from_secs(60);

/// A value that rises at once with worse samples and falls slowly with better ones (fast attack,
/// slow decay). The median of the last three samples counts, so that a single bad one has no
/// effect.
///
/// Source: peak-EWMA of Finagle; RFC 9616 for comparing smoothed values only.
#[derive(Clone, Copy, Debug, Default)]
pub struct Peak {
    value: u64,
    last: [u64; 3],
    count: u8,
}

impl Peak {
    /// Adds a sample.
    pub fn add(&mut self, sample: u64) {
        self.last.rotate_left(1);
        self.last[2] = sample;
        self.count = self.count.saturating_add(1);
        if self.count < 3 {
            self.value = if self.count == 1 { sample } else { self.value.min(sample) };
            return;
        }
        let mut sorted = self.last;
        sorted.sort_unstable();
        let middle = sorted[1];
        self.value = if middle >= self.value {
            middle
        } else {
            self.value - (self.value - middle).div_ceil(DECAY)
        };
    }

    /// Smoothed value. `None`: there was no sample.
    pub fn value(&self) -> Option<u64> {
        (self.count > 0).then_some(self.value)
    }
}

/// Penalty for recent failures: it grows with every failure and halves every ten seconds. Only what
/// fails repeatedly is suppressed.
///
/// Source: RFC 2439, with less aggressive thresholds as in RFC 7196.
#[derive(Clone, Copy, Debug, Default)]
pub struct Penalty {
    value: u32,
    since: Instant,
    is_suppressed: bool,
}

impl Penalty {
    /// The value after the latest failure, and the time of that failure.
    pub fn parts(&self) -> (u32, Instant) {
        (self.value, self.since)
    }

    pub(crate) fn from_parts((value, since): (u32, Instant)) -> Self {
        Self { value: value.min(PENALTY_MAX), since, is_suppressed: false }
    }

    /// Adds a failure.
    pub fn add(&mut self, now: Instant) {
        // An earlier suppression may have ended unnoticed.
        let was_suppressed = self.is_suppressed(now);
        self.value = (self.at(now) + FLAP).min(PENALTY_MAX);
        self.since = now;
        self.is_suppressed = was_suppressed || self.value > SUPPRESS;
    }

    /// Remaining penalty. It falls linearly between two half-lives.
    pub fn at(&self, now: Instant) -> u32 {
        let passed = now.since(self.since).as_millis() as u64;
        let half = HALF_LIFE.as_millis() as u64;
        let whole = self.value.checked_shr((passed / half).min(31) as u32).unwrap_or(0);
        whole - (u64::from(whole) * (passed % half) / (2 * half)) as u32
    }

    /// Whether the failures are too many and too recent.
    pub fn is_suppressed(&mut self, now: Instant) -> bool {
        self.is_suppressed &= self.at(now) >= REUSE;
        self.is_suppressed
    }

    /// How long the suppression still lasts without further failures.
    pub fn suppressed_for(mut self, now: Instant) -> Duration {
        if !self.is_suppressed(now) {
            return Duration::ZERO;
        }
        let (mut suppressed, mut reused) = (Duration::ZERO, FORGOTTEN);
        while reused - suppressed > Duration::from_millis(1) {
            let middle = (suppressed + reused) / 2;
            *(if self.at(now + middle) >= REUSE { &mut suppressed } else { &mut reused }) = middle;
        }
        reused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant(1_000_000_000 + millis * 1_000_000)
    }

    #[test]
    fn a_peak_value_ignores_one_bad_sample_and_follows_two() {
        let mut peak = Peak::default();
        [100, 100, 100, 9_000, 100].into_iter().for_each(|sample| peak.add(sample));
        assert_eq!(peak.value(), Some(100));
        [9_000, 9_000].into_iter().for_each(|sample| peak.add(sample));
        assert_eq!(peak.value(), Some(9_000), "it rises at once");
        peak.add(100);
        peak.add(100);
        assert!(peak.value().unwrap() > 7_000, "and falls slowly");
        (0..60).for_each(|_| peak.add(100));
        assert_eq!(peak.value(), Some(100), "all the way");
    }

    #[test]
    fn a_penalty_halves_in_ten_seconds_and_three_failures_suppress() {
        let mut penalty = Penalty::default();
        penalty.add(at(0));
        assert_eq!(
            (penalty.at(at(0)), penalty.at(at(10_000)), penalty.at(at(5_000))),
            (1_000, 500, 750)
        );
        assert!(!penalty.is_suppressed(at(0)), "once is no pattern");
        penalty.add(at(100));
        assert!(!penalty.is_suppressed(at(100)));
        penalty.add(at(200));
        assert!(penalty.is_suppressed(at(200)));
        assert!(penalty.is_suppressed(at(15_000)));
        let left = penalty.suppressed_for(at(15_000));
        assert!(penalty.is_suppressed(at(15_000) + left - Duration::from_millis(2)), "{left:?}");
        let mut later = penalty;
        assert!(!later.is_suppressed(at(15_000) + left));
        assert!(!penalty.is_suppressed(at(21_000)), "{}", penalty.at(at(21_000)));
        assert_eq!(penalty.suppressed_for(at(21_000)), Duration::ZERO);
        (0..100).for_each(|_| penalty.add(at(30_000)));
        assert!(!penalty.is_suppressed(at(90_000)), "a quiet minute is enough");
    }

    /// Found bug: one failure was enough to suppress a link for the second time, because the end of
    /// the first suppression was only noticed by copies of the penalty.
    #[test]
    fn a_second_suppression_takes_several_failures_like_the_first() {
        let mut penalty = Penalty::default();
        (0..3).for_each(|_| penalty.add(at(0)));
        assert!(penalty.is_suppressed(at(0)));
        penalty.add(at(60_000));
        assert!(!penalty.is_suppressed(at(60_000)));
    }
}
