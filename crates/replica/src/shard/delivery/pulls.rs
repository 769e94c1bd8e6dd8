//! The leader's part of pulls: says what a group has to offer, proposes what gateways want to take,
//! and ends pulled leases at their deadlines. Gateways decide which shards to take from.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::Duration,
};

use swarmmq_admin::history::TraceReason;
use swarmmq_codec::{record, variants};
use swarmmq_protocol::{
    envelope::Batch,
    error::Code,
    frame::LeaseName,
    id::{Address, ConsumerId, GroupName, NodeId, Offset, PullId},
    limits::{PULL_BYTES_MAX, PULL_MESSAGES_MAX},
    time::{Instant, WallTime},
};

use swarmmq_queues::{
    event::Event,
    group::Group,
    lease::{Cause, Returned, Take, Tenure},
    payload::NOWHERE,
};

use super::{
    ITEMS_MAX, LeaseTrace, Needs, StepContext,
    bucket::{Bucket, Payment},
    returns::ReturnedRun,
    sender::Sender,
};
use crate::shard::{Response, Ticket};

/// Time after which a gateway that waits gets an empty offer. Well below its limit for requests.
const AWAIT_TIME_MAX: Duration = Duration::from_secs(5);

record! {
    /// A gateway's request about the pulls of one group.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct PullRequest {
        /// Address to consume from.
        pub address: Address,
        /// Group to consume in.
        pub group: GroupName,
        /// Catalog revision of the group.
        pub revision: u64,
        /// What is requested.
        pub step: PullStep,
    }
}

variants! {
    /// One step of a pull in one shard. If a limit keeps the group from all its messages, each step
    /// is refused with [`Code::Limit`], because an empty response means an empty queue.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum PullStep {
        /// Respond with an [`Offer`] for this pull, of at most so many messages.
        Query(PullId, u32) = 0,
        /// Respond with an [`Offer`] as soon as a message is ready, or the group has reached or
        /// left a limit.
        Await = 1,
        /// Lease messages, and respond with them.
        Take(Take) = 2,
    }
}

record! {
    /// Messages that a pull could take from a shard. Nothing is reserved.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Offer {
        /// An earlier copy of the pull has leased them already.
        pub is_leased: bool,
        /// Their number.
        pub messages: u32,
        /// Their sealed bytes.
        pub bytes: u32,
    }
}

impl Offer {
    /// As many of the messages with these lengths as one response can have.
    fn of(lengths: impl Iterator<Item = u32>, messages_max: u32) -> Self {
        let mut offer = Self::default();
        for length in lengths.take(messages_max as usize) {
            if offer.bytes + length > PULL_BYTES_MAX && offer.messages > 0 {
                break;
            }
            (offer.messages, offer.bytes) = (offer.messages + 1, offer.bytes + length);
        }
        offer
    }
}

record! {
    /// A message that a pull has leased.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Taken {
        /// Its lease.
        pub lease: LeaseName,
        /// Time until the deadline.
        pub remaining: Duration,
        /// Earlier deliveries that failed.
        pub failures: u32,
        /// Group and reason of a dead letter; empty for other messages.
        pub reason: String,
        /// The message as its producer sealed it.
        pub sealed: Batch,
    }
}

impl Taken {
    /// What a response with these messages takes of a window.
    pub fn window_bytes(all: &[Self]) -> u64 {
        // Each has a head and a receipt of its own.
        all.iter().map(|it| (it.sealed.bytes().len() + it.reason.len() + 256) as u64).sum()
    }
}

/// A committed pull whose payloads are being collected.
#[derive(Debug)]
struct Handout {
    ticket: Ticket,
    pull: PullId,
    gateway: NodeId,
    missing: VecDeque<Offset>,
    taken: Vec<Taken>,
    /// [`Group::first_leased_at`] of each that is taken.
    first_leases: Vec<WallTime>,
}

/// A gateway that waits for a ready message.
#[derive(Debug)]
struct Waiter {
    ticket: Ticket,
    until: Instant,
    /// The group was at a limit when the wait began.
    was_limited: bool,
}

