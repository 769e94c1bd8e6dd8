//! `cargo x sqs`: checks the SQS front end with real clients, and with the tests of other projects.

use std::process::{Command, ExitCode};

use crate::{lab::net::call, root, step};

const USAGE: &str = "\
usage: cargo x sqs [--long]

  --long  also run the tests of Kombu

Needs root, ip, curl and pip; without one of them it prints SKIPPED.
";

/// Runs the command.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    if !matches!(words, [] | ["--long"]) {
        eprint!("{USAGE}");
        return ExitCode::from(crate::EXIT_USAGE);
    }
    let needs = "python3 -m pip --version && curl --version && unshare --net ip link";
    if let Err(error) = call(Command::new("sh").args(["-c", needs])) {
        step::skip(&format!("the SQS front end: {error}"));
        return ExitCode::SUCCESS;
    }
    check(words).unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

fn check(words: &[&str]) -> Result<ExitCode, String> {
    let (here, packages) = (root().join("xtask/src/sqs"), step::target().join("sqs"));
    if !packages.join("complete").exists() {
        // Only the source packages have the tests.
        let script = "python3 -m pip install -q -r \"$1\" --target \"$2\" && cd \"$2\" &&
            python3 -m pip download -q --no-deps --no-binary moto,kombu moto==5.2.7 kombu==5.7.0 &&
            for archive in *.tar.gz; do tar xf $archive || exit; done && touch complete";
        let mut install = Command::new("sh");
        call(install.args(["-c", script, "sh"]).arg(here.join("requirements.txt")).arg(&packages))?;
    }
    let mut checks = step::isolated_python(&here.join("checks.py"));
    Ok(step::exit_code_of(checks.arg(step::program(None)?).args(words).env("PYTHONPATH", packages)))
}
