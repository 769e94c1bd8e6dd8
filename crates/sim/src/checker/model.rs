//! Turns what the clients of a run with verbs observed into a history for the reference model, and
//! counts the situations that the run reached.
//!
//! The model needs bounds: when a lease can have begun, and until when it must have held. They are
//! tight while the cluster is healthy, and promise nothing while it is disturbed.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use swarmmq_model::history::{
    Call, Delivery, History, MessageId, Naming, Operation, Order, Outcome, Position, Settings,
    Settlement, Start, Suspects,
};
use swarmmq_protocol::{error::Code, id, order, time::WallTime};
use swarmmq_queues::usage::MESSAGE_MEMORY_BYTES;

use crate::{
    client::{
        Role,
        actor::{
            Actor, REACTION_TIME,
            administrator::Record,
            publisher::CLOCK_ERROR,
            worker::{Behaviour, Job, LONG_PAUSE},
        },
    },
    history::Violation,
    plan::{
        Plan, PlannedAddress,
        verbs::{OWN_MEMORY_BYTES, Verb},
    },
};

/// Situations that the history does not show.
const REPORTED: [&str; 4] = [
    "an earlier release ran after the upgrade was final",
    "a principal had its share of the producers",
    "a replica was reached only through another node",
    "expelled nodes returned",
];

/// Whether the deduplication window of `address` is zero.
fn frees_names(plan: &Plan, address: &str) -> bool {
    let mut planned = plan.addresses.iter().filter(|it| it.address.as_str() == address);
    planned.any(|it| it.settings.dedup_window == Some(Duration::ZERO))
}

/// One consumer process, after its end.
#[derive(Debug)]
struct Consumer {
    name: u64,
    behaviour: Behaviour,
    jobs: Vec<Job>,
    ended: Duration,
}

/// What the clients of one run observed.
#[derive(Debug, Default)]
pub struct Observed {
    /// When faults, or their consequences, were present.
    pub(crate) disturbed: Option<Range<Duration>>,
    /// When all consumers had waited long enough in vain.
    pub(crate) idle_at: Option<Duration>,
    /// Processes that started while a node was cut off.
    pub(crate) starts_beside_isolated: u64,
    /// Starts of the whole cluster at which clocks that were ahead looked like downtime.
    pub(crate) wrong_starts: Vec<Duration>,
    /// Each time that the applications came nearer to their share of the memory than before, with
    /// the bytes that were left.
    pub(crate) memory_left: Vec<(Duration, u64)>,
    reached: BTreeSet<&'static str>,
    /// The dead letters that the operator saw: origin, and time of publication.
    listed: Vec<(Position, WallTime)>,
    /// The numbers of those that it has read.
    read: BTreeMap<Position, MessageId>,
    /// See [`Administrator::mistakes`](crate::client::actor::administrator::Administrator).
    mistakes: Vec<(Range<Duration>, bool)>,
    refused_moves: u64,
    publishes: Vec<Operation>,
    numbers: BTreeMap<id::MessageId, MessageId>,
    /// See [`Publisher::namings`](crate::client::actor::publisher::Publisher).
    namings: Vec<(Operation, Result<Naming, id::MessageId>)>,
    refusals: Vec<(Operation, Code)>,
    consumers: Vec<Consumer>,
    /// What pullers observed, and how many responses they requested twice.
    pulls: Vec<Operation>,
    repeated_pulls: u64,
    records: Vec<Record>,
}

