//! The write-ahead log of a node, shared by all its shards. It stores records and does not know
//! their meaning.
//!
//! The log consists of segments of fixed size. [`Writer`] places records and collects them into
//! batches. The shell writes and syncs the batches. After a restart [`Recovery`] reads them back
//! and tells whole records, a torn tail and corruption apart. Layout and crash cases:
//! docs/decisions/0003-log-record-layout.md.

pub mod record;
pub mod recovery;
pub mod scanner;
pub mod segment;
pub mod verifier;
pub mod writer;

#[cfg(test)]
mod tests;

use bytes::Bytes;
use swarmmq_codec::record;
use swarmmq_queues::payload::Position;

pub use self::{
    record::{MAX_BODY_BYTES, RecordRef},
    recovery::{Recovery, Verdict},
    segment::SEGMENT_HEADER_BYTES,
    writer::Writer,
};

record! {
    /// Consecutive bytes of one segment.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Extent {
        /// Position of the first byte.
        pub place: Position,
        /// Number of bytes.
        pub length: u32,
    }
}

/// Settings that all segments of one log share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// Size of every segment, in bytes.
    pub segment_bytes: u32,
    /// Random id of the log; segments of another log are recognised by it.
    pub log_id: u128,
}

/// Where writing continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tail {
    /// Position of the next byte; offset 0: the segment has not been started.
    pub position: Position,
    /// End of the hash chain.
    pub chain: u64,
    /// Number of the next batch.
    pub batch: u64,
}

impl Tail {
    /// Tail of an empty log.
    pub const fn fresh() -> Self {
        Self { position: Position { segment: 1, offset: 0 }, chain: 0, batch: 1 }
    }
}

/// Bytes to write into one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentWrite {
    /// Number of the segment.
    pub segment: u32,
    /// First byte to write.
    pub offset: u32,
    /// Content, one part after the other.
    pub parts: Vec<Bytes>,
    /// Whether the segment starts here and needs a file.
    pub fresh: bool,
}

impl SegmentWrite {
    /// Length of the content in bytes.
    pub fn length(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// The content in one piece. Cost: a copy, if it has several parts.
    pub fn to_bytes(&self) -> Bytes {
        match &self.parts[..] {
            [only] => only.clone(),
            parts => parts.concat().into(),
        }
    }
}

/// One batch. The shell executes all writes, then syncs them, then reports the batch as synced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// Number of the batch.
    pub batch: u64,
    /// In order; more than one if the batch continues in the next segment.
    pub writes: Vec<SegmentWrite>,
}
