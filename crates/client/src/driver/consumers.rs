//! Consumer sessions: decrypts deliveries, hands them to the program, and sends its settlements.
//!
//! A message whose key is newer than the client's waits for the next keys, which takes
//! milliseconds. If its key is still missing, it is deferred, again and again. For a message that
//! its key does not open, the program gets an error.
//!
//! Messages wait in their session until the program is about to need them. There they can still be
//! withdrawn when their lease is lost. At most [`OUTBOX_MESSAGES`] lie decrypted in a consumer's
//! outbox.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::BytesMut;
use swarmmq_admin::group::Lifetime;
use swarmmq_protocol::{
    envelope::Row,
    error::Code,
    extension::Features,
    frame::{
        self, Deliver, LeaseLost, Response, SettleAction, Settled, Subscribed, SubscriptionEnded,
        Unsubscribe,
    },
    id::{Address, ConsumerId, GroupName, KeyId, ShardId},
    limits::SUBSCRIPTIONS_PER_CONNECTION_MAX,
    time::Instant,
};
use swarmmq_seal::{ClientKeyring, Keys, OpenError, Opened, Opener};
use swarmmq_session::consumer::{
    self, ConsumerConfig, Delivery, MergedConsumer, MergedHandout as Handout, SettleResolution,
    SettleResult,
};
use tokio::sync::{mpsc, oneshot};

use super::{
    followed_leases::{FollowedLeases, SLEEP_CHECK_PAUSE},
    tags::Tags,
};
use crate::{
    Error, Seen, SettleError, SubscribeOptions, Unopened,
    clock::{Clock, SleepMeter},
    commands::{
        Admission, Follower, Handed, OUTBOX_MESSAGES, SettleReply, Settlement, Subscription,
        respond,
    },
    error::during,
    handover::Tickets,
    outbox::OutboxTracker,
    returned_keys::OrderedKey,
};

/// Longest wait of a message for keys that are on their way. A node that lags must not hold up the
/// other messages.
const KEYS_TIME_MAX: Duration = Duration::from_secs(2);
/// Shortest and longest time for which a message with a missing key is deferred.
const MISSING_PAUSE_MIN: Duration = Duration::from_secs(1);
const MISSING_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Largest number of missing keys that are remembered. Further ones share the age of the newest.
const MISSING_KEYS_MAX: usize = 1024;
/// Ticket of a single settlement without a waiting caller. No call gets it.
const NO_CALLER: u64 = 0;

/// Subscriptions of a connection that wildcards leave to consumers which come later.
const SPARE_SUBSCRIPTIONS: usize = 64;

struct State {
    sessions: MergedConsumer,
    /// Shards that deliver to this consumer.
    shards: BTreeSet<ShardId>,
    id: ConsumerId,
    /// If the subscription to one of these ends, the consumer ends.
    named: Vec<Address>,
    /// The address below a wildcard that got a subscription last.
    latest: Option<Address>,
    group: GroupName,
    options: SubscribeOptions,
    /// Why the cluster has ended the consumer.
    refusal: Option<Error>,
    /// Messages of which the first could not be decrypted, and since when they wait for keys.
    stuck: Option<((u32, Delivery), Instant)>,
    outbox: mpsc::UnboundedSender<Vec<Handed>>,
    outboxed: OutboxTracker,
    /// See [`OrderedKey::returns_seen`].
    returns_seen: u64,
    /// The same, when the messages of `stuck` left their session.
    returns_before_stuck: u64,
    end: oneshot::Sender<Error>,
    joined: Option<(Instant, oneshot::Sender<Result<Clock, Error>>)>,
    /// Settlements without a result, with their deadlines. All have the same timeout, so the first
    /// one expires first.
    waiting: Tickets<Settlement, (), Instant>,
    followed: FollowedLeases,
    closing_until: Option<Instant>,
    done: Vec<oneshot::Sender<()>>,
}

