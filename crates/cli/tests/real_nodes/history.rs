//! The history with real processes: timeline, past status, traces, overrides, and what survives.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader},
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::{
    Dev, column, ended, exits, fails, figures, last, lines, ok, read_lines, signal, until,
};

const PATIENCE: Duration = Duration::from_secs(30);

fn events(dev: &Dev, words: &[&str]) -> Vec<Value> {
    lines(&dev.run(&[&["events", "--json"], words].concat()))
}

fn wait_for(dev: &Dev, words: &str) -> Value {
    let find = || {
        events(dev, &[]).into_iter().find(|event| event["text"].as_str().unwrap().contains(words))
    };
    until(words, PATIENCE, || find().is_some());
    find().unwrap()
}

fn kill(dev: &Dev, node: u16) {
    let pid = dev.pid_of(node);
    signal(pid, Signal::KILL);
    ended(pid, PATIENCE);
}

#[test]
fn the_history_survives_the_death_of_all_nodes_and_the_loss_of_a_disk() {
    let dev = Dev::up_with(3, &["--shards", "2"]);
    ok(&dev.run(&[
        "settings",
        "set",
        "consumer.lease_max=1h",
        "--servers",
        &dev.node_of(3, "client"),
    ]));
    let changed = wait_for(&dev, "consumer.lease_max changed: 12h -> 1h");
    assert_eq!(wait_for(&dev, "setting set")["node"], 3);
    let journal = Path::new(&dev.node_of(1, "data")).join("journal");
    let early_views = fs::read(journal.join("views-00000001")).unwrap();
    kill(&dev, 3);
    let lost = wait_for(&dev, "node 3 cannot be reached");
    let (before, after) = (wait_for(&dev, "node 3 is dead"), lost["time"].as_str().unwrap());
    assert!(changed["time_ms"].as_u64() <= before["time_ms"].as_u64());
    let past = dev.run(&["status", "--at", after, "--json"]);
    assert_eq!(read_lines(&past)[0]["nodes"][2]["state"], "dead");
    let diff =
        lines(&dev.run(&["events", "diff", changed["time"].as_str().unwrap(), after, "--json"]));
    assert!(diff[0]["changes"].to_string().contains("node 3"), "{diff:?}");

    // A journal whose views end before the outage must not show it as healthy.
    let mut problems = Vec::new();
    until("the problem of both nodes", PATIENCE, || {
        problems = events(&dev, &["--kind", "problem", "--data", journal.to_str().unwrap()]);
        problems.retain(|it| it["text"].as_str().unwrap().starts_with("node 3 cannot be"));
        problems.len() >= 2
    });
    let copy = dev.path("copy");
    fs::create_dir(&copy).unwrap();
    for file in fs::read_dir(&journal).unwrap().flatten() {
        fs::write(copy.join(file.file_name()), fs::read(file.path()).unwrap_or_default()).unwrap();
    }
    fs::write(copy.join("views-00000001"), early_views).unwrap();
    let later = format!("{:.3}", (problems[1]["time_ms"].as_f64().unwrap() + 2.0) / 1e3);
    let past = dev.run(&["status", "--at", &later, "--data", copy.to_str().unwrap()]);
    fails(&past, 1, &["lacks the views of node"]);

    kill(&dev, 2);
    assert_eq!(
        last(&dev.run(&["override", "pause-placement", "--json"]))["in_force"][0],
        "placement"
    );
    let known =
        |words: &[&str]| events(&dev, words).iter().map(Value::to_string).collect::<BTreeSet<_>>();
    let all = known(&[]);
    kill(&dev, 1);
    let past = dev.run(&["status", "--at", "now", "--json", "--data", &dev.node_of(1, "data")]);
    assert!(
        read_lines(&past)
            .iter()
            .all(|it| it["seen_by"].is_null() || it["uncertain_since"].is_string())
    );
    fails(&dev.run(&["events", "--data", "/dev"]), 7, &["journal"]);
    assert!(known(&["--data", &dev.node_of(1, "data")]).is_superset(&all));

    fs::remove_dir_all(dev.node_of(3, "data")).unwrap();
    let directory = dev.directory();
    let _starts = ["1", "2", "3"].map(|node| {
        crate::cluster::Running(
            dev.command(&[
                "node",
                "--config",
                directory.join(format!("node-{node}/node.toml")).to_str().unwrap(),
            ])
            .stderr(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap(),
        )
    });
    wait_for(&dev, "its previous process was killed");
    until("the history on the new disk", PATIENCE, || {
        known(&["--servers", &dev.node_of(3, "client")]).is_superset(&all)
    });
    assert_eq!(last(&dev.run(&["override", "ls", "--json"]))["in_force"][0], "placement");
    let replay = last(&dev.run(&["route", "replay", "--json"]));
    assert!(replay["steps"].as_u64() > Some(5) && replay["differences"] == 0, "{replay}");
}

#[test]
fn a_trace_outlives_its_message_and_has_none_of_its_content() {
    let dev = Dev::up();
    ok(&dev.run(&["settings", "set", "history.trace_sample=0"]));
    ok(&dev.run(&["settings", "set", "history.trace_slow=never"]));
    let send = |words: &[&str]| {
        column(&dev.run(&[&["send", "a", "top-secret", "--json"], words].concat()), "id").remove(0)
    };
    let (traced, plain) = (send(&["--trace"]), send(&[]));
    ok(&dev.run(&["recv", "a", "-n", "2"]));
    let trace = last(&dev.run(&["trace", traced.as_str().unwrap(), "--json"]));
    let steps: Vec<&Value> =
        trace["steps"].as_array().unwrap().iter().map(|step| &step["step"]).collect();
    assert_eq!(steps, ["accepted", "durable", "delivered", "acknowledged"]);
    fails(&dev.run(&["trace", plain.as_str().unwrap()]), 1, &["--trace"]);
    exits(&dev.run(&["trace", "nonsense"]), 2);
    assert!(!format!("{:?}", events(&dev, &["--kind", "all"])).contains("top-secret"));
}

#[test]
fn output_that_cannot_be_written_is_a_failure() {
    let dev = Dev::up();
    for words in [&["events", "--json"][..], &["events", "--follow", "--since", "1h"], &["status"]]
    {
        let full = fs::File::options().write(true).open("/dev/full").unwrap();
        fails(&dev.command(words).stdout(full).output().unwrap(), 6, &["standard output"]);
    }
}

#[test]
#[ignore = "long"]
fn an_event_is_visible_from_another_node_within_two_seconds() {
    let dev = Dev::up_with(3, &["--shards", "2"]);
    let follow = [
        "events",
        "--follow",
        "--since",
        "1h",
        "--kind",
        "override",
        "--json",
        "--servers",
        &dev.node_of(3, "client"),
    ];
    let mut follower =
        crate::cluster::Running(dev.command(&follow).stdout(Stdio::piped()).spawn().unwrap());
    let mut output = BufReader::new(follower.0.stdout.take().unwrap()).lines();
    let mut delays: Vec<Duration> = (0..100)
        .map(|_| {
            let began = Instant::now();
            ok(&dev.run(&["override", "freeze-routes", "--servers", &dev.node_of(1, "client")]));
            assert!(output.next().unwrap().unwrap().contains("routes are frozen"));
            began.elapsed()
        })
        .collect();
    delays.sort_unstable();
    figures(format_args!(
        "from a command to `events --follow` on another node: median {:?}, p99 {:?}",
        delays[50], delays[98]
    ));
    assert!(delays[98] < Duration::from_secs(2));
}

#[test]
fn every_deletion_has_a_count_and_ends_the_traces_of_its_messages() {
    let dev = Dev::up();
    let run = |line: &str| dev.run(&line.split(' ').collect::<Vec<_>>());
    // Address, what happens before and after five messages are sent, cause, and the last step.
    let stories = [
        ("a", "", "address purge a --yes", "purge", "purged"),
        ("b", "", "address rm b --yes", "address_removal", "deleted"),
        (
            "c",
            "group create c g;group create c h",
            "recv c --group h -n 5;group rm c g --yes",
            "group_removal",
            "skipped",
        ),
        ("d", "group create d g", "group seek d g --to end --discard --yes", "seek", "skipped"),
        ("e", "", "group create e g --from end --discard --yes", "first_group", "skipped"),
        (
            "f",
            "address set f --min-age 1h",
            "recv f -n 5;address set f --min-age 0 --discard --yes",
            "min_age",
            "deleted",
        ),
    ];
    let traces = stories.map(|(address, before, after, ..)| {
        ok(&run(&format!("address create {address}")));
        before.split_terminator(';').for_each(|line| ok(&run(line)));
        ok(&run(&format!("send {address} x --count 4")));
        let id = column(&run(&format!("send {address} x --trace --json")), "id").remove(0);
        after.split(';').for_each(|line| ok(&run(line)));
        let mut trace = dev.command(&["trace", id.as_str().unwrap(), "--json"]);
        trace.stdout(Stdio::piped()).spawn().unwrap()
    });
    for ((address, _, _, cause, step), trace) in stories.into_iter().zip(traces) {
        let recorded = events(&dev, &["--kind", "deleted", "--address", address]);
        let [event] = &recorded[..] else { panic!("{recorded:?}") };
        let counted = &event["fields"]["messages"];
        assert!(counted["cause"] == cause && counted["deleted"] == 5, "{event}");
        assert_eq!(counted["skipped"], if step == "skipped" { 5 } else { 0 }, "{event}");
        let trace = last(&trace.wait_with_output().unwrap());
        let end = trace["steps"].as_array().unwrap().last().unwrap();
        assert!(end["step"] == step && end["cause"] == cause, "{trace}");
    }

    ok(&run("address create many --order none --shards 2 --attempts 1"));
    ok(&run("send many x --count 40"));
    exits(&run("recv many -n 3 --exec false"), 1);
    ok(&run("dlq purge many --yes"));
    ok(&run("address purge many --yes"));
    let timeline = String::from_utf8(run("events --address many").stdout).unwrap();
    let dead: u64 = events(&dev, &["--kind", "deleted", "--address", "many.dlq"])
        .iter()
        .filter_map(|event| event["fields"]["messages"]["deleted"].as_u64())
        .sum();
    assert!(dead == 3 && timeline.contains("deleted 37 messages of many in"), "{timeline}");
    until("the metrics", PATIENCE, || {
        let metric = |name| crate::cluster::metric(&dev, 1, name) as u64;
        ["swarmmq_messages_deleted_total", "swarmmq_queue_depth"].map(metric) == [70, 0]
    });
}
