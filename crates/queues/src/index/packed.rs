//! Consecutive messages of a queue in a few bytes each.
//!
//! A chunk begins with the different heads of its messages, which records name by their number.
//! Only the first has the address.
//!
//! A record has a byte of flags, the fields that its predecessor does not predict, and the checksum
//! of its payload, if it has one. Every 64th record has no predecessor, so that a lookup can start
//! there.
//!
//! Source: the restart points of LevelDB's blocks.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use swarmmq_codec::{DecodeError, Field, Reader, put_number};
use swarmmq_protocol::{
    delivery::Priority,
    envelope::Head,
    id::{Address, KeyHash, KeyId, MessageId, Offset, Sequence},
    limits::SEQUENCE_MAX,
    time::WallTime,
};

use super::listing::scatter;
use crate::{
    job_details::JobDetails,
    message::{DeadLetter, Message, Timing},
    owner::Owner,
    payload::{Live, NOWHERE, Position},
    usage::{MESSAGE_MEMORY_BYTES, Usage},
};

const MALFORMED: DecodeError = DecodeError::Invalid("packed chunk");
const BLOCK_MESSAGES: usize = 64;
/// Low bits of a sequence that a fingerprint ignores.
const SEQUENCE_BITS: u32 = 10;
/// Copies of the bytes that exist at the peak: while a snapshot is received, or a backup made.
const PEAK_COPIES: u64 = 3;
/// Memory of an entry in a list at that peak.
const ENTRY_BYTES: u64 = 12;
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

// The second byte of flags. The lowest bits belong to [`Details::distances`].
const MARKS: u8 = 16;
const KEY: u8 = 32;
const DEAD: u8 = 64;
/// Its [`Message::job`] differs from that of its predecessor. From data format 4 on.
const JOB: u8 = 128;

// Marks: what a message has, or is. The highest bits are its priority.
const HAS_KEY: u8 = 1;
const HAS_TIMING: u8 = 2;
const HAS_DUE_TIME: u8 = 4;
const HAS_EXPIRY: u8 = 8;
const IS_ABSOLUTE: u8 = 16;
const IS_REDRIVEN: u8 = 32;

/// The fields that most messages lack. One that a message lacks stays as its predecessor has it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Details {
    marks: u8,
    key: [u8; 16],
    /// From `accepted_as` to the offset, from `set_at` to `published_at`, and from `set_at` to the
    /// due time and to the expiry. They are mostly the same in a batch.
    distances: [u64; 4],
}

impl Details {
    /// Those of the next message.
    #[inline]
    fn of_next(self, offset: u64, message: &Message) -> Self {
        let [_, mut age, mut delay, mut ttl] = self.distances;
        let mut marks = message.priority.to_u8() << 6;
        let mut mark = |bit: u8, is_set: bool| marks |= if is_set { bit } else { 0 };
        mark(HAS_KEY, message.key.is_some());
        mark(IS_REDRIVEN, message.is_redriven);
        if let Some(&Timing { set_at, due_at, is_absolute, expires_at }) = message.timing.as_deref()
        {
            mark(HAS_TIMING, true);
            mark(HAS_DUE_TIME, due_at.is_some());
            mark(HAS_EXPIRY, expires_at.is_some());
            mark(IS_ABSOLUTE, is_absolute);
            age = message.published_at.0.wrapping_sub(set_at.0);
            delay = due_at.map_or(delay, |at| at.0.wrapping_sub(set_at.0));
            ttl = expires_at.map_or(ttl, |at| at.0.wrapping_sub(set_at.0));
        }
        let distances = [offset.wrapping_sub(message.accepted_as.0), age, delay, ttl];
        Self { marks, key: message.key.map_or(self.key, |key| key.0), distances }
    }

