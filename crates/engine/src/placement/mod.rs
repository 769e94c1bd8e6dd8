//! Where replicas and leaders of shards belong. Moves the shards led here step by step towards
//! their intended replicas and their best leader.
//!
//! Which nodes should hold a shard is decided by the catalog alone (`replicas`). The `planner`
//! commits preferred leaders there. Who should lead now also depends on the state of the nodes: see
//! [`decide`].

mod copy_limit;
mod lost_nodes;
mod planner;
mod planning;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::{history::TransferReason, overrides::Subject};
use swarmmq_catalog::replicas::node_of;
use swarmmq_overlay::tick;
use swarmmq_protocol::{id::NodeId, time::Instant};
use swarmmq_replica::{shard::set::ShardIndex, wire::packet::Class};

use self::{
    lost_nodes::LostNodes,
    planning::{Planning, suffered},
};
use crate::{
    context::{Context, timers::Timer},
    messages::peer::PeerMessage,
    peers::ANNOUNCE_PAUSE,
};

pub(crate) use self::{lost_nodes::left_to_rebuild, planning::why_off};

/// Pause between checks whether each shard has its intended replicas.
const CHECK_PAUSE: Duration = Duration::from_millis(20);
/// Time a shard stays with its leader before leadership moves to a better placed node.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// A node that has recovered from slowness gets its shards back one by one with this pause. The
/// delay of a shard depends on its number alone, so that several leaders keep the pause without
/// coordination.
const RETURN_PAUSE: Duration = Duration::from_millis(500);
/// A slow node transfers the leadership of one shard in this time.
const TRANSFER_PAUSE: Duration = Duration::from_millis(100);
/// Largest number of transfers at once, if the event loop runs less often than [`TRANSFER_PAUSE`].
const TRANSFERS_AT_ONCE_MAX: u32 = 8;

/// State of a node, as far as it matters for placement.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeState {
    /// It is this node, or it can be reached.
    pub(crate) is_up: bool,
    /// No node hears it any more.
    pub(crate) is_dead: bool,
    /// It is fast enough to lead, and its clock is right.
    pub(crate) may_lead: bool,
    /// Since when it is fast enough again. `None`: it was never slow.
    pub(crate) fit_since: Option<Instant>,
    /// An operator wants other nodes to lead.
    pub(crate) is_avoided: bool,
    pub(crate) has_full_disk: bool,
    /// It sends more than its network carries.
    pub(crate) has_full_uplink: bool,
    /// Its process is about to end.
    pub(crate) is_stopping: bool,
}

impl NodeState {
    /// Whether it should be given a shard to lead.
    fn can_take_shards(self) -> bool {
        self.is_up && self.may_lead && !self.has_full_disk && !self.is_stopping
    }
}

/// State of all known nodes, this one included.
pub(crate) type NodeStates = BTreeMap<NodeId, NodeState>;

/// What to do with the leadership of a shard that this node leads.
#[derive(Debug, PartialEq, Eq)]
enum Leadership {
    Keep,
    /// The disk of this node is full: transfer to this replica.
    Leave(u64),
    /// This node is slow: transfer to the first of these replicas that takes it. Shards leave one
    /// after the other.
    Evacuate(Vec<u64>),
    /// This replica is the best leader: transfer, once the shard has stayed here for a while.
    Return(u64),
}

/// A shard that this node leads.
struct Led<'a> {
    /// Its position among the shards of the node.
    position: usize,
    /// Replicas that should hold the shard, the best leader first.
    intended: &'a [u64],
    /// Replicas that vote now.
    voters: &'a [u64],
    /// Leaders under which it has suffered lately.
    suffered_at: &'a [NodeId],
    /// Replica that has just failed to take over.
    refused_by: Option<u64>,
}

/// Decides who should lead a shard.
///
/// * `is_slow`: this node is too slow to lead, or its clock is wrong.
fn decide(
    now: Instant,
    me: NodeId,
    nodes: &NodeStates,
    is_slow: bool,
    led: &Led<'_>,
) -> Leadership {
    let state = |replica: u64| nodes.get(&node_of(replica)).copied().unwrap_or_default();
    let can_take = |replica: &u64| {
        let state = state(*replica);
        node_of(*replica) != me && state.is_up && !state.has_full_disk && !state.is_stopping
    };
    let targets: Vec<u64> = led.intended.iter().copied().filter(can_take).collect();
    let swift: Vec<u64> =
        targets.iter().copied().filter(|replica| state(*replica).may_lead).collect();
    let successors = || {
        let willing = swift.iter().copied().filter(|replica| Some(*replica) != led.refused_by);
        let (poor, good): (Vec<u64>, Vec<u64>) =
            willing.partition(|replica| led.suffered_at.contains(&node_of(*replica)));
        if good.is_empty() { poor } else { good }
    };
    if nodes.get(&me).is_some_and(|state| state.has_full_disk)
        && let Some(target) = successors().first().or(targets.first())
    {
        return Leadership::Leave(*target);
    }
    // If most voters are slow, each commit waits for one of them under any leader. A leader must
    // also hear from a majority within an election timeout. A slow leader allows them enough time
    // for that, a fast one does not.
    let quick = swift.iter().filter(|replica| led.voters.contains(replica)).count();
    let is_avoided = nodes.get(&me).is_some_and(|state| state.is_avoided);
    if is_slow && 2 * quick > led.voters.len() || is_avoided && quick > 0 {
        return Leadership::Evacuate(successors());
    }
    let returns = |best: &u64| {
        let pause = RETURN_PAUSE * led.position as u32;
        state(*best).fit_since.is_none_or(|since| now.since(since) >= pause)
    };
    match led.intended.first().filter(|best| swift.contains(best) && returns(best)) {
        Some(best) => Leadership::Return(*best),
        None => Leadership::Keep,
    }
}

