//! Who is next: the rules that concern several messages of a group (promise P3).
//!
//! Limits are judged wherever a history has a [`Call::Limited`]. Turns need the order of all
//! leases, and so a [`Call::AllLeasesSeen`]. A message counts as waiting only if it certainly was,
//! so the rules are exact for operations that do not overlap. None of them knows of a leader (P2).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    history::{
        Call, Delivery, DeliveryId, Limits, MessageId, Operation, Order, Outcome, Priority,
        Settlement,
    },
    queue::DELAY_ERROR,
};

/// The deliveries of each priority among [`ROUND`] in a row, while all three wait.
const WEIGHTS: [(Priority, usize); 3] =
    [(Priority::High, 9), (Priority::Normal, 3), (Priority::Low, 1)];
const ROUND: usize = 13;

/// The name of a broken rule, and one line for people.
pub(crate) type Broken = (&'static str, String);

/// Why a message waited for a lease. With order `key` all count as new.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    New,
    /// It was given back unprocessed.
    Returned,
    /// It failed or was deferred, between these two times.
    Retry(Duration, Duration),
}

/// One delivery, with all that the history says about its message.
#[derive(Debug)]
struct Lease<'a> {
    delivery: &'a Delivery,
    /// It began between these two times.
    invoked: Duration,
    completed: Duration,
    key: Option<&'a str>,
    priority: Priority,
    /// The message was stored by this time.
    stored_by: Duration,
    /// The confirmed settlement that ended it, with the earliest and the latest time.
    end: Option<(Settlement, Duration, Duration)>,
    /// Its holder has tried to give it back unprocessed.
    is_released: bool,
    /// Its job started between these two times, while the limits held.
    started: Option<(Duration, Duration)>,
}

/// Returns the first breach of each rule in each shard. `operations` are those of one address.
pub(crate) fn check(operations: &[&Operation], order: Order) -> Vec<Broken> {
    let mut broken = Vec::new();
    for span in operations {
        let (Call::Limited(group, _) | Call::AllLeasesSeen { group, .. }) = &span.call else {
            continue;
        };
        for leases in leases_by_shard(operations, group, span).values() {
            let found = match span.call {
                Call::Limited(_, limits) => {
                    vec![rate(leases, limits), job_rate(leases, limits), per_key(leases, limits)]
                }
                Call::AllLeasesSeen { may_limit_keys, .. } => {
                    let all = Succession::new(leases, order, may_limit_keys);
                    vec![all.priorities(), all.keys(), all.retries()]
                }
                _ => unreachable!("matched above"),
            };
            let about = |(rule, what)| (rule, format!("{} {group}: {what}", span.address));
            broken.extend(found.into_iter().flatten().map(about));
        }
    }
    broken
}

/// The leases of `group` that certainly began during `span`. Each shard is a queue of its own.
fn leases_by_shard<'a>(
    operations: &[&'a Operation],
    group: &str,
    span: &Operation,
) -> BTreeMap<u32, Vec<Lease<'a>>> {
    let mut published: BTreeMap<MessageId, _> = BTreeMap::new();
    let mut ends: BTreeMap<DeliveryId, _> = BTreeMap::new();
    let (mut released, mut starts) = (BTreeSet::new(), BTreeMap::new());
    for Operation { call, invoked, completed, outcome, .. } in operations {
        if let Call::Settle(id, Settlement::Defer(Duration::ZERO)) = call {
            released.insert(*id);
        }
        match call {
            Call::Publish { message, key, priority, .. } => {
                let stored_by = if *outcome == Outcome::Done { *completed } else { Duration::MAX };
                published.insert(*message, (key.as_deref(), *priority, stored_by));
            }
            Call::Start(id) if *completed <= span.completed => {
                starts.insert(*id, (*invoked, *completed));
            }
            Call::Settle(id, how) if *outcome == Outcome::Done && !how.may_be_late() => {
                ends.insert(*id, (*how, *invoked, *completed));
            }
            _ => {}
        }
    }
    let mut leases: BTreeMap<u32, Vec<Lease<'a>>> = BTreeMap::new();
    for &Operation { ref call, invoked, completed, .. } in operations.iter().copied() {
        if let Call::Deliver(delivery) = call
            && delivery.group == group
            && span.invoked <= invoked
            && completed <= span.completed
            && let Some(position) = delivery.position
            && let Some(&(key, priority, stored_by)) = published.get(&delivery.message)
        {
            let lease = Lease {
                delivery,
                invoked,
                completed,
                key,
                priority,
                stored_by,
                end: ends.get(&delivery.id).copied(),
                is_released: released.contains(&delivery.id),
                started: starts.get(&delivery.id).copied(),
            };
            leases.entry(position.shard).or_default().push(lease);
        }
    }
    leases
}

