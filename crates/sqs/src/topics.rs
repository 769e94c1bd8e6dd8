//! The operations on topics, and the choice among all operations of SNS.

use std::sync::Arc;

use serde_json::{Value, json};
use swarmmq_client::{AddressOptions, Order, admin::address::UNLIMITED_ATTEMPTS};

use crate::{
    call::{Call, statement},
    definition::{Definition, MESSAGE_BYTES_MAX, STORED_BYTES_MAX, Texts},
    error::{self, Fault, Result, bad},
    names::{
        self,
        Service::{self, Sns},
    },
    tenant::Resource,
    wire::without_empty,
};

/// All operations.
pub(crate) const ACTIONS: [&str; 19] = [
    "AddPermission",
    "ConfirmSubscription",
    "CreateTopic",
    "DeleteTopic",
    "GetSubscriptionAttributes",
    "GetTopicAttributes",
    "ListSubscriptions",
    "ListSubscriptionsByTopic",
    "ListTagsForResource",
    "ListTopics",
    "Publish",
    "PublishBatch",
    "RemovePermission",
    "SetSubscriptionAttributes",
    "SetTopicAttributes",
    "Subscribe",
    "TagResource",
    "Unsubscribe",
    "UntagResource",
];
/// What the default policy of a topic lists.
const OWNER_ACTIONS: [&str; 8] = [
    "GetTopicAttributes",
    "SetTopicAttributes",
    "AddPermission",
    "RemovePermission",
    "DeleteTopic",
    "Subscribe",
    "ListSubscriptionsByTopic",
    "Publish",
];
const PAGE_ITEMS: usize = 100;
const SIZE: &str = "MaximumMessageSize";
const SIZE_MIN: u64 = 1 << 10;
const SIZE_DEFAULT: u64 = 256 << 10;

/// The limit of a topic for one message, and for one batch.
pub(crate) fn message_bytes_max(topic: &Resource) -> u64 {
    let size = topic.definition.attributes.get(SIZE);
    size.and_then(|size| size.parse().ok()).unwrap_or(SIZE_DEFAULT)
}

/// The service that a form is for. Its version says that, but a form made by hand may lack one.
pub(crate) fn service_of(form: &Value) -> Service {
    let action = form["Action"].as_str().unwrap_or_default();
    let is_of_sns = match action.ends_with("Permission") {
        true => form.get("TopicArn").is_some(),
        false => ACTIONS.contains(&action),
    };
    if is_of_sns || form["Version"] == "2010-03-31" { Sns } else { Service::Sqs }
}

/// What follows the account in `arn`, which is the value of `parameter`.
pub(crate) fn resource_in<'a>(parameter: &str, arn: &'a str) -> Result<&'a str> {
    let why = match Vec::from_iter(arn.splitn(6, ':'))[..] {
        [_, _, _, _, _, resource] => return Ok(resource),
        [""] if parameter == "SubscriptionArn" => "no value for required parameter".to_owned(),
        ref all => format!("An ARN must have at least 6 elements, not {}", all.len()),
    };
    Err(bad(format!("{parameter} Reason: {why}")))
}

