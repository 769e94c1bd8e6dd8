//! What a shard's state takes, and what its leader does not propose while memory is short.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::group::GroupLimit;
use swarmmq_protocol::{
    error::Code,
    id::{Address, Offset},
};

use super::State;
use crate::{
    event::Event,
    group::{
        Group,
        bounds::{Bounds, Limits},
    },
    lease::{Cause, ReceiptUse},
    owner::Owner,
    queue::Queue,
    usage::{Overdrawn, Usage},
};

/// The bounds that a leader gives its checkouts. Its node divides the free memory among the shards
/// anew each second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants {
    /// For the groups of root.
    pub of_root: Bounds,
    /// For those of each principal.
    pub of_principals: BTreeMap<Owner, Bounds>,
}

impl State {
    /// What the messages, deduplication keys and groups of one owner take here. `None`: of all.
    pub fn usage(&self, owner: Option<Owner>) -> Usage {
        let mut usage = self.usages.of(owner);
        usage += self.dedup_keys.usages.of(owner);
        usage += self.group_usages.of(owner);
        usage
    }

    /// The part of that memory which the entries of groups take, in bytes.
    pub fn group_bytes(&self, owner: Option<Owner>) -> u64 {
        self.group_usages.of(owner).memory_bytes
    }

    /// The bounds for the next checkout of `group`.
    pub fn bounds_of(&self, group: &Group) -> Bounds {
        self.grants.of_principals.get(&group.owner).copied().unwrap_or(self.grants.of_root)
    }

    /// What they amount to now.
    pub fn next_limits(&self, group: &Group) -> Limits {
        group.limits(self.bounds_of(group), &self.group_usages)
    }

    /// The bound that keeps `group` from beginning new messages of `queue`.
    pub fn limit_reached(&self, queue: &Queue, group: &Group) -> Option<GroupLimit> {
        group.limit_reached(queue.indexed(), self.next_limits(group))
    }

    /// Counts the entries of the groups of `address` anew. Cost: O(its groups).
    pub(crate) fn count_groups(&mut self, address: &Address) {
        if let Some(queue) = self.queues.get_mut(address) {
            queue.count_groups(&mut self.group_usages);
        }
    }
}

impl Overdrawn {
    pub(crate) fn refuses(&self, queue: &Queue, offset: Offset) -> bool {
        let owner = queue.messages.get(offset.0).map(|message| message.owner);
        self.0.contains(&None) || self.0.contains(&owner)
    }

    /// Whether `event` would make a dead letter that there is no memory for.
    pub fn forbids(&self, state: &State, event: &Event) -> bool {
        let Event::DeadLettered { address, offset, .. } = event else { return false };
        state.queues.get(address).is_some_and(|queue| self.refuses(queue, *offset))
    }

    /// Does both for the use of a receipt. `Err`: it is forbidden.
    pub fn check_receipt(&self, state: &State, event: &mut Event) -> Result<(), Code> {
        let Event::ReceiptUsed { address, group, lease, usage } = event else { return Ok(()) };
        let Ok(Some(mut settlement)) = state.settlement_of((address, group), lease, usage) else {
            return Ok(());
        };
        if self.forbids(state, &settlement) {
            return Err(Code::MemoryFull);
        }
        self.postpone(state, &mut settlement);
        if let (Event::Returned { items, .. }, ReceiptUse::Return(cause, _)) = (settlement, usage) {
            *cause = items[0].cause;
        }
        Ok(())
    }

    /// Turns the last failures of such messages in `event` into pauses that count no failure.
    pub fn postpone(&self, state: &State, event: &mut Event) {
        if !self.0.is_empty()
            && let Event::Returned { address, group, items } = event
            && let Some(queue) = state.queues.get(address)
            && let Some(group) = queue.groups.get(group)
        {
            for item in items {
                if queue.is_last_failure(group, item) && self.refuses(queue, item.offset) {
                    item.cause = match item.cause {
                        Cause::Overdue { .. } => {
                            Cause::Overdue { postponement: Some(POSTPONEMENT) }
                        }
                        _ => Cause::Deferred { delay: POSTPONEMENT },
                    };
                }
            }
        }
    }
}

/// Pause of a message that cannot become a dead letter for lack of memory.
pub(crate) const POSTPONEMENT: Duration = Duration::from_secs(60);
