//! A node that clients reach and the other nodes do not, and nodes that return after a forced
//! recovery has expelled them.

use std::{fs, process::Stdio};

use crate::{
    cluster::{Dev, Running, exits, fails, get, has_problem, last, metric, ok, until},
    nodes::PATIENCE,
};

fn run_node(dev: &Dev, config: &str) -> Running {
    Running(dev.command(&["node", "--config", config]).stderr(Stdio::null()).spawn().unwrap())
}

/// Starts node 3 again with another peer secret, so that no other node talks to it.
fn cut_off_third(dev: &Dev) -> Running {
    ok(&dev.run(&["dev", "kill", "3"]));
    let keyring = dev.directory().join("node.keyring");
    let other = keyring.with_file_name("other.keyring");
    let text = fs::read_to_string(&keyring).unwrap();
    let line = text.lines().find(|line| line.starts_with("peer_secret")).unwrap();
    let secret = line.split('"').nth(1).unwrap();
    let changed = format!("{}{}", if secret.starts_with('a') { 'b' } else { 'a' }, &secret[1..]);
    fs::copy(&keyring, &other).unwrap();
    fs::write(&other, text.replace(secret, &changed)).unwrap();
    let config = dev.node_of(3, "config");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.replace("node.keyring", "other.keyring")).unwrap();
    run_node(dev, &config)
}

#[test]
fn clients_status_and_recover_are_not_misled_by_a_node_that_is_cut_off() {
    let dev = Dev::up_with(3, &[]);
    let _third = cut_off_third(&dev);
    dev.wait_status("it is named", |_, it| has_problem(it, "node_cut_off"));
    let third = dev.node_of(3, "client");
    let two_servers = format!("{third},{}", dev.node_of(1, "client"));

    // Each command begins with one of the two by chance.
    for _ in 0..6 {
        ok(&dev.run(&["send", "jobs", "x", "--servers", &two_servers]));
        assert_eq!(last(&dev.run(&["status", "--json", "--servers", &two_servers]))["seen_by"], 1);
    }
    ok(&dev.run(&["recv", "jobs", "-n", "6", "--timeout", "20s", "--servers", &third]));

    assert_eq!(get(&dev.node_of(3, "admin"), "/readyz").0, 503);
    assert_eq!(metric(&dev, 3, "swarmmq_quorum"), 0.0);
    let own_view = dev.run(&["status", "--json", "--servers", &third]);
    exits(&own_view, 11);
    assert!(!last(&own_view).to_string().contains("swarmmq recover"), "{}", last(&own_view));
    let recover = ["recover", "1", "2", "--yes", "--servers", &third];
    fails(&dev.run(&recover), 1, &["with its disk", "nothing was changed"]);
}

#[test]
fn without_a_majority_errors_say_so_and_nodes_that_return_after_a_recovery_serve_nothing() {
    let dev = Dev::up_with(3, &[]);
    let servers = [1, 2, 3].map(|node| dev.node_of(node, "client"));
    let configs = [2, 3].map(|node| dev.node_of(node, "config"));
    for node in ["2", "3"] {
        ok(&dev.run(&["dev", "kill", node]));
    }
    dev.wait_status("no majority", |code, _| code == 11);
    let refused = dev.run(&["send", "jobs", "x", "--deadline", "2s"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && said.contains("node 1 has no majority"), "{said}");

    ok(&dev.run(&["recover", "2", "3", "--yes"]));
    dev.wait_status("one copy", |code, it| code == 10 && has_problem(it, "one_copy"));
    let is_expelled = |server: &String| {
        has_problem(&last(&dev.run(&["status", "--json", "--servers", server])), "expelled")
    };
    let returned = configs.each_ref().map(|config| run_node(&dev, config));
    until("both have heard of it", PATIENCE, || servers[1..].iter().all(is_expelled));
    for _ in 0..4 {
        ok(&dev.run(&["send", "jobs", "x", "--servers", &servers.join(",")]));
    }
    ok(&dev.run(&["recv", "jobs", "-n", "4", "--timeout", "20s", "--servers", &servers[0]]));

    drop(returned);
    ok(&dev.run(&["dev", "kill", "1"]));
    let _returned = configs.each_ref().map(|config| run_node(&dev, config));
    until("both remember it", PATIENCE, || servers[1..].iter().all(is_expelled));
}

#[test]
fn two_sides_that_were_both_recovered_stop_when_a_client_reaches_both_until_one_is_chosen() {
    let dev = Dev::up_with(3, &[]);
    let [first, third] = [1, 3].map(|node| dev.node_of(node, "client"));
    let configs = [1, 3].map(|node| dev.node_of(node, "config"));
    let has = |server: &str, kind| {
        has_problem(&last(&dev.run(&["status", "--json", "--servers", server])), kind)
    };
    let recover = |server: &str, lost: [&str; 2]| {
        let words = ["recover", lost[0], lost[1], "--yes", "--servers", server];
        until("it is recovered", PATIENCE, || dev.run(&words).status.success());
    };
    for node in ["1", "2", "3"] {
        ok(&dev.run(&["dev", "kill", node]));
    }
    let alone = run_node(&dev, &configs[0]);
    recover(&first, ["2", "3"]);
    drop(alone);
    let _third = run_node(&dev, &configs[1]);
    recover(&third, ["1", "2"]);
    let _first = run_node(&dev, &configs[0]);
    let both = format!("{first},{third}");

    until("both know", PATIENCE, || [&both, &first, &third].iter().all(|it| has(it, "conflict")));
    ok(&dev.run(&["recover", "--choose", "3", "--yes", "--servers", &both]));

    until("the other is expelled", PATIENCE, || has(&both, "one_copy") && has(&first, "expelled"));
    ok(&dev.run(&["send", "jobs", "x", "--servers", &both]));
    ok(&dev.run(&["recv", "jobs", "-n", "1", "--timeout", "20s", "--servers", &third]));
}
