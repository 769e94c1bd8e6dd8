//! Membership changes of shards: nodes are drained and removed, and some replicas are lost
//! meanwhile.

use swarmmq_replica::{
    shard::snapshot_receiver::SnapshotPart,
    wire::consensus::{Message, MessageKind},
};

use super::*;

#[test]
fn a_drained_node_holds_no_replicas_and_a_removed_node_cannot_rejoin() {
    let mut cluster = healthy(4);
    let client = cluster.connect(NodeId(2));
    let drain = AdminRequest::NodeDrain { node: NodeId(4), draining: true };
    assert_eq!(administrate(&mut cluster, client, drain), None);
    let is_empty = |cluster: &mut Cluster| {
        let status = cluster.node(NodeId(2)).status();
        status.shards.iter().all(|shard| !shard.replicas.contains(&4) && shard.in_sync.len() == 3)
    };
    cluster.until("node 4 is empty", Duration::from_secs(20), is_empty);
    let state = |cluster: &mut Cluster| cluster.node(NodeId(1)).status().nodes[3].state;
    assert_eq!(state(&mut cluster), NodeState::Draining);

    let hello = cluster.node(NodeId(4)).hello();
    assert_eq!(
        administrate(&mut cluster, client, AdminRequest::NodeRemove { node: NodeId(4) }),
        None
    );
    cluster.pass(Duration::from_millis(100));
    let now = cluster.now;
    assert_eq!(cluster.node(NodeId(1)).admits(now, &hello).unwrap_err().0, Code::Removed);
    let unknown_node = AdminRequest::NodeRemove { node: NodeId(9) };
    assert_eq!(administrate(&mut cluster, client, unknown_node), Some(Code::NoSuchNode));
}

#[test]
fn the_last_node_that_holds_data_cannot_be_removed() {
    let mut cluster = Cluster::new(1);
    cluster.add(2, 3);
    let both = |cluster: &mut Cluster| cluster.node(NodeId(2)).status().nodes.len() == 2;
    cluster.until("both are members", Duration::from_secs(5), both);
    let client = cluster.connect(NodeId(2));
    let remove = |node| AdminRequest::NodeRemove { node: NodeId(node) };
    assert_eq!(administrate(&mut cluster, client, remove(1)), Some(Code::NotAllowed));
    assert_eq!(administrate(&mut cluster, client, remove(2)), None);
}

/// Found bug: a replica deleted its log as soon as it was removed. After a power cut the other
/// replicas had not stored yet that the removal was committed, and still counted its vote. With one
/// of them lost for good, no leader could be elected.
#[test]
fn a_removed_replica_keeps_its_log_until_most_others_have_stored_the_removal() {
    let mut cluster = healthy(5);
    let client = cluster.connect(NodeId(1));
    let leader = cluster.leader(ShardId(0));
    let voters = cluster.node(leader).context.shards[0].membership().voters.clone();
    let leaver = voters.into_iter().map(node_of).find(|node| *node != leader).unwrap();
    assert_eq!(
        administrate(
            &mut cluster,
            client,
            AdminRequest::NodeDrain { node: leaver, draining: true }
        ),
        None
    );
    cluster.until("it has left and forgotten", Duration::from_secs(20), |cluster| {
        cluster.node(leaver).context.shards[0].membership().is_empty()
    });
    let voters = cluster.node(leader).context.shards[0].membership().voters.clone();
    let knows = |replica: &&u64| {
        let host = &cluster.hosts[&node_of(**replica)];
        let mut restarted = restore_as(host.config.clone(), &host.disk, cluster.now).unwrap();
        restarted.flush(cluster.now, &mut Effects::default());
        let known = &restarted.context.shards[0].membership().voters;
        !known.is_empty() && known.iter().all(|voter| node_of(*voter) != leaver)
    };
    assert!(
        voters.iter().filter(knows).count() * 2 > voters.len(),
        "who restarts now counts on its vote"
    );
}

/// Found bug: a removed replica was added again as a learner and confirmed the first entries that
/// it lacked. Then the late notice of its removal arrived, and it deleted entries that its leader
/// now counted on.
#[test]
fn a_late_removal_notice_does_not_make_a_readded_replica_delete_its_log() {
    let mut cluster = healthy(3);
    let index = 0;
    let leader = cluster.leader(ShardId(0));
    let voters = cluster.node(leader).context.shards[index].membership().voters.clone();
    let (from, to) = (cluster.hosts[&leader].config.replica(), *voters.last().unwrap());
    let to = if to == from { voters[0] } else { to };
    let others: Vec<u64> = voters.iter().copied().filter(|voter| *voter != to).collect();
    let (follower, now) = (node_of(to), cluster.now);
    let has = cluster.node(follower).context.shards[index].state().applied;
    let term = cluster.node(follower).context.shards[index].term().0;
    let append = Message {
        kind: MessageKind::Append,
        from,
        to,
        term,
        commit: has + 20,
        ..Message::default()
    };
    let notify = |cluster: &mut Cluster, applied| {
        cluster.node(follower).context.shards[index].membership_announced(
            &others,
            &[],
            applied,
            true,
        );
        cluster.run();
        cluster.node(follower).context.shards[index].membership().is_empty()
    };
    cluster.node(follower).context.shards[index].step(now, append);
    assert!(!notify(&mut cluster, has + 10), "it was said before");
    assert!(notify(&mut cluster, has + 20));
}

