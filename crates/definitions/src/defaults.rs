//! What a file means by its silence.
//!
//! A table is whole: a line that it lacks has its default. An address without a table follows its
//! wildcards in the settings that it has not set itself.

use std::collections::BTreeMap;

use swarmmq_admin::own_settings::SettingNames;
use swarmmq_protocol::id::Address;

use crate::{
    file::{AddressDefinition, Definitions, PrincipalDefinition, Scalar, Sides},
    wildcards::wildcards_above,
};

/// Settings that dead letters have of their own, and never take from their address.
const OWN_OF_DEAD_LETTERS: [&str; 2] = ["min-age", "max-age"];

/// Values of settings by their names.
type Lines = BTreeMap<String, Scalar>;

/// The wanted side, with a line for each value that has to return to its default.
pub(crate) fn complete(sides: Sides<'_>) -> Definitions {
    let Sides { wanted, present } = sides;
    let mut all = wanted.clone();
    if let Some(settings) = &mut all.settings {
        for (name, default) in &present.changed_defaults {
            settings.entry(name.clone()).or_insert_with(|| default.clone());
        }
    }
    for (name, table) in &mut all.addresses {
        table.inherited = inherited_lines(sides, name, table);
    }
    // Dead letters follow their address, which sorts before them.
    for (name, has) in present.addresses.iter().filter(|(name, _)| !name.ends_with('>')) {
        let lines = returning_lines(Sides { wanted: &all, present }, name, has);
        add_lines(&mut all, name, lines);
    }
    for name in wanted.addresses.keys().filter(|name| !present.addresses.contains_key(*name)) {
        add_lines(&mut all, name, lines_of_new_address(sides, name));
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

/// Looks up the settings that an address or a wildcard of a completed file has after `apply`.
pub(crate) fn values_after<'a>(
    sides: Sides<'a>,
    name: &str,
) -> impl Fn(&str) -> Option<&'a Scalar> + use<'a> {
    let wanted = sides.wanted.addresses.get(name);
    // A wildcard loses the lines that its table lacks.
    let kept = sides.present.addresses.get(name).filter(|_| !name.ends_with('>'));
    let defaults = Defaults::of(sides, name);
    move |key| {
        let own = wanted.into_iter().chain(kept).find_map(|table| table.settings.get(key));
        own.or_else(|| defaults.value(key))
    }
}

fn add_lines(all: &mut Definitions, name: &str, lines: Lines) {
    if lines.is_empty() {
        return;
    }
    let table = all.addresses.entry(name.to_owned()).or_default();
    table.added = SettingNames::of(lines.keys().map(String::as_str));
    table.settings.extend(lines);
}

/// The lines of a table that are not its address's own. An export names every setting, so there a
/// line does not show that the address has set it: only a value other than the default does.
fn inherited_lines(sides: Sides<'_>, name: &str, table: &AddressDefinition) -> SettingNames {
    if SettingNames::of(table.settings.keys().map(String::as_str)) != SettingNames::ALL {
        return SettingNames::default();
    }
    let Some(has) = sides.present.addresses.get(name) else { return SettingNames::ALL };
    let defaults = Defaults::of(sides, name);
    let changed =
        table.settings.iter().filter(|(key, value)| has.settings.get(*key) != Some(*value));
    let to_default = changed.filter(|(key, value)| defaults.value(key) == Some(*value));
    SettingNames::of(to_default.map(|(key, _)| key.as_str()))
}

/// The settings of an existing address that the file lacks, and that change or stop being its own.
fn returning_lines(sides: Sides<'_>, name: &str, has: &AddressDefinition) -> Lines {
    let table = sides.wanted.addresses.get(name);
    let defaults = Defaults::of(sides, name);
    let mut lines = Lines::new();
    for (key, value) in &has.settings {
        let is_own = has.own.contains(key);
        let returns = match table {
            Some(table) => !table.settings.contains_key(key),
            None => !is_own && has.defaults.get(key) == Some(value) && !name.ends_with(".dlq"),
        };
        if returns
            && let Some(default) = defaults.value(key)
            && (default != value || is_own)
        {
            lines.insert(key.clone(), default.clone());
        }
    }
    lines
}

/// Wildcards change last, so a new address names what those of the file are to give it.
fn lines_of_new_address(sides: Sides<'_>, name: &str) -> Lines {
    let mut lines = Lines::new();
    if name.ends_with('>') {
        return lines;
    }
    let own = &sides.wanted.addresses[name].settings;
    let defaults = Defaults::of(sides, name);
    for wildcard in &defaults.wildcards {
        let Some(wanted) = wildcard.wanted else { continue };
        let tables = [Some(wanted), wildcard.present].into_iter().flatten();
        let keys = tables.flat_map(|table| table.settings.keys());
        for key in keys.filter(|key| !own.contains_key(*key)) {
            lines.extend(defaults.value(key).map(|value| (key.clone(), value.clone())));
        }
    }
    lines
}

/// The tables of one wildcard.
struct Wildcard<'a> {
    wanted: Option<&'a AddressDefinition>,
    present: Option<&'a AddressDefinition>,
}

/// The tables that the defaults of one address come from after `apply`.
struct Defaults<'a> {
    /// The nearest first.
    wildcards: Vec<Wildcard<'a>>,
    /// For dead letters: the wanted table of their address.
    base: Option<&'a AddressDefinition>,
    /// The address as it is now.
    present: Option<&'a AddressDefinition>,
}

impl<'a> Defaults<'a> {
    fn of(Sides { wanted, present }: Sides<'a>, name: &str) -> Self {
        // An invalid name is reported when its table is planned.
        let above = Address::parse_any(name).map(|address| wildcards_above(&address));
        let tables = |name: String| Wildcard {
            wanted: wanted.addresses.get(&name),
            present: present.addresses.get(&name),
        };
        Self {
            wildcards: above.into_iter().flatten().map(tables).collect(),
            base: name.strip_suffix(".dlq").and_then(|base| wanted.addresses.get(base)),
            present: present.addresses.get(name),
        }
    }

    /// The value of the nearest wildcard that has one, or for dead letters that of their address.
    fn value(&self, key: &str) -> Option<&'a Scalar> {
        let base = self.base.filter(|_| !OWN_OF_DEAD_LETTERS.contains(&key));
        let wildcards = self.wildcards.iter();
        let after_apply = wildcards.clone().filter_map(|tables| tables.wanted.or(tables.present));
        let given = base.into_iter().chain(after_apply).find_map(|table| table.settings.get(key));
        // Wildcards that the principal cannot see show in the defaults of the widest visible one.
        let widest_first = wildcards.rev().filter_map(|tables| tables.present);
        given.or_else(|| widest_first.chain(self.present).find_map(|table| table.defaults.get(key)))
    }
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
