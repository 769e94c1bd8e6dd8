//! Capacity for more messages: the memory of every node, and what each principal stores.
//!
//! Every replica keeps the index of its shards in memory, so a leader must know how much the other
//! replicas have left. Each node reports that when it changes, at most once a second. The reports
//! decide only what is proposed; `apply` never reads them.

use std::collections::BTreeMap;

use swarmmq_protocol::{
    access::Quota,
    admin::{Problem, Severity},
    group::size,
    id::NodeId,
    limits::{FRAME_BYTES_MAX, PRODUCERS_PER_SHARD_MAX},
    packet::Class,
};

use crate::{
    node::context::Context,
    peers::{encoding::record, message::PeerMessage},
    reports::problems::shard_name,
    shard::{
        Shard,
        member::node_of,
        usage::{Owner, Usage},
    },
    share::Share,
};

/// Memory for one remembered producer, in bytes.
const PRODUCER_MEMORY_BYTES: u64 = 1024;
/// Producers that a shard remembers however little memory there is.
const PRODUCERS_MIN: u64 = 1000;

/// What a node has, and what its replicas take of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UsageReport {
    /// Memory that the index may take.
    budget_bytes: u64,
    /// Memory that it takes; 0 if there is no limit.
    memory_bytes: u64,
    /// For each principal: the memory on this node, and the bytes in the shards that it leads.
    principals: Vec<(Owner, Usage)>,
}

record! { UsageReport { budget_bytes, memory_bytes, principals } }
record! { Usage { memory_bytes, stored_bytes } }

impl Default for UsageReport {
    fn default() -> Self {
        Self { budget_bytes: u64::MAX, memory_bytes: 0, principals: Vec::new() }
    }
}

impl UsageReport {
    fn of(&self, owner: Owner) -> Usage {
        let found = self.principals.iter().find(|(other, _)| *other == owner);
        found.map_or_else(Usage::default, |(_, usage)| *usage)
    }
}

/// The memory of this node, and the reports of the others.
#[derive(Debug, Default)]
pub(crate) struct Capacity {
    /// Memory that the index may take here. `None`: there is no limit.
    pub(crate) budget_bytes: Option<u64>,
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

fn sum<'a>(shards: impl Iterator<Item = &'a Shard>, owner: Option<Owner>) -> Usage {
    let mut sum = Usage::default();
    shards.for_each(|shard| sum += shard.state().usage(owner));
    sum
}

impl Context {
    fn budget_of(&self, node: NodeId) -> u64 {
        let reported = || self.capacity.received.get(&node).map(|report| report.budget_bytes);
        if node == self.me() { self.capacity.budget_bytes } else { reported() }.unwrap_or(u64::MAX)
    }

    /// The memory of `node` for the index, and the part of a principal in it. `None`: root.
    ///
    /// Shards that this node has too are counted here, which is more recent than any report. Cost:
    /// O(shards).
    pub(crate) fn memory_of(&self, node: NodeId, owner: Option<Owner>) -> Share {
        let is_there = |shard: &&Shard| {
            node == self.me() || shard.membership().members().any(|id| node_of(id) == node)
        };
        let seen = |owner| sum(self.shards.iter().filter(is_there), owner).memory_bytes;
        let report = self.capacity.received.get(&node);
        let own = |owner| report.map_or(0, |report| report.of(owner).memory_bytes);
        Share {
            max: self.budget_of(node),
            used: seen(None).max(report.map_or(0, |report| report.memory_bytes)),
            own: owner.map(|owner| seen(Some(owner)).max(own(owner))),
        }
    }

    fn led_bytes(&self, owner: Owner) -> u64 {
        sum(self.shards.iter().filter(|shard| shard.is_serving()), Some(owner)).stored_bytes
    }

    /// Sealed bytes of a principal's messages in the whole cluster.
    pub(crate) fn stored_bytes(&self, owner: Owner) -> u64 {
        let others = self.capacity.received.values().map(|report| report.of(owner).stored_bytes);
        others.fold(self.led_bytes(owner), u64::saturating_add)
    }

    /// Producers that a shard may remember: all shards together get a quarter of the smallest
    /// budget.
    pub(crate) fn producers_max(&self) -> u32 {
        let nodes = self.shards.cluster_shard().state().catalog.members.nodes.iter();
        let stores = nodes.filter(|(_, member)| member.is_store());
        let least = stores.map(|(node, _)| self.budget_of(*node)).min().unwrap_or(u64::MAX);
        let places = least / 4 / u64::from(self.config.shard_count) / PRODUCER_MEMORY_BYTES;
        places.clamp(PRODUCERS_MIN, PRODUCERS_PER_SHARD_MAX as u64) as u32
    }
}

/// Sends the report of this node to the others if it has changed.
pub(crate) fn announce(cx: &mut Context) {
    let memory = |owner| sum(cx.shards.iter(), owner).memory_bytes;
    let owners = cx.shards.cluster_shard().state().catalog.access.names().keys();
    let usage =
        |owner| Usage { memory_bytes: memory(Some(owner)), stored_bytes: cx.led_bytes(owner) };
    let principals = owners.map(|owner| (*owner, usage(*owner)));
    let report = UsageReport {
        budget_bytes: cx.budget_of(cx.me()),
        memory_bytes: cx.capacity.budget_bytes.map_or(0, |_| memory(None)),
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

/// Limits that are near or reached: of this node's memory, of the deduplication keys of the shards
/// that it leads, and of what principals store.
pub(crate) fn problems(cx: &Context) -> Vec<Problem> {
    let catalog = &cx.shards.cluster_shard().state().catalog;
    let principals = catalog.access.names().iter();
    let principals = principals.map(|(owner, name)| (Some(*owner), format!("principal {name}")));
    let mut problems = Vec::new();
    for (owner, who) in [(None, "all principals".to_owned())].into_iter().chain(principals) {
        problems.extend(memory_problem(cx, owner, &who));
        problems.extend(dedup_problem(cx, owner, &who));
        problems.extend(owner.and_then(|owner| quota_problem(cx, owner, &who)));
    }
    problems
}

fn memory_problem(cx: &Context, owner: Option<Owner>, who: &str) -> Option<Problem> {
    let memory = Some(cx.memory_of(cx.me(), owner)).filter(|memory| memory.is_nearly_used())?;
    let (left, then) = if memory.has_capacity() { ("little", "will be") } else { ("no", "are") };
    let is_critical = owner.is_none() && !memory.has_capacity();
    Some(Problem {
        severity: if is_critical { Severity::Critical } else { Severity::Warning },
        node: Some(cx.me()),
        what: format!("has {left} memory left for the messages of {who}"),
        meaning: format!(
            "their index counts as {} of {}, and one principal gets half of what the others leave: publishes to its shards {then} refused; consuming and deleting continue",
            size(memory.own.unwrap_or(memory.used)),
            size(memory.max)
        ),
        action: "let consumers catch up (`swarmmq address ls --sort messages`), or give the node more memory and raise `limits.memory_mib` if it is set".to_owned(),
    })
}

fn dedup_problem(cx: &Context, owner: Option<Owner>, who: &str) -> Option<Problem> {
    let keys_max = cx.shards.cluster_shard().state().catalog.dedup_keys_max();
    let led = cx.shards.iter().filter(|shard| shard.is_serving());
    let shares = led.map(|shard| (shard.id(), shard.state().dedup_keys.share(keys_max, owner)));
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
