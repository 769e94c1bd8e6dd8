//! Reads the closed segments of the log at a limited rate, so that damage in a backlog is found
//! while other replicas still have the messages (promise P8).
//!
//! A start skips the segments that hold only payloads and chunks, so the first pass checks those.
//! Later passes check all, and one begins early when another read meets damage or an operator asks.
//! A regular pass closes the active segment, because a quiet node may never fill it. The disk keeps
//! a list of the segments with known damage, so that a restart hides none.
//!
//! Repairs are not here: compaction empties a damaged segment, and checks each message that it
//! copies. It leaves alone what has no other copy, because the disk may yet return it, or an
//! operator restore it.
//!
//! Source: "Disk scrubbing in large archival storage systems", Schwarz and others, MASCOTS 2004.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use swarmmq_admin::{settings::ClusterSettings, status::ScrubState};
use swarmmq_protocol::{
    split_mix::mix,
    time::{Instant, rfc3339},
};
use swarmmq_queues::payload::Position;
use swarmmq_replica::{
    log::{
        self, Extent,
        verifier::{PIECE_BYTES, Verifier},
    },
    shard::set::Shards,
};

/// Addresses that are named for one damaged segment.
const NAMED_MAX: usize = 4;
/// A pass leaves a younger active segment open, so that short intervals use up no disk.
const ACTIVE_TIME_MIN: Duration = Duration::from_secs(60);
/// Requests for a pass that are told apart from their repetitions.
const REQUESTS_MAX: usize = 16;

/// The progress of the current pass, and what it has found.
#[derive(Debug)]
pub(crate) struct Scrubber {
    config: log::Config,
    bytes_per_second: u64,
    interval: Duration,
    pass_began: Instant,
    /// The segment that is being written, and when its oldest data was.
    active: (u32, Instant),
    /// All data was written or read back at this time or later. `None`: not known since the start.
    verified_at: Option<Instant>,
    /// The same, once this pass has ended.
    verifies_at: Instant,
    /// The numbers of the latest requests for a pass, and when each was first seen.
    requests: VecDeque<(u64, Instant)>,
    /// Whether the pass for the latest request has yet to begin.
    is_requested: bool,
    /// Segments that this pass has not begun. Some may be released by now.
    waiting: VecDeque<u32>,
    current: Option<Verifier>,
    /// When the latest read ended. `None`: it is in progress.
    read_ended: Option<Instant>,
    /// Segments in which other reads have met damage since the latest regular pass began.
    misread: BTreeSet<u32>,
    /// Segments whose damage another read or an earlier process has met, until their check ends.
    /// They come first.
    pub(crate) suspects: BTreeSet<u32>,
    /// Segments that have failed their latest check and still hold something. Each has the messages
    /// behind the damage that no other replica has, in words.
    pub(crate) damaged: BTreeMap<u32, Vec<String>>,
    /// Segments that have failed a check since the start, or that of the start itself.
    pub(crate) failed: BTreeSet<u32>,
    /// The known damage that the disk was told.
    stored: BTreeSet<u32>,
}

impl Scrubber {
    /// Begins with the `skipped` segments. `draw` chooses the first one, so that all get their turn
    /// on a node that restarts more often than a pass ends.
    pub(super) fn new(config: log::Config, now: Instant, skipped: Vec<u32>, draw: u64) -> Self {
        let mut waiting = VecDeque::from(skipped);
        waiting.rotate_left((mix(draw) % waiting.len().max(1) as u64) as usize);
        let ClusterSettings { scrub_rate, scrub_interval, .. } = ClusterSettings::default();
        Self {
            config,
            bytes_per_second: scrub_rate,
            interval: scrub_interval,
            pass_began: now,
            active: (0, now),
            verified_at: waiting.is_empty().then_some(now),
            verifies_at: now,
            requests: VecDeque::new(),
            is_requested: false,
            waiting,
            current: None,
            read_ended: Some(now),
            misread: BTreeSet::new(),
            suspects: BTreeSet::new(),
            damaged: BTreeMap::new(),
            failed: BTreeSet::new(),
            stored: BTreeSet::new(),
        }
    }

