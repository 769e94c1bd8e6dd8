//! All links between nodes with their costs, and the cheapest paths over them.
//!
//! A cost is the expected one-way latency of a packet, in microseconds. Other disadvantages are
//! surcharges in the same unit, so that all paths are comparable.

use std::{
    cmp::{Ordering, Reverse},
    collections::BinaryHeap,
};

use swarmmq_admin::history::RouteInputs;
use swarmmq_protocol::{id::NodeId, limits::HOPS_MAX};

/// Marks a missing link.
const NONE: u32 = u32::MAX;
/// Surcharge for a relay beyond its delay, in microseconds: it loads a third node, and one more
/// thing can break.
pub const RELAY_US: u32 = 1_500;
/// Least cost of an avoided link, in microseconds. It is used where no other link leads to the
/// destination: the last path is never given up.
pub const AVOIDED_US: u32 = 1_000_000;

/// Most partial paths that [`Topology::candidates`] examines: far more than it needs, unless links
/// cost nothing.
const PARTIAL_PATHS_MAX: usize = 10_000;

/// A path to a node and its cost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Path {
    /// All nodes on the path, both ends included.
    pub nodes: Vec<NodeId>,
    /// One-way cost, in microseconds.
    pub cost_us: u64,
}

/// Nodes, the cost of passing through them, and the links between them.
#[derive(Clone, Debug)]
pub struct Topology {
    nodes: Vec<NodeId>,
    /// Cost of passing through each node; [`NONE`]: it does not relay.
    relays: Vec<u32>,
    /// Cost of the link from row to column; [`NONE`]: there is no link.
    links: Vec<u32>,
}

impl Topology {
    /// Creates a topology without links. `nodes` are sorted and without duplicates.
    pub fn new(nodes: Vec<NodeId>) -> Self {
        debug_assert!(nodes.is_sorted());
        let count = nodes.len();
        Self { nodes, relays: vec![NONE; count], links: vec![NONE; count * count] }
    }

    /// The topology of a recorded step. `None`: its parts do not fit together.
    pub(super) fn recorded(inputs: &RouteInputs) -> Option<Self> {
        let costs = |all: &[Option<u32>]| all.iter().map(|us| us.unwrap_or(NONE)).collect();
        let count = inputs.nodes.len();
        let fits = inputs.nodes.is_sorted_by(|a, b| a < b)
            && inputs.relays_us.len() == count
            && inputs.links_us.len() == count * count;
        fits.then(|| Self {
            nodes: inputs.nodes.clone(),
            relays: costs(&inputs.relays_us),
            links: costs(&inputs.links_us),
        })
    }

    /// Costs of relays and of links, as they are recorded.
    pub(super) fn costs(&self) -> (Vec<Option<u32>>, Vec<Option<u32>>) {
        let costs = |all: &[u32]| all.iter().map(|us| Some(*us).filter(|us| *us != NONE)).collect();
        (costs(&self.relays), costs(&self.links))
    }

    /// Whether each link is within 0.5 ms or 20 % of that in `other`, and each relay within a
    /// factor of 2.
    pub(super) fn resembles(&self, other: &Self) -> bool {
        let are_near = |a: &[u32], b: &[u32], part: u32| {
            a.iter().zip(b).all(|(a, b)| a.abs_diff(*b) <= (a.min(b) / part).max(500))
        };
        self.nodes == other.nodes
            && are_near(&self.links, &other.links, 5)
            && are_near(&self.relays, &other.relays, 1)
    }

    pub(super) fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    fn index(&self, node: NodeId) -> Option<usize> {
        self.nodes.binary_search(&node).ok()
    }

    /// Lets packets pass through `node`, at this cost in microseconds beyond [`RELAY_US`].
    pub fn set_relay(&mut self, node: NodeId, cost_us: u32) {
        if let Some(index) = self.index(node) {
            self.relays[index] = cost_us.saturating_add(RELAY_US).min(NONE - 1);
        }
    }

    /// Sets the link from `from` to `to`, with its cost in microseconds.
    pub fn set_link(&mut self, from: NodeId, to: NodeId, cost_us: u32) {
        if let (Some(from), Some(to)) = (self.index(from), self.index(to)) {
            self.links[from * self.nodes.len() + to] = cost_us.min(NONE - 1);
        }
    }

