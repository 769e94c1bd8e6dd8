//! A worker with 16 jobs at a time, a graceful stop, and its unit test. The guide quotes it.
//!
//! ```sh
//! swarmmq dev up --nodes 1 && eval "$(swarmmq dev env)"
//! cargo run -p swarmmq-client --example worker
//! ```
#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use swarmmq_client::{Error, Job, JobError, SubscribeOptions, SwarmMq, stop_signal};

async fn greet(job: Job) -> Result<(), JobError> {
    println!("hello, {}", std::str::from_utf8(&job.body)?);
    Ok(())
}

async fn work(client: &SwarmMq, stop: impl Future) -> Result<(), Error> {
    client.subscribe("names", SubscribeOptions::default()).await?.run(16, greet).until(stop).await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    Ok(work(&SwarmMq::from_env().await?, stop_signal()?).await?)
}

#[tokio::test(start_paused = true)]
async fn a_name_is_greeted() {
    let cluster = swarmmq_testing::TestCluster::start().await;
    cluster.send(swarmmq_client::Message::new("names", "Anna")).await;
    work(&cluster.connect().await, cluster.settled("names")).await.unwrap();
    assert_eq!(cluster.connect().await.peek("names.dlq", None).await.unwrap(), []);
}
