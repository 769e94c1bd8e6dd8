//! Both encodings of requests and responses. Operations see only the shape of the JSON protocol.
//!
//! The Query protocol sends a form, such as `Attribute.1.Name=DelaySeconds`, and gets XML.

use std::{collections::BTreeMap, fmt::Write, ops::RangeInclusive};

use serde_json::{Map, Value, json};

use crate::error::{self, Fault, Result, invalid, missing};

/// Most fields of a form, and most parts of the name of one.
const FIELDS_MAX: usize = 4096;
const DEPTH_MAX: usize = 8;
/// Most values of a JSON request. Each takes some tens of bytes of memory, however short it is.
const VALUES_MAX: usize = 4 * FIELDS_MAX;

/// Lists: the name of one item in forms and XML, and the name of the list in JSON.
const LISTS: [(&str, &str); 12] = [
    ("AttributeName", "AttributeNames"),
    ("MessageAttributeName", "MessageAttributeNames"),
    ("MessageSystemAttributeName", "MessageSystemAttributeNames"),
    ("TagKey", "TagKeys"),
    ("AWSAccountId", "AWSAccountIds"),
    ("ActionName", "Actions"),
    ("SendMessageBatchRequestEntry", "Entries"),
    ("DeleteMessageBatchRequestEntry", "Entries"),
    ("ChangeMessageVisibilityBatchRequestEntry", "Entries"),
    ("Message", "Messages"),
    ("BatchResultErrorEntry", "Failed"),
    ("QueueUrl", "QueueUrls"),
];

