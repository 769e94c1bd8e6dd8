//! Subscriptions of the consumers connected to this node. The leaders of their shards deliver
//! messages, this node divides the credit among them, and it forwards settlements to them.
//!
//! Leases outlast their leader. This node joins the next one with a list of what each consumer
//! holds, and the consumers notice only leases that have ended meanwhile.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque, btree_map::Entry},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use swarmmq_admin::format::FOURTH;
use swarmmq_catalog::expiry::Expiring;
use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::{
        Begun, Credit, Deliver, DeliverItem, Held, LeaseLost, Settle, SettleAction, SettleItem,
        Settled, SettledRuns, Subscribe, Subscribed, SubscriptionEnded,
    },
    id::{Address, Attempt, ConsumerId, GroupName, NodeId, Offset, ShardId, Term},
    limits::{
        BATCH_MESSAGES_MAX, CREDIT_BYTES_MAX, CREDIT_MESSAGES_MAX, SUBSCRIPTIONS_PER_CONNECTION_MAX,
    },
    range_map::{Key, RangeMap, count_of, keys_of, push_range},
    time::{Instant, WallTime},
};
use swarmmq_queues::{bug::Bug, event::Event, lease::Holder};
use swarmmq_replica::shard::{
    Response,
    delivery::{Departure, SubscriberId},
    set::ShardIndex,
};

use super::{Clients, connection::Request, consumer_info::DeliveryRate};
use crate::{
    budget::Reservation,
    context::{Context, timers::Timer},
    messages::{
        action::{Action, Client, OperationRequest},
        io::ConnectionId,
        purpose::{Purpose, SettleOutcomes},
        request::ShardRequest,
    },
    wording::why_gone,
};

/// Size of a deliver frame in bytes after which a new one begins.
const DELIVER_FRAME_BYTES: usize = 1 << 20;

/// Memory for a held message that is not in a range with others, in bytes.
const HELD_BYTES: u64 = 96;

/// Time that a message waits here for a consumer without credit. Then it goes back, because other
/// consumers may have credit.
const PARKED_TIME_MAX: Duration = Duration::from_millis(500);
/// Longest pause before a refused join is repeated.
const REJOIN_PAUSE: Duration = Duration::from_millis(20);
/// Pause between checks for such messages while no leader takes them back.
const PARKED_CHECK_PAUSE: Duration = Duration::from_millis(100);

/// Error text for a consumer whose subscription would never get messages.
const STALE: &str = "this consumer has subscribed under a higher request number: count on over all its connections, or \
                     use a new consumer id";

/// Source of one shard's messages for a subscription.
#[derive(Debug, Default)]
struct Feed {
    /// Node that delivers, and its term. `None`: no node delivers now.
    from: Option<(NodeId, Term)>,
    /// A leader has accepted a join, so the consumer can have leases in this shard.
    has_joined: bool,
    /// A join request is under way.
    joining: bool,
    /// Time at which the subscription began although this shard could not answer. The group may not
    /// exist there, and the subscription works without the shard.
    late_since: Option<WallTime>,
    /// The shard has committed an entry since the client subscribed. So its leader knows every
    /// lease that the client can hold.
    is_leader_confirmed: bool,
}

/// Credit of one leader, as last granted to it.
#[derive(Clone, Copy, Debug, Default)]
struct Allowance {
    messages: i64,
    bytes: i64,
}

/// A message that waits here for credit.
#[derive(Debug)]
struct Parked {
    index: ShardIndex,
    /// Of a single message.
    item: DeliverItem,
    since: Instant,
}

/// A message that was sent to a client and is not settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Holding {
    attempt: Attempt,
    /// Increases with every batch, in the order in which they are sent to the client.
    order: u64,
    stage: Handling,
}

/// Progress of an application with a message, as its client reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handling {
    /// The application has not taken the message yet.
    Waiting,
    Begun,
    Settling,
}

/// How a subscription ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leaving {
    /// The connection was closed. The consumer may return, or its process has ended.
    /// `begun`: messages that it had begun, in all its subscriptions.
    Closed { begun: usize, closure: Closure },
    /// The client unsubscribed. `gives_back`: everything that it holds returns at once.
    Left { gives_back: bool },
    /// The group was removed, and its leases end with it. If they returned first, a shard that does
    /// not know of the removal yet would hand out begun messages as new ones.
    Removed,
}

/// What it says about a consumer that its subscription has ended without its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Closure {
    /// Its messages return within seconds. Otherwise it may still work on them, and keeps its
    /// leases to their end.
    pub(crate) counts_as_death: bool,
    /// A message may have killed it. Not so if this node has ended the subscription (promise P2).
    pub(crate) may_be_crash: bool,
}

impl Closure {
    /// The consumer is told that it could not join. It still has the leases that it came with.
    const REFUSED: Self = Self { counts_as_death: false, may_be_crash: false };
}

/// One subscription of one connection.
#[derive(Debug)]
pub(crate) struct Subscriber {
    pub(crate) connection: ConnectionId,
    /// Number of the subscription within its connection.
    number: u32,
    consumer: ConsumerId,
    address: Address,
    group: GroupName,
    /// Catalog revision of the group.
    revision: u64,
    pub(crate) pace: DeliveryRate,
    feeds: BTreeMap<ShardIndex, Feed>,
    /// Messages sent to the client and not settled, and messages that wait here for credit.
    held: RangeMap<(ShardIndex, u64), Holding>,
    /// Batches sent so far, including those reclaimed at the start.
    sent: u64,
    reports_begun: bool,
    /// Messages that arrived before the client had credit for them. If there are more leaders than
    /// credit, each may still send one.
    parked: VecDeque<Parked>,
    /// Credit of the client.
    capacity: Allowance,
    shares: BTreeMap<NodeId, Allowance>,
    /// Leaders whose messages went back unprocessed. They have the next turns, or else the nearest
    /// leader would win every race for scarce credit (promise P3).
    owed: VecDeque<NodeId>,
    /// The leader whose turn it is. No other one gets credit until it has delivered, has said that
    /// it has no message, or leads no more.
    awaited: Option<NodeId>,
    /// Number of the subscribe request. It increases for each consumer, over all its connections.
    order: u64,
    /// Until all feeds have joined for the first time.
    opening: Option<Opening>,
    /// It includes `held`. The bounds of groups do not cover that: a subscription whose consumer
    /// has subscribed again is not told that its leases end.
    reserved: Reservation,
}

