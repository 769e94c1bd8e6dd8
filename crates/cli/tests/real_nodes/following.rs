//! Backups that follow their cluster, and the loss of a whole site.

use std::{
    collections::BTreeSet,
    fs,
    process::{Command, Stdio},
    sync::{Arc, Mutex},
    time::{Duration, Instant, SystemTime},
};

use rustix::process::Signal;
use serde_json::Value;
use swarmmq_client::{AdminRequest, AdminResponse, Message, Options, SwarmMq};
use swarmmq_seal::ClientKeyring;

use crate::{
    backup::{bodies, json, restored, run, send, stored},
    clocks::shifted_clock,
    cluster::{Dev, Running, column, errors, exits, fails, figures, last, ok, signal, until},
    machine::skip,
    relay::distant,
};

const PATIENCE: Duration = Duration::from_secs(60);

fn follower(dev: &Dev, location: &str) -> Command {
    let mut command = dev.command(&["backup", "create", "--follow", "--to", location]);
    command.stdout(Stdio::null());
    command
}

fn follow(dev: &Dev) -> Running {
    Running(follower(dev, "backups").spawn().unwrap())
}

fn until_restorable(dev: &Dev, messages: u32) {
    until(&format!("the backup has {messages} messages"), PATIENCE, || {
        let output = run(dev, "restore --from backups --dry-run --json");
        output.status.success() && last(&output)["addresses"]["orders"] == messages
    });
}

/// Gives followers something to write, which is no message.
fn change(dev: &Dev) {
    json(dev, &format!("address create change{}", now_ms()));
}

fn until_tail(dev: &Dev, name: &str) {
    until(&format!("the tail {name}"), PATIENCE, || {
        change(dev);
        dev.path(&format!("backups/tails/{name}")).exists()
    });
}

#[test]
fn a_following_backup_outlasts_kills_other_commands_and_the_loss_of_its_location() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    let first = follow(&dev);
    for end in [2, 4] {
        send(&dev, end - 2..end);
        until_restorable(&dev, end);
    }
    assert!(json(&dev, "status")["backup_lag_ms"].is_u64());
    drop(first);
    send(&dev, 4..6);
    let mut both = [follow(&dev), follow(&dev)];
    let mut ended = || both.iter_mut().position(|it| it.0.try_wait().unwrap().is_some());
    until("one of two gives way", PATIENCE, || {
        change(&dev);
        ended().is_some()
    });
    let gone = ended().unwrap();
    both.swap(0, gone);
    let [loser, second] = both;
    assert_eq!(loser.code(), Some(1));
    until_restorable(&dev, 6);

    json(&dev, "backup create --to backups");
    dev.crash_and_start();
    send(&dev, 6..7);
    until_restorable(&dev, 7);
    json(&dev, "backup prune --from backups --keep 0s --yes");
    json(&dev, "backup verify --from backups");
    json(&dev, "address purge orders --yes");
    until_restorable(&dev, 0);
    json(&dev, "restore --from backups --before-deletion --address orders --append");

    fs::rename(dev.path("backups"), dev.path("lost")).unwrap();
    send(&dev, 7..8);
    until_restorable(&dev, 8);
    signal(second.pid(), Signal::TERM);
    assert_eq!(second.code(), Some(0));
    json(&dev, "backup unfollow");
    assert_eq!(json(&dev, "status")["backup_lag_ms"], Value::Null);
    ok(&run(&dev, "dev down"));
    assert_eq!(stored(&restored(&dev, 1, &[]), "orders"), bodies(0..8));
}

