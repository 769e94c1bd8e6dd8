//! Records, results, follow-ups and batches, through the commands.

use std::{
    fs,
    process::{Command, Output},
};

use serde_json::{Value, json};

use crate::{
    cluster::{Dev, Running, column, errors, exits, fails, fails_as_json, last, ok, until},
    nodes::PATIENCE,
    scheduling::{receive, run},
};

pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

pub fn text(output: &Output) -> String {
    ok(output);
    String::from_utf8(output.stdout.clone()).unwrap()
}

#[track_caller]
fn refused(dev: &Dev, line: &str, (exit, code): (i32, &str), says: &str) {
    fails_as_json(&dev.run(&words(&format!("{line} --json"))), exit, code, &[says]);
}

fn send(dev: &Dev, line: &str) -> String {
    run(dev, &format!("send {line}"))["id"].as_str().unwrap().to_owned()
}

/// Runs `recv` with these options and this command, to its end.
pub fn work(dev: &Dev, options: &str, command: &str) -> Output {
    dev.run(&words_of_worker(&format!("{options} --timeout 60"), command))
}

pub fn start_worker(dev: &Dev, options: &str, command: &str) -> Running {
    Running(dev.command(&words_of_worker(options, command)).spawn().unwrap())
}

fn words_of_worker<'a>(options: &'a str, command: &'a str) -> Vec<&'a str> {
    [&["recv", "--exec", command], &words(options)[..]].concat()
}

fn peek(dev: &Dev, address: &str) -> Output {
    let output = dev.run(&["recv", address, "--peek", "--json"]);
    ok(&output);
    output
}

#[test]
fn a_record_has_the_attempts_the_redrives_and_the_result_of_its_job() {
    let dev = Dev::up();
    let id = send(&dev, "a two --dedup-key k --keep 1h --attempts 2 --backoff 10ms");
    let (show, wait) = (format!("job show {id}"), format!("job wait {id}"));
    assert_eq!(run(&dev, &show)["state"], "waiting");
    refused(&dev, &format!("{wait} --timeout 200ms"), (8, "timeout"), "has not stopped it");

    exits(&work(&dev, "a -n 2", "exit $((SWARMMQ_ATTEMPT + 2))"), 1);
    refused(&dev, &wait, (1, "job_failed"), "exit code 4");
    let dead = run(&dev, &show);
    assert_eq!([&dead["state"], &dead["failures"]], [&json!("dead"), &json!(2)]);
    let reasons = [0, 1].map(|at| &dead["attempts"][at]["reason"]);
    assert_eq!(reasons, ["exit code 3", "exit code 4"]);

    run(&dev, &format!("message redrive {id}"));
    let command = r#"printf '%s\033[2J after %s' "$(cat)" "$SWARMMQ_REDRIVES""#;
    assert_eq!(text(&work(&dev, "a -n 1 --result", command)), "");
    dev.crash_and_start();
    assert_eq!(text(&dev.run(&words(&wait))), "two\x1b[2J after 1\n");
    assert!(text(&dev.run(&words(&show))).contains(r"two\u{1b}[2J after 1"));
    let by_name = run(&dev, "job show --address a --dedup-key k --group default");
    let fields = ["id", "state", "redrives", "result"].map(|name| by_name[name].clone());
    assert_eq!(json!(fields), json!([id, "succeeded", 1, "two\x1b[2J after 1"]));
}

#[test]
fn a_wait_tells_a_result_a_failure_an_expired_record_and_an_unknown_job_apart() {
    let dev = Dev::up();
    let worker = start_worker(&dev, "up --result", "tr a-z A-Z");
    assert_eq!(text(&dev.run(&words("send up apples --wait --timeout 60"))), "APPLES\n");
    let binary = dev.pipe(&words("send up --file - --wait --timeout 60 --json"), b"\xff\0");
    assert_eq!(last(&binary), json!({"state": "succeeded", "result_base64": "/wA="}));
    let short = send(&dev, "up pears --keep 1s");
    until("the record expires", PATIENCE, || {
        run(&dev, &format!("job show {short}"))["state"] == "gone"
    });
    drop(worker);
    refused(&dev, &format!("job wait {short}"), (1, "record_gone"), "expired");

    let never = format!("{}-1-0-1", "0".repeat(32));
    for verb in ["show", "wait"] {
        refused(&dev, &format!("job {verb} {never}"), (1, "no_such_job"), "no such job");
        let by_name = format!("job {verb} --address up --dedup-key never");
        refused(&dev, &by_name, (1, "no_such_job"), "no such job");
    }
    run(&dev, "group create idle default");
    refused(&dev, "send idle x --ttl 200ms --wait --timeout 60", (1, "job_failed"), "expired");
    refused(&dev, "send idle x --wait --timeout 200ms", (8, "timeout"), "do not send it again");

    for line in [
        "--count 2 --wait",
        "--keep 0",
        "--keep 400d",
        "--attempts 0",
        "--attempts 1001",
        "--backoff 2s --backoff-max 1s",
        "--unique",
        "--batch --dedup-key k",
        "--batch --wait --group g",
        "--on-success done.dlq",
    ] {
        refused(&dev, &format!("send new x {line}"), (2, "usage"), "");
    }
    refused(&dev, "address info new", (1, "no_such_address"), "");
}

