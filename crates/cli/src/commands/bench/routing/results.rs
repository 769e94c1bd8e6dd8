//! The figures of the comparison, as a table, as JSON and as a plot.

use std::{collections::BTreeMap, fs, time::Duration};

use serde::Serialize;
use swarmmq_admin::placement::PlacementReport;
use swarmmq_measure::chart::{self, Bar, Group, Scale};

use super::{super::Report, situation::Situation};
use crate::support::output::{counted, print_line, table};

/// The times of one message, since the start of its load. `None`: never.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) due_ns: u64,
    pub(super) acknowledged_ns: Option<u64>,
    pub(super) delivered_ns: Option<u64>,
}

/// Latencies in milliseconds. A message that never arrived took infinitely long, `null` in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct Percentiles {
    p50: f64,
    p99: f64,
    max: f64,
}

impl Percentiles {
    /// From the time when each message was due. All are infinite without a sample.
    fn of(samples: &[Sample], time_ns: impl Fn(&Sample) -> Option<u64>) -> Self {
        let latency = |sample: &Sample| {
            let micros = |time: u64| (time.saturating_sub(sample.due_ns) / 1000) as f64;
            time_ns(sample).map_or(f64::INFINITY, micros) / 1000.0
        };
        let mut all: Vec<f64> = samples.iter().map(latency).collect();
        all.sort_by(f64::total_cmp);
        let at = |percent: usize| {
            let rank = (all.len() * percent).div_ceil(100);
            rank.checked_sub(1).map_or(f64::INFINITY, |index| all[index])
        };
        Self { p50: at(50), p99: at(99), max: at(100) }
    }
}

/// The cluster when the load begins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Start {
    /// The shards of each address.
    pub(super) addresses: BTreeMap<String, Vec<u32>>,
    /// The nodes of each shard, its leader first.
    pub(super) replicas: BTreeMap<u32, Vec<u16>>,
}

impl Start {
    /// `report`: every shard is where it is intended to be.
    pub(super) fn new(addresses: BTreeMap<String, Vec<u32>>, report: &PlacementReport) -> Self {
        let shards = report.shards.iter();
        let replicas = shards.map(|it| (it.id.0, it.intended.iter().map(|node| node.0).collect()));
        Self { addresses, replicas: replicas.collect() }
    }
}

/// A shard with load whose leader at the end is not that of the start.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Moved {
    pub(super) shard: u32,
    pub(super) from: u16,
    pub(super) to: Option<u16>,
    /// The goal of the planner's last move of this shard. `None`: there was none.
    pub(super) goal: Option<&'static str>,
}

/// What one cluster did. Counts include the time to settle.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Measured {
    ack_ms: Percentiles,
    delivery_ms: Percentiles,
    /// Of the messages that were due in the time to settle.
    settling_ack_ms: Percentiles,
    published: u64,
    lost: u64,
    duplicated: u64,
    out_of_order: u64,
    /// Messages that were refused, or whose outcome is unknown.
    unacknowledged: u64,
    #[serde(skip)]
    exit_code: u8,
    pub(super) start: Start,
    moved: Vec<Moved>,
    /// By node: the part of the time in which it waited for its CPU limit.
    stopped_percent: BTreeMap<u16, u64>,
    /// Of the machine, in the last minute. It includes the benchmark.
    load_average: Option<f64>,
}

impl Measured {
    pub(super) fn new(
        samples: &[Sample],
        settle: Duration,
        reports: &[&Report],
        (start, moved): (Start, Vec<Moved>),
        stopped_percent: BTreeMap<u16, u64>,
    ) -> Self {
        let (settling, measured): (Vec<Sample>, Vec<Sample>) =
            samples.iter().partition(|sample| Duration::from_nanos(sample.due_ns) < settle);
        let sum = |count: fn(&Report) -> u64| reports.iter().map(|report| count(report)).sum();
        let load = fs::read_to_string("/proc/loadavg").ok();
        Self {
            ack_ms: Percentiles::of(&measured, |sample| sample.acknowledged_ns),
            delivery_ms: Percentiles::of(&measured, |sample| sample.delivered_ns),
            settling_ack_ms: Percentiles::of(&settling, |sample| sample.acknowledged_ns),
            published: sum(|report| report.published),
            lost: sum(|report| report.lost),
            duplicated: sum(|report| report.duplicated),
            out_of_order: sum(|report| report.out_of_order),
            unacknowledged: sum(|report| report.published - report.acknowledged),
            exit_code: worst(reports.iter().map(|report| report.exit_code(false))),
            start,
            moved,
            stopped_percent,
            load_average: load.and_then(|text| text.split(' ').next()?.parse().ok()),
        }
    }

