//! Simulated client connections: ordered byte streams with random delays, and their failures.

use bytes::BytesMut;
use swarmmq_protocol::frame::{self, FrameKind, FrameReader, Publish};
use swarmmq_session::reconnect::Attempt;

use super::{Event, Swarm, host::Arrival};
use crate::{
    client::{Purpose, Role},
    clock::{MILLISECOND, SECOND, instant, virtual_time},
};

/// Share of direct connections that fail although the node runs, in 1,000.
const UNREACHABLE_PER_MILLE: u64 = 100;

/// One connection between a client process and a node process.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) client: usize,
    pub(super) generation: u64,
    pub(super) host: usize,
    pub(super) boot: u64,
    /// Splits the bytes into frames, as the node does.
    pub(super) reader: FrameReader,
    /// The node reads no further bytes from it.
    pub(super) broken_at_node: bool,
    to_node_at: u64,
    to_client_at: u64,
    to_node_slow: Slowness,
    to_client_slow: Slowness,
    /// Bytes to the node no longer arrive.
    to_node_lost: bool,
    to_client_lost: bool,
    /// The node has noticed that it ended.
    node_knows: bool,
    /// The client has closed it, or its process has died.
    is_closed_by_client: bool,
}

/// Additional delay of one direction, and until when it applies.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Slowness {
    pub(super) until: u64,
    pub(super) by: u64,
}

impl Slowness {
    /// Additional delay of bytes that are sent at `at`.
    pub(super) fn at(self, at: u64) -> u64 {
        if at < self.until { self.by } else { 0 }
    }
}

impl Swarm {
    /// Whether bytes are on their way to a client.
    pub(super) fn awaits_bytes(&self, client: usize) -> bool {
        self.connections
            .values()
            .any(|state| state.client == client && state.to_client_at > self.at)
    }

    pub(super) fn latency(&mut self) -> u64 {
        if self.scheduling.chance(900) {
            self.scheduling.between(MILLISECOND / 20, MILLISECOND)
        } else {
            self.scheduling.between(MILLISECOND, 5 * MILLISECOND)
        }
    }

    /// Makes a client's attempt to connect. Some attempts at direct connections fail, as behind a
    /// firewall.
    pub(super) fn connect_client(
        &mut self,
        client: usize,
        generation: u64,
        purpose: Purpose,
        attempt: Attempt,
    ) {
        if self.clients[client].generation != generation
            || !self.clients[client].is_connecting(purpose)
        {
            return;
        }
        let mut hosts = self.hosts.iter();
        let host = hosts.position(|host| host.client_address() == attempt.server);
        let host = host.expect("clients know only addresses of hosts");
        let is_direct = matches!(purpose, Purpose::Direct(_));
        let is_blocked = is_direct && self.scheduling.chance(UNREACHABLE_PER_MILLE)
            || self.at < self.clients[client].unreachable_until;
        if self.hosts[host].is_up() && !is_blocked {
            self.connect(client, purpose, host, attempt);
        } else {
            self.clients[client].refused(instant(self.at), purpose);
            self.pump(client);
        }
    }

    fn connect(&mut self, client: usize, purpose: Purpose, host: usize, attempt: Attempt) {
        let generation = self.clients[client].generation;
        let number = self.next_connection;
        self.next_connection += 1;
        self.connections.insert(
            number,
            Connection {
                client,
                generation,
                host,
                boot: self.hosts[host].boot,
                reader: FrameReader::new(),
                broken_at_node: false,
                to_node_at: self.at,
                to_client_at: self.at,
                to_node_slow: Slowness::default(),
                to_client_slow: Slowness::default(),
                to_node_lost: false,
                to_client_lost: false,
                node_knows: false,
                is_closed_by_client: false,
            },
        );
        self.note("connected", client as u64, number, host as u64);
        let nonce = self.entropy.bytes();
        self.arrive(host, Arrival::Connected { connection: number, nonce });
        let nonce = self.entropy.bytes();
        self.clients[client].start_handshake(
            purpose,
            attempt.server,
            number,
            self.keys.keyring(),
            nonce,
        );
        self.pump(client);
        let deadline = virtual_time(attempt.deadline).max(self.at);
        self.push(deadline, Event::HandshakeTimeout { connection: number });
    }

