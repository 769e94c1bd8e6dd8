//! The schedules that the cluster keeps.

use serde::{Deserialize, Serialize};
use swarmmq_client::{NewSchedule, ScheduleInfo};

use crate::{
    client::ClientId,
    failure::Result,
    new_message::{NewMessage, Template},
    objects::Objects,
    producer::ReceiptFields,
    values::{Cron, Millis, set},
};

/// A client, and the address and the name of a schedule.
type Named = (ClientId, String, String);

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
pub(crate) struct ScheduleOptions {
    zone: Option<String>,
    catch_up: Option<Millis>,
    skip_overlap: Option<bool>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ScheduleFields {
    address: String,
    name: Option<String>,
    expression: String,
    zone: String,
    catch_up: Millis,
    skip_overlap: bool,
    state: &'static str,
    sender: Option<String>,
    last: Option<u64>,
    next: u64,
    skipped: u64,
    missed_at: Option<u64>,
}

impl From<ScheduleInfo> for ScheduleFields {
    fn from(info: ScheduleInfo) -> Self {
        Self {
            address: info.address.to_string(),
            name: info.name,
            expression: info.rules.expression,
            zone: info.rules.zone,
            catch_up: Millis(info.rules.catch_up),
            skip_overlap: info.rules.skips_overlap,
            state: info.state.name(),
            sender: info.sender.map(|it| it.to_string()),
            last: info.last.map(|it| it.0),
            next: info.next.0,
            skipped: info.skipped,
            missed_at: info.missed_at.map(|it| it.0),
        }
    }
}

pub(crate) async fn store(
    objects: Objects,
    arguments: (ClientId, String, Cron, NewMessage, ScheduleOptions),
) -> Result<ScheduleFields> {
    let (client, name, expression, message, options) = arguments;
    let mut schedule = NewSchedule::new(name, expression.0, message.0);
    set(&mut schedule.rules.zone, options.zone);
    set(&mut schedule.rules.catch_up, options.catch_up.map(|it| it.0));
    set(&mut schedule.rules.skips_overlap, options.skip_overlap);
    Ok(objects.get(client)?.set_schedule(&schedule).await?.into())
}

pub(crate) async fn list(
    objects: Objects,
    (client, address): (ClientId, Option<String>),
) -> Result<Vec<ScheduleFields>> {
    let all = objects.get(client)?.schedules(address.as_deref()).await?;
    Ok(all.into_iter().map(ScheduleFields::from).collect())
}

pub(crate) async fn message(objects: Objects, (client, address, name): Named) -> Result<Template> {
    Ok(objects.get(client)?.schedule(&address, &name).await?.message.into())
}

pub(crate) async fn run(objects: Objects, (client, address, name): Named) -> Result<ReceiptFields> {
    Ok(objects.get(client)?.run_schedule(&address, &name).await?.into())
}

pub(crate) async fn pause(objects: Objects, (client, address, name): Named) -> Result<()> {
    Ok(objects.get(client)?.pause_schedule(&address, &name).await?)
}

pub(crate) async fn resume(objects: Objects, (client, address, name): Named) -> Result<()> {
    Ok(objects.get(client)?.resume_schedule(&address, &name).await?)
}

pub(crate) async fn remove(objects: Objects, (client, address, name): Named) -> Result<()> {
    Ok(objects.get(client)?.remove_schedule(&address, &name).await?)
}
