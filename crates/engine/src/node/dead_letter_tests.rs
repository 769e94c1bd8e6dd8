//! Tests that list, redrive and purge dead letters on a single node.

use swarmmq_admin::{
    dead_letter::{DeadLetterFilter, DeadLetterInfo, DeadLetterPage, DeadLetterRequest},
    frame::AdminReply,
    group::{ControlChange, GroupRequest},
};
use swarmmq_protocol::frame::Unsubscribe;
use swarmmq_queues::queue::Queue;

use super::*;

const KEY: Option<&str> = Some("anna");

/// Address `a` with messages of one producer, and consumers 1 in group `g` and 2 in group `h`.
struct Story {
    world: World,
    connection: ConnectionId,
    sender: Sender,
}

impl Story {
    fn new(order: Order, settings: Settings) -> Self {
        let mut world = World::new();
        let connection = world.connect();
        let settings = Settings { shards: (order != Order::Total).then_some(SHARDS), ..settings };
        let create = AdminRequest::AddressCreate { address: address(), order, settings };
        assert_eq!(
            world.request(connection, &Frame::Admin(Admin(create))),
            Frame::Response(Response::ok())
        );
        Self { world, connection, sender: Sender::new(1) }
    }

    fn publish(&mut self, keys: &[Option<&str>]) {
        self.sender.publish(&mut self.world, self.connection, "a", keys, 10);
    }

    /// Joins a group and returns the first deliveries. If there are several groups, the later ones
    /// start at the end.
    fn subscribe(&mut self, address: &str, group: &str, consumer: u128) -> Vec<DeliverItem> {
        self.subscribe_for(address, group, consumer, 100)
    }

    fn subscribe_for(
        &mut self,
        of: &str,
        group: &str,
        consumer: u128,
        credit: u32,
    ) -> Vec<DeliverItem> {
        let frame = subscribe(of, group, consumer, credit, vec![]);
        let subscribed = self.world.request(self.connection, &frame);
        assert!(matches!(subscribed, Frame::Subscribed(_)), "{subscribed:?}");
        self.deliveries(consumer)
    }

    /// Messages delivered to `consumer` since the last call.
    fn deliveries(&mut self, consumer: u128) -> Vec<DeliverItem> {
        let (_, inbox) = self.world.inboxes.get_mut(&self.connection).unwrap();
        let mut items = Vec::new();
        inbox.retain(|(_, frame)| match frame {
            Frame::Deliver(deliver) if u128::from(deliver.subscription) == consumer => {
                items.extend(deliver.items.clone());
                false
            }
            _ => true,
        });
        items
    }

    fn leave(&mut self, consumer: u32) {
        let unsubscribe =
            Frame::Unsubscribe(Unsubscribe { subscription: consumer, gives_back: false });
        assert_eq!(
            self.world.request(self.connection, &unsubscribe),
            Frame::Response(Response::ok())
        );
    }

    fn grant(&mut self, consumer: u32, messages: u32) {
        let credit = Credit { subscription: consumer, messages, bytes: 1 << 20 };
        self.world.send(self.connection, &Frame::Credit(credit));
    }

    fn settle(&mut self, consumer: u128, items: &[DeliverItem], action: SettleAction) {
        let items: Vec<&DeliverItem> = items.iter().collect();
        let response = self.world.request(self.connection, &settle(consumer, &items, action));
        assert_eq!(outcomes(response), settled_ok(items.len()));
    }

    fn shard(&self) -> ShardId {
        self.sender.shard("a", None, false)
    }

    fn admin(&mut self, request: DeadLetterRequest) -> Frame {
        self.world
            .request(self.connection, &Frame::Admin(Admin(AdminRequest::DeadLetters(request))))
    }

    fn page(
        &mut self,
        shard: ShardId,
        filter: DeadLetterFilter,
        from_offset: Offset,
    ) -> DeadLetterPage {
        let list = DeadLetterRequest::List { address: address(), shard, filter, from_offset };
        match self.admin(list) {
            Frame::AdminReply(AdminReply(AdminResponse::DeadLetters(page))) => page,
            other => panic!("{other:?}"),
        }
    }

