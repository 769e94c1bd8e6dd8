//! Producer sessions: encrypts the program's messages, passes them to their session, and reports
//! their outcome.
//!
//! A message waits here unencrypted while the order or the key of its address is unknown, or its
//! session is full. If its deadline passes meanwhile, it has failed, because nothing was sent. Once
//! in the session it keeps its lane, sequence and bytes. The producers' in-flight permits bound the
//! number of messages: each is held until the outcome is known.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::BytesMut;
use swarmmq_protocol::{
    envelope,
    error::Code,
    frame::{Published, Resolved, Response},
    id::{Address, NodeId, ProducerEpoch, ProducerId, ShardId},
    limits::{PLAINTEXT_FRAMING_BYTES_MAX, SHARDS_MAX, TAG_BYTES},
    mac,
    policy::Policy,
    time::{Instant, WallTime},
};
use swarmmq_seal::{Draft, KeyLimits, Keys, Sealer, UserHeader};
use swarmmq_session::{
    latency_reports::LatencyReports,
    producer::Sealed,
    producer::{self, ProducerConfig, Resolution, SendResult},
    producer_connections::{Connections, Via},
};
use tokio::sync::oneshot;

use super::{addresses::Addresses, tags::Tags};
use crate::{
    Error, Options, ProducerOptions, Receipt, SendError,
    clock::{Clock, SleepMeter, after},
    commands::{Identity, Outgoing, SendReply},
    connection::Connection,
    error::during,
    handover::Tickets,
    refusals::{check, content_bytes, unsealed},
};

/// Largest total size of one producer's encrypted messages without an outcome.
const WINDOW_BYTES: usize = 64 << 20;
/// Session capacity relative to the in-flight limit. A session also holds messages that it reported
/// as unknown and still repeats.
const WINDOW_FACTOR: usize = 2;
/// Upper limit for the bytes that encryption adds to headers, key and body.
const SEALING_BYTES_MAX: usize =
    envelope::ROW_HEADER_BYTES_MAX + PLAINTEXT_FRAMING_BYTES_MAX + TAG_BYTES;

const NO_KEY: &str =
    "the node has not sent a valid key for the address; `swarmmq access rotate` makes new ones";

/// Messages of one producer to one address that the program has handed over together.
struct Submission {
    producer: u64,
    address: Address,
    /// At least one, with rising deadlines.
    messages: VecDeque<Outgoing>,
    /// Deadline of those that have none of their own.
    until: Instant,
    replies: SendReply,
    /// An upper bound of their encrypted size, and the content of the longest.
    sealed_bytes: usize,
    longest: usize,
}

impl Submission {
    fn deadline_of(&self, outgoing: &Outgoing, clock: Clock) -> Instant {
        outgoing.until.map_or(self.until, |until| clock.of(until))
    }

    /// Fails the messages whose deadline has passed. Returns the next one, if any message is left.
    fn expire(&mut self, (now, clock): (Instant, Clock), outage: Option<&str>) -> Option<Instant> {
        loop {
            let until = self.deadline_of(self.messages.front()?, clock);
            if until > now {
                return Some(until);
            }
            self.messages.pop_front();
            self.replies.take_first().respond(Err(not_sent(outage)));
        }
    }

    fn fail(self, error: Error) {
        self.replies.respond(Err(error));
    }
}

struct State {
    tag: u64,
    session: producer::Producer,
    sealer: Sealer,
    options: ProducerOptions,
    /// Identity of a named producer. Its session is never renewed automatically, because another
    /// process may have taken over the name.
    named: Option<Identity>,
    /// Why a named producer can send nothing more.
    over: Option<Code>,
    /// Messages in the session, with their addresses.
    waiting: Tickets<Outgoing, Receipt, Address>,
    /// Messages that the session has no space for, in order, with what is known of their address.
    backlog: VecDeque<(Submission, Resolved)>,
    /// Number of submissions that wait for the order of their address.
    unplaced: usize,
    closing: bool,
    /// All outcomes are known. Until then the shards may be notified that the session ended.
    close_deadline: Option<Instant>,
    done: Vec<oneshot::Sender<()>>,
}

impl State {
    /// Whether every message has an outcome.
    fn is_quiet(&self) -> bool {
        self.waiting.is_empty() && self.backlog.is_empty() && self.unplaced == 0
    }

    fn has_capacity(&self, submission: &Submission) -> bool {
        let count = submission.messages.len();
        self.session.has_capacity(count, submission.sealed_bytes)
    }
}

/// Limits of a connection: unanswered messages and their encrypted bytes.
pub(super) type Window = (u32, u64);

