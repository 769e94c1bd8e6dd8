//! Payload keys and shared node secrets as operators use them: rotation under load, export,
//! retirement, and missing keys.

use std::{fs, io::Read, os::unix::fs::PermissionsExt, process::Stdio, time::Duration};

use serde_json::{Value, json};

use crate::cluster::{
    Dev, Running, column, errors, exits, fails, fails_as_json, last, lines, metric, ok, until,
};

const SOON: Duration = Duration::from_secs(60);

fn encrypting_key(dev: &Dev) -> Value {
    last(&dev.run(&["keys", "ls", "--json"]))["encrypts"].clone()
}

#[test]
#[ignore = "long"]
fn rotating_and_retiring_keys_under_load_loses_nothing() {
    let dev = Dev::up();
    let old = dev.path("old.keyring");
    fs::copy(dev.directory().join("client.keyring"), &old).unwrap();
    // Consumed messages stay, so that the test can peek at them.
    ok(&dev.run(&["address", "create", "my.load", "--min-age", "1h"]));
    let mut load = dev.load("--address my.load --producers 2 --consumers 2 --size 64 --rate 1000");
    until("messages with the first key", SOON, || load.wait_progress().0 > 1000);
    for key in [2, 3] {
        let rotated = dev.run(&["keys", "rotate", "--activates-in", "2s", "--json"]);
        assert_eq!(last(&rotated)["id"], json!(key), "{}", errors(&rotated));
        until("the next key encrypts", SOON, || encrypting_key(&dev) == json!(key));
    }
    // From here on messages are encrypted with the second or third key. Once all earlier messages
    // are delivered, the first key is no longer needed.
    let (acknowledged, _) = load.wait_progress();
    until("deliveries", SOON, || load.wait_progress().1 > acknowledged + 1000);
    let kept = dev.run(&["keys", "retire", "--id", "1"]);
    fails(&kept, 2, &["key 1", "--older-than", "--force"]);
    ok(&dev.run(&["keys", "retire", "--id", "1", "--force"]));

    // Clients reload their keyring every second.
    load.wait_progress();
    let report = load.finish();

    // Each keyring decrypts the messages of its keys. Together they decrypt everything, and each
    // has a share.
    let peek =
        |keyring: &str| dev.run(&["recv", "my.load", "--peek", "--json", "--keyring", keyring]);
    let (first, others) =
        (peek(old.to_str().unwrap()), peek(dev.cluster()["keyring"].as_str().unwrap()));
    let opened = |output| lines(output).iter().filter(|line| line["id"].is_string()).count();
    for (output, word) in
        [(&first, "encrypted with payload key 2"), (&others, "encrypted with payload key 1")]
    {
        exits(output, 4);
        assert!(errors(output).contains(word), "{}", errors(output));
        assert!(opened(output) > 1000, "{}", opened(output));
    }
    assert_eq!(opened(&first) + opened(&others), report["published"]);
}

#[test]
fn a_message_waits_for_a_missing_key_and_is_then_dead_lettered_with_the_reason() {
    let dev = Dev::up();
    let old = dev.path("old.keyring");
    fs::copy(dev.directory().join("client.keyring"), &old).unwrap();
    let old = old.to_str().unwrap();
    // Waiting for a key does not count as an attempt.
    ok(&dev.run(&["address", "create", "a", "--attempts", "1"]));
    ok(&dev.run(&["send", "a", "one"]));
    ok(&dev.run(&["keys", "rotate", "--activates-in", "0"]));
    ok(&dev.run(&["send", "a", "two", "--key", "anna", "--header", "tenant=7"]));
    let words = [
        "recv",
        "a",
        "-n",
        "2",
        "--timeout",
        "15s",
        "--key-patience",
        "2s",
        "--json",
        "--keyring",
        old,
    ];
    let received = dev.run(&words);
    fails_as_json(&received, 4, "cannot_open", &["payload key 2", "ADDRESS.dlq"]);
    assert_eq!(lines(&received)[0]["body"], json!("one"));
    for expected in ["waiting for payload key 2: ", "dead-lettered: message "] {
        assert!(errors(&received).contains(expected), "{}", errors(&received));
    }
    let dead = dev.run(&["recv", "a.dlq", "--peek", "--json"]);
    assert_eq!(column(&dead, "body"), ["two"], "a client with the key can decrypt it");
    let reason = last(&dead)["dead_reason"].as_str().unwrap().to_owned();
    assert!(reason.contains("undecryptable: no key 2 in this keyring"), "{reason}");

    // If the key arrives in time, the waiting consumer gets the message.
    let command =
        &mut dev.command(&["recv", "b", "-n", "1", "--timeout", "60s", "--json", "--keyring", old]);
    let mut waiting = Running(command.stdout(Stdio::piped()).spawn().unwrap());
    ok(&dev.run(&["send", "b", "three"]));
    let retried = || {
        let info = last(&dev.run(&["address", "info", "b", "--json"]));
        info["groups"][0]["lag_messages"] == json!(1)
    };
    until("the group wants it", SOON, retried);
    let keys = dev.path("key-2");
    ok(&dev.run(&["keys", "export", "--id", "2", "--out", keys.to_str().unwrap()]));
    ok(&dev.run(&["keys", "import", keys.to_str().unwrap(), "--keyring", old]));
    let mut output = String::new();
    waiting.0.stdout.take().unwrap().read_to_string(&mut output).unwrap();
    assert_eq!(waiting.code(), Some(0), "{output}");
    assert_eq!(serde_json::from_str::<Value>(&output).unwrap()["body"], json!("three"));

    // With the key, the group can redrive its dead letter. It gets the original message, once.
    let found = last(&dev.run(&["dlq", "ls", "a", "--json"]));
    assert_eq!(
        (&found["messages"], &found["dead_letters"][0]["group"]),
        (&json!(1), &json!("default"))
    );
    let shown = last(&dev.run(&["dlq", "show", "a", "--json"]));
    assert_eq!(
        (&shown["body"], &shown["reason"]),
        (&json!("two"), &found["dead_letters"][0]["reason"])
    );
    let redrive = ["address", "redrive", "a", "--reason", "undecryptable", "--json"];
    let counted = last(&dev.run(&[&redrive[..], &["--dry-run"]].concat()));
    assert_eq!((&counted["messages"], &counted["dry_run"]), (&json!(1), &json!(true)));
    for messages in [1, 0] {
        let moved = dev.run(&redrive);
        ok(&moved);
        assert_eq!(last(&moved)["messages"], json!(messages));
    }
    let back = dev.run(&["recv", "a", "-n", "1", "--timeout", "20s", "--json", "--keyring", old]);
    ok(&back);
    let back = last(&back);
    assert_eq!((&back["key"], &back["headers"]["tenant"]), (&json!("anna"), &json!("7")));
    assert_eq!((&back["body"], &back["id"]), (&json!("two"), &shown["id"]));
}

