//! `cargo x lab`: network faults between five real node processes, each in its own network
//! namespace.
//!
//! It runs as two processes. The outer one creates the network and makes sure that everything is
//! removed, however the run ends. The inner one runs at the bridge, from where it reaches all nodes
//! whatever links are cut.

mod adaptive;
mod compare;
mod cpu_limit;
mod delay;
mod fault;
mod json;
mod load;
pub(crate) mod net;
mod nodes;
mod samples;
mod verdict;

use std::{
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use self::{
    compare::CASES,
    fault::{A, B, FAULTS, Fault},
    load::Load,
    net::{Cleaner, Network, call},
    nodes::{Counters, Nodes},
    verdict::{Figures, HEAD},
};
use crate::step;

pub(crate) const USAGE: &str = "\
usage: cargo x lab [--fault NAME] [--seconds S] [--rate N] [--json] [--program FILE]
       cargo x lab --compare [POLICY,POLICY] [--rounds N] [--plot FILE] [--fault CASE] [...]
       cargo x lab --adaptive [--situations LIST] [--orders LIST] [--settle S] [--duration S]
                   [--rounds N] [--plot FILE] [--json] [--program FILE]

  --fault NAME    run only this fault: control, cut, cut-one-way, loss10, loss30, delay, narrow, slow-cpu,
                  isolated, freeze, slow-fsync
  --seconds S     length of each load, at least 8 [default: 20]; the fault lasts for the second and third quarter
  --rate N        messages per second of both loads together, an even number [default: 1000]
  --json          print one JSON object per fault and line, and the totals at the end
  --program FILE  use this swarmmq instead of building one
  --compare       run each case with each policy (static-hash,least-cost); --fault selects one of control,
                  slow-link, lossy-link, cut, slow-node, frozen, slow-disk
  --adaptive      compare a cluster with static routing and placement against the defaults
  --situations    some of healthy,slow-node,hot-spot,narrow-uplink,regions [default: all]
  --orders        some of total,key,none [default: all]
  --settle S      seconds under load and fault before each measurement [default: 30]
  --duration S    seconds of each measurement [default: 10]
  --rounds N      number of runs of each case, of which the medians are printed [default: 1]
  --plot FILE     write a chart of the 99th percentiles (SVG)

Needs root, ip (iproute2), nft (nftables) and nsenter (util-linux). `delay` and `narrow` need VXLAN,
`slow-cpu` control groups of version 1, and `slow-fsync` strace. A fault without its requirements prints
SKIPPED; --adaptive fails. The lab removes everything that it creates.
";

/// Argument that marks the inner process; the name of the network follows.
const INSIDE: &str = "--inside";
const RATE: u32 = 1000;
/// Shortest load. It leaves some time before and after the longest fault.
const SECONDS_MIN: u64 = 8;
const SECONDS: u64 = 20;
/// Time after the load in which all replicas of every shard must be in sync again.
const SETTLING: Duration = Duration::from_secs(60);
/// How long before the end of a fault its effect is measured.
const MEASURE_BEFORE_END: Duration = Duration::from_millis(500);

#[derive(Debug, PartialEq, Eq)]
struct Arguments {
    fault: Option<String>,
    seconds: u64,
    /// Messages per second of both loads together.
    rate: u32,
    json: bool,
    program: Option<PathBuf>,
    /// Policies to compare. If empty, the faults are checked against their targets.
    compare: Vec<String>,
    adaptive: Option<adaptive::Options>,
    rounds: usize,
    plot: Option<PathBuf>,
    /// Name of the existing network, in the inner process.
    inside: Option<String>,
    /// Directory that this process may write to.
    directory: Option<PathBuf>,
}

impl Arguments {
    fn parse(words: &[&str]) -> Result<Self, String> {
        let mut arguments = Self {
            fault: None,
            seconds: SECONDS,
            rate: RATE,
            json: false,
            program: None,
            compare: Vec::new(),
            adaptive: words.contains(&"--adaptive").then(adaptive::Options::default),
            rounds: 1,
            plot: None,
            inside: None,
            directory: None,
        };
        let mut words = words.iter().peekable();
        while let Some(word) = words.next() {
            match *word {
                "--adaptive" => {}
                "--json" => arguments.json = true,
                "--compare" if arguments.adaptive.is_none() => {
                    let given = words.next_if(|word| !word.starts_with('-'));
                    arguments.compare = compare::policies(given.unwrap_or(&compare::POLICIES))?;
                }
                option => {
                    let value = words.next();
                    arguments.set(
                        option,
                        value.ok_or_else(|| format!("`{option}` is unknown, or needs a value"))?,
                    )?;
                }
            }
        }
        if let Some(name) = &arguments.fault
            && arguments.wanted().next().is_none()
        {
            return Err(format!("unknown fault `{name}`"));
        }
        let compares = !arguments.compare.is_empty() || arguments.adaptive.is_some();
        if !compares && (arguments.plot.is_some() || arguments.rounds > 1) {
            return Err("--plot and --rounds need --compare or --adaptive".to_owned());
        }
        Ok(arguments)
    }

    fn set(&mut self, option: &str, value: &str) -> Result<(), String> {
        match (option, &mut self.adaptive) {
            ("--program", _) => self.program = Some(value.into()),
            (INSIDE, _) => self.inside = Some(value.to_owned()),
            ("--directory", _) => self.directory = Some(value.into()),
            ("--plot", _) => self.plot = Some(value.into()),
            ("--rounds", _) => {
                let rounds = value.parse().ok().filter(|rounds| *rounds >= 1);
                self.rounds = rounds.ok_or("--rounds needs a number, at least 1")?;
            }
            (_, Some(adaptive)) => adaptive.set(option, value)?,
            ("--seconds", None) => {
                let seconds = value.parse().ok().filter(|seconds| *seconds >= SECONDS_MIN);
                self.seconds = seconds
                    .ok_or_else(|| format!("--seconds needs a number, at least {SECONDS_MIN}"))?;
            }
            ("--rate", None) => {
                let rate =
                    value.parse().ok().filter(|rate: &u32| *rate > 0 && rate.is_multiple_of(2));
                self.rate = rate.ok_or("--rate needs an even number")?;
            }
            ("--fault", None) => self.fault = Some(value.to_owned()),
            (other, None) => return Err(format!("unknown option `{other}`")),
        }
        Ok(())
    }

    fn wanted(&self) -> impl Iterator<Item = &'static Fault> {
        let all = if self.compare.is_empty() { FAULTS } else { CASES };
        all.iter().filter(|fault| self.fault.as_deref().is_none_or(|name| name == fault.name))
    }
}

