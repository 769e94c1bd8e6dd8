//! The event loop of a node: one thread that owns all client connections and the engine.
//!
//! In each iteration it handles all pending input and lets the engine decide once. Then it sends
//! one write per connection and one batch to the disk. It blocks only to wait for events, and for a
//! small batch on a fast disk.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::Arc,
    time::Duration,
};

use mio::{Events, Interest, Token, event::Event, unix::SourceFd};
use swarmmq_admin::{
    history::{Body, Space},
    status::{Problem, Severity},
};
use swarmmq_engine::{
    journal::Command,
    node::{Confirmed, ConnectionId, Effects, Input, Neighbour, Node, Now},
    wire::handshake::PeerHello,
};
use swarmmq_protocol::{
    error::Code,
    id::{NodeId, ShardId},
    limits::UNAUTHENTICATED_TIME_MAX,
    mac::MacKey,
    principal::{ROOT, Source},
    time::Instant,
};
use swarmmq_tls::Name;

use crate::{
    StartError,
    audit::AuditLog,
    buffers::Buffers,
    clock::{self, Clock, retry_for},
    config::{ConfigFile, Limits, NodeConfig},
    dashboard::Request,
    descriptors::Shares,
    disk::{Disk, DiskEvent, SegmentFiles},
    endpoint::Endpoint,
    generations,
    gossip::Gossip,
    http::Shared,
    identity::Identity,
    io_threads::{IoThreads, Socket},
    journal::JournalThread,
    keyring::{KeyringFile, NodeKeyring},
    known_keys, known_peers,
    link::{Link, ReadState},
    listener::{Listener, source_of},
    logging,
    metrics::Timings,
    otlp::Steps,
    peers::{self, Owner, PeerEvent, Peers},
    reachability::Reachability,
    service,
    shutdown::{DRAIN_TIME_MAX, WAKER, Watch},
    tls::{Certificates, Failures},
};

const LISTENER: Token = Token(0);
const GOSSIP: Token = Token(2);
const FIRST_CONNECTION: usize = 3;
/// Interval between reports.
const REPORT_PAUSE: Duration = Duration::from_secs(1);
/// Interval between readiness checks until the node is ready for the first time.
const READY_PAUSE: Duration = Duration::from_millis(20);
/// Time in which a closing connection must accept its remaining output.
const CLOSING_TIME_MAX: Duration = Duration::from_secs(5);
/// Largest number of connections accepted, and of unauthenticated ones closed, per iteration.
/// Thousands may come or go together, and each costs about 20 us.
const UNAUTHENTICATED_PER_ITERATION: usize = 16;
/// Shortest time that an unauthenticated connection keeps its slot while others wait for one.
const UNAUTHENTICATED_TIME_MIN: Duration = Duration::from_millis(100);
/// Pause before checking again for a free connection slot.
const SLOT_PAUSE: Duration = Duration::from_millis(20);
/// If the process did not run for this long, it or its machine was suspended. Its clients have
/// moved to other nodes.
const SUSPENDED_TIME_MIN: Duration = Duration::from_secs(15);
/// Largest number of batches that this thread writes itself before it handles events again.
const WAITS_PER_ITERATION: usize = 4;
/// Largest number of bytes read from all connections before the engine decides. It limits memory
/// and latency.
const BURST_BYTES_MAX: usize = 32 << 20;
const SCRATCH_BYTES: usize = 256 << 10;
/// How long to wait for a shortage to end when a new log starts. Nothing is served before.
const BEGIN_TIME_MAX: Duration = Duration::from_secs(5);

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

/// Runs a node until it has drained, or its disk turns out to be lost.
pub(crate) fn run(
    config: &mut NodeConfig,
    ready: Ready,
    keyring: &mut KeyringFile,
    certificates: &mut Certificates,
    watch: &mut Watch,
    shared: &Shared,
) -> Result<Ended, StartError> {
    let Ready { mut node, files, identity, clock } = ready;
    generations::restore(&config.data, &mut node)?;
    known_keys::save(&config.data, keyring.keys());
    let (registry, waker) = (watch.poll.registry(), || Arc::clone(&watch.waker));
    let listener = config
        .takes_clients()
        .then(|| Listener::bind("client", config.ports.client, registry, LISTENER))
        .transpose()?;
    let now = clock.now();
    // Without a configured secret the node uses a random one, so that no other node can connect.
    let secret =
        keyring.keys().peer_secret.clone().unwrap_or_else(|| MacKey::new(clock::random()).into());
    let (security, listen) = (certificates.security(), Some(config.ports.peer));
    let mut peers =
        Peers::start(watch.handles()?, listen, &config.seeds, secret, security, &node, now)?;
    if identity.founder {
        // The founder is a member from the start and does not wait to join.
        peers.set_members(now, &[], &mut node);
    }
    let gossip = Gossip::bind(config.ports.gossip, registry, GOSSIP, waker())?;
    let disk_bytes = files.total_bytes();
    let disk = Disk::start(files, waker()).map_err(internal)?;
    introduce(&mut peers, config, now);
    let mut event_loop = EventLoop {
        journal: JournalThread::start(&config.data, waker()).map_err(internal)?,
        io_threads: IoThreads::start(config.io_threads, waker()).map_err(internal)?,
        requests: shared.connect(waker()),
        audit: AuditLog::new(&config.data, config.node),
        watch,
        config_file: ConfigFile::new(&config.path),
        disk_bytes,
        identity,
        keyring,
        certificates,
        failures: Failures::default(),
        listener,
        has_queue: false,
        peers,
        reachability: Reachability::new(config.node),
        gossip,
        disk,
        node,
        links: BTreeMap::new(),
        buffers: Buffers::default(),
        buffer_bytes_max: Limits::buffer_bytes(0),
        next_connection: FIRST_CONNECTION,
        unauthenticated: VecDeque::new(),
        closing: VecDeque::new(),
        unread: VecDeque::new(),
        scratch: vec![0; SCRATCH_BYTES],
        clock,
        drain_until: None,
        disk_lost: false,
        fatal: None,
        shared,
        next_report: Instant(0),
        timings: Timings::default(),
        was_ready: false,
        is_starting: true,
        problems: Vec::new(),
        last_iteration: now.monotonic,
        shares: Shares::now(),
        shortage: None,
        recorded_values: Vec::new(),
        config,
    };
    let ended = event_loop.run();
    event_loop.stop(&ended);
    ended
}

