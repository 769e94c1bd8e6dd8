//! The catalog: addresses, groups, named producers, nodes, access control and settings of the
//! cluster.
//!
//! It is the machine of the cluster shard: [`Catalog::apply`] takes one event, changes the state,
//! and returns what it changed. The order of an address is committed here at its first use, so that
//! clients cannot disagree about it. A group is defined here before the shards of its address
//! create it. Absent here: messages, consensus, the log and nodes.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod access;
pub mod address_moves;
pub mod assignments;
mod changes;
mod clock;
pub mod closed_groups;
pub mod controls;
pub mod event;
pub mod expiry;
pub mod inheritance;
pub mod members;
mod metadata;
pub mod replicas;
pub mod summary;
pub mod trials;
pub mod wait_limits;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::{
    address::{self, METADATA_BYTES_MAX, Metadata},
    group::Lifetime,
    history::Body,
    overrides::{Avoided, Subject},
    own_settings::SettingNames,
    settings::{ClusterSettings, Setting},
    trial::Trial,
};
use swarmmq_codec::record;
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, ProducerEpoch, ProducerName, ShardId},
    limits::{ADDRESSES_MAX, GROUPS_PER_ADDRESS_MAX, PRODUCER_NAMES_MAX, SHARDS_MAX},
    order::Order,
    principal::PrincipalName,
    shard_set::ShardSet,
    time::WallTime,
};
use swarmmq_queues::{
    clock::Acceptance,
    event::Event,
    outcome::Outcome,
    owner::Owner,
    settings::{Settings, Start, VersionedControls},
};

use crate::{
    access::{Access, AccessEvent, Owned},
    address_moves::LatestMove,
    changes::OldValues,
    closed_groups::ClosedGroups,
    event::CatalogEvent,
    expiry::{Activity, Expiring, Expiry},
    members::{Members, NodeEvent},
    summary::Summary,
    wait_limits::WaitLimits,
};

record! {
    /// What the cluster knows about one address.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Entry {
        /// [`Catalog::revision`] at its creation. Distinguishes it from an earlier address of the
        /// same name.
        pub revision: u64,
        /// Order of its messages, fixed at creation.
        pub order: Order,
        /// Shards that take its messages. For a dead-letter queue, those of its address count.
        pub shards: ShardSet,
        /// Settings, changed by `address set`.
        pub settings: Settings,
        /// Groups by name.
        pub groups: BTreeMap<GroupName, Definition>,
    }
}

record! {
    /// What the cluster knows about one group.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Definition {
        /// [`Catalog::revision`] at its creation. Distinguishes it from an earlier group of the
        /// same name.
        pub revision: u64,
        /// Where it started reading.
        pub start: Start,
        /// Its pause and its limits.
        pub controls: VersionedControls,
    }
}

impl Definition {
    /// A group that nothing holds back.
    pub fn new(revision: u64, start: Start) -> Self {
        Self { revision, start, controls: VersionedControls::default() }
    }

    /// The event that gives this group its pause and its limits in a shard.
    pub fn to_controls(self, address: &Address, group: &GroupName) -> Event {
        let (address, group) = (address.clone(), group.clone());
        Event::GroupControlled { address, group, revision: self.revision, controls: self.controls }
    }
}

