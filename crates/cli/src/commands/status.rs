//! `status`: shows the health of the cluster, its nodes and shards. An unreachable cluster is a
//! result too.

use std::{collections::BTreeMap, time::Duration};

use clap::{ArgGroup, Args};
use swarmmq_admin::{
    request::AdminRequest,
    response::AdminResponse,
    status::{self, NodeState, ProblemKind, StatusReport},
};
use swarmmq_client::{Error, Options};
use swarmmq_protocol::{
    id::{NodeId, ShardId},
    time::WallTime,
};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::support::{
    cluster_status::{Status, names},
    discover::Target,
    history::{
        History,
        moment::{self, ViewArgs},
    },
    output::{Failure, Outcomes, note, print},
    parse,
    probe::{self, Probe},
    random::random,
};

/// Longest wait for a connection and the status.
const TIME_MAX: Duration = Duration::from_secs(3);
/// Longest additional wait for the settings.
const SETTINGS_TIME_MAX: Duration = Duration::from_millis(500);
/// The same for what the nodes say of their disks. The answering one waits a second for the others.
const SCRUBBERS_TIME_MAX: Duration = Duration::from_millis(1500);
/// Longest additional wait for nodes that the answering one cannot reach.
const PROBE_TIME_MAX: Duration = Duration::from_secs(1);
/// Longest wait for an election.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(2);
/// Interval between looks during an election. A planned change of the leader takes less.
const ELECTION_PAUSE: Duration = Duration::from_millis(50);
const EXIT_TIMEOUT: u8 = 8;
/// Interval between looks with `--wait`.
const POLL_PAUSE: Duration = Duration::from_millis(500);
/// The state that maintenance waits for, because no tenant can prevent it by what it stores.
const NODES_HEALTHY: &str = "nodes-healthy";
/// Setting that allows nodes to join without a token.
const OPEN_JOIN: &str = "cluster.open_join";

/// Options of `status`.
#[derive(Args, Clone, Debug)]
#[command(group(ArgGroup::new("waits").multiple(true)))]
pub(crate) struct StatusArgs {
    /// List the shards also when all is well
    #[arg(long)]
    shards: bool,
    /// Wait until the cluster is in this state, then print it; nodes-healthy accepts backlogs,
    /// groups and principals at their limits
    #[arg(long, value_name = "STATE", group = "waits", value_parser = ["healthy", NODES_HEALTHY])]
    wait: Option<String>,
    /// First let every node read all its messages back, to find damage. Needs admin:*
    #[arg(long, group = "waits")]
    verify: bool,
    /// Longest wait; afterwards the last state is printed, with its exit code. A check that has
    /// not ended is never a success
    #[arg(long, value_name = "TIME", default_value = "5m", requires = "waits", value_parser = parse::duration)]
    timeout: Duration,
    /// Show the status of an earlier moment: 2h (ago), 03:15 (UTC), 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", conflicts_with = "waits", allow_hyphen_values = true, value_parser = parse::past)]
    at: Option<WallTime>,
    #[command(flatten)]
    past: moment::ViewArgs,
}

/// Runs `status`.
pub(crate) async fn run(args: &StatusArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    if let Some(time) = args.at {
        return status_at(time, &args.past, target, as_json).await;
    }
    if args.past.are_given() {
        return Err(Failure::usage("--node and --data show the past", "add --at TIME"));
    }
    let deadline = Instant::now() + args.timeout;
    let pass = args.verify.then(pass_number);
    let accepts_usage = args.wait.as_deref() == Some(NODES_HEALTHY);
    let is_reached = |it: &Status| it.healthy || accepts_usage && it.has_healthy_nodes;
    let mut status = current_status(target, pass).await?;
    if args.verify && !unverified(&status).is_empty() {
        note("the nodes read their messages back; the setting log.scrub_rate sets the pace");
    }
    let is_awaited =
        |it: &Status| args.wait.is_some() && !is_reached(it) || args.verify && is_verifying(it);
    while is_awaited(&status) && Instant::now() < deadline {
        sleep_until(deadline.min(Instant::now() + POLL_PAUSE)).await;
        status = current_status(target, pass).await?;
    }
    let unverified = if args.verify { unverified(&status) } else { Vec::new() };
    status.verified = args.verify.then_some(unverified.is_empty() && status.cluster.is_some());
    if as_json {
        print(&status);
    } else {
        status.show(args.shards || !status.healthy);
    }
    if !unverified.is_empty() {
        note(format!(
            "the check of {} has not ended; nodes that can write go on",
            names(&unverified)
        ));
    }
    Ok(match is_reached(&status) {
        true if unverified.is_empty() => 0,
        true => EXIT_TIMEOUT,
        false => status.exit_code(),
    })
}

