//! Chooses the paths of one node from a topology. It reads nothing else, so `replay` can run it on
//! recorded topologies.

use std::collections::{BTreeMap, BTreeSet};

use swarmmq_admin::{history::RouteState, route::Damping};
use swarmmq_protocol::{id::NodeId, time::Instant};

use super::{
    PathPolicy,
    flap_damping::{Choice, ROUTE_CHANGES_PART},
    topology::{AVOIDED_US, Path, Topology},
};

/// The result of one comparison of all paths.
#[derive(Debug, Default)]
pub(super) struct Selected {
    /// All destinations, those with the largest gain first, and whether their path changed.
    pub(super) destinations: Vec<(NodeId, bool)>,
    /// Nothing changed, and no number of further samples of this topology would change anything.
    pub(super) is_settled: bool,
}

/// The paths in use, and the rules by which they change.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    me: NodeId,
    pub(super) policy: PathPolicy,
    /// Paths change only when they break.
    pub(super) is_frozen: bool,
    pub(super) damping: Damping,
    choices: BTreeMap<NodeId, Choice>,
}

impl Selection {
    /// Continues from recorded states, of which there may be none.
    pub(super) fn new(me: NodeId, now: Instant, states: &[RouteState]) -> Self {
        let choices = states.iter().map(|state| (state.to, Choice::restored(now, state))).collect();
        Self {
            me,
            policy: PathPolicy::Cheapest,
            is_frozen: false,
            damping: Damping::DEFAULT,
            choices,
        }
    }

    pub(super) fn choices(&self) -> &BTreeMap<NodeId, Choice> {
        &self.choices
    }

    pub(super) fn states(&self) -> Vec<RouteState> {
        self.choices.iter().map(|(node, choice)| choice.state(*node)).collect()
    }

    pub(super) fn path(&self, node: NodeId) -> Option<&[NodeId]> {
        self.choices.get(&node).and_then(|choice| choice.path.as_deref())
    }

    /// Compares all paths. A cheaper one is taken only with a sample.
    pub(super) fn step(&mut self, now: Instant, topology: &Topology, is_sample: bool) -> Selected {
        let count = self.choices.len();
        self.choices
            .retain(|node, choice| choice.path.is_some() || topology.nodes().contains(node));
        let mut selected =
            Selected { is_settled: self.choices.len() == count, ..Selected::default() };
        let best = self.best_paths(topology);
        let costs = self.costs_in_use(topology, &best);
        let mut changes_left = costs.len().div_ceil(ROUTE_CHANGES_PART);
        for (node, current_us) in costs {
            let (choice, best) =
                (self.choices.entry(node).or_insert_with(|| Choice::new(now)), best.get(&node));
            let streak = choice.streak;
            // Freezing holds no path over a link that may carry nothing.
            let is_held = self.is_frozen && current_us.is_some_and(|us| us < AVOIDED_US.into());
            let changes_left = (is_sample && !is_held).then_some(&mut changes_left);
            let has_moved = choice.update(now, self.damping, best, current_us, changes_left);
            let is_tempted =
                best.zip(current_us).is_some_and(|(best, us)| choice.gains(self.damping, best, us));
            selected.is_settled &=
                !has_moved && streak == choice.streak && (is_held || !is_tempted);
            selected.destinations.push((node, has_moved));
        }
        selected
    }

    /// The best allowed path to every node that can be reached.
    fn best_paths(&self, topology: &Topology) -> BTreeMap<NodeId, Path> {
        let paths = match self.policy {
            PathPolicy::Cheapest => topology.cheapest_paths(self.me),
            PathPolicy::DirectOnly => self.direct_paths(topology),
        };
        paths
            .into_iter()
            .map(|path| (*path.nodes.last().expect("a path has an end"), path))
            .collect()
    }

    /// A path over every open link, however bad the link is.
    fn direct_paths(&self, topology: &Topology) -> Vec<Path> {
        let direct = topology.nodes().iter().map(|node| vec![self.me, *node]);
        direct
            .filter_map(|nodes| Some(Path { cost_us: topology.cost_us(&nodes)?, nodes }))
            .collect()
    }

    /// All destinations and the cost of the path in use, those with the largest gain first.
    fn costs_in_use(
        &self,
        topology: &Topology,
        best: &BTreeMap<NodeId, Path>,
    ) -> Vec<(NodeId, Option<u64>)> {
        let nodes: BTreeSet<NodeId> = self.choices.keys().chain(best.keys()).copied().collect();
        let cost_us = |node| self.cost_in_use_us(topology, self.path(node)?, best.get(&node));
        let mut costs: Vec<_> = nodes.into_iter().map(|node| (node, cost_us(node))).collect();
        costs.sort_by_key(|(node, current_us)| {
            let best_us = best.get(node).map_or(u64::MAX, |best| best.cost_us);
            std::cmp::Reverse(current_us.unwrap_or(u64::MAX).saturating_sub(best_us))
        });
        costs
    }

    /// Cost of the path in use. `None`: it no longer leads to the destination, or it contains an
    /// avoided link and another path does not.
    fn cost_in_use_us(
        &self,
        topology: &Topology,
        path: &[NodeId],
        best: Option<&Path>,
    ) -> Option<u64> {
        let is_allowed = self.policy == PathPolicy::Cheapest || path.len() <= 2;
        let current_us = topology.cost_us(path).filter(|_| is_allowed)?;
        let avoided = u64::from(AVOIDED_US);
        let is_worse = current_us >= avoided && best.is_some_and(|best| best.cost_us < avoided);
        (!is_worse).then_some(current_us)
    }
}
