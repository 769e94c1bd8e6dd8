//! Sends leased messages to their consumers, one group's turn at a time.

use std::{borrow::Cow, ops::Range, time::Duration};

use swarmmq_admin::history::TraceReason;
use swarmmq_protocol::{
    envelope::Batch,
    frame::DeliverItem,
    id::{Offset, ShardId, Term},
    order::Order,
    range_map::RangeMap,
};
use swarmmq_queues::{
    bug::Bug,
    lease::{Cause, Returned, Tenure},
    message::{Excerpt, Message},
    payload::{NOWHERE, crc32c},
};

use super::{
    Delivered, LeaseTrace, Needs, StepContext, SubscriberId,
    bucket::Spacing,
    group::{Ending, GroupDelivery, LeaseWatch, Unsent},
};
use crate::shard::{
    cache::{Cache, Fetched},
    credit::{Credits, Refund},
    traces::{self, Tracer},
};

/// Sealed bytes after which a group's turn ends and the next group is served.
const TURN_BYTES: u64 = 64 << 10;

/// One turn of one group.
pub(super) struct Sender<'a> {
    pub(super) round: StepContext<'a>,
    /// Shard and term of this leader.
    pub(super) from: (ShardId, Term),
    pub(super) cache: &'a Cache,
    pub(super) credits: &'a mut Credits,
    pub(super) tracer: &'a mut Tracer,
    pub(super) needs: &'a mut Needs,
    /// See [`Store::missing_pause`](crate::shard::Store::missing_pause).
    pub(super) missing_pause: Option<Duration>,
}

/// What has become of the first messages of an entry in the outbox.
enum Sent {
    /// They have left with so many bytes, or need not be sent.
    Done(u64),
    LinkIsFull,
    NotInMemory,
}

