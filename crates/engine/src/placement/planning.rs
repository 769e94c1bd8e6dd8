//! Gives the planner its inputs, and commits its moves. Only the leader of the cluster shard
//! proposes; every node can show the plan.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_admin::{
    overrides::Subject,
    placement::{Goal, Move},
};
use swarmmq_catalog::{event::CatalogEvent, replicas::node_of};
use swarmmq_overlay::{Overlay, membership::fitness::service_us};
use swarmmq_protocol::{
    id::{NodeId, ShardId},
    time::{Instant, WallTime},
};
use swarmmq_queues::usage::Usage;
use swarmmq_replica::shard::{entry::Command, set::ShardIndex};

use super::{
    NodeStates,
    planner::{Cluster, Node, PlannedShard, SUFFERING, rests},
};
use crate::{
    context::{
        Context,
        loads::{MEASURE_PAUSE, access_delay_us},
    },
    messages::{purpose::Purpose, request::ShardRequest},
};

/// Time between two steps of the planner.
const STEP_PAUSE: Duration = Duration::from_millis(450);
/// A copy costs far more than the move of a leader, so it must be wanted this many times as long.
const CONFIRM_COPY_FACTOR: u32 = 10;
/// A distance is the shortest round trip in the last one or two of these periods. Longer ones
/// measure queues, and a full link would look like a distant node (the windowed minimum of BBR).
const DISTANCE_PERIOD: Duration = Duration::from_secs(120);
/// Samples that make a longer round trip the distance at once, if they are within a fifth of each
/// other. Queues and busy processes vary more.
const STEADY_SAMPLES: usize = 4;
/// For how long the planner does not give a shard back to a leader under which it has suffered.
const SUFFERED_TIME: Duration = Duration::from_hours(1);

/// The round trip between two nodes, without queues.
#[derive(Debug)]
struct Distance {
    /// The latest first, in microseconds.
    samples_us: VecDeque<u32>,
    /// The shortest in the period before and in this one.
    least_us: [u32; 2],
}

impl Default for Distance {
    fn default() -> Self {
        Self { samples_us: VecDeque::new(), least_us: [u32::MAX; 2] }
    }
}

impl Distance {
    fn add(&mut self, us: u32) {
        // It counts when two samples agree: a new link is reported before it is measured.
        if let Some(earlier_us) = self.samples_us.front() {
            self.least_us[1] = self.least_us[1].min(us.max(*earlier_us));
        }
        self.samples_us.truncate(STEADY_SAMPLES - 1);
        self.samples_us.push_front(us);
        let (low_us, high_us) =
            self.samples_us.iter().fold((us, us), |(a, b), it| (a.min(*it), b.max(*it)));
        if self.samples_us.len() == STEADY_SAMPLES && high_us - low_us <= low_us / 5 {
            self.least_us = self.least_us.map(|least_us| least_us.max(low_us));
        }
    }

    fn us(&self) -> Option<u32> {
        self.least_us.into_iter().min().filter(|us| *us < u32::MAX)
    }
}

/// What the planner remembers between its steps.
#[derive(Debug, Default)]
pub(crate) struct Planning {
    /// Between two nodes, the lower one first.
    distances: BTreeMap<(NodeId, NodeId), Distance>,
    service_us: BTreeMap<NodeId, u32>,
    /// For each shard, the time of the latest move for relief after which it was seen to be well.
    relieved: BTreeMap<ShardId, WallTime>,
    next_period: Instant,
    next_sample: Instant,
    next_step: Instant,
    /// Goal, source and kind of the moves that the planner has wanted without a break, and since
    /// when.
    wanted: Option<((Goal, NodeId, bool), Instant)>,
    /// Applied index of the cluster shard at the latest proposal.
    proposed_after: Option<u64>,
}

impl Planning {
    /// Takes the round trips that the members report, if that is due. Cost: O(nodes²).
    pub(crate) fn measure(&mut self, cx: &Context, overlay: &Overlay) {
        let now = cx.now.monotonic;
        if now < self.next_sample {
            return;
        }
        self.next_sample = now + MEASURE_PAUSE;
        if now >= self.next_period {
            self.next_period = now + DISTANCE_PERIOD;
            self.distances.values_mut().for_each(|it| it.least_us = [it.least_us[1], u32::MAX]);
            self.distances.retain(|_, distance| distance.us().is_some());
        }
        let (members, mut sampled_us) = (cx.shards.catalog().members.nodes.keys(), BTreeMap::new());
        self.service_us.clear();
        for report in members.filter_map(|node| overlay.report(*node)) {
            self.service_us.insert(report.node, service_us(&report.load));
            for link in report.links.iter().filter(|link| link.is_up) {
                let pair = (report.node.min(link.to), report.node.max(link.to));
                let least_us = sampled_us.entry(pair).or_insert(link.rtt_us);
                *least_us = link.rtt_us.min(*least_us);
            }
        }
        sampled_us
            .into_iter()
            .for_each(|(pair, us)| self.distances.entry(pair).or_default().add(us));
        self.check_reliefs(cx);
    }

