//! Opens subscriptions, and joins them to the leaders of their shards, also after a change of
//! leaders or a move.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use swarmmq_protocol::{
    error::Code,
    frame::{LeaseLost, Subscribe, Subscribed},
    id::{NodeId, Offset, ShardId, Term},
    limits::{BATCH_MESSAGES_MAX, CREDIT_MESSAGES_MAX, SUBSCRIPTIONS_PER_CONNECTION_MAX},
    range_map::RangeMap,
};
use swarmmq_queues::event::Event;
use swarmmq_replica::shard::{Response, delivery::SubscriberId, set::ShardIndex};

use super::{Allowance, Closure, Feed, Opening, STALE, Subscriber};
use crate::{
    clients::{Clients, connection::Request, consumer_info::DeliveryRate},
    context::{Context, timers::Timer},
    messages::{
        action::{Client, OperationRequest},
        purpose::Purpose,
        request::ShardRequest,
    },
    wording::why_gone,
};

/// Longest pause before a refused join is repeated.
const REJOIN_PAUSE: Duration = Duration::from_millis(20);

impl Clients {
    /// Checks a subscribe request. `operations` then creates what is missing.
    pub(in crate::clients) fn subscribe(
        &mut self,
        cx: &mut Context,
        open: Request,
        frame: Subscribe,
    ) {
        let (connection, request) = (open.connection, open.number);
        if frame.held.len() > CREDIT_MESSAGES_MAX as usize {
            let why = format!("a subscription can reclaim at most {CREDIT_MESSAGES_MAX} messages");
            return self.fail(connection, request, Code::Limit, &why);
        }
        // The gateway refuses before an operation creates the address or the group.
        if let Err(why) = self.reserve_consumer(cx, connection, 1) {
            return self.fail(connection, request, Code::Limit, &why);
        }
        let subscriptions = &self.connections[&connection].subscriptions;
        if subscriptions.len() >= SUBSCRIPTIONS_PER_CONNECTION_MAX {
            let why = format!(
                "too many subscriptions on this connection: at most {SUBSCRIPTIONS_PER_CONNECTION_MAX}, and a wildcard takes one for each address\nnext: divide the addresses among several consumers"
            );
            return self.fail(connection, request, Code::Limit, &why);
        }
        if subscriptions.contains_key(&frame.subscription) {
            return self.fail(
                connection,
                request,
                Code::Exists,
                "this subscription number is in use",
            );
        }
        self.operate(cx, open, OperationRequest::Subscribe(frame));
    }

