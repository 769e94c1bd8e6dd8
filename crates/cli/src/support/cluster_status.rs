//! The status of a cluster as it is printed: state, nodes, shards and problems.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;
use swarmmq_admin::{
    request::AdminRequest,
    response::AdminResponse,
    status::{
        ClusterState, NodeState, NodeStatus, ProblemKind, ScrubState, Severity, ShardStatus,
        StatusReport,
    },
};
use swarmmq_client::{ConnectionState, Error, SwarmMq};
use swarmmq_protocol::{
    error::Code,
    id::{NodeId, ShardId},
};

use super::{
    output::{Failure, counted, print_line, table},
    parse,
};

/// Names of the role bits, from the lowest.
const ROLES: [&str; 3] = ["ingress", "router", "store"];

#[derive(Serialize)]
pub(crate) struct Status {
    pub(crate) healthy: bool,
    /// Whether it would be without the problems of usage.
    #[serde(skip)]
    pub(crate) has_healthy_nodes: bool,
    pub(crate) state: &'static str,
    pub(crate) cluster: Option<String>,
    /// Node whose view this is. `None`: no node answered, or the caller says it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) seen_by: Option<u16>,
    /// Whether nodes may join without a token. `None`: unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) open_join: Option<bool>,
    /// 1 until `access upgrade`, then 2. `None`: unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key_scheme: Option<u8>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) shards: Vec<Shard>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_shard: Option<Shard>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) survives: Option<Losses>,
    pub(crate) problems: Vec<Problem>,
    /// Age of the last moment that a following backup has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) backup_lag_ms: Option<u64>,
    /// Whether all nodes have ended the check of `--verify`. `None`: there was none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) verified: Option<bool>,
    /// Of the nodes that have responded. `None`: they were not asked.
    #[serde(skip)]
    pub(crate) scrubbers: Option<BTreeMap<NodeId, ScrubState>>,
}

/// The running nodes and zones without any one of which all shards serve.
#[derive(Serialize)]
pub(crate) struct Losses {
    nodes: Vec<u16>,
    zones: Vec<String>,
}

impl Losses {
    fn of(report: &StatusReport) -> Self {
        let runs = |node: &&NodeStatus| !matches!(node.state, NodeState::Dead | NodeState::Suspect);
        let running = || report.nodes.iter().filter(runs);
        let nodes = running().filter(|node| report.survives(&[node.id]));
        let zones = report.zones().into_iter().filter(|(_, nodes)| {
            report.survives(nodes) && running().any(|node| nodes.contains(&node.id))
        });
        Self {
            nodes: nodes.map(|it| it.id.0).collect(),
            zones: zones.map(|it| it.0.into()).collect(),
        }
    }

    fn text(&self, node_count: usize) -> String {
        let nodes = match &self.nodes[..] {
            [] => return "no node can be spared".to_owned(),
            all if all.len() == node_count => "any one node".to_owned(),
            some => {
                format!("node {}", Vec::from_iter(some.iter().map(u16::to_string)).join(" or "))
            }
        };
        let zones = self.zones.iter().map(|zone| format!(", or zone {zone}"));
        format!("all shards serve without {nodes}{}", String::from_iter(zones))
    }
}

#[derive(Serialize)]
pub(crate) struct Node {
    id: u16,
    state: &'static str,
    roles: Vec<&'static str>,
    version: String,
    /// It has written or read back all its messages within this time. `None`: not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    verified_ago_ms: Option<u64>,
    /// Those that its checks have found since its start, repaired or not. `None`: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    damaged_segments: Option<u64>,
}

#[derive(Serialize)]
pub(crate) struct Shard {
    id: u32,
    leader: u16,
    term: u64,
    replicas: Vec<u16>,
    in_sync: Vec<u16>,
}

impl From<ShardStatus> for Shard {
    fn from(ShardStatus { id, leader, term, replicas, in_sync }: ShardStatus) -> Self {
        Self { id: id.0, leader, term: term.0, replicas, in_sync }
    }
}

#[derive(Serialize)]
pub(crate) struct Problem {
    kind: &'static str,
    severity: &'static str,
    what: String,
    meaning: String,
    #[serde(rename = "do")]
    action: String,
}

