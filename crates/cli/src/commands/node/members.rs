//! The subcommands of `node`: change which nodes a cluster has, and which may stop.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Subcommand;
use serde_json::json;
use swarmmq_admin::{
    request::AdminRequest,
    response::AdminResponse,
    status::{NodeState, NodeStatus, StatusReport},
};
use swarmmq_client::{Code, Error, SwarmMq};
use swarmmq_local_cluster::{self as local_cluster, parse_roles};
use swarmmq_protocol::id::{NodeId, Zone};
use tokio::time::Instant;

use crate::support::{
    consent::Consent,
    discover::{CONNECT_TIME_MAX, LOCAL, Target},
    join_token::join_token,
    output::{Failure, Outcomes, counted, note, print, print_line},
    parse,
    placement::{self, copies},
    progress::Progress,
    reasons::unexpected,
    settings,
};

/// Pause between status requests while a node drains.
const POLL_PAUSE: Duration = Duration::from_millis(50);
/// Time to confirm a removal whose response was lost. A removed node stops within 3 s.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(10);
/// Time that the request for a drain gets, however short `--timeout` is.
const RESPONSE_TIME_MIN: Duration = Duration::from_secs(5);
/// Longest wait for a node that is silent, until it responds or counts as dead.
const SILENCE_TIME_MAX: Duration = Duration::from_secs(10);
/// Role bit of `store`: the node holds replicas.
const STORE: u8 = 4;

/// Subcommands of `node`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// Add a node to a local cluster and start it
    Add {
        /// Directory of the local cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
        /// Roles of the node
        #[arg(long, value_name = "ROLE,...", default_value = "ingress,router,store")]
        roles: String,
        /// Zone of the node
        #[arg(long, value_parser = parse::zone)]
        zone: Option<Zone>,
    },
    /// Print a join token, with which one node can join once
    Token {
        /// How long the token is valid
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "1h")]
        expires: Duration,
        /// Accept the token only from the node with this number
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
        node: Option<u16>,
        /// Print none, and end all tokens that were not used
        #[arg(long, conflicts_with_all = ["expires", "node"])]
        revoke: bool,
    },
    /// Succeed if all shards serve without a node, and keep all others from stopping meanwhile
    OkToStop {
        /// Number of the node
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        node: u16,
        /// Time in which it must have stopped, from 1s to 1h; its next start ends the reservation,
        /// unless that was given twice
        #[arg(long = "for", value_name = "TIME", value_parser = stop_time, default_value = "2m")]
        time: Duration,
        /// End its reservation: it will not stop after all
        #[arg(long, conflicts_with = "time")]
        undo: bool,
    },
    /// Move all replicas away from a node, and wait until it is empty
    Drain {
        /// Number of the node
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        node: u16,
        /// Let the node hold replicas again
        #[arg(long)]
        undo: bool,
        /// Drain even if shards then have fewer replicas
        #[arg(long)]
        force: bool,
        /// Longest wait; the node continues to drain after it
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "10m")]
        timeout: Duration,
    },
    /// Remove a node from the cluster permanently; its data directory can never rejoin
    Remove {
        /// Number of the node
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        node: u16,
        /// Only show the effect; change nothing
        #[arg(long)]
        dry_run: bool,
        /// Remove the node without draining it first; data that only this node holds is lost
        #[arg(long)]
        force: bool,
        /// Longest wait until the node is empty
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "10m")]
        timeout: Duration,
        /// Local cluster whose `cluster.json` also lists the node
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
        #[command(flatten)]
        consent: Consent,
    },
}

fn stop_time(text: &str) -> Result<Duration, String> {
    let time = parse::duration(text)?;
    (1..=3_600).contains(&time.as_secs()).then_some(time).ok_or("give a time from 1s to 1h".into())
}

/// `node add`.
pub(crate) fn add(dir: &Path, roles: &str, zone: Option<&Zone>, as_json: bool) -> Outcomes<u8> {
    let roles = parse_roles(roles).map_err(|message| {
        Failure::usage(message, "give a list such as --roles ingress,router,store")
    })?;
    let (cluster, id) = local_cluster::add(dir, &roles, zone)?;
    let node = cluster.node(id)?;
    for misfit in local_cluster::misfits_of(&cluster, id)? {
        note(format!("does not fit: {misfit}"));
    }
    if as_json {
        print(node);
    } else {
        print_line(format!(
            "node {id} joined the cluster; client {}, dashboard http://{}",
            node.client, node.admin
        ));
    }
    Ok(0)
}

