//! Backups of running clusters, and restores into new clusters and under other names.

use std::{
    fs,
    ops::Range,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::{Duration, SystemTime},
};

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    cluster::{Dev, Running, column, errors, exits, fails, last, lines, ok, signal, until},
    machine::skip,
};

const PATIENCE: Duration = Duration::from_secs(60);

pub fn run(dev: &Dev, line: &str) -> Output {
    dev.run(&line.split(' ').collect::<Vec<_>>())
}

/// The result of a command that must succeed.
pub fn json(dev: &Dev, line: &str) -> Value {
    let output = run(dev, &format!("{line} --json"));
    ok(&output);
    last(&output)
}

pub fn bodies(numbers: Range<u32>) -> Vec<String> {
    numbers.map(|number| format!("secret-{number}")).collect()
}

pub fn send(dev: &Dev, numbers: Range<u32>) {
    ok(&dev.pipe(
        &["send", "orders", "-", "--key", "k", "--header", "h=v"],
        bodies(numbers).join("\n").as_bytes(),
    ));
}

pub fn stored(dev: &Dev, address: &str) -> Vec<Value> {
    let output = run(dev, &format!("recv {address} --peek --json"));
    ok(&output);
    column(&output, "body")
}

/// A time for `--at` that is clearly after everything so far, and before everything that follows.
pub fn moment() -> String {
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let moment = now() + 0.1;
    until("the moment has passed", PATIENCE, || now() > moment + 0.1);
    moment.to_string()
}

/// All files below a directory, the largest last.
fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut all: Vec<PathBuf> =
        paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    all.sort_by_key(|path| path.metadata().unwrap().len());
    all
}

fn until_event(dev: &Dev, text: &str) {
    let events = || String::from_utf8(run(dev, "events --json").stdout).unwrap();
    until(text, PATIENCE, || events().contains(text));
}

/// A local cluster from the backups in `backups` beside `old`.
pub fn restored(old: &Dev, nodes: u16, more: &[&str]) -> Dev {
    let (backups, keys) = (old.path("backups"), old.directory());
    let words = ["--restore", backups.to_str().unwrap(), "--keys-from", keys.to_str().unwrap()];
    Dev::up_with(nodes, &[&words, more].concat())
}

#[test]
fn a_command_that_lacks_memory_is_refused_and_changes_nothing() {
    let dev = Dev::up_with(1, &["--shards", "1"]);
    send(&dev, 0..3);
    json(&dev, "backup create --to backups");
    let before = files(&dev.path("backups"));
    for line in [
        "backup create --to backups",
        "backup verify --from backups",
        "restore --from backups --dry-run",
        "restore --from backups --address orders --as copy",
    ] {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("ulimit -d 32768 && exec \"$0\" {line}")]).arg(&dev.program);
        shell.current_dir(dev.path(".")).env("XDG_CONFIG_HOME", dev.path("config"));
        fails(&shell.output().unwrap(), 6, &["more than this process has left", "more memory"]);
    }
    assert_eq!(files(&dev.path("backups")), before);
    fails(&run(&dev, "address info copy"), 1, &["no such address"]);
}

#[test]
fn a_restore_warns_if_its_node_has_too_little_memory() {
    let dev = Dev::up_with(1, &["--shards", "1"]);
    for address in ["a", "b"] {
        ok(&dev.pipe(&["send", address, "-"], bodies(0..5000).join("\n").as_bytes()));
    }
    json(&dev, "backup create --to backups");
    json(&dev, "cluster prepare --hosts a,b,c --data data --out new --keys-from .swarmmq");
    let warns = |more| {
        let output =
            run(&dev, &format!("restore --from backups --config new/node-1/node.toml{more}"));
        ok(&output);
        errors(&output).contains("this node has 4 MiB for it")
    };
    assert!(!warns(" --dry-run"));
    let config = dev.path("new/node-1/node.toml");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(config, format!("limits.memory_mib = 64\n{text}")).unwrap();
    assert!(warns(" --dry-run") && warns(""));
}

