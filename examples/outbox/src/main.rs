//! An outbox with PostgreSQL: every committed order is published once and billed once, whatever
//! crashes in between.
//!
//! 1. [`place_order`] writes the order and its message in one transaction.
//! 2. [`relay`] publishes the messages with deduplication keys, and then deletes their rows.
//! 3. [`bill`] stores its effect under a unique key, so a second delivery changes nothing.
//!
//! ```sh
//! swarmmq dev up --nodes 1 && eval "$(swarmmq dev env)"
//! export DATABASE_URL=postgres://localhost/shop
//! cargo run -- order anna 2    # needs only the database
//! cargo run -- serve           # relays and bills, until Ctrl-C
//! ```
//!
//! `./test.sh` runs the tests with a PostgreSQL server of their own.

#[cfg(test)]
mod tests;

use std::{env, error::Error, sync::Arc, time::Duration};

use swarmmq_client::{
    AddressOptions, Job, JobError, Message, Order, Producer, ProducerOptions, SubscribeOptions,
    SwarmMq, stop_signal,
};
use tokio_postgres::{Client, NoTls, Transaction};

type Failure = Box<dyn Error + Send + Sync>;

const ORDERS: &str = "shop.placed-orders";
/// Rows that the relay publishes at a time.
const BATCH_ROWS: i64 = 256;
/// Pause of the relay when the outbox is empty.
const POLL_PAUSE: Duration = Duration::from_millis(100);

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS orders (
        id bigserial PRIMARY KEY, customer text NOT NULL, apples int NOT NULL CHECK (apples > 0));
    -- `dedup_key` is random, because a restored database would use an `id` again.
    CREATE TABLE IF NOT EXISTS outbox (
        id bigserial PRIMARY KEY, dedup_key uuid NOT NULL DEFAULT gen_random_uuid(),
        address text NOT NULL, key text NOT NULL CHECK (octet_length(key) BETWEEN 1 AND 256),
        body bytea NOT NULL);
    CREATE TABLE IF NOT EXISTS invoices (order_id bigint PRIMARY KEY, cents bigint NOT NULL);";

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let url = env::var("DATABASE_URL").map_err(|error| format!("DATABASE_URL: {error}"))?;
    let mut database = connect(&url).await?;
    database.batch_execute(SCHEMA).await?;
    let arguments: Vec<String> = env::args().skip(1).collect();
    match &arguments[..] {
        [verb, customer, apples] if verb == "order" => {
            println!("order {}", place_order(&mut database, customer, apples.parse()?).await?);
            Ok(())
        }
        [verb] if verb == "serve" => serve(&url, SwarmMq::from_env().await?, stop_signal()?).await,
        _ => Err("usage: outbox order CUSTOMER APPLES, or: outbox serve".into()),
    }
}

async fn connect(url: &str) -> Result<Client, Failure> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            eprintln!("the connection to the database broke: {error}");
        }
    });
    Ok(client)
}

/// Stores an order and its message, both or neither. Returns the id of the order.
async fn place_order(database: &mut Client, customer: &str, apples: i32) -> Result<i64, Failure> {
    let transaction = database.transaction().await?;
    let insert = "INSERT INTO orders (customer, apples) VALUES ($1, $2) RETURNING id";
    let id: i64 = transaction.query_one(insert, &[&customer, &apples]).await?.get(0);
    let body = format!("{id} {apples}").into_bytes();
    let insert = "INSERT INTO outbox (address, key, body) VALUES ($1, $2, $3)";
    transaction.execute(insert, &[&ORDERS, &customer, &body]).await?;
    transaction.commit().await?;
    Ok(id)
}

/// Relays and bills until `stop` completes. After an error, start the process again.
async fn serve(url: &str, client: SwarmMq, stop: impl Future) -> Result<(), Failure> {
    client.create_address(ORDERS, Order::Key, AddressOptions::default()).await?;
    let orders = client.subscribe(ORDERS, SubscribeOptions::default().group("billing")).await?;
    let billing = Arc::new(connect(url).await?);
    let worker = orders.run(16, move |job| bill(billing.clone(), job));
    let producer = client.producer(ProducerOptions::default());
    // The relay needs no graceful stop: it is safe to interrupt anywhere.
    let result = tokio::select! {
        result = worker.until(stop) => result.map_err(Failure::from),
        result = relay(connect(url).await?, producer) => result,
    };
    client.close().await;
    result
}

/// Publishes the outbox, until something fails.
///
/// A message that was published but not deleted is published again. The cluster recognises it
/// within the deduplication window of the address, by default 24 hours.
async fn relay(mut database: Client, producer: Producer) -> Result<(), Failure> {
    loop {
        let transaction = database.transaction().await?;
        let count = publish_batch(&transaction, &producer).await?;
        transaction.commit().await?;
        if count == 0 {
            tokio::time::sleep(POLL_PAUSE).await;
        }
    }
}

/// Publishes the oldest rows and deletes them. Returns their number.
async fn publish_batch(
    transaction: &Transaction<'_>,
    producer: &Producer,
) -> Result<usize, Failure> {
    // A second relay waits for these locks. With SKIP LOCKED it could overtake this one.
    let select = "SELECT id, dedup_key::text, address, key, body FROM outbox ORDER BY id LIMIT $1 FOR UPDATE";
    let rows = transaction.query(select, &[&BATCH_ROWS]).await?;
    let mut pending = Vec::new();
    for row in &rows {
        let message = Message::new(row.get::<_, String>("address"), row.get::<_, Vec<u8>>("body"))
            .key(row.get::<_, String>("key"))
            .dedup_key(row.get::<_, String>("dedup_key"));
        pending.push(producer.enqueue(message).await?);
    }
    for outcome in pending {
        outcome.await?;
    }
    // By id and not by range: a row with a lower id may have been committed meanwhile.
    let ids: Vec<i64> = rows.iter().map(|row| row.get("id")).collect();
    transaction.execute("DELETE FROM outbox WHERE id = ANY($1)", &[&ids]).await?;
    Ok(ids.len())
}

/// Writes the invoice for an order, unless it exists.
async fn bill(database: Arc<Client>, job: Job) -> Result<(), JobError> {
    let Some((order, apples)) = parse(&job.body) else {
        return Err(JobError::dead_letter("not an order"));
    };
    let insert = "INSERT INTO invoices (order_id, cents) VALUES ($1, $2) ON CONFLICT DO NOTHING";
    database.execute(insert, &[&order, &(i64::from(apples) * 50)]).await?;
    Ok(())
}

fn parse(body: &[u8]) -> Option<(i64, i32)> {
    let (order, apples) = std::str::from_utf8(body).ok()?.split_once(' ')?;
    Some((order.parse().ok()?, apples.parse().ok()?))
}
