//! User errors: each gives one message with a next step and the documented exit code, and loses no
//! data.
//!
//! One test mounts a small file system, which needs root. Without it the test prints that it was
//! skipped.

use std::{
    fs,
    io::Write,
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::json;

use crate::{
    attacker::send_changed,
    cluster::{self, Dev, column, errors, exits, fails, fails_as_json, last, ok, until},
    machine::{free_address, skip},
};

/// The value of a field in a keyring file.
fn field<'a>(text: &'a str, name: &str) -> &'a str {
    let line = text.lines().find(|line| line.starts_with(name)).unwrap();
    line.split('"').nth(1).unwrap()
}

/// A copy of the client keyring with another value for one field.
fn altered(dev: &Dev, name: &str) -> String {
    let text = fs::read_to_string(dev.directory().join("client.keyring")).unwrap();
    let path = dev.path(&format!("altered-{name}"));
    fs::write(&path, text.replace(field(&text, name), &"5a".repeat(32))).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Creates the files of a separate node. Its ports are unused, unless `extra` sets others.
fn node_file(dev: &Dev, name: &str, extra: &str) -> String {
    let folder = dev.path(name);
    if !dev.path("keys").exists() {
        ok(&dev.run(&["keys", "generate", "--out", "keys", "--insecure-plaintext"]));
    }
    fs::create_dir_all(&folder).unwrap();
    let listen = if extra.contains("[listen]") {
        String::new()
    } else {
        let [client, admin, peer] = [(); 3].map(|()| free_address());
        format!(
            "[listen]\ninsecure_plaintext = true\nclient = \"{client}\"\nadmin = \"{admin}\"\npeer = \"{peer}\"\ngossip = \"{peer}\"\n"
        )
    };
    let text = format!(
        "[node]\nid = 1\ndata = \"data\"\nkeyring = \"../keys/node.keyring\"\n{extra}\n{listen}[cluster]\nseeds = []\n"
    );
    let path = folder.join("node.toml");
    fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Every file below a directory, with its content.
fn contents(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(contents(&path));
        } else {
            let bytes = fs::read(&path).unwrap();
            files.push((path, bytes));
        }
    }
    files.sort();
    files
}

#[test]
fn an_invalid_argument_is_a_usage_error_as_text_and_json() {
    let dev = Dev::nothing();
    for words in [
        &["send", "a", "b", "--colour", "red"][..],
        &["fly"],
        &["send", "a..b", "x"],
        &["send", "a.*", "x"],
        &["send", "a.>", "x"],
        &["send", "a b", "x"],
        &["send", "übung", "x"],
        &["send", "", "x"],
        &["send", "_system", "x"],
        &["send", "a.dlq", "x"],
        &["recv", "_system", "--timeout", "1"],
        &["recv", "a", "--from", "yesterday"],
        &["recv", "a", "--group", "a.b", "--timeout", "1"],
        &["recv", "a", "--timeout", "soon"],
        &["send", "a"],
        &["send", "a", "-", "--count", "2"],
        &["send", "a", "x", "--header", "novalue"],
        &["send", "a", "x", "--servers", "nowhere"],
        &["send", "a", "x"],
        &["address", "create", "a", "--order", "fifo"],
        &["address", "create", "a.dlq"],
        &["address", "set", "a"],
        &["address", "set", "a", "--lease", "11m"],
        &["address", "set", "a", "--attempts", "0"],
        &["bench", "e2e", "--size", "3"],
        &["bench", "e2e", "--size", "2MiB"],
        &["bench", "e2e", "--rate", "-1"],
        &["bench", "e2e", "--address", "a.dlq"],
        &["dev", "up", "--nodes", "65"],
        &["dev", "up", "--roles", "1=ingres"],
        &["node", "drain", "0"],
        &["node"],
        &["dev", "up", "--nodes", "0"],
        &["dev", "up", "--base-port", "65530"],
        &["keys", "generate"],
        &["init", "--config", "missing.toml"],
        &["node", "--config", "missing.toml"],
        &["recv", "a", "--keyring", "missing.keyring"],
        &["status"],
    ] {
        let plain = dev.run(words);
        exits(&plain, 2);
        let stderr = errors(&plain);
        assert!(stderr.starts_with("error: ") && plain.stdout.is_empty(), "{words:?}: {stderr}");
        let mut words = words.to_vec();
        words.push("--json");
        let output = dev.run(&words);
        exits(&output, 2);
        let error = &last(&output)["error"];
        assert_eq!(error["outcome"], "failed", "{words:?}: {error}");
        for part in ["code", "message", "hint"] {
            assert!(
                error[part].as_str().is_some_and(|text| !text.is_empty()),
                "{part} of {words:?}: {error}"
            );
        }
    }
    assert_eq!(fs::read_dir(dev.path("")).unwrap().count(), 0, "nothing was made");
}

