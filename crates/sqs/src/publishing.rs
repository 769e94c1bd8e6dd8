//! `Publish` and `PublishBatch`, and the form in which a queue gets what was published.
//!
//! A message of a topic is stored once, as a message of a queue would be.

use std::{collections::BTreeSet, time::Duration};

use base16ct::lower::encode_string as hex;
use serde_json::{Map, Value, json};
use swarmmq_client::{Message, Seen, rfc3339};

use crate::{
    call::Call,
    definition::{FIFO_DEDUP_WINDOW, Subscription},
    error::{self, Fault, Result, bad},
    message::{Attribute, Content, Extras, TRACE_HEADER, is_text, read_token},
    names::{self, Service::Sns},
    sending::{DEDUP_ID, Sent, sequence_number},
    sha256,
    subscriptions::RAW,
    tenant::Resource,
    topics::{message_bytes_max, resource_in},
    uuid_of,
    wire::{Parameters, batch_result, without_empty},
};

const SUBJECT: &str = "Subject";
/// Time to live of a message that no group waits for. Without one it would stay for the first.
const UNWANTED_TTL: Duration = Duration::from_secs(10);

/// Reads a message to publish.
///
/// * `place`: where it stands in its request, as an error names that.
pub(crate) fn read(parameters: Parameters<'_>, place: &str) -> Result<Content> {
    let (mut body, mut extras) =
        (parameters.text("Message")?.unwrap_or_default(), Extras::default());
    let by_protocol: Map<String, Value>;
    if body.is_empty() {
        return Err(bad("Empty message"));
    }
    if let Some(structure) = parameters.text("MessageStructure")? {
        if structure != "json" {
            return Err(bad("MessageStructure Reason: It must be json, if provided"));
        }
        by_protocol = serde_json::from_str(body)
            .map_err(|_| bad("Message Structure - JSON message body failed to parse"))?;
        let of = |protocol| by_protocol.get(protocol).and_then(Value::as_str);
        let default = of("default")
            .ok_or_else(|| bad("Message Structure - No default entry in JSON message body"))?;
        body = of("sqs").unwrap_or(default);
    }
    if !is_text(body) || body.is_empty() {
        return Err(bad("Message Reason: It has characters that a queue cannot carry, or none"));
    }
    if let Some(subject) = parameters.text(SUBJECT)? {
        if !(1..=100).contains(&subject.chars().count()) || subject.chars().any(char::is_control) {
            return Err(bad(SUBJECT));
        }
        extras.system.insert(SUBJECT.into(), subject.to_owned());
    }
    for (name, fields) in parameters.map("MessageAttributes")? {
        extras.attributes.insert(name.to_owned(), read_attribute(name, Parameters(fields), place)?);
    }
    let group = read_token(parameters, "MessageGroupId")?.map(str::to_owned);
    Ok(Content { body: body.to_owned(), group, extras })
}

/// The rules are those of SQS, but programs know other words for most of them.
fn read_attribute(name: &str, fields: Parameters<'_>, place: &str) -> Result<Attribute> {
    let fault = match Attribute::read(name, fields) {
        Ok(attribute) => return Ok(attribute),
        Err(fault) => fault,
    };
    let Some(kind) = fields.text("DataType")? else {
        return Err(error::VALIDATION.because(format!("1 validation error detected: Value null at '{place}messageAttributes.{name:.300}.member.dataType' failed to satisfy constraint: Member must not be null")));
    };
    let (field, other) =
        if kind.starts_with("Binary") { ("Binary", "String") } else { ("String", "Binary") };
    let has = |field| fields.0[format!("{field}Value")].as_str().is_some_and(|it| !it.is_empty());
    let odd = name.chars().find(|it| !it.is_alphanumeric() && !"_-.".contains(*it));
    Err(error::VALUE.because(match odd {
        _ if name.len() > 256 => "Length of message attribute name must be less than 256 bytes.".into(),
        Some(odd) => format!("Invalid non-alphanumeric character '#x{:X}' was found in the message attribute name. Can only include alphanumeric characters, hyphens, underscores, or dots.", u32::from(odd)),
        _ if name.starts_with('.') => "Invalid message attribute name starting with character '.' was found.".into(),
        _ if name.ends_with('.') => "Invalid message attribute name ending with character '.' was found.".into(),
        _ if name.contains("..") => "Message attribute name can not have successive '.' character.".into(),
        _ if has(field) || fault.message.contains("type prefixes") => fault.message,
        _ if has(other) => format!("The message attribute '{name}' with type '{kind}' must use field '{field}'."),
        _ => format!("The message attribute '{name}' must contain non-empty message attribute value for message attribute type '{kind}'."),
    }))
}

