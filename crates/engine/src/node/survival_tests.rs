//! Tries out what `status` and `node ok-to-stop` claim after random compound failures (promise P8).
//!
//! A seed is its own copy: it is run again for each claim.

use swarmmq_admin::status::{ClusterState, StatusReport};
use swarmmq_protocol::{id::Zone, split_mix::mix};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
/// Time within which a majority serves again.
const FAILOVER_TIME: Duration = Duration::from_secs(4);

struct Story {
    cluster: Cluster,
    state: u64,
    /// What has happened, for failures.
    steps: Vec<String>,
}

impl Story {
    /// A cluster after up to seven failures, replacements and drains.
    fn of(seed: u64) -> Self {
        let mut cluster = healthy(3 + (mix(seed) % 3) as u16);
        let (name, value) = ("cluster.rebuild_after".to_owned(), "5s".to_owned());
        let client = cluster.connect(NodeId(1));
        assert_eq!(
            administrate(&mut cluster, client, AdminRequest::SettingSet { name, value }),
            None
        );
        let mut story = Self { cluster, state: seed, steps: Vec::new() };
        for _ in 0..=story.below(7) {
            story.step();
            let pause = [0, 100, 1_000, 7_000][story.below(4)];
            story.steps.push(format!("{pause} ms"));
            story.cluster.pass(Duration::from_millis(pause));
        }
        // What a node says about the shards of other leaders can be half a second old.
        story.cluster.pass(SECOND);
        story
    }

    fn below(&mut self, count: usize) -> usize {
        self.state = mix(self.state.wrapping_add(1));
        (self.state % count as u64) as usize
    }

    fn nodes(&self, that_run: bool) -> Vec<NodeId> {
        let hosts = self.cluster.hosts.iter().filter(|(_, host)| host.node.is_some() == that_run);
        hosts.map(|(id, _)| *id).collect()
    }

    fn any(&mut self, that_runs: bool) -> Option<NodeId> {
        let all = self.nodes(that_runs);
        all.get(self.below(all.len().max(1))).copied()
    }

    fn step(&mut self) {
        let (node, count) =
            (self.any(true).expect("one is spared"), self.cluster.hosts.len() as u16);
        let has_others = self.nodes(true).len() > 1;
        let what = match (self.below(8), self.any(false)) {
            (0..3, _) if has_others => {
                self.cluster.kill(node);
                "killed"
            }
            (3, Some(stopped)) => {
                self.cluster.start(stopped);
                return self.steps.push(format!("node {} started", stopped.0));
            }
            (3..6, _) if count < 7 => {
                self.cluster.add(count + 1, 7);
                return self.steps.push(format!("node {} added", count + 1));
            }
            (6, _) => {
                let client = self.cluster.connect(node);
                self.cluster
                    .send(client, &Frame::Admin(Admin(AdminRequest::NodeDrainIfSafe(node))));
                "may drain"
            }
            _ => {
                self.cluster.kill(node);
                let zone = ["a", "b", "c"][usize::from(node.0) % 3];
                self.cluster.hosts.get_mut(&node).unwrap().config.zone = Zone::parse(zone);
                self.cluster.start(node);
                "restarted with a zone"
            }
        };
        self.steps.push(format!("node {} {what}", node.0));
    }

    fn status(&mut self) -> StatusReport {
        let node = self.any(true).expect("one is spared");
        self.cluster.node(node).status()
    }

    /// The shards that have a leader.
    fn served(&self) -> BTreeSet<ShardId> {
        let nodes = self.cluster.hosts.values().filter_map(|host| host.node.as_ref());
        nodes.flat_map(Node::shards).filter(|shard| shard.is_serving()).map(Shard::id).collect()
    }

    /// The shards that still serve, or again, when a leader without a majority has stepped down.
    fn served_without(&mut self, lost: &[NodeId]) -> BTreeSet<ShardId> {
        self.nodes(true)
            .iter()
            .filter(|it| lost.contains(it))
            .for_each(|it| self.cluster.kill(*it));
        self.cluster.pass(FAILOVER_TIME);
        let mut served = self.served();
        // Leadership may be on its way to another node.
        self.cluster.pass(SECOND / 2);
        served.extend(self.served());
        served
    }
}

/// The nodes and zones whose loss a report calls harmless.
fn claims(report: &StatusReport) -> Vec<Vec<NodeId>> {
    let nodes = report.nodes.iter().map(|node| vec![node.id]);
    let is_healthy = report.state() == ClusterState::Healthy;
    let is_claimed = |lost: &Vec<NodeId>| report.survives(lost) || is_healthy && lost.len() == 1;
    nodes.chain(report.zones().into_values()).filter(is_claimed).collect()
}

