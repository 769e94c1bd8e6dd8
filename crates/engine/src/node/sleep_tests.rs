//! Quiet shards sleep, spare copies are gathered, and neither delays anything.

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const SHARD: ShardId = ShardId(0);

/// Three nodes whose data shards all sleep.
fn asleep() -> Cluster {
    let mut cluster = without_planner(3);
    cluster.pass(10 * SECOND);
    assert_eq!(awake(&mut cluster), []);
    cluster
}

/// The running replicas of data shards that have a tick within the next second.
fn awake(cluster: &mut Cluster) -> Vec<(NodeId, ShardId)> {
    let ticks = |cluster: &Cluster| {
        let nodes = cluster.hosts.iter().filter_map(|(id, host)| Some((*id, host.node.as_ref()?)));
        let shards = nodes.flat_map(|(id, node)| node.shards().iter().map(move |it| (id, it)));
        let data = shards.filter(|(_, shard)| !shard.is_clusters());
        Vec::from_iter(data.map(|(id, it)| ((id, it.id()), it.group.consensus().ticks())))
    };
    let before = ticks(cluster);
    cluster.pass(SECOND);
    before
        .into_iter()
        .zip(ticks(cluster))
        .filter(|(old, new)| old != new)
        .map(|it| it.0.0)
        .collect()
}

fn freeze(cluster: &mut Cluster, node: NodeId, time: Duration) {
    cluster.hosts.get_mut(&node).unwrap().next_iteration = cluster.now.monotonic + time;
}

#[test]
fn a_shard_sleeps_again_after_a_message_and_after_the_restart_of_a_follower() {
    let (mut cluster, mut sender) = (asleep(), Sender::new(1));
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    cluster.publish(client, &mut sender, "a");
    cluster.pass(SECOND);
    assert_eq!(awake(&mut cluster), []);
    cluster.kill(NodeId(3));
    cluster.pass(SECOND);
    assert_eq!(awake(&mut cluster).len(), 2 * SHARDS as usize, "each misses a replica");
    cluster.start(NodeId(3));
    cluster.pass(20 * SECOND);
    assert!(cluster.is_healthy());
    assert_eq!(awake(&mut cluster), []);
}

/// For each running node, whether `bytes` is above zero in one of its data shards.
fn holds(cluster: &Cluster, bytes: fn(&swarmmq_replica::shard::Shard) -> u64) -> Vec<bool> {
    let nodes = cluster.hosts.values().filter_map(|host| host.node.as_ref());
    nodes.map(|node| node.shards().iter().any(|it| !it.is_clusters() && bytes(it) > 0)).collect()
}

#[test]
fn entries_stay_in_memory_only_while_a_replica_lacks_them() {
    let (mut cluster, mut sender) = (asleep(), Sender::new(1));
    let retains = |it: &Cluster| holds(it, |shard| shard.group.consensus().retained_bytes());
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    cluster.publish(client, &mut sender, "a");
    cluster.pass(SECOND);
    assert_eq!(retains(&cluster), [false; 3]);
    cluster.kill(NodeId(3));
    cluster.publish(client, &mut sender, "a");
    cluster.pass(SECOND);
    assert_eq!(retains(&cluster), [true; 2], "each may have to send them");
    cluster.start(NodeId(3));
    cluster.pass(20 * SECOND);
    assert_eq!(retains(&cluster), [false; 3]);
}

#[test]
fn a_shard_that_never_sleeps_keeps_only_its_latest_entries() {
    let (mut cluster, mut sender) = (asleep(), Sender::new(1));
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    for _ in 0..300 {
        cluster.publish(client, &mut sender, "a");
        cluster.pass(10 * MILLISECOND);
    }
    let has_many = holds(&cluster, |shard| shard.group.consensus().retained_bytes() / 20_000);
    assert_eq!(has_many, [false; 3]);
}

#[test]
fn a_payload_stays_cached_until_its_message_is_settled() {
    let (mut cluster, mut sender) = (asleep(), Sender::new(1));
    let caches = |it: &Cluster| holds(it, |shard| shard.store.cache_bytes() as u64);
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    cluster.join(client, "a", "g", 1, 10);
    cluster.publish(client, &mut sender, "a");
    cluster.pass(5 * SECOND);
    assert_eq!(caches(&cluster), [true; 3]);
    let delivered = cluster.deliveries(client);
    cluster.request(client, &settle(1, &[&delivered[0]], SettleAction::Ack));
    cluster.pass(5 * SECOND);
    assert_eq!(caches(&cluster), [false; 3]);
}

