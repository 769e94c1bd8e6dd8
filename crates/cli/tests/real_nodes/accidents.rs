//! Commands delete nothing by accident, and `send` says truthfully what it has stored.

use std::{collections::BTreeSet, fs::File, io::Write, process::Output, time::Duration};

use swarmmq_client::SwarmMq;

use crate::{
    cluster::{Dev, errors, exits, fails, fails_as_json, last, ok, until},
    nodes::PATIENCE,
};

fn run(dev: &Dev, line: &str) -> Output {
    dev.run(&line.split(' ').collect::<Vec<_>>())
}

/// Runs a command whose standard input is a terminal with the line `typed`.
fn on_terminal(dev: &Dev, line: &str, typed: &str) -> Output {
    // A new terminal echoes, so what is written to it can be read from it.
    let mut terminal = File::options().read(true).write(true).open("/dev/ptmx").unwrap();
    writeln!(terminal, "{typed}").unwrap();
    dev.command(&line.split(' ').collect::<Vec<_>>()).stdin(terminal).output().unwrap()
}

fn stored(dev: &Dev, address: &str) -> u64 {
    let counted = run(dev, &format!("address purge {address} --dry-run --json"));
    last(&counted)["messages"].as_u64().unwrap()
}

#[test]
fn commands_that_delete_say_how_much_and_need_a_yes() {
    let dev = Dev::up();
    ok(&run(&dev, "address create a --attempts 1"));
    ok(&run(&dev, "send a x --count 5"));
    exits(&run(&dev, "recv a -n 2 --exec false"), 1);
    ok(&run(&dev, "send b x --dedup-key name"));
    ok(&run(&dev, "access add eve --out eve.keyring"));
    ok(&run(&dev, "backup create --to backups"));
    ok(&run(&dev, "backup create --to backups"));
    for (line, prompt) in [
        ("address purge a", "3 messages"),
        ("address rm a", "3 messages, its groups and 2 dead letters"),
        ("address rm a.dlq", "2 messages, all of them dead letters"),
        ("group rm a default", "3 messages"),
        ("group seek a default --to end --discard", "skip 3 messages"),
        ("dlq purge a", "2 dead letters"),
        ("backup prune --from backups --keep 0s", "1 of 2 backups"),
        ("message cancel --address b --dedup-key name", "1 message of b"),
        ("keys node retire peer-secret .swarmmq/node.keyring", "old peer_secret"),
        ("access remove eve", "principal eve"),
        ("node remove 1 --force", "node 1"),
        ("settings set history.max_age=1h", "oldest records"),
    ] {
        for typed in ["no", ""] {
            fails(&on_terminal(&dev, line, typed), 1, &[prompt, "not confirmed"]);
        }
        let piped = dev.pipe(&line.split(' ').collect::<Vec<_>>(), b"yes\n");
        fails(&piped, 1, &[prompt, "nothing was changed", "--yes"]);
    }
    assert_eq!(stored(&dev, "b"), 1);
    assert_eq!((stored(&dev, "a"), stored(&dev, "a.dlq")), (3, 2));
    ok(&on_terminal(&dev, "dlq purge a", "yes"));
    ok(&on_terminal(&dev, "address purge a --yes", "no"));
    assert_eq!((stored(&dev, "a"), stored(&dev, "a.dlq")), (0, 0));
    for deletes_nothing in
        ["address purge a", "dlq purge a", "backup prune --from backups --keep 1h"]
    {
        ok(&run(&dev, deletes_nothing));
    }
}

#[test]
fn purges_beside_a_producer_count_every_message_once() {
    let dev = Dev::up_in_plain_text();
    ok(&run(&dev, "address create a --order none --shards 16"));
    let purge = || last(&run(&dev, "address purge a --json --yes"))["messages"].as_u64().unwrap();
    let mut removed = 0;
    std::thread::scope(|scope| {
        let sender = scope.spawn(|| ok(&run(&dev, "send a x --count 20000")));
        while !sender.is_finished() {
            removed += purge();
        }
    });
    assert_eq!(removed + purge(), 20_000);
}

