//! Connects a shard with its consensus group: passes messages and time to the group, writes its
//! entries to the log, and applies what it commits.
//!
//! Messages to other replicas leave through [`Work::messages`].

use bytes::Bytes;
use swarmmq_admin::history::{Body, LeaderReason, TransferReason};
use swarmmq_catalog::replicas::{Placement, node_of};
use swarmmq_codec::Field;
use swarmmq_protocol::{
    error::Code,
    id::{NodeId, Term},
};
use swarmmq_queues::{
    bug::Bug, event::Event, fact::Fact, index::ChunkSize, job_event::JobFact, outcome::Outcome,
};

use super::{
    Response, Shard, Work,
    entry::Entry,
    replica_log::{RECORD_INSTALLED, events_of},
    snapshot_receiver::SnapshotReceiver,
    state::Applied,
    store::Status,
};
use crate::{
    log::Writer,
    raft::{
        consensus::LogEntry,
        group::PlacementStep,
        membership::{Change, Membership},
    },
    shard::state::ReplicaState,
    time::Now,
    wire::consensus::{EntryKind, Message, MessageKind, SnapshotMark},
};

impl Shard {
    /// The replicas of the shard, as of the latest applied entry.
    #[inline]
    pub fn membership(&self) -> &Membership {
        &self.store.state.membership
    }

    /// Whether this node holds a replica of the shard.
    pub fn is_replica(&self) -> bool {
        self.store.state.membership.contains(self.group.replica())
    }

    /// Node of the current leader, as far as this replica knows.
    #[inline]
    pub fn leader(&self) -> Option<NodeId> {
        self.group.leader()
    }

    /// Whether this replica is the leader, even if it does not serve yet.
    #[inline]
    pub fn is_leader(&self) -> bool {
        self.group.consensus().is_leader()
    }

    /// Whether this replica has applied everything that it knows to be committed, and a leader
    /// exists.
    #[inline]
    pub fn is_current(&self) -> bool {
        let (consensus, leader) = (self.group.consensus(), self.group.consensus().leader());
        let follows = leader != 0
            && leader != self.group.replica()
            && !self.store.state.membership.is_empty();
        self.is_serving()
            || follows
                && !self.store.is_damaged()
                && self.store.state.applied >= consensus.committed()
    }

    /// Whether its ticks do nothing but keep its leader in place.
    pub fn may_sleep(&self) -> bool {
        self.store.status == Status::Running
            && self.store.snapshot_receiver.is_none()
            && self.snapshot_senders.is_empty()
            && self.is_replica()
            && self.is_current()
    }

    /// Whether the current membership would survive a restart of all replicas.
    pub fn is_group_settled(&self) -> bool {
        self.is_serving() && self.group.is_membership_settled()
    }

    /// Replicas that lack at most a few of the latest entries. Empty unless this replica serves as
    /// leader.
    pub fn in_sync(&self) -> Vec<u64> {
        if self.is_serving() { self.group.in_sync() } else { Vec::new() }
    }

    /// Handles the leader's announcement of the shard's membership. A removed replica forgets its
    /// state, but not its vote.
    ///
    /// * `applied`: index of the leader's state. The announcement counts only if that is newer than
    ///   ours.
    /// * `is_settled`: see [`Shard::is_group_settled`]. Before that, a restarted replica can still
    ///   believe in the old membership and need this replica's vote.
    pub fn membership_announced(
        &mut self,
        voters: &[u64],
        learners: &[u64],
        applied: u64,
        is_settled: bool,
    ) {
        let may_leave = is_settled && self.store.snapshot_receiver.is_none();
        self.group.membership_announced(voters, learners, applied, may_leave);
    }

    /// Deletes the state of a removed replica, except its vote.
    pub(super) fn retire(&mut self, log: &mut Writer, work: &mut Work) {
        if !self.group.can_retire() {
            return;
        }
        self.end_term(Code::NotLeader, work);
        self.group.retire();
        self.store.state = ReplicaState::empty(self.bugs);
        self.store.records.replace_state(0, None);
        self.store.snapshot_receiver = None;
        self.store.repair.retired();
        self.put_snapshot(RECORD_INSTALLED, log);
        work.regrouped = true;
    }

