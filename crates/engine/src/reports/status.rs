//! The state of the cluster as this node sees it, and what it tells others about itself.

use bytes::Bytes;
use swarmmq_admin::{
    route::NodeRoutes,
    status::{NodeState, NodeStatus, Problem, ScrubState, ShardStatus, StatusReport},
};
use swarmmq_catalog::replicas::node_of;
use swarmmq_codec::Field;
use swarmmq_protocol::id::NodeId;
use swarmmq_queues::bug::Bug;
use swarmmq_replica::shard::set::ShardIndex;

use super::{
    heard::{heard_leader, is_heard, liveness},
    node_view::NodeView,
    problems::{ShardTrouble, ShardTroubleKind, problems},
    readiness::unready,
};
use crate::messages::peer::{Standing, Wanted};

/// The cluster as this node sees it: committed members, which of them are reachable, and the
/// reports of leaders.
pub(crate) fn status(this: &NodeView<'_>) -> StatusReport {
    let nodes = nodes(this);
    let rows = this.context.shards.indices().map(|index| shard_status(this, index));
    let (mut shards, troubles): (Vec<_>, Vec<_>) = rows.unzip();
    let cluster_shard = shards.pop().expect("the cluster shard is the last one");
    let cluster = this.context.config.cluster;
    let backup_lag_ms = crate::views::backup::lag(this.context).map(|it| it.as_millis() as u64);
    let report =
        StatusReport { cluster, nodes, shards, cluster_shard, problems: Vec::new(), backup_lag_ms };
    let mut problems = problems(this, &report, troubles.into_iter().flatten().collect());
    problems.extend(this.reports.backlog_problems(this.context));
    problems.extend(this.overrides.problems(this.context));
    problems.extend(crate::views::backup::failure_problem(this.context.shards.catalog()));
    problems.sort_by_key(Problem::severity);
    StatusReport { problems, ..report }
}

/// The members; this node alone if it knows none.
fn nodes(this: &NodeView<'_>) -> Vec<NodeStatus> {
    let me = this.context.config.node;
    let members = &this.context.shards.catalog().members;
    let mut nodes: Vec<NodeStatus> = members
        .nodes
        .iter()
        .map(|(node, member)| {
            let link = this.context.reach.hello(*node);
            let state = liveness(this, *node);
            let leaves = member.draining || *node == me && this.context.is_draining;
            let state =
                if leaves && state == NodeState::Alive { NodeState::Draining } else { state };
            let is_slow = this.peers.overlay().fitness().stays_slow(*node)
                || this.clocks.error_ms(*node).is_some();
            let is_slow = state == NodeState::Alive && is_slow;
            let state = if is_slow { NodeState::Slow } else { state };
            let version = if *node == me {
                Some(&this.context.config.version)
            } else {
                link.map(|link| &link.version)
            };
            NodeStatus {
                id: *node,
                state,
                roles: member.roles,
                version: version.cloned().unwrap_or_default(),
                zone: member.zone.as_ref().map(ToString::to_string),
                cut_from: cut_from(this, *node),
                drained: member.draining,
            }
        })
        .collect();
    if nodes.is_empty() {
        let (state, roles, version) =
            (NodeState::Alive, this.context.config.roles, this.context.config.version.clone());
        let (zone, cut_from, drained) = (None, Vec::new(), false);
        nodes.push(NodeStatus { id: me, state, roles, version, zone, cut_from, drained });
    }
    nodes
}

/// The running members to which `node` gossips no working link.
fn cut_from(this: &NodeView<'_>, node: NodeId) -> Vec<NodeId> {
    let is_overlooked = this.context.config.bugs.has(Bug::OverlookCutLinks);
    let report = this.overlay().report(node).filter(|_| is_heard(this, node) && !is_overlooked);
    let Some(links) = report.map(|it| &it.links) else { return Vec::new() };
    let is_linked = |other| other == node || links.iter().any(|it| it.to == other && it.is_up);
    let members = this.context.shards.catalog().members.nodes.keys().copied();
    members.filter(|other| !is_linked(*other) && is_heard(this, *other)).collect()
}

