//! The state of a shard in a backup, and the files of entries that continue it.
//!
//! ```text
//! state file    | term u64 | state, as in a snapshot |
//! entries file  | index u64 | term u64 | length u32 | entry | ...
//! ```
//! Entries that change only the membership have length 0: a copy has no replicas.

use bytes::Bytes;
use swarmmq_protocol::{
    envelope,
    id::{Address, Term},
    time::WallTime,
};

use super::CopyError;
use crate::{
    bug::Bugs,
    codec::Reader,
    log::{Position, crc32c},
    shard::{
        event::{Entry, Event},
        queue::Message,
        state::{State, live_segments},
    },
};

/// Bytes before each entry in a file.
const ENTRY_HEAD_BYTES: usize = 20;

/// A shard as of one entry of its log.
#[derive(Clone, Debug)]
pub struct Image {
    pub(super) state: State,
    /// Term of the latest applied entry.
    pub(super) term: u64,
}

/// Where the sealed bytes of a message are in a backup.
#[derive(Clone, Debug)]
pub struct Payload {
    /// Queue of the message.
    pub address: Address,
    /// Offset of the message in the shard.
    pub offset: u64,
    /// Number of the file, and first byte in it.
    pub place: Position,
    length: u32,
    crc: u32,
}

impl Payload {
    /// The sealed message, if the content of its file has it intact.
    pub fn cut_from<'a>(&self, file: &'a [u8]) -> Result<&'a [u8], CopyError> {
        let from = self.place.offset as usize;
        let sealed = file.get(from..from + self.length as usize).filter(|sealed| crc32c(sealed) == self.crc);
        sealed.ok_or_else(|| CopyError::Payload(self.address.clone()))
    }
}

impl Image {
    /// Decodes a state file.
    pub fn read(file: &[u8]) -> Result<Self, CopyError> {
        let (term, state) = file.split_first_chunk().ok_or(CopyError::Malformed)?;
        Ok(Self { term: u64::from_be_bytes(*term), state: State::read(state, Bugs::NONE)? })
    }

