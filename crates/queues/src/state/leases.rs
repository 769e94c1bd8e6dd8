//! How leases start and end: checkouts, pauses before the next attempt, and dead letters.
//!
//! This is part of [`State::apply`], so all replicas decide alike, and a new leader knows every
//! holder, attempt and pause. Nodes cannot read headers: a consumer that wants another pause names
//! it in its nack (`client/src/received.rs`).

use std::time::Duration;

use swarmmq_protocol::{
    error::Code,
    id::{Address, Attempt, GroupName, Offset},
    limits::BATCH_MESSAGES_MAX,
    order::Order,
};

use super::{State, ended, is_aged};
use crate::{
    bug::Bug,
    clock::deadline,
    fact::{End, Fact, Lessee},
    group::{Pause, line::Rule},
    lease::{Cause, Holder, Lease, Loss, Returned, Tenure},
    message::Excerpt,
    outcome::Outcome,
    queue::retries::back_off,
};

impl State {
    /// Leases at most `max` ready messages to `holder`. `None`: the group does not exist.
    pub(crate) fn check_out(
        &mut self,
        (address, name): (&Address, &GroupName),
        holder: Holder,
        max: u32,
    ) -> Option<Fact> {
        let rule = self.rule_of(address)?;
        let queue = self.queues.get_mut(address).expect("it has a rule");
        let group = queue.groups.get_mut(name)?;
        let lease = Lease {
            since: self.time,
            tenure: Tenure::Pushed {
                holder,
                is_begun: false,
                duration: queue.settings.lease,
                loss: None,
            },
        };
        let leased = group.check_out((&queue.messages, queue.order), lease, (max, u32::MAX), rule);
        let (lessee, offsets) = (Lessee::Holder(holder), leased.into_iter().map(Offset).collect());
        Some(Fact::Leased { address: address.clone(), group: name.clone(), lessee, offsets })
    }

    /// How checkouts select the messages of `address`. `None`: it has no queue here.
    pub(crate) fn rule_of(&self, address: &Address) -> Option<Rule> {
        let max_age = self.queues.get(address)?.settings.max_age;
        Some(Rule { batches_keys: false, max_age })
    }

    /// Marks the leases in `items` as begun.
    pub(crate) fn begin(
        &mut self,
        address: &Address,
        name: &GroupName,
        items: &[(Offset, Attempt)],
    ) -> Outcome {
        let queue = self.queues.get_mut(address);
        if let Some(group) = queue.and_then(|queue| queue.groups.get_mut(name)) {
            for (offset, attempt) in items {
                if group.is_leased(*offset, *attempt)
                    && let Some(lease) = group.leases.get_mut(&offset.0)
                    && let Tenure::Pushed { is_begun, .. } = &mut lease.tenure
                {
                    *is_begun = true;
                }
            }
        }
        Outcome::Done
    }

    /// Notes that a consumer is lost, or with `None` that it has returned.
    pub(crate) fn set_loss(
        &mut self,
        (address, name): (&Address, &GroupName),
        holder: Holder,
        loss_of: impl Fn(u64) -> Option<Loss>,
    ) -> Outcome {
        let group = self.queues.get_mut(address).and_then(|queue| queue.groups.get_mut(name));
        group.into_iter().for_each(|group| group.set_loss(holder, &loss_of));
        Outcome::Done
    }

    /// Notes that the holder of a pushed lease extends it by `longer` at a time.
    pub(crate) fn prolong(
        &mut self,
        (address, name): (&Address, &GroupName),
        (offset, attempt): (Offset, Attempt),
        longer: Duration,
    ) -> Outcome {
        let group = self.queues.get_mut(address).and_then(|queue| queue.groups.get_mut(name));
        let group = group.filter(|group| group.is_leased(offset, attempt));
        match group.and_then(|group| group.leases.get_mut(&offset.0)) {
            Some(Lease { tenure: Tenure::Pushed { duration, .. }, .. }) => {
                *duration = longer.max(*duration);
                Outcome::Done
            }
            _ => Outcome::Refused(Code::LeaseLost),
        }
    }

