//! Problems of the cluster, the same on every node. Each node sends its own problems to the others.
//! `status` combines them with what this node observes about nodes and shards. One cause gives one
//! line.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::{
    overrides::Subject,
    status::{NodeState, NodeStatus, Problem, ProblemKind, Severity, ShardStatus, StatusReport},
};
use swarmmq_catalog::members::{Member, Members, REPLICAS};
use swarmmq_protocol::{
    id::{NodeId, ShardId},
    time::{Instant, format_duration},
};
use swarmmq_queues::bug::Bug;
use swarmmq_replica::{time::Now, wire::packet::Class};

use super::{
    Reports,
    clock_problems::clock_problems,
    node_view::NodeView,
    own_problems::{own_problems, slow},
};
use crate::{
    context::{Context, capacity, timers::Timer},
    messages::peer::PeerMessage,
    placement::left_to_rebuild,
    wording::{name_nodes, shard_name},
};

/// Largest number of problems that one node sends to others. Those of usage give way first.
pub(crate) const SENT_MAX: usize = 64;
/// Largest number of shards that a problem lists by number.
const LISTED_MAX: usize = 8;

const PAUSED: &str = "no replica moves while placement is paused (`swarmmq placement plan`)";

/// Problems exchanged between nodes.
#[derive(Debug, Default)]
pub(crate) struct SharedProblems {
    /// Problems that this node sent last.
    sent: Vec<Problem>,
    /// Latest problems of other nodes, with their time of arrival.
    received: BTreeMap<NodeId, (Instant, Vec<Problem>)>,
}

/// A problem of one shard that may be caused by other nodes.
#[derive(Debug)]
pub(crate) struct ShardTrouble {
    pub(crate) shard: ShardId,
    pub(crate) kind: ShardTroubleKind,
    /// Nodes that should hold a replica and have none that is up to date.
    pub(crate) missing: Vec<NodeId>,
}

/// Sorted by importance, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShardTroubleKind {
    NoLeader,
    Behind,
    TooFew,
}

impl Reports {
    /// Replaces the known problems of `from` by this complete list.
    pub(crate) fn problems_received(&mut self, now: Now, from: NodeId, problems: Vec<Problem>) {
        self.problems.received.insert(from, (now.monotonic, problems));
    }

    /// Whether `node` has reported that as one of its latest problems.
    pub(crate) fn has_full_uplink(&self, cx: &Context, node: NodeId) -> bool {
        let SharedProblems { sent, received } = &self.problems;
        let all = if node == cx.me() { Some(sent) } else { received.get(&node).map(|it| &it.1) };
        all.into_iter().flatten().any(|problem| problem.kind == ProblemKind::UplinkFull)
    }

    /// Sends the problems of this node to the others when they have changed.
    pub(crate) fn announce_problems(&mut self, cx: &mut Context, mut own: Vec<Problem>) {
        cx.timers.set(Timer::Problems, cx.now.monotonic + capacity::REPORT_PAUSE);
        own.sort_by_key(|it| (it.kind.is_of_usage(), it.severity()));
        own.truncate(SENT_MAX);
        if own != self.problems.sent {
            self.problems.sent.clone_from(&own);
            for node in cx.reach.nodes() {
                cx.actions.send(node, Class::Heartbeat, PeerMessage::Problems(own.clone()));
            }
        }
    }

    /// Sends the problems of this node at the start of a peer session.
    pub(crate) fn session_begun(&self, cx: &mut Context, node: NodeId) {
        cx.actions.send(node, Class::Heartbeat, PeerMessage::Problems(self.problems.sent.clone()));
    }
}

