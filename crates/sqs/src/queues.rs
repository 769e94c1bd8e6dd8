//! The operations on queues, and the choice among all operations.

use std::sync::Arc;

use serde_json::{Value, json};
use swarmmq_client::Order;
use tokio::sync::watch;

use crate::{
    definition::{self, Definition, Texts},
    error::{self, Result, invalid, missing},
    names, now_ms,
    tenant::{GROUP, Queue, Tenant},
    wire::{Parameters, without_empty},
};

/// All operations.
pub(crate) const ACTIONS: [&str; 23] = [
    "AddPermission",
    "CancelMessageMoveTask",
    "ChangeMessageVisibility",
    "ChangeMessageVisibilityBatch",
    "CreateQueue",
    "DeleteMessage",
    "DeleteMessageBatch",
    "DeleteQueue",
    "GetQueueAttributes",
    "GetQueueUrl",
    "ListDeadLetterSourceQueues",
    "ListMessageMoveTasks",
    "ListQueueTags",
    "ListQueues",
    "PurgeQueue",
    "ReceiveMessage",
    "RemovePermission",
    "SendMessage",
    "SendMessageBatch",
    "SetQueueAttributes",
    "StartMessageMoveTask",
    "TagQueue",
    "UntagQueue",
];

/// One authenticated request.
pub(crate) struct Call<'a> {
    pub(crate) tenant: &'a Arc<Tenant>,
    pub(crate) parameters: Parameters<'a>,
    /// The path of the request, which can name the queue.
    pub(crate) path: &'a str,
    /// What URLs of queues begin with, without a slash at the end.
    pub(crate) endpoint: &'a str,
    pub(crate) account: &'a str,
    pub(crate) region: &'a str,
    /// The header `X-Amzn-Trace-Id`.
    pub(crate) trace: Option<&'a str>,
    /// Becomes true when the front end stops.
    pub(crate) stopping: &'a watch::Receiver<bool>,
}

