//! The problems of capacity: memory, disk, quotas and bounds of groups that are nearly used, and
//! groups whose messages wait too long.

use swarmmq_admin::{
    access::Quota,
    group::size,
    status::{Problem, ProblemKind},
};
use swarmmq_catalog::summary::address_bytes;
use swarmmq_protocol::{id::ProducerId, mac, principal::ROOT};
use swarmmq_queues::{owner::Owner, share::Share};

use crate::{
    context::{Context, copies},
    wording::shard_name,
};

/// Groups that `status` names for one cause.
const NAMED_GROUPS_MAX: usize = 8;

/// Limits that are near or reached: of this node's memory and disk, of the tables of the shards
/// that it leads, and of what principals store.
pub(crate) fn problems(cx: &Context) -> Vec<Problem> {
    let catalog = cx.shards.catalog();
    let principals = catalog.access.names().iter();
    let principals = principals.map(|(owner, name)| (Some(*owner), format!("principal {name}")));
    let mut problems = Vec::new();
    for (owner, who) in [(None, "all principals".to_owned())].into_iter().chain(principals) {
        problems.extend(memory_problem(cx, owner, &who));
        problems.extend(address_problem(cx, owner, &who));
        let Some(owner) = owner else { continue };
        problems.extend(quota_problem(cx, owner, &who));
        problems.extend(disk_problem(cx, owner, &who));
        problems.extend(producers_problem(cx, owner, &who));
    }
    problems.extend(producers_problem(cx, Owner::of(mac::owned_by(ROOT, ProducerId(0))), ROOT));
    problems.extend(limited_groups(cx).take(NAMED_GROUPS_MAX));
    problems.extend(unforwarded(cx).take(NAMED_GROUPS_MAX));
    problems.extend(copies::problems(cx));
    problems
}

fn address_problem(cx: &Context, owner: Option<Owner>, who: &str) -> Option<Problem> {
    let names = cx.shards.catalog().access.names();
    let creator = owner.and_then(|owner| names.get(&owner));
    let memory = Some(cx.address_memory(creator)).filter(|memory| memory.is_nearly_used())?;
    let rule = owner.map_or("", |_| ", and a principal gets half of what the others leave");
    let left = if cx.address_cost(address_bytes(1), creator).is_some() { "little" } else { "no" };
    Some(Problem {
        kind: ProblemKind::MemoryFilling,
        node: None,
        what: format!("{left} memory is left for the addresses of {who}"),
        meaning: format!(
            "they take {} of {}{rule}: beyond that, or when messages fill the index, new ones are refused (memory_full)",
            size(memory.own.unwrap_or(memory.used)),
            size(memory.max)
        ),
        action:
            "remove unused ones with `swarmmq address rm ADDRESS`, or give the nodes more memory"
                .to_owned(),
    })
}

fn memory_problem(cx: &Context, owner: Option<Owner>, who: &str) -> Option<Problem> {
    let memory = cx.memory_of(cx.me(), owner);
    let reserve = cx.reserve_of(memory);
    let for_messages = Some(memory.at_least(reserve)).filter(|it| it.is_nearly_used())?;
    let (left, then) =
        if for_messages.has_capacity() { ("little", "will be") } else { ("no", "are") };
    let reserves = match cx.shards.catalog().access.names().is_empty() {
        true => String::new(),
        false => format!(", or its reserve of {}", size(reserve)),
    };
    let is_critical = owner.is_none() && !memory.has_capacity();
    let dead_letters = match memory.overdraft().has_capacity() {
        true => "",
        false => {
            "; no more of them become dead letters, they are retried each minute, and can keep their group from new messages"
        }
    };
    Some(Problem {
        kind: if is_critical { ProblemKind::MemoryFull } else { ProblemKind::MemoryFilling },
        node: Some(cx.me()),
        what: format!("has {left} memory left for the messages of {who}"),
        meaning: format!(
            "their index, deduplication keys, addresses and groups, with leases and retries, count as {} of {}, and one principal may publish until it has half of what the others leave{reserves}: further publishes to its shards and groups {then} refused; consuming and deleting continue{dead_letters}",
            size(memory.own.unwrap_or(memory.used)),
            size(memory.max)
        ),
        action: "let consumers catch up (`swarmmq address ls --sort messages`), delete messages that are not needed, also delayed and expired ones (`swarmmq address purge ADDRESS`), dead letters, groups and addresses, shorten `--min-age` or `--dedup-window`, or give the node more memory and raise `limits.memory_mib` if it is set".to_owned(),
    })
}

