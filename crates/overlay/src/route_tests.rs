//! Tests of path selection: several nodes with simulated links and datagrams that can be cut.

use std::collections::BTreeSet;

use swarmmq_admin::{
    roles::{ROLE_INGRESS, ROLE_ROUTER, ROLE_STORE},
    route::{LinkFault, RouteCandidate, RouteWhy},
};
use swarmmq_protocol::{id::ClusterId, key_pair::PrivateKey, mac::MacKey};

use super::*;
use crate::{membership::gossip::Me, routing::topology::AVOIDED_US, test_length::length};

const STEP: Duration = Duration::from_millis(5);

/// [`Overlay::poll`], or what a lying node does instead.
type Poll = fn(&mut Overlay, Instant, &mut Sending);

pub(super) struct World {
    pub now: Instant,
    pub overlays: BTreeMap<NodeId, Overlay>,
    /// Pairs between which no packet arrives, although their connections stay open.
    holes: BTreeSet<(NodeId, NodeId)>,
    /// Pairs between which three of ten datagrams are lost.
    lossy: BTreeSet<(NodeId, NodeId)>,
    /// Round trip of a pair, in microseconds.
    pub rtt: BTreeMap<(NodeId, NodeId), u64>,
    /// Random variation of round trips, in percent.
    pub noise: u64,
    /// Packets on their way: time of arrival, sender, receiver, content.
    under_way: Vec<(Instant, NodeId, NodeId, Item)>,
    /// Nodes that are paused.
    pub stopped: BTreeSet<NodeId>,
    /// A node with another function in place of its poll.
    pub liar: Option<(NodeId, Poll)>,
    pub changes: Vec<(Instant, NodeId, Change)>,
    random_state: u64,
}

enum Item {
    Datagram(Bytes),
    Probe(Instant),
    Echo(Instant),
}

fn pair(a: NodeId, b: NodeId) -> (NodeId, NodeId) {
    (a.min(b), a.max(b))
}

pub(super) fn node(number: u16) -> NodeId {
    NodeId(number)
}

fn secret(node: NodeId) -> PrivateKey {
    PrivateKey::new([node.0 as u8; 32])
}

impl World {
    pub fn new(count: u16) -> Self {
        Self::with_roles(count, |_| ROLE_INGRESS | ROLE_ROUTER | ROLE_STORE)
    }

    fn with_roles(count: u16, roles: impl Fn(NodeId) -> u8) -> Self {
        let now = Instant(1_000_000_000);
        let key = |node: NodeId| KnownPeer { incarnation: 1, key: secret(node).public() };
        let known: BTreeMap<NodeId, KnownPeer> =
            (1..=count).map(node).map(|node| (node, key(node))).collect();
        let mut world = Self {
            now,
            overlays: BTreeMap::new(),
            holes: BTreeSet::new(),
            lossy: BTreeSet::new(),
            rtt: BTreeMap::new(),
            noise: 0,
            under_way: Vec::new(),
            stopped: BTreeSet::new(),
            liar: None,
            changes: Vec::new(),
            random_state: 88_172_645_463_325_252,
        };
        for id in known.keys() {
            let config = Config {
                me: Me { node: *id, incarnation: 1, boot: 1 },
                roles: roles(*id),
                release: "test".into(),
                secret: secret(*id),
                cluster: ClusterId(7),
                cluster_secret: MacKey::new([9; 32]).into(),
                seed: u64::from(id.0),
            };
            let mut overlay = Overlay::new(config, now);
            overlay.set_known_peers(now, known.clone());
            world.overlays.insert(*id, overlay);
        }
        for (a, b) in world.pairs() {
            world.open(a, b);
        }
        world.pass(1_000);
        assert!(world.pairs().iter().all(|(a, b)| world.is_direct(*a, *b)), "healthy");
        world.changes.clear();
        world
    }

    pub fn pairs(&self) -> Vec<(NodeId, NodeId)> {
        let nodes: Vec<NodeId> = self.overlays.keys().copied().collect();
        nodes.iter().flat_map(|a| nodes.iter().filter(move |b| *b > a).map(|b| (*a, *b))).collect()
    }

    fn open(&mut self, a: NodeId, b: NodeId) {
        let now = self.now;
        self.overlay(a).link_opened(now, b);
        self.overlay(b).link_opened(now, a);
    }

    fn overlay(&mut self, node: NodeId) -> &mut Overlay {
        self.overlays.get_mut(&node).unwrap()
    }

    pub fn hole(&mut self, a: u16, b: u16) {
        self.holes.insert(pair(node(a), node(b)));
    }

