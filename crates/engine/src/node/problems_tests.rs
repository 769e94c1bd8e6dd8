//! Problems of a cluster: every node reports the same ones, each cause gives one line, and a lost
//! leader is not reported as leading.

use swarmmq_admin::status::{Problem, Severity};

use super::*;

/// Far more than problems need to reach all nodes.
const KNOWN_WITHIN: Duration = Duration::from_secs(3);

fn what(cluster: &mut Cluster, node: NodeId) -> Vec<String> {
    cluster.node(node).status().problems.into_iter().map(|problem| problem.what).collect()
}

/// Runs until all running nodes report exactly these problems.
fn until_all_say(cluster: &mut Cluster, expected: &[&str]) {
    cluster.until(&format!("all nodes say {expected:?}"), KNOWN_WITHIN, |cluster| {
        let running: Vec<NodeId> = cluster
            .hosts
            .iter()
            .filter(|(_, host)| host.node.is_some())
            .map(|(node, _)| *node)
            .collect();
        running.into_iter().all(|node| what(cluster, node) == expected)
    });
}

#[test]
fn a_problem_of_one_node_is_reported_by_all_and_the_worst_comes_first() {
    let mut cluster = healthy(3);
    until_all_say(&mut cluster, &[]);
    let ends = Problem {
        node: Some(NodeId(1)),
        what: "has a certificate that expires in 12 days".to_owned(),
        ..Problem::of(swarmmq_admin::status::ProblemKind::CertificateExpiring, None)
    };
    cluster.input(NodeId(1), Input::Host { problems: vec![ends] });
    cluster.input(NodeId(3), Input::DiskSpace { free_bytes: 10 });
    let expected = [
        "node 3 has too little free disk space",
        "node 1 has a certificate that expires in 12 days",
    ];
    until_all_say(&mut cluster, &expected);
    cluster.input(NodeId(1), Input::Host { problems: Vec::new() });
    cluster.input(NodeId(3), Input::DiskSpace { free_bytes: u64::MAX });
    until_all_say(&mut cluster, &[]);
}

#[test]
fn many_problems_of_usage_do_not_displace_one_of_the_node() {
    let mut cluster = healthy(3);
    let own = Problem::of(ProblemKind::CertificateExpiring, None);
    let mut problems = vec![Problem::of(ProblemKind::ShareFilling, None); 100];
    problems.push(own.clone());
    cluster.input(NodeId(1), Input::Host { problems });
    cluster.until("node 2 lists it", KNOWN_WITHIN, |it| what(it, NodeId(2)).contains(&own.what));
}

/// Found bug: a dead node gave one line for each shard, 18 in all.
#[test]
fn a_dead_node_is_one_problem() {
    let mut cluster = healthy(3);
    cluster.kill(NodeId(3));
    until_all_say(&mut cluster, &["node 3 cannot be reached"]);
    cluster.until("it says what follows from it", KNOWN_WITHIN, |cluster| {
        let problem = cluster.node(NodeId(1)).status().problems.remove(0);
        problem.severity() == Severity::Degraded
            && problem.meaning.contains("with a missing replica")
    });
    cluster.start(NodeId(3));
    cluster.until("it is back", HEALTHY_WITHIN, |cluster| what(cluster, NodeId(1)).is_empty());
}

#[test]
fn a_dead_node_is_not_called_harmless_while_its_shards_elect() {
    let mut cluster = healthy(3);
    until_all_say(&mut cluster, &[]);
    // A node that leads nothing learns of missing replicas only from the leaders.
    let (now, observer) = (cluster.now, NodeId(3));
    assert_eq!(cluster.leader(ShardId(0)), NodeId(1));
    cluster.node(observer).handle(now, Input::PeerDown { node: NodeId(1), gone: true });
    let problems = format!("{:?}", cluster.node(observer).status().problems);
    assert!(problems.contains("its shards lack a replica"), "{problems}");
}

/// Found bug: other nodes named the previous leader for as long as its process ran.
#[test]
fn a_leader_that_stepped_down_without_a_successor_is_named_by_no_node() {
    let mut cluster = healthy(5);
    let shard = ShardId(0);
    let leader = cluster.leader(shard);
    let voters = cluster.node(leader).context.shards[0].membership().voters.clone();
    let others: Vec<NodeId> =
        voters.into_iter().map(node_of).filter(|node| *node != leader).collect();
    let observer =
        (1..=5).map(NodeId).find(|node| *node != leader && !others.contains(node)).unwrap();
    let named = |cluster: &mut Cluster| cluster.node(observer).status().shards[0].leader;
    cluster.until("it is known", KNOWN_WITHIN, |cluster| named(cluster) == leader.0);
    others.iter().for_each(|node| cluster.kill(*node));
    cluster.until("no leader", Duration::from_secs(4), |cluster| named(cluster) == 0);
    let problem = cluster.node(observer).status().problems.remove(0);
    assert_eq!(problem.severity(), Severity::Critical, "{problem:?}");
    assert!(problem.kind == ProblemKind::MajorityUnreachable, "{problem:?}");
}