#[test]
fn commands_with_another_purpose_delete_only_with_a_flag() {
    let dev = Dev::up();
    ok(&run(&dev, "address create a --min-age 1h"));
    ok(&run(&dev, "send a x --count 5"));
    let refused = |line: &str, count: &str| {
        fails_as_json(&run(&dev, &format!("{line} --json")), 1, "would_discard", &[count]);
    };
    refused("group create a default --from end", "5 messages");
    refused("recv a --from now --timeout 20s", "5 messages");
    fails(&run(&dev, "group seek a default --to start --dry-run"), 1, &["no such group"]);
    ok(&run(&dev, "recv a --from -1h -n 2"));
    refused("group seek a default --to end", "skip 3 messages");
    refused("group seek a default --to now", "skip 3 messages");
    refused("address set a --min-age 0", "2 messages");
    refused("address set a --min-age 30min", "2 messages");
    refused("address set a --backlog-bytes 100", "2 messages");
    ok(&run(&dev, "address set a --backlog-bytes 1MiB"));
    ok(&run(&dev, "address set a --min-age 2h"));
    ok(&run(&dev, "group create a late --from end"));
    assert_eq!(stored(&dev, "a"), 5);
    ok(&run(&dev, "address set a --min-age 0 --discard --yes"));
    ok(&run(&dev, "group seek a default --to end --discard --yes"));
    assert_eq!(last(&run(&dev, "group ls a --json"))["groups"][0]["lag_messages"], 0);
}

/// Found bug: the count included what the group had settled and the address still kept.
#[test]
fn a_seek_counts_exactly_what_it_skips() {
    let dev = Dev::up();
    ok(&run(&dev, "address create a --min-age 1h"));
    ok(&run(&dev, "send a x --count 7"));
    ok(&run(&dev, "recv a -n 5"));
    let now_ms = || std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let to_ms = now_ms() + 1;
    // The clock of a shard can differ by some milliseconds.
    until("that time has passed", PATIENCE, || now_ms() > to_ms + 100);
    ok(&run(&dev, "send a x --count 9"));
    let to = swarmmq_protocol::time::rfc3339(swarmmq_client::WallTime(to_ms + 50));
    let counted = last(&run(&dev, &format!("group seek a default --to {to} --dry-run --json")));
    assert_eq!([&counted["skipped"], &counted["messages"]], [2, 9]);
}

#[test]
fn a_copy_of_a_local_cluster_does_not_act_on_the_original() {
    let dev = Dev::up();
    std::fs::create_dir(dev.path("copy")).unwrap();
    std::fs::copy(dev.path(".swarmmq/cluster.json"), dev.path("copy/cluster.json")).unwrap();
    fails(&run(&dev, "dev down --dir copy"), 7, &["was copied or moved from"]);
    ok(&run(&dev, "send a x"));
}

/// Starts a cluster in which address `a` has four dead letters.
fn with_dead_letters() -> Dev {
    let dev = Dev::up_in_plain_text();
    ok(&run(&dev, "address create a --attempts 1"));
    ok(&run(&dev, "send a x --count 4"));
    exits(&run(&dev, "recv a -n 4 --exec false"), 1);
    dev
}

#[test]
fn the_first_group_of_a_dead_letter_queue_skips_only_with_a_flag() {
    let dev = with_dead_letters();
    for line in
        ["group create a.dlq g --from end", "recv a.dlq --from end --temporary --timeout 20s"]
    {
        fails_as_json(&run(&dev, &format!("{line} --json")), 1, "would_discard", &["4 messages"]);
    }
    assert_eq!(stored(&dev, "a.dlq"), 4);
}

#[test]
fn a_dead_letter_queue_without_a_group_can_be_changed_and_removed() {
    let dev = with_dead_letters();
    assert_eq!(last(&run(&dev, "address rm a.dlq --json --yes"))["messages"], 4);
    ok(&run(&dev, "address set a.dlq --min-age 1h"));
    ok(&run(&dev, "send a x"));
    exits(&run(&dev, "recv a -n 1 --exec false"), 1);
    ok(&run(&dev, "recv a.dlq -n 1"));
    assert_eq!(stored(&dev, "a.dlq"), 1, "it is kept");
    fails(&run(&dev, "address set b.dlq --min-age 1h"), 1, &["no such address"]);
}

