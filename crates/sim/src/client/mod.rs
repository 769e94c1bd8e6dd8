//! Simulated client processes: they do what an application with the client library does, on the
//! same sessions.
//!
//! A process passes frames between its sessions and its connections. The client library's own
//! [`Reconnect`] decides when it connects, and to which node. Not here: when bytes arrive, which
//! `swarm/network` decides.

pub mod actor;
mod connection;
pub mod consumer;
pub mod jobs;
pub mod operator;
pub mod producer;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use swarmmq_admin::{frame::Frame, request::AdminRequest};
use swarmmq_protocol::{
    frame::{self, FrameHeader, Leaders, WatchLeaders},
    handshake::ClientReady,
    id::NodeId,
    time::Instant,
};
use swarmmq_seal::ClientKeyring;
use swarmmq_session::{
    consumer::Consumer,
    direct_pool::{self, DirectPool},
    keepalive::Action,
    latency_reports::LatencyReports,
    producer_connections::Via,
    quorum_search::{Needs, QuorumSearch},
    reconnect::{self, Attempt, ConnectFailure, Reconnect, ReconnectConfig},
};

use self::{
    actor::Actor,
    connection::{Connection, Received},
    consumer::ConsumerProcess,
    operator::Operator,
    producer::ProducerProcess,
};
use crate::clock::Clock;

/// Time after which an application connects again when the client library gave up.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// What a process does.
#[derive(Debug)]
pub enum Role {
    /// Publishes messages.
    Producer(Box<ProducerProcess>),
    /// Receives messages.
    Consumer(ConsumerProcess),
    /// Creates addresses, drains and removes nodes.
    Operator(Operator),
    /// Chooses its own verbs, in a run that the reference model checks.
    Actor(Actor),
}

/// Direct connections of a producer.
#[derive(Debug)]
struct DirectConnections {
    pool: DirectPool,
    open: BTreeMap<NodeId, Connection>,
}

/// Purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The gateway connection.
    Gateway,
    /// The next gateway connection, if the present one does not respond until this one is
    /// authenticated.
    Failover,
    /// The next gateway connection, if its node reaches a majority that the present one lacks.
    Search,
    /// A direct connection to this node, which leads shards.
    Direct(NodeId),
}

/// An action that a process takes on its connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Opens a connection.
    Connect(Purpose, Attempt),
    /// Gives up this connection, because the node does not respond.
    GiveUp(u64),
    /// Has closed this connection.
    Closed(u64),
    /// Send these last bytes on a connection.
    Send(u64, BytesMut),
}

/// One client with its successive processes.
#[derive(Debug)]
pub struct Client {
    /// Number of the present process; events of earlier ones are ignored.
    pub generation: u64,
    /// Wall clock of its machine.
    pub clock: Clock,
    /// Earliest scheduled wake-up.
    pub wake_at: Option<u64>,
    /// Until this virtual time none of its connections reaches a node.
    pub unreachable_until: u64,
    /// What the process does.
    pub role: Role,
    /// Keyring of its principal. `None`: it is root.
    pub keyring: Option<ClientKeyring>,
    config: ReconnectConfig,
    reconnect: Reconnect<String>,
    /// End of the pause before the next attempt to connect.
    retry_at: Option<Instant>,
    gateway: Option<Connection>,
    /// Connection that may become the gateway connection.
    failover: Option<Connection>,
    quorum_search: QuorumSearch,
    /// Connection that `quorum_search` has asked for.
    search: Option<Connection>,
    /// `None`: it sends everything to the gateway.
    direct: Option<DirectConnections>,
    /// Actions that are due.
    steps: VecDeque<Step>,
}

/// The connection cannot be used any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Broken;