#[test]
fn a_new_cluster_has_the_messages_groups_and_principals_of_the_chosen_moment() {
    let old = Dev::up_with(3, &["--shards", "4", "--insecure-plaintext"]);
    json(&old, "address create orders --attempts 7");
    json(&old, "access add shop --allow use:orders --out shop.keyring");
    send(&old, 0..1000);
    let first = json(&old, "backup create --to backups");
    json(&old, "recv orders -n 990");
    send(&old, 1000..1010);
    let before = moment();
    send(&old, 1010..1020);
    json(&old, "address rm orders --yes");
    let second = json(&old, "backup create --to backups");
    assert_eq!((&first["messages"], &second["messages"]), (&1000.into(), &0.into()));
    assert!(second["added_bytes"].as_u64() < first["added_bytes"].as_u64(), "{second}");
    for file in files(&old.path("backups")) {
        assert!(!fs::read(file).unwrap().windows(7).any(|bytes| bytes == b"secret-"));
    }
    fails(&run(&old, "backup create --to other --keyring shop.keyring"), 4, &["admin:*"]);
    ok(&run(&old, "dev down"));

    let new = restored(&old, 3, &["--at", &before, "--insecure-plaintext"]);
    ok(&run(&new, "dev kill 1"));
    let shop = old.path("shop.keyring");
    let received =
        run(&new, &format!("recv orders -n 20 --timeout 30 --json --keyring {}", shop.display()));
    assert_eq!(column(&received, "body"), bodies(990..1010));
    send(&new, 5..6);
    assert_eq!(stored(&new, "orders"), bodies(5..6));
    assert!(json(&new, "address info orders").to_string().contains("\"attempts\":7"));
    let same_place = format!("backup create --to {}", old.path("backups").display());
    fails(&run(&new, &same_place), 2, &["another cluster"]);
}

#[test]
fn a_purged_address_comes_back_under_another_name() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    json(&dev, "address create orders --order key --shards 2 --min-age 1h");
    send(&dev, 0..2);
    let early = moment();
    send(&dev, 2..5);
    json(&dev, "backup create --to backups");
    send(&dev, 5..600);
    json(&dev, "recv orders -n 3");
    json(&dev, "address set orders --backlog-bytes 1000 --discard --yes");
    let before = moment();
    json(&dev, "address purge orders --yes");
    json(&dev, "backup create --to backups --full");

    let restore = |at: &str, more: &str| {
        format!("restore --from backups --at {at} --address orders --as {more}")
    };
    assert_eq!(json(&dev, &restore(&before, "all"))["exact"], true);
    assert_eq!(stored(&dev, "all"), bodies(0..600));
    let first = json(&dev, "recv all -n 1");
    assert_eq!((&first["key"], &first["headers"]["h"]), (&"k".into(), &"v".into()));
    json(&dev, &restore(&before, "open --group default"));
    assert_eq!(stored(&dev, "open"), bodies(3..600));
    let inexact = json(&dev, &restore(&early, "early"));
    assert_eq!((&inexact["exact"], &inexact["missing_max"]), (&false.into(), &0.into()));
    assert_eq!(stored(&dev, "early"), bodies(0..2));
    for _ in 0..3 {
        json(&dev, "backup create --to backups");
    }
    json(&dev, "restore --from backups --before-deletion --address orders --as purged");
    assert_eq!(stored(&dev, "purged"), bodies(0..600));
    fails(&run(&dev, &restore(&before, "x --before-deletion")), 1, &["no purge or removal"]);
    fails(&run(&dev, &restore(&before, "open")), 1, &["open exists; nothing was changed"]);
    fails(&run(&dev, &restore(&moment(), "late")), 2, &["ends before"]);
    fails(&run(&dev, &restore("-1h", "old")), 2, &["nothing from the requested time"]);
}

#[test]
fn a_later_expiry_does_not_keep_a_purge_from_being_undone() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    json(&dev, "settings set backup.keep_log=1h");
    json(&dev, "backup create --to backups");
    send(&dev, 0..3);
    json(&dev, "address purge orders --yes");
    json(&dev, "send orders offer --ttl 10ms");
    until_event(&dev, "time to live");
    json(&dev, "backup create --to backups");
    let restore = "restore --from backups --before-deletion --address orders --as";
    assert_eq!(json(&dev, &format!("{restore} b"))["messages"], 3);
    let sent = json(&dev, "send orders mistake");
    json(&dev, &format!("message cancel {} --yes", sent["id"].as_str().unwrap()));
    until_event(&dev, "cancelled");
    fails(&run(&dev, &format!("{restore} c")), 1, &["is a cancellation", "--at"]);
}

