//! Examples of what `status` and `node ok-to-stop` claim (promise P8). The simulator tries their
//! claims out after random failures.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_node_through_which_the_other_two_reach_each_other_cannot_be_lost() {
    let mut cluster = healthy(3);
    cluster.cut(NodeId(1), NodeId(2));
    cluster.pass(2 * SECOND);
    for observer in [1, 2, 3].map(NodeId) {
        let report = cluster.node(observer).status();
        let kinds = Vec::from_iter(report.problems.iter().map(|it| it.kind));
        assert_eq!(
            (report.needed_nodes(), kinds),
            (vec![NodeId(3)], vec![ProblemKind::NoRedundancy])
        );
    }
}

#[test]
fn problems_of_usage_or_speed_do_not_hide_that_no_node_can_be_spared() {
    let mut cluster = healthy(3);
    cluster.cut(NodeId(1), NodeId(2));
    for kind in [ProblemKind::BacklogFull, ProblemKind::NodeSlow] {
        let problems = vec![swarmmq_admin::status::Problem::of(kind, None)];
        cluster.input(NodeId(1), Input::Host { problems });
        cluster.pass(2 * SECOND);
        let kinds = cluster.node(NodeId(1)).status().problems.into_iter().map(|it| it.kind);
        assert_eq!(Vec::from_iter(kinds), [kind, ProblemKind::NoRedundancy]);
    }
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
        assert_eq!(cluster.node(NodeId(1)).status().needed_nodes(), [1, 2].map(NodeId));
        cluster.add(dead + 1, 7);
        cluster.until("any node can be lost", 20 * SECOND, |cluster| {
            let report = cluster.node(NodeId(1)).status();
            report.nodes.iter().all(|node| report.survives(&[node.id]))
        });
    }
}

#[test]
fn only_a_drain_makes_a_node_needed_while_another_voter_is_down() {
    let mut cluster = healthy(3);
    let voters = |cluster: &mut Cluster| cluster.node(NodeId(1)).status().cluster_shard.replicas;
    cluster.kill(NodeId(3));
    cluster.pass(3 * SECOND);
    // The cluster shard prefers this node to node 2.
    cluster.add(4, 7);
    cluster.pass(10 * SECOND);
    assert_eq!(voters(&mut cluster), [1, 2, 3]);
    let client = cluster.connect(NodeId(1));
    let drain = AdminRequest::NodeDrain { node: NodeId(2), draining: true };
    assert_eq!(administrate(&mut cluster, client, drain), None);
    cluster.until("node 2 has no vote", 20 * SECOND, |cluster| voters(cluster) == [1, 3, 4]);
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
    let restart = |cluster: &mut Cluster, node| {
        cluster.kill(NodeId(node));
        cluster.start(NodeId(node));
        cluster.pass(3 * SECOND);
    };
    assert_eq!(
        [2, 3, 9].map(|it| may_stop(&mut cluster, it)),
        [None, refused, Some(Code::NoSuchNode)]
    );
    restart(&mut cluster, 2);
    assert_eq!([3, 4, 3].map(|it| may_stop(&mut cluster, it)), [None, refused, None]);
    restart(&mut cluster, 3);
    assert_eq!(may_stop(&mut cluster, 4), refused, "the second permission may not be used yet");
    cluster.pass(10 * SECOND);
    cluster.kill(NodeId(4));
    cluster.pass(3 * SECOND);
    assert_eq!(may_stop(&mut cluster, 4), None);
    cluster.start(NodeId(4));
    cluster.pass(3 * SECOND);
    assert_eq!(may_stop(&mut cluster, 5), None, "the start of a node that was down counts too");
}

#[test]
fn a_drained_node_that_dies_is_dead() {
    let mut cluster = healthy(4);
    let client = cluster.connect(NodeId(2));
    let drain = AdminRequest::NodeDrain { node: NodeId(4), draining: true };
    assert_eq!(administrate(&mut cluster, client, drain), None);
    cluster.kill(NodeId(4));
    cluster.until("it is dead", Duration::from_secs(5), |cluster| {
        let node = &cluster.node(NodeId(1)).status().nodes[3];
        node.drained && node.state == NodeState::Dead
    });
}

#[test]
fn a_drain_is_not_refused_because_a_shard_changes_its_leader() {
    let mut cluster = healthy(5);
    let client = cluster.connect(NodeId(1));
    cluster.hosts.values_mut().for_each(|host| host.iteration_time = SECOND / 50);
    for delay in 0..10 {
        let drain = |node, draining| AdminRequest::NodeDrain { node: NodeId(node), draining };
        cluster.kill(NodeId(2));
        cluster.start(NodeId(2));
        cluster.pass(SECOND / 50 * delay);
        let request = AdminRequest::NodeDrainIfSafe(NodeId(3));
        assert_eq!(administrate(&mut cluster, client, request), None, "{delay}");
        assert_eq!(administrate(&mut cluster, client, drain(3, false)), None);
        cluster.until("node 2 leads again", 30 * SECOND, |cluster| {
            let shards = cluster.node(NodeId(1)).status().shards;
            shards.iter().any(|shard| shard.leader == 2 && shard.is_on(&[NodeId(3)]))
        });
    }
}