/// A subscribe request that waits for shards.
#[derive(Debug)]
struct Opening {
    request: u64,
    /// Messages that the consumer has reported, and has no lease for.
    lost: Vec<(ShardId, Offset)>,
    _reserved: Arc<Reservation>,
}

/// Consecutive offsets in one shard.
type Places = Range<(ShardIndex, u64)>;

/// One settle frame that waits for responses of its shards.
#[derive(Debug)]
pub(crate) struct PendingFrame {
    request: Request,
    subscriber: SubscriberId,
    /// The leases that it names, and whether it ends them.
    items: Vec<(Places, Attempt, bool)>,
    outcomes: SettleOutcomes,
    outstanding: usize,
}

impl Subscriber {
    /// Whether every shard that can answer delivers, and at least one does.
    fn is_complete(&self) -> bool {
        let is_settled = |feed: &Feed| feed.from.is_some() || feed.late_since.is_some();
        self.feeds.values().all(is_settled) && self.feeds.values().any(|feed| feed.from.is_some())
    }

    /// Address and group of the subscription, and the catalog revision of the group.
    pub(crate) fn of(&self) -> (&Address, &GroupName, u64) {
        (&self.address, &self.group, self.revision)
    }

    /// Number of messages that were delivered and are not settled, including those that wait here
    /// for credit.
    pub(crate) fn held_count(&self) -> u64 {
        self.held.len() as u64
    }

    /// Number of the subscription within its connection.
    pub(crate) fn number(&self) -> u32 {
        self.number
    }

    /// The subscribe request, while it waits for all shards to join.
    pub(crate) fn opening_request(&self) -> Option<u64> {
        self.opening.as_ref().map(|opening| opening.request)
    }

    /// Messages to reclaim at a leader of the shard at `index`.
    pub(crate) fn held_in(&self, index: ShardIndex) -> Vec<(Offset, Attempt)> {
        self.listed(index, |_| true)
    }

    /// Messages of the shard at `index` that the application has begun.
    fn begun_in(&self, index: ShardIndex) -> Vec<(Offset, Attempt)> {
        self.listed(index, |held| held.stage == Handling::Begun)
    }

    fn listed(&self, index: ShardIndex, is_it: fn(&Holding) -> bool) -> Vec<(Offset, Attempt)> {
        let some = self.held.within((index, 0).span(u64::MAX)).filter(|(_, held)| is_it(held));
        some.flat_map(|(keys, held)| keys_of(keys).map(|(_, at)| (Offset(at), held.attempt)))
            .collect()
    }

    /// The message that the application may have begun before its client could report it.
    /// Applications take messages in the order of arrival. `None`: another message is begun, or
    /// there is none.
    fn perhaps_begun(&self) -> Option<(ShardIndex, Offset)> {
        if self.begun_count() > 0 {
            return None;
        }
        let waiting = self.held.iter().filter(|(_, held)| held.stage == Handling::Waiting);
        let ((index, offset), _) = waiting.min_by_key(|(_, held)| held.order)?;
        let is_parked = |parked: &Parked| parked.index == index && parked.item.offset.0 == offset;
        (!self.parked.iter().any(is_parked)).then_some((index, Offset(offset)))
    }

    /// Leaves those of `leaders` that get credit now.
    fn take_turns(&mut self, leaders: &mut BTreeMap<NodeId, ShardIndex>) {
        if self.capacity.messages >= leaders.len() as i64 {
            self.awaited = None;
            self.owed.clear();
        } else if self.awaited.is_some_and(|node| leaders.contains_key(&node)) {
            leaders.clear();
        } else {
            self.owed.retain(|node| leaders.contains_key(node));
            self.awaited = self.owed.pop_front();
            leaders.retain(|node, _| self.awaited.is_none_or(|awaited| awaited == *node));
        }
    }

    /// Gives `leader` another turn, because a message of it has gone back.
    fn owe(&mut self, leader: NodeId) {
        if !self.owed.contains(&leader) {
            self.owed.push_back(leader);
        }
    }

    fn begun_count(&self) -> usize {
        let begun = self.held.ranges().filter(|(_, held)| held.stage == Handling::Begun);
        begun.map(|(keys, _)| count_of(&keys) as usize).sum()
    }

    /// What the leader of each shard has to know when the subscription ends.
    fn departures(&self, how: Leaving) -> impl Iterator<Item = (ShardIndex, Departure)> {
        // A process that crashes on a message at once has no time to report that it has begun it.
        let may_have_crashed =
            matches!(how, Leaving::Closed { begun: 0, closure } if closure.may_be_crash);
        let presumed = self.perhaps_begun().filter(|_| may_have_crashed);
        let begun =
            if let Leaving::Closed { begun, .. } = how { begun } else { self.begun_count() };
        let is_shared = begun > 1;
        self.feeds.keys().map(move |index| {
            let departure = Departure {
                address: self.address.clone(),
                group: self.group.clone(),
                holder: Holder { consumer: self.consumer, order: self.order },
                gives_back: how == Leaving::Left { gives_back: true },
                begun: self.begun_in(*index),
                presumed: presumed.filter(|(of, _)| of == index).map(|(_, offset)| offset),
                is_shared,
            };
            (*index, departure)
        })
    }

    fn hold(&mut self, keys: Range<(ShardIndex, u64)>, attempt: Attempt) {
        self.sent += 1;
        let holding = Holding { attempt, order: self.sent, stage: Handling::Waiting };
        let added = count_of(&keys) - self.held.insert(keys, holding);
        self.reserved.grow(added * HELD_BYTES);
    }

    /// Holds those of `reported` that are in `shard`, by range.
    fn reclaim(&mut self, index: ShardIndex, shard: ShardId, reported: &[Held]) {
        let follows = |a: &Held, b: &Held| {
            (a.shard, a.attempt) == (b.shard, b.attempt)
                && a.offset.0.checked_add(1) == Some(b.offset.0)
        };
        for run in reported.chunk_by(follows).filter(|run| run[0].shard == shard) {
            self.hold((index, run[0].offset.0).span(run.len() as u64), run[0].attempt);
        }
    }