/// Runs the subcommands that talk to a cluster.
pub(crate) async fn run(command: &MemberCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    let result = match command {
        MemberCommand::Add { .. } => Ok(0),
        MemberCommand::Token { revoke: true, .. } => {
            let revoke =
                AdminRequest::Access(swarmmq_admin::access::AccessRequest::RevokeJoinTokens);
            let words = || "no earlier join token is valid".to_owned();
            let revoked = client.admin(revoke).await.map_err(Failure::from);
            revoked.map(|_| print_result(as_json, &json!({"revoked": true}), words))
        }
        MemberCommand::OkToStop { node, undo: true, .. } => {
            let request = AdminRequest::NodeOkToStop { node: NodeId(*node), time: Duration::ZERO };
            let (object, words) = (json!({"node": node, "ok_to_stop": false}), || {
                format!("node {node} may not stop")
            });
            send_request(&client, *node, request)
                .await
                .map(|()| print_result(as_json, &object, words))
        }
        MemberCommand::Token { expires, node, .. } => {
            token(&client, *expires, *node, as_json).await
        }
        MemberCommand::OkToStop { node, time, .. } => {
            let request = AdminRequest::NodeOkToStop { node: NodeId(*node), time: *time };
            let object = json!({"node": node, "ok_to_stop": true, "for_s": time.as_secs()});
            let words = || {
                format!(
                    "node {node} may stop within {} s; no other one may until it is back",
                    time.as_secs()
                )
            };
            send_request(&client, *node, request)
                .await
                .map(|()| print_result(as_json, &object, words))
        }
        MemberCommand::Drain { node, undo: true, .. } => undo(&client, *node, as_json).await,
        MemberCommand::Drain { node, force, timeout, .. } => {
            let drained = async {
                name_misfits(&client, *node).await?;
                drain(&client, *node, *force, *timeout).await
            };
            let drained = drained.await;
            drained.map(|()| print_result(as_json, &json!({"node": node, "draining": true, "shards": 0}), || {
                format!("node {node} is empty; `swarmmq node remove {node}` removes it, `swarmmq node drain {node} --undo` keeps it")
            }))
        }
        MemberCommand::Remove { node, dry_run: true, force, .. } => {
            preview_removal(&client, *node, *force, as_json).await
        }
        MemberCommand::Remove { node, force, timeout, consent, .. } => {
            remove(&client, *node, (*force, *consent), *timeout, as_json).await
        }
    };
    client.close().await;
    let code = result?;
    if let MemberCommand::Remove { node, dry_run: false, dir, .. } = command
        && target.is_local(dir)
    {
        local_cluster::forget(dir, *node)?;
    }
    Ok(code)
}

fn print_result(as_json: bool, object: &serde_json::Value, words: impl FnOnce() -> String) -> u8 {
    if as_json {
        print(object);
    } else {
        print_line(words());
    }
    0
}

async fn token(
    client: &SwarmMq,
    expires: Duration,
    node: Option<u16>,
    as_json: bool,
) -> Outcomes<u8> {
    let text = join_token(client, expires, node).await?.to_text();
    if as_json {
        print(&json!({ "token": *text, "node": node, "expires_s": expires.as_secs() }));
    } else {
        print_line(&*text);
        note(format!(
            "one node can join with this token within {} s: swarmmq node --config node.toml --join-token FILE",
            expires.as_secs()
        ));
    }
    Ok(0)
}

async fn undo(client: &SwarmMq, node: u16, as_json: bool) -> Outcomes<u8> {
    send_request(client, node, AdminRequest::NodeDrain { node: NodeId(node), draining: false })
        .await?;
    Ok(print_result(as_json, &json!({"node": node, "draining": false}), || {
        format!("node {node} can hold replicas again")
    }))
}

