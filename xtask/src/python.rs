//! `cargo x python`: builds the Python package of `crates/python`, and tests it with real nodes.
//!
//! The tests see only what users see: both wheels, installed into an environment.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use crate::{
    package::{self, try_install},
    root,
    step::{self, execute},
};

const USAGE: &str = "\
usage: cargo x python [--short | --measure | WORD]
       cargo x python --rabbitmq [--programs N] [--seed S] [OPTIONS]

  --short     the lints, one job, the shop and some tests of Celery, without optimization
  --measure   measure the CPU time of a message instead, on a machine that does nothing else
  WORD        run only the tests whose names contain it, and no lints
  --rabbitmq  run seeded Kombu and Celery programs on RabbitMQ and on SwarmMQ, and compare the
              results. Installs RabbitMQ with micromamba. `--rabbitmq --help` lists the options

Needs Python 3.11 or newer with venv; without that it prints SKIPPED.
";

/// The original that the Celery transport is compared with, as conda-forge names it.
const RABBITMQ: &str = "rabbitmq-server=4.2";

/// Scripts outside the package that have its lints.
const CRON_SCRIPT: &str = "../../xtask/src/cron/judge.py";
const TRANSFER_SCRIPT: &str = "../../bench/transfer.py";
const JOBS_SCRIPT: &str = "../../bench/jobs.py";
const BREADTH: &str = "../../bench/breadth";
const BUCKET: &str = "../cli/tests/real_nodes/bucket.py";
const SHOP: &str = "../../examples/shop";
const SHORT_TESTS: &str = "tests/test_kombu.py tests/test_shop.py \
                           tests/test_celery.py::test_the_program_of_the_guide_runs";

