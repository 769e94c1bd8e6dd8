//! Consecutive messages of a queue in a few bytes each.
//!
//! A chunk begins with the different heads of its messages, which records name by their number.
//! Only the first has the address.
//!
//! A record has a byte of flags, the fields that its predecessor does not predict, and the checksum
//! of its payload. Every 64th record has no predecessor, so that a lookup can start there.
//!
//! Source: the restart points of LevelDB's blocks.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use swarmmq_codec::{DecodeError, Reader, put_number};
use swarmmq_protocol::{
    envelope::Head,
    id::{Address, MessageId, Offset, Sequence},
    limits::SEQUENCE_MAX,
    time::WallTime,
};

use crate::{
    message::Message,
    owner::Owner,
    payload::{Live, NOWHERE, Position},
    usage::{MESSAGE_MEMORY_BYTES, Usage},
};

const MALFORMED: DecodeError = DecodeError::Invalid("packed chunk");
const BLOCK_MESSAGES: usize = 64;
/// Copies of the bytes that exist at the peak: while a snapshot is sent or received.
const PEAK_COPIES: u64 = 4;
/// Memory of a chunk beside its bytes.
const OVERHEAD_BYTES: u64 = 640;

// Flags: the record has this field.
const STRIDE: u8 = 1;
const GAP: u8 = 2;
const LENGTH: u8 = 4;
const TIME: u8 = 8;
const SEQUENCE: u8 = 16;
const OWNER: u8 = 32;
const DETAILS: u8 = 64;
const HEAD: u8 = 128;

/// A message as it is packed. All arithmetic wraps.
#[derive(Clone, Copy, Debug, Default)]
struct Record<'a> {
    offset: u64,
    /// Distance from the offset of its predecessor.
    stride: u64,
    /// Segment and byte of the payload.
    place: u64,
    /// Distance from the end of its predecessor's payload.
    gap: u64,
    length: u32,
    crc: u32,
    time: u64,
    /// Number of its head in the chunk.
    head: u64,
    sequence: u64,
    owner: Owner,
    /// Empty for a [plain](Message::is_plain) message.
    details: &'a [u8],
}

fn zigzag(difference: u64) -> u64 {
    difference << 1 ^ (difference as i64 >> 63) as u64
}

fn unzigzag(number: u64) -> u64 {
    number >> 1 ^ (number & 1).wrapping_neg()
}

impl<'a> Record<'a> {
    fn end(&self) -> u64 {
        self.place.wrapping_add(self.length.into())
    }

    /// Appends the successor of this record, and becomes it.
    fn put_next(&mut self, out: &mut Vec<u8>, offset: u64, message: &Message, head: u64) {
        let Message { place, length, crc, published_at, owner, .. } = *message;
        let sequence = message.sequence.0;
        let place = u64::from(place.segment) << 32 | u64::from(place.offset);
        let (stride, gap, time) =
            (offset - self.offset, place.wrapping_sub(self.end()), published_at.0);
        let (start, mut flags) = (out.len(), 0);
        out.push(0);
        for (flag, differs, number) in [
            (STRIDE, stride != self.stride, stride),
            (GAP, gap != self.gap, zigzag(gap)),
            (LENGTH, length != self.length, length.into()),
            (TIME, time != self.time, zigzag(time.wrapping_sub(self.time))),
            (HEAD, head != self.head, head),
            (SEQUENCE, sequence != self.sequence.wrapping_add(1), sequence),
        ] {
            if differs {
                flags |= flag;
                put_number(out, number);
            }
        }
        if owner != self.owner {
            flags |= OWNER;
            out.extend_from_slice(&owner.0);
        }
        if !message.is_plain(offset) {
            flags |= DETAILS;
            let mut details = Vec::with_capacity(64);
            message.put_details(&mut details, offset);
            put_number(out, details.len() as u64);
            out.extend_from_slice(&details);
        }
        out.extend_from_slice(&crc.to_be_bytes());
        out[start] = flags;
        *self =
            Self { offset, stride, place, gap, length, crc, time, head, sequence, owner, ..*self };
    }

    /// Becomes its successor.
    #[inline]
    fn read_next(&mut self, r: &mut Reader<&'a [u8]>) -> Result<(), DecodeError> {
        let (flags, end) = (r.u8()?, self.end());
        (self.sequence, self.details) = (self.sequence.wrapping_add(1), &[]);
        if flags != 0 {
            self.read_fields(flags, r)?;
        }
        self.offset = self.offset.wrapping_add(self.stride);
        (self.place, self.crc) = (end.wrapping_add(self.gap), r.u32()?);
        Ok(())
    }

