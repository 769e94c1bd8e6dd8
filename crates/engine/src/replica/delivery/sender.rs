//! Sends leased messages to their consumers, one group's turn at a time.

use std::time::Duration;

use bytes::Bytes;
use swarmmq_admin::history::TraceReason;
use swarmmq_protocol::{envelope, id::Offset, order::Order};
use swarmmq_queues::{
    bug::Bug,
    lease::{Cause, Returned, Tenure},
    payload::NOWHERE,
};

use super::{Delivered, LeaseTrace, Needs, StepContext, SubscriberId, group::GroupDelivery};
use crate::replica::{
    cache::{Cache, Fetched},
    credit::Credits,
    traces::{self, Tracer},
};

/// Sealed bytes after which a group's turn ends and the next group is served.
const TURN_BYTES: u64 = 64 << 10;

/// One turn of one group.
pub(super) struct Sender<'a> {
    pub(super) round: StepContext<'a>,
    pub(super) cache: &'a Cache,
    pub(super) credits: &'a mut Credits,
    pub(super) tracer: &'a mut Tracer,
    pub(super) needs: &'a mut Needs,
    /// See [`Store::missing_pause`](crate::replica::Store::missing_pause).
    pub(super) missing_pause: Option<Duration>,
}

impl Sender<'_> {
    /// Sends messages from the outbox. Returns their bytes, and whether more could follow at once.
    pub(super) fn send_some(&mut self, run: &mut GroupDelivery) -> (u64, bool) {
        self.hand_out(&mut run.pulls);
        let (mut bytes, mut waiting, mut deferred) = (0, Vec::new(), Vec::new());
        while bytes < TURN_BYTES
            && let Some(offset) = run.outbox.pop_front()
        {
            let watch = &run.watches[&offset];
            let receiver = run.subscriber_of(watch.consumer);
            let Some(subscriber) = receiver.filter(|_| watch.ending.is_none()) else { continue };
            if let Some(delay) = self.deferral(offset) {
                deferred.push(Returned { cause: Cause::Deferred { delay }, ..run.recall(offset) });
                continue;
            }
            if !self.credits.has_capacity(subscriber) {
                waiting.push(offset);
                continue;
            }
            let Some(sealed) = self.fetch(offset) else {
                waiting.push(offset);
                break;
            };
            bytes += sealed.len() as u64;
            self.send(run, subscriber, offset, sealed);
        }
        if !deferred.is_empty() {
            let key = (self.round.queue.address.clone(), self.round.name.clone());
            self.needs.give_back(&key, &deferred);
        }
        let has_more = bytes >= TURN_BYTES && !run.outbox.is_empty();
        waiting.into_iter().rev().for_each(|offset| run.outbox.push_front(offset));
        (bytes, has_more)
    }

    /// How long a missing message steps aside. Otherwise it would hold up other keys, and its
    /// consumer's credit for other shards (promise P3). With order `total` all have to wait.
    fn deferral(&self, offset: u64) -> Option<Duration> {
        let queue = self.round.queue;
        let is_missing = || queue.messages.at(offset).place == NOWHERE;
        self.missing_pause.filter(|_| queue.order != Order::Total && is_missing())
    }

    /// The payload of a message. `None`: it is not in memory. A read is requested unless the
    /// payload is missing.
    pub(super) fn fetch(&mut self, offset: u64) -> Option<Bytes> {
        let message = self.round.queue.messages.at(offset);
        if message.place == NOWHERE {
            // The payload is being repaired from another replica.
            return None;
        }
        match self.cache.get(message.place, message.length) {
            Fetched::Missing => {
                self.needs.reads.push((message.place, message.length));
                None
            }
            Fetched::Written(sealed) => Some(sealed),
            Fetched::Read(sealed) => {
                if swarmmq_queues::payload::crc32c(&sealed) != message.crc
                    && !self.round.state.bugs.has(Bug::SkipReadCheck)
                {
                    self.needs.corrupt.push((self.round.queue.address.clone(), Offset(offset)));
                    return None;
                }
                Some(sealed)
            }
        }
    }

    /// Sends a leased message. Its lease counts from now.
    fn send(
        &mut self,
        run: &mut GroupDelivery,
        subscriber: SubscriberId,
        offset: u64,
        sealed: Bytes,
    ) {
        let StepContext { now, queue, group, members, .. } = self.round;
        let Tenure::Pushed { duration: lease, .. } = group.leases[&offset].tenure else {
            unreachable!("the outbox has only pushed leases");
        };
        let message = queue.messages.at(offset);
        if run.watches[&offset].expires_at < now.monotonic + lease {
            run.set_expiry(offset, now.monotonic + lease, false);
        }
        let watch = run.watches.get_mut(&offset).expect("the outbox has only leased messages");
        if watch.paid.take().is_none() {
            // It is sent again. The gateway keeps it until the consumer has credit.
            self.credits.spend(subscriber, message.length);
        }
        watch.gateway = Some(members[&subscriber].gateway);
        let trace = self.trace_delivery(watch.trace(offset).expect("it has a gateway"), &sealed);
        (watch.id, watch.traced) = (trace.id, trace.reason);
        self.emit(subscriber, offset, lease, sealed);
    }

    /// Measures a delivery, and records it if there is a reason. Returns `lease` with that reason.
    #[inline]
    pub(super) fn trace_delivery(&mut self, lease: LeaseTrace, sealed: &[u8]) -> LeaseTrace {
        let StepContext { now, state, name, queue, .. } = self.round;
        let message = queue.messages.at(lease.offset);
        let (named, tracing) = (envelope::identify(sealed), &self.tracer.settings);
        let chosen =
            named.and_then(|(id, is_requested)| traces::reason_to_trace(id, is_requested, tracing));
        let has_failed = lease.attempt.0 > 1 || message.accepted_as.0 != lease.offset;
        let waited = now.wall.since(message.published_at);
        let reason = match chosen {
            Some(TraceReason::Sampled) | None if has_failed => Some(TraceReason::Failed),
            _ => chosen.or_else(|| traces::slow(waited, tracing)),
        };
        let lease = LeaseTrace { id: named.map(|(id, _)| id), reason, ..lease };
        if !has_failed {
            let exemplar = chosen.and(named).map(|(id, _)| (id, now.wall));
            // Both times are cut to milliseconds. Zero would claim less than 0.1 ms.
            let waited = waited.max(Duration::from_micros(501));
            self.tracer.deliver.add(Some(&queue.address), waited, exemplar);
        }
        if reason.is_some() {
            self.tracer.delivered(now, state, (&queue.address, name), lease);
        }
        lease
    }

    fn emit(&mut self, subscriber: SubscriberId, offset: u64, lease: Duration, sealed: Bytes) {
        let StepContext { queue, group, .. } = self.round;
        self.credits.choose(subscriber, sealed.len() as u32);
        let is_dead_letter = queue.address.is_dead_letter();
        self.needs.delivered.push(Delivered {
            subscriber,
            offset: Offset(offset),
            attempt: group.attempt(offset),
            failures: group.failures(offset),
            is_suspect: group.is_suspect(offset),
            lease,
            reason: if is_dead_letter {
                queue.messages.at(offset).dead_reason()
            } else {
                String::new()
            },
            sealed,
        });
    }
}
