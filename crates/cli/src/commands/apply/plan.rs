//! Computes the commands that give a cluster what a file defines. It is a pure function.

use std::{cmp::Reverse, collections::BTreeSet, path::Path};

use swarmmq_admin::access::Rules;
use swarmmq_protocol::{frame::StartAt, id::Address, time::format_duration};

use super::definitions::{AddressDefinition, Definitions, GroupDefinition, PrincipalDefinition};
use crate::support::{
    address_settings::{options, parsed},
    addresses::address,
    groups,
    output::{Failure, Outcomes, usage_of},
    parse, settings,
};

/// The words of one command, without the name of the program.
pub(super) type Step = Vec<String>;

pub(super) fn step(first: &[&str], more: impl IntoIterator<Item = String>) -> Step {
    first.iter().map(|word| (*word).to_owned()).chain(more).collect()
}

fn invalid(message: impl Into<String>) -> Failure {
    Failure::usage(message, "correct the file; `swarmmq export` prints a valid one")
}

fn fixed(message: String) -> Failure {
    Failure::new(1, "exists", message, "change the file, or remove that by hand first")
}

/// Puts what a failure is about before its message.
fn about(name: &str) -> impl Fn(Failure) -> Failure {
    move |failure| Failure { message: format!("{name}: {}", failure.message), ..failure }
}

/// * `keyrings`: the directory for the keyrings of new principals.
pub(super) fn plan(
    wanted: &Definitions,
    present: &Definitions,
    keyrings: Option<&Path>,
) -> Outcomes<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    for (name, value) in wanted.settings.iter().flatten() {
        let value = settings::parsed(&format!("{name}={value}"))?.value();
        let has = present.settings.as_ref().and_then(|all| all.get(name));
        if has.is_none_or(|has| has.to_string() != value) {
            steps.push(step(&["settings", "set"], [format!("{name}={value}")]));
        }
    }
    // The widest wildcards come last, so that a group begins where its nearest definition says.
    let mut addresses: Vec<_> = wanted.addresses.iter().collect();
    addresses.sort_by_key(|(name, _)| name.ends_with('>').then_some(Reverse(name.len())));
    let mut changed = BTreeSet::new();
    for (name, defined) in addresses {
        // Dead letters can follow a change of their address, so what they have now says nothing.
        let follows = |base: &str| changed.contains(base);
        let has =
            present.addresses.get(name).filter(|_| !name.strip_suffix(".dlq").is_some_and(follows));
        if let Some(step) = plan_address(name, defined, has).map_err(about(name))? {
            changed.insert(name.as_str());
            steps.push(step);
        }
        let address = address(name)?;
        let base = address.base();
        if [wanted, present].iter().all(|all| !all.addresses.contains_key(base.as_str())) {
            return Err(invalid(format!("{name}: there is no address {base}")));
        }
        for (group, defined) in &defined.groups {
            let title = format!("group {group} of {name}");
            check_group([wanted, present], &address, group, defined).map_err(about(&title))?;
            let has = existing(present, &address, group);
            let planned = plan_group([name, group], defined, has);
            steps.extend(plan_below([wanted, present], &address, group, defined)?);
            steps.extend(planned.map_err(about(&title))?);
        }
    }
    order_creations(&mut steps);
    for (name, wanted) in &wanted.principals {
        let planned = plan_principal(name, wanted, present.principals.get(name), keyrings);
        steps.extend(planned.map_err(about(name))?);
    }
    Ok(steps)
}

fn plan_address(
    name: &str,
    wanted: &AddressDefinition,
    has: Option<&AddressDefinition>,
) -> Outcomes<Option<Step>> {
    let address = address(name)?;
    let given =
        parsed(wanted.settings.iter().map(|(name, value)| (name.as_str(), value.to_string())));
    let given = given.map_err(|it| invalid(usage_of(&it).message))?;
    let is_new = |(name, value): &(&str, String)| {
        has.and_then(|has| has.settings.get(*name)).is_none_or(|has| has.to_string() != *value)
    };
    let changed = options(&given).into_iter().filter(is_new);
    let mut changed: Vec<String> =
        changed.flat_map(|(name, value)| [format!("--{name}"), value]).collect();
    if address.is_reserved() && wanted.order.is_some() {
        return Err(invalid("a wildcard has only settings and groups"));
    }
    if address.is_wildcard() {
        let lifted = has.iter().flat_map(|has| has.settings.keys());
        let lifted = lifted.filter(|name| !wanted.settings.contains_key(*name));
        changed.extend(lifted.map(|name| format!("--reset={name}")));
        // The addresses that exist have steps of their own.
        changed.extend((!changed.is_empty()).then(|| "--future-only".to_owned()));
    }
    if let Some(count) = wanted.shards {
        check_shards(count, &address, wanted, has)?;
    }
    if let Some((wanted, has)) = wanted.order.as_ref().zip(has.and_then(|has| has.order.as_ref()))
        && wanted != has
    {
        return Err(fixed(format!("it has order {has}, which cannot be changed")));
    }
    if has.is_some() || address.is_reserved() || address.is_dead_letter() {
        return Ok((!changed.is_empty()).then(|| step(&["address", "set", name], changed)));
    }
    let order = wanted.order.iter().flat_map(|order| ["--order".to_owned(), order.clone()]);
    let shards = wanted.shards.iter().flat_map(|count| ["--shards".to_owned(), count.to_string()]);
    changed.splice(..0, order.chain(shards));
    Ok(Some(step(&["address", "create", name], changed)))
}