pub(super) struct Producers {
    pub(super) clock: Clock,
    keys: Keys,
    key_limits: KeyLimits,
    /// Tells when the machine has slept, as a copy from a snapshot has.
    sleep: SleepMeter,
    /// How long a closing producer may take to end its session.
    close_timeout: Duration,
    /// The open connections, for new sessions.
    connections: Connections,
    /// How the cluster distributes messages that any shard can store.
    policy: Policy,
    has_gateway: bool,
    pub(super) latency_reports: LatencyReports,
    states: BTreeMap<u64, State>,
    /// Producers that were refused because all tags are in use.
    rejected: BTreeSet<u64>,
    addresses: Addresses,
    /// Messages that wait for the order or the key of their address, in order of arrival.
    parked: BTreeMap<Address, Vec<Submission>>,
    /// No waiting message reaches its deadline before this time.
    next_expiry: Instant,
    /// Whether a missing address is created.
    creates: bool,
    resolutions: Vec<Resolution>,
    /// Messages refused for good because their address is full. `backlogs` adds the reason and
    /// reports them.
    full: Vec<(Address, SendReply)>,
    /// What the gateway cannot serve, for errors.
    pub(super) outage: Option<String>,
}

impl Producers {
    /// `orders_tag` marks the requests for the order of an address.
    pub(super) fn new(clock: Clock, options: &Options, orders_tag: u64) -> Self {
        Self {
            clock,
            keys: Keys::none(&options.keyring),
            key_limits: options.key_limits,
            sleep: SleepMeter::start(),
            close_timeout: options.close_timeout,
            connections: Connections::default(),
            policy: Policy::default(),
            has_gateway: false,
            latency_reports: LatencyReports::default(),
            states: BTreeMap::new(),
            rejected: BTreeSet::new(),
            addresses: Addresses::new(orders_tag, options.sends_create),
            parked: BTreeMap::new(),
            next_expiry: Instant(u64::MAX),
            creates: options.sends_create,
            resolutions: Vec::new(),
            full: Vec::new(),
            outage: None,
        }
    }

    /// Shards that have messages without an outcome.
    pub(super) fn busy_shards(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.states.values().flat_map(|state| state.session.busy_shards())
    }

    /// Whether messages wait for the order of their address.
    pub(super) fn is_resolving(&self) -> bool {
        !self.parked.is_empty()
    }

    /// Takes the messages that were refused because their address is full.
    pub(super) fn take_full(&mut self) -> impl Iterator<Item = (Address, SendReply)> + use<> {
        std::mem::take(&mut self.full).into_iter()
    }

    /// Encrypts with these keys from now on. Messages that are already encrypted are repeated
    /// unchanged, in the same lanes. Sessions and sequences continue, so no message overtakes
    /// another and no session is fenced.
    pub(super) fn take_keys(&mut self, keys: &Keys) {
        self.keys = keys.clone();
        for state in self.states.values_mut() {
            state.sealer.take_keys(keys);
            state.session.set_admission_key(keys.keyring().admission_key());
        }
        for address in Vec::from_iter(self.parked.keys().cloned()) {
            match self.addresses.get(&address).filter(|_| !self.addresses.is_wanted(&address)) {
                Some(resolved) if self.has_key_for(&address) => {
                    self.place_parked(&address, resolved)
                }
                // The node says whether the rule is gone.
                Some(_) => self.addresses.request(&address, None),
                None => {}
            }
        }
    }

    /// Whether messages to `address` need not wait for keys. A reply has a key since its request
    /// was opened, or else its requester may not send any more.
    fn has_key_for(&self, address: &Address) -> bool {
        self.keys.can_seal(address) || address.is_reserved() && self.keys.version() > 0
    }

    pub(super) fn welcomed(&mut self, server_time: WallTime) {
        self.clock.welcomed(server_time);
    }

    /// Lets every session go on with a key that no copy of this process has. A copy that resumes
    /// from a snapshot of its machine loses its connections, or finds that it has slept.
    fn redraw_keys(&mut self) {
        for state in self.states.values_mut() {
            state.sealer.redraw(u32::from_be_bytes(crate::random()));
        }
    }

    pub(super) fn connected(&mut self, via: Via, window: Window) {
        if via == Via::Gateway {
            self.redraw_keys();
        }
        self.has_gateway |= via == Via::Gateway;
        self.connections.connected(via, window.0, window.1);
        self.states.values_mut().for_each(|state| state.session.connected(via, window.0, window.1));
    }

    /// Takes over the leader of each data shard. Entries of other shards are ignored.
    pub(super) fn update_leaders(&mut self, leaders: &[Option<NodeId>], policy: Policy) {
        let leaders = &leaders[..leaders.len().min(SHARDS_MAX as usize)];
        self.connections.update_leaders(leaders);
        self.policy = policy;
        for state in self.states.values_mut() {
            state.session.update_leaders(leaders);
            state.session.set_policy(policy);
        }
    }

