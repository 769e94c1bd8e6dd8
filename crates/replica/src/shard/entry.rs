//! The entries of a shard's log, and the commands that they carry to its machines.
//!
//! ```text
//! entry  0           1          9           11
//!        | format u8 | time u64 | count u16 | command ... | extensions |      (big-endian)
//! ```
//! An entry holds messages exactly as their producer sealed them, so the log is also the message
//! store.

use bytes::{Bytes, BytesMut};
use swarmmq_catalog::event::CatalogEvent;
use swarmmq_codec::{DecodeError, Field, Reader, variants};
use swarmmq_protocol::{extension, time::WallTime};
use swarmmq_queues::{clock::Doubt, event::Event};

/// Bytes before the first event: format, time and count.
pub(crate) const ENTRY_HEADER_BYTES: usize = 11;

variants! {
    /// An event for one of the machines. It is encoded as that event alone.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Command {
        /// For the queues, or for the time of any shard.
        Queues(Event) = 1..=99,
        /// For the catalog, which only the cluster shard has.
        Catalog(CatalogEvent) = 100,
    }
}

impl Command {
    /// The first data format that has this event with these values. No shard proposes it before
    /// the cluster has that format.
    pub(crate) fn format(&self) -> u8 {
        match self {
            Self::Queues(event) => event.format(),
            Self::Catalog(event) => event.format(),
        }
    }

    /// The event, if it is one for the queues.
    #[inline]
    pub fn event(&self) -> Option<&Event> {
        if let Self::Queues(event) = self { Some(event) } else { None }
    }
}

impl From<Event> for Command {
    fn from(event: Event) -> Self {
        Self::Queues(event)
    }
}

impl From<CatalogEvent> for Command {
    fn from(event: CatalogEvent) -> Self {
        Self::Catalog(event)
    }
}

