//! `cargo x lab --compare`: measures each routing policy with the same load and the same fault, on
//! a new cluster every time.
//!
//! Policies take turns, so that other programs on the machine affect all of them about equally.

use std::{
    process::ExitCode,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use serde_json::{Value, json};
use swarmmq_measure::chart::{self, Bar, Group, Scale};

use super::{
    Arguments, Lab, SETTLING, begun,
    fault::{A, B, Fault, Kind, fault},
    finish,
    nodes::Nodes,
    samples::{self, Sample, Spread, median},
    verdict::Figures,
    wait_until, warm_up,
};

/// Policies that are compared by default.
pub(super) const POLICIES: &str = "static-hash,least-cost";
/// All existing policies.
const KNOWN: [&str; 4] = ["static-hash", "round-robin", "least-cost", "p2c-ewma"];
/// Policies that ignore the state of nodes and links.
const BLIND: [&str; 2] = ["static-hash", "round-robin"];

/// How long a client waits for a response, in milliseconds.
const PATIENCE_MS: f64 = 1000.0;
/// Limit of messages in flight per producer. It is never reached, so no message is sent late
/// because of another.
const IN_FLIGHT: &str = "8192";
/// The last part of a fault, when all nodes have had time to adapt.
const LATE: Duration = Duration::from_secs(5);
/// Interval between checks of a route. Each check costs a node some work.
const CHECK_PAUSE: Duration = Duration::from_millis(250);

/// The faults, in the order in which they run.
pub(super) const CASES: &[Fault] = &[
    fault("control", "nothing", Kind::Nothing, None, None),
    fault(
        "slow-link",
        "50 ms more in each direction between A and B: a detour is faster",
        Kind::Delay { ms: 50 },
        None,
        None,
    ),
    fault(
        "lossy-link",
        "the link between A and B loses 30 % in each direction",
        Kind::LossyLink { percent: 30 },
        None,
        None,
    ),
    fault("cut", "A and B cut from each other", Kind::Cut, None, None),
    fault(
        "slow-node",
        "one node without clients has 5 % of a processor",
        Kind::SlowCpu,
        None,
        None,
    ),
    fault(
        "frozen",
        "one node without clients responds only every two seconds",
        Kind::RepeatedStop,
        None,
        None,
    ),
    fault(
        "slow-disk",
        "every sync of one node without clients takes 2 s more",
        Kind::SlowSync { ms: 2000 },
        None,
        None,
    ),
];

/// Parses `POLICY,POLICY`.
pub(super) fn policies(text: &str) -> Result<Vec<String>, String> {
    let policies: Vec<String> = text.split(',').map(str::to_owned).collect();
    if let Some(unknown) = policies.iter().find(|policy| !KNOWN.contains(&policy.as_str())) {
        return Err(format!("unknown policy `{unknown}`; policies are {}", KNOWN.join(", ")));
    }
    let repeated = (0..policies.len()).any(|at| policies[..at].contains(&policies[at]));
    if policies.len() < 2 || repeated {
        return Err("--compare needs two or more different policies".to_owned());
    }
    Ok(policies)
}

/// Client-side measurements of one run, or the medians of several.
#[derive(Clone, Debug, Default, PartialEq)]
struct Measured {
    /// Latency of messages that were due during the fault.
    acknowledged: Spread,
    delivered: Spread,
    /// Percentage of them that were acknowledged in time.
    in_time: f64,
    /// Median latency of acknowledgements before the fault, and in its last seconds.
    before_ms: f64,
    late_ms: f64,
    /// Time from the start of the fault until A reached B over more than one link. Infinite if this
    /// never happened.
    detour_s: f64,
    /// Counts of the whole run.
    figures: Figures,
}

impl Measured {
    /// * `fault_us`: start and end of the fault, in microseconds since 1970.
    fn of(
        samples: &[Sample],
        fault_us: [u64; 2],
        figures: Figures,
        detour_s: f64,
    ) -> Result<Self, String> {
        let [begin, end] = fault_us;
        let due = |from: u64, to: u64| {
            samples.iter().filter(move |sample| (from..to).contains(&sample.due_us))
        };
        let acknowledged = |from, to| due(from, to).map(|sample| sample.acknowledged_ms);
        let late = end.saturating_sub(LATE.as_micros() as u64).max(begin);
        Ok(Self {
            acknowledged: Spread::of(acknowledged(begin, end))?,
            delivered: Spread::of(due(begin, end).map(|sample| sample.delivered_ms))?,
            in_time: samples::percent_within(acknowledged(begin, end), PATIENCE_MS),
            before_ms: Spread::of(acknowledged(0, begin))?.p50,
            late_ms: Spread::of(acknowledged(late, end))?.p50,
            detour_s,
            figures,
        })
    }

    /// The median of each figure, but the sum of counts that must be 0.
    fn median(runs: &[Self]) -> Self {
        let of = |get: &dyn Fn(&Self) -> f64| median(runs.iter().map(get).collect());
        let sum = |get: &dyn Fn(&Figures) -> f64| runs.iter().map(|run| get(&run.figures)).sum();
        let spread = |get: &dyn Fn(&Self) -> Spread| Spread {
            p50: of(&|run| get(run).p50),
            p99: of(&|run| get(run).p99),
            p99_9: of(&|run| get(run).p99_9),
            max: of(&|run| get(run).max),
        };
        Self {
            acknowledged: spread(&|run| run.acknowledged),
            delivered: spread(&|run| run.delivered),
            in_time: of(&|run| run.in_time),
            before_ms: of(&|run| run.before_ms),
            late_ms: of(&|run| run.late_ms),
            detour_s: of(&|run| run.detour_s),
            figures: Figures {
                published: sum(&|figures| figures.published),
                lost: sum(&|figures| figures.lost),
                twice: sum(&|figures| figures.twice),
                disordered: sum(&|figures| figures.disordered),
                unanswered: sum(&|figures| figures.unanswered),
                publish_gap_ms: of(&|run| run.figures.publish_gap_ms),
                delivery_gap_ms: of(&|run| run.figures.delivery_gap_ms),
                relayed: of(&|run| run.figures.relayed),
                leader_terms: of(&|run| run.figures.leader_terms),
                ..Figures::default()
            },
        }
    }

    /// Describes the missed targets. Policies that ignore links may leave messages behind a cut
    /// unanswered.
    fn missed(&self, case: &Fault, policy: &str, expected: f64) -> Vec<String> {
        let excused = case.kind == Kind::Cut && BLIND.contains(&policy);
        let unanswered = if excused { 0.0 } else { self.figures.unanswered };
        Figures { unanswered, ..self.figures.clone() }.missed(case, expected)
    }

    /// A table row under [`HEAD`].
    fn row(&self, case: &str, policy: &str, verdict: &str) -> String {
        let spread = |spread: Spread| {
            [spread.p50, spread.p99, spread.p99_9, spread.max]
                .map(|ms| format!("{:>7}", figure(ms)))
                .join(" ")
        };
        let of = &self.figures;
        format!(
            "{case:<10} {policy:<11} {} {} {:>7.3} {:>7} {:>7} {:>6} {:>6} {:>6} {:>7} {:>6} {:>4} {:>5} {:>8}  {verdict}",
            spread(self.acknowledged),
            spread(self.delivered),
            self.in_time,
            figure(of.publish_gap_ms),
            figure(of.delivery_gap_ms),
            figure(self.before_ms),
            figure(self.late_ms),
            if self.detour_s.is_finite() {
                format!("{:.1}", self.detour_s)
            } else {
                "-".to_owned()
            },
            of.relayed,
            of.leader_terms,
            of.lost,
            of.twice,
            of.unanswered
        )
    }

    /// JSON for programs. Infinite values are null.
    fn json(&self, case: &str, policy: &str, missed: &[String]) -> Value {
        let mut object = json!({ "case": case, "policy": policy, "passed": missed.is_empty(), "missed": missed });
        let fields = [
            ("ack_p50_ms", self.acknowledged.p50),
            ("ack_p99_ms", self.acknowledged.p99),
            ("ack_p99_9_ms", self.acknowledged.p99_9),
            ("ack_max_ms", self.acknowledged.max),
            ("delivery_p50_ms", self.delivered.p50),
            ("delivery_p99_ms", self.delivered.p99),
            ("delivery_p99_9_ms", self.delivered.p99_9),
            ("delivery_max_ms", self.delivered.max),
            ("in_time_percent", self.in_time),
            ("ack_p50_before_ms", self.before_ms),
            ("ack_p50_late_ms", self.late_ms),
            ("detour_seconds", self.detour_s),
            ("longest_publish_gap_ms", self.figures.publish_gap_ms),
            ("longest_delivery_gap_ms", self.figures.delivery_gap_ms),
            ("published", self.figures.published),
            ("lost", self.figures.lost),
            ("duplicated", self.figures.twice),
            ("unanswered", self.figures.unanswered),
            ("relayed", self.figures.relayed),
            ("terms", self.figures.leader_terms),
        ];
        for (name, value) in fields {
            object[name] = json!((value * 1000.0).round() / 1000.0);
        }
        object
    }
}

/// Formats a value with the digits that matter. Infinite: never.
fn figure(value: f64) -> String {
    match value {
        value if value.is_infinite() => "never".to_owned(),
        value if value < 10.0 && value.fract() != 0.0 => format!("{value:.1}"),
        value => format!("{value:.0}"),
    }
}

/// The 99th percentile of each policy in one case.
fn bars(case: &Fault, policies: &[String], measured: &[Measured]) -> Group {
    let bar = |(colour, (policy, measured)): (usize, (&String, &Measured))| {
        let value = measured.acknowledged.p99;
        Bar { name: policy.clone(), colour, value, range: (value, value), text: figure(value) }
    };
    let bars = (0..).step_by(2).zip(policies.iter().zip(measured)).map(bar).collect();
    Group { name: case.name.to_owned(), bars }
}

/// The table header. Units: milliseconds, a percentage, seconds until the detour, and counts.
const HEAD: &str = "CASE       POLICY      ACK-P50     P99   P99.9     MAX DEL-P50     P99   P99.9     MAX IN-1S-% ACK-GAP DEL-GAP BEFORE   LATE DETOUR RELAYED  TERMS LOST TWICE UNANSWRD  VERDICT";

/// Whether a case meets the project's target for it. `None`: there is no target.
fn target(case: &str, first: &Measured, last: &Measured) -> Option<(bool, String)> {
    let (first_p99, last_p99) = (first.acknowledged.p99, last.acknowledged.p99);
    Some(match case {
        "control" => {
            let worse = last_p99 / first_p99;
            (
                worse <= 1.05,
                format!("p99 {worse:.2} times as long, at most 1.05 (1.01 to reach for)"),
            )
        }
        "slow-node" => {
            let better = first_p99 / last_p99;
            (better >= 3.0, format!("p99 better by {better:.1}, at least 3 (10 to reach for)"))
        }
        "slow-link" => {
            let worse = last.late_ms / last.before_ms;
            let text = format!(
                "detour after {:.1} s, at most 5; then p50 {worse:.2} times the healthy one, at most 1.1",
                last.detour_s
            );
            (last.detour_s <= 5.0 && worse <= 1.1, text)
        }
        "frozen" | "slow-disk" => {
            let text = format!(
                "{:.3} % in time, at least 99.9; without looking {:.3} %",
                last.in_time, first.in_time
            );
            (last.in_time >= 99.9, text)
        }
        _ => return None,
    })
}

impl Lab<'_> {
    /// Runs all cases with all policies.
    ///
    /// Fails if a message was lost or duplicated, or left unanswered by a policy that considers
    /// links. Latency targets are only reported, because they depend on the load of the machine.
    pub(super) fn compare(&self, arguments: &Arguments) -> Result<ExitCode, String> {
        let (mut passed, mut failed, mut skipped) = (0, 0, 0);
        let mut groups = Vec::new();
        if !arguments.json {
            println!("{HEAD}");
        }
        for case in arguments.wanted() {
            if let Some(missing) = case.kind.lacks(&self.network) {
                super::skip(case, &missing);
                skipped += arguments.compare.len();
                continue;
            }
            eprintln!("{}: {}", case.name, case.what);
            let of_policies: Vec<Measured> = self
                .in_turn(case, arguments)
                .into_iter()
                .zip(&arguments.compare)
                .map(|(result, policy)| {
                    let (measured, missed) = match result {
                        Ok(measured) => {
                            let expected =
                                u64::from(self.rate) * arguments.seconds * arguments.rounds as u64;
                            let missed = measured.missed(case, policy, expected as f64);
                            (measured, missed)
                        }
                        Err(error) => (Measured::default(), vec![error]),
                    };
                    *(if missed.is_empty() { &mut passed } else { &mut failed }) += 1;
                    if arguments.json {
                        println!("{}", measured.json(case.name, policy, &missed));
                    } else {
                        let verdict = if missed.is_empty() { "passed" } else { "FAILED" };
                        println!("{}", measured.row(case.name, policy, verdict));
                        missed.iter().for_each(|missed| println!("  {missed}"));
                    }
                    measured
                })
                .collect();
            if !arguments.json {
                print_ratios(case, &arguments.compare, &of_policies);
            }
            groups.push(bars(case, &arguments.compare, &of_policies));
            // Written after each case, so that an interrupted run still has a plot.
            if let Some(file) = &arguments.plot {
                let title = "99th percentile of publish acknowledgements during the fault, ms";
                std::fs::write(file, chart::draw(title, &groups, Scale::Logarithmic))
                    .map_err(|error| format!("{}: {error}", file.display()))?;
            }
        }
        super::total(arguments, passed, failed, skipped);
        Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Runs one case with every policy in every round. Returns the median of each policy, or why a
    /// run failed.
    fn in_turn(&self, case: &Fault, arguments: &Arguments) -> Vec<Result<Measured, String>> {
        let mut runs: Vec<Result<Vec<Measured>, String>> =
            vec![Ok(Vec::new()); arguments.compare.len()];
        for round in 1..=arguments.rounds {
            for (policy, runs) in arguments.compare.iter().zip(&mut runs) {
                let Ok(of_policy) = runs else { continue };
                let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
                match self.once(case, policy, arguments.seconds) {
                    Ok(measured) => {
                        eprintln!(
                            "  {policy} {round}: p99 {} ms, {:.3} % in time; load {}",
                            figure(measured.acknowledged.p99),
                            measured.in_time,
                            load.split(' ').next().unwrap_or_default()
                        );
                        of_policy.push(measured);
                    }
                    Err(error) => *runs = Err(format!("round {round}: {error}")),
                }
            }
        }
        runs.into_iter().map(|runs| runs.map(|runs| Measured::median(&runs))).collect()
    }

    /// Runs one case with one policy on a new cluster.
    fn once(&self, case: &Fault, policy: &str, seconds: u64) -> Result<Measured, String> {
        self.network.clear_all()?;
        let nodes = Nodes::up(
            &self.network,
            self.program,
            self.directory.join(format!("{}-{policy}", case.name)),
            &[],
        )?;
        nodes.set("routing.policy", policy)?;
        let result = self.measure(case, &nodes, seconds);
        if result.is_err() {
            eprint!("{}", nodes.last_log_lines());
        }
        result
    }

    fn measure(&self, case: &Fault, nodes: &Nodes<'_>, seconds: u64) -> Result<Measured, String> {
        let victim = nodes.busiest()?;
        let before = nodes.counters()?;
        let files = [A, B].map(|node| nodes.directory().join(format!("samples-{node}")));
        let mut loads = Vec::new();
        for (node, file) in [A, B].into_iter().zip(&files) {
            let file = file.to_str().ok_or("the output path is not valid UTF-8")?;
            let more = ["--in-flight", IN_FLIGHT, "--samples", file];
            loads.push(nodes.load(node, self.rate / 2, seconds, "none", &more)?);
        }
        let began = begun(&mut loads)?;
        let length = Duration::from_secs(seconds);
        wait_until(began + warm_up(length));
        let active = case.kind.begin(&self.network, nodes, victim)?;
        let begin = microseconds();
        let detour_s = detour(nodes, began + warm_up(length) + case.kind.lasts(length))?;
        let end = microseconds();
        active.end(&self.network, nodes, victim)?;
        let mut figures =
            Figures { direct_s: nodes.wait_direct([A, B], SETTLING)?, ..Figures::default() };
        finish(&mut figures, loads, nodes, before)?;
        let mut all = Vec::new();
        for file in &files {
            let text = std::fs::read_to_string(file)
                .map_err(|error| format!("{}: {error}", file.display()))?;
            all.extend(samples::parse(&text)?);
        }
        Measured::of(&all, [begin, end], figures, detour_s)
    }
}

/// Waits until the route from A to B has more than one link, and then for the end of the fault.
/// Returns the seconds until the detour, or infinity.
fn detour(nodes: &Nodes<'_>, end: Instant) -> Result<f64, String> {
    let began = Instant::now();
    let mut detour_s = f64::INFINITY;
    while detour_s.is_infinite() && Instant::now() + CHECK_PAUSE < end {
        if nodes.hops(A, B)? > 1.0 {
            detour_s = began.elapsed().as_secs_f64();
        }
        std::thread::sleep(CHECK_PAUSE);
    }
    wait_until(end);
    Ok(detour_s)
}

/// Time in microseconds since 1970.
fn microseconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64
}

