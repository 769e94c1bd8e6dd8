//! What each principal keeps in a shard, and what that costs in memory.
//!
//! The costs are those of the peak, not of the steady state: while a snapshot is written, received
//! or read at a restart, an item exists as encoded bytes and in a list beside its place in a map.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{AddAssign, SubAssign},
};

use swarmmq_codec::record;
use swarmmq_protocol::order::Order;

use crate::{message::Message, owner::Owner, payload::Live};

/// Memory for one stored message, in bytes. Packing saves most of it.
pub const MESSAGE_MEMORY_BYTES: u64 = 512;
/// Memory for one dead letter with the longest reason, in bytes.
const DEAD_LETTER_MEMORY_BYTES: u64 = 4 * MESSAGE_MEMORY_BYTES;
/// Memory for one deduplication key, in bytes.
pub const DEDUP_KEY_MEMORY_BYTES: u64 = 256;

/// Memory for a group in one shard, without its entries, in bytes.
pub const GROUP_MEMORY_BYTES: u64 = 1024;
/// Memory for what a group remembers of one message, in bytes.
pub(crate) const GROUP_ENTRY_MEMORY_BYTES: u64 = 128;
/// Most memory for a message that a group lists: one entry under its key, and one in a line.
pub const LISTED_BYTES_MAX: u64 = 2 * GROUP_ENTRY_MEMORY_BYTES;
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
    pub(crate) fn save(&mut self, savings: impl IntoIterator<Item = (Owner, i64)>) {
        for (owner, bytes) in savings {
            let usage = Usage { memory_bytes: bytes.unsigned_abs(), stored_bytes: 0 };
            if bytes < 0 { self.add(owner, usage) } else { self.remove(owner, usage) }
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

/// Most memory that a message with a key or a priority takes in all `groups` but the first.
pub fn listing_bytes(order: Order, groups: usize) -> u64 {
    if order == Order::Total { 0 } else { LISTED_BYTES_MAX * groups.saturating_sub(1) as u64 }
}

/// Principals whose messages must not become dead letters, because a replica has no memory for
/// that. `None` among them: all. It decides only what the leader proposes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overdrawn(pub BTreeSet<Option<Owner>>);
