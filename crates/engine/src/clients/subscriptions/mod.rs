//! Subscriptions of the consumers connected to this node. The leaders of their shards deliver
//! messages, this node divides the credit among them, and it forwards settlements to them.
//!
//! Leases outlast their leader. This node joins the next one with a list of what each consumer
//! holds, and the consumers notice only leases that have ended meanwhile.

mod deliveries;
mod joining;
mod leaving;
mod settlements;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use swarmmq_catalog::expiry::Expiring;
use swarmmq_protocol::{
    frame::{DeliverItem, Held, SettleAction, SettleItem},
    id::{Address, Attempt, ConsumerId, GroupName, KeyHash, NodeId, Offset, ShardId, Term},
    range_map::{Key, RangeMap, count_of, keys_of},
    time::{Instant, WallTime},
};
use swarmmq_queues::lease::Holder;
use swarmmq_replica::shard::{
    delivery::{Departure, SubscriberId},
    set::ShardIndex,
};

use crate::{
    budget::Reservation,
    clients::{Clients, connection::Request, consumer_info::DeliveryRate},
    context::Context,
    messages::{io::ConnectionId, purpose::SettleOutcomes},
};

/// Memory for a held message that is not in a range with others, in bytes.
const HELD_BYTES: u64 = 96;

/// Time that a message waits here for a consumer without credit. Then it goes back, because other
/// consumers may have credit.
const PARKED_TIME_MAX: Duration = Duration::from_millis(500);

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
    /// Parked messages with ordered keys whose return is not confirmed. Their followers go back
    /// too.
    returning: Vec<(KeyHash, Offset, Attempt)>,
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
    /// It can follow a message of its key that has gone back, so it must not reach the consumer.
    is_void: bool,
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
    /// The client has taken its message credit back. What is left of that only lets the messages
    /// pass that are on their way: parked, they would overtake those that the client gives back.
    has_withdrawn: bool,
    /// The latest [`RunLimit`](swarmmq_protocol::frame::RunLimit) of the client.
    per_key: Option<u32>,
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
    /// The shards to which it gives messages back.
    returns_to: BTreeSet<ShardIndex>,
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

    /// The nodes that deliver to it, each with one of its shards.
    fn leaders(&self) -> BTreeMap<NodeId, ShardIndex> {
        let mut nodes = BTreeMap::new();
        for (index, feed) in &self.feeds {
            if let Some((node, _)) = feed.from {
                nodes.entry(node).or_insert(*index);
            }
        }
        nodes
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
        if self.is_void {
            return Duration::ZERO;
        }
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
    pub(crate) fn subscription(
        &self,
        connection: ConnectionId,
        number: u32,
    ) -> Option<SubscriberId> {
        self.connections.get(&connection)?.subscriptions.get(&number).copied()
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
