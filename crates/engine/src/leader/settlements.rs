//! Settlements of deliveries: checks them, and responds when the shard has decided on
//! all.

use std::{ops::Range, time::Duration};

use swarmmq_protocol::{
    error::{Code, Outcome as MessageOutcome},
    frame::{SettleAction, SettleItem},
    id::Offset,
    range_map::{Key, count_of, push_range},
};

use swarmmq_queues::outcome::Outcome;
use swarmmq_replica::{
    shard::{
        Response,
        delivery::{Settlement, SubscriberId},
        set::ShardIndex,
    },
    wire::packet::Class,
};

use super::{Leader, Waiting};
use crate::{
    context::{Context, timers::Timer},
    messages::purpose::{Requester, SettleOutcomes},
};

/// A list of settlements that waits for its shard.
#[derive(Debug)]
pub(super) struct PendingSettle {
    requester: Requester,
    outcomes: SettleOutcomes,
    outstanding: usize,
    /// It gives a message back.
    has_return: bool,
}

impl PendingSettle {
    /// The response to a return follows the deliveries that were sent before. Until it arrives, the
    /// consumer gives those back too, if they would overtake the returned message.
    fn respond(self, cx: &mut Context) {
        let class = if self.has_return { Class::Delivery } else { Class::Settlement };
        cx.respond(self.requester, class, Response::Settled(self.outcomes.runs()));
    }
}

impl Leader {
    /// Checks settlements. Acknowledgements go by range, and share one event.
    pub(super) fn settle(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        requester: Requester,
        subscriber: u64,
        items: &[SettleItem],
    ) {
        let Ok(count) = items.iter().map(|item| u64::from(item.count)).sum::<u64>().try_into()
        else {
            return self.reply(cx, requester, Response::Refused(Code::TooLarge));
        };
        let id = self.consumer(cx, requester, subscriber);
        let id = id.filter(|id| self.remote_consumers[id].shards.contains(&index));
        if !cx.shards[index].is_serving() {
            let code = if cx.disk.has_stopped { Code::LogStopped } else { Code::NotLeader };
            return self.reply(cx, requester, Response::Refused(code));
        }
        let mut outcomes = SettleOutcomes::all_ok(count);
        let Some(id) = id else {
            // It has not joined here, and may never. A refusal would make its gateway forget this
            // leader, for all tenants.
            outcomes.set(0..count.into(), MessageOutcome::Failed, Code::NotLeader.number());
            return self.reply(cx, requester, Response::Settled(outcomes.runs()));
        };
        if items.iter().any(|item| item.action == SettleAction::Release) {
            self.remote_consumers.get_mut(&id).expect("it has an id").regain_turn(index);
        }
        let settlement = cx.numbers.next();
        let has_return = items.iter().any(|item| item.action.gives_back());
        let mut pending = PendingSettle { requester, outcomes, outstanding: 0, has_return };
        let (mut acks, mut acked, mut positions) = (Vec::new(), Vec::new(), 0_u64..0);
        for item in items {
            let mut offsets = item.offsets();
            while !offsets.is_empty() {
                let first = offsets.start;
                let (end, decided) = if item.term != cx.shards[index].term() {
                    // The consumer's node has not joined in this term yet. It does not know which
                    // leases have ended.
                    (offsets.end, Err(Code::NotLeader))
                } else if item.action == SettleAction::Ack {
                    let leases = (offsets.clone(), item.attempt);
                    cx.shards.get_mut(index).requests().check_ack(cx.now, id, leases)
                } else {
                    let waiting =
                        Waiting::Settle { settlement, positions: [positions.end.span(1)].into() };
                    (first + 1, self.settle_one(cx, index, id, (Offset(first), item), waiting))
                };
                (offsets.start, positions) = (end, positions.end.span(end - first));
                match decided {
                    Err(code) => pending.outcomes.set(
                        positions.clone(),
                        MessageOutcome::Failed,
                        code.number(),
                    ),
                    Ok(true) => {}
                    Ok(false) if item.action == SettleAction::Ack => {
                        push_range(&mut acks, first..end);
                        push_range(&mut acked, positions.clone());
                    }
                    Ok(false) => pending.outstanding += 1,
                }
            }
        }
        let waiting = Waiting::Settle { settlement, positions: acked };
        if !acks.is_empty() && !self.settle_acks(cx, index, id, acks, waiting) {
            pending.outstanding += 1;
        }
        if pending.outstanding == 0 {
            pending.respond(cx);
        } else {
            self.settles.insert(settlement, pending);
        }
    }

    /// Passes one settlement to its shard. Returns whether the shard has decided already. `Err`:
    /// it is refused.
    fn settle_one(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        id: SubscriberId,
        (offset, item): (Offset, &SettleItem),
        waiting: Waiting,
    ) -> Result<bool, Code> {
        let settlement = match &item.action {
            SettleAction::Nack { delay } => {
                Settlement::Nack { delay: *delay, reason: item.reason.clone() }
            }
            SettleAction::Extend { duration } => Settlement::Extend(*duration),
            SettleAction::Start => Settlement::Extend(Duration::ZERO),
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
            (offset, item.attempt),
            &settlement,
            lease_max,
            ticket,
        );
        if decided != Ok(false) {
            self.waiting.remove(&ticket);
        }
        if decided.is_ok() && item.action == SettleAction::Start {
            shard.requests().start_job(cx.now, id)?;
        }
        decided
    }

    /// Passes acknowledgements to their shard as one event. Returns whether it has decided already.
    fn settle_acks(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        id: SubscriberId,
        mut acks: Vec<Range<u64>>,
        waiting: Waiting,
    ) -> bool {
        acks.sort_unstable_by_key(|offsets| (offsets.start, offsets.end));
        acks.dedup_by(|next, last| {
            let continues = next.start <= last.end;
            last.end = if continues { last.end.max(next.end) } else { last.end };
            continues
        });
        let ranges = acks.iter().map(|it| (Offset(it.start), count_of(it) as u32)).collect();
        let ticket = self.ticket(cx, waiting);
        let (consumer, now) = (&self.remote_consumers[&id], cx.now.monotonic);
        let shard = cx.shards.get_mut(index);
        let batching = match cx.is_draining {
            true => None,
            false => self.ack_batcher.batching(now, shard.requests().works_on_run(id)),
        };
        if shard.requests().settle_ranges(
            &consumer.address,
            &consumer.group,
            ranges,
            ticket,
            batching,
        ) && let Some(batching) = batching
        {
            cx.timers.set_by(Timer::Acks, self.ack_batcher.add(now, index, batching));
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
        positions: &[Range<u64>],
        response: &Response,
    ) {
        let Some(pending) = self.settles.get_mut(&settlement) else { return };
        let (outcome, code) = match response {
            Response::Committed(Outcome::Refused(code)) | Response::Refused(code) => {
                (MessageOutcome::Failed, code.number())
            }
            Response::Unknown(code) => (MessageOutcome::Unknown, code.number()),
            _ => (MessageOutcome::Ok, 0),
        };
        match outcome {
            MessageOutcome::Ok => {
                self.totals.settled += positions.iter().map(count_of).sum::<u64>()
            }
            _ => positions.iter().for_each(|it| pending.outcomes.set(it.clone(), outcome, code)),
        }
        pending.outstanding -= 1;
        if pending.outstanding == 0 {
            self.settles.remove(&settlement).expect("found above").respond(cx);
        }
    }
}
