//! The files of one space: segments `NAME-NUMBER` with one record per batch, and `NAME-index`,
//! which says what has expired.
//!
//! Records have the layout of the log's (`log/record.rs`), without its hash chain: each one stands
//! alone, so damage costs only the records that it touches.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use bytes::Bytes;
use swarmmq_admin::history::{Origin, Space};
use swarmmq_codec::{Field, record};
use swarmmq_protocol::time::WallTime;

use super::{EventBatch, Files, Ranges, Stream, VersionVector, is_rare};
use crate::log::record::{self, ALIGN, Label, SegmentId};

/// Largest segment, but for its last batch. A segment is always read as a whole.
const SEGMENT_BYTES: u64 = 256 << 10;
/// A segment holds at most this part of the size and of the age that its space may have.
const SEGMENTS_MIN: u32 = 8;
/// Processes whose expired events are remembered.
const EXPIRED_MAX: usize = 4_096;
/// Under the checksum of each record, so that one of the log is never taken for one of the journal.
const JOURNAL_ID: u128 = u128::from_be_bytes(*b"swarmmq journal1");

fn put_record(out: &mut Vec<u8>, segment: u32, value: &impl Field) {
    let label = Label { kind: 1, shard: 0, index: 0, epoch: 0 };
    record::put(out, SegmentId { log_id: JOURNAL_ID, segment }, 0, label, &[&value.to_bytes()]);
}

/// The intact records that belong in a file, with their offsets, and the bytes that they take.
fn read_records<T: Field>(
    segment: u32,
    bytes: &Bytes,
    belongs: impl Fn(&T) -> bool,
) -> (Vec<(u32, T)>, u64) {
    let (mut values, mut intact, mut at) = (Vec::new(), 0, 0);
    while at < bytes.len() {
        let found = record::read(SegmentId { log_id: JOURNAL_ID, segment }, &bytes[at..]);
        match found
            .and_then(|found| Some((T::from_bytes(bytes.slice_ref(found.body)).ok()?, found.bytes)))
            .filter(|(value, _)| belongs(value))
        {
            Some((value, length)) => {
                values.push((at as u32, value));
                (intact, at) = (intact + length as u64, at + length);
            }
            None => at += ALIGN,
        }
    }
    (values, intact)
}

/// Reads a file with one record. `None`: it is missing or damaged.
pub(super) fn read_value<T: Field>(files: &mut dyn Files, name: &str) -> Result<Option<T>, String> {
    Ok(read_records(0, &files.read(name)?.into(), |_| true).0.pop().map(|(_, value)| value))
}

pub(super) fn write_value(
    files: &mut dyn Files,
    name: &str,
    value: &impl Field,
    is_rare: bool,
) -> Result<(), String> {
    let mut bytes = Vec::new();
    put_record(&mut bytes, 0, value);
    files.replace(name, &bytes, is_rare)
}

/// Events of each process, with the time of the latest one.
type Contents = BTreeMap<Origin, (Ranges, WallTime)>;

record! {
    /// Content of `NAME-index`.
    #[derive(Debug, Default)]
    struct Index {
        /// The segments that must exist.
        segments: Vec<u32>,
        expired: Vec<(Origin, (Ranges, WallTime))>,
    }
}

#[derive(Debug, Default)]
struct Segment {
    /// Length of the file.
    bytes: u64,
    /// Bytes of its intact records.
    intact: u64,
    contents: Contents,
    /// Earliest and latest event. `None`: there is none.
    times: Option<(WallTime, WallTime)>,
    /// It must be written again, without what is damaged.
    is_damaged: bool,
}

impl Segment {
    fn add(&mut self, batch: &EventBatch) {
        let (ranges, latest) = self.contents.entry(batch.stream.process).or_default();
        ranges.insert(batch.numbers());
        *latest = batch.times.1.max(*latest);
        let (first, last) = self.times.unwrap_or(batch.times);
        self.times = Some((first.min(batch.times.0), last.max(batch.times.1)));
    }
}