    fn is_direct(&self, a: NodeId, b: NodeId) -> bool {
        self.path(a.0, b.0) == Some(vec![a.0, b.0]) && self.path(b.0, a.0) == Some(vec![b.0, a.0])
    }

    fn path(&self, from: u16, to: u16) -> Option<Vec<u16>> {
        let path = self.overlays[&node(from)].path(node(to))?;
        Some(path.iter().map(|node| node.0).collect())
    }

    fn why(&self, from: u16, to: u16) -> RouteWhy {
        self.overlays[&node(from)].explain(self.now, node(to)).route.why
    }

    /// Whether the path in use from one node to the other works.
    pub fn works(&self, from: NodeId, to: NodeId) -> bool {
        let path = self.overlays[&from].path(to);
        path.is_some_and(|path| {
            path.windows(2).all(|hop| !self.holes.contains(&pair(hop[0], hop[1])))
        })
    }

    fn one_way(&mut self, from: NodeId, to: NodeId) -> Duration {
        let us = self.rtt.get(&pair(from, to)).copied().unwrap_or(200) / 2;
        self.random_state ^= self.random_state << 13;
        self.random_state ^= self.random_state >> 7;
        self.random_state ^= self.random_state << 17;
        let part = 100 - self.noise + self.random_state % (2 * self.noise + 1);
        Duration::from_micros(us * part / 100)
    }

    fn send(&mut self, from: NodeId, to: NodeId, item: Item) {
        if !self.holes.contains(&pair(from, to)) {
            let at = self.now + self.one_way(from, to);
            let is_risky =
                matches!(item, Item::Datagram(_)) && self.lossy.contains(&pair(from, to));
            if !is_risky || self.random_state % 10 >= 3 {
                self.under_way.push((at, from, to, item));
            }
        }
    }

    pub fn pass(&mut self, millis: u64) {
        let until = self.now + Duration::from_millis(millis);
        while self.now < until {
            self.step();
        }
    }

    pub fn step(&mut self) {
        let end = self.now + STEP;
        while let Some(first) = (0..self.under_way.len())
            .filter(|item| self.under_way[*item].0 <= end)
            .min_by_key(|item| self.under_way[*item].0)
        {
            let (at, from, to, item) = self.under_way.swap_remove(first);
            self.now = at.max(self.now);
            if self.stopped.contains(&to) || self.holes.contains(&pair(from, to)) {
                continue;
            }
            let now = self.now;
            match item {
                Item::Datagram(bytes) => self.overlay(to).handle_datagram(now, &bytes).unwrap(),
                Item::Probe(stamp) => {
                    self.overlay(to).packet_received(now, from);
                    self.send(to, from, Item::Echo(stamp));
                }
                Item::Echo(stamp) => {
                    self.overlay(to).on_probe_response(now, from, now.since(stamp))
                }
            }
        }
        self.now = end;
        for id in self.overlays.keys().copied().collect::<Vec<_>>() {
            if self.stopped.contains(&id) {
                continue;
            }
            let now = self.now;
            let mut out = Sending::default();
            let liar = self.liar.filter(|(liar, _)| *liar == id);
            liar.map_or(Overlay::poll as Poll, |(_, lie)| lie)(self.overlay(id), now, &mut out);
            let changed = self.overlay(id).reroute(now);
            self.changes.extend(changed.into_iter().map(|change| (now, id, change)));
            out.datagrams
                .into_iter()
                .for_each(|(to, bytes)| self.send(id, to, Item::Datagram(bytes)));
            out.probes.into_iter().for_each(|to| self.send(id, to, Item::Probe(now)));
        }
    }

    /// Runs until `test` holds, for at most `most` milliseconds. Returns how many it took.
    fn until(&mut self, most: u64, test: impl Fn(&Self) -> bool) -> u64 {
        let from = self.now;
        while !test(self) {
            assert!(self.now.since(from) < Duration::from_millis(most), "not within {most} ms");
            self.step();
        }
        self.now.since(from).as_millis() as u64
    }
}

/// Three nodes, and a link between the first two that has just failed four times.
fn flapped() -> World {
    let mut world = World::new(3);
    for _ in 0..4 {
        world.hole(1, 2);
        world.pass(600);
        world.holes.clear();
        world.pass(1_500);
    }
    world
}