    /// Leaders to which a direct connection would help.
    pub(super) fn take_wanted_leaders(&mut self, into: &mut BTreeSet<NodeId>) {
        self.states.values_mut().for_each(|state| state.session.take_wanted_leaders(into));
    }

    /// Stops sending new messages over this connection.
    pub(super) fn drain(&mut self, via: Via) {
        self.connections.drain(via);
        self.states.values_mut().for_each(|state| state.session.drain(via));
    }

    /// Whether everything sent over this connection was answered.
    pub(super) fn is_drained(&self, via: Via) -> bool {
        self.states.values().all(|state| state.session.is_drained(via))
    }

    pub(super) fn disconnected(&mut self, via: Via) {
        if via == Via::Gateway {
            self.has_gateway = false;
            self.addresses.disconnected();
        }
        self.redraw_keys();
        self.connections.disconnected(via);
        self.states.values_mut().for_each(|state| state.session.disconnected(via));
    }

    pub(super) fn open(
        &mut self,
        tags: &mut Tags,
        number: u64,
        options: ProducerOptions,
        named: Option<Identity>,
    ) {
        let Some(tag) = tags.producer(number) else {
            self.rejected.insert(number);
            return;
        };
        let (session, sealer) = self.session(tag, &options, named);
        let state = State {
            tag,
            session,
            sealer,
            options,
            named,
            over: None,
            waiting: Tickets::default(),
            backlog: VecDeque::new(),
            unplaced: 0,
            closing: false,
            close_deadline: None,
            done: Vec::new(),
        };
        self.states.insert(number, state);
    }

    /// A session with a new key, and with a new id unless the producer is named. Its sequences can
    /// therefore start at 1.
    fn session(
        &self,
        tag: u64,
        options: &ProducerOptions,
        named: Option<Identity>,
    ) -> (producer::Producer, Sealer) {
        let unnamed = || {
            let random = ProducerId(u128::from_be_bytes(crate::random()));
            (mac::owned_by(self.keys.keyring().principal(), random), ProducerEpoch(1))
        };
        let (producer, epoch) = named.unwrap_or_else(unnamed);
        let sealer = Sealer::drawn(&self.keys, producer, epoch, &crate::random());
        let mut session = producer::Producer::new(ProducerConfig {
            tag: tag as u16,
            producer,
            epoch,
            salt: sealer.salt(),
            created_at: self.clock.wall(),
            admission: self.keys.keyring().admission_key(),
            creates: self.creates,
            order: options.order,
            policy: options.policy,
            window_messages: options.in_flight.max(1).saturating_mul(WINDOW_FACTOR),
            window_bytes: WINDOW_BYTES,
            seed: u64::from_be_bytes(crate::random()),
            planted_bug: None,
        });
        if options.forwards {
            session.use_forwarding_lanes();
        }
        session.use_connections(self.connections.clone());
        session.set_policy(self.policy);
        (session, sealer.with_limits(self.key_limits))
    }

    /// Replaces a session that was fenced.
    fn renew(&mut self, tags: &mut Tags, number: u64) {
        let (old, options) = (self.states[&number].tag, self.states[&number].options.clone());
        // A new tag, so that late responses to the old session are ignored.
        let tag = tags.producer(number).unwrap_or(old);
        if tag != old {
            tags.release(old);
        }
        let (mut session, sealer) = self.session(tag, &options, None);
        let state = self.states.get_mut(&number).expect("looked up above");
        session.inherit_connections(&state.session);
        debug_assert!(
            state.waiting.is_empty(),
            "a session ends when all of its outcomes are known"
        );
        (state.tag, state.session, state.sealer) = (tag, session, sealer);
    }

    /// Takes a batch of messages from the program.
    pub(super) fn submit(&mut self, producer: u64, address: Address, mut replies: SendReply) {
        if self.sleep.take().is_some() {
            self.redraw_keys();
        }
        let Some(state) = self.states.get(&producer).filter(|state| !state.closing) else {
            return replies.refuse(if self.rejected.contains(&producer) {
                let message = "too many producers and consumers on one connection".into();
                Error::Failed { code: Code::Limit, message }
            } else {
                Error::Closed
            });
        };
        let (messages, mut sealed_bytes, mut longest) =
            (VecDeque::from(replies.take_items()), 0, 0);
        for Outgoing { message, .. } in &messages {
            let bytes = content_bytes(message);
            sealed_bytes +=
                bytes + message.key.as_ref().map_or(0, |key| key.len()) + SEALING_BYTES_MAX;
            longest = bytes.max(longest);
        }
        let until = self.clock.of(after(state.options.deadline));
        let known =
            state.session.resolved(&address).copied().or_else(|| self.addresses.get(&address));
        let submission =
            Submission { producer, address, messages, until, replies, sealed_bytes, longest };
        match known {
            // Later messages stay behind a parked one.
            _ if self.parked.contains_key(&submission.address) => self.park(submission),
            _ if !self.has_key_for(&submission.address) => self.park(submission),
            // The limit may have been raised since.
            Some(known) if submission.longest > known.message_bytes_max as usize => {
                self.addresses.forget(&submission.address, known.version);
                self.park(submission);
            }
            Some(known) => self.place(submission, known),
            None => {
                if submission.address.is_reserved() {
                    self.addresses.forget_replies();
                }
                self.park(submission);
            }
        }
    }

