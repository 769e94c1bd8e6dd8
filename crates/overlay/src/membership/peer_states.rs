//! What membership knows about all nodes, in the form in which `routing` reads it.

use std::collections::BTreeMap;

use swarmmq_protocol::{id::NodeId, time::Instant};

use super::signed_reports::{LinkReport, Report};

/// What is known about one node.
#[derive(Clone, Copy, Debug)]
pub struct PeerState<'a> {
    /// Latest proven report of the node about itself.
    pub report: Option<&'a Report>,
    /// When its heartbeat counter last rose here, directly or through other nodes.
    pub heard_at: Option<Instant>,
    /// Loss of datagrams from it to this node, in 1,000.
    pub loss_permille: u16,
}

/// What is known about all nodes, this one included.
#[derive(Debug)]
pub struct PeerStates<'a>(BTreeMap<NodeId, PeerState<'a>>);

impl<'a> FromIterator<(NodeId, PeerState<'a>)> for PeerStates<'a> {
    fn from_iter<T: IntoIterator<Item = (NodeId, PeerState<'a>)>>(nodes: T) -> Self {
        Self(nodes.into_iter().collect())
    }
}

impl<'a> PeerStates<'a> {
    /// All nodes, in ascending order.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    /// Whether `node` is this one or one that it may talk to.
    pub fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    /// Latest report of `node` about itself.
    pub fn report(&self, node: NodeId) -> Option<&'a Report> {
        self.0.get(&node)?.report
    }

    /// All reports, ordered by node.
    pub fn reports(&self) -> impl Iterator<Item = &'a Report> {
        self.0.values().filter_map(|state| state.report)
    }

    /// What `from` reports about its link to `to`.
    pub fn link_report(&self, from: NodeId, to: NodeId) -> Option<&'a LinkReport> {
        self.report(from)?.link_to(to)
    }

    /// When the heartbeat counter of `node` last rose here.
    pub fn heard_at(&self, node: NodeId) -> Option<Instant> {
        self.0.get(&node)?.heard_at
    }

    /// Loss of datagrams from `node` to this node, in 1,000; 0 if the node is not known.
    pub fn loss_permille(&self, node: NodeId) -> u16 {
        self.0.get(&node).map_or(0, |state| state.loss_permille)
    }
}
