//! Sends clients the list of shard leaders and their addresses, so that they can connect to leaders
//! directly.
//!
//! The list is only a hint: any node accepts any frame, and the log decides.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use swarmmq_admin::roles::ROLE_INGRESS;
use swarmmq_protocol::{frame::Leaders, id::NodeId, time::Instant};

use super::Clients;
use crate::{
    context::{Context, timers::Timer},
    messages::io::ConnectionId,
};

/// Pause between two lists. During elections, one list then covers several changes.
const ANNOUNCE_PAUSE: Duration = Duration::from_millis(100);

/// Clients that watch the list of leaders, and the list that they have.
#[derive(Debug, Default)]
pub(crate) struct LeaderWatchers {
    clients: BTreeSet<ConnectionId>,
    sent: Leaders,
    /// The address of each node on its latest link.
    ips: BTreeMap<NodeId, IpAddr>,
    /// Index of the cluster shard that `sent` takes into account.
    facts: u64,
    /// The list may have changed since it was sent.
    is_outdated: bool,
    /// No list is sent before this time.
    paused_until: Instant,
}

impl LeaderWatchers {
    /// Removes a closed connection.
    pub(super) fn unwatch(&mut self, connection: ConnectionId) {
        self.clients.remove(&connection);
    }

    /// Records that a leader or a policy has changed.
    pub(crate) fn outdated(&mut self) {
        self.is_outdated = true;
    }

    /// Records that the cluster shard is applied up to `applied`. Members may have joined, left or
    /// moved.
    pub(crate) fn knows(&mut self, applied: u64) {
        self.is_outdated |= applied != self.facts;
        self.facts = applied;
    }
}

impl Clients {
    /// Records the present IP address of another node, for the next list.
    pub(crate) fn node_located(&mut self, node: NodeId, ip: IpAddr) {
        self.leader_watchers.ips.insert(node, ip);
        self.leader_watchers.outdated();
    }

    /// Responds with the list that all other watchers have. Changes follow as soon as the next list
    /// is due.
    pub(crate) fn watch_leaders(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        request: u64,
    ) {
        if self.leader_watchers.clients.is_empty() {
            self.renew_leaders(cx);
        }
        let leaders = self.leader_watchers.sent.clone();
        self.send(connection, request, &leaders);
        self.leader_watchers.clients.insert(connection);
    }

    /// Sends a new list if leaders have changed and the pause is over.
    pub(crate) fn announce_leaders(&mut self, cx: &mut Context) {
        let watchers = &mut self.leader_watchers;
        if !watchers.is_outdated || watchers.clients.is_empty() {
            return;
        }
        if cx.now.monotonic < watchers.paused_until {
            return cx.timers.set(Timer::LeaderList, watchers.paused_until);
        }
        watchers.paused_until = cx.now.monotonic + ANNOUNCE_PAUSE;
        self.renew_leaders(cx);
    }

    /// Updates the list, and sends it to all watchers if it has changed.
    fn renew_leaders(&mut self, cx: &mut Context) {
        self.leader_watchers.is_outdated = false;
        let fresh = self.list_leaders(cx);
        if fresh == self.leader_watchers.sent {
            return;
        }
        for client in self.leader_watchers.clients.iter().copied().collect::<Vec<_>>() {
            self.send(client, 0, &fresh);
        }
        self.leader_watchers.sent = fresh;
    }

    fn list_leaders(&self, cx: &Context) -> Leaders {
        let members = cx.shards.catalog().members.nodes.iter();
        let gateways = members
            .filter(|(_, member)| member.roles & ROLE_INGRESS != 0 && !member.client.is_empty());
        let data = cx.shards.data().map(|index| cx.leaders.of(index));
        let ip = |(node, _): (&NodeId, _)| Some((*node, *self.leader_watchers.ips.get(node)?));
        Leaders {
            zones: gateways
                .clone()
                .filter_map(|(node, it)| Some((*node, it.zone.clone()?)))
                .collect(),
            ips: gateways.clone().filter_map(ip).collect(),
            nodes: gateways.map(|(node, member)| (*node, member.client.clone())).collect(),
            shards: data.map(|leader| leader.map(|(_, node)| node)).collect(),
            policy: cx.settings.policy,
        }
    }
}
