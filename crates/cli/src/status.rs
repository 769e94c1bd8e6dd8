//! `status`: shows the health of the cluster, its nodes and shards. An unreachable cluster is a
//! result too.

use std::time::Duration;

use clap::Args;
use serde::Serialize;
use swarmmq_client::{Error, Options, SwarmMq};
use swarmmq_protocol::{
    admin::{self, AdminRequest, AdminResponse, ClusterState, NodeState, Severity, StatusReport},
    error::Code,
    id::{NodeId, ShardId},
    time::WallTime,
};
use tokio::time::{Instant, sleep_until};

use crate::{
    discover::Target,
    history::explain,
    output::{Failure, Outcomes, print, print_line, table},
    parse,
    probe::{self, Probe},
};

/// Longest wait for a connection and the status.
const TIME_MAX: Duration = Duration::from_secs(3);
/// Longest additional wait for the settings.
const SETTINGS_TIME_MAX: Duration = Duration::from_millis(500);
/// Longest additional wait for nodes that the answering one cannot reach.
const PROBE_TIME_MAX: Duration = Duration::from_secs(1);
/// Interval between looks with `--wait`.
const POLL_PAUSE: Duration = Duration::from_millis(500);
/// Setting that allows nodes to join without a token.
const OPEN_JOIN: &str = "cluster.open_join";
/// Names of the role bits, from the lowest.
const ROLES: [&str; 3] = ["ingress", "router", "store"];

#[derive(Serialize)]
pub(crate) struct Status {
    healthy: bool,
    state: &'static str,
    cluster: Option<String>,
    /// Node whose view this is. `None`: no node answered, or the caller says it.
    #[serde(skip_serializing_if = "Option::is_none")]
    seen_by: Option<u16>,
    /// Whether nodes may join without a token. `None`: unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    open_join: Option<bool>,
    nodes: Vec<Node>,
    shards: Vec<Shard>,
    problems: Vec<Problem>,
}

#[derive(Serialize)]
struct Node {
    id: u16,
    state: &'static str,
    roles: Vec<&'static str>,
    version: String,
}

#[derive(Serialize)]
struct Shard {
    id: u32,
    leader: u16,
    term: u64,
    replicas: Vec<u16>,
    in_sync: Vec<u16>,
}

#[derive(Serialize)]
struct Problem {
    what: String,
    meaning: String,
    #[serde(rename = "do")]
    action: String,
}

/// Number of replicas of each shard with `stores` nodes. An even number tolerates no more losses
/// than the odd number below it.
pub(crate) fn copies(stores: usize) -> usize {
    let most = usize::from(swarmmq_server::REPLICAS).min(stores);
    if most.is_multiple_of(2) { most.saturating_sub(1).max(1) } else { most }
}

impl Status {
    pub(crate) fn of(report: StatusReport) -> Self {
        let state = match report.state() {
            ClusterState::Healthy => "healthy",
            ClusterState::Degraded => "degraded",
            ClusterState::Critical => "critical",
        };
        let roles =
            |bits: u8| ROLES.into_iter().enumerate().filter(move |(bit, _)| bits >> bit & 1 == 1);
        Self {
            healthy: state == "healthy",
            state,
            cluster: Some(report.cluster.to_string()),
            seen_by: None,
            open_join: None,
            nodes: report
                .nodes
                .into_iter()
                .map(|node| Node {
                    id: node.id.0,
                    state: node.state.text(),
                    roles: roles(node.roles).map(|(_, role)| role).collect(),
                    version: node.version,
                })
                .collect(),
            shards: report
                .shards
                .into_iter()
                .map(|shard| Shard {
                    id: shard.id.0,
                    leader: shard.leader,
                    term: shard.term.0,
                    replicas: shard.replicas,
                    in_sync: shard.in_sync,
                })
                .collect(),
            problems: report
                .problems
                .into_iter()
                .map(|problem| Problem {
                    what: problem.what,
                    meaning: problem.meaning,
                    action: problem.action,
                })
                .collect(),
        }
    }

