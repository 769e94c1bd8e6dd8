//! Measures how long a round of gossip and its cryptography take. Prints the results; run it in
//! release mode.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant as Clock},
};

use swarmmq_overlay::membership::{
    failure_detector::Verdict,
    gossip::{Gossip, KnownPeer, Me},
    signed_reports::{Load, ReportContent},
};
use swarmmq_protocol::{
    id::{ClusterId, NodeId},
    key_pair::PrivateKey,
    mac::MacKey,
    time::Instant,
};

#[test]
#[ignore = "long"]
fn a_round_of_gossip() {
    for (count, rounds) in [(5_u16, 2_000), (64, 100)] {
        let mut now = Instant::from_millis(1000);
        let secret = |node| PrivateKey::new([node as u8; 32]);
        let known: BTreeMap<_, _> = (1..=count)
            .map(|node| (NodeId(node), KnownPeer { incarnation: 1, key: secret(node).public() }))
            .collect();
        let mut nodes: Vec<Gossip> = (1..=count)
            .map(|node| {
                let me = Me { node: NodeId(node), incarnation: 1, boot: 1 };
                let mut gossip = Gossip::new(
                    me,
                    secret(node),
                    ClusterId(1),
                    MacKey::new([9; 32]).into(),
                    1,
                    now,
                );
                gossip.set_known_peers(now, &known);
                let (release, load) = ("0.1.0".to_owned(), Load::default());
                gossip.set_report(
                    now,
                    ReportContent { roles: 7, release, load, links: Vec::new() },
                    false,
                );
                gossip
            })
            .collect();
        let mut out = Vec::new();
        let mut sent = 0;
        let mut begin = Clock::now();
        for round in 0..rounds + 20 {
            if round == 20 {
                (begin, sent) = (Clock::now(), 0);
            }
            now = now + Duration::from_millis(105);
            for from in 0..nodes.len() {
                nodes[from].poll(now, &mut out);
                sent += out.len();
                for (to, bytes) in out.drain(..) {
                    nodes[usize::from(to.0) - 1]
                        .handle_datagram(now, &bytes)
                        .expect("they know each other");
                }
            }
        }
        let spent = begin.elapsed().as_nanos() / (u128::from(count) * rounds);
        let datagrams = sent as f64 / (f64::from(count) * rounds as f64);
        eprintln!(
            "{count} nodes: {spent} ns per node and round, {datagrams:.1} datagrams out and as many in"
        );
        let alive =
            |gossip: &Gossip| known.keys().all(|node| gossip.verdict(*node) == Verdict::Alive);
        assert!(nodes.iter().all(alive));
    }
}

#[test]
fn keys_and_signatures() {
    let (a, b) = (PrivateKey::new([1; 32]), PrivateKey::new([2; 32]));
    let (text, cluster) = ([7; 200], MacKey::new([3; 32]));
    let signature = a.sign("swarmmq/cost/v1", &[&text]);
    let time = |what: &str, step: &dyn Fn() -> bool| {
        let begin = Clock::now();
        assert!((0..1000).all(|_| step()));
        eprintln!("{what}: {} ns", begin.elapsed().as_nanos() / 1000);
    };
    time("sign", &|| a.sign("swarmmq/cost/v1", &[&text]) == signature);
    time("verify", &|| a.public().verify("swarmmq/cost/v1", &[&text], &signature));
    time("key of a pair", &|| {
        a.pair_key(&b.public(), ClusterId(1), &cluster, NodeId(1), NodeId(2)).is_some()
    });
}
