//! Compares SwarmMQ with other brokers under the same load on one machine: `run` measures, `report`
//! writes tables and plots from the results.
//!
//! Not here: results. All tables are computed from the file that `run` wrote.

mod failure;
mod limits;
mod load;
mod measure;
mod pacer;
mod peer;
mod plan;
mod process;
mod report;
mod results;
mod run;
mod scale;
mod targets;

use std::{fs, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use clap::{Args, Parser, Subcommand, ValueEnum as _};

use crate::{
    failure::{During, Failure, Outcome},
    plan::{HEADER_BYTES, Load},
    process::INTERRUPTED,
    results::Results,
    run::{Options, ROWS, Row},
    scale::Curve,
};

/// Message size at a fixed rate and in a failover.
const SIZE: u32 = 1024;

#[derive(Parser)]
#[command(name = "swarmmq-bench", version, about = "Compares SwarmMQ with other brokers")]
struct Cli {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Subcommand)]
enum BenchCommand {
    /// Measure all brokers, and print the tables
    Run(Box<RunArgs>),
    /// Measure how the cost of SwarmMQ scales with one quantity, and print the tables
    Scale(Box<ScaleArgs>),
    /// Print tables and the verdict from a file of results, or write tables and plots into a page
    Report {
        /// File that `run --json` wrote
        results: PathBuf,
        /// Replace the parts between the markers of this page, and write the plots beside it
        #[arg(long, value_name = "PAGE")]
        into: Option<PathBuf>,
        /// The same for the table of this README
        #[arg(long, value_name = "PAGE")]
        readme: Option<PathBuf>,
    },
}

#[derive(Args)]
struct ScaleArgs {
    /// Quantities to vary [default: all]
    #[arg(long, value_delimiter = ',', value_enum, value_name = "CURVE,...")]
    curves: Vec<Curve>,
    /// Smallest value of a quantity
    #[arg(long, default_value_t = 0, value_name = "N")]
    min: u64,
    /// Largest value of a quantity
    #[arg(long, default_value_t = u64::MAX, value_name = "N")]
    max: u64,
    /// Number of measurements of each point; the points alternate
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    repetitions: u32,
    /// Warm-up in seconds, not measured
    #[arg(long, default_value_t = 2.0, value_name = "S", value_parser = seconds)]
    warm_up: f64,
    /// Measured time in seconds
    #[arg(long, default_value_t = 5.0, value_name = "S", value_parser = seconds)]
    window: f64,
    /// Directory for the data of the nodes; it must be on a disk
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    /// The swarmmq program [default: built from this tree]
    #[arg(long, value_name = "PATH")]
    swarmmq: Option<PathBuf>,
    /// Write the results to this file after every point
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Use the results in this file instead of measuring
    #[arg(long, value_name = "FILE", conflicts_with = "json")]
    from: Option<PathBuf>,
    /// Replace tables and plot between the markers of this page
    #[arg(long, value_name = "PAGE")]
    into: Option<PathBuf>,
}

#[derive(Args)]
struct RunArgs {
    /// Brokers to measure: swarmmq, swarmmq-spread, swarmmq-key, nats, nats-tls-synced, rabbitmq,
    /// rabbitmq-tls [default: all except swarmmq-key]
    #[arg(long, value_delimiter = ',', value_name = "NAME,...")]
    peers: Vec<String>,
    /// Loads to measure: idle, rate, saturation, failover [default: all]
    #[arg(long, value_delimiter = ',', value_name = "KIND,...")]
    loads: Vec<String>,
    /// Number of measurements of each load; the brokers alternate
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    repetitions: u32,
    /// Warm-up in seconds, not measured
    #[arg(long, default_value_t = 3.0, value_name = "S", value_parser = seconds)]
    warm_up: f64,
    /// Measured time in seconds
    #[arg(long, default_value_t = 15.0, value_name = "S", value_parser = seconds)]
    window: f64,
    /// Message sizes at saturation, in bytes
    #[arg(long, value_delimiter = ',', default_values_t = [128, 1024, 16_384])]
    sizes: Vec<u32>,
    /// Fixed rates, in messages per second
    #[arg(long, value_delimiter = ',', default_values_t = [1000, 10_000])]
    rates: Vec<u32>,
    /// Number of leader kills per broker and repetition
    #[arg(long, default_value_t = 2)]
    kills: u32,
    /// Measured time around a leader kill, in seconds
    #[arg(long, default_value_t = 20.0, value_name = "S", value_parser = seconds)]
    kill_window: f64,
    /// Directory for the data of the brokers; it must be on a disk
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    /// The swarmmq program [default: built from this tree]
    #[arg(long, value_name = "PATH")]
    swarmmq: Option<PathBuf>,
    /// The NATS server [default: the one that peers.sh installed, or the one in PATH]
    #[arg(long, value_name = "PATH")]
    nats: Option<PathBuf>,
    /// Write the results to this file after every load, so that an interrupted run keeps some
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Run each load once for a second or two, to test the setup; the figures mean nothing
    #[arg(long)]
    quick: bool,
}

