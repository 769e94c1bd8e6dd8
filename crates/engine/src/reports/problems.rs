//! Problems of the cluster, the same on every node. Each node sends its own problems to the others.
//! `status` combines them with what this node observes about nodes and shards. One cause gives one
//! line.
//!
//! A new kind of problem needs one entry in [`own_problems`]. Sending and sorting follow from that.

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

use super::{Reports, backlogs::largest_on_disk, node_view::NodeView};
use crate::{
    clocks,
    context::{Context, capacity, timers::Timer},
    messages::peer::PeerMessage,
    placement::left_to_rebuild,
    wording::{name_nodes, shard_name},
};

/// Largest number of problems that one node sends to others. Those of usage give way first.
pub(crate) const SENT_MAX: usize = 64;
/// Largest number of shards that a problem lists by number.
const LISTED_MAX: usize = 8;

/// A time to confirm that is a problem if it lasts.
const SLOW_PUBLISH_US: u64 = 1_000_000;

const PAUSED: &str = "no replica moves while placement is paused (`swarmmq placement plan`)";

/// A disk is nearly full when its free space is below this multiple of the reserve.
const FILLING_RESERVES: u64 = 2;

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

/// The shards led here whose publishes have taken long for some seconds.
fn slow_publishes(cx: &Context) -> impl Iterator<Item = Problem> {
    let led = cx.shards.data().map(|index| &cx.shards[index]).filter(|shard| shard.is_serving());
    led.filter_map(|shard| {
        let time_us = cx.indicators.lasting_confirm_us(cx.now.monotonic, shard.id(), cx.me())?;
        (time_us >= SLOW_PUBLISH_US).then(|| Problem {
            kind: ProblemKind::PublishesSlow,
            node: Some(cx.me()),
            what: format!("confirms publishes to {} late", shard_name(shard.id())),
            meaning: format!("a tenth of them take more than {} s", time_us / 1_000_000),
            action: "`swarmmq placement plan` shows whether the shard moves; otherwise check disk, processor and network of its nodes".to_owned(),
        })
    })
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

/// Problems with wrong clocks, the same on every node.
pub(crate) fn clock_problems(this: &NodeView<'_>) -> Vec<Problem> {
    let action = "correct the clock of that machine and enable a time service there (`timedatectl set-ntp true`); no restart is needed";
    let members = this.context.shards.catalog().members.nodes.keys();
    let wrong = members.filter_map(|node| Some((node, this.clocks.error_ms(*node)?)));
    let mut problems: Vec<Problem> = wrong
        .map(|(node, error_ms)| {
            let side = if error_ms > 0 { "ahead of" } else { "behind" };
            let apart = clocks::in_words(error_ms.unsigned_abs());
            Problem {
                kind: ProblemKind::WrongClock,
                node: None,
                what: format!("the clock of node {} is {apart} {side} the others", node.0),
                meaning: "the cluster uses the time of the other clocks; leadership moves to other replicas"
                    .to_owned(),
                action: action.to_owned(),
            }
        })
        .collect();
    if let Some((behind, ahead, apart_ms)) = this.clocks.dispute() {
        let apart = clocks::in_words(apart_ms);
        problems.push(Problem {
            kind: ProblemKind::WrongClock,
            node: None,
            what: format!("the clock of node {} is {apart} ahead of that of node {}", ahead.0, behind.0),
            meaning:
                "there is no majority that shows which clock is wrong; the cluster uses the earlier time, unless that clock was never set, or has jumped back while a node is lost"
                    .to_owned(),
            action: action.to_owned(),
        });
    }
    problems.extend(time_in_doubt(this));
    problems
}

/// A jump of the wall clocks, or a downtime, that does not count yet.
fn time_in_doubt(this: &NodeView<'_>) -> Option<Problem> {
    let time = this.clocks.time();
    let pending = time.jump().or(time.downtime())?;
    let grace = this.context.settings.clock_grace;
    let left = clocks::in_words(grace.saturating_sub(pending.age).as_millis() as u64);
    let apart = clocks::in_words(pending.ahead_ms.unsigned_abs());
    let has_majority = this.context.wall_clocks.is_some();
    let (kind, what, meaning) = if time.jump().is_some() {
        let what = match (has_majority, pending.ahead_ms > 0) {
            (true, true) => format!("the clocks have jumped ahead by {apart}"),
            (true, false) => format!("the clocks have jumped back by {apart}"),
            (false, true) => {
                format!("the clock that counts is {apart} ahead of the cluster's time")
            }
            (false, false) => format!("the clock that counts is {apart} behind the cluster's time"),
        };
        // Accepting the jump lets that count too.
        let downtime = time.downtime().map(|it| clocks::in_words(it.ahead_ms.unsigned_abs()));
        let what = what
            + &downtime
                .map_or_default(|it| format!(", after {it} without a write before a recent start"));
        let when = match time.awaits_correction() {
            true => "only if an operator accepts it".to_owned(),
            false => format!("if it lasts another {left}"),
        };
        (
            ProblemKind::ClockJump,
            what,
            format!(
                "the cluster keeps its own time, so the jump deletes nothing and makes nothing due; it counts {when}"
            ),
        )
    } else {
        (
            ProblemKind::Downtime,
            format!("by the clocks, {apart} passed without a write before a recent start"),
            format!(
                "what became due is delivered; in case the clocks are wrong, deletions by age wait another {left}; until then an expired message from before the start can hold up others, such as those of its key"
            ),
        )
    };
    let wait = if time.awaits_correction() { "" } else { "wait or " };
    let if_right = match has_majority {
        true => format!("{wait}run `swarmmq clock accept`"),
        false => {
            "make sure that all nodes run: the clocks differ, and no majority agrees".to_owned()
        }
    };
    let action = format!(
        "check `date` on the nodes: if it is wrong, correct it; if it is right, {if_right}"
    );
    Some(Problem { kind, node: None, what, meaning, action })
}

/// Whether the disk is full or nearly full.
fn disk_problem(this: &NodeView<'_>) -> Option<Problem> {
    let reserve = this.context.config.reserve_bytes;
    let free = this
        .storage
        .free_bytes()
        .filter(|free| *free < reserve.saturating_mul(FILLING_RESERVES))?;
    let (kind, what, then) = if this.storage.is_below_reserve() {
        let then =
            "shards refuse publishes if most of their replicas lack space; consuming continues";
        (ProblemKind::DiskFull, "has too little free disk space", then)
    } else {
        let then = "shards refuse publishes when most of their replicas are below the reserve";
        (ProblemKind::DiskFilling, "has a disk that is nearly full", then)
    };
    let (free_mib, reserve_mib) = (free >> 20, reserve >> 20);
    let others = this.context.shards.catalog().members.nodes.len() > 1;
    let drain = match others {
        true => format!(
            "free space on that disk, or move its replicas away: `swarmmq node drain {}`",
            this.context.config.node.0
        ),
        false => "free space on that disk".to_owned(),
    };
    Some(Problem {
        kind,
        node: Some(this.context.config.node),
        what: what.to_owned(),
        meaning: format!("{free_mib} MiB are free, the reserve is {reserve_mib} MiB: {then}"),
        action: largest_on_disk(&this.context.shards)
            .into_iter()
            .chain([drain])
            .collect::<Vec<_>>()
            .join("; or "),
    })
}

/// Problems of this node. It sends them to the others, so that `status` is the same everywhere.
pub(crate) fn own_problems(this: &NodeView<'_>) -> Vec<Problem> {
    let me = Some(this.context.config.node);
    let mut problems = this.reports.host.clone();
    problems.extend(this.reports.faults.iter().map(|what| {
        Problem {
            kind: ProblemKind::LogStopped,
            node: me,
            what: format!("reports a fault: {what}"),
            meaning:
                "publishes and settlements that need this node are refused; no acknowledged message is lost"
                    .to_owned(),
            action: "read the node's log, repair the disk, then restart the node".to_owned(),
        }
    }));
    problems.extend(this.context.generations.problem(this.context.me()));
    problems.extend(disk_problem(this));
    problems.extend(capacity::problems(this.context));
    let cluster = this.context.shards.cluster_shard();
    if cluster.is_serving() {
        problems.extend(crate::views::tables::problems(cluster.catalog(), this.context.now.wall));
        problems.extend(crate::views::keys::problem(this.context));
        problems.extend(crate::views::backup::lag_problem(this.context));
    }
    problems.extend(this.context.wanted_stop.as_ref().and_then(|it| it.problem(this.context.me())));
    problems.extend(this.clients.principal_problems(this.context));
    problems.extend(not_joined(this));
    problems.extend(this.history.problem(this.context.me()));
    problems.extend(this.clients.connection_problem(this.context));
    problems.extend(slow_publishes(this.context));
    problems.extend(lacking(this));
    problems.extend(damaged_segments(this));
    problems.extend(suspect_segments(this));
    problems
        .extend(this.overlay().links().is_uplink_full().then(|| full_uplink(this.context.me())));
    if this.is_slow() {
        problems.push(slow(this.context.config.node));
    }
    problems
}

/// Nodes that the cluster was planned with and that never joined.
fn not_joined(this: &NodeView<'_>) -> Option<Problem> {
    let members = &this.context.shards.catalog().members;
    let is_missing = |node: &&NodeId| {
        !members.nodes.contains_key(node)
            && !members.removed.iter().any(|(removed, _)| removed == *node)
    };
    let missing: Vec<NodeId> =
        this.context.config.initial_nodes.iter().filter(is_missing).copied().collect();
    // This node does not know the members yet.
    if missing.is_empty() || members.nodes.is_empty() {
        return None;
    }
    let names = name_nodes(&missing);
    let verb = if missing.len() == 1 { "has" } else { "have" };
    Some(Problem {
        kind: ProblemKind::NodeNotJoined,
        node: None,
        what: format!("{names} {verb} not joined yet"),
        meaning:
            "the cluster was planned with more nodes; until they are there, messages have fewer replicas"
                .to_owned(),
        action: format!("start the process on {names}; its log and `/readyz` say what it waits for"),
    })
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

fn full_uplink(node: NodeId) -> Problem {
    Problem {
        kind: ProblemKind::UplinkFull,
        node: Some(node),
        what: "sends more than its network carries, or than the other nodes read".to_owned(),
        meaning: "all its links have a queue, so detours do not help; its shards are slow, and can lose their leader".to_owned(),
        action: "`swarmmq placement plan` shows whether its load can move; otherwise send less, or give it a faster uplink".to_owned(),
    }
}

/// Entries, states and messages that the replicas of this node lack.
pub(crate) fn lacking(this: &NodeView<'_>) -> Option<Problem> {
    let damage = this.context.shards.damage();
    let lacks = damage.iter().map(|(shard, lacks)| format!("{} lacks {lacks}", shard_name(*shard)));
    let mut shards = this.context.shards.iter();
    let meaning = match shards.all(|it| it.store.is_only_copy() || it.store.lacks().is_none()) {
        true => "there is no other replica; a missing message holds up those that must follow it",
        false => {
            "data that other replicas have is repaired automatically, also what one of them still finds in its log; a missing message holds up those that must follow it"
        }
    };
    (!damage.is_empty()).then(|| Problem {
        kind: ProblemKind::Damage,
        node: Some(this.context.me()),
        what: format!("had damage on its disk: {}", lacks.collect::<Vec<_>>().join("; ")),
        meaning: meaning.to_owned(),
        action: "check the disk, and start any other nodes that hold the shard; if no node has a message any more, put back an intact copy of its file, which `swarmmq events` names, or restore a backup; or give it up: `swarmmq address purge ADDRESS --lost` (docs/operate/damaged-disks.md)"
            .to_owned(),
    })
}

/// The first damaged segments; those with messages that have no other copy come first.
fn damaged_segments(this: &NodeView<'_>) -> Option<Problem> {
    let mut all = Vec::from_iter(&this.storage.scrubber.damaged);
    all.sort_by_key(|(_, endangered)| endangered.is_empty());
    let is_repairable = all.first()?.1.is_empty();
    let named = all.iter().take(3).map(|(segment, endangered)| match endangered.is_empty() {
        true => format!("{segment:08x}.seg"),
        false => format!("{segment:08x}.seg, with at most {}", endangered.join(", ")),
    });
    let more = (all.len() > 3).then(|| format!("{} more in `swarmmq events`", all.len() - 3));
    let (meaning, action) = match is_repairable {
        true => (
            "their messages are copied or fetched from other replicas, unless the disk is below its reserve",
            "check the disk",
        ),
        false => (
            "these messages have no other copy, and lie behind damage or in a missing file; many can be intact, and those that a read has missed before are listed apart; the node leaves the files as they are, and each damaged message will hold up those that must follow it",
            "check the disk; stop the node and put back an intact copy of the file, or restore a backup; otherwise let consumers come up to the damage, and skip it as `swarmmq group ls ADDRESS` then says; skip a whole range only if its file is gone or the stalls do not end",
        ),
    };
    Some(Problem {
        kind: ProblemKind::Damage,
        node: Some(this.context.me()),
        what: format!("has damaged log segments: {}", Vec::from_iter(named.chain(more)).join("; ")),
        meaning: meaning.to_owned(),
        action: action.to_owned(),
    })
}

/// Segments with damage that the scrubber has not seen for itself yet.
fn suspect_segments(this: &NodeView<'_>) -> Option<Problem> {
    let suspects = &this.storage.scrubber.suspects;
    let more = match suspects.len().checked_sub(1)? {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(Problem {
        kind: ProblemKind::Damage,
        node: Some(this.context.me()),
        what: format!("has met damage in its log: {:08x}.seg{more}", suspects.first()?),
        meaning:
            "it checks these files before all others, and then says what is left of the damage"
                .to_owned(),
        action: "check the disk, and run `swarmmq status` again; `log.scrub_rate` sets the pace"
            .to_owned(),
    })
}

/// A node that is slow according to other nodes or to itself.
fn slow(node: NodeId) -> Problem {
    Problem {
        kind: ProblemKind::NodeSlow,
        node: Some(node),
        what: "is slow".to_owned(),
        meaning: "leadership moves to other replicas; its own replicas lag behind".to_owned(),
        action: format!(
            "check the disk of node {} and the other load on its machine; leadership returns automatically",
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
