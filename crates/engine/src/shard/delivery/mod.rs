//! Delivery of messages to consumers: subscriptions, leases, reclaims and redelivery.
//!
//! All state here is volatile and belongs to one term of one leader. What must survive is in
//! [`super::state`]. A first delivery writes nothing to the log, because it stays below the group's
//! logged horizon.
//!
//! A new leader treats unsettled messages below the horizon as *doubtful*: a consumer may hold
//! them. They wait for reclaims. After that they are delivered again with a higher attempt.
//!
//! Invariant: at most one lease per group and message, and with order `key` at most one per group
//! and key.

mod dead_letters;
mod deliverer;
mod lost;
mod observer;
mod pace;
mod reclaim;
mod run;

use std::{
    collections::{BTreeMap, VecDeque},
    ops::{
        Bound::{Excluded, Included, Unbounded},
        Range,
    },
    time::Duration,
};

use bytes::Bytes;
use swarmmq_protocol::{
    error::Code,
    history::TraceReason,
    id::{Address, Attempt, ConsumerId, GroupName, KeyHash, MessageId, NodeId, Offset},
    limits::RECLAIM_WINDOW,
    policy::HistorySettings,
    time::Instant,
};

use self::{
    deliverer::{Looked, Round},
    reclaim::Claim,
    run::{Ending, Lease, Rank, Run},
};
use super::{
    cache::Cache,
    credit::Credits,
    event::{Cause, Event, Order, Returned},
    lease_holders::Reclaim,
    queue::Queue,
    state::State,
};
use crate::{
    bug::{Bug, Bugs},
    latency::Latency,
    log::Position,
    time::Now,
};

/// Offsets of one group that can wait for their key. At the limit the search for new messages
/// stops.
const WAITING_FOR_KEY_MAX: usize = 65_536;
/// Messages returned in one event.
const RETURNED_MAX: usize = 1024;
/// Messages of one group returned in one step: as many as one consumer can hold.
const RETURNED_AT_ONCE_MAX: usize = swarmmq_protocol::limits::CREDIT_MESSAGES_MAX as usize;

/// Identifies one subscription of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriberId(pub u64);

/// What a lease contributes to the trace of its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseTrace {
    pub(super) offset: u64,
    pub(super) id: Option<MessageId>,
    pub(super) reason: Option<TraceReason>,
    pub(super) consumer: ConsumerId,
    pub(super) gateway: NodeId,
    pub(super) attempt: Attempt,
    pub(super) since: Instant,
}

impl LeaseTrace {
    /// The message as an exemplar, if its trace is certainly recorded. Those of slow ones are few.
    pub(super) fn exemplar(
        &self,
        now: Now,
    ) -> Option<(MessageId, swarmmq_protocol::time::WallTime)> {
        self.id
            .filter(|_| self.reason.is_some_and(|reason| reason != TraceReason::Slow))
            .map(|id| (id, now.wall))
    }
}

/// A message to send to a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    /// Subscription that receives it.
    pub subscriber: SubscriberId,
    /// Offset of the message.
    pub offset: Offset,
    /// Number of this delivery.
    pub attempt: Attempt,
    /// Earlier deliveries that failed.
    pub failures: u32,
    /// Length of its lease.
    pub lease: Duration,
    /// Group and reason of a dead letter; empty for other messages.
    pub reason: String,
    /// The message as its producer sealed it.
    pub sealed: Bytes,
}

/// Node that has a subscription's connection, and that node's number for the subscription. It stays
/// the same when the node was unreachable and subscribes again.
pub type Route = (NodeId, u64);

/// A request to join a group, from a consumer or from its node.
#[derive(Clone, Copy, Debug)]
pub struct Joining<'a> {
    /// Subscription that joins.
    pub subscriber: SubscriberId,
    /// Node and number of the subscription's connection.
    pub route: Route,
    /// Id of the consumer, the same after every reconnect.
    pub consumer: ConsumerId,
    /// Increases with every subscription of this consumer, over all its connections.
    ///
    /// Joins can arrive out of order over different routes. A join with a lower number than the
    /// latest one belongs to an abandoned connection whose node has not noticed yet.
    pub order: u64,
    /// Address to consume.
    pub address: &'a Address,
    /// Group to join.
    pub group: &'a GroupName,
    /// Whether the client has just subscribed. `false`: its node repeats the subscription by
    /// itself.
    pub is_new: bool,
    /// Whether the client reports which messages its application has begun.
    pub reports_begun: bool,
    /// Whether the consumer may not settle. It then receives copies and holds no leases.
    pub observes: bool,
    /// Messages that the consumer holds.
    pub held: &'a [(Offset, Attempt)],
}

