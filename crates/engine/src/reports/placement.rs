//! What a node says about the placement: the report for operators, its problems and its metrics.

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_admin::{
    placement::{AddressProposal, Load, Misfit, NodePlacement, PlacementReport, ShardPlacement},
    status::{Problem, ProblemKind, StatusReport},
};
use swarmmq_catalog::{
    members::{Member, REPLICAS},
    replicas::node_of,
};
use swarmmq_protocol::id::{Address, NodeId, ShardId, Zone};
use swarmmq_replica::shard::set::ShardIndex;

use super::{
    heard::{heard_leader, is_heard},
    node_view::NodeView,
};
use crate::{
    context::Context,
    metric::Metric,
    placement::{NodeStates, why_off},
    wording::name_nodes,
};

/// Moves that a report lists. Each costs a run of the planner in the event loop.
const MOVES_LISTED_MAX: usize = 32;

fn nodes_of(replicas: &[u64]) -> Vec<NodeId> {
    replicas.iter().copied().map(node_of).collect()
}

/// Nodes, shards and next moves. `plans`: whether to look for moves.
pub(crate) fn report(this: &NodeView<'_>, states: &NodeStates, plans: bool) -> PlacementReport {
    let cx = this.context;
    let members = &cx.shards.catalog().members;
    let cluster = this.placement.planning.cluster(cx, states);
    let shard = |index: ShardIndex| {
        let id = cx.shards[index].id();
        let intended = nodes_of(&members.placement(id).voters);
        let assignment = members.assignment(id).filter(|it| intended.first() == Some(&it.leader));
        let leader = heard_leader(this, index).map(|(_, node)| node);
        ShardPlacement {
            id,
            leader,
            replicas: nodes_of(cx.voters(index)),
            goal: assignment.map(|assignment| assignment.goal),
            pinned_to: members.assignments.pin(id),
            intended,
            load: leader.map_or_else(Load::default, |_| cx.loads.of(id)),
        }
    };
    let shards: Vec<ShardPlacement> = cx.shards.data().map(shard).collect();
    let node = |(id, member): (&NodeId, &Member)| {
        let led = || shards.iter().filter(|shard| shard.leader == Some(*id)).map(|it| it.load);
        let sum = |part: fn(Load) -> u64| led().map(part).fold(0, u64::saturating_add);
        NodePlacement {
            id: *id,
            zone: member.zone.as_ref().map(Zone::to_string),
            weight: cx.loads.weight(*id),
            may_lead: cluster.nodes.get(id).is_some_and(|node| node.may_lead),
            replicas: shards.iter().filter(|shard| shard.replicas.contains(id)).count() as u32,
            leads: led().count() as u32,
            load: Load {
                messages_per_second: sum(|load| load.messages_per_second),
                bytes_per_second: sum(|load| load.bytes_per_second),
            },
        }
    };
    let nodes = members.nodes.iter().map(node).collect();
    let unfit = cluster.nodes.iter().filter(|(_, node)| !node.may_lead).map(|(id, _)| *id);
    let unfit: Vec<NodeId> = unfit.collect();
    let off = why_off(cx).or_else(|| {
        let is_leaderless = heard_leader(this, cx.shards.cluster()).is_none();
        is_leaderless.then_some("this node knows no leader of the cluster shard, which plans")
    });
    let unhelped = cluster.shards.iter().filter(|it| it.was_moved_in_vain && cluster.suffers(it));
    let unhelped = Vec::from_iter(unhelped.map(|shard| shard.id.0.to_string()));
    let held_back = match off {
        Some(why) => why.to_owned(),
        None if !unfit.is_empty() => {
            format!(
                "copies and even counts wait until {} may lead: a node must have been reachable and fast for 10 s, and must not be draining",
                name_nodes(&unfit)
            )
        }
        None if !unhelped.is_empty() => {
            format!("shards {} are slow, and another leader has not helped", unhelped.join(", "))
        }
        None if cluster.is_copying => "further copies wait for the replicas that move".to_owned(),
        None => String::new(),
    };
    let listed = if plans && off.is_none() { MOVES_LISTED_MAX } else { 0 };
    let moves = cluster.plan().take(listed).collect();
    let (seen_by, address_moves, misfits) = (cx.me(), Vec::new(), cx.misfits(members));
    with_proposals(
        cx,
        PlacementReport { seen_by, nodes, shards, moves, address_moves, misfits, held_back },
    )
}