    /// Lets messages wait until the node has described their address.
    fn park(&mut self, submission: Submission) {
        let state = self.states.get_mut(&submission.producer).expect("the caller found it");
        state.unplaced += 1;
        self.addresses.request(&submission.address, state.options.order);
        self.watch_deadline(&submission);
        self.parked.entry(submission.address.clone()).or_default().push(submission);
    }

    fn watch_deadline(&mut self, submission: &Submission) {
        let first = submission.deadline_of(&submission.messages[0], self.clock);
        self.next_expiry = self.next_expiry.min(first);
    }

    /// Places messages whose address has a known order: into the session, or behind those that wait
    /// for it.
    fn place(&mut self, submission: Submission, resolved: Resolved) {
        let Some(state) = self.states.get_mut(&submission.producer) else {
            return submission.fail(Error::Closed);
        };
        if let Some(code) = state.over {
            return submission.fail(is_over(code));
        }
        if state.options.order.is_some_and(|wanted| wanted != resolved.order) {
            let message = format!("{} has order {}", submission.address, resolved.order.text());
            return submission.fail(Error::Failed { code: Code::OrderConflict, message });
        }
        if state.backlog.is_empty() && state.has_capacity(&submission) {
            return submit_to_session(state, submission, resolved, self.clock);
        }
        let producer = submission.producer;
        self.watch_deadline(&submission);
        self.states
            .get_mut(&producer)
            .expect("found above")
            .backlog
            .push_back((submission, resolved));
    }

    /// The node reported the order of an address. Ignored if no request of this module is pending.
    pub(super) fn resolved(&mut self, request: u64, resolved: Resolved) {
        let Some(address) = self.addresses.resolved(request, resolved) else { return };
        if self.has_key_for(&address) {
            self.place_parked(&address, resolved);
        }
    }

    fn place_parked(&mut self, address: &Address, resolved: Resolved) {
        self.unpark(address).into_iter().for_each(|submission| self.place(submission, resolved));
    }

    /// The node has told a session where an address is that a shard has refused.
    pub(super) fn moved(&mut self, number: u64, request: u64, resolved: Resolved) {
        let session = self.states.get_mut(&number).map(|state| &mut state.session);
        if let Some(address) =
            session.and_then(|it| it.on_resolved(self.clock.now(), request, resolved))
        {
            self.addresses.update(address, resolved);
        }
    }

    /// The node refused to report the order of an address.
    pub(super) fn unresolved(&mut self, request: u64, response: &Response) {
        let Some((address, error)) = self.addresses.refused(self.clock.now(), request, response)
        else {
            return;
        };
        self.unpark(&address).into_iter().for_each(|submission| submission.fail(error.clone()));
    }

    fn unpark(&mut self, address: &Address) -> Vec<Submission> {
        let submissions = self.parked.remove(address).unwrap_or_default();
        for submission in &submissions {
            if let Some(state) = self.states.get_mut(&submission.producer) {
                state.unplaced -= 1;
            }
        }
        submissions
    }

    pub(super) fn published(&mut self, number: u64, request: u64, published: &Published) {
        if let Some(state) = self.states.get_mut(&number) {
            state.session.on_published(self.clock.now(), request, published);
        }
    }

    pub(super) fn responded(&mut self, number: u64, request: u64, response: &Response) {
        if let Some(state) = self.states.get_mut(&number) {
            state.session.on_response(self.clock.now(), request, response);
        }
    }

    /// Closes a producer to new messages. It is removed when all outcomes are known and the shards
    /// were notified, or soon after.
    pub(super) fn close(&mut self, number: u64, done: Option<oneshot::Sender<()>>) {
        self.rejected.remove(&number);
        if let Some(state) = self.states.get_mut(&number) {
            state.closing = true;
            state.done.extend(done);
        }
    }

    pub(super) fn close_all(&mut self) {
        self.states.values_mut().for_each(|state| state.closing = true);
    }

    /// Whether no producer is left.
    pub(super) fn is_idle(&self) -> bool {
        self.states.is_empty()
    }

    /// Whether every message has an outcome.
    pub(super) fn is_quiet(&self) -> bool {
        self.states.values().all(State::is_quiet)
    }

