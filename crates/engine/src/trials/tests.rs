//! The rates of false verdicts, over generated latencies with drift, bursts and stalls.

use swarmmq_admin::trial::TrialPlan;
use swarmmq_protocol::{split_mix::mix, time::WallTime};

use super::*;

/// Latencies of one node. Their level drifts by up to a factor of two within minutes, one in twenty
/// is ten times as high, and one second in forty begins a stall of up to two. In a third of
/// the loads each, none, 0.02 % or 1 % of the publishes fail.
struct Load {
    state: u64,
    level: f64,
    base_us: f64,
    stalled_seconds: u64,
    failures_permille: u64,
}

impl Load {
    fn new(seed: u64) -> Self {
        let base_us = [300.0, 2_000.0, 15_000.0, 80_000.0][seed as usize % 4];
        let failures_permille = [0, 10, 500][seed as usize % 3];
        Self { state: mix(seed), level: 1.0, base_us, stalled_seconds: 0, failures_permille }
    }

    fn below(&mut self, count: u64) -> u64 {
        self.state = mix(self.state.wrapping_add(1));
        self.state % count
    }

    fn second(&mut self, factor: f64) -> Tally {
        self.level = (self.level * (0.95 + self.below(101) as f64 / 1e3)).clamp(0.7, 1.4);
        self.stalled_seconds = match (self.stalled_seconds, self.below(40)) {
            (0, 0) => 1 + self.below(2),
            (left, _) => left.saturating_sub(1),
        };
        let mut second = Tally::default();
        for _ in 0..20 {
            let tail = if self.below(20) == 0 { 10.0 } else { 0.7 + self.below(60) as f64 / 1e2 };
            let stall_us = if self.stalled_seconds > 0 { self.below(500_000) } else { 0 };
            let us = (self.base_us * self.level * tail * factor) as u64 + stall_us;
            second.latencies.add(Duration::from_micros(us), 50);
            second.failed += u64::from(self.below(1_000) < self.failures_permille);
        }
        second
    }
}

/// A watch that has seen a minute of `load`.
fn watching(load: &mut Load) -> Watch {
    let mut watch = Watch::default();
    (0..59).for_each(|_| watch.add(&load.second(1.0), None));
    watch
}

/// The second of a trial in which a watch sees harm.
fn harm_after(load: &mut Load, seconds: u32, change: impl Fn(&mut Load) -> Tally) -> Option<u32> {
    let (mut watch, usual) = (watching(load), Tally::default());
    (1..=seconds).find(|_| {
        watch.add(&change(load), Some(Moment { is_new: true, window: None, usual: &usual }));
        watch.trial.harm.is_some()
    })
}

#[test]
fn no_harmless_trial_of_3000_is_taken_back() {
    let is_stopped =
        |seed: &u64| harm_after(&mut Load::new(*seed), 60, |it| it.second(1.0)).is_some();
    assert_eq!((0..3_000).filter(is_stopped).collect::<Vec<_>>(), []);
}

#[test]
fn each_kind_of_harm_is_seen_within_seconds() {
    let changes: [fn(&mut Load) -> Tally; 4] = [
        |load| load.second(100.0),
        |load| Tally { failed: 500, ..load.second(1.0) },
        |load| Tally { delivered: 100, expired: 30, ..load.second(1.0) },
        |load| Tally { elections: 1, ..load.second(1.0) },
    ];
    for change in changes {
        let seconds = harm_after(&mut Load::new(1), 60, change);
        assert!(seconds.is_some_and(|it| it <= 6), "{seconds:?}");
    }
}

#[test]
fn harm_to_a_small_part_and_harm_in_bursts_are_seen() {
    let few = |load: &mut Load| Tally { failed: 3, ..load.second(1.0) };
    assert_eq!(harm_after(&mut Load::new(0), 60, few), Some(4));
    let second = std::cell::Cell::new(0);
    let bursts = |load: &mut Load| {
        let expired = if second.replace(second.get() + 1) % 3 == 0 { 6 } else { 0 };
        Tally { delivered: 100, expired, ..load.second(1.0) }
    };
    assert_eq!(harm_after(&mut Load::new(0), 60, bursts), Some(7));
}

#[test]
fn slowness_is_seen_at_one_message_a_second() {
    let one = |_: &mut Load| {
        let mut second = Tally::default();
        second.latencies.add(Duration::from_millis(400), 1);
        second
    };
    assert_eq!(harm_after(&mut Load::new(0), 60, one), Some(10));
}

/// The verdict of a trial in which no watch has seen harm.
fn verdict_after(during: Tally) -> Verdict {
    let mut before = Tally::default();
    (0..30).for_each(|_| before.merge(&Load::new(0).second(1.0)));
    let report = TrialReport {
        before,
        during,
        is_trying: true,
        watched_ms: 9_000,
        ..TrialReport::default()
    };
    let mut trial = experiment(1);
    trial.plan.window_ms = None;
    Evidence { trial: &trial, reports: vec![(NodeId(1), &report)] }.finding().verdict
}

#[test]
fn failures_that_are_too_few_for_harm_are_not_called_harmless() {
    let verdict = |failed| verdict_after(Tally { failed, ..Load::new(0).second(1.0) });
    assert_eq!([0, 2, 6].map(verdict), [Verdict::NoHarm, Verdict::NoHarm, Verdict::TooLittle]);
}