fn seconds(text: &str) -> Result<f64, String> {
    let seconds = text.parse::<f64>().ok().filter(|seconds| (0.1..=3600.0).contains(seconds));
    seconds.ok_or_else(|| format!("{text:?} is not a time from 0.1 to 3600 seconds"))
}

fn main() -> ExitCode {
    let command = Cli::parse().command;
    match listen_to_signals().and_then(|()| carry_out(command)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(failure) => {
            eprintln!("error: {failure}");
            ExitCode::from(if failure == Failure::Interrupted { 130 } else { 1 })
        }
    }
}

/// Lets a signal end the run in an orderly way, so that no broker keeps running.
fn listen_to_signals() -> Outcome<()> {
    for signal in
        [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM, signal_hook::consts::SIGHUP]
    {
        signal_hook::flag::register(signal, Arc::clone(&INTERRUPTED))
            .during("cannot install signal handlers")?;
    }
    Ok(())
}

fn carry_out(command: BenchCommand) -> Outcome<bool> {
    match command {
        BenchCommand::Run(args) => {
            let (results, whole) = run::all(&options(&args)?)?;
            println!("{}", report::page(&results));
            Ok(whole)
        }
        BenchCommand::Scale(args) => scale_curves(&args),
        BenchCommand::Report { results, into, readme } => {
            let text = fs::read_to_string(&results).during(results.display())?;
            let results: Results = serde_json::from_str(&text).during(results.display())?;
            readme.iter().try_for_each(|page| report::write_summary(page, &results))?;
            match into {
                Some(page) => report::write_into(&page, &results)?,
                None => println!("{}", report::page(&results)),
            }
            Ok(true)
        }
    }
}

fn scale_curves(args: &ScaleArgs) -> Outcome<bool> {
    let (curves, whole) = if let Some(file) = &args.from {
        let text = fs::read_to_string(file).during(file.display())?;
        (serde_json::from_str(&text).during(file.display())?, true)
    } else {
        let (warm_up, window) =
            (Duration::from_secs_f64(args.warm_up), Duration::from_secs_f64(args.window));
        let all = || Curve::value_variants().to_vec();
        let options = scale::Options {
            curves: if args.curves.is_empty() { all() } else { args.curves.clone() },
            min: args.min,
            max: args.max,
            repetitions: args.repetitions,
            warm_up,
            window,
            directory: args.dir.clone(),
            swarmmq: args.swarmmq.clone().map_or_else(run::build_swarmmq, Ok)?,
            json: args.json.clone(),
        };
        scale::measure(&options, run::machine(args.repetitions, warm_up, window))?
    };
    match &args.into {
        Some(page) => scale::write_into(page, &curves)?,
        None => println!("{}", scale::page(&curves)),
    }
    Ok(whole)
}