/// The pulls of one group under one leader.
#[derive(Debug, Default)]
pub(super) struct GroupPulls {
    /// Requests that the next step of the group serves.
    pub(super) new: Vec<(Ticket, PullStep)>,
    waiting: VecDeque<Waiter>,
    /// Pulls that are not committed yet, in the order of the log.
    proposed: VecDeque<(Ticket, Take, Option<Payment>)>,
    handouts: VecDeque<Handout>,
    /// The last of the overdue leases whose end is not committed yet.
    pub(super) expiring: Option<Offset>,
    /// Pulled leases whose messages have left this shard, by offset.
    pub(super) traces: BTreeMap<u64, LeaseTrace>,
    /// When a wait, a pause or a lease ends.
    pub(super) wake_at: Option<Instant>,
}

impl GroupPulls {
    /// The pulled leases of a group as a new leader finds them.
    pub(super) fn inherit(group: &Group, now: Instant) -> Self {
        let reason = Some(TraceReason::Failover);
        let trace = |offset: &u64| trace(group, *offset, now).map(|it| LeaseTrace { reason, ..it });
        let pulled =
            group.leases.ranges().filter(|(_, it)| matches!(it.tenure, Tenure::Pulled { .. }));
        let traces =
            pulled.flat_map(|(offsets, _)| offsets).filter_map(|at| Some((at, trace(&at)?)));
        Self { traces: traces.collect(), ..Self::default() }
    }

    /// Whether a client waits for messages of the group, or works on some.
    pub(super) fn is_in_use(&self) -> bool {
        self.wake_at.is_some() || self.expiring.is_some() || !self.proposed.is_empty()
    }