impl Call<'_> {
    /// Runs one of [`ACTIONS`]. Null: it has no result.
    pub(crate) async fn run(&self, action: &str) -> Result<Value> {
        // Each future is boxed, so that a waiting request takes only the memory of its own.
        match action {
            "SendMessage" => Box::pin(self.send()).await,
            "SendMessageBatch" => Box::pin(self.send_batch()).await,
            "ReceiveMessage" => Box::pin(self.receive()).await,
            "DeleteMessage" | "ChangeMessageVisibility" => Box::pin(self.settle(action)).await,
            "DeleteMessageBatch" | "ChangeMessageVisibilityBatch" => {
                Box::pin(self.settle_batch(action)).await
            }
            _ => Box::pin(self.administrate(action)).await,
        }
    }

    async fn administrate(&self, action: &str) -> Result<Value> {
        let (tenant, parameters) = (self.tenant, self.parameters);
        match action {
            "CreateQueue" => return self.create().await,
            "GetQueueUrl" => {
                let queue = tenant.read(parameters.required("QueueName")?).await?;
                return Ok(json!({"QueueUrl": self.url(&queue.name)}));
            }
            "ListQueues" => return self.list().await,
            "GetQueueAttributes" => return self.attributes().await,
            "ListQueueTags" => {
                let queue = tenant.read(self.name()?).await?;
                return Ok(without_empty(json!({"Tags": queue.definition.tags})));
            }
            "ListDeadLetterSourceQueues" => {
                let sources = sources_of(tenant, &tenant.read(self.name()?).await?.name).await?;
                let (urls, next) = self.page(sources)?;
                let mut result = without_empty(json!({"NextToken": next}));
                result["queueUrls"] = urls.into();
                return Ok(result);
            }
            "StartMessageMoveTask" => return self.start_task().await,
            "ListMessageMoveTasks" => return self.list_tasks().await,
            "CancelMessageMoveTask" => return self.cancel_task().await,
            "SetQueueAttributes" => self.set_attributes().await?,
            "TagQueue" => {
                let tags = Some(parameters.text_map("Tags")?).filter(|tags| !tags.is_empty());
                let tags = tags.ok_or_else(|| missing("Tags"))?;
                tenant.change(self.name()?, |it| it.tag(&tags)).await?;
            }
            "UntagQueue" => {
                let keys = Some(parameters.texts("TagKeys")?).filter(|keys| !keys.is_empty());
                let keys = keys.ok_or_else(|| missing("TagKeys"))?;
                let remove = |it: &mut Definition| {
                    it.tags.retain(|key, _| !keys.contains(&key.as_str()));
                    Ok(())
                };
                tenant.change(self.name()?, remove).await?;
            }
            "AddPermission" => self.add_permission().await?,
            "RemovePermission" => self.remove_permission().await?,
            "PurgeQueue" => self.purge().await?,
            "DeleteQueue" => {
                let removed = tenant
                    .client
                    .remove_address(&tenant.address_of(self.name()?)?)?
                    .execute()
                    .await;
                tenant.forget(self.name()?);
                removed?;
            }
            _ => unreachable!("the caller passes one of ACTIONS"),
        }
        Ok(Value::Null)
    }

    /// The name of the queue that the request is for.
    pub(crate) fn name(&self) -> Result<&str> {
        let url = self.parameters.text("QueueUrl")?.unwrap_or(self.path);
        Some(names::name_in_url(url))
            .filter(|name| !name.is_empty())
            .ok_or_else(|| missing("QueueUrl"))
    }

    fn url(&self, name: &str) -> String {
        format!("{}/{}/{name}", self.endpoint, self.account)
    }

    pub(crate) fn arn(&self, name: &str) -> String {
        format!("arn:aws:sqs:{}:{}:{name}", self.region, self.account)
    }

    /// Its steps can be repeated, and the metadata comes last. So a retry completes the queue.
    async fn create(&self) -> Result<Value> {
        let (tenant, name) =
            (self.tenant, self.parameters.text("QueueName")?.ok_or_else(|| missing("QueueName"))?);
        let (given, is_fifo) = (self.parameters.text_map("Attributes")?, names::is_fifo(name));
        let is_marked = given.get("FifoQueue").is_some_and(|it| it.eq_ignore_ascii_case("true"));
        let address = tenant.address_of(name).ok().filter(|_| is_marked == is_fifo).ok_or_else(|| {
            error::PARAMETER.because(match is_marked {
                true => "The name of a FIFO queue can only include alphanumeric characters, hyphens, or underscores, must end with .fifo suffix and be 1 to 80 in length.",
                false => "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length",
            })
        })?;
        let attributes = definition::checked(given, is_fifo)?;
        self.check_redrive(name, &attributes).await?;
        let mut new =
            Definition { created_ms: now_ms(), modified_ms: now_ms(), ..Definition::default() };
        new.set(&attributes);
        // The JSON protocol has this parameter in lower case.
        ["Tags", "tags"].iter().try_for_each(|name| new.tag(&self.parameters.text_map(name)?))?;
        loop {
            match tenant.read(name).await {
                Err(fault) if fault.kind == error::NO_QUEUE && is_fifo => {
                    tenant.client.create_address(&address, Order::Key, Default::default()).await?;
                }
                Err(fault) if fault.kind == error::NO_QUEUE => {
                    tenant
                        .client
                        .create_address(&address, Order::None, new.first_options(false))
                        .await?;
                }
                Err(fault) => return Err(fault),
                Ok(queue) if queue.version > 0 => break compare(&queue, &attributes)?,
                Ok(queue) if self.complete(&queue, &new).await? => break,
                Ok(_) => {}
            }
        }
        Ok(json!({"QueueUrl": self.url(name)}))
    }

    /// Makes a queue of an address. Returns false if another request has done that meanwhile.
    async fn complete(&self, queue: &Queue, new: &Definition) -> Result<bool> {
        let client = &self.tenant.client;
        let info = client.address_info(&queue.address).await?;
        let mut options = new.first_options(queue.is_fifo);
        // The retention period would delete what native clients have left there.
        options.max_age.take_if(|_| info.messages > 0);
        client.update_address(&queue.address, options.discard(true)).await?;
        client.puller(&queue.address, GROUP).await?;
        self.tenant.write(queue, new).await
    }

    async fn check_redrive(&self, name: &str, attributes: &Texts) -> Result<()> {
        let Some(redrive) = definition::redrive_in(attributes) else { return Ok(()) };
        let reason = match self.tenant.read(&redrive.target).await {
            Err(fault) if fault.kind == error::NO_QUEUE => "Dead letter target does not exist.",
            Err(fault) => return Err(fault),
            Ok(target) if target.is_fifo != names::is_fifo(name) => {
                "Dead-letter queue must be same type of queue as the source."
            }
            Ok(target) if !target.definition.allows_redrive_from(name) => {
                "The redrive allow policy of the target does not permit this queue."
            }
            Ok(_) => return Ok(()),
        };
        Err(invalid("RedrivePolicy", &attributes["RedrivePolicy"], reason))
    }

    async fn set_attributes(&self) -> Result<()> {
        let queue = self.tenant.read(self.name()?).await?;
        let changes = definition::checked(self.parameters.text_map("Attributes")?, queue.is_fifo)?;
        self.check_redrive(&queue.name, &changes).await?;
        let delay = changes.get("DelaySeconds").and_then(|it| it.parse::<u64>().ok());
        if queue.is_fifo
            && delay.is_some_and(|delay| delay < queue.definition.number("DelaySeconds"))
            && self.tenant.client.address_info(&queue.address).await?.delayed > 0
        {
            return Err(error::ATTRIBUTE_VALUE.because("With a lower DelaySeconds, new messages would pass the delayed ones. Pause the senders until those are due."));
        }
        let change = |it: &mut Definition| {
            it.set(&changes);
            it.modified_ms = now_ms();
            Ok(())
        };
        self.tenant.change(&queue.name, change).await?;
        let options = definition::options_of(&changes);
        if options != Default::default() {
            // In SQS, a shorter retention period deletes older messages.
            self.tenant.client.update_address(&queue.address, options.discard(true)).await?;
        }
        Ok(())
    }

    async fn attributes(&self) -> Result<Value> {
        let queue = self.tenant.read(self.name()?).await?;
        let info = self.tenant.client.address_info(&queue.address).await?;
        let (lag, leased) = info
            .group(GROUP)
            .map_or((info.messages - info.delayed, 0), |it| (it.lag_messages, it.leased));
        let seconds = |time: Option<std::time::Duration>| time.unwrap_or_default().as_secs();
        let mut all = queue.definition.effective(queue.is_fifo);
        let numbers = [
            ("ApproximateNumberOfMessages", lag.saturating_sub(leased)),
            ("ApproximateNumberOfMessagesNotVisible", leased),
            ("ApproximateNumberOfMessagesDelayed", info.delayed),
            ("CreatedTimestamp", queue.definition.created_ms / 1000),
            ("LastModifiedTimestamp", queue.definition.modified_ms / 1000),
            // An operator may have changed these at the address.
            ("DelaySeconds", seconds(info.options.delay)),
            ("MessageRetentionPeriod", seconds(info.options.max_age)),
        ];
        all.extend(numbers.map(|(name, number)| (name.to_owned(), number.to_string())));
        all.insert("QueueArn".into(), self.arn(&queue.name));
        let wanted = self.parameters.texts("AttributeNames")?;
        let is_known =
            |name: &str| name == "All" || all.contains_key(name) || definition::is_attribute(name);
        if let Some(unknown) = wanted.iter().find(|name| !is_known(name)) {
            return Err(definition::unknown_attribute(unknown));
        }
        all.retain(|name, _| wanted.contains(&"All") || wanted.contains(&name.as_str()));
        Ok(without_empty(json!({"Attributes": all})))
    }

    async fn list(&self) -> Result<Value> {
        let prefix = self.parameters.text("QueueNamePrefix")?.unwrap_or_default();
        let mut names = self.tenant.names().await?;
        names.retain(|name| name.starts_with(prefix));
        let (urls, next) = self.page(names)?;
        Ok(without_empty(json!({"QueueUrls": urls, "NextToken": next})))
    }

    /// The URLs of one page of sorted names, and the token for the next.
    fn page(&self, mut names: Vec<String>) -> Result<(Vec<String>, Option<String>)> {
        let after = self.parameters.text("NextToken")?.unwrap_or_default();
        let wanted = self.parameters.number("MaxResults", 1..=1000)?;
        names.retain(|name| name.as_str() > after);
        let count = names.len().min(wanted.unwrap_or(1000) as usize);
        let next = wanted.filter(|_| count < names.len()).map(|_| names[count - 1].clone());
        Ok((names[..count].iter().map(|name| self.url(name)).collect(), next))
    }

    async fn purge(&self) -> Result<()> {
        let queue = self.tenant.read(self.name()?).await?;
        self.tenant.client.purge_address(&queue.address)?.execute().await?;
        if queue.is_fifo {
            let count = |it: &mut Definition| {
                it.purges += 1;
                Ok(())
            };
            self.tenant.change(&queue.name, count).await?;
        }
        Ok(())
    }

    async fn add_permission(&self) -> Result<()> {
        let (name, label) = (self.name()?, self.parameters.required("Label")?);
        let one_or_all = |parameter: &str, text: fn(&str) -> String| match self
            .parameters
            .texts(parameter)?
            .into_iter()
            .map(text)
            .collect::<Vec<_>>()[..]
        {
            [] => Err(missing(parameter)),
            [ref only] => Ok(json!(only)),
            ref all => Ok(json!(all)),
        };
        let actions = one_or_all("Actions", |action| format!("SQS:{action}"))?;
        let named = self.parameters.texts("Actions")?;
        if let Some(action) = named
            .iter()
            .find(|it| ["AddPermission", "RemovePermission", "SetQueueAttributes"].contains(it))
        {
            let why = "Only the queue owner is allowed to invoke this action.";
            return Err(invalid("ActionName", format!("SQS:{action}"), why));
        }
        let accounts = one_or_all("AWSAccountIds", |id| format!("arn:aws:iam::{id}:root"))?;
        let arn = self.arn(name);
        let statement = json!({"Sid": label, "Effect": "Allow", "Principal": {"AWS": accounts}, "Action": actions, "Resource": arn});
        let add = |all: &mut Vec<Value>| {
            if all.iter().any(|other| other["Sid"] == label) {
                return Err(invalid("Label", label, "Already exists."));
            }
            all.push(statement.clone());
            Ok(())
        };
        self.tenant.change(name, |it| it.change_statements(&arn, add)).await
    }

    async fn remove_permission(&self) -> Result<()> {
        let (name, label) = (self.name()?, self.parameters.required("Label")?);
        let remove = |all: &mut Vec<Value>| {
            let at = all.iter().position(|statement| statement["Sid"] == label);
            all.remove(at.ok_or_else(|| invalid("Label", label, "can't find label."))?);
            Ok(())
        };
        self.tenant.change(name, |it| it.change_statements(&self.arn(name), remove)).await
    }
}

