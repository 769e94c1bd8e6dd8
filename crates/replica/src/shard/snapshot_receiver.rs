//! Receives a snapshot from another replica: first the state, then the payloads of undelivered
//! messages.
//!
//! A leader announces a snapshot to a new replica, or to one that lags behind the start of the
//! leader's log. The replica then requests the state, determines which payloads it lacks, and
//! fetches them. Consensus replaces the old state only after all payloads were handed to the log
//! (safety rule 13).
//!
//! A payload that the leader no longer has belongs to a message that was settled meanwhile. The log
//! after the snapshot says so, and this replica cannot serve as leader before it has applied that.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use swarmmq_catalog::replicas::node_of;
use swarmmq_codec::record;
use swarmmq_protocol::{
    id::{Address, NodeId},
    time::Instant,
};
use swarmmq_queues::{
    bug::Bugs,
    message::{Message as Stored, MessageName},
    payload::{Live, NOWHERE, Position},
    state::State,
};

use super::state::Decoder;
use crate::{
    raft::snapshot_transfer::ReceivedParts, shard::state::ReplicaState, wire::consensus::Message,
};

pub use crate::raft::snapshot_transfer::SnapshotPart;

/// Payloads in one request.
const WANTED_MAX: usize = 128;
/// Bytes of payloads in one request, unless a single one is longer.
const WANTED_BYTES_MAX: u64 = 512 << 10;
/// Payload requests in flight.
const REQUESTS_MAX: usize = 4;
/// Messages that one step compares with those of the old state.
const STEP_MESSAGES: usize = 8192;
/// Packed chunks that one step writes to the log.
const STEP_CHUNKS: usize = 32;
/// Silence after which missing data is requested again.
const PATIENCE: Duration = Duration::from_secs(2);

record! {
    /// Response to a request for one payload.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SentPayload {
        /// Address of the message's queue.
        pub address: Address,
        /// Offset of the message.
        pub offset: u64,
        /// The sealed bytes. `None`: the source does not have them.
        pub sealed: Option<Bytes>,
    }
}

/// What a snapshot receiver requests from its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotRequest {
    /// The state.
    State,
    /// More parts of the state, after the first `come` ones.
    Parts {
        /// As in [`SnapshotPart`].
        index: u64,
        /// As in [`SnapshotPart`].
        term: u64,
        /// Number of parts received.
        received: u32,
    },
    /// Payloads of these messages.
    Payloads(Vec<MessageName>),
}

pub(super) fn name(address: &Address, offset: u64, message: &Stored) -> MessageName {
    MessageName { address: address.clone(), offset, accepted_as: message.accepted_as }
}

/// Why a snapshot is received.
#[derive(Debug)]
enum SnapshotPurpose {
    /// This replica lags, and its leader has announced a snapshot. Consensus gets the announcement
    /// once the snapshot is complete.
    CatchUp { announcement: Box<Message> },
    /// The snapshot replaces damaged data, not an outdated log. Consensus does not know about it.
    Repair { source: NodeId },
}

/// What has arrived so far.
#[derive(Debug)]
enum SnapshotProgress {
    State(ReceivedParts, Decoder),
    Payloads(Box<IncompleteState>),
}

/// A complete state without some of its payloads.
#[derive(Debug)]
struct IncompleteState {
    state: ReplicaState,
    /// Term of the state's index.
    term: u64,
    /// What is not compared with the old state yet: an address, the number of one of its
    /// [indexes](State::with_payloads_of), and the first offset.
    unchecked: VecDeque<(Address, usize, u64)>,
    missing: VecDeque<(Address, u64)>,
    requested: BTreeSet<(Address, u64)>,
    /// The log lacks no packed chunk, so the snapshot that installs the state is small.
    has_written_chunks: bool,
}

