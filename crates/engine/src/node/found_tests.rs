//! Regression tests for rare orders of faults and messages. Each comment describes the bug.

use super::*;
use swarmmq_protocol::frame::Peek;

fn publish_one(
    world: &mut World,
    connection: ConnectionId,
    sender: &Sender,
    sequence: u64,
    body: usize,
) -> u64 {
    let shard = sender.shard("a", None, false);
    let frame = publish(shard, [sender.seal(shard, "a", None, sequence, body)]);
    world.send(connection, &frame)
}

/// A world with address `a` and an open session.
fn world_with(order: Order) -> (World, ConnectionId, Sender) {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", order);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, connection, "a", &[None], 10);
    (world, connection, sender)
}

/// The commit of one batch made the next batch count as stored before it was synced.
#[test]
fn a_commit_does_not_acknowledge_batches_that_are_not_synced() {
    let (mut world, connection, sender) = world_with(Order::Total);
    world.hold_syncs = true;
    let first = publish_one(&mut world, connection, &sender, 2, 10);
    let second = publish_one(&mut world, connection, &sender, 3, 10);
    world.sync();
    // Processes everything that follows from the first sync. The second write starts but is not
    // synced.
    world.run();
    assert!(world.response(connection, first).is_some());
    assert_eq!(world.response(connection, second), None, "its batch is not on stable storage");
    let mut world = world.crash();
    let connection = world.connect();
    assert_eq!(depth(&world), 2);
    let again = publish_one(&mut world, connection, &sender, 3, 10);
    let Some(Frame::Published(published)) = world.response(connection, again) else { panic!() };
    assert!(!published.runs[0].duplicate);
}

/// A read for a backlog also cached bytes beyond the end of the log. Messages written there later
/// were then read from the cache.
#[test]
fn read_ahead_ends_at_the_end_of_the_synced_log() {
    let (mut world, connection, mut sender) = world_with(Order::Total);
    world.request(connection, &subscribe("a", "g", 1, 1, vec![]));
    assert_eq!(world.deliveries(connection).len(), 1);
    // The cache holds 16 KiB. The first messages must be read from disk, together with the bytes
    // after them.
    sender.publish(&mut world, connection, "a", &[None; 24], 1000);
    let credit = Credit { subscription: 1, messages: 1, bytes: 1 << 20 };
    world.send(connection, &Frame::Credit(credit));
    assert_eq!(world.deliveries(connection).len(), 1);
    sender.publish(&mut world, connection, "a", &[None; 24], 1000);
    let credit = Credit { subscription: 1, messages: 100, bytes: 1 << 20 };
    world.send(connection, &Frame::Credit(credit));
    assert_eq!(world.deliveries(connection).len(), 47);
    assert!(world.node.report().ready, "{}", world.node.report().reason);
}

/// A skip was repeated because its response was lost. The second response said that the sequence
/// exists, so it counted as a stored message.
#[test]
fn a_repeated_skip_is_still_a_skip() {
    let (mut world, connection, sender) = world_with(Order::Total);
    let skip = |first, last| {
        let shard = sender.shard("a", None, false);
        let (first, last) = (Sequence(first), Sequence(last));
        Frame::Skip(Skip { shard, lane: sender.lane(shard, "a"), first, last })
    };
    for _ in 0..2 {
        assert_eq!(world.request(connection, &skip(2, 3)), Frame::Response(Response::ok()));
    }
    let Frame::Response(response) = world.request(connection, &skip(1, 5)) else { panic!() };
    assert_eq!(
        (response.outcome, response.code),
        (Outcome::Failed, Code::Exists.number()),
        "1 holds a message"
    );
    assert_eq!(
        world.request(connection, &skip(4, 4)),
        Frame::Response(Response::ok()),
        "the refused range closed nothing"
    );
}

