//! Client connections: authentication, and passing each frame to the module that handles it.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use swarmmq_admin::frame::Frame;
use swarmmq_admin::{frame::Admin, job, request::AdminRequest};
use swarmmq_protocol::{
    codec::DecodeError,
    error::{Code, Outcome as MessageOutcome},
    extension::Features,
    frame::{
        self, Availability, Body, CloseLane, FrameError, FrameHeader, FrameKind, GoAway, OpenLane,
        Pong, Publish, Refused, Response as Reply, Skip,
    },
    handshake::{self, ChannelBinding, Endpoint, HandshakeError, ServerHandshake},
    id::{Address, ShardId},
    key_pair::PublicKey,
    limits::{PLAINTEXT_BYTES_DEFAULT, sealed_bytes_max},
    principal::{PrincipalName, Source},
};

use swarmmq_queues::{
    bug::{Bug, Bugs},
    event::Event,
    outcome::Outcome,
    producers::Opening,
};
use swarmmq_replica::shard::{Response, delivery::SubscriberId};

use super::{
    Clients,
    quotas::{REQUESTS_PER_SECOND, Sessions},
    subscriptions::{Closure, Leaving},
};
use crate::{
    budget::{Account, Budget, Reservation},
    context::Context,
    messages::{
        action::{Action, Client, Identity, OperationRequest},
        audit::{Audited, Seen},
        io::ConnectionId,
        purpose::Purpose,
        request::ShardRequest,
    },
    rights::Denied,
};

/// Limit for the open operations of one connection, and separately for its peeks.
pub(super) const OPEN_REQUESTS_MAX: usize = 256;

/// Message that replaces the exact error after too many wrong keys from one source address.
const THROTTLED: &str =
    "the key is wrong, and too many such attempts came from this address: use the right keyring";

/// What a request holds for each byte of its frame: decoded, on its way to a leader, and there.
const REQUEST_COPIES: u64 = 8;

const TOO_MANY_REQUESTS: &str = "the open requests of this principal take its share of the node's memory for that\nnext: wait for responses, or raise `limits.memory_mib`";

const STOPPING: &str = "the node is stopping";

#[derive(Debug)]
enum ConnectionState {
    Handshake(Box<ServerHandshake>),
    Ready,
    Refused,
}

/// Publishes without a response yet.
#[derive(Debug, Default)]
pub(crate) struct Publishing {
    pub(crate) messages: u32,
    pub(crate) bytes: u64,
}

/// A request without a response, and the memory that it may hold.
#[derive(Debug)]
pub(crate) struct Request {
    pub(super) connection: ConnectionId,
    pub(super) number: u64,
    pub(super) reserved: Reservation,
}

/// State of one client connection.
#[derive(Debug)]
pub(crate) struct Connection {
    stage: ConnectionState,
    /// Source address of the client.
    pub(crate) source: Source,
    /// Whether it counts as a client in
    /// [`ConnectionSlots`](crate::clients::connection_slots::ConnectionSlots). False until it is
    /// accepted, and for connections that only administrate.
    pub(crate) takes_slot: bool,
    /// Largest sealed message that the client can receive, in bytes.
    message_bytes_max: u32,
    pub(super) knows_key_scheme_2: bool,
    /// The client has announced [`Features::KEY_RUNS`].
    pub(super) knows_key_runs: bool,
    /// Principal named by the certificate that the client has shown. It has also proven to have the
    /// key.
    certificate: Option<String>,
    /// The key that the client has proven.
    pub(crate) key: Option<PublicKey>,
    /// The client has said that it sends no messages.
    pub(crate) only_administrates: bool,
    /// Identity, once authenticated.
    pub(crate) identity: Option<Identity>,
    /// That of its principal.
    pub(crate) account: Account,
    pub(crate) out: BytesMut,
    pub(crate) closing: bool,
    /// The client, or its task, that has opened it.
    pub(super) task: handshake::TaskId,
    /// The client's own end, as it has named it. `None`: a client of release 0.2, whose workers
    /// expect that any close ends their leases.
    endpoint: Option<Endpoint>,
    pub(crate) publishing: Publishing,
    /// Requests in progress that need more than one step.
    pub(crate) operations: usize,
    /// Numbers of the pulls in progress, by request.
    pub(crate) pulls: BTreeMap<u64, u64>,
    /// Peeks in progress.
    pub(crate) peeks: usize,
    pub(crate) subscriptions: BTreeMap<u32, SubscriberId>,
    /// Producer sessions opened here, if a quota counts them.
    pub(crate) sessions: Sessions,
}

