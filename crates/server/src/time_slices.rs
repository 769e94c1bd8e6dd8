//! Divides the time of the event loop among principals (promise P4).
//!
//! In each iteration the frames of one principal get one slice, however many connections it has.
//! Its further bytes stay in their sockets until the next iteration, which follows at once. So a
//! principal that is alone loses nothing, and all others wait for at most a slice of it. Root has
//! no limit.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_protocol::principal::ROOT;

/// Enough for a batch that is worth its own write.
const SLICE: Duration = Duration::from_micros(500);

#[derive(Debug, Default)]
struct Slice {
    spent: Duration,
    /// Connections with input that no event will announce. The one that was served last is last.
    waiting: VecDeque<usize>,
}

/// The slices of the principals that were active in this iteration or the one before.
#[derive(Debug, Default)]
pub(crate) struct TimeSlices(BTreeMap<String, Slice>);

impl TimeSlices {
    /// Begins an iteration. Returns the principals with waiting connections, and their numbers.
    pub(crate) fn renew(&mut self) -> Vec<(String, usize)> {
        self.0.retain(|_, it| !std::mem::take(&mut it.spent).is_zero() || !it.waiting.is_empty());
        let waiting = self.0.iter().filter(|(_, slice)| !slice.waiting.is_empty());
        waiting.map(|(name, slice)| (name.clone(), slice.waiting.len())).collect()
    }

    /// Time that `principal` has left in this iteration. `None`: it has no limit.
    pub(crate) fn left(&self, principal: &str) -> Option<Duration> {
        let spent = || self.0.get(principal).map_or(Duration::ZERO, |slice| slice.spent);
        (principal != ROOT).then(|| SLICE.saturating_sub(spent()))
    }

    pub(crate) fn spend(&mut self, principal: &str, time: Duration) {
        self.of(principal).spent += time;
    }

    /// Lets a connection wait behind the others of its principal.
    pub(crate) fn postpone(&mut self, principal: &str, connection: usize) {
        self.of(principal).waiting.push_back(connection);
    }

    /// The connection of `principal` that has waited longest, if there is time for it.
    pub(crate) fn next_waiting(&mut self, principal: &str) -> Option<usize> {
        let has_time = self.left(principal) != Some(Duration::ZERO);
        self.0.get_mut(principal).filter(|_| has_time)?.waiting.pop_front()
    }

    pub(crate) fn has_waiting(&self) -> bool {
        self.0.values().any(|slice| !slice.waiting.is_empty())
    }

    fn of(&mut self, principal: &str) -> &mut Slice {
        if !self.0.contains_key(principal) {
            self.0.insert(principal.to_owned(), Slice::default());
        }
        self.0.get_mut(principal).expect("inserted above")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_connections_of_a_principal_share_one_slice_and_none_starves() {
        let mut slices = TimeSlices::default();
        (1..=3).for_each(|connection| slices.postpone("eve", connection));
        let mut served = Vec::new();
        for _ in 0..3 {
            assert_eq!(slices.renew(), [("eve".to_owned(), 3)]);
            while let Some(connection) = slices.next_waiting("eve") {
                served.push(connection);
                slices.spend("eve", SLICE / 2);
                slices.postpone("eve", connection);
            }
            assert_eq!([slices.left("shop"), slices.left(ROOT)], [Some(SLICE), None]);
        }
        assert_eq!(served, [1, 2, 3, 1, 2, 3]);
    }
}
