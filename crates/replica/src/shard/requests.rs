//! What the leader of a shard does with requests: it checks them, and proposes their events.
//!
//! Nothing here changes the state, the log or the consensus group. The next flush of the shard
//! takes the proposals there.

use std::{ops::Range, time::Duration};

use swarmmq_protocol::{
    envelope::Batch,
    error::Code,
    id::{Address, Attempt, GroupName, NodeId, Offset},
    range_map::Key,
};

use swarmmq_queues::{
    bug::{Bug, Bugs},
    event::Event,
    lease::Holder,
    outcome::Outcome,
    state::{DeadLetterGrants, State},
};

use super::{
    Response, Ticket, Work,
    credit::Credits,
    delivery::{Delivery, Departure, Joining, PullRequest, Settlement, SubscriberId},
    entry::Command,
    proposals::Proposals,
    traces::Tracer,
};
use crate::time::Now;

/// What acknowledgements wait for, so that they share its disk write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckBatching {
    /// The next message that is published.
    WithMessage,
    /// The next checkout of their consumer, which [works on a run](Requests::works_on_run).
    WithCheckout,
}

/// The part of a shard that serves requests.
pub struct Requests<'a> {
    /// Why this replica serves none. `None`: it leads.
    pub(super) refusal: Option<Code>,
    pub(super) is_clusters: bool,
    pub(super) state: &'a State,
    pub(super) letters: &'a mut DeadLetterGrants,
    pub(super) proposals: &'a mut Proposals,
    pub(super) delivery: &'a mut Delivery,
    pub(super) tracer: &'a mut Tracer,
    pub(super) bugs: Bugs,
}

