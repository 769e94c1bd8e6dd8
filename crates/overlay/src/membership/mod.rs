//! Which nodes are alive, suspect, slow or dead, and what each node reports about itself.
//!
//! All of it is a hint: no guarantee about messages, leaders or members depends on this module.
//! `gossip` spreads heartbeats and signed reports, `failure_detector` decides by the heartbeats
//! which nodes are alive, and `fitness` finds slow ones. Not here: links and paths (`routing`).

pub mod failure_detector;
pub mod fitness;
pub mod gossip;
pub mod peer_states;
pub mod signed_reports;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use swarmmq_admin::settings::ClusterSettings;
use swarmmq_protocol::{
    id::{ClusterId, NodeId},
    key_pair::PrivateKey,
    mac::DualKey,
    time::Instant,
};

use self::{
    failure_detector::Verdict,
    fitness::{Fitness, Sample},
    gossip::{Gossip, KnownPeer, Me},
    peer_states::{PeerState, PeerStates},
    signed_reports::{LinkReport, Load, Report, ReportContent, value_to_report},
};
use crate::datagram::DatagramError;

/// How long the last reported load of a node counts after the node was last heard. An unchanged
/// load is not reported again, so the age of the report itself means nothing.
const LOAD_VALID: Duration = Duration::from_secs(2);

/// Identity and keys of this node.
#[derive(Clone, Debug)]
pub struct Config {
    /// Node id, incarnation and boot.
    pub me: Me,
    /// Role bits.
    pub roles: u8,
    /// Release that the node runs, for display.
    pub release: String,
    /// Key pairs of the node.
    pub secret: PrivateKey,
    /// Cluster that the node belongs to.
    pub cluster: ClusterId,
    /// Secret that all nodes of the cluster share.
    pub cluster_secret: DualKey,
    /// Seed of the random choices.
    pub seed: u64,
}

/// One node's view of the state of all others.
#[derive(Debug)]
pub struct Membership {
    me: NodeId,
    roles: u8,
    release: String,
    known_peers: BTreeMap<NodeId, KnownPeer>,
    gossip: Gossip,
    /// Load of this node, as last measured.
    load: Load,
    fitness: Fitness,
    /// Nodes that report themselves as slow.
    slow_by_own_report: BTreeSet<NodeId>,
}

impl Membership {
    /// Creates the view of a node that has just started and knows no other.
    pub fn new(config: Config, now: Instant) -> Self {
        let Config { me, roles, release, secret, cluster, cluster_secret, seed } = config;
        Self {
            me: me.node,
            roles,
            release,
            known_peers: BTreeMap::new(),
            gossip: Gossip::new(me, secret, cluster, cluster_secret, seed, now),
            load: Load::default(),
            fitness: Fitness::default(),
            slow_by_own_report: BTreeSet::new(),
        }
    }

    /// Sets the nodes that this one may talk to. Returns whether that changes anything.
    pub fn set_known_peers(
        &mut self,
        now: Instant,
        known_peers: BTreeMap<NodeId, KnownPeer>,
    ) -> bool {
        if self.known_peers == known_peers {
            return false;
        }
        self.gossip.set_known_peers(now, &known_peers);
        self.known_peers = known_peers;
        true
    }

    /// Nodes that this one may talk to.
    pub fn known_peers(&self) -> &BTreeMap<NodeId, KnownPeer> {
        &self.known_peers
    }

    /// Replaces the secret that all nodes of the cluster share.
    pub fn set_secret(&mut self, secret: DualKey) {
        self.gossip.set_secret(secret);
    }

    /// Takes the limits for slow, suspect and dead from the settings.
    pub fn tune(&mut self, settings: &ClusterSettings) {
        self.fitness.tune(settings);
        self.gossip.tune(settings);
    }

    /// Sets the current load of this node. Returns whether other nodes must know at once.
    pub fn set_load(&mut self, load: Load) -> bool {
        let is_urgent = load.is_draining != self.load.is_draining;
        self.load = load;
        is_urgent
    }

    /// Records that the host of `node` refuses connections, so its process ended.
    pub fn process_ended(&mut self, now: Instant, node: NodeId) {
        self.gossip.process_ended(now, node);
    }

