//! The table of a schedule in a file, and the schedule that it stands for.

use std::{collections::BTreeMap, fmt, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};
use swarmmq_admin::{job::ScheduleRules, timetable::Timetable};
use swarmmq_protocol::{
    delivery::{DeliveryOptions, Priority},
    job::{JobOptions, keep_seconds},
    limits::CATCH_UP,
    time::format_duration,
};

use crate::values::retention;

/// The zone of a table that names none.
pub(crate) const DEFAULT_ZONE: &str = "UTC";

/// What each tick of a schedule stores.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Template {
    /// Its key.
    pub key: Option<Vec<u8>>,
    /// Its headers. A file gives them no order.
    pub headers: BTreeMap<String, Vec<u8>>,
    /// Its body.
    pub body: Vec<u8>,
    /// Its time to live, its priority and its options as a job.
    pub delivery: DeliveryOptions,
}

impl fmt::Debug for Template {
    /// Leaves out what is encrypted, so that it stays out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Template").field("delivery", &self.delivery).finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ScheduleDefinition {
    cron: Option<String>,
    time_zone: Option<String>,
    catch_up: Option<String>,
    skip_overlap: bool,
    /// `None`: it stays as it is.
    pub(crate) paused: Option<bool>,

    // The rest is its message.
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<Content>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Content>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    priority: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keep: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempts: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backoff: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backoff_max: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, Content>,
}

/// Bytes, as a file has them.
#[derive(Clone, Deserialize, PartialEq, Serialize)]
#[serde(untagged, deny_unknown_fields, expecting = "give text, or { base64 = \"...\" }")]
enum Content {
    Text(String),
    Binary { base64: String },
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl Content {
    /// Text with a line break before a `#` could pass for the first or last line of an export.
    fn of(bytes: &[u8]) -> Self {
        match str::from_utf8(bytes) {
            Ok(text) if !text.starts_with('#') && !text.contains("\n#") => {
                Self::Text(text.to_owned())
            }
            _ => Self::Binary { base64: BASE64_STANDARD.encode(bytes) },
        }
    }

    fn bytes(&self, name: &str) -> Result<Vec<u8>, String> {
        match self {
            Self::Text(text) => Ok(text.clone().into_bytes()),
            Self::Binary { base64 } => {
                BASE64_STANDARD.decode(base64).map_err(|_| format!("{name} is no base64"))
            }
        }
    }
}

impl ScheduleDefinition {
    /// The table of an export. It has a message only with a `template`.
    pub(crate) fn of(rules: &ScheduleRules, is_paused: bool, template: Option<&Template>) -> Self {
        let table = Self {
            cron: Some(rules.expression.clone()),
            time_zone: Some(rules.zone.clone()),
            catch_up: Some(format_duration(rules.catch_up)),
            skip_overlap: rules.skips_overlap,
            paused: Some(is_paused),
            ..Self::default()
        };
        let Some(Template { key, headers, body, delivery }) = template else { return table };
        let DeliveryOptions { ttl, priority, job, .. } = *delivery;
        let time = |time: Duration| (!time.is_zero()).then(|| format_duration(time));
        Self {
            body: Some(Content::of(body)),
            key: key.as_deref().map(Content::of),
            ttl: ttl.map(format_duration),
            priority: (priority != Priority::Normal).then(|| priority.text().to_owned()),
            keep: time(job.keep()),
            attempts: Some(job.attempts_max).filter(|count| *count > 0),
            backoff: time(Duration::from_millis(job.backoff_first_ms.into())),
            backoff_max: time(Duration::from_millis(job.backoff_max_ms.into())),
            headers: headers.iter().map(|(name, it)| (name.clone(), Content::of(it))).collect(),
            ..table
        }
    }

    /// When it ticks. `Err`: what is wrong with it.
    pub(crate) fn rules(&self) -> Result<ScheduleRules, String> {
        let expression = self.cron.clone().ok_or("it lacks the line `cron`")?;
        let zone = self.time_zone.as_deref().unwrap_or(DEFAULT_ZONE).to_owned();
        Timetable::new(&expression, &zone).map_err(|error| error.0)?;
        let catch_up = time("catch-up", self.catch_up.as_deref())?.unwrap_or(CATCH_UP);
        Ok(ScheduleRules { expression, zone, catch_up, skips_overlap: self.skip_overlap })
    }

    /// Its message. `None`: the table says nothing about that.
    pub(crate) fn template(&self) -> Result<Option<Template>, String> {
        let delivery = self.delivery()?;
        let Some(body) = &self.body else {
            if self.key.is_some() || !self.headers.is_empty() || !delivery.is_default() {
                return Err("it has a part of a message, but no `body`".to_owned());
            }
            return Ok(None);
        };
        let header = |(name, it): (&String, &Content)| Ok((name.clone(), it.bytes("a header")?));
        Ok(Some(Template {
            key: self.key.as_ref().map(|key| key.bytes("its key")).transpose()?,
            headers: self.headers.iter().map(header).collect::<Result<_, String>>()?,
            body: body.bytes("its body")?,
            delivery,
        }))
    }

    fn delivery(&self) -> Result<DeliveryOptions, String> {
        let millis = |name: &str, text: &Option<String>| {
            let time = time(name, text.as_deref())?.unwrap_or_default();
            Ok::<_, String>(u32::try_from(time.as_millis()).unwrap_or(u32::MAX))
        };
        let priority = self.priority.as_deref().map(|text| {
            Priority::parse(text)
                .ok_or_else(|| format!("priority = {text}: give high, normal or low"))
        });
        Ok(DeliveryOptions {
            ttl: time("ttl", self.ttl.as_deref())?,
            priority: priority.transpose()?.unwrap_or_default(),
            job: JobOptions {
                keep_s: time("keep", self.keep.as_deref())?.map_or(0, keep_seconds),
                attempts_max: self.attempts.unwrap_or_default(),
                backoff_first_ms: millis("backoff", &self.backoff)?,
                backoff_max_ms: millis("backoff-max", &self.backoff_max)?,
                ..JobOptions::NONE
            },
            ..DeliveryOptions::default()
        })
    }
}

fn time(name: &str, text: Option<&str>) -> Result<Option<Duration>, String> {
    text.map(|text| retention(text).map_err(|why| format!("{name}: {why}"))).transpose()
}
