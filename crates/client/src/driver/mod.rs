//! The driver: the background task behind a [`crate::SwarmMq`]. It owns the gateway connection, the
//! direct connections to leaders, and all sessions.
//!
//! This file connects, dispatches frames, keeps time, and shuts down; `quorum` admits connections.
//! Both work on `state`. Each module below that owns one kind of session and the program's pending
//! calls for it. `swarmmq_session` decides about connections, retries, reclaims and filtering.

mod addresses;
mod background_attempt;
mod backlogs;
mod consumers;
mod direct;
mod followed_leases;
mod gateway_selection;
mod keyring;
mod other_cluster;
mod producers;
mod quorum;
mod requests;
mod state;
mod tags;
mod trouble;

use std::{pin::pin, time::Duration};

use bytes::{Bytes, BytesMut};
use swarmmq_admin::frame::Frame;
use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::{self, FrameError, FrameHeader, FrameKind, Leaders, WatchLeaders},
    handshake::ClientReady,
    id::{NodeId, ShardId},
};
use swarmmq_session::{
    keepalive::Action,
    latency_reports::LatencyReports,
    producer_connections::Via,
    quorum_search::QuorumSearch,
    reconnect::{Attempt, ConnectFailure, GiveUp, Step},
};
use tokio::sync::oneshot;

use self::{
    background_attempt::ConnectResult,
    direct::DirectEvent,
    other_cluster::FailedServers,
    state::{Closing, Gateway},
    tags::Owner,
};
use crate::{
    ConnectionState, Error,
    clock::{self, after},
    commands::{Command, respond},
    connection::{ConnectError, Connection},
};

pub(crate) use self::state::Driver;

/// Largest number of commands taken before the sessions write their output.
const COMMANDS_PER_ITERATION: usize = 8192;
/// Longest sleep without a pending timer.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// How serving a connection ended.
enum Served {
    /// The connection broke.
    Broken,
    /// This connection replaces the gateway connection.
    Moved(Box<Gateway>),
    /// The program closed the client.
    Done,
}

impl Driver {
    /// Starts its task. An `async fn` that did so would be compiled, with all of the driver, in
    /// every crate that connects.
    pub(crate) fn spawn(self) {
        tokio::spawn(self.run());
    }

    /// Runs until the program closes the client or drops every handle.
    async fn run(mut self) {
        self.connect_and_serve().await;
        self.end();
    }

    async fn connect_and_serve(&mut self) {
        while let Some(step) = self.reconnect.poll(self.clock.now()) {
            match step {
                Step::Connect(attempt) => {
                    if !self.connect(attempt).await {
                        return;
                    }
                }
                Step::Wait { until } => {
                    let pause = tokio::time::sleep_until(self.clock.at(until));
                    if self.detached(pause).await.is_none() {
                        return;
                    }
                }
                Step::GiveUp(reason) => self.report_failure(reason),
            }
        }
    }

    /// Makes one attempt, and serves the connection. False: the program is done.
    async fn connect(&mut self, attempt: Attempt) -> bool {
        let server = attempt.server.clone();
        let connecting = Connection::open(attempt, self.access.clone(), self.clock);
        let Some(connected) = self.detached(connecting).await else { return false };
        if let Err(ConnectError(ConnectFailure::Refused { error, code: Some(Code::Quota) })) =
            &connected
        {
            self.explain_deadlines(Some(format!("the last connection was {error}")));
        }
        match connected.and_then(|gateway| self.admit(gateway)) {
            Ok(gateway) => self.serve_gateways(gateway).await,
            Err(ConnectError(failure)) => {
                let failure = self.failed_servers.classify(server, failure, &self.options.servers);
                self.trouble.failed(&failure);
                self.reconnect.on_failed(self.clock.now(), failure);
                if let Some(error) = self.reconnect.rejection().cloned() {
                    self.consumers.rejected();
                    self.states.set(ConnectionState::Rejected { error });
                    self.fail_in_wrong_cluster();
                }
                true
            }
        }
    }

