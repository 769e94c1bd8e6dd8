//! Tests of what consumers receive, and in which order, when others of their group crash, stall,
//! disconnect or may not settle.

use swarmmq_admin::group::DeathReport;
use swarmmq_protocol::{
    frame::{Begun, GoAway, LeaseLost, Unsubscribe},
    handshake::Endpoint,
    mac::consumer_of,
};
use swarmmq_queues::lease::Holder;
use swarmmq_replica::shard::delivery::Departure;

use super::*;

/// Queue in order `total` with `messages` messages and the given lease. Messages become dead
/// letters after three failed attempts.
fn queue(messages: usize, lease: Duration) -> (World, ConnectionId) {
    let mut world = World::new();
    let root = world.connect();
    let settings = Settings { lease: Some(lease), attempts_max: Some(3), ..Settings::default() };
    let create = AdminRequest::AddressCreate {
        address: Address::parse("a").unwrap(),
        order: Order::Total,
        settings,
    };
    assert_eq!(world.request(root, &Frame::Admin(Admin(create))), Frame::Response(Response::ok()));
    Sender::new(1).publish(&mut world, root, "a", &vec![None; messages], 10);
    (world, root)
}

/// Subscribes a consumer whose client reports which messages its application has begun.
fn reporting(consumer: u128, credit: u32) -> Frame {
    let Frame::Subscribe(subscribe) = subscribe("a", "g", consumer, credit, vec![]) else {
        panic!()
    };
    Frame::Subscribe(Subscribe { reports_begun: true, ..subscribe })
}

fn join(world: &mut World, consumer: u128, credit: u32) -> ConnectionId {
    let client = world.connect();
    let response = world.request(client, &reporting(consumer, credit));
    assert!(matches!(response, Frame::Subscribed(_)), "{response:?}");
    client
}

fn begin(world: &mut World, client: ConnectionId, consumer: u128, items: &[&DeliverItem]) {
    let held = |item: &&DeliverItem| Held {
        shard: item.shard,
        offset: item.offset,
        attempt: item.attempt,
    };
    let items = items.iter().map(held).collect();
    world.send(client, &Frame::Begun(Begun { subscription: consumer as u32, items }));
}

fn kill(world: &mut World, client: ConnectionId) {
    world.node.handle(world.now, Input::Disconnected { connection: client });
    world.run();
}

fn offsets(items: &[DeliverItem]) -> Vec<u64> {
    items.iter().map(|item| item.offset.0).collect()
}

fn credit(world: &mut World, client: ConnectionId, consumer: u128, messages: u32) {
    let bytes = u64::from(messages) * 1000;
    world.send(client, &Frame::Credit(Credit { subscription: consumer as u32, messages, bytes }));
}

fn dead_letters(world: &World) -> Vec<String> {
    let address = Address::parse("a.dlq").unwrap();
    let queues =
        world.node.context.shards.iter().filter_map(|shard| shard.data().queues.get(&address));
    let messages = queues.flat_map(|queue| queue.messages.values());
    messages
        .map(|message| message.dead.as_ref().expect("a dead letter").origin.0.to_string())
        .collect()
}

#[test]
fn messages_of_a_crashed_consumer_are_redelivered_oldest_first_and_before_newer_ones() {
    let (mut world, _) = queue(8, Duration::from_secs(30));
    for crash in 1..=3 {
        let client = join(&mut world, crash, 3);
        world.pass(Duration::from_secs(3));
        let items = world.deliveries(client);
        assert_eq!(offsets(&items), [0, 1, 2], "after crash {}", crash - 1);
        begin(&mut world, client, crash, &[&items[0]]);
        // The leases of the consumer expire at different times.
        world.pass(Duration::from_secs(5));
        world.request(
            client,
            &settle(
                crash,
                &[&items[1]],
                SettleAction::Extend { duration: Duration::from_secs(60) },
            ),
        );
        kill(&mut world, client);
    }
    let client = join(&mut world, 9, 8);
    assert_eq!(
        world.deliveries(client),
        [],
        "newer ones wait until it is clear whether the consumer comes back"
    );
    world.pass(Duration::from_secs(3));
    let letters = dead_letters(&world);
    assert_eq!(letters, ["0"], "it was begun in three crashes");
    assert_eq!(offsets(&world.deliveries(client)), [1, 2, 3, 4, 5, 6, 7]);
}

