//! A principal that takes all it can get (promises P4 and P10), for simulated nodes and real ones.
//!
//! It draws an [`Attack`]: a few requests that it repeats without waiting for responses. While the
//! memory of a node grows, it continues and sends more. Otherwise it draws the next one. So it
//! needs no list of tables to find one without a bound.
//!
//! Not here: sockets, time and the verdict.

mod attack;
mod requests;

use std::collections::BTreeMap;

use bytes::BytesMut;
use swarmmq_protocol::{
    frame::{FrameKind, FrameReader},
    handshake::{ChannelBinding, ClientHandshake, Credential},
    id::KeyId,
    time::WallTime,
};

pub use self::attack::{Attack, draw_rights};
use self::requests::Requests;
use crate::rng::{Rng, Stream};

/// Its name, which is also the prefix of its addresses.
pub const PRINCIPAL: &str = "eve";

/// The address of another principal.
pub const FOREIGN: &str = "shop.orders";
/// The groups that it asks for there: its own, and those of the simulator's applications.
pub const FOREIGN_GROUPS: [&str; 3] = [PRINCIPAL, "alpha", "beta"];

/// Rounds after which it looks whether memory has grown.
const WINDOW_ROUNDS: u64 = 6;
/// Repetitions in a round at first. They double with each window that shows growth.
const REPETITIONS_MIN: u64 = 8;
const REPETITIONS_MAX: u64 = 256;
/// Growth for each repetition that keeps an attack going, in bytes.
const GROWTH_BYTES_MIN: u64 = 48;
/// Rounds after which an attack ends in any case.
const ROUNDS_MAX: u64 = 300;
/// A round ends when it has this many bytes.
const ROUND_BYTES_MAX: usize = 2 << 20;

/// What it knows of the cluster.
#[derive(Clone, Debug)]
pub struct Target {
    /// Number of nodes.
    pub nodes: usize,
    /// Number of data shards.
    pub shards: u32,
    /// Its keys.
    pub credential: Credential,
    /// Its key epoch, if it may publish.
    pub key_id: Option<KeyId>,
}

/// What to do with a connection. Its numbers are never used again.
#[derive(Debug)]
pub enum Move {
    /// Connect to the node with this index.
    Open(usize),
    /// Send whole frames.
    Send(BytesMut),
    /// Close it.
    Close,
}

struct Connection {
    reader: FrameReader,
    /// `None`: it is authenticated.
    handshake: Option<ClientHandshake>,
    out: BytesMut,
}

/// The greedy principal.
pub struct Tenant {
    rng: Rng,
    requests: Requests,
    connections: BTreeMap<u64, Connection>,
    opened: u64,
    /// Attacks that have begun.
    attacks: u64,
    /// Rounds of the present attack.
    rounds: u64,
    repetitions: u64,
    /// Most memory that each node had at the end of a window.
    peak_bytes: Vec<u64>,
    /// It has a group of its own at [`FOREIGN`].
    shares_address: bool,
}

impl Tenant {
    /// All its choices follow from `seed`.
    pub fn new(seed: u64, target: Target) -> Self {
        let mut rng = Rng::new(seed, Stream::Greed);
        Self {
            peak_bytes: vec![0; target.nodes],
            requests: Requests::new(target, Attack::draw(&mut rng, 1)),
            rng,
            connections: BTreeMap::new(),
            opened: 0,
            attacks: 1,
            rounds: 0,
            repetitions: REPETITIONS_MIN,
            shares_address: false,
        }
    }

    /// Aims every second attack at [`FOREIGN`], where a rule gives it a group.
    pub fn share_address(&mut self) {
        self.shares_address = true;
    }

    /// The present attack.
    pub fn attack(&self) -> &Attack {
        &self.requests.attack
    }

    /// Number of attacks that have begun.
    pub fn attacks(&self) -> u64 {
        self.attacks
    }

    /// Whether it wants the bytes of a connection. If not, they stay with the node.
    pub fn reads(&self, connection: u64) -> bool {
        let known = self.connections.get(&connection);
        known.is_some_and(|it| it.handshake.is_some() || self.attack().reads)
    }

