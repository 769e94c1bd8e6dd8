//! Copies received bytes to where they stay: a long frame or packet gets a buffer of its own
//! length.
//!
//! It checks nothing, and holds back at most an incomplete length. Its pieces are the stream,
//! whatever that contains. Those of one frame are adjacent, so that [`Pieces`] joins them for free.

use std::collections::VecDeque;

use bytes::BytesMut;
use swarmmq_replica::wire::packet::OWN_BUFFER_BYTES;

/// A length is only a claim. So many bytes are believed, or twice what the peer has lately sent.
const BELIEVED_BYTES: usize = 32 << 10;

/// The state of one stream of frames that each begin with a length of four bytes.
#[derive(Debug)]
pub(crate) struct Framer {
    /// Bytes of a frame that its length does not count.
    header_bytes: usize,
    /// The bytes of the next length that have arrived.
    length: Vec<u8>,
    /// Of the current frame: all its bytes, those that have not arrived, and room for them.
    total: usize,
    missing: usize,
    buffer: BytesMut,
    /// The longest of the recent frames.
    longest: usize,
}

impl Framer {
    pub(crate) fn new(header_bytes: usize) -> Self {
        let (length, buffer) = Default::default();
        Self { header_bytes, length, total: 0, missing: 0, buffer, longest: 0 }
    }

    fn total_of(&self, start: &[u8]) -> Option<usize> {
        Some(u32::from_be_bytes(*start.first_chunk()?) as usize + self.header_bytes)
    }

    /// Takes the next bytes of the stream.
    pub(crate) fn push(&mut self, mut bytes: &[u8], pieces: &mut Pieces) {
        while !bytes.is_empty() {
            if self.missing == 0 && !self.begin_frame(&mut bytes, pieces) {
                return;
            }
            let part = bytes.split_off(..self.missing.min(bytes.len())).expect("it has so many");
            self.buffer.extend_from_slice(part);
            self.missing -= part.len();
            if self.missing == 0 {
                self.longest = self.total.max(self.longest - self.longest / 16);
                pieces.push(std::mem::take(&mut self.buffer));
            } else {
                pieces.push(self.buffer.split());
            }
        }
    }

    /// Takes whole short frames as one piece, and the length of the next. Returns whether that is
    /// complete.
    fn begin_frame(&mut self, bytes: &mut &[u8], pieces: &mut Pieces) -> bool {
        let mut end = 0;
        while self.length.is_empty()
            && let Some(total) = self.total_of(&bytes[end..])
            && total < OWN_BUFFER_BYTES
            && end + total <= bytes.len()
        {
            end += total;
        }
        pieces.push(bytes.split_off(..end).expect("it has so many").into());
        let wanted = bytes.len().min(4 - self.length.len());
        self.length.extend_from_slice(bytes.split_off(..wanted).expect("it has so many"));
        let Some(total) = self.total_of(&self.length) else { return false };
        (self.total, self.missing) = (total, total - 4);
        self.buffer = BytesMut::with_capacity(total.min(BELIEVED_BYTES.max(2 * self.longest)));
        self.buffer.extend(self.length.drain(..));
        true
    }

    /// Bytes that it has reserved.
    pub(crate) fn held_bytes(&self) -> usize {
        self.buffer.capacity()
    }
}

/// Received bytes that no reader has taken yet.
#[derive(Debug, Default)]
pub(crate) struct Pieces {
    all: VecDeque<BytesMut>,
    bytes: usize,
}

impl Pieces {
    pub(crate) fn len(&self) -> usize {
        self.bytes
    }

    pub(crate) fn push(&mut self, piece: BytesMut) {
        self.bytes += piece.len();
        if !piece.is_empty() {
            self.all.push_back(piece);
        }
    }

    /// Moves all pieces of `later` to its end.
    pub(crate) fn append(&mut self, later: &mut Self) {
        self.bytes += std::mem::take(&mut later.bytes);
        self.all.append(&mut later.all);
    }

    /// Appends its first piece to `buffer`. False: it has none. An empty `buffer` then holds no
    /// memory.
    pub(crate) fn move_first(&mut self, buffer: &mut BytesMut) -> bool {
        let first = self.all.pop_front().unwrap_or_default();
        let bytes = first.len();
        self.bytes -= bytes;
        buffer.unsplit(first);
        bytes > 0
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::split_mix::mix;

    use super::*;

    fn frame(length: usize) -> Vec<u8> {
        (length as u32).to_be_bytes().into_iter().chain((0..length).map(|it| it as u8)).collect()
    }

    #[test]
    fn the_pieces_are_the_stream_wherever_it_is_cut() {
        let lengths = [0, 1, 9, 20_000, 0, 70_000, 5, 300_000, 3];
        let stream = lengths.map(frame).concat();
        for seed in 0..50 {
            let (mut framer, mut pieces, mut rest) =
                (Framer::new(4), Pieces::default(), &stream[..]);
            while !rest.is_empty() {
                let draw = mix(seed << 32 | rest.len() as u64);
                let count = rest.len().min(1 + (draw as u16 >> (draw >> 60)) as usize);
                framer.push(rest.split_off(..count).unwrap(), &mut pieces);
            }
            let mut joined = BytesMut::new();
            while pieces.move_first(&mut joined) {}
            assert!(joined == stream && framer.held_bytes() == 0, "seed {seed}");
        }
    }

    #[test]
    fn a_length_is_believed_as_far_as_earlier_frames_have_kept_theirs() {
        let (mut framer, mut pieces) = (Framer::new(4), Pieces::default());
        let mut is_in_place = |length| {
            let (mut buffer, mut starts) = (BytesMut::new(), Vec::new());
            for chunk in frame(length).chunks(10_000) {
                framer.push(chunk, &mut pieces);
                while pieces.move_first(&mut buffer) {}
                starts.push(buffer.as_ptr());
            }
            starts.iter().all(|start| *start == starts[0]) && buffer.capacity() == 4 + length
        };
        assert_eq!([100_000, 190_000, 900_000].map(&mut is_in_place), [false, true, false]);
    }
}
