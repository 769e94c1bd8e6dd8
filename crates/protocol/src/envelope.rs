//! Byte layout of sealed messages: the same from the producer's socket to the disk to the consumer.
//!
//! A batch is a head, and a row for each message. A single message is a batch of one. Reasons:
//! docs/decisions/0043-batches.md. Encryption itself is not here.
//!
//! ```text
//! batch  | head | length of the rows, a number | row ... |
//!
//! head   0          1          2               18          26         30           38            42
//!        | version  | suite    | producer u128 | epoch u64 | lane u32 | key id u64 | renewal u32 |
//!        42          74
//!        | salt [32] | length u8 | address |
//!
//! row    0                         4              10            16
//!        | flags u4 | length u28   | sequence u48 | time ms u48 |
//!        | [key hash 16] | [dedup hash 16] | [trace 25] | [options] | tag [16] | ciphertext |
//! ```
//!
//! The length of a row counts all of it. The head, and a row up to its tag, are the associated data
//! of that row's seal. No row depends on another, so anyone can cut a batch between two rows.
//!
//! Options are how later versions add fields: `length u8 | { kind u8 | length u8 | value } *`, in
//! ascending order of their kinds. Who does not know a kind below [`CRITICAL`] ignores it; with any
//! other unknown kind the message is refused. This version knows the [`DeliveryOptions`].

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::{
    codec::{DecodeError, Field, Reader, Source, counts::Step, put_bytes, put_name},
    delivery::DeliveryOptions,
    id::{
        Address, DedupHash, KeyHash, KeyId, KeyRenewal, LaneId, LaneName, MessageId, ProducerEpoch,
        ProducerId, Salt, Sequence,
    },
    limits::{
        ADDRESS_BYTES_MAX, BATCH_MESSAGES_MAX, CIPHERTEXT_BYTES_MAX, HEADER_BYTES_MAX, MAC_BYTES,
        SEALED_BYTES_MAX, SEQUENCE_MAX, TAG_BYTES,
    },
    mac::MacKey,
    time::WallTime,
};

/// Version of this layout.
pub const VERSION: u8 = 2;
/// Cipher suite: AES-256-GCM, HKDF-SHA256 for session keys, HMAC-SHA256 for the admission MAC.
pub const SUITE_AES_256_GCM: u8 = 1;
/// Bytes of a head without its address.
const HEAD_FIXED_BYTES: usize = 75;
/// Bytes of the longest head.
pub const HEAD_BYTES_MAX: usize = HEAD_FIXED_BYTES + ADDRESS_BYTES_MAX;
/// Bytes of a row before its optional fields.
const ROW_FIXED_BYTES: usize = 16;
/// Bytes of the shortest batch.
pub const BATCH_BYTES_MIN: usize = HEAD_FIXED_BYTES + 2 + ROW_FIXED_BYTES + TAG_BYTES;
/// W3C trace context: trace id (16 bytes), span id (8), flags (1).
const TRACE_BYTES: usize = 25;
const HASH_BYTES: usize = 16;
/// Most bytes of a row before its tag.
pub const ROW_HEADER_BYTES_MAX: usize = ROW_FIXED_BYTES + 2 * HASH_BYTES + TRACE_BYTES + 256;

// The optional fields, in their order.
const FLAG_KEY: u8 = 1;
const FLAG_DEDUP: u8 = 2;
const FLAG_TRACE: u8 = 4;
const FLAG_OPTIONS: u8 = 8;
const LENGTH_BITS: u32 = 28;
/// The highest sequence and the latest time.
const U48_MAX: u64 = (1 << 48) - 1;
/// Options from this kind on must be understood by everyone who handles the message.
const CRITICAL: u8 = 128;

const _: () = assert!(HEAD_BYTES_MAX + ROW_HEADER_BYTES_MAX <= HEADER_BYTES_MAX);
const _: () = assert!(SEALED_BYTES_MAX < 1 << LENGTH_BITS && SEQUENCE_MAX == U48_MAX);

/// What the messages of one lane share while their key stays the same. It is in the clear.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Head {
    /// Who sends them, and to which address.
    pub lane: LaneName,
    /// Key epoch that the session key is derived from. It names the sender.
    pub key_id: KeyId,
    /// Number of the session key within the session.
    pub renewal: KeyRenewal,
    /// Salt of the producer session.
    pub salt: Salt,
}

