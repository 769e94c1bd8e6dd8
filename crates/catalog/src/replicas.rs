//! Which nodes should hold the replicas of a shard.
//!
//! Every leader computes the same target from the same members, zones and assignments, and takes
//! one step at a time towards it. If the target changes in between, only the steps taken so far are
//! wasted.

use std::{cmp::Reverse, collections::BTreeMap};

use swarmmq_admin::placement::Goal;
use swarmmq_protocol::{
    id::{NodeId, ShardId, Zone},
    split_mix::mix,
};

use crate::{
    assignments::Assignment,
    members::{Members, REPLICAS},
};

/// Largest number of voters of the cluster shard.
const CLUSTER_VOTERS_MAX: usize = 5;

impl Members {
    /// The nodes that should hold `shard`, preferred leader first.
    ///
    /// They are the nodes with the highest scores for this shard, from as many zones as possible. A
    /// node that joins or leaves therefore moves only the shards that it takes or gives up. Without
    /// zones and assignments the result follows from the members alone.
    ///
    /// A lost node is replaced only if another node is available. Because of losses a consensus
    /// group shrinks only from five voters to three, if it then survives more.
    ///
    /// Source: "A name-based mapping scheme for rendezvous", Thaler and Ravishankar, 1996.
    pub fn placement(&self, shard: ShardId) -> Placement {
        let mut nodes = self.ranking(shard, true);
        nodes.truncate(self.voter_count(shard));
        let leader = self.assignment(shard).map(|assignment| assignment.leader);
        nodes.sort_by_key(|node| Some(*node) != leader || self.lost.contains(node));
        let name = |node: &NodeId| replica_of(*node, self.nodes[node].incarnation);
        let learners = if shard == ShardId::CLUSTER {
            // Every node needs the cluster shard's state.
            self.nodes.keys().filter(|node| !nodes.contains(node)).map(name).collect()
        } else {
            Vec::new()
        };
        Placement { voters: nodes.iter().map(name).collect(), learners }
    }

    /// The assignment of `shard`, if it is in force.
    pub fn assignment(&self, shard: ShardId) -> Option<&Assignment> {
        self.assignments.of(shard).filter(|it| self.uses_planner || it.goal == Goal::Pin)
    }

    /// The zone that has a majority of `voters`, so that its loss stops their shard.
    pub fn critical_zone(&self, voters: &[NodeId]) -> Option<&Zone> {
        let zones = || voters.iter().filter_map(|node| self.nodes.get(node)?.zone.as_ref());
        zones().find(|zone| zones().filter(|other| other == zone).count() * 2 > voters.len())
    }

    /// All nodes with the role store, the best holder of `shard` first.
    fn ranking(&self, shard: ShardId, avoids_lost: bool) -> Vec<NodeId> {
        let score = |node: NodeId| mix(mix(u64::from(shard.0) + 1) ^ mix(u64::from(node.0) << 32));
        let pin = self.assignments.pin(shard);
        let holder = self.assignment(shard).and_then(|assignment| assignment.holder);
        let mut stores: Vec<_> = self.nodes.iter().filter(|(_, it)| it.is_store()).collect();
        let unfit =
            |node: &NodeId| (self.nodes[node].draining, avoids_lost && self.lost.contains(node));
        stores.sort_by_cached_key(|(node, _)| {
            (unfit(node), Some(**node) != pin, Some(**node) != holder, Reverse(score(**node)))
        });
        // The best node of each zone comes before the second of any. A node without a zone shares
        // none, so replicas move only once while the nodes get their zones one by one.
        let mut taken: BTreeMap<&Zone, usize> = BTreeMap::new();
        let mut ranked = Vec::with_capacity(stores.len());
        for (node, member) in stores {
            let round = member
                .zone
                .as_ref()
                .map_or(0, |zone| *taken.entry(zone).and_modify(|round| *round += 1).or_default());
            ranked.push(((unfit(node), round), *node));
        }
        ranked.sort_by_key(|(order, _)| *order);
        ranked.into_iter().map(|(_, node)| node).collect()
    }

