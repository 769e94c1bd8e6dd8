//! What a principal uses of this node, and how its quotas are enforced.
//!
//! A rate delays publishes and nothing else. Those beyond it wait here, in the order of their
//! arrival, while the node still reads the connections: settlements, extensions and pings pass
//! them. Requests beyond the limits for connections, producers and bytes in flight are refused, and
//! so are those beyond the fixed rate of other requests.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use swarmmq_admin::{
    access::{Quota, Quotas},
    status::{Problem, ProblemKind},
};
use swarmmq_protocol::{
    error::Code,
    frame::{Publish, Settle, SettleAction},
    handshake::TaskId,
    id::{LaneId, LaneName, ProducerId},
    limits::SUBSCRIPTIONS_PER_PRINCIPAL_MAX,
    principal::PrincipalName,
    time::Instant,
};

use swarmmq_queues::{bug::Bug, share::Share};
use swarmmq_replica::shard::set::Shards;

use super::Clients;
use crate::{
    budget::{Account, Budget, Reservation},
    context::{Context, timers::Timer},
    messages::io::ConnectionId,
};

/// Burst after a pause: as much as the rate allows in this time.
const BURST: Duration = Duration::from_secs(1);
/// Memory from which on no more publishes of one principal wait for its rate, in bytes.
const DELAYED_BYTES_MAX: usize = 4 << 20;
/// Requests of one principal per second that neither publish nor belong to a delivery. The rate
/// also bounds how many of them wait, because each has a deadline.
pub(crate) const REQUESTS_PER_SECOND: u64 = 10_000;
/// A request counts once more for each of this many bytes.
const REQUEST_BYTES: usize = 1024;
/// Memory of a consumer at its gateway, and for each of its shards at a leader, in bytes.
const CONSUMER_BYTES: u64 = 2048;
const FEED_BYTES: u64 = 512;

/// A publish that waits until the rate of its principal allows it. Nothing of it is checked yet.
#[derive(Debug)]
struct Delayed {
    connection: ConnectionId,
    request: u64,
    /// Its client does not wait longer.
    until: Instant,
    frame: Publish,
}

impl Delayed {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.frame.batch.bytes().len()
    }
}

/// One rate limit: the time until which the received amount is paid for.
///
/// Source: "virtual scheduling" in ITU-T I.371, the generic cell rate algorithm. We differ: a cell
/// is accepted first and paid for later.
#[derive(Clone, Copy, Debug, Default)]
struct Rate {
    paid_until: Instant,
}

impl Rate {
    /// Counts `amount` against `rate`, which is per second. Rate 0 means no limit.
    fn charge(&mut self, now: Instant, amount: u64, rate: u64) {
        if rate == 0 {
            self.paid_until = Instant(0);
            return;
        }
        let cost = u128::from(amount) * 1_000_000_000 / u128::from(rate);
        let from = self.paid_until.max(now - BURST);
        self.paid_until = Instant(from.0.saturating_add(u64::try_from(cost).unwrap_or(u64::MAX)));
    }
}

/// The connections of one principal.
#[derive(Debug, Default)]
struct Connections {
    all: BTreeSet<(TaskId, ConnectionId)>,
    /// The tasks that have more than one.
    with_spare: BTreeSet<TaskId>,
}

impl Connections {
    fn of(&self, task: TaskId) -> impl Iterator<Item = (TaskId, ConnectionId)> {
        self.all.range((task, ConnectionId(0))..=(task, ConnectionId(u64::MAX))).copied()
    }

    fn set(&mut self, (task, connection): (TaskId, ConnectionId), is_open: bool) {
        match is_open {
            true => self.all.insert((task, connection)),
            false => self.all.remove(&(task, connection)),
        };
        let has_spare = self.of(task).nth(1).is_some();
        match has_spare {
            true => self.with_spare.insert(task),
            false => self.with_spare.remove(&task),
        };
    }

    /// The connection that can give way to a new one of `task`, and leave no task without one.
    fn spare(&self, task: TaskId) -> Option<(TaskId, ConnectionId)> {
        self.of(task).next().or_else(|| self.of(*self.with_spare.first()?).next())
    }
}

/// What one principal uses of this node.
#[derive(Debug, Default)]
struct Consumption {
    connections: Connections,
    account: Account,
    /// Producers with open sessions, and the number of connections they use.
    producers: BTreeMap<ProducerId, u32>,
    messages: Rate,
    bytes: Rate,
    requests: Rate,
    /// The quotas for messages and bytes that `messages` and `bytes` were charged with.
    rates: [u64; 2],
    delayed: VecDeque<Delayed>,
    delayed_bytes: usize,
}

impl Consumption {
    fn paused_until(&self) -> Instant {
        self.messages.paid_until.max(self.bytes.paid_until)
    }

