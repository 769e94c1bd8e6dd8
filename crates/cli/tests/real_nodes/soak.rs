//! Hours of mixed use with a fault a minute, for `cargo x soak`.
//!
//! Each round has new clients: two checked loads, a burst that waits until the next round, the
//! random verbs that the reference model judges, and a greedy principal whose attack spans the
//! fault. It replaces all keys, and adds a row to `rounds.csv`. The [`Services`] outlast the
//! rounds. Node 1 is frozen but never killed, so that a leak would show there.

use std::{
    fs,
    io::Write,
    path::PathBuf,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::{Value, json};
use swarmmq_admin::access::Quota;
use swarmmq_measure::chart;
use swarmmq_protocol::split_mix::mix;
use swarmmq_sim::greed::PRINCIPAL;

use crate::{
    chaos_run::print_line,
    cluster::{Dev, Running, last, ok, resident_bytes, signal, until},
    greed::Greedy,
    machine::pause,
    nodes::PATIENCE,
    random_sqs::{Reply, arn, call, front_end},
    random_use::Run,
};

const ORDERS: [&str; 5] = ["total", "key", "none", "key --shards 4", "none --shards 4"];
const COLUMNS: [&str; 12] = [
    "round of its run",
    "seconds",
    "publishes",
    "attacks",
    "not confirmed within 1 s",
    "p99 of publishing (ms)",
    "lag of the backup (ms)",
    "memory of node 1 (MB)",
    "descriptors of node 1",
    "disk of node 1 (MB)",
    "memory of the backup (MB)",
    "memory of the other services (MB)",
];
/// The first of the columns that are plotted, and of those that must stay flat.
const PLOTTED: usize = 4;
const FLAT: usize = 7;
/// A shorter run cannot tell growth from chance.
const JUDGED_ROUNDS_MIN: usize = 40;
/// Time for verbs before and after the fault.
const HALF_ROUND: Duration = Duration::from_secs(20);
const BURST_MESSAGES: usize = 50_000;
/// The attack begins so long before the fault, and ends so long after it.
const HALF_ATTACK: Duration = Duration::from_secs(8);
/// So that a round can remove what it leaves, and the three disks of one machine hold its backup.
const GREEDY_QUOTAS: [(Quota, u64); 2] = [(Quota::Addresses, 50), (Quota::StoredBytes, 128 << 20)];
const NOTIFICATIONS: usize = 20;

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

/// A following backup, a schedule, a responder, and a front end for SQS and SNS.
struct Services {
    processes: Vec<Running>,
    endpoint: String,
}

impl Services {
    fn start(dev: &Dev) -> Self {
        let (front_end, endpoint) = front_end(dev, &[]);
        let others: [&[&str]; 3] = [
            &["backup", "create", "--follow", "--to", "backups"],
            &["schedule", "cron.seconds", "tick", "--cron", "* * * * * *"],
            &["reply", "echo", "--exec", "cat"],
        ];
        let start = |words| Running(dev.command(words).stdout(Stdio::null()).spawn().unwrap());
        let processes = others.into_iter().map(start).chain([front_end]).collect();
        let this = Self { processes, endpoint };
        let (key, value) = ("Attributes.entry.1.key", "Attributes.entry.1.value");
        this.call(
            "CreateQueue",
            json!({"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true"}}),
        );
        this.call("CreateTopic", json!({"Name": "t.fifo", key: "FifoTopic", value: "true"}));
        let (topic, queue) = (arn("sns", "t.fifo"), arn("sqs", "q.fifo"));
        let raw = "RawMessageDelivery";
        let subscription = json!({"TopicArn": topic, "Protocol": "sqs", "Endpoint": queue, key: raw, value: "true"});
        this.call("Subscribe", subscription);
        this.call("PurgeQueue", json!({}));
        this
    }

    fn call(&self, action: &str, parameters: Value) -> Value {
        match call(&self.endpoint, "q.fifo", action, parameters) {
            Reply::Done(result) => result,
            Reply::Refused(why) => panic!("{action}: {why}"),
            Reply::Unsent | Reply::Unknown => panic!("{action} has no outcome"),
        }
    }

    fn notify(&self, round: u64) {
        for body in (0..NOTIFICATIONS).map(|it| format!("{round}.{it}")) {
            let id = format!("{}.{body}", std::process::id());
            let (topic, group) = (arn("sns", "t.fifo"), "g");
            let message = json!({
                "TopicArn": topic, "Message": body, "MessageGroupId": group, "MessageDeduplicationId": id,
            });
            self.call("Publish", message);
        }
    }

    /// Checks that each has done its work of this round.
    fn check(&mut self, dev: &Dev, round: u64) {
        assert!(self.processes.iter_mut().all(|it| it.0.try_wait().unwrap().is_none()));
        for expected in (0..NOTIFICATIONS).map(|it| format!("{round}.{it}")) {
            let received =
                &self.call("ReceiveMessage", json!({"WaitTimeSeconds": 20}))["Messages"][0];
            assert_eq!(received["Body"], expected);
            self.call("DeleteMessage", json!({"ReceiptHandle": received["ReceiptHandle"]}));
        }
        let large = format!("{round:09}").repeat(10_000);
        let reply = dev.run(&["request", "echo", &large, "--timeout", "30s"]);
        ok(&reply);
        assert!(reply.stdout.trim_ascii_end() == large.as_bytes(), "the reply of round {round}");
        let ticks = cli(dev, "recv cron.> --idle-timeout 300ms");
        assert!(ticks.stdout.len() >= "tick\n".len() * HALF_ROUND.as_secs() as usize, "{ticks:?}");
        if round.is_multiple_of(10) {
            ok(&cli(dev, "backup prune --from backups --keep 10min --yes"));
            ok(&cli(dev, "backup verify --from backups"));
        }
    }
}

