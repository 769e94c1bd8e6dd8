//! Reads the log after a restart and classifies it: whole, torn at the end, or corrupt.
//!
//! The log ends at the first place where the chain of whole records ends, *unless* a whole batch
//! record lies behind it. A batch is started only after the previous one is synced. Such a record
//! therefore proves that the missing bytes had been on stable storage: that is corruption.
//! Otherwise the missing bytes belong to the one batch in flight. Any part of it may have reached
//! the disk, and none of it was acknowledged.
//!
//! Segments below the *start* of the log only hold payloads and chunks, and are released in any
//! order. They are skipped, so that a restart takes no longer with a backlog. The scrubber checks
//! them afterwards.

use swarmmq_queues::payload::Position;

use super::{
    Config, Tail,
    record::{
        self, ALIGN, BATCH_BODY_BYTES, KIND_BATCH, RECORD_HEADER_BYTES, RecordRef, SegmentId,
        could_be_batch, could_be_record, next_chain, record_bytes,
    },
    segment::{SEGMENT_HEADER_BYTES, SegmentHeader},
};

/// State of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Everything is whole up to the end.
    Clean {
        /// Where writing continues.
        tail: Tail,
    },
    /// The batch in flight at the crash is incomplete. None of it was acknowledged.
    Torn {
        /// Where writing continues.
        tail: Tail,
        /// Position of the first bytes that are no whole record.
        cut_at: Position,
    },
    /// Records that had been synced are damaged. Nothing is cut, and whole records behind the
    /// damage were visited.
    Corrupt {
        /// Damaged ranges in order, each from its first damaged byte to the next whole record.
        ranges: Vec<(Position, Position)>,
        /// Where writing can continue: behind all whole records. `None`: nowhere, because a segment
        /// belongs to another log or its batches are not where they were written.
        tail: Option<Tail>,
    },
}

/// Reads the segments of a log in the order of their numbers.
#[derive(Debug)]
pub struct Recovery {
    config: Config,
    order: Vec<u32>,
    start: u32,
    next: usize,
    tail: Tail,
    /// Where the chain of whole records ended, and whether that place is blank (false) or not. It
    /// is the end of the log unless a later record proves otherwise.
    end: Option<(Position, bool)>,
    corrupt: Vec<(Position, Position)>,
    started: bool,
    foreign: bool,
}

impl Recovery {
    /// Prepares the recovery of the segments with these numbers, given in any order.
    pub fn new(config: Config, mut segments: Vec<u32>) -> Self {
        segments.sort_unstable();
        segments.dedup();
        Self {
            config,
            order: segments,
            start: 0,
            next: 0,
            tail: Tail::fresh(),
            end: None,
            corrupt: Vec::new(),
            started: false,
            foreign: false,
        }
    }

    /// Sets the start of the log: the segment after the highest one that was released while an
    /// older one existed, or the latest one that the node named in `Effects::log_start` if that is
    /// higher. The disk has to remember it before such a release.
    pub fn starting_at(self, start: u32) -> Self {
        Self { start, ..self }
    }

    /// The same for a disk that never loses a segment, so that every gap stems from a release.
    pub fn starting_after_gaps(self) -> Self {
        let gap = self.order.windows(2).rfind(|pair| pair[0] + 1 != pair[1]);
        Self { start: gap.map_or(0, |pair| pair[1]), ..self }
    }

    /// See [`Recovery::starting_at`].
    pub fn start(&self) -> u32 {
        self.start
    }

    /// Order in which [`Recovery::segment`] must be called.
    pub fn order(&self) -> &[u32] {
        &self.order
    }

