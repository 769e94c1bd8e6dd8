//! The rates of false verdicts, over generated figures with drift, bursts and stalls.

use swarmmq_admin::trial::TrialPlan;
use swarmmq_protocol::{id::Address, split_mix::mix, time::WallTime};
use swarmmq_replica::figures::{Figures, Row};

use super::*;

/// One address. The level of its latencies drifts by a fifth, one in twenty is ten times as high,
/// and one second in a hundred begins a stall of up to two. In a third of the loads each, none,
/// 0.1 % or 5 % of the publishes fail, and as many leases run out.
struct Load {
    state: u64,
    level: f64,
    base_us: f64,
    stalled_seconds: u64,
    failures_permille: u64,
}

/// By what a value multiplies the times to confirm and to deliver, failures, and expired leases.
type Effect = [f64; 4];
const NONE: Effect = [1.0; 4];

fn row(name: &str) -> Row {
    Row::Address(ShardId(0), Address::parse(name).unwrap())
}

fn table(rows: impl IntoIterator<Item = (Row, Figures)>) -> Table {
    Table { rows: rows.into_iter().collect(), elections: 0 }
}

/// `count` publishes that take `us` each.
fn publishes(count: u64, us: u64) -> Figures {
    let mut figures = Figures::default();
    figures.confirm.add(Duration::from_micros(us), count);
    figures
}

impl Load {
    fn new(seed: u64) -> Self {
        let base_us = [2_000.0, 6_000.0, 15_000.0, 80_000.0][seed as usize % 4];
        let failures_permille = [0, 1, 50][seed as usize % 3];
        Self { state: mix(seed), level: 1.0, base_us, stalled_seconds: 0, failures_permille }
    }

    fn below(&mut self, count: u64) -> u64 {
        self.state = mix(self.state.wrapping_add(1));
        self.state % count
    }

    fn time(&mut self, factor: f64) -> Duration {
        let tail = if self.below(20) == 0 { 10.0 } else { 0.7 + self.below(60) as f64 / 1e2 };
        let stall_us = if self.stalled_seconds > 0 { self.below(500_000) } else { 0 };
        Duration::from_micros((self.base_us * self.level * tail * factor) as u64 + stall_us)
    }

    fn second(&mut self, [confirm, deliver, failed, expired]: Effect) -> Table {
        self.level = (self.level * (0.98 + self.below(41) as f64 / 1e3)).clamp(0.9, 1.1);
        self.stalled_seconds = match (self.stalled_seconds, self.below(100)) {
            (0, 0) => 1 + self.below(2),
            (left, _) => left.saturating_sub(1),
        };
        let (mut it, share) =
            (Figures { leases: 50, ..Figures::default() }, self.failures_permille as f64);
        for _ in 0..50 {
            it.confirm.add(self.time(confirm), 1);
            it.deliver.add(self.time(3.0 * deliver), 1);
            it.failed += u64::from((self.below(100_000) as f64 / 100.0) < share * failed);
            it.expired += u64::from((self.below(100_000) as f64 / 100.0) < share * expired);
        }
        table([(row("a"), it)])
    }
}

fn trial(window_ms: Option<u64>, seed: u64) -> Trial {
    let plan = TrialPlan::new(&Setting::Samples(5), Duration::from_hours(1), seed);
    Trial {
        number: 1,
        plan: TrialPlan { window_ms, ..plan },
        old: "3".to_owned(),
        nodes: vec![NodeId(1)],
        started_ms: WallTime(0),
        step: 1,
        step_ms: WallTime(0),
        ratios_permille: Vec::new(),
        end: None,
    }
}

/// The verdict of a trial of a minute, and its second. `second` gets whether it has the new value.
fn verdict(risk: Risk, mut second: impl FnMut(bool) -> Table) -> (Verdict, u32) {
    let mut before = Table::default();
    (0..60).for_each(|_| before.merge(&second(false)));
    let (mut watch, trial) = (Watch::new((before, 60), risk), trial(None, 1));
    let mut verdicts = (1..=60).map(|number| {
        watch.add(&second(true));
        (watch.finding(&trial, number == 60).verdict, number)
    });
    verdicts.find(|(verdict, number)| *verdict == Verdict::Harmful || *number == 60).unwrap()
}

fn verdict_of(seed: u64, effect: Effect) -> Verdict {
    let mut load = Load::new(seed);
    let risk = if effect[1] != 1.0 && (effect[3] == 1.0 || seed.is_multiple_of(2)) {
        Risk::Deliveries
    } else {
        Risk::Leases
    };
    verdict(risk, |is_new| load.second(if is_new { effect } else { NONE })).0
}

#[test]
#[ignore = "long"]
fn of_500_values_that_change_figures_by_up_to_a_tenth_hardly_any_is_taken_back() {
    let effect = |seed: u64| [0.9 + (mix(seed) % 21) as f64 / 1e2; 4];
    let lost =
        Vec::from_iter((0..500).filter(|it| verdict_of(*it, effect(*it)) != Verdict::NoHarm));
    assert!(lost.len() < 5, "{lost:?}");
}

#[test]
fn of_500_values_that_double_one_figure_none_is_kept() {
    let is_kept = |seed: &u64| {
        let (mut effect, figure) = (NONE, mix(*seed) as usize % 4);
        effect[figure] = 2.1 + (mix(seed + 1) % 10) as f64;
        // Only the third kind of load has enough failures to double.
        verdict_of(if figure < 2 { *seed } else { seed * 3 + 2 }, effect) == Verdict::NoHarm
    };
    assert_eq!((0..500).find(is_kept), None);
}

