//! Messages whose payloads this replica lacks, and the requests for them to other replicas.
//!
//! A *round* asks one replica for all of them, in requests that follow each other at once. Pauses
//! are only between rounds, so messages that no replica has do not hold up the others.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
};

use swarmmq_protocol::{
    id::{Address, NodeId},
    time::Instant,
};
use swarmmq_queues::{
    message::MessageName,
    payload::{NOWHERE, Position, crc32c},
    state::State,
};

use super::{LONG_PAUSE, PAUSE, log_damage::LEADER_WITHIN};
use crate::shard::snapshot_receiver::name;

/// Payloads in one request.
const REQUEST_PAYLOADS_MAX: usize = 64;
/// Bytes of payloads in one request, unless a single one is longer.
const REQUEST_BYTES_MAX: u64 = 512 << 10;
/// Each of this many payloads that are missing for good adds a long pause between rounds.
const PAYLOADS_PER_PAUSE: usize = 1 << 16;
/// Misread payloads that are read again at a time.
const REREADS_MAX: usize = 1024;

/// Address and offset of a message.
type Key = (Address, u64);
/// Nodes that reported that they lack the payload too.
type Without = Vec<NodeId>;

/// Messages whose payloads are missing.
#[derive(Debug, Default)]
pub(super) struct MissingPayloads {
    /// Payloads that this round has still to request. Some messages may be settled by now.
    missing: VecDeque<(Key, Without)>,
    requested: BTreeMap<Key, Without>,
    /// Payloads that this round has requested without success.
    passed: VecDeque<(Key, Without)>,
    /// The node that this round asks. `None`: between rounds.
    source: Option<NodeId>,
    /// Number of rounds that have ended.
    rounds: usize,
    /// Number of rounds that have ended since the latest success.
    in_vain: usize,
    retry_at: Instant,
}

impl MissingPayloads {
    /// Collects all missing payloads of `state`.
    pub(super) fn new(state: &State) -> Self {
        let missing = state.holes().into_iter().map(|key| (key, Without::new()));
        Self { missing: missing.collect(), ..Self::default() }
    }

    /// For a snapshot that was just received, it collects them later. The leader had no payloads of
    /// messages settled meanwhile, and the log after the snapshot settles them here too.
    pub(super) fn later(now: Instant) -> Self {
        Self { retry_at: now + LEADER_WITHIN, ..Self::default() }
    }

    /// Whether it is time to collect the missing payloads of `state` again.
    pub(super) fn is_outdated(&self, now: Instant, state: &State) -> bool {
        self.count() < state.hole_count() as usize && (self.count() > 0 || self.retry_at <= now)
    }

    /// Adds a message.
    pub(super) fn add(&mut self, address: Address, offset: u64) {
        self.missing.push_back(((address, offset), Without::new()));
        // A round that makes progress is not interrupted.
        if std::mem::take(&mut self.in_vain) > 0 || self.requested.is_empty() {
            self.retry_at = Instant(0);
        }
    }

    /// Number of messages, some of which may be settled by now.
    pub(super) fn count(&self) -> usize {
        self.missing.len() + self.requested.len() + self.passed.len()
    }

    fn all(&self) -> impl Iterator<Item = (&Key, &Without)> {
        let listed = self.missing.iter().chain(&self.passed);
        listed.map(|(key, without)| (key, without)).chain(&self.requested)
    }

    /// The first missing message by address and offset.
    pub(super) fn first(&self) -> Option<(&Address, u64)> {
        self.all().map(|((address, offset), _)| (address, *offset)).min()
    }

    /// Whether other replicas are being asked, or were asked before, or there are none.
    pub(super) fn has_begun(&self) -> bool {
        self.rounds > 0 || self.source.is_some()
    }

    /// Whether all of `others` reported that they have none of these payloads.
    pub(super) fn is_hopeless(&self, others: &[NodeId]) -> bool {
        let mut all = self.all().map(|(_, without)| without);
        self.count() > 0 && all.all(|without| others.iter().all(|other| without.contains(other)))
    }

    /// Whether so many rounds brought nothing that all `others` were asked twice.
    pub(super) fn is_vain(&self, others: usize) -> bool {
        self.in_vain > 2 * others
    }

    /// Whether each of the `others` had its round, and the latest ones brought nothing.
    pub(super) fn has_asked_all(&self, others: usize) -> bool {
        self.in_vain >= others.max(1)
    }

