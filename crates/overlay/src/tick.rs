//! Times at which a node does its periodic work: heartbeats of its shards, probes of its links,
//! rounds of gossip. All of it shares one tick, so that another node gets one packet and wakes up
//! once.

use std::time::Duration;

use swarmmq_protocol::{id::NodeId, time::Instant};

/// Time between two ticks of a node.
pub const PAUSE: Duration = Duration::from_millis(100);

/// First tick of `node` after `now`. Nodes have different ticks, so that they do not all wake up at
/// once.
pub fn after(node: NodeId, now: Instant) -> Instant {
    const NANOS: u64 = PAUSE.as_nanos() as u64;
    // Multiples of the golden ratio stay far apart, however many there are.
    let phase = u64::from(node.0) * (NANOS * 618 / 1000) % NANOS;
    Instant((now.0 + NANOS - phase) / NANOS * NANOS + phase)
}

/// The last tick of `node` within `pause` from `now`, which is at least [`PAUSE`].
pub fn within(node: NodeId, now: Instant, pause: Duration) -> Instant {
    after(node, now + (pause - PAUSE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_ticks_every_100_ms_and_nodes_tick_at_different_times() {
        const TICK: u64 = 100_000_000;
        let firsts: Vec<_> = (1..=5).map(|node| after(NodeId(node), Instant(0)).0).collect();
        for (node, first) in (1..).zip(&firsts) {
            assert!((1..=TICK).contains(first));
            for (now, next) in
                [(first - 1, *first), (*first, first + TICK), (first + TICK - 1, first + TICK)]
            {
                assert_eq!(after(NodeId(node), Instant(now)), Instant(next));
            }
            let apart = firsts.iter().filter(|other| other.abs_diff(*first) > TICK / 100);
            assert_eq!(apart.count(), 4, "{firsts:?}");
        }
    }
}
