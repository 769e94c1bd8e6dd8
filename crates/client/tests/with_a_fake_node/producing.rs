//! Outcomes of messages when responses are lost, late or negative.

use std::time::Duration;

use swarmmq_admin::frame::Frame;
use swarmmq_client::{
    Code, Error, Message, Order, Outcome, Pending, Producer, ProducerOptions, SwarmMq,
};
use swarmmq_protocol::frame::{Published, PublishedRun};

use super::fake::{FakeNode, Peer, soon};

const SHORT: Duration = Duration::from_millis(300);

async fn start() -> (FakeNode, SwarmMq, Peer) {
    let node = FakeNode::start().await;
    let (client, peer) = node.connect(node.options()).await;
    (node, client, peer)
}

fn with_short_deadline(client: &SwarmMq) -> Producer {
    client.producer(ProducerOptions::default().deadline(SHORT))
}

async fn enqueue(producer: &Producer) -> Pending {
    soon(producer.enqueue(Message::new("shop.orders", "two apples"))).await.unwrap()
}

async fn error_of(pending: Pending) -> Error {
    soon(pending).await.unwrap_err()
}

/// Publishes one message successfully, so that the order is known and the session is open.
async fn warm_up(producer: &Producer, peer: &mut Peer) {
    let pending = enqueue(producer).await;
    let (request, _) = peer.first_publish().await;
    peer.stored(request, 1).await;
    soon(pending).await.unwrap();
}

#[tokio::test]
async fn a_reconnect_repeats_the_same_bytes() {
    let (node, client, mut peer) = start().await;
    let producer = client.producer(ProducerOptions::default());
    let pending = [enqueue(&producer).await, enqueue(&producer).await];
    let (_, first) = peer.first_publish().await;
    assert_eq!(first.batch.count(), 2);
    drop(peer);

    let mut peer = node.accept().await;
    let (request, again) = peer.publish().await;
    assert_eq!((again.shard, again.batch.count()), (first.shard, first.batch.count()));
    assert_eq!(again.batch, first.batch);
    let run = PublishedRun {
        original: None,
        count: 2,
        outcome: Outcome::Ok,
        code: 0,
        duplicate: true,
        first_offset: None,
    };
    peer.send(request, &Published { runs: vec![run] }).await;
    for one in pending {
        let receipt = soon(one).await.unwrap();
        assert!(receipt.duplicate, "it had arrived the first time");
    }
}

#[tokio::test]
async fn a_sent_and_unanswered_message_is_unknown_at_its_deadline() {
    let (_node, client, mut peer) = start().await;
    let producer = with_short_deadline(&client);
    let pending = enqueue(&producer).await;
    let (_, _) = peer.first_publish().await;
    let error = error_of(pending).await;
    assert!(matches!(error, Error::Unknown { code: Code::Deadline, .. }), "{error:?}");
}

#[tokio::test]
async fn an_unsent_message_has_failed_at_its_deadline() {
    let (node, client, mut peer) = start().await;
    let producer = with_short_deadline(&client);
    // The request for the order of the address gets no response.
    let pending = enqueue(&producer).await;
    peer.expect_order_request().await;
    let error = error_of(pending).await;
    assert!(matches!(error, Error::Failed { code: Code::Deadline, .. }), "{error:?}");

    // The node is gone, so nothing can be sent.
    drop((peer, node));
    let error = error_of(enqueue(&producer).await).await;
    assert!(matches!(error, Error::Failed { code: Code::Deadline, .. }), "{error:?}");
}

