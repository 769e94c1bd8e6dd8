//! Snapshots of a replica: those that it writes, and those that replicas send each other.

use swarmmq_protocol::id::NodeId;
use swarmmq_queues::{bug::Bug, producers::Producers, usage::Usage};

use super::{
    Shard, Work,
    replica_log::{RECORD_INSTALLED, RECORD_SNAPSHOT},
    snapshot_receiver::{SentPayload, SnapshotPart},
    store::Status,
};
use crate::{
    log::{
        Writer,
        record::{ALIGN, RECORD_HEADER_BYTES},
    },
    raft::consensus::Restored,
    time::Now,
};

/// What the record of a copied payload takes beside it, at most.
const RECORD_BYTES: u64 = (RECORD_HEADER_BYTES + ALIGN) as u64;
/// While this much log waits for the disk, a received index adds no more. All shards of the node
/// would wait for its sync.
const WAITING_BYTES_MAX: usize = 2 << 20;

impl Shard {
    /// Memory and disk space of a new replica with this state. Cost: O(segments).
    pub fn copy_size(&self) -> Usage {
        let Usage { memory_bytes, stored_bytes } = self.data().usage(None);
        let messages: u64 = self.data().live_segments().values().map(|it| it.messages).sum();
        // The log has the index twice, which is less than it counts as in memory.
        Usage { memory_bytes, stored_bytes: stored_bytes + RECORD_BYTES * messages + memory_bytes }
    }

    /// The part of a copy that this replica has already.
    pub fn copied(&self) -> Usage {
        let mut own = self.copy_size();
        if let Some(fetched) = self.store.snapshot_receiver.as_ref().map(|it| it.fetched) {
            own.stored_bytes += fetched.bytes + RECORD_BYTES * fetched.messages;
        }
        own
    }

    /// Requests what a snapshot still lacks, and uses it once it is complete.
    pub(super) fn advance_snapshot_receiver(
        &mut self,
        now: Now,
        log: &mut Writer,
        work: &mut Work,
    ) {
        // A source that cannot help is dropped, because others may be able to.
        self.store.snapshot_receiver.take_if(|receiver| receiver.is_vain(now.monotonic));
        let Some(receiver) = &mut self.store.snapshot_receiver else { return };
        receiver.retry(now.monotonic);
        receiver.compare(now.monotonic, &self.store.state.data);
        receiver.write_chunks(now.monotonic, |state, max| {
            let max = if log.buffered_bytes() < WAITING_BYTES_MAX { max } else { 0 };
            self.store.records.append_chunks(state, max, log)
        });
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
                    self.store.snapshot_receiver = None;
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
        let receiver =
            self.store.snapshot_receiver.as_mut().filter(|receiver| receiver.source() == from);
        let Some(receiver) = receiver else { return };
        let is_here = receiver.part(now.monotonic, part, &self.store.state.data, self.bugs);
        if is_here && receiver.is_repair() && part.index < self.store.repaired_from() {
            // The source lacks the needed entries too. The transfer stops before any payload is
            // fetched, and another source or a later attempt can help.
            self.store.snapshot_receiver = None;
        }
    }

    /// Handles requested payloads. They are written to the log with the next batch.
    pub fn receive_payloads(
        &mut self,
        now: Now,
        from: NodeId,
        payloads: Vec<SentPayload>,
        log: &mut Writer,
    ) {
        let receiver =
            self.store.snapshot_receiver.as_mut().filter(|receiver| receiver.source() == from);
        let Some(receiver) = receiver else {
            self.store.missing_payloads_received(now, from, payloads, log);
            return;
        };
        receiver.payloads(now.monotonic, payloads, &mut |payload, sealed| {
            self.store.records.append_payload(payload.offset, sealed, log)
        });
    }

    /// Starts sending a snapshot to node `to` and returns the first parts.
    pub fn send_snapshot(&mut self, now: Now, to: NodeId) -> Vec<SnapshotPart> {
        self.group.snapshot_requested(now.monotonic, to);
        self.snapshot_senders.stop(to);
        // A follower's snapshot is as correct as the leader's, only older. A replica under repair
        // may have no other source.
        if !self.is_replica() || self.store.is_stateless() {
            return Vec::new();
        }
        let pieces = if self.bugs.has(Bug::SendSnapshotWithoutProducers) {
            let mut state = self.store.state.clone();
            state.data.producers = Producers::default();
            state.to_portable()
        } else {
            self.store.state.to_portable()
        };
        let as_of = (self.store.state.applied, self.store.records.applied_term());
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
        self.group.snapshot_requested(now.monotonic, to);
        self.snapshot_senders.requested(now.monotonic, to, as_of, received)
    }