impl Observed {
    /// Takes what a process observed that ends at virtual time `at`.
    pub(crate) fn add(&mut self, role: Role, at: u64) {
        let Role::Actor(actor) = role else { return };
        match actor {
            Actor::Publisher(publisher) => {
                let refusals = publisher.refusals.iter();
                let refusals =
                    refusals.map(|(at, code)| (publisher.operations[*at].clone(), *code));
                self.refusals.extend(refusals);
                if publisher.has_filled_producers {
                    self.reach("a principal had its share of the producers");
                }
                let namings = publisher.namings.iter();
                self.namings
                    .extend(namings.map(|(at, it)| (publisher.operations[*at].clone(), *it)));
                self.numbers.extend(publisher.numbers);
                self.publishes.extend(publisher.operations);
            }
            Actor::Worker(worker) => self.consumers.push(Consumer {
                name: worker.name,
                behaviour: worker.behaviour,
                jobs: worker.jobs,
                ended: Duration::from_nanos(at),
            }),
            Actor::Administrator(administrator) => {
                (self.records, self.mistakes) = (administrator.records, administrator.mistakes);
                (self.listed, self.refused_moves) =
                    (administrator.listed, administrator.refused_moves);
                self.read = administrator.read;
            }
            Actor::Jobs(_) => unreachable!("a run with jobs has a ledger instead"),
            Actor::Puller(puller) => {
                self.repeated_pulls += puller.repetitions;
                self.pulls.extend(puller.into_operations(self.idle_at));
            }
        }
    }

    /// Notes one of the [`REPORTED`] situations.
    pub(crate) fn reach(&mut self, situation: &'static str) {
        assert!(REPORTED.contains(&situation), "{situation:?} would not be counted");
        self.reached.insert(situation);
    }

    /// Numbers of publishes and of deliveries.
    pub(crate) fn totals(&self) -> (u64, u64) {
        (self.publishes.len() as u64, (self.jobs().count() + self.pulled().count()) as u64)
    }

    /// Places and numbers of the pulled messages.
    fn pulled(&self) -> impl Iterator<Item = (Position, MessageId)> {
        self.pulls.iter().filter_map(|operation| match &operation.call {
            Call::Deliver(delivery) => Some((delivery.position?, delivery.message)),
            _ => None,
        })
    }

    fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.consumers.iter().flat_map(|consumer| &consumer.jobs)
    }

    /// The start of the disturbance, if it overlaps this time.
    fn disturbed_from(&self, from: Duration, until: Duration) -> Option<Duration> {
        let overlapping = self.disturbed.as_ref().filter(|it| it.start <= until && from <= it.end);
        overlapping.map(|disturbed| disturbed.start)
    }

    /// Whether the applications have been near their share of the memory.
    pub(crate) fn is_crowded(&self) -> bool {
        self.memory_left.last().is_some_and(|(_, left)| *left == 0)
    }

    /// Whether they were near it during `publish`. A replacement takes memory
    /// for itself and its name while it is under way, but never shows in what is stored.
    fn may_lack_memory(&self, publish: &Operation) -> bool {
        let is_under_way = |(other, naming): &&(Operation, _)| {
            *naming == Ok(Naming::Replaces)
                && other.invoked <= publish.completed
                && publish.invoked <= other.completed
        };
        let bytes =
            self.namings.iter().filter(is_under_way).count() as u64 * 2 * MESSAGE_MEMORY_BYTES;
        let until = publish.completed + REACTION_TIME;
        self.memory_left.iter().any(|(at, left)| *at <= until && *left <= bytes)
    }

    /// Whether they had taken by then what one of the leaders may admit in two seconds. That counts
    /// once as stored, and once for each leader.
    fn may_fill_too_fast(&self, publish: &Operation, plan: &Plan) -> bool {
        let left_max = OWN_MEMORY_BYTES - OWN_MEMORY_BYTES / (plan.hosts.len() as u64 + 1);
        let until = publish.completed + REACTION_TIME;
        self.memory_left.iter().any(|(at, left)| *at <= until && *left <= left_max)
    }

    /// What the model finds, and refusals that have no reason.
    pub(super) fn check(&self, plan: &Plan) -> Vec<Violation> {
        let found = swarmmq_model::check(&self.history(plan)).into_iter();
        let mut violations: Vec<Violation> =
            found.map(|one| Violation { checker: "model", what: one.to_string() }).collect();
        let has = |verb| plan.mix.as_ref().is_some_and(|mix| mix.has(verb));
        let is_named = |it: &Operation| matches!(it.call, Call::Publish { dedup_key: Some(_), .. });
        for (publish, code) in self.refusals.iter().filter(|(one, _)| is_planned(plan, one)) {
            let has_reason = match code {
                // Only the hostile principal comes near these limits, whatever fails (P4).
                Code::StorageQuota | Code::TooManyProducers => false,
                // Without a window it is stored as a successor.
                Code::TooLate => has(Verb::Replace) && !frees_names(plan, &publish.address),
                Code::MemoryFull => self.may_lack_memory(publish),
                Code::Busy if self.may_fill_too_fast(publish, plan) => true,
                // Behind a refused message, no leader may have looked its key up (B74).
                Code::Deadline if is_named(publish) && self.may_lack_memory(publish) => true,
                _ => {
                    has(Verb::Quota)
                        || self.disturbed_from(publish.invoked, publish.completed).is_some()
                        || (has(Verb::RemoveAddress) || has(Verb::Lull))
                            && matches!(
                                code,
                                Code::NoSuchAddress | Code::AddressUnknown | Code::Moved
                            )
                        || has(Verb::Move) && matches!(code, Code::Moved | Code::Moving)
                        || has(Verb::TinyBacklog) && *code == Code::BacklogFull
                }
            };
            if !has_reason {
                let what = format!("refused with {code} for no reason: {publish:?}");
                violations.push(Violation { checker: "service", what });
            }
        }
        for (time, _) in self.mistakes.iter().filter(|(_, has_plan)| *has_plan) {
            if self.disturbed_from(time.start, time.end).is_none() {
                let what = format!("a recovery without nodes that serve was planned at {time:?}");
                violations.push(Violation { checker: "one_cluster", what });
            }
        }
        violations
    }

    fn history(&self, plan: &Plan) -> History {
        let mut history = History::default();
        for planned in &plan.addresses {
            history.addresses.insert(planned.address.to_string(), settings_of(plan, planned));
            history.operations.extend(self.wrong_starts.iter().map(|at| Operation {
                address: planned.address.to_string(),
                call: Call::Downtime,
                invoked: *at,
                completed: *at,
                outcome: Outcome::Unknown,
            }));
        }
        let operations = &mut history.operations;
        operations.extend(self.publishes.iter().filter(|one| is_planned(plan, one)).cloned());
        for (publish, naming) in self.namings.iter().filter(|(one, _)| is_planned(plan, one)) {
            let Call::Publish { message, .. } = publish.call else { unreachable!("it was sent") };
            let naming = naming.unwrap_or_else(|id| Naming::DuplicateOf(self.numbers[&id]));
            operations.push(Operation { call: Call::Named(message, naming), ..publish.clone() });
        }
        self.consumers.iter().for_each(|consumer| self.add_jobs(consumer, operations));
        operations.extend(self.pulls.iter().cloned());
        let killed =
            self.consumers.iter().filter(|one| self.idle_at.is_none_or(|at| one.ended < at));
        operations.extend(killed.map(|consumer| self.loss(consumer)));
        let confirmed = self.publishes.iter().filter_map(|publish| match publish.call {
            Call::Publish { message, position, .. } => Some((position?, message)),
            _ => None,
        });
        let mut messages: BTreeMap<_, _> = confirmed
            .chain(self.read.clone())
            .chain(self.pulled())
            .chain(self.jobs().map(|job| (job.position, job.message)))
            .collect();
        // A redriven message can have a new place, and die there before any application sees it.
        for (origin, published_at) in &self.listed {
            let is_same = |(at, time): &&(Position, WallTime)| {
                at.shard == origin.shard && time == published_at
            };
            let known = self.listed.iter().filter(is_same).find_map(|(at, _)| messages.get(at));
            if let Some(message) = known.copied() {
                messages.entry(*origin).or_insert(message);
            }
        }
        operations.extend(self.records.iter().map(|record| self.operation(record, &messages)));
        let idle = self.consumers.iter().filter_map(|consumer| {
            let at = self.idle_at.filter(|at| consumer.ended >= *at)?;
            let Behaviour { address, group, .. } = &consumer.behaviour;
            let (address, call) = (address.to_string(), Call::Idle(group.to_string()));
            let invoked = at - REACTION_TIME;
            Some(Operation { address, call, invoked, completed: at, outcome: Outcome::Done })
        });
        operations.extend(idle);
        history
    }

    /// The time in which the gateway of a killed consumer notices that.
    fn loss(&self, consumer: &Consumer) -> Operation {
        let Behaviour { address, group, .. } = &consumer.behaviour;
        let (invoked, noticed) = (consumer.ended, consumer.ended + REACTION_TIME);
        let disturbed =
            self.disturbed.as_ref().filter(|_| self.disturbed_from(invoked, noticed).is_some());
        let completed = disturbed.map_or(noticed, |disturbed| disturbed.end.max(noticed));
        let (address, call) = (address.to_string(), Call::ConsumerLost(group.to_string()));
        Operation { address, call, invoked, completed, outcome: Outcome::Unknown }
    }

    fn operation(&self, record: &Record, messages: &BTreeMap<Position, MessageId>) -> Operation {
        let Record { invoked, outcome, .. } = *record;
        let mut call = record.call.clone();
        if let Call::Redrive(letters)
        | Call::RedriveTo(_, letters)
        | Call::PurgeDeadLetters(letters)
        | Call::ListDeadLetters(letters) = &mut call
        {
            // No message has the number 0: the model reports a dead letter that it cannot name.
            let message = |origin| messages.get(origin).copied().unwrap_or(0);
            letters.extend(record.letters.iter().map(|(group, at)| (group.clone(), message(at))));
        }
        let completed = match (outcome, &self.disturbed) {
            (Outcome::Unknown, Some(disturbed)) if disturbed.end > record.completed => {
                disturbed.end
            }
            (Outcome::Unknown, _) => Duration::MAX,
            _ => record.completed,
        };
        Operation { address: record.address.clone(), call, invoked, completed, outcome }
    }

    fn add_jobs(&self, consumer: &Consumer, operations: &mut Vec<Operation>) {
        for (index, job) in consumer.jobs.iter().enumerate() {
            let id = consumer.name * 1000 + index as u64;
            let mut push = |call, invoked, completed, outcome| {
                let address = consumer.behaviour.address.to_string();
                operations.push(Operation { address, call, invoked, completed, outcome });
            };
            let delivery = self.delivery(consumer, job, id);
            push(Call::Deliver(delivery), self.leased(job), job.begun, Outcome::Done);
            if let Some((requested, granted)) = job.started {
                push(Call::Start(id), requested, granted, Outcome::Done);
            }
            if let Some((settlement, at)) = job.settled {
                let known = job.resolved.filter(|(outcome, _)| *outcome != Outcome::Unknown);
                let (outcome, completed) = known.unwrap_or((Outcome::Unknown, Duration::MAX));
                push(Call::Settle(id, settlement), at, completed, outcome);
            }
        }
    }

    /// The earliest time at which the lease of a job can have begun.
    fn leased(&self, job: &Job) -> Duration {
        let sent = self.disturbed_from(job.arrived, job.arrived).unwrap_or(job.arrived);
        sent.saturating_sub(REACTION_TIME)
    }

    /// Until when nothing had a reason to end the lease of a job.
    fn holds_until(&self, consumer: &Consumer, job: &Job) -> Duration {
        let (behaviour, leased) = (&consumer.behaviour, self.leased(job));
        // A removal ends the subscription first, and reaches the shards later.
        let removals = self.records.iter().filter(|record| {
            matches!(record.call, Call::RemoveGroup(..) | Call::RemoveAddress)
                && record.address == behaviour.address.as_str()
                && record.completed >= leased
        });
        let removed = removals.map(|removal| removal.invoked).fold(consumer.ended, Duration::min);
        let expiry = (!behaviour.extends).then(|| leased + behaviour.lease);
        let ends = expiry.into_iter().chain(self.disturbed_from(leased, Duration::MAX));
        ends.fold(removed, Duration::min)
    }

    /// Until when no other consumer may get the message of a job. That includes the time for which
    /// a worker has let it run, whatever has failed (B12).
    fn exclusive_until(&self, consumer: &Consumer, job: &Job) -> Duration {
        let is_removal = |record: &Record| {
            matches!(record.call, Call::RemoveGroup(..) | Call::RemoveAddress)
                && record.invoked <= job.ran_until
        };
        // A forced recovery can lose the entries that have granted a lease.
        let is_overruled =
            consumer.behaviour.mix.has(Verb::Recover) || self.records.iter().any(is_removal);
        let ran_until = if is_overruled { Duration::ZERO } else { job.ran_until };
        self.holds_until(consumer, job).max(ran_until)
    }

    /// Whether the consumer had time to report that it began a job.
    fn is_begun(&self, consumer: &Consumer, job: &Job) -> bool {
        let settled = job.settled.map_or(Duration::MAX, |(_, at)| at);
        job.begun + REACTION_TIME <= self.holds_until(consumer, job).min(settled)
    }

    fn suspects(&self, consumer: &Consumer, job: &Job) -> Suspects {
        let end = |job: &Job| match job.resolved {
            Some((Outcome::Done, at)) => at,
            _ => Duration::MAX,
        };
        let overlaps = |other: &&Job| other.begun <= end(job) && job.begun <= end(other);
        let Consumer { jobs, ended, behaviour, .. } = consumer;
        let died_with = |one: &Job| {
            let ends_leases = |record: &Record| {
                matches!(record.call, Call::Seek(..) | Call::Purge(_))
                    && record.completed >= self.leased(one)
            };
            one.settled.is_none()
                && one.position.shard == job.position.shard
                && self.is_begun(consumer, one)
                && self.holds_until(consumer, one) == *ended
                && !self.records.iter().any(ends_leases)
        };
        let is_noticed =
            behaviour.extends && self.disturbed_from(*ended, *ended + behaviour.lease).is_none();
        if jobs.iter().filter(overlaps).count() == 1 {
            Suspects::One
        } else if is_noticed
            && died_with(job)
            && jobs.iter().filter(|one| died_with(one)).count() > 1
        {
            Suspects::Several
        } else {
            Suspects::Unknown
        }
    }

    fn delivery(&self, consumer: &Consumer, job: &Job, id: u64) -> Delivery {
        let Behaviour { address, group, lease, extends, mix, .. } = &consumer.behaviour;
        // Messages that a lost consumer held return within a lease.
        let is_rival = |other: &Consumer| {
            other.name < consumer.name
                && (&other.behaviour.address, &other.behaviour.group) == (address, group)
                && other.ended + *lease >= self.leased(job)
        };
        Delivery {
            id,
            group: group.to_string(),
            consumer: consumer.name,
            message: job.message,
            position: Some(job.position),
            attempt: job.attempt,
            holds_until: self.exclusive_until(consumer, job),
            is_begun: self.is_begun(consumer, job),
            suspects: self.suspects(consumer, job),
            is_only_consumer: *extends
                && mix.consumers == 1
                && self.disturbed_from(self.leased(job), job.begun).is_none()
                && !self.consumers.iter().any(is_rival),
            batch: None,
        }
    }

    /// How often the run reached each situation that the search exists for.
    ///
    /// * `elections`: shard and time of each new leader.
    #[expect(clippy::too_many_lines, reason = "a table with one row for each situation")]
    pub(crate) fn situations(&self, elections: &[(u32, Duration)]) -> Vec<(&'static str, u64)> {
        let jobs = |is: &dyn Fn(&Job) -> bool| self.jobs().filter(|job| is(job)).count() as u64;
        let records = |outcome, is: fn(&Call) -> bool| {
            self.records.iter().filter(|one| one.outcome == outcome && is(&one.call)).count() as u64
        };
        let confirmed = |job: &Job| job.resolved.filter(|it| it.0 == Outcome::Done).map(|it| it.1);
        let elected = |job: &Job, from, until| {
            let within = |(shard, at): &(u32, Duration)| {
                *shard == job.position.shard && (from..until).contains(at)
            };
            elections.iter().any(within)
        };
        let pauses_long = |job: &Job| match job.settled {
            Some((Settlement::Nack(delay) | Settlement::Defer(delay), _)) => delay > LONG_PAUSE / 2,
            _ => false,
        };
        let is_sought = |job: &Job| {
            let running = job.begun..job.settled.map_or(job.begun, |(_, at)| at);
            let is_seek = |one: &&Record| matches!(one.call, Call::Seek(..));
            self.records.iter().filter(is_seek).any(|seek| running.contains(&seek.completed))
        };
        let is_late = |one: &&Operation| {
            matches!(one.call, Call::Settle(_, Settlement::LateAck)) && one.outcome == Outcome::Done
        };
        let is_limited_across = |one: &&Record| {
            matches!(one.call, Call::Limited(..))
                && elections.iter().any(|(_, at)| (one.invoked..one.completed).contains(at))
        };
        let refused = |code| self.refusals.iter().filter(|(_, it)| *it == code).count() as u64;
        let mut situations = vec![
            (
                "a pause crossed a new leader",
                jobs(&|job| {
                    pauses_long(job)
                        && confirmed(job).is_some_and(|at| elected(job, at, Duration::MAX))
                }),
            ),
            (
                "a lease crossed a new leader",
                jobs(&|job| confirmed(job).is_some_and(|at| elected(job, job.begun, at))),
            ),
            ("a consumer died during a job", jobs(&|job| job.settled.is_none())),
            ("a lease was lost", jobs(&|job| matches!(job.resolved, Some((Outcome::Failed, _))))),
            ("turns were judged across a new leader", u64::from(self.has_turns_across(elections))),
            (
                "a limit lasted across a new leader",
                self.records.iter().filter(is_limited_across).count() as u64,
            ),
            (
                "a job ran on an extended lease during faults",
                jobs(&|job| self.disturbed.as_ref().is_some_and(|it| it.contains(&job.ran_until))),
            ),
            ("a job started under a rate", jobs(&|job| job.started.is_some())),
            ("a pull was repeated", self.repeated_pulls),
            ("a late acknowledgement counted", self.pulls.iter().filter(is_late).count() as u64),
            ("a third attempt", jobs(&|job| job.attempt == 3)),
            ("a seek during a job", jobs(&is_sought)),
            ("a duplicate was confirmed", self.confirmed_duplicates()),
            ("a message was refused because its address had moved", refused(Code::Moved)),
            ("a move was refused, and its address reopened", self.refused_moves),
            ("a replacement came too late", refused(Code::TooLate)),
            ("a backlog was full", refused(Code::BacklogFull)),
            ("a principal had its share of the memory", refused(Code::MemoryFull)),
            ("a principal had its quota of stored bytes", refused(Code::StorageQuota)),
            ("a redrive", records(Outcome::Done, |call| matches!(call, Call::Redrive(_)))),
            (
                "an address was removed",
                records(Outcome::Done, |call| matches!(call, Call::RemoveAddress)),
            ),
            ("an operator's outcome was unknown", records(Outcome::Unknown, |_| true)),
            ("a client started beside a cut-off node", self.starts_beside_isolated),
        ];
        situations.extend(self.rare_situations());
        situations
    }

    fn confirmed_duplicates(&self) -> u64 {
        self.namings.iter().filter(|(_, naming)| naming.is_err()).count() as u64
    }

    fn has_met_ended_address(&self) -> bool {
        self.consumers.iter().any(|it| it.behaviour.mix.has(Verb::Lull))
            && self.refusals.iter().any(|(_, code)| *code == Code::NoSuchAddress)
    }

    /// Whether a consumer got messages of two shards of an address that moves.
    fn has_delivery_after_move(&self) -> bool {
        let has = |consumer: &Consumer, verb| consumer.behaviour.mix.has(verb);
        let mut consumers =
            self.consumers.iter().filter(|it| has(it, Verb::Move) && !has(it, Verb::RemoveAddress));
        let has_moved = self.refusals.iter().any(|(_, code)| *code == Code::Moved);
        has_moved
            && consumers.any(|consumer| {
                consumer.jobs.windows(2).any(|two| two[0].position.shard != two[1].position.shard)
            })
    }

    /// Whether a group that showed all its leases had some before and after an election.
    fn has_turns_across(&self, elections: &[(u32, Duration)]) -> bool {
        let has = |is: &dyn Fn(&Operation) -> bool| self.pulls.iter().any(is);
        let is_crossed = |(shard, at): &(u32, Duration)| {
            let is_there = |one: &Operation| matches!(&one.call, Call::Deliver(it) if it.position.is_some_and(|it| it.shard == *shard));
            has(&|one| is_there(one) && one.completed < *at)
                && has(&|one| is_there(one) && one.completed > *at)
        };
        has(&|one| matches!(one.call, Call::AllLeasesSeen { .. }))
            && elections.iter().any(is_crossed)
    }

    /// The situations that need several verbs of operators or machines.
    fn rare_situations(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let done = |is: fn(&Record) -> bool| {
            self.records.iter().any(|one| one.outcome == Outcome::Done && is(one))
        };
        let pauses_after = |start: &Duration| {
            self.jobs().any(|job| match job.settled {
                Some((Settlement::Nack(delay) | Settlement::Defer(delay), at)) => {
                    at > *start && !delay.is_zero()
                }
                _ => false,
            })
        };
        let is_unseen = |message: &MessageId| {
            self.jobs().all(|job| job.message != *message)
                && self.pulled().all(|(_, pulled)| pulled != *message)
        };
        let reached = [
            (
                "a pause began after a start with wrong clocks",
                self.wrong_starts.iter().any(pauses_after),
            ),
            ("a consumer followed a moved address", self.has_delivery_after_move()),
            ("an idle address ended", self.has_met_ended_address()),
            ("an expired message became a dead letter", self.read.values().any(is_unseen)),
            ("a recovery was refused", self.mistakes.iter().any(|(_, has_plan)| !has_plan)),
            ("a message was cancelled", done(|it| matches!(it.call, Call::Cancel(_)))),
            ("a message was run at once", done(|it| matches!(it.call, Call::Run(_)))),
            ("a group was paused", done(|it| matches!(it.call, Call::Paused(_)))),
            ("a seek to a time", done(|it| matches!(it.call, Call::Seek(_, Start::Between(..))))),
            ("a purge counted messages", done(|it| matches!(it.call, Call::Purge(Some(1..))))),
            (
                "the removal of a group counted messages",
                done(|it| matches!(it.call, Call::RemoveGroup(_, Some(1..)))),
            ),
            (
                "several messages were redriven at once",
                done(|it| matches!(it.call, Call::Redrive(_)) && it.letters.len() > 1),
            ),
            (
                "a redrive to another group",
                done(
                    |it| matches!(&it.call, Call::RedriveTo(to, _) if it.letters.iter().any(|(of, _)| of != to)),
                ),
            ),
        ];
        let reported = REPORTED.map(|situation| (situation, self.reached.contains(situation)));
        reached.into_iter().chain(reported).map(|(situation, is)| (situation, u64::from(is)))
    }
}

fn settings_of(plan: &Plan, PlannedAddress { order, settings, .. }: &PlannedAddress) -> Settings {
    let late =
        CLOCK_ERROR + plan.mix.as_ref().map_or(Duration::ZERO, |it| it.unknown_downtime_max());
    Settings {
        order: match order {
            order::Order::Total => Order::Total,
            order::Order::Key => Order::Key,
            order::Order::None => Order::None,
        },
        attempts_max: settings.attempts_max.expect("the plan sets it"),
        // Kept messages give way in a full address.
        keeps_settled: settings.min_age.is_some() && settings.backlog_bytes_max.is_none(),
        frees_names: settings.dedup_window == Some(Duration::ZERO),
        max_age: settings.max_age.map(|age| (age - CLOCK_ERROR, age + late)),
        dead_letters_expired: settings.dead_letters_expired == Some(true),
        has_runs: *order == order::Order::Total
            || *order == order::Order::Key
                && plan.mix.as_ref().is_some_and(|it| it.has(Verb::Control)),
    }
}

/// Whether an operation concerns an address of the applications, and not the hostile one.
fn is_planned(plan: &Plan, operation: &Operation) -> bool {
    plan.addresses.iter().any(|planned| planned.address.as_str() == operation.address)
}
