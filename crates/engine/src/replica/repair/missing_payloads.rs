//! Messages whose payloads this replica lacks, and the requests for them to other replicas.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use swarmmq_protocol::{
    id::{Address, NodeId},
    time::Instant,
};

use super::{DamageKind, LONG_PAUSE, PAUSE, log_damage::LEADER_WITHIN};
use crate::{
    log::Position,
    queues::state::{MessageName, State},
    replica::snapshot_receiver::name,
};

/// Payloads in one request.
const REQUEST_PAYLOADS_MAX: usize = 64;
/// Bytes of payloads in one request, unless a single one is longer.
const REQUEST_BYTES_MAX: u64 = 512 << 10;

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
/// repeatedly after failed reads.
#[derive(Debug, Default)]
pub(super) struct Misread {
    /// Positions of the payloads, until they are read again.
    places: BTreeMap<Key, Position>,
    tried: BTreeSet<Key>,
}

impl Misread {
    /// Notes that the payload at `place` was not returned correctly.
    pub(super) fn add(&mut self, key: Key, place: Option<Position>, damage_kind: DamageKind) {
        let is_new = !self.tried.remove(&key);
        if let Some(place) = place.filter(|_| is_new || damage_kind == DamageKind::Unreadable) {
            self.places.insert(key, place);
        }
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
        self.places.values().map(|place| place.segment).min()
    }

    /// Whether a message in `segment` will be read again.
    pub(super) fn has_segment(&self, segment: u32) -> bool {
        self.places.values().any(|place| place.segment == segment)
    }

    /// Points missing messages at the disk again. Readers verify checksums, and a payload that is
    /// wrong again is lost for good. Returns the first of them, to read without waiting for a
    /// consumer: until then nothing would report the damage.
    pub(super) fn read_again(&mut self, state: &mut State) -> BTreeMap<Position, u32> {
        let mut reads = BTreeMap::new();
        // Groups may have dead-lettered a message meanwhile. Its dead letters lack the same
        // payload.
        let (mut messages, mut letters) = (BTreeSet::new(), BTreeMap::<_, Vec<u64>>::new());
        for (address, offset) in state.holes() {
            let letter = state.hole(&address, offset).and_then(|message| message.into_owned().dead);
            if let Some(letter) = letter {
                letters.entry((address.clone(), letter.origin.0)).or_default().push(offset);
            }
            messages.insert((address, offset));
        }
        for ((address, offset), place) in std::mem::take(&mut self.places) {
            let dead = address.dead_letter().filter(|dead| *dead != address);
            let of = dead
                .map(|dead| (dead.clone(), letters.remove(&(dead, offset)).unwrap_or_default()));
            let of = of
                .into_iter()
                .flat_map(|(dead, offsets)| offsets.into_iter().map(move |at| (dead.clone(), at)));
            for name in messages.take(&(address, offset)).into_iter().chain(of) {
                let hole =
                    state.hole(&name.0, name.1).filter(|_| reads.len() < REQUEST_PAYLOADS_MAX);
                reads.extend(hole.map(|message| (place, message.length)));
                state.moved(&name.0, name.1, place);
                self.tried.insert(name);
            }
        }
        reads
    }
}