fn internal(error: io::Error) -> StartError {
    StartError::local(format!("cannot start: {error}"), "check the limits of the process")
}

/// Gives `peers` what it shows to other nodes, and where it last saw them.
fn introduce(peers: &mut Peers, config: &NodeConfig, now: Now) {
    peers.set_token(config.token.clone());
    peers.set_own_ip(config.ports.interface_behind_name());
    peers.recall_ips(now, known_peers::load_ips(&config.data));
}

impl Owner for Node {
    fn hello(&self) -> PeerHello {
        Self::hello(self)
    }

    fn admits(&self, now: Now, hello: &PeerHello) -> Result<(), (Code, String)> {
        Self::admits(self, now, hello)
    }

    fn peer_proven(&mut self, now: Now, hello: &PeerHello) {
        self.handle(now, Input::PeerProven { hello: Box::new(hello.clone()) });
    }

    fn is_fenced(&self) -> bool {
        Self::is_fenced(self)
    }

    fn peer_rejected(
        &mut self,
        now: Now,
        source: Option<Source>,
        node: Option<NodeId>,
        code: Code,
    ) {
        self.handle(now, Input::PeerRefused { source, node, code });
    }

    fn on_peer_event(&mut self, now: Now, event: PeerEvent) {
        let input = match event {
            PeerEvent::Up(hello) => Input::PeerUp { hello },
            // It learned the cluster from this node's hello, and connects again.
            PeerEvent::Searching { .. } => return,
            PeerEvent::Down { node, gone } => Input::PeerDown { node, gone },
            PeerEvent::Located { node, ip } => Input::PeerLocated { node, ip },
            PeerEvent::Throughput { node, bytes } => Input::PeerPaced { node, bytes },
            PeerEvent::Packet { from, packet } => Input::Packet { from, packet },
        };
        self.handle(now, input);
    }
}

struct EventLoop<'a> {
    watch: &'a mut Watch,
    config: &'a mut NodeConfig,
    config_file: ConfigFile,
    /// Size of the log's disk.
    disk_bytes: u64,
    identity: Identity,
    keyring: &'a mut KeyringFile,
    certificates: &'a mut Certificates,
    /// Failed TLS sessions at the client port.
    failures: Failures,
    /// `None` while draining, so that new connections are refused at once and clients try another
    /// node. Always `None` without the `ingress` role.
    listener: Option<Listener>,
    /// More connections may be waiting that were not accepted in the last iteration.
    has_queue: bool,
    /// Stays open until the node has drained, so that leadership can move to other replicas.
    peers: Peers,
    reachability: Reachability,
    gossip: Gossip,
    disk: Disk,
    node: Node,
    links: BTreeMap<usize, Link<Socket>>,
    io_threads: IoThreads,
    buffers: Buffers,
    buffer_bytes_max: usize,
    next_connection: usize,
    /// Unauthenticated connections, oldest first.
    unauthenticated: VecDeque<(Instant, usize)>,
    /// Closing connections with remaining output, oldest first.
    closing: VecDeque<(Instant, usize)>,
    /// Connections with unread bytes, because the read budget was used up.
    unread: VecDeque<usize>,
    audit: AuditLog,
    /// See [`Self::live_values`].
    recorded_values: Vec<(&'static str, String)>,
    journal: JournalThread,
    scratch: Vec<u8>,
    clock: Clock,
    drain_until: Option<Instant>,
    disk_lost: bool,
    fatal: Option<StartError>,
    shared: &'a Shared,
    next_report: Instant,
    timings: Timings,
    was_ready: bool,
    /// The node has been neither ready nor fenced yet.
    is_starting: bool,
    /// Problems in the latest report.
    problems: Vec<(Severity, String)>,
    requests: std::sync::mpsc::Receiver<Request>,
    /// Start of the latest iteration.
    last_iteration: Instant,
    /// How the limit of open files is divided.
    shares: Shares,
    /// The shortage that the log waits for.
    shortage: Option<String>,
}

