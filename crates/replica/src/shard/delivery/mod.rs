//! Delivery of messages to consumers, by the leader of a shard.
//!
//! Leases are replicated state ([`swarmmq_queues::group`]). This module holds only what a
//! new leader can do without: who is connected, when leases expire, and what is not sent yet. It
//! changes leases by proposing events, and follows them when they are committed.
//!
//! Work is proportional to what changed: only groups in `active` or with a due timer are visited.

mod bucket;
mod checkouts;
mod expiry;
mod followers;
mod group;
mod lease_ends;
mod pace;
mod pulls;
mod returns;
mod rotation;
mod sender;
mod timers;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    time::Duration,
};

use swarmmq_admin::history::TraceReason;
use swarmmq_codec::record;
use swarmmq_protocol::{
    envelope::{Batch, Row},
    error::Code,
    frame::DeliverItem,
    id::{Address, Attempt, ConsumerId, GroupName, NodeId, Offset, ShardId, Term},
    limits::RECLAIM_WINDOW,
    range_map::{Key, RangeMap, count_of},
    time::{Instant, WallTime},
};

use swarmmq_queues::{
    bug::{Bug, Bugs},
    event::Event,
    fact::{End, Fact, Lessee},
    group::Group,
    job_event::JobEvent,
    lease::{Cause, Holder, Returned, Tenure},
    message::has_dead_letters,
    moves::MoveStep,
    payload::Position,
    queue::Queue,
    state::State,
};

use self::{
    bucket::{Bucket, Spacing},
    group::{Ending, GroupDelivery},
    returns::Returns,
    sender::Sender,
    timers::QueueTimers,
};
use super::{
    Response, Ticket,
    cache::Cache,
    credit::{Credits, Refund},
    traces::Tracer,
};
use crate::time::Now;

pub(super) use self::lease_ends::LeaseEnds;
pub use self::pulls::{Offer, PullRequest, PullStep, Taken};

/// Leases that one event names.
const ITEMS_MAX: usize = 1024;
/// Runs of leases after which the other groups with a due timer wait for the next step.
const WOKEN_RUNS_MAX: usize = 4096;

pub(super) type GroupKey = (Address, GroupName);

/// Identifies one subscription of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriberId(pub u64);

/// What a lease contributes to the trace of its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseTrace {
    pub(super) reason: Option<TraceReason>,
    pub(super) consumer: ConsumerId,
    pub(super) gateway: NodeId,
    pub(super) attempt: Attempt,
    pub(super) since: Instant,
}

/// Messages to send to a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    /// Subscription that receives them.
    pub subscriber: SubscriberId,
    /// The messages with their leases.
    pub item: DeliverItem,
}

/// A request to join a group, from a consumer or from its node.
#[derive(Clone, Copy, Debug)]
pub struct Joining<'a> {
    /// Subscription that joins.
    pub subscriber: SubscriberId,
    /// Node that has the subscription's connection.
    pub gateway: NodeId,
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
    /// Whether the shard has committed an entry since the client subscribed.
    pub is_leader_confirmed: bool,
    /// Whether the client reports which messages its application has begun.
    pub reports_begun: bool,
    /// Messages that the consumer holds.
    pub held: &'a [(Offset, Attempt)],
}

impl Joining<'_> {
    /// What it holds, in runs. Anything else that takes time for each message would add up when a
    /// new leader is joined by all consumers at once.
    fn held_runs(&self) -> impl Iterator<Item = (Range<u64>, Attempt)> {
        let follows = |a: &(Offset, Attempt), b: &(Offset, Attempt)| {
            a.1 == b.1 && a.0.0.checked_add(1) == Some(b.0.0)
        };
        self.held.chunk_by(follows).map(|run| (run[0].0.0.span(run.len() as u64), run[0].1))
    }

    /// Whether the consumer reports a lease that `state` has not granted so far.
    pub(super) fn is_ahead_of(&self, state: &State) -> bool {
        let queue = state.queues.get(self.address);
        let Some(group) = queue.and_then(|queue| queue.groups.get(self.group)) else {
            return false;
        };
        let is_ahead = |(offset, attempt): &(Offset, Attempt)| {
            let is_next =
                *attempt >= group.attempt(offset.0) && !group.is_leased(*offset, *attempt);
            attempt.0 > group.attempts.highest
                || is_next
                    && group.wants(offset.0)
                    && (offset.0 >= state.next_offset
                        || queue.is_some_and(|queue| queue.messages.contains(offset.0)))
        };
        self.held.iter().any(is_ahead)
    }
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

/// A lease that expired, or that a purge or a seek has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expired {
    /// Subscription that had the lease.
    pub subscriber: SubscriberId,
    /// Offset of the message.
    pub offset: Offset,
    /// Number of the delivery.
    pub attempt: Attempt,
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

record! {
    /// A gateway's report that a subscription has ended.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Departure {
        /// Address that was consumed.
        pub address: Address,
        /// Group of the consumer.
        pub group: GroupName,
        /// The consumer, and the number of the subscription.
        pub holder: Holder,
        /// Its messages return at once. Otherwise it has [`RECLAIM_WINDOW`] to subscribe again.
        pub gives_back: bool,
        /// Messages of this shard that the application had begun.
        pub begun: Vec<(Offset, Attempt)>,
        /// A message of this shard that it may have begun without reporting it.
        pub presumed: Option<Offset>,
        /// It had begun several messages, in any shards.
        pub is_shared: bool,
    }
}

/// What deliveries request from the shard.
#[derive(Debug, Default)]
pub(super) struct Needs {
    /// Events to propose, in order, and who waits for each.
    pub(super) events: Vec<(Event, Option<Ticket>)>,
    pub(super) delivered: Vec<Delivered>,
    pub(super) expired: Vec<Expired>,
    pub(super) refunds: Vec<Refund>,
    /// Responses to the steps of pulls.
    pub(super) responses: Vec<(Ticket, Response)>,
    /// Number of pulled leases that have run out.
    pub(super) overdue: u64,
    /// Log ranges to read: position and length in bytes.
    pub(super) reads: Vec<(Position, u32)>,
    /// Messages whose payload failed its checksum. They were not delivered.
    pub(super) corrupt: Vec<(Address, Offset)>,
}