/// The segments of one space, and what they hold.
#[derive(Debug)]
pub(super) struct Segments {
    space: Space,
    segments: BTreeMap<u32, Segment>,
    next_number: u32,
    /// Deleted on purpose. Other nodes must not send it again.
    expired: Contents,
    /// Stored or expired.
    known: BTreeMap<Origin, Ranges>,
    bytes_max: u64,
    age_max: Duration,
    /// Counts the repairs. They move records, so cursors become void.
    rewrites: u64,
    /// The process found no events. Only other nodes can tell whether there were any.
    was_empty: bool,
    damage: Vec<String>,
}

impl Segments {
    pub(super) fn load(
        files: &mut dyn Files,
        space: Space,
        names: &[String],
    ) -> Result<Self, String> {
        let index: Index =
            read_value(files, &format!("{}-index", space.name()))?.unwrap_or_default();
        let mut this = Self {
            space,
            segments: BTreeMap::new(),
            next_number: 1,
            expired: index.expired.into_iter().collect(),
            known: BTreeMap::new(),
            bytes_max: u64::MAX,
            age_max: Duration::MAX,
            rewrites: 0,
            was_empty: false,
            damage: Vec::new(),
        };
        let number = |name: &String| {
            let number: u32 = name.strip_prefix(space.name())?.strip_prefix('-')?.parse().ok()?;
            (this.name(number) == *name && number < u32::MAX / 2).then_some(number)
        };
        for number in names.iter().filter_map(number).chain(index.segments).collect::<Vec<_>>() {
            if !this.segments.contains_key(&number) {
                this.read(files, number)?;
                this.next_number = this.next_number.max(number.saturating_add(1));
            }
        }
        this.was_empty = this.segments.is_empty() && this.expired.is_empty();
        this.collect_known();
        Ok(this)
    }

    fn name(&self, number: u32) -> String {
        format!("{}-{number:08}", self.space.name())
    }

    fn collect_known(&mut self) {
        self.known.clear();
        let stored = self.segments.values().flat_map(|segment| &segment.contents);
        for (process, (ranges, _)) in self.expired.iter().chain(stored) {
            self.known.entry(*process).or_default().extend(ranges);
        }
    }

    /// The intact batches of a segment, with their offsets. What is damaged counts as missing from
    /// now on.
    pub(super) fn read(
        &mut self,
        files: &mut dyn Files,
        number: u32,
    ) -> Result<Vec<(u32, EventBatch)>, String> {
        let (name, known) = (self.name(number), self.segments.get(&number));
        let mut bytes = files.read(&name)?;
        // Beyond it may be the rest of a write that failed.
        bytes.truncate(known.map_or(usize::MAX, |known| known.bytes as usize));
        let length = known.map_or(bytes.len() as u64, |known| known.bytes);
        let belongs = |batch: &EventBatch| batch.stream.space == self.space && batch.is_valid();
        let (batches, intact) = read_records(number, &bytes.into(), belongs);
        if known.is_some_and(|known| known.intact == intact) {
            return Ok(batches);
        }
        let is_damaged = intact < length || length == 0;
        let mut segment = Segment { bytes: length, intact, is_damaged, ..Segment::default() };
        batches.iter().for_each(|(_, batch)| segment.add(batch));
        if is_damaged {
            let what = if intact == 0 {
                "is lost".to_owned()
            } else {
                format!("has {} damaged bytes", length - intact)
            };
            self.damage.push(format!("journal segment {name} {what}"));
        }
        if self.segments.insert(number, segment).is_some() {
            self.collect_known();
        }
        Ok(batches)
    }

    /// Checks the segments that are not among the files `names`.
    pub(super) fn find_deleted(
        &mut self,
        files: &mut dyn Files,
        names: &BTreeSet<String>,
    ) -> Result<(), String> {
        let numbers: Vec<u32> =
            self.segments.keys().copied().filter(|it| !names.contains(&self.name(*it))).collect();
        numbers.into_iter().try_for_each(|number| self.read(files, number).map(drop))
    }

    /// An earlier process of this disk has recorded events in this space.
    pub(super) fn expect_files(&mut self) {
        // Measurements wait before they are written, so a crash explains their loss.
        if std::mem::take(&mut self.was_empty) && self.space <= Space::Traces {
            self.damage.push(format!("the journal files {}-* were missing", self.space.name()));
        }
    }

