//! Records the inputs of routing decisions, and runs them again with the same or other rules.
//!
//! Every step that changes anything is recorded, so a replay with the rules that ran repeats each
//! decision. Only a large cluster can exceed [`CELLS_PER_SECOND`]; a replay then sees a gap. Of the
//! other steps only those with clearly different costs are recorded. A replay with other rules
//! therefore does not see changes below 0.5 ms or 20 %, nor those shorter than a second.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    history::{Body, Event, Origin, RouteInputs},
    route::Damping,
};
use swarmmq_protocol::{id::NodeId, policy::Policy, time::Instant};

use super::{
    PathPolicy,
    selection::Selection,
    topology::{AVOIDED_US, Topology},
};

/// Least pause between steps that are recorded only because costs changed.
const CHANGED_PAUSE: Duration = Duration::from_secs(1);
/// Longest pause between recorded steps.
pub const RECORD_PAUSE_MAX: Duration = Duration::from_secs(60);
/// More samples than [`RECORD_PAUSE_MAX`] can have.
const SKIPPED_MAX: u32 = 1_000;

/// Link costs that a node may record in a second, and at once. A step has those of all pairs of
/// nodes, and every journal gets it, so the traffic would grow with the fourth power of the nodes.
const CELLS_PER_SECOND: u32 = 1_000;
const CELLS_AT_ONCE_FOR: Duration = Duration::from_secs(10);

/// Decides which steps are recorded.
#[derive(Debug, Default)]
pub(super) struct Recording {
    /// The latest recorded step, if it was settled: time, topology, and its policy, whether it
    /// was frozen, and its damping.
    settled: Option<(Instant, Topology, (PathPolicy, bool, Damping))>,
    count: u64,
    samples_skipped: u32,
    /// When the budget has paid for all recorded steps.
    paid_at: Instant,
}

impl Recording {
    /// Takes a step that `selection` has just made.
    pub(super) fn step(
        &mut self,
        now: Instant,
        selection: &Selection,
        topology: Topology,
        (is_sample, is_settled): (bool, bool),
    ) -> Option<Body> {
        let rules = (selection.policy, selection.is_frozen, selection.damping);
        let is_known = self.settled.as_ref().is_some_and(|(at, before, rules_before)| {
            *rules_before == rules
                && now.since(*at) < RECORD_PAUSE_MAX
                && (now.since(*at) < CHANGED_PAUSE || topology.resembles(before))
        });
        if is_settled && is_known {
            self.samples_skipped += u32::from(is_sample);
            return None;
        }
        self.count += 1;
        if self.paid_at.since(now) > CELLS_AT_ONCE_FOR {
            self.settled = None;
            return None;
        }
        let cells = topology.nodes().len().pow(2) as u32;
        self.paid_at = self.paid_at.max(now) + Duration::from_secs(1) * cells / CELLS_PER_SECOND;
        let (relays_us, links_us) = topology.costs();
        let inputs = RouteInputs {
            number: self.count,
            now_ns: now,
            samples_skipped: std::mem::take(&mut self.samples_skipped),
            is_sample,
            is_adaptive: selection.policy == PathPolicy::Cheapest,
            is_frozen: selection.is_frozen,
            nodes: topology.nodes().to_vec(),
            relays_us,
            links_us,
            routes: selection.states(),
            damping: selection.damping,
        };
        self.settled = is_settled.then_some((now, topology, rules));
        Some(Body::Costs { inputs })
    }
}

/// The rules of a replay. `None`: the value that ran at each moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// `routing.policy`.
    pub policy: Option<Policy>,
    /// See [`Damping::gain_us`].
    pub gain_us: Option<u64>,
    /// See [`Damping::gain_percent`].
    pub gain_percent: Option<u8>,
    /// See [`Damping::samples`].
    pub samples: Option<u8>,
}

/// How one route fared, or several together. Only times at which some path worked count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Score {
    /// Changes of the path.
    pub changes: u64,
    /// Time on a path that worked.
    pub working: Duration,
    /// Cost in microseconds, summed over each microsecond of `working`.
    pub cost_sum: u128,
    /// Time on a path that cost more than twice the cheapest one plus 1 ms.
    pub degraded: Duration,
    /// Time without a path, or on a link that was silent or avoided.
    pub broken: Duration,
}

impl Score {
    /// Mean cost while the path worked, in microseconds.
    pub fn mean_cost_us(&self) -> Option<u64> {
        self.cost_sum.checked_div(self.working.as_micros()).map(|us| us as u64)
    }

    /// Adds another route.
    pub fn add(&mut self, other: &Self) {
        self.changes += other.changes;
        self.working += other.working;
        self.cost_sum += other.cost_sum;
        self.degraded += other.degraded;
        self.broken += other.broken;
    }

    fn spend(&mut self, time: Duration, cost_us: Option<u64>, best_us: u64) {
        let Some(cost_us) = cost_us.filter(|us| *us < AVOIDED_US.into()) else {
            return self.broken += time;
        };
        self.working += time;
        self.cost_sum += u128::from(cost_us) * time.as_micros();
        if cost_us > 2 * best_us + 1_000 {
            self.degraded += time;
        }
    }
}

