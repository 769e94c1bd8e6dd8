//! The backlog of an address, and why its messages are kept.

use bytes::Bytes;
use swarmmq_admin::{
    group::{Backlog, Keeper},
    response::AdminResponse,
};
use swarmmq_codec::Field;
use swarmmq_protocol::{error::Code, id::Address};
use swarmmq_queues::queue::Queue;
use swarmmq_replica::shard::Shard;

/// Backlog of one queue, without the kept messages before it, which give way to new ones. `None`:
/// it has none. Cost: O(groups + chunks).
pub(crate) fn backlog_of(shard: &Shard, queue: &Queue) -> Option<Backlog> {
    let bytes_max = queue.settings.backlog_bytes_max;
    let from = queue.groups.values().map(|group| group.floor).min().unwrap_or(0);
    let mut bytes = queue.bytes - queue.messages.bytes_below(from);
    if bytes >= bytes_max && !queue.evictable().is_empty() {
        // It is not full: kept messages lie among the others too.
        bytes = bytes_max.saturating_sub(1);
    }
    let (keeper, messages, oldest) = if queue.delayed.bytes_below(u64::MAX) > bytes / 2 {
        (Keeper::Delay, queue.delayed.len() as u64, queue.delayed.first()?.1.published_at)
    } else {
        let (first, oldest) = queue.messages.iter_from(from).next()?;
        let (keeper, messages) = keeper_of(shard, queue, first);
        (keeper, messages, oldest.published_at)
    };
    Some(Backlog { address: queue.address.clone(), bytes, bytes_max, keeper, messages, oldest })
}

/// Why the message at offset `first` is stored, and how many are for that reason.
fn keeper_of(shard: &Shard, queue: &Queue, first: u64) -> (Keeper, u64) {
    let waiting = queue.groups.iter().filter(|(_, group)| group.wants(first));
    // Of several groups that hold back the oldest message, the one with the fewest consumers is
    // named.
    let waiting = waiting.map(|(name, group)| (shard.consumers(&queue.address, name), name, group));
    let slowest = waiting.min_by_key(|(consumers, ..)| *consumers);
    match slowest {
        // This group has not consumed the oldest message, so it is the reason that messages are
        // kept.
        Some((consumers, name, group)) => {
            let is_only = queue.groups.len() == 1;
            (Keeper::Group { name: name.clone(), consumers, is_only }, queue.lag(group))
        }
        None if queue.groups.is_empty() => (Keeper::NoGroup, queue.messages.len() as u64),
        None => (Keeper::MinimumAge, queue.messages.len() as u64),
    }
}

/// Backlog of `address` in a shard, as an encoded `Option`.
pub(crate) fn encoded(shard: &Shard, address: &Address) -> Bytes {
    shard.data().queues.get(address).and_then(|queue| backlog_of(shard, queue)).to_bytes()
}

/// Fullest of the backlogs that the leaders of an address returned.
pub(crate) fn fullest(responses: Vec<Bytes>) -> Result<AdminResponse, Code> {
    let all = responses.into_iter().map(Option::<Backlog>::from_bytes);
    let all: Vec<_> = all.collect::<Result<_, _>>().map_err(|_| Code::Malformed)?;
    Ok(AdminResponse::Backlog(all.into_iter().flatten().max_by_key(|backlog| backlog.bytes)))
}
