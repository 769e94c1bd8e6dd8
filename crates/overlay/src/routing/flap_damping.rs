//! Route flap damping: decides when another path is enough better to justify a change.
//!
//! A broken path is left at once. A cheaper path must prove itself first, and longer each time if
//! paths keep changing.

use swarmmq_admin::{
    history::RouteState,
    route::{Damping, RouteWhy},
};
use swarmmq_protocol::{id::NodeId, time::Instant};

use super::topology::Path;
use crate::smoothing::Penalty;

/// [`Damping::samples`] doubles for this much penalty from recent changes to cheaper paths...
const DOUBLE_PER_PENALTY: u32 = 500;
/// ...up to this factor.
const SAMPLES_FACTOR_MAX: u32 = 16;
/// In one sample at most one in this many paths of a node, and at least one, may change to a
/// cheaper path. If all paths moved to the same better link at once, it would no longer be the
/// better one.
pub const ROUTE_CHANGES_PART: usize = 8;

/// Path in use to one node, and the state of the comparison with others.
#[derive(Clone, Debug)]
pub struct Choice {
    /// From this node to the other; `None`: there is no path.
    pub path: Option<Vec<NodeId>>,
    /// The earlier path.
    pub before: Option<Vec<NodeId>>,
    /// Consecutive samples in which another path was cheaper by enough.
    pub streak: u8,
    /// Reason for the latest change.
    pub why: RouteWhy,
    /// Time of the latest change.
    pub changed_at: Instant,
    /// Number of changes so far.
    pub changes: u64,
    /// Penalty for changes to cheaper paths.
    change_penalty: Penalty,
}

impl Choice {
    /// Creates the state for a newly known node, without a path.
    pub fn new(now: Instant) -> Self {
        Self {
            path: None,
            before: None,
            streak: 0,
            why: RouteWhy::Lost,
            changed_at: now,
            changes: 0,
            change_penalty: Penalty::default(),
        }
    }

    /// Compares the path in use with the cheapest one. Returns whether the path changed.
    ///
    /// * `current_us`: cost of the path in use; `None`: it no longer leads to the node.
    /// * `changes_left`: how many paths may still change to a cheaper one in this sample. `None`:
    ///   there are no new measurements. A broken path is replaced at any time, a cheaper one is
    ///   taken only after a measurement.
    pub fn update(
        &mut self,
        now: Instant,
        damping: Damping,
        best: Option<&Path>,
        current_us: Option<u64>,
        changes_left: Option<&mut usize>,
    ) -> bool {
        let Some(best) = best else {
            return self.path.is_some() && self.change(now, None, RouteWhy::Lost);
        };
        if self.path.is_none() {
            return self.change(now, Some(best), RouteWhy::Found);
        }
        let Some(current_us) = current_us else {
            return self.change(now, Some(best), RouteWhy::Broken);
        };
        if !self.gains(damping, best, current_us) {
            self.streak = 0;
            return false;
        }
        let Some(changes_left) = changes_left else { return false };
        self.streak = self.streak.saturating_add(1);
        let why = RouteWhy::Cheaper { from_us: current_us, to_us: best.cost_us };
        if self.streak < self.samples_needed(now, damping) || *changes_left == 0 {
            return false;
        }
        *changes_left -= 1;
        self.change_penalty.add(now);
        self.change(now, Some(best), why)
    }

    /// Consecutive samples in which another path must be cheaper by enough. With noisy measurements
    /// some other path is always cheaper for a moment, and each change delays packets.
    pub fn samples_needed(&self, now: Instant, damping: Damping) -> u8 {
        let doublings = self.change_penalty.at(now) / DOUBLE_PER_PENALTY;
        let factor = 1u32.checked_shl(doublings).unwrap_or(SAMPLES_FACTOR_MAX);
        damping.samples.saturating_mul(factor.min(SAMPLES_FACTOR_MAX) as u8)
    }

    /// Whether `best` is another path, and cheaper by enough.
    pub(super) fn gains(&self, damping: Damping, best: &Path, current_us: u64) -> bool {
        self.path.as_ref() != Some(&best.nodes)
            && damping.worth_us(current_us).is_some_and(|worth| best.cost_us <= worth)
    }

    /// Everything that later decisions depend on.
    pub(super) fn state(&self, to: NodeId) -> RouteState {
        RouteState {
            to,
            path: self.path.clone().unwrap_or_default(),
            streak: self.streak,
            penalty: self.change_penalty.parts(),
        }
    }

    pub(super) fn restored(now: Instant, state: &RouteState) -> Self {
        let path = Some(state.path.clone()).filter(|path| !path.is_empty());
        Self {
            path,
            streak: state.streak,
            change_penalty: Penalty::from_parts(state.penalty),
            ..Self::new(now)
        }
    }

