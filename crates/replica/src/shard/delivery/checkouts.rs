//! Decides which consumers get how many messages, and proposes their checkouts. `apply` then
//! selects the messages.
//!
//! A checkout goes into the same entry as the publish or the acknowledgement that makes its
//! messages ready, so a delivery needs no further round and no further sync. Until the commit it
//! holds the credit for as many messages as it expects.

use std::{collections::VecDeque, ops::Range};

use swarmmq_protocol::{id::Offset, order::Order, range_map::count_of, time::Instant};
use swarmmq_queues::{event::Event, lease::Holder};

use super::{
    StepContext, SubscriberId,
    bucket::Payment,
    group::{GroupDelivery, LeaseWatch, Unsent},
    returns::ReturnedRun,
};
use crate::shard::credit::{Credits, Refund};

/// Most messages in one turn of a consumer that is not alone.
const SHARE_MAX: usize = 128;
/// Most messages in the uncommitted checkouts of a group that leases them one by one: they have
/// keys in order, or have come back. So many take every replica some 5 ms, beside a backlog of
/// millions.
const SINGLES_PENDING_MAX: u32 = 1024;
/// Most messages in the uncommitted checkouts of a queue that leases runs, in even parts for its
/// groups. No part is smaller than [`SINGLES_PENDING_MAX`].
const RUNS_PENDING_MAX: u32 = 65_536;
/// Subscriptions that a group inspects before it ends a plan, if that has a checkout. Each turn can
/// pass over all of them.
const INSPECTED_MAX: usize = 8192;

/// A checkout that is not committed yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingCheckout {
    /// The credit that it holds.
    pub(super) held: Refund,
    /// How many of its messages were ready when it was proposed.
    of_ready: u32,
    /// What the rate has paid, if it is for one message.
    payment: Option<Payment>,
    /// How many of its messages are meant to follow others of their keys.
    pub(super) followers: u32,
    /// Most sealed bytes that it may lease.
    pub(super) bytes_max: u32,
}

impl PendingCheckout {
    /// One that holds no credit yet.
    pub(super) fn empty(subscriber: SubscriberId) -> Self {
        let held = Refund { subscriber, messages: 0, bytes: 0 };
        Self { held, of_ready: 0, payment: None, followers: 0, bytes_max: u32::MAX }
    }
}

impl GroupDelivery {
    /// Number of ready messages that uncommitted checkouts will take.
    pub(super) fn promised(&self) -> u32 {
        self.pending.iter().map(|pending| pending.of_ready).sum()
    }

    /// Number of messages that new checkouts may have. The commit of one lets the group plan again.
    fn allowance(&self, round: &StepContext<'_>) -> u32 {
        let has_retries = round.group.retries.len() > SINGLES_PENDING_MAX as usize;
        let has_singles =
            round.queue.order == Order::Key || round.group.has_busy_key() || has_retries;
        let part = if has_singles { 0 } else { RUNS_PENDING_MAX / round.queue.groups.len() as u32 };
        let max = part.max(SINGLES_PENDING_MAX);
        let pending = self.pending.iter().map(|pending| pending.held.messages);
        round.allowance(self.bucket).min(pending.fold(max, u32::saturating_sub))
    }

    fn has_credit(&self, credits: &Credits) -> bool {
        self.rotation.iter().any(|subscriber| credits.allows(subscriber))
    }