/// Runs the command. Fails if a fault misses a target. If this machine lacks something that all
/// faults need, they are all skipped, as in `cargo x chaos`.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    let arguments = match Arguments::parse(words) {
        Ok(arguments) => arguments,
        Err(what) => {
            eprint!("{what}\n\n{USAGE}");
            return ExitCode::from(crate::EXIT_USAGE);
        }
    };
    let result = match (&arguments.inside, &arguments.directory, &arguments.program) {
        (Some(name), Some(directory), Some(program)) => {
            let lab =
                Lab { network: Network::named(name), directory, program, rate: arguments.rate };
            match &arguments.adaptive {
                Some(options) => lab.compare_adaptive(&arguments, options),
                None if arguments.compare.is_empty() => Ok(lab.run(&arguments)),
                None => lab.compare(&arguments),
            }
        }
        _ => outside(&arguments, words),
    };
    result.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

/// Creates the network, runs the inner process in it, and removes it.
fn outside(arguments: &Arguments, words: &[&str]) -> Result<ExitCode, String> {
    if let Some(missing) = missing() {
        return skip_all(arguments, &missing);
    }
    let program = step::program(arguments.program.as_deref())?;
    let disk = disk()?;
    // That comparison has no target which a fast disk would meet by itself.
    if arguments.adaptive.is_none() {
        refuse_memory(&disk)?;
    }
    let directory_of = |process| disk.join(Network::of(process).name());
    net::remove_leftovers(directory_of)?;
    let network = Network::of(std::process::id());
    let directory = directory_of(std::process::id());
    std::fs::create_dir_all(&directory)
        .map_err(|error| format!("{}: {error}", directory.display()))?;
    let _cleaner = Cleaner::start(&network, &directory)?;
    if let Err(error) = network.make() {
        return skip_all(arguments, &format!("network namespaces joined by a bridge: {error}"));
    }
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut inner = network.beside(&own);
    inner.arg("lab").args(words).args([INSIDE, network.name(), "--directory"]).arg(&directory);
    // If `--program` is given twice, the last one counts.
    let status =
        inner.arg("--program").arg(&program).status().map_err(|error| error.to_string())?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Where nodes keep their data: `TMPDIR`, or the build directory.
fn disk() -> Result<PathBuf, String> {
    let below = std::env::var_os("TMPDIR").map_or_else(step::target, PathBuf::from);
    std::fs::create_dir_all(&below).map_err(|error| format!("{}: {error}", below.display()))?;
    below.canonicalize().map_err(|error| format!("{}: {error}", below.display()))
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
        _ => Ok(()),
    }
}

