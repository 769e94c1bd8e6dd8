//! The connections of clients: accepts them, passes their frames to the node, writes its output,
//! and bounds their number, their buffers and their time.
//!
//! Absent here: what frames mean.

use std::{
    collections::{BTreeMap, VecDeque},
    io::ErrorKind,
    sync::Arc,
    time::Duration,
};

use bytes::BytesMut;
use mio::{Interest, Registry, Token, event::Event, unix::SourceFd};
use swarmmq_engine::node::{ConnectionId, Input, Node, Now};
use swarmmq_protocol::{
    frame::FRAME_HEADER_BYTES, handshake::Endpoint, limits::UNAUTHENTICATED_TIME_MAX,
    principal::ROOT, time::Instant,
};
use swarmmq_tls::Name;

use crate::{
    buffers::Buffers,
    clock::{self, Stopwatch},
    config::Limits,
    framer::Framer,
    io_threads::{Pool, Socket},
    link::{Link, ReadState},
    listener::{Listener, source_of},
    time_slices::TimeSlices,
    tls::{Certificates, Failures},
};

/// Token of the first connection. The lower ones are those of the event loop.
const FIRST_CONNECTION: usize = 3;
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

/// The client port and its connections. A connection's number is its token.
pub(super) struct ClientPort {
    /// `None` while draining, so that new connections are refused at once and clients try another
    /// node. Always `None` without the `ingress` role.
    listener: Option<Listener>,
    /// More connections may be waiting that were not accepted in the last iteration.
    has_queue: bool,
    registry: Registry,
    io_threads: Option<Arc<Pool>>,
    links: BTreeMap<usize, Link<Socket>>,
    /// The other end of each link. A socket that was reset no longer names it.
    peers: BTreeMap<usize, Endpoint>,
    links_max: usize,
    next_connection: usize,
    buffers: Buffers,
    buffer_bytes_max: usize,
    /// Unauthenticated connections, oldest first.
    unauthenticated: VecDeque<(Instant, usize)>,
    /// Closing connections with remaining output, oldest first.
    closing: VecDeque<(Instant, usize)>,
    slices: TimeSlices,
    /// Failed TLS sessions.
    failures: Failures,
    /// Connections that were closed to make room for others.
    shed: u64,
}

impl ClientPort {
    /// It accepts nothing before [`Self::set_links_max`].
    pub(super) fn new(
        listener: Option<Listener>,
        registry: Registry,
        io_threads: Option<Arc<Pool>>,
    ) -> Self {
        Self {
            listener,
            has_queue: false,
            registry,
            io_threads,
            links: BTreeMap::new(),
            peers: BTreeMap::new(),
            links_max: 0,
            next_connection: FIRST_CONNECTION,
            buffers: Buffers::default(),
            buffer_bytes_max: Limits::buffer_bytes(0),
            unauthenticated: VecDeque::new(),
            closing: VecDeque::new(),
            slices: TimeSlices::default(),
            failures: Failures::default(),
            shed: 0,
        }
    }

    /// Limits the open connections, authenticated or not.
    pub(super) fn set_links_max(&mut self, links_max: usize) {
        self.links_max = links_max;
    }

    /// Limits the buffers of all connections together.
    pub(super) fn set_buffer_bytes_max(&mut self, bytes_max: usize) {
        self.buffer_bytes_max = bytes_max;
    }

    pub(super) fn open_links(&self) -> usize {
        self.links.len()
    }

    pub(super) fn failures(&self) -> &Failures {
        &self.failures
    }

    /// Number of connections that were closed to make room for others.
    pub(super) fn shed(&self) -> u64 {
        self.shed
    }

    /// Whether no output waits for a socket.
    pub(super) fn is_quiet(&self) -> bool {
        self.links.values().all(|link| !link.blocked)
    }

    /// Whether input is left that no event will announce.
    pub(super) fn has_more(&self) -> bool {
        self.slices.has_waiting() || self.has_queue
    }

    /// When [`Self::poll`] has something to do by itself.
    pub(super) fn next_at(&self) -> Option<Instant> {
        let times = [
            self.unauthenticated.front().map(|(at, _)| *at),
            self.closing.front().map(|(at, _)| *at),
            self.listener.as_ref().and_then(Listener::retry_at),
        ];
        times.into_iter().flatten().min()
    }

