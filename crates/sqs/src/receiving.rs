//! `ReceiveMessage`, and the uses of a receipt handle.
//!
//! A visibility timeout is a pulled lease, and each that ends is a failed attempt. So the number of
//! the attempt is the receive count, and after the last one the nodes make a dead letter.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use serde_json::{Value, json};
use swarmmq_client::{Code, Error, LeaseReceipt, Leased, PullId, ReceiptStatus};
use tokio::time::{Instant, timeout_at};

use crate::{
    call::Call,
    definition::{VISIBILITY_MAX_S, WAIT_MAX_S},
    error::{self, Result, invalid, missing},
    message::{Content, Selection, attributes_digest, body_digest, read_token},
    names::Service::Sqs,
    now_ms,
    sending::sequence_number,
    sha256,
    tenant::{Resource, Tenant},
    uuid_of,
    wire::{Parameters, batch_result, object},
};

pub(crate) const RECEIVE_COUNT: &str = "ApproximateReceiveCount";
pub(crate) const SENT_AT: &str = "SentTimestamp";
pub(crate) const FIRST_RECEIVED_AT: &str = "ApproximateFirstReceiveTimestamp";
pub(crate) const SOURCE_ARN: &str = "DeadLetterQueueSourceArn";
/// The lease of a message that is visible again at once, until it has been returned.
const LEASE_MIN: Duration = Duration::from_secs(1);
const EXPIRED: &str = "The receipt handle has expired.";
const NOT_IN_FLIGHT: &str =
    "Message does not exist or is not available for visibility timeout change.";

/// What one receive wants from the cluster.
#[derive(Clone, Copy)]
pub(crate) struct Wanted {
    pub(crate) id: Option<PullId>,
    pub(crate) messages_max: u16,
    pub(crate) lease: Duration,
}

/// A leased message with its id, and with the system attributes that it has now.
pub(crate) fn content_of(leased: &Leased) -> Content {
    let (seen, mut content) = (&leased.message, Content::of(&leased.message));
    let extras = &mut content.extras;
    extras.id.get_or_insert_with(|| uuid_of(&seen.id.to_string()));
    let earlier = extras.system.get(RECEIVE_COUNT).and_then(|it| it.parse().ok()).unwrap_or(0u64);
    extras
        .system
        .insert(RECEIVE_COUNT.into(), earlier.saturating_add(leased.attempt.into()).to_string());
    // As in SQS, this is the principal. What a sender writes there itself does not count.
    extras.system.insert("SenderId".into(), seen.sender.to_string());
    extras.system.entry(SENT_AT.into()).or_insert_with(|| seen.published_at.0.to_string());
    let first_ms = leased.first_leased_at.map_or_else(now_ms, |time| time.0);
    extras.system.entry(FIRST_RECEIVED_AT.into()).or_insert_with(|| first_ms.to_string());
    content
}

/// Leases messages. One that cannot be decrypted fails the call, unless others are returned.
pub(crate) async fn pull(
    tenant: &Tenant,
    queue: &Resource,
    wanted: Wanted,
    wait: Duration,
) -> Result<Vec<Leased>> {
    let (client, _permit) = tenant.for_pull().await?;
    let (puller, Wanted { id, messages_max, lease }) =
        (client.puller_of_existing(&queue.address, &queue.group)?.with_key_batches(), wanted);
    let pulled = match id {
        Some(id) => puller.receive_as(id, messages_max, wait, lease).await,
        None => puller.receive(messages_max, wait, lease).await,
    };
    let mut pulled = match pulled {
        Err(Error::Failed { code: Code::NoSuchGroup, .. }) => {
            tenant.read(Sqs, &queue.name).await?;
            let why = format!(
                "The address {} has no group {}. CreateQueue or `swarmmq group create` adds it.",
                queue.address, queue.group
            );
            return Err(error::NO_QUEUE.because(why));
        }
        Err(limit @ Error::Failed { code: Code::Limit, .. }) => {
            return Err(error::OVER_LIMIT.because(limit.to_string()));
        }
        other => other?,
    };
    if let Some(at) = pulled.iter().position(|one| one.is_err()).filter(|_| queue.is_fifo) {
        // Its group is unknown, so none behind it may overtake it.
        for behind in pulled.split_off(at + 1).into_iter().flatten().rev() {
            let _status = client.release(&behind.receipt, Duration::ZERO).await?;
        }
    }
    match pulled.iter().all(|one| one.is_err()) {
        true => Ok(pulled.into_iter().collect::<std::result::Result<_, _>>()?),
        false => Ok(pulled.into_iter().flatten().collect()),
    }
}