/// A node that had not applied its log yet reported addresses as missing, and clients gave up
/// messages because of that.
#[test]
fn a_node_that_is_still_catching_up_does_not_report_addresses_as_missing() {
    let (world, _, sender) = world_with(Order::Total);
    let now = world.now;
    let mut world = World::on(world.disk, now);
    // The same node before its first tick.
    world.node = restore(&world.disk, now).unwrap();
    world.inboxes.clear();
    world.hold_syncs = true;
    let connection = world.connect();
    let resolve = Resolve {
        address: Address::parse("a").unwrap(),
        create: false,
        order: None,
        publishes: false,
        outdated: 0,
        deadline: DEADLINE,
    };
    let Frame::Response(response) = world.request(connection, &Frame::Resolve(resolve)) else {
        panic!()
    };
    assert_eq!(response.code, Code::NotLeader.number());
    let list = Frame::Admin(Admin(AdminRequest::AddressMatch {
        wildcard: Address::parse_any(">").unwrap(),
        after: None,
    }));
    let Frame::Response(response) = world.request(connection, &list) else { panic!() };
    assert_eq!(response.code, Code::NotLeader.number());
    let request = publish_one(&mut world, connection, &sender, 2, 10);
    assert!(world.response(connection, request).is_none(), "it waits for a leader");
    world.hold_syncs = false;
    world.run();
    let Some(Frame::Published(published)) = world.response(connection, request) else { panic!() };
    assert_eq!(published.runs[0].outcome, Outcome::Ok);
}

/// A nack was repeated because its response was lost with the connection. It counted as two failed
/// attempts, and two consumers got the message.
#[test]
fn a_repeated_nack_counts_one_failed_attempt() {
    let (mut world, connection, _) = world_with(Order::Total);
    world.request(connection, &subscribe("a", "g", 1, 10, vec![]));
    let items = world.deliveries(connection);
    world.hold_syncs = true;
    world.send(connection, &settle(1, &[&items[0]], SettleAction::Nack { delay: None }));
    world.node.handle(world.now, Input::Disconnected { connection });
    let connection = world.connect();
    let held =
        vec![Held { shard: items[0].shard, offset: items[0].offset, attempt: items[0].attempt }];
    world.request(connection, &subscribe("a", "g", 1, 10, held));
    let request =
        world.send(connection, &settle(1, &[&items[0]], SettleAction::Nack { delay: None }));
    world.hold_syncs = false;
    world.run();
    assert_eq!(outcomes(world.response(connection, request).unwrap()), settled_ok(1));
    world.take(connection);
    world.pass(Duration::from_secs(3));
    let again = world.deliveries(connection);
    assert_eq!(again.iter().map(|item| item.attempt.0).collect::<Vec<_>>(), [2]);
}

/// A consumer nacks a message, and acknowledges it before the nack is committed.
#[test]
fn a_second_different_settlement_of_a_message_is_refused() {
    let (mut world, connection, _) = world_with(Order::Total);
    world.request(connection, &subscribe("a", "g", 1, 10, vec![]));
    let items = world.deliveries(connection);
    world.hold_syncs = true;
    world.send(connection, &settle(1, &[&items[0]], SettleAction::Nack { delay: None }));
    let request = world.send(connection, &settle(1, &[&items[0]], SettleAction::Ack));
    world.hold_syncs = false;
    world.run();
    let late = outcomes(world.response(connection, request).unwrap());
    assert_eq!(late, [(Outcome::Failed, Code::LeaseLost.number())]);
    assert_eq!(depth(&world), 1);
}

/// A reclaimed lease lasted longer than its consumer knew. Extending it used the remaining time of
/// another message's lease, which was zero.
///
/// The lease ended at once, and other consumers got the message within the reclaim window.
#[test]
fn extending_a_lease_never_shortens_it() {
    let (mut world, connection, _) = world_with(Order::Total);
    world.request(connection, &subscribe("a", "g", 1, 10, vec![]));
    let items = world.deliveries(connection);
    let extend = SettleAction::Extend { duration: Duration::ZERO };
    assert_eq!(
        outcomes(world.request(connection, &settle(1, &[&items[0]], extend))),
        settled_ok(1)
    );
    world.pass(Duration::from_secs(29));
    assert_eq!(
        outcomes(world.request(connection, &settle(1, &[&items[0]], SettleAction::Ack))),
        settled_ok(1)
    );
}

/// All messages of one event loop turn were put into one entry, which was too long for the segments
/// of a small log.
#[test]
fn an_entry_always_fits_into_a_segment() {
    let (mut world, connection, sender) = world_with(Order::Total);
    let shard = sender.shard("a", None, false);
    let mut bytes = BytesMut::new();
    for sequence in 2..20 {
        let message = sender.seal(shard, "a", None, sequence, SEGMENT as usize / 8);
        publish(shard, [message]).encode(900 + sequence, &mut bytes);
    }
    world.deliver_bytes(connection, &mut bytes);
    assert_eq!(depth(&world), 19);
}

