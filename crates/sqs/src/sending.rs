//! `SendMessage` and `SendMessageBatch`.

use std::time::Duration;

use base16ct::lower::encode_string as hex;
use serde_json::Value;
use swarmmq_client::{Offset, Pending};

use crate::{
    call::Call,
    definition::{DELAY_MAX_S, MESSAGE_BYTES_MAX},
    error::{self, Result, invalid, missing},
    message::{Content, TRACE_HEADER, read_token},
    names::Service::Sqs,
    sha256,
    tenant::Resource,
    uuid_of,
    wire::{Parameters, batch_result},
};

pub(crate) const DEDUP_ID: &str = "MessageDeduplicationId";
const NOT_FOR_THIS_TYPE: &str =
    "The request include parameter that is not valid for this queue type.";

/// A message on its way to the cluster.
pub(crate) struct Sent {
    pub(crate) pending: Pending,
    /// The fields of the response that are known already.
    pub(crate) digests: Value,
}

/// It has 20 digits as in SQS, so that it also sorts as text.
pub(crate) fn sequence_number(offset: Offset) -> String {
    (10u128.pow(19) + u128::from(offset.0)).to_string()
}

impl Call<'_> {
    pub(crate) async fn send(&self) -> Result<Value> {
        let queue = self.tenant.cached(Sqs, self.name()?).await?;
        let content = Content::read(self.parameters)?;
        self.enqueue(&queue, self.parameters, content).await?.confirmed(&queue).await
    }

    pub(crate) async fn send_batch(&self) -> Result<Value> {
        let queue = self.tenant.cached(Sqs, self.name()?).await?;
        let entries = self.parameters.entries("SendMessageBatch")?;
        let contents: Vec<_> = entries.iter().map(|(_, entry)| Content::read(*entry)).collect();
        let bytes: u64 = contents.iter().flatten().map(Content::bytes).sum();
        if bytes > MESSAGE_BYTES_MAX {
            let why = format!(
                "Batch requests cannot be longer than {MESSAGE_BYTES_MAX} bytes. You have sent {bytes} bytes."
            );
            return Err(error::BATCH_TOO_LONG.because(why));
        }
        for ((_, entry), content) in entries.iter().zip(&contents).filter(|_| queue.is_fifo) {
            // Such an entry fails all, so that its group gets no gap.
            if let Ok(content) = content {
                content
                    .group
                    .as_ref()
                    .ok_or_else(|| error::PARAMETER.because(missing("MessageGroupId").message))?;
                dedup_id(&queue, *entry, content)?;
            }
        }
        let mut sent = Vec::new();
        for ((id, entry), content) in entries.into_iter().zip(contents) {
            sent.push((id, async { self.enqueue(&queue, entry, content?).await }.await));
        }
        let mut results = Vec::new();
        for (id, sent) in sent {
            results.push((id, async { sent?.confirmed(&queue).await }.await));
        }
        batch_result(results)
    }

    async fn enqueue(
        &self,
        queue: &Resource,
        parameters: Parameters<'_>,
        mut content: Content,
    ) -> Result<Sent> {
        let limit = queue.definition.number("MaximumMessageSize");
        if content.bytes() > limit {
            let why = format!(
                "One or more parameters are invalid. Reason: Message must be shorter than {limit} bytes."
            );
            return Err(error::PARAMETER.because(why));
        }
        let mut delay = parameters.number("DelaySeconds", 0..=DELAY_MAX_S)?;
        let (digests, mut dedup_key) = (content.digests(), None);
        if queue.is_fifo {
            if let Some(delay @ 1..) = delay {
                return Err(invalid("DelaySeconds", delay, NOT_FOR_THIS_TYPE));
            }
            let group = content.group.as_deref().ok_or_else(|| missing("MessageGroupId"))?;
            let id = dedup_id(queue, parameters, &content)?;
            let scope =
                if queue.definition.text("DeduplicationScope") == "queue" { "" } else { group };
            dedup_key = Some(format!("{} {scope} {id}", queue.definition.purges));
            content.extras.system.insert(DEDUP_ID.into(), id);
            delay = Some(queue.definition.number("DelaySeconds"));
        } else if let Some(id) = read_token(parameters, DEDUP_ID)? {
            return Err(invalid(DEDUP_ID, id, NOT_FOR_THIS_TYPE));
        }
        if let Some(trace) = self.trace {
            content.extras.system.entry(TRACE_HEADER.into()).or_insert_with(|| trace.to_owned());
        }
        let mut message = content.into_message(&queue.address);
        if let Some(key) = dedup_key {
            // In SQS an id is free after that time, also if its message still waits.
            message = message.dedup_key(key).dedup_for(crate::definition::FIFO_DEDUP_WINDOW);
        }
        if let Some(delay) = delay {
            message = message.delay(Duration::from_secs(delay));
        }
        Ok(Sent { pending: self.tenant.producer.enqueue(message).await?, digests })
    }
}

fn dedup_id(queue: &Resource, parameters: Parameters<'_>, content: &Content) -> Result<String> {
    let is_by_content = queue.definition.text("ContentBasedDeduplication") == "true";
    let of_content = || is_by_content.then(|| hex(&sha256(content.body.as_bytes())));
    read_token(parameters, DEDUP_ID)?.map(str::to_owned).or_else(of_content).ok_or_else(|| {
        error::PARAMETER.because("The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly")
    })
}

impl Sent {
    pub(crate) async fn confirmed(self, queue: &Resource) -> Result<Value> {
        let (receipt, mut result) = (self.pending.await?, self.digests);
        result["MessageId"] = uuid_of(&receipt.id.to_string()).into();
        if queue.is_fifo {
            result["SequenceNumber"] = sequence_number(receipt.offset.unwrap_or(Offset(0))).into();
        }
        Ok(result)
    }
}
