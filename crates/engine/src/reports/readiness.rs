//! When a node is ready. Orchestrators stop the next node on this signal, so it means: stopping
//! another node is safe now, as far as this one is concerned.
//!
//! A node becomes ready when all its own replicas have been in sync, once since its process
//! started. Not more often, and not for replicas of others: one lost node would otherwise take all
//! the others out of service.

use crate::{
    node::{Node, shards::ShardIndex},
    shard::member::node_of,
};

/// Why this node is not ready. `None`: it is.
pub(crate) fn unready(this: &Node) -> Option<String> {
    if let Some(why) = this.storage.stopped() {
        return Some(format!("the log stopped: {why}"));
    }
    if this.context.is_draining {
        return Some("draining".to_owned());
    }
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
pub(crate) fn is_in_sync(this: &Node) -> bool {
    matches!(replicas_behind(this), Some((0, _)))
}

/// How many replicas this node should have, and how many of them are not in sync. `None`: the
/// cluster's metadata is not known yet. Cost: O(shards).
fn replicas_behind(this: &Node) -> Option<(usize, usize)> {
    let (shards, me) = (&this.context.shards, this.context.me());
    let members = &shards.cluster_shard().state().catalog.members;
    this.context.leaders.of(shards.cluster()).filter(|_| members.nodes.contains_key(&me))?;
    let is_mine = |index: &ShardIndex| {
        let intended = &members.placement(shards[*index].id()).voters;
        intended.iter().any(|replica| node_of(*replica) == me)
    };
    let mine: Vec<ShardIndex> = shards.indices().filter(is_mine).collect();
    let own = this.context.config.replica();
    let is_behind = |index: &&ShardIndex| {
        let shard = &shards[**index];
        match this.context.leaders.report(**index) {
            _ if shard.is_serving() => false,
            Some(report) => !report.in_sync.contains(&own),
            None => true,
        }
    };
    Some((mine.iter().filter(is_behind).count(), mine.len()))
}