/// What [`decide`] says about a shard that is led here.
fn leadership(
    cx: &Context,
    nodes: &NodeStates,
    is_slow: bool,
    index: ShardIndex,
    intended: &[u64],
) -> Leadership {
    let shard = &cx.shards[index];
    let led = Led {
        position: index.among(cx.shards.len()),
        intended,
        voters: &shard.membership().voters,
        suffered_at: &Vec::from_iter(suffered(cx, shard.id()).map(|(node, _)| node)),
        refused_by: shard.refused_by(cx.now),
    };
    decide(cx.now.monotonic, cx.me(), nodes, is_slow, &led)
}

/// Leadership transfers away from a slow node, step by step.
#[derive(Debug, Default)]
struct Evacuation {
    /// Whether this node has announced that it is slow.
    is_announced: bool,
    /// Earliest time of the next transfer.
    next: Instant,
    /// Shards whose transfer has started.
    shards: BTreeSet<ShardIndex>,
}

impl Evacuation {
    /// Records a transfer and schedules the next one. A late event loop can catch up on missed
    /// transfers, up to [`TRANSFERS_AT_ONCE_MAX`].
    fn begun(&mut self, now: Instant, shard: ShardIndex) {
        let earliest =
            now.0.saturating_sub((TRANSFER_PAUSE * TRANSFERS_AT_ONCE_MAX).as_nanos() as u64);
        self.next = self.next.max(Instant(earliest)) + TRANSFER_PAUSE;
        self.shards.insert(shard);
    }
}

/// Moves shards towards their intended replicas and leaders.
#[derive(Debug, Default)]
pub(crate) struct Placement {
    /// Since when this node leads each shard.
    led_since: BTreeMap<ShardIndex, Instant>,
    evacuation: Evacuation,
    lost_nodes: LostNodes,
    pub(crate) planning: Planning,
    /// Leaderships transferred because this node is slow.
    pub(crate) transfers_total: u64,
}

impl Placement {
    /// The leader of a shard has changed.
    pub(crate) fn leader_changed(&mut self, cx: &Context, shard: ShardIndex) {
        if cx.leaders.is(shard, cx.me()) {
            self.led_since.insert(shard, cx.now.monotonic);
        } else {
            self.led_since.remove(&shard);
        }
    }

    /// Counts a transfer away from this slow node that has succeeded.
    pub(crate) fn shard_changed(&mut self, cx: &Context, shard: ShardIndex) {
        if !cx.shards[shard].is_leader() && self.evacuation.shards.remove(&shard) {
            self.transfers_total += 1;
        }
    }

    /// Tells a node whether this one is too slow to lead, at the start of their session.
    pub(crate) fn session_begun(&mut self, cx: &mut Context, node: NodeId) {
        if self.evacuation.is_announced {
            cx.actions.send(node, Class::Heartbeat, PeerMessage::Slow(true));
        }
        cx.timers.set(Timer::Placement, cx.now.monotonic);
    }

    /// Announces when this node becomes slow or recovers, so that no leadership is transferred to a
    /// slow node. Other nodes detect a wrong clock themselves.
    pub(crate) fn announce_slowness(&mut self, cx: &mut Context, is_slow: bool) {
        if is_slow == self.evacuation.is_announced {
            return;
        }
        let now = cx.now.monotonic;
        self.evacuation = Evacuation { is_announced: is_slow, next: now, ..Evacuation::default() };
        cx.timers.set(Timer::Placement, now);
        for node in cx.reach.nodes() {
            cx.actions.send(node, Class::Heartbeat, PeerMessage::Slow(is_slow));
        }
    }

