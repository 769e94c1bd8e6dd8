//! Settlements of deliveries: checks them one by one, and responds when the shard has decided on
//! all.

use swarmmq_protocol::{
    error::{Code, Outcome as MessageOutcome},
    frame::{SettleAction, SettleItem},
    id::Offset,
};
use swarmmq_queues::outcome::Outcome;

use super::{Leader, Waiting};
use crate::{
    context::{Context, timers::Timer},
    messages::purpose::Requester,
    replica::{
        Response,
        delivery::{Settlement, SubscriberId},
        set::ShardIndex,
    },
};

/// A list of settlements that waits for its shard.
#[derive(Debug)]
pub(super) struct PendingSettle {
    requester: Requester,
    results: Vec<(MessageOutcome, Option<Code>)>,
    outstanding: usize,
}

impl Leader {
    /// Checks settlements one by one. Acknowledgements share one event.
    pub(super) fn settle(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        requester: Requester,
        subscriber: u64,
        items: &[SettleItem],
    ) {
        let id = self.consumer(cx, requester, subscriber);
        let id = id.filter(|id| self.remote_consumers[id].shards.contains(&index));
        let Some(id) = id.filter(|_| cx.shards[index].is_serving()) else {
            // Says nothing about the leases: this node does not lead the shard, or does not know
            // the consumer yet.
            let code = if cx.disk.has_stopped { Code::LogStopped } else { Code::NotLeader };
            let results = vec![(MessageOutcome::Failed, Some(code)); items.len()];
            return self.reply(cx, requester, Response::Settled(results));
        };
        if items.iter().any(|item| item.action == SettleAction::Release) {
            self.remote_consumers.get_mut(&id).expect("it has an id").regain_turn(index);
        }
        let number = cx.numbers.next();
        let results = vec![(MessageOutcome::Ok, None); items.len()];
        let mut pending = PendingSettle { requester, results, outstanding: 0 };
        let mut acks: Vec<(Offset, u16)> = Vec::new();
        for (position, item) in items.iter().enumerate() {
            let outcome = if item.term != cx.shards[index].term() {
                // The consumer's node has not joined in this term yet. It does not know which
                // leases have ended.
                Err(Code::NotLeader)
            } else if item.action == SettleAction::Ack {
                let checked = cx.shards.get_mut(index).requests().check_ack(
                    cx.now,
                    id,
                    item.offset,
                    item.attempt,
                );
                checked.map(|()| acks.push((item.offset, position as u16)))
            } else {
                let waiting = Waiting::Settle { settlement: number, items: vec![position as u16] };
                let decided = self.settle_one(cx, index, id, item, waiting);
                decided.map(|is_decided| pending.outstanding += usize::from(!is_decided))
            };
            if let Err(code) = outcome {
                pending.results[position] = (MessageOutcome::Failed, Some(code));
            }
        }
        if !acks.is_empty() && !self.settle_acks(cx, index, id, number, acks) {
            pending.outstanding += 1;
        }
        if pending.outstanding == 0 {
            self.reply(cx, requester, Response::Settled(pending.results));
        } else {
            self.settles.insert(number, pending);
        }
    }

    /// Passes one settlement to its shard. Returns whether the shard has decided already. `Err`:
    /// the lease is lost.
    fn settle_one(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        id: SubscriberId,
        item: &SettleItem,
        waiting: Waiting,
    ) -> Result<bool, Code> {
        let settlement = match &item.action {
            SettleAction::Nack { delay } => {
                Settlement::Nack { delay: *delay, reason: item.reason.clone() }
            }
            SettleAction::Extend { duration } => Settlement::Extend(*duration),
            SettleAction::DeadLetter => Settlement::DeadLetter { reason: item.reason.clone() },
            SettleAction::Ack | SettleAction::Release => Settlement::Release,
            SettleAction::Defer { delay } => Settlement::Defer(*delay),
        };
        let lease_max = cx.settings.lease_max;
        let ticket = self.ticket(cx, waiting);
        let shard = cx.shards.get_mut(index);
        let decided = shard.requests().settle(
            cx.now,
            id,
            (item.offset, item.attempt),
            &settlement,
            lease_max,
            ticket,
        );
        if decided != Ok(false) {
            self.waiting.remove(&ticket);
        }
        decided
    }

    /// Passes acknowledgements to their shard as one event. Returns whether it has decided already.
    ///
    /// * `acks`: offset of each message, and its position in the request.
    fn settle_acks(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        id: SubscriberId,
        settlement: u64,
        mut acks: Vec<(Offset, u16)>,
    ) -> bool {
        acks.sort_unstable();
        let items = acks.iter().map(|(_, position)| *position).collect();
        let ticket = self.ticket(cx, Waiting::Settle { settlement, items });
        let ranges = to_ranges(acks.iter().map(|(offset, _)| *offset));
        let may_wait = !cx.is_draining && self.ack_batcher.may_wait(cx.now.monotonic);
        let consumer = &self.remote_consumers[&id];
        let shard = cx.shards.get_mut(index);
        if shard.requests().settle_ranges(
            &consumer.address,
            &consumer.group,
            ranges,
            ticket,
            may_wait,
        ) {
            cx.timers.set_by(Timer::Acks, self.ack_batcher.add(index));
        }
        let is_decided = shard.requests().settles_early();
        if is_decided {
            self.waiting.remove(&ticket);
        }
        is_decided
    }

    /// Records a shard's decision on some items of a list of settlements. Responds after the last
    /// one.
    pub(super) fn settled(
        &mut self,
        cx: &mut Context,
        settlement: u64,
        items: &[u16],
        response: &Response,
    ) {
        let Some(pending) = self.settles.get_mut(&settlement) else { return };
        let outcome = match response {
            Response::Committed(Outcome::Refused(code)) | Response::Refused(code) => {
                (MessageOutcome::Failed, Some(*code))
            }
            Response::Unknown(code) => (MessageOutcome::Unknown, Some(*code)),
            _ => (MessageOutcome::Ok, None),
        };
        if outcome.0 == MessageOutcome::Ok {
            self.totals.settled += items.len() as u64;
        }
        for item in items {
            pending.results[usize::from(*item)] = outcome;
        }
        pending.outstanding -= 1;
        if pending.outstanding == 0 {
            let done = self.settles.remove(&settlement).expect("found above");
            self.reply(cx, done.requester, Response::Settled(done.results));
        }
    }
}

/// Converts sorted offsets to ranges of first offset and count.
fn to_ranges(offsets: impl Iterator<Item = Offset>) -> Vec<(Offset, u32)> {
    let mut ranges: Vec<(Offset, u32)> = Vec::new();
    for offset in offsets {
        match ranges.last_mut() {
            Some((first, count)) if first.0 + u64::from(*count) == offset.0 => *count += 1,
            Some((first, count)) if offset.0 < first.0 + u64::from(*count) => {}
            _ => ranges.push((offset, 1)),
        }
    }
    ranges
}