/// No period has more leases than its count. A message that
/// is given back unprocessed need not count.
fn rate(leases: &[Lease<'_>], limits: Limits) -> Option<Broken> {
    let used = leases.iter().filter(|it| !it.is_released).map(|it| (it.invoked, it.completed));
    Some(("rate", excess(&Vec::from_iter(used), limits.rate?)?))
}

/// No period has more starts of jobs than its count, however long their deliveries have waited.
fn job_rate(leases: &[Lease<'_>], limits: Limits) -> Option<Broken> {
    let starts = Vec::from_iter(leases.iter().filter_map(|it| it.started));
    Some(("rate of jobs", excess(&starts, limits.rate?)?))
}

/// Describes a period that certainly has too many events, given their earliest and latest times.
fn excess(events: &[(Duration, Duration)], (count, period): (u32, Duration)) -> Option<String> {
    events.iter().find_map(|&(from, _)| {
        let within = events.iter().filter(|it| from <= it.0 && it.1 < from + period).count();
        (within > count as usize)
            .then(|| format!("{within}, not {count}, in {period:?} from {from:?}"))
    })
}

/// No key has more leases at a time than its limit.
fn per_key(leases: &[Lease<'_>], limits: Limits) -> Option<Broken> {
    let limit = limits.per_key?;
    leases.iter().find_map(|last| {
        let (key, at) = (last.key?, last.completed);
        let is_held = |it: &&Lease<'_>| {
            it.key == Some(key) && it.completed <= at && it.end.is_some_and(|(_, end, _)| at < end)
        };
        let held = leases.iter().filter(is_held).count();
        (held > limit as usize)
            .then(|| ("limit per key", format!("{held} leases of {key}, not {limit}, at {at:?}")))
    })
}

/// All leases of a group in one shard, in their order.
struct Succession<'a> {
    leases: &'a [Lease<'a>],
    order: Order,
    kinds: Vec<Kind>,
    /// For each lease, those that certainly could have taken place instead, by index.
    waiting: Vec<BTreeSet<usize>>,
}

