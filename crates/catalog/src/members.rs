//! The nodes of the cluster, as the cluster shard remembers them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::{format, placement::Move, roles::ROLE_STORE};
use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    error::Code,
    id::{NodeId, Zone},
    key_pair::PublicKey,
    time::WallTime,
};
use swarmmq_queues::outcome::Outcome;

use crate::{assignments::Assignments, replicas::replica_of};

/// Largest number of nodes in a cluster: as many as one status response and one gossip round can
/// describe.
pub const NODES_MAX: usize = swarmmq_protocol::limits::NODES_MAX;
/// Replicas of each shard, unless the cluster was created with another number.
pub const REPLICAS: u8 = 3;

/// Default time after which the replicas of an unreachable node are rebuilt elsewhere. A planned
/// restart is shorter.
pub const REBUILD_AFTER: Duration = Duration::from_secs(600);

record! {
    /// What the cluster knows about one node.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Member {
        /// Incarnation of its disk. An older one can never return.
        pub incarnation: u64,
        /// Role bits, such as [`ROLE_STORE`].
        pub roles: u8,
        /// Address for client connections.
        pub client: String,
        /// Address for links of other nodes.
        pub peer: String,
        /// Address for gossip datagrams.
        pub gossip: String,
        /// Address of its read-only admin pages.
        pub admin: String,
        /// Newest data format that its build reads.
        pub format: u8,
        /// Public keys for datagrams and signed reports. `None`: the node has none, as in
        /// some tests.
        pub key: Option<PublicKey>,
        /// Whether the node is being drained. It then keeps only shards that no other node can
        /// hold. A node that joins again keeps the drain state of its number.
        pub draining: bool,
        /// Where its machine stands.
        pub zone: Option<Zone>,
    }
}

variants! {
    /// A change of the cluster's nodes.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum NodeEvent {
        /// A node joined for the first time, with another disk or at other addresses.
        Joined {
            /// Number of the node.
            node: NodeId,
            /// What the node reported about itself.
            member: Member,
        } = 1,
        /// A drain of a node started or was cancelled.
        Drained {
            /// Number of the node.
            node: NodeId,
            /// Whether to drain the node.
            draining: bool,
        } = 2,
        /// A node was removed from the cluster.
        Removed {
            /// Number of the node.
            node: NodeId,
        } = 3,
        /// The number of replicas of each shard changed.
        ReplicaCountSet {
            /// 1, 3 or 5.
            replicas: u8,
        } = 4,
        /// A node was unreachable for so long that its replicas are rebuilt on others, or it is
        /// back.
        Lost {
            /// Number of the node.
            node: NodeId,
            /// Whether the node counts as lost.
            lost: bool,
        } = 5,
        /// Starts a drain, unless shards would then have fewer replicas, or lack nodes that run.
        DrainRequested {
            /// Number of the node.
            node: NodeId,
            /// The members that have not responded just before.
            silent: BTreeSet<NodeId>,
        } = 6,
        /// A node may stop, unless the reservation has changed since that was checked.
        StopReserved {
            /// The reservation at the time of the check.
            old: Option<Stop>,
            /// The one that replaces it.
            new: Stop,
        } = 7,
        /// A node will not stop after all.
        StopReleased {
            /// Number of the node.
            node: NodeId,
        } = 8,
    }
}

record! {
    /// The permission of one node to stop.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Stop {
        /// Number of the node.
        pub node: NodeId,
        /// The process that may end. `None`: it is unknown, or the stop was permitted twice.
        pub boot: Option<u64>,
        /// When the permission ends, if the node has not started again by then.
        pub until: WallTime,
    }
}

impl Member {
    /// Whether it can hold replicas.
    pub fn is_store(&self) -> bool {
        self.roles & ROLE_STORE != 0
    }
}

record! {
    /// All nodes of the cluster.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Members {
        /// Members by node number.
        pub nodes: BTreeMap<NodeId, Member>,
        /// Disks that were removed from the cluster for good: node and incarnation.
        pub removed: BTreeSet<(NodeId, u64)>,
        /// Number of replicas that each shard should have.
        pub replicas: u8,
        /// Members that were unreachable for so long that other nodes hold their replicas until
        /// they return.
        pub lost: BTreeSet<NodeId>,
        /// Time until an unreachable node counts as lost. Zero: never.
        pub rebuild_after: Duration,
        /// Data format that all nodes write.
        pub format: u8,
        /// Leaders that were chosen for shards.
        pub assignments: Assignments,
        /// Whether the moves of the planner are in force. Pins always are.
        pub uses_planner: bool,
        /// The latest permission to stop. There is one at a time.
        pub stop: Option<Stop>,
    }
}