    /// When to send the next request. `None`: nothing is missing.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        (self.count() > 0).then_some(self.retry_at)
    }

    /// Ends a round, also an unfinished one. The next one asks another of the `others`.
    fn end_round(&mut self, now: Instant, others: usize) {
        self.missing.extend(std::mem::take(&mut self.requested));
        self.missing.append(&mut self.passed);
        self.source = None;
        // The long pauses begin a round late, so that the disk is read again before them.
        let was_vain = others == 0 || self.is_vain(others);
        self.in_vain += 1;
        self.rounds += 1;
        self.retry_at = match self.in_vain {
            _ if was_vain => now + LONG_PAUSE * (1 + self.count() / PAYLOADS_PER_PAUSE) as u32,
            rounds if rounds > others => now + PAUSE,
            _ => now,
        };
    }

    /// The next request, with the node to ask.
    pub(super) fn next_request(
        &mut self,
        now: Instant,
        others: &[NodeId],
        state: &State,
    ) -> Option<(NodeId, Vec<MessageName>)> {
        if others.is_empty() {
            // Some may be settled by now. Not for each new one, because thousands can follow it.
            if self.in_vain > 0 {
                self.missing
                    .retain(|((address, offset), _)| state.hole(address, *offset).is_some());
            }
            self.end_round(now, 0);
            return None;
        }
        if !self.requested.is_empty() {
            // The source has not responded in time.
            self.end_round(now, others.len());
        }
        let (mut items, mut bytes) = (Vec::new(), 0);
        while items.len() < REQUEST_PAYLOADS_MAX
            && let Some((key, without)) = self.missing.pop_front()
        {
            let Some(message) = state.hole(&key.0, key.1) else { continue };
            bytes += u64::from(message.length);
            if !items.is_empty() && bytes > REQUEST_BYTES_MAX {
                self.missing.push_front((key, without));
                break;
            }
            items.push(name(&key.0, key.1, &message));
            self.requested.insert(key, without);
        }
        if items.is_empty() {
            self.end_round(now, others.len());
            return None;
        }
        self.retry_at = now + if self.is_vain(others.len()) { LONG_PAUSE } else { PAUSE };
        Some((*self.source.get_or_insert(others[self.rounds % others.len()]), items))
    }

    /// Whether a request to node `from` is in progress.
    pub(super) fn awaits(&self, from: NodeId) -> bool {
        self.source == Some(from) && !self.requested.is_empty()
    }

    /// Whether the next request begins a round.
    pub(super) fn begins_round(&self) -> bool {
        self.source.is_none() || !self.requested.is_empty()
    }

    /// Node `from` lacks the payload too.
    pub(super) fn lacked_by(&mut self, key: &Key, from: NodeId) {
        if let Some(without) =
            self.requested.get_mut(key).filter(|without| !without.contains(&from))
        {
            without.push(from);
        }
    }

    /// A payload has arrived. Returns whether it was requested.
    pub(super) fn arrived(&mut self, key: &Key) -> bool {
        self.requested.remove(key).is_some()
    }

    /// Ends a request whose response has been handled.
    ///
    /// * `is_any`: it brought a payload.
    /// * `others`: number of other replicas.
    pub(super) fn responded(&mut self, now: Instant, is_any: bool, others: usize) {
        self.passed.extend(std::mem::take(&mut self.requested));
        self.retry_at = now;
        if is_any {
            self.in_vain = 0;
        }
        if self.missing.is_empty() {
            self.end_round(now, others);
        }
    }
}

/// Messages that the disk did not return correctly. The fault may have been in the transfer.
/// Payloads that no other replica has are therefore read again: once after a wrong checksum, and
/// repeatedly after failed reads. They count as missing until a read is right.
#[derive(Debug, Default)]
pub(super) struct Misread {
    /// The messages by the positions of their payloads.
    places: BTreeMap<Position, MessageName>,
    /// Position of the latest one that was read again.
    cursor: Position,
}

impl Misread {
    /// Notes that the payload at `place` was not returned correctly.
    pub(super) fn add(&mut self, place: Position, name: MessageName) {
        self.places.insert(place, name);
    }

    /// Whether no payload will be read again.
    pub(super) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// No payload needs to be read again.
    pub(super) fn clear(&mut self) {
        self.places.clear();
    }

    /// Oldest segment with a message that will be read again.
    pub(super) fn oldest_segment(&self) -> Option<u32> {
        self.places.keys().next().map(|place| place.segment)
    }

    /// Whether a message in `segment` will be read again.
    pub(super) fn has_segment(&self, segment: u32) -> bool {
        let mut later = self.places.range(Position { segment, offset: 0 }..);
        later.next().is_some_and(|(place, _)| place.segment == segment)
    }

    /// Positions and lengths of the next payloads to read again, in turns.
    pub(super) fn next_reads(&mut self, state: &State) -> Vec<(Position, u32)> {
        let length = |name: &MessageName| {
            state.copies(name).find(|it| it.place == NOWHERE).map(|it| it.length)
        };
        self.places.retain(|_, name| length(name).is_some());
        let later = self.places.range((Bound::Excluded(self.cursor), Bound::Unbounded));
        let all = later.chain(self.places.range(..=self.cursor)).take(REREADS_MAX);
        let reads = Vec::from_iter(all.filter_map(|(place, name)| Some((*place, length(name)?))));
        self.cursor = reads.last().map_or(self.cursor, |(place, _)| *place);
        reads
    }

    /// The disk has returned `sealed` for `place`. If that is wrong again, it is lost for good.
    pub(super) fn read(&mut self, place: Position, sealed: &[u8], state: &mut State) {
        let Some(name) = self.places.remove(&place) else { return };
        // Groups may have dead-lettered the message meanwhile. Those lack the same payload.
        for (address, offset) in state.names_of_copies(&name).collect::<Vec<_>>() {
            if state.hole(&address, offset).is_some_and(|it| it.crc == crc32c(sealed)) {
                state.set_place(&address, offset, place);
            }
        }
    }
}
