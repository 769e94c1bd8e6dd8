//! One shard on one node: a replicated log and the queues stored in it.
//!
//! A shard accepts each message once, leases it to consumers and forgets it when it is settled.
//! This file only connects the parts. Events go to consensus, entries to the log, committed entries
//! to the state, and their results to deliveries and waiting requests. Callers name the part
//! that they need: the [`Store`], the [`RaftGroup`], or the [`Requests`] that a leader serves.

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
mod payloads;
mod proposals;
mod removal_counts;
pub mod repair;
pub mod replay;
mod replica_log;
mod replication;
pub mod requests;
pub mod set;
pub mod snapshot_receiver;
pub mod state;
mod store;
mod succession;
pub mod traces;
mod transfer;
mod waiting;

use bytes::Bytes;
use swarmmq_admin::{history::Body, settings::ClusterSettings};
use swarmmq_catalog::{Catalog, replicas::node_of};
use swarmmq_codec::variants;
use swarmmq_protocol::{
    error::Code,
    frame::SettledRun,
    id::{Address, GroupName, NodeId, Offset, ShardId, Term},
    time::{Instant, WallTime},
};

use swarmmq_queues::{
    bug::Bugs,
    clock::Doubt,
    event::Event,
    job_event::JobFact,
    outcome::Outcome,
    payload::Position,
    state::Grants,
    state::{DeadLetterGrants, State},
};

use self::{
    aging::Aging,
    credit::{Credits, Refund},
    delivery::{Delivered, Delivery, Expired, Leased, Offer, Taken},
    log_clock::LogClock,
    proposals::Proposals,
    removal_counts::RemovalCounts,
    requests::Requests,
    snapshot_receiver::{SnapshotReceiver, SnapshotRequest},
    state::ReplicaState,
    store::Status,
    succession::Succession,
    traces::Tracer,
};
use crate::{
    log::Writer,
    raft::{group::RaftGroup, snapshot_transfer::SnapshotSenders},
    time::{Logged, Now},
    wire::consensus::Message,
};

pub use self::replica_log::SNAPSHOT_PAYS;
pub use self::replica_log::{
    RECORD_ENTRY, RECORD_HARD, RECORD_IDENTIFIERS, RECORD_INSTALLED, RECORD_MEMBERSHIP,
    RECORD_MOVED, RECORD_NAMED, RECORD_SNAPSHOT,
};
pub use self::store::Store;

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
        /// Outcomes of the messages in a list of settlements.
        Settled(Vec<SettledRun>) = 5,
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
    /// Credit that checkouts have held and not used.
    pub refunds: Vec<Refund>,
    /// What has happened to jobs, if this replica leads.
    pub jobs: Vec<JobFact>,
    /// Log ranges to read: position and length in bytes.
    pub reads: Vec<(Position, u32)>,
    /// Consensus messages to other replicas of the shard.
    pub messages: Vec<Message>,
    /// Requests of a snapshot transfer, with the node that sends the snapshot.
    pub wanted: Vec<(NodeId, SnapshotRequest)>,
    /// The membership of the shard or its leader changed.
    pub regrouped: bool,
    /// Consensus rounds to confirm once the records appended since the last batch are synced.
    pub rounds: Vec<u64>,
    /// A snapshot was appended: the oldest segment that the shard needs once it is synced. The node
    /// then passes it to [`Store::snapshot_synced`].
    pub snapshot: Option<u32>,
}

/// One shard on one node.
#[derive(Debug)]
pub struct Shard {
    id: ShardId,
    /// Newest data format that this build reads.
    newest_format: u8,
    /// This replica's part in the consensus group.
    pub group: RaftGroup,
    /// What it has on its own disk.
    pub store: Store,
    /// Events that are not committed yet.
    proposals: Proposals,
    /// The deliveries of the current term, if this replica leads.
    delivery: Delivery,
    clock: LogClock,
    aging: Aging,
    /// The memory that new dead letters may take, as the node has granted it.
    pub letters: DeadLetterGrants,
    /// Its node waits for messages with certain names, so [`Work::jobs`] gets all that arrive.
    pub tells_names: bool,
    /// Its node waits for messages below a wildcard, so [`Work::jobs`] gets their addresses.
    pub tells_ready: bool,
    removal_counts: RemovalCounts,
    /// Snapshot transfers to other replicas.
    snapshot_senders: SnapshotSenders,
    succession: Succession,
    lease_ends: delivery::LeaseEnds,
    /// Also collects the other events for the history.
    pub tracer: Tracer,
    bugs: Bugs,
}