record! {
    /// The cluster's catalog.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Catalog {
        /// Number of times that an address or group was created or removed, or a move has begun.
        pub revision: u64,
        /// Revision of the latest removal.
        pub removed_at: u64,
        /// Number of times that a group was paused, resumed or limited.
        pub controlled_at: u64,
        /// Addresses by name. Dead-letter queues are not listed, because they belong to their
        /// address.
        pub addresses: BTreeMap<Address, Entry>,
        /// The settings of the wildcards that have any.
        pub presets: BTreeMap<Address, address::Settings>,
        /// The settings that addresses have set themselves. No set is empty. An extension of the
        /// snapshot stores them.
        pub own_settings: BTreeMap<Address, SettingNames> = BTreeMap::new(),
        /// What clients have stored with addresses.
        pub metadata: BTreeMap<Address, Metadata>,
        /// The highest version that metadata has had.
        pub metadata_version: u64,
        /// The latest move of each address that has had one.
        pub moves: BTreeMap<Address, LatestMove>,
        /// Groups and addresses that end by themselves.
        pub expiring: BTreeMap<Expiring, Expiry>,
        /// The addresses that only consumers keep from expiring. An extension of the snapshot
        /// stores them.
        pub ephemeral: BTreeSet<Address> = BTreeSet::new(),
        /// The groups that have a longest tolerated wait. An extension of the snapshot stores them.
        pub wait_limits: WaitLimits = WaitLimits::default(),
        /// The groups that only their creators may use. An extension of the snapshot stores them.
        pub closed_groups: ClosedGroups = ClosedGroups::default(),
        /// Latest epoch of each named producer. Each principal has names of its own; `None`: root.
        pub producers: BTreeMap<(Option<PrincipalName>, ProducerName), ProducerEpoch>,
        /// Number of data shards. 0 until the cluster has its first member.
        pub shard_count: u32 [max SHARDS_MAX],
        /// The replicas that each added shard begins with.
        pub founders: BTreeMap<ShardId, Vec<u64>>,
        /// The nodes of the cluster.
        pub members: Members,
        /// Principals, rules, quotas and join tokens.
        pub access: Access,
        /// The settings that no other part of the catalog holds. [`Catalog::settings`] has all.
        pub values: ClusterSettings = ClusterSettings::default(),
        /// What `routing.avoid`, `routing.frozen` and `placement.paused` restrict.
        pub restricted: BTreeSet<Subject> = BTreeSet::new(),
        /// Name and value of each setting that was set, as its entry had them. Snapshots store
        /// these, so they keep the settings of a later release too.
        pub settings_set: BTreeMap<String, String>,
        /// Name and previous value of each setting that has changed, the latest change last.
        /// `None`: its default.
        pub previous: Vec<(String, Option<String>)>,
        /// Whether a trial has ended without a change since the last of these.
        pub is_trial_latest: bool,
        /// The running trial or experiment, or the latest one.
        pub trial: Option<Trial>,
        /// The latest confirmation of the wall clocks by an operator.
        pub clock_accepted: Option<Acceptance>,
        /// When the latest backup was completed. 0: never.
        pub backup_at: WallTime,
        /// The time up to which a following backup is complete. `None`: none is expected.
        pub followed_until: Option<WallTime>,
        /// The backup that this cluster was restored from, in words. Empty: none.
        pub restored_from: String,
        /// Local: sums over the addresses, and which have changed lately.
        pub summary: Summary = Summary::default(),
    }
    check Self::is_consistent;
    restore Self::restore;
}

/// The entry that carries an event.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stamp {
    /// Its index in the log.
    pub index: u64,
    /// Its time.
    pub time: WallTime,
    /// The time up to which deletions may act (promise P7).
    pub deletion_time: WallTime,
}

impl Catalog {
    fn is_consistent(&self) -> bool {
        self.moves.keys().all(|address| self.addresses.contains_key(address))
            && self.metadata.values().all(|it| it.content.len() <= METADATA_BYTES_MAX)
    }

    /// Parses the settings of a snapshot, and stops sharing its buffer.
    fn restore(&mut self) {
        let mut parsed = Self::default();
        self.settings_set.iter().for_each(|(name, value)| _ = parsed.set_text(name, value));
        (self.values, self.restricted) = (parsed.values, parsed.restricted);
        for metadata in self.metadata.values_mut() {
            metadata.content = metadata.content.to_vec().into();
        }
        self.summary = Summary::of(self);
    }

    /// Stores a setting. One that this build does not understand has no effect here.
    pub(crate) fn set_text(&mut self, name: &str, value: &str) -> Outcome {
        let outcome = Setting::parse(name, value).map_or(Outcome::Done, |it| self.set(it));
        if name != Setting::Format(1).name() {
            self.settings_set.insert(name.to_owned(), value.to_owned());
        }
        outcome
    }

    fn set(&mut self, setting: Setting) -> Outcome {
        match setting {
            Setting::Format(format) => return self.members.set_format(format),
            // These have events of their own.
            Setting::Shards(_) | Setting::Replicas(_) => return Outcome::Refused(Code::NotAllowed),
            Setting::Planner(is_on) => self.members.uses_planner = is_on,
            Setting::OpenJoin(open) => self.access.open_join = open,
            Setting::Avoid(avoided) => {
                self.restricted.retain(|subject| subject.nodes().is_empty());
                self.restricted.extend(avoided.subjects());
            }
            Setting::Frozen(is_on) => {
                self.restricted = self.restricted_with(Subject::Routes, is_on).collect()
            }
            Setting::Paused(is_on) => {
                self.restricted = self.restricted_with(Subject::Placement, is_on).collect()
            }
            Setting::RebuildAfter(time) => self.members.rebuild_after = time,
            setting => self.values.set(setting),
        }
        Outcome::Done
    }

