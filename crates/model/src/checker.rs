//! Splits a history into the steps of each message in each group, and reports those that the
//! specification cannot explain.
//!
//! Messages are explained one by one, so a purge may reach them at different instants of its
//! interval. That is what the product promises too: an address can have several shards.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write},
    time::Duration,
};

use crate::{
    followers,
    history::{
        Call, Delivery, DeliveryId, History, MessageId, Naming, Operation, Order, Outcome,
        Position, Settings, Settlement, Start, Timing,
    },
    queue::{Lease, Stage, State, Step},
    search::{self, Pending, Stuck},
    shares,
};

/// A part of a history that no correct queue can produce.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// What could not be explained: `delivery`, `settlement`, `order`, `progress`, `dead letters`,
    /// `name`, `count`, `expiry`, `pause`, `group`, `rate`, `limit per key`, `priorities`,
    /// `turns of keys`, `turns of retries` or `reply`. `history`: the checker cannot use its input.
    /// [`jobs`](crate::jobs) has rules of its own.
    pub rule: &'static str,
    /// One line for people.
    pub what: String,
    /// The steps of that message, one per line.
    pub steps: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}{}", self.rule, self.what, self.steps)
    }
}

/// Returns what is wrong in `history`: at most one violation for each message and group.
///
/// Cost: O(messages × groups × operations), times the orders of the steps that overlap. Keep an
/// address to some thousand operations, and to few unknown outcomes of operators.
pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let names: BTreeSet<&String> = history.operations.iter().map(|one| &one.address).collect();
    for name in names {
        let Some(settings) = history.addresses.get(name) else {
            violations.push(violation("history", format!("{name} has no settings")));
            continue;
        };
        let address = Address::new(history, name, *settings);
        address.check_references(&mut violations);
        let unfair = shares::check(&address.operations, settings.order);
        violations.extend(unfair.into_iter().map(|(rule, what)| violation(rule, what)));
        if settings.order != Order::None && !address.is_reordered {
            let overtaken = followers::check(&address.operations);
            violations.extend(overtaken.map(|what| violation("order", what)));
        }
        let groups = address.operations.iter().filter_map(|one| group_of(&one.call));
        for group in groups.collect::<BTreeSet<_>>() {
            address.check_group(group, &mut violations);
        }
    }
    violations
}

fn violation(rule: &'static str, what: String) -> Violation {
    Violation { rule, what, steps: String::new() }
}

fn group_of(call: &Call) -> Option<&str> {
    match call {
        Call::Deliver(Delivery { group, .. })
        | Call::CreateGroup(group, _)
        | Call::Seek(group, _)
        | Call::Count(group, _)
        | Call::ConsumerLost(group)
        | Call::Uncollected(group)
        | Call::Idle(group) => Some(group),
        _ => None,
    }
}

/// The step of a request that the holder of delivery `id` has made.
fn holder_step(id: DeliveryId, operation: &Operation) -> Step {
    match operation.call {
        _ if operation.outcome == Outcome::Failed => Step::LeaseLost(id),
        Call::Settle(_, settlement) => Step::Settle(id, settlement, operation.invoked),
        Call::SetLease(_, until) => Step::SetLease(id, until),
        _ => Step::Gone,
    }
}

/// The deduplication keys whose publishes are explained one by one, because they can pass from
/// one message to another, or their messages differ in their timing.
fn passing_names<'a>(operations: &[&'a Operation], settings: Settings) -> BTreeSet<&'a str> {
    let passed = operations.iter().filter_map(|one| match one.call {
        Call::Cancel(message) | Call::Named(message, Naming::Replaces) => Some(message),
        _ => None,
    });
    let passed = BTreeSet::from_iter(passed);
    let name = |one: &&'a Operation| match &one.call {
        Call::Publish { message, dedup_key, timing, .. }
            if settings.frees_names || passed.contains(message) || *timing != Timing::default() =>
        {
            dedup_key.as_deref()
        }
        _ => None,
    };
    operations.iter().filter_map(name).collect()
}

