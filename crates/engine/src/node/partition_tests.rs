//! Nodes that are cut off, and nodes that a forced recovery has expelled: what they tell clients,
//! probes and operators, and that there is one cluster.

use swarmmq_admin::status::{ClusterState, Problem};
use swarmmq_protocol::handshake::Purpose;

use super::*;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn problems(cluster: &mut Cluster, node: NodeId) -> Vec<Problem> {
    cluster.node(node).status().problems
}

fn gauge(cluster: &mut Cluster, node: NodeId, name: &str) -> f64 {
    let metrics = cluster.node(node).report().metrics;
    metrics.iter().find(|metric| metric.name == name).unwrap().samples.iter().map(|it| it.1).sum()
}

/// Cuts `node` off from all others, and lets it recover without them.
fn recover_alone(cluster: &mut Cluster, node: NodeId) -> Vec<Generation> {
    let others: Vec<NodeId> = NODES.into_iter().filter(|other| *other != node).collect();
    others.iter().for_each(|other| cluster.cut(node, *other));
    cluster.pass(Duration::from_secs(5));
    let client = cluster.connect(node);
    recover(cluster, client, &others);
    cluster.connect_as(node, Purpose::All, &[]).1.generations
}

/// Lets `node` see the hello of `other`, as in a handshake that ends with a refusal.
fn meet(cluster: &mut Cluster, node: NodeId, other: NodeId) {
    let hello = Box::new(cluster.node(other).hello());
    cluster.input(node, Input::PeerProven { hello });
    cluster.run();
}

#[test]
fn a_node_that_is_cut_off_tells_old_and_new_clients_and_probes_until_it_is_back() {
    let [one, two, three] = NODES;
    let mut cluster = healthy(3);
    cluster.pass(Duration::from_secs(2));
    let client = cluster.connect(three);
    // The links stay open and carry nothing, as behind a black hole.
    for node in [one, two] {
        cluster.hosts.get_mut(&node).unwrap().iteration_time = Duration::from_secs(3);
    }
    cluster.pass(Duration::from_secs(1));
    let Some((_, Frame::Availability(announced))) = cluster.take(client).pop() else { panic!() };
    assert_eq!(announced.without_quorum.len(), SHARDS as usize + 1);
    assert_eq!(announced.reason, "node 3 has no majority of the cluster: it cannot use nodes 1, 2");
    assert_eq!(cluster.connect_as(three, Purpose::All, &[]).1, announced);
    assert_eq!(cluster.node(three).report().reason, announced.reason);
    assert_eq!(gauge(&mut cluster, three, "swarmmq_quorum"), 0.0);

    cluster.hosts.values_mut().for_each(|host| host.iteration_time = Duration::ZERO);
    cluster.until("it is back", SERVES_WITHIN, |cluster| cluster.is_healthy());
    let last = cluster.take(client).pop();
    assert_eq!(last, Some((0, Frame::Availability(Availability::default()))));
}

#[test]
fn recovery_is_advised_only_for_nodes_whose_processes_have_ended() {
    let [one, two, three] = NODES;
    let advice = |cluster: &mut Cluster| {
        cluster.pass(Duration::from_secs(5));
        problems(cluster, three).into_iter().map(|problem| problem.action).collect::<String>()
    };
    let mut cluster = healthy(3);
    [one, two].into_iter().for_each(|node| cluster.cut(node, three));
    let cut_off = advice(&mut cluster);
    assert!(cut_off.contains("node 3 cut off") && !cut_off.contains("recover"), "{cut_off}");
    assert!(cluster.node(one).report().ready && !cluster.node(three).report().ready);
    assert_eq!(gauge(&mut cluster, one, "swarmmq_node_unreachable"), 1.0);
    let exposed = [one, two].map(|it| gauge(&mut cluster, it, "swarmmq_shards_without_redundancy"));
    assert_eq!(exposed, [f64::from(SHARDS + 1); 2]);

    let mut cluster = healthy(3);
    cluster.pass(Duration::from_secs(1));
    [one, two].into_iter().for_each(|node| cluster.kill(node));
    assert!(advice(&mut cluster).contains("`swarmmq recover 1 2`"));
    cluster.input(three, Input::PeerInDoubt { node: one });
    let in_doubt = advice(&mut cluster);
    assert!(in_doubt.contains("may be running") && !in_doubt.contains("recover"), "{in_doubt}");
}

#[test]
fn a_node_that_reaches_another_replica_only_via_a_relay_is_not_ready() {
    let [one, two, three] = NODES;
    let mut cluster = healthy(3);
    cluster.pass(Duration::from_secs(2));
    cluster.cut(one, two);
    cluster.pass(Duration::from_secs(3));
    let reasons = [one, two, three].map(|node| cluster.node(node).report().reason);
    assert_eq!(reasons, ["no link of its own to node 2", "no link of its own to node 1", ""]);
}

#[test]
fn a_node_whose_disk_does_not_finish_a_write_is_not_ready() {
    let mut cluster = healthy(1);
    let now = cluster.now.monotonic;
    cluster.node(NodeId(1)).reports.load.writes(now);
    cluster.now.monotonic = now + Duration::from_secs(2);
    cluster.input(NodeId(1), Input::Woken);
    assert!(cluster.node(NodeId(1)).report().reason.starts_with("the disk does not answer"));
}

