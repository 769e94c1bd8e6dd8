//! The format of a dump: one message with its state, as one line of JSON.
//!
//! Lines of `recv --json`, and lines with only a body, are read too. All fields are listed in
//! docs/guides/dump-and-load.md.

use std::{collections::BTreeSet, fmt, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{IgnoredAny, MapAccess, Visitor},
};
use serde_json::value::RawValue;
use swarmmq_admin::transfer::{GivenUp, REASON_BYTES_MAX};
use swarmmq_client::{
    Address, DeliveryOptions, Due, GroupName, JobOptions, Order, Priority, WallTime, parse_rfc3339,
    rfc3339,
};
use swarmmq_protocol::{
    job::keep_seconds,
    limits::{KEY_BYTES_MAX, USER_HEADERS_BYTES_MAX, USER_HEADERS_MAX},
};

/// A message with its state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Where it was stored.
    pub address: Option<Address>,
    /// The order of that address.
    pub order: Option<Order>,
    /// Its id there.
    pub id: Option<String>,
    /// The principal that has sent it.
    pub sender: Option<String>,
    /// When that was, by the clock of the sender.
    pub published_at: Option<WallTime>,
    /// Its key.
    pub key: Option<Bytes>,
    /// Its headers, in their order.
    pub headers: Vec<(String, Bytes)>,
    /// Its body.
    pub body: Bytes,
    /// Its priority.
    pub priority: Priority,
    /// `None`: it is ready. Only a time is written.
    pub due: Option<Due>,
    /// End of its time to live.
    pub expires_at: Option<WallTime>,
    /// Its time to live from the load. It is never written.
    pub ttl: Option<Duration>,
    /// Its own time to keep, attempts and back-off. A line has none of the other options.
    pub job: JobOptions,
    /// The groups that still need it.
    pub groups: Vec<GroupName>,
    /// The groups that do not.
    pub settled_by: Vec<GroupName>,
    /// Set for a dead letter.
    pub given_up: Option<GivenUp>,
}

/// A line as JSON has it. `Body` is text for writing, and any JSON for reading.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object such as {\"body\": \"text\"}")]
struct Line<Body> {
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    order: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sender: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    published_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    priority: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    due_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keep_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempts_max: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backoff_ms: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backoff_max_ms: Option<u32>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    groups: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    settled_by: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dead_letter: Option<DeadLetter>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers: Option<Headers>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<Body>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_base64: Option<String>,

    // Only `recv --json` writes the rest.
    #[serde(skip_serializing)]
    delay_ms: Option<u64>,
    #[serde(skip_serializing)]
    ttl_ms: Option<u64>,
    #[serde(skip_serializing)]
    attempt: Option<u32>,
    #[serde(skip_serializing, rename = "shard")]
    _shard: Option<IgnoredAny>,
    #[serde(skip_serializing, rename = "offset")]
    _offset: Option<IgnoredAny>,
    #[serde(skip_serializing, rename = "position")]
    _position: Option<IgnoredAny>,
    #[serde(skip_serializing, rename = "redelivered")]
    _redelivered: Option<IgnoredAny>,
    #[serde(skip_serializing, rename = "dead_reason")]
    _dead_reason: Option<IgnoredAny>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct DeadLetter {
    group: String,
    reason: String,
    #[serde(default)]
    attempts: u32,
}

/// An object that keeps the order of its names.
struct Headers(Vec<(String, HeaderValue)>);

#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "the value of a header must be text, or {\"base64\": TEXT}")]
enum HeaderValue {
    Text(String),
    Binary { base64: String },
}

impl Record {
    /// Appends its line, with a line feed.
    pub fn write(&self, out: &mut Vec<u8>) {
        let key_text = self.key.as_deref().and_then(|key| str::from_utf8(key).ok());
        let binary_key = self.key.as_ref().filter(|_| key_text.is_none());
        let body_text = str::from_utf8(&self.body).ok();
        let names = |groups: &[GroupName]| groups.iter().map(ToString::to_string).collect();
        let given = |number: u32| (number > 0).then_some(number);
        let line = Line {
            address: self.address.as_ref().map(ToString::to_string),
            order: self.order.map(|order| order.text().to_owned()),
            id: self.id.clone(),
            sender: self.sender.clone(),
            published_at: self.published_at.map(rfc3339),
            priority: (self.priority != Priority::Normal).then(|| self.priority.text().to_owned()),
            due_at: self.due_at().map(rfc3339),
            expires_at: self.expires_at.map(rfc3339),
            keep_ms: given(self.job.keep_s).map(|seconds| u64::from(seconds) * 1000),
            attempts_max: given(self.job.attempts_max),
            backoff_ms: given(self.job.backoff_first_ms),
            backoff_max_ms: given(self.job.backoff_max_ms),
            groups: names(&self.groups),
            settled_by: names(&self.settled_by),
            dead_letter: self.given_up.as_ref().map(|given_up| DeadLetter {
                group: given_up.group.to_string(),
                reason: given_up.reason.clone(),
                attempts: given_up.attempts,
            }),
            key: key_text.map(str::to_owned),
            key_base64: binary_key.map(|key| BASE64_STANDARD.encode(key)),
            headers: (!self.headers.is_empty()).then(|| Headers::of(&self.headers)),
            body: body_text,
            body_base64: body_text.is_none().then(|| BASE64_STANDARD.encode(&self.body)),
            delay_ms: None,
            ttl_ms: None,
            attempt: None,
            _shard: None,
            _offset: None,
            _position: None,
            _redelivered: None,
            _dead_reason: None,
        };
        serde_json::to_writer(&mut *out, &line).expect("plain fields can be written to memory");
        out.push(b'\n');
    }

