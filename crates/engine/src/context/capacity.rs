//! Capacity for more messages and groups: memory and disk of every node, and the part of each
//! principal in them.
//!
//! Every replica keeps the index of its shards in memory, so a leader must know how much the other
//! replicas have left. Each node reports that when it changes, at most once a second. The reports
//! decide only what is proposed; `apply` never reads them.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_catalog::{
    access::{AccessEvent, Owned},
    event::CatalogEvent,
    replicas::node_of,
    summary::{address_bytes, metadata_bytes},
};
use swarmmq_protocol::{
    id::{NodeId, ShardId},
    limits::{FRAME_BYTES_MAX, PRODUCERS_PER_SHARD_MAX},
    principal::PrincipalName,
};
use swarmmq_queues::{
    dedup_keys::memory_bytes_of,
    group::bounds::Bounds,
    owner::Owner,
    share::Share,
    state::{DeadLetterGrants, Grants},
    usage::{GROUP_MEMORY_BYTES, Usage, Usages},
};
use swarmmq_replica::{
    shard::{Shard, set::ShardIndex},
    wire::packet::Class,
};

use super::{
    Context,
    copies::{self, Copies},
    rounding::roughly,
};
use crate::messages::peer::{PeerMessage, UsageReport};

/// Time between two checks of a node's problems and usage, which it reports if they have changed.
pub(crate) const REPORT_PAUSE: Duration = Duration::from_secs(1);
/// Memory for one remembered lane, in bytes.
const PRODUCER_MEMORY_BYTES: u64 = 1024;
/// Producers that a shard remembers however little memory there is.
const PRODUCERS_MIN: u64 = 1000;
/// Memory for addresses that a node has besides its index, in bytes.
const ADDRESS_BYTES_MIN: u64 = 4 << 20;
/// The same for the entries of groups.
const GROUP_BYTES_MIN: u64 = 8 << 20;
/// The same for subscriptions and pulls: half of it holds those of one connection.
const CONSUMER_BYTES_MIN: u64 = 10 << 20;
/// The reserves of all principals are one such part of a memory or disk.
const RESERVE_PARTS: u64 = 32;
/// What a shard gets for dead letters while that much is free, however many shards there are.
const LETTER_BYTES_MIN: u64 = 64 << 10;

/// The memory of this node, and the reports of the others.
#[derive(Debug, Default)]
pub(crate) struct Capacity {
    /// Memory that the index may take here. `None`: there is no limit.
    pub(crate) budget_bytes: Option<u64>,
    /// Free disk space above the reserve. `None`: unknown.
    pub(crate) free_bytes: Option<u64>,
    /// Memory of addresses, and of groups without their entries, as of the latest count.
    groups: Usages,
    /// How much less of that memory there would be without the addresses of a principal.
    addresses: BTreeMap<Owner, u64>,
    pub(super) copies: Copies,
    sent: UsageReport,
    received: BTreeMap<NodeId, UsageReport>,
}

impl Capacity {
    /// Replaces the report of another node.
    pub(crate) fn reported(&mut self, from: NodeId, report: UsageReport) {
        self.copies.sizes.extend(report.sizes.iter().copied());
        self.received.insert(from, report);
    }

    /// What a lost node used is outdated. Its budget still holds, so that it can come back.
    pub(crate) fn node_lost(&mut self, node: NodeId) {
        if let Some(report) = self.received.get_mut(&node) {
            *report = UsageReport { budget_bytes: report.budget_bytes, ..UsageReport::default() };
        }
    }

    /// Sealed bytes that the clients of this node may have in flight together.
    pub(crate) fn in_flight_bytes_max(&self) -> u64 {
        (self.budget_bytes.unwrap_or(u64::MAX) / 8).max(2 * FRAME_BYTES_MAX as u64)
    }

    /// Memory for their other open requests. Timers walk those, so more memory allows no more.
    pub(crate) fn requests_bytes_max(&self) -> u64 {
        self.in_flight_bytes_max().min(64 << 20)
    }
}

impl Context {
    fn budget_of(&self, node: NodeId) -> u64 {
        let reported = || self.capacity.received.get(&node).map(|report| report.budget_bytes);
        if node == self.me() { self.capacity.budget_bytes } else { reported() }.unwrap_or(u64::MAX)
    }