/// A leased message.
#[derive(Clone, Copy, Debug)]
pub struct Leased<'a> {
    /// Address of the message.
    pub address: &'a Address,
    /// Group that the lease belongs to.
    pub group: &'a GroupName,
    /// Offset of the message.
    pub offset: Offset,
    /// Number of the delivery.
    pub attempt: Attempt,
    /// Consumer that holds the lease.
    pub consumer: ConsumerId,
}

/// A lease that expired or whose message was purged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expired {
    /// Subscription that had the lease.
    pub subscriber: SubscriberId,
    /// Offset of the message.
    pub offset: Offset,
    /// Number of the delivery.
    pub attempt: Attempt,
}

/// What deliveries request from the shard.
#[derive(Debug, Default)]
pub struct Needs {
    /// The shard's latency of first deliveries, lent for one round of deliveries.
    pub(super) waits: Latency,
    /// New leases of messages that are traced.
    pub(super) traced: Vec<(SubscriberId, LeaseTrace)>,
    /// Events to propose.
    pub events: Vec<Event>,
    /// Log ranges to read: position and length in bytes.
    pub reads: Vec<(Position, u32)>,
    /// Messages whose payload failed its checksum. They were not delivered.
    pub corrupt: Vec<(Address, Offset)>,
    /// Expired copies, for the observers that received them.
    pub expired: Vec<Expired>,
}

impl Needs {
    fn give_back(&mut self, address: &Address, group: &GroupName, items: &[Returned]) {
        self.events.extend(items.chunks(RETURNED_MAX).map(|items| Event::Returned {
            address: address.clone(),
            group: group.clone(),
            items: items.to_vec(),
        }));
    }
}

/// What a consumer requests for a message that it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Settlement {
    /// Processed.
    Ack,
    /// Failed: deliver it again later.
    Nack {
        /// Pause before the next delivery. `None`: the default back-off.
        delay: Option<Duration>,
        /// Reason, kept in the dead-letter queue if this was the last attempt.
        reason: String,
    },
    /// Still in progress: extend the lease to this time from now.
    Extend(Duration),
    /// Failed for good: move it to the dead-letter queue.
    DeadLetter {
        /// Reason, kept in the dead-letter queue.
        reason: String,
    },
    /// Given back unprocessed.
    Release,
    /// Given back unprocessed, for delivery after this pause.
    Defer(Duration),
}

/// What the leader knows about one subscription.
#[derive(Clone, Debug)]
struct Member {
    address: Address,
    group: GroupName,
    consumer: ConsumerId,
    order: u64,
    route: Route,
    reports_begun: bool,
}

impl Member {
    fn new(joining: &Joining<'_>) -> Self {
        let Joining { address, group, consumer, order, route, reports_begun, .. } = *joining;
        Self {
            address: address.clone(),
            group: group.clone(),
            consumer,
            order,
            route,
            reports_begun,
        }
    }
}

/// The deliveries of all groups in one shard, under one leader.
#[derive(Debug, Default)]
pub struct Delivery {
    runs: BTreeMap<(Address, GroupName), Run>,
    subscribers: BTreeMap<SubscriberId, Member>,
    /// Start of the current term and the next offset at that time. `None`: this replica does not
    /// lead.
    led_term: Option<(Instant, u64)>,
    /// Distance in offsets between the next delivery and the logged horizon.
    horizon_ahead: u64,
    /// The last group served before the link window of a node was full. The next round starts with
    /// the group after it, so that groups take turns.
    served_last: Option<(Address, GroupName)>,
    bugs: Bugs,
}

impl Delivery {
    /// Starts without a term: it delivers nothing yet.
    pub fn new(horizon_ahead: u64, bugs: Bugs) -> Self {
        Self { horizon_ahead, bugs, ..Self::default() }
    }

    /// Address and group of a subscription that exists.
    pub(super) fn group_of(&self, subscriber: SubscriberId) -> (&Address, &GroupName) {
        let member = &self.subscribers[&subscriber];
        (&member.address, &member.group)
    }

