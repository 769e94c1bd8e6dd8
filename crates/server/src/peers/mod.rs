//! Links to the other nodes: one connection per pair, used in both directions, whichever node
//! dialled it.
//!
//! This module decides which connections become links and when a link is closed. It keeps one of
//! two connections to the same node, and finds out whether the process behind a broken link has
//! ended. `dial_schedule` decides which nodes to dial and when, `dialling` carries
//! out one attempt, `link` handles one socket, `present_ips` passes addresses on. The engine
//! decides what the links carry. The owner of the links gets events in this order: `Up`, packets,
//! `Down`.

mod dial_schedule;
mod dialling;
mod disconnect;
mod link;
mod present_ips;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::BytesMut;
use mio::{Interest, Registry, Token, Waker, event::Event, net::TcpStream};
use rustix::net::sockopt;
use swarmmq_admin::join_token::JoinToken;
use swarmmq_engine::{login_throttle::Guard, node::Now};
use swarmmq_protocol::{
    error::Code, id::NodeId, limits::UNAUTHENTICATED_TIME_MAX, mac::DualKey, principal::Source,
    time::Instant,
};
use swarmmq_replica::wire::{
    handshake::{PeerError, PeerHandshake, PeerHello},
    packet::Packet,
};
use swarmmq_tls::Stream;

use self::{
    dial_schedule::{DialSchedule, Target},
    dialling::Names,
    disconnect::{DialError, ProcessCheck},
    link::PeerLink,
    present_ips::{PresentIps, lists_ips},
};
use crate::{
    StartError, clock,
    endpoint::Endpoint,
    framer::Framer,
    io_threads::{Pool, Socket},
    link::ReadState,
    listener::{Listener, source_of},
    resolver::Resolver,
    tls::{Failures, Security, is_certified},
};
use swarmmq_replica::wire::packet::LENGTH_BYTES;

/// Event tokens from here on belong to links; the first one is the listener's.
pub(crate) const FIRST_TOKEN: usize = usize::MAX / 2;
/// Kernel send buffer in bytes: large enough for a fast link, small enough not to delay heartbeats.
const SEND_BUFFER_BYTES: usize = 256 << 10;
/// Time in milliseconds after which the kernel closes a connection with unacknowledged data.
///
/// By default TCP retransmits ever more rarely. A link that was cut for a minute would stay silent
/// for up to another minute, while a new connection takes seconds. Packets take another route long
/// before.
#[cfg(target_os = "linux")]
const UNCONFIRMED_MS_MAX: u32 = 5_000;
/// Two connections of one pair may have crossed on the network if both came up within this time.
const CROSSING_TIME_MAX: Duration = Duration::from_secs(4);
const _: () = assert!(CROSSING_TIME_MAX.as_millis() >= 2 * UNAUTHENTICATED_TIME_MAX.as_millis());
/// Shortest time between repeated log lines.
const LOG_PAUSE: Duration = Duration::from_secs(5);

/// What the owner of the links is notified of.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PeerEvent {
    /// A link to this node is up. Without a cluster: a member of one answered.
    Up(Box<PeerHello>),
    /// This node has an empty disk and looks for its cluster.
    Searching {
        /// Number of the node.
        node: NodeId,
        /// See [`PeerHello::planned`].
        planned: u32,
    },
    /// The link to this node is down.
    Down {
        /// Node at the other end.
        node: NodeId,
        /// The other process has ended: the connection broke and a new one was refused, or a later
        /// boot took over.
        gone: bool,
    },
    /// The host of a node whose process had ended no longer refuses connections.
    InDoubt(NodeId),
    /// A linked node that advertises a name has told its IP address.
    Located {
        /// Node at the other end.
        node: NodeId,
        /// Address at which its advertised ports are open.
        ip: IpAddr,
    },
    /// Measured throughput of a link. Reported while more data waits than the link carries.
    Throughput {
        /// Node at the other end.
        node: NodeId,
        /// Bytes per second.
        bytes: u64,
    },
    /// A packet arrived.
    Packet {
        /// Node at the other end of the link; not necessarily the packet's origin.
        from: NodeId,
        /// The packet.
        packet: Packet,
    },
}

