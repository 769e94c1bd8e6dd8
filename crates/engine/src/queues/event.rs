//! Events that change a shard's state, and the byte format of the log entries that carry them.
//!
//! ```text
//! entry  0           1          9           11
//!        | format u8 | time u64 | count u16 | event ... | extensions |      (big-endian)
//! ```
//! Event kinds are never reused. An entry holds messages exactly as their producer sealed them, so
//! the log is also the message store.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use swarmmq_admin::{format, message::MessageRef};
use swarmmq_codec::{DecodeError, Field, Reader, record, variants};
use swarmmq_protocol::{
    extension,
    frame::LeaseName,
    id::{Address, Attempt, GroupName, Offset, ProducerEpoch, ProducerId, Salt, Sequence},
    order::Order,
    shard_set::ShardSet,
    time::WallTime,
};

use super::{
    clock::Doubt,
    consumer_group::Holder,
    dedup_keys::DedupLimit,
    moves::MoveStep,
    receipts::{ReceiptUse, Take},
};
use crate::catalog::{
    Definition,
    address_moves::AddressMove,
    controls::VersionedControls,
    event::{CatalogEvent, Settings, Start},
};

/// Bytes before the first event: format, time and count.
pub(crate) const ENTRY_HEADER_BYTES: usize = 11;

variants! {
    /// Why a leased message returns to its group.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Cause {
        /// Given back unprocessed, or possibly never received. Does not count as a failed attempt.
        Released = 1,
        /// Given back unprocessed by a consumer that cannot process it yet. Does not count as a
        /// failed attempt.
        Deferred {
            /// Pause before the next delivery.
            delay: Duration,
        } = 2,
        /// The lease expired before the application began the message. Does not count as a failed
        /// attempt.
        Lapsed = 3,
        /// The lease expired while the application worked on the message.
        Expired = 4,
        /// The deadline of a pulled lease has passed. The message is ready again at once.
        Overdue {
            /// A pause in place of the failure, if there is no memory for a dead letter.
            postponement: Option<Duration>,
        } = 5,
        /// The consumer was lost while the application worked on the message.
        Lost {
            /// It worked on other messages too, or may not have begun this one.
            is_in_doubt: bool,
        } = 6,
        /// The consumer refused it.
        Refused {
            /// Pause before the next delivery. `None`: the default back-off.
            delay: Option<Duration>,
        } = 7,
    }
}

impl Cause {
    /// Whether it counts as a failed attempt.
    pub fn is_failure(self) -> bool {
        !matches!(
            self,
            Self::Released
                | Self::Deferred { .. }
                | Self::Lapsed
                | Self::Overdue { postponement: Some(_) }
        )
    }
}

record! {
    /// One message that returns to its group.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Returned {
        /// Offset of the message.
        pub offset: Offset,
        /// The delivery that ended. If it is not the current one, nothing changes: each return
        /// counts once.
        pub attempt: Attempt,
        /// Why it returns.
        pub cause: Cause,
        /// Reason given by the consumer. It is kept if this was the last attempt.
        pub reason: String,
    }
}

impl Returned {
    /// A message given back by its consumer, or never received.
    pub(crate) fn unprocessed(offset: u64, attempt: Attempt) -> Self {
        Self { offset: Offset(offset), attempt, cause: Cause::Released, reason: String::new() }
    }
}