    /// The replicas of each data shard while no node is lost.
    pub fn replica_count(&self) -> usize {
        odd(self.fit_nodes().count().min(self.replicas.into()))
    }

    /// The nodes that should hold replicas.
    pub(crate) fn fit_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(|(_, it)| it.is_store() && !it.draining).map(|(node, _)| *node)
    }

    fn voter_count(&self, shard: ShardId) -> usize {
        let fit = self.fit_nodes().count();
        // Five voters on three nodes survive no further loss, and three voters survive one.
        let is_depleted = self.fit_nodes().filter(|it| !self.lost.contains(it)).count() <= 3;
        let fit = if is_depleted { fit.min(REPLICAS.into()) } else { fit };
        if shard != ShardId::CLUSTER {
            return odd(fit.min(self.replicas.into()));
        }
        // Of five nodes in the zones a, a, a, b, c only three can vote if any zone may be lost.
        let (most, least) = (odd(fit.min(CLUSTER_VOTERS_MAX)), self.replicas.max(REPLICAS).into());
        let ranking = self.ranking(shard, false);
        let is_spread = |count: usize| self.critical_zone(&ranking[..count]).is_none();
        if least < most && !is_spread(most) && is_spread(least) { least } else { most }
    }
}

/// The largest odd number up to `count`, at least 1. An even number of voters survives no more
/// failures than the odd number below it.
fn odd(count: usize) -> usize {
    if count.is_multiple_of(2) { count.saturating_sub(1).max(1) } else { count }
}

/// The replicas that should hold a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// Replicas that should vote. The first one is the preferred leader.
    pub voters: Vec<u64>,
    /// Replicas that should store entries without a vote.
    pub learners: Vec<u64>,
}

/// Id of a node's replicas in consensus groups: the node's number and the incarnation of its disk
/// (safety rule 14).
pub fn replica_of(node: NodeId, incarnation: u64) -> u64 {
    u64::from(node.0) << 48 | incarnation & 0xffff_ffff_ffff
}

/// The node of a replica.
pub fn node_of(replica: u64) -> NodeId {
    NodeId((replica >> 48) as u16)
}

#[cfg(test)]
mod tests {
    use swarmmq_admin::{placement::Move, roles::ROLE_STORE};
    use swarmmq_protocol::{error::Code, time::WallTime};
    use swarmmq_queues::outcome::Outcome;

    use super::*;
    use crate::{
        members::{Member, NodeEvent},
        replicas::node_of,
    };

    /// One node for each letter, which names its zone; `-`: none.
    fn members(zones: &str) -> Members {
        let member = |zone: char| Member {
            roles: ROLE_STORE,
            zone: (zone != '-').then(|| Zone::parse(&zone.to_string()).unwrap()),
            ..Member::default()
        };
        let nodes = (1..).map(NodeId).zip(zones.chars().map(member)).collect();
        Members { nodes, ..Members::default() }
    }

    fn voters(members: &Members, shard: u32) -> Vec<NodeId> {
        members.placement(ShardId(shard)).voters.into_iter().map(node_of).collect()
    }

    fn sorted(members: &Members, shard: u32) -> Vec<NodeId> {
        let mut voters = voters(members, shard);
        voters.sort_unstable();
        voters
    }

    fn assign(members: &mut Members, shard: u32, to: NodeId, goal: Goal, copies: bool) -> Outcome {
        let (shard, why) = (ShardId(shard), String::new());
        members.assign(WallTime(1), &Move { shard, from: to, to, goal, copies, why })
    }

    /// Every way to put up to seven nodes into three zones that all have one.
    fn layouts() -> impl Iterator<Item = String> {
        let layout = |count: u32, code: u32| -> String {
            (0..count).map(|at| ['a', 'b', 'c'][(code / 3u32.pow(at) % 3) as usize]).collect()
        };
        let all = (3..=7).flat_map(move |n| (0..3u32.pow(n)).map(move |code| layout(n, code)));
        all.filter(|zones| "abc".chars().all(|zone| zones.contains(zone)))
    }

