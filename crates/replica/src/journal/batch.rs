//! Batches of events, which journals store and exchange, and version vectors, which tell what a
//! journal has.

use std::ops::Range;

use bytes::Bytes;
use swarmmq_admin::history::{Event, Origin, Space, encode_events};
use swarmmq_codec::record;
use swarmmq_protocol::time::WallTime;

/// Largest batch, in bytes of its events.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Ranges of one stream in a version vector.
const RANGES_MAX: usize = 64;

record! {
    /// The events of one process in one space. They are numbered from 0 without gaps.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct Stream {
        /// Where they are stored.
        pub space: Space,
        /// Who recorded them.
        pub process: Origin,
    }
}

record! {
    /// Consecutive events of one stream.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct EventBatch {
        /// Their stream.
        pub stream: Stream,
        /// Number of the first one.
        pub first: u64,
        /// How many there are.
        pub count: u16,
        /// Earliest and latest time.
        pub times: (WallTime, WallTime),
        /// Encoded. Journals do not need to understand them.
        pub events: Bytes,
    }
}

impl EventBatch {
    /// * `events`: at least one, all of one stream.
    pub fn new(first: u64, events: &[Event]) -> Self {
        let times = || events.iter().map(|event| event.time.wall());
        Self {
            stream: Stream { space: events[0].body.kind().space(), process: events[0].id.process },
            first,
            count: events.len() as u16,
            times: (times().min().unwrap_or_default(), times().max().unwrap_or_default()),
            events: encode_events(events),
        }
    }

    pub(super) fn numbers(&self) -> Range<u64> {
        self.first..self.first.saturating_add(self.count.into())
    }

    pub(super) fn is_valid(&self) -> bool {
        !self.numbers().is_empty() && self.events.len() <= BATCH_BYTES_MAX
    }
}

record! {
    /// A set of event numbers.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Ranges {
        /// Start and end of each range, ascending and apart.
        ranges: Vec<(u64, u64)>,
    }
}

impl Ranges {
    pub(super) fn insert(&mut self, new: Range<u64>) {
        let from = self.ranges.partition_point(|(_, end)| *end < new.start);
        let to = self.ranges.partition_point(|(start, _)| *start <= new.end).max(from);
        let joined = self.ranges[from..to]
            .iter()
            .fold((new.start, new.end), |all, one| (all.0.min(one.0), all.1.max(one.1)));
        self.ranges.splice(from..to, [joined]);
    }

    pub(super) fn extend(&mut self, other: &Self) {
        other.iter().for_each(|range| self.insert(range));
    }

    /// The ranges, ascending.
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.ranges.iter().map(|(start, end)| *start..*end)
    }

    pub(super) fn contains(&self, wanted: &Range<u64>) -> bool {
        let at = self.ranges.partition_point(|(_, end)| *end < wanted.end);
        self.ranges.get(at).is_some_and(|(start, _)| *start <= wanted.start)
    }

    /// How many numbers are missing just before `number`.
    pub(super) fn missing_before(&self, number: u64) -> u64 {
        let earlier = &self.ranges[..self.ranges.partition_point(|(start, _)| *start < number)];
        number.saturating_sub(earlier.last().map_or(0, |(_, end)| *end))
    }

    /// The set with only its first gaps. The others are requested when these are filled.
    pub(super) fn first_ones(&self) -> Self {
        let mut short = self.clone();
        if let (Some((start, _)), Some((_, end))) =
            (self.ranges.get(RANGES_MAX - 1), self.ranges.last())
        {
            short.insert(*start..*end);
        }
        short
    }
}

record! {
    /// What a journal has of each stream. Unlike a plain version vector it shows gaps, so that
    /// other nodes can fill them.
    ///
    /// Source: D. Malkhi and D. Terry, "Concise version vectors in WinFS", 2005.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct VersionVector {
        /// First stream that it speaks about. `None`: the first of all.
        pub from: Option<Stream>,
        /// First stream that it does not speak about. `None`: there is none.
        pub until: Option<Stream>,
        /// The journal takes only rare events at the moment.
        pub only_rare: bool,
        /// Ascending.
        pub streams: Vec<(Stream, Ranges)>,
    }
}

impl VersionVector {
    /// Whether the journal wants some of these events.
    pub fn lacks(&self, stream: Stream, numbers: &Range<u64>) -> bool {
        let is_covered = Some(stream) >= self.from && self.until.is_none_or(|until| stream < until);
        let known = self.streams.binary_search_by_key(&stream, |(stream, _)| *stream);
        is_covered
            && (!self.only_rare || super::is_rare(stream.space))
            && !known.is_ok_and(|at| self.streams[at].1.contains(numbers))
    }
}

record! {
    /// Batches for another journal.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Part {
        /// What it lacks.
        pub batches: Vec<EventBatch>,
        /// There is more: [`VersionVector::from`] of the next comparison.
        pub next: Option<Option<Stream>>,
    }
}