    fn letters(&mut self) -> Vec<DeadLetterInfo> {
        let shard = self.shard();
        self.page(shard, DeadLetterFilter::default(), Offset(0)).letters
    }

    fn try_redrive(&mut self, to_group: Option<&str>, offsets: &[Offset]) -> Frame {
        let (shard, offsets) = (self.shard(), offsets.to_vec());
        let to_group = to_group.map(|name| GroupName::parse(name).unwrap());
        self.admin(DeadLetterRequest::Redrive { address: address(), shard, to_group, offsets })
    }

    /// Redrives dead letters. Returns how many messages went back.
    fn redrive(&mut self, to_group: Option<&str>, offsets: &[Offset]) -> u64 {
        count(&self.try_redrive(to_group, offsets))
    }

    fn queues(&self) -> BTreeMap<Address, Queue> {
        let index = self.shard().0 as usize;
        let queues = self.world.node.context.shards[index].data().queues.values();
        queues.map(|queue| (queue.address.clone(), queue.clone())).collect()
    }
}

fn address() -> Address {
    Address::parse("a").unwrap()
}

fn count(response: &Frame) -> u64 {
    match response {
        Frame::AdminReply(AdminReply(AdminResponse::Count { messages, .. })) => *messages,
        other => panic!("{other:?}"),
    }
}

fn offsets(letters: &[DeadLetterInfo]) -> Vec<Offset> {
    letters.iter().map(|letter| letter.offset).collect()
}

fn named(items: &[DeliverItem]) -> Vec<(u64, u32)> {
    items.iter().map(|item| (item.offset.0, item.attempt.0)).collect()
}

#[test]
fn a_redriven_message_returns_only_to_the_group_that_dead_lettered_it() {
    let mut story = Story::new(Order::Total, Settings::default());
    story.subscribe("a", "g", 1);
    story.subscribe("a", "h", 2);
    story.publish(&[None]);
    let first = story.deliveries(1);
    let of_other = story.deliveries(2);
    story.settle(1, &first, SettleAction::DeadLetter);
    story.settle(2, &of_other, SettleAction::Ack);
    let letters = story.letters();
    let letter = &letters[0];
    assert_eq!((letter.group.as_str(), letter.reason.as_str()), ("g", "said the consumer"));
    assert_eq!(
        (letter.origin, letter.attempts, letter.is_held, letter.is_orphaned),
        (Offset(0), 1, false, false)
    );

    assert_eq!(story.redrive(None, &offsets(&letters)), 1);
    let again = story.deliveries(1);
    assert_eq!(named(&again), [(2, 2)], "flagged, because it was delivered before");
    assert_eq!(again[0].batch, first[0].batch, "the same bytes");
    assert_eq!(again[0].reason, "", "it is no dead letter any more");
    assert_eq!(story.redrive(None, &offsets(&letters)), 0, "a repeated request moves nothing");
    assert_eq!((story.deliveries(1), story.letters()), (vec![], vec![]));
    assert_eq!(story.deliveries(2), [], "this group has settled it");
    story.settle(1, &again, SettleAction::Ack);
    assert_eq!(depth(&story.world), 0);
}

#[test]
fn a_redrive_changes_nothing_for_a_group_that_still_needs_the_original() {
    let mut story = Story::new(Order::Total, Settings::default());
    story.subscribe("a", "g", 1);
    story.subscribe_for("a", "h", 2, 0);
    story.publish(&[None; 3]);
    let items = story.deliveries(1);
    story.settle(1, &items[1..], SettleAction::Ack);
    story.settle(1, &items[..1], SettleAction::DeadLetter);
    let letters = story.letters();
    assert_eq!(story.redrive(None, &offsets(&letters)), 1);
    assert_eq!(depth(&story.world), 4, "it is stored anew, beside the original");
    let again = story.deliveries(1);
    assert_eq!(named(&again), [(4, 2)]);

    // A leader that knows only the log delivers the message to this group again, and to the other
    // group for the first time.
    let before = story.queues();
    story.world = story.world.crash();
    assert_eq!(story.queues(), before);
    story.connection = story.world.connect();
    let mut again = story.subscribe("a", "g", 1);
    story.world.pass(Duration::from_secs(3));
    again.extend(story.deliveries(1));
    assert_eq!(again.iter().map(|item| item.offset.0).collect::<Vec<_>>(), [4]);
    story.settle(1, &again, SettleAction::Ack);
    let others = story.subscribe("a", "h", 3);
    assert_eq!(named(&others), [(0, 1), (1, 1), (2, 1)]);
    story.settle(3, &others, SettleAction::Ack);
    assert_eq!(depth(&story.world), 0);
}

