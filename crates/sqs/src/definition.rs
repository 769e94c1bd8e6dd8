//! What is stored about a queue or topic beside its messages, and the rules of a queue's
//! attributes.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use swarmmq_client::{AddressOptions, admin::address::UNLIMITED_ATTEMPTS};

use crate::{
    error::{self, Fault, Result, invalid},
    moving::Task,
    names,
    targets::Target,
};

pub(crate) const MESSAGE_BYTES_MAX: u64 = 1 << 20;
pub(crate) const VISIBILITY_MAX_S: u64 = 43_200;
pub(crate) const DELAY_MAX_S: u64 = 900;
pub(crate) const WAIT_MAX_S: u64 = 20;
/// Limit of the address. Attributes can take twice their size, and have names beside it.
pub(crate) const STORED_BYTES_MAX: u64 = 3 * MESSAGE_BYTES_MAX;
pub(crate) const FIFO_DEDUP_WINDOW: Duration = Duration::from_secs(300);
/// Time for which a queue knows a copy that has left it. A front end that ends between a copy and
/// its acknowledgement must be followed by another within it. Each name takes memory of the nodes.
const COPY_DEDUP_WINDOW: Duration = Duration::from_hours(1);
const TAGS_MAX: usize = 50;
/// Begins the name of a group whose messages are copied to another address.
const FORWARDING_PREFIX: &str = "forward-";

pub(crate) type Texts = BTreeMap<String, String>;

enum Rule {
    Number(u64, u64),
    OneOf([&'static str; 2]),
    Json,
    Text,
}

const FLAG: Rule = Rule::OneOf(["false", "true"]);

/// The attributes that can be set: name, valid values, default. `FIFO_ONLY` of them come first.
const ATTRIBUTES: [(&str, Rule, Option<&str>); 15] = [
    ("FifoQueue", FLAG, Some("true")),
    ("ContentBasedDeduplication", FLAG, Some("false")),
    ("DeduplicationScope", Rule::OneOf(["queue", "messageGroup"]), Some("queue")),
    ("FifoThroughputLimit", Rule::OneOf(["perQueue", "perMessageGroupId"]), Some("perQueue")),
    ("DelaySeconds", Rule::Number(0, DELAY_MAX_S), Some("0")),
    ("MaximumMessageSize", Rule::Number(1024, MESSAGE_BYTES_MAX), Some("1048576")),
    ("MessageRetentionPeriod", Rule::Number(60, 1_209_600), Some("345600")),
    ("ReceiveMessageWaitTimeSeconds", Rule::Number(0, WAIT_MAX_S), Some("0")),
    ("VisibilityTimeout", Rule::Number(0, VISIBILITY_MAX_S), Some("30")),
    ("SqsManagedSseEnabled", FLAG, Some("true")),
    ("KmsMasterKeyId", Rule::Text, None),
    ("KmsDataKeyReusePeriodSeconds", Rule::Number(60, 86_400), None),
    ("Policy", Rule::Json, None),
    ("RedrivePolicy", Rule::Json, None),
    ("RedriveAllowPolicy", Rule::Json, None),
];
const FIFO_ONLY: usize = 4;

/// The metadata of the address of a queue or topic, as JSON.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Definition {
    /// Those that were set.
    pub(crate) attributes: Texts,
    pub(crate) tags: Texts,
    pub(crate) created_ms: u64,
    pub(crate) modified_ms: u64,
    /// Part of each deduplication key, so that a purge forgets the earlier ones.
    pub(crate) purges: u64,
    pub(crate) purged_ms: u64,
    /// The latest tasks that move its messages, the newest first.
    pub(crate) tasks: Vec<Task>,
    /// The latest redrive policy. It outlasts its removal, for the dead letters that it has made.
    pub(crate) redrive: Option<Redrive>,
    /// Of a topic: its ARN as its creator has seen it.
    pub(crate) arn: String,
    pub(crate) subscriptions: Vec<Subscription>,
}

/// When, and to which queue, messages go that were received too often.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Redrive {
    pub(crate) target_arn: String,
    pub(crate) receives_max: u32,
}

