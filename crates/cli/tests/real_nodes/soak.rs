//! Hours of mixed use with a fault a minute, for `cargo x soak`.
//!
//! Each round has new clients: two checked loads, a burst that waits until the next round, and the
//! random verbs that the reference model judges. It adds a row to `rounds.csv`. Node 1 is frozen
//! but never killed, so that a leak would show there.

use std::{
    fs,
    io::Write,
    path::PathBuf,
    process::{Command, Output},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use swarmmq_measure::chart;
use swarmmq_protocol::split_mix::mix;

use crate::{
    chaos_run::print_line,
    cluster::{Dev, ok, signal},
    machine::pause,
    random_use::Run,
};

const ORDERS: [&str; 5] = ["total", "key", "none", "key --shards 4", "none --shards 4"];
const COLUMNS: [&str; 7] = [
    "seconds",
    "publishes",
    "not confirmed within 1 s",
    "p99 of publishing (ms)",
    "memory of node 1 (MB)",
    "descriptors of node 1",
    "disk of node 1 (MB)",
];
/// Time for verbs before and after the fault.
const HALF_ROUND: Duration = Duration::from_secs(20);
const BURST_MESSAGES: usize = 50_000;

fn cli(dev: &Dev, line: &str) -> Output {
    dev.run(&line.split(' ').collect::<Vec<_>>())
}

/// Kills, stops or freezes a node. Each one leads shards.
fn fault(dev: &Dev, draw: u64) {
    let (how, node) = (["kill", "stop", "freeze"][draw as usize % 3], 1 + (draw >> 8) as u16 % 3);
    if node == 1 || how == "freeze" {
        signal(dev.pid_of(node), Signal::STOP);
        pause(Duration::from_secs(2));
        signal(dev.pid_of(node), Signal::CONT);
    } else {
        ok(&cli(dev, &format!("dev {how} {node}")));
        ok(&cli(dev, &format!("dev start {node}")));
    }
}

/// Receives the previous burst, and sends the next one.
fn burst(dev: &Dev, round: u64, is_first: bool) {
    let text = |round| String::from_iter((0..BURST_MESSAGES).map(|it| format!("{round}.{it}\n")));
    if !is_first {
        let received = cli(dev, &format!("recv burst -n {BURST_MESSAGES} --timeout 5m"));
        assert!(received.stdout == text(round - 1).as_bytes(), "the burst before round {round}");
    }
    let delay = ["0", "20s"][round as usize % 2];
    ok(&dev.pipe(&["send", "burst", "--delay", delay], text(round).as_bytes()));
}

async fn round(dev: Dev, number: u64, is_first: bool) -> Dev {
    let (began, draw) = (Instant::now(), mix(number));
    let mut run = Run::start_anew(dev, number).await;
    let loads = [0, 1].map(|load| {
        let draw = mix(draw ^ load) as usize;
        let (order, size) = (ORDERS[draw % ORDERS.len()], 16 << ((draw >> 8) % 11));
        let clients = format!("--producers {0} --consumers {0}", 1 + (draw >> 16) % 3);
        let options = format!("--order {order} --size {size} {clients} --samples {load}.samples");
        run.dev.load(&format!("--rate 250 {options}"))
    });
    burst(&run.dev, number, is_first);
    run.use_for(HALF_ROUND).await;
    run.disturb(|dev| fault(dev, draw));
    run.use_for(HALF_ROUND).await;
    run.check(number).await;
    loads.into_iter().for_each(|load| drop(load.finish()));
    let row = measure(&run.dev, began.elapsed()).map(|it| it.to_string()).join(",");
    let mut file = fs::File::options().append(true).open(run.dev.path("rounds.csv")).unwrap();
    writeln!(file, "{row}").unwrap();
    print_line(format_args!("round {number}: {row}"));
    run.dev
}

/// The [`COLUMNS`] of a round.
fn measure(dev: &Dev, took: Duration) -> [u64; 7] {
    let word = |text: &str, at| text.split_whitespace().nth(at).unwrap().parse::<u64>().unwrap();
    let samples = ["0.samples", "1.samples"].map(|it| fs::read_to_string(dev.path(it)).unwrap());
    let mut times_us = Vec::from_iter(samples.concat().lines().map(|line| word(line, 1)));
    times_us.sort_unstable();
    let process = PathBuf::from(format!("/proc/{}", dev.pid()));
    let disk = Command::new("du").arg("-sB1000000").arg(dev.directory().join("node-1")).output();
    [
        took.as_secs(),
        times_us.len() as u64,
        times_us.iter().filter(|time| **time > 1_000_000).count() as u64,
        times_us[times_us.len() * 99 / 100].div_ceil(1000),
        word(&fs::read_to_string(process.join("statm")).unwrap(), 1) * 4096 / 1_000_000,
        fs::read_dir(process.join("fd")).unwrap().count() as u64,
        word(&String::from_utf8_lossy(&disk.unwrap().stdout), 0),
    ]
}

fn column(dev: &Dev, at: usize) -> Vec<u64> {
    let text = fs::read_to_string(dev.path("rounds.csv")).unwrap();
    text.lines().skip(1).map(|row| row.split(',').nth(at).unwrap().parse().unwrap()).collect()
}

/// Plots and sums up all rounds so far, also those of earlier runs.
fn report(dev: &Dev) -> String {
    let [seconds, publishes, late] = [0, 1, 2].map(|at| column(dev, at).iter().sum::<u64>());
    let percent = 100.0 - 100.0 * late as f64 / publishes as f64;
    let (minutes, faults) = (seconds / 60, column(dev, 0).len());
    let title = format!(
        "{minutes} minutes, {faults} faults, {publishes} publishes, {percent:.3} % within 1 s"
    );
    let series = Vec::from_iter((2..COLUMNS.len()).map(|at| (COLUMNS[at], column(dev, at))));
    fs::write(dev.path("soak.svg"), chart::draw_series(&title, &series)).unwrap();
    title
}

mod by_hand {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    #[ignore = "long"]
    async fn hours_of_use_keep_the_promises() {
        let setting = |name| std::env::var(name).expect("`cargo x soak` runs this test");
        let time = Duration::from_secs(setting("SWARMMQ_TEST_SECONDS").parse().unwrap());
        let (mut dev, began) = (Dev::kept_in(setting("SWARMMQ_SOAK").into()), Instant::now());
        dev.program = setting("SWARMMQ_TEST_PROGRAM").into();
        if !dev.path("rounds.csv").exists() {
            fs::write(dev.path("rounds.csv"), COLUMNS.join(",") + "\n").unwrap();
        }
        for line in ["dev up --nodes 3", "address create burst", "address purge burst"] {
            ok(&cli(&dev, line));
        }
        let first = 1 + column(&dev, 0).len() as u64;
        for number in first.. {
            dev = round(dev, number, number == first).await;
            let summary = report(&dev);
            if began.elapsed() >= time {
                return print_line(format_args!("{summary}"));
            }
        }
    }
}