    /// Cost of `path` in microseconds. `None`: a link is missing, or a node does not relay.
    pub fn cost_us(&self, path: &[NodeId]) -> Option<u64> {
        let mut cost = 0;
        for (hop, pair) in path.windows(2).enumerate() {
            let (from, to) = (self.index(pair[0])?, self.index(pair[1])?);
            let link = self.links[from * self.nodes.len() + to];
            let relay = if hop == 0 { 0 } else { self.relays[from] };
            if link == NONE || relay == NONE {
                return None;
            }
            cost += u64::from(link) + u64::from(relay);
        }
        Some(cost)
    }

    /// Cost of passing through `node`, including [`RELAY_US`]. `None`: it does not relay.
    pub fn relay_us(&self, node: NodeId) -> Option<u32> {
        self.index(node).map(|index| self.relays[index]).filter(|us| *us != NONE)
    }

    /// The cheapest paths from `from` to `to` that pass through no node twice: at most `most`,
    /// cheapest first. Of equal ones the path with fewer links comes first, then the one through
    /// lower node ids.
    ///
    /// Source: P. E. Hart and others, "A formal basis for the heuristic determination of minimum
    /// cost paths", 1968. The estimate of the remaining cost is exact here except for nodes that
    /// were passed already, so few partial paths are examined in vain.
    pub fn candidates(&self, from: NodeId, to: NodeId, most: usize) -> Vec<Path> {
        let (Some(start), Some(end)) = (self.index(from), self.index(to)) else {
            return Vec::new();
        };
        if start == end {
            return Vec::new();
        }
        let remaining = self.remaining_costs(end);
        let mut found = Vec::new();
        // Expected total cost, number of nodes, the nodes, cost so far.
        let mut partial = BinaryHeap::from([Reverse((remaining[start], 1, vec![start], 0_u64))]);
        for _ in 0..PARTIAL_PATHS_MAX {
            if found.len() == most {
                break;
            }
            let Some(Reverse((_, length, path, cost))) = partial.pop() else { break };
            let at = *path.last().expect("a path has an end");
            if at == end {
                let nodes = path.iter().map(|node| self.nodes[*node]).collect();
                found.push(Path { nodes, cost_us: cost });
                continue;
            }
            let relay = if at == start { 0 } else { self.relays[at] };
            if relay == NONE || length > HOPS_MAX {
                continue;
            }
            for next in (0..self.nodes.len()).filter(|next| !path.contains(next)) {
                let link = self.links[at * self.nodes.len() + next];
                if link == NONE || remaining[next] == u64::MAX {
                    continue;
                }
                let next_relay = if next == end { 0 } else { self.relays[next] };
                let cost = cost + u64::from(relay) + u64::from(link);
                let expected = cost + remaining[next].saturating_add(next_relay.into());
                partial.push(Reverse((
                    expected,
                    length + 1,
                    [path.as_slice(), &[next]].concat(),
                    cost,
                )));
            }
        }
        found
    }

    /// Least cost from each node to `end`, without the cost of passing through the node itself.
    fn remaining_costs(&self, end: usize) -> Vec<u64> {
        let count = self.nodes.len();
        let mut costs = vec![u64::MAX; count];
        costs[end] = 0;
        let mut has_changed = true;
        while std::mem::take(&mut has_changed) {
            for at in (0..count).filter(|at| *at != end) {
                let least =
                    (0..count).filter_map(|next| self.cost_through(&costs, at, next, end)).min();
                if let Some(least) = least.filter(|least| *least < costs[at]) {
                    costs[at] = least;
                    has_changed = true;
                }
            }
        }
        costs
    }

    /// Cost from `at` to `end` via `next`, whose own cost is in `costs`.
    fn cost_through(&self, costs: &[u64], at: usize, next: usize, end: usize) -> Option<u64> {
        let link = self.links[at * self.nodes.len() + next];
        let relay = if next == end { 0 } else { self.relays[next] };
        let is_connected = link != NONE && relay != NONE && costs[next] != u64::MAX;
        is_connected.then(|| costs[next] + u64::from(relay) + u64::from(link))
    }

