//! Requests without a session: their deadlines, and which are repeated after a reconnect.

use std::time::Duration;

use swarmmq_admin::frame::{AdminReply, Frame};
use swarmmq_client::{Address, AdminRequest, AdminResponse, Code, Error, Order, Outcome, SwarmMq};
use swarmmq_protocol::{
    frame::{self, Peeked, PeekedItem, Refused},
    id::Offset,
};

use super::fake::{FakeNode, Peer, SHARDS, messages, soon};

async fn start(deadline: Duration) -> (FakeNode, SwarmMq, Peer) {
    let node = FakeNode::start().await;
    let mut options = node.options();
    options.deadline = deadline;
    let (client, peer) = node.connect(options).await;
    (node, client, peer)
}

fn address() -> Address {
    Address::parse("shop.orders").unwrap()
}

async fn expect_request(peer: &mut Peer) -> u64 {
    match peer.next().await.unwrap() {
        (request, Frame::Admin(_)) => request,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn requests_end_at_their_deadline_when_the_node_is_gone() {
    let (node, client, peer) = start(Duration::from_millis(100)).await;
    drop((node, peer));
    let address = address();
    let (status, order, peeks) = soon(async {
        tokio::join!(
            client.admin(AdminRequest::Status),
            client.resolve(&address, false, None),
            client.peek("shop.orders", None)
        )
    })
    .await;
    for error in [status.unwrap_err(), order.unwrap_err(), peeks.unwrap_err()] {
        assert!(matches!(error, Error::Failed { code: Code::Deadline, .. }), "{error:?}");
    }
}

#[tokio::test]
async fn a_read_is_repeated_on_the_next_connection() {
    let (node, client, mut peer) = start(Duration::from_secs(20)).await;
    let peeking = tokio::spawn(async move { client.admin(AdminRequest::SettingList).await });
    expect_request(&mut peer).await;
    drop(peer);
    let mut peer = node.accept().await;
    let request = expect_request(&mut peer).await;
    peer.send(request, &AdminReply(AdminResponse::Settings(Vec::new()))).await;
    let response = soon(peeking).await.unwrap().unwrap();
    assert_eq!(response, Some(AdminResponse::Settings(Vec::new())));
}

#[tokio::test]
async fn a_request_that_the_node_cannot_read_ends_at_once() {
    let (_node, client, mut peer) = start(Duration::from_secs(600)).await;
    let asking = tokio::spawn(async move { client.admin(AdminRequest::Status).await });
    let request = expect_request(&mut peer).await;
    peer.send(request, &Refused { code: Code::Malformed.number(), message: "why".into() }).await;
    let error = soon(asking).await.unwrap().unwrap_err();
    assert_eq!((error.code(), error.outcome()), ("malformed", Outcome::Failed));
}

#[tokio::test]
async fn a_request_whose_response_cannot_be_read_ends_at_once() {
    for (body, code) in [(&[250][..], "version"), (&[10, 1], "malformed")] {
        let (_node, client, mut peer) = start(Duration::from_secs(600)).await;
        let asking = tokio::spawn(async move { client.admin(AdminRequest::Status).await });
        let request = expect_request(&mut peer).await;
        peer.send(request, &frame::AdminReply(body.to_vec().into())).await;
        assert_eq!(soon(asking).await.unwrap().unwrap_err().code(), code);
    }
}

#[tokio::test]
async fn a_removal_is_not_repeated_and_its_outcome_is_unknown() {
    let (node, client, mut peer) = start(Duration::from_secs(20)).await;
    let purge = AdminRequest::AddressPurge { address: address(), dry_run: false };
    let removing = {
        let client = client.clone();
        tokio::spawn(async move { client.admin(purge).await })
    };
    expect_request(&mut peer).await;
    drop(peer);
    let error = soon(removing).await.unwrap().unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error:?}");
    let mut peer = node.accept().await;
    // The next request is the first one on the new connection.
    let peeking = tokio::spawn(async move { client.admin(AdminRequest::SettingList).await });
    match peer.next().await.unwrap() {
        (request, Frame::Admin(admin)) => {
            assert_eq!(admin.0, AdminRequest::SettingList);
            peer.refuse(request, Code::NotAllowed).await;
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(soon(peeking).await.unwrap().unwrap_err().code(), "not_allowed");
}

#[tokio::test]
async fn peeking_reads_page_by_page_and_stops_at_its_limit() {
    let (_node, client, mut peer) = start(Duration::from_secs(20)).await;
    let peeking = tokio::spawn(async move { client.peek_first("shop.orders", None, 3).await });
    peer.send_order(Order::Total).await;
    let mut next = 0;
    for count in [2, 1] {
        let (request, peek) = match peer.next().await.unwrap() {
            (request, Frame::Peek(peek)) => (request, peek),
            other => panic!("{other:?}"),
        };
        assert_eq!(
            (peek.from_offset, usize::from(peek.messages_max)),
            (Offset(next), 3 - next as usize)
        );
        assert!(peek.shard.0 < SHARDS);
        let items = messages(next..next + count)
            .into_iter()
            .map(|(offset, sealed)| PeekedItem {
                offset: Offset(offset),
                reason: String::new(),
                sealed,
            })
            .collect();
        next += count;
        peer.send(request, &Peeked { next_offset: Offset(next), end: false, items }).await;
    }
    let seen = soon(peeking).await.unwrap().unwrap();
    assert_eq!(seen.iter().map(|seen| seen.offset.0).collect::<Vec<_>>(), [0, 1, 2]);
}
