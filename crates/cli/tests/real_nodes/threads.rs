//! Nodes with I/O threads and workers, whatever processors the machine has.

use std::{fs, time::Duration};

use crate::cluster::{Dev, ok, until};

/// How often the threads of one kind have waited for work.
fn waits(dev: &Dev, node: u16, kind: &str) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", dev.pid_of(node))).unwrap();
    let states = threads.filter_map(|it| fs::read_to_string(it.ok()?.path().join("status")).ok());
    let count = |state: String| {
        let line = state.lines().find_map(|it| it.strip_prefix("voluntary_ctxt_switches:"));
        line.unwrap().trim().parse::<u64>().unwrap()
    };
    states.filter(|state| state.starts_with(&format!("Name:\t{kind}-"))).map(count).sum()
}

#[test]
fn busy_connections_lose_nothing_when_their_nodes_end() {
    let mut dev = Dev::nothing();
    dev.reserve(3);
    let run =
        |words: &[&str]| ok(&dev.command(words).env("SWARMMQ_IO_THREADS", "2").output().unwrap());
    run(&["dev", "up", "--nodes", "3"]);
    let mut load = dev.load("--rate 100 --size 256KiB --in-flight 8 --order none");
    for (node, how) in [(1, "kill"), (2, "stop")] {
        dev.wait_whole();
        until("the threads work", Duration::from_secs(120), || waits(&dev, node, "io") > 100);
        run(&["dev", how, &node.to_string()]);
        run(&["dev", "start", &node.to_string()]);
        load.wait_progress();
    }
    load.finish();
}

#[test]
fn the_number_of_workers_changes_with_a_restart_and_nothing_is_lost() {
    let mut dev = Dev::nothing();
    dev.reserve(1);
    let run = |words: &str| dev.command(&Vec::from_iter(words.split(' '))).output().unwrap();
    ok(&run("dev up --workers 4"));
    assert_eq!(run("dev up --workers 2").status.code(), Some(2), "the node runs with four");
    let mut load = dev.load("--rate 0 --size 64KiB --in-flight 16 --order key");
    for workers in [2, 1] {
        until("the workers work", Duration::from_secs(120), || waits(&dev, 1, "worker") > 50);
        ok(&run("dev kill 1"));
        ok(&run(&format!("dev up --workers {workers}")));
        load.wait_progress();
    }
    assert_eq!(waits(&dev, 1, "worker"), 0, "the event loop is the only one");
    load.finish();
}
