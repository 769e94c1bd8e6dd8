//! When a node is ready. Load balancers send clients on this signal, and orchestrators stop the
//! next node. So it means: this node serves, and as far as it is concerned another one may stop.
//!
//! It needs a quorum, a disk that answers, and a link of its own to each other replica that is
//! alive: a relay may be the next node to stop. All its own replicas must have been in sync and
//! repaired, once since its process started. Not more often, and not for replicas of others: one
//! lost node would otherwise take all the others out of service.

use std::time::Duration;

use swarmmq_admin::overrides::Subject;
use swarmmq_catalog::replicas::node_of;
use swarmmq_protocol::id::{NodeId, ShardId};
use swarmmq_queues::bug::Bug;
use swarmmq_replica::shard::set::ShardIndex;

use super::{heard::is_heard, node_view::NodeView};
use crate::wording::name_nodes;

/// A disk that has not finished a write in this time does not answer.
const WRITE_TIME_MAX: Duration = Duration::from_secs(2);

/// Why this node is not ready. `None`: it is.
pub(crate) fn unready(this: &NodeView<'_>) -> Option<String> {
    if let Some(why) = this.storage.stopped() {
        return Some(format!("the log stopped: {why}"));
    }
    if this.context.is_draining {
        return Some("draining".to_owned());
    }
    let cx = this.context;
    if this.context.generations.is_fenced() {
        return Some(cx.availability.reason.clone());
    }
    if this.reports.load.writing_for(cx.now.monotonic) >= WRITE_TIME_MAX {
        return Some("the disk does not answer: a write has not finished".to_owned());
    }
    if let Some(why) = not_in_sync_yet(this) {
        return Some(why);
    }
    if !cx.availability.serves(ShardId::CLUSTER) && !cx.config.bugs.has(Bug::ReadyWithoutQuorum) {
        return Some(cx.availability.reason.clone());
    }
    let relayed = relayed_replicas(this);
    (!relayed.is_empty() && !cx.config.bugs.has(Bug::ReadyWithoutOwnLink))
        .then(|| format!("no link of its own to {}", name_nodes(&relayed)))
}

/// Nodes that share a shard with this one, and that it reaches only via others.
fn relayed_replicas(this: &NodeView<'_>) -> Vec<NodeId> {
    let (shards, me) = (&this.context.shards, this.context.me());
    let members = &shards.catalog().members;
    let has_link = |node| this.overlay().links().get(node).is_some_and(|link| link.is_usable());
    let shares_shard = |node| {
        shards.iter().any(|shard| {
            let holds = |node| shard.membership().voters.iter().any(|it| node_of(*it) == node);
            holds(me) && holds(node)
        })
    };
    let others = members.nodes.keys().copied().filter(|node| *node != me);
    others.filter(|node| !has_link(*node) && is_heard(this, *node) && shares_shard(*node)).collect()
}

fn not_in_sync_yet(this: &NodeView<'_>) -> Option<String> {
    if this.reports.was_in_sync {
        return None;
    }
    match replicas_behind(this) {
        Some((0, _)) => None,
        Some((behind, all)) => {
            Some(format!("{behind} of {all} replicas of this node are not in sync yet"))
        }
        None => Some(
            "the members of the cluster are not known yet: their metadata has no leader".to_owned(),
        ),
    }
}

/// Whether all replicas of this node are in sync now.
pub(crate) fn is_in_sync(this: &NodeView<'_>) -> bool {
    matches!(replicas_behind(this), Some((0, _)))
}

/// How many replicas this node should have, and how many of them are not in sync. `None`: the
/// cluster's metadata is not known yet. Cost: O(shards).
fn replicas_behind(this: &NodeView<'_>) -> Option<(usize, usize)> {
    let (shards, me) = (&this.context.shards, this.context.me());
    let members = &shards.catalog().members;
    this.context.leaders.of(shards.cluster()).filter(|_| members.nodes.contains_key(&me))?;
    let is_here = |replicas: &[u64]| replicas.iter().any(|replica| node_of(*replica) == me);
    let is_paused = this.context.restricted.contains(&Subject::Placement);
    let is_mine = |index: &ShardIndex| {
        let voters = this.context.voters(*index);
        let is_held_back =
            is_paused && *index != shards.cluster() && !voters.is_empty() && !is_here(voters);
        // The shard of such a replica, or of a refused one, does not count on this node.
        is_here(&members.placement(shards[*index].id()).voters)
            && !is_held_back
            && !this.context.refuses(*index)
    };
    let mine: Vec<ShardIndex> = shards.indices().filter(is_mine).collect();
    let own = this.context.config.replica();
    let is_behind = |index: &&ShardIndex| {
        let shard = &shards[**index];
        match this.context.leaders.report(**index) {
            _ if shard.store.awaits_repair() => true,
            _ if shard.is_serving() => false,
            Some(report) => !report.in_sync.contains(&own),
            None => true,
        }
    };
    Some((mine.iter().filter(is_behind).count(), mine.len()))
}