/// Fails if a queue that exists has other values for these attributes.
fn compare(queue: &Queue, attributes: &Texts) -> Result<()> {
    let has = queue.definition.effective(queue.is_fifo);
    match attributes
        .iter()
        .find(|(name, value)| has.get(*name).map_or("", String::as_str) != *value)
    {
        None => Ok(()),
        Some((name, _)) => Err(error::QUEUE_EXISTS.because(format!(
            "A queue already exists with the same name and a different value for attribute {name}"
        ))),
    }
}

/// All queues that the principal can see. Cost: one request for each.
pub(crate) async fn all_queues(tenant: &Tenant) -> Result<Vec<Arc<Queue>>> {
    let mut all = Vec::new();
    for name in tenant.names().await? {
        match tenant.read(&name).await {
            // It was deleted, or this address can be no queue.
            Err(fault) if [error::NO_QUEUE, error::PARAMETER].contains(&fault.kind) => {}
            queue => all.push(queue?),
        }
    }
    Ok(all)
}

/// The names of the queues whose redrive policy names `target`.
pub(crate) async fn sources_of(tenant: &Tenant, target: &str) -> Result<Vec<String>> {
    let is_source = |it: &&Arc<Queue>| it.redrive.as_ref().is_some_and(|it| it.target == target);
    Ok(all_queues(tenant).await?.iter().filter(is_source).map(|it| it.name.clone()).collect())
}