impl Head {
    /// Appends at most [`HEAD_BYTES_MAX`] bytes.
    pub fn put(&self, out: &mut impl BufMut) {
        self.put_fixed(out);
        put_name(out, self.lane.address.as_str());
    }

    /// Appends all but its address.
    pub fn put_fixed(&self, out: &mut impl BufMut) {
        out.put_slice(&[VERSION, SUITE_AES_256_GCM]);
        out.put_u128(self.lane.producer.0);
        out.put_u64(self.lane.epoch.0);
        out.put_u32(self.lane.id.0);
        out.put_u64(self.key_id.0);
        out.put_u32(self.renewal.0);
        out.put_slice(&self.salt.0);
    }

    /// Only the key id in the output of [`Head::put_fixed`]. Panics if that is cut off.
    pub fn key_id_in(encoded: &[u8]) -> KeyId {
        KeyId(u64::from_be_bytes(*encoded[30..].first_chunk().expect("a whole head")))
    }

    /// Decodes the output of [`Head::put`].
    pub fn read(r: &mut Reader<impl Source>) -> Result<Self, DecodeError> {
        Self::read_fixed(r, None)
    }

    /// Decodes the output of [`Head::put_fixed`]. Without an `address`, that follows.
    pub fn read_fixed(
        r: &mut Reader<impl Source>,
        address: Option<&Address>,
    ) -> Result<Self, DecodeError> {
        match r.array()? {
            [VERSION, SUITE_AES_256_GCM] => {}
            [VERSION, _] => return Err(DecodeError::Invalid("suite")),
            _ => return Err(DecodeError::Invalid("envelope version")),
        }
        let (producer, epoch) = (ProducerId(r.u128()?), ProducerEpoch(r.u64()?));
        let (id, key_id, renewal) = (LaneId(r.u32()?), KeyId(r.u64()?), KeyRenewal(r.u32()?));
        let salt = Salt(r.array()?);
        let address = match address {
            Some(known) => known.clone(),
            None => r.name_as("address", |text| Address::parse_any(text).ok())?,
        };
        Ok(Self { lane: LaneName { producer, epoch, id, address }, key_id, renewal, salt })
    }
}

/// The fields of a row before its tag, to encode. They are in the clear.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowHeader {
    /// Number of the message within its lane, from 1 to [`SEQUENCE_MAX`].
    pub sequence: Sequence,
    /// Time of publishing by the producer's clock. It is cut at the year 10889.
    pub published_at: WallTime,
    /// Hash of the message's key, if it has one.
    pub key_hash: Option<KeyHash>,
    /// Hash of the deduplication key, if the message has one.
    pub dedup: Option<DedupHash>,
    /// W3C trace context, if the application set one.
    pub trace: Option<[u8; TRACE_BYTES]>,
    /// Delay, time to live and priority.
    pub options: DeliveryOptions,
}

impl RowHeader {
    /// A header without optional fields.
    pub fn plain(sequence: Sequence, published_at: WallTime) -> Self {
        let options = DeliveryOptions::default();
        Self { sequence, published_at, key_hash: None, dedup: None, trace: None, options }
    }

    /// Appends the header of a row whose tag is followed by `text_bytes` of ciphertext.
    #[inline]
    pub fn put(&self, text_bytes: usize, out: &mut BytesMut) {
        assert!(self.sequence.0 <= SEQUENCE_MAX, "a longer sequence would repeat a nonce");
        let options_bytes = self.options.encoded_bytes();
        let flags = (u8::from(self.key_hash.is_some()) * FLAG_KEY)
            | (u8::from(self.dedup.is_some()) * FLAG_DEDUP)
            | (u8::from(self.trace.is_some()) * FLAG_TRACE)
            | (u8::from(options_bytes > 0) * FLAG_OPTIONS);
        let length = start_of(FLAG_OPTIONS, flags) + options_bytes + TAG_BYTES + text_bytes;
        let first = u128::from(flags) << LENGTH_BITS | length as u128;
        let time = self.published_at.0.min(U48_MAX);
        out.put_u128(first << 96 | u128::from(self.sequence.0) << 48 | u128::from(time));
        if flags != 0 {
            self.key_hash.iter().for_each(|hash| out.put_slice(&hash.0));
            self.dedup.iter().for_each(|hash| out.put_slice(&hash.0));
            self.trace.iter().for_each(|trace| out.put_slice(trace));
            self.options.put(out);
        }
    }
}