    /// The leases of a group within `offsets`.
    pub(super) fn lease_traces(
        &self,
        (address, group): (&Address, &GroupName),
        offsets: Range<u64>,
    ) -> impl Iterator<Item = LeaseTrace> {
        let leases =
            self.runs.get(&(address.clone(), group.clone())).map(|run| run.leases.range(offsets));
        leases.unwrap_or_default().map(|(offset, lease)| lease.trace(*offset))
    }

    /// Starts a term, once everything committed before it is applied.
    pub fn begin(&mut self, now: Instant, next_offset: u64) {
        self.runs.clear();
        self.subscribers.clear();
        self.led_term = Some((now, next_offset));
    }

    /// Whether a term is in progress.
    pub fn is_serving(&self) -> bool {
        self.led_term.is_some()
    }

    /// Ends the term. All its leases are void.
    pub fn end(&mut self) {
        *self = Self::new(self.horizon_ahead, self.bugs);
    }

    /// Whether the consumer has a later subscription, so that this one would receive nothing.
    pub fn is_stale(&self, joining: &Joining<'_>) -> bool {
        let run = self.runs.get(&(joining.address.clone(), joining.group.clone()));
        let known = run.and_then(|run| run.youngest.get(&joining.consumer));
        known.is_some_and(|(order, _)| joining.order < *order)
    }

    /// Adds `subscriber` to its group. Returns the reported messages that it does not hold any
    /// more.
    ///
    /// A message leased to this consumer but missing from `held` never arrived, because its
    /// connection broke. Such leases are given back at once instead of expiring.
    ///
    /// A node can repeat an older subscription, or the latest one. Then only messages sent over its
    /// route are compared, because the consumer may hold others from another route. Only the latest
    /// subscription receives messages.
    pub fn subscribe(
        &mut self,
        now: Instant,
        state: &State,
        joining: &Joining<'_>,
        needs: &mut Needs,
    ) -> Vec<Offset> {
        let Joining { subscriber, route, consumer, order, address, group, held, .. } = *joining;
        let Some(queue) =
            state.queues.get(address).filter(|queue| queue.groups.contains_key(group))
        else {
            return held.iter().map(|(offset, _)| *offset).collect();
        };
        let name = (address.clone(), group.clone());
        if !self.runs.contains_key(&name) {
            let run = self.start(queue, group);
            self.runs.insert(name.clone(), run);
        }
        let run = self.runs.get_mut(&name).expect("inserted above if it was missing");
        if joining.observes {
            self.subscribers.insert(subscriber, Member::new(joining));
            run.lease_holders.consumer_reported(consumer, order);
            run.observers
                .join(subscriber, held.iter().map(|(offset, _)| offset.0 + 1).max().unwrap_or(0));
            // It can have held leases before its rule for settling was removed.
            needs.give_back(address, group, &run.give_back(consumer));
            return held.iter().map(|(offset, _)| *offset).collect();
        }
        let rank = run.rank(&self.subscribers, consumer, order, route);
        let accepts_old_gateways = self.bugs.has(Bug::AcceptOldGateways);
        if rank == Rank::Youngest && !accepts_old_gateways {
            // Messages sent over an abandoned route would reach no consumer until their leases
            // expire.
            let members = &self.subscribers;
            run.subscribers.retain(|other| members[other].consumer != consumer);
            run.unnamed.retain(|other| members[other].consumer != consumer);
        }
        let counts = rank != Rank::Older || accepts_old_gateways;
        let durable = &queue.groups[group];
        self.subscribers.insert(subscriber, Member::new(joining));
        if counts {
            run.lost.remove(&consumer);
            run.paces.consumer_active(now, consumer);
            run.lease_holders.consumer_reported(consumer, order);
            run.unnamed.push(subscriber);
            run.seat(&self.subscribers, &durable.lease_holders);
        }
        let claim = Claim { joining, rank, counts, now, expires_at: now + queue.settings.lease };
        let is_lost = |(offset, attempt): &&(Offset, Attempt)| {
            let is_claimed = run.claim(&claim, durable, offset.0, *attempt);
            let key = queue.messages.get(&offset.0).and_then(|message| message.key);
            if let Some(key) = key.filter(|_| is_claimed && queue.order == Order::Key) {
                run.hold_key(key, offset.0);
            }
            !is_claimed
        };
        let lost = held.iter().filter(is_lost).map(|(offset, _)| *offset).collect();
        let items = run.take_unreported(&claim);
        if run.lease_holders.is_complete() || self.bugs.has(Bug::EndReclaimAtFirst) {
            run.reclaim_until = run.reclaim_until.min(now);
        }
        needs.give_back(address, group, &items);
        lost
    }

