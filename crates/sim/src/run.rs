//! Runs one plan and returns its outcome; searches for planted bugs.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use swarmmq_engine::node::bug::Bug;

pub use crate::swarm::{gauge::Meter, greed::Extremes, journals::Compared, verdicts};
use crate::{
    checker,
    clock::{MILLISECOND, SECOND},
    history::{PublishOutcome, Violation},
    plan::{
        Fault, Plan,
        directions::{Directions, NODES},
    },
    scenario,
    swarm::{Swarm, costs::Costs, mask::Mask, survival},
};

/// Number of seeds after which a planted bug counts as not found.
pub const BUG_SEEDS_MAX: u64 = 600;

/// Result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Seed of the run.
    pub seed: u64,
    /// Broken guarantees; none in a good run.
    pub violations: Vec<Violation>,
    /// Messages that clients tried to publish.
    pub sent: u64,
    /// Messages among them that were confirmed as stored.
    pub stored: u64,
    /// Deliveries to applications.
    pub delivered: u64,
    /// Number of faults by kind.
    pub faults: BTreeMap<Fault, u64>,
    /// How often a run with verbs reached each situation that it looks for.
    pub situations: Vec<(&'static str, u64)>,
    /// Number of node starts.
    pub boots: u64,
    /// Starts that found a torn batch.
    pub torn: u64,
    /// Starts that refused a damaged log.
    pub refused_logs: u64,
    /// Starts from a log that had lost records to corruption.
    pub damaged: u64,
    /// Nodes that were rebuilt from disk and compared with the running one.
    pub replays: u64,
    /// What the checks of the journals have compared.
    pub compared: Compared,
    /// Traffic and leaders during the fault phase.
    pub costs: Costs,
    /// What a greedy principal has cost the nodes.
    pub extremes: Extremes,
    /// How close each checker of routes came to its limit: the longest time in nanoseconds that
    /// something was wrong, or the number of unexplained path changes.
    pub margins: BTreeMap<&'static str, u64>,
    /// Length of the run in virtual seconds.
    pub seconds: f64,
    /// Hash of all steps; equal for equal runs.
    pub trace_hash: u64,
    /// Number of steps.
    pub steps: u64,
    /// The last steps as text, or all of them if the run was traced.
    pub lines: Vec<String>,
}

/// Runs `plan` to its end and checks it.
pub fn run(plan: Plan, trace_everything: bool) -> Outcome {
    finish(Swarm::new(plan, trace_everything))
}

/// Runs the attacks of a greedy principal that follow from `seed`, and checks the nodes.
pub fn run_greed(seed: u64, meter: Meter) -> Outcome {
    let mut swarm = Swarm::new(Plan::small_nodes(seed), false);
    swarm.invite_greed(meter);
    finish(swarm)
}

fn finish(mut swarm: Swarm) -> Outcome {
    let seed = swarm.plan.seed;
    // A broken invariant of the code under test is a violation, not the end of the simulator.
    let mut tried = None;
    let run = || match swarm.plan.checks_survival {
        true => tried = Some(survival::check(&mut swarm).situations()),
        false => swarm.run(),
    };
    if let Err(panic) = catch_unwind(AssertUnwindSafe(run)) {
        swarm.history.violation("assertion", words_of(&*panic));
    }
    let history = &swarm.history;
    let stored = history
        .sent
        .values()
        .filter(|sent| matches!(sent.outcome, PublishOutcome::Stored(_)))
        .count();
    let elections = history.leader_terms.iter();
    let elections = elections.map(|((shard, _), term)| (shard.0, Duration::from_nanos(term.at)));
    let (mut publishes, mut jobs) = history.observed.totals();
    if swarm.plan.jobs.is_some() {
        let totals = history.jobs.clone().unwrap_or_default();
        (publishes, jobs, tried) = (totals.messages, totals.attempts, Some(totals.situations));
    }
    Outcome {
        seed,
        situations: tried
            .unwrap_or_else(|| history.observed.situations(&Vec::from_iter(elections))),
        violations: checker::check_all(&swarm.plan, history),
        sent: history.sent.len() as u64 + publishes,
        stored: stored as u64,
        delivered: history.delivered.len() as u64 + jobs,
        boots: history.boots,
        faults: swarm.faults.clone(),
        torn: swarm.torn,
        refused_logs: swarm.refused_logs,
        damaged: swarm.damaged,
        replays: swarm.replays,
        compared: swarm.compared,
        costs: swarm.costs.clone(),
        extremes: swarm.extremes(),
        margins: swarm.margins().clone(),
        seconds: swarm.at as f64 / SECOND as f64,
        trace_hash: swarm.trace.hash(),
        steps: swarm.trace.steps(),
        lines: swarm.trace.lines(),
    }
}

fn words_of(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("a panic without a message")
        .to_owned()
}

