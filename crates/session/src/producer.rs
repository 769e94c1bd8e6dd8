//! A producer session: numbers messages, keeps their sealed bytes until the outcome is known, and
//! retries with exactly those bytes.
//!
//! There is one lane per shard. A message is pinned to its lane and its sequence before it is first
//! sent. Invariants:
//!
//! - The sequences of a lane have no gaps.
//! - A message sealed under a sequence is never replaced by another one.
//! - A lane changes to another connection only when it has no unanswered frames on the old one, or
//!   when the old one is lost. Its frames therefore never overtake each other.
//! - *Failed* is reported only when no copy can take effect any more (safety rules 1 and 2). Either
//!   the message was never sent, or every copy was refused and none is sent again, or a committed
//!   skip closed its sequence.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::{Bytes, BytesMut};

use super::{
    lane::{BACKOFF_FIRST, BACKOFF_MAX, Item, Lane, SessionState, Stage},
    producer_connections::{Connections, Via},
    shard_selection::{Queued, ShardSelector},
};
use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::{
        self, CloseSession, Latencies, OpenSession, Publish, Published, PublishedRun, Response,
        Skip,
    },
    id::{MessageId, NodeId, Offset, ProducerEpoch, ProducerId, Salt, Sequence, ShardId},
    limits::{BATCH_MESSAGES_MAX, PUBLISH_BYTES_MAX},
    policy::Policy,
    shard_set::ShardSet,
    time::{Instant, WallTime},
};

/// How long a message is still retried after its caller got the outcome *unknown*. Then its
/// sequence is given up.
const RETRY_AFTER_UNKNOWN: Duration = Duration::from_secs(120);
/// Retries that each first transmission adds to the retry budget, in thousandths of a message.
const RETRY_SHARE_THOUSANDTHS: u64 = 100;
/// Retry budget at the start of a session, in thousandths of a message.
const RETRY_FLOOR_THOUSANDTHS: u64 = 256_000;

/// Identity and limits of a producer session.
#[derive(Clone, Debug)]
pub struct ProducerConfig {
    /// Upper 16 bits of every request number. They assign responses to sessions.
    pub tag: u16,
    /// Producer that the session belongs to.
    pub producer: ProducerId,
    /// Epoch of the producer.
    pub epoch: ProducerEpoch,
    /// Salt of the session: new random bytes.
    pub salt: Salt,
    /// Time when the session was created.
    pub created_at: WallTime,
    /// How to choose a shard for messages that any shard may take. `None`: the cluster's policy.
    pub policy: Option<Policy>,
    /// Most messages without a known outcome.
    pub window_messages: usize,
    /// Most sealed bytes of messages without a known outcome.
    pub window_bytes: usize,
    /// Seed for jitter and for random choices of shards.
    pub seed: u64,
    /// Planted bug. Only tests of the checkers set it.
    pub planted_bug: Option<PlantedBug>,
}

/// Planted bugs: classic mistakes of a sender with several connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// A lane changes its connection while it still waits for responses on the old one.
    MoveUndrained,
    /// Messages that were unanswered on a lost direct connection count as never sent.
    ForgetLostCopies,
}

impl PlantedBug {
    fn is(self, planted: Option<Self>) -> bool {
        cfg!(feature = "planted-bugs") && planted == Some(self)
    }
}

/// Outcome of a send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendResult {
    /// The message is committed.
    Stored {
        /// Unique id of the message.
        id: MessageId,
        /// Offset of the message in its shard. `None` for a copy of an old message.
        offset: Option<Offset>,
        /// Whether the shard had already stored an earlier copy.
        duplicate: bool,
    },
    /// The message was not stored and never will be.
    Failed(Code),
    /// The message may have been stored. The session keeps retrying the same bytes for a while.
    Unknown(Code),
}

/// Outcome of one message, for its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolution {
    /// Ticket that the caller passed to [`Producer::submit`].
    pub ticket: u64,
    /// Outcome of the send.
    pub result: SendResult,
}

#[derive(Clone, Copy, Debug)]
enum PendingRequest {
    Open(ShardId),
    Publish { shard: ShardId, first: u64, count: u16, bytes: usize, at: Instant },
    Skip(ShardId),
    Close(ShardId),
}

impl PendingRequest {
    fn shard(&self) -> ShardId {
        match *self {
            Self::Open(shard)
            | Self::Publish { shard, .. }
            | Self::Skip(shard)
            | Self::Close(shard) => shard,
        }
    }
}

