//! `upgrade`: replaces the program of all nodes, one after the other, while the cluster serves.
//!
//! Nodes of a local cluster are replaced by this command. For others it says what to do on which
//! machine, and watches. Every step can be undone until `upgrade finalize`
//! ([`swarmmq_admin::format`]).

use std::{
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use clap::Subcommand;
use serde_json::json;
use swarmmq_admin::{
    format::Formats,
    status::{NodeState, Problem, ProblemKind, StatusReport},
};
use swarmmq_client::{AdminRequest, AdminResponse, SwarmMq};
use swarmmq_local_cluster as local_cluster;
use swarmmq_protocol::id::NodeId;
use swarmmq_server::VERSION;
use tokio::time::{Instant, sleep};

use crate::support::{
    discover::{CONNECT_TIME_MAX, LOCAL, Target},
    output::{Failure, Outcomes, note, print, print_line, table},
    reasons::unexpected,
    runtime::wait,
    signals::Deferral,
};

/// Setting that holds the cluster's data format.
const FORMAT: &str = "cluster.format";
/// Longest wait for an operator to replace one node.
const OPERATOR_TIME_MAX: Duration = Duration::from_hours(1);
/// Longest wait for the cluster to be healthy after a node was replaced.
const HEALTHY_TIME_MAX: Duration = Duration::from_secs(300);
/// Longest wait for a problem to pass by itself. A slow node needs 20 s.
const PASSING_TIME_MAX: Duration = Duration::from_secs(45);
/// Time in which a node of a local cluster has stopped.
const STOP_TIME: Duration = Duration::from_secs(30);
const POLL_PAUSE: Duration = Duration::from_millis(500);
/// Requests whose median is the response time before and after each node.
const PROBES: usize = 21;
/// The cluster got slower if the median is above this multiple of the first one, and by more than
/// [`SLOWER_BY_MIN`].
const SLOWER_FACTOR: u32 = 5;
const SLOWER_BY_MIN: Duration = Duration::from_millis(50);

/// Subcommands of `upgrade`.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Check whether the nodes can be replaced now, and show the steps; changes nothing
    Plan {
        /// Directory of a local cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Replace the program of every node by this one, one after the other; stops if something gets
    /// worse
    Start {
        /// Directory of a local cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Show the version of each node, and whether there is a way back
    Status,
    /// Go back to an earlier program on every node, one after the other
    Rollback {
        /// The earlier program
        #[arg(long, value_name = "FILE")]
        program: PathBuf,
        /// Directory of a local cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Let the nodes write the newest data format; afterwards there is no way back
    Finalize,
}

/// Runs `upgrade`.
pub(crate) fn run(command: &UpgradeCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    match command {
        UpgradeCommand::Plan { dir } => wait(plan(target, target.is_local(dir), as_json)),
        UpgradeCommand::Status => wait(status(target, as_json)),
        UpgradeCommand::Finalize => wait(finalize(target, as_json)),
        UpgradeCommand::Start { dir } => {
            let program = std::env::current_exe().map_err(|error| {
                Failure::local(
                    format!("cannot find this program: {error}"),
                    "run it by its full path",
                )
            })?;
            replace_all(target, dir, &program, VERSION, as_json)
        }
        UpgradeCommand::Rollback { program, dir } => {
            let version = version_of(program)?;
            refuse_if_final(target, program)?;
            replace_all(target, dir, program, &version, as_json)
        }
    }
}

/// What the nodes and settings say.
struct View {
    report: StatusReport,
    format: u8,
}

impl View {
    async fn fetch(client: &SwarmMq) -> Outcomes<Self> {
        let Some(AdminResponse::Status(report)) = client.admin(AdminRequest::Status).await? else {
            return Err(unexpected());
        };
        let Some(AdminResponse::Settings(settings)) =
            client.admin(AdminRequest::SettingList).await?
        else {
            return Err(unexpected());
        };
        let format = settings
            .iter()
            .find(|(name, _)| name == FORMAT)
            .and_then(|(_, value)| value.parse().ok());
        Ok(Self { report, format: format.ok_or_else(unexpected)? })
    }

    /// The nodes that do not run `version` yet. If a local cluster has none, all: there, another
    /// program can have the same version, as during development.
    fn to_replace(&self, version: &str, is_local: bool) -> Vec<u16> {
        let nodes = &self.report.nodes;
        let takes_all = is_local && nodes.iter().all(|node| node.version == version);
        nodes.iter().filter(|it| takes_all || it.version != version).map(|it| it.id.0).collect()
    }

    /// Gives problems that pass by themselves the time to do so. Under load, a replica is often
    /// behind for a moment.
    async fn fetch_settled(client: &SwarmMq) -> Outcomes<Self> {
        let (deadline, mut said) = (Instant::now() + PASSING_TIME_MAX, String::new());
        loop {
            let view = Self::fetch(client).await?;
            let may_pass = view.report.nodes.iter().all(|node| node.state != NodeState::Dead)
                && Instant::now() < deadline;
            let Some((what, _)) = view.obstacle(None).filter(|_| may_pass) else { return Ok(view) };
            if what != said {
                note(format!("waiting, at most {} s: {what}", PASSING_TIME_MAX.as_secs()));
                said = what;
            }
            sleep(POLL_PAUSE).await;
        }
    }

    /// What speaks against replacing a node now, with the next step.
    ///
    /// * `replaced`: the node that has just got its new program.
    fn obstacle(&self, replaced: Option<u16>) -> Option<(String, String)> {
        // A dead node is the cause of elections that may be listed before it, and outlasts them.
        let is_dead = |id| {
            self.report.nodes.iter().any(|node| node.id == id && node.state == NodeState::Dead)
        };
        let problems = &self.report.problems;
        let of_dead_node = problems.iter().find(|problem| problem.node.is_some_and(is_dead));
        let first = problems.iter().find(|it| holds_up(it, replaced));
        if let Some(problem) = of_dead_node.or(first) {
            return Some((problem.what.clone(), problem.action.clone()));
        }
        let node = self.report.nodes.iter().find(|node| node.state != NodeState::Alive)?;
        Some((
            format!("node {} is {}", node.id.0, node.state.text()),
            "`swarmmq status --wait nodes-healthy`".to_owned(),
        ))
    }

    /// Why the turn of `node`, which is to run `version`, is not over.
    fn awaited(&self, node: u16, version: &str) -> Option<String> {
        let nodes = &self.report.nodes;
        let own = match nodes.iter().find(|it| it.id.0 == node).map_or("", |it| &it.version) {
            "" => format!("node {node} is down"),
            runs if runs != version => format!("node {node} runs {runs}"),
            _ => return self.obstacle(Some(node)).map(|(what, _)| what),
        };
        // The operator may be about to restart this node.
        let dead = nodes.iter().filter(|it| it.id.0 != node && it.state == NodeState::Dead);
        Some(dead.fold(own, |text, it| format!("{text}, and node {} is dead", it.id.0)))
    }

    /// Whether losing one node leaves every shard a majority.
    fn survives_one(&self) -> bool {
        self.report.needed_nodes().is_empty()
    }
}

/// Whether the next node must wait for the end of `problem`.
fn holds_up(problem: &Problem, replaced: Option<u16>) -> bool {
    match problem.kind {
        // Waiting does not end these, and a small or a well-used cluster must be able to upgrade.
        ProblemKind::OneCopy | ProblemKind::ZoneCritical => false,
        kind if kind.is_of_usage() => false,
        // Its replicas count while they are in sync. It speaks only against its own new program.
        ProblemKind::NodeSlow => {
            replaced.is_some_and(|it| problem.node.is_some_and(|id| id.0 == it))
        }
        _ => true,
    }
}

async fn connect(target: &Target) -> Outcomes<SwarmMq> {
    target.connect_to_administrate(CONNECT_TIME_MAX).await
}

async fn plan(target: &Target, is_local: bool, as_json: bool) -> Outcomes<u8> {
    let view = View::fetch_settled(&connect(target).await?).await?;
    let obstacle = view.obstacle(None);
    let order = view.to_replace(VERSION, is_local);
    if as_json {
        print(&json!({
            "ready": obstacle.is_none(),
            "obstacle": obstacle.as_ref().map(|(what, _)| what),
            "to": VERSION,
            "nodes": order,
            "serves_meanwhile": view.survives_one(),
        }));
    } else {
        print_versions(&view);
        if !view.survives_one() {
            print_line("some shards cannot spare a node: their clients wait while it restarts");
        }
        match &obstacle {
            None if order.is_empty() => {
                print_line(format!("nothing to do: all nodes run {VERSION}"))
            }
            None if view.report.nodes.iter().all(|it| it.version == VERSION) => {
                print_line(format!(
                    "ready: all nodes run {VERSION} already; `swarmmq upgrade start` restarts them with this program, one after the other"
                ))
            }
            None => print_line(format!(
                "ready: `swarmmq upgrade start` replaces nodes {order:?} by {VERSION}, one after the other"
            )),
            Some((what, action)) => print_line(format!("not now: {what}\n  do: {action}")),
        }
    }
    Ok(if obstacle.is_none() { 0 } else { 10 })
}

async fn status(target: &Target, as_json: bool) -> Outcomes<u8> {
    let view = View::fetch(&connect(target).await?).await?;
    let newest = Formats::THIS_BUILD.newest;
    let versions: std::collections::BTreeSet<&str> = view
        .report
        .nodes
        .iter()
        .map(|node| node.version.as_str())
        .filter(|text| !text.is_empty())
        .collect();
    let unknown = view.report.nodes.iter().filter(|node| node.version.is_empty());
    let unknown = Vec::from_iter(unknown.map(|node| node.id.0));
    if as_json {
        let nodes =
            view.report.nodes.iter().map(|node| json!({"id": node.id.0, "version": node.version}));
        print(&json!({
            "nodes": nodes.collect::<Vec<_>>(),
            "format": view.format,
            "newest_format": newest,
            "complete": versions.len() == 1 && unknown.is_empty(),
            "unknown_nodes": unknown,
        }));
        return Ok(0);
    }
    print_versions(&view);
    match (versions.len(), newest > view.format) {
        _ if !unknown.is_empty() => print_line(format!(
            "the versions of nodes {unknown:?} are unknown: start them, or remove them"
        )),
        (0 | 1, false) => print_line(
            "all nodes run the same version; there is a way back to every release with this data format",
        ),
        (0 | 1, true) => print_line(
            "all nodes run the same version; there is a way back until `swarmmq upgrade finalize`",
        ),
        _ => print_line("the nodes run different versions: `swarmmq upgrade start` continues"),
    }
    Ok(0)
}

fn print_versions(view: &View) {
    let rows: Vec<Vec<String>> = view
        .report
        .nodes
        .iter()
        .map(|node| vec![node.id.0.to_string(), node.state.text().to_owned(), node.version.clone()])
        .collect();
    table(&["NODE", "STATE", "VERSION"], &rows);
    print_line(format!("data format {}", view.format));
}

async fn finalize(target: &Target, as_json: bool) -> Outcomes<u8> {
    let client = connect(target).await?;
    let view = View::fetch(&client).await?;
    let newest = Formats::THIS_BUILD.newest;
    if newest > view.format {
        let request =
            AdminRequest::SettingSet { name: FORMAT.to_owned(), value: newest.to_string() };
        client.admin(request).await?;
    }
    let format = newest.max(view.format);
    match (as_json, newest > view.format) {
        (true, changed) => print(&json!({"format": format, "changed": changed})),
        (false, true) => print_line(format!(
            "the nodes write data format {format}; older releases cannot read it"
        )),
        (false, false) => {
            print_line(format!(
                "nothing to do: the nodes write data format {format}, the newest of this release"
            ));
        }
    }
    Ok(0)
}

/// Version that another program prints.
fn version_of(program: &Path) -> Outcomes<String> {
    let unusable = |why: String| {
        Failure::usage(
            format!("{}: {why}", program.display()),
            "give the path of an earlier `swarmmq` with --program",
        )
    };
    let output = Command::new(program)
        .arg("--version")
        .output()
        .map_err(|error| unusable(error.to_string()))?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    text.strip_prefix("swarmmq ")
        .map(str::to_owned)
        .ok_or_else(|| unusable("it is no `swarmmq`".to_owned()))
}

/// Fails if `program` says that it does not read the cluster's data format. If it says nothing, the
/// start of the first node decides.
fn refuse_if_final(target: &Target, program: &Path) -> Outcomes<()> {
    let mut command = Command::new(program);
    command.args(["upgrade", "status", "--json"]);
    command.args(target.servers.iter().flat_map(|servers| ["--servers", servers]));
    command.args(target.keyring.iter().flat_map(|keyring| ["--keyring", keyring]));
    let said = command.output().map(|output| output.stdout).unwrap_or_default();
    let said: serde_json::Value = serde_json::from_slice(&said).unwrap_or_default();
    match (said["format"].as_u64(), said["newest_format"].as_u64()) {
        (Some(format), Some(newest)) if format > newest => Err(Failure::new(
            1,
            "version",
            format!(
                "the cluster writes data format {format}, and {} reads only up to {newest}; nothing was changed",
                program.display()
            ),
            "stay with this release: there is no way back after `swarmmq upgrade finalize`",
        )),
        _ => Ok(()),
    }
}

/// Replaces the program of one node after the other. Each one must be in service again, and the
/// cluster as fast as before, before the next one follows.
fn replace_all(
    target: &Target,
    dir: &Path,
    program: &Path,
    version: &str,
    as_json: bool,
) -> Outcomes<u8> {
    let is_local = target.is_local(dir);
    let (nodes, is_redundant, before) = wait(async {
        let client = connect(target).await?;
        let view = View::fetch_settled(&client).await?;
        if let Some((what, action)) = view.obstacle(None) {
            return Err(Failure::new(
                10,
                "degraded",
                format!("nothing was changed: {what}"),
                action,
            ));
        }
        Ok((view.to_replace(version, is_local), view.survives_one(), response_time(&client).await?))
    })?;
    if nodes.is_empty() {
        return Ok(print_replaced(&nodes, version, as_json));
    }
    let deferral = Deferral::install()?;
    for (done, node) in nodes.iter().enumerate() {
        note(format!("node {node} ({} of {}): replacing by {version}", done + 1, nodes.len()));
        if is_local {
            if is_redundant {
                wait(reserve_stop(target, NodeId(*node)))?;
            }
            if deferral.complete(|| replace_local(dir, *node, program))? {
                let what = format!("interrupted after node {node}, which runs again");
                return Err(Failure::interrupted(false, what));
            }
        } else {
            // The installation can take an hour, so only a check after it says anything.
            let check = format!(" once `swarmmq node ok-to-stop {node}` succeeds");
            let check = if is_redundant { check.as_str() } else { "" };
            note(format!(
                "  on its machine: install {version}, then `systemctl restart swarmmq`{check}; this command waits for it"
            ));
            note("  in Kubernetes: stop this command, and use `helm upgrade`");
        }
        let limit = if is_local { HEALTHY_TIME_MAX } else { OPERATOR_TIME_MAX };
        let acceptable = (before * SLOWER_FACTOR).max(before + SLOWER_BY_MIN);
        let after = wait(async {
            let client = await_node(target, *node, version, limit).await?;
            settled_time(acceptable, async || response_time(&client).await).await
        })?;
        if after > acceptable {
            return Err(Failure::new(
                10,
                "slower",
                format!(
                    "stopped after node {node}: the cluster answers in {} ms, before the upgrade in {} ms",
                    after.as_millis(),
                    before.as_millis()
                ),
                "find the reason with `swarmmq status`; `swarmmq upgrade start` continues, `swarmmq upgrade rollback` goes back",
            ));
        }
    }
    Ok(print_replaced(&nodes, version, as_json))
}

fn print_replaced(nodes: &[u16], version: &str, as_json: bool) -> u8 {
    if as_json {
        print(&json!({"replaced": nodes, "version": version}));
    } else if nodes.is_empty() {
        print_line(format!("nothing to do: all nodes run {version}"));
    } else {
        print_line(format!("replaced nodes {nodes:?}: all nodes run {version}"));
    }
    0
}

/// Waits until `node` may stop, and keeps all others from stopping until it is back.
async fn reserve_stop(target: &Target, node: NodeId) -> Outcomes<()> {
    let (client, deadline) = (connect(target).await?, Instant::now() + HEALTHY_TIME_MAX);
    let mut has_said = false;
    loop {
        match client.admin(AdminRequest::NodeOkToStop { node, time: STOP_TIME }).await {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() >= deadline || error.code() == "not_allowed" => {
                return Err(error.into());
            }
            Err(error) if !std::mem::replace(&mut has_said, true) => {
                note(format!(
                    "  waiting, at most {} min: {error}",
                    HEALTHY_TIME_MAX.as_secs() / 60
                ));
            }
            Err(_) => sleep(POLL_PAUSE).await,
        }
    }
}

/// Stops a node of the local cluster and lets `program` start it.
fn replace_local(dir: &Path, node: u16, program: &Path) -> Outcomes<()> {
    local_cluster::stop(dir, node)?;
    let mut start = Command::new(program);
    start.args(["dev", "start", &node.to_string(), "--dir"]).arg(dir);
    // In a group of its own, which Ctrl-C does not reach.
    let started = start.process_group(0).output();
    let why = match started {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    // The other nodes serve; this one comes back with its old program. The new one may be running
    // without having become healthy.
    local_cluster::stop(dir, node)?;
    local_cluster::start(dir, node)?;
    Err(Failure::new(
        1,
        "not_started",
        format!(
            "{} does not start node {node}, which runs this program again: {why}",
            program.display()
        ),
        "read node.log in the directory of the node; the other nodes were not touched",
    ))
}

/// Waits until a node runs `version` and the cluster is healthy. Returns the connection.
async fn await_node(
    target: &Target,
    node: u16,
    version: &str,
    limit: Duration,
) -> Outcomes<SwarmMq> {
    let deadline = Instant::now() + limit;
    let mut said = String::new();
    loop {
        let reason = match connect(target).await {
            Err(failure) => failure.message,
            Ok(client) => match View::fetch(&client).await.map(|it| it.awaited(node, version)) {
                Err(failure) => failure.message,
                Ok(Some(reason)) => reason,
                Ok(None) => return Ok(client),
            },
        };
        if Instant::now() >= deadline {
            return Err(Failure::new(
                10,
                "degraded",
                format!("stopped after {} s: {reason}", limit.as_secs()),
                "solve that, then `swarmmq upgrade start` continues; or go back with `swarmmq upgrade rollback`",
            ));
        }
        if reason != said {
            note(format!("  waiting, at most {} min: {reason}", limit.as_secs() / 60));
            said = reason;
        }
        sleep(POLL_PAUSE).await;
    }
}

/// Median time of a request that the leader of the cluster's metadata answers.
async fn response_time(client: &SwarmMq) -> Outcomes<Duration> {
    let mut times = Vec::new();
    for _ in 0..PROBES {
        let start = Instant::now();
        client.admin(AdminRequest::SettingList).await?;
        times.push(start.elapsed());
    }
    times.sort_unstable();
    Ok(times[PROBES / 2])
}

/// Measures until a time is acceptable or [`PASSING_TIME_MAX`] is over, and returns the last one. A
/// node that has just started is busy for a moment, whatever its version.
async fn settled_time(
    acceptable: Duration,
    mut measure: impl AsyncFnMut() -> Outcomes<Duration>,
) -> Outcomes<Duration> {
    let deadline = Instant::now() + PASSING_TIME_MAX;
    loop {
        let time = measure().await?;
        if time <= acceptable || Instant::now() >= deadline {
            return Ok(time);
        }
        sleep(POLL_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_node_holds_up_an_upgrade_only_after_its_own_turn() {
        let held_up = |kind| {
            let problem = Problem::of(kind, Some(NodeId(1)));
            [None, Some(2), Some(1)].map(|replaced| holds_up(&problem, replaced))
        };
        assert_eq!(held_up(ProblemKind::NodeSlow), [false, false, true]);
        assert_eq!(held_up(ProblemKind::ReplicaBehind), [true; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_delay_counts_as_slower() {
        let (quick, slow) = (Duration::from_millis(1), Duration::from_secs(1));
        for (lasts, expected) in [(PASSING_TIME_MAX / 2, quick), (PASSING_TIME_MAX * 2, slow)] {
            let end = Instant::now() + lasts;
            let measure = async || Ok(if Instant::now() < end { slow } else { quick });
            assert_eq!(settled_time(quick, measure).await.unwrap(), expected);
        }
    }
}