impl Call<'_> {
    pub(crate) async fn publish(&self) -> Result<Value> {
        let parameters = self.parameters;
        if parameters.text("PhoneNumber")?.is_some() {
            return Err(bad("PhoneNumber Reason: SwarmMQ sends no SMS"));
        }
        let name = match parameters.text("TargetArn")? {
            Some(arn) if arn.contains(":endpoint/") => {
                return Err(bad(
                    "TargetArn Reason: No endpoint found for the target arn specified",
                ));
            }
            Some(arn) => resource_in("TargetArn", arn)?,
            None => self.topic_name()?,
        };
        let content = read(parameters, "")?;
        let topic = self.tenant.cached(Sns, name).await?;
        if content.bytes() > message_bytes_max(&topic) {
            return Err(bad("Message too long"));
        }
        let message = self.message_of(&topic, parameters, content)?;
        self.hand_over(&topic, vec![message]).await?.remove(0)
    }

    pub(crate) async fn publish_batch(&self) -> Result<Value> {
        let topic = self.tenant.cached(Sns, self.topic_name()?).await?;
        let entries = self.parameters.list("PublishBatchRequestEntries")?;
        let ids = ids_of(entries)?;
        let (mut messages, mut bytes) = (Vec::new(), 0);
        for (number, entry) in (1..).zip(entries.iter().map(Parameters)) {
            let content = read(entry, &format!("publishBatchRequestEntries.{number}.member."))?;
            bytes += content.bytes();
            messages.push(self.message_of(&topic, entry, content)?);
        }
        if bytes > message_bytes_max(&topic) {
            let why = "The length of all the messages put together is more than the limit.";
            return Err(error::BATCH_TOO_LONG.because(why));
        }
        let results = self.hand_over(&topic, messages).await?;
        let results = results.into_iter().map(|it| it.map_err(Fault::for_sns));
        let mut all = batch_result(ids.into_iter().zip(results).collect())?;
        for list in ["Successful", "Failed"] {
            all[list] = all[list].as_array().cloned().unwrap_or_default().into();
        }
        Ok(all)
    }

    fn message_of(
        &self,
        topic: &Resource,
        parameters: Parameters<'_>,
        mut content: Content,
    ) -> Result<Message> {
        let (given, attributes) = (read_token(parameters, DEDUP_ID)?, &topic.definition.attributes);
        let is = |name, value| attributes.get(name).is_some_and(|it: &String| it == value);
        content.extras.system.extend(self.trace.map(|it| (TRACE_HEADER.into(), it.to_owned())));
        content.extras.version = Some(topic.version);
        if !topic.is_fifo {
            return match given {
                None => Ok(content.into_message(&topic.address)),
                Some(_) => Err(bad(
                    "MessageDeduplicationId Reason: The request includes MessageDeduplicationId parameter that is not valid for this topic type",
                )),
            };
        }
        let group = content.group.as_deref();
        let group =
            group.ok_or_else(|| bad("The MessageGroupId parameter is required for FIFO topics"))?;
        let is_by_content = is("ContentBasedDeduplication", "true");
        let of_content = || is_by_content.then(|| hex(&sha256(content.body.as_bytes())));
        let id = given.map(str::to_owned).or_else(of_content).ok_or_else(|| {
            bad("The topic should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly")
        })?;
        let scope = if is("FifoThroughputScope", "MessageGroup") { group } else { "" };
        let key = sha256(format!("{scope} {id}").as_bytes()).to_vec();
        content.extras.system.insert(DEDUP_ID.into(), id);
        Ok(content.into_message(&topic.address).dedup_key(key).dedup_for(FIFO_DEDUP_WINDOW))
    }

    /// Stores messages in their order, and returns the result of each.
    async fn hand_over(
        &self,
        topic: &Resource,
        messages: Vec<Message>,
    ) -> Result<Vec<Result<Value>>> {
        let tenant = self.tenant;
        // What is cached may lack a subscription that another front end has just made.
        let is_unwanted = topic.definition.subscriptions.is_empty()
            && Box::pin(tenant.client.address_info(&topic.address)).await?.groups.is_empty();
        let (mut sent, mut results) = (Vec::new(), Vec::new());
        for message in messages {
            let message = if is_unwanted { message.ttl(UNWANTED_TTL) } else { message };
            sent.push(tenant.producer.enqueue(message).await);
        }
        for pending in sent {
            let confirmed =
                async { Sent { pending: pending?, digests: json!({}) }.confirmed(topic).await };
            results.push(confirmed.await);
        }
        Ok(results)
    }
}

