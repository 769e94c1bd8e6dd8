//! One shard on one node: a replicated log and the queues stored in it.
//!
//! A shard accepts each message once, leases it to consumers and forgets it when it is settled.
//! This file only connects the parts. Events go to consensus, entries to the log, committed entries
//! to the state, and their results to deliveries and waiting requests. The decisions are in the
//! other files.

mod aging;
mod applied_entries;
pub mod backup;
pub mod cache;
pub mod credit;
mod dead_letters;
mod deletions;
pub mod delivery;
pub mod entry;
mod force_quorum;
mod log_clock;
mod proposals;
mod removal_counts;
pub mod repair;
pub mod replay;
mod replica_log;
mod replication;
mod retention;
pub(crate) mod set;
pub mod snapshot_receiver;
pub mod state;
mod succession;
pub(crate) mod traces;
mod transfer;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use swarmmq_admin::{history::Body, settings::ClusterSettings};
use swarmmq_catalog::{Catalog, replicas::node_of};
use swarmmq_codec::variants;
use swarmmq_protocol::{
    error::{Code, Outcome as MessageOutcome},
    id::{
        Address, Attempt, GroupName, NodeId, Offset, ProducerEpoch, ProducerId, Sequence, ShardId,
        Term,
    },
    time::{Instant, WallTime},
};
use swarmmq_queues::{
    bug::{Bug, Bugs},
    clock::Doubt,
    dedup_keys::DedupLimit,
    event::Event,
    lease::Holder,
    outcome::{Outcome, Placed, PlacedRun},
    payload::Position,
    producers::Verdict,
    state::State,
    usage::Overdrawn,
};

use self::{
    aging::Aging,
    cache::Cache,
    credit::{Credits, Refund},
    delivery::{
        Delivered, Delivery, Departure, Expired, Joining, Leased, Offer, PullRequest, Settlement,
        SubscriberId, Taken,
    },
    entry::Command,
    log_clock::LogClock,
    proposals::Proposals,
    removal_counts::RemovalCounts,
    repair::Repair,
    replica_log::ReplicaLog,
    snapshot_receiver::{SnapshotReceiver, Wanted},
    state::ReplicaState,
    succession::Succession,
    traces::{Failures, Tracer},
};
use crate::{
    latency::Latency,
    log::Writer,
    raft::{group::RaftGroup, snapshot_transfer::SnapshotSenders},
    time::{Logged, Now},
    wire::consensus::Message,
};

pub(crate) use self::replica_log::SNAPSHOT_PAYS;
pub use self::replica_log::{
    RECORD_ENTRY, RECORD_HARD, RECORD_IDENTIFIERS, RECORD_INSTALLED, RECORD_MEMBERSHIP,
    RECORD_MOVED, RECORD_NAMED, RECORD_SNAPSHOT,
};

/// Largest entry, in bytes. One longer event still gets an entry. Log segments can lower the limit.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Identifies a request to a shard; the response carries it back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

variants! {
    /// Result of a request to a shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Response {
        /// Committed, with this outcome.
        Committed(Outcome) = 1,
        /// Certainly not done.
        Refused(Code) = 2,
        /// Possibly done: the shard lost leadership or its log before the entry was committed.
        Unknown(Code) = 3,
        /// The consumer has joined its group.
        Joined {
            /// Term of the leader that delivers to it.
            term: Term,
            /// Messages that the consumer reported as held but has no lease on any more.
            lost: Vec<Offset>,
        } = 4,
        /// Outcome of each settlement in a list, with an error code where it failed.
        Settled(Vec<(MessageOutcome, Option<Code>)>) = 5,
        /// Messages that a pull could take.
        Offered(Offer) = 7,
        /// Messages that a pull has leased, and when attempt 1 of each began.
        Taken(Vec<Taken>, Vec<WallTime>) = 8,
        /// Encoded response. Only the module that sent the request can read it.
        Found(Bytes) = 6,
    }
}