impl Default for Members {
    fn default() -> Self {
        Self {
            nodes: BTreeMap::new(),
            removed: BTreeSet::new(),
            replicas: REPLICAS,
            lost: BTreeSet::new(),
            rebuild_after: REBUILD_AFTER,
            format: format::FIRST,
            assignments: Assignments::default(),
            uses_planner: true,
            stop: None,
        }
    }
}

impl Members {
    pub(crate) fn apply(&mut self, event: &NodeEvent) -> Outcome {
        match event {
            NodeEvent::Joined { node, member } => {
                if self.removed.contains(&(*node, member.incarnation)) {
                    return Outcome::Refused(Code::Removed);
                }
                if !self.nodes.contains_key(node) && self.nodes.len() >= NODES_MAX {
                    return Outcome::Refused(Code::Limit);
                }
                // Only operators start or cancel a drain. Neither a new disk nor a proposal from
                // before the drain cancels it.
                let draining = self.nodes.get(node).is_some_and(|old| old.draining);
                let old = self.nodes.insert(*node, Member { draining, ..member.clone() });
                if let Some(old) = old.filter(|old| old.incarnation != member.incarnation) {
                    self.removed.insert((*node, old.incarnation));
                    self.lost.remove(node);
                }
                Outcome::Done
            }
            NodeEvent::Drained { node, draining } => match self.nodes.get_mut(node) {
                Some(member) => {
                    member.draining = *draining;
                    Outcome::Done
                }
                None => Outcome::Refused(Code::NoSuchNode),
            },
            NodeEvent::DrainRequested { node, silent } => self.begin_drain(*node, silent),
            NodeEvent::StopReserved { old, new } if [*old, Some(*new)].contains(&self.stop) => {
                self.stop = Some(*new);
                Outcome::Done
            }
            NodeEvent::StopReserved { .. } => Outcome::Refused(Code::TooFewNodes),
            NodeEvent::StopReleased { node } => {
                self.stop.take_if(|stop| stop.node == *node);
                Outcome::Done
            }
            NodeEvent::Removed { node } => match self.nodes.remove(node) {
                Some(member) => {
                    self.removed.insert((*node, member.incarnation));
                    self.assignments.forget(*node);
                    self.lost.remove(node);
                    Outcome::Done
                }
                None => Outcome::Refused(Code::NoSuchNode),
            },
            NodeEvent::ReplicaCountSet { replicas } => {
                self.replicas = *replicas;
                Outcome::Done
            }
            NodeEvent::Lost { node, .. } if !self.nodes.contains_key(node) => {
                Outcome::Refused(Code::NoSuchNode)
            }
            NodeEvent::Lost { node, lost } => {
                if *lost {
                    self.lost.insert(*node);
                } else {
                    self.lost.remove(node);
                }
                Outcome::Done
            }
        }
    }

    fn begin_drain(&mut self, node: NodeId, silent: &BTreeSet<NodeId>) -> Outcome {
        let count = self.replica_count();
        let is_spare = self.fit_nodes().all(|it| it != node);
        let targets = self.fit_nodes().filter(|it| *it != node && !silent.contains(it)).count();
        match is_spare || targets >= count {
            true => self.apply(&NodeEvent::Drained { node, draining: true }),
            false => Outcome::Refused(Code::TooFewNodes),
        }
    }

    /// Makes a member the preferred leader of a shard.
    pub(crate) fn assign(&mut self, time: WallTime, step: &Move) -> Outcome {
        if !self.nodes.contains_key(&step.to) {
            return Outcome::Refused(Code::NoSuchNode);
        }
        self.assignments.apply(time, step)
    }

    /// The zones with a node that can hold replicas.
    pub fn zones(&self) -> BTreeSet<&Zone> {
        let stores = self.nodes.values().filter(|member| member.is_store() && !member.draining);
        stores.filter_map(|member| member.zone.as_ref()).collect()
    }

