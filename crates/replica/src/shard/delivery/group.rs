//! What a leader knows about one group beyond the replicated state: which consumers are connected,
//! when their leases expire, and which messages still have to be sent.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem::Discriminant,
    ops::Range,
    time::Duration,
};

use swarmmq_admin::history::TraceReason;
use swarmmq_codec::counts::Step;
use swarmmq_protocol::{
    id::{Attempt, ConsumerId, NodeId, Offset},
    limits::RECLAIM_WINDOW,
    range_map::{Key, RangeMap, count_of},
    time::{Instant, WallTime},
};

use swarmmq_queues::{
    bug::{Bug, Bugs},
    group::Group,
    lease::{Cause, Holder, Loss, Tenure},
    lease_map::{Held, LeaseMap},
};

use super::{
    Departure, Joining, LeaseTrace, Settlement, SubscriberId,
    bucket::{Bucket, Payment},
    checkouts::PendingCheckout,
    pace::Paces,
    pulls::GroupPulls,
    returns::ReturnedRun,
    rotation::Rotation,
};
use crate::shard::credit::Refund;

/// Consumers of one group whose latest subscription is remembered. Beyond that, consumers without
/// subscription and leases are forgotten.
const CONSUMERS_MAX: usize = 4096;
/// Time after which the log learns that a message is begun. Quicker jobs need no entry for that.
const BEGUN_LINGER: Duration = Duration::from_millis(100);

/// The leader's part of a lease. There is one for each pushed lease of the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseWatch {
    pub(super) consumer: ConsumerId,
    pub(super) attempt: Attempt,
    /// When this leader granted or found the lease, and how old it was then.
    pub(super) since: (Instant, Duration),
    pub(super) expires_at: Instant,
    /// Gateway that has the message: this leader sent it there, or the gateway reported it.
    pub(super) gateway: Option<NodeId>,
    /// The application has taken the message. The log may not say so yet.
    pub(super) is_begun: bool,
    /// Ends together with the other leases of its consumer.
    pub(super) is_joint: bool,
    /// Its consumer has departed. The log may not say so yet.
    pub(super) loss: Option<Loss>,
    /// What ends the lease: proposed, but not committed yet.
    pub(super) ending: Option<Ending>,
    /// Why the steps of the message are recorded, if they are.
    pub(super) traced: Option<TraceReason>,
}

impl Held for LeaseWatch {
    fn consumer(&self) -> Option<ConsumerId> {
        Some(self.consumer)
    }
}

impl LeaseWatch {
    pub(super) fn new(
        consumer: ConsumerId,
        attempt: Attempt,
        now: Instant,
        lease: Duration,
    ) -> Self {
        Self {
            consumer,
            attempt,
            since: (now, Duration::ZERO),
            expires_at: now + lease,
            gateway: None,
            is_begun: false,
            is_joint: false,
            loss: None,
            ending: None,
            traced: None,
        }
    }

    /// Lets the lease last at least `until` then, and end by itself.
    pub(super) fn renew(&mut self, until: Instant) {
        (self.expires_at, self.is_joint) = (self.expires_at.max(until), false);
    }

    /// `None`: the message has not reached a gateway.
    pub(super) fn trace(&self) -> Option<LeaseTrace> {
        let Self { traced: reason, consumer, attempt, since: (since, _), .. } = *self;
        Some(LeaseTrace { reason, consumer, gateway: self.gateway?, attempt, since })
    }

    /// The entries that it has among the deadlines for `offsets`. None while it is being ended.
    fn deadlines(&self, offsets: &Range<u64>) -> Range<(Instant, u64)> {
        let count = if self.ending.is_none() { count_of(offsets) } else { 0 };
        (self.expires_at, offsets.start).span(count)
    }
}

/// Leased messages that are not sent yet. A lease that has ended meanwhile is passed over.
#[derive(Clone, Debug)]
pub(super) struct Unsent {
    pub(super) offsets: Range<u64>,
    pub(super) consumer: ConsumerId,
    pub(super) attempt: Attempt,
    /// What is left of the credit that was spent for them. `None`: they are sent again.
    pub(super) paid: Option<Refund>,
}