    /// One line of progress.
    pub(super) fn summary(&self) -> String {
        let (p50, p99) = (time(self.ack_ms.p50), time(self.ack_ms.p99));
        format!("p50 {p50}, p99 {p99}, {} moved", counted(self.moved.len() as u64, "leader"))
    }
}

/// Both kinds of cluster in one situation with one order. Each has a result for every round.
#[derive(Debug, Serialize)]
pub(super) struct Comparison {
    situation: Situation,
    order: &'static str,
    /// Median p99 of acknowledgements, static divided by adaptive. Above 1, adaptive is better.
    p99_ratio: f64,
    r#static: Vec<Measured>,
    adaptive: Vec<Measured>,
}

impl Comparison {
    /// `rounds`: of the static and of the adaptive cluster, at least one each.
    pub(super) fn new(
        situation: Situation,
        order: &'static str,
        rounds: [Vec<Measured>; 2],
    ) -> Self {
        let [of_static, of_adaptive] = rounds.each_ref().map(|it| median(it, |it| it.ack_ms.p99));
        let [r#static, adaptive] = rounds;
        let p99_ratio = (of_static / of_adaptive * 100.0).round() / 100.0;
        Self { situation, order, p99_ratio, r#static, adaptive }
    }

    fn sides(&self) -> [(&'static str, &[Measured]); 2] {
        [("static", &self.r#static), ("adaptive", &self.adaptive)]
    }

    fn rows(&self) -> [Vec<String>; 2] {
        let mut rows = self.sides().map(|(side, rounds)| {
            let latency = |of: fn(&Measured) -> f64| time(median(rounds, of));
            let sum = |of: fn(&Measured) -> u64| rounds.iter().map(of).sum::<u64>().to_string();
            vec![
                self.situation.name(),
                self.order.to_owned(),
                side.to_owned(),
                latency(|it| it.ack_ms.p50),
                latency(|it| it.ack_ms.p99),
                latency(|it| it.delivery_ms.p99),
                latency(|it| it.settling_ack_ms.p99),
                sum(|it| it.lost),
                sum(|it| it.duplicated),
            ]
        });
        rows[1].push(format!("{:.2}", self.p99_ratio));
        rows
    }

    fn bars(&self) -> impl Iterator<Item = Bar> {
        // Orange and green.
        self.sides().into_iter().zip([4, 0]).map(|((side, rounds), colour)| {
            let p99 = rounds.iter().map(|it| it.ack_ms.p99);
            let range = (p99.clone().fold(f64::INFINITY, f64::min), p99.fold(0.0, f64::max));
            let value = median(rounds, |it| it.ack_ms.p99);
            Bar { name: format!("{}, {side}", self.order), colour, value, range, text: time(value) }
        })
    }
}

/// The result of `bench routing`.
#[derive(Debug, Serialize)]
pub(super) struct Results {
    pub(super) command: String,
    pub(super) cpu: String,
    pub(super) settle_s: f64,
    pub(super) duration_s: f64,
    pub(super) comparisons: Vec<Comparison>,
}

impl Results {
    fn all(&self) -> impl Iterator<Item = &Measured> {
        self.comparisons.iter().flat_map(|it| it.r#static.iter().chain(&it.adaptive))
    }

    /// That of `bench e2e`. Latencies do not change it.
    pub(super) fn exit_code(&self) -> u8 {
        worst(self.all().map(|measured| measured.exit_code))
    }

    fn totals(&self) -> String {
        let sum = |of: fn(&Measured) -> u64| self.all().map(of).sum::<u64>();
        format!(
            "{} messages: lost {}, duplicated {}, out of order {}, unacknowledged {}",
            sum(|it| it.published),
            sum(|it| it.lost),
            sum(|it| it.duplicated),
            sum(|it| it.out_of_order),
            sum(|it| it.unacknowledged)
        )
    }

    fn window(&self) -> String {
        format!("for {} s after {} s to settle", self.duration_s, self.settle_s)
    }

    pub(super) fn show(&self) {
        let head = [
            "SITUATION",
            "ORDER",
            "CLUSTER",
            "ACK P50",
            "ACK P99",
            "DELIVERY P99",
            "SETTLING P99",
            "LOST",
            "TWICE",
            "GAIN",
        ];
        table(&head, &self.comparisons.iter().flat_map(Comparison::rows).collect::<Vec<_>>());
        print_line(format!("latencies from the time a message was due, {}", self.window()));
        print_line("gain: ack p99 of static divided by that of adaptive");
        print_line(self.totals());
    }

    /// The p99 of acknowledgements as SVG.
    pub(super) fn plot(&self) -> String {
        let group = |of: &[Comparison]| Group {
            name: format!("{}: {}", of[0].situation.name(), of[0].situation.meaning()),
            bars: of.iter().flat_map(Comparison::bars).collect(),
        };
        let groups: Vec<Group> =
            self.comparisons.chunk_by(|a, b| a.situation == b.situation).map(group).collect();
        let title = format!(
            "p99 of publishing by order, {}; logarithmic, shorter is better\n\
             Five nodes on one machine, {}\n{}\n{}",
            self.window(),
            self.cpu,
            self.totals(),
            self.command
        );
        chart::draw(&title, &groups, Scale::Logarithmic)
    }
}

/// The gravest of some exit codes: 1 for a wrong result goes before 5 for an unknown one.
fn worst(codes: impl Iterator<Item = u8>) -> u8 {
    codes.filter(|code| *code != 0).min().unwrap_or(0)
}

fn median(rounds: &[Measured], of: fn(&Measured) -> f64) -> f64 {
    let mut values: Vec<f64> = rounds.iter().map(of).collect();
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}

fn time(millis: f64) -> String {
    match millis {
        f64::INFINITY => "never".to_owned(),
        1000.0.. => format!("{:.1} s", millis / 1000.0),
        10.0.. => format!("{millis:.0} ms"),
        _ => format!("{millis:.1} ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 200 messages, one each second. The first 100 take 900 ms, the others 1 to 100 ms.
    fn measured(unanswered: usize) -> Measured {
        let sample = |second: u64| {
            let due_ns = second * 1_000_000_000;
            let millis = if second < 100 { 900 } else { second - 99 };
            Sample {
                due_ns,
                acknowledged_ns: Some(due_ns + millis * 1_000_000),
                delivered_ns: None,
            }
        };
        let mut samples: Vec<Sample> = (0..200).map(sample).collect();
        samples[100..100 + unanswered].iter_mut().for_each(|it| it.acknowledged_ns = None);
        let start = Start { addresses: BTreeMap::new(), replicas: BTreeMap::new() };
        Measured::new(&samples, Duration::from_secs(100), &[], (start, Vec::new()), BTreeMap::new())
    }

    #[test]
    fn messages_that_were_due_in_the_time_to_settle_are_reported_apart() {
        assert_eq!(measured(0).ack_ms, Percentiles { p50: 50.0, p99: 99.0, max: 100.0 });
        assert_eq!(measured(0).settling_ack_ms.p50, 900.0);
    }

    #[test]
    fn an_unanswered_message_counts_as_the_slowest() {
        assert_eq!(measured(1).ack_ms, Percentiles { p50: 51.0, p99: 100.0, max: f64::INFINITY });
        assert_eq!(time(measured(2).ack_ms.p99), "never");
    }

    #[test]
    fn a_loss_is_not_hidden_by_other_results() {
        assert_eq!(worst([0, 5, 1, 0].into_iter()), 1);
        assert_eq!(worst([0, 0].into_iter()), 0);
    }
}
