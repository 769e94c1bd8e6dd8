//! Plans for small files and clusters, compared as commands.

use std::collections::BTreeMap;

use swarmmq_admin::own_settings::SettingNames;
use swarmmq_protocol::{
    frame::StartAt,
    id::Address,
    time::{WallTime, parse_duration},
};

use crate::{file::Scalar, *};

const NOW_MS: u64 = 1_000_000_000;

const PRESENT: &str = r#"
        settings = { "routing.policy" = "least-cost" }
        addresses.a = { order = "key", lease = "1m", attempts = 10, groups.g = { rate = 5 } }
        addresses."a.dlq".attempts = 10
        addresses."c.d" = {}
        addresses."e.>".groups.g.expire-after = "1h"
        principals.bob = { allow = ["publish:a", "consume:a"], enabled = true }
    "#;

const LARGER: &str = r#"
        settings = { "routing.samples" = 5 }
        addresses.a = { lease = "1m", attempts = 5, groups = { g.rate = 5, h = {} } }
        addresses."a.dlq" = { attempts = 5, max-age = "7d", groups.g = {} }
        addresses."w.>".groups.g = {}
        addresses."w.a".groups = { g = {}, x = {} }
        principals.bob = { allow = ["publish:a"], enabled = false, quotas.stored_bytes = 9 }
    "#;

/// An address that has the value of its wildcard, one that has set the same value itself, and one
/// with another value.
const BELOW_WILDCARD: &str = "addresses = { 'p.>'.attempts = 3, 'p.a'.attempts = 3, 'p.own'.attempts = 3, 'p.b'.attempts = 7 }";

/// The lines of an address in an export, other than `attempts`.
const EXPORTED: &str = "min-age = '0s', lease = '30s', backlog-bytes = '16GiB', dedup-window = '1d', \
    delay = '0s', max-age = '0s', expired = 'drop', backoff = '1s', backoff-max = '1m', \
    expire-after = '0s', message-bytes = '1MiB'";

fn file(text: &str) -> Definitions {
    Definitions::parse(text, Syntax::Toml).unwrap()
}

fn address(name: &str) -> Address {
    Address::parse_any(name).unwrap()
}

/// A cluster that has these tables, and does not record own settings.
fn state(text: &str) -> State {
    let tables = file(text);
    let listed = tables.addresses.keys().map(|name| address(name)).collect();
    let mut state = State::new(listed, None);
    state.tables = tables;
    state
}

fn with_defaults(text: &str) -> State {
    let mut state = state(text);
    for (name, has) in &mut state.tables.addresses {
        let defaults = match name.as_str() {
            "a.dlq" => "attempts = 5\nmax-age = '0s'",
            "p.a" | "p.b" | "p.own" => "attempts = 3",
            _ => "lease = '30s'\nattempts = 10",
        };
        has.defaults = toml::from_str(defaults).unwrap();
    }
    state.tables.changed_defaults.insert("routing.samples".to_owned(), Scalar::Whole(3));
    state
}

/// [`BELOW_WILDCARD`] in a cluster that records own settings.
fn recording() -> State {
    let mut state = with_defaults(BELOW_WILDCARD);
    state.tables.addresses.get_mut("p.own").unwrap().own = SettingNames::of(["attempts"]);
    state.own_settings = Some(BTreeMap::new());
    state
}

fn parse_start(text: &str) -> Result<StartAt, String> {
    match text {
        "start" => Ok(StartAt::Oldest),
        "end" => Ok(StartAt::End),
        _ => {
            let ago = parse_duration(text.trim_start_matches('-')).ok_or("no time")?;
            Ok(StartAt::Time(WallTime(NOW_MS - ago.as_millis() as u64)))
        }
    }
}

fn planned(wanted: &str, state: &State, prune: bool) -> Result<Plan, Error> {
    Plan::new(&file(wanted), state, Options { prune, keyrings: None, parse_start })
}

fn words<'a>(steps: impl IntoIterator<Item = &'a Step>) -> Vec<String> {
    steps.into_iter().map(|step| step.words().join(" ")).collect()
}