#[test]
fn a_cluster_of_three_that_is_down_to_one_copy_is_degraded_until_it_has_three_nodes_again() {
    let one = NodeId(1);
    assert_eq!(healthy(2).node(one).status().state(), ClusterState::Healthy);
    let mut cluster = healthy(3);
    recover_alone(&mut cluster, one);
    NODES[1..].iter().for_each(|node| cluster.kill(*node));
    for added in [4, 5] {
        cluster.pass(Duration::from_secs(3));
        assert_eq!(
            problems(&mut cluster, one)[0].kind,
            swarmmq_admin::status::ProblemKind::OneCopy
        );
        assert_eq!(gauge(&mut cluster, one, "swarmmq_status"), 1.0);
        cluster.add(added, 7);
    }
    cluster.until("healthy", SERVES_WITHIN, |cluster| problems(cluster, one).is_empty());
    assert_eq!(cluster.node(NodeId(5)).hello().generations.len(), 1, "new nodes carry it on");
}

#[test]
fn expelled_nodes_confirm_nothing_once_a_client_has_told_one_of_them_also_after_a_restart() {
    let [one, two, three] = NODES;
    let mut cluster = healthy(3);
    let generations = recover_alone(&mut cluster, one);
    let (client, mut sender) = (cluster.connect(three), Sender::new(1));
    cluster.make(client, "a");
    cluster.publish(client, &mut sender, "a");

    cluster.connect_as(two, Purpose::All, &generations);

    let last = cluster.take(client).pop();
    assert!(matches!(&last, Some((_, Frame::Availability(it))) if it.is_fenced), "{last:?}");
    assert!(!cluster.node(three).is_authenticated(client.1));
    [two, three].into_iter().for_each(|node| cluster.kill(node));
    [two, three].into_iter().for_each(|node| cluster.start_alone(node));
    cluster.link(two, three);
    cluster.pass(Duration::from_secs(5));
    for node in [two, three] {
        assert!(cluster.node(node).shards().iter().all(|shard| !shard.is_serving()));
        let (client, announced) = cluster.connect_as(node, Purpose::All, &[]);
        assert!(announced.is_fenced && !cluster.node(node).is_authenticated(client.1));
        let said = problems(&mut cluster, node);
        assert!(said.len() == 1 && said[0].kind == ProblemKind::Expelled, "{said:?}");
        let (operator, _) = cluster.connect_as(node, Purpose::Administration, &[]);
        assert_eq!(plan(&mut cluster, operator, &[one]), Err(Some(Code::Removed)));
        let chosen = administrate(&mut cluster, operator, AdminRequest::ChooseGeneration);
        assert_eq!(chosen, Some(Code::State));
    }
    meet(&mut cluster, one, two);
    assert!(!cluster.node(one).is_fenced());
}

#[test]
fn a_client_cannot_forge_a_generation() {
    let mut cluster = healthy(3);
    let config = cluster.hosts[&NodeId(1)].config.clone();
    let signed_with = |secret: &PrivateKey| {
        let expelled = [((NodeId(2), 92), [0; 32])].into();
        let signer = ((config.node, config.incarnation), secret);
        [Generation::sign(config.cluster, signer, 1, expelled, BTreeSet::new())]
    };
    cluster.connect_as(NodeId(2), Purpose::All, &signed_with(&PrivateKey::new([77; 32])));
    assert!(!cluster.node(NodeId(2)).is_fenced());
    cluster.connect_as(NodeId(2), Purpose::All, &signed_with(&config.secret));
    assert!(cluster.node(NodeId(2)).is_fenced());
}

#[test]
fn two_sides_that_expelled_each_other_serve_nothing_until_one_is_chosen() {
    let [one, _, three] = NODES;
    let mut cluster = healthy(3);
    recover_alone(&mut cluster, one);
    recover_alone(&mut cluster, three);
    meet(&mut cluster, one, three);
    meet(&mut cluster, three, one);
    for node in [one, three] {
        assert!(cluster.connect_as(node, Purpose::All, &[]).1.is_fenced);
        assert_eq!(problems(&mut cluster, node)[0].kind, ProblemKind::Conflict);
    }

    let (operator, _) = cluster.connect_as(three, Purpose::Administration, &[]);
    assert_eq!(administrate(&mut cluster, operator, AdminRequest::ChooseGeneration), None);
    meet(&mut cluster, three, one);
    meet(&mut cluster, one, three);
    meet(&mut cluster, three, one);

    assert_eq!(problems(&mut cluster, one)[0].kind, ProblemKind::Expelled);
    let client = cluster.connect(three);
    cluster.make(client, "a");
    cluster.publish(client, &mut Sender::new(1), "a");
}

#[test]
fn choosing_both_sides_is_a_conflict_again() {
    let [one, _, three] = NODES;
    let mut cluster = healthy(3);
    recover_alone(&mut cluster, one);
    recover_alone(&mut cluster, three);
    meet(&mut cluster, one, three);
    meet(&mut cluster, three, one);
    for node in [one, three] {
        let (operator, _) = cluster.connect_as(node, Purpose::Administration, &[]);
        assert_eq!(administrate(&mut cluster, operator, AdminRequest::ChooseGeneration), None);
    }
    for (node, other) in [(one, three), (three, one)] {
        meet(&mut cluster, node, other);
        assert_eq!(problems(&mut cluster, node)[0].kind, ProblemKind::Conflict);
    }
}