    /// All settings with their current values.
    pub fn settings(&self) -> ClusterSettings {
        let avoided = self.restricted.iter().copied().filter(|subject| !subject.nodes().is_empty());
        ClusterSettings {
            open_join: self.access.open_join,
            rebuild_after: self.members.rebuild_after,
            format: self.members.format,
            avoided: Avoided::of(avoided.collect()).expect("they came from such a list"),
            is_frozen: self.restricted.contains(&Subject::Routes),
            is_paused: self.restricted.contains(&Subject::Placement),
            shards: self.shard_count,
            replicas: self.members.replicas,
            uses_planner: self.members.uses_planner,
            ..self.values.clone()
        }
    }

    fn restricted_with(&self, subject: Subject, is_on: bool) -> impl Iterator<Item = Subject> {
        self.restricted
            .iter()
            .copied()
            .filter(move |other| *other != subject)
            .chain(is_on.then_some(subject))
    }

    /// The setting that restricts `subject` or lifts that. `None`: too many nodes and links are
    /// avoided.
    pub fn restriction(&self, subject: Subject, is_on: bool) -> Option<Setting> {
        let avoided =
            self.restricted_with(subject, is_on).filter(|subject| !subject.nodes().is_empty());
        match subject {
            Subject::Routes => Some(Setting::Frozen(is_on)),
            Subject::Placement => Some(Setting::Paused(is_on)),
            Subject::Node(_) | Subject::Link(..) => {
                Avoided::of(avoided.collect()).map(Setting::Avoid)
            }
        }
    }

    /// Applies one committed event, and adds each value that it has changed to `facts`. Every
    /// committed event is applicable; an outdated one changes nothing.
    pub fn apply(&mut self, stamp: Stamp, event: &CatalogEvent, facts: &mut Vec<Body>) -> Outcome {
        let deletes_by_age = matches!(event, CatalogEvent::Expired(_));
        let time = if deletes_by_age { stamp.deletion_time } else { stamp.time };
        let (old_values, mut summary) =
            (OldValues::of(self, event), std::mem::take(&mut self.summary));
        let outcome = summary.apply(self, time, event);
        self.summary = summary;
        facts.extend(old_values.changes(self, (stamp.index, stamp.time)));
        outcome
    }

    /// Asserts the invariants. Cost: O(addresses + groups).
    pub fn check(&self) {
        assert_eq!(Summary::of(self).sums, self.summary.sums, "sums of the catalog");
        assert!(self.removed_at <= self.revision, "a removal has a revision");
        let exists = |address| self.addresses.contains_key(address);
        assert!(self.ephemeral.iter().all(exists), "an ephemeral address exists");
        assert!(self.has_groups_of_wait_limits(), "a group with a wait limit exists");
        assert!(self.has_closed_groups_and_creators(), "a closed group and its creator exist");
        assert!(self.own_settings.keys().all(exists), "an address with own settings exists");
        for (address, entry) in &self.addresses {
            let groups = entry.groups.values().map(|group| group.revision);
            let latest = groups.fold(entry.revision, u64::max);
            assert!(latest <= self.revision, "{address} is newer than the catalog");
        }
    }