    /// Connections are waiting at the listener.
    pub(super) fn wake(&mut self) {
        self.has_queue = true;
    }

    /// Closes the listener, and takes all connections back from the I/O threads.
    pub(super) fn begin_drain(&mut self) {
        self.listener = None;
        self.links.values_mut().for_each(|link| _ = link.stream.recall());
    }

    /// Accepts waiting connections, and closes those whose time is up.
    pub(super) fn poll(&mut self, now: Now, certificates: &Certificates, node: &mut Node) {
        let retry_at = self.listener.as_ref().and_then(Listener::retry_at);
        if self.has_queue || retry_at.is_some_and(|at| at <= now.monotonic) {
            self.accept(now, certificates, node);
        }
        self.close_late(now, node);
    }

    /// Handles an event of a connection. `budget`: the bytes that may still be read.
    pub(super) fn serve(
        &mut self,
        now: Now,
        connection: usize,
        event: &Event,
        budget: &mut usize,
        node: &mut Node,
    ) {
        if event.is_writable() {
            self.write(now, connection, node);
        }
        let Some(link) = self.links.get_mut(&connection) else { return };
        link.ended |= event.is_read_closed() || event.is_error();
        if event.is_readable() || link.ended {
            self.read(now, connection, budget, node);
        }
        self.limit_buffers(now, connection, node);
    }

    /// Begins an iteration, with the connections that the last one had no budget or no time for.
    pub(super) fn read_unread(&mut self, now: Now, budget: &mut usize, node: &mut Node) {
        for (principal, count) in self.slices.renew() {
            for _ in 0..count {
                let Some(connection) = self.slices.next_waiting(&principal) else { break };
                let Some(link) = self.links.get_mut(&connection) else { continue };
                link.unread = false;
                self.read(now, connection, budget, node);
                self.limit_buffers(now, connection, node);
            }
        }
    }

    /// Continues with a connection that an I/O thread has reported.
    pub(super) fn resume(
        &mut self,
        now: Now,
        connection: usize,
        budget: &mut usize,
        node: &mut Node,
    ) {
        // A failed write ends the connection, and its last frames must count.
        self.read(now, connection, budget, node);
        if self.links.get(&connection).is_some_and(|link| !link.closing) {
            self.write(now, connection, node);
        }
        self.limit_buffers(now, connection, node);
    }

    /// Queues output of the node, and writes what the socket takes.
    pub(super) fn send(&mut self, now: Now, id: ConnectionId, bytes: BytesMut, node: &mut Node) {
        let connection = id.0 as usize;
        let Some(link) = self.links.get_mut(&connection) else { return };
        link.queue(bytes);
        if !link.blocked {
            self.write(now, connection, node);
        }
        self.limit_buffers(now, connection, node);
    }

    /// Closes a connection once its output is written, or after [`CLOSING_TIME_MAX`].
    pub(super) fn finish(&mut self, now: Now, id: ConnectionId, node: &mut Node) {
        let connection = id.0 as usize;
        if self.links.get_mut(&connection).is_some_and(|link| link.stream.recall() || link.blocked)
        {
            self.write(now, connection, node);
        }
        let Some(link) = self.links.get_mut(&connection) else { return };
        link.begin_closing();
        if link.blocked && !link.ended {
            self.closing.push_back((now.monotonic + CLOSING_TIME_MAX, connection));
        } else {
            self.close(now, connection, node);
        }
    }