impl Shard {
    /// Id of this shard.
    #[inline]
    pub fn id(&self) -> ShardId {
        self.id
    }

    /// Whether this is the cluster shard.
    #[inline]
    pub fn is_clusters(&self) -> bool {
        self.id == ShardId::CLUSTER
    }

    /// The replicated state, as of the latest applied entry.
    #[inline]
    pub fn state(&self) -> &ReplicaState {
        &self.store.state
    }

    /// Its queues.
    #[inline]
    pub fn data(&self) -> &State {
        &self.store.state.data
    }

    /// The catalog, if this is the cluster shard. Otherwise an empty one.
    #[inline]
    pub fn catalog(&self) -> &Catalog {
        &self.store.state.catalog
    }

    /// Catalog revision of the latest removal that was applied or proposed here.
    #[inline]
    pub fn removed_revision(&self) -> u64 {
        self.store.state.data.removed_revision.max(self.proposals.removed_revision())
    }

    /// The index after which all pushed events are applied. `None`: some are not proposed yet.
    pub fn pushed_to(&self) -> Option<u64> {
        self.proposals.are_proposed().then(|| self.group.consensus().last_index())
    }

    /// Whether this replica leads and has applied everything committed before its term.
    #[inline]
    pub fn is_serving(&self) -> bool {
        !self.store.is_stopped() && self.delivery.is_serving()
    }

    /// Current term.
    #[inline]
    pub fn term(&self) -> Term {
        self.group.consensus().term()
    }

    /// The node that this replica voted for in the current term. `None`: it has not voted.
    pub fn vote(&self) -> Option<NodeId> {
        let vote = self.group.consensus().vote();
        (vote != 0).then(|| node_of(vote))
    }