/// All problems of the cluster, the worst first.
pub(crate) fn problems(
    this: &NodeView<'_>,
    report: &StatusReport,
    troubles: Vec<ShardTrouble>,
) -> Vec<Problem> {
    // Whatever else a fenced node sees follows from that, and its advice would be wrong.
    if let Some(fenced) = this.context.generations.problem(this.context.me()) {
        return in_order(vec![fenced]);
    }
    let (StatusReport { nodes, shards, .. }, mut all) = (report, own_problems(this));
    for node in nodes.iter().filter(|node| node.id != this.context.config.node) {
        let Some((at, problems)) = this.reports.problems.received.get(&node.id) else { continue };
        let age = this.context.now.monotonic.since(*at).as_secs();
        all.extend(problems.iter().cloned().map(|mut problem| {
            if node.state == NodeState::Dead {
                problem.meaning += &format!(" (reported {age} s ago, before the node was lost)");
            }
            problem
        }));
    }
    all.extend(clock_problems(this));
    // A wrong clock already explains why a node does not lead.
    let is_only_slow = |node: &&NodeStatus| {
        node.state == NodeState::Slow && this.clocks.error_ms(node.id).is_none()
    };
    all.extend(nodes.iter().filter(is_only_slow).map(|node| slow(node.id)));
    let is_away = |node: &&NodeStatus| matches!(node.state, NodeState::Dead | NodeState::Suspect);
    let dead = nodes.iter().filter(is_away).map(|node| node.id);
    let members = &this.context.shards.catalog().members;
    let is_rebuilt = |node: &NodeId| members.lost.contains(node) && !is_needed(&troubles, *node);
    let (lost, absent): (Vec<NodeId>, Vec<NodeId>) = dead.partition(is_rebuilt);
    // If replicas are missing only because a node is gone, the problem belongs to that node.
    let is_explained = |trouble: &ShardTrouble| {
        let is_removed = |node: &NodeId| !members.nodes.contains_key(node);
        // A node whose log has stopped reports that itself.
        let is_out = |node: &NodeId| is_removed(node) || this.context.has_stopped_log(*node);
        let is_gone = |node: &NodeId| lost.contains(node) || absent.contains(node) || is_out(node);
        let is_known = trouble.kind != ShardTroubleKind::NoLeader
            || trouble.missing.iter().any(|node| absent.contains(node));
        !trouble.missing.is_empty() && trouble.missing.iter().all(is_gone) && is_known
    };
    let (mut explained, others): (Vec<_>, Vec<_>) = troubles.into_iter().partition(is_explained);
    explained.retain(|trouble| trouble.missing.iter().any(|node| absent.contains(node)));
    let is_here = |(node, member): &(&NodeId, &Member)| {
        member.is_store()
            && !member.draining
            && !absent.contains(node)
            && !members.lost.contains(node)
    };
    let has_spare = members.nodes.iter().filter(is_here).count() >= usize::from(members.replicas);
    let outlook = outlook(this.context, members.rebuild_after, has_spare);
    all.extend(lost.iter().map(|node| rebuilding(this.context, *node, has_spare)));
    let bugs = this.context.config.bugs;
    let have_ended = absent.iter().all(|node| this.overlay().has_process_ended(*node));
    let action = |is_critical| match (have_ended || bugs.has(Bug::AdviseRecover), is_critical) {
        (true, _) => start_advice(&absent, is_critical, has_spare),
        (false, true) => format!(
            "{0} may be running and serving, with node {1} cut off: `swarmmq status` with all --servers finds out; start {0} if stopped; for disks that are lost for good see docs/operate/lost-majority.md",
            name_nodes(&absent),
            this.context.me().0
        ),
        (false, false) => format!(
            "check the machine and the network of {}; if no process runs there, {}",
            name_nodes(&absent),
            start_advice(&absent, false, has_spare)
        ),
    };
    all.extend(absent_nodes(&absent, shards, &explained, &outlook, action));
    all.extend(super::placement::problems(this, report));
    all.extend(one_copy(members).filter(|_| !bugs.has(Bug::HealthyWithOneCopy)));
    let leaving = nodes.iter().filter(|node| node.is_leaving());
    all.extend(leaving.map(|node| draining(this.context, report, node.id)));
    all.extend(in_words(others));
    if !bugs.has(Bug::HealthyWithOneCopy) {
        add_margin(&mut all, report, members);
    }
    let mut all = in_order(all);
    blame_obstacle(&mut all, report);
    all
}

