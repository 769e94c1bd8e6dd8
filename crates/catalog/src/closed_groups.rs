//! Which principals a group is open to.
//!
//! A group that a rule names is open only to principals with such a rule. Any other is closed to
//! all but its creator, if that was no administrator of the address. Groups from before data format
//! 4 have no such creator. Not here: the verbs that a request needs.

use std::{collections::BTreeMap, ops::Bound};

use swarmmq_admin::{
    access::{Pattern, Rules, Verb},
    format,
};
use swarmmq_codec::record;
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName},
    principal::PrincipalName,
};
use swarmmq_queues::outcome::Outcome;

use crate::{Catalog, access::Owned, inheritance::wildcards_above};

record! {
    /// The groups that are closed to all principals but the one that has created them.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct ClosedGroups {
        /// An address without such a group has no entry.
        creators: BTreeMap<Address, BTreeMap<GroupName, PrincipalName>>,
        /// [`Catalog::revision`] when the latest one was closed. 0: there is none.
        closed_at: u64,
    }
}

/// Why a principal cannot use a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Barrier {
    /// Its own rules for the address name other groups.
    Confined,
    /// A rule of another principal names the group.
    Named,
    /// Another principal has created the group.
    Created,
}

impl ClosedGroups {
    /// Whether no group is closed by its creator.
    pub fn is_empty(&self) -> bool {
        self.creators.is_empty()
    }

    /// Changes whenever a group is closed.
    pub fn closed_at(&self) -> u64 {
        self.closed_at
    }

    /// The groups after `after`, in order, each with the principal that it is open to.
    pub fn after<'a>(
        &'a self,
        after: Option<&'a (Address, GroupName)>,
    ) -> impl Iterator<Item = (&'a Address, &'a GroupName, &'a PrincipalName)> {
        let first = after.map_or(Bound::Unbounded, |(address, _)| Bound::Included(address));
        let addresses = self.creators.range::<Address, _>((first, Bound::Unbounded));
        let all = addresses.flat_map(|(at, groups)| groups.iter().map(move |it| (at, it.0, it.1)));
        all.filter(move |(at, group, _)| after.is_none_or(|it| (*at, *group) > (&it.0, &it.1)))
    }

    /// The creators of `group` at the addresses of a wildcard. None for another address.
    fn creators_below<'a>(
        &'a self,
        wildcard: &'a Address,
        group: &'a GroupName,
    ) -> impl Iterator<Item = &'a PrincipalName> {
        let below = wildcard.wildcard_prefix().into_iter().flat_map(|prefix| {
            let later = self.creators.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
            later.take_while(move |(address, _)| address.as_str().starts_with(prefix))
        });
        below.filter(|(at, _)| wildcard.matches(at)).filter_map(|(_, groups)| groups.get(group))
    }

    fn creator(&self, address: &Address, group: &GroupName) -> Option<&PrincipalName> {
        self.creators.get(address)?.get(group)
    }

    fn close(&mut self, address: &Address, group: &GroupName, by: PrincipalName, revision: u64) {
        self.creators.entry(address.clone()).or_default().insert(group.clone(), by);
        self.closed_at = revision;
    }

    pub(crate) fn remove_group(&mut self, address: &Address, group: &GroupName) {
        let Some(groups) = self.creators.get_mut(address) else { return };
        groups.remove(group);
        if groups.is_empty() {
            self.remove_address(address);
        }
    }

    pub(crate) fn remove_address(&mut self, address: &Address) {
        self.creators.remove(address);
        if self.is_empty() {
            self.closed_at = 0;
        }
    }
}

impl Catalog {
    /// What keeps the principal `name` with `rules` from a group, which need not exist yet.
    /// Cost: O(rules that name a group of this name), and for a wildcard O(its closed groups).
    pub fn barrier(
        &self,
        name: &str,
        rules: &Rules,
        address: &Address,
        group: &GroupName,
    ) -> Option<Barrier> {
        if rules.name_group(address.as_str(), group) {
            return None;
        }
        if rules.groups_at(address.as_str()).next().is_some() {
            return Some(Barrier::Confined);
        }
        // New addresses inherit the group of a wildcard, with the lifetime that its creator chose.
        let is_inherited_by = |pattern: &Pattern| {
            address.wildcard_prefix().is_some_and(|prefix| pattern.as_str().starts_with(prefix))
                && !rules.name_group(pattern.as_str(), group)
        };
        let mut patterns = self.access.named_groups().get(group).into_iter().flatten();
        if patterns.any(|pattern| pattern.covers(address.as_str()) || is_inherited_by(pattern)) {
            return Some(Barrier::Named);
        }
        let creator = match self.group(address, group) {
            Some(_) => self.closed_groups.creator(address, group),
            None => self.creator_at_wildcard(address, group),
        };
        let mut creators =
            creator.into_iter().chain(self.closed_groups.creators_below(address, group));
        creators.any(|creator| creator.as_str() != name).then_some(Barrier::Created)
    }

