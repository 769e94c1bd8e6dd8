//! `cargo x soak`: runs `crates/cli/tests/real_nodes/soak.rs` on a release build.

use std::{path::Path, process::ExitCode, time::Duration};

use crate::step;

const USAGE: &str = "\
usage: cargo x soak --hours H [--program FILE]

Uses three nodes for that long, with a fault a minute. Their data, the table rounds.csv and the plot
soak.svg stay in target/soak, and the next run continues there. Remove it to begin anew.

It fails at a broken promise, if memory, descriptors or disk grow during a run of an hour or more,
or if less than 99.99 % of the publishes were confirmed within a second.
";

/// Runs the command.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    let (hours, program) = match words {
        ["--hours", hours] => (hours.parse::<f64>().ok(), None),
        ["--hours", hours, "--program", file] => (hours.parse().ok(), Some(Path::new(file))),
        _ => (None, None),
    };
    let Some(time) = hours.and_then(|it| Duration::try_from_secs_f64(it * 3600.0).ok()) else {
        eprint!("{USAGE}");
        return ExitCode::from(crate::EXIT_USAGE);
    };
    let directory = [("SWARMMQ_SOAK", step::target().join("soak"))];
    step::test_by_hand("soak::", time.as_secs(), program, &directory)
}
