//! Moves the backlog of a queue of Amazon SQS into an address.
//!
//! A message is deleted there only after its copy is confirmed here. The deduplication key of the
//! copy is made of its id there, so one that SQS delivers again is stored once. A FIFO queue
//! delivers no more of a group while some of it are hidden, so each group keeps its order.

use std::{cell::Cell, time::Duration};

use futures_util::future::join_all;
use serde_json::{Value, json};
use swarmmq_client::{
    Address, ClusterId, Code, Error, LeaseReceipt, Order, Pending, Producer, ProducerOptions,
    SwarmMq,
};
use swarmmq_operate::{
    failure::{Failure, Outcomes},
    progress::Progress,
};

use crate::{
    aws::Service,
    copy::{Hasher, set_origin},
    load::Loaded,
};

/// Receives that run at once, each for up to ten messages.
const RECEIVERS: usize = 16;
/// How long a received message is hidden, in seconds. A publish ends in half of that time.
const HIDDEN_S: u64 = 60;
/// How long a receive waits, in seconds. Only one that waits asks all servers of SQS.
const WAIT_S: u64 = 2;

/// A queue that exists, and the credentials for it.
pub struct Queue {
    service: Service,
    url: String,
}

/// What a move has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moved {
    /// The messages that are here now.
    pub loaded: Loaded,
    /// The messages that SQS still counts, which are delayed or hidden. It counts approximately.
    pub left: u64,
}

impl Queue {
    /// Finds the queue with this name, as the environment says.
    pub async fn find(name: &str) -> Outcomes<Self> {
        let service = Service::from_env()?;
        let found = service.call("GetQueueUrl", json!({"QueueName": name})).await?;
        Ok(Self { url: text(&found, "QueueUrl")?.to_owned(), service })
    }

    /// Moves messages until none is visible. The address must exist: a mistyped one would get the
    /// only copies.
    pub async fn move_to(&self, client: &SwarmMq, address: &Address) -> Outcomes<Moved> {
        let info = match client.address_info(address.as_str()).await {
            Err(Error::Failed { code: code @ Code::NoSuchAddress, .. }) => {
                let message = format!("there is no address {address}; nothing was moved");
                let hint = "create the queue or the address first; `swarmmq address ls` lists all";
                return Err(Failure::new(1, code.text(), message, hint));
            }
            found => found?,
        };
        if self.url.ends_with(".fifo") && info.order == Order::None {
            let message =
                format!("{address} keeps no order, as a FIFO queue does; nothing was moved");
            return Err(Failure::usage(message, "choose an address of order key or total"));
        }
        let run = Run {
            queue: self,
            cluster: client.cluster(),
            address,
            message_bytes_max: info.options.message_bytes_max.unwrap_or(u64::MAX),
            producer: client.producer(ProducerOptions::default()),
            total: self.count().await?,
            loaded: Cell::default(),
            has_failed: Cell::new(false),
            progress: Progress::start(),
        };
        let results = join_all((0..RECEIVERS).map(|_| run.receive_all())).await;
        results.into_iter().collect::<Outcomes<()>>().map_err(|failure| {
            let hint = format!(
                "{}; then run this again after {HIDDEN_S} s: SQS still has what is not stored here",
                failure.hint
            );
            Failure { hint, ..failure }
        })?;
        run.producer.close().await;
        Ok(Moved { loaded: run.loaded.get(), left: self.count().await? })
    }

    /// Visible, hidden and delayed messages.
    async fn count(&self) -> Outcomes<u64> {
        let names =
            ["", "NotVisible", "Delayed"].map(|it| format!("ApproximateNumberOfMessages{it}"));
        let request = json!({"QueueUrl": self.url, "AttributeNames": names});
        let response = self.service.call("GetQueueAttributes", request).await?;
        let count = |name: &String| {
            text(&response["Attributes"], name)?.parse::<u64>().map_err(|_| malformed(name))
        };
        names.iter().map(count).sum()
    }

    async fn receive(&self) -> Outcomes<Vec<Value>> {
        let request = json!({
            "QueueUrl": self.url,
            "MaxNumberOfMessages": 10,
            "VisibilityTimeout": HIDDEN_S,
            "WaitTimeSeconds": WAIT_S,
            "MessageSystemAttributeNames": ["All"],
            "MessageAttributeNames": ["All"],
        });
        let mut response = self.service.call("ReceiveMessage", request).await?;
        match response.get_mut("Messages").map(Value::take) {
            Some(Value::Array(messages)) => Ok(messages),
            None | Some(Value::Null) => Ok(Vec::new()),
            Some(_) => Err(malformed("Messages")),
        }
    }