    /// Divides the messages that are ready, or about to be, among the consumers with
    /// credit. Returns the checkouts to propose, and whether messages are left for which there is
    /// no credit.
    pub(super) fn plan(
        &mut self,
        round: &StepContext<'_>,
        credits: &mut Credits,
    ) -> (Vec<(Holder, Event)>, bool) {
        let followers_max = self.followers_max(round);
        self.has_followers = followers_max > 0;
        let (allowance, spacing) = (self.allowance(round), round.spacing());
        let StepContext { now, time, queue, group, .. } = *round;
        let pause_end = group.next_pause_end(time).filter(|_| !self.rotation.is_empty());
        self.retry_at = pause_end.map(|end| now.monotonic + end.since(time));
        // Messages of a lost consumer come back before newer ones are delivered.
        // So do those that an uncommitted checkout takes for a subscription that has ended.
        let is_orphaned =
            |pending: &PendingCheckout| !self.rotation.contains(pending.held.subscriber);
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
        let mut expected = std::mem::take(&mut self.expected);
        // Such a message can turn out to be a duplicate, and the bucket would have paid for it.
        expected.retain(|_| spacing.is_none());
        let (mut planned, mut has_more) = self.divide(round, credits, &expected, allowance);
        if !has_more && followers_max > 0 {
            let total_max = allowance.min(followers_max.saturating_add(expected.len() as u32));
            self.add_followers(round, credits, &mut planned, total_max);
            // Followers may wait for the rate.
            has_more = spacing.is_some() && allowance == 0;
        }
        expected.clear();
        self.expected = expected;
        let count = planned.iter().map(|it| it.held.messages).sum();
        let payment = self.bucket.spend(now.monotonic, spacing, count);
        let is_throttled = has_more && count == allowance;
        if let Some(at) = self.bucket.refilled_at(now.monotonic, spacing).filter(|_| is_throttled) {
            self.retry_by(at);
        }
        self.pending.extend(planned.iter().map(|it| PendingCheckout { payment, ..*it }));
        if count > 0 {
            self.planned_at = Some(now.monotonic);
        }
        let checkouts = planned.into_iter().map(|it| self.event_of(round, it));
        (checkouts.collect(), has_more && !is_throttled)
    }

    fn event_of(&self, round: &StepContext<'_>, checkout: PendingCheckout) -> (Holder, Event) {
        let PendingCheckout { held, followers, bytes_max, .. } = checkout;
        let (holder, max) = (round.members[&held.subscriber].holder, held.messages);
        let (address, group) = (round.queue.address.clone(), round.name.clone());
        let bounds = round.state.bounds_of(round.group);
        if !round.group.keys.has_runs() {
            return (holder, Event::Checkout { address, group, holder, max, bounds });
        }
        let runs = self.runs_for(round, holder.consumer, max - followers);
        (holder, Event::RunsCheckout { address, group, holder, max, bytes_max, runs, bounds })
    }

    /// Gives up to `allowance` of the ready and the `expected` messages to the consumers, in turns.
    /// Returns what each gets, and whether messages are left.
    ///
    /// A turn is one message until each consumer has had one. Then it is an even part of the rest.
    fn divide(
        &mut self,
        round: &StepContext<'_>,
        credits: &mut Credits,
        expected: &VecDeque<u32>,
        mut allowance: u32,
    ) -> (Vec<PendingCheckout>, bool) {
        let (promised, consumers) = (self.promised() as usize, self.rotation.len());
        let all = || {
            let ready = round.ready().skip(promised).map(|bytes| (bytes, 1));
            ready.chain(expected.iter().map(|bytes| (*bytes, 0)))
        };
        let (mut waiting, mut planned) = (all().peekable(), Vec::<PendingCheckout>::new());
        let (mut share, mut served) = (if consumers == 1 { u32::MAX } else { 1 }, 0);
        let mut inspected = 0;
        while waiting.peek().is_some() && allowance > 0 && inspected < INSPECTED_MAX {
            let Some(subscriber) = self.next_subscriber(round, credits, &mut inspected) else {
                break;
            };
            if served == consumers && consumers > 1 {
                let rest = all().skip(served).take(consumers * SHARE_MAX).count();
                share = (rest / consumers).max(1) as u32;
            }
            let consumer = round.members[&subscriber].holder.consumer;
            // An idle consumer starts with a small window again.
            self.paces.sent(round.now.monotonic, consumer, 0);
            let capacity = Some(self.paces.capacity(consumer))
                .filter(|capacity| consumers > 1 && *capacity > 0);
            let (messages_max, bytes_max) = credits.left(subscriber);
            let messages_max =
                messages_max.min(share).min(allowance).min(capacity.unwrap_or(share));
            let (mut taken, mut of_ready) = (Refund { subscriber, messages: 0, bytes: 0 }, 0);
            while taken.messages < messages_max
                && taken.bytes < bytes_max
                && let Some((bytes, is_ready)) = waiting.next()
            {
                (taken.messages, taken.bytes) =
                    (taken.messages + 1, taken.bytes + i64::from(bytes));
                of_ready += is_ready;
            }
            credits.spend(taken);
            self.paces.sent(round.now.monotonic, consumer, taken.messages);
            (allowance, served) = (allowance - taken.messages, served + 1);
            match planned.binary_search_by_key(&subscriber, |it| it.held.subscriber) {
                Ok(at) => {
                    let earlier = &mut planned[at];
                    earlier.held.messages += taken.messages;
                    earlier.held.bytes += taken.bytes;
                    earlier.of_ready += of_ready;
                }
                Err(at) => planned.insert(
                    at,
                    PendingCheckout { held: taken, of_ready, ..PendingCheckout::empty(subscriber) },
                ),
            }
        }
        (planned, waiting.peek().is_some())
    }

