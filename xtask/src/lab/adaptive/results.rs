//! The figures of the comparison, as a table, as JSON and as a plot.

use std::{collections::BTreeMap, fs};

use serde_json::json;
use swarmmq_measure::chart::{self, Bar, Group, Scale};

use super::situation::Situation;
use crate::lab::{
    json::Value,
    samples::{self, Sample, Spread},
    verdict::Figures,
};

/// The shards of each address.
pub(super) type Addresses = BTreeMap<String, Vec<u64>>;

/// The cluster when the load begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Start {
    pub(super) addresses: Addresses,
    /// The nodes of each shard, its leader first.
    pub(super) replicas: BTreeMap<u64, Vec<u64>>,
}

/// What one cluster did.
#[derive(Clone, Debug)]
pub(super) struct Measured {
    ack_ms: Spread,
    delivery_ms: Spread,
    /// Of the messages that were due in the time to settle.
    settling_ack_ms: Spread,
    /// Its counts include the time to settle.
    figures: Figures,
    pub(super) start: Start,
    /// The shards with load whose leader at the end is not that of the start.
    pub(super) moved: Vec<Value>,
    /// By node: the part of the periods in which it waited for its CPU limit.
    pub(super) throttled_percent: BTreeMap<u16, u64>,
    /// Of the machine, in the last minute. It includes the benchmark.
    load_average: Option<f64>,
}

impl Measured {
    /// `loads`: report and samples of each load.
    pub(super) fn new(
        loads: &[(Value, Vec<Sample>)],
        settle_s: u64,
        start: Start,
    ) -> Result<Self, String> {
        let (mut figures, mut settling, mut measured) = (Figures::default(), vec![], vec![]);
        for (report, samples) in loads {
            figures.take(report)?;
            let began_us = samples.iter().map(|sample| sample.due_us).min().unwrap_or_default();
            for sample in samples {
                let is_early = sample.due_us - began_us < settle_s * 1_000_000;
                if is_early { &mut settling } else { &mut measured }.push(*sample);
            }
        }
        let load = fs::read_to_string("/proc/loadavg").ok();
        Ok(Self {
            ack_ms: Spread::of(measured.iter().map(|sample| sample.acknowledged_ms))?,
            delivery_ms: Spread::of(measured.iter().map(|sample| sample.delivered_ms))?,
            settling_ack_ms: Spread::of(settling.iter().map(|sample| sample.acknowledged_ms))?,
            figures,
            start,
            moved: Vec::new(),
            throttled_percent: BTreeMap::new(),
            load_average: load.and_then(|text| text.split(' ').next()?.parse().ok()),
        })
    }

    /// One line of progress.
    pub(super) fn summary(&self) -> String {
        let (p50, p99) = (time(self.ack_ms.p50), time(self.ack_ms.p99));
        format!("p50 {p50}, p99 {p99}, leaders moved: {}", self.moved.len())
    }

    /// A message that never arrived took infinitely long, which is `null`.
    fn json(&self) -> Value {
        let spread = |it: Spread| json!({ "p50": it.p50, "p99": it.p99, "max": it.max });
        json!({
            "ack_ms": spread(self.ack_ms),
            "delivery_ms": spread(self.delivery_ms),
            "settling_ack_ms": spread(self.settling_ack_ms),
            "published": self.figures.published,
            "lost": self.figures.lost,
            "duplicated": self.figures.twice,
            "out_of_order": self.figures.disordered,
            "unanswered": self.figures.unanswered,
            "start": { "addresses": self.start.addresses, "replicas": self.start.replicas },
            "moved": self.moved,
            "throttled_percent": self.throttled_percent,
            "load_average": self.load_average,
        })
    }
}

/// Both kinds of cluster in one situation with one order.
#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) situation: Situation,
    pub(super) order: &'static str,
    /// Of the static and of the adaptive cluster, at least one each.
    pub(super) rounds: [Vec<Measured>; 2],
}

impl Comparison {
    /// Median p99 of acknowledgements, static divided by adaptive. Above 1, adaptive is better.
    fn gain(&self) -> f64 {
        let [fixed, adaptive] = self.rounds.each_ref().map(|it| median(it, |it| it.ack_ms.p99));
        (fixed / adaptive * 100.0).round() / 100.0
    }