    /// Appends what differs from `before`, and a `job` that differs.
    fn put(&self, out: &mut Vec<u8>, before: &Self, dead: Option<&DeadLetter>, job: Option<&[u8]>) {
        let start = out.len();
        out.push(0);
        for (bit, (own, before)) in self.distances.into_iter().zip(before.distances).enumerate() {
            if own != before {
                out[start] |= 1 << bit;
                put_number(out, zigzag(own.wrapping_sub(before)));
            }
        }
        if self.marks != before.marks {
            out[start] |= MARKS;
            out.push(self.marks);
        }
        if self.key != before.key {
            out[start] |= KEY;
            out.extend_from_slice(&self.key);
        }
        if let Some(job) = job {
            out[start] |= JOB;
            put_number(out, job.len() as u64);
            out.extend_from_slice(job);
        }
        if let Some(dead) = dead {
            let mut bytes = Vec::with_capacity(64);
            dead.put(&mut bytes);
            out[start] |= DEAD;
            put_number(out, bytes.len() as u64);
            out.extend_from_slice(&bytes);
        }
    }

    /// Becomes those of the next message, and so does `job`. Returns the bytes of its dead letter,
    /// if it is one.
    #[inline]
    fn read_next<'a>(
        &mut self,
        r: &mut Reader<&'a [u8]>,
        job: &mut &'a [u8],
    ) -> Result<&'a [u8], DecodeError> {
        let flags = r.u8()?;
        if flags % MARKS != 0 {
            for (bit, distance) in self.distances.iter_mut().enumerate() {
                if flags & 1 << bit != 0 {
                    *distance = distance.wrapping_add(unzigzag(r.number()?));
                }
            }
        }
        if flags & MARKS != 0 {
            self.marks = r.u8()?;
        }
        if flags & KEY != 0 {
            self.key = r.array()?;
        }
        if flags & JOB != 0 {
            let length = r.number()?.try_into().map_err(|_| MALFORMED)?;
            *job = r.slice(length)?;
        }
        if flags & DEAD == 0 {
            return Ok(&[]);
        }
        let length = r.number()?.try_into().map_err(|_| MALFORMED)?;
        r.slice(length)
    }

    /// Writes them over those of a message that is accepted as its offset.
    #[inline]
    fn write_to(&self, message: &mut Message) -> Result<(), DecodeError> {
        let ([moved, age, delay, ttl], has) = (self.distances, |bit| self.marks & bit != 0);
        message.accepted_as.0 = message.accepted_as.0.wrapping_sub(moved);
        message.key = has(HAS_KEY).then_some(KeyHash(self.key));
        message.is_redriven = has(IS_REDRIVEN);
        message.priority = Priority::from_u8(self.marks >> 6).ok_or(MALFORMED)?;
        if has(HAS_TIMING) {
            let set_at = message.published_at.0.wrapping_sub(age);
            let after = |bit, distance| has(bit).then(|| WallTime(set_at.wrapping_add(distance)));
            **message.timing.get_or_insert_default() = Timing {
                set_at: WallTime(set_at),
                due_at: after(HAS_DUE_TIME, delay),
                is_absolute: has(IS_ABSOLUTE),
                expires_at: after(HAS_EXPIRY, ttl),
            };
        } else {
            message.timing = None;
        }
        Ok(())
    }
}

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
    details: Details,
    /// Empty unless it is a dead letter.
    dead: &'a [u8],
    /// Empty unless it has [`Message::job`].
    job: &'a [u8],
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
    ///
    /// * `job_before`: the [`Message::job`] of this record, which only reading keeps in it.
    fn put_next(
        &mut self,
        out: &mut Vec<u8>,
        (offset, message): (u64, &Message),
        head: u64,
        job_before: Option<&JobDetails>,
    ) {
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
        let details = self.details.of_next(offset, message);
        let job = message.job.as_deref();
        let new_job = (job != job_before).then(|| job.map(Field::to_bytes).unwrap_or_default());
        if details != self.details || message.dead.is_some() || new_job.is_some() {
            flags |= DETAILS;
            details.put(out, &self.details, message.dead.as_deref(), new_job.as_deref());
        }
        if length > 0 {
            out.extend_from_slice(&crc.to_be_bytes());
        }
        out[start] = flags;
        (self.details, self.owner) = (details, owner);
        *self = Self { offset, stride, place, gap, length, crc, time, head, sequence, ..*self };
    }

    /// Becomes its successor.
    #[inline]
    fn read_next(&mut self, r: &mut Reader<&'a [u8]>) -> Result<(), DecodeError> {
        let (flags, end) = (r.u8()?, self.end());
        (self.sequence, self.dead) = (self.sequence.wrapping_add(1), &[]);
        if flags != 0 {
            self.read_fields(flags, r)?;
        }
        self.offset = self.offset.wrapping_add(self.stride);
        self.place = end.wrapping_add(self.gap);
        self.crc = if self.length > 0 { r.u32()? } else { 0 };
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
            self.dead = self.details.read_next(r, &mut self.job)?;
        }
        if self.sequence <= SEQUENCE_MAX { Ok(()) } else { Err(MALFORMED) }
    }

    /// Writes it over all of `message` but its head. A walk so needs only one message.
    #[inline]
    fn write_to(&self, message: &mut Message, has_place: bool) -> Result<(), DecodeError> {
        let place = Position { segment: (self.place >> 32) as u32, offset: self.place as u32 };
        message.place = if has_place { place } else { NOWHERE };
        (message.length, message.crc, message.owner) = (self.length, self.crc, self.owner);
        (message.accepted_as, message.sequence) = (Offset(self.offset), Sequence(self.sequence));
        message.published_at = WallTime(self.time);
        message.dead = match self.dead {
            [] => None,
            bytes => Some(Box::new(DeadLetter::read(&mut Reader::new(bytes))?)),
        };
        message.job = match self.job {
            [] => None,
            bytes => Some(Arc::new(JobDetails::from_bytes(Bytes::copy_from_slice(bytes))?)),
        };
        self.details.write_to(message)
    }
}

