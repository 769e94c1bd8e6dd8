//! The backlog of an address, and why its messages are kept.

use bytes::{Bytes, BytesMut};
use swarmmq_admin::{
    group::{Backlog, Keeper},
    response::AdminResponse,
};
use swarmmq_protocol::{codec::Reader, error::Code, id::Address};

use crate::{queues::queue::Queue, replica::Shard};

/// Backlog of one queue. `None`: it has no messages. Cost: O(groups).
pub(crate) fn backlog_of(shard: &Shard, queue: &Queue) -> Option<Backlog> {
    let (first, oldest) = queue.messages.first()?;
    let waiting = queue.groups.iter().filter(|(_, group)| group.wants(first));
    // Of several groups that hold back the oldest message, the one with the fewest consumers is
    // named.
    let waiting = waiting.map(|(name, group)| (shard.consumers(&queue.address, name), name, group));
    let slowest = waiting.min_by_key(|(consumers, ..)| *consumers);
    let (keeper, messages) = match slowest {
        // This group has not consumed the oldest message, so it is the reason that messages are
        // kept.
        Some((consumers, name, group)) => {
            let is_only = queue.groups.len() == 1;
            (Keeper::Group { name: name.clone(), consumers, is_only }, queue.lag(group))
        }
        None if queue.groups.is_empty() => (Keeper::NoGroup, queue.messages.len() as u64),
        None => (Keeper::MinimumAge, queue.messages.len() as u64),
    };
    Some(Backlog {
        address: queue.address.clone(),
        bytes: queue.bytes,
        bytes_max: queue.settings.backlog_bytes_max,
        keeper,
        messages,
        oldest: oldest.published_at,
    })
}

/// Encoded backlog of `address` in a shard. Empty if there is none.
pub(crate) fn encoded(shard: &Shard, address: &Address) -> Bytes {
    let backlog = shard.state().queues.get(address).and_then(|queue| backlog_of(shard, queue));
    let mut out = BytesMut::new();
    if let Some(backlog) = backlog {
        backlog.put(&mut out);
    }
    out.freeze()
}

/// Fullest of the backlogs that the leaders of an address returned.
pub(crate) fn fullest(responses: Vec<Bytes>) -> Result<AdminResponse, Code> {
    let mut all = Vec::new();
    for bytes in responses.into_iter().filter(|bytes| !bytes.is_empty()) {
        all.push(Backlog::read(&mut Reader::new(bytes)).map_err(|_| Code::Malformed)?);
    }
    Ok(AdminResponse::Backlog(all.into_iter().max_by_key(|backlog| backlog.bytes)))
}
