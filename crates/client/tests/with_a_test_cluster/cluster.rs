//! Time and restarts of the test cluster, and the connection states that they cause.

use swarmmq_admin::request::AdminRequest;
use swarmmq_client::{Address, AddressOptions, ConnectionState, Message, Order};
use swarmmq_protocol::key_pair::PrivateKey;
use swarmmq_testing::TestCluster;
use tokio::time::Instant;

use super::{JOBS, cluster_with, seconds, soon, subscribe};

async fn a_retry_comes_when_its_time_has_passed() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["a"]).await;
    let mut consumer = subscribe(&client).await;
    let first = soon(consumer.next()).await.unwrap().unwrap();
    first.retry_in(Some(seconds(300)), "later").await.unwrap();
    assert!(consumer.try_next().is_none());

    cluster.advance(seconds(200)).await;
    assert!(consumer.try_next().is_none());
    cluster.advance(seconds(101)).await;
    assert_eq!(consumer.try_next().unwrap().unwrap().attempt, 2);
}

#[tokio::test(start_paused = true)]
async fn a_paused_clock_can_be_advanced() {
    a_retry_comes_when_its_time_has_passed().await;
}

#[tokio::test]
async fn a_running_clock_can_be_advanced_and_runs_again_afterwards() {
    let began = std::time::Instant::now();
    a_retry_comes_when_its_time_has_passed().await;
    assert!(began.elapsed() < seconds(300));
    let before = Instant::now();
    tokio::task::yield_now().await;
    assert!(Instant::now() > before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_messages_pass_through_several_segments_and_a_restart() {
    let cluster = TestCluster::start().await;
    let body = |number: u8| vec![number; 1_000_000];
    for number in 0..20 {
        cluster.send(Message::new(JOBS, body(number))).await;
    }
    cluster.restart().await;
    let mut consumer = subscribe(&cluster.connect().await).await;
    for number in 0..20 {
        let received = soon(consumer.next()).await.unwrap().unwrap();
        assert!(received.body == body(number), "message {number}");
        received.ack().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_reports_an_outage_and_keeps_its_lease_through_it() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["a"]).await;
    let mut consumer = subscribe(&client).await;
    let received = soon(consumer.next()).await.unwrap().unwrap();
    let mut events = client.connection_events();
    assert!(events.next().await.unwrap().is_connected());

    cluster.stop().await;
    assert_eq!(soon(events.next()).await, Some(ConnectionState::Disconnected));
    cluster.advance(seconds(5)).await;
    assert_eq!(client.connection_state(), ConnectionState::Disconnected);

    cluster.restart().await;
    assert!(soon(events.next()).await.unwrap().is_connected());
    received.ack().await.unwrap();

    client.close().await;
    assert_eq!((events.next().await, events.next().await), (Some(ConnectionState::Closed), None));
}

#[tokio::test(start_paused = true)]
async fn a_client_reports_that_it_is_rejected_until_it_has_a_valid_keyring() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &[]).await;
    let (valid, unknown) = (cluster.options().keyring, PrivateKey::new([7; 32]));
    client.use_keyring(valid.for_principal(None, unknown)).await.unwrap();
    cluster.restart().await;
    cluster.advance(seconds(1)).await;
    let state = client.connection_state();
    assert!(matches!(state, ConnectionState::Rejected { .. }), "{state:?}");

    client.use_keyring(valid).await.unwrap();
    cluster.advance(seconds(10)).await;
    assert!(client.connection_state().is_connected());
}

#[tokio::test(start_paused = true)]
async fn an_address_is_not_settled_without_a_group_or_while_a_retry_waits() {
    let cluster = TestCluster::start().await;
    let settled = tokio::spawn(cluster.settled(JOBS));
    cluster.send(Message::new(JOBS, "a")).await;
    let mut consumer = subscribe(&cluster.connect().await).await;
    consumer.next().await.unwrap().unwrap().retry_in(Some(seconds(10)), "").await.unwrap();
    let again = soon(consumer.next()).await.unwrap().unwrap();
    assert!(!settled.is_finished());
    again.ack().await.unwrap();
    soon(settled).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_producer_follows_an_address_into_added_shards() {
    let cluster = TestCluster::start().await;
    let (client, address) = (cluster.connect().await, Address::parse(JOBS).unwrap());
    let spread = |shards: u32| swarmmq_client::AddressOptions::default().shards(shards);
    soon(client.create_address(JOBS, Order::Key, spread(4))).await.unwrap();
    let producer = client.producer(Default::default());
    let message =
        |number: u32| Message::new(JOBS, number.to_string()).key((number % 20).to_string());
    soon(producer.send(message(0))).await.unwrap();

    let (name, value) = ("cluster.shards".to_owned(), "40".to_owned());
    soon(client.admin(AdminRequest::SettingSet { name, value })).await.unwrap();
    let remove = AdminRequest::AddressRemove { address: address.clone(), dry_run: false };
    soon(client.admin(remove)).await.unwrap();
    soon(client.create_address(JOBS, Order::Key, spread(40))).await.unwrap();

    let mut pending = Vec::new();
    for number in 0..200 {
        pending.push(soon(producer.enqueue(message(number))).await.unwrap());
    }
    let mut highest = 0;
    for one in pending {
        highest = soon(one).await.unwrap().shard.0.max(highest);
    }
    assert!(highest >= 30, "the added shards are used: {highest}");
    cluster.restart().await;
    let (mut consumer, mut next) = (subscribe(&client).await, Vec::from_iter(0..20));
    for _ in 0..200 {
        let received = soon(consumer.next()).await.unwrap().unwrap();
        let number: usize = std::str::from_utf8(&received.body).unwrap().parse().unwrap();
        assert_eq!(std::mem::replace(&mut next[number % 20], number + 20), number);
        received.ack().await.unwrap();
    }
}
