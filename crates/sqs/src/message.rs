//! An SQS message: its rules, its digests, and its form as a message of the cluster.
//!
//! The body is the body, and attributes of type `String` are headers, so that native clients can
//! read and write both. Everything else is JSON in the header `sqs`. If that is too much for
//! headers, the JSON comes before the body, and the header `sqs-bytes` has its length.

use std::collections::{BTreeMap, BTreeSet};

use base16ct::lower::encode_string as hex;
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use swarmmq_client::{Message, Seen};

use crate::{
    error::{self, Result},
    wire::{Parameters, is_allowed},
};

const EXTRAS_HEADER: &str = "sqs";
/// Has the earlier id of a loaded message, then a space and its earlier sender.
pub const ORIGIN_HEADER: &str = "swarmmq-origin";
const LENGTH_HEADER: &str = "sqs-bytes";
/// Attribute of a message from a native client whose body is no text that SQS can carry.
const ENCODING_ATTRIBUTE: &str = "swarmmq-encoding";
pub(crate) const TRACE_HEADER: &str = "AWSTraceHeader";
/// Of a message that is sent to a queue.
const ATTRIBUTES_MAX: usize = 10;
const NAME_CHARS_MAX: usize = 256;
/// What fits into the headers of a message.
const HEADERS_MAX: usize = 32;
const HEADER_BYTES_MAX: usize = 8 << 10;

/// The type of an attribute, and its value. That of a binary one is base64.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Attribute(pub(crate) String, pub(crate) String);

pub(crate) type Attributes = BTreeMap<String, Attribute>;

/// All of a message but its body and its group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Extras {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) attributes: Attributes,
    /// System attributes that do not follow from the stored message, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) system: BTreeMap<String, String>,
    /// In a topic: the version of its definition that the publishing front end had.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<u64>,
    /// The id that it had in another queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) id: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) body: String,
    pub(crate) group: Option<String>,
    pub(crate) extras: Extras,
}

fn to_json(extras: &Extras) -> String {
    serde_json::to_string(extras).expect("its keys are texts")
}

fn fit(headers: &[(String, Bytes)]) -> bool {
    let bytes: usize = headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    headers.len() <= HEADERS_MAX && bytes <= HEADER_BYTES_MAX
}

/// Whether SQS can carry `text`.
pub(crate) fn is_text(text: &str) -> bool {
    // Without an early end, the compiler checks many bytes at once. All that is not allowed begins
    // with one of these.
    let is_suspect = text.bytes().fold(false, |any, byte| any | (byte < b' ') | (byte == 0xef));
    !is_suspect || text.chars().all(is_allowed)
}

fn is_attribute_name(name: &str) -> bool {
    let lower = name.to_ascii_lowercase();
    name.chars().count() <= NAME_CHARS_MAX
        && name.split('.').all(|part| !part.is_empty())
        && name.chars().all(|it| it.is_alphanumeric() || "_-.".contains(it))
        && !lower.starts_with("aws.")
        && !lower.starts_with("amazon.")
}

impl Attribute {
    pub(crate) fn read(name: &str, fields: Parameters<'_>) -> Result<Self> {
        let refuse = |why: String| Err(error::PARAMETER.because(why));
        if !is_attribute_name(name) {
            return refuse(format!(
                "The message attribute name '{name:.300}' is invalid. Attribute name can contain A-Z, a-z, 0-9, underscore (_), hyphen (-), and period (.) characters."
            ));
        }
        let kind = fields.text("DataType")?.unwrap_or_default();
        let base = kind.split('.').next().unwrap_or_default();
        if !["String", "Number", "Binary"].contains(&base)
            || kind.strip_prefix(base) == Some(".")
            || kind.chars().count() > 256
            || !is_text(kind)
        {
            return refuse(format!(
                "The message attribute '{name}' has an invalid message attribute type, the set of supported type prefixes is Binary, Number, and String."
            ));
        }
        let value = fields
            .text(if base == "Binary" { "BinaryValue" } else { "StringValue" })?
            .unwrap_or_default();
        let is_valid = match base {
            _ if value.is_empty() => {
                return refuse(format!(
                    "Message (user) attribute '{name}' must contain a non-empty value of type '{base}'."
                ));
            }
            "Binary" => BASE64_STANDARD.decode(value).is_ok(),
            "Number" => value.parse::<f64>().is_ok_and(f64::is_finite),
            _ => is_text(value),
        };
        match is_valid {
            true => Ok(Self(kind.to_owned(), value.to_owned())),
            false => refuse(format!(
                "The value of message (user) attribute '{name}' is no valid {base}."
            )),
        }
    }

