//! What applying an event yields, in the catalog and in the queues alike.

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    error::Code,
    id::{MessageId, Offset},
};

use crate::relay::Standing;

variants! {
    /// Result of one event.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Outcome {
        /// Applied, now or earlier.
        Done = 1,
        /// Applied to this number of messages.
        Count(u64) = 2,
        /// Results for all messages of a publish, in order.
        Placed(Vec<PlacedRun>) = 3,
        /// Refused; nothing changed.
        Refused(Code) = 4,
        /// Where the target of a stream stands. From data format 4 on.
        Relayed(Standing) = 5,
    }
}

variants! {
    /// Result for consecutive messages of one publish.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Placed {
        /// Stored now, at consecutive offsets from this one.
        New(Offset) = 0,
        /// Stored or skipped before. Holds the first message's offset if it is still known.
        Seen(Option<Offset>) = 1,
        /// Other messages have their deduplication keys: from this id on, and this offset unless
        /// that is of another shard.
        Duplicate(MessageId, Option<Offset>) = 3,
        /// Replacements that came too late, now or before. Their sequences are used up.
        Late = 4,
        /// Certainly not stored.
        Refused(Code) = 2,
        /// Refused, because a limit has kept out an earlier message of their lane. Otherwise they
        /// would be this [`Placed::Duplicate`].
        Behind(Code, MessageId, Option<Offset>) = 5,
    }
}

record! {
    /// Consecutive messages with the same result.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct PlacedRun {
        /// Number of messages.
        pub count: u32,
        /// Their common result.
        pub placed: Placed,
    }
}

/// Adds the result of `count` further messages.
#[inline]
pub fn extend_runs(runs: &mut Vec<PlacedRun>, placed: Placed, count: u32) {
    let next = |run: &PlacedRun| {
        let count = u64::from(run.count);
        let plus = |first: Offset| Offset(first.0 + count);
        match run.placed {
            Placed::New(first) => Placed::New(plus(first)),
            Placed::Seen(first) => Placed::Seen(first.map(plus)),
            Placed::Duplicate(id, first) => Placed::Duplicate(id.plus(count), first.map(plus)),
            Placed::Behind(code, id, at) => Placed::Behind(code, id.plus(count), at.map(plus)),
            other => other,
        }
    };
    match runs.last_mut() {
        Some(run) if next(run) == placed => run.count += count,
        _ => runs.extend((count > 0).then_some(PlacedRun { count, placed })),
    }
}
