//! Checks the records of one segment piece by piece, while the node runs.
//!
//! It only finds where the chain of whole records ends. Every segment has such a place, because
//! old bytes follow its last record. It is damage if something that is needed lies behind it.

use swarmmq_queues::payload::Position;

use super::{
    Config, Extent,
    record::{self, RECORD_HEADER_BYTES, SegmentId, next_chain},
    segment::{SEGMENT_HEADER_BYTES, SegmentHeader},
};

/// Length of one read. A batch can wait for one, so it is short.
pub const PIECE_BYTES: u32 = 256 << 10;

/// The progress in one segment. It holds at most one record and one piece.
#[derive(Debug)]
pub struct Verifier {
    config: Config,
    /// End of the whole records so far.
    end: Position,
    /// `None`: the header of the segment comes next.
    chain: Option<u64>,
    /// What was read behind `end`.
    rest: Vec<u8>,
}

impl Verifier {
    /// Begins with the header of `segment`.
    pub fn new(config: Config, segment: u32) -> Self {
        Self { config, end: Position { segment, offset: 0 }, chain: None, rest: Vec::new() }
    }

    /// End of the whole records so far.
    pub fn end(&self) -> Position {
        self.end
    }

    /// The next piece to read.
    pub fn next_piece(&self) -> Extent {
        let place = Position { offset: self.end.offset + self.rest.len() as u32, ..self.end };
        Extent { place, length: PIECE_BYTES.min(self.config.segment_bytes - place.offset) }
    }

    /// Checks the next piece. Returns whether the chain can continue in a further one.
    pub fn push(&mut self, piece: &[u8]) -> bool {
        let mut rest = std::mem::take(&mut self.rest);
        rest.extend_from_slice(piece);
        let mut at = 0;
        while let Some(length) = self.length_at(&rest[at..]) {
            let Some(bytes) = rest.get(at..at + length) else {
                rest.drain(..at);
                self.rest = rest;
                return !piece.is_empty();
            };
            let Some(chain) = self.chain_after(bytes) else { break };
            (self.chain, at) = (Some(chain), at + length);
            self.end.offset += length as u32;
        }
        false
    }

    /// Bytes that the header or record at `end` needs, as far as `bytes` tell. `None`: there cannot
    /// be one.
    fn length_at(&self, bytes: &[u8]) -> Option<usize> {
        let length = match self.chain {
            None => SEGMENT_HEADER_BYTES as usize,
            Some(_) if bytes.len() < RECORD_HEADER_BYTES => RECORD_HEADER_BYTES,
            Some(_) => record::length_of(bytes)?,
        };
        (length <= (self.config.segment_bytes - self.end.offset) as usize).then_some(length)
    }

    fn chain_after(&self, bytes: &[u8]) -> Option<u64> {
        let (log_id, segment) = (self.config.log_id, self.end.segment);
        let Some(chain) = self.chain else {
            return Some(SegmentHeader::read(bytes, log_id, segment)?.chain);
        };
        let found =
            record::read(SegmentId { log_id, segment }, bytes).filter(|it| it.chain == chain)?;
        Some(next_chain(chain, found.crc))
    }
}