#[test]
fn a_reason_without_a_word_selects_no_dead_letters() {
    let dev = with_dead_letters();
    for reason in ["", " ", ": "] {
        fails(&dev.run(&["dlq", "purge", "a", "--reason", reason]), 2, &["no word"]);
    }
    assert_eq!(stored(&dev, "a.dlq"), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn moving_dead_letters_says_which_group_loses_them_and_fails_if_some_stay() {
    let dev = with_dead_letters();
    let keyring = dev.directory().join("client.keyring");
    let url = format!("swarmmq://{}?keyring={}", dev.node("client"), keyring.display());
    let client = SwarmMq::connect(url).await.unwrap();
    let puller = client.puller("a.dlq", "audit").await.unwrap();
    let held = puller.receive(1, Duration::from_secs(10), PATIENCE * 4).await.unwrap();
    assert_eq!(held.len(), 1);
    let counted = run(&dev, "dlq redrive a --dry-run");
    ok(&counted);
    let redriven = run(&dev, "dlq redrive a --json");
    exits(&redriven, 1);
    assert_eq!(
        last(&redriven)["error"]["message"],
        "put back 3 of 4 dead letters; the others stay"
    );
    for output in [counted, redriven] {
        assert!(errors(&output).contains("3 dead letters from group audit"), "{}", errors(&output));
    }
    fails_as_json(
        &run(&dev, "dlq purge a --json --yes"),
        1,
        "dead_letters_stay",
        &["removed 0 of 1"],
    );
    assert_eq!((stored(&dev, "a"), stored(&dev, "a.dlq")), (3, 1));
}

#[test]
fn denying_fails_without_such_a_rule_and_names_rules_that_still_allow_it() {
    let dev = Dev::up();
    ok(&run(&dev, "access add p --allow use:b --allow consume:b.sub --out p.keyring"));
    for rules in ["use:*", "publish:b.sub", "publish:typo", "publish:b admin:b"] {
        let denied = run(&dev, &format!("access deny p {rules} --json"));
        fails_as_json(&denied, 1, "no_such_rule", &["publish:b consume:b"]);
    }
    let denied = run(&dev, "access deny p use:b.sub");
    ok(&denied);
    assert!(errors(&denied).contains("still allow p"), "{}", errors(&denied));
    ok(&run(&dev, "access deny p use:b"));
    assert_eq!(last(&run(&dev, "access show p --json"))["rules"], serde_json::json!([]));
}

#[test]
fn values_that_could_mean_two_things_are_refused() {
    let dev = Dev::nothing();
    for (line, why) in [
        ("backup prune --from b --keep 7", "needs a unit"),
        ("backup prune --from b --keep 6m", "minutes or months"),
        ("address set a --min-age 7", "needs a unit"),
        ("address set a --backlog-bytes 1GB", "not a size"),
        ("group create a g --expire-after 7", "needs a unit"),
        ("group seek a g --to 1767225600000", "ambiguous"),
        ("group seek a g --to 500", "ambiguous"),
        ("group seek a g --to 2200-01-01", "in the future"),
        ("group seek a g --to 8:8", "not a time"),
        ("events --since 20260131", "ambiguous"),
        ("dlq purge a --since 3600", "ambiguous"),
        ("settings set history.max_age=7200", "with its unit"),
    ] {
        let refused = run(&dev, line);
        exits(&refused, 2);
        assert!(errors(&refused).contains(why), "{line}: {}", errors(&refused));
    }
}

/// Many lines are in flight when one is refused, and shorter ones behind it may still fit.
#[test]
fn send_accounts_for_every_line_when_the_cluster_refuses_some() {
    let dev = Dev::up();
    ok(&run(&dev, "address create a --order none --shards 16 --backlog-bytes 2KiB"));
    let input: String = (1..=5000).map(|line| format!("{line}\n")).collect();
    let sent = dev.pipe(&["send", "a", "-", "--deadline", "3s", "--json"], input.as_bytes());
    let message = last(&sent)["error"]["message"].as_str().unwrap().to_owned();
    let part = |start: &str| message.split("; ").find_map(|part| part.strip_prefix(start));
    let listed = |start: &str| -> BTreeSet<u32> {
        let ranges = part(start).into_iter().flat_map(|ranges| ranges.split(", "));
        let lines = ranges.flat_map(|range| {
            let ends: Vec<u32> = range.split(' ').filter_map(|word| word.parse().ok()).collect();
            ends[0]..=ends[ends.len() - 1]
        });
        lines.collect()
    };
    let (failed, unknown) = (listed("not stored: "), listed("perhaps stored: "));
    let last_sent = *listed("nothing after ").first().expect(&message);
    let stored = String::from_utf8(run(&dev, "recv a --peek").stdout).unwrap();
    let stored: BTreeSet<u32> = stored.lines().map(|line| line.parse().unwrap()).collect();
    assert!(!stored.is_empty());
    for line in (1..=5000).filter(|line| !unknown.contains(line)) {
        let is_said_stored = line <= last_sent && !failed.contains(&line);
        assert_eq!(stored.contains(&line), is_said_stored, "line {line}: {message}");
    }
}

#[test]
fn send_fails_if_it_cannot_write_its_receipts() {
    let dev = Dev::up();
    let full = File::options().write(true).open("/dev/full").unwrap();
    let sent = dev.command(&["send", "a", "x"]).stdout(full).output().unwrap();
    fails(&sent, 6, &["standard output", "do not send them again"]);
}
