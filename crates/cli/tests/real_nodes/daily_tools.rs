//! Contexts, definitions in a file, `--watch` and manual pages.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::Stdio,
};

use crate::{
    cluster::{Dev, Running, SWARMMQ, errors, fails, fails_as_json, ok},
    scheduling::{receive, run},
};

#[test]
fn a_context_is_used_elsewhere_and_never_instead_of_the_cluster_of_the_directory() {
    let (named, local, elsewhere) = (Dev::up(), Dev::up(), Dev::nothing());
    run(&named, "context add prod");
    run(&named, "context use prod");
    let send = |from: &Dev, words: &[&str]| {
        let mut command = from.command(&[&["send", "a"], words].concat());
        command.env("XDG_CONFIG_HOME", named.path("config")).output().unwrap()
    };
    ok(&send(&elsewhere, &["current"]));
    ok(&send(&local, &["named", "--context", "prod"]));
    assert!(errors(&send(&local, &["local"])).contains("--context prod"));
    fails(&send(&local, &["lost", "--context", "typo"]), 2, &["typo"]);
    let mut worker = local.command(&["recv", "a", "-n", "2", "--context", "prod", "--exec"]);
    worker.arg(format!("{SWARMMQ} send b -")).env("XDG_CONFIG_HOME", named.path("config"));
    ok(&worker.output().unwrap());
    assert_eq!(receive(&named, "b", 2), ["current", "named"]);
    assert_eq!(receive(&local, "a", 1), ["local"]);
}

#[test]
fn exported_definitions_make_another_cluster_equal() {
    let (first, second) = (Dev::up(), Dev::up());
    for line in [
        "address create shop.a --order none --shards 3 --max-age 7d --attempts unlimited",
        "address set shop.a.dlq --max-age 14d",
        "group create shop.a eu.billing",
        "group set shop.a eu.billing --rate 5 --per-key 2",
        "group create shop.> audit",
        "address create shop.unused",
        "group rm shop.unused audit --yes",
        "access add bob --allow use:shop --quota connections=3 --out bob.keyring",
        "settings set history.max_age=10d --yes",
        "settings set election.timeout=3s",
        "settings set election.silence=2s",
    ] {
        run(&first, line);
    }
    let export = |dev: &Dev| String::from_utf8(dev.run(&["export"]).stdout).unwrap();
    let (wanted, empty) = (export(&first), export(&second));
    fs::write(second.path("all.toml"), &wanted).unwrap();
    run(&second, "apply all.toml --dry-run");
    assert!(export(&second) == empty && wanted != empty);
    let cut = second.path("cut.toml");
    fs::write(&cut, &wanted[..wanted.rfind("\n[").unwrap()]).unwrap();
    let pruned = second.run(&["apply", cut.to_str().unwrap(), "--prune", "--yes"]);
    fails(&pruned, 2, &["an export that was cut off"]);
    let unconfirmed = second.run(&["apply", "all.toml", "--keyrings", "keys", "--json"]);
    fails_as_json(&unconfirmed, 1, "not_confirmed", &["history.max_age=10d"]);
    assert_eq!(export(&second), empty);
    for _ in 0..2 {
        run(&second, "apply all.toml --keyrings keys --yes");
        assert_eq!(export(&second), wanted);
    }
    fs::write(second.path("audit.toml"), "[addresses.'shop.>'.groups.audit]").unwrap();
    assert_eq!(run(&second, "apply audit.toml")["applied"], 1);
    run(&second, "group info shop.unused audit");
    assert_eq!(run(&second, "apply audit.toml")["plan"], serde_json::json!([]));
    run(&second, "send shop.a x --keyring keys/bob.keyring");
}

#[test]
fn a_plan_shows_what_a_setting_would_delete_and_then_makes_no_change() {
    let dev = Dev::up();
    run(&dev, "send kept hello");
    fs::write(dev.path("all.toml"), "addresses = { added = {}, kept.max-age = '1h' }").unwrap();

    let discards = &run(&dev, "apply all.toml --dry-run")["discards"];
    let refused = dev.run(&["apply", "all.toml", "--yes"]);

    assert!(discards[0].as_str().unwrap().contains("1 message of kept"), "{discards}");
    assert_eq!(refused.status.code(), Some(1));
    assert!(run(&dev, "export")["addresses"].get("added").is_none());
    run(&dev, "apply all.toml --discard --yes");
    run(&dev, "apply all.toml --check");
}