impl Sender<'_> {
    /// Sends messages from the outbox. Returns their bytes, and whether more could follow at once.
    pub(super) fn send_some(&mut self, run: &mut GroupDelivery) -> (u64, bool) {
        let pulled_bytes = self.hand_out(&mut run.pulls);
        let (mut bytes, mut waiting) = (0, Vec::new());
        while bytes < TURN_BYTES
            && let Some(mut unsent) = run.outbox.pop_front()
        {
            match self.send_first(run, &mut unsent) {
                Sent::Done(sent) if unsent.offsets.is_empty() => {
                    self.needs.refunds.extend(unsent.paid.filter(|left| !left.is_empty()));
                    bytes += sent;
                }
                Sent::Done(sent) => {
                    run.outbox.push_front(unsent);
                    bytes += sent;
                }
                Sent::LinkIsFull => waiting.push(unsent),
                Sent::NotInMemory => {
                    waiting.push(unsent);
                    break;
                }
            }
        }
        let has_more = bytes >= TURN_BYTES && !run.outbox.is_empty();
        waiting.into_iter().rev().for_each(|unsent| run.outbox.push_front(unsent));
        (pulled_bytes + bytes, has_more)
    }

    /// Sends as many of the first messages of `unsent` as make one batch, and removes them from it.
    fn send_first(&mut self, run: &mut GroupDelivery, unsent: &mut Unsent) -> Sent {
        let StepContext { queue, name, group, .. } = self.round;
        let first = run.watches.within(unsent.offsets.clone()).find(|(_, it)| unsent.is_of(it));
        let Some(((offsets, watch), subscriber)) = first.zip(run.subscriber_of(unsent.consumer))
        else {
            unsent.offsets.start = unsent.offsets.end;
            return Sent::Done(0);
        };
        let (offset, watch) = (offsets.start, *watch);
        let offsets = offset..self.first_behind_gap(run, offsets.clone()).unwrap_or(offsets.end);
        let deferred = self.deferral(offset).map(|delay| Cause::Deferred { delay });
        if let Some(cause) = deferred.or(offsets.is_empty().then_some(Cause::Released)) {
            let unprocessed = Returned::unprocessed(offset, run.recall(offset..offset + 1).attempt);
            run.paces.not_sent(unsent.consumer, 1);
            let key = (queue.address.clone(), name.clone());
            self.needs.give_back(&key, vec![Returned { cause, ..unprocessed }]);
            unsent.offsets.start = offset + 1;
            return Sent::Done(0);
        }
        if !self.credits.has_capacity(subscriber) {
            return Sent::LinkIsFull;
        }
        let (leased, lease) = group.leases.range_of(offset).expect("a watch has its lease");
        // Each dead letter has its own reason.
        let end = if queue.address.is_dead_letter() { offset + 1 } else { leased.end };
        let Some((first, batch)) = self.fetch(offset..end.min(offsets.end)) else {
            return Sent::NotInMemory;
        };
        let Tenure::Pushed { duration, .. } = lease.tenure else {
            unreachable!("the outbox has only pushed leases");
        };
        let bytes = batch.bytes().len();
        let cost = Refund { subscriber, messages: batch.count(), bytes: bytes as i64 };
        match &mut unsent.paid {
            Some(paid) => paid.subtract(cost),
            // It is sent again. The gateway keeps it until the consumer has credit.
            None => self.credits.spend(cost),
        }
        unsent.offsets.start = first.offsets().end;
        self.start_leases(run, (subscriber, watch, duration), &first, &batch);
        let is_dead_letter = queue.address.is_dead_letter();
        let reason = is_dead_letter.then(|| queue.messages.at(offset).dead_reason());
        let item = DeliverItem {
            shard: self.from.0,
            offset: Offset(offset),
            term: self.from.1,
            attempt: watch.attempt,
            failures: group.failures(offset),
            is_suspect: group.is_suspect(offset),
            orders_keys: group.keys.has_runs(),
            lease: duration,
            start_within: self.round.spacing().map_or(Duration::ZERO, Spacing::start_within),
            reason: reason.unwrap_or_default(),
            batch,
        };
        self.credits.choose(subscriber, item.bytes_max() as u32);
        self.needs.delivered.push(Delivered { subscriber, item });
        Sent::Done(bytes as u64)
    }

    /// Notes that the leased messages of `batch` are sent. Their leases count from now.
    fn start_leases(
        &mut self,
        run: &mut GroupDelivery,
        (subscriber, watch, duration): (SubscriberId, LeaseWatch, Duration),
        messages: &Excerpt,
        batch: &Batch,
    ) {
        let gateway = Some(self.round.members[&subscriber].gateway);
        let until = self.round.now.monotonic + duration;
        run.change(messages.offsets(), |watch| {
            if watch.expires_at < until {
                watch.renew(until);
            }
            (watch.gateway, watch.traced) = (gateway, None);
        });
        let lease = LeaseWatch { gateway, ..watch }.trace().expect("it has a gateway");
        for (offsets, reason) in self.trace_delivery(lease, messages, batch).ranges() {
            run.change(offsets, |watch| watch.traced = Some(*reason));
        }
    }

    /// How long a missing message steps aside. Otherwise it would hold up other keys, and its
    /// consumer's credit for other shards (promise P3). With order `total` or runs all have to
    /// wait.
    fn deferral(&self, offset: u64) -> Option<Duration> {
        let queue = self.round.queue;
        let is_missing = || queue.messages.at(offset).place == NOWHERE;
        let can_step_aside = queue.order != Order::Total && !self.round.group.keys.has_runs();
        self.missing_pause.filter(|_| can_step_aside && is_missing())
    }

    /// The first of these leased messages that would overtake one of its key, because that has come
    /// back. The consumer gives back the followers that were sent before it hears of that.
    fn first_behind_gap(&self, run: &GroupDelivery, offsets: Range<u64>) -> Option<u64> {
        let StepContext { queue, group, .. } = self.round;
        if !group.keys.has_runs() || group.retries.is_empty() || !group.has_busy_key() {
            return None;
        }
        let is_back = |offset| {
            !group.leases.contains(&offset)
                || run.watches.get(&offset).is_some_and(|it| it.ending == Some(Ending::Recall))
        };
        let follows_gap = |(offset, message): &(u64, Cow<'_, Message>)| {
            message.key.and_then(|key| group.previous_of_key(key, *offset)).is_some_and(is_back)
        };
        queue.messages.within(offsets).find(follows_gap).map(|(offset, _)| offset)
    }

    /// The first of these stored messages, and those that follow it in memory and in its batch, up
    /// to the bytes of a turn. `None`: the first is not in memory. A read is requested unless its
    /// payload is missing.
    pub(super) fn fetch(&mut self, offsets: Range<u64>) -> Option<(Excerpt, Batch)> {
        let StepContext { state, queue, .. } = self.round;
        let mut messages = queue.messages.within(offsets);
        let (offset, mut last) = messages.next().expect("a leased message is stored");
        if last.place == NOWHERE {
            // The payload is being repaired from another replica.
            return None;
        }
        let (cached, is_trusted) = match self.cache.get_from(last.place, last.length) {
            Fetched::Missing => {
                self.needs.reads.push((last.place, last.length));
                return None;
            }
            Fetched::Written(cached) => (cached, true),
            Fetched::Read(cached) => (cached, state.bugs.has(Bug::SkipReadCheck)),
        };
        let is_intact = |from: usize, message: &Message| {
            let row = cached.get(from..from + message.length as usize);
            row.is_some_and(|row| is_trusted || crc32c(row) == message.crc)
        };
        let (first, is_first_intact) = (Excerpt::of(offset, &last), is_intact(0, &last));
        let mut end = last.length as usize;
        for (_, next) in messages {
            if end as u64 >= TURN_BYTES || !last.is_followed_by(&next) || !is_intact(end, &next) {
                break;
            }
            (end, last) = (end + next.length as usize, next);
        }
        let batch = Batch::new(last.head.clone(), cached.slice(..end));
        let Some(batch) = batch.ok().filter(|_| is_first_intact) else {
            self.needs.corrupt.push((queue.address.clone(), Offset(offset)));
            return None;
        };
        Some((Excerpt { count: batch.count().into(), ..first }, batch))
    }

    /// Measures the delivery of `batch`, and records it for the messages that have a reason.
    /// Returns those reasons, by offset.
    pub(super) fn trace_delivery(
        &mut self,
        lease: LeaseTrace,
        messages: &Excerpt,
        batch: &Batch,
    ) -> RangeMap<u64, TraceReason> {
        let StepContext { now, name, queue, .. } = self.round;
        let has_failed = lease.attempt.0 > 1 || messages.accepted_as.0 != messages.offset;
        let waited = now.wall.since(messages.published_at);
        let of_all = match has_failed {
            true => Some(TraceReason::Failed),
            false => traces::slow(waited, &self.tracer.settings),
        };
        let reasons = self.tracer.reasons(batch, messages.offset, of_all);
        // Both times are cut to milliseconds. Zero would claim less than 0.1 ms.
        let waited = waited.max(Duration::from_micros(501));
        self.tracer.counts.count(&queue.address, |it| {
            it.leases += messages.count;
            it.deliver.add(waited, if has_failed { 0 } else { messages.count });
        });
        if !has_failed {
            let chosen = reasons.ranges().find(|(_, reason)| **reason != TraceReason::Slow);
            let exemplar = chosen.map(|(it, _)| (messages.single(it.start).id, now.wall));
            self.tracer.deliver.add(Some(&queue.address), waited, messages.count, exemplar);
        }
        for (offsets, reason) in reasons.ranges() {
            let lease = LeaseTrace { reason: Some(*reason), ..lease };
            self.tracer.delivered(now, (&queue.address, name), messages.part(offsets), lease);
        }
        reasons
    }
}