/// Effects that a shard requests from its node.
#[derive(Debug, Default)]
pub struct Work {
    /// Responses to requests.
    pub responses: Vec<(Ticket, Response)>,
    /// Messages to send to consumers.
    pub delivered: Vec<Delivered>,
    /// Leases that expired, for the subscriptions that held them.
    pub expired: Vec<Expired>,
    /// Number of pulled leases that have run out.
    pub overdue: u64,
    /// Groups that were created, or moved by a seek.
    pub positioned: Vec<(Address, GroupName)>,
    /// Credit that checkouts have held and not used.
    pub refunds: Vec<Refund>,
    /// Log ranges to read: position and length in bytes.
    pub reads: Vec<(Position, u32)>,
    /// Consensus messages to other replicas of the shard.
    pub messages: Vec<Message>,
    /// Requests of a snapshot transfer, with the node that sends the snapshot.
    pub wanted: Vec<(NodeId, Wanted)>,
    /// The membership of the shard or its leader changed.
    pub regrouped: bool,
    /// Consensus rounds to confirm once the records appended since the last batch are synced.
    pub rounds: Vec<u64>,
    /// A snapshot was appended: the oldest segment that the shard needs once it is synced. The node
    /// then passes it to [`Shard::snapshot_synced`].
    pub snapshot: Option<u32>,
}

/// Consecutive messages of one producer, already checked by the node.
#[derive(Clone, Debug)]
pub struct Batch {
    /// Producer that sent them.
    pub producer: ProducerId,
    /// Epoch of the producer.
    pub epoch: ProducerEpoch,
    /// Sequence of the first message; the others follow without gaps.
    pub first: Sequence,
    /// Number of messages.
    pub count: u32,
    /// Sealed messages, one after the other.
    pub messages: Bytes,
    /// Node that the producer is connected to.
    pub gateway: NodeId,
    /// One of the messages is traced.
    pub has_traced: bool,
    /// Limit for their deduplication keys.
    pub dedup: DedupLimit,
}

/// Whether a replica works.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Status {
    Running,
    /// It restarted from a state that is not synced yet. Until it is, the replica takes no part in
    /// consensus.
    Recovering,
    /// The log has stopped, and with it the shard for good.
    Stopped {
        why: String,
    },
}

/// One shard on one node.
#[derive(Debug)]
pub struct Shard {
    id: ShardId,
    status: Status,
    /// Newest data format that this build reads.
    newest_format: u8,
    /// This replica's part in the consensus group.
    group: RaftGroup,
    /// This replica's part of the log.
    records: ReplicaLog,
    /// Events that are not committed yet.
    proposals: Proposals,
    /// The queues, as of the latest applied entry.
    state: ReplicaState,
    /// The deliveries of the current term, if this replica leads.
    delivery: Delivery,
    cache: Cache,
    clock: LogClock,
    aging: Aging,
    removal_counts: RemovalCounts,
    /// Snapshot transfer from another replica.
    snapshot_receiver: Option<SnapshotReceiver>,
    /// Snapshot transfers to other replicas.
    snapshot_senders: SnapshotSenders,
    repair: Repair,
    succession: Succession,
    /// Also collects the other events for the history.
    tracer: Tracer,
    bugs: Bugs,
}

impl Shard {
    /// Id of this shard.
    pub fn id(&self) -> ShardId {
        self.id
    }

    /// Whether this is the cluster shard.
    pub fn is_clusters(&self) -> bool {
        self.id == ShardId::CLUSTER
    }

    /// The replicated state, as of the latest applied entry.
    pub fn state(&self) -> &ReplicaState {
        &self.state
    }

    /// Its queues.
    pub fn data(&self) -> &State {
        &self.state.data
    }

    /// The catalog, if this is the cluster shard. Otherwise an empty one.
    pub fn catalog(&self) -> &Catalog {
        &self.state.catalog
    }

    /// Catalog revision of the latest removal that was applied or proposed here.
    pub fn removed_revision(&self) -> u64 {
        self.state.data.removed_revision.max(self.proposals.removed_revision())
    }

    /// The index after which all pushed events are applied. `None`: some are not proposed yet.
    pub fn pushed_to(&self) -> Option<u64> {
        self.proposals.are_proposed().then(|| self.group.consensus().last_index())
    }

    /// Whether this replica leads and has applied everything committed before its term.
    pub fn is_serving(&self) -> bool {
        !self.is_stopped() && self.delivery.is_serving()
    }

    /// Current term.
    pub fn term(&self) -> Term {
        self.group.consensus().term()
    }

