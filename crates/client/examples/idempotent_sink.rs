//! Performs an action once per invoice, even if the invoice is delivered or sent more than once.
//!
//! The queue delivers an invoice again after a crash between the action and its acknowledgement. A
//! pipeline can also send an invoice twice, if it repeats an order after the deduplication window
//! (`consume_transform_produce.rs`). The solution is the same for both: **store the action together
//! with the id of its cause, atomically**, and check for the id first. In a database this is one
//! transaction with a unique column. Here it is one line of a file. A crash leaves a whole synced
//! line, or a partial one that the next start removes.
//!
//! ```sh
//! swarmmq dev up --nodes 1 && eval "$(swarmmq dev env)"
//! cargo run -p swarmmq-client --example idempotent_sink
//! ```
#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::{
    collections::BTreeSet,
    error::Error,
    fs::{File, OpenOptions},
    io::{self, Read, Write},
};

use swarmmq_client::{Received, SubscribeOptions, SwarmMq};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut ledger = Ledger::open("ledger.txt")?;
    let client = SwarmMq::from_env().await?;
    let options = SubscribeOptions::default().group("ledger");
    let mut invoices = client.subscribe("shop.invoices", options).await?;
    while let Some(invoice) = invoices.next().await {
        let invoice = invoice?;
        let new = ledger.book(&cause(&invoice), &String::from_utf8_lossy(&invoice.body))?;
        println!("{}: {}", invoice.id, if new { "booked" } else { "was booked before" });
        if let Err(error) = invoice.ack().await {
            // If it is delivered again, the ledger already contains it.
            println!("{}: {error}", invoice.id);
        }
    }
    Ok(())
}

/// The id to deduplicate by: that of the order named in the invoice, otherwise that of the message
/// itself.
fn cause(invoice: &Received) -> String {
    let order = invoice.header("order");
    order.map_or_else(|| invoice.id.to_string(), |id| String::from_utf8_lossy(id).into_owned())
}

/// Lines of `CAUSE<TAB>EFFECT`. The file grows forever; a production ledger removes causes older
/// than any redelivery.
struct Ledger {
    file: File,
    known: BTreeSet<String>,
}

impl Ledger {
    fn open(path: &str) -> io::Result<Self> {
        let mut file = OpenOptions::new().create(true).read(true).append(true).open(path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        // A partial line after a crash was never acknowledged, so its invoice is delivered again.
        bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        file.set_len(bytes.len() as u64)?;
        file.sync_data()?;
        let text = String::from_utf8_lossy(&bytes);
        let known =
            text.lines().filter_map(|line| line.split('\t').next()).map(str::to_owned).collect();
        Ok(Self { known, file })
    }

    /// Stores `effect` unless `cause` is already in the ledger. True: it is new and now durable.
    fn book(&mut self, cause: &str, effect: &str) -> io::Result<bool> {
        if self.known.contains(cause) {
            return Ok(false);
        }
        self.file.write_all(format!("{cause}\t{}\n", effect.replace('\n', " ")).as_bytes())?;
        self.file.sync_data()?;
        self.known.insert(cause.to_owned());
        Ok(true)
    }
}
