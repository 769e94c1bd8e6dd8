//! `cargo x sqs`: checks the SQS front end with real clients, and with the tests of other projects.

use std::{
    fs,
    path::Path,
    process::{Command, ExitCode},
};

use crate::{lab::net::call, root, step};

const USAGE: &str = "\
usage: cargo x sqs [--long] [--program FILE]
       cargo x sqs --short

  --long          also run OpenTofu, from conda-forge, and the tests of Kombu
  --short         run one check with boto3 and the build of the tests; needs only root, ip and pip
  --program FILE  use this swarmmq instead of building one

Needs root, ip, curl, openssl, pip, Node.js 26 with npm, and the packages of Debian that .ci/run
lists for SQS; without one of them it prints SKIPPED.
";

const REQUIREMENTS: &str = "python3 -m pip --version; unshare --net ip link";
/// What the clients other than boto3 need.
const CLIENT_REQUIREMENTS: &str = "hash curl jq openssl npm php
    node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)'
    ls /usr/bin/aws /usr/bin/go /usr/share/gocode/src/github.com/aws/aws-sdk-go-v2 \
        /usr/share/php/Symfony/Component/Messenger/Bridge/AmazonSqs";

// Each of these installs into its working directory. Only the source packages have the tests.
const BOTO: &str = "python3 -m pip install -q $(grep ^boto \"$0/requirements.txt\") --target .";
const PYTHON: &str = "python3 -m pip install -q -r \"$0/requirements.txt\" --target .
    python3 -m pip download -q --no-deps --no-binary moto,kombu moto==5.2.7 kombu==5.7.0
    for archive in *.tar.gz; do tar xf $archive; done";
const NODE: &str =
    "npm install --prefix . @aws-sdk/client-sqs@3.1197 typescript@7.1 @types/node@26";
const OPENTOFU: &str = "micromamba create -q -y -p \"$PWD/env\" -c conda-forge opentofu=1.11 terraform-provider-aws=6.46";

/// Runs the command.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    let (long, others): (Vec<&str>, Vec<&str>) = words.iter().partition(|word| **word == "--long");
    let is_short = words == ["--short"];
    let program = match others[..] {
        _ if is_short => None,
        [] => None,
        ["--program", file] => Some(Path::new(file)),
        _ => {
            eprint!("{USAGE}");
            return ExitCode::from(crate::EXIT_USAGE);
        }
    };
    let more = if is_short { "" } else { CLIENT_REQUIREMENTS };
    if let Err(error) = call(Command::new("bash").arg("-ec").arg([REQUIREMENTS, more].join("\n"))) {
        step::skip(&format!("the SQS front end: {error}"));
        return ExitCode::SUCCESS;
    }
    let result = if is_short { check_shortly() } else { check(program, &long) };
    result.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

fn check_shortly() -> Result<ExitCode, String> {
    let (here, packages) = (root().join("xtask/src/sqs"), step::target().join("sqs-boto"));
    install(&packages, BOTO, &here)?;
    let mut checks = step::isolated_python(&here.join("checks.py"));
    checks.arg(step::test_program()?).arg("--short").env("PYTHONPATH", packages);
    Ok(step::exit_code_of(&mut checks))
}

fn check(program: Option<&Path>, long: &[&str]) -> Result<ExitCode, String> {
    let here = root().join("xtask/src/sqs");
    let (packages, clients) = (step::target().join("sqs"), step::target().join("sqs-clients"));
    install(&packages, PYTHON, &here)?;
    install(&clients.join("node"), NODE, &here)?;
    if !long.is_empty() {
        install(&clients.join("tofu"), OPENTOFU, &here)?;
    }
    let program = step::program(program)?;
    let mut pages = step::isolated_python(&here.join("pages.py"));
    pages.arg(&program).arg(clients);
    let mut checks = step::isolated_python(&here.join("checks.py"));
    checks.arg(&program);
    let codes = [pages, checks]
        .map(|mut it| step::exit_code_of(it.args(long).env("PYTHONPATH", &packages)));
    Ok(codes.into_iter().find(|code| *code != ExitCode::SUCCESS).unwrap_or(ExitCode::SUCCESS))
}

/// Runs `script` in `directory`, with `sources` as `$0`, unless an earlier run has completed it.
fn install(directory: &Path, script: &str, sources: &Path) -> Result<(), String> {
    if directory.join("complete").exists() {
        return Ok(());
    }
    fs::create_dir_all(directory).map_err(|error| format!("{}: {error}", directory.display()))?;
    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("{script}\ntouch complete")]).arg(sources).current_dir(directory);
    call(&mut shell).map(drop)
}