/// Says which further loss would stop shards: with the problems that have used up the margin, or
/// else as one of its own. So a cluster without a problem survives the loss of any node.
fn add_margin(all: &mut Vec<Problem>, report: &StatusReport, members: &Members) {
    use ProblemKind::*;
    let needed = report.needed_nodes();
    if needed.is_empty() || !expects_redundancy(members) {
        return;
    }
    let which = if needed.len() > 1 { "any of " } else { "" };
    let margin = format!("one more loss would stop shards: {which}{}", name_nodes(&needed));
    let is_cause = |it: &&mut Problem| {
        matches!(it.kind, NodeUnreachable | NodeLost | ReplicaBehind | ReplicaMissing)
    };
    all.iter_mut().filter(is_cause).for_each(|it| it.meaning += &format!("; {margin}"));
    // An upgrade continues despite usage and slow nodes, so they cannot stand for the margin.
    let is_unrelated = |it: &Problem| {
        it.severity() == Severity::Warning || it.kind.is_of_usage() || it.kind == NodeSlow
    };
    if all.iter().all(is_unrelated) {
        all.push(Problem {
            kind: NoRedundancy,
            node: None,
            what: "shards have no replica to spare".to_owned(),
            meaning: margin,
            action: "wait while replicas move; `swarmmq placement ls` shows them".to_owned(),
        });
    }
}

/// Waiting is no advice while replicas may not get their entries or move: a link is cut, a log has
/// stopped, a shard has no leader, or a replica does not fit on its node.
fn blame_obstacle(all: &mut [Problem], report: &StatusReport) {
    use ProblemKind::*;
    let cut = report.nodes.iter().find_map(|node| Some([node.id, *node.cut_from.first()?]));
    let cut = cut.map(|ends| {
        let ends = name_nodes(&ends);
        format!("repair the network between {ends}; `swarmmq route ls` shows the detours")
    });
    let other = all
        .iter()
        .find(|it| matches!(it.kind, LogStopped | NoLeader | MajorityUnreachable | Misfit));
    let Some(action) = cut.or(other.map(|it| format!("first solve this: {}", it.what))) else {
        return;
    };
    let waiting =
        all.iter_mut().filter(|it| matches!(it.kind, ReplicaBehind | NoRedundancy | ZoneUneven));
    waiting.for_each(|problem| problem.action.clone_from(&action));
}

/// What becomes of missing replicas, as the end of a sentence.
fn outlook(cx: &Context, rebuild_after: Duration, has_spare: bool) -> String {
    match rebuild_after {
        time if time.is_zero() || !has_spare => String::new(),
        _ if is_paused(cx) => format!("; {PAUSED}"),
        time => format!(", which other nodes replace after {}", format_duration(time)),
    }
}

fn is_paused(cx: &Context) -> bool {
    cx.restricted.contains(&Subject::Placement)
}

fn is_drained(cx: &Context, node: NodeId) -> bool {
    let members = &cx.shards.catalog().members;
    members.nodes.get(&node).is_some_and(|member| member.draining)
}

/// Whether a shard without a leader misses `node`. Such a shard rebuilds nothing.
fn is_needed(troubles: &[ShardTrouble], node: NodeId) -> bool {
    troubles.iter().any(|it| it.kind == ShardTroubleKind::NoLeader && it.missing.contains(&node))
}

/// Each cause once, the worst first, with the name of its node.
fn in_order(mut all: Vec<Problem>) -> Vec<Problem> {
    let mut seen: Vec<(Option<NodeId>, String)> = Vec::new();
    all.retain(|problem| {
        let cause = (problem.node, problem.what.clone());
        let is_new = !seen.contains(&cause);
        if is_new {
            seen.push(cause);
        }
        is_new
    });
    all.sort_by_key(Problem::severity);
    for problem in &mut all {
        if let Some(node) = problem.node {
            problem.what = format!("node {} {}", node.0, problem.what);
        }
    }
    all
}