/// Where the optional field `flag` begins in a row with these `flags`.
#[inline]
fn start_of(flag: u8, flags: u8) -> usize {
    let has = |earlier: u8| usize::from(flags & (flag - 1) & earlier != 0);
    ROW_FIXED_BYTES + (has(FLAG_KEY) + has(FLAG_DEDUP)) * HASH_BYTES + has(FLAG_TRACE) * TRACE_BYTES
}

/// Bytes of the options field at the start of `bytes`, with its length. Checks its encoding.
fn options_bytes(bytes: &[u8]) -> Result<usize, DecodeError> {
    let (length, rest) = bytes.split_first().ok_or(DecodeError::Truncated)?;
    let length = usize::from(*length);
    let mut options = rest.get(..length).ok_or(DecodeError::Truncated)?;
    if options.is_empty() {
        return Err(DecodeError::Invalid("empty options"));
    }
    let mut least = 0;
    while let [kind, size, rest @ ..] = options {
        if *kind < least {
            return Err(DecodeError::Invalid("order of options"));
        }
        if *kind >= CRITICAL {
            return Err(DecodeError::Invalid("option that this version does not know"));
        }
        least = kind + 1;
        options = rest.get(usize::from(*size)..).ok_or(DecodeError::Invalid("option length"))?;
    }
    if options.is_empty() { Ok(1 + length) } else { Err(DecodeError::Invalid("option length")) }
}

/// One well-formed row inside a borrowed buffer. The getters decode on demand.
#[derive(Clone, Copy, Debug)]
pub struct Row<'a>(&'a [u8]);

impl<'a> Row<'a> {
    /// Splits `bytes` into the first row and the rest. Checks every length.
    #[inline]
    pub fn split(bytes: &'a [u8]) -> Result<(Self, &'a [u8]), DecodeError> {
        let (row, rest) = Self::split_by_length(bytes).ok_or(DecodeError::Truncated)?;
        let invalid = DecodeError::Invalid("length of a row");
        let flags = row.0.first().ok_or(invalid.clone())? >> 4;
        let mut tag_at = start_of(FLAG_OPTIONS, flags);
        if flags & FLAG_OPTIONS != 0 {
            tag_at += options_bytes(row.0.get(tag_at..).unwrap_or_default())?;
        }
        match row.0.len().checked_sub(tag_at) {
            Some(TAG_BYTES..=CIPHERTEXT_BYTES_MAX) if row.sequence().0 > 0 => Ok((row, rest)),
            Some(TAG_BYTES..=CIPHERTEXT_BYTES_MAX) => Err(DecodeError::Invalid("sequence")),
            Some(TAG_BYTES..) => Err(DecodeError::TooLarge("ciphertext")),
            _ => Err(invalid),
        }
    }

    #[inline]
    fn split_by_length(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let length = u32::from_be_bytes(*bytes.first_chunk()?) & ((1 << LENGTH_BITS) - 1);
        Step::Parse.count();
        bytes.split_at_checked(length as usize).map(|(row, rest)| (Self(row), rest))
    }

    #[inline]
    fn array<const N: usize>(self, at: usize) -> [u8; N] {
        *self.0[at..].first_chunk().expect("a checked row has its fields")
    }

    #[inline]
    fn flags(self) -> u8 {
        self.0[0] >> 4
    }

    #[inline]
    fn optional<const N: usize>(self, flag: u8) -> Option<[u8; N]> {
        (self.flags() & flag != 0).then(|| self.array(start_of(flag, self.flags())))
    }

