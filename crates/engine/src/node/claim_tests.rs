//! Tests of reclaims: after a change of leaders or gateways, a consumer keeps the messages that it
//! holds or learns that they are lost.

use swarmmq_protocol::frame::{LeaseLost, SettledRun, Unsubscribe};

use super::*;

/// Address `a` with group `g` and one message, which the consumer at `gateway` holds.
struct Scene {
    cluster: Cluster,
    leader: NodeId,
    gateway: NodeId,
    client: (NodeId, ConnectionId),
    item: DeliverItem,
}

fn held_via_another_node() -> Scene {
    let mut cluster = without_planner(5);
    let mut sender = Sender::new(1);
    let shard = sender.shard("a", None, false);
    let leader = cluster.leader(shard);
    let gateway = NodeId(if leader == NodeId(1) { 2 } else { 1 });
    let client = cluster.connect(gateway);
    cluster.make(client, "a");
    cluster.join(client, "a", "g", 1, 10);
    cluster.publish(client, &mut sender, "a");
    let item = cluster.deliveries(client).remove(0);
    Scene { cluster, leader, gateway, client, item }
}

/// Joins another consumer at `node`.
fn join_another(cluster: &mut Cluster, node: NodeId) {
    let client = cluster.connect(node);
    cluster.join(client, "a", "g", 2, 10);
    cluster.pass(Duration::from_millis(100));
}

/// Leases that a client was told are lost.
fn lost(cluster: &mut Cluster, client: (NodeId, ConnectionId)) -> Vec<Held> {
    let frames = cluster.take(client).into_iter();
    frames
        .flat_map(|(_, frame)| {
            if let Frame::LeaseLost(LeaseLost { items, .. }) = frame { items } else { Vec::new() }
        })
        .collect()
}

/// Regression test: the gateway reported attempt 0 as lost, which the consumer did not hold. The
/// consumer continued its work in vain.
#[test]
fn a_lease_that_cannot_be_reclaimed_is_reported_lost_with_its_attempt() {
    let Scene { mut cluster, leader, gateway, client, item, .. } = held_via_another_node();
    let others: Vec<NodeId> =
        cluster.hosts.keys().copied().filter(|other| *other != gateway).collect();
    others.iter().for_each(|other| cluster.cut(gateway, *other));
    cluster.pass(Duration::from_secs(31));
    assert_eq!(lost(&mut cluster, client), [], "the outcome is unknown");
    cluster.link(gateway, leader);
    cluster.pass(Duration::from_millis(100));
    let held = Held { shard: item.shard, offset: item.offset, attempt: item.attempt };
    assert_eq!(lost(&mut cluster, client), [held]);
}

/// Regression test: a late message from a former leader said that leases of its term had expired.
///
/// The consumer accepted it although its gateway had reclaimed the leases. Other consumers got the
/// messages much too early.
#[test]
fn a_former_leader_cannot_end_leases_of_its_successor() {
    let Scene { mut cluster, leader, gateway, client, item, .. } = held_via_another_node();
    let subscriber = cluster.node(gateway).clients.subscription_ids()[0];
    let peer_message = PeerMessage::Expired {
        subscriber,
        shard: item.shard,
        term: item.term,
        items: vec![(item.offset, item.attempt)],
    };
    let expired = |cluster: &mut Cluster| {
        let now = cluster.now;
        cluster.node(gateway).receive(now, leader, peer_message.clone());
    };
    cluster.kill(leader);
    expired(&mut cluster);
    cluster.pass(Duration::from_secs(1));
    expired(&mut cluster);
    cluster.run();
    assert_eq!(lost(&mut cluster, client), []);
    let Frame::Settled(settled) = cluster.request(client, &settle(1, &[&item], SettleAction::Ack))
    else {
        panic!()
    };
    assert_eq!(settled.runs[0].outcome, Outcome::Ok, "{settled:?}");
}

