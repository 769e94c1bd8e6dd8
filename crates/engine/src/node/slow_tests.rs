//! Nodes with a slow event loop: which nodes lead in their place, for how long, and what the slow
//! nodes keep.

use swarmmq_admin::roles::ROLE_INGRESS;
use swarmmq_catalog::members::REPLICAS;

use super::*;

const SLOW: Duration = Duration::from_millis(300);
const LEAVES_WITHIN: Duration = Duration::from_secs(5);
/// Longer than it takes a recovered node to get its shards back.
const RETURNS_WITHIN: Duration = Duration::from_secs(40);

impl Cluster {
    /// Makes each event loop iteration of `node` take `time`.
    fn slow_down(&mut self, node: NodeId, time: Duration) {
        self.hosts.get_mut(&node).unwrap().iteration_time = time;
    }

    fn led_shards(&self, node: NodeId) -> usize {
        let shards = &self.hosts[&node].node.as_ref().unwrap().context.shards;
        shards.iter().filter(|shard| shard.is_serving()).count()
    }

    /// Nodes that any node considers slow.
    fn slow_nodes(&self) -> BTreeSet<NodeId> {
        let nodes = self.hosts.values().filter_map(|host| host.node.as_ref());
        let slow = nodes.flat_map(|node| node.overlay().fitness().all());
        slow.filter(|(_, is_slow)| *is_slow).map(|(node, _)| node).collect()
    }

    fn leadership_transfers(&self) -> u64 {
        self.hosts.values().map(|host| host.node.as_ref().unwrap().placement.transfers_total).sum()
    }

    /// Advances the time and records when `node` gains leaderships (true) and when it loses some.
    fn watch(&mut self, node: NodeId, time: Duration) -> Vec<(Duration, bool, usize)> {
        let (since, mut changes) = (self.now.monotonic, Vec::new());
        let mut leads = self.led_shards(node);
        while self.now.monotonic.since(since) < time {
            self.pass(Duration::from_millis(10));
            let now = self.led_shards(node);
            if now != leads {
                changes.push((self.now.monotonic.since(since), now > leads, now.abs_diff(leads)));
            }
            leads = now;
        }
        changes
    }
}

/// Five nodes, each leading its intended shards. Also returns the node that leads most, and how
/// many it leads.
fn at_rest() -> (Cluster, NodeId, usize) {
    let mut cluster = without_planner(5);
    cluster.pass(Duration::from_secs(12));
    let most = (1..=5).map(NodeId).max_by_key(|node| cluster.led_shards(*node)).unwrap();
    let leads = cluster.led_shards(most);
    assert!(leads >= 2, "{leads} of {SHARDS}");
    assert_eq!(cluster.slow_nodes(), BTreeSet::new());
    (cluster, most, leads)
}

fn groups(cluster: &Cluster) -> Vec<Vec<u64>> {
    let leading = |index: usize| {
        let nodes = cluster.hosts.values().filter_map(|host| host.node.as_ref());
        let shard = nodes.map(|node| &node.context.shards[index]).find(|shard| shard.is_serving());
        shard.expect("the shard has a leader").membership().voters.clone()
    };
    (0..=SHARDS as usize).map(leading).collect()
}