variants! {
    /// One change of a shard's state.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Event {
        /// A producer opened a session.
        Opened {
            /// Producer of the session.
            producer: ProducerId,
            /// Epoch of the producer.
            epoch: ProducerEpoch,
            /// Salt of the session.
            salt: Salt,
            /// Age of the session when this shard opened it. The node with the producer's
            /// connection measures it, because clocks of different machines are never compared.
            age: Duration,
            /// Producers that the shard may remember. The memory of the nodes can lower it.
            producers_max: u32,
        } = 1,
        /// A producer closed its session.
        Closed {
            /// Producer of the session.
            producer: ProducerId,
            /// Epoch of the producer.
            epoch: ProducerEpoch,
        } = 2,
        /// Closes sequences that will never carry a message.
        Skipped {
            /// Producer of the sequences.
            producer: ProducerId,
            /// Epoch of the producer.
            epoch: ProducerEpoch,
            /// First skipped sequence.
            first: Sequence,
            /// Last skipped sequence, inclusive.
            last: Sequence,
        } = 3,
        /// A batch of sealed messages, one after the other.
        Published {
            /// Limit for their deduplication keys.
            dedup: DedupLimit,
            /// The sealed bytes, a slice of the entry. They end the encoded event.
            messages: Bytes,
            /// Position of the bytes within the entry. [`Entry::read`] sets it.
            at: u32 = 0,
        } = 4,
        /// The shard created a queue for an address.
        QueueCreated {
            /// Address of the queue.
            address: Address,
            /// Order of the address in the catalog.
            order: Order,
            /// Shards of the address in the catalog.
            shards: ShardSet,
            /// Settings of the address in the catalog.
            settings: Settings,
            /// Catalog revision of the address.
            revision: u64,
        } = 5,
        /// The settings of a queue changed.
        QueueChanged {
            /// Address of the queue.
            address: Address,
            /// All settings, changed or not.
            settings: Settings,
        } = 6,
        /// A queue was removed with its messages.
        QueueRemoved {
            /// Address of the queue.
            address: Address,
            /// Highest catalog revision to remove. A queue created by a later revision stays.
            revision: u64,
        } = 7,
        /// All messages of a queue were deleted.
        QueuePurged {
            /// Address of the queue.
            address: Address,
        } = 8,
        /// The shard created a group.
        GroupCreated {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Where the group starts.
            start: Start,
            /// Catalog revision of the group.
            revision: u64,
        } = 9,
        /// A group was removed.
        GroupRemoved {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Highest catalog revision to remove. A group created by a later revision stays.
            revision: u64,
        } = 10,
        /// A group was moved to another position.
        GroupRepositioned {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// New position.
            start: Start,
        } = 11,
        /// Ends the pauses of a group that are over, and leases its first ready messages. The rule
        /// that selects them belongs to this kind of event: another rule needs another kind.
        Checkout {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Consumer that gets the messages.
            holder: Holder,
            /// Most messages to lease. There may be fewer, or none.
            max: u32,
        } = 12,
        /// Like [`Event::Checkout`], but the leases have a deadline and no subscription.
        Pulled {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The pull, and its limits.
            take: Take,
        } = 13,
        /// The holder of a receipt settles its message, or moves the deadline.
        ReceiptUsed {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The lease. It may have ended.
            lease: LeaseName,
            /// What is requested.
            usage: ReceiptUse,
        } = 14,
        /// A pushed lease is extended by more than it was granted for. Other extensions are not
        /// logged.
        Prolonged {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The lease. It may have ended.
            lease: (Offset, Attempt),
            /// Length of the extension.
            duration: Duration,
        } = 15,
        /// Applications have begun to work on leased messages.
        Begun {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The leases. Those that have ended are ignored.
            items: Vec<(Offset, Attempt)>,
        } = 16,
        /// The subscription of a consumer has ended. Its leases end soon, unless it returns.
        Departed {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The consumer, and the subscription that has ended.
            holder: Holder,
            /// A message that it may have begun without reporting it.
            presumed: Option<Offset>,
            /// It had begun several messages, in any shards.
            is_shared: bool,
        } = 40,
        /// A consumer that had departed has subscribed again, and keeps its leases.
        Reclaimed {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The consumer, and its new subscription.
            holder: Holder,
        } = 41,
        /// A group settled messages.
        Settled {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// First offset and length of each range.
            ranges: Vec<(Offset, u32)>,
        } = 17,
        /// Messages returned to a group for redelivery.
        Returned {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// The messages, each with its cause.
            items: Vec<Returned>,
        } = 18,
        /// A group gave up a message.
        DeadLettered {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Offset of the message.
            offset: Offset,
            /// Reason given by the consumer.
            reason: String,
        } = 19,
        /// Dead letters return to a group, with as many attempts left as new messages.
        Redriven {
            /// Address that the messages were published to.
            address: Address,
            /// Group that receives them. `None`: each message returns to the group that gave it up.
            to_group: Option<GroupName>,
            /// Offsets in the dead-letter queue, in the order of redelivery.
            offsets: Vec<Offset>,
        } = 20,
        /// Dead letters were deleted.
        DeadLettersPurged {
            /// Address that the messages were published to.
            address: Address,
            /// Offsets in the dead-letter queue.
            offsets: Vec<Offset>,
        } = 21,
        /// The delayed messages that are due join the order of their address.
        Due {
            /// Address of the queue.
            address: Address,
        } = 22,
        /// Expired messages are deleted, or become dead letters.
        Expired {
            /// Address of the queue.
            address: Address,
            /// The messages. Those that have not expired, or are leased, stay.
            offsets: Vec<Offset>,
        } = 23,
        /// Settled messages of a full queue give way.
        Evicted {
            /// Address of the queue.
            address: Address,
        } = 24,
        /// A message and its dead letters are deleted, unless it is too late.
        Cancelled(MessageRef) = 25,
        /// A group follows the pause and the limits that the catalog has for it.
        GroupControlled {
            /// Address of the queue.
            address: Address,
            /// Name of the group.
            group: GroupName,
            /// Catalog revision of the group.
            revision: u64,
            /// Ignored unless they are newer than those of the group.
            controls: VersionedControls,
        } = 26,
        /// One step of the move of an address.
        Moved {
            /// The address.
            address: Address,
            /// The move.
            of: AddressMove,
            /// What this shard does.
            step: MoveStep,
        } = 27,
        /// Time passed: messages, producers or deduplication keys can be old enough to remove.
        Ticked = 28,
        /// The cluster's time stepped, or its doubts changed. After a step back, the stamp of this
        /// entry becomes the shard's time although it is earlier.
        ClockSet {
            /// Milliseconds by which it stepped ahead; negative: back.
            step_ms: i64,
            /// What is in doubt from here on.
            doubt: Doubt,
        } = 29,
        /// Of the cluster's own shard.
        Catalog(CatalogEvent) = 30,
    }
}

