//! Producers, and the receipts of their messages.

use serde::{Deserialize, Serialize};
use swarmmq_client::{Code, Error, Producer, ProducerOptions, Receipt, Schedule};
use tokio::sync::Mutex;

use crate::{
    client::ClientId,
    failure::{Failure, Result},
    message::Held,
    new_message::NewMessage,
    objects::{Id, Objects},
    values::{Millis, OrderName, set},
};

pub(crate) type ProducerId = Id<Producer>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
pub(crate) struct GivenOptions {
    in_flight: Option<usize>,
    deadline: Option<Millis>,
    order: Option<OrderName>,
    compress: Option<bool>,
    reveal_trace_context: Option<Vec<String>>,
}

/// Without a name it ends within its first step.
pub(crate) async fn open(
    objects: Objects,
    (client, name, given): (ClientId, Option<String>, GivenOptions),
) -> Result<ProducerId> {
    let mut options = ProducerOptions::default();
    options.order = given.order.map(|it| it.0);
    set(&mut options.in_flight, given.in_flight);
    set(&mut options.deadline, given.deadline.map(|it| it.0));
    set(&mut options.compress, given.compress);
    let client = objects.get(client)?;
    let producer = match name {
        Some(name) => client.named_producer(&name, options).await?,
        None => client.producer(options),
    };
    let revealed = given.reveal_trace_context.into_iter().flatten();
    Ok(objects.add(revealed.fold(producer, Producer::reveal_trace_context)))
}

#[derive(Serialize)]
pub(crate) struct ReceiptFields {
    id: String,
    shard: u32,
    offset: Option<u64>,
    duplicate: bool,
    deduplicated: bool,
}

impl From<Receipt> for ReceiptFields {
    fn from(Receipt { id, shard, offset, duplicate, deduplicated, .. }: Receipt) -> Self {
        let offset = offset.map(|it| it.0);
        Self { id: id.to_string(), shard: shard.0, offset, duplicate, deduplicated }
    }
}

pub(crate) async fn send(
    objects: Objects,
    (producer, message): (ProducerId, NewMessage),
) -> Result<ReceiptFields> {
    Ok(objects.get(producer)?.send(message.0).await?.into())
}

/// Returns false if the requester has gone. The address of `given` is ignored.
pub(crate) async fn reply(
    objects: Objects,
    (producer, request, given): (ProducerId, Id<Held>, NewMessage),
) -> Result<bool> {
    let request = objects.get(request).map_err(|_| Error::LeaseLost)?.reply_to();
    let why = "this message is no request; check isRequest first";
    let addressed = request.ok_or_else(|| Failure::invalid(why))?.message("");
    let mut message = given.0;
    message.address = addressed.address;
    message.headers.splice(..0, addressed.headers);
    match objects.get(producer)?.send(message).await {
        Ok(_) => Ok(true),
        Err(Error::Failed { code: Code::NoSuchAddress, .. }) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn every(
    objects: Objects,
    (producer, expression, zone, message): (ProducerId, String, String, NewMessage),
) -> Result<Id<Mutex<Schedule>>> {
    let schedule = objects.get(producer)?.every(&expression, &zone, message.0)?;
    Ok(objects.add(Mutex::new(schedule)))
}

/// Returns a warning, if there is one.
pub(crate) async fn next_tick(
    objects: Objects,
    (schedule,): (Id<Mutex<Schedule>>,),
) -> Result<Option<String>> {
    Ok(objects.get(schedule)?.lock().await.next().await?.warning())
}

pub(crate) async fn flush(objects: Objects, (producer,): (ProducerId,)) -> Result<()> {
    objects.get(producer)?.flush().await;
    Ok(())
}

/// Sends that wait for the window were called before, so they have their turn first.
pub(crate) async fn close(objects: Objects, (producer,): (ProducerId,)) -> Result<()> {
    if let Some(producer) = objects.remove(producer) {
        producer.flush().await;
        Producer::clone(&producer).close().await;
    }
    Ok(())
}
