//! The worker: decides when a job starts, when it is cancelled, and how its message is settled.
//! Every language, `recv --exec` and the simulator drive this machine, and only run handlers.
//!
//! Invariants:
//!
//! * A job starts only while its lease is certain, and is cancelled when it no longer is.
//! * A message is acknowledged only if its handler has ended with that result, uncancelled.
//! * A message is settled only when its handler has ended, or is abandoned.
//!
//! Absent here: messages, and the extension of leases, which are in [`consumer`](crate::consumer).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_protocol::{frame::SettleAction, time::Instant};

use crate::{
    consumer::LeaseTimes,
    start_gate::{Passage, Slowness, StartGate},
};

/// The time of a job that has a new input. Such jobs are looked at in the order of their arrival.
const AT_ONCE: Instant = Instant(0);

/// How a worker treats its jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerConfig {
    /// Most jobs at a time.
    pub slots: u32,
    /// Time in which running jobs may finish after the stop.
    pub grace: Duration,
    /// Longest time for which a job runs. Exceeding it counts as a failed attempt.
    pub job_timeout: Option<Duration>,
    /// Time in which a cancelled handler has to end, or is abandoned. `None`: it always ends.
    pub cleanup: Option<Duration>,
}

/// Names a job within its worker. A message that is delivered again is another job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobId(pub u64);

/// What happens to the message of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settlement {
    /// The request to the cluster.
    pub action: SettleAction,
    /// Why the job has failed. The cluster stores it unencrypted.
    pub reason: String,
}

impl Settlement {
    /// The job is done.
    pub const ACK: Self = Self { action: SettleAction::Ack, reason: String::new() };
    /// The message goes back, and no failure counts.
    pub const RELEASE: Self = Self { action: SettleAction::Release, reason: String::new() };

    /// A failed attempt. The message comes again after `delay`, or with `None` after its back-off.
    pub fn retry(delay: Option<Duration>, reason: impl Into<String>) -> Self {
        Self { action: SettleAction::Nack { delay }, reason: reason.into() }
    }

    /// The message moves to the dead letters now.
    pub fn dead_letter(reason: impl Into<String>) -> Self {
        Self { action: SettleAction::DeadLetter, reason: reason.into() }
    }
}

/// Why a handler has to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CancelCause {
    /// Its lease has ended, or is about to.
    LeaseLost,
    /// It has run for this time, which is the [longest](WorkerConfig::job_timeout).
    Timeout(Duration),
    /// The worker stops, and the grace time is over.
    Stop,
}

impl CancelCause {
    fn settlement(self) -> Settlement {
        match self {
            // Otherwise a job that always hangs would occupy a worker for ever.
            Self::Timeout(time) => {
                Settlement::retry(None, format!("timed out after {} s", time.as_secs_f64()))
            }
            // The cluster may still count a lost lease as ours, for instance after it was down.
            Self::LeaseLost | Self::Stop => Settlement::RELEASE,
        }
    }
}

/// What has to be done for a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// [Follow](crate::consumer::Consumer::follow) its lease. Call [`Worker::set_lease`] once the
    /// report that it has begun has left, because its handler may crash the process at once.
    Begin,
    /// [Ask](crate::consumer::Consumer::request_start) whether the rate lets it start, and pass the
    /// response to [`Worker::on_start_response`].
    RequestStart,
    /// Call its handler now.
    Start {
        /// See [`LeaseTimes::deadline`].
        deadline: Instant,
    },
    /// Its handler has to have stopped by this time instead.
    MoveDeadline(Instant),
    /// Stop its handler, and call [`Worker::finish`] when that has ended.
    Cancel(CancelCause),
    /// Its handler has ignored the cancellation. The worker continues without it.
    Abandon,
    /// Settle its message. The worker has forgotten the job.
    Settle(Settlement),
    /// Release its message, whose handler was not called. The worker has forgotten the job.
    GiveBack,
}

#[derive(Debug)]
enum Stage {
    /// The cluster does not hold its message to blame for a crash.
    Fetched(StartGate),
    /// It waits for a certain lease, and for the rate.
    Begun(StartGate),
    Running {
        since: Instant,
    },
    Cancelled {
        cause: CancelCause,
        since: Instant,
    },
    /// Its handler has ended, and the result follows.
    Undecided,
    Ended(Settlement),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lease {
    NotReported,
    Held(LeaseTimes),
    Ended,
}

#[derive(Debug)]
struct Job {
    stage: Stage,
    lease: Lease,
    /// The latest one that its handler was given.
    deadline: Instant,
    /// Its entry in [`Worker::due`].
    due: Option<Instant>,
}

/// The result of looking at a job.
enum Step {
    Act(Action),
    /// Nothing happens before this time, or with `None` before an input.
    Wait(Option<Instant>),
}

/// What all jobs of a worker follow.
#[derive(Debug)]
struct Rules {
    config: WorkerConfig,
    /// End of the grace time. `None`: the worker does not stop.
    stop_at: Option<Instant>,
    slowness: Slowness,
}

/// The jobs of one worker, each from the arrival of its message until its settlement.
#[derive(Debug)]
pub struct Worker {
    rules: Rules,
    jobs: BTreeMap<JobId, Job>,
    /// When to look at which job.
    due: BTreeSet<(Instant, JobId)>,
    next_job: u64,
}

impl Worker {
    /// A worker without jobs.
    pub fn new(config: WorkerConfig) -> Self {
        let rules = Rules { config, stop_at: None, slowness: Slowness::new() };
        Self { rules, jobs: BTreeMap::new(), due: BTreeSet::new(), next_job: 0 }
    }

