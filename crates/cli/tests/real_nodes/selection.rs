//! Checks `selection.txt`, and the script `.cargo/runner` that limits `cargo test` to it.

use std::{env, os::unix::fs::symlink, process::Command};

use crate::cluster::ok;

const RUNNER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../.cargo/runner");

fn selected() -> Vec<&'static str> {
    let lines = include_str!("selection.txt").lines();
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
}

fn printed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    ok(&output);
    String::from_utf8(output.stdout).unwrap()
}

/// The test harness accepts a name that matches nothing.
#[test]
fn each_selected_name_is_a_test_that_runs_by_default() {
    let this = env::current_exe().unwrap();
    let all = printed(Command::new(&this).arg("--list"));
    let long = printed(Command::new(&this).args(["--list", "--ignored"]));
    for name in selected() {
        let is_listed = |line: &str| line.strip_suffix(": test") == Some(name);
        assert!(all.lines().any(is_listed), "selection.txt names {name}, which is no test");
        assert!(!long.lines().any(is_listed), "selection.txt names {name}, which is ignored");
    }
}

#[test]
fn only_a_run_without_arguments_is_limited_to_the_selection() {
    let directory = tempfile::tempdir().unwrap();
    let real_nodes = directory.path().join("real_nodes-0123");
    let other = directory.path().join("swarmmq_cli-0123");
    symlink("/bin/echo", &real_nodes).unwrap();
    symlink("/bin/echo", &other).unwrap();
    let runner = || {
        let mut runner = Command::new(RUNNER);
        runner.env_remove("SWARMMQ_TEST_CRATES");
        runner
    };
    let selection = format!("--exact {}\n", selected().join(" "));

    assert_eq!(printed(runner().arg(&real_nodes)), selection);
    assert_eq!(printed(runner().arg(&real_nodes).arg("--quiet")), format!("--quiet {selection}"));
    assert_eq!(printed(runner().arg(&real_nodes).arg("joining::")), "joining::\n");
    assert_eq!(printed(runner().arg(&real_nodes).arg("--ignored")), "--ignored\n");
    assert_eq!(printed(runner().arg(&other)), "\n");

    let among = |crates| printed(runner().env("SWARMMQ_TEST_CRATES", crates).arg(&other));
    assert_eq!(among("swarmmq-sqs swarmmq-cli"), "\n");
    assert!(among("swarmmq-client").starts_with("not run"));
}
