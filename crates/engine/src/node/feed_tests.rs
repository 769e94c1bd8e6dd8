//! Tests of deliveries to consumers on another node while links and leaders fail.

use swarmmq_admin::{
    group::{ControlChange, GroupRequest},
    roles::ROLE_INGRESS,
};
use swarmmq_codec::Field;

use super::*;

/// A node that leads all shards, and a gateway with a consumer of every shard that has credit for
/// ten messages.
fn fed() -> (Cluster, NodeId, (NodeId, ConnectionId)) {
    let mut cluster = Cluster::new(1);
    let gateway = NodeId(2);
    cluster.add(2, ROLE_INGRESS);
    cluster.until("healthy", HEALTHY_WITHIN, |cluster| cluster.is_healthy());
    cluster.pass(Duration::from_secs(1));
    let client = cluster.connect(gateway);
    cluster.make_spread(client, "a", Order::Key);
    cluster.join(client, "a", "g", 1, 10);
    (cluster, gateway, client)
}

/// Regression test: while feeds of a lost leader were reopened one by one, credit was granted to it
/// for the feeds still waiting.
///
/// The credit never arrived, but counted as granted when the leader was back. Nothing was delivered
/// any more.
#[test]
fn no_credit_is_granted_to_a_leader_that_was_just_lost() {
    let (mut cluster, gateway, client) = fed();
    let leader = NodeId(1);
    let now = cluster.now;
    for index in 0..SHARDS as usize {
        let (term, _) = cluster.node(gateway).context.leaders.of(index.into()).unwrap();
        // A join is in flight when the response to another request says that this node no longer
        // leads.
        cluster.node(gateway).lose_leader(now, index);
        cluster.node(gateway).find_leader(now, index, term, leader);
        cluster.node(gateway).lose_leader(now, index);
    }
    cluster.run();
    let known = (0..SHARDS as usize)
        .filter(|shard| cluster.node(gateway).context.leaders.of((*shard).into()).is_some());
    assert_eq!(known.count(), 0, "it has not announced itself again");
    cluster.cut(gateway, leader);
    cluster.pass(Duration::from_millis(50));
    cluster.link(gateway, leader);
    cluster.pass(Duration::from_secs(1));
    let mut sender = Sender::new(1);
    for _ in 0..5 {
        cluster.publish(client, &mut sender, "a");
    }
    cluster.pass(Duration::from_millis(50));
    assert_eq!(cluster.deliveries(client).len(), 5);
}

/// Regression test: a gateway repeated a join at the same leader while the first copy was in
/// flight.
///
/// The response to the first copy opened the feed for messages that the leader sent again at the
/// second copy.
#[test]
fn the_response_to_an_earlier_copy_of_a_join_opens_no_feed() {
    let (mut cluster, gateway, client) = fed();
    let leader = NodeId(1);
    let mut sender = Sender::new(1);
    let index = sender.shard("a", None, false).0 as usize;
    let join_again = |cluster: &mut Cluster| {
        let now = cluster.now;
        let (term, _) = cluster.node(gateway).context.leaders.of(index.into()).unwrap();
        cluster.node(gateway).lose_leader(now, index);
        cluster.node(gateway).find_leader(now, index, term, leader);
        cluster.run();
    };
    let other = cluster.connect(leader);
    cluster.slow = Some((leader, gateway));
    join_again(&mut cluster);
    cluster.publish(other, &mut sender, "a");
    cluster.join(other, "a", "g", 2, 10);
    join_again(&mut cluster);
    let attempts =
        |items: Vec<DeliverItem>| items.iter().map(|item| item.attempt.0).collect::<Vec<_>>();
    assert!(attempts(cluster.deliveries(other)).is_empty(), "the lease lasts");
    cluster.slow = None;
    cluster.packets.append(&mut cluster.late);
    cluster.run();
    assert_eq!(attempts(cluster.deliveries(client)), [1], "it arrives once");
    // The response to the second copy opens the feed.
    for _ in 0..2 {
        cluster.publish(other, &mut sender, "a");
    }
    assert_eq!(attempts(cluster.deliveries(client)), [1]);
}

