//! Reads the records of jobs for the model, during the load and in the audit that ends a run.

use std::time::Duration;

use swarmmq_admin::job::{
    BatchState, JobResponse, JobState, JobVerb, Note, RecordPage, RecordQuery, Sealed, Sought,
    Until,
};
use swarmmq_model::jobs::{Counts, Creator, JobId, Reading, State};
use swarmmq_protocol::{
    error::Code,
    id::{Offset, ShardId},
    limits::BATCH_SILENCE_MAX,
};
use swarmmq_seal::attachment::Subject;

use super::{App, CONTRACTOR, drafts::Draft, worker::group_name};

/// Time without a handler after which no follow-up or report is under way in a healthy cluster.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// Time after which the audit reports what has not ended. A creator's silence takes the longest.
const PATIENCE: Duration = Duration::from_secs(BATCH_SILENCE_MAX.as_secs() + 20);

impl App {
    /// Reads a record at the shard that has stored its job, and notes it. Also returns the offset
    /// at which the job was accepted. `None`: the query was refused.
    pub(super) async fn read_record(
        &self,
        shard: ShardId,
        job: JobId,
        group: usize,
    ) -> Option<(Reading, Option<Offset>)> {
        let (reading, accepted_as) = self.query(shard, job, group).await?;
        let options = self.ledger().history.jobs[job].options;
        let follows = reading.state == State::Delayed && options.delay.is_zero();
        self.ledger().reach("a successor waited for its predecessor", follows);
        self.ledger().history.readings.push(reading.clone());
        Some((reading, accepted_as))
    }

    async fn query(
        &self,
        shard: ShardId,
        job: JobId,
        group: usize,
    ) -> Option<(Reading, Option<Offset>)> {
        let (id, invoked) = (self.ledger().ids[&job], self.now());
        let address = self.address(self.ledger().history.jobs[job].address);
        let query = RecordQuery {
            address,
            sought: Sought::Id(id, None),
            group: Some(group_name(group)),
            until: Until::Now,
            steps_from: Some(0),
            with_message: false,
        };
        let found = self.job(shard, JobVerb::Record(query.clone()), &[]).await.found()?;
        let JobResponse::Record(page) = found else { panic!("{found:?} is no record") };
        let unknown = Reading { job, group, during: invoked..self.now(), ..Reading::default() };
        let Some(page) = page else { return Some((unknown, None)) };
        let RecordPage { info, accepted_as, progress, result, steps, .. } = page;
        let (address, group, keys) = (&query.address, &group_name(group), self.keys());
        let open = |note, sealed: &Sealed| match (Subject { address, id, group, note })
            .open(&keys, &sealed.batch)
        {
            Ok(it) => Some((it.step.first().copied().unwrap_or_default(), Draft::read(&it.body).0)),
            Err(_) if self.principal == CONTRACTOR && self.ledger().revocation.is_none() => None,
            Err(error) => {
                self.ledger()
                    .problems
                    .push(format!("{note:?} of job {job} does not open: {error}"));
                None
            }
        };
        if let Some(progress) = &progress {
            open(Note::Progress, progress)?;
        }
        let result = match &result {
            Some(result) => Some(open(Note::Result, result)?.1),
            None => None,
        };
        let reading = Reading {
            state: state_of(info.state),
            failures: info.failures,
            redrives: info.redrives,
            reasons: info.attempts.iter().filter_map(|it| it.reason.parse().ok()).collect(),
            result,
            steps: steps.iter().map(|it| open(Note::Step, it)).collect::<Option<_>>()?,
            ..unknown
        };
        Some((reading, accepted_as))
    }

    /// The shard from which a handler has got `job`.
    pub(super) fn shard_of(&self, job: JobId) -> Option<ShardId> {
        let ledger = self.ledger();
        let attempt = ledger.history.attempts.iter().find(|it| it.job == job && !it.is_doubtful)?;
        Some(ShardId(attempt.position.shard))
    }

    /// Reads everything, until it has found all ended while no handler ran.
    pub(super) async fn audit(&self) {
        let give_up_at = self.now() + PATIENCE;
        loop {
            let active_at = self.ledger().active_at;
            self.wait_until(active_at + QUIET_TIME).await;
            let is_last = self.now() > give_up_at;
            if self.ledger().active_at > active_at && !is_last {
                continue;
            }
            let (began, had_ended) = (self.now(), self.read_batches().await);
            let has_ended = (had_ended || is_last) && self.read_jobs().await;
            // A batch that has just ended can have sent a callback.
            self.wait(1000, 1001).await;
            if has_ended && self.ledger().active_at == active_at || is_last {
                self.ledger().history.audit_from = began;
                self.ledger().is_audited = true;
                return;
            }
        }
    }

    /// Returns whether all batches have ended, and had before.
    async fn read_batches(&self) -> bool {
        let (all, mut is_steady) = (self.ledger().batches.clone(), true);
        for (index, id) in all.into_iter().enumerate() {
            let verb = JobVerb::Batch { id, waits: false };
            let reply = self.job(id.shard(), verb, &[Code::NoSuchJob]).await;
            let Some(JobResponse::Batch(info)) = reply.found() else { continue };
            let is_success = info.state.has_ended().then_some(info.state == BatchState::Succeeded);
            let (total, succeeded, failed) = (info.total, info.succeeded, info.failed);
            let counts = Some(Counts { is_success, total, succeeded, failed });
            let mut ledger = self.ledger();
            let batch = &mut ledger.history.batches[index];
            is_steady &=
                std::mem::replace(&mut batch.counts, counts) == counts && is_success.is_some();
            let is_open = matches!(batch.creator, Creator::Producer { close: None, .. });
            let took_long =
                info.ended_at.is_some_and(|at| at.since(info.opened_at) >= BATCH_SILENCE_MAX);
            ledger.reach("a batch succeeded", is_success == Some(true));
            ledger.reach("a batch failed", failed > 0);
            ledger.reach("a batch failed by the silence of its creator", is_open && took_long);
        }
        is_steady
    }

    /// Returns whether all jobs have ended.
    async fn read_jobs(&self) -> bool {
        let (jobs, mut has_ended) = (self.ledger().history.jobs.len(), true);
        for job in 0..jobs {
            let groups = self.mix().groups[self.ledger().history.jobs[job].address];
            let Some(shard) = self.find(job).await else { continue };
            for group in 0..groups {
                let state = self.read_record(shard, job, group).await.map(|(it, _)| it.state);
                has_ended &= !matches!(state, Some(State::Delayed | State::Open));
            }
        }
        has_ended
    }

    /// The shard that has stored `job`, if any has.
    async fn find(&self, job: JobId) -> Option<ShardId> {
        if let Some(shard) = self.shard_of(job) {
            return Some(shard);
        }
        for shard in (0..self.plan.shards).map(ShardId) {
            let (reading, _) = self.query(shard, job, 0).await?;
            if !matches!(reading.state, State::Unknown | State::Gone) {
                return Some(shard);
            }
        }
        None
    }
}

fn state_of(state: JobState) -> State {
    match state {
        JobState::Delayed => State::Delayed,
        JobState::Waiting | JobState::Running | JobState::Retrying => State::Open,
        JobState::Succeeded => State::Succeeded,
        JobState::Dead => State::Dead,
        JobState::Cancelled => State::Cancelled,
        JobState::Expired => State::Expired,
        JobState::Gone => State::Gone,
    }
}
