//! Follows the ends of jobs, however they come about: by a settlement, a dead letter or a deletion.
//!
//! An end writes the record of its group, counts for its batch, lets its successor go, and frees
//! its steps. A command for a whole queue or group writes no records: there could be millions.

use std::ops::Range;

use swarmmq_admin::{history::DeletionCause, job::JobState};
use swarmmq_protocol::id::{Address, GroupName, Offset};

use super::State;
use crate::{
    fact::{Deletion, Fact},
    job_event::JobFact,
    message::Message,
};

impl State {
    /// The messages among `offsets` that a group wants, with its failures at them, if their ends
    /// can matter here. The caller settles them, and then calls [`State::follow_end`].
    #[inline]
    pub(in crate::state) fn ending_jobs(
        &self,
        (address, name): (&Address, &GroupName),
        offsets: Range<u64>,
    ) -> Vec<(Message, u32)> {
        let Some(queue) = self.queues.get(address).filter(|_| self.has_jobs) else {
            return Vec::new();
        };
        let follows_all = self.jobs.follows_plain_messages();
        let group = queue.groups.get(name).filter(|_| follows_all || queue.messages.has_jobs());
        let Some(group) = group else { return Vec::new() };
        let wanted = queue.messages.within(offsets).filter(|(at, _)| group.wants(*at));
        let followed = wanted.filter(|(_, it)| follows_all || it.job.is_some());
        followed.map(|(at, it)| (it.into_owned(), group.failures(at))).collect()
    }

    /// A group has settled `job`, or with [`JobState::Dead`] has given it up.
    pub(in crate::state) fn follow_end(
        &mut self,
        (address, group): (&Address, &GroupName),
        (job, failures): (&Message, u32),
        state: JobState,
        facts: &mut Vec<Fact>,
    ) {
        if address.is_dead_letter() {
            return self.drop_unneeded(&address.base(), job.accepted_as);
        }
        self.write_record(address, job, (Some(group), state, failures));
        self.follow_change(address, job.accepted_as, state == JobState::Succeeded, facts);
    }

    /// Follows the deletions and redrives among the `facts` of one event, from the one at `first`
    /// on. Then reports what the event has counted for batches.
    pub(in crate::state) fn follow_facts(&mut self, first: usize, facts: &mut Vec<Fact>) {
        let mut new = Vec::new();
        for fact in &facts[first..] {
            match fact {
                Fact::Deleted(deletion) => self.follow_deletion(deletion, &mut new),
                Fact::Redriven { address, letters } => {
                    for letter in letters {
                        self.drop_unneeded(&address.base(), letter.accepted_as);
                    }
                }
                _ => {}
            }
        }
        facts.append(&mut new);
        if !self.jobs.counted.is_empty() {
            self.report_counts(facts);
        }
    }

    fn follow_deletion(&mut self, deletion: &Deletion, facts: &mut Vec<Fact>) {
        use DeletionCause::*;
        let (queue, address) = (&deletion.queue, deletion.queue.address.base());
        let state = match deletion.cause {
            Cancellation | Replacement => Some(JobState::Cancelled),
            Expiry | DeadLetterExpiry => (queue.address == address).then_some(JobState::Expired),
            Loss | DeadLetterPurge => None,
            Eviction | MinimumAge => return,
            // The first worker of a large batch must not cost a walk over its jobs.
            FirstGroup if deletion.skipped.is_empty() => return,
            // What the other groups have settled has succeeded.
            GroupRemoval => return self.follow_command(&address, true, facts),
            Purge | AddressRemoval | Seek | FirstGroup => {
                return self.follow_command(&address, false, facts);
            }
        };
        let follows_all = self.jobs.follows_plain_messages();
        for (_, job) in queue.all().filter(|(_, it)| follows_all || it.job.is_some()) {
            if let Some(state) = state {
                self.write_last_records(&address, &job, state);
            }
            self.follow_change(&address, job.accepted_as, false, facts);
        }
    }

    /// Acts on the end of a job for at least one group.
    fn follow_change(
        &mut self,
        address: &Address,
        accepted_as: Offset,
        is_success: bool,
        facts: &mut Vec<Fact>,
    ) {
        let is_awaited = self.is_awaited(address, accepted_as);
        if !is_success || !is_awaited {
            self.count_members(address, accepted_as.0..accepted_as.0 + 1, is_success);
        }
        if !is_awaited {
            self.release_successor(address, accepted_as, facts);
        }
        self.drop_unneeded(address, accepted_as);
        facts.push(Fact::Job(JobFact::Record(accepted_as)));
    }

    /// Any jobs of `address` may have ended. Cost: O(those that a batch or a successor waits for,
    /// or that are begun); for the members of batches O(runs) if the queue is empty.
    fn follow_command(&mut self, address: &Address, is_success: bool, facts: &mut Vec<Fact>) {
        if self.queues.get(address).is_none_or(|queue| queue.count() == 0) {
            self.count_members(address, 0..u64::MAX, is_success);
        }
        let members = self.jobs.tables.members.get(address).into_iter().flat_map(|it| it.keys());
        let jobs = members.map(Offset).chain(self.jobs.predecessors(address));
        for accepted_as in Vec::from_iter(jobs.filter(|it| !self.is_awaited(address, *it))) {
            self.count_members(address, accepted_as.0..accepted_as.0 + 1, is_success);
            self.release_successor(address, accepted_as, facts);
        }
        let begun = self.jobs.begun.get(address).into_iter().flat_map(|it| it.values());
        for accepted_as in Vec::from_iter(begun.map(|stub| stub.accepted_as)) {
            self.drop_unneeded(address, accepted_as);
        }
    }

    /// Whether the message that was accepted at this offset is delayed, or waits for a group.
    pub(super) fn is_awaited(&self, address: &Address, accepted_as: Offset) -> bool {
        self.queues.get(address).is_some_and(|queue| queue.is_awaited(accepted_as))
    }

    /// Lets its batch and its predecessor know of a message that a restore has added.
    pub fn adopt_job(&mut self, address: &Address, job: &Message) {
        if address.is_dead_letter() {
            return;
        }
        self.jobs.track(address, job);
        if let Some(of) =
            job.tracking().follows.map(|it| it.of).filter(|it| !self.is_awaited(address, *it))
        {
            self.release_successor(address, of, &mut Vec::new());
        }
    }
}
