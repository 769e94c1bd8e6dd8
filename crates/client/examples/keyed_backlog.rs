//! Sends messages of 16 bytes to `backlog`, each with a key or a deduplication key of its own:
//! `keyed_backlog COUNT key|dedup-key`. The scripts in `bench` use it.

use std::{collections::VecDeque, error::Error};

use swarmmq_client::{Message, ProducerOptions, SwarmMq};

const USAGE: &str = "usage: keyed_backlog COUNT key|dedup-key";
const IN_FLIGHT: usize = 4096;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let argument = |at| std::env::args().nth(at).ok_or(USAGE);
    let count: usize = argument(1)?.parse()?;
    let with_key: fn(Message, String) -> Message = match argument(2)?.as_str() {
        "key" => Message::key,
        "dedup-key" => Message::dedup_key,
        _ => return Err(USAGE.into()),
    };
    let client = SwarmMq::from_env().await?;
    let producer = client.producer(ProducerOptions::default());
    let (run, mut pending) = (std::process::id(), VecDeque::new());
    for number in 0..count {
        let message = Message::new("backlog", "0123456789abcdef");
        pending.push_back(producer.enqueue(with_key(message, format!("{run}-{number}"))).await?);
        while pending.len() >= IN_FLIGHT.min(count - number) {
            pending.pop_front().expect("there is one").await?;
        }
    }
    client.close().await;
    Ok(())
}
