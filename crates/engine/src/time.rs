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