#[test]
fn a_consumer_that_reconnects_in_time_keeps_its_messages() {
    let (mut world, _) = queue(4, Duration::from_secs(30));
    let client = join(&mut world, 1, 2);
    let items = world.deliveries(client);
    kill(&mut world, client);
    let other = join(&mut world, 2, 10);
    world.pass(Duration::from_secs(1));
    let back = world.connect();
    let held = items.iter().map(|item| Held {
        shard: item.shard,
        offset: item.offset,
        attempt: item.attempt,
    });
    let response = world.request(back, &subscribe("a", "g", 1, 0, held.collect()));
    assert!(
        matches!(&response, Frame::Subscribed(subscribed) if subscribed.lost.is_empty()),
        "{response:?}"
    );
    assert_eq!(offsets(&world.deliveries(other)), [2, 3], "nothing is waited for any more");
    world.pass(Duration::from_secs(20));
    let items: Vec<&DeliverItem> = items.iter().collect();
    assert_eq!(outcomes(world.request(back, &settle(1, &items, SettleAction::Ack))), settled_ok(2));
}

#[test]
fn the_leases_of_a_silent_consumer_expire_together_and_in_order() {
    let (mut world, root) = queue(1, Duration::from_secs(10));
    let client = join(&mut world, 1, 3);
    let mut sender = Sender::new(2);
    let mut items = world.deliveries(client);
    for _ in 0..2 {
        world.pass(Duration::from_secs(1));
        sender.publish(&mut world, root, "a", &[None], 10);
        items.extend(world.deliveries(client));
    }
    let extend = SettleAction::Extend { duration: Duration::from_secs(10) };
    world.request(client, &settle(1, &[&items[0]], extend));
    let other = join(&mut world, 2, 10);
    world.pass(Duration::from_secs(11));
    assert_eq!(offsets(&world.deliveries(other)), [0, 1, 2]);
}

/// In half of the crashes the application is killed by its first message, in the others before its
/// client could report anything.
#[test]
fn only_begun_messages_count_a_failed_attempt() {
    let (mut world, _) = queue(20, Duration::from_secs(1));
    for crash in 1..=4 {
        let client = join(&mut world, crash, 20);
        let items = world.deliveries(client);
        assert_eq!(items.len(), if crash == 4 { 19 } else { 20 });
        if crash % 2 == 0 {
            // Without a report the oldest message counts as begun.
            begin(&mut world, client, crash, &[&items[0]]);
        }
        kill(&mut world, client);
        world.pass(Duration::from_secs(2));
    }
    assert_eq!(dead_letters(&world), ["0"]);
    let client = join(&mut world, 9, 20);
    assert_eq!(offsets(&world.deliveries(client)), (1..20).collect::<Vec<_>>());
}

/// Regression test (promise P2): the node closed all connections when its time was
/// set, and took a consumer that came back late for one that its first message had killed.
#[test]
fn a_connection_that_the_node_closes_counts_no_failure() {
    let (mut world, _) = queue(2, Duration::from_secs(30));
    let client = join(&mut world, 1, 2);
    assert_eq!(offsets(&world.deliveries(client)), [0, 1]);
    world.node.clients.time_stepped();
    world.pass(Duration::from_secs(3));
    let client = join(&mut world, 2, 2);
    let items = world.deliveries(client);
    assert_eq!(
        Vec::from_iter(items.iter().map(|it| (it.failures, it.is_suspect))),
        [(0, false); 2]
    );
}