pub(super) struct Consumers {
    /// What the gateway cannot serve, for errors.
    pub(super) outage: Option<String>,
    clock: Clock,
    keys: Opening,
    close_timeout: Duration,
    /// What the gateway has announced. `None`: there is no connection.
    gateway: Option<Features>,
    sleep: SleepMeter,
    /// The latest heartbeat of the program. `None`: it sends none.
    heartbeat: Option<Instant>,
    states: BTreeMap<u64, State>,
    /// Subscriptions that ended here but not yet at the node.
    unsubscribes: Vec<u64>,
    settlements: Vec<SettleResolution>,
}

impl Consumers {
    /// `close_timeout`: how long a closing consumer may take to release what it holds.
    pub(super) fn new(clock: Clock, keyring: &ClientKeyring, close_timeout: Duration) -> Self {
        Self {
            clock,
            keys: Opening {
                opener: Opener::new(&Keys::none(keyring)),
                missing: BTreeMap::new(),
                undecryptable: 0,
            },
            close_timeout,
            outage: None,
            gateway: None,
            sleep: SleepMeter::start(),
            heartbeat: None,
            states: BTreeMap::new(),
            unsubscribes: Vec::new(),
            settlements: Vec::new(),
        }
    }

    /// Decrypts with these keys from now on.
    pub(super) fn take_keys(&mut self, keys: &Keys) {
        self.keys.opener.take_keys(keys);
        self.keys.missing.retain(|id, _| !keys.has(*id));
    }

    /// Number of messages reported to the program that become dead letters because they cannot be
    /// decrypted.
    pub(super) fn undecryptable(&self) -> u64 {
        self.keys.undecryptable
    }