#[test]
fn an_address_keeps_records_and_a_running_job_that_is_cancelled_leads_to_nothing() {
    let dev = Dev::up();
    run(&dev, "address create a --keep-records 7d");
    run(&dev, "address create a --keep-records 7d");
    refused(&dev, "address create a --keep-records 1d", (1, "exists"), "other settings");
    refused(&dev, "address set a.> --keep-records 1d", (2, "usage"), "wildcard");
    assert!(text(&dev.run(&words("address show a"))).contains("keep-records 7 d"));
    run(&dev, "address set a --keep-records 2d --attempts 3");
    let info = run(&dev, "address show a");
    assert_eq!([&info["keep_records_seconds"], &info["attempts"]], [172_800, 3]);

    run(&dev, "address create next");
    let id = send(&dev, "a x");
    let command = "trap 'exit 0' TERM; echo out; touch began; sleep 60 & wait; touch ended";
    let worker = start_worker(&dev, "a -n 1 --then next --result", command);
    until("the job begins", PATIENCE, || dev.path("began").exists());
    assert_eq!(run(&dev, &format!("job show {id}"))["state"], "running");
    fails(&dev.run(&["message", "cancel", &id]), 1, &["stop its job", "--yes"]);
    assert!(text(&dev.run(&["message", "cancel", &id, "--yes"])).contains("told to stop"));
    assert_eq!(worker.code(), Some(1));
    assert!(!dev.path("ended").exists());
    refused(&dev, &format!("job wait {id}"), (1, "job_failed"), "cancelled");
    assert!(peek(&dev, "next").stdout.is_empty());

    fails(&dev.run(&words("address rm a")), 1, &["the records of its jobs"]);
    run(&dev, "address set a --keep-records 0");
    assert_eq!(run(&dev, "address show a")["keep_records_seconds"], Value::Null);
}

#[test]
fn only_the_output_of_the_attempt_that_succeeds_is_a_follow_up() {
    let dev = Dev::up();
    send(&dev, "a order --key anna --backoff 10ms");
    run(&dev, "group create a default");
    run(&dev, "access add worker --allow use:a --allow publish:new --out worker.keyring");
    let without_rule = work(&dev, "a -n 1 --then b --keyring worker.keyring", "touch ran");
    fails(&without_rule, 4, &["publish"]);
    assert!(!dev.path("ran").exists());
    // That uses up no attempt.
    fails(&work(&dev, "a --then new --keyring worker.keyring", "true"), 4, &["may not create"]);

    let command = r#"printf "$(cat) $SWARMMQ_ATTEMPT $SWARMMQ_REDRIVES"; [ $SWARMMQ_ATTEMPT = 2 ]"#;
    exits(&work(&dev, "a -n 2 --then b --then c", command), 1);
    assert_eq!(receive(&dev, "c", 1), ["order 2 0"]);
    until("the follow-up arrives", PATIENCE, || !peek(&dev, "b").stdout.is_empty());
    let stored = peek(&dev, "b");
    assert_eq!([column(&stored, "body"), column(&stored, "key")], [["order 2 0"], ["anna"]]);

    let id = send(&dev, "a large --attempts 1");
    let too_large = work(&dev, "a -n 1 --then b", "head -c 2000000 /dev/zero");
    assert!(errors(&too_large).contains("2000000 bytes"), "{}", errors(&too_large));
    refused(&dev, &format!("job wait {id}"), (1, "job_failed"), "output was refused: too_large");
}