/// What the outcomes of one publish frame mean for its lane.
#[derive(Debug, Default)]
struct RunEffects {
    /// Number of messages to send again.
    retries: u64,
    /// Refusal that ends the session.
    fenced_by: Option<Code>,
    /// The shard does not know the session.
    is_not_open: bool,
    /// Longest time from the submission of a message until it was stored.
    slowest: Option<Duration>,
    /// Number of messages that were stored.
    stored: u64,
}

/// State of one producer session.
#[derive(Debug)]
pub struct Producer {
    config: ProducerConfig,
    lanes: BTreeMap<ShardId, Lane>,
    pending_requests: BTreeMap<u64, PendingRequest>,
    next_request: u64,
    connections: Connections,
    shard_selector: ShardSelector,
    open_messages: usize,
    open_bytes: usize,
    retry_budget_thousandths: u64,
    resolutions: Vec<Resolution>,
    /// See [`Producer::take_latencies`].
    latencies: Latencies,
    /// Shards whose messages are being taken back, see [`Producer::is_moving`].
    moving: BTreeSet<ShardId>,
    fenced: Option<Code>,
    closing: bool,
    jitter: u64,
    /// The latest wall-clock time from [`Producer::set_wall_clock`].
    wall: WallTime,
}

impl Producer {
    /// New session. It sends nothing before the first message is submitted.
    pub fn new(config: ProducerConfig) -> Self {
        let next_request = (u64::from(config.tag) << 48) + 1;
        let mut shard_selector = ShardSelector::new(config.seed);
        shard_selector.set_policy(config.policy.unwrap_or_default());
        Self {
            jitter: config.seed,
            wall: config.created_at,
            config,
            lanes: BTreeMap::new(),
            pending_requests: BTreeMap::new(),
            next_request,
            connections: Connections::default(),
            shard_selector,
            open_messages: 0,
            open_bytes: 0,
            retry_budget_thousandths: RETRY_FLOOR_THOUSANDTHS,
            resolutions: Vec::new(),
            latencies: Latencies::default(),
            moving: BTreeSet::new(),
            fenced: None,
            closing: false,
        }
    }

    /// Sets the wall clock.
    ///
    /// Shards refuse sessions that are days old. A session that is opened in another shard after
    /// days therefore reports the time of that opening.
    pub fn set_wall_clock(&mut self, wall: WallTime) {
        self.wall = wall;
    }

    /// Reason why the session can send nothing more. The caller then has to create a new one.
    pub fn fenced(&self) -> Option<Code> {
        self.fenced
    }

    /// Producer, epoch and salt of the session.
    pub fn identity(&self) -> (ProducerId, ProducerEpoch, Salt) {
        (self.config.producer, self.config.epoch, self.config.salt)
    }

    /// Whether one more message of `bytes` sealed bytes may be submitted now.
    pub fn has_capacity(&self, bytes: usize) -> bool {
        self.fenced.is_none()
            && !self.closing
            && !self.is_moving()
            && self.open_messages < self.config.window_messages
            && (self.open_messages == 0 || self.open_bytes + bytes <= self.config.window_bytes)
    }

    /// Whether messages are being taken back from a shard after `moved` or `no_such_address`.
    ///
    /// All its open messages then fail with [`Code::Moved`] in their order, unless one turns out to
    /// be stored. The caller may seal them anew (safety rule 7). Until then the session takes no
    /// message, because it could overtake them.
    pub fn is_moving(&self) -> bool {
        !self.moving.is_empty()
    }

    /// Number of messages without a known outcome.
    pub fn open_messages(&self) -> usize {
        self.open_messages
    }

    /// Shards that have messages of this session without an outcome.
    pub fn busy_shards(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.lanes.iter().filter(|(_, lane)| !lane.items.is_empty()).map(|(shard, _)| *shard)
    }

    /// Shard for the next message, which any of `among` may take. Cost: O(shards) for one message
    /// of 32, else O(1).
    pub fn choose_shard(&mut self, now: Instant, among: &ShardSet) -> ShardId {
        let lanes = &self.lanes;
        self.shard_selector.choose(now, among, |shard| {
            lanes.get(&shard).map_or_else(Queued::default, |lane| Queued {
                messages: lane.items.len(),
                since: lane.items.front().map(|item| item.submitted_at),
            })
        })
    }