    /// The node that this replica voted for in the current term. `None`: it has not voted.
    pub fn vote(&self) -> Option<NodeId> {
        let vote = self.group.consensus().vote();
        (vote != 0).then(|| node_of(vote))
    }

    /// Why the shard stopped for good; `None` while it runs.
    pub fn stopped(&self) -> Option<&str> {
        match &self.status {
            Status::Stopped { why } => Some(why),
            Status::Running | Status::Recovering => None,
        }
    }

    fn is_stopped(&self) -> bool {
        self.stopped().is_some()
    }

    /// Leases that no settlement or expiry is ending.
    pub fn leases(&self) -> impl Iterator<Item = Leased<'_>> {
        self.delivery.leases()
    }

    /// Number of messages leased to consumers of `group`.
    pub fn leased(&self, address: &Address, group: &GroupName) -> u64 {
        let group = self.state.data.queues.get(address).and_then(|queue| queue.groups.get(group));
        group.map_or(0, |group| group.leases.len() as u64)
    }

    /// Number of connected consumers of `group`, on all nodes.
    pub fn consumers(&self, address: &Address, group: &GroupName) -> u64 {
        self.delivery.consumers(address, group)
    }

    /// Events for the history since the last call.
    pub(crate) fn take_events(&mut self) -> Vec<Body> {
        self.tracer.take_events(&self.cache)
    }

    /// Failed deliveries of each group since the last call.
    pub(crate) fn take_failures(&mut self) -> BTreeMap<(Address, GroupName), Failures> {
        std::mem::take(&mut self.tracer.failures)
    }

    pub(crate) fn set_overdrawn(&mut self, overdrawn: Overdrawn) {
        self.state.data.overdrawn = overdrawn;
        self.delivery.activate_all();
    }

    /// The node has counted the memory of all groups.
    pub(crate) fn groups_counted(&mut self) {
        self.state.data.uncounted_bytes = 0;
    }

    /// Sets the tallies of all queues to zero, and lets the empty ones be idle.
    pub(crate) fn end_interval(&mut self) {
        self.state.data.queues.end_interval();
    }

    /// Steps of messages that were not recorded, because there were too many.
    pub(crate) fn traces_dropped(&self) -> u64 {
        self.tracer.dropped
    }

    /// Messages that commands and expiries have deleted while this replica led.
    pub(crate) fn deleted_total(&self) -> u64 {
        self.tracer.deleted
    }

    /// Sets whether this node has a narrow link, on which long appends would hold up heartbeats.
    pub(crate) fn set_narrow(&mut self, is_narrow: bool) {
        self.group.set_narrow(is_narrow);
    }

    /// Takes the settings of traces, latencies and elections.
    pub(crate) fn tune(&mut self, settings: &ClusterSettings) {
        self.tracer.settings = settings.history();
        self.tracer.deliver.follow(&settings.measured);
        self.tracer.settle.follow(&settings.measured);
        self.group.tune(settings);
    }

    /// Latencies while this replica led: until the first delivery, and from a delivery to its
    /// settlement.
    pub(crate) fn latencies(&self) -> [&Latency; 2] {
        [&self.tracer.deliver, &self.tracer.settle]
    }

    /// Data format of the cluster, as far as this replica knows it. It can be one that this build
    /// does not read.
    pub fn format(&self) -> u8 {
        self.proposals.format
    }

    /// The cluster has this data format, or a later one. Returns whether this build reads it.
    pub(crate) fn learn_format(&mut self, format: u8) -> bool {
        self.proposals.format = self.proposals.format.max(format);
        self.proposals.format <= self.newest_format
    }

    /// Proposes `command`. The response carries `ticket`, if there is one.
    ///
    /// Refused with [`Code::Version`] until the cluster has the data format of the command.
    pub fn propose(&mut self, command: Command, ticket: Option<Ticket>, work: &mut Work) {
        if !self.is_serving() {
            return self.refuse(ticket, work);
        }
        let data = &self.state.data;
        let result = match command {
            _ if command.format() > self.format() => Err(Code::Version),
            Command::Catalog(_) if !self.is_clusters() => Err(Code::UnknownShard),
            Command::Catalog(_) => return self.proposals.push(&command, ticket),
            Command::Queues(event) if data.overdrawn.0.is_empty() => Ok(event),
            Command::Queues(mut it) => data.overdrawn.check_receipt(data, &mut it).map(|()| it),
        };
        match result {
            Ok(event) => self.push(event, ticket),
            Err(code) => work.responses.extend(ticket.map(|it| (it, Response::Refused(code)))),
        }
    }

    fn push(&mut self, event: Event, ticket: Option<Ticket>) {
        self.delivery.proposed(&self.state.data, &event);
        self.proposals.push(&event.into(), ticket);
    }

    /// Whether all sequences of `batch` are committed already.
    pub fn has_stored(&self, batch: &Batch) -> bool {
        let last = Sequence(batch.first.0 + u64::from(batch.count) - 1);
        matches!(
            self.state.data.producers.classify(batch.producer, batch.epoch, last),
            Verdict::Seen(_)
        )
    }

    /// Accepts a batch of messages. Responds at once where the result does not depend on the log.
    pub fn publish(&mut self, batch: Batch, ticket: Ticket, work: &mut Work) {
        if !self.is_serving() {
            self.refuse(Some(ticket), work);
            return;
        }
        let last = Sequence(batch.first.0 + u64::from(batch.count) - 1);
        if self.has_stored(&batch) {
            // All of it is committed already: `apply` would return the same for every message.
            let runs = (0..u64::from(batch.count))
                .map(|n| {
                    let sequence = Sequence(batch.first.0 + n);
                    let Verdict::Seen(offset) =
                        self.state.data.producers.classify(batch.producer, batch.epoch, sequence)
                    else {
                        unreachable!("sequences below a seen one are seen");
                    };
                    PlacedRun { count: 1, placed: Placed::Seen(offset) }
                })
                .collect();
            work.responses.push((ticket, Response::Committed(Outcome::Placed(runs))));
            return;
        }
        let durable = self.state.data.producers.last(batch.producer, batch.epoch);
        let known = durable.max(self.proposals.last_sequence(batch.producer, batch.epoch));
        if known.is_some_and(|known| batch.first.0 > known.0 + 1) && !self.bugs.has(Bug::AcceptGaps)
        {
            work.responses.push((ticket, Response::Refused(Code::Gap)));
            return;
        }
        let highest = known.unwrap_or(Sequence(0)).max(last);
        self.proposals.batch_proposed(batch.producer, batch.epoch, highest);
        self.tracer.proposed(ticket, batch.gateway, batch.has_traced);
        let event = Event::Published { messages: batch.messages, at: 0, dedup: batch.dedup };
        self.push(event, Some(ticket));
    }

    fn refuse(&self, ticket: Option<Ticket>, work: &mut Work) {
        let Some(ticket) = ticket else { return };
        let code = if self.is_stopped() { Code::LogStopped } else { Code::NotLeader };
        work.responses.push((ticket, Response::Refused(code)));
    }

    /// Adds a consumer to its group and returns which of its `held` messages are lost.
    ///
    /// Fails with [`Code::NotLeader`] unless this replica serves, and with
    /// [`Code::StaleSubscription`] if the consumer has a later subscription. [`Code::Gap`]: it
    /// holds a lease that this log has not reached, so this leader may be deposed.
    pub fn subscribe(&mut self, now: Now, joining: &Joining<'_>) -> Result<Vec<Offset>, Code> {
        if !self.is_serving() {
            return Err(Code::NotLeader);
        }
        if joining.is_new && self.delivery.is_stale(joining) {
            return Err(Code::StaleSubscription);
        }
        if joining.is_new && !joining.is_leader_confirmed && joining.is_ahead_of(&self.state.data) {
            return Err(Code::Gap);
        }
        Ok(self.delivery.subscribe(now, &self.state.data, joining))
    }

    /// Handles one step of a pull. The response carries `ticket`.
    ///
    /// Fails with [`Code::NotOpen`] if the shard lacks the group, and with [`Code::NoSuchGroup`] if
    /// it has a later one of that name.
    pub fn pull(&mut self, request: PullRequest, ticket: Ticket) -> Result<(), Code> {
        if !self.is_serving() {
            return Err(Code::NotLeader);
        }
        self.delivery.pull(&self.state.data, request, ticket)
    }

    /// Offers its ready messages to the credit of `subscriber`, before a flush lets the shards
    /// compete for it. Returns whether the subscription gets any.
    pub fn plan_for(&mut self, now: Now, subscriber: SubscriberId, credits: &mut Credits) -> bool {
        self.delivery.plan_for((now, &self.state.data), subscriber, credits)
    }

    /// Ends the deliveries to a subscription. The messages that it has received stay leased.
    pub fn unsubscribe(&mut self, subscriber: SubscriberId) {
        self.delivery.unsubscribe(subscriber);
    }

    /// Handles the end of a subscription: its messages return, at once or unless its consumer does.
    /// The response carries `ticket`, and waits until every later leader knows it (promise P2).
    pub fn depart(&mut self, now: Now, departure: &Departure, ticket: Ticket, work: &mut Work) {
        if !self.is_serving() {
            return self.refuse(Some(ticket), work);
        }
        let Some(event) = self.delivery.depart(now, &self.state.data, departure) else {
            return work.responses.push((ticket, Response::Committed(Outcome::Done)));
        };
        self.push_needed();
        self.push(event, Some(ticket));
    }

    /// Lets a consumer that has departed keep its leases. Returns the event that must be committed
    /// before it is told so, if it had departed.
    pub fn reclaim(&mut self, now: Now, group: (Address, GroupName), by: Holder) -> Option<Event> {
        self.delivery.reclaim(now, &self.state.data, group, by)
    }

    /// The application of `subscriber` has begun these messages.
    pub fn begun(&mut self, now: Now, subscriber: SubscriberId, items: &[(Offset, Attempt)]) {
        self.delivery.begun(now, subscriber, items);
    }

    /// Settles one message. `Ok(true)`: done. `Ok(false)`: the response follows with `ticket`.
    ///
    /// * `lease_max`: longest time from delivery for which a lease can be extended.
    pub fn settle(
        &mut self,
        now: Now,
        subscriber: SubscriberId,
        lease: (Offset, Attempt),
        settlement: &Settlement,
        lease_max: Duration,
        ticket: Ticket,
    ) -> Result<bool, Code> {
        if !self.is_serving() {
            return Err(Code::LeaseLost);
        }
        let capped = match settlement {
            Settlement::Extend(duration) => &Settlement::Extend(lease_max.min(*duration)),
            other => other,
        };
        let event = self.delivery.event_for(&self.state.data, subscriber, lease, capped);
        if event
            .as_ref()
            .is_some_and(|event| self.state.data.overdrawn.forbids(&self.state.data, event))
        {
            return Err(Code::MemoryFull);
        }
        self.delivery.settle(now.monotonic, subscriber, lease, settlement, lease_max)?;
        let Some(mut event) = event else { return Ok(true) };
        self.state.data.overdrawn.postpone(&self.state.data, &mut event);
        let is_done = self.settles_early();
        self.push(event, (!is_done).then_some(ticket));
        Ok(is_done)
    }

    /// Proposes the acknowledgements of many messages at once. The caller has checked each with
    /// [`Shard::check_ack`].
    ///
    /// With `may_wait` they can wait for other events, or for [`Shard::stop_lingering`], so that
    /// they share a disk write. They wait only if no consumer in the group needs what they free.
    /// Returns whether they wait.
    pub fn settle_ranges(
        &mut self,
        address: &Address,
        group: &GroupName,
        ranges: Vec<(Offset, u32)>,
        ticket: Ticket,
        may_wait: bool,
    ) -> bool {
        let alone = self.proposals.can_linger();
        let event = Event::Settled { address: address.clone(), group: group.clone(), ranges };
        let ticket = (!self.settles_early()).then_some(ticket);
        self.push(event, ticket);
        let waits = may_wait && alone && self.delivery.is_drained(&self.state.data, address, group);
        self.proposals.linger(waits);
        waits
    }

    /// Writes waiting acknowledgements with the next flush.
    pub fn stop_lingering(&mut self) {
        self.proposals.linger(false);
    }

    /// Checks that `subscriber` may acknowledge `offset`. Its lease then waits for the settlement.
    pub fn check_ack(
        &mut self,
        now: Now,
        subscriber: SubscriberId,
        offset: Offset,
        attempt: Attempt,
    ) -> Result<(), Code> {
        if !self.is_serving() {
            return Err(Code::LeaseLost);
        }
        let (lease, ack) = ((offset, attempt), &Settlement::Ack);
        self.delivery.settle(now.monotonic, subscriber, lease, ack, Duration::ZERO)
    }

    /// Whether acknowledgements are confirmed before they are committed: a planted bug.
    pub fn settles_early(&self) -> bool {
        self.bugs.has(Bug::SettleBeforeCommit)
    }

    /// The log stopped. The shard acknowledges nothing more; waiting requests end with outcome
    /// unknown.
    pub fn stop(&mut self, why: &str, work: &mut Work) {
        if !self.is_stopped() {
            self.status = Status::Stopped { why: why.to_owned() };
        }
        self.end_term(Code::LogStopped, work);
    }

    /// When [`Shard::flush`] has work to do without new input.
    pub fn next_wake(&self) -> Option<Instant> {
        if self.is_stopped() {
            return None;
        }
        let group = self.group.next_wake(self.status == Status::Recovering);
        let aging = if self.is_serving() { self.aging.next_wake(&self.state) } else { None };
        let receiver = self.snapshot_receiver.as_ref().map(SnapshotReceiver::next_wake);
        let wakes = [group, aging, receiver, self.delivery.next_wake(), self.repair_wake()];
        wakes.into_iter().flatten().min()
    }

    /// Does all work that is possible now: proposes pushed events, appends records, applies
    /// committed entries and delivers messages.
    pub fn flush(&mut self, now: Now, log: &mut Writer, credits: &mut Credits, work: &mut Work) {
        if self.is_stopped() {
            return;
        }
        self.retire(log, work);
        self.pass_time(now, work);
        self.repair(now, work);
        self.advance_snapshot_receiver(now, log, work);
        // Applied events can lead to new ones, which go into the same batch.
        self.deliver(now, credits, work);
        loop {
            let applied = self.state.applied;
            self.propose_pushed(now, work);
            if self.is_serving() {
                self.group.mark_membership();
            }
            self.rounds(now, log, work);
            if self.state.applied == applied || !self.delivery.is_serving() {
                break;
            }
            self.deliver(now, credits, work);
        }
        if cfg!(debug_assertions) && self.state.applied.is_multiple_of(64) {
            self.state.check();
            self.delivery.check(&self.state.data);
        }
    }

    /// What the log said about the time when it was read. Valid until this replica leads.
    pub(crate) fn logged(&self) -> Logged {
        self.clock.logged()
    }

    /// Sets what the node doubts about the time. The next flush logs it, if this replica leads.
    pub fn set_doubt(&mut self, doubt: Doubt) {
        self.clock.doubt = doubt;
    }

    fn pass_time(&mut self, now: Now, work: &mut Work) {
        self.tick(now, work);
        if !self.delivery.is_serving() {
            return;
        }
        self.delivery.wake(now, &self.state.data, self.state.data.overdrawn.0.is_empty());
        if self.aging.is_due(now, &self.state) {
            self.proposals.push(&Event::Ticked.into(), None);
        }
    }

    /// Adds the events that the deliveries have requested to the open entry.
    fn push_needed(&mut self) {
        for mut event in self.delivery.needs.events.drain(..) {
            self.state.data.overdrawn.postpone(&self.state.data, &mut event);
            self.proposals.push(&event.into(), None);
        }
    }

    /// Proposes checkouts, and sends the messages of those that are committed.
    fn deliver(&mut self, now: Now, credits: &mut Credits, work: &mut Work) {
        if !self.delivery.is_serving() {
            return;
        }
        self.delivery.plan(now, &self.state.data, credits);
        let payloads = (&self.cache, self.missing_pause());
        self.delivery.send((now, &self.state.data), payloads, credits, &mut self.tracer);
        self.push_needed();
        let needs = std::mem::take(&mut self.delivery.needs);
        work.delivered.extend(needs.delivered);
        work.expired.extend(needs.expired);
        work.refunds.extend(needs.refunds);
        work.responses.extend(needs.responses);
        work.overdue += needs.overdue;
        for (place, length) in needs.reads {
            work.reads.extend(self.cache.request(place, length));
        }
        for (address, offset) in needs.corrupt {
            self.lose(&address, offset);
        }
    }
}
