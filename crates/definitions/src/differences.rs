//! The steps that give a cluster what a completed file defines, in an order that loses no message.

use std::{cmp::Reverse, collections::BTreeSet};

use swarmmq_admin::{address::Settings, own_settings::SettingNames};
use swarmmq_protocol::{frame::StartAt, id::Address, order::Order};

use crate::{
    address_settings::{names, options, parsed},
    cluster_settings,
    error::{Error, Result, parse_address},
    file::{AddressDefinition, Sides},
    groups,
    options::Options,
    principals,
    step::{AddressAction, GroupAction, Step},
    values,
};

/// The steps from the present side to the wanted one. None of them removes.
pub(crate) fn steps(sides: Sides<'_>, options: Options<'_>) -> Result<Vec<Step>> {
    let Sides { wanted, present } = sides;
    let mut steps = Vec::new();
    for (name, value) in wanted.settings.iter().flatten() {
        let setting = cluster_settings::parsed(name, &value.to_string())?;
        let has = present.settings.as_ref().and_then(|all| all.get(name));
        if has.is_none_or(|has| has.to_string() != setting.value()) {
            steps.push(Step::Setting(setting));
        }
    }
    // The widest wildcards come last, so that a group begins where its nearest definition says.
    let mut tables = Vec::from_iter(&wanted.addresses);
    tables.sort_by_key(|(name, _)| name.ends_with('>').then_some(Reverse(name.len())));
    let mut changed = BTreeSet::new();
    for (name, table) in tables {
        let address = parse_address(name)?;
        let base = address.base();
        // Dead letters can follow a change of their address, so what they have now says nothing.
        let has = present.addresses.get(name).filter(|_| !changed.contains(&base));
        let action = address_action(&address, table, has).map_err(|error| error.about(name))?;
        if let Some(action) = action {
            changed.insert(address.clone());
            steps.push(Step::Address(address.clone(), action));
        }
        if [wanted, present].iter().all(|side| !side.addresses.contains_key(base.as_str())) {
            return Err(Error::invalid(format!("there is no address {base}")).about(name));
        }
        for (group, defined) in &table.groups {
            steps.extend(groups::steps(sides, &address, group, defined, options)?);
        }
    }
    put_in_order(&mut steps);
    for (name, table) in &wanted.principals {
        let planned = principals::steps(sides, name, table, options);
        steps.extend(planned.map_err(|error| error.about(name))?);
    }
    Ok(steps)
}

fn address_action(
    address: &Address,
    wanted: &AddressDefinition,
    has: Option<&AddressDefinition>,
) -> Result<Option<AddressAction>> {
    let settings = changed_settings(wanted, has)?;
    let order = checked_order(address, wanted, has)?;
    if let Some(count) = wanted.shards {
        check_shards(count, address, order, has)?;
    }
    let changed = names(&settings);
    if address.is_wildcard() {
        let lines = has.iter().flat_map(|has| has.settings.keys());
        let lifted = lines.filter(|name| !wanted.settings.contains_key(*name));
        let reset = SettingNames::of(lifted.map(String::as_str));
        let is_changed = !changed.union(reset).is_empty();
        return Ok(is_changed.then_some(AddressAction::SetWildcard { settings, reset }));
    }
    let inherited = match address.is_dead_letter() {
        true => SettingNames::default(),
        false => changed.intersection(wanted.added.union(wanted.inherited)),
    };
    if has.is_some() || address.is_reserved() || address.is_dead_letter() {
        return Ok((!changed.is_empty()).then_some(AddressAction::Set { settings, inherited }));
    }
    let settings = Settings { shards: wanted.shards, ..settings };
    Ok(Some(AddressAction::Create { order, settings, inherited }))
}