    pub(super) fn tick(&mut self, now: Now, work: &mut Work) {
        if self.store.status != Status::Running || !self.group.tick(now.monotonic, self.id) {
            return;
        }
        self.snapshot_senders.expire(now.monotonic);
        if !self.group.was_leader() {
            // The time without commits counts from the first tick of a term.
            self.follow_term(work);
        }
        if self.group.tick_leader(now.monotonic) {
            self.follow_term(work);
        }
    }

    /// Detects that a term of this replica ended or started.
    fn follow_term(&mut self, work: &mut Work) {
        if !self.group.is_role_outdated() {
            return;
        }
        if self.group.was_leader() {
            self.end_term(Code::NotLeader, work);
        }
        self.group.take_role();
        work.regrouped = true;
    }

    /// Ends the term: proposed requests get the outcome unknown, and others are refused.
    pub(super) fn end_term(&mut self, code: Code, work: &mut Work) {
        let (unproposed, unknown) = self.proposals.end_term();
        debug_assert!(self.proposals.are_proposed(), "nothing is carried into the next term");
        self.tracer.end_term();
        work.responses
            .extend(unproposed.into_iter().map(|ticket| (ticket, Response::Refused(code))));
        work.responses.extend(unknown.into_iter().map(|ticket| (ticket, Response::Unknown(code))));
        let ended = self.delivery.end(code);
        work.refunds.extend(ended.refunds);
        work.responses.extend(ended.responses);
        self.group.end_term();
    }

    /// Handles a consensus message from another replica.
    pub fn step(&mut self, now: Now, message: Message) {
        if self.store.status != Status::Running || message.to != self.group.replica() {
            return;
        }
        if message.kind == MessageKind::Append && !message.entries.is_empty() && self.is_full() {
            return;
        }
        let normal = message.entries.iter().filter(|entry| entry.kind == EntryKind::Normal);
        let format = normal.filter_map(|entry| entry.data.first()).max();
        if format.is_some_and(|format| !self.learn_format(*format)) {
            return;
        }
        if matches!(message.kind, MessageKind::Heartbeat | MessageKind::TimeoutNow)
            && message.term >= self.term().0
        {
            self.succession.follows(Term(message.term), node_of(message.from));
            if message.kind == MessageKind::TimeoutNow {
                self.succession.ends(node_of(message.from), LeaderReason::Transfer);
            }
        }
        let Some(announcement) = self.group.step(now.monotonic, message) else { return };
        let new = match &mut self.store.snapshot_receiver {
            Some(receiver) => receiver.announced_again(announcement),
            None => Some(announcement),
        };
        if let Some(announcement) = new {
            self.store.snapshot_receiver = Some(SnapshotReceiver::new(now.monotonic, announcement));
        }
    }

    /// Handles an unreachable node.
    ///
    /// * `gone`: its process has ended.
    pub fn lost_node(&mut self, now: Now, node: NodeId, gone: bool) {
        if gone && self.leader() == Some(node) {
            self.succession.follows(self.term(), node);
            self.succession.ends(node, LeaderReason::Ended);
        }
        self.group.lost_node(now.monotonic, node, gone, self.id);
        self.store.snapshot_receiver.take_if(|receiver| receiver.source() == node);
        self.snapshot_senders.stop(node);
    }

    /// Proposes what was pushed.
    pub(super) fn propose_pushed(&mut self, now: Now, work: &mut Work) {
        self.proposals.close();
        // Nothing is proposed during a leadership transfer. If the transfer fails, this term
        // continues with the waiting events. If it succeeds, the end of the term refuses them.
        //
        // Nothing is proposed before the time is known either. The last stamp of the log can be a
        // month old, and a session opened with it would be forgotten once the clock is right.
        if self.group.consensus().is_transferring() || !self.clock.is_ready(now) {
            return;
        }
        if self.is_serving()
            && let Some(event) = self.clock.notice(now)
        {
            self.proposals.push_first(&event.into());
        }
        let refused = self.proposals.propose(now, &mut self.clock, &mut self.group);
        let refusal = Response::Refused(Code::NotLeader);
        work.responses.extend(refused.into_iter().map(|ticket| (ticket, refusal.clone())));
    }