    /// Writes pending output to the gateway and direct connections, and reports outcomes to the
    /// program. Deadlines expire without any connection too.
    pub(super) fn pump(
        &mut self,
        tags: &mut Tags,
        gateway: &mut BytesMut,
        direct: &mut BTreeMap<NodeId, Connection>,
    ) {
        let now = self.clock.now();
        let wall = self.clock.wall();
        self.report_outcomes(now, tags);
        self.expire(now);
        for state in self.states.values_mut() {
            while state.backlog.front().is_some_and(|(next, _)| state.has_capacity(next)) {
                let (submission, resolved) = state.backlog.pop_front().expect("looked at above");
                submit_to_session(state, submission, resolved, self.clock);
            }
            if state.closing && state.unplaced == 0 && state.backlog.is_empty() {
                state.session.close();
            }
            state.session.set_wall_clock(wall);
            state.session.pump(now, Via::Gateway, gateway);
            for (node, connection) in &mut *direct {
                state.session.pump(now, Via::Direct(*node), &mut connection.out);
            }
        }
        if self.has_gateway {
            self.addresses.pump(now, gateway);
            let sessions = self.states.values_mut().map(|state| &mut state.session);
            self.latency_reports.pump(now, sessions, gateway);
        }
        self.report_outcomes(now, tags);
    }

    /// Fails messages that waited too long for the order of their address, or for space in their
    /// session.
    fn expire(&mut self, now: Instant) {
        if now < self.next_expiry {
            return;
        }
        self.next_expiry = Instant(u64::MAX);
        let mut stays = |submission: &mut Submission, lacks_key: bool| {
            let outage = self.outage.as_deref().or(lacks_key.then_some(NO_KEY));
            let next = submission.expire((now, self.clock), outage);
            next.inspect(|next| self.next_expiry = self.next_expiry.min(*next)).is_some()
        };
        self.parked.retain(|address, submissions| {
            submissions.retain_mut(|submission| {
                let stays = stays(submission, !self.addresses.is_wanted(address));
                let state = self.states.get_mut(&submission.producer).filter(|_| !stays);
                state.into_iter().for_each(|state| state.unplaced -= 1);
                stays
            });
            if submissions.is_empty() {
                self.addresses.cancel(address);
            }
            !submissions.is_empty()
        });
        for state in self.states.values_mut() {
            state.backlog.retain_mut(|(submission, _)| stays(submission, false));
        }
    }

    /// Reports known outcomes to the program, renews ended sessions, and removes closed producers.
    fn report_outcomes(&mut self, now: Instant, tags: &mut Tags) {
        let (mut ended, mut over) = (Vec::new(), Vec::new());
        for (number, state) in &mut self.states {
            state.session.take_resolutions(&mut self.resolutions);
            for Resolution { ticket, count, result } in self.resolutions.drain(..) {
                state.waiting.redeem(
                    ticket..ticket + count,
                    |replies, ahead, address| match result {
                        SendResult::Failed(Code::BacklogFull) => {
                            self.full.push((address.clone(), replies))
                        }
                        _ => {
                            replies.respond(send_result(result.plus(ahead), self.outage.as_deref()))
                        }
                    },
                );
            }
            state.session.take_ended_lanes().for_each(|lane| state.sealer.forget(lane));
            if state.closing && state.is_quiet() {
                let until = *state.close_deadline.get_or_insert(now + self.close_timeout);
                if state.session.is_closed() || until <= now {
                    over.push(*number);
                }
            } else if state.session.fenced().is_some() {
                ended.push(*number);
            }
        }
        for number in ended {
            let state = self.states.get_mut(&number).expect("listed above");
            if state.named.is_none() {
                self.renew(tags, number);
            } else if state.over.is_none() {
                let code = state.session.fenced().expect("listed for that");
                state.over = Some(code);
                state.backlog.drain(..).for_each(|(submission, _)| submission.fail(is_over(code)));
            }
        }
        for number in over {
            let Some(state) = self.states.remove(&number) else { continue };
            tags.release(state.tag);
            for done in state.done {
                // The program may have stopped waiting.
                let _dropped = done.send(()).is_err();
            }
        }
    }

    /// When [`Producers::pump`] has something to do without any input.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        let now = self.clock.now();
        let late = Some(self.next_expiry).filter(|at| at.0 != u64::MAX);
        let orders = if self.has_gateway { self.addresses.next_wake() } else { None };
        let sessions = self
            .states
            .values()
            .flat_map(|state| [state.session.next_wake(now), state.close_deadline]);
        sessions.chain([late, orders]).flatten().min()
    }

    /// Ends all messages with what is certain about them, because the client ends.
    pub(super) fn end(&mut self) {
        let mut discarded = BytesMut::new();
        for state in self.states.values_mut() {
            // At the end of time every deadline has passed. The session knows which messages were
            // ever sent.
            state.session.all_disconnected();
            state.session.pump(Instant(u64::MAX), Via::Gateway, &mut discarded);
            state.session.take_resolutions(&mut self.resolutions);
            for Resolution { ticket, count, result } in self.resolutions.drain(..) {
                state.waiting.redeem(ticket..ticket + count, |replies, ahead, _| {
                    replies.respond(match result {
                        SendResult::Failed(Code::Deadline) => Err(Error::Closed),
                        SendResult::Unknown(code) => Err(Error::Unknown {
                            code,
                            message: "the client was closed before the answer".into(),
                        }),
                        known => send_result(known.plus(ahead), None),
                    })
                });
            }
            state.backlog.drain(..).for_each(|(submission, _)| submission.fail(Error::Closed));
        }
        let parked = std::mem::take(&mut self.parked).into_values().flatten();
        parked.for_each(|submission| submission.fail(Error::Closed));
    }
}

