//! Zones, the planner and pins on real nodes, under checked load.

use std::{collections::BTreeSet, fs};

use serde_json::Value;

use crate::{
    backup::{json, run, stored},
    cluster::{Dev, column, fails, fails_as_json, figures, has_problem, lines, metric, ok, until},
    nodes::PATIENCE,
};

fn items<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    value[field].as_array().unwrap()
}

/// Waits until the report of `placement ls` meets `condition`.
fn wait_placed(dev: &Dev, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let mut report = Value::Null;
    until(what, PATIENCE * 2, || {
        report = json(dev, "placement ls");
        condition(&report)
    });
    report
}

#[test]
fn wrong_zones_pins_and_numbers_of_replicas_are_refused_with_what_would_work() {
    let dev = Dev::up_with(4, &["--zones", "a,a,b,b", "--shards", "2"]);
    dev.wait_status("two zones", |code, it| code == 10 && has_problem(it, "zone_critical"));
    fails(&run(&dev, "settings set cluster.replicas=5"), 6, &["the cluster has 4", "add nodes"]);
    fails(&run(&dev, "settings set cluster.replicas=4"), 2, &["3 or 5"]);
    fails(&run(&dev, "settings set placement.leader_zones=c"), 1, &["choose among a, b"]);
    fails(&run(&dev, "placement pin 2 1"), 1, &["the shards 0 to 1"]);
    let holders = json(&dev, "placement ls")["shards"][0]["intended"].clone();
    let other =
        (1..=4).find(|node| !holders.as_array().unwrap().contains(&(*node).into())).unwrap();
    fails(&run(&dev, &format!("placement pin 0 {other}")), 1, &["no replica", "among nodes"]);
    fails(&run(&dev, "dev up --zones a,a,b"), 2, &["3 zones for 4 nodes"]);
    fails(&run(&dev, "dev up --zones a,a,b,c"), 2, &["node 4", "node.toml"]);
    fails(&run(&dev, "cluster prepare --hosts x=a,y --out p"), 2, &["only some hosts"]);
    ok(&run(&dev, "cluster prepare --hosts x=a,y=b,z=c --out p"));
    assert!(fs::read_to_string(dev.path("p/node-3/node.toml")).unwrap().contains("zone = \"c\""));

    let file = dev.node_of(4, "config");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("zone = \"b\"", "zone = \"c\"")).unwrap();
    wait_placed(&dev, "node 4 holds all shards", |report| report["nodes"][3]["replicas"] == 2);
    dev.wait_status("three zones", |_, status| {
        !["zone_critical", "zone_uneven", "nodes_lacking"].iter().any(|it| has_problem(status, it))
    });
    assert!(metric(&dev, 4, "swarmmq_cross_zone_received_bytes_total") > 0.0);
}

/// Found bug (promise P8): `status` said `critical` of a cluster that was only moving a leader.
#[test]
fn status_is_not_critical_while_leaders_move() {
    let dev = Dev::up_with(3, &[]);
    for node in [1, 2, 3] {
        (0..16).for_each(|shard| ok(&run(&dev, &format!("placement pin {shard} {node}"))));
        dev.wait_status("the leaders have moved", |code, status| {
            assert_ne!(code, 11, "{status}");
            items(status, "shards").iter().all(|shard| shard["leader"] == node)
        });
    }
}

#[test]
#[ignore = "long"]
fn zones_are_lost_and_replicas_are_added_under_load() {
    let dev = Dev::up_with(5, &["--zones", "a,a,b,b,c", "--shards", "4"]);
    let mut load = dev.load("--rate 50 --order key --shards 4");
    for zone in [&[1, 2][..], &[3, 4], &[5]] {
        dev.wait_whole();
        zone.iter().for_each(|node| ok(&run(&dev, &format!("dev kill {node}"))));
        load.wait_progress();
        load.wait_progress();
        dev.wait_status("all shards have a leader", |code, _| code == 10);
        ok(&run(&dev, "dev up"));
    }
    for count in [5, 3] {
        json(&dev, "backup create --to backups");
        json(&dev, &format!("settings set cluster.replicas={count}"));
        wait_placed(&dev, "all shards have them", |report| {
            items(report, "shards").iter().all(|shard| items(shard, "replicas").len() == count)
        });
    }
    let gap = &load.finish()["longest_publish_gap_ms"];
    figures(format_args!("three zones lost in turn, 3 to 5 to 3 replicas: longest gap {gap} ms"));

    ok(&run(&dev, "dev down"));
    let (backups, keys) = (dev.path("backups"), dev.directory());
    let (backups, keys) = (backups.to_str().unwrap(), keys.to_str().unwrap());
    let restored = Dev::up_with(1, &["--restore", backups, "--keys-from", keys]);
    assert_eq!(json(&restored, "settings ls")["cluster.replicas"], "5");
}

