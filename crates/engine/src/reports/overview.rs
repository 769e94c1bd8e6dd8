//! Collects the overview for the dashboard and `swarmmq top`.
//!
//! A request is answered at once from the latest reports of the nodes, and asks them for new ones
//! at most once a second. So it needs no quorum, and without viewers nothing is done.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    history::{LinkState, path_text, time_text},
    overrides::Subject,
    overview::{
        ADDRESSES_MAX, AddressDetails, AddressOverview, GroupOverview, NodeOverview, NodeReport,
        Overview, PeerOverview, Rates,
    },
    route::Route,
    status::{NodeState, NodeStatus, Problem, ProblemKind},
};
use swarmmq_protocol::{
    id::{Address, GroupName, NodeId},
    time::Instant,
};
use swarmmq_queues::{group::Group, queue::Queue};
use swarmmq_replica::{
    shard::{Shard, set::ShardIndex},
    wire::packet::Class,
};

use super::{details, node_view::NodeView, status::status};
use crate::{
    context::Context,
    messages::peer::{OverviewPart, PeerMessage},
};

const REQUEST_PAUSE: Duration = Duration::from_millis(900);
/// Older reports are shown with their age, and count in no sum.
const RECENT: Duration = Duration::from_secs(4);
/// Different searches at the same time, the empty one included.
const SEARCHES_MAX: usize = 6;
/// Groups of an address, unless exactly that address is searched for.
const GROUPS_MAX: usize = 3;
/// Messages that are counted for one report: about 0.3 ms. Each group may count a few more.
const COUNTED_MAX: usize = 1 << 15;
/// A group is a finding when its oldest message has waited this long, or a third of it without a
/// consumer.
const BEHIND_MS: u64 = 30_000;

#[derive(Debug)]
struct Search {
    requested_at: Instant,
    parts: BTreeMap<NodeId, (Instant, OverviewPart)>,
    /// Only if exactly one address is searched for.
    details: BTreeMap<NodeId, (Instant, AddressDetails)>,
}

/// The latest reports, by what was searched for.
#[derive(Debug, Default)]
pub(crate) struct Overviews(BTreeMap<String, Search>);

impl Overviews {
    /// Asks the other nodes if that is due, and returns whether it was. `None`: there are too many
    /// searches.
    pub(crate) fn request(&mut self, cx: &mut Context, search: &str) -> Option<bool> {
        let now = cx.now.monotonic;
        self.0.retain(|text, known| {
            text.is_empty() || text == search || now.since(known.requested_at) < 2 * REQUEST_PAUSE
        });
        match self.0.get(search) {
            Some(known) if now.since(known.requested_at) < REQUEST_PAUSE => return Some(false),
            None if self.0.len() >= SEARCHES_MAX && !search.is_empty() => return None,
            _ => {
                self.0
                    .entry(search.to_owned())
                    .or_insert(Search {
                        requested_at: now,
                        parts: BTreeMap::new(),
                        details: BTreeMap::new(),
                    })
                    .requested_at = now
            }
        }
        for node in cx.reach.nodes() {
            cx.actions.send(
                node,
                Class::Settlement,
                PeerMessage::OverviewWanted(search.to_owned()),
            );
        }
        Some(true)
    }

    pub(crate) fn reported(
        &mut self,
        now: Instant,
        from: NodeId,
        search: &str,
        part: OverviewPart,
    ) {
        if let Some(known) = self.0.get_mut(search) {
            known.parts.insert(from, (now, part));
        }
    }
}

impl Overviews {
    pub(crate) fn detailed(
        &mut self,
        now: Instant,
        from: NodeId,
        search: &str,
        part: AddressDetails,
    ) {
        if let Some(known) = self.0.get_mut(search) {
            known.details.insert(from, (now, part));
        }
    }

    /// The details from the latest reports. `None`: the search is not for exactly one address.
    pub(crate) fn details(&self, cx: &Context, search: &str) -> Option<AddressDetails> {
        let all = self.0.get(search)?.details.values();
        let recent = all.filter(|(at, _)| cx.now.monotonic.since(*at) < RECENT).map(|(_, it)| it);
        Some(details::combine(cx, &only_address(search)?, &recent.collect::<Vec<_>>()))
    }
}

/// The address of a search for exactly one.
pub(crate) fn only_address(search: &str) -> Option<Address> {
    Address::parse_any(search.strip_prefix('=')?).ok()
}