impl Needs {
    fn propose(&mut self, event: Event) {
        self.events.push((event, None));
    }

    fn check_out(&mut self, checkouts: Vec<(Holder, Event)>) {
        checkouts.into_iter().for_each(|(_, event)| self.propose(event));
    }

    fn begin(&mut self, key: &GroupKey, items: &[(Offset, Attempt)]) {
        for items in items.chunks(ITEMS_MAX) {
            let (address, group) = key.clone();
            self.propose(Event::Begun { address, group, items: items.to_vec() });
        }
    }

    /// Ends a few leases at once. Any number of them must go through [`Returns`].
    fn give_back(&mut self, key: &GroupKey, items: Vec<Returned>) {
        let (address, group) = key.clone();
        self.propose(Event::Returned { address, group, items });
    }
}

/// What the leader knows about one subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
struct JoinedConsumer {
    key: GroupKey,
    holder: Holder,
    gateway: NodeId,
}

/// What one group's step reads.
#[derive(Clone, Copy)]
struct StepContext<'a> {
    now: Now,
    /// The least stamp that the next entry can get.
    time: WallTime,
    state: &'a State,
    name: &'a GroupName,
    queue: &'a Queue,
    group: &'a Group,
    members: &'a BTreeMap<SubscriberId, JoinedConsumer>,
}

impl<'a> StepContext<'a> {
    /// Lengths of the messages to lease next, within the bounds of the group.
    fn ready(&self) -> impl Iterator<Item = u32> + use<'a> {
        self.group.ready(self.queue.indexed(), self.time, self.state.next_limits(self.group))
    }

    /// This shard's part of the rate limit of the group. `None`: it has none.
    fn spacing(&self) -> Option<Spacing> {
        Spacing::of(self.group.controls.controls.rate_limit, self.queue.shards.len())
    }

    /// Number of messages that may be leased now.
    fn allowance(&self, bucket: Bucket) -> u32 {
        match self.group.controls.controls.is_paused(self.time) {
            true => 0,
            false => bucket.allowance(self.now.monotonic, self.spacing()),
        }
    }

    /// `None`: the group does not exist.
    fn of(
        now: Now,
        state: &'a State,
        (address, name): &'a GroupKey,
        members: &'a BTreeMap<SubscriberId, JoinedConsumer>,
    ) -> Option<Self> {
        let queue = state.queues.get(address)?;
        let (group, time) = (queue.groups.get(name)?, now.wall.max(state.time));
        Some(Self { now, time, state, name, queue, group, members })
    }
}

/// Groups that have subscriptions, leases or a rate limit.
#[derive(Debug, Default)]
struct GroupDeliveries {
    all: BTreeMap<Address, BTreeMap<GroupName, GroupDelivery>>,
    /// What a group begins with if it may have had a lease. It was empty when this replica began
    /// to see all leases, and at the latest move.
    bucket: Bucket,
}

impl GroupDeliveries {
    fn get(&self, address: &Address, group: &GroupName) -> Option<&GroupDelivery> {
        self.all.get(address)?.get(group)
    }

    fn get_mut(&mut self, (address, group): &GroupKey) -> Option<&mut GroupDelivery> {
        self.all.get_mut(address)?.get_mut(group)
    }

    fn entry(&mut self, state: &State, (address, group): &GroupKey) -> &mut GroupDelivery {
        let new = || {
            // Of an address that has moved, another shard has had the earlier leases.
            let queue = state.queues.get(address).filter(|queue| queue.moved.is_none());
            let known = queue.and_then(|queue| queue.groups.get(group));
            let is_unused = known.is_some_and(|it| it.attempts.leased_from.is_none());
            let bucket = if is_unused { Bucket::FULL } else { self.bucket };
            GroupDelivery { bucket, starts: bucket, ..GroupDelivery::default() }
        };
        self.all.entry(address.clone()).or_default().entry(group.clone()).or_insert_with(new)
    }

    fn remove(&mut self, (address, group): &GroupKey) -> Option<GroupDelivery> {
        let groups = self.all.get_mut(address)?;
        let run = groups.remove(group);
        if groups.is_empty() {
            self.all.remove(address);
        }
        run
    }

    fn keys_of<'a>(&'a self, address: &'a Address) -> impl Iterator<Item = GroupKey> {
        let groups = self.all.get(address).into_iter().flat_map(BTreeMap::keys);
        groups.map(|group| (address.clone(), group.clone()))
    }
}

/// The deliveries of all groups in one shard, under one leader.
#[derive(Debug, Default)]
pub(super) struct Delivery {
    is_serving: bool,
    runs: GroupDeliveries,
    members: BTreeMap<SubscriberId, JoinedConsumer>,
    /// Groups that have changed, or have ready messages and credit that they cannot use yet.
    active: BTreeSet<GroupKey>,
    /// Groups with messages to send. The first one has waited longest for its turn.
    sending: VecDeque<GroupKey>,
    /// One timer for each group that has one. It may be early.
    timers: BTreeSet<(Instant, GroupKey)>,
    queue_timers: QueueTimers,
    /// Addresses of seeks, purges and removals that are not committed yet. They end leases without
    /// naming them, so no checkout or settlement of that address is decided meanwhile.
    resets: Vec<Address>,
    returns: Returns,
    pub(super) needs: Needs,
    bugs: Bugs,
}

impl Delivery {
    /// Starts without a term: it delivers nothing yet.
    pub(super) fn new(bugs: Bugs) -> Self {
        Self { bugs, ..Self::default() }
    }

