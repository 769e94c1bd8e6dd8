//! What a node reports about itself: the metrics behind `/metrics`, the readiness behind `/readyz`,
//! and current problems.

use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    time::Duration,
};

use swarmmq_admin::status::{NodeState, NodeStatus, Severity, ShardStatus};
use swarmmq_protocol::{
    id::{Address, GroupName, ShardId},
    time::WallTime,
};
use swarmmq_queues::message::Message;
use swarmmq_replica::{
    latency::Latency,
    shard::{Shard, set::Shards},
};

use super::{
    clock_problems::clock_problems, heard::heard_leader, node_view::NodeView,
    problems::expects_redundancy, readiness::unready, status::status,
};
use crate::{
    metric::{Labels, Metric},
    views::addresses::{Figures, earlier},
};

/// Largest number of groups with their own series in `/metrics`: the first ones by address and
/// name.
const GROUPS_LISTED_MAX: usize = 200;
/// Most addresses in which one report looks for groups to list.
const ADDRESSES_WALKED_MAX: usize = 10_000;
/// Further groups that are listed because they are furthest behind, and by at least [`BEHIND`].
const GROUPS_BEHIND_MAX: usize = 100;
const BEHIND: Duration = Duration::from_secs(60);
/// Largest number of addresses without a group that have their own series: the fullest.
const WITHOUT_GROUP_LISTED_MAX: usize = 100;
/// Messages visited for these numbers in one report, over all groups. This takes about a
/// millisecond each second. The event loop does nothing else meanwhile, so a higher limit would add
/// latency for every client.
const COUNTED_MAX: usize = 1 << 15;

/// Until the confirmation, the first delivery and the settlement.
pub(crate) fn latencies(this: &NodeView<'_>) -> [Latency; 3] {
    let of_shards = |which: usize| {
        Latency::sum(
            this.shards().iter().map(|shard| [&shard.tracer.deliver, &shard.tracer.settle][which]),
        )
    };
    [this.clients.confirmations.latency.clone(), of_shards(0), of_shards(1)]
}

fn latency_metrics(this: &NodeView<'_>) -> Vec<Metric> {
    let names = [
        ("swarmmq_confirm_seconds", "swarmmq_address_confirm_seconds"),
        ("swarmmq_deliver_seconds", "swarmmq_address_deliver_seconds"),
        ("swarmmq_settle_seconds", "swarmmq_address_settle_seconds"),
    ];
    let both = |((all, each), latency): (_, Latency)| {
        [
            Metric::histogram(all, latency.all),
            Metric::histograms(each, "address", latency.by_address),
        ]
    };
    let at_clients =
        this.context.indicators.client_p99_us(this.context.now.monotonic).map(|us| us as f64 / 1e6);
    let at_clients = Metric::known("swarmmq_client_confirm_p99_seconds", at_clients);
    let lag = Metric::histogram(
        "swarmmq_loop_lag_seconds",
        this.reports.load.lag_histogram.clone().into(),
    );
    names.into_iter().zip(latencies(this)).flat_map(both).chain([lag]).chain([at_clients]).collect()
}

/// Readiness, problems and metrics of one node.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    /// Whether the node serves, and another one may stop as far as this one is concerned.
    pub ready: bool,
    /// Why the node is not ready, as text for operators. Empty if it is ready.
    pub reason: String,
    /// Current problems. The text of a problem stays the same as long as the problem lasts.
    pub problems: Vec<(Severity, String)>,
    /// All metrics of the node.
    pub metrics: Vec<Metric>,
}