/// A snapshot transfer in progress, on the receiving side.
#[derive(Debug)]
pub struct SnapshotReceiver {
    purpose: SnapshotPurpose,
    progress: SnapshotProgress,
    /// Requests in flight.
    requests: usize,
    heard_at: Instant,
    /// Number of consecutive timeouts.
    timeouts: u32,
    /// The payloads that it has handed to the log.
    pub(super) fetched: Live,
}

impl SnapshotReceiver {
    /// Starts a transfer that a leader announced.
    pub fn new(now: Instant, announcement: Message) -> Self {
        Self::with(now, SnapshotPurpose::CatchUp { announcement: Box::new(announcement) })
    }

    /// Starts a transfer from `source` that repairs this replica's own log.
    pub fn repairing(now: Instant, source: NodeId) -> Self {
        Self::with(now, SnapshotPurpose::Repair { source })
    }

    fn with(now: Instant, purpose: SnapshotPurpose) -> Self {
        let progress = SnapshotProgress::State(ReceivedParts::default(), Decoder::default());
        Self {
            purpose,
            progress,
            requests: 0,
            heard_at: now,
            timeouts: 0,
            fetched: Live::default(),
        }
    }

    /// Whether the snapshot replaces damaged data.
    pub fn is_repair(&self) -> bool {
        matches!(self.purpose, SnapshotPurpose::Repair { .. })
    }

    /// Node that sends the snapshot.
    pub fn source(&self) -> NodeId {
        match &self.purpose {
            SnapshotPurpose::CatchUp { announcement } => node_of(announcement.from),
            SnapshotPurpose::Repair { source } => *source,
        }
    }

    /// Handles a later announcement. Returns it if it does not concern this transfer, which then is
    /// outdated.
    pub fn announced_again(&mut self, message: Message) -> Option<Message> {
        match &mut self.purpose {
            SnapshotPurpose::CatchUp { announcement }
                if node_of(announcement.from) == node_of(message.from) =>
            {
                if message.term >= announcement.term && message.from == announcement.from {
                    **announcement = message;
                }
                None
            }
            _ => Some(message),
        }
    }

    /// Handles a part of the state. The first part of another snapshot restarts the receiver.
    /// Returns whether the state is complete.
    pub fn part(&mut self, now: Instant, part: &SnapshotPart, own: &State, bugs: Bugs) -> bool {
        (self.heard_at, self.timeouts) = (now, 0);
        let SnapshotProgress::State(parts, decoder) = &mut self.progress else { return false };
        if !parts.accept(part) {
            return false;
        }
        if part.part == 0 {
            *decoder = Decoder::default();
        }
        decoder.add(&part.bytes);
        if part.part + 1 < part.parts {
            return false;
        }
        // A malformed state is requested again, after the timeout.
        let Ok(state) = std::mem::take(decoder).finish(bugs) else { return false };
        self.progress =
            SnapshotProgress::Payloads(Box::new(IncompleteState::new(state, part.term)));
        self.compare(now, own);
        true
    }

    /// Takes one step in finding the payloads that the log has already, because `own` has them too.
    pub fn compare(&mut self, now: Instant, own: &State) {
        if let SnapshotProgress::Payloads(held) = &mut self.progress
            && held.can_compare()
        {
            held.compare(own);
            self.heard_at = now;
        }
    }

    /// Takes one step in writing the index, once it has the positions of all payloads. `write`
    /// appends up to a number of chunks, and returns whether those were the last.
    pub fn write_chunks(&mut self, now: Instant, write: impl FnOnce(&mut State, usize) -> bool) {
        if let SnapshotProgress::Payloads(held) = &mut self.progress
            && held.can_write_chunks()
        {
            held.has_written_chunks = write(&mut held.state.data, STEP_CHUNKS);
            self.heard_at = now;
        }
    }

    /// When the receiver has work to do next.
    pub fn next_wake(&self) -> Instant {
        match &self.progress {
            SnapshotProgress::Payloads(held) if held.can_compare() || held.can_write_chunks() => {
                self.heard_at + Duration::from_millis(1)
            }
            _ => self.retry_at(),
        }
    }

