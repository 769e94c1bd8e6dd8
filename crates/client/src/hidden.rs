//! `Debug` output without secrets: programs log messages and options, and logs spread widely.

use std::fmt;

use bytes::Bytes;

/// Bytes from before encryption or after decryption. Prints only their length.
pub(crate) struct Hidden<'a>(pub(crate) &'a Bytes);

impl fmt::Debug for Hidden<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({} bytes)", self.0.len())
    }
}

/// Names and values of headers. Prints only their number.
pub(crate) struct HiddenHeaders<'a>(pub(crate) &'a [(String, Bytes)]);

impl fmt::Debug for HiddenHeaders<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({})", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use swarmmq_protocol::{
        id::{
            Attempt, GroupName, LaneId, MessageId, Offset, ProducerEpoch, ProducerId, Sequence,
            ShardId,
        },
        time::WallTime,
    };

    use swarmmq_seal::ClusterKeys;
    use swarmmq_session::consumer::{DeliveryId, Handout};
    use tokio::sync::mpsc;

    use crate::{
        Error, Job, Message, Options, Producer, ProducerOptions, Received, Seen, SubscribeOptions,
        link::Link,
        received::{Settlements, Settler},
    };

    /// Unlikely to occur by chance, and readable, so that the test finds it in every byte format.
    const CANARY: &str = "kanarienvogel";

    fn id() -> MessageId {
        let (producer, epoch) = (ProducerId(1), ProducerEpoch(1));
        MessageId { producer, epoch, lane: LaneId(0), sequence: Sequence(1) }
    }

    /// Everything public of this crate that holds a program's bytes, a key or a token.
    fn shown() -> Vec<String> {
        let headers = || vec![(CANARY.to_owned(), CANARY.into())];
        let message =
            Message::new("a", CANARY).key(CANARY).header(CANARY, CANARY).dedup_key(CANARY);
        let (commands, _inbox) = mpsc::unbounded_channel();
        let delivery = DeliveryId { shard: ShardId(0), offset: Offset(0) };
        let handout = Handout { id: delivery, count: 1, attempt: Attempt(1) };
        let link = Link { commands: commands.clone(), deadline: Duration::ZERO };
        let settlements = Settlements::new(link, 1, GroupName::parse("g").unwrap());
        let received = Received {
            span: tracing::Span::none(),
            id: id(),
            address: "a".into(),
            sender: "root".into(),
            delivery: Default::default(),
            key: Some(CANARY.into()),
            headers: headers(),
            body: CANARY.into(),
            shard: ShardId(0),
            offset: Offset(0),
            attempt: 1,
            redelivered: false,
            published_at: WallTime(0),
            dead_reason: String::new(),
            settler: Settler::new(settlements, (1, handout), false),
        };
        let received = Arc::new(received);
        let seen = Seen {
            id: id(),
            address: "a".into(),
            sender: "root".into(),
            delivery: Default::default(),
            key: Some(CANARY.into()),
            headers: headers(),
            body: CANARY.into(),
            shard: ShardId(0),
            offset: Offset(0),
            published_at: WallTime(0),
            dead_reason: String::new(),
            origin: None,
            is_peeked_letter: false,
        };
        // Each secret of the keyring starts with the canary, followed by a distinct number.
        let mut number = 0;
        let mut secret = |out: &mut [u8]| {
            number += 1;
            out.fill(number);
            out.iter_mut().zip(CANARY.bytes()).for_each(|(byte, canary)| *byte = canary);
        };
        let keyring = ClusterKeys::generate(&mut secret).unwrap().root;
        let twice = swarmmq_seal::ContentError::RepeatedHeader { index: 1 };
        let error = Error::Seal(swarmmq_seal::SealError::Content(twice));
        let producer = Producer::new(commands, ProducerOptions::default(), None);
        vec![
            format!("{message:?} {message:#?}"),
            format!("{received:?} {received:#?} {:?}", Job::of(&received)),
            format!("{seen:?} {seen:#?}"),
            format!("{keyring:?} {:?}", Options::new(vec!["a:1".into()], keyring.clone())),
            format!("{error:?} {error} {producer:?}"),
            format!("{:?} {:?}", ProducerOptions::default(), SubscribeOptions::default()),
        ]
    }

    #[tokio::test]
    async fn debug_output_contains_no_payload_and_no_key() {
        let start = &CANARY.as_bytes()[..4];
        let hex = base16ct::lower::encode_string(start);
        let list = start.iter().map(ToString::to_string).collect::<Vec<_>>();
        for text in shown() {
            for shape in [&CANARY[..4], &hex, &list.join(", "), &list.join(",\n")] {
                assert!(!text.to_lowercase().contains(shape), "{shape} in {text}");
            }
        }
        assert!(shown()[0].contains("body: (13 bytes)"), "{}", shown()[0]);
    }
}