impl Status {
    pub(crate) fn of(report: StatusReport) -> Self {
        let state = report.state().name();
        let roles =
            |bits: u8| ROLES.into_iter().enumerate().filter(move |(bit, _)| bits >> bit & 1 == 1);
        let mut of_nodes = report.clone();
        of_nodes.problems.retain(|problem| !problem.kind.is_of_usage());
        Self {
            healthy: state == "healthy",
            has_healthy_nodes: of_nodes.state() == ClusterState::Healthy,
            state,
            cluster: Some(report.cluster.to_string()),
            seen_by: None,
            open_join: None,
            key_scheme: None,
            survives: Some(Losses::of(&report)),
            backup_lag_ms: report.backup_lag_ms,
            verified: None,
            scrubbers: None,
            nodes: report
                .nodes
                .into_iter()
                .map(|node| Node {
                    id: node.id.0,
                    state: node.state.text(),
                    roles: roles(node.roles).map(|(_, role)| role).collect(),
                    version: node.version,
                    verified_ago_ms: None,
                    damaged_segments: None,
                })
                .collect(),
            shards: report.shards.into_iter().map(Shard::from).collect(),
            cluster_shard: Some(report.cluster_shard.into()),
            problems: report
                .problems
                .into_iter()
                .map(|problem| Problem {
                    kind: problem.kind.name(),
                    severity: problem.severity().name(),
                    what: problem.what,
                    meaning: problem.meaning,
                    action: problem.action,
                })
                .collect(),
        }
    }

    pub(crate) fn unreachable(failure: &Failure) -> Self {
        let problem = Problem {
            kind: "unreachable",
            severity: Severity::Critical.name(),
            what: failure.message.clone(),
            meaning: "this client cannot send or receive messages".to_owned(),
            action: failure.hint.clone(),
        };
        Self {
            healthy: false,
            has_healthy_nodes: false,
            state: "unreachable",
            cluster: None,
            seen_by: None,
            open_join: None,
            key_scheme: None,
            nodes: Vec::new(),
            shards: Vec::new(),
            cluster_shard: None,
            survives: None,
            backup_lag_ms: None,
            verified: None,
            scrubbers: None,
            problems: vec![problem],
        }
    }

    /// Adds how far the nodes have checked their disks.
    pub(crate) fn with_scrubbers(mut self, all: BTreeMap<NodeId, ScrubState>) -> Self {
        for node in &mut self.nodes {
            let state = all.get(&NodeId(node.id));
            node.verified_ago_ms = state.and_then(|it| it.verified_ago_ms);
            node.damaged_segments = state.map(|it| it.damaged_segments).filter(|it| *it > 0);
        }
        Self { scrubbers: Some(all), ..self }
    }

    /// The nodes that `is_meant`, by the state of their scrubber. `None`: it has not responded.
    pub(crate) fn nodes_where(
        &self,
        is_meant: impl Fn(Option<&ScrubState>) -> bool,
    ) -> Vec<NodeId> {
        let all = self.nodes.iter().map(|node| NodeId(node.id));
        all.filter(|id| is_meant(self.scrubbers.as_ref().and_then(|all| all.get(id)))).collect()
    }

    pub(crate) fn has_problem(&self, kind: ProblemKind) -> bool {
        self.problems.iter().any(|it| it.kind == kind.name())
    }

    pub(crate) fn is_dead(&self, node: NodeId) -> bool {
        self.nodes.iter().any(|it| it.id == node.0 && it.state == NodeState::Dead.text())
    }

