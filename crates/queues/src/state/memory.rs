//! What a shard's state takes, and what its leader does not propose while memory is short.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::group::GroupLimit;
use swarmmq_protocol::{
    error::Code,
    id::{Address, Offset},
};

use super::State;
use crate::{
    clock::Horizon,
    event::Event,
    group::{
        Group,
        bounds::{Bounds, Limits},
    },
    lease::{Cause, ReceiptUse},
    owner::Owner,
    queue::{Queue, expiry::BATCH_MAX},
    usage::{DEAD_LETTER_MEMORY_BYTES, Usage},
};

/// The bounds that a leader gives its checkouts. Its node divides the free memory among the shards
/// anew each second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants {
    /// For the groups of each principal, and for those of root under the default owner.
    pub by_owner: BTreeMap<Owner, Bounds>,
    /// For those of a principal that was added or removed since.
    pub of_others: Bounds,
}

impl State {
    /// What the messages, deduplication keys, groups and records of one owner take here. `None`: of
    /// all.
    pub fn usage(&self, owner: Option<Owner>) -> Usage {
        let mut usage = self.usages.of(owner);
        usage += self.dedup_keys.usages.of(owner);
        usage += self.group_usages.of(owner);
        usage += self.jobs.usage(owner);
        usage
    }

    /// The part of that memory which the entries of groups take, in bytes.
    pub fn group_bytes(&self, owner: Option<Owner>) -> u64 {
        self.group_usages.of(owner).memory_bytes
    }

    /// The bounds for the next checkout of `group`.
    pub fn bounds_of(&self, group: &Group) -> Bounds {
        self.grants.by_owner.get(&group.owner).copied().unwrap_or(self.grants.of_others)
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

/// Memory that new dead letters may still take in a shard, by the owner of their messages. `None`:
/// all together. The leader takes it when it proposes one, and its node grants it anew each second.
/// What is not listed has no limit.
#[derive(Clone, Debug, Default)]
pub struct DeadLetterGrants(pub BTreeMap<Option<Owner>, u64>);

impl DeadLetterGrants {
    /// Takes the memory for `count` letters of the message at `offset`, if any is left.
    fn take(&mut self, queue: &Queue, offset: Offset, count: usize) -> bool {
        let owner = queue.stored(offset.0).map(|message| message.owner);
        let is_granted = [None, owner].iter().all(|of| self.0.get(of) != Some(&0));
        for of in [None].into_iter().chain(owner.map(Some)).filter(|_| is_granted) {
            let bytes = count as u64 * DEAD_LETTER_MEMORY_BYTES;
            self.0.entry(of).and_modify(|left| *left = left.saturating_sub(bytes));
        }
        is_granted
    }

    /// The messages that one entry can let expire. Each can become a dead letter of every
    /// group.
    pub fn expired(&mut self, queue: &Queue, horizon: Horizon) -> Vec<Offset> {
        if !queue.dead_letters_expired() {
            return queue.expired(horizon);
        }
        // A leader looks again and again while it waits for memory.
        if !queue.messages.first().is_some_and(|(first, _)| self.take(queue, Offset(first), 0)) {
            return Vec::new();
        }
        let letters = queue.groups.len().max(1);
        let some = queue.expired(horizon).into_iter().take(BATCH_MAX / letters);
        some.filter(|offset| self.take(queue, *offset, letters)).collect()
    }

    /// Whether `event` would make a dead letter that there is no memory for.
    pub fn forbids(&mut self, state: &State, event: &Event) -> bool {
        let Event::DeadLettered { address, offset, .. } = event else { return false };
        state.queues.get(address).is_some_and(|queue| !self.take(queue, *offset, 1))
    }

    /// Whether `event` would activate messages as dead letters that there is no memory for.
    pub fn forbids_activation(&mut self, state: &State, event: &Event) -> bool {
        let Event::Activated(all) = event else { return false };
        let Some(queue) = state.queues.get(&all.address) else { return false };
        let letters = all.messages.iter().filter(|it| it.given_up.is_some());
        let mut new = letters.filter(|it| queue.delayed.contains(it.accepted_as.0));
        !new.all(|letter| self.take(queue, letter.accepted_as, 1))
    }

    /// Does both for the use of a receipt. `Err`: it is forbidden.
    pub fn check_receipt(&mut self, state: &State, event: &mut Event) -> Result<(), Code> {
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
    pub fn postpone(&mut self, state: &State, event: &mut Event) {
        if let Event::Returned { address, group, items } = event
            && let Some(queue) = state.queues.get(address)
            && let Some(group) = queue.groups.get(group)
        {
            for item in items {
                if queue.is_last_failure(group, item, state.bugs)
                    && !self.take(queue, item.offset, 1)
                {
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