#[test]
fn a_cut_link_is_replaced_by_a_detour_until_it_works_again() {
    let mut world = World::new(5);
    world.hole(1, 2);
    let took =
        world.until(600, |world| world.works(node(1), node(2)) && world.works(node(2), node(1)));
    assert!(took > 200, "detected after {took} ms, earlier than possible");
    let others = world
        .changes
        .iter()
        .filter(|(_, from, change)| pair(*from, change.node) != pair(node(1), node(2)));
    assert_eq!(others.count(), 0, "only that pair is concerned");
    world.holes.clear();
    // The failure counts against the link until its penalty has decayed.
    world.until(20_000, |world| world.is_direct(node(1), node(2)));
    assert!(matches!(world.why(1, 2), RouteWhy::Cheaper { .. }));
    let between =
        |(_, from, change): &&(Instant, NodeId, Change)| (*from, change.node) == (node(1), node(2));
    let works: Vec<bool> =
        world.changes.iter().filter(between).map(|(.., change)| change.earlier.is_some()).collect();
    assert_eq!(
        works,
        [false, true],
        "what went into the hole is lost, what takes the detour arrives"
    );
    world.changes.clear();
    world.pass(20_000);
    assert_eq!(world.changes, [], "and then all is quiet");
}

#[test]
fn the_explanation_of_a_detour_shows_the_figures_that_decided_it() {
    let mut world = World::new(5);
    world.hole(1, 2);
    world.until(600, |world| world.works(node(1), node(2)));
    world.pass(200);
    let explanation = world.overlays[&node(1)].explain(world.now, node(2));
    assert_eq!(
        (explanation.route.why, explanation.route.before.as_slice()),
        (RouteWhy::Broken, &[node(1), node(2)][..])
    );
    assert_eq!(
        (&explanation.candidates[0].path, explanation.candidates.len()),
        (&explanation.route.path, 5)
    );
    assert_eq!(explanation.route.cost_us, Some(explanation.candidates[0].cost_us()));
    assert!(explanation.candidates.is_sorted_by_key(RouteCandidate::cost_us));
    let link = |from: u16, to: u16| {
        explanation
            .links
            .iter()
            .find(|link| (link.from, link.to) == (node(from), node(to)))
            .unwrap()
    };
    let relay = explanation.route.path[1];
    let (first, second) = (link(1, relay.0), link(relay.0, 2));
    assert!(first.is_own && !second.is_own);
    assert_eq!(second.words.iter().map(|word| word.by).collect::<Vec<_>>(), [relay, node(2)]);
    let links_us = first.cost_us.unwrap() + second.cost_us.unwrap();
    let passed = explanation.relays.iter().find(|view| view.node == relay).unwrap();
    assert_eq!(explanation.candidates[0].links_us, u64::from(links_us));
    assert_eq!(explanation.candidates[0].relays_us, u64::from(passed.cost_us.unwrap()));
    assert_eq!(passed.cost_us, Some(passed.surcharge_us + passed.lag_us));
    let direct = &explanation.links[0];
    assert_eq!((direct.to, direct.cost_us), (node(2), Some(AVOIDED_US)));
    assert!(direct.faults.iter().any(|fault| fault == LinkFault::Silent), "{direct:?}");
    assert!(direct.penalty > 900 && direct.until_ms == 0, "once is no pattern: {direct:?}");
    assert!(
        explanation.next.starts_with("at once if a link or relay on it fails"),
        "{}",
        explanation.next
    );
}

#[test]
fn the_explanation_of_a_suppressed_link_shows_for_how_long() {
    let mut world = flapped();
    let explanation = world.overlays[&node(1)].explain(world.now, node(2));
    let direct = &explanation.links[0];
    assert!(direct.faults.iter().any(|fault| fault == LinkFault::Suppressed), "{direct:?}");
    let itself = world.overlays[&node(1)].explain(world.now, node(1));
    assert!(itself.candidates.is_empty() && itself.route.path.is_empty(), "{itself:?}");
    let routes = world.overlays[&node(1)].routes(world.now);
    assert_eq!(routes.iter().map(|route| route.to).collect::<Vec<_>>(), [node(2), node(3)]);
    world.pass(u64::from(direct.until_ms));
    let later = &world.overlays[&node(1)].explain(world.now, node(2)).links[0];
    assert!(
        later.faults.iter().all(|fault| fault != LinkFault::Suppressed),
        "{direct:?}, {later:?}"
    );
}

#[test]
fn a_chain_of_links_connects_all_nodes() {
    let mut world = World::new(5);
    for (a, b) in world.pairs() {
        if b.0 != a.0 + 1 {
            world.hole(a.0, b.0);
        }
    }
    world.until(1_000, |world| {
        world.pairs().iter().all(|(a, b)| world.works(*a, *b) && world.works(*b, *a))
    });
    assert_eq!(world.path(1, 5), Some(vec![1, 2, 3, 4, 5]));
    world.changes.clear();
    world.pass(60_000);
    assert_eq!(world.changes, []);
}