/// Regression test: a consumer left while its join was in flight. The join was repeated at a new
/// leader and reclaimed messages for a consumer that no longer existed.
#[test]
fn a_join_is_not_repeated_for_a_consumer_that_has_left() {
    let (mut cluster, gateway, client) = fed();
    let leader = NodeId(1);
    cluster.slow = Some((leader, gateway));
    let now = cluster.now;
    let (term, _) = cluster.node(gateway).context.leaders.of(0.into()).unwrap();
    cluster.node(gateway).lose_leader(now, 0);
    cluster.input(gateway, Input::Disconnected { connection: client.1 });
    cluster.node(gateway).find_leader(now, 0, term, leader);
    cluster.run();
    assert!(!cluster.node(leader).leader.has_consumers_at(gateway));
}

/// Regression test: all joins of a consumer timed out. Ending the first one removed the others,
/// which were then looked up.
#[test]
fn a_consumer_whose_joins_all_time_out_is_refused() {
    let (mut cluster, gateway, _) = fed();
    let client = cluster.connect(gateway);
    cluster.slow = Some((NodeId(1), gateway));
    let now = cluster.now;
    for index in 0..SHARDS as usize {
        cluster.node(gateway).lose_leader(now, index);
    }
    let Frame::Subscribe(frame) = subscribe("a", "g", 2, 10, vec![]) else { panic!() };
    cluster.node(gateway).open_subscription(now, client.1, &frame);
    cluster.pass(Duration::from_secs(12));
    let response = cluster.response(client, 900);
    let Some(Frame::Response(Response { code, .. })) = response else { panic!("{response:?}") };
    assert_eq!(Code::from_number(code), Some(Code::QuorumLost));
}

/// Regression test: a consumer joined a second node with a message whose lease had ended. It got a
/// new attempt before the last of its shards had a leader.
///
/// The response then called the message lost, so the consumer dropped it. No consumer got it until
/// that lease expired.
#[test]
fn a_message_redelivered_while_joins_are_pending_is_not_reported_lost() {
    let (mut cluster, gateway, client) = fed();
    let leader = NodeId(1);
    let mut sender = Sender::new(1);
    let index = sender.shard("a", None, false).0 as usize;
    cluster.publish(client, &mut sender, "a");
    let first = cluster.deliveries(client).remove(0);
    let nack = SettleAction::Nack { delay: Some(Duration::ZERO) };
    cluster.request(client, &settle(1, &[&first], nack));
    assert_eq!(cluster.deliveries(client)[0].attempt, Attempt(2));
    // The same consumer, which does not know of the second attempt.
    let again = cluster.connect(gateway);
    let (now, waits) = (cluster.now, (index + 1) % SHARDS as usize);
    let (term, _) = cluster.node(gateway).context.leaders.of(waits.into()).unwrap();
    cluster.node(gateway).lose_leader(now, waits);
    let held = Held { shard: first.shard, offset: first.offset, attempt: first.attempt };
    let Frame::Subscribe(frame) = subscribe("a", "g", 1, 10, vec![held]) else { panic!() };
    cluster.node(gateway).open_subscription(now, again.1, &frame);
    cluster.run();
    let inbox = cluster.take(again);
    let [(0, Frame::Deliver(deliver))] = &inbox[..] else { panic!("{inbox:?}") };
    assert_eq!((deliver.items[0].offset, deliver.items[0].attempt), (first.offset, Attempt(3)));
    cluster.node(gateway).find_leader(now, waits, term, leader);
    cluster.run();
    let Some(Frame::Subscribed(subscribed)) = cluster.response(again, 900) else {
        panic!("not joined")
    };
    assert_eq!(subscribed.lost, []);
}

/// Sixty groups with one consumer each at the gateway, and a backlog of sixty messages of 16 KiB:
/// seven times the window. Nothing that is sent to the gateway arrives.
fn crowd() -> (Cluster, NodeId, (NodeId, ConnectionId)) {
    let (mut cluster, gateway, client) = fed();
    let leader = NodeId(1);
    for group in 2..62 {
        cluster.join(client, "a", &format!("g{group}"), group, 0);
    }
    cluster.take(client);
    cluster.slow = Some((leader, gateway));
    let other = cluster.connect(leader);
    let sender = Sender::new(1);
    let shard = sender.shard("a", None, false);
    assert_eq!(cluster.request(other, &sender.open(shard, "a")), Frame::Response(Response::ok()));
    for sequence in 1..=60 {
        let frame = publish(shard, [sender.seal(shard, "a", None, sequence, LARGE)]);
        let Frame::Published(Published { runs }) = cluster.request(other, &frame) else { panic!() };
        assert_eq!(runs[0].outcome, Outcome::Ok, "{runs:?}");
    }
    for subscription in 2..62 {
        cluster.send(client, &Frame::Credit(Credit { subscription, messages: 100, bytes: 0 }));
    }
    cluster.pass(Duration::from_millis(100));
    (cluster, gateway, client)
}