/// The current leader can still end leases.
#[test]
fn the_current_leader_reports_expired_leases() {
    let Scene { mut cluster, client, item, .. } = held_via_another_node();
    cluster.pass(Duration::from_secs(31));
    let held = Held { shard: item.shard, offset: item.offset, attempt: item.attempt };
    assert_eq!(lost(&mut cluster, client), [held]);
}

/// Regression test: a reclaim was waiting for a leader when the previous leader reported the lease
/// as lost.
///
/// The next leader then leased the message to a consumer that no longer had it. No consumer got it
/// until that lease expired.
#[test]
fn a_reclaim_lists_the_messages_held_when_it_is_sent() {
    let Scene { mut cluster, leader, gateway, client, item, .. } = held_via_another_node();
    join_another(&mut cluster, leader);
    let (now, index) = (cluster.now, item.shard.0 as usize);
    let mut bytes = BytesMut::new();
    settle(1, &[&item], SettleAction::Nack { delay: None }).encode(900, &mut bytes);
    let mut reader = FrameReader::new();
    reader.set_authenticated();
    reader.buffer().extend_from_slice(&bytes);
    let (header, body) = reader.next_frame().unwrap().unwrap();
    let node = cluster.node(gateway);
    node.handle(now, Input::Frame { connection: client.1, header, body });
    let settling = node.forwarding.latest().unwrap();
    node.lose_leader(now, index);
    node.respond(
        now,
        settling,
        leader,
        swarmmq_replica::shard::Response::Settled(vec![SettledRun {
            count: 1,
            outcome: Outcome::Failed,
            code: Code::LeaseLost.number(),
        }]),
    );
    cluster.kill(leader);
    cluster.pass(Duration::from_secs(1));
    let again: Vec<_> =
        cluster.deliveries(client).iter().map(|item| (item.offset, item.attempt)).collect();
    assert_eq!(again, [(item.offset, item.attempt)], "the lease lasts, so it is sent again");
}

/// Regression test: a lease expired, and the leader was lost before it had committed that. The
/// consumer had been told already, perhaps over a closed connection.
///
/// The next leader still had the lease, for a consumer that had stopped its work.
#[test]
fn an_expired_lease_is_lost_only_after_the_expiry_is_committed() {
    let Scene { mut cluster, leader, gateway, client, item } = held_via_another_node();
    let shard = &cluster.node(leader).context.shards[item.shard.0 as usize];
    let voters: Vec<NodeId> =
        shard.state().membership.voters.iter().map(|voter| node_of(*voter)).collect();
    assert!(!voters.contains(&gateway), "the scene needs its node alive without a quorum");
    cluster.pass(Duration::from_millis(29_900));
    let followers = voters.iter().filter(|voter| **voter != leader);
    followers.clone().for_each(|follower| cluster.kill(*follower));
    cluster.pass(Duration::from_millis(200));
    let settled = |cluster: &mut Cluster| {
        let response = cluster.request(client, &settle(1, &[&item], SettleAction::Ack));
        let Frame::Settled(settled) = response else { panic!("{response:?}") };
        (settled.runs[0].outcome, settled.runs[0].code)
    };
    assert_eq!(
        settled(&mut cluster),
        (Outcome::Failed, Code::Busy.number()),
        "it may still be settled"
    );
    cluster.kill(leader);
    followers.for_each(|follower| cluster.start(*follower));
    cluster.pass(Duration::from_secs(1));
    assert_eq!(lost(&mut cluster, client), []);
    assert_eq!(settled(&mut cluster), (Outcome::Ok, 0));
}

fn attempts(items: Vec<DeliverItem>) -> Vec<(u32, u32)> {
    items.iter().map(|item| (item.attempt.0, item.failures)).collect()
}