impl Call<'_> {
    /// Runs one of [`ACTIONS`]. Null: it has no result.
    pub(crate) async fn run_sns(&self, action: &str) -> Result<Value> {
        let done = |()| Value::Null;
        match action {
            "Publish" => self.publish().await,
            "PublishBatch" => self.publish_batch().await,
            "CreateTopic" => Box::pin(self.create_topic()).await,
            "DeleteTopic" => Box::pin(self.delete_topic()).await.map(done),
            "ListTopics" => {
                let topic = |name: String| json!({"TopicArn": self.topic_arn(&name)});
                let all = self.tenant.names(Sns).await?.into_iter().map(topic);
                self.sns_page("Topics", all.collect())
            }
            "GetTopicAttributes" => Ok(json!({"Attributes": self.all_of(&*self.topic().await?)})),
            "SetTopicAttributes" => Box::pin(self.set_topic_attribute()).await.map(done),
            "TagResource" | "UntagResource" | "ListTagsForResource" => {
                Box::pin(self.use_tags(action)).await
            }
            "AddPermission" | "RemovePermission" => Box::pin(self.permit(action)).await.map(done),
            _ => Box::pin(self.run_on_subscriptions(action)).await,
        }
    }

    pub(crate) fn topic_name(&self) -> Result<&str> {
        resource_in("TopicArn", self.parameters.text("TopicArn")?.unwrap_or_default())
    }

    /// The topic of the request, as it is now.
    pub(crate) async fn topic(&self) -> Result<Arc<Resource>> {
        self.tenant.read(Sns, self.topic_name()?).await
    }

    /// One page of `all` under this name, with the token for the next.
    pub(crate) fn sns_page(&self, name: &str, all: Vec<Value>) -> Result<Value> {
        let token = self.parameters.text("NextToken")?.filter(|it| !it.is_empty());
        let from: usize = token.map_or(Ok(0), str::parse).map_err(|_| bad("NextToken"))?;
        let next = from.checked_add(PAGE_ITEMS).filter(|next| *next < all.len());
        let mut page = without_empty(json!({"NextToken": next.map(|it| it.to_string())}));
        page[name] = all.into_iter().skip(from).take(PAGE_ITEMS).collect();
        Ok(page)
    }

    /// Its steps can be repeated, and the metadata comes last. So a retry completes the topic.
    async fn create_topic(&self) -> Result<Value> {
        let (tenant, name) = (self.tenant, self.parameters.text("Name")?.unwrap_or_default());
        let (mut given, is_fifo) = (self.parameters.text_map("Attributes")?, names::is_fifo(name));
        let is_marked = given.remove("FifoTopic").is_some_and(|it| it.eq_ignore_ascii_case("true"));
        let address = tenant.address_of(Sns, name).ok().filter(|_| is_marked == is_fifo);
        let address = address.ok_or_else(|| bad("Topic Name"))?;
        if self.parameters.text("DataProtectionPolicy")?.is_some_and(|it| !it.is_empty()) {
            return Err(bad(
                "DataProtectionPolicy Reason: SwarmMQ has no data protection policies",
            ));
        }
        let mut new = Definition { arn: self.topic_arn(name), ..Definition::default() };
        for (attribute, value) in given {
            let value = checked(&attribute, value, is_fifo);
            let value = value.map_err(|why| bad(format!("Attributes Reason: {why}")))?;
            new.attributes.extend((!value.is_empty()).then_some((attribute, value)));
        }
        new.tag(&self.tags()?, &too_many_tags())?;
        loop {
            match tenant.read(Sns, name).await {
                Err(fault) if fault.kind == error::NO_QUEUE => {
                    let order = if is_fifo { Order::Key } else { Order::None };
                    tenant.client.create_address(&address, order, Default::default()).await?;
                }
                Err(fault) => return Err(fault),
                Ok(topic) if topic.version > 0 => break self.compare_topic(&topic, &new)?,
                Ok(topic) => {
                    // A subscription gives nothing up, and one that is stuck must not fill the
                    // topic for the others. Quotas and shares still bound it.
                    let options = AddressOptions::default()
                        .attempts_max(UNLIMITED_ATTEMPTS)
                        .backlog_bytes_max(1 << 50)
                        .message_bytes_max(STORED_BYTES_MAX);
                    tenant.client.update_address(&address, options).await?;
                    if tenant.write(&topic, &new).await? {
                        break;
                    }
                }
            }
        }
        Ok(json!({"TopicArn": new.arn}))
    }

    /// Fails if a topic that exists has other attributes or tags than `new`.
    fn compare_topic(&self, topic: &Resource, new: &Definition) -> Result<()> {
        let mut has = self.all_of(topic);
        has.insert(SIZE.into(), message_bytes_max(topic).to_string());
        if new.attributes.iter().any(|(name, value)| has.get(name) != Some(value)) {
            return Err(bad("Attributes Reason: Topic already exists with different attributes"));
        }
        match new.tags.iter().all(|(key, value)| topic.definition.tags.get(key) == Some(value)) {
            true => Ok(()),
            false => Err(bad("Tags Reason: Topic already exists with different tags")),
        }
    }

    /// The filters go last, so that no subscription is left without its own.
    async fn delete_topic(&self) -> Result<()> {
        let address = self.tenant.address_of(Sns, self.topic_name()?)?;
        for address in [address.clone(), names::filters_of(&address)] {
            match self.tenant.remove(&address).await {
                Err(fault) if fault.kind == error::NO_QUEUE => {}
                other => other?,
            }
        }
        Ok(())
    }

    fn default_policy(&self, name: &str) -> Value {
        let statement = json!({
            "Sid": "__default_statement_ID",
            "Effect": "Allow",
            "Principal": {"AWS": "*"},
            "Action": OWNER_ACTIONS.map(|action| format!("SNS:{action}")),
            "Resource": self.topic_arn(name),
            "Condition": {"StringEquals": {"AWS:SourceOwner": self.account}},
        });
        json!({"Version": "2008-10-17", "Id": "__default_policy_ID", "Statement": [statement]})
    }

    /// The attributes that are set, and the defaults of the others.
    fn all_of(&self, topic: &Resource) -> Texts {
        // It is about HTTP, but tools parse it.
        let delivery = json!({"http": {
            "defaultHealthyRetryPolicy": {
                "minDelayTarget": 20, "maxDelayTarget": 20, "numRetries": 3,
                "numMaxDelayRetries": 0, "numNoDelayRetries": 0, "numMinDelayRetries": 0,
                "backoffFunction": "linear",
            },
            "disableSubscriptionOverrides": false,
            "defaultRequestPolicy": {"headerContentType": "text/plain; charset=UTF-8"},
        }});
        let defaults = [
            ("TopicArn", self.topic_arn(&topic.name)),
            ("Owner", self.account.to_owned()),
            ("DisplayName", String::new()),
            ("Policy", self.default_policy(&topic.name).to_string()),
            ("EffectiveDeliveryPolicy", delivery.to_string()),
            ("SubscriptionsConfirmed", topic.definition.subscriptions.len().to_string()),
            ("SubscriptionsDeleted", "0".into()),
            ("SubscriptionsPending", "0".into()),
        ];
        let of_fifo = [("FifoTopic", "true".into()), ("ContentBasedDeduplication", "false".into())];
        let defaults = defaults.into_iter().chain(of_fifo.into_iter().filter(|_| topic.is_fifo));
        let defaults = defaults.map(|(name, value)| (name.to_owned(), value));
        defaults.chain(topic.definition.attributes.clone()).collect()
    }

    async fn set_topic_attribute(&self) -> Result<()> {
        let (name, attribute) = (self.topic_name()?, self.parameters.required("AttributeName")?);
        let value = self.parameters.text("AttributeValue")?.unwrap_or_default();
        let value = checked(attribute, value.to_owned(), names::is_fifo(name)).map_err(bad)?;
        if attribute == SIZE {
            // A topic of an earlier release has the default limit of an address.
            let options = AddressOptions::default().message_bytes_max(STORED_BYTES_MAX);
            self.tenant.client.update_address(&self.tenant.address_of(Sns, name)?, options).await?;
        }
        let changes = Texts::from([(attribute.to_owned(), value)]);
        let change = |it: &mut Definition| {
            it.set(&changes);
            Ok(())
        };
        self.tenant.change(Sns, name, change).await
    }

    fn tags(&self) -> Result<Texts> {
        let mut tags = Texts::new();
        for tag in self.parameters.list("Tags")? {
            let [key, value] = ["Key", "Value"].map(|it| tag[it].as_str().unwrap_or_default());
            if tags.insert(key.to_owned(), value.to_owned()).is_some() {
                return Err(bad("Duplicated keys are not allowed."));
            }
        }
        Ok(tags)
    }

    async fn use_tags(&self, action: &str) -> Result<Value> {
        let arn = self.parameters.required("ResourceArn")?;
        let name = resource_in("ResourceArn", arn).unwrap_or_default();
        let (tags, keys) = (self.tags()?, self.parameters.texts("TagKeys")?);
        let change = |it: &mut Definition| {
            it.tags.retain(|key, _| !keys.contains(&key.as_str()));
            it.tag(&tags, &too_many_tags()).map(|()| json!({}))
        };
        let result = match action {
            "ListTagsForResource" => self.tenant.read(Sns, name).await.map(|topic| {
                let tag = |(key, value)| json!({"Key": key, "Value": value});
                json!({"Tags": Vec::from_iter(topic.definition.tags.iter().map(tag))})
            }),
            _ => self.tenant.change(Sns, name, change).await,
        };
        result.map_err(|fault| match fault.kind {
            error::NO_QUEUE => error::NO_TAGGED.because("Resource does not exist"),
            _ => fault,
        })
    }

    /// `AddPermission` and `RemovePermission`.
    async fn permit(&self, action: &str) -> Result<()> {
        let (name, label) = (self.topic_name()?, self.parameters.required("Label")?);
        let (accounts, actions) =
            (self.parameters.texts("AWSAccountId")?, self.parameters.texts("ActionName")?);
        let change = |all: &mut Vec<Value>| {
            if action == "RemovePermission" {
                all.retain(|it| it["Sid"] != label);
            } else if all.iter().any(|it| it["Sid"] == label) {
                return Err(bad("Statement already exists"));
            } else if actions.iter().any(|it| !OWNER_ACTIONS.contains(it) && *it != "Receive") {
                return Err(bad("Policy statement action out of service scope!"));
            } else {
                all.push(statement((label, &self.topic_arn(name)), &accounts, ("SNS", &actions)));
            }
            Ok(())
        };
        let policy = || self.default_policy(name);
        self.tenant.change(Sns, name, |it| it.change_statements(policy(), change)).await
    }
}