/// Response of this node to a survey.
pub(crate) fn survey(this: &NodeView<'_>, wanted: &Wanted) -> Bytes {
    let cx = this.context;
    match wanted {
        Wanted::Routes => {
            let routes = Some(this.peers.overlay().routes(cx.now.monotonic));
            NodeRoutes { from: cx.me(), routes }.to_bytes()
        }
        Wanted::Explanation(to) => this.peers.overlay().explain(cx.now.monotonic, *to).to_bytes(),
        Wanted::Consumers(address, group) => {
            this.clients.consumers_of(cx, address, group).to_bytes()
        }
        Wanted::Confirmations(version) => this.clients.key_confirmations(cx, *version).to_bytes(),
        Wanted::Standing { .. } => {
            let led = cx.shards.indices().filter(|index| cx.shards[*index].is_serving());
            let led = led.map(|index| shard_status(this, index).0).collect();
            let node = nodes(this).into_iter().find(|node| node.id == cx.me());
            let (is_ready, wants_to_stop) = (unready(this).is_none(), cx.wanted_stop.is_some());
            Standing { boot: cx.config.boot, is_ready, wants_to_stop, node, led }.to_bytes()
        }
        Wanted::Clock { .. } => Bytes::new(),
        Wanted::UnusedKeys => crate::views::keys::unused(cx).to_bytes(),
        Wanted::KeyUses => crate::views::keys::uses(cx).to_bytes(),
        Wanted::Scrub(number) => {
            let state = this.storage.scrubber.state(cx.now.monotonic, *number);
            let has_damage = state.has_damage || cx.shards.iter().any(|it| it.store.is_repairing());
            let is_blocked = cx.disk.has_stopped || this.storage.is_below_reserve();
            ScrubState { has_damage, is_blocked, ..state }.to_bytes()
        }
    }
}

/// Members that are gone or silent.
pub(crate) fn unheard(this: &NodeView<'_>) -> Vec<NodeId> {
    let members = this.context.shards.catalog().members.nodes.keys();
    members.copied().filter(|node| !is_heard(this, *node)).collect()
}

fn shard_status(this: &NodeView<'_>, index: ShardIndex) -> (ShardStatus, Option<ShardTrouble>) {
    let shard = &this.context.shards[index];
    let names = |replicas: &[u64]| -> Vec<u16> {
        let mut nodes: Vec<u16> = replicas.iter().map(|replica| node_of(*replica).0).collect();
        nodes.sort_unstable();
        nodes
    };
    let view = this.context.leaders.report(index);
    let leader = heard_leader(this, index);
    let members = &this.context.shards.catalog().members;
    let voters = this.context.voters(index);
    let runs = |node| is_heard(this, node) && !this.context.has_stopped_log(node);
    let mut in_sync = match view.filter(|_| leader.is_some()) {
        Some(view) if !shard.is_serving() => view.in_sync.clone(),
        // The report of a lost leader is outdated.
        _ => shard.in_sync(),
    };
    in_sync.retain(|replica| {
        let node = node_of(*replica);
        // The first node serves before it is a member.
        let is_member = members.nodes.is_empty() || members.replica(node) == Some(*replica);
        voters.contains(replica) && is_member && runs(node)
    });
    if shard.is_clusters() && this.context.config.bugs.has(Bug::OverlookClusterShard) {
        in_sync = voters.to_vec();
    }
    let (voters, in_sync) = (names(voters), names(&in_sync));
    let placement = &members.placement(shard.id()).voters;
    // The replica of a removed node never catches up: another node has to take its place.
    let is_member = |node: &u16| members.nodes.contains_key(&NodeId(*node));
    let remaining: Vec<u16> = voters.iter().copied().filter(is_member).collect();
    let without = |has: &[u16], wanted: &[u16]| -> Vec<NodeId> {
        wanted.iter().filter(|node| !has.contains(node)).map(|node| NodeId(*node)).collect()
    };
    let trouble = |kind, missing| Some(ShardTrouble { shard: shard.id(), kind, missing });
    let dead = voters.iter().filter(|node| liveness(this, NodeId(**node)) == NodeState::Dead);
    // A leader without a majority must soon step down.
    let trouble = if leader.is_none() || !voters.is_empty() && dead.count() * 2 >= voters.len() {
        // With a majority reachable, an election is running, whatever other nodes are gone.
        let dead: Vec<NodeId> =
            voters.iter().map(|node| NodeId(*node)).filter(|node| !runs(*node)).collect();
        let missing = if dead.len() * 2 >= voters.len() { dead } else { Vec::new() };
        trouble(ShardTroubleKind::NoLeader, missing)
    } else if remaining.iter().any(|node| !in_sync.contains(node)) {
        trouble(ShardTroubleKind::Behind, without(&in_sync, &remaining))
    } else if remaining.len() < placement.len().max(voters.len()) {
        trouble(ShardTroubleKind::TooFew, without(&remaining, &names(placement)))
    } else if remaining.len() < members.replica_count() {
        // The placement shrinks while nodes count as lost, which lasts beyond their return.
        let lost = Vec::from_iter(members.lost.iter().map(|node| node.0));
        trouble(ShardTroubleKind::TooFew, without(&remaining, &lost))
    } else {
        None
    };
    let status = ShardStatus {
        id: shard.id(),
        leader: leader.map_or(0, |(_, node)| node.0),
        term: leader.map_or(shard.term(), |(term, _)| term),
        replicas: voters,
        in_sync,
    };
    (status, trouble)
}