#[test]
fn an_append_leaves_out_a_message_that_was_redriven_to_the_group_that_lacked_it() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    for line in ["address create a --attempts 1", "group create a g", "group create a h"] {
        json(&dev, line);
    }
    for line in ["send a job", "recv a --group h -n 1", "backup create --to backups"] {
        json(&dev, line);
    }
    run(&dev, "recv a --group g -n 1 --exec false");
    assert_eq!(json(&dev, "dlq redrive a")["messages"], 1);
    let appended = json(&dev, "restore --from backups --address a --append");
    assert_eq!([&appended["messages"], &appended["present"]], [0, 1]);
}

#[test]
fn purged_messages_go_back_into_their_address_once_and_in_order() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    json(&dev, "settings set backup.keep_log=1h");
    send(&dev, 0..5);
    json(&dev, "backup create --to backups");
    let appended = json(&dev, "restore --from backups --address orders --append");
    assert_eq!((&appended["messages"], &appended["present"]), (&0.into(), &5.into()));
    send(&dev, 5..20);
    json(&dev, "address purge orders --yes");
    send(&dev, 20..22);
    json(&dev, "backup create --to backups");
    let restore = "restore --from backups --before-deletion --address orders";
    let refused = run(&dev, &format!("{restore} --as orders"));
    fails(&refused, 1, &["--append"]);
    assert!(!String::from_utf8_lossy(&refused.stderr).contains("address rm"));
    for added in [20, 0] {
        assert_eq!(json(&dev, &format!("{restore} --append"))["messages"], added);
        assert_eq!(stored(&dev, "orders"), [bodies(20..22), bodies(0..20)].concat());
    }
    until_event(&dev, "orders: 20 messages of backup 2");
}

#[test]
fn an_append_finishes_an_interrupted_restore_and_doubles_nothing() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    json(&dev, "address create orders --order key --shards 2");
    send(&dev, 0..100);
    json(&dev, "backup create --to backups");
    let restore = "restore --from backups --address orders --as";
    json(&dev, &format!("{restore} whole"));
    for more in ["--append --dry-run", "--append"] {
        let again = json(&dev, &format!("{restore} whole {more}"));
        assert_eq!((&again["messages"], &again["present"]), (&0.into(), &100.into()));
    }
    assert_eq!(stored(&dev, "whole"), bodies(0..100));

    send(&dev, 100..5000);
    json(&dev, "backup create --to backups");
    let mut command = dev.command(&restore.split(' ').chain(["part"]).collect::<Vec<_>>());
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    until("the restore has begun", PATIENCE, || {
        !run(&dev, "recv part --peek -n 1").stdout.is_empty()
    });
    signal(child.id() as i32, Signal::TERM);
    fails(&child.wait_with_output().unwrap(), 130, &["only a part", "with --append"]);
    let window =
        |of: &str| json(&dev, &format!("address info {of}"))["dedup_window_seconds"].clone();
    assert_eq!(window("part"), window("orders"), "producers can rely on their keys meanwhile");
    json(&dev, &format!("{restore} part --append"));
    assert!(stored(&dev, "part") == bodies(0..5000));
    let settings = |address: &str| {
        let info = json(&dev, &format!("address info {address}"));
        ["backlog_bytes", "dedup_window_seconds"].map(|name| info[name].as_f64().unwrap())
    };
    assert_eq!(settings("part"), settings("orders"));
}

#[test]
fn a_repeated_append_tells_stored_consumed_and_deleted_copies_apart() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    json(&dev, "settings set backup.keep_log=1h");
    json(&dev, "backup create --to backups");
    send(&dev, 0..3);
    json(&dev, "address purge orders --yes");
    json(&dev, "backup create --to backups");
    let append = "restore --from backups --before-deletion --address orders --append";
    assert_eq!(json(&dev, append)["messages"], 3);
    assert_eq!(json(&dev, &format!("{append} --dry-run"))["messages"], 0);
    json(&dev, "recv orders -n 1");
    let again = json(&dev, append);
    assert_eq!([&again["messages"], &again["present"], &again["gone"]], [0, 2, 1]);

    let between = moment();
    json(&dev, "address purge orders --yes");
    until("both purges are in the history", PATIENCE, || {
        lines(&run(&dev, "events --kind deleted --json")).len() == 2
    });
    for more in ["", " --dry-run"] {
        let refused = run(&dev, &format!("{append}{more}"));
        fails(&refused, 1, &["lack the latest deletion", "was purged", "create a backup"]);
    }
    let earlier = run(&dev, &format!("{append} --at {between}"));
    fails(&earlier, 1, &["but not 2", "deleted since", "create a backup"]);
    json(&dev, "backup create --to backups");
    json(&dev, append);
    assert_eq!(stored(&dev, "orders"), bodies(1..3));
}

