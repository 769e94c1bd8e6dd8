//! Tests of limits: backlogs, full disks, delayed acknowledgements. Nothing may be dropped without
//! an error or a redelivery.

use super::*;

/// Publishes one message of a new producer. Returns its outcome and error code.
fn try_publish(world: &mut World, connection: ConnectionId, number: u128) -> (Outcome, u16) {
    let sender = Sender::new(number);
    let shard = sender.shard("a", None, false);
    let mut open = sender.open(shard, "a");
    if let Frame::OpenLane(open) = &mut open {
        open.created_at = world.now.wall;
    }
    assert_eq!(world.request(connection, &open), Frame::Response(Response::ok()));
    let frame = publish(shard, [sender.seal(shard, "a", None, 1, 10)]);
    let Frame::Published(published) = world.request(connection, &frame) else { panic!() };
    (published.runs[0].outcome, published.runs[0].code)
}

#[test]
fn messages_are_kept_for_any_time_while_the_backlog_has_space() {
    let taken = (Outcome::Ok, 0);
    let month = Duration::from_hours(31 * 24);
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    assert_eq!(try_publish(&mut world, connection, 1), taken);
    world.sleep(month);
    assert_eq!(try_publish(&mut world, connection, 2), taken, "no group ever came");

    world.request(connection, &subscribe("a", "g", 1, 1, vec![]));
    let items = world.deliveries(connection);
    world.request(connection, &settle(1, &[&items[0]], SettleAction::DeadLetter));
    world.node.handle(world.now, Input::Disconnected { connection });
    world.sleep(month);
    let connection = world.connect();
    assert_eq!(try_publish(&mut world, connection, 3), taken, "the group has no consumer");
    world.pass(Duration::from_hours(2));
    assert_eq!(depth(&world), 3, "and the dead letter is there");
    world.request(connection, &subscribe("a", "g", 2, 10, vec![]));
    world.pass(Duration::from_secs(3));
    assert_eq!(world.deliveries(connection).len(), 2);
}

#[test]
fn a_full_backlog_refuses_publishes_until_messages_are_settled() {
    let mut world = World::new();
    let connection = world.connect();
    let address = Address::parse("a").unwrap();
    let settings = Settings { backlog_bytes_max: Some(50), ..Settings::default() };
    let create = AdminRequest::AddressCreate { address, order: Order::Total, settings };
    assert_eq!(
        world.request(connection, &Frame::Admin(Admin(create))),
        Frame::Response(Response::ok())
    );
    assert_eq!(try_publish(&mut world, connection, 1), (Outcome::Ok, 0));
    assert_eq!(
        try_publish(&mut world, connection, 2),
        (Outcome::Ok, 0),
        "the bound is where it stops, not before"
    );
    assert_eq!(
        try_publish(&mut world, connection, 3),
        (Outcome::Failed, Code::BacklogFull.number())
    );
    world.request(connection, &subscribe("a", "g", 1, 10, vec![]));
    let items = world.deliveries(connection);
    world.request(connection, &settle(1, &items.iter().collect::<Vec<_>>(), SettleAction::Ack));
    assert_eq!(try_publish(&mut world, connection, 4), (Outcome::Ok, 0));
}

#[test]
fn a_dead_letter_that_is_dead_lettered_again_is_redelivered() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    Sender::new(1).publish(&mut world, connection, "a", &[None], 10);
    world.request(connection, &subscribe("a", "g", 1, 10, vec![]));
    let items = world.deliveries(connection);
    world.request(connection, &settle(1, &[&items[0]], SettleAction::DeadLetter));
    world.request(connection, &subscribe("a.dlq", "u", 2, 10, vec![]));
    let letters = world.deliveries(connection);
    assert_eq!(letters.len(), 1);
    let given_up = world.request(connection, &settle(2, &[&letters[0]], SettleAction::DeadLetter));
    assert_eq!(outcomes(given_up), settled_ok(1));
    world.pass(Duration::from_secs(3));
    let again = world.deliveries(connection);
    assert_eq!(
        again.iter().map(|item| (item.offset, item.attempt.0)).collect::<Vec<_>>(),
        [(letters[0].offset, 2)]
    );
}

#[test]
fn an_address_too_long_for_a_dead_letter_queue_redelivers_dead_lettered_messages() {
    let long = ["x".repeat(64), "y".repeat(64), "z".repeat(64), "w".repeat(60)].join(".");
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, &long, Order::Total);
    Sender::new(1).publish(&mut world, connection, &long, &[None], 10);
    world.request(connection, &subscribe(&long, "g", 1, 10, vec![]));
    let items = world.deliveries(connection);
    world.request(connection, &settle(1, &[&items[0]], SettleAction::DeadLetter));
    world.pass(Duration::from_secs(3));
    assert_eq!(world.deliveries(connection).len(), 1);
    assert_eq!(depth(&world), 1);
}

