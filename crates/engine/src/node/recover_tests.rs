//! Most replicas of some shards are lost for good: which copies are reported, which shards
//! continue, and which disks stay excluded.

use swarmmq_admin::{frame::AdminReply, recovery::ShardRecovery, response::AdminResponse};

use super::*;

#[path = "partition_tests.rs"]
mod partition;

const ADDRESSES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const SERVES_WITHIN: Duration = Duration::from_secs(20);

type Client = (NodeId, ConnectionId);

fn plan(
    cluster: &mut Cluster,
    client: Client,
    lost: &[NodeId],
) -> Result<Vec<ShardRecovery>, Option<Code>> {
    let request = AdminRequest::RecoveryPlan { lost: lost.to_vec() };
    match cluster.request(client, &Frame::Admin(Admin(request))) {
        Frame::AdminReply(AdminReply(AdminResponse::RecoveryPlan(plan))) => Ok(plan),
        Frame::Response(response) => Err(Code::from_number(response.code)),
        other => panic!("{other:?}"),
    }
}

fn resume(
    cluster: &mut Cluster,
    client: Client,
    lost: &[NodeId],
    found: &ShardRecovery,
) -> Option<Code> {
    let ShardRecovery { shard, node, last, .. } = *found;
    administrate(cluster, client, AdminRequest::Recover { lost: lost.to_vec(), shard, node, last })
}

/// Does the same as `swarmmq recover`: first the cluster shard, then the removal of the nodes, then
/// the other shards.
fn recover(cluster: &mut Cluster, client: Client, lost: &[NodeId]) -> usize {
    let found = plan(cluster, client, lost).unwrap();
    if let Some(own) = found.iter().find(|found| found.shard == ShardId::CLUSTER) {
        assert_eq!(resume(cluster, client, lost, own), None);
        let knows = |cluster: &mut Cluster| !cluster.node(client.0).context.shards.is_learning();
        cluster.until("the cluster's own shard serves", SERVES_WITHIN, knows);
    }
    for node in lost {
        assert_eq!(administrate(cluster, client, AdminRequest::NodeRemove { node: *node }), None);
    }
    for found in plan(cluster, client, lost).unwrap() {
        assert_eq!(resume(cluster, client, lost, &found), None);
        assert_eq!(resume(cluster, client, lost, &found), None, "a second operator does no harm");
    }
    let is_led = |cluster: &mut Cluster| {
        cluster.node(client.0).status().shards.iter().all(|it| it.leader != 0)
    };
    cluster.until("every shard serves", SERVES_WITHIN, is_led);
    found.len()
}

fn fill(cluster: &mut Cluster, client: Client, sender: &mut Sender) {
    for address in ADDRESSES {
        cluster.make(client, address);
        for _ in 0..3 {
            cluster.publish(client, sender, address);
        }
    }
    cluster.pass(Duration::from_secs(1));
}

fn received(cluster: &mut Cluster, client: Client) -> usize {
    for (number, address) in (1..).zip(ADDRESSES) {
        cluster.join(client, address, "g", number, 100);
    }
    cluster.pass(Duration::from_millis(500));
    cluster.deliveries(client).len()
}

/// Two nodes that share as few shards as possible, but at least one. Neither is the first node.
fn partners(cluster: &mut Cluster) -> Vec<NodeId> {
    let leaders: Vec<NodeId> = (0..SHARDS).map(|shard| cluster.leader(ShardId(shard))).collect();
    let of = |(index, leader): (usize, &NodeId)| -> Vec<NodeId> {
        let membership =
            cluster.hosts[leader].node.as_ref().unwrap().context.shards[index].membership();
        membership.voters.iter().copied().map(node_of).collect()
    };
    let voters: Vec<Vec<NodeId>> = leaders.iter().enumerate().map(of).collect();
    let pairs = (2..=5u16).flat_map(|a| (a + 1..=5).map(move |b| vec![NodeId(a), NodeId(b)]));
    let shared = |pair: &Vec<NodeId>| {
        voters.iter().filter(|voters| pair.iter().all(|node| voters.contains(node))).count()
    };
    pairs.filter(|pair| shared(pair) > 0).min_by_key(shared).expect("some nodes share a shard")
}

