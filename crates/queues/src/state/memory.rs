//! What a shard's state takes, and what its leader does not propose while memory is short.

use std::time::Duration;

use swarmmq_protocol::{error::Code, id::Offset};

use super::State;
use crate::{
    event::Event,
    group::Group,
    lease::{Cause, ReceiptUse},
    owner::Owner,
    queue::Queue,
    usage::{DEDUP_KEY_MEMORY_BYTES, Overdrawn, Usage},
};

impl State {
    /// What the messages and deduplication keys of one owner take here. `None`: those of all.
    pub fn usage(&self, owner: Option<Owner>) -> Usage {
        let mut usage = self.usages.of(owner);
        usage.memory_bytes += self.dedup_keys.count(owner) * DEDUP_KEY_MEMORY_BYTES;
        usage
    }
}

impl Overdrawn {
    pub(crate) fn refuses(&self, queue: &Queue, offset: Offset) -> bool {
        let owner = queue.messages.get(offset.0).map(|message| message.owner);
        self.0.contains(&None) || self.0.contains(&owner)
    }

    /// Whether `group` holds or retries so much of a packed backlog that it gets no more of it.
    pub fn holds_back(&self, queue: &Queue, group: &Group) -> bool {
        queue.messages.packed_count() > 0
            && group.leases.len() + group.retries.len() >= IN_WORK_MIN
            && queue.messages.first().is_some_and(|(first, _)| self.refuses(queue, Offset(first)))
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

/// Messages that a group can hold or retry in a queue, however short memory is.
pub(crate) const IN_WORK_MIN: usize = 4096;

/// Pause of a message that cannot become a dead letter for lack of memory.
pub(crate) const POSTPONEMENT: Duration = Duration::from_secs(60);