    /// Adds the requests to send now to `out`.
    pub fn wants(&mut self, out: &mut Vec<SnapshotRequest>) {
        match &mut self.progress {
            SnapshotProgress::State(parts, _) => {
                if parts.is_empty() && self.requests == 0 {
                    self.requests = 1;
                    out.push(SnapshotRequest::State);
                }
                if let Some((index, term, received)) = parts.confirm() {
                    out.push(SnapshotRequest::Parts { index, term, received });
                }
            }
            SnapshotProgress::Payloads(payloads) => {
                if self.requests > REQUESTS_MAX {
                    self.requests = 0;
                }
                while self.requests < REQUESTS_MAX && !payloads.missing.is_empty() {
                    self.requests += 1;
                    out.push(SnapshotRequest::Payloads(payloads.next_request()));
                }
            }
        }
    }

    /// Handles payloads. `store` writes a verified one to the log and returns its position.
    pub fn payloads(
        &mut self,
        now: Instant,
        payloads: Vec<SentPayload>,
        store: &mut dyn FnMut(&SentPayload, &[u8]) -> Position,
    ) {
        let SnapshotProgress::Payloads(held) = &mut self.progress else { return };
        if !payloads.is_empty() {
            (self.heard_at, self.timeouts) = (now, 0);
        }
        self.requests = self.requests.saturating_sub(1);
        let mut store = |payload: &SentPayload, sealed: &[u8]| {
            self.fetched += Live { messages: 1, bytes: sealed.len() as u64 };
            store(payload, sealed)
        };
        payloads.iter().for_each(|payload| held.arrived(payload, &mut store));
    }

    /// Whether the state is complete. Payloads can still be missing.
    pub fn has_state(&self) -> bool {
        matches!(self.progress, SnapshotProgress::Payloads(_))
    }

    /// Whether the state is complete, and the log has its chunks and all available payloads.
    pub fn is_whole(&self) -> bool {
        matches!(&self.progress, SnapshotProgress::Payloads(held) if held.has_written_chunks)
    }

    /// After a timeout, requests everything again that has not arrived.
    pub fn retry(&mut self, now: Instant) {
        if now.since(self.heard_at) < PATIENCE {
            return;
        }
        self.heard_at = now;
        self.timeouts += 1;
        self.requests = 0;
        match &mut self.progress {
            SnapshotProgress::State(parts, _) => parts.restart(),
            SnapshotProgress::Payloads(payloads) => {
                payloads.missing.extend(std::mem::take(&mut payloads.requested));
            }
        }
    }

    /// Whether a repair should try another source. Once the state is complete, a single lost
    /// response is not enough for that.
    pub fn is_vain(&self, now: Instant) -> bool {
        let timeouts_max = if self.has_state() { 2 } else { 0 };
        self.is_repair() && self.retry_at() <= now && self.timeouts >= timeouts_max
    }

    /// When [`SnapshotReceiver::retry`] has work to do next.
    fn retry_at(&self) -> Instant {
        self.heard_at + PATIENCE
    }

    /// The leader's announcement, with index, term and membership of the received state. `None` for
    /// a repair, or while the state is not complete.
    pub fn announcement(&self) -> Option<Message> {
        let SnapshotPurpose::CatchUp { announcement } = &self.purpose else { return None };
        let SnapshotProgress::Payloads(held) = &self.progress else { return None };
        let mut message = Message::clone(announcement);
        if let Some(mark) = &mut message.snapshot {
            *mark = held.state.membership.clone().mark(held.state.applied, held.term);
        }
        Some(message)
    }

    /// Returns the state and the term of its index. The state must be complete.
    pub fn finish(self) -> (ReplicaState, u64) {
        match self.progress {
            SnapshotProgress::State(..) => unreachable!("only a complete snapshot is used"),
            SnapshotProgress::Payloads(held) => (held.state, held.term),
        }
    }
}

