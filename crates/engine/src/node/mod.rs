//! One node: client connections on one side, shards and their log on the other.
//!
//! [`Node`] owns the components and connects them. [`Node::handle`] passes an input to the
//! component that it concerns. [`Node::flush`] lets every changed shard decide, and collects what
//! to send, write and read. In between, `actions` passes the actions of the components to each
//! other.

mod actions;
mod disk;
mod fencing;
mod flush;
mod peer_messages;
mod queries;
mod rebalancing;
mod replay;
mod timers;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use swarmmq_admin::settings::ClusterSettings;
use swarmmq_protocol::{id::NodeId, time::Instant};
use swarmmq_queues::bug::Bug;
use swarmmq_replica::{
    log::Writer,
    shard::{Shard, set::Shards},
    time::Logged,
};

use crate::{
    clients::Clients,
    clocks::{CLOCK_DRIFT_MAX, Clocks},
    context::{Context, Numbers, capacity, leaders::Leaders, reach::Reach, timers::Timer},
    forwarding::Forwarding,
    history::History,
    leader::Leader,
    messages::action::Actions,
    operations::Operations,
    overrides::Overrides,
    peers::Peers,
    placement::Placement,
    reports::{Reports, node_view::NodeView, status},
    storage::Storage,
    trials::Trials,
};

pub use swarmmq_queues::bug;
pub use swarmmq_replica::{
    latency::{Distribution, Exemplar},
    time::Now,
};

pub use self::replay::{Replay, ReplayError};
pub use crate::messages::io::{
    Addresses, Config, ConnectionId, Effects, Input, KEPT_ITEMS_MAX, Neighbour, ReadRequest, log_id,
};
pub use crate::{
    messages::{
        audit::{AuditRecord, Audited, Seen},
        io::Confirmed,
    },
    metric::Metric,
    reports::metric_values::Report,
};

/// The decisions of a node, without input and output. See [`Node::handle`] and [`Node::flush`].
#[derive(Debug)]
pub struct Node {
    context: Context,
    clocks: Clocks,
    clients: Clients,
    forwarding: Forwarding,
    leader: Leader,
    operations: Operations,
    peers: Peers,
    placement: Placement,
    storage: Storage,
    reports: Reports,
    history: History,
    overrides: Overrides,
    trials: Trials,
    /// Won after the silence of a leader, since the last report of figures.
    elections: u64,
    /// Index of the cluster shard whose settings the components have.
    followed: u64,
    /// From this time on no flush leaves out the upkeep.
    next_upkeep: Instant,
    /// Other nodes know of entries that this node's disk no longer has.
    lost_disk: bool,
    /// The generations have changed since the last flush.
    has_new_generations: bool,
}

impl Node {
    /// Starts recovery from a log, which may be empty.
    pub fn replay(config: Config) -> Replay {
        Replay::new(config)
    }

    fn assemble(
        config: Config,
        now: Now,
        writer: Writer,
        shards: Vec<Shard>,
        segments: (Vec<u32>, u32),
    ) -> Self {
        let logged = Logged::latest(shards.iter().map(Shard::logged));
        let storage = Storage::new(&config, now.monotonic, writer, segments);
        let history = History::new(&config, now);
        let mut node = Self {
            overrides: Overrides::new(history.latest().process),
            history,
            trials: Trials::default(),
            clocks: Clocks::new(config.node, now, logged),
            clients: Clients::default(),
            forwarding: Forwarding::default(),
            leader: Leader::default(),
            operations: Operations::default(),
            peers: Peers::new(&config, now),
            placement: Placement::default(),
            reports: Reports::default(),
            context: Context {
                now,
                wall_clocks: None,
                doubt: Default::default(),
                leaders: Leaders::new(shards.len(), now.monotonic),
                reach: Reach::new(&config),
                disk: storage.health(),
                capacity: Default::default(),
                stored: Default::default(),
                loads: Default::default(),
                indicators: Default::default(),
                is_draining: false,
                wanted_stop: None,
                settings: Default::default(),
                trial_reports: Default::default(),
                restricted: Default::default(),
                generations: Default::default(),
                availability: Default::default(),
                timers: timers::at_start(now.monotonic),
                numbers: Numbers::new(&config),
                actions: Actions::default(),
                shards: Shards::new(shards),
                config,
            },
            storage,
            elections: 0,
            followed: 0,
            next_upkeep: now.monotonic,
            lost_disk: false,
            has_new_generations: false,
        };
        node.clocks.know(&node.members());
        node.follow_settings();
        node.keep_time(now);
        node.history.record_restore(&node.context);
        node
    }