    /// Ends the lease that `item` names, counts the attempt, and sets the time of the next one.
    /// `None`: that lease has ended before.
    pub(crate) fn give_back(
        &mut self,
        address: &Address,
        name: &GroupName,
        item: &Returned,
        facts: &mut Vec<Fact>,
    ) -> Option<(Excerpt, End)> {
        let queue = self.queues.get_mut(address)?;
        let group = queue.groups.get(name).filter(|group| group.is_ended_by(item, self.time))?;
        let offset = item.offset.0;
        let is_last = queue.is_last_failure(group, item);
        let failures = group.failures(offset).saturating_add(item.cause.is_failure().into());
        let pause = match item.cause {
            Cause::Refused { delay: Some(delay) } | Cause::Deferred { delay } => delay,
            Cause::Refused { delay: None } => back_off(&queue.settings, failures, offset),
            _ if self.bugs.has(Bug::ReturnOneByOne) => {
                back_off(&queue.settings, failures + 1, offset)
            }
            Cause::Released | Cause::Lapsed => Duration::ZERO,
            Cause::Overdue { postponement } => postponement.unwrap_or_default(),
            // With order `total` a pause would let newer messages overtake. With order `key` it
            // delays only messages of the same key.
            Cause::Expired | Cause::Lost { .. } if queue.order == Order::Total => Duration::ZERO,
            Cause::Expired | Cause::Lost { .. } => back_off(&queue.settings, failures, offset),
        };
        let (until, set_at) = (deadline(self.time, pause), self.time);
        let first_leased_at = group.first_leased_at(offset);
        let group = queue.groups.get_mut(name).expect("found above");
        if item.cause.is_failure() {
            group.lose_turn((&queue.messages, queue.order), offset);
        } else if item.cause == Cause::Released {
            group.regain_place((&queue.messages, queue.order), offset);
        }
        let is_retry = match queue.order {
            Order::Key => false,
            _ if self.bugs.has(Bug::ServeRetriesFirst) => false,
            _ if !pause.is_zero() => true,
            // What a lost or silent consumer held keeps its place.
            Order::Total => matches!(item.cause, Cause::Refused { .. }),
            Order::None => item.cause.is_failure(),
        };
        let standing = is_retry.then(|| group.rotation.next_retry());
        group.put_back((&queue.messages, queue.order), offset, |retry| {
            retry.standing = standing.unwrap_or(retry.standing);
            retry.failures = failures;
            retry.pause = (!pause.is_zero()).then_some(Pause { until, set_at });
            if item.cause.is_failure() {
                retry.is_suspect = matches!(item.cause, Cause::Lost { .. });
                retry.first_leased_at = Some(first_leased_at);
            }
        });
        let message = Excerpt::of(offset, &queue.messages.at(offset));
        if is_last {
            let last = match item.cause {
                Cause::Lost { .. } => "its consumer was lost",
                Cause::Expired | Cause::Overdue { .. } => "the lease ran out",
                _ if item.reason.is_empty() => "refused by the consumer",
                _ => &item.reason,
            };
            let reason = format!("{failures} failed attempts, the last: {last}");
            self.dead_letter_message((address, name), offset, (&reason, item.attempt.0), facts);
        }
        Some((message, End::Returned { cause: item.cause, is_last }))
    }

    /// Ends all leases without a failure. For a restored cluster, which their holders never reach.
    pub fn release_all(&mut self) {
        for queue in self.queues.values_mut() {
            for group in queue.groups.values_mut() {
                while let Some(offset) = group.leases.first_key() {
                    group.put_back((&queue.messages, queue.order), offset, |_| {});
                }
            }
        }
    }

    pub(crate) fn settle_ranges(
        &mut self,
        (address, group): (&Address, &GroupName),
        ranges: &[(Offset, u32)],
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let mut items = Vec::new();
        for (first, count) in ranges {
            items.reserve(BATCH_MESSAGES_MAX.min(*count as usize));
            for offset in first.0..first.0.saturating_add(u64::from(*count)) {
                let settled = self.settle(address, group, offset);
                items.extend(
                    settled.map(|(it, is_leased)| (it, End::Acknowledged { is_late: !is_leased })),
                );
            }
        }
        if let Some(queue) = self.queues.get_mut(address) {
            queue.raise_floor(group);
        }
        ended((address, group), items, facts)
    }

    /// See [`Queue::settle`]. Also deletes the message if that was all it waited for.
    pub(crate) fn settle(
        &mut self,
        address: &Address,
        group: &GroupName,
        offset: u64,
    ) -> Option<(Excerpt, bool)> {
        let time = self.deletion_time();
        let queue = self.queues.get_mut(address)?;
        let (message, is_leased) = queue.settle(group, offset)?;
        let all = queue.settled_by_all(offset) || self.bugs.has(Bug::DeleteAtFirstSettle);
        let is_old = || is_aged(time, message.published_at, queue.settings.min_age);
        if all && (is_old() || queue.messages.at(offset).is_redriven) {
            self.drop_message(address, offset);
        }
        Some((message, is_leased))
    }
}
