//! The bytes of a state on their way to another replica, which neither side handles all at once.
//!
//! First come the packed chunks, which are nearly all of a backlog: the sender does not copy them,
//! and the receiver checks each as it arrives. A chunk begins like a state, with the data format,
//! but has [`CHUNK_FOLLOWS`] for the time. Then comes the state.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};
use swarmmq_codec::{DecodeError, Reader, put_number};

use super::{Bugs, CHUNK_FOLLOWS, Chunk, Form, Packed, Queue, State};

impl State {
    /// Encodes the state for another replica, in pieces whose concatenation a [`Decoder`] reads.
    /// Cost: O(chunks), and all that is not packed.
    pub fn to_portable(&self) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        for chunk in self.queues.values().flat_map(Queue::chunks).filter_map(Chunk::packed) {
            let (bytes, _, deleted) = chunk.encoded();
            let mut head = vec![self.format];
            let numbers = [CHUNK_FOLLOWS, deleted.len() as u64].into_iter();
            let numbers = numbers.chain(deleted.iter().copied());
            numbers.chain([bytes.len() as u64]).for_each(|number| put_number(&mut head, number));
            pieces.extend([head.into(), bytes.clone()]);
        }
        pieces.push(self.put(Form::Portable).into());
        pieces
    }

    /// Does the work of a [`Decoder`] in one step.
    pub fn read_portable(bytes: &[u8], bugs: Bugs) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::default();
        decoder.add(bytes);
        decoder.finish(bugs)
    }
}

/// Decodes the bytes of [`State::to_portable`] as they arrive, cut at any places.
#[derive(Debug, Default)]
pub struct Decoder {
    chunks: VecDeque<Packed>,
    rest: BytesMut,
}

impl Decoder {
    /// Takes the next bytes. Cost: O(bytes).
    pub fn add(&mut self, bytes: &[u8]) {
        self.rest.extend_from_slice(bytes);
        // What is no chunk, or none yet, stays for `finish` to judge.
        while let Ok(Some((chunk, length))) = first_chunk(&self.rest) {
            self.chunks.push_back(chunk);
            self.rest.advance(length);
        }
    }

    /// The state, after its last bytes. All its payloads are missing: see [`State::holes`].
    pub fn finish(self, bugs: Bugs) -> Result<State, DecodeError> {
        let Self { mut chunks, rest } = self;
        first_chunk(&rest)?;
        let miscounted = DecodeError::Invalid("number of chunks");
        let next_chunk = &mut |_: &mut Reader| chunks.pop_front().ok_or(miscounted.clone());
        let state = State::read_with(rest.freeze(), Form::Portable, next_chunk, bugs)?;
        if chunks.is_empty() { Ok(state) } else { Err(miscounted) }
    }
}

/// The chunk that `bytes` begin with, and its length. `None`: they begin with the state.
fn first_chunk(bytes: &[u8]) -> Result<Option<(Packed, usize)>, DecodeError> {
    let mut r = Reader::new(bytes);
    let (_format, CHUNK_FOLLOWS) = (r.u8()?, r.number()?) else { return Ok(None) };
    let count = r.length()?;
    let deleted = r.list(count, 1, "deleted", Reader::number)?;
    let length = r.length()?;
    let chunk = Packed::read(Bytes::copy_from_slice(r.slice(length)?), false, &deleted)?;
    Ok(Some((chunk, r.position())))
}
