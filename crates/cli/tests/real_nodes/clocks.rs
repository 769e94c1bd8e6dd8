//! Real nodes whose wall clocks jump: `clock accept`, and the history after a step back.

use std::{
    fs,
    os::unix::fs::FileExt,
    process::Command,
    time::{Duration, SystemTime},
};

use crate::cluster::{Dev, last, lines, ok, until};

const PATIENCE: Duration = Duration::from_secs(30);

/// A library for `LD_PRELOAD` that adds the seconds in the file `OFFSET` to the wall clock.
const SHIFTED_CLOCK: &str = r"
#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
static int file;
__attribute__((constructor)) static void open_file(void) { file = open(OFFSET, O_CLOEXEC); }
int clock_gettime(clockid_t clock, struct timespec *time) {
    long long seconds = 0;
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME && pread(file, &seconds, 8, 0) == 8) time->tv_sec += seconds;
    return result;
}
";

/// Starts three nodes. Returns them, and what sets their wall clocks ahead by some seconds.
fn with_shifted_clocks() -> (Dev, impl Fn(i64)) {
    let mut dev = Dev::nothing();
    let [offset, source, library] = ["offset", "clock.c", "clock.so"].map(|name| dev.path(name));
    let file = fs::File::create(&offset).unwrap();
    fs::write(&source, SHIFTED_CLOCK).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", &format!("-DOFFSET={offset:?}"), "-o"]);
    ok(&compiler.args([&library, &source]).output().unwrap());
    dev.reserve(3);
    let mut up = dev.command(&["dev", "up", "--nodes", "3", "--shards", "2"]);
    ok(&up.env("LD_PRELOAD", library).output().unwrap());
    (dev, move |seconds| file.write_all_at(&seconds.to_ne_bytes(), 0).unwrap())
}

#[test]
fn a_jump_deletes_only_when_it_is_accepted_and_the_history_survives_the_step_back() {
    let (dev, set_ahead) = with_shifted_clocks();
    let run = |line: &str| dev.run(&line.split(' ').collect::<Vec<_>>());
    let jump = |seconds: i64, side: &str| {
        set_ahead(seconds);
        let words = format!("the clocks have jumped {side}");
        for node in 1..=3 {
            let status =
                || run(&format!("status --json --servers {}", dev.node_of(node, "client")));
            until(&words, PATIENCE, || last(&status())["problems"].to_string().contains(&words));
        }
    };
    let accept = || {
        ok(&run("clock accept"));
        dev.wait_whole();
    };
    let kept = || last(&run("address purge a --dry-run --json"))["messages"].as_u64().unwrap();
    ok(&run("address create a --min-age 5min"));
    ok(&run("send a x"));
    ok(&run("recv a -n 1"));
    jump(600, "ahead");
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