#[test]
fn an_unknown_option_gets_a_suggestion() {
    let dev = Dev::nothing();
    let output = dev.run(&["send", "a", "x", "--cuont", "3", "--json"]);
    fails_as_json(&output, 2, "usage", &["--cuont", "--count"]);
    assert!(last(&output)["error"]["hint"].as_str().unwrap().contains("--count"));
}

#[test]
fn a_directory_without_a_cluster_is_reported() {
    let dev = Dev::nothing();
    for words in [
        &["dev", "status"][..],
        &["dev", "start", "1"],
        &["dev", "kill", "1"],
        &["dev", "down"],
        &["dev", "env"],
    ] {
        fails(&dev.run(words), 7, &["no local cluster in .swarmmq", "swarmmq dev up"]);
    }
    assert_eq!(fs::read_dir(dev.path("")).unwrap().count(), 0, "nothing was made");
}

#[test]
fn a_cluster_without_its_cluster_json_is_not_overwritten() {
    let dev = Dev::up();
    ok(&dev.run(&["send", "a", "kept"]));
    ok(&dev.run(&["dev", "down"]));
    let description = dev.directory().join("cluster.json");
    let text = fs::read(&description).unwrap();
    fs::write(&description, "{").unwrap();
    for words in [&["dev", "up"][..], &["dev", "status"], &["send", "a", "x"], &["status"]] {
        fails(&dev.run(words), 7, &["cluster.json is damaged"]);
    }
    fs::remove_file(&description).unwrap();
    fails(&dev.run(&["dev", "up"]), 7, &["without cluster.json", "restore cluster.json"]);
    fs::write(&description, text).unwrap();
    ok(&dev.run(&["dev", "up"]));
    assert_eq!(
        last(&dev.run(&["recv", "a", "-n", "1", "--timeout", "20s", "--json"]))["body"],
        "kept"
    );
}

/// `text` as Windows saves it: with CRLF and a byte order mark, in UTF-8 and in UTF-16.
fn saved_on_windows(text: &str) -> [Vec<u8>; 2] {
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf_16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    [marked.into_bytes(), utf_16]
}

