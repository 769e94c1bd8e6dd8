//! The operations on queues, and the choice among all operations of SQS.

use std::sync::Arc;

use serde_json::{Value, json};
use swarmmq_client::Order;

use crate::{
    call::{Call, statement},
    definition::{self, Definition, Texts, letters_group},
    error::{self, Fault, Result, invalid, missing},
    names::{self, Service::Sqs},
    now_ms,
    targets::Target,
    tenant::{GROUP, Resource, Tenant},
    wire::without_empty,
};

/// Time after a purge in which SQS refuses the next.
const PURGE_PAUSE_MS: u64 = 60_000;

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

impl Call<'_> {
    /// Runs one of [`ACTIONS`]. Null: it has no result.
    pub(crate) async fn run_sqs(&self, action: &str) -> Result<Value> {
        if let Some(result) = self.run_on_group(action).await? {
            return Ok(result);
        }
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
                let queue = tenant.read(Sqs, parameters.required("QueueName")?).await?;
                return Ok(json!({"QueueUrl": self.url(&queue.name)}));
            }
            "ListQueues" => return self.list().await,
            "GetQueueAttributes" => return self.attributes().await,
            "ListQueueTags" => {
                let queue = tenant.read(Sqs, self.name()?).await?;
                return Ok(without_empty(json!({"Tags": queue.definition.tags})));
            }
            "ListDeadLetterSourceQueues" => {
                let sources =
                    sources_of(tenant, &tenant.read(Sqs, self.name()?).await?.name).await?;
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
                let too_many = too_many_tags(self.name()?);
                tenant.change(Sqs, self.name()?, |it| it.tag(&tags, &too_many)).await?;
            }
            "UntagQueue" => {
                let keys = Some(parameters.texts("TagKeys")?).filter(|keys| !keys.is_empty());
                let keys = keys.ok_or_else(|| {
                    let why = "Tag keys must be between 1 and 128 characters in length.";
                    error::PARAMETER.because(why)
                })?;
                let remove = |it: &mut Definition| {
                    it.tags.retain(|key, _| !keys.contains(&key.as_str()));
                    Ok(())
                };
                tenant.change(Sqs, self.name()?, remove).await?;
            }
            "AddPermission" => self.add_permission().await?,
            "RemovePermission" => self.remove_permission().await?,
            "PurgeQueue" => self.purge().await?,
            "DeleteQueue" => tenant.remove(&tenant.address_of(Sqs, self.name()?)?).await?,
            _ => unreachable!("the caller passes one of ACTIONS"),
        }
        Ok(Value::Null)
    }

    /// Its steps can be repeated, and the metadata comes last. So a retry completes the queue.
    async fn create(&self) -> Result<Value> {
        let (tenant, name) =
            (self.tenant, self.parameters.text("QueueName")?.ok_or_else(|| missing("QueueName"))?);
        let (given, is_fifo) = (self.parameters.text_map("Attributes")?, names::is_fifo(name));
        let is_marked = given.get("FifoQueue").is_some_and(|it| it.eq_ignore_ascii_case("true"));
        let address = tenant.address_of(Sqs, name).ok().filter(|_| is_marked == is_fifo).ok_or_else(|| {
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
        for parameter in ["Tags", "tags"] {
            new.tag(&self.parameters.text_map(parameter)?, &too_many_tags(name))?;
        }
        loop {
            match tenant.read(Sqs, name).await {
                Err(fault) if fault.kind == error::NO_QUEUE && is_fifo => {
                    tenant.client.create_address(&address, Order::Key, Default::default()).await?;
                }
                Err(fault) if fault.kind == error::NO_QUEUE => {
                    let options = Definition::default().first_options(false);
                    tenant.client.create_address(&address, Order::None, options).await?;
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
    async fn complete(&self, queue: &Resource, new: &Definition) -> Result<bool> {
        let client = &self.tenant.client;
        let info = client.address_info(&queue.address).await?;
        let mut options = new.first_options(queue.is_fifo);
        // The retention period would delete what native clients have left there.
        options.max_age.take_if(|_| info.messages > 0);
        client.puller(&queue.address, GROUP).await?;
        self.await_letters(queue, &new.attributes).await?;
        client.update_address(&queue.address, options.discard(true)).await?;
        self.tenant.write(queue, new).await
    }

    /// With a redrive policy, the nodes make dead letters in place. This group waits for them.
    async fn await_letters(&self, queue: &Resource, attributes: &Texts) -> Result<()> {
        if definition::redrive_in(attributes).is_some() {
            let letters = format!("{}.dlq", queue.address);
            self.tenant.client.puller(&letters, &letters_group()).await?;
            self.tenant.limit_wait(&letters, &letters_group()).await?;
        }
        Ok(())
    }

    async fn check_redrive(&self, name: &str, attributes: &Texts) -> Result<()> {
        let Some(redrive) = definition::redrive_in(attributes) else { return Ok(()) };
        let reason = match self.tenant.read(Sqs, redrive.target()).await {
            Err(fault) if fault.kind == error::NO_QUEUE => "Dead letter target does not exist.",
            Err(fault) => return Err(fault),
            Ok(target) if target.is_fifo != names::is_fifo(name) => {
                "Dead-letter queue must be same type of queue as the source."
            }
            Ok(target) if !target.definition.allows_redrive_from(name) => {
                "The redrive allow policy of the target does not permit this queue."
            }
            Ok(target) => {
                return self.tenant.check_targets(None, [Target::own(&target.name)]).await;
            }
        };
        Err(invalid("RedrivePolicy", &attributes["RedrivePolicy"], reason))
    }

    async fn set_attributes(&self) -> Result<()> {
        let queue = self.tenant.read(Sqs, self.name()?).await?;
        let changes = definition::checked(self.parameters.text_map("Attributes")?, queue.is_fifo)?;
        self.check_redrive(&queue.name, &changes).await?;
        let delay = changes.get("DelaySeconds").and_then(|it| it.parse::<u64>().ok());
        if queue.is_fifo
            && delay.is_some_and(|delay| delay < queue.definition.number("DelaySeconds"))
            && self.tenant.client.address_info(&queue.address).await?.delayed > 0
        {
            return Err(error::ATTRIBUTE_VALUE.because("With a lower DelaySeconds, new messages would pass the delayed ones. Pause the senders until those are due."));
        }
        self.await_letters(&queue, &changes).await?;
        let change = |it: &mut Definition| {
            it.set(&changes);
            it.modified_ms = now_ms();
            Ok(())
        };
        self.tenant.change(Sqs, &queue.name, change).await?;
        let options = definition::options_of(&changes);
        if options != Default::default() {
            // In SQS, a shorter retention period deletes older messages.
            self.tenant.client.update_address(&queue.address, options.discard(true)).await?;
        }
        Ok(())
    }

    async fn attributes(&self) -> Result<Value> {
        let queue = self.tenant.read(Sqs, self.name()?).await?;
        let info = self.tenant.client.address_info(&queue.address).await?;
        let (lag, leased) = info
            .group(&queue.group)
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
        let mut names = self.tenant.names(Sqs).await?;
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
        let queue = self.tenant.read(Sqs, self.name()?).await?;
        if !self.is_sandbox && queue.definition.purged_ms.abs_diff(now_ms()) < PURGE_PAUSE_MS {
            return Err(error::PURGING.because(format!(
                "Only one PurgeQueue operation on {} is allowed every 60 seconds.",
                queue.name
            )));
        }
        self.tenant.check_targets(None, Vec::from_iter(queue.definition.targets())).await?;
        self.tenant.client.purge_address(&queue.address)?.execute().await?;
        let count = |it: &mut Definition| {
            (it.purges, it.purged_ms) = (it.purges + 1, now_ms());
            Ok(())
        };
        self.tenant.change(Sqs, &queue.name, count).await
    }

    async fn add_permission(&self) -> Result<()> {
        let (label, actions) =
            (self.parameters.required("Label")?, self.parameters.texts("Actions")?);
        let accounts = self.parameters.texts("AWSAccountIds")?;
        let of_owner = ["AddPermission", "RemovePermission", "SetQueueAttributes"];
        if let Some(action) = actions.iter().find(|it| of_owner.contains(it)) {
            let why = "Only the queue owner is allowed to invoke this action.";
            return Err(invalid("ActionName", format!("SQS:{action}"), why));
        }
        match actions.len() {
            0 => return Err(missing("Actions")),
            count @ 8.. => {
                let why = format!("{count} Actions were found, maximum allowed is 7.");
                return Err(error::OVER_LIMIT.because(why));
            }
            _ if accounts.is_empty() => {
                return Err(invalid("PrincipalId", "[]", "Unable to verify."));
            }
            _ => {}
        }
        let statement = statement((label, &self.arn(self.name()?)), &accounts, ("SQS", &actions));
        self.change_policy(|all| {
            if all.iter().any(|other| other["Sid"] == label) {
                return Err(invalid("Label", label, "Already exists."));
            }
            all.push(statement.clone());
            Ok(())
        })
        .await
    }

    async fn remove_permission(&self) -> Result<()> {
        let label = self.parameters.required("Label")?;
        self.change_policy(|all| {
            let at = all.iter().position(|statement| statement["Sid"] == label);
            all.remove(at.ok_or_else(|| invalid("Label", label, "can't find label."))?);
            Ok(())
        })
        .await
    }

    async fn change_policy(&self, change: impl Fn(&mut Vec<Value>) -> Result<()>) -> Result<()> {
        let name = self.name()?;
        let id = format!("{}/SQSDefaultPolicy", self.arn(name));
        let empty = || json!({"Version": "2008-10-17", "Id": id});
        self.tenant.change(Sqs, name, |it| it.change_statements(empty(), &change)).await
    }
}

fn too_many_tags(queue: &str) -> Fault {
    error::PARAMETER.because(format!("Too many tags added for queue {queue:.80}."))
}

/// Fails if a queue that exists has other values for these attributes.
pub(crate) fn compare(queue: &Resource, attributes: &Texts) -> Result<()> {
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

/// The names of the queues whose redrive policy names `target`.
pub(crate) async fn sources_of(tenant: &Tenant, target: &str) -> Result<Vec<String>> {
    let is_source = |it: &&Arc<Resource>| {
        definition::redrive_in(&it.definition.attributes).is_some_and(|it| it.target() == target)
    };
    Ok(tenant.all(Sqs).await?.iter().filter(is_source).map(|it| it.name.clone()).collect())
}