#[test]
fn a_redriven_message_counts_once_and_is_restored_after_each_kind_of_deletion() {
    let dev = Dev::up();
    json(&dev, "settings set backup.keep_log=1h");
    json(&dev, "backup create --to backups");
    let cases = [
        ("1h", "address purge orders --yes"),
        ("0s", "address purge orders --yes"),
        ("0s", "group seek orders default --to end --discard --yes"),
        ("0s", "group rm orders default --yes"),
    ];
    for (min_age, deletion) in cases {
        json(&dev, &format!("address create orders --attempts 1 --min-age {min_age}"));
        json(&dev, "group create orders default");
        json(&dev, "group create orders other");
        send(&dev, 0..1);
        run(&dev, "recv orders -n 1 --exec false");
        json(&dev, "recv orders -n 1 --group other");
        json(&dev, "dlq redrive orders");
        assert_eq!(stored(&dev, "orders"), bodies(0..1), "{deletion}");
        json(&dev, deletion);
        json(&dev, "backup create --to backups");
        let added =
            json(&dev, "restore --from backups --before-deletion --address orders --append");
        assert_eq!([&added["messages"], &added["settled"]], [1, 0], "{deletion}");
        assert_eq!(json(&dev, "address rm orders --yes")["messages"], 1, "{deletion}");
    }
}

#[test]
fn an_append_adds_what_a_group_is_owed_and_nothing_that_all_had_settled() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    json(&dev, "settings set backup.keep_log=1h");
    json(&dev, "backup create --to backups");
    json(&dev, "address create orders --attempts 1 --min-age 1h");
    json(&dev, "group create orders default");
    json(&dev, "group create orders other");
    send(&dev, 0..3);
    json(&dev, "recv orders -n 1");
    json(&dev, "recv orders -n 1 --group other");
    run(&dev, "recv orders -n 1 --exec false");
    json(&dev, "address purge orders --yes");
    json(&dev, "backup create --to backups");
    let restore = "restore --from backups --before-deletion --address";
    let planned = run(&dev, &format!("{restore} orders --append --dry-run"));
    assert!(errors(&planned).contains("group default had settled or skipped 1 of"), "{planned:?}");
    // The dead letter of `default` is of no use to `other`.
    let added = json(&dev, &format!("{restore} orders --append"));
    assert_eq!([&added["messages"], &added["present"], &added["settled"]], [2, 0, 1]);
    assert_eq!(added["again"], serde_json::json!({"default": 1}));
    assert_eq!(added["deletion"]["cause"], "purge");
    assert_eq!(stored(&dev, "orders"), bodies(1..3));

    // The address still stores the message that is given up here.
    run(&dev, "recv orders -n 1 --exec false");
    json(&dev, "dlq purge orders --yes");
    json(&dev, "backup create --to backups");
    fails(&run(&dev, &format!("{restore} orders.dlq --append")), 2, &["--as orders --append"]);
    let letters = json(&dev, &format!("{restore} orders.dlq --as orders --append"));
    // The first letter has its copy since the restore above. The second one is of that copy.
    assert_eq!([&letters["messages"], &letters["present"]], [1, 1]);
    assert_eq!(stored(&dev, "orders"), [bodies(1..3), bodies(1..2)].concat());

    json(&dev, "address create keyed --order key --shards 2");
    until("the purge of dead letters is in the history", PATIENCE, || {
        lines(&run(&dev, "events --kind deleted --json")).len() == 2
    });
    let warned = run(&dev, &format!("{restore} orders --as keyed --append --dry-run"));
    let text = String::from_utf8_lossy(&[warned.stdout, warned.stderr].concat()).into_owned();
    for part in ["before the address was purged", "latest one in orders.dlq", "keeps the order"] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn overlapping_appends_add_each_message_once_and_miss_none() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    send(&dev, 0..300);
    json(&dev, "backup create --to backups");
    json(&dev, "address purge orders --yes");
    let append = "restore --from backups --address orders --append --json";
    let children = [(); 2].map(|()| {
        let mut command = dev.command(&append.split(' ').collect::<Vec<_>>());
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    });
    let mut added = 0;
    for output in children.map(|child| child.wait_with_output().unwrap()) {
        ok(&output);
        let count = |name: &str| last(&output)[name].as_u64().unwrap();
        assert_eq!((count("messages") + count("present"), count("gone")), (300, 0));
        added += count("messages");
    }
    assert_eq!((added, stored(&dev, "orders").len()), (300, 300));
}

