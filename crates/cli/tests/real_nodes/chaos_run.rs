//! Common parts of all chaos tests: continuous load, a count of faults, and one line of figures at
//! the end, which `cargo x chaos` sums up.

use std::{
    fmt::Arguments,
    io::Write,
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::{load::Load, nodes::Nodes};

/// Set by `cargo x chaos`; its value selects the length of the tests.
const VARIABLE: &str = "SWARMMQ_CHAOS";

/// Whether the long versions run, which are started by hand.
pub fn is_long() -> bool {
    std::env::var_os(VARIABLE).is_some_and(|word| word == "long")
}

/// Messages per second of a load. Lower in debug builds, which are slow and share the machine with
/// other tests.
pub fn rate() -> &'static str {
    if cfg!(debug_assertions) { "200" } else { "1000" }
}

/// Prints a line directly to standard error, because the test harness hides the output of passing
/// tests.
pub fn print_line(line: Arguments<'_>) {
    let mut errors = std::io::stderr();
    writeln!(errors, "{line}").unwrap();
}

/// A running chaos test.
pub struct ChaosRun {
    name: String,
    began: Instant,
    faults: u64,
    messages: u64,
    /// One load with total order, which checks the order of all messages, and one with order `key`,
    /// which uses every shard.
    loads: Vec<Load>,
}

impl ChaosRun {
    /// Starts the test and its load through the nodes `servers`.
    pub fn begin(name: &str, nodes: &Nodes, servers: &[usize]) -> Self {
        let options = format!("--producers 2 --consumers 2 --rate {} --order", rate());
        let loads = ["total", "key --shards 16"]
            .map(|order| nodes.load(servers, &format!("{options} {order}")));
        Self { loads: loads.into(), ..Self::without_load(name) }
    }

    /// Starts a test that has its own load.
    pub fn without_load(name: &str) -> Self {
        let loads = Vec::new();
        Self { name: name.to_owned(), began: Instant::now(), faults: 0, messages: 0, loads }
    }

    /// Counts a fault.
    pub fn fault(&mut self) {
        self.faults += 1;
    }

    /// Adds the delivered messages of a separate load.
    pub fn count(&mut self, report: &Value) {
        self.messages += report["delivered"].as_u64().unwrap();
    }

    /// Waits until more messages have been delivered in every load.
    pub fn wait_progress(&mut self) {
        for load in &mut self.loads {
            load.wait_progress();
        }
    }

    /// Waits until the cluster is healthy and messages flow. Then checks that all acknowledged
    /// messages were delivered once and in order. Returns the longest gaps of publishing and
    /// delivering.
    pub fn end(mut self, nodes: &mut Nodes) -> (Duration, Duration) {
        nodes.wait_healthy();
        let memory = nodes.members.iter().map(|node| node.memory()).max().unwrap_or_default();
        let mut gaps = [Duration::ZERO; 2];
        for load in std::mem::take(&mut self.loads) {
            let report = load.finish();
            self.count(&report);
            for (gap, field) in
                gaps.iter_mut().zip(["longest_publish_gap_ms", "longest_delivery_gap_ms"])
            {
                *gap =
                    (*gap).max(Duration::from_secs_f64(report[field].as_f64().unwrap() / 1000.0));
            }
        }
        nodes.wait_healthy();
        self.summary(format_args!(
            "longest gaps: publish {} ms, delivery {} ms; largest node {memory} MiB",
            gaps[0].as_millis(),
            gaps[1].as_millis()
        ));
        (gaps[0], gaps[1])
    }

    /// Prints the line that `cargo x chaos` sums up.
    pub fn summary(&self, figures: Arguments<'_>) {
        print_line(format_args!(
            "chaos: {}: {} messages, {} faults, {} s; {figures}",
            self.name,
            self.messages,
            self.faults,
            self.began.elapsed().as_secs()
        ));
    }
}

/// Formats the median, the 99th percentile and the maximum.
pub fn quantiles(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    let at = |per_cent: usize| times[(times.len() * per_cent).div_ceil(100).max(1) - 1].as_millis();
    format!("p50 {} ms, p99 {} ms, longest {} ms of {}", at(50), at(99), at(100), times.len())
}
