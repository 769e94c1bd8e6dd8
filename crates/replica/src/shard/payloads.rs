//! The payloads in a replica's log: where they lie, reads through the cache, and copies that free
//! old segments.

use bytes::Bytes;
use swarmmq_protocol::{
    error::Code,
    id::{Address, Offset},
};
use swarmmq_queues::{
    message::MessageName,
    payload::{NOWHERE, Position, crc32c},
};

use super::{Work, cache::Fetched, store::Store};
use crate::log::Writer;

impl Store {
    /// Live messages with payloads in `segment`. Cost: O(chunks + these messages).
    pub fn messages_in(
        &self,
        segment: u32,
    ) -> impl Iterator<Item = (Address, Offset, Position, u32)> {
        self.state.data.with_payloads().flat_map(move |(address, index)| {
            index
                .in_segment(segment)
                .map(|(at, it)| (address.clone(), Offset(at), it.place, it.length))
        })
    }

    /// Whether the message exists and its payload is at `place`.
    pub fn lies_at(&self, address: &Address, offset: Offset, place: Position) -> bool {
        let message = self.state.data.stored(address, offset.0);
        message.is_some_and(|message| message.place == place)
    }

    /// Verifies a live message's payload and appends a copy of it. `None`: no copy was written.
    pub fn write_moved(
        &mut self,
        log: &mut Writer,
        address: &Address,
        offset: Offset,
        sealed: &[u8],
    ) -> Option<Position> {
        let message = self.state.data.stored(address, offset.0)?;
        if crc32c(sealed) != message.crc {
            self.lose(address, offset);
            return None;
        }
        Some(self.records.append_moved(address, offset.0, sealed, log))
    }

    /// The copy is synced. The message uses it from now on.
    pub fn set_place(&mut self, address: &Address, offset: Offset, place: Position) {
        self.state.data.set_place(address, offset.0, place);
    }

    /// Payload of a message for a reader outside any group. `None`: it is not in memory, and a read
    /// is requested.
    pub fn peek(
        &mut self,
        place: Position,
        length: u32,
        crc: u32,
        work: &mut Work,
    ) -> Option<Result<Bytes, Code>> {
        if place == NOWHERE {
            return Some(Err(Code::Corrupt));
        }
        match self.cache.get(place, length) {
            Fetched::Written(sealed) => Some(Ok(sealed)),
            Fetched::Read(sealed) if crc32c(&sealed) == crc => Some(Ok(sealed)),
            Fetched::Read(_) => {
                self.lose_at(place);
                Some(Err(Code::Corrupt))
            }
            Fetched::Missing => {
                work.reads.extend(self.cache.request(place, length));
                None
            }
        }
    }

    /// Takes bytes that were requested from the log. An unreadable range counts as damaged, like
    /// bytes with a wrong checksum, once the message alone is unreadable too.
    pub fn read(&mut self, place: Position, result: Result<Bytes, String>) {
        let is_for_cache = self.cache.awaits(place);
        let can_read_less = self.cache.read_ended(place, result.is_ok());
        match result {
            Ok(bytes) if is_for_cache => self.cache.fetched(place, bytes),
            Ok(bytes) => self.read_again(place, &bytes),
            Err(_) if can_read_less || !is_for_cache => {}
            Err(_) => self.lose_at(place),
        }
    }

    /// Checks the messages within `bytes`, which were read at `place`.
    pub fn check_read(&mut self, place: Position, bytes: &[u8]) {
        let range = [(place, Position { offset: place.offset + bytes.len() as u32, ..place })];
        let wrong =
            self.state.data.overlapping(&range).filter_map(|(address, (offset, message))| {
                let from = message.place.offset.checked_sub(place.offset)? as usize;
                let sealed = bytes.get(from..from + message.length as usize)?;
                (crc32c(sealed) != message.crc).then(|| (address.clone(), Offset(offset)))
            });
        for (address, offset) in Vec::from_iter(wrong) {
            self.lose(&address, offset);
        }
    }

    /// Bytes that were read from disk and are still in memory.
    pub fn read_bytes(&self) -> usize {
        self.cache.read_bytes()
    }

    /// Drops what is cached of messages that are gone.
    pub fn forget_departed(&mut self) {
        self.cache.retain(|segment| self.state.data.live_segments().contains_key(&segment));
    }

    /// Bytes of recently written entries in memory.
    pub fn cache_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// Drops payload bytes from memory, oldest first.
    pub fn shrink_cache(&mut self, bytes_max: usize) {
        self.cache.shrink(bytes_max);
    }

    /// Finds the payload of a message: position, length and checksum.
    pub fn find_payload(&self, name: &MessageName) -> Option<(Position, u32, u32)> {
        let there = self.state.data.copies(name).find(|message| message.place != NOWHERE)?;
        Some((there.place, there.length, there.crc))
    }

    /// Bytes of a payload, if they are in memory.
    pub fn cached(&self, place: Position, length: u32) -> Option<Bytes> {
        match self.cache.get(place, length) {
            Fetched::Written(sealed) | Fetched::Read(sealed) => Some(sealed),
            Fetched::Missing => None,
        }
    }
}