fn pass_number() -> u64 {
    let mut bytes = [0; 8];
    random(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// The nodes that have not ended the requested pass, or whose damage the status lacks so far.
fn unverified(status: &Status) -> Vec<NodeId> {
    let is_shown = status.has_problem(ProblemKind::Damage);
    status.nodes_where(|it| it.is_none_or(|it| !it.is_verified || it.has_damage && !is_shown))
}

/// Whether waiting can tell more. A node that is down or cannot write is a problem of the status.
fn is_verifying(status: &Status) -> bool {
    let silent = status.nodes_where(|it| it.is_none());
    let blocked = status.nodes_where(|it| it.is_some_and(|it| it.is_blocked));
    let is_out = |node| blocked.contains(node) || silent.contains(node) && status.is_dead(*node);
    !unverified(status).iter().all(is_out)
}

/// Waits for a running election, as other requests do: its outcome is the state of its shard.
///
/// `pass`: the number of a pass of the scrubbers, which begins if it is new to a node.
async fn current_status(target: &Target, pass: Option<u64>) -> Outcomes<Status> {
    let deadline = Instant::now() + ELECTION_TIME_MAX;
    loop {
        let began = Instant::now();
        let status = match fetch_status(target, pass).await {
            // A node that does not respond in time counts as unreachable.
            Err(failure) if failure.exit == 3 || failure.exit == 5 => Status::unreachable(&failure),
            other => other?,
        };
        let is_electing = status.has_problem(ProblemKind::NoLeader)
            && !status.has_problem(ProblemKind::MajorityUnreachable);
        if !is_electing || Instant::now() + began.elapsed() >= deadline {
            return Ok(status);
        }
        sleep(ELECTION_PAUSE).await;
    }
}

async fn fetch_status(target: &Target, pass: Option<u64>) -> Outcomes<Status> {
    // The library prefers a server that reaches a majority.
    let options = target.options(TIME_MAX)?.administration(true).direct(false);
    let client = target.connect_with(options.clone()).await?;
    let view = async {
        let mut view = Probe::of(&client).await?;
        let running = dial_unreachable(&options, &view).await;
        name_running(&mut view, &running);
        Outcomes::Ok(view)
    };
    // Settings need a leader. Without one, the status is printed without them.
    let settings = timeout(SETTINGS_TIME_MAX, client.admin(AdminRequest::SettingList));
    let scrubbers = timeout(SCRUBBERS_TIME_MAX, client.admin(AdminRequest::Scrub(pass)));
    let keys = timeout(SETTINGS_TIME_MAX, client.keys());
    let (view, settings, scrubbers, keys) = tokio::join!(view, settings, scrubbers, keys);
    // A pass needs more rights than the view, so its refusal comes first.
    let scrubbers = match scrubbers {
        Ok(Ok(Some(AdminResponse::Scrub(all)))) => all,
        Ok(Err(error @ Error::Failed { .. })) if pass.is_some() => return Err(error.into()),
        _ => BTreeMap::new(),
    };
    let view = view?;
    let open_join = match settings {
        Ok(Ok(Some(AdminResponse::Settings(all)))) => {
            all.iter().find(|(name, _)| name == OPEN_JOIN).map(|(_, value)| value == "true")
        }
        _ => None,
    };
    let key_scheme = keys.ok().and_then(Result::ok).map(|keys| keys.scheme());
    let status = Status {
        open_join,
        key_scheme,
        seen_by: Some(view.identity.node.0),
        ..Status::of(view.report)
    };
    Ok(status.with_scrubbers(scrubbers))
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
        let mut problem = status::Problem {
            kind: ProblemKind::NodeCutOff,
            node: Some(node),
            what,
            meaning,
            action,
        };
        if let Some(fenced) = report.problems.first().filter(|_| availability.is_fenced) {
            problem = fenced.clone();
        }
        let is_absence = |known: &&mut status::Problem| {
            use ProblemKind::{MajorityUnreachable, NodeLost, NodeUnreachable};
            matches!(known.kind, MajorityUnreachable | NodeUnreachable | NodeLost)
                && known.node.is_none_or(|it| it == node)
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
    problems.sort_by_key(status::Problem::severity);
}

/// Runs `status --at`.
pub(crate) async fn status_at(
    time: WallTime,
    args: &ViewArgs,
    target: &Target,
    as_json: bool,
) -> Outcomes<u8> {
    let moment = History::open(&args.source, target).await?.moment(time, args).await?;
    if as_json {
        print(&moment.json())
    } else {
        moment.show()
    }
    Ok(moment.status().exit_code().max(if moment.last_sign().is_some() { 10 } else { 0 }))
}
