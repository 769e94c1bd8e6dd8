//! Commands of `cargo x` that start other programs: the checks, the simulator, the fuzzer.

use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
    process::{Command, ExitCode, ExitStatus},
};

use crate::{root, tidy};

/// Runs the checks that the changes of the working tree need.
pub(crate) fn check(arguments: &[&str]) -> ExitCode {
    exit_code_of(from_shell(root().join(".ci/run")).arg("--local").args(arguments))
}

/// Applies the suggestions of lints, then formats, because those are not formatted.
pub(crate) fn fix() -> ExitCode {
    let lints =
        ["clippy", "--fix", "--allow-dirty", "--allow-staged", "--workspace", "--all-targets"];
    let code = cargo(&lints);
    if code == ExitCode::SUCCESS { cargo(&["fmt", "--all"]) } else { code }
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

/// Reports a check that this machine cannot run. Under `.ci/run` that fails the command.
pub(crate) fn skip(what: &str) {
    assert!(std::env::var_os("SWARMMQ_NO_SKIPS").is_none(), "cannot check {what}");
    eprintln!("SKIPPED {what}");
}

/// Builds the site that `book.toml` describes, if mdbook is installed.
pub(crate) fn book() -> ExitCode {
    if let Err(error) = Command::new("mdbook").arg("--version").output() {
        skip(&format!("the site: it needs mdbook: {error}"));
        return ExitCode::SUCCESS;
    }
    exit_code_of(Command::new("mdbook").arg("build"))
}

/// Runs the simulator with `arguments`. Returns its exit code.
pub(crate) fn simulate(arguments: &[&str]) -> ExitCode {
    if arguments != ["--short"] {
        return run_tool("swarmmq-sim", arguments);
    }
    let built = build_as_tests(&["--bin", "swarmmq-sim"]);
    if built != ExitCode::SUCCESS {
        return built;
    }
    exit_code_of(
        Command::new(target().join("debug/swarmmq-sim")).args(["--verbs", "--seeds", "20"]),
    )
}

/// Builds the binaries that cargo's options `targets` select, with the crates of the tests.
fn build_as_tests(targets: &[&str]) -> ExitCode {
    // A test among the targets gives the dependencies the features that they have in `cargo test`.
    cargo(&[&["build", "--quiet", "--workspace", "--test", "real_nodes"], targets].concat())
}

/// Whether the build of the tests is fast enough for the tools, as `.ci/run` makes it.
fn shares_test_build() -> bool {
    std::env::var_os("SWARMMQ_TOOLS_AS_TESTS").is_some()
}

/// Builds the optimized binaries of the checks that cargo's options `targets` select.
///
/// Features count for all packages that are named together. So the simulator, the fuzzer and a
/// `swarmmq` for the lab use one build of the engine, in which bugs can be planted. They are kept
/// apart from `target/release`, from where people install.
pub(crate) fn build_tools(targets: &[&str]) -> ExitCode {
    if shares_test_build() {
        return build_as_tests(targets);
    }
    let mut cargo = cargo_into(&target().join("checks"));
    cargo.args(["build", "--release", "--locked", "--quiet"]).args(targets);
    exit_code_of(cargo.args(["-p", "swarmmq-cli", "-p", "swarmmq-sim", "-p", "swarmmq-fuzz"]))
}

/// The path of a binary of [`build_tools`].
pub(crate) fn tool(name: &str) -> PathBuf {
    target().join(if shares_test_build() { "debug" } else { "checks/release" }).join(name)
}

/// Cargo that puts its binaries below `directory`, and shares compiled crates with other builds.
pub(crate) fn cargo_into(directory: &Path) -> Command {
    let mut cargo = cargo_command();
    cargo.env("CARGO_TARGET_DIR", directory).env("CARGO_BUILD_BUILD_DIR", target());
    cargo
}

/// The executable that `cargo test --workspace` builds. Short checks use it, which saves them a
/// release build.
pub(crate) fn test_program() -> Result<PathBuf, String> {
    let build = ["test", "--quiet", "--workspace", "--test", "real_nodes", "--no-run"];
    if cargo(&build) != ExitCode::SUCCESS {
        return Err("the build failed: nothing was checked".into());
    }
    program(Some(&target().join("debug/swarmmq")))
}

/// The absolute path of the executable: the given one, or a release build of this source tree.
pub(crate) fn program(given: Option<&Path>) -> Result<PathBuf, String> {
    let program = match given {
        Some(program) => program.to_owned(),
        None => {
            if cargo(&["build", "--release", "--quiet", "-p", "swarmmq-cli"]) != ExitCode::SUCCESS {
                return Err("the build failed: nothing was measured".into());
            }
            target().join("release/swarmmq")
        }
    };
    // Absolute, because commands run in other directories.
    program.canonicalize().map_err(|error| format!("{}: {error}", program.display()))
}

/// Runs the long tests of one `module` with real nodes for `seconds`, on a [`program`].
pub(crate) fn test_by_hand(
    module: &str,
    seconds: u64,
    given: Option<&Path>,
    variables: &[(&str, PathBuf)],
) -> ExitCode {
    let Ok(program) = program(given).inspect_err(|why| eprintln!("{why}")) else {
        return ExitCode::FAILURE;
    };
    exit_code_of(
        cargo_command()
            .args(["test", "--workspace", "--test", "real_nodes", module, "--", "--ignored"])
            .env("SWARMMQ_TEST_SECONDS", seconds.to_string())
            .env("SWARMMQ_TEST_PROGRAM", program)
            .envs(variables.iter().cloned()),
    )
}

/// Runs a script with a network of its own, and with processes that end with it.
pub(crate) fn isolated_python(script: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    command.args(["sh", "-c", "python3 -B \"$@\"; exit", "sh"]).arg(script);
    command
}

/// Builds and runs a program of [`build_tools`]. Returns its exit code.
pub(crate) fn run_tool(name: &str, arguments: &[&str]) -> ExitCode {
    let built = build_tools(&["--bin", name]);
    if built != ExitCode::SUCCESS {
        return built;
    }
    exit_code_of(Command::new(tool(name)).args(arguments))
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
    from_shell(std::env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo")))
}

/// A program with the environment of the shell that started `cargo x`.
pub(crate) fn from_shell(program: impl AsRef<OsStr>) -> Command {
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

/// Runs a command. `Err`: which one has failed.
pub(crate) fn execute(command: &mut Command) -> Result<(), String> {
    let words: Vec<_> = command.get_args().map(|word| word.to_string_lossy()).collect();
    let shown = format!("{} {}", command.get_program().display(), words.join(" "));
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("FAILED {shown}: {status}")),
        Err(error) => Err(format!("cannot run {shown}: {error}")),
    }
}

/// Runs a command in the workspace root.
pub(crate) fn exit_code_of(command: &mut Command) -> ExitCode {
    match command.current_dir(root()).status() {
        Ok(status) if status.code().is_none() => {
            eprintln!("{} has ended by {status}", command.get_program().display());
            ExitCode::FAILURE
        }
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
