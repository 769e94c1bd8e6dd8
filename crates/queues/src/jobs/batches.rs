//! The batches that a shard counts.
//!
//! Reports from other shards arrive in any order, so a job can be reported as ended before the one
//! that added it. Each generation therefore has a balance of its own: its known jobs less its ended
//! ones. If all balances are zero, generation 0 has ended, so all of generation 1 is known and has
//! ended, and so on.
//!
//! Source: "Generational reference counting", Goldberg, 1989.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use swarmmq_admin::job::{BatchInfo, BatchState};
use swarmmq_codec::record;
use swarmmq_protocol::{
    id::Address,
    job::BatchId,
    limits::{BATCHES_MAX, ENDED_BATCH_KEPT, ENDED_BATCHES_MAX},
    time::WallTime,
};

use crate::{
    owner::Owner,
    relay::{Counts, Route},
    share::Share,
};

record! {
    /// A message that waits for the end of its batch.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Callback {
        /// Its address.
        pub address: Address,
        /// Its offset among the [held](super::Jobs::held) messages.
        pub offset: u64,
        /// Where it goes.
        pub route: Route,
    }
}

record! {
    /// One batch.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Batch {
        /// Its creator. `None`: root.
        pub owner: Option<Owner>,
        state: BatchState,
        is_closed: bool,
        /// Its jobs so far. Those of its creator count once it is closed.
        total: u64,
        succeeded: u64,
        failed: u64,
        /// The balances that are not zero, by generation.
        balances: BTreeMap<u32, i64>,
        opened_at: WallTime,
        ended_at: Option<WallTime>,
        /// For its success and for its failure. None is left after its end.
        callbacks: (Option<Callback>, Option<Callback>),
    }
}

impl Batch {
    fn add(&mut self, generation: u32, count: i64) {
        let balance = self.balances.entry(generation).or_default();
        *balance = balance.saturating_add(count);
        if *balance == 0 {
            self.balances.remove(&generation);
        }
    }
}

/// What a batch that has just ended does with its callbacks.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    pub(crate) sent: Option<Callback>,
    pub(crate) dropped: Option<Callback>,
}

record! {
    /// All batches of a shard.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Batches {
        all: BTreeMap<BatchId, Batch>,
        /// Those that have ended, in that order.
        ended: VecDeque<BatchId>,
        /// Those that their creators have neither closed nor failed.
        open: BTreeSet<BatchId> = BTreeSet::new(),
        /// Number of those that have not ended, by creator.
        counts: BTreeMap<Option<Owner>, u64> = BTreeMap::new(),
    }
    restore |batches| {
        for (id, batch) in batches.all.iter().filter(|(_, it)| !it.state.has_ended()) {
            *batches.counts.entry(batch.owner).or_default() += 1;
            batches.open.extend((batch.state == BatchState::Open).then_some(*id));
        }
    };
}

impl Batches {
    /// Whether it knows no batch.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The batch with this id.
    pub fn get(&self, id: BatchId) -> Option<&Batch> {
        self.all.get(&id)
    }

    /// The counts of a batch.
    pub fn info(&self, id: BatchId) -> Option<BatchInfo> {
        let Batch { state, is_closed, total, succeeded, failed, opened_at, ended_at, .. } =
            *self.get(id)?;
        let total = is_closed.then_some(total);
        Some(BatchInfo { id, state, total, succeeded, failed, opened_at, ended_at })
    }

    /// The batches that wait for their creators.
    pub fn open(&self) -> impl Iterator<Item = BatchId> {
        self.open.iter().copied()
    }

    /// The part of the table that `owner` has.
    pub fn share(&self, owner: Option<Owner>) -> Share {
        let own = owner.map(|_| self.counts.get(&owner).copied().unwrap_or_default());
        Share {
            max: BATCHES_MAX,
            used: self.all.len().saturating_sub(self.ended.len()) as u64,
            own,
        }
    }

    /// Begins a batch whose id is new.
    pub(crate) fn begin(
        &mut self,
        (id, owner): (BatchId, Option<Owner>),
        callbacks: (Option<Callback>, Option<Callback>),
        time: WallTime,
    ) {
        let batch = Batch {
            owner,
            state: BatchState::Open,
            is_closed: false,
            total: 0,
            succeeded: 0,
            failed: 0,
            balances: BTreeMap::new(),
            opened_at: time,
            ended_at: None,
            callbacks,
        };
        assert!(self.all.insert(id, batch).is_none(), "the caller has checked the id");
        self.open.insert(id);
        *self.counts.entry(owner).or_default() += 1;
    }