#[test]
#[ignore = "long"]
fn a_slow_node_loses_its_leaderships_and_gets_them_back_one_by_one() {
    let (mut cluster, slow, leads) = at_rest();
    let before = groups(&cluster);
    cluster.slow_down(slow, SLOW);
    cluster.until("it leads nothing", LEAVES_WITHIN, |cluster| cluster.led_shards(slow) == 0);
    assert_eq!(cluster.leadership_transfers(), leads as u64, "by itself, not by elections");
    assert_eq!(groups(&cluster), before, "it holds what it held");
    assert_eq!(cluster.slow_nodes(), BTreeSet::from([slow]));
    cluster.pass(LEAVES_WITHIN);
    let metrics = |cluster: &mut Cluster, of: NodeId| {
        let metrics = cluster.node(of).report().metrics;
        let found = metrics.into_iter().find(|metric| metric.name == "swarmmq_node_slow").unwrap();
        let of_slow =
            found.samples.into_iter().find(|(labels, _)| labels[0].1 == slow.0.to_string());
        of_slow.expect("everybody is listed").1
    };
    for node in (1..=5).map(NodeId) {
        assert_eq!(metrics(&mut cluster, node), 1.0, "all agree");
        let status = cluster.node(node).status();
        let state = status.nodes.iter().find(|known| known.id == slow).unwrap().state;
        assert_eq!(state, swarmmq_admin::status::NodeState::Slow);
        assert!(
            status.problems.iter().any(|problem| problem.kind == ProblemKind::NodeSlow),
            "{:?}",
            status.problems
        );
    }
    let (severities, said): (Vec<_>, Vec<_>) =
        cluster.node(slow).report().problems.into_iter().unzip();
    assert_eq!(severities, [swarmmq_admin::status::Severity::Degraded], "logged as a warning");
    assert!(said.iter().any(|problem| problem.contains("slow")), "{said:?}");
    // No leadership returns while the node is slow.
    assert_eq!(cluster.watch(slow, Duration::from_secs(30)), []);
    cluster.slow_down(slow, Duration::ZERO);
    let changes = cluster.watch(slow, RETURNS_WITHIN);
    assert_eq!(cluster.led_shards(slow), leads, "{changes:?}");
    assert!(changes.iter().all(|(_, comes, count)| *comes && *count == 1), "{changes:?}");
    assert!(
        changes[0].0 > Duration::from_secs(5),
        "not before it has been fit for long: {changes:?}"
    );
    let pauses = changes.windows(2).map(|pair| pair[1].0 - pair[0].0);
    pauses.for_each(|pause| assert!(pause >= Duration::from_millis(200), "{changes:?}"));
    assert_eq!(metrics(&mut cluster, slow), 0.0);
}

#[test]
fn a_brief_delay_moves_leadership_and_is_no_problem() {
    let (mut cluster, slow, _) = at_rest();
    cluster.slow_down(slow, Duration::from_millis(80));
    cluster.until("a transfer", LEAVES_WITHIN, |cluster| cluster.leadership_transfers() > 0);
    cluster.slow_down(slow, Duration::ZERO);
    cluster.pass(LEAVES_WITHIN);
    assert_eq!(cluster.slow_nodes(), BTreeSet::from([slow]));
    for node in (1..=5).map(NodeId) {
        assert_eq!(cluster.node(node).status().problems, []);
    }
}

#[test]
fn of_three_slow_nodes_among_five_two_are_relieved_and_the_third_keeps_leading() {
    let (mut cluster, most, leads) = at_rest();
    let others: Vec<NodeId> = (1..=5).map(NodeId).filter(|node| *node != most).take(2).collect();
    others.iter().for_each(|node| cluster.slow_down(*node, SLOW));
    let called = |cluster: &Cluster, node: NodeId| {
        let fitness = cluster.hosts[&node].node.as_ref().unwrap().overlay().fitness();
        fitness.all().filter(|(_, slow)| *slow).map(|(node, _)| node).collect::<Vec<_>>()
    };
    let agree = |cluster: &mut Cluster| (1..=5).all(|node| called(cluster, NodeId(node)) == others);
    cluster.until("all agree about two", LEAVES_WITHIN, agree);
    cluster.slow_down(most, SLOW * 2 / 3);
    for _ in 0..100 {
        cluster.pass(Duration::from_millis(200));
        assert!(agree(&mut cluster), "a third would be most");
        assert!(
            cluster.led_shards(most) == leads,
            "no node was reported as slow, so all leaders stay"
        );
    }
    assert_eq!(others.iter().map(|node| cluster.led_shards(*node)).sum::<usize>(), 0);
}