/// Says which replicas would not fit if `node` were drained, and returns their number.
async fn name_misfits(client: &SwarmMq, node: u16) -> Outcomes<usize> {
    let misfits = placement::report_without(client, Some(NodeId(node))).await?.misfits;
    misfits.iter().for_each(|misfit| note(format!("does not fit without node {node}: {misfit}")));
    Ok(misfits.len())
}

/// Drains a node and waits until it is empty.
async fn drain(client: &SwarmMq, node: u16, force: bool, timeout: Duration) -> Outcomes<()> {
    let request = match force {
        true => AdminRequest::NodeDrain { node: NodeId(node), draining: true },
        false => AdminRequest::NodeDrainIfSafe(NodeId(node)),
    };
    let deadline = Instant::now() + timeout.max(RESPONSE_TIME_MIN);
    let silence_end = deadline.min(Instant::now() + SILENCE_TIME_MAX);
    loop {
        let sent = tokio::time::timeout_at(deadline, send_request(client, node, request.clone()));
        let message = "the cluster has not responded to the drain in time".to_owned();
        let late = |_| Err(Error::Unknown { code: Code::Deadline, message }.into());
        let refusal = match sent.await.unwrap_or_else(late) {
            Ok(()) => return wait_until_empty(client, node, timeout).await,
            Err(refusal) if refusal.code == Code::TooFewNodes.text() => refusal,
            Err(failure) => return Err(failure),
        };
        // The plan has the figures for it. If it finds no obstacle, a node was silent for a moment.
        Plan::request(client, node).await?.check_drain()?;
        tokio::time::sleep(POLL_PAUSE).await;
        if Instant::now() >= silence_end {
            return Err(refusal);
        }
    }
}

async fn wait_until_empty(client: &SwarmMq, node: u16, timeout: Duration) -> Outcomes<()> {
    let deadline = Instant::now() + timeout;
    let (mut printed, progress, mut most) = (usize::MAX, Progress::start(), 0);
    loop {
        let plan = match Plan::of(&status(client).await?, node, None) {
            Ok(plan) if plan.is_draining => plan,
            // The responding node may be catching up.
            _ => Plan::current(client, node).await?,
        };
        if !plan.is_draining {
            let what = format!("the drain of node {node} was undone meanwhile; the node stays");
            return Err(Failure::new(1, "drain_undone", what, "`swarmmq events` shows by whom"));
        }
        if plan.shards == 0 {
            return Ok(());
        }
        let is_late = Instant::now() > deadline;
        if plan.shards != printed || is_late {
            let shards = counted(plan.shards as u64, "shard");
            let left = format!("node {node} still holds replicas of {shards}");
            let waits = why_waiting(client, &plan).await;
            if is_late {
                return Err(Failure::new(
                    8,
                    "timeout",
                    format!("{left} after {} s; it continues to drain{waits}", timeout.as_secs()),
                    "run the command again to keep waiting; `swarmmq status` lists the replicas",
                ));
            }
            note(format!("{left}{waits}"));
            printed = plan.shards;
        }
        most = most.max(plan.shards as u64);
        progress.redraw(most - plan.shards as u64, most, "of the replicas have moved");
        tokio::time::sleep(POLL_PAUSE).await;
    }
}

/// What keeps replicas from moving, as the end of a sentence. Empty if nothing is known to.
async fn why_waiting(client: &SwarmMq, plan: &Plan) -> String {
    match placement::report(client).await {
        Ok(report) if report.held_back.contains("paused") => format!("; {}", report.held_back),
        Ok(report) if !report.misfits.is_empty() => format!("; {}", report.misfits[0]),
        _ if plan.down > 0 => {
            "; those that belong on a dead node wait until it is back, lost or removed".to_owned()
        }
        _ => String::new(),
    }
}

/// The plan of a removal that is safe now.
async fn check_removal(client: &SwarmMq, node: u16, force: bool) -> Outcomes<Plan> {
    let plan = Plan::request(client, node).await?;
    plan.check_removal(force)?;
    // Only nodes know the voters of the cluster shard. A drain moves that replica too.
    if force {
        client.admin(AdminRequest::NodeRemoveCheck { node: NodeId(node) }).await?;
    }
    Ok(plan)
}

