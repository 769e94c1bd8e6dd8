//! A follow-up is stored if and only if its attempt settles the job: once, in order, never early.

use std::{collections::BTreeSet, time::Duration};

use super::{AttemptId, Facts, Origin};

/// One attempt settles a job in a group, while it has the lease and the job is not cancelled.
pub(super) fn check_settlements(facts: &Facts<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for ((job, group), settlers) in &facts.settlers {
        let id = *settlers.first().expect("each entry has one");
        let attempt = &facts.history.attempts[id];
        let cancels = &facts.history.jobs[*job].cancels;
        let why = match attempt.completion.filter(|it| it.is_possible()) {
            _ if settlers.len() > 1 => "another one has too",
            None => "it was refused",
            Some(_) if facts.all_attempts(*job, *group).any(|(_, it)| it.follows(attempt)) => {
                "a later attempt exists"
            }
            Some(_) if attempt.failure.is_some_and(|(_, it)| it.is_done()) => "it has failed",
            Some(request) if cancels.iter().any(|it| it.is_done_before(request.invoked)) => {
                "the job was cancelled before"
            }
            Some(_) => continue,
        };
        found.push(format!("attempt {id} has settled, but {why}: {}", facts.describe(*job)));
    }
    found
}

/// What is owed is stored, what was refused is not, and nothing is stored twice or comes early.
pub(super) fn check_storage(facts: &Facts<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for (id, job) in facts.jobs() {
        let (is_stored, owed_since) = (facts.is_stored(id), facts.owed_since(job));
        let places = BTreeSet::from_iter(facts.attempts(id).map(|it| it.position));
        let redrives = job.redrives.iter().filter(|it| it.is_possible()).count();
        let delay = job.options.delay.saturating_sub(facts.history.clock_error);
        let due = owed_since.map_or(Duration::ZERO, |since| since + delay);
        let is_owed = owed_since.is_some() && job.options.name.is_none();
        let what = match job.origin {
            Origin::Published(request) if is_stored && !request.is_possible() => "was refused",
            _ if is_owed && !facts.may_be_stored(id) => "is lost",
            _ if places.len() > 1 + redrives => "is stored twice",
            _ if facts.first_received(id).is_some_and(|at| at < due) => "comes early",
            _ => continue,
        };
        found.push(format!("a message {what}: {}", facts.describe(id)));
    }
    found
}

/// Follow-ups from one shard to one address keep the order of their settlements and calls.
pub(super) fn check_order(facts: &Facts<'_>) -> Vec<String> {
    let attempts = &facts.history.attempts;
    let queued = facts.jobs().filter_map(|(id, job)| {
        let Origin::FollowUp(by) = job.origin else { return None };
        let position = facts.attempts(id).map(|it| it.position).min()?;
        let joins_at_once = job.options.delay.is_zero() && job.options.name.is_none();
        let stream = (attempts[by].position.shard, job.address, position.shard);
        let is_known = joins_at_once && !facts.is_redriven(id) && !attempts[by].is_doubtful;
        is_known.then_some((id, by, stream, position.offset))
    });
    let queued = Vec::from_iter(queued);
    let settles_before = |first: AttemptId, second: AttemptId| {
        let both = attempts[first].completion.zip(attempts[second].completion);
        both.is_some_and(|(first, second)| first.is_done_before(second.invoked))
    };
    let mut found = Vec::new();
    for (first, by, stream, offset) in &queued {
        let overtaking = queued.iter().find(|(second, other_by, other_stream, other_offset)| {
            let is_later = by == other_by && first < second || settles_before(*by, *other_by);
            is_later && stream == other_stream && other_offset < offset
        });
        if let Some((second, ..)) = overtaking {
            found.push(format!("job {second} has overtaken {}", facts.describe(*first)));
        }
    }
    found
}