    /// Checks one segment for damage; consecutive rounds check all.
    pub(super) fn scrub(&mut self, files: &mut dyn Files, round: usize) -> Result<(), String> {
        let number = self.segments.keys().rev().nth(round % self.segments.len().max(1)).copied();
        number.map_or(Ok(()), |number| self.read(files, number).map(drop))
    }

    /// Writes damaged segments again with their intact records, so that damage is reported once.
    pub(super) fn repair(&mut self, files: &mut dyn Files) -> Result<(), String> {
        while let Some(number) =
            self.segments.iter().find_map(|(number, it)| it.is_damaged.then_some(*number))
        {
            let mut bytes = Vec::new();
            self.read(files, number)?
                .iter()
                .for_each(|(_, batch)| put_record(&mut bytes, number, batch));
            self.rewrites += 1;
            if bytes.is_empty() {
                self.remove(files, &[number])?;
                continue;
            }
            files.replace(&self.name(number), &bytes, is_rare(self.space))?;
            let segment = self.segments.entry(number).or_default();
            (segment.bytes, segment.intact, segment.is_damaged) =
                (bytes.len() as u64, bytes.len() as u64, false);
        }
        Ok(())
    }

    pub(super) fn append(
        &mut self,
        files: &mut dyn Files,
        batches: &[EventBatch],
    ) -> Result<(), String> {
        let mut rest = batches.iter().filter(|batch| !self.has(batch)).collect::<Vec<_>>();
        rest.sort_by_key(|batch| std::cmp::Reverse((batch.times.0, batch.stream, batch.first)));
        rest.dedup_by_key(|batch| (batch.stream, batch.first));
        while let Some(next) = rest.last() {
            let (number, offset) = self.end_for(next);
            let (mut bytes, mut written) = (Vec::new(), Vec::new());
            while let Some(batch) =
                rest.pop_if(|_| offset + (bytes.len() as u64) < self.segment_bytes())
            {
                put_record(&mut bytes, number, batch);
                written.push(batch);
            }
            let old_bytes =
                files.write(&self.name(number), offset, &bytes, self.space <= Space::Clients)?;
            let segment = self.segments.entry(number).or_default();
            segment.bytes += bytes.len() as u64;
            segment.intact += bytes.len() as u64;
            for batch in written {
                segment.add(batch);
                self.known.entry(batch.stream.process).or_default().insert(batch.numbers());
            }
            if old_bytes < offset {
                self.read(files, number)?;
            }
            if offset == 0 {
                self.next_number = number + 1;
                self.remove(files, &self.surplus(WallTime(0)))?;
            }
        }
        Ok(())
    }

    fn has(&self, batch: &EventBatch) -> bool {
        self.known.get(&batch.stream.process).is_some_and(|known| known.contains(&batch.numbers()))
    }

    fn segment_bytes(&self) -> u64 {
        (self.bytes_max / u64::from(SEGMENTS_MIN)).clamp(1, SEGMENT_BYTES)
    }

    /// Segment and offset at which to write `batch`.
    fn end_for(&self, batch: &EventBatch) -> (u32, u64) {
        let takes = |(number, last): &(&u32, &Segment)| {
            let is_young = last
                .times
                .is_some_and(|(first, _)| batch.times.1.since(first) < self.age_max / SEGMENTS_MIN);
            **number + 1 == self.next_number
                && !last.is_damaged
                && last.bytes < self.segment_bytes()
                && is_young
        };
        let last = self.segments.last_key_value().filter(takes);
        last.map_or((self.next_number, 0), |(number, last)| (*number, last.bytes))
    }

    pub(super) fn set_limits(&mut self, bytes_max: u64, age_max: Duration) {
        (self.bytes_max, self.age_max) = (bytes_max, age_max);
    }

    /// Segments that are too old, and the oldest ones beyond the size. The last one may still grow.
    fn surplus(&self, now: WallTime) -> Vec<u32> {
        let mut bytes = 0;
        let is_surplus = |(_, segment): &(&u32, &Segment)| {
            let is_last = bytes == 0;
            bytes += if is_last { segment.bytes.max(self.segment_bytes()) } else { segment.bytes };
            bytes > self.bytes_max && !is_last
                || segment.times.is_some_and(|(_, last)| now.since(last) > self.age_max)
        };
        self.segments.iter().rev().filter(is_surplus).map(|(number, _)| *number).collect()
    }