    /// Notes the shards that confirm at least twice as fast as under the leader that they have
    /// left, or too fast to suffer if that was not measured.
    fn check_reliefs(&mut self, cx: &Context) {
        for shard in cx.shards.data().map(|index| cx.shards[index].id()) {
            let Some(last) = cx.shards.catalog().members.assignment(shard) else { continue };
            let Some((left, at)) = last.suffered.iter().max_by_key(|(_, at)| **at) else {
                continue;
            };
            let under = |node| confirm_us(cx, shard, node);
            let limit_us = under(*left).map_or(SUFFERING.1, |old_us| old_us / 2);
            if under(last.leader).is_some_and(|us| us <= limit_us) {
                self.relieved.insert(shard, *at);
            }
        }
    }

    /// The input of the planner. Cost: O(shards × nodes + nodes²).
    pub(crate) fn cluster(&self, cx: &Context, states: &NodeStates) -> Cluster {
        let catalog = cx.shards.catalog();
        let members = &catalog.members;
        let stores = members.nodes.iter().filter(|(id, member)| {
            member.is_store() && !member.draining && !members.lost.contains(id)
        });
        let mut cluster = Cluster { settings: cx.settings.clone(), ..Cluster::default() };
        for (id, member) in stores {
            let may_lead = states.get(id).is_some_and(|state| state.can_take_shards());
            let (zone, weight) = (member.zone.clone(), cx.loads.weight(*id));
            let is_down = states.get(id).is_none_or(|state| !state.is_up);
            let own_us = self.service_us.get(id).copied().unwrap_or(0);
            let service_us = u64::from(own_us) + access_delay_us(cx, *id);
            cluster.nodes.insert(*id, Node { zone, weight, may_lead, is_down, service_us });
        }
        let known = self.distances.iter().filter_map(|(pair, it)| Some((*pair, it.us()?)));
        cluster.round_trips_us.extend(known);
        let spaces = Vec::from_iter(cx.stores().map(|node| (node, cx.space_of(node))));
        for index in cx.shards.data() {
            self.add_shard(cx, &mut cluster, index, (states, &spaces));
        }
        cluster
    }

    /// Proposes the next move, if this node plans for the cluster and one is due.
    pub(super) fn step(&mut self, cx: &mut Context, states: &NodeStates) {
        let (now, shard) = (cx.now.monotonic, cx.shards.cluster_shard());
        if !shard.is_serving() || why_off(cx).is_some() {
            (self.wanted, self.proposed_after) = (None, None);
            return;
        }
        if now < self.next_step {
            return;
        }
        self.next_step = now + STEP_PAUSE;
        let applied = shard.state().applied;
        let step = self.cluster(cx, states).next_move();
        let Some(step) = self.confirm(now, cx.settings.confirm, step) else { return };
        // Until the catalog has the last move, the planner would find that one again.
        let is_repeated = self.proposed_after.replace(applied) == Some(applied);
        if is_repeated {
            self.next_step = now + MEASURE_PAUSE;
            self.proposed_after = None;
            return;
        }
        let request = ShardRequest::Propose(Command::Catalog(CatalogEvent::Moved(step)));
        cx.actions.request(cx.shards.cluster(), request, Purpose::Ignore);
    }

    /// Returns `step` once moves like it have been wanted for long enough.
    fn confirm(&mut self, now: Instant, time: Duration, step: Option<Move>) -> Option<Move> {
        let before = self.wanted.take();
        let step = step?;
        let kind = (step.goal, step.from, step.copies);
        let since = before.filter(|(known, _)| *known == kind).map_or(now, |(_, since)| since);
        self.wanted = Some((kind, since));
        let time = if step.copies { time * CONFIRM_COPY_FACTOR } else { time };
        // A shard suffers only by figures that have lasted.
        (!rests(step.goal) || step.goal == Goal::Relief || now.since(since) >= time).then_some(step)
    }