    /// Moves every shard led here one step towards its intended replicas and its best leader. A
    /// slow node keeps only shards that no other node can lead.
    ///
    /// * `unfit`: why this node should not lead, if there is a reason.
    pub(crate) fn rebalance(
        &mut self,
        cx: &mut Context,
        nodes: &NodeStates,
        unfit: Option<TransferReason>,
    ) {
        let now = cx.now.monotonic;
        cx.timers.set(Timer::Placement, now + CHECK_PAUSE);
        let cluster = cx.shards.cluster_shard();
        if !cluster.is_current() || cluster.state().catalog.members.nodes.is_empty() {
            return;
        }
        let is_paused = cx.restricted.contains(&Subject::Placement);
        self.lost_nodes.track(cx, nodes);
        self.planning.step(cx, nodes);
        let copied_later = copy_limit::waiting(cx, nodes);
        // A removed node still answers for a moment, but no majority may count on it.
        let members = &cx.shards.catalog().members.nodes;
        let up = nodes.iter().filter(|(node, state)| state.is_up && members.contains_key(node));
        let up: Vec<NodeId> = up.map(|(node, _)| *node).collect();
        let is_up = |node: NodeId| up.contains(&node);
        let staying = Vec::from_iter(up.iter().filter(|node| !members[node].draining));
        let may_stay = |node: NodeId| staying.contains(&&node);
        let may_lead = |node: NodeId| {
            nodes.get(&node).is_some_and(|state| state.may_lead && !state.is_stopping)
        };
        let (mut is_steady, mut has_moved) = (copied_later.is_empty() || is_paused, false);
        for shard in cx.shards.indices() {
            // A node cannot join without a replica of the cluster shard. An even number of voters
            // is half a change, and may not survive the loss of a zone.
            let membership = cx.shards[shard].membership();
            let is_joint = membership.is_joint();
            let is_halfway = membership.voters.len().is_multiple_of(2) || is_joint;
            let is_held = is_paused && shard != cx.shards.cluster() && !is_halfway;
            if !cx.shards[shard].is_serving() || is_held {
                continue;
            }
            let intended = cx.shards.catalog().members.placement(cx.shards[shard].id());
            let waits = copied_later.contains(&shard);
            let feasible = cx.feasible(shard, &intended, &is_up);
            is_steady &= feasible.is_some();
            let waits = !is_joint && (feasible.is_none() || waits && !is_paused);
            let intended = feasible.unwrap_or(intended);
            let replica = cx.shards.quiet_mut(shard);
            if !waits && !replica.steer(cx.now, &intended, &is_up, &may_lead, &may_stay) {
                is_steady = false;
                cx.shards.mark(shard);
                continue;
            }
            let decision = if is_paused {
                Leadership::Keep
            } else {
                leadership(cx, nodes, unfit.is_some(), shard, &intended.voters)
            };
            is_steady &= decision == Leadership::Keep;
            match decision {
                Leadership::Keep => {}
                Leadership::Leave(target) => {
                    cx.shards.get_mut(shard).hand_over(cx.now, target, TransferReason::DiskFull);
                }
                Leadership::Evacuate(targets) => {
                    self.evacuate(cx, shard, &targets, unfit.unwrap_or(TransferReason::Slow))
                }
                Leadership::Return(target) => {
                    let since = self.led_since.get(&shard).copied().unwrap_or(now);
                    if !has_moved && now.since(since) > SETTLE_TIME {
                        let replica = cx.shards.get_mut(shard);
                        has_moved = replica.hand_over(cx.now, target, TransferReason::Balance);
                    }
                }
            }
        }
        if is_steady || has_moved {
            cx.timers.set(Timer::Placement, tick::within(cx.me(), now, ANNOUNCE_PAUSE));
        }
    }

    fn evacuate(
        &mut self,
        cx: &mut Context,
        index: ShardIndex,
        targets: &[u64],
        reason: TransferReason,
    ) {
        if self.evacuation.next > cx.now.monotonic || cx.shards[index].is_handing_over() {
            return;
        }
        let shard = cx.shards.get_mut(index);
        if targets.iter().any(|target| shard.hand_over(cx.now, *target, reason)) {
            self.evacuation.begun(cx.now.monotonic, index);
        }
    }
}

/// Moves the leadership of all shards from a node that stops to other replicas. A slow transfer
/// target is better than none.
pub(crate) fn hand_over_all(cx: &mut Context, nodes: &NodeStates) {
    for index in cx.shards.indices() {
        let mut targets = transfer_targets(cx, nodes, index);
        targets.sort_by_key(|replica| {
            !nodes.get(&node_of(*replica)).is_some_and(|state| state.may_lead)
        });
        let shard = cx.shards.quiet_mut(index);
        if targets
            .into_iter()
            .any(|replica| shard.hand_over(cx.now, replica, TransferReason::Stopping))
        {
            cx.shards.mark(index);
        }
    }
}