impl Connection {
    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.stage, ConnectionState::Ready)
    }

    /// What its end says about the client.
    ///
    /// * `peer`: the other end, if that has closed it.
    fn closure(&self, peer: Option<Endpoint>, bugs: Bugs) -> Closure {
        let is_proven = !self.closing && peer.is_some() && peer == self.endpoint;
        Closure {
            counts_as_death: is_proven
                || self.endpoint.is_none()
                || bugs.has(Bug::TakeSilenceForDeath),
            may_be_crash: !self.closing,
        }
    }

    /// Whether the client can take every message that `frame` may bring. `Err`: why not.
    fn can_receive(&self, cx: &Context, frame: &Frame) -> Result<(), String> {
        let address = match frame {
            Frame::Subscribe(frame) => &frame.address,
            Frame::Pull(frame) => &frame.address,
            Frame::Peek(frame) => &frame.address,
            _ => return Ok(()),
        };
        let entry = cx.shards.catalog().addresses.get(&address.base());
        let limit =
            entry.map_or(PLAINTEXT_BYTES_DEFAULT, |it| it.settings.message_bytes_max as usize);
        self.can_take(address, sealed_bytes_max(limit))
    }

    /// Whether the client can take a sealed message of this length. `Err`: why not.
    pub(super) fn can_take(&self, address: &Address, bytes: usize) -> Result<(), String> {
        if self.message_bytes_max as usize >= bytes {
            return Ok(());
        }
        Err(format!(
            "{address} can hold messages of {bytes} bytes, and this client takes at most \
             {}\nnext: upgrade the client",
            self.message_bytes_max
        ))
    }
}

impl Clients {
    /// The TLS handshake is complete, with a `certificate` for this principal.
    pub(crate) fn secured(
        &mut self,
        connection: ConnectionId,
        binding: ChannelBinding,
        certificate: Option<String>,
    ) {
        if let Some(state) = self.connections.get_mut(&connection)
            && let ConnectionState::Handshake(handshake) = &mut state.stage
        {
            handshake.bind(binding);
            state.certificate = certificate;
        }
    }

    pub(crate) fn close(&mut self, connection: ConnectionId) {
        if let Some(state) = self.connections.get_mut(&connection) {
            state.closing = true;
            self.unflushed.insert(connection);
        }
    }

