//! Which path packets take to every other node, and why.
//!
//! This file combines two sources into one `topology`: this node's own `link_measurements` and the
//! reports of other nodes. `link_cost` compares them in one unit. For every node, `flap_damping`
//! then decides whether the cheapest path is enough better than the path in use, and `explanation`
//! shows the reasons. Not here: moving the traffic of a peer session to a new path
//! (`context/sessions`).
//!
//! All of it is a hint: no guarantee about messages, leaders or members depends on this module.

mod explanation;
pub mod flap_damping;
mod link_cost;
pub mod link_measurements;
pub mod replay;
mod selection;
pub mod topology;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::{
    history::Body, overrides::Subject, route::RouteWhy, settings::ClusterSettings,
};
use swarmmq_protocol::{id::NodeId, time::Instant};

use self::{
    flap_damping::Choice, link_cost::Prices, link_measurements::Links, replay::Recording,
    selection::Selection, topology::Topology,
};
use crate::{
    datagram::ProcessId,
    membership::{
        peer_states::PeerStates,
        signed_reports::{LinkReport, Report, value_to_report},
    },
};

/// How long a relay's report that it cannot forward over a link counts, unless a newer one extends
/// it.
const BROKEN_LINK_VALID: Duration = Duration::from_secs(1);

/// A new path to a node, or new connections on the path in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Destination of the path.
    pub node: NodeId,
    /// Nodes along the path, starting with this one. `None`: there is no path any more.
    pub path: Option<Vec<NodeId>>,
    /// One-way latency of the earlier path, if that path still works and the new one is only
    /// cheaper. `None`: packets on the earlier path may be lost or late.
    pub earlier: Option<Duration>,
}

/// Which paths the policy allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathPolicy {
    /// The cheapest path, through other nodes where that is better.
    Cheapest,
    /// Only direct links; measurements change nothing.
    DirectOnly,
}

/// Paths from this node to all others, and the measurements behind them.
#[derive(Debug)]
pub struct Routing {
    me: NodeId,
    links: Links,
    selection: Selection,
    prices: Prices,
    /// What operators have restricted.
    restricted: BTreeSet<Subject>,
    recording: Recording,
    /// For the history, until [`Routing::take_events`].
    events: Vec<Body>,
    /// Connection numbers of the links after the first one, for each path in use.
    sessions: BTreeMap<NodeId, Vec<u32>>,
    /// Nodes whose process ended, as reported by their own hosts, and the last known process.
    ended_processes: BTreeMap<NodeId, Option<ProcessId>>,
    /// Links that a relay could not use, and until when that counts.
    broken_links: BTreeMap<(NodeId, NodeId), Instant>,
    /// Whether paths must be compared again, because a link or the policy changed.
    is_outdated: bool,
}

impl Routing {
    /// Creates the state of a node that has just started.
    pub fn new(me: NodeId, now: Instant) -> Self {
        Self {
            me,
            prices: Prices::of(&ClusterSettings::default()),
            links: Links::new(me, now),
            selection: Selection::new(me, now, &[]),
            restricted: BTreeSet::new(),
            recording: Recording::default(),
            events: Vec::new(),
            sessions: BTreeMap::new(),
            ended_processes: BTreeMap::new(),
            broken_links: BTreeMap::new(),
            is_outdated: false,
        }
    }

    /// Forgets closed links with nodes that are not known any more.
    pub fn known_peers_changed(&mut self, is_known: impl Fn(NodeId) -> bool) {
        self.links.retain_known(is_known);
        self.is_outdated = true;
    }

    /// Sets which paths are allowed.
    pub fn set_policy(&mut self, policy: PathPolicy) {
        self.is_outdated |= self.selection.policy != policy;
        self.selection.policy = policy;
    }

    /// Takes the damping and the costs from the settings. They count from the next sample on.
    pub fn tune(&mut self, settings: &ClusterSettings) {
        (self.selection.damping, self.prices) = (settings.damping(), Prices::of(settings));
    }

    /// Which paths are allowed.
    pub fn policy(&self) -> PathPolicy {
        self.selection.policy
    }

    /// Records a new connection with a neighbour.
    pub fn link_opened(&mut self, now: Instant, node: NodeId) {
        self.links.opened(now, node);
        self.ended_processes.remove(&node);
        self.is_outdated = true;
    }

