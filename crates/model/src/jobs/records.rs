//! A record says what has happened to its job, and a stored step never runs again.

use super::{Attempt, Facts, Failure, Job, Origin, Reading, State};

/// Failed attempts that a record lists.
const LISTED_MAX: u32 = 16;

pub(super) fn check_records(facts: &Facts<'_>) -> Vec<String> {
    let wrong = facts.history.readings.iter().filter_map(|reading| {
        let why = wrong_state(facts, reading).or_else(|| wrong_details(facts, reading))?;
        Some(format!("{why}: {reading:.5?} of {}", facts.describe(reading.job)))
    });
    wrong.collect()
}

fn wrong_state(facts: &Facts<'_>, reading: &Reading) -> Option<&'static str> {
    let Reading { job: id, group, ref during, state, .. } = *reading;
    let Job { origin, options, cancels, .. } = &facts.history.jobs[id];
    let attempts = || facts.all_attempts(id, group).map(|(_, it)| it);
    let is_settled =
        attempts().filter_map(|it| it.completion).any(|it| it.is_done_before(during.start));
    let is_confirmed = matches!(origin, Origin::Published(it) if it.is_done_before(during.start));
    let has_existed = is_confirmed && options.name.is_none()
        || facts.first_received(id).is_some_and(|at| at < during.start);
    let may_be_given_up = attempts()
        .filter_map(|it| it.failure)
        .any(|(how, it)| how == Failure::GiveUp && it.is_possible_by(during.end));
    let may_be_cancelled = cancels.iter().any(|it| it.is_possible_by(during.end));
    let may_be_settled = !facts.candidates(id, group, during.end).is_empty();
    match state {
        State::Unknown | State::Gone if has_existed && options.keeps_record => {
            Some("the record is lost")
        }
        State::Unknown | State::Gone if has_existed && !may_be_settled => Some("the job is lost"),
        State::Unknown | State::Gone => None,
        State::Succeeded if !may_be_settled => Some("no attempt has settled it"),
        State::Succeeded => None,
        _ if is_settled => Some("it has succeeded"),
        State::Dead if reading.failures < facts.attempts_max(id) && !may_be_given_up => {
            Some("it has attempts left")
        }
        State::Cancelled if !may_be_cancelled && options.name.is_none() => {
            Some("nothing has cancelled it")
        }
        State::Expired if !options.expires => Some("it has no time to live"),
        State::Delayed if options.delay.is_zero() && options.name.is_none() => {
            Some("it has no delay")
        }
        State::Delayed | State::Open
            if cancels.iter().any(|it| it.is_done_before(during.start)) =>
        {
            Some("it was cancelled")
        }
        _ => None,
    }
}

fn wrong_details(facts: &Facts<'_>, reading: &Reading) -> Option<&'static str> {
    let Reading { job: id, group, ref during, state, result, .. } = *reading;
    let Job { options, redrives, .. } = &facts.history.jobs[id];
    let mut settlers = facts.settlers.get(&(id, group)).into_iter().flatten();
    let expected = settlers.find(|it| facts.history.attempts[**it].has_result).copied();
    if result != expected.filter(|_| state == State::Succeeded) {
        return Some("the result is not that of the attempt which has settled it");
    }
    if reading.redrives as usize > redrives.iter().filter(|it| it.is_possible()).count() {
        return Some("it counts too many redrives");
    }
    let has_attempts = matches!(state, State::Open | State::Succeeded | State::Dead);
    if !has_attempts || facts.is_redriven(id) {
        return None;
    }
    let is_listed = options.keeps_record && reading.failures < LISTED_MAX;
    for (number, attempt) in facts.all_attempts(id, group).filter(|(_, it)| !it.is_doubtful) {
        let has_failed = attempt.failure.is_some_and(|(_, it)| it.is_done_before(during.start));
        if attempt.received < during.start && reading.failures < attempt.failures {
            return Some("it counts too few failures");
        }
        if is_listed && has_failed && !reading.reasons.contains(&number) {
            return Some("it lacks a failed attempt");
        }
    }
    None
}

/// At the audit every stored job has ended in every group.
pub(super) fn check_ends(facts: &Facts<'_>) -> Vec<String> {
    let is_open = |id| {
        facts.groups(id).any(|it| matches!(facts.last_state(id, it), State::Delayed | State::Open))
    };
    let open = facts.stored_jobs().filter(|(id, _)| is_open(*id));
    open.map(|(id, _)| format!("a job has not ended: {}", facts.describe(id))).collect()
}

pub(super) fn check_steps(facts: &Facts<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for reading in &facts.history.readings {
        if let Some(why) = wrong_steps(facts, reading) {
            found.push(format!("{why}: {reading:.5?} of {}", facts.describe(reading.job)));
        }
    }
    for (id, attempt) in facts.history.attempts.iter().enumerate() {
        let later = || {
            let all = facts.all_attempts(attempt.job, attempt.group).map(|(_, it)| it);
            all.filter(|it| it.follows(attempt))
        };
        for (name, write) in attempt.steps.iter().filter(|(_, it)| it.is_done()) {
            let repeats = |it: &Attempt| it.steps.iter().any(|(of, it)| of == name && it.is_done());
            if later().any(|it| it.received < write.invoked || repeats(it)) {
                let job = facts.describe(attempt.job);
                found.push(format!("step {name} of attempt {id} was not its only run: {job}"));
            }
        }
    }
    found
}

fn wrong_steps(facts: &Facts<'_>, reading: &Reading) -> Option<&'static str> {
    let writes = facts.all_attempts(reading.job, reading.group).flat_map(|(id, attempt)| {
        attempt.steps.iter().map(move |(name, request)| ((*name, id), *request))
    });
    let writes = Vec::from_iter(writes);
    let is_written = |step: &(u8, usize)| {
        writes.iter().any(|(of, it)| of == step && it.is_possible_by(reading.during.end))
    };
    let mut stored = writes.iter().filter(|(_, it)| it.is_done_before(reading.during.start));
    let job = &facts.history.jobs[reading.job];
    match reading.state {
        _ if !reading.steps.iter().all(is_written) => Some("no attempt has stored a step"),
        State::Succeeded if !reading.steps.is_empty() => Some("its steps have stayed"),
        // They go with its dead letter, which a cancellation deletes too.
        State::Dead if job.may_be_purged || !job.cancels.is_empty() => None,
        State::Open | State::Dead if stored.any(|(step, _)| !reading.steps.contains(step)) => {
            Some("a stored step is lost")
        }
        _ => None,
    }
}
