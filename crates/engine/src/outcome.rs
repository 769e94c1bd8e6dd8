//! What applying an event yields, in the catalog and in the queues alike.

use swarmmq_protocol::{error::Code, id::Offset};

/// Result of one event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Applied, now or earlier.
    Done,
    /// Applied to this number of messages.
    Count(u64),
    /// Results for all messages of a publish, in order.
    Placed(Vec<PlacedRun>),
    /// Offsets of the messages that a checkout has leased, in the order of their delivery.
    Leased(Vec<Offset>),
    /// Refused; nothing changed.
    Refused(Code),
}

/// Result for consecutive messages of one publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placed {
    /// Stored now, at consecutive offsets from this one.
    New(Offset),
    /// Stored or skipped before. Holds the first message's offset if it is still known.
    Seen(Option<Offset>),
    /// Certainly not stored.
    Refused(Code),
}

/// Consecutive messages with the same result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacedRun {
    /// Number of messages.
    pub count: u32,
    /// Their common result.
    pub placed: Placed,
}
