//! Publishing to leaders directly, and what happens when a leader is unreachable.

use std::time::Instant;

use swarmmq_admin::frame::Frame;
use swarmmq_client::{Address, Message, Pending, Producer, ProducerOptions, SwarmMq};
use swarmmq_protocol::{
    error::Code,
    frame::{GoAway, Leaders},
    id::NodeId,
};

use super::fake::{FakeNode, LONG, Peer, SHARDS, soon};

/// Node 2 leads all shards and has the client address `leader`.
fn led_by(leader: String, gateway: &FakeNode) -> Leaders {
    let nodes = vec![(NodeId(1), gateway.address()), (NodeId(2), leader)];
    Leaders { nodes, shards: vec![Some(NodeId(2)); SHARDS as usize], ..Leaders::default() }
}

fn message() -> Message {
    Message::new("shop.orders", "x")
}

/// A client whose gateway is node 1 and that knows a leader. Returns the request of its first
/// message, which is unanswered.
async fn informed(gateway: &FakeNode, leader: String) -> (SwarmMq, Producer, Peer, u64, Pending) {
    let (client, mut peer) = gateway.connect(gateway.options()).await;
    peer.send(0, &led_by(leader, gateway)).await;
    peer.settle_down().await;
    let producer = client.producer(ProducerOptions::default());
    let pending = producer.enqueue(message()).await.unwrap();
    let (request, _) = peer.first_publish().await;
    (client, producer, peer, request, pending)
}

#[tokio::test]
async fn messages_go_to_the_leader_and_via_the_gateway_when_it_is_gone() {
    let (gateway, leader) = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let (client, producer, mut at_gateway, request, first) =
        informed(&gateway, leader.address()).await;
    let mut direct = leader.accept().await;
    direct.settle_down().await;
    let second = producer.enqueue(message()).await.unwrap();
    at_gateway.settle_down().await;
    at_gateway.stored(request, 1).await;
    soon(first).await.unwrap();
    let (request, _) = direct.publish().await;
    direct.stored(request, 1).await;
    soon(second).await.unwrap();

    let third = producer.enqueue(message()).await.unwrap();
    let (_, sent) = direct.publish().await;
    drop(direct);
    let (request, again) = at_gateway.publish().await;
    assert_eq!(again.batch, sent.batch, "the same bytes");
    at_gateway.refuse(request, Code::NotLeader).await;
    let (request, _) = at_gateway.publish().await;
    at_gateway.stored(request, 1).await;
    soon(third).await.unwrap();
    drop((client, producer));
}

/// Promises P6 and P8. A node knows by the task whose connection can give way to a new gateway.
#[tokio::test]
async fn all_connections_name_one_task_and_errors_name_the_quota_that_refuses_them() {
    let (gateway, leader) = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let (client, _producer, mut at_gateway, request, first) =
        informed(&gateway, leader.address()).await;
    let mut direct = leader.accept().await;
    direct.settle_down().await;
    at_gateway.stored(request, 1).await;
    soon(first).await.unwrap();
    assert_eq!(direct.task, at_gateway.task);
    assert_ne!(direct.task, gateway.connect(gateway.options()).await.1.task);
    drop((gateway, at_gateway, direct));
    soon(leader.refuse(Code::Quota, "quota of connections")).await;
    let impatient = client.producer(ProducerOptions::default().deadline(LONG / 100));
    let error = soon(impatient.send(message())).await.unwrap_err();
    assert!(error.to_string().contains("quota of connections"), "{error}");
}

#[tokio::test]
async fn an_unreachable_leader_does_not_delay_messages() {
    let gateway = FakeNode::start().await;
    // The listener is gone, so the address refuses connections.
    let closed_address = FakeNode::start().await.address();
    let (client, producer, mut peer, request, first) = informed(&gateway, closed_address).await;
    peer.stored(request, 1).await;
    soon(first).await.unwrap();
    let began = Instant::now();
    for _ in 0..20 {
        let pending = producer.enqueue(message()).await.unwrap();
        let (request, _) = peer.publish().await;
        peer.stored(request, 1).await;
        soon(pending).await.unwrap();
    }
    assert!(began.elapsed() < LONG / 8, "{:?}", began.elapsed());
    drop(client);
}

#[tokio::test]
async fn a_direct_connection_that_reaches_another_node_is_closed_at_once() {
    let (gateway, other_node) = (FakeNode::start().await, FakeNode::start_as(NodeId(3)).await);
    let (client, producer, mut at_gateway, request, first) =
        informed(&gateway, other_node.address()).await;
    let mut direct = other_node.accept().await;
    assert!(direct.next().await.is_none(), "the client leaves without a word");
    at_gateway.stored(request, 1).await;
    soon(first).await.unwrap();
    let second = producer.enqueue(message()).await.unwrap();
    let (request, _) = at_gateway.publish().await;
    at_gateway.stored(request, 1).await;
    soon(second).await.unwrap();
    drop(client);
}

#[tokio::test]
async fn a_stopping_leader_gets_no_new_messages_and_may_still_answer() {
    let (gateway, leader) = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let (client, producer, mut at_gateway, request, first) =
        informed(&gateway, leader.address()).await;
    let mut direct = leader.accept().await;
    direct.settle_down().await;
    at_gateway.stored(request, 1).await;
    soon(first).await.unwrap();
    let second = producer.enqueue(message()).await.unwrap();
    let (request, _) = direct.publish().await;
    direct.send(0, &GoAway { reason: "the node is stopping".into() }).await;
    direct.settle_down().await;
    let third = producer.enqueue(message()).await.unwrap();
    at_gateway.settle_down().await;
    direct.stored(request, 1).await;
    soon(second).await.unwrap();
    assert!(direct.next().await.is_none(), "it is left when it has answered");
    let (request, _) = at_gateway.publish().await;
    at_gateway.stored(request, 1).await;
    soon(third).await.unwrap();
    drop(client);
}

#[tokio::test]
async fn a_client_with_one_configured_server_moves_to_another_node_when_it_stops() {
    let (gateway, other) = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let (client, mut peer) = gateway.connect(gateway.options()).await;
    peer.send(0, &led_by(other.address(), &gateway)).await;
    peer.send(0, &GoAway { reason: "the node is stopping".into() }).await;
    let mut moved = other.accept().await;
    assert!(peer.next().await.is_none(), "the client has left");
    let producer = client.producer(ProducerOptions::default());
    let pending = producer.enqueue(message()).await.unwrap();
    let (request, _) = moved.first_publish().await;
    moved.stored(request, 1).await;
    soon(pending).await.unwrap();
}

#[tokio::test]
async fn a_client_watches_leaders_only_with_direct_connections_enabled() {
    let gateway = FakeNode::start().await;
    for direct in [true, false] {
        let mut options = gateway.options();
        options.direct = direct;
        let (client, mut peer) = gateway.connect(options).await;
        let address = Address::parse("shop.orders").unwrap();
        let requesting = client.resolve(&address, false, None);
        let responding = async {
            let (request, frame) = peer.next().await.unwrap();
            assert!(matches!(frame, Frame::Resolve(_)), "{frame:?}");
            peer.refuse(request, Code::NoSuchAddress).await;
        };
        let (refused, ()) = soon(async { tokio::join!(requesting, responding) }).await;
        assert!(refused.is_err());
        assert_eq!(peer.watched(), direct);
    }
}
