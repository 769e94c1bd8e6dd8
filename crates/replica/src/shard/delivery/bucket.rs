//! The rate limit of a group in one shard. Only the leader has the bucket. That of a new leader was
//! empty when the group may last have had a lease, so no period has too many deliveries whatever
//! the previous one has done.
//!
//! Source: the generic cell rate algorithm (ITU-T I.371). We differ: the interval is longer by its
//! share of the tolerance, so that the limit holds in every period and not just on average.

use std::time::Duration;

use swarmmq_admin::rate::Rate;
use swarmmq_protocol::time::Instant;

/// Most unused time that counts for later deliveries. It makes up for late timers and round trips.
const TOLERANCE_MAX: Duration = Duration::from_millis(100);
/// Least time that a worker gets to start a delivery. A loaded machine needs that to wake it.
const START_TIME_MIN: Duration = Duration::from_millis(10);

/// A shard's part of a rate, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spacing {
    /// Time that one delivery costs.
    interval_ns: u64,
    /// Most time that the bucket holds.
    capacity_ns: u64,
}

impl Spacing {
    /// For one of so many `shards`. `None`: there is no limit.
    pub(super) fn of(rate: Rate, shards: u32) -> Option<Self> {
        rate.is_limited().then(|| {
            // The period is multiplied, because the count may be smaller than the number of shards.
            let period = rate.period().min(Rate::PERIOD_MAX) * shards.max(1);
            let tolerance = (period / 100).min(TOLERANCE_MAX);
            let interval_ns = ((period + tolerance).as_nanos() as u64).div_ceil(rate.count.into());
            let interval_ns = interval_ns.max(1);
            Self { interval_ns, capacity_ns: interval_ns + tolerance.as_nanos() as u64 }
        })
    }

    /// Time for which a delivery may wait for a busy worker: the tolerance.
    pub(super) fn start_within(self) -> Duration {
        Duration::from_nanos(self.capacity_ns - self.interval_ns).max(START_TIME_MIN)
    }
}

/// Time that has passed and is not spent yet. It does not depend on the rate, which may change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Bucket {
    /// `None`: nothing was ever spent, so it is full.
    spent_until: Option<Instant>,
}

/// A bucket before and after it has paid for a single delivery.
#[derive(Clone, Copy, Debug)]
pub(super) struct Payment([Bucket; 2]);

impl Bucket {
    pub(super) const FULL: Self = Self { spent_until: None };

    pub(super) fn empty(now: Instant) -> Self {
        Self { spent_until: Some(now) }
    }

    fn level_ns(self, now: Instant, spacing: Spacing) -> u64 {
        self.spent_until.map_or(u64::MAX, |at| now.0.saturating_sub(at.0)).min(spacing.capacity_ns)
    }

    /// Number of deliveries that may begin at `now`.
    pub(super) fn allowance(self, now: Instant, spacing: Option<Spacing>) -> u32 {
        let count = spacing.map(|it| self.level_ns(now, it) / it.interval_ns);
        count.and_then(|count| count.try_into().ok()).unwrap_or(u32::MAX)
    }

    /// Pays for `count` deliveries, at most the allowance. A single one can be refunded.
    pub(super) fn spend(
        &mut self,
        now: Instant,
        spacing: Option<Spacing>,
        count: u32,
    ) -> Option<Payment> {
        let (before, spacing) = (*self, spacing.filter(|_| count > 0)?);
        let cost_ns = u64::from(count) * spacing.interval_ns;
        let left_ns = self.level_ns(now, spacing).checked_sub(cost_ns);
        let left_ns = left_ns.expect("the caller kept to the allowance");
        self.spent_until = Some(Instant(now.0.saturating_sub(left_ns)));
        (count == 1).then_some(Payment([before, *self]))
    }

    /// Takes back the payment for a message that no application has begun, if it was the latest.
    /// After a later one, the next delivery would follow that too closely.
    pub(super) fn refund(&mut self, Payment([before, after]): Payment) {
        if *self == after {
            *self = before;
        }
    }

    /// When the next delivery may begin. `None`: at `now`.
    pub(super) fn refilled_at(self, now: Instant, spacing: Option<Spacing>) -> Option<Instant> {
        Some(self.spent_until? + Duration::from_nanos(spacing?.interval_ns)).filter(|at| *at > now)
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::split_mix::mix;

    use super::*;

    /// Times of the first deliveries of a backlog, if wake number N is late by `late(N)`.
    fn deliveries(spacing: Option<Spacing>, late: impl Fn(u64) -> Duration) -> Vec<Instant> {
        let (mut now, mut bucket, mut all) = (Instant(0), Bucket::empty(Instant(0)), Vec::new());
        while all.len() < 20_000 {
            now = bucket.refilled_at(now, spacing).expect("it is empty") + late(all.len() as u64);
            let count = bucket.allowance(now, spacing);
            bucket.spend(now, spacing, count);
            all.extend((0..count).map(|_| now));
        }
        all
    }

    #[test]
    fn only_the_latest_payment_is_refunded() {
        let (spacing, at) = (Spacing::of("1/2s".parse().unwrap(), 1), Instant::from_millis);
        let mut bucket = Bucket::empty(at(0));
        let [first, second] = [3000, 6000].map(|ms| bucket.spend(at(ms), spacing, 1).unwrap());
        bucket.refund(first);
        assert_eq!(bucket.allowance(at(6100), spacing), 0);
        bucket.refund(second);
        assert_eq!(bucket.allowance(at(6100), spacing), 1);
    }

    #[test]
    fn no_period_has_more_than_its_count_and_little_of_the_rate_is_lost() {
        for (text, shards) in [("2", 1), ("1/5s", 1), ("12/min", 1), ("5000", 1), ("3", 16)] {
            let rate: Rate = text.parse().unwrap();
            let (spacing, period) = (Spacing::of(rate, shards), rate.period() * shards);
            let idle = |n| if mix(n).is_multiple_of(50) { period * 2 } else { Duration::ZERO };
            for times in deliveries(spacing, idle).windows(rate.count as usize + 1) {
                assert!(times[rate.count as usize].since(times[0]) >= period, "{text}");
            }
            let all = deliveries(spacing, |n| Duration::from_micros(mix(n) % 5000));
            let ideal = period * all.len() as u32 / rate.count;
            assert!(all[all.len() - 1].since(Instant(0)) < ideal.mul_f64(1.02), "{text}");
        }
    }
}