    /// The attribute that stands for a header.
    fn of_header(value: &[u8]) -> Self {
        match str::from_utf8(value) {
            Ok(text) if is_text(text) => Self("String".into(), text.to_owned()),
            _ => Self("Binary".into(), BASE64_STANDARD.encode(value)),
        }
    }

    pub(crate) fn is_binary(&self) -> bool {
        self.0.starts_with("Binary")
    }

    fn bytes(&self) -> Vec<u8> {
        let decoded = self.is_binary().then(|| BASE64_STANDARD.decode(&self.1).ok()).flatten();
        decoded.unwrap_or_else(|| self.1.clone().into_bytes())
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({"DataType": self.0, if self.is_binary() { "BinaryValue" } else { "StringValue" }: self.1})
    }
}

pub(crate) fn body_digest(body: &str) -> String {
    hex(&Md5::digest(body))
}

/// `None`: there are no attributes.
pub(crate) fn attributes_digest(attributes: &Attributes) -> Option<String> {
    let mut bytes = Vec::new();
    let put = |out: &mut Vec<u8>, field: &[u8]| {
        out.extend_from_slice(&(field.len() as u32).to_be_bytes());
        out.extend_from_slice(field);
    };
    for (name, attribute) in attributes {
        put(&mut bytes, name.as_bytes());
        put(&mut bytes, attribute.0.as_bytes());
        bytes.push(1 + u8::from(attribute.is_binary()));
        put(&mut bytes, &attribute.bytes());
    }
    (!attributes.is_empty()).then(|| hex(&Md5::digest(bytes)))
}

/// The attributes that a receive asks for: `All`, `*`, `.*`, a name, or `PREFIX.*`.
#[derive(Default)]
pub(crate) struct Selection<'a> {
    names: BTreeSet<&'a str>,
    prefixes: BTreeSet<&'a str>,
}

impl<'a> Selection<'a> {
    pub(crate) fn new(patterns: &[&'a str]) -> Self {
        let mut selection = Self::default();
        for pattern in patterns {
            match pattern.strip_suffix(".*") {
                Some(prefix) => selection.prefixes.insert(prefix),
                None if ["All", "*"].contains(pattern) => selection.prefixes.insert(""),
                None => selection.names.insert(pattern),
            };
        }
        selection
    }

    /// Cost: a look-up for each byte of `name`, up to the longest name that SQS allows.
    pub(crate) fn has(&self, name: &str) -> bool {
        let lengths = 0..=name.len().min(NAME_CHARS_MAX * char::MAX_LEN_UTF8);
        let mut prefixes = lengths.filter_map(|length| name.get(..length));
        self.names.contains(name) || prefixes.any(|prefix| self.prefixes.contains(prefix))
    }
}

/// An id of a group, of a deduplication or of a receive.
pub(crate) fn read_token<'a>(parameters: Parameters<'a>, name: &str) -> Result<Option<&'a str>> {
    match parameters.text(name)? {
        Some(id)
            if !(1..=128).contains(&id.len()) || !id.bytes().all(|it| it.is_ascii_graphic()) =>
        {
            let why = format!(
                "{name} can only include alphanumeric and punctuation characters. 1 to 128 in length."
            );
            Err(error::invalid(name, id, &why))
        }
        id => Ok(id),
    }
}