/// Progress of the replacement of the replicas of `node`, which is lost.
///
/// * `has_spare`: enough nodes are left to hold all replicas.
fn rebuilding(cx: &Context, node: NodeId, has_spare: bool) -> Problem {
    let (left, all) = left_to_rebuild(cx, node);
    if !has_spare {
        return Problem {
            kind: ProblemKind::NodeLost,
            node: Some(node),
            what: "is lost, and there is no other node for its replicas".to_owned(),
            meaning: format!("{all} shards lack a replica"),
            action: format!("start node {} or repair its network, or add a node", node.0),
        };
    }
    let returns = "its replicas return to it when it responds again";
    let (what, meaning) = match left {
        _ if is_paused(cx) => ("is lost".to_owned(), PAUSED),
        _ if is_drained(cx, node) => ("is lost".to_owned(), "it is drained, so no replica returns"),
        0 => (
            format!("is lost; its {all} replicas of data shards were rebuilt on other nodes"),
            returns,
        ),
        _ => (format!("is lost: rebuilding {left} of {all} replicas on other nodes"), returns),
    };
    Problem {
        kind: ProblemKind::NodeLost,
        node: Some(node),
        what,
        meaning: meaning.to_owned(),
        action: format!(
            "start it, or remove it if it is lost for good: `swarmmq node remove {}`",
            node.0
        ),
    }
}

/// One line for all nodes that cannot be reached, with the consequences for the cluster.
///
/// * `outlook`: what becomes of the missing replicas of data shards.
/// * `action`: gives the advice, from whether shards are without a leader.
fn absent_nodes(
    dead: &[NodeId],
    all: &[ShardStatus],
    explained: &[ShardTrouble],
    outlook: &str,
    action: impl FnOnce(bool) -> String,
) -> Option<Problem> {
    let (first, others) = dead.split_first()?;
    let headless = shards(explained, |kind| kind == ShardTroubleKind::NoLeader);
    let weak = shards(explained, |kind| kind != ShardTroubleKind::NoLeader);
    let (node, what) = if others.is_empty() {
        (Some(*first), "cannot be reached".to_owned())
    } else {
        (None, format!("{} cannot be reached", name_nodes(dead)))
    };
    let mut follows = Vec::new();
    if let Some(headless) = &headless {
        follows.push(format!("{headless} without a leader: requests for them wait, then fail"));
    }
    if let Some(weak) = &weak {
        // The cluster shard can be on all nodes already.
        let is_data = |it: &ShardTrouble| it.shard != ShardId::CLUSTER;
        let then = if explained.iter().any(is_data) { outlook } else { "" };
        follows.push(format!("{weak} with a missing replica{then}"));
    }
    if follows.is_empty() {
        // Their shards may be electing, or have not reported the missing replica yet.
        let holds = |node: &NodeId| all.iter().any(|shard| shard.replicas.contains(&node.0));
        follows.push(match dead.iter().any(holds) {
            true => {
                "its shards lack a replica, and those that it led elect a new leader".to_owned()
            }
            false => "no shard is affected".to_owned(),
        });
    }
    Some(Problem {
        kind: match headless {
            Some(_) => ProblemKind::MajorityUnreachable,
            None => ProblemKind::NodeUnreachable,
        },
        node,
        what,
        meaning: follows.join("; "),
        action: action(headless.is_some()),
    })
}

/// What to do about nodes whose processes have ended. `dead` is not empty.
///
/// * `has_spare`: enough nodes are left to hold all replicas.
fn start_advice(dead: &[NodeId], is_critical: bool, has_spare: bool) -> String {
    let start = format!("start the process on {}", name_nodes(dead));
    if is_critical {
        let numbers: Vec<String> = dead.iter().map(|node| node.0.to_string()).collect();
        format!(
            "{start}; if most replicas of a shard are lost for good: `swarmmq recover {}`",
            numbers.join(" ")
        )
    } else if has_spare {
        format!("{start}, or `swarmmq node remove {}` if the machine is gone for good", dead[0].0)
    } else {
        format!(
            "{start}; if the disk is lost, start it with an empty data directory, and its replicas are copied from other nodes"
        )
    }
}

/// Whether the cluster should survive the loss of any node: it has had three that hold replicas.
/// Removed nodes count as such.
pub(super) fn expects_redundancy(members: &Members) -> bool {
    let stores = members.nodes.iter().filter(|(_, member)| member.is_store());
    let removed = members.removed.iter().map(|(node, _)| node);
    let removed = removed.filter(|node| !members.nodes.contains_key(node));
    let ever: BTreeSet<&NodeId> = stores.map(|(node, _)| node).chain(removed).collect();
    members.replicas >= REPLICAS && ever.len() >= usize::from(REPLICAS)
}

