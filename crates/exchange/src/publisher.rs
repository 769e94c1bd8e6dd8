//! Publishes a message: one sealed copy for each of its queues.

use std::{pin::Pin, time::Duration};

use futures_util::future::join_all;
use swarmmq_client::{self as client, Bytes, Code, DeliveryOptions, Message, Pending, Producer};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout_at},
};

use crate::{
    definition::Table,
    error::{Error, unless},
    host::VirtualHost,
};

/// Messages that wait for an [`OrderedPublisher`]. Further calls wait.
const WAITING_MAX: usize = 4096;

/// A message, and what it is routed by.
#[derive(Clone, Debug, Default)]
pub struct Publication {
    /// `""`: the default exchange.
    pub exchange: String,
    /// For direct and topic exchanges, and the default one.
    pub routing_key: String,
    /// For headers exchanges. They are not stored, unless `body` has them too.
    pub headers: Table,
    /// What each queue stores.
    pub body: Bytes,
    /// Its delay, time to live and priority.
    pub delivery: DeliveryOptions,
    /// In each queue, the copy gets the first of these names that no other message has, for
    /// [`VirtualHost::withdraw`]. If all are taken, it is stored without one.
    pub names: Vec<Bytes>,
}

/// Resolves to the number of queues that have stored a message. After an error, some may have.
pub type Confirmation = Pin<Box<dyn Future<Output = Result<usize, Error>> + Send>>;

impl VirtualHost {
    /// Routes a message, and hands its copies to `producer`. Messages for which this has returned
    /// keep their order in each queue, unless their first name is taken.
    pub async fn publish(
        &self,
        producer: &Producer,
        publication: Publication,
    ) -> Result<Confirmation, Error> {
        let Publication { exchange, routing_key, headers, body, delivery, names } = publication;
        let mut copies = Vec::new();
        for address in self.route(&exchange, &routing_key, &headers).await? {
            let mut message = Message::new(address.as_str(), body.clone());
            message.delivery = delivery;
            message.dedup_key = names.first().cloned();
            let pending = producer.enqueue(message.clone()).await?;
            copies.push((message, pending));
        }
        let producer = producer.clone();
        Ok(Box::pin(async move {
            let confirm = |(message, pending)| confirm(&producer, message, pending, &names);
            let results = join_all(copies.into_iter().map(confirm)).await;
            results.into_iter().map(|result| Ok(usize::from(result?))).sum()
        }))
    }
}

/// Waits for one copy. False: its queue does not exist.
async fn confirm(
    producer: &Producer,
    mut message: Message,
    pending: Pending,
    names: &[Bytes],
) -> Result<bool, client::Error> {
    let mut receipt = unless(Code::NoSuchAddress, pending.await)?;
    let mut further_names = names.iter().skip(1);
    while receipt.is_some_and(|receipt| receipt.deduplicated) {
        message.dedup_key = further_names.next().cloned();
        receipt = unless(Code::NoSuchAddress, producer.send(message.clone()).await)?;
    }
    Ok(receipt.is_some())
}

/// Publishes in the background, in the order of its calls, for callers that cannot wait.
#[derive(Clone, Debug)]
pub struct OrderedPublisher {
    waiting: mpsc::Sender<Waiting>,
    deadline: Duration,
}

#[derive(Debug)]
struct Waiting {
    publication: Publication,
    until: Instant,
    result: oneshot::Sender<Result<usize, Error>>,
}

impl OrderedPublisher {
    /// Starts a task, which ends with the last clone.
    ///
    /// * `deadline`: time after which a message fails that `producer` has not taken.
    pub fn new(host: VirtualHost, producer: Producer, deadline: Duration) -> Self {
        let (waiting, mut inbox) = mpsc::channel(WAITING_MAX);
        tokio::spawn(async move {
            while let Some(Waiting { publication, until, result }) = inbox.recv().await {
                let published = timeout_at(until, host.publish(&producer, publication)).await;
                tokio::spawn(async move {
                    let outcome = match published {
                        Ok(Ok(confirmation)) => confirmation.await,
                        Ok(Err(error)) => Err(error),
                        Err(_) => Err(too_late()),
                    };
                    let _is_awaited = result.send(outcome).is_ok();
                });
            }
        });
        Self { waiting, deadline }
    }

    /// Takes a message. It is published also if its confirmation is dropped.
    pub async fn publish(&self, publication: Publication) -> Result<Confirmation, Error> {
        let (result, outcome) = oneshot::channel();
        let waiting = Waiting { publication, until: Instant::now() + self.deadline, result };
        self.waiting.send(waiting).await.map_err(|_| client::Error::Closed)?;
        Ok(Box::pin(async { outcome.await.map_err(|_| client::Error::Closed)? }))
    }
}

fn too_late() -> Error {
    let message = "the message was not routed and handed to all its queues in time".to_owned();
    client::Error::Unknown { code: Code::Deadline, message }.into()
}
