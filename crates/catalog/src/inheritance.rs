//! The settings and the groups that an address has from its creation on: those of the wildcards
//! that stand for it, or the one group of a reply address.
//!
//! Invariant: such a group has the revision of its address, and a shard creates it before any other
//! group. So no message is settled by all groups before it has had that message.

use std::ops::Bound;

use swarmmq_admin::{address, group::Lifetime, own_settings::OwnSettingsChange};
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, ReplyParts},
    limits::WILDCARD_GROUPS_MAX,
    order::Order,
    principal::PrincipalName,
    shard_set::ShardSet,
    time::WallTime,
};
use swarmmq_queues::{
    outcome::Outcome,
    settings::{Settings, Start},
    share::Share,
};

use crate::{
    Catalog, Definition, Entry,
    access::Owned,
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
    /// The settings that `address` would begin with. The longest wildcard with a value counts; for
    /// a wildcard, the longest above it. Dead letters follow their address.
    pub fn defaults(&self, address: &Address) -> Settings {
        if address.is_dead_letter() {
            let base = self.addresses.get(&address.base());
            return base.map(|it| it.settings.for_dead_letters()).unwrap_or_default();
        }
        Self::defaults_with(address, |wildcard| self.presets.get(wildcard))
    }

    /// The same for an address or a wildcard, if wildcards had these settings.
    pub fn defaults_with<'a>(
        address: &Address,
        preset: impl Fn(&Address) -> Option<&'a address::Settings>,
    ) -> Settings {
        let above =
            wildcards_above(address).filter(|it| it != address && address.reply_parts().is_none());
        above.filter_map(|it| preset(&it)).fold(Settings::default(), |all, it| all.changed(it))
    }

    /// Applies [`CatalogEvent::WildcardSet`](crate::event::CatalogEvent::WildcardSet).
    pub(crate) fn preset(
        &mut self,
        time: WallTime,
        wildcard: &Address,
        settings: &address::Settings,
    ) -> Outcome {
        if *settings == address::Settings::default() {
            self.presets.remove(wildcard);
            self.drop_if_empty(wildcard);
            return Outcome::Done;
        }
        if !self.addresses.contains_key(wildcard) {
            let layout = (Order::Total, ShardSet::first(1));
            let outcome = self.make_address(time, wildcard, layout, &Settings::default());
            if outcome != Outcome::Done {
                return outcome;
            }
        }
        self.presets.insert(wildcard.clone(), settings.clone());
        Outcome::Done
    }

    /// Records which settings an address has set itself.
    pub(crate) fn change_own_settings(&mut self, change: &OwnSettingsChange) -> Outcome {
        if !self.addresses.contains_key(&change.address) || change.address.is_dead_letter() {
            return Outcome::Refused(Code::NoSuchAddress);
        }
        let before = self.own_settings.remove(&change.address).unwrap_or_default();
        let after = before.difference(change.inherited).union(change.own);
        if !after.is_empty() {
            self.own_settings.insert(change.address.clone(), after);
        }
        Outcome::Done
    }

    /// The groups that a new address would inherit from wildcards, and their lifetimes.
    pub fn inheritance(&self, address: &Address) -> impl Iterator<Item = (GroupName, Lifetime)> {
        let above = wildcards_above(address).filter(|wildcard| wildcard.matches(address));
        above.flat_map(move |wildcard| {
            let names = self.addresses.get(&wildcard).into_iter().flat_map(|it| it.groups.keys());
            names.map(move |name| (name.clone(), self.lifetime(&wildcard, name)))
        })
    }

    /// Defines the groups of a new address.
    pub(crate) fn inherit_groups(&mut self, time: WallTime, address: &Address) {
        let mut groups = Vec::from_iter(self.inheritance(address));
        if address.reply_parts().is_some() {
            let name = GroupName::parse(ReplyParts::GROUP).expect("a constant");
            groups.push((name, Lifetime::Temporary));
        }
        groups.iter().for_each(|(name, _)| self.close_like_wildcard(address, name));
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

    /// Whether `address` is a wildcard that can have no further group of `creator`, because a new
    /// address might inherit too many, or more than the share of that principal. `None`: of root.
    /// Cost: O(addresses below it) for a wildcard.
    pub(crate) fn is_crowded(&self, address: &Address, creator: Option<&PrincipalName>) -> bool {
        let Some(prefix) = address.wildcard_prefix() else { return false };
        let from = self.addresses.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let below = from.map(|(it, _)| it).take_while(|it| it.as_str().starts_with(prefix));
        below.filter(|it| it.is_wildcard()).chain([address]).any(|longest| {
            let mut share =
                Share { max: WILDCARD_GROUPS_MAX as u64, used: 0, own: creator.map(|_| 0) };
            for wildcard in wildcards_above(longest) {
                for name in
                    self.addresses.get(&wildcard).into_iter().flat_map(|it| it.groups.keys())
                {
                    let owner =
                        self.access.owners.get(&Owned::Group(wildcard.clone(), name.clone()));
                    share = share.plus((owner == creator).into(), 1);
                }
            }
            !share.has_capacity()
        })
    }
}

/// `>`, `a.>` and `a.b.>` for `a.b.c`.
pub(crate) fn wildcards_above(address: &Address) -> impl Iterator<Item = Address> {
    let text = address.as_str();
    let ends = [0].into_iter().chain(text.match_indices('.').map(|(at, _)| at + 1));
    ends.filter_map(|end| Address::parse_any(&format!("{}>", &text[..end])).ok())
}
