//! A message has its own attempts and back-off, or else those of its address.

use super::{Facts, Failure};

pub(super) fn check(facts: &Facts<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for (id, attempt) in facts.history.attempts.iter().enumerate() {
        let Some((how, request)) = attempt.failure.filter(|(_, it)| it.is_done()) else { continue };
        let is_last =
            how == Failure::GiveUp || attempt.failures + 1 >= facts.attempts_max(attempt.job);
        let pause = facts.history.jobs[attempt.job].options.pause;
        let due = request.invoked + pause.saturating_sub(facts.history.clock_error);
        let is_redriven = facts.is_redriven(attempt.job);
        let later = facts.all_attempts(attempt.job, attempt.group).map(|(_, it)| it);
        let later = later.filter(|it| it.follows(attempt));
        // A redrive gives it another place, and counts from 0.
        let mut later = later.filter(|it| !is_redriven || it.position == attempt.position);
        let what = match later.next() {
            Some(_) if is_last => "was the last one, but another follows",
            Some(next) if next.failures <= attempt.failures => "was not counted",
            Some(next) if next.received < due => "was followed before its back-off had ended",
            _ => continue,
        };
        found.push(format!("attempt {id} {what}: {}", facts.describe(attempt.job)));
    }
    found
}
