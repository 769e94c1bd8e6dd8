//! Real nodes whose wall clocks jump: `clock accept`, and history and backups after a step back.

use std::{
    fs,
    os::unix::fs::FileExt,
    process::Command,
    time::{Duration, SystemTime},
};

use crate::{
    backup::{json, moment, run, stored},
    cluster::{Dev, column, fails, last, lines, ok, read_json, until},
};

const PATIENCE: Duration = Duration::from_secs(30);
const MONTH_S: i64 = 30 * 86_400;

/// A library for `LD_PRELOAD` that adds the seconds in the file `OFFSET` to the wall clock, and the
/// milliseconds in the variable `AHEAD_MS`.
const SHIFTED_CLOCK: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
static int file;
static long long ahead_ns;
__attribute__((constructor)) static void open_file(void) {
    file = open(OFFSET, O_CLOEXEC);
    ahead_ns = getenv("AHEAD_MS") ? atoll(getenv("AHEAD_MS")) * 1000000 : 0;
}
int clock_gettime(clockid_t clock, struct timespec *time) {
    long long seconds = 0;
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME && pread(file, &seconds, 8, 0) == 8) time->tv_sec += seconds;
    if (clock == CLOCK_REALTIME) {
        time->tv_sec += (time->tv_nsec + ahead_ns) / 1000000000;
        time->tv_nsec = (time->tv_nsec + ahead_ns) % 1000000000;
    }
    return result;
}
"#;

/// Builds `clock.so` in the directory of `dev`. Returns what sets the wall clocks of the processes
/// that load it ahead by some seconds.
pub fn shifted_clock(dev: &Dev) -> impl Fn(i64) + use<> {
    let [offset, source, library] = ["offset", "clock.c", "clock.so"].map(|name| dev.path(name));
    let file = fs::File::create(&offset).unwrap();
    fs::write(&source, SHIFTED_CLOCK).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", &format!("-DOFFSET={offset:?}"), "-o"]);
    ok(&compiler.args([&library, &source]).output().unwrap());
    move |seconds| file.write_all_at(&seconds.to_ne_bytes(), 0).unwrap()
}

/// Starts three nodes. Returns them, and what sets their wall clocks ahead by some seconds.
fn with_shifted_clocks() -> (Dev, impl Fn(i64)) {
    let mut dev = Dev::nothing();
    let set_ahead = shifted_clock(&dev);
    dev.reserve(3);
    start(&dev);
    (dev, set_ahead)
}

fn start(dev: &Dev) {
    let mut up = dev.command(&["dev", "up", "--nodes", "3", "--shards", "2"]);
    ok(&up.env("LD_PRELOAD", dev.path("clock.so")).output().unwrap());
}

/// Sets the clocks, and waits until all nodes have noticed the jump to this `side`.
fn jump(dev: &Dev, set_ahead: impl Fn(i64), seconds: i64, side: &str) {
    set_ahead(seconds);
    let words = format!("the clocks have jumped {side}");
    for node in 1..=3 {
        let status =
            || run(dev, &format!("status --json --servers {}", dev.node_of(node, "client")));
        until(&words, PATIENCE, || last(&status())["problems"].to_string().contains(&words));
    }
}

/// Waits until all shards stamp their entries with the real time plus `seconds`.
fn until_stamps_are_ahead(dev: &Dev, seconds: i64) {
    until("the stamps follow the clocks", PATIENCE, || {
        let _ = fs::remove_dir_all(dev.path("probe"));
        run(dev, "backup create --to probe").status.success() && {
            let manifest = read_json(&dev.path("probe/manifests/00000001.json"));
            let expected = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64 + seconds;
            manifest["backup"]["shards"].as_array().unwrap().iter().all(|shard| {
                (shard["periods"][0]["from_ms"].as_i64().unwrap() / 1000 - expected).abs() < 600
            })
        }
    });
}

/// Whether the restore is exact, and the messages of the address `a` at `time`.
fn restored_at(dev: &Dev, time: &str) -> (bool, u64) {
    let result = json(dev, &format!("restore --from backups --at {time} --dry-run"));
    (result["exact"].as_bool().unwrap(), result["addresses"]["a"].as_u64().unwrap())
}

