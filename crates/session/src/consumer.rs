//! A subscription of a consumer: receives messages, drops deliveries it already holds, settles, and
//! reclaims leases after a reconnect.
//!
//! A message is *held* from its delivery until its settlement is confirmed or its lease is known to
//! be lost. A held message is never handed out a second time. Its lease outlasts a change of
//! leaders, and a reconnect.
//!
//! A lease is *certain* until shortly before it can have ended. A gateway of release 0.2 ends it
//! soon after any close of the connection, which the consumer may not see at all. There it is
//! certain only for that time after its leader has confirmed it.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::Duration,
};

use bytes::BytesMut;

use super::prefetch::Prefetch;
use swarmmq_protocol::{
    envelope::Batch,
    error::{Code, Outcome},
    extension::Features,
    frame::{
        self, Begun, Credit, Deliver, DeliverItem, GoAway, Held, LeaseLost, Response, Settle,
        SettleAction, SettleItem, Settled, SettledRun, SettledRuns, StartAt, Subscribe, Subscribed,
        SubscriptionEnded, Unsubscribe,
    },
    id::{Address, Attempt, ConsumerId, GroupName, Offset, ShardId, Term},
    limits::{BATCH_MESSAGES_MAX, LEASE_MIN, RECLAIM_WINDOW},
    range_map::{Key, RangeMap, count_of, keys_of},
    time::Instant,
};

/// The consumer checks for leases to extend every lease duration divided by this.
const EXTEND_CHECK_SHARE: u32 = 6;
/// A lease is certain until its length divided by this is left.
const MARGIN_SHARE: u32 = 10;
/// Upper limit of that margin.
const MARGIN_MAX: Duration = Duration::from_secs(2);
/// Pause between two extensions of the leases that the application follows. So a job outlasts an
/// outage that is almost as long as its lease.
const CONFIRM_PAUSE: Duration = Duration::from_millis(500);
/// Time in which a quick application can settle a message before the consumer reports it as begun.
/// A message settled by then needs no report.
const BEGUN_LINGER: Duration = Duration::from_millis(5);
/// First pause before a refused subscription is tried again.
const RESUBSCRIBE_PAUSE: Duration = Duration::from_millis(50);
/// Time that the node may take to respond.
const DEADLINE: Duration = Duration::from_secs(30);

/// Configuration of a subscription.
#[derive(Clone, Debug)]
pub struct ConsumerConfig {
    /// Upper 16 bits of every request number. They assign responses to sessions.
    pub tag: u16,
    /// Number of the subscription on its connection.
    pub subscription: u32,
    /// Id of the consumer. It is the same for all reconnects.
    pub consumer: ConsumerId,
    /// Address to consume from.
    pub address: Address,
    /// Group of the consumer.
    pub group: GroupName,
    /// First message of a new group. `None`: the cluster decides.
    pub start: Option<StartAt>,
    /// Messages to request before the application needs them. `None`: adapts to the pace of the
    /// application.
    pub prefetch: Option<u32>,
    /// Most messages held at a time.
    pub credit_messages: u32,
    /// Most sealed bytes held at a time.
    pub credit_bytes: u64,
    /// Whether to extend leases for as long as messages are held.
    pub extend: bool,
}

/// Identifies a message within this consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeliveryId {
    /// Shard of the message.
    pub shard: ShardId,
    /// Offset of the message in its shard.
    pub offset: Offset,
}

impl Key for DeliveryId {
    #[inline]
    fn offset(self) -> u64 {
        self.offset.0
    }

    #[inline]
    fn at(self, offset: u64) -> Self {
        Self { offset: Offset(offset), ..self }
    }
}

/// One handout of consecutive messages to the application.
///
/// When its lease is lost and the message is handed out again, that is a new handout. Settlements
/// of the first one do not apply to the second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handout {
    /// The first message that was handed out.
    pub id: DeliveryId,
    /// Number of messages; at least 1.
    pub count: u32,
    /// Number of their delivery at the time of the handout.
    pub attempt: Attempt,
}

impl Handout {
    /// Its messages.
    pub fn ids(self) -> Range<DeliveryId> {
        self.id.span(self.count.into())
    }

    /// The handout of `count` of its messages, behind the first `skipped`.
    #[must_use]
    pub fn part(self, skipped: u32, count: u32) -> Self {
        Self { id: self.id.span(skipped.into()).end, count, ..self }
    }
}

/// What a consumer knows of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTimes {
    /// Until then a job may run. The time from there to `deadline` is for stopping it.
    pub certain_until: Instant,
    /// By then a job must have stopped. What is left of the lease allows for the time that its
    /// delivery took, and for clocks that run at different rates.
    pub deadline: Instant,
    /// When it ends unless it is extended.
    pub end: Instant,
}

impl LeaseTimes {
    /// Those of a lease of this `length`.
    fn ending_at(end: Instant, length: Duration) -> Self {
        let margin = (length / MARGIN_SHARE).min(MARGIN_MAX);
        Self { certain_until: end - margin, deadline: end - margin / 2, end }
    }
}

/// Consecutive messages for the application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// Shard and offset of the first one.
    pub id: DeliveryId,
    /// Which delivery of each to the group. Names its lease.
    pub attempt: Attempt,
    /// Earlier deliveries that failed.
    pub failures: u32,
    /// See [`DeliverItem::start_within`].
    pub start_within: Duration,
    /// Why it is a dead letter; empty if it is none.
    pub reason: String,
    /// The messages as their producer sealed them.
    pub sealed: Batch,
}

impl Delivery {
    /// Handout that the application settles later.
    pub fn handout(&self) -> Handout {
        Handout { id: self.id, count: self.sealed.count(), attempt: self.attempt }
    }

    /// Cuts it after `count` messages, at least one, and returns the others if there are any.
    pub fn split_off(&mut self, count: u32) -> Option<Self> {
        let (sealed, id) = (self.sealed.split_off(count)?, self.id.span(count.into()).end);
        Some(Self { id, sealed, reason: self.reason.clone(), ..*self })
    }
}

/// Outcome of a settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettleResult {
    /// The settlement is committed.
    Done,
    /// The consumer no longer had the lease. Nothing was settled; another consumer has or had the
    /// message.
    LeaseLost,
    /// The connection broke or the leader changed before the response came, and the consumer no
    /// longer has the message. It may be settled.
    Unknown,
}

