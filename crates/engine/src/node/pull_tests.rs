//! Tests of pulls and receipts on one node. The simulator combines them with failovers.

use swarmmq_protocol::{
    frame::{CancelPull, LeaseReceipt, Pull, PulledItem, SettleReceipt},
    id::PullId,
};

use super::*;

const MINUTE: Duration = Duration::from_secs(60);
const MOMENT: Duration = Duration::from_millis(50);

/// Address `a` with group `g`.
struct Scene {
    world: World,
    client: ConnectionId,
    sender: Sender,
}

impl Scene {
    fn new(order: Order) -> Self {
        let mut world = World::new();
        let client = world.connect();
        make(&mut world, client, "a", order);
        world.request(client, &subscribe("a", "g", 1, 0, vec![]));
        Self { world, client, sender: Sender::new(1) }
    }

    fn publish(&mut self, keys: &[Option<&str>], bytes: usize) {
        for key in keys {
            self.sender.publish(&mut self.world, self.client, "a", &[*key], bytes);
        }
    }

    fn restart(self) -> Self {
        let mut world = self.world.crash();
        let client = world.connect();
        Self { world, client, ..self }
    }

    fn pull(&mut self, id: u128, max: u16) -> Vec<PulledItem> {
        items(self.world.request(self.client, &pull(id, max, Duration::ZERO)))
    }

    fn settle(&mut self, item: &PulledItem, action: SettleAction, is_late: bool) -> Option<Code> {
        let receipt = LeaseReceipt {
            cluster: config().cluster,
            address: Address::parse("a").unwrap(),
            group: GroupName::parse("g").unwrap(),
            shard: item.shard,
            lease: item.lease,
        };
        let frame = SettleReceipt { receipt, action, is_late, reason: String::new() };
        match self.world.request(self.client, &Frame::SettleReceipt(frame)) {
            Frame::Response(response) => Code::from_number(response.code),
            other => panic!("{other:?}"),
        }
    }

    fn ack(&mut self, item: &PulledItem) -> Option<Code> {
        self.settle(item, SettleAction::Ack, false)
    }

    fn set_lease(&mut self, item: &PulledItem, duration: Duration) -> Option<Code> {
        self.settle(item, SettleAction::Extend { duration }, false)
    }
}

pub(super) fn pull(id: u128, messages_max: u16, wait: Duration) -> Frame {
    let (address, group) = (Address::parse("a").unwrap(), GroupName::parse("g").unwrap());
    let (id, lease) = (PullId(id), Some(MINUTE));
    Frame::Pull(Pull { id, address, group, messages_max, wait, lease, batches_keys: false })
}

fn items(frame: Frame) -> Vec<PulledItem> {
    let Frame::Pulled(pulled) = frame else { panic!("{frame:?}") };
    pulled.items
}

fn leases(items: &[PulledItem]) -> BTreeSet<(ShardId, Offset, Attempt)> {
    items.iter().map(|item| (item.shard, item.lease.offset, item.lease.attempt)).collect()
}

#[test]
fn a_pull_collects_from_all_shards_and_its_repetition_takes_nothing_more() {
    let mut scene = Scene::new(Order::Key);
    scene.publish(&["a", "b", "c", "d", "e", "f", "g"].map(Some), 10);
    let first = scene.pull(1, 5);
    assert_eq!(first.len(), 5);
    assert!(first.iter().any(|item| item.shard != first[0].shard), "the keys are spread");
    let mut scene = scene.restart();
    assert_eq!(leases(&scene.pull(1, 5)), leases(&first));
    assert_eq!(scene.pull(2, 5).len(), 2);
    assert_eq!(scene.pull(3, 5), []);
}

#[test]
fn a_deadline_outlasts_a_restart_and_is_neither_early_nor_restarted() {
    let mut scene = Scene::new(Order::Total);
    scene.publish(&[None], 10);
    scene.pull(1, 1);
    scene.world.pass(MINUTE / 2);
    let mut scene = scene.restart();
    scene.world.pass(MINUTE / 2 - Duration::from_secs(5));
    assert_eq!(scene.pull(2, 1), []);
    scene.world.pass(Duration::from_secs(5) + MOMENT);
    assert_eq!(scene.pull(3, 1)[0].failures, 1);
}

