//! A step of a pipeline: receives orders and sends an invoice for each.
//!
//! **Guarantee.** Every order leads to one invoice, whatever crashes. An order is acknowledged only
//! after its invoice is durable. After a crash between those steps, or a `send` with an unknown
//! outcome, the order is delivered again. Its id is the deduplication key of the invoice, so the
//! cluster does not store a second one.
//!
//! **Limit.** The cluster remembers that key while the invoice is stored, and then for the
//! `--dedup-window` of `shop.invoices`, 24 hours by default.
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
                // Failed or unknown: the order is delivered again. If the invoice was stored, the
                // next `send` returns its id and stores nothing.
                Err(error) => {
                    println!("{}: {error}", order.id);
                    order.retry_in(None, "the invoice could not be sent").await
                }
            },
        };
        // Lease lost or outcome unknown: the order is either settled or delivered again. Its
        // invoice is stored once in both cases.
        if let Err(error) = settled {
            println!("{}: {error}", order.id);
        }
    }
    Ok(())
}

/// The invoice for an order. It has the order's key, so that invoices of one customer can keep
/// their order. The order's message id is the same in every delivery. It is the deduplication key,
/// and also a header, because receivers do not get deduplication keys.
///
/// An address with several shards refuses a message that has both kinds of key.
fn invoice(order: &Received) -> Option<Message> {
    let text = std::str::from_utf8(&order.body).ok()?;
    let message = Message::new("shop.invoices", format!("invoice for {text}"))
        .dedup_key(order.id.to_string())
        .header("order", order.id.to_string());
    Some(match &order.key {
        Some(key) => message.key(key.clone()),
        None => message,
    })
}