    /// Removes messages whose leases are lost. Returns those that the client has.
    fn revoke(&mut self, index: ShardIndex, shard: ShardId, lost: &[Offset]) -> Vec<Held> {
        let mut revoked = Vec::new();
        for offset in lost {
            let held = self.held.take_first((index, offset.0).span(1));
            revoked.extend(held.map(|(_, held)| Held {
                shard,
                offset: *offset,
                attempt: held.attempt,
            }));
            self.parked.retain(|parked| parked.index != index || parked.item.offset != *offset);
        }
        self.reserved.shrink(revoked.len() as u64 * HELD_BYTES);
        revoked
    }

    /// Removes messages, unless they are held under another attempt.
    fn forget_held(&mut self, mut keys: Range<(ShardIndex, u64)>, attempt: Attempt) {
        while let Some((its, _)) =
            { self.held.within(keys.clone()).find(|it| it.1.attempt == attempt) }
        {
            keys.start = its.end;
            self.reserved.shrink(self.held.remove(its) * HELD_BYTES);
        }
    }

    /// Notes that the client settles the first of `keys`. Returns the end of those that are alike,
    /// and whether they are held.
    fn begin_settling(&mut self, keys: Range<(ShardIndex, u64)>, ends: bool) -> (u64, bool) {
        let held = self.held.within(keys.clone()).next().map_or(keys.end.span(0), |(it, _)| it);
        if held.start > keys.start {
            return (held.start.1, false);
        }
        if ends {
            self.held.update(held.clone(), |_, held| held.stage = Handling::Settling);
        }
        (held.end.1, true)
    }
}

impl Parked {
    /// Time after which it goes back to its leader.
    fn time_max(&self) -> Duration {
        Some(self.item.start_within).filter(|it| !it.is_zero()).unwrap_or(PARKED_TIME_MAX)
    }

    /// Gives it back to the leader of `term`.
    fn release(&self, term: Term) -> SettleItem {
        let DeliverItem { shard, offset, attempt, .. } = self.item;
        let (action, reason) = (SettleAction::Release, String::new());
        SettleItem { shard, offset, count: 1, term, attempt, action, reason }
    }
}

impl Clients {
    /// Address of a subscription of this node.
    pub(crate) fn address_of(&self, id: SubscriberId) -> Option<&str> {
        self.subscribers.get(&id).map(|subscriber| subscriber.address.as_str())
    }

    pub(crate) fn subscription(
        &self,
        connection: ConnectionId,
        number: u32,
    ) -> Option<SubscriberId> {
        self.connections.get(&connection)?.subscriptions.get(&number).copied()
    }

    /// A leader has responded for the messages at these `positions` of a settle frame.
    pub(crate) fn settled(
        &mut self,
        settlement: u64,
        positions: &[Range<u64>],
        response: &Response,
    ) {
        let Some(pending) = self.settlements.get_mut(&settlement) else { return };
        let (runs, (outcome, code)) = match response {
            Response::Settled(runs) => (&runs[..], (Outcome::Unknown, Code::Malformed)),
            Response::Refused(code) => (&[][..], (Outcome::Failed, *code)),
            Response::Unknown(code) => (&[][..], (Outcome::Unknown, *code)),
            _ => (&[][..], (Outcome::Unknown, Code::Malformed)),
        };
        let mut runs = SettledRuns::new(runs);
        for mut positions in positions.iter().cloned() {
            while let Some((some, run)) = runs.take(&mut positions) {
                pending.outcomes.set(some, run.outcome, run.code);
            }
            pending.outcomes.set(positions, outcome, code.number());
        }
        pending.outstanding -= 1;
        self.finish_settle(settlement);
    }

    fn finish_settle(&mut self, settlement: u64) {
        if self.settlements.get(&settlement).is_none_or(|pending| pending.outstanding > 0) {
            return;
        }
        let done = self.settlements.remove(&settlement).expect("looked at above");
        let runs = done.outcomes.runs();
        if let Some(subscriber) = self.subscribers.get_mut(&done.subscriber) {
            let mut runs = SettledRuns::new(&runs);
            for (mut keys, attempt, ends) in done.items {
                while let Some((some, run)) = runs.take(&mut keys) {
                    if run.outcome == Outcome::Ok && ends || run.code == Code::LeaseLost.number() {
                        subscriber.forget_held(some, attempt);
                    }
                }
            }
        }
        self.send(done.request.connection, done.request.number, &Settled { runs });
    }

    /// Checks a subscribe request. `operations` then creates what is missing.
    pub(super) fn subscribe(&mut self, cx: &mut Context, open: Request, frame: Subscribe) {
        let (connection, request) = (open.connection, open.number);
        if frame.held.len() > CREDIT_MESSAGES_MAX as usize {
            let why = format!("a subscription can reclaim at most {CREDIT_MESSAGES_MAX} messages");
            return self.fail(connection, request, Code::Limit, &why);
        }
        // The gateway refuses before an operation creates the address or the group.
        if let Err(why) = self.reserve_consumer(cx, connection, 1) {
            return self.fail(connection, request, Code::Limit, &why);
        }
        let subscriptions = &self.connections[&connection].subscriptions;
        if subscriptions.len() >= SUBSCRIPTIONS_PER_CONNECTION_MAX {
            let why = format!(
                "too many subscriptions on this connection: at most {SUBSCRIPTIONS_PER_CONNECTION_MAX}, and a wildcard takes one for each address\nnext: divide the addresses among several consumers"
            );
            return self.fail(connection, request, Code::Limit, &why);
        }
        if subscriptions.contains_key(&frame.subscription) {
            return self.fail(
                connection,
                request,
                Code::Exists,
                "this subscription number is in use",
            );
        }
        self.operate(cx, open, OperationRequest::Subscribe(frame));
    }

