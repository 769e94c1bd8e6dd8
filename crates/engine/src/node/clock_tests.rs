//! Tests of nodes whose wall clocks are weeks off: log timestamps, leadership, publishing and
//! recovery.

use super::*;

const DAYS_20: i64 = 20 * 86_400_000;

impl Cluster {
    /// Sets the wall clock of `node`.
    fn set_clock(&mut self, node: NodeId, off_ms: i64) {
        self.hosts.get_mut(&node).unwrap().off_ms = off_ms;
    }

    fn leads(&self, node: NodeId) -> usize {
        let shards = &self.hosts[&node].node.as_ref().unwrap().context.shards;
        shards.iter().filter(|shard| shard.is_serving()).count()
    }

    /// Latest timestamp in any log.
    fn latest_stamp(&self) -> WallTime {
        let nodes = self.hosts.values().filter_map(|host| host.node.as_ref());
        nodes.flat_map(|node| &node.context.shards).map(|shard| shard.state().time).max().unwrap()
    }

    /// Publishes to `address` with a new producer, whose session uses the time that the node
    /// reported.
    fn newcomer_publishes(&mut self, client: (NodeId, ConnectionId), number: u128, address: &str) {
        let mut sender = Sender::new(number);
        let shard = sender.shard(address, None, false);
        let Frame::OpenSession(open) = sender.open(shard) else { unreachable!() };
        let now = self.hosts[&client.0].clocks(self.now);
        let created_at = self.node(client.0).clocks.corrected(now).wall;
        let open = Frame::OpenSession(OpenSession { created_at, ..open });
        assert_eq!(self.request(client, &open), Frame::Response(Response::ok()));
        sender.next.insert(shard, 1);
        self.publish(client, &mut sender, address);
    }
}

const ADDRESSES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Publishes with a new producer to each address.
fn newcomers(cluster: &mut Cluster, client: (NodeId, ConnectionId), first: u128) {
    for (number, address) in (first..).zip(ADDRESSES) {
        cluster.make(client, address);
        cluster.newcomer_publishes(client, number, address);
    }
}

#[test]
fn a_node_with_a_wrong_clock_loses_leadership_and_writes_no_wrong_timestamp() {
    for off_ms in [DAYS_20, -1_000_000] {
        let mut cluster = healthy(3);
        cluster.pass(Duration::from_secs(12));
        let wrong = (1..=3).map(NodeId).max_by_key(|node| cluster.leads(*node)).unwrap();
        let right = NodeId(if wrong == NodeId(1) { 2 } else { 1 });
        cluster.now.wall = cluster.now.wall.plus(Duration::from_secs(1_000));
        cluster.pass(Duration::from_secs(6));
        cluster.set_clock(wrong, off_ms);
        let clients = [wrong, right].map(|node| cluster.connect(node));
        newcomers(&mut cluster, clients[0], 1);
        cluster
            .until("it leads nothing", Duration::from_secs(5), |cluster| cluster.leads(wrong) == 0);
        newcomers(&mut cluster, clients[1], 11);
        assert!(cluster.latest_stamp() <= cluster.now.wall, "{:?}", cluster.latest_stamp());
        cluster.pass(Duration::from_secs(6));
        assert_eq!(cluster.leads(wrong), 0);
        for node in [wrong, right] {
            let problems = cluster.node(node).status().problems;
            let named = format!("the clock of node {} is", wrong.0);
            assert!(
                problems.iter().any(|problem| problem.what.starts_with(&named)),
                "{problems:?}"
            );
        }
        cluster.set_clock(wrong, 0);
        cluster.pass(Duration::from_secs(6));
        let problems = cluster.node(right).status().problems;
        assert!(problems.iter().all(|problem| !problem.what.contains("clock")), "{problems:?}");
    }
}

#[test]
fn a_log_with_timestamps_from_the_future_recovers_once_the_clocks_are_right() {
    for count in [1, 3] {
        let mut cluster = healthy(count);
        let client = cluster.connect(NodeId(1));
        (1..=count).for_each(|node| cluster.set_clock(NodeId(node), DAYS_20));
        cluster.pass(Duration::from_secs(6));
        newcomers(&mut cluster, client, 1);
        let future = cluster.now.wall.plus(Duration::from_secs(19 * 86_400));
        assert!(
            cluster.latest_stamp() > future,
            "all clocks agree: this is how such a log is made"
        );
        // The clocks are right again, and all nodes restart.
        for node in (1..=count).map(NodeId) {
            cluster.kill(node);
            cluster.set_clock(node, 0);
        }
        (1..=count).for_each(|node| cluster.start(NodeId(node)));
        cluster.until("healthy again", Duration::from_secs(5), |cluster| cluster.is_healthy());
        let client = cluster.connect(NodeId(1));
        newcomers(&mut cluster, client, 11);
        cluster.until("no stamp is of the future", Duration::from_secs(15), |cluster| {
            cluster.latest_stamp() <= cluster.now.wall
        });
    }
}

#[test]
fn a_clock_briefly_set_ahead_does_not_expire_deduplication_state() {
    let mut cluster = healthy(1);
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    let mut sender = Sender::new(1);
    cluster.publish(client, &mut sender, "a");
    let shard = sender.shard("a", None, false);
    cluster.set_clock(NodeId(1), DAYS_20);
    cluster.pass(Duration::from_secs(3));
    cluster.make(client, "b");
    cluster.newcomer_publishes(client, 2, "b");
    cluster.set_clock(NodeId(1), 0);
    cluster.pass(Duration::from_secs(3));
    let again = sender.frame(shard, 1, sender.seal(shard, "a", None, 1, 10));
    let Frame::Published(Published { runs }) = cluster.request(client, &again) else { panic!() };
    assert!(runs[0].duplicate, "it would be stored twice: {runs:?}");
}