/// A queue that gets the messages of a topic.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Subscription {
    /// The end of its ARN.
    pub(crate) id: String,
    pub(crate) queue_arn: String,
    /// The prefix of the queue. `None`: that of the topic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) prefix: Option<String>,
    /// The endpoint that it was made at, for the URLs in an envelope.
    pub(crate) endpoint: String,
    /// Who has made it.
    pub(crate) principal: String,
    /// Those that were set, except `FilterPolicy`.
    pub(crate) attributes: Texts,
    /// The id of the message that has its filter policy, which can quote values of messages.
    pub(crate) filter: Option<String>,
    /// Those that waiting messages were published under, oldest first. Each is with the last
    /// version of the definition that had it.
    pub(crate) earlier_filters: Vec<(u64, Option<String>)>,
}

impl Redrive {
    pub(crate) fn target(&self) -> &str {
        names::name_in_arn(&self.target_arn).unwrap_or_default()
    }
}

impl Subscription {
    pub(crate) fn queue(&self) -> &str {
        names::name_in_arn(&self.queue_arn).unwrap_or_default()
    }

    /// Its queue, and then that for what this cannot take.
    pub(crate) fn targets(&self) -> Vec<Target> {
        let first = Target { prefix: self.prefix.clone(), name: self.queue().to_owned() };
        [first].into_iter().chain(self.dead_letter_queue().map(Target::own)).collect()
    }

    /// The filter for a message whose publisher has seen this version of the definition.
    pub(crate) fn filter_at(&self, version: u64) -> Option<&String> {
        let earlier = self.earlier_filters.iter().find(|(last, _)| version <= *last);
        earlier.map_or(&self.filter, |(_, filter)| filter).as_ref()
    }

    pub(crate) fn filters(&self) -> impl Iterator<Item = &String> {
        self.earlier_filters.iter().map(|(_, filter)| filter).chain([&self.filter]).flatten()
    }

    /// Its group of the topic's address. It shows the queue to operators.
    pub(crate) fn group(&self) -> String {
        format!("{FORWARDING_PREFIX}{:.42}-{:.13}", self.queue().replace('.', "-"), self.id)
    }

    /// Whether `group` is that of the subscription with this id.
    pub(crate) fn is_group_of(id: &str, group: &str) -> bool {
        group.starts_with(FORWARDING_PREFIX)
            && id.len() == 36
            && group.ends_with(&format!("-{id:.13}"))
    }

    pub(crate) fn is(&self, attribute: &str, value: &str) -> bool {
        self.attributes.get(attribute).is_some_and(|it| it == value)
    }

    /// The queue for what its own cannot take.
    fn dead_letter_queue(&self) -> Option<String> {
        let policy: Value = serde_json::from_str(self.attributes.get("RedrivePolicy")?).ok()?;
        names::name_in_arn(policy["deadLetterTargetArn"].as_str()?).map(str::to_owned)
    }
}

/// The group of `ADDRESS.dlq` whose letters go to the target of the redrive policy.
pub(crate) fn letters_group() -> String {
    format!("{FORWARDING_PREFIX}letters")
}

fn known(is_fifo: bool) -> &'static [(&'static str, Rule, Option<&'static str>)] {
    &ATTRIBUTES[if is_fifo { 0 } else { FIFO_ONLY }..]
}

pub(crate) fn is_attribute(name: &str) -> bool {
    ATTRIBUTES.iter().any(|(known, ..)| *known == name)
}

pub(crate) fn unknown_attribute(name: &str) -> Fault {
    error::ATTRIBUTE_NAME.because(format!("Unknown Attribute {name:.100}."))
}

/// Checks attributes, and returns them as they are stored. An empty value removes one.
pub(crate) fn checked(given: Texts, is_fifo: bool) -> Result<Texts> {
    let is_set = |name, to: fn(&str) -> bool| given.get(name).is_some_and(|it: &String| to(it));
    if is_set("KmsMasterKeyId", |it| !it.is_empty())
        && is_set("SqsManagedSseEnabled", |it| it == "true")
    {
        return Err(error::ATTRIBUTE_NAME.because("You can use one type of server-side encryption (SSE) at one time. You can either enable KMS SSE or SQS SSE."));
    }
    given
        .into_iter()
        .map(|(name, value)| Ok((name.clone(), checked_value(&name, value, is_fifo)?)))
        .collect()
}

