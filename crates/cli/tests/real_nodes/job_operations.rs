//! Schedules, records, steps, batches and follow-ups under the commands of an operator: `apply`,
//! changes of keys, backups and dumps.

use std::{fs, time::Duration};

use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use swarmmq_client::{
    BatchState, Bytes, Callbacks, ClientKeyring, Consumer, Error, JobState, Message, NewSchedule,
    Options, Received, ScheduleInfo, ScheduleState, SwarmMq, parse_rfc3339,
};

use crate::{
    backup::{json, restored, run, stored},
    cluster::{Dev, errors, exits, fails, figures, has_problem, lines, ok, until},
    nodes::PATIENCE,
};

const ROOT: &str = ".swarmmq/client.keyring";
const EVERY_SECOND: &str = "* * * * * *";
const RARELY: &str = "0 0 29 2 *";
const HOUR: Duration = Duration::from_hours(1);

fn up() -> Dev {
    Dev::up_with(1, &["--shards", "2"])
}

async fn connect(dev: &Dev, keyring: &str) -> SwarmMq {
    let keyring = ClientKeyring::load(&dev.path(keyring)).unwrap();
    SwarmMq::connect(Options::new(vec![dev.node("client")], keyring)).await.unwrap()
}

fn text(dev: &Dev, line: &str) -> String {
    let output = run(dev, line);
    ok(&output);
    String::from_utf8(output.stdout).unwrap()
}

async fn subscribe(client: &SwarmMq, address: &str) -> Consumer {
    client.subscribe(address, Default::default()).await.unwrap()
}

async fn next(consumer: &mut Consumer) -> Received {
    tokio::time::timeout(PATIENCE, consumer.next()).await.unwrap().unwrap().unwrap()
}

async fn only_schedule(client: &SwarmMq, address: &str) -> ScheduleInfo {
    let mut all = client.schedules(Some(address)).await.unwrap();
    assert_eq!(all.len(), 1, "{all:?}");
    all.remove(0)
}

/// The result of the step `charge`, which is `otherwise` if no attempt has stored one.
async fn charge(job: &Received, otherwise: &'static str) -> Bytes {
    job.step("charge", async || Ok::<_, Error>(Bytes::from(otherwise))).await.unwrap()
}

fn tick_ms(tick: &Received) -> u64 {
    parse_rfc3339(str::from_utf8(tick.header("swarmmq-tick").unwrap()).unwrap()).unwrap().0
}

/// Settles the ticks of a schedule for every second, up to one that is planned from now on. Asserts
/// that each opens, and that none is missing or comes twice.
async fn take_ticks(client: &SwarmMq, address: &str, sender: &str) -> Vec<u64> {
    let (mut consumer, mut times) = (subscribe(client, address).await, Vec::new());
    let now = swarmmq_operate::time::now().0;
    while times.last().is_none_or(|last| *last <= now) {
        let tick = next(&mut consumer).await;
        assert_eq!((&tick.body[..], &*tick.sender), (&b"tick"[..], sender));
        times.push(tick_ms(&tick));
        tick.ack().await.unwrap();
    }
    consumer.close().await;
    assert!(times.is_sorted_by(|one, next| one + 1000 == *next), "{times:?}");
    times
}

