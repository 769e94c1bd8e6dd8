//! Measures workers that each take one job and wait until it is acknowledged, and prints their
//! rate: `single_jobs WORKERS`. The jobs go to `single.jobs`.

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::{error::Error, time::Instant};

use swarmmq_client::{Message, ProducerOptions, SubscribeOptions, SwarmMq};
use tokio::task::JoinSet;

const ADDRESS: &str = "single.jobs";
const JOBS_EACH: usize = 2000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let count: usize = std::env::args().nth(1).ok_or("usage: single_jobs WORKERS")?.parse()?;
    let client = SwarmMq::from_env().await?;
    let producer = client.producer(ProducerOptions::default());
    let mut pending = Vec::new();
    for _ in 0..count * JOBS_EACH {
        pending.push(producer.enqueue(Message::new(ADDRESS, vec![0; 1024])).await?);
    }
    for one in pending {
        one.await?;
    }
    let began = Instant::now();
    for result in JoinSet::from_iter((0..count).map(|_| work())).join_all().await {
        result?;
    }
    println!("{:.0} jobs/s", (count * JOBS_EACH) as f64 / began.elapsed().as_secs_f64());
    client.close().await;
    Ok(())
}

/// Each worker has a connection of its own, as if it were a process.
async fn work() -> Result<(), swarmmq_client::Error> {
    let client = SwarmMq::from_env().await?;
    let options = SubscribeOptions::default().credit_messages(1);
    let mut consumer = client.subscribe(ADDRESS, options).await?;
    for _ in 0..JOBS_EACH {
        consumer.next().await.expect("the client is open")?.ack().await?;
    }
    consumer.close().await;
    client.close().await;
    Ok(())
}
