//! Snapshots and payloads that replicas of a shard send each other.

use bytes::Bytes;
use swarmmq_protocol::id::{Address, NodeId};
use swarmmq_queues::{
    bug::Bug,
    message::MessageName,
    payload::{NOWHERE, Position},
    producers::Producers,
};

use super::{
    Shard, Work,
    cache::Fetched,
    snapshot_receiver::{Payload, SnapshotPart},
};
use crate::{log::Writer, time::Now};

impl Shard {
    /// Requests what a snapshot still lacks, and uses it once it is complete.
    pub(super) fn advance_snapshot_receiver(
        &mut self,
        now: Now,
        log: &mut Writer,
        work: &mut Work,
    ) {
        // A source that cannot help is dropped, because others may be able to.
        self.snapshot_receiver.take_if(|receiver| receiver.is_vain(now.monotonic));
        let Some(receiver) = &mut self.snapshot_receiver else { return };
        receiver.retry(now.monotonic);
        receiver.compare(now.monotonic, &self.state.data);
        receiver
            .write_chunks(now.monotonic, |state, max| self.records.append_chunks(state, max, log));
        let source = receiver.source();
        let mut wanted = Vec::new();
        receiver.wants(&mut wanted);
        work.wanted.extend(wanted.into_iter().map(|wanted| (source, wanted)));
        let early = self.bugs.has(Bug::InstallSnapshotWithoutPayloads) && receiver.has_state();
        if !receiver.is_whole() && !early {
            return;
        }
        match receiver.announcement() {
            None => self.adopt(log, work),
            Some(announcement) => {
                if !self.group.snapshot_received(announcement) {
                    self.snapshot_receiver = None;
                }
            }
        }
    }

    /// Handles a part of a snapshot.
    pub fn receive_snapshot(&mut self, now: Now, from: NodeId, part: &SnapshotPart) {
        let format = part.bytes.first().filter(|_| part.part == 0);
        if format.is_some_and(|format| !self.learn_format(*format)) {
            return;
        }
        let receiver = self.snapshot_receiver.as_mut().filter(|receiver| receiver.source() == from);
        let Some(receiver) = receiver else { return };
        let is_here = receiver.part(now.monotonic, part, &self.state.data, self.bugs);
        if is_here && receiver.is_repair() && part.index < self.repaired_from() {
            // The source lacks the needed entries too. The transfer stops before any payload is
            // fetched, and another source or a later attempt can help.
            self.snapshot_receiver = None;
        }
    }

    /// Handles requested payloads. They are written to the log with the next batch.
    pub fn receive_payloads(
        &mut self,
        now: Now,
        from: NodeId,
        payloads: Vec<Payload>,
        log: &mut Writer,
    ) {
        let receiver = self.snapshot_receiver.as_mut().filter(|receiver| receiver.source() == from);
        let Some(receiver) = receiver else {
            self.missing_payloads_received(now, from, payloads, log);
            return;
        };
        receiver.payloads(now.monotonic, payloads, &mut |payload, sealed| {
            self.records.append_payload(payload.offset, sealed, log)
        });
    }

    /// Starts sending a snapshot to node `to` and returns the first parts.
    pub fn send_snapshot(&mut self, now: Now, to: NodeId) -> Vec<SnapshotPart> {
        self.pulled(now, to);
        self.snapshot_senders.stop(to);
        // A follower's snapshot is as correct as the leader's, only older. A replica under repair
        // may have no other source.
        if !self.is_replica() || self.is_stateless() {
            return Vec::new();
        }
        let pieces = if self.bugs.has(Bug::SendSnapshotWithoutProducers) {
            let mut state = self.state.clone();
            state.data.producers = Producers::default();
            state.to_portable()
        } else {
            self.state.to_portable()
        };
        let as_of = (self.state.applied, self.records.applied_term());
        self.snapshot_senders.start(now.monotonic, to, as_of, pieces)
    }

    /// The next snapshot parts for node `to`, which has received `come` parts.
    ///
    /// * `as_of`: index and term of the snapshot.
    pub fn send_more_parts(
        &mut self,
        now: Now,
        to: NodeId,
        as_of: (u64, u64),
        received: u32,
    ) -> Vec<SnapshotPart> {
        self.pulled(now, to);
        self.snapshot_senders.requested(now.monotonic, to, as_of, received)
    }

    /// Notes that node `to` is still catching up.
    pub fn pulled(&mut self, now: Now, to: NodeId) {
        self.group.snapshot_requested(now.monotonic, to);
    }

    /// Whether this replica can state that it lacks a payload, because the payload is lost or its
    /// message settled.
    ///
    /// A follower cannot always state that: it can have the payload in an entry that it does not
    /// know to be committed.
    pub fn is_without(&self, address: &Address, offset: u64) -> bool {
        let queue = self.state.data.queues.get(address);
        let last = self.group.consensus().last_index();
        let has_applied_all = !self.is_damaged() && self.state.applied >= last;
        let is_known = queue.is_some_and(|queue| queue.stored(offset).is_some());
        self.is_serving() || has_applied_all || is_known
    }

    /// Finds the payload of a message: position, length and checksum.
    pub fn find_payload(&self, name: &MessageName) -> Option<(Position, u32, u32)> {
        let there = self.state.data.copies(name).find(|message| message.place != NOWHERE)?;
        Some((there.place, there.length, there.crc))
    }

    /// Bytes of a payload, if they are in memory.
    pub fn cached(&self, place: Position, length: u32) -> Option<Bytes> {
        match self.cache.get(place, length) {
            Fetched::Written(sealed) | Fetched::Read(sealed) => Some(sealed),
            Fetched::Missing => None,
        }
    }
}