    /// Gives up a connection whose handshake takes too long, because its node is paused. The client
    /// then tries another node.
    pub(super) fn handshake_timeout(&mut self, connection: u64) {
        let Some(state) = self.connections.get(&connection) else { return };
        let client = state.client;
        if self.clients[client].is_in_handshake(connection) {
            self.close_by_client(connection);
            self.client_disconnected(connection);
        }
    }

    pub(super) fn send_to_node(&mut self, connection: u64, bytes: BytesMut) {
        let latency = self.latency();
        let at = self.at + latency;
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.to_node_at = state.to_node_at.max(at + state.to_node_slow.at(self.at));
        let (at, client) = (state.to_node_at, state.client);
        self.check_lanes((client, connection), &bytes, at);
        self.push(at, Event::ToNode { connection, bytes });
    }

    /// Checks that no lane leaves an open connection on which its messages are still under way.
    /// Only slow connections are watched, because decoding takes time.
    fn check_lanes(&mut self, (client, connection): (usize, u64), bytes: &[u8], arrival: u64) {
        self.slow_lanes.retain(|_, (_, arrival)| *arrival > self.at);
        let is_slow = arrival > self.at + SECOND / 10;
        if !is_slow && self.slow_lanes.is_empty() {
            return;
        }
        let mut reader = FrameReader::new();
        reader.set_authenticated();
        reader.buffer().extend_from_slice(bytes);
        while let Ok(Some((header, body))) = reader.next_frame() {
            let is_publish = header.kind == FrameKind::Publish;
            let Some(Ok(Publish { batch, .. })) = is_publish.then(|| frame::decode(body)) else {
                continue;
            };
            let lane = (client, batch.lane().clone());
            if let Some((old, _)) = self.slow_lanes.get(&lane)
                && *old != connection
                && self.clients[client].purpose(*old).is_some()
            {
                let what = format!("{:?} has left connection {old} too early", lane.1);
                self.history.violation("lanes", what);
            }
            self.slow_lanes.extend(is_slow.then_some((lane, (connection, arrival))));
        }
    }

    /// Sends bytes to a client. `times`: when the leader of the shard sent the content, and when
    /// the client's node forwarded it.
    pub(super) fn send_to_client(&mut self, connection: u64, bytes: BytesMut, times: (u64, u64)) {
        self.trace.bytes(self.at, "node sends", connection, &bytes);
        let latency = self.latency();
        let at = self.at + latency;
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.to_client_at = state.to_client_at.max(at + state.to_client_slow.at(self.at));
        let at = state.to_client_at;
        let (sent_at, handed_at) = times;
        self.push(at, Event::ToClient { connection, sent_at, handed_at, bytes });
    }