impl Client {
    /// Creates a process that connects at `start`.
    pub fn new(
        role: Role,
        clock: Clock,
        generation: u64,
        start: Instant,
        config: ReconnectConfig,
    ) -> Self {
        Self {
            generation,
            clock,
            wake_at: None,
            unreachable_until: 0,
            role,
            keyring: None,
            reconnect: Reconnect::new(start, config.clone()),
            config,
            retry_at: None,
            gateway: None,
            failover: None,
            quorum_search: QuorumSearch::default(),
            search: None,
            direct: None,
            steps: VecDeque::new(),
        }
    }

    /// Makes the process connect to leaders directly.
    pub fn go_direct(&mut self, seed: u64) {
        self.direct =
            Some(DirectConnections { pool: DirectPool::new(seed), open: BTreeMap::new() });
    }

    /// Whether it still waits for a connection with this purpose.
    pub fn is_connecting(&self, purpose: Purpose) -> bool {
        match purpose {
            Purpose::Gateway => self.gateway.is_none(),
            Purpose::Failover => self.reconnect.is_failing_over(),
            Purpose::Search => self.quorum_search.is_connecting() && self.search.is_none(),
            Purpose::Direct(_) => self.direct.is_some(),
        }
    }

    /// Starts the handshake on a new connection.
    pub fn start_handshake(
        &mut self,
        purpose: Purpose,
        server: String,
        number: u64,
        root: &ClientKeyring,
        nonce: [u8; 32],
    ) {
        let keyring = self.keyring.as_ref().unwrap_or(root);
        let connection = Connection::start(server, number, keyring, nonce);
        match (purpose, &mut self.direct) {
            (Purpose::Gateway, _) => self.gateway = Some(connection),
            (Purpose::Failover, _) => self.failover = Some(connection),
            (Purpose::Search, _) => self.search = Some(connection),
            (Purpose::Direct(node), Some(direct)) => {
                direct.open.insert(node, connection);
            }
            (Purpose::Direct(_), None) => unreachable!("it never asked for one"),
        }
    }

    /// Records that a node does not accept connections at all.
    pub fn refused(&mut self, now: Instant, purpose: Purpose) {
        match (purpose, &mut self.direct) {
            (Purpose::Gateway, _) => {
                self.reconnect
                    .on_failed(now, ConnectFailure::Transient("connection refused".to_owned()));
            }
            (Purpose::Failover, _) => {
                self.reconnect.on_failover_result(now, None);
            }
            (Purpose::Search, _) => self.searched(now, None),
            (Purpose::Direct(node), Some(direct)) => direct.pool.disconnected(now, node),
            (Purpose::Direct(_), None) => unreachable!("it never asked for one"),
        }
    }

    /// Purpose of one of its connections. `None`: the connection is not in use.
    pub fn purpose(&self, number: u64) -> Option<Purpose> {
        let has_number = |connection: &Connection| connection.number == number;
        if self.gateway.as_ref().is_some_and(has_number) {
            return Some(Purpose::Gateway);
        }
        if self.failover.as_ref().is_some_and(has_number) {
            return Some(Purpose::Failover);
        }
        if self.search.as_ref().is_some_and(has_number) {
            return Some(Purpose::Search);
        }
        let mut direct = self.direct.iter().flat_map(|direct| &direct.open);
        direct
            .find(|(_, connection)| has_number(connection))
            .map(|(node, _)| Purpose::Direct(*node))
    }

    fn connection(&mut self, purpose: Purpose) -> Option<&mut Connection> {
        match purpose {
            Purpose::Gateway => self.gateway.as_mut(),
            Purpose::Failover => self.failover.as_mut(),
            Purpose::Search => self.search.as_mut(),
            Purpose::Direct(node) => self.direct.as_mut()?.open.get_mut(&node),
        }
    }