/// The replacements that can have come too late, at an address that stores those as successors.
fn successors(operations: &[&Operation], settings: Settings) -> BTreeSet<MessageId> {
    let named = operations.iter().filter_map(|one| match &one.call {
        Call::Publish { message, dedup_key: Some(name), .. } => Some((*message, name, *one)),
        _ => None,
    });
    let named = Vec::from_iter(named.filter(|_| settings.frees_names));
    let replaces = |message: MessageId| {
        let mut calls = operations.iter().map(|one| &one.call);
        calls.any(|call| matches!(call, Call::Named(it, Naming::Replaces) if *it == message))
    };
    let late = named.iter().filter(|(message, name, publish)| {
        let mut earlier = named.iter().filter(|(.., it)| it.invoked <= publish.completed);
        earlier.any(|(other, of, _)| other != message && of == name) && replaces(*message)
    });
    late.map(|(message, ..)| *message).collect()
}

/// The publishes with one deduplication key, or a single one.
#[derive(Debug, Default)]
struct Message<'a> {
    /// Its deduplication key, if that is one of the [`passing_names`].
    name: Option<&'a str>,
    bodies: Vec<MessageId>,
    key: Option<&'a str>,
    /// When the first of them was invoked.
    invoked: Duration,
    /// When the last of them was completed.
    completed: Duration,
    /// No lease begins after this time, unless it was redriven.
    expires_by: Option<Duration>,
    /// Where it was stored, if a producer was told.
    position: Option<Position>,
    /// Its redrives: index of the operation, and place in its list.
    redrives: Vec<(usize, usize)>,
}

/// When a message joined the order of a group: in which interval, and by which redrive.
type Joined = (Duration, Duration, Option<(usize, usize)>);

impl Message<'_> {
    /// What a seek means for this message. A time is its start or its end, or can be either.
    fn seek_steps(&self, start: Start, pending: Pending) -> Vec<Pending> {
        let seek = |start| Pending { step: Some(Step::Seek(start)), ..pending };
        match start {
            Start::Between(_, until) if until < self.invoked => vec![seek(Start::Oldest)],
            // A redriven message can lie behind newer ones.
            Start::Between(from, _) if self.completed < from && self.redrives.is_empty() => {
                vec![seek(Start::End)]
            }
            Start::Between(..) => {
                vec![seek(start), Pending { is_optional: true, ..seek(Start::End) }]
            }
            Start::Oldest | Start::End => vec![seek(start)],
        }
    }
}

/// What the redrive of a dead letter means for a group that may have given it up, and may get it.
fn redrive_steps(is_from_here: bool, is_to_here: bool, at: Duration) -> Vec<Step> {
    match (is_from_here, is_to_here) {
        (true, true) => vec![Step::Redrive(at)],
        (true, false) => vec![Step::PurgeDeadLetter, Step::RedriveToOther(at)],
        (false, true) => vec![Step::RedriveFromOther(at)],
        (false, false) => vec![Step::RedriveToOther(at)],
    }
}

/// The operations of one address.
struct Address<'a> {
    name: &'a str,
    settings: Settings,
    operations: Vec<&'a Operation>,
    messages: Vec<Message<'a>>,
    /// Index in `messages`, by body.
    indexes: BTreeMap<MessageId, usize>,
    deliveries: BTreeMap<DeliveryId, &'a Delivery>,
    /// Deliveries whose settlement was confirmed.
    settled: BTreeSet<DeliveryId>,
    namings: BTreeMap<MessageId, Naming>,
    /// Messages that may be delayed until no group waits for their predecessors.
    successors: BTreeSet<MessageId>,
    /// Whether a seek or a removal can have ordered messages anew.
    is_reordered: bool,
}

/// The states that one message can have had during each count and each wait, by operation.
type Watched = BTreeMap<usize, BTreeSet<State>>;

