//! Runs every load on every broker several times. The brokers alternate, so that a slow hour of the
//! machine affects all of them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use crate::{
    failure::{During, Failure, Outcome},
    limits, load,
    peer::{Broker, Environment, nats::Nats, rabbitmq::RabbitMq, swarmmq::Swarm},
    plan::{Load, PRODUCERS, Plan},
    process::{adopt_orphans, check_interrupted, end_all, find_program, processors},
    results::{Figures, Machine, Results, Run},
};

/// Magic number of a file system in memory.
const TMPFS_MAGIC: u64 = 0x0102_1994;
/// Pause after a broker has ended, so that its remaining writes do not disturb the next one.
const SETTLE_PAUSE: Duration = Duration::from_secs(1);

/// A broker with its configuration: one row of the tables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    pub(crate) name: &'static str,
    kind: Kind,
    configuration: &'static str,
    /// Whether the leader is killed. False if there is none, or if another row already measures the
    /// same failover.
    fails_over: bool,
    /// Whether it is measured by default.
    pub(crate) by_default: bool,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Swarm,
    Nats,
    RabbitMq,
}

/// All rows in the order of the tables.
pub(crate) const ROWS: [Row; 7] = [
    Row {
        name: "swarmmq",
        kind: Kind::Swarm,
        configuration: "total",
        fails_over: true,
        by_default: true,
    },
    Row {
        name: "swarmmq-spread",
        kind: Kind::Swarm,
        configuration: "spread",
        fails_over: false,
        by_default: true,
    },
    Row {
        name: "swarmmq-key",
        kind: Kind::Swarm,
        configuration: "key",
        fails_over: false,
        by_default: false,
    },
    Row {
        name: "nats",
        kind: Kind::Nats,
        configuration: "default",
        fails_over: true,
        by_default: true,
    },
    Row {
        name: "nats-tls-synced",
        kind: Kind::Nats,
        configuration: "tls",
        fails_over: false,
        by_default: true,
    },
    Row {
        name: "rabbitmq",
        kind: Kind::RabbitMq,
        configuration: "quorum",
        fails_over: true,
        by_default: true,
    },
    Row {
        name: "rabbitmq-tls",
        kind: Kind::RabbitMq,
        configuration: "tls",
        fails_over: false,
        by_default: true,
    },
];

/// Parsed arguments of `run`.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) rows: Vec<Row>,
    pub(crate) loads: Vec<Load>,
    pub(crate) repetitions: u32,
    pub(crate) warm_up: Duration,
    pub(crate) window: Duration,
    /// Number of leader kills per row and repetition.
    pub(crate) kills: u32,
    pub(crate) kill_window: Duration,
    pub(crate) directory: PathBuf,
    pub(crate) swarmmq: Option<PathBuf>,
    pub(crate) nats: Option<PathBuf>,
    pub(crate) limits_scale: f64,
    pub(crate) json: Option<PathBuf>,
}

/// Prints progress to standard error.
pub(crate) fn note(what: impl AsRef<str>) {
    eprintln!("{}", what.as_ref());
}

/// Runs the measurements. Returns whether all of them succeeded.
pub(crate) fn all(options: &Options) -> Outcome<(Results, bool)> {
    refuse_memory(&options.directory)?;
    adopt_orphans()?;
    let directory = tempfile::Builder::new()
        .prefix("swarmmq-bench-")
        .tempdir_in(&options.directory)
        .during(format!("cannot create a directory in {}", options.directory.display()))?;
    let environment = Environment {
        directory: directory.path().to_owned(),
        swarmmq: match &options.swarmmq {
            Some(program) => program.canonicalize().during(program.display())?,
            None => build_swarmmq()?,
        },
        nats: options.nats.clone().or_else(find_nats),
    };
    let mut results = Results {
        machine: machine(options.repetitions, options.warm_up, options.window),
        ..Results::default()
    };
    let mut whole = true;
    for repetition in 1..=options.repetitions {
        results.limits.push(limits::measure(directory.path(), options.limits_scale)?);
        for row in &options.rows {
            if results.skipped.contains_key(row.name) {
                continue;
            }
            let environment =
                Environment { directory: directory.path().join(row.name), ..environment.clone() };
            fs::create_dir_all(&environment.directory)?;
            let outcome = match row.kind {
                Kind::Swarm => one::<Swarm>(row, options, &environment, repetition, &mut results),
                Kind::Nats => one::<Nats>(row, options, &environment, repetition, &mut results),
                Kind::RabbitMq => {
                    one::<RabbitMq>(row, options, &environment, repetition, &mut results)
                }
            };
            end_all();
            match outcome {
                Ok(()) => {}
                Err(Failure::Interrupted) => return Err(Failure::Interrupted),
                Err(failure) => {
                    whole = false;
                    note(format!("{} was not measured: {failure}", row.name));
                    if let Failure::Absent { .. } = failure {
                        results.skipped.insert(row.name.into(), failure.to_string());
                    }
                    keep_logs(row.name, &environment.directory);
                }
            }
            fs::remove_dir_all(&environment.directory).during(environment.directory.display())?;
            if let Some(file) = &options.json {
                let text =
                    serde_json::to_string_pretty(&results).during("cannot write the results")?;
                fs::write(file, text + "\n").during(file.display())?;
            }
            std::thread::sleep(SETTLE_PAUSE);
        }
    }
    Ok((results, whole))
}

