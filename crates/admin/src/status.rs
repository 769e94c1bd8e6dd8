//! The state of the cluster as one node sees it: nodes, shards and problems.
//!
//! Its shards are the one table of what can be lost. The state, the texts of problems, metrics and
//! the checks before a node leaves all derive from [`ShardStatus::survives`].

use std::collections::BTreeMap;

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    id::{ClusterId, NodeId, ShardId, Term},
    shown_as,
};

use crate::json::view;
pub use crate::problem::{Problem, ProblemKind, Severity};
use crate::roles::ROLE_ROUTER;

variants! {
    /// State of a node, as other nodes see it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum NodeState {
        /// Running normally.
        Alive = 0,
        /// Running, but slower than its peers.
        Slow = 1,
        /// May have failed.
        Suspect = 2,
        /// Has failed or is unreachable.
        Dead = 3,
        /// Running, but moving its replicas away or stopping.
        Draining = 4,
    }
}

shown_as!(NodeState => |this| this.text());

impl NodeState {
    /// Name in JSON.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Slow => "slow",
            Self::Suspect => "suspect",
            Self::Dead => "dead",
            Self::Draining => "draining",
        }
    }
}

view! {
    /// One node of the cluster.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NodeStatus {
        /// Number of the node.
        pub id: NodeId,
        /// State of the node.
        pub state: NodeState,
        /// Bit 0 ingress, bit 1 router, bit 2 store.
        pub roles: u8,
        /// Software version of the node.
        pub version: String,
        /// Where its machine stands.
        pub zone: Option<String>,
        /// The running nodes to which its own link does not work.
        pub cut_from: Vec<NodeId>,
        /// Whether its replicas are to move away, also while it is dead.
        pub drained: bool,
    }
}

impl NodeStatus {
    /// Whether it is being emptied, or its process is stopping.
    pub fn is_leaving(&self) -> bool {
        self.drained || self.state == NodeState::Draining
    }
}

view! {
    /// One shard of the cluster.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ShardStatus {
        /// Number of the shard.
        pub id: ShardId,
        /// Node that leads the shard; 0 if it has no leader.
        pub leader: u16,
        /// Current term.
        pub term: Term,
        /// Nodes whose replicas vote. One whose disk is being replaced can be listed twice.
        pub replicas: Vec<u16>,
        /// Those that can write now: they respond, and have every committed entry.
        pub in_sync: Vec<u16>,
    }
}

impl ShardStatus {
    /// Whether a majority of its voters can write without the `lost` nodes.
    pub fn survives(&self, lost: &[NodeId]) -> bool {
        let left = self.in_sync.iter().filter(|node| !lost.contains(&NodeId(**node)));
        left.count() * 2 > self.replicas.len()
    }

    /// Whether one of these nodes has a vote.
    pub fn is_on(&self, nodes: &[NodeId]) -> bool {
        self.replicas.iter().any(|node| nodes.contains(&NodeId(*node)))
    }
}

record! {
    /// How far a node has checked its stored messages for damage.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ScrubState {
        /// All of them were written or read back within this many milliseconds. `None`: its first
        /// pass after its start has not ended.
        pub verified_ago_ms: Option<u64>,
        /// Whether all were since it first saw the number of the request. False without a number.
        pub is_verified: bool,
        /// Segments that this pass has still to check, or that wait for their repair.
        pub unchecked_segments: u64,
        /// Segments in which it has found damage since its start.
        pub damaged_segments: u64,
        /// Whether it has damage that is not repaired.
        pub has_damage: bool,
        /// Whether its log has stopped or lacks space. A requested pass must close a segment, so it
        /// waits until that is over.
        pub is_blocked: bool,
    }
}

record! {
    /// State of the cluster from the view of one node.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct StatusReport {
        /// Id of the cluster.
        pub cluster: ClusterId,
        /// All nodes.
        pub nodes: Vec<NodeStatus>,
        /// All data shards.
        pub shards: Vec<ShardStatus>,
        /// The shard with the metadata.
        pub cluster_shard: ShardStatus,
        /// Current problems.
        pub problems: Vec<Problem>,
        /// Age of the last moment that a following backup has, in milliseconds. `None`: none is
        /// expected, or this is a view of the past.
        pub backup_lag_ms: Option<u64>,
    }
}