/// Found bug: a group that was created later received the message once for each redrive.
#[test]
fn a_message_that_two_groups_gave_up_returns_to_each_once_and_to_no_other() {
    for at_once in [true, false] {
        let mut story = Story::new(Order::Total, Settings::default());
        story.subscribe("a", "g", 1);
        story.subscribe("a", "h", 2);
        story.publish(&[None]);
        for consumer in [1, 2] {
            let items = story.deliveries(consumer);
            story.settle(consumer, &items, SettleAction::DeadLetter);
        }
        assert_eq!(depth(&story.world), 2, "one dead letter for each group");
        let letters = offsets(&story.letters());
        let requests = if at_once { vec![&letters[..]] } else { letters.chunks(1).collect() };
        assert_eq!(requests.iter().map(|letters| story.redrive(None, letters)).sum::<u64>(), 2);
        assert_eq!(depth(&story.world), 2, "one entry for each group");

        let Frame::Subscribe(frame) = subscribe("a", "new", 3, 100, vec![]) else { unreachable!() };
        let frame = Frame::Subscribe(Subscribe { start: Some(StartAt::Oldest), ..frame });
        assert!(matches!(story.world.request(story.connection, &frame), Frame::Subscribed(_)));
        assert_eq!(story.deliveries(3), [], "it was gone before the new group came");
        for consumer in [1, 2] {
            let items = story.deliveries(consumer);
            assert_eq!(named(&items), [(2 + consumer as u64, 2)], "at once: {at_once}");
            story.settle(consumer, &items, SettleAction::Ack);
        }
        assert_eq!(depth(&story.world), 0);
    }
}

/// Found bug: a new leader delivered a redriven message while a consumer still held a newer one of
/// the same key.
#[test]
fn after_a_restart_a_redriven_message_waits_for_the_held_one_of_its_key() {
    let mut story = Story::new(Order::Key, Settings::default());
    story.subscribe("a", "g", 1);
    story.subscribe_for("a", "h", 2, 0);
    story.publish(&[KEY; 2]);
    let first = story.deliveries(1);
    story.settle(1, &first, SettleAction::DeadLetter);
    let mut held = story.deliveries(1);
    assert_eq!(named(&held), [(1, 1)]);
    let letters = story.letters();
    assert_eq!(story.redrive(None, &offsets(&letters)), 1);
    assert_eq!(story.deliveries(1), []);

    story.world = story.world.crash();
    story.connection = story.world.connect();
    let claims = held.iter().map(|item| Held {
        shard: item.shard,
        offset: item.offset,
        attempt: item.attempt,
    });
    let frame = subscribe("a", "g", 1, 100, claims.collect());
    let Frame::Subscribed(subscribed) = story.world.request(story.connection, &frame) else {
        panic!()
    };
    assert_eq!(subscribed.lost, []);
    let leader_terms: BTreeMap<ShardId, Term> = subscribed.shards.into_iter().collect();
    held.iter_mut().for_each(|item| item.term = leader_terms[&item.shard]);
    story.world.pass(Duration::from_secs(5));
    assert_eq!(story.deliveries(1), [], "the newer message is not settled");
    story.settle(1, &held, SettleAction::Ack);
    assert_eq!(story.deliveries(1).iter().map(|item| item.offset.0).collect::<Vec<_>>(), [3]);
}