fn steps_of(wanted: &str, state: &State) -> Vec<String> {
    words(&planned(wanted, state, false).unwrap().steps)
}

fn lines(wanted: &str, present: &str) -> Vec<String> {
    steps_of(wanted, &state(present))
}

#[test]
fn only_differences_become_commands() {
    let table: [(&str, &[&str]); 13] = [
        (
            "addresses.a = { max-age = '1s', groups.h = {} }",
            &["group create a h --from=start", "address set a --max-age 1s"],
        ),
        ("addresses.a.groups = { g.rate = 5, h = {} }", &["group create a h --from=start"]),
        (
            "addresses.'c.>'.groups.h.from = 'start'",
            &["group create c.d h --from=start", "group create c.> h --from=start"],
        ),
        (
            "addresses = { 'c.>'.groups.h = {}, 'c.d'.groups = { a.from = 'end', h = {} } }",
            &[
                "group create c.d h --from=start",
                "group create c.d a --from=end",
                "group create c.> h --from=start",
            ],
        ),
        (
            "addresses.'c.>'.groups.h = {}",
            &["group create c.d h --from=start", "group create c.> h --from=start"],
        ),
        (
            "addresses.b.groups = { h = {}, g = {} }",
            &["address create b", "group create b g --from=start", "group create b h --from=start"],
        ),
        (PRESENT, &[]),
        (r#"addresses.a = { lease = "60s", groups.g.rate = "5/1s" }"#, &[]),
        (
            r#"addresses.a = { attempts = 3, groups.g.rate = 0 }"#,
            &["address set a --attempts 3", "group set a g --rate=0"],
        ),
        (
            r#"addresses.b = { order = "none", shards = 3, groups.h.from = "start" }"#,
            &["address create b --order none --shards 3", "group create b h --from=start"],
        ),
        (
            r#"addresses = { "a.>".groups.h = {}, "a.dlq".max-age = "7d" }"#,
            &["address set a.dlq --max-age 7d", "group create a.> h --from=start"],
        ),
        (
            r#"principals.bob = { allow = ["publish:a", "admin:a"], enabled = false }"#,
            &["access allow bob admin:a", "access deny bob consume:a", "access disable bob"],
        ),
        (
            r#"settings."routing.policy" = "round-robin""#,
            &["settings set routing.policy=round-robin"],
        ),
    ];
    for (wanted, steps) in table {
        assert_eq!(lines(wanted, PRESENT), steps, "{wanted}");
    }
}

#[test]
fn no_step_undoes_what_a_later_table_asks_for() {
    let groups = "addresses.a.groups = { x.from = 'end', y.from = '-4s', z.from = '-1h' }";
    let earliest_first = ["z --from=-1h", "y --from=-4s", "x --from=end"];
    assert_eq!(lines(groups, PRESENT), earliest_first.map(|rest| format!("group create a {rest}")));
    assert_eq!(
        lines("addresses = { a.attempts = 3, 'a.dlq'.attempts = 10 }", PRESENT),
        ["address set a --attempts 3", "address set a.dlq --attempts 10"]
    );
}

#[test]
fn an_inherited_lifetime_is_lifted_where_the_file_has_none() {
    assert_eq!(
        lines("addresses.'e.f'.groups.g = {}", PRESENT),
        ["address create e.f", "group set e.f g --expire-after=0"]
    );
    assert_eq!(
        lines("addresses = { 'e.f.>'.groups.g = {}, 'e.f.a' = {} }", PRESENT),
        [
            "address create e.f.a",
            "group set e.f.a g --expire-after=0",
            "group create e.f.> g --from=start"
        ]
    );
}

#[test]
fn mistakes_and_impossible_changes_give_no_plan() {
    for (wanted, exit) in [
        ("addresses.a.order = 'total'", 1),
        ("addresses.a.shards = 2", 1),
        ("addresses.b.shards = 2", 2),
        ("addresses.b = { order = 'key', shards = 0 }", 2),
        ("addresses.'a.dlq'.shards = 1", 2),
        ("principals.new.certificate = true", 1),
        ("addresses.a.groups.g.rate = 0.5", 2),
        ("addresses.'a.>'.groups.g.per-key = 1", 2),
        ("addresses.'a.>'.groups.g.rate = 1", 2),
        ("addresses.a.groups.h.future-only = true", 2),
        ("addresses.'b.dlq'.max-age = '1d'", 2),
        ("addresses.a.leese = '1m'", 2),
        ("addresses.a.max-age = 7", 2),
        ("addresses.'a.>'.order = 'key'", 2),
        ("principals.eve.allow = []", 2),
        ("principals.bob.allow = ['fly:a']", 2),
        ("principals.bob.quotas.speed = 3", 2),
        ("principals.'a.b' = {}", 2),
        ("addresses.b.order = 'fifo'", 2),
        ("addresses.b.expired = 'keep'", 2),
        ("addresses.'b c' = {}", 2),
        ("addresses.b.groups.g.from = 'soon'", 2),
        ("addresses.'b.>'.groups.g = { from = 'end', future-only = true }", 2),
    ] {
        let error = planned(wanted, &state(PRESENT), false).unwrap_err();
        let is_conflict = matches!(error.cause, Cause::Conflict { .. });
        assert_eq!(is_conflict, exit == 1, "{wanted}: {error:?}");
    }
}

#[test]
fn a_value_that_a_node_would_refuse_gives_no_plan() {
    let cluster = state("settings = { 'cluster.shards' = 16, 'consumer.lease_max' = '12h' }");
    for (line, why) in [
        ("backoff = '5m'", "backoff-max, which is 1m"),
        ("lease = '13h'", "at most 12h"),
        ("lease = '1ms'", "at least"),
        ("message-bytes = '32MiB'", "16MiB"),
        ("delay = '400d'", "366d"),
        ("dedup-window = '60d'", "deduplication window"),
        ("expire-after = '1s'", "at least 10s"),
        ("min-age = '2h', max-age = '1h'", "below min-age"),
    ] {
        for name in ["x", "x.>"] {
            let wanted = format!("addresses.'{name}' = {{ {line} }}");
            let error = format!("{:?}", planned(&wanted, &cluster, false).unwrap_err());
            assert!(error.contains(why), "{wanted}: {error}");
        }
    }
    assert!(planned("addresses.x = { order = 'none', shards = 17 }", &cluster, false).is_err());
}

#[test]
fn a_value_may_fit_only_because_of_another_table() {
    let cluster = state("settings = {}\naddresses.'old.>'.backoff-max = '1h'");
    for wanted in [
        "addresses.'old.x'.backoff = '5m'",
        "addresses = { 'new.>'.backoff-max = '1h', 'new.x'.backoff = '5m' }",
        "settings.'consumer.lease_max' = '1d'\naddresses.x.lease = '13h'",
        "addresses = { x = { delay = '1m', expired = 'dead-letter' }, 'x.dlq'.max-age = '1d' }",
    ] {
        assert!(!steps_of(wanted, &cluster).is_empty(), "{wanted}");
    }
}

#[test]
fn a_line_that_a_table_lacks_returns_to_its_default() {
    let table: [(&str, &[&str]); 7] = [
        (LARGER, &[]),
        ("", &[]),
        ("[settings]", &["settings set routing.samples=3"]),
        (
            "addresses.a = { attempts = 5, groups.g = {} }",
            &["address set a --lease 30s", "group set a g --rate=0"],
        ),
        ("addresses.'a.dlq' = {}", &["address set a.dlq --max-age 0s"]),
        ("principals.bob = {}", &["access deny bob publish:a", "access quota bob stored_bytes=0"]),
        (
            "principals.bob = { allow = ['publish:a'], enabled = false, quotas.stored-bytes = 9 }",
            &[],
        ),
    ];
    for (text, steps) in table {
        assert_eq!(steps_of(text, &with_defaults(LARGER)), steps, "{text}");
    }
}

#[test]
fn the_nearest_wildcard_gives_the_default() {
    let table: [(&str, &[&str]); 5] = [
        ("addresses.'p.>'.attempts = 3", &[]),
        ("addresses.'p.b' = {}", &["address set p.b --attempts 3"]),
        ("addresses.'>'.attempts = 5", &["address set > --attempts 5 --future-only"]),
        (
            "addresses.'p.>' = {}",
            &["address set p.a --attempts 10", "address set p.> --reset=attempts --future-only"],
        ),
        (
            "addresses = { 'p.>'.attempts = 4, 'p.b'.attempts = 7, 'p.c' = {} }",
            &[
                "address create p.c --attempts 4",
                "address set p.a --attempts 4",
                "address set p.> --attempts 4 --future-only",
            ],
        ),
    ];
    let more = "addresses = { 'p.>'.attempts = 3, 'p.a'.attempts = 3, 'p.b'.attempts = 7 }";
    for (text, steps) in table {
        assert_eq!(steps_of(text, &with_defaults(more)), steps, "{text}");
    }
}

#[test]
fn only_what_no_table_means_is_pruned() {
    let table: [(&str, &[&str]); 4] = [
        (LARGER, &[]),
        ("", &["group rm w.> g", "address rm a", "address rm w.a", "access remove bob"]),
        (
            "addresses = { a.groups.g = {}, 'w.>'.groups.g = {} }\nprincipals.bob = {}",
            &["group rm a h", "group rm a.dlq g", "group rm w.a x"],
        ),
        (
            "addresses = { 'a.dlq'.groups.g = {}, 'w.>'.groups.g.future-only = true }",
            &["group rm a g", "group rm a h", "group rm w.a x", "access remove bob"],
        ),
    ];
    for (text, steps) in table {
        let mut removals = words(&planned(text, &with_defaults(LARGER), true).unwrap().steps);
        removals.retain(|line| line.contains(" rm ") || line.contains(" remove "));
        assert_eq!(removals, steps, "{text}");
    }
}

#[test]
fn an_address_that_has_set_the_value_of_its_wildcard_itself_does_not_follow_it() {
    assert_eq!(
        steps_of("addresses.'p.>'.attempts = 6", &recording()),
        ["address set p.a --attempts 6 --inherit", "address set p.> --attempts 6 --future-only"]
    );
}

#[test]
fn a_line_that_a_table_lacks_is_no_longer_its_own() {
    let state = recording();

    assert_eq!(steps_of(BELOW_WILDCARD, &state), [""; 0]);
    assert_eq!(
        steps_of("addresses = { 'p.a' = {}, 'p.own' = {} }", &state),
        ["address set p.own --attempts 3 --inherit"]
    );
}

#[test]
fn a_new_address_owns_its_lines_and_inherits_those_of_its_wildcard() {
    let wanted = "addresses = { 'p.>'.attempts = 3, 'p.c'.lease = '1m', 'p.d'.attempts = 3 }";
    assert_eq!(
        steps_of(wanted, &recording()),
        [
            "address create p.c --attempts 3 --lease 1m --inherit=attempts",
            "address create p.d --attempts 3"
        ]
    );
}

#[test]
fn an_export_makes_no_default_an_own_setting() {
    let exported = |attempts| format!("addresses.'p.b' = {{ attempts = {attempts}, {EXPORTED} }}");
    let mut state = recording();
    let has = state.tables.addresses.get_mut("p.b").unwrap();
    has.settings = file(&exported(7)).addresses["p.b"].settings.clone();

    assert_eq!(steps_of(&exported(3), &state), ["address set p.b --attempts 3 --inherit"]);
    assert_eq!(steps_of(&exported(4), &state), ["address set p.b --attempts 4"]);
    state.tables.addresses.remove("p.b");
    let created = steps_of(&exported(3), &state);
    assert!(created[0].ends_with("--message-bytes 1MiB --inherit"), "{created:?}");
}

#[test]
fn a_plan_without_pruning_says_what_that_would_add() {
    let wanted = "addresses = { a = { lease = '1m', attempts = 5, groups.g.rate = 5 }, b = {} }";

    let plan = planned(wanted, &with_defaults(LARGER), false).unwrap();

    assert_eq!(words(&plan.steps), ["address create b"]);
    let further = words(&plan.not_in_file);
    assert!(further.contains(&"group rm a h".to_owned()), "{further:?}");
    assert!(!further.contains(&"address create b".to_owned()), "{further:?}");
}

#[test]
fn a_step_is_displayed_as_it_would_be_typed() {
    let plan = planned("addresses = { '-a'.attempts = 3, 'b.>'.lease = 5 }", &state(""), false);
    assert_eq!(
        Vec::from_iter(plan.unwrap().steps.iter().map(Step::to_string)),
        [
            "swarmmq address create --attempts 3 -- -a",
            "swarmmq address set 'b.>' --lease 5s --future-only"
        ]
    );
}

#[test]
fn only_steps_of_one_kind_for_different_addresses_run_at_the_same_time() {
    let wanted = "addresses = { a.groups = { g = {}, h = {} }, a-b.groups.g = {}, \
        'a.dlq'.groups.g = {}, 'v.>'.attempts = 1, 'w.>'.attempts = 1 }";
    let plan = planned(wanted, &state("addresses.old = {}"), true).unwrap();

    let chains = |stage: Vec<Chain<'_>>| {
        Vec::from_iter(stage.into_iter().map(|chain| words(chain).join("; ")))
    };
    let stages = Vec::from_iter(stages(&plan.steps).into_iter().map(chains));

    let expected: [&[&str]; 4] = [
        &["address create a", "address create a-b"],
        &[
            "group create a g --from=start; group create a h --from=start; \
             group create a.dlq g --from=start",
            "group create a-b g --from=start",
        ],
        &["address set v.> --attempts 1 --future-only; address set w.> --attempts 1 --future-only"],
        &["address rm old"],
    ];
    assert_eq!(stages, expected);
}