#[test]
#[ignore = "long"]
fn busy_shards_of_one_leader_are_parted_and_the_history_says_why() {
    // Two idle shards make the counts even. Else those part the leaders if the load ever dips.
    let dev = Dev::up_with(3, &["--shards", "4"]);
    for (shard, node) in [(0, 1), (1, 1), (2, 2), (3, 3)] {
        json(&dev, &format!("placement pin {shard} {node}"));
    }
    let loads = [("a", 0), ("b", 1)].map(|(address, shard)| {
        json(&dev, &format!("address create {address}"));
        json(&dev, &format!("address move {address} --to {shard}"));
        dev.load(&format!("--rate 15 --size 32KiB --address {address}"))
    });
    let leaders = |report: &Value| -> BTreeSet<Option<u64>> {
        items(report, "shards")[..2].iter().map(|shard| shard["leader"].as_u64()).collect()
    };
    wait_placed(&dev, "node 1 leads both under load", |report| {
        let bytes = report["nodes"][0]["load"]["bytes_per_second"].as_u64();
        leaders(report) == BTreeSet::from([Some(1)]) && bytes > Some(600 << 10)
    });
    (0..2).for_each(|shard| drop(json(&dev, &format!("placement unpin {shard}"))));
    until("the move is in the history", PATIENCE * 2, || {
        let events = lines(&run(&dev, "events --kind move --json"));
        events.iter().any(|event| event["fields"]["step"]["goal"] == "load")
    });
    wait_placed(&dev, "they are parted", |report| leaders(report).iter().flatten().count() == 2);
    loads.into_iter().for_each(|load| drop(load.finish()));
}

fn shards_of(dev: &Dev, address: &str) -> Vec<u64> {
    let info = json(dev, &format!("address info {address}"));
    items(&info, "shards").iter().map(|shard| shard["id"].as_u64().unwrap()).collect()
}

#[test]
fn only_an_empty_address_moves_and_it_keeps_its_keys_also_in_a_backup() {
    let dev = Dev::up_with(1, &["--shards", "3"]);
    let send = |dev: &Dev, body| json(dev, &format!("send a {body} --dedup-key {body}"));
    let received =
        |dev: &Dev, count| column(&run(dev, &format!("recv a -n {count} --json")), "body");
    let stays = |words: &[&str]| {
        fails_as_json(&run(&dev, "address move a --to 0 --json"), 1, "not_movable", words);
        assert_eq!(shards_of(&dev, "a"), [2]);
    };
    json(&dev, "address create a --attempts 1");
    json(&dev, "address move a --to 2");
    fails(&run(&dev, "address move a --to 3"), 1, &["the shards 0 to 2"]);
    ["x", "y"].into_iter().for_each(|body| drop(send(&dev, body)));
    stays(&["no group reads"]);
    run(&dev, "recv a -n 1 --exec false");
    stays(&["has dead letters"]);
    json(&dev, "dlq redrive a");
    stays(&["did not settle all messages"]);
    send(&dev, "z");
    assert_eq!(received(&dev, 3), ["y", "x", "z"]);
    let id = json(&dev, "send a later --delay 1h")["id"].as_str().unwrap().to_owned();
    stays(&["has delayed messages"]);
    json(&dev, &format!("message cancel {id} --yes"));

    assert_eq!(json(&dev, "address move a --to 0 --dry-run")["messages"], 0);
    assert_eq!(shards_of(&dev, "a"), [2]);
    fails(&run(&dev, "address move a.>"), 2, &["is a wildcard"]);
    fails(&run(&dev, "address set a --shards 2"), 2, &["cannot be changed"]);
    assert_eq!(json(&dev, "address move a --to 0")["shard"], 0);
    assert_eq!((shards_of(&dev, "a"), &send(&dev, "y")["duplicate"]), (vec![0], &true.into()));
    send(&dev, "new");
    json(&dev, "address create k --order key --shards 2");
    for line in ["address move k", "address move k --dry-run"] {
        fails(&run(&dev, line), 1, &["only an address with one shard"]);
    }
    json(&dev, "backup create --to backups");
    json(&dev, "restore --from backups --address a --as copy");
    assert_eq!([stored(&dev, "a"), stored(&dev, "copy")], [["new"]; 2]);
    assert_eq!(received(&dev, 1), ["new"]);
    json(&dev, "address move a --to 2");
    assert_eq!(send(&dev, "new")["duplicate"], true);

    ok(&run(&dev, "dev down"));
    let (backups, keys) = (dev.path("backups"), dev.directory());
    let (backups, keys) = (backups.to_str().unwrap(), keys.to_str().unwrap());
    let restored = Dev::up_with(1, &["--restore", backups, "--keys-from", keys]);
    assert_eq!(send(&restored, "z")["duplicate"], true);
    send(&restored, "last");
    assert_eq!(received(&restored, 2), ["new", "last"]);
}