    fn add_shard(
        &self,
        cx: &Context,
        cluster: &mut Cluster,
        index: ShardIndex,
        (states, spaces): (&NodeStates, &[(NodeId, Usage)]),
    ) {
        let (id, members) = (cx.shards[index].id(), &cx.shards.catalog().members);
        let intended = members.placement(id).voters;
        let voters = cx.voters(index);
        cluster.is_copying |=
            voters.len() != intended.len() || intended.iter().any(|it| !voters.contains(it));
        let replicas: Vec<NodeId> = intended.into_iter().map(node_of).collect();
        let Some(preferred) = replicas.first().copied() else { return };
        let may_lead = cluster.nodes.get(&preferred).is_some_and(|node| node.may_lead);
        let actual = cx.leaders.of(index).map(|(_, node)| node);
        let is_full = |node| states.get(&node).is_some_and(|it| it.is_up && it.has_full_uplink);
        let has_fled = is_full(preferred)
            && actual.is_some_and(|node| !is_full(node) && replicas.contains(&node));
        let actual = actual.filter(|_| !may_lead || has_fled);
        let is_resting = members.assignment(id).is_some_and(|last| {
            rests(last.goal)
                && last.at.0.abs_diff(cx.now.wall.0) < cx.settings.rest.as_millis() as u64
        });
        let (leader, cost) = (actual.unwrap_or(preferred), cx.loads.of(id).cost());
        let is_pinned = members.assignments.pin(id).is_some();
        let too_small = cx.too_small_for(index, spaces);
        cluster.shards.push(PlannedShard {
            id,
            leader,
            replicas,
            too_small,
            cost,
            is_pinned,
            is_resting,
            confirm_us: confirm_us(cx, id, leader),
            overwhelmed: has_fled.then_some(preferred),
            suffered_at: suffered(cx, id).map(|(node, _)| node).collect(),
            was_moved_in_vain: suffered(cx, id)
                .map(|(_, at)| at)
                .max()
                .is_some_and(|at| self.relieved.get(&id) != Some(&at)),
        });
    }
}

/// The leaders under which `shard` has suffered lately, and when it left them.
pub(super) fn suffered(cx: &Context, shard: ShardId) -> impl Iterator<Item = (NodeId, WallTime)> {
    let last = cx.shards.catalog().members.assignment(shard);
    let all = last.into_iter().flat_map(|last| &last.suffered).map(|(node, at)| (*node, *at));
    all.filter(|(_, at)| cx.now.wall.since(*at) < SUFFERED_TIME)
}

/// The time to confirm that the producers of `shard` have had under `leader` for some seconds.
fn confirm_us(cx: &Context, shard: ShardId, leader: NodeId) -> Option<u64> {
    let measured_us = cx.indicators.lasting_confirm_us(cx.now.monotonic, shard, leader)?;
    Some(measured_us + access_delay_us(cx, leader))
}

/// Why the planner makes no moves at all, for people.
pub(crate) fn why_off(cx: &Context) -> Option<&'static str> {
    let members = &cx.shards.catalog().members;
    if cx.restricted.contains(&Subject::Placement) {
        Some("placement is paused: see `swarmmq override ls` and the setting placement.paused")
    } else if !members.uses_planner {
        Some("the planner is off: `swarmmq settings set placement.planner=true` starts it")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_rise_of_a_round_trip_is_distance_and_a_varying_one_is_not() {
        let after = |samples_ms: [u32; 4]| {
            let mut distance = Distance::default();
            [1, 1].into_iter().chain(samples_ms).for_each(|ms| distance.add(ms * 1_000));
            distance.us()
        };
        assert_eq!(
            [after([100, 104, 101, 100]), after([100, 60, 130, 90])],
            [Some(100_000), Some(1_000)]
        );
    }

    #[test]
    fn a_move_for_measurements_waits_until_they_have_lasted() {
        let mut planning = Planning::default();
        let mut is_due = |second: u64, wanted: Option<(Goal, u16, bool)>| {
            let step = wanted.map(|(goal, from, copies)| {
                let (shard, from, to) = (ShardId(second as u32), NodeId(from), NodeId(9));
                Move { shard, from, to, goal, copies, why: String::new() }
            });
            planning
                .confirm(Instant::from_millis(second * 1_000), Duration::from_secs(6), step)
                .is_some()
        };
        assert!(is_due(0, Some((Goal::Count, 1, false))));
        let load = |from| Some((Goal::Load, from, false));
        let spikes = [(1, load(1)), (6, load(1)), (7, None), (8, load(1)), (14, load(2))];
        assert!(spikes.into_iter().all(|(second, wanted)| !is_due(second, wanted)));
        assert!(is_due(20, load(2)) && is_due(21, load(2)));
        let copy = Some((Goal::Load, 2, true));
        assert_eq!([22, 81, 82].map(|second| is_due(second, copy)), [false, false, true]);
    }
}
