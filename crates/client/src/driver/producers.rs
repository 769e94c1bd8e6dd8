//! Producer sessions: encrypts the program's messages, passes them to their session, and reports
//! their outcome.
//!
//! A message waits here unencrypted while the order of its address is unknown or its session is
//! full. If its deadline passes meanwhile, it has failed, because nothing was sent. Once in the
//! session it keeps its shard, sequence and bytes, unless an address has moved or was removed: then
//! it returns here and is encrypted anew. The producers' in-flight permits bound the number of
//! messages: each is held until the outcome is known.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::BytesMut;
use swarmmq_protocol::{
    envelope,
    error::Code,
    frame::{Published, Resolved, Response},
    id::{Address, NodeId, ProducerEpoch, ProducerId, Salt, ShardId},
    limits::{ADDRESS_BYTES_MAX, MAC_BYTES, PLAINTEXT_FRAMING_BYTES_MAX, SHARDS_MAX, TAG_BYTES},
    mac,
    policy::Policy,
    time::{Instant, WallTime},
};
use swarmmq_seal::{ClientKeyring, Draft, KeyLimits, SESSION_MESSAGES_MAX, Sealer, UserHeader};
use swarmmq_session::{
    latency_reports::LatencyReports,
    producer::{self, ProducerConfig, Resolution, SendResult},
    producer_connections::{Connections, Via},
};
use tokio::sync::oneshot;

use super::{addresses::Addresses, tags::Tags};
use crate::{
    Error, Message, Options, ProducerOptions, Receipt, SendError,
    clock::Clock,
    commands::{Identity, SendReply, Submission, respond},
    connection::Connection,
    error::during,
};

/// Largest total size of one producer's encrypted messages without an outcome.
const WINDOW_BYTES: usize = 64 << 20;
/// Session capacity relative to the in-flight limit. A session also holds messages that it reported
/// as unknown and still repeats.
const WINDOW_FACTOR: usize = 2;
/// Upper limit for the bytes that encryption adds to headers, key and body.
const SEALING_BYTES_MAX: usize = envelope::FIXED_BYTES
    + envelope::DEDUP_BYTES
    + envelope::OPTIONS_BYTES_MAX
    + ADDRESS_BYTES_MAX
    + PLAINTEXT_FRAMING_BYTES_MAX
    + TAG_BYTES
    + MAC_BYTES;

/// Number of addresses from which on a producer forgets those of replies.
const REPLY_ADDRESSES_MAX: usize = 4096;

const KEY_AND_DEDUP_KEY: &str = "a message to an address with several shards can have a key or a deduplication key, but not both\nnext: leave one out, or use an address with one shard";

struct State {
    tag: u64,
    session: producer::Producer,
    sealer: Sealer,
    /// Number of messages that this session may still encrypt.
    seals_left: u64,
    options: ProducerOptions,
    /// Identity of a named producer. Its session is never renewed automatically, because another
    /// process may have taken over the name.
    named: Option<Identity>,
    /// Why a named producer can send nothing more.
    over: Option<Code>,
    /// Messages in the session, by ticket.
    waiting: BTreeMap<u64, Submission>,
    /// Messages that the session has no space for, in order. Those that a shard has given back come
    /// first, and have no shards yet.
    backlog: VecDeque<(Submission, Option<Resolved>)>,
    /// The shards that this producer uses. They change only when it has no message under way to
    /// the old ones, which a later message could overtake.
    resolved: BTreeMap<Address, Resolved>,
    /// Number of messages that wait for the order of their address.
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

    fn has_capacity(&self, message: &Message) -> bool {
        self.seals_left > 0 && self.session.has_capacity(sealed_bytes_max(message))
    }

    /// Number of messages that shards have given back.
    fn returned(&self) -> usize {
        self.backlog.partition_point(|(_, resolved)| resolved.is_none())
    }

    /// The addresses whose messages were given back, once none of theirs is under way any more.
    fn moved_addresses(&self) -> Option<BTreeSet<Address>> {
        let returned = self.backlog.range(..self.returned());
        let moved: BTreeSet<Address> = returned.map(|(it, _)| it.address.clone()).collect();
        let is_over = !moved.is_empty()
            && !self.session.is_moving()
            && !self.waiting.values().any(|waiting| moved.contains(&waiting.address));
        is_over.then_some(moved)
    }
}

/// Limits of a connection: unanswered messages and their encrypted bytes.
pub(super) type Window = (u32, u64);