/// A decoded entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Data format of the cluster, as far as the leader knew it.
    pub format: u8,
    /// Time of the leader's clock. It never decreases, except after [`Event::ClockSet`].
    pub time: WallTime,
    /// Its events, in the order in which they are applied.
    pub commands: Vec<Command>,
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

    /// Whether it holds sealed messages.
    pub(crate) fn has_payloads(&self) -> bool {
        self.commands.iter().filter_map(Command::event).any(|event| match event {
            Event::Job(event) => event.has_payloads(),
            event => matches!(event, Event::Published { .. }),
        })
    }

    /// Decodes an entry. Every entry that a shard proposed is readable; an error means that the log
    /// holds something else.
    pub fn read(data: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(data.clone());
        let (format, time) = (reader.u8()?, WallTime(reader.u64()?));
        let count = reader.u16()?;
        let commands = reader.list(count.into(), 1, "events", |reader| {
            let mut event = Command::read(reader)?;
            if let Command::Queues(Event::Published { batch, at, .. }) = &mut event {
                *at = (reader.position() - batch.bytes().len()) as u32;
            }
            Ok(event)
        })?;
        extension::skip(reader.peek())?;
        Ok(Self { format, time, commands })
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
    pub fn push(&mut self, event: &Command, bytes_max: usize) -> Option<Self> {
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
    use std::time::Duration;

    use swarmmq_admin::{group::Lifetime, message::MessageRef, settings::Setting};
    use swarmmq_protocol::{
        envelope::samples,
        frame::LeaseName,
        id::{
            Address, Attempt, ConsumerId, GroupName, MessageId, Offset, ProducerName, PullId, Salt,
            Sequence, ShardId,
        },
        limits::LEASE,
        order::Order,
        shard_set::ShardSet,
    };

    use swarmmq_queues::{
        group::bounds::Bounds,
        lease::{Cause, Holder, ReceiptUse, Returned, Take},
        owner::Owner,
        producers::Opening,
        settings::{Settings, Start, VersionedControls},
    };

    use super::*;

    pub(crate) fn every_event() -> Vec<Command> {
        other_events().into_iter().chain(timing_events()).collect()
    }

    fn timing_events() -> Vec<Command> {
        let (a, g) =
            (|| Address::parse("shop.orders").unwrap(), || GroupName::parse("billing").unwrap());
        let settings = Settings { max_age: Duration::from_secs(9), ..Settings::default() };
        let id = MessageId::parse(&format!("{:032x}-1-2-3", 4)).unwrap();
        let change = swarmmq_admin::group::ControlChange {
            lifetime: Some(Lifetime::Temporary),
            pause_ms: Some(u64::MAX),
            key_limit: Some(2),
            rate_limit: None,
        };
        let controls = swarmmq_admin::group::Controls::default().changed(change, WallTime(1));
        let controls = VersionedControls { version: 1, set_at: WallTime(1), controls };
        vec![
            Command::from(Event::QueueChanged { address: a(), settings }),
            Command::from(Event::Due { address: a() }),
            Command::from(Event::Expired { address: a(), offsets: vec![Offset(3)] }),
            Command::from(Event::Evicted { address: a() }),
            Command::from(Event::Lost { address: a(), offsets: vec![Offset(3)] }),
            Command::from(Event::Deduplicated {
                lane: samples::lane(7, "shop.orders"),
                first: Sequence(2),
                last: Sequence(3),
            }),
            Command::from(Event::Cancelled(MessageRef {
                id,
                address: a(),
                shard: ShardId(2),
                accepted_as: Offset(5),
            })),
            Command::from(Event::GroupControlled {
                address: a(),
                group: g(),
                revision: 4,
                controls,
            }),
            Command::from(CatalogEvent::GroupControlled { address: a(), group: g(), change }),
            Command::from(CatalogEvent::MetadataSet {
                address: a(),
                metadata: swarmmq_admin::address::Metadata { version: 3, content: "x".into() },
            }),
        ]
    }

    fn other_events() -> Vec<Command> {
        let address = Address::parse("shop.orders").unwrap();
        let group = GroupName::parse("billing").unwrap();
        let settings = Settings::default();
        let lane = || samples::lane(7, "shop.orders");
        let (a, g) = (|| address.clone(), || group.clone());
        let returned =
            |cause| Returned { offset: Offset(5), attempt: Attempt(3), cause, reason: "no".into() };
        vec![
            Command::from(Event::Opened(Opening {
                lane: lane(),
                salt: Salt([3; 32]),
                first: Sequence(2),
                version: 5,
                age: Duration::from_millis(9),
                lanes_max: 8,
            })),
            Command::from(Event::Closed(lane())),
            Command::from(Event::Skipped { lane: lane(), first: Sequence(1), last: Sequence(4) }),
            Command::from(Event::QueueCreated {
                shards: ShardSet::first(9),
                address: a(),
                order: Order::Key,
                settings: settings.clone(),
                revision: 7,
            }),
            Command::from(Event::QueueChanged { address: a(), settings: settings.clone() }),
            Command::from(Event::QueueRemoved { address: a(), revision: 8 }),
            Command::from(Event::QueuePurged { address: a() }),
            Command::from(Event::GroupCreated {
                address: a(),
                group: g(),
                start: Start::Time(WallTime(77)),
                revision: 9,
                owner: Owner([3; 6]),
            }),
            Command::from(Event::GroupRemoved { address: a(), group: g(), revision: 10 }),
            Command::from(Event::GroupRepositioned { address: a(), group: g(), start: Start::End }),
            Command::from(Event::Checkout {
                address: a(),
                group: g(),
                holder: Holder { consumer: ConsumerId(4), order: 5 },
                max: 6,
                bounds: Bounds::default(),
            }),
            Command::from(Event::Pulled {
                address: a(),
                group: g(),
                bounds: Bounds { active_max: 7, group_bytes_max: 8, ..Bounds::default() },
                take: Take {
                    pull: PullId(1),
                    gateway: swarmmq_protocol::id::NodeId(2),
                    messages_max: 3,
                    bytes_max: 4,
                    lease: LEASE,
                    batches_keys: false,
                },
            }),
            Command::from(Event::ReceiptUsed {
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
            }),
            Command::from(Event::Prolonged {
                address: a(),
                group: g(),
                lease: (Offset(1), Attempt(2)),
                duration: LEASE,
            }),
            Command::from(Event::Begun {
                address: a(),
                group: g(),
                items: vec![(Offset(5), Attempt(3))],
            }),
            Command::from(Event::Departed {
                address: a(),
                group: g(),
                holder: Holder { consumer: ConsumerId(7), order: 8 },
                presumed: Some(Offset(5)),
                is_shared: true,
            }),
            Command::from(Event::Reclaimed {
                address: a(),
                group: g(),
                holder: Holder { consumer: ConsumerId(7), order: 9 },
            }),
            Command::from(Event::Settled {
                address: a(),
                group: g(),
                ranges: vec![(Offset(1), 2), (Offset(9), 1)],
            }),
            Command::from(Event::Returned {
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
            }),
            Command::from(Event::DeadLettered {
                address: a(),
                group: g(),
                offset: Offset(8),
                reason: "poison".into(),
            }),
            Command::from(Event::Redriven {
                address: a(),
                to_group: None,
                offsets: vec![Offset(9), Offset(8)],
            }),
            Command::from(Event::Redriven {
                address: a(),
                to_group: Some(g()),
                offsets: vec![Offset(9)],
            }),
            Command::from(Event::DeadLettersPurged { address: a(), offsets: vec![Offset(9)] }),
            Command::from(Event::Ticked),
            Command::from(Event::ClockSet {
                step_ms: -7,
                doubt: Doubt {
                    downtime: Duration::from_secs(8),
                    jump_ms: -9_000,
                    start: swarmmq_queues::clock::StartClocks::Behind,
                    basis: swarmmq_queues::clock::Basis {
                        guess: Some((swarmmq_protocol::id::NodeId(2), WallTime(9))),
                        decisions: 3,
                        counted_ms: -7,
                    },
                },
            }),
            Command::from(CatalogEvent::ClockAccepted(Default::default())),
            Command::from(CatalogEvent::BackupCompleted),
            Command::from(CatalogEvent::BackupFollowed(Some(WallTime(5)))),
            Command::from(CatalogEvent::AddressRestored),
            Command::from(CatalogEvent::ShardsAdded {
                count: 9,
                founders: [(swarmmq_protocol::id::ShardId(8), vec![1, 2, 3])].into(),
            }),
            Command::from(CatalogEvent::AddressCreated {
                shards: ShardSet::first(9),
                address: a(),
                order: Order::None,
                settings: settings.clone().to_wire(),
            }),
            Command::from(CatalogEvent::AddressChanged { address: a(), settings }),
            Command::from(CatalogEvent::AddressRemoved { address: a() }),
            Command::from(CatalogEvent::ProducerEpochIssued {
                name: ProducerName::parse("till-7").unwrap(),
            }),
            Command::from(CatalogEvent::GroupDefined {
                address: a(),
                group: g(),
                start: None,
                lifetime: Lifetime::Idle(Duration::from_secs(60)),
            }),
            Command::from(CatalogEvent::Used { of: (a(), Some(g())), is_used: true }),
            Command::from(CatalogEvent::Expired((a(), Some(g())))),
            Command::from(CatalogEvent::GroupDropped { address: a(), group: g() }),
            Command::from(CatalogEvent::set(&Setting::Policy(
                swarmmq_protocol::policy::Policy::StaticHash,
            ))),
            Command::from(CatalogEvent::set(&Setting::OpenJoin(true))),
            Command::from(CatalogEvent::set(&Setting::LeaseMax(Duration::from_hours(2)))),
        ]
    }

    #[test]
    fn every_event_survives_encoding_and_decoding() {
        let mut writer = EntryWriter::default();
        let events = every_event();
        assert!(events.iter().all(|event| writer.push(event, usize::MAX).is_none()));
        let data = Bytes::from(writer.finish(1, WallTime(123)));
        assert_eq!(
            Entry::read(&data),
            Ok(Entry { format: 1, time: WallTime(123), commands: events })
        );
        let extended = |kind| Entry::read(&[&data[..], &[kind, 0, 0, 0, 1, 9]].concat().into());
        assert_eq!(extended(127), Entry::read(&data));
        assert_eq!(extended(128), Err(DecodeError::Unsupported("extension", 128)));
    }

    #[test]
    fn a_published_event_knows_the_position_of_its_messages_in_the_entry() {
        let mut writer = EntryWriter::default();
        writer.push(&Event::Ticked.into(), 100);
        let sent = samples::plain("a", 1..3, 5);
        writer.push(&Event::Published { is_admin: true, batch: sent.clone(), at: 0 }.into(), 1000);
        let data = Bytes::from(writer.finish(1, WallTime(1)));
        let entry = Entry::read(&data).unwrap();
        let Command::Queues(Event::Published { batch, at, .. }) = &entry.commands[1] else {
            panic!("a publish was written")
        };
        assert_eq!(batch, &sent);
        assert_eq!(data[*at as usize..], sent.bytes()[..]);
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
