//! Which groups `recv` and `group create` create, and what those may take.

use serde_json::Value;

use crate::{
    backup::{json, run},
    cluster::{Dev, column, errors, fails},
};

fn groups_of(dev: &Dev, address: &str) -> Vec<Value> {
    let listed = json(dev, &format!("group ls {address}"));
    listed["groups"].as_array().unwrap().iter().map(|group| group["name"].clone()).collect()
}

#[test]
fn recv_without_a_group_creates_none_beside_the_own_groups_of_an_address() {
    let dev = Dev::up_in_plain_text();
    json(&dev, "group create shop.> audit");
    json(&dev, "access add worker --allow use:shop.orders --quota groups=1 --out worker.keyring");
    json(&dev, "send shop.orders early");
    let first = run(&dev, "recv shop.orders -n 1 --timeout 60 --json --keyring worker.keyring");
    assert_eq!(column(&first, "body"), ["early"]);
    assert!(!errors(&first).contains("begins at the end"), "{}", errors(&first));

    json(&dev, "group create shop.mail billing");
    json(&dev, "group create shop.mail mailer");
    for addresses in ["shop.mail", "shop.orders shop.mail", "shop.>"] {
        let refused = run(&dev, &format!("recv {addresses} --timeout 60"));
        fails(&refused, 2, &["groups billing, mailer", "shop.mail --peek", "--group default"]);
    }
    assert_eq!(groups_of(&dev, "shop.mail"), ["audit", "billing", "mailer"]);
    assert_eq!(groups_of(&dev, "shop.>"), ["audit"]);

    json(&dev, "group create shop.mail default");
    json(&dev, "send shop.mail wanted");
    assert_eq!(json(&dev, "recv shop.mail -n 1 --timeout 60")["body"], "wanted");
}

#[test]
fn a_temporary_group_takes_the_backlog_only_from_the_start() {
    let dev = Dev::up_in_plain_text();
    json(&dev, "send jobs early --count 2");
    for line in ["recv jobs --timeout 60", "recv > --timeout 60", "group create jobs look"] {
        let refused = run(&dev, &format!("{line} --temporary"));
        fails(&refused, 1, &["2 messages", "jobs --peek", "--from start"]);
    }
    assert!(groups_of(&dev, "jobs").is_empty());
    let taken = json(&dev, "recv jobs --temporary --from start -n 1 --timeout 60");
    assert_eq!(taken["body"], "early");
}