/// What this machine lacks for running any fault.
fn missing() -> Option<String> {
    let user = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    // The line starts with the real and the effective user id. The effective one counts.
    let effective =
        user.lines().find_map(|line| line.strip_prefix("Uid:")?.split_whitespace().nth(1));
    if effective != Some("0") {
        return Some("root, to create namespaces and drop packets".to_owned());
    }
    [
        ("ip", "-V", "iproute2"),
        ("nft", "--version", "nftables"),
        ("nsenter", "--version", "util-linux"),
    ]
    .into_iter()
    .find_map(|(tool, version, package)| {
        call(Command::new(tool).arg(version))
            .err()
            .map(|error| format!("{tool} ({package}): {error}"))
    })
}

fn skip_all(arguments: &Arguments, missing: &str) -> Result<ExitCode, String> {
    if arguments.adaptive.is_some() {
        return Err(format!("nothing was measured: it needs {missing}"));
    }
    for fault in arguments.wanted() {
        skip(fault, missing);
    }
    total(arguments, 0, 0, arguments.wanted().count());
    Ok(ExitCode::SUCCESS)
}

fn skip(fault: &Fault, missing: &str) {
    step::skip(&format!("{}: it needs {missing}", fault.name));
}

fn total(arguments: &Arguments, passed: usize, failed: usize, skipped: usize) {
    if arguments.json {
        println!("{{\"passed\":{passed},\"failed\":{failed},\"skipped\":{skipped}}}");
    } else {
        println!("{skipped} skipped");
        println!("{passed} passed, {failed} failed");
    }
}

/// Time before the fault, in a load of this length.
fn warm_up(load: Duration) -> Duration {
    load / 4
}

/// Resources of the inner process.
struct Lab<'a> {
    network: Network,
    directory: &'a Path,
    program: &'a Path,
    /// Messages per second of both loads together.
    rate: u32,
}

impl Lab<'_> {
    fn run(&self, arguments: &Arguments) -> ExitCode {
        let (mut passed, mut failed, mut skipped) = (0, 0, 0);
        if !arguments.json {
            println!("{HEAD}");
        }
        for fault in arguments.wanted() {
            if let Some(missing) = fault.kind.lacks(&self.network) {
                skip(fault, &missing);
                skipped += 1;
                continue;
            }
            eprintln!("{}: {}", fault.name, fault.what);
            let (figures, missed) = match self.run_fault(fault, arguments.seconds) {
                Ok(result) => result,
                Err(error) => (Figures::default(), vec![error]),
            };
            *(if missed.is_empty() { &mut passed } else { &mut failed }) += 1;
            if arguments.json {
                println!("{}", figures.json(fault.name, &missed));
            } else {
                let verdict = if missed.is_empty() { "passed" } else { "FAILED" };
                println!("{}", figures.row(fault.name, verdict));
                missed.iter().for_each(|missed| println!("  {missed}"));
            }
        }
        total(arguments, passed, failed, skipped);
        if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    /// Runs one fault on a new cluster. Returns the figures and the missed targets.
    fn run_fault(&self, fault: &Fault, seconds: u64) -> Result<(Figures, Vec<String>), String> {
        self.network.clear_all()?;
        let nodes = Nodes::up(&self.network, self.program, self.directory.join(fault.name), &[])?;
        let result = self.under_load(fault, &nodes, seconds).map(|figures| {
            let missed = figures.missed(fault, (u64::from(self.rate) * seconds) as f64);
            (figures, missed)
        });
        if result.as_ref().map_or(true, |(_, missed)| !missed.is_empty()) {
            eprint!("{}", nodes.last_log_lines());
        }
        result
    }

    fn under_load(
        &self,
        fault: &Fault,
        nodes: &Nodes<'_>,
        seconds: u64,
    ) -> Result<Figures, String> {
        let victim = nodes.busiest()?;
        let before = nodes.counters()?;
        let mut loads = Vec::new();
        for node in [A, B] {
            loads.push(nodes.load(node, self.rate / 2, seconds, "key", &[])?);
        }
        let began = begun(&mut loads)?;
        let length = Duration::from_secs(seconds);
        let begin = warm_up(length);
        let end = begin + fault.kind.lasts(length);
        wait_until(began + begin);
        let active = fault.kind.begin(&self.network, nodes, victim)?;
        wait_until(began + end.saturating_sub(MEASURE_BEFORE_END));
        let mut figures = Figures { hops: nodes.hops(A, B)?, ..Figures::default() };
        wait_until(began + end);
        active.end(&self.network, nodes, victim)?;
        figures.direct_s = nodes.wait_direct([A, B], SETTLING)?;
        finish(&mut figures, loads, nodes, before)?;
        Ok(figures)
    }
}