/// Outcome of the settlements of messages with consecutive tickets, for their caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SettleResolution {
    /// Ticket that the first one has got in [`Consumer::settle`].
    pub ticket: u64,
    /// Number of messages.
    pub count: u64,
    /// Outcome of the settlement.
    pub result: SettleResult,
}

impl SettleResolution {
    /// A resolution for each message.
    pub fn singles(self) -> impl Iterator<Item = Self> {
        (0..self.count).map(move |it| Self { ticket: self.ticket + it, count: 1, ..self })
    }
}

/// Reason why a subscription ended for good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Error code of the refusal.
    pub code: Code,
    /// Reason as text for people.
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    Buffered,
    WithApplication,
    /// A settlement waits to be sent, or for its response.
    Settling {
        /// What its ticket is ahead of its offset, so that a run has one value. `None`: the
        /// application did not request it.
        ticket: Option<u64>,
        action: SettleAction,
        reason: String,
        /// A copy is sent and not answered.
        is_in_flight: bool,
        /// An earlier copy has no certain outcome: it may have settled the message.
        may_be_settled: bool,
    },
}

impl Stage {
    fn settling(ticket: Option<u64>, action: SettleAction, reason: String) -> Self {
        Self::Settling { ticket, action, reason, is_in_flight: false, may_be_settled: false }
    }

    fn release() -> Self {
        Self::settling(None, SettleAction::Release, String::new())
    }

    fn is_release(&self) -> bool {
        matches!(self, Self::Settling { action: SettleAction::Release, .. })
    }

    fn is_under_way(&self) -> bool {
        matches!(self, Self::Settling { is_in_flight: true, .. })
    }

    fn send_copy(&mut self) {
        if let Self::Settling { is_in_flight, .. } = self {
            *is_in_flight = true;
        }
    }

    /// Stops waiting for the response to the current copy. Returns false if no copy is in flight.
    fn give_up_copy(&mut self) -> bool {
        let Self::Settling { is_in_flight, may_be_settled, .. } = self else { return false };
        *may_be_settled |= *is_in_flight;
        std::mem::take(is_in_flight)
    }
}

/// What the consumer knows of a held message. Those that have arrived together share it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Message {
    attempt: Attempt,
    /// Attempt that the application has or will get. Later deliveries only renewed the lease.
    handed_as: Attempt,
    term: Term,
    /// Its even part of the bytes of its batch.
    bytes: u64,
    expires_at: Instant,
    /// From when on a close of the connection can have ended its lease. `None`: only the death of
    /// this process does.
    window_end: Option<Instant>,
    /// See [`Consumer::follow`].
    is_followed: bool,
    stage: Stage,
    /// Its credit was returned before its settlement is known to be committed.
    is_credited_early: bool,
    /// The application has not taken the message in any delivery.
    is_untaken: bool,
    /// The application works on it, so it is to blame if the process dies.
    is_begun: bool,
    /// A consumer was lost while it worked on the message.
    is_suspect: bool,
    arrived_at: Instant,
    /// See [`DeliverItem::start_within`].
    start_within: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubscriptionState {
    Disconnected,
    /// Connected but not subscribed. The next try is at this time.
    Idle(Instant),
    Subscribing,
    Active,
    Unsubscribing,
    Ended,
}

/// State of one subscription.
#[derive(Debug)]
pub struct Consumer {
    config: ConsumerConfig,
    state: SubscriptionState,
    obstacle: Option<Refusal>,
    /// What the gateway has announced.
    features: Features,
    /// A subscribe frame with a start position was sent. Its outcome may be unknown.
    start_sent: bool,
    start_confirmed: bool,
    /// The node has confirmed the subscription at least once.
    has_joined: bool,
    /// The current subscription was made with credit, so messages may be on their way.
    may_receive: bool,
    held: RangeMap<DeliveryId, Message>,
    ready: VecDeque<Delivery>,
    /// Messages to settle, in order.
    to_settle: VecDeque<Range<DeliveryId>>,
    /// Leases to extend, with their new durations. Zero only confirms one.
    to_extend: Vec<(DeliveryId, Duration)>,
    /// See [`Consumer::request_start`]: the requests to send, and the results of others.
    to_start: Vec<Handout>,
    starts: Vec<(Handout, bool)>,
    pending_requests: BTreeMap<u64, PendingRequest>,
    next_request: u64,
    unsent_credit_messages: u32,
    unsent_credit_bytes: u64,
    prefetch: Prefetch,
    /// Credit at the leader: messages that it may still send.
    granted: u32,
    /// Held messages that the application has not taken.
    untaken: u32,
    /// Handouts that the application has taken since the last report to the cluster, with their
    /// times.
    begun: VecDeque<(Instant, Handout)>,
    /// The application has settled at least one message, so it gets as far as that.
    has_settled: bool,
    /// Messages and bytes whose credit was returned before their settlement is committed.
    credited_early_messages: u32,
    credited_early_bytes: u64,
    resolutions: Vec<SettleResolution>,
    refusal: Option<Refusal>,
    closing: bool,
    isolates_suspects: bool,
    /// See [`Consumer::set_job_slots`].
    job_slots: Option<u32>,
    /// Longest lease of any delivery so far.
    ///
    /// A delivery that waited in a buffer arrives with the rest of its lease, which can be zero.
    /// Extending other leases by that time would end them.
    lease: Duration,
    next_extension_check: Instant,
    /// `None`: the application follows no lease.
    next_confirmation: Option<Instant>,
    retry_at: Instant,
}

#[derive(Debug)]
enum PendingRequest {
    /// `start_again`: an earlier subscribe frame had a start position too.
    Subscribe {
        start_again: bool,
    },
    Unsubscribe,
    Settle(Vec<PendingItem>),
    Start(Handout),
}

/// A request about one lease, or an acknowledgement of several. Its response is ignored if the
/// message is held under a later lease by then.
#[derive(Clone, Debug)]
struct PendingItem {
    ids: Range<DeliveryId>,
    attempt: Attempt,
    /// When it was sent, and the new duration of the lease. `None`: the request is a settlement.
    extension: Option<(Instant, Duration)>,
    /// Set if the lease was reported as lost before the response, or the message was being given
    /// back and was delivered again. The response is then only reported to the caller. Contains the
    /// ticket, and whether an earlier copy has no certain outcome.
    overtaken: Option<(Option<u64>, bool)>,
}