/// Maps: the name of one pair, the name of the map, and what a pair calls its key.
const MAPS: [(&str, &str, &str); 4] = [
    ("Attribute", "Attributes", "Name"),
    ("MessageAttribute", "MessageAttributes", "Name"),
    ("MessageSystemAttribute", "MessageSystemAttributes", "Name"),
    ("Tag", "Tags", "Key"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Json,
    Query,
}

/// Reads `bytes` as a message in each protocol, and writes what it has read. Returns why it was
/// refused in each. For fuzzing.
#[doc(hidden)]
pub fn read_untrusted(bytes: &[u8]) -> [Option<&'static str>; 2] {
    [read_json(bytes), read_form([bytes, b""])].map(|request| {
        let content = request.and_then(|request| {
            let xml = Protocol::Query.response(
                "Fuzz",
                &json!({"Body": request["MessageBody"].as_str()}),
                "",
            );
            assert!(xml.chars().all(is_allowed));
            crate::message::Content::read(Parameters(&request))
        });
        content
            .map(|content| (content.digests(), content.into_message("a")))
            .err()
            .map(|it| it.kind.name)
    })
}

pub(crate) fn read_json(body: &[u8]) -> Result<Value> {
    let (mut values, mut is_text, mut is_escaped) = (0, false, false);
    for byte in body {
        is_text ^= *byte == b'"' && !is_escaped;
        is_escaped = is_text && *byte == b'\\' && !is_escaped;
        values += usize::from(!is_text && *byte == b',');
    }
    if values > VALUES_MAX {
        return Err(error::MALFORMED.because("The request has too many values."));
    }
    match serde_json::from_slice(if body.is_empty() { b"{}" } else { body }) {
        Ok(object @ Value::Object(_)) => Ok(object),
        Ok(_) => Err(error::MALFORMED.because("The request is no JSON object.")),
        Err(error) => Err(error::MALFORMED.because(format!("The request is no JSON: {error}"))),
    }
}

/// Reads the fields of these forms: the query of the URL, and the body.
pub(crate) fn read_form(forms: [&[u8]; 2]) -> Result<Value> {
    let malformed = |why: &str| error::MALFORMED.because(format!("The form {why}."));
    let mut tree = Value::Object(Map::new());
    for (count, field) in forms.iter().flat_map(|form| form.split(|it| *it == b'&')).enumerate() {
        let Some((name, value)) = form_urlencoded::parse(field).next() else { continue };
        // The parser puts U+FFFD in the place of invalid UTF-8, which would change a message.
        if value.contains('\u{fffd}') && str::from_utf8(&percent_decoded(field)).is_err() {
            return Err(malformed("is not UTF-8"));
        }
        if count > FIELDS_MAX || name.split('.').count() > DEPTH_MAX {
            return Err(malformed("has too many fields"));
        }
        let mut node = &mut tree;
        for part in name.split('.').filter(|part| !["member", "entry"].contains(part)) {
            let object = node.as_object_mut().ok_or_else(|| malformed("names a field twice"))?;
            node = object.entry(part).or_insert_with(|| Value::Object(Map::new()));
        }
        *node = value.into_owned().into();
    }
    let request = reshaped(tree);
    if request.is_object() { Ok(request) } else { Err(malformed("has a field without a name")) }
}

pub(crate) fn percent_decoded(text: &[u8]) -> Vec<u8> {
    let (mut decoded, mut at) = (Vec::with_capacity(text.len()), 0);
    while let Some(&byte) = text.get(at) {
        let digit = |offset| char::from(*text.get(at + offset)?).to_digit(16);
        let escaped = digit(1).zip(digit(2)).filter(|_| byte == b'%');
        decoded.push(escaped.map_or(byte, |(high, low)| (high << 4 | low) as u8));
        at += if escaped.is_some() { 3 } else { 1 };
    }
    decoded
}

/// Gives the tree of a form the lists and maps of the JSON protocol.
fn reshaped(tree: Value) -> Value {
    let Value::Object(fields) = tree else { return tree };
    let field = |(name, value): (String, Value)| {
        let list =
            LISTS.iter().find(|(one, all)| value.is_object() && [*one, *all].contains(&&*name));
        let map = MAPS.iter().find(|(one, all, _)| [*one, *all].contains(&&*name));
        match (list, map) {
            (Some((_, all)), _) => ((*all).to_owned(), items(value).collect()),
            (_, Some((_, all, key))) => {
                let pair = |mut pair: Value| {
                    let name = pair.get(key)?.as_str()?.to_owned();
                    Some((name, pair.get_mut("Value").map_or("".into(), Value::take)))
                };
                ((*all).to_owned(), Value::Object(items(value).filter_map(pair).collect()))
            }
            _ => (name, reshaped(value)),
        }
    };
    Value::Object(fields.into_iter().map(field).collect())
}

/// The fields `1`, `2` and so on, in that order. Without numbers, the tree is the only item.
fn items(tree: Value) -> impl Iterator<Item = Value> {
    let mut numbered = BTreeMap::new();
    match tree {
        Value::Object(fields) if fields.keys().all(|name| name.parse::<u64>().is_ok()) => {
            numbered
                .extend(fields.into_iter().map(|(name, value)| (name.parse::<u64>().ok(), value)));
        }
        only => numbered.extend([(None, only)]),
    }
    numbered.into_values().map(reshaped)
}

impl Protocol {
    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/x-amz-json-1.0",
            Self::Query => "text/xml",
        }
    }

    /// * `result`: an object, or null if the action has no result.
    pub(crate) fn response(self, action: &str, result: &Value, id: &str) -> String {
        if self == Self::Json {
            return if result.is_null() { "{}".to_owned() } else { result.to_string() };
        }
        let mut out = format!("<?xml version=\"1.0\"?><{action}Response xmlns=\"{NAMESPACE}\">");
        if !result.is_null() {
            put_element(&mut out, action, &format!("{action}Result"), result);
        }
        put_element(&mut out, action, "ResponseMetadata", &json!({"RequestId": id}));
        out + "</" + action + "Response>"
    }

    pub(crate) fn error(self, Fault { kind, message }: &Fault, id: &str) -> String {
        if self == Self::Json {
            let name = format!("com.amazonaws.sqs#{}", kind.name);
            return json!({"__type": name, "message": message}).to_string();
        }
        if *kind == error::NO_ACTION {
            return format!("<{}/>", kind.name);
        }
        let mut out = format!("<?xml version=\"1.0\"?><ErrorResponse xmlns=\"{NAMESPACE}\">");
        let side = if kind.is_of_sender() { "Sender" } else { "Receiver" };
        // Programs compare this text.
        let message =
            message.replace("queue does not exist.", "queue does not exist for this wsdl version.");
        put_element(
            &mut out,
            "",
            "Error",
            &json!({"Type": side, "Code": kind.code, "Message": message}),
        );
        out + "<RequestId>" + id + "</RequestId></ErrorResponse>"
    }
}

const NAMESPACE: &str = "http://queue.amazonaws.com/doc/2012-11-05/";

