//! Tests of leadership transfers that the target does not accept.

use swarmmq_admin::roles::{ROLE_INGRESS, ROLE_STORE};

use super::*;

/// Regression test: messages were being returned to their group during a leadership transfer that
/// the target did not accept.
///
/// Events proposed in that time were dropped, so the messages stayed undeliverable for the rest of
/// the term. The same could have happened to checkouts and settlements.
#[test]
fn events_proposed_during_a_failed_leadership_transfer_are_not_lost() {
    // No node relays: the transfer target must not get the offer via another node either.
    let mut cluster = Cluster::new(0);
    (1..=3).for_each(|node| cluster.add(node, ROLE_INGRESS | ROLE_STORE));
    cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    let mut sender = Sender::new(1);
    let shard = sender.shard("a", None, false);
    let index = shard.0 as usize;
    let leader = cluster.leader(shard);
    let client = cluster.connect(leader);
    cluster.make(client, "a");
    cluster.join(client, "a", "g", 1, 10);
    cluster.publish(client, &mut sender, "a");
    assert_eq!(cluster.deliveries(client).len(), 1);
    cluster.pass(Duration::from_secs(1));
    let term = cluster.node(leader).context.shards[index].term();
    let transfer_target = *cluster.hosts.keys().find(|node| **node != leader).unwrap();
    cluster.slow = Some((leader, transfer_target));
    let (now, replica) = (cluster.now, cluster.hosts[&transfer_target].config.replica());
    assert!(cluster.node(leader).context.shards[index].hand_over(
        now,
        replica,
        TransferReason::Balance
    ));
    // The consumer reconnects and reclaims nothing, because the message never reached it.
    cluster.input(leader, Input::Disconnected { connection: client.1 });
    let back = cluster.connect(leader);
    cluster.join(back, "a", "g", 1, 10);
    cluster.publish(back, &mut sender, "a");
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.node(leader).context.shards[index].term(), term, "it still leads");
    let mut given: Vec<u32> = cluster.deliveries(back).iter().map(|item| item.attempt.0).collect();
    given.sort_unstable();
    assert_eq!(given, [1, 2]);
}

/// Nothing can be written while leadership is offered, and a replica under repair never accepts it.
/// An immediate retry would only stall the shard.
#[test]
fn a_failed_leadership_transfer_is_not_retried_at_once() {
    let mut cluster = healthy(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader(ShardId(0));
    let transfer_target = *cluster.hosts.keys().find(|node| **node != leader).unwrap();
    let replica = cluster.hosts[&transfer_target].config.replica();
    // The target never gets the offer.
    cluster.slow = Some((leader, transfer_target));
    let offers = |cluster: &mut Cluster| {
        let now = cluster.now;
        let shard = &mut cluster.node(leader).context.shards[0];
        assert!(!shard.is_handing_over());
        shard.hand_over(now, replica, TransferReason::Balance)
    };
    assert!(offers(&mut cluster));
    cluster.pass(Duration::from_secs(1));
    assert!(!offers(&mut cluster));
    cluster.pass(Duration::from_secs(5));
    assert!(offers(&mut cluster));
}

/// Regression test: three nodes that were stopped together transferred their shards to each other
/// hundreds of times.
#[test]
fn nodes_that_stop_together_do_not_keep_transferring_leadership_to_each_other() {
    let mut cluster = healthy(3);
    cluster.pass(Duration::from_secs(5));
    let terms = |cluster: &Cluster| -> u64 {
        let shards =
            cluster.hosts.values().flat_map(|host| &host.node.as_ref().unwrap().context.shards);
        shards.map(|shard| shard.term().0).sum()
    };
    let before = terms(&cluster);
    (1..=3).for_each(|node| cluster.input(NodeId(node), Input::Drain));
    cluster.until(
        "no node has a replica left to hand a shard to",
        Duration::from_secs(2),
        |cluster| (1..=3).all(|node| !cluster.node(NodeId(node)).can_transfer()),
    );
    let shards = u64::from(SHARDS) + 1;
    let changes = terms(&cluster) - before;
    assert!(changes <= 2 * 3 * shards, "{changes} new terms in {shards} shards of three replicas");
}

/// Promise P8. Found bug: the first report of a new leader lacks the replica that answers last, and
/// other nodes called the cluster degraded until the next periodic one.
#[test]
fn all_nodes_learn_at_once_that_the_last_replica_follows_a_new_leader() {
    let mut cluster = without_planner(3);
    let old = cluster.leader(ShardId(0));
    let (&new, host) = cluster.hosts.iter().find(|(node, _)| **node != old).unwrap();
    let (now, replica) = (cluster.now, host.config.replica());
    let last = *cluster.hosts.keys().find(|node| ![old, new].contains(node)).unwrap();
    let in_sync = |cluster: &mut Cluster| {
        let cx = &cluster.node(old).context;
        cx.leaders.report(cx.shards.find(ShardId(0)).unwrap()).unwrap().in_sync.len()
    };
    cluster.slow = Some((last, new));
    assert!(cluster.node(old).context.shards[0].hand_over(now, replica, TransferReason::Balance));
    cluster.until("a report without it", Duration::from_secs(1), |it| in_sync(it) == 2);

    cluster.slow = None;
    cluster.packets.append(&mut cluster.late);
    cluster.pass(Duration::from_millis(10));
    assert_eq!((cluster.leader(ShardId(0)), in_sync(&mut cluster)), (new, 3));
}