impl<'a> Succession<'a> {
    fn new(leases: &'a [Lease<'a>], order: Order, may_limit_keys: bool) -> Self {
        let mut latest: BTreeMap<MessageId, &Lease<'_>> = BTreeMap::new();
        let mut readiness = |lease: &'a Lease<'a>| {
            let Some(before) = latest.insert(lease.delivery.message, lease) else {
                return (Kind::New, lease.stored_by);
            };
            match before.end {
                Some((Settlement::Defer(Duration::ZERO), _, by)) => (Kind::Returned, by),
                Some((Settlement::Nack(delay) | Settlement::Defer(delay), from, by)) => {
                    (Kind::Retry(from, by), by + delay + DELAY_ERROR)
                }
                // Another rule reports that it came again.
                _ => (Kind::Returned, Duration::MAX),
            }
        };
        let (mut kinds, ready_by): (Vec<_>, Vec<_>) = leases.iter().map(&mut readiness).unzip();
        if order == Order::Key {
            kinds.fill(Kind::New);
        }
        let waiting_at = |at: usize| {
            let now = leases[at].invoked;
            let may_be_held = |it: &&Lease<'_>| it.end.is_none_or(|(.., by)| now < by);
            let held = leases[..at].iter().filter(may_be_held).filter_map(|it| it.key);
            let is_limited = order == Order::Key || may_limit_keys;
            let mut blocked: BTreeSet<&str> = held.filter(|_| is_limited).collect();
            let is_free = |later: &usize| match leases[*later].key {
                Some(key) if order == Order::Key => blocked.insert(key),
                Some(_) if order == Order::Total => false,
                key => key.is_none_or(|key| !blocked.contains(key)),
            };
            (at..leases.len()).filter(is_free).filter(|later| ready_by[*later] <= now).collect()
        };
        Self { leases, order, kinds, waiting: (0..leases.len()).map(waiting_at).collect() }
    }

    /// Those that waited at lease `at` with its priority.
    fn rivals(&self, at: usize) -> impl Iterator<Item = usize> {
        let is_rival = move |it: &usize| self.leases[*it].priority == self.leases[at].priority;
        self.waiting[at].iter().copied().filter(is_rival)
    }

    fn passed(&self, rule: &'static str, at: usize, passed: usize) -> Broken {
        let describe = |at: usize| {
            let Lease { delivery, key, priority, .. } = &self.leases[at];
            format!("message {} ({key:?}, {priority:?}, {:?})", delivery.message, self.kinds[at])
        };
        let time = self.leases[at].completed;
        (rule, format!("at {time:?} {} went before {}", describe(at), describe(passed)))
    }

    /// A priority that waits for a whole round gets its weight. While the highest does, no other
    /// gets more.
    fn priorities(&self) -> Option<Broken> {
        (ROUND..=self.leases.len()).map(|end| end - ROUND..end).find_map(|round| {
            let waits = |priority| {
                let has_it = |all: &BTreeSet<usize>| {
                    all.iter().any(|it| self.leases[*it].priority == priority)
                };
                self.waiting[round.clone()].iter().all(has_it)
            };
            let leases = &self.leases[round.clone()];
            // A gateway gives back what it cannot hand out. That lease had a turn, and is not here.
            let unseen = leases.iter().filter(|it| !it.delivery.is_only_consumer).count();
            WEIGHTS.into_iter().find_map(|(priority, weight)| {
                let count = leases.iter().filter(|it| it.priority == priority).count();
                let is_wrong = count + unseen < weight && waits(priority)
                    || count > weight + unseen
                        && priority != Priority::High
                        && waits(Priority::High);
                let from = leases[0].completed;
                let what = || format!("{count} of {ROUND} leases from {from:?} are {priority:?}");
                is_wrong.then(|| ("priorities", what()))
            })
        })
    }

    /// Between two turns of a key, each other one has a turn that waited at the first.
    fn keys(&self) -> Option<Broken> {
        // With order `none`, a key has a turn in each priority.
        let is_turn_of = |at: usize, other: &Lease<'_>| {
            let lease = &self.leases[at];
            self.kinds[at] == Kind::New
                && lease.key.is_some()
                && lease.key == other.key
                && (self.order == Order::Key || lease.priority == other.priority)
        };
        let new = (0..self.leases.len()).filter(|at| self.kinds[*at] == Kind::New);
        new.filter(|_| self.order != Order::Total).find_map(|at| {
            let before = (0..at).rfind(|before| is_turn_of(*before, &self.leases[at]))?;
            // With order `key`, a message that was not processed may leave its key in its place.
            let is_unused = matches!(self.leases[before].end, Some((Settlement::Defer(_), ..)));
            let is_passed = |it: &usize| {
                *it > at
                    && self.kinds[*it] == Kind::New
                    && self.waiting[before].contains(it)
                    && !(before..=at).any(|between| is_turn_of(between, &self.leases[*it]))
            };
            let passed = self.rivals(at).find(is_passed);
            let passed = passed.filter(|_| !(is_unused && self.order == Order::Key))?;
            Some(self.passed("turns of keys", at, passed))
        })
    }

    /// Returned messages are first. Then due retries, in the order in which they failed, take
    /// turns with new messages.
    fn retries(&self) -> Option<Broken> {
        (0..self.leases.len()).find_map(|at| {
            let is_turn = |before: &usize| {
                self.kinds[*before] != Kind::Returned
                    && self.leases[*before].priority == self.leases[at].priority
            };
            let before = (0..at).rfind(is_turn).map(|before| self.kinds[before]);
            let is_passed = |it: &usize| match (self.kinds[at], self.kinds[*it]) {
                (Kind::Returned, _) | (Kind::New, Kind::New) => false,
                (_, Kind::Returned) => true,
                (Kind::New, Kind::Retry(..)) => before == Some(Kind::New),
                (Kind::Retry(..), Kind::New) => matches!(before, Some(Kind::Retry(..))),
                (Kind::Retry(from, _), Kind::Retry(_, by)) => by < from,
            };
            Some(self.passed("turns of retries", at, self.rivals(at).find(is_passed)?))
        })
    }
}
