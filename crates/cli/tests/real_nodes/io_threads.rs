//! Nodes with I/O threads, whatever processors the machine has.

use std::{fs, time::Duration};

use crate::cluster::{Dev, ok, until};

/// How often the I/O threads of a node have waited for work.
fn waits(dev: &Dev, node: u16) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", dev.pid_of(node))).unwrap();
    let states = threads.filter_map(|it| fs::read_to_string(it.ok()?.path().join("status")).ok());
    let count = |state: String| {
        let line = state.lines().find_map(|it| it.strip_prefix("voluntary_ctxt_switches:"));
        line.unwrap().trim().parse::<u64>().unwrap()
    };
    states.filter(|state| state.starts_with("Name:\tio-")).map(count).sum()
}

#[test]
fn busy_connections_lose_nothing_when_their_nodes_end() {
    let mut dev = Dev::nothing();
    dev.reserve(3);
    let run =
        |words: &[&str]| ok(&dev.command(words).env("SWARMMQ_IO_THREADS", "2").output().unwrap());
    run(&["dev", "up", "--nodes", "3"]);
    let mut load = dev.load("--rate 100 --size 256KiB --in-flight 8 --order none --shards 16");
    for (node, how) in [(1, "kill"), (2, "stop")] {
        dev.wait_whole();
        until("the threads work", Duration::from_secs(120), || waits(&dev, node) > 100);
        run(&["dev", how, &node.to_string()]);
        run(&["dev", "start", &node.to_string()]);
        load.wait_progress();
    }
    load.finish();
}
