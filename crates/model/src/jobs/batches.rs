//! A batch counts each of its jobs once, and sends the right one of its callbacks, never early.

use std::time::Duration;

use super::{Batch, Counts, Creator, Facts, JobId, Origin, Request, State};

/// Silence of its creator after which a batch fails.
const SILENCE_MAX: Duration = Duration::from_secs(30);

pub(super) fn check(facts: &Facts<'_>) -> Vec<String> {
    let wrong = facts.history.batches.iter().enumerate().filter_map(|(index, batch)| {
        let members = facts.stored_jobs().filter(|(_, it)| it.options.batch == Some(index));
        let members = Vec::from_iter(members.map(|(id, _)| id));
        let why = wrong_counts(facts, batch, &members)
            .or_else(|| wrong_callback(facts, (index, batch), &members))?;
        let failed = Vec::from_iter(members.iter().filter(|id| has_failed(facts, **id)));
        Some(format!("{why}: batch {index}, {batch:.5?}, has jobs {members:?}; failed: {failed:?}"))
    });
    wrong.collect()
}

/// A redrive does not repair a batch.
fn has_failed(facts: &Facts<'_>, job: JobId) -> bool {
    facts.readings(job).iter().any(|it| {
        matches!(it.state, State::Dead | State::Cancelled | State::Expired) || it.redrives > 0
    })
}

/// The requests that open and close a batch.
fn requests(facts: &Facts<'_>, batch: &Batch) -> (Option<Request>, Option<Request>) {
    match batch.creator {
        Creator::Producer { open, close } => (Some(open), close),
        Creator::Handler(by) => {
            let completion = facts.history.attempts[by].completion;
            (completion, completion)
        }
    }
}

fn wrong_counts(facts: &Facts<'_>, batch: &Batch, members: &[JobId]) -> Option<&'static str> {
    let (open, close) = requests(facts, batch);
    let is_by_settler = matches!(batch.creator, Creator::Handler(by) if facts.has_settled(by));
    let Some(Counts { is_success, total, succeeded, failed }) = batch.counts else {
        return (is_by_settler || open.is_some_and(|it| it.is_done())).then_some("it is lost");
    };
    let is_in_time = open.zip(close).is_some_and(|(open, close)| {
        close.is_done_before(open.invoked + SILENCE_MAX - Duration::from_secs(1))
    });
    let is_closed = is_by_settler || is_in_time;
    let failures = members.iter().filter(|id| has_failed(facts, **id)).count() as u64;
    let all = members.len() as u64;
    match is_success {
        _ if !open.is_some_and(|it| it.is_possible()) => Some("nothing has opened it"),
        None => Some("it has not ended"),
        Some(true) if failures > 0 => Some("it has succeeded with a failed job"),
        Some(true) if !close.is_some_and(|it| it.is_possible()) => Some("nothing has closed it"),
        Some(false) if failures == 0 && is_closed => Some("it has failed without a reason"),
        _ if (succeeded, failed) != (all - failures, failures) => Some("its counts are wrong"),
        Some(true) if total != Some(all) => Some("its total is wrong"),
        _ => None,
    }
}

fn wrong_callback(
    facts: &Facts<'_>,
    (index, batch): (usize, &Batch),
    members: &[JobId],
) -> Option<&'static str> {
    let closed_from = requests(facts, batch).1.map_or(Duration::ZERO, |it| it.invoked);
    let due = members.iter().map(|id| facts.open_until(*id)).fold(closed_from, Duration::max);
    facts.jobs().find_map(|(id, job)| {
        let Origin::Callback(of, is_for_success) = job.origin else { return None };
        let is_owed = batch.counts.and_then(|it| it.is_success) == Some(is_for_success);
        match facts.is_stored(id) {
            _ if of != index => None,
            true if !is_owed => Some("it has sent the wrong callback"),
            false if is_owed && !facts.may_be_stored(id) => Some("its callback is lost"),
            _ if is_for_success && facts.first_received(id).is_some_and(|at| at < due) => {
                Some("its callback has come early")
            }
            _ => None,
        }
    })
}
