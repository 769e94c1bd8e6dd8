//! What each principal keeps in a shard, and what that costs in memory.
//!
//! The costs are those of the peak, not of the steady state: while a snapshot is written, received
//! or read at a restart, an item exists as encoded bytes and in a list beside its place in a map.

use std::{
    collections::BTreeMap,
    ops::{AddAssign, SubAssign},
};

use swarmmq_codec::record;

use crate::{message::Message, owner::Owner, payload::Live};

/// Memory for one stored message or deduplication key, in bytes. Packing saves most of it.
pub const MESSAGE_MEMORY_BYTES: u64 = 512;
/// Memory for one dead letter with the longest reason, in bytes.
pub(crate) const DEAD_LETTER_MEMORY_BYTES: u64 = 4 * MESSAGE_MEMORY_BYTES;

/// Memory for a group in one shard, with its first entry, in bytes.
pub const GROUP_MEMORY_BYTES: u64 = 1024;
/// Memory for an entry of a group, in bytes: a lease, the retry that it can become, or a blocked
/// key.
pub const GROUP_ENTRY_MEMORY_BYTES: u64 = 512;
/// Memory for a run of messages that a group has settled out of order, in bytes.
pub(crate) const SETTLED_RUN_MEMORY_BYTES: u64 = 48;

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
    /// What messages that are no dead letters take while they are not packed.
    pub fn of_published(Live { messages, bytes }: Live) -> Self {
        Self { memory_bytes: messages * MESSAGE_MEMORY_BYTES, stored_bytes: bytes }
    }

    /// What one message takes while it is not packed.
    pub fn of(message: &Message) -> Self {
        let memory_bytes =
            if message.dead.is_some() { DEAD_LETTER_MEMORY_BYTES } else { MESSAGE_MEMORY_BYTES };
        let of_job = message.job.as_ref().map_or(0, |job| job.extra_bytes());
        Self { memory_bytes: memory_bytes + of_job, stored_bytes: message.length.into() }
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
    pub(crate) fn save(&mut self, savings: impl IntoIterator<Item = (Owner, i64)>) {
        for (owner, bytes) in savings {
            let usage = Usage { memory_bytes: bytes.unsigned_abs(), stored_bytes: 0 };
            if bytes < 0 { self.add(owner, usage) } else { self.remove(owner, usage) }
        }
    }

    /// Counts that something of `owner` takes `after` bytes of memory in place of `before`.
    #[inline]
    pub fn change(&mut self, owner: Owner, before: u64, after: u64) {
        if before != after {
            self.save([(owner, before as i64 - after as i64)]);
        }
    }

    /// Usage of one owner. `None`: of all.
    pub fn of(&self, owner: Option<Owner>) -> Usage {
        owner.map_or(self.total, |owner| self.owners.get(&owner).copied().unwrap_or_default())
    }

    /// Counts `usage` for its owner.
    pub fn add(&mut self, owner: Owner, usage: Usage) {
        self.total += usage;
        *self.owners.entry(owner).or_default() += usage;
    }

    /// Takes back what [`Usages::add`] has counted.
    pub fn remove(&mut self, owner: Owner, usage: Usage) {
        let own = self.owners.get_mut(&owner).expect("it was added");
        self.total -= usage;
        *own -= usage;
        if *own == Usage::default() {
            self.owners.remove(&owner);
        }
    }
}