fn check_shards(
    count: u32,
    address: &Address,
    wanted: &AddressDefinition,
    has: Option<&AddressDefinition>,
) -> Outcomes<()> {
    if address.is_reserved() || address.is_dead_letter() {
        return Err(invalid("wildcards and dead letters have no shards of their own"));
    }
    let is_total = wanted.order.as_deref().is_none_or(|order| order == "total");
    match has.map(|has| has.shards.unwrap_or(1)) {
        Some(has) if has != count => {
            Err(fixed(format!("it has shards = {has}, which cannot be changed")))
        }
        None if count == 0 || count > 1 && is_total => {
            Err(invalid("an address has at least one shard, and with order total exactly one"))
        }
        _ => Ok(()),
    }
}

/// Refuses what the cluster would refuse after earlier steps have run.
fn check_group(
    [wanted, present]: [&Definitions; 2],
    of: &Address,
    name: &str,
    group: &GroupDefinition,
) -> Outcomes<()> {
    let has_per_key = group.per_key.is_some_and(|limit| limit > 0 || of.is_wildcard());
    let bases = [present, wanted].map(|all| all.addresses.get(of.base().as_str()));
    let order = bases.into_iter().flatten().find_map(|base| base.order.as_deref());
    if of.is_wildcard() && (group.rate.is_some() || has_per_key) {
        return Err(invalid("a wildcard has no rate or per-key; give them to each address"));
    }
    if !of.is_wildcard() && group.future_only {
        return Err(invalid("only a wildcard has future-only"));
    }
    if has_per_key && order != Some("none") {
        return Err(invalid("per-key needs an address of order none"));
    }
    let is_meant = |it: Address| it == *of || !group.future_only && of.matches(&it);
    // The addresses that a name stands for are neighbours in the table.
    let prefix = of.as_str().trim_end_matches('>');
    let is_near = |at: &str| if of.is_wildcard() { at.starts_with(prefix) } else { at == prefix };
    let near = present.addresses.range(prefix.to_owned()..).take_while(|(at, _)| is_near(at));
    let mut temporary = near.filter(|(_, has)| has.temporary.contains(name));
    let Some((at, _)) = temporary.find(|(at, _)| address(at).is_ok_and(is_meant)) else {
        return Ok(());
    };
    let hint = "use another name, or stop its consumers and wait until `swarmmq group ls` no longer lists it";
    Err(Failure::new(1, "exists", format!("{at} has a temporary group of this name"), hint))
}

/// Creates each group once. Those that get a backlog come before any step that could delete it, or
/// fail and leave it to another group.
fn order_creations(steps: &mut Vec<Step>) {
    let mut created = BTreeSet::new();
    steps.retain(|it| it[..2] != ["group", "create"] || created.insert(it[2..4].to_vec()));
    let start = |it: &Step| parse::start(it.iter().find_map(|it| it.strip_prefix("--from="))?).ok();
    steps.sort_by_cached_key(|it| match [it[0].as_str(), it[1].as_str()] {
        ["group", _] => match start(it).filter(|_| !it[2].ends_with('>')) {
            Some(StartAt::Oldest) => (1, 0),
            Some(StartAt::Time(time)) => (3, time.0),
            _ => (4, 0),
        },
        // Wildcards come last, so that a repetition still knows which addresses follow them.
        ["address", "set"] if it[2].ends_with('>') => (5, it[2].len() as u64),
        ["address", "set"] => (2, 0),
        _ => (0, 0),
    });
}