    fn start(&self, queue: &Queue, name: &GroupName) -> Run {
        let (began, next_offset) = self.led_term.expect("only a leader takes subscribers");
        let group = &queue.groups[name];
        let next = group.horizon.min(next_offset).max(group.floor);
        let reclaim_until =
            if self.bugs.has(Bug::SkipReclaimWindow) { began } else { began + RECLAIM_WINDOW };
        let lease_holders = Reclaim::new(&group.lease_holders);
        let mut run = Run::new(lease_holders, next, reclaim_until, group.horizon);
        let redriven = group.retries.range(..group.floor);
        let redriven = redriven.filter_map(|(offset, _)| queue.messages.get_key_value(offset));
        for (offset, message) in redriven.chain(queue.messages.range(group.floor..next)) {
            if group.wants(*offset) {
                run.doubtful.insert(*offset);
                if let (Order::Key, Some(key)) = (queue.order, message.key) {
                    run.lock_key(key, *offset);
                }
            }
        }
        run
    }

    /// Removes a subscription whose node is unreachable. Its messages stay leased until they are
    /// settled, reclaimed or expire.
    pub fn unsubscribe(&mut self, subscriber: SubscriberId) {
        let Some(Member { address, group, consumer, .. }) = self.subscribers.remove(&subscriber)
        else {
            return;
        };
        if let Some(run) = self.runs.get_mut(&(address, group)) {
            run.subscribers.retain(|other| *other != subscriber);
            run.unnamed.retain(|other| *other != subscriber);
            run.observers.leave(subscriber);
            run.lease_holders.changed();
            if !run.is_present(&self.subscribers, consumer) {
                run.paces.forget(consumer);
            }
        }
    }

    /// Removes a subscription that the client closed or whose connection closed.
    ///
    /// The consumer has the reclaim window to return, as after a change of leaders. After that all
    /// its messages go back to the group, oldest first.
    ///
    /// * `gives_back`: they go back at once.
    pub fn leave(
        &mut self,
        now: Instant,
        state: &State,
        subscriber: SubscriberId,
        gives_back: bool,
        needs: &mut Needs,
    ) {
        let Some(Member { address, group, consumer, .. }) =
            self.subscribers.get(&subscriber).cloned()
        else {
            return;
        };
        self.unsubscribe(subscriber);
        let name = (address, group);
        let (Some(run), Some(queue)) = (self.runs.get_mut(&name), state.queues.get(&name.0)) else {
            return;
        };
        if run.is_present(&self.subscribers, consumer) {
            return;
        }
        if gives_back {
            needs.give_back(&name.0, &name.1, &run.give_back(consumer));
        } else if !self.bugs.has(Bug::ReturnOneByOne) {
            run.lose(consumer, now + RECLAIM_WINDOW.min(queue.settings.lease));
        }
    }

    /// The application of `subscriber` has begun these messages. See [`Shard::begun`].
    ///
    /// [`Shard::begun`]: crate::shard::Shard::begun
    pub fn begun(
        &mut self,
        now: Instant,
        subscriber: SubscriberId,
        items: &[(Offset, Attempt)],
        is_presumed: bool,
    ) {
        let Some(Member { address, group, consumer, .. }) =
            self.subscribers.get(&subscriber).cloned()
        else {
            return;
        };
        let Some(run) = self.runs.get_mut(&(address, group)) else { return };
        // A consumer that was changing its gateway had two connections, and each gateway presumes
        // one message.
        if is_presumed && run.leases.values().any(|lease| lease.consumer == consumer && lease.begun)
        {
            return;
        }
        for (offset, attempt) in items {
            let lease = run.leases.get_mut(&offset.0);
            let its = lease.filter(|lease| lease.consumer == consumer && lease.attempt == *attempt);
            if let Some(lease) = its.filter(|lease| !lease.begun) {
                lease.begun = true;
                run.paces.progressed(now, consumer, true);
            }
        }
    }