    /// Opens a subscription whose address and group exist, and joins its shards.
    ///
    /// * `prepared`: shards that have the group. The other shards of the address join as soon as
    ///   they can answer.
    pub(crate) fn open_subscription(
        &mut self,
        cx: &mut Context,
        client: &Client,
        frame: &Subscribe,
        prepared: &[ShardIndex],
    ) {
        let Client { connection, request, .. } = *client;
        let Some(state) = self.connections.get_mut(&connection) else { return };
        state.operations -= 1;
        if !state.is_ready() {
            return;
        }
        if self.subscription(connection, frame.subscription).is_some() {
            // Two subscribe requests with the same number arrived at once, and this is the second.
            self.fail(connection, request, Code::Exists, "this subscription number is in use");
            return;
        }
        if !self.may_lease(cx, connection, frame.address.as_str()) {
            let why = "a rule that the subscription needs was removed";
            return self.fail(connection, request, Code::NotAllowed, why);
        }
        let catalog = cx.shards.catalog();
        let Some(group) = catalog.group(&frame.address, &frame.group) else {
            return self.fail(
                connection,
                request,
                Code::GroupRemoved,
                "the group was removed meanwhile",
            );
        };
        let revision = group.revision;
        let shards = cx.shards.holding(&frame.address);
        let reserved = match self.reserve_consumer(cx, connection, shards.len()) {
            Ok(reserved) => reserved,
            Err(why) => return self.fail(connection, request, Code::Limit, &why),
        };
        let known: Vec<ShardId> = shards.iter().map(|index| cx.shards[*index].id()).collect();
        let foreign = frame.held.iter().filter(|held| !known.contains(&held.shard));
        let lost = foreign.map(|held| (held.shard, held.offset)).collect();
        let late_since = |index: &ShardIndex| (!prepared.contains(index)).then_some(cx.now.wall);
        let feed = |index: &ShardIndex| Feed { late_since: late_since(index), ..Feed::default() };
        let id = SubscriberId(cx.numbers.next());
        let mut subscriber = Subscriber {
            connection,
            number: frame.subscription,
            consumer: frame.consumer,
            address: frame.address.clone(),
            group: frame.group.clone(),
            revision,
            pace: DeliveryRate::new(cx.now),
            feeds: shards.iter().map(|index| (*index, feed(index))).collect(),
            held: RangeMap::default(),
            sent: 0,
            reports_begun: frame.reports_begun,
            parked: VecDeque::new(),
            capacity: Allowance {
                messages: i64::from(frame.credit_messages),
                bytes: i64::try_from(frame.credit_bytes).unwrap_or(i64::MAX),
            },
            shares: BTreeMap::new(),
            owed: VecDeque::new(),
            awaited: None,
            order: request,
            opening: Some(Opening { request, lost, _reserved: Arc::clone(&client.reserved) }),
            reserved,
        };
        for (index, shard) in shards.iter().zip(&known) {
            subscriber.reclaim(*index, *shard, &frame.held);
        }
        self.subscribers.insert(id, subscriber);
        let state = self.connections.get_mut(&connection).expect("looked at above");
        state.subscriptions.insert(frame.subscription, id);
        for index in shards {
            self.join(cx, id, index);
        }
    }

