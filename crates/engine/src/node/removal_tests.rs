//! Removal of an address or a group in use: what its consumers and producers see.

use swarmmq_catalog::event::CatalogEvent;
use swarmmq_replica::shard::entry::Command;

use super::*;

fn admin(world: &mut World, connection: ConnectionId, request: AdminRequest) -> Frame {
    world.request(connection, &Frame::Admin(Admin(request)))
}

fn remove(world: &mut World, connection: ConnectionId, address: &str) -> Frame {
    let address = Address::parse(address).unwrap();
    admin(world, connection, AdminRequest::AddressRemove { address, dry_run: false })
}

fn remove_group(world: &mut World, connection: ConnectionId) -> Frame {
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    admin(world, connection, AdminRequest::GroupRemove { address, group, dry_run: false })
}

fn addresses(world: &mut World, connection: ConnectionId) -> usize {
    let Frame::AdminReply(AdminReply(AdminResponse::Addresses(all))) = admin(
        world,
        connection,
        AdminRequest::AddressMatch { wildcard: Address::parse_any(">").unwrap(), after: None },
    ) else {
        panic!()
    };
    all.len()
}

/// Reasons for which subscriptions of this connection ended.
fn ends(world: &mut World, connection: ConnectionId) -> Vec<Code> {
    let frames = world.take(connection).into_iter();
    let ended = frames.filter_map(|(_, frame)| match frame {
        Frame::SubscriptionEnded(ended) => Code::from_number(ended.code),
        _ => None,
    });
    ended.collect()
}

fn resume(address: &str, held: Vec<Held>) -> Frame {
    let Frame::Subscribe(frame) = subscribe(address, "g", 1, 10, held) else { panic!() };
    Frame::Subscribe(Subscribe { resumes: true, ..frame })
}

fn refusal(frame: Frame) -> Option<Code> {
    let Frame::Response(response) = frame else { return None };
    Code::from_number(response.code)
}

/// An operator, a consumer of `a` that holds one message, and a producer.
fn at_work(order: Order) -> (World, ConnectionId, ConnectionId, Sender) {
    let mut world = World::new();
    let (root, consumer) = (world.connect(), world.connect());
    make(&mut world, root, "a", order);
    let mut sender = Sender::new(1);
    sender.publish(&mut world, root, "a", &[None, None], 10);
    world.request(consumer, &subscribe("a", "g", 1, 1, vec![]));
    assert_eq!(world.deliveries(consumer).len(), 1);
    (world, root, consumer, sender)
}

#[test]
fn a_consumer_of_a_removed_address_is_notified_and_the_address_stays_removed() {
    let (mut world, root, consumer, _) = at_work(Order::Total);
    let removed =
        Frame::AdminReply(AdminReply(AdminResponse::Count { messages: 2, skipped: None }));
    assert_eq!(remove(&mut world, root, "a"), removed);
    assert_eq!(ends(&mut world, consumer), [Code::AddressRemoved]);
    // As after a broken connection, when the consumer has missed the notification.
    assert_eq!(refusal(world.request(consumer, &resume("a", vec![]))), Some(Code::AddressRemoved));
    world.pass(Duration::from_secs(5));
    assert_eq!((addresses(&mut world, root), depth(&world)), (0, 0));
}

#[test]
fn a_consumer_of_a_removed_group_is_notified_even_if_the_group_is_created_again() {
    let (mut world, root, consumer, _) = at_work(Order::Total);
    assert!(matches!(remove_group(&mut world, root), Frame::AdminReply(_)));
    assert_eq!(ends(&mut world, consumer), [Code::GroupRemoved]);
    assert_eq!(refusal(world.request(consumer, &resume("a", vec![]))), Some(Code::GroupRemoved));

    assert!(matches!(
        world.request(root, &subscribe("a", "g", 2, 0, vec![])),
        Frame::Subscribed(_)
    ));
    assert!(
        matches!(world.request(consumer, &resume("a", vec![])), Frame::Subscribed(_)),
        "it is there again"
    );
    assert_eq!(world.deliveries(consumer).len(), 2, "the new group has everything before it");
}