    /// Reads one whole segment and calls `visit` for every record that is whole and in its place.
    /// Of a segment below the start it needs only the header, and visits nothing.
    pub fn segment(&mut self, sequence: u32, bytes: &[u8], visit: &mut dyn FnMut(RecordRef<'_>)) {
        assert_eq!(self.order.get(self.next), Some(&sequence), "segments are read in their order");
        let follows_skipped = self.order[..self.next].last().is_some_and(|it| *it < self.start);
        if follows_skipped && sequence > self.start {
            // A release would have moved the start, so the segments from there on are lost.
            self.end = Some((Position { segment: self.start, offset: 0 }, true));
        }
        self.next += 1;
        let here = |offset: usize| Position { segment: sequence, offset: offset as u32 };
        if SegmentHeader::is_foreign(bytes, self.config.log_id) {
            // A segment of another log must not be overwritten.
            self.foreign = true;
            self.corrupt.push((here(0), here(bytes.len())));
            return;
        }
        if sequence < self.start {
            return;
        }
        let first = SEGMENT_HEADER_BYTES as usize;
        // `at`: where the search for the next whole record starts, if there must be one.
        // `proven_from`: where the search starts for a batch record that proves it.
        let (mut at, mut proven_from) = (first, first);
        if self.end.is_none() && self.enter(sequence, bytes) {
            at = self.walk(sequence, bytes, first, visit);
            proven_from = at;
        } else {
            // A segment that does not continue the previous one leaves a gap at the end of that
            // one.
            let end = if self.started { self.tail.position } else { here(0) };
            self.end.get_or_insert((end, !blank(bytes)));
            if SegmentHeader::read(bytes, self.config.log_id, sequence).is_none() {
                // A batch record behind the header was written together with it, so it does not
                // prove that the header was synced. The next batch record would.
                proven_from += record_bytes(BATCH_BODY_BYTES);
            }
        }
        while let Some(proof) =
            find_batch(self.segment_id(sequence), bytes, proven_from.next_multiple_of(ALIGN))
        {
            let is_moved = record::read(self.segment_id(sequence), &bytes[proof..])
                .is_some_and(|it| it.was_moved(proof));
            if is_moved {
                // Bit rot does not move records. The positions of later records cannot be trusted,
                // and nothing here may be overwritten.
                let (damaged_from, _) = self.end.take().unwrap_or((here(at), true));
                self.corrupt.push((damaged_from, here(bytes.len())));
                self.foreign = true;
                return;
            }
            let whole =
                find_link(self.segment_id(sequence), bytes, at.next_multiple_of(ALIGN), proof);
            let (damaged_from, _) = self.end.take().unwrap_or((here(at), true));
            self.corrupt.push((damaged_from, here(whole)));
            let found = record::read(self.segment_id(sequence), &bytes[whole..])
                .expect("it was found whole");
            self.started = true;
            self.tail.chain = found.chain;
            at = self.walk(sequence, bytes, whole, visit);
            proven_from = at;
        }
        let next_follows = self.order.get(self.next).is_some_and(|next| *next == sequence + 1);
        if self.end.is_none() && !next_follows {
            self.end = Some((here(at), !blank(&bytes[at.min(bytes.len())..])));
        }
    }

    /// Whether a segment continues the previous one. If so, its records start behind its header.
    fn enter(&mut self, sequence: u32, bytes: &[u8]) -> bool {
        let Some(header) = SegmentHeader::read(bytes, self.config.log_id, sequence) else {
            return false;
        };
        let follows = sequence == self.tail.position.segment + 1
            && header.previous_end == self.tail.position
            && header.chain == self.tail.chain;
        if self.started && !follows {
            return false;
        }
        self.started = true;
        self.tail.chain = header.chain;
        true
    }

    /// Visits whole records from `at` on. Returns where they end.
    fn walk(
        &mut self,
        sequence: u32,
        bytes: &[u8],
        mut at: usize,
        visit: &mut dyn FnMut(RecordRef<'_>),
    ) -> usize {
        self.tail.position = Position { segment: sequence, offset: at as u32 };
        while let Some(found) = record::read(self.segment_id(sequence), &bytes[at..]) {
            if found.chain != self.tail.chain || found.was_moved(at) {
                break;
            }
            if found.label.kind == KIND_BATCH {
                let number: [u8; 8] = found.body.try_into().unwrap_or_default();
                self.tail.batch = u64::from_be_bytes(number) + 1;
            } else {
                visit(found.at(self.tail.position));
            }
            at += found.bytes;
            self.tail.chain = next_chain(self.tail.chain, found.crc);
            self.tail.position.offset = at as u32;
        }
        at
    }

    fn segment_id(&self, segment: u32) -> SegmentId {
        SegmentId { log_id: self.config.log_id, segment }
    }

    /// Returns the verdict after all segments were read.
    pub fn finish(self) -> Verdict {
        assert_eq!(self.next, self.order.len(), "every segment was read");
        if self.tail.position.segment < self.start {
            // Only old payloads are left. Writing after them would use numbers of segments again.
            let start = Position { segment: self.start, offset: 0 };
            let lost = (start, Position { offset: u32::MAX, ..start });
            return Verdict::Corrupt { ranges: vec![lost], tail: None };
        }
        if !self.corrupt.is_empty() {
            let tail = (self.started && !self.foreign).then_some(self.tail);
            return Verdict::Corrupt { ranges: self.corrupt, tail };
        }
        match self.end {
            Some((cut_at, true)) => Verdict::Torn { tail: self.tail, cut_at },
            _ => Verdict::Clean { tail: self.tail },
        }
    }
}

/// The first whole record at or after `from` from which the chain leads to the batch record at
/// `proof`. Other whole records may be left over from a torn batch that was overwritten by a write
/// that the disk lost.
fn find_link(segment_id: SegmentId, bytes: &[u8], mut from: usize, proof: usize) -> usize {
    while from < proof {
        let (mut at, mut chain) = (from, None);
        while at < proof
            && could_be_record(&bytes[at..proof])
            && let Some(found) = record::read(segment_id, &bytes[at..proof])
            && chain.is_none_or(|chain| chain == found.chain)
        {
            chain = Some(next_chain(found.chain, found.crc));
            at += found.bytes;
        }
        let leads_on = || {
            record::read(segment_id, &bytes[proof..])
                .is_some_and(|batch| Some(batch.chain) == chain)
        };
        if at == proof && leads_on() {
            return from;
        }
        // A chain that starts within this one ends at the same place.
        from = at.max(from + ALIGN);
    }
    proof
}

/// The first whole batch record of this segment at or after `from`.
fn find_batch(segment_id: SegmentId, bytes: &[u8], from: usize) -> Option<usize> {
    // Most of the last segment was never written, and no record begins with a page of zeros.
    let unwritten: usize =
        bytes.rchunks(4096).take_while(|it| *it == [0; 4096]).map(<[u8]>::len).sum();
    (from..bytes.len().saturating_sub(unwritten.max(RECORD_HEADER_BYTES))).step_by(ALIGN).find(
        |at| {
            could_be_batch(&bytes[*at..])
                && record::read(segment_id, &bytes[*at..])
                    .is_some_and(|found| found.label.kind == KIND_BATCH)
        },
    )
}

/// Whether no record was started here.
fn blank(bytes: &[u8]) -> bool {
    bytes.iter().take(RECORD_HEADER_BYTES).all(|byte| *byte == 0)
}
