//! One node as its users see it: started, used, killed, and started again.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader, Read, Write},
    os::unix::fs::PermissionsExt,
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    cluster::{
        self, Dev, Running, column, ended, errors, exits, fails, fails_as_json, last, lines, ok,
        signal,
    },
    machine::free_address,
};

/// Starts a consumer. Returns its process and its output.
fn consumer(dev: &Dev, words: &[&str]) -> (Running, BufReader<std::process::ChildStdout>) {
    let mut child = dev.command(words).stdout(Stdio::piped()).spawn().unwrap();
    let output = BufReader::new(child.stdout.take().unwrap());
    (Running(child), output)
}

/// The next printed line.
fn next(output: &mut impl BufRead) -> Value {
    let mut line = String::new();
    output.read_line(&mut line).unwrap();
    serde_json::from_str(&line).unwrap_or_else(|_| panic!("no JSON: {line:?}"))
}

#[test]
fn acknowledged_messages_are_delivered_exactly_once_after_a_kill() {
    let dev = Dev::up();
    let mut sent = BTreeSet::new();
    for n in 0..10 {
        let output = dev.run(&["send", "shop.orders", &format!("m{n}"), "--json"]);
        ok(&output);
        let receipt = last(&output);
        assert_eq!(
            (&receipt["address"], &receipt["duplicate"]),
            (&json!("shop.orders"), &json!(false))
        );
        sent.insert(receipt["id"].as_str().unwrap().to_owned());
    }
    let first = dev.run(&["recv", "shop.orders", "-n", "4", "--timeout", "20s", "--json"]);
    ok(&first);

    let killed = dev.run(&["dev", "kill", "1", "--json"]);
    ok(&killed);
    assert_eq!(last(&killed)["nodes"][0]["pid"], json!(null));
    assert_eq!(dev.cluster()["nodes"][0]["pid"], json!(null));
    exits(&dev.run(&["dev", "kill", "1"]), 1);
    let unreachable = dev.run(&["status", "--json"]);
    exits(&unreachable, 3);
    assert_eq!(last(&unreachable)["state"], "unreachable");
    ok(&dev.run(&["dev", "start", "1"]));
    ok(&dev.run(&["status"]));

    let rest = dev.run(&["recv", "shop.orders", "-n", "6", "--timeout", "20s", "--json"]);
    ok(&rest);
    let nothing = dev.run(&["recv", "shop.orders", "-n", "1", "--timeout", "3s", "--json"]);
    exits(&nothing, 8);
    assert_eq!(last(&nothing)["error"]["code"], "timeout");

    let received: Vec<_> = [lines(&first), lines(&rest)].concat();
    let bodies: Vec<_> =
        received.iter().map(|message| message["body"].as_str().unwrap().to_owned()).collect();
    assert_eq!(bodies, (0..10).map(|n| format!("m{n}")).collect::<Vec<_>>());
    let ids: BTreeSet<_> =
        received.iter().map(|message| message["id"].as_str().unwrap().to_owned()).collect();
    assert_eq!(ids, sent);
}