/// Gives the group of a wildcard to the addresses below it for which no nearer table defines it.
fn plan_below(
    [wanted, present]: [&Definitions; 2],
    wildcard: &Address,
    group: &str,
    defined: &GroupDefinition,
) -> Outcomes<Vec<Step>> {
    let mut steps = Vec::new();
    let applies = wildcard.is_wildcard() && !defined.future_only;
    for name in present.addresses.keys().chain(wanted.addresses.keys()).take_while(|_| applies) {
        let address = address(name)?;
        let own = wanted.addresses.get(name).and_then(|it| it.groups.get(group));
        let nearest = own.or_else(|| above(wanted, &address, group).find(|it| !it.future_only));
        if nearest.is_some_and(|nearest| std::ptr::eq(nearest, defined)) && address != *wildcard {
            let planned = plan_group([name, group], defined, existing(present, &address, group));
            steps.extend(planned.map_err(about(&format!("group {group} of {name}")))?);
        }
    }
    Ok(steps)
}

/// The group that an address has, or inherits when it is created.
fn existing<'a>(
    present: &'a Definitions,
    of: &Address,
    group: &str,
) -> Option<&'a GroupDefinition> {
    match present.addresses.get(of.as_str()) {
        Some(has) => has.groups.get(group),
        None => above(present, of, group).next(),
    }
}

/// This group of the wildcards that stand for an address, the nearest first.
pub(super) fn above<'a>(
    all: &'a Definitions,
    of: &Address,
    group: &str,
) -> impl Iterator<Item = &'a GroupDefinition> {
    let wildcards = wildcards_above(of).into_iter().filter(|_| !of.is_reserved());
    Vec::from_iter(wildcards.filter_map(|it| all.addresses.get(&it)?.groups.get(group))).into_iter()
}

/// The wildcards that stand for an address or are wider than it, the nearest first.
pub(super) fn wildcards_above(of: &Address) -> Vec<String> {
    let ends = of.as_str().rmatch_indices('.').map(|(at, _)| at + 1).chain([0]);
    let all = ends.map(|end| format!("{}>", &of.as_str()[..end]));
    all.filter(|it| it != of.as_str() && !of.is_dead_letter()).collect()
}

fn plan_group(
    [address, name]: [&str; 2],
    wanted: &GroupDefinition,
    has: Option<&GroupDefinition>,
) -> Outcomes<Vec<Step>> {
    groups::name(name)?;
    let idle =
        wanted.expire_after.as_deref().map(groups::expire_after).transpose().map_err(invalid)?;
    let idle = idle.map(format_duration);
    let option = |name: &str, value: Option<String>| value.map(|value| format!("--{name}={value}"));
    let mut steps = Vec::new();
    match has {
        Some(has) if idle != has.expire_after => {
            let idle = option("expire-after", idle.or(Some("0".to_owned())));
            steps.push(step(&["group", "set", address, name], idle));
        }
        Some(_) => {}
        None => {
            let future = wanted.future_only.then(|| "--future-only".to_owned());
            let from = wanted.start().map(str::to_owned);
            let given = [option("from", from), option("expire-after", idle), future];
            steps.push(step(&["group", "create", address, name], given.into_iter().flatten()));
        }
    }
    let present = GroupDefinition::default();
    let present = has.unwrap_or(&present);
    let (rate, has_rate) = (wanted.rate().map_err(invalid)?, present.rate().map_err(invalid)?);
    let rate = rate.filter(|rate| *rate != has_rate.unwrap_or_default()).map(|it| it.to_string());
    let per_key = wanted.per_key.filter(|limit| *limit != present.per_key.unwrap_or(0));
    let limits = [option("rate", rate), option("per-key", per_key.map(|it| it.to_string()))];
    let limits: Vec<String> = limits.into_iter().flatten().collect();
    steps.extend((!limits.is_empty()).then(|| step(&["group", "set", address, name], limits)));
    Ok(steps)
}