impl IncompleteState {
    fn new(state: ReplicaState, term: u64) -> Self {
        let addresses = BTreeSet::from_iter(state.data.with_payloads().map(|(address, _)| address));
        let filled = addresses.into_iter().flat_map(|address| {
            let indexes = state.data.with_payloads_of(address).into_iter().enumerate();
            indexes
                .filter(|(_, it)| it.is_some_and(|it| !it.is_empty()))
                .map(|(at, _)| (address.clone(), at, 0))
        });
        let unchecked = filled.collect();
        Self {
            state,
            term,
            unchecked,
            missing: VecDeque::new(),
            requested: BTreeSet::new(),
            has_written_chunks: false,
        }
    }

    fn can_write_chunks(&self) -> bool {
        let has_payloads = self.missing.is_empty() && self.requested.is_empty();
        self.unchecked.is_empty() && has_payloads && !self.has_written_chunks
    }

    fn can_compare(&self) -> bool {
        !self.unchecked.is_empty() && self.missing.len() < STEP_MESSAGES
    }

    fn compare(&mut self, own: &State) {
        let mut left = STEP_MESSAGES;
        while left > 0
            && let Some((address, number, from)) = self.unchecked.pop_front()
        {
            let index =
                self.state.data.with_payloads_of(&address)[number].expect("it has messages");
            let mut held = Vec::new();
            for (offset, message) in index.iter_from(from) {
                if left == 0 {
                    self.unchecked.push_front((address.clone(), number, offset));
                    break;
                }
                left -= 1;
                let name = name(&address, offset, &message);
                match own.copies(&name).find(|it| it.crc == message.crc && it.place != NOWHERE) {
                    Some(here) => held.push((offset, here.place)),
                    None => self.missing.push_back((address.clone(), offset)),
                }
            }
            held.into_iter()
                .for_each(|(offset, place)| self.state.data.set_place(&address, offset, place));
        }
    }

    /// Takes the messages of the next request.
    fn next_request(&mut self) -> Vec<MessageName> {
        let (mut items, mut bytes) = (Vec::new(), 0);
        while items.len() < WANTED_MAX
            && let Some((address, offset)) = self.missing.front()
        {
            let message = self.state.data.stored(address, *offset).expect("it is in this state");
            let length = u64::from(message.length);
            if !items.is_empty() && bytes + length > WANTED_BYTES_MAX {
                break;
            }
            bytes += length;
            items.push(name(address, *offset, &message));
            self.requested.extend(self.missing.pop_front());
        }
        items
    }