fn queue_metrics(shards: &Shards) -> Vec<Metric> {
    let serving = || shards.iter().filter(|shard| shard.is_serving());
    let queues = || serving().flat_map(|shard| shard.data().queues.active());
    let (mut depth, mut bytes, mut dead, mut oldest) = (0, 0, 0, None);
    let mut unread: BTreeMap<&Address, u64> = BTreeMap::new();
    for queue in queues() {
        if queue.groups.is_empty() && queue.bytes > 0 && !queue.address.is_dead_letter() {
            *unread.entry(&queue.address).or_default() += queue.bytes;
        }
        depth += queue.messages.len() as u64;
        bytes += queue.bytes;
        if queue.address.is_dead_letter() {
            dead += queue.messages.len() as u64;
        } else if let Some((_, message)) = queue.messages.first() {
            oldest = earlier(oldest, Some(message.published_at));
        }
    }
    let mut unread = Vec::from_iter(unread);
    unread.sort_by_key(|(_, bytes)| Reverse(*bytes));
    let unread = unread.into_iter().take(WITHOUT_GROUP_LISTED_MAX);

    vec![
        Metric::by(
            "swarmmq_address_without_group_bytes",
            "address",
            unread.map(|(address, bytes)| (address, bytes as f64)),
        ),
        Metric::of("swarmmq_queue_depth", depth),
        Metric::of("swarmmq_queue_bytes", bytes),
        Metric::of("swarmmq_queue_dead_letters", dead),
        Metric::of("swarmmq_queue_delayed", queues().map(|it| it.delayed.len() as u64).sum()),
        Metric::known("swarmmq_queue_oldest_age_seconds", Some(stamp(oldest))),
    ]
}

/// One series for each group and metric, with a limit for both. There may be a million groups,
/// and counting the lag of one may mean a walk over a whole backlog. The event loop does
/// nothing else meanwhile.
fn group_metrics(shards: &Shards, now: WallTime) -> Vec<Metric> {
    let mut messages = Metric::new("swarmmq_group_lag_messages");
    let mut seconds = Metric::new("swarmmq_group_lag_seconds");
    let mut leased = Metric::new("swarmmq_group_leased_messages");
    let mut dead = Metric::new("swarmmq_group_dead_lettered_messages");
    let addresses = &shards.catalog().addresses;
    let count = shards.catalog().summary.sums.groups;
    let groups = addresses
        .iter()
        .take(ADDRESSES_WALKED_MAX)
        .flat_map(|(a, entry)| entry.groups.keys().map(move |group| (a, group)));
    let mut counted_max = COUNTED_MAX;
    let mut listed = BTreeSet::from_iter(groups.take(GROUPS_LISTED_MAX));
    if count > listed.len() {
        listed.extend(groups_behind(shards, now));
    }
    for (address, group) in listed {
        let figures = group_figures(shards, address, group, &mut counted_max);
        let labels = || vec![("address", address.to_string()), ("group", group.to_string())];
        messages.samples.push((labels(), figures.lag as f64));
        seconds.samples.push((labels(), stamp(figures.oldest)));
        leased.samples.push((labels(), figures.leased as f64));
        dead.samples.push((labels(), figures.dead_lettered as f64));
    }
    let unlisted = count.saturating_sub(messages.samples.len());

    vec![
        Metric::of("swarmmq_addresses", addresses.len() as u64),
        Metric::of("swarmmq_groups", count as u64),
        Metric::of("swarmmq_groups_unlisted", unlisted as u64),
        messages,
        seconds,
        leased,
        dead,
    ]
}

fn groups_behind(shards: &Shards, now: WallTime) -> BTreeSet<(&Address, &GroupName)> {
    let is_old = |message: &Cow<'_, Message>| now.since(message.published_at) >= BEHIND;
    let queues = shards
        .iter()
        .filter(|shard| shard.is_serving())
        .flat_map(|shard| shard.data().queues.active());
    let queues = queues.filter(|queue| queue.messages.values().next().as_ref().is_some_and(is_old));
    let groups = queues.flat_map(|queue| queue.groups.iter().map(move |group| (queue, group)));
    let mut behind: BinaryHeap<_> = groups
        .take(COUNTED_MAX)
        .filter_map(|(queue, (name, group))| {
            Some(Reverse((
                queue.oldest_wanted(group).filter(is_old)?.published_at,
                &queue.address,
                name,
            )))
        })
        .collect();
    let mut worst = BTreeSet::new();
    while let Some(Reverse((_, address, name))) =
        behind.pop().filter(|_| worst.len() < GROUPS_BEHIND_MAX)
    {
        worst.insert((address, name));
    }
    worst
}

