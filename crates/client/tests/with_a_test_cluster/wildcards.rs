//! One consumer for several addresses.

use std::{
    collections::BTreeMap,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::try_join_all;
use swarmmq_client::{Lifetime, Message, Order, SubscribeOptions, SwarmMq};
use swarmmq_testing::TestCluster;
use tokio::time::{Instant, timeout};

use super::{next, seconds, soon, take};

fn audit() -> SubscribeOptions {
    SubscribeOptions::default().group("audit")
}

#[tokio::test(start_paused = true)]
async fn a_wildcard_gets_the_first_message_of_an_address_that_came_and_was_read_without_it() {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    client.subscribe("shop.>", audit()).await.unwrap().close().await;
    cluster.restart().await;
    let mut other = client.subscribe("shop.eu.orders", SubscribeOptions::default()).await.unwrap();
    for address in ["shop.eu.orders", "shop", "shopping.list"] {
        cluster.send(Message::new(address, address)).await;
    }
    assert_eq!(take(&mut other).await, "shop.eu.orders");
    let mut consumer = client.subscribe("shop.>", audit()).await.unwrap();
    assert_eq!(take(&mut consumer).await, "shop.eu.orders");
    cluster.advance(seconds(5)).await;
    assert!(consumer.try_next().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_wildcard_gets_no_dead_letters_and_follows_an_address_that_is_made_anew() {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    let mut consumer = client.subscribe("shop.>", audit()).await.unwrap();
    cluster.send(Message::new("shop.a", "bad")).await;
    soon(consumer.next()).await.unwrap().unwrap().dead_letter("no").await.unwrap();
    cluster.advance(seconds(5)).await;
    assert!(consumer.try_next().is_none());
    client.remove_address("shop.a").unwrap().execute().await.unwrap();
    cluster.send(Message::new("shop.a", "again")).await;
    assert_eq!(take(&mut consumer).await, "again");
}

#[tokio::test(start_paused = true)]
async fn a_consumer_is_told_of_new_addresses_whenever_they_come() {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    for (name, lifetime) in [("kept", Lifetime::Permanent), ("brief", Lifetime::Temporary)] {
        let wildcards = [format!("other-{name}.>"), format!("{name}.>")];
        let options = audit().lifetime(lifetime);
        let mut consumer = client.subscribe_all(wildcards, options).await.unwrap();
        for number in 0..8 {
            cluster.advance(Duration::from_millis(370)).await;
            cluster.send(Message::new(format!("{name}.a{number}"), "new")).await;
            // The clock is simulated: this counts timers, and no real time.
            let sent_at = Instant::now();
            assert_eq!(take(&mut consumer).await, "new");
            assert!(sent_at.elapsed() < Duration::from_millis(100), "{:?}", sent_at.elapsed());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_of_one_address_does_not_hold_back_another() {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    for address in ["busy"; 200].into_iter().chain(["quiet"]) {
        cluster.send(Message::new(address, address)).await;
    }
    let mut consumer = client.subscribe_all(["busy", "quiet"], audit()).await.unwrap();
    let mut first = Vec::new();
    for _ in 0..10 {
        first.push(take(&mut consumer).await);
    }
    assert!(first.contains(&"quiet".to_owned()), "{first:?}");
}

#[tokio::test(start_paused = true)]
async fn a_busy_worker_leaves_the_messages_of_its_other_addresses_to_an_idle_one() {
    let cluster = TestCluster::start().await;
    let (client, names) = (cluster.connect().await, ["a", "b", "c"]);
    let begun = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&begun);
    let worker = client.subscribe_all(names, audit()).await.unwrap().run(1, move |_| {
        counter.fetch_add(1, Relaxed);
        pending()
    });
    let _running = tokio::spawn(worker.into_future());
    for address in names {
        cluster.send(Message::new(address, address)).await;
    }
    cluster.advance(seconds(3)).await;
    let mut idle = cluster.connect().await.subscribe_all(names, audit()).await.unwrap();
    for _ in 0..2 {
        assert_eq!(soon(idle.next()).await.unwrap().unwrap().attempt, 1);
    }
    assert_eq!(begun.load(Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_wildcard_outlasts_an_address_that_loses_its_group_and_more_than_it_can_subscribe_to() {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    let mut consumer = client.subscribe("tenants.>", audit()).await.unwrap();
    cluster.send(Message::new("tenants.eve", "first")).await;
    assert_eq!(take(&mut consumer).await, "first");
    client.remove_group("tenants.eve", "audit").unwrap().execute().await.unwrap();
    let creations = (0..1100).map(|number| format!("tenants.eve.{number}")).collect::<Vec<_>>();
    for some in creations.chunks(100) {
        let create =
            some.iter().map(|it| client.create_address(it, Order::Key, Default::default()));
        try_join_all(create).await.unwrap();
    }
    cluster.advance(seconds(1)).await;
    for address in ["tenants.shop", "tenants.eve.0"] {
        cluster.send(Message::new(address, address)).await;
        assert_eq!(take(&mut consumer).await, address);
    }
}

#[tokio::test(start_paused = true)]
async fn no_request_fails_because_a_client_has_more_than_its_node_takes_at_a_time() {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    client.create_group("app.>", "audit", None).await.unwrap();
    let names = Vec::from_iter((0..1100).map(|number| format!("app.a{number}")));
    let create = |name| client.create_address(name, Order::Total, Default::default());
    try_join_all(names.iter().map(String::as_str).map(create)).await.unwrap();
    // Its subscriptions take turns, and compete with the requests.
    let _consumer = client.subscribe("app.>", audit()).await.unwrap();
    try_join_all(names.iter().map(|name| client.address_info(name))).await.unwrap();
    assert_eq!(client.backlogs(["app.>"], "audit").await.unwrap().len(), names.len());
}

/// A cluster with more addresses below `app.>` than a client has subscriptions.
async fn crowded() -> (TestCluster, SwarmMq, Vec<String>) {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    client.create_group("app.>", "audit", None).await.unwrap();
    let names = Vec::from_iter((0..1500).map(|number| format!("app.a{number}")));
    let create = |name| client.create_address(name, Order::Total, Default::default());
    try_join_all(names.iter().map(String::as_str).map(create)).await.unwrap();
    (cluster, client, names)
}

#[tokio::test(start_paused = true)]
async fn a_message_to_any_of_more_addresses_than_subscriptions_comes_at_once() {
    let (cluster, client, names) = crowded().await;
    let mut consumer = client.subscribe("app.>", audit()).await.unwrap();
    assert!(timeout(seconds(5), consumer.next()).await.is_err());
    for name in names.iter().map(String::as_str).step_by(37).chain(["app.new"]) {
        cluster.send(Message::new(name, name.to_owned())).await;
        let body = timeout(Duration::from_millis(50), take(&mut consumer)).await;
        assert_eq!(body.as_deref(), Ok(name));
    }
}

#[tokio::test(start_paused = true)]
async fn backlogs_at_more_addresses_than_subscriptions_all_get_their_turns() {
    let (_cluster, client, names) = crowded().await;
    let producer = client.producer(Default::default());
    let send = |name: &String| producer.send(Message::new(name.as_str(), ""));
    try_join_all(names.iter().flat_map(|name| [send(name), send(name)])).await.unwrap();
    let mut consumer = client.subscribe("app.>", audit()).await.unwrap();
    let mut counts = BTreeMap::<String, u32>::new();
    for _ in 0..2 * names.len() {
        let message = next(&mut consumer).await;
        *counts.entry(message.address.clone()).or_default() += 1;
        drop(message.ack_later());
    }
    assert_eq!(counts, names.into_iter().map(|name| (name, 2)).collect());
}
