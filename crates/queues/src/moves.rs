//! The steps and stages of the move of an address. `state/moves.rs` applies them.

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    id::{ProducerId, ShardId},
    limits::SHARDS_MAX,
    time::WallTime,
};

use crate::{dedup_keys::UsedKey, producers::KnownLane};

/// Where the lanes begin in the order in which a move copies: behind all offsets.
pub const LANES_BEGIN: u64 = 1 << 63;

record! {
    /// One attempt to move an address that has one shard.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct AddressMove {
        /// [`Catalog::revision`] at which it was requested.
        pub version: u64,
        /// The shard that has the address, and decides how the move ends.
        pub from: ShardId [max SHARDS_MAX - 1],
        /// The shard that is to get it.
        pub to: ShardId [max SHARDS_MAX - 1],
    }
}

variants! {
    /// How a move has ended.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum MoveEnd {
        /// The address is in the new shard.
        Moved = 1,
        /// The old shard takes its messages again.
        Refused(Obstacle) = 2,
    }
}

variants! {
    /// Why an address stays in its shard.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Obstacle {
        /// It has dead letters.
        DeadLetters = 1,
        /// It has messages that are not due yet.
        Delayed = 2,
        /// It keeps messages for a minimum age.
        MinAge = 3,
        /// It has messages, and no group that could settle them.
        NoGroup = 4,
        /// A group has not settled all messages.
        Backlog = 5,
        /// The new shard has no memory for the deduplication keys.
        KeysDoNotFit = 6,
        /// The new shard did not confirm the deduplication keys in time.
        NoResponse = 7,
        /// It has records of jobs or schedules, or is set to keep records. From data format 4 on.
        Jobs = 8,
    }
}

variants! {
    /// What the latest move of its address has made of a queue.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Stage {
        /// In the old shard: it takes no message until the move is decided.
        Held = 1,
        /// In the old shard: the move is refused, and it takes messages again.
        Reopened(Obstacle) = 2,
        /// In the new shard: the keys below this offset of the old shard are copied.
        Copying(u64) = 3,
        /// In the new shard: it has all keys, and takes no message yet.
        Copied = 4,
        /// In the new shard: it takes messages.
        Open = 5,
        /// The address is in another shard. The queue stays, to refuse late clients.
        Closed = 6,
    }
}

record! {
    /// Deduplication keys on their way to the new shard, and behind them the lanes.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Keys {
        /// Position in the old shard at which they begin, or [`LANES_BEGIN`] plus the serial of a
        /// lane.
        pub from_offset: u64,
        /// Where the next ones begin. `None`: these are the last.
        pub next_offset: Option<u64>,
        /// Number of the keys of the address in all steps.
        pub count: u64,
        /// Time of the old shard.
        pub time: WallTime,
        /// Their offsets mean nothing in the new shard.
        pub keys: Vec<UsedKey>,
        /// Lanes with their producers.
        pub lanes: Vec<(ProducerId, KnownLane)>,
    }
}

variants! {
    /// One step of a move in one shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum MoveStep {
        /// In the old shard: holds publishes back.
        Hold = 1,
        /// In the new shard: remembers keys. The outcome is the offset of the next ones that it
        /// needs, or [`Outcome::Done`] once it has all.
        Copy(Keys) = 2,
        /// In the old shard: decides the move. That of an address which is not empty is refused.
        Decide(MoveEnd) = 3,
        /// In the new shard: takes messages from now on.
        Open = 4,
        /// In the new shard: forgets the keys of a refused move.
        Discard = 5,
    }
}