#[test]
fn an_old_receipt_is_stale_or_gone_and_never_touches_a_later_lease() {
    let mut scene = Scene::new(Order::Total);
    scene.publish(&[None], 10);
    let old = scene.pull(1, 1).remove(0);
    assert_eq!(scene.set_lease(&old, MOMENT), None);
    scene.world.pass(2 * MOMENT);
    assert_eq!(scene.ack(&old), Some(Code::LeaseLost));
    // The same id again: only the attempt tells the two leases apart.
    let new = scene.pull(1, 1).remove(0);
    assert_eq!(scene.settle(&old, SettleAction::Ack, true), Some(Code::LeaseLost));
    assert_eq!(scene.set_lease(&new, 13 * 60 * MINUTE), Some(Code::Limit));
    assert_eq!(scene.settle(&new, SettleAction::Release, false), None);
    assert_eq!(scene.settle(&old, SettleAction::Ack, true), None, "late, and not leased");
    assert_eq!(scene.ack(&new), Some(Code::MessageGone));
    assert_eq!(depth(&scene.world), 0);
}

#[test]
fn a_waiting_pull_ends_with_a_message_its_wait_or_a_cancellation() {
    let mut scene = Scene::new(Order::Key);
    let waiter = scene.world.connect();
    let [first, second, third] =
        [1, 2, 3].map(|id| scene.world.send(waiter, &pull(id, 1, Duration::from_secs(20))));
    scene.world.pass(Duration::from_secs(12));
    assert_eq!(scene.world.take(waiter), []);
    scene.publish(&[Some("a")], 10);
    assert_eq!(items(scene.world.response(waiter, first).unwrap()).len(), 1);
    let mut bytes = BytesMut::new();
    Frame::CancelPull(CancelPull).encode(second, &mut bytes);
    scene.world.deliver_bytes(waiter, &mut bytes);
    assert_eq!(items(scene.world.response(waiter, second).unwrap()), []);
    assert_eq!(scene.world.response(waiter, third), None);
    scene.world.pass(Duration::from_secs(8) + MOMENT);
    assert_eq!(items(scene.world.response(waiter, third).unwrap()), []);
}

#[test]
fn a_pull_whose_client_has_left_takes_nothing() {
    let mut scene = Scene::new(Order::Total);
    let waiter = scene.world.connect();
    scene.world.send(waiter, &pull(1, 1, MINUTE));
    scene.world.node.handle(scene.world.now, Input::Disconnected { connection: waiter });
    scene.publish(&[None], 10);
    assert_eq!(scene.pull(2, 1)[0].lease.attempt, Attempt(1));
}

#[test]
fn large_messages_from_disk_fill_one_frame_at_a_time() {
    let mut scene = Scene::new(Order::Key);
    let keys: Vec<String> = (0..200).map(|key| key.to_string()).collect();
    scene.publish(&keys.iter().map(|key| Some(key.as_str())).collect::<Vec<_>>(), 20_000);
    let mut scene = scene.restart();
    let counts: Vec<usize> = (1..=3).map(|id| scene.pull(id, 1000).len()).collect();
    assert!(counts[0] < 158 && counts.iter().sum::<usize>() == 200, "{counts:?}");
}

/// A node that thaws wakes a pull, and only then learns that its client has moved on.
#[test]
fn what_a_pull_takes_for_a_client_that_has_left_returns_unless_it_was_repeated() {
    for is_repeated in [false, true] {
        let mut scene = Scene::new(Order::Total);
        scene.publish(&[None], 10);
        if is_repeated {
            scene.pull(1, 1);
        }
        let (waiter, now) = (scene.world.connect(), scene.world.now);
        let mut reader = FrameReader::new();
        pull(1, 1, MINUTE).encode(1, reader.buffer());
        let (header, body) = reader.next_frame().unwrap().unwrap();
        scene.world.node.handle(now, Input::Frame { connection: waiter, header, body });
        scene.world.node.handle(now, Input::Disconnected { connection: waiter });
        scene.world.run();
        let again: Vec<_> =
            scene.pull(2, 1).iter().map(|it| (it.lease.attempt, it.failures)).collect();
        assert_eq!(again, if is_repeated { vec![] } else { vec![(Attempt(2), 0)] });
    }
}

#[test]
fn pulls_take_turns_among_the_shards_that_have_messages() {
    let mut scene = Scene::new(Order::None);
    let shard_of = |key: &String| scene.sender.shard("a", Some(key), true).0;
    let key_in = |shard| (0..).map(|n| format!("{n}")).find(|key| shard_of(key) == shard).unwrap();
    let keys = [1, 2].map(key_in);
    scene.publish(&[Some(&keys[0][..]), Some(&keys[1])].repeat(4), 10);
    let shards: Vec<u32> = (1..=8).map(|id| scene.pull(id, 1)[0].shard.0).collect();
    assert_eq!(shards, [1, 2].repeat(4));
}
