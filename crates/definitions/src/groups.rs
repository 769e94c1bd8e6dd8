//! The steps for one group of a file: at its address, or at its wildcard and the addresses below.

use swarmmq_admin::group::{ControlChange, Lifetime};
use swarmmq_protocol::{id::Address, time::format_duration};

use crate::{
    error::{Error, Result, parse_address, parse_group},
    file::{AddressDefinition, Definitions, GroupDefinition, Sides},
    options::Options,
    step::{GroupAction, Start, Step},
    values,
    wildcards::{groups_above, tables_below},
};

/// The steps for the table `defined`, which is that of `group` at `address` on the wanted side.
pub(crate) fn steps(
    sides: Sides<'_>,
    address: &Address,
    group: &str,
    defined: &GroupDefinition,
    options: Options<'_>,
) -> Result<Vec<Step>> {
    let about = |error: Error, at: &Address| error.about(format!("group {group} of {at}"));
    let name = parse_group(group).map_err(|error| about(error, address))?;
    check(sides, address, group, defined).map_err(|error| about(error, address))?;
    let mut addresses = addresses_below(sides, address, group, defined)?;
    addresses.push(address.clone());
    let mut steps = Vec::new();
    for at in addresses {
        let has = existing(sides.present, &at, group);
        for action in actions(defined, has, options).map_err(|error| about(error, &at))? {
            steps.push(Step::Group(at.clone(), name.clone(), action));
        }
    }
    Ok(steps)
}

/// Refuses what the cluster would refuse after earlier steps have run.
fn check(sides: Sides<'_>, address: &Address, name: &str, group: &GroupDefinition) -> Result<()> {
    let has_per_key = group.per_key.is_some_and(|limit| limit > 0 || address.is_wildcard());
    if address.is_wildcard() && (group.rate.is_some() || has_per_key) {
        return Err(Error::invalid("a wildcard has no rate or per-key; give them to each address"));
    }
    if !address.is_wildcard() && group.future_only {
        return Err(Error::invalid("only a wildcard has future-only"));
    }
    let Some(at) = temporary_at(sides.present, address, name, group) else { return Ok(()) };
    let hint = "use another name, or stop its consumers and wait until `swarmmq group ls` no longer lists it";
    Err(Error::conflict(format!("{at} has a temporary group of this name"), hint))
}

/// An address that is to get the group, and has a temporary one of the same name.
fn temporary_at(
    present: &Definitions,
    address: &Address,
    name: &str,
    group: &GroupDefinition,
) -> Option<Address> {
    let has_temporary = |table: &AddressDefinition| table.temporary.contains(name);
    if present.addresses.get(address.as_str()).is_some_and(has_temporary) {
        return Some(address.clone());
    }
    if !address.is_wildcard() || group.future_only {
        return None;
    }
    let tables = tables_below(present, address).filter(|(_, table)| has_temporary(table));
    tables.filter_map(|(at, _)| Address::parse_any(at).ok()).find(|at| address.matches(at))
}

/// The addresses that get the group of a wildcard, because no nearer table defines it for them.
fn addresses_below(
    Sides { wanted, present }: Sides<'_>,
    wildcard: &Address,
    group: &str,
    defined: &GroupDefinition,
) -> Result<Vec<Address>> {
    let mut addresses = Vec::new();
    if !wildcard.is_wildcard() || defined.future_only {
        return Ok(addresses);
    }
    let is_new = |name: &String| !present.addresses.contains_key(name);
    let new = tables_below(wanted, wildcard).filter(|(name, _)| is_new(name));
    for (name, _) in tables_below(present, wildcard).chain(new) {
        let address = parse_address(name)?;
        let has_own =
            wanted.addresses.get(name).is_some_and(|table| table.groups.contains_key(group));
        let above = groups_above(wanted, &address, group);
        let nearest = above.into_iter().find(|table| !table.future_only);
        if !has_own && nearest.is_some_and(|nearest| std::ptr::eq(nearest, defined)) {
            addresses.push(address);
        }
    }
    Ok(addresses)
}

/// The group that an address has, or inherits when it is created.
fn existing<'a>(
    present: &'a Definitions,
    address: &Address,
    group: &str,
) -> Option<&'a GroupDefinition> {
    match present.addresses.get(address.as_str()) {
        Some(has) => has.groups.get(group),
        None => groups_above(present, address, group).first().copied(),
    }
}

fn actions(
    wanted: &GroupDefinition,
    has: Option<&GroupDefinition>,
    options: Options<'_>,
) -> Result<Vec<GroupAction>> {
    let expire_after = wanted.expire_after.as_deref().map(values::expire_after).transpose();
    let expire_after = expire_after.map_err(Error::invalid)?;
    let mut actions = Vec::new();
    match has {
        Some(has) if expire_after.map(format_duration) != has.expire_after => {
            let lifetime = Some(expire_after.map_or(Lifetime::Permanent, Lifetime::Idle));
            actions.push(GroupAction::Set(ControlChange { lifetime, ..ControlChange::default() }));
        }
        Some(_) => {}
        None => {
            let from = start(wanted, options)?;
            actions.push(GroupAction::Create {
                from,
                expire_after,
                future_only: wanted.future_only,
            });
        }
    }
    let has_rate = has.map(GroupDefinition::rate).transpose()?.flatten().unwrap_or_default();
    let has_per_key = has.and_then(|has| has.per_key).unwrap_or(0);
    let limits = ControlChange {
        rate_limit: wanted.rate()?.filter(|rate| *rate != has_rate),
        key_limit: wanted.per_key.filter(|limit| *limit != has_per_key),
        ..ControlChange::default()
    };
    if limits != ControlChange::default() {
        actions.push(GroupAction::Set(limits));
    }
    Ok(actions)
}

fn start(group: &GroupDefinition, options: Options<'_>) -> Result<Option<Start>> {
    let Some(text) = group.start() else { return Ok(None) };
    if group.future_only {
        return Err(Error::invalid("from cannot be used with future-only"));
    }
    let at = (options.parse_start)(text).map_err(Error::invalid)?;
    Ok(Some(Start { text: text.to_owned(), at }))
}
