//! The time that every component is given. None of them reads a clock.

use swarmmq_protocol::time::{Instant, WallTime};

/// Both clocks, read together once per burst of inputs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic clock, for deadlines, leases and timeouts.
    pub monotonic: Instant,
    /// From the shell: the wall clock. Inside a node: the cluster's time, which no wrong clock
    /// moves at once (`clocks/cluster_time`).
    pub wall: WallTime,
}