/// `=NAME` matches that address, any other text those that contain it.
fn matches(search: &str, address: &Address) -> bool {
    search.strip_prefix('=').map_or_else(
        || search.is_empty() || address.as_str().contains(search),
        |name| address.as_str() == name,
    )
}

fn groups_max(search: &str) -> usize {
    if search.starts_with('=') { usize::MAX } else { GROUPS_MAX }
}

/// The report of this node. Cost: O(queues that it leads).
pub(crate) fn part(this: &NodeView<'_>, search: &str) -> OverviewPart {
    let cx = this.context;
    let peer = |route: Route| PeerOverview {
        peer: route.to,
        link: this.history.link_state(route.to),
        is_avoided: cx.restricted.contains(&Subject::link(cx.me(), route.to)),
        path: route.path,
        cost_us: route.cost_us,
        reason: route.why,
        since_ms: route.changed_ms,
    };
    let peers = this.overlay().routes(cx.now.monotonic).into_iter().map(peer).collect();
    let led: Vec<&Shard> = cx.shards.iter().filter(|shard| shard.is_serving()).collect();
    let mut counted_left = COUNTED_MAX;
    let row = |address: Address| {
        let mut row =
            AddressOverview { address: address.to_string(), ..AddressOverview::default() };
        let dead = address.dead_letter();
        for (shard, queue) in
            led.iter().filter_map(|shard| Some((shard, shard.data().queues.get(&address)?)))
        {
            let dead = dead.as_ref().and_then(|dead| shard.data().queues.get(dead));
            let groups = queue
                .groups
                .iter()
                .map(|(name, group)| group_row(cx, shard, queue, (name, group), &mut counted_left))
                .collect();
            let (messages, dead_letters) =
                (queue.count(), dead.map_or(0, |dead| dead.messages.len() as u64));
            add(
                &mut row,
                &AddressOverview {
                    messages,
                    bytes: queue.bytes,
                    dead_letters,
                    groups,
                    ..Default::default()
                },
            );
        }
        // More than are shown, because another leader may rank them differently.
        keep_worst_groups(&mut row, groups_max(search).saturating_mul(3));
        row
    };
    OverviewPart {
        addresses: important_addresses(cx, &led, search).into_iter().map(row).collect(),
        led: led.iter().map(|shard| shard.id()).collect(),
        report: NodeReport { measured: this.history.recent(), peers },
    }
}

/// The addresses that have waited longest here, and the first ones by name.
fn important_addresses(cx: &Context, led: &[&Shard], search: &str) -> Vec<Address> {
    let queues = led.iter().flat_map(|shard| shard.data().queues.active());
    let filled = queues.filter(|queue| {
        !queue.messages.is_empty()
            && !queue.address.is_reserved()
            && matches(search, &queue.address)
    });
    let oldest = |queue: &Queue| {
        queue
            .groups
            .values()
            .filter_map(|group| Some(queue.oldest_wanted(group)?.published_at.0))
            .min()
    };
    let mut ranked: std::collections::BinaryHeap<_> =
        filled.map(|queue| Reverse((oldest(queue).unwrap_or(u64::MAX), &queue.address))).collect();
    let mut chosen = std::collections::BTreeSet::new();
    while let Some(Reverse((_, address))) = ranked.pop().filter(|_| chosen.len() < ADDRESSES_MAX) {
        chosen.insert(address.base());
    }
    let all = cx.shards.catalog().addresses.keys();
    chosen.extend(
        all.filter(|address| {
            !address.is_dead_letter() && !address.is_reserved() && matches(search, address)
        })
        .take(ADDRESSES_MAX)
        .cloned(),
    );
    chosen.into_iter().collect()
}

fn group_row(
    cx: &Context,
    shard: &Shard,
    queue: &Queue,
    (name, group): (&GroupName, &Group),
    counted_left: &mut usize,
) -> GroupOverview {
    let (lag, has_more) = queue.bounded_lag(group, counted_left);
    GroupOverview {
        group: name.to_string(),
        lag,
        has_more,
        oldest_ms: queue
            .oldest_wanted(group)
            .map_or(0, |oldest| cx.now.wall.since(oldest.published_at).as_millis() as u64),
        held: shard.leased(&queue.address, name),
        consumers: shard.consumers(&queue.address, name),
        dead_lettered: group.dead_lettered,
    }
}

