//! Request and reply.

use swarmmq_client::{Code, Error, Message, Received, ReplyTo, SwarmMq};

use super::{JOBS, cluster_with, seconds, soon, subscribe};

async fn exists(client: &SwarmMq, to: &ReplyTo) -> bool {
    match client.address_info(&to.message("").address).await {
        Err(Error::Failed { code: Code::NoSuchAddress, .. }) => false,
        other => other.map(|_| true).unwrap(),
    }
}

#[tokio::test(start_paused = true)]
async fn replies_find_their_requests_in_any_order_and_over_a_crash() {
    let (cluster, client) = cluster_with(Default::default(), &[]).await;
    let (mut requests, producer) = (subscribe(&client).await, client.producer(Default::default()));
    let requester = cluster.connect().await;
    let responder = async {
        let mut held: Vec<Received> = Vec::new();
        for _ in 0..2 {
            held.push(requests.next().await.unwrap().unwrap());
            held.last().unwrap().ack().await.unwrap();
        }
        cluster.restart().await;
        for request in held.iter().rev() {
            let to = request.reply_to().unwrap();
            assert!(producer.reply(&to, request.body.clone()).await.unwrap());
        }
        held[0].reply_to().unwrap()
    };
    let (one, two) = (requester.request(JOBS, "one"), requester.request(JOBS, "two"));
    let (one, two, to) = soon(async { tokio::join!(one, two, responder) }).await;
    assert_eq!([one.unwrap().body, two.unwrap().body], ["one", "two"]);
    assert!(exists(&client, &to).await);
    requester.close().await;
    assert!(!exists(&client, &to).await);
}

#[tokio::test(start_paused = true)]
async fn a_reply_address_vanishes_with_a_client_that_did_not_close() {
    let (cluster, client) = cluster_with(Default::default(), &[]).await;
    let (mut requests, requester) = (subscribe(&client).await, cluster.connect().await);
    let call = requester.request_with(Message::new(JOBS, "late"), seconds(2));
    let (reply, request) = soon(async { tokio::join!(call, requests.next()) }).await;
    assert!(matches!(reply, Err(Error::Unknown { code: Code::Deadline, .. })), "{reply:?}");
    drop(requester);
    cluster.advance(seconds(30)).await;
    let to = request.unwrap().unwrap().reply_to().unwrap();
    assert!(!client.producer(Default::default()).reply(&to, "nobody").await.unwrap());
    assert!(!exists(&client, &to).await);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_timed_out_is_not_begun_later() {
    let (cluster, client) = cluster_with(Default::default(), &[]).await;
    subscribe(&client).await.close().await;
    client.request_with(Message::new(JOBS, "old"), seconds(1)).await.unwrap_err();
    cluster.advance(seconds(1)).await;
    cluster.send(Message::new(JOBS, "new")).await;
    assert_eq!(super::take(&mut subscribe(&client).await).await, "new");
}

#[tokio::test(start_paused = true)]
async fn a_request_cannot_name_the_reply_address_of_another_principal() {
    let (cluster, client) = cluster_with(Default::default(), &[]).await;
    let mut requests = subscribe(&client).await;
    for (principal, is_believed) in [("alice", false), ("root", true)] {
        let header = format!("{principal}.0123456789abcdef.1");
        cluster.send(Message::new(JOBS, "").header("swarmmq-request", header)).await;
        let request = soon(requests.next()).await.unwrap().unwrap();
        assert_eq!(request.reply_to().is_some(), is_believed, "{principal}");
        request.ack().await.unwrap();
    }
}
