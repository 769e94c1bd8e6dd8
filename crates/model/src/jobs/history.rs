//! What the clients of a run with jobs requested and were told, and when.
//!
//! As in [`crate::history`], all times are on one monotonic clock, and a driver that is in doubt
//! reports a wider interval or an unknown outcome.

use std::{ops::Range, time::Duration};

use crate::history::{Outcome, Position};

/// Index in [`History::jobs`]. The driver puts it into the body.
pub type JobId = usize;
/// Index in [`History::attempts`]. It is the attempt's result, reason, and value of each step.
pub type AttemptId = usize;

/// Everything that happened in one run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The addresses, whose groups exist during all of the run.
    pub addresses: Vec<Address>,
    /// Every message that was handed in, stored or not, and every tick that was received.
    pub jobs: Vec<Job>,
    /// Every delivery to a handler.
    pub attempts: Vec<Attempt>,
    /// Every record that was read.
    pub readings: Vec<Reading>,
    /// Every batch that was to be opened.
    pub batches: Vec<Batch>,
    /// Every schedule that was to be set.
    pub schedules: Vec<Schedule>,
    /// When the cluster may have been unable to store a tick.
    pub outages: Vec<Range<Duration>>,
    /// When it was certainly unable to.
    pub downtimes: Vec<Range<Duration>>,
    /// Most that the clock of a node differs from another, or from that of the history.
    pub clock_error: Duration,
    /// From then on nothing was left to do, and each job's record was read in each group.
    pub audit_from: Duration,
}

/// What matters of an address.
#[derive(Clone, Copy, Debug)]
pub struct Address {
    /// Number of its groups, which are named by their indexes.
    pub groups: usize,
    /// Failures at which a message becomes a dead letter.
    pub attempts_max: u32,
}

/// A request over all its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// Earliest time at which it can have taken effect.
    pub invoked: Duration,
    /// The latest one.
    pub completed: Duration,
    /// Whether it took effect.
    pub outcome: Outcome,
}

impl Request {
    /// A request that has no response yet.
    pub fn open(invoked: Duration) -> Self {
        Self { invoked, completed: Duration::MAX, outcome: Outcome::Unknown }
    }

    /// Whether it has certainly taken effect.
    pub fn is_done(&self) -> bool {
        self.outcome == Outcome::Done
    }

    pub(super) fn is_done_before(&self, time: Duration) -> bool {
        self.is_done() && self.completed < time
    }

    pub(super) fn is_possible(&self) -> bool {
        self.outcome != Outcome::Failed
    }

    pub(super) fn is_possible_by(&self, time: Duration) -> bool {
        self.is_possible() && self.invoked <= time
    }
}

/// Where a job comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A producer has sent it. `Done` includes the response that it is a duplicate.
    Published(Request),
    /// This attempt has handed it in. Its follow-ups have rising ids, in the order of its calls.
    FollowUp(AttemptId),
    /// This batch is to send it: with `true` at its success, otherwise at its failure.
    Callback(usize, bool),
    /// The tick of this schedule for this time.
    Tick(usize, Duration),
}

/// The name of a unique job. No such job expires, or is cancelled or redriven.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Name {
    /// The name.
    pub key: u64,
    /// Whether it takes the place of a waiting one.
    pub replaces: bool,
}

/// What the sender of a job has chosen. One that has a name or a batch, can expire, or is cancelled
/// must keep its record.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Whether its record stays for longer than the run.
    pub keeps_record: bool,
    /// Its own number of attempts.
    pub attempts_max: Option<u32>,
    /// The least pause after a failure, by its own back-off.
    pub pause: Duration,
    /// Its delay.
    pub delay: Duration,
    /// Whether it has a time to live.
    pub expires: bool,
    /// Its name.
    pub name: Option<Name>,
    /// Index of its batch.
    pub batch: Option<usize>,
}

