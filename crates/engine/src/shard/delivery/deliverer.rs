//! Sends the next messages of one group to its consumers, one turn at a time.

use std::collections::BTreeMap;

use bytes::Bytes;
use swarmmq_protocol::{
    envelope,
    history::TraceReason,
    id::{Address, GroupName, Offset},
    policy::HistorySettings,
    time::{Instant, WallTime},
};

use super::{
    Delivered, Lease, Member, Needs, Run, SubscriberId, WAITING_FOR_KEY_MAX, observer::COPY_TIME,
};
use crate::{
    bug::{Bug, Bugs},
    shard::{
        cache::{Cache, Fetched},
        credit::Credits,
        event::{Event, Order},
        queue::{Group, Queue},
        state::{NOWHERE, State},
        traces,
    },
};

/// Sealed bytes after which a group's turn ends and the next group is served.
const TURN_BYTES: u64 = 64 << 10;

/// How a turn of a group ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Looked {
    /// No consumer can take a message, or there is no new message.
    Nothing,
    /// All messages were checked: none is left for a first delivery.
    All,
    /// Deliveries wait for credit, for bytes from the disk or for the horizon in the log.
    Waits,
    /// More messages can go out after the other groups had their turn.
    TurnOver,
}

/// Inputs that are the same for all groups served in one round.
pub(super) struct Round<'a> {
    pub(super) now: Instant,
    pub(super) wall: WallTime,
    pub(super) tracing: &'a HistorySettings,
    pub(super) state: &'a State,
    pub(super) cache: &'a Cache,
    pub(super) ahead: u64,
    pub(super) bugs: Bugs,
    pub(super) members: &'a BTreeMap<SubscriberId, Member>,
}

impl Round<'_> {
    /// Gives a group one turn.
    pub(super) fn serve(
        &self,
        key: &(Address, GroupName),
        run: &mut Run,
        credits: &mut Credits,
        out: &mut Vec<Delivered>,
        needs: &mut Needs,
    ) -> Looked {
        if run.lease_holders.is_due()
            && let Some(group) =
                self.state.queues.get(&key.0).and_then(|queue| queue.groups.get(&key.1))
        {
            let present: Vec<_> = run.present(self.members).collect();
            let lease_holders = run.lease_holders.renew(&group.lease_holders, &present);
            let named = |lease_holders| Event::LeaseHolders {
                address: key.0.clone(),
                group: key.1.clone(),
                lease_holders,
            };
            needs.events.extend(lease_holders.map(named));
        }
        if !run.observers.is_empty() {
            self.show(key, run, credits, out, needs);
        }
        // New messages have new offsets and returned ones are in `ready`, so usually there is
        // nothing to search for.
        if run.ready.is_empty() && run.looked_to == Some(self.state.next_offset) {
            run.patience_ends = None;
            return Looked::Nothing;
        }
        if self.next_subscriber(run, credits).is_none() {
            return Looked::Nothing;
        }
        let Some(queue) = self.state.queues.get(&key.0) else { return Looked::Nothing };
        let Some(group) = queue.groups.get(&key.1) else { return Looked::Nothing };
        let mut deliverer = Deliverer { round: self, queue, group, name: &key.1, sent_bytes: 0 };
        let inspected = deliverer.run(run, credits, out, needs);
        run.looked_to = (inspected == Looked::All).then_some(self.state.next_offset);
        inspected
    }

    fn show(
        &self,
        key: &(Address, GroupName),
        run: &mut Run,
        credits: &mut Credits,
        out: &mut Vec<Delivered>,
        needs: &mut Needs,
    ) {
        let Some(queue) = self.state.queues.get(&key.0) else { return };
        let Some(group) = queue.groups.get(&key.1) else { return };
        let mut deliverer = Deliverer { round: self, queue, group, name: &key.1, sent_bytes: 0 };
        deliverer.show(run, credits, out, needs);
    }

    /// The subscription that receives the next message, in rotation. Skips consumers that have
    /// enough messages while others make progress.
    fn next_subscriber(&self, run: &mut Run, credits: &Credits) -> Option<SubscriberId> {
        run.patience_ends = None;
        let is_alone = run.subscribers.len() < 2;
        let has_enough = |run: &Run, subscriber: &SubscriberId| {
            !is_alone && run.paces.has_enough(self.now, self.members[subscriber].consumer)
        };
        let mut other = None;
        for _ in 0..run.subscribers.len() {
            let first = *run.subscribers.front()?;
            if credits.allows(first) {
                if !has_enough(run, &first) {
                    return Some(first);
                }
                other.get_or_insert(first);
            }
            run.subscribers.rotate_left(1);
        }
        let other = other?;
        run.patience_ends = run.paces.patience_ends(self.now);
        run.patience_ends.is_none().then_some(other)
    }
}

