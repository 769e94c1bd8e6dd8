//! What queues and their groups take of a node's memory.

use swarmmq_protocol::id::GroupName;

use super::{Queue, set::Queues};
use crate::{
    group::{bounds::Bounds, line::Rule},
    usage::{
        DEAD_LETTER_MEMORY_BYTES, GROUP_ENTRY_MEMORY_BYTES, MESSAGE_MEMORY_BYTES,
        SETTLED_RUN_MEMORY_BYTES, Usages,
    },
};

impl Usages {
    /// Counts the messages of `queues`. Cost: O(chunks + open messages).
    pub fn count(queues: &Queues) -> Self {
        let mut usages = Self::default();
        queues.active().flat_map(Queue::chunks).for_each(|chunk| usages.add_chunk(chunk));
        usages
    }

    /// Counts what `queue` has packed and unpacked. Messages are added before, and removed after.
    #[inline]
    pub fn follow_packing(&mut self, queue: &mut Queue) {
        self.follow(&mut queue.messages);
        self.follow(&mut queue.delayed);
    }
}

impl Queue {
    /// Most bytes by which a redrive of `count` dead letters can exceed the memory that they free.
    /// All groups but one note each as settled, and those in a row as one run.
    pub fn redrive_bytes(&self, count: u64) -> u64 {
        let freed = DEAD_LETTER_MEMORY_BYTES - MESSAGE_MEMORY_BYTES - GROUP_ENTRY_MEMORY_BYTES;
        let runs = if count == 0 { 0 } else { self.groups.len() as u64 + count };
        (runs * SETTLED_RUN_MEMORY_BYTES).saturating_sub(count * freed)
    }

    /// Adds to `usages` by how much the entries of its groups have changed since the last call.
    pub(crate) fn count_groups(&mut self, usages: &mut Usages) {
        self.groups.values_mut().for_each(|group| group.count(usages));
    }

    /// How a checkout selects the messages of a group, beside the `usages` of all groups. `None`:
    /// it does not exist.
    pub(crate) fn rule_of(
        &self,
        name: &GroupName,
        bounds: Bounds,
        usages: &Usages,
    ) -> Option<Rule> {
        let limits = self.groups.get(name)?.limits(bounds, usages);
        Some(Rule {
            batches_keys: false,
            runs: crate::group::runs::Runs::NONE,
            max_age: self.settings.max_age,
            limits,
        })
    }
}