/// Result of a run with one set of open directions between nodes.
#[derive(Clone, Debug)]
pub struct MaskOutcome {
    /// The open directions.
    pub directions: Directions,
    /// Clients that were not served although they should have been, or the reverse.
    pub violations: Vec<Violation>,
    /// Messages that clients tried to publish.
    pub sent: u64,
    /// How long clients that had to be served waited after the cut, in milliseconds; one value for
    /// each client and shard.
    pub waits_ms: Vec<u64>,
    /// Whether links that work in both directions still connect all nodes.
    pub is_whole: bool,
    /// Number of shards that changed their leader.
    pub leader_terms: usize,
}

/// Closes all directions except `directions` in a healthy cluster of five nodes.
///
/// * `settled`: leaders first get time to move to their preferred nodes, so that later changes of
///   leaders are caused by the cut.
pub fn run_mask(directions: Directions, settled: bool) -> MaskOutcome {
    // A set of links is the same run, whether it is given by the number of its links or of its
    // directions.
    let seed = directions.links().unwrap_or(directions.number()) + 1;
    let mut swarm = Swarm::new(Plan::calm(seed), false);
    swarm.mask = Some(Mask::new(directions.closed(), settled));
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| swarm.run())) {
        swarm.history.violation("assertion", words_of(&*panic));
    }
    let history = &swarm.history;
    let mask_seen = swarm.mask.as_ref().expect("set above");
    MaskOutcome {
        directions,
        violations: history.violations.clone(),
        sent: history.sent.len() as u64,
        waits_ms: mask_seen.served_after.values().map(|after| after / MILLISECOND).collect(),
        is_whole: mask_seen.sides(NODES).iter().all(|side| *side == 0),
        leader_terms: mask_seen.leader_terms,
    }
}

/// Runs seeds with `bug` planted until a checker reports a violation. `None`: no checker did.
pub fn find_bug(bug: Bug, first_seed: u64) -> Option<Outcome> {
    (first_seed..first_seed + BUG_SEEDS_MAX)
        .map(|seed| run(scenario::plan_for_bug(bug, seed), false))
        .find(|outcome| !outcome.violations.is_empty())
}

#[cfg(test)]
mod tests {
    use swarmmq_engine::node::bug::Bugs;

    use super::*;
    use crate::plan::jobs::Feature;

    /// Clusters are slow without optimization. `cargo x sim` runs them, and repeats some.
    fn one_node(seed: u64, bugs: Bugs) -> Plan {
        let faults = (1..20).map(|number| (number * 3 * SECOND, Fault::Crash)).collect();
        Plan { faults, loses_majority: false, ..Plan::new(seed, bugs).with_hosts(1) }
    }

    #[test]
    #[ignore = "long"]
    fn the_same_seed_gives_the_same_trace_byte_for_byte() {
        let [first, second, other] = [3, 3, 5].map(|seed| run(one_node(seed, Bugs::NONE), true));
        assert_eq!((first.violations, other.violations), (vec![], vec![]));
        assert_eq!((first.lines, first.trace_hash), (second.lines, second.trace_hash));
        assert_ne!(first.trace_hash, other.trace_hash);
        assert!(other.seconds >= 60.0 && other.sent >= 1000);
        assert!(other.delivered > 2 * other.stored, "two groups get everything");
    }

    /// The first run of one node without faults that has exactly these features.
    fn calm_jobs(features: &[Feature], bugs: Bugs) -> Outcome {
        let mut plans = (1..).map(|seed| Plan::with_job_features(seed, bugs, features));
        let fits = |plan: &Plan| {
            let has_all = plan.jobs.as_ref().is_some_and(|it| it.features.len() == features.len());
            has_all && plan.hosts.len() == 1 && plan.faults.is_empty()
        };
        run(plans.find(fits).expect("there are seeds without end"), false)
    }

    /// Found bug: it had the first data format, and refused every request about jobs.
    #[test]
    fn a_restored_cluster_finishes_its_jobs() {
        let outcome = calm_jobs(&[Feature::Restore, Feature::Batches], Bugs::NONE);
        assert_eq!(outcome.violations, []);
        assert!(outcome.delivered > 0);
    }

    /// Found bug: they all came when the sender was enabled again.
    #[test]
    fn the_ticks_of_a_disabled_sender_are_left_out() {
        let outcome = calm_jobs(&[Feature::Schedules, Feature::Disable], Bugs::NONE);
        assert_eq!(outcome.violations, []);
    }

    #[test]
    fn a_planted_bug_of_jobs_is_found() {
        let outcome =
            calm_jobs(&[Feature::Fail, Feature::Steps], Bugs::only(Bug::ForgetStepsAtRetry));
        assert_eq!(outcome.violations.first().map(|it| it.checker), Some("model"));
    }

    #[test]
    fn a_planted_bug_is_found() {
        let outcome = run(one_node(3, Bugs::only(Bug::ForgetDedupOnRestart)), false);
        assert!(!outcome.violations.is_empty());
    }
}