impl Consumer {
    /// New subscription. It is made on the next connection.
    pub fn new(config: ConsumerConfig) -> Self {
        let next_request = (u64::from(config.tag) << 48) + 1;
        let prefetch = Prefetch::new(config.prefetch, config.credit_messages);
        Self {
            config,
            prefetch,
            granted: 0,
            untaken: 0,
            begun: VecDeque::new(),
            has_settled: false,
            state: SubscriptionState::Disconnected,
            obstacle: None,
            features: Features::default(),
            start_sent: false,
            start_confirmed: false,
            has_joined: false,
            may_receive: false,
            held: RangeMap::default(),
            ready: VecDeque::new(),
            to_settle: VecDeque::new(),
            to_extend: Vec::new(),
            to_start: Vec::new(),
            starts: Vec::new(),
            pending_requests: BTreeMap::new(),
            next_request,
            unsent_credit_messages: 0,
            unsent_credit_bytes: 0,
            credited_early_messages: 0,
            credited_early_bytes: 0,
            resolutions: Vec::new(),
            refusal: None,
            closing: false,
            isolates_suspects: false,
            job_slots: None,
            lease: LEASE_MIN,
            next_extension_check: Instant(0),
            next_confirmation: None,
            retry_at: Instant(0),
        }
    }

    /// Declares that the group exists. If it does not, the subscription ends and creates nothing.
    pub fn expect_group(&mut self) {
        self.has_joined = true;
    }

    /// Address that it consumes from.
    pub fn address(&self) -> &Address {
        &self.config.address
    }

    /// Whether this subscription sent `request`.
    pub fn owns(&self, request: u64) -> bool {
        request >> 48 == u64::from(self.config.tag)
    }

    /// Number of the subscription on its connection.
    pub fn subscription(&self) -> u32 {
        self.config.subscription
    }

    /// Whether the consumer is a member of its group at the moment.
    pub fn is_active(&self) -> bool {
        self.state == SubscriptionState::Active
    }

    /// Reason why the subscription ended for good, if it did.
    pub fn refusal(&self) -> Option<&Refusal> {
        self.refusal.as_ref()
    }

    /// Messages that the consumer holds.
    pub fn held(&self) -> impl Iterator<Item = DeliveryId> {
        self.held.keys()
    }

    /// Whether it holds any message.
    pub fn holds_any(&self) -> bool {
        !self.held.is_empty()
    }

    /// Whether it waits for the response to any request.
    pub fn has_requests(&self) -> bool {
        !self.pending_requests.is_empty()
    }

    /// Why the cluster has put off its latest attempt to subscribe. `None`: it has not.
    pub fn obstacle(&self) -> Option<&Refusal> {
        self.obstacle.as_ref()
    }

    /// What it knows of the held messages, once for each run.
    fn runs(&self) -> impl Iterator<Item = &Message> {
        self.held.ranges().map(|(_, message)| message)
    }

    /// The lease of a handout. `None`: it has ended.
    pub fn lease(&self, handout: Handout) -> Option<LeaseTimes> {
        let message = self.held.get(&handout.id)?;
        let is_ours = message.handed_as == handout.attempt && !message.stage.is_release();
        is_ours.then(|| {
            let mut times = LeaseTimes::ending_at(message.expires_at, self.lease);
            if let Some(window_end) = message.window_end {
                let window = LeaseTimes::ending_at(window_end, RECLAIM_WINDOW);
                times.certain_until = times.certain_until.min(window.certain_until);
                times.deadline = times.deadline.min(window.deadline);
            }
            times
        })
    }

    /// See [`Message::window_end`], for a lease that the present gateway has had at `time`.
    fn window_end(&self, time: Instant) -> Option<Instant> {
        (!self.features.has(Features::PROOF_OF_DEATH)).then(|| time + RECLAIM_WINDOW)
    }

    /// Notes that the application works on a handout. If leases are extended, its lease keeps
    /// nearly its whole length ahead, until the application settles it.
    ///
    /// Cost: one request to the leader twice a second, for all such leases together.
    pub fn follow(&mut self, handout: Handout) {
        self.held.update(handout.ids(), |ids, message| {
            if message.handed_as != handout.attempt {
                return;
            }
            message.is_followed = true;
            if !std::mem::replace(&mut message.is_begun, true) {
                let begun = Handout { id: ids.start, count: count_of(&ids) as u32, ..handout };
                self.begun.push_back((Instant(0), begun));
            }
            let due = message.arrived_at + CONFIRM_PAUSE;
            self.next_confirmation = Some(self.next_confirmation.map_or(due, |at| at.min(due)));
        });
    }

    /// Notes that the machine was suspended for `time`, which its clock has not counted. The
    /// cluster has.
    pub fn machine_slept(&mut self, time: Duration) {
        self.held.update_all(|_, message| {
            message.expires_at = message.expires_at - time;
            message.window_end = message.window_end.map(|end| end - time);
        });
        for pending in self.pending_requests.values_mut() {
            let PendingRequest::Settle(items) = pending else { continue };
            for (sent_at, _) in items.iter_mut().filter_map(|item| item.extension.as_mut()) {
                *sent_at = *sent_at - time;
            }
        }
        self.next_extension_check = Instant(0);
    }

    /// Asks the leader once whether the rate of the group lets the job of a single message start
    /// now. [`Consumer::take_starts`] has the result.
    pub fn request_start(&mut self, handout: Handout) {
        self.to_start.push(handout);
    }

    /// The requests for starts that have ended since the last call, and whether they are granted.
    pub fn take_starts(&mut self) -> Vec<(Handout, bool)> {
        std::mem::take(&mut self.starts)
    }

    /// Handles a new connection, to a node that has announced `features`.
    pub fn connected(&mut self, now: Instant, features: Features) {
        self.features = features;
        if self.state == SubscriptionState::Disconnected {
            self.state = SubscriptionState::Idle(now);
        }
    }