    /// Records that a connection ended.
    pub fn disconnected(&mut self, now: Instant, purpose: Purpose) {
        match (purpose, &mut self.direct) {
            (Purpose::Gateway, _) => {
                match self.gateway.take() {
                    Some(connection) if !connection.is_open() => {
                        self.reconnect.on_failed(now, connection.into_failure());
                    }
                    _ => self.reconnect.on_disconnected(now),
                }
                self.close_failover();
                self.gateway_lost();
            }
            (Purpose::Failover, _) => {
                self.failover = None;
                self.reconnect.on_failover_result(now, None);
            }
            (Purpose::Search, _) => {
                self.search = None;
                self.searched(now, None);
            }
            (Purpose::Direct(node), direct) => {
                if let Some(direct) = direct {
                    direct.open.remove(&node);
                    direct.pool.disconnected(now, node);
                }
                if let Role::Producer(producer) = &mut self.role {
                    producer.session.disconnected(Via::Direct(node));
                }
            }
        }
    }

    /// Tells the sessions that there is no gateway connection.
    fn gateway_lost(&mut self) {
        self.quorum_search = QuorumSearch::default();
        self.steps.extend(self.search.take().map(|connection| Step::Closed(connection.number)));
        if let Some(direct) = &mut self.direct {
            direct.pool.set_gateway(None);
        }
        match &mut self.role {
            Role::Producer(producer) => producer.session.disconnected(Via::Gateway),
            Role::Consumer(consumer) => consumer.disconnected(),
            Role::Actor(actor) => actor.disconnected(),
            Role::Operator(_) => {}
        }
    }

    fn close_failover(&mut self) {
        self.steps.extend(self.failover.take().map(|connection| Step::Closed(connection.number)));
    }

    /// Drops all connections without telling the sessions. Returns their numbers.
    pub fn leave(&mut self) -> Vec<u64> {
        let direct = self.direct.take().into_iter().flat_map(|direct| direct.open.into_values());
        let gateways =
            self.gateway.take().into_iter().chain(self.failover.take()).chain(self.search.take());
        gateways.chain(direct).map(|connection| connection.number).collect()
    }

    /// Whether the gateway connection is authenticated.
    pub fn is_open(&self) -> bool {
        self.gateway.as_ref().is_some_and(Connection::is_open)
    }

    /// Whether it has this connection, and the handshake is not finished.
    pub fn is_in_handshake(&mut self, number: u64) -> bool {
        let purpose = self.purpose(number);
        purpose
            .and_then(|purpose| self.connection(purpose))
            .is_some_and(|connection| !connection.is_open())
    }

    /// Handles received bytes and passes the frames to the sessions.
    pub fn receive(&mut self, now: Instant, purpose: Purpose, bytes: &[u8]) -> Result<(), Broken> {
        if let Some(connection) = self.connection(purpose) {
            connection.receive(now, bytes);
        }
        if purpose == Purpose::Gateway && self.reconnect.on_gateway_response(now) {
            self.close_failover();
        }
        while let Some(connection) = self.connection(purpose)
            && let Some(received) = connection.next_received(now)?
        {
            match (received, purpose) {
                (Received::Opened(ready), Purpose::Failover) => {
                    self.fail_over(now, &ready);
                    return Ok(());
                }
                (Received::Opened(ready), Purpose::Search) => {
                    self.searched(now, Some(&ready));
                    return Ok(());
                }
                (Received::Opened(ready), Purpose::Gateway) => {
                    self.opened(now, Via::Gateway, &ready)
                }
                (Received::Opened(ready), Purpose::Direct(node)) => {
                    self.opened(now, Via::Direct(node), &ready);
                }
                (Received::Frame(header, body), _) => self.frame(now, purpose, header, body)?,
            }
        }
        Ok(())
    }

    /// Replaces the gateway connection, unless the same node answered.
    fn fail_over(&mut self, now: Instant, ready: &ClientReady) {
        if !self.reconnect.on_failover_result(now, Some(ready.node)) {
            self.close_failover();
            return;
        }
        let next = self.failover.take();
        self.replace_gateway(now, next, ready);
    }