    fn unreachable(failure: &Failure) -> Self {
        let problem = Problem {
            what: failure.message.clone(),
            meaning: "this client cannot send or receive messages".to_owned(),
            action: failure.hint.clone(),
        };
        Self {
            healthy: false,
            state: "unreachable",
            cluster: None,
            seen_by: None,
            open_join: None,
            nodes: Vec::new(),
            shards: Vec::new(),
            problems: vec![problem],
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

    pub(crate) fn show(&self) {
        print_line(self.state);
        for problem in &self.problems {
            print_line(format!(
                "problem: {}\n  meaning: {}\n  do: {}",
                problem.what, problem.meaning, problem.action
            ));
        }
        let ids = |ids: &[u16]| ids.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
        if let Some(cluster) = &self.cluster {
            let view = self.seen_by.map(|node| format!(", as node {node} sees it"));
            print_line(format!("cluster {cluster}{}", view.unwrap_or_default()));
            let replicas = self.shards.iter().map(|shard| shard.replicas.len()).min();
            let is_listed = self.problems.iter().any(|it| it.what == admin::Problem::ONE_COPY);
            if self.nodes.len() > 1 && replicas == Some(1) && !is_listed {
                print_line(
                    "each message is stored on one node only: losing its disk loses messages; with three nodes there are three replicas",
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
            let rows: Vec<Vec<String>> = self
                .shards
                .iter()
                .map(|shard| {
                    let leader = if shard.leader == 0 {
                        "none".to_owned()
                    } else {
                        shard.leader.to_string()
                    };
                    vec![
                        shard.id.to_string(),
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
}

/// Options of `status`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StatusArgs {
    /// Wait until the cluster is in this state, then print it
    #[arg(long, value_name = "STATE", value_parser = ["healthy"])]
    wait: Option<String>,
    /// Longest wait; afterwards the last state is printed, with its exit code
    #[arg(long, value_name = "TIME", default_value = "5m", requires = "wait", value_parser = parse::duration)]
    timeout: Duration,
    /// Show the status of an earlier moment: 2h (ago), 03:15 (UTC), 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", conflicts_with = "wait", allow_hyphen_values = true, value_parser = parse::past)]
    at: Option<WallTime>,
    #[command(flatten)]
    past: explain::ViewArgs,
}

/// Runs `status`.
pub(crate) async fn run(args: &StatusArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    if let Some(time) = args.at {
        return explain::status_at(time, &args.past, target, as_json).await;
    }
    if args.past.are_given() {
        return Err(Failure::usage("--node and --data show the past", "add --at TIME"));
    }
    let deadline = Instant::now() + args.timeout;
    let mut status = current_status(target).await?;
    while args.wait.is_some() && !status.healthy && Instant::now() < deadline {
        sleep_until(deadline.min(Instant::now() + POLL_PAUSE)).await;
        status = current_status(target).await?;
    }
    if as_json {
        print(&status);
    } else {
        status.show();
    }
    Ok(status.exit_code())
}

async fn current_status(target: &Target) -> Outcomes<Status> {
    match fetch_status(target).await {
        Ok(status) => Ok(status),
        // A node that does not respond in time counts as unreachable.
        Err(failure) if failure.exit == 3 || failure.exit == 5 => Ok(Status::unreachable(&failure)),
        Err(failure) => Err(failure),
    }
}

async fn fetch_status(target: &Target) -> Outcomes<Status> {
    // The library prefers a server that reaches a majority.
    let options = target.options(TIME_MAX)?.administration(true).direct(false);
    let client = target.connect_with(options.clone()).await?;
    let mut view = Probe::of(&client).await?;
    // Settings need a leader. Without one, the status is printed without them.
    let settings = tokio::time::timeout(SETTINGS_TIME_MAX, client.admin(AdminRequest::SettingList));
    let (settings, running) = tokio::join!(settings, dial_unreachable(&options, &view));
    name_running(&mut view, &running);
    let open_join = match settings {
        Ok(Ok(Some(AdminResponse::Settings(all)))) => {
            all.iter().find(|(name, _)| name == OPEN_JOIN).map(|(_, value)| value == "true")
        }
        _ => None,
    };
    Ok(Status { open_join, seen_by: Some(view.identity.node.0), ..Status::of(view.report) })
}

fn unreachable_nodes(report: &StatusReport) -> Vec<NodeId> {
    let is_away = |state| matches!(state, NodeState::Dead | NodeState::Suspect);
    report.nodes.iter().filter(|node| is_away(node.state)).map(|node| node.id).collect()
}

/// The nodes that `view` calls unreachable and that answer this command, with their addresses.
async fn dial_unreachable(options: &Options, view: &Probe) -> Vec<(String, Probe)> {
    let away = unreachable_nodes(&view.report);
    if away.is_empty() || view.identity.availability.is_fenced {
        return Vec::new();
    }
    let members = view.identity.members.iter().filter(|member| away.contains(&member.node));
    let servers = members.map(|member| member.client.clone()).chain(options.servers.clone());
    let mut running: Vec<(String, Probe)> = probe::all(options, servers, PROBE_TIME_MAX)
        .await
        .into_iter()
        .filter_map(|(server, probe)| Some((server, probe.ok()?)))
        .filter(|(_, it)| {
            it.report.cluster == view.report.cluster && away.contains(&it.identity.node)
        })
        .collect();
    running.sort_by_key(|(_, probe)| probe.identity.node);
    running.dedup_by_key(|(_, probe)| probe.identity.node);
    running
}

/// Says which unreachable nodes run, and takes back the advice to start or to give up those.
fn name_running(view: &mut Probe, running: &[(String, Probe)]) {
    let me = view.identity.node;
    let runs = |node: NodeId| running.iter().any(|(_, probe)| probe.identity.node == node);
    let stopped: Vec<NodeId> =
        unreachable_nodes(&view.report).into_iter().filter(|node| !runs(*node)).collect();
    let problems = &mut view.report.problems;
    for (server, Probe { identity, report }) in running {
        let (node, availability) = (identity.node, &identity.availability);
        let mut unreached = unreachable_nodes(report);
        if !unreached.contains(&me) {
            unreached = vec![me];
        }
        let repair =
            format!("repair the network between node {} and {}", node.0, names(&unreached));
        let (meaning, action) = if availability.serves(ShardId::CLUSTER) {
            let action = format!("{repair}; for its view: `swarmmq status --servers {server}`");
            ("it reaches a majority and serves, so it is not lost".to_owned(), action)
        } else {
            (format!("{}; it sends its clients on", availability.reason), repair)
        };
        let what = format!("node {} runs, but cannot reach {}", node.0, names(&unreached));
        let mut problem = admin::Problem {
            severity: Severity::Degraded,
            node: Some(node),
            what,
            meaning,
            action,
        };
        if let Some(fenced) = report.problems.first().filter(|_| availability.is_fenced) {
            problem = fenced.clone();
        }
        let is_absence = |known: &&mut admin::Problem| {
            known.what.ends_with(" cannot be reached") && known.node.is_none_or(|it| it == node)
                || known.node == Some(node) && known.what.contains(" is lost")
        };
        for known in problems.iter_mut().filter(is_absence) {
            known.action = match known.node {
                None if !stopped.is_empty() => {
                    format!("start {}; the others run, and must not be given up", names(&stopped))
                }
                _ => problem.action.clone(),
            };
        }
        problems.push(problem);
    }
    problems.sort_by_key(|problem| problem.severity);
}

fn names(nodes: &[NodeId]) -> String {
    let numbers: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
    format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, numbers.join(", "))
}

/// Asks the cluster why an operation takes so long, and returns the reason as a clause.
pub(crate) async fn problem(client: &SwarmMq) -> String {
    if let Some(error) = client.keyring_state().await.ok().and_then(|state| state.rejected) {
        return format!("the cluster rejects this client: {error}");
    }
    match client.admin(AdminRequest::Status).await {
        Ok(Some(AdminResponse::Status(report))) => match report.problems.first() {
            Some(problem) => format!("the cluster reports: {}", problem.what),
            None => "the cluster reports no problem".to_owned(),
        },
        Err(Error::Failed { code: Code::NotAllowed, .. }) => {
            "a quota or a full backlog can be the reason; this principal has no rule to read the cluster's status".to_owned()
        }
        _ => "the cluster does not respond".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{
        admin::{NodeStatus, ShardStatus},
        id::{ClusterId, Term},
    };

    use super::*;

    fn report() -> StatusReport {
        StatusReport {
            cluster: ClusterId(1),
            nodes: (1..=3)
                .map(|id| NodeStatus {
                    id: NodeId(id),
                    state: NodeState::Alive,
                    roles: 0b111,
                    version: "0.1.0".into(),
                })
                .collect(),
            shards: vec![ShardStatus {
                id: ShardId(0),
                leader: 1,
                term: Term(3),
                replicas: vec![1, 2, 3],
                in_sync: vec![1, 2, 3],
            }],
            problems: Vec::new(),
        }
    }

    #[test]
    fn status_json_has_the_documented_fields() {
        let mut report = report();
        report.nodes.truncate(1);
        (report.shards[0].replicas, report.shards[0].in_sync) = (vec![1], vec![1]);
        let status = Status::of(report);
        assert_eq!(status.exit_code(), 0);
        assert_eq!(
            serde_json::to_string(&status).unwrap(),
            r#"{"healthy":true,"state":"healthy","cluster":"00000000000000000000000000000001","nodes":[{"id":1,"state":"alive","roles":["ingress","router","store"],"version":"0.1.0"}],"shards":[{"id":0,"leader":1,"term":3,"replicas":[1],"in_sync":[1]}],"problems":[]}"#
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
            r#"{"healthy":false,"state":"unreachable","cluster":null,"nodes":[],"shards":[],"problems":[{"what":"no server","meaning":"this client cannot send or receive messages","do":"start one"}]}"#
        );
    }
}