impl Call<'_> {
    pub(crate) async fn receive(&self) -> Result<Value> {
        let (queue, parameters) = (self.tenant.cached(Sqs, self.name()?).await?, self.parameters);
        let seconds = |name, most, default| {
            Result::Ok(Duration::from_secs(
                parameters
                    .number(name, 0..=most)?
                    .unwrap_or_else(|| queue.definition.number(default)),
            ))
        };
        let messages_max = parameters.number("MaxNumberOfMessages", 1..=10)?.unwrap_or(1) as u16;
        let wait = seconds("WaitTimeSeconds", WAIT_MAX_S, "ReceiveMessageWaitTimeSeconds")?;
        let hidden_for = seconds("VisibilityTimeout", VISIBILITY_MAX_S, "VisibilityTimeout")?;
        let mut system = BTreeSet::from_iter(parameters.texts("AttributeNames")?);
        system.extend(parameters.texts("MessageSystemAttributeNames")?);
        let own = Selection::new(&parameters.texts("MessageAttributeNames")?);
        let id = read_token(parameters, "ReceiveRequestAttemptId")?.filter(|_| queue.is_fifo);
        let id = id.map(|id| {
            PullId(u128::from_be_bytes(*sha256(id.as_bytes()).first_chunk().expect("32 bytes")))
        });
        let wanted = Wanted { id, messages_max, lease: hidden_for.max(LEASE_MIN) };
        let mut leased = self.lease(&queue, wanted, Instant::now() + wait).await?;
        if hidden_for.is_zero() {
            let shown =
                join_all(leased.iter().map(|one| self.hide(&one.receipt, hidden_for))).await;
            shown.into_iter().try_for_each(|status| status.map(drop))?;
        } else if id.is_some() {
            leased = self.restart_timeouts(leased, hidden_for).await?;
        }
        let messages: Vec<Value> =
            leased.iter().map(|one| to_json(&queue, one, &system, &own)).collect();
        Ok(object([("Messages", messages.into())]))
    }

    /// A repeated receive finds leases that have begun earlier. Gives each the whole `time` again,
    /// and leaves out those that have ended meanwhile.
    async fn restart_timeouts(&self, leased: Vec<Leased>, time: Duration) -> Result<Vec<Leased>> {
        let client = &self.tenant.client;
        let restarts =
            join_all(leased.iter().map(|one| client.set_lease(&one.receipt, time))).await;
        let mut hidden = Vec::new();
        for (one, restart) in leased.into_iter().zip(restarts) {
            match restart {
                // No timeout ends later than 12 hours after the first receive.
                Ok(ReceiptStatus::Done) | Err(Error::Failed { code: Code::Limit, .. }) => {
                    hidden.push(one);
                }
                Ok(ReceiptStatus::Stale | ReceiptStatus::Gone) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(hidden)
    }

    async fn lease(&self, queue: &Resource, wanted: Wanted, until: Instant) -> Result<Vec<Leased>> {
        let mut stopping = self.stopping.clone();
        tokio::select! {
            biased;
            leased = self.wait_for(queue, wanted, until) => leased,
            _ = stopping.wait_for(|is_stopping| *is_stopping) => Ok(Vec::new()),
        }
    }

    async fn wait_for(
        &self,
        queue: &Resource,
        wanted: Wanted,
        until: Instant,
    ) -> Result<Vec<Leased>> {
        let wait = || until.saturating_duration_since(Instant::now());
        let slots = self.tenant.long_polls(&queue.name);
        let _slot = match wait().is_zero() {
            true => None,
            // After the timeout it still pulls, because only the cluster knows that nothing is
            // there.
            false => timeout_at(until, slots.acquire()).await.ok(),
        };
        Box::pin(pull(self.tenant, queue, wanted, wait())).await
    }

    async fn hide(&self, receipt: &LeaseReceipt, time: Duration) -> Result<ReceiptStatus> {
        let client = &self.tenant.client;
        Ok(match time.is_zero() {
            true => client.retry_in(receipt, Some(time), "made visible").await?,
            false => client.set_lease(receipt, time).await?,
        })
    }

    /// `DeleteMessage` and `ChangeMessageVisibility`.
    pub(crate) async fn settle(&self, action: &str) -> Result<Value> {
        let queue = self.tenant.cached(Sqs, self.name()?).await?;
        self.use_receipt(&queue, action, self.parameters).await.map(|_| Value::Null)
    }

    pub(crate) async fn settle_batch(&self, action: &str) -> Result<Value> {
        let queue = self.tenant.cached(Sqs, self.name()?).await?;
        let entries = self.parameters.entries(action)?;
        let results =
            join_all(entries.iter().map(|(_, entry)| self.use_receipt(&queue, action, *entry)))
                .await;
        batch_result(entries.iter().map(|(id, _)| *id).zip(results).collect())
    }

    async fn use_receipt(
        &self,
        queue: &Resource,
        action: &str,
        parameters: Parameters<'_>,
    ) -> Result<Value> {
        let (client, handle) = (&self.tenant.client, parameters.required("ReceiptHandle")?);
        let is_own = |it: &LeaseReceipt| {
            it.cluster == client.cluster()
                && it.address.as_str() == queue.address
                && it.group.as_str() == queue.group
        };
        let receipt = handle.parse().ok().filter(is_own).ok_or_else(|| {
            error::RECEIPT.because(format!(
                "The input receipt handle \"{handle:.1100}\" is not a valid receipt handle."
            ))
        })?;
        let refusal = match action.starts_with("Delete") {
            true => self.delete(queue, &receipt).await?,
            false => self.change_visibility(queue, &receipt, parameters).await?,
        };
        refusal.map_or(Ok(json!({})), |why| Err(invalid("ReceiptHandle", handle, why)))
    }

    /// Returns why the message stays, if it does.
    async fn delete(
        &self,
        queue: &Resource,
        receipt: &LeaseReceipt,
    ) -> Result<Option<&'static str>> {
        let client = &self.tenant.client;
        let status = match queue.is_fifo {
            true => client.ack(receipt).await?,
            // Otherwise a job that takes longer than its timeout would run for ever.
            false => client.ack_over_later_pull(receipt).await?,
        };
        Ok((status == ReceiptStatus::Stale).then_some(EXPIRED))
    }

    /// Returns why the timeout was not changed, if it was not.
    async fn change_visibility(
        &self,
        queue: &Resource,
        receipt: &LeaseReceipt,
        parameters: Parameters<'_>,
    ) -> Result<Option<&'static str>> {
        let seconds = parameters.number("VisibilityTimeout", 0..=VISIBILITY_MAX_S)?;
        let time = Duration::from_secs(seconds.ok_or_else(|| missing("VisibilityTimeout"))?);
        Ok(match self.hide(receipt, time).await? {
            ReceiptStatus::Done => None,
            ReceiptStatus::Stale if queue.is_fifo => Some(EXPIRED),
            // The caller wants its timeout to end, and it has ended.
            ReceiptStatus::Stale if time.is_zero() => None,
            ReceiptStatus::Stale | ReceiptStatus::Gone => Some(NOT_IN_FLIGHT),
        })
    }
}