    /// Starts a term, once everything committed before it is applied. Cost: O(groups + leases).
    pub(super) fn begin(&mut self, now: Now, state: &State, ends: &LeaseEnds) {
        self.is_serving = true;
        let is_forgetful = self.bugs.has(Bug::FillBucketAtElection);
        let empty_at = |at| if is_forgetful { Bucket::FULL } else { Bucket::empty(at) };
        self.runs.bucket = empty_at(ends.unknown_until.unwrap_or(now.monotonic));
        for (key, at) in &ends.latest {
            let run = self.runs.entry(state, key);
            [run.bucket, run.starts] = [empty_at(*at); 2];
            self.active.insert(key.clone());
        }
        for queue in state.queues.active() {
            self.queue_timers.watch(now, state, &queue.address);
            for (name, group) in queue.groups.iter().filter(|(_, group)| !group.leases.is_empty()) {
                let key = (queue.address.clone(), name.clone());
                let times = (now.monotonic, now.wall.max(state.time));
                let run = self.runs.entry(state, &key);
                *run = GroupDelivery {
                    bucket: empty_at(now.monotonic),
                    starts: empty_at(now.monotonic),
                    ..GroupDelivery::inherit(group, times, self.bugs)
                };
                self.active.insert(key);
            }
        }
    }

    /// Lets all groups with consumers decide again.
    pub(super) fn activate_all(&mut self) {
        self.active.extend(self.runs.all.keys().flat_map(|address| self.runs.keys_of(address)));
    }

    /// Whether `consumer` has a subscription to this group here.
    pub(super) fn has_member(
        &self,
        address: &Address,
        group: &GroupName,
        consumer: ConsumerId,
    ) -> bool {
        self.runs.get(address, group).is_some_and(|run| run.subscriber_of(consumer).is_some())
    }

    /// Whether a term is in progress.
    pub(super) fn is_serving(&self) -> bool {
        self.is_serving
    }

    /// Ends the term, and open pulls with `code`. Leases stay in the state. Returns the responses,
    /// and the credit for messages that were not sent.
    pub(super) fn end(&mut self, code: Code) -> Needs {
        let Self { mut needs, runs, returns, .. } = std::mem::replace(self, Self::new(self.bugs));
        let waiting = needs.events.drain(..).filter_map(|(_, ticket)| ticket).chain(returns.end());
        needs.responses.extend(waiting.map(|ticket| (ticket, Response::Unknown(code))));
        for run in runs.all.into_values().flat_map(BTreeMap::into_values) {
            needs.refunds.extend(run.pending.iter().map(|pending| pending.held));
            needs.refunds.extend(run.outbox.iter().filter_map(|unsent| unsent.paid));
            needs.responses.extend(run.pulls.end(code));
        }
        needs
    }

    /// Notes one step of a pull. The next [`Delivery::plan`] serves it.
    pub(super) fn pull(
        &mut self,
        state: &State,
        request: PullRequest,
        ticket: Ticket,
    ) -> Result<(), Code> {
        let PullRequest { address, group, revision, step } = request;
        let known = state.queues.get(&address).and_then(|queue| queue.groups.get(&group));
        match known.map(|known| known.revision) {
            Some(known) if known == revision => {}
            Some(known) if known > revision => return Err(Code::NoSuchGroup),
            _ => return Err(Code::NotOpen),
        }
        let key = (address, group);
        self.runs.entry(state, &key).pulls.new.push((ticket, step));
        self.active.insert(key);
        Ok(())
    }

    /// Whether the consumer has a later subscription, so that this one would receive nothing.
    pub(super) fn is_stale(&self, joining: &Joining<'_>) -> bool {
        let run = self.runs.get(joining.address, joining.group);
        run.is_some_and(|run| run.is_superseded(joining.consumer, joining.order))
    }

    /// Adds a subscription to its group. Returns the reported messages whose leases it has lost. It
    /// keeps those that it has acknowledged, until it repeats that. Only the latest subscription of
    /// a consumer receives messages.
    pub(super) fn subscribe(
        &mut self,
        now: Now,
        state: &State,
        joining: &Joining<'_>,
    ) -> Vec<Offset> {
        let Joining { subscriber, gateway, consumer, order, held, .. } = *joining;
        let key = (joining.address.clone(), joining.group.clone());
        let all = || held.iter().map(|(offset, _)| *offset).collect();
        let member =
            JoinedConsumer { key: key.clone(), holder: Holder { consumer, order }, gateway };
        if self.members.get(&subscriber).is_some_and(|known| *known != member) {
            self.unsubscribe(state, subscriber);
        }
        self.members.insert(subscriber, member);
        let Some(round) = StepContext::of(now, state, &key, &self.members) else { return all() };
        self.active.insert(key.clone());
        let run = self.runs.entry(state, &key);
        if !run.is_superseded(consumer, order) || self.bugs.has(Bug::AcceptOldGateways) {
            run.paces.consumer_active(now.monotonic, consumer);
            let renewed = now.monotonic + round.queue.settings.lease;
            let recalled = run.join(joining, round.group, renewed, &mut self.needs.refunds);
            self.returns.push((state, &key), recalled, &mut self.needs);
        }
        let mut lost = Vec::new();
        for (mut offsets, attempt) in joining.held_runs() {
            for (kept, watch) in run.watches.within(offsets.clone()) {
                if (watch.consumer, watch.attempt) == (consumer, attempt)
                    && watch.ending != Some(Ending::Recall)
                {
                    lost.extend(offsets.start..kept.start);
                    offsets.start = kept.end;
                }
            }
            lost.extend(offsets);
        }
        if !lost.is_empty() {
            let mut acked = RangeMap::default();
            state.acked_by((&key.0, &key.1), consumer).for_each(|run| _ = acked.insert(run, ()));
            lost.retain(|offset| !acked.contains(offset));
        }
        lost.into_iter().map(Offset).collect()
    }

