//! Forwards what a consumer begins and settles to the leaders, and collects their responses.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::{Begun, Settle, SettleAction, SettleItem, Settled, SettledRuns},
    id::{Attempt, Offset},
    range_map::{Key, push_range},
};
use swarmmq_queues::bug::Bug;
use swarmmq_replica::shard::{Response, set::ShardIndex};

use super::{Handling, Holding, PendingFrame};
use crate::{
    clients::{Clients, connection::Request},
    context::Context,
    messages::{
        io::ConnectionId,
        purpose::{Purpose, SettleOutcomes},
        request::ShardRequest,
    },
};

impl Clients {
    /// Sends each item of a settle frame to the leader of its shard.
    pub(in crate::clients) fn settle(&mut self, cx: &mut Context, open: Request, frame: &Settle) {
        let (connection, request) = (open.connection, open.number);
        let count = frame.items.iter().map(|item| item.count).sum();
        let (mut outcomes, lost) = (SettleOutcomes::all_ok(count), Code::LeaseLost.number());
        let Some(id) = self.subscription(connection, frame.subscription) else {
            outcomes.set(0..count.into(), Outcome::Failed, lost);
            return self.send(connection, request, &Settled { runs: outcomes.runs() });
        };
        let subscriber =
            self.subscribers.get_mut(&id).expect("a connection's subscriptions are known");
        let (mut items, mut positions) = (Vec::with_capacity(frame.items.len()), 0_u64..0);
        let mut lists: BTreeMap<ShardIndex, (Vec<SettleItem>, Vec<Range<u64>>)> = BTreeMap::new();
        let mut returns_to = BTreeSet::new();
        for item in &frame.items {
            // No subscription is fed by the cluster's own shard.
            let index = cx.shards.find(item.shard).unwrap_or(cx.shards.cluster());
            let ends = !matches!(item.action, SettleAction::Extend { .. } | SettleAction::Start);
            returns_to.extend(item.action.gives_back().then_some(index));
            let mut keys = (index, item.offset.0).span(item.count.into());
            items.push((keys.clone(), item.attempt, ends));
            while !keys.is_empty() {
                let (end, is_held) = subscriber.begin_settling(keys.clone(), ends);
                let (offset, count) = (Offset(keys.start.1), end - keys.start.1);
                (keys.start.1, positions) = (end, positions.end.span(count));
                let is_held = is_held || cx.config.bugs.has(Bug::AckWithoutLease);
                match subscriber.feeds.get(&index).filter(|_| is_held).map(|feed| feed.from) {
                    None => outcomes.set(positions.clone(), Outcome::Failed, lost),
                    // The shard has no leader now. The held messages will be reclaimed.
                    Some(None) => {
                        outcomes.set(positions.clone(), Outcome::Failed, Code::NotLeader.number())
                    }
                    Some(Some((node, term))) => {
                        if item.action == SettleAction::Release {
                            subscriber.owe(node);
                        }
                        let (items, at) = lists.entry(index).or_default();
                        // The lease was reclaimed in this term, whatever term the consumer has.
                        items.push(SettleItem {
                            offset,
                            count: count as u16,
                            term,
                            ..item.clone()
                        });
                        push_range(at, positions.clone());
                    }
                }
            }
        }
        let (settlement, outstanding) = (cx.numbers.next(), lists.len());
        let pending = PendingFrame {
            request: open,
            subscriber: id,
            items,
            outcomes,
            outstanding,
            returns_to,
        };
        self.settlements.insert(settlement, pending);
        for (index, (items, positions)) in lists {
            let shard_request = ShardRequest::Settle { subscriber: id.0, items };
            cx.actions.request(index, shard_request, Purpose::Settle { settlement, positions });
        }
        self.finish_settle(cx, settlement);
    }

    /// A leader has responded for the messages at these `positions` of a settle frame.
    pub(crate) fn settled(
        &mut self,
        cx: &mut Context,
        settlement: u64,
        positions: &[Range<u64>],
        response: &Response,
    ) {
        let Some(pending) = self.settlements.get_mut(&settlement) else { return };
        let (runs, (outcome, code)) = match response {
            Response::Settled(runs) => (&runs[..], (Outcome::Unknown, Code::Malformed)),
            Response::Refused(code) => (&[][..], (Outcome::Failed, *code)),
            Response::Unknown(code) => (&[][..], (Outcome::Unknown, *code)),
            _ => (&[][..], (Outcome::Unknown, Code::Malformed)),
        };
        let mut runs = SettledRuns::new(runs);
        for mut positions in positions.iter().cloned() {
            while let Some((some, run)) = runs.take(&mut positions) {
                pending.outcomes.set(some, run.outcome, run.code);
            }
            pending.outcomes.set(positions, outcome, code.number());
        }
        pending.outstanding -= 1;
        self.finish_settle(cx, settlement);
    }

    fn finish_settle(&mut self, cx: &mut Context, settlement: u64) {
        if self.settlements.get(&settlement).is_none_or(|pending| pending.outstanding > 0) {
            return;
        }
        let done = self.settlements.remove(&settlement).expect("looked at above");
        let runs = done.outcomes.runs();
        if let Some(subscriber) = self.subscribers.get_mut(&done.subscriber) {
            done.returns_to.iter().for_each(|index| subscriber.void_parked(cx, *index));
            let mut runs = SettledRuns::new(&runs);
            for (mut keys, attempt, ends) in done.items {
                while let Some((some, run)) = runs.take(&mut keys) {
                    if run.outcome == Outcome::Ok && ends || run.code == Code::LeaseLost.number() {
                        subscriber.forget_held(some, attempt);
                    }
                }
            }
        }
        self.send(done.request.connection, done.request.number, &Settled { runs });
    }

    /// Reports begun messages to their leaders. If the consumer is lost, these count as failed
    /// attempts.
    pub(crate) fn begun(&mut self, cx: &mut Context, connection: ConnectionId, frame: &Begun) {
        let Some(id) = self.subscription(connection, frame.subscription) else { return };
        let mut lists: BTreeMap<ShardIndex, Vec<(Offset, Attempt)>> = BTreeMap::new();
        for item in &frame.items {
            let Some(index) = cx.shards.find(item.shard) else { continue };
            let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
            let key = (index, item.offset.0);
            let is_waiting =
                |it: &Holding| (it.attempt, it.stage) == (item.attempt, Handling::Waiting);
            if subscriber.held.get(&key).is_some_and(is_waiting) {
                subscriber.held.update(key.span(1), |_, held| held.stage = Handling::Begun);
                lists.entry(index).or_default().push((item.offset, item.attempt));
            }
        }
        for (index, items) in lists {
            // Without a leader the report is dropped. The next leader gets it when the subscription
            // joins.
            let feed =
                self.subscribers.get(&id).and_then(|subscriber| subscriber.feeds.get(&index));
            if let Some((node, _)) = feed.and_then(|feed| feed.from) {
                let request = ShardRequest::Begun { subscriber: id.0, items };
                cx.actions.notify(node, index, request);
            }
        }
    }
}
