//! Which node leads each shard, as far as this node knows.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{
    id::{NodeId, Term},
    time::Instant,
};
use swarmmq_replica::shard::set::{PerShard, ShardIndex};

use crate::messages::peer::LeaderReport;

#[derive(Clone, Copy, Debug)]
pub(crate) enum KnownLeader {
    Known { term: Term, node: NodeId },
    Unknown { since: Instant },
}

/// Known leader of each shard, and its latest report. Only hints: the logs of the shards decide.
#[derive(Debug)]
pub(crate) struct Leaders {
    pub(crate) all: PerShard<KnownLeader>,
    /// An older term never replaces a newer one.
    pub(crate) reports: BTreeMap<ShardIndex, LeaderReport>,
}

impl Leaders {
    pub(crate) fn new(shards: usize, now: Instant) -> Self {
        Self {
            all: PerShard::new(KnownLeader::Unknown { since: now }, shards),
            reports: BTreeMap::new(),
        }
    }

    pub(crate) fn add_shard(&mut self, now: Instant) {
        self.all.add(KnownLeader::Unknown { since: now });
    }

    /// Leader of a shard, with its term.
    pub(crate) fn of(&self, shard: ShardIndex) -> Option<(Term, NodeId)> {
        match self.all[shard] {
            KnownLeader::Known { term, node } => Some((term, node)),
            KnownLeader::Unknown { .. } => None,
        }
    }

    /// Whether `node` leads the shard, as far as known.
    pub(crate) fn is(&self, shard: ShardIndex, node: NodeId) -> bool {
        self.of(shard).is_some_and(|(_, leader)| leader == node)
    }

    /// Latest report of a shard's leader.
    pub(crate) fn report(&self, shard: ShardIndex) -> Option<&LeaderReport> {
        self.reports.get(&shard)
    }

    /// Replaces the report of a shard, unless the known one is newer. Returns whether it did.
    pub(crate) fn store_report(&mut self, shard: ShardIndex, report: LeaderReport) -> bool {
        let newer =
            |known: &LeaderReport| (known.term, known.applied) > (report.term, report.applied);
        if self.reports.get(&shard).is_some_and(newer) {
            return false;
        }
        self.reports.insert(shard, report);
        true
    }

    /// Those of `shards` that can answer, or all of them if none can. Operations over several
    /// shards continue without the rest.
    pub(crate) fn responding(&self, now: Instant, shards: &[ShardIndex]) -> Vec<ShardIndex> {
        let responding =
            Vec::from_iter(shards.iter().copied().filter(|it| self.can_respond(now, *it)));
        if responding.is_empty() { shards.to_vec() } else { responding }
    }

    /// Whether a shard has a leader, or may be electing one.
    pub(crate) fn can_respond(&self, now: Instant, shard: ShardIndex) -> bool {
        match self.all[shard] {
            KnownLeader::Known { .. } => true,
            KnownLeader::Unknown { since } => now.since(since) < ELECTED_WITHIN,
        }
    }
}

/// A shard without a leader for this time has lost its majority, because an election takes less.
const ELECTED_WITHIN: Duration = Duration::from_secs(3);
