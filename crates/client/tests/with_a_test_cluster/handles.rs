//! Dropped messages, clones of producers, streams, and typed administration.

use futures_util::StreamExt;
use swarmmq_client::{
    AddressOptions, Error, Message, Order, ProducerOptions, StartAt, SubscribeOptions,
};

use super::{JOBS, cluster_with, dead_letters, seconds, soon, subscribe};

#[tokio::test(start_paused = true)]
async fn a_message_that_a_panicking_task_drops_is_retried_and_then_dead_lettered() {
    let (cluster, client) = cluster_with(AddressOptions::default().attempts_max(2), &["a"]).await;
    let mut consumer = subscribe(&client).await;
    for attempt in [1, 2] {
        let received = soon(consumer.next()).await.unwrap().unwrap();
        assert_eq!(received.attempt, attempt);
        let task = tokio::spawn(async move { panic!("cannot handle {received:?}") });
        assert!(task.await.unwrap_err().is_panic());
    }
    soon(cluster.settled(JOBS)).await;
    let reason = "2 failed attempts, the last: dropped without a settlement";
    assert_eq!(dead_letters(&client).await, [("a".into(), reason.into())]);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_message_stays_leased_if_the_consumer_says_so() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["a"]).await;
    let options = SubscribeOptions::default().retry_dropped(false);
    let mut consumer = client.subscribe(JOBS, options).await.unwrap();
    drop(soon(consumer.next()).await);
    cluster.advance(seconds(5)).await;
    assert_eq!(client.address_info(JOBS).await.unwrap().groups[0].leased, 1);
    consumer.close().await;
    assert_eq!(soon(subscribe(&client).await.next()).await.unwrap().unwrap().attempt, 1);
}

#[tokio::test(start_paused = true)]
async fn messages_that_were_only_fetched_ahead_count_no_failure_when_dropped() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["a", "b", "c"]).await;
    let options = SubscribeOptions::default().prefetch(8);
    let mut consumer = client.subscribe(JOBS, options).await.unwrap();
    soon(consumer.next()).await.unwrap().unwrap().ack().await.unwrap();
    cluster.advance(seconds(1)).await;
    assert_eq!(client.address_info(JOBS).await.unwrap().groups[0].leased, 2);
    drop(consumer);
    let rest = subscribe(&client).await.take(2).map(|received| received.unwrap().attempt);
    assert_eq!(soon(rest.collect::<Vec<_>>()).await, [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_messages_ends_with_the_removal_of_its_group() {
    let (_cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let consumer = subscribe(&client).await;
    client.remove_group(JOBS, "default").unwrap().execute().await.unwrap();
    let codes = consumer.map(|received| received.unwrap_err().code());
    assert_eq!(soon(codes.collect::<Vec<_>>()).await, ["group_removed"]);
}

#[tokio::test(start_paused = true)]
async fn clones_of_a_producer_share_one_session_until_one_closes_it() {
    let (_cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let original = client.producer(ProducerOptions::default());
    let (clone, other) = (original.clone(), original.clone());
    let first = original.send(Message::new(JOBS, "a")).await.unwrap().id;
    drop(original);
    let second = clone.send(Message::new(JOBS, "b")).await.unwrap().id;
    assert_eq!((second.producer, second.sequence.0), (first.producer, first.sequence.0 + 1));
    clone.close().await;
    assert_eq!(other.send(Message::new(JOBS, "c")).await, Err(Error::Closed));
}

#[tokio::test(start_paused = true)]
async fn creating_again_changes_nothing_or_fails() {
    let (_cluster, client) = cluster_with(AddressOptions::default().attempts_max(3), &[]).await;
    let options = AddressOptions::default().attempts_max(5);
    client.create_address(JOBS, Order::Total, options.clone()).await.unwrap();
    assert_eq!(client.address_info(JOBS).await.unwrap().options.attempts_max, Some(3));
    let conflict = client.create_address(JOBS, Order::Key, options).await.unwrap_err();
    assert_eq!(conflict.code(), "order_conflict");

    client.create_group(JOBS, "billing", None).await.unwrap();
    client.create_group(JOBS, "billing", None).await.unwrap();
    let exists = client.create_group(JOBS, "billing", Some(StartAt::End)).await.unwrap_err();
    assert_eq!(exists.code(), "exists");
}

#[tokio::test(start_paused = true)]
async fn a_deletion_counts_without_deleting_until_it_is_executed() {
    let (_cluster, client) = cluster_with(AddressOptions::default(), &["a", "b"]).await;
    client.create_group(JOBS, "first", None).await.unwrap();
    client.create_group(JOBS, "second", None).await.unwrap();
    let lags = async || {
        let groups = client.address_info(JOBS).await.unwrap().groups;
        groups.iter().map(|group| group.lag_messages).collect::<Vec<_>>()
    };

    let seek = client.seek_group(JOBS, "second", StartAt::Oldest).unwrap();
    assert_eq!((seek.count().await, lags().await), (Ok(2), vec![2, 0]));
    assert_eq!((seek.execute().await, lags().await), (Ok(Some(2)), vec![2, 2]));

    let group = client.remove_group(JOBS, "first").unwrap();
    assert_eq!((group.count().await, lags().await), (Ok(2), vec![2, 2]));
    assert_eq!((group.execute().await, lags().await), (Ok(Some(2)), vec![2]));

    let address = client.remove_address(JOBS).unwrap();
    assert_eq!((address.count().await, lags().await), (Ok(2), vec![2]));
    assert_eq!(address.execute().await, Ok(Some(2)));
    assert_eq!(client.address_info(JOBS).await.unwrap_err().code(), "no_such_address");
}