    /// The shards of this node that `node` has too.
    fn shards_on(&self, node: NodeId) -> impl Iterator<Item = &Shard> {
        self.shards.iter().filter(move |shard| {
            node == self.me() || shard.membership().members().any(|id| node_of(id) == node)
        })
    }

    /// What the entries of groups have left on `node` besides its index, in bytes.
    fn spare_bytes_of(&self, node: NodeId) -> u64 {
        let seen = self.shards_on(node).map(|shard| shard.data().group_bytes(None)).sum();
        let reported = self.capacity.received.get(&node).map_or(0, |report| report.entry_bytes);
        GROUP_BYTES_MIN.saturating_sub(reported.max(seen))
    }

    /// What a principal has on `node`. `None`: what all together take of the index.
    ///
    /// Shards that this node has too are counted here, which is more recent than any report. Cost:
    /// O(shards).
    fn usage_on(&self, node: NodeId, owner: Option<Owner>) -> Usage {
        let (mut seen, mut entry_bytes) = (Usage::default(), 0);
        for shard in self.shards_on(node) {
            let mut usage = shard.data().usage(owner);
            entry_bytes += shard.data().group_bytes(None);
            if node == self.me() && owner.is_none() {
                let reserved = self.capacity.copies.reserved_memory_bytes.get(&shard.id());
                usage.memory_bytes = usage.memory_bytes.max(reserved.copied().unwrap_or(0));
            }
            seen += usage;
        }
        if owner.is_none() {
            seen.memory_bytes -= entry_bytes.min(GROUP_BYTES_MIN);
        }
        seen += self.capacity.groups.of(owner);
        seen.memory_bytes += owner.and_then(|it| self.capacity.addresses.get(&it)).unwrap_or(&0);
        let Some(report) = self.capacity.received.get(&node) else { return seen };
        let all = Usage { memory_bytes: report.memory_bytes, stored_bytes: 0 };
        let reported = owner.map_or(all, |owner| report.of(owner));
        Usage {
            memory_bytes: seen.memory_bytes.max(reported.memory_bytes),
            stored_bytes: seen.stored_bytes.max(reported.stored_bytes),
        }
    }

    /// The memory of `node` for the index, and the part of a principal in it. `None`: root.
    pub(crate) fn memory_of(&self, node: NodeId, owner: Option<Owner>) -> Share {
        let memory = |owner| self.usage_on(node, owner).memory_bytes;
        Share { max: self.budget_of(node), used: memory(None), own: owner.map(|_| memory(owner)) }
    }

    /// What each principal can get of a `whole`, whatever the others take or have in flight.
    pub(crate) fn reserve_of(&self, whole: Share) -> u64 {
        whole.max / RESERVE_PARTS / self.shards.catalog().access.names().len().max(1) as u64
    }

    /// Disk space of `node` that is neither taken nor reserved.
    fn free_disk_of(&self, node: NodeId) -> u64 {
        let Capacity { free_bytes, copies, received, .. } = &self.capacity;
        let own = || free_bytes.map(|free| free.saturating_sub(copies.reserved_disk_bytes));
        if node == self.me() { own() } else { received.get(&node).map(|it| it.free_bytes) }
            .unwrap_or(u64::MAX)
    }

    /// The part of a principal in the disk of `node`. The whole is what others have left.
    pub(crate) fn disk_of(&self, node: NodeId, owner: Owner) -> Share {
        let own = self.usage_on(node, Some(owner)).stored_bytes;
        Share { max: self.free_disk_of(node).saturating_add(own), used: own, own: Some(own) }
    }

    /// What `node` has left for new replicas. They may take all that a replica can come to hold, so
    /// that a full node can be replaced by an equal one. Not so on a node that cannot hold what
    /// any other admits: it keeps a quarter, or it would stop the publishes of shards that work.
    pub(crate) fn space_of(&self, node: NodeId) -> Usage {
        let memory = self.memory_of(node, None);
        let is_larger = |other| other == node || self.budget_of(other) > memory.overdraft().max;
        let is_small = self.stores().all(is_larger);
        let all = for_consuming(memory, self.spare_bytes_of(node)).max;
        let max = if is_small { memory.max / 4 * 3 } else { all };
        let memory_bytes = max.saturating_sub(memory.used);
        Usage { memory_bytes, stored_bytes: self.free_disk_of(node) }
    }

