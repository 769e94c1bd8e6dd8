//! Decides how many messages an application can use soon.
//!
//! A loop gets its [`Prefetch`] window. A worker gets one message for each free slot, and while its
//! jobs are short a *run* beyond that: what it can start within about 10 ms. So it does not wait
//! for a commit before each job, and a long job keeps nothing from other workers.

use std::time::Duration;

use swarmmq_protocol::time::Instant;

use super::prefetch::Prefetch;

/// A job is short if it ends within this time of its arrival, its wait in the run included.
pub(super) const SHORT_JOB_TIME_MAX: Duration = Duration::from_millis(25);
/// Short jobs are counted for this long. A run is twice their number, so that it doubles with each
/// round trip for as long as the worker has to wait.
const PERIOD: Duration = Duration::from_millis(5);

/// Short jobs that have ended lately.
#[derive(Debug, Default)]
struct ShortJobs {
    period_began: Instant,
    current: u32,
    previous: u32,
}

/// What one application asks of its subscriptions.
#[derive(Debug)]
pub(super) struct Demand {
    pub(super) prefetch: Prefetch,
    /// `None`: the application is no worker.
    pub(super) job_slots: Option<u32>,
    /// `None`: it takes no runs.
    short_jobs: Option<ShortJobs>,
}

impl Demand {
    /// The arguments are those of [`Prefetch::new`].
    pub(super) fn new(prefetch: Option<u32>, credit: u32) -> Self {
        Self { prefetch: Prefetch::new(prefetch, credit), job_slots: None, short_jobs: None }
    }

    pub(super) fn allow_runs(&mut self) {
        self.short_jobs.get_or_insert_default();
    }

    pub(super) fn takes_runs(&self) -> bool {
        self.short_jobs.is_some()
    }

    /// Messages that it has use for now, while it runs this many `jobs`.
    pub(super) fn needed(&self, jobs: u32) -> u32 {
        self.job_slots.map_or(self.prefetch.window(), |slots| slots.saturating_sub(jobs))
    }

    /// Messages that it can hold beyond those.
    pub(super) fn run(&self) -> u32 {
        let ended = self.short_jobs.as_ref().filter(|_| self.job_slots != Some(0));
        ended.map_or(0, |it| it.current.max(it.previous).saturating_mul(2))
    }

    /// Follows the time, and counts the short jobs that have ended since the last call.
    pub(super) fn count_short_jobs(&mut self, now: Instant, count: u32) {
        let Some(ended) = &mut self.short_jobs else { return };
        let age = now.since(ended.period_began);
        if age >= PERIOD {
            let previous = if age < PERIOD * 2 { ended.current } else { 0 };
            *ended = ShortJobs { period_began: now, current: 0, previous };
        }
        ended.current = ended.current.saturating_add(count);
    }
}