    pub(super) fn expire(&mut self, files: &mut dyn Files, now: WallTime) -> Result<(), String> {
        let surplus = self.surplus(now);
        if surplus.is_empty() { Ok(()) } else { self.remove(files, &surplus) }
    }

    /// Removes segments and writes the index.
    fn remove(&mut self, files: &mut dyn Files, numbers: &[u32]) -> Result<(), String> {
        for (process, (ranges, time)) in
            numbers.iter().filter_map(|it| self.segments.remove(it)).flat_map(|it| it.contents)
        {
            let (expired, latest) = self.expired.entry(process).or_default();
            expired.extend(&ranges);
            (*expired, *latest) = (expired.first_ones(), time.max(*latest));
        }
        if self.expired.len() > EXPIRED_MAX {
            let mut times: Vec<WallTime> = self.expired.values().map(|(_, time)| *time).collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            self.expired.retain(|_, (_, time)| *time > times[EXPIRED_MAX / 2]);
            self.collect_known();
        }
        let index = Index {
            segments: self.segments.keys().copied().collect(),
            expired: self.expired.clone().into_iter().collect(),
        };
        // Also on a disk that has no space for the index, the segments must go.
        let written = write_value(files, &format!("{}-index", self.space.name()), &index, false);
        numbers.iter().try_for_each(|number| files.remove(&self.name(*number))).and(written)
    }

    /// Adds the batches that another journal lacks, until no bytes are left.
    pub(super) fn missing(
        &mut self,
        files: &mut dyn Files,
        theirs: &VersionVector,
        bytes_left: &mut usize,
        out: &mut Vec<EventBatch>,
    ) -> Result<(), String> {
        let space = self.space;
        let is_lacked = |(process, (ranges, _)): (&Origin, &(Ranges, _))| {
            ranges.iter().any(|range| theirs.lacks(Stream { space, process: *process }, &range))
        };
        let wanted =
            self.segments.iter().filter(|(_, segment)| segment.contents.iter().any(is_lacked));
        for number in wanted.map(|(number, _)| *number).collect::<Vec<_>>() {
            if *bytes_left == 0 {
                break;
            }
            for (_, batch) in self.read(files, number)? {
                if *bytes_left > 0 && theirs.lacks(batch.stream, &batch.numbers()) {
                    *bytes_left =
                        bytes_left.saturating_sub(batch.events.len() + record::RECORD_HEADER_BYTES);
                    out.push(batch);
                }
            }
        }
        Ok(())
    }

    /// The next segment with records at or after a position that may be within `times`, and its
    /// length.
    pub(super) fn next_segment(
        &self,
        (number, offset): (u32, u32),
        times: RangeInclusive<WallTime>,
    ) -> Option<(u32, u32)> {
        let is_wanted = |(at, segment): &(&u32, &Segment)| {
            (**at > number || segment.bytes > u64::from(offset))
                && segment
                    .times
                    .is_some_and(|(first, last)| first <= *times.end() && last >= *times.start())
        };
        self.segments
            .range(number..)
            .find(is_wanted)
            .map(|(number, segment)| (*number, segment.bytes as u32))
    }

    /// How many events are missing just before `batch`.
    pub(super) fn gap_before(&self, batch: &EventBatch) -> u64 {
        self.known.get(&batch.stream.process).map_or(0, |known| known.missing_before(batch.first))
    }

    pub(super) fn known(&self) -> impl Iterator<Item = (Stream, &Ranges)> {
        self.known
            .iter()
            .map(|(process, ranges)| (Stream { space: self.space, process: *process }, ranges))
    }

    /// Times at which processes are known to have run.
    pub(super) fn ran_until(&self) -> impl Iterator<Item = (Origin, WallTime)> {
        let stored = self.segments.values().flat_map(|segment| &segment.contents);
        self.expired.iter().chain(stored).map(|(process, (_, time))| (*process, *time))
    }

    pub(super) fn rewrites(&self) -> u64 {
        self.rewrites
    }

    pub(super) fn has_new_damage(&self) -> bool {
        !self.damage.is_empty()
    }

    pub(super) fn take_damage(&mut self) -> Vec<String> {
        std::mem::take(&mut self.damage)
    }
}
