//! What a file means by its silence. Pure.
//!
//! A table is whole: a line that it lacks has its default. What has no table stays, unless it is
//! pruned.

use std::{collections::BTreeMap, path::Path};

use swarmmq_protocol::id::Address;

use super::{
    definitions::{AddressDefinition, Definitions, GroupDefinition, PrincipalDefinition, Scalar},
    plan::{Step, above, plan, step},
};
use crate::support::{
    address_settings::{defaults, options},
    output::Outcomes,
};

/// Settings that dead letters have of their own, and never take from their address.
const OWN_OF_DEAD_LETTERS: [&str; 2] = ["min-age", "max-age"];

/// `wanted` with a line for each value that has to return to its default.
pub(super) fn complete(wanted: &Definitions, present: &Definitions) -> Definitions {
    let mut all = wanted.clone();
    if let Some(settings) = &mut all.settings {
        add_missing(settings, present.changed_defaults.clone());
    }
    for (name, table) in &mut all.addresses {
        if let Some(has) = present.addresses.get(name) {
            let differs = |(key, default): &(String, Scalar)| {
                has.settings.get(key).is_some_and(|value| value != default)
            };
            let changed = defaults_of([wanted, present], name).filter(differs).collect();
            add_missing(&mut table.settings, changed);
        }
        for group in table.groups.values_mut().filter(|_| !name.ends_with('>')) {
            group.rate.get_or_insert(Scalar::Whole(0));
            group.per_key.get_or_insert(0);
        }
    }
    for (name, table) in &mut all.principals {
        complete_principal(table, present.principals.get(name));
    }
    all
}

fn add_missing(table: &mut BTreeMap<String, Scalar>, mut more: BTreeMap<String, Scalar>) {
    more.append(table);
    *table = more;
}

/// The default of dead letters is what their address is to have.
fn defaults_of(
    [wanted, present]: [&Definitions; 2],
    name: &str,
) -> impl Iterator<Item = (String, Scalar)> {
    let base = name.strip_suffix(".dlq");
    let base = base.and_then(|base| wanted.addresses.get(base).or(present.addresses.get(base)));
    options(&defaults()).into_iter().map(move |(key, default)| {
        let base = base.filter(|_| !OWN_OF_DEAD_LETTERS.contains(&key));
        (
            key.to_owned(),
            base.and_then(|it| it.settings.get(key).cloned()).unwrap_or(default.into()),
        )
    })
}

fn complete_principal(table: &mut PrincipalDefinition, has: Option<&PrincipalDefinition>) {
    table.allow.get_or_insert_default();
    table.enabled.get_or_insert(true);
    for quota in has.iter().flat_map(|has| has.quotas.keys()) {
        if table.quotas.keys().all(|given| given.replace('-', "_") != *quota) {
            table.quotas.insert(quota.clone(), Scalar::Whole(0));
        }
    }
}

/// The plan that also removes what has no table. Wildcards end first, so that no new address
/// inherits from them. Other groups end last, when new ones have got the backlog.
pub(super) fn plan_with_pruning(
    wanted: &Definitions,
    mut present: Definitions,
    listed: &[Address],
    keyrings: Option<&Path>,
) -> Outcomes<Vec<Step>> {
    let wanted = with_all_tables(wanted, &present);
    let (first, last): (Vec<Step>, Vec<Step>) =
        removals(&wanted, &present, listed).into_iter().partition(|it| it[2].ends_with('>'));
    for step in &first {
        present.addresses.get_mut(&step[2]).map(|it| it.groups.remove(&step[3]));
    }
    Ok([first, plan(&complete(&wanted, &present), &present, keyrings)?, last].concat())
}

/// `wanted` with an empty table for all that pruning keeps: the settings, the addresses that it
/// means, their dead letters, and the groups that they inherit from it.
fn with_all_tables(wanted: &Definitions, present: &Definitions) -> Definitions {
    let mut all = wanted.clone();
    all.settings.get_or_insert_default();
    for (name, has) in &present.addresses {
        let address = Address::parse_any(name).expect("the cluster has it");
        if address.is_wildcard() || !is_meant(wanted, &address.base()) {
            continue;
        }
        let table = all.addresses.entry(name.clone()).or_default();
        for (group, has) in has.groups.iter().filter(|it| above(wanted, &address, it.0).count() > 0)
        {
            let expire_after = has.expire_after.clone();
            table
                .groups
                .entry(group.clone())
                .or_insert(GroupDefinition { expire_after, ..Default::default() });
        }
    }
    all
}