const LARGE: usize = 16 << 10;

/// Deliveries that wait for the link: subscription and bytes.
fn waiting(cluster: &Cluster) -> Vec<(u64, usize)> {
    let peer_messages =
        cluster.late.iter().filter(|(_, _, packet)| packet.class == Class::Delivery);
    let peer_messages = peer_messages.map(|(_, _, packet)| {
        (PeerMessage::from_bytes(packet.body.clone()).unwrap(), packet.body.len())
    });
    let deliver = |(peer_message, bytes)| {
        if let PeerMessage::Deliver { subscriber, .. } = peer_message {
            Some((subscriber, bytes))
        } else {
            None
        }
    };
    peer_messages.filter_map(deliver).collect()
}

/// Regression test: every consumer was sent as much as its credit allowed. With a hundred consumers
/// at one node this overfilled the link, which closed.
///
/// All its messages were sent again as second attempts, and overfilled the link again.
#[test]
fn deliveries_in_flight_to_one_node_are_limited() {
    let (mut cluster, _, client) = crowd();
    let bytes: usize = waiting(&cluster).iter().map(|(_, bytes)| bytes).sum();
    let window = swarmmq_replica::shard::credit::WINDOW_BYTES as usize;
    assert!(
        (window - 20 * LARGE..window + 4 * LARGE).contains(&bytes),
        "{bytes} bytes wait for the link"
    );
    // The other deliveries follow as the link becomes free.
    cluster.slow = None;
    cluster.packets.append(&mut cluster.late);
    cluster.pass(Duration::from_millis(100));
    let came = cluster.deliveries(client);
    assert_eq!(came.len(), 60 * 60 + 10, "the first consumer had room for ten");
    assert!(came.iter().all(|item| item.attempt == Attempt(1)));
}

/// Regression test: free space in the window always went to the first groups, until they had
/// nothing left to send.
#[test]
fn groups_take_turns_when_they_share_a_delivery_window() {
    let (mut cluster, ..) = crowd();
    let mut subscribers = BTreeSet::new();
    let before: BTreeSet<u64> =
        waiting(&cluster).iter().map(|(subscriber, _)| *subscriber).collect();
    // Each round frees space for about 32 groups, while about fifty wait.
    for _ in 0..2 {
        let mut capacity = 3 << 20;
        while capacity > 0 {
            let (from, to, packet) = cluster.late.pop_front().expect("more than that waits");
            capacity -= packet.body.len() as i64;
            cluster.input(to, Input::Packet { from, packet });
        }
        let still = waiting(&cluster).len();
        cluster.run();
        subscribers.extend(waiting(&cluster)[still..].iter().map(|(subscriber, _)| *subscriber));
        // Checks without free space must not change whose turn is next.
        cluster.pass(Duration::from_millis(100));
    }
    let served = before.union(&subscribers).count();
    assert_eq!(served, 61, "{} of {}", subscribers.len(), 61 - before.len());
}

/// A client of three nodes, where each of `keys` has a backlog. A key's bodies have its length.
fn with_backlogs(order: Order, keys: usize) -> (Cluster, (NodeId, ConnectionId)) {
    let mut cluster = healthy(3);
    cluster.until("each node leads", HEALTHY_WITHIN * 4, |cluster| {
        BTreeSet::from_iter((0..SHARDS).map(|shard| cluster.leader(ShardId(shard)))).len() == 3
    });
    let client = cluster.connect(NodeId(1));
    cluster.make_spread(client, "a", order);
    for length in 1..=keys {
        let (sender, key) = (Sender::new(length as u128), "k".repeat(length));
        let shard = sender.shard("a", Some(&key), true);
        cluster.request(client, &sender.open(shard, "a"));
        let sealed = (1..=200).map(|n| sender.seal(shard, "a", Some(&key), n, length));
        cluster.request(client, &publish(shard, sealed));
    }
    (cluster, client)
}