/// Runs the command.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    let is_unknown =
        |word: &&str| word.starts_with('-') && !["--short", "--measure"].contains(word);
    let comparison_options = words.strip_prefix(&["--rabbitmq"]);
    if comparison_options.is_none() && (words.len() > 1 || words.iter().any(is_unknown)) {
        eprint!("{USAGE}");
        return ExitCode::from(crate::EXIT_USAGE);
    }
    if !is_available() {
        step::skip("the Python package: it needs Python 3.11 or newer with venv");
        return ExitCode::SUCCESS;
    }
    let outcome = match comparison_options {
        Some(options) => compare_with_rabbitmq(options),
        None => check(words.first().copied()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

/// Debian has `venv` in a package of its own.
pub(crate) fn is_available() -> bool {
    let probe = "import ensurepip, sys, venv; assert sys.version_info >= (3, 11)";
    Command::new("python3").args(["-c", probe]).output().is_ok_and(|it| it.status.success())
}

fn check(word: Option<&str>) -> Result<(), String> {
    let wheels = folder().join("wheels");
    let tools = match word {
        Some("--short") => install(&step::test_program()?, "dev", &wheels)?,
        _ => install(&step::program(None)?, "release", &wheels)?,
    };
    let python = |words: &str| execute(python_of(&tools).args(words.split(' ')));
    let tests = "-P -m pytest -q -p no:cacheprovider";
    match word {
        Some("--measure") => python("-P measure.py"),
        Some("--short") => {
            lint(&tools)?;
            try_install("wheel", &wheels)?;
            python(&format!("{tests} {SHORT_TESTS}"))
        }
        Some(word) => python(&format!("{tests} -k {word}")),
        None => {
            lint(&tools)?;
            try_install("wheel", &wheels)?;
            python(tests)
        }
    }
}

/// An environment with the package, for the tests of other languages.
pub(crate) fn environment(binary: &Path, profile: &str) -> Result<PathBuf, String> {
    install(binary, profile, &folder().join("wheels"))
}

/// Builds both wheels, and installs them beside the tools. Returns that environment.
fn install(binary: &Path, profile: &str, wheels: &Path) -> Result<PathBuf, String> {
    package::server_wheel_of(binary, wheels)?;
    build_wheel(profile, wheels, None)?;
    let tools = folder().join("tools");
    execute(python_of(&tools).args("-m pip install -q -r requirements.txt".split(' ')))?;
    let install = "-m pip install -q --force-reinstall --no-index swarmmq[server] --find-links";
    execute(python_of(&tools).args(install.split(' ')).arg(wheels))?;
    Ok(tools)
}

/// Runs `crates/python/judge` with `options`.
fn compare_with_rabbitmq(options: &[&str]) -> Result<(), String> {
    let rabbitmq = step::target().join(RABBITMQ.replace('=', "-"));
    if !rabbitmq.join("bin/rabbitmq-server").exists() {
        let mut micromamba = Command::new("micromamba");
        micromamba.args(["create", "-q", "-y", "--override-channels", "-c", "conda-forge"]);
        execute(micromamba.arg("-p").arg(&rabbitmq).arg(RABBITMQ))?;
    }
    let tools = install(&step::program(None)?, "release", &folder().join("wheels"))?;
    let mut comparison = python_of(&tools);
    // Elsewhere, so that its fork server imports the installed package.
    comparison.current_dir(folder()).arg("-u").arg(root().join("crates/python/judge"));
    comparison.arg("--rabbitmq").arg(&rabbitmq);
    execute(comparison.arg("--binary").arg(tools.join("bin/swarmmq")).args(options))
}

fn lint(tools: &Path) -> Result<(), String> {
    for words in ["fmt --check", "clippy --locked -- -D warnings"] {
        execute(in_package(&mut step::cargo_command()).args(words.split(' ')))?;
    }
    let python = |words: &str| execute(python_of(tools).args(words.split(' ')));
    for verb in ["format --check", "check"] {
        let files =
            [".", CRON_SCRIPT, TRANSFER_SCRIPT, JOBS_SCRIPT, BREADTH, BUCKET, SHOP].join(" ");
        python(&format!("-m ruff {verb} --config pyproject.toml {files}"))?;
    }
    python("-m mypy .")?;
    python(&format!("-m mypy {CRON_SCRIPT} {TRANSFER_SCRIPT} {SHOP}"))?;
    python(&format!("-m mypy {BREADTH}"))?;
    // It calls the older scripts beside it, which have no types.
    python(&format!("-m mypy --follow-imports=silent --allow-untyped-calls {JOBS_SCRIPT}"))?;
    python("judge/accepted.py")?;
    // Elsewhere, so that it imports the installed package.
    let stubtest = ["-m", "mypy.stubtest", "swarmmq._native"];
    execute(python_of(tools).args(stubtest).current_dir(folder()))
}

/// Builds a wheel of the package into `out`, and returns the first file of such wheels there.
///
/// * `interpreter`: a name that maturin knows. `None`: all from 3.11 on that have the lock.
pub(crate) fn build_wheel(
    profile: &str,
    out: &Path,
    interpreter: Option<&str>,
) -> Result<PathBuf, String> {
    let failed = |error: std::io::Error| format!("{}: {error}", folder().display());
    fs::create_dir_all(folder()).map_err(failed)?;
    // `.ci/run` runs `package` and `python` side by side.
    let lock = File::create(folder().join("lock")).map_err(failed)?;
    lock.lock().map_err(failed)?;
    let tools = folder().join("tools");
    if !tools.join("bin/pip").exists() {
        execute(Command::new("python3").args(["-m", "venv"]).arg(&tools))?;
    }
    execute(python_of(&tools).args("-m pip install -q -c requirements.txt maturin".split(' ')))?;
    let mut maturin = step::from_shell(tools.join("bin/maturin"));
    maturin.args(["build", "--locked", "--profile", profile, "--out"]).arg(out);
    let interpreter = interpreter.map_or_else(|| tools.join("bin/python"), PathBuf::from);
    execute(in_package(&mut maturin).arg("--interpreter").arg(interpreter))?;
    let mut files = fs::read_dir(out).map_err(failed)?.flatten();
    let wheel = files.find(|file| {
        let name = file.file_name().to_string_lossy().into_owned();
        name.starts_with("swarmmq-") && name.ends_with(".whl")
    });
    wheel.map(|file| file.path()).ok_or_else(|| "maturin has written no wheel".to_owned())
}

fn folder() -> PathBuf {
    step::target().join("python-package")
}

fn python_of(environment: &Path) -> Command {
    let mut command = Command::new(environment.join("bin/python"));
    in_package(&mut command);
    command
}

/// Runs `command` in the folder of the package, without writing there.
fn in_package(command: &mut Command) -> &mut Command {
    command
        .current_dir(root().join("crates/python"))
        .env("CARGO_TARGET_DIR", step::target())
        .env("MYPY_CACHE_DIR", folder().join("mypy"))
        .env("PIP_DISABLE_PIP_VERSION_CHECK", "1")
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("RUFF_NO_CACHE", "true")
}