    /// Sets the cluster's policy for choosing shards. A policy in the configuration takes
    /// precedence.
    pub fn set_policy(&mut self, policy: Policy) {
        let policy = self.config.policy.unwrap_or(policy);
        self.shard_selector.set_policy(policy);
        if !policy.is_adaptive() {
            self.connections.prefer_direct();
        }
    }

    /// Pins a message to `shard` under the next sequence. The caller has checked
    /// [`Producer::has_capacity`].
    ///
    /// `seal` encrypts the message for that sequence. If it fails, nothing has changed.
    pub fn submit<E>(
        &mut self,
        ticket: u64,
        shard: ShardId,
        (now, deadline): (Instant, Instant),
        seal: impl FnOnce(Sequence) -> Result<Bytes, E>,
    ) -> Result<Sequence, E> {
        let lane = self.lanes.entry(shard).or_insert_with(Lane::new);
        let sequence = Sequence(lane.first + lane.items.len() as u64);
        let sealed = seal(sequence)?;
        self.open_messages += 1;
        self.open_bytes += sealed.len();
        lane.pending += 1;
        lane.next_deadline = lane.next_deadline.min(deadline);
        let item = Item {
            ticket,
            sealed,
            submitted_at: now,
            deadline,
            stage: Stage::Pending,
            ever_sent: false,
            may_be_stored: false,
            refusal: None,
            is_reported: false,
        };
        lane.items.push_back(item);
        Ok(sequence)
    }

    /// Uses connections that are already open.
    pub fn use_connections(&mut self, connections: Connections) {
        self.connections = connections;
    }

    /// Takes over the connections of a fenced session.
    pub fn inherit_connections(&mut self, fenced: &Self) {
        self.connections = fenced.connections.clone();
    }

    /// Adds an open connection. `messages` and `bytes` limit what may be unanswered on it.
    pub fn connected(&mut self, via: Via, messages: u32, bytes: u64) {
        self.connections.connected(via, messages, bytes);
    }

    /// Whether any connection is open.
    pub fn is_connected(&self) -> bool {
        !self.connections.is_empty()
    }

    /// Sets the leader of each data shard, by shard number. `None`: unknown.
    pub fn update_leaders(&mut self, leaders: &[Option<NodeId>]) {
        for shard in self.connections.update_leaders(leaders) {
            self.shard_selector.reset(shard);
        }
    }

    /// Adds the leaders to which a direct connection would have been useful since the last call.
    pub fn take_wanted_leaders(&mut self, into: &mut BTreeSet<NodeId>) {
        self.connections.take_wanted_leaders(into);
    }

    /// Stops sending new frames over this connection.
    pub fn drain(&mut self, via: Via) {
        self.connections.drain(via);
    }

    /// Whether everything sent over this connection is answered.
    pub fn is_drained(&self, via: Via) -> bool {
        self.lanes.values().all(|lane| lane.via != via || lane.unanswered == 0)
    }

    /// Handles the loss of all connections.
    pub fn all_disconnected(&mut self) {
        self.connections.all().into_iter().for_each(|via| self.disconnected(via));
    }

    /// Handles the loss of a connection. Its unanswered frames are sent again over another one.
    pub fn disconnected(&mut self, via: Via) {
        self.connections.disconnected(via);
        let lanes = &self.lanes;
        self.pending_requests.retain(|_, pending| lanes[&pending.shard()].via != via);
        let forgets =
            PlantedBug::ForgetLostCopies.is(self.config.planted_bug) && via != Via::Gateway;
        for lane in self.lanes.values_mut().filter(|lane| lane.via == via) {
            lane.retry_at = Instant(0);
            lane.requeue_unanswered(!forgets);
        }
    }

    /// Stops accepting messages. When all outcomes are known, the session is closed in its shards.
    pub fn close(&mut self) {
        self.closing = true;
    }

    /// Whether closing is complete.
    pub fn is_closed(&self) -> bool {
        self.closing
            && self.open_messages == 0
            && self.lanes.values().all(|lane| {
                lane.items.is_empty()
                    && matches!(lane.session, SessionState::Closed | SessionState::Unopened)
                    || self.fenced.is_some()
            })
    }

    /// The times from submission until stored, since the last call. All messages of a frame count
    /// with that of its oldest one.
    pub fn take_latencies(&mut self) -> Latencies {
        std::mem::take(&mut self.latencies)
    }