pub(super) struct Producers {
    clock: Clock,
    keyring: ClientKeyring,
    key_limits: KeyLimits,
    /// How long a closing producer may take to end its session.
    close_timeout: Duration,
    session_messages_max: u64,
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
    /// Messages that wait for the order of their address, in order of arrival.
    parked: BTreeMap<Address, Vec<Submission>>,
    /// No waiting message reaches its deadline before this time.
    next_expiry: Instant,
    next_ticket: u64,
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
            keyring: options.keyring.clone(),
            key_limits: options.key_limits,
            close_timeout: options.close_timeout,
            session_messages_max: SESSION_MESSAGES_MAX,
            connections: Connections::default(),
            policy: Policy::default(),
            has_gateway: false,
            latency_reports: LatencyReports::default(),
            states: BTreeMap::new(),
            rejected: BTreeSet::new(),
            addresses: Addresses::new(orders_tag, options.sends_create),
            parked: BTreeMap::new(),
            next_expiry: Instant(u64::MAX),
            next_ticket: 1,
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

    /// Encrypts with this keyring from now on. Messages that are already encrypted are repeated
    /// unchanged, in the same lanes. Sessions and sequences continue, so no message overtakes
    /// another and no session is fenced.
    pub(super) fn take_keyring(&mut self, keyring: &ClientKeyring) {
        self.keyring = keyring.clone();
        self.states.values_mut().for_each(|state| state.sealer.take_keyring(keyring));
    }

    pub(super) fn welcomed(&mut self, server_time: WallTime) {
        self.clock.welcomed(server_time);
    }