    /// Writes the last frames for a connection that this living process gives up. Without them the
    /// node takes its close for the death of the process.
    ///
    /// Returns until when the socket has to stay open, unless the node closes it: a reset could
    /// overtake these frames. `None`: there are no `consumers`.
    pub fn hang_up<'a>(
        now: Instant,
        consumers: impl IntoIterator<Item = &'a mut Self>,
        out: &mut BytesMut,
    ) -> Option<Instant> {
        let mut open_until = None;
        for consumer in consumers {
            consumer.report_begun(Instant(u64::MAX), out);
            let lease_ends = consumer.runs().map(|message| message.expires_at);
            open_until = open_until.max(Some(lease_ends.fold(now + RECLAIM_WINDOW, Instant::max)));
        }
        if open_until.is_some() {
            frame::encode(&GoAway { reason: String::new() }, 0, out);
        }
        open_until
    }

    /// Handles the loss of the connection. Held messages stay held and are reclaimed on the next
    /// one.
    pub fn disconnected(&mut self) {
        if self.state == SubscriptionState::Ended {
            return;
        }
        self.state = SubscriptionState::Disconnected;
        for pending in std::mem::take(&mut self.pending_requests).into_values() {
            if let PendingRequest::Start(handout) = pending {
                self.starts.push((handout, false));
            }
            let PendingRequest::Settle(which) = pending else { continue };
            for (ids, (ticket, _)) in
                which.into_iter().filter_map(|it| Some((it.ids, it.overtaken?)))
            {
                self.resolve(ids, ticket, SettleResult::Unknown);
            }
        }
        self.to_extend.clear();
        self.held.update_all(|_, message| _ = message.stage.give_up_copy());
    }

    /// From now on a message that a lost consumer had worked on is handed out alone: when the
    /// application has no other, and no other until it is settled. If the process crashes again,
    /// that message is to blame.
    pub fn isolate_suspects(&mut self) {
        self.isolates_suspects = true;
    }

    /// Declares that the application runs up to `slots` jobs at a time, any of which may crash it.
    ///
    /// From now on the consumer requests one message for each free slot, instead of prefetching,
    /// and isolates suspects. With 0 it requests no more. A message that the application takes is
    /// only *fetched* then. It is *begun* with [`Consumer::follow`], and reported at once.
    pub fn set_job_slots(&mut self, slots: u32) {
        self.job_slots = Some(slots);
        self.isolate_suspects();
    }

    /// Messages that may wait here or be on their way.
    fn window(&self) -> u32 {
        let Some(slots) = self.job_slots else { return self.prefetch.window() };
        // A suspect runs alone, so other consumers can start further messages sooner.
        if self.runs().any(|held| held.is_suspect) {
            return 0;
        }
        slots.saturating_sub(self.jobs())
    }

    /// Whether message `next` must not be in work together with those that the application has. A
    /// crash before their settlements are committed would count against them too.
    fn must_wait(&self, next: DeliveryId) -> bool {
        let is_suspect = self.held.get(&next).is_some_and(|message| message.is_suspect);
        let mut in_work = self.runs().filter(|held| held.stage != Stage::Buffered);
        in_work.any(|other| is_suspect || other.is_suspect)
    }

    /// Takes the next messages for the application: at least one, and at most `count_max`.
    pub fn next_delivery(&mut self, count_max: u32) -> Option<Delivery> {
        if self.isolates_suspects && self.must_wait(self.ready.front()?.id) {
            return None;
        }
        let mut delivery = self.ready.pop_front()?;
        if let Some(rest) = delivery.split_off(if self.isolates_suspects { 1 } else { count_max }) {
            self.ready.push_front(rest);
        }
        self.held.update(delivery.handout().ids(), |_, it| it.stage = Stage::WithApplication);
        Some(delivery)
    }

    /// Notes that the application waits for a message and none is there. The consumer requests no
    /// messages before the first such call.
    pub fn wait(&mut self, now: Instant) {
        self.prefetch.on_wait(now);
    }

    /// Notes that the application has taken messages. Without job slots it has begun them.
    ///
    /// The consumer reports this to the cluster soon, unless the message is settled before. If this
    /// process ends, only begun messages count a failed attempt.
    pub fn begin(&mut self, now: Instant, handout: Handout) {
        self.held.update(handout.ids(), |ids, message| {
            if message.is_untaken && message.handed_as == handout.attempt {
                let count = count_of(&ids) as u32;
                message.is_untaken = false;
                self.untaken -= count;
                self.prefetch.on_taken(now, now.since(message.arrived_at), count);
                if self.job_slots.is_none() && !std::mem::replace(&mut message.is_begun, true) {
                    self.begun.push_back((now, Handout { id: ids.start, count, ..handout }));
                }
            }
        });
    }

    /// Settles messages that the application holds. Their outcomes are reported with the tickets
    /// from `ticket` on.
    ///
    /// Not for [`SettleAction::Extend`]: the consumer extends the leases of held messages by
    /// itself.
    pub fn settle(&mut self, handout: Handout, action: SettleAction, reason: String, ticket: u64) {
        let (mut ids, ticket) = (handout.ids(), Some(ticket.wrapping_sub(handout.id.offset.0)));
        let is_its =
            |it: &Message| it.stage == Stage::WithApplication && it.handed_as == handout.attempt;
        while let Some((its, _)) = { self.held.within(ids.clone()).find(|(_, it)| is_its(it)) } {
            self.resolve(ids.start..its.start, ticket, SettleResult::LeaseLost);
            let (credited, mut message) = self.held.take_first(its.clone()).expect("found above");
            message.stage = Stage::settling(ticket, action, reason.clone());
            self.untaken -=
                u32::from(std::mem::take(&mut message.is_untaken)) * count_of(&its) as u32;
            self.hold_settling(credited, message);
            match self.to_settle.back_mut() {
                Some(last) if last.end == its.start => last.end = its.end,
                _ => self.to_settle.push_back(its.clone()),
            }
            (ids.start, self.has_settled) = (its.end, true);
        }
        self.resolve(ids, ticket, SettleResult::LeaseLost);
    }

    /// Releases everything that is held, then leaves the group.
    pub fn close(&mut self) {
        if self.closing {
            return;
        }
        self.closing = true;
        self.release_all();
    }

    /// Releases the messages that the application has not settled. Their leases end for it now,
    /// also without a connection.
    pub fn release_all(&mut self) {
        self.ready.clear();
        self.held.update_all(|ids, message| {
            if matches!(message.stage, Stage::Buffered | Stage::WithApplication) {
                message.stage = Stage::release();
                message.is_untaken = false;
                self.to_settle.push_back(ids);
            }
        });
        self.untaken = 0;
    }

    /// Whether closing is complete.
    pub fn is_closed(&self) -> bool {
        self.state == SubscriptionState::Ended
            || self.refusal.is_some()
            || (self.closing
                && self.state == SubscriptionState::Disconnected
                && self.held.is_empty())
    }

    /// Appends the outcomes of settlements that became known since the last call.
    pub fn take_resolutions(&mut self, into: &mut Vec<SettleResolution>) {
        into.append(&mut self.resolutions);
    }

    fn request(&mut self, pending: PendingRequest) -> u64 {
        let request = self.next_request;
        self.next_request += 1;
        self.pending_requests.insert(request, pending);
        request
    }

    /// Writes the frames that can be sent now.
    pub fn pump(&mut self, now: Instant, out: &mut BytesMut) {
        match self.state {
            SubscriptionState::Idle(at) if at <= now => self.subscribe(now, out),
            SubscriptionState::Active => {
                self.check_extensions(now);
                self.check_confirmations(now);
                self.report_begun(now, out);
                self.send_starts(out);
                if self.retry_at <= now {
                    self.send_settlements(now, out);
                }
                // While there is credit, the leader may deliver released messages again at once. So
                // the unsubscribe frame follows directly.
                if self.closing && (self.may_receive || self.held.is_empty()) {
                    self.state = SubscriptionState::Unsubscribing;
                    let request = self.request(PendingRequest::Unsubscribe);
                    // Messages on their way to this consumer may be released at once, but not if
                    // messages still wait for another settlement.
                    let gives_back = self.runs().all(|message| message.stage.is_release());
                    let leave = Unsubscribe { subscription: self.config.subscription, gives_back };
                    frame::encode(&leave, request, out);
                    return;
                }
                self.replenish(out);
            }
            _ => {}
        }
    }

    fn subscribe(&mut self, now: Instant, out: &mut BytesMut) {
        if self.closing && self.held.is_empty() {
            self.state = SubscriptionState::Ended;
            return;
        }
        if self.only_awaits_responses() {
            return;
        }
        self.state = SubscriptionState::Subscribing;
        if let Some(end) = self.window_end(now) {
            self.held.update_all(|_, message| _ = message.window_end.get_or_insert(end));
        }
        let start = self.config.start.filter(|_| !self.start_confirmed);
        let start_again = start.is_some() && self.start_sent;
        self.start_sent |= start.is_some();
        let held = self
            .held
            .iter()
            .map(|(id, message)| Held {
                shard: id.shard,
                offset: id.offset,
                attempt: message.attempt,
            })
            .collect();
        let held_messages = self.held.len() as u32 - self.credited_early_messages;
        let held_bytes = self.held.ranges().map(|(ids, it)| count_of(&ids) * it.bytes).sum::<u64>()
            - self.credited_early_bytes;
        let free = if self.closing {
            0
        } else {
            self.config.credit_messages.saturating_sub(held_messages)
        };
        self.granted = free.min(self.window().saturating_sub(self.untaken));
        self.may_receive = self.granted > 0;
        let subscribe = Subscribe {
            subscription: self.config.subscription,
            consumer: self.config.consumer,
            address: self.config.address.clone(),
            group: self.config.group.clone(),
            start,
            resumes: self.has_joined,
            credit_messages: self.granted,
            credit_bytes: if self.closing {
                0
            } else {
                self.config.credit_bytes.saturating_sub(held_bytes)
            },
            deadline: DEADLINE,
            reports_begun: true,
            held,
        };
        self.unsent_credit_messages = free - self.granted;
        self.unsent_credit_bytes = 0;
        let request = self.request(PendingRequest::Subscribe { start_again });
        frame::encode(&subscribe, request, out);
    }

    /// Whether the subscription is closing and all held messages only wait for responses. Responses
    /// need no subscription.
    fn only_awaits_responses(&self) -> bool {
        self.closing
            && !self.held.is_empty()
            && self.runs().all(|message| message.stage.is_under_way())
    }

    fn check_extensions(&mut self, now: Instant) {
        if now < self.next_extension_check || !self.config.extend || self.held.is_empty() {
            return;
        }
        self.next_extension_check = now + self.lease / EXTEND_CHECK_SHARE;
        let soon = now + self.lease / 2;
        for (ids, message) in self.held.ranges() {
            if message.expires_at <= soon
                && matches!(message.stage, Stage::Buffered | Stage::WithApplication)
            {
                self.to_extend.extend(keys_of(ids).map(|id| (id, self.lease)));
            }
        }
    }

    fn check_confirmations(&mut self, now: Instant) {
        if self.next_confirmation.take_if(|at| *at <= now).is_none() {
            return;
        }
        let duration = if self.config.extend { self.lease } else { Duration::ZERO };
        for (ids, message) in self.held.ranges() {
            if message.is_followed && message.stage == Stage::WithApplication {
                self.to_extend.extend(keys_of(ids).map(|id| (id, duration)));
                self.next_confirmation = Some(now + CONFIRM_PAUSE);
            }
        }
    }

    /// Each has a frame of its own, because a response waits for all items of its frame.
    fn send_starts(&mut self, out: &mut BytesMut) {
        for handout in std::mem::take(&mut self.to_start) {
            let message = self.lease(handout).and(self.held.get(&handout.id));
            let Some(&Message { term, attempt, .. }) = message else {
                self.starts.push((handout, false));
                continue;
            };
            let (DeliveryId { shard, offset }, action) = (handout.id, SettleAction::Start);
            let reason = String::new();
            let items = vec![SettleItem { shard, offset, count: 1, term, attempt, action, reason }];
            let settle =
                Settle { subscription: self.config.subscription, deadline: DEADLINE, items };
            frame::encode(&settle, self.request(PendingRequest::Start(handout)), out);
        }
    }

    fn send_settlements(&mut self, now: Instant, out: &mut BytesMut) {
        while !self.to_settle.is_empty() || !self.to_extend.is_empty() {
            let (mut items, mut which) = (Vec::new(), Vec::new());
            let mut add = |ids: Range<DeliveryId>, message: &Message, action, reason: &str| {
                let (DeliveryId { shard, offset }, count) = (ids.start, count_of(&ids) as u16);
                let (term, attempt, reason) = (message.term, message.attempt, reason.to_owned());
                items.push(SettleItem { shard, offset, count, term, attempt, action, reason });
                let extension = match action {
                    SettleAction::Extend { duration } => Some((now, duration)),
                    _ => None,
                };
                which.push(PendingItem { ids, attempt, extension, overtaken: None });
            };
            let mut free = BATCH_MESSAGES_MAX as u64;
            while free > 0
                && let Some(all) = self.to_settle.pop_front()
            {
                let some = all.start.span(count_of(&all).min(free));
                free -= count_of(&some);
                if some.end < all.end {
                    self.to_settle.push_front(some.end..all.end);
                }
                self.held.update(some, |ids, message| {
                    let Stage::Settling { action, ref reason, is_in_flight: false, .. } =
                        message.stage
                    else {
                        return;
                    };
                    match action {
                        SettleAction::Ack => add(ids, message, action, reason),
                        _ => keys_of(ids).for_each(|id| add(id.span(1), message, action, reason)),
                    }
                    message.stage.send_copy();
                });
            }
            for (id, duration) in std::iter::from_fn(|| self.to_extend.pop()).take(free as usize) {
                let message =
                    self.held.get(&id).filter(|it| !matches!(it.stage, Stage::Settling { .. }));
                let action = SettleAction::Extend { duration };
                message.into_iter().for_each(|message| add(id.span(1), message, action, ""));
            }
            if !items.is_empty() {
                let request = self.request(PendingRequest::Settle(which));
                let settle =
                    Settle { subscription: self.config.subscription, deadline: DEADLINE, items };
                frame::encode(&settle, request, out);
            }
        }
    }

    /// Reports the messages that the application works on. After a reconnect it reports all of
    /// them, because there may be a new leader.
    fn report_begun(&mut self, now: Instant, out: &mut BytesMut) {
        let linger = self.begun_linger();
        if self.begun.front().is_none_or(|(at, _)| *at + linger > now) {
            return;
        }
        let mut items = Vec::new();
        for (_, handout) in self.begun.drain(..) {
            for (ids, Message { stage, handed_as, attempt, .. }) in self.held.within(handout.ids())
            {
                if *stage == Stage::WithApplication && *handed_as == handout.attempt {
                    let attempt = *attempt;
                    let held = |DeliveryId { shard, offset }| Held { shard, offset, attempt };
                    items.extend(keys_of(ids).map(held));
                }
            }
        }
        for items in items.chunks(BATCH_MESSAGES_MAX) {
            let begun = Begun { subscription: self.config.subscription, items: items.to_vec() };
            frame::encode(&begun, 0, out);
        }
    }

    /// Zero before the first settlement: the process may crash on its first message, and that must
    /// count as a failed attempt. Also zero with job slots, where a crash must name its jobs.
    fn begun_linger(&self) -> Duration {
        if self.has_settled && self.job_slots.is_none() { BEGUN_LINGER } else { Duration::ZERO }
    }

    /// Returns credit in large steps: when at least a quarter of it is free. A free job slot does
    /// not wait for others.
    fn replenish(&mut self, out: &mut BytesMut) {
        let capacity = self.window();
        let messages =
            capacity.saturating_sub(self.granted + self.untaken).min(self.unsent_credit_messages);
        let is_large = messages.saturating_mul(4) >= capacity.min(self.config.credit_messages);
        let is_worthwhile = messages > 0 && (is_large || self.job_slots.is_some());
        let due = !self.closing
            && (is_worthwhile || self.unsent_credit_bytes * 4 >= self.config.credit_bytes);
        if due {
            self.unsent_credit_messages -= messages;
            self.granted += messages;
            self.may_receive |= messages > 0;
            let credit = Credit {
                subscription: self.config.subscription,
                messages,
                bytes: std::mem::take(&mut self.unsent_credit_bytes),
            };
            frame::encode(&credit, 0, out);
        }
    }

    fn free_credit(&mut self, count: u64, bytes: u64) {
        self.unsent_credit_messages += count as u32;
        self.unsent_credit_bytes += bytes;
    }

    /// Holds messages that are being settled. Returns their credit before the settlement is
    /// committed, so that the commit time does not limit the rate.
    ///
    /// Almost the full credit can be returned ahead in this way. A consumer with credit for one
    /// message gets the next one only after the previous settlement is committed.
    fn hold_settling(&mut self, ids: Range<DeliveryId>, message: Message) {
        let messages = self.config.credit_messages.saturating_sub(self.credited_early_messages + 1);
        let bytes = self.config.credit_bytes.saturating_sub(self.credited_early_bytes);
        let fitting = count_of(&ids).min(messages.into()).min(bytes / message.bytes.max(1));
        let early = ids.start.span(if message.is_credited_early { 0 } else { fitting });
        let (count, bytes) = (count_of(&early), count_of(&early) * message.bytes);
        self.credited_early_messages += count as u32;
        self.credited_early_bytes += bytes;
        self.free_credit(count, bytes);
        if early.end < ids.end {
            self.held.insert(early.end..ids.end, message.clone());
        }
        self.held.insert(early, Message { is_credited_early: true, ..message });
    }

    /// Removes the first run among `ids`, which is no longer held, and frees its credit.
    fn forget(&mut self, ids: Range<DeliveryId>) -> Option<(Range<DeliveryId>, Message)> {
        let (ids, message) = self.held.take_first(ids)?;
        let count = count_of(&ids);
        self.untaken -= u32::from(message.is_untaken) * count as u32;
        if message.is_credited_early {
            self.credited_early_messages -= count as u32;
            self.credited_early_bytes -= count * message.bytes;
        } else {
            self.free_credit(count, count * message.bytes);
        }
        Some((ids, message))
    }

    /// Handles delivered messages. Messages that are already held are not handed out again.
    pub fn on_deliver(&mut self, now: Instant, frame: Deliver) {
        for item in frame.items {
            self.granted = self.granted.saturating_sub(item.batch.count());
            self.lease = self.lease.max(item.lease);
            // The current pause may have been computed from a longer lease.
            self.next_extension_check =
                self.next_extension_check.min(now + item.lease / EXTEND_CHECK_SHARE);
            let id = DeliveryId { shard: item.shard, offset: item.offset };
            if self.held.within(id.span(item.batch.count().into())).next().is_none() {
                self.hold(now, item, None);
            } else {
                item.singles().for_each(|item| self.hold_again(now, item));
            }
        }
    }

    /// Takes a single message that may be held already.
    fn hold_again(&mut self, now: Instant, item: DeliverItem) {
        let id = DeliveryId { shard: item.shard, offset: item.offset };
        let Some(known) = self.held.get(&id).cloned() else { return self.hold(now, item, None) };
        self.free_credit(1, item.batch.bytes().len() as u64);
        if self.was_given_back(id, item.attempt) {
            return self.hold(now, item, Some(known));
        }
        // Only its lease is new.
        self.held.update(id.span(1), |ids, message| {
            (message.attempt, message.term) = (item.attempt, item.term);
            message.expires_at = now + item.lease;
            self.to_settle.extend(message.stage.give_up_copy().then_some(ids));
        });
    }

    /// Takes messages for the application. `earlier`: the delivery whose credit a single one keeps.
    fn hold(&mut self, now: Instant, item: DeliverItem, earlier: Option<Message>) {
        let DeliverItem {
            shard, offset, term, attempt, failures, is_suspect, reason, batch, ..
        } = item;
        let (id, count) = (DeliveryId { shard, offset }, u64::from(batch.count()));
        let bytes = batch.bytes().len() as u64;
        self.free_credit(0, bytes % count);
        let message = Message {
            attempt,
            handed_as: attempt,
            term,
            bytes: earlier.as_ref().map_or(bytes / count, |it| it.bytes),
            expires_at: now + item.lease,
            window_end: self.window_end(now),
            is_followed: false,
            stage: if self.closing { Stage::release() } else { Stage::Buffered },
            is_credited_early: earlier.is_some_and(|it| it.is_credited_early),
            is_untaken: !self.closing,
            is_begun: false,
            is_suspect,
            arrived_at: now,
            start_within: item.start_within,
        };
        self.held.insert(id.span(count), message);
        if self.closing {
            self.to_settle.push_back(id.span(count));
        } else {
            self.untaken += count as u32;
            let (start_within, sealed) = (item.start_within, batch);
            self.ready.push_back(Delivery { id, attempt, failures, start_within, reason, sealed });
        }
    }

    /// Whether a held message that is delivered as `attempt` was being given back.
    ///
    /// Then the leader has taken it back, or its lease had expired before. The application gets the
    /// message again. Giving it back once more under the new lease could repeat without end while
    /// deliveries overtake responses.
    fn was_given_back(&mut self, id: DeliveryId, attempt: Attempt) -> bool {
        let Some(message) = self.held.get(&id).filter(|message| message.attempt < attempt) else {
            return false;
        };
        let Stage::Settling { action, is_in_flight: true, .. } = message.stage else {
            return false;
        };
        let gives_back = matches!(
            action,
            SettleAction::Nack { .. } | SettleAction::Release | SettleAction::Defer { .. }
        );
        if gives_back {
            self.overtake_settlement(id);
        }
        gives_back
    }

    /// The lease of a held message has ended before the response to its settlement. That response
    /// still decides what the caller is told.
    fn overtake_settlement(&mut self, id: DeliveryId) {
        let Some(&Message {
            attempt,
            stage: Stage::Settling { ticket, is_in_flight: true, may_be_settled, .. },
            ..
        }) = self.held.get(&id)
        else {
            return;
        };
        let is_its = |item: &PendingItem| {
            item.ids.contains(&id) && item.attempt == attempt && item.extension.is_none()
        };
        let found = self.pending_requests.values_mut().find_map(|pending| match pending {
            PendingRequest::Settle(which) => Some((which.iter().position(is_its)?, which)),
            _ => None,
        });
        let own = id.span(1);
        let Some((at, which)) = found else {
            return self.resolve(own, ticket, SettleResult::Unknown);
        };
        let item = which[at].clone();
        let parts = [
            PendingItem { ids: item.ids.start..own.start, ..item },
            PendingItem { ids: own.clone(), overtaken: Some((ticket, may_be_settled)), ..item },
            PendingItem { ids: own.end..item.ids.end, ..item },
        ];
        which.splice(at..=at, parts.into_iter().filter(|part| !part.ids.is_empty()));
    }

    /// Handles the response to a subscribe frame.
    pub fn on_subscribed(&mut self, request: u64, frame: &Subscribed) {
        if !matches!(self.pending_requests.remove(&request), Some(PendingRequest::Subscribe { .. }))
        {
            return;
        }
        self.state = SubscriptionState::Active;
        self.obstacle = None;
        self.start_confirmed = true;
        self.has_joined = true;
        for (shard, offset) in &frame.lost {
            self.lose_leases(DeliveryId { shard: *shard, offset: *offset }.span(1));
        }
        let terms: BTreeMap<ShardId, Term> = frame.shards.iter().copied().collect();
        self.to_settle.clear();
        self.begun.clear();
        self.next_confirmation = self.next_confirmation.and(Some(Instant(0)));
        self.held.update_all(|ids, message| {
            message.term = terms.get(&ids.start.shard).copied().unwrap_or(message.term);
            match message.stage {
                Stage::Settling { is_in_flight: false, .. } => self.to_settle.push_back(ids),
                Stage::WithApplication if message.is_begun => {
                    let (id, count) = (ids.start, count_of(&ids) as u32);
                    self.begun
                        .push_back((Instant(0), Handout { id, count, attempt: message.handed_as }));
                }
                _ => {}
            }
        });
        // The credit in the subscribe frame covered what was free at that time. Messages lost since
        // then have freed more.
    }

    /// Handles the loss of the leases that it has among `all`.
    fn lose_leases(&mut self, all: Range<DeliveryId>) {
        while let Some((ids, message)) = self.forget(all.clone()) {
            match message.stage {
                Stage::Buffered => self.withdraw(&ids),
                Stage::WithApplication => {}
                Stage::Settling { ticket, is_in_flight, may_be_settled, .. } => {
                    let is_unknown = is_in_flight || may_be_settled;
                    let result =
                        if is_unknown { SettleResult::Unknown } else { SettleResult::LeaseLost };
                    self.resolve(ids, ticket, result);
                }
            }
        }
    }

    /// Takes these messages out of those that wait for the application.
    fn withdraw(&mut self, ids: &Range<DeliveryId>) {
        let overlaps = |it: &Delivery| it.id < ids.end && ids.start < it.handout().ids().end;
        while let Some(at) = self.ready.iter().position(overlaps) {
            let delivery = &mut self.ready[at];
            if let Some(rest) =
                delivery.split_off(count_of(&(delivery.id..ids.end)).min(u32::MAX.into()) as u32)
            {
                self.ready.insert(at + 1, rest);
            }
            match ids.start.offset.0.saturating_sub(self.ready[at].id.offset.0) {
                0 => drop(self.ready.remove(at)),
                kept => drop(self.ready[at].split_off(kept as u32)),
            }
        }
    }

    /// Handles a report that leases ended.
    pub fn on_lease_lost(&mut self, frame: &LeaseLost) {
        for item in &frame.items {
            let id = DeliveryId { shard: item.shard, offset: item.offset };
            match self.held.get(&id).filter(|message| message.attempt == item.attempt) {
                Some(message) if message.stage.is_under_way() => {
                    self.overtake_settlement(id);
                    self.forget(id.span(1));
                }
                Some(_) => self.lose_leases(id.span(1)),
                None => {}
            }
        }
    }

    /// Handles the end of the subscription by the node. Nothing is held any more, and no more
    /// messages come.
    pub fn on_subscription_ended(&mut self, frame: &SubscriptionEnded) {
        while let Some(first) = self.held.first_key() {
            self.lose_leases(first.span(u64::MAX));
        }
        let code = Code::received(frame.code);
        self.refusal = Some(Refusal { code, message: frame.message.clone() });
        self.state = SubscriptionState::Ended;
    }

    /// `ticket`: see [`Stage::Settling`].
    fn resolve(&mut self, ids: Range<DeliveryId>, ticket: Option<u64>, result: SettleResult) {
        if let Some(ahead) = ticket.filter(|_| !ids.is_empty()) {
            let (ticket, count) = (ahead.wrapping_add(ids.start.offset.0), count_of(&ids));
            self.resolutions.push(SettleResolution { ticket, count, result });
        }
    }

    /// Handles the response to settlements.
    pub fn on_settled(&mut self, now: Instant, request: u64, frame: &Settled) {
        match self.pending_requests.remove(&request) {
            Some(PendingRequest::Settle(which)) => self.apply_outcomes(now, which, &frame.runs),
            Some(PendingRequest::Start(handout)) => {
                let is_granted = frame.runs.first().is_some_and(|it| it.outcome == Outcome::Ok);
                self.starts.push((handout, is_granted));
            }
            _ => {}
        }
    }

    fn apply_outcomes(&mut self, now: Instant, which: Vec<PendingItem>, runs: &[SettledRun]) {
        let mut runs = SettledRuns::new(runs);
        for mut pending in which {
            while let Some((ids, run)) = runs.take(&mut pending.ids) {
                self.apply_outcome(now, PendingItem { ids, ..pending }, run);
            }
        }
    }

    fn apply_outcome(&mut self, now: Instant, pending: PendingItem, run: SettledRun) {
        let PendingItem { mut ids, attempt, extension, overtaken } = pending;
        let outcome = run.outcome;
        if let Some((ticket, may_be_settled)) = overtaken {
            let result = match outcome {
                Outcome::Ok => SettleResult::Done,
                Outcome::Failed if !may_be_settled => SettleResult::LeaseLost,
                _ => SettleResult::Unknown,
            };
            return self.resolve(ids, ticket, result);
        }
        let is_lost = outcome == Outcome::Failed && run.code == Code::LeaseLost.number();
        while let Some((its, message)) =
            { self.held.within(ids.clone()).find(|it| it.1.attempt == attempt) }
        {
            ids.start = its.end;
            match (extension, &message.stage) {
                (Some(_), _) if is_lost => self.lose_leases(its),
                (Some((sent_at, duration)), _) if outcome == Outcome::Ok => {
                    // The leader counts from a moment between the request and this response.
                    let window_end = self.window_end(sent_at);
                    self.held.update(its, |_, message| {
                        message.expires_at = message.expires_at.max(sent_at + duration);
                        message.window_end = window_end;
                    });
                }
                (None, &Stage::Settling { ticket, may_be_settled, .. })
                    if outcome == Outcome::Ok || is_lost =>
                {
                    let result = match (is_lost, may_be_settled) {
                        (false, _) => SettleResult::Done,
                        (true, true) => SettleResult::Unknown,
                        (true, false) => SettleResult::LeaseLost,
                    };
                    self.forget(its.clone());
                    self.resolve(its, ticket, result);
                }
                // A transient refusal, or an unknown outcome: send the same settlement again after
                // a pause.
                (None, Stage::Settling { .. }) => {
                    self.held.update(its.clone(), |_, message| {
                        if let Stage::Settling { is_in_flight, may_be_settled, .. } =
                            &mut message.stage
                        {
                            *is_in_flight = false;
                            *may_be_settled |= outcome == Outcome::Unknown;
                        }
                    });
                    self.to_settle.push_back(its);
                    self.retry_at = now + RESUBSCRIBE_PAUSE;
                }
                _ => {}
            }
        }
    }

    /// Handles a general response.
    pub fn on_response(&mut self, now: Instant, request: u64, response: &Response) {
        let code = Code::received(response.code);
        let failed = response.outcome == Outcome::Failed;
        match self.pending_requests.remove(&request) {
            Some(PendingRequest::Subscribe { start_again: true })
                if failed && code == Code::Exists =>
            {
                // An earlier subscribe frame may have created the group. The group then starts
                // where that frame said.
                self.start_confirmed = true;
                self.state = SubscriptionState::Idle(now);
            }
            Some(PendingRequest::Subscribe { .. }) if failed && !code.is_transient() => {
                self.refusal = Some(Refusal { code, message: response.message.clone() });
                self.state = SubscriptionState::Ended;
            }
            Some(PendingRequest::Subscribe { .. }) => {
                self.obstacle = Some(Refusal { code, message: response.message.clone() });
                self.state = SubscriptionState::Idle(now + RESUBSCRIBE_PAUSE)
            }
            Some(PendingRequest::Unsubscribe) => {
                self.state = if self.held.is_empty() {
                    SubscriptionState::Ended
                } else {
                    SubscriptionState::Idle(now)
                };
            }
            Some(PendingRequest::Settle(which)) => {
                // A general response to settlements applies to all of them.
                let (outcome, code) = (response.outcome, response.code);
                self.apply_outcomes(now, which, &[SettledRun { count: u16::MAX, outcome, code }]);
            }
            Some(PendingRequest::Start(handout)) => self.starts.push((handout, false)),
            None => {}
        }
    }

    /// Next time at which [`Consumer::pump`] has work without any input.
    pub fn next_wake(&self) -> Option<Instant> {
        match self.state {
            SubscriptionState::Idle(at) => (!self.only_awaits_responses()).then_some(at),
            SubscriptionState::Active => {
                let extension = (self.config.extend && !self.held.is_empty())
                    .then_some(self.next_extension_check);
                let retry = (!self.to_settle.is_empty()).then_some(self.retry_at);
                let begun = self.begun.front().map(|(at, _)| *at + self.begun_linger());
                [extension, self.next_confirmation, retry, begun].into_iter().flatten().min()
            }
            _ => None,
        }
    }
}

#[path = "consumer_merging.rs"]
mod merging;
pub use merging::{MergedConsumer, MergedHandout};

#[cfg(test)]
#[path = "consumer_tests.rs"]
mod tests;