#[test]
#[ignore = "long"]
fn two_busy_addresses_of_one_shard_are_parted_as_the_planner_proposes() {
    let dev = Dev::up_with(3, &["--shards", "2"]);
    let loads = [("a", 40), ("b", 20)].map(|(address, rate)| {
        json(&dev, &format!("address create {address}"));
        json(&dev, &format!("address move {address} --to 0"));
        dev.load(&format!("--rate {rate} --size 16KiB --address {address}"))
    });
    let proposed = serde_json::json!([{"address": "b", "from": 0, "to": 1}]);
    wait_placed(&dev, "a move is proposed", |report| report["address_moves"] == proposed);
    assert_eq!(json(&dev, "address move b")["shard"], 1);
    wait_placed(&dev, "both shards are busy", |report| {
        let is_busy = |shard: &Value| shard["load"]["bytes_per_second"].as_u64() > Some(400 << 10);
        items(report, "shards").iter().all(is_busy) && items(report, "address_moves").is_empty()
    });
    let gaps = loads.map(|load| load.finish()["longest_publish_gap_ms"].clone());
    figures(format_args!("an address moves under load: longest gap {} ms", gaps[1]));
}

#[test]
fn the_groups_and_settings_of_dead_letters_follow_a_moved_address() {
    let dev = Dev::up_with(1, &["--shards", "2"]);
    for (address, moves) in [("a", true), ("b", false)] {
        json(&dev, &format!("address create {address} --attempts 1"));
        json(&dev, &format!("address set {address}.dlq --min-age 1h"));
        if moves {
            json(&dev, "group create a.dlq audit");
            json(&dev, "group create a.dlq alert");
            json(&dev, "address move a");
        }
        json(&dev, &format!("send {address} x"));
        run(&dev, &format!("recv {address} -n 1 --exec false"));
        for group in &["audit", "alert"][..1 + usize::from(moves)] {
            let output =
                run(&dev, &format!("recv {address}.dlq --group {group} -n 1 --timeout 20s --json"));
            assert_eq!(column(&output, "body"), ["x"], "{group}");
        }
        assert_eq!(json(&dev, &format!("dlq ls {address}"))["messages"], 1, "{address} keeps it");
    }
}

#[test]
fn removals_that_begin_together_leave_three_nodes() {
    let dev = Dev::up_with(5, &[]);
    dev.wait_whole();
    let remove = |node| dev.command(&["node", "remove", node, "--yes"]).spawn().unwrap();
    let removed = ["1", "2", "3"].map(remove).map(|mut it| it.wait().unwrap().success());
    let left = 5 - removed.into_iter().filter(|is_removed| *is_removed).count();
    assert!(left >= 3, "{removed:?}");
    dev.wait_status("healthy", |code, report| code == 0 && items(report, "nodes").len() == left);
}
