//! Updates deliveries when dead letters are redriven or purged: their leases end, and groups
//! receive redriven messages.

use swarmmq_protocol::id::{Address, Offset};

use super::{Delivery, Expired, run::Run};
use crate::shard::{dead_letters::Leaving, event::Order, state::State};

impl Delivery {
    /// Whether a consumer of `address` holds the message at `offset`, or may hold it from the
    /// previous term.
    pub(in crate::shard) fn may_be_held(&self, address: &Address, offset: u64) -> bool {
        let is_held = |run: &Run| {
            run.leases.contains_key(&offset)
                || run.doubtful.contains(&offset)
                || run.leaving.contains(&offset)
        };
        self.runs.iter().any(|((of, _), run)| of == address && is_held(run))
    }

    /// Handles dead letters that were removed from their queue; `state` already reflects that.
    /// Returns the leases that ended, for consumers that received a message between proposal and
    /// commit.
    pub(in crate::shard) fn dead_letters_left(
        &mut self,
        state: &State,
        left: &[Leaving],
    ) -> Vec<Expired> {
        let mut expired = Vec::new();
        for Leaving { queue, offset, key, again } in left {
            if state.queues.get(queue).is_some_and(|queue| queue.messages.contains_key(offset)) {
                continue;
            }
            for (_, run) in self.runs.iter_mut().filter(|((of, _), _)| of == queue) {
                if let Some(lease) = run.leases.get(offset) {
                    let (subscriber, attempt) = (lease.subscriber, lease.attempt);
                    expired.push(Expired { subscriber, offset: Offset(*offset), attempt });
                }
                run.forget(*offset, *key);
            }
            let Some((address, group, stored)) = again else { continue };
            let queue = &state.queues[address];
            let floor = queue.groups[group].floor;
            let run = self.runs.get_mut(&(address.clone(), group.clone()));
            // The search for first deliveries finds it from there on.
            let Some(run) = run.filter(|run| *stored < run.next.max(floor)) else { continue };
            let key = queue.messages[stored].key.filter(|_| queue.order == Order::Key);
            if key.is_none_or(|key| run.lock_key(key, *stored)) {
                run.ready.insert(*stored);
            }
        }
        expired
    }
}