/// Adds the figures of other shards.
fn add(sum: &mut AddressOverview, more: &AddressOverview) {
    let plus = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
    plus(&mut sum.messages, more.messages);
    plus(&mut sum.bytes, more.bytes);
    plus(&mut sum.dead_letters, more.dead_letters);
    for new in &more.groups {
        sum.oldest_ms = sum.oldest_ms.max(new.oldest_ms);
        let Some(known) = sum.groups.iter_mut().find(|known| known.group == new.group) else {
            sum.groups.push(new.clone());
            continue;
        };
        plus(&mut known.lag, new.lag);
        plus(&mut known.held, new.held);
        plus(&mut known.dead_lettered, new.dead_lettered);
        known.has_more |= new.has_more;
        // A consumer takes part in all shards.
        (known.oldest_ms, known.consumers) =
            (known.oldest_ms.max(new.oldest_ms), known.consumers.max(new.consumers));
    }
}

/// Ranks by whole seconds, so that rows without a backlog keep their places.
fn keep_worst_groups(row: &mut AddressOverview, most: usize) {
    let rank = |group: &GroupOverview| {
        (group.oldest_ms >= 1_000).then_some((group.oldest_ms / 1_000, group.lag))
    };
    row.groups.sort_unstable_by(|a, b| rank(b).cmp(&rank(a)).then(a.group.cmp(&b.group)));
    row.groups.truncate(most);
}

/// The overview from the latest reports. [`Overviews::request`] must have accepted the search.
pub(crate) fn overview(this: &NodeView<'_>, search: &str) -> Overview {
    let (cx, status) = (this.context, status(this));
    let (now, catalog) = (cx.now.monotonic, cx.shards.catalog());
    let parts = &this.reports.overviews.0[search].parts;
    let of = |node: NodeId, age: Duration| {
        parts.get(&node).filter(|(at, _)| now.since(*at) < age).map(|(_, part)| part)
    };
    let recent: Vec<&OverviewPart> =
        cx.reach.nodes().into_iter().chain([cx.me()]).filter_map(|node| of(node, RECENT)).collect();
    let node = |status: NodeStatus| NodeOverview {
        client: catalog
            .members
            .nodes
            .get(&status.id)
            .map(|member| member.client.clone())
            .unwrap_or_default(),
        age_ms: parts.get(&status.id).map(|(at, _)| now.since(*at).as_millis() as u64),
        report: of(status.id, Duration::MAX).map(|part| part.report.clone()).unwrap_or_default(),
        status,
    };
    let nodes: Vec<NodeOverview> = status.nodes.into_iter().map(node).collect();
    let addresses = addresses(cx, &recent, search);
    let oldest_ms = addresses.iter().map(|address| address.oldest_ms).max().unwrap_or(0);
    Overview {
        time_ms: this.history.time(now),
        cluster: status.cluster,
        node: cx.me(),
        is_complete: cx.reach.nodes().into_iter().all(|node| of(node, 2 * REQUEST_PAUSE).is_some()),
        findings: [status.problems, link_findings(&nodes), group_findings(cx, &addresses)].concat(),
        rates: Rates { oldest_ms, ..Rates::of(recent.iter().map(|part| &part.report.measured)) },
        nodes,
        shards: status.shards,
        settings: catalog.settings().as_text(),
        address_count: catalog.addresses.len() as u64,
        addresses,
        details: this.reports.overviews.details(cx, search),
    }
}

fn addresses(cx: &Context, parts: &[&OverviewPart], search: &str) -> Vec<AddressOverview> {
    let mut sums: BTreeMap<&str, AddressOverview> = BTreeMap::new();
    parts
        .iter()
        .flat_map(|part| &part.addresses)
        .for_each(|row| add(sums.entry(&row.address).or_default(), row));
    let is_missing =
        |shard: &ShardIndex| !parts.iter().any(|part| part.led.contains(&cx.shards[*shard].id()));
    let missing: Vec<ShardIndex> = cx.shards.data().filter(is_missing).collect();
    let complete = |(name, mut row): (&str, AddressOverview)| {
        let address = Address::parse_any(name).ok()?;
        let entry = cx.shards.catalog().addresses.get(&address)?;
        keep_worst_groups(&mut row, groups_max(search));
        let is_partial = !missing.is_empty()
            && cx.shards.holding(&address).iter().any(|shard| missing.contains(shard));
        let (order, group_count) = (entry.order.text().to_owned(), entry.groups.len() as u64);
        Some(AddressOverview { address: name.to_owned(), order, is_partial, group_count, ..row })
    };
    let mut rows: Vec<(&str, AddressOverview)> = sums.into_iter().collect();
    rows.sort_unstable_by_key(|(name, row)| {
        (
            Reverse((
                row.oldest_ms / 1_000,
                row.dead_letters > 0,
                row.groups.is_empty() && row.messages > 0,
            )),
            *name,
        )
    });
    rows.into_iter().filter_map(complete).take(ADDRESSES_MAX).collect()
}

