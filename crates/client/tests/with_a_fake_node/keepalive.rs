//! Stalled nodes: their connections stay open, but nothing arrives on them.

use std::time::{Duration, Instant};

use swarmmq_admin::frame::Frame;
use swarmmq_client::{Message, ProducerOptions, SubscribeOptions};
use swarmmq_protocol::{
    error::Code,
    frame::{Leaders, Pong},
    id::NodeId,
};
use tokio::io::AsyncReadExt;

use super::fake::{FakeNode, SHARDS, soon};

/// Well below `keepalive_timeout`, even on a slow machine.
const BEFORE_LONG: Duration = Duration::from_secs(6);

fn message() -> Message {
    Message::new("shop.orders", "x")
}

/// Both nodes accept clients, and node `leader` leads all shards.
fn led_by(leader: u16, gateway: &FakeNode, other: &FakeNode) -> Leaders {
    let nodes = vec![(NodeId(1), gateway.address()), (NodeId(2), other.address())];
    Leaders { nodes, shards: vec![Some(NodeId(leader)); SHARDS as usize], ..Leaders::default() }
}

#[tokio::test]
async fn a_client_moves_all_its_sessions_away_from_a_stalled_gateway() {
    let (gateway, other) = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let (client, mut peer) = gateway.connect(gateway.options()).await;
    peer.send(0, &led_by(1, &gateway, &other)).await;
    let (consumer, _) = soon(async {
        tokio::join!(
            client.subscribe("shop.orders", SubscribeOptions::default()),
            peer.subscribe(&[])
        )
    })
    .await;
    let producer = client.producer(ProducerOptions::default());
    let pending = producer.enqueue(message()).await.unwrap();
    let (_, first) = peer.first_publish().await;

    // The gateway no longer reads, and its socket stays open.
    let began = Instant::now();
    let mut moved = other.accept().await;
    assert!(began.elapsed() < BEFORE_LONG, "{:?}", began.elapsed());
    let (mut published, mut joined) = (None, false);
    while published.is_none() || !joined {
        match moved.next().await.unwrap() {
            (request, Frame::Publish(publish)) => published = Some((request, publish)),
            (_, Frame::Subscribe(_)) => joined = true,
            other => panic!("{other:?}"),
        }
    }
    let (request, again) = published.unwrap();
    assert_eq!(again.batch, first.batch, "the same bytes");
    moved.stored(request, 1).await;
    soon(pending).await.unwrap();
    while peer.next().await.is_some() {}
    drop(consumer);
}

#[tokio::test]
async fn a_gateway_that_answers_before_the_failover_completes_is_kept() {
    let (gateway, other) = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let (client, mut peer) = gateway.connect(gateway.options()).await;
    peer.send(0, &led_by(1, &gateway, &other)).await;
    peer.settle_down().await;
    peer.leave_pings();
    let producer = client.producer(ProducerOptions::default());
    let pending = producer.enqueue(message()).await.unwrap();
    let (request, _) = peer.first_publish().await;
    let (ping, frame) = peer.next().await.unwrap();
    assert!(matches!(frame, Frame::Ping(_)), "{frame:?}");

    let mut attempt = other.accept_silently().await;
    peer.send(ping, &Pong).await;
    // The client closes the new connection after the handshake, without another request.
    soon(attempt.read_to_end(&mut Vec::new())).await.unwrap();
    peer.stored(request, 1).await;
    soon(pending).await.unwrap();
}

#[tokio::test]
async fn messages_for_a_stalled_leader_go_via_the_gateway() {
    let (gateway, leader) = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let (client, mut at_gateway) = gateway.connect(gateway.options()).await;
    at_gateway.send(0, &led_by(2, &gateway, &leader)).await;
    at_gateway.settle_down().await;
    let producer = client.producer(ProducerOptions::default());
    let first = producer.enqueue(message()).await.unwrap();
    let (request, _) = at_gateway.first_publish().await;
    let mut direct = leader.accept().await;
    direct.settle_down().await;
    at_gateway.stored(request, 1).await;
    soon(first).await.unwrap();

    let second = producer.enqueue(message()).await.unwrap();
    let (_, sent) = direct.publish().await;
    let began = Instant::now();
    let (request, again) = at_gateway.publish().await;
    assert!(began.elapsed() < BEFORE_LONG, "{:?}", began.elapsed());
    assert_eq!(again.batch, sent.batch, "the same bytes");
    // The other copy may still arrive, so a refusal of this one is not final.
    at_gateway.refuse(request, Code::NotLeader).await;
    let (request, _) = at_gateway.publish().await;
    at_gateway.stored(request, 1).await;
    soon(second).await.unwrap();
    while direct.next().await.is_some() {}
}

#[tokio::test]
async fn without_another_node_the_client_does_not_ping_early() {
    let gateway = FakeNode::start().await;
    let (client, mut peer) = gateway.connect(gateway.options()).await;
    peer.leave_pings();
    let producer = client.producer(ProducerOptions::default());
    let pending = producer.enqueue(message()).await.unwrap();
    let (request, _) = peer.first_publish().await;
    let began = Instant::now();
    let (_, frame) = peer.next().await.unwrap();
    assert!(matches!(frame, Frame::Ping(_)), "{frame:?}");
    assert!(began.elapsed() > Duration::from_secs(2), "{:?}", began.elapsed());
    peer.stored(request, 1).await;
    soon(pending).await.unwrap();
}
