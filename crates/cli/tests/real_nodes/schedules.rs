//! Schedules in the cluster and in several processes: no tick twice or early, and none missed.

use std::{
    io::{BufRead, BufReader, Lines},
    process::{ChildStdout, Stdio},
    time::{Duration, Instant, SystemTime},
};

use rustix::process::Signal;
use serde_json::{Value, json};
use swarmmq_protocol::{split_mix::mix, time::parse_rfc3339};

use crate::{
    clocks::shifted_clock,
    cluster::{Dev, Running, fails, fails_as_json, figures, lines, ok, signal, until},
    job_commands::{text, words},
    nodes::PATIENCE,
    scheduling::{receive, run},
};
use swarmmq_protocol::time::{WallTime, rfc3339};

const DAY_S: i64 = 86_400;

/// A running `schedule`, and what it prints.
struct Process(Running, Lines<BufReader<ChildStdout>>);

impl Process {
    fn start(dev: &Dev, rest: &[&str], has_wrong_clock: bool) -> Self {
        let mut command = dev.command(&[&["schedule", "ticks", "--json"], rest].concat());
        command.envs(has_wrong_clock.then(|| ("LD_PRELOAD", dev.path("clock.so"))));
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let printed = BufReader::new(child.stdout.take().unwrap()).lines();
        Self(Running(child), printed)
    }

    /// The second of the next tick that it reports.
    fn tick(&mut self) -> u64 {
        let line: Value = serde_json::from_str(&self.1.next().unwrap().unwrap()).unwrap();
        second_of(&line["tick"])
    }

    fn pass(&mut self, second: u64) {
        while self.tick() < second {}
    }
}

