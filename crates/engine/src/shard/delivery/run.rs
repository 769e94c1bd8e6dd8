//! The volatile state of one group under one leader: subscriptions, leases and key locks.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem::Discriminant,
};

use swarmmq_protocol::{
    history::TraceReason,
    id::{Attempt, ConsumerId, GroupName, KeyHash, MessageId},
    limits::LEASE,
    time::Instant,
};

use super::{
    Expired, LeaseTrace, Member, RETURNED_AT_ONCE_MAX, Route, Settlement, SubscriberId,
    observer::Observers, pace::Paces,
};
use crate::{
    bug::Bugs,
    shard::{
        event::{Order, Returned},
        lease_holders::{LeaseHolders, Reclaim},
        queue::Queue,
    },
};

/// Consumers of one group whose latest subscription is remembered. Beyond that, consumers without
/// subscription and leases are forgotten.
const CONSUMERS_RANKED_MAX: usize = 4096;

#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    pub(super) subscriber: SubscriberId,
    pub(super) route: Route,
    pub(super) consumer: ConsumerId,
    pub(super) attempt: Attempt,
    pub(super) since: Instant,
    pub(super) expires_at: Instant,
    /// Granted in an earlier term and reclaimed in this one.
    pub(super) is_claimed: bool,
    /// The application has taken the message out of its client.
    pub(super) begun: bool,
    /// The leader learns which messages the application has begun: from the client, or from its
    /// node when the connection closed.
    pub(super) reports_begun: bool,
    /// Ends together with the other leases of its consumer.
    pub(super) is_joint: bool,
    /// What ends the lease: proposed, but not committed yet.
    pub(super) ending: Option<Ending>,
    /// `None`: an earlier leader has delivered the message.
    pub(super) id: Option<MessageId>,
    /// Why the steps of the message are recorded, if they are.
    pub(super) traced: Option<TraceReason>,
}

impl Lease {
    pub(super) fn trace(&self, offset: u64) -> LeaseTrace {
        let Self { id, traced: reason, consumer, route: (gateway, _), attempt, since, .. } = *self;
        LeaseTrace { offset, id, reason, consumer, gateway, attempt, since }
    }
}

/// What ends a lease. No client is notified before it is committed. If the term ends first, the
/// holder reclaims the message from the next leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// A settlement by its consumer.
    Settlement(Discriminant<Settlement>),
    /// Expiry, or a reclaim after the end of the reclaim window.
    Time,
}

#[derive(Debug, Default)]
pub(super) struct KeyLock {
    pub(super) holder: u64,
    pub(super) waiting: VecDeque<u64>,
}

/// One group under one leader.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) subscribers: VecDeque<SubscriberId>,
    /// Subscriptions that receive messages once the logged lease holders include their consumers.
    pub(super) unnamed: Vec<SubscriberId>,
    pub(super) lease_holders: Reclaim,
    /// The search for first deliveries continues at this offset.
    pub(super) next: u64,
    /// The shard's next offset when that search last found nothing more.
    pub(super) looked_to: Option<u64>,
    /// Messages to deliver again now.
    pub(super) ready: BTreeSet<u64>,
    /// Messages to deliver again later, with their time.
    pub(super) delayed: BTreeSet<(Instant, u64)>,
    pub(super) leases: BTreeMap<u64, Lease>,
    /// When leases expire. Leases that are being ended have no entry.
    pub(super) deadlines: BTreeSet<(Instant, u64)>,
    /// Messages that a consumer of the previous term may hold.
    pub(super) doubtful: BTreeSet<u64>,
    pub(super) reclaim_until: Instant,
    /// Messages being returned: proposed, but not committed yet.
    pub(super) leaving: BTreeSet<u64>,
    pub(super) keys: BTreeMap<KeyHash, KeyLock>,
    pub(super) waiting_for_key: usize,
    pub(super) horizon_requested: u64,
    /// Latest subscription of each consumer that joined, with its route.
    pub(super) youngest: BTreeMap<ConsumerId, (u64, Route)>,
    /// Consumers whose connections are closed and that can still return for their messages.
    pub(super) lost: BTreeSet<ConsumerId>,
    pub(super) paces: Paces,
    pub(super) observers: Observers,
    /// Until then, messages wait for consumers that made progress recently.
    pub(super) patience_ends: Option<Instant>,
}

/// Position of a subscription among those of the same consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rank {
    /// The latest one, requested by the consumer itself.
    Youngest,
    /// The latest one, repeated by its node.
    Again,
    /// An older one that the consumer has abandoned.
    Older,
}

