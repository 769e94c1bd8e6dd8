//! Tables of clusters, and the moves that the planner finds in them.

use swarmmq_admin::roles::ROLE_STORE;
use swarmmq_catalog::{
    members::{Member, Members},
    replicas::node_of,
};
use swarmmq_protocol::{id::Zone, split_mix::mix};

use super::*;

/// One node for each letter, which names its zone; `-`: none.
fn members(zones: &str) -> Members {
    let member = |zone: char| Member {
        roles: ROLE_STORE,
        zone: (zone != '-').then(|| Zone::parse(&zone.to_string()).unwrap()),
        ..Member::default()
    };
    let nodes = (1..).map(NodeId).zip(zones.chars().map(member)).collect();
    Members { nodes, ..Members::default() }
}

fn voters(members: &Members, shard: u32) -> Vec<NodeId> {
    members.placement(ShardId(shard)).voters.into_iter().map(node_of).collect()
}

/// Cost of 100 messages of 4 KiB in a second, published and delivered.
const HOT: u64 = 1_024_000;

/// An idle cluster of 16 shards, placed by the hash. One node for each letter, which names its
/// zone; `-`: none.
fn cluster(zones: &str) -> Cluster {
    let members = members(zones);
    let shard = |id| {
        let replicas = voters(&members, id);
        let (id, leader) = (ShardId(id), replicas[0]);
        PlannedShard {
            id,
            leader,
            replicas,
            too_small: Vec::new(),
            cost: 0,
            is_pinned: false,
            is_resting: false,
            confirm_us: None,
            overwhelmed: None,
            suffered_at: Vec::new(),
            was_moved_in_vain: false,
        }
    };
    let node = |zone: &Option<Zone>| Node {
        zone: zone.clone(),
        weight: WEIGHT,
        may_lead: true,
        is_down: false,
        service_us: 1_000,
    };
    Cluster {
        nodes: members.nodes.iter().map(|(id, member)| (*id, node(&member.zone))).collect(),
        shards: (0..16).map(shard).collect(),
        ..Cluster::default()
    }
}

/// Carries out moves until none is left. No shard rests, so a cycle would not end.
fn settle(cluster: &mut Cluster) -> Vec<Move> {
    let mut moves = Vec::new();
    while let Some(step) = cluster.next_move() {
        assert!(moves.len() < 200, "the planner does not come to rest: {step}");
        let shard = &mut cluster.shards[step.shard.0 as usize];
        assert!(!shard.is_pinned && cluster.nodes[&step.to].may_lead, "{step}");
        if step.copies {
            *shard.replicas.last_mut().unwrap() = step.to;
        }
        shard.leader = step.to;
        moves.push(step);
    }
    moves
}

fn settled(zones: &str) -> Cluster {
    let mut cluster = cluster(zones);
    settle(&mut cluster);
    cluster
}

fn led_by(cluster: &mut Cluster, node: u16) -> impl Iterator<Item = &mut PlannedShard> {
    cluster.shards.iter_mut().filter(move |shard| shard.leader.0 == node)
}

fn counts(cluster: &Cluster) -> Vec<usize> {
    let count = |node| cluster.shards.iter().filter(|shard| shard.leader == node).count();
    cluster.nodes.keys().copied().map(count).collect()
}

fn zones(names: &str) -> Vec<Zone> {
    names.split(',').map(|name| Zone::parse(name).unwrap()).collect()
}

/// Round trips: 2 ms within a zone, 30 ms between a and b, 80 ms to c.
fn regions(mut cluster: Cluster) -> Cluster {
    for (one, a) in &cluster.nodes {
        for (other, b) in cluster.nodes.range(NodeId(one.0 + 1)..) {
            let is_far = [a, b].iter().any(|node| node.zone.as_ref().unwrap().as_str() == "c");
            let ms = if a.zone == b.zone { 2 } else { 30 + 50 * u32::from(is_far) };
            cluster.round_trips_us.insert((*one, *other), ms * 1_000);
        }
    }
    cluster
}

#[test]
fn no_node_of_an_idle_cluster_leads_more_than_its_share_and_nothing_is_copied() {
    for count in 3..=10 {
        for layout in ["----------", "abcabcabca", "abcaabbccc", "abcaaaaaaa"] {
            let mut cluster = cluster(&layout[..count]);
            assert!(settle(&mut cluster).iter().all(|it| it.goal == Goal::Count && !it.copies));
            let most = counts(&cluster).into_iter().max().unwrap();
            assert_eq!(most, 16usize.div_ceil(count), "{}", &layout[..count]);
        }
    }
}

