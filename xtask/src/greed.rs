//! `cargo x greed`: lets a greedy principal attack simulated nodes, or real ones.

use std::{path::Path, process::ExitCode};

use crate::step;

const USAGE: &str = "\
usage: cargo x greed [--seeds N] [--seed S]
       cargo x greed --real SECONDS [--program FILE]

Real nodes run in control groups of 256 MiB, which needs root.
";

/// Runs the command.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    let (seconds, program) = match words {
        ["--real", seconds] => (seconds.parse::<u32>().ok(), None),
        ["--real", seconds, "--program", file] => (seconds.parse().ok(), Some(Path::new(file))),
        [] | ["--seed" | "--seeds", ..] => return step::run_tool("swarmmq-greed", words),
        _ => (None, None),
    };
    let Some(seconds) = seconds.filter(|seconds| *seconds > 0) else {
        eprint!("{USAGE}");
        return ExitCode::from(crate::EXIT_USAGE);
    };
    step::test_by_hand("greed::", seconds.into(), program, &[])
}