    /// The whole row. Limits and credit count these bytes.
    #[inline]
    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    /// The row up to its tag.
    #[inline]
    pub fn header(self) -> &'a [u8] {
        let at = start_of(FLAG_OPTIONS, self.flags());
        &self.0[..at + self.optional(FLAG_OPTIONS).map_or(0, |[length]| 1 + usize::from(length))]
    }

    /// Length of the ciphertext with its tag, in bytes.
    #[inline]
    pub fn ciphertext_bytes(self) -> usize {
        self.0.len() - self.header().len()
    }

    /// Number of the message within its lane.
    #[inline]
    pub fn sequence(self) -> Sequence {
        Sequence(u64::from_be_bytes(self.array(2)) & U48_MAX)
    }

    /// Time of publishing by the producer's clock.
    #[inline]
    pub fn published_at(self) -> WallTime {
        WallTime(u64::from_be_bytes(self.array(8)) & U48_MAX)
    }

    /// Hash of the message's key, if it has one.
    #[inline]
    pub fn key_hash(self) -> Option<KeyHash> {
        self.optional(FLAG_KEY).map(KeyHash)
    }

    /// Hash of the deduplication key, if the message has one.
    #[inline]
    pub fn dedup(self) -> Option<DedupHash> {
        self.optional(FLAG_DEDUP).map(DedupHash)
    }

    /// W3C trace context, if there is one.
    pub fn trace(self) -> Option<[u8; TRACE_BYTES]> {
        self.optional(FLAG_TRACE)
    }

    /// Whether the sender asked for a trace: its trace context has the flag `sampled`.
    pub fn wants_trace(self) -> bool {
        self.trace().is_some_and(|trace| trace[TRACE_BYTES - 1] & 1 == 1)
    }

    /// Whether it has any [options](Row::options).
    #[inline]
    pub fn has_options(self) -> bool {
        self.flags() & FLAG_OPTIONS != 0
    }

    /// Delay, time to live and priority.
    #[inline]
    pub fn options(self) -> DeliveryOptions {
        if self.flags() & FLAG_OPTIONS == 0 {
            return DeliveryOptions::default();
        }
        DeliveryOptions::read(&self.header()[start_of(FLAG_OPTIONS, self.flags()) + 1..])
    }
}

/// The rows in bytes that were checked, or sealed by this process.
#[inline]
fn rows_in(mut bytes: &[u8]) -> impl Iterator<Item = Row<'_>> + Clone {
    std::iter::from_fn(move || {
        let row;
        (row, bytes) = Row::split_by_length(bytes)?;
        Some(row)
    })
}

/// Sealed messages with one head and consecutive sequences: from 1 to [`BATCH_MESSAGES_MAX`]. It is
/// well formed, which says nothing of who made it. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    head: Arc<Head>,
    rows: Bytes,
    summary: Summary,
}

/// What one pass over the rows has found, so that most batches need no other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Summary {
    first: u64,
    count: u32,
    longest: u32,
    /// The optional fields that any row has.
    flags: u8,
}

impl Summary {
    fn of(mut rows: &[u8]) -> Result<Self, DecodeError> {
        let mut summary = Self { first: Row::split(rows)?.0.sequence().0, ..Self::default() };
        while !rows.is_empty() {
            let row;
            (row, rows) = Row::split(rows)?;
            if row.sequence().0 != summary.first + u64::from(summary.count) {
                return Err(DecodeError::Invalid("sequence"));
            }
            if summary.count as usize == BATCH_MESSAGES_MAX {
                return Err(DecodeError::TooLarge("count"));
            }
            summary.count += 1;
            summary.longest = summary.longest.max(row.0.len() as u32);
            summary.flags |= row.flags();
        }
        Ok(summary)
    }
}

impl Batch {
    /// Checks `rows`, and joins them with their head. Cost: O(rows), and no allocation.
    pub fn new(head: Arc<Head>, rows: Bytes) -> Result<Self, DecodeError> {
        Ok(Self { summary: Summary::of(&rows)?, head, rows })
    }

    /// What its messages share.
    #[inline]
    pub fn head(&self) -> &Arc<Head> {
        &self.head
    }

    /// Who sends its messages, and to which address.
    #[inline]
    pub fn lane(&self) -> &LaneName {
        &self.head.lane
    }