impl EventLoop<'_> {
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
        self.journal.stop();
    }

    fn serve_dashboard(&mut self, now: Now) {
        // Only those that are there: viewers must not keep the loop busy.
        for request in self.requests.try_iter().collect::<Vec<_>>() {
            match request {
                Request::Events(query, reply) => self.journal.query(now.monotonic, query, reply),
                Request::Placement(reply) => drop(reply.send(self.node.placement(false))),
                Request::Settings(reply) => drop(reply.send(self.node.settings_report())),
                Request::Details(search, reply) => {
                    drop(reply.send(self.node.address_details(&search)))
                }
                Request::Overview(search, reply) => {
                    self.node.handle(now, Input::Woken);
                    let _viewer_left = reply.send(self.node.overview(&search)).is_err();
                }
            }
        }
    }

    /// Passes new events of this process to the log, and its traces to the collector.
    fn export(&self, commands: &[Command], confirmed: Vec<Confirmed>) {
        for command in commands {
            let Command::Append(batches) = command else { continue };
            for batch in batches
                .iter()
                .filter(|batch| batch.stream.process == self.node.latest_event().process)
            {
                match (batch.stream.space, &self.shared.spans) {
                    (Space::Changes | Space::Incidents, _) => logging::recorded(batch),
                    (Space::Traces | Space::Samples, Some(spans)) => {
                        spans.push(Steps::Recorded(batch.clone()))
                    }
                    _ => {}
                }
            }
        }
        if let Some(spans) = &self.shared.spans {
            confirmed
                .into_iter()
                .for_each(|confirmed| spans.push(Steps::Confirmed(Box::new(confirmed))));
        }
    }

    /// What can change without a restart, by name.
    fn live_values(&self) -> Vec<(&'static str, String)> {
        let (limits, advertised) = (self.config.limits, &self.config.ports.advertised);
        vec![
            ("node.zone", self.config.zone.as_ref().map_or("none", |it| it.as_str()).to_owned()),
            ("node.weight", self.config.weight.to_string()),
            ("advertise.client", advertised.client.to_string()),
            ("advertise.peer", advertised.peer.to_string()),
            ("limits.client_connections", limits.client_connections.to_string()),
            ("limits.cache_mib", (limits.cache_bytes() >> 20).to_string()),
            ("limits.memory_mib", (limits.memory_bytes() >> 20).to_string()),
            ("limits.disk_reserve_mib", (limits.reserve_bytes(self.disk_bytes) >> 20).to_string()),
            (
                "log.level",
                self.config
                    .log_level
                    .as_ref()
                    .map_or_else(|| "default".to_owned(), ToString::to_string),
            ),
        ]
    }

    fn record_change(&mut self, now: Now, name: &str, old: &str, new: &str) {
        let body = Body::Config { name: name.to_owned(), old: old.to_owned(), new: new.to_owned() };
        self.node.handle(now, Input::Record(Box::new(body)));
    }

    fn run(&mut self) -> Result<Ended, StartError> {
        self.share_files(Shares::now());
        self.peers.io_threads = self.io_threads.pool();
        tracing::info!(
            event = "listening",
            client = %self.config.ports.client,
            peer = %self.config.ports.peer,
            admin = %self.config.ports.admin,
            advertised = %self.config.ports.advertised.client,
            node = self.config.node.0,
            boot = self.identity.boot,
            io_threads = self.config.io_threads,
            "listening"
        );
        self.recorded_values = self.live_values();
        let mut events = Events::with_capacity(1024);
        self.last_iteration = self.clock.now().monotonic;
        let mut drained = self.step(self.clock.now());
        while !self.is_done(drained) {
            let timeout = self.timeout(self.clock.now());
            self.watch.wait(&mut events, timeout)?;
            let now = self.clock.now();
            self.end_stale_connections(now);
            // Free resources first: disk events, then connections that were waiting, then new
            // events.
            self.poll_disk(now);
            self.begin_drain(now);
            let mut budget = BURST_BYTES_MAX;
            for _ in 0..self.unread.len() {
                let Some(connection) = self.unread.pop_front() else { break };
                if let Some(link) = self.links.get_mut(&connection) {
                    link.unread = false;
                    self.read(now, connection, &mut budget);
                    self.limit_buffers(now, connection);
                }
            }
            for event in &events {
                match event.token() {
                    LISTENER => self.has_queue = true,
                    WAKER => self.serve_dashboard(now),
                    GOSSIP => self.gossip.wake(),
                    Token(token) if token >= peers::FIRST_TOKEN => {
                        self.peers.serve(now, event, &mut budget, &mut self.node);
                    }
                    Token(connection) => self.serve(now, connection, event, &mut budget),
                }
            }
            self.poll_io_threads(now, &mut budget);
            self.gossip.receive(|bytes| self.node.handle(now, Input::Datagram { bytes }));
            let is_due = self
                .listener
                .as_ref()
                .and_then(Listener::retry_at)
                .is_some_and(|at| at <= now.monotonic);
            if is_due || self.has_queue {
                self.accept(now);
            }
            self.close_late(now);
            self.check_files(now);
            self.peers.poll(now, &mut budget, &mut self.node);
            self.gossip.poll(now.monotonic);
            drained = self.step(now);
            self.report(now);
            if self.disk_lost && self.drain_until.is_none() {
                return Ok(Ended::DiskLost { others: self.peers.linked_endpoints() });
            }
            if let Some(error) = self.fatal.take().or_else(|| self.peers.take_fatal()) {
                return Err(error);
            }
        }
        tracing::info!(event = "stopped", drained, "stopped");
        Ok(Ended::Drained)
    }

    fn poll_io_threads(&mut self, now: Now, budget: &mut usize) {
        for token in self.io_threads.take_ready() {
            if token >= peers::FIRST_TOKEN {
                self.peers.resume(now, token, budget, &mut self.node);
            } else {
                // A failed write ends the connection, and its last frames must count.
                self.read(now, token, budget);
                if self.links.get(&token).is_some_and(|link| !link.closing) {
                    self.write(now, token);
                }
                self.limit_buffers(now, token);
            }
        }
    }

    fn is_done(&self, drained: bool) -> bool {
        let Some(until) = self.drain_until else { return false };
        let quiet =
            drained && self.peers.is_quiet() && self.links.values().all(|link| !link.blocked);
        quiet || self.clock.now().monotonic >= until
    }

    fn timeout(&self, now: Now) -> Duration {
        if !self.unread.is_empty() || self.gossip.has_more() || self.has_queue {
            return Duration::ZERO;
        }
        let wake = [
            self.node.next_wake(),
            self.peers.next_at(now),
            self.gossip.next_at(),
            Some(self.next_report),
            self.unauthenticated.front().map(|(at, _)| *at),
            self.certificates.next_at(),
            Some(self.keyring.next_at()),
            self.closing.front().map(|(at, _)| *at),
            self.listener.as_ref().and_then(Listener::retry_at),
            self.drain_until,
        ];
        wake.into_iter().flatten().min().map_or(REPORT_PAUSE, |at| at.since(now.monotonic))
    }

    fn begin_drain(&mut self, now: Now) {
        if !self.watch.shutdown.is_requested() || self.drain_until.is_some() {
            return;
        }
        service::stopping();
        self.drain_until = Some(now.monotonic + DRAIN_TIME_MAX);
        self.listener = None;
        // The node must not end while a thread holds output. What they leave is reported as ready.
        self.peers.recall();
        self.links.values_mut().for_each(|link| _ = link.stream.recall());
        self.node.handle(now, Input::Drain);
        self.next_report = now.monotonic;
    }

    fn accept(&mut self, now: Now) {
        self.has_queue = true;
        for _ in 0..UNAUTHENTICATED_PER_ITERATION {
            if !self.has_free_slot(now) {
                self.has_queue = false;
                return self
                    .listener
                    .iter_mut()
                    .for_each(|listener| listener.rest(now.monotonic, SLOT_PAUSE));
            }
            let Some(mut stream) =
                self.listener.as_mut().and_then(|listener| listener.accept(now.monotonic))
            else {
                self.has_queue = false;
                return;
            };
            let connection = self.next_connection;
            self.next_connection += 1;
            let ready = stream.set_nodelay(true).and_then(|()| {
                self.watch.poll.registry().register(
                    &mut stream,
                    Token(connection),
                    Interest::READABLE,
                )
            });
            if let Err(error) = ready {
                tracing::warn!(event = "socket_failed", %error, "cannot set up a client connection");
                continue;
            }
            let source = source_of(&stream).unwrap_or_default();
            match self.certificates.security().accept_client(stream) {
                Ok(stream) => {
                    let socket = Socket::new(stream, connection, self.io_threads.pool());
                    self.links.insert(connection, Link::new(socket))
                }
                Err(error) => {
                    tracing::warn!(event = "socket_failed", %error, "cannot set up a client connection");
                    continue;
                }
            };
            tracing::debug!(event = "client_connected", connection, %source, "client connected");
            self.unauthenticated.push_back((now.monotonic + UNAUTHENTICATED_TIME_MAX, connection));
            let id = ConnectionId(connection as u64);
            self.node
                .handle(now, Input::Connected { connection: id, nonce: clock::random(), source });
        }
    }

    /// Closes all client connections after the process was suspended. Its clients have long
    /// repeated their requests at other nodes, and a copy that arrives this late may not be
    /// recognized.
    fn end_stale_connections(&mut self, now: Now) {
        let stopped =
            now.monotonic.since(std::mem::replace(&mut self.last_iteration, now.monotonic));
        if stopped < SUSPENDED_TIME_MIN || self.links.is_empty() {
            return;
        }
        let clients = self.links.len();
        tracing::warn!(
            event = "process_suspended",
            seconds = stopped.as_secs(),
            clients,
            "the process was suspended; closing client connections"
        );
        for connection in self.links.keys().copied().collect::<Vec<_>>() {
            self.close(now, connection);
        }
    }

    /// Whether another connection can be opened. At the limit it closes the oldest unauthenticated
    /// connection, unless that is younger than [`UNAUTHENTICATED_TIME_MIN`].
    fn has_free_slot(&mut self, now: Now) -> bool {
        if self.links.len() < self.shares.clients + self.shares.surplus {
            return true;
        }
        let keeps = UNAUTHENTICATED_TIME_MAX - UNAUTHENTICATED_TIME_MIN;
        while let Some((at, connection)) = self.unauthenticated.front().copied()
            && at <= now.monotonic + keeps
        {
            self.unauthenticated.pop_front();
            if self.links.get(&connection).is_some_and(|link| !link.is_authenticated()) {
                self.timings.connections_shed += 1;
                self.close(now, connection);
                return true;
            }
        }
        false
    }

    /// Applies new limits for open connections.
    fn share_files(&mut self, shares: Shares) {
        self.shares = shares;
        self.peers.set_unauthenticated_max(shares.peers);
        let now = self.clock.now();
        let clients_max = shares.clients.min(self.config.limits.client_connections as usize);
        self.node.handle(now, Input::ConnectionSlots { clients_max });
    }

    fn serve(&mut self, now: Now, connection: usize, event: &Event, budget: &mut usize) {
        if event.is_writable() {
            self.write(now, connection);
        }
        let Some(link) = self.links.get_mut(&connection) else { return };
        link.ended |= event.is_read_closed() || event.is_error();
        if event.is_readable() || link.ended {
            self.read(now, connection, budget);
        }
        self.limit_buffers(now, connection);
    }

    /// Counts the buffers of a connection. Returns whether their size has changed.
    fn count_buffers(&mut self, connection: usize) -> bool {
        let Some(bytes) = self.links.get_mut(&connection).and_then(Link::recount) else {
            return false;
        };
        let id = ConnectionId(connection as u64);
        self.buffers
            .set(connection, bytes, || self.node.principal_of(id).unwrap_or(ROOT).to_owned());
        true
    }

    /// Counts the buffers of a connection, and closes connections while all take too much memory.
    fn limit_buffers(&mut self, now: Now, connection: usize) {
        if !self.count_buffers(connection) || self.buffers.victim(self.buffer_bytes_max).is_none() {
            return;
        }
        // I/O threads empty buffers without a report.
        self.buffers.holders().into_iter().for_each(|it| _ = self.count_buffers(it));
        while let Some((connection, principal)) = self.buffers.victim(self.buffer_bytes_max) {
            tracing::warn!(
                event = "client_too_slow",
                connection,
                principal,
                "closing a client connection: the buffers of all clients are full"
            );
            self.timings.connections_shed += 1;
            self.close(now, connection);
        }
    }

    fn read(&mut self, now: Now, connection: usize, budget: &mut usize) {
        let Some(link) = self.links.get_mut(&connection) else { return };
        if link.closing {
            // No more input is accepted. If the peer is gone, do not wait for it to take output.
            if link.ended {
                self.close(now, connection);
            }
            return;
        }
        let (state, taken) =
            if *budget > 0 { link.read(&mut self.scratch) } else { (ReadState::More, 0) };
        *budget = budget.saturating_sub(taken);
        if !self.take_frames(now, connection) {
            return;
        }
        let Some(link) = self.links.get_mut(&connection) else { return };
        match state {
            ReadState::Drained => {}
            ReadState::More if link.unread => {}
            ReadState::More => {
                link.unread = true;
                self.unread.push_back(connection);
            }
            ReadState::Closed => {
                let failure = link.stream.lock().failure().cloned();
                if let Some(failure) = &failure {
                    let from = link.stream.lock().socket().peer_addr().ok();
                    self.failures.count(now.monotonic, "client", from, failure);
                }
                return self.close(now, connection);
            }
        }
        // Reading advanced the TLS session: it has output of its own, or accepts data that was
        // blocked.
        if link.stream.has_unsent() || link.blocked {
            self.write(now, connection);
        }
    }

    /// Checks configuration, certificates and keyring. New certificates apply to new connections,
    /// new keys to all.
    fn check_files(&mut self, now: Now) {
        let is_requested = self.watch.shutdown.take_reload();
        if self.config_file.poll(now.monotonic, is_requested, self.config) {
            self.reconfigure(now);
        }
        if let Some(NodeKeyring { access_token, admission_key, peer_secret }) =
            self.keyring.poll(now.monotonic, is_requested).cloned()
        {
            let cluster_secret = peer_secret.unwrap_or_else(|| MacKey::new(clock::random()).into());
            self.peers.set_secret(cluster_secret.clone());
            known_keys::save(&self.config.data, self.keyring.keys());
            self.record_change(now, "keyring", "previous keys", "reloaded");
            self.node.handle(now, Input::Keys { access_token, admission_key, cluster_secret });
        }
        if let Some(security) = self.certificates.poll(now.monotonic, is_requested) {
            self.peers.set_security(security);
            self.record_change(now, "certificate", "previous files", "reloaded");
            // The new certificate may end a warning.
            self.next_report = now.monotonic;
        }
    }

    fn reconfigure(&mut self, now: Now) {
        let values = self.live_values();
        for ((name, old), (_, new)) in
            std::mem::replace(&mut self.recorded_values, values.clone()).iter().zip(&values)
        {
            if old != new {
                self.record_change(now, name, old, new);
            }
        }
        let (limits, addresses, hello) =
            (self.config.limits, self.config.addresses(), self.node.hello());
        let (cache_bytes_max, reserve_bytes) =
            (limits.cache_bytes(), limits.reserve_bytes(self.disk_bytes));
        let (zone, weight) = (self.config.zone.clone(), self.config.weight);
        self.node.handle(
            now,
            Input::Configured { addresses, zone, weight, cache_bytes_max, reserve_bytes },
        );
        self.share_files(self.shares);
        if self.node.hello() != hello {
            self.peers.set_own_ip(self.config.ports.interface_behind_name());
            self.peers.reconnect(now, &mut self.node);
        }
    }

    /// Passes all complete frames to the node. False: stop reading for now.
    fn take_frames(&mut self, now: Now, connection: usize) -> bool {
        let Some(link) = self.links.get_mut(&connection) else { return false };
        let id = ConnectionId(connection as u64);
        loop {
            match link.next_frame() {
                Ok(Some((header, body))) => {
                    if !link.is_authenticated()
                        && let Some(Name::Client(name)) = link.stream.lock().peer()
                    {
                        let name = name.to_string();
                        self.node.handle(now, Input::Certified { connection: id, name });
                    }
                    self.node.handle(now, Input::Frame { connection: id, header, body });
                    if !link.is_authenticated() && self.node.is_authenticated(id) {
                        link.set_authenticated();
                        link.stream.lock().trust();
                    }
                }
                Ok(None) => return true,
                Err(error) => {
                    link.stream.recall();
                    link.begin_closing();
                    let request = link.next_request();
                    self.node.handle(now, Input::Malformed { connection: id, request, error });
                    return false;
                }
            }
        }
    }

    fn close(&mut self, now: Now, connection: usize) {
        let Some(mut link) = self.links.remove(&connection) else { return };
        tracing::debug!(event = "client_disconnected", connection, "client disconnected");
        self.buffers.set(connection, 0, String::new);
        link.stream.recall();
        link.stream.lock().close();
        if let Err(error) = self.watch.poll.registry().deregister(link.stream.lock().socket_mut()) {
            tracing::debug!(event = "socket_failed", %error, "cannot deregister a closed connection");
        }
        self.node.handle(now, Input::Disconnected { connection: ConnectionId(connection as u64) });
    }

    fn poll_disk(&mut self, now: Now) {
        while let Some(response) = self.journal.next_response() {
            self.node.handle(now, Input::Journal(response));
        }
        while let Some(event) = self.disk.next_event() {
            self.on_disk_event(now, event);
        }
    }

    fn on_disk_event(&mut self, now: Now, event: DiskEvent) {
        let input = match event {
            DiskEvent::Paused(what) => {
                tracing::error!(
                    event = "log_paused",
                    what,
                    "the log is paused; nothing is acknowledged until the shortage ends"
                );
                self.shortage = Some(what);
                self.next_report = now.monotonic;
                return;
            }
            DiskEvent::Synced { batch, took } => {
                self.shortage = None;
                self.timings.syncs.add(took, 1);
                self.synced(batch)
            }
            DiskEvent::Failed(what) => {
                tracing::error!(
                    event = "log_stopped",
                    what,
                    "the log stopped; nothing is acknowledged until a restart"
                );
                self.next_report = now.monotonic;
                Input::DiskFailed { what }
            }
            DiskEvent::Read { ticket, result } => Input::Read { ticket, result },
            DiskEvent::Space { free_bytes } => Input::DiskSpace { free_bytes },
        };
        self.node.handle(now, input);
    }

    /// Records that the log has data: from now on an empty log means a lost disk. This is durable
    /// before the first batch is reported.
    fn synced(&mut self, batch: u64) -> Input {
        if !self.identity.begun
            && let Err(error) =
                retry_for(BEGIN_TIME_MAX, |_| true, || self.identity.set_begun(&self.config.data))
        {
            tracing::error!(
                event = "log_stopped",
                %error,
                "the log stopped; nothing is acknowledged until a restart"
            );
            self.next_report = Instant(0);
            return Input::DiskFailed { what: error.to_string() };
        }
        Input::Synced { batch }
    }

    /// Closes connections that did not authenticate in time or do not accept their remaining
    /// output.
    fn close_late(&mut self, now: Now) {
        // Connections that authenticated in time are only removed from the list.
        let mut closes_left = UNAUTHENTICATED_PER_ITERATION;
        while let Some((at, connection)) = self.unauthenticated.front().copied()
            && at <= now.monotonic
            && closes_left > 0
        {
            self.unauthenticated.pop_front();
            if self.links.get(&connection).is_some_and(|link| !link.is_authenticated()) {
                closes_left -= 1;
                self.close(now, connection);
            }
        }
        while let Some((at, connection)) = self.closing.front().copied()
            && at <= now.monotonic
        {
            self.closing.pop_front();
            self.close(now, connection);
        }
    }

    /// Lets the engine decide and carries out its effects. Returns whether the node has drained.
    fn step(&mut self, mut now: Now) -> bool {
        let mut waits = 0;
        loop {
            let mut effects = Effects::default();
            if self.node.is_measurement_due(now) {
                self.node.handle(now, Input::ProcessorTime(clock::processor_time()));
            }
            self.node.flush(now, &mut effects);
            if tracing::enabled!(target: "digests", tracing::Level::TRACE) {
                self.log_digests(&effects.touched);
            }
            let links = (self.links.len(), self.peers.lost());
            // Followers get their data before this thread waits for the disk.
            let quick = effects
                .append
                .take_if(|append| waits < WAITS_PER_ITERATION && self.disk.is_quick(append));
            let drained = self.carry_out(now, effects);
            if let Some(append) = quick {
                waits += 1;
                if let Some(event) = self.disk.append_inline(append) {
                    now = self.clock.now();
                    self.on_disk_event(now, event);
                    continue;
                }
            }
            // A connection that broke during a write releases its leases, so the engine must decide
            // again at once. Each round has one connection fewer, so this ends.
            if (self.links.len(), self.peers.lost()) == links {
                return drained;
            }
        }
    }

    /// Logs the hashes of states, so that replicas can be compared. Cost: O(state) for each shard.
    fn log_digests(&self, shards: &[ShardId]) {
        for shard in shards.iter().filter_map(|id| self.node.shard(*id)) {
            let state = shard.state();
            if !shard.is_replica() || shard.is_damaged() {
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

    fn carry_out(&mut self, now: Now, effects: Effects) -> bool {
        self.export(&effects.journal, effects.confirmed);
        self.journal.send(now.monotonic, effects.journal);
        if let Some(format) = effects.format
            && let Err(error) = retry_for(
                BEGIN_TIME_MAX,
                |_| true,
                || self.identity.set_format(&self.config.data, format),
            )
        {
            // An older build would take newer data for damage.
            self.fatal = Some(error);
            return false;
        }
        if let Some(bytes) = effects.generations
            && let Err(error) =
                retry_for(BEGIN_TIME_MAX, |_| true, || generations::save(&self.config.data, &bytes))
        {
            // After a restart the node would take part in a cluster that has expelled it.
            self.fatal = Some(error);
            return false;
        }
        if let Some(append) = effects.append {
            self.disk.append(append);
        }
        effects.reads.into_iter().for_each(|request| self.disk.read(request));
        effects.release.into_iter().for_each(|segment| self.disk.release(segment));
        effects.damaged_segments.into_iter().for_each(|all| self.disk.set_damaged(all));
        effects.log_start.into_iter().for_each(|segment| self.disk.advance_start(segment));
        for (id, bytes) in effects.sends {
            let connection = id.0 as usize;
            let Some(link) = self.links.get_mut(&connection) else { continue };
            link.queue(bytes);
            if !link.blocked {
                self.write(now, connection);
            }
            self.limit_buffers(now, connection);
        }
        for (node, packet) in effects.packets {
            self.peers.send(now, node, packet, &mut self.node);
        }
        self.peers.flush(now, &mut self.node);
        for (node, bytes) in &effects.datagrams {
            self.gossip.send(*node, self.peers.ip_of(*node), bytes);
        }
        self.save_peer_ips();
        if let Some(members) = effects.peers {
            self.set_members(now, &members);
        }
        for node in effects.unwanted {
            self.peers.close_refused(now, node, &mut self.node);
        }
        self.audit.write(&effects.audit);
        self.disk_lost |= effects.lost_disk;
        for id in effects.closes {
            let connection = id.0 as usize;
            if self
                .links
                .get_mut(&connection)
                .is_some_and(|link| link.stream.recall() || link.blocked)
            {
                self.write(now, connection);
            }
            let Some(link) = self.links.get_mut(&connection) else { continue };
            link.begin_closing();
            if link.blocked && !link.ended {
                self.closing.push_back((now.monotonic + CLOSING_TIME_MAX, connection));
            } else {
                self.close(now, connection);
            }
        }
        effects.drained
    }

    fn save_peer_ips(&mut self) {
        if let Some(ips) = self.peers.take_changed_ips()
            && let Err(error) = known_peers::save_ips(&self.config.data, ips)
        {
            tracing::warn!(event = "known_peers_failed", %error, "cannot write peer-ips.txt");
        }
    }

    /// Applies the current list of members, which may or may not include this node.
    fn set_members(&mut self, now: Now, members: &[Neighbour]) {
        let others = members.iter().filter(|member| member.node != self.config.node);
        let others: Vec<Endpoint> = others.filter_map(|member| member.peer.parse().ok()).collect();
        if self.keyring.keys().peer_secret.is_none() && !others.is_empty() {
            self.fatal = Some(NodeKeyring::no_peer_secret(&self.config.keyring));
        }
        if let Err(error) = known_peers::save(&self.config.data, &others) {
            tracing::warn!(event = "known_peers_failed", %error, "cannot write peers.toml");
        }
        self.gossip.set_members(members);
        let members: Vec<(NodeId, String)> =
            members.iter().map(|member| (member.node, member.peer.clone())).collect();
        self.peers.set_members(now, &members, &mut self.node);
    }

    fn write(&mut self, now: Now, connection: usize) {
        let Some(link) = self.links.get_mut(&connection) else { return };
        let was_blocked = link.blocked;
        match link.write() {
            Ok(done) => {
                if link.blocked != was_blocked {
                    let interest = if link.blocked {
                        Interest::READABLE | Interest::WRITABLE
                    } else {
                        Interest::READABLE
                    };
                    let registry = self.watch.poll.registry();
                    if let Err(error) = registry.reregister(
                        &mut SourceFd(&link.stream.descriptor),
                        Token(connection),
                        interest,
                    ) {
                        tracing::warn!(
                            event = "socket_failed",
                            %error,
                            "cannot update the events of a client connection"
                        );
                    }
                }
                if done && link.closing {
                    self.close(now, connection);
                }
            }
            Err(error) => {
                tracing::debug!(event = "client_disconnected", connection, %error, "client connection lost");
                self.close(now, connection);
            }
        }
    }

    /// Problems of this machine and the node's files.
    fn host_problems(&self, now: Now) -> Vec<Problem> {
        let node = Some(self.config.node);
        let shortage = self.shortage.as_ref().map(|what| Problem {
            severity: Severity::Critical,
            node,
            what: format!("has a paused log: {what}"),
            meaning: "this node stores and acknowledges nothing until the shortage ends; then it resumes automatically".to_owned(),
            action: "free disk space, memory or open files (`ls /proc/PID/fd | wc -l`), whichever the message names"
                .to_owned(),
        });
        let cluster_mismatch = self.peers.cluster_mismatch().map(|why| Problem {
            severity: Severity::Critical,
            node,
            what: "seems to have the disk of another cluster".to_owned(),
            meaning: format!("the nodes that it counts among its own refuse it ({why})"),
            action: "stop it and give it back its own data directory; `swarmmq recover` would make it worse"
                .to_owned(),
        });
        let certificate = self.certificates.warning(now.wall).map(|(severity, what)| Problem {
            severity,
            node,
            what,
            meaning: "after it expires, clients and nodes refuse new connections to this node; open connections are not affected"
                .to_owned(),
            action: "renew it with `swarmmq certs renew --ca DIR FILE`; the running node loads it automatically"
                .to_owned(),
        });
        let own = [
            shortage,
            cluster_mismatch,
            certificate,
            self.certificates.host_problem(self.config),
            self.config_file.problem(),
        ];
        own.into_iter().flatten().chain(self.reachability.problems()).collect()
    }

    /// Publishes a report every second, and as soon as readiness may have changed.
    ///
    /// A report costs time. A node that was ready is therefore reported out of turn only after
    /// events that make it unready: a failed disk or a drain.
    fn report(&mut self, now: Now) {
        if now.monotonic < self.next_report {
            return;
        }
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
        let budget_bytes = self.config.limits.index_bytes();
        self.buffer_bytes_max = Limits::buffer_bytes(budget_bytes);
        self.node.handle(now, Input::Memory { budget_bytes });
        self.reachability.poll(now.monotonic, self.peers.linked());
        let problems = self.host_problems(now);
        self.node.handle(now, Input::Host { problems });

        let mut report = self.node.report();
        if report.ready != self.was_ready {
            tracing::info!(
                event = "readiness_changed",
                ready = report.ready,
                reason = report.reason,
                "readiness changed"
            );
        }
        self.was_ready = report.ready;
        for (severity, problem) in
            report.problems.iter().filter(|problem| !self.problems.contains(problem))
        {
            match severity {
                Severity::Critical => {
                    tracing::error!(event = "problem_reported", problem, "problem reported")
                }
                _ => tracing::warn!(event = "problem_reported", problem, "problem reported"),
            }
        }
        for (_, problem) in
            self.problems.iter().filter(|problem| !report.problems.contains(problem))
        {
            tracing::info!(event = "problem_solved", problem, "problem solved");
        }
        self.problems.clone_from(&report.problems);
        self.is_starting &= !report.ready && !self.node.is_fenced();
        let unsettled = self.is_starting && self.drain_until.is_none();
        self.next_report = now.monotonic + if unsettled { READY_PAUSE } else { REPORT_PAUSE };
        self.timings.datagrams_lost = self.gossip.lost();
        self.timings.certificates = self.certificates.numbers();
        self.timings.keyring = (self.keyring.keys().counts(), self.keyring.reload_counts());
        self.timings.tls_failures = self.failures.counts();
        self.timings.tls_failures.extend(self.peers.failures());
        self.timings.spans =
            self.shared.spans.as_ref().map(|spans| spans.counts()).unwrap_or_default();
        report.metrics.extend(self.timings.metrics());
        self.shared.publish(report);
    }
}
