//! One latency of messages: for all of them, and for the addresses in `metrics.addresses`.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::histogram::Histogram;
use swarmmq_protocol::{
    id::{Address, MessageId},
    time::WallTime,
};

/// A traced message that stands for a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Exemplar {
    /// When it was measured.
    pub at: WallTime,
    /// Its latency.
    pub time: Duration,
    /// For `swarmmq trace`.
    pub id: MessageId,
}

/// A histogram with the latest exemplar of each bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distribution {
    /// The counts.
    pub histogram: Histogram,
    /// By bucket.
    pub exemplars: BTreeMap<usize, Exemplar>,
}

impl From<Histogram> for Distribution {
    fn from(histogram: Histogram) -> Self {
        Self { histogram, exemplars: BTreeMap::new() }
    }
}

impl Distribution {
    #[inline]
    fn add(&mut self, time: Duration, count: u64, traced: Option<(MessageId, WallTime)>) {
        let bucket = self.histogram.add(time, count);
        if let Some((id, at)) = traced {
            self.exemplars.insert(bucket, Exemplar { at, time, id });
        }
    }

    fn merge(&mut self, other: &Self) {
        self.histogram.merge(&other.histogram);
        for (bucket, exemplar) in &other.exemplars {
            let known = self.exemplars.entry(*bucket).or_insert(*exemplar);
            *known = (*known).max(*exemplar);
        }
    }
}

/// One latency, of all messages and of single addresses.
#[derive(Clone, Debug, Default)]
pub struct Latency {
    /// Of the messages of all addresses.
    pub all: Distribution,
    /// Of each address that [`Latency::follow`] has named.
    pub by_address: Vec<(Address, Distribution)>,
}

impl Latency {
    /// Sets the addresses with histograms of their own.
    pub fn follow(&mut self, addresses: &[Address]) {
        self.by_address.retain(|(address, _)| addresses.contains(address));
        for address in addresses {
            if self.followed(address.as_str()).is_none() {
                self.by_address.push((address.clone(), Distribution::default()));
            }
        }
    }

    /// The address, if it has a histogram of its own.
    pub fn followed(&self, name: &str) -> Option<&Address> {
        self.by_address.iter().map(|(address, _)| address).find(|address| address.as_str() == name)
    }

    /// Counts messages. `traced`: the id of one that is traced, and the current time.
    #[inline]
    pub fn add(
        &mut self,
        address: Option<&Address>,
        time: Duration,
        count: u64,
        traced: Option<(MessageId, WallTime)>,
    ) {
        self.all.add(time, count, traced);
        if let Some((_, own)) = self.by_address.iter_mut().find(|(known, _)| Some(known) == address)
        {
            own.add(time, count, traced);
        }
    }

    /// The sum of latencies that follow the same addresses.
    pub fn sum<'a>(mut parts: impl Iterator<Item = &'a Self>) -> Self {
        let mut sum = parts.next().cloned().unwrap_or_default();
        for part in parts {
            sum.all.merge(&part.all);
            sum.by_address
                .iter_mut()
                .zip(&part.by_address)
                .for_each(|((_, sum), (_, more))| sum.merge(more));
        }
        sum
    }
}