#[tokio::test]
async fn unsent_messages_do_not_accumulate_while_the_node_is_gone() {
    let (node, client, mut peer) = start().await;
    let options = ProducerOptions::default().in_flight(2).deadline(Duration::from_millis(10));
    let patient = options.clone().deadline(Duration::from_secs(20));
    let producer = client.producer(options);
    let other = client.producer(patient);
    warm_up(&other, &mut peer).await;
    drop(peer);
    for _ in 0..20 {
        let error = error_of(enqueue(&producer).await).await;
        assert!(matches!(error, Error::Failed { code: Code::Deadline, .. }), "{error:?}");
    }
    let mut peer = node.accept().await;
    peer.open_session().await;
    match peer.next().await.unwrap() {
        (_, Frame::Skip(skip)) => {
            assert_eq!(skip.first.0, 1);
            assert!(skip.last.0 <= 4, "only so many were given a sequence: {}", skip.last.0);
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn creating_an_address_is_retried_after_a_transient_refusal() {
    let (_node, client, mut peer) = start().await;
    let producer = client.producer(ProducerOptions::default());
    let pending = enqueue(&producer).await;
    for _ in 0..3 {
        let request = peer.expect_order_request().await;
        peer.refuse(request, Code::NotLeader).await;
    }
    let (request, _) = peer.first_publish().await;
    peer.stored(request, 1).await;
    soon(pending).await.unwrap();
}

#[tokio::test]
async fn producers_that_require_different_orders_are_checked_separately() {
    let (_node, client, mut peer) = start().await;
    let by_key = client.producer(ProducerOptions::default().order(Order::Key));
    let any = client.producer(ProducerOptions::default());
    let (refused, taken) = (enqueue(&by_key).await, enqueue(&any).await);
    let request = peer.expect_order_request().await;
    peer.refuse(request, Code::OrderConflict).await;
    let (request, _) = peer.first_publish().await;
    peer.stored(request, 1).await;
    soon(taken).await.unwrap();
    let error = error_of(refused).await;
    assert!(matches!(error, Error::Failed { code: Code::OrderConflict, .. }), "{error:?}");
}

#[tokio::test]
async fn a_removed_address_is_created_again_for_the_refused_message() {
    let (_node, client, mut peer) = start().await;
    let producer = client.producer(ProducerOptions::default());
    warm_up(&producer, &mut peer).await;
    let pending = enqueue(&producer).await;
    let (request, refused) = peer.publish().await;
    let gone = PublishedRun {
        original: None,
        count: 1,
        outcome: Outcome::Failed,
        code: Code::NoSuchAddress.number(),
        duplicate: false,
        first_offset: None,
    };
    peer.send(request, &Published { runs: vec![gone] }).await;
    peer.send_order(Order::Total).await;
    let (request, again) = peer.publish().await;
    assert_eq!(again.batch, refused.batch, "it is not sealed anew");
    peer.stored(request, 1).await;
    soon(pending).await.unwrap();
}

#[tokio::test]
async fn a_dropped_producer_still_sends_the_messages_handed_over() {
    let (_node, client, mut peer) = start().await;
    let producer = client.producer(ProducerOptions::default());
    let pending = enqueue(&producer).await;
    drop(producer);
    let (request, _) = peer.first_publish().await;
    peer.stored(request, 1).await;
    soon(pending).await.unwrap();
    assert!(matches!(peer.next().await.unwrap(), (_, Frame::CloseLane(_))));
}

#[tokio::test]
async fn a_producer_continues_with_a_new_session_after_being_fenced() {
    let (_node, client, mut peer) = start().await;
    let producer = client.producer(ProducerOptions::default());
    warm_up(&producer, &mut peer).await;
    let pending = enqueue(&producer).await;
    let (request, _) = peer.publish().await;
    let fenced = PublishedRun {
        original: None,
        count: 1,
        outcome: Outcome::Failed,
        code: Code::Fenced.number(),
        duplicate: false,
        first_offset: None,
    };
    peer.send(request, &Published { runs: vec![fenced] }).await;
    assert_eq!(error_of(pending).await.outcome(), Outcome::Failed, "its only copy was refused");

    let pending = enqueue(&producer).await;
    peer.open_session().await;
    let (request, _) = peer.publish().await;
    peer.stored(request, 1).await;
    let receipt = soon(pending).await.unwrap();
    assert_eq!(receipt.id.sequence.0, 1, "a new producer id, so sequences restart");
}

#[tokio::test]
async fn closing_a_producer_ends_even_if_the_node_is_gone() {
    let (node, client, mut peer) = start().await;
    let producer = with_short_deadline(&client);
    let pending = enqueue(&producer).await;
    let (_, _) = peer.first_publish().await;
    drop((peer, node));
    soon(producer.close()).await;
    let error = error_of(pending).await;
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
}

#[tokio::test]
async fn closing_the_client_reports_which_messages_may_be_stored() {
    let (_node, client, mut peer) = start().await;
    let producer = client.producer(ProducerOptions::default());
    let sent = enqueue(&producer).await;
    let (_, _) = peer.first_publish().await;
    let never_sent = soon(producer.enqueue(Message::new("another.address", "x"))).await.unwrap();
    peer.expect_order_request().await;
    soon(client.close()).await;
    assert!(matches!(error_of(sent).await, Error::Unknown { .. }));
    assert_eq!(error_of(never_sent).await, Error::Closed);
}

#[tokio::test]
async fn closing_the_client_ends_even_if_the_node_has_stopped_reading() {
    let (_node, client, mut peer) = start().await;
    let producer = client.producer(ProducerOptions::default());
    warm_up(&producer, &mut peer).await;
    let mut pending = Vec::new();
    for _ in 0..32 {
        // Far more than socket buffers hold.
        pending
            .push(producer.enqueue(Message::new("shop.orders", vec![7; 1 << 20])).await.unwrap());
    }
    soon(client.close()).await;
    let mut pending = pending.into_iter();
    assert!(matches!(error_of(pending.next().unwrap()).await, Error::Unknown { .. }));
    for one in pending {
        // A message that never left the process has certainly failed.
        assert!(matches!(error_of(one).await, Error::Unknown { .. } | Error::Closed));
    }
    drop(peer);
}

#[tokio::test]
async fn flush_returns_when_every_outcome_is_known() {
    let (_node, client, mut peer) = start().await;
    let producer = client.producer(ProducerOptions::default());
    let pending = [enqueue(&producer).await, enqueue(&producer).await];
    let (request, publish) = peer.first_publish().await;
    tokio::select! {
        biased;
        () = producer.flush() => panic!("two messages have no outcome yet"),
        () = peer.settle_down() => {}
    }
    peer.stored(request, publish.batch.count() as u16).await;
    soon(producer.flush()).await;
    for one in pending {
        // The result is already there, because `flush` returned after the responses.
        one.await.unwrap();
    }
}