    fn sides(&self) -> [(&'static str, &[Measured]); 2] {
        [("static", &self.rounds[0]), ("adaptive", &self.rounds[1])]
    }

    /// Two lines under [`HEAD`].
    fn rows(&self) -> String {
        let [fixed, adaptive] = self.sides().map(|(side, rounds)| {
            let latency = |of: fn(&Measured) -> f64| time(median(rounds, of));
            let sum =
                |of: fn(&Figures) -> f64| rounds.iter().map(|it| of(&it.figures)).sum::<f64>();
            format!(
                "{:<13} {:<5} {side:<8} {:>7} {:>7} {:>12} {:>12} {:>4} {:>5}",
                self.situation.name(),
                self.order,
                latency(|it| it.ack_ms.p50),
                latency(|it| it.ack_ms.p99),
                latency(|it| it.delivery_ms.p99),
                latency(|it| it.settling_ack_ms.p99),
                sum(|it| it.lost),
                sum(|it| it.twice),
            )
        });
        format!("{fixed}\n{adaptive} {:.2}\n", self.gain())
    }

    fn json(&self) -> Value {
        let [fixed, adaptive] =
            self.rounds.each_ref().map(|rounds| Vec::from_iter(rounds.iter().map(Measured::json)));
        json!({
            "situation": self.situation.name(),
            "order": self.order,
            "p99_ratio": self.gain(),
            "static": fixed,
            "adaptive": adaptive,
        })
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

const HEAD: &str =
    "SITUATION     ORDER CLUSTER  ACK-P50 ACK-P99 DELIVERY-P99 SETTLING-P99 LOST TWICE GAIN";

/// The result of all comparisons.
#[derive(Debug)]
pub(super) struct Results {
    pub(super) command: String,
    pub(super) cpu: String,
    pub(super) settle_s: u64,
    pub(super) duration_s: u64,
    pub(super) comparisons: Vec<Comparison>,
}

impl Results {
    fn sum(&self, of: fn(&Figures) -> f64) -> f64 {
        let all = self.comparisons.iter().flat_map(|it| it.rounds.iter().flatten());
        all.map(|measured| of(&measured.figures)).sum()
    }

    /// Whether every message was acknowledged, and delivered once and in order.
    pub(super) fn is_correct(&self) -> bool {
        self.sum(|it| it.lost + it.twice + it.disordered + it.unanswered) == 0.0
    }

    fn totals(&self) -> String {
        format!(
            "{} messages: lost {}, duplicated {}, out of order {}, unanswered {}",
            self.sum(|it| it.published),
            self.sum(|it| it.lost),
            self.sum(|it| it.twice),
            self.sum(|it| it.disordered),
            self.sum(|it| it.unanswered)
        )
    }

    fn window(&self) -> String {
        format!("for {} s after {} s to settle", self.duration_s, self.settle_s)
    }

    pub(super) fn table(&self) -> String {
        let rows: String = self.comparisons.iter().map(Comparison::rows).collect();
        format!(
            "{HEAD}\n{rows}latencies from the time a message was due, {}\n\
             gain: ack p99 of static divided by that of adaptive\n{}",
            self.window(),
            self.totals()
        )
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "command": self.command,
            "cpu": self.cpu,
            "settle_s": self.settle_s,
            "duration_s": self.duration_s,
            "comparisons": Vec::from_iter(self.comparisons.iter().map(Comparison::json)),
        })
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

fn median(rounds: &[Measured], of: fn(&Measured) -> f64) -> f64 {
    samples::median(rounds.iter().map(of).collect())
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
        let sample = |second: u64| Sample {
            due_us: (5000 + second) * 1_000_000,
            acknowledged_ms: if second < 100 { 900.0 } else { second as f64 - 99.0 },
            delivered_ms: 1.0,
        };
        let mut samples: Vec<Sample> = (0..200).map(sample).collect();
        samples[100..][..unanswered].iter_mut().for_each(|it| it.acknowledged_ms = f64::INFINITY);
        let report = json!({
            "published": 200, "lost": 0, "duplicated": 0, "out_of_order": 0, "failed": 0,
            "unknown": unanswered, "ack_latency_us": { "p99": 0 },
            "longest_publish_gap_ms": 0, "longest_delivery_gap_ms": 0,
        });
        Measured::new(&[(report, samples)], 100, Start::default()).unwrap()
    }

    fn results(adaptive: Measured) -> Results {
        let rounds = [vec![measured(0)], vec![adaptive]];
        let comparisons = vec![Comparison { situation: Situation::Regions, order: "key", rounds }];
        Results {
            command: "c".into(),
            cpu: "p".into(),
            settle_s: 100,
            duration_s: 100,
            comparisons,
        }
    }

    #[test]
    fn messages_that_were_due_in_the_time_to_settle_are_reported_apart() {
        assert_eq!(measured(0).ack_ms, Spread { p50: 50.0, p99: 99.0, p99_9: 100.0, max: 100.0 });
        assert_eq!(measured(0).settling_ack_ms.p50, 900.0);
    }

    #[test]
    fn an_unanswered_message_counts_as_the_slowest_and_fails_the_comparison() {
        assert_eq!((measured(1).ack_ms.p99, measured(1).ack_ms.max), (100.0, f64::INFINITY));
        assert_eq!(time(measured(2).ack_ms.p99), "never");
        assert!(results(measured(0)).is_correct() && !results(measured(1)).is_correct());
    }

    #[test]
    fn table_json_and_plot_show_the_gain_of_the_adaptive_cluster() {
        let mut faster = measured(0);
        faster.ack_ms.p99 = 33.0;
        let results = results(faster);
        let table = results.table();
        assert_eq!(table.lines().nth(2).unwrap().find("3.00"), HEAD.find("GAIN"), "{table}");
        assert_eq!(results.json()["comparisons"][0]["p99_ratio"], 3.0);
        assert!(results.plot().contains("key, adaptive") && results.plot().contains("33 ms"));
    }
}
