//! Tests of deduplication keys: two processes send the same message, and it is stored once.

use super::*;

const ROUTING: [u8; 32] = [8; 32];

/// Sends message `sequence` of `sender` with a deduplication key.
fn send(
    world: &mut World,
    connection: ConnectionId,
    sender: &Sender,
    sequence: u64,
    key: &str,
) -> u64 {
    let shard = sender.shard("a", None, false);
    world.send(connection, &publish(shard, [sealed(sender, shard, sequence, key)]))
}

fn sealed(sender: &Sender, shard: ShardId, sequence: u64, key: &str) -> Batch {
    let address = Address::parse("a").unwrap();
    let dedup = mac::dedup_hash(&MacKey::new(ROUTING), &address, key.as_bytes());
    sender.seal_as(shard, "a", None, Some(dedup), sequence, 10)
}

/// For every message: its outcome, whether it is a duplicate, and its offset.
fn outcomes_of(frame: Option<Frame>) -> Vec<(Outcome, bool, Option<Offset>)> {
    let Some(Frame::Published(published)) = frame else { panic!("{frame:?}") };
    let each = |run: &swarmmq_protocol::frame::PublishedRun| {
        let run = *run;
        (0..u64::from(run.count)).map(move |n| {
            (run.outcome, run.duplicate, run.first_offset.map(|first| Offset(first.0 + n)))
        })
    };
    published.runs.iter().flat_map(each).collect()
}

/// Address `a`, and two processes with open sessions that sent one message each, at offsets 0 and
/// 1.
fn two_processes() -> (World, ConnectionId, [Sender; 2]) {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let senders = [1, 2].map(|number| {
        let mut sender = Sender::new(number);
        sender.publish(&mut world, connection, "a", &[None], 10);
        sender
    });
    (world, connection, senders)
}

#[test]
fn a_second_process_gets_the_offset_of_the_first_message_and_stores_nothing() {
    let (mut world, connection, [one, two]) = two_processes();
    let first = send(&mut world, connection, &one, 2, "order 7");
    assert_eq!(
        outcomes_of(world.response(connection, first)),
        [(Outcome::Ok, false, Some(Offset(2)))]
    );
    let second = send(&mut world, connection, &two, 2, "order 7");
    assert_eq!(
        outcomes_of(world.response(connection, second)),
        [(Outcome::Ok, true, Some(Offset(2)))]
    );
    assert_eq!(depth(&world), 3);
    // The duplicate used up its sequence. A copy gets the same response, and the next message
    // follows without a gap.
    let copy = send(&mut world, connection, &two, 2, "order 7");
    assert_eq!(
        outcomes_of(world.response(connection, copy)),
        [(Outcome::Ok, true, Some(Offset(2)))]
    );
    let next = send(&mut world, connection, &two, 3, "order 8");
    assert_eq!(
        outcomes_of(world.response(connection, next)),
        [(Outcome::Ok, false, Some(Offset(3)))]
    );
}

#[test]
fn a_duplicate_is_acknowledged_only_after_the_first_message_is_synced() {
    let (mut world, connection, [one, two]) = two_processes();
    world.hold_syncs = true;
    let first = send(&mut world, connection, &one, 2, "order 7");
    let second = send(&mut world, connection, &two, 2, "order 7");
    assert_eq!(
        (world.response(connection, first), world.response(connection, second)),
        (None, None)
    );
    let mut world = world.crash();
    let connection = world.connect();
    // The first message was never acknowledged and is gone. The second process's message is
    // therefore new.
    let again = send(&mut world, connection, &two, 2, "order 7");
    assert_eq!(
        outcomes_of(world.response(connection, again)),
        [(Outcome::Ok, false, Some(Offset(2)))]
    );
}

#[test]
fn a_duplicate_within_one_batch_is_stored_once() {
    let (mut world, connection, [one, _]) = two_processes();
    let shard = one.shard("a", None, false);
    let keys = ["x", "x", "y"].into_iter().zip(2..);
    let batch = keys.map(|(key, sequence)| sealed(&one, shard, sequence, key));
    let request = world.send(connection, &publish(shard, batch));
    let expected = [
        (Outcome::Ok, false, Some(Offset(2))),
        (Outcome::Ok, true, Some(Offset(2))),
        (Outcome::Ok, false, Some(Offset(3))),
    ];
    assert_eq!(outcomes_of(world.response(connection, request)), expected);
}