impl Unsent {
    /// Whether `watch` is that of a message which it has to send.
    pub(super) fn is_of(&self, watch: &LeaseWatch) -> bool {
        (watch.consumer, watch.attempt) == (self.consumer, self.attempt)
            && watch.ending.is_none()
            && watch.gateway.is_none()
    }
}

/// What ends a lease. If the term ends before it is committed, the lease lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// A settlement by its consumer.
    Settlement(Discriminant<Settlement>),
    /// Expiry. The consumer is notified after the commit.
    Time,
    /// The leader takes back a message that the consumer does not have.
    Recall,
}

/// A consumer that has joined in this term, or holds leases of an earlier one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Consumer {
    /// Number of its latest subscription.
    pub(super) order: u64,
    /// That subscription, while it receives messages.
    pub(super) subscriber: Option<SubscriberId>,
    /// The client reports which messages its application has begun.
    pub(super) reports_begun: bool,
    /// Most messages of one key that it wants to hold. `None`: it has not said that.
    pub(super) per_key: Option<u32>,
}

/// One group under one leader.
#[derive(Debug, Default)]
pub(super) struct GroupDelivery {
    pub(super) consumers: BTreeMap<ConsumerId, Consumer>,
    /// How many of them were left when it last forgot some.
    pub(super) consumers_kept: usize,
    pub(super) rotation: Rotation,
    /// Consumers whose connections are closed and that can still return for their messages.
    pub(super) lost: BTreeSet<ConsumerId>,
    pub(super) watches: LeaseMap<LeaseWatch>,
    /// When leases expire. Leases that are being ended have no entry.
    pub(super) deadlines: RangeMap<(Instant, u64), ()>,
    /// Lengths in bytes of the messages that events of the open entry will make ready.
    pub(super) expected: VecDeque<u32>,
    /// Checkouts that are not committed yet, in the order of the log.
    pub(super) pending: VecDeque<PendingCheckout>,
    /// Leased messages that are not sent yet, in order.
    pub(super) outbox: VecDeque<Unsent>,
    /// The group is among those that take turns in sending.
    pub(super) is_sending: bool,
    /// It has ready messages, and only new credit can lease them. Until then it is not active.
    pub(super) awaits_credit: bool,
    /// Messages may wait behind others of their keys, so new credit can lease some.
    pub(super) has_followers: bool,
    /// When it has last planned a checkout.
    pub(super) planned_at: Option<Instant>,
    /// Begun messages that the log does not know as such, and when it has to.
    pub(super) unlogged: Option<(Instant, Vec<(Offset, Attempt)>)>,
    pub(super) paces: Paces,
    pub(super) pulls: GroupPulls,
    /// Spaces deliveries.
    pub(super) bucket: Bucket,
    /// Spaces the starts of jobs, which can follow their deliveries at any distance.
    pub(super) starts: Bucket,
    /// The latest message that was leased under a rate, and what that has cost.
    pub(super) refundable: Option<(Offset, Payment)>,
    /// When checkouts can become possible without an input: a pause or the patience ends, or the
    /// bucket has the next delivery.
    pub(super) retry_at: Option<Instant>,
    /// Time of the group's entry in the shard's timers.
    pub(super) timer: Option<Instant>,
}