    /// Drops a debt that was made under other quotas, so that a raised quota helps at once.
    fn follow(&mut self, quotas: &Quotas) {
        let rates = [Quota::Messages, Quota::Bytes].map(|quota| quotas.of(quota));
        if std::mem::replace(&mut self.rates, rates) != rates {
            (self.messages, self.bytes) = Default::default();
        }
    }

    /// Takes the oldest delayed publish if the rate allows it or its time is over.
    fn next_due(&mut self, now: Instant) -> Option<Delayed> {
        self.due_at().filter(|at| *at <= now)?;
        self.delayed.pop_front().inspect(|delayed| self.delayed_bytes -= delayed.bytes())
    }

    fn due_at(&self) -> Option<Instant> {
        self.delayed.front().map(|oldest| oldest.until.min(self.paused_until()))
    }
}

/// All principals with connections here, except root, which has no quotas. Limited by the number of
/// principals.
#[derive(Debug, Default)]
pub(crate) struct PrincipalUsage {
    principals: BTreeMap<PrincipalName, Consumption>,
    pub(super) root: Account,
}

impl PrincipalUsage {
    /// Number of connections that a principal has here.
    pub(crate) fn connections(&self, name: &PrincipalName) -> u64 {
        self.principals.get(name).map_or(0, |usage| usage.connections.all.len() as u64)
    }

    /// Whether one of them can give way to a new one of `task`.
    pub(crate) fn has_spare(&self, name: &PrincipalName, task: TaskId) -> bool {
        self.principals.get(name).is_some_and(|usage| usage.connections.spare(task).is_some())
    }
}

/// Producers of one connection with open sessions, and the shards of these.
pub(crate) type Sessions = BTreeMap<ProducerId, BTreeSet<LaneId>>;

fn quotas_of(shards: &Shards, name: &PrincipalName) -> Quotas {
    let principals = &shards.catalog().access.principals;
    principals.get(name).map(|principal| principal.quotas).unwrap_or_default()
}

impl Clients {
    /// Counts a new connection of a principal.
    pub(crate) fn principal_connected(
        &mut self,
        cx: &Context,
        connection: ConnectionId,
        name: &PrincipalName,
    ) {
        let PrincipalUsage { principals, root } = &mut self.principals;
        let new = || Consumption { account: root.open_another(), ..Consumption::default() };
        let usage = principals.entry(name.clone()).or_insert_with(new);
        let state = self.connections.get_mut(&connection).expect("it has just authenticated");
        state.account = usage.account.clone();
        let max = quotas_of(&cx.shards, name).of(Quota::Connections);
        let is_full = max > 0 && usage.connections.all.len() as u64 >= max;
        let displaced = usage.connections.spare(state.task).filter(|_| is_full);
        usage.connections.set((state.task, connection), true);
        if let Some((task, displaced)) = displaced {
            usage.connections.set((task, displaced), false);
            self.close(displaced);
        }
    }

    /// Removes a closed lane.
    pub(crate) fn closes(
        &mut self,
        connection: ConnectionId,
        &LaneName { producer, id: lane, .. }: &LaneName,
    ) {
        let Some(name) = self.name_of(connection).cloned() else { return };
        let Some(state) = self.connections.get_mut(&connection) else { return };
        let Some(lanes) = state.sessions.get_mut(&producer) else { return };
        lanes.remove(&lane);
        if lanes.is_empty() {
            state.sessions.remove(&producer);
            if let Some(usage) = self.principals.principals.get_mut(&name) {
                release(&mut usage.producers, producer);
            }
        }
    }

    /// Publishes `frame` at once if the rate of its principal allows it, and later if not.
    pub(crate) fn throttle(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        request: u64,
        mut frame: Publish,
    ) {
        let now = cx.now.monotonic;
        let name = self.name_of(connection).cloned();
        let usage = name.and_then(|name| self.principals.principals.get_mut(&name));
        let waits =
            |usage: &&mut Consumption| !usage.delayed.is_empty() || usage.paused_until() > now;
        let Some(usage) = usage.filter(waits) else {
            return self.publish(cx, connection, request, frame);
        };
        if usage.delayed_bytes >= DELAYED_BYTES_MAX {
            return self.refuse_publish(
                connection,
                request,
                frame.batch.count() as u16,
                Code::Busy,
            );
        }
        self.totals.pauses += u64::from(usage.delayed.is_empty());
        // A slice would keep the whole buffer of the connection alive.
        frame.batch = frame.batch.copied();
        let delayed = Delayed { connection, request, until: now + frame.deadline, frame };
        usage.delayed_bytes += delayed.bytes();
        usage.delayed.push_back(delayed);
        cx.timers.set_by(Timer::Quotas, now);
    }

