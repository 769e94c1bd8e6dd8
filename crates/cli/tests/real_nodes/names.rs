//! Messages by their names, and settings by wildcards, through the commands.

use serde_json::{Value, json};

use crate::{
    cluster::{Dev, exits, fails, fails_as_json, until},
    job_commands::{start_worker, text, work},
    nodes::PATIENCE,
    scheduling::{receive, run},
};

fn refused(dev: &Dev, line: &str, code: &str) {
    fails_as_json(
        &dev.run(&[&Vec::from_iter(line.split(' '))[..], &["--json"]].concat()),
        if code == "not_allowed" { 4 } else { 1 },
        code,
        &[],
    );
}

#[test]
fn a_name_is_moved_and_cancelled_by_its_sender_or_an_administrator_also_after_a_crash() {
    let dev = Dev::up();
    run(&dev, "address create a --order none --shards 2");
    run(&dev, "group create a default");
    for (name, rule) in [("ann", "publish"), ("bob", "publish"), ("boss", "admin")] {
        run(&dev, &format!("access add {name} --allow {rule}:a --out {name}.keyring"));
    }
    let send = |rest: &str| format!("send a --dedup-key k {rest}");
    let first = run(&dev, &send("one --delay 1h --keyring ann.keyring"));
    dev.crash_and_start();
    let again = run(&dev, &send("one --keyring bob.keyring"));
    assert_eq!([&again["id"], &again["duplicate"]], [&first["id"], &json!(true)]);
    refused(&dev, &send("two --replace --keyring bob.keyring"), "not_allowed");
    refused(
        &dev,
        "message cancel --address a --dedup-key k --keyring bob.keyring --yes",
        "not_allowed",
    );
    let moved = run(&dev, &send("two --delay 2h --replace --keyring ann.keyring"));
    assert_eq!(run(&dev, "message show --address a --dedup-key k")["id"], moved["id"]);
    refused(&dev, &format!("message show {}", first["id"].as_str().unwrap()), "message_gone");
    run(&dev, "message cancel --address a --dedup-key k --keyring boss.keyring --yes");
    refused(&dev, "message run --address a --dedup-key k", "message_gone");
    assert_eq!(run(&dev, &send("three --delay 1h --keyring bob.keyring"))["duplicate"], false);
    run(&dev, &send("four --replace"));
    assert_eq!(receive(&dev, "a", 1), ["four"]);
    refused(&dev, &send("five --replace"), "too_late");
    assert_eq!(run(&dev, "address info a")["delayed"], 0);
    exits(&dev.run(&["send", "a", "x", "--replace"]), 2);
}

#[test]
fn a_unique_job_has_one_successor_while_it_runs_and_its_dead_letter_frees_the_name() {
    let dev = Dev::up();
    run(&dev, "address create a --order none --attempts 1");
    let is_stored = |rest: &str| {
        run(&dev, &format!("send a --dedup-key k --unique {rest}"))["duplicate"] == false
    };
    assert_eq!(["one", "two"].map(is_stored), [true, false]);
    let command = "echo $(cat) >>began; until [ -e end ]; do sleep 0.05; done";
    let worker = start_worker(&dev, "a -n 2 --parallel 2 --timeout 60", command);
    until("the job begins", PATIENCE, || dev.path("began").exists());
    assert_eq!(["three", "four", "five --replace"].map(is_stored), [true, false, true]);
    assert_eq!(run(&dev, "job show --address a --dedup-key k")["state"], "delayed");
    std::fs::write(dev.path("end"), "").unwrap();
    assert_eq!(worker.code(), Some(0));
    assert_eq!(std::fs::read_to_string(dev.path("began")).unwrap(), "one\nfive\n");

    assert!(is_stored("six"));
    exits(&work(&dev, "a -n 1", "false"), 1);
    until("it is a dead letter", PATIENCE, || {
        run(&dev, "job show --address a --dedup-key k")["state"] == "dead"
    });
    assert!(is_stored("seven"));
    assert_eq!(text(&work(&dev, "a -n 1", "cat")), "seven");
}

#[test]
fn addresses_take_the_settings_of_their_nearest_wildcard_until_those_are_lifted() {
    let dev = Dev::up();
    let attempts = |names: &[&str]| {
        let of = |name| run(&dev, &format!("address info {name}"))["attempts"].clone();
        Value::from_iter(names.iter().map(of))
    };
    run(&dev, "address create j.old");
    run(&dev, "address set j.mail.> --attempts 2");
    run(&dev, "send j.mail.sent x");
    assert_eq!(run(&dev, "address set j.> --attempts 5")["changed"], 1);
    dev.crash_and_start();
    run(&dev, "group create j.new g");
    run(&dev, "address create j.own --attempts 7");
    let all = ["j.old", "j.new", "j.own", "j.mail.sent"];
    assert_eq!(attempts(&all), json!([5, 5, 7, 2]));
    assert_eq!(run(&dev, "address set j.> --attempts 4")["changed"], 2);
    run(&dev, "address set j.> --attempts 5");
    run(&dev, "address set j.mail.> --backoff 5s");
    assert_eq!(run(&dev, "address ls")["wildcards"], json!(["j.>", "j.mail.>"]));
    fails(
        &dev.run(&["address", "set", "j.>", "--backoff-max", "2s", "--future-only"]),
        6,
        &["j.mail.>"],
    );
    refused(&dev, "address set j.> --max-age 1h", "would_discard");
    run(&dev, "address set j.mail.> --reset attempts");
    assert_eq!(attempts(&all), json!([5, 5, 7, 5]));
    run(&dev, "address set j.> --reset attempts");
    assert_eq!(attempts(&all), json!([10, 10, 7, 10]));
    run(&dev, "address set j.own --reset attempts");
    assert_eq!(attempts(&["j.own"]), json!([10]));
    refused(&dev, "address info j.>", "no_such_address");
}