#[test]
fn a_far_higher_median_is_not_called_harmless() {
    let usual_us = Load::new(0).second(1.0).latencies.percentile_us(50).unwrap();
    let verdict = |factor| {
        let mut during = Tally::default();
        during.latencies.add(Duration::from_micros(usual_us * factor), 1_000);
        verdict_after(during)
    };
    assert_eq!([2, 6].map(verdict), [Verdict::NoHarm, Verdict::TooLittle]);
}

fn experiment(seed: u64) -> Trial {
    let plan = TrialPlan::new(&Setting::Samples(5), Duration::from_secs(3_600), seed);
    Trial {
        number: 1,
        plan: TrialPlan { window_ms: Some(30_000), ..plan },
        old: "3".to_owned(),
        nodes: vec![NodeId(1)],
        started_ms: WallTime(0),
        step: 1,
        step_ms: WallTime(0),
        before: Tally::default(),
        ratios_permille: Vec::new(),
        end: None,
    }
}

/// Runs an experiment whose new value multiplies latencies by `factor`. Returns its answer and
/// pairs.
fn verdict_of(seed: u64, factor: f64) -> (Verdict, usize) {
    let (mut trial, mut load) = (experiment(seed), Load::new(seed));
    loop {
        let windows = [trial.step - 1, trial.step].map(|window| {
            let mut sum = Tally::default();
            let factor = if trial.plan.is_new_in(window) { factor } else { 1.0 };
            (0..4).for_each(|_| sum.merge(&load.second(factor)));
            (window, sum.latencies)
        });
        let report = TrialReport { windows: windows.to_vec(), ..TrialReport::default() };
        let ratio =
            Evidence { trial: &trial, reports: vec![(NodeId(1), &report)] }.ratio_permille();
        trial.ratios_permille.push(ratio.unwrap());
        trial.step += 2;
        let verdict = Evidence { trial: &trial, reports: Vec::new() }.finding().verdict;
        if verdict != Verdict::Undecided || trial.ratios_permille.len() == 60 {
            return (verdict, trial.ratios_permille.len());
        }
    }
}

#[test]
fn two_equal_values_have_a_winner_in_at_most_50_of_1000_experiments() {
    let winners = (0..1_000).filter(|seed| verdict_of(*seed, 1.0).0 != Verdict::Undecided).count();
    assert!(winners <= 50, "{winners}");
}

#[test]
fn a_difference_of_a_fifth_is_found_and_never_the_wrong_way_round() {
    let verdicts: Vec<Verdict> = (0..100).map(|seed| verdict_of(seed, 0.8).0).collect();
    assert!(verdicts.iter().filter(|it| **it == Verdict::Better).count() >= 90, "{verdicts:?}");
    assert!(!verdicts.contains(&Verdict::Worse));
    assert_eq!(verdict_of(1, 3.0).0, Verdict::Worse);
}

/// The result of a pair in which nodes and voters have these ratios. Voters are named by number.
fn pair(of_nodes: u64, voters: &[(u64, u64)]) -> Option<u32> {
    let trial = experiment(1);
    let us =
        |ratio: u64| [0, 1].map(|it| (it, if trial.plan.is_new_in(it) { ratio } else { 1_000 }));
    let latencies = |(window, us)| {
        let mut all = Latencies::default();
        all.add(Duration::from_millis(us), 100);
        (window, all)
    };
    let vote = |(voter, ratio): &(u64, u64)| Vote {
        voter: *voter,
        windows_us: us(*ratio).to_vec(),
        ..Vote::default()
    };
    let (windows, votes) =
        (us(of_nodes).map(latencies).to_vec(), voters.iter().map(vote).collect());
    let report = TrialReport { windows, votes, ..TrialReport::default() };
    Evidence { trial: &trial, reports: vec![(NodeId(1), &report)] }.ratio_permille()
}

#[test]
fn one_lying_client_decides_no_pair_and_honest_ones_outvote_the_nodes() {
    assert_eq!(pair(1_000, &[(1, 1)]), Some(1_000));
    assert_eq!(pair(2_000, &[(1, 1)]), Some(1_000));
    assert_eq!(pair(1_000, &[(1, 1), (1, 1), (1, 1)]), Some(1_000), "at three gateways");
    assert_eq!(pair(500, &[(1, 9_000), (2, 400)]), Some(500));
    assert_eq!(pair(1_000, &[(1, 400), (2, 450)]), Some(450));
}

#[test]
fn harm_needs_a_majority_of_at_least_two_clients() {
    let is_harm = |harmed: &[bool]| {
        let vote = |(voter, is_harmed)| Vote { voter, is_harmed, ..Vote::default() };
        let votes = (0..).zip(harmed.iter().copied()).map(vote).collect();
        let report = TrialReport { votes, ..TrialReport::default() };
        Evidence { trial: &experiment(1), reports: vec![(NodeId(1), &report)] }.harm().is_some()
    };
    assert!(!is_harm(&[true]) && !is_harm(&[true, true, false, false]));
    assert!(is_harm(&[true, true]) && is_harm(&[true, true, false]));
}
