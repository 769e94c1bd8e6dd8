//! The time that every component is given. None of them reads a clock.

use swarmmq_protocol::time::{Instant, WallTime};
use swarmmq_queues::clock::Doubt;

/// Both clocks, read together once per burst of inputs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic clock, for deadlines, leases and timeouts.
    pub monotonic: Instant,
    /// From the shell: the wall clock. Inside a node: the cluster's time, which no wrong clock
    /// moves at once (`clocks/cluster_time`).
    pub wall: WallTime,
}

/// What a log says about the time at its end.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Logged {
    /// The latest stamp.
    pub(crate) time: WallTime,
    /// What was in doubt then.
    pub(crate) doubt: Doubt,
}

impl Logged {
    /// The step by which another node has decided the `doubt` of a node whose time is `now`, in
    /// milliseconds. A leader that has not made it would take it back.
    pub(crate) fn missed_step_ms(self, now: WallTime, doubt: Doubt) -> Option<i64> {
        let (own, theirs) = (doubt.basis, self.doubt.basis);
        if own.decisions >= theirs.decisions || !doubt.is_open() {
            None
        } else if own.guess == theirs.guess {
            Some(theirs.counted_ms.saturating_sub(own.counted_ms))
        } else {
            // The stamp may be old, so it only tells how late it is at least.
            (self.time > now).then(|| self.time.since(now).as_millis() as i64)
        }
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::NodeId;
    use swarmmq_queues::clock::Basis;

    use super::*;

    #[test]
    fn a_node_has_missed_a_step_if_the_log_has_decided_what_it_doubts() {
        let basis = |node, decisions, counted_ms| Basis {
            guess: Some((NodeId(node), WallTime(1))),
            decisions,
            counted_ms,
        };
        let decided = Doubt { basis: basis(1, 4, 700), ..Doubt::default() };
        let logged = Logged { time: WallTime(5_000), doubt: decided };
        for (now, basis, lacks_downtime, step_ms) in [
            (9_000, basis(1, 3, 200), true, Some(500)),
            (9_000, basis(1, 3, 900), true, Some(-200)),
            (4_000, basis(2, 3, 200), true, Some(1_000)),
            (9_000, basis(2, 3, 200), true, None),
            (4_000, basis(1, 4, 200), true, None),
            (4_000, basis(1, 3, 200), false, None),
        ] {
            let doubt = Doubt { basis, lacks_downtime, ..Doubt::default() };
            assert_eq!(logged.missed_step_ms(WallTime(now), doubt), step_ms, "{now}, {doubt:?}");
        }
    }
}