    /// Serves a gateway connection, and those that replace it, until one breaks. False: the program
    /// is done.
    async fn serve_gateways(&mut self, gateway: Gateway) -> bool {
        let mut next = Some(Box::new(gateway));
        while let Some(gateway) = next.take() {
            let (mut connection, ready) = *gateway;
            self.connected(&connection, &ready);
            let served = self.serve(&mut connection).await;
            self.hang_up(connection);
            self.failover.cancel();
            self.quorum_attempt.cancel();
            self.quorum_search = QuorumSearch::default();
            self.gateway_selection.disconnected();
            next = match served {
                Served::Done => return false,
                Served::Broken => None,
                Served::Moved(gateway) => Some(gateway),
            };
            self.disconnected();
        }
        self.reconnect.on_disconnected(self.clock.now());
        self.states.set(ConnectionState::Disconnected);
        self.report_connected()
    }

    /// Gives a gateway connection up, so that its node does not take that for a death.
    fn hang_up(&mut self, mut connection: Connection) {
        let open_until = self.consumers.hang_up(&mut connection.out);
        // Often the connection is broken, which is why it ends.
        if connection.write().is_ok()
            && let Some(until) = open_until
        {
            tokio::spawn(connection.linger(self.clock.at(until)));
        }
    }

    /// Reports why there is no first connection.
    fn report_failure(&mut self, reason: GiveUp<Error>) {
        let error = match reason {
            GiveUp::Refused(error) => error,
            GiveUp::Full { cause } => {
                Error::Failed { code: Code::TooManyConnections, message: cause }
            }
            GiveUp::Unreachable { cause } => {
                Error::Unreachable { servers: self.options.servers.join(","), last: cause }
            }
        };
        if let Some(first) = self.first.take() {
            respond(first, Err(error));
        }
    }

    /// Starts or resumes sessions.
    fn connected(&mut self, connection: &Connection, ready: &ClientReady) {
        self.cluster = Some(ready.cluster);
        self.failed_servers = FailedServers::default();
        self.reconnect.on_connected(self.clock.now(), ready.node, connection.server());
        let welcome = &ready.welcome;
        if self.first.is_some() {
            let until = after(quorum::FIRST_SEARCH_TIME_MAX.min(self.options.connect_timeout));
            self.unreported.get_or_insert((until, ready.cluster));
        }
        self.set_outage(connection.server(), &welcome.availability);
        self.quorum_search.on_connected(welcome.availability.clone());
        let window = (welcome.publish_window_messages, welcome.publish_window_bytes);
        self.direct.set_gateway(Some(ready.node));
        self.gateway_selection.connected(ready.node);
        self.producers.latency_reports = LatencyReports::new(self.clock.now());
        self.producers.welcomed(welcome.server_time);
        self.producers.connected(Via::Gateway, window);
        self.consumers.connected(ready.features);
        self.keyring.connected();
    }

    fn disconnected(&mut self) {
        self.direct.set_gateway(None);
        self.producers.disconnected(Via::Gateway);
        self.consumers.disconnected();
        self.requests.disconnected();
    }