    /// Records the end of the connection with a neighbour.
    pub fn link_closed(&mut self, now: Instant, node: NodeId) {
        self.links.closed(now, node);
        self.is_outdated = true;
    }

    /// Records that the process of `node` ended. `process`: the last one known here.
    pub fn process_ended(&mut self, node: NodeId, process: Option<ProcessId>) {
        self.ended_processes.insert(node, process);
        self.is_outdated = true;
    }

    /// Records that another process of `node` may have started.
    pub fn process_may_run(&mut self, node: NodeId) {
        self.is_outdated |= self.ended_processes.remove(&node).is_some();
    }

    /// Records that something arrived over the link with a neighbour.
    pub fn packet_received(&mut self, now: Instant, node: NodeId) {
        self.links.packet_received(now, node);
    }

    /// Records the response to a probe and its round trip.
    pub fn on_probe_response(&mut self, now: Instant, node: NodeId, rtt: Duration) {
        self.links.on_probe_response(now, node, rtt);
    }

    /// Records the throughput of a link, in bytes per second.
    pub fn throughput_measured(&mut self, now: Instant, node: NodeId, bytes: u64) {
        self.links.throughput_measured(now, node, bytes);
    }

    /// Records that a packet to `destination` could not be forwarded over `link`. Returns whether
    /// the path in use contains that link. A report about an earlier path says nothing about the
    /// current one, even where both pass the same relay.
    pub fn path_broken(
        &mut self,
        now: Instant,
        link: (NodeId, NodeId),
        destination: NodeId,
    ) -> bool {
        let path = self.path(destination).unwrap_or_default();
        let is_in_use = path.windows(2).any(|pair| (pair[0], pair[1]) == link);
        if is_in_use {
            self.broken_links.insert(link, now + BROKEN_LINK_VALID);
            self.is_outdated = true;
        }
        is_in_use
    }

    /// Adds the neighbours to probe now to `probes`. Returns whether a link became silent or works
    /// again.
    ///
    /// * `heard_at`: when a node was last heard over any path.
    pub fn poll_links(
        &mut self,
        now: Instant,
        heard_at: impl Fn(NodeId) -> Option<Instant>,
        probes: &mut Vec<NodeId>,
    ) -> bool {
        let has_changed = self.links.poll(now, heard_at, probes);
        self.is_outdated |= has_changed;
        has_changed
    }

    /// When [`Routing::poll_links`] is due again. `None`: there is no open link.
    pub fn next_wake(&self) -> Option<Instant> {
        self.links.next_wake()
    }

    /// What this node reports about its links to known nodes.
    pub fn link_reports(&self, now: Instant, peers: &PeerStates<'_>) -> Vec<LinkReport> {
        let known = self.links.iter().filter(|(node, _)| peers.contains(*node));
        let report = |(to, link): (NodeId, &link_measurements::Link)| {
            let reported_us = peers.link_report(self.me, to).map(|reported| reported.rtt_us);
            let mut rtt_us = value_to_report(reported_us, link.message_rtt_us(now));
            if link.failures.clone().is_suppressed(now) {
                rtt_us = rtt_us.max(link_cost::RTT_SUPPRESSED_US);
            }
            let loss_permille = peers.loss_permille(to) / 10 * 10;
            LinkReport { to, session: link.session, is_up: link.is_usable(), rtt_us, loss_permille }
        };
        known.map(report).collect()
    }

    /// Whether [`Routing::reroute`] is due before the next sample.
    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Compares the paths again and returns those that changed.
    ///
    /// * `is_sample`: there are new measurements, so that a path may change to a cheaper one.
    ///   Broken paths are replaced at any time.
    pub fn reroute(
        &mut self,
        now: Instant,
        peers: &PeerStates<'_>,
        is_sample: bool,
    ) -> Vec<Change> {
        self.is_outdated = false;
        self.forget_old(now, peers);
        let topology = self.topology(now, peers);
        let selected = self.selection.step(now, &topology, is_sample);
        let mut changes = Vec::new();
        for (node, has_moved) in selected.destinations {
            let choice = &self.selection.choices()[&node];
            self.events.extend(has_moved.then(|| route_event(node, choice, &topology)));
            let path = choice.path.clone();
            let sessions =
                path.as_deref().map(|path| sessions_along(path, peers)).unwrap_or_default();
            let before = self.sessions.insert(node, sessions);
            // A later link on the path has a new connection: what the old one carried may be lost.
            let is_reconnected = before.is_some_and(|before| before != self.sessions[&node]);
            if has_moved || is_reconnected {
                let earlier = if has_moved { self.drain_time(now, peers, choice) } else { None };
                changes.push(Change { node, path, earlier });
            }
        }
        self.events.extend(self.recording.step(
            now,
            &self.selection,
            topology,
            (is_sample, selected.is_settled),
        ));
        changes
    }