/// Figures of a group over all shards. `budget`: see [`Queue::bounded_lag`].
fn group_figures(
    shards: &Shards,
    address: &Address,
    group: &GroupName,
    budget: &mut usize,
) -> Figures {
    let mut figures = Figures::default();
    for shard in shards.iter().filter(|shard| shard.is_serving()) {
        if let Some(queue) =
            shard.data().queues.get(address).filter(|it| it.groups.contains_key(group))
        {
            figures.add_within(shard, queue, group, budget);
        }
    }
    figures
}

/// Metrics and readiness. Cost: O(queues), plus up to 32,768 messages where groups
/// differ in progress.
pub fn report(this: &NodeView<'_>) -> Report {
    let mut problems = this.reports.faults.clone();
    if !this.context.shards.damage().is_empty() {
        problems.push(
            "this disk is damaged and part of its log is lost: it is fetched if other replicas have it"
                .to_owned(),
        );
    }
    let fenced = this.context.generations.problem(this.context.me());
    problems.extend(fenced.map(|problem| format!("this node {}", problem.what)));
    if this.storage.is_below_reserve() {
        problems.push("the disk is below its reserve: publishes are refused".to_owned());
    }
    let mut problems: Vec<_> =
        problems.into_iter().map(|what| (Severity::Critical, what)).collect();
    problems
        .extend(clock_problems(this).into_iter().map(|problem| (problem.severity(), problem.what)));
    if this.peers.overlay().fitness().stays_slow(this.context.config.node) {
        problems.push((
            Severity::Degraded,
            "this node is slow: others lead in its place where they can".to_owned(),
        ));
    }
    let own =
        [this.clients.connection_problem(this.context), this.history.problem(this.context.me())];
    let own = this.reports.host.iter().chain(own.iter().flatten());
    problems.extend(own.map(|problem| (problem.severity(), format!("this node {}", problem.what))));
    let unready = unready(this);
    Report {
        ready: unready.is_none(),
        reason: unready.unwrap_or_default(),
        problems,
        metrics: metrics(this),
    }
}

fn metrics(this: &NodeView<'_>) -> Vec<Metric> {
    let mut metrics = message_counters(this);
    metrics.push(by_reason(
        "swarmmq_messages_rejected_total",
        "code",
        &this.clients.totals.refused,
    ));
    metrics.extend(other_counters(this));
    metrics.push(by_reason("swarmmq_refusals_total", "reason", &this.reports.audit.refusals));
    metrics.extend(this.peers.metrics(this.context));
    metrics.extend(queue_metrics(&this.context.shards));
    metrics.extend(group_metrics(&this.context.shards, this.context.now.wall));
    metrics.extend(gauges(this));
    metrics.extend(cluster_metrics(this));
    metrics.extend(super::placement::metrics(this));
    metrics.extend(latency_metrics(this));
    metrics
}

/// A counter with one series for each reason.
fn by_reason(
    name: &'static str,
    label: &'static str,
    counts: &BTreeMap<&'static str, u64>,
) -> Metric {
    Metric::by(name, label, counts.iter().map(|(reason, count)| (reason, *count as f64)))
}

