//! How leases start and end: checkouts, pauses before the next attempt, and dead letters.
//!
//! This is part of [`State::apply`], so all replicas decide alike, and a new leader knows every
//! holder, attempt and pause. Nodes cannot read headers: a consumer that wants another pause names
//! it in its nack (`client/src/received.rs`).

use std::{ops::Range, time::Duration};

use swarmmq_admin::job::JobState;
use swarmmq_protocol::{
    error::Code,
    id::{Address, Attempt, ConsumerId, GroupName, Offset},
    order::Order,
    range_map::Key,
};

use super::{State, ended, is_aged};
use crate::{
    bug::{Bug, Bugs},
    clock::deadline,
    fact::{End, Fact, Lessee},
    group::{Group, Pause, bounds::Bounds, line::Rule, runs::Runs},
    lease::{Cause, Holder, Lease, Loss, Returned, Tenure},
    lease_map::Held,
    message::{Excerpt, Message},
    outcome::Outcome,
};

impl State {
    /// Leases ready messages to `holder`, within the `limits` of messages and bytes. `None`: the
    /// group does not exist.
    pub(crate) fn check_out(
        &mut self,
        (address, name): (&Address, &GroupName),
        holder: Holder,
        limits: (u32, u32),
        runs: Runs,
        bounds: Bounds,
    ) -> Option<Fact> {
        let queue = self.queues.get_mut(address)?;
        let rule = Rule { runs, ..queue.rule_of(name, bounds, &self.group_usages)? };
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
        let offsets = group.check_out((&queue.messages, queue.order), lease, limits, rule);
        group.count(&mut self.group_usages);
        let lessee = Lessee::Holder(holder);
        Some(Fact::Leased { address: address.clone(), group: name.clone(), lessee, offsets })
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
            let begin = |tenure: &mut Tenure| {
                if let Tenure::Pushed { is_begun, .. } = tenure {
                    *is_begun = true;
                }
            };
            for (offset, attempt) in items {
                if group.is_leased(*offset, *attempt) {
                    group.change_tenure(offset.0, begin);
                }
            }
        }
        Outcome::Done
    }

    /// Notes that a consumer is lost, or with `None` that it has returned.
    ///
    /// * `presumed`: a message that it may have begun without reporting it.
    pub(crate) fn set_loss(
        &mut self,
        (address, name): (&Address, &GroupName),
        holder: Holder,
        loss: Option<Loss>,
        presumed: Option<Offset>,
    ) -> Outcome {
        let group = self.queues.get_mut(address).and_then(|queue| queue.groups.get_mut(name));
        let Some(group) = group else { return Outcome::Done };
        group.set_loss(holder, 0..u64::MAX, loss);
        if let Some((Offset(offset), loss)) = presumed.zip(loss) {
            group.set_loss(holder, offset.span(1), Some(Loss { is_presumed: true, ..loss }));
        }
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
        let mut outcome = Outcome::Refused(Code::LeaseLost);
        if let Some(group) = group.filter(|group| group.is_leased(offset, attempt)) {
            group.change_tenure(offset.0, |tenure| {
                if let Tenure::Pushed { duration, .. } = tenure {
                    (*duration, outcome) = (longer.max(*duration), Outcome::Done);
                }
            });
        }
        outcome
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
        let is_last = queue.is_last_failure(group, item, self.bugs);
        let failures = group.failures(offset).saturating_add(item.cause.is_failure().into());
        let pause = match item.cause {
            Cause::Refused { delay: Some(delay) } | Cause::Deferred { delay } => delay,
            Cause::Refused { delay: None } => queue.back_off(failures, offset),
            _ if self.bugs.has(Bug::ReturnOneByOne) => queue.back_off(failures + 1, offset),
            Cause::Released | Cause::Lapsed => Duration::ZERO,
            Cause::Overdue { postponement } => postponement.unwrap_or_default(),
            // With order `total` a pause would let newer messages overtake. With order `key` it
            // delays only messages of the same key.
            Cause::Expired | Cause::Lost { .. } if queue.order == Order::Total => Duration::ZERO,
            Cause::Expired | Cause::Lost { .. } => queue.back_off(failures, offset),
        };
        let (until, set_at) = (deadline(self.time, pause), self.time);
        let first_leased_at = group.first_leased_at(offset);
        let group = queue.groups.get_mut(name).expect("found above");
        let message = queue.messages.at(offset);
        if item.cause.is_failure() {
            group.lose_turn((&queue.messages, queue.order), offset, &message);
        } else if item.cause == Cause::Released {
            group.regain_place(offset, &message);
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
        let message = Excerpt::of(offset, &message);
        let last = match item.cause {
            Cause::Lost { .. } => "its consumer was lost",
            Cause::Expired | Cause::Overdue { .. } => "the lease ran out",
            _ if item.reason.is_empty() => "refused by the consumer",
            _ => &item.reason,
        };
        if item.cause.is_failure() {
            self.note_failure((address, name), offset, last, facts);
            self.plant_at_return((address, name), message.accepted_as);
        }
        if is_last {
            let reason = match failures {
                1 => format!("1 failed attempt: {last}"),
                _ => format!("{failures} failed attempts, the last: {last}"),
            };
            self.dead_letter_message(
                (address, name),
                offset,
                (&reason, item.attempt.0, failures),
                facts,
            );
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
            queue.count_groups(&mut self.group_usages);
        }
    }

    pub(crate) fn settle_ranges(
        &mut self,
        (address, group): (&Address, &GroupName),
        ranges: &[(Offset, u32)],
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let (mut items, mut recent) = (Vec::new(), std::mem::take(&mut self.recent_acks));
        let (time, bugs) = (self.time, self.bugs);
        let mut jobs = Vec::new();
        for (first, count) in ranges {
            jobs.append(&mut self.ending_jobs((address, group), first.0.span((*count).into())));
            self.settle(
                (address, group),
                first.0.span((*count).into()),
                |excerpt, known, lease| {
                    if let Some(consumer) = lease.and_then(Held::consumer) {
                        recent.insert(
                            time,
                            (group, known),
                            acker(consumer, bugs),
                            excerpt.offsets(),
                        );
                    }
                    items.push((excerpt, End::Acknowledged { is_late: lease.is_none() }));
                },
            );
        }
        self.recent_acks = recent;
        if let Some(queue) = self.queues.get_mut(address) {
            queue.raise_floor(group);
        }
        for (job, failures) in &jobs {
            self.follow_end((address, group), (job, *failures), JobState::Succeeded, facts);
        }
        ended((address, group), items, facts)
    }

    /// The runs of offsets that `consumer` is known to have acknowledged in a group, in no order.
    /// That is known for a while, on every replica that has applied it (rule B80).
    ///
    /// Cost: O(recent acknowledgements in the groups of its creator), a few thousand at most.
    pub fn acked_by<'a>(
        &'a self,
        (address, name): (&Address, &'a GroupName),
        consumer: ConsumerId,
    ) -> impl Iterator<Item = Range<u64>> + use<'a> {
        let group = self.queues.get(address).and_then(|queue| queue.groups.get(name));
        let consumer = acker(consumer, self.bugs);
        group.into_iter().flat_map(move |group| self.recent_acks.of((name, group), consumer))
    }

    /// Settles what a group wants of `offsets`, as [`Queue::settle_first`] does. Also deletes the
    /// messages that have waited for nothing else.
    pub(crate) fn settle(
        &mut self,
        (address, group): (&Address, &GroupName),
        mut offsets: Range<u64>,
        mut settled: impl FnMut(Excerpt, &Group, Option<&Lease>),
    ) {
        while !offsets.is_empty()
            && let Some(queue) = self.queues.get_mut(address)
            && let Some(run) = queue.settle_first(group, offsets.clone(), &mut settled)
        {
            offsets.start = run.end;
            self.drop_if_done(address, run);
        }
    }

    /// Deletes those of these stored messages that all groups have settled, and that no minimum age
    /// keeps.
    fn drop_if_done(&mut self, address: &Address, mut offsets: Range<u64>) {
        let time = self.deletion_time();
        while !offsets.is_empty() {
            let queue = &self.queues[address];
            let is_hasty = self.bugs.has(Bug::DeleteAtFirstSettle);
            let hasty = is_hasty.then_some(offsets.start..offsets.start + 1);
            let Some(run) = hasty.or_else(|| queue.first_settled_by_all(offsets.clone())) else {
                return;
            };
            offsets.start = run.end;
            let min_age = queue.settings.min_age;
            if min_age.is_zero() && !is_hasty {
                self.drop_run(address, run);
                continue;
            }
            let is_done = |it: &Message| it.is_redriven || is_aged(time, it.published_at, min_age);
            let done = queue.messages.within(run).filter(|(_, it)| is_done(it)).map(|it| it.0);
            Vec::from_iter(done)
                .into_iter()
                .for_each(|offset| _ = self.drop_message(address, offset));
        }
    }
}

/// Whose acknowledgements those of `consumer` count as.
fn acker(consumer: ConsumerId, bugs: Bugs) -> ConsumerId {
    if bugs.has(Bug::ConfirmAcksOfOthers) { ConsumerId(0) } else { consumer }
}
