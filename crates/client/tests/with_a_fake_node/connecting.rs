//! Opening, checking, repairing and closing connections.

use std::time::{Duration, Instant};

use swarmmq_admin::frame::Frame;
use swarmmq_client::{
    ClusterId, Code, ConnectionState, Error, Message, Options, Outcome, ProducerOptions,
    SubscribeOptions, SwarmMq,
};
use swarmmq_protocol::{
    frame::{Availability, GoAway, Leaders, Pong},
    id::{NodeId, ShardId},
};
use tokio::io::AsyncReadExt;

use super::fake::{FakeNode, LONG, keyring, soon};

const SHORT: Duration = Duration::from_millis(300);

async fn refused(options: Options) -> Error {
    soon(SwarmMq::connect(options)).await.unwrap_err()
}

#[tokio::test]
async fn a_missing_server_is_reported_as_unreachable_by_the_deadline() {
    let address = FakeNode::start().await.address();
    let mut options = Options::new(vec![address.clone()], keyring(1));
    options.connect_timeout = SHORT;
    let began = Instant::now();
    let error = refused(options).await;
    assert!(
        matches!(&error, Error::Unreachable { servers, .. } if *servers == address),
        "{error:?}"
    );
    assert_eq!(error.outcome(), Outcome::Failed);
    assert!(began.elapsed() >= SHORT, "it may come up");
    assert!(began.elapsed() < LONG / 4);
}

#[tokio::test]
async fn a_silent_server_is_reported_as_unreachable_by_the_deadline() {
    let node = FakeNode::start().await;
    let mut options = node.options();
    options.connect_timeout = SHORT;
    let began = Instant::now();
    let error = refused(options).await;
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
    assert!(began.elapsed() < Duration::from_secs(2), "not even one whole attempt");
}

#[tokio::test]
async fn without_servers_connecting_fails_at_once() {
    let error = refused(Options::new(Vec::new(), keyring(1))).await;
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
}

#[tokio::test]
async fn a_wrong_key_is_reported_at_once() {
    let node = FakeNode::start().await;
    let options = Options::new(vec![node.address()], keyring(100));
    let error = tokio::select! {
        error = refused(options) => error,
        _ = node.accept() => panic!("the key is wrong"),
    };
    assert!(matches!(error, Error::Failed { code: Code::Unauthenticated, .. }), "{error:?}");
}

#[tokio::test]
async fn one_wrong_server_among_good_ones_is_harmless() {
    let (good, wrong) = (FakeNode::start().await, FakeNode::start().await);
    let refusing = async {
        loop {
            // A server with another token receives the hello and refuses, or closes the connection.
            drop(wrong.accept_silently().await);
        }
    };
    let mut options = good.options();
    options.servers = vec![wrong.address(), good.address()];
    let client = tokio::select! {
        (client, _) = good.connect(options) => client,
        () = refusing => unreachable!("it never ends"),
    };
    assert_eq!(client.cluster(), ClusterId(5));
}

#[tokio::test]
async fn repeated_messages_never_go_to_another_cluster() {
    let node = FakeNode::start().await;
    let (client, mut peer) = node.connect(node.options()).await;
    let producer = client.producer(ProducerOptions::default());
    let pending = producer.enqueue(Message::new("shop.orders", "x")).await.unwrap();
    let (_, first) = peer.first_publish().await;
    drop(peer);

    let mut other = node.accept_as(ClusterId(6)).await;
    assert!(other.next().await.is_none(), "the client leaves without a word");

    let mut peer = node.accept().await;
    let (request, again) = peer.publish().await;
    assert_eq!(again.batch, first.batch);
    peer.stored(request, 1).await;
    soon(pending).await.unwrap();
}

#[tokio::test]
async fn the_client_leaves_a_silent_node_but_not_one_that_answers_pings() {
    let node = FakeNode::start().await;
    let mut options = node.options();
    options.keepalive_timeout = Duration::from_millis(200);
    let (client, mut peer) = node.connect(options).await;
    peer.leave_pings();
    for _ in 0..3 {
        match peer.next().await.unwrap() {
            (request, Frame::Ping(_)) => peer.send(request, &Pong).await,
            other => panic!("{other:?}"),
        }
    }
    assert!(matches!(peer.next().await.unwrap(), (_, Frame::Ping(_))));
    // The ping gets no response. The client opens a second connection while the first one is still
    // open on this side.
    let _second = node.accept().await;
    assert!(peer.next().await.is_none());
    drop(client);
}

#[tokio::test]
async fn a_cancelled_connection_attempt_closes_its_socket() {
    let node = FakeNode::start().await;
    let connecting = tokio::spawn(SwarmMq::connect(node.options()));
    let mut stream = node.accept_silently().await;
    connecting.abort();
    let mut bytes = Vec::new();
    // Reading ends when the driver has closed its socket.
    soon(stream.read_to_end(&mut bytes)).await.unwrap();
}