/// Beside a busy address that feels nothing.
fn beside_steady(risk: Risk, old: Figures, new: Figures) -> (Verdict, u32) {
    let own = |is_new| (row("b"), if is_new { new.clone() } else { old.clone() });
    verdict(risk, |is_new| table([(row("a"), publishes(9_000, 900)), own(is_new)]))
}

#[test]
fn harm_to_one_quiet_address_suffices_and_gross_harm_takes_seconds() {
    let (usual, job) = (publishes(5, 900), Figures { leases: 1, ..Figures::default() });
    for (old, new, second) in [
        (&usual, publishes(5, 90_000), 4),
        (&usual, publishes(1, 400_000), 10),
        (&usual, Figures { failed: 3, ..usual.clone() }, 4),
        (&publishes(900, 300), publishes(400, 700), 30),
        (&job, Figures { expired: 1, dead_letters: 1, ..job.clone() }, 10),
    ] {
        assert_eq!(beside_steady(Risk::Leases, old.clone(), new), (Verdict::Harmful, second));
    }
    let elections = |is_new: bool| Table { elections: is_new.into(), ..Table::default() };
    assert_eq!(verdict(Risk::None, elections), (Verdict::Harmful, 4));
}

#[test]
fn what_a_principal_does_itself_decides_nothing() {
    let job = Figures { leases: 9, ..Figures::default() };
    for (old, new) in [
        (publishes(900, 900), publishes(9, 900)),
        (publishes(10, 900), Figures { bytes: 4 << 20, ..publishes(10, 90_000) }),
        (job.clone(), Figures { expired: 9, ..job }),
    ] {
        assert_eq!(beside_steady(Risk::None, old, new).0, Verdict::NoHarm);
    }
}

#[test]
fn a_lower_bound_is_to_blame_for_a_group_only_if_that_reaches_it() {
    let group = |leases, seconds, limited| {
        let mut figures = Figures { leases, limited, ..Figures::default() };
        figures.deliver.add(Duration::from_secs(seconds), leases);
        figures
    };
    for waited in [0, 20] {
        let verdict =
            |limited| beside_steady(Risk::Bound, group(16, waited, 0), group(4, 30, limited)).0;
        assert_eq!([0, 1].map(verdict), [Verdict::NoHarm, Verdict::Harmful]);
    }
    let without_past = beside_steady(Risk::Bound, Figures::default(), group(4, 30, 1));
    assert_eq!(without_past.0, Verdict::TooLittle);
}

#[test]
fn harm_needs_a_majority_of_at_least_two_clients() {
    let is_harm = |harmed: &[bool]| {
        let second = |is_new: bool| {
            let figures = |is_harmed| publishes(9, if is_new && is_harmed { 90_000 } else { 900 });
            table((0..).map(Row::Client).zip(harmed.iter().copied().map(figures)))
        };
        verdict(Risk::None, second).0 == Verdict::Harmful
    };
    assert!(!is_harm(&[true]) && !is_harm(&[true, true, false, false]));
    assert!(is_harm(&[true, true]) && is_harm(&[true, true, false]));
}

/// Runs an experiment whose new value multiplies latencies by `factor`.
fn result_of(seed: u64, factor: f64) -> Verdict {
    let (mut trial, mut load) = (trial(Some(30_000), seed), Load::new(seed));
    let mut watch = Watch::default();
    while of_experiment(&trial).0 == Verdict::Undecided && trial.ratios_permille.len() < 60 {
        for window in [trial.step - 1, trial.step] {
            let factor = if trial.plan.is_new_in(window) { factor } else { 1.0 };
            (0..2).for_each(|_| watch.add_to_window(window, &load.second([factor; 4])));
        }
        trial.ratios_permille.push(watch.ratio_permille(&trial).unwrap());
        trial.step += 2;
    }
    of_experiment(&trial).0
}

#[test]
#[ignore = "long"]
fn two_equal_values_have_a_winner_in_at_most_50_of_1000_experiments() {
    let winners = (0..1_000).filter(|seed| result_of(*seed, 1.0) != Verdict::Undecided).count();
    assert!(winners <= 50, "{winners}");
}

#[test]
fn a_difference_of_a_fifth_is_found_and_never_the_wrong_way_round() {
    let verdicts: Vec<Verdict> = (0..100).map(|seed| result_of(seed, 0.8)).collect();
    assert!(verdicts.iter().filter(|it| **it == Verdict::Better).count() >= 90, "{verdicts:?}");
    assert!(!verdicts.contains(&Verdict::Worse));
    assert_eq!(result_of(1, 3.0), Verdict::Worse);
}

/// The result of a pair in which nodes and clients have these ratios.
fn pair(of_nodes: u64, clients: &[u64]) -> u32 {
    let (trial, mut watch) = (trial(Some(30_000), 1), Watch::default());
    for window in [0, 1] {
        let figures = |ratio| {
            publishes(100, 1_000 * if trial.plan.is_new_in(window) { ratio } else { 1_000 })
        };
        let clients = (0..).map(Row::Client).zip(clients.iter().copied().map(figures));
        watch.add_to_window(window, &table(clients.chain([(row("a"), figures(of_nodes))])));
    }
    watch.ratio_permille(&trial).unwrap()
}

#[test]
fn one_lying_client_decides_no_pair_and_honest_ones_outvote_the_nodes() {
    assert_eq!([pair(1_000, &[1]), pair(2_000, &[1])], [1_000; 2]);
    assert_eq!(pair(500, &[9_000, 400]), 500);
    assert_eq!(pair(1_000, &[400, 500]), 500);
}