#[test]
fn files_and_lines_that_windows_has_saved_mean_the_same() {
    let dev = Dev::up();
    ok(&dev.run(&["context", "add", "here"]));
    fs::write(dev.path("all.toml"), "[addresses.a]\nattempts = 3\n").unwrap();
    fs::write(dev.path("all.json"), r#"{"addresses": {"a": {"attempts": 3}}}"#).unwrap();
    let files = [
        ".swarmmq/ca.key",
        ".swarmmq/ca.pem",
        ".swarmmq/client.keyring",
        ".swarmmq/master.key",
        ".swarmmq/master.roster",
        ".swarmmq/node.keyring",
        ".swarmmq/node-1/node.key",
        ".swarmmq/node-1/node.pem",
        ".swarmmq/node-1/node.toml",
        "all.json",
        "all.toml",
        "config/swarmmq/contexts.toml",
    ];
    for (form, name) in ["utf-8", "utf-16"].into_iter().enumerate() {
        ok(&dev.run(&["dev", "down"]));
        for path in files.map(|file| dev.path(file)) {
            let text = swarmmq_text::read_file(&path, 1 << 20).unwrap().replace('\r', "");
            fs::write(&path, &saved_on_windows(&text)[form]).unwrap();
        }
        ok(&dev.run(&["dev", "up"]));
        ok(&dev.run(&["apply", "all.toml", "--context", "here"]));
        ok(&dev.run(&["apply", "all.json", "--check"]));
        ok(&dev.run(&["access", "add", name, "--out", name]));
        ok(&dev.run(&["keys", "node", "show", ".swarmmq/node.keyring"]));
        ok(&dev.pipe(&["send", "a", "-"], &saved_on_windows("caf\u{e9}\n\nlast\n")[form]));
        let received = dev.run(&["recv", "a", "-n", "3", "--timeout", "20s", "--json"]);
        assert_eq!(column(&received, "body"), ["caf\u{e9}", "", "last"], "{name}");
    }
}

#[test]
fn binary_and_endless_inputs_are_refused_and_store_nothing() {
    let dev = Dev::up();
    ok(&dev.run(&["address", "create", "a"]));
    let archive = dev.pipe(&["send", "a", "-"], b"PK\x03\x04\n\0\xff\nmore\n");
    fails(&archive, 2, &["--file -", "0 messages stored"]);
    let zeros = fs::File::open("/dev/zero").unwrap();
    let endless = dev.command(&["send", "a", "-"]).stdin(zeros).output().unwrap();
    fails(&endless, 6, &["16777216", "nothing after line 1 was sent"]);
    assert!(dev.run(&["recv", "a", "--peek"]).stdout.is_empty());
    for (line, exit, limit) in [
        ("apply /dev/zero", 2, "67108864"),
        ("node --config /dev/zero", 2, "16777216"),
        ("node --config none --join-token /dev/zero", 2, "65536"),
        ("keys node show /dev/zero", 2, "16777216"),
        ("certs show /dev/zero", 7, "65536"),
        ("access rotate --master-key-file /dev/zero", 2, "65536"),
        ("status --keyring /dev/zero", 7, "32768"),
    ] {
        fails(&dev.run(&line.split(' ').collect::<Vec<_>>()), exit, &["/dev/zero", limit]);
    }
}

#[test]
fn an_unreadable_keyring_and_a_damaged_one_give_different_errors() {
    let dev = Dev::nothing();
    ok(&dev.run(&["keys", "generate", "--out", "keys", "--insecure-plaintext"]));
    let good = fs::read(dev.path("keys/client.keyring")).unwrap();
    fs::write(dev.path("cut.keyring"), &good[..good.len() / 2]).unwrap();
    fs::write(dev.path("noise.keyring"), [0xff; 100]).unwrap();
    let with = |path: &str| dev.run(&["send", "a", "x", "--keyring", path]);
    fails(&with("missing.keyring"), 2, &["missing.keyring", "--keyring"]);
    // Uses a directory, because permissions do not stop root from reading a file.
    fails(&with("keys"), 2, &["cannot read the keyring keys", "--keyring"]);
    for damaged in ["cut.keyring", "noise.keyring"] {
        let output = with(damaged);
        fails(&output, 7, &[damaged, "client.keyring"]);
        let secret = field(std::str::from_utf8(&good).unwrap(), "private_key").to_owned();
        assert!(!errors(&output).contains(&secret[..16]), "no key bytes in messages");
    }
    fails(&with("keys/node.keyring"), 7, &["this is a node's keyring", "client.keyring"]);
}

#[test]
fn a_wrong_key_is_refused_by_every_command() {
    let dev = Dev::up();
    ok(&dev.run(&["send", "a", "kept"]));
    let keyring = altered(&dev, "private_key");
    let mut throttled = 0;
    for words in [
        &["send", "a", "x"][..],
        &["recv", "a"],
        &["recv", "a", "--peek"],
        &["status"],
        &["address", "ls"],
        &["group", "ls", "a"],
        &["bench", "e2e", "--duration", "1"],
    ] {
        let with: Vec<&str> = words.iter().copied().chain(["--keyring", &keyring]).collect();
        fails(&dev.run(&with), 4, &["a current keyring"]);
        let with: Vec<&str> = with.into_iter().chain(["--json"]).collect();
        let output = dev.run(&with);
        // After five wrong keys the node throttles this source address and no longer checks the
        // others.
        let is_throttled = last(&output)["error"]["code"] == "throttled";
        let code = if is_throttled { "throttled" } else { "unauthenticated" };
        fails_as_json(&output, 4, code, &["a current keyring"]);
        throttled += u32::from(is_throttled);
        ok(&dev.run(&["address", "ls"]));
    }
    assert!(throttled <= 5, "{throttled} of 7");
    // On a slow machine the throttle forgets between two commands, so these come together.
    let guess = |_| {
        dev.command(&["status", "--json", "--keyring", &keyring]).stdout(Stdio::piped()).spawn()
    };
    let guesses = Vec::from_iter((0..20).map(guess)).into_iter();
    let responses =
        Vec::from_iter(guesses.map(|it| last(&it.unwrap().wait_with_output().unwrap())));
    assert!(responses.iter().any(|it| it["error"]["code"] == "throttled"), "{responses:?}");
    assert_eq!(
        last(&dev.run(&["recv", "a", "-n", "1", "--timeout", "20s", "--json"]))["body"],
        "kept"
    );
}

#[test]
fn a_message_with_a_wrong_admission_key_is_refused() {
    let dev = Dev::up();
    let keyring = altered(&dev, "admission_key");
    fails(
        &dev.run(&["send", "a", "x", "--keyring", &keyring]),
        4,
        &["admission key", "a current keyring"],
    );
    fails_as_json(
        &dev.run(&["send", "a", "x", "--keyring", &keyring, "--json"]),
        4,
        "unauthenticated",
        &[],
    );
    ok(&dev.run(&["send", "a", "genuine"]));
    let peeked = dev.run(&["recv", "a", "--peek", "--json"]);
    assert_eq!(column(&peeked, "body"), ["genuine"], "nothing forged was stored");
}

#[test]
fn a_changed_message_becomes_a_dead_letter_and_does_not_stop_recv() {
    let dev = Dev::up_in_plain_text();
    send_changed(&dev, "a", 2);
    ok(&dev.run(&["send", "a", "third"]));
    let received = dev.run(&["recv", "a", "-n", "1", "--timeout", "20s", "--json"]);
    fails_as_json(&received, 4, "cannot_open", &["2 of 3 messages", "its sender"]);
    assert_eq!(cluster::lines(&received)[0]["body"], json!("third"));
    until("both are dead letters", Duration::from_secs(20), || {
        last(&dev.run(&["dlq", "ls", "a", "--json"]))["messages"] == 2
    });
    let dead = last(&dev.run(&["dlq", "ls", "a", "--json"]));
    let reason = dead["dead_letters"][0]["reason"].as_str().unwrap();
    assert!(reason.contains("undecryptable: the seal does not match"), "{reason}");
}

#[test]
fn sizes_above_the_limit_are_refused_and_sizes_at_the_limit_accepted() {
    let dev = Dev::up();
    let send = |bytes: usize| dev.pipe(&["send", "a", "-", "--json"], "x".repeat(bytes).as_bytes());
    fails_as_json(&send((1 << 20) + 1), 6, "too_large", &["1048576"]);
    ok(&send(1 << 20));
    let together = dev.pipe(&["send", "a", "-", "--header", "a=b"], "x".repeat(1 << 20).as_bytes());
    fails(&together, 6, &["1048576"]);
    // A line above the limit does not prevent the others from being sent.
    let mut input = b"before\n".to_vec();
    input.resize(input.len() + (1 << 20) + 1, b'x');
    input.extend_from_slice(b"\nafter\n");
    let mixed = dev.pipe(&["send", "b", "-"], &input);
    exits(&mixed, 6);
    assert!(String::from_utf8_lossy(&mixed.stdout).contains("sent 2 messages"), "{mixed:?}");
    assert!(errors(&mixed).contains("line 2: "), "{mixed:?}");
    assert_eq!(column(&dev.run(&["recv", "b", "--peek", "--json"]), "body"), ["before", "after"]);

    let keyed = |bytes: usize| dev.run(&["send", "c", "x", "--key", &"k".repeat(bytes)]);
    fails(&keyed(257), 6, &["257", "256"]);
    ok(&keyed(256));
    let headers = |count: usize, bytes: usize| {
        let headers: Vec<String> =
            (0..count).map(|n| format!("h{n}={}", "v".repeat(bytes))).collect();
        let words: Vec<&str> = ["send", "c", "x"]
            .into_iter()
            .chain(headers.iter().flat_map(|header| ["--header", header.as_str()]))
            .collect();
        dev.run(&words)
    };
    fails(&headers(33, 1), 6, &["33", "32"]);
    fails(&headers(1, 9000), 6, &["8192"]);
    ok(&headers(32, 1));
    let address = format!("{}.{0}.{0}.{0}", "a".repeat(64));
    fails(&dev.run(&["send", &address, "x"]), 2, &["255"]);
}

#[test]
fn a_data_directory_is_used_by_one_node_at_a_time() {
    let dev = Dev::up();
    let config = dev.node("config");
    let second = dev.run(&["node", "--config", &config, "--json"]);
    fails_as_json(
        &second,
        7,
        "local_data",
        &["is locked by", &dev.pid().to_string(), "stop the other"],
    );
    fails(&dev.run(&["init", "--config", &config]), 7, &["is locked by"]);
    ok(&dev.run(&["status"]));
    ok(&dev.run(&["dev", "down"]));
    fails(
        &dev.run(&["init", "--config", &config]),
        7,
        &["already part of a cluster", "swarmmq node"],
    );
}

#[test]
fn a_node_with_missing_or_lost_data_does_not_start_empty() {
    let dev = Dev::nothing();
    let config = node_file(&dev, "n", "");
    fails(&dev.run(&["node", "--config", &config]), 7, &["not part of a cluster", "swarmmq init"]);
    assert!(!dev.path("n/data").exists(), "it left nothing behind");
    ok(&dev.run(&["init", "--config", &config]));
    fs::rename(dev.path("n/data/log"), dev.path("away")).unwrap();
    let lost = dev.run(&["node", "--config", &config]);
    fails(&lost, 7, &["the disk was replaced or emptied", "restore the directory"]);
    fs::remove_dir_all(dev.path("n/data")).unwrap();
    let gone = dev.run(&["node", "--config", &config, "--json"]);
    fails_as_json(&gone, 7, "local_data", &["mount or restore its disk first"]);
}

#[test]
fn a_corrupt_log_stops_the_start_and_changes_nothing() {
    let dev = Dev::up();
    ok(&dev.run(&["send", "a", "kept", "--count", "50"]));
    ok(&dev.run(&["dev", "down"]));
    let data = PathBuf::from(dev.node("data"));
    let segment = data.join("log/00000001.seg");
    let good = fs::read(&segment).unwrap();
    let mut bad = good.clone();
    // Many records, because the node can do without some, such as a vote that a later one replaces.
    (8192..49_152).step_by(24).for_each(|at| bad[at] ^= 1);
    fs::write(&segment, &bad).unwrap();
    let before = contents(&data);
    fails(
        &dev.run(&["dev", "up"]),
        7,
        &["the log is corrupt", "nothing was changed", "restore a backup"],
    );
    let config = dev.node("config");
    let output = dev.run(&["node", "--config", &config, "--json"]);
    fails_as_json(&output, 7, "local_data", &["the log is corrupt"]);
    assert!(
        contents(&data.join("log")) == contents_of(&before, &data.join("log")),
        "the log was changed"
    );
    assert_eq!(dev.cluster()["nodes"][0]["pid"], json!(null));
    fs::write(&segment, &good).unwrap();
    ok(&dev.run(&["dev", "up"]));
    let received = dev.run(&["recv", "a", "-n", "50", "--timeout", "20s", "--json"]);
    ok(&received);
    assert_eq!(column(&received, "body"), vec![json!("kept"); 50]);
}

fn contents_of(files: &[(PathBuf, Vec<u8>)], below: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    files.iter().filter(|(path, _)| path.starts_with(below)).cloned().collect()
}

#[test]
fn a_port_in_use_is_reported_with_its_setting() {
    let dev = Dev::up();
    ok(&dev.run(&["send", "a", "kept"]));
    ok(&dev.run(&["dev", "down"]));
    for what in ["client", "peer", "admin"] {
        let address = dev.node(what);
        let listener = TcpListener::bind(&address).unwrap();
        let words = [&format!("the {what} port {address} is in use"), &format!("listen.{what}")];
        let words = words.map(String::as_str);
        fails(&dev.run(&["dev", "up"]), 7, &words);
        fails_as_json(
            &dev.run(&["node", "--config", &dev.node("config"), "--json"]),
            7,
            "local_data",
            &words,
        );
        assert_eq!(dev.cluster()["nodes"][0]["pid"], json!(null));
        drop(listener);
    }
    ok(&dev.run(&["dev", "up"]));
    assert_eq!(
        last(&dev.run(&["recv", "a", "-n", "1", "--timeout", "20s", "--json"]))["body"],
        "kept"
    );
}

#[test]
fn an_error_in_node_toml_is_reported_with_its_line_and_a_suggestion() {
    let dev = Dev::nothing();
    for (name, extra, message, hint) in [
        ("key", "datta = \"x\"\n", "line 5: unknown field `datta`", "did you mean `data`?"),
        (
            "place",
            "client = \"127.0.0.1:1\"\n",
            "unknown field `client`",
            "`client` belongs in [listen]",
        ),
        ("section", "[listn]\n", "unknown field `listn`", "did you mean `listen`?"),
        (
            "nothing",
            "[metrics]\nport = 1\n",
            "unknown field `metrics`",
            "docs/reference/configuration.md",
        ),
        (
            "host",
            "[listen]\ninsecure_plaintext = true\nclient = \"0.0.0.0:1\"\n",
            "is not a loopback address",
            "plain text works on loopback only",
        ),
        (
            "role",
            "roles = [\"boss\"]\n",
            "unknown role \"boss\"",
            "roles are ingress, router, store",
        ),
    ] {
        let config = node_file(&dev, name, extra);
        for command in ["init", "node"] {
            fails(&dev.run(&[command, "--config", &config]), 2, &[message, hint]);
        }
        assert!(!dev.path(name).join("data").exists(), "nothing was made");
    }
}

#[test]
fn a_node_refuses_a_client_keyring_from_any_source() {
    let dev = Dev::nothing();
    let config = node_file(&dev, "n", "");
    ok(&dev.run(&["init", "--config", &config]));
    let words = ["must not be able to decrypt messages"];
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.replace("node.keyring", "client.keyring")).unwrap();
    fails(&dev.run(&["node", "--config", &config]), 2, &[words[0], "client.keyring contains"]);
    fs::write(&config, &text).unwrap();
    let named = dev
        .command(&["node", "--config", &config])
        .env("SWARMMQ_KEYRING", "keys/client.keyring")
        .output();
    fails(&named.unwrap(), 2, &[words[0], "SWARMMQ_KEYRING"]);
    for command in ["node", "init"] {
        let given = dev.run(&[command, "--config", &config, "--keyring", "keys/client.keyring"]);
        fails(&given, 2, &[words[0], "--keyring"]);
    }
    fs::write(&config, text.replace("node.keyring", "missing.keyring")).unwrap();
    fails(
        &dev.run(&["node", "--config", &config]),
        2,
        &["missing.keyring", "swarmmq keys generate"],
    );
}