/// One turn of one group.
struct Deliverer<'a> {
    round: &'a Round<'a>,
    queue: &'a Queue,
    group: &'a Group,
    name: &'a GroupName,
    sent_bytes: u64,
}

impl Deliverer<'_> {
    fn run(
        &mut self,
        run: &mut Run,
        credits: &mut Credits,
        out: &mut Vec<Delivered>,
        needs: &mut Needs,
    ) -> Looked {
        let awaited = if self.queue.order == Order::Total { run.awaited() } else { None };
        let must_wait = |offset: u64| awaited.is_some_and(|oldest| offset > oldest);
        loop {
            let Some(subscriber) = self.round.next_subscriber(run, credits) else {
                return Looked::Waits;
            };
            let Some(offset) = run.ready.first().copied() else { break };
            if !self.queue.messages.contains_key(&offset) || !self.group.wants(offset) {
                run.ready.remove(&offset);
                continue;
            }
            if must_wait(offset) {
                return Looked::Waits;
            }
            if self.is_over() {
                return Looked::TurnOver;
            }
            if !self.send(run, subscriber, offset, credits, out, needs) {
                return Looked::Waits;
            }
            run.ready.remove(&offset);
        }
        let mut is_over = false;
        let from = run.next.max(self.group.floor);
        for (offset, message) in self.queue.messages.range(from..) {
            let offset = *offset;
            if !self.group.wants(offset) {
                run.next = offset + 1;
                continue;
            }
            is_over = self.is_over();
            if is_over {
                break;
            }
            let Some(subscriber) = self.round.next_subscriber(run, credits) else { break };
            if must_wait(offset)
                || offset >= self.group.horizon && !self.round.bugs.has(Bug::SkipHorizon)
            {
                break;
            }
            if run.waiting_for_key >= WAITING_FOR_KEY_MAX {
                break;
            }
            if let (Order::Key, Some(key)) = (self.queue.order, message.key)
                && !self.round.bugs.has(Bug::IgnoreKeyLocks)
                && !run.lock_key(key, offset)
            {
                run.next = offset + 1;
                continue;
            }
            if !self.send(run, subscriber, offset, credits, out, needs) {
                break;
            }
            run.next = offset + 1;
        }
        self.request_horizon(run, needs);
        let is_all = self.queue.messages.last_key_value().is_none_or(|(last, _)| *last < run.next);
        match (is_all, is_over) {
            (true, _) => Looked::All,
            (false, true) => Looked::TurnOver,
            (false, false) => Looked::Waits,
        }
    }

    fn is_over(&self) -> bool {
        self.sent_bytes >= TURN_BYTES
    }

    /// Requests a higher horizon ahead of time, so that deliveries rarely wait for the log.
    fn request_horizon(&self, run: &mut Run, needs: &mut Needs) {
        let requested = run.horizon_requested.max(self.group.horizon);
        let last = self.queue.messages.last_key_value().map_or(0, |(offset, _)| *offset + 1);
        // Offsets in between belong to other addresses or were skipped by a shard that restarted
        // empty. Usually no message lies ahead.
        let ahead =
            if run.next < last { self.queue.messages.range(run.next..).next() } else { None };
        let next = ahead.map_or(run.next, |(offset, _)| *offset);
        if last > requested
            || (next + self.round.ahead / 2 > requested && next + self.round.ahead > requested)
        {
            let upto = next.max(self.group.horizon) + self.round.ahead;
            if upto > requested {
                run.horizon_requested = upto;
                let (address, group) = (self.queue.address.clone(), self.name.clone());
                needs.events.push(Event::Horizon { address, group, upto: Offset(upto) });
            }
        }
    }

    /// The payload of a message. `None`: it is not in memory. A read is requested unless the
    /// payload is missing.
    fn fetch(&self, offset: u64, needs: &mut Needs) -> Option<Bytes> {
        let message = &self.queue.messages[&offset];
        if message.place == NOWHERE {
            // The payload is being repaired from another replica.
            return None;
        }
        match self.round.cache.get(message.place, message.length) {
            Fetched::Missing => {
                needs.reads.push((message.place, message.length));
                None
            }
            Fetched::Written(sealed) => Some(sealed),
            Fetched::Read(sealed) => {
                if crate::log::crc32c(&sealed) != message.crc
                    && !self.round.bugs.has(Bug::SkipReadCheck)
                {
                    needs.corrupt.push((self.queue.address.clone(), Offset(offset)));
                    return None;
                }
                Some(sealed)
            }
        }
    }

    /// Sends copies to observers as far as their credit allows.
    fn show(
        &mut self,
        run: &mut Run,
        credits: &mut Credits,
        out: &mut Vec<Delivered>,
        needs: &mut Needs,
    ) {
        for (subscriber, next) in run.observers.all() {
            for (offset, message) in self.queue.messages.range(next.max(self.group.floor)..) {
                if !self.group.wants(*offset) {
                    continue;
                }
                if !credits.allows(subscriber) {
                    break;
                }
                let Some(sealed) = self.fetch(*offset, needs) else { break };
                let attempt = self.group.attempt(*offset);
                run.observers.shown(self.round.now, subscriber, *offset, attempt);
                credits.spend(subscriber, message.length);
                let failures = self.group.failures(*offset);
                let (offset, reason) = (Offset(*offset), message.dead_reason());
                out.push(Delivered {
                    subscriber,
                    offset,
                    attempt,
                    failures,
                    lease: COPY_TIME,
                    reason,
                    sealed,
                });
            }
        }
    }

    /// Leases and sends one message. Returns false if its payload is not in memory; the group's
    /// deliveries then wait for it.
    fn send(
        &mut self,
        run: &mut Run,
        subscriber: SubscriberId,
        offset: u64,
        credits: &mut Credits,
        out: &mut Vec<Delivered>,
        needs: &mut Needs,
    ) -> bool {
        let Some(sealed) = self.fetch(offset, needs) else { return false };
        let message = &self.queue.messages[&offset];
        let lease = self.queue.settings.lease;
        let expires_at = self.round.now + lease;
        let attempt = self.group.attempt(offset);
        let Member { consumer, route, reports_begun, .. } = self.round.members[&subscriber];
        let (named, tracing) = (envelope::identify(&sealed), self.round.tracing);
        let chosen =
            named.and_then(|(id, is_requested)| traces::reason_to_trace(id, is_requested, tracing));
        let has_failed = attempt.0 > 1 || message.accepted_as.0 != offset;
        let traced = match chosen {
            Some(TraceReason::Sampled) | None if has_failed => Some(TraceReason::Failed),
            _ => chosen
                .or_else(|| traces::slow(self.round.wall.since(message.published_at), tracing)),
        };
        if !has_failed {
            let exemplar = chosen.and(named).map(|(id, _)| (id, self.round.wall));
            // Both times are cut to milliseconds. Zero would claim less than 0.1 ms.
            let waited = self
                .round
                .wall
                .since(message.published_at)
                .max(std::time::Duration::from_micros(501));
            needs.waits.add(Some(&self.queue.address), waited, exemplar);
        }
        let before = run.leases.insert(
            offset,
            Lease {
                subscriber,
                route,
                consumer,
                attempt,
                since: self.round.now,
                expires_at,
                is_claimed: false,
                id: named.map(|(id, _)| id),
                traced,
                begun: false,
                reports_begun,
                is_joint: false,
                ending: None,
            },
        );
        assert!(before.is_none(), "a message has one lease per group");
        if traced.is_some() {
            needs.traced.push((subscriber, run.leases[&offset].trace(offset)));
        }
        run.deadlines.insert((expires_at, offset));
        run.paces.sent(self.round.now, consumer);
        let at = run.subscribers.iter().position(|other| *other == subscriber);
        run.subscribers.rotate_left(at.map_or(0, |at| at + 1));
        credits.spend(subscriber, message.length);
        self.sent_bytes += u64::from(message.length);
        let (failures, reason) = (self.group.failures(offset), message.dead_reason());
        let offset = Offset(offset);
        out.push(Delivered { subscriber, offset, attempt, failures, lease, reason, sealed });
        true
    }
}
