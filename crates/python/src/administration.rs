//! The settings of an address from Python, and the views of addresses and the cluster for it.

use std::{collections::BTreeMap, time::Duration};

use pyo3::{prelude::*, types::PyDict};
use swarmmq_client::{AddressInfo, AddressOptions, ClusterStatus};

use crate::arguments::{duration, each_option};

pub(crate) fn address_options(given: &Bound<'_, PyDict>) -> PyResult<AddressOptions> {
    let mut options = AddressOptions::default();
    each_option(given, |name, value| {
        match name {
            "min_age" => options.min_age = Some(duration(value)?),
            "attempts_max" => options.attempts_max = Some(value.extract()?),
            "lease" => options.lease = Some(duration(value)?),
            "backlog_bytes_max" => options.backlog_bytes_max = Some(value.extract()?),
            "dedup_window" => options.dedup_window = Some(duration(value)?),
            "delay" => options.delay = Some(duration(value)?),
            "max_age" => options.max_age = Some(duration(value)?),
            "dead_letters_expired" => options.dead_letters_expired = Some(value.extract()?),
            "backoff_first" => options.backoff_first = Some(duration(value)?),
            "backoff_max" => options.backoff_max = Some(duration(value)?),
            "expire_after" => options.expire_after = Some(duration(value)?),
            "message_bytes_max" => options.message_bytes_max = Some(value.extract()?),
            "shards" => options.shards = Some(value.extract()?),
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    Ok(options)
}

/// These structs become dictionaries with the fields of the classes in `swarmmq/records.py`.
#[derive(Clone, IntoPyObject)]
pub(crate) struct AddressFields {
    order: &'static str,
    options: BTreeMap<&'static str, Setting>,
    messages: u64,
    delayed: u64,
    bytes: u64,
    groups: BTreeMap<String, GroupFields>,
}

#[derive(Clone, IntoPyObject)]
enum Setting {
    Seconds(f64),
    Number(u64),
    Switch(bool),
}

#[derive(Clone, IntoPyObject)]
struct GroupFields {
    lag_messages: u64,
    lag_seconds: f64,
    leased: u64,
    dead_lettered: u64,
    consumers: u64,
}

impl From<AddressInfo> for AddressFields {
    fn from(
        AddressInfo { order, options, messages, delayed, bytes, groups, .. }: AddressInfo,
    ) -> Self {
        let groups = groups.into_iter().map(|group| {
            let fields = GroupFields {
                lag_messages: group.lag_messages,
                lag_seconds: group.lag.as_secs_f64(),
                leased: group.leased,
                dead_lettered: group.dead_lettered,
                consumers: group.consumers,
            };
            (group.name, fields)
        });
        let (order, options) = (order.text(), settings(&options));
        Self { order, options, messages, delayed, bytes, groups: groups.collect() }
    }
}

fn settings(options: &AddressOptions) -> BTreeMap<&'static str, Setting> {
    let seconds = |value: Option<Duration>| value.map(|it| Setting::Seconds(it.as_secs_f64()));
    let all = [
        ("min_age", seconds(options.min_age)),
        ("attempts_max", options.attempts_max.map(u64::from).map(Setting::Number)),
        ("lease", seconds(options.lease)),
        ("backlog_bytes_max", options.backlog_bytes_max.map(Setting::Number)),
        ("dedup_window", seconds(options.dedup_window)),
        ("delay", seconds(options.delay)),
        ("max_age", seconds(options.max_age)),
        ("dead_letters_expired", options.dead_letters_expired.map(Setting::Switch)),
        ("backoff_first", seconds(options.backoff_first)),
        ("backoff_max", seconds(options.backoff_max)),
        ("expire_after", seconds(options.expire_after)),
        ("message_bytes_max", options.message_bytes_max.map(Setting::Number)),
        ("shards", options.shards.map(u64::from).map(Setting::Number)),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

#[derive(Clone, IntoPyObject)]
pub(crate) struct StatusFields {
    state: &'static str,
    problems: Vec<(&'static str, String, String, String)>,
}

impl From<ClusterStatus> for StatusFields {
    fn from(status: ClusterStatus) -> Self {
        let problems =
            status.problems.into_iter().map(|it| (it.kind, it.what, it.meaning, it.action));
        Self { state: status.state.name(), problems: problems.collect() }
    }
}