fn ids_of(entries: &[Value]) -> Result<Vec<&str>> {
    let ids = Vec::from_iter(entries.iter().map(|it| it["Id"].as_str().unwrap_or_default()));
    let of_id = "The Id of a batch entry in the batch request";
    Err(match ids.iter().find(|id| id.len() > 80 || !names::is_plain(id)) {
        _ if ids.is_empty() => {
            error::EMPTY_BATCH.because("The batch request doesn't contain any entries.")
        }
        _ if ids.len() > 10 => error::TOO_MANY_ENTRIES
            .because("The batch request contains more entries than permissible."),
        Some(id) if id.len() > 80 => {
            error::ENTRY_ID.because(format!("{of_id} is too long: {id:.300}"))
        }
        Some(id) => {
            error::ENTRY_ID.because(format!("{of_id} contains an impermissible character: {id}"))
        }
        None if BTreeSet::from_iter(&ids).len() < ids.len() => error::SAME_ENTRY_IDS
            .because("Two or more batch entries in the request have the same Id."),
        None => return Ok(ids),
    })
}

/// The message that the queue at `address` gets of `seen`, which was read as `content`.
pub(crate) fn notification(
    (topic, subscription): (&Resource, &Subscription),
    (seen, mut content): (&Seen, Content),
    address: &str,
) -> Message {
    let (mut system, is_fifo) =
        (std::mem::take(&mut content.extras.system), names::is_fifo(subscription.queue()));
    let subject = system.remove(SUBJECT);
    system.retain(|name, _| name == TRACE_HEADER || is_fifo && name == DEDUP_ID);
    let attributes = std::mem::take(&mut content.extras.attributes);
    content.extras = Extras { system, ..Extras::default() };
    let mut message = if subscription.is(RAW, "true") {
        content.extras.attributes = attributes;
        content.into_copy(seen, address)
    } else {
        let field = |(name, Attribute(kind, value))| (name, json!({"Type": kind, "Value": value}));
        let (Subscription { endpoint, id, .. }, arn) = (subscription, &topic.definition.arn);
        // Parsers demand these three fields. No front end has a key that a reader could trust.
        let unsigned = |text: String| (!topic.is_fifo).then_some(text);
        let mut envelope = without_empty(json!({
            "Type": "Notification",
            "MessageId": uuid_of(&seen.id.to_string()),
            "SequenceNumber": topic.is_fifo.then(|| sequence_number(seen.offset)),
            "TopicArn": arn,
            "Subject": subject,
            "Timestamp": rfc3339(seen.published_at),
            "SignatureVersion": unsigned(topic.definition.attributes.get("SignatureVersion").cloned().unwrap_or("1".into())),
            "Signature": unsigned("unsigned".into()),
            "SigningCertURL": unsigned(format!("{endpoint}/SimpleNotificationService-unsigned.pem")),
            "UnsubscribeURL": format!("{endpoint}/?Action=Unsubscribe&SubscriptionArn={arn}:{id}"),
            "MessageAttributes": Map::from_iter(attributes.into_iter().map(field)),
        }));
        envelope["Message"] = std::mem::take(&mut content.body).into();
        Content { body: envelope.to_string(), ..content }.into_message(address)
    };
    message.key = seen.key.clone().filter(|_| is_fifo || !topic.is_fifo);
    message
}
