//! Leases by offset, which can also be found by their consumer.
//!
//! That is needed only when a consumer joins, leaves or is silent. But then thousands may do so in
//! one step, and none of them may walk the leases of all others (promise P4). So the index is built
//! at its first use, and deliveries pay for it only from then on, until few leases are left.

use std::ops::{Deref, Range};

use swarmmq_codec::{BytesMut, DecodeError, Field, Reader, counts::Step};
use swarmmq_protocol::{id::ConsumerId, range_map::RangeMap};

use crate::lease::{Lease, Tenure};

/// Runs of leases that are searched without an index. At half as many it is dropped.
const UNINDEXED_RUNS_MAX: usize = 32;

/// What is known of a lease.
pub trait Held: Clone + PartialEq {
    /// Who holds it, which never changes. `None`: it was pulled.
    fn consumer(&self) -> Option<ConsumerId>;
}

impl Held for Lease {
    fn consumer(&self) -> Option<ConsumerId> {
        let Tenure::Pushed { holder, .. } = self.tenure else { return None };
        Some(holder.consumer)
    }
}

/// A [`RangeMap`] of leases. Its index is local, and no part of its value.
#[derive(Clone, Debug)]
pub struct LeaseMap<V> {
    by_offset: RangeMap<u64, V>,
    by_consumer: Option<Box<RangeMap<(ConsumerId, u64), ()>>>,
}

fn keys(consumer: ConsumerId, offsets: &Range<u64>) -> Range<(ConsumerId, u64)> {
    (consumer, offsets.start)..(consumer, offsets.end)
}

impl<V: Held> LeaseMap<V> {
    /// Adds a lease of messages that have none.
    pub fn insert(&mut self, offsets: Range<u64>, lease: V) {
        if let Some((index, consumer)) = self.by_consumer.as_mut().zip(lease.consumer()) {
            index.insert(keys(consumer, &offsets), ());
        }
        assert_eq!(self.by_offset.insert(offsets, lease), 0, "a message has one lease per group");
    }

    /// Removes and returns the first run within `offsets`.
    pub fn take_first(&mut self, offsets: Range<u64>) -> Option<(Range<u64>, V)> {
        let (offsets, lease) = self.by_offset.take_first(offsets)?;
        if let Some((index, consumer)) = self.by_consumer.as_mut().zip(lease.consumer()) {
            index.remove(keys(consumer, &offsets));
            self.by_consumer.take_if(|_| self.by_offset.range_count() <= UNINDEXED_RUNS_MAX / 2);
        }
        Some((offsets, lease))
    }

    /// Removes all leases within `offsets`.
    pub fn remove(&mut self, offsets: Range<u64>) {
        while self.by_consumer.is_some() && self.take_first(offsets.clone()).is_some() {}
        self.by_offset.remove(offsets);
    }

    /// Changes the leases within `offsets`, but not their consumers.
    pub fn update(&mut self, offsets: Range<u64>, mut change: impl FnMut(Range<u64>, &mut V)) {
        self.by_offset.update(offsets, |offsets, lease| {
            let consumer = lease.consumer();
            change(offsets, lease);
            debug_assert_eq!(lease.consumer(), consumer);
        });
    }

    /// Changes all leases.
    pub fn update_all(&mut self, change: impl FnMut(Range<u64>, &mut V)) {
        self.by_consumer = None;
        self.by_offset.update_all(change);
    }

    /// The runs of `consumer`, in order. Cost: O(log runs) for each, amortized.
    pub fn held_by(&mut self, consumer: ConsumerId) -> impl Iterator<Item = (Range<u64>, &V)> {
        let Self { by_offset, by_consumer } = self;
        if by_consumer.is_none() && by_offset.range_count() > UNINDEXED_RUNS_MAX {
            let index = by_consumer.insert(Box::default());
            let held = by_offset.ranges().filter_map(|(at, it)| Some(keys(it.consumer()?, &at)));
            held.for_each(|keys| _ = index.insert(keys, ()));
        }
        let everywhere = by_consumer.is_none().then_some(0..u64::MAX);
        let indexed =
            by_consumer.iter().flat_map(move |it| it.within(keys(consumer, &(0..u64::MAX))));
        let places = indexed.map(|(keys, ())| keys.start.1..keys.end.1).chain(everywhere);
        let runs = places.flat_map(|offsets| by_offset.within(offsets));
        runs.inspect(|_| Step::Lookup.count()).filter(move |it| it.1.consumer() == Some(consumer))
    }
}

impl<V> Default for LeaseMap<V> {
    fn default() -> Self {
        Self { by_offset: RangeMap::default(), by_consumer: None }
    }
}

impl<V> Deref for LeaseMap<V> {
    type Target = RangeMap<u64, V>;

    fn deref(&self) -> &Self::Target {
        &self.by_offset
    }
}

impl<V: PartialEq> PartialEq for LeaseMap<V> {
    fn eq(&self, other: &Self) -> bool {
        self.by_offset == other.by_offset
    }
}

impl<V: Eq> Eq for LeaseMap<V> {}

impl<V: Held + Field> Field for LeaseMap<V> {
    fn put(&self, out: &mut BytesMut) {
        self.by_offset.put(out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { by_offset: Field::read(reader)?, by_consumer: None })
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::split_mix::mix;

    use super::*;

    impl Held for (u64, bool) {
        fn consumer(&self) -> Option<ConsumerId> {
            (self.0 > 0).then_some(ConsumerId(self.0.into()))
        }
    }

    #[test]
    fn the_index_finds_what_a_walk_finds() {
        let (mut map, mut switches) = (LeaseMap::default(), 0);
        for draw in (0..10_000).map(mix) {
            let (first, holder) = ((draw >> 8) % 400, (draw >> 24) % 5);
            let (offsets, had_index) = (first..first + 1 + (draw >> 62), map.by_consumer.is_some());
            match draw % 256 {
                0 => map.remove(first / 8..u64::MAX),
                1..40 => _ = map.take_first(offsets),
                40..80 => map.update(offsets, |_, it: &mut (u64, bool)| it.1 ^= true),
                _ => {
                    map.remove(offsets.clone());
                    map.insert(offsets, (holder, false));
                }
            }
            let walked = Vec::from_iter(map.ranges().filter(|it| it.1.0 == 1).map(|it| it.0));
            assert_eq!(Vec::from_iter(map.held_by(ConsumerId(1)).map(|it| it.0)), walked);
            switches += u32::from(had_index != map.by_consumer.is_some());
        }
        assert!(switches > 10, "the index comes and goes");
    }
}
