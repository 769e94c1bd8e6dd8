//! How one shard passes things on to another exactly once: follow-ups, and the counts of batches.
//!
//! The source keeps the items of each [`Stream`] in order until it has logged that the target has
//! them. The target keeps the [`Mark`] of the last item that it has taken from that stream, and
//! takes only items that continue there. So a copy of a request, or one from a deposed leader,
//! stores nothing. Marks are compared and never ordered: after a forced recovery either side can be
//! behind the other, and the stream then continues at whatever mark the target has.

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    id::{Address, ShardId},
    job::Membership,
    limits::SHARDS_MAX,
    time::WallTime,
};

record! {
    /// Names an item of a stream.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Mark {
        /// An offset of the source. They rise within a stream.
        pub offset: u64,
        /// Tells it from an item that had the same offset before a forced recovery.
        pub check: u32,
    }
}

variants! {
    /// Names a stream at its source.
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Stream {
        /// Follow-ups for one [part](Route::part) of an address.
        Outbox(Address, u32) = 1,
        /// Counts for the batches of a shard.
        Counts(ShardId) = 2,
    }
}

record! {
    /// Where a follow-up goes.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Route {
        /// Position of its shard among those of its address. It stays when the address moves.
        pub part: u32 [max SHARDS_MAX - 1],
        /// That shard, when the route was chosen.
        pub shard: ShardId [max SHARDS_MAX - 1],
    }
}

record! {
    /// What comes with the items of one request.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Handoff {
        /// The source.
        pub from: ShardId,
        /// The mark that the source believes the target to have.
        pub after: Option<Mark>,
        /// Stamp of the entry that made the last item. The target stamps its own no earlier, so a
        /// restore to any time has no item without its cause.
        pub made_at: WallTime,
    }
}

impl Handoff {
    /// How many of the first items a target at `mark` has taken before. `None`: it takes none.
    pub fn known(
        &self,
        mark: Option<Mark>,
        mut items: impl Iterator<Item = Mark>,
    ) -> Option<usize> {
        if mark == self.after {
            return Some(0);
        }
        items.position(|item| Some(item) == mark).map(|at| at + 1)
    }
}

record! {
    /// The response of a target.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Standing {
        /// Its mark after the request.
        pub mark: Option<Mark>,
        /// Its time. The source forgets the items no earlier, so a restore loses none.
        pub time: WallTime,
        /// Whether it takes items of this stream. An address that has moved away takes none.
        pub is_open: bool,
    }
}

record! {
    /// What has become of some jobs of one batch and one generation.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Counts {
        /// Jobs that they have added. Those are of the next generation.
        pub added: u64,
        /// Jobs that every group has settled.
        pub succeeded: u64,
        /// Jobs that are dead, expired or cancelled.
        pub failed: u64,
    }
}

record! {
    /// An item of [`Stream::Counts`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Report {
        /// Names it.
        pub mark: Mark,
        /// Stamp of the entry that made it.
        pub made_at: WallTime,
        /// Whose counts these are.
        pub of: Membership,
        /// What is new since the report before.
        pub counts: Counts,
    }
}