    /// The first run among `offsets` that `subscriber` is known to have acknowledged.
    pub(super) fn first_acked(
        &self,
        state: &State,
        subscriber: SubscriberId,
        offsets: Range<u64>,
    ) -> Option<Range<u64>> {
        let JoinedConsumer { key: (address, group), holder, .. } = self.members.get(&subscriber)?;
        let runs = state.acked_by((address, group), holder.consumer);
        let within = runs.map(|run| run.start.max(offsets.start)..run.end.min(offsets.end));
        within.filter(|run| !run.is_empty()).min_by_key(|run| run.start)
    }

    /// Removes a subscription. The messages that it has received stay leased.
    pub(super) fn unsubscribe(&mut self, state: &State, subscriber: SubscriberId) {
        let Some(JoinedConsumer { key, holder, .. }) = self.members.remove(&subscriber) else {
            return;
        };
        let Some(run) = self.runs.get_mut(&key) else { return };
        if run.subscriber_of(holder.consumer) == Some(subscriber) {
            let unsent = run.disconnect(holder.consumer, &mut self.needs.refunds);
            self.returns.push((state, &key), unsent, &mut self.needs);
        }
        self.active.insert(key);
    }

    /// Ends the leases of a consumer whose subscription has ended, at once or unless it returns.
    /// Returns whether it can have leases. Then an event with `ticket` tells later leaders.
    pub(super) fn depart(
        &mut self,
        (now, state): (Now, &State),
        departure: &Departure,
        ticket: Ticket,
    ) -> bool {
        let Departure { holder, presumed, is_shared, gives_back, .. } = *departure;
        let Holder { consumer, order } = holder;
        let key = (departure.address.clone(), departure.group.clone());
        let run = self.runs.get_mut(&key).filter(|run| !run.is_superseded(consumer, order));
        let Some((run, queue)) = run.zip(state.queues.get(&key.0)) else { return false };
        let until = now.monotonic + RECLAIM_WINDOW.min(queue.settings.lease);
        let unsent = run.disconnect(consumer, &mut self.needs.refunds);
        self.returns.push((state, &key), unsent, &mut self.needs);
        if gives_back {
            self.returns.push((state, &key), run.recall_all(consumer), &mut self.needs);
        } else if !self.bugs.has(Bug::ReturnOneByOne) {
            self.needs.begin(&key, &run.depart(now.monotonic, Some(until), departure));
        }
        self.active.insert(key.clone());
        // Also if its leases are ending: that may never be committed.
        let may_hold = !run.pending.is_empty() || run.is_holder(consumer);
        let (address, group) = key.clone();
        let event = (Event::Departed { address, group, holder, presumed, is_shared }, Some(ticket));
        match (may_hold, gives_back) {
            // A later leader would count a failure for a begun message that it finds lost.
            (true, true) => self.returns.push_behind(&key, event, &mut self.needs),
            (true, false) => self.needs.events.push(event),
            (false, _) => {}
        }
        may_hold
    }

    /// Stops the deliveries to a consumer that may live, and notes which of its messages are to
    /// blame if its leases run out. The log does not learn of it: a later leader grants full
    /// leases, as to every consumer that it cannot see.
    pub(super) fn fall_silent(&mut self, now: Now, state: &State, departure: &Departure) {
        let Holder { consumer, order } = departure.holder;
        let key = (departure.address.clone(), departure.group.clone());
        let Some(run) = self.runs.get_mut(&key).filter(|run| !run.is_superseded(consumer, order))
        else {
            return;
        };
        let unsent = run.disconnect(consumer, &mut self.needs.refunds);
        self.returns.push((state, &key), unsent, &mut self.needs);
        self.needs.begin(&key, &run.depart(now.monotonic, None, departure));
        self.active.insert(key);
    }

    /// Lets a consumer that has departed keep its leases. Returns the event that tells later
    /// leaders. `None`: it has not departed, or has a later subscription.
    pub(super) fn reclaim(
        &mut self,
        now: Now,
        state: &State,
        key: GroupKey,
        holder: Holder,
    ) -> Option<Event> {
        let Holder { consumer, order } = holder;
        let run = self.runs.get_mut(&key).filter(|run| run.lost.contains(&consumer))?;
        if run.is_superseded(consumer, order) {
            return None;
        }
        run.reclaim(holder, now.monotonic + state.queues.get(&key.0)?.settings.lease);
        self.active.insert(key.clone());
        Some(Event::Reclaimed { address: key.0, group: key.1, holder })
    }

    /// The application of `subscriber` has begun these messages.
    pub(super) fn begun(
        &mut self,
        now: Now,
        subscriber: SubscriberId,
        items: &[(Offset, Attempt)],
    ) {
        let Some(JoinedConsumer { key, holder, .. }) = self.members.get(&subscriber) else {
            return;
        };
        let Some(run) = self.runs.get_mut(key) else { return };
        run.mark_begun(now.monotonic, holder.consumer, items);
        self.active.insert(key.clone());
    }

    /// Pays for the start of a job of `subscriber`. [`Code::Busy`]: it is too early, or the group
    /// is paused.
    pub(super) fn start_job(
        &mut self,
        now: Now,
        state: &State,
        subscriber: SubscriberId,
    ) -> Result<(), Code> {
        if self.bugs.has(Bug::GrantEveryStart) {
            return Ok(());
        }
        let key = &self.members.get(&subscriber).ok_or(Code::LeaseLost)?.key;
        let round = StepContext::of(now, state, key, &self.members);
        let (round, run) = round.zip(self.runs.get_mut(key)).ok_or(Code::LeaseLost)?;
        if round.allowance(run.starts) == 0 {
            // Deliveries pause, or every later job would wait for as long as this one.
            run.bucket = Bucket::empty(now.monotonic);
            return Err(Code::Busy);
        }
        run.starts.spend(now.monotonic, round.spacing(), 1);
        Ok(())
    }