    /// Appends the outcomes that became known since the last call.
    pub fn take_resolutions(&mut self, into: &mut Vec<Resolution>) {
        into.append(&mut self.resolutions);
    }

    /// Writes the frames that can be sent over this connection now, with as many messages per frame
    /// as possible.
    pub fn pump(&mut self, now: Instant, via: Via, out: &mut BytesMut) {
        self.expire(now);
        if !self.connections.is_open(via) || self.fenced.is_some() {
            return;
        }
        let busy = self.lanes.iter().filter(|(_, lane)| self.closing || lane.has_work());
        let shards: Vec<ShardId> = busy.map(|(shard, _)| *shard).collect();
        for shard in shards {
            if self.connection_for(shard) == Some(via) {
                self.pump_lane(now, shard, out);
            }
        }
    }

    /// Connection that the lane uses now. `None`: there is none, or the lane has to wait for
    /// responses before it changes.
    fn connection_for(&mut self, shard: ShardId) -> Option<Via> {
        let best = self.connections.best(shard)?;
        let lane = self.lanes.get_mut(&shard).expect("listed by the caller");
        if lane.via != best
            && lane.unanswered > 0
            && !PlantedBug::MoveUndrained.is(self.config.planted_bug)
        {
            return None;
        }
        lane.via = best;
        Some(best)
    }

    fn request(&mut self, pending: PendingRequest) -> u64 {
        let request = self.next_request;
        self.next_request += 1;
        self.pending_requests.insert(request, pending);
        self.lanes.get_mut(&pending.shard()).expect("requests belong to a lane").unanswered += 1;
        request
    }

    /// Removes and returns the request that was answered.
    fn take_pending(&mut self, request: u64) -> Option<PendingRequest> {
        let pending = self.pending_requests.remove(&request)?;
        self.lanes.get_mut(&pending.shard()).expect("lanes are never removed").unanswered -= 1;
        Some(pending)
    }

    fn pump_lane(&mut self, now: Instant, shard: ShardId, out: &mut BytesMut) {
        let lane = self.lanes.get_mut(&shard).expect("listed by the caller");
        if lane.retry_at > now {
            return;
        }
        let (producer, epoch) = (self.config.producer, self.config.epoch);
        let deadline = Duration::from_secs(30);
        match lane.session {
            SessionState::Unopened if !lane.items.is_empty() => {
                lane.session = SessionState::Opening;
                let open = OpenSession {
                    shard,
                    producer,
                    epoch,
                    salt: self.config.salt,
                    created_at: *lane.created_at.get_or_insert(self.wall),
                    deadline,
                };
                let request = self.request(PendingRequest::Open(shard));
                frame::encode(&open, request, out);
                return;
            }
            SessionState::Open if lane.items.is_empty() && self.closing => {
                lane.session = SessionState::Closing;
                let request = self.request(PendingRequest::Close(shard));
                frame::encode(&CloseSession { shard, producer, epoch }, request, out);
                return;
            }
            SessionState::Open => {}
            _ => return,
        }
        if self.moving.contains(&shard) {
            // A frame that is still under way would be stored once the gap before it is closed.
            if lane.unanswered > 0 {
                return;
            }
            lane.give_up_pending(Code::Moved);
        }
        if !lane.skipping
            && matches!(lane.items.front().map(|item| item.stage), Some(Stage::NeedsSkip(_)))
        {
            self.send_skip(shard, deadline, out);
        }
        while self.publish(now, shard, out) {}
    }

    /// Closes the sequences of all messages at the front of a lane that need a skip.
    fn send_skip(&mut self, shard: ShardId, deadline: Duration, out: &mut BytesMut) {
        let lane = self.lanes.get_mut(&shard).expect("checked by the caller");
        let mut count = 0;
        let count_max = if lane.skip_one_by_one { 1 } else { usize::MAX };
        for item in lane.items.iter_mut().take(count_max) {
            let Stage::NeedsSkip(code) = item.stage else { break };
            item.stage = Stage::Skipping(code);
            count += 1;
        }
        lane.skipping = true;
        let (first, last) = (Sequence(lane.first), Sequence(lane.first + count - 1));
        let (producer, epoch) = (self.config.producer, self.config.epoch);
        let request = self.request(PendingRequest::Skip(shard));
        frame::encode(&Skip { shard, producer, epoch, first, last, deadline }, request, out);
    }

