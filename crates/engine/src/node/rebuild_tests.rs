//! Lost nodes that no operator removes: when other nodes replace their replicas, and when they do
//! not.

use super::*;

const PATIENCE: Duration = Duration::from_secs(20);

/// A cluster that replaces the replicas of lost nodes after [`PATIENCE`].
fn patient(count: u16) -> Cluster {
    let mut cluster = healthy(count);
    let client = cluster.connect(NodeId(1));
    let (name, value) = ("cluster.rebuild_after".to_owned(), "20s".to_owned());
    assert_eq!(administrate(&mut cluster, client, AdminRequest::SettingSet { name, value }), None);
    cluster
}

/// Voters of each shard, according to its leader. Empty for a shard without a leader.
fn voters(cluster: &Cluster) -> Vec<Vec<NodeId>> {
    let nodes = || cluster.hosts.values().filter_map(|host| host.node.as_ref());
    let of = |index: usize| {
        let leader =
            nodes().map(|node| &node.context.shards[index]).find(|shard| shard.is_serving());
        leader.map_or(Vec::new(), |shard| {
            shard.membership().voters.iter().copied().map(node_of).collect()
        })
    };
    (0..SHARDS as usize).map(of).collect()
}

fn held(cluster: &Cluster, node: NodeId) -> usize {
    voters(cluster).iter().filter(|voters| voters.contains(&node)).count()
}

#[test]
fn status_claims_no_rebuild_of_shards_without_a_majority() {
    let mut cluster = patient(5);
    let gone: Vec<NodeId> =
        voters(&cluster)[0].iter().copied().filter(|it| it.0 != 1).take(2).collect();
    gone.iter().for_each(|node| cluster.kill(*node));
    cluster.pass(PATIENCE + Duration::from_secs(10));
    let problems = cluster.node(NodeId(1)).status().problems;
    assert!(problems[0].kind == ProblemKind::MajorityUnreachable, "{problems:?}");
    assert!(problems.iter().all(|it| it.kind != ProblemKind::NodeLost), "{problems:?}");
}

#[test]
fn status_promises_no_rebuild_while_placement_is_paused() {
    let mut cluster = patient(5);
    let client = cluster.connect(NodeId(1));
    let (name, value) = ("placement.paused".to_owned(), "true".to_owned());
    assert_eq!(administrate(&mut cluster, client, AdminRequest::SettingSet { name, value }), None);
    cluster.kill((2..=5).map(NodeId).max_by_key(|node| held(&cluster, *node)).unwrap());
    for time in [PATIENCE / 4, PATIENCE] {
        cluster.pass(time);
        let problems = cluster.node(NodeId(1)).status().problems;
        assert!(problems[0].meaning.contains("while placement is paused"), "{problems:?}");
    }
}

#[test]
fn a_frozen_node_is_lost_although_its_links_stay_open() {
    let mut cluster = patient(5);
    let frozen = (2..=5).map(NodeId).max_by_key(|node| held(&cluster, *node)).unwrap();
    cluster.hosts.get_mut(&frozen).unwrap().next_iteration = cluster.now.monotonic + 10 * PATIENCE;
    cluster.until("others hold its replicas", 2 * PATIENCE, |cluster| {
        let shards = cluster.node(NodeId(1)).status().shards;
        shards.iter().all(|it| it.in_sync.len() >= 3 && !it.replicas.contains(&frozen.0))
    });
}

#[test]
fn replicas_of_a_lost_node_are_rebuilt_on_others_and_move_back_when_it_returns() {
    let mut cluster = patient(5);
    let mut sender = Sender::new(1);
    let client = cluster.connect(NodeId(1));
    for address in ["a", "b", "c", "d"] {
        cluster.make(client, address);
        cluster.publish(client, &mut sender, address);
    }
    let before = voters(&cluster);
    let lost = (2..=5).map(NodeId).max_by_key(|node| held(&cluster, *node)).unwrap();
    let its = held(&cluster, lost);
    assert!(its >= 2, "{before:?}");
    cluster.kill(lost);
    cluster.pass(PATIENCE - Duration::from_secs(2));
    assert_eq!(held(&cluster, lost), its, "it may come back");
    let what = |cluster: &mut Cluster| {
        let problems = cluster.node(NodeId(1)).status().problems;
        problems.into_iter().map(|problem| problem.what).find(|what| what.contains("is lost"))
    };
    assert_eq!(what(&mut cluster), None);
    let is_rebuilt = |cluster: &mut Cluster| {
        let now = voters(cluster);
        assert!(
            now.iter().all(|voters| voters.is_empty() || voters.len() >= 3),
            "never fewer: {now:?}"
        );
        now.iter().all(|voters| voters.len() == 3 && !voters.contains(&lost))
    };
    cluster.until("others hold its replicas", Duration::from_secs(30), is_rebuilt);
    cluster.pass(Duration::from_secs(1));
    let said = what(&mut cluster).unwrap();
    assert!(
        said.ends_with(&format!("its {its} replicas of data shards were rebuilt on other nodes")),
        "{said}"
    );

    cluster.start(lost);
    cluster.until("it holds what it held", Duration::from_secs(40), |cluster| {
        voters(cluster) == before
    });
    cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    assert_eq!(what(&mut cluster), None);
    for address in ["a", "b", "c", "d"] {
        cluster.publish(client, &mut sender, address);
    }
}

#[test]
#[ignore = "long"]
fn a_restart_a_lost_link_and_a_lost_majority_move_no_replica() {
    let mut cluster = patient(5);
    let before = voters(&cluster);
    // Two restarts that each take nearly as long as the limit.
    for _ in 0..2 {
        cluster.kill(NodeId(2));
        cluster.pass(PATIENCE - Duration::from_secs(3));
        cluster.start(NodeId(2));
        cluster.pass(Duration::from_secs(3));
    }
    // One observer cannot reach the node, but others can.
    let leader = cluster.leader(ShardId::CLUSTER);
    let other = NodeId(if leader == NodeId(3) { 4 } else { 3 });
    cluster.cut(leader, other);
    cluster.pass(PATIENCE * 2);
    cluster.link(leader, other);
    assert_eq!(voters(&cluster), before);
    // Two of five nodes are left. They may be the ones that are cut off.
    for node in [3, 4, 5].map(NodeId) {
        cluster.kill(node);
    }
    cluster.pass(PATIENCE * 2);
    for node in [1, 2].map(NodeId) {
        assert!(cluster.node(node).context.shards.catalog().members.lost.is_empty());
    }
}

#[test]
fn nothing_is_called_rebuilding_without_a_node_to_rebuild_on() {
    let mut cluster = patient(3);
    cluster.kill(NodeId(3));
    cluster.pass(PATIENCE + Duration::from_secs(5));
    let problems = cluster.node(NodeId(1)).status().problems;
    let said: Vec<&str> = problems.iter().map(|problem| problem.what.as_str()).collect();
    assert_eq!(said, ["node 3 is lost, and there is no other node for its replicas"]);
}