/// Messages in flight on a broken connection stayed leased for 30 s to a consumer that had never
/// received them.
#[test]
fn messages_that_a_reconnecting_consumer_does_not_reclaim_are_redelivered() {
    let (mut world, connection, mut sender) = world_with(Order::Total);
    sender.publish(&mut world, connection, "a", &[None, None], 10);
    world.request(connection, &subscribe("a", "g", 1, 10, vec![]));
    let items = world.deliveries(connection);
    assert_eq!(items.len(), 3);
    world.node.handle(world.now, Input::Disconnected { connection });
    let connection = world.connect();
    let held =
        vec![Held { shard: items[0].shard, offset: items[0].offset, attempt: items[0].attempt }];
    world.request(connection, &subscribe("a", "g", 1, 10, held));
    let again = world.deliveries(connection);
    assert_eq!(
        again.iter().map(|item| (item.offset.0, item.attempt.0)).collect::<Vec<_>>(),
        [(1, 2), (2, 2)],
        "flagged, because only the consumer can know"
    );
}

/// A dead letter created after the latest snapshot was moved to a newer segment. After a restart it
/// was looked up in the old segment, which was gone.
#[test]
fn a_moved_dead_letter_is_found_after_a_restart() {
    let (mut world, connection, _) = world_with(Order::Total);
    world.request(connection, &subscribe("a", "g", 1, 1, vec![]));
    let items = world.deliveries(connection);
    let index = world.node.context.shards.find(items[0].shard).unwrap();
    world.node.storage.write_snapshot(&mut world.node.context.shards, index);
    world.run();
    world.request(connection, &settle(1, &[&items[0]], SettleAction::DeadLetter));
    let dead = Address::parse("a.dlq").unwrap();
    let place = |world: &World| {
        let queue = &world.node.context.shards[index].data().queues[&dead];
        queue
            .messages
            .first()
            .map(|(offset, message)| (offset, message.place, message.length))
            .unwrap()
    };
    let (offset, before, length) = place(&world);
    let message = (dead.clone(), Offset(offset), before, length);
    world.node.storage.copy_message(&world.node.context.shards, index, message);
    world.run();
    let (_, after, _) = place(&world);
    assert_ne!(before, after);
    let world = world.crash();
    assert_eq!(place(&world), (offset, after, length));
}

/// An unreadable position was read again endlessly. Later the whole shard stopped until a restart.
#[test]
fn an_unreadable_message_fails_the_peek_and_is_read_again_later() {
    let (mut world, connection, mut sender) = world_with(Order::Total);
    sender.publish(&mut world, connection, "a", &[None; 24], 1000);
    let shard = sender.shard("a", None, false);
    let peek = Peek {
        is_delayed: false,
        address: Address::parse("a").unwrap(),
        shard,
        start: None,
        from_offset: Offset(0),
        messages_max: 10,
        bytes_max: 1 << 20,
    };
    let mut bytes = BytesMut::new();
    Frame::Peek(peek.clone()).encode(77, &mut bytes);
    let mut reader = FrameReader::new();
    reader.set_authenticated();
    reader.buffer().extend_from_slice(&bytes);
    let (header, body) = reader.next_frame().unwrap().unwrap();
    world.node.handle(world.now, Input::Frame { connection, header, body });
    let mut effects = Effects::default();
    world.node.flush(world.now, &mut effects);
    let ticket = effects.reads[0].ticket;
    world.node.handle(world.now, Input::Read { ticket, result: Err("the disk says no".into()) });
    // Found bug: the bytes behind a message were unreadable, and it counted as lost.
    assert_eq!(world.node.shard(shard).unwrap().store.lacks(), None);
    let mut again = Effects::default();
    world.node.flush(world.now, &mut again);
    assert!(again.reads[0].length < effects.reads[0].length);
    let ticket = again.reads[0].ticket;
    world.node.handle(world.now, Input::Read { ticket, result: Err("the disk says no".into()) });
    world.run();
    let Some(Frame::Response(response)) = world.response(connection, 77) else { panic!() };
    assert_eq!(response.code, Code::Corrupt.number());
    let index = world.node.context.shards.find(shard).unwrap();
    let lacks = |world: &World| world.node.context.shards[index].store.lacks();
    assert!(
        lacks(&world).unwrap().starts_with("1 message (the first of a, at offset 0"),
        "{:?}",
        lacks(&world)
    );
    // Nothing may be written now: after a restart, the log must still say where the message is.
    assert!(!world.node.context.shards[index].store.can_write());
    world.pass(Duration::from_secs(6));
    assert_eq!(lacks(&world), None);
    let Frame::Peeked(found) = world.request(connection, &Frame::Peek(peek)) else { panic!() };
    assert_eq!(found.items.len(), 10);
}

