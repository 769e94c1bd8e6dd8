//! Layout of one record: a header with a checksum, a body, padding.
//!
//! ```text
//!  0          4         5      8           12        16          24          32          40
//!  | body u32 | kind u8 | zero | shard u32 | crc u32 | index u64 | epoch u64 | chain u64 | body
//!  | zero to a multiple of 8 |
//! ```
//! The CRC-32C covers the log id and the segment number, which are not stored in the record. It
//! then covers the whole record except the checksum itself, padding included. Records left over in
//! a recycled segment therefore fail the check, and every flipped bit is noticed. A client cannot
//! make a message look like a record, because the log id is random and unknown to it. `chain`
//! continues from the previous record, so that no record can be exchanged for an older one from the
//! same place.

use crc_fast::{CrcAlgorithm, Digest};
use swarmmq_queues::payload::Position;

use super::Extent;

/// Size of a record before its body.
pub const RECORD_HEADER_BYTES: usize = 40;
/// Largest body, in bytes.
pub const MAX_BODY_BYTES: usize = swarmmq_protocol::limits::PACKET_BYTES_MAX;
/// Records start at multiples of this, in bytes.
pub(crate) const ALIGN: usize = 8;
/// Kind of the log's own record: it starts a batch, and proves that everything before it was
/// synced.
pub(super) const KIND_BATCH: u8 = 0;
/// Size of a batch record's body, which holds the number of the batch.
pub(super) const BATCH_BODY_BYTES: usize = 8;

/// A record that recovery found whole and in its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRef<'a> {
    /// Kind, as given by the writer; the log does not interpret it.
    pub kind: u8,
    /// Shard that the record belongs to.
    pub shard: u32,
    /// Index in the log of that shard.
    pub index: u64,
    /// Term of the entry.
    pub epoch: u64,
    /// Position of the body.
    pub position: Position,
    /// Content of the record.
    pub body: &'a [u8],
}

/// Size of a whole record whose body has `body_bytes`.
pub(super) const fn record_bytes(body_bytes: usize) -> usize {
    (RECORD_HEADER_BYTES + body_bytes).next_multiple_of(ALIGN)
}

/// Continues the hash chain with the checksum of a record.
pub(super) fn next_chain(chain: u64, crc: u32) -> u64 {
    let x = (chain ^ u64::from(crc)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x ^ (x >> 29)
}

/// Where a record belongs, as far as its checksum covers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentId {
    pub log_id: u128,
    pub segment: u32,
}

/// `record` has at least the header, and `rest` continues it.
fn crc_of(segment_id: SegmentId, record: &[u8], rest: &[&[u8]]) -> u32 {
    let mut head = [0; 32];
    head[..16].copy_from_slice(&segment_id.log_id.to_be_bytes());
    head[16..20].copy_from_slice(&segment_id.segment.to_be_bytes());
    head[20..].copy_from_slice(&record[..12]);
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    digest.update(&head);
    digest.update(&record[16..]);
    rest.iter().for_each(|part| digest.update(part));
    digest.finalize() as u32
}

/// Header fields that the writer chooses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Label {
    pub kind: u8,
    pub shard: u32,
    pub index: u64,
    pub epoch: u64,
}

/// Appends a record to `out`, which must end at a record boundary. Returns the record's CRC, which
/// continues the chain.
pub(crate) fn put(
    out: &mut Vec<u8>,
    segment_id: SegmentId,
    chain: u64,
    label: Label,
    body: &[&[u8]],
) -> u32 {
    let start = out.len();
    let body_bytes: usize = body.iter().map(|part| part.len()).sum();
    put_fields(out, chain, label, body_bytes);
    body.iter().for_each(|part| out.extend_from_slice(part));
    out.extend_from_slice(padding(body_bytes));
    set_crc(segment_id, &mut out[start..], &[])
}

/// Like [`put`], but appends only the header. The caller writes `body` and its [`padding`].
pub(super) fn put_header(
    out: &mut Vec<u8>,
    segment_id: SegmentId,
    chain: u64,
    label: Label,
    body: &[u8],
) -> u32 {
    let start = out.len();
    put_fields(out, chain, label, body.len());
    set_crc(segment_id, &mut out[start..], &[body, padding(body.len())])
}

pub(super) fn padding(body_bytes: usize) -> &'static [u8] {
    &[0; ALIGN][..record_bytes(body_bytes) - RECORD_HEADER_BYTES - body_bytes]
}

