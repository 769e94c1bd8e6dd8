//! Positions of messages: peeking, following, new groups and seeks from them.

use std::{
    io::{BufRead, BufReader},
    process::{Output, Stdio},
};

use crate::{
    cluster::{Dev, Running, column, errors, fails_as_json, ok},
    scheduling::run,
};

fn json(dev: &Dev, line: &str) -> Output {
    dev.run(&Vec::from_iter(line.split(' ').chain(["--json"])))
}

fn texts(dev: &Dev, line: &str, field: &str) -> Vec<String> {
    let output = json(dev, line);
    ok(&output);
    column(&output, field).iter().map(|text| text.as_str().unwrap().to_owned()).collect()
}

/// Sends 1 to 4 to `a`, and returns their positions.
fn four_messages(dev: &Dev) -> Vec<String> {
    ok(&dev.pipe(&["send", "a", "-"], b"1\n2\n3\n4\n"));
    texts(dev, "recv a --peek", "position")
}

#[test]
fn a_peek_a_new_group_and_a_seek_begin_at_a_position_or_after_it() {
    let dev = Dev::up();
    run(&dev, "address create a --min-age 1d");
    let positions = four_messages(&dev);
    assert_eq!(texts(&dev, "recv a --group first -n 4", "position"), positions);
    let third = &positions[2];

    assert_eq!(texts(&dev, &format!("recv a --peek --from {third}"), "body"), ["3", "4"]);
    assert_eq!(texts(&dev, &format!("recv a --peek --from after:{third}"), "body"), ["4"]);
    assert_eq!(texts(&dev, &format!("recv a --group new --from {third} -n 1"), "body"), ["3"]);
    assert_eq!(run(&dev, &format!("group seek a first --to after:{third}"))["messages"], 1);
    dev.crash_and_start();
    assert_eq!(texts(&dev, "recv a --group first -n 1", "body"), ["4"]);
    let printed =
        dev.run(&["recv", "a", "--group", "new", "-n1", "--exec", "echo $SWARMMQ_POSITION"]);
    assert_eq!(String::from_utf8(printed.stdout).unwrap().trim(), positions[3]);
}

#[test]
fn a_position_that_is_gone_or_of_another_address_is_refused() {
    let dev = Dev::up();
    let positions = four_messages(&dev);
    run(&dev, "recv a -n 2");
    run(&dev, "group create b default");
    let [first, second, ..] = &positions[..] else { panic!("{positions:?}") };

    for start in [first.clone(), second.clone(), format!("after:{first}")] {
        for command in
            ["recv a --peek --from", "group create a new --from", "group seek a default --to"]
        {
            let refused = json(&dev, &format!("{command} {start}"));
            fails_as_json(&refused, 1, "position_gone", &["does not keep"]);
        }
    }
    for command in
        ["recv b --peek --from", "group create b new --from", "group seek b default --to"]
    {
        let refused = json(&dev, &format!("{command} {}", positions[3]));
        fails_as_json(&refused, 1, "foreign_position", &["another address"]);
    }

    assert_eq!(run(&dev, "group ls a")["groups"].as_array().unwrap().len(), 1);
    // A sink that has stored and acknowledged the second has missed nothing.
    assert_eq!(texts(&dev, &format!("recv a --peek --from after:{second}"), "body"), ["3", "4"]);
}

#[test]
fn a_follower_prints_new_messages_and_fails_if_it_has_missed_one() {
    let dev = Dev::up();
    let positions = four_messages(&dev);
    let after = format!("after:{}", positions[2]);
    let mut command = dev.command(&["recv", "a", "--peek", "--follow", "--from", &after]);
    let mut follower = Running(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(follower.0.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "4");
    run(&dev, "recv a -n 4");
    run(&dev, "send a 5");
    assert_eq!(lines.next().unwrap().unwrap(), "5");

    crate::cluster::signal(follower.pid(), rustix::process::Signal::STOP);
    // It may have asked for one more page before it was stopped.
    for body in [6, 7] {
        run(&dev, &format!("send a {body}"));
    }
    run(&dev, "recv a -n 3");
    crate::cluster::signal(follower.pid(), rustix::process::Signal::CONT);

    assert_eq!(follower.code(), Some(1));
}

#[test]
fn a_follower_of_an_empty_address_gets_what_is_sent_after_a_move() {
    let dev = Dev::up();
    run(&dev, "address create a");
    let mut command = dev.command(&["recv", "a", "--peek", "--follow", "-n1", "--timeout", "60s"]);
    let mut follower = Running(command.stdout(Stdio::piped()).spawn().unwrap());
    let shard = run(&dev, "address info a")["shards"][0]["id"].as_u64().unwrap();

    run(&dev, &format!("address move a --to {}", (shard + 1) % 16));
    run(&dev, "send a hello");

    let mut lines = BufReader::new(follower.0.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "hello");
}

#[test]
fn asking_for_history_that_is_not_kept_says_so() {
    let dev = Dev::up();
    run(&dev, "group create a first");
    let notes = |line: &str| {
        let output = dev.run(&Vec::from_iter(line.split(' ')));
        ok(&output);
        errors(&output)
    };

    assert!(notes("group create a second --from -7d").contains("a keeps no history"));
    run(&dev, "address set a --min-age 1d");
    assert!(notes("group seek a second --to -7d").contains("a history of only"));
    assert!(!notes("recv a --peek --from -1h").contains("history"));
}

#[test]
fn messages_that_are_gone_behind_a_retry_are_a_gap_and_cancelled_ones_are_not() {
    let dev = Dev::up();
    let positions = four_messages(&dev);
    let after_first = format!("recv a --peek --from after:{}", positions[0]);
    run(&dev, &format!("message cancel {} --yes", texts(&dev, "recv a --peek", "id")[1]));
    assert_eq!(texts(&dev, &after_first, "body"), ["3", "4"]);

    run(&dev, "address set a --backoff 1h --backoff-max 1h");
    dev.run(&["recv", "a", "-n3", "--exec", "test $(cat) != 1"]);

    assert_eq!(texts(&dev, "recv a --peek", "body"), ["1"]);
    fails_as_json(&json(&dev, &after_first), 1, "position_gone", &["does not keep"]);
    // A follower without a position misses nothing that was gone before it began.
    let mut command = dev.command(&["recv", "a", "--peek", "--follow"]);
    let mut follower = Running(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(follower.0.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "1");
    run(&dev, "send a 5");
    assert_eq!(lines.next().unwrap().unwrap(), "5");
}

#[test]
fn a_peek_at_dead_letters_resumes_after_the_position_that_it_has_printed() {
    let dev = Dev::up();
    run(&dev, "address create a --attempts 1");
    four_messages(&dev);
    dev.run(&["recv", "a", "-n2", "--exec", "false"]);

    let positions = texts(&dev, "recv a.dlq --peek", "position");

    let rest = format!("recv a.dlq --peek --from after:{}", positions[0]);
    assert_eq!(texts(&dev, &rest, "body"), ["2"]);
}