#[test]
fn keyrings_are_never_overwritten() {
    let dev = Dev::nothing();
    let generate = ["keys", "generate", "--out", "keys"];
    ok(&dev.run(&generate));
    let before = contents(&dev.path("keys"));
    fails(&dev.run(&generate), 7, &["client.keyring exists", "choose another --out"]);
    fs::remove_file(dev.path("keys/client.keyring")).unwrap();
    fails(&dev.run(&generate), 7, &["node.keyring exists"]);
    assert_eq!(contents(&dev.path("keys")), before[1..], "neither written nor completed");
}

#[test]
fn a_missing_node_is_reported_as_unreachable() {
    let dev = Dev::up();
    let closed_port = free_address();
    let status = dev.run(&["status", "--servers", &closed_port, "--json"]);
    exits(&status, 3);
    assert_eq!(
        (
            &last(&status)["healthy"],
            &last(&status)["state"],
            &last(&status)["problems"][0]["what"].is_string()
        ),
        (&json!(false), &json!("unreachable"), &true)
    );
    let output = dev.run(&["recv", "a", "--servers", &closed_port, "--timeout", "500ms"]);
    fails(&output, 3, &[&closed_port, "--servers"]);
    ok(&dev.run(&["dev", "down"]));
    // If the local cluster is meant, the hint says how to start it.
    fails(&dev.run(&["recv", "a", "--timeout", "500ms"]), 3, &["swarmmq dev up"]);
    let status = dev.run(&["status"]);
    exits(&status, 3);
    assert!(String::from_utf8_lossy(&status.stdout).contains("swarmmq dev up"), "{status:?}");
}

