//! Ends subscriptions, and tells the leaders what that means for their leases.

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_admin::format::FOURTH;
use swarmmq_protocol::{
    error::Code,
    frame::{SettleItem, SubscriptionEnded},
    id::{ConsumerId, NodeId},
};
use swarmmq_replica::shard::{delivery::SubscriberId, set::ShardIndex};

use super::{Closure, Leaving};
use crate::{
    clients::Clients,
    context::Context,
    messages::{action::Action, purpose::Purpose, request::ShardRequest},
    wording::why_gone,
};

impl Clients {
    /// Ends a subscription. Messages that never reached the client return at once, and so do the
    /// others if the client asks for it. Otherwise the consumer can come back for them.
    pub(crate) fn unsubscribe(&mut self, cx: &mut Context, id: SubscriberId, how: Leaving) {
        let Some(subscriber) = self.subscribers.remove(&id) else { return };
        for (index, departure) in subscriber.departures(how) {
            let request = match how {
                Leaving::Removed => continue,
                Leaving::Left { .. } => ShardRequest::Depart(departure),
                Leaving::Closed { closure, .. } if closure.counts_as_death => {
                    ShardRequest::Depart(departure)
                }
                // A leader of release 0.2 keeps the leases too, if it hears only `Leave`.
                Leaving::Closed { .. } if cx.shards.catalog().members.format < FOURTH => continue,
                Leaving::Closed { .. } => ShardRequest::FallSilent(departure),
            };
            let has_joined = subscriber.feeds[&index].has_joined;
            let purpose = if has_joined { Purpose::Departure } else { Purpose::Ignore };
            cx.actions.request(index, request, purpose);
        }
        let mut back: BTreeMap<ShardIndex, Vec<SettleItem>> = BTreeMap::new();
        for parked in subscriber.parked {
            let feed = subscriber.feeds.get(&parked.index).and_then(|feed| feed.from);
            // Another leader may have taken over the lease since the message arrived, in a later
            // term.
            let term = feed.map_or(parked.item.term, |(_, term)| term);
            back.entry(parked.index).or_default().push(parked.release(term));
        }
        // A reclaim that arrived later would hold messages without a consumer.
        let leaders: BTreeSet<NodeId> = subscriber.shares.into_keys().collect();
        let is_joining = subscriber.feeds.values().any(|feed| feed.joining);
        for (index, feed) in subscriber.feeds {
            let Some((node, _)) = feed.from else { continue };
            if let Some(items) = back.remove(&index) {
                cx.actions.notify(node, index, ShardRequest::Settle { subscriber: id.0, items });
            }
        }
        // A leader drops the consumer from all of its shards.
        let any = cx.shards.cluster();
        if is_joining {
            cx.actions.push(Action::CancelJoins { subscriber: id });
        }
        for node in leaders {
            cx.actions.notify(node, any, ShardRequest::Leave { subscriber: id.0 });
        }
    }

    /// Ends subscriptions whose consumers may return, or have crashed.
    pub(in crate::clients) fn close_subscriptions(
        &mut self,
        cx: &mut Context,
        ids: &[SubscriberId],
        closure: Closure,
    ) {
        let mut begun: BTreeMap<ConsumerId, usize> = BTreeMap::new();
        for subscriber in ids.iter().filter_map(|id| self.subscribers.get(id)) {
            *begun.entry(subscriber.consumer).or_default() += subscriber.begun_count();
        }
        for id in ids {
            let Some(subscriber) = self.subscribers.get(id) else { continue };
            let begun = begun[&subscriber.consumer];
            self.unsubscribe(cx, *id, Leaving::Closed { begun, closure });
        }
    }

    /// Ends subscriptions to removed addresses and groups. Cost: O(subscriptions) for each removal.
    pub(crate) fn end_removed(&mut self, cx: &mut Context) {
        let catalog = cx.shards.catalog();
        if self.removals_seen == catalog.removed_at {
            return;
        }
        let mut ended = Vec::new();
        for (id, subscriber) in &self.subscribers {
            let (address, group, revision) = subscriber.of();
            if catalog.group(address, group).is_none_or(|known| known.revision != revision) {
                let has_address = catalog.addresses.contains_key(&address.base());
                ended.push((*id, why_gone(address, group, has_address)));
            }
        }
        self.removals_seen = catalog.removed_at;
        for (id, (code, why)) in ended {
            self.end_subscription(cx, id, code, &why);
        }
    }

    /// Ends a subscription and sends the reason to its consumer.
    pub(crate) fn end_subscription(
        &mut self,
        cx: &mut Context,
        id: SubscriberId,
        code: Code,
        why: &str,
    ) {
        let Some(subscriber) = self.subscribers.get(&id) else { return };
        let (connection, subscription) = (subscriber.connection, subscriber.number());
        let opening = subscriber.opening_request();
        let how = match code {
            Code::GroupRemoved | Code::AddressRemoved => Leaving::Removed,
            _ => Leaving::Left { gives_back: true },
        };
        self.unsubscribe(cx, id, how);
        if let Some(state) = self.connections.get_mut(&connection) {
            state.subscriptions.remove(&subscription);
        }
        match opening {
            Some(request) => self.fail(connection, request, code, why),
            None => {
                let (code, message) = (code.number(), why.to_owned());
                self.send(connection, 0, &SubscriptionEnded { subscription, code, message });
            }
        }
    }
}
