//! Replacing the program of all nodes under load, and going back.

use std::fs;

use crate::cluster::{Dev, SWARMMQ, fails, figures, last, ok};

/// The program that a node runs.
fn program_of(dev: &Dev, node: u16) -> String {
    fs::read_link(format!("/proc/{}/exe", dev.pid_of(node))).unwrap().display().to_string()
}

/// The formats of this build are those of the one before, so a copy of the program stands for both.
#[test]
#[ignore = "long"]
fn five_nodes_are_replaced_and_go_back_under_load() {
    let dev = Dev::up_with(5, &[]);
    let next = dev.path("next/swarmmq");
    fs::create_dir(dev.path("next")).unwrap();
    fs::copy(SWARMMQ, &next).unwrap();
    let load = dev.load("--rate 1000");
    let mut command = dev.command(&[]);
    let upgraded = std::process::Command::new(&next)
        .args(["upgrade", "start", "--json"])
        .current_dir(command.get_current_dir().unwrap())
        .env_remove("SWARMMQ_SERVERS")
        .env_remove("SWARMMQ_KEYRING")
        .output()
        .unwrap();
    ok(&upgraded);
    let next = next.canonicalize().unwrap().display().to_string();
    assert!((1..=5).all(|node| program_of(&dev, node) == next));
    command.args(["upgrade", "rollback", "--program", SWARMMQ]);
    ok(&command.output().unwrap());
    assert!((1..=5).all(|node| program_of(&dev, node) != next));

    let result = load.finish();
    figures(format_args!(
        "ten restarts at 1,000 msg/s: longest gap {} ms for publishes, {} ms for deliveries",
        result["longest_publish_gap_ms"], result["longest_delivery_gap_ms"]
    ));
}

#[test]
fn a_cluster_that_is_not_healthy_is_not_upgraded() {
    let dev = Dev::up_with(3, &[]);
    // A problem that passes is waited for.
    ok(&dev.run(&["override", "freeze-routes", "--for", "2s"]));
    ok(&dev.run(&["upgrade", "plan"]));
    let status = last(&dev.run(&["upgrade", "status", "--json"]));
    assert_eq!((&status["complete"], &status["format"]), (&true.into(), &status["newest_format"]));
    assert_eq!(last(&dev.run(&["upgrade", "finalize", "--json"]))["changed"], false);
    let before = dev.pid_of(1);
    ok(&dev.run(&["dev", "stop", "3"]));
    fails(&dev.run(&["upgrade", "start"]), 10, &["nothing was changed", "node 3"]);
    assert_eq!(dev.pid_of(1), before);
    fails(&dev.run(&["upgrade", "rollback", "--program", "/bin/true"]), 2, &["no `swarmmq`"]);
    fails(&dev.run(&["settings", "set", "cluster.format=200"]), 1, &["upgrade it first"]);
}
