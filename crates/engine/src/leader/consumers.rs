//! Consumers on any node that receive messages from shards led here: joining, leaving, deliveries,
//! and expired leases.

use swarmmq_protocol::{
    error::Code,
    frame::{Deliver, DeliverItem},
    id::{Address, Attempt, GroupName, NodeId, Offset},
};

use swarmmq_queues::lease::Holder;
use swarmmq_replica::{
    shard::{
        Response,
        credit::Refund,
        delivery::{Delivered, Expired, Joining, SubscriberId},
        set::ShardIndex,
    },
    time::Now,
    wire::packet::Class,
};

use super::Leader;
use crate::{
    context::Context,
    messages::{action::Action, peer::PeerMessage, purpose::Requester, request::ShardRequest},
};

/// Bytes of deliveries in one peer message. A single longer message is still sent.
const DELIVERY_BYTES_MAX: usize = 1 << 20;

/// A consumer on any node that receives messages from shards led here.
#[derive(Debug)]
pub(super) struct RemoteConsumer {
    /// Node that the consumer is connected to.
    pub(super) gateway: NodeId,
    /// Number of the subscription on that node.
    number: u64,
    pub(super) address: Address,
    pub(super) group: GroupName,
    /// The shard whose turn it is comes first.
    pub(super) shards: Vec<ShardIndex>,
    /// Its gateway waits for a delivery from this node.
    is_awaited: bool,
}

impl RemoteConsumer {
    /// A message of `shard` came back unprocessed, so that shard has not had its turn.
    pub(super) fn regain_turn(&mut self, shard: ShardIndex) {
        self.shards.sort_by_key(|other| *other != shard);
    }
}

impl Leader {
    pub(super) fn join(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        requester: Requester,
        request: ShardRequest,
    ) {
        let ShardRequest::Join {
            subscriber,
            consumer,
            order,
            address,
            group,
            credit_messages,
            credit_bytes,
            is_new,
            is_leader_confirmed,
            reports_begun,
            held,
        } = request
        else {
            return;
        };
        if !cx.shards[index].is_serving() {
            self.reply(cx, requester, Response::Refused(Code::NotLeader));
            return;
        }
        let (of, holder) = ((address.clone(), group.clone()), Holder { consumer, order });
        if let Some(event) = cx.shards.get_mut(index).requests().reclaim(cx.now, of, holder) {
            // The gateway joins again when it is committed.
            return self.propose(cx, index, requester, event.into());
        }
        let gateway = requester.node(cx.me());
        let id = match self.consumer_ids.get(&(gateway, subscriber)) {
            Some(id) => *id,
            None => {
                let id = SubscriberId(cx.numbers.next());
                self.consumer_ids.insert((gateway, subscriber), id);
                let (address, group) = (address.clone(), group.clone());
                let (shards, is_awaited) = (Vec::new(), false);
                self.remote_consumers.insert(
                    id,
                    RemoteConsumer {
                        gateway,
                        number: subscriber,
                        address,
                        group,
                        shards,
                        is_awaited,
                    },
                );
                id
            }
        };
        let known = self.remote_consumers.get_mut(&id).expect("found or inserted above");
        if !known.shards.contains(&index) {
            known.shards.push(index);
        }
        self.credits.grant(id, if_remote(cx, gateway), credit_messages, credit_bytes);
        let shard = cx.shards.get_mut(index);
        let (address, group, held) = (&address, &group, &held);
        let joining = Joining {
            subscriber: id,
            gateway,
            consumer,
            order,
            address,
            group,
            is_new,
            is_leader_confirmed,
            reports_begun,
            held,
        };
        let response = match shard.requests().subscribe(cx.now, &joining) {
            Ok(lost) => Response::Joined { term: shard.term(), lost },
            Err(code) => Response::Refused(code),
        };
        self.reply(cx, requester, response);
    }

    /// Removes a consumer that left or whose connection closed.
    pub(super) fn leave(&mut self, cx: &mut Context, requester: Requester, subscriber: u64) {
        if let Some(id) = self.consumer(cx, requester, subscriber) {
            self.drop_consumer(cx, id);
        }
    }

