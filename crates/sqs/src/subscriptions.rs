//! The operations on subscriptions.
//!
//! A subscription is an entry in the definition of its topic, and a group that keeps the messages
//! for it. The group is made first and removed last, so an entry always has one.

use std::sync::Arc;

use serde_json::{Value, json};
use swarmmq_client::{Code, Error, Message, MessageId, Order, StartAt};

use crate::{
    call::Call,
    definition::{Definition, Subscription, Texts},
    error::{self, Fault, Result, bad},
    filter::{self, Filter},
    names::{
        self,
        Service::{Sns, Sqs},
    },
    tenant::{Resource, Tenant},
    topics::resource_in,
    uuid_of,
};

const FILTER: &str = "FilterPolicy";
const SCOPE: &str = "FilterPolicyScope";
const BODY_SCOPE: &str = "MessageBody";
pub(crate) const RAW: &str = "RawMessageDelivery";
const OTHER_PROTOCOLS: [&str; 8] =
    ["application", "email", "email-json", "firehose", "http", "https", "lambda", "sms"];
/// An address has at most 100 groups, and its metadata has 32 KiB.
const SUBSCRIPTIONS_MAX: usize = 100;

fn not_found() -> Fault {
    error::NOT_FOUND.because("Subscription does not exist")
}

/// The text of the filter policy in the message `id`, and whether it is for bodies. Cost: reads
/// those of the whole topic.
pub(crate) async fn policy_of(
    tenant: &Tenant,
    topic: &Resource,
    id: &str,
) -> Result<(String, bool)> {
    let address = names::filters_of(&topic.address);
    let lost =
        || error::UNAVAILABLE.because(format!("{address} lacks the filter policy. Set it again."));
    let mut pages = match tenant.client.peek_pages(&address, None, usize::MAX).await {
        Err(Error::Failed { code: Code::NoSuchAddress, .. }) => return Err(lost()),
        pages => pages?,
    };
    while let Some(page) = pages.next_page().await? {
        if let Some(found) = page.into_iter().flatten().find(|it| it.id.to_string() == id) {
            let is_of_body = found.headers.iter().any(|(_, scope)| scope == BODY_SCOPE);
            return Ok((String::from_utf8_lossy(&found.body).into_owned(), is_of_body));
        }
    }
    Err(lost())
}

