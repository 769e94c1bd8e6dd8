//! Divides a consumer's credit among the leaders, and passes their messages on to it.

use std::{collections::BTreeSet, time::Duration};

use swarmmq_admin::format::FOURTH;
use swarmmq_protocol::{
    error::Code,
    frame::{Credit, Deliver, DeliverItem, Held, LeaseLost, RunLimit, Withdraw},
    id::{Attempt, ConsumerId, KeyHash, NodeId, Offset, ShardId, Term},
    limits::{BATCH_MESSAGES_MAX, CREDIT_BYTES_MAX, CREDIT_MESSAGES_MAX},
    range_map::Key,
    time::Instant,
};
use swarmmq_replica::shard::{delivery::SubscriberId, set::ShardIndex};

use super::{Allowance, Feed, Opening, Parked, Subscriber};
use crate::{
    clients::Clients,
    context::{Context, timers::Timer},
    messages::{io::ConnectionId, purpose::Purpose, request::ShardRequest},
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

    /// Tells the leaders how many messages of one key the consumer wants to hold.
    pub(crate) fn limit_runs(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        frame: RunLimit,
    ) {
        let RunLimit { subscription, per_key } = frame;
        let id = self.subscription(connection, subscription);
        let Some(id) = id.filter(|_| cx.shards.catalog().members.format >= FOURTH) else { return };
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        if subscriber.per_key.replace(per_key) == Some(per_key) {
            return;
        }
        for (index, feed) in &subscriber.feeds {
            if let Some((node, _)) = feed.from {
                let limit = ShardRequest::LimitRuns { subscriber: id.0, per_key };
                cx.actions.notify(node, *index, limit);
            }
        }
    }

    fn unpark(&mut self, cx: &mut Context, id: SubscriberId) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let mut ready = Vec::new();
        while subscriber.capacity.messages > 0
            && subscriber.capacity.bytes > 0
            && let Some(Parked { item, since, .. }) =
                subscriber.parked.pop_front_if(|it| !it.is_void)
        {
            subscriber.capacity.messages -= 1;
            subscriber.capacity.bytes -= item.batch.bytes().len() as i64;
            // The consumer gets the remaining time of its lease.
            let lease = item.lease.saturating_sub(cx.now.monotonic.since(since));
            ready.push(DeliverItem { lease, ..item });
        }
        self.write_deliveries(id, ready);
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
                if !parked.is_void && cx.now.monotonic.since(parked.since) >= parked.time_max() {
                    late.insert(parked.index);
                }
                let is_late = parked.is_void || late.contains(&parked.index);
                // A join request that is under way has just told the new leader that the consumer
                // holds this message. The message goes back to that leader once it delivers.
                let feed =
                    subscriber.feeds.get(&parked.index).filter(|feed| is_late && !feed.joining);
                let Some((node, term)) = feed.and_then(|feed| feed.from) else {
                    let spacing = Some(parked.time_max()).filter(|it| !it.is_zero());
                    let pause = spacing.map_or(PARKED_CHECK_PAUSE, |it| it.min(PARKED_CHECK_PAUSE));
                    let pause = cx.now.monotonic + pause;
                    let until = (parked.since + parked.time_max()).max(pause);
                    next = Some(next.map_or(until, |next| next.min(until)));
                    subscriber.parked.push_back(parked);
                    continue;
                };
                subscriber
                    .forget_held((parked.index, parked.item.offset.0).span(1), parked.item.attempt);
                subscriber.owe(node);
                let (key, DeliverItem { offset, attempt, .. }) =
                    (parked.ordered_key(), &parked.item);
                let feed = subscriber.feeds.get_mut(&parked.index).expect("it was found above");
                feed.returning.extend(key.map(|key| (key, *offset, *attempt)));
                back.push((*id, node, parked.index, parked.release(term), key.is_some()));
            }
        }
        cx.timers.set(Timer::Parked, next);
        for (subscriber, node, shard, item, is_awaited) in back {
            let lease = (item.offset, item.attempt);
            let request = ShardRequest::Settle { subscriber: subscriber.0, items: vec![item] };
            if is_awaited {
                cx.actions.request(
                    shard,
                    request,
                    Purpose::ReturnParked { subscriber, shard, lease },
                );
            } else {
                cx.actions.notify(node, shard, request);
            }
            // Messages of other shards may have waited behind it.
            self.unpark(cx, subscriber);
        }
    }

    /// The leader has responded to the return of a parked message, behind all its followers.
    pub(crate) fn parked_returned(
        &mut self,
        id: SubscriberId,
        index: ShardIndex,
        lease: (Offset, Attempt),
    ) {
        if let Some(feed) = self.subscribers.get_mut(&id).and_then(|it| it.feeds.get_mut(&index)) {
            feed.returning.retain(|(_, offset, attempt)| (*offset, *attempt) != lease);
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
        let feed = subscriber.feeds.get_mut(&index).expect("it is fed");
        if subscriber.parked.is_empty()
            && subscriber.capacity.messages >= count
            && feed.returning.is_empty()
        {
            subscriber.capacity.messages -= count;
            subscriber.capacity.bytes -= bytes;
            self.write_deliveries(id, deliveries);
        } else {
            let since = cx.now.monotonic;
            let singles = deliveries.iter().flat_map(DeliverItem::singles);
            let parked =
                singles.map(|item| feed.park(Parked { index, item, since, is_void: false }));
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

    fn write_deliveries(&mut self, id: SubscriberId, mut items: Vec<DeliverItem>) {
        let subscriber = &self.subscribers[&id];
        let connection = self.connections.get_mut(&subscriber.connection);
        let Some(connection) = connection.filter(|_| !items.is_empty()) else { return };
        self.unflushed.insert(subscriber.connection);
        items.iter_mut().for_each(|item| item.orders_keys &= connection.knows_key_runs);
        Deliver::encode_all(subscriber.number, &items, DELIVER_FRAME_BYTES, &mut connection.out);
    }

    /// Handles a leader's report that leases of a consumer of this node have expired. Only the
    /// leader that delivers now can know. An earlier one may have a successor, where the messages
    /// have a fresh lease or are about to get one.
    pub(crate) fn leases_expired(
        &mut self,
        cx: &mut Context,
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
        subscriber.void_parked(cx, index);
        let (connection, subscription) = (subscriber.connection, subscriber.number);
        for items in revoked.chunks(BATCH_MESSAGES_MAX) {
            self.send(connection, 0, &LeaseLost { subscription, items: items.to_vec() });
        }
    }
}

impl Subscriber {
    /// Lets the parked messages of a shard go back that can follow one whose lease has ended.
    pub(super) fn void_parked(&mut self, cx: &mut Context, index: ShardIndex) {
        let of_shard = self.parked.iter_mut().filter(|it| it.index == index);
        for parked in of_shard.filter(|it| it.ordered_key().is_some()) {
            parked.is_void = true;
            cx.timers.set_by(Timer::Parked, cx.now.monotonic);
        }
    }
}

impl Feed {
    /// Marks a message that has just arrived as void if it follows one that is going back.
    fn park(&mut self, parked: Parked) -> Parked {
        let Some(own) = parked.ordered_key() else { return parked };
        // Its next lease can arrive before the confirmation of its return.
        self.returning.retain(|(_, offset, _)| *offset != parked.item.offset);
        let precedes =
            |(key, offset, _): &(_, Offset, _)| *key == own && *offset < parked.item.offset;
        Parked { is_void: self.returning.iter().any(precedes), ..parked }
    }
}

impl Parked {
    fn ordered_key(&self) -> Option<KeyHash> {
        self.item.batch.rows().next().filter(|_| self.item.orders_keys)?.key_hash()
    }
}