/// The replicas that would not fit if `node` were drained.
pub(crate) fn misfits_without(cx: &Context, node: NodeId) -> Vec<Misfit> {
    let mut members = cx.shards.catalog().members.clone();
    members.nodes.entry(node).and_modify(|member| member.draining = true);
    cx.misfits(&members)
}

/// Adds the addresses that only `address move` can part, each with a shard of its own that has less
/// than a quarter of the load.
fn with_proposals(cx: &Context, mut report: PlacementReport) -> PlacementReport {
    let catalog = cx.shards.catalog();
    let mut taken: Vec<ShardId> = cx.loads.crowded.keys().copied().collect();
    for (from, address) in &cx.loads.crowded {
        let can_move = catalog.pending_move(address).is_none()
            && catalog.addresses.get(address).is_some_and(|entry| entry.shards.contains(*from));
        let is_quiet = |to: &&ShardPlacement| to.load.cost() < cx.loads.of(*from).cost() / 4;
        let can_take = |to: &&ShardPlacement| is_quiet(to) && fits(cx, address, (*from, to.id));
        if let Some(to) = report.quietest_shard(&taken).filter(can_take).filter(|_| can_move) {
            let (address, from, to) = (address.to_string(), *from, to.id);
            taken.push(to);
            report.address_moves.push(AddressProposal { address, from, to });
        }
    }
    report
}

/// Whether the new shard has memory for the deduplication keys of `address`, as far as this node
/// has replicas of the two.
fn fits(cx: &Context, address: &Address, (from, to): (ShardId, ShardId)) -> bool {
    cx.shards.find(from).zip(cx.shards.find(to)).is_some_and(|(old, new)| {
        cx.has_memory_for_keys(new, cx.shards[old].data().dedup_keys.count(address))
    })
}

/// Where zones and settings ask for more than the nodes allow.
pub(super) fn problems(this: &NodeView<'_>, report: &StatusReport) -> Vec<Problem> {
    let cx = this.context;
    let catalog = cx.shards.catalog();
    let members = &catalog.members;
    let stores = || members.nodes.iter().filter(|(_, it)| it.is_store() && !it.draining);
    let zones = members.zones();
    let warning = |what: String, meaning: &str, action: String| Problem {
        kind: ProblemKind::NodesLacking,
        node: None,
        what,
        meaning: meaning.to_owned(),
        action,
    };
    let mut all = Vec::from_iter(critical_zones(this, report, &zones));
    let unlabelled: Vec<NodeId> =
        stores().filter(|(_, it)| it.zone.is_none()).map(|(id, _)| *id).collect();
    if !zones.is_empty() && !unlabelled.is_empty() {
        all.push(warning(
            format!("no zone is set for {}", name_nodes(&unlabelled)),
            "two replicas of a shard may be in one zone without a warning",
            "set `zone` in the section [node] of node.toml there; it needs no restart".to_owned(),
        ));
    }
    for zone in cx.settings.leader_zones.iter().filter(|zone| !zones.contains(zone)) {
        all.push(warning(
            format!("leaders are wanted in zone {zone}, which has no node for them"),
            "they are in the next zone of the list, or anywhere",
            "add a node there, or change `swarmmq settings set placement.leader_zones=...`".into(),
        ));
    }
    let (wanted, count) = (members.replicas, stores().count());
    if wanted > REPLICAS && (usize::from(REPLICAS)..wanted.into()).contains(&count) {
        all.push(warning(
            format!("{wanted} replicas are wanted, but only {count} nodes may hold them"),
            "shards shrink to 3 replicas, which `swarmmq placement ls` shows; draining nodes do not count",
            format!("add nodes until {wanted} have the role store, or accept it: `swarmmq settings set cluster.replicas={REPLICAS}`"),
        ));
    }
    all
}