/// Assigns lanes and sequences to messages, and encrypts them for those.
fn submit_to_session(state: &mut State, submission: Submission, resolved: Resolved, clock: Clock) {
    let Submission { address, messages, until, replies, .. } = submission;
    let State { session, sealer, waiting, options, .. } = state;
    let (now, published_at, address) = (clock.now(), clock.wall(), &address);
    session.learn(now, address, resolved);
    let resolved = *session.resolved(address).expect("it was just learned");
    let mut messages = (waiting.issue(replies, address.clone())..).zip(&messages).peekable();
    while let Some((_, Outgoing { message, .. })) = messages.peek() {
        let is_wide = resolved.shards.len() > 1;
        let (key, dedup) = (message.key.as_deref(), message.dedup_key.as_deref());
        // Without a key it fails below.
        let hashes = is_wide.then(|| sealer.hashes(address, key, dedup).ok());
        let (key, dedup) = hashes.flatten().unwrap_or_default();
        let pinned = mac::pinned_shard(address, key.as_ref(), dedup.as_ref(), &resolved.shards);
        let shard = pinned.unwrap_or_else(|| session.choose_shard(now, address));
        // The only shard of an address takes all at once.
        let mut run = messages.by_ref().take(if is_wide { 1 } else { usize::MAX });
        session.submit(now, (address, shard), |lane, sequence, rows| {
            run.find_map(|(ticket, Outgoing { message, context, until: own })| {
                let user = |(name, value)| UserHeader { name, value };
                let draft = Draft {
                    address,
                    lane,
                    sequence,
                    key: message.key.as_deref(),
                    headers: &Vec::from_iter(message.headers.iter().cloned().map(user)),
                    origin: message.origin.as_deref(),
                    body: &message.body,
                    published_at,
                    trace: *context,
                    compress: options.compress,
                    dedup_key: message.dedup_key.as_deref(),
                    options: message.options(),
                };
                let sealed = check(message, address, &resolved)
                    .and_then(|()| sealer.seal(&draft, rows).map_err(|it| unsealed(it, address)));
                let fail = |error: Error| {
                    waiting.redeem(ticket..ticket + 1, |it, _, _| it.respond(Err(error.clone())));
                };
                let head = sealed.map_err(fail).ok()?;
                Some(Sealed { ticket, deadline: own.map_or(until, |it| clock.of(it)), head })
            })
        });
    }
}

/// * `outage`: what the gateway cannot serve.
fn send_result(result: SendResult, outage: Option<&str>) -> Result<Receipt, SendError> {
    let message = |code| match code {
        Code::Deadline if outage.is_none() => "no node has confirmed it in time".to_owned(),
        Code::NotAllowed => {
            "no rule allows it; replacing the message of another sender needs the rule admin"
                .to_owned()
        }
        Code::Deadline | Code::QuorumLost | Code::NotLeader if outage.is_some() => {
            during(outage, "no confirmation in time")
        }
        _ => String::new(),
    };
    match result {
        SendResult::Stored { id, shard, offset, duplicate, deduplicated } => {
            Ok(Receipt { id, shard, offset, duplicate, deduplicated })
        }
        SendResult::Failed(code) => Err(Error::Failed {
            code,
            message: limit_of(code).map_or_else(|| message(code), str::to_owned),
        }),
        SendResult::Unknown(code) => Err(Error::Unknown { code, message: message(code) }),
    }
}

/// The limit behind a refusal, with the setting that changes it. `None` for other codes.
fn limit_of(code: Code) -> Option<&'static str> {
    Some(match code {
        Code::MemoryFull => {
            "waiting messages and deduplication keys fill the memory of a node (limits.memory_mib), or this principal's share of it"
        }
        Code::BadDelivery => {
            "by the cluster's clock and the default delay of its address, the message would expire before it is due, or wait for more than 366 days"
        }
        Code::KeyEnded => {
            "it was sealed before a rotation of keys that is longer ago than keys.overlap; send it again"
        }
        Code::TooLate => {
            "too late to replace: a group has had the message with this deduplication key, or it has gone"
        }
        Code::TooLarge => "the message exceeds the setting message-bytes of its address",
        Code::StorageQuota => "the messages of this principal have reached its quota stored-bytes",
        _ => return None,
    })
}