impl Requests<'_> {
    /// Proposes `command`. The response carries `ticket`, if there is one.
    ///
    /// Refused with [`Code::Version`] until the cluster has the data format of the command.
    pub fn propose(&mut self, command: Command, ticket: Option<Ticket>, work: &mut Work) {
        if self.refusal.is_some() {
            return self.refuse(ticket, work);
        }
        let data = self.state;
        let result = match command {
            _ if command.format() > self.proposals.format => Err(Code::Version),
            _ if command
                .event()
                .is_some_and(|it| self.letters.forbids_activation(self.state, it)) =>
            {
                Err(Code::MemoryFull)
            }
            Command::Catalog(_) if !self.is_clusters => Err(Code::UnknownShard),
            Command::Catalog(_) => return self.proposals.push(&command, ticket),
            Command::Queues(mut it) => self.letters.check_receipt(data, &mut it).map(|()| it),
        };
        match result {
            Ok(event) => self.push(event, ticket),
            Err(code) => work.responses.extend(ticket.map(|it| (it, Response::Refused(code)))),
        }
    }

    fn push(&mut self, event: Event, ticket: Option<Ticket>) {
        assert!(self.refusal.is_none(), "only a leader that serves proposes events");
        self.delivery.proposed(self.state, &event);
        self.proposals.push(&event.into(), ticket);
    }

    /// Accepts a batch that the node has checked. Responds at once where the result does not depend
    /// on the log.
    ///
    /// * `gateway`: node that the producer is connected to.
    pub fn publish(
        &mut self,
        (batch, is_admin): (Batch, bool),
        (ticket, gateway): (Ticket, NodeId),
        work: &mut Work,
    ) {
        if self.refusal.is_some() {
            return self.refuse(Some(ticket), work);
        }
        let (lane, last) = (batch.lane(), batch.last_sequence());
        let durable = self.state.producers.last(lane);
        if durable >= Some(last) {
            // All of it is committed already: `apply` would return the same.
            let outcome = Outcome::Placed(self.state.seen(&batch));
            return work.responses.push((ticket, Response::Committed(outcome)));
        }
        let known = durable.max(self.proposals.last_sequence(lane));
        let is_gap = known.is_some_and(|known| batch.id().sequence.0 > known.0 + 1);
        if is_gap && !self.bugs.has(Bug::AcceptGaps) {
            return work.responses.push((ticket, Response::Refused(Code::Gap)));
        }
        self.proposals.batch_proposed(lane, known.map_or(last, |known| known.max(last)));
        self.tracer.proposed(ticket, gateway);
        self.push(Event::Published { is_admin, batch, at: 0 }, Some(ticket));
    }

    fn refuse(&self, ticket: Option<Ticket>, work: &mut Work) {
        work.responses.extend(ticket.zip(self.refusal.map(Response::Refused)));
    }

    /// Adds a consumer to its group and returns which of its `held` messages are lost.
    ///
    /// Fails with [`Code::NotLeader`] unless this replica serves, and with
    /// [`Code::StaleSubscription`] if the consumer has a later subscription. [`Code::Gap`]: it
    /// holds a lease that this log has not reached, so this leader may be deposed.
    pub fn subscribe(&mut self, now: Now, joining: &Joining<'_>) -> Result<Vec<Offset>, Code> {
        if self.refusal.is_some() {
            return Err(Code::NotLeader);
        }
        if joining.is_new && self.delivery.is_stale(joining) {
            return Err(Code::StaleSubscription);
        }
        if joining.is_new && !joining.is_leader_confirmed && joining.is_ahead_of(self.state) {
            return Err(Code::Gap);
        }
        Ok(self.delivery.subscribe(now, self.state, joining))
    }

    /// Handles one step of a pull. The response carries `ticket`.
    ///
    /// Fails with [`Code::NotOpen`] if the shard lacks the group, and with [`Code::NoSuchGroup`] if
    /// it has a later one of that name.
    pub fn pull(&mut self, request: PullRequest, ticket: Ticket) -> Result<(), Code> {
        if self.refusal.is_some() {
            return Err(Code::NotLeader);
        }
        self.delivery.pull(self.state, request, ticket)
    }

    /// Notes that `subscriber` has new credit. A group without any is not looked at again before.
    pub fn credit_arrived(&mut self, subscriber: SubscriberId) {
        self.delivery.credit_arrived(subscriber);
    }

    /// Notes how many messages of one key `subscriber` wants to hold.
    pub fn limit_runs(&mut self, subscriber: SubscriberId, per_key: u32) {
        self.delivery.limit_runs(subscriber, per_key);
    }

    /// Offers its ready messages to the credit of `subscriber`, before a flush lets the shards
    /// compete for it. Returns whether the subscription gets any.
    pub fn plan_for(&mut self, now: Now, subscriber: SubscriberId, credits: &mut Credits) -> bool {
        self.delivery.plan_for((now, self.state), subscriber, credits)
    }

    /// Ends the deliveries to a subscription. The messages that it has received stay leased.
    pub fn unsubscribe(&mut self, subscriber: SubscriberId) {
        self.delivery.unsubscribe(self.state, subscriber);
    }

    /// Handles the end of a subscription: its messages return, at once or unless its consumer does.
    /// The response carries `ticket`, and waits until every later leader knows it (promise P2).
    pub fn depart(&mut self, now: Now, departure: &Departure, ticket: Ticket, work: &mut Work) {
        if self.refusal.is_some() {
            return self.refuse(Some(ticket), work);
        }
        if !self.delivery.depart((now, self.state), departure, ticket) {
            return work.responses.push((ticket, Response::Committed(Outcome::Done)));
        }
        // Its `Event::Reclaimed` must follow it.
        self.push_needed();
    }

    /// Handles the end of a subscription whose consumer may live. It keeps its leases to their end.
    pub fn fall_silent(&mut self, now: Now, departure: &Departure) -> Response {
        if let Some(code) = self.refusal {
            return Response::Refused(code);
        }
        self.delivery.fall_silent(now, self.state, departure);
        Response::Committed(Outcome::Done)
    }

    /// Lets a consumer that has departed keep its leases. Returns the event that must be committed
    /// before it is told so, if it had departed.
    pub fn reclaim(&mut self, now: Now, group: (Address, GroupName), by: Holder) -> Option<Event> {
        self.delivery.reclaim(now, self.state, group, by)
    }

    /// The application of `subscriber` has begun these messages.
    pub fn begun(&mut self, now: Now, subscriber: SubscriberId, items: &[(Offset, Attempt)]) {
        self.delivery.begun(now, subscriber, items);
    }

    /// Lets a job of `subscriber` start now. [`Code::Busy`]: the rate of its group does not.
    pub fn start_job(&mut self, now: Now, subscriber: SubscriberId) -> Result<(), Code> {
        self.delivery.start_job(now, self.state, subscriber)
    }

    /// Settles one message. `Ok(true)`: done. `Ok(false)`: the response follows with `ticket`.
    ///
    /// * `lease_max`: longest time from delivery for which a lease can be extended.
    pub fn settle(
        &mut self,
        now: Now,
        subscriber: SubscriberId,
        lease: (Offset, Attempt),
        settlement: &Settlement,
        lease_max: Duration,
        ticket: Ticket,
    ) -> Result<bool, Code> {
        if self.refusal.is_some() {
            return Err(Code::LeaseLost);
        }
        let capped = match settlement {
            Settlement::Extend(duration) => &Settlement::Extend(lease_max.min(*duration)),
            other => other,
        };
        let event = self.delivery.event_for(self.state, subscriber, lease, capped);
        if event.as_ref().is_some_and(|event| self.letters.forbids(self.state, event)) {
            return Err(Code::MemoryFull);
        }
        let single = (lease.0.0.span(1), lease.1);
        self.delivery.settle(now.monotonic, subscriber, single, settlement, lease_max).1?;
        let Some(mut event) = event else { return Ok(true) };
        self.letters.postpone(self.state, &mut event);
        let is_done = self.settles_early();
        self.push(event, (!is_done).then_some(ticket));
        Ok(is_done)
    }

    /// Whether `subscriber` works through a run, and needs nothing that its acknowledgements free.
    /// Its next checkout is then due soon.
    pub fn works_on_run(&mut self, subscriber: SubscriberId) -> bool {
        self.delivery.works_on_run(self.state, subscriber)
    }

    /// Proposes the acknowledgements of many messages at once. The caller has checked each with
    /// [`Requests::check_ack`].
    ///
    /// With `batching` they can wait for other events, or for [`Requests::stop_lingering`], so that
    /// they share a disk write. They wait only if no consumer in the group needs what they free.
    /// Returns whether they wait.
    pub fn settle_ranges(
        &mut self,
        address: &Address,
        group: &GroupName,
        ranges: Vec<(Offset, u32)>,
        ticket: Ticket,
        batching: Option<AckBatching>,
    ) -> bool {
        debug_assert!(ranges.is_sorted(), "the caller has sorted the acknowledgements");
        let alone = self.proposals.can_linger();
        let event = Event::Settled { address: address.clone(), group: group.clone(), ranges };
        let ticket = (!self.settles_early()).then_some(ticket);
        self.push(event, ticket);
        let waits = match batching.filter(|_| alone) {
            Some(AckBatching::WithMessage) => self.delivery.is_drained(self.state, address, group),
            Some(AckBatching::WithCheckout) => true,
            None => false,
        };
        self.proposals.linger(waits);
        waits
    }

    /// Writes waiting acknowledgements with the next flush.
    pub fn stop_lingering(&mut self) {
        self.proposals.linger(false);
    }

    /// Checks that `subscriber` may acknowledge the first of `offsets`. Also returns the end of
    /// those that have the same result.
    ///
    /// `Ok(true)`: an earlier copy is committed. `Ok(false)`: the lease waits for the settlement.
    pub fn check_ack(
        &mut self,
        now: Now,
        subscriber: SubscriberId,
        leases: (Range<u64>, Attempt),
    ) -> (u64, Result<bool, Code>) {
        if self.refusal.is_some() {
            return (leases.0.end, Err(Code::LeaseLost));
        }
        let (first, ack) = (leases.0.start, &Settlement::Ack);
        match self.delivery.settle(now.monotonic, subscriber, leases, ack, Duration::ZERO) {
            (end, Err(Code::LeaseLost)) => {
                match self.delivery.first_acked(self.state, subscriber, first..end) {
                    Some(acked) if acked.start == first => (acked.end, Ok(true)),
                    next => (next.map_or(end, |acked| acked.start), Err(Code::LeaseLost)),
                }
            }
            (end, checked) => (end, checked.map(|()| false)),
        }
    }

    /// Whether acknowledgements are confirmed before they are committed: a planted bug.
    pub fn settles_early(&self) -> bool {
        self.bugs.has(Bug::SettleBeforeCommit)
    }

    /// Adds the events that the deliveries have requested to the open entry.
    pub(super) fn push_needed(&mut self) {
        for (mut event, ticket) in self.delivery.needs.events.drain(..) {
            self.letters.postpone(self.state, &mut event);
            self.proposals.push(&event.into(), ticket);
        }
    }
}
