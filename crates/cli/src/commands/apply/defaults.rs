//! What a file means by its silence. Pure.
//!
//! A table is whole: a line that it lacks has its default. What has no table stays, unless it is
//! pruned.

use std::{collections::BTreeMap, path::Path};

use swarmmq_protocol::id::Address;

use super::{
    definitions::{AddressDefinition, Definitions, GroupDefinition, PrincipalDefinition, Scalar},
    plan::{Step, above, plan, step, wildcards_above},
};
use crate::support::output::Outcomes;

/// Settings that dead letters have of their own, and never take from their address.
const OWN_OF_DEAD_LETTERS: [&str; 2] = ["min-age", "max-age"];

/// `wanted` with a line for each value that has to return to its default.
pub(super) fn complete(wanted: &Definitions, present: &Definitions) -> Definitions {
    let mut all = wanted.clone();
    if let Some(settings) = &mut all.settings {
        add_missing(settings, present.changed_defaults.clone());
    }
    // Dead letters follow their address, which sorts before them.
    for (name, has) in present.addresses.iter().filter(|(name, _)| !name.ends_with('>')) {
        let mut changed = BTreeMap::new();
        for (key, value) in &has.settings {
            let default = default_of([&all, present], name, key);
            // Without a table, it follows a wildcard only where it has no value of its own.
            let follows = has.defaults.get(key) == Some(value) && !name.ends_with(".dlq");
            let is_meant = wanted.addresses.contains_key(name) || follows;
            changed
                .extend(default.filter(|it| is_meant && it != value).map(|it| (key.clone(), it)));
        }
        if !changed.is_empty() {
            add_missing(&mut all.addresses.entry(name.clone()).or_default().settings, changed);
        }
    }
    // Wildcards change last, so a new address names what they are to give it.
    for name in wanted.addresses.keys().filter(|it| !present.addresses.contains_key(*it)) {
        let above = Address::parse_any(name).ok().filter(|it| !it.is_wildcard());
        let above =
            above.iter().flat_map(wildcards_above).filter(|it| wanted.addresses.contains_key(it));
        let tables =
            above.flat_map(|it| [wanted, present].map(|all| all.addresses.get(&it))).flatten();
        let keys = tables.flat_map(|table| table.settings.keys());
        let lines =
            keys.filter_map(|key| Some((key.clone(), default_of([wanted, present], name, key)?)));
        add_missing(&mut all.addresses.entry(name.clone()).or_default().settings, lines.collect());
    }
    for (name, table) in &mut all.addresses {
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

/// The default of a setting after `apply`: the value of the longest matching wildcard, or for dead
/// letters that of their address.
fn default_of([wanted, present]: [&Definitions; 2], name: &str, key: &str) -> Option<Scalar> {
    let line = |all: &Definitions, of: &str| all.addresses.get(of)?.settings.get(key).cloned();
    let inherited = |of: &str| present.addresses.get(of)?.defaults.get(key).cloned();
    if let Some(base) = name.strip_suffix(".dlq") {
        return line(wanted, base)
            .filter(|_| !OWN_OF_DEAD_LETTERS.contains(&key))
            .or(inherited(name));
    }
    let above = wildcards_above(&Address::parse_any(name).ok()?);
    let mut lines = above
        .iter()
        .map(|it| line(if wanted.addresses.contains_key(it) { wanted } else { present }, it));
    // Wildcards that the principal cannot see show in the defaults of the widest one that it can.
    lines
        .find_map(|it| it)
        .or_else(|| above.iter().rev().find_map(|it| inherited(it)))
        .or(inherited(name))
}

/// Silence never enables a principal: it may have been disabled because its keyring was stolen.
fn complete_principal(table: &mut PrincipalDefinition, has: Option<&PrincipalDefinition>) {
    table.allow.get_or_insert_default();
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

/// `wanted` with an empty table for all that pruning keeps or resets: the settings, also those of
/// wildcards, the addresses that it means, their dead letters, and the groups that they inherit.
fn with_all_tables(wanted: &Definitions, present: &Definitions) -> Definitions {
    let mut all = wanted.clone();
    all.settings.get_or_insert_default();
    for (name, has) in &present.addresses {
        let address = Address::parse_any(name).expect("the cluster has it");
        if address.is_wildcard() && !has.settings.is_empty() {
            all.addresses.entry(name.clone()).or_default();
        }
        if address.is_wildcard() || !is_meant([wanted, present], &address.base()) {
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
        // The group of a wildcard that the principal cannot see belongs to another one.
        let is_foreign = |group: &String| {
            let address = Address::parse_any(name).expect("the cluster has it");
            has.default_groups.contains(group) && above(present, &address, group).count() == 0
        };
        let others =
            has.groups.keys().filter(|it| !table.groups.contains_key(*it) && !is_foreign(it));
        steps.extend(others.map(|group| step(&["group", "rm", name, group], [])));
    }
    let others =
        listed.iter().filter(|it| !it.is_dead_letter() && !is_meant([wanted, present], it));
    steps.extend(others.map(|it| step(&["address", "rm", it.as_str()], [])));
    let others = present.principals.keys().filter(|name| !wanted.principals.contains_key(*name));
    steps.extend(others.map(|name| step(&["access", "remove", name], [])));
    steps
}

/// Whether the file names `address` or its dead letters, or gives or has given it the group of a
/// wildcard.
fn is_meant([wanted, present]: [&Definitions; 2], address: &Address) -> bool {
    let own = present.addresses.get(address.as_str());
    let has = |group| own.is_some_and(|own| own.groups.contains_key(group));
    let gives_group = |wildcard: &String| {
        let groups = wanted.addresses.get(wildcard).map(|table| &table.groups);
        groups.into_iter().flatten().any(|(name, group)| !group.future_only || has(name))
    };
    let is_named = |name: &Address| wanted.addresses.contains_key(name.as_str());
    is_named(address)
        || address.dead_letter().is_some_and(|dead_letters| is_named(&dead_letters))
        || !address.is_reserved() && wildcards_above(address).iter().any(gives_group)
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
        with_present(wanted, PRESENT)
    }

    fn with_present(wanted: &str, present: &str) -> [Definitions; 2] {
        let [wanted, mut present] =
            [wanted, present].map(|it| toml::from_str::<Definitions>(it).unwrap());
        let lines = |text| toml::from_str::<BTreeMap<String, Scalar>>(text).unwrap();
        for (name, has) in &mut present.addresses {
            has.defaults = lines(match name.as_str() {
                "a.dlq" => "attempts = 5\nmax-age = '0s'",
                "p.a" | "p.b" => "attempts = 3",
                _ => "lease = '30s'\nattempts = 10",
            });
        }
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
                &["access deny bob publish:a", "access quota bob stored_bytes=0"],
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
    fn the_nearest_wildcard_gives_the_default() {
        let table: [(&str, &[&str]); 5] = [
            ("addresses.'p.>'.attempts = 3", &[]),
            ("addresses.'p.b' = {}", &["address set p.b --attempts 3"]),
            ("addresses.'>'.attempts = 5", &["address set > --attempts 5 --future-only"]),
            (
                "addresses.'p.>' = {}",
                &[
                    "address set p.a --attempts 10",
                    "address set p.> --reset=attempts --future-only",
                ],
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
            let [wanted, present] = with_present(text, more);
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
                &["group rm a g", "group rm a h", "group rm w.a x", "access remove bob"],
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
