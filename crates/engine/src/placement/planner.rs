//! The planner: from zones, loads, round trips and preferences to at most one move.
//!
//! Its goals, in order: relief for a shard that suffers, the zones that leaders are wanted in,
//! commit latency, load, even counts. A later goal chooses only among the nodes that the earlier
//! ones allow. Safety comes before all of them and is not here: `replicas` spreads every shard over
//! the zones, whatever is assigned.
//!
//! It predicts each result from the load of the shard, which moves with the shard. It never waits
//! for the load of nodes to follow, because stale figures cause the next move (CockroachDB issue
//! 93540). Not here: when a move is proposed (`planning`).

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
};

use swarmmq_admin::{
    group::size,
    history::time_text,
    placement::{Goal, Move, WEIGHT},
    settings::ClusterSettings,
};
use swarmmq_protocol::id::{NodeId, ShardId, Zone};

/// A shard suffers if confirming takes this many times as long as its best other leader should
/// need, and this many microseconds more.
pub(super) const SUFFERING: (u64, u64) = (3, 50_000);

/// A node that should hold replicas.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) zone: Option<Zone>,
    pub(crate) weight: u16,
    /// It runs, is fast and has space. A sick node looks idle, and must not get more for that.
    pub(crate) may_lead: bool,
    /// It does not respond, so no majority can count on it.
    pub(crate) is_down: bool,
    /// What its event loop and its disk take for a request, with recurring delays before.
    pub(crate) service_us: u64,
}

/// A data shard.
#[derive(Clone, Debug)]
pub(crate) struct PlannedShard {
    pub(crate) id: ShardId,
    /// The preferred leader; while that one may not lead, the actual one.
    pub(crate) leader: NodeId,
    pub(crate) replicas: Vec<NodeId>,
    /// Nodes that have no space for a replica.
    pub(crate) too_small: Vec<NodeId>,
    /// See [`Load::cost`](swarmmq_admin::placement::Load::cost).
    pub(crate) cost: u64,
    pub(crate) is_pinned: bool,
    /// Measurements have moved it a short time ago. Only a zone moves it now.
    pub(crate) is_resting: bool,
    /// The time to confirm that it has had under `leader` for some seconds.
    pub(crate) confirm_us: Option<u64>,
    /// Its preferred leader has lost it, and has a full uplink. That leaves no slow publishes to
    /// measure, and ends as soon as the load is gone.
    pub(crate) overwhelmed: Option<NodeId>,
    /// Leaders under which it has suffered lately.
    pub(crate) suffered_at: Vec<NodeId>,
    /// It has not been well since it left the last of those, so the leader is not the cause.
    pub(crate) was_moved_in_vain: bool,
}

/// Everything that the planner knows.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cluster {
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) shards: Vec<PlannedShard>,
    /// Between two nodes, the lower one first, without queues.
    pub(crate) round_trips_us: BTreeMap<(NodeId, NodeId), u32>,
    /// It reads the zones that leaders are wanted in, the floor of the load, and the slack.
    pub(crate) settings: ClusterSettings,
    /// A shard does not have its intended replicas yet.
    pub(crate) is_copying: bool,
}

impl Cluster {
    /// The next move. `None`: no move is worth its pause. Cost: O(shards × nodes).
    pub(crate) fn next_move(&self) -> Option<Move> {
        let planner = Planner::new(self);
        // An absence ends soon, or the node counts as lost. Neither needs a copy or even counts.
        let is_whole = self.nodes.values().all(|node| node.may_lead);
        let may_copy = is_whole && !self.is_copying;
        (planner.for_relief())
            .or_else(|| planner.for_zone(false))
            .or_else(|| planner.for_zone(may_copy))
            .or_else(|| planner.for_latency())
            .or_else(|| planner.for_load(false))
            .or_else(|| planner.for_counts().filter(|_| is_whole))
            .or_else(|| planner.for_load(may_copy))
    }

    /// Whether the publishes of `shard` take far longer than another leader should need.
    pub(crate) fn suffers(&self, shard: &PlannedShard) -> bool {
        Planner::new(self).relief(shard).is_some()
    }

