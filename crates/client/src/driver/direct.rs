//! Direct connections to shard leaders. `protocol::session::direct_pool` decides when to open and
//! close them.
//!
//! The client never waits for a direct connection. Each attempt is its own task, and an unreachable
//! leader is skipped.

use std::{
    collections::{BTreeMap, BTreeSet},
    task::Poll,
};

use bytes::Bytes;
use swarmmq_protocol::{
    frame::{self, FrameHeader, Leaders, Pong},
    id::{ClusterId, NodeId},
    time::Instant,
};
use swarmmq_session::{
    direct_pool::{Action, DirectPool},
    keepalive::{self, Timeouts},
    producer_connections::Via,
};
use tokio::task::JoinSet;

use super::{background_attempt::ConnectResult, producers::Producers, tags};
use crate::{
    clock::Clock,
    connection::{Access, Connection},
};

/// Result of a connection attempt.
pub(super) type AttemptResult = (NodeId, ConnectResult);

pub(super) struct DirectConnections {
    pool: DirectPool,
    open: BTreeMap<NodeId, Connection>,
    attempts: JoinSet<AttemptResult>,
    wanted_nodes: BTreeSet<NodeId>,
}

/// An event on the direct connections.
pub(super) enum DirectEvent {
    /// A connection is readable or writable.
    Ready,
    /// A connection attempt ended.
    Attempted(Box<AttemptResult>),
}

impl DirectConnections {
    pub(super) fn new() -> Self {
        Self {
            pool: DirectPool::new(u64::from_be_bytes(crate::random())),
            open: BTreeMap::new(),
            attempts: JoinSet::new(),
            wanted_nodes: BTreeSet::new(),
        }
    }

    pub(super) fn set_gateway(&mut self, node: Option<NodeId>) {
        self.pool.set_gateway(node);
    }

    pub(super) fn update_leaders(&mut self, leaders: &Leaders) {
        self.pool.update_addresses(&leaders.nodes);
    }

    /// The open connections, for writing.
    pub(super) fn connections(&mut self) -> &mut BTreeMap<NodeId, Connection> {
        &mut self.open
    }

    /// Opens and closes connections as needed. Returns whether messages may now take another route.
    ///
    /// It opens none to the `next_gateway`, where that could take the place of the waiting one.
    pub(super) fn steer(
        &mut self,
        clock: Clock,
        access: &Access,
        producers: &mut Producers,
        next_gateway: Option<NodeId>,
    ) -> bool {
        let now = clock.now();
        let mut can_reroute = false;
        producers.take_wanted_leaders(&mut self.wanted_nodes);
        self.wanted_nodes.retain(|node| Some(*node) != next_gateway);
        while let Some(node) = self.wanted_nodes.pop_first() {
            self.pool.want(now, node);
        }
        while let Some(action) = self.pool.poll(now, |node| producers.is_drained(Via::Direct(node)))
        {
            match action {
                Action::Connect(node, attempt) => {
                    let access = access.clone();
                    self.attempts.spawn(async move {
                        (node, Connection::open(attempt, access, clock).await)
                    });
                }
                Action::Drain(node) => {
                    producers.drain(Via::Direct(node));
                    can_reroute = true;
                }
                Action::Close(node) => {
                    self.open.remove(&node);
                    producers.disconnected(Via::Direct(node));
                    can_reroute = true;
                }
            }
        }
        can_reroute
    }

    /// The nodes with an open direct connection.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.open.keys().copied().collect()
    }

    /// The result of a finished connection attempt, if there is one.
    pub(super) fn finished_attempt(&mut self) -> Option<AttemptResult> {
        self.attempts.try_join_next()?.ok()
    }

    /// Accepts a new connection if it leads to the expected node and cluster.
    pub(super) fn on_attempt(
        &mut self,
        now: Instant,
        (node, result): AttemptResult,
        cluster: Option<ClusterId>,
        producers: &mut Producers,
    ) {
        match result {
            Ok((connection, ready)) if ready.node == node && Some(ready.cluster) == cluster => {
                let welcome = &ready.welcome;
                let window = (welcome.publish_window_messages, welcome.publish_window_bytes);
                producers.connected(Via::Direct(node), window);
                self.pool.connected(now, node);
                self.open.insert(node, connection);
            }
            // The leader is unreachable from here, or its address leads to another node.
            Ok(_) | Err(_) => self.pool.disconnected(now, node),
        }
    }

    /// Reads frames from `node`. False: the connection is over; the returned frames are still
    /// valid.
    pub(super) fn read_frames(&mut self, node: NodeId) -> (Vec<(FrameHeader, Bytes)>, bool) {
        let Some(connection) = self.open.get_mut(&node) else { return (Vec::new(), true) };
        let mut is_open = matches!(connection.read(), Ok(true));
        let mut frames = Vec::new();
        loop {
            match connection.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(_) => {
                    is_open = false;
                    break;
                }
            }
        }
        (frames, is_open)
    }

    pub(super) fn going_away(&mut self, node: NodeId) {
        self.pool.going_away(node);
    }

    pub(super) fn pong(&mut self, node: NodeId, request: u64) {
        if let Some(connection) = self.open.get_mut(&node) {
            frame::encode(&Pong, request, &mut connection.out);
        }
    }

    pub(super) fn disconnected(&mut self, now: Instant, node: NodeId, producers: &mut Producers) {
        if self.open.remove(&node).is_some() {
            self.pool.disconnected(now, node);
            producers.disconnected(Via::Direct(node));
        }
    }

    /// Writes as much as the sockets accept, and pings quiet nodes.
    ///
    /// Returns the nodes whose connection is over, and whether it ended because the node did not
    /// respond.
    pub(super) fn write(&mut self, timeouts: Timeouts) -> Vec<(NodeId, bool)> {
        let mut over = Vec::new();
        for (node, connection) in &mut self.open {
            if connection.has_output() {
                connection.record_send();
            }
            let is_unresponsive = matches!(
                connection.poll_keepalive(timeouts, tags::REQUESTS << 48),
                Some(keepalive::Action::FailOver | keepalive::Action::Close)
            );
            if is_unresponsive || connection.write().is_err() {
                over.push((*node, is_unresponsive));
            }
        }
        over
    }

    /// Whether output is still waiting for the network.
    pub(super) fn has_output(&self) -> bool {
        self.open.values().any(Connection::has_output)
    }

    /// Waits for the next event on a direct connection or an attempt. Cancel safe.
    pub(super) async fn next_event(&mut self) -> DirectEvent {
        std::future::poll_fn(|context| {
            if self.open.values().any(|connection| connection.poll_ready(context).is_ready()) {
                return Poll::Ready(DirectEvent::Ready);
            }
            match self.attempts.poll_join_next(context) {
                Poll::Ready(Some(Ok(attempt))) => {
                    Poll::Ready(DirectEvent::Attempted(Box::new(attempt)))
                }
                // No attempt is pending, or the runtime dropped it.
                Poll::Ready(_) | Poll::Pending => Poll::Pending,
            }
        })
        .await
    }

    /// When [`DirectConnections::write`] has to check the connections.
    pub(super) fn next_wake(&self, timeouts: Timeouts) -> Option<tokio::time::Instant> {
        self.open.values().map(|connection| connection.next_keepalive(timeouts)).min()
    }

    /// When [`DirectConnections::steer`] has something to do.
    pub(super) fn next_step(&self) -> Option<Instant> {
        self.pool.next_wake()
    }
}