fn message_counters(this: &NodeView<'_>) -> Vec<Metric> {
    let (clients, leader) = (&this.clients.totals, &this.leader.totals);

    vec![
        Metric::of("swarmmq_messages_accepted_total", clients.accepted),
        Metric::of("swarmmq_messages_deduplicated_total", clients.deduplicated),
        Metric::of("swarmmq_publish_frames_total", clients.publish_frames),
        Metric::of("swarmmq_messages_forwarded_total", this.forwarding.forwarded_total),
        Metric::of("swarmmq_messages_delivered_total", leader.delivered),
        Metric::of("swarmmq_messages_redelivered_total", leader.redelivered),
        Metric::of("swarmmq_messages_settled_total", leader.settled),
        Metric::of(
            "swarmmq_messages_deleted_total",
            this.shards().iter().map(|it| it.tracer.deleted).sum(),
        ),
        Metric::of("swarmmq_leases_expired_total", leader.expired),
    ]
}

fn other_counters(this: &NodeView<'_>) -> Vec<Metric> {
    let clients = &this.clients.totals;
    vec![
        Metric::of("swarmmq_connections_accepted_total", clients.connections),
        Metric::of("swarmmq_connections_refused_total", clients.refused_connections),
        Metric::of("swarmmq_frames_malformed_total", clients.malformed),
        Metric::of(
            "swarmmq_traces_dropped_total",
            this.shards().iter().map(|it| it.tracer.dropped).sum(),
        ),
        Metric::of("swarmmq_pauses_total", clients.pauses),
        Metric::of("swarmmq_log_snapshots_total", this.storage.snapshots_total),
        Metric::of("swarmmq_log_messages_copied_total", this.storage.copies_total),
        Metric::of("swarmmq_leader_transfers_total", this.placement.transfers_total),
    ]
}

/// The state of `status`, and what is missing for the loss of a node to be harmless.
fn cluster_metrics(this: &NodeView<'_>) -> Vec<Metric> {
    let (cx, report) = (this.context, status(this));
    let is_down = |node: &NodeStatus| matches!(node.state, NodeState::Dead | NodeState::Suspect);
    let is_exposed = |shard: &&ShardStatus| {
        let is_needed = |node: &NodeStatus| !report.serves_without(shard, &[node.id]);
        expects_redundancy(&cx.shards.catalog().members) && report.nodes.iter().any(is_needed)
    };
    let exposed = report.all_shards().filter(is_exposed);
    let mut problems = Metric::new("swarmmq_problem");
    let causes = report.problems.iter().map(|problem| (problem.kind, problem.node));
    problems.samples.extend(BTreeSet::from_iter(causes).into_iter().map(|(kind, node)| {
        let named = [("kind", kind.name()), ("severity", kind.severity().name())];
        let node = node.map(|node| ("node", node.0.to_string()));
        (named.map(|(label, it)| (label, it.to_owned())).into_iter().chain(node).collect(), 1.0)
    }));
    vec![
        problems,
        Metric::of("swarmmq_status", report.state() as u64),
        Metric::of("swarmmq_quorum", cx.availability.serves(ShardId::CLUSTER).into()),
        Metric::of("swarmmq_shards_without_redundancy", exposed.count() as u64),
        Metric::by(
            "swarmmq_node_unreachable",
            "node",
            report.nodes.iter().map(|node| (node.id.0, f64::from(is_down(node)))),
        ),
    ]
}