impl GroupDelivery {
    /// A group as a new leader finds it. Each pushed lease lasts for its full duration from now,
    /// because its last extension was not logged. A consumer that has departed has its time to
    /// return from now, because it could not return without a leader.
    pub(super) fn inherit(group: &Group, (now, time): (Instant, WallTime), bugs: Bugs) -> Self {
        let mut run = Self { pulls: GroupPulls::inherit(group, now), ..Self::default() };
        for (offsets, held) in group.leases.ranges() {
            let Tenure::Pushed { holder, is_begun, duration, loss } = held.tenure else { continue };
            let loss = loss.filter(|_| !bugs.has(Bug::ForgetDeparturesAtElection));
            let duration = if loss.is_some() { RECLAIM_WINDOW.min(duration) } else { duration };
            run.lost.extend(loss.map(|_| holder.consumer));
            let duration =
                if bugs.has(Bug::ExpireLeasesAtElection) { Duration::ZERO } else { duration };
            let consumer = run.consumers.entry(holder.consumer).or_default();
            consumer.order = consumer.order.max(holder.order);
            for offsets in group.alike(offsets) {
                let watch = LeaseWatch {
                    since: (now, time.since(held.since)),
                    is_begun,
                    is_joint: loss.is_some(),
                    loss,
                    traced: Some(TraceReason::Failover),
                    ..LeaseWatch::new(holder.consumer, group.attempt(offsets.start), now, duration)
                };
                run.watch(offsets, watch);
            }
        }
        run
    }

    /// Whether nothing would be lost with it.
    pub(super) fn is_idle(&self) -> bool {
        self.rotation.is_empty()
            && self.watches.is_empty()
            && self.pending.is_empty()
            && self.pulls.is_idle()
    }

    /// Whether there may be something to send.
    pub(super) fn has_unsent(&self) -> bool {
        !self.outbox.is_empty() || self.pulls.has_unsent()
    }

    /// The application of `consumer` has begun these messages.
    pub(super) fn mark_begun(
        &mut self,
        now: Instant,
        consumer: ConsumerId,
        items: &[(Offset, Attempt)],
    ) {
        for (offset, attempt) in items {
            let watch = self.watches.get(&offset.0).filter(|watch| !watch.is_begun);
            if watch.is_none_or(|watch| (watch.consumer, watch.attempt) != (consumer, *attempt)) {
                continue;
            }
            self.change(offset.0.span(1), |watch| watch.is_begun = true);
            self.paces.progressed(now, consumer, 1, true);
            let (_, unlogged) = self.unlogged.get_or_insert((now + BEGUN_LINGER, Vec::new()));
            unlogged.push((*offset, *attempt));
        }
    }

    /// Whether any message was begun within about [`BEGUN_LINGER`].
    pub(super) fn has_begun_lately(&self) -> bool {
        self.unlogged.is_some()
    }

    /// The begun messages that have to be logged by `time`.
    pub(super) fn take_unlogged(&mut self, time: Instant) -> Vec<(Offset, Attempt)> {
        let (_, mut items) = self.unlogged.take_if(|(at, _)| *at <= time).unwrap_or_default();
        items.retain(|(offset, _)| {
            self.watches.get(&offset.0).is_some_and(|it| it.ending.is_none())
        });
        items
    }

    /// Notes that a consumer has departed. Returns the begun messages that the log has to know with
    /// its departure.
    ///
    /// * `until`: when its leases end together. `None`: they keep their ends.
    pub(super) fn depart(
        &mut self,
        now: Instant,
        until: Option<Instant>,
        departure: &Departure,
    ) -> Vec<(Offset, Attempt)> {
        let Departure { holder: Holder { consumer, .. }, presumed, is_shared, .. } = *departure;
        self.mark_begun(now, consumer, &departure.begun);
        for (offsets, _) in self.held_by(consumer) {
            let presumed = presumed.filter(|it| offsets.contains(&it.0)).map(|it| it.0.span(1));
            for (offsets, is_presumed) in [(Some(offsets), false), (presumed, true)] {
                let loss = Some(Loss { is_shared, is_presumed });
                self.change(offsets.unwrap_or_default(), |watch| {
                    watch.loss = loss;
                    if let Some(until) = until {
                        watch.expires_at = until;
                        watch.is_joint = true;
                    }
                });
            }
            self.lost.insert(consumer);
        }
        self.take_unlogged(now + BEGUN_LINGER)
    }