/// The first false one of the claims, and how many were tried.
fn false_claim(
    seed: u64,
    claims: fn(&StatusReport) -> Vec<Vec<NodeId>>,
) -> (Option<String>, usize) {
    let report = Story::of(seed).status();
    let claims = claims(&report);
    let is_false = |lost: &Vec<NodeId>| {
        let mut story = Story::of(seed);
        let is_served = story.served_without(lost).len() == report.all_shards().count();
        (!is_served)
            .then(|| format!("seed {seed}: without {lost:?} after {:?}: {report:?}", story.steps))
    };
    (claims.iter().find_map(is_false), claims.len())
}

/// Requests the stop of all nodes at once, each at another node, and stops those that may.
fn stops_permitted(seed: u64) -> usize {
    let mut story = Story::of(seed);
    let (nodes, served) = (story.nodes(true), story.served_without(&[]));
    let requests = nodes.iter().zip(nodes.iter().rev()).map(|(node, gateway)| {
        let request = AdminRequest::NodeOkToStop { node: *node, time: 60 * SECOND };
        (*node, story.cluster.connect(*gateway), Frame::Admin(Admin(request)))
    });
    let requests = Vec::from_iter(requests);
    // No node decides before all have their requests.
    let later = story.cluster.now.monotonic + SECOND / 100;
    story.cluster.hosts.values_mut().for_each(|host| host.next_iteration = later);
    let sent = requests
        .iter()
        .map(|(node, client, frame)| (*node, *client, story.cluster.send(*client, frame)));
    let sent = Vec::from_iter(sent);
    story.cluster.pass(2 * SECOND);
    let may_stop = |(node, client, request)| {
        (story.cluster.response(client, request)? == Frame::Response(Response::ok()))
            .then_some(node)
    };
    let stopped = Vec::from_iter(sent.into_iter().filter_map(may_stop));
    assert!(stopped.len() <= 1, "seed {seed}: {stopped:?} after {:?}", story.steps);
    let is_served = story.served_without(&stopped).is_superset(&served);
    assert!(is_served, "seed {seed}: without {stopped:?} after {:?}", story.steps);
    stopped.len()
}

fn check(seeds: impl Iterator<Item = u64>) {
    let seeds = Vec::from_iter(seeds);
    let (mut tried, mut permitted) = (0, 0);
    for seed in seeds.clone() {
        let (lie, count) = false_claim(seed, claims);
        assert_eq!(lie, None);
        (tried, permitted) = (tried + count, permitted + stops_permitted(seed));
    }
    assert!(tried > seeds.len() && permitted > 0, "{tried} claims, {permitted} stops");
}

#[test]
fn each_loss_that_is_called_harmless_is_survived() {
    check(0..3);
}

#[test]
#[ignore = "long"]
fn many_losses_that_are_called_harmless_are_survived() {
    check(crate::test_length::selected(Vec::from_iter(3..150), 13));
}

#[test]
fn the_claim_that_a_serving_cluster_can_lose_a_node_is_found_to_be_false() {
    let naive = |report: &StatusReport| {
        let nodes = report.nodes.iter().filter(|_| report.survives(&[]));
        nodes.map(|node| vec![node.id]).filter(|lost| !report.survives(lost)).collect()
    };
    assert!((0..20).any(|seed| false_claim(seed, naive).0.is_some()));
}

#[test]
fn after_two_replacements_the_three_nodes_that_run_can_lose_one() {
    let mut cluster = healthy(3);
    let (name, value) = ("cluster.rebuild_after".to_owned(), "5s".to_owned());
    let client = cluster.connect(NodeId(1));
    assert_eq!(administrate(&mut cluster, client, AdminRequest::SettingSet { name, value }), None);
    for dead in [3, 4, 5] {
        cluster.kill(NodeId(dead));
        cluster.pass(SECOND);
        let problems = cluster.node(NodeId(1)).status().problems;
        assert!(
            problems.iter().any(|it| it.meaning.ends_with("any of nodes 1, 2")),
            "{problems:?}"
        );
        cluster.add(dead + 1, 7);
        cluster.until("any node can be lost", 20 * SECOND, |cluster| {
            let report = cluster.node(NodeId(1)).status();
            report.nodes.iter().all(|node| report.survives(&[node.id]))
        });
    }
}

#[test]
fn a_stop_is_reserved_until_its_node_is_back_or_its_time_is_over() {
    let mut cluster = healthy(5);
    cluster.pass(2 * SECOND);
    let client = cluster.connect(NodeId(1));
    let may_stop = |cluster: &mut Cluster, node| {
        administrate(
            cluster,
            client,
            AdminRequest::NodeOkToStop { node: NodeId(node), time: 10 * SECOND },
        )
    };
    let refused = Some(Code::TooFewNodes);
    assert_eq!(
        [2, 3, 2, 9].map(|it| may_stop(&mut cluster, it)),
        [None, refused, None, Some(Code::NoSuchNode)]
    );
    cluster.kill(NodeId(2));
    cluster.start(NodeId(2));
    cluster.pass(3 * SECOND);
    assert_eq!([3, 4].map(|it| may_stop(&mut cluster, it)), [None, refused]);
    cluster.pass(10 * SECOND);
    assert_eq!(may_stop(&mut cluster, 4), None);
}
