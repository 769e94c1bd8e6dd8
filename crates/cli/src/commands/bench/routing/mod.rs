//! `bench routing`: compares a static with an adaptive cluster, for every order in five situations.
//!
//! Static is `routing.policy=static-hash` without the planner; adaptive is the default. Every
//! measurement has a new cluster of real processes on this machine, and needs no privileges.

mod cpu_limit;
mod network;
mod results;
mod situation;
mod trial;

use std::{
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use clap::{Args, ValueEnum};
use swarmmq_protocol::order::Order;

use self::{
    results::{Comparison, Measured, Results},
    situation::Situation,
    trial::Trial,
};
use crate::support::{
    output::{Failure, Outcomes, note, print},
    parse,
    runtime::runtime,
    signals::Stops,
};

/// Allowed times to settle and to measure. Every message is stored, and its times are kept.
const TIMES: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(600);

/// Arguments of `bench routing`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RoutingArgs {
    /// Situations, separated by commas [default: all]
    #[arg(long, value_delimiter = ',', default_values_t = Situation::value_variants().to_vec(), value_enum, hide_default_value = true)]
    situations: Vec<Situation>,
    /// Orders, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "total,key,none", value_parser = parse::order)]
    orders: Vec<Order>,
    /// Time under load and fault before the measurement; its latencies are reported apart
    #[arg(long, default_value = "30s", value_parser = time)]
    settle: Duration,
    /// Duration of each measurement
    #[arg(long, default_value = "10s", value_parser = time)]
    duration: Duration,
    /// Measurements of each kind; latencies are their medians
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Also draw the results into this SVG file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
}

fn time(text: &str) -> Result<Duration, String> {
    let time = Some(parse::duration(text)?).filter(|time| TIMES.contains(time));
    time.ok_or_else(|| format!("{text:?} is not between 1s and 10min"))
}

/// Runs `bench routing`.
pub(crate) fn run(args: &RoutingArgs, as_json: bool) -> Outcomes<u8> {
    let interrupted = watch_signals()?;
    let clusters = args.situations.len() * args.orders.len() * usize::from(args.rounds) * 2;
    let load_s = (args.settle + args.duration).as_secs_f64();
    note(format!("{clusters} local clusters, one after the other, each under load for {load_s} s"));
    let mut comparisons = Vec::new();
    for situation in &args.situations {
        for order in &args.orders {
            let trial = Trial {
                situation: *situation,
                order: *order,
                is_adaptive: false,
                settle: args.settle,
                duration: args.duration,
                interrupted: &interrupted,
            };
            let rounds = compare(trial, args.rounds, comparisons.len())?;
            comparisons.push(Comparison::new(*situation, order.text(), rounds));
        }
    }
    let results = Results {
        command: command(),
        cpu: cpu(),
        settle_s: args.settle.as_secs_f64(),
        duration_s: args.duration.as_secs_f64(),
        comparisons,
    };
    if as_json {
        print(&results);
    } else {
        results.show();
    }
    if let Some(file) = &args.plot {
        fs::write(file, results.plot()).map_err(|error| {
            Failure::local(
                format!("{}: {error}", file.display()),
                "give a writable file with --plot; the benchmark itself has finished",
            )
        })?;
    }
    Ok(results.exit_code())
}

/// Measures the static and the adaptive cluster. They alternate in going first, so that other
/// programs on the machine affect both about equally. `earlier`: comparisons before this one.
fn compare(trial: Trial<'_>, rounds: u8, earlier: usize) -> Outcomes<[Vec<Measured>; 2]> {
    let mut sides = [Vec::new(), Vec::new()];
    for pair in (earlier..).take(rounds.into()) {
        for is_adaptive in [pair % 2 == 1, pair % 2 == 0] {
            let measured = Trial { is_adaptive, ..trial }.run()?;
            let side = if is_adaptive { "adaptive" } else { "static" };
            let (situation, order) = (trial.situation.name(), trial.order.text());
            note(format!("{situation}, order {order}, {side}: {}", measured.summary()));
            sides[usize::from(is_adaptive)].push(measured);
        }
    }
    if sides.iter().flatten().any(|measured| measured.start != sides[0][0].start) {
        let what = "the clusters began with different placements, so they cannot be compared";
        return Err(Failure::new(1, "bench", what, "please report this bug of the benchmark"));
    }
    Ok(sides)
}

/// Returns a flag that a signal sets. No signal ends the process, which has nodes to remove.
fn watch_signals() -> Outcomes<Arc<AtomicBool>> {
    let runtime = runtime()?;
    let mut stops = runtime.block_on(async { Stops::watch() })?;
    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&interrupted);
    std::thread::spawn(move || {
        runtime.block_on(stops.next());
        note("interrupted: waiting for pending messages");
        flag.store(true, Ordering::Relaxed);
    });
    Ok(interrupted)
}

/// This command as it was given. `TMPDIR` belongs to it, because it chooses the disk.
fn command() -> String {
    let directory = std::env::var("TMPDIR").ok().map(|directory| format!("TMPDIR={directory}"));
    let arguments = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    directory
        .into_iter()
        .chain(["swarmmq".to_owned()])
        .chain(arguments)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Number and model of the CPUs.
fn cpu() -> String {
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = text.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or(std::env::consts::ARCH, |(_, model)| model);
    let count = std::thread::available_parallelism();
    count.map_or_else(|_| model.to_owned(), |count| format!("{count} x {model}"))
}