    /// Runs `wait` without a gateway connection, while commands are taken and deadlines expire.
    /// `None`: the program is done.
    async fn detached<T>(&mut self, wait: impl Future<Output = T>) -> Option<T> {
        let mut wait = pin!(wait);
        let mut discarded = BytesMut::new();
        loop {
            self.requests.expire(self.clock.now());
            self.pump_producers(&mut discarded);
            self.notify_consumers();
            self.consumers.report_new_leases();
            if self.closed(false) {
                return None;
            }
            let wake = self.next_wake();
            tokio::select! {
                biased;
                done = &mut wait => return Some(done),
                event = self.direct.next_event() => self.on_direct_event(event),
                command = self.inbox.recv(), if !self.abandoned => self.take_commands(command),
                check = self.keyring.checked() => self.on_keyring_check(check),
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    /// Serves one connection until it breaks or the program is done.
    async fn serve(&mut self, connection: &mut Connection) -> Served {
        if self.options.direct {
            frame::encode(&WatchLeaders, tags::REQUESTS << 48, &mut connection.out);
        }
        loop {
            let timeouts = self.reconnect.gateway_timeouts(self.clock.now());
            match connection.poll_keepalive(timeouts, tags::REQUESTS << 48) {
                Some(Action::Close) => return Served::Broken,
                Some(Action::FailOver) => self.start_failover(),
                Some(Action::SendPing) | None => {}
            }
            if let Some(gateway) = self.better_gateway(connection) {
                return Served::Moved(gateway);
            }
            let before = connection.out.len();
            self.keyring.pump(&mut connection.out);
            self.pump_producers(&mut connection.out);
            self.requests.pump(self.clock.now(), &mut connection.out);
            let sends = self.pump_consumers(&mut connection.out);
            self.notify_consumers();
            self.search_quorum();
            if !self.holds_first_connection() && !self.report_connected() {
                return Served::Done;
            }
            if connection.out.len() > before {
                connection.record_send();
            }
            if connection.write().is_err() {
                return Served::Broken;
            }
            sends.then(|| self.consumers.report_new_leases());
            // A node that does not read must not keep the program from ending.
            let is_flushed = !connection.has_output() && !self.direct.has_output();
            if self.closed(true) && (self.is_late() || is_flushed) {
                return Served::Done;
            }
            let wake = self.next_wake().min(connection.next_keepalive(timeouts));
            tokio::select! {
                biased;
                ready = connection.ready() => {
                    if ready.is_err() || !self.receive(connection) {
                        return Served::Broken;
                    }
                    self.on_gateway_input(connection);
                    self.poll_direct();
                    self.take_waiting_commands();
                }
                result = self.failover.result() => {
                    if let Some(gateway) = self.on_failover_result(result) {
                        return Served::Moved(gateway);
                    }
                }
                Some(visited) = self.visits.join_next() => {
                    visited.into_iter().for_each(|result| self.on_visited(result));
                }
                result = self.quorum_attempt.result() => {
                    if let Some(gateway) = self.on_search_result(result) {
                        return Served::Moved(gateway);
                    }
                }
                result = self.gateway_selection.connect_result() => {
                    let result = result.and_then(|gateway| self.admit(gateway)).and_then(with_quorum);
                    self.gateway_selection.keep(self.clock.now(), result);
                }
                event = self.direct.next_event() => self.on_direct_event(event),
                command = self.inbox.recv(), if !self.abandoned => self.take_commands(command),
                check = self.keyring.checked() => self.on_keyring_check(check),
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    /// Returns a better gateway connection for the consumers, if one is ready and the move disturbs
    /// nothing: no response is pending.
    fn better_gateway(&mut self, gateway: &Connection) -> Option<Box<Gateway>> {
        if !self.options.direct || self.closing.is_some() {
            return None;
        }
        self.gateway_selection.steer(
            self.clock,
            self.consumers.shards(),
            &self.reconnect,
            &self.access,
        );
        let now = self.clock.now();
        self.gateway_selection.consider_pause(now, || self.consumers.has_requests());
        let can_move = self.gateway_selection.is_waiting()
            && self.consumers.can_move(self.gateway_selection.pause(now).is_some())
            && self.requests.is_idle()
            && self.producers.is_drained(Via::Gateway)
            && !gateway.has_output();
        can_move.then(|| self.gateway_selection.take(self.clock.now())).flatten()
    }

    /// Writes the consumers' output. False: they pause before a move, and no job may start, because
    /// the report that it has begun would not leave.
    fn pump_consumers(&mut self, out: &mut BytesMut) -> bool {
        let sends = self.gateway_selection.pause(self.clock.now()).is_none();
        if sends {
            self.consumers.pump(out);
        }
        sends
    }

    /// Hands messages to the program, and checks the keyring file when that is due.
    fn notify_consumers(&mut self) {
        self.consumers.notify(&mut self.tags);
        self.keyring.tick();
        // Until the first connection, the program waits with a deadline.
        if self.first.is_none() {
            let text =
                self.trouble.report(self.clock.now(), &self.states, || self.consumers.obstacle());
            text.inspect(|text| (self.options.on_trouble)(text));
        }
    }

    /// Writes the producers' output to the gateway connection and to leaders. What a direct
    /// connection cannot carry goes via the gateway at once.
    fn pump_producers(&mut self, gateway: &mut BytesMut) {
        loop {
            self.producers.pump(&mut self.tags, gateway, self.direct.connections());
            self.backlogs.refused(self.clock.now(), self.producers.take_full(), &mut self.requests);
            self.backlogs.report(self.clock.now(), clock::wall());
            let next = self.gateway_selection.target;
            let can_reroute =
                self.direct.steer(self.clock, &self.access, &mut self.producers, next);
            let over = self.direct.write(self.reconnect.direct_timeouts(self.clock.now()));
            if over.is_empty() && !can_reroute {
                return;
            }
            let now = self.clock.now();
            for (node, is_unresponsive) in over {
                if is_unresponsive {
                    self.reconnect.on_direct_timeout(now);
                }
                self.direct.disconnected(now, node, &mut self.producers);
            }
        }
    }

    /// Handles an event on a direct connection.
    fn on_direct_event(&mut self, event: DirectEvent) {
        let now = self.clock.now();
        match event {
            DirectEvent::Attempted(attempt) => {
                let (node, result) = *attempt;
                self.direct.on_attempt(
                    now,
                    (node, result.and_then(with_quorum)),
                    self.cluster,
                    &mut self.producers,
                )
            }
            DirectEvent::Ready => self.poll_direct(),
        }
        self.take_waiting_commands();
    }

    /// Handles all pending events on direct connections. The gateway connection may never pause,
    /// and they must not wait for that.
    fn poll_direct(&mut self) {
        while let Some((node, result)) = self.direct.finished_attempt() {
            let attempt = (node, result.and_then(with_quorum));
            self.direct.on_attempt(self.clock.now(), attempt, self.cluster, &mut self.producers);
        }
        self.direct.nodes().into_iter().for_each(|node| self.receive_direct(node));
    }

    fn receive_direct(&mut self, node: NodeId) {
        let (frames, is_open) = self.direct.read_frames(node);
        let understood =
            frames.into_iter().all(|(header, body)| self.direct_frame(node, header, body));
        if !(is_open && understood) {
            self.direct.disconnected(self.clock.now(), node, &mut self.producers);
        }
    }

    /// Handles a frame of a direct connection, mostly responses for producers. False: the
    /// connection is over.
    fn direct_frame(&mut self, node: NodeId, header: FrameHeader, body: Bytes) -> bool {
        let Ok(frame) = Frame::decode(header.kind, body) else { return false };
        let owner = self.tags.owner(header.request >> 48);
        match (frame, owner) {
            (Frame::Published(published), Some(Owner::Producer(number))) => {
                self.producers.published(number, header.request, &published);
            }
            (Frame::Response(response), Some(Owner::Producer(number))) => {
                self.producers.responded(number, header.request, &response);
            }
            // Belongs to a session that has ended.
            (Frame::Published(_) | Frame::Response(_) | Frame::Pong(_), _) => {}
            // Messages that wait there for a majority go via the gateway instead.
            (Frame::Availability(availability), _) => return availability.is_complete(),
            (Frame::GoAway(_), _) => self.direct.going_away(node),
            (Frame::Ping(_), _) => self.direct.pong(node, header.request),
            _ => return false,
        }
        true
    }

    /// Returns whether the frame was valid.
    fn on_leaders(&mut self, mut leaders: Leaders, extensions: &[u8]) -> bool {
        leaders.read_extensions(extensions).map(|()| self.update_leaders(&leaders)).is_ok()
    }

    /// Takes over the current leaders of the shards and their addresses.
    fn update_leaders(&mut self, leaders: &Leaders) {
        self.access.update_ips(leaders);
        self.direct.update_leaders(leaders);
        self.gateway_selection.update_leaders(leaders, self.options.zone.as_ref());
        self.producers.update_leaders(&leaders.shards, leaders.policy);
        self.reconnect.update_nodes(&leaders.nodes);
    }

    /// Tries another node because the gateway does not respond.
    fn start_failover(&mut self) {
        if !self.must_stay()
            && let Some(attempt) = self.reconnect.fail_over(self.clock.now())
        {
            self.failover.start(attempt, &self.access, self.clock);
        }
    }

    /// Whether the client waits only for responses that no other node can give. It then keeps a
    /// slow gateway until that counts as dead.
    fn must_stay(&self) -> bool {
        self.requests.are_bound()
            && self.consumers.is_idle()
            && self.producers.busy_shards().next().is_none()
    }

    /// Handles input from the gateway connection, which may end a failover.
    fn on_gateway_input(&mut self, gateway: &Connection) {
        if !gateway.is_ping_pending() && self.reconnect.on_gateway_response(self.clock.now()) {
            self.failover.cancel();
        }
    }

    /// Returns the new connection if it replaces the gateway connection.
    fn on_failover_result(&mut self, result: ConnectResult) -> Option<Box<Gateway>> {
        let gateway = result.and_then(|gateway| self.admit(gateway)).ok();
        let node = gateway.as_ref().map(|(_, ready)| ready.node);
        let is_replaced = self.reconnect.on_failover_result(self.clock.now(), node);
        gateway.filter(|_| is_replaced).map(Box::new)
    }

    fn next_wake(&self) -> tokio::time::Instant {
        let wakes = [
            self.producers.next_wake(),
            self.gateway_selection.pause(self.clock.now()).or_else(|| self.consumers.next_wake()),
            self.trouble.next_check(),
            self.requests.next_wake(),
            self.direct.next_step(),
            self.gateway_selection.next_wake(),
            self.quorum_search.next_wake(),
        ];
        let next = wakes.into_iter().flatten().min().map(|at| self.clock.at(at));
        let direct = self.direct.next_wake(self.reconnect.direct_timeouts(self.clock.now()));
        let others = [direct, self.keyring.next_wake(), self.unreported.map(|(until, _)| until)];
        let next = others.into_iter().chain([next]).flatten().min();
        let next = next.unwrap_or_else(|| tokio::time::Instant::now() + SLEEP_MAX);
        self.closing.as_ref().map_or(next, |closing| next.min(closing.until))
    }

    /// Takes a command and all that are queued behind it, so that their output is sent together.
    fn take_commands(&mut self, first: Option<Command>) {
        match first {
            Some(command) => {
                self.command(command);
                self.take_waiting_commands();
            }
            None => {
                self.abandoned = true;
                self.begin_close(None);
            }
        }
    }

    fn take_waiting_commands(&mut self) {
        for _ in 0..COMMANDS_PER_ITERATION {
            let Ok(command) = self.inbox.try_recv() else { break };
            self.command(command);
        }
    }

    fn command(&mut self, command: Command) {
        let command = match (command, self.wrong_cluster()) {
            (Command::Submit { replies, .. }, Some(error)) => return replies.refuse(error),
            (Command::OpenConsumer(new), Some(error)) => return respond(new.joined, Err(error)),
            (Command::Request(request, _), Some(error)) => return request.fail(error),
            (command, _) => command,
        };
        match command {
            Command::OpenProducer { number, options, named } => {
                self.producers.open(&mut self.tags, number, options, named);
            }
            Command::Submit { producer, address, replies } => {
                self.producers.submit(producer, address, replies)
            }
            Command::CloseProducer { number, done } => self.producers.close(number, done),
            Command::OpenConsumer(subscription) => {
                self.consumers.open(&mut self.tags, *subscription)
            }
            Command::Matched { number, addresses, spare, reply } => {
                let admission = self.consumers.add(&mut self.tags, number, addresses, spare);
                // The consumer may have ended.
                let _dropped = reply.send(admission).is_err();
            }
            Command::Settle { consumer, replies } => self.consumers.settle(consumer, replies),
            // The next loop iteration fills the free space of the outbox.
            Command::Taken => {}
            Command::Wait(number) => self.consumers.wait(number),
            Command::JobSlots { number, slots } => self.consumers.set_job_slots(number, slots),
            Command::AllowRuns(number) => self.consumers.allow_runs(number),
            Command::Heartbeat => self.consumers.heartbeat(),
            Command::FollowLease { number, handout, follower } => {
                self.consumers.follow_lease(number, handout, follower)
            }
            Command::RequestStart { number, handout } => {
                self.consumers.request_start(number, handout)
            }
            Command::CloseConsumer { number, done } => self.consumers.close(number, done),
            Command::Request(request, until) => self.requests.submit(request, self.clock.of(until)),
            Command::ReloadKeyring(reply) => self.keyring.reload(reply),
            Command::UseKeyring(keyring, reply) => self.use_keyring(keyring, reply),
            Command::KeyringState(reply) => respond(reply, self.keyring_state()),
            #[cfg(feature = "schedule")]
            Command::Time(reply) => respond(reply, self.producers.clock.wall()),
            Command::Close { done } => self.begin_close(Some(done)),
        }
    }

    /// Reads frames and dispatches them. False: the connection is over.
    fn receive(&mut self, connection: &mut Connection) -> bool {
        let open = matches!(connection.read(), Ok(true));
        loop {
            match connection.next_frame() {
                Ok(Some((header, body))) => {
                    if !self.frame(header, body, connection) {
                        return false;
                    }
                }
                Ok(None) => break,
                Err(_) => return false,
            }
        }
        open
    }

    fn frame(&mut self, header: FrameHeader, body: Bytes, connection: &mut Connection) -> bool {
        let frame = match Frame::decode(header.kind, body) {
            Ok(frame) => frame,
            Err(error) => {
                self.requests.unreadable(header.request, &FrameError::Body(header.kind, error));
                return false;
            }
        };
        let (request, tag) = (header.request, header.request >> 48);
        let owner = self.tags.owner(tag);
        match frame {
            Frame::Deliver(deliver) => {
                if let Some(Owner::Consumer(number)) = self.tags.owner(deliver.subscription.into())
                {
                    self.consumers.delivered(number, deliver);
                }
            }
            Frame::LeaseLost(lost) => {
                if let Some(Owner::Consumer(number)) = self.tags.owner(lost.subscription.into()) {
                    self.consumers.lease_lost(number, &lost);
                }
            }
            Frame::SubscriptionEnded(ended) => {
                if let Some(Owner::Consumer(number)) = self.tags.owner(ended.subscription.into()) {
                    self.consumers.ended(number, &ended);
                }
            }
            Frame::Published(published) => {
                if let Some(Owner::Producer(number)) = owner {
                    self.producers.published(number, request, &published);
                }
            }
            Frame::Subscribed(subscribed) => {
                if let Some(Owner::Consumer(number)) = owner {
                    self.consumers.subscribed(number, request, &subscribed);
                }
            }
            Frame::Settled(settled) => {
                if let Some(Owner::Consumer(number)) = owner {
                    self.consumers.settled(number, request, &settled);
                }
            }
            Frame::Response(response) => self.responded(request, &response),
            Frame::Resolved(mut resolved) => {
                resolved.read_extensions(connection.extensions());
                match (tag, owner) {
                    (_, Some(Owner::Producer(number))) => {
                        self.producers.moved(number, request, resolved)
                    }
                    (tags::ORDERS, _) => self.producers.resolved(request, resolved),
                    _ => self.requests.resolved(request, resolved),
                }
            }
            Frame::AdminReply(reply) => self.requests.admin(request, reply.0),
            Frame::Keys(frame) => self.on_keys(frame),
            Frame::Peeked(peeked) => self.requests.peeked(self.clock.now(), request, peeked),
            Frame::Pulled(mut pulled) => {
                pulled.read_extensions(connection.extensions());
                self.requests.pulled(self.clock.now(), request, pulled);
            }
            Frame::Ping(_) => frame::encode(&frame::Pong, request, &mut connection.out),
            // The node is stopping. Unanswered requests are repeated at another node, or here when
            // it is back.
            Frame::GoAway(_) => return !self.reconnect.has_other_node(),
            Frame::Availability(news) => self.on_availability(connection.server(), news),
            Frame::Leaders(leaders) => return self.on_leaders(leaders, connection.extensions()),
            Frame::Refused(refused) => {
                self.on_refused(request, refused);
                return false;
            }
            _ => return header.kind == FrameKind::Pong,
        }
        true
    }

    fn responded(&mut self, request: u64, response: &frame::Response) {
        let tag = request >> 48;
        match self.tags.owner(tag) {
            Some(Owner::Producer(number)) => self.producers.responded(number, request, response),
            Some(Owner::Consumer(number)) => self.consumers.responded(number, request, response),
            None if tag == tags::ORDERS => self.producers.unresolved(request, response),
            None => self.requests.responded(self.clock.now(), request, response),
        }
    }

    fn on_keys(&mut self, frame: frame::Keys) {
        if let Some(keys) = self.keyring.on_keys(frame) {
            self.take_keys(&keys);
        }
    }

    /// Handles the reason for which the gateway closes the connection.
    fn on_refused(&mut self, request: u64, refused: frame::Refused) {
        // With a new key the next connection can reclaim the leases.
        if refused.code == Code::Unauthenticated.number()
            && !self.keyring.is_newer_than_connection()
        {
            self.consumers.rejected();
        }
        // The node could not read this request, and would not read a repetition either.
        if request != 0 {
            let frame::Refused { code, message } = refused;
            self.responded(request, &frame::Response { outcome: Outcome::Failed, code, message });
        }
    }

    fn begin_close(&mut self, done: Option<oneshot::Sender<()>>) {
        self.producers.close_all();
        self.consumers.close_all();
        self.gateway_selection.disconnected();
        let until = after(self.options.close_timeout);
        self.closing.get_or_insert_with(|| Closing { until, done: Vec::new() }).done.extend(done);
    }

    /// Whether closing was requested and is complete, or has taken too long.
    fn closed(&self, connected: bool) -> bool {
        let idle = self.producers.is_idle() && self.consumers.is_idle();
        let nothing_to_send = !connected && self.producers.is_quiet() && self.consumers.is_quiet();
        self.closing.is_some() && (idle || nothing_to_send || self.is_late())
    }

    fn is_late(&self) -> bool {
        self.closing.as_ref().is_some_and(|closing| closing.until <= tokio::time::Instant::now())
    }

    /// Ends all pending calls with what is certain about them.
    fn end(&mut self) {
        self.inbox.close();
        while let Ok(command) = self.inbox.try_recv() {
            match command {
                Command::Submit { replies, .. } => replies.refuse(Error::Closed),
                Command::OpenConsumer(subscription) => {
                    respond(subscription.joined, Err(Error::Closed))
                }
                Command::Settle { replies, .. } => replies.refuse(Error::Closed),
                Command::Request(request, _) => request.fail(Error::Closed),
                Command::ReloadKeyring(reply) | Command::UseKeyring(_, reply) => {
                    respond(reply, Err(Error::Closed));
                }
                // These callers learn of the end from the dropped reply.
                Command::OpenProducer { .. }
                | Command::CloseProducer { .. }
                | Command::Matched { .. }
                | Command::Taken
                | Command::Wait(_)
                | Command::JobSlots { .. }
                | Command::AllowRuns(_)
                | Command::Heartbeat
                | Command::FollowLease { .. }
                | Command::RequestStart { .. }
                | Command::KeyringState(_)
                | Command::CloseConsumer { .. }
                | Command::Close { .. } => {}
                #[cfg(feature = "schedule")]
                Command::Time(_) => {}
            }
        }
        self.producers.end();
        self.backlogs.refused(self.clock.now(), self.producers.take_full(), &mut self.requests);
        self.backlogs.end();
        self.consumers.end();
        self.requests.end();
        self.keyring.end();
        self.states.set(ConnectionState::Closed);
        for done in self.closing.take().into_iter().flat_map(|closing| closing.done) {
            // The program may have stopped waiting.
            let _dropped = done.send(()).is_err();
        }
    }
}

/// Rejects a connection that was opened only to be faster, if its node has no majority.
fn with_quorum(gateway: Gateway) -> ConnectResult {
    let availability = &gateway.1.welcome.availability;
    if !availability.serves(ShardId::CLUSTER) {
        return Err(ConnectError::transient(availability.reason.clone()));
    }
    Ok(gateway)
}
