//! Gateway selection: the gateway connection moves to the leader of the consumed shards, only when
//! this disturbs nothing.

use swarmmq_admin::frame::Frame;
use swarmmq_client::{Consumer, SubscribeOptions, SwarmMq, Zone};
use swarmmq_protocol::{error::Outcome, frame::Leaders, id::NodeId};

use super::fake::{FakeNode, Peer, SHARDS, messages, soon};

/// A consumer whose gateway is node 1, with its subscription.
async fn consuming(gateway: &FakeNode) -> (SwarmMq, Consumer, Peer, u32) {
    let (client, mut peer) = gateway.connect(gateway.options()).await;
    let (consumer, subscribe) = soon(async {
        tokio::join!(
            client.subscribe("shop.orders", SubscribeOptions::default()),
            peer.subscribe(&[])
        )
    })
    .await;
    (client, consumer.unwrap(), peer, subscribe.subscription)
}

/// Tells the client that node 2 has the address of `leader`, and that node `leads` leads all
/// shards.
async fn send_leaders(peer: &mut Peer, gateway: &FakeNode, leader: &FakeNode, leads: NodeId) {
    let nodes = vec![(NodeId(1), gateway.address()), (NodeId(2), leader.address())];
    let leaders =
        Leaders { nodes, shards: vec![Some(leads); SHARDS as usize], ..Leaders::default() };
    peer.send(0, &leaders).await;
}

/// The client says that it lives on, and leaves the closing to the node.
async fn expect_hang_up(mut peer: Peer) {
    assert!(matches!(peer.next().await, Some((0, Frame::GoAway(_)))));
}

#[tokio::test]
async fn the_gateway_moves_to_the_leader_of_the_consumed_shards() {
    let (gateway, leader) = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let (client, mut consumer, mut peer, subscription) = consuming(&gateway).await;
    send_leaders(&mut peer, &gateway, &leader, NodeId(2)).await;
    let mut there = leader.accept().await;
    let again = there.subscribe(&[]).await;
    assert_eq!((again.subscription, again.held.len(), again.start), (subscription, 0, None));
    expect_hang_up(peer).await;
    there.deliver(subscription, messages([0])).await;
    assert_eq!(soon(consumer.next()).await.unwrap().unwrap().body[..], 0u64.to_be_bytes());
    assert!(there.watched(), "it requests the leaders from its new gateway");
    drop(client);
}

#[tokio::test]
async fn the_gateway_does_not_move_while_a_consumer_holds_messages() {
    let (gateway, leader) = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let (client, mut consumer, mut peer, subscription) = consuming(&gateway).await;
    peer.deliver(subscription, messages([0])).await;
    let received = soon(consumer.next()).await.unwrap().unwrap();
    send_leaders(&mut peer, &gateway, &leader, NodeId(2)).await;
    let mut there = leader.accept().await;
    peer.settle_down().await;
    let ack = received.ack_later();
    let (request, _) = peer.expect_settle().await;
    peer.settled(request, &[(Outcome::Ok, None)]).await;
    assert_eq!(soon(ack).await, Ok(()));
    there.subscribe(&[]).await;
    expect_hang_up(peer).await;
    drop(client);
}

#[tokio::test]
async fn the_gateway_does_not_move_if_the_leaders_address_reaches_another_node() {
    let (gateway, leader) = (FakeNode::start().await, FakeNode::start_as(NodeId(3)).await);
    let (client, mut consumer, mut peer, subscription) = consuming(&gateway).await;
    send_leaders(&mut peer, &gateway, &leader, NodeId(2)).await;
    let mut there = leader.accept().await;
    assert!(there.next().await.is_none(), "it is left at once");
    peer.deliver(subscription, messages([0])).await;
    soon(consumer.next()).await.unwrap().unwrap();
    drop(client);
}

#[tokio::test]
async fn the_gateway_does_not_move_if_leadership_changes_meanwhile() {
    let (gateway, leader) = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let (client, mut consumer, mut peer, subscription) = consuming(&gateway).await;
    peer.deliver(subscription, messages([0])).await;
    let received = soon(consumer.next()).await.unwrap().unwrap();
    send_leaders(&mut peer, &gateway, &leader, NodeId(2)).await;
    let mut there = leader.accept().await;
    send_leaders(&mut peer, &gateway, &leader, NodeId(1)).await;
    assert!(there.next().await.is_none(), "the second connection is given up");
    let ack = received.ack_later();
    let (request, _) = peer.expect_settle().await;
    peer.settled(request, &[(Outcome::Ok, None)]).await;
    assert_eq!(soon(ack).await, Ok(()));
    peer.settle_down().await;
    drop(client);
}

#[tokio::test]
async fn the_gateway_moves_into_the_zone_of_the_client() {
    let (far, near) = (FakeNode::start().await, FakeNode::start_as(NodeId(2)).await);
    let zone = |name| Zone::parse(name).unwrap();
    let (_client, mut peer) = far.connect(far.options().zone(zone("b"))).await;
    let nodes = vec![(NodeId(1), far.address()), (NodeId(2), near.address())];
    let zones = vec![(NodeId(1), zone("a")), (NodeId(2), zone("b"))];
    let shards = vec![Some(NodeId(1)); SHARDS as usize];
    peer.send(0, &Leaders { nodes, zones, shards, ..Leaders::default() }).await;
    let _there = near.accept().await;
    assert!(peer.next().await.is_none(), "the old gateway connection is closed");
}
