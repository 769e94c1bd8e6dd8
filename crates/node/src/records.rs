//! Names a job, and reads its record.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use swarmmq_client::{AddressJobs, JobHandle, JobRecord, Offset, Selector, ShardId};

use crate::{
    client::ClientId,
    failure::{Failure, Result},
    message::MessageFields,
    objects::Objects,
    values::{JobIdText, Millis},
    wire::Data,
};

/// An id, or an address with a deduplication key. Shard and offset are those of a receipt.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object that names a job")]
pub(crate) struct JobName {
    id: Option<JobIdText>,
    address: Option<String>,
    dedup_key: Option<Data>,
    group: Option<String>,
    shard: Option<u32>,
    offset: Option<u64>,
}

impl JobName {
    fn selector(&self) -> Result<Selector> {
        match (&self.id, &self.address, &self.dedup_key) {
            (Some(id), _, None) => Ok(Selector::Id(id.0)),
            (None, Some(address), Some(key)) => Ok(Selector::Name(address.clone(), key.0.clone())),
            _ => Err(Failure::invalid("give either the id of a job, or an address and a dedupKey")),
        }
    }

    fn handle(self, objects: &Objects, client: ClientId) -> Result<JobHandle> {
        let mut handle = objects.get(client)?.job(self.selector()?);
        if let Some(address) = self.address {
            handle = handle.at(address);
        }
        if let Some(group) = self.group {
            handle = handle.group(group);
        }
        if let Some(shard) = self.shard {
            handle = handle.stored_at(ShardId(shard), self.offset.map(Offset));
        }
        Ok(handle)
    }
}

/// When a record is returned.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Until {
    Now,
    Ended,
    /// It no longer has this version. That is text, because no number of JavaScript can hold it.
    Changed(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
pub(crate) struct RecordOptions {
    with_message: Option<bool>,
}

pub(crate) async fn record(
    objects: Objects,
    (client, name, until, options): (ClientId, JobName, Until, RecordOptions),
) -> Result<Option<RecordFields>> {
    let mut job = name.handle(&objects, client)?;
    if options.with_message == Some(true) {
        job = job.with_message();
    }
    let record = match until {
        Until::Now => job.record().await?,
        Until::Ended => job.wait().await?,
        Until::Changed(version) => {
            let version = version.parse().map_err(|_| Failure::invalid("expected a record"))?;
            job.changed_from(version).await?
        }
    };
    Ok(record.map(RecordFields::from))
}

pub(crate) async fn result(
    objects: Objects,
    (client, name): (ClientId, JobName),
) -> Result<Option<Data>> {
    Ok(name.handle(&objects, client)?.result().await?.map(Data))
}

pub(crate) async fn cancel_job(
    objects: Objects,
    (client, name): (ClientId, JobName),
) -> Result<&'static str> {
    Ok(objects.get(client)?.cancel_job(name.selector()?).await?.status())
}

pub(crate) async fn cancel_message(
    objects: Objects,
    (client, name): (ClientId, JobName),
) -> Result<&'static str> {
    Ok(objects.get(client)?.cancel_message(name.selector()?).await?.status())
}

pub(crate) async fn run_message(
    objects: Objects,
    (client, name): (ClientId, JobName),
) -> Result<&'static str> {
    Ok(objects.get(client)?.run_message(name.selector()?).await?.status())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RecordFields {
    id: String,
    address: String,
    group: Option<String>,
    state: &'static str,
    has_ended: bool,
    failures: u32,
    attempts: Vec<(u64, String)>,
    redrives: u32,
    steps: u32,
    batch: Option<String>,
    due_at: Option<u64>,
    ended_at: Option<u64>,
    kept_until: Option<u64>,
    progress: Option<Data>,
    result: Option<Data>,
    message: Option<MessageFields>,
    version: String,
}

impl From<JobRecord> for RecordFields {
    fn from(record: JobRecord) -> Self {
        let JobRecord { address, info, progress, result, message, version, .. } = record;
        Self {
            id: info.id.to_string(),
            address,
            group: info.group.map(|it| it.to_string()),
            state: info.state.name(),
            has_ended: info.state.has_ended(),
            failures: info.failures,
            attempts: info.attempts.into_iter().map(|it| (it.at.0, it.reason)).collect(),
            redrives: info.redrives,
            steps: info.steps,
            batch: info.batch.map(|it| it.to_string()),
            due_at: info.due_at.map(|it| it.0),
            ended_at: info.ended_at.map(|it| it.0),
            kept_until: info.kept_until.map(|it| it.0),
            progress: progress.map(Data),
            result: result.map(Data),
            message: message.as_ref().map(MessageFields::seen),
            version: version.to_string(),
        }
    }
}

pub(crate) async fn keep(
    objects: Objects,
    (client, address, time): (ClientId, String, Millis),
) -> Result<()> {
    Ok(objects.get(client)?.keep_records(&address, time.0).await?)
}

pub(crate) async fn kept(
    objects: Objects,
    (client,): (ClientId,),
) -> Result<BTreeMap<String, Millis>> {
    let all = objects.get(client)?.kept_records().await?;
    Ok(all.into_iter().map(|(address, time)| (address.to_string(), Millis(time))).collect())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AddressJobFields {
    keep: Millis,
    records: u64,
    begun: u64,
    in_batches: u64,
    successors: u64,
    incoming: u64,
    schedules: u64,
}

pub(crate) async fn address_jobs(
    objects: Objects,
    (client, address): (ClientId, String),
) -> Result<AddressJobFields> {
    let AddressJobs { keep_s, records, begun, in_batches, successors, incoming, schedules } =
        objects.get(client)?.address_jobs(&address).await?;
    let keep = Millis(Duration::from_secs(keep_s.into()));
    Ok(AddressJobFields { keep, records, begun, in_batches, successors, incoming, schedules })
}