#[test]
fn a_crash_with_several_jobs_makes_suspects_and_no_dead_letters() {
    let (mut world, root) = queue(2, Duration::from_secs(30));
    let settings = Settings { attempts_max: Some(1), ..Settings::default() };
    let set = AdminRequest::AddressSet { address: Address::parse("a").unwrap(), settings };
    assert_eq!(world.request(root, &Frame::Admin(Admin(set))), Frame::Response(Response::ok()));
    let client = join(&mut world, 1, 2);
    let items = world.deliveries(client);
    begin(&mut world, client, 1, &[&items[0], &items[1]]);
    kill(&mut world, client);
    world.pass(Duration::from_secs(2));
    assert!(dead_letters(&world).is_empty());
    let client = join(&mut world, 2, 2);
    let items = world.deliveries(client);
    assert_eq!(items.iter().map(|item| item.is_suspect).collect::<Vec<_>>(), [true, true]);
    begin(&mut world, client, 2, &[&items[0]]);
    kill(&mut world, client);
    world.pass(Duration::from_secs(2));
    assert_eq!(dead_letters(&world), ["0"]);
}

/// Regression test: a consumer died while it changed its gateway. It had two connections,
/// and each gateway presumed that the application had begun a message.
#[test]
fn a_dead_consumer_with_two_gateways_counts_one_failed_attempt() {
    let (mut world, _) = queue(3, Duration::from_secs(1));
    let client = join(&mut world, 1, 3);
    let items = world.deliveries(client);
    let departure = Departure {
        address: Address::parse("a").unwrap(),
        group: GroupName::parse("g").unwrap(),
        holder: Holder { consumer: ConsumerId(1), order: u64::MAX },
        gives_back: false,
        begun: Vec::new(),
        presumed: Some(items[1].offset),
        is_shared: false,
    };
    let shard = items[1].shard.0 as usize;
    world.node.serve(world.now, shard, Requester::Local(0), ShardRequest::Depart(departure));
    kill(&mut world, client);
    world.pass(Duration::from_secs(2));
    let client = join(&mut world, 2, 3);
    let failures: Vec<u32> = world.deliveries(client).iter().map(|item| item.failures).collect();
    assert_eq!(failures, [1, 0, 0]);
}

/// Regression test: a message that only waited in a buffer became a dead letter.
#[test]
fn a_silent_consumer_counts_one_failed_attempt_unless_it_reports_what_it_begins() {
    for reports_begun in [false, true] {
        let (mut world, root) = queue(5, Duration::from_secs(1));
        let Frame::Subscribe(frame) = subscribe("a", "g", 1, 5, vec![]) else { panic!() };
        world.request(root, &Frame::Subscribe(Subscribe { reports_begun, ..frame }));
        for _ in 0..3 {
            world.pass(Duration::from_secs(3));
            credit(&mut world, root, 1, 5);
        }
        assert_eq!(dead_letters(&world), if reports_begun { &[][..] } else { &["0"] });
    }
}

