//! Measures how long the choice of paths takes. Prints the results; the targets hold in release
//! mode on a machine that is not busy otherwise.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant as Clock},
};

use swarmmq_overlay::{
    Overlay, Sending,
    membership::{
        Config,
        gossip::{KnownPeer, Me},
    },
    routing::topology::Topology,
};
use swarmmq_protocol::{
    id::{ClusterId, NodeId},
    key_pair::PrivateKey,
    mac::MacKey,
    time::Instant,
};

/// The shortest time of many, so that other load on the machine has little effect.
fn shortest(times: usize, mut step: impl FnMut()) -> Duration {
    let one = || {
        let begin = Clock::now();
        step();
        begin.elapsed()
    };
    std::iter::repeat_with(one).take(times).min().expect("at least one")
}

fn check(what: &str, took: Duration, target: Duration) {
    eprintln!("{what}: {} ns (target {} us)", took.as_nanos(), target.as_micros());
    assert!(cfg!(debug_assertions) || took <= target, "{what}: {took:?}, not {target:?}");
}

/// A full mesh in which every link has another cost, so that some detours are cheaper.
fn mesh(count: u16) -> Topology {
    let nodes: Vec<NodeId> = (1..=count).map(NodeId).collect();
    let mut topology = Topology::new(nodes.clone());
    for a in &nodes {
        topology.set_relay(*a, 0);
        for b in nodes.iter().filter(|b| *b != a) {
            topology.set_link(*a, *b, (u32::from(a.0) * 7919 + u32::from(b.0) * 104_729) % 20_000);
        }
    }
    topology
}

#[test]
fn all_paths_of_a_node() {
    for (count, times, target_us) in [(5, 1_000, 20), (64, 100, 500), (200, 20, 5_000)] {
        let mut paths = Vec::new();
        let took = shortest(times, || paths = mesh(count).cheapest_paths(NodeId(1)));
        assert_eq!(paths.len(), usize::from(count) - 1);
        assert!(
            paths.iter().any(|path| path.nodes.len() > 2),
            "a mesh without a detour says little"
        );
        let what = format!("topology and paths, {count} nodes");
        check(&what, took, Duration::from_micros(target_us));
    }
}

/// Nodes with links to all others that have gossiped until each has the reports of all.
fn gossiped(count: u16) -> (Instant, BTreeMap<NodeId, Overlay>) {
    let mut now = Instant::from_millis(1_000);
    let secret = |node: NodeId| PrivateKey::new([node.0 as u8; 32]);
    let known: BTreeMap<NodeId, KnownPeer> = (1..=count)
        .map(|node| {
            (NodeId(node), KnownPeer { incarnation: 1, key: secret(NodeId(node)).public() })
        })
        .collect();
    let overlay = |node: NodeId| {
        let config = Config {
            me: Me { node, incarnation: 1, boot: 1 },
            roles: 7,
            release: "test".into(),
            secret: secret(node),
            cluster: ClusterId(7),
            cluster_secret: MacKey::new([9; 32]).into(),
            seed: 1,
        };
        let mut overlay = Overlay::new(config, now);
        overlay.set_known_peers(now, known.clone());
        known
            .keys()
            .filter(|other| **other != node)
            .for_each(|other| overlay.link_opened(now, *other));
        (node, overlay)
    };
    let mut overlays: BTreeMap<NodeId, Overlay> = known.keys().map(|node| overlay(*node)).collect();
    let has_all = |overlay: &Overlay| {
        known.keys().all(|node| {
            overlay.report(*node).is_some_and(|report| report.links.len() + 1 == known.len())
        })
    };
    for _ in 0..100 {
        now = now + Duration::from_millis(100);
        let mut under_way = Vec::new();
        for overlay in overlays.values_mut() {
            let mut out = Sending::default();
            overlay.poll(now, &mut out);
            under_way.append(&mut out.datagrams);
            out.probes
                .into_iter()
                .for_each(|to| overlay.on_probe_response(now, to, Duration::from_millis(1)));
        }
        for (to, bytes) in under_way {
            overlays
                .get_mut(&to)
                .expect("all are known")
                .handle_datagram(now, &bytes)
                .expect("all are genuine");
        }
        if overlays.values().all(has_all) {
            return (now, overlays);
        }
    }
    panic!("a report is missing after ten seconds");
}

/// All that a node does when something changed: it builds the topology from all reports, finds the
/// paths, and compares them with those in use.
#[test]
fn a_comparison_of_all_routes() {
    for (count, times, target_us) in [(5, 1_000, 20), (64, 50, 2_000)] {
        let (mut now, mut overlays) = gossiped(count);
        let overlay = overlays.get_mut(&NodeId(1)).expect("it is the first one");
        let took = shortest(times, || {
            now = now + Duration::from_micros(200);
            let neighbour = NodeId(2);
            overlay.path_broken(now, (NodeId(1), neighbour), neighbour);
            overlay.reroute(now);
        });
        assert_eq!(
            overlay.choices().filter(|(_, choice)| choice.path.is_some()).count(),
            usize::from(count) - 1
        );
        check(
            &format!("a comparison of all routes, {count} nodes"),
            took,
            Duration::from_micros(target_us),
        );
    }
}
