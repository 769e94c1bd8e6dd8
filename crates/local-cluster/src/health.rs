//! Decides when a local cluster has settled: it is as healthy as its running processes allow.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::{
    placement::Misfit,
    request::AdminRequest,
    response::AdminResponse,
    status::{NodeState, Problem, ProblemKind, Severity, StatusReport},
};
use swarmmq_client::{Options, SwarmMq};
use swarmmq_operate::{
    failure::{Failure, Outcomes},
    keyrings::load_keyring,
    notes::note,
    placement,
    runtime::runtime,
};
use swarmmq_protocol::id::{NodeId, ShardId};

use crate::{
    directory::{Cluster, Node},
    pids::is_node,
    process::{START_TIME_MAX, Starting},
    system::is_frozen,
};

/// Longest wait for replicas to catch up, which depends on the amount of data.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(60);
/// Longest wait for problems that are unrelated to the started nodes, such as a full disk.
const PROBLEM_TIME_MAX: Duration = Duration::from_secs(10);
/// Pause between status requests.
const POLL_PAUSE: Duration = Duration::from_millis(15);
/// Wait after which the command prints what it waits for.
const SILENT_TIME_MAX: Duration = Duration::from_secs(5);
/// Role bit of `store`: the node holds replicas.
const STORE: u8 = 4;

/// Waits until the cluster has settled.
///
/// Then every running node is a member. Every shard with a majority of running replicas has a
/// leader, and all running replicas are in sync. Returns at once if no majority of the nodes runs.
///
/// * `started`: nodes that were just started. Watching them detects that one has ended and another
///   process responds on its port.
pub(crate) fn wait_settled(
    cluster: &Cluster,
    started: &mut BTreeMap<u16, Starting>,
) -> Outcomes<()> {
    let cluster = &only_running(cluster);
    let running = cluster.nodes.iter().filter(|node| node.pid.is_some()).count();
    let servers: Vec<String> = cluster
        .nodes
        .iter()
        .filter(|node| node.pid.is_some() && takes_clients(node))
        .map(|node| node.client.clone())
        .collect();
    if running * 2 <= cluster.nodes.len() || servers.is_empty() {
        return Ok(());
    }
    let keyring = load_keyring(&cluster.keyring.to_string_lossy())?;
    runtime()?.block_on(async {
        // A node's view of shards with other leaders may be 500 ms old. Each node is asked, so that
        // a later `status` at any of them gives the same result.
        let problems_until = tokio::time::Instant::now() + PROBLEM_TIME_MAX;
        for server in servers {
            let mut options = Options::new(vec![server], keyring.clone());
            options.connect_timeout = START_TIME_MAX;
            let client = SwarmMq::connect(options).await?;
            let result = settled(cluster, started, &client, problems_until).await;
            client.close().await;
            result?;
        }
        Ok(())
    })
}

/// The cluster in which nodes count as stopped that a signal has frozen, or that have ended
/// meanwhile, as removed ones do.
fn only_running(cluster: &Cluster) -> Cluster {
    let mut cluster = cluster.clone();
    for node in &mut cluster.nodes {
        node.pid = node.pid.filter(|pid| is_node(*pid, &node.config) && !is_frozen(*pid));
    }
    cluster
}

/// Waits until the other nodes list `id` as a member. It cannot join without a majority of them.
pub(crate) fn wait_member(cluster: &Cluster, id: u16) -> Outcomes<()> {
    let cluster = &only_running(cluster);
    let others = cluster
        .nodes
        .iter()
        .filter(|node| node.pid.is_some() && node.id != id && takes_clients(node));
    let servers: Vec<String> = others.map(|node| node.client.clone()).collect();
    if servers.is_empty() {
        return Ok(());
    }
    let keyring = load_keyring(&cluster.keyring.to_string_lossy())?;
    runtime()?.block_on(async {
        let mut options = Options::new(servers, keyring);
        options.connect_timeout = START_TIME_MAX;
        let client = SwarmMq::connect(options).await?;
        let deadline = tokio::time::Instant::now() + START_TIME_MAX;
        let is_member = loop {
            if let Ok(Some(AdminResponse::Status(report))) = client.admin(AdminRequest::Status).await
                && report.nodes.iter().any(|node| node.id.0 == id)
            {
                break true;
            }
            if tokio::time::Instant::now() > deadline {
                break false;
            }
            tokio::time::sleep(POLL_PAUSE).await;
        };
        client.close().await;
        if is_member {
            return Ok(());
        }
        Err(Failure::new(
            3,
            "not_ready",
            format!(
                "node {id} runs but cannot join: the cluster metadata has no majority"
            ),
            "start the stopped nodes, or run `swarmmq recover` if they are lost; the node then joins automatically",
        ))
    })
}