#[test]
fn a_stopped_log_is_one_line() {
    let mut cluster = healthy(3);
    cluster.input(NodeId(3), Input::DiskFailed { what: "EIO".into() });
    cluster.pass(Duration::from_secs(5));
    until_all_say(&mut cluster, &["node 3 reports a fault: the log stopped: EIO"]);
}

#[test]
fn the_only_node_that_runs_names_a_frozen_majority_and_knows_no_leader() {
    let mut cluster = healthy(3);
    cluster.pass(KNOWN_WITHIN);
    for node in [1, 2] {
        cluster.hosts.get_mut(&NodeId(node)).unwrap().iteration_time = Duration::from_secs(600);
    }
    cluster.pass(2 * KNOWN_WITHIN);
    assert_eq!(what(&mut cluster, NodeId(3)), ["nodes 1, 2 cannot be reached"]);
    let status = cluster.node(NodeId(3)).status();
    assert!(
        status.problems[0].severity() == Severity::Critical
            && status.shards.iter().all(|it| it.leader == 0)
    );
    let metrics = cluster.node(NodeId(3)).report().metrics;
    let leaderless =
        metrics.iter().find(|metric| metric.name == "swarmmq_shards_leaderless").unwrap();
    assert_eq!(leaderless.samples[0].1 as usize, status.shards.len() + 1);
}

#[test]
fn a_group_that_is_behind_has_metrics_however_many_groups_there_are() {
    let mut cluster = healthy(1);
    let client = cluster.connect(NodeId(1));
    for address in (0..200).map(|number| format!("a{number}")).chain(["z".to_owned()]) {
        cluster.make(client, &address);
        let consumer = cluster.connect(NodeId(1));
        cluster.join(consumer, &address, "g", 1, 0);
        cluster.input(NodeId(1), Input::Disconnected { connection: consumer.1 });
    }
    cluster.publish(client, &mut Sender::new(1), "z");
    let listed = [1, 60].map(|seconds| {
        cluster.pass(Duration::from_secs(seconds));
        let metrics = cluster.node(NodeId(1)).report().metrics;
        metrics
            .iter()
            .find(|metric| metric.name == "swarmmq_group_lag_seconds")
            .unwrap()
            .samples
            .len()
    });
    assert_eq!(listed, [200, 201]);
}

/// Promise P8: a problem whose only advice is to wait ends by itself.
#[test]
#[ignore = "long"]
fn advice_to_wait_is_given_only_where_waiting_helps() {
    for (frozen, removed) in [(2, 5), (3, 5), (4, 5), (2, 3), (4, 3), (5, 2)] {
        let mut cluster = healthy(5);
        let client = cluster.connect(NodeId(1));
        let much_later = cluster.now.monotonic + Duration::from_hours(1);
        cluster.hosts.get_mut(&NodeId(frozen)).unwrap().next_iteration = much_later;
        cluster.kill(NodeId(removed));
        cluster.pass(KNOWN_WITHIN);
        let removal = AdminRequest::NodeRemove { node: NodeId(removed) };
        assert_eq!(administrate(&mut cluster, client, removal), None);
        cluster.pass(Duration::from_secs(15));
        let problems = cluster.node(NodeId(1)).status().problems;
        let waits = problems.iter().find(|it| it.action.starts_with("wait"));
        assert_eq!(waits, None, "node {frozen} is frozen, node {removed} is removed");
    }
}

#[test]
fn messages_that_wait_longer_than_their_group_tolerates_are_a_problem() {
    let mut cluster = healthy(3);
    let client = cluster.connect(NodeId(1));
    cluster.make(client, "a");
    cluster.join(client, "a", "copier", 1, 0);
    cluster.join(client, "a", "patient", 2, 0);
    cluster.publish(client, &mut Sender::new(1), "a");
    let limit = |group, wait_max| AdminRequest::GroupLimitWait {
        address: Address::parse("a").unwrap(),
        group: GroupName::parse(group).unwrap(),
        wait_max,
    };
    let wait_max = Duration::from_secs(6);

    let unknown = limit("unknown", Some(wait_max));
    assert_eq!(administrate(&mut cluster, client, unknown), Some(Code::NoSuchGroup));
    assert_eq!(administrate(&mut cluster, client, limit("copier", Some(wait_max))), None);
    cluster.pass(wait_max / 2);
    assert_eq!(what(&mut cluster, NodeId(1)), [""; 0]);
    cluster.pass(wait_max / 2);
    until_all_say(&mut cluster, &["messages of a wait to be forwarded, in group copier"]);

    assert_eq!(administrate(&mut cluster, client, limit("copier", None)), None);
    until_all_say(&mut cluster, &[]);
}