#[test]
fn before_deletion_restores_what_the_latest_deletion_of_any_kind_has_taken() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    json(&dev, "settings set backup.keep_log=1h");
    json(&dev, "backup create --to backups");
    let deleted = |address: &str, name: &str| {
        json(&dev, "backup create --to backups");
        let from = "restore --from backups --before-deletion";
        json(&dev, &format!("{from} --address {address} --as {name}"));
        stored(&dev, name)
    };
    let give_up = |numbers: Range<u32>| {
        json(&dev, "address create orders --attempts 1");
        send(&dev, numbers.clone());
        run(&dev, &format!("recv orders -n {} --exec false", numbers.len()));
    };
    give_up(0..1);
    json(&dev, "address rm orders --yes");
    // More than one event purges.
    give_up(1..1031);
    json(&dev, "dlq purge orders --yes");
    assert!(deleted("orders.dlq", "many") == bodies(1..1031));
    give_up(0..2);
    json(&dev, "dlq purge orders --yes");
    assert_eq!(deleted("orders.dlq", "few"), bodies(0..2));

    send(&dev, 2..5);
    json(&dev, "address purge orders --yes");
    json(&dev, "address purge orders --yes");
    assert_eq!(deleted("orders", "purged"), bodies(2..5));
    send(&dev, 5..7);
    json(&dev, "group seek orders default --to end --discard --yes");
    assert_eq!(deleted("orders", "skipped"), bodies(5..7));

    // The second purge finds a message in only one of the shards.
    json(&dev, "address create keyed --order key --shards 2");
    for key in 0..16 {
        json(&dev, &format!("send keyed early --key {key}"));
    }
    json(&dev, "address purge keyed --yes");
    json(&dev, "send keyed late --key 0");
    json(&dev, "address purge keyed --yes");
    assert_eq!(deleted("keyed", "latest"), ["late"]);
}

#[test]
fn before_deletion_restores_all_that_a_group_has_lost_whatever_other_groups_keep() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    json(&dev, "settings set backup.keep_log=1h");
    json(&dev, "backup create --to backups");
    let (seek, remove) =
        ("group seek orders billing --to end --discard --yes", "group rm orders billing --yes");
    // With 0, `audit` keeps every message, so none is deleted.
    for (name, command, audited) in [("a", seek, 3), ("b", remove, 3), ("c", seek, 0)] {
        json(&dev, "address create orders");
        json(&dev, "group create orders billing");
        json(&dev, "group create orders audit");
        send(&dev, 0..10);
        json(&dev, "recv orders --group billing -n 1");
        (0..audited).for_each(|_| drop(json(&dev, "recv orders --group audit -n 1")));
        json(&dev, command);
        json(&dev, "backup create --to backups");
        let restore = "restore --from backups --before-deletion --address orders --group billing";
        let append = run(&dev, &format!("{restore} --append --dry-run"));
        assert!(errors(&append).contains("that the address still stores"), "{append:?}");
        // A later deletion, which takes nothing from `billing`.
        json(&dev, "group seek orders audit --to end --discard --yes");
        json(&dev, "backup create --to backups");
        json(&dev, &format!("{restore} --as {name}"));
        assert_eq!(stored(&dev, name), bodies(1..10));
        json(&dev, "address rm orders --yes");
    }
}

#[test]
fn the_messages_of_a_group_are_restored_in_its_order_after_a_redrive() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    json(&dev, "address create orders --order key --shards 2 --min-age 1h --attempts 1");
    send(&dev, 0..3);
    run(&dev, "recv orders -n 1 --exec false");
    json(&dev, "dlq redrive orders");
    json(&dev, "backup create --to backups");
    json(&dev, "restore --from backups --address orders --group default --as copy");
    let order = [bodies(1..3), bodies(0..1)].concat();
    assert_eq!(column(&run(&dev, "recv orders -n 3 --json"), "body"), order);
    assert_eq!(stored(&dev, "copy"), order);
}

#[test]
fn a_dead_letter_that_is_there_again_after_a_redrive_is_not_appended() {
    let dev = Dev::up();
    json(&dev, "address create orders --attempts 1");
    send(&dev, 0..1);
    run(&dev, "recv orders -n 1 --exec false");
    json(&dev, "backup create --to backups");
    let at = moment();
    json(&dev, "dlq redrive orders");
    run(&dev, "recv orders -n 1 --exec false");
    json(&dev, "backup create --to backups");
    let restore = "restore --from backups --address orders.dlq --as orders --append";
    let added = json(&dev, &format!("{restore} --at {at}"));
    assert_eq!([&added["messages"], &added["present"]], [0, 1]);
}