    /// Checks a settlement of the first of `offsets`, and of as many more as have the same result.
    /// Returns where those end. If they pass, their event must be proposed. Unless it is an
    /// extension, the leases wait for it.
    ///
    /// * [`Code::LeaseLost`]: the lease has ended, or belongs to another consumer.
    /// * [`Code::Busy`]: the lease may be ending, but that is not committed yet.
    /// * `lease_max`: longest time from its start for which a lease can be extended.
    pub(super) fn settle(
        &mut self,
        now: Instant,
        subscriber: SubscriberId,
        (offsets, attempt): (Range<u64>, Attempt),
        settlement: &Settlement,
        lease_max: Duration,
    ) -> (u64, Result<(), Code>) {
        let lost = if self.bugs.has(Bug::AckWithoutLease) { Ok(()) } else { Err(Code::LeaseLost) };
        let member = self.members.get(&subscriber);
        let Some((member, run)) = member.and_then(|it| Some((it, self.runs.get_mut(&it.key)?)))
        else {
            return (offsets.end, Err(Code::LeaseLost));
        };
        let consumer = member.holder.consumer;
        let first = run.watches.within(offsets.clone()).next();
        let (offsets, watch) = match first {
            None => return (offsets.end, lost),
            Some((leased, _)) if leased.start > offsets.start => return (leased.start, lost),
            Some((leased, it)) if (it.consumer, it.attempt) == (consumer, attempt) => (leased, *it),
            Some((leased, _)) => return (leased.end, lost),
        };
        let (end, ending) = (offsets.end, Ending::Settlement(std::mem::discriminant(settlement)));
        match (watch.ending, settlement) {
            (Some(Ending::Time | Ending::Recall), _) => return (end, Err(Code::Busy)),
            (Some(_), Settlement::Extend(_)) => {}
            (None, Settlement::Extend(duration)) => {
                // The lease can last longer than its consumer knows, so this never shortens it.
                let (since, age) = watch.since;
                let wished = (now + *duration).min(since + lease_max.saturating_sub(age));
                run.change(offsets, |watch| watch.renew(wished));
                run.paces.consumer_active(now, consumer);
            }
            _ if self.resets.contains(&member.key.0) => return (end, Err(Code::Busy)),
            (None, _) => {
                run.end(offsets.clone(), ending);
                run.paces.progressed(now, consumer, count_of(&offsets) as u32, !watch.is_begun);
                // A busy worker of several addresses gives back what it has no room for. If that
                // used up the rate, the address would have nothing at its turn (promise P3).
                let is_unused = matches!(settlement, Settlement::Release) && !watch.is_begun;
                let paid = run.refundable.take_if(|(it, _)| is_unused && offsets.contains(&it.0));
                paid.into_iter().for_each(|(_, payment)| run.bucket.refund(payment));
            }
            // Repeating the same settlement is allowed. A different one comes too late.
            (Some(earlier), _) if earlier == ending => {}
            (Some(_), _) => return (end, Err(Code::LeaseLost)),
        }
        (end, Ok(()))
    }

    /// The event for a settlement that [`Delivery::settle`] passes. `None`: it needs none.
    pub(super) fn event_for(
        &self,
        state: &State,
        subscriber: SubscriberId,
        (offset, attempt): (Offset, Attempt),
        settlement: &Settlement,
    ) -> Option<Event> {
        let (address, group) = self.members.get(&subscriber)?.key.clone();
        let (cause, reason) = match settlement {
            Settlement::Extend(longer) => {
                let lease =
                    state.queues.get(&address)?.groups.get(&group)?.leases.get(&offset.0)?;
                let is_longer =
                    matches!(lease.tenure, Tenure::Pushed { duration, .. } if duration < *longer);
                let (lease, duration) = ((offset, attempt), *longer);
                return is_longer.then_some(Event::Prolonged { address, group, lease, duration });
            }
            Settlement::Ack => {
                return Some(Event::Settled { address, group, ranges: vec![(offset, 1)] });
            }
            Settlement::Nack { delay, reason } => (Cause::Refused { delay: *delay }, &reason[..]),
            Settlement::Release => (Cause::Released, ""),
            Settlement::Defer(delay) => (Cause::Deferred { delay: *delay }, ""),
            Settlement::DeadLetter { reason } if !has_dead_letters(&address) => {
                (Cause::Refused { delay: None }, &reason[..])
            }
            Settlement::DeadLetter { reason } => {
                return Some(Event::DeadLettered {
                    address,
                    group,
                    offset,
                    reason: reason.clone(),
                });
            }
        };
        let items = vec![Returned { offset, attempt, cause, reason: reason.to_owned() }];
        Some(Event::Returned { address, group, items })
    }

    /// Notes an event that goes into the open entry, and the messages that it will make ready.
    pub(super) fn proposed(&mut self, state: &State, event: &Event) {
        match event {
            Event::Published { batch, .. } => self.expect_published(state, batch),
            Event::Job(event) => {
                event.arrivals().for_each(|it| self.expect_published(state, &it.batch))
            }
            Event::Settled { address, group, ranges } => {
                let Some(queue) = state.queues.get(address) else { return };
                let Some(known) = queue.groups.get(group).filter(|it| it.has_busy_key()) else {
                    return;
                };
                let key = (address.clone(), group.clone());
                let Some(run) = self.runs.get_mut(&key) else { return };
                let next = |offset| known.length_behind(queue.indexed(), offset);
                run.expected.extend(offsets_of(ranges).filter_map(next));
                self.active.insert(key);
            }
            _ => self.resets.extend(reset_of(event).cloned()),
        }
    }