    /// Keys that messages need, and that have not arrived.
    pub(super) fn missing_keys(&self) -> impl Iterator<Item = KeyId> + '_ {
        self.keys.missing.keys().copied()
    }

    pub(super) fn connected(&mut self, features: Features) {
        self.gateway = Some(features);
        let now = self.clock.now();
        self.sessions().for_each(|session| session.connected(now, features));
    }

    fn sessions(&mut self) -> impl Iterator<Item = &mut consumer::Consumer> {
        self.states.values_mut().flat_map(|state| state.sessions.iter_mut())
    }

    fn session(&mut self, number: u64, subscription: u32) -> Option<&mut consumer::Consumer> {
        self.states.get_mut(&number)?.sessions.get_mut(subscription)
    }

    /// As [`consumer::Consumer::hang_up`].
    pub(super) fn hang_up(&mut self, out: &mut BytesMut) -> Option<Instant> {
        let now = self.clock.now();
        for state in self.states.values_mut() {
            state.outboxed.poll(now, &mut state.sessions);
        }
        consumer::Consumer::hang_up(now, self.sessions(), out)
    }

    /// The subscriptions that each consumer of wildcards may have, and how many the connection has
    /// left.
    fn places(&self) -> (usize, usize) {
        let (mut fixed, mut used, mut takers) = (0, 0, 0);
        for state in self.states.values() {
            let count = state.sessions.count();
            (used, takers) = (used + count, takers + usize::from(state.can_take_turns()));
            fixed += if state.can_take_turns() { 0 } else { count };
        }
        let shared = (SUBSCRIPTIONS_PER_CONNECTION_MAX - SPARE_SUBSCRIPTIONS).saturating_sub(fixed);
        ((shared / takers.max(1)).max(1), SUBSCRIPTIONS_PER_CONNECTION_MAX.saturating_sub(used))
    }

    pub(super) fn disconnected(&mut self) {
        self.gateway = None;
        self.unsubscribes.clear();
        self.sessions().for_each(consumer::Consumer::disconnected);
    }

    /// The cluster rejects this client, so it gives the messages to other consumers. Work on them
    /// must stop.
    pub(super) fn rejected(&mut self) {
        for state in self.states.values_mut() {
            state.stuck = None;
            state.sessions.iter_mut().for_each(consumer::Consumer::release_all);
        }
    }

    /// Ends all consumers with `error`.
    pub(super) fn refuse(&mut self, error: &Error) {
        for state in self.states.values_mut() {
            state.refusal = Some(error.clone());
            state.close(self.clock.now());
        }
    }

    pub(super) fn open(&mut self, tags: &mut Tags, subscription: Subscription) {
        let Subscription { number, named, matched, until, .. } = subscription;
        let SubscribeOptions { prefetch, credit_messages, .. } = subscription.options;
        let sessions = match &named[..] {
            [only] if !only.is_wildcard() => MergedConsumer::single(),
            _ => MergedConsumer::several(prefetch, credit_messages.max(1)),
        };
        let state = State {
            sessions,
            shards: BTreeSet::new(),
            id: subscription.id,
            named: named.clone(),
            latest: None,
            group: subscription.group,
            options: subscription.options,
            refusal: None,
            stuck: None,
            outbox: subscription.outbox,
            outboxed: OutboxTracker::new(subscription.taken_counter),
            returns_seen: 0,
            returns_before_stuck: 0,
            end: subscription.end,
            joined: Some((self.clock.of(until), subscription.joined)),
            waiting: Tickets::default(),
            followed: FollowedLeases::default(),
            closing_until: None,
            done: Vec::new(),
        };
        self.states.insert(number, state);
        self.add(tags, number, matched.into_iter().collect(), 0);
    }

    /// Subscribes a consumer to the addresses that it names, and to those of `matched` that it
    /// lacks. If it takes turns, it frees `spare` places beyond those.
    pub(super) fn add(
        &mut self,
        tags: &mut Tags,
        number: u64,
        matched: BTreeSet<Address>,
        spare: usize,
    ) -> Admission {
        let (now, places) = (self.clock.now(), self.places());
        let Some(state) = self.states.get_mut(&number).filter(|it| it.closing_until.is_none())
        else {
            return Admission { is_crowded: false, can_wait: false };
        };
        let (addresses, lacking) = state.next_addresses(matched, places, spare == 0);
        state.free_places(now, places.0, (addresses.len(), lacking + spare));
        for address in addresses {
            let Some(tag) = tags.consumer(number) else {
                let message = "too many producers and consumers on one connection".into();
                state.refusal = Some(Error::Failed { code: Code::Limit, message });
                state.close(now + self.close_timeout);
                break;
            };
            let mut session = state.new_session(tag, address);
            if let Some(features) = self.gateway {
                session.connected(now, features);
            }
            if let Some(time) = self.heartbeat {
                session.heartbeat(time);
            }
            state.sessions.insert(session);
        }
        // They all came with data format 4.
        let can_wait = self.gateway.is_some_and(|it| it.has(Features::WITHDRAWAL));
        Admission { is_crowded: lacking > 0, can_wait }
    }

    /// Takes a batch of settlements from the program.
    pub(super) fn settle(&mut self, consumer: u64, mut replies: SettleReply) {
        // A subscription that has ended has released all its messages.
        let Some(state) = self.states.get_mut(&consumer) else {
            return replies.refuse(Error::LeaseLost);
        };
        let (now, settlements) = (self.clock.now(), replies.take_items());
        let mut ticket = state.waiting.issue(replies, now + state.options.deadline);
        state.outboxed.poll(now, &mut state.sessions);
        for Settlement { handout: (subscription, handout), action, reason } in settlements {
            let tickets = ticket..ticket + u64::from(handout.count);
            ticket = tickets.end;
            state.returns_seen += u64::from(action.gives_back());
            match state.sessions.get_mut(subscription) {
                Some(session) => session.settle(handout, action, reason, tickets.start),
                None => state.waiting.redeem(tickets, |it, _, _| it.respond(Err(Error::LeaseLost))),
            }
        }
    }

    /// As [`FollowedLeases::add`].
    pub(super) fn follow_lease(&mut self, number: u64, handout: Handout, follower: Follower) {
        if let Some(state) = self.states.get_mut(&number) {
            state.followed.add(&mut state.sessions, handout, follower);
        }
    }

    /// As [`FollowedLeases::report_new`].
    pub(super) fn report_new_leases(&mut self) {
        for state in self.states.values_mut() {
            state.followed.report_new(&state.sessions, self.clock);
        }
    }

    /// Asks whether a job may start now.
    pub(super) fn request_start(&mut self, number: u64, job: Handout) {
        if let Some(session) = self.session(number, job.0) {
            session.request_start(job.1);
        }
    }

    pub(super) fn set_job_slots(&mut self, number: u64, slots: u32) {
        if let Some(state) = self.states.get_mut(&number) {
            state.sessions.set_job_slots(slots);
        }
    }

    /// Lets a worker hold runs, unless its program has chosen what to fetch ahead.
    pub(super) fn allow_runs(&mut self, number: u64) {
        let state = self.states.get_mut(&number).filter(|it| it.options.prefetch.is_none());
        state.into_iter().for_each(|state| state.sessions.allow_runs());
    }

    /// As [`consumer::Consumer::heartbeat`].
    pub(super) fn heartbeat(&mut self) {
        let now = self.clock.now();
        self.heartbeat = Some(now);
        self.sessions().for_each(|session| session.heartbeat(now));
    }

    /// A program waits for a message.
    pub(super) fn wait(&mut self, number: u64) {
        if let Some(state) = self.states.get_mut(&number) {
            state.outboxed.poll(self.clock.now(), &mut state.sessions);
            state.sessions.wait(self.clock.now());
        }
    }

    /// Closes a consumer: it releases what it holds and leaves, or is dropped after
    /// `close_timeout`.
    pub(super) fn close(&mut self, number: u64, done: Option<oneshot::Sender<()>>) {
        let until = self.clock.now() + self.close_timeout;
        if let Some(state) = self.states.get_mut(&number) {
            state.close(until);
            state.done.extend(done);
        }
    }

    pub(super) fn close_all(&mut self) {
        let until = self.clock.now() + self.close_timeout;
        for state in self.states.values_mut() {
            state.close(until);
        }
    }

    /// Whether no consumer is left.
    pub(super) fn is_idle(&self) -> bool {
        self.states.is_empty()
    }

    /// Whether no consumer holds a message.
    pub(super) fn is_quiet(&self) -> bool {
        self.states.values().flat_map(|state| state.sessions.iter()).all(|it| !it.holds_any())
    }

    /// Shards that deliver to the consumers.
    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.states.values().flat_map(|state| state.shards.iter().copied())
    }

    /// Whether all consumers have joined, and either hold no message or `may_hold` some and wait
    /// for no response.
    pub(super) fn can_move(&self, may_hold: bool) -> bool {
        let mut sessions = self.states.values().flat_map(|state| state.sessions.iter());
        self.unsubscribes.is_empty()
            && sessions
                .all(|it| it.is_active() && (!it.holds_any() || may_hold && !it.has_requests()))
    }

    /// Whether any consumer waits for a response.
    pub(super) fn has_requests(&self) -> bool {
        self.states.values().flat_map(|state| state.sessions.iter()).any(|it| it.has_requests())
    }

    /// Why a consumer gets no messages although the client is connected, for people.
    pub(super) fn obstacle(&self) -> Option<String> {
        let mut sessions = self.states.values().flat_map(|state| state.sessions.iter());
        sessions.find_map(|session| {
            let consumer::Refusal { code, message } = session.obstacle()?.clone();
            Some(format!(
                "cannot subscribe to {}: {}",
                session.address(),
                Error::Failed { code, message }
            ))
        })
    }

    pub(super) fn delivered(&mut self, number: u64, deliver: Deliver) {
        let now = self.clock.now();
        if let Some(session) = self.session(number, deliver.subscription) {
            session.on_deliver(now, deliver);
        }
    }

    pub(super) fn lease_lost(&mut self, number: u64, lost: &LeaseLost) {
        if let Some(session) = self.session(number, lost.subscription) {
            session.on_lease_lost(lost);
        }
    }

    pub(super) fn ended(&mut self, number: u64, ended: &SubscriptionEnded) {
        if let Some(session) = self.session(number, ended.subscription) {
            session.on_subscription_ended(ended);
        }
    }

    pub(super) fn subscribed(&mut self, number: u64, request: u64, subscribed: &Subscribed) {
        let Some(state) = self.states.get_mut(&number) else { return };
        let is_single = state.sessions.count() == 1;
        let Some(session) = state.sessions.get_mut(tag_of(request)) else { return };
        session.on_subscribed(request, subscribed);
        if is_single {
            state.shards.clear();
        }
        state.shards.extend(subscribed.shards.iter().map(|(shard, _)| *shard));
    }

    pub(super) fn settled(&mut self, number: u64, request: u64, settled: &Settled) {
        let now = self.clock.now();
        if let Some(session) = self.session(number, tag_of(request)) {
            session.on_settled(now, request, settled);
        }
    }

    pub(super) fn responded(&mut self, number: u64, request: u64, response: &Response) {
        let now = self.clock.now();
        if let Some(session) = self.session(number, tag_of(request)) {
            session.on_response(now, request, response);
        }
    }

    /// Writes pending output.
    pub(super) fn pump(&mut self, out: &mut BytesMut) {
        let now = self.clock.now();
        for subscription in self.unsubscribes.drain(..) {
            // The response is ignored: its request number has no owner.
            let leave = Unsubscribe { subscription: subscription as u32, gives_back: true };
            frame::encode(&leave, subscription << 48, out);
        }
        for state in self.states.values_mut() {
            state.outboxed.poll(now, &mut state.sessions);
            state.sessions.pump(now, out);
        }
    }

    /// Reports results to the program and hands out messages. Deadlines expire without a connection
    /// too.
    pub(super) fn notify(&mut self, tags: &mut Tags) {
        let now = self.clock.now();
        if let Some(time) = self.sleep.take() {
            self.sessions().for_each(|session| session.machine_slept(time));
        }
        let mut over = Vec::new();
        for (number, state) in &mut self.states {
            state.take_results(tags, &mut self.settlements);
            state.followed.report_changes(&state.sessions, self.clock);
            for SettleResolution { ticket, count, result } in self.settlements.drain(..) {
                state.waiting.redeem(ticket..ticket + count, |it, _, _| it.respond(end(result)));
            }
            while state.waiting.oldest().is_some_and(|until| *until <= now) {
                state.waiting.fail_oldest(unknown("no answer in time"));
            }
            if state.refusal.is_some() && state.closing_until.is_none() {
                state.close(now + self.close_timeout);
            }
            if let Some((until, joined)) = state.joined.take() {
                if state.closing_until.is_none() && state.sessions.iter().all(|it| it.is_active()) {
                    respond(joined, Ok(self.clock));
                } else if until <= now {
                    let message = during(self.outage.as_deref(), "no answer in time");
                    let message = format!("{message}; a new group may have been made");
                    respond(joined, Err(Error::Failed { code: Code::Deadline, message }));
                    state.close(now + self.close_timeout);
                } else {
                    state.joined = Some((until, joined));
                }
            }
            let is_closed = state.sessions.count() == 0;
            if is_closed || state.closing_until.is_some_and(|until| until <= now) {
                over.push(*number);
            } else {
                hand_out(now, state, &mut self.keys);
            }
        }
        for number in over {
            let Some(state) = self.states.remove(&number) else { continue };
            for tag in state.sessions.iter().map(|session| session.subscription().into()) {
                tags.release(tag);
                self.unsubscribes.extend(self.gateway.map(|_| tag));
            }
            state.finish();
        }
    }

    /// When [`Consumers::pump`] or [`Consumers::notify`] has something to do without any input.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        let wakes = self.states.values().flat_map(|state| {
            let settlement = state.waiting.oldest().copied();
            let joined = state.joined.as_ref().map(|(until, _)| *until);
            let session = state.sessions.next_wake().filter(|_| self.gateway.is_some());
            let stuck = state.stuck.as_ref().map(|(_, since)| *since + KEYS_TIME_MAX);
            let sleep = (!state.followed.is_empty()).then(|| self.clock.now() + SLEEP_CHECK_PAUSE);
            let outbox = state.outboxed.next_poll();
            [settlement, joined, session, state.closing_until, stuck, sleep, outbox]
        });
        let unsubscribe = self.unsubscribes.first().map(|_| Instant(0));
        wakes.chain([unsubscribe]).flatten().min()
    }

    /// Ends all consumers, because the client ends.
    pub(super) fn end(&mut self) {
        std::mem::take(&mut self.states).into_values().for_each(State::finish);
    }
}

