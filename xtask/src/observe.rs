//! `cargo x observe`: checks what nodes show, with the programs that operators use: the dashboard
//! in Chromium, metrics and alerts with `promtool`, spans with the official protobuf definitions.

use std::process::{Command, ExitCode};

use crate::{lab::net::call, root, step};

pub(crate) const USAGE: &str = "\
usage: cargo x observe [--short | --screenshots | --costs]

  --short        only the first page and hostile messages, with the build of the tests
  --screenshots  replace the pictures in docs/operate
  --costs        instead, measure what dashboards, spans and metrics cost; about ten minutes

Needs root, chromium, promtool, nft, ip and pip; without one of them it prints SKIPPED.
";

/// Runs the command.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    if !matches!(words, [] | ["--short" | "--screenshots" | "--costs"]) {
        eprint!("{USAGE}");
        return ExitCode::from(crate::EXIT_USAGE);
    }
    let mut needs =
        vec!["chromium --version", "python3 -m pip --version", "unshare --net nft list tables"];
    needs.extend((words != ["--short"]).then_some("promtool --version"));
    if let Some(error) =
        needs.iter().find_map(|line| call(Command::new("sh").args(["-c", line])).err())
    {
        step::skip(&format!("the dashboard, alerts and spans: {error}"));
        return ExitCode::SUCCESS;
    }
    check(words).unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

fn check(words: &[&str]) -> Result<ExitCode, String> {
    let (here, packages) = (root().join("xtask/src/observe"), step::target().join("python"));
    if !packages.exists() {
        let mut pip = Command::new("python3");
        call(
            pip.args(["-m", "pip", "install", "-q", "-r"])
                .arg(here.join("requirements.txt"))
                .arg("--target")
                .arg(&packages),
        )?;
    }
    let script = here.join(if words == ["--costs"] { "costs.py" } else { "checks.py" });
    let program = if words == ["--short"] { step::test_program()? } else { step::program(None)? };
    let mut checks = step::isolated_python(&script);
    Ok(step::exit_code_of(checks.arg(program).args(words).env("PYTHONPATH", packages)))
}
