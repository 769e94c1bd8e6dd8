//! A histogram of latencies that is fine enough to compare two settings, and the frame in which a
//! client reports one.
//!
//! Each power of two of microseconds has eight buckets, so a bucket is 6 to 12 % wide. Source: the
//! log-linear buckets of HdrHistogram (Tene, 2012).

use std::time::Duration;

use bytes::{BufMut, BytesMut};

use crate::codec::{DecodeError, Reader};

/// Number of buckets. The last one ends at 268 s, and takes all longer times too.
const BUCKETS: u8 = 208;

/// Counts of times, by bucket. As a frame: how long the publishes of a client have taken since its
/// previous report. The node does not respond.
///
/// ```
/// # use std::time::Duration;
/// let mut latencies = swarmmq_protocol::frame::Latencies::default();
/// latencies.add(Duration::from_millis(20), 9);
/// latencies.add(Duration::from_millis(24), 1);
/// assert_eq!(latencies.count_above(Duration::from_millis(21)), 1);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Latencies {
    /// Up to the last bucket that was used.
    counts: Vec<u64>,
}

fn bucket_of(time: Duration) -> u8 {
    let us = time.as_micros().min(u128::from(start_us(BUCKETS) - 1)) as u64;
    let shift = us.max(8).ilog2() - 3;
    (u64::from(shift) * 8 + (us >> shift)) as u8
}

fn start_us(bucket: u8) -> u64 {
    let shift = (bucket / 8).saturating_sub(1);
    u64::from(bucket - shift * 8) << shift
}

impl Latencies {
    /// Counts `time`, `count` times.
    pub fn add(&mut self, time: Duration, count: u64) {
        self.add_to(bucket_of(time), count);
    }

    fn add_to(&mut self, bucket: u8, count: u64) {
        let at = usize::from(bucket);
        if count > 0 {
            self.counts.resize(self.counts.len().max(at + 1), 0);
            self.counts[at] = self.counts[at].saturating_add(count);
        }
    }

    /// Adds the counts of `other`.
    pub fn merge(&mut self, other: &Self) {
        other.buckets().for_each(|(bucket, count)| self.add_to(bucket, count));
    }

    /// The buckets that are not empty, in ascending order, with their counts.
    pub fn buckets(&self) -> impl Iterator<Item = (u8, u64)> + '_ {
        (0..BUCKETS).zip(self.counts.iter().copied()).filter(|(_, count)| *count > 0)
    }

    /// The reverse of [`Latencies::buckets`]. `None`: it gives no such list.
    pub fn from_buckets(buckets: &[(u8, u64)]) -> Option<Self> {
        let mut all = Self::default();
        for &(bucket, count) in buckets {
            if !(all.counts.len()..BUCKETS.into()).contains(&bucket.into()) || count == 0 {
                return None;
            }
            all.add_to(bucket, count);
        }
        Some(all)
    }

    /// Count of all buckets.
    pub fn count(&self) -> u64 {
        self.counts.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Count of the buckets after that of `time`.
    pub fn count_above(&self, time: Duration) -> u64 {
        let above = self.counts.iter().skip(usize::from(bucket_of(time)) + 1);
        above.fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Estimates a percentile, linearly within its bucket. `None`: nothing was counted.
    pub fn percentile_us(&self, percent: u8) -> Option<u64> {
        let mut rank = u128::from(self.count()) * u128::from(percent.min(100));
        self.buckets().find_map(|(bucket, count)| {
            let (start, count) = (start_us(bucket), u128::from(count) * 100);
            let width = u128::from(start_us(bucket + 1) - start);
            let found = (rank <= count).then(|| start + (width * rank / count) as u64);
            rank = rank.saturating_sub(count);
            found
        })
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.buckets().count() as u8);
        for (bucket, count) in self.buckets() {
            out.put_u8(bucket);
            out.put_u32(count.try_into().unwrap_or(u32::MAX));
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = usize::from(reader.u8()?);
        let bucket = |reader: &mut Reader| Ok((reader.u8()?, reader.u32()?.into()));
        Self::from_buckets(&reader.list(count, 5, "buckets", bucket)?)
            .ok_or(DecodeError::Invalid("buckets"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_time_lies_in_its_bucket_and_a_fifth_more_in_another() {
        for us in (8..200_000_000_u64).step_by(997).chain(8..5_000) {
            let bucket = bucket_of(Duration::from_micros(us));
            assert!((start_us(bucket)..start_us(bucket + 1)).contains(&us), "{us}");
            assert!(bucket_of(Duration::from_micros(us + us.div_ceil(5))) > bucket, "{us}");
        }
        assert_eq!([Duration::ZERO, Duration::MAX].map(bucket_of), [0, BUCKETS - 1]);
    }

    #[test]
    fn percentiles_are_within_a_bucket_of_the_truth() {
        let mut all = Latencies::default();
        assert_eq!(all.percentile_us(50), None);
        (1..=100).for_each(|millis| all.add(Duration::from_millis(millis), 3));
        for percent in [50, 90, 99] {
            let error = all.percentile_us(percent).unwrap().abs_diff(u64::from(percent) * 1_000);
            assert!(error < u64::from(percent) * 80, "{percent}: {error}");
        }
    }

    #[test]
    fn buckets_must_ascend_exist_and_have_a_count() {
        assert_eq!(Latencies::from_buckets(&[(3, 1), (207, 2)]).unwrap().count(), 3);
        for wrong in [[(3, 1), (3, 1)], [(4, 1), (3, 1)], [(3, 1), (208, 1)], [(3, 1), (4, 0)]] {
            assert_eq!(Latencies::from_buckets(&wrong), None);
        }
    }
}