/// Removes the greedy principal with all that it has made, if it exists.
fn remove_greedy(dev: &Dev) {
    if cli(dev, &format!("access show {PRINCIPAL}")).status.success() {
        ok(&cli(dev, &format!("access remove {PRINCIPAL} --yes")));
    }
    until("its addresses are gone", PATIENCE, || {
        let listed = last(&cli(dev, "address ls --json"));
        let names = listed["addresses"].as_array().unwrap().iter();
        let names = names.map(|it| it["address"].as_str().unwrap());
        let own = names.filter(|it| it.starts_with(PRINCIPAL) && !it.ends_with(".dlq"));
        own.map(|address| cli(dev, &format!("address rm {address} --yes"))).count() == 0
    });
}

async fn round(dev: Dev, services: &mut Services, number: u64, of_run: u64) -> Dev {
    let (began, draw) = (Instant::now(), mix(number));
    let mut run = Run::start_anew(dev, number).await;
    let greedy = Greedy::add(&run.dev, number, &GREEDY_QUOTAS);
    let loads = [0, 1].map(|load| {
        let draw = mix(draw ^ load) as usize;
        let (order, size) = (ORDERS[draw % ORDERS.len()], 16 << ((draw >> 8) % 11));
        let clients = format!("--producers {0} --consumers {0}", 1 + (draw >> 16) % 3);
        let options = format!("--order {order} --size {size} {clients} --samples {load}.samples");
        run.dev.load(&format!("--rate 250 {options}"))
    });
    burst(&run.dev, number, of_run == 1);
    services.notify(number);
    ok(&cli(&run.dev, "access rotate"));
    run.use_for(HALF_ROUND - HALF_ATTACK).await;
    let first = run.dev.pid();
    let attack = std::thread::spawn(move || {
        greedy.attack(2 * HALF_ATTACK, |_| vec![resident_bytes(first); 3])
    });
    run.use_for(HALF_ATTACK).await;
    run.disturb(|dev| fault(dev, draw));
    run.use_for(HALF_ROUND).await;
    let attacks = attack.join().unwrap();
    remove_greedy(&run.dev);
    run.check(number).await;
    services.check(&run.dev, number);
    loads.into_iter().for_each(|load| drop(load.finish()));
    let row = measure(&run.dev, services, of_run, began.elapsed(), attacks);
    let row = row.map(|it| it.to_string()).join(",");
    let mut file = fs::File::options().append(true).open(run.dev.path("rounds.csv")).unwrap();
    writeln!(file, "{row}").unwrap();
    print_line(format_args!("round {number}: {row}"));
    run.dev
}

/// The [`COLUMNS`] of a round.
fn measure(dev: &Dev, services: &Services, of_run: u64, took: Duration, attacks: u64) -> [u64; 12] {
    let word = |text: &str, at| text.split_whitespace().nth(at).unwrap().parse::<u64>().unwrap();
    let samples = ["0.samples", "1.samples"].map(|it| fs::read_to_string(dev.path(it)).unwrap());
    let mut times_us = Vec::from_iter(samples.concat().lines().map(|line| word(line, 1)));
    times_us.sort_unstable();
    let process = PathBuf::from(format!("/proc/{}", dev.pid()));
    let disk = Command::new("du").arg("-sB1000000").arg(dev.directory().join("node-1")).output();
    let mut resident = services.processes.iter().map(|it| resident_bytes(it.0.id() as i32));
    [
        of_run,
        took.as_secs(),
        times_us.len() as u64,
        attacks,
        times_us.iter().filter(|time| **time > 1_000_000).count() as u64,
        times_us[times_us.len() * 99 / 100].div_ceil(1000),
        last(&cli(dev, "status --json"))["backup_lag_ms"].as_u64().expect("a backup follows"),
        resident_bytes(dev.pid()) / 1_000_000,
        fs::read_dir(process.join("fd")).unwrap().count() as u64,
        word(&String::from_utf8_lossy(&disk.unwrap().stdout), 0),
        resident.next().expect("the backup is the first") / 1_000_000,
        resident.sum::<u64>() / 1_000_000,
    ]
}

