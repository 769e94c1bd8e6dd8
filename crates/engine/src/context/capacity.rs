//! Capacity for more messages and groups: memory and disk of every node, and the part of each
//! principal in them.
//!
//! Every replica keeps the index of its shards in memory, so a leader must know how much the other
//! replicas have left. Each node reports that when it changes, at most once a second. The reports
//! decide only what is proposed; `apply` never reads them.

use std::collections::BTreeMap;

use swarmmq_admin::{
    access::Quota,
    group::size,
    status::{Problem, Severity},
};
use swarmmq_catalog::{access::Owned, replicas::node_of, summary::metadata_bytes};
use swarmmq_protocol::{
    id::{Address, NodeId, ProducerId, ShardId},
    limits::{FRAME_BYTES_MAX, PRODUCERS_PER_SHARD_MAX},
    mac,
    principal::{PrincipalName, ROOT},
};
use swarmmq_queues::{
    owner::Owner,
    share::Share,
    usage::{GROUP_MEMORY_BYTES, Overdrawn, Usage, Usages},
};

use super::{Context, reservations::Reservations};
use crate::{
    messages::peer::{PeerMessage, UsageReport},
    replica::Shard,
    wire::packet::Class,
    wording::shard_name,
};

/// Memory for one remembered lane, in bytes.
const PRODUCER_MEMORY_BYTES: u64 = 1024;
/// Producers that a shard remembers however little memory there is.
const PRODUCERS_MIN: u64 = 1000;
/// Memory for addresses that a node has besides its index, in bytes.
const ADDRESS_BYTES_MIN: u64 = 4 << 20;

/// The memory of this node, and the reports of the others.
#[derive(Debug, Default)]
pub(crate) struct Capacity {
    /// Memory that the index may take here. `None`: there is no limit.
    pub(crate) budget_bytes: Option<u64>,
    /// Free disk space above the reserve. `None`: unknown.
    pub(crate) free_bytes: Option<u64>,
    /// Memory of addresses, of groups without their entries, and of what is promised to groups, as
    /// of the latest count.
    groups: Usages,
    /// Memory of the entries of groups in each shard, by their creator, as of the latest count.
    entries: BTreeMap<ShardId, Usages>,
    pub(crate) reservations: Reservations,
    sent: UsageReport,
    received: BTreeMap<NodeId, UsageReport>,
}

impl Capacity {
    /// Replaces the report of another node.
    pub(crate) fn reported(&mut self, from: NodeId, report: UsageReport) {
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
}

impl Context {
    fn budget_of(&self, node: NodeId) -> u64 {
        let reported = || self.capacity.received.get(&node).map(|report| report.budget_bytes);
        if node == self.me() { self.capacity.budget_bytes } else { reported() }.unwrap_or(u64::MAX)
    }