fn put_element(out: &mut String, action: &str, name: &str, value: &Value) {
    let map = MAPS.iter().find(|(_, all, _)| *all == name);
    match (value, map) {
        (Value::Array(items), _) => {
            let list = LISTS.iter().find(|(_, all)| all.eq_ignore_ascii_case(name));
            let one = list.map_or_else(|| format!("{action}ResultEntry"), |it| it.0.to_owned());
            return items.iter().for_each(|item| put_element(out, action, &one, item));
        }
        (Value::Object(pairs), Some((one, _, key))) => {
            let put =
                |(name, value)| put_element(out, action, one, &json!({*key: name, "Value": value}));
            return pairs.iter().for_each(put);
        }
        (Value::Object(fields), None) if fields.is_empty() => return out.extend(["<", name, "/>"]),
        _ => {}
    }
    out.extend(["<", name, ">"]);
    match value {
        Value::Object(fields) => {
            fields.iter().for_each(|(name, it)| put_element(out, action, name, it))
        }
        Value::String(text) => put_text(out, text),
        other => write!(out, "{other}").expect("a string takes everything"),
    }
    out.extend(["</", name, ">"]);
}

fn put_text(out: &mut String, text: &str) {
    for character in text.chars() {
        match character {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            // A parser of XML would read it as a line feed.
            '\r' => out.push_str("&#xD;"),
            _ if is_allowed(character) => out.push(character),
            _ => out.push('\u{fffd}'),
        }
    }
}

/// Whether XML 1.0, and therefore a message, can have this character.
pub(crate) fn is_allowed(character: char) -> bool {
    matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

/// The parameters of a request, or of an entry of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parameters<'a>(pub(crate) &'a Value);

fn wrong_type(name: &str, wanted: &str) -> Fault {
    error::PARAMETER.because(format!("The parameter {name} must be {wanted}."))
}

impl<'a> Parameters<'a> {
    fn get(self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    pub(crate) fn text(self, name: &str) -> Result<Option<&'a str>> {
        self.get(name).map(|it| it.as_str().ok_or_else(|| wrong_type(name, "a string"))).transpose()
    }

    pub(crate) fn required(self, name: &str) -> Result<&'a str> {
        self.text(name)?.filter(|text| !text.is_empty()).ok_or_else(|| missing(name))
    }

    pub(crate) fn number(self, name: &str, range: RangeInclusive<u64>) -> Result<Option<u64>> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let reason = || match range.clone().into_inner() {
            (0, most) => format!("Must be >= 0 and <= {most}, if provided."),
            (least, most) => format!("Must be between {least} and {most}, if provided."),
        };
        let number = text.parse().ok().filter(|number| range.contains(number));
        number.map(Some).ok_or_else(|| invalid(name, text, &reason()))
    }

    pub(crate) fn list(self, name: &str) -> Result<&'a [Value]> {
        match self.get(name) {
            Some(Value::Array(items)) => Ok(items),
            // A form has an empty list as an empty field.
            Some(other) if other != "" => Err(wrong_type(name, "a list")),
            _ => Ok(&[]),
        }
    }

    pub(crate) fn texts(self, name: &str) -> Result<Vec<&'a str>> {
        let text =
            |item: &'a Value| item.as_str().ok_or_else(|| wrong_type(name, "a list of strings"));
        self.list(name)?.iter().map(text).collect()
    }

    pub(crate) fn map(self, name: &str) -> Result<Vec<(&'a str, &'a Value)>> {
        let Some(value) = self.get(name) else { return Ok(Vec::new()) };
        let pairs = value.as_object().ok_or_else(|| wrong_type(name, "a map"))?;
        Ok(pairs.iter().map(|(name, value)| (name.as_str(), value)).collect())
    }

    pub(crate) fn text_map(self, name: &str) -> Result<BTreeMap<String, String>> {
        let pair = |(key, value): (&str, &Value)| match value {
            Value::String(text) => Ok((key.to_owned(), text.clone())),
            Value::Number(_) | Value::Bool(_) => Ok((key.to_owned(), value.to_string())),
            _ => Err(wrong_type(name, "a map of strings")),
        };
        self.map(name)?.into_iter().map(pair).collect()
    }

    /// The entries of a batch, with their ids.
    pub(crate) fn entries(self, action: &str) -> Result<Vec<(&'a str, Self)>> {
        let items = self.list("Entries")?;
        if items.is_empty() {
            let why = format!("There should be at least one {action}RequestEntry in the request.");
            return Err(error::EMPTY_BATCH.because(why));
        }
        if items.len() > 10 {
            let why = format!(
                "Maximum number of entries per request are 10. You have sent {}.",
                items.len()
            );
            return Err(error::TOO_MANY_ENTRIES.because(why));
        }
        let mut entries = Vec::new();
        for entry in items.iter().map(Self) {
            let id = entry.text("Id")?.filter(|id| crate::names::is_word(id)).ok_or_else(|| {
                error::ENTRY_ID.because("A batch entry id can only contain alphanumeric characters, hyphens and underscores. It can be at most 80 letters long.")
            })?;
            if entries.iter().any(|(other, _)| *other == id) {
                return Err(error::SAME_ENTRY_IDS.because(format!("Id {id} repeated.")));
            }
            entries.push((id, entry));
        }
        Ok(entries)
    }
}

