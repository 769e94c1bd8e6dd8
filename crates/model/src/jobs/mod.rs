//! The rules of docs/reference/jobs.md, and a checker of histories against them.
//!
//! A driver records a [`History`]: every message that a client has handed in, every attempt at
//! one, and what was read about them. It ends with an audit of a cluster that has nothing left to
//! do. `facts` derives which jobs were stored and which attempts have settled them, and the other
//! modules each check one section of the page.
//!
//! Not here: leases, the order of deliveries, and the other verbs, which [`crate::queue`] has.

mod batches;
mod facts;
mod follow_ups;
mod history;
mod names;
mod records;
mod restore;
mod retries;
mod schedules;
#[cfg(test)]
mod tests;

use self::facts::Facts;
pub use self::history::*;
use crate::Violation;

/// Finds what breaks one rule, as lines for people.
type Rule = fn(&Facts<'_>) -> Vec<String>;

const RULES: [(&str, Rule); 10] = [
    ("settlement", follow_ups::check_settlements),
    ("exactly once", follow_ups::check_storage),
    ("order", follow_ups::check_order),
    ("record", records::check_records),
    ("progress", records::check_ends),
    ("steps", records::check_steps),
    ("attempts", retries::check),
    ("batch", batches::check),
    ("schedule", schedules::check),
    ("name", names::check),
];

/// Returns what is wrong in `history`. Panics if that refers to something which it lacks.
///
/// Cost: quadratic in the number of jobs. Keep a history to some thousand.
pub fn check(history: &History) -> Vec<Violation> {
    let facts = Facts::of(history);
    let violations = RULES.into_iter().flat_map(|(rule, find)| {
        find(&facts).into_iter().map(move |what| Violation { rule, what, steps: String::new() })
    });
    violations.collect()
}