fn second_of(time: &Value) -> u64 {
    parse_rfc3339(time.as_str().unwrap()).unwrap().0 / 1_000
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// The ticks that the address has, in its order.
fn stored(dev: &Dev) -> Vec<u64> {
    let output = dev.run(&["recv", "ticks", "--peek", "--json"]);
    ok(&output);
    lines(&output).iter().map(|it| second_of(&it["headers"]["swarmmq-tick"])).collect()
}

/// Kills processes and nodes at random. The clock of one process jumps by days.
fn three_processes_with_kills(time: Duration) {
    let (dev, began) = (Dev::up_with(3, &[]), Instant::now());
    let set_ahead = shifted_clock(&dev);
    let start = |at: usize| Process::start(&dev, &["x", "--cron", "* * * * * *"], at == 0);
    let mut processes = [0, 1, 2].map(start);
    let (first, mut last, mut rounds) = (processes[1].tick(), 0, 0);
    while began.elapsed() < time || rounds < 3 {
        let draw = mix(rounds);
        // Further back, it would refuse the certificates.
        set_ahead([2 * DAY_S, -600, 0, 30][rounds as usize % 4]);
        let has_killed_node = rounds % 2 == 0;
        if has_killed_node {
            signal(dev.pid_of(1 + (draw >> 8) as u16 % 3), Signal::KILL);
        }
        let victim = (draw >> 32) as usize % 3;
        signal(processes[victim].0.pid(), Signal::KILL);
        processes[victim] = start(victim);
        last = processes[victim].tick();
        processes.iter_mut().for_each(|process| process.pass(last + 1));
        let (newest, now) = (stored(&dev).into_iter().max(), now_s());
        assert!(newest <= Some(now), "the tick {newest:?} is ready at {now}");
        if has_killed_node {
            ok(&dev.run(&["dev", "up"]));
        }
        rounds += 1;
    }
    let mut ticks = stored(&dev);
    ticks.retain(|tick| (first..=last).contains(tick));
    ticks.sort_unstable();
    assert_eq!(ticks, Vec::from_iter(first..=last));
    figures(format_args!("{} ticks through {rounds} killed processes", ticks.len()));
}

#[test]
fn each_tick_is_stored_once_through_kills_and_a_wrong_clock() {
    three_processes_with_kills(Duration::ZERO);
}

#[test]
fn a_stalled_process_sends_its_ticks_late_and_nothing_frees_their_names() {
    let dev = Dev::up();
    run(&dev, "address create ticks --dedup-window 0");
    // The name makes them one schedule, as during a change of its body and its expression.
    let start = |body, cron| Process::start(&dev, &[body, "--name", "n", "--cron", cron], false);
    let (mut old, mut new) = (start("old", "* * * * * *"), start("new", "*/1 * * * * *"));
    let stalled_at = old.tick();
    signal(old.0.pid(), Signal::STOP);
    new.pass(stalled_at + 3);
    drop(new);
    let early = stored(&dev);
    let name = rfc3339(WallTime((stalled_at + 2) * 1000));
    run(&dev, &format!("message cancel --address ticks --dedup-key n@{name} --yes"));
    run(&dev, "address purge ticks --yes");
    signal(old.0.pid(), Signal::CONT);
    old.pass(stalled_at + 7);
    drop(old);
    let late = stored(&dev);
    assert!(late.iter().all(|tick| !early.contains(tick)), "{early:?} {late:?}");
    let is_sent = |tick| early.contains(&tick) || late.contains(&tick);
    assert!((stalled_at..stalled_at + 7).all(is_sent), "{early:?} {late:?}");
}

#[test]
fn a_process_that_starts_makes_up_for_the_gap_since_the_last_one() {
    let dev = Dev::up();
    // The body is called like a subcommand.
    let start = || Process::start(&dev, &["run", "--name", "n", "--cron", "* * * * * *"], false);
    let first = start().tick();
    until("ticks fall into the gap", PATIENCE, || now_s() > first + 3);
    let (restarted, mut process) = (now_s(), start());
    process.pass(restarted);
    let listed = &run(&dev, "schedule ls")["schedules"][0];
    assert_eq!([&listed["name"], &listed["state"]], ["n", "held"]);
    fails(&dev.run(&words("schedule run n")), 1, &["a process holds"]);
    drop(process);
    let ticks = stored(&dev);
    assert!(ticks.contains(&restarted), "{ticks:?}");
    assert_eq!(ticks, Vec::from_iter(first..first + ticks.len() as u64));
}

#[test]
fn the_cluster_ticks_through_a_crash_until_the_schedule_is_paused() {
    let dev = Dev::up();
    let add = |line| ok(&dev.run(&[&words(line)[..], &["--cron", "* * * * * *"]].concat()));
    add("schedule add pulse ticks x");
    add("schedule add slow other x --skip-overlap --catch-up 5min");
    let listed = |address| run(&dev, &format!("schedule ls {address}"))["schedules"][0].clone();
    until("the first tick", PATIENCE, || listed("ticks")["last"].is_string());
    run(&dev, "dev kill 1");
    let killed = now_s();
    until("ticks fall into the outage", PATIENCE, || now_s() > killed + 1);
    run(&dev, "dev start 1");
    until("it has caught up", PATIENCE, || second_of(&listed("ticks")["last"]) > killed + 2);

    let paused = run(&dev, "schedule pause pulse");
    assert_eq!([&paused["state"], &paused["next"]], [&json!("paused"), &Value::Null]);
    let (ticks, last) = (stored(&dev), second_of(&paused["last"]));
    assert_eq!(ticks, Vec::from_iter(ticks[0]..=last));
    until("ticks fall into the pause", PATIENCE, || now_s() > last + 2);
    assert_eq!(run(&dev, "schedule resume pulse")["state"], "active");
    until("it ticks again", PATIENCE, || second_of(&listed("ticks")["last"]) > last);
    assert!(stored(&dev)[ticks.len()] > last + 2);

    let slow = listed("other");
    assert!(slow["skipped"].as_u64().unwrap() > 0 && slow["catch_up_seconds"] == 300.0, "{slow}");
    assert_eq!(lines(&dev.run(&words("recv other --peek --json"))).len(), 1);
}

#[test]
fn a_schedule_is_found_by_its_name_and_removed_only_after_a_yes() {
    let dev = Dev::up();
    run(&dev, "address create b");
    run(&dev, "access add ann --allow publish:b --out ann.keyring");
    run(&dev, "schedule add yearly a old --cron @yearly");
    let added = run(&dev, "schedule add yearly a new --cron @yearly --time-zone Asia/Tokyo");
    assert!(added["next"].as_str().unwrap().ends_with("-12-31T15:00:00.000Z"), "{added}");
    run(&dev, "schedule run yearly");
    assert_eq!(receive(&dev, "a", 1), ["new"]);

    run(&dev, "schedule add yearly b x --cron @yearly --keyring ann.keyring");
    fails(&dev.run(&words("schedule pause yearly")), 2, &["a, b", "--address"]);
    run(&dev, "access disable ann");
    let table = text(&dev.run(&words("schedule ls")));
    let [_, a, b] = Vec::from_iter(table.lines())[..] else { panic!("{table}") };
    assert!(a.contains("active") && b.contains("revoked") && b.ends_with("ann"), "{table}");

    fails(&dev.run(&words("address rm a")), 1, &["1 schedule"]);
    fails(&dev.run(&words("schedule rm yearly --address a")), 1, &["yearly of a", "--yes"]);
    run(&dev, "schedule rm yearly --address a --yes");
    assert_eq!(run(&dev, "schedule rm yearly --yes")["address"], "b");
    assert_eq!(run(&dev, "schedule ls")["schedules"], json!([]));
    for (line, exit, code) in [
        ("schedule resume yearly --json", 1, "no_such_job"),
        ("schedule add n a x --cron hourly --json", 2, "invalid_schedule"),
        ("schedule --ttl 1h add n a x --cron @daily --json", 2, "usage"),
    ] {
        fails_as_json(&dev.run(&words(line)), exit, code, &[]);
    }
}

#[test]
fn a_bad_schedule_says_so_before_its_first_tick() {
    let dev = Dev::up();
    for (cron, zone, why) in [
        ("0 0 30 2 *", "UTC", "never fires"),
        ("hourly", "UTC", "no cron expression"),
        ("@daily", "Berlin", "no time zone"),
    ] {
        let output =
            dev.run(&["schedule", "a", "x", "--cron", cron, "--time-zone", zone, "--json"]);
        fails_as_json(&output, 2, "invalid_schedule", &[why]);
    }
    fails_as_json(&dev.run(&["address", "info", "a", "--json"]), 1, "no_such_address", &[]);

    run(&dev, "address create wide --order none --shards 2");
    run(&dev, "access add other --allow consume:wide --out other.keyring");
    for (line, exit, code) in [
        ("wide --key k", 2, "invalid_schedule"),
        ("wide --ttl 0", 2, "invalid_schedule"),
        ("new --priority high", 2, "invalid_schedule"),
        ("wide --keyring other.keyring", 4, "not_allowed"),
    ] {
        let line = format!("schedule {line} x --cron @yearly --json");
        fails_as_json(&dev.run(&Vec::from_iter(line.split(' '))), exit, code, &[]);
    }
}

mod by_hand {
    #[test]
    #[ignore = "long"]
    fn for_ten_minutes() {
        super::three_processes_with_kills(std::time::Duration::from_secs(600));
    }
}

/// Found bug: a client stayed with its only node, and so never learned the new time.
#[test]
fn a_schedule_on_a_single_node_follows_a_step_of_the_time() {
    let mut dev = Dev::nothing();
    let set_ahead = shifted_clock(&dev);
    dev.reserve(1);
    let mut up = dev.command(&["dev", "up", "--nodes", "1"]);
    ok(&up.env("LD_PRELOAD", dev.path("clock.so")).output().unwrap());
    let mut process = Process::start(&dev, &["x", "--cron", "* * * * * *", "--ttl", "5s"], false);
    process.tick();
    let step_to = |ahead_s| {
        set_ahead(ahead_s);
        until("the jump is noticed", Duration::from_secs(30), || {
            String::from_utf8_lossy(&dev.run(&["status"]).stdout).contains("have jumped")
        });
        ok(&dev.run(&["clock", "accept", "--yes"]));
        now_s()
    };
    let accepted = step_to(3_600);
    assert!((0..20).any(|_| process.tick() > accepted + 3_000));

    // After a step back, the schedule must not wait until the time reaches its last tick again.
    let returned = step_to(0);
    until("a tick of the right time", Duration::from_secs(30), || {
        let stored = lines(&dev.run(&["recv", "ticks", "--peek", "--json"]));
        let mut ticks = stored.iter().filter_map(|it| it.pointer("/headers/swarmmq-tick"));
        ticks.any(|tick| (returned..returned + 3_000).contains(&second_of(tick)))
    });
}
