//! What this node cannot serve: the shards of which it reaches no majority. Clients are told, and
//! look for a node that serves more.
//!
//! It is a hint, and no request is refused because of it. So it may be quick: a node counts as out
//! of reach as soon as the link towards it is quiet, long before anyone calls it dead.

use std::time::Duration;

use swarmmq_admin::{
    recovery::{MemberAddress, NodeIdentity},
    roles::ROLE_INGRESS,
};
use swarmmq_catalog::{members::Member, replicas::node_of};
use swarmmq_protocol::{
    frame::Availability,
    id::{NodeId, ShardId},
    time::Instant,
};
use swarmmq_replica::shard::set::ShardIndex;

use super::{heard::is_heard, node_view::NodeView};
use crate::{
    context::Context,
    wording::{name_nodes, shard_name},
};

/// Pause between two checks while the node serves everything.
const CHECK_PAUSE: Duration = Duration::from_millis(100);
/// A node that has not caught up with the cluster shard for this long counts as without it. An
/// election takes less.
const LEARNING_TIME_MAX: Duration = Duration::from_secs(1);

/// When to check, and what earlier checks found.
#[derive(Debug, Default)]
pub(crate) struct AvailabilityChecks {
    next: Instant,
    learning_since: Option<Instant>,
    /// The result of the latest [`without_majority`]. Clients, `status` and the history share it.
    pub(crate) without_majority: Vec<ShardId>,
}

impl AvailabilityChecks {
    /// Whether to [`check`] now. A node that lacks something checks in every flush, because any
    /// input may end that.
    pub(crate) fn begin(&mut self, cx: &Context) -> bool {
        let now = cx.now.monotonic;
        // A node that follows a busy cluster shard is often behind, but never for long.
        self.learning_since.take_if(|_| !cx.shards.is_learning());
        if now < self.next && cx.availability.is_complete() {
            return false;
        }
        self.next = now + CHECK_PAUSE;
        self.learning_since = cx.shards.is_learning().then(|| self.learning_since.unwrap_or(now));
        true
    }
}

/// The shards whose majority is out of reach. Cost: O(nodes), and O(shards) if a node is.
pub(crate) fn without_majority(this: &NodeView<'_>) -> Vec<ShardId> {
    let (cx, away) = (this.context, out_of_reach(this));
    if away.is_empty() {
        return Vec::new();
    }
    let lacking = cx.shards.indices().filter(|index| !has_quorum(cx, *index, &away));
    lacking.map(|index| cx.shards[index].id()).collect()
}

/// What this node cannot serve now.
pub(crate) fn check(this: &NodeView<'_>) -> Availability {
    let cx = this.context;
    let (me, generations) = (cx.me(), cx.generations.all());
    if let Some(problem) = cx.generations.problem(me) {
        let reason = format!("node {} {}", me.0, problem.what);
        return Availability { is_fenced: true, without_quorum: Vec::new(), reason, generations };
    }
    let members = &cx.shards.catalog().members.nodes;
    let mut without_quorum = this.reports.availability.without_majority.clone();
    let what = match without_quorum[..] {
        [] => None,
        [one] => Some(shard_name(one)),
        [.., ShardId::CLUSTER] => Some("the cluster".to_owned()),
        _ => Some(format!("{} shards", without_quorum.len())),
    };
    let mut reason = what.map(|what| {
        let away = name_nodes(&out_of_reach(this));
        format!("node {} has no majority of {what}: it cannot use {away}", me.0)
    });
    let since = this.reports.availability.learning_since;
    let is_behind = since.is_some_and(|since| {
        members.is_empty() || cx.now.monotonic.since(since) >= LEARNING_TIME_MAX
    });
    if is_behind && !without_quorum.contains(&ShardId::CLUSTER) {
        without_quorum.push(ShardId::CLUSTER);
        reason.get_or_insert_with(|| {
            format!("node {} has not caught up with a majority of the cluster", me.0)
        });
    }
    Availability {
        is_fenced: false,
        without_quorum,
        reason: reason.unwrap_or_default(),
        generations,
    }
}

fn out_of_reach(this: &NodeView<'_>) -> Vec<NodeId> {
    let members = this.context.shards.catalog().members.nodes.keys();
    members.copied().filter(|node| !is_in_reach(this, *node)).collect()
}

/// Whether the replicas of `node` can take part in a quorum with this one.
fn is_in_reach(this: &NodeView<'_>, node: NodeId) -> bool {
    let (now, overlay) = (this.context.now.monotonic, this.overlay());
    let first_link = overlay.path(node).and_then(|path| overlay.links().get(*path.get(1)?));
    is_heard(this, node)
        && !this.context.has_stopped_log(node)
        && first_link.is_none_or(|link| !link.is_quiet(now))
}

fn has_quorum(cx: &Context, index: ShardIndex, away: &[NodeId]) -> bool {
    // Another leader steps down by itself if it has no majority.
    if cx.leaders.of(index).is_some_and(|(_, node)| node != cx.me() && !away.contains(&node)) {
        return true;
    }
    let shard = &cx.shards[index];
    let is_majority = |voters: &[u64]| {
        voters.iter().filter(|voter| !away.contains(&node_of(**voter))).count() * 2 > voters.len()
    };
    match cx.leaders.report(index) {
        Some(report) if !shard.is_serving() => is_majority(&report.voters),
        None if shard.membership().is_empty() => {
            let members = &cx.shards.catalog().members;
            is_majority(&members.placement(shard.id()).voters)
        }
        _ => is_majority(&shard.membership().voters),
    }
}

/// What this node says about itself to an operator.
pub(crate) fn identity(cx: &Context) -> NodeIdentity {
    let address = |(node, member): (&NodeId, &Member)| MemberAddress {
        node: *node,
        incarnation: member.incarnation,
        client: match member.roles & ROLE_INGRESS {
            0 => String::new(),
            _ => member.client.clone(),
        },
        peer: member.peer.clone(),
    };
    let members = &cx.shards.catalog().members.nodes;
    NodeIdentity {
        node: cx.me(),
        incarnation: cx.config.incarnation,
        availability: cx.availability.clone(),
        members: members.iter().map(address).collect(),
    }
}