#[test]
fn shards_that_lost_two_of_three_replicas_continue_from_the_third() {
    let mut cluster = healthy(5);
    let (client, mut sender) = (cluster.connect(NodeId(1)), Sender::new(1));
    fill(&mut cluster, client, &mut sender);
    let lost = partners(&mut cluster);
    assert_eq!(plan(&mut cluster, client, &[]), Ok(Vec::new()));
    assert_eq!(plan(&mut cluster, client, &lost), Err(Some(Code::NodeAnswers)));
    let hellos: Vec<PeerHello> = lost.iter().map(|node| cluster.node(*node).hello()).collect();
    lost.iter().for_each(|node| cluster.kill(*node));
    cluster.pass(Duration::from_secs(5));
    assert_eq!(plan(&mut cluster, client, &lost[..1]), Err(Some(Code::NodeSilent)));
    let found = plan(&mut cluster, client, &lost).unwrap();
    assert!(!found.is_empty());
    for found in &found {
        assert!(
            found.last.0 > 1 && found.missing == 0 && !found.is_complete && found.lost.len() == 2
        );
        let other = ShardRecovery { last: (found.last.0 - 1, found.last.1), ..found.clone() };
        assert_eq!(resume(&mut cluster, client, &lost, &other), Some(Code::State), "another copy");
    }
    assert_eq!(recover(&mut cluster, client, &lost), found.len());
    assert_eq!(plan(&mut cluster, client, &lost), Ok(Vec::new()));
    assert_eq!(
        received(&mut cluster, client),
        3 * ADDRESSES.len(),
        "all of it was on the third, too"
    );
    for address in ADDRESSES {
        cluster.publish(client, &mut sender, address);
    }
    cluster.until("three copies again", SERVES_WITHIN, |cluster| cluster.is_healthy());
    for hello in hellos {
        for node in [1, 2, 3, 4, 5].map(NodeId).into_iter().filter(|node| !lost.contains(node)) {
            let now = cluster.now;
            assert_eq!(cluster.node(node).admits(now, &hello).unwrap_err().0, Code::Removed);
        }
    }
}

#[test]
fn one_of_three_nodes_continues_with_all_data_also_after_a_restart() {
    let mut cluster = healthy(3);
    let (client, mut sender) = (cluster.connect(NodeId(1)), Sender::new(1));
    fill(&mut cluster, client, &mut sender);
    let lost = [2, 3].map(NodeId);
    lost.iter().for_each(|node| cluster.kill(*node));
    cluster.pass(Duration::from_secs(5));
    assert_eq!(recover(&mut cluster, client, &lost), SHARDS as usize + 1);
    for address in ADDRESSES {
        cluster.publish(client, &mut sender, address);
    }
    cluster.kill(NodeId(1));
    cluster.start(NodeId(1));
    cluster
        .until("it serves again", SERVES_WITHIN, |cluster| cluster.node(NodeId(1)).report().ready);
    let client = cluster.connect(NodeId(1));
    assert_eq!(received(&mut cluster, client), 4 * ADDRESSES.len());
    // Empty nodes join and get replicas.
    for node in [4, 5] {
        cluster.add(node, 7);
    }
    cluster.until("three copies", SERVES_WITHIN, |cluster| cluster.is_healthy());
}

#[test]
fn shards_without_any_copy_are_named_and_deliver_new_messages_after_a_fresh_start() {
    let mut cluster = healthy(5);
    let (client, mut sender) = (cluster.connect(NodeId(1)), Sender::new(1));
    fill(&mut cluster, client, &mut sender);
    let shard = sender.shard("a", None, false);
    let leader = cluster.leader(shard);
    let voters = cluster.node(leader).context.shards[shard.0 as usize].membership().voters.clone();
    let lost: Vec<NodeId> = voters.into_iter().map(node_of).collect();
    lost.iter().for_each(|node| cluster.kill(*node));
    cluster.pass(Duration::from_secs(5));
    let left = (1..=5).map(NodeId).find(|node| !lost.contains(node)).unwrap();
    let client = cluster.connect(left);
    let found = plan(&mut cluster, client, &lost).unwrap();
    let found = found.iter().find(|found| found.shard == shard);
    assert!(
        found.is_some_and(|found| found.last.0 == 0 && !lost.contains(&found.node)),
        "{found:?}"
    );
    recover(&mut cluster, client, &lost);
    cluster.publish(client, &mut Sender::new(2), "a");
    cluster.join(client, "a", "g", 1, 100);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.deliveries(client).len(), 1);
}