    /// Takes the number of its creator's jobs, or with `None` lets an open batch fail. Only the
    /// first call has an effect.
    pub(crate) fn close(&mut self, id: BatchId, count: Option<u64>, time: WallTime) -> Verdict {
        let Some(batch) = self.all.get_mut(&id).filter(|it| !it.is_closed) else {
            return Verdict::default();
        };
        let Some(count) = count else { return self.end(id, BatchState::Failed, time) };
        batch.is_closed = true;
        batch.total = batch.total.saturating_add(count);
        batch.add(0, signed(count));
        if self.open.remove(&id) {
            batch.state = BatchState::Running;
        }
        self.decide(id, time)
    }

    /// Counts what has become of jobs of one generation.
    pub(crate) fn count(
        &mut self,
        id: BatchId,
        generation: u32,
        counts: Counts,
        time: WallTime,
    ) -> Verdict {
        let Some(batch) = self.all.get_mut(&id) else { return Verdict::default() };
        batch.total = batch.total.saturating_add(counts.added);
        batch.succeeded = batch.succeeded.saturating_add(counts.succeeded);
        batch.failed = batch.failed.saturating_add(counts.failed);
        if !batch.state.has_ended() {
            batch.add(generation, -signed(counts.succeeded));
            batch.add(generation.saturating_add(1), signed(counts.added));
        }
        self.decide(id, time)
    }

    fn decide(&mut self, id: BatchId, time: WallTime) -> Verdict {
        let batch = &self.all[&id];
        if batch.failed > 0 {
            self.end(id, BatchState::Failed, time)
        } else if batch.is_closed && batch.balances.is_empty() {
            self.end(id, BatchState::Succeeded, time)
        } else {
            Verdict::default()
        }
    }

    fn end(&mut self, id: BatchId, state: BatchState, time: WallTime) -> Verdict {
        let Some(batch) = self.all.get_mut(&id).filter(|it| !it.state.has_ended()) else {
            return Verdict::default();
        };
        batch.state = state;
        batch.ended_at = Some(time);
        batch.balances.clear();
        let (on_success, on_failure) = std::mem::take(&mut batch.callbacks);
        let count = self.counts.get_mut(&batch.owner).expect("it was counted");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&batch.owner);
        }
        self.open.remove(&id);
        self.ended.push_back(id);
        if self.ended.len() > ENDED_BATCHES_MAX {
            self.forget_first();
        }
        match state {
            BatchState::Succeeded => Verdict { sent: on_success, dropped: on_failure },
            _ => Verdict { sent: on_failure, dropped: on_success },
        }
    }

    fn forget_first(&mut self) {
        if let Some(id) = self.ended.pop_front() {
            self.all.remove(&id);
        }
    }

    /// When [`Batches::forget`] has something to do.
    pub(crate) fn next_expiry(&self) -> Option<WallTime> {
        Some(self.all.get(self.ended.front()?)?.ended_at?.plus(ENDED_BATCH_KEPT))
    }

    /// Forgets the batches that have ended long enough before `time`.
    pub(crate) fn forget(&mut self, time: WallTime) {
        while self.next_expiry().is_some_and(|at| at <= time) {
            self.forget_first();
        }
    }

    /// Follows a step of the time.
    pub(crate) fn move_times(&mut self, change: impl Fn(&mut WallTime)) {
        for batch in self.all.values_mut() {
            change(&mut batch.opened_at);
            batch.ended_at.iter_mut().for_each(&change);
        }
    }
}

fn signed(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: BatchId = BatchId([1; 16]);
    const NOW: WallTime = WallTime(5);

    fn closed_with(count: u64) -> Batches {
        let mut batches = Batches::default();
        batches.begin((ID, None), (None, None), NOW);
        batches.close(ID, Some(count), NOW);
        batches
    }

    fn succeed(batches: &mut Batches, generation: u32, added: u64) -> BatchState {
        batches.count(ID, generation, Counts { added, succeeded: 1, failed: 0 }, NOW);
        batches.info(ID).unwrap().state
    }

    #[test]
    fn a_child_that_is_reported_before_its_parent_does_not_end_the_batch() {
        let mut batches = closed_with(2);
        assert_eq!(succeed(&mut batches, 0, 0), BatchState::Running);
        assert_eq!(succeed(&mut batches, 1, 0), BatchState::Running);
        assert_eq!(succeed(&mut batches, 0, 2), BatchState::Running);
        assert_eq!(succeed(&mut batches, 1, 0), BatchState::Succeeded);
        assert_eq!(batches.info(ID).unwrap().total, Some(4));
    }

    #[test]
    fn an_empty_batch_succeeds_when_it_is_closed_and_cannot_fail_afterwards() {
        let mut batches = closed_with(0);
        batches.close(ID, None, NOW);
        assert_eq!(batches.info(ID).unwrap().state, BatchState::Succeeded);
        assert_eq!(batches.share(None).used, 0);
    }
}