#[test]
fn a_gateway_tells_the_next_leader_of_a_lost_consumer() {
    let Scene { mut cluster, leader, gateway, client, .. } = held_via_another_node();
    cluster.kill(leader);
    cluster.input(gateway, Input::Disconnected { connection: client.1 });
    cluster.pass(Duration::from_secs(1));
    let other = cluster.connect(gateway);
    cluster.join(other, "a", "g", 2, 10);
    assert_eq!(cluster.deliveries(other), [], "the consumer may still return");
    cluster.pass(Duration::from_secs(2));
    assert_eq!(attempts(cluster.deliveries(other)), [(2, 1)]);
}

/// Messages that another consumer gets within `time`, at a node that runs.
fn redelivered(cluster: &mut Cluster, shard: ShardId, time: Duration) -> Vec<(u32, u32)> {
    let other = cluster.connect(cluster.leader(shard));
    cluster.join(other, "a", "g", 2, 10);
    cluster.pass(time);
    attempts(cluster.deliveries(other))
}

/// Regression test (promise P2): only the leader knew, so the lease lasted for its whole time.
#[test]
fn a_lost_consumer_stays_lost_under_the_next_leader() {
    for later_ms in [0, 500, 1900] {
        let Scene { mut cluster, leader, gateway, client, item } = held_via_another_node();
        cluster.input(gateway, Input::Disconnected { connection: client.1 });
        cluster.pass(Duration::from_millis(later_ms));
        cluster.kill(leader);
        cluster.pass(Duration::from_secs(1));
        let again = redelivered(&mut cluster, item.shard, Duration::from_secs(2));
        assert_eq!(again, [(2, 1)], "the leader died {later_ms} ms after the consumer");
    }
}

#[test]
fn a_consumer_that_is_lost_as_the_log_of_the_leader_stops_stays_lost() {
    let Scene { mut cluster, leader, gateway, client, item } = held_via_another_node();
    cluster.arrive(gateway, Input::Disconnected { connection: client.1 });
    cluster.input(leader, Input::DiskFailed { what: "a test".into() });
    cluster.pass(Duration::from_secs(1));
    assert_eq!(redelivered(&mut cluster, item.shard, Duration::from_secs(2)), [(2, 1)]);
}

#[test]
fn a_consumer_that_is_lost_while_no_majority_runs_stays_lost() {
    let Scene { mut cluster, leader, gateway, client, item } = held_via_another_node();
    let others = Vec::from_iter(cluster.hosts.keys().copied().filter(|it| *it != gateway));
    cluster.kill(leader);
    others.iter().filter(|it| **it != leader).for_each(|node| cluster.kill(*node));
    cluster.input(gateway, Input::Disconnected { connection: client.1 });
    cluster.pass(Duration::from_secs(15));
    others.iter().for_each(|node| cluster.start(*node));
    cluster.until("a healthy cluster", Duration::from_secs(10), |it| it.is_healthy());
    assert_eq!(redelivered(&mut cluster, item.shard, Duration::from_secs(3)), [(2, 1)]);
}

#[test]
fn a_consumer_that_has_returned_keeps_its_lease_under_the_next_leader() {
    let Scene { mut cluster, leader, gateway, client, item } = held_via_another_node();
    cluster.input(gateway, Input::Disconnected { connection: client.1 });
    cluster.pass(Duration::from_millis(500));
    let back = cluster.connect(leader);
    let held = vec![Held { shard: item.shard, offset: item.offset, attempt: item.attempt }];
    let response = cluster.request(back, &subscribe("a", "g", 1, 10, held));
    assert!(matches!(&response, Frame::Subscribed(it) if it.lost.is_empty()), "{response:?}");
    // Its gateway dies with the leader, so nothing but the log tells that it has returned.
    cluster.kill(leader);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(redelivered(&mut cluster, item.shard, Duration::from_secs(20)), []);
}