/// A file system with a fixed size; unmounted when dropped.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    /// `Err`: why this machine cannot mount it.
    fn mount(megabytes: u32) -> Result<Self, String> {
        let disk = tempfile::tempdir().unwrap();
        let size = format!("size={megabytes}m");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "tmpfs"])
            .arg(disk.path())
            .output();
        match mounted {
            Ok(output) if output.status.success() => Ok(Self(disk)),
            Ok(output) => Err(errors(&output).trim().to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazy unmount: the node on it may still be ending.
        let unmounted = Command::new("umount").arg("-l").arg(self.0.path()).status();
        let unmounted = unmounted.is_ok_and(|status| status.success());
        assert!(unmounted || std::thread::panicking(), "{} stays mounted", self.0.path().display());
    }
}

/// Needs root, for a file system that is small enough to fill.
#[test]
fn a_full_disk_refuses_messages_keeps_what_it_has_and_recovers_without_a_restart() {
    // Declared before the cluster on it, so that it is dropped after the cluster.
    let disk = match SmallDisk::mount(360) {
        Ok(disk) => disk,
        Err(why) => return skip("a full disk", "root, to mount a small file system", &why),
    };
    let dev = Dev::nothing();
    std::os::unix::fs::symlink(disk.0.path(), dev.path(".swarmmq")).unwrap();
    ok(&dev.run(&["dev", "up"]));
    ok(&dev.run(&["send", "a", "kept", "--count", "5"]));

    // Another program fills the disk.
    let filler = disk.0.path().join("filler");
    let fill = fs::File::create(&filler).unwrap();
    let mut size = 0;
    let chunk = vec![1; 1 << 20];
    while (&fill).write_all(&chunk).is_ok() {
        size += 1;
    }
    drop(fill);
    assert!(size > 64, "{size} MiB were free");
    let mut status = json!(null);
    until("the node reports a full disk", Duration::from_secs(20), || {
        let output = dev.run(&["status", "--json"]);
        status = last(&output);
        output.status.code() == Some(10) && status["problems"][0]["kind"] == "disk_full"
    });
    assert_eq!(status["state"], "degraded");
    let advice = status["problems"][0]["do"].as_str().unwrap();
    assert!(
        advice.contains("free space") && advice.contains("why a keeps the most data there"),
        "{status}"
    );

    let refused = dev.run(&["send", "a", "too much", "--deadline", "1s"]);
    assert_eq!(refused.status.code(), Some(6), "{refused:?}");
    assert!(errors(&refused).contains("reserve"), "it says why: {}", errors(&refused));
    let received = dev.run(&["recv", "a", "-n", "5", "--timeout", "20s", "--json"]);
    ok(&received);
    assert_eq!(column(&received, "body"), vec![json!("kept"); 5]);

    fs::remove_file(&filler).unwrap();
    until("the node notices", Duration::from_secs(20), || dev.run(&["status"]).status.success());
    ok(&dev.run(&["send", "a", "again"]));
    ok(&dev.command(&["dev", "down"]).stdout(Stdio::null()).output().unwrap());
}
