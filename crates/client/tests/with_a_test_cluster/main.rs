//! Tests of the client against the real engine in memory, and of the test cluster itself.

mod batches;
mod cluster;
mod dead_letters;
mod fairness;
mod follow_ups;
mod groups;
mod handles;
mod keys;
mod records;
mod removal;
mod replies;
mod runs;
mod schedules;
mod settings;
mod tasks;
mod unique;
mod wildcards;
mod worker;

use std::time::Duration;

use swarmmq_client::{
    AddressOptions, Code, Consumer, Error, Message, Order, Received, Seen, SubscribeOptions,
    SwarmMq,
};
use swarmmq_testing::TestCluster;

const JOBS: &str = "jobs";

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A cluster whose address [`JOBS`] has these messages, and a client of it.
async fn cluster_with(options: AddressOptions, bodies: &[&'static str]) -> (TestCluster, SwarmMq) {
    let cluster = TestCluster::start().await;
    let client = cluster.connect().await;
    client.create_address(JOBS, Order::Total, options).await.unwrap();
    for body in bodies {
        cluster.send(Message::new(JOBS, *body)).await;
    }
    (cluster, client)
}

async fn subscribe(client: &SwarmMq) -> Consumer {
    client.subscribe(JOBS, SubscribeOptions::default()).await.unwrap()
}

/// The body of the next message, which is acknowledged.
async fn take(consumer: &mut Consumer) -> String {
    let received = soon(consumer.next()).await.unwrap().unwrap();
    received.ack().await.unwrap();
    String::from_utf8(received.body.to_vec()).unwrap()
}

async fn next(consumer: &mut Consumer) -> Received {
    soon(consumer.next()).await.unwrap().unwrap()
}

/// The bodies that `address` stores, in their order. None if it does not exist.
async fn stored(client: &SwarmMq, address: &str) -> Vec<String> {
    if !client.addresses().await.unwrap().iter().any(|it| it == address) {
        return Vec::new();
    }
    let body = |seen: Seen| String::from_utf8(seen.body.into()).unwrap();
    client.peek(address, None).await.unwrap().into_iter().map(body).collect()
}

/// The code of a refusal.
#[track_caller]
fn code_of<T: std::fmt::Debug>(result: Result<T, Error>) -> Code {
    match result {
        Err(Error::Failed { code, .. }) => code,
        other => panic!("no refusal: {other:?}"),
    }
}

/// Fails the test if `future` takes more than two minutes of the runtime's time.
async fn soon<T>(future: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(seconds(120), future).await.expect("it ends in time")
}

#[test]
fn the_guide_quotes_the_worker_that_is_tested() {
    let example = include_str!("../../examples/worker.rs");
    let code = &example[example.find("use swarmmq_client").unwrap()..];
    let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/guides/rust-client.md");
    assert!(std::fs::read_to_string(guide).unwrap().contains(code));
}

/// Body and reason of each dead letter of [`JOBS`].
async fn dead_letters(client: &SwarmMq) -> Vec<(String, String)> {
    let texts = |seen: Seen| {
        let reason = seen.dead_reason.strip_prefix("group default: ").unwrap().to_owned();
        (String::from_utf8(seen.body.into()).unwrap(), reason)
    };
    client.peek("jobs.dlq", None).await.unwrap().into_iter().map(texts).collect()
}