    /// Returns credit that a checkout has not used. Other shards may have waited for it.
    pub(super) fn refund(&mut self, cx: &mut Context, refund: Refund) {
        let is_awaited =
            self.remote_consumers.get(&refund.subscriber).is_some_and(|it| it.is_awaited);
        if self.credits.refund(refund) || is_awaited {
            self.offer_credit(cx, refund.subscriber);
        }
    }

    /// Lets the shards of a consumer use the credit that it has now.
    fn offer_credit(&mut self, cx: &mut Context, id: SubscriberId) {
        let consumer = &self.remote_consumers[&id];
        for shard in &consumer.shards {
            cx.shards.get_mut(*shard).requests().credit_arrived(id);
        }
        if consumer.shards.len() > 1 || consumer.is_awaited {
            self.granted.insert(id);
        }
    }

    /// Offers new credit to the shards of each consumer in turn. Those that use it go to the back.
    /// A gateway that waits for this node is told if none of them has a message.
    ///
    /// It has to precede every flush of a shard, which would take the credit out of turn.
    pub(crate) fn take_turns(&mut self, cx: &mut Context, now: Now) {
        for id in std::mem::take(&mut self.granted) {
            let Some(consumer) = self.remote_consumers.get_mut(&id) else { continue };
            let credits = &mut self.credits;
            let is_served =
                |it: &ShardIndex| cx.shards.quiet_mut(*it).requests().plan_for(now, id, credits);
            let (served, others): (Vec<_>, Vec<_>) = consumer.shards.drain(..).partition(is_served);
            let has_none = served.is_empty() && credits.is_left(id);
            consumer.shards.extend(others.into_iter().chain(served));
            if has_none && std::mem::take(&mut consumer.is_awaited) {
                send_deliveries(cx, consumer, consumer.shards[0], Vec::new());
            }
        }
    }

    /// Id of the consumer with this number at the requesting node.
    pub(super) fn consumer(
        &self,
        cx: &Context,
        requester: Requester,
        subscriber: u64,
    ) -> Option<SubscriberId> {
        self.consumer_ids.get(&(requester.node(cx.me()), subscriber)).copied()
    }

    /// Adds to the credit of a consumer: messages and bytes.
    pub(super) fn grant(
        &mut self,
        cx: &mut Context,
        requester: Requester,
        subscriber: u64,
        credit: (u32, u64),
        is_awaited: bool,
    ) {
        let Some(id) = self.consumer(cx, requester, subscriber) else { return };
        self.credits.grant(id, if_remote(cx, requester.node(cx.me())), credit.0, credit.1);
        self.remote_consumers.get_mut(&id).expect("it has an id").is_awaited = is_awaited;
        self.offer_credit(cx, id);
    }

    /// Takes back credit for `messages`. What was sent meanwhile counts against the next credit.
    pub(super) fn withdraw(
        &mut self,
        cx: &Context,
        requester: Requester,
        subscriber: u64,
        messages: u32,
    ) {
        let Some(id) = self.consumer(cx, requester, subscriber) else { return };
        self.credits.spend(Refund { subscriber: id, messages, bytes: 0 });
        self.remote_consumers.get_mut(&id).expect("it has an id").is_awaited = false;
    }

    /// Removes a consumer. Its leases stay until they are settled or end.
    fn drop_consumer(&mut self, cx: &mut Context, id: SubscriberId) {
        let Some(remote_consumer) = self.remote_consumers.remove(&id) else { return };
        self.consumer_ids.remove(&(remote_consumer.gateway, remote_consumer.number));
        self.credits.remove(id);
        for index in remote_consumer.shards {
            cx.shards.get_mut(index).requests().unsubscribe(id);
        }
    }

    /// Removes all consumers of an unreachable node.
    pub(super) fn drop_consumers_of(&mut self, cx: &mut Context, gateway: NodeId) {
        let gone: Vec<SubscriberId> = self
            .consumer_ids
            .range((gateway, 0)..=(gateway, u64::MAX))
            .map(|(_, id)| *id)
            .collect();
        gone.into_iter().for_each(|id| self.drop_consumer(cx, id));
    }