    /// Whether `node` has reserved space for a replica of `shard`. `None`: it has not decided.
    pub(super) fn verdict_of(&self, node: NodeId, shard: ShardId) -> Option<bool> {
        let Capacity { copies, received, .. } = &self.capacity;
        let all = if node == self.me() { &copies.verdicts } else { &received.get(&node)?.copies };
        all.iter().find(|(id, _)| *id == shard).map(|(_, fits)| *fits)
    }

    /// Whether another node may still find a payload of a shard in its log, or cannot say.
    pub(crate) fn is_repairing(&self, node: NodeId, shard: ShardIndex) -> bool {
        let report = self.capacity.received.get(&node).filter(|_| self.reach.reaches(node));
        node != self.me() && report.is_none_or(|it| it.repairing.contains(&self.shards[shard].id()))
    }

    pub(crate) fn stores(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.shards.catalog().members.nodes.iter();
        nodes.filter(|(_, member)| member.is_store()).map(|(node, _)| *node)
    }

    fn least_budget(&self) -> u64 {
        self.stores().map(|node| self.budget_of(node)).min().unwrap_or(u64::MAX)
    }

    /// Memory for the subscriptions and pulls of this node's clients, which any node may serve.
    pub(crate) fn consumers_bytes_max(&self) -> u64 {
        (self.least_budget() / 8).max(CONSUMER_BYTES_MIN)
    }

    /// The memory for addresses, and the part of a principal in it. They get at most half of the
    /// smallest index, so that they never leave none for messages.
    pub(crate) fn address_memory(&self, creator: Option<&PrincipalName>) -> Share {
        let used = &self.shards.catalog().summary.sums.address_bytes;
        Share {
            max: ADDRESS_BYTES_MIN + self.least_budget() / 2,
            used: used.values().sum(),
            own: creator.map(|name| used.get(&Some(name.clone())).copied().unwrap_or(0)),
        }
    }

    /// Whether all nodes have memory for what `event` creates for a principal. Only the leader of
    /// the cluster shard may decide that, or each gateway would hand out the same memory.
    pub(crate) fn admit(&mut self, event: &CatalogEvent, creator: Option<&PrincipalName>) -> bool {
        let (catalog, owner) = (self.shards.catalog(), creator.map(Owner::named));
        match event {
            CatalogEvent::Access(AccessEvent::RequestedBy { name, event }) => {
                self.admit(event, Some(name))
            }
            // Dead letters have their queues already, and must stay readable.
            CatalogEvent::AddressCreated { address, shards, .. }
                if !address.is_dead_letter() && !catalog.addresses.contains_key(address) =>
            {
                let further = catalog.inheritance(address).count().saturating_sub(1) as u64;
                self.admit_address(address_bytes(shards.len()), creator)
                    && self
                        .admit_bytes(GROUP_MEMORY_BYTES * further * u64::from(shards.len()), owner)
            }
            CatalogEvent::WildcardSet { address, .. }
                if !catalog.addresses.contains_key(address) =>
            {
                self.admit_address(address_bytes(1), creator)
            }
            // The first group always fits: it frees the messages.
            CatalogEvent::GroupDefined { address, group, .. } => {
                let groups = catalog.addresses.get(address).map(|entry| &entry.groups);
                groups.is_none_or(|all| all.is_empty() || all.contains_key(group))
                    || self.admit_bytes(
                        GROUP_MEMORY_BYTES * self.shards.holding(address).len() as u64,
                        owner,
                    )
            }
            // It counts for the creator of its address.
            CatalogEvent::MetadataSet { address, metadata } => {
                let before = catalog.metadata.get(address).map_or(0, |it| it.content.len());
                let more = metadata.content.len().saturating_sub(before);
                let creator = catalog.access.owners.get(&Owned::Address(address.clone())).cloned();
                more == 0 || self.admit_address(metadata_bytes(more), creator.as_ref())
            }
            _ => true,
        }
    }

    /// What `bytes` more for addresses take of the index. `None`: they do not fit.
    pub(crate) fn address_cost(&self, bytes: u64, creator: Option<&PrincipalName>) -> Option<u64> {
        let after = self.address_memory(creator).plus(bytes, bytes);
        let of_index = after.used.saturating_sub(ADDRESS_BYTES_MIN).min(bytes);
        (after.has_capacity() && self.fits(of_index, creator.map(Owner::named))).then_some(of_index)
    }

    fn admit_address(&mut self, bytes: u64, creator: Option<&PrincipalName>) -> bool {
        let cost = self.address_cost(bytes, creator);
        cost.is_some_and(|of_index| self.admit_bytes(of_index, creator.map(Owner::named)))
    }