#[test]
fn a_faster_detour_is_taken_and_left_again() {
    for direct_ms in [8, 20, 60] {
        let mut world = World::new(3);
        world.rtt.insert(pair(node(1), node(2)), direct_ms * 1_000);
        let taken = world.until(5_000, |world| world.path(1, 2) == Some(vec![1, 3, 2]));
        let explanation = world.overlays[&node(1)].explain(world.now, node(2));
        let used = explanation.route.cost_us.unwrap();
        let best = explanation.candidates[0].cost_us();
        eprintln!(
            "{direct_ms} ms or a detour: taken after {taken} ms, costs {used} us of {best} us at best"
        );
        assert!(used * 10 <= best * 11);
        world.rtt.clear();
        world.until(60_000, |world| world.is_direct(node(1), node(2)));
    }
}

#[test]
fn a_lossy_path_is_not_drained_and_the_detour_is() {
    let mut world = World::new(3);
    world.pass(5_000);
    world.changes.clear();
    world.lossy.insert(pair(node(1), node(2)));
    world.until(30_000, |world| world.path(1, 2) == Some(vec![1, 3, 2]));
    world.lossy.clear();
    world.until(60_000, |world| world.is_direct(node(1), node(2)));
    let between =
        |(_, from, change): &&(Instant, NodeId, Change)| (*from, change.node) == (node(1), node(2));
    let drained: Vec<bool> =
        world.changes.iter().filter(between).map(|(.., change)| change.earlier.is_some()).collect();
    assert_eq!(drained, [false, true]);
    assert!(matches!(world.why(1, 2), RouteWhy::Cheaper { .. }));
}

/// For all three destinations the path through node 5 becomes the better one.
#[test]
fn paths_that_become_worse_together_are_left_one_by_one_worst_first() {
    let mut world = World::new(5);
    world.pass(5_000);
    world.changes.clear();
    for (other, rtt_ms) in [(2, 60), (3, 90), (4, 30)] {
        world.rtt.insert(pair(node(1), node(other)), rtt_ms * 1_000);
    }
    let via_5 = |world: &World, to: u16| world.path(1, to) == Some(vec![1, 5, to]);
    world.until(5_000, |world| [2, 3, 4].iter().all(|to| via_5(world, *to)));
    let from_1 = world.changes.iter().filter(|(_, from, _)| *from == node(1));
    let (times, order): (Vec<Instant>, Vec<NodeId>) =
        from_1.map(|(at, _, change)| (*at, change.node)).unzip();
    assert_eq!(order, [node(3), node(2), node(4)]);
    assert!(times.windows(2).all(|pair| pair[1].since(pair[0]) >= PROBE_INTERVAL), "{times:?}");
}

#[test]
#[ignore = "long"]
fn noise_in_round_trips_changes_no_path() {
    let mut world = World::new(5);
    for (a, b) in world.pairs() {
        world.rtt.insert((a, b), 10_000);
    }
    world.pass(10_000);
    world.noise = 20;
    world.changes.clear();
    let seconds = 300 * length();
    world.pass(seconds * 1_000);
    eprintln!("{} changes in {seconds} s of noise, of 20 paths", world.changes.len());
    assert_eq!(world.changes, []);
}

#[test]
fn a_node_that_pauses_or_ends_causes_no_detours() {
    let mut world = World::new(5);
    world.stopped.insert(node(5));
    world.pass(300);
    world.stopped.clear();
    world.pass(5_000);
    assert_eq!(world.changes, [], "a pause of 300 ms");
    world.stopped.insert(node(5));
    world.pass(3_000);
    assert_eq!(world.changes, [], "it is silent everywhere");
    let now = world.now;
    for other in 1..=4 {
        world.overlay(node(other)).link_closed(now, node(5), true);
    }
    world.pass(100);
    assert_eq!(world.changes.len(), 4, "{:?}", world.changes);
    assert!(
        world.changes.iter().all(|(.., change)| change.node == node(5) && change.path.is_none())
    );
}

#[test]
fn a_closed_connection_is_replaced_by_a_detour_at_once() {
    let mut world = World::new(5);
    let now = world.now;
    world.overlay(node(1)).link_closed(now, node(2), false);
    let changed = world.overlay(node(1)).reroute(now);
    let [Change { node: to, path: Some(path), earlier }] = &changed[..] else {
        panic!("{changed:?}")
    };
    assert_eq!((*to, path.len(), *earlier), (node(2), 3, None), "what it held is lost");
}