#[test]
fn a_redriven_message_gets_the_full_number_of_attempts_again() {
    let settings = Settings { attempts_max: Some(2), ..Settings::default() };
    let mut story = Story::new(Order::Total, settings);
    story.publish(&[None]);
    let mut items = story.subscribe("a", "g", 1);
    let nack = SettleAction::Nack { delay: Some(Duration::ZERO) };
    for attempts in [2, 4] {
        for _ in 0..2 {
            assert_eq!(story.letters(), []);
            story.settle(1, &items, nack);
            items = story.deliveries(1);
        }
        let letters = story.letters();
        assert_eq!(letters[0].attempts, attempts);
        assert_eq!(letters[0].reason, "2 failed attempts, the last: said the consumer");
        assert_eq!(story.redrive(None, &offsets(&letters)), 1);
        items = story.deliveries(1);
        assert_eq!(items[0].attempt, Attempt(attempts + 1));
    }
}

#[test]
fn redriven_messages_survive_a_restart_from_a_snapshot_or_the_log() {
    for with_snapshot in [false, true] {
        let mut story = Story::new(Order::Total, Settings::default());
        story.publish(&[None; 2]);
        let items = story.subscribe("a", "g", 1);
        story.settle(1, &items, SettleAction::DeadLetter);
        let letters = story.letters();
        assert_eq!(story.redrive(None, &offsets(&letters[1..])), 1);
        if with_snapshot {
            let index = story.shard().0 as usize;
            story
                .world
                .node
                .storage
                .write_snapshot(&mut story.world.node.context.shards, index.into());
            story.world.run();
        }
        let before = story.queues();
        story.world = story.world.crash();
        assert_eq!(story.queues(), before);
        story.connection = story.world.connect();
        assert_eq!(story.letters(), letters[..1]);
    }
}

#[test]
fn dead_letters_of_a_removed_group_can_only_be_redriven_to_another_group() {
    let mut story = Story::new(Order::Total, Settings::default());
    story.publish(&[None]);
    let items = story.subscribe("a", "g", 1);
    story.settle(1, &items, SettleAction::DeadLetter);
    story.subscribe("a", "h", 2);
    let group = GroupName::parse("g").unwrap();
    let remove = AdminRequest::GroupRemove { address: address(), group, dry_run: false };
    count(&story.world.request(story.connection, &Frame::Admin(Admin(remove))));
    let letters = story.letters();
    assert!(letters[0].is_orphaned);
    let of = offsets(&letters);
    assert_eq!(story.redrive(None, &of), 0);
    let Frame::Response(refused) = story.try_redrive(Some("nobody"), &of) else { panic!() };
    assert_eq!((refused.outcome, refused.code), (Outcome::Failed, Code::NoSuchGroup.number()));
    assert_eq!(story.letters(), letters);
    assert_eq!(story.redrive(Some("h"), &of), 1);
    assert_eq!(story.deliveries(2).len(), 1);
}

#[test]
fn a_dead_letter_that_a_consumer_holds_is_neither_redriven_nor_purged() {
    let mut story = Story::new(Order::Total, Settings::default());
    story.publish(&[None; 2]);
    let items = story.subscribe("a", "g", 1);
    story.settle(1, &items, SettleAction::DeadLetter);
    let held = story.subscribe("a.dlq", "repair", 2);
    let letters = story.letters();
    assert!(letters.iter().all(|letter| letter.is_held));
    let of = offsets(&letters);
    assert_eq!(story.redrive(None, &of), 0);
    let (shard, purged) = (story.shard(), of.clone());
    let purge = DeadLetterRequest::Purge { address: address(), shard, offsets: purged };
    assert_eq!(count(&story.admin(purge.clone())), 0);

    // The consumer settles one dead letter, and leaves without settling the other.
    story.settle(2, &held[..1], SettleAction::Ack);
    story.leave(2);
    story.world.pass(Duration::from_secs(60));
    assert_eq!(offsets(&story.letters()), of[1..]);
    assert_eq!(count(&story.admin(purge)), 1);
    assert_eq!(depth(&story.world), 0);
}

