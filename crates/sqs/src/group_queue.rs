//! Queues that stand for one group of a native address.
//!
//! Such a queue only receives. Its address belongs to another team, and a send, a purge or a change
//! of attributes would reach all groups.

use std::{fmt, str::FromStr};

use serde_json::{Value, json};
use swarmmq_client::{Address, GroupName};

use crate::{
    call::Call,
    definition,
    error::{self, Fault, Result},
    names::{self, Service::Sqs},
    queues::compare,
};

/// The operations that change nothing but the progress of the group.
const RECEIVING_ACTIONS: [&str; 7] = [
    "ChangeMessageVisibility",
    "ChangeMessageVisibilityBatch",
    "DeleteMessage",
    "DeleteMessageBatch",
    "GetQueueAttributes",
    "ListQueueTags",
    "ReceiveMessage",
];

/// A queue that stands for a group. Its text is `NAME=ADDRESS@GROUP`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupQueue {
    pub(crate) name: String,
    pub(crate) address: Address,
    pub(crate) group: GroupName,
}

impl FromStr for GroupQueue {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let form = || format!("{text:?} is not of the form NAME=ADDRESS@GROUP");
        let (name, rest) = text.split_once('=').ok_or_else(form)?;
        let (address, group) = rest.split_once('@').ok_or_else(form)?;
        if names::address_of("a", Sqs, name).is_none() {
            return Err(format!("{name:?} is not a valid name of a queue"));
        }
        let address = Address::parse(address)
            .map_err(|error| format!("{address:?} is not a valid address: {error}"))?;
        let group = GroupName::parse(group)
            .map_err(|error| format!("{group:?} is not a valid name of a group: {error}"))?;
        Ok(Self { name: name.to_owned(), address, group })
    }
}

impl fmt::Display for GroupQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the group {} of {}", self.group, self.address)
    }
}

impl GroupQueue {
    /// The refusal of all that is not receiving.
    pub(crate) fn only_receives(&self) -> Fault {
        error::DENIED.because(format!(
            "The queue {} stands for {self}. It can only receive and delete messages.",
            self.name
        ))
    }
}

impl Call<'_> {
    /// Runs what differs if the request is for a queue that stands for a group. `None`: `action`
    /// runs as for any other queue.
    pub(crate) async fn run_on_group(&self, action: &str) -> Result<Option<Value>> {
        let name = match action {
            "CreateQueue" | "GetQueueUrl" => self.parameters.text("QueueName")?,
            "ListQueues" => None,
            _ => self.name().ok(),
        };
        let Some(queue) = name.and_then(|name| self.tenant.group_queue(name)) else {
            return Ok(None);
        };
        match action {
            "CreateQueue" => Box::pin(self.create_group(queue)).await?,
            "GetQueueUrl" => Box::pin(self.find_group(queue)).await?,
            _ if RECEIVING_ACTIONS.contains(&action) => return Ok(None),
            _ => return Err(queue.only_receives()),
        }
        Ok(Some(json!({"QueueUrl": self.url(&queue.name)})))
    }

    /// Creates the group, but never its address.
    async fn create_group(&self, queue: &GroupQueue) -> Result<()> {
        let given = self.parameters.text_map("Attributes")?;
        let attributes = definition::checked(given, names::is_fifo(&queue.name))?;
        compare(&*self.tenant.read(Sqs, &queue.name).await?, &attributes)?;
        for parameter in ["Tags", "tags"] {
            if !self.parameters.text_map(parameter)?.is_empty() {
                return Err(queue.only_receives());
            }
        }
        self.tenant.client.puller(queue.address.as_str(), queue.group.as_str()).await?;
        Ok(())
    }

    async fn find_group(&self, queue: &GroupQueue) -> Result<()> {
        let info = self.tenant.client.address_info(queue.address.as_str()).await?;
        match info.group(queue.group.as_str()) {
            Some(_) => Ok(()),
            None => Err(error::no_queue()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_needs_a_name_one_address_and_a_group() {
        let queue: GroupQueue = "orders.fifo=shop.orders@analytics".parse().unwrap();
        assert_eq!(queue.to_string(), "the group analytics of shop.orders");
        for text in ["", "q", "q=a", "=a@g", "q=@g", "q=a@", "a.b=a@g", "q=a.>@g", "q=a@g@h"] {
            assert!(text.parse::<GroupQueue>().is_err(), "{text}");
        }
    }
}
