//! Quiet shards sleep, and that delays nothing.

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
