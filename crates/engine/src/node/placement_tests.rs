//! Zones, the planner and early elections in a running cluster.

use swarmmq_admin::placement::{Goal, PlacementReport};
use swarmmq_catalog::{event::CatalogEvent, members::NodeEvent};
use swarmmq_protocol::id::Zone;
use swarmmq_replica::shard::entry::Command;

use super::*;

const WITHIN: Duration = Duration::from_secs(30);

impl Cluster {
    /// Restarts the nodes one by one, each with the zone of its letter.
    fn label(&mut self, zones: &str) {
        for (node, zone) in (1..).map(NodeId).zip(zones.chars()) {
            self.kill(node);
            self.hosts.get_mut(&node).unwrap().config.zone = Zone::parse(&zone.to_string());
            self.start(node);
            self.until("healthy", WITHIN, |cluster| cluster.is_healthy());
        }
    }

    fn placement(&mut self) -> PlacementReport {
        self.node(NodeId(1)).placement(true)
    }

    fn problems(&mut self) -> Vec<String> {
        let problems = self.node(NodeId(1)).status().problems.into_iter();
        problems.map(|problem| format!("{}: {}", problem.what, problem.action)).collect()
    }

    /// Lets time pass until every shard is where it should be, and the planner has no move.
    fn settle(&mut self) -> PlacementReport {
        self.until("no moves", WITHIN, |cluster| {
            let PlacementReport { shards, moves, held_back, .. } = cluster.placement();
            let is_led = shards.iter().all(|shard| shard.leader == shard.intended.first().copied());
            is_led && moves.is_empty() && held_back.is_empty() && cluster.is_healthy()
        });
        self.placement()
    }

    fn change(&mut self, name: &str, value: &str) -> Option<Code> {
        let client = self.connect(NodeId(1));
        let (name, value) = (name.to_owned(), value.to_owned());
        administrate(self, client, AdminRequest::SettingSet { name, value })
    }
}

#[test]
fn a_cluster_that_gets_zones_survives_the_loss_of_each() {
    let mut cluster = healthy(5);
    cluster.label("aa");
    cluster.until("the others are named", WITHIN, |cluster| {
        matches!(&cluster.problems()[..], [one] if one.starts_with("no zone is set for nodes 3, 4, 5"))
    });
    cluster.label("aabbb");
    cluster.settle();
    let problems = cluster.problems();
    assert!(problems[0].contains("add a node in a third zone"), "{problems:?}");
    cluster.label("aabbc");
    for zone in [&[3, 4][..], &[5], &[1, 2]] {
        cluster.settle();
        cluster.until("no problems", WITHIN, |cluster| cluster.problems().is_empty());
        zone.iter().for_each(|node| cluster.kill(NodeId(*node)));
        cluster.pass(Duration::from_secs(1));
        for shard in (0..SHARDS).map(ShardId).chain([ShardId::CLUSTER]) {
            assert!(!zone.contains(&cluster.leader(shard).0));
        }
        zone.iter().for_each(|node| cluster.start(NodeId(*node)));
    }
}

#[test]
fn a_pause_leaves_no_shard_with_four_replicas() {
    let mut cluster = healthy(5);
    let has_four = |cluster: &mut Cluster| {
        cluster.node(NodeId(1)).status().shards.iter().any(|shard| shard.replicas.len() == 4)
    };
    cluster.kill(NodeId(5));
    assert_eq!(cluster.change("cluster.replicas", "5"), None);
    cluster.until("a shard is halfway", WITHIN, has_four);
    assert_eq!(cluster.change("placement.paused", "true"), None);
    cluster.start(NodeId(5));
    cluster.until("it has completed its change", WITHIN, |cluster| !has_four(cluster));
}

#[test]
fn leaders_are_spread_evenly_then_follow_zones_and_pins_also_after_a_restart() {
    let mut cluster = healthy(5);
    let report = cluster.settle();
    assert!(report.nodes.iter().all(|node| node.leads <= 1), "{report:?}");
    assert!(report.shards.iter().any(|shard| shard.goal == Some(Goal::Count)));
    cluster.label("aabbc");
    cluster.settle();
    assert_eq!(cluster.change("placement.leader_zones", "d"), Some(Code::NoSuchNode));
    assert_eq!(cluster.change("placement.leader_zones", "c"), None);
    assert_eq!(cluster.settle().nodes[4].leads, SHARDS);

    let (client, shard) = (cluster.connect(NodeId(1)), ShardId(2));
    let holders = cluster.placement().shards[2].intended.clone();
    let other = (1..=5).map(NodeId).find(|node| !holders.contains(node));
    for (node, refusal) in [(other, Some(Code::NoSuchNode)), (Some(holders[1]), None)] {
        assert_eq!(administrate(&mut cluster, client, AdminRequest::Pin { shard, node }), refusal);
    }
    let before = cluster.settle();
    assert_eq!((cluster.leader(shard), before.shards[2].goal), (holders[1], Some(Goal::Pin)));
    let state = cluster.node(NodeId(1)).context.shards.cluster_shard().state();
    let read =
        swarmmq_replica::shard::state::ReplicaState::read(&state.to_bytes(), state.data.bugs)
            .unwrap();
    assert_eq!(read.catalog, state.catalog);
    (1..=5).for_each(|node| cluster.kill(NodeId(node)));
    (1..=5).for_each(|node| cluster.start(NodeId(node)));
    assert_eq!(cluster.settle(), before);

    let client = cluster.connect(NodeId(1));
    assert_eq!(administrate(&mut cluster, client, AdminRequest::Pin { shard, node: None }), None);
    assert_eq!(cluster.settle().nodes[4].leads, SHARDS);
}

