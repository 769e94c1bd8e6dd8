//! The promises of `recv --exec`, tried with generated programs.

use std::{
    fs::{self, File},
    process::Stdio,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    backup::json,
    cluster::{Dev, Running, exits, fails, fails_as_json, last, lines, ok, signal, until},
    relay::Relay,
};

const LONG: Duration = Duration::from_secs(60);
/// Each message is the program that its job runs.
const RUN_BODY: &str = r#"eval "$(cat)""#;

/// What a program does with SIGTERM.
const TRAPS: [&str; 4] = [":", "trap '' TERM", "trap 'exit 0' TERM", "trap 'exit 1' TERM"];
/// How a program hangs. `./hang` writes its process id to `pids`, and never exits.
const HANGS: [&str; 7] = [
    "exec ./hang",
    "exec <&- >&- 2>&-; ./hang & wait",
    "cat | ./hang & wait",
    "(trap '' TERM; ./hang &); sleep 600 & wait",
    "(setsid ./hang &); sleep 600 & wait",
    "(trap '' TERM; exec setsid env -i ./hang) & wait",
    "./hang & kill -STOP $$",
];

/// A node, and the address `jobs` with these options.
fn start(options: &[&str]) -> Dev {
    let dev = Dev::up();
    ok(&dev.run(&[&["address", "create", "jobs"], options].concat()));
    ok(&dev.run(&["group", "create", "jobs", "default"]));
    fs::write(dev.path("hang"), "#!/bin/sh\necho $$ >>pids\nexec sleep 600\n").unwrap();
    let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(dev.path("hang"), executable).unwrap();
    dev
}

fn send(dev: &Dev, programs: &[String]) {
    ok(&dev.pipe(&["send", "jobs", "-"], programs.join("\n").as_bytes()));
}

/// Sends every combination of trap and hang, and starts a worker that runs all of them at once.
fn hanging_worker(dev: &Dev, options: &[&str]) -> (Running, usize) {
    let with = |trap| HANGS.iter().map(move |hang| format!("{trap}; {hang}"));
    let programs: Vec<String> = TRAPS.iter().flat_map(with).collect();
    send(dev, &programs);
    let count = programs.len().to_string();
    let words = ["recv", "jobs", "--json", "--exec", RUN_BODY, "--parallel", &count, "-n", &count];
    let mut worker = dev.command(&[&words, options].concat());
    // Not the test's own output, which a process that survives would keep open.
    worker.stdout(File::create(dev.path("reports")).unwrap()).stderr(Stdio::null());
    let worker = Running(worker.spawn().unwrap());
    until("all jobs hang", LONG, || pids(dev).len() == programs.len());
    (worker, programs.len())
}

