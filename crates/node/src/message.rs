//! A decrypted message for JavaScript, however it was received.

use std::sync::Arc;

use serde::Serialize;
use swarmmq_client::{Due, Leased, Received, Seen};

use crate::{
    objects::{Id, Objects},
    values::{Headers, Millis, headers},
    wire::Data,
};

/// A message of a consumer that JavaScript has yet to settle.
pub(crate) type Held = Arc<Received>;

/// An array, because JavaScript reads that faster than an object. `lib/verbs.ts` names its items.
#[derive(Serialize)]
pub(crate) struct MessageFields(
    /// Id.
    String,
    /// Address.
    String,
    /// Sender.
    Arc<str>,
    /// Body.
    Data,
    /// Shard.
    u32,
    /// Offset.
    u64,
    /// When it was published, in milliseconds.
    u64,
    /// Attempt.
    u32,
    /// Only a message of a consumer has it.
    Option<Id<Held>>,
    #[serde(skip_serializing_if = "Option::is_none")] Option<Box<RareFields>>,
);

/// What most messages lack.
#[derive(Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct RareFields {
    redelivered: bool,
    key: Option<Data>,
    headers: Headers,
    due_at: Option<u64>,
    delay: Option<Millis>,
    ttl: Option<Millis>,
    batch: Option<String>,
    dead_reason: String,
    is_request: bool,
    /// That of a message which was only read. It can differ from its address, shard and offset.
    position: Option<String>,
    receipt: Option<String>,
}

/// The fields of a `Seen` or a `Received`, in which they have the same names.
macro_rules! fields {
    ($from:expr, $attempt:expr, $held:expr, $rare:expr) => {{
        let due = $from.delivery.due;
        let rare = RareFields {
            key: $from.key.clone().map(Data),
            headers: headers(&$from.headers),
            due_at: if let Some(Due::At(time)) = due { Some(time.0) } else { None },
            delay: if let Some(Due::After(delay)) = due { Some(Millis(delay)) } else { None },
            ttl: $from.delivery.ttl.map(Millis),
            batch: $from.delivery.job.batch.map(|it| it.batch.to_string()),
            dead_reason: $from.dead_reason.clone(),
            ..$rare
        };
        MessageFields(
            $from.id.to_string(),
            $from.address.clone(),
            $from.sender.clone(),
            Data($from.body.clone()),
            $from.shard.0,
            $from.offset.0,
            $from.published_at.0,
            $attempt,
            $held,
            (rare != RareFields::default()).then(|| Box::new(rare)),
        )
    }};
}

impl MessageFields {
    pub(crate) fn seen(seen: &Seen) -> Self {
        let position = Some(seen.position().to_string());
        fields!(seen, 0, None, RareFields { position, ..RareFields::default() })
    }

    pub(crate) fn leased(Leased { message, attempt, redelivered, receipt, .. }: &Leased) -> Self {
        let receipt = Some(receipt.to_string());
        let rare = RareFields { redelivered: *redelivered, receipt, ..RareFields::default() };
        fields!(message, *attempt, None, rare)
    }

    /// Keeps the message among the objects.
    pub(crate) fn held(objects: &Objects, received: Held) -> Self {
        let is_request = received.reply_to().is_some();
        let rare =
            RareFields { redelivered: received.redelivered, is_request, ..RareFields::default() };
        fields!(received, received.attempt, Some(objects.add(Arc::clone(&received))), rare)
    }
}

/// Messages, and the errors of those that cannot be decrypted.
#[derive(Default, Serialize)]
pub(crate) struct Page {
    messages: Vec<MessageFields>,
    skipped: Vec<String>,
}

impl Page {
    pub(crate) fn push(&mut self, message: Result<MessageFields, impl ToString>) {
        match message {
            Ok(message) => self.messages.push(message),
            Err(error) => self.skipped.push(error.to_string()),
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.messages.len() + self.skipped.len()
    }
}