    /// Opens a subscription whose address and group exist, and joins its shards.
    ///
    /// * `prepared`: shards that have the group. The other shards of the address join as soon as
    ///   they can answer.
    pub(crate) fn open_subscription(
        &mut self,
        cx: &mut Context,
        client: &Client,
        frame: &Subscribe,
        prepared: &[ShardIndex],
    ) {
        let Client { connection, request, .. } = *client;
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.operations -= 1;
        if !state.is_ready() {
            return;
        }
        if self.subscription(connection, frame.subscription).is_some() {
            // Two subscribe requests with the same number arrived at once, and this is the second.
            self.fail(connection, request, Code::Exists, "this subscription number is in use");
            return;
        }
        // Meanwhile rules may have changed, or another principal may have created the group.
        if let Err(denied) = self.check_lease(cx, connection, &frame.address, &frame.group) {
            return self.deny(cx, connection, request, &denied);
        }
        let catalog = cx.shards.catalog();
        let Some(group) = catalog.group(&frame.address, &frame.group) else {
            return self.fail(
                connection,
                request,
                Code::GroupRemoved,
                "the group was removed meanwhile",
            );
        };
        let revision = group.revision;
        let shards = cx.shards.holding(&frame.address);
        let reserved = match self.reserve_consumer(cx, connection, shards.len()) {
            Ok(reserved) => reserved,
            Err(why) => return self.fail(connection, request, Code::Limit, &why),
        };
        let known: Vec<ShardId> = shards.iter().map(|index| cx.shards[*index].id()).collect();
        let foreign = frame.held.iter().filter(|held| !known.contains(&held.shard));
        let lost = foreign.map(|held| (held.shard, held.offset)).collect();
        let late_since = |index: &ShardIndex| (!prepared.contains(index)).then_some(cx.now.wall);
        let feed = |index: &ShardIndex| Feed { late_since: late_since(index), ..Feed::default() };
        let id = SubscriberId(cx.numbers.next());
        let mut subscriber = Subscriber {
            connection,
            number: frame.subscription,
            consumer: frame.consumer,
            address: frame.address.clone(),
            group: frame.group.clone(),
            revision,
            pace: DeliveryRate::new(cx.now),
            feeds: shards.iter().map(|index| (*index, feed(index))).collect(),
            held: RangeMap::default(),
            sent: 0,
            reports_begun: frame.reports_begun,
            parked: VecDeque::new(),
            capacity: Allowance {
                messages: i64::from(frame.credit_messages),
                bytes: i64::try_from(frame.credit_bytes).unwrap_or(i64::MAX),
            },
            has_withdrawn: false,
            per_key: None,
            shares: BTreeMap::new(),
            owed: VecDeque::new(),
            awaited: None,
            order: request,
            opening: Some(Opening { request, lost, _reserved: Arc::clone(&client.reserved) }),
            reserved,
        };
        for (index, shard) in shards.iter().zip(&known) {
            subscriber.reclaim(*index, *shard, &frame.held);
        }
        self.subscribers.insert(id, subscriber);
        let state = self.connections.get_mut(&connection).expect("looked at above");
        state.subscriptions.insert(frame.subscription, id);
        for index in shards {
            self.join(cx, id, index);
        }
    }

