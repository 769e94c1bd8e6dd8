//! The line in which the ready messages of a group wait, and whose turn it is. `scheduling.rs` has
//! the rule.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{delivery::Priority, id::KeyHash};

use super::{bounds::Limits, runs::Runs};

/// Turns after which the priorities repeat.
pub(super) const CYCLE: usize = 13;

/// Messages that take turns as one: those of a key, and with order `none` of one priority too.
pub(crate) type Flow = (KeyHash, Priority);

/// Place of a message in the lines. Sorted by line, then from its front to its back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(super) priority: Priority,
    pub(super) standing: Standing,
    /// An offset, and a number that sorts the keys which went to the back after it.
    pub(super) rank: (u64, u64),
    pub(crate) offset: u64,
}

impl Place {
    /// The place of a message that only its offset decides about.
    pub(crate) fn at(priority: Priority, offset: u64) -> Self {
        Self { priority, standing: Standing::New, rank: (offset, 0), offset }
    }
}

/// The first place among `lines` in that of `priority`, with this standing or a later one.
pub(super) fn first_in(
    lines: &BTreeSet<Place>,
    priority: Priority,
    standing: Standing,
) -> Option<Place> {
    let start = Place { priority, standing, rank: (0, 0), offset: 0 };
    lines.range(start..).next().filter(|it| it.priority == priority).copied()
}

/// What a checkout needs to know of its shard and its address.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rule {
    /// With order `key`: a leased message is followed by the next one of its key.
    pub(crate) batches_keys: bool,
    pub(crate) runs: Runs,
    pub(crate) max_age: Duration,
    pub(crate) limits: Limits,
}

variants! {
    /// The part of its line in which a message waits. With order `key` that is always the last one.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Standing {
        /// It came back unprocessed, or with order `total` from a lost consumer. Such messages are
        /// first, by offset, and use up no turn (safety rule 8).
        Returned = 0,
        /// It has failed or was deferred. Retries go by this number, in the order in which they
        /// came back, so one that always fails holds up no other.
        Retry(u64) = 1,
        /// The group has not had it since it joined the tail.
        New = 2,
    }
}

record! {
    /// What a group remembers of earlier checkouts.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Rotation {
        /// Place in the [`CYCLE`] of priorities.
        pub(crate) served: u8 [max CYCLE - 1],
        /// Rank of the key that went to the back last. It only rises, also if the newest messages
        /// are deleted.
        pub(super) back: (u64, u64),
        /// Number of retries so far.
        pub(super) retries: u64,
        /// Lines in which a retry had the latest turn, so that a new message has the next.
        pub(super) after_retry: BTreeSet<Priority>,
        pub(super) of_flows: BTreeMap<Flow, (u64, u64)>,
    }
}

impl Rotation {
    pub(crate) fn forget(&mut self, flow: Flow) {
        self.of_flows.remove(&flow);
    }

    pub(crate) fn forget_all(&mut self) {
        self.of_flows.clear();
    }

    /// The standing behind all earlier retries.
    pub(crate) fn next_retry(&mut self) -> Standing {
        self.retries += 1;
        Standing::Retry(self.retries)
    }

    /// Passes the turn on after a lease from `place`.
    pub(crate) fn advance(&mut self, place: Place, is_mixed: bool) {
        self.served = if is_mixed { (self.served + 1) % CYCLE as u8 } else { 0 };
        match place.standing {
            Standing::Returned => {}
            Standing::Retry(_) => _ = self.after_retry.insert(place.priority),
            Standing::New => _ = self.after_retry.remove(&place.priority),
        }
    }
}