    /// Reads a line. `Err`: what is wrong with it.
    pub fn read(text: &[u8]) -> Result<Self, String> {
        // The library would also take the fields as a list.
        if !text.trim_ascii_start().starts_with(b"{") {
            return Err("it is no JSON object such as {\"body\": \"text\"}".to_owned());
        }
        let line: Line<&RawValue> = serde_json::from_slice(text).map_err(explain)?;
        let published_at = time("published_at", line.published_at)?;
        let due = match (time("due_at", line.due_at)?, line.delay_ms.map(Duration::from_millis)) {
            // A consumer has had it, so its delay is over.
            _ if line.attempt > Some(0) => None,
            (Some(_), Some(_)) => return Err("it has both due_at and delay_ms".to_owned()),
            (Some(at), None) => Some(Due::At(at)),
            (None, Some(delay)) => {
                Some(published_at.map_or(Due::After(delay), |at| Due::At(at.plus(delay))))
            }
            (None, None) => None,
        };
        let address = |name: String| Address::parse(&name).map_err(|it| format!("address: {it}"));
        let body = line.body.map(body_of).transpose()?;
        let record = Self {
            address: line.address.map(address).transpose()?,
            order: parsed(line.order, Order::parse, "order must be total, key or none")?,
            id: line.id,
            sender: line.sender,
            published_at,
            key: bytes("key", line.key, line.key_base64)?,
            headers: line.headers.map(Headers::decode).transpose()?.unwrap_or_default(),
            body: bytes("body", body, line.body_base64)?.ok_or("it has no body")?,
            priority: parsed(
                line.priority,
                Priority::parse,
                "priority must be high, normal or low",
            )?
            .unwrap_or_default(),
            due,
            expires_at: time("expires_at", line.expires_at)?,
            ttl: line.ttl_ms.map(Duration::from_millis),
            job: JobOptions {
                keep_s: line.keep_ms.map(Duration::from_millis).map_or(0, keep_seconds),
                attempts_max: line.attempts_max.unwrap_or_default(),
                backoff_first_ms: line.backoff_ms.unwrap_or_default(),
                backoff_max_ms: line.backoff_max_ms.unwrap_or_default(),
                ..JobOptions::NONE
            },
            groups: line.groups.iter().map(|name| group(name)).collect::<Result<_, _>>()?,
            settled_by: line.settled_by.iter().map(|name| group(name)).collect::<Result<_, _>>()?,
            given_up: line.dead_letter.map(DeadLetter::decode).transpose()?,
        };
        record.check_content()?;
        record.check_state()?;
        let options = DeliveryOptions { job: record.job, ..DeliveryOptions::default() };
        options.check(Order::None).map_err(|error| error.to_string())?;
        Ok(record)
    }