    /// The [job slots](crate::consumer::Consumer::set_job_slots) that its consumer should fill.
    pub fn slots(&self) -> u32 {
        if self.is_stopping() { 0 } else { self.rules.config.slots }
    }

    /// Changes the number of jobs at a time. Those that it has stay.
    pub fn set_slots(&mut self, slots: u32) {
        self.rules.config.slots = slots;
    }

    /// Whether it takes another message. After the stop it does, and gives it back: it was
    /// requested before, and another worker can start it now.
    ///
    /// * `occupied`: slots of jobs that it has forgotten, and whose end is not stored yet.
    pub fn wants_message(&self, occupied: usize) -> bool {
        self.is_stopping() || self.jobs.len() + occupied < self.rules.config.slots as usize
    }

    /// Whether it starts no more jobs.
    pub fn is_stopping(&self) -> bool {
        self.rules.stop_at.is_some()
    }

    /// Whether it has stopped, and has settled all its messages.
    pub fn is_done(&self) -> bool {
        self.is_stopping() && self.jobs.is_empty()
    }

    /// Takes a message, with its [`start_within`](crate::consumer::Delivery::start_within).
    pub fn fetch(&mut self, start_within: Duration) -> JobId {
        let id = JobId(self.next_job);
        self.next_job += 1;
        let stage = Stage::Fetched(StartGate::new(start_within));
        self.jobs
            .insert(id, Job { stage, lease: Lease::NotReported, deadline: AT_ONCE, due: None });
        self.schedule(id, Some(AT_ONCE));
        id
    }

    /// Takes what the consumer knows of the lease of a job. `None`: it has ended.
    pub fn set_lease(&mut self, id: JobId, times: Option<LeaseTimes>) {
        let lease = times.map_or(Lease::Ended, Lease::Held);
        if let Some(job) = self.jobs.get_mut(&id).filter(|job| job.lease != lease) {
            job.lease = lease;
            self.schedule(id, Some(AT_ONCE));
        }
    }

    /// Takes the response to [`Action::RequestStart`].
    pub fn on_start_response(&mut self, id: JobId, is_granted: bool) {
        if let Some(Job { stage: Stage::Begun(gate), .. }) = self.jobs.get_mut(&id) {
            gate.on_response(is_granted);
            self.schedule(id, Some(AT_ONCE));
        }
    }

    /// Notes that a handler has ended. Its `result` counts unless it was cancelled: a handler that
    /// catches its cancellation has not done its work.
    pub fn finish(&mut self, id: JobId, result: Settlement) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        job.stage = match job.stage {
            Stage::Running { .. } | Stage::Undecided => Stage::Ended(result),
            Stage::Cancelled { cause, .. } => Stage::Ended(cause.settlement()),
            Stage::Fetched(_) | Stage::Begun(_) | Stage::Ended(_) => return,
        };
        self.schedule(id, Some(AT_ONCE));
    }

    /// Notes that a handler has ended, and that [`Worker::finish`] follows later. The job keeps its
    /// slot and its lease, and has no timeout any more.
    pub fn defer_result(&mut self, id: JobId) {
        let job = self.jobs.get_mut(&id).filter(|job| matches!(job.stage, Stage::Running { .. }));
        if let Some(job) = job {
            job.stage = Stage::Undecided;
        }
    }

    /// Starts no more jobs, and cancels those that still run after the grace time.
    pub fn stop(&mut self, now: Instant) {
        self.stop_by(now + self.rules.config.grace);
    }

    /// Like [`Worker::stop`], without a grace time.
    pub fn stop_now(&mut self) {
        self.stop_by(AT_ONCE);
    }

    fn stop_by(&mut self, time: Instant) {
        if self.rules.stop_at.is_some_and(|earlier| earlier <= time) {
            return;
        }
        self.rules.stop_at = Some(time);
        for id in Vec::from_iter(self.jobs.keys().copied()) {
            self.schedule(id, Some(AT_ONCE));
        }
    }