    fn join(&mut self, cx: &mut Context, id: SubscriberId, index: ShardIndex) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let Some(feed) = subscriber.feeds.get_mut(&index) else { return };
        feed.from = None;
        if std::mem::replace(&mut feed.joining, true) {
            return;
        }
        let is_leader_confirmed = feed.is_leader_confirmed;
        if let Some(since) = feed.late_since {
            let (address, group) = (subscriber.address.clone(), subscriber.group.clone());
            if let Some(shard_request) =
                ShardRequest::preparation(cx.shards.catalog(), &address, &group, since)
            {
                cx.actions.request(
                    index,
                    shard_request,
                    Purpose::Join { subscriber: id, shard: index },
                );
                return;
            }
        }
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let shard_request = ShardRequest::Join {
            subscriber: id.0,
            consumer: subscriber.consumer,
            order: subscriber.order,
            address: subscriber.address.clone(),
            group: subscriber.group.clone(),
            credit_messages: 0,
            credit_bytes: 0,
            is_new: subscriber.opening.is_some(),
            is_leader_confirmed,
            reports_begun: subscriber.reports_begun,
            held: subscriber.held_in(index),
        };
        // If this node leads the shard, the response may come at once. The feed must be marked as
        // joining before.
        cx.actions.request(index, shard_request, Purpose::Join { subscriber: id, shard: index });
    }

    /// Adds to a join request what the consumer holds at the moment when it is sent. The consumer
    /// may have lost leases while the request waited for a leader.
    pub(crate) fn complete_join(&self, shard: ShardIndex, request: &mut ShardRequest) {
        if let ShardRequest::Join { subscriber, held, .. } = request
            && let Some(subscriber) = self.subscribers.get(&SubscriberId(*subscriber))
        {
            *held = subscriber.held_in(shard);
        }
    }

    /// Handles the response to a join request: a leader delivers from now on, or no node does.
    pub(crate) fn joined(
        &mut self,
        cx: &mut Context,
        id: SubscriberId,
        index: ShardIndex,
        from: NodeId,
        response: Response,
    ) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else {
            if matches!(response, Response::Joined { .. }) {
                cx.actions.notify(from, index, ShardRequest::Leave { subscriber: id.0 });
            }
            return;
        };
        let feed = subscriber.feeds.get_mut(&index).expect("a feed stays while it joins");
        feed.joining = false;
        match response {
            Response::Joined { term, lost } => self.feed_opened(cx, id, index, (from, term), &lost),
            Response::Committed(_) => {
                // The group exists there now. Or else this is the entry below, or the log has
                // learned that the consumer is back.
                feed.is_leader_confirmed |= feed.late_since.take().is_none();
                self.join(cx, id, index);
            }
            // The client may come from a later leader. Only the present one can commit an entry.
            Response::Refused(Code::Gap) | Response::Unknown(Code::Gap) => {
                feed.joining = true;
                let purpose = Purpose::Join { subscriber: id, shard: index };
                cx.actions.request(index, ShardRequest::Propose(Event::Ticked.into()), purpose);
            }
            Response::Settled(_)
            | Response::Found(_)
            | Response::Offered(_)
            | Response::Taken(..) => {}
            Response::Refused(code) | Response::Unknown(code) => {
                self.join_refused(cx, id, index, code)
            }
        }
    }

    /// A shard does not deliver. The subscription works with the other shards meanwhile, if there
    /// is any that does.
    fn join_refused(&mut self, cx: &mut Context, id: SubscriberId, index: ShardIndex, code: Code) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let is_fed = subscriber.feeds.values().any(|feed| feed.from.is_some());
        let is_over = !is_fed || code == Code::StaleSubscription;
        if let Some(Opening { request, .. }) = subscriber.opening.take_if(|_| is_over) {
            let (connection, number) = (subscriber.connection, subscriber.number);
            let gone = why_gone(&subscriber.address, &subscriber.group, code == Code::NoSuchGroup);
            self.close_subscriptions(cx, &[id], Closure::REFUSED);
            if let Some(state) = self.connections.get_mut(&connection) {
                state.subscriptions.remove(&number);
            }
            let (code, why) = match code {
                Code::StaleSubscription => (code, STALE.to_owned()),
                Code::NoSuchGroup | Code::NoSuchAddress => gone,
                _ => (code, "a shard of the address does not serve now".to_owned()),
            };
            return self.fail(connection, request, code, &why);
        }
        if let Some(feed) = subscriber.feeds.get_mut(&index) {
            feed.late_since.get_or_insert(cx.now.wall);
        }
        if subscriber.is_complete() {
            self.opened(cx, id);
        }
        // A leader on this node refuses at once, so the node would do nothing else without a pause.
        cx.timers.set_by(Timer::Rejoins, cx.now.monotonic + REJOIN_PAUSE);
        self.rejoins.push((id, index));
    }

    /// Repeats the joins that were refused, unless a new leader has caused that already.
    pub(crate) fn rejoin(&mut self, cx: &mut Context) {
        for (id, index) in std::mem::take(&mut self.rejoins) {
            let feed = self.subscribers.get(&id).and_then(|it| it.feeds.get(&index));
            if feed.is_some_and(|feed| feed.from.is_none()) {
                self.join(cx, id, index);
            }
        }
    }

    /// A leader delivers from now on.
    ///
    /// * `lost`: messages that the consumer holds without a lease.
    fn feed_opened(
        &mut self,
        cx: &mut Context,
        id: SubscriberId,
        index: ShardIndex,
        from: (NodeId, Term),
        lost: &[Offset],
    ) {
        if cx.leaders.of(index).is_some_and(|(known, node)| known > from.1 && node != from.0) {
            return self.join(cx, id, index);
        }
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let shard = cx.shards[index].id();
        let feed = subscriber.feeds.entry(index).or_default();
        (feed.from, feed.has_joined) = (Some(from), true);
        subscriber.shares.entry(from.0).or_default();
        let revoked = subscriber.revoke(index, shard, lost);
        let begun = subscriber.begun_in(index);
        let is_complete = subscriber.is_complete();
        match &mut subscriber.opening {
            Some(Opening { lost: all, .. }) => {
                all.extend(lost.iter().map(|offset| (shard, *offset)));
                if is_complete {
                    self.opened(cx, id);
                }
            }
            None => {
                let (connection, subscription) = (subscriber.connection, subscriber.number);
                for items in revoked.chunks(BATCH_MESSAGES_MAX) {
                    self.send(connection, 0, &LeaseLost { subscription, items: items.to_vec() });
                }
            }
        }
        if !begun.is_empty() {
            cx.actions.notify(
                from.0,
                index,
                ShardRequest::Begun { subscriber: id.0, items: begun },
            );
        }
        self.share(cx, id);
    }

    /// Tells the client that its subscription works.
    fn opened(&mut self, cx: &mut Context, id: SubscriberId) {
        let subscriber = self.subscribers.get_mut(&id).expect("the caller looked it up");
        let Some(Opening { request, lost, .. }) = subscriber.opening.take() else { return };
        let connection = subscriber.connection;
        let terms =
            subscriber.feeds.iter().filter_map(|(index, feed)| Some((*index, feed.from?.1)));
        let terms = terms.collect::<Vec<_>>();
        let shards = terms.into_iter().map(|(index, term)| (cx.shards[index].id(), term)).collect();
        self.send(connection, request, &Subscribed { shards, lost });
    }

    /// Moves the subscriptions of the shard at `index` to its new leader.
    pub(crate) fn follow_leader(&mut self, cx: &mut Context, index: ShardIndex) {
        let leader = cx.leaders.of(index);
        let stale = |subscriber: &Subscriber| {
            subscriber.feeds.get(&index).is_some_and(|feed| match feed.from {
                Some((node, term)) => leader != Some((term, node)),
                None => !feed.joining,
            })
        };
        let ids: Vec<SubscriberId> = self
            .subscribers
            .iter()
            .filter(|(_, subscriber)| stale(subscriber))
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            self.join(cx, id, index);
        }
    }

    /// Handles the loss of `node`: it delivers nothing more, and anything it had sent will not
    /// arrive.
    pub(crate) fn node_lost(&mut self, cx: &mut Context, node: NodeId) {
        let mut open = Vec::new();
        for (id, subscriber) in &mut self.subscribers {
            subscriber.shares.remove(&node);
            subscriber.awaited.take_if(|awaited| *awaited == node);
            for (index, feed) in &mut subscriber.feeds {
                if feed.from.is_some_and(|(from, _)| from == node) {
                    // Clear all feeds before credit is divided again, because credit granted to
                    // `node` now would be lost.
                    feed.from = None;
                    open.push((*id, *index));
                }
            }
        }
        for (id, index) in open {
            self.join(cx, id, index);
            self.share(cx, id);
        }
    }

    /// Divides the client's credit evenly among the leaders that deliver to it, with at least one
    /// message each.
    fn share(&mut self, cx: &mut Context, id: SubscriberId) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let mut nodes: BTreeMap<NodeId, ShardIndex> = BTreeMap::new();
        for (index, feed) in &subscriber.feeds {
            if let Some((node, _)) = feed.from {
                nodes.entry(node).or_insert(*index);
            }
        }
        let (capacity, count) = (subscriber.capacity, nodes.len() as i64);
        if capacity.messages <= 0 || capacity.bytes <= 0 {
            return;
        }
        let target = Allowance {
            messages: (capacity.messages / count.max(1)).max(1),
            bytes: (capacity.bytes / count.max(1)).max(1),
        };
        subscriber.take_turns(&mut nodes);
        let is_awaited = subscriber.awaited.is_some();
        for (node, index) in nodes {
            let share = subscriber.shares.entry(node).or_default();
            let messages = (target.messages - share.messages).clamp(0, i64::from(u32::MAX)) as u32;
            let bytes = (target.bytes - share.bytes).max(0) as u64;
            if messages > 0 || (bytes > 0 && share.bytes <= 0) || is_awaited {
                share.messages += i64::from(messages);
                share.bytes += bytes as i64;
                let credit = ShardRequest::Credit { subscriber: id.0, messages, bytes, is_awaited };
                cx.actions.notify(node, index, credit);
            }
        }
    }

    pub(crate) fn credit(&mut self, cx: &mut Context, connection: ConnectionId, frame: &Credit) {
        let Some(id) = self.subscription(connection, frame.subscription) else { return };
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let capacity = &mut subscriber.capacity;
        capacity.messages =
            (capacity.messages + i64::from(frame.messages)).min(i64::from(CREDIT_MESSAGES_MAX));
        let bytes = i64::try_from(frame.bytes).unwrap_or(i64::MAX);
        capacity.bytes = capacity.bytes.saturating_add(bytes).min(CREDIT_BYTES_MAX as i64);
        self.unpark(cx, id);
        self.share(cx, id);
    }

    fn unpark(&mut self, cx: &mut Context, id: SubscriberId) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let mut ready = Vec::new();
        while subscriber.capacity.messages > 0
            && subscriber.capacity.bytes > 0
            && let Some(Parked { item, since, .. }) = subscriber.parked.pop_front()
        {
            subscriber.capacity.messages -= 1;
            subscriber.capacity.bytes -= item.batch.bytes().len() as i64;
            // The consumer gets the remaining time of its lease.
            let lease = item.lease.saturating_sub(cx.now.monotonic.since(since));
            ready.push(DeliverItem { lease, ..item });
        }
        self.write_deliveries(id, &ready);
    }

    /// Returns messages that have waited too long for their consumer's credit. Each of several
    /// leaders may send one message more than there is credit for, and a consumer may be busy for
    /// hours.
    pub(crate) fn give_back_parked(&mut self, cx: &mut Context) {
        let mut back = Vec::new();
        let mut next: Option<Instant> = None;
        for (id, subscriber) in &mut self.subscribers {
            // Later messages of a shard go back with a late one, or they would overtake it.
            let mut late = BTreeSet::new();
            for parked in std::mem::take(&mut subscriber.parked) {
                if cx.now.monotonic.since(parked.since) >= parked.time_max() {
                    late.insert(parked.index);
                }
                let is_late = late.contains(&parked.index);
                // A join request that is under way has just told the new leader that the consumer
                // holds this message. The message goes back to that leader once it delivers.
                let feed =
                    subscriber.feeds.get(&parked.index).filter(|feed| is_late && !feed.joining);
                let Some((node, term)) = feed.and_then(|feed| feed.from) else {
                    let pause = cx.now.monotonic + parked.time_max().min(PARKED_CHECK_PAUSE);
                    let until = (parked.since + parked.time_max()).max(pause);
                    next = Some(next.map_or(until, |next| next.min(until)));
                    subscriber.parked.push_back(parked);
                    continue;
                };
                subscriber
                    .forget_held((parked.index, parked.item.offset.0).span(1), parked.item.attempt);
                subscriber.owe(node);
                back.push((*id, node, parked.index, vec![parked.release(term)]));
            }
        }
        cx.timers.set(Timer::Parked, next);
        for (id, node, index, items) in back {
            cx.actions.notify(node, index, ShardRequest::Settle { subscriber: id.0, items });
        }
    }

    /// Whether a message waits here until `consumer` has credit for it. For observers outside the
    /// engine.
    pub fn parks(
        &self,
        cx: &Context,
        consumer: ConsumerId,
        shard: ShardId,
        offset: Offset,
    ) -> bool {
        let mine = self.subscribers.values().filter(|subscriber| subscriber.consumer == consumer);
        let mut parked = mine.flat_map(|subscriber| &subscriber.parked);
        parked.any(|parked| cx.shards[parked.index].id() == shard && parked.item.offset == offset)
    }

    /// Handles messages from a leader for a consumer of this node. Without any, the leader passes
    /// its turn.
    pub(crate) fn deliver(
        &mut self,
        cx: &mut Context,
        id: SubscriberId,
        index: ShardIndex,
        from: (NodeId, Term),
        deliveries: Vec<DeliverItem>,
    ) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        let (mut count, mut bytes, mut longest) = (0, 0, 0);
        for DeliverItem { batch, .. } in &deliveries {
            (count, bytes) = (count + i64::from(batch.count()), bytes + batch.bytes().len() as i64);
            longest = batch.longest().max(longest);
        }
        // The sender counts all of them against its credit, whatever happens to them here.
        if let Some(share) = subscriber.shares.get_mut(&from.0) {
            share.messages -= count;
            share.bytes -= bytes;
        }
        let was_awaited = subscriber.awaited.take_if(|node| *node == from.0).is_some();
        let is_fed = subscriber.feeds.get(&index).is_some_and(|feed| feed.from == Some(from));
        if deliveries.is_empty() || !is_fed {
            self.share(cx, id);
            return;
        }
        subscriber.pace.sent(cx.now.monotonic, count as usize);
        for item in &deliveries {
            subscriber.hold((index, item.offset.0).span(item.batch.count().into()), item.attempt);
        }
        let connection = self.connections.get(&subscriber.connection);
        if let Some(Err(why)) = connection.map(|it| it.can_take(&subscriber.address, longest)) {
            return self.end_subscription(cx, id, Code::TooLarge, &why);
        }
        if let Some(Opening { lost, .. }) = &mut subscriber.opening {
            // A message that was lost has been delivered again before the client was told of the
            // loss.
            let shard = cx.shards[index].id();
            let is_here =
                |offset: Offset| deliveries.iter().any(|it| it.offsets().contains(&offset.0));
            lost.retain(|(of, offset)| *of != shard || !is_here(*offset));
        }
        if subscriber.parked.is_empty() && subscriber.capacity.messages >= count {
            subscriber.capacity.messages -= count;
            subscriber.capacity.bytes -= bytes;
            self.write_deliveries(id, &deliveries);
        } else {
            let since = cx.now.monotonic;
            let singles = deliveries.iter().flat_map(DeliverItem::singles);
            let parked = singles.map(|item| Parked { index, item, since });
            subscriber.parked.extend(
                parked.inspect(|it| cx.timers.set_by(Timer::Parked, since + it.time_max())),
            );
            self.unpark(cx, id);
        }
        // The client reports credit in large steps. The rest of it goes to leaders that have used
        // up their share.
        let spent = |subscriber: &Subscriber| {
            subscriber
                .shares
                .get(&from.0)
                .is_some_and(|share| share.messages <= 0 || share.bytes <= 0)
        };
        if was_awaited || self.subscribers.get(&id).is_some_and(spent) {
            self.share(cx, id);
        }
    }

    fn write_deliveries(&mut self, id: SubscriberId, items: &[DeliverItem]) {
        let subscriber = &self.subscribers[&id];
        let connection = self.connections.get_mut(&subscriber.connection);
        let Some(connection) = connection.filter(|_| !items.is_empty()) else { return };
        self.unflushed.insert(subscriber.connection);
        Deliver::encode_all(subscriber.number, items, DELIVER_FRAME_BYTES, &mut connection.out);
    }

    /// Handles a leader's report that leases of a consumer of this node have expired. Only the
    /// leader that delivers now can know. An earlier one may have a successor, where the messages
    /// have a fresh lease or are about to get one.
    pub(crate) fn leases_expired(
        &mut self,
        cx: &Context,
        id: SubscriberId,
        index: ShardIndex,
        from: (NodeId, Term),
        items: &[(Offset, Attempt)],
    ) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        if subscriber.feeds.get(&index).is_none_or(|feed| feed.from != Some(from)) {
            return;
        }
        let shard = cx.shards[index].id();
        let mut revoked = Vec::new();
        for (offset, attempt) in items {
            subscriber.forget_held((index, offset.0).span(1), *attempt);
            let parked = subscriber.parked.len();
            subscriber.parked.retain(|Parked { index: of, item, .. }| {
                *of != index || item.offset != *offset || item.attempt != *attempt
            });
            if subscriber.parked.len() == parked {
                revoked.push(Held { shard, offset: *offset, attempt: *attempt });
            }
        }
        let (connection, subscription) = (subscriber.connection, subscriber.number);
        for items in revoked.chunks(BATCH_MESSAGES_MAX) {
            self.send(connection, 0, &LeaseLost { subscription, items: items.to_vec() });
        }
    }

    /// Sends each item of a settle frame to the leader of its shard.
    pub(super) fn settle(&mut self, cx: &mut Context, open: Request, frame: &Settle) {
        let (connection, request) = (open.connection, open.number);
        let count = frame.items.iter().map(|item| item.count).sum();
        let (mut outcomes, lost) = (SettleOutcomes::all_ok(count), Code::LeaseLost.number());
        let Some(id) = self.subscription(connection, frame.subscription) else {
            outcomes.set(0..count.into(), Outcome::Failed, lost);
            return self.send(connection, request, &Settled { runs: outcomes.runs() });
        };
        let subscriber =
            self.subscribers.get_mut(&id).expect("a connection's subscriptions are known");
        let (mut items, mut positions) = (Vec::with_capacity(frame.items.len()), 0_u64..0);
        let mut lists: BTreeMap<ShardIndex, (Vec<SettleItem>, Vec<Range<u64>>)> = BTreeMap::new();
        for item in &frame.items {
            // No subscription is fed by the cluster's own shard.
            let index = cx.shards.find(item.shard).unwrap_or(cx.shards.cluster());
            let ends = !matches!(item.action, SettleAction::Extend { .. } | SettleAction::Start);
            let mut keys = (index, item.offset.0).span(item.count.into());
            items.push((keys.clone(), item.attempt, ends));
            while !keys.is_empty() {
                let (end, is_held) = subscriber.begin_settling(keys.clone(), ends);
                let (offset, count) = (Offset(keys.start.1), end - keys.start.1);
                (keys.start.1, positions) = (end, positions.end.span(count));
                let is_held = is_held || cx.config.bugs.has(Bug::AckWithoutLease);
                match subscriber.feeds.get(&index).filter(|_| is_held).map(|feed| feed.from) {
                    None => outcomes.set(positions.clone(), Outcome::Failed, lost),
                    // The shard has no leader now. The held messages will be reclaimed.
                    Some(None) => {
                        outcomes.set(positions.clone(), Outcome::Failed, Code::NotLeader.number())
                    }
                    Some(Some((node, term))) => {
                        if item.action == SettleAction::Release {
                            subscriber.owe(node);
                        }
                        let (items, at) = lists.entry(index).or_default();
                        // The lease was reclaimed in this term, whatever term the consumer has.
                        items.push(SettleItem {
                            offset,
                            count: count as u16,
                            term,
                            ..item.clone()
                        });
                        push_range(at, positions.clone());
                    }
                }
            }
        }
        let (settlement, outstanding) = (cx.numbers.next(), lists.len());
        let pending = PendingFrame { request: open, subscriber: id, items, outcomes, outstanding };
        self.settlements.insert(settlement, pending);
        for (index, (items, positions)) in lists {
            let shard_request = ShardRequest::Settle { subscriber: id.0, items };
            cx.actions.request(index, shard_request, Purpose::Settle { settlement, positions });
        }
        self.finish_settle(settlement);
    }

    /// Reports begun messages to their leaders. If the consumer is lost, these count as failed
    /// attempts.
    pub(crate) fn begun(&mut self, cx: &mut Context, connection: ConnectionId, frame: &Begun) {
        let Some(id) = self.subscription(connection, frame.subscription) else { return };
        let mut lists: BTreeMap<ShardIndex, Vec<(Offset, Attempt)>> = BTreeMap::new();
        for item in &frame.items {
            let Some(index) = cx.shards.find(item.shard) else { continue };
            let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
            let key = (index, item.offset.0);
            let is_waiting =
                |it: &Holding| (it.attempt, it.stage) == (item.attempt, Handling::Waiting);
            if subscriber.held.get(&key).is_some_and(is_waiting) {
                subscriber.held.update(key.span(1), |_, held| held.stage = Handling::Begun);
                lists.entry(index).or_default().push((item.offset, item.attempt));
            }
        }
        for (index, items) in lists {
            // Without a leader the report is dropped. The next leader gets it when the subscription
            // joins.
            let feed =
                self.subscribers.get(&id).and_then(|subscriber| subscriber.feeds.get(&index));
            if let Some((node, _)) = feed.and_then(|feed| feed.from) {
                let request = ShardRequest::Begun { subscriber: id.0, items };
                cx.actions.notify(node, index, request);
            }
        }
    }

    /// Ends a subscription. Messages that never reached the client return at once, and so do the
    /// others if the client asks for it. Otherwise the consumer can come back for them.
    pub(crate) fn unsubscribe(&mut self, cx: &mut Context, id: SubscriberId, how: Leaving) {
        let Some(subscriber) = self.subscribers.remove(&id) else { return };
        for (index, departure) in subscriber.departures(how) {
            let request = match how {
                Leaving::Removed => continue,
                Leaving::Left { .. } => ShardRequest::Depart(departure),
                Leaving::Closed { closure, .. } if closure.counts_as_death => {
                    ShardRequest::Depart(departure)
                }
                // A leader of release 0.2 keeps the leases too, if it hears only `Leave`.
                Leaving::Closed { .. } if cx.shards.catalog().members.format < FOURTH => continue,
                Leaving::Closed { .. } => ShardRequest::FallSilent(departure),
            };
            let has_joined = subscriber.feeds[&index].has_joined;
            let purpose = if has_joined { Purpose::Departure } else { Purpose::Ignore };
            cx.actions.request(index, request, purpose);
        }
        let mut back: BTreeMap<ShardIndex, Vec<SettleItem>> = BTreeMap::new();
        for parked in subscriber.parked {
            let feed = subscriber.feeds.get(&parked.index).and_then(|feed| feed.from);
            // Another leader may have taken over the lease since the message arrived, in a later
            // term.
            let term = feed.map_or(parked.item.term, |(_, term)| term);
            back.entry(parked.index).or_default().push(parked.release(term));
        }
        // A reclaim that arrived later would hold messages without a consumer.
        let leaders: BTreeSet<NodeId> = subscriber.shares.into_keys().collect();
        let is_joining = subscriber.feeds.values().any(|feed| feed.joining);
        for (index, feed) in subscriber.feeds {
            let Some((node, _)) = feed.from else { continue };
            if let Some(items) = back.remove(&index) {
                cx.actions.notify(node, index, ShardRequest::Settle { subscriber: id.0, items });
            }
        }
        // A leader drops the consumer from all of its shards.
        let any = cx.shards.cluster();
        if is_joining {
            cx.actions.push(Action::CancelJoins { subscriber: id });
        }
        for node in leaders {
            cx.actions.notify(node, any, ShardRequest::Leave { subscriber: id.0 });
        }
    }

    /// Ends subscriptions whose consumers may return, or have crashed.
    pub(super) fn close_subscriptions(
        &mut self,
        cx: &mut Context,
        ids: &[SubscriberId],
        closure: Closure,
    ) {
        let mut begun: BTreeMap<ConsumerId, usize> = BTreeMap::new();
        for subscriber in ids.iter().filter_map(|id| self.subscribers.get(id)) {
            *begun.entry(subscriber.consumer).or_default() += subscriber.begun_count();
        }
        for id in ids {
            let Some(subscriber) = self.subscribers.get(id) else { continue };
            let begun = begun[&subscriber.consumer];
            self.unsubscribe(cx, *id, Leaving::Closed { begun, closure });
        }
    }

    /// Ends subscriptions to removed addresses and groups. Cost: O(subscriptions) for each removal.
    pub(crate) fn end_removed(&mut self, cx: &mut Context) {
        let catalog = cx.shards.catalog();
        if self.removals_seen == catalog.removed_at {
            return;
        }
        let mut ended = Vec::new();
        for (id, subscriber) in &self.subscribers {
            let (address, group, revision) = subscriber.of();
            if catalog.group(address, group).is_none_or(|known| known.revision != revision) {
                let has_address = catalog.addresses.contains_key(&address.base());
                ended.push((*id, why_gone(address, group, has_address)));
            }
        }
        self.removals_seen = catalog.removed_at;
        for (id, (code, why)) in ended {
            self.end_subscription(cx, id, code, &why);
        }
    }

    /// Joins the new shards of moved addresses, and leaves the old ones. Cost:
    /// O(subscriptions), if any address has moved.
    pub(crate) fn follow_moves(&mut self, cx: &mut Context) {
        let moves = &cx.shards.catalog().moves;
        let mut new = Vec::new();
        let subscribers = self.subscribers.iter_mut().take_while(|_| !moves.is_empty());
        for (id, subscriber) in subscribers.filter(|(_, it)| moves.contains_key(&it.address.base()))
        {
            let Subscriber { address, feeds, held, opening, .. } = subscriber;
            let shards = cx.shards.holding(address);
            let is_in_use = |index: &ShardIndex, feed: &Feed| {
                feed.joining
                    || opening.is_some()
                    || held.ranges().any(|(it, _)| it.start.0 == *index)
            };
            feeds.retain(|index, feed| shards.contains(index) || is_in_use(index, feed));
            for index in shards {
                if let Entry::Vacant(place) = feeds.entry(index) {
                    place.insert(Feed { late_since: Some(cx.now.wall), ..Feed::default() });
                    new.push((*id, index));
                }
            }
        }
        new.into_iter().for_each(|(id, index)| self.join(cx, id, index));
    }

    /// Ends a subscription and sends the reason to its consumer.
    pub(crate) fn end_subscription(
        &mut self,
        cx: &mut Context,
        id: SubscriberId,
        code: Code,
        why: &str,
    ) {
        let Some(subscriber) = self.subscribers.get(&id) else { return };
        let (connection, subscription) = (subscriber.connection, subscriber.number());
        let opening = subscriber.opening_request();
        let how = match code {
            Code::GroupRemoved | Code::AddressRemoved => Leaving::Removed,
            _ => Leaving::Left { gives_back: true },
        };
        self.unsubscribe(cx, id, how);
        if let Some(state) = self.connections.get_mut(&connection) {
            state.subscriptions.remove(&subscription);
        }
        match opening {
            Some(request) => self.fail(connection, request, code, why),
            None => {
                let (code, message) = (code.number(), why.to_owned());
                self.send(connection, 0, &SubscriptionEnded { subscription, code, message });
            }
        }
    }

    /// Groups and addresses that can expire and have consumers here, or pulled leases in shards led
    /// here.
    pub(crate) fn expiring_groups(&mut self, cx: &Context) -> Vec<Expiring> {
        let expiring = &cx.shards.catalog().expiring;
        let keys = self.subscribers.values().map(|subscriber| {
            let (address, group, _) = subscriber.of();
            (address.clone(), group.clone())
        });
        let led = cx.shards.iter().filter(|it| it.is_serving() && it.data().group_bytes(None) > 0);
        let pulled = led.flat_map(|shard| shard.data().queues.active()).flat_map(|queue| {
            let groups = queue.groups.iter().filter(|(_, it)| it.next_deadline().is_some());
            groups.map(|(name, _)| (queue.address.clone(), Some(name.clone())))
        });
        let keys = keys.chain(self.pulls.take_used());
        let keys =
            keys.flat_map(|(address, group)| [(address.base(), None), (address, Some(group))]);
        let used: BTreeSet<Expiring> =
            keys.chain(pulled).filter(|key| expiring.contains_key(key)).collect();
        used.into_iter().collect()
    }
}