    /// Turns the shell's time into that of the components.
    fn keep_time(&mut self, now: Now) {
        let corrected = self.clocks.correct(now);
        self.set_time(corrected);
    }

    /// Gives the components the cluster's time, and what is in doubt about it.
    fn set_time(&mut self, now: Now) {
        let cx = &mut self.context;
        let expected = cx.now.wall.plus(now.monotonic.since(cx.now.monotonic));
        cx.now = now;
        cx.wall_clocks = self.clocks.majority(now.monotonic);
        let mut doubt = self.clocks.time().doubt();
        if cx.config.bugs.has(Bug::BelieveDowntime) {
            doubt.downtime = Default::default();
        }
        let has_stepped = cx.now.wall.0.abs_diff(expected.0) > CLOCK_DRIFT_MAX.as_millis() as u64;
        if has_stepped || doubt.differs_from(cx.doubt) {
            cx.doubt = doubt;
            cx.shards.indices().for_each(|shard| cx.shards.get_mut(shard).set_doubt(doubt));
            self.history.outdate_view();
            self.want_upkeep();
        }
        if has_stepped {
            self.clients.time_stepped();
        }
    }

    /// Takes one input. Cheap; [`Node::flush`] collects the effects.
    pub fn handle(&mut self, now: Now, input: Input) {
        self.keep_time(now);
        if !input.is_flow() {
            self.want_upkeep();
        }
        self.take(input);
        self.run();
    }

    fn take(&mut self, input: Input) {
        let cx = &mut self.context;
        match input {
            Input::Connected { connection, nonce, source } => {
                self.clients.connected(cx, connection, nonce, source);
            }
            Input::ConnectionSlots { clients_max } => self.clients.set_slots(clients_max),
            Input::Keys { backup_key, admission_key, identities, cluster_secret } => {
                self.peers.overlay_mut().set_secret(cluster_secret.clone());
                (cx.config.backup_key, cx.config.admission_key) = (backup_key, admission_key);
                (cx.config.identities, cx.config.cluster_secret) = (identities, cluster_secret);
            }
            Input::Configured { addresses, zone, weight, cache_bytes_max, reserve_bytes } => {
                let rest = Config { zone, weight, ..cx.config.clone() };
                cx.config = Config { addresses, cache_bytes_max, reserve_bytes, ..rest };
                self.storage.set_reserve_bytes(reserve_bytes);
                // The leader of the cluster shard updates its own addresses.
                cx.shards.mark(cx.shards.cluster());
                self.follow_free_space();
            }
            Input::Secured { connection, binding, certificate } => {
                self.clients.secured(connection, binding, certificate);
            }
            Input::PeerRefused { source, node, code } => {
                self.reports.audit.note(cx.now, Seen::refused_peer(source, node, code));
            }
            Input::Frame { connection, header, body } => {
                self.clients.frame(cx, connection, header, body)
            }
            Input::Malformed { connection, request, error } => {
                self.clients.malformed(connection, request, &error)
            }
            Input::Disconnected { connection } => self.clients.disconnected(cx, connection, None),
            Input::ClosedByPeer { connection, peer } => {
                self.clients.disconnected(cx, connection, Some(peer));
            }
            Input::Synced { batch } => self.synced(batch),
            Input::DiskFailed { what } => self.disk_failed(&what),
            Input::Read { ticket, result } => self.read(ticket, result),
            Input::DiskSpace { free_bytes } => {
                self.storage.set_free_bytes(free_bytes);
                self.follow_free_space();
            }
            Input::Memory { budget_bytes } => {
                if cx.capacity.budget_bytes.replace(budget_bytes) != Some(budget_bytes) {
                    capacity::grant(cx);
                }
                self.storage.memory_bytes = budget_bytes;
            }
            Input::Host { problems } => self.reports.host = problems,
            Input::PeerProven { hello } => {
                self.learn_generations(Some((hello.node, hello.incarnation)), &hello.generations);
            }
            Input::PeerUp { hello } => self.peers.link_up(cx, *hello),
            Input::PeerDown { node, gone } => self.peers.link_down(cx, node, gone),
            Input::PeerInDoubt { node } => self.peers.overlay_mut().process_may_run(node),
            Input::PeerLocated { node, ip } => self.clients.node_located(node, ip),
            Input::PeerPaced { node, bytes } => {
                self.peers.overlay_mut().throughput_measured(cx.now.monotonic, node, bytes);
            }
            Input::Packet { from, packet } => self.packet(from, packet),
            Input::Datagram { bytes } => self.peers.datagram(cx, &bytes),
            Input::StopWanted => self.operations.want_stop(cx),
            Input::Drain => self.drain(),
            Input::Journal(response) => {
                let unheard = status::unheard(&self.components());
                self.history.journal_responded(&mut self.context, response, &unheard);
            }
            Input::ProcessorTime(time) => self.reports.processor_time = time,
            Input::Record(body) => self.history.record(cx, *body),
            Input::Woken => {}
        }
    }

