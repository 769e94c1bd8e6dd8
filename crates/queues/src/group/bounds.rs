//! What a group may take: a number of leases and blocked keys, and memory for its entries.
//!
//! A bound keeps a group from beginning new messages, and from nothing else. What it has begun it
//! retries, settles and gives up as always. A lease has paid for the retry that it can become.

use swarmmq_admin::group::GroupLimit;
use swarmmq_codec::record;
use swarmmq_protocol::limits::GROUP_ACTIVE_MAX;

use super::{Group, Messages};
use crate::usage::{GROUP_ENTRY_MEMORY_BYTES, SETTLED_RUN_MEMORY_BYTES, Usages};

/// A group passes expired messages with one such part of the memory that it can still get. They may
/// wait to become dead letters, which need the rest.
const WITHHELD_PARTS: usize = 16;

record! {
    /// The bounds of one checkout or pull. Its entry carries them, because `apply` can read neither
    /// the catalog nor the reports of nodes.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Bounds {
        /// The setting `consumer.max_active`: most leases of the group, and most blocked keys.
        pub active_max: u32,
        /// Most memory for the entries of the group, in bytes.
        pub group_bytes_max: u64,
        /// The same for all groups of its owner in this shard.
        pub owner_bytes_max: u64,
        /// The same for all groups in this shard.
        pub shard_bytes_max: u64,
    }
}

impl Default for Bounds {
    /// Those of a node with any amount of memory.
    fn default() -> Self {
        let [group_bytes_max, owner_bytes_max, shard_bytes_max] = [u64::MAX; 3];
        Self { active_max: GROUP_ACTIVE_MAX, group_bytes_max, owner_bytes_max, shard_bytes_max }
    }
}

/// What [`Bounds`] amount to for a group as it is now.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// See [`Bounds::active_max`].
    pub(super) active_max: u32,
    /// With so many entries it begins no message, and blocks no key.
    entries_max: usize,
    /// Expired messages that it may still pass. At least one.
    pub(super) passes_max: usize,
}

impl Group {
    fn entry_count(&self) -> usize {
        self.leases.len() + self.retries.len() + self.blocked.len()
    }

    /// Memory of all that it remembers of single messages and keys, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        GROUP_ENTRY_MEMORY_BYTES * self.entry_count() as u64
            + SETTLED_RUN_MEMORY_BYTES * self.settled.range_count() as u64
    }

    /// Adds to `usages` by how much that has changed since the last call.
    pub(crate) fn count(&mut self, usages: &mut Usages) {
        let bytes = self.memory_bytes();
        usages.change(self.owner, std::mem::replace(&mut self.counted_bytes.0, bytes), bytes);
    }

    /// Its limits beside the `usages` of all groups in the shard.
    pub(crate) fn limits(&self, bounds: Bounds, usages: &Usages) -> Limits {
        let [of_owner, of_all] = [Some(self.owner), None].map(|it| usages.of(it).memory_bytes);
        let free_bytes = (bounds.group_bytes_max.saturating_sub(self.memory_bytes()))
            .min(bounds.owner_bytes_max.saturating_sub(of_owner))
            .min(bounds.shard_bytes_max.saturating_sub(of_all));
        let free = usize::try_from(free_bytes / GROUP_ENTRY_MEMORY_BYTES).unwrap_or(usize::MAX);
        let passes_left =
            (free / WITHHELD_PARTS).max(1).saturating_sub(self.schedule.withheld.len());
        let free = match free {
            _ if passes_left == 0 => 0,
            // Consuming frees memory, so it never ends for lack of it.
            0 => usize::from(self.has_nothing_in_work()),
            free => free,
        };
        let entries_max = self.entry_count().saturating_add(free);
        Limits { active_max: bounds.active_max, entries_max, passes_max: passes_left.max(1) }
    }

    /// Number of messages that it may still lease.
    pub(super) fn leases_left(&self, limits: Limits) -> usize {
        (limits.active_max as usize).saturating_sub(self.leases.len())
    }

    /// Number of entries that it may still add.
    pub(super) fn entries_left(&self, limits: Limits) -> usize {
        limits.entries_max.saturating_sub(self.entry_count())
    }

    pub(super) fn may_block(&self, limits: Limits) -> bool {
        self.blocked.len() < limits.active_max as usize && self.entries_left(limits) > 0
    }

    /// The limit that keeps it from a message which it has never had.
    pub(crate) fn limit_reached(
        &self,
        messages: Messages<'_>,
        limits: Limits,
    ) -> Option<GroupLimit> {
        let has_more = || self.has_unseen(messages) || !self.blocked.is_empty();
        match () {
            () if self.leases_left(limits) == 0 => has_more().then_some(GroupLimit::Leases),
            () if self.entries_left(limits) == 0 => has_more().then_some(GroupLimit::Memory),
            () if self.may_block(limits) => None,
            () => self.is_stuck(messages).then_some(GroupLimit::BlockedKeys),
        }
    }
}
