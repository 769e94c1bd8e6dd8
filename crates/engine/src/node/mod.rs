//! One node: client connections on one side, shards and their log on the other.
//!
//! [`Node`] owns the components and connects them. [`Node::handle`] passes an input to the
//! component that it concerns. [`Node::flush`] lets every changed shard decide, and collects what
//! to send, write and read. In between, [`Node::run`] passes the [`Action`]s of the components to
//! each other.

mod fencing;
mod replay;
mod timers;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use bytes::Bytes;
use swarmmq_admin::{
    frame::AdminReply,
    history::{Body, LeaderReason, TransferReason, View},
    overrides::Subject,
    overview::Overview,
    placement::PlacementReport,
    request::AdminRequest,
    response::AdminResponse,
    settings::ClusterSettings,
    status::StatusReport,
    trial::SettingsReport,
};
use swarmmq_catalog::replicas::node_of;
use swarmmq_overlay::{Overlay, membership::failure_detector::Verdict, tick};
use swarmmq_protocol::{
    error::Code,
    id::{ConsumerId, NodeId, Offset, ShardId},
    time::{Instant, WallTime},
};
use swarmmq_queues::bug::Bug;
use swarmmq_replica::{
    figures::{Figures, REPORTED_MAX, Row, Table},
    log::Writer,
    shard::{
        Response, Shard, Work,
        delivery::{SubscriberId, Taken},
        set::{ShardIndex, Shards},
    },
    time::Logged,
    wire::{
        handshake::PeerHello,
        packet::{Class, Packet},
    },
};

