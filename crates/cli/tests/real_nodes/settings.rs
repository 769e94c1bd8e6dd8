//! Settings, trials and experiments through the command line.

use std::{
    process::Output,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::cluster::{Dev, exits, fails, figures, get, last, ok, until};

const PATIENCE: Duration = Duration::from_secs(30);

fn run(dev: &Dev, line: &str) -> Output {
    dev.run(&line.split(' ').collect::<Vec<_>>())
}

fn text(dev: &Dev, line: &str) -> String {
    let output = run(dev, line);
    ok(&output);
    String::from_utf8(output.stdout).unwrap()
}

fn latest(dev: &Dev) -> Value {
    last(&run(dev, "settings status --json"))
}

#[test]
fn a_change_is_shown_marked_undone_and_listed() {
    let dev = Dev::up();
    fails(&run(&dev, "settings undo"), 1, &["no such change"]);
    let would = text(&dev, "settings set routing.samples=5 --dry-run");
    assert!(
        would.starts_with("would set routing.samples=5 (is 3); it affects all nodes"),
        "{would}"
    );
    assert_eq!(text(&dev, "settings set routing.samples=5"), "routing.samples=5 (was 3)\n");
    assert!(text(&dev, "settings ls").contains("\nrouting.samples=5  # default: 3\n"));
    text(&dev, "settings set routing.gain=5ms");
    assert_eq!(text(&dev, "settings undo routing.samples"), "routing.samples=3 (was 5)\n");
    assert_eq!(text(&dev, "settings undo"), "routing.samples=5 (was 3)\n");
    assert_eq!(text(&dev, "settings reset routing.gain"), "routing.gain=1ms (was 5ms)\n");
    dev.crash_and_start();
    assert_eq!(text(&dev, "settings undo"), "routing.gain=5ms (was 1ms)\n");
    assert_eq!(text(&dev, "settings get routing.gain"), "5ms\n");
    until("the history has it", PATIENCE, || {
        text(&dev, "settings history routing.samples").contains("routing.samples changed: 5 -> 3")
    });
    assert!(text(&dev, "completion bash").contains("routing.samples="));
}

#[test]
fn the_status_of_an_experiment_is_current_or_says_that_it_may_not_be() {
    let dev = Dev::up_with(3, &[]);
    text(&dev, "experiment start routing.policy=p2c-ewma");
    let status = || {
        let output =
            run(&dev, &format!("experiment status --servers {}", dev.node_of(3, "client")));
        ok(&output);
        assert!(output.stdout.starts_with(b"experiment 1 of routing.policy"), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    until("a quorum answers", PATIENCE, || status().is_empty());
    for node in [1, 2] {
        text(&dev, &format!("dev kill {node}"));
    }
    until("it warns", PATIENCE, || status().contains("may lack the latest changes"));
}

#[test]
fn wrong_trials_are_refused_and_change_nothing() {
    let dev = Dev::up();
    let before = text(&dev, "settings ls");
    for (line, code, words) in [
        ("settings set routing.sampels=5 --try 1m", 2, "did you mean `routing.samples`"),
        ("settings set routing.samples=0 --try 1m", 2, "a number from 1 to 50"),
        ("settings set history.max_age=1h --try 1m", 2, "a lower value deletes"),
        ("settings set cluster.format=2 --try 1m", 2, "it only rises"),
        ("settings set batch.write_pause=1s --try 1m", 6, "does not fit election.timeout"),
        ("settings set batch.write_pause=1s --dry-run", 6, "does not fit election.timeout"),
        ("settings reset cluster.shards", 2, "has no default"),
        ("settings confirm", 1, "there has been no trial"),
        ("experiment start routing.samples=5 --for 1m", 2, "an answer takes 8"),
        ("experiment promote", 1, "there has been no experiment"),
    ] {
        fails(&run(&dev, line), code, &[words]);
    }
    text(&dev, "settings set consumer.lease_max=1h --try 10m --detach");
    assert_eq!(text(&dev, "settings get consumer.lease_max"), "1h\n");
    for line in ["settings set routing.samples=5 --try 1m", "settings set consumer.lease_max=2h"] {
        fails(&run(&dev, line), 1, &["trial 1 of consumer.lease_max=1h is still running"]);
    }
    assert!(text(&dev, "settings undo").contains("was ended by an operator, back to 12h"));
    fails(&run(&dev, "settings undo"), 1, &["trial 1, has been taken back already"]);
    fails(&run(&dev, "settings confirm"), 1, &["its value was taken back"]);
    text(&dev, "experiment start routing.policy=p2c-ewma");
    fails(&run(&dev, "settings confirm"), 1, &["is an experiment"]);
    assert!(text(&dev, "experiment stop").contains("back to least-cost. undecided"));
    assert_eq!(text(&dev, "settings ls"), before);
    assert!(
        text(&dev, "experiment promote").starts_with("routing.policy=p2c-ewma (was least-cost)")
    );
}

#[test]
#[ignore = "long"]
fn harmful_values_are_taken_back_under_load_and_nothing_is_lost() {
    // Harm is relative to the minute before: beside a slow disk, a pause of 150 ms is none. The
    // tests of the engine, which control the disk, try that value.
    taken_back_under_load("batch.write_pause=750ms");
    taken_back_under_load("batch.write_pause=1250ms");
}

fn taken_back_under_load(value: &str) {
    let dev = Dev::up_with(3, &[]);
    let mut load = dev.load("--rate 200");
    // Only seconds that have ended are the past of a trial, and not the first two of a node.
    for _ in 0..4 {
        load.wait_progress();
    }
    until("a client has reported", PATIENCE, || {
        (1..=3).any(|node| {
            get(&dev.node_of(node, "admin"), "/metrics")
                .1
                .contains("\nswarmmq_client_confirm_p99_seconds ")
        })
    });
    let began = Instant::now();
    exits(&run(&dev, &format!("settings set {value} --drill --try 30s")), 1);
    let view = latest(&dev);
    assert_eq!(view["finding"]["verdict"], json!("harmful"), "{view}");
    figures(format_args!("{value}: taken back after {:.1?}: {}", began.elapsed(), view["finding"]));
    assert_eq!(text(&dev, "settings get batch.write_pause"), "0s\n");
    dev.wait_whole();
    load.finish();
    until("the history has it", PATIENCE, || {
        text(&dev, "settings history").contains("back to 0s. harmful: ")
    });
}

/// Starts `script` in a shell that has `swarmmq`, and tries `value` once it has made `ready`.
fn taken_back_beside(script: &str, value: &str) -> String {
    let dev = Dev::up();
    let mut command = std::process::Command::new("sh");
    command.args(["-c", script]).current_dir(dev.path("")).env("S", crate::cluster::SWARMMQ);
    let mut shell = command.spawn().unwrap();
    until("the load runs", PATIENCE, || dev.path("ready").exists());
    let began = Instant::now();
    let output = run(&dev, &format!("settings set {value} --try 30s --json"));
    let (took, finding) = (began.elapsed(), last(&output)["finding"].clone());
    std::fs::write(dev.path("stop"), "").unwrap();
    shell.wait().unwrap();
    figures(format_args!("{value}: taken back after {took:.1?}: {finding}"));
    assert_eq!(finding["verdict"], json!("harmful"), "{finding}");
    finding["figures"].to_string()
}

#[test]
#[ignore = "long"]
fn a_limit_that_ends_the_leases_of_jobs_is_taken_back() {
    let script = r#"$S address create a --order none --lease 500ms --attempts 100 >/dev/null
        seq 2000 | $S send a - >/dev/null
        $S recv a --parallel 20 --exec 'sleep 1; touch ready' 2>/dev/null &
        until [ -e stop ]; do sleep 0.1; done; kill $!; wait"#;
    assert!(taken_back_beside(script, "consumer.lease_max=100ms").contains("leases ran out"));
}