/// The owner of the links.
pub(crate) trait Owner {
    /// This node's description of itself for the handshake.
    fn hello(&self) -> PeerHello;
    /// Whether a link to this authenticated node is accepted.
    fn admits(&self, now: Now, hello: &PeerHello) -> Result<(), (Code, String)>;
    /// Another node has proven itself. This comes before [`Owner::admits`], and also if that node
    /// refuses this one.
    fn peer_proven(&mut self, _now: Now, _hello: &PeerHello) {}
    /// Whether this node knows that a forced recovery went on without it.
    fn is_fenced(&self) -> bool {
        false
    }
    /// A connection was refused.
    fn peer_rejected(&mut self, now: Now, source: Option<Source>, node: Option<NodeId>, code: Code);
    /// Handles an event.
    fn on_peer_event(&mut self, now: Now, event: PeerEvent);
}

/// Which end opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Accepted,
    Dialled {
        target: Target,
        address: SocketAddr,
        /// Whether the socket is connected.
        connected: bool,
    },
}

#[derive(Debug)]
struct Entry {
    link: PeerLink<Socket>,
    origin: Origin,
    /// When the connection was started, or since when the link is up.
    since: Instant,
    /// The node at the other end, once the link is up.
    peer: Option<PeerHello>,
    /// Its address, once it has told it and the socket agrees.
    ip: Option<IpAddr>,
}

impl Entry {
    fn is_ours(&self) -> bool {
        self.origin != Origin::Accepted
    }
}

/// All links of one node.
#[derive(Debug)]
pub(crate) struct Peers {
    /// Closed first when the process ends, so that new connections are refused by the time links
    /// break.
    listener: Option<Listener>,
    links: BTreeMap<usize, Entry>,
    /// The active link of each connected node.
    up: BTreeMap<NodeId, usize>,
    process_checks: BTreeMap<NodeId, ProcessCheck>,
    /// When the latest process check of each node started.
    checked_at: BTreeMap<NodeId, Instant>,
    /// Nodes whose process has ended, and whose host has refused every connection since.
    ended: BTreeSet<NodeId>,
    schedule: DialSchedule,
    names: Names,
    ips: PresentIps,
    /// Largest number of accepted connections in their handshake. Above it the oldest is closed.
    unauthenticated_max: usize,
    /// Connections in their handshake, by the time at which it must be complete.
    unauthenticated: VecDeque<(Instant, usize)>,
    /// Links with unread bytes, because the read budget was used up.
    unread: VecDeque<usize>,
    registry: Registry,
    pub(crate) io_threads: Option<Arc<Pool>>,
    secret: DualKey,
    /// Join token that this node presents if it is not a member yet.
    token: Option<JoinToken>,
    /// Counts wrong secrets per source address, for the audit log. Other nodes behind the same
    /// address are accepted all the same.
    guard: Guard,
    security: Security,
    /// Failed TLS sessions.
    failures: Failures,
    next_token: usize,
    /// Since when other nodes report that this node's number is taken, and the time of the latest
    /// report.
    conflict: Option<(Instant, Instant)>,
    fatal: Option<StartError>,
    /// Another node that belongs to another cluster, although this node counts it among its own.
    cluster_mismatch: Option<String>,
    lost: u64,
    /// When refused connections may be logged again, and how many were refused since the last log
    /// line.
    rejections: (Instant, u64),
    next_log: Instant,
}

impl Peers {
    /// Starts listening on `listen`, if given. Dials `seeds` until the members are known.
    ///
    /// * `waker`: wakes the thread that calls [`Peers::poll`].
    pub(crate) fn start(
        (registry, waker): (Registry, Arc<Waker>),
        listen: Option<SocketAddr>,
        seeds: &[Endpoint],
        secret: DualKey,
        security: Security,
        owner: &dyn Owner,
        now: Now,
    ) -> Result<Self, StartError> {
        let bind = |address| Listener::bind("peer", address, &registry, Token(FIRST_TOKEN));
        let listener = listen.map(bind).transpose()?;
        Ok(Self {
            listener,
            links: BTreeMap::new(),
            up: BTreeMap::new(),
            process_checks: BTreeMap::new(),
            checked_at: BTreeMap::new(),
            ended: BTreeSet::new(),
            schedule: DialSchedule::new(owner.hello().node, seeds, now.monotonic),
            names: Names::new(Resolver::new(waker)),
            ips: PresentIps::default(),
            unauthenticated_max: 128,
            unauthenticated: VecDeque::new(),
            unread: VecDeque::new(),
            registry,
            io_threads: None,
            secret,
            token: None,
            guard: Guard::default(),
            security,
            failures: Failures::default(),
            next_token: FIRST_TOKEN + 1,
            conflict: None,
            fatal: None,
            cluster_mismatch: None,
            lost: 0,
            rejections: (now.monotonic, 0),
            next_log: now.monotonic + LOG_PAUSE,
        })
    }