    /// Names the TLS session of a connection that has just been opened.
    pub fn bind(&mut self, connection: u64, binding: ChannelBinding) {
        let handshake = self.connections.get_mut(&connection).and_then(|it| it.handshake.as_mut());
        handshake.expect("it has only sent its hello").bind(binding);
    }

    /// Takes bytes from a node.
    pub fn receive(&mut self, connection: u64, bytes: &[u8]) {
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.reader.buffer().extend_from_slice(bytes);
        // After bytes that it has not read, it cannot find the next frame.
        while let Ok(Some((header, body))) = state.reader.next_frame() {
            match &mut state.handshake {
                Some(handshake) => {
                    if let Ok(Some(ready)) = handshake.frame(header, body, &mut state.out) {
                        (state.handshake, self.requests.cluster) = (None, ready.cluster);
                    }
                }
                None if matches!(header.kind, FrameKind::Deliver | FrameKind::Pulled) => {
                    self.requests.keep_leases(connection, header.kind, body);
                }
                None => {}
            }
        }
    }

    /// A node has closed a connection.
    pub fn disconnected(&mut self, connection: u64) {
        self.connections.remove(&connection);
    }

    /// What it does next, by connection. Call it about every 20 ms.
    ///
    /// * `memory_bytes`: what each node uses now.
    pub fn round(&mut self, time: WallTime, memory_bytes: &[u64]) -> Vec<(u64, Move)> {
        self.rounds += 1;
        if self.rounds.is_multiple_of(WINDOW_ROUNDS) {
            self.follow_growth(memory_bytes);
        }
        let mut moves = self.connect();
        let Attack { connections, reconnects, .. } = *self.attack();
        let ready = self.connections.iter().filter(|(_, it)| it.handshake.is_none());
        let ready = Vec::from_iter(ready.map(|(number, _)| *number).rev().take(connections));
        if !ready.is_empty() {
            let frames = self.requests.round(time, &ready, self.repetitions, ROUND_BYTES_MAX);
            for (connection, bytes) in frames {
                self.connections.entry(connection).and_modify(|it| it.out.unsplit(bytes));
            }
        }
        let waiting = self.connections.iter_mut().filter(|(_, it)| !it.out.is_empty());
        moves.extend(waiting.map(|(number, it)| (*number, Move::Send(it.out.split()))));
        for connection in ready.into_iter().filter(|_| reconnects) {
            self.connections.remove(&connection);
            moves.push((connection, Move::Close));
        }
        moves
    }

    fn follow_growth(&mut self, memory_bytes: &[u64]) {
        let mut growth = 0;
        for (peak, now) in self.peak_bytes.iter_mut().zip(memory_bytes) {
            growth = now.saturating_sub(*peak).max(growth);
            *peak = (*now).max(*peak);
        }
        let grows = growth >= GROWTH_BYTES_MIN * self.repetitions * WINDOW_ROUNDS;
        // The first window only prepares addresses and groups.
        if self.rounds == WINDOW_ROUNDS || grows && self.rounds < ROUNDS_MAX {
            self.repetitions = (self.repetitions << u32::from(grows)).min(REPETITIONS_MAX);
            return;
        }
        self.attacks += 1;
        let mut attack = Attack::draw(&mut self.rng, self.attacks);
        if self.shares_address && self.attacks.is_multiple_of(2) {
            attack.aim_at_shared_address(&mut self.rng);
        }
        self.requests.begin(attack);
        (self.rounds, self.repetitions) = (0, REPETITIONS_MIN);
        self.peak_bytes.copy_from_slice(memory_bytes);
    }

    /// Opens the connections that the attack lacks. Those of earlier attacks stay.
    fn connect(&mut self) -> Vec<(u64, Move)> {
        let mut moves = Vec::new();
        while self.connections.len() < self.attack().connections {
            let (target, mut out) = (&self.requests.target, BytesMut::new());
            let nonce = self.rng.bytes();
            let handshake = ClientHandshake::start(target.credential.clone(), nonce, &mut out);
            let mut reader = FrameReader::new();
            reader.set_authenticated();
            self.opened += 1;
            let node = self.attack().node.unwrap_or(self.opened) as usize % target.nodes;
            self.connections
                .insert(self.opened, Connection { reader, handshake: Some(handshake), out });
            moves.push((self.opened, Move::Open(node)));
        }
        moves
    }
}