/// The settings that get another value, or stop being the address's own.
fn changed_settings(
    wanted: &AddressDefinition,
    has: Option<&AddressDefinition>,
) -> Result<Settings> {
    let disowned = has.map(|has| has.own).unwrap_or_default().intersection(wanted.added);
    let kept = |name: &str| has?.settings.get(name).filter(|_| !disowned.contains(name));
    let differing = wanted.settings.iter().filter(|(name, value)| kept(name) != Some(*value));
    let given = parsed(differing.map(|(name, value)| (name.as_str(), value.to_string())));
    // One value can be written in several ways, such as 60s and 1m.
    let mut changed = options(&given.map_err(Error::invalid)?);
    changed.retain(|(name, value)| kept(name).is_none_or(|kept| kept.to_string() != *value));
    parsed(changed).map_err(Error::invalid)
}

fn checked_order(
    address: &Address,
    wanted: &AddressDefinition,
    has: Option<&AddressDefinition>,
) -> Result<Option<Order>> {
    let Some(order) = &wanted.order else { return Ok(None) };
    if address.is_reserved() {
        return Err(Error::invalid("a wildcard has only settings and groups"));
    }
    if let Some(has) = has.and_then(|has| has.order.as_ref())
        && has != order
    {
        return Err(fixed(format!("it has order {has}, which cannot be changed")));
    }
    values::order(order).map(Some).map_err(Error::invalid)
}

fn check_shards(
    count: u32,
    address: &Address,
    order: Option<Order>,
    has: Option<&AddressDefinition>,
) -> Result<()> {
    if address.is_reserved() || address.is_dead_letter() {
        return Err(Error::invalid("wildcards and dead letters have no shards of their own"));
    }
    let is_total = order.is_none_or(|order| order == Order::Total);
    match has.map(|has| has.shards.unwrap_or(1)) {
        Some(has) if has != count => {
            Err(fixed(format!("it has shards = {has}, which cannot be changed")))
        }
        None if count == 0 || count > 1 && is_total => Err(Error::invalid(
            "an address has at least one shard, and with order total exactly one",
        )),
        _ => Ok(()),
    }
}

fn fixed(message: String) -> Error {
    Error::conflict(message, "change the file, or remove that by hand first")
}

/// When a step runs. Groups that get a backlog come before any step that could delete it, or fail
/// and leave it to another group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    SettingsAndNewAddresses,
    GroupsFromTheStart,
    ChangedAddresses,
    /// The earliest time first.
    GroupsFromTime(u64),
    GroupsFromPosition(u64),
    OtherGroups,
    /// Last, so that a repetition still knows which addresses follow them. The shortest name first.
    ChangedWildcards(usize),
}

/// Sorts the steps by their ranks, and creates each group once.
fn put_in_order(steps: &mut Vec<Step>) {
    let mut created = BTreeSet::new();
    steps.retain(|step| match step {
        Step::Group(address, group, GroupAction::Create { .. }) => {
            created.insert((address.clone(), group.clone()))
        }
        _ => true,
    });
    steps.sort_by_cached_key(rank);
}

fn rank(step: &Step) -> Rank {
    match step {
        Step::Group(address, _, GroupAction::Create { from: Some(from), .. })
            if !address.is_wildcard() =>
        {
            match from.at {
                StartAt::Oldest => Rank::GroupsFromTheStart,
                StartAt::Time(time) => Rank::GroupsFromTime(time.0),
                StartAt::Position(mark) => Rank::GroupsFromPosition(mark.first_offset()),
                StartAt::End => Rank::OtherGroups,
            }
        }
        Step::Group(..) => Rank::OtherGroups,
        Step::Address(_, AddressAction::Set { .. }) => Rank::ChangedAddresses,
        Step::Address(wildcard, AddressAction::SetWildcard { .. }) => {
            Rank::ChangedWildcards(wildcard.as_str().len())
        }
        Step::Setting(_) | Step::Address(..) | Step::Access(..) => Rank::SettingsAndNewAddresses,
        Step::KeepRecords(..) | Step::Schedule(..) => unreachable!("they are planned afterwards"),
    }
}
