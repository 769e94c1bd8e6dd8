//! A producer session: numbers messages, keeps their sealed bytes until the outcome is known, and
//! retries with exactly those bytes.
//!
//! There is one lane for each shard of each address. A message is pinned to its lane and its
//! sequence before it is first sent, and a lane follows its address to another shard. Invariants:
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
    sync::Arc,
    time::Duration,
};

use bytes::BytesMut;

use super::{
    lane::{BACKOFF_FIRST, BACKOFF_MAX, Item, LIMITS, Lane, LaneState, Stage},
    producer_connections::{Connections, Via},
    routes::Routes,
    shard_selection::{Queued, ShardSelector},
};
use swarmmq_protocol::{
    envelope::Head,
    error::{Code, Outcome},
    frame::{
        self, CloseLane, Latencies, OpenLane, Publish, Published, PublishedRun, Resolved, Response,
        Skip,
    },
    id::{
        Address, LaneId, LaneName, MessageId, NodeId, Offset, ProducerEpoch, ProducerId, Salt,
        Sequence, ShardId,
    },
    limits::{BATCH_MESSAGES_MAX, PUBLISH_BYTES_MAX, SEQUENCE_MAX},
    mac::MacKey,
    order::Order,
    policy::Policy,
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
    /// Key for the admission MACs of its batches.
    pub admission: MacKey,
    /// Whether an address that was removed is created again.
    pub creates: bool,
    /// The order that its addresses must have. `None`: any.
    pub order: Option<Order>,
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
        /// Its id, or that of the message that has its deduplication key.
        id: MessageId,
        /// Shard that has stored it.
        shard: ShardId,
        /// Offset of the message in its shard. `None` for a copy of an old message.
        offset: Option<Offset>,
        /// Whether the shard had already stored an earlier copy.
        duplicate: bool,
        /// Whether that was another message with its deduplication key.
        deduplicated: bool,
    },
    /// The message was not stored and never will be.
    Failed(Code),
    /// The message may have been stored. The session keeps retrying the same bytes for a while.
    Unknown(Code),
}

impl SendResult {
    /// The same outcome for the message that is `count` later in its lane.
    #[must_use]
    pub fn plus(mut self, count: u64) -> Self {
        if let Self::Stored { id, offset, .. } = &mut self {
            (*id, *offset) = (id.plus(count), offset.map(|it| Offset(it.0.wrapping_add(count))));
        }
        self
    }
}

/// Outcome of messages with consecutive tickets, for their caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolution {
    /// Ticket that the first one has got in [`Producer::submit`].
    pub ticket: u64,
    /// Number of messages.
    pub count: u64,
    /// Outcome of the first. [`SendResult::plus`] gives those of the others.
    pub result: SendResult,
}

impl Resolution {
    /// A resolution for each message.
    pub fn singles(self) -> impl Iterator<Item = Self> {
        let Self { ticket, count, result } = self;
        (0..count).map(move |it| Self { ticket: ticket + it, count: 1, result: result.plus(it) })
    }
}

#[inline]
fn report(all: &mut Vec<Resolution>, ticket: u64, result: SendResult) {
    match all.last_mut() {
        Some(last)
            if last.ticket + last.count == ticket && last.result.plus(last.count) == result =>
        {
            last.count += 1;
        }
        _ => all.push(Resolution { ticket, count: 1, result }),
    }
}

/// A message whose row has just been appended to its lane.
#[derive(Clone, Debug)]
pub struct Sealed {
    /// Names it in its [`Resolution`].
    pub ticket: u64,
    /// When its caller stops waiting.
    pub deadline: Instant,
    /// Head of its row.
    pub head: Arc<Head>,
}

/// What a lane has asked.
#[derive(Clone, Copy, Debug)]
enum PendingRequest {
    Open,
    Publish(Frame),
    Skip,
    Close,
}

/// A publish frame without a response.
#[derive(Clone, Copy, Debug)]
struct Frame {
    first: u64,
    count: u16,
    bytes: usize,
    at: Instant,
}

/// What the outcomes of one publish frame mean for its lane.
#[derive(Debug, Default)]
struct RunEffects {
    /// Number of messages to send again.
    retries: u64,
    /// A refusal that concerns the whole lane.
    refusal: Option<Code>,
    /// Earliest submission of a message that was stored.
    oldest: Option<Instant>,
    /// Number of messages that were stored.
    stored: u64,
}