/// The shards that the loss of one zone would stop, in a cluster with several zones.
///
/// The problem exists while a zone has a majority of the replicas of a shard. It then also names
/// the shards that depend on a zone because replicas elsewhere do not run.
fn critical_zones(
    this: &NodeView<'_>,
    report: &StatusReport,
    zones: &BTreeSet<&Zone>,
) -> Option<Problem> {
    let (members, of_zones) = (&this.context.shards.catalog().members, report.zones());
    let mut stopped: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let (mut is_uneven, mut is_intended) = (false, false);
    for shard in report.all_shards().filter(|_| zones.len() >= 2) {
        let (id, voters) = (shard.id, Vec::from_iter(shard.replicas.iter().copied().map(NodeId)));
        let name = if id == ShardId::CLUSTER { "cluster".to_owned() } else { id.0.to_string() };
        for (zone, _) in of_zones.iter().filter(|it| report.needs(shard, it.1)) {
            stopped.entry(zone).or_default().push(name.clone());
        }
        if members.critical_zone(&voters).is_some() {
            let intended = nodes_of(&members.placement(id).voters);
            is_uneven = true;
            is_intended |= members.critical_zone(&intended).is_some()
                || intended.iter().any(|node| members.lost.contains(node));
        }
    }
    let are_all_heard = members.nodes.keys().all(|node| is_heard(this, *node));
    let action = match () {
        () if stopped.is_empty() || !is_uneven => return None,
        () if !is_intended && !are_all_heard => {
            "start the nodes that cannot be reached; `swarmmq placement ls` shows where replicas then move"
        }
        () if !is_intended => {
            "wait while replicas move to other zones; `swarmmq placement ls` shows them, and whether placement is paused"
        }
        () if !members.lost.is_empty() => "start the lost nodes, or add nodes in their zone",
        () if zones.len() == 2 => {
            "add a node in a third zone: of two zones, one always has a majority; or give all nodes the same zone"
        }
        () => {
            "add nodes to the small zones, or `swarmmq settings set cluster.replicas=3`: no zone may hold more than two of five replicas"
        }
    };
    let each = stopped.iter().map(|(zone, shards)| match shards.len() {
        1 => format!("without zone {zone}: shard {}", shards[0]),
        2..=17 => format!("without zone {zone}: shards {}", shards.join(", ")),
        many => format!("without zone {zone}: {many} shards"),
    });
    Some(Problem {
        kind: if is_intended { ProblemKind::ZoneCritical } else { ProblemKind::ZoneUneven },
        node: None,
        what: "the loss of one zone would stop shards".to_owned(),
        meaning: each.collect::<Vec<_>>().join("; "),
        action: action.to_owned(),
    })
}

pub(super) fn metrics(this: &NodeView<'_>) -> Vec<Metric> {
    let cx = this.context;
    let led = || cx.shards.data().map(|at| &cx.shards[at]).filter(|shard| shard.is_serving());
    let by_shard = |name, part: fn(Load) -> u64| {
        let loads = led().map(|shard| (shard.id().0, cx.loads.of(shard.id())));
        let busy = loads.filter(|(_, load)| load.cost() > 0);
        Metric::by(name, "shard", busy.map(|(id, load)| (id, part(load) as f64)))
    };
    vec![
        by_shard("swarmmq_shard_messages_per_second", |load| load.messages_per_second),
        by_shard("swarmmq_shard_bytes_per_second", |load| load.bytes_per_second),
        Metric::of("swarmmq_cross_zone_received_bytes_total", this.peers.cross_zone_bytes()),
    ]
}