#[test]
fn after_a_restore_old_clients_fail_by_name_and_status_expects_a_new_following_backup() {
    let dev = Dev::up_with(1, &["--shards", "1"]);
    send(&dev, 0..2);
    json(&dev, "group create idle default");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let keyring = ClientKeyring::load(&dev.directory().join("client.keyring")).unwrap();
    let options = Options::new(vec![dev.node("client")], keyring);
    let client = runtime.block_on(SwarmMq::connect(options)).unwrap();
    let mut consumer = runtime.block_on(client.subscribe("idle", Default::default())).unwrap();
    let mut old = Running(follower(&dev, "backups").stderr(Stdio::piped()).spawn().unwrap());
    let is_following = || last(&run(&dev, "status --json"))["backup_lag_ms"].is_u64();
    until("it follows", PATIENCE, is_following);
    send(&dev, 2..3);
    until_restorable(&dev, 3);

    ok(&run(&dev, "dev kill 1"));
    fs::remove_dir_all(dev.directory().join("node-1/data")).unwrap();
    ok(&run(&dev, "restore --from backups --config .swarmmq/node-1/node.toml --keep-principals"));
    ok(&run(&dev, "dev start 1"));
    until("the follower exits", PATIENCE, || old.0.try_wait().unwrap().is_some());
    let said = std::io::read_to_string(old.0.stderr.take().unwrap()).unwrap();
    assert!(said.contains("all servers belong to another cluster"), "{said}");
    assert_eq!(old.code(), Some(1));
    runtime.block_on(async {
        let ended = tokio::time::timeout(PATIENCE, consumer.next()).await.unwrap();
        let sent = client.producer(Default::default()).send(Message::new("orders", "late")).await;
        let requested = client.admin(AdminRequest::Status).await;
        for error in [ended.unwrap().err(), sent.err(), requested.err()] {
            assert_eq!(error.unwrap().code(), "wrong_cluster");
        }
    });

    let status = run(&dev, "status --json");
    exits(&status, 10);
    assert_eq!(last(&status)["problems"][0]["what"], "the restored cluster has no backup yet");
    fails(&run(&dev, "backup create --follow --to backups"), 2, &["another cluster"]);
    let _new = Running(follower(&dev, "later").spawn().unwrap());
    json(&dev, "status --wait healthy");
    until("it follows again", PATIENCE, is_following);
}

#[test]
fn a_missing_tail_is_damage_and_the_next_follower_repairs_it() {
    let dev = Dev::up_with(1, &["--shards", "1"]);
    json(&dev, "backup create --to backups");
    let first = follow(&dev);
    send(&dev, 0..2);
    until_tail(&dev, "00000002-00000002");
    drop(first);
    fs::remove_file(dev.path("backups/tails/00000002-00000001")).unwrap();
    for line in ["backup verify --from backups", "restore --from backups --dry-run"] {
        let output = run(&dev, line);
        exits(&output, 7);
        let named = "tails/00000002-00000001, a tail of backup 2";
        assert!(errors(&output).contains(named), "{}", errors(&output));
    }
    let _second = follow(&dev);
    until_restorable(&dev, 2);
    json(&dev, "backup verify --from backups");
}

/// Found bugs: the errors named a file that never existed, or none, and tails without their backup
/// were ignored in silence.
#[test]
fn damage_around_tails_is_named_and_the_advice_leads_to_the_seconds_before_it() {
    let dev = Dev::up_with(1, &["--shards", "1"]);
    json(&dev, "backup create --to backups");
    send(&dev, 0..2);
    json(&dev, "backup create --to backups");
    let follower = follow(&dev);
    let tail = |sequence: usize| format!("tails/00000003-{sequence:08}");
    let path = |sequence| dev.path(&format!("backups/{}", tail(sequence)));
    until_tail(&dev, "00000003-00000002");
    drop(follower);
    let are_refused = |words: &[&str]| {
        for line in ["backup verify --from backups", "restore --from backups --dry-run"] {
            let output = run(&dev, line);
            exits(&output, 7);
            assert!(words.iter().all(|it| errors(&output).contains(it)), "{}", errors(&output));
        }
    };
    let last = (2..).take_while(|sequence| path(*sequence).exists()).last().unwrap();
    fs::write(path(last), "").unwrap();
    are_refused(&[&tail(last), "move it and the later ones"]);
    fs::remove_file(path(last)).unwrap();
    assert_eq!(json(&dev, "restore --from backups --dry-run")["addresses"]["orders"], 2);

    fs::remove_file(dev.path("backups/manifests/00000002.json")).unwrap();
    are_refused(&["manifests/00000002.json is missing"]);
    json(&dev, "restore --from backups --backup 1 --dry-run");
}

