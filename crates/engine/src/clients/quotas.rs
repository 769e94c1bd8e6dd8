//! What a principal uses of this node, and how its quotas are enforced.
//!
//! Rates are enforced without a queue. The node accepts what has arrived, then stops reading the
//! connections of that principal until its rate allows more. TCP then slows down that sender and no
//! other. Meanwhile the node sends keepalives to the waiting clients. Requests beyond the limits
//! for connections, producers and bytes in flight are refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_protocol::{
    access::{PrincipalName, Quota, Quotas},
    frame::Pong,
    id::{ProducerId, ShardId},
    time::Instant,
};

use crate::{
    clients::Clients,
    node::{ConnectionId, context::Context, shards::Shards},
};

/// Burst after a pause: as much as the rate allows in this time.
const BURST: Duration = Duration::from_secs(1);
/// Pause between keepalives to clients that are not being read. Clients disconnect from a node that
/// is silent for longer.
const ALIVE_PAUSE: Duration = Duration::from_millis(200);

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

/// What one principal uses of this node.
#[derive(Debug, Default)]
struct Usage {
    connections: BTreeSet<ConnectionId>,
    in_flight_bytes: u64,
    /// Producers with open sessions, and the number of connections they use.
    producers: BTreeMap<ProducerId, u32>,
    messages: Rate,
    bytes: Rate,
    /// Time of the next keepalive to its clients.
    next_keepalive: Instant,
}

impl Usage {
    fn paused_until(&self) -> Instant {
        self.messages.paid_until.max(self.bytes.paid_until)
    }
}

/// All principals with connections here, except root, which has no quotas. Limited by the number of
/// principals.
#[derive(Debug, Default)]
pub(crate) struct PrincipalUsage {
    principals: BTreeMap<PrincipalName, Usage>,
}

impl PrincipalUsage {
    /// Number of connections that a principal has here.
    pub(crate) fn connections(&self, name: &PrincipalName) -> u64 {
        self.principals.get(name).map_or(0, |usage| usage.connections.len() as u64)
    }
}

/// Producers of one connection with open sessions, and the shards of these.
pub(crate) type Sessions = BTreeMap<ProducerId, BTreeSet<ShardId>>;

impl Shards {
    fn quotas_of(&self, name: &PrincipalName) -> Quotas {
        let principals = &self.cluster_shard().state().catalog.access.principals;
        principals.get(name).map(|principal| principal.quotas).unwrap_or_default()
    }
}

impl Clients {
    /// Counts a new connection of a principal.
    pub(crate) fn principal_connected(&mut self, connection: ConnectionId, name: &PrincipalName) {
        self.principals.principals.entry(name.clone()).or_default().connections.insert(connection);
    }

    /// Adds `more` to the bytes in flight and subtracts `less`.
    pub(crate) fn count_in_flight(&mut self, connection: ConnectionId, more: u64, less: u64) {
        let Some(name) = self.name_of(connection).cloned() else { return };
        if let Some(usage) = self.principals.principals.get_mut(&name) {
            usage.in_flight_bytes = usage.in_flight_bytes + more - less;
        }
    }

    /// Removes a closed session.
    pub(crate) fn closes(
        &mut self,
        connection: ConnectionId,
        producer: ProducerId,
        shard: ShardId,
    ) {
        let Some(name) = self.name_of(connection).cloned() else { return };
        let Some(state) = self.connections.get_mut(&connection) else { return };
        let Some(shards) = state.sessions.get_mut(&producer) else { return };
        shards.remove(&shard);
        if shards.is_empty() {
            state.sessions.remove(&producer);
            if let Some(usage) = self.principals.principals.get_mut(&name) {
                release(&mut usage.producers, producer);
            }
        }
    }

