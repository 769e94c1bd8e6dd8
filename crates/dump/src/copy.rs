//! The message that a load publishes: its name, the header with its origin, and its times.

use std::time::Duration;

use ring::digest::{Context, SHA256};
use swarmmq_client::{DeliveryOptions, Due, Message, MessageId, Origin, WallTime};
use swarmmq_protocol::id::{LaneId, ProducerEpoch, ProducerId, Sequence};
use swarmmq_sqs::ORIGIN_HEADER;

use crate::record::{Record, header_bytes, headers_fit};

/// Names what is loaded: the lines of a file, or one message of SQS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint(u128);

/// Makes a [`Fingerprint`] of texts.
pub(crate) struct Hasher(Context);

impl Hasher {
    pub(crate) fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    pub(crate) fn add(&mut self, text: &[u8]) {
        self.0.update(&(text.len() as u64).to_be_bytes());
        self.0.update(text);
    }

    pub(crate) fn finish(self) -> Fingerprint {
        let digest = self.0.finish();
        Fingerprint(u128::from_be_bytes(*digest.as_ref().first_chunk().expect("it has 32 bytes")))
    }
}

impl Fingerprint {
    /// Gives `message` the deduplication key of the message with this number in the source.
    pub(crate) fn name(self, number: u64, message: Message) -> Message {
        let id = MessageId {
            producer: ProducerId(self.0),
            epoch: ProducerEpoch(1),
            lane: LaneId(0),
            sequence: Sequence(number),
        };
        message.copy_of(Origin { id, depth: 1 }).dedup_key(format!("swarmmq load {id}"))
    }
}

/// Sets the header with the earlier `id` and `sender`. Returns false, and changes nothing, if the
/// message would then have too many headers or more than `bytes_max` bytes.
pub(crate) fn set_origin(message: &mut Message, id: &str, sender: &str, bytes_max: u64) -> bool {
    let others = message.headers.iter().filter(|(name, _)| name != ORIGIN_HEADER);
    let mut headers = Vec::from_iter(others.cloned());
    let value = if sender.is_empty() { id.to_owned() } else { format!("{id} {sender}") };
    headers.push((ORIGIN_HEADER.to_owned(), value.into()));
    let bytes = message.body.len() + header_bytes(&headers);
    let fits = headers_fit(&headers) && bytes as u64 <= bytes_max;
    if fits {
        message.headers = headers;
    }
    fits
}

/// The options with which `record` has its times if it is published at `now`.
pub(crate) fn delivery_of(record: &Record, now: WallTime) -> DeliveryOptions {
    let until_expiry = record.expires_at.map(|at| at.since(now).max(Duration::from_millis(1)));
    DeliveryOptions {
        due: record.due,
        ttl: until_expiry.or(record.ttl),
        priority: record.priority,
        job: record.job,
        ..DeliveryOptions::default()
    }
}

/// Whether a message with this `due` has to wait at `now`.
pub(crate) fn is_pending(due: Option<Due>, now: WallTime) -> bool {
    match due {
        Some(Due::At(at)) => at > now,
        Some(Due::After(delay)) => !delay.is_zero(),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_origin_replaces_an_earlier_one_and_needs_space() {
        let mut message = Message::new("a", "body").header(ORIGIN_HEADER, "old").header("h", "1");
        let before = message.clone();
        assert!(!set_origin(&mut message, "id", "till", 26));
        assert_eq!(message, before);

        assert!(set_origin(&mut message, "id", "till", 27));
        let expected = Message::new("a", "body").header("h", "1").header(ORIGIN_HEADER, "id till");
        assert_eq!(message, expected);
    }
}