#[test]
fn a_new_leader_keeps_the_lease_of_an_absent_consumer_and_serves_the_others() {
    let Scene { mut cluster, leader, gateway, item, .. } = held_via_another_node();
    let others: Vec<NodeId> =
        cluster.hosts.keys().copied().filter(|other| *other != gateway).collect();
    others.iter().for_each(|other| cluster.cut(gateway, *other));
    cluster.kill(leader);
    cluster.pass(Duration::from_secs(2));
    let next = cluster.leader(item.shard);
    let other = cluster.connect(next);
    cluster.join(other, "a", "g", 2, 10);
    assert!(!cluster.publish(other, &mut Sender::new(7), "a"), "new");
    let newer = cluster.deliveries(other);
    assert_eq!(newer.iter().map(|item| item.offset.0).collect::<Vec<_>>(), [item.offset.0 + 1]);
    cluster.request(other, &settle(2, &[&newer[0]], SettleAction::Ack));
    cluster.pass(Duration::from_secs(25));
    assert_eq!(cluster.deliveries(other), [], "a whole lease from the election");
    cluster.pass(Duration::from_secs(6));
    assert_eq!(attempts(cluster.deliveries(other)), [(2, 0)]);
}

/// Regression test: a consumer had moved to another gateway, and the previous one did not know it
/// yet.
///
/// Messages sent via the previous gateway reached no client, and no other consumer got them until
/// their leases expired.
#[test]
fn a_consumer_that_moved_gets_no_messages_via_its_previous_gateway() {
    let Scene { mut cluster, leader, gateway, client: left, item } = held_via_another_node();
    let mut sender = Sender::new(7);
    let held = Held { shard: item.shard, offset: item.offset, attempt: item.attempt };
    let client = cluster.connect(leader);
    let response = cluster.request(client, &subscribe("a", "g", 1, 10, vec![held]));
    assert!(
        matches!(&response, Frame::Subscribed(subscribed) if subscribed.lost.is_empty()),
        "{response:?}"
    );
    let given = |cluster: &mut Cluster, client| {
        let items = cluster.deliveries(client).into_iter();
        items.map(|item| item.offset.0 - held.offset.0).collect::<Vec<_>>()
    };
    (0..4).for_each(|_| assert!(!cluster.publish(client, &mut sender, "a"), "new"));
    assert_eq!(
        (given(&mut cluster, client), given(&mut cluster, left)),
        (vec![1, 2, 3, 4], vec![])
    );
    // The previous gateway joins again, as after a lost link.
    cluster.cut(gateway, leader);
    cluster.pass(Duration::from_millis(300));
    cluster.link(gateway, leader);
    cluster.pass(Duration::from_millis(500));
    (0..4).for_each(|_| assert!(!cluster.publish(client, &mut sender, "a"), "new"));
    assert_eq!(
        (given(&mut cluster, client), given(&mut cluster, left)),
        (vec![5, 6, 7, 8], vec![])
    );
}

/// Regression test: a consumer had moved to another gateway, and the leader was lost. The previous
/// gateway was unreachable until then.
///
/// It reclaimed messages at the next leader that had never reached a client. No consumer got them
/// until their leases expired.
#[test]
fn a_previous_gateway_cannot_reclaim_messages_that_its_former_consumer_does_not_hold() {
    let Scene { mut cluster, leader, gateway, item, .. } = held_via_another_node();
    let others: Vec<NodeId> =
        cluster.hosts.keys().copied().filter(|other| *other != gateway).collect();
    others.iter().for_each(|other| cluster.cut(gateway, *other));
    cluster.kill(leader);
    cluster.pass(Duration::from_secs(1));
    let next = cluster.leader(item.shard);
    let client = cluster.connect(next);
    cluster.join(client, "a", "g", 1, 10);
    others.iter().filter(|other| **other != leader).for_each(|other| cluster.link(gateway, *other));
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.node(next).leader.has_consumers_at(gateway), "the previous one has joined");
    let again: Vec<_> =
        cluster.deliveries(client).iter().map(|item| (item.offset, item.attempt)).collect();
    assert_eq!(again, [(item.offset, Attempt(2))]);
}