    /// Closes all client connections after the process was suspended. Its clients have long
    /// repeated their requests at other nodes, and a copy that arrives this late may not be
    /// recognized. `stopped`: the time since the previous iteration began.
    pub(super) fn end_stale_connections(&mut self, now: Now, stopped: Duration, node: &mut Node) {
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
            self.close(now, connection, node);
        }
    }

    fn accept(&mut self, now: Now, certificates: &Certificates, node: &mut Node) {
        self.has_queue = true;
        for _ in 0..UNAUTHENTICATED_PER_ITERATION {
            if !self.has_free_slot(now, node) {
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
                self.registry.register(&mut stream, Token(connection), Interest::READABLE)
            });
            if let Err(error) = ready {
                tracing::warn!(event = "socket_failed", %error, "cannot set up a client connection");
                continue;
            }
            let source = source_of(&stream).unwrap_or_default();
            let peer = stream.peer_addr().ok().map(Endpoint::of);
            match certificates.security().accept_client(stream) {
                Ok(stream) => {
                    let socket = Socket::new(
                        stream,
                        Framer::new(FRAME_HEADER_BYTES),
                        connection,
                        self.io_threads.clone(),
                    );
                    self.links.insert(connection, Link::new(socket))
                }
                Err(error) => {
                    tracing::warn!(event = "socket_failed", %error, "cannot set up a client connection");
                    continue;
                }
            };
            self.peers.extend(peer.map(|peer| (connection, peer)));
            tracing::debug!(event = "client_connected", connection, %source, "client connected");
            self.unauthenticated.push_back((now.monotonic + UNAUTHENTICATED_TIME_MAX, connection));
            let id = ConnectionId(connection as u64);
            node.handle(now, Input::Connected { connection: id, nonce: clock::random(), source });
        }
    }

    /// Whether another connection can be opened. At the limit it closes the oldest unauthenticated
    /// connection, unless that is younger than [`UNAUTHENTICATED_TIME_MIN`].
    fn has_free_slot(&mut self, now: Now, node: &mut Node) -> bool {
        if self.links.len() < self.links_max {
            return true;
        }
        let keeps = UNAUTHENTICATED_TIME_MAX - UNAUTHENTICATED_TIME_MIN;
        while let Some((at, connection)) = self.unauthenticated.front().copied()
            && at <= now.monotonic + keeps
        {
            self.unauthenticated.pop_front();
            if self.links.get(&connection).is_some_and(|link| !link.is_authenticated()) {
                self.shed += 1;
                self.close(now, connection, node);
                return true;
            }
        }
        false
    }

    /// Closes connections that did not authenticate in time or do not accept their remaining
    /// output.
    fn close_late(&mut self, now: Now, node: &mut Node) {
        // Connections that authenticated in time are only removed from the list.
        let mut closes_left = UNAUTHENTICATED_PER_ITERATION;
        while let Some((at, connection)) = self.unauthenticated.front().copied()
            && at <= now.monotonic
            && closes_left > 0
        {
            self.unauthenticated.pop_front();
            if self.links.get(&connection).is_some_and(|link| !link.is_authenticated()) {
                closes_left -= 1;
                self.close(now, connection, node);
            }
        }
        while let Some((at, connection)) = self.closing.front().copied()
            && at <= now.monotonic
        {
            self.closing.pop_front();
            self.close(now, connection, node);
        }
    }

    fn read(&mut self, now: Now, connection: usize, budget: &mut usize, node: &mut Node) {
        let Some(link) = self.links.get_mut(&connection) else { return };
        if link.closing {
            // No more input is accepted. If the peer is gone, do not wait for it to take output.
            if link.ended {
                self.close(now, connection, node);
            }
            return;
        }
        let id = ConnectionId(connection as u64);
        let time = self.slices.left(principal_of(node, id)).map(|left| (Stopwatch::start(), left));
        let is_over = || time.is_some_and(|(began, left)| began.elapsed() >= left);
        let reads = *budget > 0 && !link.is_interrupted && !is_over();
        let (state, taken) = if reads { link.read() } else { (ReadState::More, 0) };
        *budget = budget.saturating_sub(taken);
        let is_open = !reads && is_over() || take_frames(now, (id, link), node, is_over);
        time.inspect(|(began, _)| self.slices.spend(principal_of(node, id), began.elapsed()));
        match if link.is_interrupted { ReadState::More } else { state } {
            _ if !is_open => return,
            ReadState::Drained => {}
            ReadState::More if link.unread => {}
            ReadState::More => {
                link.unread = true;
                self.slices.postpone(principal_of(node, id), connection);
            }
            ReadState::Closed => {
                let Some(failure) = link.stream.lock().failure().cloned() else {
                    return self.closed_by_peer(now, connection, node);
                };
                let from = link.stream.lock().socket().peer_addr().ok();
                self.failures.count(now.monotonic, "client", from, &failure);
                return self.close(now, connection, node);
            }
        }
        // Reading advanced the TLS session: it has output of its own, or accepts data that was
        // blocked.
        if link.stream.has_unsent() || link.blocked {
            self.write(now, connection, node);
        }
    }

    fn write(&mut self, now: Now, connection: usize, node: &mut Node) {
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
                    if let Err(error) = self.registry.reregister(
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
                    self.close(now, connection, node);
                }
            }
            Err(error) => {
                tracing::debug!(event = "client_disconnected", connection, %error, "client connection lost");
                match error.kind() {
                    ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => {
                        self.closed_by_peer(now, connection, node);
                    }
                    _ => self.close(now, connection, node),
                }
            }
        }
    }

    /// Counts the buffers of a connection. Returns whether their size has changed.
    fn count_buffers(&mut self, connection: usize, node: &Node) -> bool {
        let Some(bytes) = self.links.get_mut(&connection).and_then(Link::recount) else {
            return false;
        };
        let id = ConnectionId(connection as u64);
        self.buffers.set(connection, bytes, || principal_of(node, id).to_owned());
        true
    }

    /// Counts the buffers of a connection, and closes connections while all take too much memory.
    fn limit_buffers(&mut self, now: Now, connection: usize, node: &mut Node) {
        if !self.count_buffers(connection, node)
            || self.buffers.victim(self.buffer_bytes_max).is_none()
        {
            return;
        }
        // I/O threads empty buffers without a report.
        self.buffers.holders().into_iter().for_each(|it| _ = self.count_buffers(it, node));
        while let Some((connection, principal)) = self.buffers.victim(self.buffer_bytes_max) {
            tracing::warn!(
                event = "client_too_slow",
                connection,
                principal,
                "closing a client connection: the buffers of all clients are full"
            );
            self.shed += 1;
            self.close(now, connection, node);
        }
    }

    /// Closes a connection for a reason that says nothing about its client.
    fn close(&mut self, now: Now, connection: usize, node: &mut Node) {
        self.remove(now, connection, None, node);
    }

    fn closed_by_peer(&mut self, now: Now, connection: usize, node: &mut Node) {
        self.remove(now, connection, self.peers.get(&connection).copied(), node);
    }

    /// * `closer`: the other end, if that has closed the connection.
    fn remove(&mut self, now: Now, connection: usize, closer: Option<Endpoint>, node: &mut Node) {
        let Some(mut link) = self.links.remove(&connection) else { return };
        self.peers.remove(&connection);
        tracing::debug!(event = "client_disconnected", connection, "client disconnected");
        self.buffers.set(connection, 0, String::new);
        link.stream.recall();
        link.stream.lock().close();
        if let Err(error) = self.registry.deregister(link.stream.lock().socket_mut()) {
            tracing::debug!(event = "socket_failed", %error, "cannot deregister a closed connection");
        }
        let connection = ConnectionId(connection as u64);
        let input = match closer {
            Some(peer) => Input::ClosedByPeer { connection, peer },
            None => Input::Disconnected { connection },
        };
        node.handle(now, input);
    }
}