    /// Whether the planted bug [`Bug::ThrottleExtensions`] strikes.
    pub(crate) fn drops_extensions(&self, cx: &Context, of: ConnectionId, frame: &Settle) -> bool {
        let usage = || self.principals.principals.get(self.name_of(of)?);
        cx.config.bugs.has(Bug::ThrottleExtensions)
            && usage().is_some_and(|usage| usage.paused_until() > cx.now.monotonic)
            && frame.items.iter().all(|item| matches!(item.action, SettleAction::Extend { .. }))
    }

    /// Publishes the delayed frames that the rates allow now, and refuses those that are too late.
    pub(crate) fn release_delayed(&mut self, cx: &mut Context) {
        let now = cx.now.monotonic;
        let waiting =
            self.principals.principals.iter().filter(|(_, usage)| usage.due_at().is_some());
        for name in waiting.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            let quotas = quotas_of(&cx.shards, &name);
            while let Some(usage) = self.principals.principals.get_mut(&name) {
                usage.follow(&quotas);
                let Some(Delayed { connection, request, frame, .. }) = usage.next_due(now) else {
                    usage.due_at().into_iter().for_each(|at| cx.timers.set_by(Timer::Quotas, at));
                    break;
                };
                if usage.paused_until() > now {
                    self.refuse_publish(
                        connection,
                        request,
                        frame.batch.count() as u16,
                        Code::Busy,
                    );
                } else {
                    self.publish(cx, connection, request, frame);
                }
            }
        }
    }

    /// Whether the principal of a connection is within [`REQUESTS_PER_SECOND`]. If so, a request
    /// of `bytes` is counted.
    pub(crate) fn admit_request(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        bytes: usize,
    ) -> bool {
        let name = self.name_of(connection).cloned();
        let usage = name.and_then(|name| self.principals.principals.get_mut(&name));
        let Some(Consumption { requests, .. }) = usage else { return true };
        let is_within = requests.paid_until <= now;
        if is_within {
            requests.charge(now, (1 + bytes / REQUEST_BYTES) as u64, REQUESTS_PER_SECOND);
        }
        is_within
    }

    /// Takes the memory for a subscription or a pull in so many shards. `Err`: why there is none.
    pub(super) fn reserve_consumer(
        &self,
        cx: &Context,
        connection: ConnectionId,
        shards: usize,
    ) -> Result<Reservation, String> {
        let account = &self.connections[&connection].account;
        let (count, _) = account.held(Budget::Consumers);
        // One node may lead the shards for the consumers of all nodes.
        let feeds = (shards * cx.shards.catalog().members.nodes.len()) as u64;
        let bytes = CONSUMER_BYTES + FEED_BYTES * feeds;
        let reserved = account.reserve(Budget::Consumers, cx.consumers_bytes_max(), bytes);
        reserved.filter(|_| count < SUBSCRIPTIONS_PER_PRINCIPAL_MAX as u64).ok_or_else(|| {
            format!(
                "this principal has as many subscriptions and open pulls at this node as it may: its share of the memory for them and their unsettled messages, and at most {SUBSCRIPTIONS_PER_PRINCIPAL_MAX}\nnext: spread its consumers over more nodes, or raise `limits.memory_mib` on all nodes"
            )
        })
    }

    /// Principals with three quarters of the connections or subscriptions that they can get here.
    pub(crate) fn principal_problems(&self, cx: &Context) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (name, usage) in &self.principals.principals {
            let mut warn = |items: &str, count: usize, action: &str| {
                problems.push(Problem {
                    kind: ProblemKind::ShareFilling,
                    node: Some(cx.me()),
                    what: format!("is near its limit of {items} for principal {name}"),
                    meaning: format!(
                        "the principal has {count}; at the limit, new ones are refused"
                    ),
                    action: format!("stop the client that leaks them, or {action}"),
                });
            };
            let connections = usage.connections.all.len();
            if quotas_of(&cx.shards, name).of(Quota::Connections) == 0
                && self.connection_slots.is_share_nearly_used(connections as u64)
            {
                let action = "replace its share by `swarmmq access quota NAME connections=NUMBER`";
                warn("connections", connections, action);
            }
            let (used, _) = usage.account.held(Budget::Consumers);
            let places = Share { max: SUBSCRIPTIONS_PER_PRINCIPAL_MAX as u64, used, own: None };
            let memory = usage.account.share(Budget::Consumers, cx.consumers_bytes_max());
            if places.is_nearly_used() || memory.is_nearly_used() {
                warn("subscriptions", used as usize, "spread its consumers over more nodes");
            }
        }
        problems
    }
}

