//! What a history proves, whatever its unknown outcomes were: which jobs were stored, and which
//! attempts have settled them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use super::{Attempt, AttemptId, Creator, Failure, History, Job, JobId, Origin, Reading, State};

/// A history with its indexes.
pub(super) struct Facts<'a> {
    pub(super) history: &'a History,
    attempts: Vec<Vec<AttemptId>>,
    readings: Vec<Vec<&'a Reading>>,
    /// By job and group: the attempts for which there is proof that they have settled it.
    pub(super) settlers: BTreeMap<(JobId, usize), BTreeSet<AttemptId>>,
}

impl<'a> Facts<'a> {
    pub(super) fn of(history: &'a History) -> Self {
        let mut attempts = vec![Vec::new(); history.jobs.len()];
        for (id, attempt) in history.attempts.iter().enumerate() {
            attempts[attempt.job].push(id);
        }
        let mut readings = vec![Vec::new(); history.jobs.len()];
        for reading in &history.readings {
            readings[reading.job].push(reading);
        }
        let mut facts = Self { history, attempts, readings, settlers: BTreeMap::new() };
        for id in facts.find_settlers() {
            let Attempt { job, group, .. } = history.attempts[id];
            facts.settlers.entry((job, group)).or_default().insert(id);
        }
        facts
    }

    fn find_settlers(&self) -> Vec<AttemptId> {
        let History { attempts, readings, batches, .. } = self.history;
        let is_confirmed = |id: &AttemptId| attempts[*id].completion.is_some_and(|it| it.is_done());
        let mut all = Vec::from_iter((0..attempts.len()).filter(is_confirmed));
        all.extend(readings.iter().filter_map(|it| it.result));
        for batch in batches.iter().filter(|it| it.counts.is_some()) {
            if let Creator::Handler(by) = batch.creator {
                all.push(by);
            }
        }
        for (id, job) in self.stored_jobs() {
            if let Origin::FollowUp(by) = job.origin {
                all.push(by);
            }
            let has_succeeded = |group: &usize| match self.last_state(id, *group) {
                State::Gone | State::Unknown => !job.options.keeps_record,
                state => state == State::Succeeded,
            };
            for group in self.groups(id).filter(has_succeeded) {
                if let [only] = self.candidates(id, group, Duration::MAX)[..] {
                    all.push(only);
                }
            }
        }
        all
    }

    /// The attempts that can have settled a job by this time.
    pub(super) fn candidates(&self, job: JobId, group: usize, by: Duration) -> Vec<AttemptId> {
        let all = self.all_attempts(job, group);
        let possible = all.filter(|(_, it)| it.completion.is_some_and(|it| it.is_possible_by(by)));
        possible.map(|(id, _)| id).collect()
    }

    pub(super) fn groups(&self, job: JobId) -> Range<usize> {
        0..self.history.addresses[self.history.jobs[job].address].groups
    }

    pub(super) fn attempts_max(&self, job: JobId) -> u32 {
        let Job { address, options, .. } = &self.history.jobs[job];
        options.attempts_max.unwrap_or(self.history.addresses[*address].attempts_max)
    }

    /// The attempts at a job in a group, also those that a restore may have undone.
    pub(super) fn all_attempts(
        &self,
        job: JobId,
        group: usize,
    ) -> impl Iterator<Item = (AttemptId, &'a Attempt)> {
        let all = self.attempts[job].iter().map(|id| (*id, &self.history.attempts[*id]));
        all.filter(move |(_, it)| it.group == group)
    }