fn column(dev: &Dev, at: usize) -> Vec<u64> {
    let text = fs::read_to_string(dev.path("rounds.csv")).unwrap();
    text.lines().skip(1).map(|row| row.split(',').nth(at).unwrap().parse().unwrap()).collect()
}

/// The medians of the second and the last quarter of a run, and whether that is growth: by a
/// twentieth, and with three in four of the last rounds above the earlier median, which noise
/// rarely does. The first quarter fills caches and the log; the audit log and the history of hours
/// reach their bounds only after days.
fn trend(values: &[u64]) -> (u64, u64, bool) {
    let quarter = values.len() / 4;
    let [mut second, mut last] =
        [quarter, values.len() - quarter].map(|from| values[from..][..quarter].to_vec());
    second.sort_unstable();
    last.sort_unstable();
    let (before, after) = (second[quarter / 2], last[quarter / 2]);
    (before, after, 20 * after > 21 * before && last[quarter / 4] > before)
}

#[test]
fn a_leak_below_the_noise_of_a_round_is_growth_and_a_cache_that_fills_is_not() {
    let grows = |level: fn(u64) -> u64| {
        trend(&Vec::from_iter((0..60).map(|round| level(round) + mix(round) % 30))).2
    };
    assert!(grows(|round| 100 + round));
    assert!(grows(|round| 100 + round / 3), "some of its last rounds are as low as earlier ones");
    assert!(!grows(|round| 100 + 10 * round.min(10)));
}

/// Plots and sums up all rounds so far, also those of earlier runs. Returns whether the targets are
/// met, too.
fn report(dev: &Dev) -> (String, bool) {
    let [seconds, publishes, attacks, late] =
        [1, 2, 3, 4].map(|at| column(dev, at).iter().sum::<u64>());
    let percent = 100.0 - 100.0 * late as f64 / publishes as f64;
    let rounds = column(dev, 0);
    let (minutes, faults) = (seconds / 60, rounds.len());
    let mut text = format!(
        "{minutes} minutes, {faults} faults, {attacks} attacks, {publishes} publishes, {percent:.3} % within 1 s"
    );
    let series = Vec::from_iter((PLOTTED..COLUMNS.len()).map(|at| (COLUMNS[at], column(dev, at))));
    fs::write(dev.path("soak.svg"), chart::draw_series(&text, &series)).unwrap();
    let (mut is_met, mut first) = (percent >= 99.99, 0);
    // Node 1 starts anew with each run.
    for length in rounds.chunk_by(|_, next| *next > 1).map(<[u64]>::len) {
        text += &format!("\nrounds {} to {}, ", first + 1, first + length);
        if length < JUDGED_ROUNDS_MIN {
            text += "too few to show growth";
        } else {
            text += "medians of their second and last quarter:";
            for (name, values) in &series[FLAT - PLOTTED..] {
                let (second, last, grows) = trend(&values[first..][..length]);
                let verdict = if grows { "GROWS" } else { "flat" };
                text += &format!("\n  {name}: {second}, {last}: {verdict}");
                is_met &= !grows;
            }
        }
        first += length;
    }
    (text, is_met)
}

/// Leaves a stopped cluster whose nodes have 1 GiB each, and an empty table.
fn create(dev: &Dev) {
    let addresses = ["burst", "echo", "cron.seconds"].map(|it| format!("address create {it}"));
    ok(&cli(dev, "dev up --nodes 3"));
    addresses.iter().for_each(|line| ok(&cli(dev, line)));
    // The default would still be filling at the end.
    ok(&cli(dev, "settings set history.max_bytes=16MiB --yes"));
    ok(&cli(dev, "dev down"));
    for node in 1..=3 {
        let path = dev.directory().join(format!("node-{node}/node.toml"));
        let text = fs::read_to_string(&path).unwrap();
        fs::write(path, format!("limits.memory_mib = 1024\n{text}")).unwrap();
    }
    fs::write(dev.path("rounds.csv"), COLUMNS.join(",") + "\n").unwrap();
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
            create(&dev);
        }
        ok(&cli(&dev, "dev up"));
        ok(&cli(&dev, "address purge burst --yes"));
        remove_greedy(&dev);
        let mut services = Services::start(&dev);
        let earlier = column(&dev, 0).len() as u64;
        for of_run in (1..).take_while(|_| began.elapsed() < time) {
            dev = round(dev, &mut services, earlier + of_run, of_run).await;
            // A later round may fail.
            report(&dev);
        }
        let (summary, is_met) = report(&dev);
        print_line(format_args!("{summary}"));
        assert!(is_met, "something grows, or less than 99.99 % were confirmed within 1 s");
    }
}
