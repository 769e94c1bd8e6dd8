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

#[test]
fn a_worker_does_not_join_the_group_of_a_short_look_unless_it_is_warned() {
    let dev = Dev::up_in_plain_text();
    json(&dev, "send jobs job --count 3");
    json(&dev, "recv jobs --temporary --from start -n 1 --timeout 60");
    let joined = run(&dev, "recv jobs --group temporary -n 1 --timeout 60");
    assert!(errors(&joined).contains("is temporary"), "{}", errors(&joined));

    json(&dev, "recv jobs -n 1 --timeout 60");

    let listed = json(&dev, "group ls jobs");
    let first = &listed["groups"][0];
    assert_eq!([&first["name"], &first["lifetime"]], ["default", "permanent"]);
}

#[test]
fn an_expiry_for_a_group_with_unread_messages_needs_discard() {
    let dev = Dev::up_in_plain_text();
    json(&dev, "group create jobs g");
    json(&dev, "group set jobs g --expire-after 2h");
    json(&dev, "send jobs job --count 3");
    json(&dev, "group set jobs g --expire-after 3h");
    fails(&run(&dev, "group set jobs g --expire-after 1h"), 1, &["3 messages", "--discard"]);
    assert_eq!(json(&dev, "group ls jobs")["groups"][0]["expire_after_seconds"], 10_800.0);
    json(&dev, "group set jobs g --expire-after 1h --discard --yes");
}

#[test]
fn a_restored_copy_goes_to_the_groups_of_a_wildcard_only_after_a_yes() {
    let dev = Dev::up_in_plain_text();
    json(&dev, "group create shop.> workers");
    json(&dev, "send shop.orders job");
    json(&dev, "backup create --to backups");
    let restore = |name: &str| format!("restore --from backups --address shop.orders --as {name}");
    fails(&run(&dev, &restore("shop.copy")), 1, &["workers of shop.>", "--yes"]);
    json(&dev, &restore("copy"));
    json(&dev, &restore("shop.copy --yes"));
    assert_eq!(groups_of(&dev, "shop.copy"), ["workers"]);
}