#[test]
fn a_lease_can_be_extended_up_to_the_configured_maximum() {
    let (mut world, root) = queue(1, Duration::from_hours(2));
    let client = join(&mut world, 1, 1);
    let items = world.deliveries(client);
    let extend = |hours: u64| SettleAction::Extend { duration: Duration::from_secs(hours * 3600) };
    for _ in 0..5 {
        world.pass(Duration::from_secs(7100));
        assert_eq!(
            outcomes(world.request(client, &settle(1, &[&items[0]], extend(2)))),
            settled_ok(1)
        );
    }
    assert_eq!(
        outcomes(world.request(client, &settle(1, &[&items[0]], extend(24)))),
        settled_ok(1)
    );
    world.pass(Duration::from_secs(13 * 3600 - 5 * 7100));
    let [(_, Frame::LeaseLost(LeaseLost { .. }))] = &world.take(client)[..] else {
        panic!("12 hours are over")
    };
    let set = |world: &mut World, value: &str| {
        let request =
            AdminRequest::SettingSet { name: "consumer.lease_max".into(), value: value.into() };
        assert_eq!(
            world.request(root, &Frame::Admin(Admin(request))),
            Frame::Response(Response::ok())
        );
    };
    let create = |world: &mut World, hours: u64| {
        let lease = Some(Duration::from_secs(hours * 3600));
        let settings = Settings { lease, ..Settings::default() };
        let address = Address::parse("b").unwrap();
        let create = AdminRequest::AddressCreate { address, order: Order::Total, settings };
        let Frame::Response(response) = world.request(root, &Frame::Admin(Admin(create))) else {
            panic!()
        };
        response.code
    };
    assert_eq!(create(&mut world, 13), Code::Limit.number());
    set(&mut world, "1d");
    assert_eq!(create(&mut world, 13), 0);
}

#[test]
fn a_stalled_consumer_gets_few_messages_and_no_new_ones() {
    let (mut world, root) = queue(0, Duration::from_secs(30));
    let (stopped, quick) = (join(&mut world, 1, 256), join(&mut world, 2, 256));
    let mut sender = Sender::new(2);
    let mut got = 0;
    for _ in 0..20 {
        sender.publish(&mut world, root, "a", &[None; 15], 10);
        loop {
            let items = world.deliveries(quick);
            if items.is_empty() {
                break;
            }
            got += items.len();
            let items: Vec<&DeliverItem> = items.iter().collect();
            assert_eq!(
                outcomes(world.request(quick, &settle(2, &items, SettleAction::Ack))),
                settled_ok(items.len())
            );
            credit(&mut world, quick, 2, items.len() as u32);
        }
        world.pass(Duration::from_millis(100));
    }
    let waiting = world.deliveries(stopped).len();
    assert_eq!(got + waiting, 300);
    assert!(waiting <= 16, "{waiting} messages wait for a consumer that does nothing");
    // The only consumer of a group gets the messages although it is stalled.
    kill(&mut world, quick);
    sender.publish(&mut world, root, "a", &[None; 15], 10);
    world.pass(Duration::from_secs(3));
    assert_eq!(world.deliveries(stopped).len(), 15);
}

#[test]
fn a_subscription_that_is_stale_in_only_one_shard_is_refused() {
    for key in ["a", "b", "c", "d"] {
        let mut world = World::new();
        let first = world.connect();
        make(&mut world, first, "k", Order::Key);
        world.next_request = 500;
        world.request(first, &subscribe("k", "g", 1, 1, vec![]));
        Sender::new(1).publish(&mut world, first, "k", &[Some(key)], 10);
        // Only the shard with the lease remembers the consumer.
        kill(&mut world, first);
        let second = world.connect();
        world.next_request = 1;
        let response = world.request(second, &subscribe("k", "g", 1, 1, vec![]));
        let Frame::Response(response) = response else { panic!("{response:?}") };
        assert_eq!(response.code, Code::StaleSubscription.number());
    }
}

#[test]
fn a_stale_subscription_is_refused() {
    let (mut world, _) = queue(1, Duration::from_secs(30));
    let first = world.connect();
    world.next_request = 500;
    world.request(first, &subscribe("a", "g", 1, 1, vec![]));
    kill(&mut world, first);
    let second = world.connect();
    world.next_request = 1;
    let Frame::Response(response) = world.request(second, &subscribe("a", "g", 1, 1, vec![]))
    else {
        panic!()
    };
    assert_eq!(response.code, Code::StaleSubscription.number());
    world.next_request = 501;
    assert!(matches!(
        world.request(second, &subscribe("a", "g", 1, 1, vec![])),
        Frame::Subscribed(_)
    ));
    assert_eq!(world.deliveries(second).len(), 1);
}

