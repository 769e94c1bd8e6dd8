//! Runs `swarmmq demo` as a user does: separate processes, faults during the run, a verdict, and no
//! remaining files or processes.

use std::{
    fs,
    io::{BufRead, BufReader, Read},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cluster::{Dev, Running, SWARMMQ, signal};

/// Starts the demo with its directory inside the test's directory.
fn demo(dev: &Dev, words: &[&str]) -> Running {
    let mut command = Command::new(SWARMMQ);
    command.arg("demo").args(words).env("TMPDIR", dev.path("")).stdin(Stdio::null());
    Running(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
}

#[test]
fn the_demo_kills_nodes_and_delivers_every_message_exactly_once() {
    let mut dev = Dev::nothing();
    dev.reserve(5);
    let began = Instant::now();
    let mut running = demo(&dev, &["--json"]);
    let mut progress = BufReader::new(running.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    let mut seen = Vec::new();
    let loaded = progress
        .by_ref()
        .inspect(|line| seen.push(line.clone()))
        .find(|line| line.contains(" stored"));
    assert!(loaded.is_some(), "{seen:?}");
    let during = dev.processes().join("\n");
    for part in [" node ", "demo-producer", "demo-consumer"] {
        assert!(during.contains(part), "{part} is a process of its own: {during}");
    }
    let rest: Vec<String> = progress.collect();
    let mut output = String::new();
    running.0.stdout.take().unwrap().read_to_string(&mut output).unwrap();
    assert_eq!(running.code(), Some(0), "{output}\n{rest:#?}");
    let took = began.elapsed();
    for part in ["kill -9", "restarted", "SIGSTOP"] {
        assert!(rest.iter().any(|line| line.contains(part)), "{part}: {rest:#?}");
    }

    let report: Value = serde_json::from_str(output.lines().last().unwrap()).unwrap();
    assert_eq!(output.lines().count(), 1, "progress goes to standard error");
    // The load of one message per millisecond continues if a busy machine delays the faults.
    let sent = report["sent"].as_u64().unwrap();
    assert!(sent >= 18_000, "{report}");
    assert!(took < Duration::from_millis(27_000 + sent), "it took {took:?}: {report}");
    for (field, value) in [
        ("nodes", 5),
        ("acknowledged", sent),
        ("delivered", sent),
        ("lost", 0),
        ("duplicated", 0),
        ("out_of_order", 0),
        ("unknown", 0),
    ] {
        assert_eq!(report[field], json!(value), "{field} in {report}");
    }
    assert_eq!(report["verdict"], "passed");
    let faults = report["faults"].as_array().unwrap();
    assert_eq!(faults.len(), 6);
    let words = ["the leader", "restarted", "a follower", "restarted", "frozen", "resumed"];
    for (fault, words) in faults.iter().zip(words) {
        assert!(fault["what"].as_str().unwrap().contains(words), "{report}");
        for gap in ["publish_gap_ms", "delivery_gap_ms"] {
            let longest = report[format!("longest_{gap}")].as_f64().unwrap();
            assert!(
                (0.0..=longest).contains(&fault[gap].as_f64().unwrap()) && longest > 0.0,
                "{report}"
            );
        }
    }
    assert!(
        report["latency_us"]["p99"].as_f64() >= report["latency_us"]["p50"].as_f64(),
        "{report}"
    );
    assert_eq!(dev.processes(), [""; 0], "every process has ended");
    assert_eq!(fs::read_dir(dev.path("")).unwrap().count(), 0, "its directory is gone");
}

#[test]
fn an_interrupted_demo_leaves_no_files_or_processes() {
    let mut dev = Dev::nothing();
    dev.reserve(5);
    let mut running = demo(&dev, &[]);
    let mut progress = BufReader::new(running.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(progress.any(|line| line.contains(" stored")));
    signal(running.pid(), Signal::INT);
    let rest: Vec<String> = progress.collect();
    assert_eq!(running.code(), Some(130), "{rest:?}");
    assert!(
        rest.iter().any(|line| line.contains("all processes and files of the demo were removed")),
        "{rest:?}"
    );
    assert_eq!(dev.processes(), [""; 0], "every process has ended");
    assert_eq!(fs::read_dir(dev.path("")).unwrap().count(), 0, "its directory is gone");
}

#[test]
#[ignore = "long"]
fn the_cluster_dissolves_the_hot_spot_of_the_demo() {
    let mut dev = Dev::nothing();
    dev.reserve(5);
    let mut running = demo(&dev, &["--hot-spot", "--json"]);
    let (mut output, mut progress) = (String::new(), String::new());
    running.0.stderr.take().unwrap().read_to_string(&mut progress).unwrap();
    running.0.stdout.take().unwrap().read_to_string(&mut output).unwrap();
    assert_eq!(running.code(), Some(0), "{output}\n{progress}");
    let report: Value = serde_json::from_str(&output).unwrap();
    let (hot_spot, parted) = (&report["hot_spot"], &report["hot_spot"]["parted"]);
    assert!(hot_spot["shards"].as_array().unwrap().contains(&parted["shard"]), "{report}");
    assert_ne!(parted["leader"], hot_spot["leader"]);
    assert!(report["sent"].as_u64().unwrap() >= 18_000, "{report}");
    assert_eq!((&report["delivered"], &report["faults"]), (&report["sent"], &json!([])));
    assert_eq!(dev.processes(), Vec::<String>::new());
}
