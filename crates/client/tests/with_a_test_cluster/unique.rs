//! Names that mean "one waiting at a time".

use swarmmq_client::{AddressOptions, Message};

use super::{JOBS, cluster_with, next, seconds, stored, subscribe, take};

fn unique(body: &'static str) -> Message {
    Message::new(JOBS, body).dedup_key("index").unique()
}

#[tokio::test(start_paused = true)]
async fn a_send_during_the_run_stores_one_successor_that_waits_for_the_end() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    assert!(!cluster.send(unique("first")).await.duplicate);
    assert!(cluster.send(unique("twin")).await.duplicate);
    let mut consumer = subscribe(&client).await;
    let running = next(&mut consumer).await;
    assert!(!cluster.send(unique("successor")).await.duplicate);
    assert!(cluster.send(unique("twin")).await.duplicate);
    assert!(!cluster.send(unique("latest").replace()).await.duplicate);
    assert!(tokio::time::timeout(seconds(10), consumer.next()).await.is_err());

    running.ack().await.unwrap();
    assert_eq!(take(&mut consumer).await, "latest");
    cluster.advance(seconds(5)).await;
    assert_eq!(stored(&client, JOBS).await, [""; 0]);
    assert!(!cluster.send(unique("again")).await.duplicate);
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_frees_the_name() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    cluster.send(unique("poison")).await;
    let mut consumer = subscribe(&client).await;
    next(&mut consumer).await.dead_letter("no").await.unwrap();
    assert!(!cluster.send(unique("healthy")).await.duplicate);
    assert_eq!(take(&mut consumer).await, "healthy");
}

#[tokio::test(start_paused = true)]
async fn a_job_waits_for_the_running_one_also_after_a_cancelled_successor() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    cluster.send(unique("first")).await;
    let mut consumer = subscribe(&client).await;
    let running = next(&mut consumer).await;
    client.cancel_job(cluster.send(unique("cancelled")).await.id).await.unwrap();
    assert!(!cluster.send(unique("last")).await.duplicate);
    assert!(tokio::time::timeout(seconds(10), consumer.next()).await.is_err());
    running.ack().await.unwrap();
    assert_eq!(take(&mut consumer).await, "last");
}