fn blank(head: Arc<Head>) -> Message {
    Message::blank(Offset(0), head, Sequence(0))
}

/// What the messages of one principal in a chunk take.
#[derive(Clone, Copy, Debug, Default)]
struct Part {
    unpacked: Usage,
    /// Those that are no dead letters.
    alive: u64,
}

/// How many of some messages there are of each kind that a search asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) by_priority: [usize; 3],
    stored_anew: usize,
    pub(super) redriven: usize,
    pub(super) jobs: usize,
}

impl Counts {
    /// Counts a message that comes, or with -1 one that goes.
    #[inline]
    pub(super) fn count(&mut self, offset: u64, message: &Message, change: isize) {
        let add = |count: &mut usize| *count = count.wrapping_add_signed(change);
        add(&mut self.by_priority[message.priority as usize]);
        if message.accepted_as.0 != offset {
            add(&mut self.stored_anew);
        }
        if message.is_redriven {
            add(&mut self.redriven);
        }
        if message.job.is_some() {
            add(&mut self.jobs);
        }
    }

    /// The same for all that `other` has counted.
    pub(super) fn count_all(&mut self, other: Self, change: isize) {
        let own = self.by_priority.iter_mut().chain([
            &mut self.stored_anew,
            &mut self.redriven,
            &mut self.jobs,
        ]);
        let others =
            other.by_priority.into_iter().chain([other.stored_anew, other.redriven, other.jobs]);
        own.zip(others).for_each(|(own, it)| *own = own.wrapping_add_signed(change * it as isize));
    }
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
    pub(super) counts: Counts,
    /// The key that all records have.
    pub(super) sole_key: Option<KeyHash>,
    /// The [fingerprints](fingerprint) of the ids of its records, in order.
    ids: Vec<u32>,
    /// Most entries that lists have for the records.
    entries: u64,
    live: Vec<(u32, Live)>,
    parts: Vec<(Owner, Part)>,
}

/// The same for up to 1,024 consecutive messages of a lane, and hardly for any other.
pub(crate) fn fingerprint(MessageId { producer, epoch, lane, sequence }: MessageId) -> u32 {
    let rest = u128::from(epoch.0) << 64 | u128::from(sequence.0 >> SEQUENCE_BITS);
    let mix = |all: u128, part: u128| scatter(all.rotate_left(64) ^ part);
    ([producer.0, rest, lane.0.into()].into_iter().fold(0, mix) >> 96) as u32
}

