//! Replaces the replicas of lost nodes: other nodes hold them until the lost nodes are back. No
//! operator is needed.
//!
//! Every node records since when it has reached each member. The leader of the cluster shard
//! decides which members are lost. For that, no path may have led to the member for the time of the
//! setting `cluster.rebuild_after`. A second observer must not hear it either, and most members
//! that are not lost already must be reachable. The placement in `replicas` does the rest: each
//! shard first copies to another node and then drops the lost replica. A node that returns gets its
//! replicas back in the same way.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::overrides::Subject;
use swarmmq_catalog::{
    event::CatalogEvent,
    members::{Members, NodeEvent},
    replicas::node_of,
};
use swarmmq_protocol::{id::NodeId, time::Instant};
use swarmmq_replica::shard::{entry::Command, set::ShardIndex};

use super::NodeStates;
use crate::{
    context::Context,
    messages::{purpose::Purpose, request::ShardRequest},
};

/// Time for which a lost node must be reachable again before it gets replicas.
const BACK_AFTER: Duration = Duration::from_secs(10);
/// Pause before the same change is proposed again.
const PROPOSE_PAUSE: Duration = Duration::from_secs(1);

/// Since when each member is reachable or not.
#[derive(Debug, Default)]
pub(super) struct LostNodes {
    members: BTreeMap<NodeId, (bool, Instant)>,
    next_proposal: Instant,
}

impl LostNodes {
    /// Records which members are reachable, and proposes to mark members as lost or back.
    pub(super) fn track(&mut self, cx: &mut Context, nodes: &NodeStates) {
        let now = cx.now.monotonic;
        let cluster = cx.shards.cluster_shard();
        let members = &cluster.state().catalog.members;
        let is_here = |node: &NodeId| nodes.get(node).is_some_and(|state| state.is_up);
        let here: BTreeMap<NodeId, bool> =
            members.nodes.keys().map(|node| (*node, is_here(node))).collect();
        self.note(now, &here);
        if !cluster.is_serving()
            || now < self.next_proposal
            || cx.restricted.contains(&Subject::Placement)
        {
            return;
        }
        let expected =
            here.iter().filter(|(node, is_here)| **is_here || !members.lost.contains(node));
        let most_are_here = here.values().filter(|it| **it).count() * 2 > expected.count();
        let patience = members.rebuild_after;
        let changed = self.members.iter().find_map(|(node, (is_here, since))| {
            let time = now.since(*since);
            let was_lost = members.lost.contains(node);
            let is_lost = !is_here && !patience.is_zero() && time >= patience && most_are_here;
            let is_lost = is_lost && nodes.get(node).is_none_or(|state| state.is_dead);
            let is_back = *is_here && time >= BACK_AFTER;
            (is_lost && !was_lost || is_back && was_lost)
                .then_some(NodeEvent::Lost { node: *node, lost: is_lost })
        });
        if let Some(event) = changed {
            self.next_proposal = now + PROPOSE_PAUSE;
            let (cluster, event) =
                (cx.shards.cluster(), Command::Catalog(CatalogEvent::Node(event)));
            cx.actions.request(cluster, ShardRequest::Propose(event), Purpose::Ignore);
        }
    }

    fn note(&mut self, now: Instant, here: &BTreeMap<NodeId, bool>) {
        self.members.retain(|node, _| here.contains_key(node));
        for (node, is_here) in here {
            let known = self.members.entry(*node).or_insert((*is_here, now));
            if known.0 != *is_here {
                *known = (*is_here, now);
            }
        }
    }
}

/// Counts the data shards that `node` would hold if no node were lost: those that still include it,
/// and all of them.
pub(crate) fn left_to_rebuild(cx: &Context, node: NodeId) -> (usize, usize) {
    let mut whole: Members = cx.shards.catalog().members.clone();
    whole.lost.clear();
    let holds = |voters: &[u64]| voters.iter().any(|voter| node_of(*voter) == node);
    let should_hold = |index: &ShardIndex| holds(&whole.placement(cx.shards[*index].id()).voters);
    let its: Vec<ShardIndex> = cx.shards.data().filter(should_hold).collect();
    (its.iter().filter(|index| holds(cx.voters(**index))).count(), its.len())
}
