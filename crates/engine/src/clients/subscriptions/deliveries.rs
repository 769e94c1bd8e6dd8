//! Divides a consumer's credit among the leaders, and passes their messages on to it.

use std::{collections::BTreeSet, time::Duration};

use swarmmq_admin::format::FOURTH;
use swarmmq_protocol::{
    error::Code,
    frame::{Credit, Deliver, DeliverItem, Held, LeaseLost, Withdraw},
    id::{Attempt, ConsumerId, NodeId, Offset, ShardId, Term},
    limits::{BATCH_MESSAGES_MAX, CREDIT_BYTES_MAX, CREDIT_MESSAGES_MAX},
    range_map::Key,
    time::Instant,
};
use swarmmq_replica::shard::{delivery::SubscriberId, set::ShardIndex};

use super::{Allowance, Opening, Parked, Subscriber};
use crate::{
    clients::Clients,
    context::{Context, timers::Timer},
    messages::{io::ConnectionId, request::ShardRequest},
};

/// Size of a deliver frame in bytes after which a new one begins.
const DELIVER_FRAME_BYTES: usize = 1 << 20;
/// Pause between checks for such messages while no leader takes them back.
const PARKED_CHECK_PAUSE: Duration = Duration::from_millis(100);

impl Clients {
    /// Divides the client's credit evenly among the leaders that deliver to it, with at least one
    /// message each.
    pub(super) fn share(&mut self, cx: &mut Context, id: SubscriberId) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let mut nodes = subscriber.leaders();
        let (capacity, count) = (subscriber.capacity, nodes.len() as i64);
        if capacity.messages <= 0 || capacity.bytes <= 0 || subscriber.has_withdrawn {
            return;
        }
        let target = Allowance {
            messages: (capacity.messages / count.max(1)).max(1),
            bytes: (capacity.bytes / count.max(1)).max(1),
        };
        subscriber.take_turns(&mut nodes);
        let is_awaited = subscriber.awaited.is_some();
        for (node, index) in nodes {
            let share = subscriber.shares.entry(node).or_default();
            let messages = (target.messages - share.messages).clamp(0, i64::from(u32::MAX)) as u32;
            let bytes = (target.bytes - share.bytes).max(0) as u64;
            if messages > 0 || (bytes > 0 && share.bytes <= 0) || is_awaited {
                share.messages += i64::from(messages);
                share.bytes += bytes as i64;
                let credit = ShardRequest::Credit { subscriber: id.0, messages, bytes, is_awaited };
                cx.actions.notify(node, index, credit);
            }
        }
    }

    pub(crate) fn credit(&mut self, cx: &mut Context, connection: ConnectionId, frame: &Credit) {
        let Some(id) = self.subscription(connection, frame.subscription) else { return };
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let capacity = &mut subscriber.capacity;
        if frame.messages > 0 && std::mem::take(&mut subscriber.has_withdrawn) {
            capacity.messages = 0;
        }
        capacity.messages =
            (capacity.messages + i64::from(frame.messages)).min(i64::from(CREDIT_MESSAGES_MAX));
        let bytes = i64::try_from(frame.bytes).unwrap_or(i64::MAX);
        capacity.bytes = capacity.bytes.saturating_add(bytes).min(CREDIT_BYTES_MAX as i64);
        self.unpark(cx, id);
        self.share(cx, id);
    }

    /// Takes back the shares of all leaders. Those of release 0.2 cannot do that, so before data
    /// format 4 the credit stays.
    pub(crate) fn withdraw(&mut self, cx: &mut Context, connection: ConnectionId, frame: Withdraw) {
        let id = self.subscription(connection, frame.subscription);
        let Some(id) = id.filter(|_| cx.shards.catalog().members.format >= FOURTH) else { return };
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        (subscriber.has_withdrawn, subscriber.awaited) = (true, None);
        for (node, index) in subscriber.leaders() {
            let share = subscriber.shares.entry(node).or_default();
            if let Ok(messages @ 1..) = u32::try_from(share.messages) {
                share.messages = 0;
                cx.actions.notify(
                    node,
                    index,
                    ShardRequest::Withdraw { subscriber: id.0, messages },
                );
            }
        }
    }

    fn unpark(&mut self, cx: &mut Context, id: SubscriberId) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let mut ready = Vec::new();
        while subscriber.capacity.messages > 0
            && subscriber.capacity.bytes > 0
            && let Some(Parked { item, since, .. }) = subscriber.parked.pop_front()
        {
            subscriber.capacity.messages -= 1;
            subscriber.capacity.bytes -= item.batch.bytes().len() as i64;
            // The consumer gets the remaining time of its lease.
            let lease = item.lease.saturating_sub(cx.now.monotonic.since(since));
            ready.push(DeliverItem { lease, ..item });
        }
        self.write_deliveries(id, &ready);
    }

    /// Returns messages that have waited too long for their consumer's credit. Each of several
    /// leaders may send one message more than there is credit for, and a consumer may be busy for
    /// hours.
    pub(crate) fn give_back_parked(&mut self, cx: &mut Context) {
        let mut back = Vec::new();
        let mut next: Option<Instant> = None;
        for (id, subscriber) in &mut self.subscribers {
            // Later messages of a shard go back with a late one, or they would overtake it.
            let mut late = BTreeSet::new();
            for parked in std::mem::take(&mut subscriber.parked) {
                if cx.now.monotonic.since(parked.since) >= parked.time_max() {
                    late.insert(parked.index);
                }
                let is_late = late.contains(&parked.index);
                // A join request that is under way has just told the new leader that the consumer
                // holds this message. The message goes back to that leader once it delivers.
                let feed =
                    subscriber.feeds.get(&parked.index).filter(|feed| is_late && !feed.joining);
                let Some((node, term)) = feed.and_then(|feed| feed.from) else {
                    let pause = cx.now.monotonic + parked.time_max().min(PARKED_CHECK_PAUSE);
                    let until = (parked.since + parked.time_max()).max(pause);
                    next = Some(next.map_or(until, |next| next.min(until)));
                    subscriber.parked.push_back(parked);
                    continue;
                };
                subscriber
                    .forget_held((parked.index, parked.item.offset.0).span(1), parked.item.attempt);
                subscriber.owe(node);
                back.push((*id, node, parked.index, vec![parked.release(term)]));
            }
        }
        cx.timers.set(Timer::Parked, next);
        for (id, node, index, items) in back {
            cx.actions.notify(node, index, ShardRequest::Settle { subscriber: id.0, items });
        }
    }

    /// Whether a message waits here until `consumer` has credit for it. For observers outside the
    /// engine.
    pub fn parks(
        &self,
        cx: &Context,
        consumer: ConsumerId,
        shard: ShardId,
        offset: Offset,
    ) -> bool {
        let mine = self.subscribers.values().filter(|subscriber| subscriber.consumer == consumer);
        let mut parked = mine.flat_map(|subscriber| &subscriber.parked);
        parked.any(|parked| cx.shards[parked.index].id() == shard && parked.item.offset == offset)
    }

    /// Handles messages from a leader for a consumer of this node. Without any, the leader passes
    /// its turn.
    pub(crate) fn deliver(
        &mut self,
        cx: &mut Context,
        id: SubscriberId,
        index: ShardIndex,
        from: (NodeId, Term),
        deliveries: Vec<DeliverItem>,
    ) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let (mut count, mut bytes, mut longest) = (0, 0, 0);
        for DeliverItem { batch, .. } in &deliveries {
            (count, bytes) = (count + i64::from(batch.count()), bytes + batch.bytes().len() as i64);
            longest = batch.longest().max(longest);
        }
        // The sender counts all of them against its credit, whatever happens to them here.
        if let Some(share) = subscriber.shares.get_mut(&from.0) {
            share.messages -= count;
            share.bytes -= bytes;
        }
        let was_awaited = subscriber.awaited.take_if(|node| *node == from.0).is_some();
        let is_fed = subscriber.feeds.get(&index).is_some_and(|feed| feed.from == Some(from));
        if deliveries.is_empty() || !is_fed {
            self.share(cx, id);
            return;
        }
        subscriber.pace.sent(cx.now.monotonic, count as usize);
        for item in &deliveries {
            subscriber.hold((index, item.offset.0).span(item.batch.count().into()), item.attempt);
        }
        let connection = self.connections.get(&subscriber.connection);
        if let Some(Err(why)) = connection.map(|it| it.can_take(&subscriber.address, longest)) {
            return self.end_subscription(cx, id, Code::TooLarge, &why);
        }
        if let Some(Opening { lost, .. }) = &mut subscriber.opening {
            // A message that was lost has been delivered again before the client was told of the
            // loss.
            let shard = cx.shards[index].id();
            let is_here =
                |offset: Offset| deliveries.iter().any(|it| it.offsets().contains(&offset.0));
            lost.retain(|(of, offset)| *of != shard || !is_here(*offset));
        }
        if subscriber.parked.is_empty() && subscriber.capacity.messages >= count {
            subscriber.capacity.messages -= count;
            subscriber.capacity.bytes -= bytes;
            self.write_deliveries(id, &deliveries);
        } else {
            let since = cx.now.monotonic;
            let singles = deliveries.iter().flat_map(DeliverItem::singles);
            let parked = singles.map(|item| Parked { index, item, since });
            subscriber.parked.extend(
                parked.inspect(|it| cx.timers.set_by(Timer::Parked, since + it.time_max())),
            );
            self.unpark(cx, id);
        }
        // The client reports credit in large steps. The rest of it goes to leaders that have used
        // up their share.
        let spent = |subscriber: &Subscriber| {
            subscriber
                .shares
                .get(&from.0)
                .is_some_and(|share| share.messages <= 0 || share.bytes <= 0)
        };
        if was_awaited || self.subscribers.get(&id).is_some_and(spent) {
            self.share(cx, id);
        }
    }

    fn write_deliveries(&mut self, id: SubscriberId, items: &[DeliverItem]) {
        let subscriber = &self.subscribers[&id];
        let connection = self.connections.get_mut(&subscriber.connection);
        let Some(connection) = connection.filter(|_| !items.is_empty()) else { return };
        self.unflushed.insert(subscriber.connection);
        Deliver::encode_all(subscriber.number, items, DELIVER_FRAME_BYTES, &mut connection.out);
    }

    /// Handles a leader's report that leases of a consumer of this node have expired. Only the
    /// leader that delivers now can know. An earlier one may have a successor, where the messages
    /// have a fresh lease or are about to get one.
    pub(crate) fn leases_expired(
        &mut self,
        cx: &Context,
        id: SubscriberId,
        index: ShardIndex,
        from: (NodeId, Term),
        items: &[(Offset, Attempt)],
    ) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        if subscriber.feeds.get(&index).is_none_or(|feed| feed.from != Some(from)) {
            return;
        }
        let shard = cx.shards[index].id();
        let mut revoked = Vec::new();
        for (offset, attempt) in items {
            subscriber.forget_held((index, offset.0).span(1), *attempt);
            let parked = subscriber.parked.len();
            subscriber.parked.retain(|Parked { index: of, item, .. }| {
                *of != index || item.offset != *offset || item.attempt != *attempt
            });
            if subscriber.parked.len() == parked {
                revoked.push(Held { shard, offset: *offset, attempt: *attempt });
            }
        }
        let (connection, subscription) = (subscriber.connection, subscriber.number);
        for items in revoked.chunks(BATCH_MESSAGES_MAX) {
            self.send(connection, 0, &LeaseLost { subscription, items: items.to_vec() });
        }
    }
}