    /// The attempts at a job that certainly belong to the history, in all groups.
    pub(super) fn attempts(&self, job: JobId) -> impl Iterator<Item = &'a Attempt> {
        let all = self.attempts[job].iter().map(|id| &self.history.attempts[*id]);
        all.filter(|it| !it.is_doubtful)
    }

    pub(super) fn readings(&self, job: JobId) -> &[&'a Reading] {
        &self.readings[job]
    }

    /// The state that the audit has found.
    pub(super) fn last_state(&self, job: JobId, group: usize) -> State {
        let mut audited = self.readings[job].iter().rev();
        let last =
            audited.find(|it| it.group == group && it.during.start >= self.history.audit_from);
        last.map_or(State::Unknown, |it| it.state)
    }

    /// Whether a job was stored. `gone` proves nothing, because a duplicate is gone too.
    pub(super) fn is_stored(&self, job: JobId) -> bool {
        let shows_it = |it: &&Reading| !matches!(it.state, State::Unknown | State::Gone);
        self.attempts(job).next().is_some() || self.readings[job].iter().any(shows_it)
    }

    /// Whether a job was stored, or can have ended without a record just before a restored moment.
    pub(super) fn may_be_stored(&self, job: JobId) -> bool {
        let may_be_last = |it: &Attempt| {
            let is_last = |how| how == Failure::GiveUp || it.failures + 1 >= self.attempts_max(job);
            it.failure.is_some_and(|(how, request)| request.is_possible() && is_last(how))
        };
        let may_have_ended = |group| {
            !self.candidates(job, group, Duration::MAX).is_empty()
                || self.all_attempts(job, group).any(|(_, it)| may_be_last(it))
        };
        self.is_stored(job)
            || !self.history.jobs[job].options.keeps_record && self.groups(job).all(may_have_ended)
    }

    pub(super) fn jobs(&self) -> impl Iterator<Item = (JobId, &'a Job)> + use<'a> {
        self.history.jobs.iter().enumerate()
    }

    pub(super) fn stored_jobs(&self) -> impl Iterator<Item = (JobId, &'a Job)> {
        self.jobs().filter(|(id, _)| self.is_stored(*id))
    }

    pub(super) fn has_settled(&self, id: AttemptId) -> bool {
        let Attempt { job, group, .. } = self.history.attempts[id];
        self.settlers.get(&(job, group)).is_some_and(|all| all.contains(&id))
    }

    /// When a job was handed in, if the cluster owes its storage since then.
    pub(super) fn owed_since(&self, job: &Job) -> Option<Duration> {
        match job.origin {
            Origin::Published(request) => request.is_done().then_some(request.invoked),
            Origin::FollowUp(by) if self.has_settled(by) => {
                self.history.attempts[by].completion.map(|it| it.invoked)
            }
            Origin::FollowUp(_) | Origin::Callback(..) | Origin::Tick(..) => None,
        }
    }

    pub(super) fn is_redriven(&self, job: JobId) -> bool {
        self.history.jobs[job].redrives.iter().any(|it| it.is_possible())
    }

    /// When the first handler got a job.
    pub(super) fn first_received(&self, job: JobId) -> Option<Duration> {
        self.attempts(job).map(|it| it.received).min()
    }

    /// The latest time at which some group is known to have waited for a job.
    pub(super) fn open_until(&self, job: JobId) -> Duration {
        let latest = |attempt: &Attempt| {
            let requests = attempt.completion.into_iter().chain(attempt.failure.map(|it| it.1));
            let confirmed = requests.filter(|it| it.is_done());
            confirmed.map(|it| it.invoked).fold(attempt.leased_from, Duration::max)
        };
        self.attempts(job).map(latest).max().unwrap_or_default()
    }

    /// When all groups had certainly settled a job or given it up. [`Duration::MAX`]: unknown.
    pub(super) fn ended_by(&self, job: JobId) -> Duration {
        let end = |group| {
            let ends = self.all_attempts(job, group).flat_map(|(_, it)| {
                let given_up = it.failure.filter(|(how, _)| *how == Failure::GiveUp);
                it.completion.into_iter().chain(given_up.map(|(_, request)| request))
            });
            ends.filter(|it| it.is_done()).map(|it| it.completed).max().unwrap_or(Duration::MAX)
        };
        self.groups(job).map(end).max().unwrap_or(Duration::MAX)
    }

    /// A job with all that is known about it, for people.
    pub(super) fn describe(&self, job: JobId) -> String {
        let mut text = format!("job {job}\n    {:?}", self.history.jobs[job]);
        for id in &self.attempts[job] {
            text += &format!("\n    attempt {id}: {:.5?}", self.history.attempts[*id]);
        }
        for reading in self.readings[job].iter().rev().take(4).rev() {
            text += &format!("\n    {reading:.5?}");
        }
        text
    }
}

impl Attempt {
    /// Whether its lease began after that of `other`, which is for the same job and group.
    pub(super) fn follows(&self, other: &Self) -> bool {
        match (self.is_doubtful, other.is_doubtful) {
            (true, _) => false,
            (false, true) => self.received > other.received,
            (false, false) => (self.position, self.lease) > (other.position, other.lease),
        }
    }
}