/// Regression test: a lease expired while the gateway was unreachable. The leader sent the message
/// again to the same consumer, in vain.
///
/// After rejoining, the gateway reclaimed the first attempt, and the leader took this for the
/// second one. No consumer got the message until that lease expired, too.
#[test]
fn a_reclaim_of_an_earlier_attempt_does_not_keep_the_later_one() {
    let Scene { mut cluster, leader, gateway, client, item } = held_via_another_node();
    let others: Vec<NodeId> =
        cluster.hosts.keys().copied().filter(|other| *other != gateway).collect();
    cluster.pass(Duration::from_millis(29_900));
    cluster.slow = Some((leader, gateway));
    others.iter().filter(|other| **other != leader).for_each(|other| cluster.cut(gateway, *other));
    cluster.pass(Duration::from_secs(2));
    let shard = &cluster.node(leader).context.shards[item.shard.0 as usize];
    assert_eq!(shard.leases().map(|leased| leased.attempt).collect::<Vec<_>>(), [Attempt(2)]);
    cluster.cut(gateway, leader);
    cluster.late.clear();
    cluster.slow = None;
    assert_eq!(cluster.deliveries(client), []);
    cluster.pass(Duration::from_millis(300));
    others.iter().for_each(|other| cluster.link(gateway, *other));
    cluster.pass(Duration::from_secs(1));
    let again: Vec<_> =
        cluster.deliveries(client).iter().map(|item| (item.offset, item.attempt)).collect();
    assert_eq!(again, [(item.offset, Attempt(2))], "it is sent again as it is");
}

/// A group that starts over, for example after a purge, must still know the youngest subscription
/// of each consumer. Otherwise an older one that rejoins would get its messages.
#[test]
fn a_purged_group_still_delivers_to_the_youngest_subscription() {
    let Scene { mut cluster, leader, gateway, client: left, .. } = held_via_another_node();
    let mut sender = Sender::new(7);
    let client = cluster.connect(leader);
    cluster.join(client, "a", "g", 1, 10);
    let purge =
        AdminRequest::AddressPurge { address: Address::parse("a").unwrap(), dry_run: false };
    let response = cluster.request(client, &Frame::Admin(Admin(purge)));
    assert!(matches!(response, Frame::AdminReply(_)), "{response:?}");
    cluster.deliveries(client);
    cluster.cut(gateway, leader);
    cluster.pass(Duration::from_millis(300));
    cluster.link(gateway, leader);
    cluster.pass(Duration::from_millis(500));
    (0..4).for_each(|_| assert!(!cluster.publish(client, &mut sender, "a"), "new"));
    assert_eq!((cluster.deliveries(client).len(), cluster.deliveries(left).len()), (4, 0));
}

/// A group forgets the order of subscriptions after thousands of others, but not for its active
/// consumers.
#[test]
#[ignore = "long"]
fn thousands_of_other_consumers_do_not_revive_an_older_subscription() {
    let Scene { mut cluster, leader, gateway, client: left, .. } = held_via_another_node();
    let mut sender = Sender::new(7);
    let client = cluster.connect(leader);
    cluster.join(client, "a", "g", 1, 10);
    let again = cluster.deliveries(client).remove(0);
    cluster.request(client, &settle(1, &[&again], SettleAction::Ack));
    for number in 0..64 {
        let others = cluster.connect(leader);
        (0..64).for_each(|other| cluster.join(others, "a", "g", 2 + number * 64 + other, 1));
        cluster.input(leader, Input::Disconnected { connection: others.1 });
    }
    cluster.cut(gateway, leader);
    cluster.pass(Duration::from_millis(300));
    cluster.link(gateway, leader);
    cluster.pass(Duration::from_millis(500));
    (0..4).for_each(|_| assert!(!cluster.publish(client, &mut sender, "a"), "new"));
    assert_eq!((cluster.deliveries(client).len(), cluster.deliveries(left).len()), (4, 0));
}