    fn expect_published(&mut self, state: &State, batch: &Batch) {
        let address = &batch.lane().address;
        let queue = state.queues.get(address).filter(|queue| queue.settings.delay.is_zero());
        let Some(queue) = queue else { return };
        for (name, run) in self.runs.all.get_mut(address).into_iter().flatten() {
            let Some(group) = queue.groups.get(name) else { continue };
            let continues_keys = run.continues_keys(queue, group, &self.members);
            let is_free = |key| continues_keys || group.of_key(key).next().is_none();
            let is_ready =
                |row: &Row<'_>| row.options().due.is_none() && row.key_hash().is_none_or(is_free);
            run.expected.extend(batch.rows().filter(is_ready).map(|row| row.bytes().len() as u32));
            self.active.insert((address.clone(), name.clone()));
        }
    }

    /// Notes that an event which [`Delivery::proposed`] has seen, or which a timer has requested,
    /// is committed, whatever it has done.
    pub(super) fn committed(&mut self, now: Now, state: &State, event: &Event) {
        match event {
            Event::Due { address } | Event::Expired { address, .. } => {
                self.queue_timers.applied(now, state, address);
            }
            // The previous shard of the address may just have used up its rates.
            Event::Moved { address, step: MoveStep::Open, .. } => {
                self.runs.bucket = Bucket::empty(now.monotonic);
                let runs = self.runs.all.get_mut(address).into_iter().flatten();
                runs.for_each(|(_, run)| [run.bucket, run.starts] = [self.runs.bucket; 2]);
            }
            Event::Returned { address, group, items } => {
                let is_overdue = |item: &Returned| matches!(item.cause, Cause::Overdue { .. });
                let key = (address.clone(), group.clone());
                self.active.extend(self.returns.committed(&key, items, &mut self.needs));
                let Some(run) = self.runs.get_mut(&key) else { return };
                let is_among =
                    |last: Offset| items.iter().any(|it| it.offset == last && is_overdue(it));
                run.pulls.expiring.take_if(|last| is_among(*last));
                self.active.insert(key);
            }
            _ => {
                let Some(address) = reset_of(event) else { return };
                if let Some(at) = self.resets.iter().position(|reset| reset == address) {
                    self.resets.swap_remove(at);
                }
                self.activate(now, state, address);
            }
        }
    }

    /// Follows what `event` has done to `state`.
    pub(super) fn follow(&mut self, now: Now, state: &State, event: &Event, fact: &Fact) {
        match fact {
            Fact::Ready(address) | Fact::Redriven { address, .. } => {
                self.activate(now, state, address);
            }
            // A deleted message can have been the first of its key.
            Fact::Deleted(deletion) => self.activate(now, state, &deletion.queue.address),
            Fact::Leased { address, group, lessee, offsets } => {
                self.leased(now, state, (address.clone(), group.clone()), *lessee, offsets);
            }
            Fact::Ended { address, group, items } => {
                let is_overdue = |(_, end): &&(_, End)| {
                    matches!(end, End::Returned { cause: Cause::Overdue { .. }, .. })
                };
                self.needs.overdue += items.iter().filter(is_overdue).count() as u64;
                let offsets = items.iter().map(|(messages, _)| messages.offsets());
                // A completion comes from the holder, but not through its subscription.
                let is_own =
                    matches!(event, Event::Job(it) if matches!(**it, JobEvent::Completed { .. }));
                self.unwatch((address.clone(), group.clone()), offsets, !is_own);
            }
            Fact::Revoked { address, group } => {
                self.revoked(state, (address.clone(), group.clone()))
            }
            Fact::Job(_) => {}
            Fact::ClockSet(_) => {
                state.queues.values().for_each(|queue| self.activate(now, state, &queue.address));
            }
        }
    }

    fn leased(
        &mut self,
        now: Now,
        state: &State,
        key: GroupKey,
        lessee: Lessee,
        offsets: &[Range<u64>],
    ) {
        let round = StepContext::of(now, state, &key, &self.members).expect("the group has leased");
        match (lessee, self.runs.get_mut(&key)) {
            (Lessee::Holder(holder), _) => {
                let (refund, recalled) =
                    self.runs.entry(state, &key).checked_out(&round, holder, offsets);
                self.needs.refunds.extend(refund);
                self.returns.push((state, &key), recalled, &mut self.needs);
            }
            (Lessee::Pull(pull), Some(run)) => {
                run.pulls.pulled(&round, pull, offsets, &mut run.bucket)
            }
            (Lessee::Pull(_), None) => {}
        }
        self.active.insert(key);
    }

    /// The queue of `address` may have other ready messages, or other times.
    fn activate(&mut self, now: Now, state: &State, address: &Address) {
        self.active.extend(self.runs.keys_of(address));
        self.queue_timers.watch(now, state, address);
    }

    /// Forgets leases that have ended. With `notifies`, tells the holders that did not end them.
    fn unwatch(&mut self, key: GroupKey, ended: impl Iterator<Item = Range<u64>>, notifies: bool) {
        let Some(run) = self.runs.get_mut(&key) else { return };
        for offsets in ended {
            while let Some((&pulled, _)) = run.pulls.traces.range(offsets.clone()).next() {
                run.pulls.traces.remove(&pulled);
            }
            while let Some((offsets, watch)) = run.unwatch(offsets.clone()) {
                if notifies
                    && matches!(watch.ending, None | Some(Ending::Time))
                    && let Some(subscriber) = run.subscriber_of(watch.consumer)
                {
                    let attempt = watch.attempt;
                    let expired = |offset| Expired { subscriber, offset: Offset(offset), attempt };
                    self.needs.expired.extend(offsets.map(expired));
                }
            }
        }
        self.active.insert(key);
    }

    /// Forgets all leases of a group, and the group if it is gone. Its consumers then learn that
    /// from the end of their subscriptions.
    fn revoked(&mut self, state: &State, key: GroupKey) {
        let exists = state.queues.get(&key.0).is_some_and(|it| it.groups.contains_key(&key.1));
        self.unwatch(key.clone(), std::iter::once(0..u64::MAX), exists);
        self.returns.revoked(&key);
        // No commit of its overdue leases may follow.
        self.runs.get_mut(&key).into_iter().for_each(|run| run.pulls.expiring = None);
        if !exists {
            self.drop_run(&key);
        }
    }