fn warning(kind: ProblemKind, what: String, meaning: String, action: String) -> Problem {
    Problem { kind, node: None, what, meaning, action }
}

/// Links between running nodes that do not work well. `status` does not list them, because routes
/// avoid them.
fn link_findings(nodes: &[NodeOverview]) -> Vec<Problem> {
    let runs = |node: &&NodeOverview| {
        !matches!(node.status.state, NodeState::Dead | NodeState::Suspect)
            && node.age_ms.is_some_and(|age| u128::from(age) < RECENT.as_millis())
    };
    // A slow node answers probes late, which says nothing about its links.
    let is_slow =
        |id| nodes.iter().any(|node| node.status.id == id && node.status.state == NodeState::Slow);
    let mut found = BTreeMap::new();
    for (from, to) in nodes
        .iter()
        .filter(runs)
        .flat_map(|node| node.report.peers.iter().map(|to| (node.status.id, to)))
    {
        let state = match to.link {
            _ if to.is_avoided
                || !nodes.iter().filter(runs).any(|node| node.status.id == to.peer) =>
            {
                continue;
            }
            LinkState::Up
                if to.path.len() > 2
                    && to.since_ms > 5_000
                    && !is_slow(from)
                    && !is_slow(to.peer) =>
            {
                "is slower than a detour"
            }
            LinkState::Up => continue,
            LinkState::Closed | LinkState::Ended | LinkState::Silent => "is broken",
            state => state.meaning(),
        };
        let (a, b) = (from.min(to.peer).0, from.max(to.peer).0);
        found.entry((a, b)).or_insert_with(|| {
            let action = format!(
                "check the network between them; details: `swarmmq route explain {} {}`",
                from.0, to.peer.0
            );
            warning(
                ProblemKind::Link,
                format!("the link between nodes {a} and {b} {state}"),
                format!("packets take the path {}", path_text(&to.path)),
                action,
            )
        });
    }
    found.into_values().collect()
}

/// The three groups that are furthest behind, if they are far.
fn group_findings(cx: &Context, addresses: &[AddressOverview]) -> Vec<Problem> {
    let groups =
        addresses.iter().flat_map(|row| row.groups.iter().map(|group| (&row.address, group)));
    let behind = groups.filter(|(_, group)| {
        group.oldest_ms >= if group.consumers == 0 { BEHIND_MS / 3 } else { BEHIND_MS }
    });
    let finding = |(address, group): (&String, &GroupOverview)| {
        let (name, age) = (&group.group, time_text(group.oldest_ms.saturating_mul(1_000)));
        let waiting = format!(
            "{}{} waiting, the oldest for {age}",
            group.lag,
            if group.has_more { " or more" } else { "" }
        );
        match group.consumers {
            _ if is_paused(cx, address, name) => warning(
                ProblemKind::GroupBehind,
                format!("group {name} of {address} is paused"),
                waiting,
                format!("when its work may go on: `swarmmq group resume {address} {name}`"),
            ),
            0 => warning(
                ProblemKind::GroupBehind,
                format!("group {name} of {address} is stuck: it has no consumer"),
                waiting,
                format!(
                    "start its consumers, or remove it if it is unused; details: `swarmmq group info {address} {name}`"
                ),
            ),
            _ => warning(
                ProblemKind::GroupBehind,
                format!("group {name} of {address} is behind: its consumers are slow or stuck"),
                format!("{waiting}; {} delivered and not settled", group.held),
                format!("see who holds what: `swarmmq group info {address} {name}`"),
            ),
        }
    };
    behind.take(3).map(finding).collect()
}

fn is_paused(cx: &Context, address: &str, group: &str) -> bool {
    let catalog = cx.shards.catalog();
    let names = Address::parse_any(address).ok().zip(GroupName::parse(group).ok());
    let known = names.and_then(|(address, group)| catalog.group(&address, &group));
    known.is_some_and(|it| it.controls.controls.is_paused(cx.now.wall))
}