/// P3. Deliveries wait at the gateway during a short job, and go back during a long one. A worker
/// that is busy with another address gives every other message back itself.
#[test]
fn a_worker_with_one_slot_serves_every_key_of_every_leader() {
    const KEYS: usize = 8;
    let (ack, release) = (SettleAction::Ack, SettleAction::Release);
    let mut starving = Vec::new();
    for (order, job_ms, actions) in [
        (Order::Key, 20, [ack, ack]),
        (Order::Key, 600, [ack, ack]),
        (Order::None, 600, [ack, ack]),
        (Order::Key, 600, [release, ack]),
    ] {
        let (mut cluster, client) = with_backlogs(order, KEYS);
        cluster.join(client, "a", "g", 1, 1);
        let mut served = BTreeSet::new();
        let serves_all = actions.repeat(60).into_iter().any(|action| {
            cluster.pass(Duration::from_millis(job_ms));
            let [item] = &cluster.deliveries(client)[..] else { panic!("it has one slot") };
            cluster.request(client, &settle(1, &[item], action));
            let credit = Credit { subscription: 1, messages: 1, bytes: 1000 };
            cluster.send(client, &Frame::Credit(credit));
            served.extend((action == ack).then_some(item.batch.bytes().len()));
            served.len() == KEYS
        });
        starving.extend((!serves_all).then_some((order, job_ms, actions, served.len())));
    }
    assert_eq!(starving, []);
}

/// P3. The wait at the gateway is missing from the lease.
#[test]
fn a_delivery_under_a_rate_does_not_wait_at_the_gateway_for_a_job_to_end() {
    for (rate, waits) in [("0", true), ("1000", false)] {
        let (mut cluster, client) = with_backlogs(Order::None, 8);
        cluster.join(client, "a", "g", 1, 0);
        let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
        let change = ControlChange { rate_limit: rate.parse().ok(), ..Default::default() };
        let limit = AdminRequest::Group(GroupRequest::Control { address, group, change });
        cluster.request(client, &Frame::Admin(Admin(limit)));
        let mut leases = BTreeSet::new();
        for _ in 0..9 {
            let credit = Credit { subscription: 1, messages: 1, bytes: 1000 };
            cluster.send(client, &Frame::Credit(credit));
            cluster.pass(Duration::from_millis(400));
            let [item] = &cluster.deliveries(client)[..] else { panic!("it has one slot") };
            assert_eq!(item.start_within.is_zero(), waits);
            leases.insert(item.lease);
            cluster.request(client, &settle(1, &[item], SettleAction::Ack));
        }
        assert_eq!(leases.len() > 1, waits, "{leases:?}");
    }
}

/// P3. The packets of one leader take 300 ms, and those of the others no time.
#[test]
fn a_slow_worker_waits_for_a_distant_leader_and_not_for_one_without_messages() {
    let (mut cluster, client) = with_backlogs(Order::None, 8);
    cluster.join(client, "a", "g", 1, 1);
    let (far, mut leaders) = (NodeId(3), Vec::new());
    for _ in 0..12 {
        cluster.pass(Duration::from_millis(600));
        let [item] = &cluster.deliveries(client)[..] else { panic!("it has one slot") };
        leaders.push(cluster.leader(item.shard));
        cluster.request(client, &settle(1, &[item], SettleAction::Ack));
        cluster.slow = Some((far, client.0));
        cluster.send(client, &Frame::Credit(Credit { subscription: 1, messages: 1, bytes: 1000 }));
        cluster.pass(Duration::from_millis(300));
        cluster.slow = None;
        cluster.packets.extend(std::mem::take(&mut cluster.late));
    }
    assert!(leaders.windows(3).all(|three| three.contains(&far)), "{leaders:?}");

    // The leader whose turn it is has nothing left, and the others go on at once.
    cluster.pass(Duration::from_millis(600));
    let (address, dry_run) = (Address::parse("a").unwrap(), false);
    cluster.send(client, &Frame::Admin(Admin(AdminRequest::AddressPurge { address, dry_run })));
    for length in 1..=8 {
        cluster.take(client);
        cluster.send(client, &Frame::Credit(Credit { subscription: 1, messages: 1, bytes: 1000 }));
        let (sender, key) = (Sender::new(100 + length as u128), "k".repeat(length));
        let shard = sender.shard("a", Some(&key), true);
        cluster.request(client, &sender.open(shard, "a"));
        cluster.request(client, &publish(shard, [sender.seal(shard, "a", Some(&key), 1, 1)]));
        assert_eq!(cluster.deliveries(client).len(), 1, "{shard:?}");
    }
}
