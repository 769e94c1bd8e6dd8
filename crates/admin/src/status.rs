//! The state of the cluster as one node sees it: nodes, shards and problems.

use bytes::{BufMut, BytesMut};
use swarmmq_protocol::{
    codec::{DecodeError, Reader, put_name, put_text},
    id::{ClusterId, NodeId, ShardId, Term},
};

/// State of a node, as other nodes see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// Running normally.
    Alive,
    /// Running, but slower than its peers.
    Slow,
    /// May have failed.
    Suspect,
    /// Has failed or is unreachable.
    Dead,
    /// Moving its replicas away, or stopping.
    Draining,
}

impl NodeState {
    const ALL: [Self; 5] = [Self::Alive, Self::Slow, Self::Suspect, Self::Dead, Self::Draining];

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

/// How urgent a [`Problem`] is. `status` lists the most urgent ones first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Some requests are refused or not served until the problem is solved.
    Critical,
    /// Everything is served, but a further failure may change that.
    #[default]
    Degraded,
    /// Has no effect yet, but will have one without action by an operator.
    Warning,
}

impl Severity {
    fn from_u8(number: u8) -> Option<Self> {
        [Self::Critical, Self::Degraded, Self::Warning]
            .into_iter()
            .find(|known| *known as u8 == number)
    }
}

/// A problem that an operator should know about: one cause, and the command that solves it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problem {
    /// How urgent the problem is.
    pub severity: Severity,
    /// Node that has the problem. `None`: it concerns the cluster, and reports from different nodes
    /// mean the same problem.
    pub node: Option<NodeId>,
    /// Description of the problem. It does not change while the problem lasts; changing numbers
    /// belong in `meaning`. `status` puts the node's number in front.
    pub what: String,
    /// Consequences of the problem.
    pub meaning: String,
    /// What to do, starting with the command.
    pub action: String,
}

impl Problem {
    /// Fewest bytes of an encoded problem.
    pub const BYTES_MIN: usize = 9;
    /// [`Problem::what`] of a cluster that had three nodes, and has too few for three replicas.
    pub const ONE_COPY: &str = "only one copy of each message is left";
    /// [`Problem::what`] while one of several zones has a majority of a shard's replicas. It is a
    /// warning if the nodes allow nothing better.
    pub const CRITICAL_ZONE: &str = "the loss of one zone would stop shards";
    /// Part of [`Problem::what`] for a table that is three quarters full.
    pub const NEAR_LIMIT: &'static str = "is near its limit of";

    /// Appends the encoded problem.
    pub fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.severity as u8);
        out.put_u16(self.node.map_or(0, |node| node.0));
        put_text(out, &self.what);
        put_text(out, &self.meaning);
        put_text(out, &self.action);
    }

    /// Decodes the output of [`Problem::put`].
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            severity: Severity::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("severity"))?,
            node: Some(NodeId(reader.u16()?)).filter(|node| node.0 != 0),
            what: reader.text("what")?,
            meaning: reader.text("meaning")?,
            action: reader.text("action")?,
        })
    }
}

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

pub(crate) fn put_status(out: &mut BytesMut, report: &StatusReport) {
    out.put_u128(report.cluster.0);
    out.put_u16(report.nodes.len() as u16);
    for node in &report.nodes {
        out.put_u16(node.id.0);
        out.put_u8(node.state as u8);
        out.put_u8(node.roles);
        put_name(out, &node.version);
    }
    out.put_u16(report.shards.len() as u16);
    for shard in &report.shards {
        out.put_u32(shard.id.0);
        out.put_u16(shard.leader);
        out.put_u64(shard.term.0);
        for nodes in [&shard.replicas, &shard.in_sync] {
            out.put_u8(nodes.len() as u8);
            nodes.iter().for_each(|node| out.put_u16(*node));
        }
    }
    out.put_u16(report.problems.len() as u16);
    report.problems.iter().for_each(|problem| problem.put(out));
}

pub(crate) fn read_status(reader: &mut Reader) -> Result<StatusReport, DecodeError> {
    let cluster = ClusterId(reader.u128()?);
    let count = usize::from(reader.u16()?);
    let nodes = reader.list(count, 5, "nodes", |reader| {
        Ok(NodeStatus {
            id: NodeId(reader.u16()?),
            state: *NodeState::ALL
                .get(usize::from(reader.u8()?))
                .ok_or(DecodeError::Invalid("node state"))?,
            roles: reader.u8()?,
            version: reader.name("version")?,
        })
    })?;
    let count = usize::from(reader.u16()?);
    let shards = reader.list(count, 16, "shards", |reader| {
        Ok(ShardStatus {
            id: ShardId(reader.u32()?),
            leader: reader.u16()?,
            term: Term(reader.u64()?),
            replicas: read_nodes(reader)?,
            in_sync: read_nodes(reader)?,
        })
    })?;
    let count = usize::from(reader.u16()?);
    let problems = reader.list(count, Problem::BYTES_MIN, "problems", Problem::read)?;
    Ok(StatusReport { cluster, nodes, shards, problems })
}

pub(crate) fn read_nodes(reader: &mut Reader) -> Result<Vec<u16>, DecodeError> {
    let count = usize::from(reader.u8()?);
    reader.list(count, 2, "nodes", Reader::u16)
}
