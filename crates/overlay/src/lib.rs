//! The overlay of a cluster: which nodes are alive, and the best path to each.
//!
//! [`membership`] gossips and detects failures; [`routing`] measures links and chooses paths.
//! Neither calls the other. [`Overlay`] hands measured links to the first, which reports them to
//! all nodes, and the reports of all nodes to the second. It is what the rest of a node sees.
//!
//! Everything here is a hint. Absent: shards, messages, sockets and clocks.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod datagram;
#[cfg(test)]
mod lying_node_tests;
pub mod membership;
#[cfg(test)]
mod route_tests;
pub mod routing;
pub mod smoothing;
#[cfg(test)]
mod test_length;
pub mod tick;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use swarmmq_admin::{
    history::Body,
    overrides::Subject,
    route::{Route, RouteExplanation},
    settings::ClusterSettings,
};
use swarmmq_protocol::{id::NodeId, mac::DualKey, policy::Policy, time::Instant};

use crate::{
    datagram::DatagramError,
    membership::{
        Config, Membership,
        failure_detector::Verdict,
        fitness::Fitness,
        gossip::{Gossip, KnownPeer},
        signed_reports::{Load, Report},
    },
    routing::{
        Change, PathPolicy, Routing,
        flap_damping::Choice,
        link_measurements::{Links, PROBE_INTERVAL},
    },
};

/// Datagrams and probes that are due now.
#[derive(Debug, Default)]
pub struct Sending {
    /// Destination and content; each one goes into one UDP datagram.
    pub datagrams: Vec<(NodeId, Bytes)>,
    /// Neighbours to probe over the link.
    pub probes: Vec<NodeId>,
}

/// One node's view of all others: which are alive, and how to reach them. See [`Overlay::poll`] and
/// [`Overlay::reroute`].
#[derive(Debug)]
pub struct Overlay {
    membership: Membership,
    routing: Routing,
    next_sample: Instant,
    /// Other nodes must get a new report of this one at once.
    has_urgent_report: bool,
    me: NodeId,
    /// Liveness of each node, and whether it is slow.
    states: Vec<(Verdict, bool)>,
    has_link_changed: bool,
}

impl Overlay {
    /// Creates the view of a node that has just started.
    pub fn new(config: Config, now: Instant) -> Self {
        Self {
            me: config.me.node,
            states: Vec::new(),
            has_link_changed: false,
            routing: Routing::new(config.me.node, now),
            membership: Membership::new(config, now),
            next_sample: now,
            has_urgent_report: false,
        }
    }

    /// Sets the nodes that this one may talk to: members, and neighbours that are about to join.
    pub fn set_known_peers(&mut self, now: Instant, known_peers: BTreeMap<NodeId, KnownPeer>) {
        if self.membership.set_known_peers(now, known_peers) {
            let known_peers = self.membership.known_peers();
            self.routing.known_peers_changed(|node| known_peers.contains_key(&node));
        }
    }

    /// Replaces the secret that all nodes of the cluster share.
    pub fn set_secret(&mut self, secret: DualKey) {
        self.membership.set_secret(secret);
    }

    /// Sets the policy by which paths are chosen. With a static one no node counts as slow.
    pub fn set_policy(&mut self, policy: Policy) {
        if policy.is_adaptive() {
            self.routing.set_policy(PathPolicy::Cheapest);
        } else {
            self.routing.set_policy(PathPolicy::DirectOnly);
            self.membership.reset_fitness();
        }
    }

    /// Takes the policy, the costs and the limits from the settings.
    pub fn tune(&mut self, settings: &ClusterSettings) {
        self.routing.tune(settings);
        self.membership.tune(settings);
        self.set_policy(settings.policy);
    }

    /// Sets the current load of this node.
    pub fn set_load(&mut self, load: Load) {
        self.has_urgent_report |= self.membership.set_load(load);
    }

    /// Records a new connection with a neighbour.
    pub fn link_opened(&mut self, now: Instant, node: NodeId) {
        self.routing.link_opened(now, node);
        self.has_urgent_report = true;
    }

    /// Records the end of the connection with a neighbour.
    ///
    /// * `has_process_ended`: its host refuses connections, so its process ended too.
    pub fn link_closed(&mut self, now: Instant, node: NodeId, has_process_ended: bool) {
        self.routing.link_closed(now, node);
        if has_process_ended {
            self.routing.process_ended(node, self.membership.report(node).map(Report::process));
            self.membership.process_ended(now, node);
        }
        self.has_urgent_report = true;
    }

    /// Records that the host of `node` no longer refuses connections.
    pub fn process_may_run(&mut self, node: NodeId) {
        self.routing.process_may_run(node);
    }

    /// Records that something arrived over the link with a neighbour.
    pub fn packet_received(&mut self, now: Instant, node: NodeId) {
        self.routing.packet_received(now, node);
    }

    /// Records the response to a probe and its round trip.
    pub fn on_probe_response(&mut self, now: Instant, node: NodeId, rtt: Duration) {
        self.routing.on_probe_response(now, node, rtt);
    }

    /// Records the throughput of a link, in bytes per second, measured while more was waiting than
    /// the link accepted at once.
    pub fn throughput_measured(&mut self, now: Instant, node: NodeId, bytes: u64) {
        self.routing.throughput_measured(now, node, bytes);
    }

    /// Records that a packet to `destination` could not be forwarded over `link`, as reported by
    /// the node at its start. Returns whether the path in use contains that link.
    pub fn path_broken(
        &mut self,
        now: Instant,
        link: (NodeId, NodeId),
        destination: NodeId,
    ) -> bool {
        self.routing.path_broken(now, link, destination)
    }