fn put_fields(out: &mut Vec<u8>, chain: u64, label: Label, body_bytes: usize) {
    out.extend_from_slice(&(body_bytes as u32).to_be_bytes());
    out.extend_from_slice(&[label.kind, 0, 0, 0]);
    out.extend_from_slice(&label.shard.to_be_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&label.index.to_be_bytes());
    out.extend_from_slice(&label.epoch.to_be_bytes());
    out.extend_from_slice(&chain.to_be_bytes());
}

fn set_crc(segment_id: SegmentId, record: &mut [u8], rest: &[&[u8]]) -> u32 {
    let crc = crc_of(segment_id, record, rest);
    record[12..16].copy_from_slice(&crc.to_be_bytes());
    crc
}

/// A record with a valid checksum, whose chain was not checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnchainedRecord<'a> {
    pub label: Label,
    pub chain: u64,
    pub crc: u32,
    pub body: &'a [u8],
    /// Size of the whole record.
    pub bytes: usize,
}

/// Size of the whole record that begins with `head`, a whole header. `None`: it is no record.
pub(super) fn length_of(head: &[u8]) -> Option<usize> {
    let body_bytes = u32::from_be_bytes(head[..4].try_into().expect("4 of 40 bytes")) as usize;
    (body_bytes <= MAX_BODY_BYTES && head[5..8] == [0; 3]).then(|| record_bytes(body_bytes))
}

/// Reads the record at the start of `bytes`. `None`: it is incomplete or its checksum does not
/// match.
pub(crate) fn read(segment_id: SegmentId, bytes: &[u8]) -> Option<UnchainedRecord<'_>> {
    let head = bytes.get(..RECORD_HEADER_BYTES)?;
    let number =
        |at: usize| u32::from_be_bytes(head[at..at + 4].try_into().expect("4 of 40 bytes"));
    let long = |at: usize| u64::from_be_bytes(head[at..at + 8].try_into().expect("8 of 40 bytes"));
    let (body_bytes, total) = (number(0) as usize, length_of(head)?);
    let record = bytes.get(..total)?;
    let crc = number(12);
    if crc_of(segment_id, record, &[]) != crc {
        return None;
    }
    let body = &record[RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + body_bytes];
    let label = Label { kind: head[4], shard: number(8), index: long(16), epoch: long(24) };
    Some(UnchainedRecord { label, chain: long(32), crc, body, bytes: total })
}

/// The whole record that has this body. `None`: no record can have it.
pub(crate) fn around(body: Extent) -> Option<Extent> {
    let offset = body.place.offset.checked_sub(RECORD_HEADER_BYTES as u32)?;
    let length = u32::try_from(record_bytes(body.length as usize)).ok()?;
    Some(Extent { place: Position { offset, ..body.place }, length })
}

/// The record in `bytes`, which were read at `place`. `None`: it is damaged, or of another log or
/// segment.
pub(crate) fn verify(log_id: u128, place: Position, bytes: &[u8]) -> Option<RecordRef<'_>> {
    read(SegmentId { log_id, segment: place.segment }, bytes).map(|found| found.at(place))
}

impl<'a> UnchainedRecord<'a> {
    /// The record for readers of the log. `place`: its first byte.
    pub(super) fn at(&self, place: Position) -> RecordRef<'a> {
        let Label { kind, shard, index, epoch } = self.label;
        let position = Position { offset: place.offset + RECORD_HEADER_BYTES as u32, ..place };
        RecordRef { kind, shard, index, epoch, position, body: self.body }
    }

    /// Whether this is a batch record that was written to another offset than `at`.
    pub(super) fn was_moved(&self, at: usize) -> bool {
        self.label.kind == KIND_BATCH && self.label.index != at as u64
    }
}

/// Whether a record that ends within `bytes` could start here. A cheap test before the checksum.
pub(super) fn could_be_record(bytes: &[u8]) -> bool {
    let length =
        bytes.get(..4).map(|length| u32::from_be_bytes(length.try_into().expect("4 bytes")));
    length.is_some_and(|length| record_bytes(length as usize) <= bytes.len())
        && bytes[5..8] == [0; 3]
}

/// Whether a batch record could start here. A cheap test before the checksum.
pub(super) fn could_be_batch(bytes: &[u8]) -> bool {
    bytes.len() >= RECORD_HEADER_BYTES
        && bytes[..4] == (BATCH_BODY_BYTES as u32).to_be_bytes()
        && bytes[4] == KIND_BATCH
        && bytes[5..8] == [0; 3]
}