/// Whether another replica could still take over a shard that this node leads.
pub(crate) fn has_transfer_targets(cx: &Context, nodes: &NodeStates) -> bool {
    let can_move = |index: ShardIndex| {
        cx.shards[index].is_leader() && !transfer_targets(cx, nodes, index).is_empty()
    };
    cx.shards.indices().any(can_move)
}

/// The other voters of a shard whose nodes are not about to stop. Two nodes that stop would
/// otherwise transfer their shards back and forth.
fn transfer_targets(cx: &Context, nodes: &NodeStates, index: ShardIndex) -> Vec<u64> {
    let is_stopping = |replica: &u64| {
        let node = node_of(*replica);
        node == cx.me() || nodes.get(&node).is_some_and(|state| state.is_stopping)
    };
    cx.shards[index]
        .membership()
        .voters
        .iter()
        .copied()
        .filter(|replica| !is_stopping(replica))
        .collect()
}

#[cfg(test)]
mod tests {
    use swarmmq_catalog::replicas::replica_of;

    use super::*;

    const ME: NodeId = NodeId(1);

    fn at(seconds: u64) -> Instant {
        Instant::from_millis(100_000 + seconds * 1_000)
    }

    fn replica(node: u16) -> u64 {
        replica_of(NodeId(node), 7)
    }

    /// Three healthy nodes, changed by the test.
    fn nodes(change: impl FnOnce(&mut NodeStates)) -> NodeStates {
        let healthy = NodeState { is_up: true, may_lead: true, ..NodeState::default() };
        let mut nodes = (1..=3).map(|node| (NodeId(node), healthy)).collect();
        change(&mut nodes);
        nodes
    }

    fn led<'a>(intended: &'a [u64], voters: &'a [u64]) -> Led<'a> {
        Led { position: 2, intended, voters, suffered_at: &[], refused_by: None }
    }

    /// Decision of node 1 for shard 2. `intended`: nodes that should hold it, the best leader
    /// first.
    fn decision(intended: [u16; 3], nodes: &NodeStates, is_slow: bool) -> Leadership {
        let (intended, voters) = (intended.map(replica), [1, 2, 3].map(replica));
        decide(at(60), ME, nodes, is_slow, &led(&intended, &voters))
    }

    #[test]
    fn the_best_placed_node_leads_unless_it_cannot() {
        assert_eq!(decision([1, 2, 3], &nodes(|_| {}), false), Leadership::Keep);
        assert_eq!(decision([2, 1, 3], &nodes(|_| {}), false), Leadership::Return(replica(2)));
        let state =
            |change: fn(&mut NodeState)| nodes(|all| change(all.get_mut(&NodeId(2)).unwrap()));
        let reasons: [fn(&mut NodeState); 5] = [
            |node| node.is_up = false,
            |node| node.may_lead = false,
            |node| node.has_full_disk = true,
            |node| node.is_stopping = true,
            |node| node.fit_since = Some(at(59) + Duration::from_millis(1)),
        ];
        for reason in reasons {
            assert_eq!(decision([2, 1, 3], &state(reason), false), Leadership::Keep);
        }
        let recovered = state(|node| node.fit_since = Some(at(59)));
        assert_eq!(decision([2, 1, 3], &recovered, false), Leadership::Return(replica(2)));
    }

    #[test]
    fn a_slow_node_gives_its_shards_away_if_a_majority_is_fast() {
        assert_eq!(
            decision([1, 2, 3], &nodes(|_| {}), true),
            Leadership::Evacuate(vec![replica(2), replica(3)])
        );
        let two_slow = nodes(|all| all.get_mut(&NodeId(3)).unwrap().may_lead = false);
        assert_eq!(decision([1, 2, 3], &two_slow, true), Leadership::Keep);
    }

    #[test]
    fn a_slow_node_gives_a_shard_back_to_where_it_has_suffered_only_if_no_other_takes_it() {
        let all = [1, 2, 3].map(replica);
        let decision = |refused_by| {
            let led = Led { suffered_at: &[NodeId(2)], refused_by, ..led(&all, &all) };
            decide(at(60), ME, &nodes(|_| {}), true, &led)
        };
        assert_eq!(decision(None), Leadership::Evacuate(vec![replica(3)]));
        assert_eq!(decision(Some(replica(3))), Leadership::Evacuate(vec![replica(2)]));
    }

    #[test]
    fn a_node_with_a_full_disk_prefers_a_fast_target_and_takes_a_slow_one() {
        let full = |slow: &[u16]| {
            nodes(|all| {
                all.get_mut(&ME).unwrap().has_full_disk = true;
                slow.iter().for_each(|node| all.get_mut(&NodeId(*node)).unwrap().may_lead = false);
            })
        };
        assert_eq!(decision([1, 2, 3], &full(&[2]), false), Leadership::Leave(replica(3)));
        assert_eq!(decision([1, 2, 3], &full(&[2, 3]), false), Leadership::Leave(replica(2)));
    }
}
