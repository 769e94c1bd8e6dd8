//! Bounds the work that the operations of one principal have waiting at leaders (promise P4).
//!
//! A frame that takes microseconds to read can cost each shard of its address far more. So a
//! principal has only a window of such requests open, and its other operations wait at their
//! gateway. It goes as fast as the leaders respond, and nobody else waits behind more than that.
//!
//! Source: self-clocking, in "Congestion avoidance and control", Jacobson, 1988.

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_replica::shard::set::ShardIndex;

use crate::messages::purpose::OperationId;

/// Open requests of one principal at one gateway from which on its operations wait.
pub(super) const WINDOW_REQUESTS: usize = 256;

/// The operations of one principal.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// Number of requests without a response. No entry is zero.
    open: BTreeMap<ShardIndex, usize>,
    /// Operations that can take a step. Some may have been withdrawn.
    pub(super) waiting: BTreeSet<OperationId>,
}

impl Window {
    /// Requests to a shard without a leader burden nobody, and must not delay those to the others.
    pub(super) fn has_capacity(&self, has_leader: impl Fn(ShardIndex) -> bool) -> bool {
        let led = self.open.iter().filter(|(shard, _)| has_leader(**shard));
        led.map(|(_, count)| count).sum::<usize>() < WINDOW_REQUESTS
    }

    pub(super) fn open(&mut self, shard: ShardIndex) {
        *self.open.entry(shard).or_default() += 1;
    }

    pub(super) fn close(&mut self, shard: ShardIndex) {
        let count = self.open.remove(&shard).expect("the request was counted") - 1;
        self.open.extend((count > 0).then_some((shard, count)));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_without_a_leader_delays_no_request_to_the_others() {
        let (mut window, [lost, led]) = (Window::default(), [0, 1].map(ShardIndex::from));
        (0..WINDOW_REQUESTS).for_each(|_| window.open(lost));
        window.open(led);
        assert!(window.has_capacity(|shard| shard == led) && !window.has_capacity(|_| true));
    }
}