fn too_many_tags() -> Fault {
    error::TOO_MANY_TAGS.because("Could not complete request: tag quota of per resource exceeded")
}

/// The value of an attribute as it is stored. An empty one removes it.
fn checked(name: &str, value: String, is_fifo: bool) -> std::result::Result<String, String> {
    let one_of = |all: &[&str]| {
        let found = all.iter().find(|it| it.eq_ignore_ascii_case(&value));
        found.map(|it| (*it).to_owned()).ok_or_else(|| format!("{name}: Invalid value [{value}]."))
    };
    let is_of_logs = name.ends_with("FeedbackRoleArn") || name.ends_with("FeedbackSampleRate");
    match name {
        "ContentBasedDeduplication" if is_fifo => one_of(&["true", "false"]),
        "ContentBasedDeduplication" if one_of(&["false"]).is_ok() => Ok(String::new()),
        "FifoThroughputScope" if is_fifo => one_of(&["Topic", "MessageGroup", ""]),
        SIZE => match value.parse() {
            Ok(bytes @ SIZE_MIN..=MESSAGE_BYTES_MAX) => Ok(bytes.to_string()),
            _ => Err(format!(
                "{SIZE}: Invalid value [{value}]. Must be from {SIZE_MIN} to {MESSAGE_BYTES_MAX}."
            )),
        },
        "SignatureVersion" => one_of(&["1", "2", ""]),
        "Policy" | "DeliveryPolicy" if !value.is_empty() => match serde_json::from_str(&value) {
            Ok(policy @ Value::Object(_)) if name == "Policy" => Ok(policy.to_string()),
            Ok(Value::Object(_)) => Ok(value),
            _ => Err(format!("{name}: failed to parse JSON.")),
        },
        "ArchivePolicy" if ["", "{}"].contains(&value.as_str()) => Ok(String::new()),
        "ArchivePolicy" => Err("ArchivePolicy: SwarmMQ has no archive of a topic".into()),
        "Policy" | "DeliveryPolicy" | "DisplayName" | "KmsMasterKeyId" | "TracingConfig" => {
            Ok(value)
        }
        _ if is_of_logs => Ok(value),
        _ => Err("AttributeName".into()),
    }
}
