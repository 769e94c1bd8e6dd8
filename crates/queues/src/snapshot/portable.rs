//! The bytes of a state on their way to another replica, which neither side handles all at once.
//!
//! First come the packed chunks, which are nearly all of a backlog: the sender does not copy them,
//! and the receiver checks and lists each as it arrives. Each begins with the number
//! [`CHUNK_FOLLOWS`], with which the bytes after the last one must not begin. The state then only
//! marks their places.

use std::{collections::VecDeque, sync::Arc};

use bytes::{Buf, Bytes, BytesMut};
use swarmmq_codec::{DecodeError, Reader, put_number};

use super::{Bugs, CHUNK_FOLLOWS, Chunk, ChunkSource, Form, Listing, MessageIndex, Packed, State};

/// By its number: the listing of the index that a chunk begins. `Nothing`: it continues one.
const LISTINGS: [Listing; 4] =
    [Listing::Nothing, Listing::Times, Listing::Keys, Listing::DistinctKeys];
const MISCOUNTED: DecodeError = DecodeError::Invalid("number of chunks");

impl State {
    /// The packed chunks, in pieces whose concatenation [`Chunks`] reads. Cost: O(chunks).
    pub fn portable_chunks(&self) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        for index in self.indexes() {
            let mut listing = index.listing();
            for chunk in index.chunks().filter_map(Chunk::packed) {
                let ((bytes, _, deleted), mut head) = (chunk.encoded(), Vec::new());
                let begins = std::mem::take(&mut listing) as u64;
                let numbers = [CHUNK_FOLLOWS, begins, deleted.len() as u64].into_iter();
                let numbers = numbers.chain(deleted.iter().copied()).chain([bytes.len() as u64]);
                numbers.for_each(|number| put_number(&mut head, number));
                pieces.extend([head.into(), bytes.clone()]);
            }
        }
        pieces
    }
}

/// The chunks that have arrived, in the indexes that they belong to.
#[derive(Debug, Default)]
pub struct Chunks(VecDeque<MessageIndex>);

impl Chunks {
    /// Takes the complete chunks from the front of `bytes`. Cost: O(their messages).
    pub fn take_from(&mut self, bytes: &mut BytesMut) {
        // What is no chunk, or none yet, stays for the reader of the rest to judge.
        while let Ok(Some((listing, chunk, length))) = first_chunk(bytes) {
            self.0.extend((listing != Listing::Nothing).then(|| MessageIndex::new(listing)));
            let index = self.0.back_mut().filter(|it| it.ends_before(*chunk.offsets().start()));
            let Some(index) = index else { return };
            index.push_packed(Arc::new(chunk));
            bytes.advance(length);
        }
    }

    /// The chunk with this `number` in the index that is being read. That is the next one unless it
    /// has `arrived` already.
    pub(super) fn next(
        &mut self,
        arrived: &mut Option<MessageIndex>,
        number: usize,
    ) -> Result<Arc<Packed>, DecodeError> {
        *arrived = arrived.take().or_else(|| self.0.pop_front());
        let chunk = arrived.as_ref().and_then(|index| index.chunk(number)?.shared());
        chunk.cloned().ok_or(MISCOUNTED)
    }

    /// Decodes a state in [`Form::Portable`]. All its payloads are missing: see [`State::holes`].
    pub fn read_state(
        mut self,
        r: &mut Reader,
        format: u8,
        bugs: Bugs,
    ) -> Result<State, DecodeError> {
        let state = State::read_with(
            r,
            format,
            Form::Portable,
            &mut ChunkSource::Transfer(&mut self),
            bugs,
        )?;
        if self.0.is_empty() { Ok(state) } else { Err(MISCOUNTED) }
    }
}

/// The chunk that `bytes` begin with, between its listing and its length. `None`: they begin with
/// the state.
fn first_chunk(bytes: &[u8]) -> Result<Option<(Listing, Packed, usize)>, DecodeError> {
    let mut r = Reader::new(bytes);
    let CHUNK_FOLLOWS = r.number()? else { return Ok(None) };
    let listing = *LISTINGS.get(r.number()? as usize).ok_or(DecodeError::Invalid("listing"))?;
    let count = r.length()?;
    let deleted = r.list(count, 1, "deleted", Reader::number)?;
    let length = r.length()?;
    let chunk =
        Packed::read((Bytes::copy_from_slice(r.slice(length)?), false, &deleted), |_, _| {})?;
    Ok(Some((listing, chunk, r.position())))
}
