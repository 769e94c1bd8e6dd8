//! A client with several tasks.

use swarmmq_client::{
    AddressOptions, ConnectionState, Message, ProducerOptions, SubscribeOptions, SwarmMq,
};
use swarmmq_protocol::key_pair::PrivateKey;

use super::{JOBS, cluster_with, soon, subscribe, take};

#[tokio::test(start_paused = true)]
async fn a_new_keyring_and_closing_reach_the_producers_of_all_tasks() {
    let (cluster, other) = cluster_with(AddressOptions::default(), &[]).await;
    let options = cluster.options().tasks(3);
    let rotated = options.keyring.for_principal(None, PrivateKey::new([7; 32]));
    let client = SwarmMq::connect(options).await.unwrap();
    let producers = ["a", "b", "c"].map(|to| (to, client.producer(ProducerOptions::default())));
    for (to, producer) in &producers {
        producer.send(Message::new(*to, "w")).await.unwrap();
    }
    assert_eq!(client.use_keyring(rotated).await, Ok(true));
    assert_eq!(client.keyring_state().await.unwrap().replaced, 1);
    let mut pending = Vec::new();
    for (to, producer) in &producers {
        pending.push(producer.enqueue(Message::new(*to, "x")).await.unwrap());
    }
    soon(client.clone().close()).await;
    for ((to, producer), pending) in producers.iter().zip(pending) {
        soon(pending).await.unwrap();
        assert_eq!(other.peek(to, None).await.unwrap().len(), 2);
        assert_eq!(producer.send(Message::new(*to, "y")).await.unwrap_err().code(), "closed");
    }
    assert_eq!(client.connection_state(), ConnectionState::Closed);
}

#[tokio::test(start_paused = true)]
async fn consumers_of_all_tasks_learn_of_new_addresses_after_a_restart() {
    let (cluster, _) = cluster_with(AddressOptions::default(), &[]).await;
    let client = SwarmMq::connect(cluster.options().tasks(3)).await.unwrap();
    let mut consumers = Vec::new();
    for group in ["a", "b", "c"] {
        let options = SubscribeOptions::default().group(group);
        consumers.push(client.subscribe("shop.>", options).await.unwrap());
    }
    cluster.restart().await;
    cluster.send(Message::new("shop.new", "x")).await;
    for consumer in &mut consumers {
        assert_eq!(take(consumer).await, "x");
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_outlives_the_handle_and_the_other_tasks() {
    let (cluster, _) = cluster_with(AddressOptions::default(), &[]).await;
    let client = SwarmMq::connect(cluster.options().tasks(3)).await.unwrap();
    let mut consumer = subscribe(&client).await;
    drop(client);
    cluster.send(Message::new(JOBS, "x")).await;
    assert_eq!(take(&mut consumer).await, "x");
}

#[tokio::test(start_paused = true)]
async fn a_number_of_tasks_out_of_range_is_refused() {
    let (cluster, _) = cluster_with(AddressOptions::default(), &[]).await;
    for tasks in [0, 65, usize::MAX] {
        let error = SwarmMq::connect(cluster.options().tasks(tasks)).await.unwrap_err();
        assert_eq!(error.code(), "configuration");
    }
}
