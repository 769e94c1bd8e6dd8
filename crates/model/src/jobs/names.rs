//! Of the unique jobs with one name, one waits and one runs at a time, and the last send is
//! followed by a run.

use std::{collections::BTreeMap, time::Duration};

use super::{Facts, JobId, Origin, State};

pub(super) fn check(facts: &Facts<'_>) -> Vec<String> {
    let mut by_name: BTreeMap<(usize, u64), Vec<JobId>> = BTreeMap::new();
    for (id, job) in facts.jobs() {
        if let Some(name) = job.options.name {
            by_name.entry((job.address, name.key)).or_default().push(id);
        }
    }
    let mut found = Vec::new();
    for all in by_name.values() {
        let stored = Vec::from_iter(all.iter().copied().filter(|id| facts.is_stored(*id)));
        for id in all.iter().copied() {
            if !is_served(facts, id, &stored) {
                found.push(format!("no run has followed {}", facts.describe(id)));
            }
            for other in stored.iter().copied().filter(|other| *other != id) {
                if let Some(what) = conflict(facts, id, other) {
                    let (job, other) = (facts.describe(id), facts.describe(other));
                    found.push(format!("{what}: {job}\n  and {other}"));
                }
            }
        }
    }
    found
}

/// A duplicate is one of a message that no handler has got yet. A replacement is never one.
fn is_served(facts: &Facts<'_>, id: JobId, stored: &[JobId]) -> bool {
    let job = &facts.history.jobs[id];
    let Some(since) = facts.owed_since(job) else { return true };
    let runs_later = |other: &JobId| {
        facts.last_state(*other, 0) != State::Cancelled
            && facts.first_received(*other).is_none_or(|at| at >= since)
    };
    let replaces = job.options.name.is_some_and(|it| it.replaces);
    stored.iter().any(runs_later) && (!replaces || stored.contains(&id))
}

/// What is wrong with `id`, given that `other` has its name and was stored.
fn conflict(facts: &Facts<'_>, id: JobId, other: JobId) -> Option<&'static str> {
    let received = facts.first_received(id)?;
    let other_received = facts.first_received(other).unwrap_or(Duration::MAX);
    if other_received <= received && received < facts.open_until(other) {
        return Some("a job runs beside its predecessor");
    }
    let origins = (facts.history.jobs[id].origin, facts.history.jobs[other].origin);
    let (Origin::Published(own), Origin::Published(earlier)) = origins else { return None };
    let is_untouched = |group| {
        let mut attempts = facts.attempts(other).filter(|it| it.group == group);
        attempts.any(|it| it.lease == 1 && own.is_done_before(it.leased_from))
    };
    (earlier.is_done_before(own.invoked) && facts.groups(other).all(is_untouched))
        .then_some("two jobs have waited under one name")
}