impl Call<'_> {
    pub(crate) async fn run_on_subscriptions(&self, action: &str) -> Result<Value> {
        let list = |topics: &[Arc<Resource>]| {
            let all = topics.iter().flat_map(|topic| {
                topic.definition.subscriptions.iter().map(|it| self.summary(topic, it))
            });
            self.sns_page("Subscriptions", all.collect())
        };
        match action {
            "Subscribe" => self.subscribe().await,
            "Unsubscribe" => self.unsubscribe().await.map(|()| Value::Null),
            "ListSubscriptions" => list(&self.tenant.all(Sns).await?),
            "ListSubscriptionsByTopic" => list(&[self.topic().await?]),
            "GetSubscriptionAttributes" => self.subscription_attributes().await,
            "SetSubscriptionAttributes" => {
                let (topic, subscription) = self.subscription().await?;
                let name = self.parameters.required("AttributeName")?.to_owned();
                let value = self.parameters.text("AttributeValue")?.unwrap_or_default().to_owned();
                let changes = checked(subscription.queue(), [(name, value)].into()).map_err(bad)?;
                self.store(&topic, subscription, changes, "").await.map(|()| Value::Null)
            }
            // A queue needs no confirmation, so no token was ever made.
            "ConfirmSubscription" => Err(bad("Token")),
            _ => unreachable!("the caller passes one of ACTIONS"),
        }
    }

    fn summary(&self, topic: &Resource, subscription: &Subscription) -> Value {
        let arn = self.topic_arn(&topic.name);
        json!({
            "SubscriptionArn": format!("{arn}:{}", subscription.id),
            "TopicArn": arn,
            "Protocol": "sqs",
            "Endpoint": subscription.queue_arn,
            "Owner": self.account,
        })
    }

    /// The topic and the id in the ARN of the request.
    fn subscription_name(&self) -> Result<(&str, &str)> {
        let arn = self.parameters.text("SubscriptionArn")?.unwrap_or_default();
        resource_in("SubscriptionArn", arn)?.split_once(':').ok_or_else(|| bad("SubscriptionId"))
    }

    async fn subscription(&self) -> Result<(Arc<Resource>, Subscription)> {
        let (name, id) = self.subscription_name()?;
        let topic = match self.tenant.read(Sns, name).await {
            Err(fault) if fault.kind == error::NO_QUEUE => return Err(not_found()),
            topic => topic?,
        };
        let found = topic.definition.subscriptions.iter().find(|it| it.id == id).cloned();
        Ok((topic, found.ok_or_else(not_found)?))
    }

    async fn subscription_attributes(&self) -> Result<Value> {
        let (topic, subscription) = self.subscription().await?;
        let mut all = self.summary(&topic, &subscription);
        let principal = format!("arn:aws:iam::{}:user/{}", self.account, subscription.principal);
        all["SubscriptionPrincipal"] = principal.into();
        all["PendingConfirmation"] = "false".into();
        all["ConfirmationWasAuthenticated"] = "true".into();
        for (name, value) in self.effective(&topic, &subscription).await? {
            all[name] = value.into();
        }
        Ok(json!({"Attributes": all}))
    }

    /// The attributes that can be set, with their defaults.
    async fn effective(&self, topic: &Resource, subscription: &Subscription) -> Result<Texts> {
        let mut all = subscription.attributes.clone();
        all.entry(RAW.into()).or_insert("false".into());
        let scope = all.remove(SCOPE).unwrap_or("MessageAttributes".into());
        if let Some(id) = &subscription.filter {
            let (policy, _) = policy_of(self.tenant, topic, id).await?;
            all.extend([(FILTER.into(), policy), (SCOPE.into(), scope)]);
        }
        Ok(all)
    }

    async fn subscribe(&self) -> Result<Value> {
        let topic = self.topic().await?;
        match self.parameters.text("Protocol")?.unwrap_or_default() {
            "sqs" => {}
            other if OTHER_PROTOCOLS.contains(&other) => {
                return Err(bad(format!(
                    "Protocol Reason: SwarmMQ delivers only to sqs, not to {other}"
                )));
            }
            other => {
                return Err(bad(format!(
                    "Amazon SNS does not support this protocol string: {other}"
                )));
            }
        }
        let queue_arn = self.parameters.text("Endpoint")?.unwrap_or_default();
        let queue = names::name_in_arn(queue_arn).filter(|_| queue_arn.len() <= 160);
        let queue = queue.filter(|name| names::address_of("a", Sqs, name).is_some());
        let queue = queue.ok_or_else(|| bad("SQS endpoint ARN"))?;
        if names::is_fifo(queue) && !topic.is_fifo {
            return Err(bad(
                "Invalid parameter: Endpoint Reason: FIFO SQS Queues can not be subscribed to standard SNS topics",
            ));
        }
        let reason = "Attributes Reason: ";
        let changes = checked(queue, self.parameters.text_map("Attributes")?);
        let changes = changes.map_err(|why| bad(format!("{reason}{why}")))?;
        let prefix = self.prefix_of_queue(queue_arn, queue).await?;
        let place = prefix.as_ref().map_or(queue.to_owned(), |prefix| format!("{prefix} {queue}"));
        // Two requests for one queue make the same group, also a retry after half of the steps.
        let new = Subscription {
            id: uuid_of(&format!("{} {place}", topic.address)),
            queue_arn: queue_arn.to_owned(),
            prefix,
            endpoint: format!("{:.100}", self.endpoint),
            principal: self.tenant.principal().to_owned(),
            ..Subscription::default()
        };
        let arn = self.summary(&topic, &new)["SubscriptionArn"].take();
        match topic.definition.subscriptions.iter().find(|it| it.id == new.id) {
            None if topic.definition.subscriptions.len() >= SUBSCRIPTIONS_MAX => {
                let why = "A topic has at most 100 subscriptions.";
                return Err(error::TOO_MANY_SUBSCRIPTIONS.because(why));
            }
            None => self.store(&topic, new, changes, reason).await?,
            Some(old) => {
                let has = self.effective(&topic, old).await?;
                let is_different = |(name, value): (&String, &String)| {
                    let own = has.get(name).or(old.attributes.get(name));
                    own.is_some_and(|own| as_json(own) != as_json(value))
                        || own.is_none() && !value.is_empty() && name != SCOPE
                };
                if changes.iter().any(is_different) {
                    return Err(bad(format!(
                        "{reason}Subscription already exists with different attributes"
                    )));
                }
                // An operator may have removed its group.
                self.keep_messages(&topic, &old.group()).await?;
                if old.prefix.is_some() {
                    // Only the signer of the definition forwards, and it may have a new key.
                    self.tenant.change(Sns, &topic.name, |_| Ok(())).await?;
                }
            }
        }
        Ok(json!({"SubscriptionArn": arn}))
    }

    /// Applies [`checked`] attributes to a subscription, which is new if `topic` lacks it.
    ///
    /// * `reason`: what the text about an invalid filter policy begins with.
    async fn store(
        &self,
        topic: &Resource,
        mut subscription: Subscription,
        mut changes: Texts,
        reason: &str,
    ) -> Result<()> {
        let (tenant, id, group) = (self.tenant, subscription.id.clone(), subscription.group());
        let is_new = topic.definition.subscriptions.iter().all(|it| it.id != id);
        let given = changes.remove(FILTER);
        subscription.attributes.extend(changes.clone());
        tenant.check_targets(None, subscription.targets()).await?;
        let filter = match (given, &subscription.filter) {
            (Some(policy), _) => {
                Some(self.store_policy(topic, &subscription, policy, reason).await?)
            }
            (None, Some(old)) if changes.contains_key(SCOPE) => {
                let (policy, _) = policy_of(tenant, topic, old).await?;
                Some(self.store_policy(topic, &subscription, policy, reason).await?)
            }
            _ => None,
        };
        if is_new {
            self.keep_messages(topic, &group).await?;
        }
        let has_waiting = !is_new && {
            let info = tenant.client.address_info(&topic.address).await?;
            info.group(&group).is_some_and(|it| it.lag_messages > 0)
        };
        let change = |it: &mut Definition| {
            if is_new && it.subscriptions.iter().all(|other| other.id != id) {
                it.subscriptions.push(subscription.clone());
            }
            if it.arn.is_empty() {
                it.arn = self.topic_arn(&topic.name);
            }
            let own = it.subscriptions.iter_mut().find(|it| it.id == id).ok_or_else(not_found)?;
            own.attributes.extend(changes.clone());
            own.attributes.retain(|_, value| !value.is_empty());
            let before = own.clone();
            if let Some(new) = filter.clone() {
                own.earlier_filters.push((topic.version, std::mem::replace(&mut own.filter, new)));
                own.earlier_filters.retain(|_| has_waiting);
            }
            let is_unused = |id: &&String| own.filters().all(|it| it != *id);
            Ok(Vec::from_iter(before.filters().filter(is_unused).cloned()))
        };
        match tenant.change(Sns, &topic.name, change).await {
            Ok(unused) => self.drop_policies(unused).await,
            // It is certainly not stored, and a group without an entry would keep all messages.
            Err(fault) if fault.kind.is_of_sender() => {
                self.drop_policies(Vec::from_iter(filter.flatten())).await?;
                if is_new {
                    self.drop_group(&topic.address, &group).await?;
                }
                Err(fault)
            }
            Err(fault) => Err(fault),
        }
    }

    async fn keep_messages(&self, topic: &Resource, group: &str) -> Result<()> {
        match self.tenant.client.create_group(&topic.address, group, Some(StartAt::End)).await {
            Ok(()) => self.tenant.limit_wait(&topic.address, group).await,
            Err(Error::Failed { code: Code::Exists, .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Checks a policy for the scope of `subscription`. Returns the id of the message that has both
    /// now. `None`: it passes everything.
    async fn store_policy(
        &self,
        topic: &Resource,
        subscription: &Subscription,
        policy: String,
        reason: &str,
    ) -> Result<Option<String>> {
        if policy.is_empty() || as_json(&policy) == json!({}) {
            return Ok(None);
        }
        let is_of_body = subscription.is(SCOPE, BODY_SCOPE);
        Filter::read(&policy, is_of_body).map_err(|why| {
            if why == filter::NESTED { bad(why) } else { bad(format!("{reason}{FILTER}: {why}")) }
        })?;
        let (tenant, address) = (self.tenant, names::filters_of(&topic.address));
        tenant.client.create_address(&address, Order::Total, Default::default()).await?;
        let mut message = Message::new(address, policy);
        message.headers.extend(is_of_body.then(|| (SCOPE.to_owned(), BODY_SCOPE.into())));
        Ok(Some(tenant.producer.send(message).await?.id.to_string()))
    }

    async fn drop_policies(&self, ids: Vec<String>) -> Result<()> {
        for id in Vec::from_iter(ids.iter().filter_map(|it| MessageId::parse(it))) {
            let _outcome = self.tenant.client.cancel_message(id).await?;
        }
        Ok(())
    }

    async fn drop_group(&self, address: &str, group: &str) -> Result<()> {
        let removal = self.tenant.client.remove_group(address, group)?;
        match removal.execute().await.map_err(Fault::from) {
            Err(fault) if fault.kind != error::NO_QUEUE => Err(fault),
            _ => Ok(()),
        }
    }

    /// A retry completes it: the group is found without its entry.
    async fn unsubscribe(&self) -> Result<()> {
        let (name, id) = self.subscription_name()?;
        let remove = |it: &mut Definition| {
            let at = it.subscriptions.iter().position(|it| it.id == id);
            let removed = at.map(|at| it.subscriptions.remove(at));
            Ok(Vec::from_iter(removed.iter().flat_map(Subscription::filters).cloned()))
        };
        match self.tenant.change(Sns, name, remove).await {
            Err(fault) if fault.kind == error::NO_QUEUE => return Ok(()),
            filters => self.drop_policies(filters?).await?,
        }
        let (client, address) = (&self.tenant.client, self.tenant.address_of(Sns, name)?);
        for group in client.address_info(&address).await?.groups {
            if Subscription::is_group_of(id, &group.name) {
                self.drop_group(&address, &group.name).await?;
            }
        }
        Ok(())
    }
}

/// So that spaces do not count.
fn as_json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| text.into())
}

/// Checks attributes of a subscription of `queue`, and returns them as they are stored. An empty
/// value removes one. A filter policy is checked later, with its scope.
fn checked(queue: &str, given: Texts) -> std::result::Result<Texts, String> {
    let one = |(name, value): (String, String)| {
        let why = match name.as_str() {
            RAW if ["true", "false"].contains(&value.to_lowercase().as_str()) => {
                return Ok((name, value.to_lowercase()));
            }
            RAW => format!("Invalid value [{value}]. Must be true or false."),
            SCOPE if !["MessageBody", "MessageAttributes"].contains(&value.as_str()) => {
                format!(
                    "Invalid value [{value}]. Please use either MessageBody or MessageAttributes"
                )
            }
            "RedrivePolicy" if !value.is_empty() => {
                match check_redrive(names::is_fifo(queue), &value) {
                    Ok(()) => return Ok((name, value)),
                    Err(why) => why,
                }
            }
            "ReplayPolicy" if !value.is_empty() => "SwarmMQ has no archive of a topic".into(),
            SCOPE
            | FILTER
            | "RedrivePolicy"
            | "ReplayPolicy"
            | "DeliveryPolicy"
            | "SubscriptionRoleArn" => return Ok((name, value)),
            _ => return Err("AttributeName".to_owned()),
        };
        Err(format!("{name}: {why}"))
    };
    given.into_iter().map(one).collect()
}

fn check_redrive(is_fifo: bool, policy: &str) -> std::result::Result<(), String> {
    let policy: Value =
        serde_json::from_str(policy).map_err(|error| format!("failed to parse JSON. {error}"))?;
    let target = policy["deadLetterTargetArn"].as_str().and_then(names::name_in_arn);
    let target = target.filter(|name| names::address_of("a", Sqs, name).is_some());
    match names::is_fifo(target.ok_or("deadLetterTargetArn is an invalid arn")?) {
        false if is_fifo => {
            Err("must use a FIFO queue as DLQ for a FIFO Subscription to a FIFO Topic.".into())
        }
        true if !is_fifo => Err("must use a standard queue as DLQ for a standard queue.".into()),
        _ => Ok(()),
    }
}