fn options(args: &RunArgs) -> Outcome<Options> {
    if let Some(size) =
        args.sizes.iter().find(|size| !(HEADER_BYTES as u32..=1 << 20).contains(size))
    {
        return Err(Failure::broken(format!(
            "--sizes {size}: a message has {HEADER_BYTES} to {} bytes",
            1 << 20
        )));
    }
    if args.rates.contains(&0) {
        return Err(Failure::broken("--rates 0: give at least one message per second"));
    }
    let duration = Duration::from_secs_f64;
    let options = Options {
        rows: rows(&args.peers)?,
        loads: loads(args)?,
        repetitions: args.repetitions,
        warm_up: duration(args.warm_up),
        window: duration(args.window),
        kills: args.kills,
        kill_window: duration(args.kill_window),
        directory: args.dir.clone(),
        swarmmq: args.swarmmq.clone(),
        nats: args.nats.clone(),
        limits_scale: 1.0,
        json: args.json.clone(),
    };
    if !args.quick {
        return Ok(options);
    }
    let second = Duration::from_secs(1);
    Ok(Options {
        repetitions: 1,
        warm_up: second,
        window: 2 * second,
        kills: options.kills.min(1),
        kill_window: 12 * second,
        limits_scale: 0.1,
        ..options
    })
}

fn rows(names: &[String]) -> Outcome<Vec<Row>> {
    if names.is_empty() {
        return Ok(ROWS.into_iter().filter(|row| row.by_default).collect());
    }
    let known = || ROWS.map(|row| row.name).join(", ");
    names
        .iter()
        .map(|name| ROWS.into_iter().find(|row| row.name == name))
        .zip(names)
        .map(|(row, name)| {
            row.ok_or_else(|| Failure::broken(format!("--peers {name}: brokers are {}", known())))
        })
        .collect()
}

fn loads(args: &RunArgs) -> Outcome<Vec<Load>> {
    const KINDS: [&str; 4] = ["idle", "rate", "saturation", "failover"];
    if let Some(kind) = args.loads.iter().find(|kind| !KINDS.contains(&kind.as_str())) {
        return Err(Failure::broken(format!("--loads {kind}: loads are {}", KINDS.join(", "))));
    }
    let wanted = |kind: &str| args.loads.is_empty() || args.loads.iter().any(|load| load == kind);
    let mut loads = Vec::new();
    if wanted("idle") {
        loads.push(Load::Idle);
    }
    if wanted("rate") {
        loads.extend(args.rates.iter().map(|per_s| Load::Rate { size: SIZE, per_s: *per_s }));
    }
    if wanted("saturation") {
        loads.extend(args.sizes.iter().map(|size| Load::Saturation { size: *size }));
    }
    if wanted("failover") && args.kills > 0 {
        loads.push(Load::Failover { size: SIZE, per_s: 1000 });
    }
    Ok(loads)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options_of(words: &[&str]) -> Outcome<Options> {
        let words = ["swarmmq-bench", "run"].iter().chain(words);
        match Cli::try_parse_from(words).expect("the words are arguments").command {
            BenchCommand::Run(args) => options(&args),
            BenchCommand::Scale(_) | BenchCommand::Report { .. } => {
                Err(Failure::broken("another command"))
            }
        }
    }

    #[test]
    fn without_arguments_everything_is_measured() {
        let options = options_of(&[]).unwrap();
        assert_eq!(
            (options.rows.len(), options.loads.len(), options.repetitions),
            (ROWS.len() - 1, 7, 3)
        );
    }

    #[test]
    fn a_selection_keeps_only_what_it_names() {
        let options =
            options_of(&["--peers", "nats,swarmmq", "--loads", "rate", "--rates", "7", "--quick"])
                .unwrap();
        assert_eq!(
            options.rows.iter().map(|row| row.name).collect::<Vec<_>>(),
            ["nats", "swarmmq"]
        );
        assert_eq!(options.loads, [Load::Rate { size: SIZE, per_s: 7 }]);
        assert_eq!(options.repetitions, 1);
    }

    #[test]
    fn what_does_not_exist_is_refused() {
        for words in
            [["--peers", "kafka"], ["--loads", "burst"], ["--sizes", "15"], ["--rates", "0"]]
        {
            assert!(options_of(&words).is_err(), "{words:?}");
        }
    }
}