    fn read_fields(&mut self, flags: u8, r: &mut Reader<&'a [u8]>) -> Result<(), DecodeError> {
        if flags & STRIDE != 0 {
            self.stride = r.number()?;
        }
        if flags & GAP != 0 {
            self.gap = unzigzag(r.number()?);
        }
        if flags & LENGTH != 0 {
            self.length = r.number()?.try_into().map_err(|_| MALFORMED)?;
        }
        if flags & TIME != 0 {
            self.time = self.time.wrapping_add(unzigzag(r.number()?));
        }
        if flags & HEAD != 0 {
            self.head = r.number()?;
        }
        if flags & SEQUENCE != 0 {
            self.sequence = r.number()?;
        }
        if flags & OWNER != 0 {
            self.owner = Owner(r.array()?);
        }
        if flags & DETAILS != 0 {
            let length = r.number()?.try_into().map_err(|_| MALFORMED)?;
            self.details = r.slice(length)?;
        }
        if self.sequence <= SEQUENCE_MAX { Ok(()) } else { Err(MALFORMED) }
    }

    #[inline]
    fn message(&self, has_place: bool, head: Arc<Head>) -> Result<Message, DecodeError> {
        let place = Position { segment: (self.place >> 32) as u32, offset: self.place as u32 };
        let mut message = Message {
            place: if has_place { place } else { NOWHERE },
            length: self.length,
            crc: self.crc,
            published_at: WallTime(self.time),
            owner: self.owner,
            ..Message::blank(Offset(self.offset), head, Sequence(self.sequence))
        };
        if !self.details.is_empty() {
            message.read_details(&mut Reader::new(self.details))?;
        }
        Ok(message)
    }
}

/// What the messages of one principal in a chunk take.
#[derive(Clone, Copy, Debug, Default)]
struct Part {
    unpacked: Usage,
    plain: u64,
}

/// A chunk of immutable records, with sums that let a search pass it without decoding it.
#[derive(Clone, Debug, Default)]
pub struct Packed {
    bytes: Bytes,
    /// False: the positions in `bytes` are those of another replica.
    has_places: bool,
    /// Offsets of the records whose messages are deleted, in order.
    deleted: Vec<u64>,
    /// Local: where the log has `bytes`, and their CRC32C.
    pub stored: Option<(Position, u32)>,
    /// Local: where it has them once more, in another segment. Never set without `stored`.
    pub mirror: Option<Position>,
    /// That of its heads.
    address: Option<Address>,
    /// First byte of each head.
    heads: Vec<u32>,
    /// Offset and first byte of each record without a predecessor.
    blocks: Vec<(u64, u32)>,
    records: usize,
    last_offset: u64,
    /// No payload of its records begins before the first position, or ends behind the second.
    span: (Position, Position),
    /// Earliest and latest `published_at` of the records.
    times: (WallTime, WallTime),
    unmarked: usize,
    ordinary: usize,
    live: Vec<(u32, Live)>,
    parts: Vec<(Owner, Part)>,
}

/// The value of `key` in a short list.
fn slot<K: PartialEq, V: Default>(list: &mut Vec<(K, V)>, key: K) -> &mut V {
    let at = list.iter().rposition(|(known, _)| *known == key).unwrap_or_else(|| {
        list.reserve_exact(1);
        list.push((key, V::default()));
        list.len() - 1
    });
    &mut list[at].1
}