#[test]
fn three_busy_shards_of_one_leader_are_parted_by_at_most_three_moves() {
    for (zones, node) in
        ["---", "-----", "aabbc"].into_iter().flat_map(|it| [1, 2, 3].map(|n| (it, n)))
    {
        let mut cluster = settled(zones);
        led_by(&mut cluster, node).take(3).for_each(|shard| shard.cost = HOT);
        let moves = settle(&mut cluster);
        assert!(moves.len() <= 3, "{zones}: {moves:?}");
        assert!(Planner::new(&cluster).led.values().all(|led| led.cost <= HOT), "{zones}");
    }
}

#[test]
fn many_small_loads_on_one_leader_are_spread() {
    let mut cluster = cluster("---");
    cluster.shards.iter_mut().for_each(|shard| (shard.leader, shard.cost) = (NodeId(1), HOT));
    settle(&mut cluster);
    assert_eq!(counts(&cluster).into_iter().max(), Some(6));
}

#[test]
fn loads_that_vary_by_a_fifth_move_nothing() {
    for count in 3..=10 {
        let mut cluster = settled(&"-".repeat(count));
        // An hour of reports. In every other one, all shards of a leader err in one direction.
        for round in 0..1_800u64 {
            for shard in &mut cluster.shards {
                let percent = match round % 2 {
                    0 => mix(round << 8 | u64::from(shard.id.0)) % 41,
                    _ => mix(round << 8 | u64::from(shard.leader.0)) % 2 * 40,
                };
                shard.cost = HOT * (80 + percent) / 100;
            }
            assert_eq!(cluster.next_move(), None, "{count} nodes");
        }
    }
}

#[test]
fn a_dominant_shard_or_a_trivial_load_moves_nothing() {
    for count in 3..=10 {
        for (dominant, others) in [(HOT * 50, 0), (HOT * 50, HOT), (HOT * 8, HOT), (HOT / 4, 1)] {
            let mut cluster = settled(&"-".repeat(count));
            cluster.shards.iter_mut().for_each(|shard| shard.cost = others);
            cluster.shards[0].cost = dominant;
            assert_eq!(cluster.next_move(), None, "{count} nodes, {dominant}, {others}");
        }
    }
    let mut cluster = settled("---");
    led_by(&mut cluster, 1).for_each(|shard| shard.cost = crate::context::loads::BUSY_COST / 7);
    assert_eq!(cluster.next_move(), None);
}

#[test]
fn a_node_with_more_weight_gets_more_load() {
    let mut cluster = settled("---");
    cluster.nodes.get_mut(&NodeId(2)).unwrap().weight = 4 * WEIGHT;
    cluster.shards.iter_mut().for_each(|shard| shard.cost = HOT);
    settle(&mut cluster);
    assert!(counts(&cluster)[1] >= 10, "{:?}", counts(&cluster));
}

#[test]
fn leaders_go_to_the_first_wanted_zone_that_can_lead() {
    let mut cluster = Cluster {
        settings: ClusterSettings { leader_zones: zones("c,a"), ..ClusterSettings::default() },
        ..regions(cluster("aabbc"))
    };
    assert!(settle(&mut cluster).iter().all(|step| !step.copies));
    assert_eq!(counts(&cluster), [0, 0, 0, 0, 16], "a wish outweighs the distance");
    cluster.nodes.get_mut(&NodeId(5)).unwrap().may_lead = false;
    cluster.shards.iter_mut().for_each(|shard| shard.leader = shard.replicas[0].min(NodeId(3)));
    settle(&mut cluster);
    assert_eq!(counts(&cluster)[..2].iter().sum::<usize>(), 16);
}

#[test]
fn a_distant_node_leads_nothing_and_equal_distances_keep_the_counts_even() {
    let mut far = regions(cluster("aabbc"));
    assert!(settle(&mut far).iter().any(|step| step.goal == Goal::Latency));
    assert_eq!(counts(&far), [4, 4, 4, 4, 0]);
    let mut near = regions(cluster("aabbc"));
    near.round_trips_us.values_mut().for_each(|us| *us /= 10);
    settle(&mut near);
    assert!(counts(&near)[4] >= 3);
}

#[test]
fn a_shard_is_copied_only_if_no_replica_will_do_and_the_cluster_is_at_rest() {
    let mut cluster = Cluster {
        settings: ClusterSettings { leader_zones: zones("e"), ..ClusterSettings::default() },
        is_copying: true,
        ..cluster("abcde")
    };
    assert!(settle(&mut cluster).iter().all(|step| !step.copies));
    cluster.is_copying = false;
    cluster.nodes.get_mut(&NodeId(1)).unwrap().may_lead = false;
    assert_eq!(cluster.next_move(), None);
    cluster.nodes.get_mut(&NodeId(1)).unwrap().may_lead = true;
    assert!(settle(&mut cluster).iter().all(|step| step.copies && step.goal == Goal::Zone));
    assert_eq!(counts(&cluster), [0, 0, 0, 0, 16]);

    let mut cluster = self::cluster("-----");
    cluster.shards.truncate(5);
    for shard in &mut cluster.shards {
        (shard.leader, shard.replicas, shard.cost) = (NodeId(1), [1, 2, 3].map(NodeId).into(), HOT);
    }
    assert_eq!(settle(&mut cluster).iter().filter(|step| step.copies).count(), 2);
    assert_eq!(counts(&cluster), [1; 5]);
}

