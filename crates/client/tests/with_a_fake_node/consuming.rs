//! Leases, settlements, and messages that cannot be decrypted.

use std::time::Duration;

use swarmmq_admin::frame::Frame;
use swarmmq_client::{
    Code, Consumer, Error, Outcome, Received, StartAt, SubscribeOptions, SwarmMq, Unopened,
};
use swarmmq_protocol::{
    frame::{Held, LeaseLost, Refused, SettleAction},
    id::{Attempt, Offset, ShardId},
};

use super::fake::{FakeNode, Peer, damaged, messages, sealed, soon};

const SHORT: Duration = Duration::from_millis(300);

struct Fixture {
    node: FakeNode,
    client: SwarmMq,
    peer: Peer,
    consumer: Consumer,
    subscription: u32,
}

async fn start(options: SubscribeOptions) -> Fixture {
    let node = FakeNode::start().await;
    let (client, mut peer) = node.connect(node.options()).await;
    let (consumer, subscribe) =
        soon(async { tokio::join!(client.subscribe("shop.orders", options), peer.subscribe(&[])) })
            .await;
    Fixture {
        node,
        client,
        peer,
        consumer: consumer.unwrap(),
        subscription: subscribe.subscription,
    }
}

impl Fixture {
    async fn deliver(&mut self, numbers: impl IntoIterator<Item = u64>) {
        self.peer.deliver(self.subscription, messages(numbers)).await;
    }

    async fn next(&mut self) -> Received {
        soon(self.consumer.next()).await.unwrap().unwrap()
    }
}

fn with_short_deadline() -> SubscribeOptions {
    SubscribeOptions::default().deadline(SHORT)
}

#[tokio::test]
async fn an_ack_of_a_lost_lease_returns_an_error() {
    let mut fixture = start(SubscribeOptions::default()).await;
    fixture.deliver([0, 1]).await;
    let (lost, kept) = (fixture.next().await, fixture.next().await);
    // Both are requested before the driver runs, so they are sent together.
    let (late, in_time) = (lost.ack_later(), kept.ack_later());
    let (request, settle) = fixture.peer.expect_settle().await;
    assert_eq!((settle.items.len(), settle.items[0].count), (1, 2));
    fixture
        .peer
        .settled(request, &[(Outcome::Failed, Some(Code::LeaseLost)), (Outcome::Ok, None)])
        .await;
    assert_eq!(soon(late).await, Err(Error::LeaseLost));
    assert_eq!(soon(in_time).await, Ok(()));
    assert_eq!(soon(kept.ack()).await, Err(Error::LeaseLost), "it is settled once");
}

#[tokio::test]
async fn a_program_learns_which_of_its_leases_is_lost() {
    let mut fixture = start(SubscribeOptions::default()).await;
    fixture.deliver([0, 1]).await;
    let (lost, kept) = (fixture.next().await, fixture.next().await);
    let (mut lease, other) = (lost.lease().await, kept.lease().await);
    assert!(lease.end().is_some());
    let items = vec![Held { shard: lost.shard, offset: lost.offset, attempt: Attempt(1) }];
    fixture.peer.send(0, &LeaseLost { subscription: fixture.subscription, items }).await;
    soon(lease.lost()).await;
    assert_eq!((lease.end(), lost.lease().await.end()), (None, None));
    assert!(other.end().is_some());
}

#[tokio::test]
async fn an_ack_returns_an_error_if_the_lease_was_lost_during_a_reconnect() {
    let mut fixture = start(SubscribeOptions::default()).await;
    fixture.deliver([0]).await;
    let received = fixture.next().await;
    drop(fixture.peer);
    let mut peer = fixture.node.accept().await;
    let again = peer.subscribe(&[0]).await;
    let held = Held { shard: ShardId(0), offset: Offset(0), attempt: Attempt(1) };
    assert_eq!(again.held, [held], "what is held is re-claimed");
    peer.settle_down().await;
    assert_eq!(soon(received.ack()).await, Err(Error::LeaseLost));
}

#[tokio::test]
async fn an_unanswered_ack_is_repeated_on_the_next_connection() {
    let mut fixture = start(SubscribeOptions::default()).await;
    fixture.deliver([0]).await;
    let received = fixture.next().await;
    let ack = received.ack_later();
    fixture.peer.expect_settle().await;
    drop(fixture.peer);
    let mut peer = fixture.node.accept().await;
    peer.subscribe(&[]).await;
    let (request, settle) = peer.expect_settle().await;
    assert_eq!((settle.items[0].offset, settle.items[0].action), (Offset(0), SettleAction::Ack));
    peer.settled(request, &[(Outcome::Ok, None)]).await;
    assert_eq!(soon(ack).await, Ok(()));
}

#[tokio::test]
async fn an_unanswered_ack_is_unknown_at_its_deadline() {
    let mut fixture = start(with_short_deadline()).await;
    fixture.deliver([0, 1]).await;
    let (first, second) = (fixture.next().await, fixture.next().await);
    let unanswered = first.ack_later();
    fixture.peer.expect_settle().await;
    assert!(matches!(soon(unanswered).await, Err(Error::Unknown { code: Code::Deadline, .. })));
    drop((fixture.peer, fixture.node));
    assert!(matches!(soon(second.ack()).await, Err(Error::Unknown { code: Code::Deadline, .. })));
}