/// The order in the log decides, so a dead letter is never both leased and redriven.
#[test]
fn a_consumer_does_not_get_a_dead_letter_that_is_being_redriven() {
    let mut story = Story::new(Order::Total, Settings::default());
    story.publish(&[None; 2]);
    let items = story.subscribe("a", "g", 1);
    story.settle(1, &items, SettleAction::DeadLetter);
    let first = story.subscribe_for("a.dlq", "repair", 2, 1);
    story.settle(2, &first, SettleAction::Ack);
    let (shard, address, offsets) = (story.shard(), address(), offsets(&story.letters()));
    assert_eq!(offsets.len(), 1);
    story.world.hold_syncs = true;
    let redrive = DeadLetterRequest::Redrive { address, shard, to_group: None, offsets };
    let redrive = Frame::Admin(Admin(AdminRequest::DeadLetters(redrive)));
    let request = story.world.send(story.connection, &redrive);
    story.grant(2, 1);
    story.world.hold_syncs = false;
    story.world.sync();
    story.world.run();
    assert_eq!(count(&story.world.response(story.connection, request).unwrap()), 1);
    assert_eq!(story.deliveries(2), []);
}

#[test]
fn a_redrive_that_takes_more_memory_than_it_frees_is_refused_at_the_limit() {
    let mut story = Story::new(Order::Total, Settings::default());
    (1..=30).for_each(|consumer| drop(story.subscribe("a", &format!("g{consumer}"), consumer)));
    story.publish(&[None; 3]);
    let items = story.deliveries(1);
    story.settle(1, &items, SettleAction::DeadLetter);
    let letters = offsets(&story.letters());
    story.world.node.handle(story.world.now, Input::Memory { budget_bytes: 1000 });
    let Frame::Response(refusal) = story.try_redrive(None, &letters[..1]) else { panic!() };
    assert_eq!(refusal.code, Code::MemoryFull.number());
    assert_eq!(story.redrive(None, &letters), 3);
}

#[test]
fn a_redriven_message_joins_at_the_tail_also_if_another_group_still_needs_it() {
    for order in [Order::Total, Order::Key] {
        let mut story = Story::new(order, Settings::default());
        story.subscribe_for("a", "g", 1, 1);
        story.subscribe_for("a", "h", 2, 0);
        story.publish(&[KEY; 3]);
        let first = story.deliveries(1);
        story.settle(1, &first, SettleAction::DeadLetter);
        let letters = story.letters();
        assert_eq!(story.redrive(None, &offsets(&letters)), 1);
        story.publish(&[KEY]);
        let mut sequences = Vec::new();
        for _ in 0..4 {
            story.grant(1, 1);
            let items = story.deliveries(1);
            sequences.push(items[0].batch.id().sequence.0);
            story.settle(1, &items, SettleAction::Ack);
        }
        assert_eq!(sequences, [2, 3, 1, 4], "{order:?}");
    }
}

#[test]
fn a_redriven_message_waits_until_its_key_is_free() {
    let mut story = Story::new(Order::Key, Settings::default());
    let shard = story.sender.shard("a", KEY, true);
    story.subscribe("a", "g", 1);
    story.subscribe_for("a", "h", 2, 0);
    story.publish(&[KEY; 3]);
    let first = story.deliveries(1);
    assert_eq!(named(&first), [(0, 1)], "one of a key at a time");
    story.settle(1, &first, SettleAction::DeadLetter);
    let second = story.deliveries(1);
    assert_eq!(named(&second), [(1, 1)]);
    let letters = story.page(shard, DeadLetterFilter::default(), Offset(0)).letters;
    let (address, offsets) = (address(), offsets(&letters));
    let redrive = DeadLetterRequest::Redrive { address, shard, to_group: None, offsets };
    assert_eq!(count(&story.admin(redrive)), 1);
    assert_eq!(story.deliveries(1), [], "the key is in use");
    let mut came = Vec::new();
    let mut items = second;
    while !items.is_empty() {
        story.settle(1, &items, SettleAction::Ack);
        items = story.deliveries(1);
        assert!(items.len() <= 1);
        came.extend(named(&items));
    }
    assert_eq!(came, [(2, 1), (4, 2)]);
}