fn pids(dev: &Dev) -> Vec<String> {
    fs::read_to_string(dev.path("pids")).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Number of `./hang` processes that have not exited.
fn running(dev: &Dev) -> usize {
    count_by_state(dev, |stat| !stat.contains(") Z "))
}

fn halted(dev: &Dev) -> usize {
    count_by_state(dev, |stat| stat.contains(") T "))
}

fn count_by_state(dev: &Dev, counts: impl Fn(&str) -> bool) -> usize {
    let stats =
        pids(dev).into_iter().flat_map(|pid| fs::read_to_string(format!("/proc/{pid}/stat")));
    stats.filter(|stat| counts(stat)).count()
}

/// In the order in which they were started: the guard, then the jobs.
fn children(worker: &Running) -> Vec<i32> {
    let parent = format!("PPid:\t{}\n", worker.pid());
    let status = |pid: &i32| fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let all = fs::read_dir("/proc").unwrap().flatten();
    let all = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut children: Vec<i32> = all.filter(|pid| status(pid).contains(&parent)).collect();
    children.sort_by_key(|pid| status(pid).starts_with("Name:\tsh\n"));
    children
}

fn results(dev: &Dev) -> Vec<String> {
    let reports = fs::read_to_string(dev.path("reports")).unwrap();
    let reports = reports.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    reports.filter_map(|report| Some(report["result"].as_str()?.to_owned())).collect()
}

/// Receives `count` messages and returns their attempts.
fn attempts(dev: &Dev, count: usize) -> Vec<Value> {
    let again = dev.run(&["recv", "jobs", "--json", "--timeout", "60s", "-n", &count.to_string()]);
    ok(&again);
    crate::cluster::column(&again, "attempt")
}

#[test]
fn jobs_that_a_stopping_worker_ends_are_gone_and_come_again_without_a_failure() {
    let dev = start(&[]);
    let (worker, count) = hanging_worker(&dev, &["--grace", "0"]);
    signal(worker.pid(), Signal::TERM);
    assert_eq!(worker.code(), Some(130));
    assert_eq!(running(&dev), 0);
    assert_eq!(results(&dev), vec!["given back"; count]);
    assert_eq!(attempts(&dev, count), vec![1; count]);
}

#[test]
fn jobs_end_with_a_killed_worker() {
    let dev = start(&[]);
    let (worker, _) = hanging_worker(&dev, &[]);
    signal(worker.pid(), Signal::KILL);
    until("all jobs have ended", LONG, || running(&dev) == 0);
}

#[test]
fn jobs_that_time_out_are_gone_and_count_a_failure() {
    let dev = start(&["--attempts", "1"]);
    let (worker, count) = hanging_worker(&dev, &["--job-timeout", "3s"]);
    assert_eq!(worker.code(), Some(1));
    assert_eq!(running(&dev), 0);
    let dead = dev.run(&["dlq", "ls", "jobs", "--reason", "timed out after 3 s", "--json"]);
    assert_eq!(last(&dead)["messages"], count);
}

#[test]
fn jobs_end_with_the_longest_lease() {
    let dev = start(&["--lease", "3s"]);
    ok(&dev.run(&["settings", "set", "consumer.lease_max=4s"]));
    let (worker, count) = hanging_worker(&dev, &[]);
    assert_eq!(worker.code(), Some(1));
    assert_eq!(running(&dev), 0);
    assert_eq!(results(&dev), vec!["lease lost"; count]);
    assert_eq!(attempts(&dev, count), vec![2; count]);
}

#[test]
fn jobs_end_with_their_lease_while_the_node_or_the_worker_is_frozen() {
    for freezes_node in [true, false] {
        let dev = start(&["--lease", "3s"]);
        let (worker, count) = hanging_worker(&dev, &[]);
        let frozen = if freezes_node { dev.pid() } else { worker.pid() };
        signal(frozen, Signal::STOP);
        until("all jobs have ended", LONG, || running(&dev) == 0);
        signal(frozen, Signal::CONT);
        assert_eq!(worker.code(), Some(1));
        assert_eq!(results(&dev), vec!["lease lost"; count]);
        assert_eq!(attempts(&dev, count).len(), count);
    }
}

/// A service manager signals every process of a service. `trap 'exit 0' TERM` looks like success.
#[test]
fn a_job_that_is_signalled_together_with_its_worker_is_not_acknowledged() {
    let dev = start(&[]);
    send(&dev, &["trap 'exit 0' TERM; ./hang & wait".to_owned()]);
    let mut worker = dev.command(&["recv", "jobs", "--exec", RUN_BODY]);
    let worker = Running(worker.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    until("the job hangs", LONG, || running(&dev) == 1);
    [worker.pid()].into_iter().chain(children(&worker)).for_each(|pid| signal(pid, Signal::TERM));
    assert_eq!(worker.code(), Some(130));
    assert_eq!(running(&dev), 0);
    assert_eq!(attempts(&dev, 1), [1]);
}

#[test]
fn only_exit_code_zero_acknowledges_and_no_other_blocks_the_queue() {
    let dev = start(&["--attempts", "1"]);
    // The codes of a missing command come first.
    let codes: Vec<u32> = (126..=255).chain(0..126).collect();
    send(&dev, &codes.iter().map(|code| format!("exit {code}")).collect::<Vec<_>>());
    let worked = dev.run(&["recv", "jobs", "--json", "-n", "256", "--exec", RUN_BODY]);
    fails_as_json(&worked, 1, "command_failed", &["255 of 256"]);
    for report in &lines(&worked)[..256] {
        let expected = if report["exit_code"] == 0 { "acknowledged" } else { "failed" };
        assert_eq!(report["result"], expected, "{report}");
    }
    assert_eq!(last(&dev.run(&["dlq", "ls", "jobs", "--json"]))["messages"], 255);
}

#[test]
fn a_missing_command_counts_no_failure() {
    let dev = start(&["--attempts", "1"]);
    for count in [1, 40] {
        send(&dev, &vec!["a".to_owned(); count]);
        exits(&dev.run(&["recv", "jobs", "--exec", "./missing"]), 2);
        assert_eq!(attempts(&dev, count), vec![1; count]);
    }
    send(&dev, &["a".to_owned()]);
    fails(
        &dev.run(&["recv", "jobs", "--exec", "./missing", "--job-timeout", "900ms"]),
        2,
        &["`|| exit 1`"],
    );
    exits(&dev.run(&["recv", "jobs", "-n", "1", "--exec", "./missing || exit 1"]), 1);
}

#[test]
fn what_a_failed_job_leaves_behind_is_stopped_before_its_retry() {
    let dev = start(&[]);
    send(&dev, &["(setsid ./hang &); until test -s pids; do :; done; exit 1".to_owned()]);
    exits(&dev.run(&["recv", "jobs", "-n", "1", "--exec", RUN_BODY]), 1);
    assert_eq!((pids(&dev).len(), running(&dev)), (1, 0));
}

/// Starts a worker whose job ignores SIGTERM and writes to `ticks` without a pause.
fn ticking_worker(dev: &Dev, options: &[&str]) -> Running {
    send(dev, &["trap '' TERM; echo $$ >>pids; while :; do echo >>ticks; done".to_owned()]);
    let mut worker = dev.command(&[&["recv", "jobs", "--exec", RUN_BODY], options].concat());
    let worker = Running(worker.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    until("the job runs", LONG, || running(dev) == 1);
    worker
}

#[test]
fn the_job_of_a_frozen_worker_has_ended_when_the_next_attempt_begins() {
    let dev = start(&["--lease", "8s"]);
    let worker = ticking_worker(&dev, &[]);
    signal(worker.pid(), Signal::STOP);
    ok(&dev.run(&["recv", "jobs", "-n", "1", "--timeout", "60s", "--exec", "wc -c <ticks >seen"]));
    until("the job has ended", LONG, || running(&dev) == 0);
    let seen: u64 = fs::read_to_string(dev.path("seen")).unwrap().trim().parse().unwrap();
    assert_eq!(fs::metadata(dev.path("ticks")).unwrap().len(), seen);
}

/// Starts a ticking worker that reaches the node only through a proxy.
fn worker_behind_a_proxy(dev: &Dev) -> (Running, Relay) {
    let relay = Relay::to(dev.node("client"));
    // Otherwise the worker learns another way to the node.
    let config = fs::read_to_string(dev.node("config")).unwrap();
    let advertised = format!("[advertise]\nclient = \"{}\"\n", relay.address);
    fs::write(dev.node("config"), config + &advertised).unwrap();
    dev.crash_and_start();
    let keyring = dev.cluster()["keyring"].as_str().unwrap().to_owned();
    (ticking_worker(dev, &["--servers", &relay.address, "--keyring", &keyring]), relay)
}

/// Checks that another worker gets nothing, for longer than it takes to notice a dead one.
fn assert_job_is_kept(dev: &Dev) {
    let rival = dev.run(&["recv", "jobs", "--timeout", "5s"]);
    assert_eq!((rival.status.code(), &rival.stdout[..]), (Some(0), &b""[..]));
    assert_eq!((running(dev), halted(dev), pids(dev).len()), (1, 0, 1));
}

#[test]
fn the_job_of_a_worker_that_is_cut_off_has_ended_when_the_next_attempt_begins() {
    let dev = start(&["--lease", "8s"]);
    let (_worker, relay) = worker_behind_a_proxy(&dev);
    relay.cut();
    ok(&dev.run(&["recv", "jobs", "-n", "1", "--timeout", "60s", "--exec", "wc -c <ticks >seen"]));
    until("the job has ended", LONG, || running(&dev) == 0);
    let seen: u64 = fs::read_to_string(dev.path("seen")).unwrap().trim().parse().unwrap();
    assert_eq!(fs::metadata(dev.path("ticks")).unwrap().len(), seen);
}

#[test]
fn a_job_runs_on_and_keeps_its_lease_when_its_proxy_fails() {
    let dev = start(&["--lease", "10m"]);
    let (_worker, relay) = worker_behind_a_proxy(&dev);
    relay.cut();
    assert_job_is_kept(&dev);
}

/// The lease is longer than the test's patience.
#[test]
fn the_job_of_a_killed_worker_returns_without_waiting_for_its_lease() {
    let dev = start(&["--lease", "10m"]);
    let worker = ticking_worker(&dev, &[]);
    signal(worker.pid(), Signal::KILL);
    assert_eq!(attempts(&dev, 1), [2]);
}

#[test]
fn the_guard_reports_the_death_of_a_worker_behind_a_proxy() {
    let dev = start(&["--lease", "10m"]);
    let (worker, _relay) = worker_behind_a_proxy(&dev);
    signal(worker.pid(), Signal::KILL);
    assert_eq!(attempts(&dev, 1), [2]);
    assert_eq!(running(&dev), 0);
}

/// Promise P2. The worker gives its connection up after 10 s, which the node sees only later.
#[test]
fn a_job_runs_on_while_its_node_is_frozen_or_restarts() {
    let dev = start(&["--lease", "10m"]);
    let worker = ticking_worker(&dev, &[]);
    let sockets = || {
        let all = fs::read_dir(format!("/proc/{}/fd", worker.pid())).unwrap().flatten();
        let targets = all.flat_map(|entry| fs::read_link(entry.path()));
        targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count()
    };
    let before = sockets();
    signal(dev.pid(), Signal::STOP);
    until("the worker tries another connection", LONG, || sockets() > before);
    // The node then has only the last frames of the old connection.
    signal(worker.pid(), Signal::STOP);
    signal(dev.pid(), Signal::CONT);
    assert_job_is_kept(&dev);
    signal(worker.pid(), Signal::CONT);
    dev.crash_and_start();
    assert_job_is_kept(&dev);
}

#[test]
fn a_worker_whose_guard_is_killed_stops_its_job_and_counts_no_failure() {
    let dev = start(&["--lease", "10m"]);
    let worker = ticking_worker(&dev, &[]);
    signal(children(&worker)[0], Signal::KILL);
    until("the job has ended", LONG, || running(&dev) == 0);
    assert_eq!((worker.code(), attempts(&dev, 1)), (Some(7), vec![1.into()]));
}

#[test]
fn a_job_ends_when_its_guard_is_killed_during_an_outage() {
    let dev = start(&["--lease", "10m"]);
    let mut worker = ticking_worker(&dev, &[]);
    signal(dev.pid(), Signal::KILL);
    signal(children(&worker)[0], Signal::KILL);
    until("the job has ended", LONG, || running(&dev) == 0);
    until("its exit", Duration::from_secs(25), || worker.0.try_wait().unwrap().is_some());
    assert_eq!(worker.0.wait().unwrap().code(), Some(7));
}

/// Promise P3. Found bug: what was delivered to a frozen worker started right beside the next.
#[test]
fn the_jobs_of_a_worker_that_was_frozen_keep_the_rate_of_their_group() {
    let dev = start(&[]);
    json(&dev, "group set jobs default --rate 1/s");
    let words = ["recv", "jobs", "--exec", "date +%s.%N >>starts", "--parallel", "8", "-n", "4"];
    let worker = Running(dev.command(&words).spawn().unwrap());
    let starts = || -> Vec<f64> {
        let text = fs::read_to_string(dev.path("starts")).unwrap_or_default();
        text.lines().map(|line| line.parse().unwrap()).collect()
    };
    let group = || json(&dev, "group ls jobs")["groups"][0].clone();
    send(&dev, &["first".into()]);
    until("the first job is settled", LONG, || group()["lag_messages"] == 0);
    signal(worker.pid(), Signal::STOP);
    send(&dev, &vec!["later".into(); 3]);
    until("a delivery has waited", LONG, || group()["lag_seconds"].as_f64() > Some(2.5));
    let thawed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
    signal(worker.pid(), Signal::CONT);
    assert_eq!(worker.code(), Some(0));
    // A loaded machine can delay any job, but let none start early.
    let later = Vec::from_iter(starts()[1..].iter().map(|at| at - thawed));
    assert!(later.len() == 3 && later.iter().zip(0..).all(|(at, n)| *at >= n.into()), "{later:?}");
}

/// Regression test: it waited 30 s for the settlement, whatever signals it got.
#[test]
fn a_worker_that_is_stopped_during_an_outage_soon_exits() {
    let dev = start(&["--lease", "10m"]);
    let mut worker = ticking_worker(&dev, &["--grace", "0s"]);
    signal(dev.pid(), Signal::KILL);
    signal(worker.pid(), Signal::TERM);
    until("its exit", Duration::from_secs(25), || worker.0.try_wait().unwrap().is_some());
    assert_eq!(running(&dev), 0);
}

/// The lease is longer than the test's patience, and `recv` gives up only after 10 s.
#[test]
fn a_worker_that_is_locked_out_stops_its_job() {
    let rotate = "access rotate shop --overlap 0 --out new.keyring";
    for (command, is_away) in [("access disable shop", false), (rotate, false), (rotate, true)] {
        let dev = start(&["--lease", "10m"]);
        json(&dev, "access add shop --allow use:jobs --out shop.keyring");
        let mut worker = ticking_worker(&dev, &["--keyring", "shop.keyring"]);
        if is_away {
            // The node then cannot tell it, and rejects only its next connection.
            signal(worker.pid(), Signal::STOP);
            dev.crash_and_start();
        }
        json(&dev, command);
        signal(worker.pid(), Signal::CONT);
        until("the job has ended", Duration::from_secs(8), || running(&dev) == 0);
        assert_eq!(worker.0.try_wait().unwrap(), None, "it still waits for a new keyring");
    }
}

#[test]
fn a_job_outlasts_the_end_of_a_token_that_its_worker_has_replaced() {
    let dev = start(&[]);
    json(&dev, "access add shop --allow use:jobs --out shop.keyring");
    send(&dev, &["echo $$ >>pids; until test -e done; do sleep 0.05; done".to_owned()]);
    let words = ["recv", "jobs", "-n", "1", "--keyring", "shop.keyring", "--exec", RUN_BODY];
    let worker = Running(dev.command(&words).spawn().unwrap());
    until("the job runs", LONG, || running(&dev) == 1);
    fs::copy(dev.path("shop.keyring"), dev.path("old.keyring")).unwrap();
    json(&dev, "access rotate shop --overlap 8s --out new.keyring");
    fs::rename(dev.path("new.keyring"), dev.path("shop.keyring")).unwrap();
    let peek = ["recv", "jobs", "--peek", "--keyring", "old.keyring"];
    until("the old token has ended", LONG, || dev.run(&peek).status.code() == Some(4));
    File::create(dev.path("done")).unwrap();
    assert_eq!((worker.code(), pids(&dev).len()), (Some(0), 1));
}

#[test]
fn an_idle_worker_says_what_other_workers_hold() {
    let dev = start(&[]);
    json(&dev, "send jobs one");
    let _holder = Running(dev.command(&["recv", "jobs", "--exec", "sleep 600"]).spawn().unwrap());
    until("the job is leased", LONG, || {
        json(&dev, "address info jobs")["groups"][0]["leased"] == 1
    });
    let idle = dev.run(&["recv", "jobs", "--idle-timeout", "1s"]);
    let said = String::from_utf8_lossy(&idle.stderr);
    assert!(idle.status.success() && said.contains("has 1 message leased"), "{said}");
}

#[test]
fn a_timeout_without_a_connection_does_not_claim_that_nothing_is_left() {
    let disable = |dev: &Dev| ok(&dev.run(&["access", "disable", "shop"]));
    let kill = |dev: &Dev| signal(dev.pid(), Signal::KILL);
    let freeze = |dev: &Dev| signal(dev.pid(), Signal::STOP);
    type Fault = fn(&Dev);
    let cases: [(Fault, &str, i32); 3] = [
        (kill, "--idle-timeout 5s --exec true", 3),
        (freeze, "--idle-timeout 5s", 3),
        (disable, "--timeout 8s", 4),
    ];
    for (fault, options, code) in cases {
        let dev = start(&[]);
        json(&dev, "access add shop --allow use:jobs --out shop.keyring");
        let words = format!("recv jobs --keyring shop.keyring {options}");
        let worker = Running(dev.command(&words.split(' ').collect::<Vec<_>>()).spawn().unwrap());
        until("the worker has joined", LONG, || {
            json(&dev, "group info jobs default")["consumers"][0].is_object()
        });
        fault(&dev);
        assert_eq!(worker.code(), Some(code), "{options}");
    }
}

#[test]
fn one_silent_shard_of_several_is_not_taken_for_an_empty_one() {
    let dev = Dev::up_with(5, &["--shards", "8"]);
    let shards = json(&dev, "placement ls")["shards"].as_array().unwrap().clone();
    let lost_with = |pair: [u64; 2], shard: &Value| {
        let replicas = shard["intended"].as_array().unwrap();
        pair.iter().all(|node| replicas.contains(&(*node).into()))
    };
    // Two nodes take the majority of one shard, and leave that of another.
    let mut pairs = (2..=5).flat_map(|a| (a + 1..=5).map(move |b| [a, b]));
    let (pair, lost, spared) = pairs
        .find_map(|pair| {
            let find = |is_lost| shards.iter().find(|it| lost_with(pair, it) == is_lost);
            Some((pair, &find(true)?["id"], &find(false)?["id"]))
        })
        .expect("the shards have different replicas");
    for (address, shard) in [("shop.lost", lost), ("shop.spared", spared)] {
        json(&dev, &format!("group create {address} default"));
        json(&dev, &format!("address move {address} --to {shard}"));
    }
    json(&dev, "address create spread --order none --shards 8");
    let server = dev.node_of(1, "client");
    let recv = |address| ["recv", address, "--idle-timeout", "8s", "--servers", &server];
    let workers =
        ["shop.>", "shop.spared"].map(|it| Running(dev.command(&recv(it)).spawn().unwrap()));
    until("the workers have joined", LONG, || {
        let joined = |of| json(&dev, &format!("group info {of} default"))["consumers"].clone();
        joined("shop.lost")[0].is_object() && joined("shop.spared")[1].is_object()
    });
    pair.iter().for_each(|node| ok(&dev.run(&["dev", "kill", &node.to_string()])));
    assert_eq!(workers.map(Running::code), [Some(3), Some(0)]);
    for line in ["address ls --sort bytes", "address info shop.lost", "group ls shop.lost"] {
        let words = Vec::from_iter(line.split(' ').chain(["--json", "--servers", &server]));
        let output = dev.run(&words);
        crate::cluster::exits(&output, 10);
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains(&format!("\"silent_shards\":[{lost}]")), "{text}");
    }
    crate::cluster::exits(
        &dev.run(&["address", "purge", "spread", "--dry-run", "--servers", &server]),
        3,
    );
}

#[test]
fn a_worker_says_how_many_messages_a_limit_holds_back() {
    let dev = start(&[]);
    json(&dev, "group set jobs default --rate 1");
    send(&dev, &vec!["a".to_owned(); 200]);
    let output = dev.run(&["recv", "jobs", "--idle-timeout", "200ms"]);
    ok(&output);
    let left = 200 - String::from_utf8_lossy(&output.stdout).lines().count();
    let note = format!("has a limit, and still {left} messages waiting");
    assert!(String::from_utf8_lossy(&output.stderr).contains(&note), "{output:?}");
}

#[test]
fn a_timeout_names_a_lockout_during_a_job() {
    let dev = start(&[]);
    json(&dev, "access add shop --allow use:jobs --out shop.keyring");
    let worker = ticking_worker(&dev, &["--keyring", "shop.keyring", "--idle-timeout", "5s"]);
    json(&dev, "access disable shop");
    assert_eq!(worker.code(), Some(4));
    exits(&dev.run(&["recv", "jobs", "--idle-timeout", "0"]), 2);
}

#[test]
fn one_node_may_stop_at_a_time_and_a_worker_without_a_majority_says_why_it_waits() {
    let dev = Dev::up_with(3, &["--shards", "2"]);
    json(&dev, "group create jobs default");
    // A new cluster spreads its leaders, and each of them must first hear from its replicas.
    until("a node may stop", LONG, || {
        crate::cluster::last(&dev.run(&["node", "ok-to-stop", "2", "--json"]))["ok_to_stop"] == true
    });
    let refused = dev.run(&["node", "ok-to-stop", "3", "--json"]);
    crate::cluster::fails_as_json(&refused, 1, "too_few_nodes", &["node 2 may stop"]);
    json(&dev, "node ok-to-stop 2 --undo");
    until("another node may stop", LONG, || dev.run(&["node", "ok-to-stop", "3"]).status.success());
    let (server, log) = (dev.node_of(1, "client"), dev.path("worker.log"));
    let mut command = dev.command(&["recv", "jobs", "--servers", &server]);
    let _worker = Running(command.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap());
    until("the worker has joined", LONG, || {
        json(&dev, "group info jobs default")["consumers"][0].is_object()
    });
    ["2", "3"].iter().for_each(|node| ok(&dev.run(&["dev", "kill", node])));
    until("the worker has said why it waits", LONG, || {
        std::fs::read_to_string(&log).unwrap().contains("no majority of the cluster")
    });
}