    /// Sends deliveries to their consumers' nodes, grouped by consumer into peer messages.
    pub(super) fn deliver(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        mut delivered: Vec<Delivered>,
    ) {
        delivered.sort_by_key(|delivery| delivery.subscriber);
        let mut delivered = delivered.into_iter().peekable();
        while let Some(Delivered { subscriber, item }) = delivered.next() {
            let same = std::iter::from_fn(|| delivered.next_if(|it| it.subscriber == subscriber));
            let mut items = Vec::from_iter([item].into_iter().chain(same.map(|it| it.item)));
            let Some(consumer) = self.remote_consumers.get_mut(&subscriber) else { continue };
            consumer.is_awaited = false;
            let (mut count, mut bytes) = (0, 0);
            for DeliverItem { attempt, batch, .. } in &items {
                (count, bytes) = (count + batch.count(), bytes + batch.bytes().len());
                self.totals.redelivered += u64::from(batch.count()) * u64::from(attempt.0 > 1);
            }
            self.totals.delivered += u64::from(count);
            cx.loads.count(cx.shards[index].id(), count as usize, bytes);
            let window_bytes: usize = items.iter().map(DeliverItem::bytes_max).sum();
            let is_remote = consumer.gateway != cx.me();
            while is_remote && !items.is_empty() {
                let rest = items.split_off(Deliver::fitting(&items, DELIVERY_BYTES_MAX));
                send_deliveries(cx, consumer, index, std::mem::replace(&mut items, rest));
            }
            if !is_remote {
                send_deliveries(cx, consumer, index, items);
            } else if cx.reach.reaches(consumer.gateway) {
                self.credits.sent(consumer.gateway, window_bytes as u64);
            }
        }
        self.credits.chosen_is_over();
    }

    /// Frees `bytes` of the delivery window of `gateway`, which has received them. Its other
    /// consumers may then get messages.
    pub(crate) fn window_moves(&mut self, cx: &mut Context, gateway: NodeId, bytes: u64) {
        if self.credits.arrived(gateway, bytes) {
            cx.shards.data().for_each(|shard| cx.shards.mark(shard));
        }
    }

    /// The same for the clients of this node, at the start of a flush.
    pub(crate) fn reopen_own_window(&mut self, cx: &mut Context) {
        if self.credits.reopen_own() {
            cx.shards.data().for_each(|shard| cx.shards.mark(shard));
        }
    }

    /// Tells consumers which leases expired, so that they can stop working on those messages.
    pub(super) fn announce_expired(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        mut expired: Vec<Expired>,
    ) {
        let (shard, term) = (cx.shards[index].id(), cx.shards[index].term());
        self.totals.expired += expired.len() as u64;
        expired.sort_by_key(|lease| lease.subscriber);
        for leases in expired.chunk_by(|a, b| a.subscriber == b.subscriber) {
            let Some(remote_consumer) = self.remote_consumers.get(&leases[0].subscriber) else {
                continue;
            };
            let (gateway, subscriber) = (remote_consumer.gateway, remote_consumer.number);
            let items: Vec<(Offset, Attempt)> =
                leases.iter().map(|lease| (lease.offset, lease.attempt)).collect();
            if gateway == cx.config.node {
                let subscriber = SubscriberId(subscriber);
                let from = (gateway, term);
                cx.actions.push(Action::ExpireLeases { subscriber, shard: index, from, items });
            } else {
                cx.actions.send(
                    gateway,
                    Class::Delivery,
                    PeerMessage::Expired { subscriber, shard, term, items },
                );
            }
        }
    }
}

/// Passes messages of a shard to the gateway of `consumer`, which may be this node.
fn send_deliveries(
    cx: &mut Context,
    consumer: &RemoteConsumer,
    index: ShardIndex,
    deliveries: Vec<DeliverItem>,
) {
    let RemoteConsumer { gateway, number: subscriber, .. } = *consumer;
    let (shard, term) = (cx.shards[index].id(), cx.shards[index].term());
    if gateway == cx.me() {
        let (subscriber, from) = (SubscriberId(subscriber), (gateway, term));
        cx.actions.push(Action::Deliver { subscriber, shard: index, from, deliveries });
    } else {
        let message = PeerMessage::Deliver { subscriber, shard, term, deliveries };
        cx.actions.send(gateway, Class::Delivery, message);
    }
}

/// `node`, or `None` if it is this node.
fn if_remote(cx: &Context, node: NodeId) -> Option<NodeId> {
    (node != cx.me()).then_some(node)
}