    /// Sends the next run of pending messages. Returns false if there is none or the window is
    /// full.
    fn publish(&mut self, now: Instant, shard: ShardId, out: &mut BytesMut) -> bool {
        let lane = self.lanes.get_mut(&shard).expect("listed by the caller");
        let Some(window) = self.connections.window(lane.via) else { return false };
        let frame_bytes_max = lane.congestion.available_bytes().min(BATCH_BYTES);
        if lane.pending == 0 || window.messages == 0 || frame_bytes_max == 0 {
            return false;
        }
        let mut end = lane.items.len();
        if lane.to_skip > 0 {
            let closed =
                |item: &Item| matches!(item.stage, Stage::NeedsSkip(_) | Stage::Skipping(_));
            end = lane.items.iter().position(closed).unwrap_or(end);
        }
        let Some(from) = (lane.search_from..end).find(|n| lane.items[*n].stage == Stage::Pending)
        else {
            return false;
        };
        let mut count = 0usize;
        let mut bytes = 0usize;
        let mut deadline = now;
        for item in lane.items.iter().skip(from) {
            let fits = count < BATCH_MESSAGES_MAX
                && (count as u32) < window.messages
                && bytes + item.sealed.len() <= frame_bytes_max
                && (bytes + item.sealed.len()) as u64 <= window.bytes;
            if item.stage != Stage::Pending
                || !(fits || count == 0 && item.sealed.len() as u64 <= window.bytes)
            {
                break;
            }
            count += 1;
            bytes += item.sealed.len();
            deadline = deadline.max(item.deadline);
        }
        if count == 0 {
            return false;
        }
        let mut messages = BytesMut::with_capacity(bytes);
        for item in lane.items.iter_mut().skip(from).take(count) {
            messages.extend_from_slice(&item.sealed);
            if !item.ever_sent {
                self.retry_budget_thousandths = (self.retry_budget_thousandths
                    + RETRY_SHARE_THOUSANDTHS)
                    .min(RETRY_FLOOR_THOUSANDTHS * 64);
            }
            item.ever_sent = true;
            item.stage = Stage::InFlight;
        }
        lane.pending -= count;
        lane.search_from = from + count;
        window.messages -= count as u32;
        window.bytes -= bytes as u64;
        lane.congestion.on_send(bytes);
        let publish = Publish {
            shard,
            deadline: deadline.since(now).max(Duration::from_millis(100)),
            count: count as u16,
            messages: messages.freeze(),
        };
        let first = lane.first + from as u64;
        self.connections.want_leader(shard);
        let request = self.request(PendingRequest::Publish {
            shard,
            first,
            count: count as u16,
            bytes,
            at: now,
        });
        frame::encode(&publish, request, out);
        true
    }

    /// Whether this session sent `request`.
    pub fn owns(&self, request: u64) -> bool {
        request >> 48 == u64::from(self.config.tag)
    }

    /// Handles the response to a publish frame.
    pub fn on_published(&mut self, now: Instant, request: u64, response: &Published) {
        if let Some(PendingRequest::Publish { shard, first, count, bytes, at }) =
            self.take_pending(request)
        {
            let lane = self.lanes.get_mut(&shard).expect("lanes are never removed");
            lane.congestion.on_response(now, bytes, now.since(at));
            if self.shard_selector.is_adaptive()
                && response.runs.iter().all(|run| run.outcome == Outcome::Ok)
            {
                let via = self.lanes[&shard].via;
                for shard in self.connections.on_response(now, shard, via, now.since(at)) {
                    self.shard_selector.reset(shard);
                }
            }
            self.apply_runs(now, shard, first, count, response);
        }
    }

    /// Applies the outcomes of one publish frame to `count` messages of a lane.
    fn apply_runs(
        &mut self,
        now: Instant,
        shard: ShardId,
        first: u64,
        count: u16,
        response: &Published,
    ) {
        let mut effects = RunEffects::default();
        let (mut sequence, end) = (first, first + u64::from(count));
        for run in &response.runs {
            for n in 0..u64::from(run.count).min(end - sequence) {
                let offset = run.first_offset.map(|offset| Offset(offset.0 + n));
                self.apply_outcome(now, (shard, sequence), run, offset, &mut effects);
                sequence += 1;
            }
        }
        let lane = self.lanes.get_mut(&shard).expect("lanes are never removed");
        if effects.is_not_open && !lane.prepare_reopen() {
            effects.fenced_by.get_or_insert(Code::NotOpen);
        }
        if let Some(slowest) = effects.slowest {
            self.shard_selector.on_response(now, shard, slowest);
            self.latencies.add(slowest, effects.stored);
        }
        if effects.retries > 0 && !self.moving.contains(&shard) {
            self.pause_retries(now, shard, effects.retries);
        }
        match effects.fenced_by {
            Some(code) => self.fence(code),
            None => self.remove_finished(shard),
        }
    }

