//! The bytes of a state on their way to another replica, which neither side handles all at once.
//!
//! First come the packed chunks, which are nearly all of a backlog: the sender does not copy them,
//! and the receiver checks each as it arrives. Each begins with the number [`CHUNK_FOLLOWS`], with
//! which the bytes after the last one must not begin. The state then only marks their places.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};
use swarmmq_codec::{DecodeError, Reader, put_number};

use super::{Bugs, CHUNK_FOLLOWS, Chunk, Form, Packed, Queue, State};

impl State {
    /// The packed chunks, in pieces whose concatenation [`Chunks`] reads. Cost: O(chunks).
    pub fn portable_chunks(&self) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        for chunk in self.queues.values().flat_map(Queue::chunks).filter_map(Chunk::packed) {
            let ((bytes, _, deleted), mut head) = (chunk.encoded(), Vec::new());
            let numbers = [CHUNK_FOLLOWS, deleted.len() as u64].into_iter();
            let numbers = numbers.chain(deleted.iter().copied());
            numbers.chain([bytes.len() as u64]).for_each(|number| put_number(&mut head, number));
            pieces.extend([head.into(), bytes.clone()]);
        }
        pieces
    }
}

/// The chunks that have arrived.
#[derive(Debug, Default)]
pub struct Chunks(VecDeque<Packed>);

impl Chunks {
    /// Takes the complete chunks from the front of `bytes`. Cost: O(their bytes).
    pub fn take_from(&mut self, bytes: &mut BytesMut) {
        // What is no chunk, or none yet, stays for the reader of the rest to judge.
        while let Ok(Some((chunk, length))) = first_chunk(bytes) {
            self.0.push_back(chunk);
            bytes.advance(length);
        }
    }

    /// Decodes a state in [`Form::Portable`]. All its payloads are missing: see [`State::holes`].
    pub fn read_state(mut self, r: &mut Reader, bugs: Bugs) -> Result<State, DecodeError> {
        let miscounted = DecodeError::Invalid("number of chunks");
        let next_chunk = &mut |_: &mut Reader| self.0.pop_front().ok_or(miscounted.clone());
        let state = State::read_with(r, Form::Portable, next_chunk, bugs)?;
        if self.0.is_empty() { Ok(state) } else { Err(miscounted) }
    }
}

/// The chunk that `bytes` begin with, and its length. `None`: they begin with the state.
fn first_chunk(bytes: &[u8]) -> Result<Option<(Packed, usize)>, DecodeError> {
    let mut r = Reader::new(bytes);
    let CHUNK_FOLLOWS = r.number()? else { return Ok(None) };
    let count = r.length()?;
    let deleted = r.list(count, 1, "deleted", Reader::number)?;
    let length = r.length()?;
    let chunk = Packed::read(Bytes::copy_from_slice(r.slice(length)?), false, &deleted)?;
    Ok(Some((chunk, r.position())))
}