impl Event {
    /// The event that gives a group the pause and the limits of its definition.
    pub(crate) fn controls_of(address: &Address, group: &GroupName, known: Definition) -> Self {
        let (address, group) = (address.clone(), group.clone());
        Self::GroupControlled { address, group, revision: known.revision, controls: known.controls }
    }

    /// Catalog revision up to which the event removes something; 0 if it removes nothing.
    pub(crate) fn removed_revision(&self) -> u64 {
        match self {
            Self::QueueRemoved { revision, .. } | Self::GroupRemoved { revision, .. } => *revision,
            _ => 0,
        }
    }

    /// The first data format that has this event with these values. No shard proposes it before
    /// the cluster has that format.
    pub(crate) fn format(&self) -> u8 {
        match self {
            Self::Catalog(event) => event.format(),
            _ => format::FIRST,
        }
    }
}

/// A decoded entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Data format of the cluster, as far as the leader knew it.
    pub format: u8,
    /// Time of the leader's clock. It never decreases, except after [`Event::ClockSet`].
    pub time: WallTime,
    /// Events in the order in which they are applied.
    pub events: Vec<Event>,
}

impl Entry {
    /// The stamp of an entry, and the doubt if it is an [`Event::ClockSet`], which has an entry of
    /// its own. `None`: it has no stamp.
    pub(crate) fn read_clock(data: &Bytes) -> Option<(WallTime, Option<Doubt>)> {
        let mut reader = Reader::new(data.clone());
        let (_format, time, count) = (reader.u8().ok()?, reader.u64().ok()?, reader.u16().ok()?);
        let only = (count == 1).then(|| Event::read(&mut reader));
        let doubt = match only {
            Some(Ok(Event::ClockSet { doubt, .. })) => Some(doubt),
            _ => None,
        };
        Some((WallTime(time), doubt))
    }