/// Whether the templates of all schedules are sealed under current key epochs.
async fn has_current_templates(dev: &Dev, client: &SwarmMq) -> bool {
    let epochs = json(dev, "access keys")["epochs"].as_array().unwrap().clone();
    let is_current = |it: &ScheduleInfo| {
        epochs.iter().any(|epoch| epoch["id"] == it.key_id.to_string() && epoch["current"] == true)
    };
    client.schedules(None).await.unwrap().iter().all(is_current)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedules_and_times_for_records_are_exported_and_applied() {
    let (old, new) = (up(), up());
    json(&old, "address create reports --order key");
    json(&old, "access add till --allow publish:reports --out till.keyring");
    let (root, till) = (connect(&old, ROOT).await, connect(&old, "till.keyring").await);
    let message = Message::new("reports", "secret").key(vec![255]).header("h", "v").attempts(3);
    let nightly = NewSchedule::new("nightly", RARELY, message.ttl(HOUR)).zone("Europe/Berlin");
    till.set_schedule(&nightly).await.unwrap();
    let idle = NewSchedule::new("idle", EVERY_SECOND, Message::new("idle", ""));
    root.set_schedule(&idle.skip_overlap()).await.unwrap();
    root.pause_schedule("idle", "idle").await.unwrap();
    root.keep_records("reports", HOUR).await.unwrap();
    let producer = root.producer(Default::default());
    let mut held = producer.every(EVERY_SECOND, "UTC", Message::new("held", "tick")).unwrap();
    held.next().await.unwrap();

    let (plain, whole) = (text(&old, "export"), text(&old, "export --bodies"));
    assert!(!plain.contains("secret") && whole.contains("body = \"secret\""), "{whole}");
    assert!(
        plain.contains("keep-records = \"1h\"") && !plain.contains("held.schedules"),
        "{plain}"
    );
    for dev in [&old, &new] {
        fs::write(dev.path("plain.toml"), &plain).unwrap();
        fs::write(dev.path("whole.toml"), &whole).unwrap();
    }
    ok(&run(&old, "apply plain.toml --check --prune"));
    ok(&run(&old, "apply whole.toml --check --prune"));

    fails(&run(&new, "apply plain.toml --keyrings keys"), 2, &["no body", "nothing was changed"]);
    ok(&run(&new, "apply whole.toml --keyrings keys"));
    assert_eq!(text(&new, "export --bodies"), whole);
    let copy = connect(&new, ROOT).await;
    assert_eq!(copy.schedule("reports", "nightly").await.unwrap(), nightly);
    let idle = only_schedule(&copy, "idle").await;
    assert_eq!((idle.state, idle.last), (ScheduleState::Paused, None));

    fs::write(old.path("plain.toml"), plain.replace("Europe/Berlin", "Asia/Tokyo")).unwrap();
    let plan = text(&old, "apply plain.toml");
    assert!(
        plan.contains("sender changes from till to root") && !plan.contains("secret"),
        "{plan}"
    );
    assert_eq!(root.schedule("reports", "nightly").await.unwrap(), nightly.zone("Asia/Tokyo"));

    let fewer = "addresses = { reports = {}, idle = {}, held = {} }\nprincipals.till = {}";
    fs::write(old.path("fewer.toml"), fewer).unwrap();
    let refused = run(&old, "apply fewer.toml --prune");
    exits(&refused, 1);
    assert!(errors(&refused).contains("remove 2 schedules"), "{}", errors(&refused));
    assert_eq!(root.schedules(None).await.unwrap().len(), 3);
    ok(&run(&old, "apply fewer.toml --prune --yes"));
    let left = root.schedules(None).await.unwrap();
    assert_eq!(Vec::from_iter(left.iter().map(|it| it.is_held)), [true]);
    assert!(root.kept_records().await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_principal_applies_only_the_schedules_that_its_rules_allow() {
    let dev = up();
    json(&dev, "access add team --allow admin:own --allow observe:other --out team.keyring");
    json(&dev, "address create own");
    let root = connect(&dev, ROOT).await;
    for address in ["own", "other"] {
        root.set_schedule(&NewSchedule::new("n", RARELY, Message::new(address, "x")))
            .await
            .unwrap();
    }
    let apply = |tables: &str, more: &str| {
        fs::write(dev.path("team.toml"), tables).unwrap();
        run(&dev, &format!("apply team.toml --keyring team.keyring{more}"))
    };

    ok(&apply(&text(&dev, "export --keyring team.keyring"), " --check"));
    fails(&run(&dev, "export --bodies --keyring team.keyring"), 4, &["schedule n of"]);
    fails(&apply("addresses.own.schedules.n.cron = '@daily'", ""), 1, &["cannot read"]);
    let new = "addresses.own.schedules.m = { cron = '@daily', body = '' }";
    fails(&apply(new, ""), 4, &["needs publish:own", "nothing was changed"]);
    ok(&apply("addresses.own = {}", " --prune --yes"));

    let left = root.schedules(None).await.unwrap();
    assert_eq!(Vec::from_iter(left.iter().map(|it| it.address.as_str())), ["other"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ticks_open_after_every_change_of_keys_until_their_sender_is_removed() {
    let dev = up();
    json(&dev, "address create ticks");
    json(&dev, "group create ticks default");
    json(&dev, "access add till --allow publish:ticks --out till.keyring");
    let (root, till) = (connect(&dev, ROOT).await, connect(&dev, "till.keyring").await);
    let schedule = NewSchedule::new("beat", EVERY_SECOND, Message::new("ticks", "tick"));
    till.set_schedule(&schedule).await.unwrap();
    till.close().await;

    let rotated = json(&dev, "access rotate");
    assert_eq!([&rotated["resealed_schedules"], &rotated["outdated_schedules"]], [1, 0]);
    assert!(has_current_templates(&dev, &root).await);
    take_ticks(&root, "ticks", "till").await;

    json(&dev, "access add late --allow use:ticks --out late.keyring");
    assert!(has_current_templates(&dev, &root).await);
    let late = connect(&dev, "late.keyring").await;
    take_ticks(&late, "ticks", "till").await;

    let replaced = json(&dev, "access rotate till --overlap 0 --out till-2.keyring");
    let named = json!([{"address": "ticks", "name": "beat", "sender": "till"}]);
    assert_eq!(replaced["schedules"], named);
    assert!(has_current_templates(&dev, &root).await);
    json(&dev, "access replace-master-key");
    assert!(has_current_templates(&dev, &root).await);
    take_ticks(&late, "ticks", "till").await;
    let till = connect(&dev, "till-2.keyring").await;
    assert_eq!(till.schedule("ticks", "beat").await.unwrap(), schedule);

    assert!(text(&dev, "access remove till --yes").contains("schedule beat of ticks"));
    dev.wait_status("the stopped schedule", |_, it| has_problem(it, "schedule_stopped"));
    let stopped = only_schedule(&root, "ticks").await;
    assert_eq!(stopped.state, ScheduleState::Revoked);
    // A schedule of root shows that ticks have been due since.
    root.set_schedule(&NewSchedule::new("n", EVERY_SECOND, Message::new("clock", "tick")))
        .await
        .unwrap();
    until("three ticks", PATIENCE, || stored(&dev, "clock").len() >= 3);
    assert_eq!(only_schedule(&root, "ticks").await.last, stopped.last);

    let stolen = json(&dev, "access replace-master-key --stolen --keyrings new");
    assert_eq!(stolen["schedules"].as_array().unwrap().len(), 2, "{stolen}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_template_does_not_give_a_new_reader_the_keys_of_the_past() {
    let dev = up();
    let root = connect(&dev, ROOT).await;
    let schedule = NewSchedule::new("n", RARELY, Message::new("a", "tick"));
    let before = root.set_schedule(&schedule).await.unwrap().key_id;

    json(&dev, "access add late --allow consume:a --allow observe:a --out late.keyring");

    let late = connect(&dev, "late.keyring").await;
    assert_eq!(late.schedule("a", "n").await.unwrap(), schedule);
    assert!(!late.keys().await.unwrap().has(before));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steps_and_results_open_after_rotations_for_worker_and_sender() {
    let dev = up();
    json(&dev, "address create orders");
    json(&dev, "group create orders default");
    json(&dev, "access add till --allow publish:orders --out till.keyring");
    json(&dev, "access add w --allow consume:orders --allow settle:orders --out w.keyring");
    let (till, worker) = (connect(&dev, "till.keyring").await, connect(&dev, "w.keyring").await);
    let order = Message::new("orders", "apples").keep(HOUR);
    let id = till.producer(Default::default()).send(order).await.unwrap().id;
    json(&dev, "access rotate");
    let mut orders = subscribe(&worker, "orders").await;
    charge(&next(&mut orders).await, "first").await;
    orders.close().await;

    json(&dev, "access rotate");
    json(&dev, "access add late --allow consume:orders --allow settle:orders --out late.keyring");
    let late = connect(&dev, "late.keyring").await;
    let mut orders = subscribe(&late, "orders").await;
    let again = next(&mut orders).await;
    assert_eq!(charge(&again, "second").await, "first");
    again.set_result("paid").unwrap();
    again.ack().await.unwrap();
    json(&dev, "access rotate till --overlap 0 --out till-2.keyring");
    json(&dev, "access replace-master-key");

    for keyring in ["till-2.keyring", "w.keyring", "late.keyring"] {
        let job = connect(&dev, keyring).await.job(id).at("orders");
        assert_eq!(job.result().await.unwrap().unwrap(), "paid", "{keyring}");
    }
}

async fn rotate_schedules(count: usize) {
    let dev = up();
    let root = connect(&dev, ROOT).await;
    let set = async |number: usize| {
        let message = Message::new(format!("a{}", number % 7), "tick");
        root.set_schedule(&NewSchedule::new(number.to_string(), RARELY, message)).await.unwrap();
    };
    stream::iter(0..count).for_each_concurrent(64, set).await;

    let began = std::time::Instant::now();
    let rotated = json(&dev, "access rotate");

    figures(format_args!("{count} schedules sealed anew in {:?}", began.elapsed()));
    assert_eq!([&rotated["resealed_schedules"], &rotated["outdated_schedules"]], [count, 0]);
    assert!(has_current_templates(&dev, &root).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_seals_several_pages_of_schedules_anew() {
    rotate_schedules(1200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_rotation_seals_ten_thousand_schedules_anew() {
    rotate_schedules(10_000).await;
}

/// Leaves a record at `done`, a step at `begun`, half a batch at `parts`, follow-ups that wait for
/// `full`, and a schedule at `ticks`.
async fn leave_jobs_under_way(dev: &Dev, client: &SwarmMq) -> swarmmq_client::BatchId {
    let producer = client.producer(Default::default());
    json(dev, "address create full --backlog-bytes 1000");
    producer.send(Message::new("full", vec![b'x'; 2000])).await.unwrap();
    producer.send(Message::new("done", "job").dedup_key("name").keep(HOUR)).await.unwrap();
    let mut consumer = subscribe(client, "done").await;
    let job = next(&mut consumer).await;
    for body in ["one", "two", "three"] {
        job.send(Message::new("full", body)).await.unwrap();
    }
    job.set_result("result").unwrap();
    job.ack().await.unwrap();

    let message = Message::new("begun", "job").keep(HOUR).attempts(3).backoff(HOUR, None);
    producer.send(message.dedup_key("name").unique()).await.unwrap();
    let mut consumer = subscribe(client, "begun").await;
    let job = next(&mut consumer).await;
    charge(&job, "first").await;
    consumer.close().await;

    let callbacks = Callbacks::default().on_success(Message::new("summary", "all"));
    let mut batch = producer.batch(callbacks).await.unwrap();
    for body in ["a", "b"] {
        batch.send(Message::new("parts", body)).await.unwrap();
    }
    let id = batch.close().await.unwrap().id;
    let mut consumer = subscribe(client, "parts").await;
    next(&mut consumer).await.ack().await.unwrap();
    consumer.close().await;

    let schedule = NewSchedule::new("beat", EVERY_SECOND, Message::new("ticks", "tick"));
    client.set_schedule(&schedule).await.unwrap();
    until("a tick", PATIENCE, || !stored(dev, "ticks").is_empty());
    assert_eq!(client.address_jobs("full").await.unwrap().incoming, 3);
    id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_completes_all_that_was_under_way_exactly_once() {
    // A full backup has them in its state, and a further one in the log after that.
    for has_earlier_backup in [false, true] {
        let old = up();
        if has_earlier_backup {
            json(&old, "backup create --to backups");
        }
        let client = connect(&old, ROOT).await;
        let batch = leave_jobs_under_way(&old, &client).await;
        let first_tick = tick_ms(&next(&mut subscribe(&client, "ticks").await).await);
        client.close().await;
        json(&old, "backup create --to backups");
        json(&old, "backup verify --from backups");
        assert_eq!(json(&old, "restore --from backups --dry-run")["schedules"], 1);
        ok(&run(&old, "dev down"));

        let new = restored(&old, 1, &[]);
        new.crash_and_start();

        let client = connect(&new, ROOT).await;
        assert!(has_current_templates(&new, &client).await);
        assert_eq!(client.job(("done", "name")).result().await.unwrap().unwrap(), "result");
        let mut begun = subscribe(&client, "begun").await;
        let job = next(&mut begun).await;
        assert_eq!(charge(&job, "second").await, "first");
        job.ack().await.unwrap();
        let record = client.job(job.id).wait().await.unwrap().unwrap();
        assert_eq!(record.info.state, JobState::Succeeded);

        assert_eq!(client.batch_info(batch).await.unwrap().state, BatchState::Running);
        let mut parts = subscribe(&client, "parts").await;
        let part = next(&mut parts).await;
        assert_eq!((&part.body[..], part.batch()), (&b"b"[..], Some(batch)));
        part.ack().await.unwrap();
        let info = client.wait_for_batch(batch).await.unwrap();
        assert_eq!((info.state, info.succeeded), (BatchState::Succeeded, 2));

        assert_eq!(client.address_jobs("full").await.unwrap().incoming, 3);
        json(&new, "recv full -n 1");
        until("callback and follow-ups", PATIENCE, || {
            run(&new, "dump summary full").status.success()
        });
        assert_eq!(take_ticks(&client, "ticks", "root").await[0], first_tick);
        assert_eq!(stored(&new, "full"), ["one", "two", "three"]);
        assert_eq!(stored(&new, "summary"), ["all"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_keep_their_own_options_and_the_commands_name_what_they_leave_out() {
    let dev = up();
    let client = connect(&dev, ROOT).await;
    let batch = leave_jobs_under_way(&dev, &client).await;
    let successor = Message::new("begun", "successor").dedup_key("name").unique();
    client.producer(Default::default()).send(successor).await.unwrap();
    client.pause_schedule("ticks", "beat").await.unwrap();
    let named = [
        "begun: the steps, progress or attempts of 1 job; the predecessors of 1 unique job",
        "done: 2 entries for the records",
        "full: follow-ups or callbacks on their way (3)",
        "parts: the batches of 1 job",
        "ticks: 1 schedule",
        "--messages-only",
    ];

    fails(&run(&dev, "dump"), 1, &named);
    fails(&run(&dev, "dump -o all.jsonl"), 1, &named);
    assert!(!dev.path("all.jsonl").exists());
    let dumped = run(&dev, "dump begun --messages-only");
    assert!(errors(&dumped).contains(named[0]), "{}", errors(&dumped));
    let options = |it: &Value| json!([it["keep_ms"], it["attempts_max"], it["backoff_ms"]]);
    assert_eq!(options(&lines(&dumped)[0]), json!([3_600_000, 3, 3_600_000]));

    json(&dev, "backup create --to backups");
    for (address, left_out) in [("begun", "steps"), ("parts", "batches"), ("ticks", "schedule")] {
        json(&dev, &format!("dump {address} --messages-only -o {address}.jsonl"));
        json(&dev, &format!("load {address}.jsonl --to loaded.{address}"));
        let line = format!("restore --from backups --address {address} --as restored.{address}");
        let output = run(&dev, &line);
        ok(&output);
        assert!(errors(&output).contains(left_out), "{}", errors(&output));
    }
    for prefix in ["loaded", "restored"] {
        let mut begun = subscribe(&client, &format!("{prefix}.begun")).await;
        let copy = next(&mut begun).await;
        let job = copy.delivery.job;
        assert_eq!((job.keep(), job.attempts_max, job.is_unique), (HOUR, 3, false), "{prefix}");
        assert_eq!(charge(&copy, "second").await, "second");
        copy.ack().await.unwrap();
        assert_eq!(next(&mut begun).await.body, "successor");

        let mut parts = subscribe(&client, &format!("{prefix}.parts")).await;
        let part = next(&mut parts).await;
        assert_eq!(part.batch(), None);
        part.ack().await.unwrap();

        let tick = next(&mut subscribe(&client, &format!("{prefix}.ticks")).await).await;
        assert!(!tick.delivery.job.is_tick && tick_ms(&tick) > 0);
    }
    assert_eq!(client.batch_info(batch).await.unwrap().succeeded, 1);
}
