//! Follows what nodes announce about themselves: leaves a gateway without a majority, carries
//! generations from node to node, and keeps the cause for errors.
//!
//! `protocol::session::quorum_search` decides where to go.

use std::time::Duration;

use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::{Availability, Response},
    generation,
    id::ShardId,
};
use swarmmq_session::{
    quorum_search::Needs,
    reconnect::{ATTEMPT_TIMEOUT, Attempt},
};
use tokio::time::Instant;

use super::{
    background_attempt::ConnectResult,
    other_cluster,
    state::{Driver, Gateway},
};
use crate::{
    ConnectionState, Error,
    connection::{ConnectError, Connection},
};

/// Longest time that the first connection is kept from the program while other servers are tried.
pub(super) const FIRST_SEARCH_TIME_MAX: Duration = Duration::from_millis(1500);

impl Driver {
    /// Checks a new gateway connection. A fenced node serves only administration.
    pub(super) fn admit(&mut self, gateway: Gateway) -> ConnectResult {
        let gateway = self.same_cluster(gateway)?;
        let availability = &gateway.1.welcome.availability;
        self.carry(availability, Some(gateway.0.server()));
        if availability.is_fenced && !self.options.administration {
            return Err(ConnectError::transient(availability.reason.clone()));
        }
        Ok(gateway)
    }

    /// Rejects servers of another cluster: they would accept repeated messages as new ones.
    fn same_cluster(&self, (connection, ready): Gateway) -> ConnectResult {
        match self.cluster {
            Some(ours) if ours != ready.cluster => Err(other_cluster::refusal(ours, ready.cluster)),
            _ => Ok((connection, ready)),
        }
    }

    /// The error of every call while all servers belong to another cluster.
    pub(super) fn wrong_cluster(&self) -> Option<Error> {
        let is_wrong =
            |error: &&Error| matches!(error, Error::Failed { code: Code::WrongCluster, .. });
        self.reconnect.rejection().filter(is_wrong).cloned()
    }

    /// Ends what waits for the cluster, if another one has replaced it. Messages that may have been
    /// sent keep their deadlines, and then name the cause.
    pub(super) fn fail_in_wrong_cluster(&mut self) {
        let Some(error) = self.wrong_cluster() else { return };
        self.consumers.refuse(&error);
        self.explain_deadlines(Some(other_cluster::CAUSE.to_owned()));
        if let Error::Failed { code, message } = error {
            let response = Response { outcome: Outcome::Failed, code: code.number(), message };
            self.requests.refuse(&response);
        }
    }

    /// Remembers the generations that the node at `source` announces, and takes news to all other
    /// configured servers. A client may be the only one that reaches both sides of a partition.
    fn carry(&mut self, announced: &Availability, source: Option<&String>) {
        if !generation::carry(&mut self.access.generations, &announced.generations) {
            return;
        }
        let now = self.clock.now();
        for server in self.options.servers.iter().filter(|server| Some(*server) != source) {
            let attempt = Attempt { server: server.clone(), deadline: now + ATTEMPT_TIMEOUT };
            self.visits.spawn(Connection::open(attempt, self.access.clone(), self.clock));
        }
        // They may lead to expelled nodes. The handshake of a new one tells those.
        for node in self.direct.nodes() {
            self.direct.disconnected(now, node, &mut self.producers);
        }
    }

    /// Ends a connection that was opened only to carry generations. The node may know others.
    pub(super) fn on_visited(&mut self, result: ConnectResult) {
        if let Ok((connection, ready)) = result.and_then(|gateway| self.same_cluster(gateway)) {
            self.carry(&ready.welcome.availability, Some(connection.server()));
        }
    }

    /// Whether the program should wait for its client, because other servers are being tried.
    ///
    /// Its first request may be one that cannot be repeated, or that each node answers in its own
    /// way. An operator also waits until a conflict of generations would have come to light.
    pub(super) fn holds_first_connection(&self) -> bool {
        let is_visiting = self.options.administration && !self.visits.is_empty();
        self.unreported.is_some_and(|(until, _)| {
            (self.quorum_search.is_in_first_round() || is_visiting) && Instant::now() < until
        })
    }

    /// Handles a change of what the gateway can serve.
    pub(super) fn on_availability(&mut self, server: &str, availability: Availability) {
        self.carry(&availability, None);
        self.set_outage(server, &availability);
        self.quorum_search.on_availability(availability);
    }

    /// Makes the connection state and errors at a deadline say what the gateway cannot serve.
    pub(super) fn set_outage(&mut self, server: &str, gateway: &Availability) {
        let outage = (!gateway.is_complete()).then(|| gateway.reason.clone());
        let server = server.to_owned();
        self.states.set(match outage.clone() {
            Some(reason) => ConnectionState::Degraded { server, reason },
            None => ConnectionState::Connected { server },
        });
        self.explain_deadlines(outage);
    }

    /// Sets the cause that calls name when their deadline passes.
    pub(super) fn explain_deadlines(&mut self, outage: Option<String>) {
        self.producers.outage.clone_from(&outage);
        self.consumers.outage.clone_from(&outage);
        self.requests.outage = outage;
    }

    fn needs(&self) -> Needs {
        let has_requests = !self.requests.is_idle() || self.producers.is_resolving();
        let shards = self.producers.busy_shards().chain(self.consumers.shards());
        Needs {
            shards: shards.chain(has_requests.then_some(ShardId::CLUSTER)).collect(),
            has_subscriptions: !self.consumers.is_idle(),
        }
    }

    /// Tries another server if the gateway lacks something that this client needs.
    pub(super) fn search_quorum(&mut self) {
        if self.quorum_search.is_idle() {
            return;
        }
        // An operator who names one node wants the view of that node.
        let mut others = self.reconnect.other_servers(self.options.administration);
        if self.must_stay() {
            others.clear();
        }
        let needs = self.needs();
        if let Some(attempt) = self.quorum_search.poll(self.clock.now(), &needs, &others) {
            self.quorum_attempt.start(attempt, &self.access, self.clock);
        }
    }

    /// Returns the new connection if it replaces the gateway connection.
    pub(super) fn on_search_result(&mut self, result: ConnectResult) -> Option<Box<Gateway>> {
        let gateway = result.and_then(|gateway| self.admit(gateway)).ok();
        let found = gateway.as_ref().map(|(_, ready)| &ready.welcome.availability);
        let needs = self.needs();
        let is_better = self.quorum_search.on_result(self.clock.now(), &needs, found);
        gateway.filter(|_| is_better).map(Box::new)
    }

    /// Gives the program its client. False: it has stopped waiting.
    pub(super) fn report_connected(&mut self) -> bool {
        let Some((_, connected)) = self.unreported.take() else { return true };
        self.first.take().is_none_or(|first| first.send(Ok(connected)).is_ok())
    }
}