/// The result of a replay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replay {
    /// Recorded steps that were run again.
    pub steps: u64,
    /// Steps after which a path differed from the one that ran.
    pub differences: u64,
    /// How often steps were missing, so that the replay began again from what ran.
    pub gaps: u64,
    /// By origin and destination: what ran, and what the replay did.
    pub routes: BTreeMap<(NodeId, NodeId), (Score, Score)>,
}

/// The replay of one process.
struct Run<'a> {
    latest: &'a RouteInputs,
    topology: Topology,
    ran: Selection,
    replayed: Selection,
}

/// Runs recorded steps again. The first step of each process only sets the paths to begin with.
///
/// * `events`: in causal order. Those of other kinds than `costs` are ignored.
pub fn replay(events: &[Event], rules: Rules) -> Replay {
    let mut result = Replay::default();
    let mut runs: BTreeMap<Origin, Run<'_>> = BTreeMap::new();
    for event in events {
        let Body::Costs { inputs } = &event.body else { continue };
        let Some(topology) = Topology::recorded(inputs) else { continue };
        let (me, before) = (event.node(), runs.remove(&event.id.process));
        let ran = Selection::new(me, inputs.now_ns, &inputs.routes);
        let follows = |run: &Run<'_>| run.latest.number.checked_add(1) == Some(inputs.number);
        result.gaps += u64::from(before.as_ref().is_some_and(|run| !follows(run)));
        let replayed = match before.filter(follows) {
            None => with_rules(ran.clone(), inputs, rules),
            Some(mut run) => {
                result.pass_time(me, &mut run, inputs);
                let mut replayed = with_rules(run.replayed, inputs, rules);
                result.step(me, &mut replayed, (inputs.now_ns, &topology, inputs.is_sample));
                for to in ran.choices().keys().filter(|to| ran.path(**to) != run.ran.path(**to)) {
                    result.routes.entry((me, *to)).or_default().0.changes += 1;
                }
                result.steps += 1;
                result.differences +=
                    u64::from(inputs.nodes.iter().any(|to| ran.path(*to) != replayed.path(*to)));
                replayed
            }
        };
        runs.insert(event.id.process, Run { latest: inputs, topology, ran, replayed });
    }
    result
}

fn with_rules(mut selection: Selection, inputs: &RouteInputs, rules: Rules) -> Selection {
    let is_adaptive = rules.policy.map_or(inputs.is_adaptive, Policy::is_adaptive);
    selection.policy = if is_adaptive { PathPolicy::Cheapest } else { PathPolicy::DirectOnly };
    selection.is_frozen = inputs.is_frozen;
    selection.damping = Damping {
        gain_us: rules.gain_us.unwrap_or(inputs.damping.gain_us),
        gain_percent: rules.gain_percent.unwrap_or(inputs.damping.gain_percent),
        samples: rules.samples.unwrap_or(inputs.damping.samples),
    };
    selection
}

impl Replay {
    /// All routes together: what ran, and what the replay did.
    pub fn totals(&self) -> (Score, Score) {
        let mut total = (Score::default(), Score::default());
        for (ran, replayed) in self.routes.values() {
            total.0.add(ran);
            total.1.add(replayed);
        }
        total
    }

    /// Returns whether the selection is settled.
    fn step(
        &mut self,
        me: NodeId,
        selection: &mut Selection,
        (now, topology, is_sample): (Instant, &Topology, bool),
    ) -> bool {
        let selected = selection.step(now, topology, is_sample);
        for (to, has_moved) in selected.destinations {
            self.routes.entry((me, to)).or_default().1.changes += u64::from(has_moved);
        }
        selected.is_settled
    }

    /// Runs the samples that were skipped before `next`, with the latest recorded topology.
    fn pass_time(&mut self, me: NodeId, run: &mut Run<'_>, next: &RouteInputs) {
        let (mut now, samples) = (run.latest.now_ns, next.samples_skipped.min(SKIPPED_MAX));
        let pause = next.now_ns.since(now) / (samples + 1);
        for _ in 0..samples {
            self.spend(me, run, pause);
            now = now + pause;
            if self.step(me, &mut run.replayed, (now, &run.topology, true)) {
                break;
            }
        }
        self.spend(me, run, next.now_ns.since(now));
    }

    fn spend(&mut self, me: NodeId, run: &Run<'_>, time: Duration) {
        for best in run
            .topology
            .cheapest_paths(me)
            .into_iter()
            .filter(|best| best.cost_us < AVOIDED_US.into())
        {
            let to = *best.nodes.last().expect("a path has an end");
            let (ran, replayed) = self.routes.entry((me, to)).or_default();
            for (score, selection) in [(ran, &run.ran), (replayed, &run.replayed)] {
                score.spend(
                    time,
                    selection.path(to).and_then(|path| run.topology.cost_us(path)),
                    best.cost_us,
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Steps that are recorded of 200, of which one comes every 50 ms and changes something.
    fn recorded(nodes: u16) -> usize {
        let (mut recording, selection) =
            (Recording::default(), Selection::new(NodeId(1), Instant(0), &[]));
        let topology = Topology::new((1..=nodes).map(NodeId).collect());
        let step = |at: u64| {
            recording.step(
                Instant::from_millis(at * 50),
                &selection,
                topology.clone(),
                (true, false),
            )
        };
        (0..200).filter_map(step).count()
    }

    #[test]
    fn ten_nodes_record_every_step_and_64_only_what_the_budget_allows() {
        assert_eq!([10, 64].map(recorded), [200, 5]);
    }
}
