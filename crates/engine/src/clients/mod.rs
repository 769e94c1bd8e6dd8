//! Clients connected to this node: authentication, access rules, quotas, publishing and consuming.

mod access;
pub(crate) mod confirmations;
mod connection;
mod connection_slots;
mod consumer_info;
mod jobs;
mod keys;
mod leader_watchers;
mod named_producers;
mod peeks;
mod publish;
mod pulls;
mod quotas;
mod subscriptions;

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use swarmmq_queues::outcome::Outcome;
use swarmmq_replica::shard::{Response, delivery::SubscriberId, set::ShardIndex};

use self::{
    connection::Connection, connection_slots::ConnectionSlots, leader_watchers::LeaderWatchers,
    named_producers::NamedProducers, quotas::PrincipalUsage, subscriptions::Subscriber,
};
use crate::{
    context::Context,
    login_throttle::Guard,
    messages::{action::Completed, io::ConnectionId, purpose::Purpose},
};

#[cfg(test)]
pub(crate) use self::connection::is_for_node;
#[cfg(test)]
use crate::messages::action::Client;

/// Counts since the process started.
#[derive(Debug, Default)]
pub(crate) struct ClientTotals {
    pub(crate) accepted: u64,
    pub(crate) deduplicated: u64,
    /// Refused messages, by reason.
    pub(crate) refused: BTreeMap<&'static str, u64>,
    pub(crate) publish_frames: u64,
    pub(crate) connections: u64,
    pub(crate) refused_connections: u64,
    pub(crate) malformed: u64,
    /// How often a quota slowed down a principal.
    pub(crate) pauses: u64,
}

/// Clients connected to this node, and what they consume.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    connections: BTreeMap<ConnectionId, Connection>,
    /// Counts failed authentications by source address.
    guard: Guard,
    connection_slots: ConnectionSlots,
    producers: NamedProducers,
    /// Usage of principals, for their quotas.
    principals: PrincipalUsage,
    leader_watchers: LeaderWatchers,
    key_watchers: keys::KeyWatchers,
    /// Index of the cluster shard up to which changes of principals have been enforced.
    access_seen: u64,
    enforced: access::Enforced,
    /// Latest removal for which subscriptions were checked.
    removals_seen: u64,
    /// Connections with bytes to send.
    unflushed: BTreeSet<ConnectionId>,
    subscribers: BTreeMap<SubscriberId, Subscriber>,
    pulls: pulls::Pulls,
    peeks: peeks::Peeks,
    settlements: BTreeMap<u64, subscriptions::PendingFrame>,
    /// Joins that were refused, and wait for their repetition.
    rejoins: Vec<(SubscriberId, ShardIndex)>,
    pub(crate) totals: ClientTotals,
    pub(crate) confirmations: confirmations::Confirmations,
}

impl Clients {
    /// Handles the response to a request of a client.
    pub(crate) fn completed(&mut self, cx: &mut Context, completed: Completed) {
        let Completed { purpose, from, response, is_unsure, .. } = completed;
        match purpose {
            Purpose::Publish { connection, request, count, bytes, received, .. } => {
                let runs = self.outcomes(count, is_unsure, &response);
                self.confirmations.responded(cx, from, received, bytes, &runs);
                self.published(connection, request, (count, bytes), runs);
            }
            Purpose::Pull { pull, shard } => self.pull_responded(cx, pull, shard, response),
            Purpose::Await { group, shard } => self.line_woken(cx, &group, shard, &response),
            Purpose::Plain { connection, request, .. }
            | Purpose::Receipt { connection, request, .. } => {
                let response = match (purpose, response) {
                    // An earlier copy of the request may be what has ended the lease.
                    (Purpose::Receipt { .. }, Response::Committed(Outcome::Refused(code)))
                        if is_unsure =>
                    {
                        Response::Unknown(code)
                    }
                    (_, response) => response,
                };
                self.plain(connection, request, &response);
            }
            Purpose::Join { subscriber, shard } => {
                self.joined(cx, subscriber, shard, from, response)
            }
            Purpose::Settle { settlement, positions } => {
                self.settled(cx, settlement, &positions, &response)
            }
            Purpose::ReturnParked { subscriber, shard, lease } => {
                self.parked_returned(subscriber, shard, lease)
            }
            Purpose::Peek(of) => self.peeked(of, response),
            Purpose::Job { connection, request, .. } => {
                self.job_responded(connection, request, response, is_unsure);
            }
            Purpose::Operation(_) | Purpose::Move(_) | Purpose::Relay(_) => {}
            Purpose::Departure | Purpose::Ignore => {}
        }
    }