impl StatusReport {
    /// The data shards, then the cluster shard.
    pub fn all_shards(&self) -> impl Iterator<Item = &ShardStatus> {
        self.shards.iter().chain([&self.cluster_shard])
    }

    /// Whether every shard serves without the `lost` nodes.
    pub fn survives(&self, lost: &[NodeId]) -> bool {
        self.all_shards().all(|shard| self.serves_without(shard, lost))
    }

    /// Whether `shard` has a majority without the `lost` nodes, and its voters reach each other.
    pub fn serves_without(&self, shard: &ShardStatus, lost: &[NodeId]) -> bool {
        if self.nodes.iter().all(|node| node.cut_from.is_empty()) {
            return shard.survives(lost);
        }
        let mut voters = self.nodes.iter().filter(|node| shard.in_sync.contains(&node.id.0));
        voters.any(|voter| !lost.contains(&voter.id) && shard.survives(&self.beyond(voter, lost)))
    }

    /// The `lost` nodes, and those to which `from` has no path without them.
    fn beyond(&self, from: &NodeStatus, lost: &[NodeId]) -> Vec<NodeId> {
        let others = self.nodes.iter().filter(|it| it.id != from.id && !lost.contains(&it.id));
        let (mut unreached, mut relays) = (Vec::from_iter(others), vec![from]);
        while let Some(relay) = relays.pop() {
            let is_linked = |it: &mut &NodeStatus| {
                !it.cut_from.contains(&relay.id) && !relay.cut_from.contains(&it.id)
            };
            relays.extend(unreached.extract_if(.., is_linked).filter(|it| {
                it.roles & ROLE_ROUTER != 0
                    && matches!(it.state, NodeState::Alive | NodeState::Slow)
            }));
        }
        unreached.iter().map(|it| it.id).chain(lost.iter().copied()).collect()
    }

    /// Whether `shard` would lose the majority that it has without the `lost` nodes.
    pub fn needs(&self, shard: &ShardStatus, lost: &[NodeId]) -> bool {
        shard.survives(&[]) && !self.serves_without(shard, lost)
    }

    /// The nodes without which a shard would lose the majority that it has.
    pub fn needed_nodes(&self) -> Vec<NodeId> {
        let nodes = self.nodes.iter().map(|node| node.id);
        nodes.filter(|node| self.all_shards().any(|shard| self.needs(shard, &[*node]))).collect()
    }

    /// The nodes of each zone.
    pub fn zones(&self) -> BTreeMap<&str, Vec<NodeId>> {
        let mut zones: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        for node in &self.nodes {
            node.zone.iter().for_each(|zone| zones.entry(zone).or_default().push(node.id));
        }
        zones
    }

    /// The state that `status` prints.
    pub fn state(&self) -> ClusterState {
        let is_dead = |node: &&u16| {
            let known = self.nodes.iter().find(|known| known.id.0 == **node);
            known.is_none_or(|known| known.state == NodeState::Dead)
        };
        // A leader serves even if followers lag behind, but without a majority it must soon step
        // down.
        let is_leaderless = |shard: &ShardStatus| {
            shard.leader == 0
                || shard.replicas.iter().filter(is_dead).count() * 2 >= shard.replicas.len()
        };
        if self.all_shards().any(is_leaderless) {
            ClusterState::Critical
        } else if self.nodes.iter().any(|node| node.state != NodeState::Alive)
            || self.all_shards().any(|shard| shard.in_sync.len() < shard.replicas.len())
            || !self.problems.is_empty()
        {
            ClusterState::Degraded
        } else {
            ClusterState::Healthy
        }
    }
}

/// Summary of a [`StatusReport`], the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterState {
    /// Any one node can be lost, unless the cluster never had three.
    Healthy,
    /// Everything is served, but there is a problem.
    Degraded,
    /// A shard has no leader, or is about to lose it.
    Critical,
}

impl ClusterState {
    /// Its name in lower case.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Critical => "critical",
        }
    }
}
