//! Decides when a client opens and closes direct connections to the leaders of the shards that it
//! publishes to.
//!
//! Nothing waits for a direct connection. If one fails, frames use the gateway connection for a
//! while. There is at most one per node and none to the gateway node itself. A connection that was
//! not useful for half a minute is closed.

use std::{collections::BTreeMap, time::Duration};

use super::reconnect::Attempt;
use swarmmq_protocol::{id::NodeId, time::Instant};

/// Most direct connections. With the default of 16 data shards a cluster has fewer leaders.
const CONNECTIONS_MAX: usize = 32;
/// Timeout of an attempt. A healthy leader answers faster; otherwise the gateway connection is the
/// better choice.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a connection that is not needed is closed.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// First pause after a connection failed or was lost. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_FIRST: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// A connection that lasted this long resets the pause.
const STABLE_FOR: Duration = Duration::from_secs(10);
/// How long a connection that takes no new frames waits for responses.
const DRAIN_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// No new attempt before this time.
    Paused {
        until: Instant,
    },
    Wanted,
    Connecting,
    Open {
        since: Instant,
    },
    /// The node is stopping.
    GoingAway,
    Draining {
        until: Instant,
    },
}

#[derive(Debug)]
struct Node {
    state: State,
    address: String,
    /// Length of the pause after the next failure.
    backoff: Duration,
    wanted_at: Instant,
}

/// Next action for the driver of the connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Connect, and check that this node responds. Then call
    /// [`DirectPool::connected`], or [`DirectPool::disconnected`] after a failure.
    Connect(NodeId, Attempt),
    /// Send no new frames over this connection.
    Drain(NodeId),
    /// Close the connection.
    Close(NodeId),
}

/// The direct connections of one client.
#[derive(Debug)]
pub struct DirectPool {
    /// Client address of each node.
    addresses: BTreeMap<NodeId, String>,
    gateway: Option<NodeId>,
    nodes: BTreeMap<NodeId, Node>,
    jitter: u64,
}

impl DirectPool {
    /// Starts without known nodes. `seed`: spreads the pauses of many clients.
    pub fn new(seed: u64) -> Self {
        Self { addresses: BTreeMap::new(), gateway: None, nodes: BTreeMap::new(), jitter: seed }
    }

    /// Sets the client addresses of the nodes.
    pub fn update_addresses(&mut self, addresses: &[(NodeId, String)]) {
        self.addresses = addresses.iter().cloned().collect();
    }

    /// Sets the node of the gateway connection. `None`: there is no gateway connection.
    pub fn set_gateway(&mut self, node: Option<NodeId>) {
        self.gateway = node;
    }

    /// Notes that frames are being sent for which a direct connection to `node` would be best.
    pub fn want(&mut self, now: Instant, node: NodeId) {
        let Some(address) = self.addresses.get(&node).filter(|_| self.gateway != Some(node)) else {
            return;
        };
        if !self.nodes.contains_key(&node) && self.nodes.len() >= CONNECTIONS_MAX {
            let can_forget =
                |known: &Node| matches!(known.state, State::Paused { until } if until <= now);
            let Some(other) =
                self.nodes.iter().find(|(_, known)| can_forget(known)).map(|(other, _)| *other)
            else {
                return;
            };
            self.nodes.remove(&other);
        }
        let known = self.nodes.entry(node).or_insert_with(|| Node {
            state: State::Paused { until: now },
            address: address.clone(),
            backoff: BACKOFF_FIRST,
            wanted_at: now,
        });
        known.wanted_at = now;
        if matches!(known.state, State::Paused { until } if until <= now) {
            known.address.clone_from(address);
            known.state = State::Wanted;
        }
    }

    /// Notes that the connection is open and authenticated.
    pub fn connected(&mut self, now: Instant, node: NodeId) {
        if let Some(known) = self.nodes.get_mut(&node) {
            known.state = State::Open { since: now };
        }
    }