#[test]
fn forged_replaced_and_missing_manifests_are_noticed() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    json(&dev, "access add backups --allow admin:* --out backups.keyring");
    for number in 0..3 {
        send(&dev, number..number + 1);
        json(&dev, "backup create --to backups --keyring backups.keyring");
        json(&dev, "backup create --to elsewhere");
    }
    assert_eq!(json(&dev, "backup verify --from backups")["authenticated"], true);
    for file in files(&dev.path("backups")) {
        assert_eq!(file.metadata().unwrap().mode() & 0o077, 0, "{}", file.display());
    }
    let (verify, restore) = ("backup verify --from backups", "restore --from backups --dry-run");
    // `verify` also prints a line for each backup.
    let refuses = |command: &str, words: &str| {
        fails(&Output { stdout: Vec::new(), ..run(&dev, command) }, 7, &[words]);
    };
    let last = dev.path("backups/manifests/00000003.json");
    let intact = fs::read(&last).unwrap();

    let mut forged: Value = serde_json::from_slice(&intact).unwrap();
    forged["backup"]["messages"] = 0.into();
    let hash = swarmmq_protocol::mac::sha256(&[forged["backup"].to_string().as_bytes()]);
    forged["sha256"] = base16ct::lower::encode_string(&hash).into();
    fs::write(&last, forged.to_string()).unwrap();
    let up = "dev up --dir new --restore backups --keys-from .swarmmq";
    for command in [verify, restore, up, "backup create --to backups"] {
        refuses(command, "without the key");
    }
    json(&dev, &format!("{restore} --skip-authentication"));
    forged["key"] = 7.into();
    fs::write(&last, forged.to_string()).unwrap();
    fails(&run(&dev, restore), 2, &["cannot be authenticated"]);

    fs::copy(dev.path("elsewhere/manifests/00000003.json"), &last).unwrap();
    for command in [verify, restore] {
        refuses(command, "does not follow backup 2");
    }
    fs::write(&last, intact).unwrap();
    fs::remove_file(dev.path("backups/manifests/00000002.json")).unwrap();
    refuses(verify, "manifest 2 is missing");
}

#[test]
fn damaged_and_half_written_backups_are_refused_and_a_full_one_replaces_them() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    send(&dev, 0..100);
    json(&dev, "backup create --to backups");
    let all = files(&dev.path("backups"));
    for file in &all {
        let intact = fs::read(file).unwrap();
        let mut flipped = intact.clone();
        flipped[intact.len() / 2] ^= 1;
        fs::write(file, flipped).unwrap();
        exits(&run(&dev, "backup verify --from backups"), 7);
        fs::write(file, intact).unwrap();
    }
    assert_eq!(json(&dev, "backup verify --from backups")["intact"], true);
    fs::rename(dev.path("backups/manifests"), dev.path("manifests")).unwrap();
    fails(&run(&dev, "restore --from backups --dry-run"), 7, &["no complete backup"]);
    fs::rename(dev.path("manifests"), dev.path("backups/manifests")).unwrap();

    fs::remove_file(all.last().unwrap()).unwrap();
    fails(&run(&dev, "restore --from backups --address orders --as copy"), 7, &["is missing"]);
    fails(&run(&dev, "restore --from backups --dry-run"), 7, &["is missing"]);
    fails(&run(&dev, "backup create --to backups"), 7, &["is missing", "--full"]);
    json(&dev, "backup create --to backups --full");
    assert_eq!(
        column(&run(&dev, "backup verify --from backups --json"), "intact")[..2],
        [false, true]
    );
    assert_eq!(json(&dev, "restore --from backups --address orders --as copy")["messages"], 100);

    json(&dev, "backup create --to backups");
    fs::write(dev.path("backups/manifests/00000002.json"), "x").unwrap();
    let (messages, prune) =
        (files(&dev.path("backups")).pop().unwrap(), "backup prune --from backups --keep 0s --yes");
    fs::rename(&messages, dev.path("away")).unwrap();
    fails(&run(&dev, prune), 7, &["is missing"]);
    fs::rename(dev.path("away"), &messages).unwrap();
    assert_eq!(json(&dev, prune)["removed"], serde_json::json!([1, 2]));
}