/// State of one producer session.
#[derive(Debug)]
pub struct Producer {
    config: ProducerConfig,
    routes: Routes,
    lanes: BTreeMap<LaneId, Lane>,
    /// The lanes that can be [active](Lane::is_active). No step looks at the others.
    active: BTreeSet<LaneId>,
    /// The only idle lane that is not [shrunk](Lane::shrink): it may be idle after each batch.
    last_idle: Option<LaneId>,
    next_lane: u32,
    /// See [`Producer::take_ended_lanes`].
    ended: Vec<LaneId>,
    pending_requests: BTreeMap<u64, (LaneId, PendingRequest)>,
    next_request: u64,
    connections: Connections,
    shard_selector: ShardSelector,
    open_messages: usize,
    open_bytes: usize,
    retry_budget_thousandths: u64,
    resolutions: Vec<Resolution>,
    /// See [`Producer::take_latencies`].
    latencies: Latencies,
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
            routes: Routes::default(),
            lanes: BTreeMap::new(),
            active: BTreeSet::new(),
            last_idle: None,
            next_lane: 0,
            ended: Vec::new(),
            pending_requests: BTreeMap::new(),
            next_request,
            connections: Connections::default(),
            shard_selector,
            open_messages: 0,
            open_bytes: 0,
            retry_budget_thousandths: RETRY_FLOOR_THOUSANDTHS,
            resolutions: Vec::new(),
            latencies: Latencies::default(),
            fenced: None,
            closing: false,
        }
    }

    /// Sets the wall clock.
    ///
    /// Shards refuse requests that are days old. A lane that is opened after days therefore reports
    /// the time of that opening.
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

    /// Signs batches with this key from now on, also those that are sent again.
    pub fn set_admission_key(&mut self, admission: MacKey) {
        self.config.admission = admission;
    }

    /// Whether `count` more messages with `bytes` sealed bytes in all may be submitted now.
    pub fn has_capacity(&self, count: usize, bytes: usize) -> bool {
        let fits = self.open_messages + count <= self.config.window_messages
            && self.open_bytes + bytes <= self.config.window_bytes;
        self.fenced.is_none() && !self.closing && (fits || self.open_messages == 0)
    }

    /// Number of messages without a known outcome.
    pub fn open_messages(&self) -> usize {
        self.open_messages
    }

    fn active_lanes(&self) -> impl Iterator<Item = &Lane> {
        self.active.iter().map(|id| &self.lanes[id])
    }

    /// Shards that have messages of this session without an outcome.
    pub fn busy_shards(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.active_lanes().filter(|lane| !lane.items.is_empty()).map(|lane| lane.shard)
    }

    /// Order and shards by which this session sends to `address`. `None`: see [`Producer::learn`].
    pub fn resolved(&self, address: &Address) -> Option<&Resolved> {
        self.routes.get(address).map(|route| &route.resolved)
    }

    /// Takes what a node has reported about an address. Of a known one it takes only the limit of
    /// size: the session asks by itself when a shard sends it away.
    pub fn learn(&mut self, now: Instant, address: &Address, resolved: Resolved) {
        let is_idle = |id: LaneId| !self.lanes[&id].is_active();
        for id in self.routes.learn(now, address, resolved, is_idle) {
            self.retire(id);
        }
    }

    /// The lanes that have ended since the last call. Their keys are not needed any more.
    pub fn take_ended_lanes(&mut self) -> impl Iterator<Item = LaneId> {
        self.ended.drain(..)
    }

    /// Shard for the next message to a known `address`, which any of its shards may take. Cost:
    /// O(shards) for one message of 32, else O(1).
    pub fn choose_shard(&mut self, now: Instant, address: &Address) -> ShardId {
        let route = self.routes.get(address).expect("the caller knows the address");
        self.shard_selector.choose(now, &route.resolved.shards, |shard| {
            route.lane_in(shard).map(|id| &self.lanes[&id]).map_or_else(Queued::default, |lane| {
                Queued {
                    messages: lane.items.len(),
                    since: lane.items.front().map(|item| item.submitted_at),
                }
            })
        })
    }

    /// Marks all messages as forwarded copies. Call it before the first one.
    pub fn use_forwarding_lanes(&mut self) {
        assert_eq!(self.next_lane, 0, "no lane is open yet");
        self.next_lane = LaneId::FIRST_FORWARDING.0;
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

    /// Pins messages to the lane of a known `address` in `shard`, under its next sequences. The
    /// caller has checked [`Producer::has_capacity`].
    ///
    /// `seal` encrypts the next message for a lane and a sequence, and appends its row. It is
    /// called until it has no more.
    pub fn submit(
        &mut self,
        now: Instant,
        (address, shard): (&Address, ShardId),
        mut seal: impl FnMut(LaneId, Sequence, &mut BytesMut) -> Option<Sealed>,
    ) {
        let route = self.routes.visit(now, address).expect("the caller knows the address");
        let id = route.lane_in(shard).unwrap_or(LaneId(self.next_lane));
        let ProducerConfig { producer, epoch, .. } = self.config;
        let lane = self.lanes.entry(id).or_insert_with(|| {
            let name = LaneName { producer, epoch, id, address: address.clone() };
            Lane::new(name, shard, route.resolved.version)
        });
        let (items_before, bytes_before) = (lane.items.len(), lane.rows.len());
        loop {
            let sequence = Sequence(lane.first + lane.items.len() as u64);
            let start = lane.rows_start + lane.rows.len();
            let Some(Sealed { ticket, deadline, head }) = seal(id, sequence, &mut lane.rows) else {
                break;
            };
            lane.next_deadline = lane.next_deadline.min(deadline);
            lane.items.push_back(Item {
                ticket,
                head,
                row: start..lane.rows_start + lane.rows.len(),
                submitted_at: now,
                deadline,
                stage: Stage::Pending,
                ever_sent: false,
                may_be_stored: false,
                refusal: None,
                original: None,
                is_reported: false,
            });
        }
        let count = lane.items.len() - items_before;
        lane.pending += count;
        self.open_messages += count;
        self.open_bytes += lane.rows.len() - bytes_before;
        if id.0 == self.next_lane {
            // Lanes begin in the order of their numbers, each with a message.
            if count == 0 {
                return drop(self.lanes.remove(&id));
            }
            route.set_lane(shard, id);
            self.next_lane += 1;
        }
        self.active.insert(id);
        // That takes years, at a million messages a second.
        if self.next_lane == u32::MAX || self.lanes[&id].first > SEQUENCE_MAX / 2 {
            self.fence(Code::Limit);
        }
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
        self.active_lanes().all(|lane| lane.via != via || lane.unanswered == 0)
    }

    /// Handles the loss of all connections.
    pub fn all_disconnected(&mut self) {
        self.connections.all().into_iter().for_each(|via| self.disconnected(via));
    }

    /// Handles the loss of a connection. Its unanswered frames are sent again over another one.
    pub fn disconnected(&mut self, via: Via) {
        self.connections.disconnected(via);
        let lanes = &self.lanes;
        self.pending_requests.retain(|_, (id, _)| lanes[id].via != via);
        if via == Via::Gateway {
            self.routes.disconnected();
        }
        let forgets =
            PlantedBug::ForgetLostCopies.is(self.config.planted_bug) && via != Via::Gateway;
        for lane in self.lanes.values_mut().filter(|lane| lane.via == via) {
            lane.retry_at = Instant(0);
            lane.requeue_unanswered(!forgets);
        }
    }

    /// Stops accepting messages. Each lane is closed when all its outcomes are known.
    pub fn close(&mut self) {
        if !std::mem::replace(&mut self.closing, true) {
            Vec::from_iter(self.lanes.keys().copied()).into_iter().for_each(|id| self.retire(id));
        }
    }

    fn retire(&mut self, id: LaneId) {
        self.lane(id).is_retired = true;
        self.active.insert(id);
    }

    fn lane(&mut self, id: LaneId) -> &mut Lane {
        self.lanes.get_mut(&id).expect("a lane stays while anything names it")
    }

    /// Whether closing is complete.
    pub fn is_closed(&self) -> bool {
        self.closing && (self.fenced.is_some() || self.lanes.values().all(Lane::has_ended))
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
        let is_open = self.connections.is_open(via) && self.fenced.is_none();
        let mut next = self.active.first().copied();
        while let Some(id) = next {
            next = self.active.range(LaneId(id.0 + 1)..).next().copied();
            self.expire(now, id);
            let lane = &self.lanes[&id];
            if lane.has_ended() {
                self.routes.remove_lane(&lane.name.address, id);
                self.lanes.remove(&id);
                self.active.remove(&id);
                self.ended.push(id);
            } else if !lane.is_active() {
                self.active.remove(&id);
                let earlier = self.last_idle.replace(id).filter(|earlier| *earlier != id);
                earlier.and_then(|it| self.lanes.get_mut(&it)).into_iter().for_each(Lane::shrink);
            } else if is_open && lane.has_work() && self.connection_for(id) == Some(via) {
                self.pump_lane(now, id, out);
            }
        }
        if is_open && via == Via::Gateway {
            let is_drained = |id: LaneId| self.lanes[&id].unanswered == 0;
            self.routes.pump(now, &self.config, is_drained, &mut self.next_request, out);
        }
    }

    /// Connection that the lane uses now. `None`: there is none, or the lane has to wait for
    /// responses before it changes.
    fn connection_for(&mut self, id: LaneId) -> Option<Via> {
        let lane = self.lanes.get_mut(&id).expect("listed by the caller");
        let best = self.connections.best(lane.shard)?;
        if lane.via != best
            && lane.unanswered > 0
            && !PlantedBug::MoveUndrained.is(self.config.planted_bug)
        {
            return None;
        }
        lane.via = best;
        Some(best)
    }

    fn request(&mut self, id: LaneId, pending: PendingRequest) -> u64 {
        let request = self.next_request;
        self.next_request += 1;
        self.pending_requests.insert(request, (id, pending));
        self.lane(id).unanswered += 1;
        request
    }

    /// Removes and returns the request that was answered, and frees its part of the window.
    fn take_pending(&mut self, request: u64) -> Option<(LaneId, PendingRequest)> {
        let (id, pending) = self.pending_requests.remove(&request)?;
        let lane = self.lanes.get_mut(&id).expect("a lane stays until it has its responses");
        lane.unanswered -= 1;
        if let PendingRequest::Publish(frame) = pending
            && let Some(window) = self.connections.window(lane.via)
        {
            window.messages += u32::from(frame.count);
            window.bytes += frame.bytes as u64;
        }
        Some((id, pending))
    }

    fn pump_lane(&mut self, now: Instant, id: LaneId, out: &mut BytesMut) {
        let lane = self.lanes.get_mut(&id).expect("listed by the caller");
        if lane.items.is_empty() {
            if lane.unanswered == 0 {
                lane.state = LaneState::Closing;
                let close = CloseLane { shard: lane.shard, lane: lane.name.clone() };
                frame::encode(&close, self.request(id, PendingRequest::Close), out);
            }
            return;
        }
        let shards = self.routes.shards_for(&lane.name.address, id);
        let Some(shards) = shards.filter(|_| lane.retry_at <= now) else { return };
        if lane.first >= lane.shard_end {
            if lane.unanswered > 0 {
                return;
            }
            lane.go_to_next_shard(shards);
        }
        match lane.state {
            LaneState::Unopened if lane.unanswered == 0 => return self.open(id, out),
            LaneState::Open => {}
            _ => return,
        }
        if !lane.skipping && matches!(lane.items[0].stage, Stage::NeedsSkip(_)) {
            self.send_skip(id, out);
        }
        while self.publish(now, id, out) {}
    }

    /// Opens a lane, for the first time or because its shard does not know it any more.
    ///
    /// Such a shard cannot tell a copy from a new message. So the lane begins behind every message
    /// that may have been stored, and the outcome of those stays unknown.
    fn open(&mut self, id: LaneId, out: &mut BytesMut) {
        let lane = self.lanes.get_mut(&id).expect("listed by the caller");
        let is_in_doubt = |item: &Item| item.may_be_stored || item.stage == Stage::Done;
        let count = lane.items.iter().rposition(is_in_doubt).map_or(0, |last| last + 1);
        lane.give_up(count, Code::NotOpen, |ticket, it| report(&mut self.resolutions, ticket, it));
        self.remove_finished(id);
        let (salt, wall, lane) = (self.config.salt, self.wall, self.lane(id));
        lane.state = LaneState::Opening;
        let open = OpenLane {
            shard: lane.shard,
            lane: lane.name.clone(),
            salt,
            first: Sequence(lane.first),
            version: lane.version,
            created_at: *lane.created_at.get_or_insert(wall),
        };
        frame::encode(&open, self.request(id, PendingRequest::Open), out);
    }

    /// Closes the sequences of all messages at the front of a lane that need a skip.
    fn send_skip(&mut self, id: LaneId, out: &mut BytesMut) {
        let (lane, mut count) = (self.lane(id), 0);
        let count_max = if lane.skip_one_by_one { 1 } else { usize::MAX };
        for item in lane.items.iter_mut().take(count_max) {
            let Stage::NeedsSkip(code) = item.stage else { break };
            item.stage = Stage::Skipping(code);
            count += 1;
        }
        lane.skipping = true;
        let (first, last) = (Sequence(lane.first), Sequence(lane.first + count - 1));
        let skip = Skip { shard: lane.shard, lane: lane.name.clone(), first, last };
        frame::encode(&skip, self.request(id, PendingRequest::Skip), out);
    }

    /// Sends the next run of pending messages as one batch. Returns false if there is none or the
    /// window is full.
    fn publish(&mut self, now: Instant, id: LaneId, out: &mut BytesMut) -> bool {
        let lane = self.lanes.get_mut(&id).expect("listed by the caller");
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
        let head = lane.items[from].head.clone();
        let (mut count, mut bytes, mut new, mut deadline) = (0, 0, 0, now);
        let in_shard = lane.shard_end.saturating_sub(lane.first + from as u64);
        let count_max = BATCH_MESSAGES_MAX.min(in_shard.min(window.messages.into()) as usize);
        for item in lane.items.range_mut(from..).take(count_max) {
            let total = bytes + item.row.len();
            let fits = (count == 0 || total <= frame_bytes_max) && total as u64 <= window.bytes;
            if item.stage != Stage::Pending || !fits || item.head != head {
                break;
            }
            (count, bytes, deadline) = (count + 1, total, deadline.max(item.deadline));
            new += u64::from(!std::mem::replace(&mut item.ever_sent, true));
            item.stage = Stage::InFlight;
        }
        if count == 0 {
            return false;
        }
        self.retry_budget_thousandths = (self.retry_budget_thousandths
            + new * RETRY_SHARE_THOUSANDTHS)
            .min(RETRY_FLOOR_THOUSANDTHS * 64);
        lane.pending -= count;
        lane.search_from = from + count;
        window.messages -= count as u32;
        window.bytes -= bytes as u64;
        lane.congestion.on_send(bytes);
        self.connections.want_leader(lane.shard);
        let to = (lane.shard, deadline.since(now).max(Duration::from_millis(100)));
        let frame = Frame { first: lane.first + from as u64, count: count as u16, bytes, at: now };
        let request = self.request(id, PendingRequest::Publish(frame));
        let rows = self.lanes[&id].rows_of(from..from + count);
        Publish::encode_signed(to, (&head, rows), &self.config.admission, request, out);
        true
    }

    /// Whether this session sent `request`.
    pub fn owns(&self, request: u64) -> bool {
        request >> 48 == u64::from(self.config.tag)
    }

    /// Handles the response to a publish frame.
    pub fn on_published(&mut self, now: Instant, request: u64, response: &Published) {
        let Some((id, PendingRequest::Publish(frame))) = self.take_pending(request) else { return };
        let Lane { shard, via, .. } = self.lanes[&id];
        if self.shard_selector.is_adaptive()
            && response.runs.iter().all(|run| run.outcome == Outcome::Ok)
        {
            for shard in self.connections.on_response(now, shard, via, now.since(frame.at)) {
                self.shard_selector.reset(shard);
            }
        }
        self.apply_runs(now, id, frame, &response.runs);
    }

    /// Applies the outcomes of one publish frame to its messages.
    fn apply_runs(&mut self, now: Instant, id: LaneId, frame: Frame, runs: &[PublishedRun]) {
        let lane = self.lanes.get_mut(&id).expect("it has sent the frame");
        let refusal = runs.first().filter(|run| run.outcome == Outcome::Failed);
        let refusal = refusal.map(|run| Code::received(run.code));
        lane.congestion.on_response(now, (frame.bytes, now.since(frame.at)), refusal);
        let mut effects = RunEffects::default();
        let mut sequences = frame.first..frame.first + u64::from(frame.count);
        for run in runs {
            for (sequence, n) in sequences.by_ref().take(run.count.into()).zip(0..) {
                apply_outcome(lane, sequence, (run, n), &mut effects, &mut self.resolutions);
            }
        }
        if let Some(slowest) = effects.oldest.map(|oldest| now.since(oldest)) {
            self.shard_selector.on_response(now, lane.shard, slowest);
            self.latencies.add(slowest, effects.stored);
        }
        self.remove_finished(id);
        if effects.refusal.is_none_or(|code| !self.on_lane_refused(id, code)) && effects.retries > 0
        {
            self.pause_retries(now, id, effects.retries);
        }
    }

    /// Handles a refusal if it concerns a whole lane. Returns whether the next request of that lane
    /// needs no pause.
    fn on_lane_refused(&mut self, id: LaneId, code: Code) -> bool {
        let lane = self.lanes.get_mut(&id).expect("it has asked");
        lane.search_from = 0;
        match code {
            Code::Fenced | Code::StaleSession => self.fence(code),
            // A removed address comes back with the next resolution, perhaps in other shards.
            Code::Moved | Code::NoSuchAddress | Code::AddressUnknown => {
                self.routes.outdate(&lane.name.address)
            }
            Code::NotOpen if lane.state == LaneState::Open => {
                (lane.state, lane.created_at) = (LaneState::Unopened, Some(self.wall));
            }
            _ => return false,
        }
        true
    }

    /// Handles the response to its question about an address that a shard has refused. Returns that
    /// address. `None`: it has not asked.
    pub fn on_resolved(
        &mut self,
        now: Instant,
        request: u64,
        resolved: Resolved,
    ) -> Option<Address> {
        let (address, route) = self.routes.resolved(request, resolved)?;
        let present = route.lanes.iter().zip(resolved.shards.iter());
        let present = present.filter_map(|(id, shard)| Some(((*id)?, Some(shard))));
        for (id, shard) in present.chain(route.earlier.iter().map(|id| (*id, None))) {
            let lane = self.lanes.get_mut(&id).expect("its route names it");
            match shard {
                Some(shard) => lane.shard = shard,
                None => (lane.shard_end, lane.is_retired) = (0, true),
            }
            match std::mem::replace(&mut lane.version, resolved.version) == resolved.version {
                true => lane.pause(now),
                false => lane.retry_at = now,
            }
            self.active.insert(id);
        }
        Some(address)
    }

    /// Ends a lane that has all its responses, and its messages with `code`.
    fn abandon(&mut self, id: LaneId, code: Code) {
        let lane = self.lanes.get_mut(&id).expect("the caller found it");
        let is_drained = lane.items.is_empty() || lane.unanswered == 0;
        assert!(is_drained, "no copy is under way of what is reported as failed");
        lane.give_up(lane.items.len(), code, |ticket, it| {
            report(&mut self.resolutions, ticket, it)
        });
        self.routes.remove_lane(&lane.name.address, id);
        self.remove_finished(id);
        self.retire(id);
    }

    /// Pauses a lane before its refused messages are sent again.
    ///
    /// Retries beyond the budget get the longest pause, so that they do not add load to a
    /// struggling node.
    fn pause_retries(&mut self, now: Instant, id: LaneId, retries: u64) {
        let lane = self.lanes.get_mut(&id).expect("it has sent them");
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
        let (outcome, code) = (response.outcome, Code::received(response.code));
        let Some((id, pending)) = self.take_pending(request) else {
            let lanes = self.routes.refused(now, request, (outcome, code), self.config.order);
            return lanes.into_iter().for_each(|id| self.abandon(id, code));
        };
        match pending {
            PendingRequest::Open => self.on_open_response(now, id, outcome, code),
            PendingRequest::Skip => self.on_skip_response(now, id, outcome, code),
            // The outcome does not matter: after a failure the shard forgets the lane by itself,
            // only later.
            PendingRequest::Close => self.lane(id).state = LaneState::Closed,
            // A general response to a publish frame applies to all of its messages.
            PendingRequest::Publish(frame @ Frame { count, .. }) => {
                let (code, duplicate, first_offset) = (response.code, false, None);
                let run =
                    PublishedRun { count, outcome, code, duplicate, first_offset, original: None };
                self.apply_runs(now, id, frame, &[run]);
            }
        }
    }

    fn on_open_response(&mut self, now: Instant, id: LaneId, outcome: Outcome, code: Code) {
        let lane = self.lane(id);
        lane.state = if outcome == Outcome::Ok { LaneState::Open } else { LaneState::Unopened };
        match outcome {
            Outcome::Ok => {}
            Outcome::Unknown => lane.pause(now),
            Outcome::Failed => {
                lane.refusal = Some(code);
                match self.on_lane_refused(id, code) {
                    true => {}
                    false if code.is_transient() => self.lane(id).pause(now),
                    false => self.abandon(id, code),
                }
            }
        }
    }

    fn on_skip_response(&mut self, now: Instant, id: LaneId, outcome: Outcome, code: Code) {
        let is_skipped = outcome == Outcome::Ok;
        // The message is already in the log: the shard had stored a copy that was thought refused.
        let is_stored = outcome == Outcome::Failed && code == Code::Exists;
        self.finish_skip(id, is_skipped, is_stored);
        self.remove_finished(id);
        // Everything before the skip is answered, and the shard checks a skip against committed
        // entries. A gap therefore means that the shard lost messages that it had acknowledged, and
        // it accepts nothing of this lane any more.
        //
        // `NotAllowed` ends the session too: the keyring now belongs to another principal, which
        // may not use this producer.
        if matches!(code, Code::Gap | Code::NotAllowed) {
            self.fence(code);
        } else if !is_skipped && !is_stored && !self.on_lane_refused(id, code) {
            self.lane(id).pause(now);
        }
    }

    /// Applies the response to a skip to the messages in it. `is_stored`: the shard has stored one
    /// of them.
    fn finish_skip(&mut self, id: LaneId, is_skipped: bool, is_stored: bool) {
        let lane = self.lanes.get_mut(&id).expect("it has asked");
        lane.skipping = false;
        let count =
            lane.items.iter().filter(|item| matches!(item.stage, Stage::Skipping(_))).count();
        // For a range, the response does not say which message is stored.
        let is_only_one = is_stored && count == 1;
        lane.skip_one_by_one = is_stored && count > 1 || lane.skip_one_by_one && lane.to_skip > 1;
        for (sequence, item) in (lane.first..).zip(&mut lane.items) {
            let Stage::Skipping(why) = item.stage else { continue };
            if !is_skipped && !is_only_one {
                item.stage = Stage::NeedsSkip(why);
                continue;
            }
            item.stage = Stage::Done;
            lane.to_skip -= 1;
            if !std::mem::replace(&mut item.is_reported, true) {
                let (id, shard) = (lane.name.message(Sequence(sequence)), lane.shard);
                let stored = SendResult::Stored {
                    id,
                    shard,
                    offset: None,
                    duplicate: true,
                    deduplicated: false,
                };
                let result = if is_skipped { SendResult::Failed(why) } else { stored };
                report(&mut self.resolutions, item.ticket, result);
            }
        }
    }

    fn remove_finished(&mut self, id: LaneId) {
        let (count, bytes) = self.lane(id).remove_finished();
        self.open_messages -= count;
        self.open_bytes -= bytes;
    }

    fn fence(&mut self, code: Code) {
        self.fenced = Some(code);
        // No response will be handled any more, so the window is free for the next session.
        while let Some(request) = self.pending_requests.keys().next().copied() {
            self.take_pending(request);
        }
        for id in self.active.clone() {
            let lane = self.lanes.get_mut(&id).expect("it is active");
            lane.give_up(lane.items.len(), code, |ticket, it| {
                report(&mut self.resolutions, ticket, it)
            });
            self.remove_finished(id);
        }
    }

    /// Reports the messages of a lane whose deadline has passed.
    fn expire(&mut self, now: Instant, id: LaneId) {
        let lane = self.lanes.get_mut(&id).expect("listed by the caller");
        if lane.next_deadline > now {
            return;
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
                    let earlier = match lane.refusal {
                        Some(code) => {
                            item.shares(code, (&lane.rows, lane.rows_start)).then_some(code)
                        }
                        None => item.refusal,
                    };
                    let code = own.or(earlier).unwrap_or(Code::Deadline);
                    item.stage = Stage::NeedsSkip(code);
                    lane.pending -= 1;
                    lane.to_skip += 1;
                    item.original.take().map_or(SendResult::Failed(code), |original| {
                        let ((id, offset), shard) = (*original, lane.shard);
                        SendResult::Stored {
                            id,
                            shard,
                            offset,
                            duplicate: true,
                            deduplicated: true,
                        }
                    })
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
            report(&mut self.resolutions, item.ticket, result);
        }
    }

    /// Next time at which [`Producer::pump`] has work without any input.
    pub fn next_wake(&self, now: Instant) -> Option<Instant> {
        if self.fenced.is_some() {
            return None;
        }
        let refresh =
            self.routes.next_wake().filter(|at| *at > now && !self.connections.is_empty());
        self.active_lanes()
            .flat_map(|lane| {
                let deadline = Some(lane.next_deadline).filter(|at| at.0 != u64::MAX);
                let retry =
                    (!self.connections.is_empty() && lane.retry_at > now && !lane.items.is_empty())
                        .then_some(lane.retry_at);
                [deadline, retry]
            })
            .chain([refresh])
            .flatten()
            .min()
    }
}

