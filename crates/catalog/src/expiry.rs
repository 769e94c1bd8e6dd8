//! Groups and addresses that end by themselves: whether they are in use, or since when not.
//!
//! All times are stamps of log entries, so every replica decides the same. A group ends when an
//! expiry entry is applied and its time is over by that entry's own stamp.

use std::time::Duration;

use swarmmq_admin::group::Lifetime;
use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    id::{Address, GroupName},
    time::WallTime,
};

/// A group of an address, or with `None` the address itself.
pub type Expiring = (Address, Option<GroupName>);

/// Time for the consumers of a temporary group to return after a lost connection, a node restart or
/// a change of leaders.
const RETURN_TIME: Duration = Duration::from_secs(10);
/// Time for the first consumer of a temporary group to arrive.
const FIRST_TIME: Duration = Duration::from_hours(1);

variants! {
    /// Whether a group has consumers.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Activity {
        /// It has not had any since its creation at this time.
        Unused(WallTime) = 1,
        /// It has consumers now.
        Used = 2,
        /// The last consumer left at this time.
        Idle(WallTime) = 3,
    }
}

record! {
    /// Lifetime and usage of a group that ends by itself.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Expiry {
        /// When the group ends; never [`Lifetime::Permanent`].
        pub lifetime: Lifetime,
        /// Usage as of the latest applied entry.
        pub usage: Activity,
    }
}

impl Expiry {
    /// Whether the group has been without consumers for its whole idle time.
    pub fn is_over(&self, now: WallTime) -> bool {
        let (since, bound) = match (self.usage, self.lifetime) {
            (Activity::Used, _) | (_, Lifetime::Permanent) => return false,
            (Activity::Unused(since), Lifetime::Temporary) => (since, FIRST_TIME),
            (Activity::Idle(since), Lifetime::Temporary) => (since, RETURN_TIME),
            (Activity::Unused(since) | Activity::Idle(since), Lifetime::Idle(idle)) => {
                (since, idle)
            }
        };
        now.since(since) >= bound
    }
}