    pub(crate) fn tune(&mut self, settings: &ClusterSettings) {
        (self.bytes_per_second, self.interval) = (settings.scrub_rate, settings.scrub_interval);
    }

    /// Takes the segments with known damage that the disk has kept. Only those before `active` can
    /// be checked.
    pub(super) fn restore(&mut self, stored: BTreeSet<u32>, active: u32) {
        self.suspects = stored.range(..active).copied().collect();
        self.waiting.retain(|it| !self.suspects.contains(it));
        self.waiting.extend(&self.suspects);
        self.verified_at.take_if(|_| !self.suspects.is_empty());
        self.stored = stored;
    }

    /// Segments that are damaged or suspected of it.
    pub(crate) fn known_damage(&self) -> impl Iterator<Item = u32> {
        self.damaged.keys().chain(&self.suspects).copied()
    }

    /// The known damage, if it has changed since the last call.
    pub(crate) fn take_new_damage(&mut self) -> Option<BTreeSet<u32>> {
        let known = BTreeSet::from_iter(self.known_damage());
        (known != self.stored).then(|| {
            self.stored.clone_from(&known);
            known
        })
    }

    /// Segments that this pass has still to check, and those that wait for their repair.
    pub(crate) fn unchecked_count(&self) -> usize {
        self.waiting.len() + usize::from(self.current.is_some()) + self.damaged.len()
    }

    fn is_idle(&self) -> bool {
        self.current.is_none() && self.waiting.is_empty()
    }

    /// Asks for a pass over all that is stored now, unless `number` has done that before.
    pub(crate) fn request_pass(&mut self, now: Instant, number: u64) {
        if self.requests.iter().all(|(known, _)| *known != number) {
            self.requests.truncate(REQUESTS_MAX - 1);
            self.requests.push_front((number, now));
            self.is_requested = true;
        }
    }

    /// What the passes have established, for the request with this `number`.
    pub(crate) fn state(&self, now: Instant, number: Option<u64>) -> ScrubState {
        let request = self.requests.iter().find(|(known, _)| Some(*known) == number);
        let is_since = |(_, at): &(u64, Instant)| self.verified_at >= Some(*at);
        ScrubState {
            verified_ago_ms: self.verified_at.map(|at| now.since(at).as_millis() as u64),
            is_verified: !self.is_requested && request.is_some_and(is_since),
            unchecked_segments: self.unchecked_count() as u64,
            damaged_segments: self.failed.len() as u64,
            has_damage: self.known_damage().next().is_some(),
            is_blocked: false,
        }
    }

    /// Checks the `closed` segments, beginning with `first`.
    fn begin_pass(&mut self, now: Instant, closed: VecDeque<u32>, first: u32) {
        (self.pass_began, self.verifies_at, self.waiting) = (now, self.active.1, closed);
        self.waiting.rotate_left(self.waiting.partition_point(|it| *it < first));
    }

    fn end_pass_if_idle(&mut self) {
        if self.is_idle() {
            self.verified_at = self.verified_at.max(Some(self.verifies_at));
        }
    }

    /// Another read has met damage in `segment`. Unless that is known, a new pass begins,
    /// because damage is rarely alone. Returns whether it is news.
    pub(super) fn suspect(
        &mut self,
        now: Instant,
        segment: u32,
        closed: impl FnOnce() -> VecDeque<u32>,
    ) -> bool {
        let is_news = !self.damaged.contains_key(&segment) && self.misread.insert(segment);
        if is_news {
            self.begin_pass(now, closed(), segment);
            self.suspects.extend(self.waiting.front().filter(|it| **it == segment));
        }
        is_news
    }

    /// When the next read or the next pass is due.
    pub(crate) fn next_read_at(&self) -> Option<Instant> {
        if self.is_idle() {
            return Some(self.pass_began + self.interval);
        }
        let pause_ns = u64::from(PIECE_BYTES) * 1_000_000_000 / self.bytes_per_second;
        Some(self.read_ended? + Duration::from_nanos(pause_ns))
    }

