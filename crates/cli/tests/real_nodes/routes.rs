//! Routes and settings of a cluster of five real nodes, as the commands show them.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::{Value, json};
use swarmmq_admin::settings::ClusterSettings;

use crate::cluster::{Dev, Running, errors, exits, fails, fails_as_json, last, ok, signal, until};

const PATIENCE: Duration = Duration::from_secs(60);

fn routes(dev: &Dev) -> Vec<Value> {
    let output = dev.run(&["route", "ls", "--json"]);
    ok(&output);
    last(&output)["routes"].as_array().unwrap().clone()
}

fn is_direct(route: &Value) -> bool {
    route["path"] == json!([route["from"], route["to"]])
}

#[test]
fn the_twenty_routes_of_five_nodes_can_be_listed_explained_and_watched() {
    let dev = Dev::up_with(5, &[]);
    // While a node is busy starting, routes may avoid it for a moment.
    until("all routes are direct", PATIENCE, || {
        let routes = routes(&dev);
        routes.len() == 20 && routes.iter().all(is_direct)
    });
    let output = dev.run(&["route", "ls", "--json"]);
    assert_eq!(last(&output)["unanswered"], json!([]));
    let table = dev.run(&["route", "ls"]);
    ok(&table);
    let table = String::from_utf8(table.stdout).unwrap();
    assert!(table.starts_with("FROM  TO  PATH") && table.lines().count() == 21, "{table}");

    let mut explanation = Value::Null;
    until("the direct path is explained as the best one", PATIENCE, || {
        let output = dev.run(&["route", "explain", "2", "5", "--json"]);
        ok(&output);
        explanation = last(&output);
        let best = &explanation["candidates"][0];
        best["path"] == json!([2, 5]) && best["in_use"] == true
    });
    assert_eq!(explanation["candidates"].as_array().unwrap().len(), 5, "{explanation}");
    let direct = &explanation["links"][0];
    assert_eq!(
        (&direct["from"], &direct["to"], &direct["own"]),
        (&json!(2), &json!(5), &json!(true)),
        "{explanation}"
    );
    assert_eq!(direct["measurements"].as_array().unwrap().len(), 2, "both ends: {explanation}");
    let people = dev.run(&["route", "explain", "2", "5"]);
    ok(&people);
    let people = String::from_utf8(people.stdout).unwrap();
    for word in [
        "from node 2 to node 5: 2-5",
        "next change: at once",
        "measured by 2",
        "reported by 5",
        "available",
    ] {
        assert!(people.contains(word), "{word:?} is not in {people}");
    }

    fails(&dev.run(&["route", "explain", "1", "9"]), 1, &["no node 9", "swarmmq status"]);
    fails_as_json(
        &dev.run(&["route", "explain", "9", "1", "--json"]),
        1,
        "no_such_node",
        &["no node 9"],
    );
    fails(&dev.run(&["route", "explain", "3", "3"]), 2, &["two different nodes"]);

    let mut watch = dev.command(&["route", "watch", "--json"]);
    let mut watch = Running(watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    let mut notes = BufReader::new(watch.0.stderr.take().unwrap()).lines();
    assert!(notes.next().unwrap().unwrap().contains("watching 20 routes"));
    let mut events = BufReader::new(watch.0.stdout.take().unwrap()).lines();
    ok(&dev.run(&["dev", "kill", "5"]));
    let lost = loop {
        let line: Value = serde_json::from_str(&events.next().unwrap().unwrap()).unwrap();
        // On a busy machine, costs can move any route at any time.
        if line["why"] == "cheaper" {
            continue;
        }
        if line["to"] == 5 {
            break line;
        }
        let used_it = line["before"].as_array().is_some_and(|it| it.contains(&json!(5)));
        assert!(line["node"] == 5 || used_it, "only node 5 is concerned: {line}");
    };
    assert_eq!(
        (&lost["path"], lost["old_path"].as_array().unwrap().last(), &lost["why"]),
        (&json!([]), Some(&json!(5)), &json!("lost")),
        "{lost}"
    );
    signal(watch.pid(), Signal::INT);
    assert_eq!(watch.code(), Some(130));

    let output = dev.run(&["route", "explain", "5", "1"]);
    exits(&output, 3);
    assert!(errors(&output).contains("node 5 did not respond"), "{}", errors(&output));
    assert_eq!(last(&dev.run(&["route", "ls", "--json"]))["unanswered"], json!([5]));
    ok(&dev.run(&["dev", "down"]));
    fails(&dev.run(&["route", "ls", "--timeout", "1s"]), 3, &["swarmmq dev up"]);
}

#[test]
#[ignore = "long"]
fn settings_apply_to_all_nodes_and_survive_restarts() {
    let dev = Dev::up_with(3, &[]);
    let settings = |dev: &Dev| last(&dev.run(&["settings", "ls", "--json"]));
    let created = ClusterSettings { open_join: true, ..ClusterSettings::default() };
    let mut set: serde_json::Value = created.as_text().into_iter().collect();
    assert_eq!(settings(&dev), set);
    ok(&dev.run(&["settings", "set", "routing.policy=static-hash", "--json"]));
    fails(&dev.run(&["settings", "set", "routing.policy=fast"]), 2, &["static-hash", "least-cost"]);
    fails(
        &dev.run(&["settings", "set", "routing.polcy=red"]),
        2,
        &["no setting `routing.polcy`", "routing.policy"],
    );
    set["routing.policy"] = json!("static-hash");
    for node in 1..=3 {
        let servers = dev.node_of(node, "client");
        let output = dev.run(&["settings", "ls", "--json", "--servers", &servers]);
        ok(&output);
        assert_eq!(last(&output), set, "node {node}");
    }

    ok(&dev.run(&["dev", "down"]));
    ok(&dev.run(&["dev", "up"]));
    assert_eq!(settings(&dev), set);
}