impl<'a> Address<'a> {
    fn new(history: &'a History, name: &'a str, settings: Settings) -> Self {
        let operations: Vec<_> =
            history.operations.iter().filter(|one| one.address == name).collect();
        let mut messages: Vec<Message<'_>> = Vec::new();
        let (mut indexes, mut by_dedup_key) = (BTreeMap::new(), BTreeMap::new());
        let (mut deliveries, mut settled) = (BTreeMap::new(), BTreeSet::new());
        let (passing, mut namings) = (passing_names(&operations, settings), BTreeMap::new());
        let successors = successors(&operations, settings);
        for operation in &operations {
            match &operation.call {
                Call::Named(message, naming) => _ = namings.insert(*message, *naming),
                Call::Publish { message, key, dedup_key, position, timing, .. } => {
                    let (new, name) =
                        (messages.len(), dedup_key.as_deref().filter(|it| passing.contains(it)));
                    let index = dedup_key
                        .as_ref()
                        .filter(|_| name.is_none())
                        .map_or(new, |key| *by_dedup_key.entry(key).or_insert(new));
                    if index == new {
                        let (key, invoked) = (key.as_deref(), operation.invoked);
                        messages.push(Message { name, key, invoked, ..Message::default() });
                    }
                    let known = &mut messages[index];
                    known.bodies.push(*message);
                    known.position = known.position.or(*position);
                    known.invoked = known.invoked.min(operation.invoked);
                    known.completed = known.completed.max(operation.completed);
                    known.expires_by =
                        timing.ttl.map(|(_, most)| known.completed.saturating_add(most));
                    // It joins the order at some time after its delay, at an unknown place.
                    if timing.delay.is_some() || successors.contains(message) {
                        known.completed = Duration::MAX;
                    }
                    indexes.insert(*message, index);
                }
                Call::Deliver(delivery) => {
                    deliveries.insert(delivery.id, delivery);
                }
                Call::Settle(delivery, settlement)
                    if operation.outcome == Outcome::Done && !settlement.may_be_late() =>
                {
                    settled.insert(*delivery);
                }
                _ => {}
            }
        }
        for (index, operation) in operations.iter().enumerate() {
            if let Call::Redrive(letters) | Call::RedriveTo(_, letters) = &operation.call {
                let known = letters.iter().filter_map(|(_, body)| indexes.get(body)).enumerate();
                known.for_each(|(place, message)| messages[*message].redrives.push((index, place)));
            }
        }
        let is_reordered = operations.iter().any(|one| {
            matches!(one.call, Call::Seek(..) | Call::RemoveGroup(..) | Call::RemoveAddress)
        });
        Self {
            name,
            settings,
            operations,
            messages,
            indexes,
            deliveries,
            settled,
            namings,
            successors,
            is_reordered,
        }
    }

    /// Reports messages that were never published here, and settlements without a delivery.
    fn check_references(&self, violations: &mut Vec<Violation>) {
        let is_known = |message| self.indexes.contains_key(message);
        for operation in &self.operations {
            let rule = match &operation.call {
                Call::Deliver(delivery) if !is_known(&delivery.message) => "delivery",
                Call::Deliver(delivery) if self.has_expired(delivery, operation.invoked) => {
                    violations.push(violation("expiry", format!("{operation:?} is too late")));
                    continue;
                }
                Call::Deliver(delivery) if self.is_paused(&delivery.group, operation) => {
                    violations.push(violation("pause", format!("{operation:?} is in a pause")));
                    continue;
                }
                Call::Response(request, of) if !self.is_response(*request, *of, operation) => {
                    violations.push(violation("reply", format!("{operation:?} fits no reply")));
                    continue;
                }
                Call::ListDeadLetters(all) if !all.iter().all(|(_, one)| is_known(one)) => {
                    "dead letters"
                }
                Call::Settle(delivery, _) if !self.deliveries.contains_key(delivery) => "history",
                _ => continue,
            };
            violations.push(violation(rule, format!("{operation:?} names something unknown")));
        }
    }

    /// Whether `group` was paused at all times at which `operation` can have taken effect.
    fn is_paused(&self, group: &str, operation: &Operation) -> bool {
        self.operations.iter().any(|pause| {
            matches!(&pause.call, Call::Paused(of) if of == group)
                && pause.invoked < operation.invoked
                && operation.completed < pause.completed
        })
    }