#[test]
fn a_frozen_leader_of_a_sleeping_shard_is_replaced_within_the_election_timeout() {
    let mut cluster = asleep();
    let leader = cluster.leader(SHARD);
    freeze(&mut cluster, leader, 10 * SECOND);
    let leads = |it: &mut Cluster, node| node != leader && it.node(node).shards()[0].is_serving();
    let within = 2 * ClusterSettings::default().election_timeout;
    cluster.until("replaced", within, |it| (1..=3).any(|node| leads(it, NodeId(node))));
}

#[test]
fn a_sleeping_leader_steps_down_when_its_followers_are_silent() {
    let mut cluster = asleep();
    let leader = cluster.leader(SHARD);
    for other in (1..=3).map(NodeId).filter(|node| *node != leader) {
        freeze(&mut cluster, other, 10 * SECOND);
    }
    let within = 2 * ClusterSettings::default().election_timeout;
    cluster.until("stepped down", within, |it| !it.node(leader).shards()[0].is_leader());
}

const MILLISECOND: Duration = Duration::from_millis(1);

/// Publishes to one address, once in every millisecond.
struct Trickle {
    cluster: Cluster,
    sender: Sender,
    client: (NodeId, ConnectionId),
    address: String,
    shard: usize,
}

impl Trickle {
    fn new(shard: ShardId) -> Self {
        let (mut cluster, mut sender) = (asleep(), Sender::new(1));
        let is_there = |address: &String| sender.shard(address, None, false) == shard;
        let address = (0..).map(|number| format!("a{number}")).find(is_there).unwrap();
        let client = cluster.connect(cluster.leader(shard));
        cluster.make(client, &address);
        cluster.publish(client, &mut sender, &address);
        Self { cluster, sender, client, address, shard: shard.0 as usize }
    }

    /// Returns the milliseconds until its confirmation.
    fn publish(&mut self) -> u32 {
        let (cluster, (_, frame)) =
            (&mut self.cluster, self.sender.next_frames(&self.address, None, 10));
        let request = cluster.send(self.client, &frame);
        let confirms = |_: &u32| {
            cluster.run();
            cluster.now.monotonic = cluster.now.monotonic + MILLISECOND;
            cluster.response(self.client, request).is_some()
        };
        (0..100).find(confirms).expect("it is confirmed")
    }

    /// The followers with the entries that each lacks, the one with most first.
    fn lags(&mut self) -> Vec<(u64, NodeId)> {
        let mut last =
            |it| self.cluster.node(it).shards()[self.shard].group.consensus().last_index();
        let (leader, all) = (self.client.0, last(self.client.0));
        let followers = (1..=3).map(NodeId).filter(|node| *node != leader);
        let mut lags = Vec::from_iter(followers.map(|node| (all - last(node), node)));
        lags.sort_unstable_by(|a, b| b.cmp(a));
        lags
    }
}

#[test]
fn one_follower_gets_a_trickle_in_bulk_and_at_once_when_the_other_is_late() {
    let (mut trickle, mut most) = (Trickle::new(SHARD), 0);
    for _ in 0..50 {
        assert_eq!(trickle.publish(), 0);
        let lags = trickle.lags();
        assert_eq!(lags[1].0, 0, "a majority has it");
        most = most.max(lags[0].0);
    }
    assert!((7..=9).contains(&most), "{most} entries have waited");
    let first = trickle.lags().into_iter().map(|(_, node)| node).min().unwrap();
    freeze(&mut trickle.cluster, first, SECOND);
    let waits = Vec::from_iter((0..50).map(|_| trickle.publish()));
    assert_eq!(waits.iter().sum::<u32>(), 2, "the other takes its place: {waits:?}");
}

#[test]
fn a_candidate_that_lacks_the_latest_entries_does_not_delay_the_election() {
    // The shard decides which follower campaigns first.
    for shard in 0..2 {
        let mut trickle = Trickle::new(ShardId(shard));
        while trickle.lags()[0].0 < 2 {
            trickle.publish();
        }
        let (complete, shard) = (trickle.lags()[1].1, trickle.shard);
        trickle.cluster.kill(trickle.client.0);
        let leads = |it: &mut Cluster| it.node(complete).shards()[shard].is_serving();
        trickle.cluster.until("elected", 10 * MILLISECOND, leads);
    }
}
