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

mod credit;
mod credit_line;
mod deliveries;
mod demand;
mod keys;
mod leases;
mod merging;
mod prefetch;
mod rotation;
mod settlements;
mod surplus;

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::Duration,
};

use bytes::BytesMut;
use swarmmq_protocol::{
    envelope::Batch,
    error::{Code, Outcome},
    extension::Features,
    frame::{
        self, GoAway, Held, Response, SettleAction, SettledRun, StartAt, Subscribe, Subscribed,
        SubscriptionEnded, Unsubscribe,
    },
    id::{Address, Attempt, ConsumerId, GroupName, Offset, ShardId, Term},
    limits::{LEASE_MIN, RECLAIM_WINDOW},
    range_map::{Key, RangeMap, count_of},
    time::Instant,
};

pub use self::merging::{MergedConsumer, MergedHandout};
use self::{demand::Demand, keys::KeyedMessages, surplus::Returning};

/// The consumer checks for leases to extend every lease duration divided by this.
const EXTEND_CHECK_SHARE: u32 = 6;
/// A lease is certain until its length divided by this is left.
const MARGIN_SHARE: u32 = 10;
/// Upper limit of that margin.
const MARGIN_MAX: Duration = Duration::from_secs(2);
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
    /// See [`DeliverItem::orders_keys`].
    pub orders_keys: bool,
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
    keyed: KeyedMessages,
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
    demand: Demand,
    /// It is one of several, and their [`MergedConsumer`] decides on its credit.
    is_merged: bool,
    /// The run of that one, at its latest step.
    merged_run: Option<u32>,
    /// Short jobs that have ended, and that no [`Demand`] has counted.
    short_jobs: u32,
    returning: Option<Returning>,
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
    /// False: it holds no suspect.
    may_hold_suspects: bool,
    /// Longest lease of any delivery so far.
    ///
    /// A delivery that waited in a buffer arrives with the rest of its lease, which can be zero.
    /// Extending other leases by that time would end them.
    lease: Duration,
    next_extension_check: Instant,
    /// The latest [`Consumer::heartbeat`]. `None`: the application sends none.
    heartbeat: Option<Instant>,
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
        let demand = Demand::new(config.prefetch, config.credit_messages);
        Self {
            config,
            demand,
            is_merged: false,
            merged_run: None,
            short_jobs: 0,
            returning: None,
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
            keyed: KeyedMessages::default(),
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
            may_hold_suspects: false,
            lease: LEASE_MIN,
            next_extension_check: Instant(0),
            heartbeat: None,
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
        self.keyed.waiting.clear();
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
                self.return_surplus(now, out);
                if self.retry_at <= now {
                    self.send_settlements(now, out);
                }
                if !self.is_merged {
                    self.demand.count_short_jobs(now, std::mem::take(&mut self.short_jobs));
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
                self.limit_runs(now, out);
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
        self.keyed.limit = None;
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
        self.granted = free.min(self.wanted().0.saturating_sub(self.untaken));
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
                let surplus = self.surplus_deadline();
                [extension, self.next_confirmation, retry, begun, surplus]
                    .into_iter()
                    .flatten()
                    .min()
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests;
