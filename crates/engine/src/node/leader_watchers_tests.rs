//! Tests of clients that watch the list of shard leaders.

use swarmmq_protocol::frame::{Leaders, WatchLeaders};

use super::*;

fn lists(cluster: &mut Cluster, client: (NodeId, ConnectionId)) -> Vec<Leaders> {
    let lists = cluster.take(client).into_iter().map(|(_, frame)| frame);
    let list = |frame| if let Frame::Leaders(list) = frame { list } else { panic!("{frame:?}") };
    lists.map(list).collect()
}

#[test]
fn watching_clients_get_the_list_of_leaders_and_every_change_of_it() {
    let mut cluster = healthy(5);
    let (client, other) = (cluster.connect(NodeId(1)), cluster.connect(NodeId(1)));
    let Frame::Leaders(first) = cluster.request(client, &Frame::WatchLeaders(WatchLeaders)) else {
        panic!()
    };
    let leads = |cluster: &Cluster| {
        (0..SHARDS).map(|n| Some(cluster.leader(ShardId(n)))).collect::<Vec<_>>()
    };
    assert_eq!(first.shards, leads(&cluster));
    let listeners: Vec<(NodeId, String)> =
        (1..=5).map(|n| (NodeId(n), format!("client{n}"))).collect();
    assert_eq!(first.nodes, listeners);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(lists(&mut cluster, client), [], "nothing changed");

    let victim = first.shards.iter().flatten().copied().find(|node| *node != NodeId(1)).unwrap();
    cluster.kill(victim);
    cluster.until("others lead", Duration::from_secs(10), |cluster| {
        let known = &cluster.hosts[&NodeId(1)].node.as_ref().unwrap().context;
        known
            .shards
            .indices()
            .all(|shard| known.leaders.of(shard).is_some_and(|(_, node)| node != victim))
    });
    cluster.pass(Duration::from_millis(200));
    let reported = lists(&mut cluster, client);
    assert_eq!(reported.last().unwrap().shards, leads(&cluster));
    assert!(reported.len() <= 20, "as seldom as was said: {}", reported.len());
    assert_eq!(lists(&mut cluster, other), [], "who does not ask is not told");
}

#[test]
fn a_node_without_known_leaders_responds_with_an_empty_list() {
    let mut world = World::new();
    let connection = world.connect();
    let Frame::Leaders(list) = world.request(connection, &Frame::WatchLeaders(WatchLeaders)) else {
        panic!()
    };
    assert_eq!(list.nodes, [], "this one takes clients nowhere that it could name");
    assert_eq!(list.shards.len(), SHARDS as usize);
}