#[test]
fn a_setting_that_an_address_has_set_itself_stays_although_its_wildcard_had_the_same() {
    let dev = Dev::up();
    let all = ["j.created", "j.set", "j.filed", "j.reset", "j.given", "j.new"];
    let attempts = || {
        let exported = run(&dev, "export");
        Value::from_iter(all.map(|name| exported["addresses"][name]["attempts"].clone()))
    };
    let apply = |text: &str| {
        std::fs::write(dev.path("all.toml"), text).unwrap();
        run(&dev, "apply all.toml");
        run(&dev, "apply all.toml --check");
    };
    apply("addresses = { 'j.>'.attempts = 2, 'j.filed'.attempts = 2, 'j.new' = {}, 'j.set' = {} }");
    for line in [
        "address create j.created --attempts 2",
        "address set j.set --attempts 2",
        "address create j.reset --attempts 2",
        "address set j.reset --reset attempts",
        "address create j.given --attempts 2 --lease 1m --inherit=attempts",
    ] {
        run(&dev, line);
    }
    dev.crash_and_start();

    assert_eq!(run(&dev, "address set j.> --attempts 6")["changed"], 3);
    assert_eq!(attempts(), json!([2, 2, 2, 6, 6, 6]));

    run(&dev, "address set j.> --attempts 2");
    apply("addresses = { 'j.>'.attempts = 2, 'j.filed' = {} }");
    apply("addresses.'j.>'.attempts = 7");
    assert_eq!(attempts(), json!([2, 2, 7, 7, 7, 7]));
    exits(&dev.run(&["address", "set", "j.set", "--lease", "1m", "--inherit=attempts"]), 2);
}

#[test]
fn a_group_can_get_an_expiry_and_lose_it_again() {
    let dev = Dev::up();
    run(&dev, "group create a lifted --expire-after 8s");
    run(&dev, "group set a lifted --expire-after 0");
    run(&dev, "group create a given");
    run(&dev, "group set a given --expire-after 9s");
    let names = || {
        Vec::from_iter(
            run(&dev, "address info a")["groups"]
                .as_array()
                .unwrap()
                .iter()
                .map(|it| it["name"].clone()),
        )
    };
    until("it expires", std::time::Duration::from_secs(60), || names().len() < 2);
    assert_eq!(names(), ["lifted"]);
}

#[test]
fn a_team_neither_loses_its_exceptions_nor_prunes_inherited_groups() {
    let dev = Dev::up();
    run(&dev, "access add team --allow admin:t --allow use:t --out team.keyring");
    let write = |name, text| std::fs::write(dev.path(name), text).unwrap();
    write("all.toml", "[addresses.'>']\nattempts = 7\ngroups.audit = {}");
    write(
        "team.toml",
        "addresses = { 't.>' = { lease = '1m', groups.g = {} }, 't.a'.attempts = 3 }",
    );
    let lines = ["apply all.toml", "apply team.toml --prune --keyring team.keyring"];
    lines.iter().for_each(|line| _ = run(&dev, line));
    run(&dev, "send t.b x");
    for line in lines {
        crate::cluster::ok(
            &dev.run(&[&Vec::from_iter(line.split(' '))[..], &["--check"]].concat()),
        );
    }
    let own = run(&dev, "export --keyring team.keyring");
    let [a, b] = ["t.a", "t.b"].map(|name| &own["addresses"][name]);
    assert_eq!([&a["attempts"], &b["attempts"], &b["lease"]], [&json!(3), &json!(7), &a["lease"]]);
    assert!(b["groups"]["audit"].is_object(), "{own}");
}

#[test]
fn a_refused_change_of_a_wildcard_leaves_its_addresses_as_they_were() {
    let dev = Dev::up();
    run(&dev, "access add team --allow admin:p.a --allow use:p --out team.keyring");
    for rest in ["p.a.x", "p.b.x --backoff-max 5s"] {
        run(&dev, &format!("address create {rest}"));
    }
    let before = run(&dev, "export");
    fails(&dev.run(&["address", "set", "p.>", "--backoff", "20s"]), 6, &["p.b.x"]);
    refused(&dev, "address set p.> --attempts 2 --keyring team.keyring", "not_allowed");
    assert_eq!(run(&dev, "export"), before);

    std::fs::write(dev.path("team.toml"), "").unwrap();
    let plan = run(&dev, "apply team.toml --check --keyring team.keyring");
    assert_eq!(plan["not_in_file"], json!(["swarmmq address rm p.a.x"]));
}
