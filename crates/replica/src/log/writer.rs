//! The writing end of the log: places records, collects them into batches, and knows how far the
//! log is synced.
//!
//! At most one batch is in flight. The presence of a batch record therefore proves that everything
//! before it was synced. This serves as the synced watermark and costs one small record per batch.

use bytes::Bytes;
use swarmmq_protocol::time::WallTime;
use swarmmq_queues::payload::Position;

use super::{
    Append, Config, SegmentWrite, Tail,
    record::{
        self, KIND_BATCH, Label, MAX_BODY_BYTES, RECORD_HEADER_BYTES, SegmentId, next_chain,
        record_bytes,
    },
    segment::{SEGMENT_HEADER_BYTES, SegmentHeader},
};

/// Initial buffer of a batch, in bytes. Most batches of an idle node are smaller, and an allocator
/// provides this size quickly.
const BATCH_BYTES: usize = 1024;
/// A shorter body is cheaper to copy than to keep as a part of its own.
const SHARED_BYTES_MIN: usize = 2048;

#[derive(Debug)]
struct Building {
    segment: u32,
    offset: u32,
    parts: Vec<Bytes>,
    /// What follows the parts.
    bytes: Vec<u8>,
    fresh: bool,
}

#[derive(Clone, Copy)]
enum Body<'a> {
    Copied(&'a [&'a [u8]]),
    Shared(&'a Bytes),
}

impl Building {
    fn put(&mut self, segment_id: SegmentId, chain: u64, label: Label, body: Body<'_>) -> u32 {
        match body {
            Body::Copied(parts) => record::put(&mut self.bytes, segment_id, chain, label, parts),
            Body::Shared(body) => {
                let crc = record::put_header(&mut self.bytes, segment_id, chain, label, body);
                self.parts.extend([std::mem::take(&mut self.bytes).into(), body.clone()]);
                self.bytes.reserve(4 * RECORD_HEADER_BYTES);
                self.bytes.extend_from_slice(record::padding(body.len()));
                crc
            }
        }
    }

    fn finish(self) -> SegmentWrite {
        let Self { segment, offset, mut parts, bytes, fresh } = self;
        parts.push(bytes.into());
        SegmentWrite { segment, offset, parts, fresh }
    }
}

/// Places records, builds batches and tracks the synced watermark of one log.
#[derive(Debug)]
pub struct Writer {
    config: Config,
    tail: Position,
    chain: u64,
    next_batch: u64,
    building: Vec<Building>,
    buffered_bytes: usize,
    /// The batch in flight, and where it ends.
    in_flight: Option<(u64, Position)>,
    synced_end: Position,
    /// Records are synced that no batch record covers yet.
    lags: bool,
    holds_data: bool,
    /// The next record begins a new segment.
    is_closing: bool,
    wall: WallTime,
}

impl Writer {
    /// Creates a writer that continues at `tail`.
    ///
    /// A segment must have at least 16 KiB. A body above [`Writer::body_bytes_max`] is a
    /// programming error and panics.
    pub fn new(config: Config, tail: Tail) -> Self {
        assert!(config.segment_bytes >= 16 << 10, "segments of {} bytes", config.segment_bytes);
        Self {
            config,
            tail: tail.position,
            chain: tail.chain,
            next_batch: tail.batch,
            building: Vec::new(),
            buffered_bytes: 0,
            in_flight: None,
            synced_end: tail.position,
            lags: false,
            holds_data: false,
            is_closing: false,
            wall: WallTime(0),
        }
    }

    /// Largest body that fits into a segment of this log, in bytes.
    pub fn body_bytes_max(&self) -> usize {
        let capacity = (self.config.segment_bytes - SEGMENT_HEADER_BYTES) as usize;
        (capacity - RECORD_HEADER_BYTES * 2 - 64).min(MAX_BODY_BYTES)
    }

    /// Buffers a record for the next batch. Returns the future position of its body. Cost: one copy
    /// and one checksum.
    pub fn append(
        &mut self,
        kind: u8,
        shard: u32,
        index: u64,
        epoch: u64,
        body: &[&[u8]],
    ) -> Position {
        self.add(Label { kind, shard, index, epoch }, Body::Copied(body))
    }

    /// Like [`Writer::append`], but a long body is not copied.
    pub(crate) fn append_shared(&mut self, label: Label, body: &Bytes) -> Position {
        match body.len() {
            ..SHARED_BYTES_MIN => self.add(label, Body::Copied(&[body])),
            _ => self.add(label, Body::Shared(body)),
        }
    }

    fn add(&mut self, label: Label, body: Body<'_>) -> Position {
        assert!(label.kind != KIND_BATCH, "kind 0 is the log's own");
        self.begin_batch();
        self.holds_data = true;
        self.place(label, body)
    }

    fn begin_batch(&mut self) {
        if self.building.is_empty() {
            let number = self.next_batch.to_be_bytes();
            self.place(
                Label { kind: KIND_BATCH, shard: 0, index: 0, epoch: 0 },
                Body::Copied(&[&number]),
            );
        }
    }