#[test]
fn a_tail_that_outlived_its_backups_does_not_continue_new_ones() {
    let dev = Dev::up_with(1, &["--shards", "1"]);
    for _ in 0..2 {
        json(&dev, "backup create --to backups");
    }
    let first = follow(&dev);
    until("a tail", PATIENCE, || dev.path("backups/tails/00000003-00000000").exists());
    drop(first);
    for directory in ["backups/manifests", "backups/shards"] {
        fs::remove_dir_all(dev.path(directory)).unwrap();
    }
    send(&dev, 0..2);
    for _ in 0..2 {
        json(&dev, "backup create --to backups");
    }
    assert_eq!(json(&dev, "restore --from backups --dry-run")["addresses"]["orders"], 2);
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// Sends 1 KiB orders at `rate`, and turns each into an invoice. Ends with the cluster.
fn trade(client: &SwarmMq, rate: u32, confirmed: Arc<Mutex<Vec<(u64, u64)>>>) {
    let (shop, billing) =
        (client.producer(Default::default()), client.producer(Default::default()));
    tokio::spawn(async move {
        let mut pace = tokio::time::interval(Duration::from_secs(1) / rate);
        for number in 0.. {
            pace.tick().await;
            let order = Message::new("orders", format!("{number:1024}"));
            let (Ok(sent), confirmed) = (shop.enqueue(order).await, confirmed.clone()) else {
                return;
            };
            tokio::spawn(async move {
                let receipt = sent.await;
                confirmed.lock().unwrap().extend(receipt.map(|_| (number, now_ms())));
            });
        }
    });
    let client = client.clone();
    tokio::spawn(async move {
        let mut orders = client.subscribe("orders", Default::default()).await.unwrap();
        while let Some(Ok(order)) = orders.next().await {
            let invoice = Message::new("invoices", order.body.trim_ascii().to_vec());
            let Ok(sent) = billing.enqueue(invoice).await else { return };
            tokio::spawn(async move { sent.await.is_ok() && order.ack().await.is_ok() });
        }
    });
}

/// Three nodes whose clocks are 500 ms apart, with orders and invoices in all shards.
fn site_with_skewed_clocks() -> Dev {
    let mut dev = Dev::nothing();
    dev.program = std::env::var_os("SWARMMQ_TEST_PROGRAM").map_or(dev.program.clone(), Into::into);
    dev.reserve(3);
    ok(&dev.run(&["dev", "up", "--nodes", "3"]));
    drop(shifted_clock(&dev));
    for (node, ahead_ms) in [("2", "250"), ("3", "500")] {
        ok(&dev.run(&["dev", "stop", node]));
        let mut start = dev.command(&["dev", "start", node]);
        ok(&start
            .env("LD_PRELOAD", dev.path("clock.so"))
            .env("AHEAD_MS", ahead_ms)
            .output()
            .unwrap());
    }
    json(&dev, "status --wait healthy");
    json(&dev, "address create orders --order none");
    json(&dev, "address create invoices --order none --shards 4");
    json(&dev, "access add keeper --allow admin:* --out keeper.keyring");
    dev
}

/// `SWARMMQ_TEST_SECONDS` and `SWARMMQ_TEST_RATE` set the load, and `SWARMMQ_TEST_PROGRAM` another
/// build. It prints the lag.
#[test]
#[ignore = "long"]
fn after_the_loss_of_the_site_no_confirmed_order_is_missing_and_none_lacks_its_invoice() {
    if !Command::new("rclone")
        .args(["serve", "s3", "--help"])
        .output()
        .is_ok_and(|it| it.status.success())
    {
        return skip("a distant bucket", "rclone 1.65 or later", "it cannot serve S3");
    }
    let setting = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let (seconds, rate) = (setting("SWARMMQ_TEST_SECONDS", 6), setting("SWARMMQ_TEST_RATE", 100));
    let dev = site_with_skewed_clocks();
    fs::create_dir(dev.path("backups")).unwrap();
    // A node uses only the first four ports of its block.
    let port: u16 = dev.node("client").rsplit_once(':').unwrap().1.parse().unwrap();
    let (bucket, mut server) = (format!("127.0.0.1:{}", port + 5), Command::new("rclone"));
    server
        .args(["serve", "s3", "--auth-key", "operator,secret-key", "--addr", &bucket])
        .arg(dev.path("."));
    let _server = Running(server.stderr(Stdio::null()).spawn().unwrap());
    until("the bucket", PATIENCE, || std::net::TcpStream::connect(&bucket).is_ok());
    let mut command = follower(&dev, "s3://backups");
    command.env("AWS_ENDPOINT", format!("http://{}", distant(bucket, Duration::from_millis(80))));
    command.envs([
        ("AWS_ACCESS_KEY_ID", "operator"),
        ("AWS_SECRET_ACCESS_KEY", "secret-key"),
        ("AWS_ALLOW_HTTP", "true"),
    ]);
    let keeper = Running(command.args(["--keyring", "keeper.keyring"]).spawn().unwrap());
    until("it follows", PATIENCE, || last(&run(&dev, "status --json"))["backup_lag_ms"].is_u64());

    let (confirmed, mut lags) = (Arc::default(), Vec::new());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let keyring = ClientKeyring::load(&dev.directory().join("client.keyring")).unwrap();
        let options = Options::new(vec![dev.node("client")], keyring);
        let client = SwarmMq::connect(options).await.unwrap();
        trade(&client, rate, Arc::clone(&confirmed));
        let (end, mut pace) = (
            Instant::now() + Duration::from_secs(seconds.into()),
            tokio::time::interval(Duration::from_millis(97)),
        );
        while Instant::now() < end {
            pace.tick().await;
            let Ok(Some(AdminResponse::Status(status))) = client.admin(AdminRequest::Status).await
            else {
                panic!("no status")
            };
            lags.push(status.backup_lag_ms.unwrap());
        }
    });
    (1..=3).for_each(|node| signal(dev.pid_of(node), Signal::KILL));
    let lost_at = now_ms();
    drop((keeper, runtime));

    let time = json(&dev, "restore --from backups --dry-run")["time"].as_str().unwrap().to_owned();
    let time = swarmmq_protocol::time::parse_rfc3339(&time).unwrap().0;
    let new = restored(&dev, 1, &[]);
    let numbers = |address| {
        let all = column(&run(&new, &format!("recv {address} --peek --json")), "body");
        BTreeSet::from_iter(
            all.iter().map(|it| it.as_str().unwrap().trim().parse::<u64>().unwrap()),
        )
    };
    let found = &numbers("orders") | &numbers("invoices");
    let confirmed = confirmed.lock().unwrap();
    let due = confirmed.iter().filter(|(_, at)| *at < time).map(|(number, _)| *number);
    let last_due = due.max().expect("the backup has followed the load");
    let missing = Vec::from_iter((0..=last_due).filter(|number| !found.contains(number)));
    assert_eq!(missing, [0; 0]);
    lags.sort_unstable();
    let [median, p99, most] = [50, 99, 100].map(|percent| lags[(lags.len() - 1) * percent / 100]);
    figures(format_args!(
        "lag: median {median} ms, p99 {p99} ms, at most {most} ms; {} orders confirmed, {} restored as of {} ms before the loss",
        confirmed.len(),
        found.len(),
        lost_at.saturating_sub(time)
    ));
}