    /// The moves from here on if nothing changes, up to and including the first copy.
    pub(crate) fn plan(mut self) -> impl Iterator<Item = Move> {
        let mut is_over = false;
        std::iter::from_fn(move || {
            let step = self.next_move().filter(|_| !is_over)?;
            let shard = self.shards.iter_mut().find(|shard| shard.id == step.shard)?;
            shard.suffered_at.extend((step.goal == Goal::Relief).then_some(step.from));
            (shard.confirm_us, shard.overwhelmed) = (None, None);
            (shard.leader, shard.is_resting, is_over) = (step.to, rests(step.goal), step.copies);
            Some(step)
        })
    }
}

/// Whether a move for this goal follows from measurements, which can be wrong for a moment.
pub(crate) fn rests(goal: Goal) -> bool {
    matches!(goal, Goal::Relief | Goal::Latency | Goal::Load)
}

/// What a node leads.
#[derive(Clone, Copy, Debug, Default)]
struct LedLoad {
    count: usize,
    cost: u64,
    /// Cost of the busiest shard.
    cost_max: u64,
}

struct Planner<'a> {
    cluster: &'a Cluster,
    led: BTreeMap<NodeId, LedLoad>,
    /// A leader is too far away if it needs twice as long as the best, and this much more.
    slack_us: u64,
    /// Cost below which a node counts as quiet.
    floor: u64,
}