    /// Uses another cluster secret for new links. Existing links stay.
    pub(crate) fn set_secret(&mut self, secret: DualKey) {
        self.secret = secret;
    }

    /// Changes the limit of accepted connections in their handshake.
    pub(crate) fn set_unauthenticated_max(&mut self, max: usize) {
        self.unauthenticated_max = max;
    }

    /// Changes the join token that this node presents.
    pub(crate) fn set_token(&mut self, token: Option<JoinToken>) {
        self.token = token;
    }

    /// Closes the link to a node that is not a member and was refused as one.
    pub(crate) fn close_refused(&mut self, now: Now, node: NodeId, owner: &mut dyn Owner) {
        if let Some(token) = self.up.get(&node).copied() {
            self.close_link(now, token, "it is not a member, and its join was refused", owner);
        }
    }

    /// Handles an event of one of the tokens from [`FIRST_TOKEN`] on.
    pub(crate) fn serve(
        &mut self,
        now: Now,
        event: &Event,
        budget: &mut usize,
        owner: &mut dyn Owner,
    ) {
        let token = event.token().0;
        if token == FIRST_TOKEN {
            self.accept(now, owner);
            return;
        }
        let ended = event.is_read_closed() || event.is_error();
        match self.finish_connecting(token) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => return self.broken(now, token, &error, owner),
        }
        if event.is_writable() {
            self.write(now, token, owner);
        }
        let Some(entry) = self.links.get_mut(&token) else { return };
        entry.link.ended |= ended;
        if event.is_readable() || entry.link.ended {
            self.read(now, token, budget, owner);
        }
    }

    /// Ends the use of I/O threads, so that [`Peers::is_quiet`] knows all output.
    pub(crate) fn recall(&mut self) {
        self.io_threads = None;
        self.links.values_mut().for_each(|entry| _ = entry.link.stream.recall());
    }

    /// Continues a link for which an I/O thread has worked.
    pub(crate) fn resume(
        &mut self,
        now: Now,
        token: usize,
        budget: &mut usize,
        owner: &mut dyn Owner,
    ) {
        self.read(now, token, budget, owner);
        self.write(now, token, owner);
    }

    /// Handles expired timers and reads remaining bytes. Call once per iteration of the event loop.
    pub(crate) fn poll(&mut self, now: Now, budget: &mut usize, owner: &mut dyn Owner) {
        for _ in 0..self.unread.len() {
            let Some(token) = self.unread.pop_front() else { break };
            if let Some(entry) = self.links.get_mut(&token) {
                entry.link.unread = false;
                self.read(now, token, budget, owner);
            }
        }
        if self.listener.as_ref().and_then(Listener::retry_at).is_some_and(|at| at <= now.monotonic)
        {
            self.accept(now, owner);
        }
        while let Some((at, token)) = self.unauthenticated.front().copied()
            && at <= now.monotonic
        {
            self.unauthenticated.pop_front();
            if self.links.get(&token).is_some_and(|entry| entry.peer.is_none()) {
                self.broken(now, token, &io::ErrorKind::TimedOut.into(), owner);
            }
        }
        let stalled = self
            .links
            .iter()
            .filter(|(_, entry)| entry.link.stalls_at().is_some_and(|at| at <= now.monotonic));
        for token in stalled.map(|(token, _)| *token).collect::<Vec<_>>() {
            self.close_link(now, token, "the peer accepts no data", owner);
        }
        let over = self.process_checks.iter().filter(|(_, check)| check.until <= now.monotonic);
        for node in over.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.finish_process_check(now, node, false, owner);
        }
        while let Some((target, endpoint)) = self.schedule.due(now.monotonic) {
            self.begin_dial(now, target, &endpoint, owner);
        }
        self.poll_names(now, owner);
        self.log_progress(now);
    }

    /// Queues a packet for the link to `to`. [`Peers::flush`] sends it. Without a link the packet
    /// is dropped, and its sender retries.
    pub(crate) fn send(&mut self, now: Now, to: NodeId, packet: Packet, owner: &mut dyn Owner) {
        let Some(token) = self.up.get(&to).copied() else { return };
        let Some(entry) = self.links.get_mut(&token) else { return };
        if !entry.link.queue(packet) {
            self.close_link(now, token, "the send queue is full", owner);
        }
    }

    /// Sends queued packets, the most urgent first.
    pub(crate) fn flush(&mut self, now: Now, owner: &mut dyn Owner) {
        let is_ready = |entry: &Entry| entry.link.has_output() && !entry.link.is_blocked();
        let mut from = 0;
        while let Some((&token, _)) = self.links.range(from..).find(|(_, entry)| is_ready(entry)) {
            self.write(now, token, owner);
            from = token + 1;
        }
    }

    /// Replaces the list of nodes to keep a link with. Closes the links to nodes that are no longer
    /// on it.
    pub(crate) fn set_members(
        &mut self,
        now: Now,
        list: &[(NodeId, String)],
        owner: &mut dyn Owner,
    ) {
        for node in self.schedule.set_members(now.monotonic, list) {
            self.forget_ip(node);
            let Some(token) = self.up.get(&node).copied() else { continue };
            // Pending packets may contain the message that the node was removed.
            self.write(now, token, owner);
            self.close_link(now, token, "the node is no longer a member", owner);
        }
    }

    /// Closes all links. The next ones tell the other nodes the current addresses of this one.
    pub(crate) fn reconnect(&mut self, now: Now, owner: &mut dyn Owner) {
        for token in self.links.keys().copied().collect::<Vec<_>>() {
            self.close_link(now, token, "the advertised addresses changed", owner);
        }
    }

    /// Changes the TLS settings for new connections.
    pub(crate) fn set_security(&mut self, security: Security) {
        self.security = security;
    }

    /// Number of failed TLS sessions, by port and reason.
    pub(crate) fn failures(&self) -> BTreeMap<(&'static str, &'static str), u64> {
        self.failures.counts()
    }

    /// When [`Peers::turn`] has something to do without any event.
    pub(crate) fn next_at(&self, now: Now) -> Option<Instant> {
        if !self.unread.is_empty() {
            return Some(now.monotonic);
        }
        let links = self.links.values().filter_map(|entry| entry.link.stalls_at());
        let process_checks = self.process_checks.values().map(|check| check.until);
        let single = [
            self.listener.as_ref().and_then(Listener::retry_at),
            self.unauthenticated.front().map(|(at, _)| *at),
            self.schedule.next_at(),
            self.names.resolver.next_at(),
        ];
        links.chain(process_checks).chain(single.into_iter().flatten()).min()
    }

    /// Whether the sockets have accepted all output.
    pub(crate) fn is_quiet(&self) -> bool {
        self.links.values().all(|entry| {
            entry.peer.is_none() || !(entry.link.has_output() || entry.link.is_blocked())
        })
    }

    /// Number of links that went down since the start.
    pub(crate) fn lost(&self) -> u64 {
        self.lost
    }

    /// The reason why this node cannot be part of the cluster, if there is one.
    pub(crate) fn take_fatal(&mut self) -> Option<StartError> {
        self.fatal.take()
    }

    /// Why this node may have the disk of another cluster. `None`: nothing speaks for it.
    pub(crate) fn cluster_mismatch(&self) -> Option<&str> {
        self.cluster_mismatch.as_deref().filter(|_| self.schedule.has_no_link())
    }

    /// What the linked nodes say about themselves.
    pub(crate) fn linked(&self) -> impl Iterator<Item = &PeerHello> {
        self.up.values().filter_map(|token| self.links.get(token)?.peer.as_ref())
    }

    /// Peer endpoints of all linked nodes.
    pub(crate) fn linked_endpoints(&self) -> Vec<Endpoint> {
        self.schedule.linked_endpoints()
    }

    /// Status of every seed, as text for people.
    pub(crate) fn describe_seeds(&self) -> String {
        self.schedule.describe_seeds()
    }

    fn accept(&mut self, now: Now, owner: &mut dyn Owner) {
        while let Some(stream) =
            self.listener.as_mut().and_then(|listener| listener.accept(now.monotonic))
        {
            let handshake =
                PeerHandshake::accept(self.secret.clone(), owner.hello(), clock::random());
            let secured = self.security.accept_peer(stream);
            let accepted = secured.and_then(|stream| {
                self.admit(now, stream, (handshake, BytesMut::new()), Origin::Accepted)
            });
            if let Err(error) = accepted {
                tracing::warn!(event = "socket_failed", %error, "cannot set up a peer connection");
            }
        }
        let waiting = |entry: &&Entry| entry.origin == Origin::Accepted && entry.peer.is_none();
        let unauthenticated = self.links.values().filter(waiting).count();
        let surplus: Vec<usize> = {
            let oldest =
                self.links.iter().filter(|(_, entry)| waiting(entry)).map(|(token, _)| *token);
            oldest.take(unauthenticated.saturating_sub(self.unauthenticated_max)).collect()
        };
        for token in surplus {
            self.close(token);
            self.log_rejection(now, "too many unauthenticated connections");
        }
    }

    fn admit(
        &mut self,
        now: Now,
        mut stream: Stream<TcpStream>,
        (handshake, first): (PeerHandshake, BytesMut),
        origin: Origin,
    ) -> io::Result<usize> {
        let token = self.next_token;
        self.next_token += 1;
        let socket = stream.socket_mut();
        socket.set_nodelay(true)?;
        sockopt::set_socket_send_buffer_size(&*socket, SEND_BUFFER_BYTES)?;
        #[cfg(target_os = "linux")]
        sockopt::set_tcp_user_timeout(&*socket, UNCONFIRMED_MS_MAX)?;
        self.registry.register(socket, Token(token), Interest::READABLE | Interest::WRITABLE)?;
        let link = PeerLink::new(
            Socket::new(stream, Framer::new(LENGTH_BYTES), token, self.io_threads.clone()),
            handshake,
            first,
        );
        self.links
            .insert(token, Entry { link, origin, since: now.monotonic, peer: None, ip: None });
        self.unauthenticated.push_back((now.monotonic + UNAUTHENTICATED_TIME_MAX, token));
        Ok(token)
    }

    /// Whether the socket of `token` is connected. An error if it never will be.
    fn finish_connecting(&mut self, token: usize) -> io::Result<bool> {
        let Some(entry) = self.links.get_mut(&token) else { return Ok(false) };
        let Origin::Dialled { connected, .. } = &mut entry.origin else { return Ok(true) };
        if *connected {
            return Ok(true);
        }
        let stream = entry.link.stream.lock();
        let socket = stream.socket();
        if let Some(error) = socket.take_error()? {
            return Err(error);
        }
        match socket.peer_addr() {
            // The kernel chose the dialled port as the local one, so the socket is connected to
            // itself.
            Ok(peer) if socket.local_addr()? == peer => {
                Err(io::ErrorKind::ConnectionRefused.into())
            }
            Ok(_) => {
                *connected = true;
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn read(&mut self, now: Now, token: usize, budget: &mut usize, owner: &mut dyn Owner) {
        let Some(entry) = self.links.get_mut(&token) else { return };
        let (state, taken) = if *budget > 0 { entry.link.read() } else { (ReadState::More, 0) };
        *budget = budget.saturating_sub(taken);
        if !entry.link.is_authenticated() {
            let binding = entry.link.stream.lock().binding();
            match entry.link.advance_handshake(binding) {
                Ok(met) => {
                    if let Some(hello) = met {
                        self.report_proven(now, token, &hello, owner);
                        self.handshake_done(now, token, hello, owner);
                    }
                    self.write(now, token, owner);
                }
                Err(error) => return self.handshake_failed(now, token, &error, owner),
            }
        }
        loop {
            let Some(entry) = self.links.get_mut(&token) else { return };
            let Some(from) = entry.peer.as_ref().map(|peer| peer.node) else { break };
            match entry.link.next_packet() {
                Ok(Some(packet)) if lists_ips(&packet) => {
                    self.on_ips(now, from, packet.body, owner)
                }
                Ok(Some(packet)) => owner.on_peer_event(now, PeerEvent::Packet { from, packet }),
                Ok(None) => break,
                Err(error) => return self.close_link(now, token, &error.to_string(), owner),
            }
        }
        let Some(entry) = self.links.get_mut(&token) else { return };
        match state {
            ReadState::Drained => {}
            ReadState::More if entry.link.unread => {}
            ReadState::More => {
                entry.link.unread = true;
                self.unread.push_back(token);
            }
            ReadState::Closed => {
                let failure = entry.link.stream.lock().failure().cloned();
                let error =
                    failure.map_or_else(|| io::ErrorKind::UnexpectedEof.into(), io::Error::from);
                self.broken(now, token, &error, owner);
            }
        }
    }

    fn write(&mut self, now: Now, token: usize, owner: &mut dyn Owner) {
        let Some(entry) = self.links.get_mut(&token) else { return };
        if matches!(entry.origin, Origin::Dialled { connected: false, .. }) {
            return;
        }
        if let Err(error) = entry.link.write(now.monotonic) {
            return self.broken(now, token, &error, owner);
        }
        if let Some(bytes) = entry.link.take_throughput()
            && let Some(peer) = &entry.peer
        {
            owner.on_peer_event(now, PeerEvent::Throughput { node: peer.node, bytes });
        }
    }

    /// Shows the owner a hello whose sender has proven itself, if its certificate agrees.
    fn report_proven(&self, now: Now, token: usize, hello: &PeerHello, owner: &mut dyn Owner) {
        if self.certified(token, hello).is_ok() {
            owner.peer_proven(now, hello);
        }
    }

    /// Handles a completed handshake and decides whether the connection becomes a link.
    fn handshake_done(&mut self, now: Now, token: usize, hello: PeerHello, owner: &mut dyn Owner) {
        let me = owner.hello();
        let Some(entry) = self.links.get(&token) else { return };
        let origin = entry.origin;
        let verdict = self.certified(token, &hello);
        let verdict =
            verdict.and_then(|()| self.check(now, token, &me, &hello)).and_then(|replaced| {
                owner.admits(now, &hello)?;
                Ok(replaced)
            });
        let replaced = match verdict {
            Ok(replaced) => replaced,
            Err((code, message)) => {
                return self.reject_hello(now, token, &hello, code, &message, owner);
            }
        };
        // One end has no cluster yet and only asks for one. It reconnects after joining.
        if hello.cluster.is_none() || me.cluster.is_none() {
            self.write(now, token, owner);
            self.close(token);
            match (origin, hello.cluster) {
                (Origin::Dialled { target, address, .. }, None) => {
                    let why = DialError::Other("the node has not joined a cluster yet".into());
                    self.dial_failed(now, target, address, &why, owner);
                }
                (Origin::Accepted, None) => {
                    let event = PeerEvent::Searching { node: hello.node, planned: hello.planned };
                    owner.on_peer_event(now, event);
                }
                (origin, Some(_)) => {
                    if let Origin::Dialled { target, .. } = origin {
                        self.schedule.ended(now.monotonic, target, hello.node);
                    }
                    owner.on_peer_event(now, PeerEvent::Up(Box::new(hello)));
                }
            }
            return;
        }
        let node = hello.node;
        if let Some(old) = replaced {
            let old = self.close(old).and_then(|entry| entry.peer);
            self.down(now, node, old.is_some_and(|old| old.boot < hello.boot), owner);
        }
        if let Some(check) = self.process_checks.get(&node) {
            let later_boot = check.boot < hello.boot;
            self.finish_process_check(now, node, later_boot, owner);
        }
        self.cancel_dials(now, token, &hello);
        if let Origin::Dialled { target, address, .. } = origin {
            self.names.forget(target);
            if let Some(endpoint) = self.schedule.endpoint(target) {
                self.names.resolver.worked(endpoint, address);
            }
            self.schedule.ended(now.monotonic, target, hello.node);
        }
        self.link_up(now, token, hello, owner);
    }

    fn link_up(&mut self, now: Now, token: usize, hello: PeerHello, owner: &mut dyn Owner) {
        let node = hello.node;
        self.conflict = None;
        self.cluster_mismatch = None;
        self.schedule.linked(node, hello.peer.parse().ok());
        self.up.insert(node, token);
        let Some(entry) = self.links.get_mut(&token) else { return };
        entry.since = now.monotonic;
        entry.link.stream.lock().trust();
        entry.peer = Some(hello.clone());
        tracing::info!(
            event = "peer_connected",
            node = node.0,
            peer = hello.peer,
            version = hello.version,
            dialled = entry.is_ours(),
            "peer connected"
        );
        owner.on_peer_event(now, PeerEvent::Up(Box::new(hello)));
        self.introduce(now, node, owner);
    }

    /// Checks that the certificate belongs to the node that the peer claims to be. Nothing else the
    /// peer says is trusted before.
    fn certified(&self, token: usize, hello: &PeerHello) -> Result<(), (Code, String)> {
        let Some(entry) = self.links.get(&token) else { return Ok(()) };
        is_certified(&entry.link.stream.lock(), hello.node)
            .map_err(|why| (Code::Unauthenticated, why))
    }

    /// Decides whether a connection can become the link, and which existing one it replaces.
    ///
    /// Both ends come to the same result. If two connections crossed on the network, the one
    /// dialled by the lower node stays.
    fn check(
        &self,
        now: Now,
        token: usize,
        me: &PeerHello,
        hello: &PeerHello,
    ) -> Result<Option<usize>, (Code, String)> {
        let ours = self.links.get(&token).is_some_and(Entry::is_ours);
        let taken = |what: &str| {
            Err((Code::NodeConflict, format!("node {} is already running, {what}", hello.node.0)))
        };
        if let Some((old, entry, peer)) = self.up.get(&hello.node).and_then(|old| {
            let entry = self.links.get(old)?;
            Some((*old, entry, entry.peer.as_ref()?))
        }) {
            if peer.incarnation != hello.incarnation {
                return taken("with another disk");
            }
            if peer.boot > hello.boot {
                return taken("started later");
            }
            let crossed = now.monotonic.since(entry.since) < CROSSING_TIME_MAX;
            let stays = peer.boot == hello.boot
                && crossed
                && entry.is_ours() != ours
                && entry.is_ours() == (me.node < hello.node);
            return if stays {
                Err((Code::Busy, "already connected".into()))
            } else {
                Ok(Some(old))
            };
        }
        // The connection dialled by this node is about to become the link. Two at the same time
        // would only disturb each other.
        let crossing = !ours
            && me.node < hello.node
            && self.links.values().any(|entry| {
                matches!(entry.origin, Origin::Dialled { target, connected: true, .. } if self.leads_to(target, hello))
            });
        if crossing {
            Err((Code::Busy, "a connection in the other direction is being set up".into()))
        } else {
            Ok(None)
        }
    }

    /// Whether `target` is the node that said `hello`.
    fn leads_to(&self, target: Target, hello: &PeerHello) -> bool {
        let is_same = |endpoint: &Endpoint| hello.peer.parse().as_ref() == Ok(endpoint);
        target == Target::Node(hello.node) || self.schedule.endpoint(target).is_some_and(is_same)
    }

    /// Refuses an authenticated peer and closes the connection.
    fn reject_hello(
        &mut self,
        now: Now,
        token: usize,
        hello: &PeerHello,
        code: Code,
        message: &str,
        owner: &mut dyn Owner,
    ) {
        let Some(entry) = self.links.get_mut(&token) else { return };
        if let Origin::Dialled { target, address, .. } = entry.origin {
            self.close(token);
            if code == Code::Busy {
                self.schedule.ended(now.monotonic, target, hello.node);
            } else {
                let why = DialError::Other(format!("refused by this node ({code}): {message}"));
                self.dial_failed(now, target, address, &why, owner);
            }
            return;
        }
        if code != Code::Busy {
            owner.peer_rejected(
                now,
                source_of(entry.link.stream.lock().socket()),
                Some(hello.node),
                code,
            );
        }
        entry.link.refuse(code, message);
        self.write(now, token, owner);
        self.close(token);
        if code == Code::Busy {
            tracing::debug!(
                event = "peer_connection_duplicate",
                node = hello.node.0,
                message,
                "closing a duplicate peer connection"
            );
        } else {
            let why =
                format!("node {} at {} was refused ({code}): {message}", hello.node.0, hello.peer);
            self.log_rejection(now, &why);
        }
    }

    /// Handles a failed handshake.
    fn handshake_failed(
        &mut self,
        now: Now,
        token: usize,
        error: &PeerError,
        owner: &mut dyn Owner,
    ) {
        if let Some(hello) = self.links.get(&token).and_then(|entry| entry.link.refused_by()) {
            self.report_proven(now, token, hello, owner);
        }
        // Send the reason to the peer, if its socket accepts it.
        self.write(now, token, owner);
        let Some(entry) = self.close(token) else { return };
        let Origin::Dialled { target, address, .. } = entry.origin else {
            let source = source_of(entry.link.stream.lock().socket());
            let is_flood = matches!((error, source), (PeerError::WrongSecret, Some(source))
                if self.guard.failed(now.monotonic, source));
            let code = if is_flood { Code::Throttled } else { error.code() };
            owner.peer_rejected(now, source, None, code);
            let from = entry.link.stream.lock().socket().peer_addr();
            let from = from.map_or_else(|_| "?".into(), |from| from.to_string());
            return self.log_rejection(now, &format!("{error}, from {from}"));
        };
        if let (PeerError::SameNode(_), Target::Seed(seed)) = (error, target)
            && self.is_accepted_here(&entry)
        {
            tracing::debug!(event = "seed_skipped", %address, "this seed is the node itself");
            // A name may lead to other nodes as well, now or later.
            if let Some(next) = self.names.next_address(target) {
                return self.dial(now, target, next, owner);
            }
            if self.schedule.endpoint(target).is_some_and(|endpoint| endpoint.address().is_some()) {
                self.schedule.is_own_address(seed);
            } else {
                self.schedule.failed(
                    now.monotonic,
                    target,
                    "the name leads to this node".into(),
                    0,
                );
            }
            return;
        }
        self.dial_failed(now, target, address, &DialError::Peer(error.clone()), owner);
    }

    /// Whether this process accepted the other end of a dialled connection, so that it is connected
    /// to itself.
    fn is_accepted_here(&self, dialled: &Entry) -> bool {
        let Ok(local) = dialled.link.stream.lock().socket().local_addr() else { return false };
        self.links.values().any(|entry| {
            entry.origin == Origin::Accepted
                && entry.link.stream.lock().socket().peer_addr().is_ok_and(|peer| peer == local)
        })
    }

    /// Cancels connection attempts to the same node as `kept`.
    fn cancel_dials(&mut self, now: Now, kept: usize, hello: &PeerHello) {
        let superfluous = |(token, entry): (&usize, &Entry)| match entry.origin {
            Origin::Dialled { target, .. } if *token != kept && entry.peer.is_none() => {
                self.leads_to(target, hello).then_some((*token, target))
            }
            _ => None,
        };
        let mut cancelled = self.names.unresolved(hello, hello.peer.parse().ok().as_ref());
        for (token, target) in self.links.iter().filter_map(superfluous).collect::<Vec<_>>() {
            self.close(token);
            cancelled.push(target);
        }
        for target in cancelled {
            self.names.forget(target);
            self.schedule.ended(now.monotonic, target, hello.node);
        }
    }

    fn close(&mut self, token: usize) -> Option<Entry> {
        let mut entry = self.links.remove(&token)?;
        entry.link.stream.recall();
        entry.link.stream.lock().close();
        if let Err(error) = self.registry.deregister(entry.link.stream.lock().socket_mut()) {
            tracing::debug!(event = "socket_failed", %error, "cannot deregister a closed connection");
        }
        Some(entry)
    }

    /// Logs a refused connection, at most every few seconds, so that a flood of connections does
    /// not flood the log.
    fn log_rejection(&mut self, now: Now, why: &str) {
        let (quiet_until, count) = &mut self.rejections;
        *count += 1;
        if *quiet_until <= now.monotonic {
            tracing::warn!(
                event = "peer_rejected",
                why,
                count = *count,
                "peer connection rejected"
            );
            self.rejections = (now.monotonic + LOG_PAUSE, 0);
        }
    }

    /// Logs every few seconds what a joining node waits for.
    fn log_progress(&mut self, now: Now) {
        if now.monotonic < self.next_log {
            return;
        }
        self.next_log = now.monotonic + LOG_PAUSE;
        if self.schedule.is_joining() && self.schedule.has_no_link() {
            let seeds = self.schedule.describe_seeds();
            if !seeds.is_empty() {
                tracing::warn!(event = "seeds_silent", seeds, "no seed has responded yet");
            }
        }
    }
}