fn checked_value(name: &str, value: String, is_fifo: bool) -> Result<String> {
    let Some((_, rule, _)) = known(is_fifo).iter().find(|(known, ..)| *known == name) else {
        return Err(match name {
            "DeduplicationScope" | "FifoThroughputLimit" => error::ATTRIBUTE_NAME
                .because(format!("You can specify the {name} only when FifoQueue is set to true.")),
            _ => unknown_attribute(name),
        });
    };
    let wrong = |reason: &str| {
        error::ATTRIBUTE_VALUE.because(format!("Invalid value for the parameter {name}.{reason}"))
    };
    let valid = match rule {
        _ if name == "FifoQueue" && !value.eq_ignore_ascii_case("true") => {
            return Err(wrong(" Reason: Modifying queue type is not supported."));
        }
        Rule::Number(least, most) => value
            .parse::<u64>()
            .ok()
            .filter(|it| (*least..=*most).contains(it))
            .map(|it| it.to_string()),
        Rule::OneOf(all) => {
            all.iter().find(|it| it.eq_ignore_ascii_case(&value)).map(|it| (*it).to_owned())
        }
        Rule::Json if name == "RedrivePolicy" && !value.is_empty() => Some(read_redrive(&value)?.1),
        Rule::Json if !value.is_empty() => {
            serde_json::from_str::<Value>(&value).is_ok_and(|it| it.is_object()).then_some(value)
        }
        Rule::Json | Rule::Text => Some(value),
    };
    valid.ok_or_else(|| wrong(""))
}

/// A redrive policy, and its text as SQS returns it.
fn read_redrive(text: &str) -> Result<(Redrive, String)> {
    let wrong = |reason| invalid("RedrivePolicy", text, reason);
    let policy: Value =
        serde_json::from_str(text).map_err(|_| wrong("Redrive policy is not a valid JSON map."))?;
    let (arn, count) = (&policy["deadLetterTargetArn"], &policy["maxReceiveCount"]);
    let target = arn.as_str().filter(|it| names::name_in_arn(it).is_some());
    let target = target.ok_or_else(|| wrong("Invalid value for deadLetterTargetArn."))?;
    let count = count.as_u64().or_else(|| count.as_str()?.parse().ok());
    let receives_max = count.filter(|count| (1..=1000).contains(count));
    let receives_max = receives_max.ok_or_else(|| {
        wrong("Invalid value for maxReceiveCount: valid values are from 1 to 1000 both inclusive.")
    })?;
    let text = json!({"deadLetterTargetArn": arn, "maxReceiveCount": receives_max}).to_string();
    Ok((Redrive { target_arn: target.to_owned(), receives_max: receives_max as u32 }, text))
}

/// The redrive policy among [`checked`] attributes.
pub(crate) fn redrive_in(attributes: &Texts) -> Option<Redrive> {
    read_redrive(attributes.get("RedrivePolicy")?).ok().map(|(redrive, _)| redrive)
}

/// The settings of an address that follow from these attributes.
pub(crate) fn options_of(attributes: &Texts) -> AddressOptions {
    let seconds = |name: &str| attributes.get(name)?.parse().ok().map(Duration::from_secs);
    let lease = seconds("VisibilityTimeout").filter(|lease| !lease.is_zero());
    let options = AddressOptions::default().lease(lease).delay(seconds("DelaySeconds"));
    let attempts = |_| redrive_in(attributes).map_or(UNLIMITED_ATTEMPTS, |it| it.receives_max);
    options
        .max_age(seconds("MessageRetentionPeriod"))
        .attempts_max(attributes.get("RedrivePolicy").map(attempts))
}

impl Definition {
    /// The attributes that are set, and the defaults of the others.
    pub(crate) fn effective(&self, is_fifo: bool) -> Texts {
        let default = |(name, _, value): &(&str, _, Option<&str>)| {
            Some(((*name).to_owned(), (*value)?.to_owned()))
        };
        let mut all: Texts = known(is_fifo).iter().filter_map(default).collect();
        if self.attributes.contains_key("KmsMasterKeyId") {
            all.insert("SqsManagedSseEnabled".into(), "false".into());
            all.insert("KmsDataKeyReusePeriodSeconds".into(), "300".into());
        }
        all.extend(self.attributes.clone());
        all.retain(|name, _| {
            !name.starts_with("Kms") || self.attributes.contains_key("KmsMasterKeyId")
        });
        all
    }