fn tag_of(request: u64) -> u32 {
    (request >> 48) as u32
}

impl State {
    /// Whether it may leave an address below a wildcard for a while. A group that can expire needs
    /// its subscription.
    fn can_take_turns(&self) -> bool {
        self.options.lifetime == Lifetime::Permanent && self.named.iter().any(Address::is_wildcard)
    }

    /// The addresses to subscribe to now, and the number of those that it has no places for. They
    /// get them in turn, so no principal can end this consumer by creating addresses (promise P4).
    fn next_addresses(
        &mut self,
        mut matched: BTreeSet<Address>,
        (max, free): (usize, usize),
        is_whole_list: bool,
    ) -> (Vec<Address>, usize) {
        let mut named = BTreeSet::from_iter(self.named.iter().cloned());
        matched.retain(|address| !named.contains(address));
        let mut own = 0;
        for address in self.sessions.iter().map(consumer::Consumer::address) {
            own += 1;
            _ = (named.remove(address), matched.remove(address));
        }
        let places =
            if self.can_take_turns() { max.saturating_sub(own).min(free) } else { usize::MAX };
        let mut places = places.saturating_sub(named.len());
        // Some stay free for the addresses at which messages turn out to wait.
        if is_whole_list && matched.len() > places {
            places = places.saturating_sub(max / 8);
        }
        let lacking = matched.len().saturating_sub(places);
        let later =
            self.latest.as_ref().map(|latest| matched.split_off(latest)).unwrap_or_default();
        let chosen = Vec::from_iter(later.into_iter().chain(matched).take(places));
        self.latest = chosen.last().cloned().or(self.latest.take());
        (named.into_iter().chain(chosen).collect(), lacking)
    }