    /// * `time`: stamp of the entry; for an event that deletes by age, the time of deletions.
    fn execute(&mut self, time: WallTime, event: &CatalogEvent) -> Outcome {
        match event {
            CatalogEvent::Node(event) => self.change_members(event),
            CatalogEvent::Moved(step) if step.shard.0 >= self.shard_count => {
                Outcome::Refused(Code::UnknownShard)
            }
            CatalogEvent::Moved(step) => self.members.assign(time, step),
            CatalogEvent::Access(AccessEvent::RequestedBy { name, event }) => {
                self.requested_by(time, name, event)
            }
            CatalogEvent::Access(AccessEvent::JoinedWith { hash, node, member }) => {
                if let Err(code) = self.access.check(time, hash, *node) {
                    return Outcome::Refused(code);
                }
                let joined = NodeEvent::Joined { node: *node, member: member.clone() };
                let outcome = self.members.apply(&joined);
                if outcome == Outcome::Done {
                    self.access.tickets.remove(hash);
                }
                outcome
            }
            CatalogEvent::Access(event) => self.change_access(time, event),
            CatalogEvent::Set { name, value } => self.change_setting(name, value),
            CatalogEvent::Trial(event) => self.apply_trial(time, event),
            CatalogEvent::ClockAccepted(acceptance) => {
                self.clock_accepted = Some(*acceptance);
                Outcome::Done
            }
            CatalogEvent::BackupCompleted => {
                self.backup_at = time;
                Outcome::Done
            }
            CatalogEvent::BackupFollowed(until) => {
                self.followed_until = until.map(|until| until.min(time));
                Outcome::Done
            }
            CatalogEvent::AddressRestored => Outcome::Done,
            CatalogEvent::ProducerEpochIssued { name } => self.take_producer(None, name),
            CatalogEvent::ShardsAdded { count, founders } => self.add_shards(*count, founders),
            CatalogEvent::AddressCreated { address, order, shards, settings } => {
                let settings = self.defaults(address).changed(settings);
                self.make_address(time, address, (*order, *shards), &settings)
            }
            CatalogEvent::WildcardSet { address, settings } => self.preset(time, address, settings),
            CatalogEvent::AddressChanged { address, settings } => {
                self.change(time, address, settings)
            }
            CatalogEvent::OwnSettingsChanged(change) => self.change_own_settings(change),
            CatalogEvent::AddressMoveBegun { address, after, to } => {
                self.begin_move(address, *after, *to)
            }
            CatalogEvent::AddressMoveEnded { address, version, end } => {
                self.end_move(address, *version, *end)
            }
            CatalogEvent::AddressRemoved { address } => self.remove_address(address),
            CatalogEvent::AddressMadeEphemeral { address } => self.make_ephemeral(address),
            CatalogEvent::MetadataSet { address, metadata } => self.set_metadata(address, metadata),
            CatalogEvent::GroupDefined { address, group, start, lifetime } => {
                self.define_group(time, (address, group), *start, *lifetime)
            }
            CatalogEvent::GroupControlled { address, group, change } => {
                self.control_group(time, (address, group), *change)
            }
            CatalogEvent::GroupWaitLimited { address, group, wait_max } => {
                self.limit_wait(address, group, *wait_max)
            }
            CatalogEvent::GroupGiven { address, group, to } => self.give_group(address, group, to),
            CatalogEvent::GroupDropped { address, group } => self.drop_group(address, group),
            CatalogEvent::Used { of, is_used } => self.note_usage(time, of, *is_used),
            CatalogEvent::Expired(of) => self.expire(time, of),
        }
    }

    fn expire(&mut self, time: WallTime, of: &expiry::Expiring) -> Outcome {
        match of {
            // It came into use before this was committed, or another one has this name now.
            _ if !self.expiring.get(of).is_some_and(|expiry| expiry.is_over(time)) => {
                Outcome::Refused(Code::Exists)
            }
            (address, Some(group)) => self.drop_group(address, group),
            (address, None) => self.remove_address(address),
        }
    }

    fn note_usage(&mut self, time: WallTime, of: &expiry::Expiring, is_used: bool) -> Outcome {
        let Some(expiry) = self.expiring.get_mut(of) else {
            return Outcome::Refused(Code::NoSuchGroup);
        };
        expiry.usage = match (expiry.usage, is_used) {
            (_, true) => Activity::Used,
            (Activity::Used, false) => Activity::Idle(time),
            (since, false) => since,
        };
        Outcome::Done
    }

    fn change_access(&mut self, time: WallTime, event: &AccessEvent) -> Outcome {
        let outcome = self.access.apply(time, event);
        if let AccessEvent::RosterSet { .. } = event {
            self.open_orphaned_groups();
        }
        outcome
    }

    fn change_members(&mut self, event: &NodeEvent) -> Outcome {
        let (replicas, outcome) = (self.members.replicas, self.members.apply(event));
        if replicas != self.members.replicas {
            self.remember(Setting::Replicas(replicas).name(), Some(replicas.to_string()));
        }
        outcome
    }

    fn take_producer(&mut self, owner: Option<&PrincipalName>, name: &ProducerName) -> Outcome {
        let key = (owner.cloned(), name.clone());
        if !self.producers.contains_key(&key) && self.producers.len() >= PRODUCER_NAMES_MAX {
            return Outcome::Refused(Code::Limit);
        }
        let epoch = self.producers.entry(key).or_insert(ProducerEpoch(0));
        epoch.0 += 1;
        Outcome::Count(epoch.0)
    }

    /// A shard that exists keeps its founders: others would start a second group.
    fn add_shards(&mut self, count: u32, founders: &BTreeMap<ShardId, Vec<u64>>) -> Outcome {
        let new = founders.range(ShardId(self.shard_count)..);
        self.founders.extend(new.map(|(shard, voters)| (*shard, voters.clone())));
        self.shard_count = self.shard_count.max(count);
        Outcome::Done
    }

