//! Decides which consumers get how many messages, and proposes their checkouts. `apply` then
//! selects the messages.
//!
//! A checkout goes into the same entry as the publish or the acknowledgement that makes its
//! messages ready, so a delivery needs no further round and no further sync. Until the commit it
//! holds the credit for as many messages as it expects.

use std::collections::BTreeMap;

use swarmmq_protocol::{id::Offset, order::Order, time::Instant};
use swarmmq_queues::lease::{Holder, Returned};

use super::{
    StepContext, SubscriberId,
    bucket::Payment,
    group::{GroupDelivery, LeaseWatch},
};
use crate::replica::credit::{Credits, Refund};

/// A checkout that is not committed yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingCheckout {
    /// The credit that it holds.
    pub(super) held: Refund,
    /// How many of its messages were ready when it was proposed.
    of_ready: u32,
    /// What the rate has paid, if it is for one message.
    payment: Option<Payment>,
}

impl GroupDelivery {
    /// Number of ready messages that uncommitted checkouts will take.
    pub(super) fn promised(&self) -> u32 {
        self.pending.iter().map(|pending| pending.of_ready).sum()
    }

    fn has_credit(&self, credits: &Credits) -> bool {
        self.rotation.iter().any(|subscriber| credits.allows(*subscriber))
    }

    /// Divides the messages that are ready, or about to be, among the consumers with
    /// credit. Returns the checkouts to propose, and whether messages are left for which there is
    /// no credit.
    pub(super) fn plan(
        &mut self,
        round: &StepContext<'_>,
        credits: &mut Credits,
    ) -> (Vec<(Holder, u32)>, bool) {
        let (allowance, spacing) = (round.allowance(self.bucket), round.spacing());
        let StepContext { now, time, queue, group, members, .. } = *round;
        let pause_end = group.next_pause_end(time).filter(|_| !self.rotation.is_empty());
        self.retry_at = pause_end.map(|end| now.monotonic + end.since(time));
        // Messages of a lost consumer come back before newer ones are delivered.
        self.lost.retain(|lost| self.watches.values().any(|watch| watch.consumer == *lost));
        // So do those that an uncommitted checkout takes for a subscription that has ended.
        let is_orphaned =
            |pending: &PendingCheckout| !self.rotation.contains(&pending.held.subscriber);
        let will_return = || !self.lost.is_empty() || self.pending.iter().any(is_orphaned);
        let is_paused = group.controls.controls.is_paused(time);
        if self.rotation.is_empty() || is_paused || queue.order == Order::Total && will_return() {
            self.expected.clear();
            return (Vec::new(), false);
        }
        if !self.has_credit(credits) {
            self.expected.clear();
            return (Vec::new(), round.ready().next().is_some());
        }
        let ready = round.ready().skip(self.promised() as usize);
        let mut expected = std::mem::take(&mut self.expected);
        // Such a message can turn out to be a duplicate, and the bucket would have paid for it.
        expected.retain(|_| spacing.is_none());
        let mut planned: BTreeMap<SubscriberId, PendingCheckout> = BTreeMap::new();
        let (mut has_more, mut is_throttled) = (false, false);
        let all = ready.map(|bytes| (bytes, 1)).chain(expected.drain(..).map(|bytes| (bytes, 0)));
        let mut count = 0;
        for (bytes, of_ready) in all {
            if count == allowance {
                is_throttled = true;
                break;
            }
            let Some(subscriber) = self.next_subscriber(round, credits) else {
                has_more = true;
                break;
            };
            count += 1;
            credits.spend(subscriber, bytes);
            self.paces.sent(now.monotonic, members[&subscriber].holder.consumer);
            let held = Refund { subscriber, messages: 0, bytes: 0 };
            let pending = planned.entry(subscriber).or_insert(PendingCheckout {
                held,
                of_ready: 0,
                payment: None,
            });
            pending.held.messages += 1;
            pending.held.bytes += i64::from(bytes);
            pending.of_ready += of_ready;
        }
        self.expected = expected;
        let payment = self.bucket.spend(now.monotonic, spacing, count);
        planned.values_mut().for_each(|pending| pending.payment = payment);
        if let Some(at) = self.bucket.refilled_at(now.monotonic, spacing).filter(|_| is_throttled) {
            self.retry_by(at);
        }
        assert_eq!(planned.values().map(|it| it.held.messages).sum::<u32>(), count);
        self.pending.extend(planned.values());
        let checkout =
            |(id, pending): (&_, &PendingCheckout)| (members[id].holder, pending.held.messages);
        (planned.iter().map(checkout).collect(), has_more)
    }

    fn retry_by(&mut self, latest: Instant) {
        self.retry_at = Some(self.retry_at.map_or(latest, |at| at.min(latest)));
    }

    /// The subscription that receives the next message, in rotation. Skips consumers that have
    /// enough messages while others make progress.
    fn next_subscriber(
        &mut self,
        round: &StepContext<'_>,
        credits: &Credits,
    ) -> Option<SubscriberId> {
        let now = round.now.monotonic;
        let is_alone = self.rotation.len() < 2;
        let has_enough =
            |id: &SubscriberId| self.paces.has_enough(now, round.members[id].holder.consumer);
        let mut with_credit =
            self.rotation.iter().enumerate().filter(|(_, id)| credits.allows(**id));
        let first = with_credit.clone().next()?;
        let (at, subscriber) = match with_credit.find(|(_, id)| is_alone || !has_enough(id)) {
            Some(found) => found,
            None => match self.paces.patience_ends(now) {
                None => first,
                Some(end) => {
                    self.retry_by(end);
                    return None;
                }
            },
        };
        let subscriber = *subscriber;
        self.rotation.rotate_left(at + 1);
        Some(subscriber)
    }

    /// The oldest pending checkout is committed, and has leased these messages. Returns the credit
    /// that it has not used, and the messages that go back because their subscription has ended.
    pub(super) fn checked_out(
        &mut self,
        round: &StepContext<'_>,
        holder: Holder,
        leased: &[Offset],
    ) -> (Option<Refund>, Vec<Returned>) {
        let StepContext { now, queue, group, .. } = *round;
        let pending = self.pending.pop_front();
        self.refundable = leased.first().copied().zip(pending.and_then(|it| it.payment));
        let mut held = pending.map(|pending| pending.held);
        let receiver = self.subscriber_of(holder.consumer);
        let mut recalled = Vec::new();
        for Offset(offset) in leased {
            debug_assert!(group.leases.contains_key(offset), "the fact names {offset} as leased");
            let (attempt, lease) = (group.attempt(*offset), queue.settings.lease);
            let watch = LeaseWatch::new(holder.consumer, attempt, now.monotonic, lease);
            let Some(held) = held.as_mut().filter(|held| receiver == Some(held.subscriber)) else {
                self.watch(*offset, watch);
                recalled.push(self.recall(*offset));
                continue;
            };
            let paid =
                Refund { messages: 1, bytes: queue.messages.at(*offset).length.into(), ..*held };
            (held.messages, held.bytes) =
                (held.messages.saturating_sub(1), held.bytes - paid.bytes);
            self.watch(*offset, LeaseWatch { paid: Some(paid), ..watch });
            self.outbox.push_back(*offset);
        }
        self.paces.not_sent(holder.consumer, held.map_or(0, |unused| unused.messages));
        (held.filter(|unused| (unused.messages, unused.bytes) != (0, 0)), recalled)
    }
}