    /// Whether all nodes have so much memory in their index.
    fn fits(&self, bytes: u64, creator: Option<Owner>) -> bool {
        let fits = |node| self.memory_of(node, creator).plus(bytes, bytes).has_capacity();
        bytes == 0 || self.stores().all(fits)
    }

    /// Whether all nodes have so much memory for groups or addresses. If so, it counts from now on.
    fn admit_bytes(&mut self, bytes: u64, creator: Option<Owner>) -> bool {
        let is_admitted = self.fits(bytes, creator);
        if is_admitted && bytes > 0 {
            let usage = Usage { memory_bytes: bytes, stored_bytes: 0 };
            self.capacity.groups.add(creator.unwrap_or_default(), usage);
        }
        is_admitted
    }

    /// Whether all replicas of a shard have memory for `count` more deduplication keys.
    pub(crate) fn has_memory_for_keys(&self, shard: ShardIndex, count: u64) -> bool {
        self.has_memory(shard, memory_bytes_of(count))
    }

    /// The same for any `bytes`.
    pub(crate) fn has_memory(&self, shard: ShardIndex, bytes: u64) -> bool {
        let fits = |id| self.memory_of(node_of(id), None).plus(bytes, bytes).has_capacity();
        bytes == 0 || self.shards[shard].membership().members().all(fits)
    }

    /// Producers that a shard may remember: all shards together get a quarter of the smallest
    /// budget.
    pub(crate) fn producers_max(&self) -> u32 {
        let places =
            self.least_budget() / 4 / self.shards.data().len() as u64 / PRODUCER_MEMORY_BYTES;
        places.clamp(PRODUCERS_MIN, PRODUCERS_PER_SHARD_MAX as u64) as u32
    }
}

/// Counts the groups and addresses on this node. Cost: O(principals).
fn count_groups(cx: &mut Context) {
    let further = cx.shards.catalog().summary.sums.further_groups.iter();
    let mut by_creator: BTreeMap<Option<&PrincipalName>, u64> =
        further.map(|(creator, count)| (creator.as_ref(), count * GROUP_MEMORY_BYTES)).collect();
    // After an upgrade or a restore there can be more addresses than would be admitted, and
    // consuming would never end the refusals.
    let addresses = cx.address_memory(None).used.saturating_sub(ADDRESS_BYTES_MIN);
    let addresses = addresses.min(cx.budget_of(cx.me()) / 2);
    *by_creator.entry(None).or_default() += addresses;
    let created = cx.shards.catalog().summary.sums.address_bytes.iter();
    let own = |(name, bytes): (&Option<_>, &u64)| {
        Some((Owner::named(name.as_ref()?), addresses.min(*bytes)))
    };
    cx.capacity.addresses = created.filter_map(own).collect();
    let mut usages = Usages::default();
    for (creator, memory_bytes) in by_creator {
        let owner = creator.map(Owner::named).unwrap_or_default();
        usages.add(owner, Usage { memory_bytes, stored_bytes: 0 });
    }
    cx.capacity.groups = usages;
}

/// The memory of each node, and the part of each principal in it. `None`: of all.
type Shares = BTreeMap<(NodeId, Option<Owner>), Share>;

/// Tells each shard what its groups and its new dead letters may take.
pub(crate) fn grant(cx: &mut Context) {
    let principals = cx.shards.catalog().access.names().keys();
    let owners = [None].into_iter().chain(principals.copied().map(Some));
    // A founder leads before the catalog lists it.
    let nodes = cx.stores().filter(|node| *node != cx.me()).chain([cx.me()]);
    let spare_bytes = BTreeMap::from_iter(nodes.map(|node| (node, cx.spare_bytes_of(node))));
    let all = spare_bytes.keys().flat_map(|node| owners.clone().map(|owner| (*node, owner)));
    let shares: Shares = all.map(|(node, of)| ((node, of), cx.memory_of(node, of))).collect();
    for index in cx.shards.data() {
        let shard = &cx.shards[index];
        let has_replica = |node| shard.membership().members().any(|id| node_of(id) == node);
        let here = shares.iter().filter(|((node, _), _)| has_replica(*node));
        let letters = letter_grants(cx, here.clone().map(|((_, of), share)| (*of, *share)));
        let here = here.map(|((node, of), share)| (*of, for_consuming(*share, spare_bytes[node])));
        let grants = grants(cx, shard, here);
        cx.shards.quiet_mut(index).letters = letters;
        if cx.shards.quiet_mut(index).set_grants(grants) {
            cx.shards.mark(index);
        }
    }
}

