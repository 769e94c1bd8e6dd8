//! Queues, topics and subscriptions that a file names.

use std::{collections::BTreeMap, sync::Arc};

use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

use crate::{
    call::Call,
    error::{self, Result},
    names,
    tenant::Tenant,
    wire::Parameters,
};

/// Attributes under their names in AWS. A table stands for its text in JSON.
type Attributes = Map<String, Value>;

/// What is to exist.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Declaration {
    queues: BTreeMap<String, Attributes>,
    topics: BTreeMap<String, Attributes>,
    subscriptions: Vec<Subscribed>,
}

#[derive(Debug, Deserialize)]
struct Subscribed {
    topic: String,
    queue: String,
    #[serde(flatten)]
    attributes: Attributes,
}

impl Declaration {
    /// Creates what is missing, and sets the attributes that it names. It removes nothing.
    ///
    /// The error names the entry and its fault. Earlier entries are done then.
    pub async fn create(
        &self,
        tenant: &Arc<Tenant>,
        (endpoint, region, account): (&str, &str, &str),
    ) -> std::result::Result<(), String> {
        let (path, trace, is_sandbox, stopping) = ("", None, true, &watch::channel(false).1);
        let parameters = Parameters(&Value::Null);
        let call = Call {
            tenant,
            parameters,
            path,
            endpoint,
            account,
            region,
            trace,
            is_sandbox,
            callers: None,
            stopping,
        };
        let failed = |what: &str, name: &str, fault: error::Fault| {
            format!("{what} {name}: {}", fault.message)
        };
        // All queues first, because a redrive policy needs its target.
        for name in self.queues.keys() {
            let fifo =
                Map::from_iter(names::is_fifo(name).then(|| ("FifoQueue".into(), true.into())));
            let created =
                call.sqs("CreateQueue", json!({"QueueName": name, "Attributes": fifo})).await;
            created.map_err(|fault| failed("queue", name, fault))?;
        }
        for (name, attributes) in &self.queues {
            let parameters = json!({"QueueUrl": name, "Attributes": call.texts_of(attributes)});
            let set = call.sqs("SetQueueAttributes", parameters).await;
            set.map_err(|fault| failed("queue", name, fault))?;
        }
        for (name, attributes) in &self.topics {
            call.declare_topic(name, attributes)
                .await
                .map_err(|fault| failed("topic", name, fault))?;
        }
        for it @ Subscribed { topic, queue, .. } in &self.subscriptions {
            if !self.topics.contains_key(topic) {
                return Err(format!(
                    "a subscription names the topic {topic}, which the file lacks"
                ));
            } else if !self.queues.contains_key(queue) {
                return Err(format!(
                    "a subscription names the queue {queue}, which the file lacks"
                ));
            }
            let made = call.declare_subscription(it).await;
            made.map_err(|fault| failed("subscription of", queue, fault))?;
        }
        Ok(())
    }
}

impl Call<'_> {
    async fn sqs(&self, action: &str, parameters: Value) -> Result<Value> {
        Call { parameters: Parameters(&parameters), ..*self }.run_sqs(action).await
    }

    async fn sns(&self, action: &str, parameters: Value) -> Result<Value> {
        Box::pin(Call { parameters: Parameters(&parameters), ..*self }.run_sns(action)).await
    }

    /// A redrive policy can name its target without the ARN.
    fn texts_of(&self, attributes: &Attributes) -> BTreeMap<String, String> {
        let text = |(name, mut value): (String, Value)| {
            if let Some(Value::String(target)) = value.get_mut("deadLetterTargetArn")
                && !target.contains(':')
            {
                *target = self.arn(target);
            }
            (name, value.as_str().map_or_else(|| value.to_string(), str::to_owned))
        };
        attributes.clone().into_iter().map(text).collect()
    }

    async fn declare_topic(&self, name: &str, attributes: &Attributes) -> Result<()> {
        let fifo = json!({"FifoTopic": names::is_fifo(name)});
        self.sns("CreateTopic", json!({"Name": name, "Attributes": fifo})).await?;
        let all = self.texts_of(attributes).into_iter().filter(|(name, _)| name != "FifoTopic");
        for (attribute, value) in all {
            let arn = self.topic_arn(name);
            let change =
                json!({"TopicArn": arn, "AttributeName": attribute, "AttributeValue": value});
            self.sns("SetTopicAttributes", change).await?;
        }
        Ok(())
    }

    async fn declare_subscription(&self, wanted: &Subscribed) -> Result<()> {
        let (topic, queue) = (self.topic_arn(&wanted.topic), self.arn(&wanted.queue));
        let parameters = json!({"TopicArn": topic, "Protocol": "sqs", "Endpoint": queue});
        let arn = &self.sns("Subscribe", parameters).await?["SubscriptionArn"];
        // Backwards, so that a scope comes before its policy.
        for (name, value) in self.texts_of(&wanted.attributes).into_iter().rev() {
            let change =
                json!({"SubscriptionArn": arn, "AttributeName": name, "AttributeValue": value});
            self.sns("SetSubscriptionAttributes", change).await?;
        }
        Ok(())
    }
}
