//! Tests of groups: creation before the first consumer, expiry, backlogs that they cause, and their
//! lists of consumers.

use swarmmq_admin::group::{Backlog, GroupConsumers, GroupRequest, Keeper, Lifetime};

use super::*;

fn group_request(world: &mut World, connection: ConnectionId, request: GroupRequest) -> Frame {
    world.request(connection, &Frame::Admin(Admin(AdminRequest::Group(request))))
}

fn create(world: &mut World, connection: ConnectionId, lifetime: Lifetime) -> Frame {
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    group_request(world, connection, GroupRequest::Create { address, group, start: None, lifetime })
}

/// Whether group `g` of `a` exists. Checks that the cluster shard and the data shard agree.
fn is_there(world: &World) -> bool {
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    let is_defined = world.node.context.shards.catalog().group(&address, &group).is_some();
    let mut queues =
        world.node.context.shards.iter().filter_map(|shard| shard.data().queues.get(&address));
    assert_eq!(queues.any(|queue| queue.groups.contains_key(&group)), is_defined);
    is_defined
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

#[test]
fn a_group_created_before_its_first_consumer_gets_all_messages() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    Sender::new(1).publish(&mut world, connection, "a", &[None, None], 10);
    assert_eq!(
        create(&mut world, connection, Lifetime::Permanent),
        Frame::Response(Response::ok())
    );
    assert_eq!(
        create(&mut world, connection, Lifetime::Permanent),
        Frame::Response(Response::ok()),
        "it is there"
    );
    let other = create(&mut world, connection, Lifetime::Temporary);
    assert!(
        matches!(&other, Frame::Response(response) if response.code == Code::Exists.number()),
        "{other:?}"
    );
    world.request(connection, &subscribe("a", "g", 1, 10, vec![]));
    let attempts: Vec<u32> =
        world.deliveries(connection).iter().map(|item| item.attempt.0).collect();
    assert_eq!(attempts, [1, 1]);
}

#[test]
fn a_temporary_group_expires_after_its_last_consumer_and_not_before_its_first() {
    let mut world = World::new();
    let connection = world.connect();
    create(&mut world, connection, Lifetime::Temporary);
    world.pass(seconds(600));
    assert!(is_there(&world), "it waits for its first consumer");
    world.request(connection, &subscribe("a", "g", 1, 1, vec![]));
    world.pass(seconds(600));
    assert!(is_there(&world), "it is used");

    world.node.handle(world.now, Input::Disconnected { connection });
    world.pass(seconds(12));
    let connection = world.connect();
    assert!(matches!(
        world.request(connection, &subscribe("a", "g", 1, 1, vec![])),
        Frame::Subscribed(_)
    ));
    world.pass(seconds(60));
    assert!(is_there(&world), "its consumer came back");

    // All nodes are down for an hour. The consumer reconnects soon after the restart.
    world.sleep(seconds(3600));
    let mut world = world.crash();
    world.pass(seconds(5));
    let connection = world.connect();
    world.request(connection, &subscribe("a", "g", 1, 1, vec![]));
    world.pass(seconds(60));
    assert!(is_there(&world), "a restart ends nothing");

    world.node.handle(world.now, Input::Disconnected { connection });
    world.pass(seconds(30));
    assert!(is_there(&world), "after downtime, deletions wait");
    let connection = world.connect();
    let checked = world.request(connection, &Frame::Admin(Admin(AdminRequest::ClockCheck)));
    let Frame::AdminReply(AdminReply(AdminResponse::ClockCheck(count))) = checked else {
        panic!("{checked:?}")
    };
    let accept = world.send(connection, &Frame::Admin(Admin(AdminRequest::ClockAccept(count))));
    assert_eq!(world.response(connection, accept), None, "no log has its effect yet");
    world.pass(seconds(2));
    assert_eq!(world.response(connection, accept), Some(Frame::Response(Response::ok())));
    assert!(!is_there(&world));
}

#[test]
#[ignore = "long"]
fn a_group_with_an_idle_time_of_an_hour_expires_after_an_hour_without_consumers() {
    let mut world = World::new();
    let connection = world.connect();
    create(&mut world, connection, Lifetime::Idle(seconds(3600)));
    world.request(connection, &subscribe("a", "g", 1, 1, vec![]));
    world.pass(seconds(7200));
    world.node.handle(world.now, Input::Disconnected { connection });
    world.pass(seconds(3500));
    assert!(is_there(&world));
    world.pass(seconds(200));
    assert!(!is_there(&world));
}

