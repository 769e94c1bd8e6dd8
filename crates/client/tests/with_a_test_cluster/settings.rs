//! The effects of the settings of an address.

use swarmmq_client::{AddressOptions, Code, Error, Message};
use tokio::time::Instant;

use super::{JOBS, cluster_with, dead_letters, seconds, soon, subscribe, take};

#[tokio::test(start_paused = true)]
async fn an_address_expires_only_without_consumers_pauses_and_messages() {
    let options = AddressOptions::default().expire_after(seconds(10));
    let (cluster, client) = cluster_with(options, &["kept"]).await;
    cluster.advance(seconds(60)).await;
    let mut consumer = subscribe(&client).await;
    assert_eq!(take(&mut consumer).await, "kept");
    cluster.advance(seconds(60)).await;
    consumer.close().await;
    client.create_group(JOBS, "paused", None).await.unwrap();
    client.pause_group(JOBS, "paused", Some(seconds(60))).await.unwrap();
    cluster.advance(seconds(68)).await;
    assert_eq!(client.addresses().await.unwrap(), [JOBS]);
    cluster.advance(seconds(30)).await;
    assert!(client.addresses().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_message_beyond_the_maximum_age_is_not_delivered() {
    let options = AddressOptions::default().max_age(seconds(10)).dead_letters_expired(true);
    let (cluster, client) = cluster_with(options, &["old"]).await;
    subscribe(&client).await.close().await;
    cluster.advance(seconds(6)).await;
    cluster.send(Message::new(JOBS, "young")).await;
    cluster.advance(seconds(6)).await;
    assert_eq!(take(&mut subscribe(&client).await).await, "young");
    assert_eq!(dead_letters(&client).await[0].0, "old");
}

#[tokio::test(start_paused = true)]
async fn the_pauses_between_attempts_double_up_to_the_longest() {
    let options = AddressOptions::default().backoff_first(seconds(10)).backoff_max(seconds(30));
    let (_cluster, client) = cluster_with(options, &["job"]).await;
    let mut consumer = subscribe(&client).await;
    let mut received = soon(consumer.next()).await.unwrap().unwrap();
    for expected in [10.0, 20.0, 30.0, 30.0] {
        let failed_at = Instant::now();
        received.retry_in(None, "").await.unwrap();
        received = soon(consumer.next()).await.unwrap().unwrap();
        let ratio = failed_at.elapsed().as_secs_f64() / expected;
        assert!((0.8..1.25).contains(&ratio), "{ratio} of {expected} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_message_needs_the_setting_and_survives_a_crash() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let producer = client.producer(Default::default());
    let large = || Message::new(JOBS, vec![7; 3 << 20]);
    let refused = producer.send(large()).await;
    assert!(matches!(refused, Err(Error::Failed { code: Code::TooLarge, .. })), "{refused:?}");
    let options = AddressOptions::default().message_bytes_max(4 << 20);
    client.update_address(JOBS, options).await.unwrap();
    producer.send(large()).await.unwrap();
    producer.send(Message::new(JOBS, "small")).await.unwrap();
    cluster.restart().await;
    let mut consumer = subscribe(&client).await;
    assert_eq!(take(&mut consumer).await.len(), 3 << 20);
    assert_eq!(take(&mut consumer).await, "small");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_a_full_address_refuses_is_not_sent_after_its_timeout() {
    let (cluster, client) =
        cluster_with(AddressOptions::default().backlog_bytes_max(1), &["job"]).await;
    let refused = client.request_with(Message::new(JOBS, "late"), seconds(1)).await;
    assert!(matches!(refused, Err(Error::Failed { code: Code::BacklogFull, .. })), "{refused:?}");
    let mut consumer = subscribe(&client).await;
    assert_eq!(take(&mut consumer).await, "job");
    cluster.advance(seconds(5)).await;
    cluster.send(Message::new(JOBS, "next")).await;
    assert_eq!(take(&mut consumer).await, "next");
}

#[tokio::test(start_paused = true)]
async fn a_change_that_could_delete_messages_needs_the_flag() {
    let (hour, minute) = (seconds(3600), seconds(60));
    let options = AddressOptions::default;
    let first = options().min_age(hour).dead_letters_expired(true);
    let (_cluster, client) = cluster_with(first, &["settled", "unread", "unread"]).await;
    take(&mut subscribe(&client).await).await;
    let before = client.address_info(JOBS).await.unwrap().options;
    for (change, messages) in [
        (options().min_age(minute), 1),
        (options().max_age(2 * hour), 3),
        (options().dead_letters_expired(false), 3),
    ] {
        let refused = client.update_address(JOBS, change).await;
        assert_eq!(refused, Err(Error::WouldDiscard { messages }));
        assert_eq!(client.address_info(JOBS).await.unwrap().options, before);
    }
    client.update_address(JOBS, options().min_age(2 * hour)).await.unwrap();
    client.update_address(JOBS, options().min_age(seconds(0)).discard(true)).await.unwrap();
    assert_eq!(client.address_info(JOBS).await.unwrap().messages, 2);
}
