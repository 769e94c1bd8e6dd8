//! Delays, expiry, priorities, fair turns, pauses, limits and single messages, through the
//! commands.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::{Dev, column, fails, fails_as_json, last, ok, until};

const PATIENCE: Duration = Duration::from_secs(30);

/// Runs a command that has to succeed, and returns its last line of JSON.
fn run(dev: &Dev, line: &str) -> Value {
    let output = dev.run(&[&line.split(' ').collect::<Vec<_>>()[..], &["--json"]].concat());
    ok(&output);
    last(&output)
}

fn send(dev: &Dev, line: &str) -> String {
    run(dev, &format!("send {line}"))["id"].as_str().unwrap().to_owned()
}

fn receive(dev: &Dev, address: &str, count: usize) -> Vec<Value> {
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
    assert_eq!(run(&dev, &format!("message cancel {far}"))["groups_reached"], 0);
    for id in [&far, &past] {
        fails_as_json(&dev.run(&["message", "cancel", id, "--json"]), 1, "message_gone", &[]);
    }
    fails(&dev.run(&["send", "a", "x", "--delay", "2s", "--ttl", "1s"]), 2, &["expire before"]);
    fails(&dev.run(&["send", "a", "x", "--priority", "high"]), 1, &["order total"]);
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
    fails_as_json(&dev.run(&["message", "cancel", &id, "--json"]), 1, "too_late", &[]);
}

#[test]
fn settled_messages_give_way_in_a_full_address_and_unread_ones_do_not() {
    let dev = Dev::up();
    run(&dev, "address create a --min-age 1h --backlog-bytes 1000");
    let body = "x".repeat(400);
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
fn a_rate_limit_holds_over_all_shards() {
    let dev = Dev::up_with(3, &[]);
    run(&dev, "address create a --order none");
    run(&dev, "group create a default");
    run(&dev, "send a x --count 600");
    run(&dev, "group set a default --rate 200");
    let began = Instant::now();
    assert_eq!(receive(&dev, "a", 500).len(), 500);
    assert!(began.elapsed() > Duration::from_millis(2300), "{:?}", began.elapsed());
}