impl Content {
    pub(crate) fn read(parameters: Parameters<'_>) -> Result<Self> {
        let body = parameters.required("MessageBody")?;
        if !is_text(body) {
            return Err(error::CONTENTS.because("Invalid characters found. Valid unicode characters are #x9 | #xA | #xD | #x20 to #xD7FF | #xE000 to #xFFFD | #x10000 to #x10FFFF"));
        }
        let mut extras = Extras::default();
        for (name, fields) in parameters.map("MessageAttributes")? {
            extras.attributes.insert(name.to_owned(), Attribute::read(name, Parameters(fields))?);
        }
        let count = extras.attributes.len();
        if count > ATTRIBUTES_MAX {
            return Err(error::PARAMETER.because(format!(
                "Number of message attributes [{count}] exceeds the allowed maximum [{ATTRIBUTES_MAX}]."
            )));
        }
        for (name, fields) in parameters.map("MessageSystemAttributes")? {
            let Attribute(kind, value) = Attribute::read(name, Parameters(fields))?;
            if name != TRACE_HEADER || kind != "String" || value.len() > 1024 {
                return Err(error::PARAMETER
                    .because(format!("Message system attribute '{name}' is invalid.")));
            }
            extras.system.insert(name.to_owned(), value);
        }
        let group = read_token(parameters, "MessageGroupId")?.map(str::to_owned);
        Ok(Self { body: body.to_owned(), group, extras })
    }

    /// Reads one message of a response to `ReceiveMessage`. No limit of a send applies to it.
    pub(crate) fn of_received(received: &Value) -> Option<Self> {
        let mut extras = Extras::default();
        for (name, fields) in received["MessageAttributes"].as_object().into_iter().flatten() {
            let value = fields["StringValue"].as_str().or(fields["BinaryValue"].as_str())?;
            let attribute = Attribute(fields["DataType"].as_str()?.to_owned(), value.to_owned());
            extras.attributes.insert(name.clone(), attribute);
        }
        let system = |name: &str| received["Attributes"][name].as_str().map(str::to_owned);
        for name in [TRACE_HEADER, "MessageDeduplicationId"] {
            extras.system.extend(system(name).map(|value| (name.to_owned(), value)));
        }
        let body = received["Body"].as_str()?.to_owned();
        Some(Self { body, group: system("MessageGroupId"), extras })
    }

    /// Its size as SQS counts it.
    pub(crate) fn bytes(&self) -> u64 {
        let one = |(name, it): (&String, &Attribute)| name.len() + it.0.len() + it.bytes().len();
        (self.body.len() + self.extras.attributes.iter().map(one).sum::<usize>()) as u64
    }

    /// The fields with which a sender checks what has arrived.
    pub(crate) fn digests(&self) -> Value {
        let trace = self.extras.system.get_key_value(TRACE_HEADER);
        let system =
            trace.map(|(name, value)| (name.clone(), Attribute::of_header(value.as_bytes())));
        crate::wire::object([
            ("MD5OfMessageBody", body_digest(&self.body).into()),
            ("MD5OfMessageAttributes", attributes_digest(&self.extras.attributes).into()),
            (
                "MD5OfMessageSystemAttributes",
                attributes_digest(&system.into_iter().collect()).into(),
            ),
        ])
    }

    pub(crate) fn into_message(self, address: &str) -> Message {
        let Self { body, group, extras } = self;
        let is_plain = |name: &String, it: &mut Attribute| {
            it.0 == "String" && ![EXTRAS_HEADER, LENGTH_HEADER].contains(&&**name)
        };
        let (mut rest, mut headers) = (extras.clone(), Vec::<(String, Bytes)>::new());
        rest.attributes.retain(|name, it| {
            headers.extend(is_plain(name, it).then(|| (name.clone(), it.1.clone().into())));
            !is_plain(name, it)
        });
        if rest != Extras::default() {
            headers.push((EXTRAS_HEADER.to_owned(), to_json(&rest).into()));
        }
        let mut message = if fit(&headers) {
            Message::new(address, body)
        } else {
            let all = to_json(&extras);
            headers = vec![(LENGTH_HEADER.to_owned(), all.len().to_string().into())];
            Message::new(address, all + &body)
        };
        (message.headers, message.key) = (headers, group.map(Bytes::from));
        message
    }

    /// The same for what was read from `seen`. Bytes of a native client stay as they were, unless
    /// its headers have no space left.
    pub(crate) fn into_copy(self, seen: &Seen, address: &str) -> Message {
        let mut headers = seen.headers.clone();
        headers.retain(|(name, _)| name != EXTRAS_HEADER);
        let has = |name: &str| headers.iter().any(|(other, _)| other == name);
        let (is_in_body, mut rest) = (has(LENGTH_HEADER), self.extras.clone());
        rest.attributes.retain(|name, _| !has(name));
        headers.push((EXTRAS_HEADER.to_owned(), to_json(&rest).into()));
        let mut copy = self.into_message(address);
        copy.key = seen.key.clone();
        if !is_in_body && fit(&headers) {
            (copy.headers, copy.body) = (headers, seen.body.clone());
        }
        copy
    }

