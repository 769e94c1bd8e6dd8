//! The event loop of a node: one thread that owns all client connections and the engine.
//!
//! In each iteration it handles all pending input and lets the engine decide once. Then it sends
//! one write per connection and one batch to the disk. It blocks only to wait for events, and for a
//! small batch on a fast disk.
//!
//! Each part owns its state, and gets the node for the length of a call. This file has the order
//! in which they run.

mod client_port;
mod data_directory;
mod node_files;
mod other_nodes;
mod records;
mod reporter;

use std::{io, sync::Arc, time::Duration};

use mio::{Events, Token};
use swarmmq_engine::node::{Effects, Input, KEPT_ITEMS_MAX, Node, Now};
use swarmmq_protocol::{id::ShardId, time::Instant};

use self::{
    client_port::ClientPort, data_directory::DataDirectory, node_files::NodeFiles,
    other_nodes::OtherNodes, records::Records, reporter::Reporter,
};
use crate::{
    REPLICAS, StartError,
    clock::{self, Clock},
    config::{Limits, NodeConfig},
    descriptors::Shares,
    disk::SegmentFiles,
    endpoint::Endpoint,
    generations,
    http::Shared,
    identity::Identity,
    io_threads::IoThreads,
    keyring::KeyringFile,
    known_keys,
    listener::Listener,
    peers, service,
    shutdown::{DRAIN_TIME_MAX, WAKER, Watch},
    tls::Certificates,
};

const LISTENER: Token = Token(0);
const GOSSIP: Token = Token(2);
/// Largest number of batches that this thread writes itself before it handles events again.
const WAITS_PER_ITERATION: usize = 4;
/// After this much of an iteration it writes none: applying each can take as long as the last did.
const WAITS_TIME_MAX: Duration = Duration::from_millis(5);
/// Largest number of bytes read from all connections before the engine decides. It limits memory
/// and latency.
const BURST_BYTES_MAX: usize = 32 << 20;

/// A node that is ready to run, with its resources.
pub(crate) struct Ready {
    pub(crate) node: Node,
    pub(crate) files: SegmentFiles,
    pub(crate) identity: Identity,
    pub(crate) clock: Clock,
}

/// Why a running node ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// It was asked to stop and has finished its pending work.
    Drained,
    /// Other nodes know more of its log than its own disk does. It must rejoin with a new disk
    /// identity (safety rule 14).
    DiskLost {
        /// Peer endpoints of the nodes that it had links with.
        others: Vec<Endpoint>,
    },
}

/// Runs a node until it has drained, or its disk turns out to be lost. A node whose log has stopped
/// drains too, and returns an error.
pub(crate) fn run(
    config: &mut NodeConfig,
    ready: Ready,
    keyring: &mut KeyringFile,
    certificates: &mut Certificates,
    watch: &mut Watch,
    shared: &Shared,
) -> Result<Ended, StartError> {
    let Ready { mut node, files: segments, identity, clock } = ready;
    generations::restore(&config.data, &mut node)?;
    known_keys::save(&config.data, keyring.keys());
    let files = NodeFiles::new(config, keyring, certificates, segments.total_bytes());
    let (config, waker) = (files.config(), || Arc::clone(&watch.waker));
    let listener = config
        .takes_clients()
        .then(|| Listener::bind("client", config.ports.client, watch.poll.registry(), LISTENER))
        .transpose()?;
    let now = clock.now();
    let mut others = OtherNodes::start(now, &files, identity.founder, watch, &mut node)?;
    let data = DataDirectory::start(&config.data, segments, identity, waker()).map_err(internal)?;
    let io_threads = IoThreads::start(config.io_threads, waker()).map_err(internal)?;
    others.peers.io_threads = io_threads.pool();
    let mut event_loop = EventLoop {
        clients: ClientPort::new(listener, watch.handles()?.0, io_threads.pool()),
        records: Records::start(config, shared, waker()).map_err(internal)?,
        reporter: Reporter::new(shared),
        others,
        data,
        node,
        io_threads,
        files,
        watch,
        clock,
        shares: Shares::now(),
        emptied: Effects::default(),
        stop_obstacle: None,
        drain_until: None,
        disk_lost: false,
        fatal: None,
    };
    let ended = event_loop.run();
    event_loop.stop(&ended);
    ended
}