/// The error for messages of a named producer that can send nothing more.
fn is_over(code: Code) -> Error {
    let message = match code {
        Code::Fenced | Code::StaleSession => "a newer epoch of this named producer took over",
        Code::Gap => {
            "the cluster has lost what it acknowledged to this named producer: take it over again"
        }
        _ => "this epoch of the named producer can send no more messages: take it over again",
    };
    Error::Failed { code, message: message.into() }
}

fn not_sent(outage: Option<&str>) -> Error {
    let message = match outage {
        Some(_) => during(outage, "nothing was sent"),
        None => {
            "the send window stayed full, or the address was not resolved in time; nothing was sent"
                .into()
        }
    };
    Error::Failed { code: Code::Deadline, message }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use swarmmq_admin::frame::Frame;
    use swarmmq_protocol::{
        error::Outcome,
        frame::{FrameReader, PublishedRun},
        time::WallTime,
    };
    use tokio::sync::Semaphore;

    use super::*;
    use crate::Message;
    use crate::handover::{self, Appender};

    const NUMBER: u64 = 7;

    type Pending = handover::Outcome<Outgoing, Receipt>;

    fn result(pending: &Pending) -> Result<Receipt, SendError> {
        let context = std::task::Context::from_waker(std::task::Waker::noop());
        let std::task::Poll::Ready(result) = pending.poll(&context) else { panic!("no outcome") };
        result
    }

    struct Fixture {
        producers: Producers,
        tags: Tags,
        permits: Arc<Semaphore>,
    }

    impl Fixture {
        /// One producer on an open connection.
        fn new() -> Self {
            let cluster = swarmmq_seal::ClusterKeys::sample(1);
            let mut with = Options::new(Vec::new(), cluster.root.clone());
            with.close_timeout = Duration::from_secs(60);
            let mut producers = Producers::new(Clock::start(), &with, super::super::tags::ORDERS);
            producers.take_keys(&cluster.keys());
            producers.welcomed(WallTime(1_800_000_000_000));
            producers.connected(Via::Gateway, (100, 1 << 30));
            let mut tags = Tags::default();
            producers.open(&mut tags, NUMBER, ProducerOptions::default(), None);
            Self { producers, tags, permits: Arc::new(Semaphore::new(0)) }
        }

        fn submit(&mut self, body: usize) -> Pending {
            self.submit_to(NUMBER, &[body]).remove(0)
        }

        /// One batch with bodies of these lengths.
        fn submit_to(&mut self, producer: u64, bodies: &[usize]) -> Vec<Pending> {
            let outgoing = |body| Outgoing {
                message: Message::new("a.b", vec![7; body]),
                context: None,
                until: None,
            };
            let (appender, replies, first) =
                Appender::begin(outgoing(bodies[0]), Some(self.permits.clone()));
            let others = bodies[1..]
                .iter()
                .map(|it| appender.append(outgoing(*it), Vec::push).ok().unwrap());
            let all = [first].into_iter().chain(others).collect();
            self.producers.submit(producer, Address::parse("a.b").unwrap(), replies);
            all
        }

        fn pump(&mut self) -> Vec<(u64, Frame)> {
            let mut out = BytesMut::new();
            self.producers.pump(&mut self.tags, &mut out, &mut BTreeMap::new());
            let mut reader = FrameReader::new();
            reader.set_authenticated();
            reader.buffer().extend_from_slice(&out);
            std::iter::from_fn(|| reader.next_frame().unwrap())
                .map(|(header, body)| (header.request, Frame::decode(header.kind, body).unwrap()))
                .collect()
        }

        /// Answers all requests with success until none are left. Returns how many messages each
        /// batch had.
        fn run(&mut self) -> Vec<u32> {
            let mut sent = Vec::new();
            loop {
                let frames = self.pump();
                if frames.is_empty() {
                    return sent;
                }
                for (request, frame) in frames {
                    match frame {
                        Frame::Resolve(_) => self.producers.resolved(request, in_shard(0)),
                        Frame::OpenLane(_) => {
                            self.producers.responded(NUMBER, request, &Response::ok());
                        }
                        Frame::Publish(publish) => {
                            sent.push(publish.batch.count());
                            let run = PublishedRun {
                                original: None,
                                count: publish.batch.count() as u16,
                                outcome: Outcome::Ok,
                                code: 0,
                                duplicate: false,
                                first_offset: None,
                            };
                            self.producers.published(
                                NUMBER,
                                request,
                                &Published { runs: vec![run] },
                            );
                        }
                        other => panic!("{other:?}"),
                    }
                }
            }
        }
    }

    /// An address of order `total`. A later shard is a later version.
    fn in_shard(shard: u32) -> Resolved {
        let shards = [ShardId(shard)].into_iter().collect();
        Resolved {
            order: crate::Order::Total,
            version: u64::from(shard) + 1,
            shards,
            message_bytes_max: 1 << 20,
        }
    }

    #[test]
    fn messages_follow_an_address_that_has_moved_in_their_order() {
        let mut fixture = Fixture::new();
        drop(fixture.submit(1));
        fixture.run();
        let refusal = |code: Code| Response {
            outcome: Outcome::Failed,
            code: code.number(),
            message: String::new(),
        };
        let mut outcomes = vec![fixture.submit(1)];
        let [(first, Frame::Publish(_))] = fixture.pump()[..] else { panic!() };
        outcomes.push(fixture.submit(1));
        let [(second, Frame::Publish(_))] = fixture.pump()[..] else { panic!() };
        fixture.producers.responded(NUMBER, first, &refusal(Code::Moved));
        outcomes.push(fixture.submit(1));
        assert_eq!(fixture.pump(), [], "the second frame could still reach the old shard");
        fixture.producers.responded(NUMBER, second, &refusal(Code::Gap));
        let [(request, Frame::Resolve(ref resolve))] = fixture.pump()[..] else { panic!() };
        assert_eq!(resolve.outdated, 1);
        outcomes.push(fixture.submit(1));
        fixture.producers.moved(NUMBER, request, in_shard(9));
        assert_eq!(fixture.run(), [4]);
        let receipts = outcomes.iter().map(|outcome| result(outcome).unwrap());
        let places = Vec::from_iter(receipts.map(|it| (it.shard.0, it.id.sequence.0)));
        assert_eq!(places, [(9, 2), (9, 3), (9, 4), (9, 5)]);
    }

    #[test]
    fn a_message_that_is_too_large_fails_alone_and_uses_no_sequence() {
        let mut fixture = Fixture::new();
        let outcomes = fixture.submit_to(NUMBER, &[1, 2, 2 << 20, 3]);
        assert_eq!(fixture.run(), [3]);
        let sequences = outcomes.iter().map(|it| result(it).ok().map(|it| it.id.sequence.0));
        assert_eq!(Vec::from_iter(sequences), [Some(1), Some(2), None, Some(3)]);
        assert_eq!(fixture.permits.available_permits(), 4);
    }

    #[test]
    fn large_messages_beyond_the_byte_limit_wait_unencrypted() {
        let mut fixture = Fixture::new();
        let outcomes: Vec<_> = (0..70).map(|_| fixture.submit(1 << 20)).collect();
        assert!(matches!(fixture.pump()[..], [(request, Frame::Resolve(_))] if {
            fixture.producers.resolved(request, in_shard(0));
            true
        }));
        let state = &fixture.producers.states[&NUMBER];
        let sealed = state.session.open_messages();
        assert!((60..64).contains(&sealed), "{sealed}");
        assert_eq!(sealed + state.backlog.len(), 70);
        assert_eq!(fixture.run(), [1; 70]);
        assert!(outcomes.iter().all(|outcome| result(outcome).is_ok()));
    }

    #[test]
    fn closing_waits_for_all_outcomes_and_then_at_most_the_close_timeout() {
        let mut fixture = Fixture::new();
        let outcome = fixture.submit(1);
        let (done, mut closed) = oneshot::channel();
        fixture.producers.close(NUMBER, Some(done));
        fixture.pump();
        assert!(!fixture.producers.is_idle(), "its message has no outcome yet");
        assert!(closed.try_recv().is_err());
        fixture.producers.end();
        assert_eq!(result(&outcome), Err(Error::Closed), "it never left");

        let mut fixture = Fixture::new();
        drop(fixture.submit(1));
        fixture.run();
        let (done, mut closed) = oneshot::channel();
        fixture.producers.close(NUMBER, Some(done));
        assert!(matches!(fixture.pump()[..], [(_, Frame::CloseLane(_))]));
        assert!(!fixture.producers.is_idle(), "the shard has not answered");
        fixture.producers.report_outcomes(Instant(u64::MAX), &mut fixture.tags);
        assert!(fixture.producers.is_idle());
        assert_eq!(closed.try_recv(), Ok(()));
    }

    #[test]
    fn a_producer_is_refused_when_all_tags_are_in_use() {
        let mut fixture = Fixture::new();
        while fixture.tags.producer(1).is_some() {}
        fixture.producers.close(NUMBER, None);
        fixture.producers.open(&mut fixture.tags, NUMBER + 1, ProducerOptions::default(), None);
        let error = result(&fixture.submit_to(NUMBER + 1, &[1])[0]).unwrap_err();
        assert!(matches!(error, Error::Failed { code: Code::Limit, .. }), "{error:?}");
    }
}