#[test]
fn a_nearly_full_backlog_reports_the_group_that_causes_it() {
    let mut world = World::new();
    let connection = world.connect();
    let address = Address::parse("a").unwrap();
    let settings = Settings { backlog_bytes_max: Some(2500), ..Settings::default() };
    let create_address =
        AdminRequest::AddressCreate { address: address.clone(), order: Order::Total, settings };
    world.request(connection, &Frame::Admin(Admin(create_address)));
    create(&mut world, connection, Lifetime::Permanent);
    world.request(connection, &subscribe("a", "busy", 1, 100, vec![]));
    let mut sender = Sender::new(1);
    let problems = |world: &mut World| {
        let response = world.request(connection, &Frame::Admin(Admin(AdminRequest::Status)));
        let Frame::AdminReply(AdminReply(AdminResponse::Status(status))) = response else {
            panic!("{response:?}")
        };
        status.problems
    };
    while problems(&mut world).is_empty() {
        sender.publish(&mut world, connection, "a", &[None], 100);
        let items = world.deliveries(connection);
        world.request(connection, &settle(1, &items.iter().collect::<Vec<_>>(), SettleAction::Ack));
        world.pass(Duration::from_millis(10));
    }
    let request = GroupRequest::Backlog { address };
    let response = group_request(&mut world, connection, request);
    let Frame::AdminReply(AdminReply(AdminResponse::Backlog(Some(backlog)))) = response else {
        panic!("{response:?}")
    };
    let Backlog { bytes, messages, keeper, .. } = &backlog;
    assert!((2000..2500).contains(bytes), "{bytes}");
    assert_eq!((*messages, depth(&world)), (depth(&world) as u64, *messages as usize));
    assert_eq!(
        *keeper,
        Keeper::Group { name: GroupName::parse("g").unwrap(), consumers: 0, is_only: false }
    );
    let [problem] = &problems(&mut world)[..] else { panic!("one cause is one line") };
    assert_eq!((&problem.what, &problem.action), (&backlog.what(), &backlog.action()));
}

#[test]
fn a_group_lists_its_consumers_and_how_many_messages_they_hold() {
    let mut world = World::new();
    let (root, consumer) = (world.connect(), world.connect());
    make(&mut world, root, "a", Order::Key);
    world.request(consumer, &subscribe("a", "g", 1, 10, vec![]));
    Sender::new(1).publish(&mut world, root, "a", &[Some("x"), Some("y"), Some("z")], 10);
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    let response = group_request(
        &mut world,
        root,
        GroupRequest::Consumers { address: address.clone(), group },
    );
    let Frame::AdminReply(AdminReply(AdminResponse::Consumers(all))) = response else {
        panic!("{response:?}")
    };
    let GroupConsumers { consumers, silent } = all;
    let [info] = &consumers[..] else { panic!("{consumers:?}") };
    assert_eq!((info.principal.as_str(), info.source, info.held), (ROOT, HERE, 3));
    assert!(info.rate_thousandths > 0 && silent.is_empty());

    let list = AdminRequest::GroupList { address };
    let response = world.request(root, &Frame::Admin(Admin(list)));
    let Frame::AdminReply(AdminReply(AdminResponse::Groups(groups))) = response else {
        panic!("{response:?}")
    };
    assert_eq!((groups[0].consumers, groups[0].leased), (1, 3), "one consumer in several shards");
}

/// A restarted service was refused because its group existed.
#[test]
fn a_start_is_ignored_by_consumers_of_an_existing_group_and_refused_when_creating_it() {
    let mut world = World::new();
    let connection = world.connect();
    make(&mut world, connection, "a", Order::Total);
    let Frame::Subscribe(frame) = subscribe("a", "g", 1, 10, vec![]) else { panic!() };
    let from_end = |consumer| {
        let consumer = ConsumerId(consumer);
        let subscription = consumer.0 as u32;
        Frame::Subscribe(Subscribe {
            consumer,
            subscription,
            start: Some(StartAt::End),
            ..frame.clone()
        })
    };
    assert!(matches!(world.request(connection, &from_end(1)), Frame::Subscribed(_)));
    world.node.handle(world.now, Input::Disconnected { connection });
    let connection = world.connect();
    Sender::new(1).publish(&mut world, connection, "a", &[None], 10);
    let again = world.request(connection, &from_end(2));
    assert!(matches!(again, Frame::Subscribed(_)), "{again:?}");
    assert_eq!(world.deliveries(connection).len(), 1, "it continues where the group is");
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    let (start, lifetime) = (Some(StartAt::End), Lifetime::Permanent);
    let refused = group_request(
        &mut world,
        connection,
        GroupRequest::Create { address, group, start, lifetime },
    );
    assert!(
        matches!(&refused, Frame::Response(response) if response.code == Code::Exists.number()),
        "{refused:?}"
    );
}
