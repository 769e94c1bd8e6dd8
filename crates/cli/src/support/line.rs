//! Formats a message for output: as a line of text, as its exact bytes, or as a JSON object.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;
use swarmmq_client::{Received, Seen};
use swarmmq_protocol::delivery::{DeliveryOptions, Due};

use super::{output::base64, parse};

/// Output format of `recv`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// One JSON object per line.
    Json,
    /// The body, followed by a line feed.
    Lines,
    /// Exactly the body.
    Raw,
    /// For `-n 1`: like `Lines` for text, like `Raw` for binary data.
    Single,
}

impl Format {
    /// Appends a message to `out`.
    pub(crate) fn put(self, out: &mut Vec<u8>, line: &Line<'_>, body: &[u8]) {
        if self == Self::Json {
            serde_json::to_writer(&mut *out, line).expect("plain fields can be written to memory");
        } else {
            out.extend_from_slice(body);
        }
        if self != Self::Raw && (self != Self::Single || parse::is_text(body)) {
            out.push(b'\n');
        }
    }
}

/// One message as a JSON object.
#[derive(Serialize)]
pub(crate) struct Line<'a> {
    id: String,
    address: &'a str,
    sender: &'a str,
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    headers: BTreeMap<&'a str, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_base64: Option<String>,
    shard: u32,
    offset: u64,
    position: String,
    attempt: u32,
    redelivered: bool,
    published_at: String,
    /// The times that the sender has sealed beside that one.
    #[serde(skip_serializing_if = "Option::is_none")]
    due_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "str::is_empty")]
    dead_reason: &'a str,
}

impl<'a> Line<'a> {
    fn texts(
        key: Option<&'a Bytes>,
        headers: &'a [(String, Bytes)],
        body: &'a Bytes,
        DeliveryOptions { due, ttl, .. }: DeliveryOptions,
    ) -> Self {
        let (due_at, delay) = match due {
            Some(Due::At(time)) => (Some(parse::rfc3339(time)), None),
            Some(Due::After(delay)) => (None, Some(delay)),
            None => (None, None),
        };
        let [delay_ms, ttl_ms] = [delay, ttl].map(|time| time.map(|it| it.as_millis() as u64));
        let key_text = key.map(|key| std::str::from_utf8(key).ok());
        let body_text = std::str::from_utf8(body).ok();
        Self {
            id: String::new(),
            address: "",
            sender: "",
            key: key_text.flatten().map(str::to_owned),
            key_base64: key.filter(|_| key_text == Some(None)).map(|key| base64(key)),
            headers: headers
                .iter()
                .map(|(name, value)| (name.as_str(), String::from_utf8_lossy(value).into_owned()))
                .collect(),
            body: body_text,
            body_base64: body_text.is_none().then(|| base64(body)),
            shard: 0,
            offset: 0,
            position: String::new(),
            attempt: 0,
            redelivered: false,
            published_at: String::new(),
            due_at,
            delay_ms,
            ttl_ms,
            dead_reason: "",
        }
    }

    pub(crate) fn received(message: &'a Received) -> Self {
        Self {
            id: message.id.to_string(),
            address: &message.address,
            sender: &message.sender,
            shard: message.shard.0,
            offset: message.offset.0,
            position: message.position().to_string(),
            attempt: message.attempt,
            redelivered: message.redelivered,
            published_at: parse::rfc3339(message.published_at),
            dead_reason: &message.dead_reason,
            ..Self::texts(message.key.as_ref(), &message.headers, &message.body, message.delivery)
        }
    }

    pub(crate) fn seen(message: &'a Seen) -> Self {
        Self {
            id: message.id.to_string(),
            address: &message.address,
            sender: &message.sender,
            shard: message.shard.0,
            offset: message.offset.0,
            position: message.position().to_string(),
            published_at: parse::rfc3339(message.published_at),
            dead_reason: &message.dead_reason,
            ..Self::texts(message.key.as_ref(), &message.headers, &message.body, message.delivery)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_json_has_the_documented_fields() {
        let body = Bytes::from("hello");
        let line = Line {
            id: "i".into(),
            address: "a.b",
            sender: "till",
            offset: 7,
            position: "a.b/0/7".into(),
            attempt: 1,
            published_at: "1970-01-01T00:00:00.000Z".into(),
            ..Line::texts(None, &[], &body, Default::default())
        };
        let mut out = Vec::new();
        Format::Json.put(&mut out, &line, &body);
        assert_eq!(
            String::from_utf8(out).unwrap(),
            r#"{"id":"i","address":"a.b","sender":"till","key":null,"headers":{},"body":"hello","shard":0,"offset":7,"position":"a.b/0/7","attempt":1,"redelivered":false,"published_at":"1970-01-01T00:00:00.000Z"}"#.to_owned() + "\n"
        );
    }

    #[test]
    fn bodies_and_keys_that_are_not_utf_8_are_base64() {
        let (key, body) = (Bytes::from("k"), Bytes::from_static(&[0xff, 0xfe]));
        let headers = [("h".to_owned(), Bytes::from("v"))];
        let value =
            serde_json::to_value(Line::texts(Some(&key), &headers, &body, Default::default()))
                .unwrap();
        assert_eq!(
            (&value["body"], &value["body_base64"]),
            (&serde_json::Value::Null, &"//4=".into())
        );
        assert_eq!((&value["key"], &value["headers"]["h"]), (&"k".into(), &"v".into()));
        let value =
            serde_json::to_value(Line::texts(Some(&body), &[], &key, Default::default())).unwrap();
        assert_eq!(
            (&value["key"], &value["key_base64"]),
            (&serde_json::Value::Null, &"//4=".into())
        );
    }

    #[test]
    fn a_line_feed_follows_a_body_unless_its_exact_bytes_are_wanted() {
        let printed = |format: Format, body: &'static [u8]| {
            let (mut out, body) = (Vec::new(), Bytes::from_static(body));
            format.put(&mut out, &Line::texts(None, &[], &body, Default::default()), &body);
            out
        };
        for (format, text, binary) in [
            (Format::Lines, b"a\n".as_slice(), b"PK\0\n".as_slice()),
            (Format::Raw, b"a", b"PK\0"),
            (Format::Single, b"a\n", b"PK\0"),
        ] {
            assert_eq!(
                (printed(format, b"a"), printed(format, b"PK\0")),
                (text.into(), binary.into())
            );
        }
    }
}