    fn join(&mut self, cx: &mut Context, id: SubscriberId, index: ShardIndex) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let Some(feed) = subscriber.feeds.get_mut(&index) else { return };
        feed.from = None;
        if std::mem::replace(&mut feed.joining, true) {
            return;
        }
        let is_leader_confirmed = feed.is_leader_confirmed;
        if let Some(since) = feed.late_since {
            let (address, group) = (subscriber.address.clone(), subscriber.group.clone());
            if let Some(shard_request) =
                ShardRequest::preparation(cx.shards.catalog(), &address, &group, since)
            {
                cx.actions.request(
                    index,
                    shard_request,
                    Purpose::Join { subscriber: id, shard: index },
                );
                return;
            }
        }
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let shard_request = ShardRequest::Join {
            subscriber: id.0,
            consumer: subscriber.consumer,
            order: subscriber.order,
            address: subscriber.address.clone(),
            group: subscriber.group.clone(),
            credit_messages: 0,
            credit_bytes: 0,
            is_new: subscriber.opening.is_some(),
            is_leader_confirmed,
            reports_begun: subscriber.reports_begun,
            held: subscriber.held_in(index),
        };
        // If this node leads the shard, the response may come at once. The feed must be marked as
        // joining before.
        cx.actions.request(index, shard_request, Purpose::Join { subscriber: id, shard: index });
    }

    /// Adds to a join request what the consumer holds at the moment when it is sent. The consumer
    /// may have lost leases while the request waited for a leader.
    pub(crate) fn complete_join(&self, shard: ShardIndex, request: &mut ShardRequest) {
        if let ShardRequest::Join { subscriber, held, .. } = request
            && let Some(subscriber) = self.subscribers.get(&SubscriberId(*subscriber))
        {
            *held = subscriber.held_in(shard);
        }
    }

    /// Handles the response to a join request: a leader delivers from now on, or no node does.
    pub(crate) fn joined(
        &mut self,
        cx: &mut Context,
        id: SubscriberId,
        index: ShardIndex,
        from: NodeId,
        response: Response,
    ) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else {
            if matches!(response, Response::Joined { .. }) {
                cx.actions.notify(from, index, ShardRequest::Leave { subscriber: id.0 });
            }
            return;
        };
        let feed = subscriber.feeds.get_mut(&index).expect("a feed stays while it joins");
        feed.joining = false;
        match response {
            Response::Joined { term, lost } => self.feed_opened(cx, id, index, (from, term), &lost),
            Response::Committed(_) => {
                // The group exists there now. Or else this is the entry below, or the log has
                // learned that the consumer is back.
                feed.is_leader_confirmed |= feed.late_since.take().is_none();
                self.join(cx, id, index);
            }
            // The client may come from a later leader. Only the present one can commit an entry.
            Response::Refused(Code::Gap) | Response::Unknown(Code::Gap) => {
                feed.joining = true;
                let purpose = Purpose::Join { subscriber: id, shard: index };
                cx.actions.request(index, ShardRequest::Propose(Event::Ticked.into()), purpose);
            }
            Response::Settled(_)
            | Response::Found(_)
            | Response::Offered(_)
            | Response::Taken(..) => {}
            Response::Refused(code) | Response::Unknown(code) => {
                self.join_refused(cx, id, index, code)
            }
        }
    }

    /// A shard does not deliver. The subscription works with the other shards meanwhile, if there
    /// is any that does.
    fn join_refused(&mut self, cx: &mut Context, id: SubscriberId, index: ShardIndex, code: Code) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let is_fed = subscriber.feeds.values().any(|feed| feed.from.is_some());
        let is_over = !is_fed || code == Code::StaleSubscription;
        if let Some(Opening { request, .. }) = subscriber.opening.take_if(|_| is_over) {
            let (connection, number) = (subscriber.connection, subscriber.number);
            let gone = why_gone(&subscriber.address, &subscriber.group, code == Code::NoSuchGroup);
            self.close_subscriptions(cx, &[id], Closure::REFUSED);
            if let Some(state) = self.connections.get_mut(&connection) {
                state.subscriptions.remove(&number);
            }
            let (code, why) = match code {
                Code::StaleSubscription => (code, STALE.to_owned()),
                Code::NoSuchGroup | Code::NoSuchAddress => gone,
                _ => (code, "a shard of the address does not serve now".to_owned()),
            };
            return self.fail(connection, request, code, &why);
        }
        if let Some(feed) = subscriber.feeds.get_mut(&index) {
            feed.late_since.get_or_insert(cx.now.wall);
        }
        if subscriber.is_complete() {
            self.opened(cx, id);
        }
        // A leader on this node refuses at once, so the node would do nothing else without a pause.
        cx.timers.set_by(Timer::Rejoins, cx.now.monotonic + REJOIN_PAUSE);
        self.rejoins.push((id, index));
    }

    /// Repeats the joins that were refused, unless a new leader has caused that already.
    pub(crate) fn rejoin(&mut self, cx: &mut Context) {
        for (id, index) in std::mem::take(&mut self.rejoins) {
            let feed = self.subscribers.get(&id).and_then(|it| it.feeds.get(&index));
            if feed.is_some_and(|feed| feed.from.is_none()) {
                self.join(cx, id, index);
            }
        }
    }

    /// A leader delivers from now on.
    ///
    /// * `lost`: messages that the consumer holds without a lease.
    fn feed_opened(
        &mut self,
        cx: &mut Context,
        id: SubscriberId,
        index: ShardIndex,
        from: (NodeId, Term),
        lost: &[Offset],
    ) {
        if cx.leaders.of(index).is_some_and(|(known, node)| known > from.1 && node != from.0) {
            return self.join(cx, id, index);
        }
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let shard = cx.shards[index].id();
        let feed = subscriber.feeds.entry(index).or_default();
        (feed.from, feed.has_joined) = (Some(from), true);
        subscriber.shares.entry(from.0).or_default();
        let revoked = subscriber.revoke(index, shard, lost);
        let begun = subscriber.begun_in(index);
        if let Some(per_key) = subscriber.per_key {
            cx.actions.notify(from.0, index, ShardRequest::LimitRuns { subscriber: id.0, per_key });
        }
        if !lost.is_empty() {
            subscriber.void_parked(cx, index);
        }
        let is_complete = subscriber.is_complete();
        match &mut subscriber.opening {
            Some(Opening { lost: all, .. }) => {
                all.extend(lost.iter().map(|offset| (shard, *offset)));
                if is_complete {
                    self.opened(cx, id);
                }
            }
            None => {
                let (connection, subscription) = (subscriber.connection, subscriber.number);
                for items in revoked.chunks(BATCH_MESSAGES_MAX) {
                    self.send(connection, 0, &LeaseLost { subscription, items: items.to_vec() });
                }
            }
        }
        if !begun.is_empty() {
            cx.actions.notify(
                from.0,
                index,
                ShardRequest::Begun { subscriber: id.0, items: begun },
            );
        }
        self.share(cx, id);
    }

    /// Tells the client that its subscription works.
    fn opened(&mut self, cx: &mut Context, id: SubscriberId) {
        let subscriber = self.subscribers.get_mut(&id).expect("the caller looked it up");
        let Some(Opening { request, lost, .. }) = subscriber.opening.take() else { return };
        let connection = subscriber.connection;
        let terms =
            subscriber.feeds.iter().filter_map(|(index, feed)| Some((*index, feed.from?.1)));
        let terms = terms.collect::<Vec<_>>();
        let shards = terms.into_iter().map(|(index, term)| (cx.shards[index].id(), term)).collect();
        self.send(connection, request, &Subscribed { shards, lost });
    }

    /// Moves the subscriptions of the shard at `index` to its new leader.
    pub(crate) fn follow_leader(&mut self, cx: &mut Context, index: ShardIndex) {
        let leader = cx.leaders.of(index);
        let stale = |subscriber: &Subscriber| {
            subscriber.feeds.get(&index).is_some_and(|feed| match feed.from {
                Some((node, term)) => leader != Some((term, node)),
                None => !feed.joining,
            })
        };
        let ids: Vec<SubscriberId> = self
            .subscribers
            .iter()
            .filter(|(_, subscriber)| stale(subscriber))
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            self.join(cx, id, index);
        }
    }

    /// Handles the loss of `node`: it delivers nothing more, and anything it had sent will not
    /// arrive.
    pub(crate) fn node_lost(&mut self, cx: &mut Context, node: NodeId) {
        let mut open = Vec::new();
        for (id, subscriber) in &mut self.subscribers {
            subscriber.shares.remove(&node);
            subscriber.awaited.take_if(|awaited| *awaited == node);
            for (index, feed) in &mut subscriber.feeds {
                if feed.from.is_some_and(|(from, _)| from == node) {
                    // Clear all feeds before credit is divided again, because credit granted to
                    // `node` now would be lost.
                    feed.from = None;
                    open.push((*id, *index));
                }
            }
        }
        for (id, index) in open {
            self.join(cx, id, index);
            self.share(cx, id);
        }
    }

    /// Joins the new shards of moved addresses, and leaves the old ones. Cost:
    /// O(subscriptions), if any address has moved.
    pub(crate) fn follow_moves(&mut self, cx: &mut Context) {
        let moves = &cx.shards.catalog().moves;
        let mut new = Vec::new();
        let subscribers = self.subscribers.iter_mut().take_while(|_| !moves.is_empty());
        for (id, subscriber) in subscribers.filter(|(_, it)| moves.contains_key(&it.address.base()))
        {
            let Subscriber { address, feeds, held, opening, .. } = subscriber;
            let shards = cx.shards.holding(address);
            let is_in_use = |index: &ShardIndex, feed: &Feed| {
                feed.joining
                    || opening.is_some()
                    || held.ranges().any(|(it, _)| it.start.0 == *index)
            };
            feeds.retain(|index, feed| shards.contains(index) || is_in_use(index, feed));
            for index in shards {
                if let Entry::Vacant(place) = feeds.entry(index) {
                    place.insert(Feed { late_since: Some(cx.now.wall), ..Feed::default() });
                    new.push((*id, index));
                }
            }
        }
        new.into_iter().for_each(|(id, index)| self.join(cx, id, index));
    }
}