    /// Ends subscriptions that have had their turns, so that `wanted` of its `max` places become
    /// free beside the `new` ones. At most half of them change at a time.
    fn free_places(&mut self, now: Instant, max: usize, (new, wanted): (usize, usize)) {
        if wanted == 0 {
            return;
        }
        let staying = self.sessions.count() - self.sessions.closing_count() + new;
        let surplus = (staying + wanted.min(max.div_ceil(2))).saturating_sub(max);
        let idle = self.sessions.dispensable(now).filter(|it| !self.named.contains(it.address()));
        for number in Vec::from_iter(idle.take(surplus).map(consumer::Consumer::subscription)) {
            self.sessions.get_mut(number).into_iter().for_each(consumer::Consumer::close);
        }
    }

    fn new_session(&self, tag: u64, address: Address) -> consumer::Consumer {
        let is_later = self.joined.is_none();
        let must_exist = !self.options.create && self.named.contains(&address);
        let mut session = consumer::Consumer::new(ConsumerConfig {
            tag: tag as u16,
            subscription: tag as u32,
            consumer: self.id,
            address,
            group: self.group.clone(),
            start: self.options.start.filter(|_| !is_later),
            prefetch: self.options.prefetch,
            credit_messages: self.options.credit_messages.max(1),
            credit_bytes: self.options.credit_bytes.max(1),
            extend: true,
        });
        if self.options.isolate_suspects {
            session.isolate_suspects();
        }
        // A later address has inherited the group. If that was removed, it must not come back.
        if is_later || must_exist {
            session.expect_group();
        }
        session
    }

