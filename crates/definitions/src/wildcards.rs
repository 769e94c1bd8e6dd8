//! Finds the wildcards above an address and the addresses below a wildcard, without a walk over all
//! tables.

use std::ops::Bound;

use swarmmq_protocol::id::Address;

use crate::file::{AddressDefinition, Definitions, GroupDefinition};

/// The wildcards that stand for an address or are wider than it, the nearest first.
pub fn wildcards_above(address: &Address) -> Vec<String> {
    if address.is_dead_letter() {
        return Vec::new();
    }
    let text = address.as_str();
    let ends = text.rmatch_indices('.').map(|(at, _)| at + 1).chain([0]);
    let all = ends.map(|end| format!("{}>", &text[..end]));
    all.filter(|wildcard| wildcard != text).collect()
}

/// This group of the nearest wildcard that stands for an address and has it, then of wider ones.
pub(crate) fn groups_above<'a>(
    all: &'a Definitions,
    address: &Address,
    group: &str,
) -> Vec<&'a GroupDefinition> {
    if address.is_reserved() {
        return Vec::new();
    }
    let wildcards = wildcards_above(address);
    wildcards.iter().filter_map(|name| all.addresses.get(name)?.groups.get(group)).collect()
}

/// The tables whose names begin as that of `wildcard` does, which are neighbours.
pub(crate) fn tables_below<'a>(
    all: &'a Definitions,
    wildcard: &'a Address,
) -> impl Iterator<Item = (&'a String, &'a AddressDefinition)> {
    let prefix = wildcard.wildcard_prefix().expect("callers pass a wildcard");
    let later = all.addresses.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
    later.take_while(move |(name, _)| name.starts_with(prefix))
}