    /// Raises the data format. Refused while a member could not read it. It never falls: data
    /// may have been written in it.
    pub(crate) fn set_format(&mut self, format: u8) -> Outcome {
        if format < self.format || self.behind(format).is_some() {
            return Outcome::Refused(Code::Version);
        }
        self.format = format;
        Outcome::Done
    }

    /// A member whose build does not read `format`.
    pub fn behind(&self, format: u8) -> Option<NodeId> {
        self.nodes.iter().find(|(_, member)| member.format < format).map(|(node, _)| *node)
    }

    /// Whether `event` leaves at least one node that can hold data. A draining node still can, and
    /// may be all that a recovery has left.
    pub fn may_go(&self, event: &NodeEvent) -> bool {
        let (NodeEvent::Removed { node } | NodeEvent::Drained { node, draining: true }) = event
        else {
            return true;
        };
        let is_store = self.nodes.get(node).is_some_and(Member::is_store);
        let mut others = self.nodes.iter().filter(|(other, _)| *other != node);
        let is_removal = matches!(event, NodeEvent::Removed { .. });
        !is_store || others.any(|(_, it)| it.is_store() && (is_removal || !it.draining))
    }

    /// Id of a member's replicas.
    pub fn replica(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node).map(|member| replica_of(node, member.incarnation))
    }
}

#[cfg(test)]
mod tests {
    use crate::replicas::Placement;
    use swarmmq_admin::roles::{ROLE_INGRESS, ROLE_ROUTER};
    use swarmmq_codec::Field;
    use swarmmq_protocol::id::ShardId;

    use super::*;

    fn member(incarnation: u64) -> Member {
        Member {
            incarnation,
            roles: ROLE_INGRESS | ROLE_ROUTER | ROLE_STORE,
            client: String::new(),
            peer: String::new(),
            gossip: String::new(),
            admin: String::new(),
            key: Some(PublicKey::from_bytes(&[incarnation as u8; 64])),
            draining: false,
            format: format::FIRST,
            zone: None,
        }
    }

    fn members(count: u16) -> Members {
        let mut members = Members::default();
        for node in 1..=count {
            members
                .apply(&NodeEvent::Joined { node: NodeId(node), member: member(u64::from(node)) });
        }
        members
    }

    #[test]
    fn fewer_than_three_nodes_hold_one_replica_and_three_or_more_hold_three() {
        assert_eq!(members(1).placement(ShardId(0)).voters.len(), 1);
        assert_eq!(members(2).placement(ShardId(0)).voters.len(), 1);
        assert_eq!(members(3).placement(ShardId(0)).voters.len(), 3);
        assert_eq!(members(5).placement(ShardId(0)).voters.len(), 3);
        assert_eq!(members(4).placement(ShardId::CLUSTER).voters.len(), 3);
        let all = members(7).placement(ShardId::CLUSTER);
        assert_eq!((all.voters.len(), all.learners.len()), (5, 2));
    }

    #[test]
    fn adding_a_node_moves_only_the_shards_it_takes() {
        let (before, after) = (members(5), members(6));
        let new = after.replica(NodeId(6)).unwrap();
        for shard in (0..64).map(ShardId) {
            let (old, now) = (before.placement(shard).voters, after.placement(shard).voters);
            if now.contains(&new) {
                assert_eq!(now.iter().filter(|replica| !old.contains(replica)).count(), 1);
            } else {
                assert_eq!(old, now);
            }
        }
    }

    #[test]
    fn a_draining_node_is_chosen_only_if_no_other_node_is_left() {
        let mut four = members(4);
        four.apply(&NodeEvent::Drained { node: NodeId(2), draining: true });
        let drained = four.replica(NodeId(2)).unwrap();
        assert!((0..16).all(|shard| !four.placement(ShardId(shard)).voters.contains(&drained)));
        let mut one = members(1);
        one.apply(&NodeEvent::Drained { node: NodeId(1), draining: true });
        assert_eq!(one.placement(ShardId(0)).voters.len(), 1);
    }