    fn close(&mut self, until: Instant) {
        self.sessions.iter_mut().for_each(consumer::Consumer::close);
        self.closing_until.get_or_insert(until);
    }

    /// Takes what the subscriptions have learned, and forgets those that have ended. A refusal ends
    /// the consumer, unless it only says that an address below a wildcard was removed, or has lost
    /// the group: its owner can do both.
    fn take_results(&mut self, tags: &mut Tags, settlements: &mut Vec<SettleResolution>) {
        self.sessions.visit_changed(|session| {
            session.take_resolutions(settlements);
            for (handout, is_granted) in session.take_starts() {
                self.followed.report_start((session.subscription(), handout), is_granted);
            }
            let is_named = || self.named.contains(session.address());
            let is_removal = |code| matches!(code, Code::AddressRemoved | Code::GroupRemoved);
            let refusal = session.refusal().filter(|it| !is_removal(it.code) || is_named());
            if let Some(consumer::Refusal { code, mut message }) = refusal.cloned() {
                // Without a message, the program explains the code.
                if !is_named() && !message.is_empty() {
                    let address = session.address();
                    message = format!(
                        "at {address} (groups that the wildcard has made elsewhere stay): {message}"
                    );
                }
                self.refusal.get_or_insert(Error::Failed { code, message });
            }
            if session.is_closed() {
                tags.release(session.subscription().into());
            }
        });
    }

