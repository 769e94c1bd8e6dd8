//! Tests of leadership transfers that the target does not accept, and of responses that get lost
//! with a leader.

use swarmmq_admin::{
    group::{ControlChange, GroupRequest},
    roles::{ROLE_INGRESS, ROLE_STORE},
};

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

/// A client of a cluster whose address `a` keeps its messages, and its one delivery.
fn one_delivery_at_a_follower(cluster: &mut Cluster) -> ((NodeId, ConnectionId), DeliverItem) {
    // By then the preferred leaders have taken over.
    cluster.pass(Duration::from_secs(5));
    let mut sender = Sender::new(1);
    let leader = cluster.leader(sender.shard("a", None, false));
    let client = cluster.connect(*cluster.hosts.keys().find(|node| **node != leader).unwrap());
    cluster.make(client, "a");
    let settings = Settings { min_age: Some(Duration::from_hours(1)), ..Settings::default() };
    let set = AdminRequest::AddressSet { address: Address::parse("a").unwrap(), settings };
    assert_eq!(cluster.request(client, &Frame::Admin(Admin(set))), Frame::Response(Response::ok()));
    cluster.join(client, "a", "g", 1, 1);
    cluster.publish(client, &mut sender, "a");
    (client, cluster.deliveries(client).pop().unwrap())
}

/// Subscribes consumer 1 anew at `node`, with `item` as held. Returns the client, and whether it is
/// told that the lease is lost.
fn come_back(
    cluster: &mut Cluster,
    node: NodeId,
    item: &DeliverItem,
) -> ((NodeId, ConnectionId), bool) {
    let held = vec![Held { shard: item.shard, offset: item.offset, attempt: item.attempt }];
    let client = cluster.connect(node);
    let Frame::Subscribed(found) = cluster.request(client, &subscribe("a", "g", 1, 0, held)) else {
        panic!()
    };
    (client, !found.lost.is_empty())
}

/// Promise P2, rule B80. Found bug: `recv` exited with 5 if a leader changed between the commit of
/// an acknowledgement and its response.
#[test]
fn the_next_leader_confirms_an_acknowledgement_whose_response_was_lost() {
    let mut cluster = without_planner(3);
    let (client, item) = one_delivery_at_a_follower(&mut cluster);
    let (leader, ack) = (cluster.leader(item.shard), settle(1, &[&item], SettleAction::Ack));
    cluster.slow = Some((leader, client.0));
    let request = cluster.send(client, &ack);
    cluster.pass(Duration::from_millis(50));
    cluster.kill(leader);
    assert_eq!(outcomes(cluster.wait_for(client, request).unwrap())[0].0, Outcome::Unknown);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.take(client), [], "it has not lost its lease");
    assert_eq!(outcomes(cluster.request(client, &ack)), settled_ok(1));
}

/// Rule B80.
#[test]
fn a_consumer_that_reconnects_learns_that_its_acknowledgement_has_counted() {
    let mut cluster = without_planner(3);
    let (client, item) = one_delivery_at_a_follower(&mut cluster);
    let ack = settle(1, &[&item], SettleAction::Ack);
    cluster.request(client, &ack);
    cluster.kill(client.0);
    let leader = cluster.leader(item.shard);
    let (back, is_lost) = come_back(&mut cluster, leader, &item);
    assert!(!is_lost);
    assert_eq!(outcomes(cluster.request(back, &ack)), settled_ok(1));
}

/// Rules B11 and B80.
#[test]
fn the_acknowledgement_of_another_consumer_is_not_confirmed() {
    let mut cluster = without_planner(3);
    let (client, item) = one_delivery_at_a_follower(&mut cluster);
    cluster.input(client.0, Input::Disconnected { connection: client.1 });
    let other = cluster.connect(client.0);
    cluster.join(other, "a", "g", 2, 1);
    cluster.pass(Duration::from_secs(5));
    let again = cluster.deliveries(other).pop().unwrap();
    let response = cluster.request(other, &settle(2, &[&again], SettleAction::Ack));
    assert_eq!(outcomes(response), settled_ok(1));
    assert!(come_back(&mut cluster, client.0, &item).1);
}

/// Rules B11 and B80: the consumer may get the message again, and then lose that lease.
#[test]
fn an_acknowledgement_from_before_a_seek_is_not_confirmed_after_it() {
    let mut cluster = without_planner(3);
    let (client, item) = one_delivery_at_a_follower(&mut cluster);
    cluster.request(client, &settle(1, &[&item], SettleAction::Ack));
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    let seek = AdminRequest::GroupSeek { address, group, start: StartAt::Oldest, dry_run: false };
    cluster.request(client, &Frame::Admin(Admin(seek)));
    assert!(come_back(&mut cluster, client.0, &item).1);
}

/// Promise P2, rule B26. Regression test: each new leader waited a whole spacing.
#[test]
fn a_new_leader_continues_a_rate_where_the_previous_one_has_left_it() {
    let mut cluster = without_planner(3);
    let (client, item) = one_delivery_at_a_follower(&mut cluster);
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    let change = ControlChange { rate_limit: "1/10s".parse().ok(), ..Default::default() };
    let limit = AdminRequest::Group(GroupRequest::Control { address, group, change });
    cluster.request(client, &Frame::Admin(Admin(limit)));
    cluster.pass(Duration::from_secs(3));
    cluster.request(client, &settle(1, &[&item], SettleAction::Nack { delay: None }));
    cluster.pass(Duration::from_secs(6));
    cluster.kill(cluster.leader(item.shard));
    cluster.send(client, &Frame::Credit(Credit { subscription: 1, messages: 1, bytes: 1000 }));
    cluster.pass(Duration::from_secs(4));
    assert_eq!(cluster.deliveries(client), []);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.deliveries(client).len(), 1);
}