#[test]
fn messages_that_a_returning_consumer_lacks_are_redelivered_at_once() {
    let Scene { mut cluster, leader, client, item, .. } = held_via_another_node();
    let mut sender = Sender::new(7);
    let second = cluster.connect(leader);
    cluster.join(second, "a", "g", 2, 10);
    (0..4).for_each(|_| assert!(!cluster.publish(client, &mut sender, "a"), "new"));
    let (mine, astray) = (cluster.deliveries(client), cluster.deliveries(second));
    assert_eq!((mine.len(), astray.len()), (2, 2));
    cluster.kill(leader);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.deliveries(client), [], "the second one has not said that it holds nothing");
    let next = cluster.leader(item.shard);
    let second = cluster.connect(next);
    cluster.join(second, "a", "g", 2, 10);
    cluster.pass(Duration::from_millis(50));
    let mut again = cluster.deliveries(client);
    again.extend(cluster.deliveries(second));
    again.sort_by_key(|item| item.offset);
    let again: Vec<_> = again.iter().map(|item| (item.offset, item.attempt)).collect();
    assert_eq!(again, astray.iter().map(|item| (item.offset, Attempt(2))).collect::<Vec<_>>());
    let held = [&item, &mine[0], &mine[1]];
    let Frame::Settled(settled) = cluster.request(client, &settle(1, &held, SettleAction::Ack))
    else {
        panic!()
    };
    assert_eq!(
        settled.runs.iter().map(|run| (run.count, run.outcome)).collect::<Vec<_>>(),
        [(3, Outcome::Ok)]
    );
}

#[test]
fn a_new_leader_does_not_wait_for_consumers_that_left_without_messages() {
    let Scene { mut cluster, leader, gateway, client, item } = held_via_another_node();
    assert!(matches!(
        cluster.request(client, &settle(1, &[&item], SettleAction::Ack)),
        Frame::Settled(_)
    ));
    let leave = Frame::Unsubscribe(Unsubscribe { subscription: 1, gives_back: false });
    cluster.request(client, &leave);
    cluster.pass(Duration::from_millis(300));
    let mut sender = Sender::new(7);
    assert!(!cluster.publish(client, &mut sender, "a"), "new");
    cluster.kill(leader);
    cluster.pass(Duration::from_secs(1));
    let other = cluster.connect(gateway);
    cluster.join(other, "a", "g", 2, 10);
    cluster.pass(Duration::from_millis(50));
    assert_eq!(cluster.deliveries(other).len(), 1);
}

/// Regression test: a leader heard of a later term, whose leader then served its consumers.
///
/// When its link to that leader was cut, it served them itself again, with messages that the later
/// term had already delivered.
#[test]
fn a_leader_that_hears_of_a_later_term_stops_delivering_in_its_own() {
    let Scene { mut cluster, leader, gateway, item, .. } = held_via_another_node();
    let client = cluster.connect(leader);
    cluster.join(client, "a", "g", 2, 10);
    let index = item.shard.0 as usize;
    let now = cluster.now;
    let node = cluster.node(leader);
    let (term, membership) =
        (node.context.shards[index].term(), node.context.shards[index].membership().clone());
    let later = crate::messages::peer::LeaderReport {
        shard: item.shard,
        term: Term(term.0 + 1),
        applied: 0,
        voters: membership.voters,
        learners: membership.learners,
        is_settled: false,
        in_sync: Vec::new(),
    };
    node.receive(now, gateway, PeerMessage::LeaderReports { reports: vec![later], is_all: false });
    let mut sender = Sender::new(7);
    for _ in 0..10 {
        cluster.publish(client, &mut sender, "a");
    }
    cluster.pass(Duration::from_secs(2));
    let given = cluster.deliveries(client);
    assert!(!given.is_empty());
    assert!(given.iter().all(|item| item.term > term), "{given:?}");
}
