//! Memory that is promised to groups which are about to list a backlog: new ones, and those that
//! seek (promise P10).
//!
//! Reports of other nodes are up to a second old, and one such group can take much of a node's
//! memory. So the gateway asks every node first, and each counts its own promises until its
//! replicas have applied the change.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{
    id::{Address, GroupName},
    order::Order,
    time::Instant,
};
use swarmmq_queues::{
    group::Group,
    owner::Owner,
    queue::Queue,
    usage::{LISTED_BYTES_MAX, Usage, Usages},
};

use super::Context;
use crate::{messages::request::Reserve, replica::set::ShardIndex};

/// Time after which a change that has not arrived counts as refused by another node, or given up.
const LIFETIME: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Reservation {
    owner: Owner,
    /// It is the only group of its address. Its entries count with the messages.
    is_only: bool,
    /// Memory in each replica of this node that has not applied the change yet.
    bytes: BTreeMap<ShardIndex, u64>,
    until: Instant,
}

/// The reservations of this node.
#[derive(Debug, Default)]
pub(crate) struct Reservations(BTreeMap<Address, BTreeMap<GroupName, Reservation>>);

impl Reservations {
    /// A replica has created or moved a group, so its memory can be counted.
    pub(crate) fn applied(&mut self, shard: ShardIndex, address: &Address, group: &GroupName) {
        let Some(groups) = self.0.get_mut(address) else { return };
        let Some(reservation) = groups.get_mut(group) else { return };
        reservation.bytes.remove(&shard);
        if reservation.bytes.is_empty() {
            groups.remove(group);
        }
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, groups| {
            groups.retain(|_, reservation| now < reservation.until);
            !groups.is_empty()
        });
    }

    pub(super) fn add_to(&self, usages: &mut Usages) {
        for one in self.0.values().flat_map(BTreeMap::values).filter(|one| !one.is_only) {
            usages
                .add(one.owner, Usage { memory_bytes: one.bytes.values().sum(), stored_bytes: 0 });
        }
    }
}

/// At most this many more messages of `queue` are listed after the change.
fn listed_after(queue: &Queue, Reserve { group, start, .. }: &Reserve) -> u64 {
    let marked = queue.messages.marked_count() as u64;
    let later = if queue.groups.contains_key(group) { 0 } else { queue.listed_later() };
    if queue.order == Order::Total || marked == 0 {
        return later;
    }
    let before = queue.groups.get(group).map_or(0, |group| queue.lag(group));
    let floor = queue.start_offset(*start, u64::MAX);
    queue.lag(&Group { floor, ..Group::default() }).saturating_sub(before).min(marked) + later
}

impl Context {
    /// Reserves memory in all replicas of this node. Returns whether there is enough, also on the
    /// other nodes as far as is known. A repeated request takes no more.
    ///
    /// The only group of an address always fits, because it frees the messages.
    pub(crate) fn reserve(&mut self, request: Reserve) -> bool {
        let Reserve { address, group, owner, .. } = &request;
        let needed = self.shards.data().filter_map(|index| {
            let listed = listed_after(self.shards[index].data().queues.get(address)?, &request);
            (listed > 0).then_some((index, listed * LISTED_BYTES_MAX))
        });
        let bytes = BTreeMap::from_iter(needed);
        let reserved = self.capacity.reservations.0.get(address);
        let earlier = reserved.and_then(|groups| groups.get(group));
        let earlier_bytes = earlier.map_or(0, |it| it.bytes.values().sum());
        let more = bytes.values().sum::<u64>().saturating_sub(earlier_bytes);
        if more == 0 {
            return true;
        }
        let entry = self.shards.catalog().addresses.get(address);
        let defined = entry.into_iter().flat_map(|entry| entry.groups.keys());
        let mut groups = defined.chain(reserved.into_iter().flat_map(BTreeMap::keys));
        let is_only = earlier.is_some_and(|it| it.is_only) || groups.all(|name| name == group);
        if !is_only && !self.admit(more, *owner) {
            return false;
        }
        let (owner, until) = (owner.unwrap_or_default(), self.now.monotonic + LIFETIME);
        let groups = self.capacity.reservations.0.entry(request.address).or_default();
        groups.insert(request.group, Reservation { owner, is_only, bytes, until });
        true
    }
}