fn one<B: Broker>(
    row: &Row,
    options: &Options,
    environment: &Environment,
    repetition: u32,
    results: &mut Results,
) -> Outcome<()> {
    note(format!("{} ({repetition} of {}): starting", row.name, options.repetitions));
    let mut broker = B::start(environment, row.configuration)?;
    results.peers.insert(row.name.into(), broker.describe().clone());
    for load in &options.loads {
        let (times, window) = match load {
            Load::Failover { .. } if row.fails_over => (options.kills, options.kill_window),
            Load::Failover { .. } => (0, options.kill_window),
            _ => (1, options.window),
        };
        for _ in 0..times {
            check_interrupted()?;
            let number = results.runs.len();
            // Work left over from the start must not count as idle load.
            let warm_up = if *load == Load::Idle { 2 * options.warm_up } else { options.warm_up };
            let plan = Plan {
                run: number as u16,
                load: *load,
                producers: PRODUCERS,
                warm_up,
                window,
                in_order: broker.describe().in_order,
            };
            let name = format!("bench-{number}");
            let figures = match load {
                Load::Idle => load::idle(&broker, &plan),
                _ => load::run(&mut broker, &plan, &name),
            }
            .map_err(|failure| in_load(failure, *load))?;
            print_figures(row.name, *load, &figures);
            results.runs.push(Run { peer: row.name.into(), repetition, load: *load, figures });
        }
    }
    Ok(())
}

fn in_load(failure: Failure, load: Load) -> Failure {
    match failure {
        Failure::Broken(what) => Failure::Broken(format!("{}: {what}", load.name())),
        other => other,
    }
}

fn print_figures(row: &str, load: Load, figures: &Figures) {
    let Some(traffic) = &figures.traffic else {
        note(format!(
            "{row}, {}: {:.1} % of a core, {:?} MiB",
            load.name(),
            figures.server_cores * 100.0,
            figures.resident_mib
        ));
        return;
    };
    note(format!(
        "{row}, {}: {:.0} msg/s, p50 {:.2} ms, p99 {:.2} ms, {:.1} us/msg, gaps {:.0} and {:.0} ms; lost {}, duplicated {}, \
         out of order {}, undelivered {}, retried {}; other programs used {:.2} cores",
        load.name(),
        traffic.per_s,
        traffic.delivery_ms.p50,
        traffic.delivery_ms.p99,
        traffic.server_us_per_message,
        traffic.publish_gap_ms,
        traffic.delivery_gap_ms,
        traffic.lost,
        traffic.duplicated,
        traffic.out_of_order.map_or_else(|| "not promised".into(), |count| count.to_string()),
        traffic.undelivered,
        traffic.retried,
        figures.other_cores
    ));
}

/// Prints the last log lines of the nodes.
pub(crate) fn keep_logs(row: &str, directory: &Path) {
    let logs = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    for log in logs.filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
        let text = fs::read_to_string(&log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let name = log.file_name().unwrap_or_default().to_string_lossy().into_owned();
        for line in &lines[lines.len().saturating_sub(8)..] {
            note(format!("    {row} {name}: {line}"));
        }
    }
}

/// Refuses a file system in memory, where a sync has no effect.
pub(crate) fn refuse_memory(directory: &Path) -> Outcome<()> {
    let kind = rustix::fs::statfs(directory).during(directory.display())?.f_type;
    if kind as u64 == TMPFS_MAGIC {
        return Err(Failure::broken(format!(
            "{} is in memory, where a sync has no effect; give a directory on a disk with --dir",
            directory.display()
        )));
    }
    Ok(())
}

pub(crate) fn build_swarmmq() -> Outcome<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    note("building swarmmq; --swarmmq PATH uses an existing program");
    let built = Command::new("cargo")
        .args(["build", "--release", "--locked", "--quiet", "--package", "swarmmq-cli"])
        .current_dir(&root)
        .status()
        .during("cannot start cargo")?;
    if !built.success() {
        return Err(Failure::broken("cannot build swarmmq"));
    }
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
    let program = target.join("release/swarmmq");
    program.canonicalize().during(program.display())
}

/// Finds the program that `peers.sh` installed, or one in PATH.
fn find_nats() -> Option<PathBuf> {
    let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/peers/nats-server");
    if installed.is_file() { Some(installed) } else { find_program("nats-server") }
}

pub(crate) fn machine(repetitions: u32, warm_up: Duration, window: Duration) -> Machine {
    let field = |file: &str, name: &str| {
        let text = fs::read_to_string(file).unwrap_or_default();
        let line = text.lines().find(|line| line.starts_with(name)).unwrap_or_default().to_owned();
        line.split_once(':').map_or_else(String::new, |(_, value)| value.trim().to_owned())
    };
    let kib: f64 =
        field("/proc/meminfo", "MemTotal").trim_end_matches(" kB").parse().unwrap_or(0.0);
    Machine {
        processors: processors(),
        model: field("/proc/cpuinfo", "model name"),
        memory_gib: (kib / 1_048_576.0 * 10.0).round() / 10.0,
        kernel: fs::read_to_string("/proc/sys/kernel/osrelease")
            .unwrap_or_default()
            .trim()
            .to_owned(),
        date: jiff::Timestamp::now().strftime("%Y-%m-%d").to_string(),
        repetitions,
        warm_up_s: warm_up.as_secs_f64(),
        window_s: window.as_secs_f64(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_has_a_name_of_its_own() {
        let mut names: Vec<&str> = ROWS.iter().map(|row| row.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), ROWS.len());
    }
}