#[test]
fn unsubscribing_can_release_all_messages_at_once() {
    let (mut world, _) = queue(3, Duration::from_secs(30));
    let client = join(&mut world, 1, 3);
    let items = world.deliveries(client);
    begin(&mut world, client, 1, &[&items[0]]);
    let other = join(&mut world, 2, 3);
    world.request(client, &Frame::Unsubscribe(Unsubscribe { subscription: 1, gives_back: true }));
    assert_eq!(offsets(&world.deliveries(other)), [0, 1, 2]);
}

/// Workers saw attempt 8 of messages that they had never begun.
#[test]
fn only_refused_and_expired_deliveries_count_as_failures() {
    let (mut world, _) = queue(1, Duration::from_secs(30));
    let client = join(&mut world, 1, 1);
    for (action, failures) in [
        (SettleAction::Release, 0),
        (SettleAction::Defer { delay: Duration::ZERO }, 0),
        (SettleAction::Nack { delay: Some(Duration::ZERO) }, 0),
        (SettleAction::Release, 1),
        (SettleAction::Ack, 1),
    ] {
        let items = world.deliveries(client);
        assert_eq!(
            items.iter().map(|item| item.failures).collect::<Vec<_>>(),
            [failures],
            "{action:?}"
        );
        world.request(client, &settle(1, &[&items[0]], action));
        credit(&mut world, client, 1, 1);
        world.pass(Duration::from_millis(10));
    }
}

/// A consumer extends by the lease that it knows, also after the address has a shorter one.
#[test]
fn a_new_leader_waits_as_long_as_a_lease_was_granted_or_extended_for() {
    for extension in [None, Some(Duration::from_secs(100))] {
        let mut world = World::new();
        let client = world.connect();
        make(&mut world, client, "a", Order::Total);
        world.request(client, &subscribe("a", "g", 1, 10, vec![]));
        Sender::new(1).publish(&mut world, client, "a", &[None], 10);
        let item = world.deliveries(client).remove(0);
        let settings = Settings { lease: Some(Duration::from_secs(3)), ..Settings::default() };
        let set = AdminRequest::AddressSet { address: Address::parse("a").unwrap(), settings };
        world.request(client, &Frame::Admin(swarmmq_admin::frame::Admin(set)));
        if let Some(duration) = extension {
            let extend = settle(1, &[&item], SettleAction::Extend { duration });
            assert_eq!(outcomes(world.request(client, &extend)), settled_ok(1));
        }
        let mut world = world.crash();
        let other = world.connect();
        world.request(other, &subscribe("a", "g", 2, 10, vec![]));
        world.pass(extension.unwrap_or(Duration::from_secs(30)) - Duration::from_secs(3));
        assert_eq!(world.deliveries(other), []);
        world.pass(Duration::from_secs(5));
        assert_eq!(world.deliveries(other).len(), 1);
    }
}

#[test]
fn with_order_key_a_large_credit_is_used_in_several_steps() {
    let mut world = World::new();
    let (root, address) = (world.connect(), Address::parse("a").unwrap());
    let (order, settings) = (Order::Key, Settings::default());
    world.request(
        root,
        &Frame::Admin(Admin(AdminRequest::AddressCreate { address, order, settings })),
    );
    Sender::new(1).publish(&mut world, root, "a", &[None; 1100], 10);
    let consumer = join(&mut world, 1, 0);
    world.hold_syncs = true;
    credit(&mut world, consumer, 1, 5000);
    for leased in [1024, 1100] {
        world.sync();
        world.run();
        let queues = world.node.context.shards.iter().flat_map(|it| it.data().queues.values());
        let groups = queues.flat_map(|queue| queue.groups.values());
        assert_eq!(groups.map(|group| group.leases.len()).sum::<usize>(), leased);
    }
}

const OWN: Endpoint = Endpoint([1; 8]);
const PROXY: Endpoint = Endpoint([2; 8]);