#[test]
fn lines_become_a_batch_that_sends_one_of_its_callbacks() {
    let dev = Dev::up();
    let line = "send a - --attempts 1 --on-success good=all=done --on-failure bad --json";
    let batch_of = |input: &[u8]| {
        let sent = dev.pipe(&words(line), input);
        ok(&sent);
        assert_eq!(last(&sent)["total"], 3);
        last(&sent)["batch"].as_str().unwrap().to_owned()
    };
    let counts = |batch: Value| json!([batch["state"], batch["succeeded"], batch["failed"]]);

    let first = batch_of(b"0\n0\n0\n");
    assert_eq!(counts(run(&dev, &format!("batch show {first}"))), json!(["running", 0, 0]));
    refused(&dev, &format!("batch show {first} --wait --timeout 200ms"), (8, "timeout"), "batch");
    let printed = text(&work(&dev, "a -n 3", "echo $SWARMMQ_BATCH"));
    assert_eq!(printed, format!("{first}\n").repeat(3));
    let ended = run(&dev, &format!("batch show {first} --wait --timeout 60"));
    assert_eq!(counts(ended), json!(["succeeded", 3, 0]));
    let callback = work(&dev, "good -n 1", r#"echo "$(cat) $SWARMMQ_HEADER_SWARMMQ_BATCH""#);
    assert_eq!(text(&callback), format!("all=done {first}\n"));

    let second = batch_of(b"0\n1\n0\n");
    let _worker = start_worker(&dev, "a", "exit $(cat)");
    let wait = format!("batch show {second} --wait --timeout 60");
    refused(&dev, &wait, (1, "job_failed"), "1 job dead");
    assert_eq!(receive(&dev, "bad", 1), [""]);

    // Input that cannot be read to its end must not pass for a whole batch.
    let cut = dev.pipe(&words(line), b"PK\x03\x04\n\0\xff\n");
    exits(&cut, 2);
    assert!(last(&cut)["error"]["message"].as_str().unwrap().contains("has failed"));
    assert_eq!(receive(&dev, "bad", 1), [""]);
    assert!(peek(&dev, "good").stdout.is_empty());

    let waited = run(&dev, "send a 0 --count 2 --batch --wait --timeout 60");
    assert_eq!(counts(waited), json!(["succeeded", 2, 0]));
    refused(&dev, &format!("batch show {}", "0".repeat(32)), (1, "no_such_job"), "batch");
}

/// Starts a node on the data directory that release 0.2.0 has written.
fn cluster_in_format_3() -> Dev {
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../../baseline/format-3/cluster.tar.gz");
    let old = Dev::nothing();
    ok(&Command::new("tar").args(["-xzf", archive]).current_dir(old.path("")).output().unwrap());
    let (backups, keys) = (old.path("backups"), old.path("keys"));
    fs::rename(old.directory(), &keys).unwrap();
    let restore = ["--restore", backups.to_str().unwrap(), "--keys-from", keys.to_str().unwrap()];
    let dev = Dev::up_with(1, &[&restore[..], &["--keep-principals"]].concat());
    ok(&dev.run(&words("dev stop 1")));
    let data = dev.directory().join("node-1/data");
    fs::remove_dir_all(&data).unwrap();
    fs::rename(keys.join("node-1/data"), data).unwrap();
    ok(&dev.run(&words("dev start 1")));
    dev
}

#[test]
fn a_cluster_in_data_format_3_refuses_only_the_new_options() {
    let dev = cluster_in_format_3();
    for line in [
        "address create a --keep-records 1h",
        "address set orders --keep-records 1h",
        "send orders x --wait",
        "send orders x --batch",
        "recv orders --exec true --then orders",
        "schedule add n orders x --cron @daily",
        "job show --address orders --dedup-key k",
    ] {
        refused(&dev, line, (1, "version"), "upgrade finalize");
    }
    refused(&dev, "send orders x --keep 1h", (1, "version"), "");
    refused(&dev, "address show a", (1, "no_such_address"), "");

    run(&dev, "address create a --backoff 10ms");
    run(&dev, "address set a --attempts 5");
    assert_eq!(run(&dev, "address show a")["attempts"], 5);
    send(&dev, "a x");
    fails(&work(&dev, "a --result", "true"), 1, &["data format 4"]);
    assert_eq!(text(&work(&dev, "a -n 1", "echo ${SWARMMQ_REDRIVES-unset}")), "unset\n");
    send(&dev, "a y --dedup-key k");
    run(&dev, "message cancel --address a --dedup-key k --yes");
    run(&dev, "address rm a --yes");
}