#[test]
fn a_sick_node_gets_nothing_and_pinned_or_resting_shards_stay() {
    let holds: [fn(&mut Cluster); 3] = [
        |all| all.nodes.values_mut().skip(1).for_each(|node| node.may_lead = false),
        |all| all.shards.iter_mut().for_each(|shard| shard.is_pinned = true),
        |all| all.shards.iter_mut().for_each(|shard| shard.is_resting = true),
    ];
    for hold in holds {
        let mut cluster = cluster("---");
        led_by(&mut cluster, 1).for_each(|shard| shard.cost = HOT);
        assert!(cluster.next_move().is_some());
        hold(&mut cluster);
        assert_eq!(cluster.next_move(), None);
    }
}

#[test]
fn the_planner_comes_to_rest_in_random_clusters() {
    for seed in 0..400u64 {
        let mut draws = (0..).map(|at| mix(seed << 20 | at));
        let mut below = |bound: u64| draws.next().unwrap() % bound;
        let layout: String = (0..3 + below(8)).map(|_| (b'a' + below(4) as u8) as char).collect();
        let mut cluster = if below(2) == 0 { regions(cluster(&layout)) } else { cluster(&layout) };
        cluster.settings.leader_zones = if below(3) == 0 { zones("b,a") } else { Vec::new() };
        for node in cluster.nodes.values_mut() {
            (node.weight, node.may_lead) = ([25, 100, 100, 300][below(4) as usize], below(12) > 0);
        }
        for shard in &mut cluster.shards {
            (shard.cost, shard.is_pinned) = (below(2) * below(HOT << (seed % 4)), below(10) == 0);
        }
        settle(&mut cluster);
    }
}

/// Three nodes of which the third is this far from the others. The leaders are even.
fn three_with_distance(far_us: u32) -> Cluster {
    let mut cluster = cluster("---");
    settle(&mut cluster);
    let pairs = [((1, 2), 200), ((1, 3), far_us), ((2, 3), far_us)];
    cluster.round_trips_us.extend(pairs.map(|((a, b), us)| ((NodeId(a), NodeId(b)), us)));
    cluster
}

#[test]
fn no_move_counts_on_a_node_that_is_down() {
    let mut cluster = three_with_distance(100_000);
    assert_eq!(cluster.next_move().map(|step| step.goal), Some(Goal::Latency));
    let first = cluster.nodes.get_mut(&NodeId(1)).unwrap();
    (first.may_lead, first.is_down) = (false, true);
    assert_eq!(cluster.next_move(), None);
}

#[test]
fn a_shard_that_suffers_leaves_unless_all_are_slow_or_a_move_was_in_vain() {
    let moves = |change: fn(&mut Cluster)| {
        let mut cluster = three_with_distance(200);
        (cluster.shards[4].confirm_us, cluster.shards[4].is_resting) = (Some(200_000), true);
        change(&mut cluster);
        Vec::from_iter(cluster.plan().filter(|it| it.shard == ShardId(4)).map(|it| it.goal))
    };
    assert_eq!(moves(|_| {}), [Goal::Relief]);
    assert_eq!(moves(|it| it.nodes.values_mut().for_each(|node| node.service_us = 60_000)), []);
    assert_eq!(moves(|it| it.shards[4].was_moved_in_vain = true), []);
    assert_eq!(moves(|it| it.shards[4].suffered_at = it.shards[4].replicas.clone()), []);
}

#[test]
fn a_busy_shard_stays_away_from_a_leader_whose_uplink_it_has_filled() {
    let moves = |cost| {
        let mut cluster = three_with_distance(200);
        let shard = &mut cluster.shards[4];
        let (left, found) = (shard.replicas[0], shard.replicas[1]);
        (shard.overwhelmed, shard.leader, shard.cost) = (Some(left), found, cost);
        let reliefs = cluster.plan().filter(|it| it.goal == Goal::Relief);
        Vec::from_iter(reliefs.map(|it| (it.from, it.to) == (left, found)))
    };
    assert_eq!([moves(HOT), moves(0)], [vec![true], vec![]]);
}