async fn preview_removal(client: &SwarmMq, node: u16, force: bool, as_json: bool) -> Outcomes<u8> {
    let plan = check_removal(client, node, force).await?;
    let misfits = name_misfits(client, node).await?;
    let object = json!({
        "node": node,
        "dry_run": true,
        "shards": plan.shards,
        "copies": plan.copies_now,
        "copies_after": plan.copies_after,
        "misfits": misfits,
    });
    Ok(print_result(as_json, &object, || {
        let outcome = if force { "be given up at once" } else { "move to other nodes first" };
        format!(
            "node {node} holds replicas of {} shards, which would {outcome}; replicas of each shard: {} now, {} afterwards",
            plan.shards, plan.copies_now, plan.copies_after
        )
    }))
}

async fn remove(
    client: &SwarmMq,
    node: u16,
    (force, consent): (bool, Consent),
    timeout: Duration,
    as_json: bool,
) -> Outcomes<u8> {
    let plan = check_removal(client, node, force).await?;
    name_misfits(client, node).await?;
    let replicas = counted(plan.shards as u64, "replica");
    let verb = if force { "give up" } else { "first move" };
    consent.confirm(format!("remove node {node} permanently, and {verb} its {replicas}")).await?;
    if force {
        // The question can have waited for long.
        Plan::request(client, node).await?.check_removal(true)?;
    } else {
        drain(client, node, false, timeout).await?;
    }
    match send_request(client, node, AdminRequest::NodeRemove { node: NodeId(node) }).await {
        Ok(()) => {}
        // The node was a member before. The request was repeated after the leader that had executed
        // it was lost.
        Err(failure) if failure.code == "no_such_node" => {}
        Err(failure) if failure.unknown => confirm_removal(client, node, failure).await?,
        Err(failure) => return Err(failure),
    }
    Ok(print_result(as_json, &json!({"node": node, "removed": true}), || {
        let when = if force { " once `swarmmq status` lists no replica of it" } else { "" };
        format!(
            "removed node {node}; its process stops, and its data directory can be deleted{when}"
        )
    }))
}

/// Completes a removal without a response. A request gets none if its gateway is removed: the node
/// itself, or another one at the same time. It is repeated only while the node drains, which a new
/// node with that number would not.
async fn confirm_removal(client: &SwarmMq, node: u16, failure: Failure) -> Outcomes<()> {
    let deadline = Instant::now() + CONFIRM_TIME_MAX;
    while Instant::now() < deadline {
        let is_leaving = |report: StatusReport| {
            report.nodes.iter().find(|known| known.id.0 == node).map(NodeStatus::is_leaving)
        };
        match status(client).await.map(is_leaving) {
            Ok(None) => return Ok(()),
            Ok(Some(true)) => {
                let again = AdminRequest::NodeRemove { node: NodeId(node) };
                if send_request(client, node, again).await.is_ok() {
                    return Ok(());
                }
            }
            Ok(Some(false)) | Err(_) => {}
        }
        tokio::time::sleep(POLL_PAUSE).await;
    }
    Err(failure)
}

/// Effect of removing a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Plan {
    node: u16,
    is_draining: bool,
    /// Shards with a replica on the node.
    shards: usize,
    copies_now: usize,
    copies_after: usize,
    /// Other nodes that run and can hold replicas.
    running: usize,
    /// Other nodes that could hold replicas, but are dead.
    down: usize,
    /// Its shards of which no majority runs.
    stopped: usize,
    /// Shards with several replicas that have a majority only with this node.
    dependent: usize,
}

impl Plan {
    /// Like [`Plan::request`], at a node that knows every earlier change.
    async fn current(client: &SwarmMq, node: u16) -> Outcomes<Self> {
        // This read waits until the node has caught up with the cluster shard.
        settings::values(client).await?;
        Self::request(client, node).await
    }

    async fn request(client: &SwarmMq, node: u16) -> Outcomes<Self> {
        let report = checked_status(client).await?;
        let settings = settings::report(client).await?.settings;
        let wanted = settings.iter().find(|it| it.name == "cluster.replicas");
        Self::of(&report, node, wanted.and_then(|it| it.value.parse().ok()))
    }