    fn make_address(
        &mut self,
        time: WallTime,
        address: &Address,
        (order, shards): (Order, ShardSet),
        settings: &Settings,
    ) -> Outcome {
        if let Some(entry) = self.addresses.get(address) {
            let is_same = entry.order == order;
            return if is_same { Outcome::Done } else { Outcome::Refused(Code::OrderConflict) };
        }
        if self.addresses.len() >= ADDRESSES_MAX {
            return Outcome::Refused(Code::Limit);
        }
        self.revision += 1;
        let (revision, settings) = (self.revision, settings.clone());
        let entry = Entry { revision, order, shards, settings, groups: BTreeMap::new() };
        self.set_idle_time(time, address, entry.settings.expire_after);
        self.addresses.insert(address.clone(), entry);
        self.inherit_groups(time, address);
        Outcome::Done
    }

    fn change(&mut self, time: WallTime, address: &Address, settings: &Settings) -> Outcome {
        // The new shard takes the settings before the change would be sent to it.
        if self.pending_move(&address.base()).is_some() {
            return Outcome::Refused(Code::Moving);
        }
        let Some(entry) = self.addresses.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let old = std::mem::replace(&mut entry.settings, settings.clone());
        if old.expire_after != settings.expire_after {
            self.set_idle_time(time, address, settings.expire_after);
        }
        Outcome::Done
    }

    fn set_idle_time(&mut self, time: WallTime, address: &Address, idle: Duration) {
        let of = (address.clone(), None);
        self.expiring.remove(&of);
        if !idle.is_zero() {
            let (lifetime, usage) = (Lifetime::Idle(idle), Activity::Unused(time));
            self.expiring.insert(of, Expiry { lifetime, usage });
        }
    }

    fn make_ephemeral(&mut self, address: &Address) -> Outcome {
        if !self.addresses.contains_key(address) {
            return Outcome::Refused(Code::NoSuchAddress);
        }
        self.ephemeral.insert(address.clone());
        Outcome::Done
    }

    fn remove_address(&mut self, address: &Address) -> Outcome {
        if self.addresses.remove(address).is_none() {
            return Outcome::Refused(Code::NoSuchAddress);
        }
        self.moves.remove(address);
        self.metadata.remove(address);
        self.presets.remove(address);
        self.own_settings.remove(address);
        self.ephemeral.remove(address);
        self.access.disown_address(address);
        // The dead-letter queue is removed with its address.
        let dead = address.dead_letter();
        if let Some(dead) = &dead
            && self.addresses.remove(dead).is_some()
        {
            self.access.disown_address(dead);
        }
        for gone in [address].into_iter().chain(&dead) {
            self.wait_limits.remove_address(gone);
            self.closed_groups.remove_address(gone);
            let later = self.expiring.range((gone.clone(), None)..).map(|(of, _)| of.clone());
            let own = Vec::from_iter(later.take_while(|of| of.0 == *gone));
            own.iter().for_each(|of| _ = self.expiring.remove(of));
        }
        self.removed();
        Outcome::Done
    }

    fn define_group(
        &mut self,
        time: WallTime,
        (address, group): (&Address, &GroupName),
        start: Option<Start>,
        lifetime: Lifetime,
    ) -> Outcome {
        let is_crowded = self.is_crowded(address, None);
        let Some(entry) = self.addresses.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        if entry.groups.contains_key(group) {
            return Outcome::Done;
        }
        if entry.groups.len() >= GROUPS_PER_ADDRESS_MAX || is_crowded {
            self.drop_if_empty(address);
            return Outcome::Refused(Code::Limit);
        }
        // By default the first group starts at the oldest message and later ones at the end.
        let start =
            start.unwrap_or(if entry.groups.is_empty() { Start::Oldest } else { Start::End });
        self.revision += 1;
        entry.groups.insert(group.clone(), Definition::new(self.revision, start));
        self.close_like_wildcard(address, group);
        if lifetime != Lifetime::Permanent {
            let expiry = Expiry { lifetime, usage: Activity::Unused(time) };
            self.expiring.insert((address.clone(), Some(group.clone())), expiry);
        }
        Outcome::Done
    }

    fn drop_group(&mut self, address: &Address, group: &GroupName) -> Outcome {
        let Some(entry) = self.addresses.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        if entry.groups.remove(group).is_none() {
            return Outcome::Refused(Code::NoSuchGroup);
        }
        self.wait_limits.set(address, group, None);
        self.closed_groups.remove_group(address, group);
        if self.drop_if_empty(address) {
            return Outcome::Done;
        }
        self.expiring.remove(&(address.clone(), Some(group.clone())));
        self.access.disown(&Owned::Group(address.clone(), group.clone()));
        self.removed();
        Outcome::Done
    }