    /// Records whether a node reports itself as slow.
    pub fn set_slow_by_own_report(&mut self, node: NodeId, is_slow: bool) {
        self.membership.set_slow_by_own_report(node, is_slow);
    }

    /// Handles a datagram; its sender gets no reply about the outcome. `Err`: it changed nothing.
    pub fn handle_datagram(&mut self, now: Instant, bytes: &[u8]) -> Result<(), DatagramError> {
        self.membership.handle_datagram(now, bytes)
    }

    /// Collects what is due to be sent. Call it when [`Overlay::next_wake`] is reached and after
    /// each burst of inputs.
    pub fn poll(&mut self, now: Instant, out: &mut Sending) {
        let gossip = self.membership.gossip();
        self.has_urgent_report |=
            self.routing.poll_links(now, |node| gossip.heard_at(node), &mut out.probes);
        if self.has_urgent_report || self.next_sample <= now {
            let links = self.routing.link_reports(now, &self.membership.peer_states());
            self.membership.update_report(now, links, std::mem::take(&mut self.has_urgent_report));
        }
        self.membership.poll(now, &mut out.datagrams);
    }

    /// Compares the paths again and returns those that changed.
    pub fn reroute(&mut self, now: Instant) -> Vec<Change> {
        let is_sample = self.next_sample <= now;
        let has_new_reports = self.membership.take_changed();
        if !self.routing.is_outdated() && !has_new_reports && !is_sample {
            return Vec::new();
        }
        if is_sample {
            self.next_sample = now + PROBE_INTERVAL;
            if self.routing.policy() == PathPolicy::Cheapest {
                self.membership.sample_fitness(now, |node| self.routing.has_working_link(node));
            }
        }
        self.has_link_changed |= self.routing.is_outdated();
        let routes = self.choices().count();
        let changes = self.routing.reroute(now, &self.membership.peer_states(), is_sample);
        // The route to a node that has left ends without an event.
        self.has_link_changed |= self.choices().count() < routes;
        changes
    }

    /// Whether [`Overlay::reroute`] has to follow a change of a link.
    pub fn is_outdated(&self) -> bool {
        self.routing.is_outdated()
    }

    /// Changes of routes and their inputs, since the last call.
    pub fn take_events(&mut self) -> Vec<Body> {
        self.routing.take_events()
    }

    /// Whether the state of a node or link may have changed since the last call. It compares the
    /// nodes, because nearly every input can change their liveness. Cost: O(nodes).
    pub fn take_state_changed(&mut self) -> bool {
        let nodes = self.membership.known_peers().keys().copied().chain([self.me]);
        let states = nodes.map(|node| (self.liveness(node), self.fitness().stays_slow(node)));
        let has_node_changed = !states.clone().eq(self.states.iter().copied());
        if has_node_changed {
            self.states = states.collect();
        }
        std::mem::take(&mut self.has_link_changed) || has_node_changed
    }

    /// Sets what operators have restricted.
    pub fn restrict(&mut self, restricted: BTreeSet<Subject>) {
        self.routing.restrict(restricted);
    }

    /// Whether the host of `node` has reported that its latest known process ended.
    pub fn has_process_ended(&self, node: NodeId) -> bool {
        self.routing.has_process_ended(node)
    }

    /// Path in use to every other known node, ordered by node.
    pub fn routes(&self, now: Instant) -> Vec<Route> {
        self.routing.routes(now, &self.membership.peer_states())
    }

    /// Why packets to another node, `to`, take their current path. Cost: below a millisecond for
    /// ten nodes; bounded for any number.
    pub fn explain(&self, now: Instant, to: NodeId) -> RouteExplanation {
        self.routing.explain(now, &self.membership.peer_states(), to)
    }

    /// Path in use to `node`, including both ends.
    pub fn path(&self, node: NodeId) -> Option<&[NodeId]> {
        self.routing.path(node)
    }

    /// Path in use to each node, and the reason for it.
    pub fn choices(&self) -> impl Iterator<Item = (NodeId, &Choice)> {
        self.routing.choices()
    }

    /// Read access to the links.
    pub fn links(&self) -> &Links {
        self.routing.links()
    }

    /// Whether a node seems alive, by gossip alone.
    pub fn verdict(&self, node: NodeId) -> Verdict {
        self.membership.verdict(node)
    }

    /// Whether a node seems alive. A working link with it outweighs gossip.
    pub fn liveness(&self, node: NodeId) -> Verdict {
        if self.routing.has_working_link(node) {
            Verdict::Alive
        } else {
            self.membership.verdict(node)
        }
    }

    /// Known incarnation of `node`'s disk. `None`: the node is not known.
    pub fn known_incarnation(&self, node: NodeId) -> Option<u64> {
        self.membership.known_peers().get(&node).map(|known| known.incarnation)
    }

    /// Latest report of a node about itself.
    pub fn report(&self, node: NodeId) -> Option<&Report> {
        self.membership.report(node)
    }

    /// Which nodes this one considers slow.
    pub fn fitness(&self) -> &Fitness {
        self.membership.fitness()
    }

    /// Read access to the gossip state.
    pub fn gossip(&self) -> &Gossip {
        self.membership.gossip()
    }

    /// Whether there is any other node to talk to.
    pub fn has_peers(&self) -> bool {
        !self.membership.known_peers().is_empty()
            || self.links().iter().any(|(_, link)| link.is_open())
    }

    /// When [`Overlay::poll`] is due again without new input.
    pub fn next_wake(&self) -> Instant {
        let links = self.routing.next_wake().unwrap_or(self.next_sample);
        self.membership.next_wake().min(links).min(self.next_sample)
    }
}