    /// The cheapest path from `from` to every other reachable node, ordered by node. Of equal paths
    /// the one with fewer links is taken, then the one through lower node ids. Cost: about a
    /// microsecond for 5 nodes; it grows with the square.
    ///
    /// Source: E. W. Dijkstra, "A note on two problems in connexion with graphs", 1959.
    pub fn cheapest_paths(&self, from: NodeId) -> Vec<Path> {
        let count = self.nodes.len();
        let Some(start) = self.index(from) else { return Vec::new() };
        // Cost and number of links so far; less is better.
        let mut best = vec![(u64::MAX, usize::MAX); count];
        let mut before = vec![start; count];
        let mut done = vec![false; count];
        best[start] = (0, 0);
        while let Some(at) = (0..count).filter(|node| !done[*node]).min_by_key(|node| best[*node]) {
            let (cost, hops) = best[at];
            if cost == u64::MAX {
                break;
            }
            done[at] = true;
            let relay = if at == start { 0 } else { self.relays[at] };
            if relay == NONE || hops == HOPS_MAX {
                continue;
            }
            for next in 0..count {
                let link = self.links[at * count + next];
                let reached = (cost + u64::from(relay) + u64::from(link), hops + 1);
                let is_better = match reached.cmp(&best[next]) {
                    Ordering::Less => true,
                    Ordering::Equal => is_lower(&before, at, before[next]),
                    Ordering::Greater => false,
                };
                if link != NONE && !done[next] && is_better {
                    best[next] = reached;
                    before[next] = at;
                }
            }
        }
        let reached = (0..count).filter(|node| *node != start && best[*node].0 != u64::MAX);
        let path = |node: usize| {
            let mut nodes = vec![self.nodes[node]];
            let mut at = node;
            while at != start {
                at = before[at];
                nodes.push(self.nodes[at]);
            }
            nodes.reverse();
            Path { nodes, cost_us: best[node].0 }
        };
        reached.map(path).collect()
    }
}

