//! Durations, times and names, as JavaScript writes them in JSON and reads them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use swarmmq_client::{
    BatchId, Bytes, LeaseReceipt, MessageId, Order, Priority, StartAt, WallTime, Zone,
    parse_duration, parse_rfc3339, position::parse_start,
};

use crate::wire::Data;

/// A century. Longer durations could overflow a clock.
const DURATION_MAX: Duration = Duration::from_hours(100 * 366 * 24);

/// Milliseconds, text as on the command line, or a `Temporal.Duration`. Written as milliseconds.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "serde_json::Value", into = "f64")]
pub(crate) struct Millis(pub(crate) Duration);

impl TryFrom<serde_json::Value> for Millis {
    type Error = String;

    fn try_from(value: serde_json::Value) -> Result<Self, String> {
        let duration = match value.as_str() {
            Some(text) => parse_duration(text).or_else(|| parse_temporal(text)),
            None => value.as_f64().and_then(|it| Duration::try_from_secs_f64(it / 1e3).ok()),
        };
        duration.filter(|it| *it <= DURATION_MAX).map(Self).ok_or_else(|| {
            format!(
                "a duration is a number of milliseconds, or like 200ms, 30s, 10m, 12h or 7d, \
                 and from 0 to 100 years, not {value}"
            )
        })
    }
}

impl From<Millis> for f64 {
    fn from(duration: Millis) -> Self {
        duration.0.as_micros() as Self / 1e3
    }
}

/// Months and years have no fixed length, and are refused.
fn parse_temporal(text: &str) -> Option<Duration> {
    let span: jiff::Span = text.starts_with('P').then(|| text.parse().ok())??;
    span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

/// Defines a value that is read from a string.
macro_rules! from_text {
    ($(#[$doc:meta])* $name:ident($type:ty), $parse:expr, $rule:expr) => {
        $(#[$doc])*
        #[derive(Deserialize)]
        #[serde(try_from = "serde_json::Value")]
        pub(crate) struct $name(pub(crate) $type);

        impl TryFrom<serde_json::Value> for $name {
            type Error = String;

            fn try_from(value: serde_json::Value) -> Result<Self, String> {
                let parsed = value.as_str().and_then($parse);
                parsed.map(Self).ok_or_else(|| format!("{}, not {value}", $rule))
            }
        }
    };
}

from_text!(
    /// A `Date` or a `Temporal.Instant`.
    Time(WallTime),
    parse_rfc3339,
    "a time is a Date or a Temporal.Instant from 1970 on"
);
from_text!(Cron(String), |text: &str| Some(text.to_owned()), "expected a cron expression");
from_text!(OrderName(Order), Order::parse, "an order is total, key or none");
from_text!(PriorityName(Priority), Priority::parse, "a priority is high, normal or low");
from_text!(ZoneName(Zone), Zone::parse, format!("a zone has {}", Zone::RULE));
from_text!(JobIdText(MessageId), MessageId::parse, "expected the id of a message");
from_text!(BatchIdText(BatchId), BatchId::parse, "the id of a batch has 32 hexadecimal digits");
from_text!(ReceiptText(LeaseReceipt), parse_receipt, "expected the receipt of a pulled message");
from_text!(Start(StartAt), parse_any_start, "a start is oldest, end, a position or a Date");

fn parse_receipt(text: &str) -> Option<LeaseReceipt> {
    text.parse().ok()
}

fn parse_any_start(text: &str) -> Option<StartAt> {
    match text {
        "oldest" => Some(StartAt::Oldest),
        "end" => Some(StartAt::End),
        _ => parse_start(text).ok().or_else(|| parse_rfc3339(text).map(StartAt::Time)),
    }
}

pub(crate) type Headers = Vec<(String, Data)>;

pub(crate) fn headers(all: &[(String, Bytes)]) -> Headers {
    all.iter().map(|(name, value)| (name.clone(), Data(value.clone()))).collect()
}

/// Replaces `field` if the program has given a value for it.
pub(crate) fn set<T>(field: &mut T, given: Option<T>) {
    if let Some(value) = given {
        *field = value;
    }
}