#[test]
fn a_purged_address_stays_usable_and_held_messages_are_lost() {
    let (mut world, root, consumer, mut sender) = at_work(Order::Total);
    let purge =
        AdminRequest::AddressPurge { address: Address::parse("a").unwrap(), dry_run: false };
    assert!(matches!(admin(&mut world, root, purge), Frame::AdminReply(_)));
    let lost = world.take(consumer);
    assert!(
        matches!(&lost[..], [(_, Frame::LeaseLost(lost))] if lost.items.len() == 1),
        "{lost:?}"
    );
    world.send(consumer, &Frame::Credit(Credit { subscription: 1, messages: 1, bytes: 1000 }));
    sender.publish(&mut world, root, "a", &[None], 10);
    assert_eq!(world.deliveries(consumer).len(), 1);
}

#[test]
fn an_address_can_be_created_again_with_another_order_and_starts_empty() {
    let (mut world, root, consumer, _) = at_work(Order::Total);
    world.request(consumer, &subscribe("a.dlq", "u", 2, 0, vec![]));
    remove(&mut world, root, "a");
    assert_eq!(ends(&mut world, consumer), [Code::AddressRemoved; 2]);
    let sender = Sender::new(2);
    let shard = sender.shard("a", None, false);
    world.request(root, &sender.open(shard, "a"));
    let frame = publish(shard, [sender.seal(shard, "a", None, 1, 10)]);
    let Frame::Published(published) = world.request(root, &frame) else { panic!() };
    assert_eq!(
        published.runs[0].code,
        Code::NoSuchAddress.number(),
        "a producer that resumes is told"
    );

    make(&mut world, root, "a", Order::Key);
    world.request(root, &sender.open(shard, "a"));
    let Frame::Published(published) = world.request(root, &frame) else { panic!() };
    assert_eq!((published.runs[0].outcome, depth(&world)), (Outcome::Ok, 1));
    world.request(consumer, &subscribe("a", "g", 3, 10, vec![]));
    assert_eq!(world.deliveries(consumer).len(), 1);
}

/// A shard without a leader cannot drop its part when an operator removes an address.
#[test]
fn a_shard_without_a_leader_drops_a_removed_address_later() {
    let (mut world, _, consumer, _) = at_work(Order::Total);
    let cluster = world.node.context.shards.len() - 1;
    let removed = CatalogEvent::AddressRemoved { address: Address::parse("a").unwrap() };
    let request = ShardRequest::Propose(Command::Catalog(removed));
    world.node.serve(world.now, cluster, Requester::Local(0), request);
    world.run();
    assert_eq!(ends(&mut world, consumer), [Code::AddressRemoved]);
    world.pass(Duration::from_secs(1));
    let queues: usize =
        world.node.context.shards.iter().map(|shard| shard.data().queues.len()).sum();
    assert_eq!((depth(&world), queues), (0, 0));
}

/// The first removal is found by a walk in steps, the others by their names.
#[test]
fn shards_drop_removed_addresses_among_many_idle_ones() {
    let mut world = World::new();
    let (root, names) = (world.connect(), ["a", "b", "c", "d", "e"]);
    for (consumer, name) in (1..).zip(names) {
        make(&mut world, root, name, Order::None);
        world.request(root, &subscribe(name, "g", consumer, 1, vec![]));
    }
    (0..25).for_each(|_| world.pass(Duration::from_secs(1)));
    assert_eq!(world.node.context.shards[0].data().queues.active().count(), 0);
    for (left, name) in names.into_iter().enumerate().rev() {
        let removed = CatalogEvent::AddressRemoved { address: Address::parse(name).unwrap() };
        let request = ShardRequest::Propose(Command::Catalog(removed));
        world.node.serve(world.now, SHARDS as usize, Requester::Local(0), request);
        (0..5).for_each(|_| world.pass(Duration::from_millis(100)));
        assert_eq!(world.node.context.shards[0].data().queues.len(), left);
    }
}