#[test]
fn pruning_keeps_what_the_remaining_backups_need() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    send(&dev, 0..100);
    let back_up_and_prune = || {
        (0..3).for_each(|_| drop(json(&dev, "backup create --to backups")));
        assert_eq!(json(&dev, "backup prune --from backups --keep 1h --yes")["bytes"], 0);
        json(&dev, "backup prune --from backups --keep 0s --yes");
        assert_eq!(column(&run(&dev, "backup verify --from backups --json"), "intact"), [true]);
        files(&dev.path("backups/shards")).pop().unwrap().metadata().unwrap().len()
    };
    assert!(back_up_and_prune() > 100 * 33, "it has the messages");
    let in_progress = dev.path("backups/shards/0/00001000-0123456789abcdef");
    fs::write(&in_progress, "").unwrap();
    json(&dev, "address purge orders --yes");
    assert!(back_up_and_prune() < 1500, "the largest file has only the roster");
    assert!(in_progress.exists());
}

#[test]
fn only_the_empty_first_node_with_the_same_keys_takes_a_backup() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    send(&dev, 0..100);
    json(&dev, "backup create --to backups");
    let restore =
        |node: &str| run(&dev, &format!("restore --from backups --config {node}/node.toml"));
    fails(&restore(".swarmmq/node-1"), 7, &["is not empty", "nothing was changed"]);
    json(&dev, "cluster prepare --hosts a,b,c --data data --out other");
    fails(&restore("other/node-1"), 2, &["other keys", "--keys-from"]);
    fails(
        &run(&dev, "dev up --dir x --restore backups --keys-from other/operator"),
        2,
        &["other keys"],
    );
    json(&dev, "cluster prepare --hosts a,b,c --data data --out same --keys-from .swarmmq");
    fails(&restore("same/node-2"), 2, &["only node 1 restores"]);
    assert!(!dev.path("other/node-1/data").exists() && !dev.path("same/node-2/data").exists());

    let messages = files(&dev.path("backups")).pop().unwrap();
    let intact = fs::read(&messages).unwrap();
    fs::write(&messages, vec![0; intact.len()]).unwrap();
    fails(&restore("same/node-1"), 7, &["wrong checksum"]);
    fails(&run(&dev, "node --config same/node-1/node.toml"), 7, &["has not finished"]);
    fs::write(&messages, intact).unwrap();
    ok(&restore("same/node-1"));
}

#[test]
fn a_time_before_the_first_backup_has_only_its_own_deduplication_keys() {
    let old = Dev::up_with(1, &["--shards", "2"]);
    let send = |dev: &Dev, key: &str| {
        json(dev, &format!("send orders x --dedup-key {key}"))["duplicate"].clone()
    };
    send(&old, "early");
    let time = moment();
    send(&old, "late");
    json(&old, "backup create --to backups");
    let new = restored(&old, 1, &["--at", &time]);
    assert_eq!([send(&new, "early"), send(&new, "late")], [true, false]);
    until_event(&new, "backup 1 as of");
}

#[test]
fn mistakes_in_the_settings_of_a_bucket_are_named() {
    let dev = Dev::nothing();
    fails(&run(&dev, "backup ls --from s3:/bucket"), 2, &["begins with s3://"]);
    let service = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = service.local_addr().unwrap().to_string();
    for (name, value) in [
        ("AWS_ENDPOINT", address.as_str()),
        ("AWS_ENDPOINT", "https://localhost:99999"),
        ("AWS_ENDPOINT", &format!("http://{address}")),
        ("AWS_ACCESS_KEY_ID", "key\r"),
        ("AWS_REGION", "a/b"),
    ] {
        let mut command = dev.command(&["backup", "ls", "--from", "s3://bucket"]);
        command.env_clear().env("AWS_ENDPOINT", format!("https://{address}"));
        command.env("AWS_ACCESS_KEY_ID", "operator").env("AWS_SECRET_ACCESS_KEY", "secret");
        fails(&command.env(name, value).output().unwrap(), 2, &[name]);
    }
}