/// Prints how the first policy compares with each other one, and whether the last one meets the
/// targets.
fn print_ratios(case: &Fault, policies: &[String], measured: &[Measured]) {
    let (Some(first), Some(last)) = (measured.first(), measured.last()) else { return };
    for (policy, of) in policies.iter().zip(measured).skip(1) {
        let ratio = |first: f64, of: f64| figure(first / of);
        println!(
            "  {} / {policy}: ack p99 {}, delivery p99 {}",
            policies[0],
            ratio(first.acknowledged.p99, of.acknowledged.p99),
            ratio(first.delivered.p99, of.delivered.p99)
        );
    }
    if let Some((reached, what)) = target(case.name, first, last) {
        println!("  target {}: {what}", if reached { "reached" } else { "MISSED" });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::json::Fields;

    fn case(name: &str) -> &'static Fault {
        CASES.iter().find(|case| case.name == name).unwrap()
    }

    fn sample(second: u64, ms: f64) -> Sample {
        Sample { due_us: second * 1_000_000, acknowledged_ms: ms, delivered_ms: ms + 1.0 }
    }

    fn good() -> Measured {
        let samples: Vec<Sample> = (0..20).map(|second| sample(second, 10.0)).collect();
        let figures = Figures { published: 20.0, ..Figures::default() };
        Measured::of(&samples, [5_000_000, 15_000_000], figures, 1.0).unwrap()
    }

    #[test]
    fn only_messages_due_during_the_fault_count() {
        let mut samples: Vec<Sample> =
            (0..20).map(|second| sample(second, 1000.0 + second as f64)).collect();
        samples[6].acknowledged_ms = 2.0;
        samples[7].acknowledged_ms = f64::INFINITY;
        let measured =
            Measured::of(&samples, [5_000_000, 15_000_000], Figures::default(), f64::INFINITY)
                .unwrap();
        assert_eq!((measured.acknowledged.max, measured.delivered.max), (f64::INFINITY, 1015.0));
        assert_eq!((measured.acknowledged.p50, measured.in_time), (1010.0, 10.0));
        assert_eq!((measured.before_ms, measured.late_ms), (1002.0, 1012.0));
        assert!(Measured::of(&samples, [30_000_000, 31_000_000], Figures::default(), 0.0).is_err());
    }

    #[test]
    fn policies_that_consider_links_must_answer_and_none_may_lose_messages() {
        let unanswered = Figures { unanswered: 1.0, ..good().figures };
        let of = |figures: Figures| Measured { figures, ..good() };
        assert_eq!(
            of(unanswered.clone()).missed(case("cut"), "static-hash", 20.0),
            [] as [&str; 0]
        );
        assert_eq!(of(unanswered.clone()).missed(case("cut"), "least-cost", 20.0).len(), 1);
        assert_eq!(of(unanswered).missed(case("frozen"), "static-hash", 20.0).len(), 1);
        let lost = Figures { lost: 1.0, ..good().figures };
        assert_eq!(of(lost).missed(case("cut"), "static-hash", 20.0).len(), 1);
    }

    #[test]
    fn a_median_sums_up_counts_that_must_be_zero() {
        let mut runs = vec![good(), good(), good()];
        runs[1].acknowledged.p99 = 900.0;
        runs[2].figures.lost = 1.0;
        let median = Measured::median(&runs);
        assert_eq!(
            (median.acknowledged.p99, median.figures.lost, median.figures.published),
            (10.0, 1.0, 60.0)
        );
    }

    #[test]
    fn every_target_can_be_missed() {
        let slow = Measured { acknowledged: Spread { p99: 100.0, ..Spread::default() }, ..good() };
        let targets = [
            ("control", target("control", &good(), &good()), target("control", &good(), &slow)),
            (
                "slow-node",
                target("slow-node", &slow, &good()),
                target("slow-node", &good(), &good()),
            ),
            (
                "slow-link",
                target("slow-link", &good(), &good()),
                target("slow-link", &good(), &Measured { detour_s: f64::INFINITY, ..good() }),
            ),
            (
                "frozen",
                target("frozen", &good(), &good()),
                target("frozen", &good(), &Measured { in_time: 99.8, ..good() }),
            ),
        ];
        for (name, reached, missed) in targets {
            assert!(reached.unwrap().0 && !missed.unwrap().0, "{name}");
        }
        assert_eq!(target("cut", &good(), &good()), None);
    }

    #[test]
    fn rows_align_with_the_header_and_infinite_values_are_null() {
        let row = good().row("lossy-link", "static-hash", "passed");
        assert_eq!(row.find("passed"), HEAD.find("VERDICT"), "{HEAD}\n{row}");
        let never = Measured { detour_s: f64::INFINITY, ..good() };
        let value = never.json("cut", "least-cost", &[]);
        assert_eq!(value.number("ack_p99_ms"), Ok(10.0));
        assert_eq!(value.at("detour_seconds"), Some(&Value::Null));
    }

    #[test]
    fn policies_must_be_known_and_distinct() {
        assert_eq!(policies(POLICIES).unwrap().len(), 2);
        for bad in ["least-cost", "least-cost,least-cost", "least-cost,", ""] {
            assert!(policies(bad).is_err(), "{bad:?}");
        }
    }
}
