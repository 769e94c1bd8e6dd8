//! The connections of a producer: one gateway connection to any node, and direct connections to
//! leaders.
//!
//! The choice of a connection affects only speed, because every node accepts every frame. The
//! `producer` module ensures the one rule for safety: a lane changes its connection only when it
//! has no unanswered frames on the old one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::connection_selection::ConnectionSelector;
use swarmmq_protocol::{
    id::{NodeId, ShardId},
    time::Instant,
};

/// Identifies a connection of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Via {
    /// The gateway connection, to any node. All frames that do not belong to producers use it.
    Gateway,
    /// A direct connection to this node, because it leads shards.
    Direct(NodeId),
}

/// Messages and bytes that may still be sent before a response arrives.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) messages: u32,
    pub(super) bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Open {
    window: Window,
    /// The connection takes no new frames and closes when everything on it is answered.
    is_draining: bool,
}

/// The open connections and the known leaders of shards.
#[derive(Clone, Debug, Default)]
pub struct Connections {
    open: BTreeMap<Via, Open>,
    leaders: BTreeMap<ShardId, NodeId>,
    /// For leaders with a direct connection: whether the gateway connection is faster.
    selectors: BTreeMap<NodeId, ConnectionSelector>,
    /// Leaders of the shards that frames were sent to since the last
    /// [`Connections::take_wanted_leaders`], over any connection.
    wanted_leaders: BTreeSet<NodeId>,
}

impl Connections {
    /// Adds an open connection. `messages` and `bytes` limit what may be unanswered on it.
    pub fn connected(&mut self, via: Via, messages: u32, bytes: u64) {
        self.open.insert(via, Open { window: Window { messages, bytes }, is_draining: false });
        self.forget_response_times(via);
    }

    /// Stops sending new frames over this connection.
    pub fn drain(&mut self, via: Via) {
        if let Some(open) = self.open.get_mut(&via) {
            open.is_draining = true;
        }
    }

    /// Removes a connection.
    pub fn disconnected(&mut self, via: Via) {
        self.open.remove(&via);
        self.forget_response_times(via);
    }

    /// Forgets the response times of `via`, because they say nothing about the next connection.
    fn forget_response_times(&mut self, via: Via) {
        match via {
            Via::Gateway => self.selectors.clear(),
            Via::Direct(node) => drop(self.selectors.remove(&node)),
        }
    }

    /// Uses direct connections wherever they exist, whatever their response times.
    pub(super) fn prefer_direct(&mut self) {
        self.selectors.clear();
    }

    /// Records the response time of a frame for `shard`. Returns the shards that use another
    /// connection from now on.
    pub(super) fn on_response(
        &mut self,
        now: Instant,
        shard: ShardId,
        via: Via,
        response_time: Duration,
    ) -> Vec<ShardId> {
        let Some(leader) = self.leaders.get(&shard).copied() else { return Vec::new() };
        let has_choice =
            self.accepts_frames(Via::Gateway) && self.accepts_frames(Via::Direct(leader));
        if !has_choice || via != Via::Gateway && via != Via::Direct(leader) {
            return Vec::new();
        }
        let selector = self.selectors.entry(leader).or_insert_with(|| ConnectionSelector::new(now));
        if !selector.on_response(now, shard, via == Via::Gateway, response_time) {
            return Vec::new();
        }
        self.leaders.iter().filter(|(_, node)| **node == leader).map(|(shard, _)| *shard).collect()
    }

    /// Sets the leader of each data shard, by shard number. Returns the shards with a new leader.
    ///
    /// Where the leader is unknown, the previous one is kept. Changing the connection and back
    /// would only cost time.
    pub fn update_leaders(&mut self, leaders: &[Option<NodeId>]) -> Vec<ShardId> {
        let known =
            (0..).zip(leaders).filter_map(|(shard, leader)| Some((ShardId(shard), (*leader)?)));
        known
            .filter(|(shard, leader)| {
                self.leaders.insert(*shard, *leader).is_some_and(|old| old != *leader)
            })
            .map(|(shard, _)| shard)
            .collect()
    }

    pub(super) fn is_open(&self, via: Via) -> bool {
        self.open.contains_key(&via)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn all(&self) -> Vec<Via> {
        self.open.keys().copied().collect()
    }

    pub(super) fn window(&mut self, via: Via) -> Option<&mut Window> {
        self.open.get_mut(&via).map(|open| &mut open.window)
    }

    fn accepts_frames(&self, via: Via) -> bool {
        self.open.get(&via).is_some_and(|open| !open.is_draining)
    }

    /// Connection for frames of `shard`. Prefers the direct connection to its leader, unless the
    /// gateway connection is faster. Then come the gateway connection and any other open
    /// connection.
    pub(super) fn best(&self, shard: ShardId) -> Option<Via> {
        let prefers_gateway = |leader: &NodeId| {
            let selector = self.selectors.get(leader);
            selector.is_some_and(|selector| selector.uses_gateway(shard))
                && self.accepts_frames(Via::Gateway)
        };
        let direct = self.leaders.get(&shard).filter(|leader| !prefers_gateway(leader));
        let direct =
            direct.map(|leader| Via::Direct(*leader)).filter(|via| self.accepts_frames(*via));
        direct.or_else(|| self.open.keys().copied().find(|via| self.accepts_frames(*via)))
    }

    /// Notes that a frame for `shard` is being sent, so that a direct connection to its leader
    /// would be useful.
    pub(super) fn want_leader(&mut self, shard: ShardId) {
        if let Some(leader) = self.leaders.get(&shard) {
            self.wanted_leaders.insert(*leader);
        }
    }

    pub(super) fn take_wanted_leaders(&mut self, into: &mut BTreeSet<NodeId>) {
        into.append(&mut self.wanted_leaders);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(0);
    const OTHER: ShardId = ShardId(1);

    #[test]
    fn frames_go_to_the_leader_or_the_gateway_or_any_connected_node() {
        let mut connections = Connections::default();
        assert_eq!(connections.best(SHARD), None);
        connections.connected(Via::Direct(NodeId(3)), 1, 1);
        assert_eq!(
            connections.best(SHARD),
            Some(Via::Direct(NodeId(3))),
            "any node is better than none"
        );
        connections.connected(Via::Gateway, 1, 1);
        assert_eq!(connections.best(SHARD), Some(Via::Gateway));
        connections.update_leaders(&[Some(NodeId(3)), Some(NodeId(4))]);
        assert_eq!(connections.best(SHARD), Some(Via::Direct(NodeId(3))));
        assert_eq!(connections.best(OTHER), Some(Via::Gateway), "the direct connection is unused");
        connections.update_leaders(&[None, None]);
        assert_eq!(
            connections.best(SHARD),
            Some(Via::Direct(NodeId(3))),
            "a list that says less changes nothing"
        );
        connections.drain(Via::Direct(NodeId(3)));
        assert_eq!(connections.best(SHARD), Some(Via::Gateway));
        connections.disconnected(Via::Gateway);
        assert_eq!(connections.best(SHARD), None, "a draining connection gets no new frames");
    }

    #[test]
    fn direct_connections_are_requested_only_to_known_leaders() {
        let mut connections = Connections::default();
        connections.update_leaders(&[Some(NodeId(3))]);
        connections.want_leader(SHARD);
        connections.want_leader(OTHER);
        let mut wanted_leaders = BTreeSet::new();
        connections.take_wanted_leaders(&mut wanted_leaders);
        assert_eq!(wanted_leaders, BTreeSet::from([NodeId(3)]));
    }
}