#[tokio::test]
async fn closing_the_client_ends_its_sessions_and_subscriptions() {
    let node = FakeNode::start().await;
    let (client, mut peer) = node.connect(node.options()).await;
    let producer = client.producer(ProducerOptions::default());
    let pending = producer.enqueue(Message::new("shop.orders", "x")).await.unwrap();
    let (request, _) = peer.first_publish().await;
    peer.stored(request, 1).await;
    soon(pending).await.unwrap();
    let (consumer, _) = soon(async {
        tokio::join!(
            client.subscribe("shop.orders", SubscribeOptions::default()),
            peer.subscribe(&[])
        )
    })
    .await;
    let mut consumer = consumer.unwrap();

    let closing = tokio::spawn(client.close());
    let mut frames = Vec::new();
    for _ in 0..2 {
        let (request, frame) = peer.next().await.unwrap();
        match frame {
            Frame::CloseLane(_) => frames.push("session"),
            Frame::Unsubscribe(_) => frames.push("group"),
            other => panic!("{other:?}"),
        }
        peer.ok(request).await;
    }
    frames.sort_unstable();
    assert_eq!(frames, ["group", "session"]);
    soon(closing).await.unwrap();
    assert!(peer.next().await.is_none());
    assert!(soon(consumer.next()).await.is_none());
    assert_eq!(producer.send(Message::new("shop.orders", "x")).await, Err(Error::Closed));
}

#[tokio::test]
async fn the_client_moves_to_another_node_when_its_node_stops_or_dies() {
    let nodes = (FakeNode::start().await, FakeNode::start().await);
    let mut options = nodes.0.options();
    options.servers = vec![nodes.0.address(), nodes.1.address()];
    let connecting = tokio::spawn(SwarmMq::connect(options));
    let (peer, mut at, mut other) = soon(async {
        tokio::select! {
            peer = nodes.0.accept() => (peer, &nodes.0, &nodes.1),
            peer = nodes.1.accept() => (peer, &nodes.1, &nodes.0),
        }
    })
    .await;
    let client = soon(connecting).await.unwrap().unwrap();
    let producer = client.producer(ProducerOptions::default());
    let pending = producer.enqueue(Message::new("shop.orders", "x")).await.unwrap();
    let mut peer = peer;
    let (_, first) = peer.first_publish().await;
    for stops in [true, false] {
        if stops {
            peer.send(0, &GoAway { reason: "the node is stopping".into() }).await;
            let next = other.accept().await;
            assert!(peer.next().await.is_none(), "the client has left");
            peer = next;
        } else {
            drop(peer);
            peer = other.accept().await;
        }
        std::mem::swap(&mut at, &mut other);
        let (_, again) = peer.publish().await;
        assert_eq!(again.batch, first.batch, "what had no answer is repeated there");
    }
    drop((pending, client));
}

#[tokio::test]
async fn a_running_client_leaves_a_node_that_loses_its_majority_and_repeats_its_messages() {
    let nodes = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let (client, mut peer) = nodes.0.connect(nodes.0.options()).await;
    let producer = client.producer(ProducerOptions::default());
    let _pending = producer.enqueue(Message::new("shop.orders", "x")).await.unwrap();
    let (_, first) = peer.first_publish().await;
    let named = vec![(NodeId(2), nodes.1.address())];
    peer.send(0, &Leaders { nodes: named, ..Default::default() }).await;

    let without_quorum = vec![first.shard, ShardId::CLUSTER];
    peer.send(0, &Availability { without_quorum, ..Availability::default() }).await;

    let (_, again) = nodes.1.accept().await.publish().await;
    assert_eq!(again.batch, first.batch);
}

#[tokio::test]
async fn the_connection_state_follows_what_the_node_can_serve() {
    let node = FakeNode::start().await;
    let (client, mut peer) = node.connect(node.options()).await;
    let mut events = client.connection_events();
    let first = events.next().await.unwrap();
    assert!(
        matches!(&first, ConnectionState::Connected { server, .. } if *server == node.address())
    );

    let (without_quorum, reason) = (vec![ShardId(0)], "cut off".to_owned());
    peer.send(0, &Availability { without_quorum, reason, ..Availability::default() }).await;
    let state = soon(events.next()).await.unwrap();
    assert!(matches!(&state, ConnectionState::Degraded { reason, .. } if reason == "cut off"));
    peer.send(0, &Availability::default()).await;
    assert_eq!(soon(events.next()).await, Some(first));
}

#[tokio::test]
async fn the_producers_of_a_client_with_two_tasks_use_two_connections() {
    let node = FakeNode::start().await;
    let connecting = SwarmMq::connect(node.options().tasks(2));
    let (client, first, second) = tokio::join!(connecting, node.accept(), node.accept());
    let client = client.unwrap();
    let producers = [(); 2].map(|()| client.producer(ProducerOptions::default()));
    for producer in &producers {
        drop(producer.enqueue(Message::new("a", "x")).await.unwrap());
    }
    for mut peer in [first, second] {
        soon(peer.expect_order_request()).await;
    }
}