#[test]
fn a_new_group_first_reads_the_shards_with_a_majority_and_the_others_later() {
    let mut cluster = healthy(5);
    let (client, mut sender) = (cluster.connect(NodeId(1)), Sender::new(1));
    cluster.make_spread(client, "k", Order::Key);
    let keys: Vec<String> = (0..40).map(|number| format!("key{number}")).collect();
    for key in &keys {
        cluster.publish_with(client, &mut sender, "k", Some(key));
    }
    cluster.pass(Duration::from_secs(1));
    let lost = partners(&mut cluster);
    lost.iter().for_each(|node| cluster.kill(*node));
    cluster.pass(Duration::from_secs(8));
    let waiting: Vec<ShardId> =
        plan(&mut cluster, client, &lost).unwrap().iter().map(|found| found.shard).collect();
    assert!(!waiting.is_empty() && waiting.len() < SHARDS as usize, "{waiting:?}");
    cluster.join(client, "k", "g", 1, 100);
    cluster.pass(Duration::from_millis(500));
    let first = cluster.deliveries(client);
    assert!(!first.is_empty() && first.iter().all(|item| !waiting.contains(&item.shard)));
    recover(&mut cluster, client, &lost);
    cluster.pass(Duration::from_secs(3));
    let rest = cluster.deliveries(client);
    assert_eq!(first.len() + rest.len(), keys.len());
}

/// Starts these nodes again with empty disks.
fn replace_disks(cluster: &mut Cluster, nodes: &[NodeId]) {
    nodes.iter().for_each(|node| cluster.kill(*node));
    for node in nodes {
        let host = cluster.hosts.get_mut(node).unwrap();
        host.disk.clear();
        host.config.incarnation += 100;
        host.config.founder = false;
    }
    cluster.pass(Duration::from_secs(3));
    nodes.iter().for_each(|node| cluster.start(*node));
    cluster.pass(Duration::from_secs(10));
}

/// All nodes ran, some shards had no leader, and every command said that nothing was lost.
#[test]
fn shards_whose_disks_were_replaced_are_found_without_naming_a_node() {
    let mut cluster = healthy(5);
    let (client, mut sender) = (cluster.connect(NodeId(1)), Sender::new(1));
    fill(&mut cluster, client, &mut sender);
    let replaced = partners(&mut cluster);
    replace_disks(&mut cluster, &replaced);
    let found = plan(&mut cluster, client, &[]).unwrap();
    assert!(!found.is_empty());
    assert!(found.iter().all(|found| found.lost.len() == 2 && found.missing == 0), "{found:?}");
    assert_eq!(recover(&mut cluster, client, &[]), found.len());
    assert_eq!(received(&mut cluster, client), 3 * ADDRESSES.len());
    cluster.until("three copies again", SERVES_WITHIN, |cluster| cluster.is_healthy());
}

/// The same where the metadata has lost its majority too: nothing says that the disks are new but
/// the nodes themselves.
#[test]
fn two_of_three_replaced_disks_are_recovered_from_the_third() {
    let mut cluster = healthy(3);
    let (client, mut sender) = (cluster.connect(NodeId(1)), Sender::new(1));
    fill(&mut cluster, client, &mut sender);
    replace_disks(&mut cluster, &[NodeId(2), NodeId(3)]);
    let found = plan(&mut cluster, client, &[]).unwrap();
    assert_eq!(found.len(), SHARDS as usize + 1, "{found:?}");
    recover(&mut cluster, client, &[]);
    assert_eq!(received(&mut cluster, client), 3 * ADDRESSES.len());
    cluster.until("three copies again", SERVES_WITHIN, |cluster| cluster.is_healthy());
}