    pub(crate) fn send<B: Body>(&mut self, connection: ConnectionId, request: u64, body: &B) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        if matches!(state.stage, ConnectionState::Refused) {
            return;
        }
        frame::encode(body, request, &mut state.out);
        self.unflushed.insert(connection);
    }

    pub(crate) fn fail(&mut self, connection: ConnectionId, request: u64, code: Code, what: &str) {
        let reply = Reply {
            outcome: MessageOutcome::Failed,
            code: code.number(),
            message: what.to_owned(),
        };
        self.send(connection, request, &reply);
    }

    pub(crate) fn go_away(&mut self, connection: ConnectionId, reason: &str) {
        self.send(connection, 0, &GoAway { reason: reason.to_owned() });
    }

    pub(crate) fn plain(&mut self, connection: ConnectionId, request: u64, response: &Response) {
        let (outcome, code) = match response {
            Response::Committed(Outcome::Refused(code)) | Response::Refused(code) => {
                (MessageOutcome::Failed, Some(*code))
            }
            Response::Unknown(code) => (MessageOutcome::Unknown, Some(*code)),
            _ => (MessageOutcome::Ok, None),
        };
        let message = code.map_or_else(String::new, |code| code.text().to_owned());
        self.send(
            connection,
            request,
            &Reply { outcome, code: code.map_or(0, Code::number), message },
        );
    }

    /// Refuses a frame that nodes never accept, or not at this stage, and closes. The client speaks
    /// another protocol, or has sent `GoAway` so that this end closes, which proves no death.
    fn stray(&mut self, connection: ConnectionId, request: u64) {
        let message = "this frame is not for a node, or not now".to_owned();
        self.send(connection, request, &Refused { code: Code::State.number(), message });
        self.close(connection);
    }

    pub(crate) fn connected(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        nonce: [u8; 32],
        source: Source,
    ) {
        let handshake = ServerHandshake::new(cx.config.cluster, cx.config.node, nonce);
        self.totals.connections += 1;
        self.connections.insert(
            connection,
            Connection {
                stage: ConnectionState::Handshake(Box::new(handshake)),
                source,
                takes_slot: false,
                message_bytes_max: 0,
                knows_key_scheme_2: false,
                knows_key_runs: false,
                certificate: None,
                key: None,
                only_administrates: false,
                identity: None,
                account: self.principals.root.clone(),
                out: BytesMut::new(),
                closing: false,
                task: handshake::TaskId::default(),
                endpoint: None,
                publishing: Publishing::default(),
                operations: 0,
                pulls: BTreeMap::new(),
                peeks: 0,
                subscriptions: BTreeMap::new(),
                sessions: Sessions::new(),
            },
        );
    }

    /// Rejects a connection during the handshake. It closes after the error frame is sent.
    fn reject(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        claimed: &str,
        error: &HandshakeError,
    ) {
        self.totals.refused_connections += 1;
        let Some(state) = self.connections.get_mut(&connection) else { return };
        (state.stage, state.closing) = (ConnectionState::Refused, true);
        self.unflushed.insert(connection);
        let source = Some(state.source);
        let (verb, address) = ("connect", "*".to_owned());
        let principal = claimed.to_owned();
        let outcome = Audited::Refused(error.code());
        cx.actions.push(Action::Audit(Seen { source, principal, verb, address, outcome }));
    }

    /// Handles a frame of an unauthenticated client.
    fn handshake_frame(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        header: FrameHeader,
        body: Bytes,
    ) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        let source = state.source;
        let certificate = state.certificate.clone();
        let ConnectionState::Handshake(mut handshake) =
            std::mem::replace(&mut state.stage, ConnectionState::Refused)
        else {
            return;
        };
        let mut out = BytesMut::new();
        let (purpose, task) = (handshake.purpose(), handshake.task());
        let find = |name: &str| {
            let mut known = self.candidates(cx, name, certificate.as_deref(), task);
            known.not_now = known.not_now.or_else(|| self.connection_slots.refusal(purpose));
            known
        };
        if !cx.config.bugs.has(Bug::HideLostQuorum) || cx.availability.is_fenced {
            handshake.set_availability(cx.availability.clone());
        }
        let mut result = handshake.frame(cx.now.wall, header, body, &find, &mut out);
        if result == Err(HandshakeError::WrongKey) && self.guard.failed(cx.now.monotonic, source) {
            out.clear();
            let refused = Refused { code: Code::Throttled.number(), message: THROTTLED.to_owned() };
            frame::encode(&refused, 0, &mut out);
            result = Err(HandshakeError::NotNow(Code::Throttled, THROTTLED));
        }
        let state = self.connections.get_mut(&connection).expect("looked up above");
        state.out.extend_from_slice(&out);
        self.unflushed.insert(connection);
        match result {
            Ok(None) => state.stage = ConnectionState::Handshake(handshake),
            Ok(Some(proven)) => {
                (state.stage, state.task) = (ConnectionState::Ready, task);
                state.message_bytes_max = handshake.message_bytes_max();
                state.endpoint = handshake.endpoint();
                state.knows_key_scheme_2 = handshake.features().has(Features::KEY_SCHEME_2);
                state.knows_key_runs = handshake.features().has(Features::KEY_RUNS);
                state.takes_slot = self.connection_slots.take(purpose);
                state.only_administrates = purpose == handshake::Purpose::Administration;
                let identity =
                    PrincipalName::parse(&proven.principal).map_or(Identity::Root, Identity::Named);
                Self::check_identity(cx, &identity, &proven.key).expect("it was a candidate");
                if let Some(name) = identity.name() {
                    self.principal_connected(cx, connection, &name.clone());
                }
                let state = self.connections.get_mut(&connection).expect("looked up above");
                (state.identity, state.key) = (Some(identity), Some(proven.key));
                // The welcome has told the client why.
                state.closing |= state.takes_slot && cx.generations.is_fenced();
                if !handshake.carried().is_empty() {
                    cx.actions.push(Action::LearnGenerations(handshake.carried().to_vec()));
                }
                if cx.is_draining {
                    self.go_away(connection, STOPPING);
                }
            }
            Err(error) => {
                if error.code() == Code::TooManyConnections {
                    self.connection_slots.refused();
                }
                self.reject(cx, connection, handshake.claimed(), &error);
            }
        }
    }

    /// * `peer`: the other end, if that has closed the connection.
    pub(crate) fn disconnected(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        peer: Option<Endpoint>,
    ) {
        let Some(gone) = self.connections.remove(&connection) else { return };
        if gone.takes_slot {
            self.connection_slots.free();
        }
        if let Some(name) = gone.identity.as_ref().and_then(Identity::name) {
            self.principal_disconnected(cx, (gone.task, connection), name, &gone.sessions);
        }
        let closure = gone.closure(peer, cx.config.bugs);
        self.close_subscriptions(cx, &Vec::from_iter(gone.subscriptions.into_values()), closure);
        gone.pulls.into_values().for_each(|id| self.pulls.abandon(id));
        if gone.peeks > 0 {
            self.peeks.abandon(connection);
        }
        self.leader_watchers.unwatch(connection);
        self.key_watchers.unwatch(connection);
        if gone.operations > 0 {
            cx.actions.push(Action::Abandon(connection));
        }
    }

    /// Tells all clients that the node is about to stop.
    pub(crate) fn drain(&mut self) {
        self.send_all_away(STOPPING);
    }

    /// Makes all clients connect again. They learn the cluster's time only then, and date their
    /// producer sessions by it. A client that knows no other node stays until this one closes.
    pub(crate) fn time_stepped(&mut self) {
        let leaving = self.send_all_away("the time of the cluster was set");
        leaving.into_iter().for_each(|id| self.close(id));
    }

    fn send_all_away(&mut self, why: &str) -> Vec<ConnectionId> {
        let is_ready = |(_, connection): &(&ConnectionId, &Connection)| connection.is_ready();
        let ready: Vec<ConnectionId> =
            self.connections.iter().filter(is_ready).map(|(id, _)| *id).collect();
        ready.iter().for_each(|id| self.go_away(*id, why));
        ready
    }

    /// Tells all clients what the node cannot serve. A fenced node then closes their connections,
    /// so that it confirms none of their open requests.
    pub(crate) fn announce_availability(&mut self, availability: &Availability) {
        for (id, state) in self.connections.iter_mut().filter(|(_, state)| state.is_ready()) {
            frame::encode(availability, 0, &mut state.out);
            if availability.is_fenced {
                (state.stage, state.closing) = (ConnectionState::Refused, true);
            }
            self.unflushed.insert(*id);
        }
    }

    /// Sends the error to the client and closes the connection.
    pub(crate) fn malformed(&mut self, connection: ConnectionId, request: u64, error: &FrameError) {
        self.totals.malformed += 1;
        let refused = Refused { code: error.code().number(), message: error.to_string() };
        self.send(connection, request, &refused);
        self.close(connection);
    }

    /// Checks one frame of a client and passes it to its handler.
    pub(crate) fn frame(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        header: FrameHeader,
        body: Bytes,
    ) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        if state.closing {
            return;
        }
        if !state.is_ready() {
            return self.handshake_frame(cx, connection, header, body);
        }
        if !state.takes_slot && !is_for_administration(header.kind) {
            return self.stray(connection, header.request);
        }
        // Hot path: most frames are publishes, and these skip the large `Frame` enum.
        if header.kind == FrameKind::Publish {
            match frame::decode::<Publish>(body) {
                Ok(publish) => self.throttle(cx, connection, header.request, publish),
                Err(error) => self.malformed(
                    connection,
                    header.request,
                    &FrameError::Body(header.kind, error),
                ),
            }
            return;
        }
        if !is_for_node(header.kind) {
            // Closes without decoding: a decoded list could need far more memory than its bytes.
            self.stray(connection, header.request);
            return;
        }
        // Requests about jobs come with each job, as settlements do.
        let is_about_jobs = header.kind == FrameKind::Admin && body.first() == Some(&job::VERB);
        if is_rate_limited(header.kind)
            && !is_about_jobs
            && !self.admit_request(cx.now.monotonic, connection, body.len())
        {
            let why =
                format!("this principal sends more than {REQUESTS_PER_SECOND} requests a second");
            return self.fail(connection, header.request, Code::Busy, &why);
        }
        let (max, bytes) = (cx.capacity.requests_bytes_max(), REQUEST_COPIES * body.len() as u64);
        let max = if holds_nothing(header.kind) { u64::MAX } else { max };
        let account = &self.connections[&connection].account;
        let Some(reserved) = account.reserve(Budget::Requests, max, bytes) else {
            return self.fail(connection, header.request, Code::Busy, TOO_MANY_REQUESTS);
        };
        match Frame::decode(header.kind, body) {
            Ok(frame) => {
                self.dispatch(cx, Request { connection, number: header.request, reserved }, frame)
            }
            Err(DecodeError::Unsupported(what, number)) => {
                let why = format!(
                    "node {} runs release {}, which does not know {what} {number}\nnext: upgrade it, \
                     or choose another node with --servers; `swarmmq status` shows the versions",
                    cx.me().0,
                    cx.config.version
                );
                self.fail(connection, header.request, Code::Version, &why);
            }
            Err(error) => {
                self.malformed(connection, header.request, &FrameError::Body(header.kind, error))
            }
        }
    }

    fn dispatch(&mut self, cx: &mut Context, open: Request, frame: Frame) {
        let (connection, request) = (open.connection, open.number);
        if let Err(denied) = self.check_frame(cx, connection, &frame) {
            return self.deny(cx, connection, request, &denied);
        }
        if let Err(why) = self.connections[&connection].can_receive(cx, &frame) {
            return self.fail(connection, request, Code::TooLarge, &why);
        }
        match frame {
            Frame::Resolve(resolve) => {
                self.operate(cx, open, OperationRequest::Resolve(resolve));
            }
            Frame::Publish(publish) => self.throttle(cx, connection, request, publish),
            Frame::OpenLane(it) if !self.was_issued(cx, it.lane.producer, it.lane.epoch) => {
                let what = "the cluster has not given out this epoch of the producer, as far as this node knows";
                self.fail(connection, request, Code::UnknownEpoch, what);
            }
            Frame::OpenLane(it) if !self.opens(cx, connection, &it.lane) => {
                let (verb, address) = ("publish", "*".to_owned());
                let why = "as many producers of this principal have sessions as may";
                let denied = Denied { verb, address, code: Code::Quota, why };
                self.deny(cx, connection, request, &denied);
            }
            Frame::OpenLane(OpenLane { shard, lane, salt, first, version, created_at }) => {
                let (age, lanes_max) = (cx.now.wall.since(created_at), cx.producers_max());
                let opening = Opening { lane, salt, first, version, age, lanes_max };
                self.propose_plain(cx, open, shard, Event::Opened(opening));
            }
            Frame::Skip(Skip { shard, lane, first, last }) => {
                let event = Event::Skipped { lane, first, last };
                self.propose_plain(cx, open, shard, event);
            }
            Frame::CloseLane(CloseLane { shard, lane }) => {
                self.closes(connection, &lane);
                self.propose_plain(cx, open, shard, Event::Closed(lane));
            }
            Frame::Peek(peek) => self.peek(cx, connection, request, peek),
            Frame::Admin(Admin(AdminRequest::Job(request))) => self.job(cx, open, *request),
            Frame::Admin(admin) => {
                self.operate(cx, open, OperationRequest::Admin(admin.0));
            }
            Frame::WatchLeaders(_) => self.watch_leaders(cx, connection, request),
            Frame::WatchKeys(frame) => self.watch_keys(cx, connection, frame),
            Frame::Ping(_) => self.send(connection, request, &Pong),
            Frame::Pong(_) => {}
            Frame::Latencies(latencies) => {
                let name = self.connections[&connection].identity.as_ref().and_then(Identity::name);
                self.confirmations.client_reported((cx.me(), connection), name, &latencies);
            }
            frame => self.dispatch_consuming(cx, open, frame),
        }
    }

    fn dispatch_consuming(&mut self, cx: &mut Context, open: Request, frame: Frame) {
        let (connection, request) = (open.connection, open.number);
        match frame {
            Frame::Subscribe(subscribe) => self.subscribe(cx, open, subscribe),
            Frame::Unsubscribe(frame) => {
                let state = self.connections.get_mut(&connection).expect("it sent this frame");
                if let Some(id) = state.subscriptions.remove(&frame.subscription) {
                    self.unsubscribe(cx, id, Leaving::Left { gives_back: frame.gives_back });
                }
                self.send(connection, request, &Reply::ok());
            }
            Frame::Credit(credit) => self.credit(cx, connection, &credit),
            Frame::Withdraw(frame) => self.withdraw(cx, connection, frame),
            Frame::RunLimit(frame) => self.limit_runs(cx, connection, frame),
            Frame::Begun(begun) => self.begun(cx, connection, &begun),
            Frame::Settle(settle) if self.drops_extensions(cx, connection, &settle) => {}
            Frame::Settle(settle) => self.settle(cx, open, &settle),
            Frame::Pull(pull) => self.pull(cx, connection, request, pull),
            Frame::CancelPull(_) => self.cancel_pull(cx, connection, request),
            Frame::SettleReceipt(frame) => self.settle_receipt(cx, open, &frame),
            _ => self.stray(connection, request),
        }
    }

    /// Passes a request that takes several steps to `operations`.
    pub(super) fn operate(&mut self, cx: &mut Context, open: Request, operation: OperationRequest) {
        let Request { connection, number: request, reserved } = open;
        let Some(state) = self.connections.get_mut(&connection) else { return };
        let Some(identity) = state.identity.clone() else { return };
        if state.operations >= OPEN_REQUESTS_MAX {
            let why = "too many pending requests on this connection";
            return self.fail(connection, request, Code::Busy, why);
        }
        state.operations += 1;
        let (source, reserved) = (state.source, reserved.into());
        let client = Client { connection, request, identity, source, reserved };
        cx.actions.push(Action::Operate { client, request: operation });
    }

    /// Sends the response to an operation, which has ended.
    pub(crate) fn operated(&mut self, connection: ConnectionId, frame: &[u8]) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.operations -= 1;
        if state.is_ready() {
            state.out.extend_from_slice(frame);
        }
        self.unflushed.insert(connection);
    }

    fn propose_plain(&mut self, cx: &mut Context, open: Request, shard: ShardId, event: Event) {
        let Request { connection, number: request, reserved: _reserved } = open;
        // Draining refuses new lanes. Skipping sequences and closing lanes stay possible.
        let refused = cx
            .refuses_writes()
            .filter(|code| *code != Code::Draining || matches!(event, Event::Opened(_)));
        if let Some(code) = refused {
            self.fail(connection, request, code, "this node takes no changes now");
            return;
        }
        let index = match cx.shards.find_data(shard) {
            Ok(index) => index,
            Err(code) => return self.fail(connection, request, code, "no such shard"),
        };
        let purpose = Purpose::Plain { connection, request, _reserved };
        cx.actions.request(index, ShardRequest::Propose(event.into()), purpose);
    }
}