/// * `system`, `own`: which system attributes and attributes the caller wants.
fn to_json(
    queue: &Resource,
    leased: &Leased,
    system: &BTreeSet<&str>,
    own: &Selection<'_>,
) -> Value {
    let Content { body, group, mut extras } = content_of(leased);
    let (seen, all) = (&leased.message, &mut extras.system);
    all.extend(group.map(|group| ("MessageGroupId".into(), group)));
    all.extend(queue.is_fifo.then(|| ("SequenceNumber".into(), sequence_number(seen.offset))));
    all.retain(|name, _| system.contains("All") || system.contains(name.as_str()));
    all.extend(system.contains("SwarmMqId").then(|| ("SwarmMqId".into(), seen.id.to_string())));
    let position = || ("SwarmMqPosition".into(), seen.position().to_string());
    all.extend(system.contains("SwarmMqPosition").then(position));
    extras.attributes.retain(|name, _| own.has(name));
    let attributes = extras.attributes.iter().map(|(name, it)| (name.as_str(), it.to_json()));
    object([
        ("MessageId", extras.id.into()),
        ("ReceiptHandle", leased.receipt.to_string().into()),
        ("MD5OfBody", body_digest(&body).into()),
        ("Body", body.into()),
        ("Attributes", extras.system.into_iter().collect()),
        ("MD5OfMessageAttributes", attributes_digest(&extras.attributes).into()),
        ("MessageAttributes", attributes.collect()),
    ])
}
