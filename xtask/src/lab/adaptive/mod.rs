//! `cargo x lab --adaptive`: compares a static with an adaptive cluster, for every order in five
//! situations.
//!
//! Static is `routing.policy=static-hash` without the planner; adaptive is the default. Every
//! measurement has a new cluster.

mod results;
mod situation;
mod trial;

use std::{fs, process::ExitCode};

use self::{
    results::{Comparison, Measured, Results},
    situation::Situation,
    trial::Trial,
};
use super::{Arguments, Lab};

const ORDERS: [&str; 3] = ["total", "key", "none"];
/// Allowed seconds to settle and to measure. Every message is stored, and its times are kept.
const SECONDS: std::ops::RangeInclusive<u64> = 1..=600;

/// The options that only this comparison has.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Options {
    situations: Vec<Situation>,
    orders: Vec<&'static str>,
    /// Time under load and fault before the measurement.
    settle_s: u64,
    duration_s: u64,
}

impl Default for Options {
    fn default() -> Self {
        let (situations, orders) = (Situation::ALL.to_vec(), ORDERS.to_vec());
        Self { situations, orders, settle_s: 30, duration_s: 10 }
    }
}

impl Options {
    /// Sets an option, as it is named on the command line.
    pub(super) fn set(&mut self, option: &str, value: &str) -> Result<(), String> {
        let seconds = || {
            let seconds = value.parse().ok().filter(|seconds| SECONDS.contains(seconds));
            seconds.ok_or_else(|| format!("{option} needs a number of seconds from 1 to 600"))
        };
        match option {
            "--situations" => self.situations = some_of(&Situation::ALL, Situation::name, value)?,
            "--orders" => self.orders = some_of(&ORDERS, |order| order, value)?,
            "--settle" => self.settle_s = seconds()?,
            "--duration" => self.duration_s = seconds()?,
            other => return Err(format!("--adaptive has no option `{other}`")),
        }
        Ok(())
    }
}

/// Those of `all` that a list names, separated by commas.
fn some_of<T: Copy>(all: &[T], name: fn(T) -> &'static str, list: &str) -> Result<Vec<T>, String> {
    let names = Vec::from_iter(all.iter().copied().map(name)).join(", ");
    let find = |word| {
        let found = all.iter().copied().find(|one| name(*one) == word);
        found.ok_or_else(|| format!("`{word}` is none of {names}"))
    };
    list.split(',').map(find).collect()
}

impl Lab<'_> {
    /// Runs the comparison. Fails if a message was lost, duplicated, out of order or unanswered;
    /// latencies do not change that.
    pub(super) fn compare_adaptive(
        &self,
        arguments: &Arguments,
        options: &Options,
    ) -> Result<ExitCode, String> {
        let Options { situations, orders, settle_s, duration_s } = options;
        let (settle_s, duration_s) = (*settle_s, *duration_s);
        let (clusters, load_s) =
            (situations.len() * orders.len() * arguments.rounds * 2, settle_s + duration_s);
        eprintln!("{clusters} clusters, one after the other, each under load for {load_s} s");
        let mut comparisons = Vec::new();
        for situation in situations.iter().copied() {
            for order in orders.iter().copied() {
                let trial =
                    Trial { lab: self, situation, order, is_adaptive: false, settle_s, duration_s };
                let rounds = compare(trial, arguments.rounds, comparisons.len())?;
                comparisons.push(Comparison { situation, order, rounds });
            }
        }
        let results = Results { command: command(), cpu: cpu(), settle_s, duration_s, comparisons };
        println!("{}", if arguments.json { results.json().to_string() } else { results.table() });
        if let Some(file) = &arguments.plot {
            fs::write(file, results.plot()).map_err(|it| format!("{}: {it}", file.display()))?;
        }
        Ok(if results.is_correct() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Measures the static and the adaptive cluster. They alternate in going first, so that other
/// programs on the machine affect both about equally. `earlier`: comparisons before this one.
fn compare(trial: Trial<'_>, rounds: usize, earlier: usize) -> Result<[Vec<Measured>; 2], String> {
    let mut sides = [Vec::new(), Vec::new()];
    for pair in (earlier..).take(rounds) {
        for is_adaptive in [!pair.is_multiple_of(2), pair.is_multiple_of(2)] {
            let measured = Trial { is_adaptive, ..trial }.run()?;
            let side = if is_adaptive { "adaptive" } else { "static" };
            let (situation, order) = (trial.situation.name(), trial.order);
            eprintln!("{situation}, order {order}, {side}: {}", measured.summary());
            sides[usize::from(is_adaptive)].push(measured);
        }
    }
    if sides.iter().flatten().any(|measured| measured.start != sides[0][0].start) {
        return Err("the clusters began with different placements: nothing can be compared".into());
    }
    Ok(sides)
}

/// This command as it was given. `TMPDIR` belongs to it, because it chooses the disk.
fn command() -> String {
    let directory = std::env::var("TMPDIR").ok().map(|directory| format!("TMPDIR={directory}"));
    let given = std::env::args().skip(1).take_while(|word| word != super::INSIDE);
    Vec::from_iter(directory.into_iter().chain(["cargo x".to_owned()]).chain(given)).join(" ")
}

/// Number and model of the CPUs.
fn cpu() -> String {
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = text.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or(std::env::consts::ARCH, |(_, model)| model);
    let count = std::thread::available_parallelism();
    count.map_or_else(|_| model.to_owned(), |count| format!("{count} x {model}"))
}
