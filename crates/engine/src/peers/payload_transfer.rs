//! Sends parts of a shard to other replicas: snapshots in parts, and payloads from memory or from
//! the disk.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use swarmmq_catalog::{members::REPLICAS, replicas::node_of};
use swarmmq_protocol::{
    id::{NodeId, ShardId},
    time::Instant,
};
use swarmmq_queues::{message::MessageName, payload::crc32c};
use swarmmq_replica::{
    log::Extent,
    shard::{
        set::ShardIndex,
        snapshot_receiver::{SentPayload, SnapshotPart},
    },
    wire::packet::Class,
};

use super::Peers;
use crate::{
    context::{Context, timers::Timer},
    messages::{
        action::Action,
        payload_read::{OnDisk, PayloadRead},
        peer::PeerMessage,
    },
};

/// Largest number of payload requests served at a time. Further ones are dropped, and their senders
/// repeat them.
const FETCHES_MAX: usize = 64;
/// By how much a late event loop may catch up with the rate of copies.
const PACE_SLACK: Duration = Duration::from_millis(10);

/// Payloads that are being read for another replica.
#[derive(Debug)]
pub(crate) struct Fetch {
    pub(crate) to: NodeId,
    shard: ShardIndex,
    items: Vec<SentPayload>,
    outstanding: usize,
}

/// Payloads that are ready, and wait for their share of the bandwidth.
#[derive(Debug, Default)]
pub(super) struct Paced {
    /// Numbers of their fetches.
    waiting: VecDeque<u64>,
    next: Instant,
}

impl Peers {
    pub(crate) fn send_snapshot(
        &mut self,
        cx: &Context,
        to: NodeId,
        shard: ShardId,
        parts: Vec<SnapshotPart>,
    ) {
        for part in parts {
            self.send(cx, to, Class::Bulk, PeerMessage::SnapshotPart { shard, part });
        }
    }
}

impl Peers {
    /// Collects payloads of the shard at `index`. Any replica may serve them, because the leader
    /// may lack them itself.
    pub(crate) fn fetch(
        &mut self,
        cx: &mut Context,
        to: NodeId,
        index: ShardIndex,
        wanted: Vec<MessageName>,
    ) {
        if self.fetches.len() >= FETCHES_MAX || !cx.shards[index].is_replica() {
            return;
        }
        cx.shards.quiet_mut(index).group.snapshot_requested(cx.now.monotonic, to);
        let number = cx.numbers.next();
        let mut items = Vec::with_capacity(wanted.len());
        let mut reads: Vec<PayloadRead> = Vec::new();
        for name in wanted {
            let found = cx.shards[index].store.find_payload(&name);
            let MessageName { address, offset, .. } = name;
            if found.is_none() && !cx.shards[index].is_without(offset) {
                continue;
            }
            // Bytes that were read ahead are not verified yet. If their checksum is wrong, the disk
            // is read to find out whether its bytes are damaged as well.
            let sealed = found.and_then(|(place, length, crc)| {
                cx.shards[index].store.cached(place, length).filter(|sealed| crc32c(sealed) == crc)
            });
            if let (Some((place, length, crc)), None) = (found, &sealed) {
                let payload = OnDisk { item: items.len(), extent: Extent { place, length }, crc };
                if !reads.last_mut().is_some_and(|read| read.extend(payload)) {
                    reads.push(PayloadRead::of(number, payload));
                }
            }
            items.push(SentPayload { address, offset, sealed });
        }
        let outstanding = reads.len();
        self.fetches.insert(number, Fetch { to, shard: index, items, outstanding });
        reads.into_iter().for_each(|read| cx.actions.push(Action::ReadPayload(read)));
        self.finish_fetch(cx, number);
    }