impl<'a> Planner<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let mut led: BTreeMap<NodeId, LedLoad> = BTreeMap::new();
        for shard in &cluster.shards {
            let led = led.entry(shard.leader).or_default();
            led.count += 1;
            led.cost = led.cost.saturating_add(shard.cost);
            led.cost_max = led.cost_max.max(shard.cost);
        }
        let slack_us = cluster.settings.latency_slack.as_micros() as u64;
        Self { cluster, led, slack_us, floor: u64::from(cluster.settings.load_floor) << 10 }
    }

    fn led(&self, node: NodeId) -> LedLoad {
        self.led.get(&node).copied().unwrap_or_default()
    }

    /// Load of `node` with `more`, as that of a node with the usual weight.
    fn load(&self, node: NodeId, more: u64) -> u64 {
        let weight = self.cluster.nodes.get(&node).map_or(WEIGHT, |node| node.weight);
        let cost = self.led(node).cost.saturating_add(more);
        cost.saturating_mul(WEIGHT.into()) / u64::from(weight.max(1))
    }

    /// Position of the zone of `node` among those that leaders are wanted in.
    fn zone_rank(&self, node: NodeId) -> usize {
        let zone = self.cluster.nodes.get(&node).and_then(|node| node.zone.as_ref());
        let wanted = &self.cluster.settings.leader_zones;
        wanted.iter().position(|wanted| Some(wanted) == zone).unwrap_or(wanted.len())
    }

    /// Round trip from `leader` to the nearest majority that responds. `None`: it is not known.
    fn commit_us(&self, shard: &PlannedShard, leader: NodeId) -> Option<u64> {
        let distance = |other: &NodeId| {
            self.cluster.round_trips_us.get(&(leader.min(*other), leader.max(*other))).copied()
        };
        let is_up = |node: &NodeId| self.cluster.nodes.get(node).is_some_and(|it| !it.is_down);
        let others = shard.replicas.iter().filter(|other| **other != leader && is_up(other));
        let mut all: Vec<u32> = others.map(distance).collect::<Option<_>>()?;
        all.sort_unstable();
        // A new replica may take the place of its nearest neighbour.
        let is_new = !shard.replicas.contains(&leader) && shard.replicas.len() > 1;
        let needed = shard.replicas.len() / 2 + usize::from(is_new);
        Some(all.get(..needed)?.last().copied().unwrap_or(0).into())
    }

    /// The nodes that may be given `shard`: in its best zone, and nearly as fast as the best there.
    /// That is stricter than [`Planner::for_latency`], so that jitter does not undo a move.
    fn candidates(&self, shard: &PlannedShard, may_copy: bool) -> Vec<NodeId> {
        let fit = self.cluster.nodes.iter().filter(|(_, node)| node.may_lead).map(|(id, _)| *id);
        let mut nodes: Vec<NodeId> =
            fit.filter(|node| may_copy || shard.replicas.contains(node)).collect();
        nodes.retain(|node| !shard.too_small.contains(node) && !shard.suffered_at.contains(node));
        let best_zone = nodes.iter().map(|node| self.zone_rank(*node)).min();
        nodes.retain(|node| Some(self.zone_rank(*node)) == best_zone);
        let holders = nodes.iter().filter(|node| shard.replicas.contains(node));
        if let Some(best_us) = holders.filter_map(|node| self.commit_us(shard, *node)).min() {
            let limit_us = best_us + (best_us + self.slack_us) / 2;
            nodes.retain(|node| self.commit_us(shard, *node).is_none_or(|us| us <= limit_us));
        }
        nodes
    }

    fn quietest(&self, shard: &PlannedShard, nodes: Vec<NodeId>) -> Option<NodeId> {
        let order =
            |node: &NodeId| (self.load(*node, shard.cost) / self.floor, self.led(*node).count);
        nodes.into_iter().min_by_key(order)
    }

    fn unpinned(&self) -> impl Iterator<Item = &'a PlannedShard> + use<'a> {
        self.cluster.shards.iter().filter(|shard| !shard.is_pinned)
    }

    fn movable(&self) -> impl Iterator<Item = &'a PlannedShard> + use<'a> {
        self.unpinned().filter(|shard| !shard.is_resting)
    }

    /// The leader that should end the suffering of `shard`, and the time that it should need. The
    /// cause need not be known.
    fn relief(&self, shard: &PlannedShard) -> Option<(NodeId, u64)> {
        let confirm_us = shard.confirm_us.filter(|us| *us > SUFFERING.1)?;
        let without = PlannedShard {
            suffered_at: [&shard.suffered_at[..], &[shard.leader]].concat(),
            ..shard.clone()
        };
        let to = self.quietest(shard, self.candidates(&without, false))?;
        let pause_us = self.cluster.settings.write_pause.as_micros() as u64;
        let own_us = self.commit_us(shard, to)? + self.cluster.nodes[&to].service_us + pause_us;
        // The time includes the route from the gateway, which can be any node.
        let routes =
            self.cluster.round_trips_us.iter().filter(|((a, b), _)| [*a, *b].contains(&to));
        let route_us = routes.map(|(_, us)| u64::from(*us)).max().unwrap_or(0);
        (confirm_us > SUFFERING.0 * own_us + route_us + SUFFERING.1).then_some((to, own_us))
    }

    fn for_relief(&self) -> Option<Move> {
        self.unpinned().filter(|shard| !shard.was_moved_in_vain).find_map(|shard| {
            if let Some(from) = shard.overwhelmed.filter(|_| shard.cost > 0) {
                let why = format!("node {} has lost it while its uplink was full", from.0);
                return Some(Move { from, ..step(shard, shard.leader, Goal::Relief, why) });
            }
            let (to, own_us) = self.relief(shard)?;
            let [now, then] = [shard.confirm_us?, own_us].map(time_text);
            let why = format!("its slow publishes take {now}; node {} should need {then}", to.0);
            Some(step(shard, to, Goal::Relief, why))
        })
    }

    fn for_zone(&self, may_copy: bool) -> Option<Move> {
        self.unpinned().filter(|shard| self.zone_rank(shard.leader) > 0).find_map(|shard| {
            let to = self.quietest(shard, self.candidates(shard, may_copy))?;
            let zone = self.cluster.nodes[&to].zone.as_ref()?;
            (self.zone_rank(to) < self.zone_rank(shard.leader))
                .then(|| step(shard, to, Goal::Zone, format!("leaders are wanted in zone {zone}")))
        })
    }

    fn for_latency(&self) -> Option<Move> {
        self.movable().find_map(|shard| {
            let now_us = self.commit_us(shard, shard.leader).filter(|us| *us > self.slack_us)?;
            let candidates = self.candidates(shard, false);
            let best_us = candidates.iter().filter_map(|it| self.commit_us(shard, *it)).min()?;
            let to = self.quietest(shard, candidates)?;
            let [now, then] = [now_us, self.commit_us(shard, to)?].map(time_text);
            let why = format!("the round trip to a majority falls from {now} to {then}");
            (now_us > 2 * best_us + self.slack_us).then(|| step(shard, to, Goal::Latency, why))
        })
    }

    /// Whether its leader would feel the loss of `shard`. Beside a dominant shard, small ones are
    /// not worth a move.
    fn is_significant(&self, shard: &PlannedShard) -> bool {
        let led = self.led(shard.leader);
        shard.cost > 0 && shard.cost >= (led.cost / 5).min(led.cost_max / 2)
    }

    /// The new leader must stay below two thirds of the old one. The move then is a gain even if
    /// one load is 20 % too high and the other 20 % too low.
    fn for_load(&self, may_copy: bool) -> Option<Move> {
        let is_worth = |shard: &&PlannedShard| {
            self.load(shard.leader, 0) >= self.floor && self.is_significant(shard)
        };
        let options = self.movable().filter(is_worth).filter_map(|shard| {
            let to = self.quietest(shard, self.candidates(shard, may_copy))?;
            (self.load(to, shard.cost) / 2 < self.load(shard.leader, 0) / 3).then_some((shard, to))
        });
        let (shard, to) = options.min_by_key(|(shard, to)| {
            let after = self.load(*to, shard.cost) / self.floor;
            (Reverse(self.load(shard.leader, 0)), after, self.led(*to).count, Reverse(shard.cost))
        })?;
        let [there, own, here] =
            [self.led(shard.leader).cost, shard.cost, self.led(to).cost].map(size);
        let (from_id, to_id) = (shard.leader.0, to.0);
        let why = format!(
            "node {from_id} has a load of {there}/s, {own}/s of it here; node {to_id} has {here}/s"
        );
        Some(step(shard, to, Goal::Load, why))
    }

    /// Whether `to` can take `shard` without a reason for [`Planner::for_load`] to answer.
    fn keeps_load_even(&self, shard: &PlannedShard, to: NodeId) -> bool {
        let after = self.load(to, shard.cost);
        after < self.floor || self.is_significant(shard) && after < self.load(shard.leader, 0)
    }

    fn for_counts(&self) -> Option<Move> {
        let mut nodes: Vec<NodeId> = self.cluster.nodes.keys().copied().collect();
        nodes.sort_by_key(|node| Reverse(self.led(*node).count));
        let least = self.led(*nodes.last()?).count;
        let mut crowded = nodes.into_iter().take_while(|node| self.led(*node).count >= least + 2);
        crowded.find_map(|node| self.relieve(node))
    }

    /// Searches the shortest chain of moves from `crowded` to a node with two shards fewer, and
    /// returns its last one. Source: augmenting paths, as in the matching of Hopcroft and Karp.
    fn relieve(&self, crowded: NodeId) -> Option<Move> {
        let count = self.led(crowded).count;
        let (mut seen, mut next) = (vec![crowded], VecDeque::from([crowded]));
        while let Some(from) = next.pop_front() {
            let edges = self.movable().filter(|shard| shard.leader == from).flat_map(|shard| {
                self.candidates(shard, false).into_iter().map(move |to| (shard, to))
            });
            let mut edges: Vec<_> =
                edges.filter(|(it, to)| self.keeps_load_even(it, *to)).collect();
            edges.sort_by_key(|(shard, to)| (self.led(*to).count, shard.cost));
            for (shard, to) in edges {
                let few = self.led(to).count;
                if few + 2 <= count {
                    let (many_id, few_id) = (crowded.0, to.0);
                    let mut why = format!(
                        "node {many_id} is preferred for {count} shards, node {few_id} for {few}"
                    );
                    if from != crowded {
                        why += &format!("; they are evened out through node {}", from.0);
                    }
                    return Some(step(shard, to, Goal::Count, why));
                }
                if !seen.contains(&to) {
                    seen.push(to);
                    next.push_back(to);
                }
            }
        }
        None
    }
}

fn step(shard: &PlannedShard, to: NodeId, goal: Goal, why: String) -> Move {
    let copies = !shard.replicas.contains(&to);
    Move { shard: shard.id, from: shard.leader, to, goal, copies, why }
}

#[cfg(test)]
#[path = "planner_tests.rs"]
mod tests;
