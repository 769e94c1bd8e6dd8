//! What each principal keeps in a shard, and what that costs in memory.
//!
//! The costs are those of the peak, not of the steady state: while a snapshot is written, received
//! or read at a restart, an item exists as encoded bytes and in a list beside its place in a map.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{AddAssign, SubAssign},
    time::Duration,
};

use swarmmq_codec::record;
use swarmmq_protocol::{
    error::Code,
    id::{GroupName, Offset},
    order::Order,
};

use super::{
    consumer_group::Group,
    event::{Cause, Event},
    index::{Chunk, Packed},
    message::Message,
    queue::Queue,
    receipts::ReceiptUse,
    set::Queues,
    state::State,
};
use crate::catalog::owner::Owner;

/// Memory for one stored message, in bytes. Packing saves most of it.
pub const MESSAGE_MEMORY_BYTES: u64 = 512;
/// Memory for one dead letter with the longest reason, in bytes.
const DEAD_LETTER_MEMORY_BYTES: u64 = 4 * MESSAGE_MEMORY_BYTES;
/// Memory for one deduplication key, in bytes.
pub const DEDUP_KEY_MEMORY_BYTES: u64 = 256;

/// Memory for a group in one shard, without its entries, in bytes.
pub(crate) const GROUP_MEMORY_BYTES: u64 = 1024;
/// Memory for what a group remembers of one message, in bytes.
pub(crate) const GROUP_ENTRY_MEMORY_BYTES: u64 = 128;
/// Most memory for a message that a group lists: one entry under its key, and one in a line.
pub(crate) const LISTED_BYTES_MAX: u64 = 2 * GROUP_ENTRY_MEMORY_BYTES;
/// Messages that a group can hold or retry in a queue, however short memory is.
const IN_WORK_MIN: usize = 4096;
/// Pause of a message that cannot become a dead letter for lack of memory.
const POSTPONEMENT: Duration = Duration::from_secs(60);

record! {
    /// What messages and deduplication keys take.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Usage {
        /// Memory of the index on one replica.
        pub memory_bytes: u64,
        /// Sealed bytes of the messages.
        pub stored_bytes: u64,
    }
}

impl Usage {
    pub(crate) fn of(message: &Message) -> Self {
        let memory_bytes =
            if message.dead.is_some() { DEAD_LETTER_MEMORY_BYTES } else { MESSAGE_MEMORY_BYTES };
        Self { memory_bytes, stored_bytes: message.length.into() }
    }
}

impl AddAssign for Usage {
    /// Saturates, because other nodes report some of the numbers.
    fn add_assign(&mut self, other: Self) {
        self.memory_bytes = self.memory_bytes.saturating_add(other.memory_bytes);
        self.stored_bytes = self.stored_bytes.saturating_add(other.stored_bytes);
    }
}

impl SubAssign for Usage {
    fn sub_assign(&mut self, other: Self) {
        self.memory_bytes -= other.memory_bytes;
        self.stored_bytes -= other.stored_bytes;
    }
}

/// Usage by owner, and its sum. Owners that use nothing are not listed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usages {
    total: Usage,
    owners: BTreeMap<Owner, Usage>,
}

impl Usages {
    /// Counts the messages of `queues`. Cost: O(chunks + open messages).
    pub(crate) fn count(queues: &Queues) -> Self {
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
    pub(crate) fn follow_packing(&mut self, queue: &mut Queue) {
        for index in [&mut queue.messages, &mut queue.delayed] {
            if let Some(savings) = index.take_savings() {
                self.save(savings);
            }
        }
    }

    /// Counts the messages of `chunk` as if they were not packed.
    pub(super) fn unpack(&mut self, chunk: &Packed) {
        self.save(chunk.savings().map(|(owner, bytes)| (owner, -bytes)));
    }

    fn save(&mut self, savings: impl IntoIterator<Item = (Owner, i64)>) {
        for (owner, bytes) in savings {
            let usage = Usage { memory_bytes: bytes.unsigned_abs(), stored_bytes: 0 };
            if bytes < 0 { self.add(owner, usage) } else { self.remove(owner, usage) }
        }
    }

    /// Usage of one owner. `None`: of all.
    pub(crate) fn of(&self, owner: Option<Owner>) -> Usage {
        owner.map_or(self.total, |owner| self.owners.get(&owner).copied().unwrap_or_default())
    }

    pub(crate) fn add(&mut self, owner: Owner, usage: Usage) {
        self.total += usage;
        *self.owners.entry(owner).or_default() += usage;
    }

    /// Takes back what [`Usages::add`] has counted.
    pub(crate) fn remove(&mut self, owner: Owner, usage: Usage) {
        let own = self.owners.get_mut(&owner).expect("it was added");
        self.total -= usage;
        *own -= usage;
        if *own == Usage::default() {
            self.owners.remove(&owner);
        }
    }
}

impl State {
    /// What the messages and deduplication keys of one owner take here. `None`: those of all.
    pub fn usage(&self, owner: Option<Owner>) -> Usage {
        let mut usage = self.usages.of(owner);
        usage.memory_bytes += self.dedup_keys.count(owner) * DEDUP_KEY_MEMORY_BYTES;
        usage
    }
}

/// Most memory that a message with a key or a priority takes in all `groups` but the first.
pub(crate) fn listing_bytes(order: Order, groups: usize) -> u64 {
    if order == Order::Total { 0 } else { LISTED_BYTES_MAX * groups.saturating_sub(1) as u64 }
}

impl Queue {
    /// Delayed messages that every group will list. Nothing can refuse them when they are due.
    pub(crate) fn listed_later(&self) -> u64 {
        if self.order == Order::Total { 0 } else { self.delayed.marked_count() as u64 }
    }

    /// Memory of each group's entries, in bytes. That of a message includes its entries in the
    /// first group, unless packing has saved them.
    pub(crate) fn group_memory(&self) -> impl Iterator<Item = (&GroupName, u64)> {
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

/// Principals whose messages must not become dead letters, because a replica has no memory for
/// that. `None` among them: all. It decides only what the leader proposes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Overdrawn(pub(crate) BTreeSet<Option<Owner>>);

impl Overdrawn {
    fn refuses(&self, queue: &Queue, offset: Offset) -> bool {
        let owner = queue.messages.get(offset.0).map(|message| message.owner);
        self.0.contains(&None) || self.0.contains(&owner)
    }

    /// Whether `group` holds or retries so much of a packed backlog that it gets no more of it.
    pub(crate) fn holds_back(&self, queue: &Queue, group: &Group) -> bool {
        queue.messages.packed_count() > 0
            && group.leases.len() + group.retries.len() >= IN_WORK_MIN
            && queue.messages.first().is_some_and(|(first, _)| self.refuses(queue, Offset(first)))
    }

    /// Whether `event` would make a dead letter that there is no memory for.
    pub(crate) fn forbids(&self, state: &State, event: &Event) -> bool {
        let Event::DeadLettered { address, offset, .. } = event else { return false };
        state.queues.get(address).is_some_and(|queue| self.refuses(queue, *offset))
    }

    /// Does both for the use of a receipt. `Err`: it is forbidden.
    pub(crate) fn check_receipt(&self, state: &State, event: &mut Event) -> Result<(), Code> {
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
    pub(crate) fn postpone(&self, state: &State, event: &mut Event) {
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