    /// Handles bytes read from the disk. Damaged payloads are not sent, and this node requests them
    /// from other replicas.
    pub(crate) fn fetched(
        &mut self,
        cx: &mut Context,
        payload_read: PayloadRead,
        result: Result<Bytes, String>,
    ) {
        let Some(fetch) = self.fetches.get_mut(&payload_read.fetch) else { return };
        fetch.outstanding -= 1;
        for payload @ OnDisk { item, extent, crc } in payload_read.payloads.iter().copied() {
            let from = (extent.place.offset - payload_read.extent.place.offset) as usize;
            let range = from..from + extent.length as usize;
            match &result {
                Ok(bytes) if bytes.get(range.clone()).map(crc32c) == Some(crc) => {
                    fetch.items[item].sealed = Some(bytes.slice(range))
                }
                Ok(_) => cx.shards.get_mut(fetch.shard).store.lose_at(extent.place),
                // A bad sector must cost only its own payloads.
                Err(_) if payload_read.payloads.len() > 1 => {
                    fetch.outstanding += 1;
                    cx.actions
                        .push(Action::ReadPayload(PayloadRead::of(payload_read.fetch, payload)));
                }
                Err(_) => cx.shards.get_mut(fetch.shard).store.lose_at(extent.place),
            }
        }
        self.finish_fetch(cx, payload_read.fetch);
    }

    fn finish_fetch(&mut self, cx: &mut Context, number: u64) {
        match self.fetches.get(&number) {
            Some(fetch) if fetch.outstanding > 0 => {}
            Some(fetch) if is_move(cx, fetch) => self.paced.waiting.push_back(number),
            _ => drop(self.send_fetch(cx, number)),
        }
    }

    /// Sends the payloads of moving replicas that `placement.copy_rate` allows by now.
    pub(super) fn send_paced(&mut self, cx: &mut Context) {
        let now = cx.now.monotonic;
        while self.paced.next <= now
            && let Some(number) = self.paced.waiting.pop_front()
        {
            let rate = cx.settings.copy_rate;
            let time = Duration::from_nanos(self.send_fetch(cx, number) * 1_000_000_000 / rate);
            let earliest = Instant(now.0.saturating_sub(PACE_SLACK.as_nanos() as u64));
            self.paced.next = self.paced.next.max(earliest) + time;
        }
        cx.timers.set(Timer::Copies, (!self.paced.waiting.is_empty()).then_some(self.paced.next));
    }

    /// Returns the bytes that were sent. A fetch is gone when its session has ended.
    fn send_fetch(&mut self, cx: &Context, number: u64) -> u64 {
        let Some(Fetch { to, shard, items, .. }) = self.fetches.remove(&number) else { return 0 };
        let bytes = items.iter().flat_map(|item| &item.sealed).map(|it| it.len() as u64).sum();
        let shard = cx.shards[shard].id();
        self.send(cx, to, Class::Bulk, PeerMessage::Payloads { shard, items });
        bytes
    }
}

/// Whether the payloads are for a further replica of a shard that has all of its own. A copy that
/// brings back a lost replica is not slowed down.
fn is_move(cx: &Context, fetch: &Fetch) -> bool {
    let (shard, voters) = (&cx.shards[fetch.shard], cx.voters(fetch.shard));
    let is_here = |node: NodeId| node == cx.me() || cx.reach.reaches(node);
    shard.is_serving()
        && voters.iter().map(|voter| node_of(*voter)).all(|node| node != fetch.to && is_here(node))
        && voters.len() >= usize::from(REPLICAS)
}

#[cfg(test)]
mod tests {
    use swarmmq_queues::payload::Position;

    use super::*;

    #[test]
    fn only_payloads_that_follow_closely_share_a_read() {
        let at = |segment, offset| OnDisk {
            item: 0,
            extent: Extent { place: Position { segment, offset }, length: 100 },
            crc: 0,
        };
        let mut read = PayloadRead::of(1, at(1, 1000));
        let shares =
            [at(1, 1140), at(1, 1140), at(2, 1240), at(1, 9000)].map(|next| read.extend(next));
        assert_eq!((shares, read.extent.length), ([true, false, false, false], 240));
    }
}
