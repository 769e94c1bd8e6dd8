//! A step of a pipeline: receives orders and sends an invoice for each.
//!
//! **Guarantee.** An order is acknowledged only after its invoice is durable. Every order therefore
//! leads to an invoice, whatever crashes. It may lead to two: the acknowledgement and the send are
//! separate steps. After a crash between them, or a `send` with an unknown outcome, the order is
//! delivered again. So each invoice names its order, and the receiver can drop duplicates as
//! `idempotent_sink.rs` does.
//!
//! ```sh
//! swarmmq dev up --nodes 1 && eval "$(swarmmq dev env)"
//! cargo run -p swarmmq-client --example consume_transform_produce
//! ```
#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::error::Error;

use swarmmq_client::{Message, ProducerOptions, Received, SubscribeOptions, SwarmMq};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = SwarmMq::from_env().await?;
    let producer = client.producer(ProducerOptions::default());
    let options = SubscribeOptions::default().group("invoicing");
    let mut orders = client.subscribe("shop.orders", options).await?;

    while let Some(order) = orders.next().await {
        let order = order?;
        let settled = match invoice(&order) {
            // Retrying would not help.
            None => order.dead_letter("the order is no text").await,
            Some(invoice) => match producer.send(invoice).await {
                Ok(receipt) => {
                    println!("{} -> {}", order.id, receipt.id);
                    order.ack().await
                }
                // Failed or unknown: the order is delivered again. If the outcome was unknown,
                // there may be two invoices.
                Err(error) => {
                    println!("{}: {error}", order.id);
                    order.retry_in(None, "the invoice could not be sent").await
                }
            },
        };
        // Lease lost or outcome unknown: the order is either settled or delivered again. Its
        // invoice exists in both cases.
        if let Err(error) = settled {
            println!("{}: {error}", order.id);
        }
    }
    Ok(())
}

/// The invoice for an order. It has the order's key, so that invoices of one customer can keep
/// their order. A header contains the order's message id, which is the same in every delivery.
fn invoice(order: &Received) -> Option<Message> {
    let text = std::str::from_utf8(&order.body).ok()?;
    let message = Message::new("shop.invoices", format!("invoice for {text}"))
        .header("order", order.id.to_string());
    Some(match &order.key {
        Some(key) => message.key(key.clone()),
        None => message,
    })
}
