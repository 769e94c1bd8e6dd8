//! Tests of the declarations as a whole.

use super::*;

#[test]
fn defaults_and_both_ends_of_each_range_are_read_back_from_their_text() {
    let ends = DECLARATIONS.iter().filter_map(|it| (it.ends)()).flatten();
    for setting in ClusterSettings::default().all().into_iter().chain(ends) {
        assert_eq!(Setting::parse(setting.name(), &setting.value()), Ok(setting));
    }
    assert!(DECLARATIONS.is_sorted_by(|a, b| a.name < b.name));
}

#[test]
fn values_keep_their_text() {
    for text in [
        "routing.policy=static-hash",
        "cluster.open_join=true",
        "consumer.lease_max=36h",
        "cluster.rebuild_after=never",
        "cluster.rebuild_after=90s",
        "cluster.replicas=5",
        "placement.leader_zones=eu-1a,eu.b",
        "metrics.addresses=a,b.c",
        "history.trace_slow=never",
        "routing.avoid=3,1-2",
    ] {
        let (name, value) = text.split_once('=').unwrap();
        assert_eq!(Setting::parse(name, value).unwrap().to_string(), text);
    }
}

#[test]
fn a_wrong_value_is_refused_with_the_allowed_ones() {
    for (name, values) in [
        ("routing.policy", &["best"][..]),
        ("consumer.lease_max", &["0", "31d", "long", "12"]),
        ("cluster.rebuild_after", &["4s", "0", "", "m", "10 m", "-5m", "99999999999999999999h"]),
        ("cluster.format", &["0", "256", "new", ""]),
        ("cluster.replicas", &["4"]),
        ("routing.avoid", &["0", "2-2", "routes", "1,", "1,2,3,4,5,6,7,8,9"]),
        ("placement.leader_zones", &["a,a", ""]),
        ("history.max_bytes", &["7MiB", "8500KiB", "65GiB"]),
    ] {
        let allowed = (Declaration::of(name).unwrap().allowed)();
        for value in values {
            assert_eq!(Setting::parse(name, value), Err(SettingError::Value(allowed.clone())));
        }
    }
    let refusal = Setting::parse("election.timeout", "1ms").unwrap_err();
    assert_eq!(refusal.to_string(), "the value must be a time in whole units from 600ms to 5s");
}

#[test]
fn an_unknown_name_is_refused_with_the_most_similar_one() {
    for (typed, meant) in [
        ("routing.polcy", "routing.policy"),
        ("lease_max", "consumer.lease_max"),
        ("election_timeout", "election.timeout"),
    ] {
        assert_eq!(Setting::parse(typed, "1"), Err(SettingError::Name(typed.to_owned(), meant)));
    }
}

#[test]
fn values_that_must_fit_together_are_checked_as_a_set() {
    let paused = |millis| ClusterSettings::default().with(Setting::WritePause(ms(millis)));
    assert_eq!(paused(150).check(), Ok(()));
    let refusal = paused(151).check().unwrap_err();
    assert!(refusal.starts_with("batch.write_pause=151ms does not fit election.timeout=600ms"));
    assert_eq!(paused(1_250).with(Setting::ElectionTimeout(secs(5))).check(), Ok(()));
    assert!(paused(0).with(Setting::ElectionSilence(ms(601))).check().is_err());
    assert!(paused(0).with(Setting::Confirm(secs(301))).check().is_err());
}