    async fn delete(&self, receipts: &[&str]) -> Outcomes<()> {
        if receipts.is_empty() {
            return Ok(());
        }
        let entry =
            |(id, receipt): (usize, _)| json!({"Id": id.to_string(), "ReceiptHandle": receipt});
        let entries = Vec::from_iter(receipts.iter().enumerate().map(entry));
        let request = json!({"QueueUrl": self.url, "Entries": entries});
        let response = self.service.call("DeleteMessageBatch", request).await?;
        let Some(failed) = response["Failed"].get(0) else { return Ok(()) };
        let message =
            format!("SQS has not deleted a message that is stored here: {}", failed["Code"]);
        Err(Failure::new(1, "source_failed", message, "check that the credentials may delete"))
    }
}

struct Run<'a> {
    queue: &'a Queue,
    cluster: ClusterId,
    address: &'a Address,
    message_bytes_max: u64,
    producer: Producer,
    total: u64,
    loaded: Cell<Loaded>,
    /// Lets the other receivers end after their present messages.
    has_failed: Cell<bool>,
    progress: Progress,
}

impl Run<'_> {
    async fn receive_all(&self) -> Outcomes<()> {
        while !self.has_failed.get() {
            if !self.move_some().await.inspect_err(|_| self.has_failed.set(true))? {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether there were any.
    async fn move_some(&self) -> Outcomes<bool> {
        let received = self.queue.receive().await?;
        let mut confirmed = Vec::new();
        let stored = self.store(&received, &mut confirmed).await;
        let deleted = self.queue.delete(&confirmed).await;
        stored.and(deleted).map(|()| !received.is_empty())
    }

    /// Adds the receipt handle of each message to `confirmed` when its copy is.
    async fn store<'a>(&self, received: &'a [Value], confirmed: &mut Vec<&'a str>) -> Outcomes<()> {
        let mut in_flight = Vec::new();
        for message in received {
            in_flight.push((text(message, "ReceiptHandle")?, self.publish(message).await?));
        }
        for (handle, (pending, has_origin)) in in_flight {
            let receipt = pending.await?;
            confirmed.push(handle);
            let mut loaded = self.loaded.get();
            loaded.present += u64::from(receipt.deduplicated);
            loaded.stored += u64::from(!receipt.deduplicated);
            loaded.without_origin += u64::from(!receipt.deduplicated && !has_origin);
            self.loaded.set(loaded);
            let done = loaded.stored + loaded.present;
            self.progress.show(done, self.total, || format!("{done} messages moved"));
        }
        Ok(())
    }

    /// Also returns whether the copy has the header with its origin.
    async fn publish(&self, received: &Value) -> Outcomes<(Pending, bool)> {
        let id = text(received, "MessageId")?;
        // The handle of a front end says where the message is stored.
        let is_here = |it: LeaseReceipt| it.cluster == self.cluster && it.address == *self.address;
        if text(received, "ReceiptHandle")?.parse().is_ok_and(is_here) {
            let message =
                format!("{} is {} itself; nothing was moved", self.queue.url, self.address);
            return Err(Failure::usage(
                message,
                "unset AWS_ENDPOINT_URL_SQS, or choose another --to",
            ));
        }
        let mut message = swarmmq_sqs::message_of(received, self.address.as_str())
            .ok_or_else(|| malformed("Body or MessageAttributes"))?;
        let sender = received["Attributes"]["SenderId"].as_str().unwrap_or_default();
        let has_origin = set_origin(&mut message, id, sender, self.message_bytes_max);
        let mut hasher = Hasher::new();
        // A front end keeps the id of a message that comes back from its dead-letter queue.
        let sent_at = received["Attributes"]["SentTimestamp"].as_str().unwrap_or_default();
        [&self.queue.url, id, sent_at].iter().for_each(|part| hasher.add(part.as_bytes()));
        let message = hasher.finish().name(1, message.delay(Duration::ZERO));
        Ok((self.producer.enqueue(message).await?, has_origin))
    }
}

fn text<'a>(object: &'a Value, name: &str) -> Outcomes<&'a str> {
    object[name].as_str().ok_or_else(|| malformed(name))
}

fn malformed(name: &str) -> Failure {
    let message = format!("a response of SQS has no valid {name}");
    Failure::new(1, "source_failed", message, "check the endpoint")
}
