//! The tiny limits of a run with verbs, and the check that the hostile principal gets no more than
//! its share of them (promises P4 and P10).
//!
//! What the applications need always fits beside that share, except for memory. Not here: the
//! verdict on their refusals (`checker/model.rs`).

use std::time::Duration;

use swarmmq_admin::{access::Quota, request::AdminRequest};
use swarmmq_engine::node::Input;
use swarmmq_queues::{
    owner::Owner,
    usage::{MESSAGE_MEMORY_BYTES, Usage},
};

use super::{
    Phase, Swarm,
    host::Arrival,
    verbs::{Director, HONEST, HOSTILE, principal},
};
use crate::plan::verbs::{MEMORY_BYTES, Mix, OWN_MEMORY_BYTES, Verb};

/// Most messages in one request of the hostile principal. Its share of the memory can be
/// exceeded by one request, and its quota by one message of each leader.
pub(super) const BATCH_MAX: u64 = 8;
/// More than one of its sealed messages takes, in bytes.
const SEALED_BYTES_MAX: u64 = 256;
/// Its quota for stored bytes.
const STORED_BYTES_MAX: u64 = 4000;
/// Leases and blocked keys of a group.
const ACTIVE_MAX: u64 = 4;

pub(super) fn hostile_quotas(mix: &Mix) -> Vec<(Quota, u64)> {
    Vec::from_iter(mix.has(Verb::StorageQuota).then_some((Quota::StoredBytes, STORED_BYTES_MAX)))
}

pub(super) fn setting(mix: &Mix) -> Option<AdminRequest> {
    let (name, value) = ("consumer.max_active".to_owned(), ACTIVE_MAX.to_string());
    mix.has(Verb::TinyGroups).then_some(AdminRequest::SettingSet { name, value })
}

impl Swarm {
    /// Tells a node that starts how little memory it has.
    pub(super) fn limit_memory(&mut self, host: usize) {
        let tiny = self.plan.mix.as_ref().filter(|mix| mix.has(Verb::TinyMemory));
        let beside_greed = self.greed.as_ref().map(|greed| greed.index_bytes(host));
        if let Some(budget_bytes) = tiny.map(|_| MEMORY_BYTES).or(beside_greed) {
            self.arrive(host, Arrival::Input(Input::Memory { budget_bytes }));
        }
    }

    /// Checks what the hostile principal has, and notes when the applications near their share.
    pub(super) fn check_shares(&mut self, director: &mut Director) {
        let [has_memory, has_quota] =
            [Verb::TinyMemory, Verb::StorageQuota].map(|verb| director.mix.has(verb));
        if has_memory {
            // Their groups belong to root. A share shrinks by half of what others take.
            let of_groups = self.largest_usage(Owner::default()).memory_bytes / 2;
            let own = self.largest_usage(Owner::named(&principal(HONEST))).memory_bytes;
            let left = OWN_MEMORY_BYTES.saturating_sub(own + of_groups);
            let seen = &mut director.observed.memory_left;
            if seen.last().is_none_or(|(_, before)| left < *before) {
                seen.push((Duration::from_nanos(self.at), left));
            }
        }
        let usage = self.largest_usage(Owner::named(&principal(HOSTILE)));
        let memory_max = MEMORY_BYTES / 2 + BATCH_MAX * 2 * MESSAGE_MEMORY_BYTES;
        let stored_max = STORED_BYTES_MAX + self.hosts.len() as u64 * SEALED_BYTES_MAX;
        if has_memory && usage.memory_bytes > memory_max
            || has_quota && usage.stored_bytes > stored_max
        {
            self.history.violation("shares", format!("the hostile principal has {usage:?}"));
            self.phase = Phase::Over;
        }
    }

    /// What a principal takes on the node where it takes most.
    fn largest_usage(&self, owner: Owner) -> Usage {
        let usages = self.hosts.iter().flat_map(|host| &host.node).map(|node| {
            let mut sum = Usage::default();
            node.shards().iter().for_each(|shard| sum += shard.data().usage(Some(owner)));
            sum
        });
        usages.max_by_key(|usage| usage.memory_bytes).unwrap_or_default()
    }
}