    /// Decodes an entry. Every entry that a shard proposed is readable; an error means that the log
    /// holds something else.
    pub fn read(data: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(data.clone());
        let (format, time) = (reader.u8()?, WallTime(reader.u64()?));
        let count = reader.u16()?;
        let events = reader.list(count.into(), 1, "events", |reader| {
            let mut event = Event::read(reader)?;
            if let Event::Published { messages, at, .. } = &mut event {
                *at = (reader.position() - messages.len()) as u32;
            }
            Ok(event)
        })?;
        extension::skip(reader.peek())?;
        Ok(Self { format, time, events })
    }
}

/// Encodes events into one entry.
#[derive(Debug, Default)]
pub struct EntryWriter {
    bytes: BytesMut,
    count: u16,
    /// Bytes to reserve at the first event, because growing the buffer copies its content.
    capacity: usize,
}

impl EntryWriter {
    /// Adds an event. If the entry would exceed `bytes_max`, the event starts a new entry instead
    /// and the complete old one is returned.
    pub fn push(&mut self, event: &Event, bytes_max: usize) -> Option<Self> {
        let (before, count) = (self.bytes.len(), self.count);
        if before == 0 {
            self.bytes.reserve(self.capacity);
        }
        self.bytes.resize(before.max(ENTRY_HEADER_BYTES), 0);
        event.put(&mut self.bytes);
        self.count += 1;
        if count == 0 || self.bytes.len() <= bytes_max {
            return None;
        }
        let mut next = Self { bytes: BytesMut::zeroed(ENTRY_HEADER_BYTES), count: 1, capacity: 0 };
        next.bytes.extend_from_slice(&self.bytes[before..]);
        self.bytes.truncate(before);
        self.count = count;
        Some(std::mem::replace(self, next))
    }

    /// An empty writer that reserves a quarter more than this entry's length.
    pub fn next(&self) -> Self {
        Self { bytes: BytesMut::new(), count: 0, capacity: self.bytes.len() + self.bytes.len() / 4 }
    }

    /// Number of events so far.
    pub fn count(&self) -> u16 {
        self.count
    }