    /// Applies the outcome of one message. `offset`: where it is stored, if the shard said so.
    fn apply_outcome(
        &mut self,
        now: Instant,
        (shard, sequence): (ShardId, u64),
        run: &PublishedRun,
        offset: Option<Offset>,
        effects: &mut RunEffects,
    ) {
        let lane = self.lanes.get_mut(&shard).expect("lanes are never removed");
        let index = sequence.checked_sub(lane.first).map(|index| index as usize);
        let Some(item) = index.and_then(|index| lane.items.get_mut(index)) else { return };
        if let Some(window) = self.connections.window(lane.via) {
            window.messages += 1;
            window.bytes += item.sealed.len() as u64;
        }
        let code = Code::received(run.code);
        match run.outcome {
            Outcome::Ok => {
                if !item.is_reported {
                    let (producer, epoch) = (self.config.producer, self.config.epoch);
                    let id = MessageId { producer, epoch, shard, sequence: Sequence(sequence) };
                    let result = SendResult::Stored { id, offset, duplicate: run.duplicate };
                    self.resolutions.push(Resolution { ticket: item.ticket, result });
                    item.is_reported = true;
                }
                item.stage = Stage::Done;
                effects.stored += 1;
                effects.slowest = effects.slowest.max(Some(now.since(item.submitted_at)));
                lane.backoff = BACKOFF_FIRST;
                // The messages behind this one have lost their time to that refusal all the same.
                if let Some(code) = lane.refusal.take() {
                    let waiting = lane.items.iter_mut().filter(|item| {
                        item.stage == Stage::Pending
                            && item.refusal.is_none_or(|it| it == Code::Gap)
                    });
                    waiting.for_each(|item| item.refusal = Some(code));
                }
            }
            Outcome::Failed if code == Code::Fenced || code == Code::StaleSession => {
                effects.fenced_by = Some(code);
                item.stage = Stage::Pending;
                lane.pending += 1;
            }
            // A removed address comes back with the next resolution, perhaps in other shards. And
            // the refusal does not say which address of the frame it means.
            Outcome::Failed if code == Code::Moved || code == Code::NoSuchAddress => {
                item.stage = Stage::NeedsSkip(Code::Moved);
                lane.to_skip += 1;
                self.moving.insert(shard);
            }
            Outcome::Failed if !code.is_transient() => {
                item.stage = Stage::NeedsSkip(code);
                lane.to_skip += 1;
            }
            Outcome::Failed | Outcome::Unknown => {
                item.stage = Stage::Pending;
                match run.outcome {
                    Outcome::Failed if code == Code::Gap => item.refusal = Some(code),
                    Outcome::Failed => (item.refusal, lane.refusal) = (Some(code), Some(code)),
                    _ => item.may_be_stored = true,
                }
                lane.pending += 1;
                // Deadlines of messages in flight are not watched, so this one may have passed
                // already.
                lane.next_deadline = lane.next_deadline.min(item.deadline);
                effects.retries += 1;
                effects.is_not_open |= code == Code::NotOpen;
            }
        }
    }

    /// Pauses a lane before its refused messages are sent again.
    ///
    /// Retries beyond the budget get the longest pause, so that they do not add load to a
    /// struggling node.
    fn pause_retries(&mut self, now: Instant, shard: ShardId, retries: u64) {
        let lane = self.lanes.get_mut(&shard).expect("lanes are never removed");
        lane.search_from = 0;
        let is_affordable = self.retry_budget_thousandths >= retries * 1000;
        self.retry_budget_thousandths =
            self.retry_budget_thousandths.saturating_sub(retries * 1000);
        if !is_affordable {
            lane.backoff = BACKOFF_MAX;
        }
        self.jitter = self
            .jitter
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let jitter = 0.5 + (self.jitter >> 40) as f64 / (1u64 << 24) as f64;
        lane.retry_at = now + lane.backoff.mul_f64(jitter);
        lane.backoff = (lane.backoff * 2).min(BACKOFF_MAX);
        self.retry_budget_thousandths += lane.backoff.as_millis() as u64 * 10;
    }