    /// The settings of the address of a new queue.
    pub(crate) fn first_options(&self, is_fifo: bool) -> AddressOptions {
        let options = options_of(&self.effective(is_fifo));
        let attempts_max = options.attempts_max.unwrap_or(UNLIMITED_ATTEMPTS);
        options
            .attempts_max(attempts_max)
            .message_bytes_max(STORED_BYTES_MAX)
            .dedup_window(COPY_DEDUP_WINDOW)
    }

    /// The names of the queues that front ends copy its messages to.
    pub(crate) fn targets(&self) -> impl Iterator<Item = Target> {
        let subscribed = self.subscriptions.iter().flat_map(Subscription::targets);
        subscribed.chain(self.redrive.iter().map(|it| Target::own(it.target())))
    }

    pub(crate) fn text(&self, name: &str) -> &str {
        let default = || ATTRIBUTES.iter().find(|(known, ..)| *known == name)?.2;
        self.attributes.get(name).map(String::as_str).or_else(default).unwrap_or_default()
    }

    pub(crate) fn number(&self, name: &str) -> u64 {
        self.text(name).parse().unwrap_or_default()
    }

    /// Applies [`checked`] attributes.
    pub(crate) fn set(&mut self, changes: &Texts) {
        // Each kind of encryption switches the other off.
        if changes.get("SqsManagedSseEnabled").is_some_and(|it| it == "true") {
            self.attributes.retain(|name, _| !name.starts_with("Kms"));
        } else if changes.get("KmsMasterKeyId").is_some_and(|it| !it.is_empty()) {
            self.attributes.remove("SqsManagedSseEnabled");
        }
        self.redrive = redrive_in(changes).or(self.redrive.take());
        self.attributes.extend(changes.clone());
        self.attributes.retain(|_, value| !value.is_empty());
    }

    /// * `too_many`: the fault if it would have more than [`TAGS_MAX`].
    pub(crate) fn tag(&mut self, tags: &Texts, too_many: &Fault) -> Result<()> {
        let is_valid = |(key, value): (&String, &String)| {
            (1..=128).contains(&key.chars().count()) && value.chars().count() <= 256
        };
        if !tags.iter().all(is_valid) {
            let why = "Tags have keys of 1 to 128 characters, and values of at most 256.";
            return Err(error::PARAMETER.because(why));
        }
        self.tags.extend(tags.clone());
        if self.tags.len() <= TAGS_MAX { Ok(()) } else { Err(too_many.clone()) }
    }

    /// Whether the queue `source` may name this one in its redrive policy.
    pub(crate) fn allows_redrive_from(&self, source: &str) -> bool {
        let policy: Value =
            serde_json::from_str(self.text("RedriveAllowPolicy")).unwrap_or_default();
        let mut listed = policy["sourceQueueArns"].as_array().into_iter().flatten();
        match policy["redrivePermission"].as_str() {
            Some("denyAll") => false,
            Some("byQueue") => {
                listed.any(|arn| arn.as_str().and_then(names::name_in_arn) == Some(source))
            }
            _ => true,
        }
    }

    /// Changes the statements of the attribute `Policy`, which has no effect. Without one it
    /// begins with `default`.
    pub(crate) fn change_statements(
        &mut self,
        default: Value,
        change: impl FnOnce(&mut Vec<Value>) -> Result<()>,
    ) -> Result<()> {
        let stored = serde_json::from_str(self.text("Policy")).ok().filter(Value::is_object);
        let mut policy = stored.unwrap_or(default);
        let mut statements = match policy["Statement"].take() {
            Value::Array(all) => all,
            Value::Null => Vec::new(),
            only => vec![only],
        };
        change(&mut statements)?;
        let is_empty = statements.is_empty();
        policy["Statement"] = statements.into();
        self.set(
            &[("Policy".into(), if is_empty { String::new() } else { policy.to_string() })].into(),
        );
        Ok(())
    }
}