#[test]
#[ignore = "long"]
fn backups_under_load_survive_dying_nodes_and_have_every_acknowledged_message() {
    let old = Dev::up_with(3, &["--shards", "4"]);
    json(&old, "address create load --order none --shards 4 --min-age 1h");
    let spawn = |line: &str| {
        let mut command = old.command(&line.split(' ').collect::<Vec<_>>());
        Running(command.stdout(Stdio::null()).spawn().unwrap())
    };
    let load = spawn("bench e2e --address load --order none --rate 500 --duration 8");
    for node in [1, 2, 3, 1, 2, 3] {
        let backup = spawn("backup create --to backups");
        send(&old, node..node + 1);
        ok(&run(&old, &format!("dev kill {node}")));
        assert_eq!(backup.code(), Some(0));
        ok(&run(&old, &format!("dev start {node}")));
    }
    assert_eq!(load.code(), Some(0));
    json(&old, "backup create --to backups");
    json(&old, "backup verify --from backups");
    let content = |dev: &Dev| {
        ["load", "orders"].map(|of| lines(&run(dev, &format!("recv {of} --peek --json"))))
    };
    let expected = content(&old);
    assert_eq!(expected.each_ref().map(Vec::len), [4000, 6]);
    ok(&run(&old, "dev down"));
    assert!(content(&restored(&old, 1, &[])) == expected);
}

#[test]
#[ignore = "long"]
fn a_bucket_behind_tls_holds_backups() {
    let serves = Command::new("rclone").args(["serve", "s3", "--help"]).output();
    if !serves.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("--auth-key")) {
        return skip("a bucket behind TLS", "rclone 1.65 or later", "it cannot serve S3");
    }
    let dev = Dev::up_with(1, &["--shards", "2"]);
    fs::create_dir_all(dev.path("s3/bucket")).unwrap();
    // A node uses only the first four ports of its block.
    let port: u16 = dev.node("client").rsplit_once(':').unwrap().1.parse().unwrap();
    let address = format!("127.0.0.1:{}", port + 5);
    let serve = "serve s3 ../s3 --auth-key operator,secret-key --cert node-1/node.pem --key node-1/node.key --addr";
    let mut server = Command::new("rclone");
    server.current_dir(dev.directory()).args(serve.split(' ')).arg(&address).stderr(Stdio::null());
    let _server = Running(server.spawn().unwrap());
    until("the bucket", PATIENCE, || std::net::TcpStream::connect(&address).is_ok());
    let run = |secret: &str, line: &str| {
        let mut command =
            dev.command(&line.split(' ').chain(["s3://bucket/a/b"]).collect::<Vec<_>>());
        command.env_clear().env("AWS_ENDPOINT", format!("https://{address}"));
        command.envs([("AWS_ACCESS_KEY_ID", "operator"), ("AWS_SECRET_ACCESS_KEY", secret)]);
        command.env("SSL_CERT_FILE", dev.directory().join("ca.pem")).output().unwrap()
    };
    fails(&run("wrong", "backup create --to"), 7, &["AWS_"]);
    for numbers in [0..5, 5..9] {
        send(&dev, numbers);
        ok(&run("secret-key", "backup create --to"));
    }
    ok(&run("secret-key", "backup prune --yes --keep 0s --from"));
    ok(&run("secret-key", "restore --address orders --as copy --from"));
    assert_eq!(stored(&dev, "copy"), bodies(0..9));
}

#[test]
fn a_copy_is_not_appended_beside_its_original_and_a_refused_restore_publishes_nothing() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    let back_up = || json(&dev, "backup create --to backups");
    send(&dev, 0..3);
    back_up();
    json(&dev, "restore --from backups --address orders --as copy");
    back_up();
    json(&dev, "restore --from backups --address copy --as second");
    back_up();
    json(&dev, "restore --from backups --address orders --as sibling");
    let line = ["orders", "copy", "second"];
    for (from, to) in
        line.iter().flat_map(|from| ["orders", "second", "sibling"].map(|to| (from, to)))
    {
        json(&dev, &format!("restore --from backups --address {from} --as {to} --append"));
        assert_eq!(stored(&dev, to), bodies(0..3), "from {from} to {to}");
    }

    json(&dev, "access add shop --allow use:orders --quota addresses=5 --out shop.keyring");
    let restore = "restore --from backups --address orders --as orders.then --skip-authentication";
    fails(&run(&dev, &format!("{restore} --keyring shop.keyring")), 4, &[]);
    fails(&run(&dev, "address info orders.then"), 1, &["no such address"]);

    json(&dev, "address rm copy --yes");
    back_up();
    let undone = run(&dev, "restore --from backups --before-deletion --address copy --as copy");
    ok(&undone);
    assert!(String::from_utf8(undone.stderr).unwrap().contains("--address copy.dlq"));
}