    /// Removes a wildcard or a reply address without groups and presets, for which alone they
    /// exist. Returns whether it was one.
    fn drop_if_empty(&mut self, address: &Address) -> bool {
        let is_empty = self.addresses.get(address).is_some_and(|entry| entry.groups.is_empty());
        is_empty
            && !self.presets.contains_key(address)
            && address.is_reserved()
            && self.remove_address(address) == Outcome::Done
    }

    fn removed(&mut self) {
        self.revision += 1;
        self.removed_at = self.revision;
    }

    /// Whether the idle time of an address runs.
    pub fn is_idle(&self, address: &Address) -> bool {
        self.expiring.get(&(address.clone(), None)).is_some_and(|it| it.usage != Activity::Used)
    }

    /// When a group ends by itself.
    pub fn lifetime(&self, address: &Address, group: &GroupName) -> Lifetime {
        let expiry = self.expiring.get(&(address.clone(), Some(group.clone())));
        expiry.map_or(Lifetime::Permanent, |expiry| expiry.lifetime)
    }

    /// Whose share the memory of a group counts for. Groups of root and inherited ones have the
    /// default.
    pub fn owner_of(&self, address: &Address, group: &GroupName) -> Owner {
        self.creator_of(address, group).map(Owner::named).unwrap_or_default()
    }

    /// The principal that created a group, or the address that has inherited it. `None`: root.
    fn creator_of(&self, address: &Address, group: &GroupName) -> Option<&PrincipalName> {
        let entry = self.addresses.get(address)?;
        self.access.owners.get(&match entry.groups.get(group)?.revision == entry.revision {
            true => Owned::Address(address.clone()),
            false => Owned::Group(address.clone(), group.clone()),
        })
    }

    /// Definition of a group, if it exists.
    pub fn group(&self, address: &Address, group: &GroupName) -> Option<&Definition> {
        self.addresses.get(address)?.groups.get(group)
    }

    /// Revision up to which all queues of `address` belong to a removed address. 0: none is known
    /// to.
    ///
    /// Dead letters belong to their address. For a dead-letter queue, pass the original address.
    pub fn address_gone(&self, address: &Address) -> u64 {
        self.addresses.get(address).map_or(self.revision, |entry| entry.revision - 1)
    }

    /// Revision up to which all groups of this name are removed ones.
    pub fn group_gone(&self, address: &Address, group: &GroupName) -> u64 {
        self.group(address, group).map_or(self.revision, |known| known.revision - 1)
    }

