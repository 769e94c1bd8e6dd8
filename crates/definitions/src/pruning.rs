//! What `--prune` adds to a plan: it removes what has no table, and resets what a wildcard means.

use swarmmq_protocol::id::Address;

use crate::{
    defaults::complete,
    differences,
    error::{Result, parse_address, parse_group},
    file::{AddressDefinition, Definitions, GroupDefinition, Sides},
    jobs, limits,
    options::Options,
    principals,
    state::State,
    step::{AccessAction, AddressAction, GroupAction, Step},
    wildcards::{groups_above, wildcards_above},
};

/// The plan that also removes what has no table. Groups of wildcards end first, so that no new
/// address inherits them. Other groups end last, when new ones have got the backlog.
pub(crate) fn steps(
    wanted: &Definitions,
    state: &State,
    options: Options<'_>,
) -> Result<Vec<Step>> {
    let mut present = state.tables.clone();
    let wanted = &with_all_tables(Sides { wanted, present: &present })?;
    let removals = removals(Sides { wanted, present: &present }, &state.listed)?;
    let for_jobs = [jobs::steps(wanted, state)?, jobs::removals(wanted, state)].concat();
    let is_of_wildcard = |step: &Step| step.address().is_some_and(Address::is_wildcard);
    let (mut steps, last): (Vec<Step>, Vec<Step>) = removals.into_iter().partition(is_of_wildcard);
    for step in &steps {
        if let Step::Group(wildcard, group, _) = step
            && let Some(table) = present.addresses.get_mut(wildcard.as_str())
        {
            table.groups.remove(group.as_str());
        }
    }
    let present = &present;
    let wanted = &complete(Sides { wanted, present });
    steps.extend(differences::steps(Sides { wanted, present }, options)?);
    // Otherwise these steps are only shown.
    if options.prune {
        limits::check(Sides { wanted, present }, &steps)?;
    }
    steps.extend(for_jobs);
    steps.extend(last);
    Ok(steps)
}

/// The wanted side with an empty table for all that pruning keeps or resets: the settings, also
/// those of wildcards, the addresses that it means, their dead letters, and the groups that they
/// inherit.
fn with_all_tables(sides: Sides<'_>) -> Result<Definitions> {
    let mut all = sides.wanted.clone();
    all.settings.get_or_insert_default();
    for (name, has) in &sides.present.addresses {
        let address = parse_address(name)?;
        if address.is_wildcard() && !has.settings.is_empty() {
            all.addresses.entry(name.clone()).or_default();
        }
        if address.is_wildcard() || !is_meant(sides, &address.base()) {
            continue;
        }
        let table = all.addresses.entry(name.clone()).or_default();
        for (group, has) in &has.groups {
            if !groups_above(sides.wanted, &address, group).is_empty() {
                let expire_after = has.expire_after.clone();
                let kept = GroupDefinition { expire_after, ..GroupDefinition::default() };
                table.groups.entry(group.clone()).or_insert(kept);
            }
        }
    }
    Ok(all)
}

/// The steps that remove what has no table: groups, then addresses, then principals.
fn removals(sides: Sides<'_>, listed: &[Address]) -> Result<Vec<Step>> {
    let Sides { wanted, present } = sides;
    let mut steps = Vec::new();
    let empty = AddressDefinition::default();
    for (name, has) in &present.addresses {
        let address = parse_address(name)?;
        let table = wanted.addresses.get(name).or(address.is_wildcard().then_some(&empty));
        let Some(table) = table else { continue };
        for group in has.groups.keys().filter(|group| !table.groups.contains_key(*group)) {
            // The group of a wildcard that the principal cannot see belongs to another one.
            let is_foreign = has.default_groups.contains(group)
                && groups_above(present, &address, group).is_empty();
            if !is_foreign {
                steps.push(Step::Group(address.clone(), parse_group(group)?, GroupAction::Remove));
            }
        }
    }
    for address in listed {
        if !address.is_wildcard() && !address.is_dead_letter() && !is_meant(sides, address) {
            steps.push(Step::Address(address.clone(), AddressAction::Remove));
        }
    }
    for name in present.principals.keys().filter(|name| !wanted.principals.contains_key(*name)) {
        steps.push(Step::Access(principals::parse_name(name)?, AccessAction::Remove));
    }
    Ok(steps)
}

/// Whether the file names `address` or its dead letters, or gives or has given it the group of a
/// wildcard.
fn is_meant(Sides { wanted, present }: Sides<'_>, address: &Address) -> bool {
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