fn plan_principal(
    name: &str,
    wanted: &PrincipalDefinition,
    has: Option<&PrincipalDefinition>,
    keyrings: Option<&Path>,
) -> Outcomes<Vec<Step>> {
    if name == swarmmq_protocol::principal::ROOT {
        return Err(invalid("root has all rights, and cannot be defined"));
    }
    if wanted.certificate != has.is_some_and(|has| has.certificate) {
        let message = "the file and the cluster differ in whether it must show a certificate";
        let hint = "correct the line `certificate`; or run `swarmmq access add` or `rotate` with --certificate, or `rotate` with --no-certificate";
        return Err(Failure::new(1, "exists", message, hint));
    }
    let mut rules = Rules::default();
    for text in wanted.allow.iter().flatten() {
        rules.add(text).map_err(|error| invalid(format!("{text}: {error}")))?;
    }
    let rules: BTreeSet<String> = rules.0.iter().map(ToString::to_string).collect();
    let mut quotas = Vec::new();
    for (quota, value) in &wanted.quotas {
        let value = parse::bytes(&value.to_string()).map_err(invalid)?.to_string();
        let has = has
            .and_then(|has| has.quotas.get(&quota.replace('-', "_")))
            .map_or("0".into(), ToString::to_string);
        quotas.extend((has != value).then(|| format!("{quota}={value}")));
    }
    let access =
        |verb, more: Vec<String>| (!more.is_empty()).then(|| step(&["access", verb, name], more));
    let mut steps: Vec<Step> = match has.and_then(|has| has.allow.as_ref()) {
        None => {
            let hint = "name a directory for them with --keyrings DIR";
            let directory =
                keyrings.ok_or(Failure::usage("a new principal gets a keyring", hint))?;
            let out = format!("--out={}", directory.join(format!("{name}.keyring")).display());
            let rules = rules.iter().map(|rule| format!("--allow={rule}"));
            let quotas = quotas.iter().map(|quota| format!("--quota={quota}"));
            access("add", rules.chain(quotas).chain([out]).collect()).into_iter().collect()
        }
        Some(old) => {
            let added = rules.iter().filter(|rule| !old.contains(rule)).cloned().collect();
            let gone = old.iter().filter(|rule| wanted.allow.is_some() && !rules.contains(*rule));
            let changes = [("allow", added), ("deny", gone.cloned().collect()), ("quota", quotas)];
            changes.into_iter().filter_map(|(verb, more)| access(verb, more)).collect()
        }
    };
    let is_enabled = has.and_then(|has| has.enabled).unwrap_or(true);
    if wanted.enabled == Some(!is_enabled) {
        steps.push(step(&["access", if is_enabled { "disable" } else { "enable" }, name], []));
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRESENT: &str = r#"
        settings = { "routing.policy" = "least-cost" }
        addresses.a = { order = "key", lease = "1m", attempts = 10, groups.g = { rate = 5 } }
        addresses."a.dlq".attempts = 10
        addresses."c.d" = {}
        addresses."e.>".groups.g.expire-after = "1h"
        principals.bob = { allow = ["publish:a", "consume:a"], enabled = true }
    "#;

    fn planned(wanted: &str) -> Result<Vec<String>, u8> {
        let [wanted, present] = [wanted, PRESENT].map(|text| toml::from_str(text).unwrap());
        let steps = plan(&wanted, &present, None).map_err(|failure| failure.exit)?;
        Ok(steps.iter().map(|step| step.join(" ")).collect())
    }

    #[test]
    fn only_differences_become_commands() {
        let table: [(&str, &[&str]); 13] = [
            (
                "addresses.a = { max-age = '1s', groups.h = {} }",
                &["group create a h --from=start", "address set a --max-age 1s"],
            ),
            ("addresses.a.groups = { g = {}, h = {} }", &["group create a h --from=start"]),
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
                &[
                    "address create b",
                    "group create b g --from=start",
                    "group create b h --from=start",
                ],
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
            assert_eq!(planned(wanted).unwrap(), steps, "{wanted}");
        }
    }

    #[test]
    fn no_step_undoes_what_a_later_table_asks_for() {
        let groups = "addresses.a.groups = { x.from = 'end', y.from = '-4s', z.from = '-1h' }";
        let earliest_first = ["z --from=-1h", "y --from=-4s", "x --from=end"];
        assert_eq!(
            planned(groups).unwrap(),
            earliest_first.map(|it| format!("group create a {it}"))
        );
        assert_eq!(
            planned("addresses = { a.attempts = 3, 'a.dlq'.attempts = 10 }").unwrap(),
            ["address set a --attempts 3", "address set a.dlq --attempts 10"]
        );
    }

    #[test]
    fn an_inherited_lifetime_is_lifted_where_the_file_has_none() {
        assert_eq!(
            planned("addresses.'e.f'.groups.g = {}").unwrap(),
            ["address create e.f", "group set e.f g --expire-after=0"]
        );
        assert_eq!(
            planned("addresses = { 'e.f.>'.groups.g = {}, 'e.f.a' = {} }").unwrap(),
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
            ("addresses.a.groups.g.per-key = 1", 2),
            ("addresses.a.groups.g.rate = 0.5", 2),
            ("addresses.b.groups.g.per-key = 1", 2),
            ("addresses.'a.>'.groups.g.rate = 1", 2),
            ("addresses.a.groups.h.future-only = true", 2),
            ("addresses.'b.dlq'.max-age = '1d'", 2),
            ("addresses.a.leese = '1m'", 2),
            ("addresses.a.max-age = 7", 2),
            ("addresses.'a.>'.order = 'key'", 2),
            ("principals.eve.allow = []", 2),
            ("principals.bob.allow = ['fly:a']", 2),
        ] {
            assert_eq!(planned(wanted), Err(exit), "{wanted}");
        }
    }
}
