//! What queues and their groups take of a node's memory.

use swarmmq_protocol::{id::GroupName, order::Order};

use super::{Queue, set::Queues};
use crate::{
    group::Group,
    index::{Chunk, Packed},
    usage::{GROUP_ENTRY_MEMORY_BYTES, LISTED_BYTES_MAX, MESSAGE_MEMORY_BYTES, Usage, Usages},
};

impl Queue {
    /// Delayed messages that every group will list. Nothing can refuse them when they are due.
    pub fn listed_later(&self) -> u64 {
        if self.order == Order::Total { 0 } else { self.delayed.marked_count() as u64 }
    }

    /// Memory of each group's entries, in bytes. That of a message includes its entries in the
    /// first group, unless packing has saved them.
    pub fn group_memory(&self) -> impl Iterator<Item = (&GroupName, u64)> {
        let bytes = |group: &Group| GROUP_ENTRY_MEMORY_BYTES * group.entry_count() as u64;
        let first = self.groups.first_key_value().filter(|_| self.messages.packed_count() > 0);
        let first = first.map(|(name, group)| {
            let in_full = self.messages.len() as u64 - self.messages.packed_plain_count();
            (name, bytes(group).saturating_sub(in_full * MESSAGE_MEMORY_BYTES))
        });
        let (further, later) = (self.groups.iter().skip(1), LISTED_BYTES_MAX * self.listed_later());
        further.map(move |(name, group)| (name, bytes(group) + later)).chain(first)
    }
}

impl Usages {
    /// Counts the messages of `queues`. Cost: O(chunks + open messages).
    pub fn count(queues: &Queues) -> Self {
        let mut usages = Self::default();
        for chunk in queues.active().flat_map(Queue::chunks) {
            match chunk {
                Chunk::Open(all) => {
                    all.iter().for_each(|(_, it)| usages.add(it.owner, Usage::of(it)))
                }
                Chunk::Packed(packed) => {
                    packed.usages().for_each(|(owner, usage)| usages.add(owner, usage));
                    usages.save(packed.savings());
                }
            }
        }
        usages
    }

    /// Counts what `queue` has packed and unpacked. Messages are added before, and removed after.
    #[inline]
    pub fn follow_packing(&mut self, queue: &mut Queue) {
        for index in [&mut queue.messages, &mut queue.delayed] {
            if let Some(savings) = index.take_savings() {
                self.save(savings);
            }
        }
    }

    /// Counts the messages of `chunk` as if they were not packed.
    pub(crate) fn unpack(&mut self, chunk: &Packed) {
        self.save(chunk.savings().map(|(owner, bytes)| (owner, -bytes)));
    }
}
