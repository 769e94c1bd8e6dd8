//! Sums over all addresses of the catalog, and the addresses that have changed lately. They follow
//! each event, so that no periodic work has to walk the catalog.
//!
//! All of it is local: `apply` never decides by it, and snapshots do not store it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use swarmmq_protocol::{
    id::{Address, GroupName},
    limits::GROUPS_PER_ADDRESS_MAX,
    principal::PrincipalName,
    time::WallTime,
};
use swarmmq_queues::outcome::Outcome;

use crate::{
    Catalog,
    access::{AccessEvent, Owned},
    event::CatalogEvent,
};

/// Memory for an address with its first group in bytes: in the catalog, and in each of its shards.
const ADDRESS_MEMORY_BYTES: u64 = 2048;
/// Copies of metadata at the peak: in the catalog, its extension, a snapshot and a batch.
const METADATA_COPIES: u64 = 4;
/// Changes that are remembered. A leader that is further behind walks all addresses.
const CHANGES_MAX: usize = 4096;

/// Memory of a node for an address without messages, in bytes.
pub fn address_bytes(shards: u32) -> u64 {
    ADDRESS_MEMORY_BYTES * (1 + u64::from(shards))
}

/// Memory of a node for metadata of this length, in bytes.
pub fn metadata_bytes(length: usize) -> u64 {
    METADATA_COPIES * length as u64
}

/// Sums by the principal that created something; `None`: root. No sum is zero.
pub(crate) type ByCreator = BTreeMap<Option<PrincipalName>, u64>;

/// Sums over all addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sums {
    /// Groups of all addresses.
    pub groups: usize,
    /// Addresses with at least half of the groups that they can have, and that number.
    pub crowded: BTreeSet<(usize, Address)>,
    /// Memory of addresses and their metadata.
    pub address_bytes: ByCreator,
    /// Groups besides the first of their address, once for each shard.
    pub further_groups: ByCreator,
}

/// What follows from the catalog.
#[derive(Clone, Debug, Default, Eq)]
pub struct Summary {
    /// The sums as of the latest event.
    pub sums: Sums,
    /// The latest changes, each with [`Catalog::changed_at`] before it.
    changes: VecDeque<(u64, Address)>,
}

impl PartialEq for Summary {
    /// All are equal: they are no part of what replicas agree on.
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Catalog {
    /// Rises with each removal, pause and limit: what the shards have to follow.
    pub fn changed_at(&self) -> u64 {
        self.removed_at + self.controlled_at
    }
}

impl Summary {
    /// Cost: O(addresses + groups).
    pub fn of(catalog: &Catalog) -> Self {
        let mut sums = Sums::default();
        catalog.addresses.keys().for_each(|address| sums.count(catalog, (address, None), 1));
        Self { sums, changes: VecDeque::new() }
    }

    /// Applies `event` to `catalog`, and follows what that changes.
    pub(crate) fn apply(
        &mut self,
        catalog: &mut Catalog,
        time: WallTime,
        event: &CatalogEvent,
    ) -> Outcome {
        let (changed_at, principals) = (catalog.changed_at(), catalog.access.principals.len());
        let subject = subject_of(event);
        let base = subject.map(|(address, _)| address.base());
        let changeable = match subject {
            // A reserved address ends with its last group.
            Some((address, Some(group))) if !address.is_reserved() => {
                [Some((address.clone(), Some(group))), None]
            }
            _ => [base.clone(), base.as_ref().and_then(Address::dead_letter)]
                .map(|address| Some((address?, None))),
        };
        let changeable = changeable.iter().flatten().map(|(address, group)| (address, *group));
        changeable.clone().for_each(|it| self.sums.count(catalog, it, -1));
        let outcome = catalog.execute(time, event);
        changeable.for_each(|it| self.sums.count(catalog, it, 1));
        if catalog.access.principals.len() < principals {
            self.sums = Self::of(catalog).sums;
        }
        if catalog.changed_at() != changed_at {
            self.changes.drain(..self.changes.len().saturating_sub(CHANGES_MAX));
            self.changes.push_back((changed_at, base.expect("such an event names its address")));
        }
        outcome
    }