    /// Ends the program's pending calls with what is certain about them.
    fn finish(mut self) {
        let refusal = self.refusal;
        if let Some((_, joined)) = self.joined {
            respond(joined, Err(refusal.unwrap_or(Error::Closed)));
        } else if let Some(refusal) = refusal {
            // The program may have dropped its handle.
            let _dropped = self.end.send(refusal).is_err();
        }
        while !self.waiting.is_empty() {
            self.waiting.fail_oldest(unknown("the consumer ended before the answer"));
        }
        for done in self.done {
            let _dropped = done.send(()).is_err();
        }
    }
}

/// The keys that decrypt messages, and the missing ones. Shared by all consumers.
struct Opening {
    opener: Opener,
    /// Keys that have not come in time, and since when each has been missing.
    missing: BTreeMap<KeyId, Instant>,
    undecryptable: u64,
}

/// What to do with a message that cannot be decrypted.
enum OpenResult {
    /// Its key is on the way.
    Wait,
    /// The key is missing. Defer the message for this time.
    Defer(Duration),
    Unopened(OpenError),
}

impl Opening {
    /// * `since`: when the message had its first turn.
    fn check(&mut self, (since, now): (Instant, Instant), error: OpenError) -> OpenResult {
        let OpenError::UnknownKey(id) = error else { return OpenResult::Unopened(error) };
        let is_near = self.opener.keys().precede(id) && !self.missing.contains_key(&id);
        if is_near && now < since + KEYS_TIME_MAX {
            return OpenResult::Wait;
        }
        // Wait as long again as the key has been missing. This causes few redeliveries, and a
        // prompt one once the key has arrived.
        let waited = now.since(self.missing_since(id, now));
        OpenResult::Defer(waited.clamp(MISSING_PAUSE_MIN, MISSING_PAUSE_MAX))
    }

    fn missing_since(&mut self, id: KeyId, now: Instant) -> Instant {
        if let Some(since) = self.missing.get(&id) {
            return *since;
        }
        if self.missing.len() >= MISSING_KEYS_MAX
            && let Some(newest) = self.missing.values().max()
        {
            return *newest;
        }
        self.missing.insert(id, now);
        now
    }
}