    /// Whether a regular or a requested pass must begin. `active`: the segment being written.
    pub(super) fn is_pass_due(&mut self, now: Instant, active: u32, has_space: bool) -> bool {
        if self.active.0 != active {
            self.active = (active, now);
        }
        self.is_requested && has_space || self.is_idle() && self.pass_began + self.interval <= now
    }

    /// Whether the pass that is due is worth a new active segment.
    pub(super) fn may_close(&self, now: Instant) -> bool {
        self.is_requested || now.since(self.active.1) >= ACTIVE_TIME_MIN
    }

    /// Begins the pass that is due, where a running one has come to. `is_all`: no data lies outside
    /// the `closed` segments.
    pub(super) fn begin_due_pass(&mut self, now: Instant, closed: VecDeque<u32>, is_all: bool) {
        if is_all {
            (self.active.1, self.is_requested) = (now, false);
        }
        self.misread.clear();
        self.begin_pass(now, closed, self.waiting.front().copied().unwrap_or(0));
        self.end_pass_if_idle();
    }

    /// The read that is due, if any. Segments from `unsynced` on must wait.
    pub(super) fn next_read(
        &mut self,
        now: Instant,
        shards: &Shards,
        unsynced: u32,
    ) -> Option<Extent> {
        self.next_read_at().filter(|at| *at <= now)?;
        // Only a segment that is needed is certain to exist until the read has reached the disk.
        let is_needed = |segment| shards.iter().any(|shard| shard.store.has_data_in(segment));
        self.current.take_if(|verifier| !is_needed(verifier.end().segment));
        self.suspects.retain(|segment| is_needed(*segment));
        while self.current.is_none() {
            self.end_pass_if_idle();
            let suspect = self.waiting.iter().position(|it| self.suspects.contains(it));
            let segment = self.waiting.remove(suspect.unwrap_or(0))?;
            self.current = is_needed(segment).then(|| Verifier::new(self.config, segment));
        }
        let next = self.current.as_ref().map(Verifier::next_piece);
        let next = next.filter(|it| it.place.segment < unsynced);
        self.read_ended = next.is_none().then_some(now);
        next
    }

    /// Takes the result of the read. Returns where its segment is damaged, if that is news.
    pub(super) fn read(
        &mut self,
        now: Instant,
        shards: &Shards,
        result: Result<Bytes, String>,
    ) -> Option<Position> {
        self.read_ended = Some(now);
        // After a failed read the chain ends too.
        let piece = result.unwrap_or_default();
        let end = self.current.take_if(|verifier| !verifier.push(&piece))?.end();
        self.suspects.remove(&end.segment);
        self.end_pass_if_idle();
        if !shards.iter().any(|shard| shard.store.has_data_after(end)) {
            self.damaged.remove(&end.segment);
            return None;
        }
        let is_news = self.damaged.insert(end.segment, endangered(shards, end)).is_none();
        self.failed.insert(end.segment);
        is_news.then_some(end)
    }
}

/// The messages from `from` to the end of its segment that have no other copy, in words: for each
/// address their number, and the times between which a seek would skip them.
fn endangered(shards: &Shards, from: Position) -> Vec<String> {
    let (mut by_address, rest) = (BTreeMap::new(), [(from, Position { offset: u32::MAX, ..from })]);
    let only = shards.iter().filter(|shard| shard.store.is_only_copy());
    for (address, (_, message)) in only.flat_map(|shard| shard.data().overlapping(&rest)) {
        let at = message.published_at;
        let (count, first, last) = by_address.entry(address).or_insert((0_u64, at, at));
        (*count, *first, *last) = (*count + 1, at.min(*first), at.max(*last));
    }
    let further: u64 = by_address.values().skip(NAMED_MAX).map(|(count, ..)| count).sum();
    let named = by_address.into_iter().take(NAMED_MAX).map(|(address, (count, first, last))| {
        let [from, to] = [first, last.plus(Duration::from_millis(1))].map(rfc3339);
        format!("{count} of {address} from {from} to {to}")
    });
    named.chain((further > 0).then(|| format!("{further} of further addresses"))).collect()
}