/// The commands that remove what has no table: groups, then addresses, then principals.
///
/// * `listed`: all addresses, also those that `present` lacks.
fn removals(wanted: &Definitions, present: &Definitions, listed: &[Address]) -> Vec<Step> {
    let (mut steps, none) = (Vec::new(), AddressDefinition::default());
    for (name, has) in &present.addresses {
        let Some(table) = wanted.addresses.get(name).or(name.ends_with('>').then_some(&none))
        else {
            continue;
        };
        let others = has.groups.keys().filter(|group| !table.groups.contains_key(*group));
        steps.extend(others.map(|group| step(&["group", "rm", name, group], [])));
    }
    let others = listed.iter().filter(|it| !it.is_dead_letter() && !is_meant(wanted, it));
    steps.extend(others.map(|it| step(&["address", "rm", it.as_str()], [])));
    let others = present.principals.keys().filter(|name| !wanted.principals.contains_key(*name));
    steps.extend(others.map(|name| step(&["access", "remove", name], [])));
    steps
}

/// Whether the file names `address` or its dead letters, or gives it the group of a wildcard.
fn is_meant(wanted: &Definitions, address: &Address) -> bool {
    wanted.addresses.iter().any(|(name, table)| {
        let gives_group = table.groups.values().any(|group| !group.future_only);
        Address::parse_any(name)
            .is_ok_and(|it| it.base() == *address || gives_group && it.matches(address))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRESENT: &str = r#"
        settings = { "routing.samples" = 5 }
        addresses.a = { lease = "1m", attempts = 5, groups = { g.rate = 5, h = {} } }
        addresses."a.dlq" = { attempts = 5, max-age = "7d", groups.g = {} }
        addresses."w.>".groups.g = {}
        addresses."w.a".groups = { g = {}, x = {} }
        principals.bob = { allow = ["publish:a"], enabled = false, quotas.stored_bytes = 9 }
    "#;

    fn both(wanted: &str) -> [Definitions; 2] {
        let [wanted, mut present] =
            [wanted, PRESENT].map(|it| toml::from_str::<Definitions>(it).unwrap());
        present.changed_defaults.insert("routing.samples".to_owned(), Scalar::Whole(3));
        [wanted, present]
    }

    fn lines(steps: &[Step]) -> Vec<String> {
        steps.iter().map(|step| step.join(" ")).collect()
    }

    #[test]
    fn a_line_that_a_table_lacks_returns_to_its_default() {
        let table: [(&str, &[&str]); 7] = [
            (PRESENT, &[]),
            ("", &[]),
            ("[settings]", &["settings set routing.samples=3"]),
            (
                "addresses.a = { attempts = 5, groups.g = {} }",
                &["address set a --lease 30s", "group set a g --rate=0"],
            ),
            ("addresses.'a.dlq' = {}", &["address set a.dlq --max-age 0s"]),
            (
                "principals.bob = {}",
                &[
                    "access deny bob publish:a",
                    "access quota bob stored_bytes=0",
                    "access enable bob",
                ],
            ),
            (
                "principals.bob = { allow = ['publish:a'], enabled = false, quotas.stored-bytes = 9 }",
                &[],
            ),
        ];
        for (text, steps) in table {
            let [wanted, present] = both(text);
            let planned = plan(&complete(&wanted, &present), &present, None).unwrap();
            assert_eq!(lines(&planned), steps, "{text}");
        }
    }

    #[test]
    fn only_what_no_table_means_is_pruned() {
        let table: [(&str, &[&str]); 4] = [
            (PRESENT, &[]),
            ("", &["group rm w.> g", "address rm a", "address rm w.a", "access remove bob"]),
            (
                "addresses = { a.groups.g = {}, 'w.>'.groups.g = {} }\nprincipals.bob = {}",
                &["group rm a h", "group rm a.dlq g", "group rm w.a x"],
            ),
            (
                "addresses = { 'a.dlq'.groups.g = {}, 'w.>'.groups.g.future-only = true }",
                &["group rm a g", "group rm a h", "address rm w.a", "access remove bob"],
            ),
        ];
        let listed = ["a", "a.dlq", "w.a"].map(|it| Address::parse_any(it).unwrap());
        for (text, steps) in table {
            let [wanted, present] = both(text);
            let all = with_all_tables(&wanted, &present);
            assert_eq!(lines(&removals(&all, &present, &listed)), steps, "{text}");
        }
    }
}