#[tokio::test]
async fn a_dropped_consumer_releases_its_messages_and_unsubscribes() {
    let mut fixture = start(SubscribeOptions::default()).await;
    fixture.deliver([0, 1]).await;
    let received = fixture.next().await;
    drop(fixture.consumer);
    let (request, settle) = fixture.peer.expect_settle().await;
    let actions: Vec<_> = settle.items.iter().map(|item| (item.offset.0, item.action)).collect();
    assert_eq!(actions, [(0, SettleAction::Release), (1, SettleAction::Release)]);
    fixture.peer.settled(request, &[(Outcome::Ok, None), (Outcome::Ok, None)]).await;
    match fixture.peer.next().await.unwrap() {
        (request, Frame::Unsubscribe(leaving)) => {
            assert_eq!(leaving.subscription, fixture.subscription);
            fixture.peer.ok(request).await;
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(soon(received.ack()).await, Err(Error::LeaseLost));
    drop(fixture.client);
}

#[tokio::test]
async fn closing_a_consumer_without_a_node_ends_and_reports_open_settlements_as_unknown() {
    let mut fixture = start(SubscribeOptions::default()).await;
    fixture.deliver([0, 1]).await;
    let received = fixture.next().await;
    let ack = received.ack_later();
    fixture.peer.expect_settle().await;
    drop((fixture.peer, fixture.node));
    soon(fixture.consumer.close()).await;
    assert!(matches!(soon(ack).await, Err(Error::Unknown { .. })), "it was sent, so it may hold");
}

#[tokio::test]
async fn a_consumer_unsubscribes_even_if_its_release_gets_no_response() {
    let mut fixture = start(SubscribeOptions::default()).await;
    fixture.deliver([0]).await;
    let _received = fixture.next().await;
    let closing = tokio::spawn(fixture.consumer.close());
    fixture.peer.expect_settle().await;
    // The release gets no response. The subscription must still end, so that no more messages are
    // delivered to it.
    match fixture.peer.next().await.unwrap() {
        (_, Frame::Unsubscribe(leaving)) => assert_eq!(leaving.subscription, fixture.subscription),
        other => panic!("{other:?}"),
    }
    soon(closing).await.unwrap();
}

#[tokio::test]
async fn a_changed_message_is_reported_and_dead_lettered_at_once() {
    let mut fixture = start(SubscribeOptions::default()).await;
    let batch = [damaged(0), damaged(1), (2, sealed(1, 2))];
    fixture.peer.deliver(fixture.subscription, batch.into()).await;
    fixture.peer.settle_down().await;

    let error = soon(fixture.consumer.next()).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Open { .. }), "{error:?}");
    let (_, settle) = fixture.peer.expect_settle().await;
    assert_eq!(settle.items.len(), 1, "the second one waits until the program has received it");
    assert_eq!(settle.items[0].offset, Offset(0));
    assert_eq!(settle.items[0].action, SettleAction::DeadLetter);
    assert_eq!(settle.items[0].reason, "undecryptable: the seal does not match");

    soon(fixture.consumer.next()).await.unwrap().unwrap_err();
    assert_eq!(fixture.next().await.offset, Offset(2), "the consumer continues");
    assert_eq!(fixture.client.keyring_state().await.unwrap().undecryptable, 2);
}

#[tokio::test]
async fn a_worker_continues_after_a_message_that_it_cannot_decrypt() {
    let mut fixture = start(SubscribeOptions::default()).await;
    fixture.peer.deliver(fixture.subscription, vec![damaged(0), (1, sealed(1, 1))]).await;
    let worker = fixture.consumer.run(1, async |_| Ok(()));
    let _working = tokio::spawn(worker.until(std::future::pending::<()>()));
    let mut actions = Vec::new();
    while actions.len() < 2 {
        let (request, settle) = fixture.peer.expect_settle().await;
        fixture.peer.settled(request, &vec![(Outcome::Ok, None); settle.items.len()]).await;
        actions.extend(settle.items.iter().map(|item| item.action));
    }
    assert_eq!(actions, [SettleAction::DeadLetter, SettleAction::Ack]);
}

/// Behaviour B79.
#[tokio::test]
async fn a_job_that_waits_for_a_rate_does_not_run_and_goes_back_at_a_stop() {
    let Fixture { mut peer, consumer, subscription, client: _client, node: _node } =
        start(SubscribeOptions::default()).await;
    peer.deliver_within(subscription, messages([0]), Duration::from_millis(10)).await;
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let worker = consumer.run(1, async |_| Ok(())).grace(Duration::from_hours(1));
    let (_working, mut stop) = (tokio::spawn(worker.until(stopped)), Some(stop));
    let (mut refusals, busy) = (0, [(Outcome::Failed, Some(Code::Busy))]);
    let last = soon(async {
        loop {
            let (request, settle) = peer.expect_settle().await;
            match settle.items[0].action {
                SettleAction::Start => refusals += 1,
                SettleAction::Extend { .. } => {}
                other => break other,
            }
            peer.settled(request, &busy).await;
            stop.take_if(|_| refusals == 3);
        }
    });
    assert_eq!((last.await, stop.is_none()), (SettleAction::Release, true));
}