/// Found bug: the leader of three voters demoted one that was running and kept one that was lost.
/// The two that were left could not commit.
#[test]
fn a_shard_demotes_no_voter_that_it_needs_while_another_is_lost() {
    let mut cluster = healthy(3);
    let mut sender = Sender::new(1);
    let shard = sender.shard("a", None, false);
    let leader = cluster.leader(shard);
    let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|node| *node != leader).collect();
    let (drained, lost) = (others[0], others[1]);
    let client = cluster.connect(leader);
    cluster.make(client, "a");
    let voters = |cluster: &mut Cluster| {
        cluster.node(leader).context.shards[shard.0 as usize].membership().voters.clone()
    };
    let before = voters(&mut cluster);
    cluster.kill(lost);
    assert_eq!(
        administrate(
            &mut cluster,
            client,
            AdminRequest::NodeDrain { node: drained, draining: true }
        ),
        None
    );
    cluster.pass(Duration::from_secs(10));
    assert_eq!(voters(&mut cluster), before);
    cluster.publish(client, &mut sender, "a");
    cluster.start(lost);
    cluster.until("the drained node is empty", Duration::from_secs(20), |cluster| {
        voters(cluster).into_iter().all(|voter| node_of(voter) != drained)
    });
    cluster.publish(client, &mut sender, "a");
}

/// Found bug: a fourth node was to replace one of three voters in the cluster shard. The old voter
/// was demoted before the new one had a vote. Two voters were left, and the loss of either would
/// have ended the cluster.
#[test]
fn a_voter_is_demoted_only_when_its_replacement_has_a_vote() {
    let mut cluster = healthy(3);
    let leader = cluster.leader(ShardId::CLUSTER);
    cluster.add(4, 7);
    let shard = |cluster: &mut Cluster| {
        let shard =
            cluster.node(leader).context.shards.iter().find(|shard| shard.is_clusters()).unwrap();
        (
            shard.membership().voters.clone(),
            shard.state().catalog.members.placement(ShardId::CLUSTER),
        )
    };
    cluster.until("it is a member", Duration::from_secs(5), |cluster| {
        shard(cluster).1.voters.iter().any(|voter| node_of(*voter) == NodeId(4))
    });
    cluster.kill(NodeId(4));
    cluster.pass(Duration::from_secs(10));
    assert_eq!(shard(&mut cluster).0.len(), 3);
    cluster.start(NodeId(4));
    cluster.until("as wished", Duration::from_secs(20), |cluster| {
        let (voters, placement) = shard(cluster);
        assert!(voters.len() >= 3, "{voters:?}");
        placement.voters.iter().all(|voter| voters.contains(voter)) && voters.len() == 3
    });
}

/// Found bug: all parts of a snapshot were sent at once. For a shard with three million messages
/// that was more than a link can queue. The link was closed, the snapshot was requested again, and
/// the replica never got it.
#[test]
fn a_large_snapshot_is_sent_a_few_parts_at_a_time() {
    let mut cluster = healthy(3);
    let sender = Sender::new(1);
    let shard = sender.shard("a", None, false);
    let index = shard.0 as usize;
    let leader = cluster.leader(shard);
    let lost = (1..=3).map(NodeId).find(|node| *node != leader).unwrap();
    let client = cluster.connect(leader);
    cluster.make(client, "a");
    assert_eq!(cluster.request(client, &sender.open(shard, "a")), Frame::Response(Response::ok()));
    cluster.kill(lost);
    let (frames, per_frame) = (46, 250);
    for first in (0..frames).map(|frame| 1 + frame * per_frame) {
        let sealed = (first..first + per_frame).map(|n| sender.seal(shard, "a", None, n, 0));
        let Frame::Published(Published { runs }) = cluster.request(client, &publish(shard, sealed))
        else {
            panic!()
        };
        assert_eq!(runs[0].outcome, Outcome::Ok, "{runs:?}");
    }
    let now = cluster.now;
    let shards = &mut cluster.node(leader).context.shards;
    let given = shards[index].send_snapshot(now, lost);
    let (of, parts) = ((given[0].index, given[0].term), given[0].parts);
    assert!((18..=24).contains(&parts), "{parts} parts");
    let numbers = |parts: Vec<SnapshotPart>| parts.iter().map(|part| part.part).collect::<Vec<_>>();
    assert_eq!(numbers(given), [0, 1, 2, 3]);
    assert_eq!(
        numbers(shards[index].send_more_parts(now, lost, of, u32::MAX)),
        [4, 5, 6, 7],
        "a lie"
    );
    assert!(
        numbers(shards[index].send_more_parts(now, lost, of, 4)).is_empty(),
        "so many are under way"
    );
    assert_eq!(numbers(shards[index].send_more_parts(now, lost, of, 5)), [8]);
    assert!(
        numbers(shards[index].send_more_parts(now, lost, (of.0, of.1 + 1), 9)).is_empty(),
        "another one"
    );
    let rest = (9..parts).step_by(4).map(|got| shards[index].send_more_parts(now, lost, of, got));
    assert_eq!(numbers(rest.flatten().collect()), Vec::from_iter(9..parts));
    cluster.start(lost);
    cluster.until("it has all of it", Duration::from_secs(10), |cluster| {
        let applied = |node: NodeId| {
            cluster.hosts[&node].node.as_ref().unwrap().context.shards[index].state().applied
        };
        applied(lost) == applied(leader)
    });
    let queues = &cluster.node(lost).context.shards[index].data().queues;
    let messages = &queues[&Address::parse("a").unwrap()].messages;
    assert_eq!(messages.len(), frames as usize * per_frame as usize);
}