    /// What the sessions wait for. Consumers and operators are content with the cluster shard.
    fn needs(&self) -> Needs {
        let shards = match &self.role {
            Role::Producer(producer) => producer.session.busy_shards().collect(),
            Role::Actor(Actor::Publisher(publisher)) => {
                publisher.process.session.busy_shards().collect()
            }
            Role::Consumer(_) | Role::Operator(_) | Role::Actor(_) => BTreeSet::new(),
        };
        Needs {
            shards,
            has_subscriptions: matches!(
                self.role,
                Role::Consumer(_) | Role::Actor(Actor::Worker(_))
            ),
        }
    }

    /// Ends an attempt to find a gateway with a majority. `ready`: the node that accepted it.
    fn searched(&mut self, now: Instant, ready: Option<&ClientReady>) {
        let (needs, next) = (self.needs(), self.search.take());
        let found = ready.map(|ready| &ready.welcome.availability);
        let is_better = self.quorum_search.on_result(now, &needs, found);
        match ready.filter(|_| is_better) {
            Some(ready) => {
                self.close_failover();
                self.replace_gateway(now, next, ready);
            }
            None => self.steps.extend(next.map(|connection| Step::Closed(connection.number))),
        }
    }

    fn next_search_step(&mut self, now: Instant) -> Option<Step> {
        if self.quorum_search.is_idle() {
            return None;
        }
        let (needs, others) = (self.needs(), self.reconnect.other_servers(false));
        Some(Step::Connect(Purpose::Search, self.quorum_search.poll(now, &needs, &others)?))
    }

    /// The last bytes for its gateway connection, which it is about to close.
    pub fn hang_up(&mut self, now: Instant) -> BytesMut {
        let Some(gateway) = self.gateway.as_mut().filter(|gateway| gateway.is_open()) else {
            return BytesMut::new();
        };
        let sessions = match &mut self.role {
            Role::Actor(Actor::Worker(worker)) => vec![&mut worker.session],
            Role::Actor(Actor::Jobs(process)) => {
                process.hang_up(now, &mut gateway.out);
                return gateway.out.split();
            }
            Role::Consumer(consumer) => consumer.sessions().collect(),
            Role::Actor(_) | Role::Producer(_) | Role::Operator(_) => return BytesMut::new(),
        };
        // A simulated close overtakes no bytes, as if the socket stayed open for long enough.
        Consumer::hang_up(now, sessions, &mut gateway.out);
        gateway.out.split()
    }

    fn send_hang_up(&mut self, now: Instant) {
        let bytes = self.hang_up(now);
        self.steps.extend(self.gateway.as_ref().map(|gateway| Step::Send(gateway.number, bytes)));
    }

    fn replace_gateway(&mut self, now: Instant, next: Option<Connection>, ready: &ClientReady) {
        self.send_hang_up(now);
        let before = std::mem::replace(&mut self.gateway, next);
        self.steps.extend(before.map(|connection| Step::Closed(connection.number)));
        self.gateway_lost();
        self.opened(now, Via::Gateway, ready);
    }

    fn opened(&mut self, now: Instant, via: Via, ready: &ClientReady) {
        let mut out = BytesMut::new();
        if let Some(direct) = &mut self.direct {
            match via {
                Via::Gateway => {
                    direct.pool.set_gateway(Some(ready.node));
                    frame::encode(&WatchLeaders, 1, &mut out);
                }
                Via::Direct(node) => direct.pool.connected(now, node),
            }
        }
        match &mut self.role {
            Role::Producer(producer) => {
                if via == Via::Gateway {
                    producer.latency_reports = LatencyReports::new(now);
                }
                producer.opened(via, &ready.welcome, &mut out)
            }
            Role::Consumer(consumer) => consumer.opened(now, ready.features),
            Role::Operator(operator) => operator.send_next(&mut out),
            Role::Actor(actor) => actor.opened(now, ready, &mut out),
        }
        let purpose = match via {
            Via::Gateway => Purpose::Gateway,
            Via::Direct(node) => Purpose::Direct(node),
        };
        let connection = self.connection(purpose).expect("it has just been opened");
        connection.out.extend_from_slice(&out);
        if via == Via::Gateway {
            let server = connection.server.clone();
            self.reconnect.on_connected(now, ready.node, &server);
            self.quorum_search.on_connected(ready.welcome.availability.clone());
        }
    }