    /// Encodes a state file.
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.term.to_be_bytes()[..], &self.state.to_bytes()].concat()
    }

    /// Queues, groups and catalog.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Index and term of the latest entry.
    pub fn last_entry(&self) -> (u64, Term) {
        (self.state.applied, Term(self.term))
    }

    /// All messages, by queue and offset.
    pub fn payloads(&self) -> impl Iterator<Item = Payload> {
        self.messages().map(|(address, offset, message)| {
            let Message { place, length, crc, .. } = *message;
            Payload { address: address.clone(), offset, place, length, crc }
        })
    }

    pub(super) fn messages(&self) -> impl Iterator<Item = (&Address, u64, &Message)> {
        self.state.queues.iter().flat_map(|(address, queue)| {
            queue.messages.iter().map(move |(offset, message)| (address, *offset, message))
        })
    }

    /// Gives every message another position.
    pub(super) fn relocate(&mut self, place_of: impl Fn(&Message) -> Position) {
        let messages = self.state.queues.values_mut().flat_map(|queue| queue.messages.values_mut());
        messages.for_each(|message| message.place = place_of(message));
        self.state.live = live_segments(&self.state.queues);
    }

    /// Applies the entries of file `number` up to the first one that is stamped after `until`.
    /// Returns whether it reached the end of the file.
    pub fn replay(&mut self, number: u32, file: &Bytes, until: WallTime) -> Result<bool, CopyError> {
        let mut reader = Reader::new(file);
        while !reader.is_empty() {
            let (index, term, length) = (reader.u64()?, reader.u64()?, reader.u32()?);
            let place = Position { segment: number, offset: reader.position() as u32 };
            let entry = decode(&file.slice_ref(reader.take(length as usize)?))?;
            if entry.as_ref().is_some_and(|entry| entry.time > until) {
                return Ok(false);
            }
            self.apply((index, term), place, entry)?;
        }
        Ok(true)
    }

    /// Applies an entry and appends it to file `number`. After an error both are unchanged.
    pub(super) fn append(
        &mut self,
        (index, term): (u64, u64),
        data: &Bytes,
        (number, file): (u32, &mut Vec<u8>),
    ) -> Result<(), CopyError> {
        let place = Position { segment: number, offset: (file.len() + ENTRY_HEAD_BYTES) as u32 };
        self.apply((index, term), place, decode(data)?)?;
        file.extend_from_slice(&index.to_be_bytes());
        file.extend_from_slice(&term.to_be_bytes());
        file.extend_from_slice(&(data.len() as u32).to_be_bytes());
        file.extend_from_slice(data);
        Ok(())
    }

    fn apply(
        &mut self,
        (index, term): (u64, u64),
        place: Position,
        entry: Option<Entry>,
    ) -> Result<(), CopyError> {
        if self.state.applied.checked_add(1) != Some(index) {
            return Err(CopyError::Malformed);
        }
        if let Some(Entry { time, events }) = entry {
            for event in &events {
                self.state.apply(time, place, event);
            }
        }
        self.state.applied_to(index);
        self.term = term;
        Ok(())
    }

    /// The closest state for a `time` that no entries lead to: the messages of `earlier`, and those
    /// of `later` that were published by then.
    ///
    /// Groups are as far as in `earlier`, so they may get a message again. A message that neither
    /// state has is missing. Also returns an upper limit for the number of these.
    pub fn between(earlier: Option<Self>, mut later: Self, time: WallTime) -> (Self, u64) {
        let first_new = earlier.as_ref().map_or(0, |image| image.state.next_offset);
        let newer = || later.messages().filter(|(_, _, message)| message.published_at > time);
        let end =
            newer().map(|(_, _, message)| message.accepted_as.0).fold(later.state.next_offset, u64::min);
        let present = later.messages().filter(|(_, offset, _)| (first_new..end).contains(offset)).count();
        let missing_max = end.saturating_sub(first_new).saturating_sub(present as u64);
        let newer: Vec<_> = newer().map(|(address, offset, _)| (address.clone(), offset)).collect();
        newer.iter().for_each(|(address, offset)| later.state.drop_message(address, *offset));
        // Otherwise a dropped message could never be sent again.
        later.state.dedup_keys.forget_after(time);
        let Some(mut image) = earlier else { return (later, missing_max) };
        image.state.next_offset = first_new.max(later.state.next_offset);
        for (address, mut queue) in later.state.queues {
            let mut messages = std::mem::take(&mut queue.messages);
            // The earlier state has the others, at the offsets that they had then.
            messages.retain(|_, message| message.accepted_as.0 >= first_new);
            if messages.is_empty() {
                continue;
            }
            queue.bytes = 0;
            for group in queue.groups.values_mut() {
                group.settled.retain(|offset| messages.contains_key(offset));
                group.retries.retain(|offset, _| messages.contains_key(offset));
            }
            // The address was removed and created again before these messages were published.
            image.state.remove_queue(&address, queue.revision.saturating_sub(1));
            image.state.queues.entry(address.clone()).or_insert(queue);
            messages.into_iter().for_each(|(at, message)| image.state.add(address.clone(), at, message));
        }
        (image, missing_max)
    }
}

/// Decodes an entry, and checks what `apply` trusts a leader to have checked.
fn decode(data: &Bytes) -> Result<Option<Entry>, CopyError> {
    if data.is_empty() {
        return Ok(None);
    }
    let entry = Entry::read(data)?;
    for event in &entry.events {
        let Event::Published { messages, .. } = event else { continue };
        let mut rest = &messages[..];
        while !rest.is_empty() {
            (_, rest) = envelope::split_sealed(rest).map_err(|_| CopyError::Malformed)?;
        }
    }
    Ok(Some(entry))
}
