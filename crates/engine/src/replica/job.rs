//! The part of a shard's flush that can run on any thread.
//!
//! The shards of a node share the log and the credit of consumers. A flush therefore has three
//! steps: each shard proposes and appends, all apply their committed entries, each delivers. The
//! second step touches nothing outside its shard. Reasons: docs/decisions/0040-workers.md.

use swarmmq_protocol::id::ShardId;

use super::{Shard, Work, credit::Credits};
use crate::{log::Writer, raft::consensus::Round, time::Now};

/// A shard in the middle of a flush. Jobs share nothing, so neither their order nor their threads
/// can change a result.
#[derive(Debug)]
pub struct Job<'a> {
    shard: &'a mut Shard,
    work: &'a mut Work,
    now: Now,
    /// Index of the latest entry that the deliveries have followed.
    followed: u64,
    /// It is in the log, but its committed entries are not applied.
    round: Option<Round>,
}

impl<'a> Job<'a> {
    /// Does what is due, proposes pushed events and appends records. `None`: the shard has stopped.
    pub(super) fn begin(
        (shard, work): (&'a mut Shard, &'a mut Work),
        now: Now,
        log: &mut Writer,
        credits: &mut Credits,
    ) -> Option<Self> {
        if shard.is_stopped() {
            return None;
        }
        shard.retire(log, work);
        shard.pass_time(now, work);
        shard.repair(now, work);
        shard.advance_snapshot_receiver(now, log, work);
        let mut job = Self { shard, work, now, followed: 0, round: None };
        job.propose(log, credits);
        Some(job)
    }

    fn propose(&mut self, log: &mut Writer, credits: &mut Credits) {
        let Self { shard, work, now, .. } = self;
        shard.deliver(*now, credits, work);
        self.followed = shard.state.applied;
        shard.propose_pushed(*now, work);
        if shard.is_serving() {
            shard.group.mark_membership();
        }
        self.round = shard.write_round(*now, log, work);
    }

    /// The shard that it changes.
    pub fn shard(&self) -> ShardId {
        self.shard.id
    }

    /// Length of the entries that [`Job::run`] applies, as an estimate of its cost.
    pub fn entry_bytes(&self) -> usize {
        self.round.iter().flat_map(|round| &round.committed).map(|entry| entry.data.len()).sum()
    }

    /// Applies the committed entries. A second call does nothing.
    pub fn run(&mut self) {
        if let Some(round) = self.round.take() {
            self.shard.apply_round(self.now, round, self.work);
        }
    }

    /// Runs the job unless a worker has, and does the rest of the flush.
    pub(super) fn finish(mut self, log: &mut Writer, credits: &mut Credits) {
        loop {
            self.run();
            self.shard.rounds(self.now, log, self.work);
            if self.shard.state.applied == self.followed || !self.shard.delivery.is_serving() {
                break;
            }
            // Applied events can lead to new ones, which go into the same batch.
            self.propose(log, credits);
        }
        if cfg!(debug_assertions) && self.shard.state.applied.is_multiple_of(64) {
            self.shard.state.check();
        }
    }
}