    /// Its messages.
    #[inline]
    pub fn rows(&self) -> impl Iterator<Item = Row<'_>> + Clone {
        rows_in(&self.rows)
    }

    /// Its first message.
    pub fn first(&self) -> Row<'_> {
        self.rows().next().expect("a batch has a message")
    }

    /// All rows. Limits and credit count these bytes.
    #[inline]
    pub fn bytes(&self) -> &Bytes {
        &self.rows
    }

    /// Number of messages.
    #[inline]
    pub fn count(&self) -> u32 {
        self.summary.count
    }

    /// Id of its first message. [`MessageId::plus`] gives the others.
    #[inline]
    pub fn id(&self) -> MessageId {
        self.lane().message(Sequence(self.summary.first))
    }

    /// Sequence of its last message.
    pub fn last_sequence(&self) -> Sequence {
        Sequence(self.summary.first + u64::from(self.count()) - 1)
    }

    /// Bytes of the longest row.
    pub fn longest(&self) -> usize {
        self.summary.longest as usize
    }

    /// Its rows if any has a key, a deduplication key or options. Otherwise none.
    pub fn detailed_rows(&self) -> impl Iterator<Item = Row<'_>> + Clone {
        rows_in(if self.summary.flags & !FLAG_TRACE == 0 { &[] } else { &self.rows })
    }

    /// Positions, in order, of the messages that are traced: their sender has asked for it, or they
    /// belong to a sample of one in `one_in`. Cost: O(1) for each, unless a row has a trace
    /// context.
    pub fn traced(&self, one_in: u32) -> impl Iterator<Item = (u32, Option<Row<'_>>)> {
        let (id, has_contexts) = (self.id(), self.summary.flags & FLAG_TRACE != 0);
        let rows = (0..).zip(rows_in(if has_contexts { &self.rows } else { &[] }));
        let is_traced = move |(at, row): &(u32, Row<'_>)| {
            row.wants_trace() || id.plus((*at).into()).is_sampled(one_in)
        };
        let sampled = id.sampled(if has_contexts { 0 } else { self.count() }, one_in);
        rows.filter(is_traced).map(|(at, row)| (at, Some(row))).chain(sampled.map(|at| (at, None)))
    }

    /// Cuts it after `count` messages, at least one, and returns the others if there are any.
    /// Cost: O(rows).
    pub fn split_off(&mut self, count: u32) -> Option<Self> {
        assert!(count > 0, "a batch keeps a message");
        if count >= self.count() {
            return None;
        }
        let at = self.rows().take(count as usize).map(|row| row.0.len()).sum::<usize>();
        let [first, rest] = [self.rows.slice(..at), self.rows.slice(at..)]
            .map(|rows| Self::new(self.head.clone(), rows).expect("they were checked"));
        *self = first;
        Some(rest)
    }

    /// Each message as a batch of one.
    pub fn singles(&self) -> impl Iterator<Item = Self> {
        let single = |row: Row<'_>| Self::new(self.head.clone(), self.rows.slice_ref(row.0));
        self.rows().map(move |row| single(row).expect("it was checked"))
    }

    /// Its first message under another sequence, from 1 to [`SEQUENCE_MAX`]. That turns the
    /// template of a schedule into a tick, and back.
    pub fn renumbered(&self, sequence: Sequence) -> Self {
        let mut row = BytesMut::from(self.first().bytes());
        row[4..10].copy_from_slice(&sequence.0.to_be_bytes()[2..]);
        Self::new(self.head.clone(), row.freeze()).expect("only its sequence is new")
    }

    /// The same batch in memory of its own. A slice keeps the whole buffer alive that it is from.
    pub fn copied(&self) -> Self {
        Self { rows: Bytes::copy_from_slice(&self.rows), ..self.clone() }
    }

    /// Appends a batch of rows that this process has sealed.
    pub(crate) fn put_parts(head: &Head, rows: &[u8], out: &mut BytesMut) {
        out.reserve(HEAD_BYTES_MAX + 4 + rows.len());
        head.put(out);
        put_bytes(out, rows);
    }
}