#[tokio::test]
async fn an_undecryptable_message_can_be_retried_like_any_other() {
    let mut fixture = start(SubscribeOptions::default().unopened(Unopened::Retry)).await;
    fixture.peer.deliver(fixture.subscription, vec![damaged(0)]).await;
    soon(fixture.consumer.next()).await.unwrap().unwrap_err();
    let (_, settle) = fixture.peer.expect_settle().await;
    assert_eq!(settle.items[0].action, SettleAction::Nack { delay: None });
    assert!(settle.items[0].reason.starts_with("undecryptable: "), "{}", settle.items[0].reason);
}

#[tokio::test]
async fn a_message_whose_lease_is_lost_before_the_program_takes_it_is_not_handed_out() {
    let mut fixture = start(SubscribeOptions::default()).await;
    fixture.deliver(0..200).await;
    let item = Held { shard: ShardId(0), offset: Offset(150), attempt: Attempt(1) };
    fixture
        .peer
        .send(0, &LeaseLost { subscription: fixture.subscription, items: vec![item] })
        .await;
    fixture.peer.settle_down().await;
    let mut seen = Vec::new();
    while seen.len() < 199 {
        seen.push(fixture.next().await.offset.0);
    }
    assert!(!seen.contains(&150));
    assert!(fixture.consumer.try_next().is_none());
}

#[tokio::test]
async fn a_consumer_reports_that_its_group_was_removed_and_then_ends() {
    let mut fixture = start(SubscribeOptions::default()).await;
    fixture.deliver(0..100).await;
    fixture.peer.settle_down().await;
    drop(fixture.peer);
    let mut peer = fixture.node.accept().await;
    let (request, _) = peer.expect_subscribe().await;
    peer.refuse(request, Code::NoSuchGroup).await;
    let error = loop {
        match soon(fixture.consumer.next()).await.unwrap() {
            // A message that was handed out earlier.
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::Failed { code: Code::NoSuchGroup, .. }), "{error:?}");
    assert!(soon(fixture.consumer.next()).await.is_none());
}

#[tokio::test]
async fn an_unanswered_subscription_fails_at_its_deadline_and_is_cancelled() {
    let node = FakeNode::start().await;
    let (client, mut peer) = node.connect(node.options()).await;
    let joining = client.subscribe("shop.orders", with_short_deadline());
    let (result, (request, subscribe)) =
        soon(async { tokio::join!(joining, peer.expect_subscribe()) }).await;
    assert!(matches!(result, Err(Error::Failed { code: Code::Deadline, .. })), "{result:?}");
    match peer.next().await.unwrap() {
        (_, Frame::Unsubscribe(leaving)) => {
            assert_eq!(leaving.subscription, subscribe.subscription)
        }
        other => panic!("{request} {other:?}"),
    }
}

#[tokio::test]
async fn a_subscription_repeated_after_its_group_was_created_succeeds() {
    let node = FakeNode::start().await;
    let (client, mut peer) = node.connect(node.options()).await;
    let options = SubscribeOptions::default().start(StartAt::End);
    let joining =
        tokio::spawn(async move { client.subscribe("shop.orders", options).await.map(|_| ()) });
    assert_eq!(peer.expect_subscribe().await.1.start, Some(StartAt::End));
    drop(peer);
    let mut peer = node.accept().await;
    let (request, _) = peer.expect_subscribe().await;
    peer.refuse(request, Code::Exists).await;
    assert_eq!(peer.subscribe(&[]).await.start, None);
    soon(joining).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_start_position_for_an_existing_group_is_refused() {
    let node = FakeNode::start().await;
    let (client, mut peer) = node.connect(node.options()).await;
    let options = SubscribeOptions::default().start(StartAt::End);
    let refusing = async {
        let (request, _) = peer.expect_subscribe().await;
        peer.refuse(request, Code::Exists).await;
    };
    let (result, ()) =
        soon(async { tokio::join!(client.subscribe("shop.orders", options), refusing) }).await;
    assert!(matches!(result, Err(Error::Failed { code: Code::Exists, .. })), "{result:?}");
}

#[tokio::test]
async fn a_client_that_is_locked_out_ends_its_leases_and_releases_them_if_it_returns() {
    let mut fixture = start(SubscribeOptions::default()).await;
    fixture.deliver([0]).await;
    let received = fixture.next().await;
    let mut lease = received.lease().await;
    let refused = Refused { code: Code::Unauthenticated.number(), message: String::new() };
    fixture.peer.send(0, &refused).await;
    soon(lease.changed()).await;
    assert_eq!((lease.end(), received.ack().await), (None, Err(Error::LeaseLost)));

    let mut peer = fixture.node.accept().await;
    peer.subscribe(&[]).await;
    assert_eq!(peer.expect_settle().await.1.items[0].action, SettleAction::Release);
}