    fn frame(
        &mut self,
        now: Instant,
        purpose: Purpose,
        header: FrameHeader,
        body: Bytes,
    ) -> Result<(), Broken> {
        let frame = Frame::decode(header.kind, body).map_err(|_| Broken)?;
        match (&frame, purpose) {
            (Frame::Refused(_), _) => return Err(Broken),
            (Frame::GoAway(_), Purpose::Direct(node)) => {
                self.direct.iter_mut().for_each(|direct| direct.pool.going_away(node));
            }
            (Frame::GoAway(_), _) if self.reconnect.has_other_node() => return Err(Broken),
            (Frame::Availability(it), Purpose::Direct(_)) if !it.is_complete() => {
                return Err(Broken);
            }
            (Frame::Availability(it), Purpose::Gateway) => {
                self.quorum_search.on_availability(it.clone());
            }
            (Frame::Leaders(leaders), _) => self.update_leaders(leaders),
            _ => {}
        }
        match &mut self.role {
            Role::Producer(producer) => producer.frame(now, header.request, frame),
            Role::Consumer(consumer) => consumer.frame(now, header.request, frame),
            Role::Actor(actor) => actor.frame(now, header.request, frame),
            Role::Operator(operator) => {
                if let Some(gateway) = &mut self.gateway {
                    operator.frame(&frame, &mut gateway.out);
                }
            }
        }
        Ok(())
    }

    fn update_leaders(&mut self, leaders: &Leaders) {
        self.reconnect.update_nodes(&leaders.nodes);
        if let Some(direct) = &mut self.direct {
            direct.pool.update_addresses(&leaders.nodes);
        }
        if let Role::Producer(producer) = &mut self.role {
            producer.session.update_leaders(&leaders.shards);
            producer.session.set_policy(leaders.policy);
        }
    }

    /// Gives the operator one more request.
    pub fn instruct(&mut self, request: AdminRequest) {
        let gateway = self.gateway.as_mut().filter(|gateway| gateway.is_open());
        if let Role::Operator(operator) = &mut self.role
            && operator.add(request)
            && let Some(gateway) = gateway
        {
            operator.send_next(&mut gateway.out);
        }
    }

    /// The next action on its connections.
    pub fn next_step(&mut self, now: Instant) -> Option<Step> {
        self.steps
            .pop_front()
            .or_else(|| self.reconnect(now))
            .or_else(|| self.next_search_step(now))
            .or_else(|| self.next_direct_step(now))
    }

    /// The next attempt to connect to a gateway, if one is due.
    fn reconnect(&mut self, now: Instant) -> Option<Step> {
        self.retry_at = None;
        match self.reconnect.poll(now)? {
            reconnect::Step::Connect(attempt) => {
                return Some(Step::Connect(Purpose::Gateway, attempt));
            }
            reconnect::Step::Wait { until } => self.retry_at = Some(until),
            reconnect::Step::GiveUp(_) => {
                let start = now + RESTART_PAUSE;
                self.reconnect = Reconnect::new(start, self.config.clone());
                self.retry_at = Some(start);
            }
        }
        None
    }

    fn next_direct_step(&mut self, now: Instant) -> Option<Step> {
        let (Some(direct), Role::Producer(producer)) = (&mut self.direct, &mut self.role) else {
            return None;
        };
        let session = &mut producer.session;
        let mut wanted_leaders = BTreeSet::new();
        session.take_wanted_leaders(&mut wanted_leaders);
        wanted_leaders.into_iter().for_each(|node| direct.pool.want(now, node));
        loop {
            match direct.pool.poll(now, |node| session.is_drained(Via::Direct(node)))? {
                direct_pool::Action::Connect(node, attempt) => {
                    return Some(Step::Connect(Purpose::Direct(node), attempt));
                }
                direct_pool::Action::Drain(node) => session.drain(Via::Direct(node)),
                direct_pool::Action::Close(node) => {
                    session.disconnected(Via::Direct(node));
                    if let Some(connection) = direct.open.remove(&node) {
                        return Some(Step::Closed(connection.number));
                    }
                }
            }
        }
    }

