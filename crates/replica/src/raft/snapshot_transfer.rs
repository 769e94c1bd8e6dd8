//! Transfer of a snapshot between replicas, in parts. Here a snapshot is an index, a term and
//! bytes.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use swarmmq_codec::record;
use swarmmq_protocol::{id::NodeId, time::Instant};

/// Bytes in one part. The receiver lists the keys of all parts in flight in one step, which takes
/// about 10 ms.
const PART_BYTES: usize = 32 << 10;
/// Parts in flight. All parts of a large snapshot would be more than a link can queue.
const PARTS_AHEAD: u32 = 4;
/// Time without requests after which a transfer is forgotten.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Largest snapshot, in bytes: far more than the limits on producers, addresses and backlog allow.
const SNAPSHOT_BYTES_MAX: usize = 4 << 30;

record! {
    /// One part of a snapshot.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SnapshotPart {
        /// Index of the snapshot. With the term it identifies the transfer, so that parts of two
        /// are never mixed.
        pub index: u64,
        /// Term of that index.
        pub term: u64,
        /// Number of this part, from 0.
        pub part: u32,
        /// Total number of parts.
        pub parts: u32,
        /// Bytes of this part.
        pub bytes: Bytes,
    }
}

/// The snapshots that this replica is sending, by receiving node.
#[derive(Debug, Default)]
pub struct SnapshotSenders(BTreeMap<NodeId, SnapshotSender>);

#[derive(Debug)]
struct SnapshotSender {
    index: u64,
    term: u64,
    /// What is not sent yet. It is copied only part by part.
    pieces: VecDeque<Bytes>,
    parts: u32,
    parts_sent: u32,
    /// When the receiver last requested parts.
    requested_at: Instant,
}

impl SnapshotSender {
    fn take_part(&mut self) -> Bytes {
        let mut part = BytesMut::new();
        while part.len() < PART_BYTES
            && let Some(mut piece) = self.pieces.pop_front()
        {
            part.extend_from_slice(&piece.split_to(piece.len().min(PART_BYTES - part.len())));
            if !piece.is_empty() {
                self.pieces.push_front(piece);
            }
        }
        part.freeze()
    }
}

impl SnapshotSenders {
    /// Whether no transfer is under way.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts sending the concatenation of `pieces` to node `to`, and returns the first parts.
    pub fn start(
        &mut self,
        now: Instant,
        to: NodeId,
        (index, term): (u64, u64),
        pieces: Vec<Bytes>,
    ) -> Vec<SnapshotPart> {
        let parts = pieces.iter().map(Bytes::len).sum::<usize>().div_ceil(PART_BYTES) as u32;
        let (pieces, requested_at) = (pieces.into(), now);
        self.0
            .insert(to, SnapshotSender { index, term, pieces, parts, parts_sent: 0, requested_at });
        self.next_parts(to, 0)
    }

    /// The next parts for node `to`, which has received the first `received` ones of the snapshot
    /// with this index and term.
    pub fn requested(
        &mut self,
        now: Instant,
        to: NodeId,
        (index, term): (u64, u64),
        received: u32,
    ) -> Vec<SnapshotPart> {
        let sender =
            self.0.get_mut(&to).filter(|sender| (sender.index, sender.term) == (index, term));
        let Some(sender) = sender else { return Vec::new() };
        sender.requested_at = now;
        self.next_parts(to, received)
    }

    fn next_parts(&mut self, to: NodeId, received: u32) -> Vec<SnapshotPart> {
        let Some(sender) = self.0.get_mut(&to) else { return Vec::new() };
        let SnapshotSender { index, term, parts, .. } = *sender;
        // Parts that were not sent cannot have arrived.
        let until =
            (received.min(sender.parts_sent) + PARTS_AHEAD).min(parts).max(sender.parts_sent);
        let next = std::mem::replace(&mut sender.parts_sent, until)..until;
        let part = |part| SnapshotPart { index, term, part, parts, bytes: sender.take_part() };
        let next = next.map(part).collect();
        if until == parts {
            self.0.remove(&to);
        }
        next
    }

    /// Ends the transfer to node `to`.
    pub fn stop(&mut self, to: NodeId) {
        self.0.remove(&to);
    }

    /// Ends transfers whose receivers are silent.
    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|_, sender| now.since(sender.requested_at) < SILENCE_MAX);
    }
}

/// Which parts of a snapshot have arrived.
#[derive(Debug, Default)]
pub struct ReceivedParts {
    /// Index, term and number of parts of the snapshot. `None`: no part has arrived.
    snapshot: Option<(u64, u64, u32)>,
    bytes: usize,
    count: u32,
    /// Number of parts confirmed to the sender.
    confirmed: u32,
}

impl ReceivedParts {
    /// Counts a part, and returns whether it is the next one. The first part of another snapshot
    /// replaces all earlier parts; parts out of order are ignored.
    pub fn accept(&mut self, part: &SnapshotPart) -> bool {
        let snapshot = Some((part.index, part.term, part.parts));
        if part.part == 0 {
            *self = Self { snapshot, ..Self::default() };
        }
        let is_next = self.snapshot == snapshot && part.part == self.count;
        if !is_next || self.bytes + part.bytes.len() > SNAPSHOT_BYTES_MAX {
            return false;
        }
        self.bytes += part.bytes.len();
        self.count += 1;
        true
    }

    /// Whether no part has arrived since the transfer was last requested.
    pub fn is_empty(&self) -> bool {
        self.snapshot.is_none()
    }

    /// Index, term and number of parts to confirm to the sender, if there are new ones.
    pub fn confirm(&mut self) -> Option<(u64, u64, u32)> {
        let (index, term, _) = self.snapshot.filter(|_| self.count > self.confirmed)?;
        self.confirmed = self.count;
        Some((index, term, self.count))
    }

    /// Forgets which snapshot it is. The next first part starts again.
    pub fn restart(&mut self) {
        self.snapshot = None;
    }
}