    /// Reads any message, also one of a native client.
    pub(crate) fn of(seen: &Seen) -> Self {
        Self::of_parts(seen.key.as_deref(), &seen.headers, &seen.body)
    }

    fn of_parts(key: Option<&[u8]>, headers: &[(String, Bytes)], body: &[u8]) -> Self {
        let header = |name| headers.iter().find(|(other, _)| other == name).map(|(_, value)| value);
        let in_body = || {
            let length = str::from_utf8(header(LENGTH_HEADER)?).ok()?.parse().ok()?;
            let (json, rest) = body.split_at_checked(length)?;
            Some((LENGTH_HEADER, serde_json::from_slice(json).ok()?, rest))
        };
        let in_header =
            || Some((EXTRAS_HEADER, serde_json::from_slice(header(EXTRAS_HEADER)?).ok()?, body));
        let (used, mut extras, body): (_, Extras, _) =
            in_body().or_else(in_header).unwrap_or(("", Extras::default(), body));
        // A program that passes a loaded message on would have one attribute too many.
        let is_shown = |name: &str| name != used && name != ORIGIN_HEADER && is_text(name);
        let others = headers.iter().filter(|(name, _)| is_shown(name));
        extras
            .attributes
            .extend(others.map(|(name, value)| (name.clone(), Attribute::of_header(value))));
        let body = Attribute::of_header(body);
        if body.is_binary() {
            extras.attributes.insert(ENCODING_ATTRIBUTE.into(), Attribute::of_header(b"base64"));
        }
        Self { body: body.1, group: key.map(|key| Attribute::of_header(key).1), extras }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(attributes: Value) -> Content {
        let mut extras = Extras::default();
        for (name, fields) in attributes.as_object().unwrap() {
            let attribute = Attribute::read(name, Parameters(fields)).unwrap();
            extras.attributes.insert(name.clone(), attribute);
        }
        Content { body: "{}".into(), group: Some("g".into()), extras }
    }

    #[test]
    fn a_queue_takes_ten_attributes_and_not_eleven() {
        let read = |count: usize| {
            let text = json!({"DataType": "String", "StringValue": "x"});
            let all: Value = (0..count).map(|n| (format!("a{n}"), text.clone())).collect();
            Content::read(Parameters(&json!({"MessageBody": "x", "MessageAttributes": all})))
        };
        assert!(read(10).is_ok());
        let why = "Number of message attributes [11] exceeds the allowed maximum [10].";
        assert_eq!(read(11), Err(error::PARAMETER.because(why)));
    }

    #[test]
    fn a_receive_selects_attributes_by_name_and_by_prefix() {
        let selection = Selection::new(&["a", "bä.*"]);
        let selected = ["a", "ab", "bä", "bä.c", "b"].map(|name| selection.has(name));
        assert_eq!(selected, [true, false, true, true, false]);
        assert!(["All", "*", ".*"].iter().all(|all| Selection::new(&[all]).has("x")));
    }

    #[test]
    fn attributes_of_any_size_and_name_come_back() {
        let text = |value: &str| json!({"DataType": "String", "StringValue": value});
        let many: Value = (0..40).map(|n| (format!("a{n}"), text("x"))).collect();
        let typed = json!({"n": {"DataType": "Number.int", "StringValue": "1"}, "sqs": text("{}"), "sqs-bytes": text("2")});
        for content in
            [json!({"a": text("b")}), json!({"a": text(&"\"".repeat(9000))}), many, typed].map(with)
        {
            let stored = content.clone().into_message("a");
            assert_eq!(
                Content::of_parts(stored.key.as_deref(), &stored.headers, &stored.body),
                content
            );
        }
    }

    #[test]
    fn a_native_message_has_its_headers_as_attributes_and_no_binary_body() {
        let content = Content::of_parts(None, &[("sqs".into(), "no json".into())], &[0, 255]);
        assert_eq!(content.body, "AP8=");
        assert_eq!(
            content.extras.attributes.keys().collect::<Vec<_>>(),
            ["sqs", ENCODING_ATTRIBUTE]
        );
    }
}