#[test]
fn the_number_of_replicas_changes_only_to_what_the_nodes_can_hold() {
    let mut cluster = healthy(4);
    assert_eq!(cluster.change("cluster.replicas", "5"), Some(Code::Limit));
    cluster.add(5, 7);
    cluster.until("a member", WITHIN, |cluster| cluster.placement().nodes.len() == 5);
    for count in [5, 3] {
        assert_eq!(cluster.change("cluster.replicas", &count.to_string()), None);
        cluster.until("all have them", WITHIN, |cluster| {
            let shards = cluster.node(NodeId(1)).status().shards;
            shards.iter().all(|it| it.replicas.len() == count && it.in_sync.len() == count)
        });
    }
}

/// Publishes to a shard of five nodes, and lets `fault` hit its leader `delay_ms` later. Returns
/// the time until another node serves the shard, if that happens within half a second.
fn failover_time(delay_ms: u64, fault: impl Fn(&mut Cluster, NodeId)) -> Option<Duration> {
    let (mut cluster, mut sender) = (without_planner(5), Sender::new(1));
    let shard = sender.shard("a", None, false);
    let leader = cluster.leader(shard);
    let client = cluster.connect(leader);
    cluster.make(client, "a");
    cluster.publish(client, &mut sender, "a");
    cluster.pass(Duration::from_millis(delay_ms));
    fault(&mut cluster, leader);
    (0..50).map(|step| Duration::from_millis(10 * step)).find(|_| {
        cluster.pass(Duration::from_millis(10));
        let others = cluster.hosts.iter().filter(|(id, _)| **id != leader);
        others.flat_map(|(_, host)| host.node.as_ref()?.shard(shard)).any(|it| it.is_serving())
    })
}

#[test]
fn a_stalled_leader_is_replaced_early_only_if_its_shard_is_busy_and_both_followers_agree() {
    let freeze = |cluster: &mut Cluster, leader| {
        let until = cluster.now.monotonic + Duration::from_secs(2);
        cluster.hosts.get_mut(&leader).unwrap().next_iteration = until;
    };
    for delay_ms in [0, 40, 90] {
        let time = failover_time(delay_ms, freeze).expect("it is replaced");
        assert!(time <= Duration::from_millis(220), "{time:?}");
    }
    assert_eq!(failover_time(1_500, freeze), None, "an idle shard waits for the timeout");
    let silence_one = |cluster: &mut Cluster, leader: NodeId| {
        let shard = Sender::new(1).shard("a", None, false);
        let voters = &cluster.node(leader).shard(shard).unwrap().membership().voters;
        let follower = voters.iter().map(|it| node_of(*it)).find(|node| *node != leader).unwrap();
        cluster.slow = Some((leader, follower));
    };
    assert_eq!(failover_time(0, silence_one), None);
}

/// Found bug: a snapshot could name only 16 learners, so the leader of the cluster shard panicked.
#[test]
fn a_cluster_of_24_nodes_becomes_healthy() {
    assert_eq!(healthy(24).placement().nodes.len(), 24);
}

/// Five nodes, each with a replica of every shard.
fn with_five_replicas() -> Cluster {
    let mut cluster = healthy(5);
    assert_eq!(cluster.change("cluster.replicas", "5"), None);
    cluster.until("all have five", WITHIN, |cluster| {
        cluster.node(NodeId(1)).status().shards.iter().all(|it| it.in_sync.len() == 5)
    });
    cluster
}

/// Found bug: nodes count as lost for some seconds after their return, and three replicas were
/// healthy meanwhile.
#[test]
fn after_the_return_of_two_lost_nodes_no_node_is_healthy_before_there_are_five_replicas() {
    let mut cluster = with_five_replicas();
    assert_eq!(cluster.change("cluster.rebuild_after", "5s"), None);
    [4, 5].into_iter().for_each(|node| cluster.kill(NodeId(node)));
    cluster.until("all have three", WITHIN, |cluster| {
        cluster.node(NodeId(1)).status().all_shards().all(|shard| shard.replicas.len() == 3)
    });
    [4, 5].into_iter().for_each(|node| cluster.start(NodeId(node)));
    let healthy_view = |cluster: &mut Cluster| {
        let mut views = (1..=5).map(|node| cluster.node(NodeId(node)).status());
        views.find(|status| status.state() == swarmmq_admin::status::ClusterState::Healthy)
    };
    cluster.until("one is healthy", WITHIN, |cluster| healthy_view(cluster).is_some());
    let status = healthy_view(&mut cluster).unwrap();
    assert!(status.survives(&[NodeId(1), NodeId(2)]), "{status:?}");
}

