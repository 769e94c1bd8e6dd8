//! `cargo x chaos`: injects real faults into real nodes. It runs the chaos tests of `crates/cli`
//! one after another with a release build, and sums up their figures. Normal test runs include only
//! a selection.

use std::{
    io::{BufRead, BufReader, Read, Write},
    process::{Command, ExitCode, Stdio},
    sync::mpsc::{Sender, channel},
    time::Instant,
};

use crate::root;

pub(crate) const USAGE: &str = "\
usage: cargo x chaos [--long] [NAME]

  --long  run the long version of every test: half an hour instead of some minutes
  NAME    run only the tests whose names contain this

Power cuts and full disks need root, loop devices and xfsprogs. Failing syncs need strace. A test without its
requirements prints SKIPPED.
";

/// Prefix of a line with figures.
const FIGURES: &str = "chaos: ";
const SKIPPED: &str = "SKIPPED ";

/// Sums over all tests.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    passed: u64,
    failed: u64,
    /// Tests that cannot run on this machine.
    pub(crate) skipped: u64,
    messages: u64,
    faults: u64,
}

impl Totals {
    /// Prints the last line and returns the exit code of the command.
    pub(crate) fn verdict(&self, ended_well: bool) -> ExitCode {
        println!("{} passed, {} failed", self.passed, self.failed);
        if ended_well && self.failed == 0 && self.passed > 0 {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    }

    /// Evaluates a line of a test's output.
    fn take(&mut self, line: &str) {
        // The test harness prints its progress dots in front of the line.
        if let Some((_, figures)) = line.split_once(FIGURES) {
            self.messages += before(figures, "messages");
            self.faults += before(figures, "faults");
        } else if line.contains(SKIPPED) {
            self.skipped += 1;
        } else if let Some(result) = line.strip_prefix("test result: ") {
            self.passed += before(result, "passed");
            self.failed += before(result, "failed");
        }
    }
}

/// The number before a word.
fn before(text: &str, word: &str) -> u64 {
    let words: Vec<&str> = text.split([' ', ',', ';']).filter(|word| !word.is_empty()).collect();
    let at = words.windows(2).find(|pair| pair[1] == word);
    at.and_then(|pair| pair[0].parse().ok()).unwrap_or_default()
}

/// Runs the command. Fails if a test fails.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    let (long, names): (Vec<&str>, Vec<&str>) = words.iter().partition(|word| **word == "--long");
    if names.len() > 1 || names.iter().any(|name| name.starts_with('-')) {
        eprint!("unknown options: {names:?}\n\n{USAGE}");
        return ExitCode::from(crate::EXIT_USAGE);
    }
    let began = Instant::now();
    let length = if long.is_empty() { "short" } else { "long" };
    let Some((totals, ended_well)) = run_tests(
        &["chaos_processes::by_hand", "chaos_disks::by_hand"],
        &names,
        ("SWARMMQ_CHAOS", length),
    ) else {
        return ExitCode::FAILURE;
    };
    let Totals { messages, faults, skipped, .. } = totals;
    println!(
        "{messages} messages, {faults} faults, {skipped} skipped, {} s",
        began.elapsed().as_secs()
    );
    totals.verdict(ended_well)
}

/// The tests with real nodes, built as a release.
const REAL_NODES: &[&str] = &[
    "test",
    "--quiet",
    "--release",
    "-p",
    "swarmmq-cli",
    "--test",
    "real_nodes",
    "--",
    "--test-threads",
    "1",
];

/// Runs tests with real nodes one after another with a release build, and sums up their figures.
/// `None`: they could not be started, which was reported.
///
/// * `modules`: paths of the modules that have the tests.
/// * `names`: runs only tests whose names contain one of these. If empty, all.
/// * `variable`: environment variable to set for the tests.
pub(crate) fn run_tests(
    modules: &[&str],
    names: &[&str],
    variable: (&str, &str),
) -> Option<(Totals, bool)> {
    let result = list().and_then(|list| {
        let chosen = choose(&list, modules, names);
        run_and_print(
            cargo()
                .args(REAL_NODES)
                .args(["--include-ignored", "--exact"])
                .args(chosen)
                .env(variable.0, variable.1),
        )
    });
    result.inspect_err(|error| eprintln!("cannot run the tests: {error}")).ok()
}

fn cargo() -> Command {
    let mut command = crate::step::cargo_command();
    command.current_dir(root()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// What the test program can run: one test in each line.
fn list() -> std::io::Result<String> {
    let output = cargo().args(REAL_NODES).arg("--list").stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(std::io::Error::other("cannot build the tests"));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The tests of these modules whose names contain one of `names`.
fn choose<'a>(list: &'a str, modules: &[&str], names: &[&str]) -> Vec<&'a str> {
    list.lines()
        .filter_map(|line| line.strip_suffix(": test"))
        .filter(|test| test.rsplit_once("::").is_some_and(|(module, _)| modules.contains(&module)))
        .filter(|test| names.is_empty() || names.iter().any(|name| test.contains(name)))
        .collect()
}

/// Runs the command, prints its output, and sums up the figures.
fn run_and_print(command: &mut Command) -> std::io::Result<(Totals, bool)> {
    let mut child = command.spawn()?;
    let (lines, received) = channel();
    for stream in [
        child.stdout.take().map(|stream| Box::new(stream) as Box<dyn Read + Send>),
        child.stderr.take().map(|stream| Box::new(stream) as Box<dyn Read + Send>),
    ]
    .into_iter()
    .flatten()
    {
        let lines = lines.clone();
        std::thread::spawn(move || read(stream, &lines));
    }
    drop(lines);
    let mut totals = Totals::default();
    let mut out = std::io::stdout();
    for line in received {
        totals.take(&line);
        writeln!(out, "{line}")?;
    }
    Ok((totals, child.wait()?.success()))
}

fn read(stream: Box<dyn Read + Send>, lines: &Sender<String>) {
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        if lines.send(line).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_are_chosen_by_file_and_by_name() {
        let list = "chaos_disks::a_full_disk: test\nchaos_processes::a_kill: test\naccess::a_kill: test\n\n3 tests\n";
        let chosen = |names: &[&str]| choose(list, &["chaos_disks", "chaos_processes"], names);
        assert_eq!(chosen(&[]), ["chaos_disks::a_full_disk", "chaos_processes::a_kill"]);
        assert_eq!(chosen(&["kill"]), ["chaos_processes::a_kill"]);
        assert_eq!(chosen(&["nothing"]), [] as [&str; 0]);
    }

    #[test]
    fn figures_of_all_tests_are_summed_up() {
        let mut totals = Totals::default();
        for line in [
            "running 9 tests",
            "..chaos: kill of the leader: 1600 messages, 2 faults, 8 s; gaps: publish p50 52 ms",
            "chaos: stop: 400 messages, 1 faults, 6 s; longest gaps",
            "SKIPPED a failed sync: it needs strace: none",
            "test result: ok. 8 passed; 0 failed; 0 ignored; 0 measured; 1 filtered out",
            "test result: FAILED. 3 passed; 2 failed; 0 ignored; 0 measured; 1 filtered out",
        ] {
            totals.take(line);
        }
        assert_eq!(totals, Totals { passed: 11, failed: 2, skipped: 1, messages: 2000, faults: 3 });
    }
}
