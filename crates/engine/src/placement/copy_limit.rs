//! Limits how many shards a leader copies to new replicas at a time. Clients need the links, too.

use swarmmq_catalog::replicas::node_of;
use swarmmq_replica::shard::set::ShardIndex;

use super::NodeStates;
use crate::context::Context;

/// Largest number of shards led by one node that are copied at the same time.
const COPIES_MAX: usize = 2;

/// Shards led here that may not begin a copy yet, because enough others are copying. Those that
/// have lost a replica go first. A shard without messages never waits.
pub(super) fn waiting(cx: &Context, nodes: &NodeStates) -> Vec<ShardIndex> {
    let (shards, members) = (&cx.shards, &cx.shards.catalog().members);
    let is_node_up = |node| nodes.get(&node).is_some_and(|state| state.is_up);
    let is_up = |replica: &u64| is_node_up(node_of(*replica));
    let (mut copying, mut waiting) = (0, Vec::new());
    for index in shards.data().filter(|index| shards[*index].is_serving()) {
        let (shard, membership) = (&shards[index], shards[index].membership());
        if shard.data().live_segments().is_empty() {
            continue;
        }
        let intended = members.placement(shard.id());
        let intended = cx.feasible(index, &intended, &is_node_up).unwrap_or(intended).voters;
        // A copy to a node that is down takes no bandwidth, and must not hold up the others.
        let new = || intended.iter().filter(|it| !membership.voters.contains(it) && is_up(it));
        if new().any(|replica| membership.contains(*replica)) {
            copying += 1;
        } else if new().next().is_some() {
            let is_here = |it: &u64| is_up(it) && members.replica(node_of(*it)) == Some(*it);
            waiting.push((membership.voters.iter().all(is_here), index));
        }
    }
    waiting.sort_unstable();
    waiting.into_iter().skip(COPIES_MAX.saturating_sub(copying)).map(|(_, index)| index).collect()
}