    /// Says what the state knows of damage on the disks (promise P8).
    fn show_scrubbers(&self, all: &BTreeMap<NodeId, ScrubState>) {
        let silent = self.nodes_where(|it| it.is_none());
        // An earlier check is no answer to `--verify`.
        let is_asked = self.verified.is_some();
        let ago_ms = |it: &ScrubState| it.verified_ago_ms.filter(|_| it.is_verified || !is_asked);
        let checking = self.nodes_where(|it| it.is_some_and(|it| ago_ms(it).is_none()));
        let checked = self.nodes_where(|it| it.and_then(ago_ms).is_some());
        if let Some(ms) = all.values().filter_map(ago_ms).max() {
            let whose = if checked.len() == self.nodes.len() {
                "all nodes".into()
            } else {
                names(&checked)
            };
            let age = parse::age(Duration::from_millis(ms));
            let hint = if is_asked { "" } else { "; --verify does it now" };
            print_line(format!("messages on {whose} were checked for damage {age} ago{hint}"));
        }
        if !checking.is_empty() {
            let nodes = names(&checking);
            print_line(format!("messages on {nodes} are not yet checked for damage"));
        }
        if !silent.is_empty() {
            print_line(format!("no answer about damage on disks from {}", names(&silent)));
        }
        for (node, state) in all.iter().filter(|(_, it)| it.damaged_segments > 0) {
            let (node, found) = (node.0, counted(state.damaged_segments, "damaged segment"));
            print_line(format!("node {node} has found {found} since its start; check its disk"));
        }
    }

    pub(crate) fn exit_code(&self) -> u8 {
        match self.state {
            "healthy" => 0,
            "degraded" => 10,
            "critical" => 11,
            _ => 3,
        }
    }

    /// Prints the state, the problems and the nodes; the shards if `lists_shards`, else their sum.
    pub(crate) fn show(&self, lists_shards: bool) {
        print_line(self.state);
        for problem in &self.problems {
            print_line(format!(
                "problem: {}\n  meaning: {}\n  do: {}",
                problem.what, problem.meaning, problem.action
            ));
        }
        if let Some(cluster) = &self.cluster {
            let view = self.seen_by.map(|node| format!(", as node {node} sees it"));
            print_line(format!("cluster {cluster}{}", view.unwrap_or_default()));
            let replicas = self.shards.iter().map(|shard| shard.replicas.len()).min();
            let is_listed = self.has_problem(ProblemKind::OneCopy);
            if self.nodes.len() > 1 && replicas == Some(1) && !is_listed {
                print_line(
                    "each message is stored on one node only: losing its disk loses messages; with three nodes there are three replicas",
                );
            }
            if let Some(losses) = self.survives.as_ref().filter(|_| self.nodes.len() > 1) {
                print_line(losses.text(self.nodes.len()));
            }
            if let Some(ms) = self.backup_lag_ms {
                print_line(format!("the following backup is {:.1} s behind", ms as f64 / 1e3));
            }
            self.scrubbers.iter().for_each(|all| self.show_scrubbers(all));
            if self.key_scheme == Some(1) {
                print_line(
                    "key scheme 1: readers of requests can open replies, and new readers get earlier keys\n  next: when nothing of release 0.2.0 is left and the upgrade is finalized, `swarmmq access upgrade`",
                );
            }
            if self.open_join == Some(true) {
                print_line("open join: nodes with the peer secret can join without a token");
            }
            let rows: Vec<Vec<String>> = self
                .nodes
                .iter()
                .map(|node| {
                    vec![
                        node.id.to_string(),
                        node.state.into(),
                        node.roles.join(","),
                        node.version.clone(),
                    ]
                })
                .collect();
            table(&["NODE", "STATE", "ROLES", "VERSION"], &rows);
            if let Some(replicas) = replicas.filter(|_| !lists_shards) {
                let (shards, replicas) = (self.shards.len() as u64, replicas as u64);
                let (shards, replicas) = (counted(shards, "shard"), counted(replicas, "replica"));
                return print_line(format!(
                    "{shards}, each with a leader and {replicas}; --shards lists them"
                ));
            }
            self.show_shards();
        }
    }

    fn show_shards(&self) {
        let ids = |ids: &[u16]| ids.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
        let rows: Vec<Vec<String>> = self
            .shards
            .iter()
            .chain(&self.cluster_shard)
            .map(|shard| {
                let leader =
                    if shard.leader == 0 { "none".to_owned() } else { shard.leader.to_string() };
                vec![
                    if shard.id == ShardId::CLUSTER.0 {
                        "cluster".to_owned()
                    } else {
                        shard.id.to_string()
                    },
                    leader,
                    shard.term.to_string(),
                    ids(&shard.replicas),
                    ids(&shard.in_sync),
                ]
            })
            .collect();
        table(&["SHARD", "LEADER", "TERM", "REPLICAS", "IN SYNC"], &rows);
    }
}

