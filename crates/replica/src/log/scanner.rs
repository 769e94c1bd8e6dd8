//! Finds the whole records of one segment piece by piece, also behind damage.
//!
//! It ignores the chain, so a record can be one that was written and never synced. Its reader
//! must know from elsewhere what it looks for.

use swarmmq_queues::payload::Position;

use super::{
    Config, Extent,
    record::{self, ALIGN, RECORD_HEADER_BYTES, RecordRef, could_be_batch},
    segment::SEGMENT_HEADER_BYTES,
    verifier::PIECE_BYTES,
};

/// The progress in one segment. It holds at most one record and one piece.
#[derive(Debug)]
pub struct Scanner {
    config: Config,
    /// Where the next record can begin.
    next: Position,
    /// What was read from there on.
    rest: Vec<u8>,
    /// Whether a whole record ends there.
    follows_record: bool,
    /// Bytes that checksums may still cover in vain. Old records in a reused file take up to its
    /// size, but a message can look like any number of headers. Without them, only a batch record
    /// ends a damaged range.
    spare_bytes: usize,
}

impl Scanner {
    /// Begins behind the header of `segment`.
    pub fn new(config: Config, segment: u32) -> Self {
        let next = Position { segment, offset: SEGMENT_HEADER_BYTES };
        let spare_bytes = 4 * config.segment_bytes as usize;
        Self { config, next, rest: Vec::new(), follows_record: true, spare_bytes }
    }

    /// The next piece to read.
    pub fn next_piece(&self) -> Extent {
        let place = Position { offset: self.next.offset + self.rest.len() as u32, ..self.next };
        Extent { place, length: PIECE_BYTES.min(self.config.segment_bytes - place.offset) }
    }

    /// Visits the records that end in the next piece. An empty one ends the segment.
    pub fn push(&mut self, piece: &[u8], mut visit: impl FnMut(RecordRef<'_>)) {
        let mut rest = std::mem::take(&mut self.rest);
        rest.extend_from_slice(piece);
        let mut at = 0;
        while let Some(head) = rest.get(at..at + RECORD_HEADER_BYTES) {
            let length = self.length_of(head);
            let bytes = length.and_then(|length| rest.get(at..at + length));
            if length.is_some() && bytes.is_none() && !piece.is_empty() {
                break;
            }
            let found = bytes.and_then(|it| record::verify(self.config.log_id, self.next, it));
            self.follows_record = found.map(&mut visit).is_some();
            let mut passed = bytes.map_or(0, <[u8]>::len);
            if !self.follows_record {
                (self.spare_bytes, passed) = (self.spare_bytes.saturating_sub(passed), ALIGN);
            }
            at += passed;
            self.next.offset += passed as u32;
        }
        rest.drain(..at);
        self.rest = rest;
    }

    /// Size of the record that `head` would begin, if that is worth a checksum.
    fn length_of(&self, head: &[u8]) -> Option<usize> {
        let length = record::length_of(head).filter(|_| head != [0; RECORD_HEADER_BYTES])?;
        let fits = length <= (self.config.segment_bytes - self.next.offset) as usize;
        let is_paid = self.follows_record || length <= self.spare_bytes || could_be_batch(head);
        (fits && is_paid).then_some(length)
    }
}
