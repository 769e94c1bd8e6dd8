//! The leaders that the planner and operators have chosen for shards.
//!
//! An assignment is a wish. Any node may be named here: consensus decides who leads, so a wrong
//! one costs time and never data.

use std::collections::BTreeMap;

use swarmmq_admin::placement::{Goal, Move};
use swarmmq_protocol::{
    error::Code,
    id::{NodeId, ShardId},
    time::WallTime,
};

use crate::{
    codec::{Malformed, Reader, put_text},
    outcome::Outcome,
};

/// The latest move of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The preferred leader, as long as it should hold a replica.
    pub leader: NodeId,
    /// Why it was chosen.
    pub goal: Goal,
    /// When it was chosen.
    pub at: WallTime,
    /// A node that holds a replica because a move has copied the shard to it.
    pub holder: Option<NodeId>,
}

/// The assignments of all shards that have one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignments(BTreeMap<ShardId, Assignment>);

impl Assignments {
    /// The assignment of one shard.
    pub fn of(&self, shard: ShardId) -> Option<&Assignment> {
        self.0.get(&shard)
    }

    /// The node that an operator has pinned `shard` to.
    pub fn pin(&self, shard: ShardId) -> Option<NodeId> {
        self.of(shard).filter(|known| known.goal == Goal::Pin).map(|known| known.leader)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The planner may not have seen a pin yet, so this is where the pin wins.
    pub(super) fn apply(&mut self, time: WallTime, step: &Move) -> Outcome {
        match (step.goal, self.pin(step.shard)) {
            (Goal::Unpin, None) => return Outcome::Done,
            (Goal::Pin | Goal::Unpin, _) | (_, None) => {}
            (_, Some(_)) => return Outcome::Refused(Code::NotAllowed),
        }
        let holder = step.copies.then_some(step.to).or_else(|| self.of(step.shard)?.holder);
        let assignment = Assignment { leader: step.to, goal: step.goal, at: time, holder };
        self.0.insert(step.shard, assignment);
        Outcome::Done
    }

    /// Forgets a removed node. Its number may be given to another machine.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.retain(|_, assignment| assignment.leader != node);
        for assignment in self.0.values_mut() {
            assignment.holder.take_if(|holder| *holder == node);
        }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.0.len() as u16).to_be_bytes());
        for (shard, Assignment { leader, goal, at, holder }) in &self.0 {
            out.extend_from_slice(&shard.0.to_be_bytes());
            out.extend_from_slice(&leader.0.to_be_bytes());
            out.push(*goal as u8);
            out.extend_from_slice(&at.0.to_be_bytes());
            out.extend_from_slice(&holder.map_or(0, |node| node.0).to_be_bytes());
        }
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut all = BTreeMap::new();
        for _ in 0..reader.u16()? {
            let (shard, leader) = (ShardId(reader.u32()?), NodeId(reader.u16()?));
            let (goal, at) = (read_goal(reader)?, WallTime(reader.u64()?));
            let holder = Some(NodeId(reader.u16()?)).filter(|node| node.0 != 0);
            all.insert(shard, Assignment { leader, goal, at, holder });
        }
        Ok(Self(all))
    }
}

pub(super) fn put_move(out: &mut Vec<u8>, step: &Move) {
    out.extend_from_slice(&step.shard.0.to_be_bytes());
    [step.from, step.to].iter().for_each(|node| out.extend_from_slice(&node.0.to_be_bytes()));
    out.extend_from_slice(&[step.goal as u8, step.copies.into()]);
    put_text(out, &step.why);
}

pub(super) fn read_move(reader: &mut Reader<'_>) -> Result<Move, Malformed> {
    Ok(Move {
        shard: ShardId(reader.u32()?),
        from: NodeId(reader.u16()?),
        to: NodeId(reader.u16()?),
        goal: read_goal(reader)?,
        copies: reader.u8()? != 0,
        why: reader.text()?.to_owned(),
    })
}

fn read_goal(reader: &mut Reader<'_>) -> Result<Goal, Malformed> {
    let number = reader.u8()?;
    Goal::ALL.iter().copied().find(|goal| *goal as u8 == number).ok_or(Malformed)
}
