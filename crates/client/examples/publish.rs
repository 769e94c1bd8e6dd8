//! Sends messages: one at a time, and many at once.
//!
//! ```sh
//! swarmmq dev up --nodes 1 && eval "$(swarmmq dev env)"
//! cargo run -p swarmmq-client --example publish
//! ```
#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::error::Error;

use swarmmq_client::{Message, Outcome, ProducerOptions, SwarmMq};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = SwarmMq::from_env().await?;
    let producer = client.producer(ProducerOptions::default());

    // One at a time: when `send` returns, the message survives a power cut.
    let message = Message::new("shop.orders", "two apples").key("anna").header("source", "example");
    match producer.send(message).await {
        Ok(receipt) => println!("stored as {} in shard {}", receipt.id, receipt.shard.0),
        // Certainly not stored. Sending it again is safe.
        Err(error) if error.outcome() == Outcome::Failed => return Err(error.into()),
        // Possibly stored. The client repeated the same bytes until the deadline. Another `send`
        // would create a new message.
        Err(error) => return Err(format!("look before sending it again: {error}").into()),
    }

    // Many at once: `enqueue` returns when a message is handed over. It waits while 256 messages
    // have no outcome.
    let mut pending = Vec::new();
    for number in 0..1000 {
        pending
            .push(producer.enqueue(Message::new("shop.orders", format!("order {number}"))).await?);
    }
    let mut stored = 0;
    for outcome in pending {
        match outcome.await {
            Ok(_) => stored += 1,
            Err(error) => println!("one was not: {error}"),
        }
    }
    println!("{stored} of 1000 stored");

    producer.close().await;
    client.close().await;
    Ok(())
}
