//! The steps of `check` and `fix` as data, so that `tidy` can compare them with `.ci/run`.

use std::{
    ffi::OsString,
    path::PathBuf,
    process::{Command, ExitCode, ExitStatus},
    time::Instant,
};

use crate::{instructions, lab, observe, package, pages, root, tidy};

/// One command line, as typed in a shell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Step(pub(crate) &'static str);

/// The steps of continuous integration, in order.
pub(crate) const CHECK: &[Step] = &[
    Step("cargo fmt --all --check"),
    Step("cargo clippy --locked --workspace --all-targets -- -D warnings"),
    Step("cargo build --release"),
    Step("cargo test --workspace"),
    Step("cargo test --workspace --tests -- --ignored"),
    Step("cargo x tidy"),
    Step("cargo x book"),
    Step("cargo x sim --seeds 150"),
    Step("cargo x masks"),
    Step("cargo x masks --one-way --every 20"),
    Step("cargo x instructions"),
    Step("cargo x fuzz --seconds 1"),
    Step("cargo x lab --fault cut --seconds 12"),
    Step("cargo x pages"),
    Step("cargo x observe"),
    Step("cargo x package --quick"),
];

/// Automatic repairs. Formatting comes last, because the suggestions of lints are not formatted.
pub(crate) const FIX: &[Step] = &[
    Step("cargo clippy --fix --allow-dirty --allow-staged --workspace --all-targets"),
    Step("cargo fmt --all"),
];

/// Runs the steps until one fails. Returns its exit code.
pub(crate) fn run_all(steps: &[Step]) -> ExitCode {
    for step in steps {
        println!("==> {}", step.0);
        let started = Instant::now();
        let code = run(*step);
        if code != ExitCode::SUCCESS {
            println!("==> failed: {}", step.0);
            return code;
        }
        println!("==> ok, {} s", started.elapsed().as_secs());
    }
    ExitCode::SUCCESS
}

/// Runs one step. Commands of `cargo x` run in this process.
fn run(step: Step) -> ExitCode {
    let words: Vec<&str> = step.0.split_whitespace().collect();
    match words.as_slice() {
        ["cargo", "x", "tidy"] => tidy(),
        ["cargo", "x", "sim", rest @ ..] => simulate(rest),
        ["cargo", "x", "masks", rest @ ..] => masks(rest),
        ["cargo", "x", "instructions", rest @ ..] => instructions::run(rest),
        ["cargo", "x", "fuzz", rest @ ..] => fuzz(rest),
        ["cargo", "x", "lab", rest @ ..] => lab::run(rest),
        ["cargo", "x", "observe"] => observe::run(&[]),
        ["cargo", "x", "book"] => book(),
        ["cargo", "x", "pages", rest @ ..] => pages::run(rest),
        ["cargo", "x", "package", rest @ ..] => package::run(rest),
        ["cargo", rest @ ..] => cargo(rest),
        _ => unreachable!("every step is a cargo command: {step:?}"),
    }
}

/// Checks the source tree and prints the findings.
pub(crate) fn tidy() -> ExitCode {
    let tree = match tidy::Tree::read(&root()) {
        Ok(tree) => tree,
        Err(error) => {
            eprintln!("cannot read the tree: {error}");
            return ExitCode::FAILURE;
        }
    };
    let findings = tidy::check_all(&tree);
    for finding in &findings {
        println!("{finding}");
    }
    println!("{} files, {} findings", tree.files().len(), findings.len());
    if findings.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Builds the site that `book.toml` describes, if mdbook is installed.
pub(crate) fn book() -> ExitCode {
    if let Err(error) = Command::new("mdbook").arg("--version").output() {
        eprintln!("SKIPPED the site: it needs mdbook: {error}");
        return ExitCode::SUCCESS;
    }
    exit_code_of(Command::new("mdbook").arg("build"))
}

/// Runs the simulator with `arguments`. Returns its exit code.
pub(crate) fn simulate(arguments: &[&str]) -> ExitCode {
    run_tool("swarmmq-sim", arguments)
}

/// Builds another program of this workspace.
///
/// Features count for all packages that are named together. With the executable's, the program uses
/// the same build of the engine; `cargo run` would compile another one.
pub(crate) fn build_tool(name: &str) -> ExitCode {
    cargo(&[
        "build",
        "--release",
        "--locked",
        "--quiet",
        "-p",
        "swarmmq-cli",
        "-p",
        name,
        "--bin",
        name,
    ])
}

/// Builds and runs such a program. Returns its exit code.
fn run_tool(name: &str, arguments: &[&str]) -> ExitCode {
    let built = build_tool(name);
    if built != ExitCode::SUCCESS {
        return built;
    }
    exit_code_of(Command::new(target().join("release").join(name)).args(arguments))
}

/// Simulates a cluster of five with every possible set of cut links. Returns the exit code.
pub(crate) fn masks(arguments: &[&str]) -> ExitCode {
    let mut words = vec!["--masks"];
    words.extend(arguments);
    simulate(&words)
}

/// The directory of build output.
pub(crate) fn target() -> PathBuf {
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| PathBuf::from("target"), PathBuf::from);
    root().join(target)
}

/// Runs the fuzzer. Returns its exit code.
pub(crate) fn fuzz(arguments: &[&str]) -> ExitCode {
    run_tool("swarmmq-fuzz", arguments)
}

/// Runs cargo in the workspace root. Returns its exit code.
pub(crate) fn cargo(words: &[&str]) -> ExitCode {
    exit_code_of(cargo_command().args(words))
}

/// Cargo, as if it were started from the shell.
pub(crate) fn cargo_command() -> Command {
    // Uses the cargo that started this process, so that a pinned or overridden toolchain applies to
    // all steps.
    let program = std::env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
    let mut command = Command::new(program);
    // `cargo run` describes this package in the environment. The build script of `ring` watches
    // those variables, so inheriting them would compile it and all that depends on it a second
    // time.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command in the workspace root.
pub(crate) fn exit_code_of(command: &mut Command) -> ExitCode {
    match command.current_dir(root()).status() {
        Ok(status) => exit_code(status),
        Err(error) => {
            eprintln!("cannot run {}: {error}", command.get_program().display());
            ExitCode::FAILURE
        }
    }
}

/// The exit code of a process. A process ended by a signal has none and counts as a general
/// failure.
fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    code.map_or(ExitCode::FAILURE, ExitCode::from)
}