#[test]
fn a_local_cluster_resumes_with_the_same_ports() {
    let dev = Dev::up();
    let before = dev.cluster();
    let node = &before["nodes"][0];
    for name in ["client", "peer", "gossip", "admin", "config", "data"] {
        assert!(node[name].is_string(), "{name} in {node}");
    }
    assert_eq!(before["keyring"], json!(dev.directory().join("client.keyring")));
    for name in ["client.keyring", "node.keyring"] {
        let mode = fs::metadata(dev.directory().join(name)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
    let session = fs::read_to_string(format!("/proc/{}/stat", dev.pid())).unwrap();
    let session = session.rsplit(')').next().unwrap().split_whitespace().nth(3).unwrap().to_owned();
    assert_eq!(session, dev.pid().to_string(), "a session of its own");

    let again = dev.run(&["dev", "up", "--json"]);
    ok(&again);
    assert_eq!(last(&again), before, "a cluster that runs is left alone");
    ok(&dev.run(&["dev", "down"]));
    assert_eq!(dev.cluster()["nodes"][0]["pid"], json!(null));
    ok(&dev.run(&["dev", "up"]));
    let mut after = dev.cluster();
    assert_ne!(after["nodes"][0]["pid"], before["nodes"][0]["pid"]);
    after["nodes"][0]["pid"] = before["nodes"][0]["pid"].clone();
    assert_eq!(after, before);
    exits(&dev.run(&["dev", "up", "--nodes", "5"]), 2);
}

#[test]
fn dev_up_restarts_a_killed_node_at_once() {
    let dev = Dev::up();
    ok(&dev.run(&["send", "a", "x"]));
    for _ in 0..3 {
        dev.crash_and_start();
    }
    ok(&dev.run(&["recv", "a", "-n", "1", "--timeout", "20s"]));
}

#[test]
fn each_line_of_standard_input_is_a_message() {
    let dev = Dev::up();
    let mut child = dev
        .command(&["send", "a.lines", "-", "--json"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(b"one\n\nthree").unwrap();
    let sent = child.wait_with_output().unwrap();
    ok(&sent);
    assert_eq!(lines(&sent).len(), 3);
    let peeked = dev.run(&["recv", "a.lines", "--peek", "--json"]);
    let received = dev.run(&["recv", "a.lines", "-n", "3", "--timeout", "20s", "--json"]);
    for output in [&peeked, &received] {
        ok(output);
        let bodies: Vec<_> =
            lines(output).iter().map(|line| line["body"].as_str().unwrap().to_owned()).collect();
        assert_eq!(bodies, ["one", "", "three"]);
    }
    let empty = dev.run(&["recv", "a.lines", "--peek", "--json"]);
    ok(&empty);
    assert_eq!(lines(&empty), Vec::<serde_json::Value>::new(), "settled by its only group");
}

#[test]
fn keys_headers_and_bytes_are_delivered_unchanged() {
    let dev = Dev::up();
    ok(&dev.run(&[
        "send", "a", "hello", "--key", "k", "--header", "x=1", "--header", "y=a=b", "--count", "2",
    ]));
    let received = dev.run(&["recv", "a", "-n", "2", "--timeout", "20s", "--json"]);
    ok(&received);
    for line in lines(&received) {
        assert_eq!((&line["key"], &line["headers"]), (&json!("k"), &json!({"x": "1", "y": "a=b"})));
        assert_eq!((&line["body"], &line["attempt"]), (&json!("hello"), &json!(1)));
        assert!(line["published_at"].as_str().unwrap().ends_with('Z'));
    }
}

#[test]
fn binary_bodies_are_base64_in_json_output_and_raw_in_text_output() {
    let dev = Dev::up();
    let body = [0xff, 0xfe, 0, b'x'];
    ok(&dev.pipe(&["send", "a", "--file", "-"], &body));
    let peeked = last(&dev.run(&["recv", "a", "--peek", "--json"]));
    assert_eq!((&peeked["body"], &peeked["body_base64"]), (&json!(null), &json!("//4AeA==")));
    let received = dev.run(&["recv", "a", "-n", "1", "--timeout", "20s"]);
    ok(&received);
    assert_eq!(received.stdout, body, "the only message is copied exactly if it is no text");
}

#[test]
fn a_file_is_one_message_and_a_refused_line_does_not_stop_the_others() {
    let dev = Dev::up();
    let text = b"{\n  \"pretty\": \"json\"\n}\n";
    fs::write(dev.path("pretty.json"), text).unwrap();
    ok(&dev.run(&["send", "a", "--file", "pretty.json", "--file", "pretty.json", "--key", "k"]));
    let received = dev.run(&["recv", "a", "-n", "2", "--raw", "--timeout", "20s"]);
    ok(&received);
    assert_eq!(received.stdout, text.repeat(2));

    let lines = [b"one\n".as_slice(), &vec![b'x'; 2 << 20], b"\nthree\n"].concat();
    let sent = dev.pipe(&["send", "b", "-"], &lines);
    exits(&sent, 6);
    assert!(
        errors(&sent).contains("2 messages stored; not stored: line 2; line 2: "),
        "{}",
        errors(&sent)
    );
    let received = dev.run(&["recv", "b", "-n", "2", "--timeout", "20s"]);
    assert_eq!(String::from_utf8(received.stdout).unwrap(), "one\nthree\n");
}

#[test]
fn the_exit_code_of_a_command_settles_its_message() {
    let dev = Dev::up();
    ok(&dev.run(&["send", "jobs", "once", "--key", "anna", "--header", "content-type=text/plain"]));
    ok(&dev.run(&["send", "jobs", "good"]));
    let command =
        "read body; echo $body $SWARMMQ_ATTEMPT $SWARMMQ_KEY $SWARMMQ_HEADER_CONTENT_TYPE >>work
        test $body$SWARMMQ_ATTEMPT != once1 || exit 3";
    let worked =
        dev.run(&["recv", "jobs", "-n", "3", "--timeout", "20s", "--json", "--exec", command]);
    fails_as_json(&worked, 1, "command_failed", &["1 of 3", "exit code 3"]);
    let results: Vec<_> = lines(&worked)[..3].iter().map(|line| line["result"].clone()).collect();
    assert_eq!(results, ["failed", "acknowledged", "acknowledged"]);
    let work = fs::read_to_string(dev.path("work")).unwrap();
    assert_eq!(work, "once 1 anna text/plain\ngood 1\nonce 2 anna text/plain\n");

    ok(&dev.run(&["send", "jobs", "long"]));
    let command = "touch begun; sleep 600";
    let mut worker = dev.command(&["recv", "jobs", "--grace", "0", "--exec", command]);
    let worker = Running(worker.spawn().unwrap());
    cluster::until("the command runs", Duration::from_secs(20), || dev.path("begun").exists());
    signal(worker.pid(), Signal::TERM);
    assert_eq!(worker.code(), Some(130));
    let back = dev.run(&["recv", "jobs", "-n", "1", "--timeout", "20s"]);
    assert_eq!(back.stdout, b"long\n", "given back at once");
}

#[test]
fn groups_start_where_requested_and_peeking_consumes_nothing() {
    let dev = Dev::up();
    let recv = |words: &[&str]| {
        dev.run(&[&["recv", "a", "--json", "--timeout", "20s"][..], words].concat())
    };
    ok(&dev.run(&["send", "a", "old"]));
    assert_eq!(column(&recv(&["--peek"]), "body"), ["old"]);
    assert_eq!(
        column(&recv(&["--group", "first", "-n", "1"]), "body"),
        ["old"],
        "the first begins at the oldest"
    );
    let (late, mut late_output) =
        consumer(&dev, &["recv", "a", "--json", "--group", "late", "-n", "1"]);
    cluster::until("the group is made", Duration::from_secs(20), || {
        last(&dev.run(&["group", "ls", "a", "--json"])).to_string().contains("\"late\"")
    });
    ok(&dev.run(&["send", "a", "new"]));
    assert_eq!(next(&mut late_output)["body"], "new", "later ones begin at the end");
    assert_eq!(late.code(), Some(0));
    assert_eq!(
        column(&recv(&["--group", "all", "--from", "start", "-n", "1"]), "body"),
        ["new"],
        "old was settled"
    );
    let again = recv(&["--group", "all", "--from", "start", "--idle-timeout", "300ms"]);
    assert_eq!(lines(&again).len(), 0, "--from is for a new group");
    ok(&again);
    assert_eq!(column(&recv(&["--group", "first", "-n", "1"]), "body"), ["new"]);
    fails_as_json(
        &dev.run(&["recv", "a", "--group", "first", "-n", "1", "--timeout", "3s", "--json"]),
        8,
        "timeout",
        &["0 of 1"],
    );
}

#[test]
fn messages_within_their_minimum_age_can_be_replayed() {
    let dev = Dev::up();
    ok(&dev.run(&["address", "create", "a", "--min-age", "1h"]));
    let other = dev.run(&["address", "create", "a", "--min-age", "2h", "--json"]);
    fails_as_json(&other, 1, "exists", &["address set"]);
    ok(&dev.run(&["send", "a", "again", "--count", "3"]));
    let recv = ["recv", "a", "-n", "3", "--timeout", "20s", "--json"];
    assert_eq!(lines(&dev.run(&recv)).len(), 3);
    let dry =
        last(&dev.run(&["group", "seek", "a", "default", "--to", "start", "--dry-run", "--json"]));
    assert_eq!((&dry["messages"], &dry["dry_run"]), (&json!(3), &json!(true)));
    ok(&dev.run(&["group", "seek", "a", "default", "--to", "-10m"]));
    assert_eq!(lines(&dev.run(&recv)).len(), 3, "sought to before they were sent");
    ok(&dev.run(&["group", "seek", "a", "default", "--to", "end"]));
    exits(&dev.run(&["recv", "a", "-n", "1", "--timeout", "3s"]), 8);
}

#[test]
fn an_interrupted_consumer_releases_its_messages() {
    let dev = Dev::up();
    // More than fits into the pipe. A reader that takes only one line makes the consumer wait while
    // it holds the rest.
    let body = "x".repeat(1000);
    ok(&dev.run(&["send", "a", &body, "--count", "400"]));
    let (running, mut output) = consumer(&dev, &["recv", "a", "--json"]);
    let mut printed = vec![next(&mut output)];
    signal(running.pid(), Signal::INT);
    let mut rest = String::new();
    output.read_to_string(&mut rest).unwrap();
    assert_eq!(running.code(), Some(130));
    printed.extend(rest.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
    let error = printed.pop().unwrap()["error"].clone();
    assert_eq!(
        (&error["code"], &error["outcome"]),
        (&json!("interrupted"), &json!("failed")),
        "{error}"
    );
    let left = (400 - printed.len()).to_string();
    let received = dev.run(&["recv", "a", "-n", &left, "--timeout", "20s", "--json"]);
    ok(&received);
    let twice: BTreeSet<String> =
        printed.iter().chain(&lines(&received)).map(|line| line["id"].to_string()).collect();
    assert_eq!(twice.len(), 400, "every message was printed, and none twice");
}

#[test]
fn messages_stay_in_the_queue_when_the_reader_closes_the_pipe() {
    let dev = Dev::up();
    ok(&dev.run(&["send", "a", "x", "--count", "20"]));
    let (running, mut output) = consumer(&dev, &["recv", "a", "--json"]);
    let mut printed: Vec<Value> = (0..3).map(|_| next(&mut output)).collect();
    drop(output);
    assert_eq!(running.code(), Some(0), "without another message to write");
    let rest = dev.run(&["recv", "a", "-n", "17", "--timeout", "20s", "--json"]);
    ok(&rest);
    printed.extend(lines(&rest));
    let ids: BTreeSet<String> = printed.iter().map(|line| line["id"].to_string()).collect();
    assert_eq!(ids.len(), 20, "none lost, none twice");
}

#[test]
fn recv_reacts_to_signals_while_its_reader_is_blocked() {
    let dev = Dev::up();
    ok(&dev.run(&["address", "create", "a", "--lease", "1s"]));
    // More than a pipe holds.
    ok(&dev.run(&["send", "a", &"x".repeat(100_000)]));
    let (running, output) = consumer(&dev, &["recv", "a"]);
    cluster::until("it holds the message", Duration::from_secs(20), || {
        last(&dev.run(&["address", "info", "a", "--json"]))["groups"][0]["leased"] == json!(1)
    });
    let other = dev.run(&["recv", "a", "-n", "1", "--timeout", "2500ms"]);
    exits(&other, 8);
    signal(running.pid(), Signal::TERM);
    assert_eq!(running.code(), Some(130));
    let back = dev.run(&["recv", "a", "-n", "1", "--timeout", "20s"]);
    assert_eq!(back.stdout.len(), 100_001);
    drop(output);
}

#[test]
fn addresses_and_groups_can_be_created_listed_and_removed() {
    let dev = Dev::up();
    ok(&dev.run(&["address", "create", "shop.orders", "--order", "key", "--attempts", "3"]));
    ok(&dev.run(&["send", "shop.orders", "x", "--key", "k", "--count", "3"]));
    let conflict = dev.run(&["send", "shop.orders", "x", "--order", "total", "--json"]);
    exits(&conflict, 1);
    assert_eq!(last(&conflict)["error"]["code"], "order_conflict");
    ok(&dev.run(&["recv", "shop.orders", "-n", "1", "--timeout", "20s"]));
    let info = last(&dev.run(&["address", "info", "shop.orders", "--json"]));
    assert_eq!((&info["address"], &info["order"]), (&json!("shop.orders"), &json!("key")));
    assert_eq!(info["groups"][0]["name"], "default");
    assert_eq!(info["groups"][0]["lag_messages"], json!(2));
    let list = last(&dev.run(&["address", "ls", "--json"]));
    assert!(
        list["addresses"]
            .as_array()
            .unwrap()
            .contains(&json!({"address": "shop.orders", "order": "key"}))
    );

    let rehearsal = dev.run(&["address", "purge", "shop.orders", "--dry-run", "--json"]);
    ok(&rehearsal);
    assert_eq!(
        (&last(&rehearsal)["messages"], &last(&rehearsal)["dry_run"]),
        (&json!(2), &json!(true))
    );
    let real = dev.run(&["address", "purge", "shop.orders", "--json", "--yes"]);
    ok(&real);
    assert_eq!(last(&real)["messages"], json!(2));
    ok(&dev.run(&["address", "set", "shop.orders", "--lease", "5s"]));
    ok(&dev.run(&["group", "seek", "shop.orders", "default", "--to", "start", "--dry-run"]));
    ok(&dev.run(&["group", "rm", "shop.orders", "default", "--yes"]));
    let groups = last(&dev.run(&["group", "ls", "shop.orders", "--json"]));
    assert_eq!(groups, json!({"address": "shop.orders", "groups": []}));
    ok(&dev.run(&["address", "rm", "shop.orders", "--yes"]));
    let gone = dev.run(&["address", "info", "shop.orders", "--json"]);
    exits(&gone, 1);
    assert_eq!(last(&gone)["error"]["code"], "no_such_address");
}

#[test]
fn sigterm_drains_the_node_and_clients_resume_after_its_restart() {
    let dev = Dev::up();
    ok(&dev.run(&["send", "a", "x", "--count", "100"]));
    let (running, mut output) = consumer(&dev, &["recv", "a", "--json", "-n", "101"]);
    for _ in 0..100 {
        assert_eq!(next(&mut output)["attempt"], json!(1));
    }
    let pid = dev.pid();
    signal(pid, Signal::TERM);
    ended(pid, Duration::from_secs(15));
    let log = fs::read_to_string(dev.directory().join("node-1/node.log")).unwrap();
    assert!(log.contains(r#"event="stopped" drained=true"#), "{log}");
    exits(&dev.run(&["status"]), 3);
    ok(&dev.run(&["dev", "start", "1"]));
    ok(&dev.run(&["send", "a", "after"]));
    let after = next(&mut output);
    assert_eq!((&after["body"], &after["attempt"]), (&json!("after"), &json!(1)));
    assert_eq!(running.code(), Some(0));
}

#[test]
fn a_node_can_be_initialized_started_and_stopped_without_dev_up() {
    let dev = Dev::nothing();
    ok(&dev.run(&["keys", "generate", "--out", "keys", "--insecure-plaintext"]));
    let [client, admin, peer] = [(); 3].map(|()| free_address());
    let text = format!(
        "[node]\nid = 7\ndata = \"data\"\nkeyring = \"keys/node.keyring\"\n[listen]\ninsecure_plaintext = true\nclient = \"{client}\"\nadmin = \"{admin}\"\npeer = \"{peer}\"\ngossip = \"{peer}\"\n"
    );
    fs::write(dev.path("node.toml"), text).unwrap();
    let made = last(&dev.run(&["init", "--config", "node.toml", "--json"]));
    assert_eq!((&made["node"], &made["shards"]), (&json!(7), &json!(16)));
    let node = Running(
        dev.command(&["node", "--config", "node.toml"]).stderr(Stdio::null()).spawn().unwrap(),
    );
    let with = ["--servers", &client, "--keyring", "keys/client.keyring", "--json"];
    let status = |dev: &Dev| dev.run(&[&["status"][..], &with].concat());
    cluster::until("the node serves", Duration::from_secs(20), || status(&dev).status.success());
    let report = last(&status(&dev));
    assert_eq!(report["cluster"], made["cluster"]);
    assert_eq!(
        (&report["healthy"], &report["state"], &report["problems"]),
        (&json!(true), &json!("healthy"), &json!([]))
    );
    let version = String::from_utf8(dev.run(&["--version"]).stdout).unwrap();
    let version = version.trim().trim_start_matches("swarmmq ").to_owned();
    assert!(version.starts_with(env!("CARGO_PKG_VERSION")), "{version}");
    let verified_ago_ms = report["nodes"][0]["verified_ago_ms"].as_u64().expect("its disk is new");
    assert_eq!(
        report["nodes"],
        json!([{
            "id": 7,
            "state": "alive",
            "roles": ["ingress", "router", "store"],
            "version": version,
            "verified_ago_ms": verified_ago_ms,
        }])
    );
    assert_eq!(report["shards"].as_array().unwrap().len(), 16);
    assert_eq!(
        report["shards"][3],
        json!({"id": 3, "leader": 7, "term": 2, "replicas": [7], "in_sync": [7]})
    );
    signal(node.pid(), Signal::TERM);
    assert_eq!(node.code(), Some(0), "a drained node ends well");
}

#[test]
fn dev_env_lets_clients_in_other_directories_find_the_cluster() {
    let dev = Dev::up();
    ok(&dev.run(&["send", "a", "found"]));
    let exports = String::from_utf8(dev.run(&["dev", "env"]).stdout).unwrap();
    let script = format!("{exports} cd / && {} recv a -n 1 --timeout 20s", cluster::SWARMMQ);
    let output = Command::new("sh").args(["-c", &script]).output().unwrap();
    ok(&output);
    assert_eq!(output.stdout, b"found\n");
    let object = last(&dev.run(&["dev", "env", "--json"]));
    assert_eq!(object["SWARMMQ_SERVERS"], json!(dev.node("client")));
    assert_eq!(object["SWARMMQ_KEYRING"], dev.cluster()["keyring"]);
}

#[test]
fn text_output_is_readable_and_errors_go_to_standard_error() {
    let dev = Dev::up();
    let stdout_of = |words: &[&str]| {
        let output = dev.run(words);
        ok(&output);
        assert_eq!(errors(&output), "", "{words:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(stdout_of(&["send", "shop.orders", "one"]).starts_with("sent "));
    assert_eq!(
        stdout_of(&["send", "shop.orders", "more", "--count", "2"]),
        "sent 2 messages to shop.orders\n"
    );
    let first = dev.run(&["recv", "shop.orders", "-n", "1"]);
    assert_eq!(first.stdout, b"one\n");
    assert!(
        errors(&first).starts_with("created group default: shop.orders keeps messages"),
        "{}",
        errors(&first)
    );
    assert_eq!(stdout_of(&["recv", "shop.orders", "-n", "1"]), "more\n");
    assert!(stdout_of(&["address", "info", "shop.orders"]).contains("default  1"));
    assert!(
        stdout_of(&["address", "purge", "shop.orders", "--dry-run"])
            .starts_with("dry run: would remove 1 message of")
    );
    assert!(
        stdout_of(&["group", "rm", "shop.orders", "default", "--dry-run"])
            .starts_with("dry run: would remove group default")
    );
    assert!(stdout_of(&["group", "ls", "shop.orders"]).starts_with("GROUP"));
    assert!(
        stdout_of(&["address", "rm", "shop.orders", "--yes"])
            .starts_with("removed shop.orders with 1 message, its groups")
    );
    assert!(stdout_of(&["status"]).starts_with("healthy\n"));
    assert!(stdout_of(&["dev", "status"]).contains("running, pid "));
    let piped = dev.pipe(&["send", "a", "-"], b"only one");
    assert_eq!(String::from_utf8(piped.stdout).unwrap(), "sent 1 message to a\n");
    fails(&dev.run(&["address", "info", "nowhere"]), 1, &["no such address", "swarmmq address ls"]);
    fails(&dev.run(&["group", "rm", "a", "nobody"]), 1, &["swarmmq group ls"]);
    fails(&dev.run(&["dev", "start", "2"]), 2, &["there is no node 2", "swarmmq dev status"]);
}

/// An unset variable in a unit file, and a closed standard output, deleted whole queues.
#[test]
fn recv_without_a_command_or_an_output_takes_nothing() {
    let dev = Dev::up();
    ok(&dev.run(&["group", "create", "jobs", "work"]));
    ok(&dev.pipe(&["send", "jobs", "-"], b"one\ntwo\n"));
    for command in ["", " "] {
        exits(&dev.run(&["recv", "jobs", "--group", "work", "--exec", command]), 2);
    }
    exits(&dev.run(&["recv", "jobs", "--group", "work", "-n", "0"]), 2);
    let mut closed = Command::new("/bin/sh");
    let line = format!("exec {} recv jobs --group work -n 2 >&-", env!("CARGO_BIN_EXE_swarmmq"));
    closed.args(["-c", &line]).current_dir(dev.path("."));
    fails(&closed.output().unwrap(), 7, &["standard output is closed"]);
    let rest =
        dev.run(&["recv", "jobs", "--group", "work", "-n", "2", "--timeout", "20s", "--json"]);
    assert_eq!(column(&rest, "body"), ["one", "two"]);
}

/// Every command failed because the reader of their output had left, and the backlog became dead
/// letters.
#[test]
fn a_worker_whose_reader_leaves_ends_and_keeps_the_messages() {
    let dev = Dev::up();
    ok(&dev.run(&["address", "create", "jobs", "--attempts", "1"]));
    ok(&dev.run(&["group", "create", "jobs", "work"]));
    let lines: String = (0..20).map(|n| format!("{n}\n")).collect();
    ok(&dev.pipe(&["send", "jobs", "-"], lines.as_bytes()));
    let mut worker = dev.command(&["recv", "jobs", "--group", "work", "--exec", "cat; echo"]);
    let mut worker = Running(worker.stdout(Stdio::piped()).spawn().unwrap());
    let mut first = String::new();
    BufReader::new(worker.0.stdout.take().unwrap()).read_line(&mut first).unwrap();
    assert_eq!((first.as_str(), worker.code()), ("0\n", Some(0)));
    let dead = last(&dev.run(&["dlq", "ls", "jobs", "--json"]));
    assert_eq!(dead["messages"], 0, "{dead}");
}

#[test]
fn a_deduplication_window_needs_its_unit() {
    let refused = Dev::nothing().run(&["address", "set", "a", "--dedup-window", "2"]);
    assert!(errors(&refused).contains("needs a unit"), "{refused:?}");
    exits(&refused, 2);
}

#[test]
fn a_sender_that_waits_names_its_lost_connection() {
    let dev = Dev::up();
    let mut send = dev.command(&["send", "jobs", "-"]);
    let mut send = Running(send.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    let mut input = send.0.stdin.take().unwrap();
    writeln!(input, "first").unwrap();
    ok(&dev.run(&["recv", "jobs", "-n", "1"]));
    signal(dev.pid(), Signal::KILL);
    writeln!(input, "second").unwrap();
    let mut notes = BufReader::new(send.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    let waiting = notes.find(|note| note.starts_with("waiting")).unwrap();
    assert!(waiting.contains("the connection is lost"), "{waiting}");
}