/// Seconds until the message of a consumer at [`OWN`] returns after `end`, and its failures then.
fn returns_after(has_begun: bool, end: fn(&mut World, ConnectionId)) -> (u64, u32) {
    let (mut world, _) = queue(1, Duration::from_secs(30));
    let client = world.connect_from(Some(OWN));
    world.request(client, &reporting(1, 1));
    let items = world.deliveries(client);
    if has_begun {
        begin(&mut world, client, 1, &[&items[0]]);
    }
    end(&mut world, client);
    world.run();
    let other = join(&mut world, 2, 1);
    let returned = (1..=60).find_map(|seconds| {
        world.pass(Duration::from_secs(1));
        Some((seconds, world.deliveries(other).first()?.failures))
    });
    returned.expect("no lease lasts for ever")
}

fn close(world: &mut World, connection: ConnectionId, peer: Endpoint) {
    world.node.handle(world.now, Input::ClosedByPeer { connection, peer });
}

fn hang_up(world: &mut World, connection: ConnectionId) {
    world.send(connection, &Frame::GoAway(GoAway { reason: String::new() }));
    close(world, connection, OWN);
}

#[test]
fn only_the_close_of_a_direct_connection_without_a_last_word_ends_leases_early() {
    assert_eq!(returns_after(true, |world, client| close(world, client, OWN)), (2, 1));
    assert_eq!(returns_after(true, |world, client| close(world, client, PROXY)), (30, 1));
    assert_eq!(returns_after(true, kill), (30, 1));
    assert_eq!(returns_after(true, hang_up), (30, 1));
}

#[test]
fn a_message_that_kills_its_consumer_behind_a_proxy_before_any_report_counts_a_failure() {
    assert_eq!(returns_after(false, |world, client| close(world, client, PROXY)), (30, 1));
    assert_eq!(returns_after(false, hang_up), (30, 0));
}

/// The response to a report of death by root, and the seconds until the message of a consumer
/// returns, with its failures then. That consumer has the secret 7, and is behind a proxy.
fn reported(owner: &str, secret: u128, is_connected: bool) -> (Option<Code>, u64, u32) {
    let (mut world, root) = queue(1, Duration::from_secs(30));
    let consumer = consumer_of(owner, 7);
    let client = world.connect_from(Some(OWN));
    world.request(client, &reporting(consumer.0, 1));
    let items = world.deliveries(client);
    begin(&mut world, client, consumer.0, &[&items[0]]);
    if !is_connected {
        close(&mut world, client, PROXY);
    }
    let report = DeathReport {
        address: Address::parse("a").unwrap(),
        group: GroupName::parse("g").unwrap(),
        consumer,
        secret,
        is_shared: false,
    };
    let response = world.request(root, &Frame::Admin(Admin(AdminRequest::ConsumerDied(report))));
    let Frame::Response(response) = response else { panic!("{response:?}") };
    let refusal = (response != Response::ok()).then(|| Code::received(response.code));
    if is_connected {
        close(&mut world, client, PROXY);
    }
    let other = join(&mut world, 2, 1);
    let returned = (1..=60).find_map(|seconds| {
        world.pass(Duration::from_secs(1));
        Some((refusal, seconds, world.deliveries(other).first()?.failures))
    });
    returned.expect("no lease lasts for ever")
}

#[test]
fn a_report_of_death_ends_leases_early_before_or_after_the_proxy_closes_the_connection() {
    assert_eq!(reported("root", 7, false), (None, 2, 1));
    assert_eq!(reported("root", 7, true), (None, 2, 1));
}

#[test]
fn a_report_of_death_from_another_principal_or_for_another_consumer_is_refused() {
    assert_eq!(reported("billing", 7, false), (Some(Code::NotAllowed), 30, 1));
    assert_eq!(reported("root", 8, false), (Some(Code::NotAllowed), 30, 1));
}
