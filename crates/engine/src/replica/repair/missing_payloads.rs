//! Messages whose payloads this replica lacks, and the requests for them to other replicas.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
};

use swarmmq_protocol::{
    id::{Address, NodeId},
    time::Instant,
};

use super::{LONG_PAUSE, PAUSE, log_damage::LEADER_WITHIN};
use crate::{
    log::{Position, crc32c},
    queues::state::{MessageName, NOWHERE, State},
    replica::snapshot_receiver::name,
};

/// Payloads in one request.
const REQUEST_PAYLOADS_MAX: usize = 64;
/// Bytes of payloads in one request, unless a single one is longer.
const REQUEST_BYTES_MAX: u64 = 512 << 10;
/// Misread payloads that are read again at a time.
const REREADS_MAX: usize = 1024;

/// Address and offset of a message.
type Key = (Address, u64);
/// Nodes that reported that they lack the payload too.
type Without = Vec<NodeId>;

/// Messages whose payloads are missing.
#[derive(Debug, Default)]
pub(super) struct MissingPayloads {
    /// Payloads without a request in progress. Some messages may be settled by now.
    missing: VecDeque<(Address, u64, Without)>,
    requested: BTreeMap<Key, Without>,
    source: Option<NodeId>,
    /// Number of requests that have ended.
    attempts: usize,
    /// Number of latest requests without success.
    in_vain: usize,
    retry_at: Instant,
}

impl MissingPayloads {
    /// Collects all missing payloads of `state`.
    pub(super) fn new(state: &State) -> Self {
        let missing =
            state.holes().into_iter().map(|(address, offset)| (address, offset, Without::new()));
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
        self.missing.push_back((address, offset, Without::new()));
        (self.in_vain, self.retry_at) = (0, Instant(0));
    }

    /// Number of messages, some of which may be settled by now.
    pub(super) fn count(&self) -> usize {
        self.missing.len() + self.requested.len()
    }

    /// The first missing message by address and offset.
    pub(super) fn first(&self) -> Option<(&Address, u64)> {
        let missing = self.missing.iter().map(|(address, offset, _)| (address, *offset));
        missing.chain(self.requested.keys().map(|(address, offset)| (address, *offset))).min()
    }

    /// Whether other replicas are being asked, or were asked before, or there are none.
    pub(super) fn has_begun(&self) -> bool {
        self.attempts + self.requested.len() > 0
    }

    /// Whether all of `others` reported that they have none of these payloads.
    pub(super) fn is_hopeless(&self, others: &[NodeId]) -> bool {
        let mut all =
            self.missing.iter().map(|(.., without)| without).chain(self.requested.values());
        self.count() > 0 && all.all(|without| others.iter().all(|other| without.contains(other)))
    }

    /// Whether so many requests brought nothing that all `others` were asked twice.
    pub(super) fn is_vain(&self, others: usize) -> bool {
        self.in_vain > 2 * others
    }

    /// When to send the next request. `None`: nothing is missing.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        (self.count() > 0).then_some(self.retry_at)
    }

    /// Returns unanswered requests to the list, for another replica.
    fn requeue(&mut self) {
        let requested = std::mem::take(&mut self.requested).into_iter();
        self.missing
            .extend(requested.map(|((address, offset), without)| (address, offset, without)));
        self.source = None;
        self.in_vain += 1;
        self.attempts += 1;
    }

    /// The next request, with the node to ask.
    pub(super) fn next_request(
        &mut self,
        now: Instant,
        others: &[NodeId],
        state: &State,
    ) -> Option<(NodeId, Vec<MessageName>)> {
        if !self.requested.is_empty() {
            self.requeue();
        }
        let is_vain = others.is_empty() || self.is_vain(others.len());
        self.retry_at = now + if is_vain { LONG_PAUSE } else { PAUSE };
        if others.is_empty() {
            // Some missing messages may be settled by now.
            self.in_vain += 1;
            self.attempts += 1;
            self.missing.retain(|(address, offset, _)| state.hole(address, *offset).is_some());
            return None;
        }
        let (mut items, mut bytes) = (Vec::new(), 0);
        while items.len() < REQUEST_PAYLOADS_MAX
            && let Some((address, offset, without)) = self.missing.pop_front()
        {
            let Some(message) = state.hole(&address, offset) else { continue };
            bytes += u64::from(message.length);
            if !items.is_empty() && bytes > REQUEST_BYTES_MAX {
                self.missing.push_front((address, offset, without));
                break;
            }
            items.push(name(&address, offset, &message));
            self.requested.insert((address, offset), without);
        }
        if items.is_empty() {
            return None;
        }
        let source = others[self.attempts % others.len()];
        self.source = Some(source);
        Some((source, items))
    }

    /// Whether a request to node `from` is in progress.
    pub(super) fn awaits(&self, from: NodeId) -> bool {
        self.source == Some(from)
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
        self.requeue();
        if is_any {
            self.in_vain = 0;
        }
        if self.in_vain <= others {
            self.retry_at = now;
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
                state.moved(&address, offset, place);
            }
        }
    }
}