use crate::{
    clients::Clients,
    clocks::{CLOCK_DRIFT_MAX, Clocks},
    context::{
        Context, Numbers, capacity, indicators, leaders::Leaders, loads, reach::Reach, stored,
        timers::Timer,
    },
    forwarding::Forwarding,
    history::History,
    leader::Leader,
    messages::{
        action::{Action, Actions, Client, Completed, OperationRequest},
        peer::{Health, PeerMessage, Wanted},
        purpose::{Purpose, Requester},
    },
    operations::Operations,
    overrides::Overrides,
    peers::{Peers, join},
    placement::{self, NodeStates, Placement},
    reports::{
        self, Reports, availability, details, metric_values, node_view::NodeView, observations,
        overview, status,
    },
    storage::{Reading, Storage},
    trials::{self, Trials},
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

/// Rounds in which shards react to each other within one flush. More than ever needed; a bug cannot
/// loop forever.
const ROUNDS_MAX: usize = 64;
/// Actions that one input can cause. Far more than all subscriptions of a node need in all shards.
const ACTIONS_MAX: usize = 1 << 28;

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
            Input::Keys { backup_key, admission_key, cluster_secret } => {
                self.peers.overlay_mut().set_secret(cluster_secret.clone());
                (cx.config.backup_key, cx.config.admission_key) = (backup_key, admission_key);
                cx.config.cluster_secret = cluster_secret;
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
            Input::Disconnected { connection } => self.clients.disconnected(cx, connection),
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

    fn follow_free_space(&mut self) {
        self.context.capacity.free_bytes = self.storage.bytes_above_reserve();
        self.context.disk = self.storage.health();
    }

    /// Passes the actions of the components to each other until none is left.
    fn run(&mut self) {
        let mut count = 0;
        while let Some(action) = self.context.actions.next() {
            count += 1;
            assert!(count < ACTIONS_MAX, "components keep each other busy without an input");
            if !action.is_flow() {
                self.want_upkeep();
            }
            self.dispatch(action);
        }
    }

    fn dispatch(&mut self, action: Action) {
        let cx = &mut self.context;
        match action {
            Action::Request { shard, request, purpose } => {
                self.forwarding.request(cx, shard, request, purpose);
            }
            Action::Dispatch { to, shard, number, mut request } => {
                self.clients.complete_join(shard, &mut request);
                if to == cx.config.node {
                    self.leader.serve(cx, shard, Requester::Local(number), request);
                } else {
                    let (class, shard) = (request.class(), cx.shards[shard].id());
                    let message = PeerMessage::Request { ticket: number, shard, request };
                    self.peers.send(cx, to, class, message);
                }
            }
            Action::Respond { number, from, response } => {
                self.forwarding.responded(cx, number, from, response)
            }
            Action::Complete(completed) => self.complete(completed),
            Action::CancelJoins { subscriber } => {
                self.forwarding.cancel_joins(cx, subscriber);
            }
            Action::LeaderChanged(shard) => self.leader_changed(shard),
            Action::Work { shard, work } => self.leader.carry_out(cx, shard, *work),
            Action::Store { shard, mut work } => self.storage.promise(shard, &mut work),
            Action::Deliver { subscriber, shard, from, deliveries } => {
                self.clients.deliver(cx, subscriber, shard, from, deliveries);
            }
            Action::ExpireLeases { subscriber, shard, from, items } => {
                self.clients.leases_expired(cx, subscriber, shard, from, &items);
            }
            Action::Operate { client, request } => self.operate(client, request),
            Action::Reply { connection, frame } => self.clients.operated(connection, &frame),
            Action::OpenSubscription { client, frame, prepared } => {
                self.clients.open_subscription(cx, &client, &frame, &prepared);
            }
            Action::Abandon(connection) => self.operations.abandon(cx, connection),
            Action::Withdraw(operation) => self.forwarding.withdraw(cx, operation),
            Action::Withdrawn(operation) => self.operations.withdrawn(cx, operation),
            Action::Survey { ticket, wanted } => self.survey_itself(ticket, &wanted),
            Action::Recover { ticket, query } => {
                let response =
                    self.operations.respond_to_query(cx, &mut self.storage.writer, &query);
                self.operations.on_query_response(cx, ticket, cx.config.node, response);
            }
            Action::Expel(disks) => self.expel(disks),
            Action::LearnGenerations(generations) => self.learn_generations(None, &generations),
            Action::Export { shard, requester, step } => {
                self.storage.export(cx, shard, requester, step)
            }
            Action::ReadPayload(read) => {
                let extent = read.extent;
                self.storage.read(Reading::Payload(read), extent.place, extent.length);
            }
            Action::SessionEnded { node, gone } => self.session_ended(node, gone),
            Action::SessionBegun(node) => self.session_begun(node),
            Action::Send { to, class, message } => self.peers.send(cx, to, class, message),
            Action::Audit(seen) => self.reports.audit.note(cx.now, seen),
            Action::Problem(what) => self.reports.fault(what),
            Action::Record(body) => self.history.record(cx, *body),
            Action::MergeOverrides(versions) => self.overrides.merge(cx, versions),
            Action::ConfirmOverrides(reply) => self.history.confirm_overrides(cx, reply.0, reply.1),
            Action::OverridesChanged(versions) => {
                self.history.save_overrides(versions);
                self.follow_settings();
            }
        }
    }

    /// Gives a response to the component that has asked.
    fn complete(&mut self, completed: Completed) {
        let cx = &mut self.context;
        match completed.purpose {
            Purpose::Operation(id) => {
                self.operations.responded(cx, (id, completed.shard), completed.response)
            }
            Purpose::Move(task) => self.leader.move_responded(cx, *task, &completed.response),
            _ => self.clients.completed(cx, completed),
        }
    }

    fn respond_to_survey(&mut self, wanted: &Wanted) -> Bytes {
        if let Wanted::Scrub(Some(number)) = wanted {
            self.storage.scrubber.request_pass(self.context.now.monotonic, *number);
        }
        status::survey(&self.components(), wanted)
    }

    fn survey_itself(&mut self, ticket: u64, wanted: &Wanted) {
        let response = self.respond_to_survey(wanted);
        let cx = &mut self.context;
        self.operations.surveyed(cx, ticket, cx.config.node, response);
    }

    fn operate(&mut self, client: Client, request: OperationRequest) {
        let cx = &mut self.context;
        match request {
            request if cx.generations.is_fenced() && !fencing::is_allowed(&request) => {
                cx.actions.fail(&client, Code::Removed, &cx.availability.reason);
            }
            OperationRequest::Admin(AdminRequest::Identify) => {
                let identity = AdminResponse::Identity(availability::identity(cx));
                cx.actions.respond(&client, &AdminReply(identity));
            }
            OperationRequest::Admin(AdminRequest::ChooseGeneration) => {
                self.choose_generation(&client);
            }
            OperationRequest::Admin(AdminRequest::Status) => {
                let status = AdminResponse::Status(self.status());
                self.context.actions.respond(&client, &AdminReply(status));
            }
            OperationRequest::Admin(AdminRequest::Placement { without }) => {
                let mut report = self.placement(true);
                if let Some(node) = without {
                    report.misfits = reports::placement::misfits_without(&self.context, node);
                }
                let report = AdminResponse::Placement(Box::new(report));
                self.context.actions.respond(&client, &AdminReply(report));
            }
            OperationRequest::Admin(AdminRequest::SettingsReport) => {
                let report = AdminResponse::SettingsReport(Box::new(trials::report(cx)));
                cx.actions.respond(&client, &AdminReply(report));
            }
            OperationRequest::Admin(AdminRequest::BackupKey) => {
                let key = swarmmq_protocol::mac::BackupKey::of(&cx.config.backup_key.current);
                cx.actions.respond(&client, &AdminReply(AdminResponse::BackupKey(key)));
            }
            OperationRequest::Admin(AdminRequest::History(query)) => {
                self.history.query(cx, client, query)
            }
            OperationRequest::Admin(AdminRequest::Override(change)) => {
                let unheard = status::unheard(&self.components());
                self.overrides.request(&mut self.context, &client, change, unheard);
            }
            OperationRequest::Admin(AdminRequest::Overview(search)) => match self.overview(&search)
            {
                Some(overview) => self
                    .context
                    .actions
                    .respond(&client, &AdminReply(AdminResponse::Overview(Box::new(overview)))),
                None => self.context.actions.fail(
                    &client,
                    Code::Busy,
                    "this node has too many searches at the moment",
                ),
            },
            request => self.operations.begin(cx, client, request),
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

    fn session_begun(&mut self, node: NodeId) {
        capacity::session_begun(&mut self.context, node);
        stored::session_begun(&mut self.context, node, self.leader.promised());
        loads::session_begun(&mut self.context, node);
        let cx = &mut self.context;
        self.reports.session_begun(cx, node);
        self.placement.session_begun(cx, node);
        trials::session_begun(cx, node);
        self.history.session_begun(cx, node);
        self.overrides.session_begun(cx, node);
        self.send_generations(node);
    }

    fn leader_changed(&mut self, shard: ShardIndex) {
        self.history.outdate_view();
        let cx = &mut self.context;
        self.placement.leader_changed(cx, shard);
        if cx.leaders.is(shard, cx.me()) {
            self.peers.announce_soon(shard);
            // A new shard or state has no bounds of memory, and must not wait a second for them.
            cx.timers.set(Timer::Grants, cx.now.monotonic);
        }
        self.clients.leader_changed(cx, shard);
        self.operations.wake(cx);
    }

    /// Everything under way between this node and another one is lost.
    fn session_ended(&mut self, node: NodeId, gone: bool) {
        self.context.capacity.node_lost(node);
        self.clocks.forget(|it| it == node);
        let cx = &mut self.context;
        for shard in cx.shards.indices() {
            cx.shards.get_mut(shard).lost_node(cx.now, node, gone);
        }
        self.leader.node_lost(cx, node);
        self.forwarding.node_lost(cx, node);
        self.clients.node_lost(cx, node);
        self.history.session_ended(cx, node);
    }

    fn packet(&mut self, from: NodeId, packet: Packet) {
        let message = self.peers.packet(&mut self.context, from, packet);
        // The packet may have begun a new session. What that has ended must be over before.
        self.run();
        if let Some((from, message)) = message.filter(|(_, it)| self.accepts(it)) {
            if !message.is_flow() {
                self.want_upkeep();
            }
            self.peer_message(from, message);
        }
    }

    /// Passes a message of another node to the component that it concerns.
    fn peer_message(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        match message {
            PeerMessage::Generations(shown) => self.generations_received(from, &shown),
            PeerMessage::Consensus(messages) => {
                for (shard, message) in messages.0 {
                    let Some(index) = cx.shards.find(shard) else { continue };
                    if node_of(message.from) == from {
                        cx.shards.get_mut(index).step(cx.now, message);
                    }
                }
            }
            PeerMessage::Heartbeat(heartbeat) => self.peers.heartbeat(cx, from, heartbeat),
            PeerMessage::Request { ticket, shard, request } => {
                if let Some(index) = cx.shards.find(shard) {
                    self.leader.serve(cx, index, Requester::Remote(from, ticket), request);
                }
            }
            PeerMessage::Response { ticket, response } => self.responded(from, ticket, response),
            PeerMessage::Deliver { subscriber, shard, term, deliveries } => {
                let Some(index) = cx.shards.find(shard) else { return };
                let bytes = deliveries.iter().map(|it| it.bytes_max() as u64).sum();
                self.peers.deliveries_arrived(cx, from, bytes);
                let subscriber = SubscriberId(subscriber);
                self.clients.deliver(cx, subscriber, index, (from, term), deliveries);
            }
            PeerMessage::Arrived(bytes) => self.leader.window_moves(cx, from, bytes),
            PeerMessage::Confirmed(bytes) => self.peers.confirmed(from, bytes),
            PeerMessage::Expired { subscriber, shard, term, items } => {
                let Some(index) = cx.shards.find(shard) else { return };
                let subscriber = SubscriberId(subscriber);
                self.clients.leases_expired(cx, subscriber, index, (from, term), &items);
            }
            PeerMessage::LeaderReports { reports, is_all } => {
                if is_all {
                    self.forwarding.leaderships_reported(cx, from, &reports);
                }
                reports.into_iter().for_each(|it| self.forwarding.leader_reported(cx, from, it));
            }
            PeerMessage::History(message) => self.history.peer_message(cx, from, message),
            PeerMessage::Overrides(versions) => self.overrides.merge(cx, versions),
            PeerMessage::SnapshotWanted { .. }
            | PeerMessage::PartsReceived { .. }
            | PeerMessage::SnapshotPart { .. }
            | PeerMessage::PayloadsWanted { .. }
            | PeerMessage::Payloads { .. } => self.transfer(from, message),
            PeerMessage::Health(health) => self.health_reported(from, health),
            PeerMessage::RecoveryQuery { .. }
            | PeerMessage::SurveyWanted { .. }
            | PeerMessage::OverviewWanted(_)
            | PeerMessage::ClockWanted { .. } => self.peer_request(from, message),
            PeerMessage::RecoveryReply { .. }
            | PeerMessage::Surveyed { .. }
            | PeerMessage::Clock { .. }
            | PeerMessage::Details(..)
            | PeerMessage::Overview(..) => self.peer_response(from, message),
            PeerMessage::Problems(_)
            | PeerMessage::Slow(_)
            | PeerMessage::Backlogs(_)
            | PeerMessage::Loads(_)
            | PeerMessage::Trial(_)
            | PeerMessage::Figures(_)
            | PeerMessage::Usage(_)
            | PeerMessage::Stored(_)
            | PeerMessage::Consuming(_)
            | PeerMessage::AddressesUsed(_) => self.peer_report(from, message),
            PeerMessage::Broken { .. }
            | PeerMessage::Barrier { .. }
            | PeerMessage::BarrierReached { .. } => self.path_message(from, message),
        }
    }

    fn responded(&mut self, from: NodeId, ticket: u64, response: Response) {
        let cx = &mut self.context;
        if let Response::Taken(taken, _) = &response {
            self.peers.deliveries_arrived(cx, from, Taken::window_bytes(taken));
        }
        self.forwarding.responded(cx, ticket, from, response);
    }

    /// Takes what another node reports about itself from time to time.
    fn peer_report(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        match message {
            PeerMessage::Problems(problems) => {
                self.reports.problems_received(cx.now, from, problems)
            }
            PeerMessage::Slow(is_slow) => {
                self.peers.overlay_mut().set_slow_by_own_report(from, is_slow)
            }
            PeerMessage::Backlogs(backlogs) => self.reports.backlogs_reported(cx, from, backlogs),
            PeerMessage::Loads(report) => cx.loads.reported(from, &report),
            PeerMessage::Trial(report) => trials::reported(cx, from, *report),
            PeerMessage::Figures(table) => cx.indicators.reported(&table),
            PeerMessage::Usage(report) => cx.capacity.reported(from, report),
            PeerMessage::Stored(it) => stored::reported(cx, from, it, self.leader.promised()),
            PeerMessage::Consuming(groups) => {
                let used = groups.into_iter().map(|(address, group)| (address, Some(group)));
                self.operations.consumers_reported(cx, used);
            }
            PeerMessage::AddressesUsed(used) => {
                self.operations.consumers_reported(cx, used.into_iter().map(|it| (it, None)));
            }
            _ => unreachable!("the caller passes only reports"),
        }
    }

    fn path_message(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        match message {
            PeerMessage::Broken { destination, next } => {
                self.peers.path_broken(cx, (from, next), destination);
            }
            PeerMessage::Barrier { migration, class } => {
                let message = PeerMessage::BarrierReached { migration, class };
                self.peers.send(cx, from, Class::Heartbeat, message);
            }
            PeerMessage::BarrierReached { migration, class } => {
                self.peers.class_migrated(cx, from, migration, class);
            }
            _ => {}
        }
    }

    fn health_reported(&mut self, from: NodeId, health: Health) {
        let cx = &mut self.context;
        self.peers.health_reported(cx, from, health);
        if health.has_stopped {
            // The node reports that it cannot lead any more, so there is no need to wait for
            // a timeout.
            for index in cx.shards.indices() {
                cx.shards.get_mut(index).lost_node(cx.now, from, true);
            }
        }
    }

    /// Responds to the request of another node.
    fn peer_request(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        let response = match message {
            PeerMessage::RecoveryQuery { ticket, query } => {
                let response =
                    self.operations.respond_to_query(cx, &mut self.storage.writer, &query);
                Some((Class::Settlement, PeerMessage::RecoveryReply { ticket, response }))
            }
            PeerMessage::SurveyWanted { ticket, wanted } => {
                // It may be gone before this node asks it in turn.
                if let (Wanted::Standing { wants_to_stop }, Some(own)) =
                    (&wanted, &mut self.context.wanted_stop)
                {
                    own.others.insert(from, *wants_to_stop);
                }
                if let Wanted::Clock { sent_at } = wanted {
                    let (wall, time) = self.clocks.response(self.context.now.monotonic);
                    let clock = PeerMessage::Clock { sent_at, wall, time };
                    self.peers.send(&self.context, from, Class::Settlement, clock);
                }
                let response = self.respond_to_survey(&wanted);
                Some((Class::Settlement, PeerMessage::Surveyed { ticket, response }))
            }
            PeerMessage::OverviewWanted(search) => {
                if let Some(address) = overview::only_address(&search) {
                    let part = Box::new(details::part(&self.components(), &address));
                    let message = PeerMessage::Details(search.clone(), part);
                    self.context.actions.send(from, Class::Settlement, message);
                }
                let part = Box::new(overview::part(&self.components(), &search));
                Some((Class::Settlement, PeerMessage::Overview(search, part)))
            }
            PeerMessage::ClockWanted { sent_at } => {
                let (wall, time) = self.clocks.response(cx.now.monotonic);
                Some((Class::Heartbeat, PeerMessage::Clock { sent_at, wall, time }))
            }
            _ => None,
        };
        if let Some((class, response)) = response {
            self.peers.send(&self.context, from, class, response);
        }
    }

    /// Takes another node's response to a request of this node.
    fn peer_response(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        let was_requested = match message {
            PeerMessage::RecoveryReply { ticket, response } => {
                self.operations.on_query_response(cx, ticket, from, response)
            }
            PeerMessage::Surveyed { ticket, response } => {
                // With the clock that may have come just before.
                self.set_time(self.clocks.corrected(self.context.now));
                self.operations.surveyed(&mut self.context, ticket, from, response)
            }
            PeerMessage::Details(search, part) => {
                self.reports.overviews.detailed(cx.now.monotonic, from, &search, *part);
                true
            }
            PeerMessage::Overview(search, part) => {
                self.reports.overviews.reported(cx.now.monotonic, from, &search, *part);
                true
            }
            PeerMessage::Clock { sent_at, wall, time } => {
                let leads = cx.leaders.is(cx.shards.cluster(), from);
                let time = time.map(|time| (time, leads));
                self.clocks.responded(cx.now.monotonic, from, sent_at, (wall, time));
                self.history.outdate_view();
                true
            }
            _ => false,
        };
        if !was_requested {
            self.peers.malformed();
        }
    }

    /// Handles the transfer of snapshots and payloads between replicas.
    fn transfer(&mut self, from: NodeId, message: PeerMessage) {
        let cx = &mut self.context;
        match message {
            PeerMessage::SnapshotWanted { shard } => {
                let Some(index) = cx.shards.find(shard) else { return };
                let parts = cx.shards.quiet_mut(index).send_snapshot(cx.now, from);
                self.peers.send_snapshot(cx, from, shard, parts);
            }
            PeerMessage::PartsReceived { shard, index: of, term, received } => {
                let Some(index) = cx.shards.find(shard) else { return };
                let parts =
                    cx.shards.quiet_mut(index).send_more_parts(cx.now, from, (of, term), received);
                self.peers.send_snapshot(cx, from, shard, parts);
            }
            PeerMessage::SnapshotPart { shard, part } => {
                let Some(index) = cx.shards.find(shard) else { return };
                cx.shards.get_mut(index).receive_snapshot(cx.now, from, &part);
            }
            PeerMessage::PayloadsWanted { shard, items } => {
                let Some(index) = cx.shards.find(shard) else { return };
                self.peers.fetch(cx, from, index, items);
            }
            PeerMessage::Payloads { shard, items } => {
                let Some(index) = cx.shards.find(shard) else { return };
                let log = &mut self.storage.writer;
                cx.shards.get_mut(index).receive_payloads(cx.now, from, items, log);
            }
            _ => {}
        }
    }

    /// Collects the effects of a burst of inputs. All log records share one batch, all frames of a
    /// connection one write.
    ///
    /// A wake-up runs cold, and costs as much as it touches. So while only messages flow, it leaves
    /// out the upkeep: gossip, reports, history and cleaning. Any other input and any timer bring
    /// that at once, and otherwise the next tick does.
    pub fn flush(&mut self, now: Now, out: &mut Effects) {
        self.keep_time(now);
        let time = self.context.now.monotonic;
        let ticks = self.next_upkeep <= time
            || self.context.is_draining
            || self.peers.overlay().is_outdated()
            || self.next_wake().is_some_and(|at| at <= time);
        if ticks {
            self.next_upkeep = tick::after(self.context.me(), time);
            self.tick(out);
        }
        self.context.shards.mark_due(time);
        self.leader.reopen_own_window(&mut self.context);
        self.flush_shards(out);
        let has_upkeep = ticks || self.context.timers.is_due(Timer::Upkeep, time);
        self.leader.note_moves(&mut self.context);
        if has_upkeep {
            self.announce();
        }
        self.write(has_upkeep, out);
        if has_upkeep || !self.clients.confirmations.traced.is_empty() {
            self.observe(out);
        }
        self.clients.flush(&mut self.context, &mut out.sends, &mut out.closes);
        self.run();
        self.peers.pack(&mut self.context, out);
        self.run();

        self.context.timers.set(Timer::Upkeep, (!ticks).then_some(self.next_upkeep));
        self.collect_timers(has_upkeep);
        if self.leader.credits.is_own_full() {
            self.context.timers.set(Timer::Shards, time);
        }
        // What is due already is not late by the time since it became due.
        self.reports.load.plan(self.next_wake().map(|at| at.max(now.monotonic)));
        if std::mem::take(&mut self.has_new_generations) {
            out.generations = Some(self.context.generations.to_bytes());
        }
        out.lost_disk = self.lost_disk;
        out.drained = self.context.is_draining && self.is_drained();
    }

    /// Records what this flush has changed.
    fn observe(&mut self, out: &mut Effects) {
        let now = self.context.now.monotonic;
        if self.peers.overlay_mut().take_state_changed() {
            self.history.outdate_view();
        }
        if self.history.wants_view(now) {
            let observation = observations::observe(&self.components());
            self.history.observed(&self.context, observation);
        }
        if self.history.wants_sample(now) {
            let peaks = self.reports.load.take_peaks();
            let reading = observations::read(&self.components(), peaks);
            self.history.sampled(&mut self.context, reading);
        }
        for (leader, confirmed) in self.clients.confirmations.traced.drain(..) {
            out.confirmed.push(Confirmed {
                path: self.peers.overlay().path(leader).unwrap_or_default().to_vec(),
                ..confirmed
            });
        }
        out.audit = self.reports.audit.take(self.context.now);
        out.audit.iter().for_each(|record| self.history.audited(&self.context, record));
        self.history.flush(&mut self.context, &mut out.journal);
        self.run();
    }

    /// Records the end of the process. The effects have only packets and commands for the journal.
    pub fn stop(&mut self, why: String, out: &mut Effects) {
        self.history.stop(&mut self.context, why);
        self.history.flush(&mut self.context, &mut out.journal);
        self.run();
        self.peers.pack(&mut self.context, out);
    }

    /// Measures, gossips, and does what has become due.
    fn tick(&mut self, out: &mut Effects) {
        self.end_second();
        let cx = &mut self.context;
        self.history.set_clock(self.clocks.reading());
        if self.history.wants_sample(cx.now.monotonic) {
            self.overrides.tick(cx);
        }
        self.reports.load.tick(cx.now.monotonic, self.leader.take_response_counts());
        let load = self.reports.load.report(self.leader.waiting_count(), cx.is_draining);
        self.peers.poll_overlay(cx, load, out);
        for body in self.peers.overlay_mut().take_events() {
            self.history.record(cx, body);
        }
        self.placement.announce_slowness(cx, self.peers.overlay().fitness().is_slow(cx.me()));
        self.run();
        self.run_timers();
        if self.context.is_draining {
            let nodes = self.node_states();
            placement::hand_over_all(&mut self.context, &nodes);
        }
        self.clients.release_delayed(&mut self.context);
        self.leader.sweep_removed(&mut self.context);
        self.run();
    }

    /// Reports what users have felt here, if a second has passed.
    fn end_second(&mut self) {
        let (cx, gateway) = (&mut self.context, &mut self.clients.confirmations);
        if !cx.indicators.is_report_due(cx.now.monotonic) {
            return;
        }
        self.forwarding.count_waiting(cx, &mut gateway.counts);
        if self.trials.is_running() {
            indicators::count_limited(cx, &mut gateway.counts);
        }
        let at_leaders = cx.shards.indices().map(|index| {
            let shard = cx.shards.quiet_mut(index);
            (shard.id(), std::mem::take(&mut shard.tracer.counts))
        });
        let mut own = Table::of(std::mem::take(&mut gateway.counts).into_iter().chain(at_leaders));
        for (client, confirm) in std::mem::take(&mut gateway.clients).into_iter().take(REPORTED_MAX)
        {
            own.add(&Row::Client(client), &Figures { confirm, ..Figures::default() });
        }
        own.elections = std::mem::take(&mut self.elections);
        let second = indicators::end_second(cx, own);
        self.trials.second_ended(cx, &second);
    }

    /// Moves the shards led here towards their intended replicas and leaders.
    fn rebalance(&mut self) {
        self.peers.register_members(&mut self.context);
        self.peers.want_links(&self.context);
        let (shards, is_narrow) =
            (&mut self.context.shards, self.peers.overlay().links().is_backed_up());
        shards.indices().for_each(|shard| shards.quiet_mut(shard).group.set_narrow(is_narrow));
        loads::announce(&mut self.context, self.peers.overlay());
        self.placement.planning.measure(&self.context, self.peers.overlay());
        let (nodes, me) = (self.node_states(), self.context.me());
        let reasons = [
            (nodes[&me].is_avoided, TransferReason::Avoided),
            (self.peers.overlay().fitness().is_slow(me), TransferReason::Slow),
            (self.clocks.bars_from_leading(me), TransferReason::WrongClock),
        ];
        let unfit = reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason));
        self.placement.rebalance(&mut self.context, &nodes, unfit);
    }

    /// State of all members and of all nodes that can be reached, this one included.
    fn node_states(&self) -> NodeStates {
        let (cx, overlay) = (&self.context, self.peers.overlay());
        let state = |node: NodeId| placement::NodeState {
            // The links of a frozen process stay open.
            is_up: node == cx.me()
                || cx.reach.reaches(node) && overlay.liveness(node) != Verdict::Dead,
            is_dead: overlay.verdict(node) == Verdict::Dead,
            may_lead: overlay.fitness().may_lead(cx.now.monotonic, node)
                && !self.clocks.bars_from_leading(node)
                && !cx.restricted.contains(&Subject::Node(node)),
            is_avoided: cx.restricted.contains(&Subject::Node(node)),
            fit_since: overlay.fitness().fit_since(node),
            has_full_disk: cx.has_full_disk(node),
            has_full_uplink: self.reports.has_full_uplink(cx, node),
            is_stopping: match node == cx.me() {
                true => cx.is_draining,
                false => overlay.report(node).is_some_and(|report| report.load.is_draining),
            },
        };
        let nodes = self.members().into_iter().chain(cx.reach.nodes()).chain([cx.me()]);
        nodes.map(|node| (node, state(node))).collect()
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

    /// Lets every changed shard decide, until none has changed.
    fn flush_shards(&mut self, out: &mut Effects) {
        for _ in 0..ROUNDS_MAX {
            self.leader.release_acks(&mut self.context);
            let Some(round) = self.context.shards.next_round() else { break };
            for shard in round {
                if self.context.shards.take_changed(shard) {
                    let now = self.clocks.stamp(self.context.now);
                    self.leader.take_turns(&mut self.context, now);
                    out.touched.push(self.context.shards[shard].id());
                    self.flush_shard(shard);
                    self.follow_logged_time(shard);
                    self.run();
                }
            }
        }
    }

    /// Follows what a shard has logged about the cluster's time, if this node has missed it.
    fn follow_logged_time(&mut self, index: ShardIndex) {
        let (now, state) = (self.context.now, self.context.shards[index].data());
        if self.clocks.follow_log(now.wall, Logged { time: state.time, doubt: state.doubt }) {
            self.set_time(self.clocks.corrected(now));
        }
    }

    /// Makes the disk record the data format of a shard before anything in it. A build that does
    /// not read it stops its log: it was started again while the format was being raised.
    fn follow_format(&mut self, index: ShardIndex) {
        let (format, formats) = (self.context.shards[index].format(), self.context.config.formats);
        if format > formats.newest {
            self.disk_failed(&formats.refusal(format));
        } else {
            self.storage.raise_format(format);
        }
    }

    fn flush_shard(&mut self, index: ShardIndex) {
        self.follow_format(index);
        let cx = &mut self.context;
        let mut work = Work::default();
        let extent = cx.shards[index].store.extent();
        let stamped = self.clocks.stamp(cx.now);
        let (log, credits) = (&mut self.storage.writer, &mut self.leader.credits);
        cx.shards.quiet_mut(index).flush(stamped, log, credits, &mut work);
        if cx.shards[index].store.extent() != extent {
            self.storage.mark_changed();
        }
        cx.shards.flushed(index);
        for body in cx.shards.quiet_mut(index).take_events() {
            let is_after_silence = matches!(
                body,
                Body::Leader { reason: LeaderReason::Timeout | LeaderReason::Again, .. }
            );
            self.elections += u64::from(is_after_silence);
            self.history.record(cx, body);
            cx.timers.set(Timer::Upkeep, cx.now.monotonic);
        }
        if !work.rounds.is_empty() && cx.shards[index].is_leader() {
            self.leader.has_written();
        }
        self.storage.promise(index, &mut work);
        // Deliveries go first: a consumer that rejoins because of a later message must know its
        // latest leases.
        self.leader.notify_consumers(cx, index, &mut work);
        self.peers.collect(cx, index, &mut work);
        self.peers.announce_if_caught_up(cx, index);
        if std::mem::take(&mut work.regrouped) {
            self.peers.announce_soon(index);
            self.history.outdate_view();
            cx.timers.set(Timer::Placement, cx.now.monotonic);
            cx.timers.set(Timer::Upkeep, cx.now.monotonic);
        }
        self.placement.shard_changed(cx, index);
        self.forwarding.follow_own_shard(cx, index);
        self.leader.carry_out(cx, index, work);
        if cx.shards[index].group.consensus().has_lost_state() && !cx.disk.has_stopped {
            self.lost_disk = true;
            self.disk_failed(
                "the disk has lost what it had stored: it can only come back as a new one",
            );
        }
        if index == self.context.shards.cluster() {
            let applied = self.context.shards[index].state().applied;
            if std::mem::replace(&mut self.followed, applied) != applied {
                self.follow_settings();
                self.follow_format(index);
                self.want_upkeep();
            }
            self.cluster_shard_flushed();
        }
    }

    /// The metadata of the cluster may have changed.
    fn cluster_shard_flushed(&mut self) {
        self.clocks.know(&self.members());
        join::keep_own_entry(&mut self.context);
        self.clients.cluster_changed(&mut self.context);
        self.leader.watches.follow(&mut self.context);
        self.operations.resume(&mut self.context);
        self.operations.watch_ended_keys(&mut self.context);
    }

    /// Tells clients and other nodes what this flush has changed.
    fn announce(&mut self) {
        self.peers.announce_news(&mut self.context);
        if self.reports.availability.begin(&self.context) {
            self.announce_availability();
        }
        self.clients.announce_leaders(&mut self.context);
        self.run();
    }

    /// Hands the next batch to the disk, with reads and segments that are not needed any more.
    fn write(&mut self, has_upkeep: bool, out: &mut Effects) {
        let cx = &mut self.context;
        // Cleaning examines every shard. It runs only after progress, and once per batch.
        let has_changed = self.storage.take_changed(cx.now.monotonic, has_upkeep) || cx.is_draining;
        if !cx.disk.has_stopped {
            if has_changed {
                for what in self.storage.follow_misreads(cx.now.monotonic, &mut cx.shards) {
                    self.history.record(cx, Body::Damage { what });
                }
                let is_last = cx.is_draining && self.leader.is_idle();
                out.release.extend(self.storage.clean(cx.now.monotonic, &mut cx.shards, is_last));
            }
            if has_upkeep || has_changed {
                self.storage.begin_salvage(cx.config.log(), &cx.shards);
                self.storage.scrub(cx.now.monotonic, &cx.shards);
                out.damaged_segments = self.storage.scrubber.take_new_damage();
            }
            out.log_start = self.storage.take_new_start();
            out.format = self.storage.take_new_format();
            out.append = self.storage.write(cx.now, &cx.shards);
            if out.append.is_some() {
                self.reports.load.writes(cx.now.monotonic);
            }
        }
        if has_changed {
            cx.shards.trim_caches(cx.config.cache_bytes_max);
        }
        out.reads.extend(self.storage.take_reads());
    }

    /// Whether the process may end.
    fn is_drained(&self) -> bool {
        self.context.disk.has_stopped
            || (self.storage.has_last_snapshots()
                && self.leader.is_idle()
                && !placement::has_transfer_targets(&self.context, &self.node_states())
                && self.storage.is_synced())
    }

    fn synced(&mut self, batch: u64) {
        let now = self.context.now.monotonic;
        if self.storage.synced(now, batch, &mut self.context.shards) {
            self.reports.load.synced(now);
        }
    }

    /// Stops the log for good at the first failed write or sync. The content of the disk is unknown
    /// then (safety rule 18).
    fn disk_failed(&mut self, what: &str) {
        if self.context.config.bugs.has(Bug::IgnoreSyncError) {
            if let Some(batch) = self.storage.batch_in_flight() {
                self.synced(batch);
            }
            return;
        }
        if self.storage.has_stopped() {
            return;
        }
        self.storage.stop(what);
        self.reports.load.lost_disk();
        self.reports.fault(format!("the log stopped: {what}"));
        self.history
            .record(&self.context, Body::Damage { what: format!("its log stopped: {what}") });
        let cx = &mut self.context;
        cx.disk = self.storage.health();
        for shard in cx.shards.indices() {
            let mut work = Work::default();
            cx.shards.quiet_mut(shard).stop(what, &mut work);
            // The next flush announces that this node no longer leads the shard.
            cx.shards.mark(shard);
            self.leader.carry_out(cx, shard, work);
        }
    }

    /// Passes the bytes that were read from disk to whatever needs them.
    fn read(&mut self, ticket: u64, result: Result<Bytes, String>) {
        let cx = &mut self.context;
        match self.storage.take_reading(ticket) {
            None => {}
            Some(Reading::Payload(payload_read)) => self.peers.fetched(cx, payload_read, result),
            Some(Reading::Export(read)) => read.respond(cx, result),
            Some(Reading::Copy(copied)) => self.storage.write_copy(&mut cx.shards, copied, result),
            Some(Reading::Salvage) => {
                self.storage.salvaged(cx.config.log(), &mut cx.shards, result)
            }
            Some(Reading::Scrub) => {
                if let Some(what) = self.storage.scrubbed(cx.now.monotonic, &cx.shards, result) {
                    self.history.record(cx, Body::Damage { what });
                }
            }
            Some(Reading::Shard { shard, place }) => {
                cx.shards.get_mut(shard).store.read(place, result);
                let is_readable = cx.shards[shard].store.stopped().is_none();
                self.leader.retry_peeks(cx, shard, is_readable);
            }
        }
    }

    /// All shards of the node: data shards in order, then the cluster shard.
    pub fn shards(&self) -> &[Shard] {
        self.context.shards.as_slice()
    }

    /// One shard. `None`: this node does not know it, or not yet.
    pub fn shard(&self, id: ShardId) -> Option<&Shard> {
        self.context.shards.find(id).map(|index| &self.context.shards[index])
    }

    /// Membership and routes as this node sees them, read-only.
    pub fn overlay(&self) -> &Overlay {
        self.peers.overlay()
    }

    /// Whether the client of `connection` has authenticated.
    pub fn is_authenticated(&self, connection: ConnectionId) -> bool {
        self.clients.is_authenticated(connection)
    }

    /// Principal of an authenticated client. `None`: root, or no such client.
    pub fn principal_of(&self, connection: ConnectionId) -> Option<&str> {
        self.clients.name_of(connection).map(|name| name.as_str())
    }

    /// Whether a message waits here until `consumer` has credit for it. For observers outside the
    /// engine.
    pub fn parks(&self, consumer: ConsumerId, shard: ShardId, offset: Offset) -> bool {
        self.clients.parks(&self.context, consumer, shard, offset)
    }

    /// Whether the node may drain, after [`Input::StopWanted`].
    pub fn may_stop(&self) -> bool {
        self.context.wanted_stop.as_ref().is_some_and(|it| it.is_permitted)
    }

    /// Why it may not, once that is known.
    pub fn stop_obstacle(&self) -> Option<&str> {
        self.context.wanted_stop.as_ref().filter(|it| !it.is_permitted)?.obstacle.as_deref()
    }

    /// The cluster as this node sees it. Cost: O(nodes + shards + problems).
    pub fn status(&self) -> StatusReport {
        status::status(&self.components())
    }

    /// Zones, leaders and loads as this node sees them; if `plans`, also the next moves. Cost:
    /// O(shards × nodes), and as much for each move.
    pub fn placement(&self, plans: bool) -> PlacementReport {
        reports::placement::report(&self.components(), &self.node_states(), plans)
    }

    /// The settings that this node uses now, with the value that it tries.
    pub fn settings(&self) -> &ClusterSettings {
        &self.context.settings
    }

    /// The settings of the catalog and the latest trial, as this node sees them.
    pub fn settings_report(&self) -> SettingsReport {
        trials::report(&self.context)
    }

    /// Members, leaders, routes, settings and problems as this node sees them now, and the time
    /// that the history has for this moment.
    pub fn view(&self) -> (WallTime, View) {
        (self.history.time(self.context.now.monotonic), observations::view(&self.components()))
    }

    /// The cluster at a glance, with the addresses that match. Call [`Node::flush`] afterwards: it
    /// asks the other nodes for new reports. `None`: there are too many different searches.
    pub fn overview(&mut self, search: &str) -> Option<Overview> {
        if self.reports.overviews.request(&mut self.context, search)? {
            let (now, me) = (self.context.now.monotonic, self.context.me());
            let part = overview::part(&self.components(), search);
            self.reports.overviews.reported(now, me, search, part);
            if let Some(address) = overview::only_address(search) {
                let part = details::part(&self.components(), &address);
                self.reports.overviews.detailed(now, me, search, part);
            }
        }
        Some(overview::overview(&self.components(), search))
    }

    /// Whether the next flush needs a current [`Input::ProcessorTime`].
    pub fn is_measurement_due(&self, now: Now) -> bool {
        self.history.wants_sample(now.monotonic)
    }

    /// Id of the latest event of this process.
    pub fn latest_event(&self) -> swarmmq_admin::history::EventId {
        self.history.latest()
    }

    /// The hello that this node sends to others.
    pub fn hello(&self) -> PeerHello {
        let cx = &self.context;
        let format = cx.shards.catalog().members.format;
        PeerHello { generations: cx.generations.all(), ..join::hello(&cx.config, format) }
    }

    /// Whether to accept a link with the node that sent `hello`. `Err`: the reason, as a code and
    /// as text.
    pub fn admits(&self, now: Now, hello: &PeerHello) -> Result<(), (Code, String)> {
        join::check_link(&self.context, self.clocks.corrected(now), hello)
    }

    /// Metrics and readiness. Cost: O(queues), plus up to 32,768 messages where groups differ in
    /// progress.
    pub fn report(&self) -> Report {
        metric_values::report(&self.components())
    }

    /// Takes the latest [`Effects::damaged_segments`] of an earlier process. The node reports them
    /// until it has checked them again.
    pub fn restore_damaged_segments(&mut self, segments: BTreeSet<u32>) {
        self.storage.restore_damaged_segments(segments);
    }

    /// Segments that the scrubber has still to check in this pass, or that wait for their repair.
    pub fn unchecked_segments(&self) -> usize {
        self.storage.scrubber.unchecked_count()
    }

    /// What is missing from the shards here because of disk damage, as text.
    pub fn damage(&self) -> Vec<(ShardId, String)> {
        self.context.shards.damage()
    }
}