/// Waits until all loads have acknowledged messages, and returns the time.
fn begun(loads: &mut [Load]) -> Result<Instant, String> {
    for load in loads {
        load.wait_for(|line| line.contains("acknowledged (+"))?;
    }
    Ok(Instant::now())
}

/// Waits for the end of all loads and until the cluster is healthy. Adds the results to `figures`.
fn finish(
    figures: &mut Figures,
    loads: Vec<Load>,
    nodes: &Nodes<'_>,
    before: Counters,
) -> Result<(), String> {
    for load in loads {
        let (code, report) = load.finish()?;
        figures
            .take(&report)
            .map_err(|error| format!("bench ended with {code:?}: {error}: {report:?}"))?;
    }
    figures.settled_s = nodes.settle(SETTLING)?;
    figures.between(before, nodes.counters()?);
    Ok(())
}

fn wait_until(time: Instant) {
    std::thread::sleep(time.saturating_duration_since(Instant::now()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::root;

    #[test]
    fn arguments_are_parsed() {
        let arguments = Arguments::parse(&["--fault", "cut", "--seconds", "12", "--json"]).unwrap();
        assert_eq!(
            (arguments.fault.as_deref(), arguments.seconds, arguments.json),
            (Some("cut"), 12, true)
        );
        assert_eq!(arguments.wanted().map(|fault| fault.name).collect::<Vec<_>>(), ["cut"]);
        assert_eq!(Arguments::parse(&[]).unwrap().wanted().count(), FAULTS.len());
        let compare =
            Arguments::parse(&["--compare", "--fault", "slow-link", "--rounds", "3"]).unwrap();
        assert_eq!((compare.compare.len(), compare.rounds), (2, 3));
        assert_eq!(compare.wanted().count(), 1);
        let named =
            Arguments::parse(&["--compare", "round-robin,p2c-ewma", "--plot", "a.svg"]).unwrap();
        assert_eq!(named.compare, ["round-robin", "p2c-ewma"]);
        assert_eq!(named.wanted().count(), CASES.len());
        let adaptive = Arguments::parse(&["--orders", "key,none", "--adaptive", "--rounds", "2"]);
        assert_ne!(adaptive.unwrap().adaptive.unwrap(), adaptive::Options::default());
        let bad: [&[&str]; 13] = [
            &["--orders", "key"],
            &["--adaptive", "--situations", "regions,rain"],
            &["--adaptive", "--settle", "0"],
            &["--adaptive", "--fault", "cut"],
            &["--rate", "5"],
            &["--fault"],
            &["--fault", "rain"],
            &["--fault", "slow-link"],
            &["--seconds", "7"],
            &["--rounds", "2"],
            &["--compare", "least-cost"],
            &["--compare", "least-cost,best"],
            &["cut"],
        ];
        for bad in bad {
            assert!(Arguments::parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn every_fault_is_documented_in_the_usage_and_on_the_page() {
        let page =
            std::fs::read_to_string(root().join("docs/design/lab.md")).expect("the page is there");
        for fault in FAULTS.iter().chain(CASES) {
            assert!(USAGE.contains(fault.name), "{} is not in the usage", fault.name);
            assert!(
                page.contains(&format!("| `{}` |", fault.name)),
                "{} has no row on the page",
                fault.name
            );
        }
    }
}
