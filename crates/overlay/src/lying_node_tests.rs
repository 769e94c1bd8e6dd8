//! One node of five signs false reports: it claims to be near all others and idle, and accuses
//! every other node.

use super::*;
use crate::route_tests::{World, node};

const LIAR: u16 = 3;
/// A quarter of the twelve paths between the other four nodes.
const CAPTURED_MAX: usize = 3;

/// Replaces the poll of the lying node: it answers and relays as usual, but its documents are
/// false.
fn lie(overlay: &mut Overlay, now: Instant, out: &mut Sending) {
    let gossip = overlay.membership.gossip();
    overlay.routing.poll_links(now, |node| gossip.heard_at(node), &mut out.probes);
    overlay.membership.poll_with_lies(now, &mut out.datagrams);
}

/// Five nodes with round trips of 10 ms and noise; `far_us` is the round trip to the lying node.
fn world(far_us: u64) -> World {
    let mut world = World::new(5);
    for (a, b) in world.pairs() {
        let is_far = a == node(LIAR) || b == node(LIAR);
        world.rtt.insert((a, b), if is_far { far_us } else { 10_000 });
    }
    world.noise = 20;
    world.pass(10_000);
    world.liar = Some((node(LIAR), lie));
    world
}

/// Number of paths between the other nodes that pass through the lying node.
fn captured(world: &World) -> usize {
    let passes = |from: &NodeId, overlay: &Overlay| {
        let others = world.overlays.keys().filter(|to| *to != from && **to != node(LIAR));
        others
            .filter(|to| overlay.path(**to).is_some_and(|path| path.contains(&node(LIAR))))
            .count()
    };
    let honest = world.overlays.iter().filter(|(node, _)| node.0 != LIAR);
    honest.map(|(node, overlay)| passes(node, overlay)).sum()
}

/// Nodes that honest nodes consider dead.
fn declared_dead(world: &World) -> Vec<(NodeId, NodeId)> {
    let honest = world.overlays.iter().filter(|(node, _)| node.0 != LIAR);
    let pairs = honest.flat_map(|(by, overlay)| {
        world.overlays.keys().map(move |subject| (*by, overlay, *subject))
    });
    let dead = pairs.filter(|(_, overlay, subject)| overlay.verdict(*subject) == Verdict::Dead);
    dead.map(|(by, _, subject)| (by, subject)).collect()
}

/// Runs for 30 s. Returns the highest number of captured paths at one time, and for how many
/// milliseconds in all there were any.
fn run_with_liar(world: &mut World) -> (usize, u64) {
    let end = world.now + Duration::from_secs(30);
    let (mut most, mut lasted) = (0, 0);
    while world.now < end {
        world.step();
        most = most.max(captured(world));
        lasted += 5 * u64::from(captured(world) > 0);
        assert_eq!(declared_dead(world), []);
    }
    let report = world.overlays[&node(1)].report(node(LIAR)).unwrap();
    assert!(report.links.iter().all(|link| link.rtt_us == 0), "its lies are heard");
    (most, lasted)
}

#[test]
#[ignore = "long"]
fn a_node_that_claims_to_be_near_captures_no_path_where_links_are_good() {
    for far_us in [200, 10_000, 60_000] {
        let mut world = world(far_us);
        let is_shortcut = far_us == 200;
        let before = captured(&world);
        let (most, lasted) = run_with_liar(&mut world);
        eprintln!(
            "liar {far_us} us away: {before} paths through it before, {most} at most, for {lasted} ms"
        );
        if is_shortcut {
            assert_eq!((before, most), (12, 12), "it really is near, and was a relay before");
        } else {
            assert_eq!((before, most, lasted), (0, 0, 0));
        }
    }
}

#[test]
#[ignore = "long"]
fn a_distant_node_that_claims_to_be_near_is_hardly_used_as_a_relay() {
    let mut world = world(60_000);
    world.hole(1, 2);
    let (most, lasted) = run_with_liar(&mut world);
    eprintln!("a liar that is far, one link cut: {most} paths at most, for {lasted} ms");
    assert!(most <= CAPTURED_MAX && lasted <= 5_000, "{most} for {lasted} ms");
    assert!(world.works(node(1), node(2)) && world.works(node(2), node(1)));
}

#[test]
#[ignore = "long"]
fn a_lying_node_as_near_as_others_relays_no_more_than_its_share() {
    let mut world = world(10_000);
    world.hole(1, 2);
    let (most, _) = run_with_liar(&mut world);
    assert!(most <= 2, "only the two paths that need a detour: {most}");
}

#[test]
#[ignore = "long"]
fn false_accusations_make_no_node_dead_that_pauses_for_less_than_a_second() {
    let mut world = world(10_000);
    for stopped in [1, 2, 4, 5, 1] {
        world.stopped.insert(node(stopped));
        let end = world.now + Duration::from_millis(900);
        while world.now < end {
            world.step();
            assert_eq!(declared_dead(&world), []);
        }
        world.stopped.clear();
        let (_, lasted) = run_with_liar(&mut world);
        assert!(lasted <= 5_000, "{lasted}");
    }
}
