//! Addresses, groups, dead letters and the status of the cluster.

use std::{collections::BTreeMap, time::UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use swarmmq_client::{
    AddressOptions, DeadLetterFilter, Error, GroupName, Order, WallTime, admin::rate::Rate,
    group::ControlChange,
};

use crate::{
    client::{ClientId, StartOptions},
    failure::{Failure, Result},
    objects::Objects,
    values::{Millis, OrderName, Start},
};

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
pub(crate) struct Settings {
    min_age: Option<Millis>,
    attempts_max: Option<u32>,
    lease: Option<Millis>,
    backlog_bytes_max: Option<u64>,
    dedup_window: Option<Millis>,
    delay: Option<Millis>,
    max_age: Option<Millis>,
    dead_letters_expired: Option<bool>,
    backoff_first: Option<Millis>,
    backoff_max: Option<Millis>,
    expire_after: Option<Millis>,
    message_bytes_max: Option<u64>,
    shards: Option<u32>,
}

/// Converts between [`Settings`] and [`AddressOptions`], whose fields have the same names.
macro_rules! convert_settings {
    (durations: $($duration:ident),*; others: $($other:ident),*) => {
        impl From<Settings> for AddressOptions {
            fn from(settings: Settings) -> Self {
                let mut options = Self::default();
                $(options.$duration = settings.$duration.map(|it| it.0);)*
                $(options.$other = settings.$other;)*
                options
            }
        }

        impl From<AddressOptions> for Settings {
            fn from(options: AddressOptions) -> Self {
                Self { $($duration: options.$duration.map(Millis),)* $($other: options.$other,)* }
            }
        }
    };
}

convert_settings!(
    durations: min_age, lease, dedup_window, delay, max_age, backoff_first, backoff_max, expire_after;
    others: attempts_max, backlog_bytes_max, dead_letters_expired, message_bytes_max, shards
);

pub(crate) async fn create_address(
    objects: Objects,
    (client, address, order, settings): (ClientId, String, Option<OrderName>, Settings),
) -> Result<()> {
    let order = order.map_or(Order::Total, |it| it.0);
    Ok(objects.get(client)?.create_address(&address, order, settings.into()).await?)
}

pub(crate) async fn ensure_address(
    objects: Objects,
    (client, address, order): (ClientId, String, Option<OrderName>),
) -> Result<()> {
    Ok(objects.get(client)?.ensure_address(&address, order.map(|it| it.0)).await?)
}

pub(crate) async fn update_address(
    objects: Objects,
    (client, address, discard, settings): (ClientId, String, bool, Settings),
) -> Result<()> {
    let options = AddressOptions::from(settings).discard(discard);
    Ok(objects.get(client)?.update_address(&address, options).await?)
}

pub(crate) async fn create_group(
    objects: Objects,
    (client, address, group, options): (ClientId, String, String, StartOptions),
) -> Result<()> {
    let start = options.start.map(|it| it.0);
    Ok(objects.get(client)?.create_group(&address, &group, start).await?)
}

pub(crate) async fn pause_group(
    objects: Objects,
    (client, address, group, options): (ClientId, String, String, PauseOptions),
) -> Result<()> {
    Ok(objects.get(client)?.pause_group(&address, &group, options.duration.map(|it| it.0)).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with options")]
pub(crate) struct PauseOptions {
    duration: Option<Millis>,
}

pub(crate) async fn resume_group(
    objects: Objects,
    (client, address, group): (ClientId, String, String),
) -> Result<()> {
    Ok(objects.get(client)?.resume_group(&address, &group).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
pub(crate) struct Limits {
    per_key: Option<u32>,
    rate: Option<GivenRate>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with count and per")]
struct GivenRate {
    count: u32,
    per: Millis,
}

pub(crate) async fn limit_group(
    objects: Objects,
    (client, address, group, limits): (ClientId, String, String, Limits),
) -> Result<()> {
    let rate = limits.rate.map(|it| Rate::new(it.count, it.per.0).check());
    let rate_limit = rate.transpose().map_err(Failure::invalid)?;
    let change = ControlChange { key_limit: limits.per_key, rate_limit, ..Default::default() };
    Ok(objects.get(client)?.control_group(&address, &group, change).await?)
}

pub(crate) async fn addresses(objects: Objects, (client,): (ClientId,)) -> Result<Vec<String>> {
    Ok(objects.get(client)?.addresses().await?)
}

#[derive(Serialize)]
pub(crate) struct AddressFields {
    order: &'static str,
    options: Settings,
    messages: u64,
    delayed: u64,
    bytes: u64,
    groups: BTreeMap<String, GroupFields>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct GroupFields {
    lag_messages: u64,
    lag: Millis,
    leased: u64,
    dead_lettered: u64,
    is_paused: bool,
    consumers: u64,
}

pub(crate) async fn address_info(
    objects: Objects,
    (client, address): (ClientId, String),
) -> Result<AddressFields> {
    let info = objects.get(client)?.address_info(&address).await?;
    let now = WallTime(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64);
    let groups = info.groups.into_iter().map(|group| {
        let fields = GroupFields {
            lag_messages: group.lag_messages,
            lag: Millis(group.lag),
            leased: group.leased,
            dead_lettered: group.dead_lettered,
            is_paused: group.controls.is_paused(now),
            consumers: group.consumers,
        };
        (group.name, fields)
    });
    Ok(AddressFields {
        order: info.order.text(),
        options: info.options.into(),
        messages: info.messages,
        delayed: info.delayed,
        bytes: info.bytes,
        groups: groups.collect(),
    })
}

#[derive(Serialize)]
pub(crate) struct StatusFields {
    state: &'static str,
    problems: Vec<ProblemFields>,
}

#[derive(Serialize)]
struct ProblemFields {
    kind: &'static str,
    what: String,
    meaning: String,
    action: String,
}

pub(crate) async fn status(objects: Objects, (client,): (ClientId,)) -> Result<StatusFields> {
    let status = objects.get(client)?.status().await?;
    let problems = status.problems.into_iter().map(|it| ProblemFields {
        kind: it.kind,
        what: it.what,
        meaning: it.meaning,
        action: it.action,
    });
    Ok(StatusFields { state: status.state.name(), problems: problems.collect() })
}

/// A change that can delete messages.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Change {
    PurgeAddress,
    RemoveAddress,
    RemoveGroup { group: String },
    SeekGroup { group: String, start: Start },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
pub(crate) struct DeleteOptions {
    dry_run: Option<bool>,
}

pub(crate) async fn delete(
    objects: Objects,
    (client, address, change, options): (ClientId, String, Change, DeleteOptions),
) -> Result<Option<u64>> {
    let client = objects.get(client)?;
    let deletion = match change {
        Change::PurgeAddress => client.purge_address(&address),
        Change::RemoveAddress => client.remove_address(&address),
        Change::RemoveGroup { group } => client.remove_group(&address, &group),
        Change::SeekGroup { group, start } => client.seek_group(&address, &group, start.0),
    }?;
    if options.dry_run == Some(true) {
        return Ok(Some(deletion.count().await?));
    }
    Ok(deletion.execute().await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with options")]
pub(crate) struct RedriveOptions {
    group: Option<String>,
    reason: Option<String>,
}

#[derive(Serialize)]
pub(crate) struct RedrivenFields {
    moved: u64,
    stayed: u64,
}

pub(crate) async fn redrive(
    objects: Objects,
    (client, address, options): (ClientId, String, RedriveOptions),
) -> Result<RedrivenFields> {
    let mut filter = DeadLetterFilter { reason: options.reason, ..DeadLetterFilter::default() };
    if let Some(given) = options.group {
        let group = GroupName::parse(&given).map_err(|error| Error::Name { given, error })?;
        filter.group = Some(group);
    }
    let redriven = objects.get(client)?.redrive_all(&address, filter).await?;
    Ok(RedrivenFields { moved: redriven.moved, stayed: redriven.stayed })
}
