//! The state of the cluster as one node sees it: nodes, shards and problems.

use swarmmq_codec::{record, variants};
use swarmmq_protocol::id::{ClusterId, NodeId, ShardId, Term};

use crate::json::{json_text, shown_as, view};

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
        /// Moving its replicas away, or stopping.
        Draining = 4,
    }
}

shown_as!(NodeState => |this| json_text(this.text()));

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
        /// Nodes that hold a replica.
        pub replicas: Vec<u16>,
        /// Nodes whose replicas have every committed entry.
        pub in_sync: Vec<u16>,
    }
}

variants! {
    /// How urgent a [`Problem`] is. `status` lists the most urgent ones first.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Severity {
        /// Some requests are refused or not served until the problem is solved.
        Critical = 0,
        /// Everything is served, but a further failure may change that.
        #[default]
        Degraded = 1,
        /// Has no effect yet, but will have one without action by an operator.
        Warning = 2,
    }
}

shown_as!(Severity => |this| json_text(match this {
    Self::Critical => "critical",
    Self::Degraded => "degraded",
    Self::Warning => "warning",
}));

view! {
    /// A problem that an operator should know about: one cause, and the command that solves it.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Problem {
        /// How urgent the problem is.
        pub severity: Severity,
        /// Node that has the problem. `None`: it concerns the cluster, and reports from different
        /// nodes mean the same problem.
        pub node: Option<NodeId>,
        /// Description of the problem. It does not change while the problem lasts; changing numbers
        /// belong in `meaning`. `status` puts the node's number in front.
        pub what: String,
        /// Consequences of the problem.
        pub meaning: String,
        /// What to do, starting with the command.
        pub action: String,
    }
}

impl Problem {
    /// [`Problem::what`] of a cluster that had three nodes, and has too few for three replicas.
    pub const ONE_COPY: &str = "only one copy of each message is left";
    /// [`Problem::what`] while one of several zones has a majority of a shard's replicas. It is a
    /// warning if the nodes allow nothing better.
    pub const CRITICAL_ZONE: &str = "the loss of one zone would stop shards";
    /// Part of [`Problem::what`] for a table that is at least three quarters full.
    pub const LIMIT: &'static str = "its limit of";
}

record! {
    /// State of the cluster from the view of one node.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct StatusReport {
        /// Id of the cluster.
        pub cluster: ClusterId,
        /// All nodes.
        pub nodes: Vec<NodeStatus>,
        /// All data shards; the cluster shard is not listed.
        pub shards: Vec<ShardStatus>,
        /// Current problems.
        pub problems: Vec<Problem>,
    }
}

impl StatusReport {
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
        if self.shards.iter().any(is_leaderless) {
            ClusterState::Critical
        } else if self.nodes.iter().any(|node| node.state != NodeState::Alive)
            || self.shards.iter().any(|shard| shard.in_sync.len() < shard.replicas.len())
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