#[test]
#[ignore = "long"]
fn fewer_replicas_never_mean_that_a_dead_one_stays_and_live_ones_go() {
    for second in (2..=4).map(NodeId) {
        let mut cluster = with_five_replicas();
        cluster.kill(NodeId(5));
        cluster.pass(Duration::from_secs(5));
        assert_eq!(cluster.change("cluster.replicas", "3"), None);
        cluster.pass(Duration::from_secs(10));
        cluster.kill(second);
        cluster.pass(Duration::from_secs(5));
        (0..SHARDS).for_each(|shard| assert_ne!(cluster.leader(ShardId(shard)), second));
    }
}

#[test]
fn a_removal_beside_a_dead_node_leaves_three_running_replicas() {
    let mut cluster = with_five_replicas();
    cluster.kill(NodeId(5));
    cluster.pass(Duration::from_secs(5));
    let (client, node) = (cluster.connect(NodeId(2)), NodeId(1));
    assert_eq!(administrate(&mut cluster, client, AdminRequest::NodeRemove { node }), None);
    cluster.kill(node);
    cluster.until("three running replicas", WITHIN, |cluster| {
        cluster.node(NodeId(2)).status().shards.iter().all(|it| it.replicas == [2, 3, 4])
    });
}

#[test]
fn no_removal_takes_the_majority_of_the_cluster_shard() {
    let mut cluster = healthy(5);
    let leader = cluster.leader(ShardId::CLUSTER);
    let others: Vec<NodeId> = (1..=5).map(NodeId).filter(|it| *it != leader).collect();
    let (dead, needed) = (others[0], others[2]);
    others[..2].iter().for_each(|node| cluster.kill(*node));
    cluster.pass(Duration::from_secs(5));
    let client = cluster.connect(leader);
    for request in
        [AdminRequest::NodeRemoveCheck { node: needed }, AdminRequest::NodeRemove { node: needed }]
    {
        assert_eq!(administrate(&mut cluster, client, request), Some(Code::NodeSilent));
    }
    assert_eq!(administrate(&mut cluster, client, AdminRequest::NodeRemove { node: dead }), None);
}

/// The process of a removed node ends at any moment, also between two steps of a shard.
#[test]
fn no_shard_counts_on_a_removed_node_when_it_drops_a_replica() {
    let (mut cluster, removed) = (with_five_replicas(), NodeId(3));
    assert_eq!(cluster.change("cluster.rebuild_after", "5s"), None);
    [4, 5].into_iter().for_each(|node| cluster.kill(NodeId(node)));
    cluster.pass(Duration::from_secs(3));
    // As if the request had been checked just before the two died.
    let leader = cluster.leader(ShardId::CLUSTER);
    let (now, event) = (cluster.now, CatalogEvent::Node(NodeEvent::Removed { node: removed }));
    let request = ShardRequest::Propose(Command::Catalog(event));
    cluster.node(leader).serve(now, SHARDS as usize, Requester::Local(0), request);
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.node(NodeId(1)).status().shards.iter().all(|it| it.replicas.len() == 5));
    cluster.kill(removed);
    cluster.start(NodeId(4));
    cluster.until("three replicas", WITHIN, |cluster| {
        cluster.node(NodeId(1)).status().shards.iter().all(|it| it.in_sync == [1, 2, 4])
    });
}

#[test]
fn a_pin_holds_while_its_shard_waits_to_shrink() {
    let mut cluster = with_five_replicas();
    cluster.kill(NodeId(5));
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.change("cluster.replicas", "3"), None);
    cluster.pass(Duration::from_secs(5));
    let mut shards = cluster.placement().shards.into_iter().zip((0..).map(ShardId));
    let (it, shard) = shards.find(|(it, _)| it.intended.contains(&NodeId(5))).unwrap();
    let node = it.intended.into_iter().find(|node| node.0 != 5 && Some(*node) != it.leader);
    let client = cluster.connect(NodeId(1));
    assert_eq!(administrate(&mut cluster, client, AdminRequest::Pin { shard, node }), None);
    cluster.pass(Duration::from_secs(10));
    assert_eq!(Some(cluster.leader(shard)), node);
}

#[test]
fn a_pin_holds_while_its_shard_waits_to_grow() {
    let mut cluster = healthy(5);
    cluster.kill(NodeId(5));
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.change("cluster.replicas", "5"), None);
    cluster.pass(Duration::from_secs(15));
    let (client, node) = (cluster.connect(NodeId(1)), Some(NodeId(4)));
    for shard in (0..SHARDS).map(ShardId) {
        assert_eq!(administrate(&mut cluster, client, AdminRequest::Pin { shard, node }), None);
    }
    cluster.pass(Duration::from_secs(15));
    assert!((0..SHARDS).all(|shard| Some(cluster.leader(ShardId(shard))) == node));
}