    fn place(&mut self, label: Label, body: Body<'_>) -> Position {
        let body_bytes = match body {
            Body::Copied(parts) => parts.iter().map(|part| part.len()).sum(),
            Body::Shared(body) => body.len(),
        };
        let bytes = record_bytes(body_bytes) as u32;
        assert!(body_bytes <= self.body_bytes_max(), "a body of {body_bytes} bytes");
        let is_full = self.tail.offset + bytes > self.config.segment_bytes;
        if std::mem::take(&mut self.is_closing) || self.tail.offset == 0 || is_full {
            self.begin_segment();
        }
        let joins =
            self.building.last().is_some_and(|building| building.segment == self.tail.segment);
        if !joins {
            self.building.push(Building {
                segment: self.tail.segment,
                offset: self.tail.offset,
                parts: Vec::new(),
                bytes: Vec::with_capacity(BATCH_BYTES),
                fresh: false,
            });
        }
        // A batch record contains its own offset, so that recovery notices if it was moved.
        let index =
            if label.kind == KIND_BATCH { u64::from(self.tail.offset) } else { label.index };
        let label = Label { index, ..label };
        let building = self.building.last_mut().expect("pushed above");
        let segment_id = SegmentId { log_id: self.config.log_id, segment: self.tail.segment };
        let crc = building.put(segment_id, self.chain, label, body);
        self.chain = next_chain(self.chain, crc);
        let place = Position { offset: self.tail.offset + RECORD_HEADER_BYTES as u32, ..self.tail };
        self.tail.offset += bytes;
        self.buffered_bytes += bytes as usize;
        place
    }

    fn begin_segment(&mut self) {
        let previous_end = self.tail;
        if self.tail.offset != 0 {
            self.tail.segment += 1;
        }
        let header = SegmentHeader {
            log_id: self.config.log_id,
            sequence: self.tail.segment,
            previous_end,
            chain: self.chain,
            created_at: self.wall,
        };
        let mut bytes = Vec::with_capacity(SEGMENT_HEADER_BYTES as usize * 2);
        header.put(&mut bytes);
        self.tail.offset = SEGMENT_HEADER_BYTES;
        self.buffered_bytes += bytes.len();
        let (segment, parts) = (self.tail.segment, Vec::new());
        self.building.push(Building { segment, offset: 0, parts, bytes, fresh: true });
    }

    /// Bytes that wait for the next batch.
    #[inline]
    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    /// Takes the next batch. `None`: one is in flight, or there is nothing to write.
    pub fn take(&mut self, wall: WallTime) -> Option<Append> {
        self.wall = wall;
        if self.in_flight.is_some() || self.building.is_empty() {
            return None;
        }
        let batch = self.next_batch;
        self.next_batch += 1;
        self.in_flight = Some((batch, self.tail));
        self.buffered_bytes = 0;
        let writes = self.building.drain(..).map(Building::finish).collect();
        self.lags = std::mem::take(&mut self.holds_data);
        Some(Append { batch, writes })
    }

    /// Records that the batch is on stable storage.
    pub fn synced(&mut self, batch: u64) {
        let (expected, end) = self.in_flight.take().expect("a batch is in flight");
        assert_eq!(expected, batch, "only the batch in flight can be synced");
        self.synced_end = end;
    }

    /// How many of the `length` bytes from `place` on may be read and cached. Bytes behind the
    /// latest synced batch will still be written, so a copy of them would become stale.
    pub fn readable(&self, place: Position, length: u32) -> u32 {
        let end = if place.segment < self.synced_end.segment {
            self.config.segment_bytes
        } else {
            self.synced_end.offset
        };
        length.min(end.saturating_sub(place.offset))
    }

    /// Whether records are synced that no batch record covers yet.
    #[inline]
    pub fn watermark_lags(&self) -> bool {
        self.lags
    }

    /// Buffers a batch record without other records, as proof that everything is synced.
    pub fn idle_watermark(&mut self) {
        if self.lags {
            self.begin_batch();
        }
    }

    /// Ends the active segment early: at once, or with the record after those that are buffered.
    pub fn close_segment(&mut self) {
        self.is_closing = true;
        self.begin_batch();
    }

    /// End of the latest synced batch.
    #[inline]
    pub fn synced_end(&self) -> Position {
        self.synced_end
    }

    /// Size of every segment.
    #[inline]
    pub fn segment_bytes(&self) -> u32 {
        self.config.segment_bytes
    }

    /// Number of the segment that is being written.
    #[inline]
    pub fn active_segment(&self) -> u32 {
        self.tail.segment
    }

    /// Where the next record goes.
    #[inline]
    pub fn tail(&self) -> Tail {
        Tail { position: self.tail, chain: self.chain, batch: self.next_batch }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_body_gives_the_same_log_as_a_copied_one() {
        let config = Config { log_id: 7, segment_bytes: 16 << 10 };
        let tail = Tail { position: Position { segment: 1, offset: 0 }, chain: 0, batch: 1 };
        let (mut copying, mut sharing) = (Writer::new(config, tail), Writer::new(config, tail));
        let long = Bytes::from_iter((0..=250).cycle().take(2 * SHARED_BYTES_MIN));
        for length in SHARED_BYTES_MIN - 2..SHARED_BYTES_MIN + 20 {
            let (label, body) =
                (Label { kind: 1, shard: 2, index: 3, epoch: 4 }, long.slice(..length));
            assert_eq!(sharing.append_shared(label, &body), copying.append(1, 2, 3, 4, &[&body]));
        }
        assert!(!long.is_unique());
        let buffered = sharing.buffered_bytes();
        let [copied, shared] =
            [copying, sharing].map(|mut it| it.take(WallTime(0)).unwrap().writes);
        assert_eq!(buffered, shared.iter().map(SegmentWrite::length).sum::<usize>());
        assert!(
            shared.iter().map(SegmentWrite::to_bytes).eq(copied.iter().map(SegmentWrite::to_bytes))
        );
    }
}
