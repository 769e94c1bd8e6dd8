//! Moves the gateway connection to the node that leads the shards of this client's consumers.
//!
//! `protocol::session::gateway_selection` decides when. A second connection is opened first. The
//! move happens when no request is pending and no message is held. Busy consumers have no such
//! moment. They keep their requests back until the open ones have their responses, and then
//! reclaim what they hold at the new gateway.

use std::time::Duration;

use swarmmq_protocol::{
    frame::Leaders,
    handshake::ClientReady,
    id::{NodeId, ShardId, Zone},
    time::Instant,
};
use swarmmq_session::{
    gateway_selection::GatewaySelector,
    reconnect::{ATTEMPT_TIMEOUT, Attempt, Reconnect},
};

use super::background_attempt::{BackgroundAttempt, ConnectResult};
use crate::{
    Error,
    clock::Clock,
    connection::{Access, Connection},
};

/// How long a second connection waits for such a moment.
const WAIT_MAX: Duration = Duration::from_secs(8);
/// After this time of it, busy consumers keep their requests back, for at most as long again.
const PATIENCE: Duration = Duration::from_secs(1);

pub(super) struct GatewaySelection {
    selector: GatewaySelector,
    /// Known leader of each data shard.
    leaders: Vec<Option<NodeId>>,
    attempt: BackgroundAttempt,
    /// The node that it is moving to.
    pub(super) target: Option<NodeId>,
    waiting: Option<(Box<(Connection, ClientReady)>, Instant)>,
    /// Until when consumers keep their requests back. It is set once for each second connection.
    pause_until: Option<Instant>,
}

impl GatewaySelection {
    pub(super) fn new() -> Self {
        Self {
            selector: GatewaySelector::new(u64::from_be_bytes(crate::random())),
            leaders: Vec::new(),
            attempt: BackgroundAttempt::default(),
            target: None,
            waiting: None,
            pause_until: None,
        }
    }

    /// The gateway connection now leads to `node`.
    pub(super) fn connected(&mut self, node: NodeId) {
        self.selector.connected(node);
        self.stop();
    }

    pub(super) fn update_leaders(&mut self, leaders: &Leaders, zone: Option<&Zone>) {
        self.leaders.clone_from(&leaders.shards);
        let near = leaders.zones.iter().filter(|(_, of_node)| Some(of_node) == zone);
        self.selector.set_near(near.map(|(node, _)| *node).collect());
    }

    /// The gateway connection broke. Nothing is due until there is a new one.
    pub(super) fn disconnected(&mut self) {
        self.selector.disconnected();
        self.stop();
    }

    /// Cancels a move in progress.
    fn stop(&mut self) {
        self.attempt.cancel();
        self.target = None;
        self.waiting = None;
        self.pause_until = None;
    }

    /// Starts a connection attempt if one is due. `reconnect` knows the addresses of the nodes.
    pub(super) fn steer(
        &mut self,
        clock: Clock,
        shards: impl Iterator<Item = ShardId>,
        reconnect: &Reconnect<Error>,
        access: &Access,
    ) {
        let now = clock.now();
        if self.waiting.as_ref().is_some_and(|(_, until)| *until <= now) {
            self.failed(now);
        }
        let leaders = shards.map(|shard| self.leaders.get(shard.0 as usize).copied().flatten());
        let due = self.selector.poll(now, leaders);
        if self.target.is_some() && self.target != self.selector.best() {
            // Leadership has moved to another node meanwhile.
            self.stop();
        }
        let Some(node) = due.filter(|_| self.target.is_none()) else { return };
        let Some(server) = reconnect.address(node).cloned() else {
            self.selector.failed(now);
            return;
        };
        self.target = Some(node);
        self.attempt.start(Attempt { server, deadline: now + ATTEMPT_TIMEOUT }, access, clock);
    }

    fn failed(&mut self, now: Instant) {
        self.selector.failed(now);
        self.stop();
    }

    /// Waits for the result of the attempt, or forever if there is none. Cancel safe.
    pub(super) async fn connect_result(&mut self) -> ConnectResult {
        self.attempt.result().await
    }

    /// Keeps the new connection until the gateway can move, if it leads to the intended node.
    pub(super) fn keep(&mut self, now: Instant, result: ConnectResult) {
        match result {
            Ok(gateway) if Some(gateway.1.node) == self.target => {
                self.waiting = Some((Box::new(gateway), now + WAIT_MAX));
            }
            _ => self.failed(now),
        }
    }

    /// Whether a second connection is ready.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Begins the pause of consumers that are `busy`, if that is due.
    pub(super) fn consider_pause(&mut self, now: Instant, is_busy: impl FnOnce() -> bool) {
        let has_waited = |(_, until): &(_, Instant)| now + WAIT_MAX >= *until + PATIENCE;
        if self.pause_until.is_none() && self.waiting.as_ref().is_some_and(has_waited) && is_busy()
        {
            self.pause_until = Some(now + PATIENCE);
        }
    }

    /// The end of the pause in which consumers send nothing. `None`: there is none now.
    pub(super) fn pause(&self, now: Instant) -> Option<Instant> {
        self.pause_until.filter(|until| now < *until)
    }

    /// Returns the new gateway connection. Call only while no request is pending.
    pub(super) fn take(&mut self, now: Instant) -> Option<Box<(Connection, ClientReady)>> {
        let (gateway, _) = self.waiting.take()?;
        self.selector.moved(now);
        Some(gateway)
    }

    /// When [`GatewaySelection::steer`] has something to do.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        match (&self.waiting, self.target) {
            (Some((_, until)), _) => Some(*until),
            (None, Some(_)) => None,
            (None, None) => self.selector.next_wake(),
        }
    }
}