#[test]
fn a_wall_clock_that_is_set_back_never_decreases_log_timestamps() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, connection, "a", &[None], 10);
    let index = world.node.context.shards.find(sender.shard("a", None, false)).unwrap();
    let before = world.node.context.shards[index].data().time;
    world.now.wall = WallTime(before.0 - 200_000);
    sender.publish(&mut world, connection, "a", &[None], 10);
    assert!(world.node.context.shards[index].data().time >= before);
}

#[test]
fn a_copy_is_acknowledged_only_after_the_original_is_synced() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, connection, "a", &[None], 10);
    let shard = sender.shard("a", None, false);
    world.hold_syncs = true;
    let frame = publish(shard, [sender.seal(shard, "a", None, 2, 10)]);
    let (original, copy) = (world.send(connection, &frame), world.send(connection, &frame));
    assert_eq!(
        (world.response(connection, original), world.response(connection, copy)),
        (None, None)
    );
    world.hold_syncs = false;
    world.run();
    let runs = [original, copy].map(|request| {
        let Some(Frame::Published(published)) = world.response(connection, request) else {
            panic!()
        };
        (published.runs[0].outcome, published.runs[0].duplicate)
    });
    assert_eq!(runs, [(Outcome::Ok, false), (Outcome::Ok, true)]);
}

#[test]
fn a_full_disk_refuses_publishes_and_still_accepts_settlements() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, connection, "a", &[None], 10);
    world.node.handle(world.now, Input::DiskSpace { free_bytes: 10 });
    let shard = sender.shard("a", None, false);
    let frame = publish(shard, [sender.seal(shard, "a", None, 2, 10)]);
    let Frame::Published(refused) = world.request(connection, &frame) else { panic!() };
    assert_eq!(
        (refused.runs[0].outcome, refused.runs[0].code),
        (Outcome::Failed, Code::DiskFull.number())
    );
    world.request(connection, &subscribe("a", "g", 1, 10, vec![]));
    let items = world.deliveries(connection);
    assert_eq!(
        outcomes(world.request(connection, &settle(1, &[&items[0]], SettleAction::Ack))),
        settled_ok(1)
    );
    world.node.handle(world.now, Input::DiskSpace { free_bytes: 1 << 30 });
    sender.publish(&mut world, connection, "a", &[None], 10);
}

/// A consumer that has received everything, and a producer that sends a message every millisecond.
fn stream() -> (World, ConnectionId, Sender) {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    world.request(connection, &subscribe("a", "g", 1, 10, vec![]));
    let mut sender = Sender::new(1);
    for _ in 0..2 {
        world.now.monotonic = world.now.monotonic + Duration::from_millis(1);
        sender.publish(&mut world, connection, "a", &[None], 10);
    }
    (world, connection, sender)
}

#[test]
fn an_ack_that_nothing_depends_on_shares_a_write_with_the_next_message() {
    let (mut world, connection, sender) = stream();
    let items = world.deliveries(connection);
    let settled = world.send(connection, &settle(1, &[&items[0], &items[1]], SettleAction::Ack));
    assert_eq!(world.response(connection, settled), None);
    assert_eq!(depth(&world), 2);
    world.now.monotonic = world.now.monotonic + Duration::from_millis(1);
    let shard = sender.shard("a", None, false);
    world.hold_syncs = true;
    world.send(connection, &publish(shard, [sender.seal(shard, "a", None, 3, 10)]));
    let batch = world.in_flight.clone().unwrap().batch;
    world.sync();
    world.run();
    assert_eq!(outcomes(world.response(connection, settled).unwrap()), settled_ok(2));
    assert_eq!((depth(&world), world.in_flight.as_ref()), (1, None), "batch {batch} had both");
}

#[test]
fn an_ack_waits_only_briefly_for_a_message_and_not_twice_in_a_row() {
    let (mut world, connection, mut sender) = stream();
    let items = world.deliveries(connection);
    let settled = world.send(connection, &settle(1, &[&items[0], &items[1]], SettleAction::Ack));
    world.pass(Duration::from_millis(1));
    assert_eq!(world.response(connection, settled), None);
    world.pass(Duration::from_millis(1));
    assert_eq!(outcomes(world.response(connection, settled).unwrap()), settled_ok(2));
    sender.publish(&mut world, connection, "a", &[None], 10);
    let items = world.deliveries(connection);
    assert_eq!(
        outcomes(world.request(connection, &settle(1, &[&items[0]], SettleAction::Ack))),
        settled_ok(1)
    );
}

#[test]
fn an_ack_is_written_at_once_while_its_group_holds_other_messages() {
    let (mut world, connection, _) = stream();
    let items = world.deliveries(connection);
    assert_eq!(
        outcomes(world.request(connection, &settle(1, &[&items[0]], SettleAction::Ack))),
        settled_ok(1)
    );
}