    fn change(&mut self, now: Instant, path: Option<&Path>, why: RouteWhy) -> bool {
        self.before = std::mem::replace(&mut self.path, path.map(|path| path.nodes.clone()));
        self.streak = 0;
        self.why = why;
        self.changed_at = now;
        self.changes += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: Damping = Damping::DEFAULT;

    fn at(millis: u64) -> Instant {
        Instant(1_000_000_000 + millis * 1_000_000)
    }

    fn path(nodes: &[u16], cost_us: u64) -> Path {
        Path { nodes: nodes.iter().copied().map(NodeId).collect(), cost_us }
    }

    fn chosen() -> Choice {
        let mut choice = Choice::new(at(0));
        assert!(choice.update(at(0), RULES, Some(&path(&[1, 2], 10_000)), None, Some(&mut 1)));
        assert_eq!(choice.why, RouteWhy::Found);
        choice
    }

    #[test]
    fn a_broken_path_is_replaced_at_once() {
        let mut choice = chosen();
        let detour = path(&[1, 3, 2], 20_000);
        assert!(choice.update(at(10), RULES, Some(&detour), None, None));
        assert_eq!((choice.why, choice.path.clone()), (RouteWhy::Broken, Some(detour.nodes)));
        assert!(choice.update(at(20), RULES, None, None, None));
        assert_eq!((choice.why, choice.path), (RouteWhy::Lost, None));
    }

    #[test]
    fn a_cheaper_path_must_win_three_samples_in_a_row() {
        let better = path(&[1, 3, 2], 7_000);
        let mut choice = chosen();
        assert!(!choice.update(at(200), RULES, Some(&better), Some(10_000), Some(&mut 1)));
        assert!(
            !choice.update(at(210), RULES, Some(&better), Some(10_000), None),
            "no new measurement"
        );
        assert!(!choice.update(at(400), RULES, Some(&better), Some(10_000), Some(&mut 1)));
        assert!(
            !choice.update(
                at(600),
                RULES,
                Some(&path(&[1, 3, 2], 9_000)),
                Some(10_000),
                Some(&mut 1)
            ),
            "a tenth"
        );
        assert!(!choice.update(at(800), RULES, Some(&better), Some(10_000), Some(&mut 1)));
        assert!(!choice.update(at(1_000), RULES, Some(&better), Some(10_000), Some(&mut 1)));
        assert!(choice.update(at(1_200), RULES, Some(&better), Some(10_000), Some(&mut 1)));
        assert_eq!(choice.why, RouteWhy::Cheaper { from_us: 10_000, to_us: 7_000 });
        assert_eq!(choice.changes, 2);
    }

    #[test]
    fn a_change_to_a_cheaper_path_may_be_postponed_and_a_replacement_is_not() {
        let better = path(&[1, 3, 2], 7_000);
        let mut choice = chosen();
        for sample in 1..=5 {
            assert!(!choice.update(
                at(sample * 200),
                RULES,
                Some(&better),
                Some(10_000),
                Some(&mut 0)
            ));
        }
        assert!(
            !choice.update(at(1_100), RULES, Some(&better), Some(10_000), None),
            "it is no sample"
        );
        let mut changes_left = 2;
        assert!(choice.update(
            at(1_200),
            RULES,
            Some(&better),
            Some(10_000),
            Some(&mut changes_left)
        ));
        assert_eq!(changes_left, 1);
        assert!(choice.update(at(1_300), RULES, Some(&path(&[1, 2], 9_000)), None, Some(&mut 0)));
    }

    #[test]
    fn after_a_change_to_a_cheaper_path_the_next_one_needs_more_samples() {
        let mut choice = chosen();
        let paths = [path(&[1, 3, 2], 7_000), path(&[1, 2], 5_000), path(&[1, 3, 2], 3_000)];
        let mut now = 0;
        let samples = paths.map(|better| {
            let mut samples = 0;
            loop {
                now += 200;
                samples += 1;
                let current = better.cost_us + 2_000;
                if choice.update(at(now), RULES, Some(&better), Some(current), Some(&mut 1)) {
                    return samples;
                }
            }
        });
        assert_eq!(samples[0], 3);
        assert!((6..=12).contains(&samples[1]) && (20..=48).contains(&samples[2]), "{samples:?}");
        assert_eq!(choice.samples_needed(at(now + 60_000), RULES), 3, "and forgets");
        // A broken path is left at once, whatever happened before.
        assert!(choice.update(at(now + 1), RULES, Some(&path(&[1, 4, 2], 90_000)), None, None));
    }

    #[test]
    fn a_gain_of_less_than_a_millisecond_changes_no_path() {
        let mut choice = Choice::new(at(0));
        choice.update(at(0), RULES, Some(&path(&[1, 2], 1_000)), None, Some(&mut 1));
        for step in 1..100 {
            let better = path(&[1, 3, 2], 10);
            assert!(!choice.update(
                at(step * 200),
                RULES,
                Some(&better),
                Some(1_000),
                Some(&mut 1)
            ));
        }
    }
}