impl Packed {
    /// Packs at least one message. Their offsets rise.
    pub(super) fn of<'a>(messages: impl ExactSizeIterator<Item = &'a (u64, Message)>) -> Self {
        let (mut records, mut record) = (Vec::with_capacity(messages.len() * 8), Record::default());
        let (mut chunk, mut bytes, mut numbers) = (Self::empty(true), vec![0; 2], BTreeMap::new());
        let mut latest: Option<(&Arc<Head>, u64)> = None;
        for (offset, message) in messages {
            if chunk.records.is_multiple_of(BLOCK_MESSAGES) {
                record = Record::default();
                chunk.blocks.push((*offset, records.len() as u32));
            }
            latest.take_if(|(head, _)| **head != message.head);
            let (head, number) = *latest.get_or_insert_with(|| {
                let next = numbers.len() as u64;
                (&message.head, *numbers.entry(&message.head).or_insert(next))
            });
            if number == chunk.heads.len() as u64 {
                chunk.heads.push(bytes.len() as u32);
                let address = chunk.address.get_or_insert_with(|| head.lane.address.clone());
                assert_eq!(*address, head.lane.address, "a queue has messages of one address");
                if number == 0 { head.put(&mut bytes) } else { head.put_fixed(&mut bytes) }
            }
            record.put_next(&mut records, *offset, message, number);
            chunk.add(*offset, message);
        }
        bytes[..2].copy_from_slice(&(chunk.heads.len() as u16).to_be_bytes());
        chunk.blocks.iter_mut().for_each(|(_, at)| *at += bytes.len() as u32);
        Self { bytes: [bytes, records].concat().into(), ..chunk }
    }

    fn empty(has_places: bool) -> Self {
        Self { has_places, times: (WallTime(u64::MAX), WallTime(0)), ..Self::default() }
    }

    /// Checks all records, so that no later access can fail.
    pub fn read(bytes: Bytes, has_places: bool, deleted: &[u64]) -> Result<Self, DecodeError> {
        let mut chunk = Self { bytes: bytes.clone(), ..Self::empty(has_places) };
        let (mut r, mut record) = (Reader::new(&bytes[..]), Record::default());
        let mut heads = Vec::new();
        for _ in 0..r.u16()? {
            chunk.heads.push(r.position() as u32);
            let head = Head::read_fixed(&mut r, chunk.address.as_ref())?;
            chunk.address = Some(head.lane.address.clone());
            heads.push(Arc::new(head));
        }
        while r.remaining() > 0 {
            let (at, starts_block) = (r.position(), chunk.records.is_multiple_of(BLOCK_MESSAGES));
            if starts_block {
                record = Record::default();
            }
            record.read_next(&mut r)?;
            let is_rising = chunk.records == 0 || record.offset > chunk.last_offset;
            if !is_rising || record.offset == u64::MAX || chunk.records == super::CHUNK_MESSAGES {
                return Err(MALFORMED);
            }
            chunk.blocks.extend(starts_block.then_some((record.offset, at as u32)));
            let head = heads.get(record.head as usize).ok_or(MALFORMED)?;
            chunk.add(record.offset, &record.message(has_places, head.clone())?);
        }
        if chunk.records == 0 {
            return Err(MALFORMED);
        }
        deleted.iter().try_for_each(|offset| chunk.delete(*offset).map(drop)).ok_or(MALFORMED)?;
        if chunk.len() > 0 { Ok(chunk) } else { Err(MALFORMED) }
    }

    fn add(&mut self, offset: u64, message: &Message) {
        (self.records, self.last_offset) = (self.records + 1, offset);
        let start = if self.records == 1 { message.place } else { self.span.0.min(message.place) };
        self.span = (start, self.span.1.max(message.end()));
        let time = message.published_at;
        self.times = (self.times.0.min(time), self.times.1.max(time));
        self.ordinary += usize::from(message.is_ordinary(offset));
        self.unmarked += usize::from(!message.is_marked());
        *slot(&mut self.live, message.place.segment) += Live::of(message);
        let part = slot(&mut self.parts, message.owner);
        part.unpacked += Usage::of(message);
        part.plain += u64::from(message.is_plain(offset));
    }

    /// Deletes a message, and leaves its record.
    pub(super) fn delete(&mut self, offset: u64) -> Option<Message> {
        let message = self.get(offset)?;
        self.deleted.insert(self.deleted.partition_point(|it| *it < offset), offset);
        self.ordinary -= usize::from(message.is_ordinary(offset));
        self.unmarked -= usize::from(!message.is_marked());
        *slot(&mut self.live, message.place.segment) -= Live::of(&message);
        self.live.retain(|(_, live)| live.messages > 0);
        let part = slot(&mut self.parts, message.owner);
        part.unpacked -= Usage::of(&message);
        part.plain -= u64::from(message.is_plain(offset));
        self.parts.retain(|(_, part)| part.unpacked != Usage::default());
        Some(message)
    }

    pub(super) fn get(&self, offset: u64) -> Option<Message> {
        self.iter_from(offset).next().filter(|(found, _)| *found == offset).map(|(_, it)| it)
    }

    /// Its messages from `offset` on.
    pub fn iter_from(&self, offset: u64) -> Unpacking<'_> {
        let block = self.blocks.partition_point(|(first, _)| *first <= offset).saturating_sub(1);
        let reader = Reader::new(&self.bytes[self.blocks[block].1 as usize..]);
        Unpacking {
            chunk: self,
            reader,
            record: Record::default(),
            head: None,
            count: 0,
            from: offset,
        }
    }

    fn head(&self, number: u64) -> Head {
        let bytes = &self.bytes[self.heads[number as usize] as usize..];
        Head::read_fixed(&mut Reader::new(bytes), self.address.as_ref()).expect("it was checked")
    }

    /// Whether it can have the message with this id. Cost: O(heads).
    pub(crate) fn may_have(&self, id: MessageId) -> bool {
        (0..self.heads.len() as u64).any(|it| self.head(it).lane.message(id.sequence) == id)
    }

    /// Where the log has its bytes.
    pub fn places(&self) -> impl Iterator<Item = Position> + use<> {
        self.stored.map(|(place, _)| place).into_iter().chain(self.mirror)
    }

    /// Forgets these copies in the log, so that the next snapshot writes others.
    pub fn forget_places(&mut self, is_gone: impl Fn(Position) -> bool) {
        let mut left = self.places().filter(|place| !is_gone(*place));
        self.stored = left.next().zip(self.stored.map(|(_, crc)| crc));
        self.mirror = left.next();
    }

    /// The arguments of [`Packed::read`].
    pub fn encoded(&self) -> (&Bytes, bool, &[u64]) {
        (&self.bytes, self.has_places, &self.deleted)
    }

    /// Number of messages.
    #[expect(clippy::len_without_is_empty, reason = "a chunk has at least one message")]
    pub fn len(&self) -> usize {
        self.records - self.deleted.len()
    }

    /// Whether deleting one more message is worth unpacking. A deletion then costs at most eight
    /// records.
    pub(super) fn is_worn(&self) -> bool {
        self.deleted.len() > self.records / 8 || self.len() == 1
    }

    /// Offsets of its first and last record.
    pub fn offsets(&self) -> std::ops::RangeInclusive<u64> {
        self.blocks[0].0..=self.last_offset
    }

    /// No message was published before the first time, nor after the second.
    pub fn times(&self) -> (WallTime, WallTime) {
        self.times
    }

    pub(super) fn unmarked(&self) -> usize {
        self.unmarked
    }

    pub(super) fn plain_count(&self) -> u64 {
        self.parts.iter().map(|(_, part)| part.plain).sum()
    }

    /// Whether all its messages are [plain](Message::is_plain).
    pub fn is_plain(&self) -> bool {
        self.plain_count() == self.len() as u64
    }

    /// Whether all its messages are [ordinary](Message::is_ordinary).
    pub fn is_ordinary(&self) -> bool {
        self.ordinary == self.len()
    }

    /// Whether a payload can have a byte between `from` and `to`.
    pub(crate) fn may_overlap(&self, (from, to): (Position, Position)) -> bool {
        let is_between = |(segment, _): &(u32, Live)| (from.segment..=to.segment).contains(segment);
        self.span.0 < to && self.span.1 > from && self.live.iter().any(is_between)
    }

    /// What its payloads take of each segment.
    pub fn live(&self) -> &[(u32, Live)] {
        &self.live
    }

    /// Sealed bytes of its messages.
    pub(crate) fn payload_bytes(&self) -> u64 {
        self.live.iter().map(|(_, live)| live.bytes).sum()
    }

    /// What the messages of each principal count as while they are not packed.
    pub fn usages(&self) -> impl Iterator<Item = (Owner, Usage)> {
        self.parts.iter().map(|(owner, part)| (*owner, part.unpacked))
    }

    /// Bytes of memory that packing saves each principal. Only plain messages save any: the others
    /// are in further indexes.
    pub(crate) fn savings(&self) -> impl Iterator<Item = (Owner, i64)> {
        let peak_bytes = PEAK_COPIES * (self.bytes.len() as u64 + OVERHEAD_BYTES);
        let each = MESSAGE_MEMORY_BYTES.saturating_sub(peak_bytes.div_ceil(self.records as u64));
        self.parts.iter().map(move |(owner, part)| (*owner, (part.plain * each) as i64))
    }
}

/// The messages of a chunk, decoded one by one.
pub struct Unpacking<'a> {
    chunk: &'a Packed,
    reader: Reader<&'a [u8]>,
    record: Record<'a>,
    /// The latest head that was decoded, with its number.
    head: Option<(u64, Arc<Head>)>,
    count: usize,
    from: u64,
}

impl Iterator for Unpacking<'_> {
    type Item = (u64, Message);

    fn next(&mut self) -> Option<Self::Item> {
        while self.reader.remaining() > 0 {
            if self.count.is_multiple_of(BLOCK_MESSAGES) {
                self.record = Record::default();
            }
            self.count += 1;
            self.record.read_next(&mut self.reader).expect("it was checked");
            let offset = self.record.offset;
            if offset >= self.from && self.chunk.deleted.binary_search(&offset).is_err() {
                let number = self.record.head;
                self.head.take_if(|(latest, _)| *latest != number);
                let decoded = || (number, Arc::new(self.chunk.head(number)));
                let (_, head) = self.head.get_or_insert_with(decoded);
                let message = self.record.message(self.chunk.has_places, head.clone());
                return Some((offset, message.expect("it was checked")));
            }
        }
        None
    }
}