/// Connections that have not authenticated count as root's. They have small limits of their own.
fn principal_of(node: &Node, connection: ConnectionId) -> &str {
    node.principal_of(connection).unwrap_or(ROOT)
}

/// Passes complete frames to the node until the time `is_over`, but at least one. False: the
/// connection has sent something else.
fn take_frames(
    now: Now,
    (id, link): (ConnectionId, &mut Link<Socket>),
    node: &mut Node,
    is_over: impl Fn() -> bool,
) -> bool {
    link.is_interrupted = false;
    while !link.is_interrupted {
        let (header, body) = match link.next_frame() {
            Ok(Some(frame)) => frame,
            Ok(None) => break,
            Err(error) => {
                link.stream.recall();
                link.begin_closing();
                let request = link.next_request();
                node.handle(now, Input::Malformed { connection: id, request, error });
                return false;
            }
        };
        if !link.is_authenticated() {
            let stream = link.stream.lock();
            let binding = stream.binding().expect("frames come after the handshake of TLS");
            let certificate = match stream.peer() {
                Some(Name::Client(name)) => Some(name.to_string()),
                _ => None,
            };
            drop(stream);
            node.handle(now, Input::Secured { connection: id, binding, certificate });
        }
        node.handle(now, Input::Frame { connection: id, header, body });
        if !link.is_authenticated() && node.is_authenticated(id) {
            link.set_authenticated();
            link.stream.lock().trust();
        }
        link.is_interrupted = is_over();
    }
    true
}
