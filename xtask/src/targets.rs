//! `cargo x targets`: measures one node with real processes and the real disk, and compares the
//! results with the project's targets.
//!
//! Run it by hand on an idle machine: it takes minutes, and other load makes every figure worse.
//! Targets that need no processes are checked by the simulator and the tests in every run of `cargo
//! x check`.

mod backlog;
pub(crate) mod cluster;
mod connections;
mod crashes;
mod disk;
pub(crate) mod json;
mod latency;
mod process;
mod saturation;
mod verdict;

use std::{
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    time::Instant,
};

use self::verdict::Verdict;
use crate::{root, step};

pub(crate) const USAGE: &str = "\
usage: cargo x targets [--only NAME] [--quick] [--json] [--program FILE]

  --only NAME     run only this target: crashes, throughput, cpu, latency, memory, restart, connections
  --quick         fewer repetitions of the same size
  --json          print one JSON object per target and line, and the totals at the end
  --program FILE  measure this swarmmq instead of building one

Writes up to about 10 GiB to TMPDIR, or to the build directory, and deletes it.
";

/// One measurement, which yields results for one or more targets.
struct Measurement {
    targets: &'static [&'static str],
    run: fn(&Setting) -> Result<Vec<Verdict>, String>,
}

/// All measurements. Each has its own node, so that data left in the page cache does not help a
/// later one.
const MEASUREMENTS: &[Measurement] = &[
    Measurement { targets: &["crashes"], run: crashes::run },
    Measurement { targets: &["throughput", "cpu"], run: saturation::run },
    Measurement { targets: &["latency"], run: latency::run },
    Measurement { targets: &["memory"], run: backlog::memory },
    Measurement { targets: &["restart"], run: backlog::restart },
    Measurement { targets: &["connections"], run: connections::run },
];

/// Settings for all measurements.
struct Setting {
    /// The `swarmmq` executable.
    program: PathBuf,
    /// Directory on the disk for the clusters. It exists as long as a cluster is in it.
    directory: PathBuf,
    quick: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Arguments {
    only: Option<String>,
    quick: bool,
    json: bool,
    program: Option<PathBuf>,
}

impl Arguments {
    fn parse(words: &[&str]) -> Result<Self, String> {
        let mut arguments = Self::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
            match *word {
                "--quick" => arguments.quick = true,
                "--json" => arguments.json = true,
                "--program" => arguments.program = Some(value()?.into()),
                "--only" => {
                    let name = *value()?;
                    if !MEASUREMENTS.iter().any(|measurement| measurement.targets.contains(&name)) {
                        return Err(format!("unknown target `{name}`"));
                    }
                    arguments.only = Some(name.to_owned());
                }
                other => return Err(format!("unknown option `{other}`")),
            }
        }
        Ok(arguments)
    }

    fn wants(&self, target: &str) -> bool {
        self.only.as_deref().is_none_or(|only| only == target)
    }
}

/// Runs the command. Fails if a target is missed.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    let arguments = match Arguments::parse(words) {
        Ok(arguments) => arguments,
        Err(what) => return usage_error(&what),
    };
    let setting = match prepare(&arguments) {
        Ok(setting) => setting,
        Err(what) => {
            eprintln!("{what}");
            return ExitCode::FAILURE;
        }
    };
    let verdicts = measure(&arguments, &setting);
    let passed = verdicts.iter().filter(|passed| **passed).count();
    let failed = verdicts.len() - passed;
    if arguments.json {
        println!("{{\"passed\":{passed},\"failed\":{failed}}}");
    } else {
        println!("{passed} passed, {failed} failed");
    }
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn usage_error(what: &str) -> ExitCode {
    eprint!("{what}\n\n{USAGE}");
    ExitCode::from(crate::EXIT_USAGE)
}

/// Runs the selected measurements and prints each result at once. Returns whether each target was
/// met.
fn measure(arguments: &Arguments, setting: &Setting) -> Vec<bool> {
    let mut passed = Vec::new();
    for measurement in MEASUREMENTS {
        if !measurement.targets.iter().any(|target| arguments.wants(target)) {
            continue;
        }
        eprintln!("measuring {}", measurement.targets.join(" and "));
        let began = Instant::now();
        let verdicts = (measurement.run)(setting).unwrap_or_else(|error| {
            measurement.targets.iter().map(|target| Verdict::broken(target, &error)).collect()
        });
        eprintln!("  took {} s", began.elapsed().as_secs());
        for verdict in verdicts.iter().filter(|verdict| arguments.wants(verdict.name)) {
            passed.push(verdict.passed());
            println!("{}", if arguments.json { verdict.json() } else { verdict.show() });
        }
    }
    passed
}

/// Builds the executable and selects a directory.
fn prepare(arguments: &Arguments) -> Result<Setting, String> {
    let program = program(arguments.program.as_deref())?;
    let directory = disk()?.join(format!("targets-{}", std::process::id()));
    Ok(Setting { program, directory, quick: arguments.quick })
}

/// The absolute path of the executable: the given one, or a release build of this source tree.
pub(crate) fn program(given: Option<&Path>) -> Result<PathBuf, String> {
    let program = match given {
        Some(program) => program.to_owned(),
        None => {
            if step::cargo(&["build", "--release", "--quiet", "-p", "swarmmq-cli"])
                != ExitCode::SUCCESS
            {
                return Err("the build failed: nothing was measured".into());
            }
            target().join("release/swarmmq")
        }
    };
    // Absolute, because commands run in other directories.
    program.canonicalize().map_err(|error| format!("{}: {error}", program.display()))
}

/// A directory on a disk and not in memory: `TMPDIR`, or the build directory.
pub(crate) fn disk() -> Result<PathBuf, String> {
    let below = std::env::var_os("TMPDIR").map_or_else(target, PathBuf::from);
    std::fs::create_dir_all(&below).map_err(|error| format!("{}: {error}", below.display()))?;
    let below = below.canonicalize().map_err(|error| format!("{}: {error}", below.display()))?;
    refuse_memory(&below)?;
    Ok(below)
}

fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// Refuses a file system in memory: it would meet every target and prove nothing.
fn refuse_memory(directory: &Path) -> Result<(), String> {
    let output = Command::new("stat").args(["-f", "-c", "%T"]).arg(directory).output();
    let kind = output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    match kind {
        Ok(kind) if kind == "tmpfs" || kind == "ramfs" => Err(format!(
            "{} is in memory ({kind}); set TMPDIR to a directory on a disk",
            directory.display()
        )),
        // If the type is unknown, the measured disk speed shows it.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_parsed() {
        let arguments =
            Arguments::parse(&["--quick", "--only", "cpu", "--program", "a/b"]).unwrap();
        let program = Some(PathBuf::from("a/b"));
        assert_eq!(
            arguments,
            Arguments { only: Some("cpu".into()), quick: true, json: false, program }
        );
        assert!(arguments.wants("cpu") && !arguments.wants("throughput"));
        assert!(Arguments::parse(&["--json"]).unwrap().wants("throughput"));
        for bad in [&["--only"][..], &["--only", "speed"], &["--fast"], &["cpu"]] {
            assert!(Arguments::parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn every_target_is_documented_in_the_usage_and_on_the_benchmarks_page() {
        let page = std::fs::read_to_string(root().join("docs/design/performance.md"))
            .expect("the page is there");
        for target in MEASUREMENTS.iter().flat_map(|measurement| measurement.targets) {
            assert!(USAGE.contains(target), "{target} is not in the usage");
            assert!(page.contains(&format!("| `{target}` |")), "{target} has no row on the page");
        }
    }
}