/// The response to a batch. A fault that is not the sender's fails all of it if nothing succeeded,
/// because SDKs repeat requests, but no entries.
pub(crate) fn batch_result(results: Vec<(&str, Result<Value>)>) -> Result<Value> {
    let faults = || results.iter().filter_map(|(_, result)| result.as_ref().err());
    let is_general = |it: &&Fault| {
        !it.kind.is_of_sender() || [error::NO_QUEUE, error::DENIED].contains(&it.kind)
    };
    if let Some(fault) = faults().find(is_general).filter(|_| faults().count() == results.len()) {
        return Err(fault.clone());
    }
    let (mut successful, mut failed) = (Vec::new(), Vec::new());
    for (id, result) in results {
        match result {
            Ok(mut fields) => {
                fields["Id"] = id.into();
                successful.push(fields);
            }
            Err(Fault { kind, message }) => failed.push(
                json!({"Id": id, "SenderFault": kind.is_of_sender(), "Code": kind.code, "Message": message}),
            ),
        }
    }
    Ok(without_empty(json!({"Successful": successful, "Failed": failed})))
}

/// Omits the fields that are null, or empty lists or maps, as SQS does.
pub(crate) fn without_empty(mut object: Value) -> Value {
    object.as_object_mut().expect("callers pass one").retain(|_, value| match value {
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        other => !other.is_null(),
    });
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_form_gets_the_shape_of_json() {
        let entry = "SendMessageBatchRequestEntry";
        let form = format!(
            "{entry}.10.Id=b&{entry}.2.Id=a&{entry}.2.MessageAttribute.1.Name=x.y&\
             {entry}.2.MessageAttribute.1.Value.StringValue=1+%2B&Attribute.Name=n&QueueUrl=u"
        );
        let first = json!({"Id": "a", "MessageAttributes": {"x.y": {"StringValue": "1 +"}}});
        let expected =
            json!({"Entries": [first, {"Id": "b"}], "Attributes": {"n": ""}, "QueueUrl": "u"});
        assert_eq!(read_form([b"", form.as_bytes()]), Ok(expected));
    }

    #[test]
    fn malformed_requests_are_refused() {
        for form in ["a=%ff", "a=1&a.b=2", "a.a.a.a.a.a.a.a.a=1", "member=1", &"a=1&".repeat(5000)]
        {
            assert!(read_form([b"", form.as_bytes()]).is_err(), "{form}");
        }
        assert!(read_form([b"", b"a=%EF%BF%BD"]).is_ok());
        for json in ["[]", "{", &format!("{{\"a\":[{}0]}}", "0,".repeat(VALUES_MAX + 1))] {
            assert!(read_json(json.as_bytes()).is_err());
        }
        assert!(
            read_json(json!({"a": "\",".repeat(VALUES_MAX * 3)}).to_string().as_bytes()).is_ok()
        );
    }

    #[test]
    fn xml_repeats_the_items_of_lists_and_maps() {
        let result = json!({"Messages": [{"Attributes": {"a": "1"}, "Body": "<\r"}]});
        let message =
            "<Message><Attribute><Name>a</Name><Value>1</Value></Attribute><Body>&lt;&#xD;</Body>";
        assert!(Protocol::Query.response("R", &result, "id").contains(message));
    }
}