    #[test]
    fn a_lost_node_is_replaced_if_another_is_available_and_no_group_shrinks() {
        let lose = |members: &mut Members, node| {
            members.apply(&NodeEvent::Lost { node: NodeId(node), lost: true });
        };
        let mut five = members(5);
        let before: Vec<Placement> = (0..16).map(|shard| five.placement(ShardId(shard))).collect();
        lose(&mut five, 2);
        let lost = five.replica(NodeId(2)).unwrap();
        for (shard, old) in (0..).zip(&before) {
            let now = five.placement(ShardId(shard)).voters;
            assert!(now.len() == 3 && !now.contains(&lost));
            let stayed = old.voters.iter().filter(|voter| now.contains(voter)).count();
            assert_eq!(stayed, if old.voters.contains(&lost) { 2 } else { 3 });
        }
        five.apply(&NodeEvent::Lost { node: NodeId(2), lost: false });
        assert_eq!((0..16).map(|shard| five.placement(ShardId(shard))).collect::<Vec<_>>(), before);
        let mut three = members(3);
        let before = three.placement(ShardId(0));
        lose(&mut three, 2);
        assert_eq!(three.placement(ShardId(0)).voters.len(), before.voters.len());
        assert_eq!(three.placement(ShardId::CLUSTER).voters.len(), 3);
        assert_eq!(Members::from_bytes(three.to_bytes()).as_ref(), Ok(&three));
        three.apply(&NodeEvent::Joined { node: NodeId(2), member: member(12) });
        assert_eq!(three.lost, BTreeSet::new(), "an empty disk can hold replicas at once");
    }

    #[test]
    fn a_drain_survives_a_disk_replacement_but_not_the_removal_of_the_node() {
        let mut members = members(4);
        let node = NodeId(2);
        let joins = |incarnation| NodeEvent::Joined { node, member: member(incarnation) };
        members.apply(&NodeEvent::Drained { node, draining: true });
        members.apply(&joins(2));
        assert!(members.nodes[&node].draining, "proposed before the drain was known");
        members.apply(&joins(12));
        assert!(members.nodes[&node].draining, "an empty disk is no new order");
        assert!(!members.placement(ShardId(0)).voters.contains(&replica_of(node, 12)));
        members.apply(&NodeEvent::Drained { node, draining: false });
        members.apply(&joins(22));
        assert!(!members.nodes[&node].draining);
        members.apply(&NodeEvent::Drained { node, draining: true });
        members.apply(&NodeEvent::Removed { node });
        members.apply(&joins(32));
        assert!(!members.nodes[&node].draining, "the number was given to another machine");
    }

    #[test]
    fn with_two_of_five_nodes_lost_the_other_three_are_all_voters_of_each_shard() {
        let mut members = Members { replicas: 5, ..members(5) };
        let counts = [3, 4, 5].map(|node| {
            members.apply(&NodeEvent::Lost { node: NodeId(node), lost: true });
            [ShardId(0), ShardId::CLUSTER].map(|shard| members.placement(shard).voters.len())
        });
        assert_eq!(counts, [[5, 5], [3, 3], [3, 3]]);
    }

    #[test]
    fn of_drains_and_stops_that_were_checked_together_only_the_first_begins() {
        let refused = Outcome::Refused(Code::TooFewNodes);
        let drain = |node, silent: &[u16]| NodeEvent::DrainRequested {
            node: NodeId(node),
            silent: silent.iter().copied().map(NodeId).collect(),
        };
        let stop = |node| {
            let new = Stop { node: NodeId(node), boot: Some(1), until: WallTime(9) };
            NodeEvent::StopReserved { old: None, new }
        };
        let mut members = members(4);
        assert_eq!(members.apply(&drain(1, &[2])), refused);
        for (first, second) in [(drain(1, &[1]), drain(2, &[])), (stop(1), stop(2))] {
            assert_eq!(
                [&first, &first].map(|it| members.apply(it)),
                [Outcome::Done, Outcome::Done]
            );
            assert_eq!(members.apply(&second), refused);
        }
    }

    #[test]
    fn a_removed_disk_cannot_rejoin_but_its_node_number_can_be_reused() {
        let mut members = members(3);
        members.apply(&NodeEvent::Removed { node: NodeId(3) });
        let back = |incarnation| NodeEvent::Joined { node: NodeId(3), member: member(incarnation) };
        assert_eq!(members.apply(&back(3)), Outcome::Refused(Code::Removed));
        assert_eq!(members.apply(&back(4)), Outcome::Done);
        assert_eq!(Members::from_bytes(members.to_bytes()), Ok(members));
    }
}
