//! Checks that the pages in `docs/reference` and `docs/operate` match the executable.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
};

use serde_json::json;

use crate::cluster::{self, Dev, column, errors, exits, fails, get, last, ok};

/// The text of `docs/reference/NAME`.
fn page(name: &str) -> String {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference");
    fs::read_to_string(format!("{folder}/{name}")).unwrap()
}

/// One table row for every metric: name, kind, meaning. Checks that `page` has the labels of its
/// samples.
fn metric_rows(exposition: &str, page: &str) -> BTreeSet<String> {
    let mut rows = BTreeSet::new();
    let mut kind = "";
    for line in exposition.lines() {
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            kind = rest.split_once(' ').unwrap().1;
        } else if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.trim_end_matches('.').split_once(' ').unwrap();
            let label = exposition.lines().find_map(|line| {
                let labels = line.strip_prefix(name)?.strip_prefix('{')?;
                labels.split_once('=').map(|(label, _)| label)
            });
            let start = format!("| `{name}` | {}", label.unwrap_or_default());
            assert!(page.contains(&start), "no row starts with {start}");
            rows.insert(format!("| `{name}` | {kind} | {help} |"));
        }
    }
    rows
}

#[test]
fn the_metrics_table_matches_the_exposed_metrics() {
    let dev = Dev::up();
    // Refusals are listed by reason, and a reason appears only after its first refusal.
    ok(&dev.run(&["address", "create", "a", "--backlog-bytes", "1KiB"]));
    ok(&dev.run(&["send", "a", &"x".repeat(2000)]));
    exits(&dev.run(&["send", "a", "x"]), 6);
    ok(&dev.run(&["access", "add", "nobody", "--out", "nobody"]));
    exits(&dev.run(&["send", "a", "x", "--keyring", "nobody"]), 4);
    let admin = dev.node("admin");
    cluster::until("the refusal is counted", std::time::Duration::from_secs(10), || {
        get(&admin, "/metrics").1.contains("swarmmq_messages_rejected_total{")
    });
    let page = page("metrics.md");
    let exposed = metric_rows(&get(&admin, "/metrics").1, &page);
    assert!(exposed.len() > 20, "{exposed:#?}");
    let without_labels = |line: &str| {
        let mut cells: Vec<&str> = line.split('|').collect();
        cells.remove(2);
        cells.join("|")
    };
    let documented: BTreeSet<String> =
        page.lines().filter(|line| line.starts_with("| `")).map(without_labels).collect();
    let missing: Vec<&String> = exposed.difference(&documented).collect();
    let stale: Vec<&String> = documented.difference(&exposed).collect();
    assert!(
        missing.is_empty() && stale.is_empty(),
        "the tables in docs/reference/metrics.md lack {missing:#?} and should not have {stale:#?}"
    );
}

#[test]
fn every_key_of_node_toml_is_in_the_table() {
    let dev = Dev::nothing();
    let page = page("configuration.md");
    for section in ["node", "listen", "cluster"] {
        let text = match section {
            "node" => "[node]\nwhat = 1\n".to_owned(),
            other => {
                format!("[node]\nid = 1\ndata = \"d\"\nkeyring = \"k\"\n[{other}]\nwhat = 1\n")
            }
        };
        fs::write(dev.path("node.toml"), text).unwrap();
        let stderr = errors(&dev.run(&["init", "--config", "node.toml"]));
        let known = stderr.split("expected ").nth(1).expect("the message lists the keys");
        let known: Vec<&str> =
            known.lines().next().unwrap().split('`').skip(1).step_by(2).collect();
        assert!(!known.is_empty(), "{stderr}");
        for key in known {
            assert!(
                page.contains(&format!("| `{section}.{key}` |")),
                "{section}.{key} is not on the page"
            );
        }
    }
}

#[test]
fn every_exit_code_of_the_help_is_in_the_table() {
    let help = String::from_utf8(Dev::nothing().run(&["--help"]).stdout).unwrap();
    let list =
        help.split_once("Exit codes: ").unwrap().1.split_once("\n\n").unwrap().0.replace('\n', " ");
    let codes: Vec<&str> = list.split(", ").filter_map(|item| item.split(' ').next()).collect();
    assert_eq!(codes, ["0", "1", "2", "3", "4", "5", "6", "7", "8", "10", "11", "130"]);
    let page = page("errors.md");
    for code in codes {
        assert!(page.contains(&format!("\n| {code} | ")), "{code} is not on the page");
    }
}