    fn has_expired(&self, delivery: &Delivery, at: Duration) -> bool {
        let message = &self.messages[self.indexes[&delivery.message]];
        let redriven = message.redrives.iter().map(|(index, _)| self.operations[*index].completed);
        let ready_by = redriven.fold(message.completed, Duration::max);
        message.redrives.is_empty() && message.expires_by.is_some_and(|by| by < at)
            || self.settings.max_age.is_some_and(|(_, most)| ready_by.saturating_add(most) < at)
    }

    /// A requester gets a reply to its own request, and none only if none was confirmed in time.
    fn is_response(
        &self,
        request: MessageId,
        of: Option<DeliveryId>,
        response: &Operation,
    ) -> bool {
        let mut replies = self.operations.iter().filter_map(|one| match one.call {
            Call::Reply(id) if self.deliveries.get(&id)?.message == request => Some((id, one)),
            _ => None,
        });
        match of {
            Some(of) => replies.any(|(id, reply)| {
                id == of && reply.outcome != Outcome::Failed && reply.invoked <= response.completed
            }),
            None => !replies
                .any(|(_, it)| it.outcome == Outcome::Done && it.completed <= response.completed),
        }
    }

    fn check_group(&self, group: &str, violations: &mut Vec<Violation>) {
        let explain = |message: &Message<'_>, is_key_paused| {
            let all = self.steps(message, group, is_key_paused);
            // Lost consumers rarely matter, and all of them at once are often too many to search.
            // So they are tried only if the message cannot be explained without, and first alone.
            let (losses, steps): (Vec<_>, Vec<_>) =
                all.into_iter().partition(|one| matches!(one.step, Some(Step::Presumed { .. })));
            search::explain(&steps, self.settings).or_else(|stuck| {
                let with = |losses: &[Pending]| {
                    search::explain(&[&steps[..], losses].concat(), self.settings).ok()
                };
                let explained = losses.chunks(1).chain([&losses[..]]).find_map(with);
                explained.ok_or_else(|| self.describe(message, group, &steps, &stuck))
            })
        };
        let mut results: Vec<_> = self.messages.iter().map(|one| explain(one, false)).collect();
        // A message may wait for ever behind one of its key that pauses.
        let pauses = |result: &Result<Watched, Violation>| {
            let mut watched = result.iter().flatten();
            watched.any(|(operation, states)| {
                let Operation { call, invoked, .. } = self.operations[*operation];
                let pauses = |state: &State| matches!(state.stage, Stage::Ready(t) if t > *invoked);
                matches!(call, Call::Idle(_)) && states.iter().any(pauses)
            })
        };
        let paused = self.messages.iter().zip(&results).filter(|(_, result)| pauses(result));
        let paused_keys: BTreeSet<&str> = paused.filter_map(|(message, _)| message.key).collect();
        for (message, result) in self.messages.iter().zip(&mut results) {
            let is_key_paused = message.key.is_some_and(|key| paused_keys.contains(key));
            if is_key_paused && self.settings.order != Order::None {
                *result = explain(message, true);
            }
        }
        violations.extend(results.iter().filter_map(|result| result.as_ref().err().cloned()));
        if let Ok(watched) = results.into_iter().collect::<Result<Vec<_>, _>>() {
            self.check_counts(group, &watched, violations);
        }
    }

    /// A count lies between the messages that must be counted and those that can be (P1).
    fn check_counts(&self, group: &str, watched: &[Watched], violations: &mut Vec<Violation>) {
        for (index, operation) in self.operations.iter().enumerate() {
            let (count, counts): (_, fn(State) -> bool) = match &operation.call {
                _ if operation.outcome != Outcome::Done => continue,
                Call::Count(of, count) | Call::RemoveGroup(of, Some(count)) if of == group => {
                    (count, State::is_wanted)
                }
                Call::Purge(Some(count)) => (count, State::is_stored),
                _ => continue,
            };
            let states = || watched.iter().filter_map(|watched| watched.get(&index));
            let least = states().filter(|all| all.iter().all(|one| counts(*one))).count();
            // The address may have a message only because it was redriven to another group.
            let is_purge = matches!(operation.call, Call::Purge(_));
            let may_count = |one: &State| counts(*one) || is_purge && one.may_be_left;
            let most = states().filter(|all| all.iter().any(may_count)).count();
            if !(least as u64..=most as u64).contains(count) {
                let (name, Operation { call, completed, .. }) = (self.name, operation);
                let what =
                    format!("{name} {group} at {completed:?}: {call:?}, not {least} to {most}");
                violations.push(violation("count", what));
            }
        }
    }

    /// Everything that concerns `message` in `group`.
    fn steps(&self, message: &Message<'_>, group: &str, is_key_paused: bool) -> Vec<Pending> {
        let mut steps = Vec::new();
        for (index, operation) in self.operations.iter().enumerate() {
            if group_of(&operation.call).is_some_and(|of| of != group) {
                continue;
            }
            let pending = Pending {
                operation: index,
                step: None,
                from: operation.invoked,
                until: operation.completed,
                is_optional: operation.outcome == Outcome::Unknown,
                sequence: None,
            };
            let mut push = |step| steps.push(Pending { step, ..pending });
            let is_own =
                |(of, body): &&(String, MessageId)| of == group && message.bodies.contains(body);
            match (&operation.call, operation.outcome) {
                (Call::Settle(id, _) | Call::SetLease(id, _) | Call::Gone(id), _) => {
                    let delivery = self.deliveries.get(id).filter(|one| one.group == group);
                    if delivery.is_some_and(|one| message.bodies.contains(&one.message)) {
                        push(Some(holder_step(*id, operation)));
                    }
                }
                (_, Outcome::Failed) => {}
                (Call::Publish { .. }, _) => {
                    steps.extend(self.publish_steps(message, operation, pending))
                }
                (Call::Deliver(delivery), _) => {
                    steps.extend(self.delivery_step(message, delivery, pending));
                }
                (Call::CreateGroup(_, start), _) => push(Some(Step::CreateGroup(*start))),
                (Call::Seek(_, start), _) => steps.extend(message.seek_steps(*start, pending)),
                (Call::RemoveGroup(of, _), _) if of == group => push(Some(Step::RemoveGroup)),
                (Call::Cancel(it), _) if message.bodies.contains(it) => push(Some(Step::Cancel)),
                (Call::Run(it), _) if message.bodies.contains(it) => {
                    push(Some(Step::Run(pending.from)))
                }
                (Call::RemoveGroup(..) | Call::Cancel(_) | Call::Run(_) | Call::Paused(_), _) => {}
                (Call::Limited(..) | Call::AllLeasesSeen { .. } | Call::Named(..), _) => {}
                (Call::Reply(_) | Call::Response(..) | Call::Start(_), _) => {}
                (Call::Downtime, _) => push(Some(Step::Downtime)),
                (Call::ConsumerLost(_), _) => {
                    _ = [false, true].map(|is_final| push(Some(Step::Presumed { is_final })));
                }
                (Call::Uncollected(_), _) => push(Some(Step::Uncollected)),
                (Call::Purge(_), _) => push(Some(Step::Purge)),
                (Call::RemoveAddress, _) => push(Some(Step::RemoveAddress)),
                (call @ (Call::Redrive(letters) | Call::RedriveTo(_, letters)), _) => {
                    for (of, _) in letters.iter().filter(|(_, body)| message.bodies.contains(body))
                    {
                        let to = if let Call::RedriveTo(to, _) = call { to } else { of };
                        let all = redrive_steps(of == group, to == group, operation.invoked);
                        all.into_iter().for_each(|it| push(Some(it)));
                    }
                }
                (Call::PurgeDeadLetters(letters), _) => {
                    letters.iter().filter(is_own).for_each(|_| push(Some(Step::PurgeDeadLetter)));
                }
                (_, Outcome::Unknown) => {}
                (Call::ListDeadLetters(letters), _) => {
                    push(Some(Step::Listed(letters.iter().filter(is_own).count() as u32)));
                }
                (Call::Count(..), _) => push(None),
                (Call::Idle(_), _) => {
                    push(Some(self.idle_step(message, operation.invoked, is_key_paused)));
                    push(None);
                }
            }
        }
        steps
    }

    fn idle_step(&self, message: &Message<'_>, since: Duration, is_key_paused: bool) -> Step {
        Step::Idle { since, is_key_paused, is_held_back: self.may_be_held_back(message, since) }
    }

    /// Whether `message` can be a successor, and any message can still pause at this time.
    fn may_be_held_back(&self, message: &Message<'_>, at: Duration) -> bool {
        let pauses = |one: &&Operation| match one.call {
            Call::Settle(_, Settlement::Nack(delay) | Settlement::Defer(delay)) => {
                one.outcome != Outcome::Failed && one.invoked + delay > at
            }
            _ => false,
        };
        message.bodies.iter().any(|body| self.successors.contains(body))
            && self.operations.iter().any(pauses)
    }

    /// What a publish that has not failed means for `message`, which may be another one.
    fn publish_steps(
        &self,
        message: &Message<'_>,
        operation: &Operation,
        pending: Pending,
    ) -> Vec<Pending> {
        let Call::Publish { message: body, dedup_key, position, timing, .. } = &operation.call
        else {
            unreachable!("the caller has matched it")
        };
        let (is_own, naming) = (message.bodies.contains(body), self.namings.get(body).copied());
        let at = |step, is_optional| Pending { step: Some(step), is_optional, ..pending };
        let delay = timing.delay.or(self.successors.contains(body).then_some(Duration::ZERO));
        let timing = Timing { delay, ..*timing };
        let own = |is_optional| match (timing == Timing::default(), self.settings.max_age) {
            (true, None) => at(Step::Publish(*body, *position), is_optional),
            _ => at(Step::PublishTimed(*body, *position, timing, operation.invoked), is_optional),
        };
        if message.name.is_none() || message.name != dedup_key.as_deref() {
            return Vec::from_iter(is_own.then(|| own(pending.is_optional)));
        }
        if let Some(Naming::DuplicateOf(original)) = naming {
            return Vec::from_iter(
                message.bodies.contains(&original).then(|| at(Step::Duplicated, false)),
            );
        }
        let is_stored = naming.is_some() && !pending.is_optional;
        if is_own {
            return vec![own(!is_stored)];
        }
        // A delivery proves what its producer has not heard.
        let is_delivery =
            |one: &&&Operation| matches!(&one.call, Call::Deliver(it) if it.message == *body);
        let delivered = self.operations.iter().filter(is_delivery).map(|one| one.completed).min();
        let until =
            delivered.or(is_stored.then_some(pending.until)).map(|it| it.min(pending.until));
        let taken = until.map(|until| Pending { until, ..at(Step::NameTaken, false) });
        let replaced = (naming == Some(Naming::Replaces)).then(|| at(Step::Replace, true));
        let succeeded = self.successors.contains(body).then(|| at(Step::Succeed, true));
        replaced.into_iter().chain(succeeded).chain(taken).collect()
    }

    /// What `delivery` means for `message`, which may be another one.
    fn delivery_step(
        &self,
        message: &Message<'_>,
        delivery: &Delivery,
        mut pending: Pending,
    ) -> Option<Pending> {
        pending.sequence = delivery.is_only_consumer.then_some(delivery.consumer);
        let batch = if self.settings.has_runs { Some(delivery.consumer) } else { delivery.batch };
        if message.bodies.contains(&delivery.message) {
            let Delivery { id, is_begun, suspects, .. } = *delivery;
            // A lease that was settled has not expired. Saying so keeps the search small.
            let holds_until =
                if self.settled.contains(&id) { Duration::MAX } else { delivery.holds_until };
            let lease = Lease { delivery: id, holds_until, is_begun, suspects, batch };
            let step = Step::Lease(delivery.message, delivery.attempt, lease);
            return Some(Pending { step: Some(step), ..pending });
        }
        let other = &self.messages[*self.indexes.get(&delivery.message)?];
        let has_same_key = message.key.is_some() && message.key == other.key;
        let is_related = match self.settings.order {
            // Messages of other keys pass one that waits for its key.
            Order::Total => has_same_key || delivery.is_only_consumer && message.key.is_none(),
            Order::Key => has_same_key,
            Order::None => false,
        };
        // A message cannot be leased before it is published.
        pending.from = pending.from.max(other.invoked).min(pending.until);
        // An earlier lease of a redriven message has ended before the redrive.
        let is_current = |(from, _, redrive): &Joined| {
            redrive.is_none() || *from < pending.until && self.settled.contains(&delivery.id)
        };
        let joined = |message| self.joined(message, &delivery.group);
        let is_later = match joined(message).zip(joined(other).filter(is_current)) {
            None => false,
            Some(((_, until, Some(own)), (.., Some(other)))) if own.0 == other.0 => {
                // One redrive has brought both, so this one was back when the other was leased.
                if own < other {
                    pending.from = pending.from.max(until.saturating_add(Duration::from_nanos(1)));
                    pending.until = pending.until.max(pending.from);
                }
                own < other
            }
            Some(((_, until, _), (from, ..))) => until < from,
        };
        // After a seek a redriven message can be at its first place again.
        let may_be_back = self.is_reordered && !other.redrives.is_empty();
        // A later place is that of the same deduplication key, after the address was removed.
        let first = other.position.filter(|first| delivery.position.is_none_or(|at| *first <= at));
        let position = if may_be_back { first } else { delivery.position };
        let batch = batch.filter(|_| has_same_key);
        let step =
            if is_later { Step::LaterLeased(batch) } else { Step::OtherLeased(position, batch) };
        is_related.then_some(Pending { step: Some(step), ..pending })
    }

    /// When `message` joined the tail of `group`: by its publish, or by its only redrive (P3).
    /// `None`: that is not certain.
    fn joined(&self, message: &Message<'_>, group: &str) -> Option<Joined> {
        let (index, place) = match message.redrives[..] {
            [] => return Some((message.invoked, message.completed, None)),
            [only] if !self.is_reordered => only,
            _ => return None,
        };
        let Operation { call, invoked, completed, outcome, .. } = self.operations[index];
        let is_own =
            |(of, body): &(String, MessageId)| of == group && message.bodies.contains(body);
        (*outcome == Outcome::Done && matches!(call, Call::Redrive(all) if all.iter().any(is_own)))
            .then_some((*invoked, *completed, Some((index, place))))
    }

    fn describe(
        &self,
        message: &Message<'_>,
        group: &str,
        steps: &[Pending],
        stuck: &Stuck,
    ) -> Violation {
        let subject = format!("message {:?} of {} in {group}", message.bodies, self.name);
        let Stuck::Impossible(stuck, states) = stuck else {
            return violation("history", format!("{subject}: too many steps overlap"));
        };
        let step = stuck.step.expect("only steps can be impossible");
        let rule = match step {
            Step::Lease(..) => "delivery",
            Step::Settle(..) | Step::SetLease(..) | Step::LeaseLost(_) | Step::Gone => "settlement",
            Step::OtherLeased(..) | Step::LaterLeased(_) => "order",
            Step::NameTaken | Step::Duplicated => "name",
            Step::Idle { .. } => "progress",
            Step::Redrive(_) | Step::PurgeDeadLetter | Step::Listed(_) => "dead letters",
            _ => "group",
        };
        let mut lines = String::new();
        let mut shown: Vec<&Pending> = steps.iter().filter(|one| one.from <= stuck.until).collect();
        shown.sort_by_key(|one| if one.is_optional { one.from } else { one.until });
        for Pending { step, from, until, is_optional, operation, .. } in shown {
            let is_noise =
                matches!(step, None | Some(Step::OtherLeased(..) | Step::LaterLeased(_)));
            if let Some(step) = step.filter(|_| !is_noise || *operation == stuck.operation) {
                let until =
                    if *is_optional { "unknown".to_owned() } else { format!("{until:.3?}") };
                write!(lines, "\n    {from:.3?} to {until}: {step:?}").expect("a string grows");
            }
        }
        for state in states.iter().take(4) {
            write!(lines, "\n    possible: {state:?}").expect("a string grows");
        }
        let what = format!("{subject}: {step:?} is impossible at {:.3?}", stuck.until);
        Violation { rule, what, steps: lines }
    }
}
