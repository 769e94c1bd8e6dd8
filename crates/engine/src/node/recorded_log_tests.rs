//! A recorded log. A change of its bytes makes `cargo x upgrade --if-changed` run.

use std::fmt::Write as _;

use super::*;

/// The log is recorded in pieces of this size. Pieces of zeros are left out.
const PIECE: usize = 512;

/// A log with every kind of content: settings, principals, groups, messages in all states, dead
/// letters, and a snapshot of each shard.
fn written() -> World {
    let mut world = World::new();
    let root = world.connect();
    make(&mut world, root, "shop.orders", Order::Total);
    make(&mut world, root, "app.logs", Order::None);
    let set = AdminRequest::SettingSet { name: "consumer.lease_max".into(), value: "1h".into() };
    world.request(root, &Frame::Admin(Admin(set)));
    world.request(root, &subscribe("shop.orders", "billing", 7, 3, Vec::new()));
    let mut sender = Sender::new(1);
    sender.publish(&mut world, root, "shop.orders", &[None, None, None, None], 20);
    sender.publish(&mut world, root, "app.logs", &[None], 700);
    let items = world.deliveries(root);
    assert_eq!(items.len(), 3);
    world.request(root, &settle(7, &[&items[0]], SettleAction::Ack));
    world.request(root, &settle(7, &[&items[1]], SettleAction::DeadLetter));
    world.node.handle(world.now, Input::Drain);
    world.pass(Duration::from_secs(3));
    world
}

fn text_of(disk: &BTreeMap<u32, Vec<u8>>) -> String {
    let mut text = "# A log, as a node writes it: segment, offset, bytes in hex.\n".to_owned();
    for (segment, bytes) in disk {
        for (number, piece) in bytes.chunks(PIECE).enumerate() {
            let used = PIECE - piece.iter().rev().take_while(|byte| **byte == 0).count();
            if used > 0 {
                write!(text, "{segment} {} ", number * PIECE).unwrap();
                text += &base16ct::lower::encode_string(&piece[..used]);
                text.push('\n');
            }
        }
    }
    text
}

#[test]
fn the_log_is_the_recorded_one() {
    swarmmq_codec::assert_recorded!("testdata/log.txt", text_of(&written().disk));
}

#[test]
fn the_recorded_log_is_read_with_everything_in_it() {
    let now = Now { monotonic: Instant(1_000_000_000), wall: WallTime(2_000_000) };
    let mut world = World::on(written().disk, now);
    let root = world.connect();
    world.next_request = 100;
    world.request(root, &subscribe("shop.orders", "billing", 7, 10, Vec::new()));
    world.pass(Duration::from_secs(5));
    let sequences = |items: Vec<DeliverItem>| -> Vec<u64> {
        items.iter().map(|item| item.batch.id().sequence.0).collect()
    };
    assert_eq!(sequences(world.deliveries(root)), [3, 4], "one is settled, one is a dead letter");
    world.request(root, &subscribe("shop.orders.dlq", "repair", 8, 10, Vec::new()));
    world.request(root, &subscribe("app.logs", "all", 9, 10, Vec::new()));
    assert_eq!(sequences(world.deliveries(root)).len(), 2);
    let catalog = world.node.context.shards.catalog();
    assert_eq!(
        (catalog.settings().lease_max, catalog.members.format),
        (Duration::from_hours(1), config().formats.newest)
    );
}
