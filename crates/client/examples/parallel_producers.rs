//! Compresses, encrypts and sends on several processors, and prints the rate:
//! `parallel_producers TASKS`. The messages go to `reports`, and expire after a second.

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::{
    collections::VecDeque,
    error::Error,
    time::{Duration, Instant},
};

use swarmmq_client::{Message, Options, Producer, ProducerOptions, SendError, SwarmMq};
use tokio::task::JoinSet;

const PRODUCERS: usize = 8;
const MESSAGES_EACH: usize = 2000;
const IN_FLIGHT: usize = 32;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let tasks = std::env::args().nth(1).ok_or("usage: parallel_producers TASKS")?.parse()?;
    let client = SwarmMq::connect(Options::from_env()?.tasks(tasks)).await?;
    let began = Instant::now();
    // Clones of one producer would all use the same task.
    let producer = || client.producer(ProducerOptions::default().compress(true));
    for result in JoinSet::from_iter((0..PRODUCERS).map(|_| send(producer()))).join_all().await {
        result?;
    }
    println!("{:.0} msg/s", (PRODUCERS * MESSAGES_EACH) as f64 / began.elapsed().as_secs_f64());
    client.close().await;
    Ok(())
}

async fn send(producer: Producer) -> Result<(), SendError> {
    let report =
        String::from_iter((0..2000).map(|row| format!("{row}: two apples, paid by card\n")));
    let message = Message::new("reports", report).ttl(Duration::from_secs(1));
    let mut pending = VecDeque::new();
    for sent in 0..MESSAGES_EACH {
        pending.push_back(producer.enqueue(message.clone()).await?);
        while pending.len() >= IN_FLIGHT.min(MESSAGES_EACH - sent) {
            pending.pop_front().expect("there is one").await?;
        }
    }
    Ok(())
}