    /// Records whether `node` reports itself as slow.
    pub fn set_slow_by_own_report(&mut self, node: NodeId, is_slow: bool) {
        if is_slow {
            self.slow_by_own_report.insert(node);
        } else {
            self.slow_by_own_report.remove(&node);
        }
    }

    /// Handles a datagram; its sender gets no reply about the outcome. `Err`: it changed nothing.
    pub fn handle_datagram(&mut self, now: Instant, bytes: &[u8]) -> Result<(), DatagramError> {
        self.gossip.handle_datagram(now, bytes)
    }

    /// Updates the report of this node about itself.
    pub fn update_report(&mut self, now: Instant, links: Vec<LinkReport>, is_urgent: bool) {
        let reported = self.report(self.me).map(|report| report.load);
        let value = |current: u32, of: fn(&Load) -> u32| {
            value_to_report(reported.as_ref().map(of), current)
        };
        let load = Load {
            lag_us: value(self.load.lag_us, |load| load.lag_us),
            fsync_us: value(self.load.fsync_us, |load| load.fsync_us),
            queued: value(self.load.queued, |load| load.queued),
            ..self.load
        };
        let content =
            ReportContent { roles: self.roles, release: self.release.clone(), load, links };
        self.gossip.set_report(now, content, is_urgent);
    }

    /// Collects the datagrams that are due, each with its destination.
    pub fn poll(&mut self, now: Instant, out: &mut Vec<(NodeId, Bytes)>) {
        self.gossip.poll(now, out);
    }

    /// Does the same as [`Membership::poll`], with false reports and accusations.
    #[cfg(test)]
    pub(crate) fn poll_with_lies(&mut self, now: Instant, out: &mut Vec<(NodeId, Bytes)>) {
        self.gossip.poll_with_lies(now, out);
    }

    /// When [`Membership::poll`] is due again without new input.
    pub fn next_wake(&self) -> Instant {
        self.gossip.next_wake()
    }

    /// Samples the service times of all nodes. This node measures its own load; the load of another
    /// node is what it reported, as long as it is heard.
    ///
    /// * `has_working_link`: whether a node is heard over a link, which outweighs gossip.
    pub fn sample_fitness(&mut self, now: Instant, has_working_link: impl Fn(NodeId) -> bool) {
        let sample = |node: NodeId| {
            if !has_working_link(node) && self.verdict(node) != Verdict::Alive {
                return Sample::NotHeard;
            }
            let is_recent = self.gossip.heard_at(node).is_some_and(|at| now.since(at) < LOAD_VALID);
            let report = self.report(node).filter(|_| is_recent);
            report.map_or(Sample::Unknown, |report| Sample::of(&report.load))
        };
        let others = self.known_peers.keys().filter(|node| **node != self.me);
        let mut samples: BTreeMap<NodeId, Sample> =
            others.map(|node| (*node, sample(*node))).collect();
        samples.insert(self.me, Sample::of(&self.load));
        self.slow_by_own_report.retain(|node| samples.contains_key(node));
        self.fitness.add_samples(now, &samples, &self.slow_by_own_report);
    }

    /// Forgets which nodes are slow.
    pub fn reset_fitness(&mut self) {
        self.fitness.forget();
    }

    /// Which nodes are slow.
    pub fn fitness(&self) -> &Fitness {
        &self.fitness
    }

    /// Latest report of a node about itself.
    pub fn report(&self, node: NodeId) -> Option<&Report> {
        self.gossip.report(node)
    }

    /// Whether a node seems alive, by gossip alone.
    pub fn verdict(&self, node: NodeId) -> Verdict {
        self.gossip.verdict(node)
    }

    /// Whether a report, a verdict or the set of known nodes changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        self.gossip.take_changed()
    }

    /// Read access to the gossip state.
    pub fn gossip(&self) -> &Gossip {
        &self.gossip
    }

    /// What is known about all nodes, this one included, for the choice of paths.
    pub fn peer_states(&self) -> PeerStates<'_> {
        let nodes = self.known_peers.keys().copied().chain([self.me]);
        nodes.map(|node| (node, self.peer_state(node))).collect()
    }

    fn peer_state(&self, node: NodeId) -> PeerState<'_> {
        PeerState {
            report: self.report(node),
            heard_at: self.gossip.heard_at(node),
            loss_permille: self.gossip.loss_permille(node),
        }
    }
}
