//! Histograms of latencies. All have the same buckets, so those of several nodes or intervals add
//! up.

use std::time::Duration;

use serde::Serialize;
use swarmmq_codec::encoded_as;
use swarmmq_protocol::shown_as;

/// Upper bounds of the buckets, in microseconds. One more bucket takes everything above.
pub const BOUNDS_US: [u64; 20] = [
    100,
    200,
    500,
    1_000,
    2_000,
    5_000,
    10_000,
    20_000,
    50_000,
    100_000,
    200_000,
    500_000,
    1_000_000,
    2_000_000,
    5_000_000,
    10_000_000,
    30_000_000,
    60_000_000,
    300_000_000,
    3_600_000_000,
];

/// Counts of times, by bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// Up to the last bucket that was used.
    counts: Vec<u64>,
    sum_us: u64,
}

encoded_as!(Histogram, (Vec<u64>, u64), |this| (this.counts.clone(), this.sum_us), |(
    counts,
    sum_us,
)| (counts
    .len()
    <= BOUNDS_US.len() + 1)
    .then_some(Self { counts, sum_us }));

#[derive(Serialize)]
struct HistogramJson {
    count: u64,
    p50_us: Option<u64>,
    p99_us: Option<u64>,
}

shown_as!(Histogram => |this| HistogramJson {
    count: this.count(),
    p50_us: this.percentile_us(50),
    p99_us: this.percentile_us(99),
});

impl Histogram {
    /// Counts `time`, `count` times. Returns its bucket.
    #[inline]
    pub fn add(&mut self, time: Duration, count: u64) -> usize {
        let us = time.as_micros() as u64;
        let bucket = BOUNDS_US.iter().take_while(|bound| **bound < us).count();
        if self.counts.len() <= bucket {
            self.counts.resize(bucket + 1, 0);
        }
        self.counts[bucket] += count;
        self.sum_us = self.sum_us.wrapping_add(us.wrapping_mul(count));
        bucket
    }

    /// Adds the counts of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.counts.resize(self.counts.len().max(other.counts.len()), 0);
        self.counts
            .iter_mut()
            .zip(&other.counts)
            .for_each(|(count, more)| *count = count.saturating_add(*more));
        self.sum_us = self.sum_us.wrapping_add(other.sum_us);
    }

    /// What was added since this histogram was `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let mut counts: Vec<u64> =
            (0..self.counts.len()).map(|at| self.of(at).saturating_sub(earlier.of(at))).collect();
        while counts.pop_if(|count| *count == 0).is_some() {}
        Self { counts, sum_us: self.sum_us.wrapping_sub(earlier.sum_us) }
    }

    /// Count of one bucket.
    pub fn of(&self, bucket: usize) -> u64 {
        self.counts.get(bucket).copied().unwrap_or(0)
    }

    /// Count of all buckets.
    pub fn count(&self) -> u64 {
        self.counts.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Sum of all times.
    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.sum_us)
    }

    /// Estimates a percentile as Prometheus does: linearly within its bucket. `None`: nothing was
    /// counted.
    pub fn percentile_us(&self, percent: u8) -> Option<u64> {
        let (mut rank, mut lower) = (u128::from(self.count()) * u128::from(percent), 0);
        for (bucket, upper) in BOUNDS_US.into_iter().enumerate() {
            let count = u128::from(self.of(bucket)) * 100;
            if count > 0 && rank <= count {
                return Some(lower + (u128::from(upper - lower) * rank / count) as u64);
            }
            (rank, lower) = (rank.saturating_sub(count), upper);
        }
        (rank > 0).then_some(lower)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_those_of_the_interval() {
        let mut all = Histogram::default();
        all.add(Duration::from_hours(2), 5);
        let before = all.clone();
        all.add(Duration::from_micros(200), 98);
        all.add(Duration::from_millis(15), 2);
        let recent = all.since(&before);
        assert_eq!((recent.percentile_us(49), recent.percentile_us(99)), (Some(150), Some(15_000)));
        assert_eq!(
            (all.percentile_us(99), all.since(&all).percentile_us(99)),
            (Some(3_600_000_000), None)
        );
    }
}