    #[test]
    fn with_three_zones_none_has_a_majority_of_any_shard() {
        for zones in layouts() {
            let members = members(&zones);
            for shard in (0..4).chain([ShardId::CLUSTER.0]) {
                let voters = voters(&members, shard);
                assert!(voters.len() >= 3);
                assert_eq!(members.critical_zone(&voters), None, "{zones}, shard {shard}");
            }
        }
    }

    #[test]
    fn without_zones_the_leaders_are_those_of_the_first_release() {
        let leaders: Vec<_> = (0..16).map(|shard| voters(&members("-----"), shard)[0]).collect();
        let count = |node| leaders.iter().filter(|leader| leader.0 == node).count();
        assert_eq!([1, 2, 3, 4, 5].map(count), [1, 7, 2, 4, 2]);
        assert!((0..16).all(|it| voters(&members("aaaaa"), it) == voters(&members("-----"), it)));
    }

    #[test]
    fn five_replicas_survive_a_zone_if_two_zones_have_two_nodes() {
        let five = |zones| Members { replicas: 5, ..members(zones) };
        let is_critical = |members: Members| members.critical_zone(&voters(&members, 0)).is_some();
        assert_eq!(["aabbc", "aaaabbc", "aaabc"].map(five).map(is_critical), [false, false, true]);
    }

    #[test]
    fn the_replicas_of_a_lost_zone_double_up_and_return() {
        let mut members = members("aabbc");
        let before: Vec<_> = (0..16).map(|shard| voters(&members, shard)).collect();
        members.apply(&NodeEvent::Lost { node: NodeId(5), lost: true });
        assert!((0..16).all(|shard| !voters(&members, shard).contains(&NodeId(5))));
        members.apply(&NodeEvent::Lost { node: NodeId(5), lost: false });
        assert!((0..16).map(|shard| voters(&members, shard)).eq(before));
    }

    #[test]
    fn a_move_copies_only_if_it_says_so_and_never_weakens_the_zones() {
        for (zones, shard) in layouts().step_by(7).zip((0..16).cycle()) {
            let before = members(&zones);
            for node in before.nodes.keys().copied() {
                let holds = voters(&before, shard).contains(&node);
                for goal in [Goal::Load, Goal::Pin] {
                    let mut after = before.clone();
                    assign(&mut after, shard, node, goal, !holds);
                    assert_eq!(voters(&after, shard)[0], node);
                    assert_eq!(sorted(&after, shard) == sorted(&before, shard), holds);
                    assert_eq!(after.critical_zone(&voters(&after, shard)), None);
                }
            }
        }
    }

    #[test]
    fn a_pin_holds_against_the_planner_and_new_nodes_but_not_against_a_drain() {
        let mut members = members("---");
        (0..16).for_each(|shard| drop(assign(&mut members, shard, NodeId(3), Goal::Pin, false)));
        let refused = assign(&mut members, 0, NodeId(1), Goal::Load, false);
        assert_eq!(refused, Outcome::Refused(Code::NotAllowed));
        (members.nodes, members.uses_planner) = (self::members("-------").nodes, false);
        assert!((0..16).all(|shard| voters(&members, shard)[0] == NodeId(3)));
        members.apply(&NodeEvent::Drained { node: NodeId(3), draining: true });
        assert!((0..16).all(|shard| !voters(&members, shard).contains(&NodeId(3))));
        members.apply(&NodeEvent::Removed { node: NodeId(3) });
        assert_eq!(members.assignments, Default::default());
    }

    #[test]
    fn without_the_planner_its_moves_are_not_in_force() {
        let mut members = members("-----");
        let before = voters(&members, 0);
        let other = members.nodes.keys().copied().find(|node| !before.contains(node)).unwrap();
        assign(&mut members, 0, other, Goal::Load, true);
        assert_eq!(voters(&Members { uses_planner: false, ..members }, 0), before);
    }
}
