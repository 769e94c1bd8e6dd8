//! The other nodes that packets can reach, and the state of their disks.

use std::collections::BTreeMap;

use swarmmq_protocol::id::NodeId;
use swarmmq_replica::wire::handshake::PeerHello;

use super::sessions::PeerSessions;
use crate::messages::{io::Config, peer::Health};

/// The other nodes that packets can reach, and what is known of their disks. Only `peers` changes
/// it.
#[derive(Debug)]
pub(crate) struct Reach {
    pub(crate) sessions: PeerSessions,
    /// Nodes with a direct link, and their hello.
    pub(crate) links: BTreeMap<NodeId, PeerHello>,
    /// Disk state of other nodes, as they reported it.
    pub(crate) health: BTreeMap<NodeId, Health>,
}

impl Reach {
    pub(crate) fn new(config: &Config) -> Self {
        let sessions = PeerSessions::new(config.incarnation, config.boot);
        Self { sessions, links: BTreeMap::new(), health: BTreeMap::new() }
    }

    /// Whether there is a path to `node`.
    pub(crate) fn reaches(&self, node: NodeId) -> bool {
        self.sessions.reaches(node)
    }

    /// All nodes that can be reached.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.sessions.nodes()
    }

    /// The hello of `node`, if it can be reached.
    pub(crate) fn hello(&self, node: NodeId) -> Option<&PeerHello> {
        self.sessions.hello(node)
    }

    /// Nodes with a direct link, and their hello.
    pub(crate) fn links(&self) -> &BTreeMap<NodeId, PeerHello> {
        &self.links
    }

    /// Incarnation of the disk of `node`, if the node can be reached or has a link.
    pub(crate) fn disk_of(&self, node: NodeId) -> Option<u64> {
        let hello = self.sessions.hello(node).or_else(|| self.links.get(&node));
        hello.map(|hello| hello.incarnation)
    }

    pub(crate) fn has_stopped_log(&self, node: NodeId) -> bool {
        self.health.get(&node).is_some_and(|health| health.has_stopped)
    }

    /// Whether `node` reported that its disk accepts no new messages.
    pub(crate) fn has_full_disk(&self, node: NodeId) -> bool {
        self.health.get(&node).is_some_and(|health| health.is_below_reserve || health.has_stopped)
    }
}

#[cfg(test)]
impl Reach {
    pub(crate) fn sessions_mut(&mut self) -> &mut PeerSessions {
        &mut self.sessions
    }
}