    fn drop_run(&mut self, key: &GroupKey) {
        let Some(run) = self.runs.remove(key) else { return };
        if let Some(at) = run.timer {
            self.timers.remove(&(at, key.clone()));
        }
        self.needs.refunds.extend(run.outbox.iter().filter_map(|unsent| unsent.paid));
        self.needs.responses.extend(run.pulls.end(Code::NoSuchGroup));
    }

    /// Handles elapsed time: ends expired leases, and logs which messages are begun.
    /// Also logs which are due or have expired.
    ///
    /// * `has_memory`: whether the replicas have memory for more dead letters.
    pub(super) fn wake(
        &mut self,
        now: Now,
        state: &State,
        letters: &mut swarmmq_queues::state::DeadLetterGrants,
    ) {
        self.queue_timers.wake(now, state, letters, &mut self.needs);
        let (now, mut woken_runs) = (now.monotonic, 0);
        while woken_runs < WOKEN_RUNS_MAX && self.timers.first().is_some_and(|(at, _)| *at <= now) {
            let (_, key) = self.timers.pop_first().expect("looked at above");
            let run = self.runs.get_mut(&key).expect("a timer goes with its group");
            run.timer = None;
            let expired = run.expire(now, &state.queues[&key.0], self.bugs);
            woken_runs += expired.len();
            self.returns.push((state, &key), expired, &mut self.needs);
            self.needs.begin(&key, &run.take_unlogged(now));
            self.active.insert(key);
        }
    }