#[test]
fn keyrings_change_atomically_and_refuse_steps_that_would_lose_messages() {
    let dev = Dev::nothing();
    ok(&dev.run(&["keys", "generate", "--out", "here"]));
    ok(&dev.run(&["keys", "generate", "--out", "elsewhere"]));
    let here = dev.path("here/client.keyring");
    fs::copy(&here, dev.path("copy.keyring")).unwrap();
    fs::set_permissions(&here, fs::Permissions::from_mode(0o640)).unwrap();
    let keys = |words: &[&str]| {
        dev.run(&[&["keys"], words, &["--json", "--keyring", "here/client.keyring"]].concat())
    };
    let copy = |words: &[&str]| {
        dev.run(&[&["keys"], words, &["--json", "--keyring", "copy.keyring"]].concat())
    };

    let rotated = keys(&["rotate"]);
    assert_eq!(last(&rotated)["id"], json!(2));
    assert_eq!(fs::metadata(&here).unwrap().permissions().mode() & 0o777, 0o640, "the mode stays");
    assert_eq!(fs::read_dir(dev.path("here")).unwrap().count(), 2, "nothing is left beside it");
    let listed = last(&keys(&["ls"]));
    assert_eq!((&listed["encrypts"], &listed["retired"]), (&json!(1), &json!([])));
    assert_eq!(
        (&listed["keys"][0]["state"], &listed["keys"][1]["state"]),
        (&json!("encrypts"), &json!("pending"))
    );
    assert_eq!(listed["keys"][1]["activates_at"], last(&rotated)["activates_at"]);

    fails_as_json(
        &keys(&["retire", "--id", "1"]),
        2,
        "usage",
        &["encrypts new messages", "keys rotate"],
    );
    fails_as_json(&keys(&["retire", "--id", "2", "--force"]), 2, "usage", &["is not active yet"]);
    fails_as_json(&keys(&["retire", "--id", "7"]), 2, "usage", &["no payload key 7", "keys ls"]);
    fails_as_json(&keys(&["retire"]), 2, "usage", &["--id"]);

    ok(&keys(&["export", "--id", "2", "--out", "two"]));
    assert_eq!(fs::metadata(dev.path("two")).unwrap().permissions().mode() & 0o777, 0o600);
    fails_as_json(&keys(&["export", "--out", "two"]), 7, "local_data", &["never overwritten"]);
    let imported = last(&copy(&["import", "two"]));
    assert_eq!(imported, json!({"added": [2], "known": []}));
    assert_eq!(last(&copy(&["import", "two"])), json!({"added": [], "known": [2]}));
    let text = |path: &str| fs::read_to_string(dev.path(path)).unwrap();
    assert_eq!(text("copy.keyring"), text("here/client.keyring"), "now they are the same again");
    let foreign = ["keys", "import", "two", "--json", "--keyring", "elsewhere/client.keyring"];
    fails_as_json(&dev.run(&foreign), 2, "usage", &["another cluster"]);
    fails_as_json(&copy(&["import", "nowhere"]), 2, "usage", &["keys export"]);
    fails_as_json(&copy(&["import", "copy.keyring"]), 7, "local_data", &["malformed"]);

    // Makes both keys old, and the second one active.
    let active = text("here/client.keyring");
    let active: Vec<&str> = active
        .lines()
        .filter(|line| !line.starts_with("activates_at_ms"))
        .map(|line| if line.starts_with("created_at_ms") { "created_at_ms = 1" } else { line })
        .collect();
    fs::write(&here, active.join("\n").replace("id = 2\n", "id = 2\nactivates_at_ms = 5\n"))
        .unwrap();
    assert_eq!(last(&keys(&["ls"]))["keys"][0]["replaced_at"], json!("1970-01-01T00:00:00.005Z"));
    assert_eq!(last(&keys(&["retire", "--older-than", "30d"])), json!({"retired": [1]}));
    assert_eq!(last(&keys(&["retire", "--older-than", "30d"])), json!({"retired": []}));
    let listed = last(&keys(&["ls"]));
    assert_eq!((&listed["encrypts"], &listed["retired"]), (&json!(2), &json!([1])));
    assert!(listed["warning"].as_str().unwrap().contains("keys rotate"), "{listed}");
    let shown = dev.run(&["keys", "ls", "--keyring", "here/client.keyring"]);
    assert!(String::from_utf8(shown.stdout).unwrap().contains("retired"));
    assert_eq!(
        last(&keys(&["rotate", "--activates-in", "0"]))["id"],
        json!(3),
        "no number is given twice"
    );

    ok(&copy(&["export", "--out", "both"]));
    fails_as_json(&keys(&["import", "both"]), 1, "key_retired", &["keys [1]", "--retired"]);
    assert_eq!(last(&keys(&["import", "both", "--retired"])), json!({"added": [1], "known": [2]}));
    let listed = last(&keys(&["ls"]));
    assert_eq!((&listed["encrypts"], &listed["retired"]), (&json!(3), &json!([])));

    let missing = dev.run(&["keys", "rotate", "--json", "--keyring", "nowhere"]);
    fails_as_json(&missing, 2, "usage", &["nowhere"]);
}

