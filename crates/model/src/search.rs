//! Searches for an order of overlapping steps that the specification allows.
//!
//! It walks through time and keeps every state that the message can be in. When a step completes,
//! it tries all orders of the open steps, and keeps the results in which that step has happened.
//!
//! Source: "Testing for linearizability", Lowe, 2017 (just-in-time linearization). We differ: steps
//! may be optional, and the state can change by itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    history::Settings,
    queue::{State, Step},
};

/// Most candidates at one moment. A history that needs more is rejected, not waved through.
const CANDIDATES_MAX: usize = 200_000;

/// A step that happens at some instant of an interval.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pending {
    /// Index of its operation in the history.
    pub(crate) operation: usize,
    /// `None`: nothing happens; the search only reports the states of the interval.
    pub(crate) step: Option<Step>,
    pub(crate) from: Duration,
    pub(crate) until: Duration,
    /// Whether it may also not happen.
    pub(crate) is_optional: bool,
    /// Steps with the same number happen in the order of their operations.
    pub(crate) sequence: Option<u64>,
}

/// Why no order was found.
#[derive(Debug)]
pub(crate) enum Stuck {
    /// This step is possible in none of these states.
    Impossible(Box<Pending>, BTreeSet<State>),
    TooManyCandidates,
}

/// One explanation of the history so far: a state, and the open steps that have not happened.
#[derive(Clone, Debug, Default)]
struct Candidate {
    state: State,
    writes: Vec<usize>,
    reads: Vec<usize>,
    options: Vec<usize>,
}

impl Candidate {
    /// Whether this one explains every future that `other` explains, given equal state and writes.
    fn covers(&self, other: &Self) -> bool {
        self.reads.iter().all(|read| other.reads.contains(read))
            && other.options.iter().all(|option| self.options.contains(option))
    }

    fn owes(&self) -> impl Iterator<Item = usize> {
        self.writes.iter().chain(&self.reads).copied()
    }
}

/// Finds an order of `steps`. Returns, by operation, the possible states during each entry without
/// a step, and before each confirmed step that deletes.
///
/// Cost: exponential in the number of steps that overlap and change the state.
pub(crate) fn explain(
    steps: &[Pending],
    settings: Settings,
) -> Result<BTreeMap<usize, BTreeSet<State>>, Stuck> {
    let edges = steps.iter().enumerate();
    let mut edges: Vec<(Duration, bool, usize)> = edges
        .flat_map(|(index, step)| [(step.from, false, index), (step.until, true, index)])
        .filter(|(at, ..)| *at != Duration::MAX)
        .collect();
    edges.sort_unstable();
    let mut candidates = vec![Candidate::default()];
    let mut watching: BTreeMap<usize, BTreeSet<State>> = BTreeMap::new();
    let mut watched = BTreeMap::new();
    for (now, is_end, index) in edges {
        let pending = steps[index];
        if !is_end {
            let Some(step) = pending.step else {
                watching.insert(index, BTreeSet::new());
                continue;
            };
            if matches!(step, Step::Purge | Step::RemoveGroup) && !pending.is_optional {
                watching.insert(index, BTreeSet::new());
            }
            for candidate in &mut candidates {
                match (pending.is_optional, step.is_read()) {
                    (true, _) => candidate.options.push(index),
                    (false, true) => candidate.reads.push(index),
                    (false, false) => candidate.writes.push(index),
                }
            }
            continue;
        }
        candidates = Moment { steps, settings, now }.reachable(candidates)?;
        let states: BTreeSet<State> = candidates.iter().map(|candidate| candidate.state).collect();
        for (index, seen) in &mut watching {
            let is_before =
                |one: &&Candidate| steps[*index].step.is_none() || one.writes.contains(index);
            seen.extend(candidates.iter().filter(is_before).map(|one| one.state));
        }
        watched.extend(watching.remove(&index).map(|seen| (pending.operation, seen)));
        candidates.retain(|candidate| candidate.owes().all(|open| open != index));
        candidates.iter_mut().for_each(|candidate| candidate.options.retain(|open| *open != index));
        if candidates.is_empty() {
            return Err(Stuck::Impossible(Box::new(pending), states));
        }
    }
    Ok(watched)
}

/// The instant before a step completes. Time only ever enables steps, so trying them as late as
/// possible misses nothing.
struct Moment<'a> {
    steps: &'a [Pending],
    settings: Settings,
    now: Duration,
}

impl Moment<'_> {
    /// All candidates that follow from `open` by any number of steps.
    fn reachable(&self, mut open: Vec<Candidate>) -> Result<Vec<Candidate>, Stuck> {
        let mut found: BTreeMap<(State, Vec<usize>), Vec<Candidate>> = BTreeMap::new();
        let mut count = 0;
        while let Some(mut candidate) = open.pop() {
            // A read changes nothing, so there is no reason to postpone one that is possible.
            while let Some(at) =
                candidate.reads.iter().position(|read| self.after(&candidate, *read).is_some())
            {
                candidate.reads.remove(at);
            }
            let alike = found.entry((candidate.state, candidate.writes.clone())).or_default();
            if alike.iter().any(|known| known.covers(&candidate)) {
                continue;
            }
            count += 1;
            if count > CANDIDATES_MAX {
                return Err(Stuck::TooManyCandidates);
            }
            for state in candidate.state.by_itself(self.now, self.settings) {
                open.push(Candidate { state, ..candidate.clone() });
            }
            let options = candidate.options.iter().filter(|it| self.is_first(&candidate, **it));
            for index in candidate.writes.iter().chain(options) {
                let Some(state) = self.after(&candidate, *index) else { continue };
                let mut next = Candidate { state, ..candidate.clone() };
                next.writes.retain(|open| open != index);
                next.options.retain(|open| open != index);
                open.push(next);
            }
            alike.retain(|known| !candidate.covers(known));
            alike.push(candidate);
        }
        Ok(found.into_values().flatten().collect())
    }

    /// Of equal options, the one that ends first explains as much as any, and leaves the most.
    fn is_first(&self, candidate: &Candidate, option: usize) -> bool {
        let end = |index: usize| (self.steps[index].until, index);
        let is_equal = |other: &&usize| self.steps[**other].step == self.steps[option].step;
        candidate.options.iter().filter(is_equal).all(|other| end(option) <= end(*other))
    }

    fn after(&self, candidate: &Candidate, index: usize) -> Option<State> {
        let pending = &self.steps[index];
        let precedes = |other: usize| {
            let other = &self.steps[other];
            other.sequence == pending.sequence && other.operation < pending.operation
        };
        if pending.sequence.is_some() && candidate.owes().any(precedes) {
            return None;
        }
        candidate.state.after(pending.step?, self.now, self.settings)
    }
}