    /// Checks a settlement. `Ok(None)`: done at once. `Ok(Some(event))`: the event must be
    /// proposed, and the lease waits for it. `Err`: nothing changes.
    ///
    /// * [`Code::LeaseLost`]: the lease expired, or the message was settled or delivered to another
    ///   consumer.
    /// * [`Code::Busy`]: the lease is expiring, but that is not committed yet.
    /// * `lease_max`: longest time from delivery for which a lease can be extended.
    pub fn settle(
        &mut self,
        now: Instant,
        subscriber: SubscriberId,
        offset: Offset,
        attempt: Attempt,
        settlement: &Settlement,
        lease_max: Duration,
    ) -> Result<Option<Event>, Code> {
        let Some(Member { address, group, consumer, .. }) =
            self.subscribers.get(&subscriber).cloned()
        else {
            return Err(Code::LeaseLost);
        };
        let run = self.runs.get_mut(&(address.clone(), group.clone())).ok_or(Code::LeaseLost)?;
        let lease = match run.leases.get_mut(&offset.0) {
            Some(lease) if lease.consumer == consumer && lease.attempt == attempt => lease,
            _ if self.bugs.has(Bug::AckWithoutLease) => {
                return Ok(Some(Event::Settled { address, group, ranges: vec![(offset, 1)] }));
            }
            _ => return Err(Code::LeaseLost),
        };
        if let Settlement::Extend(duration) = settlement {
            match lease.ending {
                None => {}
                Some(Ending::Settlement(_)) => return Ok(None),
                Some(Ending::Time) => return Err(Code::Busy),
            }
            run.deadlines.remove(&(lease.expires_at, offset.0));
            // After a reclaim the lease can last longer than its consumer knows, so an extension
            // never shortens it.
            let wished = (now + *duration).min(lease.since + lease_max);
            (lease.expires_at, lease.is_joint) = (lease.expires_at.max(wished), false);
            run.deadlines.insert((lease.expires_at, offset.0));
            run.paces.consumer_active(now, consumer);
            return Ok(None);
        }
        // Repeating the same settlement is allowed. A different one comes too late.
        let placement = Ending::Settlement(std::mem::discriminant(settlement));
        match lease.ending {
            None => {
                lease.ending = Some(placement);
                run.deadlines.remove(&(lease.expires_at, offset.0));
                run.paces.progressed(now, consumer, !lease.begun);
            }
            Some(ending) if ending == placement => {}
            Some(Ending::Settlement(_)) => return Err(Code::LeaseLost),
            Some(Ending::Time) => return Err(Code::Busy),
        }
        let returned = |cause, reason: &str| Event::Returned {
            address: address.clone(),
            group: group.clone(),
            items: vec![Returned { offset, attempt, cause, reason: reason.to_owned() }],
        };
        Ok(Some(match settlement {
            Settlement::Ack => Event::Settled { address, group, ranges: vec![(offset, 1)] },
            Settlement::Nack { delay, reason } => {
                returned(Cause::Refused { delay: *delay }, reason)
            }
            Settlement::Release => returned(Cause::Released, ""),
            Settlement::Defer(delay) => returned(Cause::Deferred { delay: *delay }, ""),
            // Dead letters cannot be dead-lettered again. Neither can messages whose address is too
            // long for the suffix `.dlq`. They return to the group instead.
            Settlement::DeadLetter { reason }
                if address.is_dead_letter() || address.dead_letter().is_none() =>
            {
                returned(Cause::Refused { delay: None }, reason)
            }
            Settlement::DeadLetter { reason } => {
                Event::DeadLettered { address, group, offset, reason: reason.clone() }
            }
            Settlement::Extend(_) => unreachable!("answered above"),
        }))
    }

    /// Updates the groups after an event was applied. Returns the leases that expired with it.
    ///
    /// * `keys`: offset and key of each message that the event concerns.
    pub fn applied(
        &mut self,
        now: Instant,
        state: &State,
        event: &Event,
        keys: &[(u64, Option<KeyHash>)],
    ) -> Vec<Expired> {
        let mut expired = Vec::new();
        match event {
            Event::Settled { address, group, .. } | Event::DeadLettered { address, group, .. } => {
                let Some(run) = self.runs.get_mut(&(address.clone(), group.clone())) else {
                    return expired;
                };
                for (offset, key) in keys {
                    run.forget(*offset, *key);
                }
            }
            Event::Returned { address, group, items } => {
                return self.returned(now, state, (address, group), items, keys);
            }
            Event::LeaseHolders { address, group, lease_holders } => {
                let Some(run) = self.runs.get_mut(&(address.clone(), group.clone())) else {
                    return expired;
                };
                run.lease_holders.committed();
                run.seat(&self.subscribers, lease_holders);
            }
            Event::QueueRemoved { address, .. } | Event::GroupRemoved { address, .. } => {
                // The event can name an earlier queue or group. A later one of the same name keeps
                // its leases.
                let queue = state.queues.get(address);
                let stays =
                    |group: &GroupName| queue.is_some_and(|queue| queue.groups.contains_key(group));
                self.runs.retain(|(of, group), _| of != address || stays(group));
            }
            Event::QueuePurged { address } => {
                let purged = self.runs.iter().filter(|((of, _), _)| of == address);
                expired.extend(purged.flat_map(|(_, run)| &run.leases).map(|(offset, lease)| {
                    Expired {
                        subscriber: lease.subscriber,
                        offset: Offset(*offset),
                        attempt: lease.attempt,
                    }
                }));
                self.restart(now, state, |(of, _)| of == address);
            }
            Event::GroupSought { address, group, .. } => {
                self.restart(now, state, |(of, name)| of == address && name == group);
            }
            _ => {}
        }
        expired
    }