fn gauges(this: &NodeView<'_>) -> Vec<Metric> {
    let stores = this.context.shards.iter().map(|shard| &shard.store);
    let cache: usize = stores.map(|store| store.cache_bytes() + store.read_bytes()).sum();
    let serving = this.context.shards.iter().filter(|shard| shard.is_serving()).count();
    let segments = this.storage.segments();
    let mut free = Metric::new("swarmmq_disk_free_bytes");
    // Unknown until the disk has reported it.
    if let Some(bytes) = this.storage.free_bytes() {
        free.samples.push((Labels::new(), bytes as f64));
    }
    vec![
        Metric::of("swarmmq_connections", this.clients.connection_count() as u64),
        Metric::of("swarmmq_subscriptions", this.clients.subscription_count() as u64),
        Metric::of("swarmmq_cache_bytes", cache as u64),
        Metric::of("swarmmq_index_bytes", this.context.memory_of(this.context.me(), None).used),
        Metric::known(
            "swarmmq_index_limit_bytes",
            this.context.capacity.budget_bytes.map(|it| it as f64),
        ),
        Metric::of(
            "swarmmq_backup_completed_at_seconds",
            this.context.shards.catalog().backup_at.0 / 1_000,
        ),
        Metric::known(
            "swarmmq_backup_lag_seconds",
            crate::views::backup::lag(this.context).map(|it| it.as_secs_f64()),
        ),
        Metric::of("swarmmq_log_segments", segments),
        Metric::of(
            "swarmmq_log_segments_unchecked",
            this.storage.scrubber.unchecked_count() as u64,
        ),
        Metric::of("swarmmq_log_segments_damaged_total", this.storage.scrubber.failed.len() as u64),
        Metric::of("swarmmq_log_bytes", segments * u64::from(this.context.config.segment_bytes)),
        Metric::of("swarmmq_shards", this.context.shards.len() as u64),
        Metric::of(
            "swarmmq_shards_leaderless",
            this.context
                .shards
                .indices()
                .filter(|shard| heard_leader(this, *shard).is_none())
                .count() as u64,
        ),
        Metric::of("swarmmq_shards_serving", serving as u64),
        Metric::of("swarmmq_peers", this.context.reach.links().len() as u64),
        free,
        Metric::of("swarmmq_disk_reserve_bytes", this.context.config.reserve_bytes),
        Metric::of("swarmmq_log_stopped", u64::from(this.storage.has_stopped())),
        Metric::of("swarmmq_shards_damaged", damaged_count(this)),
    ]
}

/// Shards that lack data, or have some in a damaged segment.
fn damaged_count(this: &NodeView<'_>) -> u64 {
    let segments = || this.storage.scrubber.known_damage();
    let is_damaged = |shard: &&Shard| {
        shard.store.is_repairing() || segments().any(|it| shard.store.has_data_in(it))
    };
    this.context.shards.iter().filter(is_damaged).count() as u64
}

/// The value of an age. Infinity stands for no start, and gives the age 0.
fn stamp(since: Option<WallTime>) -> f64 {
    since.map_or(f64::INFINITY, |since| since.0 as f64)
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::order::Order;
    use swarmmq_queues::{group::Group, queue::Queue, settings::Settings};

    use super::*;

    fn queue(offsets: std::ops::Range<u64>) -> Queue {
        let message = Message { published_at: WallTime(1), ..Message::sample(0) };
        let messages = offsets.map(|offset| (offset, message.clone())).collect();
        let (address, layout) = (Address::parse("a").unwrap(), (Order::Total, Default::default()));
        let mut queue = Queue::new(address, layout, Settings::default(), 1);
        queue.messages = messages;
        queue
    }

    #[test]
    fn counting_visits_messages_only_where_groups_differ_in_progress() {
        let queue = queue(10..1000);
        let group =
            |floor, settled: &[u64]| Group::starting_at(floor, settled.iter().copied().collect());
        let count = |group, mut budget| (queue.bounded_lag(&group, &mut budget), budget);
        assert_eq!(count(group(10, &[]), 100), ((990, false), 100), "the slowest group of all");
        assert_eq!(count(group(0, &[11, 12]), 100), ((988, false), 100));
        assert_eq!(count(group(500, &[]), 2_000), ((500, false), 1_500));
        assert_eq!(count(group(500, &[]), 0), ((500, true), 0), "the offsets give a lower limit");
    }

    #[test]
    fn an_age_without_a_start_time_is_zero() {
        assert_eq!(stamp(earlier(None, None)), f64::INFINITY);
        assert_eq!(stamp(earlier(Some(WallTime(7)), None)), 7.0);
        assert_eq!(stamp(earlier(Some(WallTime(7)), Some(WallTime(5)))), 5.0);
    }
}
