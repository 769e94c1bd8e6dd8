//! Adds followers to the checkouts of a group that leases [runs](swarmmq_queues::group::runs) of
//! keys.
//!
//! A consumer that is alone keeps its keys for as long as they have messages. Among several, a key
//! is free again after each run, so that a new or idle consumer gets its part.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_protocol::{id::ConsumerId, order::Order};
use swarmmq_queues::{
    group::{Group, runs::Runs},
    queue::Queue,
};

use super::{
    JoinedConsumer, StepContext, SubscriberId, checkouts::PendingCheckout, group::GroupDelivery,
};
use crate::shard::credit::{Credits, Refund};

/// Time without a checkout after which consumers of order `total` continue their keys although
/// there are several. A program may wait for more messages before it settles any.
const STANDSTILL: Duration = Duration::from_millis(20);
/// Steps for counting the messages that wait.
const COUNT_STEPS: usize = 64;

impl GroupDelivery {
    /// Most messages of one key that `consumer` wants to hold. A client of release 0.2 does not say
    /// that. It expects any number with order `total`, and one with order `key`.
    pub(super) fn per_key(&self, queue: &Queue, consumer: ConsumerId) -> u32 {
        let by_order = if queue.order == Order::Total { u32::MAX } else { 1 };
        self.consumers.get(&consumer).and_then(|it| it.per_key).unwrap_or(by_order)
    }

    /// Whether any new message can be leased at once, whatever its key.
    pub(super) fn continues_keys(
        &self,
        queue: &Queue,
        group: &Group,
        members: &BTreeMap<SubscriberId, JoinedConsumer>,
    ) -> bool {
        let wants_runs = |it| self.per_key(queue, members[&it].holder.consumer) > 1;
        group.has_busy_key()
            && group.keys.has_runs()
            && self.rotation.len() == 1
            && self.rotation.iter().all(wants_runs)
    }

    /// What a checkout for `consumer` may do, for which `leading` messages are ready.
    pub(super) fn runs_for(
        &self,
        round: &StepContext<'_>,
        consumer: ConsumerId,
        leading: u32,
    ) -> Runs {
        let extends = self.rotation.len() == 1 || leading == 0;
        let leading_max = if extends { u32::MAX } else { leading };
        Runs { per_key: self.per_key(round.queue, consumer), leading_max, extends }
    }

    /// Number of messages that may wait behind others of their keys, and that no checkout plans
    /// for. It can be too high.
    pub(super) fn followers_max(&self, round: &StepContext<'_>) -> u32 {
        let StepContext { queue, group, .. } = *round;
        if !group.keys.has_runs() || !queue.messages.has_keys() {
            return 0;
        }
        let (lag, is_cut) = queue.bounded_lag(group, &mut { COUNT_STEPS });
        let pending: u64 = self.pending.iter().map(|it| u64::from(it.held.messages)).sum();
        let unleased = lag.saturating_sub(group.leases.len() as u64 + pending);
        if is_cut { u32::MAX } else { unleased.try_into().unwrap_or(u32::MAX) }
    }

    /// Lets the `planned` checkouts take followers with the credit that is left, until they have
    /// `total_max` messages together. Without any, it plans some for the holders of keys.
    pub(super) fn add_followers(
        &mut self,
        round: &StepContext<'_>,
        credits: &mut Credits,
        planned: &mut Vec<PendingCheckout>,
        total_max: u32,
    ) {
        let mut left = total_max.saturating_sub(planned.iter().map(|it| it.held.messages).sum());
        if left == 0 {
            return;
        }
        if planned.is_empty() {
            let holders = self.holders_to_continue(round, credits).into_iter().take(left as usize);
            planned.extend(holders.map(PendingCheckout::empty));
        }
        let mean_bytes = (round.queue.bytes / round.queue.count().max(1)).max(1) as i64;
        let is_alone = self.rotation.len() == 1;
        for (others, checkout) in (1..=planned.len() as u32).rev().zip(planned) {
            let subscriber = checkout.held.subscriber;
            let consumer = round.members[&subscriber].holder.consumer;
            let (messages_left, bytes_left) = credits.left(subscriber);
            if self.per_key(round.queue, consumer) == 1 || bytes_left <= 0 {
                continue;
            }
            let fitting = u32::try_from(bytes_left / mean_bytes).unwrap_or(u32::MAX);
            let capacity = if is_alone { u32::MAX } else { self.paces.capacity(consumer) };
            // A rate is paid in advance, so only for a message that is known to be there.
            let wanted = if round.spacing().is_some() { 0 } else { left / others };
            let least = u32::from(checkout.held.messages == 0);
            let messages = wanted.min(messages_left).min(fitting).min(capacity).max(least);
            let bytes_max = checkout.held.bytes + bytes_left;
            let bytes = bytes_left.min(i64::from(messages) * mean_bytes);
            credits.spend(Refund { subscriber, messages, bytes });
            self.paces.sent(round.now.monotonic, consumer, messages);
            checkout.followers = messages;
            checkout.bytes_max = bytes_max.try_into().unwrap_or(u32::MAX);
            checkout.held.messages += messages;
            checkout.held.bytes += bytes;
            left -= messages;
        }
    }

    /// The subscriptions with credit that hold a key whose next message they can get now.
    fn holders_to_continue(
        &mut self,
        round: &StepContext<'_>,
        credits: &Credits,
    ) -> BTreeSet<SubscriberId> {
        let StepContext { now, state, queue, group, .. } = *round;
        let is_alone = self.rotation.len() == 1;
        if !is_alone {
            if queue.order != Order::Total || !self.pending.is_empty() || group.leases.is_empty() {
                return BTreeSet::new();
            }
            let standstill_at = self.planned_at.map(|at| at + STANDSTILL);
            if let Some(at) = standstill_at.filter(|at| now.monotonic < *at) {
                self.retry_by(at);
                return BTreeSet::new();
            }
        }
        let with_credit = |consumer| self.subscriber_of(consumer).filter(|it| credits.allows(*it));
        let per_key =
            |it| if with_credit(it).is_some() { self.per_key(round.queue, it) } else { 0 };
        let holders =
            group.holders_of_followers(queue.indexed(), state.next_limits(group), per_key);
        holders.filter_map(with_credit).take(if is_alone { 1 } else { usize::MAX }).collect()
    }
}