    /// Lets a consumer that had departed keep its leases, at least `until` then.
    pub(super) fn reclaim(&mut self, Holder { consumer, order }: Holder, until: Instant) {
        assert!(self.lost.remove(&consumer), "only a lost consumer returns");
        self.consumers.entry(consumer).or_default().order = order;
        for (offsets, _) in self.held_by(consumer) {
            self.change(offsets, |watch| {
                watch.renew(until);
                watch.loss = None;
            });
        }
    }

    /// When the group has work to do without an input.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        let deadline = self.deadlines.first_key().map(|(at, _)| at);
        let unlogged = self.unlogged.as_ref().map(|(at, _)| *at);
        [deadline, unlogged, self.retry_at, self.pulls.wake_at].into_iter().flatten().min()
    }

    pub(super) fn watch(&mut self, offsets: Range<u64>, watch: LeaseWatch) {
        self.deadlines.insert(watch.deadlines(&offsets), ());
        self.watches.insert(offsets, watch);
    }

    /// Forgets the first run of leases among `offsets`, whose end is committed.
    pub(super) fn unwatch(&mut self, offsets: Range<u64>) -> Option<(Range<u64>, LeaseWatch)> {
        let (offsets, watch) = self.watches.take_first(offsets)?;
        self.deadlines.remove(watch.deadlines(&offsets));
        if self.lost.contains(&watch.consumer) && !self.is_holder(watch.consumer) {
            self.lost.remove(&watch.consumer);
        }
        Some((offsets, watch))
    }

    /// Changes the leases at `offsets`. Their deadlines follow.
    pub(super) fn change(&mut self, offsets: Range<u64>, mut change: impl FnMut(&mut LeaseWatch)) {
        self.watches.update(offsets, |offsets, watch| {
            let before = watch.deadlines(&offsets);
            change(watch);
            if watch.deadlines(&offsets) != before {
                let count = count_of(&before);
                assert_eq!(self.deadlines.remove(before), count, "a lease has its deadline");
                self.deadlines.insert(watch.deadlines(&offsets), ());
            }
        });
    }

    /// Notes that an event that ends these leases is proposed.
    pub(super) fn end(&mut self, offsets: Range<u64>, ending: Ending) {
        self.change(offsets, |it| {
            assert!(it.ending.replace(ending).is_none(), "a lease ends once")
        });
    }

    /// Whether `consumer` has a lease, or one that is being ended.
    pub(super) fn is_holder(&mut self, consumer: ConsumerId) -> bool {
        self.watches.held_by(consumer).next().is_some()
    }

    /// The leases of `consumer` that nothing is ending.
    fn held_by(&mut self, consumer: ConsumerId) -> Vec<(Range<u64>, LeaseWatch)> {
        let its = self.watches.held_by(consumer).filter(|(_, watch)| watch.ending.is_none());
        its.map(|(offsets, watch)| (offsets, *watch)).collect()
    }

    /// Takes back leased messages with the same attempt as unprocessed.
    pub(super) fn recall(&mut self, offsets: Range<u64>) -> ReturnedRun {
        self.end(offsets.clone(), Ending::Recall);
        let attempt = self.watches[&offsets.start].attempt;
        ReturnedRun { offsets, attempt, cause: Cause::Released }
    }

    /// Takes back all messages of `consumer`.
    pub(super) fn recall_all(&mut self, consumer: ConsumerId) -> Vec<ReturnedRun> {
        self.held_by(consumer).into_iter().map(|(offsets, _)| self.recall(offsets)).collect()
    }

    /// The subscription over which `consumer` receives messages.
    pub(super) fn subscriber_of(&self, consumer: ConsumerId) -> Option<SubscriberId> {
        self.consumers.get(&consumer)?.subscriber
    }

    /// Whether `consumer` has a later subscription than number `order`.
    pub(super) fn is_superseded(&self, consumer: ConsumerId, order: u64) -> bool {
        self.consumers.get(&consumer).is_some_and(|known| order < known.order)
    }

    /// Makes `joining` the subscription of its consumer, and compares what it holds with its
    /// leases. Returns the messages that go back to the group.
    ///
    /// A missing message never arrived. If it was meant for this subscription, it is sent again as
    /// it is. One that was meant for an earlier subscription gets a new lease, because the gateway
    /// of that one can still have it and give it back.
    pub(super) fn join(
        &mut self,
        joining: &Joining<'_>,
        group: &Group,
        renewed: Instant,
        refunds: &mut Vec<Refund>,
    ) -> Vec<ReturnedRun> {
        let Joining { subscriber, consumer, order, reports_begun, gateway, .. } = *joining;
        // Only when they have doubled, because all of them may have to stay.
        if self.consumers.len() >= CONSUMERS_MAX.max(2 * self.consumers_kept) {
            self.consumers.retain(|id, known| {
                Step::Lookup.count();
                known.subscriber.is_some() || self.watches.held_by(*id).next().is_some()
            });
            self.consumers_kept = self.consumers.len();
        }
        let new = Consumer { order, subscriber: Some(subscriber), reports_begun, per_key: None };
        if let Some(old) = self.consumers.insert(consumer, new).and_then(|old| old.subscriber) {
            self.rotation.remove(old);
        }
        self.rotation.push(subscriber);
        self.take_unsent(consumer, refunds);
        let mut reported = RangeMap::default();
        for (offsets, attempt) in joining.held_runs() {
            reported.insert((attempt, offsets.start)..(attempt, offsets.end), ());
        }
        let (mut held, mut recalled) = (VecDeque::from(self.held_by(consumer)), Vec::new());
        while let Some((all, watch)) = held.pop_front() {
            let LeaseWatch { attempt, is_begun, .. } = watch;
            let (leased, lease) = group.leases.range_of(all.start).expect("a watch has its lease");
            let end = leased.end.min(all.end);
            let (end, has_it) = match reported.within((attempt, all.start)..(attempt, end)).next() {
                Some((next, ())) if next.start.1 == all.start => (next.end.1, true),
                next => (next.map_or(end, |(next, ())| next.start.1), false),
            };
            let offsets = all.start..end;
            if offsets.end < all.end {
                held.push_front((offsets.end..all.end, watch));
            }
            let is_its =
                matches!(lease.tenure, Tenure::Pushed { holder, .. } if holder.order == order);
            if !has_it && (is_begun || !is_its) {
                recalled.push(self.recall(offsets));
                continue;
            }
            self.change(offsets.clone(), |watch| {
                watch.renew(renewed);
                watch.gateway = has_it.then_some(gateway);
            });
            if !has_it {
                self.outbox.push_back(Unsent { offsets, consumer, attempt, paid: None });
            }
        }
        recalled
    }

    /// Stops the deliveries to `consumer`. Returns the messages that were not sent yet.
    pub(super) fn disconnect(
        &mut self,
        consumer: ConsumerId,
        refunds: &mut Vec<Refund>,
    ) -> Vec<ReturnedRun> {
        let known = self.consumers.get_mut(&consumer);
        let Some(subscriber) = known.and_then(|known| known.subscriber.take()) else {
            return Vec::new();
        };
        self.rotation.remove(subscriber);
        self.paces.forget(consumer);
        self.take_unsent(consumer, refunds)
            .into_iter()
            .map(|offsets| self.recall(offsets))
            .collect()
    }

    /// Takes the messages for `consumer` out of the outbox, and gives their credit back.
    fn take_unsent(&mut self, consumer: ConsumerId, refunds: &mut Vec<Refund>) -> Vec<Range<u64>> {
        let mut offsets = Vec::new();
        self.outbox.retain(|unsent| {
            if unsent.consumer == consumer {
                let leases = self.watches.within(unsent.offsets.clone());
                offsets.extend(leases.filter(|(_, it)| unsent.is_of(it)).map(|(it, _)| it));
                refunds.extend(unsent.paid);
            }
            unsent.consumer != consumer
        });
        offsets
    }
}