    /// Leases that no settlement or expiry is ending.
    pub fn leases(&self) -> impl Iterator<Item = Leased<'_>> {
        self.delivery.leases()
    }

    /// Number of messages leased to consumers of `group`.
    pub fn leased(&self, address: &Address, group: &GroupName) -> u64 {
        let group =
            self.store.state.data.queues.get(address).and_then(|queue| queue.groups.get(group));
        group.map_or(0, |group| group.leases.len() as u64)
    }

    /// Number of connected consumers of `group`, on all nodes.
    pub fn consumers(&self, address: &Address, group: &GroupName) -> u64 {
        self.delivery.consumers(address, group)
    }

    /// Events for the history since the last call.
    #[inline]
    pub fn take_events(&mut self) -> Vec<Body> {
        std::mem::take(&mut self.tracer.events)
    }

    /// Frees memory that many deletions have left in the index, in a step of bounded size.
    pub fn sweep_lists(&mut self) {
        self.store.state.data.sweep_lists();
    }

    /// Gives the next checkouts other bounds. Returns whether a group may have waited for them.
    pub fn set_grants(&mut self, grants: Grants) -> bool {
        let data = &mut self.store.state.data;
        let is_news = data.grants != grants && data.group_bytes(None) > 0;
        data.grants = grants;
        if is_news {
            self.delivery.activate_all();
        }
        is_news && self.delivery.is_serving()
    }

    /// Sets the tallies of all queues to zero, lets the empty ones be idle, and frees what was kept
    /// for messages that are gone.
    pub fn end_interval(&mut self) {
        self.store.state.data.queues.end_interval();
        self.tracer.forget_departed(&self.store.state.data);
        self.store.records.shrink();
        self.delivery.needs.events.shrink_to_fit();
        self.delivery.needs.refunds.shrink_to_fit();
    }

    /// Takes the settings of traces, latencies and elections.
    pub fn tune(&mut self, settings: &ClusterSettings) {
        self.tracer.settings = settings.history();
        self.tracer.deliver.follow(&settings.measured);
        self.tracer.settle.follow(&settings.measured);
        self.group.tune(settings);
    }

    /// Data format of the cluster, as far as this replica knows it. It can be one that this build
    /// does not read.
    #[inline]
    pub fn format(&self) -> u8 {
        self.proposals.format
    }

    /// The cluster has this data format, or a later one. Returns whether this build reads it.
    pub fn learn_format(&mut self, format: u8) -> bool {
        self.proposals.format = self.proposals.format.max(format);
        self.proposals.format <= self.newest_format
    }

    /// The part that serves requests.
    #[inline]
    pub fn requests(&mut self) -> Requests<'_> {
        let refusal = if self.store.is_stopped() { Code::LogStopped } else { Code::NotLeader };
        Requests {
            refusal: (!self.is_serving()).then_some(refusal),
            is_clusters: self.is_clusters(),
            state: &self.store.state.data,
            letters: &mut self.letters,
            proposals: &mut self.proposals,
            delivery: &mut self.delivery,
            tracer: &mut self.tracer,
            bugs: self.bugs,
        }
    }

    /// The log stopped. The shard acknowledges nothing more; waiting requests end with outcome
    /// unknown.
    pub fn stop(&mut self, why: &str, work: &mut Work) {
        if !self.store.is_stopped() {
            self.store.status = Status::Stopped { why: why.to_owned() };
        }
        self.end_term(Code::LogStopped, work);
    }

    /// When [`Shard::flush`] has work to do without new input.
    pub fn next_wake(&self) -> Option<Instant> {
        if self.store.is_stopped() {
            return None;
        }
        let group = self.group.next_wake(self.store.status == Status::Recovering);
        let aging = if self.is_serving() { self.aging.next_wake(&self.store.state) } else { None };
        let receiver = self.store.snapshot_receiver.as_ref().map(SnapshotReceiver::next_wake);
        let wakes =
            [group, aging, receiver, self.delivery.next_wake(), self.store.next_repair_at()];
        wakes.into_iter().flatten().min()
    }

    /// Does all work that is possible now: proposes pushed events, appends records, applies
    /// committed entries and delivers messages.
    pub fn flush(&mut self, now: Now, log: &mut Writer, credits: &mut Credits, work: &mut Work) {
        if self.store.is_stopped() {
            return;
        }
        self.retire(log, work);
        self.pass_time(now, work);
        self.store.repair(now, self.group.consensus().leader(), work);
        self.advance_snapshot_receiver(now, log, work);
        // Applied events can lead to new ones, which go into the same batch.
        self.deliver(now, credits, work);
        loop {
            let applied = self.store.state.applied;
            self.propose_pushed(now, work);
            if self.is_serving() {
                self.group.mark_membership();
            }
            self.rounds(now, log, work);
            if self.store.state.applied == applied || !self.delivery.is_serving() {
                break;
            }
            self.deliver(now, credits, work);
        }
        if cfg!(debug_assertions) && self.store.state.applied.is_multiple_of(64) {
            self.store.state.check();
            self.delivery.check(&self.store.state.data);
        }
    }

    /// What the log said about the time when it was read. Valid until this replica leads.
    pub fn logged(&self) -> Logged {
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
        self.delivery.wake(now, &self.store.state.data, &mut self.letters);
        if self.aging.is_due(now, &self.store.state) {
            self.proposals.push(&Event::Ticked.into(), None);
        }
    }

    /// Proposes checkouts, and sends the messages of those that are committed.
    fn deliver(&mut self, now: Now, credits: &mut Credits, work: &mut Work) {
        if !self.delivery.is_serving() {
            return;
        }
        self.delivery.plan(now, &self.store.state.data, credits);
        let payloads = (&self.store.cache, self.store.missing_pause());
        let at = (now, &self.store.state.data, (self.id, self.term()));
        self.delivery.send(at, payloads, credits, &mut self.tracer);
        self.requests().push_needed();
        let needs = std::mem::take(&mut self.delivery.needs);
        work.delivered.extend(needs.delivered);
        work.expired.extend(needs.expired);
        work.refunds.extend(needs.refunds);
        work.responses.extend(needs.responses);
        work.overdue += needs.overdue;
        for (place, length) in needs.reads {
            work.reads.extend(self.store.cache.request(place, length));
        }
        for (address, offset) in needs.corrupt {
            self.store.lose(&address, offset);
        }
    }
}