    pub(super) fn reach_node(&mut self, connection: u64, bytes: &[u8]) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        let host = state.host;
        if state.to_node_lost || state.boot != self.hosts[host].boot {
            return;
        }
        state.reader.buffer().extend_from_slice(bytes);
        self.trace.bytes(self.at, "node receives", connection, bytes);
        self.arrive(host, Arrival::Bytes { connection });
    }

    /// Delivers bytes to a client. `times`: when the leader sent the content, and when the client's
    /// node forwarded it.
    pub(super) fn reach_client(&mut self, connection: u64, times: (u64, u64), bytes: &[u8]) {
        let Some(state) = self.connections.get(&connection) else { return };
        let (client, generation, host) = (state.client, state.generation, state.host);
        if state.to_client_lost || self.clients[client].generation != generation {
            return;
        }
        let Some(purpose) = self.clients[client].purpose(connection) else { return };
        self.note("client receives", client as u64, connection, bytes.len() as u64);
        self.sent_at = times.0;
        self.handed = (host, times.1);
        let broken = self.clients[client].receive(instant(self.at), purpose, bytes).is_err();
        self.process_results(client);
        if broken {
            if purpose == Purpose::Gateway {
                let last_bytes = self.clients[client].hang_up(instant(self.at));
                if !last_bytes.is_empty() {
                    self.send_to_node(connection, last_bytes);
                }
            }
            self.close_by_client(connection);
            self.client_disconnected(connection);
        } else {
            self.pump(client);
        }
    }

    /// Slows one direction down for a while; no data is lost, and neither end can notice.
    pub(super) fn slow(&mut self, connection: u64) {
        let slowness = Slowness {
            until: self.at + self.chaos.between(SECOND, 6 * SECOND),
            by: self.chaos.between(SECOND / 10, 5 * SECOND),
        };
        let to_node = self.chaos.chance(500);
        let Some(state) = self.connections.get_mut(&connection) else { return };
        *(if to_node { &mut state.to_node_slow } else { &mut state.to_client_slow }) = slowness;
    }

    /// Cuts a connection, as a proxy does that fails: bytes on their way are lost, and each end
    /// notices at its own time.
    pub(super) fn cut(&mut self, connection: u64) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.to_node_lost = true;
        state.to_client_lost = true;
        let owner = &mut self.clients[state.client];
        // The proxy of a consumer can stay down for longer than the node waits for a dead one.
        if matches!(owner.role, Role::Consumer(_)) && self.chaos.chance(300) {
            owner.unreachable_until = self.at + self.chaos.between(2 * SECOND, 4 * SECOND);
        }
        let slow = self.chaos.chance(300);
        let node = self.chaos.below(if slow { 3000 } else { 5 }) * MILLISECOND;
        let client = self.chaos.below(if slow { 500 } else { 5 }) * MILLISECOND;
        self.after(node, Event::NodeDisconnected { connection });
        self.after(client, Event::ClientDisconnected { connection });
    }

    /// Closes a connection because the node's process ends; what it sent may still arrive.
    pub(super) fn close_by_node(&mut self, connection: u64) {
        let lost = self.scheduling.chance(500);
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.to_node_lost = true;
        state.to_client_lost |= lost;
        let at = state.to_client_at.max(self.at);
        self.push(at, Event::ClientDisconnected { connection });
    }

    /// Closes a connection because the client's process ends or gives it up; what it sent may still
    /// arrive.
    pub(super) fn close_by_client(&mut self, connection: u64) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.to_client_lost = true;
        state.is_closed_by_client = true;
        let at = state.to_node_at.max(self.at);
        self.push(at, Event::NodeDisconnected { connection });
    }

    pub(super) fn node_disconnected(&mut self, connection: u64) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        let is_by_client = state.is_closed_by_client && !state.to_node_lost;
        state.to_node_lost = true;
        state.node_knows = true;
        let host = state.host;
        if state.boot == self.hosts[host].boot {
            self.note("closed at node", connection, 0, 0);
            self.arrive(host, Arrival::Disconnected { connection, is_by_client });
        }
    }

    pub(super) fn client_disconnected(&mut self, connection: u64) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.to_client_lost = true;
        let (client, generation) = (state.client, state.generation);
        if self.clients[client].generation != generation {
            return;
        }
        let Some(purpose) = self.clients[client].purpose(connection) else { return };
        self.note("closed at client", client as u64, connection, 0);
        self.clients[client].disconnected(instant(self.at), purpose);
        self.process_results(client);
        self.pump(client);
    }

    /// Forgets connections whose end both sides have noticed.
    pub(super) fn forget_connections(&mut self) {
        let (clients, hosts) = (&self.clients, &self.hosts);
        self.connections.retain(|number, state| {
            let used = clients[state.client].purpose(*number).is_some();
            let runs = hosts[state.host].boot == state.boot;
            used || runs && !state.node_knows
        });
    }

    /// Numbers of the connections that carry bytes, in order.
    pub(super) fn live_connections(&self) -> Vec<u64> {
        let live = self
            .connections
            .iter()
            .filter(|(_, state)| !state.to_node_lost && !state.to_client_lost);
        live.map(|(number, _)| *number).collect()
    }
}