    /// Whether this replica can state that it lacks a payload, because the payload is lost or its
    /// message settled.
    ///
    /// A follower cannot always state that: it can have the payload in an entry that it does not
    /// know to be committed.
    pub fn is_without(&self, offset: u64) -> bool {
        let last = self.group.consensus().last_index();
        let has_applied_all = !self.store.is_damaged() && self.store.state.applied >= last;
        self.is_serving() || has_applied_all || offset < self.data().next_offset
    }

    /// Appends up to `count_max` of the chunks that the next snapshot would have to write, and as
    /// many second copies. Returns whether none is left.
    pub fn prepare_snapshot(&mut self, count_max: usize, log: &mut Writer) -> bool {
        let (records, state) = (&self.store.records, &mut self.store.state.data);
        records.append_mirrors(state, count_max, log) & records.append_chunks(state, count_max, log)
    }

    /// Appends a snapshot of the state. Returns the oldest segment needed once it is synced. The
    /// caller reports that with [`Store::snapshot_synced`](super::Store::snapshot_synced).
    pub fn write_snapshot(&mut self, log: &mut Writer) -> u32 {
        self.store.records.await_snapshot();
        self.put_snapshot(RECORD_SNAPSHOT, log)
    }

    pub(super) fn put_snapshot(&mut self, kind: u8, log: &mut Writer) -> u32 {
        self.store.records.append_snapshot(
            kind,
            &mut self.store.state,
            self.group.consensus().hard(),
            log,
        )
    }

    /// Writes a snapshot of a state that replaces the previous one. Until it is synced, this
    /// replica takes no part in consensus.
    pub(super) fn restart_from_snapshot(&mut self, kind: u8, log: &mut Writer, work: &mut Work) {
        self.store.status = Status::Recovering;
        self.store.records.await_snapshot();
        work.snapshot = Some(self.put_snapshot(kind, log));
        work.regrouped = true;
    }

    /// Appends index and term of all entries, with hard state and membership.
    pub fn write_identifiers(&self, log: &mut Writer) {
        self.store.records.append_identifiers(
            &self.store.state.membership,
            self.group.consensus().hard(),
            log,
        );
    }

    /// The entry at `index` was written. All entries that were there from `index` on are void.
    pub(super) fn replaced(&mut self, index: u64) {
        if self.store.repair.damage.take_if(|damage| damage.replaced(index)).is_some() {
            self.group.may_lead_again();
        }
    }

    /// Whether new entries are refused for now. Either too many wait already, or this replica is
    /// about to restart from a complete snapshot.
    pub(super) fn is_full(&mut self) -> bool {
        let bytes = self.group.consensus().retained_bytes() as usize;
        let receiver = self.store.snapshot_receiver.as_ref();
        let is_ready = receiver.is_some_and(|receiver| receiver.is_repair() && receiver.is_whole());
        let Some(damage) = &mut self.store.repair.damage else { return false };
        is_ready || damage.is_full(bytes)
    }

    /// Continues from another replica's complete snapshot. Entries above it stay if they belong to
    /// the same log.
    ///
    /// This resembles a restart: unsent messages to other replicas are lost, and none are handled
    /// before the snapshot is synced.
    pub(super) fn adopt(&mut self, log: &mut Writer, work: &mut Work) {
        // Rounds that are being written to disk belong to the old state.
        if self.group.has_unsynced_rounds() {
            return;
        }
        let first = self.store.repaired_from();
        let (state, term) = self.store.snapshot_receiver.take().expect("it is whole").finish();
        let index = state.applied;
        // Entries that arrived meanwhile may have replaced the missing ones.
        let Some(damage) = self.store.repair.damage.take_if(|_| index >= first) else { return };
        let above = self.group.consensus().entries_above(index, term);
        let kind = if above.is_some() { RECORD_SNAPSHOT } else { RECORD_INSTALLED };
        let entries = above.unwrap_or_default();
        let keeps_entries = !entries.is_empty();
        self.store.records.replace_state(term, keeps_entries.then_some(index));
        self.store.repair.damage = damage.after_snapshot(index, keeps_entries);
        self.group.restart(Restored {
            hard: self.group.consensus().hard(),
            snapshot_index: index,
            snapshot_term: term,
            membership: state.membership.clone(),
            entries,
            only_follows: self.store.repair.damage.is_some(),
        });
        self.store.repair.state_replaced(&state.data);
        self.store.state = state;
        self.lease_ends = Default::default();
        self.proposals.forget_sequences();
        self.restart_from_snapshot(kind, log, work);
    }
}