#[test]
#[ignore = "long"]
fn rotating_all_shared_secrets_under_load_loses_nothing() {
    let dev = Dev::up_with(3, &[]);
    let old = dev.path("old.keyring");
    fs::copy(dev.directory().join("client.keyring"), &old).unwrap();
    ok(&dev.run(&[
        "access",
        "add",
        "till",
        "--allow",
        "use:shop",
        "--quota",
        "addresses=1",
        "--out",
        "till",
    ]));
    let load = dev.load("--rate 300");
    let file = ".swarmmq/node.keyring";
    let of_all = |name: &str, value: f64| {
        until(name, SOON, || (1..=3).all(|node| metric(&dev, node, name) == value));
    };
    let taken = "swarmmq_keyring_reloads_total{result=\"ok\"}";
    let mut steps = 0.0;
    let mut step = |word: &str, which: &str| {
        let output = dev.run(&["keys", "node", word, which, file, "--json"]);
        ok(&output);
        steps += 1.0;
        of_all(taken, steps);
        last(&output)["keys"][which.replace('-', "_")].clone()
    };
    for which in ["peer-secret", "admission-key", "access-token"] {
        let before = step("add", which);
        let after = step("promote", which);
        assert_eq!((&before[0], &before[1]), (&after[1], &after[0]));
        of_all(&format!("swarmmq_keyring_keys{{key=\"{}\"}}", which.replace('-', "_")), 2.0);
        // After each step every keyring that contains the key is updated. Running clients reload
        // theirs every second.
        ok(&dev.run(&["keys", "sync", file]));
        ok(&dev.run(&["keys", "sync", file, "--keyring", "till"]));
        if which == "access-token" {
            ok(&dev.run(&["access", "rotate", "till", "--out", "till-2"]));
        }
        ok(&dev.run(&["send", "shop", which, "--keyring", "till"]));
        step("retire", which);
        fails(
            &dev.run(&["keys", "node", "promote", which, file]),
            2,
            &["only one", "keys node add"],
        );
    }
    // Restarting a node closes its links. The new ones use the remaining keys.
    ok(&dev.run(&["dev", "stop", "2"]));
    ok(&dev.run(&["dev", "start", "2"]));
    load.finish();
    let with = |keyring: &str| dev.run(&["send", "shop", "late", "--keyring", keyring]);
    fails(&with(old.to_str().unwrap()), 4, &["this token"]);
    fails(&with("till"), 4, &["this token"]);
    ok(&with("till-2"));
    // A file that shares no key with the current one is ignored.
    let text = fs::read_to_string(dev.path(file)).unwrap();
    ok(&dev.run(&["keys", "generate", "--out", "other", "--insecure-plaintext"]));
    fs::copy(dev.path("other/node.keyring"), dev.path(file)).unwrap();
    until("the failed reload is counted", SOON, || {
        metric(&dev, 1, "swarmmq_keyring_reloads_total{result=\"failed\"}") > 0.0
    });
    ok(&with("till-2"));
    fs::write(dev.path(file), text).unwrap();
}