/// The replicas that belong on the new member `id`, and that it has no space for. It knows that
/// before the others do, so it is asked itself if it takes clients.
pub fn misfits_of(cluster: &Cluster, id: u16) -> Outcomes<Vec<Misfit>> {
    let itself = Some(cluster.node(id)?).filter(|node| takes_clients(node));
    let servers = itself.map_or_else(|| cluster.servers(), |node| vec![node.client.clone()]);
    let mut options = Options::new(servers, load_keyring(&cluster.keyring.to_string_lossy())?);
    options.connect_timeout = START_TIME_MAX;
    runtime()?.block_on(async {
        let client = SwarmMq::connect(options).await?;
        let deadline = tokio::time::Instant::now() + START_TIME_MAX;
        let mut report = placement::report(&client).await?;
        while !report.nodes.iter().any(|node| node.id.0 == id) {
            if tokio::time::Instant::now() > deadline {
                let what = format!("node {id} has joined, but has not received the metadata yet");
                return Err(Failure::new(3, "not_ready", what, "`swarmmq status` shows why"));
            }
            tokio::time::sleep(POLL_PAUSE).await;
            report = placement::report(&client).await?;
        }
        client.close().await;
        report.misfits.retain(|misfit| misfit.node.0 == id);
        Ok(report.misfits)
    })
}

async fn settled(
    cluster: &Cluster,
    started: &mut BTreeMap<u16, Starting>,
    client: &SwarmMq,
    problems_until: tokio::time::Instant,
) -> Outcomes<()> {
    let began = tokio::time::Instant::now();
    let mut is_reported = false;
    loop {
        for (id, starting) in &mut *started {
            starting.has_not_ended(cluster.node(*id)?)?;
        }
        let cluster = &only_running(cluster);
        let missing = match client.admin(AdminRequest::Status).await {
            Ok(Some(AdminResponse::Status(report))) => match missing(cluster, &report) {
                Some(missing) => missing,
                None => match first_problem(&report) {
                    // With stopped nodes, problems are expected and not waited for.
                    Some(problem)
                        if is_whole(cluster) && tokio::time::Instant::now() < problems_until =>
                    {
                        problem.what.clone()
                    }
                    _ => return Ok(()),
                },
            },
            Ok(_) => "the cluster sent an unexpected response".to_owned(),
            Err(error) => error.to_string(),
        };
        if began.elapsed() > SETTLE_TIME_MAX {
            return Err(Failure::new(
                10,
                "degraded",
                format!(
                    "the nodes run, but the cluster has not settled after {} s: {missing}",
                    SETTLE_TIME_MAX.as_secs()
                ),
                "check `swarmmq status` and the logs in node-N/node.log",
            ));
        }
        if began.elapsed() > SILENT_TIME_MAX && !std::mem::replace(&mut is_reported, true) {
            note(format!("waiting: {missing}"));
        }
        tokio::time::sleep(POLL_PAUSE).await;
    }
}

/// Returns a problem that may end soon, so that it is worth waiting for.
///
/// Slow nodes do not count: they serve, and a busy machine always has some. Warnings count only for
/// stopping nodes, because a restarted node may still be listed as one.
fn first_problem(report: &StatusReport) -> Option<&Problem> {
    let state =
        |node: NodeId| report.nodes.iter().find(|known| known.id == node).map(|known| known.state);
    report.problems.iter().find(|problem| match problem.node.and_then(state) {
        Some(NodeState::Slow) => false,
        Some(NodeState::Draining) => true,
        _ if problem.kind.is_of_usage() => false,
        _ => problem.severity() != Severity::Warning && problem.kind != ProblemKind::OneCopy,
    })
}

fn is_whole(cluster: &Cluster) -> bool {
    cluster.nodes.iter().all(|node| node.pid.is_some())
}

/// Whether the node accepts clients, according to its `node.toml`.
fn takes_clients(node: &Node) -> bool {
    swarmmq_text::read_file(&node.config, swarmmq_text::CONFIGURATION_BYTES_MAX)
        .map_or(true, |text| !text.contains("\nroles = ") || text.contains("\"ingress\""))
}

