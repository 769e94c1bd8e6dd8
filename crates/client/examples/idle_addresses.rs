//! Leaves many idle addresses in a cluster, each of which has carried one message to one group:
//! `idle_addresses COUNT ORDER`. The scripts in `bench` use it.

use std::{error::Error, time::Duration};

use swarmmq_client::{Message, Options, Order, Producer, ProducerOptions, ReceiptStatus, SwarmMq};

/// Addresses that are created at the same time.
const AT_ONCE: usize = 32;
const PATIENCE: Duration = Duration::from_secs(20);

type Failure = Box<dyn Error + Send + Sync>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let argument = |at| std::env::args().nth(at).ok_or("usage: idle_addresses COUNT ORDER");
    let count: usize = argument(1)?.parse()?;
    let order = Order::parse(&argument(2)?).ok_or("an order is total, key or none")?;
    let client = SwarmMq::connect(Options::from_env()?).await?;
    let producer = client.producer(ProducerOptions::default().order(order));
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..count {
        tasks.spawn(use_once(client.clone(), producer.clone(), format!("idle.{number}")));
        while tasks.len() >= AT_ONCE.min(count - number) {
            tasks.join_next().await.expect("there is one")??;
        }
    }
    client.close().await;
    Ok(())
}

async fn use_once(client: SwarmMq, producer: Producer, address: String) -> Result<(), Failure> {
    producer.send(Message::new(&address, "x").key("k")).await?;
    let mut leased =
        client.puller(&address, "default").await?.receive(1, PATIENCE, PATIENCE).await?;
    let status = client.ack(&leased.pop().ok_or("no message came")??.receipt).await?;
    // An acknowledgement that the client had to repeat finds its message gone.
    assert!(matches!(status, ReceiptStatus::Done | ReceiptStatus::Gone), "{status:?}");
    Ok(())
}