    /// Writes and applies what the consensus group has for this replica.
    pub(super) fn rounds(&mut self, now: Now, log: &mut Writer, work: &mut Work) {
        self.lease_ends.watch(now.monotonic);
        while let Some(round) = self.group.round() {
            self.follow_term(work);
            if let Some(mark) = &round.snapshot {
                self.install(now, mark, log, work);
            }
            self.store.state.data.chunk_size = ChunkSize::for_segments(log.segment_bytes());
            if let Some(hard) = round.hard {
                self.store.records.append_hard(hard, log);
            }
            for entry in round.entries {
                self.store.records.append(&entry, log);
                self.replaced(entry.index);
            }
            for entry in round.committed {
                // Entries blocked by damage are returned again once another replica's state is
                // installed.
                if !self.store.is_blocked(entry.index) {
                    self.apply(now, &entry, work);
                }
            }
            let waits = round.must_sync && !self.bugs.has(Bug::AckBeforeSync);
            if waits {
                work.rounds.push(round.number);
            }
            self.group.round_written(round.number, waits);
        }
        self.follow_term(work);
        self.group.take_messages(&mut work.messages);
    }

    /// Applies a committed entry.
    fn apply(&mut self, now: Now, entry: &LogEntry, work: &mut Work) {
        let place = self.store.records.apply(entry.index, entry.data.len() as u32);
        let tickets = self.proposals.committed(entry.index);
        let (events, is_leader) = (events_of(entry), self.is_leader());
        if entry.kind == EntryKind::Membership {
            self.apply_membership(now, &entry.data, work);
        } else if events.is_none() {
            self.store.state.data.plant_at_election();
        }
        if events.as_ref().is_some_and(Entry::has_payloads) {
            self.store.cache.wrote(place, entry.data.clone());
        }
        let count = events.as_ref().map_or(0, |entry| entry.commands.len());
        assert!(tickets.is_empty() || tickets.len() == count, "this replica proposed that entry");
        let mut tickets = tickets.into_iter();
        let (first_offset, mut leased) = (self.store.state.data.next_offset, 0);
        self.store.state.apply_entry(entry.index, events.as_ref(), place, |state, applied| {
            let Applied { command, entry, outcome, facts, changes } = applied;
            let ticket = tickets.next().flatten();
            leased += facts.iter().map(Fact::leased_count).sum::<u64>();
            // Also before it serves: the previous leader may have ended before it applied this.
            if is_leader {
                self.tracer.events.extend(changes);
                facts.iter().for_each(|fact| self.tracer.record_deletion(fact, entry));
            }
            let Some(event) = command.event() else {
                return work.responses.extend(ticket.map(|it| (it, Response::Committed(outcome))));
            };
            self.proposals.applied(event);
            self.lease_ends.follow(now.monotonic, state, event, facts);
            if self.delivery.is_serving() {
                self.delivery.committed(now, state, event);
                if self.tells_names {
                    work.jobs.extend(event.names().map(JobFact::Name));
                }
                for fact in facts {
                    work.jobs.extend(job_fact(fact, self.tells_ready));
                    self.tracer.follow(now, &self.delivery, fact);
                    self.delivery.follow(now, state, event, fact);
                }
            }
            let outcome = self.removal_counts.respond(event, outcome);
            let Some(ticket) = ticket else { return };
            if let (Event::Published { batch, .. }, Outcome::Placed(runs)) = (event, &outcome) {
                self.tracer.published((now, state.time), ticket, batch, runs);
            }
            work.responses.push((ticket, Response::Committed(outcome)));
        });
        self.store.records.messages_since_snapshot +=
            self.store.state.data.next_offset - first_offset + leased;
        if events.is_some() {
            self.clock.follow(now, entry, &self.store.state.data);
        }
        self.group.applied(entry.index);
        let own =
            entry.term == self.group.consensus().term().0 || self.bugs.has(Bug::ServeBeforeOwnTerm);
        if self.is_leader() && own && !self.delivery.is_serving() {
            self.proposals.forget_sequences();
            self.clock.begin(&self.store.state.data);
            self.store.state.data.relocated.clear();
            self.delivery.begin(now, &self.store.state.data, &self.lease_ends);
            self.aging.begin(now.monotonic);
            self.tracer.events.push(self.succession.leads(
                self.id,
                self.term(),
                node_of(self.group.replica()),
                self.group.leader_heard_at().map(|at| now.monotonic.since(at)),
            ));
            work.regrouped = true;
        }
    }

