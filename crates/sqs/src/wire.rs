//! The encodings of requests and responses. Operations see only the shape of the JSON protocol.
//!
//! The Query protocol sends a form, such as `Attribute.1.Name=DelaySeconds`, and gets XML. SNS
//! has only that one, and writes its lists and maps differently.

use std::{collections::BTreeMap, fmt::Write, ops::RangeInclusive};

use percent_encoding::percent_decode;
use serde_json::{Map, Value, json};

use crate::{
    error::{self, Fault, Result, invalid, missing},
    names::{Service, is_plain},
};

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
    /// A form, from a caller that accepts only JSON.
    QueryForJson,
    Sns,
}

pub(crate) fn read_json(body: &[u8]) -> Result<Value> {
    // Each value takes two bytes, so a short body needs no counting.
    if body.len() > 2 * VALUES_MAX && count_values(body) > VALUES_MAX {
        return Err(error::MALFORMED.because("The request has too many values."));
    }
    match serde_json::from_slice(if body.is_empty() { b"{}" } else { body }) {
        Ok(object @ Value::Object(_)) => Ok(object),
        Ok(_) => Err(error::MALFORMED.because("The request is no JSON object.")),
        Err(error) => Err(error::MALFORMED.because(format!("The request is no JSON: {error}"))),
    }
}

fn count_values(json: &[u8]) -> usize {
    let (mut values, mut is_text, mut is_escaped) = (0, false, false);
    for byte in json {
        is_text ^= *byte == b'"' && !is_escaped;
        is_escaped = is_text && *byte == b'\\' && !is_escaped;
        values += usize::from(!is_text && *byte == b',');
    }
    values
}

/// Reads the fields of these forms: the query of the URL, and the body.
///
/// * `service_of`: finds the service from the fields that have no parts.
pub(crate) fn read_form(
    forms: [&[u8]; 2],
    service_of: impl Fn(&Value) -> Service,
) -> Result<(Service, Value)> {
    let malformed = |why: &str| error::MALFORMED.because(format!("The form {why}."));
    let mut tree = Value::Object(Map::new());
    for (count, field) in forms.iter().flat_map(|form| form.split(|it| *it == b'&')).enumerate() {
        let Some((name, value)) = form_urlencoded::parse(field).next() else { continue };
        // The parser puts U+FFFD in the place of invalid UTF-8, which would change a message.
        if value.contains('\u{fffd}') && percent_decode(field).decode_utf8().is_err() {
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
    let service = service_of(&tree);
    let request = if service == Service::Sqs { reshaped(tree) } else { reshaped_for_sns(tree) };
    match request.is_object() {
        true => Ok((service, request)),
        false => Err(malformed("has a field without a name")),
    }
}

/// Gives the tree of a form the lists and maps of the JSON protocol.
fn reshaped(tree: Value) -> Value {
    let Value::Object(fields) = tree else { return tree };
    let field = |(name, value): (String, Value)| {
        let list =
            LISTS.iter().find(|(one, all)| value.is_object() && [*one, *all].contains(&&*name));
        let map = MAPS.iter().find(|(one, all, _)| [*one, *all].contains(&&*name));
        match (list, map) {
            (Some((_, all)), _) => ((*all).to_owned(), items(value).map(reshaped).collect()),
            (_, Some((_, all, key))) => {
                let pair = |mut pair: Value| {
                    let name = pair.get(key)?.as_str()?.to_owned();
                    Some((name, pair.get_mut("Value").map_or("".into(), Value::take)))
                };
                let pairs = items(value).map(reshaped).filter_map(pair);
                ((*all).to_owned(), Value::Object(pairs.collect()))
            }
            _ => (name, reshaped(value)),
        }
    };
    Value::Object(fields.into_iter().map(field).collect())
}

/// The same for SNS, where each list has numbers, and only attributes are maps.
fn reshaped_for_sns(tree: Value) -> Value {
    let Value::Object(fields) = tree else { return tree };
    let field = |(name, value): (String, Value)| {
        let pair = |pair: Value, [key, value]: [&str; 2]| {
            Some((pair[key].as_str()?.to_owned(), pair.get(value).cloned().unwrap_or("".into())))
        };
        let pairs = |value, names| items(value).filter_map(|it| pair(it, names)).collect();
        let value = match name.as_str() {
            "Attributes" => Value::Object(pairs(value, ["key", "value"])),
            "MessageAttributes" => Value::Object(pairs(value, ["Name", "Value"])),
            _ if value.is_object() => items(value).map(reshaped_for_sns).collect(),
            _ => value,
        };
        (name, value)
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
    numbered.into_values()
}

impl Protocol {
    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/x-amz-json-1.0",
            Self::QueryForJson => "application/json",
            Self::Query | Self::Sns => "text/xml",
        }
    }

    fn namespace(self) -> &'static str {
        match self {
            Self::Sns => "http://sns.amazonaws.com/doc/2010-03-31/",
            _ => "http://queue.amazonaws.com/doc/2012-11-05/",
        }
    }

    /// * `result`: an object, or null if the action has no result.
    pub(crate) fn response(self, action: &str, result: &Value, id: &str) -> String {
        if self == Self::Json {
            let all = if result.is_null() { &json!({}) } else { result };
            return serde_json::to_string(all).expect("its keys are texts");
        }
        let (name, metadata) = (format!("{action}Result"), json!({"RequestId": id}));
        if self == Self::QueryForJson {
            let response = json!({name: for_json_query(result), "ResponseMetadata": metadata});
            return json!({format!("{action}Response"): response}).to_string();
        }
        let namespace = self.namespace();
        let mut out = format!("<?xml version=\"1.0\"?><{action}Response xmlns=\"{namespace}\">");
        match self {
            _ if result.is_null() => {}
            Self::Sns => put_sns_element(&mut out, &name, result),
            _ => put_element(&mut out, action, &name, result),
        }
        put_element(&mut out, action, "ResponseMetadata", &metadata);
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
        let side = if kind.is_of_sender() { "Sender" } else { "Receiver" };
        // Programs compare this text.
        let message =
            message.replace("queue does not exist.", "queue does not exist for this wsdl version.");
        let error = json!({"Type": side, "Code": kind.code, "Message": message});
        if self == Self::QueryForJson {
            return json!({"Error": error, "RequestId": id}).to_string();
        }
        let namespace = self.namespace();
        let mut out = format!("<?xml version=\"1.0\"?><ErrorResponse xmlns=\"{namespace}\">");
        put_element(&mut out, "", "Error", &error);
        out + "<RequestId>" + id + "</RequestId></ErrorResponse>"
    }
}