/// A cluster that has shrunk to fewer nodes than three replicas need.
fn one_copy(members: &Members) -> Option<Problem> {
    let stores = members.nodes.values().filter(|it| it.is_store() && !it.draining).count();
    (stores < usize::from(REPLICAS) && expects_redundancy(members)).then(|| Problem {
        kind: ProblemKind::OneCopy,
        node: None,
        what: "only one copy of each message is left".to_owned(),
        meaning: format!(
            "three replicas need three nodes, and the cluster is down to {stores}; losing a disk loses its messages"
        ),
        action: "add nodes until three have the role store: `swarmmq cluster add`, or `swarmmq node add` in a local cluster"
            .to_owned(),
    })
}

/// A node that is being drained, or whose process is about to end.
fn draining(cx: &Context, report: &StatusReport, node: NodeId) -> Problem {
    let (what, meaning, action) = if is_drained(cx, node) {
        let action = format!(
            "remove it when it is empty: `swarmmq node remove {0}`; or keep it: `swarmmq node drain {0} --undo`",
            node.0
        );
        let meaning = match report.all_shards().any(|shard| shard.is_on(&[node])) {
            false => "it has no vote in any shard",
            true if is_paused(cx) => PAUSED,
            true => "its replicas move to other nodes; publishing and consuming continue",
        };
        ("is draining", meaning, action)
    } else {
        (
            "is stopping",
            "leadership moves to other nodes",
            "start it again after its process has ended".to_owned(),
        )
    };
    Problem {
        kind: ProblemKind::Draining,
        node: Some(node),
        what: what.to_owned(),
        meaning: meaning.to_owned(),
        action,
    }
}

/// One line for each kind of shard problem.
fn in_words(troubles: Vec<ShardTrouble>) -> Vec<Problem> {
    let line = |of, kind, what: &str, meaning: &str, action: &str| {
        let shards = shards(&troubles, |it| it == of)?;
        Some(Problem {
            kind,
            node: None,
            what: format!("{shards} {what}"),
            meaning: meaning.to_owned(),
            action: action.to_owned(),
        })
    };
    let lines = [
        line(
            ShardTroubleKind::NoLeader,
            ProblemKind::NoLeader,
            "without a leader",
            "an election takes a second or two; requests wait for it, then fail",
            "run `swarmmq status` again; if the problem remains, start the nodes that hold the shards, or run `swarmmq recover --dry-run` if their disks are lost",
        ),
        line(
            ShardTroubleKind::Behind,
            ProblemKind::ReplicaBehind,
            "with a replica that is not in sync",
            "publishing and consuming continue",
            "wait: the replica catches up automatically; `swarmmq status` shows which one",
        ),
        line(
            ShardTroubleKind::TooFew,
            ProblemKind::ReplicaMissing,
            "with fewer replicas than there should be",
            "publishing and consuming continue",
            "start the missing nodes, or wait while new replicas are created; `swarmmq placement ls` shows the shards, and whether placement is paused",
        ),
    ];
    lines.into_iter().flatten().collect()
}

/// Formats the shards of one kind as `shard 3`, `shards 3, 4` or `17 shards`. `None`: there are
/// none.
fn shards(troubles: &[ShardTrouble], is_of: impl Fn(ShardTroubleKind) -> bool) -> Option<String> {
    let of_kind: Vec<ShardId> = troubles
        .iter()
        .filter(|trouble| is_of(trouble.kind))
        .map(|trouble| trouble.shard)
        .collect();
    Some(match of_kind.as_slice() {
        [] => return None,
        [one] => shard_name(*one),
        some if some.len() <= LISTED_MAX && !some.contains(&ShardId::CLUSTER) => {
            let numbers: Vec<String> = some.iter().map(|shard| shard.0.to_string()).collect();
            format!("shards {}", numbers.join(", "))
        }
        many => format!("{} shards", many.len()),
    })
}