#[test]
fn redriven_messages_keep_the_requested_order_behind_waiting_messages() {
    let mut story = Story::new(Order::Total, Settings::default());
    story.publish(&[None; 3]);
    let items = story.subscribe("a", "g", 1);
    // The messages became dead letters in another order than they were published.
    for at in [2, 0, 1] {
        story.settle(1, &items[at..=at], SettleAction::DeadLetter);
    }
    story.leave(1);
    story.publish(&[None]);
    let mut letters = story.letters();
    letters.sort_by_key(|letter| letter.origin);
    assert_eq!(story.redrive(None, &offsets(&letters)), 3);
    let again = story.subscribe("a", "g", 1);
    let sealed: Vec<&Batch> = again.iter().map(|item| &item.batch).collect();
    assert_eq!(sealed[1..], [&items[0].batch, &items[1].batch, &items[2].batch]);
    assert_eq!(again[0].attempt, Attempt(1));
}

#[test]
fn a_full_backlog_refuses_to_redrive_dead_letters() {
    let mut story =
        Story::new(Order::Total, Settings { backlog_bytes_max: Some(50), ..Settings::default() });
    story.publish(&[None]);
    let items = story.subscribe("a", "g", 1);
    story.settle(1, &items, SettleAction::DeadLetter);
    story.publish(&[None; 2]);
    let of = offsets(&story.letters());
    let Frame::Response(refused) = story.try_redrive(None, &of) else { panic!() };
    assert_eq!((refused.outcome, refused.code), (Outcome::Failed, Code::BacklogFull.number()));
    let waiting = story.deliveries(1);
    story.settle(1, &waiting, SettleAction::Ack);
    assert_eq!(story.redrive(None, &of), 1);
}

#[test]
fn a_copy_of_a_redriven_message_is_still_a_duplicate() {
    let mut story = Story::new(Order::Total, Settings::default());
    story.publish(&[None]);
    let items = story.subscribe("a", "g", 1);
    story.settle(1, &items, SettleAction::DeadLetter);
    let of = offsets(&story.letters());
    assert_eq!(story.redrive(None, &of), 1);
    let shard = story.shard();
    let copy = publish(shard, [story.sender.seal(shard, "a", None, 1, 10)]);
    let Frame::Published(published) = story.world.request(story.connection, &copy) else {
        panic!()
    };
    assert_eq!((published.runs[0].outcome, published.runs[0].duplicate), (Outcome::Ok, true));
}

#[test]
fn dead_letters_are_listed_in_pages_and_by_filter() {
    let mut story = Story::new(Order::Total, Settings::default());
    let count = 1030;
    story.publish(&vec![None; count]);
    let mut items = story.subscribe("a", "g", 1);
    while !items.is_empty() {
        story.settle(1, &items, SettleAction::DeadLetter);
        story.grant(1, items.len() as u32);
        items = story.deliveries(1);
    }
    let shard = story.shard();
    let first = story.page(shard, DeadLetterFilter::default(), Offset(0));
    assert_eq!(first.letters.len(), 1024);
    let rest = story.page(shard, DeadLetterFilter::default(), first.next_offset.unwrap());
    assert_eq!((rest.letters.len(), rest.next_offset), (count - 1024, None));
    assert!(rest.letters.iter().all(|letter| letter.offset < rest.end_offset));
    let none =
        DeadLetterFilter { reason: Some("something else".into()), ..DeadLetterFilter::default() };
    assert_eq!(story.page(shard, none, Offset(0)).letters, []);
}

#[test]
fn redriving_needs_admin_rights_and_listing_needs_only_consume_rights() {
    let mut story = Story::new(Order::Total, Settings::default());
    let (root, shard) = (story.connection, story.shard());
    let list = || DeadLetterRequest::List {
        address: address(),
        shard,
        filter: DeadLetterFilter::default(),
        from_offset: Offset(0),
    };
    let redrive = || DeadLetterRequest::Redrive {
        address: address(),
        shard,
        to_group: None,
        offsets: vec![Offset(1)],
    };
    for (who, rule, may_list, may_redrive) in [
        ("sender", "publish:a", false, false),
        ("repair", "consume:a.dlq", true, false),
        ("operator", "admin:a", true, true),
    ] {
        let generation = access_rules::add(&mut story.world, root, who, &[rule], &[]);
        story.connection = access_rules::enter_as(&mut story.world, who, generation);
        let not_allowed = |response: Frame| access_rules::code(&response) == Some(Code::NotAllowed);
        assert_eq!(!not_allowed(story.admin(list())), may_list, "{who}");
        assert_eq!(!not_allowed(story.admin(redrive())), may_redrive, "{who}");
    }
}

