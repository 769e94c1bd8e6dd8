//! Shards that are added to a running cluster.

use serde_json::Value;

use crate::{
    backup::{json, moment, run, stored},
    cluster::{Dev, fails, ok},
};

fn shards_of(dev: &Dev, address: &str) -> usize {
    json(dev, &format!("address info {address}"))["shards"].as_array().unwrap().len()
}

/// Sends one message for each of 40 keys. Returns the bodies, sorted.
fn send_keys(dev: &Dev, address: &str) -> Vec<String> {
    let bodies: Vec<String> = (10..50).map(|number| format!("{address}-{number}")).collect();
    for body in &bodies {
        json(dev, &format!("send {address} {body} --key {body}"));
    }
    bodies
}

fn sorted(bodies: Vec<Value>) -> Vec<String> {
    let mut bodies: Vec<String> = bodies.iter().map(|it| it.as_str().unwrap().into()).collect();
    bodies.sort();
    bodies
}

#[test]
fn added_shards_take_new_addresses_and_are_in_backups() {
    let dev = Dev::up_with(3, &["--shards", "2", "--insecure-plaintext"]);
    json(&dev, "address create old --order key --shards 2");
    let old = send_keys(&dev, "old");
    json(&dev, "backup create --to backups");
    let before = moment();

    json(&dev, "settings set cluster.shards=5");
    fails(&run(&dev, "settings set cluster.shards=4"), 6, &["none can be removed"]);
    json(&dev, "address create new --order key --shards 5");
    assert_eq!((shards_of(&dev, "old"), shards_of(&dev, "new")), (2, 5));
    let new = send_keys(&dev, "new");
    assert_eq!(dev.wait_whole()["shards"].as_array().unwrap().len(), 5);

    ok(&run(&dev, "dev kill 1"));
    dev.wait_status("the node is missed", |code, _| code != 0);
    assert_eq!((sorted(stored(&dev, "old")), sorted(stored(&dev, "new"))), (old, new.clone()));
    fails(&run(&dev, "settings set cluster.shards=6"), 1, &["node 1 would hold a new shard"]);
    json(&dev, "backup create --to backups --full");
    json(&dev, "backup verify --from backups");
    let earlier = json(&dev, &format!("restore --from backups --at {before} --dry-run"));
    assert_eq!((&earlier["addresses"]["old"], &earlier["messages"]), (&40.into(), &40.into()));
    ok(&run(&dev, "dev down"));

    let (backups, keys) = (dev.path("backups"), dev.directory());
    let (backups, keys) = (backups.to_str().unwrap(), keys.to_str().unwrap());
    let restored = Dev::up_with(3, &["--restore", backups, "--keys-from", keys]);
    assert_eq!(sorted(stored(&restored, "new")), new);
    assert_eq!(json(&restored, "settings ls")["cluster.shards"], "5");
}

/// With a full backup the added shards have no entries, only a later state.
#[test]
fn an_address_that_is_created_again_in_added_shards_does_not_replace_the_restored_one() {
    for (order, second) in [("total", "backups"), ("key", "backups"), ("key", "backups --full")] {
        let dev = Dev::up_with(1, &["--shards", "2"]);
        json(&dev, &format!("address create orders --order {order}"));
        json(&dev, "group create orders g");
        json(&dev, "send orders old --key k");
        json(&dev, "backup create --to backups");
        let before = moment();
        json(&dev, "settings set cluster.shards=8");
        json(&dev, "address rm orders --yes");
        json(&dev, "send orders new");
        assert!(json(&dev, "address info orders")["shards"][0]["id"].as_u64() >= Some(2));
        json(&dev, "address purge orders --yes");
        json(&dev, &format!("backup create --to {second}"));
        json(&dev, "backup verify --from backups");
        if second == "backups" {
            json(&dev, "restore --from backups --address orders --as purged --before-deletion");
            assert_eq!(stored(&dev, "purged"), ["new"]);
        }
        ok(&run(&dev, "dev down"));

        let (backups, keys) = (dev.path("backups"), dev.directory());
        let (backups, keys) = (backups.to_str().unwrap(), keys.to_str().unwrap());
        let restored =
            Dev::up_with(1, &["--restore", backups, "--keys-from", keys, "--at", &before]);
        assert_eq!(json(&restored, "address info orders")["groups"][0]["name"], "g");
        assert_eq!(json(&restored, "recv orders --group g -n 1 --timeout 30")["body"], "old");
    }
}