    /// Bytes of body and headers, as the limit of an address counts them.
    pub(crate) fn bytes(&self) -> usize {
        self.body.len() + header_bytes(&self.headers)
    }

    /// Whether some groups must not get it.
    pub(crate) fn is_restricted(&self) -> bool {
        self.given_up.is_some() || !self.settled_by.is_empty()
    }

    fn due_at(&self) -> Option<WallTime> {
        if let Some(Due::At(at)) = self.due { Some(at) } else { None }
    }

    fn check_content(&self) -> Result<(), String> {
        if self.key.as_ref().is_some_and(|key| key.len() > KEY_BYTES_MAX) {
            return Err(format!("its key has more than {KEY_BYTES_MAX} bytes"));
        }
        if !headers_fit(&self.headers) {
            return Err(format!(
                "it has more than {USER_HEADERS_MAX} headers, or more than {USER_HEADERS_BYTES_MAX} bytes in them"
            ));
        }
        let mut names = BTreeSet::new();
        if !self.headers.iter().all(|(name, _)| !name.is_empty() && names.insert(name)) {
            return Err("the name of a header is empty, or comes twice".to_owned());
        }
        Ok(())
    }

    fn check_state(&self) -> Result<(), &'static str> {
        if self.due.is_some() && self.is_restricted() {
            Err("a delayed message is for all groups, so it has no settled_by or dead_letter")
        } else if self.given_up.is_some() && !self.groups.is_empty() {
            Err("no group gets a dead letter, so it has no groups")
        } else if self.groups.iter().any(|group| self.settled_by.contains(group)) {
            Err("a group is in both groups and settled_by")
        } else if self.expires_at.is_some() && self.ttl.is_some() {
            Err("it has both expires_at and ttl_ms")
        } else {
            Ok(())
        }
    }
}

pub(crate) fn header_bytes(headers: &[(String, Bytes)]) -> usize {
    headers.iter().map(|(name, value)| name.len() + value.len()).sum()
}

pub(crate) fn headers_fit(headers: &[(String, Bytes)]) -> bool {
    headers.len() <= USER_HEADERS_MAX && header_bytes(headers) <= USER_HEADERS_BYTES_MAX
}

/// The library's message without its line number, which is always 1.
fn explain(error: serde_json::Error) -> String {
    let text = error.to_string();
    let what = text.rsplit_once(" at line ").map_or(&*text, |(what, _)| what);
    // The list of all fields would include those that are ignored.
    let what = what.split_once(", expected one of").map_or(what, |(what, _)| what);
    format!("{what} (column {})", error.column())
}

/// A string stands for its text, and any other JSON for itself.
fn body_of(json: &RawValue) -> Result<String, String> {
    if !json.get().starts_with('"') {
        return Ok(json.get().to_owned());
    }
    serde_json::from_str(json.get()).map_err(|error| format!("body: {}", explain(error)))
}

fn bytes(
    name: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(format!("it has both {name} and {name}_base64")),
        (None, Some(base64)) => decode(&base64, &format!("{name}_base64")).map(Some),
        (text, None) => Ok(text.map(Bytes::from)),
    }
}

fn decode(base64: &str, name: &str) -> Result<Bytes, String> {
    BASE64_STANDARD.decode(base64).map(Bytes::from).map_err(|_| format!("{name} is no base64"))
}

fn parsed<T>(
    text: Option<String>,
    parse: impl Fn(&str) -> Option<T>,
    rule: &str,
) -> Result<Option<T>, String> {
    text.map(|text| parse(&text).ok_or_else(|| rule.to_owned())).transpose()
}

fn time(name: &str, text: Option<String>) -> Result<Option<WallTime>, String> {
    parsed(text, parse_rfc3339, "must be a time such as 2026-01-31T12:00:00Z")
        .map_err(|rule| format!("{name} {rule}"))
}

fn group(name: &str) -> Result<GroupName, String> {
    GroupName::parse(name).map_err(|error| format!("group: {error}"))
}

impl DeadLetter {
    fn decode(self) -> Result<GivenUp, String> {
        if self.reason.len() > REASON_BYTES_MAX {
            return Err(format!("its reason has more than {REASON_BYTES_MAX} bytes"));
        }
        Ok(GivenUp { group: group(&self.group)?, reason: self.reason, attempts: self.attempts })
    }
}