/// Whether the path to `a` passes through a lower node than that to `b`, at the first node where
/// they differ. Both have the same number of links.
///
/// * `before`: the previous node on each path; the first node is its own predecessor.
fn is_lower(before: &[usize], mut a: usize, mut b: usize) -> bool {
    let mut order = Ordering::Equal;
    while a != b {
        order = a.cmp(&b);
        (a, b) = (before[a], before[b]);
    }
    order == Ordering::Less
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn nodes(list: &[u16]) -> Vec<NodeId> {
        list.iter().copied().map(NodeId).collect()
    }

    /// Every node relays at no cost beyond the surcharge; links work in both directions.
    fn mesh(count: u16, links: &[(u16, u16, u32)]) -> Topology {
        let all: Vec<u16> = (1..=count).collect();
        let mut topology = Topology::new(nodes(&all));
        nodes(&all).into_iter().for_each(|node| topology.set_relay(node, 0));
        for (a, b, cost) in links {
            topology.set_link(NodeId(*a), NodeId(*b), *cost);
            topology.set_link(NodeId(*b), NodeId(*a), *cost);
        }
        topology
    }

    fn to(topology: &Topology, from: u16, to: u16) -> Option<Path> {
        topology
            .cheapest_paths(NodeId(from))
            .into_iter()
            .find(|path| path.nodes.last() == Some(&NodeId(to)))
    }

    #[test]
    fn the_direct_link_is_taken_until_a_detour_saves_more_than_a_relay_costs() {
        let near = mesh(3, &[(1, 2, 2_000), (1, 3, 200), (3, 2, 200)]);
        assert_eq!(to(&near, 1, 2), Some(Path { nodes: nodes(&[1, 3, 2]), cost_us: 400 + 1_500 }));
        let far = mesh(3, &[(1, 2, 1_800), (1, 3, 200), (3, 2, 200)]);
        assert_eq!(to(&far, 1, 2), Some(Path { nodes: nodes(&[1, 2]), cost_us: 1_800 }));
    }

    #[test]
    fn a_path_along_a_chain_has_at_most_the_hops_that_a_packet_can_take() {
        let links: Vec<(u16, u16, u32)> = (1..9).map(|node| (node, node + 1, 100)).collect();
        let chain = mesh(9, &links);
        assert_eq!(to(&chain, 1, 8).unwrap().nodes.len(), HOPS_MAX + 1);
        assert_eq!(to(&chain, 1, 9), None);
        assert_eq!(to(&chain, 2, 9).unwrap().cost_us, 7 * 100 + 6 * 1_500);
    }

    #[test]
    fn a_node_that_does_not_relay_is_reached_but_not_passed_through() {
        let mut topology = Topology::new(nodes(&[1, 2, 3]));
        for (a, b) in [(1, 2), (2, 3)] {
            topology.set_link(NodeId(a), NodeId(b), 100);
        }
        assert_eq!(to(&topology, 1, 2).unwrap().cost_us, 100);
        assert_eq!(to(&topology, 1, 3), None);
        assert_eq!(topology.cost_us(&nodes(&[1, 2, 3])), None);
        topology.set_relay(NodeId(2), 50);
        assert_eq!(topology.cost_us(&nodes(&[1, 2, 3])), Some(100 + 50 + 1_500 + 100));
    }

    #[test]
    fn an_avoided_link_is_used_if_no_other_leads_to_the_destination() {
        let topology = mesh(4, &[(1, 2, AVOIDED_US), (1, 3, 100), (3, 2, 100), (2, 4, AVOIDED_US)]);
        assert_eq!(to(&topology, 1, 2).unwrap().nodes, nodes(&[1, 3, 2]));
        assert_eq!(to(&topology, 1, 4).unwrap().nodes, nodes(&[1, 3, 2, 4]));
    }

    /// Both detours cost the same; the one over the nearer relay was used, but the explanation
    /// showed the other one.
    #[test]
    fn of_equal_detours_the_one_through_lower_node_ids_is_taken() {
        let topology = mesh(5, &[(1, 5, 100), (5, 2, 300), (1, 3, 300), (3, 2, 100)]);
        let path = topology
            .cheapest_paths(NodeId(1))
            .into_iter()
            .find(|path| path.nodes.ends_with(&[NodeId(2)]))
            .unwrap();
        assert_eq!(path.nodes, nodes(&[1, 3, 2]));
        assert_eq!(topology.candidates(NodeId(1), NodeId(2), 1), [path]);
    }

    proptest! {
        /// Compares with an exhaustive search.
        #[test]
        fn no_path_is_cheaper_than_the_one_that_is_found(
            links in prop::collection::vec((1_u16..6, 1_u16..6, prop_oneof![0_u32..5_000, 0_u32..3]), 0..20),
        ) {
            let topology = mesh(5, &links.into_iter().filter(|(a, b, _)| a != b).collect::<Vec<_>>());
            let mut best = std::collections::BTreeMap::new();
            let mut open = vec![nodes(&[1])];
            while let Some(path) = open.pop() {
                for next in (1..6).map(NodeId).filter(|next| !path.contains(next)) {
                    let longer = [path.as_slice(), &[next]].concat();
                    if let Some(cost) = topology.cost_us(&longer) {
                        let entry = best.entry(next).or_insert(cost);
                        *entry = cost.min(*entry);
                        open.push(longer);
                    }
                }
            }
            let found: std::collections::BTreeMap<NodeId, u64> =
                topology.cheapest_paths(NodeId(1)).into_iter().map(|path| (*path.nodes.last().unwrap(), path.cost_us)).collect();
            prop_assert_eq!(&found, &best);
            for path in topology.cheapest_paths(NodeId(1)) {
                prop_assert_eq!(topology.cost_us(&path.nodes), Some(path.cost_us));
                let candidates = topology.candidates(NodeId(1), *path.nodes.last().unwrap(), 1);
                prop_assert_eq!(candidates, [path]);
            }
        }

        /// Compares with an exhaustive search.
        #[test]
        fn the_candidates_are_the_cheapest_ones(
            links in prop::collection::vec((1_u16..6, 1_u16..6, 0_u32..5_000), 0..20), most in 1_usize..7,
        ) {
            let topology = mesh(5, &links.into_iter().filter(|(a, b, _)| a != b).collect::<Vec<_>>());
            let (mut all, mut open) = (Vec::new(), vec![nodes(&[1])]);
            while let Some(path) = open.pop() {
                for next in (1..6).map(NodeId).filter(|next| !path.contains(next)) {
                    let longer = [path.as_slice(), &[next]].concat();
                    match topology.cost_us(&longer) {
                        Some(cost_us) if next == NodeId(2) => all.push(Path { nodes: longer, cost_us }),
                        Some(_) => open.push(longer),
                        None => {}
                    }
                }
            }
            all.sort_by_key(|path| (path.cost_us, path.nodes.len(), path.nodes.clone()));
            all.truncate(most);
            prop_assert_eq!(topology.candidates(NodeId(1), NodeId(2), most), all);
        }
    }
}
