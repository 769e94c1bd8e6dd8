//! Voters and learners of a consensus group, and the steps that change them.

use swarmmq_catalog::replicas::{Placement, node_of};
use swarmmq_codec::{record, variants};
use swarmmq_protocol::id::NodeId;

use crate::wire::consensus::SnapshotMark;

record! {
    /// The replicas of a consensus group by id, in ascending order. Only committed entries change
    /// them.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Membership {
        /// Replicas that vote.
        pub voters: Vec<u64>,
        /// Replicas that store entries without a vote, usually before they become voters.
        pub learners: Vec<u64>,
        /// During a [swap](Change::Swap), the voters before it. Otherwise empty.
        pub outgoing: Vec<u64>,
    }
}

impl Membership {
    /// A group with one voter.
    pub fn alone(replica: u64) -> Self {
        Self::of(vec![replica], Vec::new())
    }

    /// A group with these voters and learners.
    pub fn of(voters: Vec<u64>, learners: Vec<u64>) -> Self {
        Self { voters, learners, outgoing: Vec::new() }.sorted()
    }

    /// Whether a swap is under way.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// The sets of replicas of which a commit or an election needs a majority each.
    pub fn electorates(&self) -> impl Iterator<Item = &[u64]> {
        std::iter::once(&self.voters[..]).chain(self.is_joint().then_some(&self.outgoing[..]))
    }

    /// Whether the replicas for which `counts` holds can commit without the others.
    pub fn has_quorum(&self, counts: impl Fn(u64) -> bool) -> bool {
        self.electorates().all(|all| all.iter().filter(|it| counts(**it)).count() * 2 > all.len())
    }

    /// Whether `replica` is a voter or learner.
    pub fn contains(&self, replica: u64) -> bool {
        self.voters.contains(&replica) || self.learners.contains(&replica)
    }

    /// All voters and learners.
    pub fn members(&self) -> impl Iterator<Item = u64> + '_ {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// Whether there are no voters: this replica has not received its membership yet.
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty()
    }

    /// The membership after `change`.
    pub fn after(mut self, change: Change) -> Self {
        let (voter, learner, removed) = match change {
            Change::AddLearner(replica) => (None, Some(replica), None),
            Change::Promote(replica) => (Some(replica), None, None),
            Change::Remove(replica) => (None, None, Some(replica)),
            Change::Swap { old, new } => (Some(new), Some(old), None),
            Change::CompleteSwap => (None, None, None),
        };
        let is_swap = matches!(change, Change::Swap { .. });
        self.outgoing = if is_swap { self.voters.clone() } else { Vec::new() };
        let stays = |other: &u64| ![voter, learner, removed].contains(&Some(*other));
        self.voters.retain(stays);
        self.learners.retain(stays);
        self.voters.extend(voter);
        self.learners.extend(learner);
        self.sorted()
    }

    /// Whether the group would give up a live voter, keep one that is down, and so survive fewer
    /// further failures. Only nodes count, not their progress: a new leader does not know that yet.
    pub(crate) fn is_weakened_without(&self, voter: u64, is_up: &dyn Fn(NodeId) -> bool) -> bool {
        let (all, up) = (self.voters.len(), self.voters.iter().filter(|it| is_up(node_of(**it))));
        // An even group needs one vote fewer afterwards.
        is_up(node_of(voter)) && up.count() < all && !all.is_multiple_of(2)
    }

    /// The mark of a snapshot that has this membership.
    pub(crate) fn mark(self, index: u64, term: u64) -> SnapshotMark {
        let Self { voters, learners, outgoing } = self;
        SnapshotMark { index, term, voters, learners, outgoing }
    }

    /// Sorts the replicas by id.
    pub(crate) fn sorted(mut self) -> Self {
        self.voters.sort_unstable();
        self.learners.sort_unstable();
        self.outgoing.sort_unstable();
        self
    }
}

variants! {
    /// One step from one membership to the next.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Change {
        /// Adds a replica as learner, or demotes a voter.
        AddLearner(u64) = 1,
        /// Makes a learner a voter.
        Promote(u64) = 2,
        /// Removes a replica.
        Remove(u64) = 3,
        /// Lets a learner and a voter change places. Until [`Change::CompleteSwap`], a commit needs
        /// a majority of the voters before and of those after. Two single steps would pass through
        /// an even number of voters, which a loss can stop that both ends survive.
        ///
        /// Source: joint consensus, section 4.3 of Ongaro's dissertation, 2014.
        Swap {
            /// The voter.
            old: u64,
            /// The learner.
            new: u64,
        } = 4,
        /// Ends the vote of the replica that the swap has made a learner.
        CompleteSwap = 5,
    }
}

impl Membership {
    /// Whether it is what `placement` wants.
    pub fn meets(&self, placement: &Placement) -> bool {
        let same =
            |a: &[u64], b: &[u64]| a.len() == b.len() && a.iter().all(|each| b.contains(each));
        same(&placement.voters, &self.voters)
            && same(&placement.learners, &self.learners)
            && !self.is_joint()
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_catalog::replicas::replica_of;

    use super::*;

    #[test]
    fn a_group_is_weakened_if_it_keeps_a_dead_voter_and_survives_fewer_failures() {
        for (all, down) in (2..=6u16).flat_map(|all| (0..all).map(move |down| (all, down))) {
            let voters: Vec<u64> = (1..=all).map(|node| replica_of(NodeId(node), 1)).collect();
            let group = Membership::of(voters.clone(), Vec::new());
            let survives = |all: u16, down: u16| i32::from((all - 1) / 2) - i32::from(down);
            let is_up = |node: NodeId| node.0 > down;
            let is_weaker = down > 0 && survives(all - 1, down) < survives(all, down);
            assert_eq!(group.is_weakened_without(voters[voters.len() - 1], &is_up), is_weaker);
            assert!(!group.is_weakened_without(voters[0], &is_up));
        }
    }
}