    /// * `wanted`: the setting `cluster.replicas`, which shards may not have reached yet.
    fn of(report: &StatusReport, node: u16, wanted: Option<usize>) -> Outcomes<Self> {
        let this = report.nodes.iter().find(|known| known.id.0 == node);
        let is_draining = this.ok_or_else(|| no_such_node(node))?.drained;
        let stores =
            report.nodes.iter().filter(|known| known.roles & STORE != 0 && !known.is_leaving());
        let others = stores.clone().filter(|known| known.id.0 != node);
        let running = others.clone().filter(|known| known.state != NodeState::Dead).count();
        let after = others.count();
        let held = report.shards.iter().filter(|shard| shard.replicas.contains(&node));
        let held = held.map(|shard| &shard.replicas[..]);
        let runs =
            |id: u16| report.nodes.iter().any(|it| it.id.0 == id && it.state != NodeState::Dead);
        let has_majority = |replicas: &[u16], without: Option<u16>| {
            replicas.iter().filter(|id| runs(**id) && Some(**id) != without).count() * 2
                > replicas.len()
        };
        let stopped = held.clone().filter(|it| !has_majority(it, None)).count();
        let is_dependent =
            |it: &&[u16]| it.len() > 1 && has_majority(it, None) && !has_majority(it, Some(node));
        let (shards, dependent) = (held.clone().count(), held.filter(is_dependent).count());
        let [copies_now, copies_after] =
            [stores.count(), after].map(|it| copies(report, it, wanted));
        Ok(Self {
            node,
            is_draining,
            shards,
            copies_now,
            copies_after,
            running,
            down: after - running,
            stopped,
            dependent,
        })
    }

    fn check_drain(&self) -> Outcomes<()> {
        self.refuse_fewer_copies()?;
        self.refuse_without_targets()?;
        let Self { node, stopped: stopped @ 1.., .. } = self else { return Ok(()) };
        Err(Failure::new(
            1,
            "too_few_nodes",
            format!(
                "{stopped} of the shards of node {node} have no majority, so their replicas cannot move; nothing was changed"
            ),
            "`swarmmq status` shows what to do",
        ))
    }

    /// `force` gives up the replicas of the node, but not the majority of a shard.
    fn check_removal(&self, force: bool) -> Outcomes<()> {
        if !force {
            return self.check_drain();
        }
        if self.stopped > 0 && self.copies_now > 1 {
            return Err(Failure::new(
                1,
                "too_few_nodes",
                format!(
                    "{} of the shards of node {} have no majority, and may need its disk; nothing was changed",
                    self.stopped, self.node
                ),
                "start the dead nodes; for disks that are lost for good see docs/operate/lost-majority.md",
            ));
        }
        let Self { node, dependent: dependent @ 1.., .. } = self else { return Ok(()) };
        Err(Failure::new(
            1,
            "too_few_nodes",
            format!(
                "without node {node}, {dependent} of its shards would have no majority; nothing was changed"
            ),
            "wait until `swarmmq status` shows more replicas in sync; start the nodes that it lists as dead",
        ))
    }

    /// Fails if the replicas of the node would wait for nodes that are down.
    fn refuse_without_targets(&self) -> Outcomes<()> {
        let Self { node, shards, copies_after, running, .. } = self;
        if running >= copies_after || *shards == 0 {
            return Ok(());
        }
        Err(Failure::new(
            1,
            "too_few_nodes",
            format!(
                "the replicas of node {node} cannot move: shards need {copies_after} other nodes that run, and there are {running}; nothing was changed"
            ),
            "start the nodes that `swarmmq status` lists as dead, or add a node",
        ))
    }

    fn refuse_fewer_copies(&self) -> Outcomes<()> {
        let Self { node, copies_now, copies_after, .. } = self;
        if copies_after >= copies_now {
            return Ok(());
        }
        Err(Failure::new(
            1,
            "too_few_nodes",
            format!(
                "without node {node}, shards would have {} instead of {copies_now}; nothing was changed",
                counted(*copies_after as u64, "replica")
            ),
            format!(
                "add a node with the role store first, or accept fewer replicas: `swarmmq node drain {node} --force`"
            ),
        ))
    }
}

fn no_such_node(node: u16) -> Failure {
    Failure::new(
        1,
        "no_such_node",
        format!("the cluster has no node {node}; nothing was changed"),
        "`swarmmq status` lists the nodes",
    )
}

