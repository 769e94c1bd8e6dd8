//! A batch that a producer fills, and the counts of a batch.

use serde::{Deserialize, Serialize};
use swarmmq_client::{BatchInfo, Error, JobBatch};
use tokio::sync::Mutex;

use crate::{
    client::ClientId,
    failure::Result,
    new_message::{CallbackMessages, NewMessage},
    objects::{Id, Objects},
    producer::ProducerId,
    values::{BatchIdText, Millis},
};

/// `None`: it is closed. Dropped before that, the batch fails.
type OpenBatch = Mutex<Option<JobBatch>>;

/// Returns the object, and the id of the batch.
pub(crate) async fn open(
    objects: Objects,
    (producer, callbacks): (ProducerId, CallbackMessages),
) -> Result<(Id<OpenBatch>, String)> {
    let batch = objects.get(producer)?.batch(callbacks.into()).await?;
    let id = batch.id().to_string();
    Ok((objects.add(Mutex::new(Some(batch))), id))
}

pub(crate) async fn send(
    objects: Objects,
    (batch, message): (Id<OpenBatch>, NewMessage),
) -> Result<()> {
    let batch = objects.get(batch)?;
    Ok(batch.lock().await.as_mut().ok_or(Error::Closed)?.send(message.0).await?)
}

pub(crate) async fn close(objects: Objects, (batch,): (Id<OpenBatch>,)) -> Result<()> {
    let batch = objects.remove(batch).ok_or(Error::Closed)?;
    let batch = batch.lock().await.take().ok_or(Error::Closed)?;
    Ok(batch.close().await.map(drop)?)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BatchFields {
    id: String,
    state: &'static str,
    has_ended: bool,
    total: Option<u64>,
    succeeded: u64,
    failed: u64,
    opened_at: u64,
    ended_at: Option<u64>,
}

impl From<BatchInfo> for BatchFields {
    fn from(info: BatchInfo) -> Self {
        Self {
            id: info.id.to_string(),
            state: info.state.name(),
            has_ended: info.state.has_ended(),
            total: info.total,
            succeeded: info.succeeded,
            failed: info.failed,
            opened_at: info.opened_at.0,
            ended_at: info.ended_at.map(|it| it.0),
        }
    }
}

pub(crate) async fn info(
    objects: Objects,
    (client, id): (ClientId, BatchIdText),
) -> Result<BatchFields> {
    Ok(objects.get(client)?.batch_info(id.0).await?.into())
}

#[derive(Deserialize)]
pub(crate) struct Wait {
    /// After this time the counts are returned as they are.
    every: Option<Millis>,
}

pub(crate) async fn wait(
    objects: Objects,
    (client, id, wait): (ClientId, BatchIdText, Wait),
) -> Result<BatchFields> {
    let client = objects.get(client)?;
    let ended = client.wait_for_batch(id.0);
    let info = match wait.every {
        None => ended.await?,
        Some(time) => match tokio::time::timeout(time.0, ended).await {
            Ok(info) => info?,
            Err(_elapsed) => client.batch_info(id.0).await?,
        },
    };
    Ok(info.into())
}