#[test]
fn a_long_plan_prints_address_by_address_and_is_applied_whole() {
    let dev = Dev::up();
    let names = Vec::from_iter((100..200).map(|number| format!("q{number}")));
    let table = |name| format!("addresses.{name} = {{ attempts = 3, groups.g.rate = 5 }}\n");
    fs::write(dev.path("all.toml"), String::from_iter(names.iter().map(table))).unwrap();

    let applied = dev.run(&["apply", "all.toml", "--json"]);

    crate::cluster::ok(&applied);
    let lines = String::from_utf8(applied.stdout).unwrap();
    let address = |line| {
        let result: serde_json::Value = serde_json::from_str(line).unwrap();
        result["address"].as_str().map(str::to_owned)
    };
    // Each address is created. Then each gets its group, and that its rate.
    let group_steps = names.iter().flat_map(|name| [name, name]);
    let expected = Vec::from_iter(names.iter().chain(group_steps).cloned());
    assert_eq!(Vec::from_iter(lines.lines().filter_map(address)), expected);
    run(&dev, "apply all.toml --check --prune");
}

#[test]
fn the_export_of_a_local_cluster_opens_no_other_cluster() {
    let dev = Dev::up();
    run(&dev, "address create a");
    let exported = String::from_utf8(dev.run(&["export"]).stdout).unwrap();
    assert!(exported.contains("[addresses.a]") && !exported.contains("open_join"), "{exported}");
    fs::write(dev.path("all.toml"), exported).unwrap();
    run(&dev, "apply all.toml --check --prune");
    run(&dev, "settings set cluster.open_join=false");
    run(&dev, "apply all.toml --check --prune");
    fs::write(dev.path("open.toml"), "settings.'cluster.open_join' = true").unwrap();
    let unconfirmed = dev.run(&["apply", "open.toml", "--json"]);
    fails_as_json(&unconfirmed, 1, "not_confirmed", &["without a token"]);
    assert_eq!(run(&dev, "apply open.toml --yes")["applied"], 1);
}

#[test]
fn a_file_is_a_wanted_state_and_only_prune_removes() {
    let dev = Dev::up();
    for line in [
        "address create fresh",
        "address create a --max-age 1h --attempts 3",
        "group create a g",
        "group set a g --rate 5",
        "group pause a g",
        "send other x --count 3",
        "access add bob --allow use:a --out bob.keyring",
    ] {
        run(&dev, line);
    }
    let file = "addresses = { fresh = {}, a = { attempts = 3, groups.g = {} } }";
    fs::write(dev.path("all.toml"), file).unwrap();
    fails_as_json(
        &dev.run(&["apply", "all.toml", "--check", "--json"]),
        1,
        "drift",
        &["2 changes"],
    );
    let plan = run(&dev, "apply all.toml --dry-run");
    assert!(plan["not_in_file"].to_string().contains("address rm other"), "{plan}");
    assert_eq!(run(&dev, "apply all.toml")["applied"], 2);
    run(&dev, "apply all.toml --check");
    assert!(String::from_utf8_lossy(&dev.run(&["group", "ls", "a"]).stdout).contains("paused"));
    fails_as_json(
        &dev.run(&["apply", "all.toml", "--check", "--prune", "--json"]),
        1,
        "drift",
        &[],
    );
    assert_eq!(run(&dev, "apply all.toml --prune --dry-run")["messages"], 3);
    let unconfirmed = dev.run(&["apply", "all.toml", "--prune", "--json"]);
    fails_as_json(&unconfirmed, 1, "not_confirmed", &["1 address", "1 principal", "3 messages"]);
    for nothing in ["", "# no table\n", "[settings]\n"] {
        fs::write(dev.path("empty.toml"), nothing).unwrap();
        fails(&dev.run(&["apply", "empty.toml", "--prune", "--yes"]), 2, &["no definitions"]);
    }
    assert_eq!(run(&dev, "apply all.toml --prune --dry-run")["messages"], 3);
    run(&dev, "apply all.toml --prune --yes");
    let left = run(&dev, "export");
    assert!(left["addresses"].get("other").is_none() && left.get("principals").is_none(), "{left}");
    run(&dev, "apply all.toml --check --prune");
}