#[test]
fn the_minimal_configuration_of_the_page_creates_a_cluster() {
    let dev = Dev::nothing();
    let page = page("configuration.md");
    let text = page.split_once("```toml\n").unwrap().1.split_once("```").unwrap().0;
    fs::write(dev.path("node.toml"), text).unwrap();
    let made = dev.run(&["init", "--config", "node.toml", "--json"]);
    ok(&made);
    assert_eq!((&last(&made)["node"], &last(&made)["shards"]), (&json!(1), &json!(16)));
    for path in ["data/identity.toml", "data/lock", "data/log/00000001.seg"] {
        assert!(dev.path(path).exists(), "{path}");
    }
}

#[test]
fn the_admin_port_answers_only_read_requests() {
    let dev = Dev::up();
    let admin = dev.node("admin");
    assert_eq!(get(&admin, "/livez"), (200, "ok\n".into()));
    assert_eq!(get(&admin, "/readyz"), (200, "ready\n".into()));
    assert_eq!((get(&admin, "/").0, get(&admin, "/nothing").0), (200, 404));
    let mut stream = TcpStream::connect(&admin).unwrap();
    stream
        .write_all(
            b"POST /readyz HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
        )
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 405"), "{response}");
    // The gossip port is UDP, so the TCP port of the same number is free.
    drop(TcpListener::bind(dev.node("gossip")).unwrap());
}

#[test]
fn a_lost_node_keyring_can_be_restored_from_the_client_keyring() {
    let dev = Dev::up();
    ok(&dev.run(&["send", "a", "kept"]));
    ok(&dev.run(&["dev", "down"]));
    let keyring = dev.directory().join("node.keyring");
    fs::remove_file(&keyring).unwrap();
    fails(&dev.run(&["dev", "up"]), 2, &["node.keyring"]);
    let client = fs::read_to_string(dev.directory().join("client.keyring")).unwrap();
    let wanted = ["version", "backup_key", "admission_key"];
    let lines: Vec<&str> =
        client.lines().filter(|line| wanted.iter().any(|name| line.starts_with(name))).collect();
    assert_eq!(lines.len(), 3);
    let roster = fs::read_to_string(dev.directory().join("master.roster")).unwrap();
    fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&keyring)
        .and_then(|mut file| {
            file.write_all(format!("{}\nroster = \"{roster}\"", lines.join("\n")).as_bytes())
        })
        .unwrap();
    ok(&dev.run(&["keys", "sync", ".swarmmq/node.keyring"]));
    ok(&dev.run(&["dev", "up"]));
    assert_eq!(
        column(&dev.run(&["recv", "a", "-n", "1", "--timeout", "20s", "--json"]), "body"),
        ["kept"]
    );
}

#[test]
fn a_copy_of_a_stopped_nodes_data_directory_is_a_backup() {
    let dev = Dev::up();
    ok(&dev.run(&["send", "a", "kept", "--count", "3"]));
    ok(&dev.run(&["dev", "down"]));
    let copied = std::process::Command::new("cp")
        .args(["-r", &dev.node("data"), dev.path("backup").to_str().unwrap()])
        .status()
        .unwrap();
    assert!(copied.success());
    ok(&dev.run(&["dev", "up"]));
    ok(&dev.run(&["recv", "a", "-n", "3", "--timeout", "20s"]));
    ok(&dev.run(&["dev", "down"]));
    fs::remove_dir_all(dev.node("data")).unwrap();
    fs::rename(dev.path("backup"), dev.node("data")).unwrap();
    ok(&dev.run(&["dev", "up"]));
    let again = dev.run(&["recv", "a", "-n", "3", "--timeout", "20s", "--json"]);
    assert_eq!(column(&again, "body"), vec![json!("kept"); 3], "the moment of the copy is back");
}

#[test]
fn a_keyring_that_other_users_can_read_causes_a_warning() {
    let dev = Dev::up();
    let keyring = dev.directory().join("client.keyring");
    let modes: BTreeSet<u32> = ["client.keyring", "node.keyring"]
        .iter()
        .map(|name| fs::metadata(dev.directory().join(name)).unwrap().permissions().mode() & 0o777)
        .collect();
    assert_eq!(modes, BTreeSet::from([0o600]));
    assert_eq!(errors(&dev.run(&["status"])), "");
    fs::set_permissions(&keyring, fs::Permissions::from_mode(0o644)).unwrap();
    let output = dev.run(&["status", "--json"]);
    ok(&output);
    assert!(errors(&output).contains("chmod 600"), "{}", errors(&output));
    assert_eq!(last(&output)["healthy"], json!(true));
}