/// Applies the outcome of the message of `lane` that has `sequence`, at its position in a run.
#[inline]
fn apply_outcome(
    lane: &mut Lane,
    sequence: u64,
    (run, position): (&PublishedRun, u64),
    effects: &mut RunEffects,
    resolutions: &mut Vec<Resolution>,
) {
    let PublishedRun { outcome, code, duplicate, .. } = *run;
    let index = sequence.checked_sub(lane.first).map(|index| index as usize);
    let Some(item) = index.and_then(|index| lane.items.get_mut(index)) else { return };
    let offset = run.first_offset.map(|first| Offset(first.0.wrapping_add(position)));
    if outcome == Outcome::Ok {
        if !std::mem::replace(&mut item.is_reported, true) {
            let own = || lane.name.message(Sequence(sequence));
            let (id, shard) = (run.original.map_or_else(own, |it| it.plus(position)), lane.shard);
            let deduplicated = run.original.is_some();
            report(
                resolutions,
                item.ticket,
                SendResult::Stored { id, shard, offset, duplicate, deduplicated },
            );
        }
        item.stage = Stage::Done;
        effects.stored += 1;
        effects.oldest.get_or_insert(item.submitted_at);
        lane.backoff = BACKOFF_FIRST;
        // The messages behind this one have lost their time to that refusal all the same.
        if let Some(code) = lane.refusal.take() {
            let waiting = lane.items.iter_mut().filter(|item| {
                item.stage == Stage::Pending
                    && item.refusal.is_none_or(|it| it == Code::Gap)
                    && item.shares(code, (&lane.rows, lane.rows_start))
            });
            waiting.for_each(|item| item.refusal = Some(code));
        }
        return;
    }
    let code = Code::received(code);
    if let Some(id) = run.original {
        // Its outcome waits until it is not sent any more: if the key became free meanwhile, it
        // would be stored after all.
        item.original = Some(Box::new((id.plus(position), offset)));
    } else if outcome == Outcome::Failed && duplicate {
        if !std::mem::replace(&mut item.is_reported, true) {
            report(resolutions, item.ticket, SendResult::Failed(code));
        }
        item.stage = Stage::Done;
        return;
    }
    let is_of_lane = matches!(
        code,
        Code::Fenced
            | Code::StaleSession
            | Code::Moved
            | Code::NoSuchAddress
            | Code::AddressUnknown
            | Code::NotOpen
    );
    effects.refusal = effects.refusal.or(is_of_lane.then_some(code));
    // A requester that reads no replies must not keep its responder from all others (promise P4).
    let is_dropped = code == Code::BacklogFull && lane.name.address.reply_parts().is_some();
    // Nor does a message wait at a limit, before all others, when its caller has stopped waiting.
    let is_dropped = is_dropped || item.is_reported && LIMITS.contains(&code);
    match outcome {
        Outcome::Failed if is_dropped || !code.is_transient() && !is_of_lane => {
            item.stage = Stage::NeedsSkip(code);
            lane.to_skip += 1;
            return;
        }
        Outcome::Failed if code == Code::Gap => item.refusal = Some(code),
        // The session cures that itself, so it is not why a message is late.
        Outcome::Failed if code == Code::NotOpen => {}
        Outcome::Failed => (item.refusal, lane.refusal) = (Some(code), Some(code)),
        _ => item.may_be_stored = true,
    }
    item.stage = Stage::Pending;
    lane.pending += 1;
    // Deadlines of messages in flight are not watched, so this one may have passed already.
    lane.next_deadline = lane.next_deadline.min(item.deadline);
    // Such a gap says nothing about the load of the node: the skip closes it.
    match code == Code::Gap && lane.to_skip > 0 {
        true => lane.search_from = 0,
        false => effects.retries += 1,
    }
}

/// Sealed bytes after which a new publish frame begins. Large enough to amortise the cost of a
/// frame, small enough for pipelining.
const BATCH_BYTES: usize = 256 << 10;
const _: () = assert!(BATCH_BYTES <= PUBLISH_BYTES_MAX);

#[cfg(test)]
#[path = "producer_tests.rs"]
mod tests;
