//! Where new groups begin, what they may use up, and what a pull says at a limit.

use std::time::Duration;

use swarmmq_admin::request::AdminRequest;
use swarmmq_client::{Error, Lifetime, Message, StartAt, SubscribeOptions, SwarmMq};
use swarmmq_testing::TestCluster;

use super::{JOBS, cluster_with, seconds, soon, take};

const ORDERS: &str = "shop.orders";

fn temporary() -> SubscribeOptions {
    SubscribeOptions::default().group("look").lifetime(Lifetime::Temporary)
}

/// Name and lag of each group of `address`.
async fn lags(client: &SwarmMq, address: &str) -> Vec<String> {
    let groups = client.address_info(address).await.unwrap().groups;
    groups.iter().map(|group| format!("{} {}", group.name, group.lag_messages)).collect()
}

#[tokio::test(start_paused = true)]
async fn the_first_own_group_gets_the_backlog_whenever_a_wildcard_came() {
    for is_wildcard_first in [true, false] {
        let cluster = TestCluster::start().await;
        let client = cluster.connect().await;
        if is_wildcard_first {
            client.create_group("shop.>", "audit", None).await.unwrap();
        }
        cluster.send(Message::new(ORDERS, "early")).await;
        client.create_group("shop.>", "audit", None).await.unwrap();
        let _first = client.subscribe(ORDERS, SubscribeOptions::default()).await.unwrap();
        client.create_group(ORDERS, "second", None).await.unwrap();
        assert_eq!(lags(&client, ORDERS).await, ["audit 1", "default 1", "second 0"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_stays_inherited_when_its_wildcard_is_removed() {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    client.create_group("shop.>", "audit", None).await.unwrap();
    cluster.send(Message::new(ORDERS, "early")).await;
    client.remove_group("shop.>", "audit").unwrap().execute().await.unwrap();
    client.puller(ORDERS, "billing").await.unwrap();
    assert_eq!(lags(&client, ORDERS).await, ["audit 1", "billing 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_temporary_group_does_not_hide_stored_messages_from_the_first_worker() {
    let (cluster, client) = cluster_with(Default::default(), &[]).await;
    let _look = client.subscribe(JOBS, temporary()).await.unwrap();
    cluster.send(Message::new(JOBS, "early")).await;
    client.create_group(JOBS, "workers", None).await.unwrap();
    assert_eq!(lags(&client, JOBS).await, ["look 1", "workers 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_temporary_group_uses_up_a_backlog_only_if_asked_to() {
    let (_cluster, client) = cluster_with(Default::default(), &["a", "b"]).await;
    for address in [JOBS, ">"] {
        for start in [None, Some(StartAt::End)] {
            let refused = client.subscribe(address, temporary().start(start)).await;
            assert!(matches!(refused, Err(Error::WouldDiscard { messages: 2 })), "{refused:?}");
        }
    }
    assert_eq!(lags(&client, JOBS).await, [""; 0]);
    assert_eq!(client.address_info(">").await.unwrap_err().code(), "no_such_address");
    for options in [temporary().start(StartAt::Oldest), temporary().discard(true)] {
        let (_cluster, client) = cluster_with(Default::default(), &["a"]).await;
        assert_eq!(take(&mut client.subscribe(JOBS, options).await.unwrap()).await, "a");
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_that_may_not_create_its_group_joins_only_one_that_exists() {
    let (_cluster, client) = cluster_with(Default::default(), &["a"]).await;
    let existing = || SubscribeOptions::default().create(false);
    let refusals = [(JOBS, "group_removed"), (">", "group_removed"), ("other", "address_removed")];
    for (address, code) in refusals {
        assert_eq!(client.subscribe(address, existing()).await.unwrap_err().code(), code);
    }
    assert_eq!(lags(&client, JOBS).await, [""; 0]);
    client.create_group(JOBS, "default", None).await.unwrap();
    assert_eq!(take(&mut client.subscribe(JOBS, existing()).await.unwrap()).await, "a");
}

#[tokio::test(start_paused = true)]
async fn a_pull_at_the_limit_of_its_group_does_not_look_like_an_empty_queue() {
    let (cluster, client) = cluster_with(Default::default(), &["a"]).await;
    let name = "consumer.max_active".to_owned();
    client.admin(AdminRequest::SettingSet { name, value: "1".to_owned() }).await.unwrap();
    let puller = client.puller(JOBS, "default").await.unwrap();
    let pull = |wait| soon(puller.receive(9, wait, seconds(600)));
    let first = pull(Duration::ZERO).await.unwrap().remove(0).unwrap();
    assert!(pull(seconds(1)).await.unwrap().is_empty(), "no further message waits");

    let send_later = async {
        cluster.advance(seconds(1)).await;
        cluster.send(Message::new(JOBS, "b")).await;
    };
    let (pulled, ()) = tokio::join!(pull(seconds(2)), send_later);
    assert_eq!(pulled.unwrap_err().code(), "limit", "it was reached during the wait");
    for wait in [0, 1, 12].map(seconds) {
        assert_eq!(pull(wait).await.unwrap_err().code(), "limit");
    }

    let settle_later = async {
        cluster.advance(seconds(1)).await;
        client.ack(&first.receipt).await.unwrap()
    };
    let (pulled, _status) = tokio::join!(pull(seconds(2)), settle_later);
    assert_eq!(pulled.unwrap().len(), 1, "it ended during the wait");
    assert!(pull(seconds(1)).await.unwrap().is_empty());
}