fn internal(error: io::Error) -> StartError {
    StartError::local(format!("cannot start: {error}"), "check the limits of the process")
}

struct EventLoop<'a> {
    clients: ClientPort,
    others: OtherNodes,
    data: DataDirectory,
    node: Node,
    /// They serve the connections of clients and of other nodes, and end after those.
    io_threads: IoThreads,
    records: Records<'a>,
    reporter: Reporter<'a>,
    files: NodeFiles<'a>,
    watch: &'a mut Watch,
    clock: Clock,
    /// How the limit of open files is divided.
    shares: Shares,
    /// No effects, with the lists that nearly every flush fills.
    emptied: Effects,
    /// The first reason for which a stop has waited. Empty: none is known yet.
    stop_obstacle: Option<String>,
    drain_until: Option<Instant>,
    disk_lost: bool,
    fatal: Option<StartError>,
}

impl EventLoop<'_> {
    fn run(&mut self) -> Result<Ended, StartError> {
        self.share_files(self.shares);
        let config = self.files.config();
        tracing::info!(
            event = "listening",
            client = %config.ports.client,
            peer = %config.ports.peer,
            admin = %config.ports.admin,
            advertised = %config.ports.advertised.client,
            node = config.node.0,
            boot = self.data.identity().boot,
            io_threads = config.io_threads,
            "listening"
        );
        let mut events = Events::with_capacity(1024);
        let mut last_iteration = self.clock.now().monotonic;
        let mut drained = self.step(self.clock.now());
        while !self.is_done(drained) {
            let timeout = self.timeout(self.clock.now());
            self.watch.wait(&mut events, timeout)?;
            let now = self.clock.now();
            let stopped =
                now.monotonic.since(std::mem::replace(&mut last_iteration, now.monotonic));
            self.clients.end_stale_connections(now, stopped, &mut self.node);
            self.take_input(now, &events);
            drained = self.step(now);
            if self.data.take_trouble() || self.reporter.next_at() <= now.monotonic {
                self.report(now);
            }
            if self.disk_lost && self.drain_until.is_none() {
                return Ok(Ended::DiskLost { others: self.others.peers.linked_endpoints() });
            }
            if let Some(error) = self.fatal.take().or_else(|| self.others.take_fatal()) {
                return Err(error);
            }
        }
        if let Some(failure) = self.data.failure() {
            let hint =
                "start the node again; if this repeats, follow docs/operate/damaged-disks.md";
            let message = format!("the log stopped: {}", failure.what);
            return Err(StartError::local(message, hint).transient());
        }
        tracing::info!(event = "stopped", drained, "stopped");
        Ok(Ended::Drained)
    }

    /// Records why the node ends, here and on the other nodes.
    fn stop(mut self, ended: &Result<Ended, StartError>) {
        let why = match ended {
            Ok(Ended::Drained) => "a signal asked it to".to_owned(),
            Ok(Ended::DiskLost { .. }) => "its disk was rolled back".to_owned(),
            Err(error) => error.to_string(),
        };
        let mut effects = Effects::default();
        self.node.stop(why, &mut effects);
        self.carry_out(self.clock.now(), effects);
        self.records.stop();
    }

    fn is_done(&self, drained: bool) -> bool {
        let Some(until) = self.drain_until else { return false };
        let quiet = drained && self.others.peers.is_quiet() && self.clients.is_quiet();
        quiet || self.clock.now().monotonic >= until
    }

    fn timeout(&self, now: Now) -> Duration {
        let wants_drain = self.node.may_stop() || self.needs_restart();
        let begins_drain = wants_drain && self.drain_until.is_none();
        if self.clients.has_more() || self.others.gossip.has_more() || begins_drain {
            return Duration::ZERO;
        }
        let wakes = [
            self.node.next_wake(),
            self.others.peers.next_at(now),
            self.others.gossip.next_at(),
            self.clients.next_at(),
            Some(self.files.next_at()),
            self.drain_until,
        ];
        wakes.into_iter().flatten().fold(self.reporter.next_at(), Instant::min).since(now.monotonic)
    }

    /// Gives the node everything that has arrived. What frees resources comes first: disk events,
    /// then connections that were waiting, then new events.
    fn take_input(&mut self, now: Now, events: &Events) {
        self.records.poll(now, &mut self.node);
        self.data.poll(now, &mut self.node);
        self.begin_drain(now);
        let Self { clients, others, node, .. } = self;
        let mut budget = BURST_BYTES_MAX;
        clients.read_unread(now, &mut budget, node);
        for event in events {
            match event.token() {
                LISTENER => clients.wake(),
                WAKER => self.records.serve_dashboard(now, node),
                GOSSIP => others.gossip.wake(),
                Token(peers::FIRST_TOKEN..) => others.peers.serve(now, event, &mut budget, node),
                Token(connection) => clients.serve(now, connection, event, &mut budget, node),
            }
        }
        for token in self.io_threads.take_ready() {
            match token {
                peers::FIRST_TOKEN.. => others.peers.resume(now, token, &mut budget, node),
                connection => clients.resume(now, connection, &mut budget, node),
            }
        }
        others.gossip.receive(|bytes| node.handle(now, Input::Datagram { bytes }));
        clients.poll(now, self.files.certificates(), node);
        self.check_files(now);
        self.others.peers.poll(now, &mut budget, &mut self.node);
        self.others.gossip.poll(now.monotonic);
    }

    /// Whether the log has stopped, so that the node must exit. Deleted files exist only while this
    /// process has them open, so it stays as long as they may be the only copy.
    fn needs_restart(&self) -> bool {
        let has_copies = || self.others.peers.linked_endpoints().len() + 1 >= usize::from(REPLICAS);
        self.data.failure().is_some_and(|failure| !failure.is_deleted || has_copies())
    }

    fn begin_drain(&mut self, now: Now) {
        let needs_restart = self.needs_restart();
        let is_wanted = needs_restart || self.watch.shutdown.is_requested();
        if !is_wanted || self.drain_until.is_some() {
            return;
        }
        let may_wait = self.files.config().stops_when_safe && !self.watch.shutdown.is_interrupt();
        if may_wait && !needs_restart && !self.node.may_stop() {
            return self.wait_to_stop(now);
        }
        service::stopping();
        self.drain_until = Some(now.monotonic + DRAIN_TIME_MAX);
        // The node must not end while a thread holds output. What they leave is reported as ready.
        self.clients.begin_drain();
        self.others.peers.recall();
        self.node.handle(now, Input::Drain);
        self.reporter.hurry();
    }

    fn wait_to_stop(&mut self, now: Now) {
        match (&self.stop_obstacle, self.node.stop_obstacle()) {
            (None, _) => {
                self.stop_obstacle = Some(String::new());
                self.node.handle(now, Input::StopWanted);
            }
            (Some(logged), Some(reason)) if logged.is_empty() => {
                tracing::warn!(event = "stop_waits", reason, "the stop waits for other nodes");
                self.stop_obstacle = Some(reason.to_owned());
            }
            _ => {}
        }
    }

    fn check_files(&mut self, now: Now) {
        let is_requested = self.watch.shutdown.take_reload();
        if self.files.poll_config(now, is_requested, &mut self.others.peers, &mut self.node) {
            self.share_files(self.shares);
        }
        let (peers, node) = (&mut self.others.peers, &mut self.node);
        self.files.poll_keyring(now, is_requested, peers, node);
        if self.files.poll_certificates(now, is_requested, peers, node) {
            // The new certificate may end a warning.
            self.reporter.hurry();
        }
    }

    /// Applies new limits for open connections.
    fn share_files(&mut self, shares: Shares) {
        self.shares = shares;
        self.clients.set_links_max(shares.clients + shares.surplus);
        self.others.peers.set_unauthenticated_max(shares.peers);
        let now = self.clock.now();
        let clients_max =
            shares.clients.min(self.files.config().limits.client_connections as usize);
        self.node.handle(now, Input::ConnectionSlots { clients_max });
    }

    /// Lets the engine decide and carries out its effects. Returns whether the node has drained.
    fn step(&mut self, mut now: Now) -> bool {
        let (mut waits, waits_end) = (0, now.monotonic + WAITS_TIME_MAX);
        loop {
            let mut effects = std::mem::take(&mut self.emptied);
            if self.node.is_measurement_due(now) {
                self.node.handle(now, Input::ProcessorTime(clock::processor_time()));
            }
            self.node.flush(now, &mut effects);
            if tracing::enabled!(target: "digests", tracing::Level::TRACE) {
                self.log_digests(&effects.touched);
            }
            let links = (self.clients.open_links(), self.others.peers.lost());
            // Followers get their data before this thread waits for the disk.
            let may_wait = || waits < WAITS_PER_ITERATION && self.clock.now().monotonic < waits_end;
            let quick = effects.append.take_if(|it| self.data.disk.is_quick(it) && may_wait());
            let drained = self.carry_out(now, effects);
            if let Some(append) = quick {
                waits += 1;
                let write = || self.data.disk.append_inline(append);
                if let Some(event) = self.watch.watchdog.during_disk_io(write) {
                    now = self.clock.now();
                    self.data.on_disk_event(now, event, &mut self.node);
                    continue;
                }
            }
            // A connection that broke during a write releases its leases, so the engine must decide
            // again at once. Each round has one connection fewer, so this ends.
            if (self.clients.open_links(), self.others.peers.lost()) == links {
                return drained;
            }
        }
    }

    /// Logs the hashes of states, so that replicas can be compared. Cost: O(state) for each shard.
    fn log_digests(&self, shards: &[ShardId]) {
        for shard in shards.iter().filter_map(|id| self.node.shard(*id)) {
            let state = shard.state();
            if !shard.is_replica() || shard.store.is_damaged() {
                continue;
            }
            let digest = u128::from_be_bytes(*state.digest().first_chunk().expect("32 bytes"));
            tracing::trace!(
                target: "digests",
                event = "digest", shard = shard.id().0, index = state.applied, %digest, version = crate::VERSION,
                "hash of the state"
            );
        }
    }

    /// Returns whether the node has drained.
    fn carry_out(&mut self, now: Now, mut effects: Effects) -> bool {
        let node = &mut self.node;
        self.records.carry_out(now, &mut effects, node);
        let watchdog = &self.watch.watchdog;
        if let Err(error) = watchdog.during_disk_io(|| self.data.carry_out(&mut effects)) {
            self.fatal = Some(error);
            return false;
        }
        for (connection, bytes) in effects.sends.drain(..) {
            self.clients.send(now, connection, bytes, node);
        }
        self.others.carry_out(now, &mut effects, &self.files, node);
        watchdog.during_disk_io(|| self.records.audit.write(&effects.audit));
        self.disk_lost |= effects.lost_disk;
        for connection in effects.closes {
            self.clients.finish(now, connection, node);
        }
        effects.touched.clear();
        effects.sends.shrink_to(KEPT_ITEMS_MAX);
        effects.packets.shrink_to(KEPT_ITEMS_MAX);
        let Effects { sends, packets, touched, .. } = effects;
        self.emptied = Effects { sends, packets, touched, ..Effects::default() };
        effects.drained
    }

    /// Tells the node about its machine, and publishes its report.
    fn report(&mut self, now: Now) {
        let shares = Shares::now();
        if shares != self.shares {
            tracing::info!(
                event = "file_limit",
                clients = shares.clients,
                "open file limit changed"
            );
            self.share_files(shares);
        }
        // A container or `prlimit` can change the limit while the node runs.
        let (config, keyring) = (self.files.config(), self.files.keyring());
        let budget_bytes = config.limits.index_bytes();
        self.clients.set_buffer_bytes_max(Limits::buffer_bytes(budget_bytes));
        self.node.handle(now, Input::Memory { budget_bytes });
        let own = [self.data.problem(config.node), self.others.cluster_mismatch(config.node)];
        let problems = own.into_iter().flatten().chain(self.files.problems(now));
        let problems = problems.chain(self.others.check_reachability(now)).collect();
        self.node.handle(now, Input::Host { problems });

        if let Some(failure) = self.data.failure() {
            self.reporter.publish_stopped_log(&failure.what);
        }
        let timings = &mut self.reporter.timings;
        timings.syncs.clone_from(self.data.syncs());
        timings.connections_shed = self.clients.shed();
        timings.datagrams_lost = self.others.gossip.lost();
        timings.certificates = self.files.certificates().numbers();
        timings.keyring = (keyring.keys().counts(), keyring.reload_counts());
        timings.tls_failures = self.clients.failures().counts();
        timings.tls_failures.extend(self.others.peers.failures());
        self.reporter.publish(now.monotonic, &self.node, self.drain_until.is_some());
    }
}