async fn status(client: &SwarmMq) -> Outcomes<StatusReport> {
    match client.admin(AdminRequest::Status).await? {
        Some(AdminResponse::Status(report)) => Ok(report),
        _ => Err(unexpected()),
    }
}

/// The status, in which each node that does not respond now is dead.
///
/// It takes a second until a frozen node is suspected, and a busy one can miss a request. So this
/// waits until the responses and the status agree.
async fn checked_status(client: &SwarmMq) -> Outcomes<StatusReport> {
    let deadline = Instant::now() + SILENCE_TIME_MAX;
    loop {
        let mut report = status(client).await?;
        let Some(AdminResponse::Routes(all)) = client.admin(AdminRequest::Routes).await? else {
            return Err(unexpected());
        };
        let is_silent = |id| all.iter().any(|node| node.from == id && node.routes.is_none());
        let mut is_in_doubt = false;
        for node in report.nodes.iter_mut().filter(|node| is_silent(node.id)) {
            is_in_doubt |= node.state != NodeState::Dead;
            node.state = NodeState::Dead;
        }
        if !is_in_doubt || Instant::now() >= deadline {
            return Ok(report);
        }
        tokio::time::sleep(POLL_PAUSE).await;
    }
}

async fn send_request(client: &SwarmMq, node: u16, request: AdminRequest) -> Outcomes<()> {
    match client.admin(request).await {
        Ok(_) => Ok(()),
        Err(Error::Failed { code: Code::NoSuchNode, .. }) => Err(no_such_node(node)),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_admin::status::ShardStatus;
    use swarmmq_protocol::id::{ClusterId, ShardId, Term};

    use super::*;

    fn report(nodes: u16) -> StatusReport {
        let node = |id| NodeStatus {
            id: NodeId(id),
            state: NodeState::Alive,
            roles: 7,
            version: String::new(),
            zone: None,
            cut_from: Vec::new(),
            drained: false,
        };
        let shard = |id| ShardStatus {
            id: ShardId(id),
            leader: 1,
            term: Term(1),
            replicas: vec![1, 2, 3],
            in_sync: vec![1, 2, 3],
        };
        StatusReport {
            backup_lag_ms: None,
            cluster: ClusterId(1),
            nodes: (1..=nodes).map(node).collect(),
            shards: (0..4).map(shard).collect(),
            cluster_shard: shard(ShardId::CLUSTER.0),
            problems: Vec::new(),
        }
    }

    #[test]
    fn a_drain_that_reduces_the_number_of_replicas_needs_force() {
        let plan = Plan::of(&report(4), 1, None).unwrap();
        assert_eq!((plan.shards, plan.copies_now, plan.copies_after), (4, 3, 3));
        assert_eq!(plan.refuse_fewer_copies(), Ok(()));
        let failure = Plan::of(&report(3), 1, None).unwrap().refuse_fewer_copies().unwrap_err();
        assert!(failure.message.contains("1 replica instead of 3"), "{failure:?}");
        assert_eq!(Plan::of(&report(3), 4, None).unwrap_err().code, "no_such_node");
        let mut one_dead = report(4);
        one_dead.nodes[3].state = NodeState::Dead;
        assert_eq!(plan.refuse_without_targets(), Ok(()));
        assert!(Plan::of(&one_dead, 1, None).unwrap().refuse_without_targets().is_err());
        let fewer = |wanted| Plan::of(&report(5), 1, Some(wanted)).unwrap().refuse_fewer_copies();
        assert!(fewer(3).is_ok() && fewer(5).is_err());
        let mut two_dead = report(5);
        (1..3).for_each(|at| two_dead.nodes[at].state = NodeState::Dead);
        let may_force =
            |report, node| Plan::of(report, node, None).unwrap().check_removal(true).is_ok();
        assert_eq!([2, 4].map(|node| may_force(&two_dead, node)), [false, true]);
        let mut holder_dead = report(5);
        holder_dead.nodes[1].state = NodeState::Dead;
        assert_eq!([1, 2].map(|node| may_force(&holder_dead, node)), [false, true]);
        // A drained node can go without effect.
        let mut drained = report(4);
        drained.nodes[3].drained = true;
        assert_eq!(Plan::of(&drained, 4, None).unwrap().refuse_fewer_copies(), Ok(()));
    }
}