    pub(super) fn connected(&mut self, via: Via, window: Window) {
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
            seals_left: self.session_messages_max,
            options,
            named,
            over: None,
            waiting: BTreeMap::new(),
            backlog: VecDeque::new(),
            resolved: BTreeMap::new(),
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
            (mac::owned_by(self.keyring.principal(), random), ProducerEpoch(1))
        };
        let (producer, epoch) = named.unwrap_or_else(unnamed);
        let salt = Salt(crate::random());
        let mut session = producer::Producer::new(ProducerConfig {
            tag: tag as u16,
            producer,
            epoch,
            salt,
            created_at: self.clock.wall(),
            policy: options.policy,
            window_messages: options.in_flight.max(1).saturating_mul(WINDOW_FACTOR),
            window_bytes: WINDOW_BYTES,
            seed: u64::from_be_bytes(crate::random()),
            planted_bug: None,
        });
        session.use_connections(self.connections.clone());
        session.set_policy(self.policy);
        (session, Sealer::new(&self.keyring, producer, epoch, salt).with_limits(self.key_limits))
    }

    /// Replaces a session that was fenced, expired, or encrypted as many messages as its key may.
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
        state.seals_left = self.session_messages_max;
    }

    /// Accepts a message from the program.
    pub(super) fn submit(&mut self, submission: Submission) {
        let Some(state) = self.states.get_mut(&submission.producer).filter(|state| !state.closing)
        else {
            let error = if self.rejected.contains(&submission.producer) {
                let message = "too many producers and consumers on one connection".into();
                Error::Failed { code: Code::Limit, message }
            } else {
                Error::Closed
            };
            respond(submission.reply, Err(error));
            return;
        };
        let own = state.resolved.get(&submission.address);
        let known = own.copied().or_else(|| self.addresses.get(&submission.address));
        match own {
            // Later messages stay behind a parked one.
            _ if self.parked.contains_key(&submission.address) => self.park(submission),
            // The limit may have been raised since.
            _ if known.is_some_and(|it| {
                content_bytes(&submission.message) > it.message_bytes_max as usize
            }) =>
            {
                self.addresses.forget(&submission.address, known.map_or(0, |it| it.version));
                self.park(submission);
            }
            Some(&resolved) => self.place(submission, resolved),
            None => {
                // Replies have no order, and their addresses come and go with the requesters.
                if submission.address.is_reserved() && state.resolved.len() >= REPLY_ADDRESSES_MAX {
                    state.resolved.retain(|address, _| !address.is_reserved());
                    self.addresses.forget_replies();
                }
                self.resolve(submission);
            }
        }
    }

    /// Places a message whose producer has no shards for its address, or lets it wait for them.
    fn resolve(&mut self, submission: Submission) {
        let Some(state) = self.states.get_mut(&submission.producer) else {
            return respond(submission.reply, Err(Error::Closed));
        };
        let own = state.resolved.get(&submission.address).copied();
        match own.or_else(|| self.addresses.get(&submission.address)) {
            Some(resolved) => {
                state.resolved.insert(submission.address.clone(), resolved);
                self.place(submission, resolved);
            }
            None => self.park(submission),
        }
    }

    /// Lets a message wait until the node has described its address.
    fn park(&mut self, submission: Submission) {
        let state = self.states.get_mut(&submission.producer).expect("the caller found it");
        state.unplaced += 1;
        self.addresses.request(&submission.address, state.options.order);
        self.next_expiry = self.next_expiry.min(self.clock.of(submission.until));
        self.parked.entry(submission.address.clone()).or_default().push(submission);
    }

    /// Places a message whose address has a known order: into the session, or behind the messages
    /// that wait for it.
    fn place(&mut self, submission: Submission, resolved: Resolved) {
        let Some(state) = self.states.get_mut(&submission.producer) else {
            respond(submission.reply, Err(Error::Closed));
            return;
        };
        if let Some(code) = state.over {
            respond(submission.reply, Err(is_over(code)));
            return;
        }
        if state.options.order.is_some_and(|wanted| wanted != resolved.order) {
            let message = format!("{} has order {}", submission.address, resolved.order.text());
            respond(submission.reply, Err(Error::Failed { code: Code::OrderConflict, message }));
            return;
        }
        let (bytes, max) =
            (content_bytes(&submission.message), resolved.message_bytes_max as usize);
        if bytes > max {
            let message = format!(
                "the message has {bytes} bytes, and {} takes {max} (its setting message-bytes)",
                submission.address
            );
            return respond(submission.reply, Err(Error::Failed { code: Code::TooLarge, message }));
        }
        if resolved.shards.len() > 1 && submission.message.needs_one_shard() {
            let (code, message) = (Code::OrderConflict, KEY_AND_DEDUP_KEY.to_owned());
            return respond(submission.reply, Err(Error::Failed { code, message }));
        }
        let options = submission.message.delivery;
        if !options.is_default()
            && let Err(error) = options.check(resolved.order)
        {
            let (code, message) = (Code::BadDelivery, error.to_string());
            return respond(submission.reply, Err(Error::Failed { code, message }));
        }
        if !state.backlog.is_empty() || !state.has_capacity(&submission.message) {
            self.next_expiry = self.next_expiry.min(self.clock.of(submission.until));
            state.backlog.push_back((submission, Some(resolved)));
            return;
        }
        self.next_ticket += 1;
        submit_to_session(state, submission, &resolved, self.next_ticket, self.clock);
    }

    /// The node reported the order of an address. Ignored if no request of this module is pending.
    pub(super) fn resolved(&mut self, request: u64, resolved: Resolved) {
        let Some(address) = self.addresses.resolved(request, resolved) else { return };
        for own in self.states.values_mut().filter_map(|state| state.resolved.get_mut(&address)) {
            own.message_bytes_max = resolved.message_bytes_max;
        }
        self.unpark(&address).into_iter().for_each(|submission| self.resolve(submission));
    }

    /// Places the messages that shards have given back anew, and behind them those that waited.
    fn follow_moves(&mut self) {
        let mut again = Vec::new();
        for state in self.states.values_mut() {
            let Some(moved) = state.moved_addresses() else { continue };
            for (address, old) in moved.iter().filter_map(|it| state.resolved.remove_entry(it)) {
                self.addresses.forget(&address, old.version);
            }
            again.extend(state.backlog.drain(..).map(|(submission, _)| submission));
        }
        again.into_iter().for_each(|submission| self.resolve(submission));
    }

    /// The node refused to report the order of an address.
    pub(super) fn unresolved(&mut self, request: u64, response: &Response) {
        let Some((address, error)) = self.addresses.refused(self.clock.now(), request, response)
        else {
            return;
        };
        for submission in self.unpark(&address) {
            respond(submission.reply, Err(error.clone()));
        }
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
        self.follow_moves();
        for state in self.states.values_mut() {
            while let Some(&(ref next, Some(resolved))) = state.backlog.front()
                && state.has_capacity(&next.message)
            {
                let (submission, _) = state.backlog.pop_front().expect("looked at above");
                self.next_ticket += 1;
                submit_to_session(state, submission, &resolved, self.next_ticket, self.clock);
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
        let clock = self.clock;
        for (address, submissions) in &mut self.parked {
            for submission in std::mem::take(submissions) {
                let late = clock.of(submission.until);
                if late > now {
                    self.next_expiry = self.next_expiry.min(late);
                    submissions.push(submission);
                    continue;
                }
                if let Some(state) = self.states.get_mut(&submission.producer) {
                    state.unplaced -= 1;
                }
                respond(submission.reply, Err(not_sent(self.outage.as_deref())));
            }
            if submissions.is_empty() {
                self.addresses.cancel(address);
            }
        }
        self.parked.retain(|_, submissions| !submissions.is_empty());
        for state in self.states.values_mut() {
            for (submission, resolved) in std::mem::take(&mut state.backlog) {
                let late = clock.of(submission.until);
                if late > now {
                    self.next_expiry = self.next_expiry.min(late);
                    state.backlog.push_back((submission, resolved));
                } else {
                    respond(submission.reply, Err(not_sent(self.outage.as_deref())));
                }
            }
        }
    }

    /// Reports known outcomes to the program, renews ended sessions, and removes closed producers.
    fn report_outcomes(&mut self, now: Instant, tags: &mut Tags) {
        let (mut ended, mut over) = (Vec::new(), Vec::new());
        for (number, state) in &mut self.states {
            state.session.take_resolutions(&mut self.resolutions);
            for Resolution { ticket, result } in self.resolutions.drain(..) {
                let Some(waiting) = state.waiting.remove(&ticket) else { continue };
                match result {
                    SendResult::Failed(Code::Moved) => {
                        self.next_expiry = self.next_expiry.min(self.clock.of(waiting.until));
                        state.backlog.insert(state.returned(), (waiting, None));
                    }
                    SendResult::Failed(Code::BacklogFull) => {
                        self.full.push((waiting.address, waiting.reply));
                    }
                    _ => respond(waiting.reply, send_result(result, self.outage.as_deref())),
                }
            }
            if state.closing && state.is_quiet() {
                let until = *state.close_deadline.get_or_insert(now + self.close_timeout);
                if state.session.is_closed() || until <= now {
                    over.push(*number);
                }
            } else if state.session.fenced().is_some()
                || state.seals_left == 0 && state.session.open_messages() == 0
            {
                ended.push(*number);
            }
        }
        for number in ended {
            let state = self.states.get_mut(&number).expect("listed above");
            if state.named.is_none() {
                self.renew(tags, number);
            } else if state.over.is_none() {
                let code = state.session.fenced().unwrap_or(Code::Limit);
                state.over = Some(code);
                for (submission, _) in state.backlog.drain(..) {
                    respond(submission.reply, Err(is_over(code)));
                }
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
            for Resolution { ticket, result } in self.resolutions.drain(..) {
                let Some(waiting) = state.waiting.remove(&ticket) else { continue };
                let result = match result {
                    SendResult::Failed(Code::Deadline) => Err(Error::Closed),
                    SendResult::Unknown(code) => Err(Error::Unknown {
                        code,
                        message: "the client was closed before the answer".into(),
                    }),
                    known => send_result(known, None),
                };
                respond(waiting.reply, result);
            }
            for (submission, _) in std::mem::take(&mut state.backlog) {
                respond(submission.reply, Err(Error::Closed));
            }
        }
        for submission in std::mem::take(&mut self.parked).into_values().flatten() {
            respond(submission.reply, Err(Error::Closed));
        }
    }
}

/// Assigns a shard and a sequence to a message, and encrypts it for them.
fn submit_to_session(
    state: &mut State,
    submission: Submission,
    resolved: &Resolved,
    ticket: u64,
    clock: Clock,
) {
    let Submission { address, message, context, until, .. } = &submission;
    let key = message.key.as_deref();
    let dedup_key = message.dedup_key.as_deref();
    let hash = key.map(|key| state.sealer.key_hash(address, key));
    let dedup = dedup_key.map(|key| state.sealer.dedup_hash(address, key));
    let shards = &resolved.shards;
    let pinned = mac::pinned_shard(address, hash.as_ref(), dedup.as_ref(), shards);
    let shard = pinned.unwrap_or_else(|| state.session.choose_shard(clock.now(), shards));
    let headers: Vec<UserHeader> =
        message.headers.iter().cloned().map(|(name, value)| UserHeader { name, value }).collect();
    let (sealer, compress) = (&mut state.sealer, state.options.compress);
    let sealed = state.session.submit(ticket, shard, (clock.now(), clock.of(*until)), |sequence| {
        sealer.seal(&Draft {
            address,
            shard,
            sequence,
            key,
            headers: &headers,
            body: &message.body,
            published_at: clock.wall(),
            trace: *context,
            compress,
            dedup_key,
            options: message.delivery,
        })
    });
    match sealed {
        Ok(_) => {
            state.seals_left -= 1;
            state.waiting.insert(ticket, submission);
        }
        Err(error) => respond(submission.reply, Err(Error::Seal(error))),
    }
}

/// * `outage`: what the gateway cannot serve.
fn send_result(result: SendResult, outage: Option<&str>) -> Result<Receipt, SendError> {
    let message = |code| match code {
        Code::Deadline | Code::QuorumLost | Code::NotLeader if outage.is_some() => {
            during(outage, "no confirmation in time")
        }
        _ => String::new(),
    };
    match result {
        SendResult::Stored { id, offset, duplicate } => {
            Ok(Receipt { id, shard: id.shard, offset, duplicate })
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
        Code::DedupFull => {
            "the shard remembers as many deduplication keys as the setting dedup.max_keys allows, in all or for this principal"
        }
        Code::MemoryFull => {
            "waiting messages fill the memory of a node (limits.memory_mib), or this principal's share of it"
        }
        Code::BadDelivery => {
            "by the cluster's clock and the default delay of its address, the message would expire before it is due, or wait for more than 366 days"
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

/// Body and headers, which the limit of an address is for.
fn content_bytes(message: &Message) -> usize {
    let headers: usize = message.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    message.body.len() + headers
}

/// An upper bound of the encrypted size, so that the byte limit can be checked before encryption.
fn sealed_bytes_max(message: &Message) -> usize {
    content_bytes(message) + message.key.as_ref().map_or(0, bytes::Bytes::len) + SEALING_BYTES_MAX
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

    use super::{super::clock::after, *};

    const NUMBER: u64 = 7;

    struct Fixture {
        producers: Producers,
        tags: Tags,
        permits: Arc<Semaphore>,
    }

    impl Fixture {
        /// One producer on an open connection, with sessions of at most `session_messages_max`
        /// messages.
        fn new(options: ProducerOptions, session_messages_max: u64) -> Self {
            let mut next = 0;
            let keyring = ClientKeyring::generate(WallTime(1), &mut |out| {
                next += 1;
                out.fill(next);
            })
            .unwrap();
            let mut with = Options::new(Vec::new(), keyring);
            with.close_timeout = Duration::from_secs(60);
            let mut producers = Producers::new(Clock::start(), &with, super::super::tags::ORDERS);
            producers.session_messages_max = session_messages_max;
            producers.welcomed(WallTime(1_800_000_000_000));
            producers.connected(Via::Gateway, (100, 1 << 30));
            let mut tags = Tags::default();
            producers.open(&mut tags, NUMBER, options, None);
            Self { producers, tags, permits: Arc::new(Semaphore::new(100)) }
        }

        fn submit(&mut self, body: usize) -> oneshot::Receiver<Result<Receipt, SendError>> {
            let (reply, outcome) = oneshot::channel();
            self.producers.submit(Submission {
                context: None,
                producer: NUMBER,
                address: Address::parse("a.b").unwrap(),
                message: Message::new("a.b", vec![7; body]),
                until: after(Duration::from_secs(60)),
                reply,
                _permit: Arc::clone(&self.permits).try_acquire_owned().unwrap(),
            });
            outcome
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
        /// session was sent.
        fn run(&mut self) -> Vec<u16> {
            let mut sent = Vec::new();
            loop {
                let frames = self.pump();
                if frames.is_empty() {
                    return sent;
                }
                for (request, frame) in frames {
                    match frame {
                        Frame::Resolve(_) => self.producers.resolved(request, in_shard(0)),
                        Frame::OpenSession(_) => {
                            sent.push(0);
                            self.producers.responded(NUMBER, request, &Response::ok());
                        }
                        Frame::Publish(publish) => {
                            *sent.last_mut().unwrap() += publish.count;
                            let run = PublishedRun {
                                count: publish.count,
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
        let mut fixture = Fixture::new(ProducerOptions::default(), 1000);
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
        assert_eq!(fixture.pump(), [], "a skip would let the second frame into the old shard");
        fixture.producers.responded(NUMBER, second, &refusal(Code::Gap));
        let [(request, Frame::Skip(ref skip))] = fixture.pump()[..] else { panic!() };
        assert_eq!((skip.first.0, skip.last.0), (2, 3));
        fixture.producers.responded(NUMBER, request, &Response::ok());
        let [(request, Frame::Resolve(ref resolve))] = fixture.pump()[..] else { panic!() };
        assert_eq!(resolve.outdated, 1);
        outcomes.push(fixture.submit(1));
        fixture.producers.resolved(request, in_shard(9));
        assert_eq!(fixture.run(), [4]);
        let ids = outcomes.iter_mut().map(|outcome| outcome.try_recv().unwrap().unwrap().id);
        let places: Vec<_> = ids.map(|id| (id.shard.0, id.sequence.0)).collect();
        assert_eq!(places, [(9, 1), (9, 2), (9, 3), (9, 4)]);
    }

    #[test]
    fn a_session_is_replaced_after_encrypting_its_maximum_of_messages() {
        let mut fixture = Fixture::new(ProducerOptions::default(), 2);
        let outcomes: Vec<_> = (0..5).map(|_| fixture.submit(1)).collect();
        assert_eq!(fixture.run(), [2, 2, 1]);
        let ids: Vec<_> = outcomes
            .into_iter()
            .map(|mut outcome| outcome.try_recv().unwrap().unwrap().id)
            .collect();
        assert_eq!(ids.iter().map(|id| id.sequence.0).collect::<Vec<_>>(), [1, 2, 1, 2, 1]);
        assert_ne!(ids[1].producer, ids[2].producer, "never two sessions under one key");
        assert_eq!(fixture.permits.available_permits(), 100);
    }

    #[test]
    fn large_messages_beyond_the_byte_limit_wait_unencrypted() {
        let mut fixture = Fixture::new(ProducerOptions::default(), 1000);
        let outcomes: Vec<_> = (0..70).map(|_| fixture.submit(1 << 20)).collect();
        assert!(matches!(fixture.pump()[..], [(request, Frame::Resolve(_))] if {
            fixture.producers.resolved(request, in_shard(0));
            true
        }));
        let state = &fixture.producers.states[&NUMBER];
        assert!((60..64).contains(&state.waiting.len()), "{}", state.waiting.len());
        assert_eq!(state.waiting.len() + state.backlog.len(), 70);
        assert_eq!(fixture.run(), [70]);
        assert!(outcomes.into_iter().all(|mut outcome| outcome.try_recv().unwrap().is_ok()));
    }

    #[test]
    fn closing_waits_for_all_outcomes_and_then_at_most_the_close_timeout() {
        let mut fixture = Fixture::new(ProducerOptions::default(), 1000);
        let mut outcome = fixture.submit(1);
        let (done, mut closed) = oneshot::channel();
        fixture.producers.close(NUMBER, Some(done));
        fixture.pump();
        assert!(!fixture.producers.is_idle(), "its message has no outcome yet");
        assert!(closed.try_recv().is_err());
        fixture.producers.end();
        assert_eq!(outcome.try_recv().unwrap(), Err(Error::Closed), "it never left");

        let mut fixture = Fixture::new(ProducerOptions::default(), 1000);
        drop(fixture.submit(1));
        fixture.run();
        let (done, mut closed) = oneshot::channel();
        fixture.producers.close(NUMBER, Some(done));
        assert!(matches!(fixture.pump()[..], [(_, Frame::CloseSession(_))]));
        assert!(!fixture.producers.is_idle(), "the shard has not answered");
        fixture.producers.report_outcomes(Instant(u64::MAX), &mut fixture.tags);
        assert!(fixture.producers.is_idle());
        assert_eq!(closed.try_recv(), Ok(()));
    }

    #[test]
    fn a_producer_is_refused_when_all_tags_are_in_use() {
        let mut fixture = Fixture::new(ProducerOptions::default(), 1000);
        while fixture.tags.producer(1).is_some() {}
        fixture.producers.close(NUMBER, None);
        fixture.producers.open(&mut fixture.tags, NUMBER + 1, ProducerOptions::default(), None);
        let (reply, mut outcome) = oneshot::channel();
        fixture.producers.submit(Submission {
            context: None,
            producer: NUMBER + 1,
            address: Address::parse("a.b").unwrap(),
            message: Message::new("a.b", "x"),
            until: after(Duration::from_secs(60)),
            reply,
            _permit: Arc::clone(&fixture.permits).try_acquire_owned().unwrap(),
        });
        let error = outcome.try_recv().unwrap().unwrap_err();
        assert!(matches!(error, Error::Failed { code: Code::Limit, .. }), "{error:?}");
    }
}