impl Headers {
    fn of(headers: &[(String, Bytes)]) -> Self {
        let value_of = |value: &[u8]| match str::from_utf8(value) {
            Ok(text) => HeaderValue::Text(text.to_owned()),
            Err(_) => HeaderValue::Binary { base64: BASE64_STANDARD.encode(value) },
        };
        Self(headers.iter().map(|(name, value)| (name.clone(), value_of(value))).collect())
    }

    fn decode(self) -> Result<Vec<(String, Bytes)>, String> {
        let one = |(name, value)| match value {
            HeaderValue::Text(text) => Ok((name, text.into())),
            HeaderValue::Binary { base64 } => Ok((name, decode(&base64, "the value of a header")?)),
        };
        self.0.into_iter().map(one).collect()
    }
}

impl Serialize for Headers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

impl<'de> Deserialize<'de> for Headers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Headers {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of headers")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(entry) = map.next_entry()? {
            self.0.push(entry);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Record, String> {
        Record::read(text.as_bytes())
    }

    #[test]
    fn a_line_is_written_as_it_was_read() {
        for line in [
            r#"{"body":""}"#,
            r#"{"keep_ms":60000,"attempts_max":3,"backoff_ms":5,"backoff_max_ms":70,"body":"x"}"#,
            r#"{"key_base64":"/w==","headers":{"z":"1","a":{"base64":"/w=="}},"body_base64":"AP8="}"#,
            r#"{"address":"a.b","order":"key","id":"i","sender":"s","published_at":"2026-01-31T12:00:00.001Z","priority":"low","due_at":"2026-02-01T00:00:00.000Z","expires_at":"2026-02-02T00:00:00.000Z","groups":["g"],"key":"k","body":"ä\n"}"#,
            r#"{"settled_by":["g"],"dead_letter":{"group":"g","reason":"why","attempts":3},"body":"x"}"#,
        ] {
            let mut written = Vec::new();
            read(line).unwrap().write(&mut written);
            assert_eq!(String::from_utf8(written).unwrap(), format!("{line}\n"));
        }
    }

    #[test]
    fn a_body_that_is_no_string_is_kept_as_its_json() {
        assert_eq!(read(r#"{"body": {"n": 1.10}}"#).unwrap().body, r#"{"n": 1.10}"#);
    }

    #[test]
    fn a_delay_counts_from_the_publish_and_is_over_after_a_delivery() {
        let due =
            |fields: &str| read(&format!(r#"{{"body":"","delay_ms":5{fields}}}"#)).unwrap().due;
        let published = r#","published_at":"1970-01-01T00:00:01Z""#;
        assert_eq!(due(""), Some(Due::After(Duration::from_millis(5))));
        assert_eq!(due(published), Some(Due::At(WallTime(1005))));
        assert_eq!(due(r#","attempt":1"#), None);
    }

    #[test]
    fn a_broken_line_says_what_is_wrong() {
        for (line, expected) in [
            ("hello", "no JSON object"),
            ("{}", "no body"),
            (r#"{"body":"x","attempts_max":1001}"#, "at most 1000 attempts"),
            (r#"{"body":"x"#, "EOF while parsing a string (column 10)"),
            (r#"{"body":"x","prio":1}"#, "unknown field `prio` (column"),
            (r#"{"body":"x","body_base64":"eA=="}"#, "both body and body_base64"),
            (r#"{"body_base64":"!"}"#, "body_base64 is no base64"),
            (r#"{"body":"x","headers":{"a":"1","a":"2"}}"#, "comes twice"),
            (r#"{"body":"x","headers":{"a":1}}"#, "must be text"),
            (r#"{"body":"x","due_at":"soon"}"#, "due_at must be a time"),
            (r#"{"body":"x","delay_ms":1,"settled_by":["g"]}"#, "for all groups"),
            (r#"{"body":"x","groups":["g"],"settled_by":["g"]}"#, "in both"),
        ] {
            let why = read(line).unwrap_err();
            assert!(why.contains(expected), "{line}: {why}");
        }
    }
}
