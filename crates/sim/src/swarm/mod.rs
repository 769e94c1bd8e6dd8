//! The simulated cluster: nodes with their disks, clients and everything between them, in one
//! thread and in virtual time.
//!
//! Only the event queue moves time. `host` runs a node, `process` ends and starts its process,
//! `network` carries the bytes of clients, `links` carries packets between nodes. `apps` contains
//! the applications that use the client sessions, `faults` breaks things, `node_checks` and
//! `monitor` check invariants during the run. `verbs` and `jobs` direct the runs for the reference
//! model.

mod apps;
mod claims;
pub mod costs;
mod faults;
pub mod gauge;
pub mod greed;
mod host;
mod jobs;
pub mod journals;
mod links;
pub mod mask;
mod monitor;
mod network;
mod node_checks;
mod placement;
mod process;
mod queue;
mod recovery;
mod releases;
mod script;
pub mod survival;
mod tenants;
mod trials;
mod verbs;
pub mod verdicts;

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use swarmmq_admin::request::AdminRequest;
use swarmmq_engine::node::Input;
use swarmmq_protocol::id::{NodeId, ShardId, Term};
use swarmmq_replica::wire::{handshake::PeerHello, packet::Packet};
use swarmmq_seal::{ClusterKeys, Keys, Opener};
use swarmmq_session::{consumer::DeliveryId, reconnect::Attempt};

pub(crate) use self::host::CLUSTER;
use self::{
    host::{Arrival, Decided, Host},
    journals::{Compared, Journals},
    links::{Link, Pair},
    mask::Mask,
    monitor::InvariantMonitor,
    network::Connection,
    queue::Queue,
    verbs::Director,
};
use crate::{
    client::{Client, Purpose, Role, operator::Operator},
    clock::{Clock, MILLISECOND, SECOND, instant},
    history::History,
    plan::{CHAOS_TIME_MIN, DRAIN_TIME_MAX, Fault, MESSAGES_MIN, Plan, PlannedAddress},
    rng::{Rng, Stream},
    trace::Trace,
};

/// Time between two checks whether a phase is over.
const PHASE_CHECK_PAUSE: u64 = 250 * MILLISECOND;
/// Time after the repair of the network in which everything on its way arrives.
const LATE_TIME: u64 = 5 * SECOND;
/// Time after the last settlement in which no message may return.
const QUIET_TIME: u64 = 3 * SECOND;
/// Time between the end of the clients and that of the nodes.
const DISCONNECT_TIME: u64 = SECOND;
/// Longest time until all nodes work again after a common power loss.
const RESTART_TIME_MAX: u64 = 60 * SECOND;
/// Longest time for the setup, which has no faults.
const SETUP_TIME_MAX: u64 = 60 * SECOND;
/// More steps than any run of six hosts needs: a run that reaches them is in an endless loop.
const STEPS_MAX: u64 = 5_000_000;

/// An event in the queue.
#[derive(Debug)]
enum Event {
    /// A node processes what has arrived.
    Tick {
        host: usize,
    },
    /// The effects of a slow node's decisions take place.
    TickEnds {
        host: usize,
        boot: u64,
        decided: Box<Decided>,
    },
    /// A node has been slow for a while: checks whether leadership moved away from it.
    SlowLeader {
        host: usize,
        until: u64,
    },
    Synced {
        host: usize,
        boot: u64,
    },
    ReadBack {
        host: usize,
        boot: u64,
        ticket: u64,
        result: Result<Bytes, String>,
    },
    /// A node's process dies, unless it has ended already.
    Kill {
        host: usize,
        boot: u64,
    },
    Start {
        host: usize,
    },
    Space {
        host: usize,
        free: bool,
    },
    ToNode {
        connection: u64,
        bytes: BytesMut,
    },
    ToClient {
        connection: u64,
        sent_at: u64,
        handed_at: u64,
        bytes: BytesMut,
    },
    /// One end notices that the connection is closed.
    NodeDisconnected {
        connection: u64,
    },
    ClientDisconnected {
        connection: u64,
    },
    /// A datagram arrives.
    Datagram {
        host: usize,
        bytes: Bytes,
    },
    /// A client's time limit for the handshake expires.
    HandshakeTimeout {
        connection: u64,
    },
    /// A client's attempt to connect reaches the node.
    Connect {
        client: usize,
        generation: u64,
        purpose: Purpose,
        attempt: Attempt,
    },
    Wake {
        client: usize,
        generation: u64,
    },
    /// A producer's application sends messages.
    Send {
        client: usize,
        generation: u64,
        burst: u64,
    },
    /// A consumer's application has finished a message.
    Handled {
        client: usize,
        generation: u64,
        subscription: usize,
        id: DeliveryId,
        delivered: usize,
    },
    /// Two nodes try to connect.
    ConnectNodes {
        pair: Pair,
    },
    /// One end of a link between nodes notices that it is open.
    LinkUp {
        host: usize,
        boot: u64,
        other: usize,
        session: u64,
        hello: Box<PeerHello>,
    },
    LinkDown {
        host: usize,
        boot: u64,
        other: usize,
        session: u64,
    },
    LinkCut {
        pair: Pair,
        time: u64,
    },
    GiveUp {
        pair: Pair,
        session: u64,
    },
    Packet {
        host: usize,
        from: usize,
        session: u64,
        since: u64,
        packet: Packet,
    },
    Fault(Fault),
    /// Links are cut as the mask says, or the effect of that is checked.
    Mask,
    /// The greedy principal acts.
    Greed,
    CheckPhase,
}

/// Phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Setup,
    Chaos {
        since: u64,
    },
    Drain {
        since: u64,
        empty_since: Option<u64>,
    },
    /// Clients have left, and all nodes are about to lose power.
    Disconnect {
        since: u64,
    },
    /// All nodes lost power and start again.
    Restart {
        since: u64,
    },
    /// The whole of a run with verbs or with jobs, which has stages of its own.
    Verbs,
    /// A checker drives the run.
    Scripted,
    Over,
}

/// A whole run.
pub struct Swarm {
    /// Everything that was drawn from the seed.
    pub plan: Plan,
    /// Recorded for the checkers.
    pub history: History,
    /// Steps of the run, for reports.
    pub trace: Trace,
    /// Faults that happened, by kind.
    pub faults: BTreeMap<Fault, u64>,
    /// Restarts that found the log torn.
    pub torn: u64,
    /// Restarts that refused a damaged log.
    pub refused_logs: u64,
    /// Starts from a log that had lost records.
    pub damaged: u64,
    /// Whether any disk had corruption.
    had_corruption: bool,
    /// States that were rebuilt from disk and compared with the running one.
    pub replays: u64,
    /// What the checks of the journals have compared.
    pub compared: Compared,
    /// Traffic and leaders during the fault phase.
    pub costs: costs::Costs,
    journals: Journals,
    /// Virtual time in nanoseconds.
    pub at: u64,
    queue: Queue,
    phase: Phase,
    hosts: Vec<Host>,
    digests: BTreeMap<(ShardId, u64), ([u8; 32], usize)>,
    monitor: InvariantMonitor,
    links: BTreeMap<Pair, Link>,
    next_session: u64,
    /// Disks lost so far.
    wiped: usize,
    /// The host that is lost for good.
    lost: Option<usize>,
    /// States of the leaders before all nodes lost power.
    states_before: Vec<[u8; 32]>,
    assignments_before: swarmmq_catalog::assignments::Assignments,
    connections: BTreeMap<u64, Connection>,
    next_connection: u64,
    clients: Vec<Client>,
    cluster_keys: ClusterKeys,
    /// Those of the applications, and of all clients without a keyring of their own.
    keys: Keys,
    /// Those of the principals that a director has added.
    tenant_keys: BTreeMap<&'static str, Keys>,
    opener: Opener,
    workload: Rng,
    /// See [`Plan::pace_seed`].
    pace: Option<Rng>,
    scheduling: Rng,
    chaos: Rng,
    entropy: Rng,
    next_consumer: u64,
    /// When the bytes that a client reads now were sent.
    sent_at: u64,
    /// The host that forwarded them, and when.
    handed: (usize, u64),
    late_groups: u64,
    /// Dead letters have no reader yet: the operator redrives them.
    holds_dead_letters: bool,
    /// Links to cut; such a run has no other faults and its own clients.
    pub mask: Option<Mask>,
    director: Option<Box<Director>>,
    job_director: Option<Box<jobs::Director>>,
    greed: Option<Box<greed::Greed>>,
    /// By client and lane: the slow connection that has its messages, and when they arrive.
    slow_lanes: BTreeMap<(usize, swarmmq_protocol::id::LaneName), (u64, u64)>,
    /// When most clocks were ahead while the cluster started after a downtime.
    wrong_starts: Vec<u64>,
    /// Since all nodes were down, no shard has had a leader, and no majority has met with right
    /// clocks.
    is_after_downtime: bool,
    departures: std::collections::BTreeMap<(ShardId, Term), node_checks::Departures>,
    releases: releases::Releases,
}