/// Decrypts deliveries and hands them to the program, as far as the outbox has free space.
fn hand_out(now: Instant, state: &mut State, keys: &mut Opening) {
    let State {
        outbox,
        outboxed,
        sessions,
        options,
        stuck,
        returns_seen,
        returns_before_stuck,
        ..
    } = state;
    let (mut handed, mut opened) = (Vec::new(), Vec::new());
    outboxed.poll(now, sessions);
    // A full outbox is filled again when the program has taken messages. A closed one belongs to a
    // dropped consumer, whose close command is on its way.
    while let free @ 1.. = OUTBOX_MESSAGES.saturating_sub(outboxed.untaken())
        && !outbox.is_closed()
    {
        if stuck.is_none() {
            *returns_before_stuck = *returns_seen;
        }
        let next = || Some((sessions.next_delivery(now, outboxed.untaken(), free)?, now));
        let Some(((subscription, mut delivery), since)) = stuck.take().or_else(next) else { break };
        let Some(session) = sessions.get_mut(subscription) else { continue };
        let result = keys.opener.open_all(session.address(), &delivery.sealed, &mut opened);
        let failure = result.err().filter(|_| opened.is_empty());
        let failure = failure.map(|error| keys.check((since, now), error));
        if matches!(failure, Some(OpenResult::Wait)) {
            *stuck = Some(((subscription, delivery), since));
            break;
        }
        // A message that cannot be opened is dealt with alone.
        let rest = delivery.split_off(opened.len().max(1) as u32);
        *stuck = rest.map(|rest| ((subscription, rest), since));
        let handout = (subscription, delivery.handout());
        let returns_seen = delivery.orders_keys.then_some(*returns_before_stuck);
        match failure {
            // Deferring is not a failed attempt, so it never makes a dead letter.
            Some(OpenResult::Defer(delay)) => {
                session.settle(handout.1, SettleAction::Defer { delay }, String::new(), NO_CALLER);
                continue;
            }
            Some(OpenResult::Unopened(error)) => {
                keys.undecryptable += u64::from(options.unopened == Unopened::DeadLetter);
                handed.push(Handed::Unopened {
                    id: delivery.sealed.id(),
                    delivery: handout,
                    key: delivery
                        .sealed
                        .rows()
                        .next()
                        .and_then(|row| ordered_key(row, returns_seen)),
                    error,
                });
            }
            _ => {
                let of = (subscription, session.address());
                handed.extend(seen(of, &delivery, returns_seen, opened.drain(..)))
            }
        }
        outboxed.hand(now, handout);
    }
    if !handed.is_empty() {
        // The program may have dropped its handle.
        let _dropped = outbox.send(handed).is_err();
    }
}

/// * `returns_seen`: `None` if its group keeps no order of keys.
fn ordered_key(row: Row<'_>, returns_seen: Option<u64>) -> Option<OrderedKey> {
    Some(OrderedKey { returns_seen: returns_seen?, hash: row.key_hash()? })
}

/// The messages of `delivery`, given their contents.
fn seen(
    (subscription, address): (u32, &Address),
    delivery: &Delivery,
    returns_seen: Option<u64>,
    opened: impl Iterator<Item = Opened>,
) -> impl Iterator<Item = Handed> {
    let (mut rows, &Delivery { failures, start_within, .. }) = (delivery.sealed.rows(), delivery);
    opened.zip(0..).map(move |(opened, at)| {
        let (handout, row) = (delivery.handout().part(at, 1), rows.next().expect("it was opened"));
        let sealed = (delivery.sealed.id().plus(at.into()), row);
        let message = Seen::of((address, handout.id), sealed, opened, delivery.reason.clone());
        let key = ordered_key(row, returns_seen);
        Handed::Message { message, failures, start_within, handout: (subscription, handout), key }
    })
}

fn end(result: SettleResult) -> Result<(), SettleError> {
    match result {
        SettleResult::Done => Ok(()),
        SettleResult::LeaseLost => Err(Error::LeaseLost),
        SettleResult::Unknown => Err(Error::Unknown {
            code: Code::LeaseLost,
            message: "the response was lost with a connection or a leader, and the lease is gone; unless this settlement has ended it, the message comes again".into(),
        }),
    }
}

fn unknown(why: &str) -> Error {
    Error::Unknown { code: Code::Deadline, message: why.to_owned() }
}
