//! Which nodes should hold the replicas of a shard.
//!
//! Placement is not stored. Every leader computes the same target from the same members and takes
//! one step at a time towards it. If the target changes in between, only the steps taken so far are
//! wasted.

use swarmmq_protocol::{
    id::{NodeId, ShardId},
    split_mix::mix,
};

use crate::catalog::members::{Member, Members, Placement, replica_of};

/// Largest number of voters of the cluster shard.
const CLUSTER_VOTERS_MAX: usize = 5;

impl Members {
    /// The nodes that should hold `shard`, preferred leader first.
    ///
    /// They are the nodes with the highest scores for this shard. A node that joins or leaves
    /// therefore moves only the shards that it takes or gives up.
    ///
    /// A lost node is replaced only if another node is available. A consensus group never shrinks
    /// because of a loss.
    ///
    /// Source: "A name-based mapping scheme for rendezvous", Thaler and Ravishankar, 1996.
    pub fn placement(&self, shard: ShardId) -> Placement {
        let mut stores: Vec<(NodeId, &Member)> = self
            .nodes
            .iter()
            .filter(|(_, member)| member.is_store())
            .map(|(node, member)| (*node, member))
            .collect();
        let score = |node: NodeId| mix(mix(u64::from(shard.0) + 1) ^ mix(u64::from(node.0) << 32));
        let is_lost = |node: &NodeId| self.lost.contains(node);
        stores.sort_by_key(|(node, member)| {
            (member.draining, is_lost(node), std::cmp::Reverse(score(*node)))
        });
        let fit = stores.iter().filter(|(_, member)| !member.draining).count();
        let most =
            if shard == ShardId::CLUSTER { CLUSTER_VOTERS_MAX } else { usize::from(self.replicas) };
        let count = odd(most.min(fit.max(1))).min(stores.len());
        let name = |(node, member): &(NodeId, &Member)| replica_of(*node, member.incarnation);
        let voters: Vec<u64> = stores.iter().take(count).map(name).collect();
        let learners = if shard == ShardId::CLUSTER {
            // Every node needs the cluster shard's state.
            let all = self.nodes.iter().map(|(node, member)| replica_of(*node, member.incarnation));
            all.filter(|replica| !voters.contains(replica)).collect()
        } else {
            Vec::new()
        };
        Placement { voters, learners }
    }
}

/// The largest odd number up to `count`. An even number of voters survives no more failures than
/// the odd number below it.
fn odd(count: usize) -> usize {
    if count.is_multiple_of(2) { count.saturating_sub(1).max(1) } else { count }
}