    /// When [`Delivery::wake`] may have work to do next.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.timers
            .first()
            .map(|(at, _)| *at)
            .into_iter()
            .chain(self.queue_timers.next_wake())
            .min()
    }

    /// Requests checkouts for the group of `subscriber`, ahead of [`Delivery::plan`]. Returns
    /// whether that subscription gets a message.
    pub(super) fn plan_for(
        &mut self,
        (now, state): (Now, &State),
        subscriber: SubscriberId,
        credits: &mut Credits,
    ) -> bool {
        let Some(JoinedConsumer { key, holder, .. }) = self.members.get(&subscriber) else {
            return false;
        };
        let round = StepContext::of(now, state, key, &self.members);
        let (Some(run), Some(round)) = (self.runs.get_mut(key), round) else { return false };
        if self.resets.contains(&key.0) || self.returns.has_backlog(key) {
            return false;
        }
        let (checkouts, _) = run.plan(&round, credits);
        let is_served = checkouts.iter().any(|(to, _)| to == holder);
        self.needs.check_out(checkouts);
        self.active.insert(key.clone());
        is_served
    }

    /// Lets the group of `subscriber` use the credit that it has got.
    pub(super) fn credit_arrived(&mut self, subscriber: SubscriberId) {
        if let Some(JoinedConsumer { key, .. }) = self.members.get(&subscriber)
            && self
                .runs
                .get_mut(key)
                .is_some_and(|run| std::mem::take(&mut run.awaits_credit) || run.has_followers)
        {
            self.active.insert(key.clone());
        }
    }

    /// Notes how many messages of one key `subscriber` wants to hold.
    pub(super) fn limit_runs(&mut self, subscriber: SubscriberId, per_key: u32) {
        if let Some(JoinedConsumer { key, holder, .. }) = self.members.get(&subscriber)
            && let Some(run) = self.runs.get_mut(key)
            && let Some(consumer) = run.consumers.get_mut(&holder.consumer)
            && consumer.subscriber == Some(subscriber)
        {
            consumer.per_key = Some(per_key.max(1));
            self.active.insert(key.clone());
        }
    }

    /// Requests checkouts for the active groups, and sets their timers.
    pub(super) fn plan(&mut self, now: Now, state: &State, credits: &mut Credits) {
        for key in std::mem::take(&mut self.active) {
            let round = StepContext::of(now, state, &key, &self.members);
            let (Some(run), Some(round)) = (self.runs.get_mut(&key), round) else { continue };
            let is_reset = self.resets.contains(&key.0);
            if !is_reset {
                let overdue =
                    run.pulls.serve(&round, run.promised(), &mut run.bucket, &mut self.needs);
                self.returns.push((state, &key), overdue, &mut self.needs);
            }
            // The bucket of a limited group outlasts its consumers and pulls.
            if run.is_idle() && !is_reset && round.spacing().is_none() {
                self.drop_run(&key);
                continue;
            }
            let (checkouts, has_more) = if is_reset || self.returns.has_backlog(&key) {
                (run.retry_at, run.pulls.wake_at) = (None, run.pulls.wake_at.filter(|_| !is_reset));
                run.expected.clear();
                (Vec::new(), false)
            } else {
                run.plan(&round, credits)
            };
            self.needs.check_out(checkouts);
            set_timer(&mut self.timers, &key, run);
            if run.has_unsent() && !std::mem::replace(&mut run.is_sending, true) {
                self.sending.push_back(key.clone());
            }
            let has_credit = || run.rotation.iter().any(|it| credits.is_left(it));
            run.awaits_credit = has_more && run.pulls.is_idle() && !has_credit();
            if has_more && !run.awaits_credit {
                self.active.insert(key);
            }
        }
    }

    /// Sends what is leased, as far as payloads are in memory and the links have room. Groups take
    /// turns.
    pub(super) fn send(
        &mut self,
        (now, state, from): (Now, &State, (ShardId, Term)),
        (cache, missing_pause): (&Cache, Option<Duration>),
        credits: &mut Credits,
        tracer: &mut Tracer,
    ) {
        // Groups that had no turn because a link was full come first the next time.
        let (mut starved, mut served) = (VecDeque::new(), Vec::new());
        while let Some(key) = self.sending.pop_front() {
            let round = StepContext::of(now, state, &key, &self.members);
            let (Some(run), Some(round)) = (self.runs.get_mut(&key), round) else { continue };
            let needs = &mut self.needs;
            let mut sender = Sender { round, from, cache, credits, tracer, needs, missing_pause };
            let (bytes, has_more) = sender.send_some(run);
            run.is_sending = run.has_unsent();
            set_timer(&mut self.timers, &key, run);
            match (run.is_sending, has_more, bytes) {
                (false, ..) => {}
                (true, true, _) => self.sending.push_back(key),
                (true, false, 0) => starved.push_back(key),
                (true, false, _) => served.push(key),
            }
        }
        starved.extend(served);
        self.sending = starved;
    }

    /// Whether all messages of `group` are delivered and being settled. No consumer then waits for
    /// what settlements free.
    pub(super) fn is_drained(&self, state: &State, address: &Address, name: &GroupName) -> bool {
        let Some(queue) = state.queues.get(address) else { return false };
        let (Some(run), Some(group)) = (self.runs.get(address, name), queue.groups.get(name))
        else {
            return false;
        };
        // Leases with a settlement in progress have no deadline.
        run.deadlines.is_empty()
            && !group.may_wait_for_key(queue.indexed())
            && group.ready(queue.indexed(), state.time, state.next_limits(group)).next().is_none()
    }

    /// Whether `subscriber` has begun one message and holds another, and no key waits for either.
    /// Cost: O(runs of its leases).
    pub(super) fn works_on_run(&mut self, state: &State, subscriber: SubscriberId) -> bool {
        let Some(JoinedConsumer { key, holder, .. }) = self.members.get(&subscriber) else {
            return false;
        };
        // A quick loop reports nothing as begun, and must not pay for the walk.
        let run = self.runs.get_mut(key).filter(|run| run.has_begun_lately());
        let Some((run, queue)) = run.and_then(|run| Some((run, state.queues.get(&key.0)?))) else {
            return false;
        };
        let (mut has_begun, mut has_more) = (false, false);
        for (_, watch) in run.watches.held_by(holder.consumer).filter(|it| it.1.ending.is_none()) {
            has_begun |= watch.is_begun;
            has_more |= !watch.is_begun;
        }
        let group = queue.groups.get(&key.1).filter(|_| has_begun && has_more);
        group.is_some_and(|group| !group.may_wait_for_key(queue.indexed()))
    }

    /// Number of subscriptions of `group`. All clients that pull count as one more.
    pub(super) fn consumers(&self, address: &Address, group: &GroupName) -> u64 {
        self.runs
            .get(address, group)
            .map_or(0, |run| run.rotation.len() as u64 + u64::from(run.pulls.is_in_use()))
    }

    /// Finds the lease of the first of some offsets in a group, if its message has reached a
    /// gateway, and the end of those that have the same.
    pub(super) fn lease_traces<'a>(
        &'a self,
        address: &Address,
        group: &GroupName,
    ) -> impl Fn(Range<u64>) -> (u64, Option<LeaseTrace>) + use<'a> {
        let run = self.runs.get(address, group);
        move |Range { start, end }| match run.and_then(|run| run.watches.range_of(start)) {
            Some((watched, watch)) => (watched.end.min(end), watch.trace()),
            None => (start + 1, run.and_then(|run| run.pulls.traces.get(&start).copied())),
        }
    }

    /// Asserts that the facts have told of every lease: the leader watches exactly the pushed
    /// leases of `state`. Cost: O(groups + leases).
    pub(super) fn check(&self, state: &State) {
        if !self.is_serving || self.bugs != Bugs::NONE {
            return;
        }
        for queue in state.queues.values() {
            for (name, group) in &queue.groups {
                let is_pushed = |tenure| matches!(tenure, Tenure::Pushed { .. });
                let pushed = group.leases.iter().filter(|(_, lease)| is_pushed(lease.tenure));
                let leased = pushed.map(|(offset, _)| (offset, group.attempt(offset)));
                let watches = self.runs.get(&queue.address, name).map(|it| it.watches.iter());
                let watched = watches.into_iter().flatten().map(|(at, it)| (at, it.attempt));
                assert!(leased.eq(watched), "leases of {name} in {}", queue.address);
            }
        }
    }

    /// Leases whose messages have reached a gateway, and that nothing is ending.
    pub(super) fn leases(&self) -> impl Iterator<Item = Leased<'_>> {
        let runs = self.runs.all.iter().flat_map(|(address, groups)| {
            groups.iter().map(move |(group, run)| (address, group, run))
        });
        runs.flat_map(|(address, group, run)| {
            let all = run.watches.iter();
            let open = all.filter(|(_, watch)| watch.ending.is_none() && watch.gateway.is_some());
            open.map(move |(offset, watch)| Leased {
                address,
                group,
                offset: Offset(offset),
                attempt: watch.attempt,
                consumer: watch.consumer,
            })
        })
    }
}

/// Moves the timer of `run` if that is too late. One that is too early costs a single wake.
fn set_timer(timers: &mut BTreeSet<(Instant, GroupKey)>, key: &GroupKey, run: &mut GroupDelivery) {
    if let Some(at) = run.next_wake().filter(|at| run.timer.is_none_or(|set| *at < set)) {
        if let Some(set) = run.timer.replace(at) {
            timers.remove(&(set, key.clone()));
        }
        timers.insert((at, key.clone()));
    }
}

fn offsets_of(ranges: &[(Offset, u32)]) -> impl Iterator<Item = u64> {
    ranges.iter().flat_map(|(first, count)| first.0..first.0.saturating_add((*count).into()))
}

/// The address whose leases `event` can end without naming them.
fn reset_of(event: &Event) -> Option<&Address> {
    match event {
        Event::GroupRepositioned { address, .. }
        | Event::GroupRemoved { address, .. }
        | Event::QueuePurged { address }
        | Event::QueueRemoved { address, .. } => Some(address),
        _ => None,
    }
}