impl Field for Batch {
    fn put(&self, out: &mut BytesMut) {
        Self::put_parts(&self.head, &self.rows, out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (head, rows) = (Head::read(reader)?, Bytes::read(reader)?);
        Ok(Self { summary: Summary::of(&rows)?, head: Arc::new(head), rows })
    }
}

/// The admission MAC of a batch, which only the first node checks. Cost: 0.3 us, and 0.03 us for
/// each message, whatever its size.
///
/// It covers the head, and each row up to the end of its tag. The tag stands for the ciphertext,
/// which only consumers can check (docs/design/security.md).
///
/// * `rows`: those of a [`Batch`], or sealed by this process.
pub fn admission_mac(admission: &MacKey, head: &Head, rows: &[u8]) -> [u8; MAC_BYTES] {
    let mut encoded = [0; HEAD_BYTES_MAX];
    head.put(&mut &mut encoded[..]);
    let encoded = &encoded[..HEAD_FIXED_BYTES + head.lane.address.as_str().len()];
    let covered = rows_in(rows).map(|row| &row.0[..row.header().len() + TAG_BYTES]);
    admission.sign_many([b"swarmmq/batch/v1", encoded].into_iter().chain(covered))
}

/// 96-bit nonce of a message. It is unique under a session key, because a session uses each lane
/// once, and a lane each sequence.
#[inline]
pub fn nonce(lane: LaneId, sequence: Sequence) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[..4].copy_from_slice(&lane.0.to_be_bytes());
    nonce[4..].copy_from_slice(&sequence.0.to_be_bytes());
    nonce
}

/// Batches for tests of what does not open them.
pub mod samples {
    use super::*;

    /// The head of `lane`, with a salt that follows from its producer.
    pub fn head(lane: LaneName) -> Arc<Head> {
        let salt = Salt([lane.producer.0 as u8; 32]);
        Arc::new(Head { key_id: key_id(lane.producer), lane, renewal: KeyRenewal(0), salt })
    }

    /// The key epoch of the principal that owns `producer`.
    pub fn key_id(producer: ProducerId) -> KeyId {
        KeyId::new(0, (producer.0 >> crate::mac::OWNER_SHIFT) as u64)
    }

    /// Lane 0 of `producer` in epoch 1. Panics unless `address` is one.
    pub fn lane(producer: u128, address: &str) -> LaneName {
        let address = Address::parse_any(address).expect("a valid address");
        LaneName { producer: ProducerId(producer), epoch: ProducerEpoch(1), id: LaneId(0), address }
    }

    /// Appends a row whose tag and ciphertext follow from its sequence.
    pub fn put_row(header: &RowHeader, text_bytes: usize, out: &mut BytesMut) {
        header.put(text_bytes, out);
        out.extend(
            (0..TAG_BYTES + text_bytes).map(|at| (at as u64 + header.sequence.0 * 13) as u8),
        );
    }

    /// A batch with these headers. Panics unless their sequences are consecutive.
    pub fn batch(
        head: Arc<Head>,
        headers: impl IntoIterator<Item = RowHeader>,
        text_bytes: usize,
    ) -> Batch {
        let mut rows = BytesMut::new();
        headers.into_iter().for_each(|header| put_row(&header, text_bytes, &mut rows));
        Batch::new(head, rows.freeze()).expect("a valid batch")
    }