    /// The next thing to do. Call it only when that can follow at once: it is the moment at which
    /// a start is decided. Cost: O(log jobs).
    pub fn poll(&mut self, now: Instant) -> Option<(JobId, Action)> {
        while let Some(&(at, id)) = self.due.first()
            && at <= now
        {
            let job = self.jobs.get_mut(&id).expect("only a job is due");
            match job.step(now, &mut self.rules) {
                Step::Wait(until) => self.schedule(id, until),
                Step::Act(action) => {
                    // Any other job stays due, since one action can lead to the next.
                    if matches!(action, Action::Settle(_) | Action::GiveBack) {
                        self.due.pop_first();
                        self.jobs.remove(&id);
                    }
                    return Some((id, action));
                }
            }
        }
        None
    }

    /// When [`Worker::poll`] has something to do without an input.
    pub fn next_wake(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    fn schedule(&mut self, id: JobId, at: Option<Instant>) {
        let job = self.jobs.get_mut(&id).expect("the caller has looked it up");
        if let Some(earlier) = std::mem::replace(&mut job.due, at) {
            self.due.remove(&(earlier, id));
        }
        self.due.extend(at.map(|at| (at, id)));
    }
}

impl Job {
    fn step(&mut self, now: Instant, rules: &mut Rules) -> Step {
        match &mut self.stage {
            Stage::Fetched(_) | Stage::Begun(_) if rules.stop_at.is_some() => {
                Step::Act(Action::GiveBack)
            }
            Stage::Fetched(gate) => {
                self.stage = Stage::Begun(*gate);
                Step::Act(Action::Begin)
            }
            Stage::Begun(gate) => {
                let times = match self.lease {
                    Lease::NotReported => return Step::Wait(None),
                    Lease::Held(times) if now < times.end => times,
                    Lease::Held(_) | Lease::Ended => return Step::Act(Action::GiveBack),
                };
                if now >= times.certain_until {
                    return Step::Wait(Some(times.end));
                }
                match gate.poll(now, &mut rules.slowness) {
                    Passage::Request => Step::Act(Action::RequestStart),
                    Passage::Wait(until) => Step::Wait(earliest([until, Some(times.end)])),
                    Passage::GiveUp => Step::Act(Action::GiveBack),
                    Passage::Start => {
                        self.stage = Stage::Running { since: now };
                        self.deadline = times.deadline;
                        Step::Act(Action::Start { deadline: times.deadline })
                    }
                }
            }
            &mut Stage::Running { since } => {
                self.move_deadline(now).unwrap_or_else(|| self.supervise(now, since, rules))
            }
            &mut Stage::Cancelled { cause, since } => {
                self.move_deadline(now).unwrap_or_else(|| {
                    let abandon_at = rules.config.cleanup.map(|cleanup| since + cleanup);
                    if abandon_at.is_none_or(|at| now < at) {
                        return Step::Wait(abandon_at);
                    }
                    self.stage = Stage::Ended(cause.settlement());
                    Step::Act(Action::Abandon)
                })
            }
            Stage::Undecided => Step::Wait(None),
            Stage::Ended(settlement) => {
                Step::Act(Action::Settle(std::mem::replace(settlement, Settlement::RELEASE)))
            }
        }
    }

    /// Passes a change of the lease on to the handler.
    fn move_deadline(&mut self, now: Instant) -> Option<Step> {
        let deadline = match self.lease {
            Lease::Held(times) => times.deadline,
            Lease::NotReported | Lease::Ended => self.deadline.min(now),
        };
        let has_moved = std::mem::replace(&mut self.deadline, deadline) != deadline;
        has_moved.then_some(Step::Act(Action::MoveDeadline(deadline)))
    }

    /// Cancels a job that runs `since` then, if there is a cause.
    fn supervise(&mut self, now: Instant, since: Instant, rules: &Rules) -> Step {
        let certain_until = match self.lease {
            Lease::Held(times) => times.certain_until,
            Lease::NotReported | Lease::Ended => AT_ONCE,
        };
        // A failure counts only if there is no other cause.
        let causes = [
            Some((certain_until, CancelCause::LeaseLost)),
            rules.stop_at.map(|at| (at, CancelCause::Stop)),
            rules.config.job_timeout.map(|time| (since + time, CancelCause::Timeout(time))),
        ];
        match causes.into_iter().flatten().find(|(at, _)| *at <= now) {
            Some((_, cause)) => {
                self.stage = Stage::Cancelled { cause, since: now };
                Step::Act(Action::Cancel(cause))
            }
            None => Step::Wait(earliest(causes.map(|cause| Some(cause?.0)))),
        }
    }
}

fn earliest(times: impl IntoIterator<Item = Option<Instant>>) -> Option<Instant> {
    times.into_iter().flatten().min()
}

#[cfg(test)]
#[path = "worker_tests.rs"]
mod tests;
