//! Finds the addresses at which messages wait for a consumer that has not subscribed to them.

use swarmmq_admin::job::WaitingQuery;
use swarmmq_protocol::{id::Address, time::WallTime};

use super::Shard;

/// Addresses in one response.
const ADDRESSES_MAX: usize = 64;

impl Shard {
    /// Whether `query` would find `address` at `time`.
    pub fn has_waiting(&self, query: &WaitingQuery, address: &Address, time: WallTime) -> bool {
        let WaitingQuery { wildcard, group: name, consumer, .. } = query;
        if !wildcard.matches(address) || self.delivery.has_member(address, name, *consumer) {
            return false;
        }
        let state = self.data();
        let queue = state.queues.get(address);
        queue.and_then(|it| Some((it, it.groups.get(name)?))).is_some_and(|(queue, group)| {
            !group.controls.controls.is_paused(time)
                && group.ready(queue.indexed(), time, state.next_limits(group)).next().is_some()
        })
    }

    /// Answers `query`. Cost: O(addresses with messages below its wildcard).
    pub fn waiting(&self, query: &WaitingQuery, time: WallTime) -> Vec<Address> {
        let Some(prefix) = query.wildcard.wildcard_prefix() else { return Vec::new() };
        let all = || self.data().queues.active_with(prefix).map(|queue| &queue.address);
        let is_passed = |address: &&Address| Some(*address) <= query.after.as_ref();
        let in_turn = all().skip_while(is_passed).chain(all().take_while(is_passed));
        in_turn
            .filter(|it| self.has_waiting(query, it, time))
            .take(ADDRESSES_MAX)
            .cloned()
            .collect()
    }
}