impl Swarm {
    /// Sets up a run before its first event.
    pub fn new(plan: Plan, trace_everything: bool) -> Self {
        let seed = plan.seed;
        let mut entropy = Rng::new(seed, Stream::Entropy);
        let cluster_keys = ClusterKeys::generate(&mut |out| entropy.fill(out))
            .expect("secrets drawn from a good generator differ");
        let keys = cluster_keys.keys();
        let hosts =
            (0..plan.hosts.len()).map(|index| Host::new(&plan, &cluster_keys, index)).collect();
        let mut swarm = Self {
            history: History::default(),
            trace: Trace::new(trace_everything),
            faults: BTreeMap::new(),
            torn: 0,
            refused_logs: 0,
            damaged: 0,
            had_corruption: false,
            replays: 0,
            compared: Compared::default(),
            costs: Default::default(),
            journals: Journals::new(seed, plan.hosts.len()),
            at: 0,
            queue: Queue::default(),
            phase: Phase::Setup,
            hosts,
            digests: BTreeMap::new(),
            monitor: InvariantMonitor::default(),
            links: BTreeMap::new(),
            next_session: 0,
            wiped: 0,
            lost: None,
            states_before: Vec::new(),
            assignments_before: Default::default(),
            connections: BTreeMap::new(),
            next_connection: 1,
            clients: Vec::new(),
            opener: Opener::new(&keys),
            cluster_keys,
            keys,
            tenant_keys: BTreeMap::new(),
            workload: Rng::new(seed, Stream::Workload),
            pace: plan.pace_seed.map(|seed| Rng::new(seed, Stream::Workload)),
            scheduling: Rng::new(seed, Stream::Scheduling),
            chaos: Rng::new(seed, Stream::Faults),
            entropy,
            next_consumer: 1,
            sent_at: 0,
            handed: (0, 0),
            late_groups: 0,
            holds_dead_letters: plan.redrives(),
            mask: None,
            director: None,
            job_director: None,
            greed: None,
            slow_lanes: BTreeMap::new(),
            wrong_starts: Vec::new(),
            is_after_downtime: false,
            departures: Default::default(),
            releases: Default::default(),
            plan,
        };
        swarm.begin();
        swarm
    }

    /// Starts the first hosts, and the operator.
    fn begin(&mut self) {
        for host in 0..self.hosts.len() {
            if self.hosts[host].planned.starts_at == 0 {
                self.push(5 * host as u64 * MILLISECOND, Event::Start { host });
            }
        }
        let requests = self.setup_requests();
        let config = self.reconnect_config(self.servers());
        let (operator, start) = (Role::Operator(Operator::new(requests)), instant(MILLISECOND));
        self.clients.push(Client::new(operator, Clock::default(), 1, start, config));
        self.pump(0);
        self.push(PHASE_CHECK_PAUSE, Event::CheckPhase);
    }

    /// What the operator creates before the clients start.
    fn setup_requests(&mut self) -> Vec<AdminRequest> {
        let create = |planned: &PlannedAddress| AdminRequest::AddressCreate {
            address: planned.address.clone(),
            order: planned.order,
            settings: planned.settings.clone(),
        };
        let (name, value) = ("cluster.rebuild_after".to_owned(), "10s".to_owned());
        let rebuilds = self.plan.rebuilds.then_some(AdminRequest::SettingSet { name, value });
        let for_verbs = self.plan.mix.clone().map(|mix| self.direct(mix)).unwrap_or_default();
        let for_jobs = self.plan.jobs.clone().map(|mix| self.direct_jobs(mix)).unwrap_or_default();
        let addresses = self.plan.addresses_to_create();
        let addresses = addresses.iter().map(create);
        let requests = addresses.chain(rebuilds).chain(for_verbs).chain(for_jobs);
        requests.chain(self.planned_settings()).collect()
    }

