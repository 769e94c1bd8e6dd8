//! The leaders that the planner and operators have chosen for shards.
//!
//! An assignment is a wish. Any node may be named here: consensus decides who leads, so a wrong
//! one costs time and never data.

use std::collections::BTreeMap;

use swarmmq_admin::placement::{Goal, Move};
use swarmmq_codec::{record, wrappers};
use swarmmq_protocol::{
    error::Code,
    id::{NodeId, ShardId},
    time::WallTime,
};
use swarmmq_queues::outcome::Outcome;

record! {
    /// The latest move of a shard.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Assignment {
        /// The preferred leader, as long as it should hold a replica.
        pub leader: NodeId,
        /// Why it was chosen.
        pub goal: Goal,
        /// When it was chosen.
        pub at: WallTime,
        /// A node that holds a replica because a move has copied the shard to it.
        pub holder: Option<NodeId>,
        /// The nodes that the shard has left for [`Goal::Relief`], and when.
        pub suffered: BTreeMap<NodeId, WallTime>,
    }
}

/// The assignments of all shards that have one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignments(BTreeMap<ShardId, Assignment>);

wrappers!(Assignments);

impl Assignments {
    /// The assignment of one shard.
    pub fn of(&self, shard: ShardId) -> Option<&Assignment> {
        self.0.get(&shard)
    }

    /// The node that an operator has pinned `shard` to.
    pub fn pin(&self, shard: ShardId) -> Option<NodeId> {
        self.of(shard).filter(|known| known.goal == Goal::Pin).map(|known| known.leader)
    }

    /// The planner may not have seen a pin yet, so this is where the pin wins.
    pub(crate) fn apply(&mut self, time: WallTime, step: &Move) -> Outcome {
        match (step.goal, self.pin(step.shard)) {
            (Goal::Unpin, None) => return Outcome::Done,
            (Goal::Pin | Goal::Unpin, _) | (_, None) => {}
            (_, Some(_)) => return Outcome::Refused(Code::NotAllowed),
        }
        let holder = step.copies.then_some(step.to).or_else(|| self.of(step.shard)?.holder);
        let mut suffered = self.0.remove(&step.shard).map(|old| old.suffered).unwrap_or_default();
        suffered.remove(&step.to);
        suffered.extend((step.goal == Goal::Relief).then_some((step.from, time)));
        let assignment =
            Assignment { leader: step.to, goal: step.goal, at: time, holder, suffered };
        self.0.insert(step.shard, assignment);
        Outcome::Done
    }

    /// Forgets a removed node. Its number may be given to another machine.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.0.retain(|_, assignment| assignment.leader != node);
        for assignment in self.0.values_mut() {
            assignment.holder.take_if(|holder| *holder == node);
            assignment.suffered.remove(&node);
        }
    }
}