    fn drain(&mut self) {
        if !std::mem::replace(&mut self.context.is_draining, true) {
            self.clients.drain();
            self.history.outdate_view();
        }
    }

    /// Passes settings and overrides to the components that they concern.
    fn follow_settings(&mut self) {
        self.add_shards();
        let cx = &mut self.context;
        let catalog = cx.shards.catalog();
        self.trials.follow(cx);
        let tried = self.trials.value().cloned();
        let active_max = cx.settings.active_max;
        cx.settings = tried.into_iter().fold(catalog.settings(), ClusterSettings::with);
        let settings = &cx.settings;
        cx.indicators.follow(cx.now.monotonic, self.trials.is_uniform(catalog).then_some(settings));
        let is_credulous = cx.config.bugs.has(Bug::BelieveClockJumps);
        let grace = if is_credulous { Default::default() } else { settings.clock_grace };
        self.clocks.follow(grace, catalog.clock_accepted);
        self.clients.tune(settings);
        self.leader.tune(settings);
        self.peers.overlay_mut().tune(settings);
        self.storage.write_pause = settings.write_pause;
        self.storage.scrubber.tune(settings);
        for index in cx.shards.indices() {
            let shard = cx.shards.quiet_mut(index);
            shard.tune(settings);
            shard.learn_format(settings.format);
        }
        if active_max != cx.settings.active_max {
            capacity::grant(cx);
        }
        self.overrides.follow_settings(cx);
        self.history.catalog_changed(cx);
        let restricted = self.overrides.in_force(cx);
        if restricted != cx.restricted {
            self.peers.overlay_mut().restrict(restricted.clone());
            cx.timers.set(Timer::Placement, cx.now.monotonic);
            cx.restricted = restricted;
        }
    }

    /// The components, for reports.
    fn components(&self) -> NodeView<'_> {
        NodeView {
            context: &self.context,
            clocks: &self.clocks,
            clients: &self.clients,
            forwarding: &self.forwarding,
            leader: &self.leader,
            peers: &self.peers,
            placement: &self.placement,
            storage: &self.storage,
            reports: &self.reports,
            history: &self.history,
            overrides: &self.overrides,
        }
    }

    /// Nodes of the cluster, as the cluster shard lists them.
    fn members(&self) -> Vec<NodeId> {
        self.context.shards.catalog().members.nodes.keys().copied().collect()
    }

    /// Takes the latest [`Effects::damaged_segments`] of an earlier process. The node reports them
    /// until it has checked them again.
    pub fn restore_damaged_segments(&mut self, segments: BTreeSet<u32>) {
        self.storage.restore_damaged_segments(segments);
    }
}