    /// Changes of routes and their inputs, since the last call.
    pub fn take_events(&mut self) -> Vec<Body> {
        std::mem::take(&mut self.events)
    }

    /// Sets what operators have restricted.
    pub fn restrict(&mut self, restricted: BTreeSet<Subject>) {
        self.selection.is_frozen = restricted.contains(&Subject::Routes);
        (self.restricted, self.is_outdated) = (restricted, true);
    }

    /// Whether the host of `node` has reported that its latest known process ended.
    pub fn has_process_ended(&self, node: NodeId) -> bool {
        self.ended_processes.contains_key(&node)
    }

    /// One-way latency of the earlier path, if packets already on it will still arrive in time.
    fn drain_time(
        &self,
        now: Instant,
        peers: &PeerStates<'_>,
        choice: &Choice,
    ) -> Option<Duration> {
        let RouteWhy::Cheaper { from_us, .. } = choice.why else { return None };
        let is_lossy = self.is_lossy(now, peers, choice.before.as_deref()?);
        (!is_lossy).then(|| Duration::from_micros(from_us))
    }

    fn forget_old(&mut self, now: Instant, peers: &PeerStates<'_>) {
        self.broken_links.retain(|_, until| *until > now);
        self.ended_processes
            .retain(|node, process| peers.report(*node).map(Report::process) == *process);
    }

    /// Combines all links. For its own links this node uses its measurements; for others, the
    /// reports of both ends.
    fn topology(&self, now: Instant, peers: &PeerStates<'_>) -> Topology {
        let nodes: BTreeSet<NodeId> =
            peers.nodes().chain(self.links.iter().map(|(node, _)| node)).collect();
        let mut topology = Topology::new(nodes.into_iter().collect());
        for (node, link) in self.links.iter() {
            if let Some(cost_us) = self.ranked_us(self.own_link_cost(now, peers, node, link)) {
                topology.set_link(self.me, node, cost_us);
            }
        }
        for report in peers.reports().filter(|report| report.node != self.me) {
            let relay = self.relay_cost(now, peers, report);
            if relay.is_open() {
                topology.set_relay(report.node, relay.extra_us());
            }
            for link in report.links.iter().filter(|link| link.to != self.me) {
                if let Some(cost_us) = self.reported_link_cost(peers, report, link).us() {
                    topology.set_link(report.node, link.to, cost_us);
                }
            }
        }
        topology
    }

    /// Whether `node` is heard over a link and answers its probes.
    pub fn has_working_link(&self, node: NodeId) -> bool {
        self.links.get(node).is_some_and(|link| link.is_usable() && !link.is_unanswered())
    }

    /// Path in use to `node`, including both ends.
    pub fn path(&self, node: NodeId) -> Option<&[NodeId]> {
        self.selection.path(node)
    }

    /// Path in use to each node, and the reason for it.
    pub fn choices(&self) -> impl Iterator<Item = (NodeId, &Choice)> {
        self.selection.choices().iter().map(|(node, choice)| (*node, choice))
    }

    /// Read access to the links.
    pub fn links(&self) -> &Links {
        &self.links
    }
}

/// Connection numbers of the links after the first one on `path`; 0 where none is reported.
fn sessions_along(path: &[NodeId], peers: &PeerStates<'_>) -> Vec<u32> {
    let session =
        |pair: &[NodeId]| peers.link_report(pair[0], pair[1]).map_or(0, |link| link.session);
    path.windows(2).skip(1).map(session).collect()
}

fn route_event(peer: NodeId, choice: &Choice, topology: &Topology) -> Body {
    let cost_us = |path: &Option<Vec<NodeId>>| topology.cost_us(path.as_deref()?);
    Body::Route {
        peer,
        old: choice.before.clone().unwrap_or_default(),
        new: choice.path.clone().unwrap_or_default(),
        reason: choice.why,
        old_cost_us: cost_us(&choice.before),
        new_cost_us: cost_us(&choice.path),
    }
}
