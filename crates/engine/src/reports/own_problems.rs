//! The problems that a node finds in itself: its disk, its log, its limits and its speed.
//!
//! A new kind of problem needs one entry in [`own_problems`]. Sending and sorting follow from that.

use swarmmq_admin::status::{Problem, ProblemKind};
use swarmmq_protocol::id::NodeId;

use super::{backlogs::largest_on_disk, capacity_problems, node_view::NodeView};
use crate::{
    context::Context,
    wording::{name_nodes, shard_name},
};

/// A time to confirm that is a problem if it lasts.
const SLOW_PUBLISH_US: u64 = 1_000_000;

/// A disk is nearly full when its free space is below this multiple of the reserve.
const FILLING_RESERVES: u64 = 2;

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
    problems.extend(capacity_problems::problems(this.context));
    problems.extend(super::job_problems::problems(this));
    let cluster = this.context.shards.cluster_shard();
    if cluster.is_serving() {
        problems.extend(crate::views::tables::problems(cluster.catalog(), this.context.now.wall));
        problems.extend(crate::views::keys::problems(this.context));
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

/// Entries, states and messages that the replicas of this node lack.
fn lacking(this: &NodeView<'_>) -> Option<Problem> {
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

fn full_uplink(node: NodeId) -> Problem {
    Problem {
        kind: ProblemKind::UplinkFull,
        node: Some(node),
        what: "sends more than its network carries, or than the other nodes read".to_owned(),
        meaning: "all its links have a queue, so detours do not help; its shards are slow, and can lose their leader".to_owned(),
        action: "`swarmmq placement plan` shows whether its load can move; otherwise send less, or give it a faster uplink".to_owned(),
    }
}

/// A node that is slow according to other nodes or to itself.
pub(super) fn slow(node: NodeId) -> Problem {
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