/// The value of `key` in a short list.
#[inline]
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
        let (mut latest, mut before): (Option<(&Arc<Head>, u64)>, _) = (None, None);
        let mut job_before = None;
        for (offset, message) in messages {
            if chunk.records.is_multiple_of(BLOCK_MESSAGES) {
                record = Record::default();
                job_before = None;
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
            record.put_next(&mut records, (*offset, message), number, job_before);
            job_before = message.job.as_deref();
            chunk.add(*offset, message);
            chunk.add_id(message, number, &mut before);
        }
        bytes[..2].copy_from_slice(&(chunk.heads.len() as u16).to_be_bytes());
        chunk.blocks.iter_mut().for_each(|(_, at)| *at += bytes.len() as u32);
        Self { bytes: [bytes, records].concat().into(), ..chunk }.with_sorted_ids()
    }

    fn empty(has_places: bool) -> Self {
        Self { has_places, times: (WallTime(u64::MAX), WallTime(0)), ..Self::default() }
    }

    /// Checks all records, so that no later access can fail.
    ///
    /// * `each`: sees its messages, also before an error.
    pub(crate) fn read(
        (bytes, has_places, deleted): (Bytes, bool, &[u64]),
        mut each: impl FnMut(u64, &Message),
    ) -> Result<Self, DecodeError> {
        let mut chunk = Self { bytes: bytes.clone(), ..Self::empty(has_places) };
        let (mut r, mut record) = (Reader::new(&bytes[..]), Record::default());
        let (mut heads, mut before) = (Vec::new(), None);
        for _ in 0..r.u16()? {
            chunk.heads.push(r.position() as u32);
            let head = Head::read_fixed(&mut r, chunk.address.as_ref())?;
            chunk.address = Some(head.lane.address.clone());
            heads.push(Arc::new(head));
        }
        let mut message = blank(heads.first().ok_or(MALFORMED)?.clone());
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
            if !Arc::ptr_eq(head, &message.head) {
                message.head = head.clone();
            }
            record.write_to(&mut message, has_places)?;
            chunk.add(record.offset, &message);
            chunk.add_id(&message, record.head, &mut before);
            if deleted.binary_search(&record.offset).is_err() {
                each(record.offset, &message);
            }
        }
        if chunk.records == 0 || !deleted.is_sorted() {
            return Err(MALFORMED);
        }
        deleted.iter().try_for_each(|offset| chunk.delete(*offset).map(drop)).ok_or(MALFORMED)?;
        if chunk.len() > 0 { Ok(chunk.with_sorted_ids()) } else { Err(MALFORMED) }
    }

    #[inline]
    fn add(&mut self, offset: u64, message: &Message) {
        (self.records, self.last_offset) = (self.records + 1, offset);
        let start = if self.records == 1 { message.place } else { self.span.0.min(message.place) };
        self.span = (start, self.span.1.max(message.end()));
        let time = message.published_at;
        self.times = (self.times.0.min(time), self.times.1.max(time));
        self.counts.count(offset, message, 1);
        self.sole_key = message.key.filter(|key| self.records == 1 || self.sole_key == Some(*key));
        let is_anew = message.accepted_as.0 != offset;
        let lists = [message.key.is_some(), message.timing.is_some(), is_anew, message.is_redriven];
        self.entries += lists.map(u64::from).iter().sum::<u64>();
        *slot(&mut self.live, message.place.segment) += Live::of(message);
        let part = slot(&mut self.parts, message.owner);
        part.unpacked += Usage::of(message);
        part.alive += u64::from(message.dead.is_none());
    }

    /// Deletes a message, and leaves its record.
    pub(super) fn delete(&mut self, offset: u64) -> Option<Message> {
        let message = self.get(offset)?;
        self.deleted.insert(self.deleted.partition_point(|it| *it < offset), offset);
        self.counts.count(offset, &message, -1);
        *slot(&mut self.live, message.place.segment) -= Live::of(&message);
        self.live.retain(|(_, live)| live.messages > 0);
        let part = slot(&mut self.parts, message.owner);
        part.unpacked -= Usage::of(&message);
        part.alive -= u64::from(message.dead.is_none());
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

    /// Shows `each` its messages, unless no list can have one. Their heads are not their own.
    #[inline]
    pub(super) fn each_listed(&self, mut each: impl FnMut(u64, &Message)) {
        if self.has_entries() {
            let (mut records, mut message) = (self.iter_from(0), blank(Arc::new(self.head(0))));
            while let Some(record) = records.next_record() {
                record.write_to(&mut message, self.has_places).expect("it was checked");
                each(record.offset, &message);
            }
        }
    }

    /// The key id of each head. Deleted messages count too.
    pub(crate) fn key_ids(&self) -> impl Iterator<Item = KeyId> {
        self.heads.iter().map(|at| Head::key_id_in(&self.bytes[*at as usize..]))
    }

    fn head(&self, number: u64) -> Head {
        let bytes = &self.bytes[self.heads[number as usize] as usize..];
        Head::read_fixed(&mut Reader::new(bytes), self.address.as_ref()).expect("it was checked")
    }

    /// Whether it can have a message whose id has this [`fingerprint`]. Cost: O(log batches).
    pub(crate) fn may_have(&self, fingerprint: u32) -> bool {
        self.ids.binary_search(&fingerprint).is_ok()
    }

    /// Notes the id of a record. The one `before` it mostly has the same fingerprint.
    #[inline]
    fn add_id(&mut self, message: &Message, head: u64, before: &mut Option<(u64, u64)>) {
        let own = Some((head, message.sequence.0 >> SEQUENCE_BITS));
        if std::mem::replace(before, own) != own {
            self.ids.push(fingerprint(message.id()));
        }
    }

    fn with_sorted_ids(mut self) -> Self {
        self.ids.sort_unstable();
        self.ids.dedup();
        self.ids.shrink_to_fit();
        self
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

    /// Its bytes, whether their positions are those of this replica, and the deleted offsets.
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

    /// Number of the messages whose payloads the shard has accepted at other offsets.
    pub fn stored_anew(&self) -> usize {
        self.counts.stored_anew
    }

    /// Whether a list can have one of its messages.
    pub(super) fn has_entries(&self) -> bool {
        self.entries > 0
    }

    /// Whether a redrive has stored one of its messages.
    pub(crate) fn has_redriven(&self) -> bool {
        self.counts.redriven > 0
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

    /// Bytes of memory that packing saves each principal. A dead letter saves none: its group
    /// will remember it singly after a redrive.
    pub(crate) fn savings(&self) -> impl Iterator<Item = (Owner, i64)> {
        let own_bytes = (self.bytes.len() + size_of_val(&self.ids[..])) as u64 + OVERHEAD_BYTES;
        let peak_bytes = PEAK_COPIES * own_bytes + ENTRY_BYTES * self.entries;
        let each = MESSAGE_MEMORY_BYTES.saturating_sub(peak_bytes.div_ceil(self.records as u64));
        self.parts.iter().map(move |(owner, part)| (*owner, (part.alive * each) as i64))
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

impl<'a> Unpacking<'a> {
    #[inline]
    fn next_record(&mut self) -> Option<&Record<'a>> {
        while self.reader.remaining() > 0 {
            if self.count.is_multiple_of(BLOCK_MESSAGES) {
                self.record = Record::default();
            }
            self.count += 1;
            self.record.read_next(&mut self.reader).expect("it was checked");
            let offset = self.record.offset;
            if offset >= self.from && self.chunk.deleted.binary_search(&offset).is_err() {
                return Some(&self.record);
            }
        }
        None
    }
}

impl Iterator for Unpacking<'_> {
    type Item = (u64, Message);

    fn next(&mut self) -> Option<Self::Item> {
        let number = self.next_record()?.head;
        self.head.take_if(|(latest, _)| *latest != number);
        let (_, head) =
            self.head.get_or_insert_with(|| (number, Arc::new(self.chunk.head(number))));
        let mut message = blank(head.clone());
        self.record.write_to(&mut message, self.chunk.has_places).expect("it was checked");
        Some((self.record.offset, message))
    }
}