    /// Whether it holds no events.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Completes the entry with its data format and time stamp, and returns its bytes.
    pub fn finish(self, format: u8, time: WallTime) -> Vec<u8> {
        let mut bytes = Vec::from(self.bytes);
        bytes[0] = format;
        bytes[1..9].copy_from_slice(&time.0.to_be_bytes());
        bytes[9..11].copy_from_slice(&self.count.to_be_bytes());
        // Replicas keep entries in memory and count them by length, not by capacity.
        if bytes.capacity() > 2 * bytes.len() {
            bytes.shrink_to_fit();
        }
        bytes
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use swarmmq_admin::{group::Lifetime, settings::Setting};
    use swarmmq_protocol::{
        id::{ConsumerId, MessageId, ProducerName, PullId},
        limits::LEASE,
    };

    use super::*;

    pub(crate) fn every_event() -> Vec<Event> {
        let of_access = crate::catalog::access::tests::every_event().into_iter();
        let of_access = of_access.map(|event| Event::Catalog(CatalogEvent::Access(event)));
        other_events().into_iter().chain(of_access).chain(timing_events()).collect()
    }

    fn timing_events() -> Vec<Event> {
        let (a, g) =
            (|| Address::parse("shop.orders").unwrap(), || GroupName::parse("billing").unwrap());
        let settings = Settings { max_age: Duration::from_secs(9), ..Settings::default() };
        let id = MessageId::parse(&format!("{:032x}-1-2-3", 4)).unwrap();
        let change = swarmmq_admin::group::ControlChange {
            pause_ms: Some(u64::MAX),
            key_limit: Some(2),
            rate_limit: None,
        };
        let controls = swarmmq_admin::group::Controls::default().changed(change, WallTime(1));
        let controls = VersionedControls { version: 1, set_at: WallTime(1), controls };
        vec![
            Event::QueueChanged { address: a(), settings },
            Event::Due { address: a() },
            Event::Expired { address: a(), offsets: vec![Offset(3)] },
            Event::Evicted { address: a() },
            Event::Cancelled(MessageRef { id, address: a(), accepted_as: Offset(5) }),
            Event::GroupControlled { address: a(), group: g(), revision: 4, controls },
            Event::Catalog(CatalogEvent::GroupControlled { address: a(), group: g(), change }),
            Event::Catalog(CatalogEvent::MetadataSet {
                address: a(),
                metadata: swarmmq_admin::address::Metadata { version: 3, content: "x".into() },
            }),
        ]
    }

    fn other_events() -> Vec<Event> {
        let address = Address::parse("shop.orders").unwrap();
        let group = GroupName::parse("billing").unwrap();
        let settings = Settings::default();
        let (producer, epoch) = (ProducerId(7), ProducerEpoch(2));
        let (a, g) = (|| address.clone(), || group.clone());
        let returned =
            |cause| Returned { offset: Offset(5), attempt: Attempt(3), cause, reason: "no".into() };
        vec![
            Event::Opened {
                producer,
                epoch,
                salt: Salt([3; 32]),
                age: Duration::from_millis(9),
                producers_max: 8,
            },
            Event::Closed { producer, epoch },
            Event::Skipped { producer, epoch, first: Sequence(1), last: Sequence(4) },
            Event::QueueCreated {
                shards: ShardSet::first(9),
                address: a(),
                order: Order::Key,
                settings: settings.clone(),
                revision: 7,
            },
            Event::QueueChanged { address: a(), settings: settings.clone() },
            Event::QueueRemoved { address: a(), revision: 8 },
            Event::QueuePurged { address: a() },
            Event::GroupCreated {
                address: a(),
                group: g(),
                start: Start::Time(WallTime(77)),
                revision: 9,
            },
            Event::GroupRemoved { address: a(), group: g(), revision: 10 },
            Event::GroupRepositioned { address: a(), group: g(), start: Start::End },
            Event::Checkout {
                address: a(),
                group: g(),
                holder: Holder { consumer: ConsumerId(4), order: 5 },
                max: 6,
            },
            Event::Pulled {
                address: a(),
                group: g(),
                take: Take {
                    pull: PullId(1),
                    gateway: swarmmq_protocol::id::NodeId(2),
                    messages_max: 3,
                    bytes_max: 4,
                    lease: LEASE,
                    batches_keys: false,
                },
            },
            Event::ReceiptUsed {
                address: a(),
                group: g(),
                lease: LeaseName {
                    revision: 1,
                    offset: Offset(2),
                    checksum: 3,
                    attempt: Attempt(4),
                    pull: PullId(5),
                },
                usage: ReceiptUse::Return(Cause::Overdue { postponement: None }, "why".to_owned()),
            },
            Event::Prolonged {
                address: a(),
                group: g(),
                lease: (Offset(1), Attempt(2)),
                duration: LEASE,
            },
            Event::Begun { address: a(), group: g(), items: vec![(Offset(5), Attempt(3))] },
            Event::Departed {
                address: a(),
                group: g(),
                holder: Holder { consumer: ConsumerId(7), order: 8 },
                presumed: Some(Offset(5)),
                is_shared: true,
            },
            Event::Reclaimed {
                address: a(),
                group: g(),
                holder: Holder { consumer: ConsumerId(7), order: 9 },
            },
            Event::Settled {
                address: a(),
                group: g(),
                ranges: vec![(Offset(1), 2), (Offset(9), 1)],
            },
            Event::Returned {
                address: a(),
                group: g(),
                items: vec![
                    returned(Cause::Released),
                    returned(Cause::Deferred { delay: Duration::from_secs(2) }),
                    returned(Cause::Expired),
                    returned(Cause::Lapsed),
                    returned(Cause::Lost { is_in_doubt: false }),
                    returned(Cause::Lost { is_in_doubt: true }),
                    returned(Cause::Refused { delay: None }),
                    returned(Cause::Refused { delay: Some(Duration::from_secs(5)) }),
                ],
            },
            Event::DeadLettered {
                address: a(),
                group: g(),
                offset: Offset(8),
                reason: "poison".into(),
            },
            Event::Redriven { address: a(), to_group: None, offsets: vec![Offset(9), Offset(8)] },
            Event::Redriven { address: a(), to_group: Some(g()), offsets: vec![Offset(9)] },
            Event::DeadLettersPurged { address: a(), offsets: vec![Offset(9)] },
            Event::Ticked,
            Event::ClockSet {
                step_ms: -7,
                doubt: Doubt { downtime: Duration::from_secs(8), jump_ms: -9_000 },
            },
            Event::Catalog(CatalogEvent::ClockAccepted { wall: WallTime(5) }),
            Event::Catalog(CatalogEvent::BackupCompleted),
            Event::Catalog(CatalogEvent::AddressRestored),
            Event::Catalog(CatalogEvent::ShardsAdded {
                count: 9,
                founders: [(swarmmq_protocol::id::ShardId(8), vec![1, 2, 3])].into(),
            }),
            Event::Catalog(CatalogEvent::AddressCreated {
                shards: ShardSet::first(9),
                address: a(),
                order: Order::None,
                settings: settings.clone(),
            }),
            Event::Catalog(CatalogEvent::AddressChanged { address: a(), settings }),
            Event::Catalog(CatalogEvent::AddressRemoved { address: a() }),
            Event::Catalog(CatalogEvent::ProducerEpochIssued {
                name: ProducerName::parse("till-7").unwrap(),
            }),
            Event::Catalog(CatalogEvent::GroupDefined {
                address: a(),
                group: g(),
                start: None,
                lifetime: Lifetime::Idle(Duration::from_secs(60)),
            }),
            Event::Catalog(CatalogEvent::Used { of: (a(), Some(g())), is_used: true }),
            Event::Catalog(CatalogEvent::Expired((a(), Some(g())))),
            Event::Catalog(CatalogEvent::GroupDropped { address: a(), group: g() }),
            Event::Catalog(CatalogEvent::set(&Setting::Policy(
                swarmmq_protocol::policy::Policy::StaticHash,
            ))),
            Event::Catalog(CatalogEvent::set(&Setting::OpenJoin(true))),
            Event::Catalog(CatalogEvent::set(&Setting::LeaseMax(Duration::from_secs(7200)))),
        ]
    }

    #[test]
    fn every_event_survives_encoding_and_decoding() {
        let mut writer = EntryWriter::default();
        let events = every_event();
        assert!(events.iter().all(|event| writer.push(event, usize::MAX).is_none()));
        let data = Bytes::from(writer.finish(1, WallTime(123)));
        assert_eq!(Entry::read(&data), Ok(Entry { format: 1, time: WallTime(123), events }));
        let extended = |kind| Entry::read(&[&data[..], &[kind, 0, 0, 0, 1, 9]].concat().into());
        assert_eq!(extended(127), Entry::read(&data));
        assert_eq!(extended(128), Err(DecodeError::Unsupported("extension", 128)));
    }

    #[test]
    fn a_published_event_knows_the_position_of_its_messages_in_the_entry() {
        let mut writer = EntryWriter::default();
        writer.push(&Event::Ticked, 100);
        let dedup = DedupLimit { keys_max: 9, has_share: true };
        writer
            .push(&Event::Published { messages: Bytes::from_static(b"sealed"), at: 0, dedup }, 100);
        let data = Bytes::from(writer.finish(1, WallTime(1)));
        let entry = Entry::read(&data).unwrap();
        let Event::Published { messages, at, dedup: limit } = &entry.events[1] else {
            panic!("a publish was written")
        };
        assert_eq!((&messages[..], *limit), (&b"sealed"[..], dedup));
        assert_eq!(&data[*at as usize..*at as usize + 6], b"sealed");
    }

    #[test]
    fn an_entry_truncated_anywhere_is_malformed() {
        let mut writer = EntryWriter::default();
        assert!(every_event().iter().all(|event| writer.push(event, usize::MAX).is_none()));
        let data = Bytes::from(writer.finish(1, WallTime(123)));
        for length in 0..data.len() {
            assert!(Entry::read(&data.slice(..length)).is_err(), "{length} bytes");
        }
    }
}
