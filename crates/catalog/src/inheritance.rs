//! The groups that an address has from its creation on: those of the wildcards that stand for it,
//! or the one of a reply address.
//!
//! Invariant: such a group has the revision of its address, and a shard creates it before any other
//! group. So no message is settled by all groups before it has had that message.

use swarmmq_admin::group::Lifetime;
use swarmmq_protocol::{
    id::{Address, GroupName, ReplyParts},
    limits::WILDCARD_GROUPS_MAX,
    time::WallTime,
};
use swarmmq_queues::settings::Start;

use crate::{
    Catalog, Definition, Entry,
    expiry::{Activity, Expiry},
};

impl Entry {
    /// The groups that were created with the address, and still exist.
    pub fn inherited(&self) -> impl Iterator<Item = GroupName> {
        let groups = self.groups.iter().filter(|(_, group)| group.revision == self.revision);
        groups.map(|(name, _)| name.clone())
    }
}

impl Catalog {
    /// Defines the groups of a new address.
    pub(crate) fn inherit_groups(&mut self, time: WallTime, address: &Address) {
        let mut groups = Vec::new();
        for wildcard in wildcards_above(address).filter(|wildcard| wildcard.matches(address)) {
            let names = self.addresses.get(&wildcard).into_iter().flat_map(|it| it.groups.keys());
            groups.extend(names.map(|name| (name.clone(), self.lifetime(&wildcard, name))));
        }
        if address.reply_parts().is_some() {
            let name = GroupName::parse(ReplyParts::GROUP).expect("a constant");
            groups.push((name, Lifetime::Temporary));
        }
        let entry = self.addresses.get_mut(address).expect("the caller has inserted it");
        // Of groups with one name, that of the longest wildcard comes last and counts.
        for (name, lifetime) in groups {
            entry.groups.insert(name.clone(), Definition::new(entry.revision, Start::Oldest));
            let of = (address.clone(), Some(name));
            self.expiring.remove(&of);
            if lifetime != Lifetime::Permanent {
                self.expiring.insert(of, Expiry { lifetime, usage: Activity::Idle(time) });
            }
        }
    }

    /// Whether `address` is a wildcard that can have no further group, because a new address might
    /// inherit too many. Cost: O(addresses) for a wildcard.
    pub(crate) fn is_crowded(&self, address: &Address) -> bool {
        let Some(own) = address.wildcard_prefix() else { return false };
        let overlaps = |other: &Address| {
            other.wildcard_prefix().is_some_and(|it| it.starts_with(own) || own.starts_with(it))
        };
        let overlapping = self.addresses.iter().filter(|(other, _)| overlaps(other));
        overlapping.map(|(_, entry)| entry.groups.len()).sum::<usize>() >= WILDCARD_GROUPS_MAX
    }
}

/// `>`, `a.>` and `a.b.>` for `a.b.c`.
fn wildcards_above(address: &Address) -> impl Iterator<Item = Address> {
    let text = address.as_str();
    let ends = [0].into_iter().chain(text.match_indices('.').map(|(at, _)| at + 1));
    ends.filter_map(|end| Address::parse_any(&format!("{}>", &text[..end])).ok())
}