/// Whether a frame of this kind is done with at once, or frees memory. No budget refuses it.
fn holds_nothing(kind: FrameKind) -> bool {
    use FrameKind::*;
    matches!(
        kind,
        Unsubscribe
            | Credit
            | Withdraw
            | RunLimit
            | Begun
            | CancelPull
            | Ping
            | Pong
            | Latencies
            | WatchLeaders
            | WatchKeys
    )
}

/// Whether a connection that only administrates may send frames of this kind.
fn is_for_administration(kind: FrameKind) -> bool {
    use FrameKind::*;
    matches!(kind, Admin | Ping | Pong | WatchLeaders | WatchKeys)
}

/// Whether frames of this kind count against [`REQUESTS_PER_SECOND`]. Publishes have rates of their
/// own, and nothing may hold up a settlement, an extension or a ping.
fn is_rate_limited(kind: FrameKind) -> bool {
    matches!(
        kind,
        FrameKind::Resolve
            | FrameKind::OpenLane
            | FrameKind::Skip
            | FrameKind::CloseLane
            | FrameKind::Subscribe
            | FrameKind::Pull
            | FrameKind::Peek
            | FrameKind::Admin
    )
}

/// Whether an authenticated client may send frames of this kind.
pub(crate) fn is_for_node(kind: FrameKind) -> bool {
    matches!(
        kind,
        FrameKind::Resolve
            | FrameKind::Publish
            | FrameKind::OpenLane
            | FrameKind::Skip
            | FrameKind::CloseLane
            | FrameKind::Subscribe
            | FrameKind::Unsubscribe
            | FrameKind::Credit
            | FrameKind::Withdraw
            | FrameKind::RunLimit
            | FrameKind::Begun
            | FrameKind::Settle
            | FrameKind::Pull
            | FrameKind::CancelPull
            | FrameKind::SettleReceipt
            | FrameKind::Peek
            | FrameKind::Admin
            | FrameKind::Ping
            | FrameKind::Pong
            | FrameKind::Latencies
            | FrameKind::WatchLeaders
            | FrameKind::WatchKeys
    )
}