    /// Whether nothing would be lost with it.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_in_use() && self.new.is_empty() && self.waiting.is_empty() && !self.has_unsent()
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.handouts.is_empty()
    }

    /// Ends all requests with `code`. Those that were proposed may have leased messages.
    pub(super) fn end(self, code: Code) -> impl Iterator<Item = (Ticket, Response)> {
        let new = self.new.into_iter().map(|(ticket, _)| ticket);
        let refused = new.chain(self.waiting.into_iter().map(|waiter| waiter.ticket));
        let proposed = self.proposed.into_iter().map(|(ticket, ..)| ticket);
        let unknown = proposed.chain(self.handouts.into_iter().map(|handout| handout.ticket));
        let refused = refused.map(move |ticket| (ticket, Response::Refused(code)));
        refused.chain(unknown.map(move |ticket| (ticket, Response::Unknown(code))))
    }

    /// Serves new requests, and wakes waiting gateways. Returns overdue leases to end.
    ///
    /// * `promised`: ready messages that uncommitted checkouts will take.
    pub(super) fn serve(
        &mut self,
        round: &StepContext<'_>,
        promised: u32,
        bucket: &mut Bucket,
        needs: &mut Needs,
    ) -> Vec<ReturnedRun> {
        let StepContext { now, time, group, .. } = *round;
        for (ticket, step) in std::mem::take(&mut self.new) {
            match step {
                PullStep::Query(pull, max) => {
                    let offer = offer(round, pull, max, round.allowance(*bucket));
                    needs.responses.push((ticket, offered(round, offer)));
                }
                PullStep::Await => {
                    let until = now.monotonic + AWAIT_TIME_MAX;
                    self.waiting.push_back(Waiter { ticket, until, was_limited: is_limited(round) })
                }
                PullStep::Take(take) => self.take(round, (ticket, take), promised, bucket, needs),
            }
        }
        if !self.waiting.is_empty() {
            let promised = promised + self.promised();
            let ready = round.ready().skip(promised as usize);
            let offer = Offer::of(ready, round.allowance(*bucket).min(PULL_MESSAGES_MAX.into()));
            let is_limited = is_limited(round);
            let is_over = |waiter: &&Waiter| {
                offer.messages > 0
                    || waiter.until <= now.monotonic
                    || waiter.was_limited != is_limited
            };
            let over = self.waiting.iter().take_while(is_over).count();
            let woken = self.waiting.drain(..over);
            needs.responses.extend(woken.map(|waiter| (waiter.ticket, offered(round, offer))));
        }
        let overdue = self.expire(round);
        let deadline = group.next_deadline().filter(|_| self.expiring.is_none());
        let pause_end = self.waiting.front().and_then(|_| group.next_pause_end(time));
        let at = |end: WallTime| now.monotonic + end.since(time);
        let wait_end = self.waiting.front().map(|waiter| waiter.until);
        let refill = wait_end.and_then(|_| bucket.refilled_at(now.monotonic, round.spacing()));
        self.wake_at =
            [deadline.map(at), pause_end.map(at), wait_end, refill].into_iter().flatten().min();
        overdue
    }

    /// Most ready messages that uncommitted pulls will take.
    fn promised(&self) -> u32 {
        self.proposed.iter().map(|(_, take, _)| take.messages_max).sum()
    }

    /// Proposes a pull, unless it would get nothing.
    fn take(
        &mut self,
        round: &StepContext<'_>,
        (ticket, mut take): (Ticket, Take),
        promised: u32,
        bucket: &mut Bucket,
        needs: &mut Needs,
    ) {
        let StepContext { now, queue, name, group, .. } = *round;
        let is_repeated = !group.pulled_by(take.pull).is_empty()
            || self.proposed.iter().any(|(_, earlier, _)| earlier.pull == take.pull);
        take.messages_max = take.messages_max.min(round.allowance(*bucket));
        if round.spacing().is_some() {
            // A bucket takes nothing back, so it pays only for messages that are there.
            let ready = round.ready().skip((promised + self.promised()) as usize);
            let max = if is_repeated { 0 } else { take.messages_max };
            take.messages_max = ready.take(max as usize).count() as u32;
        }
        if !is_repeated && (take.messages_max == 0 || round.ready().next().is_none()) {
            let response = match is_limited(round) {
                true => Response::Refused(Code::Limit),
                false => Response::Taken(Vec::new(), Default::default()),
            };
            return needs.responses.push((ticket, response));
        }
        let payment = bucket.spend(now.monotonic, round.spacing(), take.messages_max);
        self.proposed.push_back((ticket, take, payment));
        let bounds = round.state.bounds_of(group);
        let (address, group) = (queue.address.clone(), name.clone());
        needs.propose(Event::Pulled { address, group, take, bounds });
    }

    fn expire(&mut self, round: &StepContext<'_>) -> Vec<ReturnedRun> {
        let StepContext { time, group, .. } = *round;
        if self.expiring.is_some() || group.next_deadline().is_none_or(|deadline| deadline > time) {
            return Vec::new();
        }
        let cause = Cause::Overdue { postponement: None };
        let run = |at: u64| ReturnedRun { offsets: at..at + 1, attempt: group.attempt(at), cause };
        let runs = Vec::from_iter(group.overdue(time).take(ITEMS_MAX).map(run));
        self.expiring = runs.last().map(|last| Offset(last.offsets.start));
        runs
    }

    /// The oldest proposed pull is committed, and has these leases.
    pub(super) fn pulled(
        &mut self,
        round: &StepContext<'_>,
        pull: PullId,
        leased: &[Range<u64>],
        bucket: &mut Bucket,
    ) {
        let Some((ticket, take, payment)) = self.proposed.pop_front() else { return };
        let StepContext { state, queue, group, .. } = *round;
        if leased.is_empty() {
            payment.into_iter().for_each(|payment| bucket.refund(payment));
            // An empty response would say that nothing is ready (promise P8).
            if group.is_searching(queue.indexed(), state.next_limits(group)) || is_limited(round) {
                return self.new.push((ticket, PullStep::Take(take)));
            }
        }
        let missing = leased.iter().cloned().flatten().map(Offset).collect();
        self.handouts.push_back(Handout {
            ticket,
            pull,
            gateway: take.gateway,
            missing,
            taken: Vec::new(),
            first_leases: Vec::new(),
        });
    }
}

/// Whether the group has further messages, and a limit keeps it from all of them.
fn is_limited(round: &StepContext<'_>) -> bool {
    round.state.limit_reached(round.queue, round.group).is_some() && round.ready().next().is_none()
}