    fn apply_membership(&mut self, now: Now, data: &[u8], work: &mut Work) {
        let change = Change::from_bytes(Bytes::copy_from_slice(data))
            .expect("this shard proposed it and its checksum holds");
        let membership = self.group.apply_change(now.monotonic, change);
        if self.is_leader() && membership.voters != self.store.state.membership.voters {
            let nodes = |of: &Membership| of.voters.iter().map(|voter| node_of(*voter)).collect();
            self.tracer.events.push(Body::Replicas {
                shard: self.id,
                old: nodes(&self.store.state.membership),
                new: nodes(&membership),
            });
        }
        self.store.state.membership = membership;
        work.regrouped = true;
    }

    /// Replaces this replica's state by the received snapshot. All its payloads are in the log
    /// already.
    fn install(&mut self, now: Now, mark: &SnapshotMark, log: &mut Writer, work: &mut Work) {
        let receiver = self.store.snapshot_receiver.take();
        let receiver =
            receiver.expect("consensus is told of a snapshot only when its state is here");
        let (state, term) = receiver.finish();
        assert_eq!(
            (state.applied, term),
            (mark.index, mark.term),
            "the state that consensus was told of"
        );
        assert!(!self.delivery.is_serving(), "no state is replaced under a leader that serves");
        self.store.repair.installed(now.monotonic);
        self.store.state = state;
        self.lease_ends = Default::default();
        self.store.records.replace_state(term, None);
        self.proposals.forget_sequences();
        self.group.may_lead_again();
        self.put_snapshot(RECORD_INSTALLED, log);
        work.regrouped = true;
    }

    /// Takes one step towards `placement`, if this replica leads and no other step is in progress.
    /// Returns whether nothing is left to do here.
    ///
    /// * `may_lead`: nodes preferred as the next leader.
    pub fn steer(
        &mut self,
        now: Now,
        placement: &Placement,
        is_up: &dyn Fn(NodeId) -> bool,
        may_lead: &dyn Fn(NodeId) -> bool,
        may_stay: &dyn Fn(NodeId) -> bool,
    ) -> bool {
        if !self.is_serving() {
            return true;
        }
        match self.group.next_step(now.monotonic, placement, is_up, may_lead, may_stay) {
            PlacementStep::Done => return true,
            PlacementStep::Wait => {}
            // The removed replica can be the last one with payloads that are missing here.
            PlacementStep::Change(Change::Remove(leaving) | Change::Swap { old: leaving, .. })
                if !self.store.may_let_go(leaving, placement, is_up) => {}
            PlacementStep::Change(change) => self.group.propose_change(change),
            PlacementStep::Transfer(replica) => {
                self.group.transfer(replica);
                self.record_transfer(replica, TransferReason::Moving);
            }
        }
        false
    }

    /// Starts a leadership transfer to `target`, if that replica has caught up. Returns whether a
    /// transfer is under way.
    pub fn hand_over(&mut self, now: Now, target: u64, reason: TransferReason) -> bool {
        let was_under_way = self.is_handing_over();
        let is_under_way = self.group.hand_over(now.monotonic, Some(target));
        if is_under_way && !was_under_way {
            self.record_transfer(target, reason);
        }
        is_under_way
    }

    /// The replica that [`Self::hand_over`] passes over, because it has just failed to take over.
    pub fn refused_by(&self, now: Now) -> Option<u64> {
        self.group.refused_by(now.monotonic)
    }

    fn record_transfer(&mut self, target: u64, reason: TransferReason) {
        let transfer = (self.term(), node_of(target), reason);
        self.tracer.events.extend(self.succession.transfers(self.id, transfer));
    }

    /// Whether a leadership transfer from this replica is in progress. It can still fail.
    pub fn is_handing_over(&self) -> bool {
        self.is_leader() && self.group.consensus().is_transferring()
    }
}

/// What the node has to know of `fact` for jobs, and for consumers that wait below a wildcard.
fn job_fact(fact: &Fact, tells_ready: bool) -> Option<JobFact> {
    match fact {
        Fact::Job(fact) => Some(fact.clone()),
        Fact::Ready(address) if tells_ready => Some(JobFact::Ready(address.clone())),
        _ => None,
    }
}