    /// Messages were returned to their group. Returns the leases that expired with it.
    fn returned(
        &mut self,
        now: Instant,
        state: &State,
        (address, group): (&Address, &GroupName),
        items: &[Returned],
        keys: &[(u64, Option<KeyHash>)],
    ) -> Vec<Expired> {
        let mut expired = Vec::new();
        let Some(run) = self.runs.get_mut(&(address.clone(), group.clone())) else {
            return expired;
        };
        let durable = state.queues.get(address).and_then(|queue| queue.groups.get(group));
        for (item, (_, key)) in items.iter().zip(keys) {
            let offset = item.offset.0;
            let lease = run.leases.get(&offset).filter(|lease| lease.attempt == item.attempt);
            if lease.is_none() && !run.leaving.contains(&offset) {
                // A repeated return: only the first one counts.
                continue;
            }
            if let Some(lease) = lease.filter(|lease| lease.ending == Some(Ending::Time)) {
                let (subscriber, attempt) = (lease.subscriber, lease.attempt);
                expired.push(Expired { subscriber, offset: item.offset, attempt });
                if !self.subscribers.contains_key(&subscriber) {
                    run.lease_holders.changed();
                }
            }
            let retry = durable.and_then(|durable| durable.retries.get(&offset));
            let Some(retry) = retry else {
                run.forget(offset, *key);
                continue;
            };
            if let Some(lease) = run.leases.remove(&offset) {
                run.deadlines.remove(&(lease.expires_at, offset));
            }
            run.leaving.remove(&offset);
            run.doubtful.remove(&offset);
            if !run.holds_key(offset, *key) {
                continue;
            }
            let delay = retry.not_before.since(state.time);
            if delay.is_zero() {
                run.ready.insert(offset);
            } else {
                run.delayed.insert((now + delay, offset));
            }
        }
        expired
    }

    /// Restarts the groups for which `which` returns true. Their leases are void and no message is
    /// doubtful.
    fn restart(
        &mut self,
        now: Instant,
        state: &State,
        which: impl Fn(&(Address, GroupName)) -> bool,
    ) {
        let names: Vec<_> = self.runs.keys().filter(|name| which(name)).cloned().collect();
        for name in names {
            let old = self.runs.remove(&name).expect("listed above");
            let Some(queue) = state.queues.get(&name.0) else { continue };
            let Some(group) = queue.groups.get(&name.1) else { continue };
            let mut run = self.start(queue, &name.1);
            // The log already gives these messages a higher attempt, so they need not wait for
            // reclaims.
            run.doubtful.clear();
            run.keys.clear();
            run.waiting_for_key = 0;
            let next = run.next;
            for offset in group.retries.keys().filter(|offset| **offset < next) {
                let key = queue.messages.get(offset).and_then(|message| message.key);
                let free = match key {
                    Some(key) if queue.order == Order::Key => run.lock_key(key, *offset),
                    _ => true,
                };
                if free {
                    run.ready.insert(*offset);
                }
            }
            run.subscribers = old.subscribers;
            (run.unnamed, run.lease_holders) = (old.unnamed, old.lease_holders);
            run.youngest = old.youngest;
            run.observers = old.observers;
            run.observers.begin_anew();
            let present =
                run.present(&self.subscribers).map(|(consumer, _)| consumer).collect::<Vec<_>>();
            present.into_iter().for_each(|consumer| run.paces.consumer_active(now, consumer));
            self.runs.insert(name, run);
        }
    }