/// Two concurrent subscriptions with the same number both succeeded. The first one was never
/// removed and held leases.
#[test]
fn a_subscription_number_can_be_used_only_once() {
    let (mut world, connection, _) = world_with(Order::Total);
    let mut bytes = BytesMut::new();
    subscribe("a", "new", 1, 0, vec![]).encode(70, &mut bytes);
    subscribe("a", "new", 1, 10, vec![]).encode(71, &mut bytes);
    world.deliver_bytes(connection, &mut bytes);
    assert!(matches!(world.response(connection, 70), Some(Frame::Subscribed(_))));
    let Some(Frame::Response(response)) = world.response(connection, 71) else { panic!() };
    assert_eq!(response.code, Code::Exists.number());
    world.node.handle(world.now, Input::Disconnected { connection });
    assert!(world.node.clients.subscription_ids().is_empty());
    let connection = world.connect();
    world.request(connection, &subscribe("a", "new", 2, 10, vec![]));
    assert_eq!(world.deliveries(connection).len(), 1);
}

/// Moved messages and snapshots did not count as live data, so a log of small messages was cleaned
/// endlessly.
#[test]
fn cleaning_a_log_of_small_messages_ends() {
    let (mut world, connection, mut sender) = world_with(Order::Total);
    for _ in 0..10 {
        sender.publish(&mut world, connection, "a", &[None; 100], 40);
    }
    world.pass(Duration::from_secs(5));
    let moved = world.node.storage.copies_total;
    world.pass(Duration::from_secs(60));
    assert_eq!(world.node.storage.copies_total, moved);
    assert_eq!(depth(&world), 1001);
}

/// A consumer learned only when it settled that its lease had expired.
#[test]
fn a_consumer_is_notified_when_its_lease_expires() {
    let (mut world, connection, _) = world_with(Order::Total);
    world.request(connection, &subscribe("a", "g", 1, 1, vec![]));
    let items = world.deliveries(connection);
    world.pass(Duration::from_secs(31));
    let lost = world.take(connection).into_iter().find_map(|(_, frame)| match frame {
        Frame::LeaseLost(lost) => Some(lost),
        _ => None,
    });
    let held = Held { shard: items[0].shard, offset: items[0].offset, attempt: items[0].attempt };
    assert_eq!(lost.map(|lost| (lost.subscription, lost.items)), Some((1, vec![held])));
}

/// The first shard got all credit while it had a backlog. Other shards of the node waited for ten
/// seconds and more.
#[test]
fn a_backlog_in_one_shard_does_not_starve_the_others() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Key);
    let mut sender = Sender::new(1);
    let keys: Vec<String> = (0..64).map(|number| format!("key {number}")).collect();
    let keys: Vec<Option<&str>> = keys.iter().map(|key| Some(key.as_str())).collect();
    sender.publish(&mut world, connection, "a", &keys, 10);
    let shards: BTreeSet<ShardId> = keys.iter().map(|key| sender.shard("a", *key, true)).collect();
    assert_eq!(shards.len(), SHARDS as usize, "all have something");
    world.request(connection, &subscribe("a", "g", 1, 1, vec![]));
    let mut fed = BTreeSet::new();
    for _ in 0..4 * SHARDS {
        fed.extend(world.deliveries(connection).iter().map(|item| item.shard));
        let credit = Credit { subscription: 1, messages: 1, bytes: 1 << 20 };
        world.send(connection, &Frame::Credit(credit));
    }
    assert_eq!(fed, shards);
}