    /// Notes that the connection failed or is lost.
    pub fn disconnected(&mut self, now: Instant, node: NodeId) {
        self.jitter = self
            .jitter
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let spread = 0.5 + (self.jitter >> 40) as f64 / (1u64 << 24) as f64;
        if let Some(known) = self.nodes.get_mut(&node) {
            if matches!(known.state, State::Open { since } if now.since(since) >= STABLE_FOR) {
                known.backoff = BACKOFF_FIRST;
            }
            known.state = State::Paused { until: now + known.backoff.mul_f64(spread) };
            known.backoff = (known.backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Notes that the node is stopping. Responses may still arrive.
    pub fn going_away(&mut self, node: NodeId) {
        if let Some(known) = self.nodes.get_mut(&node)
            && matches!(known.state, State::Open { .. })
        {
            known.state = State::GoingAway;
        }
    }

    /// Next action, if any. `is_drained`: whether everything sent over a direct connection is
    /// answered.
    pub fn poll(&mut self, now: Instant, is_drained: impl Fn(NodeId) -> bool) -> Option<Action> {
        for (node, known) in &mut self.nodes {
            match known.state {
                State::Wanted => {
                    known.state = State::Connecting;
                    let (server, deadline) = (known.address.clone(), now + CONNECT_TIMEOUT);
                    return Some(Action::Connect(*node, Attempt { server, deadline }));
                }
                State::Open { .. } | State::GoingAway => {
                    let is_going_away = known.state == State::GoingAway;
                    let is_idle = now.since(known.wanted_at) >= IDLE_MAX;
                    let has_moved = self.addresses.get(node) != Some(&known.address);
                    if is_going_away || is_idle || has_moved || self.gateway == Some(*node) {
                        known.state = State::Draining { until: now + DRAIN_MAX };
                        return Some(Action::Drain(*node));
                    }
                }
                State::Draining { until } => {
                    if until <= now || is_drained(*node) {
                        known.state = State::Paused { until: now + BACKOFF_FIRST };
                        return Some(Action::Close(*node));
                    }
                }
                State::Paused { .. } | State::Connecting => {}
            }
        }
        None
    }

    /// Next time at which [`DirectPool::poll`] has an action without any input.
    pub fn next_wake(&self) -> Option<Instant> {
        let wakes = self.nodes.values().filter_map(|known| match known.state {
            State::Open { .. } => Some(known.wanted_at + IDLE_MAX),
            State::Draining { until } => Some(until),
            _ => None,
        });
        wakes.min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: NodeId = NodeId(1);
    const TWO: NodeId = NodeId(2);

    fn at(seconds: u64) -> Instant {
        Instant::from_millis(1_000_000 + seconds * 1000)
    }

    fn addresses() -> Vec<(NodeId, String)> {
        vec![(ONE, "one".into()), (TWO, "two".into())]
    }

    fn actions(pool: &mut DirectPool, now: Instant) -> Vec<Action> {
        std::iter::from_fn(|| pool.poll(now, |_| true)).collect()
    }

    /// An attempt to connect to node two that starts at second `from`.
    fn connect_two(server: &str, from: u64) -> Action {
        Action::Connect(TWO, Attempt { server: server.into(), deadline: at(from + 1) })
    }

    /// Gateway connection to node one, direct connection to node two.
    fn open() -> DirectPool {
        let mut pool = DirectPool::new(1);
        pool.update_addresses(&addresses());
        pool.set_gateway(Some(ONE));
        pool.want(at(0), TWO);
        assert_eq!(actions(&mut pool, at(0)), [connect_two("two", 0)]);
        pool.connected(at(0), TWO);
        pool
    }

    #[test]
    fn a_leader_is_connected_once_and_only_if_its_address_is_known_and_it_is_not_the_gateway() {
        let mut pool = open();
        for node in [ONE, TWO, NodeId(9)] {
            pool.want(at(1), node);
        }
        assert_eq!(actions(&mut pool, at(1)), []);
    }

    #[test]
    fn pauses_grow_while_a_node_is_unreachable() {
        let mut pool = open();
        pool.disconnected(at(0), TWO);
        let mut pauses = Vec::new();
        let mut now = 0;
        for _ in 0..5 {
            let began = now;
            while actions(&mut pool, at(now)).is_empty() {
                now += 1;
                pool.want(at(now), TWO);
            }
            pauses.push(now - began);
            pool.disconnected(at(now), TWO);
        }
        assert!((1..=4).contains(&pauses[0]), "{pauses:?}");
        assert!((16..=49).contains(&pauses[4]), "{pauses:?}");
    }

    #[test]
    fn a_long_lived_connection_is_soon_reopened_after_a_loss() {
        let mut pool = open();
        for round in 1..6 {
            let now = round * 100;
            pool.disconnected(at(now), TWO);
            pool.want(at(now + 4), TWO);
            assert_eq!(actions(&mut pool, at(now + 4)), [connect_two("two", now + 4)]);
            pool.connected(at(now + 4), TWO);
        }
    }

    #[test]
    fn a_connection_closes_when_idle_or_when_its_node_moves_stops_or_becomes_the_gateway() {
        let mut idle = open();
        assert_eq!(idle.next_wake(), Some(at(30)));
        assert_eq!(actions(&mut idle, at(30)), [Action::Drain(TWO), Action::Close(TWO)]);
        let mut moved = open();
        moved.update_addresses(&[(ONE, "one".into()), (TWO, "elsewhere".into())]);
        assert_eq!(actions(&mut moved, at(1)), [Action::Drain(TWO), Action::Close(TWO)]);
        moved.want(at(10), TWO);
        assert_eq!(actions(&mut moved, at(10)), [connect_two("elsewhere", 10)]);
        let mut stopping = open();
        stopping.going_away(TWO);
        assert_eq!(actions(&mut stopping, at(1)), [Action::Drain(TWO), Action::Close(TWO)]);
        let mut gateway = open();
        gateway.set_gateway(Some(TWO));
        assert_eq!(actions(&mut gateway, at(1)), [Action::Drain(TWO), Action::Close(TWO)]);
    }

    #[test]
    fn a_closing_connection_waits_for_responses_for_a_limited_time() {
        let mut pool = open();
        pool.going_away(TWO);
        assert_eq!(pool.poll(at(1), |_| false), Some(Action::Drain(TWO)));
        assert_eq!(pool.poll(at(1), |_| false), None);
        assert_eq!(pool.next_wake(), Some(at(6)));
        assert_eq!(pool.poll(at(6), |_| false), Some(Action::Close(TWO)));
    }

    #[test]
    fn the_number_of_direct_connections_is_limited() {
        let mut pool = DirectPool::new(1);
        let many: Vec<_> =
            (1..=CONNECTIONS_MAX as u16 + 5).map(|n| (NodeId(n), "x".to_owned())).collect();
        pool.update_addresses(&many);
        many.iter().for_each(|(node, _)| pool.want(at(0), *node));
        assert_eq!(actions(&mut pool, at(0)).len(), CONNECTIONS_MAX);
    }
}