#[test]
fn a_tenant_prunes_only_what_it_administers_and_delayed_messages_count() {
    let dev = Dev::up();
    for line in [
        "access add t --allow admin:t --allow use:t --allow observe:log --out t.keyring",
        "send log.a x",
        "address create t.a --attempts 3",
        "group create t.a old",
        "send t.a x --delay 1h",
    ] {
        run(&dev, line);
    }
    fs::write(dev.path("t.toml"), "[addresses.'t.>'.groups.new]").unwrap();
    let apply = |more| run(&dev, &format!("apply t.toml --keyring t.keyring --prune{more}"));
    let plan = apply(" --dry-run");
    assert!(plan["messages"] == 1 && plan["plan"].to_string().contains("--attempts 10"), "{plan}");
    apply(" --yes");
    apply(" --check");
    assert_eq!(receive(&dev, "log.a", 1), ["x"]);
}

#[test]
fn each_group_of_a_file_gets_the_backlog_whichever_groups_exist() {
    let dev = Dev::up();
    for line in ["send a waiting", "group create a first", "group create new.> inherited"] {
        run(&dev, line);
    }
    let file = "addresses = { a.groups.second = {}, 'new.a'.groups.inherited = {} }";
    fs::write(dev.path("all.toml"), file).unwrap();
    run(&dev, "apply all.toml");
    assert_eq!(
        dev.run(&["recv", "a", "--group", "second", "-n", "1", "--timeout", "1m"]).stdout,
        b"waiting\n"
    );
    run(&dev, "group create a brief --temporary");
    fs::write(dev.path("all.toml"), "addresses.'>'.groups.brief = {}").unwrap();
    fails(&dev.run(&["apply", "all.toml"]), 1, &["a has a temporary group", "nothing was changed"]);
}

#[test]
fn a_new_group_says_what_it_passes_over() {
    let dev = Dev::up();
    for line in ["group create s.a brief --expire-after 1h", "send s.a waiting"] {
        run(&dev, line);
    }
    let notes = |group| errors(&dev.run(&["group", "create", "s.>", group]));
    assert!(notes("late").contains("begins at the end, after the 1 message"));
    assert!(notes("brief").contains("s.a keeps its own group brief"));
}

#[test]
fn dead_letters_do_not_seem_to_have_the_ages_of_their_address() {
    let dev = Dev::up();
    run(&dev, "address create a --min-age 1d --max-age 7d");
    fs::write(dev.path("all.toml"), "addresses.'a.dlq' = { min-age = '1d', max-age = '7d' }")
        .unwrap();
    let plan = run(&dev, "apply all.toml --dry-run")["plan"].to_string();
    assert!(plan.contains("--min-age 1d") && plan.contains("--max-age 7d"), "{plan}");
}

#[test]
fn a_watched_table_stays_with_its_cluster_and_no_other_command_is_repeated() {
    let dev = Dev::up();
    let elsewhere = Dev::nothing();
    run(&dev, "context add first");
    run(&dev, "context add second --servers 127.0.0.1:1");
    run(&dev, "context use first");
    let mut command = elsewhere.command(&["address", "list", "--watch=50ms"]);
    command.env("XDG_CONFIG_HOME", dev.path("config"));
    let mut watch = Running(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(watch.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.by_ref().filter(|line| line.contains("Ctrl-C")).take(2).count(), 2);
    run(&dev, "context use second");
    run(&dev, "address create new.one");
    assert!(lines.take(1000).any(|line| line.contains("new.one")));
    fails(&dev.run(&["send", "a", "x", "--watch"]), 2, &["--watch"]);
}

#[test]
fn each_command_has_a_manual_page() {
    let dev = Dev::nothing();
    run(&dev, "man pages");
    let page = fs::read_to_string(dev.path("pages/swarmmq-group-pause.1")).unwrap();
    assert!(page.contains(r"\-\-for"), "{page}");
}