/// Found bug: a copy filled a small disk, and the good replica was given up for it.
#[test]
#[ignore = "long"]
fn a_replica_that_does_not_fit_is_named_and_waits_and_its_shard_keeps_the_others() {
    let small = [
        (Input::DiskSpace { free_bytes: config().reserve_bytes + (1 << 20) }, "disk"),
        (Input::Memory { budget_bytes: 100_000 }, "memory"),
        // It could hold the replica, but would soon refuse its publishes.
        (Input::Memory { budget_bytes: 12 << 20 }, "memory"),
    ];
    for (small, lacks) in small {
        let (mut cluster, sender) = (healthy(3), Sender::new(1));
        let (client, shard) = (cluster.connect(NodeId(1)), sender.shard("a", None, false));
        cluster.make(client, "a");
        cluster.request(client, &sender.open(shard, "a"));
        for first in (1..=20_000).step_by(250) {
            let sealed = (first..first + 250).map(|it| sender.seal(shard, "a", None, it, 0));
            cluster.request(client, &publish(shard, sealed));
        }
        // Their leases count as 10 MB.
        cluster.request(client, &subscribe("a", "g", 1, 20_000, vec![]));
        let index = cluster.node(NodeId(1)).context.shards.find(shard).unwrap();
        cluster.pass(Duration::from_secs(2));
        cluster.add(4, 7);
        cluster.input(NodeId(4), small);
        cluster.pass(Duration::from_secs(5));
        let drain = |draining| AdminRequest::NodeDrain { node: NodeId(3), draining };
        let foreseen =
            reports::placement::misfits_without(&cluster.node(NodeId(2)).context, NodeId(3));
        assert_eq!(
            Vec::from_iter(foreseen.iter().map(|it| (it.shard, it.node))),
            [(shard, NodeId(4))]
        );
        assert_eq!(administrate(&mut cluster, client, drain(true)), None);
        let held = |cluster: &mut Cluster| {
            let shards = cluster.node(NodeId(1)).status().shards;
            Vec::from_iter(shards.iter().filter(|it| it.replicas.contains(&3)).map(|it| it.id))
        };
        for _ in 0..1000 {
            cluster.pass(Duration::from_millis(10));
            assert!(cluster.node(NodeId(4)).context.shards[index].membership().is_empty());
        }
        assert_eq!(held(&mut cluster), [shard]);
        let what = format!("node 4 has too little {lacks} for a replica of shard {}", shard.0);
        let problems = cluster.node(NodeId(1)).status().problems;
        assert!(problems.iter().any(|it| it.what == what), "{problems:?}");
        cluster.input(NodeId(4), Input::DiskSpace { free_bytes: 1 << 40 });
        cluster.input(NodeId(4), Input::Memory { budget_bytes: 1 << 30 });
        cluster.until("node 3 is empty", Duration::from_secs(10), |it| held(it).is_empty());
    }
}

/// Promise P4. Found bug: for up to a second the replica and its reservation both counted, and
/// publishes were refused at half of the memory.
#[test]
fn a_new_replica_takes_the_place_of_its_reservation() {
    let (mut cluster, sender, new) = (healthy(3), Sender::new(1), NodeId(4));
    let (client, shard) = (cluster.connect(NodeId(1)), sender.shard("a", None, false));
    cluster.make(client, "a");
    cluster.request(client, &sender.open(shard, "a"));
    cluster
        .request(client, &publish(shard, (1..=250).map(|it| sender.seal(shard, "a", None, it, 0))));
    cluster.pass(Duration::from_secs(2));
    let used = |cluster: &mut Cluster, node| cluster.node(node).context.memory_of(node, None).used;
    let complete = used(&mut cluster, NodeId(1));
    cluster.add(new.0, 7);
    cluster.pass(Duration::from_millis(500));
    let drain = AdminRequest::NodeDrain { node: NodeId(3), draining: true };
    assert_eq!(administrate(&mut cluster, client, drain), None);
    for _ in 0..1000 {
        cluster.pass(Duration::from_millis(10));
        assert!(used(&mut cluster, new) <= complete);
    }
    assert_eq!(used(&mut cluster, new), complete);
}
