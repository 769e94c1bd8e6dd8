//! `cargo x attack`: hostile clients and networks against real nodes. It runs the attack tests of
//! `crates/cli` one after another with a release build. Normal test runs include them too; here the
//! effect on honest clients is also measured and checked.

use std::{process::ExitCode, time::Instant};

use crate::chaos;

pub(crate) const USAGE: &str = "\
usage: cargo x attack [NAME]

  NAME  run only the tests whose names contain this

Captures need root and tcpdump. A test without its requirements prints SKIPPED. Run it on an idle machine, because
it measures latencies.
";

/// The test files with attacks.
const MODULES: &[&str] = &["attack_clients", "attack_network", "canary"];

/// Runs the command. Fails if a test fails.
pub(crate) fn run(names: &[&str]) -> ExitCode {
    if names.len() > 1 || names.iter().any(|name| name.starts_with('-')) {
        eprint!("unknown options: {names:?}\n\n{USAGE}");
        return ExitCode::from(crate::EXIT_USAGE);
    }
    let began = Instant::now();
    let Some((totals, ended_well)) =
        chaos::run_tests(MODULES, names, ("SWARMMQ_ATTACK", "measure"))
    else {
        return ExitCode::FAILURE;
    };
    println!("{} skipped, {} s", totals.skipped, began.elapsed().as_secs());
    totals.verdict(ended_well)
}