    /// What a principal has on `node`. `None`: all together.
    ///
    /// Shards that this node has too are counted here, which is more recent than any report. Cost:
    /// O(shards).
    fn usage_on(&self, node: NodeId, owner: Option<Owner>) -> Usage {
        let is_there = |shard: &&Shard| {
            node == self.me() || shard.membership().members().any(|id| node_of(id) == node)
        };
        let mut seen = Usage::default();
        for shard in self.shards.iter().filter(is_there) {
            seen += shard.data().usage(owner);
            seen +=
                self.capacity.entries.get(&shard.id()).map(|it| it.of(owner)).unwrap_or_default();
        }
        if node == self.me() {
            seen += self.capacity.groups.of(owner);
        }
        let Some(report) = self.capacity.received.get(&node) else { return seen };
        let all = Usage { memory_bytes: report.memory_bytes, stored_bytes: 0 };
        let reported = owner.map_or(all, |owner| report.of(owner).0);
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

    /// The part of a principal in the disk of `node`. The whole is what others have left.
    pub(crate) fn disk_of(&self, node: NodeId, owner: Owner) -> Share {
        let reported = || self.capacity.received.get(&node).map(|report| report.free_bytes);
        let free = if node == self.me() { self.capacity.free_bytes } else { reported() };
        let own = self.usage_on(node, Some(owner)).stored_bytes;
        Share { max: free.unwrap_or(u64::MAX).saturating_add(own), used: own, own: Some(own) }
    }

    pub(crate) fn stores(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.shards.catalog().members.nodes.iter();
        nodes.filter(|(_, member)| member.is_store()).map(|(node, _)| *node)
    }

    fn least_budget(&self) -> u64 {
        self.stores().map(|node| self.budget_of(node)).min().unwrap_or(u64::MAX)
    }

    /// The memory for addresses, and the part of a principal in it. They get at most half of the
    /// smallest index, so that they never leave none for messages.
    fn address_memory(&self, creator: Option<&PrincipalName>) -> Share {
        let used = &self.shards.catalog().summary.sums.address_bytes;
        Share {
            max: ADDRESS_BYTES_MIN + self.least_budget() / 2,
            used: used.values().sum(),
            own: creator.map(|name| used.get(&Some(name.clone())).copied().unwrap_or(0)),
        }
    }

    /// Whether all nodes have `bytes` more for the addresses of a principal.
    pub(crate) fn admit_address(&self, bytes: u64, creator: Option<&PrincipalName>) -> bool {
        let after = self.address_memory(creator).plus(bytes, bytes);
        let has_index = || self.stores().all(|node| self.memory_of(node, None).has_capacity());
        after.has_capacity() && (after.used <= ADDRESS_BYTES_MIN || has_index())
    }

    /// The same for new metadata, which counts for the creator of its address.
    pub(crate) fn admit_metadata(&self, address: &Address, length: usize) -> bool {
        let catalog = self.shards.catalog();
        let before = catalog.metadata.get(address).map_or(0, |it| it.content.len());
        let creator = catalog.access.owners.get(&Owned::Address(address.clone()));
        length <= before || self.admit_address(metadata_bytes(length - before), creator)
    }

    /// Whether all nodes have memory for a new group of `address` that a principal creates, without
    /// what it [lists](Self::reserve). The first group always fits: it frees the messages.
    pub(crate) fn admit_group(&mut self, address: &Address, creator: Option<Owner>) -> bool {
        let entry = self.shards.catalog().addresses.get(address);
        let shards = self.shards.holding(address).len() as u64;
        entry.is_none_or(|entry| entry.groups.is_empty())
            || self.admit(GROUP_MEMORY_BYTES * shards, creator)
    }

    /// Whether all nodes have `bytes` more for groups. If so, they count until the next report.
    pub(super) fn admit(&mut self, bytes: u64, owner: Option<Owner>) -> bool {
        self.count_groups_for(owner, bytes);
        let fits = |node| self.memory_of(node, owner).plus(bytes, bytes).has_capacity();
        let is_admitted = self.stores().all(fits);
        if is_admitted {
            let usage = Usage { memory_bytes: bytes, stored_bytes: 0 };
            self.capacity.groups.add(owner.unwrap_or_default(), usage);
        }
        is_admitted
    }

    /// Counts the groups before their time, if what new messages have added to them since could
    /// decide whether a principal gets `bytes` more. Cost: O(shards × nodes) unless it counts.
    pub(crate) fn count_groups_for(&mut self, owner: Option<Owner>, bytes: u64) {
        let uncounted: u64 = self.shards.iter().map(|shard| shard.data().uncounted_bytes).sum();
        let more = uncounted.saturating_add(bytes);
        let fits = |node| self.memory_of(node, owner).plus(more, more).has_capacity();
        if uncounted > 0 && !self.stores().all(fits) {
            count_groups(self);
            self.capacity.reservations.add_to(&mut self.capacity.groups);
        }
    }

    fn led_bytes(&self, owner: Owner) -> u64 {
        let led = self.shards.iter().filter(|shard| shard.is_serving());
        led.map(|shard| shard.data().usage(Some(owner)).stored_bytes).sum()
    }

    /// Sealed bytes of a principal's messages in the whole cluster.
    pub(crate) fn stored_bytes(&self, owner: Owner) -> u64 {
        let others = self.capacity.received.values().map(|report| report.of(owner).1);
        others.fold(self.led_bytes(owner), u64::saturating_add)
    }

    /// Producers that a shard may remember: all shards together get a quarter of the smallest
    /// budget.
    pub(crate) fn producers_max(&self) -> u32 {
        let places =
            self.least_budget() / 4 / self.shards.data().len() as u64 / PRODUCER_MEMORY_BYTES;
        places.clamp(PRODUCERS_MIN, PRODUCERS_PER_SHARD_MAX as u64) as u32
    }
}

/// Counts the groups and addresses on this node. Cost: O(active queues + their groups).
fn count_groups(cx: &mut Context) {
    let creators = &cx.shards.catalog().access.owners;
    let further = cx.shards.catalog().summary.sums.further_groups.iter();
    let mut by_creator: BTreeMap<Option<&PrincipalName>, u64> =
        further.map(|(creator, count)| (creator.as_ref(), count * GROUP_MEMORY_BYTES)).collect();
    // Addresses have shares of their own. After an upgrade or a restore there can be more than
    // would be admitted, and consuming would never end the refusals.
    let addresses = cx.address_memory(None).used.saturating_sub(ADDRESS_BYTES_MIN);
    *by_creator.entry(None).or_default() += addresses.min(cx.budget_of(cx.me()) / 2);
    cx.capacity.groups = by_owner(by_creator);
    cx.capacity.entries.clear();
    for shard in cx.shards.iter() {
        let mut by_creator = BTreeMap::new();
        for queue in shard.data().queues.active() {
            for (name, bytes) in queue.group_memory() {
                let creator = creators.get(&Owned::Group(queue.address.clone(), name.clone()));
                *by_creator.entry(creator).or_default() += bytes;
            }
        }
        let has_any = !by_creator.is_empty();
        cx.capacity.entries.extend(has_any.then(|| (shard.id(), by_owner(by_creator))));
    }
    cx.shards.data().for_each(|index| cx.shards.quiet_mut(index).groups_counted());
}

fn by_owner(by_creator: BTreeMap<Option<&PrincipalName>, u64>) -> Usages {
    let mut usages = Usages::default();
    for (creator, memory_bytes) in by_creator {
        let owner = creator.map(Owner::named).unwrap_or_default();
        usages.add(owner, Usage { memory_bytes, stored_bytes: 0 });
    }
    usages
}

/// Tells each shard for whose dead letters one of its replicas has no memory.
fn limit_dead_letters(cx: &mut Context) {
    let principals = cx.shards.catalog().access.names().keys();
    let owners = [None].into_iter().chain(principals.copied().map(Some));
    let all = cx.stores().flat_map(|node| owners.clone().map(move |owner| (node, owner)));
    let overdrawn: Vec<_> =
        all.filter(|(node, owner)| cx.memory_of(*node, *owner).is_overdrawn()).collect();
    for index in cx.shards.data() {
        let shard = &cx.shards[index];
        let has_replica = |node| shard.membership().members().any(|id| node_of(id) == node);
        let here = overdrawn.iter().filter(|(node, _)| has_replica(*node));
        let overdrawn = Overdrawn(here.map(|(_, owner)| *owner).collect());
        if shard.data().overdrawn != overdrawn {
            cx.shards.get_mut(index).set_overdrawn(overdrawn);
        }
    }
}

/// `bytes` cut to its six highest bits, so that not every write changes a report.
fn roughly(bytes: u64) -> u64 {
    let cut = bytes.checked_ilog2().unwrap_or(0).saturating_sub(5);
    bytes >> cut << cut
}

/// Counts anew, and sends the report of this node to the others if it has changed.
pub(crate) fn announce(cx: &mut Context) {
    count_groups(cx);
    limit_dead_letters(cx);
    let owners = cx.shards.catalog().access.names();
    let usage = |owner| (cx.usage_on(cx.me(), Some(owner)), cx.led_bytes(owner));
    let principals = owners.keys().map(|owner| (*owner, usage(*owner)));
    let report = UsageReport {
        budget_bytes: cx.budget_of(cx.me()),
        memory_bytes: cx.capacity.budget_bytes.map_or(0, |_| cx.memory_of(cx.me(), None).used),
        free_bytes: cx.capacity.free_bytes.filter(|_| !owners.is_empty()).map_or(u64::MAX, roughly),
        principals: principals.filter(|(_, (usage, _))| *usage != Usage::default()).collect(),
    };
    // They are not reported: the other nodes are asked for the same memory.
    cx.capacity.reservations.expire(cx.now.monotonic);
    cx.capacity.reservations.add_to(&mut cx.capacity.groups);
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

/// Limits that are near or reached: of this node's memory and disk, of the tables of the shards
/// that it leads, and of what principals store.
pub(crate) fn problems(cx: &Context) -> Vec<Problem> {
    let catalog = cx.shards.catalog();
    let principals = catalog.access.names().iter();
    let principals = principals.map(|(owner, name)| (Some(*owner), format!("principal {name}")));
    let mut problems = Vec::new();
    for (owner, who) in [(None, "all principals".to_owned())].into_iter().chain(principals) {
        problems.extend(memory_problem(cx, owner, &who));
        problems.extend(dedup_problem(cx, owner, &who));
        problems.extend(address_problem(cx, owner, &who));
        let Some(owner) = owner else { continue };
        problems.extend(quota_problem(cx, owner, &who));
        problems.extend(disk_problem(cx, owner, &who));
        problems.extend(producers_problem(cx, owner, &who));
    }
    problems.extend(producers_problem(cx, Owner::of(mac::owned_by(ROOT, ProducerId(0))), ROOT));
    problems
}

fn address_problem(cx: &Context, owner: Option<Owner>, who: &str) -> Option<Problem> {
    let names = cx.shards.catalog().access.names();
    let memory = cx.address_memory(owner.and_then(|owner| names.get(&owner)));
    let rule = owner.map_or("", |_| ", and a principal gets half of what the others leave");
    memory.is_nearly_used().then(|| Problem {
        severity: Severity::Warning,
        node: None,
        what: format!("little memory is left for the addresses of {who}"),
        meaning: format!(
            "they take {} of {}{rule}: beyond that, new ones are refused (memory_full)",
            size(memory.own.unwrap_or(memory.used)),
            size(memory.max)
        ),
        action:
            "remove unused ones with `swarmmq address rm ADDRESS`, or give the nodes more memory"
                .to_owned(),
    })
}

fn memory_problem(cx: &Context, owner: Option<Owner>, who: &str) -> Option<Problem> {
    let memory = Some(cx.memory_of(cx.me(), owner)).filter(|memory| memory.is_nearly_used())?;
    let (left, then) = if memory.has_capacity() { ("little", "will be") } else { ("no", "are") };
    let is_critical = owner.is_none() && !memory.has_capacity();
    let dead_letters = match memory.is_overdrawn() {
        true => "; no more of them become dead letters, they are retried each minute",
        false => "",
    };
    Some(Problem {
        severity: if is_critical { Severity::Critical } else { Severity::Warning },
        node: Some(cx.me()),
        what: format!("has {left} memory left for the messages of {who}"),
        meaning: format!(
            "their index counts as {} of {}, and one principal gets half of what the others leave: publishes to its shards and further groups {then} refused; consuming and deleting continue{dead_letters}",
            size(memory.own.unwrap_or(memory.used)),
            size(memory.max)
        ),
        action: "let consumers catch up (`swarmmq address ls --sort messages`), delete dead letters and groups that are not needed, or give the node more memory and raise `limits.memory_mib` if it is set".to_owned(),
    })
}

fn disk_problem(cx: &Context, owner: Owner, who: &str) -> Option<Problem> {
    let quota = cx.shards.catalog().access.quota(owner, Quota::StoredBytes);
    // A disk that is nearly full for all is one problem, and not one for each principal.
    cx.capacity.free_bytes.filter(|free| quota == 0 && *free >= cx.config.reserve_bytes)?;
    let disk = Some(cx.disk_of(cx.me(), owner)).filter(|disk| disk.is_nearly_used())?;
    let (left, then) = if disk.has_capacity() { ("little", "will be") } else { ("no", "are") };
    Some(Problem {
        severity: Severity::Warning,
        node: Some(cx.me()),
        what: format!("has {left} disk space left for the messages of {who}"),
        meaning: format!(
            "they take {}, and one principal gets half of the {} that the others leave: its publishes {then} refused where that holds for most replicas",
            size(disk.used),
            size(disk.max)
        ),
        action: "let consumers catch up, free disk space, or replace its share by `swarmmq access quota NAME stored-bytes=SIZE`".to_owned(),
    })
}

fn producers_problem(cx: &Context, owner: Owner, who: &str) -> Option<Problem> {
    let max = cx.producers_max() as usize;
    let mut led = cx.shards.iter().filter(|shard| shard.is_serving());
    // Programs use all shards alike, and counting may take a millisecond for each.
    let (shard, sessions) = led.find_map(|shard| {
        let times = (cx.now.wall, shard.data().deletion_time_at(cx.now.wall));
        Some((shard.id(), shard.data().producers.crowded(times, owner, max)?))
    })?;
    sessions.is_nearly_used().then(|| Problem {
        severity: Severity::Warning,
        node: None,
        what: format!("{} is running out of places for the producers of {who}", shard_name(shard)),
        meaning: format!(
            "they take {} of the {} places that they can get: beyond that, new producers are refused",
            sessions.used, sessions.max
        ),
        action: "let programs keep one producer, and close it when they end".to_owned(),
    })
}

fn dedup_problem(cx: &Context, owner: Option<Owner>, who: &str) -> Option<Problem> {
    let keys_max = cx.settings.dedup_keys_max;
    let led = cx.shards.iter().filter(|shard| shard.is_serving());
    let shares = led.map(|shard| (shard.id(), shard.data().dedup_keys.share(keys_max, owner)));
    let crowded = shares.filter(|(_, keys)| keys.is_nearly_used());
    let (shard, keys) = crowded.max_by_key(|(_, keys)| keys.used + keys.own.unwrap_or(0))?;
    let (left, then) = if keys.has_capacity() { ("little", "will be") } else { ("no", "are") };
    Some(Problem {
        severity: Severity::Warning,
        node: None,
        what: format!("{} has {left} capacity left for the deduplication keys of {who}", shard_name(shard)),
        meaning: format!(
            "they take {} of {keys_max} places, and one principal gets half of what the others leave: messages with a new key {then} refused",
            keys.own.unwrap_or(keys.used)
        ),
        action: "raise `swarmmq settings set dedup.max_keys=NUMBER`, or shorten `swarmmq address set ADDRESS --dedup-window TIME`".to_owned(),
    })
}

/// Only the leader of the cluster shard reports it, so that there is one line.
fn quota_problem(cx: &Context, owner: Owner, who: &str) -> Option<Problem> {
    let cluster = cx.shards.cluster_shard();
    let max = cluster.state().catalog.access.quota(owner, Quota::StoredBytes);
    if max == 0 || !cluster.is_serving() {
        return None;
    }
    let stored = Share { max, used: cx.stored_bytes(owner), own: None };
    let (left, then) =
        if stored.has_capacity() { ("little", "will be") } else { ("nothing", "are") };
    stored.is_nearly_used().then(|| Problem {
        severity: Severity::Warning,
        node: None,
        what: format!("{who} has {left} left of its quota stored-bytes"),
        meaning: format!("its messages take {} of {}: its publishes {then} refused", size(stored.used), size(max)),
        action: "let consumers catch up, delete dead letters, or raise `swarmmq access quota NAME stored-bytes=SIZE`".to_owned(),
    })
}
