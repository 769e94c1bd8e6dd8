//! Receives messages and settles each of them by hand. `worker.rs` leaves that to the library.
//!
//! ```sh
//! swarmmq dev up --nodes 1 && eval "$(swarmmq dev env)"
//! cargo run -p swarmmq-client --example consume
//! ```
#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::error::Error;

use swarmmq_client::{Error as QueueError, Received, SubscribeOptions, SwarmMq};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = SwarmMq::from_env().await?;
    let options = SubscribeOptions::default().group("example");
    let mut consumer = client.subscribe("shop.orders", options).await?;
    println!("waiting for messages of shop.orders");

    loop {
        let next = tokio::select! {
            next = consumer.next() => next,
            interrupted = tokio::signal::ctrl_c() => {
                interrupted?;
                break;
            }
        };
        let received = match next {
            Some(Ok(received)) => received,
            // Encrypted with a key that our keyring lacks. After 30 seconds without the key the
            // message goes to `shop.orders.dlq` with this reason.
            Some(Err(error @ QueueError::Open { .. })) => {
                println!("skipped: {error}");
                continue;
            }
            Some(Err(error)) => return Err(error.into()),
            None => break,
        };
        // The client extends the lease while we work, for up to 12 hours.
        let settled = match handle(&received) {
            Ok(()) => received.ack().await,
            // Deliver it again later, with growing pauses. After ten attempts it becomes a dead
            // letter with this reason.
            Err(reason) => received.retry_in(None, reason).await,
        };
        match settled {
            Ok(()) => {}
            // Another consumer has the message by now, so our work may be done twice.
            // `idempotent_sink.rs` shows how to handle this.
            Err(error @ QueueError::LeaseLost) => println!("{}: {error}", received.id),
            Err(error) => println!("{}: not known to be settled: {error}", received.id),
        }
    }
    // Messages that we hold and have not settled go to other consumers at once.
    consumer.close().await;
    client.close().await;
    Ok(())
}

fn handle(received: &Received) -> Result<(), &'static str> {
    let text = std::str::from_utf8(&received.body).map_err(|_| "the body is no text")?;
    println!("{} (attempt {}): {text}", received.id, received.attempt);
    Ok(())
}
