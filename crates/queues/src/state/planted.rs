//! Planted bugs that change the replicated state. They do nothing outside the simulator.

use swarmmq_admin::group::Controls;
use swarmmq_protocol::{
    id::{Address, GroupName},
    order::Order,
};

use super::State;
use crate::{bug::Bug, group::line::Rotation};

impl State {
    /// Precedes a pull, and changes nothing without a planted bug.
    pub(crate) fn plant_at_pull(&mut self) {
        if self.bugs.has(Bug::StarveLowPriorities) {
            self.change_turns(|rotation| rotation.served = 0);
        }
        if self.bugs.has(Bug::SkipTurnsOfKeys) {
            self.change_turns(Rotation::forget_all);
        }
    }

    fn change_turns(&mut self, change: fn(&mut Rotation)) {
        for queue in self.queues.values_mut() {
            queue.groups.values_mut().for_each(|group| change(&mut group.rotation));
            queue.reindex();
        }
    }

    /// Applies the first entry of a term, which changes nothing without a planted bug.
    pub fn plant_at_election(&mut self) {
        if self.bugs.has(Bug::ForgetTurnsAtElection) {
            self.change_turns(Rotation::forget_all);
        }
        let [forgets_pauses, forgets_failures, adds_failure] = [
            Bug::ForgetPausesAtElection,
            Bug::ForgetFailuresAtElection,
            Bug::CountElectionAsFailure,
        ]
        .map(|bug| self.bugs.has(bug));
        if !(forgets_pauses || forgets_failures || adds_failure) {
            return;
        }
        for queue in self.queues.values_mut() {
            for retry in queue.groups.values_mut().flat_map(|group| group.retries.values_mut()) {
                retry.pause.take_if(|_| forgets_pauses);
                retry.failures = if forgets_failures { 0 } else { retry.failures };
                retry.failures += u32::from(adds_failure);
            }
            queue.reindex();
        }
    }

    pub(super) fn plant_at_new_group(&mut self, address: &Address, name: &GroupName) {
        if self.bugs.has(Bug::OvertakeFailedKey)
            && let Some(queue) = self.queues.get_mut(address).filter(|it| it.order == Order::Total)
            && let Some(group) = queue.groups.get_mut(name)
        {
            group.controls.controls.key_limit = Controls::KEYS_IGNORED;
            group.change_key_rule((&queue.messages, queue.order));
        }
    }
}