impl Clients {
    /// Removes a closed connection and its delayed publishes.
    pub(crate) fn principal_disconnected(
        &mut self,
        cx: &Context,
        (task, connection): (TaskId, ConnectionId),
        name: &PrincipalName,
        sessions: &Sessions,
    ) {
        let Some(usage) = self.principals.principals.get_mut(name) else { return };
        usage.connections.set((task, connection), false);
        usage.delayed.retain(|delayed| delayed.connection != connection);
        usage.delayed_bytes = usage.delayed.iter().map(Delayed::bytes).sum();
        for producer in sessions.keys() {
            release(&mut usage.producers, *producer);
        }
        // Rate debts stay with the principal. Otherwise a new connection would clear them.
        let known = &cx.shards.catalog().access.principals;
        if usage.connections.all.is_empty() && !known.contains_key(name) {
            self.principals.principals.remove(name);
        }
    }

    /// Whether the principal of `connection` is ahead of its rates.
    pub(super) fn is_throttled(&self, cx: &Context, connection: ConnectionId) -> bool {
        let usage = self.name_of(connection).and_then(|name| self.principals.principals.get(name));
        usage.is_some_and(|usage| usage.paused_until() > cx.now.monotonic)
    }

    /// Counts an accepted frame of `messages` messages against the rates. Later frames wait for it.
    pub(crate) fn charge(
        &mut self,
        cx: &Context,
        connection: ConnectionId,
        messages: u64,
        bytes: u64,
    ) {
        let Some(name) = self.name_of(connection).cloned() else { return };
        let Some(usage) = self.principals.principals.get_mut(&name) else { return };
        usage.follow(&quotas_of(&cx.shards, &name));
        usage.messages.charge(cx.now.monotonic, messages, usage.rates[0]);
        usage.bytes.charge(cx.now.monotonic, bytes, usage.rates[1]);
    }

    /// Takes the memory for a publish of `bytes`: within the quota of its principal, and within its
    /// share of the node's memory for that.
    pub(super) fn reserve_publish(
        &self,
        cx: &Context,
        connection: ConnectionId,
        bytes: u64,
    ) -> Option<Reservation> {
        let (account, name) = (&self.connections[&connection].account, self.name_of(connection));
        let quota = name.map_or(0, |name| quotas_of(&cx.shards, name).of(Quota::InFlight));
        let (_, held_bytes) = account.held(Budget::Publishes);
        let reserved = account.reserve(Budget::Publishes, cx.capacity.in_flight_bytes_max(), bytes);
        reserved.filter(|_| quota == 0 || held_bytes + bytes <= quota)
    }

    /// Whether a connection may open a lane. If so, its producer is counted.
    pub(crate) fn opens(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        &LaneName { producer, id: lane, .. }: &LaneName,
    ) -> bool {
        let Some(name) = self.name_of(connection).cloned() else { return true };
        let max = quotas_of(&cx.shards, &name).of(Quota::Producers);
        let Some(usage) = self.principals.principals.get_mut(&name) else { return true };
        let Some(state) = self.connections.get_mut(&connection) else { return true };
        // Without a quota nothing is counted, so that nothing grows.
        if max == 0 {
            return true;
        }
        if !usage.producers.contains_key(&producer) && usage.producers.len() as u64 >= max {
            return false;
        }
        if !state.sessions.contains_key(&producer) {
            *usage.producers.entry(producer).or_default() += 1;
        }
        state.sessions.entry(producer).or_default().insert(lane);
        true
    }
}

fn release(producers: &mut BTreeMap<ProducerId, u32>, producer: ProducerId) {
    if let Some(count) = producers.get_mut(&producer) {
        *count -= 1;
        if *count == 0 {
            producers.remove(&producer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant::from_millis(10_000 + ms)
    }

    #[test]
    fn a_rate_is_enforced_over_time_with_a_burst_of_one_second() {
        let mut rate = Rate::default();
        rate.charge(at(0), 100, 100);
        assert!(rate.paid_until <= at(0), "a second's worth may come at once");
        rate.charge(at(0), 50, 100);
        assert_eq!(rate.paid_until, at(500), "the rest is waited for");
        rate.charge(at(500), 1000, 100);
        assert_eq!(rate.paid_until, at(10_500), "however much came");
        rate.charge(at(60_000), 100, 100);
        assert!(
            rate.paid_until <= at(60_000),
            "what was not used for long is no more than a second's worth"
        );
    }

    #[test]
    fn a_client_that_waits_for_each_pause_gets_exactly_its_rate() {
        let (mut rate, mut now, mut taken) = (Rate::default(), at(0), 0);
        while now < at(60_000) {
            rate.charge(now, 7, 100);
            taken += 7;
            now = now.max(rate.paid_until);
        }
        assert!((6_000..=6_110).contains(&taken), "{taken}");
    }

    #[test]
    fn without_a_rate_no_client_waits() {
        let mut rate = Rate::default();
        rate.charge(at(0), u64::MAX, 1);
        assert!(rate.paid_until > at(1_000_000));
        rate.charge(at(1), u64::MAX, 0);
        assert!(rate.paid_until < at(0), "the quota was taken back");
    }
}