/// Returns the first reason why the cluster has not settled yet.
fn missing(cluster: &Cluster, report: &StatusReport) -> Option<String> {
    let local: BTreeMap<u16, bool> =
        cluster.nodes.iter().map(|node| (node.id, node.pid.is_some())).collect();
    let is_alive = |state: NodeState| !matches!(state, NodeState::Dead | NodeState::Suspect);
    let alive: BTreeSet<u16> =
        report.nodes.iter().filter(|node| is_alive(node.state)).map(|node| node.id.0).collect();
    if let Some((node, _)) = local.iter().find(|(node, runs)| **runs && !alive.contains(node)) {
        return Some(format!("node {node} has not joined yet"));
    }
    // The cluster may also have nodes that are not in `cluster.json`.
    let is_up = |node: &u16| local.get(node).copied().unwrap_or_else(|| alive.contains(node));
    let stores = report
        .nodes
        .iter()
        .filter(|node| node.roles & STORE != 0 && !node.is_leaving() && is_up(&node.id.0));
    let copies = placement::copies(report, stores.count(), None);
    let all_run = report.nodes.iter().all(|node| is_up(&node.id.0));
    for shard in report.all_shards() {
        let up: Vec<u16> = shard.replicas.iter().copied().filter(is_up).collect();
        if up.len() * 2 <= shard.replicas.len() {
            continue;
        }
        if !is_up(&shard.leader) {
            return Some(format!("shard {} has no leader", shard.id.0));
        }
        if let Some(node) = up.iter().find(|node| !shard.in_sync.contains(node)) {
            return Some(format!("node {node} has not caught up with shard {}", shard.id.0));
        }
        // The cluster shard has its own number of voters.
        let all_run = all_run && shard.id != ShardId::CLUSTER;
        if all_run && up.len() > copies {
            return Some(format!("a replica of shard {} is moving", shard.id.0));
        }
        if all_run && (3..copies).contains(&up.len()) {
            let next = "`swarmmq placement ls` shows whether placement is paused";
            return Some(format!("shards differ in their numbers of replicas; {next}"));
        }
        if all_run && up.len() < copies {
            return Some(format!("shard {} has {} of {copies} replicas", shard.id.0, up.len()));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use swarmmq_admin::status::{NodeStatus, ShardStatus};
    use swarmmq_protocol::id::{ClusterId, Term};

    use super::*;

    fn cluster(runs: [bool; 3]) -> Cluster {
        let node = |(number, runs): (usize, bool)| Node {
            id: number as u16 + 1,
            pid: runs.then_some(100),
            client: String::new(),
            peer: String::new(),
            gossip: String::new(),
            admin: String::new(),
            config: PathBuf::new(),
            data: PathBuf::new(),
        };
        let nodes = runs.into_iter().enumerate().map(node).collect();
        Cluster { cluster: String::new(), keyring: PathBuf::new(), nodes, sqs: None }
    }

    fn report(alive: [bool; 3], leader: u16, replicas: &[u16], in_sync: &[u16]) -> StatusReport {
        let node = |(number, alive): (usize, bool)| NodeStatus {
            id: NodeId(number as u16 + 1),
            state: if alive { NodeState::Alive } else { NodeState::Dead },
            roles: 7,
            version: String::new(),
            zone: None,
            cut_from: Vec::new(),
            drained: false,
        };
        let shard = ShardStatus {
            id: ShardId(0),
            leader,
            term: Term(1),
            replicas: replicas.to_vec(),
            in_sync: in_sync.to_vec(),
        };
        StatusReport {
            backup_lag_ms: None,
            cluster: ClusterId(1),
            nodes: alive.into_iter().enumerate().map(node).collect(),
            cluster_shard: ShardStatus { id: ShardId::CLUSTER, ..shard.clone() },
            shards: vec![shard],
            problems: Vec::new(),
        }
    }

    #[test]
    fn a_complete_cluster_settles_when_every_shard_has_all_replicas() {
        let (whole, all) = (cluster([true; 3]), [1, 2, 3]);
        let missing = |report: &StatusReport| missing(&whole, report).unwrap_or_default();
        assert_eq!(missing(&report([true; 3], 1, &all, &all)), "");
        assert!(missing(&report([true, true, false], 1, &all, &all)).contains("not joined"));
        assert!(missing(&report([true; 3], 0, &all, &[])).contains("no leader"));
        assert!(missing(&report([true; 3], 1, &all, &[1, 2])).contains("caught up"));
        assert!(missing(&report([true; 3], 1, &[1], &[1])).contains("1 of 3 replicas"));
    }

    #[test]
    fn a_cluster_settles_without_what_needs_a_stopped_node() {
        let all = [1, 2, 3];
        let two = cluster([true, true, false]);
        assert_eq!(missing(&two, &report([true, true, false], 1, &all, &[1, 2])), None);
        assert!(
            missing(&two, &report([true, true, false], 3, &all, &[])).is_some(),
            "the leader is stopped"
        );
        let one = cluster([true, false, false]);
        assert_eq!(missing(&one, &report([true, false, false], 0, &all, &[])), None);
    }

    #[test]
    fn a_cluster_settles_with_slow_nodes_and_warnings() {
        let all = [1, 2, 3];
        let mut report = report([true; 3], 1, &all, &all);
        report.nodes[1].state = NodeState::Slow;
        report.problems = vec![
            Problem::of(ProblemKind::NodeSlow, Some(NodeId(2))),
            Problem::of(ProblemKind::DiskFilling, Some(NodeId(3))),
        ];
        assert_eq!(first_problem(&report), None);
        let critical = Problem::of(ProblemKind::NoLeader, None);
        report.problems.push(critical.clone());
        assert_eq!(first_problem(&report), Some(&critical));
    }

    #[test]
    fn a_cluster_has_not_settled_while_a_node_is_listed_as_stopping() {
        let all = [1, 2, 3];
        let mut report = report([true; 3], 1, &all, &all);
        let stopping = Problem::of(ProblemKind::Draining, Some(NodeId(2)));
        report.nodes[1].state = NodeState::Draining;
        report.problems = vec![stopping.clone()];
        assert_eq!(first_problem(&report), Some(&stopping));
    }
}