#[test]
fn a_link_that_fails_repeatedly_is_avoided_for_a_while() {
    let mut world = flapped();
    assert_eq!(world.path(1, 2), Some(vec![1, 3, 2]));
    world.changes.clear();
    world.pass(10_000);
    assert_eq!(world.path(1, 2), Some(vec![1, 3, 2]), "it is not trusted yet");
    world.until(60_000, |world| world.is_direct(node(1), node(2)));
}

/// The baseline for comparisons: what a queue without an overlay network does.
#[test]
fn a_static_policy_uses_only_open_direct_links() {
    let mut world = World::new(5);
    world.hole(1, 2);
    world.until(600, |world| world.works(node(1), node(2)));
    let now = world.now;
    for id in 1..=5 {
        world.overlay(node(id)).set_policy(Policy::StaticHash);
        world.overlay(node(id)).reroute(now);
    }
    assert!(world.is_direct(node(1), node(2)), "though nothing comes through");
    world.pass(5_000);
    assert!(world.is_direct(node(1), node(2)));
    let now = world.now;
    world.overlay(node(1)).link_closed(now, node(3), false);
    world.pass(500);
    assert_eq!(world.path(1, 3), None, "without a link there is no path");
    for id in 1..=5 {
        world.overlay(node(id)).set_policy(Policy::LeastCost);
    }
    world.until(600, |world| world.works(node(1), node(2)) && world.works(node(1), node(3)));
}

#[test]
fn the_last_path_is_never_given_up() {
    let mut world = World::new(2);
    for _ in 0..4 {
        world.hole(1, 2);
        world.pass(600);
        world.holes.clear();
        world.pass(600);
    }
    world.hole(1, 2);
    world.pass(5_000);
    assert!(world.is_direct(node(1), node(2)));
}

#[test]
fn a_node_without_the_router_role_does_not_relay() {
    let all = ROLE_INGRESS | ROLE_ROUTER | ROLE_STORE;
    let mut world = World::with_roles(3, |id| if id == node(3) { all - ROLE_ROUTER } else { all });
    world.hole(1, 2);
    world.pass(3_000);
    assert!(world.is_direct(node(1), node(2)), "there is no other path");
}

#[test]
fn a_relay_that_reports_a_broken_link_is_left() {
    let mut world = World::new(4);
    world.hole(1, 2);
    world.until(600, |world| world.works(node(1), node(2)));
    let relay = node(world.path(1, 2).unwrap()[1]);
    let now = world.now;
    let other = if relay == node(3) { node(4) } else { node(3) };
    assert!(
        !world.overlay(node(1)).path_broken(now, (relay, other), node(2)),
        "of a path that was left before"
    );
    assert!(world.overlay(node(1)).reroute(now).is_empty());
    assert!(world.overlay(node(1)).path_broken(now, (relay, node(2)), node(2)));
    let changed = world.overlay(node(1)).reroute(now);
    assert!(
        matches!(&changed[..], [Change { path: Some(path), .. }] if path[1] != relay),
        "{changed:?}"
    );
    assert!(
        !world.overlay(node(1)).path_broken(now, (relay, node(2)), node(2)),
        "that path is not in use"
    );
}

/// Five nodes can have 1,024 different sets of links. Each set is cut out of a healthy cluster;
/// every node that is still connected must be reached.
#[test]
fn any_remaining_set_of_links_connects_all_nodes_that_it_can() {
    let healthy = World::new(5);
    let pairs = healthy.pairs();
    drop(healthy);
    let mut took = Vec::new();
    // Every eleventh set here; the simulator tests all of them with whole nodes.
    for mask in (0_u32..1 << pairs.len()).step_by(11) {
        let mut world = World::new(5);
        let cut = pairs.iter().enumerate().filter(|(bit, _)| mask & 1 << bit == 0);
        world.holes = cut.map(|(_, pair)| *pair).collect();
        let mut side: BTreeMap<NodeId, NodeId> =
            world.overlays.keys().map(|node| (*node, *node)).collect();
        for _ in 0..5 {
            for (a, b) in pairs.iter().filter(|pair| !world.holes.contains(pair)) {
                let low = side[a].min(side[b]);
                side.insert(*a, low);
                side.insert(*b, low);
            }
        }
        let ends: Vec<(NodeId, NodeId)> =
            pairs.iter().copied().filter(|(a, b)| side[a] == side[b]).collect();
        took.push(world.until(2_000, |world| {
            ends.iter().all(|(a, b)| world.works(*a, *b) && world.works(*b, *a))
        }));
    }
    took.sort_unstable();
    let p99 = took[took.len() * 99 / 100];
    assert!(p99 <= 600, "{took:?}");
}