impl Run {
    /// A group without subscriptions, as a new leader finds it.
    ///
    /// * `next`: the first message that no earlier leader can have delivered.
    /// * `reclaim_until`: end of the time in which consumers can reclaim their messages.
    pub(super) fn new(
        lease_holders: Reclaim,
        next: u64,
        reclaim_until: Instant,
        horizon: u64,
    ) -> Self {
        Self {
            subscribers: VecDeque::new(),
            unnamed: Vec::new(),
            lease_holders,
            next,
            looked_to: None,
            ready: BTreeSet::new(),
            delayed: BTreeSet::new(),
            leases: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            doubtful: BTreeSet::new(),
            reclaim_until,
            leaving: BTreeSet::new(),
            keys: BTreeMap::new(),
            waiting_for_key: 0,
            horizon_requested: horizon,
            youngest: BTreeMap::new(),
            lost: BTreeSet::new(),
            paces: Paces::default(),
            observers: Observers::default(),
            patience_ends: None,
        }
    }

    /// When [`Self::wake`] has work to do next.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        let doubtful = (!self.doubtful.is_empty()).then_some(self.reclaim_until);
        let delayed = self.delayed.first().map(|(at, _)| *at);
        let deadline = self.deadlines.first().map(|(at, _)| *at);
        let times = [doubtful, delayed, deadline, self.patience_ends, self.observers.next_wake()];
        times.into_iter().flatten().min()
    }

    /// Makes delayed messages ready. Returns messages whose leases ended or that no consumer
    /// reclaimed in time.
    pub(super) fn wake(
        &mut self,
        now: Instant,
        queue: Option<&Queue>,
        group: &GroupName,
        bugs: Bugs,
        expired: &mut Vec<Expired>,
    ) -> Vec<Returned> {
        while let Some((at, offset)) = self.delayed.first().copied()
            && at <= now
        {
            self.delayed.pop_first();
            self.ready.insert(offset);
        }
        self.patience_ends = self.patience_ends.filter(|until| *until > now);
        self.observers.expire(now, expired);
        let lease = queue.map_or(LEASE, |queue| queue.settings.lease);
        let is_whole = queue.is_some_and(|queue| queue.order == Order::Total);
        let mut returned = self.expire(now, lease, is_whole, bugs);
        let durable = queue.and_then(|queue| queue.groups.get(group));
        if let Some(durable) = durable.filter(|_| now >= self.reclaim_until) {
            while returned.len() < RETURNED_AT_ONCE_MAX
                && let Some(offset) = self.doubtful.pop_first()
            {
                self.leaving.insert(offset);
                returned.push(Returned::unprocessed(offset, durable.attempt(offset)));
            }
        }
        returned
    }

    pub(super) fn rank(
        &mut self,
        members: &BTreeMap<SubscriberId, Member>,
        consumer: ConsumerId,
        order: u64,
        route: Route,
    ) -> Rank {
        match self.youngest.get(&consumer) {
            Some((known, _)) if order < *known => return Rank::Older,
            Some(known) if *known == (order, route) => return Rank::Again,
            _ => {}
        }
        if self.youngest.len() >= CONSUMERS_RANKED_MAX {
            // A late join cannot harm a consumer without subscription and leases. For one with a
            // subscription it would stop the deliveries.
            let concerned: BTreeSet<ConsumerId> =
                self.present(members).map(|(known, _)| known).collect();
            self.youngest.retain(|known, _| concerned.contains(known));
        }
        self.youngest.insert(consumer, (order, route));
        Rank::Youngest
    }

    /// Consumers that have a subscription or hold a lease, each with its latest subscription
    /// number.
    pub(super) fn present(
        &self,
        members: &BTreeMap<SubscriberId, Member>,
    ) -> impl Iterator<Item = (ConsumerId, u64)> {
        let fed = self.subscribers.iter().chain(&self.unnamed);
        let fed = fed.map(|subscriber| (members[subscriber].consumer, members[subscriber].order));
        let youngest = |consumer| self.youngest.get(&consumer).map_or(0, |(order, _)| *order);
        fed.chain(self.leases.values().map(move |lease| (lease.consumer, youngest(lease.consumer))))
    }

    /// Whether `consumer` has a subscription that receives messages now or later.
    pub(super) fn is_present(
        &self,
        members: &BTreeMap<SubscriberId, Member>,
        consumer: ConsumerId,
    ) -> bool {
        let mut fed = self.subscribers.iter().chain(&self.unnamed);
        fed.any(|subscriber| members[subscriber].consumer == consumer)
    }

    /// Starts deliveries to the subscriptions whose consumers are logged as lease holders.
    pub(super) fn seat(
        &mut self,
        members: &BTreeMap<SubscriberId, Member>,
        lease_holders: &LeaseHolders,
    ) {
        for subscriber in std::mem::take(&mut self.unnamed) {
            let Member { consumer, order, .. } = members[&subscriber];
            if self.lease_holders.admits(lease_holders, consumer, order) {
                self.subscribers.push_back(subscriber);
            } else {
                self.unnamed.push(subscriber);
                self.lease_holders.changed();
            }
        }
    }

    pub(super) fn lock_key(&mut self, key: KeyHash, offset: u64) -> bool {
        match self.keys.get_mut(&key) {
            None => {
                self.keys.insert(key, KeyLock { holder: offset, waiting: VecDeque::new() });
                true
            }
            Some(lock) if lock.holder == offset => true,
            Some(lock) => {
                lock.waiting.push_back(offset);
                self.waiting_for_key += 1;
                false
            }
        }
    }

    /// Gives the key to a message that a consumer holds.
    ///
    /// A new leader does not know which message of a key was delivered, and first takes the oldest.
    /// A redriven one can be older than the one that a consumer then claims.
    pub(super) fn hold_key(&mut self, key: KeyHash, offset: u64) {
        let Some(lock) = self.keys.get_mut(&key) else {
            self.keys.insert(key, KeyLock { holder: offset, waiting: VecDeque::new() });
            return;
        };
        if lock.holder == offset || self.leases.contains_key(&lock.holder) {
            return;
        }
        let before = lock.waiting.len();
        lock.waiting.retain(|waiting| *waiting != offset);
        self.ready.remove(&lock.holder);
        lock.waiting.push_front(std::mem::replace(&mut lock.holder, offset));
        self.waiting_for_key = self.waiting_for_key + lock.waiting.len() - before;
    }

    /// Forgets a message that the group has settled or that was removed. The next message of its
    /// key becomes ready.
    pub(super) fn forget(&mut self, offset: u64, key: Option<KeyHash>) {
        if let Some(lease) = self.leases.remove(&offset) {
            self.deadlines.remove(&(lease.expires_at, offset));
        }
        self.leaving.remove(&offset);
        self.doubtful.remove(&offset);
        self.ready.remove(&offset);
        let Some(key) = key else { return };
        let Some(lock) = self.keys.get_mut(&key) else { return };
        if lock.holder != offset {
            // After a change of leaders, a consumer can hold a message that waits behind a redriven
            // one of the same key.
            let before = lock.waiting.len();
            lock.waiting.retain(|waiting| *waiting != offset);
            self.waiting_for_key -= before - lock.waiting.len();
            return;
        }
        match lock.waiting.pop_front() {
            Some(next) => {
                self.waiting_for_key -= 1;
                lock.holder = next;
                // A consumer can hold it already, see above.
                let is_held = self.leases.contains_key(&next);
                if !is_held && !self.doubtful.contains(&next) && !self.leaving.contains(&next) {
                    self.ready.insert(next);
                }
            }
            None => {
                self.keys.remove(&key);
            }
        }
    }

    pub(super) fn holds_key(&self, offset: u64, key: Option<KeyHash>) -> bool {
        key.is_none_or(|key| self.keys.get(&key).is_none_or(|lock| lock.holder == offset))
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::NodeId;

    use super::*;

    /// Messages 1 to 3 of one key, at a new leader.
    fn three_of_a_key() -> (Run, KeyHash) {
        let mut run = Run::new(Reclaim::new(&LeaseHolders::default()), 0, Instant(0), 0);
        let key = KeyHash([7; 16]);
        assert!(run.lock_key(key, 1) && !run.lock_key(key, 2) && !run.lock_key(key, 3));
        (run, key)
    }

    fn lease() -> Lease {
        Lease {
            id: None,
            traced: None,
            subscriber: SubscriberId(1),
            route: (NodeId(1), 1),
            consumer: ConsumerId(1),
            attempt: Attempt(1),
            since: Instant(0),
            expires_at: Instant(1),
            is_claimed: true,
            begun: false,
            reports_begun: true,
            is_joint: false,
            ending: None,
        }
    }

    /// Found by the simulator: after a change of leaders, a redriven message was delivered although
    /// a consumer had reclaimed a newer one of the same key.
    #[test]
    fn an_older_message_waits_for_the_claimed_one_of_its_key() {
        let (mut run, key) = three_of_a_key();
        run.leases.insert(2, lease());
        run.hold_key(key, 2);
        assert!(run.holds_key(2, Some(key)) && !run.holds_key(1, Some(key)));
        assert_eq!(run.waiting_for_key, 2);
        run.forget(2, Some(key));
        assert_eq!((&run.ready, run.waiting_for_key), (&[1].into(), 1));
        run.forget(1, Some(key));
        assert_eq!((&run.ready, run.waiting_for_key), (&[3].into(), 0));
    }

    /// Found by the simulator: after a change of leaders, a consumer reclaimed a message that
    /// waited behind a redriven one of the same key. When that one was settled, the other was
    /// delivered although it was leased.
    #[test]
    fn a_message_that_a_consumer_holds_is_not_ready_when_its_key_is_free() {
        let (mut run, key) = three_of_a_key();
        run.leases.insert(2, lease());
        run.forget(1, Some(key));
        assert!(run.ready.is_empty());
        run.forget(2, Some(key));
        assert_eq!(run.ready, [3].into());
    }
}