    /// Handles elapsed time: expired leases and unclaimed doubtful messages return, and delayed
    /// messages become ready.
    pub fn wake(&mut self, now: Instant, state: &State, needs: &mut Needs) {
        for ((address, group), run) in &mut self.runs {
            // This runs after every input, and usually nothing is due.
            if run.next_wake().is_some_and(|at| at <= now) {
                let queue = state.queues.get(address);
                let returned = run.wake(now, queue, group, self.bugs, &mut needs.expired);
                needs.give_back(address, group, &returned);
            }
            if now >= run.reclaim_until && run.doubtful.is_empty() {
                run.lease_holders.close();
            }
        }
    }

    /// When [`Delivery::wake`] has work to do next.
    pub fn next_wake(&self) -> Option<Instant> {
        self.runs.values().filter_map(Run::next_wake).min()
    }

    /// Leases all messages that can be sent now to consumers with credit.
    pub fn deliver(
        &mut self,
        (now, tracing): (Now, &HistorySettings),
        state: &State,
        cache: &Cache,
        credits: &mut Credits,
        out: &mut Vec<Delivered>,
        needs: &mut Needs,
    ) {
        let (bugs, ahead, members) = (self.bugs, self.horizon_ahead, &self.subscribers);
        let round = Round {
            now: now.monotonic,
            wall: now.wall,
            tracing,
            state,
            cache,
            ahead,
            bugs,
            members,
        };
        let last = self.served_last.take();
        let served = &mut self.served_last;
        // Groups that can send more get further turns, without checking the other groups again.
        let mut again: VecDeque<(Address, GroupName)> = VecDeque::new();
        let mut serve = |key: &(Address, GroupName), run: &mut Run| {
            let inspected = round.serve(key, run, credits, out, needs);
            if inspected != Looked::Nothing && credits.has_full_window() {
                *served = Some(key.clone());
            }
            inspected == Looked::TurnOver
        };
        let mut first = |(key, run): (&(Address, GroupName), &mut Run)| {
            if serve(key, run) {
                again.push_back(key.clone());
            }
        };
        if let Some(last) = &last {
            let behind =
                self.runs.range_mut::<(Address, GroupName), _>((Excluded(last), Unbounded));
            behind.for_each(&mut first);
            self.runs
                .range_mut::<(Address, GroupName), _>((Unbounded, Included(last)))
                .for_each(&mut first);
        } else {
            self.runs.iter_mut().for_each(&mut first);
        }
        while let Some(key) = again.pop_front() {
            let run = self.runs.get_mut(&key).expect("it had a turn just now");
            if serve(&key, run) {
                again.push_back(key);
            }
        }
        if self.served_last.is_none() && credits.has_full_window() {
            self.served_last = last;
        }
    }

    /// Whether all messages of `group` below `next_offset` are delivered and being settled. No
    /// consumer then waits for what settlements free.
    pub fn is_drained(&self, address: &Address, group: &GroupName, next_offset: u64) -> bool {
        self.runs.get(&(address.clone(), group.clone())).is_some_and(|run| {
            // Leases with a settlement in progress have no deadline.
            run.deadlines.is_empty()
                && run.ready.is_empty()
                && run.doubtful.is_empty()
                && run.waiting_for_key == 0
                && run.looked_to == Some(next_offset)
        })
    }

    /// Number of subscriptions of `group`.
    pub fn consumers(&self, address: &Address, group: &GroupName) -> u64 {
        let run = self.runs.get(&(address.clone(), group.clone()));
        run.map_or(0, |run| (run.subscribers.len() + run.unnamed.len()) as u64)
    }

    /// Leases without a settlement or expiry in progress, for status queries.
    pub fn leases(&self) -> impl Iterator<Item = Leased<'_>> {
        self.runs.iter().flat_map(|((address, group), run)| {
            let open = run.leases.iter().filter(|(_, lease)| lease.ending.is_none());
            open.map(move |(offset, lease)| Leased {
                address,
                group,
                offset: Offset(*offset),
                attempt: lease.attempt,
                consumer: lease.consumer,
            })
        })
    }

    /// Number of messages leased to consumers of `group`.
    pub fn leased(&self, address: &Address, group: &GroupName) -> u64 {
        self.runs.get(&(address.clone(), group.clone())).map_or(0, |run| run.leases.len() as u64)
    }
}