    pub(super) fn retry_by(&mut self, latest: Instant) {
        self.retry_at = Some(self.retry_at.map_or(latest, |at| at.min(latest)));
    }

    /// The subscription that receives the next message, in rotation. Skips consumers that have
    /// enough messages while others make progress.
    fn next_subscriber(
        &mut self,
        round: &StepContext<'_>,
        credits: &Credits,
        inspected: &mut usize,
    ) -> Option<SubscriberId> {
        let now = round.now.monotonic;
        let is_alone = self.rotation.len() < 2;
        let has_enough =
            |id: &SubscriberId| self.paces.has_enough(now, round.members[id].holder.consumer);
        let (first, found) = {
            let all = self.rotation.iter().inspect(|_| *inspected += 1);
            let mut with_credit = all.filter(|id| credits.allows(*id)).peekable();
            (*with_credit.peek()?, with_credit.find(|id| is_alone || !has_enough(id)))
        };
        let subscriber = match found {
            Some(found) => found,
            None => match self.paces.patience_ends(now) {
                None => first,
                Some(end) => {
                    self.retry_by(end);
                    return None;
                }
            },
        };
        self.rotation.served(subscriber);
        Some(subscriber)
    }

    /// The oldest pending checkout is committed, and has leased these messages. Returns the credit
    /// that it has not used, and the messages that go back because their subscription has ended.
    pub(super) fn checked_out(
        &mut self,
        round: &StepContext<'_>,
        holder: Holder,
        leased: &[Range<u64>],
    ) -> (Option<Refund>, Vec<ReturnedRun>) {
        let StepContext { now, queue, group, .. } = *round;
        let pending = self.pending.pop_front();
        let payment = pending.and_then(|it| it.payment);
        self.refundable = leased.first().map(|it| Offset(it.start)).zip(payment);
        payment.filter(|_| leased.is_empty()).into_iter().for_each(|it| self.bucket.refund(it));
        let mut held = pending.map(|pending| pending.held);
        let receiver = self.subscriber_of(holder.consumer);
        let mut recalled = Vec::new();
        for offsets in leased.iter().flat_map(|offsets| group.alike(offsets.clone())) {
            debug_assert!(group.leases.contains(&offsets.start), "{offsets:?} are leased");
            let (consumer, attempt) = (holder.consumer, group.attempt(offsets.start));
            let watch = LeaseWatch::new(consumer, attempt, now.monotonic, queue.settings.lease);
            self.watch(offsets.clone(), watch);
            let Some(held) = held.as_mut().filter(|held| receiver == Some(held.subscriber)) else {
                recalled.push(self.recall(offsets));
                continue;
            };
            let lengths =
                queue.messages.within(offsets.clone()).map(|(_, it)| i64::from(it.length));
            let paid =
                Refund { messages: count_of(&offsets) as u32, bytes: lengths.sum(), ..*held };
            held.subtract(paid);
            self.outbox.push_back(Unsent { offsets, consumer, attempt, paid: Some(paid) });
        }
        self.paces.not_sent(holder.consumer, held.map_or(0, |unused| unused.messages));
        (held.filter(|unused| !unused.is_empty()), recalled)
    }
}