#[test]
#[ignore = "long"]
fn a_repeatedly_slow_node_gets_its_leaderships_back_at_most_twice_a_minute() {
    let (mut cluster, slow, leads) = at_rest();
    let mut lost = Vec::new();
    for _ in 0..10 {
        cluster.slow_down(slow, SLOW);
        lost.extend(cluster.watch(slow, Duration::from_secs(4)));
        cluster.slow_down(slow, Duration::ZERO);
        lost.extend(cluster.watch(slow, Duration::from_secs(14)));
    }
    let gone = lost.iter().filter(|(_, comes, _)| !comes).map(|(_, _, count)| count).sum::<usize>();
    assert!(gone >= leads, "it was slow");
    // Three minutes.
    assert!(gone <= 6 * leads, "{gone} of {leads}: {lost:?}");
}

#[test]
fn a_slow_node_keeps_leading_where_no_other_node_can() {
    let mut cluster = Cluster::new(1);
    cluster.add(2, ROLE_INGRESS);
    cluster.add(3, ROLE_INGRESS);
    cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    cluster.slow_down(NodeId(1), SLOW);
    cluster.until("it is slow", LEAVES_WITHIN, |cluster| {
        cluster.slow_nodes() == BTreeSet::from([NodeId(1)])
    });
    assert_eq!(cluster.watch(NodeId(1), Duration::from_secs(10)), []);
    assert_eq!(cluster.led_shards(NodeId(1)), SHARDS as usize + 1);
}

/// Found bug: with two slow replicas of three, any leader has to wait for one of them. A fast
/// leader stepped down again and again, because it did not hear from a majority in time.
#[test]
fn leadership_stays_and_the_shard_is_served_while_most_replicas_are_slow() {
    let (mut cluster, most, _) = at_rest();
    let (shard, voters) = groups(&cluster).into_iter().enumerate().next().unwrap();
    let other = voters.into_iter().map(node_of).find(|node| *node != most).unwrap();
    assert_eq!(cluster.leader(ShardId(shard as u32)), most);
    [most, other].into_iter().for_each(|node| cluster.slow_down(node, SLOW));
    let both = BTreeSet::from([most, other]);
    cluster.until("both are slow", LEAVES_WITHIN, |cluster| cluster.slow_nodes() == both);
    for _ in 0..200 {
        cluster.pass(Duration::from_millis(100));
        assert_eq!(cluster.leader(ShardId(shard as u32)), most);
    }
}

#[test]
fn a_slow_node_that_is_drained_or_stops_transfers_its_leaderships_to_fast_nodes() {
    let (mut cluster, slow, _) = at_rest();
    let other = NodeId(if slow == NodeId(1) { 2 } else { 1 });
    let both = BTreeSet::from([slow, other]);
    // Slow, but fast enough that two of three can still elect a leader in time.
    both.iter().for_each(|node| cluster.slow_down(*node, SLOW / 3));
    cluster.until("both are slow", LEAVES_WITHIN, |cluster| cluster.slow_nodes() == both);
    let before = cluster.led_shards(other);
    let client = cluster.connect(NodeId(5));
    let query = AdminRequest::NodeDrain { node: slow, draining: true };
    assert_eq!(administrate(&mut cluster, client, query), None);
    let is_empty = |cluster: &mut Cluster| {
        assert!(cluster.led_shards(other) <= before, "the other slow one gets nothing");
        let shards = &cluster.hosts[&slow].node.as_ref().unwrap().context.shards;
        !shards.iter().any(|shard| shard.is_replica() && !shard.is_clusters() || shard.is_leader())
    };
    cluster.until("it is empty", Duration::from_secs(30), is_empty);
    // Now each shard has at most one slow replica.
    cluster
        .until("the other leads nothing", LEAVES_WITHIN, |cluster| cluster.led_shards(other) == 0);
    assert!(groups(&cluster).iter().all(|voters| voters.len() >= usize::from(REPLICAS)));
    // A fast node stops. It transfers all leaderships, and none to the slow nodes.
    let stops = (1..=5).map(NodeId).find(|node| cluster.led_shards(*node) > 0).unwrap();
    cluster.input(stops, Input::Drain);
    cluster.until("it leads nothing", Duration::from_secs(2), |cluster| {
        cluster.led_shards(stops) == 0
    });
    assert_eq!(cluster.led_shards(slow) + cluster.led_shards(other), 0);
}