    /// A batch of producer 7 to `address`, without optional fields.
    pub fn plain(address: &str, sequences: std::ops::Range<u64>, text_bytes: usize) -> Batch {
        let headers = sequences.map(|it| RowHeader::plain(Sequence(it), WallTime(1_000_000 + it)));
        batch(head(lane(7, address)), headers, text_bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::delivery::Due;

    /// Sixteen rows, with every combination of optional fields.
    fn headers() -> impl Iterator<Item = RowHeader> {
        (0..16).map(|flags: u8| RowHeader {
            key_hash: (flags & FLAG_KEY != 0).then_some(KeyHash([flags; 16])),
            dedup: (flags & FLAG_DEDUP != 0).then_some(DedupHash([!flags; 16])),
            trace: (flags & FLAG_TRACE != 0).then_some([flags; 25]),
            options: DeliveryOptions {
                due: (flags & FLAG_OPTIONS != 0).then_some(Due::After(Duration::from_secs(3))),
                ..Default::default()
            },
            ..RowHeader::plain(Sequence(SEQUENCE_MAX - 15 + u64::from(flags)), WallTime(U48_MAX))
        })
    }

    fn example() -> Batch {
        samples::batch(samples::head(samples::lane(7, "shop.orders")), headers(), 5)
    }

    fn mac_of(batch: &Batch) -> [u8; 32] {
        admission_mac(&MacKey::new([2; 32]), batch.head(), batch.bytes())
    }

    #[test]
    fn an_encoded_batch_decodes_to_the_same_fields() {
        let batch = Batch::from_bytes(example().to_bytes()).unwrap();
        assert_eq!((&batch, batch.count()), (&example(), 16));
        for (row, header) in batch.rows().zip(headers()) {
            let read = RowHeader {
                key_hash: row.key_hash(),
                dedup: row.dedup(),
                trace: row.trace(),
                options: row.options(),
                ..RowHeader::plain(row.sequence(), row.published_at())
            };
            assert_eq!((read, row.ciphertext_bytes()), (header, TAG_BYTES + 5));
        }
    }

    #[test]
    fn a_batch_can_be_cut_between_any_two_rows() {
        for count in 1..16 {
            let mut first = example();
            let rest = first.split_off(count).unwrap();
            assert_eq!((first.count(), rest.id()), (count, first.id().plus(count.into())));
            assert!(first.singles().chain(rest.singles()).eq(example().singles()));
        }
        assert_eq!(example().split_off(16), None);
    }

    #[test]
    fn a_truncated_batch_is_never_accepted() {
        let bytes = example().to_bytes();
        assert!((0..bytes.len()).all(|end| Batch::from_bytes(bytes.slice(..end)).is_err()));
    }

    #[test]
    fn rows_must_be_consecutive_and_not_too_many() {
        let new = |sequences: &mut dyn Iterator<Item = u64>| {
            let mut rows = BytesMut::new();
            let header = |it| RowHeader::plain(Sequence(it), WallTime(0));
            sequences.for_each(|it| samples::put_row(&header(it), 0, &mut rows));
            Batch::new(example().head, rows.freeze()).map(|batch| batch.count())
        };
        assert_eq!(new(&mut (1..=4096)), Ok(4096));
        assert_eq!(new(&mut (1..=4097)), Err(DecodeError::TooLarge("count")));
        assert_eq!(new(&mut (1..1)), Err(DecodeError::Truncated));
        for wrong in [[0, 1], [1, 1], [1, 3], [2, 1]] {
            assert_eq!(new(&mut wrong.into_iter()), Err(DecodeError::Invalid("sequence")));
        }
    }

    #[test]
    fn any_flipped_bit_outside_the_ciphertexts_fails_admission() {
        let (bytes, mac) = (example().to_bytes(), mac_of(&example()));
        let admitted = (0..bytes.len() * 8).filter(|bit| {
            let mut changed = bytes.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            Batch::from_bytes(changed.into()).is_ok_and(|batch| mac_of(&batch) == mac)
        });
        assert_eq!(admitted.count(), 16 * 5 * 8);
    }

    #[test]
    fn unknown_options_are_ignored_unless_they_are_critical() {
        let with = |kind: u8| {
            let mut row = example().rows().nth(FLAG_OPTIONS.into()).unwrap().bytes().to_vec();
            row[ROW_FIXED_BYTES + 1] = kind;
            Row::split(&row).map(|(row, _)| row.options())
        };
        assert_eq!(with(CRITICAL - 1), Ok(DeliveryOptions::default()));
        assert!(with(CRITICAL).is_err());
    }

    #[test]
    fn traced_messages_are_found_with_and_without_looking_at_rows() {
        for (batch, one_in) in [(example(), 0), (example(), 3), (samples::plain("a", 5..90, 0), 7)]
        {
            let is_traced = |(at, row): &(u32, Row<'_>)| {
                row.wants_trace() || batch.id().plus((*at).into()).is_sampled(one_in)
            };
            let expected = Vec::from_iter((0..).zip(batch.rows()).filter(is_traced).map(|it| it.0));
            assert!(expected.len() > 3);
            assert_eq!(Vec::from_iter(batch.traced(one_in).map(|it| it.0)), expected);
        }
    }
}