    /// Returns what to send now, by connection.
    pub fn pump(&mut self, now: Instant) -> Vec<(u64, BytesMut)> {
        // Deadlines expire without a connection too.
        let mut discarded = BytesMut::new();
        let is_open = self.is_open();
        let gateway = self.gateway.as_mut().filter(|_| is_open);
        let out = gateway.map_or(&mut discarded, |gateway| &mut gateway.out);
        match &mut self.role {
            Role::Producer(producer) => {
                producer.pump(now, is_open, out);
                producer.latency_reports.pump(now, [&mut producer.session].into_iter(), out);
                for (node, connection) in self.direct.iter_mut().flat_map(|direct| &mut direct.open)
                {
                    producer.session.pump(now, Via::Direct(*node), &mut connection.out);
                }
            }
            Role::Consumer(consumer) if is_open => consumer.pump(now, out),
            Role::Actor(actor) => actor.pump(now, is_open, out),
            Role::Consumer(_) | Role::Operator(_) => {}
        }
        self.poll_keepalive(now);
        let direct = self.direct.iter_mut().flat_map(|direct| direct.open.values_mut());
        let connections =
            self.gateway.iter_mut().chain(&mut self.failover).chain(&mut self.search).chain(direct);
        let connections = connections.filter(|connection| !connection.out.is_empty());
        connections.map(|connection| (connection.number, connection.out.split())).collect()
    }

    /// Finds connections whose nodes do not respond.
    fn poll_keepalive(&mut self, now: Instant) {
        let timeouts = self.reconnect.gateway_timeouts(now);
        if let Some(gateway) = &mut self.gateway {
            let step = match gateway.poll_keepalive(now, timeouts) {
                Some(Action::Close) => Some(Step::GiveUp(gateway.number)),
                Some(Action::FailOver) => {
                    let attempt = self.reconnect.fail_over(now);
                    attempt.map(|attempt| Step::Connect(Purpose::Failover, attempt))
                }
                Some(Action::SendPing) | None => None,
            };
            if matches!(step, Some(Step::GiveUp(_))) {
                self.send_hang_up(now);
            }
            self.steps.extend(step);
        }
        let timeouts = self.reconnect.direct_timeouts(now);
        for connection in self.direct.iter_mut().flat_map(|direct| direct.open.values_mut()) {
            if matches!(
                connection.poll_keepalive(now, timeouts),
                Some(Action::FailOver | Action::Close)
            ) {
                self.reconnect.on_direct_timeout(now);
                self.steps.push_back(Step::GiveUp(connection.number));
            }
        }
    }

    /// When [`Client::pump`] is due again without any input.
    pub fn next_wake(&self, now: Instant) -> Option<Instant> {
        let role = match &self.role {
            Role::Producer(producer) => producer.next_wake(now),
            Role::Consumer(consumer) if self.is_open() => consumer.next_wake(),
            Role::Actor(actor) => actor.next_wake(now, self.is_open()),
            Role::Consumer(_) | Role::Operator(_) => None,
        };
        let pool = self.direct.as_ref().and_then(|direct| direct.pool.next_wake());
        let timeouts = self.reconnect.gateway_timeouts(now);
        let gateway =
            self.gateway.as_ref().and_then(|gateway| gateway.next_keepalive(now, timeouts));
        let timeouts = self.reconnect.direct_timeouts(now);
        let direct = self.direct.iter().flat_map(|direct| direct.open.values());
        let direct = direct.filter_map(|connection| connection.next_keepalive(now, timeouts));
        direct
            .chain(
                [role, pool, gateway, self.retry_at, self.quorum_search.next_wake()]
                    .into_iter()
                    .flatten(),
            )
            .min()
    }
}