/// A result in the JSON of the Query protocol, which has maps as lists, and other names for two.
fn for_json_query(value: &Value) -> Value {
    let field = |(name, value): (&String, &Value)| {
        let value = match (value, MAPS.iter().find(|(_, all, _)| all == name)) {
            (Value::Object(pairs), Some((.., key))) => {
                pairs.iter().map(|(name, value)| json!({*key: name, "Value": value})).collect()
            }
            _ => for_json_query(value),
        };
        (name.replace("Messages", "messages").replace("QueueUrls", "queueUrls"), value)
    };
    match value {
        Value::Array(items) => items.iter().map(for_json_query).collect(),
        Value::Object(fields) => Value::Object(fields.iter().map(field).collect()),
        other => other.clone(),
    }
}

fn put_sns_element(out: &mut String, name: &str, value: &Value) {
    out.extend(["<", name, ">"]);
    match value {
        Value::Array(items) => items.iter().for_each(|it| put_sns_element(out, "member", it)),
        Value::Object(pairs) if name == "Attributes" => {
            let entry = |(key, value)| json!({"key": key, "value": value});
            pairs.iter().map(entry).for_each(|it| put_sns_element(out, "entry", &it));
        }
        Value::Object(fields) => {
            fields.iter().for_each(|(name, it)| put_sns_element(out, name, it))
        }
        Value::String(text) => put_text(out, text),
        other => write!(out, "{other}").expect("a string takes everything"),
    }
    out.extend(["</", name, ">"]);
}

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
            (0, most) if name == "DelaySeconds" => format!("{name} must be >= 0 and <= {most}."),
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
            let id = entry.text("Id")?.filter(|id| id.len() <= 80 && is_plain(id)).ok_or_else(|| {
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
    Ok(object([("Successful", successful.into()), ("Failed", failed.into())]))
}

/// Like [`without_empty`] of `json!`, which would copy each value.
pub(crate) fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    let present = fields.into_iter().filter(|(_, value)| !is_empty(value));
    Value::Object(present.map(|(name, value)| (name.to_owned(), value)).collect())
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        other => other.is_null(),
    }
}

/// Omits the fields that are null, or empty lists or maps, as SQS does.
pub(crate) fn without_empty(mut object: Value) -> Value {
    object.as_object_mut().expect("callers pass one").retain(|_, value| !is_empty(value));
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
        assert_eq!(
            read_form([b"", form.as_bytes()], |_| Service::Sqs),
            Ok((Service::Sqs, expected))
        );
    }

    #[test]
    fn malformed_requests_are_refused() {
        for form in ["a=%ff", "a=1&a.b=2", "a.a.a.a.a.a.a.a.a=1", "member=1", &"a=1&".repeat(5000)]
        {
            assert!(read_form([b"", form.as_bytes()], |_| Service::Sqs).is_err(), "{form}");
        }
        assert!(read_form([b"", b"a=%EF%BF%BD"], |_| Service::Sqs).is_ok());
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