fn disk_problem(cx: &Context, owner: Owner, who: &str) -> Option<Problem> {
    let quota = cx.shards.catalog().access.quota(owner, Quota::StoredBytes);
    // A disk that is nearly full for all is one problem, and not one for each principal.
    cx.capacity.free_bytes.filter(|free| quota == 0 && *free >= cx.config.reserve_bytes)?;
    let disk = Some(cx.disk_of(cx.me(), owner)).filter(|disk| disk.is_nearly_used())?;
    let (left, then) = if disk.has_capacity() { ("little", "will be") } else { ("no", "are") };
    Some(Problem {
        kind: ProblemKind::ShareFilling,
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
        kind: ProblemKind::ShareFilling,
        node: None,
        what: format!("{} is running out of places for the producers of {who}", shard_name(shard)),
        meaning: format!(
            "they take {} of the {} places that they can get: beyond that, new producers are refused",
            sessions.used, sessions.max
        ),
        action: "let programs keep one producer, and close it when they end".to_owned(),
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
        kind: ProblemKind::ShareFilling,
        node: None,
        what: format!("{who} has {left} left of its quota stored-bytes"),
        meaning: format!("its messages take {} of {}: its publishes {then} refused", size(stored.used), size(max)),
        action: "let consumers catch up, delete dead letters, or raise `swarmmq access quota NAME stored-bytes=SIZE`".to_owned(),
    })
}

/// The groups in shards led here that a bound keeps from new messages. Cost: O(active groups) in
/// the shards where any has an entry.
fn limited_groups(cx: &Context) -> impl Iterator<Item = Problem> {
    let led = cx.shards.iter().filter(|it| it.is_serving() && it.data().group_bytes(None) > 0);
    let queues = led.flat_map(|shard| shard.data().queues.active().map(move |it| (shard, it)));
    queues.flat_map(|(shard, queue)| {
        queue.groups.iter().filter_map(move |(name, group)| {
            let limit = shard.data().limit_reached(queue, group)?;
            Some(Problem {
                kind: ProblemKind::GroupLimited,
                node: None,
                what: format!("group {name} of {} begins no new messages", queue.address),
                meaning: format!("in {}, {}", shard_name(shard.id()), limit.meaning()),
                action: limit.action().to_owned(),
            })
        })
    })
}

/// The groups in shards led here whose messages have waited longer than the group tolerates. Cost:
/// O(active groups).
fn unforwarded(cx: &Context) -> impl Iterator<Item = Problem> {
    let cluster = cx.shards.cluster_shard().state();
    let led = cx.shards.iter().filter(|shard| shard.is_serving());
    led.flat_map(|shard| shard.data().queues.active()).flat_map(move |queue| {
        queue.groups.iter().filter_map(move |(name, group)| {
            let wait_max = cluster.wait_max(&queue.address, name)?;
            let oldest = queue.oldest_wanted(group)?;
            let since = oldest.dead.as_ref().map_or(oldest.published_at, |dead| dead.at);
            let address = &queue.address;
            (cx.now.wall.since(since) > wait_max).then(|| Problem {
                kind: ProblemKind::Unforwarded,
                node: None,
                what: format!("messages of {address} wait to be forwarded, in group {name}"),
                meaning: "they stay there until a front end has copied them to their queue".into(),
                action: format!("create that queue, let its consumers catch up, or start the front end with a key that may use both; `swarmmq group ls {address}` counts them"),
            })
        })
    })
}