#[test]
fn backups_made_after_starts_with_clocks_ahead_claim_neither_later_times_nor_deletions() {
    let (dev, set_ahead) = with_shifted_clocks();
    let all = |lines: &[&str]| lines.iter().for_each(|line| drop(json(&dev, line)));
    let start_ahead = |seconds: i64| {
        ok(&run(&dev, "dev down"));
        set_ahead(seconds);
        start(&dev);
        until_stamps_are_ahead(&dev, seconds);
    };
    let correct = || {
        set_ahead(0);
        until_stamps_are_ahead(&dev, 0);
    };
    let (back_up, undo) =
        ("backup create --to backups", "restore --from backups --before-deletion");
    all(&[
        "settings set backup.keep_log=2h",
        "send a before",
        "address create p --order key --shards 2",
    ]);
    (0..8).for_each(|key| all(&[&format!("send p junk --key {key}")]));
    all(&[back_up]);
    start_ahead(MONTH_S);
    all(&["send a ahead", "address purge p --yes", back_up]);
    let skipped = moment();
    correct();
    all(&["send a corrected", "send p precious --key 0"]);
    let between = moment();
    all(&["send a later", "address purge p --yes"]);
    let early = run(&dev, &format!("restore --from backups --at {between} --dry-run"));
    fails(&early, 2, &["skip the requested time", "create a backup"]);
    until("the second purge is in the history", PATIENCE, || {
        !run(&dev, &format!("{undo} --address p --append --dry-run")).status.success()
    });
    fails(&run(&dev, &format!("{undo} --address p --append")), 1, &["lack the latest deletion"]);

    start_ahead(2 * MONTH_S);
    all(&[back_up]);
    assert_eq!(restored_at(&dev, &between), (true, 3));
    correct();
    all(&[back_up]);
    assert_eq!([restored_at(&dev, &between), restored_at(&dev, &skipped)], [(true, 3), (false, 2)]);
    all(&[&format!("{undo} --address p --as second")]);
    assert_eq!(stored(&dev, "second"), ["precious"]);
    all(&[&format!("{undo} --address p --as first --at {between}")]);
    assert_eq!(stored(&dev, "first"), ["junk"; 8]);
    assert_eq!(json(&dev, "backup prune --from backups --keep 1h")["bytes"], 0);
}

#[test]
fn a_backup_made_with_clocks_behind_hides_no_time_and_makes_no_backup_old() {
    let (dev, set_ahead) = with_shifted_clocks();
    let all = |lines: &[&str]| lines.iter().for_each(|line| drop(json(&dev, line)));
    let accept = |seconds: i64, side: &str| {
        jump(&dev, &set_ahead, seconds, side);
        ok(&run(&dev, "clock accept --yes"));
        until_stamps_are_ahead(&dev, seconds);
    };
    let back_up = "backup create --to backups";
    all(&["settings set backup.keep_log=2h", back_up, "send a first"]);
    let before = moment();
    all(&["send a second", back_up]);
    accept(-900, "back");
    all(&["send a behind", back_up]);
    accept(0, "ahead");
    all(&[back_up]);
    assert_eq!(restored_at(&dev, &before), (true, 1));
    all(&["backup prune --from backups --keep 10min"]);
    assert_eq!(column(&run(&dev, "backup ls --from backups --json"), "backup"), [1, 2, 3, 4]);
}

#[test]
fn a_jump_deletes_only_when_it_is_accepted_and_the_history_survives_the_step_back() {
    let (dev, set_ahead) = with_shifted_clocks();
    let run = |line: &str| dev.run(&line.split(' ').collect::<Vec<_>>());
    let jump = |seconds: i64, side: &str| jump(&dev, &set_ahead, seconds, side);
    let accept = || {
        ok(&run("clock accept --yes"));
        dev.wait_whole();
    };
    let kept = || last(&run("address purge a --dry-run --json"))["messages"].as_u64().unwrap();
    ok(&run("address create a --min-age 5min"));
    ok(&run("send a x"));
    ok(&run("recv a -n 1"));
    let nothing = json(&dev, "clock accept");
    assert_eq!((&nothing["accepted"], &nothing["messages_max"]), (&false.into(), &0.into()));
    jump(600, "ahead");
    assert_eq!(json(&dev, "clock accept --dry-run")["messages_max"], 1);
    assert_eq!(kept(), 1);
    accept();
    until("the deletion", PATIENCE, || kept() == 0);

    ok(&run("settings set consumer.lease_max=1h"));
    let change = || {
        let events = lines(&run("events --kind setting --json"));
        events.into_iter().find(|event| event["fields"]["new"] == "1h")
    };
    until("the event", PATIENCE, || change().is_some());
    let ahead_ms = change().unwrap()["time_ms"].as_u64().unwrap();
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    assert!(ahead_ms > now_ms + 500_000);
    jump(0, "back");
    accept();
    ok(&run("settings set consumer.lease_max=2h"));
    let lease_max_at = |time: &str| {
        last(&run(&format!("status --at {time} --json")))["settings"]["consumer.lease_max"].clone()
    };
    until("the present view", PATIENCE, || lease_max_at("now") == "2h");
    assert_eq!(lease_max_at(&format!("{:.3}", (ahead_ms + 2_000) as f64 / 1e3)), "1h");
}