    /// Whether a group is closed to others, and the principal `name` with `rules` may settle in it.
    pub fn is_own_group(
        &self,
        name: &str,
        rules: &Rules,
        address: &Address,
        group: &GroupName,
    ) -> bool {
        let is_closed = rules.name_group(address.as_str(), group)
            || self.closed_groups.creator(address, group).is_some();
        is_closed
            && rules.allow_in_group(Verb::Settle, address.as_str(), group)
            && self.barrier(name, rules, address, group).is_none()
    }

    /// Closes a group as if the principal `name` had created it.
    pub(crate) fn give_group(
        &mut self,
        address: &Address,
        group: &GroupName,
        name: &PrincipalName,
    ) -> Outcome {
        if self.group(address, group).is_none() {
            return Outcome::Refused(Code::NoSuchGroup);
        }
        if !self.access.principals.contains_key(name) {
            return Outcome::Refused(Code::NoSuchPrincipal);
        }
        self.revision += 1;
        self.closed_groups.close(address, group, name.clone(), self.revision);
        Outcome::Done
    }

    /// Whether `address` has a group with a barrier for that principal, or a rule names one.
    /// Cost: O(groups of the address + rules that name a group).
    pub fn has_barrier(&self, name: &str, rules: &Rules, address: &Address) -> bool {
        let created = self.closed_groups.creators.get(address).into_iter().flat_map(BTreeMap::keys);
        let covers = |pattern: &Pattern| pattern.covers(address.as_str());
        let named = self.access.named_groups().iter().filter(|(_, at)| at.iter().any(covers));
        let mut groups = created.chain(named.map(|(group, _)| group));
        rules.groups_at(address.as_str()).next().is_some()
            || groups.any(|group| self.barrier(name, rules, address, group).is_some())
    }

    /// Whether the principal `name` has created an existing group, or has a rule that names it.
    pub fn is_group_of(&self, name: &PrincipalName, address: &Address, group: &GroupName) -> bool {
        let principal = self.access.principals.get(name);
        let owned = Owned::Group(address.clone(), group.clone());
        principal.is_some_and(|principal| principal.rules.name_group(address.as_str(), group))
            || self.closed_groups.creator(address, group) == Some(name)
            || self.access.owners.get(&owned) == Some(name)
    }

    /// The longest wildcard above `address` that has `group`.
    fn wildcard_with(&self, address: &Address, group: &GroupName) -> Option<Address> {
        let above = wildcards_above(address).filter(|wildcard| wildcard.matches(address));
        above.filter(|wildcard| self.group(wildcard, group).is_some()).last()
    }

    fn creator_at_wildcard(&self, address: &Address, group: &GroupName) -> Option<&PrincipalName> {
        self.closed_groups.creator(&self.wildcard_with(address, group)?, group)
    }

    /// Closes a new group if it is part of the closed group of a wildcard.
    pub(crate) fn close_like_wildcard(&mut self, address: &Address, group: &GroupName) {
        if let Some(creator) = self.creator_at_wildcard(address, group).cloned() {
            self.closed_groups.close(address, group, creator, self.revision);
        }
    }

    /// Closes a group that the principal `name` has just created, unless it administrates the
    /// address, or a wildcard decides.
    pub(crate) fn close_for(&mut self, name: &PrincipalName, address: &Address, group: &GroupName) {
        let is_admin =
            self.access.principals[name].rules.allows(Verb::Admin, Some(address.as_str()));
        if self.members.format >= format::FOURTH
            && !is_admin
            && self.wildcard_with(address, group).is_none()
        {
            self.closed_groups.close(address, group, name.clone(), self.revision);
        }
    }

    /// Opens the groups of principals that were removed, so that a later one of the same name
    /// inherits nothing. Cost: O(closed groups).
    pub fn open_orphaned_groups(&mut self) {
        let closed = &mut self.closed_groups;
        closed.creators.retain(|_, groups| {
            groups.retain(|_, creator| self.access.principals.contains_key(creator));
            !groups.is_empty()
        });
        if closed.is_empty() {
            closed.closed_at = 0;
        }
    }

    /// Whether every closed group exists, and so does its creator.
    pub fn has_closed_groups_and_creators(&self) -> bool {
        self.closed_groups.creators.iter().all(|(address, groups)| {
            groups.iter().all(|(group, creator)| {
                self.group(address, group).is_some() && self.access.principals.contains_key(creator)
            })
        })
    }
}