    /// Handles a general response.
    pub fn on_response(&mut self, now: Instant, request: u64, response: &Response) {
        let Some(pending) = self.take_pending(request) else { return };
        let code = Code::received(response.code);
        match pending {
            PendingRequest::Open(shard) => {
                self.on_open_response(now, shard, response.outcome, code)
            }
            PendingRequest::Skip(shard) => {
                self.on_skip_response(now, shard, response.outcome, code)
            }
            PendingRequest::Close(shard) => {
                let lane = self.lanes.get_mut(&shard).expect("lanes are never removed");
                // The outcome does not matter: after a failure the shard forgets the session by
                // itself, only later.
                lane.session = SessionState::Closed;
            }
            PendingRequest::Publish { shard, first, count, bytes, at } => {
                let lane = self.lanes.get_mut(&shard).expect("lanes are never removed");
                lane.congestion.on_response(now, bytes, now.since(at));
                // A general response to a publish frame applies to all of its messages.
                let run = PublishedRun {
                    count,
                    outcome: response.outcome,
                    code: response.code,
                    duplicate: false,
                    first_offset: None,
                };
                self.apply_runs(now, shard, first, count, &Published { runs: vec![run] });
            }
        }
    }

    fn on_open_response(&mut self, now: Instant, shard: ShardId, outcome: Outcome, code: Code) {
        let lane = self.lanes.get_mut(&shard).expect("lanes are never removed");
        match outcome {
            Outcome::Ok => lane.session = SessionState::Open,
            Outcome::Failed if !code.is_transient() => self.fence(code),
            outcome => {
                lane.session = SessionState::Unopened;
                if outcome == Outcome::Failed {
                    lane.items.iter_mut().for_each(|item| item.refusal = Some(code));
                }
                lane.pause(now);
            }
        }
    }

    fn on_skip_response(&mut self, now: Instant, shard: ShardId, outcome: Outcome, code: Code) {
        let is_skipped = outcome == Outcome::Ok;
        // The message is already in the log: the shard had stored a copy that was thought refused.
        let is_stored = outcome == Outcome::Failed && code == Code::Exists;
        self.finish_skip(shard, is_skipped, is_stored);
        // Everything before the skip is answered, and the shard checks a skip against committed
        // entries. A gap therefore means that the shard lost messages that it had acknowledged, and
        // it accepts nothing of this session any more.
        //
        // `NotAllowed` ends the session too: the keyring now belongs to another principal, which
        // may not use this producer.
        if matches!(code, Code::Fenced | Code::StaleSession | Code::Gap | Code::NotAllowed) {
            self.fence(code);
            return;
        }
        let lane = self.lanes.get_mut(&shard).expect("lanes are never removed");
        if !is_skipped && !is_stored {
            if code == Code::NotOpen && !lane.prepare_reopen() {
                self.fence(code);
                return;
            }
            lane.pause(now);
        }
        self.remove_finished(shard);
    }

    /// Applies the response to a skip to the messages in it. `is_stored`: the shard has stored one
    /// of them.
    fn finish_skip(&mut self, shard: ShardId, is_skipped: bool, is_stored: bool) {
        let lane = self.lanes.get_mut(&shard).expect("lanes are never removed");
        lane.skipping = false;
        let count =
            lane.items.iter().filter(|item| matches!(item.stage, Stage::Skipping(_))).count();
        // For a range, the response does not say which message is stored.
        let is_only_one = is_stored && count == 1;
        lane.skip_one_by_one = is_stored && count > 1 || lane.skip_one_by_one && lane.to_skip > 1;
        let (producer, epoch) = (self.config.producer, self.config.epoch);
        for (index, item) in lane.items.iter_mut().enumerate() {
            let Stage::Skipping(why) = item.stage else { continue };
            if !is_skipped && !is_only_one {
                item.stage = Stage::NeedsSkip(why);
                continue;
            }
            item.stage = Stage::Done;
            lane.to_skip -= 1;
            if item.is_reported {
                continue;
            }
            item.is_reported = true;
            let sequence = Sequence(lane.first + index as u64);
            let id = MessageId { producer, epoch, shard, sequence };
            let stored = SendResult::Stored { id, offset: None, duplicate: true };
            let result = if is_skipped { SendResult::Failed(why) } else { stored };
            self.resolutions.push(Resolution { ticket: item.ticket, result });
        }
    }