/// What the groups of `shard` may take, given the `shares` on the nodes of its replicas.
///
/// Each shard gets an equal part of what is free, so all together stay within it although their
/// leaders decide alone. A busy one gets another part each second. One group stops where it holds
/// as much as its owner can still get, which leaves as much to the owner's other groups.
fn grants(
    cx: &Context,
    shard: &Shard,
    shares: impl Iterator<Item = (Option<Owner>, Share)>,
) -> Grants {
    let mut free = BTreeMap::new();
    for (owner, share) in shares {
        let left = share.left();
        free.entry(owner).and_modify(|it: &mut u64| *it = left.min(*it)).or_insert(left);
    }
    let (parts, data) = (cx.shards.data().len() as u64, shard.data());
    let part = |owner, free: u64| data.group_bytes(owner).saturating_add(roughly(free / parts));
    let of_all = *free.entry(None).or_insert(u64::MAX);
    let bounds = |owner, free| Bounds {
        active_max: cx.settings.active_max,
        group_bytes_max: roughly(free),
        owner_bytes_max: part(owner, free),
        shard_bytes_max: part(None, of_all),
    };
    let by_owner = free.into_iter().map(|(of, free)| (of.unwrap_or_default(), bounds(of, free)));
    // The share of a principal that holds nothing.
    let of_others =
        Bounds { owner_bytes_max: roughly(of_all / 2 / parts), ..bounds(None, of_all / 2) };
    Grants { by_owner: by_owner.collect(), of_others }
}

/// The same for dead letters.
fn letter_grants(
    cx: &Context,
    shares: impl Iterator<Item = (Option<Owner>, Share)>,
) -> DeadLetterGrants {
    let mut grants = BTreeMap::new();
    for (owner, share) in shares.map(|(owner, share)| (owner, share.overdraft())) {
        let left = share.left().max(share.has_capacity().into());
        let part = (left / cx.shards.data().len() as u64).max(left.min(LETTER_BYTES_MIN));
        grants.entry(owner).and_modify(|it: &mut u64| *it = part.min(*it)).or_insert(part);
    }
    DeadLetterGrants(grants)
}

/// More than messages can take: consuming must go on when they have filled the memory.
fn for_consuming(share: Share, spare_bytes: u64) -> Share {
    Share { max: share.overdraft().max.saturating_add(spare_bytes), ..share }
}

/// Counts anew, and sends the report of this node to the others if it has changed.
pub(crate) fn announce(cx: &mut Context) {
    count_groups(cx);
    copies::reserve(cx);
    grant(cx);
    let owners = cx.shards.catalog().access.names();
    let principals = owners.keys().map(|owner| (*owner, cx.usage_on(cx.me(), Some(*owner))));
    let entry_bytes = GROUP_BYTES_MIN - cx.spare_bytes_of(cx.me());
    let report = UsageReport {
        budget_bytes: cx.budget_of(cx.me()),
        memory_bytes: cx.capacity.budget_bytes.map_or(0, |_| cx.memory_of(cx.me(), None).used),
        entry_bytes: cx.capacity.budget_bytes.map_or(0, |_| entry_bytes),
        free_bytes: cx.capacity.free_bytes.map_or(u64::MAX, |_| roughly(cx.free_disk_of(cx.me()))),
        sizes: copies::sizes(cx),
        copies: cx.capacity.copies.verdicts.clone(),
        repairing: cx.shards.iter().filter(|it| it.store.may_find_more()).map(Shard::id).collect(),
        principals: principals.filter(|(_, usage)| *usage != Usage::default()).collect(),
    };
    if report != cx.capacity.sent {
        cx.capacity.sent = report;
        for node in cx.reach.nodes() {
            cx.actions.send(node, Class::Heartbeat, PeerMessage::Usage(cx.capacity.sent.clone()));
        }
    }
}

/// Sends the report of this node at the start of a peer session, unless it says nothing.
pub(crate) fn session_begun(cx: &mut Context, node: NodeId) {
    if cx.capacity.sent != UsageReport::default() {
        cx.actions.send(node, Class::Heartbeat, PeerMessage::Usage(cx.capacity.sent.clone()));
    }
}