#[test]
fn a_plan_reads_what_the_file_means_with_its_dead_letters_and_all_wildcards() {
    let listed = ["a", "a.dlq", "other", "other.>", "w.a", "w.a.dlq"].map(address);
    let wanted = file("addresses = { a = {}, 'new.dlq' = {}, 'w.>' = {} }");

    let read = addresses_to_read(&wanted, &listed).unwrap();

    let expected = ["a", "a.dlq", "new", "new.dlq", "other.>", "w.>", "w.a", "w.a.dlq"];
    assert_eq!(Vec::from_iter(read), expected.map(address));
}

#[test]
fn only_steps_that_delete_or_open_the_cluster_have_consequences() {
    let state = state(
        "settings.'history.max_age' = '90d'\n\
         addresses = { a = {}, b = {}, c.groups.g = {} }\nprincipals.bob.allow = []",
    );
    let of = |wanted, prune, discard| {
        consequences(&planned(wanted, &state, prune).unwrap().steps, &state, discard)
    };
    let harmless = "addresses.a = { attempts = 3, groups.g = {} }\n\
        settings = { 'history.max_age' = '91d', 'cluster.open_join' = false }";
    let harmful = "addresses.c = {}\n\
        settings = { 'history.max_age' = '89d', 'cluster.open_join' = true }";

    assert_eq!(of(harmless, false, false), [""; 0]);
    assert_eq!(of(harmless, false, true), ["let them delete or skip messages"]);
    let expected = [
        "remove 2 addresses",
        "remove 1 group",
        "remove 1 principal",
        "let nodes join without a token",
        "delete the oldest records that exceed history.max_age=89d",
    ];
    assert_eq!(of(harmful, true, false), expected);
}

#[test]
fn an_export_is_read_back_unless_it_is_cut_off() {
    let export = file(LARGER).to_toml();

    assert_eq!(file(&export), file(LARGER));
    let cut = &export[..export.rfind("\n[").unwrap()];
    assert!(Definitions::parse(cut, Syntax::Toml).is_err());
}

#[test]
fn the_example_of_the_guide_gives_a_plan() {
    let page = include_str!("../../../docs/guides/definitions.md");
    let example = page.split("```toml").nth(1).unwrap().split("```").next().unwrap();
    let options = Options { prune: false, keyrings: Some("keys".as_ref()), parse_start };

    let steps = words(&Plan::new(&file(example), &state("settings = {}"), options).unwrap().steps);

    assert!(steps.contains(&"group set shop.orders billing --rate=100/s".to_owned()), "{steps:?}");
}