    /// Removes finished messages from the front of a lane.
    fn remove_finished(&mut self, shard: ShardId) {
        let lane = self.lanes.get_mut(&shard).expect("lanes are never removed");
        while lane.items.front().is_some_and(|item| item.stage == Stage::Done) {
            let item = lane.items.pop_front().expect("looked at above");
            lane.first += 1;
            lane.search_from = lane.search_from.saturating_sub(1);
            self.open_messages -= 1;
            self.open_bytes -= item.sealed.len();
        }
        if lane.items.is_empty() {
            lane.next_deadline = Instant(u64::MAX);
            self.moving.remove(&shard);
        }
    }

    fn fence(&mut self, code: Code) {
        self.fenced = Some(code);
        for lane in self.lanes.values_mut() {
            for item in lane.items.drain(..) {
                // No response will be handled for this message, so its part of the window is free
                // for the next session on this connection.
                if item.stage == Stage::InFlight
                    && let Some(window) = self.connections.window(lane.via)
                {
                    window.messages += 1;
                    window.bytes += item.sealed.len() as u64;
                }
                if !item.is_reported {
                    // If every copy was refused, nothing is stored.
                    let is_refused = item.stage == Stage::Pending
                        && !item.may_be_stored
                        && item.refusal.is_some();
                    let result = if item.ever_sent && !is_refused {
                        SendResult::Unknown(code)
                    } else {
                        SendResult::Failed(code)
                    };
                    self.resolutions.push(Resolution { ticket: item.ticket, result });
                }
            }
            lane.pending = 0;
            lane.to_skip = 0;
        }
        self.open_messages = 0;
        self.open_bytes = 0;
    }

    /// Reports messages whose deadline has passed.
    fn expire(&mut self, now: Instant) {
        for lane in self.lanes.values_mut() {
            if lane.next_deadline > now {
                continue;
            }
            lane.next_deadline = Instant(u64::MAX);
            for item in &mut lane.items {
                if item.stage == Stage::Done {
                    continue;
                }
                if item.deadline > now {
                    lane.next_deadline = lane.next_deadline.min(item.deadline);
                    continue;
                }
                if item.is_reported {
                    // The retry time after *unknown* is over: give the sequence up.
                    if item.stage == Stage::Pending {
                        item.stage = Stage::NeedsSkip(Code::Deadline);
                        lane.pending -= 1;
                        lane.to_skip += 1;
                    }
                    continue;
                }
                item.is_reported = true;
                let result = match item.stage {
                    // Never sent, or every copy was refused. The last refusal is the reason: its
                    // own, or that of the message that it waited behind.
                    Stage::Pending if !item.may_be_stored => {
                        let own = item.refusal.filter(|code| *code != Code::Gap);
                        let code = own.or(lane.refusal).or(item.refusal).unwrap_or(Code::Deadline);
                        item.stage = Stage::NeedsSkip(code);
                        lane.pending -= 1;
                        lane.to_skip += 1;
                        SendResult::Failed(code)
                    }
                    Stage::NeedsSkip(code) | Stage::Skipping(code) if !item.may_be_stored => {
                        SendResult::Failed(code)
                    }
                    _ => {
                        item.deadline = now + RETRY_AFTER_UNKNOWN;
                        lane.next_deadline = lane.next_deadline.min(item.deadline);
                        SendResult::Unknown(Code::Deadline)
                    }
                };
                self.resolutions.push(Resolution { ticket: item.ticket, result });
            }
        }
    }

    /// Next time at which [`Producer::pump`] has work without any input.
    pub fn next_wake(&self, now: Instant) -> Option<Instant> {
        if self.fenced.is_some() {
            return None;
        }
        self.lanes
            .values()
            .flat_map(|lane| {
                let deadline = Some(lane.next_deadline).filter(|at| at.0 != u64::MAX);
                let retry =
                    (!self.connections.is_empty() && lane.retry_at > now && !lane.items.is_empty())
                        .then_some(lane.retry_at);
                [deadline, retry]
            })
            .flatten()
            .min()
    }
}

/// Sealed bytes after which a new publish frame begins. Large enough to amortise the cost of a
/// frame, small enough for pipelining.
const BATCH_BYTES: usize = 256 << 10;
const _: () = assert!(BATCH_BYTES <= PUBLISH_BYTES_MAX);

#[cfg(test)]
#[path = "producer_tests.rs"]
mod tests;