    /// Sends keepalives to clients that are paused, because the node does not read their pings.
    pub(crate) fn send_keepalives(&mut self, cx: &mut Context) {
        let mut waiting = Vec::new();
        for usage in self
            .principals
            .principals
            .values_mut()
            .filter(|usage| usage.next_keepalive <= cx.now.monotonic)
        {
            if usage.paused_until() > cx.now.monotonic {
                usage.next_keepalive = cx.now.monotonic + ALIVE_PAUSE;
                waiting.extend(usage.connections.iter().copied());
            } else {
                usage.next_keepalive = Instant(u64::MAX);
            }
        }
        waiting.into_iter().for_each(|connection| self.send(connection, 0, &Pong));
    }

    /// Time of the next call of [`Node::send_keepalives`].
    pub(crate) fn keepalive_wake(&self) -> Option<Instant> {
        let principals = self.principals.principals.values();
        let waiting = principals.filter(|usage| usage.next_keepalive < usage.paused_until());
        waiting.map(|usage| usage.next_keepalive).min()
    }
}

impl Clients {
    /// Removes a closed connection and its bytes in flight.
    pub(crate) fn principal_disconnected(
        &mut self,
        cx: &Context,
        connection: ConnectionId,
        name: &PrincipalName,
        bytes: u64,
        sessions: &Sessions,
    ) {
        let Some(usage) = self.principals.principals.get_mut(name) else { return };
        usage.connections.remove(&connection);
        usage.in_flight_bytes -= bytes;
        for producer in sessions.keys() {
            release(&mut usage.producers, *producer);
        }
        // Rate debts stay with the principal. Otherwise a new connection would clear them.
        let known = &cx.shards.cluster_shard().state().catalog.access.principals;
        if is_unused(&self.principals.principals[name]) && !known.contains_key(name) {
            self.principals.principals.remove(name);
        }
    }

    /// Counts a received frame of `messages` messages against the rates. The frame is accepted in
    /// any case.
    pub(crate) fn charge(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        messages: u64,
        bytes: u64,
    ) {
        let Some(name) = self.name_of(connection).cloned() else { return };
        let quotas = cx.shards.quotas_of(&name);
        let Some(usage) = self.principals.principals.get_mut(&name) else { return };
        let was_paused = usage.paused_until() > cx.now.monotonic;
        usage.messages.charge(cx.now.monotonic, messages, quotas.of(Quota::Messages));
        usage.bytes.charge(cx.now.monotonic, bytes, quotas.of(Quota::Bytes));
        if !was_paused && usage.paused_until() > cx.now.monotonic {
            self.totals.pauses += 1;
            usage.next_keepalive = cx.now.monotonic + ALIVE_PAUSE;
        }
    }

    /// Time until which a connection must not be read. `None`: it may be read.
    pub fn paused_until(&self, now: Instant, connection: ConnectionId) -> Option<Instant> {
        let usage = self.principals.principals.get(self.name_of(connection)?)?;
        Some(usage.paused_until()).filter(|until| *until > now)
    }

    /// Whether a principal may have `bytes` more in flight here.
    pub(crate) fn has_capacity_in_flight(
        &self,
        cx: &Context,
        connection: ConnectionId,
        bytes: u64,
    ) -> bool {
        let Some(name) = self.name_of(connection) else { return true };
        let max = cx.shards.quotas_of(name).of(Quota::InFlight);
        let used = self.principals.principals.get(name).map_or(0, |usage| usage.in_flight_bytes);
        max == 0 || used + bytes <= max
    }

    /// Whether a connection may open a session of `producer`. If so, the session is counted.
    pub(crate) fn opens(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        producer: ProducerId,
        shard: ShardId,
    ) -> bool {
        let Some(name) = self.name_of(connection).cloned() else { return true };
        let max = cx.shards.quotas_of(&name).of(Quota::Producers);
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
        state.sessions.entry(producer).or_default().insert(shard);
        true
    }
}

fn is_unused(usage: &Usage) -> bool {
    usage.connections.is_empty()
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