/// `node 1`, or `nodes 1, 2`.
pub(crate) fn names(nodes: &[NodeId]) -> String {
    let numbers: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
    format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, numbers.join(", "))
}

/// Asks the cluster why an operation takes so long, and returns the reason as a clause.
pub(crate) async fn problem(client: &SwarmMq) -> String {
    if let Some(error) = client.keyring_state().await.ok().and_then(|state| state.rejected) {
        return format!("the cluster rejects this client: {error}");
    }
    // Before the request, which would wait for the next connection and report on that one.
    if client.connection_state() == ConnectionState::Disconnected {
        return "the connection is lost, and no server has accepted a new one".to_owned();
    }
    match client.admin(AdminRequest::Status).await {
        Ok(Some(AdminResponse::Status(report))) => match report.problems.first() {
            Some(problem) => format!("the cluster reports: {}", problem.what),
            None => "the cluster reports no problem".to_owned(),
        },
        Err(Error::Failed { code: Code::NotAllowed, .. }) => {
            "a quota, a full backlog, or its share of the memory or of the producers can be the reason; this principal has no rule to read the cluster's status".to_owned()
        }
        _ => "the cluster does not respond".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::{ClusterId, Term};

    use super::*;

    fn report() -> StatusReport {
        let shard = |id| ShardStatus {
            id,
            leader: 1,
            term: Term(3),
            replicas: vec![1, 2, 3],
            in_sync: vec![1, 2, 3],
        };
        StatusReport {
            backup_lag_ms: None,
            cluster: ClusterId(1),
            nodes: (1..=3)
                .map(|id| NodeStatus {
                    id: NodeId(id),
                    state: NodeState::Alive,
                    roles: 0b111,
                    version: "0.1.0".into(),
                    zone: None,
                    cut_from: Vec::new(),
                    drained: false,
                })
                .collect(),
            shards: vec![shard(ShardId(0))],
            cluster_shard: shard(ShardId::CLUSTER),
            problems: Vec::new(),
        }
    }

    #[test]
    fn status_json_has_the_documented_fields() {
        let mut report = report();
        report.nodes.truncate(1);
        (report.shards[0].replicas, report.shards[0].in_sync) = (vec![1], vec![1]);
        (report.cluster_shard.replicas, report.cluster_shard.in_sync) = (vec![1], vec![1]);
        let status = Status::of(report);
        assert_eq!(status.exit_code(), 0);
        assert_eq!(
            serde_json::to_string(&status).unwrap(),
            r#"{"healthy":true,"state":"healthy","cluster":"00000000000000000000000000000001","nodes":[{"id":1,"state":"alive","roles":["ingress","router","store"],"version":"0.1.0"}],"shards":[{"id":0,"leader":1,"term":3,"replicas":[1],"in_sync":[1]}],"cluster_shard":{"id":4294967295,"leader":1,"term":3,"replicas":[1],"in_sync":[1]},"survives":{"nodes":[],"zones":[]},"problems":[]}"#
        );
    }

    #[test]
    fn a_missing_replica_is_degraded_and_a_missing_quorum_is_critical() {
        let mut degraded = report();
        degraded.shards[0].in_sync = vec![1, 2];
        assert_eq!(Status::of(degraded).exit_code(), 10);
        let mut dead = report();
        dead.nodes[2].state = NodeState::Dead;
        assert_eq!(Status::of(dead.clone()).exit_code(), 10);
        dead.nodes[1].state = NodeState::Dead;
        assert_eq!(Status::of(dead).exit_code(), 11, "a leader without a majority steps down");
        let mut critical = report();
        critical.shards[0].leader = 0;
        assert_eq!(Status::of(critical).exit_code(), 11);
    }

    #[test]
    fn an_unreachable_cluster_is_reported_as_a_status() {
        let status = Status::unreachable(&Failure::new(3, "unreachable", "no server", "start one"));
        assert_eq!(status.exit_code(), 3);
        assert_eq!(
            serde_json::to_string(&status).unwrap(),
            r#"{"healthy":false,"state":"unreachable","cluster":null,"nodes":[],"shards":[],"problems":[{"kind":"unreachable","severity":"critical","what":"no server","meaning":"this client cannot send or receive messages","do":"start one"}]}"#
        );
    }
}