    /// The cluster shard has applied more: enforces changed rules, ends subscriptions to
    /// removed addresses and groups, and follows moved ones.
    pub(crate) fn cluster_changed(&mut self, cx: &mut Context) {
        let applied = cx.shards.cluster_shard().state().applied;
        self.leader_watchers.knows(applied);
        if std::mem::replace(&mut self.access_seen, applied) != applied {
            self.enforce_access(cx);
            self.end_removed(cx);
            self.follow_moves(cx);
            self.pulls.follow_moves(cx);
        }
        self.announce_keys(cx);
    }

    /// Takes the settings of latencies, and tells clients the policies.
    pub(crate) fn tune(&mut self, settings: &swarmmq_admin::settings::ClusterSettings) {
        self.confirmations.latency.follow(&settings.measured);
        self.leader_watchers.outdated();
    }

    /// A shard has another leader, or none.
    pub(crate) fn leader_changed(&mut self, cx: &mut Context, shard: ShardIndex) {
        self.leader_watchers.outdated();
        self.follow_leader(cx, shard);
    }

    /// Bytes to send, by connection. Connections that were refused or have broken a rule are closed
    /// and listed in `closes`.
    pub(crate) fn flush(
        &mut self,
        cx: &mut Context,
        sends: &mut Vec<(ConnectionId, BytesMut)>,
        closes: &mut Vec<ConnectionId>,
    ) {
        self.peeks.flushed(cx);
        for id in std::mem::take(&mut self.unflushed) {
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            if !connection.out.is_empty() {
                sends.push((id, connection.out.split()));
            }
            if connection.closing {
                closes.push(id);
                self.disconnected(cx, id, None);
            }
        }
    }

    /// Changes how many clients may be connected at a time.
    pub(crate) fn set_slots(&mut self, clients_max: usize) {
        self.connection_slots.max = clients_max;
    }

    /// Whether the client of `connection` has authenticated.
    pub(crate) fn is_authenticated(&self, connection: ConnectionId) -> bool {
        self.connections.get(&connection).is_some_and(Connection::is_ready)
    }

    /// Number of open connections.
    pub(crate) fn connection_count(&self) -> usize {
        self.connections.len()
    }

    /// Number of open subscriptions.
    pub(crate) fn subscription_count(&self) -> usize {
        self.subscribers.len()
    }
}

#[cfg(test)]
impl Clients {
    pub(crate) fn connection_ids(&self) -> Vec<ConnectionId> {
        self.connections.keys().copied().collect()
    }

    pub(crate) fn subscription_ids(&self) -> Vec<u64> {
        self.subscribers.keys().map(|id| id.0).collect()
    }

    /// Operations of a client that are running.
    pub(crate) fn operation_count(&self, connection: ConnectionId) -> usize {
        self.connections[&connection].operations
    }

    /// Counts an operation of a client, as if it had requested one.
    pub(crate) fn begin_operation(&mut self, connection: ConnectionId, request: u64) -> Client {
        let state = self.connections.get_mut(&connection).expect("a connected client");
        state.operations += 1;
        let identity = state.identity.clone().expect("an authenticated client");
        let reserved = state.account.reserve(crate::budget::Budget::Requests, u64::MAX, 0);
        Client {
            connection,
            request,
            identity,
            source: state.source,
            reserved: reserved.unwrap().into(),
        }
    }

    /// Whether no request waits for a response, and nothing is left to be sent.
    pub(crate) fn has_no_requests(&self) -> bool {
        self.settlements.is_empty() && self.unflushed.is_empty()
    }

    /// Bytes of a client's messages that wait for a response.
    pub(crate) fn in_flight_bytes(&self, connection: ConnectionId) -> u64 {
        self.connections[&connection].publishing.bytes
    }
}