    /// The addresses that have changed since [`Catalog::changed_at`] had this earlier value, and
    /// those of their dead letters. `None`: that is no longer known.
    pub fn changed_since(&self, changed_at: u64) -> Option<BTreeSet<Address>> {
        let first = self.changes.binary_search_by_key(&changed_at, |(before, _)| *before).ok()?;
        let changed = self.changes.range(first..);
        Some(changed.flat_map(|(_, it)| [Some(it.clone()), it.dead_letter()]).flatten().collect())
    }
}

impl Sums {
    /// Adds an address, or subtracts it if `sign` is -1. With a `group`, it leaves out the groups
    /// that count the same with that one and without it.
    fn count(&mut self, catalog: &Catalog, (address, group): Subject<'_>, sign: i8) {
        let Some(entry) = catalog.addresses.get(address) else { return };
        let add = |sums: &mut ByCreator, creator: Option<&PrincipalName>, amount: u64| {
            let creator = creator.cloned();
            let sum = sums.remove(&creator).unwrap_or(0);
            let sum = if sign > 0 { sum + amount } else { sum - amount };
            sums.extend((sum > 0).then_some((creator, sum)));
        };
        let (groups, shards) = (entry.groups.len(), entry.shards.len());
        let metadata = catalog.metadata.get(address).map_or(0, |it| it.content.len());
        let bytes = address_bytes(shards) + metadata_bytes(metadata);
        add(
            &mut self.address_bytes,
            catalog.access.owners.get(&Owned::Address(address.clone())),
            bytes,
        );
        let (first, next) = (entry.groups.keys().next(), entry.groups.keys().nth(1));
        let further = entry.groups.keys().skip(1).filter(|name| {
            group.is_none_or(|group| *name == group || first == Some(group) && Some(*name) == next)
        });
        for name in further {
            add(&mut self.further_groups, catalog.creator_of(address, name), shards.into());
        }
        if sign > 0 {
            let is_crowded = groups >= GROUPS_PER_ADDRESS_MAX / 2;
            self.groups += groups;
            self.crowded.extend(is_crowded.then(|| (groups, address.clone())));
        } else {
            self.groups -= groups;
            self.crowded.remove(&(groups, address.clone()));
        }
    }
}

/// An address, and one of its groups.
type Subject<'a> = (&'a Address, Option<&'a GroupName>);

/// The only address that `event` can change, apart from that of its dead letters, and the group
/// that it names.
fn subject_of(event: &CatalogEvent) -> Option<Subject<'_>> {
    match event {
        CatalogEvent::Access(AccessEvent::RequestedBy { event, .. }) => subject_of(event),
        CatalogEvent::AddressCreated { address, .. }
        | CatalogEvent::AddressChanged { address, .. }
        | CatalogEvent::WildcardSet { address, .. }
        | CatalogEvent::AddressMoveBegun { address, .. }
        | CatalogEvent::AddressMoveEnded { address, .. }
        | CatalogEvent::AddressRemoved { address }
        | CatalogEvent::AddressMadeEphemeral { address }
        | CatalogEvent::MetadataSet { address, .. } => Some((address, None)),
        CatalogEvent::OwnSettingsChanged(change) => Some((&change.address, None)),
        CatalogEvent::GroupDefined { address, group, .. }
        | CatalogEvent::GroupControlled { address, group, .. }
        | CatalogEvent::GroupWaitLimited { address, group, .. }
        | CatalogEvent::GroupGiven { address, group, .. }
        | CatalogEvent::GroupDropped { address, group } => Some((address, Some(group))),
        CatalogEvent::Used { of: (address, group), .. }
        | CatalogEvent::Expired((address, group)) => Some((address, group.as_ref())),
        CatalogEvent::ClockAccepted(_)
        | CatalogEvent::BackupCompleted
        | CatalogEvent::BackupFollowed(_)
        | CatalogEvent::AddressRestored
        | CatalogEvent::Node(_)
        | CatalogEvent::Moved(_)
        | CatalogEvent::ProducerEpochIssued { .. }
        | CatalogEvent::ShardsAdded { .. }
        | CatalogEvent::Set { .. }
        | CatalogEvent::Trial(_)
        | CatalogEvent::Access(_) => None,
    }
}
