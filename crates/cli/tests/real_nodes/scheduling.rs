//! Delays, expiry, priorities, fair turns, pauses, limits, single messages, wildcards, requests
//! and large messages, through the commands.

use std::{
    fs,
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::cluster::{Dev, Running, column, exits, fails, fails_as_json, last, ok, until};

const PATIENCE: Duration = Duration::from_secs(30);

/// Runs a command that has to succeed, and returns its last line of JSON.
pub fn run(dev: &Dev, line: &str) -> Value {
    let output = dev.run(&[&line.split(' ').collect::<Vec<_>>()[..], &["--json"]].concat());
    ok(&output);
    last(&output)
}

fn send(dev: &Dev, line: &str) -> String {
    run(dev, &format!("send {line}"))["id"].as_str().unwrap().to_owned()
}

pub fn receive(dev: &Dev, address: &str, count: usize) -> Vec<Value> {
    let output = dev.run(&["recv", address, "-n", &count.to_string(), "--json"]);
    ok(&output);
    column(&output, "body")
}

fn state(dev: &Dev, id: &str) -> Value {
    run(dev, &format!("message show {id}"))["message"]["groups"][0]["state"].clone()
}

#[test]
fn a_delayed_message_survives_a_crash_and_can_be_cancelled_until_it_is_settled() {
    let dev = Dev::up();
    run(&dev, "group create a default");
    let began = Instant::now();
    let far = send(&dev, "a far --delay 366d");
    send(&dev, "a soon --delay 3s");
    let past = send(&dev, "a past --at 2020-01-01");
    dev.crash_and_start();
    assert_eq!([state(&dev, &far), state(&dev, &past)], ["delayed", "ready"]);
    assert_eq!(receive(&dev, "a", 2), ["past", "soon"]);
    assert!(began.elapsed() >= Duration::from_secs(3));
    assert_eq!(run(&dev, "address info a")["delayed"], 1);
    assert_eq!(run(&dev, &format!("message cancel {far} --yes"))["groups_reached"], 0);
    for id in [&far, &past] {
        fails_as_json(&dev.run(&["message", "cancel", id, "--json"]), 1, "message_gone", &[]);
    }
    fails(&dev.run(&["send", "a", "x", "--delay", "2s", "--ttl", "1s"]), 2, &["expire before"]);
    fails(&dev.run(&["send", "a", "x", "--priority", "high"]), 1, &["order total"]);
    fails(&dev.run(&["send", "b", "x", "--priority", "high"]), 1, &["--order none"]);
    send(&dev, "b x --priority high --order none");
    fails(&dev.run(&["send", "a", "x", "--at", "2090-01-01"]), 1, &["cluster's clock"]);
}

#[test]
fn an_expired_message_becomes_a_dead_letter_that_can_be_redriven() {
    let dev = Dev::up();
    run(&dev, "address create a --expired dead-letter --min-age 1h");
    run(&dev, "group create a default");
    let id = send(&dev, "a old --ttl 100ms");
    until("it is a dead letter", PATIENCE, || state(&dev, &id) == "dead_letter");
    assert_eq!(run(&dev, &format!("message redrive {id}"))["redriven"], 1);
    assert_eq!(receive(&dev, "a", 1), ["old"]);
    fails_as_json(&dev.run(&["message", "cancel", &id, "--json"]), 1, "message_gone", &[]);
}

#[test]
fn settled_messages_give_way_in_a_full_address_and_unread_ones_do_not() {
    let dev = Dev::up();
    run(&dev, "address create a --min-age 1h --backlog-bytes 1000");
    let body = "x".repeat(500);
    for _ in 0..5 {
        send(&dev, &format!("a {body} --deadline 5s"));
        assert_eq!(receive(&dev, "a", 1), [body.as_str()]);
    }
    (0..2).for_each(|_| drop(send(&dev, &format!("a {body}"))));
    fails(&dev.run(&["send", "a", &body, "--deadline", "1s"]), 6, &["full"]);
}

#[test]
fn a_paused_group_gets_nothing_and_then_the_urgent_message_first() {
    let dev = Dev::up();
    run(&dev, "address create a --order none");
    run(&dev, "group create a default");
    assert_eq!(run(&dev, "group pause a default")["group"]["paused_until"], "resumed");
    run(&dev, "send a many --key one --count 50");
    send(&dev, "a urgent --key one --priority high");
    dev.crash_and_start();
    assert!(dev.run(&["recv", "a", "-n", "1", "--timeout", "1s"]).stdout.is_empty());
    run(&dev, "group pause a default --for 200ms");
    assert_eq!(receive(&dev, "a", 2), ["urgent", "many"]);
}

#[test]
fn a_rate_limit_is_divided_among_the_shards_even_if_it_is_smaller_than_their_number() {
    let dev = Dev::up_with(3, &[]);
    run(&dev, "address create a --order none --shards 4");
    run(&dev, "group create a default");
    (0..8).for_each(|key| drop(run(&dev, &format!("send a x --key {key} --count 20"))));
    assert_eq!(run(&dev, "group set a default --rate 3/200ms")["group"]["rate"], "3/200ms");
    let began = Instant::now();
    assert_eq!(receive(&dev, "a", 40).len(), 40);
    // Each shard delivers one at once, and then three in 800 ms.
    assert!(began.elapsed() > Duration::from_millis(2400), "{:?}", began.elapsed());
    exits(&dev.run(&["group", "set", "a", "default", "--rate", "0.5"]), 2);
}

#[test]
fn an_address_has_one_shard_unless_it_is_created_with_more() {
    let dev = Dev::up_with(1, &["--shards", "4"]);
    let words = |line: &str| dev.run(&[line.split(' ').collect(), vec!["--json"]].concat());
    let shards = |of| run(&dev, &format!("address info {of}"))["shards"].as_array().unwrap().len();
    send(&dev, "one x --order key");
    run(&dev, "address create three --order none --shards 3");
    run(&dev, "address create three --order none");
    assert_eq!([shards("one"), shards("three"), shards("three.dlq")], [1, 3, 3]);
    assert_eq!(run(&dev, "export")["addresses"]["three"]["shards"], 3);

    fails_as_json(&words("address create three --order none --shards 2"), 1, "exists", &[]);
    fails_as_json(&words("address create b --order key --shards 5"), 6, "limit", &[]);
    fails_as_json(&words("address create b --shards 2"), 1, "order_conflict", &[]);
    exits(&words("address create b --shards 0"), 2);
    assert_eq!(run(&dev, "address ls")["addresses"].as_array().unwrap().len(), 2);
}

#[test]
fn a_key_stays_in_one_shard_and_a_deduplication_key_holds_across_keys() {
    let dev = Dev::up();
    run(&dev, "address create one --order none");
    run(&dev, "address create many --order none --shards 16");
    let shard = |line: String| run(&dev, &line)["shard"].clone();
    let of_anna = |id| shard(format!("send one x --key anna --dedup-key {id}"));
    assert!((1..8).all(|id| of_anna(id) == of_anna(0)));
    assert_eq!(run(&dev, "send one x --key bob --dedup-key 3")["duplicate"], true);

    let of_bob = || shard("send many x --key bob".to_owned());
    assert!((0..4).all(|_| of_bob() == of_bob()));
    let is_duplicate = || run(&dev, "send many x --dedup-key 3")["duplicate"].clone();
    assert_eq!([is_duplicate(), is_duplicate()], [false, true]);
    let both = dev.run(&["send", "many", "x", "--key", "bob", "--dedup-key", "4", "--json"]);
    fails_as_json(&both, 1, "order_conflict", &["not both"]);
}

#[test]
fn principals_request_and_reply_through_any_node_without_rules_for_replies() {
    let dev = Dev::up_with(3, &[]);
    run(&dev, "group create prices default");
    for (name, rule) in [("shop", "publish:prices"), ("till", "use:prices"), ("eve", "use:eve")] {
        run(&dev, &format!("access add {name} --allow {rule} --out {name}.keyring"));
    }
    let responder = ["reply", "prices", "--exec", "tr a-z A-Z", "--keyring", "till.keyring"];
    let _responder = Running(dev.command(&responder).spawn().unwrap());
    for node in 1..=3 {
        let server = dev.node_of(node, "client");
        let line =
            format!("request prices a --timeout 30s --keyring shop.keyring --servers {server}");
        assert_eq!(run(&dev, &line)["body"], "A");
    }
    for line in ["request prices a", "recv _reply.shop.1.prices --group requester", "recv >"] {
        let words = [line.split(' ').collect(), vec!["--keyring", "eve.keyring"]].concat();
        fails(&dev.run(&words), 4, &[]);
    }
}

#[test]
fn a_wildcard_is_known_to_every_node() {
    let dev = Dev::up_with(3, &[]);
    for node in 1..=3 {
        let servers = format!("--servers {}", dev.node_of(node, "client"));
        run(&dev, &format!("group create n{node}.> default {servers}"));
        run(&dev, &format!("send n{node}.a first --order key {servers}"));
    }
    assert_eq!(receive(&dev, ">", 3), ["first"; 3]);
}

#[test]
fn the_largest_message_and_a_delayed_one_are_restored_once() {
    let dev = Dev::up_with(3, &[]);
    let body: Vec<u8> = (0..16 << 20).map(|at: u32| (at % 251) as u8).collect();
    fs::write(dev.path("large"), &body).unwrap();
    fails(&dev.run(&["send", "a", "--file", "large"]), 6, &["message-bytes"]);
    run(&dev, "address set a --message-bytes 16MiB");
    send(&dev, "a --file large");
    send(&dev, "a later --delay 1h");
    run(&dev, "address set a --message-bytes 1MiB");
    run(&dev, "backup create --to backups");
    run(&dev, "restore --from backups --address a --append");
    run(&dev, "restore --from backups --address a --as b");
    for address in ["a", "b"] {
        assert_eq!(run(&dev, &format!("address info {address}"))["delayed"], 1);
        let output = dev.run(&["recv", address, "--peek", "--raw"]);
        assert!(output.stdout == body, "{address} has {} bytes", output.stdout.len());
    }
}

#[test]
fn a_refused_group_leaves_no_wildcard_behind() {
    let dev = Dev::up();
    run(&dev, "access add eve --allow use:q --quota groups=1 --out eve.keyring");
    run(&dev, "access add spy --allow consume:q --quota groups=1 --out spy.keyring");
    run(&dev, "group create q.a.> g --keyring eve.keyring");
    fails(&dev.run(&["group", "create", "q.b.>", "g", "--keyring", "eve.keyring"]), 6, &[]);
    fails(&dev.run(&["group", "create", "q.c.>", "g", "--keyring", "spy.keyring"]), 4, &[]);
    let all = run(&dev, "export");
    assert_eq!(all["addresses"].as_object().unwrap().keys().collect::<Vec<_>>(), ["q.a.>"]);
}

#[test]
fn a_responder_keeps_what_is_no_request_as_a_dead_letter() {
    let dev = Dev::up();
    send(&dev, "a work");
    let _responder = Running(dev.command(&["reply", "a", "ok", "--group", "g"]).spawn().unwrap());
    assert_eq!(run(&dev, "request a question --timeout 1m")["body"], "ok");
    assert_eq!(run(&dev, "recv a.dlq -n 1 --timeout 1m")["body"], "work");
}

#[test]
fn stored_messages_keep_their_way_to_the_dead_letters_without_discard() {
    let dev = Dev::up();
    run(&dev, "address create a --expired dead-letter");
    send(&dev, "a offer --ttl 1h");
    let refused = dev.run(&["address", "set", "a", "--expired", "drop"]);
    fails(&refused, 1, &["1 message", "--discard"]);
    run(&dev, "address set a --expired drop --discard --yes");
    let long = vec!["l".repeat(63); 4].join(".");
    let refused = dev.run(&["address", "create", &long, "--expired", "dead-letter"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("cannot become dead"), "{refused:?}");
}

#[test]
fn a_redrive_for_one_group_leaves_the_dead_letter_of_another() {
    let dev = Dev::up();
    for line in ["address create a --expired dead-letter", "group create a g", "group create a h"] {
        run(&dev, line);
    }
    let id = send(&dev, "a old --ttl 100ms");
    until("it is a dead letter", PATIENCE, || state(&dev, &id) == "dead_letter");
    fails(&dev.run(&["message", "redrive", &id, "--to-group", "g"]), 2, &["--group"]);
    fails(&dev.run(&["dlq", "redrive", "a", "--to-group", "g"]), 2, &["g, h", "--group"]);
    fails(&dev.run(&["dlq", "ls", "a.>"]), 2, &["one address"]);
    assert_eq!(run(&dev, &format!("message redrive {id} --group g"))["redriven"], 1);
    assert_eq!(run(&dev, &format!("message redrive {id}"))["redriven"], 1);
}

#[test]
fn the_removal_of_a_group_counts_delayed_messages() {
    let dev = Dev::up();
    run(&dev, "group create a g");
    send(&dev, "a reminder --delay 1h");
    assert_eq!(run(&dev, "group rm a g --dry-run")["delayed"], 1);
}

#[test]
fn a_paused_group_outlasts_its_idle_time_and_tells_its_consumer() {
    let dev = Dev::up();
    run(&dev, "group create a paused --expire-after 10s");
    run(&dev, "group pause a paused");
    run(&dev, "group create a unused --expire-after 10s");
    send(&dev, "a job");
    until("one has expired", PATIENCE, || !run(&dev, "group ls a").to_string().contains("unused"));
    let output = dev.run(&["recv", "a", "--group", "paused", "--idle-timeout", "100ms"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("paused, with 1 message"),
        "{output:?}"
    );
}

#[test]
fn delayed_messages_fill_an_address_and_kept_ones_do_not() {
    let (dev, body) = (Dev::up(), "x".repeat(900));
    run(&dev, "address create kept --min-age 1h --backlog-bytes 500");
    run(&dev, "address create later --backlog-bytes 500");
    send(&dev, &format!("kept {body}"));
    receive(&dev, "kept", 1);
    send(&dev, &format!("later {body} --delay 1h"));
    until("only one is full", PATIENCE, || {
        let status = String::from_utf8(dev.run(&["status"]).stdout).unwrap();
        status.contains("backlog of later is full") && !status.contains("backlog of kept")
    });
}

#[test]
fn running_a_message_ends_its_delay_and_then_its_pause_for_good() {
    let dev = Dev::up();
    run(&dev, "address create a --backoff 1h --backoff-max 1h");
    run(&dev, "group create a default");
    let id = send(&dev, "a late --delay 1d");
    send(&dev, "a first");
    let again = || dev.run(&["message", "run", &id, "--json"]);
    ok(&again());
    fails_as_json(&again(), 1, "too_late", &[]);
    assert_eq!(receive(&dev, "a", 1), ["first"]);
    let mut command = dev.command(&["recv", "a", "--exec", "exit 1"]);
    let worker = Running(command.spawn().unwrap());
    until("it pauses", PATIENCE, || state(&dev, &id) == "retrying");
    drop(worker);
    ok(&again());
    dev.crash_and_start();
    let received = run(&dev, "recv a -n 1");
    assert_eq!((&received["id"], &received["attempt"]), (&id.as_str().into(), &2.into()));
    fails_as_json(&again(), 1, "message_gone", &[]);
}

#[test]
fn attempts_count_alike_after_a_seek_and_the_history_says_where_that_went() {
    let dev = Dev::up();
    run(&dev, "address create a --attempts 1 --min-age 1h");
    let id = send(&dev, "a x");
    receive(&dev, "a", 1);
    run(&dev, "group seek a default --to 2020-01-01");
    let _worker = Running(dev.command(&["recv", "a", "--exec", "exit 1"]).spawn().unwrap());
    until("it is a dead letter", PATIENCE, || state(&dev, &id) == "dead_letter");
    let shown = run(&dev, &format!("message show {id}"));
    assert_eq!(
        [&shown["message"]["groups"][0]["attempts"], &run(&dev, "dlq show a")["attempt"]],
        [1, 1]
    );
    until("the history", PATIENCE, || {
        let events = dev.run(&["events", "--kind", "command"]).stdout;
        String::from_utf8(events).unwrap().contains("a default to 2020-01-01T00:00:00")
    });
}