fn offered(round: &StepContext<'_>, offer: Offer) -> Response {
    match offer.messages == 0 && is_limited(round) {
        true => Response::Refused(Code::Limit),
        false => Response::Offered(offer),
    }
}

/// What `pull` has leased in the group, or else what is ready.
fn offer(round: &StepContext<'_>, pull: PullId, messages_max: u32, allowance: u32) -> Offer {
    let StepContext { queue, group, .. } = *round;
    let leased = group.pulled_by(pull);
    if leased.is_empty() {
        return Offer::of(round.ready(), messages_max.min(allowance));
    }
    let lengths = leased.iter().map(|offset| queue.messages.at(*offset).length);
    Offer { is_leased: true, ..Offer::of(lengths, messages_max) }
}

/// `None`: the lease of `offset` is not a pulled one.
fn trace(group: &Group, offset: u64, since: Instant) -> Option<LeaseTrace> {
    let Tenure::Pulled { pull, gateway, .. } = group.leases[&offset].tenure else { return None };
    let (consumer, attempt) = (ConsumerId(pull.0), group.attempt(offset));
    Some(LeaseTrace { reason: None, consumer, gateway, attempt, since })
}

impl Sender<'_> {
    /// Responds to the committed pulls whose payloads are in memory, as far as the windows of their
    /// gateways allow. Returns the bytes of the responses.
    pub(super) fn hand_out(&mut self, pulls: &mut GroupPulls) -> u64 {
        let (mut at, mut bytes) = (0, 0);
        while let Some(handout) = pulls.handouts.get_mut(at) {
            if !self.credits.is_open(Some(handout.gateway)) {
                at += 1;
                continue;
            }
            let Some(is_whole) = self.collect(handout, &mut pulls.traces) else { break };
            let Handout { ticket, gateway, taken, first_leases, .. } =
                pulls.handouts.remove(at).expect("seen above");
            let own = Taken::window_bytes(&taken);
            self.credits.handed_out(gateway, own);
            bytes += own;
            let response = match taken.is_empty() && !is_whole {
                true => Response::Refused(Code::Corrupt),
                false => Response::Taken(taken, first_leases),
            };
            self.needs.responses.push((ticket, response));
        }
        bytes
    }

    /// Adds payloads to `handout`. Returns whether none was damaged. `None`: it waits for the disk.
    ///
    /// A repair can take longer than a lease. So a damaged message goes back without a failure,
    /// together with those behind it.
    fn collect(
        &mut self,
        handout: &mut Handout,
        traces: &mut BTreeMap<u64, LeaseTrace>,
    ) -> Option<bool> {
        let StepContext { now, time, queue, name, group, .. } = self.round;
        let pull = handout.pull;
        let deadline = |offset: u64| match group.leases.get(&offset)?.tenure {
            Tenure::Pulled { pull: of, until, .. } if of == pull => Some(until),
            _ => None,
        };
        handout.missing.retain(|offset| deadline(offset.0).is_some());
        while let Some(Offset(offset)) = handout.missing.front().copied() {
            let message = queue.messages.at(offset);
            if message.place == NOWHERE {
                let back = |Offset(offset)| Returned::unprocessed(offset, group.attempt(offset));
                let items: Vec<Returned> = handout.missing.drain(..).map(back).collect();
                self.needs.give_back(&(queue.address.clone(), name.clone()), items);
                return Some(false);
            }
            let (excerpt, sealed) = self.fetch(offset..offset + 1)?;
            handout.missing.pop_front();
            let trace = trace(group, offset, now.monotonic).expect("it has a deadline");
            traces.entry(offset).or_insert_with(|| {
                let reason = self.trace_delivery(trace, &excerpt, &sealed).get(&offset).copied();
                LeaseTrace { reason, ..trace }
            });
            let (revision, checksum, attempt) = (group.revision, message.crc, trace.attempt);
            handout.first_leases.push(group.first_leased_at(offset));
            handout.taken.push(Taken {
                lease: LeaseName { revision, offset: Offset(offset), checksum, attempt, pull },
                remaining: deadline(offset).expect("retained above").since(time),
                failures: group.failures(offset),
                reason: message.dead_reason(),
                sealed,
            });
        }
        Some(true)
    }
}