#[test]
fn an_election_that_outlasts_the_survey_is_refused_with_a_code_that_clients_repeat() {
    let node = NodeId(3);
    let mut cluster = healthy(5);
    let client = cluster.connect(NodeId(1));
    let (name, value) = ("cluster.replicas".to_owned(), "5".to_owned());
    assert_eq!(administrate(&mut cluster, client, AdminRequest::SettingSet { name, value }), None);
    cluster.until("node 2 leads a shard of five", 60 * SECOND, |cluster| {
        let report = cluster.node(NodeId(1)).status();
        report.all_shards().all(|shard| shard.in_sync.len() == 5)
            && report.all_shards().any(|shard| shard.leader == 2)
    });
    // A slow machine makes the election long.
    cluster.hosts.values_mut().for_each(|host| host.iteration_time = SECOND / 10);
    [1, 3, 4, 5].into_iter().for_each(|other| cluster.cut(NodeId(2), NodeId(other)));
    let mut refusals = Vec::new();
    let stop = AdminRequest::NodeOkToStop { node, time: SECOND };
    while let Some(code) = administrate(&mut cluster, client, stop.clone()) {
        refusals.push(code);
        assert!(code == Code::NotLeader && refusals.len() < 20, "{refusals:?}");
    }
    assert_ne!(refusals, [], "the election was over too soon for this test");
}

#[test]
fn a_node_without_a_vote_may_not_stop_while_it_carries_the_packets_of_a_majority() {
    let mut cluster = healthy(4);
    let (client, node) = (cluster.connect(NodeId(4)), NodeId(4));
    assert_eq!(administrate(&mut cluster, client, AdminRequest::NodeDrainIfSafe(node)), None);
    cluster.until("it is empty", 20 * SECOND, |cluster| {
        cluster.node(node).status().all_shards().all(|shard| shard.in_sync == [1, 2, 3])
    });
    cluster.kill(NodeId(3));
    cluster.cut(NodeId(1), NodeId(2));
    cluster.pass(4 * SECOND);
    let stop = AdminRequest::NodeOkToStop { node, time: SECOND };
    assert_eq!(administrate(&mut cluster, client, stop), Some(Code::TooFewNodes));
}

#[test]
fn a_reservation_can_be_ended_by_the_name_of_its_node() {
    let mut cluster = healthy(5);
    cluster.pass(2 * SECOND);
    let client = cluster.connect(NodeId(1));
    let outcomes = [(2, 60), (3, 0), (3, 60), (2, 0), (3, 60)].map(|(node, seconds)| {
        let stop = AdminRequest::NodeOkToStop { node: NodeId(node), time: seconds * SECOND };
        administrate(&mut cluster, client, stop)
    });
    assert_eq!(outcomes, [None, None, Some(Code::TooFewNodes), None, None]);
}

/// Asks `nodes` to stop when it is safe, and ends each when it may. Returns those that have ended.
fn stop_when_safe(cluster: &mut Cluster, nodes: &[u16], seconds: u32) -> Vec<u16> {
    nodes.iter().for_each(|node| cluster.input(NodeId(*node), Input::StopWanted));
    let (mut waiting, mut ended) = (nodes.to_vec(), Vec::new());
    for _ in 0..20 * seconds {
        cluster.pass(SECOND / 20);
        let may_stop = waiting.extract_if(.., |node| cluster.node(NodeId(*node)).may_stop());
        for node in Vec::from_iter(may_stop) {
            cluster.kill(NodeId(node));
            ended.push(node);
        }
    }
    ended
}

#[test]
fn a_wanted_stop_waits_for_a_node_that_is_down_and_through_the_crash_of_another() {
    let mut cluster = healthy(3);
    cluster.kill(NodeId(1));
    assert_eq!(stop_when_safe(&mut cluster, &[3], 15), [0; 0]);
    let problems = cluster.node(NodeId(2)).status().problems;
    assert!(
        problems.iter().any(|it| (it.kind, it.node) == (ProblemKind::Draining, Some(NodeId(3))))
    );
    cluster.kill(NodeId(2));
    assert_eq!(stop_when_safe(&mut cluster, &[3], 15), [0; 0]);
    cluster.start(NodeId(2));
    assert_eq!(stop_when_safe(&mut cluster, &[3], 5), [0; 0]);
    cluster.start(NodeId(1));
    assert_eq!(stop_when_safe(&mut cluster, &[3], 5), [3]);
}

#[test]
fn of_two_wanted_stops_the_second_waits_until_the_first_node_is_back() {
    let mut cluster = healthy(3);
    cluster.pass(2 * SECOND);
    let [first] = stop_when_safe(&mut cluster, &[2, 3], 5)[..] else { panic!("not one") };
    cluster.start(NodeId(first));
    assert_eq!(stop_when_safe(&mut cluster, &[5 - first], 5), [5 - first]);
}

#[test]
fn an_earlier_response_does_not_hide_the_wish_of_a_node_that_has_left_since() {
    let mut cluster = healthy(3);
    cluster.input(NodeId(1), Input::Drain);
    cluster.pass(3 * SECOND);
    // The survey of node 2 stays open for the silent node 1, which leads nothing.
    [2, 3].into_iter().for_each(|node| cluster.cut(NodeId(1), NodeId(node)));
    cluster.input(NodeId(2), Input::StopWanted);
    cluster.pass(SECOND / 20);
    assert_eq!(stop_when_safe(&mut cluster, &[2, 3], 4).len(), 2);
}

#[test]
fn no_wanted_stop_waits_if_all_that_run_are_asked_at_whatever_moments() {
    for pause in [0, 1, 20, 150, 700, 3_000].map(Duration::from_millis) {
        let mut cluster = healthy(3);
        cluster.kill(NodeId(1));
        cluster.input(NodeId(2), Input::StopWanted);
        cluster.pass(pause);
        assert_eq!(stop_when_safe(&mut cluster, &[2, 3], 4).len(), 2, "{pause:?}");
    }
    let mut cluster = healthy(3);
    [1, 2].into_iter().for_each(|node| cluster.cut(NodeId(node), NodeId(3)));
    assert_eq!(stop_when_safe(&mut cluster, &[3], 13), [3], "it is of use to no other");
}