    /// Runs until the last phase ends, or until a violation makes that impossible.
    pub fn run(&mut self) {
        let steps_max = STEPS_MAX * self.hosts.len().div_ceil(6) as u64;
        while self.phase != Phase::Over {
            let Some((at, event)) = self.queue.pop() else {
                self.history.violation("liveness", "no event is scheduled".to_owned());
                return;
            };
            self.at = at;
            if self.trace.steps() > steps_max {
                self.history.violation("liveness", format!("still busy after {steps_max} steps"));
                return;
            }
            self.handle_event(event);
        }
    }

    /// How close each checker of routes came to its limit: the longest time in nanoseconds that
    /// something was wrong, or the number of unexplained path changes.
    pub fn margins(&self) -> &BTreeMap<&'static str, u64> {
        &self.monitor.longest
    }

    fn push(&mut self, at: u64, event: Event) {
        self.queue.push(at, event);
    }

    fn after(&mut self, pause: u64, event: Event) {
        self.push(self.at + pause, event);
    }

    fn note(&mut self, what: &'static str, a: u64, b: u64, c: u64) {
        self.trace.step(self.at, what, [a, b, c]);
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Tick { host } => self.tick(host),
            Event::TickEnds { host, boot, decided } => self.tick_ends(host, boot, decided),
            Event::SlowLeader { host, until } => self.check_slow_leader(host, until),
            Event::Synced { host, boot } => self.synced(host, boot),
            Event::ReadBack { host, boot, ticket, result } => {
                self.read_back(host, boot, ticket, result)
            }
            Event::Kill { host, boot } => {
                if self.hosts[host].boot == boot {
                    self.kill(host);
                }
            }
            Event::Start { host } => self.start(host),
            Event::Space { host, free } => self.space(host, free),
            Event::ToNode { connection, bytes } => self.reach_node(connection, &bytes),
            Event::ToClient { connection, sent_at, handed_at, bytes } => {
                self.reach_client(connection, (sent_at, handed_at), &bytes);
            }
            Event::NodeDisconnected { connection } => self.node_disconnected(connection),
            Event::ClientDisconnected { connection } => self.client_disconnected(connection),
            Event::HandshakeTimeout { connection } => self.handshake_timeout(connection),
            Event::Connect { client, generation, purpose, attempt } => {
                self.connect_client(client, generation, purpose, attempt);
            }
            Event::Wake { client, generation } => {
                if self.clients[client].generation == generation
                    && self.clients[client].wake_at == Some(self.at)
                {
                    self.clients[client].wake_at = None;
                    self.pump(client);
                }
            }
            Event::Send { client, generation, .. } if self.mask.is_some() => {
                self.send_everywhere(client, generation)
            }
            Event::Send { client, generation, burst } => self.send(client, generation, burst),
            Event::Handled { client, generation, subscription, id, delivered } => {
                self.handled(client, generation, subscription, id, delivered);
            }
            Event::ConnectNodes { pair } => self.connect_nodes(pair),
            Event::LinkUp { host, boot, other, session, hello } => {
                self.link_up((host, boot), other, session, *hello);
            }
            Event::LinkDown { host, boot, other, session } => {
                self.link_down((host, boot), other, session)
            }
            Event::LinkCut { pair, time } => {
                if matches!(self.phase, Phase::Chaos { .. }) {
                    self.cut_link(pair, time);
                }
            }
            Event::GiveUp { pair, session } => self.give_up(pair, session),
            Event::Datagram { host, bytes } => {
                self.arrive(host, Arrival::Input(Input::Datagram { bytes }))
            }
            Event::Packet { host, from, session, since, packet } => {
                self.packet_arrives(host, from, session, since, packet);
            }
            Event::Fault(fault) => {
                if matches!(self.phase, Phase::Chaos { .. } | Phase::Verbs) {
                    self.fault(fault);
                }
            }
            Event::Mask => self.mask_step(),
            Event::Greed => self.step_greed(),
            Event::CheckPhase => self.check_phase(),
        }
    }

    /// Checks whether the phase is over, and starts the next one.
    fn check_phase(&mut self) {
        self.check_invariants();
        match self.phase {
            Phase::Setup => {
                let created =
                    matches!(&self.clients[0].role, Role::Operator(operator) if operator.is_done());
                if created && self.clients.len() == 1 {
                    self.begin_greed();
                    if self.mask.is_some() {
                        self.start_masked_clients()
                    } else {
                        self.start_clients()
                    }
                } else if created
                    && self.consumers_active()
                    && (!self.plan.settles_first || self.missing_replica().is_none())
                {
                    self.begin_chaos();
                } else if self.at > SETUP_TIME_MAX {
                    let why = self.missing_replica().unwrap_or_default();
                    self.history.violation("liveness", format!("setting up takes too long: {why}"));
                    self.phase = Phase::Over;
                }
            }
            Phase::Chaos { .. } if self.mask.is_some() || self.greed.is_some() => {}
            Phase::Drain { since, .. } if self.greed.is_some() => self.check_after_greed(since),
            Phase::Chaos { since } => {
                let long = self.at - since >= CHAOS_TIME_MIN;
                let much = self.history.sent.len() as u64 >= MESSAGES_MIN;
                if long && much || self.at - since >= self.plan.chaos_time_max {
                    self.close_costs(since);
                    self.repair_all();
                    self.phase = Phase::Drain { since: self.at, empty_since: None };
                }
            }
            Phase::Drain { since, empty_since } => self.check_drain(since, empty_since),
            Phase::Disconnect { since } => {
                // The states of the leaders are compared next, so every shard needs one; a
                // leadership transfer may be under way.
                let missing = self.replica_difference().or_else(|| self.journal_difference());
                if missing.is_none() && self.at - since >= DISCONNECT_TIME {
                    self.cut_all_power();
                } else if let Some(what) = missing.filter(|_| self.at - since > RESTART_TIME_MAX) {
                    self.history
                        .violation("liveness", format!("after clients disconnected: {what}"));
                    self.phase = Phase::Over;
                }
            }
            Phase::Restart { since } => {
                let missing = self.replica_difference();
                if missing.is_none() {
                    self.check_restarted_states();
                    self.phase = Phase::Over;
                } else if let Some(what) = missing.filter(|_| self.at - since > RESTART_TIME_MAX) {
                    self.history
                        .violation("liveness", format!("after a power cut of all nodes: {what}"));
                    self.phase = Phase::Over;
                }
            }
            Phase::Verbs if self.plan.jobs.is_some() => return self.step_jobs(),
            Phase::Verbs => return self.step_verbs(),
            Phase::Scripted => return,
            Phase::Over => {}
        }
        self.after(PHASE_CHECK_PAUSE, Event::CheckPhase);
    }

    fn check_drain(&mut self, since: u64, empty_since: Option<u64>) {
        self.lose_one();
        if self.at - since > LATE_TIME {
            self.check_members();
        }
        let unfinished = self.unfinished();
        let late = self.at - since > DRAIN_TIME_MAX;
        let empty_since = if unfinished.is_none() { empty_since.or(Some(self.at)) } else { None };
        self.phase = Phase::Drain { since, empty_since };
        if let Some(what) = unfinished.filter(|_| late) {
            self.history.violation("liveness", what);
            self.phase = Phase::Over;
        } else if empty_since.is_some_and(|empty| self.at - empty >= QUIET_TIME) {
            if std::mem::take(&mut self.plan.loses_majority) {
                self.lose_majority();
                self.phase = Phase::Drain { since: self.at, empty_since: None };
            } else {
                self.finish();
            }
        }
    }

    fn consumers_active(&self) -> bool {
        self.clients.iter().all(|client| match &client.role {
            Role::Consumer(consumer) => consumer.is_active(),
            Role::Producer(_) => client.is_open(),
            Role::Operator(_) | Role::Actor(_) => true,
        })
    }

    fn begin_chaos(&mut self) {
        self.note("faults begin", 0, 0, 0);
        self.phase = Phase::Chaos { since: self.at };
        for host in 0..self.hosts.len() {
            let starts_at = self.hosts[host].planned.starts_at;
            if starts_at > 0 {
                self.after(starts_at, Event::Start { host });
            }
        }
        if self.mask.is_some() {
            self.begin_masked();
        }
        if self.greed.is_some() {
            self.after(0, Event::Greed);
        }
        for (at, fault) in self.plan.faults.clone() {
            self.after(at, Event::Fault(fault));
        }
        for client in 0..self.clients.len() {
            if matches!(self.clients[client].role, Role::Producer(_)) {
                let generation = self.clients[client].generation;
                self.after(
                    client as u64 * MILLISECOND,
                    Event::Send { client, generation, burst: 0 },
                );
            }
        }
    }

    /// One node may be lost for good once all shards have all their replicas again.
    fn lose_one(&mut self) {
        if self.plan.loses_one && self.lost.is_none() && self.missing_replica().is_none() {
            let host = self.chaos.below(self.hosts.len() as u64) as usize;
            if !self.hosts[host].gone {
                self.hosts[host].gone = true;
                self.die(host);
                self.lost = Some(host);
            }
        }
    }

    /// Loses two nodes for good that hold replicas of the same shards. The operator then recovers
    /// with the remaining nodes.
    fn lose_majority(&mut self) {
        let voters = self
            .leaders()
            .map_or_else(|_| Vec::new(), |leaders| leaders[0].1.membership().voters.clone());
        let hosts =
            voters.into_iter().map(|voter| (voter >> 48) as usize - 1).filter(|host| *host > 0);
        let lost: Vec<usize> = hosts.take(2).collect();
        for host in &lost {
            self.note("lost for good", *host as u64, 0, 0);
            self.hosts[*host].gone = true;
            self.die(*host);
            self.lost = Some(*host);
        }
        let lost: Vec<NodeId> = lost.into_iter().map(host::node_id).collect();
        self.clients[0].instruct(AdminRequest::RecoveryPlan { lost: lost.clone() });
        lost.into_iter()
            .for_each(|node| self.clients[0].instruct(AdminRequest::NodeRemove { node }));
        self.pump(0);
    }

    /// Ends the run. A single node is compared with one rebuilt from its disk. With several nodes
    /// the clients leave, and then all nodes lose power.
    fn finish(&mut self) {
        if self.hosts.len() == 1 {
            self.check_replay(0, "at the end");
            self.check_history();
            self.phase = Phase::Over;
            return;
        }
        self.expect_convergence();
        self.note("clients leave", 0, 0, 0);
        for client in 0..self.clients.len() {
            self.clients[client].generation += 1;
            for connection in self.clients[client].leave() {
                self.close_by_client(connection);
            }
        }
        self.phase = Phase::Disconnect { since: self.at };
    }

    /// Cuts the power of all nodes at once. After their restart the leaders must have the same
    /// states again.
    fn cut_all_power(&mut self) {
        self.check_history();
        self.assignments_before = self.assignments();
        self.states_before = self.states();
        for host in 0..self.hosts.len() {
            self.kill_for(host, (host as u64 + 1) * 10 * MILLISECOND);
        }
        self.phase = Phase::Restart { since: self.at };
    }

    /// What the applications and the operator still wait for.
    fn unfinished_messages(&self) -> Option<String> {
        let mut open = 0;
        let mut held = 0;
        for client in &self.clients {
            match &client.role {
                Role::Producer(producer) => open += producer.session.open_messages(),
                Role::Consumer(consumer) => {
                    held += consumer.held();
                    if let Some(refusal) = consumer.refusal() {
                        return Some(format!("a subscription ended: {refusal}"));
                    }
                }
                Role::Operator(_) | Role::Actor(_) => {}
            }
        }
        let (depth, left) = match self.depth() {
            Ok(found) => found,
            Err(why) => return Some(why),
        };
        if matches!(&self.clients[0].role, Role::Operator(operator) if !operator.is_done()) {
            return Some("the operator has no response".to_owned());
        }
        (open > 0 || held > 0 || depth > 0).then(|| {
            format!(
                "{open} messages without outcome, {held} held by consumers, {depth} in queues; {left}"
            )
        })
    }

    /// What still keeps the drain phase from ending.
    fn unfinished(&self) -> Option<String> {
        if let Some(what) = self.unfinished_messages() {
            return Some(what);
        }
        if self.plan.loses_one && self.lost.is_none() {
            return Some(format!(
                "no node could be removed: {}",
                self.missing_replica().unwrap_or_default()
            ));
        }
        let is_whole = self.lost.is_none() || self.plan.rebuilds;
        let missing_replica = if is_whole { self.missing_replica() } else { None };
        (missing_replica.or_else(|| self.unfinished_move()))
            .or_else(|| self.critical_zone())
            .or_else(|| self.unfinished_trial())
            .or_else(|| self.replica_difference())
    }
}