/// Found bug: what a busy worker gave back used up the rate, so its other addresses got every turn.
#[test]
fn a_message_that_is_given_back_untouched_keeps_its_slot_of_the_rate() {
    for (action, again) in [(SettleAction::Release, &[(0, 2)][..]), (SettleAction::Ack, &[])] {
        let mut story = story_with_rate("1/2s");
        story.world.pass(Duration::from_secs(3));
        story.publish(&[None; 2]);
        let first = story.deliveries(1);
        assert_eq!(named(&first), [(0, 1)]);
        story.settle(1, &first, action);
        story.world.pass(Duration::from_secs(1));
        assert_eq!(named(&story.deliveries(1)), again);
    }
}

/// Behaviour B79.
#[test]
fn late_jobs_start_at_the_rate_and_deliveries_pause_until_they_have() {
    let mut story = story_with_rate("1/2s");
    story.world.pass(Duration::from_secs(3));
    story.publish(&[None; 3]);
    story.world.pass(Duration::from_secs(3));
    let late = story.deliveries(1);
    assert_eq!(named(&late), [(0, 1), (1, 1)]);
    story.settle(1, &late[..1], SettleAction::Start);
    for _ in 0..2 {
        let start = settle(1, &[&late[1]], SettleAction::Start);
        let refused = outcomes(story.world.request(story.connection, &start));
        assert_eq!(refused, [(Outcome::Failed, Code::Busy.number())]);
        story.world.pass(Duration::from_millis(1100));
    }
    story.settle(1, &late[1..], SettleAction::Start);
    assert_eq!(named(&story.deliveries(1)), []);
    story.world.pass(Duration::from_secs(1));
    assert_eq!(named(&story.deliveries(1)), [(2, 1)]);
    story.settle(1, &late, SettleAction::Ack);
}

/// A story whose group `g` has one consumer, and this rate.
fn story_with_rate(rate: &str) -> Story {
    let mut story = Story::new(Order::Total, Settings::default());
    story.subscribe("a", "g", 1);
    control(&mut story, ControlChange { rate_limit: rate.parse().ok(), ..Default::default() });
    story
}

fn control(story: &mut Story, change: ControlChange) {
    let group = GroupName::parse("g").unwrap();
    let request = AdminRequest::Group(GroupRequest::Control { address: address(), group, change });
    story.world.request(story.connection, &Frame::Admin(Admin(request)));
}

/// Behaviour B26. Found bug: it waited until the leader had led for a day.
#[test]
fn the_first_delivery_of_a_group_does_not_wait_for_its_rate() {
    let mut story = story_with_rate("1/d");
    story.publish(&[None; 2]);
    let first = story.deliveries(1);
    assert_eq!(named(&first), [(0, 1)]);
    story.settle(1, &first, SettleAction::Start);
    story.settle(1, &first, SettleAction::Ack);

    story.world = story.world.crash();
    story.connection = story.world.connect();
    story.subscribe("a", "g", 1);
    story.world.pass(Duration::from_secs(5));
    assert_eq!(named(&story.deliveries(1)), [], "the next leader knows that there was one");
}

/// Behaviour B79.
#[test]
fn no_job_starts_during_a_pause() {
    let mut story = story_with_rate("1/d");
    story.publish(&[None]);
    let held = story.deliveries(1);
    control(&mut story, ControlChange { pause_ms: Some(u64::MAX), ..Default::default() });
    let start = settle(1, &[&held[0]], SettleAction::Start);
    let refused = outcomes(story.world.request(story.connection, &start));
    assert_eq!(refused, [(Outcome::Failed, Code::Busy.number())]);
    control(&mut story, ControlChange { pause_ms: Some(0), ..Default::default() });
    story.settle(1, &held, SettleAction::Start);
}
