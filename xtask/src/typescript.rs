//! `cargo x typescript`: builds the npm package of `crates/node`, and tests it with real nodes.
//!
//! The tests see only what users see: both packages, installed into a project. That project has
//! copies of the sources, so that no foreign file lands among them.

mod checker;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use crate::{
    python, root,
    step::{self, execute},
};

const USAGE: &str = "\
usage: cargo x typescript [--short | --format | --install | WORD]

  --short    the lints, the tests and one seed of the random use, without optimization
  --format   format the TypeScript and JavaScript of the repository
  --install  only install the optimized packages of both languages, for the benchmarks
  WORD       run only the tests whose names contain it, without optimization

Needs Node.js 26 or newer, and Python for the jobs that cross languages; otherwise it prints SKIPPED.
";

/// All TypeScript and JavaScript that has lints. Its copies have the same paths in the project.
const SOURCES: [&str; 8] = [
    "bench/breadth/drivers",
    "bench/node",
    "crates/node/lib",
    "crates/node/scripts",
    "crates/node/test",
    "examples/fastify",
    "examples/nestjs",
    "examples/shop",
];
const PATTERN: &str = "**/*.{ts,cts,js}";
/// The folders with a `tsconfig.json` that covers source. The test of the example builds its own.
const TYPED: [&str; 3] = [".", "crates/node", "crates/node/scripts"];
const SEEDS_OF_FULL_RUN: u32 = 5;

/// Runs the command.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    let is_known = |word: &str| ["--short", "--format", "--install"].contains(&word);
    if words.len() > 1 || words.iter().any(|word| word.starts_with('-') && !is_known(word)) {
        eprint!("{USAGE}");
        return ExitCode::from(crate::EXIT_USAGE);
    }
    if !is_available() || !python::is_available() {
        step::skip("the npm package: it needs Node.js 26 or newer, and Python 3.11 with venv");
        return ExitCode::SUCCESS;
    }
    match check(words.first().copied()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

pub(crate) fn is_available() -> bool {
    let probe = "process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)";
    Command::new("node").args(["-e", probe]).output().is_ok_and(|it| it.status.success())
}

fn check(word: Option<&str>) -> Result<(), String> {
    copy_sources()?;
    execute(in_project("npm").args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"]))?;
    if word == Some("--format") {
        return execute(formatter("--write").current_dir(root()));
    }
    let (program, profile) = match word {
        None | Some("--install") => (step::program(None)?, "release"),
        Some(_) => (step::test_program()?, "dev"),
    };
    install(&program, profile)?;
    let python = python::environment(&program, profile)?;
    if word == Some("--install") {
        return Ok(());
    }
    let mut tests = in_project("node");
    tests.env("SWARMMQ_TEST_ROOT", root()).env("SWARMMQ_TEST_PYTHON_PROGRAMS", python.join("bin"));
    tests.args(["--test", "--test-timeout=180000", "--test-concurrency=2"]);
    if let Some(word) = word.filter(|word| *word != "--short") {
        return execute(tests.args(["--test-name-pattern", word, "crates/node/test/*.test.ts"]));
    }
    lint()?;
    execute(tests.arg("crates/node/test/*.test.ts"))?;
    let seeds = if word.is_some() { 1 } else { SEEDS_OF_FULL_RUN };
    (1..=seeds).try_for_each(use_at_random)
}

fn project() -> PathBuf {
    step::target().join("node-package")
}

fn in_project(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(project());
    command
}

fn tool(name: &str) -> Command {
    in_project(project().join("node_modules/.bin").join(name))
}

fn copy_sources() -> Result<(), String> {
    let failed = |error: std::io::Error| format!("{}: {error}", project().display());
    if project().exists() {
        fs::remove_dir_all(project()).map_err(failed)?;
    }
    let files = ["crates/node/package.json", "crates/node/tsconfig.json"];
    for path in SOURCES.into_iter().chain(files) {
        let folder = project().join(path).with_file_name("");
        fs::create_dir_all(&folder).map_err(failed)?;
        execute(Command::new("cp").arg("-R").arg(root().join(path)).arg(folder))?;
    }
    execute(Command::new("cp").arg("-R").arg(root().join("crates/node/project/.")).arg(project()))?;
    // Within the folder of its own manifest, the name of the package would mean these sources.
    fs::write(project().join("crates/node/test/package.json"), r#"{"type": "module"}"#)
        .map_err(failed)
}

fn install(program: &Path, profile: &str) -> Result<(), String> {
    let packages = pack(program, profile, &project().join("packages"))?;
    let install = ["install", "--no-save", "--ignore-scripts", "--no-audit", "--no-fund"];
    execute(in_project("npm").args(install).args(packages))
}

/// Builds the native module, and packs it and `program` into `out`. Returns the two files.
pub(crate) fn pack(program: &Path, profile: &str, out: &Path) -> Result<Vec<PathBuf>, String> {
    execute(cargo().args(["build", "--locked", "--profile", profile]))?;
    let built = step::target().join(if profile == "dev" { "debug" } else { profile });
    let addon = built.join(format!("libswarmmq_node.{}", std::env::consts::DLL_EXTENSION));
    let mut script = Command::new("node");
    script.arg(root().join("crates/node/scripts/pack.ts")).arg(out);
    script.arg("--addon").arg(addon).arg("--server").arg(program);
    Ok(output_of(&mut script)?.lines().map(PathBuf::from).collect())
}

fn cargo() -> Command {
    let mut cargo = step::cargo_command();
    cargo.current_dir(root().join("crates/node")).env("CARGO_TARGET_DIR", step::target());
    cargo
}

fn formatter(mode: &str) -> Command {
    let mut prettier = tool("prettier");
    prettier.args([mode, "--print-width=100", "--log-level=warn"]);
    prettier.args(SOURCES.map(|folder| format!("{folder}/{PATTERN}")));
    prettier
}

fn lint() -> Result<(), String> {
    execute(cargo().args(["fmt", "--check"]))?;
    execute(cargo().args(["clippy", "--locked", "--", "-D", "warnings"]))?;
    execute(&mut formatter("--check"))?;
    execute(tool("oxlint").args(["--deny-warnings", "--no-ignore"]).args(SOURCES))?;
    TYPED.iter().try_for_each(|folder| execute(tool("tsc").args(["--noEmit", "-p", folder])))
}

fn use_at_random(seed: u32) -> Result<(), String> {
    let mut program = in_project("node");
    program.arg("crates/node/test/random-use.ts").arg(seed.to_string());
    let verdict = checker::check(&output_of(&mut program)?);
    println!("random use, seed {seed}: {}", verdict.map_err(|why| format!("seed {seed}: {why}"))?);
    Ok(())
}

fn output_of(command: &mut Command) -> Result<String, String> {
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| format!("cannot run {command:?}: {error}"))?;
    if !output.status.success() {
        return Err(format!("FAILED {command:?}: {}", output.status));
    }
    String::from_utf8(output.stdout).map_err(|error| error.to_string())
}