    /// Applies a change that principal `name` requested. A newly created thing counts against its
    /// quotas and belongs to it.
    fn requested_by(
        &mut self,
        time: WallTime,
        name: &PrincipalName,
        event: &CatalogEvent,
    ) -> Outcome {
        let (owned, exists) = match event {
            CatalogEvent::AddressCreated { address, .. }
            | CatalogEvent::WildcardSet { address, .. } => {
                (Owned::Address(address.clone()), self.addresses.contains_key(address))
            }
            CatalogEvent::GroupDefined { address, group, .. } => {
                let known = self
                    .addresses
                    .get(address)
                    .is_some_and(|entry| entry.groups.contains_key(group));
                (Owned::Group(address.clone(), group.clone()), known)
            }
            CatalogEvent::ProducerEpochIssued { name: producer } => {
                let owned = Owned::Producer(name.clone(), producer.clone());
                let exists = self.access.owners.contains_key(&owned);
                (owned, exists)
            }
            _ => return Outcome::Refused(Code::NotAllowed),
        };
        let table = match owned {
            Owned::Address(_) => Some((self.addresses.len(), ADDRESSES_MAX)),
            Owned::Producer(..) => Some((self.producers.len(), PRODUCER_NAMES_MAX)),
            Owned::Group(..) => None,
        };
        let is_crowded =
            || matches!(&owned, Owned::Group(of, _) if self.is_crowded(of, Some(name)));
        let has_share = |()| if is_crowded() { Err(Code::Limit) } else { Ok(()) };
        if !exists && let Err(code) = self.access.may_own(name, &owned, table).and_then(has_share) {
            if let Owned::Group(address, _) = &owned {
                self.drop_if_empty(address);
            }
            return Outcome::Refused(code);
        }
        let outcome = match event {
            CatalogEvent::ProducerEpochIssued { name: producer } => {
                self.take_producer(Some(name), producer)
            }
            _ => self.execute(time, event),
        };
        // A wildcard without settings is not created.
        let is_there = !matches!(&owned, Owned::Address(it) if !self.addresses.contains_key(it));
        if !exists && is_there && matches!(outcome, Outcome::Done | Outcome::Count(_)) {
            if let Owned::Group(address, group) = &owned {
                self.close_for(name, address, group);
            }
            self.access.own(name, owned);
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> Address {
        Address::parse(text).unwrap()
    }

    fn made(order: Order) -> CatalogEvent {
        CatalogEvent::AddressCreated {
            address: address("a"),
            order,
            shards: ShardSet::first(1),
            settings: Settings::default().to_wire(),
        }
    }

    #[test]
    fn the_order_of_an_address_is_fixed_at_its_first_use() {
        let mut catalog = Catalog::default();
        assert_eq!(catalog.execute(WallTime(1), &made(Order::Key)), Outcome::Done);
        assert_eq!(catalog.execute(WallTime(1), &made(Order::Key)), Outcome::Done);
        assert_eq!(
            catalog.execute(WallTime(1), &made(Order::Total)),
            Outcome::Refused(Code::OrderConflict)
        );
    }

    #[test]
    fn a_principal_leaves_half_of_the_groups_that_an_address_can_inherit() {
        let (mut catalog, time) = (Catalog::default(), WallTime(1));
        let mut add_all = |creator: Option<&str>, wildcard: &str| {
            let name = creator.map(|name| PrincipalName::parse(name).unwrap());
            if let Some(name) = creator {
                let added = access::tests::next_roster(&catalog.access, &[(name, &[])], |_| ());
                catalog.access.apply(time, &added);
            }
            let address = Address::parse_any(wildcard).unwrap();
            let (order, shards, settings) = (Order::Total, ShardSet::first(1), Settings::default());
            let created = CatalogEvent::AddressCreated {
                address: address.clone(),
                order,
                shards,
                settings: settings.to_wire(),
            };
            assert_eq!(catalog.execute(time, &created), Outcome::Done);
            let is_added = |number: &u32| {
                let (address, group) = (address.clone(), GroupName::parse(&format!("g{number}")));
                let (group, lifetime) = (group.unwrap(), Lifetime::Permanent);
                let event = CatalogEvent::GroupDefined { address, group, start: None, lifetime };
                Outcome::Done
                    == match &name {
                        Some(name) => catalog.requested_by(time, name, &event),
                        None => catalog.execute(time, &event),
                    }
            };
            (0..).take_while(is_added).count()
        };
        let tenants = [("eve", "t.eve.>"), ("bob", "t.bob.>"), ("audit", "t.>")];
        assert_eq!(tenants.map(|(name, wildcard)| add_all(Some(name), wildcard)), [25, 25, 13]);
        assert_eq!(add_all(None, ">"), 12);
    }

    #[test]
    fn the_sums_follow_any_sequence_of_changes_to_groups() {
        let (mut catalog, mut state) = (Catalog::default(), 0);
        let mut below = |count: usize| {
            state += 1;
            swarmmq_protocol::split_mix::mix(state) as usize % count
        };
        let names = ["eve", "bob"].map(|name| PrincipalName::parse(name).unwrap());
        let added =
            access::tests::next_roster(&catalog.access, &[("eve", &[]), ("bob", &[])], |_| ());
        catalog.access.apply(WallTime(1), &added);
        for _ in 0..5000 {
            let address = Address::parse_any(["t.a", "t.a.dlq", "t.>"][below(3)]).unwrap();
            let group = GroupName::parse(["a", "b", "c", "d"][below(4)]).unwrap();
            let (order, shards, settings) = (Order::Total, ShardSet::first(2), Settings::default());
            let lifetime = Lifetime::Permanent;
            let event = match below(16) {
                0 => CatalogEvent::AddressRemoved { address },
                1..4 => CatalogEvent::AddressCreated {
                    address,
                    order,
                    shards,
                    settings: settings.to_wire(),
                },
                4..9 => CatalogEvent::GroupDropped { address, group },
                _ => CatalogEvent::GroupDefined { address, group, start: None, lifetime },
            };
            let event = match names.get(below(4)).cloned() {
                Some(name) => {
                    CatalogEvent::Access(AccessEvent::RequestedBy { name, event: Box::new(event) })
                }
                None => event,
            };
            catalog.apply(Stamp::default(), &event, &mut Vec::new());
            catalog.check();
        }
    }

    #[test]
    fn a_shard_keeps_the_founders_that_were_committed_first() {
        let mut catalog = Catalog { shard_count: 1, ..Catalog::default() };
        for (count, voter) in [(2, 7), (3, 8), (2, 9)] {
            let founders = (1..count).map(|shard| (ShardId(shard), vec![voter])).collect();
            catalog.execute(WallTime(1), &CatalogEvent::ShardsAdded { count, founders });
        }
        let founders = BTreeMap::from([(ShardId(1), vec![7]), (ShardId(2), vec![8])]);
        assert_eq!((catalog.shard_count, catalog.founders), (3, founders));
    }

    #[test]
    fn each_setting_changes_on_its_own() {
        let mut catalog = Catalog::default();
        let set = |name, value| CatalogEvent::set(&Setting::parse(name, value).unwrap());
        assert_eq!(
            catalog.execute(WallTime(1), &set("routing.policy", "round-robin")),
            Outcome::Done
        );
        assert_eq!(catalog.execute(WallTime(1), &set("consumer.lease_max", "1h")), Outcome::Done);
        let values =
            ["routing.policy", "consumer.lease_max"].map(|it| catalog.settings().value(it));
        assert_eq!(values.map(Option::unwrap), ["round-robin", "1h"]);
    }

    #[test]
    fn a_setting_of_a_later_release_is_kept_and_changes_nothing() {
        let mut catalog = Catalog::default();
        for (name, value) in [("placement.tides", "a"), ("routing.policy", "psychic")] {
            let event = CatalogEvent::Set { name: name.into(), value: value.into() };
            assert_eq!(catalog.execute(WallTime(1), &event), Outcome::Done);
            assert_eq!(catalog.settings_set[name], value);
        }
        assert_eq!(catalog.settings(), Catalog::default().settings());
    }

    #[test]
    fn every_takeover_of_a_named_producer_increases_its_epoch() {
        let mut catalog = Catalog::default();
        let taken =
            |name| CatalogEvent::ProducerEpochIssued { name: ProducerName::parse(name).unwrap() };
        assert_eq!(catalog.execute(WallTime(1), &taken("till")), Outcome::Count(1));
        assert_eq!(catalog.execute(WallTime(1), &taken("till")), Outcome::Count(2));
        assert_eq!(catalog.execute(WallTime(1), &taken("other")), Outcome::Count(1));
    }

    #[test]
    fn the_first_group_starts_at_the_oldest_message_and_later_ones_at_the_end() {
        let mut catalog = Catalog::default();
        catalog.execute(WallTime(1), &made(Order::Total));
        for name in ["one", "two"] {
            let group = GroupName::parse(name).unwrap();
            catalog.execute(
                WallTime(1),
                &CatalogEvent::GroupDefined {
                    address: address("a"),
                    group,
                    start: None,
                    lifetime: Lifetime::Permanent,
                },
            );
        }
        let starts: Vec<Start> =
            catalog.addresses[&address("a")].groups.values().map(|group| group.start).collect();
        assert_eq!(starts, [Start::Oldest, Start::End]);
    }

    #[test]
    fn a_recreated_address_is_distinguished_from_the_removed_one() {
        let mut catalog = Catalog::default();
        catalog.execute(WallTime(1), &made(Order::Total));
        let first = catalog.addresses[&address("a")].revision;
        assert!(catalog.address_gone(&address("a")) < first, "it is there");
        assert_eq!(
            catalog.execute(WallTime(1), &CatalogEvent::AddressRemoved { address: address("a") }),
            Outcome::Done
        );
        assert!(catalog.address_gone(&address("a")) >= first);
        catalog.execute(WallTime(1), &made(Order::Key));
        let second = catalog.addresses[&address("a")].revision;
        let gone = catalog.address_gone(&address("a"));
        assert!((first..second).contains(&gone), "{first} {gone} {second}");
    }

    #[test]
    fn a_group_expires_only_after_its_whole_idle_time_without_consumers() {
        let (address, group) = (address("a"), GroupName::parse("g").unwrap());
        let mut catalog = Catalog::default();
        let mut at =
            |seconds: u64, event: &CatalogEvent| catalog.execute(WallTime(seconds * 1000), event);
        let lifetime = Lifetime::Idle(Duration::from_secs(60));
        let (a, g) = (|| address.clone(), || group.clone());
        let expired = CatalogEvent::Expired((a(), Some(g())));
        let used = |is_used| CatalogEvent::Used { of: (a(), Some(g())), is_used };
        at(0, &made(Order::Total));
        at(10, &CatalogEvent::GroupDefined { address: a(), group: g(), start: None, lifetime });
        assert_eq!(at(69, &expired), Outcome::Refused(Code::Exists));
        at(70, &used(true));
        assert_eq!(at(500, &expired), Outcome::Refused(Code::Exists), "it has a consumer");
        at(500, &used(false));
        at(530, &used(false));
        assert_eq!(at(559, &expired), Outcome::Refused(Code::Exists));
        assert_eq!(
            at(560, &expired),
            Outcome::Done,
            "said twice, it has no consumer since the first time"
        );
        assert_eq!((catalog.group(&address, &group), catalog.expiring.len()), (None, 0));
    }
}