/// One message.
#[derive(Clone, Debug)]
pub struct Job {
    /// Index of its address.
    pub address: usize,
    /// Where it comes from.
    pub origin: Origin,
    /// What its sender has chosen.
    pub options: Options,
    /// The requests to cancel it.
    pub cancels: Vec<Request>,
    /// The requests to redrive one of its dead letters.
    pub redrives: Vec<Request>,
    /// Whether one of its dead letters may have been deleted. It must keep its record then.
    pub may_be_purged: bool,
}

/// How an attempt fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The job returns after its back-off, if it has attempts left.
    Retry,
    /// The group gives it up.
    GiveUp,
}

/// One delivery, and what its handler did.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The job.
    pub job: JobId,
    /// Index of the group.
    pub group: usize,
    /// The place of the message.
    pub position: Position,
    /// Counts the leases of that place in the group, from 1.
    pub lease: u32,
    /// The failures that the delivery has counted.
    pub failures: u32,
    /// Its lease began no earlier.
    pub leased_from: Duration,
    /// When the handler got it.
    pub received: Duration,
    /// A restore may have undone its lease.
    pub is_doubtful: bool,
    /// The steps that it has run, by their names, each with the write of its result.
    pub steps: Vec<(u8, Request)>,
    /// The request that settles the job, with all follow-ups.
    pub completion: Option<Request>,
    /// Whether that has a result.
    pub has_result: bool,
    /// The request that fails the attempt.
    pub failure: Option<(Failure, Request)>,
}

/// Where a job stands for a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// The cluster knows no such job.
    #[default]
    Unknown,
    /// It is not due, or waits for its predecessor.
    Delayed,
    /// It waits for a worker, has one, or pauses.
    Open,
    /// A worker has settled it.
    Succeeded,
    /// The group has given it up.
    Dead,
    /// It was cancelled or replaced.
    Cancelled,
    /// Its time to live has passed.
    Expired,
    /// It has ended without a record.
    Gone,
}

/// One record, as it was read.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// The job.
    pub job: JobId,
    /// Index of the group.
    pub group: usize,
    /// When it was requested, and when it arrived.
    pub during: Range<Duration>,
    /// Where the job stands.
    pub state: State,
    /// Failed attempts since its latest redrive.
    pub failures: u32,
    /// How often it was redriven.
    pub redrives: u32,
    /// The attempts whose reasons it lists.
    pub reasons: Vec<AttemptId>,
    /// Its result.
    pub result: Option<AttemptId>,
    /// Its steps with their results.
    pub steps: Vec<(u8, AttemptId)>,
}

/// What opens and closes a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Creator {
    /// The settlement of this attempt does both.
    Handler(AttemptId),
    /// A producer, which closes it only after all its jobs were confirmed.
    Producer {
        /// The request that opens it.
        open: Request,
        /// The request that closes it. `None`: it has dropped the batch, or has died.
        close: Option<Request>,
    },
}

/// What the audit has read of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counts {
    /// Whether it has succeeded. `None`: it has not ended.
    pub is_success: Option<bool>,
    /// Its jobs, if it was closed.
    pub total: Option<u64>,
    /// Those that have succeeded.
    pub succeeded: u64,
    /// Those that have failed.
    pub failed: u64,
}

/// One batch.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    /// What opens and closes it.
    pub creator: Creator,
    /// `None`: the cluster does not know it.
    pub counts: Option<Counts>,
}

/// A pause of a schedule, a revocation of its sender, or its removal.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// The request that begins it.
    pub begin: Request,
    /// The request that ends it.
    pub end: Option<Request>,
}

/// One schedule. The run removes it before the audit, and lets no tick fail unseen.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// It ticks at the multiples of this time.
    pub period: Duration,
    /// A late tick still comes within this time.
    pub catch_up: Duration,
    /// Whether a tick is left out while the one before is open.
    pub skips_overlap: bool,
    /// The request that creates it.
    pub set: Request,
    /// When it must not tick.
    pub pauses: Vec<Pause>,
}