    /// Handles a payload. `store` writes it to the log and returns its position.
    fn arrived(
        &mut self,
        payload: &SentPayload,
        store: &mut dyn FnMut(&SentPayload, &[u8]) -> Position,
    ) {
        let key = (payload.address.clone(), payload.offset);
        if !self.requested.remove(&key) {
            return;
        }
        let Some(sealed) = &payload.sealed else { return };
        let message = self.state.data.stored(&key.0, key.1);
        let Some(message) = message else { return };
        if swarmmq_queues::payload::crc32c(sealed) != message.crc {
            // Damaged at its source or in transit. It is requested again, possibly from another
            // leader.
            self.missing.push_back(key);
            return;
        }
        let place = store(payload, sealed);
        self.state.data.set_place(&key.0, key.1, place);
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{
        id::{GroupName, Offset},
        order::Order,
        time::WallTime,
    };
    use swarmmq_queues::{
        event::Event,
        settings::{Settings, Start},
    };

    use super::*;

    const PLACE: Position = Position { segment: 3, offset: 4096 };

    /// A state with one message. At stage 1 its group has dead-lettered it, and at stage 2 it is
    /// redriven.
    fn state(stage: u8) -> State {
        let address = Address::parse("a").unwrap();
        let group = GroupName::parse("g").unwrap();
        let mut state = State::default();
        let mut apply = |event| state.apply(WallTime(5), NOWHERE, &event, &mut Vec::new());
        apply(Event::QueueCreated {
            shards: Default::default(),
            address: address.clone(),
            order: Order::None,
            settings: Settings::default(),
            revision: 1,
        });
        let (of, name) = (address.clone(), group.clone());
        apply(Event::GroupCreated {
            address: of,
            group: name,
            start: Start::Oldest,
            revision: 2,
            owner: Default::default(),
        });
        let message = Stored { place: PLACE, length: 10, crc: 77, ..Stored::sample(0) };
        state.add(address.clone(), 0, message);
        state.next_offset = 1;
        let offsets = vec![Offset(1)];
        let steps = [
            Event::DeadLettered {
                address: address.clone(),
                group,
                offset: Offset(0),
                reason: "poison".into(),
            },
            Event::Redriven { address, to_group: None, offsets },
        ];
        for event in &steps[..stage.into()] {
            state.apply(WallTime(6), NOWHERE, event, &mut Vec::new());
        }
        state
    }

    /// The source of the snapshot can lack these payloads. They would be lost although all other
    /// replicas had them.
    #[test]
    fn local_payloads_are_kept_although_their_message_was_dead_lettered_or_redriven() {
        for (ours, theirs) in (0..9).map(|pair| (pair / 3, pair % 3)) {
            let mut snapshot_receiver = SnapshotReceiver::new(Instant(1), Message::default());
            let sent = ReplicaState { data: state(theirs), ..ReplicaState::default() };
            let bytes = Bytes::from(sent.to_portable().concat());
            let part = SnapshotPart { index: 9, term: 1, part: 0, parts: 1, bytes };
            assert!(snapshot_receiver.part(Instant(1), &part, &state(ours), Bugs::NONE));
            snapshot_receiver.write_chunks(Instant(1), |_, _| true);
            assert!(snapshot_receiver.is_whole(), "{ours} of {theirs}");
            let (taken, _) = snapshot_receiver.finish();
            let places = taken.data.queues.values().flat_map(|queue| queue.messages.values());
            assert_eq!(places.map(|message| message.place).collect::<Vec<_>>(), [PLACE]);
        }
    }

    #[test]
    fn a_source_that_responds_without_the_payloads_is_given_up() {
        let mut receiver = SnapshotReceiver::repairing(Instant(1), NodeId(2));
        let sent = ReplicaState { data: state(0), ..ReplicaState::default() };
        let bytes = Bytes::from(sent.to_portable().concat());
        let part = SnapshotPart { index: 9, term: 1, part: 0, parts: 1, bytes };
        assert!(receiver.part(Instant(1), &part, &State::default(), Bugs::NONE));
        let is_vain = [1, 2, 3].map(|count| {
            let now = Instant(1) + PATIENCE * count;
            let is_vain = receiver.is_vain(now);
            receiver.retry(now);
            receiver.wants(&mut Vec::new());
            receiver.payloads(now, Vec::new(), &mut |_, _| PLACE);
            is_vain
        });
        assert_eq!(is_vain, [false, false, true]);
    }

    /// The replica that receives the request may have dead-lettered or redriven the message
    /// already, or not yet.
    #[test]
    fn a_payload_is_found_by_the_identity_that_another_replica_uses() {
        for (ours, theirs) in (0..9).map(|pair| (pair / 3, pair % 3)) {
            let (ours, theirs) = (state(ours), state(theirs));
            let queue = theirs.queues.values().find(|queue| !queue.messages.is_empty()).unwrap();
            let (offset, message) = queue.messages.first().unwrap();
            let name = name(&queue.address, offset, &message);
            assert_eq!(ours.copies(&name).next().map(|here| here.place), Some(PLACE), "{name:?}");
        }
    }
}