#[test]
fn a_deduplication_key_survives_purges_and_restarts_but_not_its_address() {
    let (mut world, connection, [one, two]) = two_processes();
    send(&mut world, connection, &one, 2, "order 7");
    let a = || Address::parse("a").unwrap();
    let purge = AdminRequest::AddressPurge { address: a(), dry_run: false };
    world.request(connection, &Frame::Admin(Admin(purge)));
    assert_eq!(depth(&world), 0);
    let mut world = world.crash();
    let connection = world.connect();
    let second = send(&mut world, connection, &two, 2, "order 7");
    assert_eq!(
        outcomes_of(world.response(connection, second)),
        [(Outcome::Ok, true, Some(Offset(2)))]
    );

    let remove = AdminRequest::AddressRemove { address: a(), dry_run: false };
    world.request(connection, &Frame::Admin(Admin(remove)));
    make(&mut world, connection, "a", Order::Total);
    world.request(connection, &two.open(two.shard("a", None, false), "a"));
    let third = send(&mut world, connection, &two, 1, "order 7");
    assert_eq!(
        outcomes_of(world.response(connection, third)),
        [(Outcome::Ok, false, Some(Offset(3)))]
    );
}

#[test]
fn without_order_the_deduplication_key_determines_the_shard() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::None);
    let sender = Sender::new(1);
    let dedup = mac::dedup_hash(&MacKey::new(ROUTING), &Address::parse("a").unwrap(), b"order 7");
    let right = mac::pinned_shard(
        &Address::parse("a").unwrap(),
        None,
        Some(&dedup),
        &ShardSet::first(SHARDS),
    );
    for shard in (0..SHARDS).map(ShardId) {
        world.request(connection, &sender.open(shard, "a"));
        let frame = publish(shard, [sealed(&sender, shard, 1, "order 7")]);
        let Frame::Published(published) = world.request(connection, &frame) else { panic!() };
        let expected = if Some(shard) == right { 0 } else { Code::Moved.number() };
        assert_eq!(published.runs[0].code, expected, "{shard:?}");
    }
}

#[test]
fn a_limit_refuses_only_messages_that_would_be_stored() {
    for limit in [Code::BacklogFull, Code::DiskFull] {
        let (mut world, connection, [one, two]) = two_processes();
        let backlog_bytes_max = (limit == Code::BacklogFull).then_some(1);
        let window = Duration::from_secs(10);
        send(&mut world, connection, &one, 2, "old");
        let settings =
            Settings { backlog_bytes_max, dedup_window: Some(window), ..Settings::default() };
        let set = AdminRequest::AddressSet { address: Address::parse("a").unwrap(), settings };
        world.request(connection, &Frame::Admin(Admin(set)));
        if limit == Code::DiskFull {
            world.node.handle(world.now, Input::DiskSpace { free_bytes: 10 });
        }
        let shard = one.shard("a", None, false);
        let publish = |world: &mut World, sender: &Sender, first: u64, keys: &[&str]| {
            let batch = keys.iter().zip(first..).map(|(key, n)| sealed(sender, shard, n, key));
            let frame = publish(shard, batch);
            let Frame::Published(published) = world.request(connection, &frame) else { panic!() };
            let runs = published.runs.iter();
            runs.map(|run| (run.duplicate, run.first_offset, run.code)).collect::<Vec<_>>()
        };
        let (stored, refused) = ((true, Some(Offset(2)), 0), (false, None, limit.number()));
        assert_eq!(publish(&mut world, &one, 2, &["old"]), [stored], "a copy");
        assert_eq!(publish(&mut world, &one, 2, &["old", "new"]), [stored, refused]);
        assert_eq!(publish(&mut world, &two, 2, &["old"]), [stored], "another process");
        assert_eq!(publish(&mut world, &two, 3, &["old", "new"]), [stored, refused]);
        let behind = (true, Some(Offset(2)), limit.number());
        assert_eq!(publish(&mut world, &two, 4, &["new", "old", "z"]), [refused, behind, refused]);
        assert_eq!(publish(&mut world, &two, 5, &["old"]), [behind], "in a batch of its own");
        world.pass(window);
        assert_eq!(publish(&mut world, &two, 4, &["old"]), [stored], "its message is still there");
        assert_eq!(depth(&world), 3);
    }
}
