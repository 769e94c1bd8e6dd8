//! Frames of consumers: subscriptions, credit, deliveries, settlements and peeks.

use std::{ops::Range, time::Duration};

use bytes::{BufMut, BytesMut};

use super::{
    FrameKind, begin, finish, millis, put_millis, read_address, read_group, read_millis,
    read_outcome, read_single,
};
use crate::{
    codec::{DecodeError, Field, Reader, cut_at, put_name, put_text, record, variants},
    envelope::{self, Batch},
    error::Outcome,
    id::{Address, Attempt, ConsumerId, GroupName, Offset, ShardId, Term},
    limits::{BATCH_MESSAGES_MAX, REASON_BYTES_MAX},
    position::{Mark, StartAt},
    range_map::{Key, count_of},
    time::WallTime,
};

/// A message that a consumer holds, as the consumer reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// Shard of the message.
    pub shard: ShardId,
    /// Offset of the message in its shard.
    pub offset: Offset,
    /// Attempt in which the consumer received it.
    pub attempt: Attempt,
}

impl Held {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.shard.0);
        out.put_u64(self.offset.0);
        out.put_u32(self.attempt.0);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            shard: ShardId(reader.u32()?),
            offset: Offset(reader.u64()?),
            attempt: Attempt(reader.u32()?),
        })
    }
}

/// Adds a consumer to a group and reports the messages of the group that it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribe {
    /// Number of the subscription on this connection, chosen by the client.
    pub subscription: u32,
    /// Id of the consumer. It is the same for all of its reconnects.
    pub consumer: ConsumerId,
    /// Address to consume from.
    pub address: Address,
    /// Group to join. It is created if it does not exist.
    pub group: GroupName,
    /// First message of a new group. `None`: the cluster decides.
    pub start: Option<StartAt>,
    /// Whether the consumer had joined before. Then nothing is created: a missing address or group
    /// is an error.
    pub resumes: bool,
    /// Messages that the consumer can take.
    pub credit_messages: u32,
    /// Sealed bytes that the consumer can take.
    pub credit_bytes: u64,
    /// Time that the client waits for the response.
    pub deadline: Duration,
    /// Whether the client sends [`Begun`] frames. If it does, messages without such a frame count
    /// as not begun.
    pub reports_begun: bool,
    /// Messages that the consumer holds.
    pub held: Vec<Held>,
}

impl Subscribe {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.subscription);
        out.put_u128(self.consumer.0);
        put_name(out, self.address.as_str());
        put_name(out, self.group.as_str());
        put_start(self.start, out);
        out.put_u8(self.resumes.into());
        out.put_u32(self.credit_messages);
        out.put_u64(self.credit_bytes);
        put_millis(out, self.deadline);
        out.put_u8(self.reports_begun.into());
        out.put_u32(self.held.len() as u32);
        self.held.iter().for_each(|held| held.put(out));
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let subscription = reader.u32()?;
        let consumer = ConsumerId(reader.u128()?);
        let address = read_address(reader)?;
        let group = read_group(reader)?;
        let start = read_start(reader)?;
        let resumes = reader.flag("resumes")?;
        let credit_messages = reader.u32()?;
        let credit_bytes = reader.u64()?;
        let deadline = read_millis(reader)?;
        let reports_begun = reader.flag("reports begun")?;
        let count = reader.u32()? as usize;
        let held = reader.list(count, 16, "held", Held::read)?;
        Ok(Self {
            subscription,
            consumer,
            address,
            group,
            start,
            resumes,
            credit_messages,
            credit_bytes,
            deadline,
            reports_begun,
            held,
        })
    }
}

/// Response to [`Subscribe`]: the consumer is a member of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribed {
    /// Shards of the address with the current terms of their leaders. The consumer's leases in a
    /// shard belong to that term from now on.
    pub shards: Vec<(ShardId, Term)>,
    /// Messages that the consumer reported but has no lease for any more.
    pub lost: Vec<(ShardId, Offset)>,
}

impl Subscribed {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.shards.len() as u16);
        for (shard, term) in &self.shards {
            out.put_u32(shard.0);
            out.put_u64(term.0);
        }
        out.put_u32(self.lost.len() as u32);
        for (shard, offset) in &self.lost {
            out.put_u32(shard.0);
            out.put_u64(offset.0);
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = usize::from(reader.u16()?);
        let shards = reader.list(count, 12, "shards", |reader| {
            Ok((ShardId(reader.u32()?), Term(reader.u64()?)))
        })?;
        let count = reader.u32()? as usize;
        let lost = reader.list(count, 12, "lost", |reader| {
            Ok((ShardId(reader.u32()?), Offset(reader.u64()?)))
        })?;
        Ok(Self { shards, lost })
    }
}

/// Removes a consumer from its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unsubscribe {
    /// Number of the subscription.
    pub subscription: u32,
    /// Whether to release everything leased to the consumer at once, also messages that have not
    /// reached the client yet.
    pub gives_back: bool,
}

impl Unsubscribe {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.subscription);
        out.put_u8(self.gives_back.into());
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { subscription: reader.u32()?, gives_back: reader.flag("gives back")? })
    }
}

/// Reports messages that the application has taken out of the client. When the consumer is lost,
/// only these messages count a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Begun {
    /// Number of the subscription.
    pub subscription: u32,
    /// Messages that the consumer holds; others are ignored.
    pub items: Vec<Held>,
}

impl Begun {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.subscription);
        out.put_u16(self.items.len() as u16);
        self.items.iter().for_each(|item| item.put(out));
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let subscription = reader.u32()?;
        let count = usize::from(reader.u16()?);
        if count > BATCH_MESSAGES_MAX {
            return Err(DecodeError::TooLarge("items"));
        }
        Ok(Self { subscription, items: reader.list(count, 16, "items", Held::read)? })
    }
}

/// Allows the leader to send more messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credit {
    /// Number of the subscription.
    pub subscription: u32,
    /// Additional messages.
    pub messages: u32,
    /// Additional sealed bytes.
    pub bytes: u64,
}

impl Credit {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.subscription);
        out.put_u32(self.messages);
        out.put_u64(self.bytes);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { subscription: reader.u32()?, messages: reader.u32()?, bytes: reader.u64()? })
    }
}

/// Takes back the message credit that a subscription has left. What is on its way still comes. Only
/// for a node with [`Features::WITHDRAWAL`](crate::extension::Features::WITHDRAWAL).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Withdraw {
    /// Number of the subscription.
    pub subscription: u32,
}

impl Withdraw {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.subscription);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { subscription: reader.u32()? })
    }
}

/// Says how many messages of one key a subscription wants to hold at a time. Only after a delivery
/// that [keeps keys in order](DeliverItem::orders_keys).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunLimit {
    /// Number of the subscription.
    pub subscription: u32,
    /// Most messages of one key. 0 counts as 1.
    pub per_key: u32,
}

impl RunLimit {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.subscription);
        out.put_u32(self.per_key);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { subscription: reader.u32()?, per_key: reader.u32()? })
    }
}

/// Messages for a consumer, at consecutive offsets and with equal leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliverItem {
    /// Shard of the messages.
    pub shard: ShardId,
    /// Offset of the first one in its shard.
    pub offset: Offset,
    /// Leader's term in which the leases were granted.
    pub term: Term,
    /// Which delivery of each. Names its lease.
    pub attempt: Attempt,
    /// Earlier deliveries that failed. One that the application never began does not count.
    pub failures: u32,
    /// A consumer was lost while it worked on this message. A worker runs it alone.
    pub is_suspect: bool,
    /// The group leases runs of keys, so the consumer keeps the messages of each key in order. Only
    /// for a client with [`Features::KEY_RUNS`](crate::extension::Features::KEY_RUNS).
    pub orders_keys: bool,
    /// Length of the leases.
    pub lease: Duration,
    /// Not zero: the group has a rate, so their jobs need a [`SettleAction::Start`]. A worker that
    /// has no room for them within this time gives them back.
    pub start_within: Duration,
    /// Reason why the message is a dead letter; empty if it is not one.
    pub reason: String,
    /// The messages as their producer sealed them.
    pub batch: Batch,
}

/// The bit above the count of failures that marks a suspect.
const SUSPECT: u32 = 1 << 31;
/// The bit below it, for [`DeliverItem::orders_keys`].
const ORDERS_KEYS: u32 = 1 << 30;
const FAILURES_MAX: u32 = ORDERS_KEYS - 1;

impl DeliverItem {
    /// Most bytes of an item beside the rows of its batch.
    pub const OVERHEAD_BYTES_MAX: usize = 37 + 255 + envelope::HEAD_BYTES_MAX + 4;

    /// The offsets of its messages.
    pub fn offsets(&self) -> Range<u64> {
        self.offset.0..self.offset.0 + u64::from(self.batch.count())
    }

    /// Most bytes that it takes on the wire.
    pub fn bytes_max(&self) -> usize {
        Self::OVERHEAD_BYTES_MAX + self.batch.bytes().len()
    }

    /// An item for each message.
    pub fn singles(&self) -> impl Iterator<Item = Self> {
        let all = self.offsets().map(Offset).zip(self.batch.singles());
        all.map(|(offset, batch)| Self { offset, batch, reason: self.reason.clone(), ..*self })
    }
}

impl Field for DeliverItem {
    fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.shard.0);
        out.put_u64(self.offset.0);
        out.put_u64(self.term.0);
        out.put_u32(self.attempt.0);
        let suspect = if self.is_suspect { SUSPECT } else { 0 };
        let orders_keys = if self.orders_keys { ORDERS_KEYS } else { 0 };
        out.put_u32(self.failures.min(FAILURES_MAX) | suspect | orders_keys);
        put_millis(out, self.lease);
        put_millis(out, self.start_within);
        put_name(out, &self.reason);
        self.batch.put(out);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (shard, offset) = (ShardId(reader.u32()?), Offset(reader.u64()?));
        let (term, attempt, flagged) = (Term(reader.u64()?), Attempt(reader.u32()?), reader.u32()?);
        let (lease, start_within) = (read_millis(reader)?, read_millis(reader)?);
        let (reason, batch) = (reader.name("reason")?, Batch::read(reader)?);
        offset.0.checked_add(batch.count().into()).ok_or(DecodeError::TooLarge("offset"))?;
        Ok(Self {
            shard,
            offset,
            term,
            attempt,
            failures: flagged & FAILURES_MAX,
            is_suspect: flagged & SUSPECT != 0,
            orders_keys: flagged & ORDERS_KEYS != 0,
            lease,
            start_within,
            reason,
            batch,
        })
    }
}

/// Messages for a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deliver {
    /// Number of the subscription.
    pub subscription: u32,
    /// Messages with their leases.
    pub items: Vec<DeliverItem>,
}

impl Deliver {
    /// Appends as many frames as `items` need. One has more than `frame_bytes` only for a single
    /// item.
    pub fn encode_all(
        subscription: u32,
        mut items: &[DeliverItem],
        frame_bytes: usize,
        out: &mut BytesMut,
    ) {
        while !items.is_empty() {
            let start = begin(out, FrameKind::Deliver, 0);
            let (some, rest) = items.split_at(Self::fitting(items, frame_bytes));
            put_deliveries(subscription, some, out);
            finish(out, start);
            items = rest;
        }
    }

    /// How many of the first `items` fit into `bytes_max`; at least one.
    pub fn fitting(items: &[DeliverItem], bytes_max: usize) -> usize {
        let mut bytes = 0;
        let fits = |item: &&DeliverItem| {
            bytes += item.bytes_max();
            bytes <= bytes_max
        };
        items.iter().take(BATCH_MESSAGES_MAX).take_while(fits).count().max(1)
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        put_deliveries(self.subscription, &self.items, out);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (subscription, count) = (reader.u32()?, usize::from(reader.u16()?));
        let items =
            reader.list(count, 33 + envelope::BATCH_BYTES_MIN, "items", DeliverItem::read)?;
        Ok(Self { subscription, items })
    }
}

fn put_deliveries(subscription: u32, items: &[DeliverItem], out: &mut BytesMut) {
    out.put_u32(subscription);
    out.put_u16(items.len() as u16);
    items.iter().for_each(|item| item.put(out));
}

variants! {
    /// What a consumer wants to happen to a message that it holds.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum SettleAction {
        /// The message is processed.
        Ack = 1,
        /// Processing failed. The message is delivered again later.
        Nack {
            /// Pause before the next delivery. `None`: the default back-off.
            delay: Option<Duration>,
        } = 2,
        /// The consumer needs more time. The lease continues.
        Extend {
            /// New duration of the lease, from now.
            duration: Duration,
        } = 3,
        /// The group gives the message up. It goes to the dead-letter queue.
        DeadLetter = 4,
        /// The message goes back unprocessed.
        Release = 5,
        /// The message goes back unprocessed, because this consumer cannot work on it yet. That
        /// does not count as a failed attempt.
        Defer {
            /// Shortest pause before the next delivery.
            delay: Duration,
        } = 6,
        /// The job of the message is about to start. The lease continues. It is refused with
        /// `busy` while that would exceed the rate of the group. Not for a pulled message.
        Start = 7,
    }
}

impl SettleAction {
    /// Whether the message returns to its group, unless that was its last attempt.
    pub fn gives_back(self) -> bool {
        matches!(self, Self::Nack { .. } | Self::Release | Self::Defer { .. })
    }

    pub(super) fn put(self, out: &mut BytesMut) {
        let (action, argument) = match self {
            Self::Ack => (0, 0),
            Self::Nack { delay: None } => (1, u32::MAX),
            Self::Nack { delay: Some(delay) } => (1, millis(delay).min(u32::MAX - 1)),
            Self::Extend { duration } => (2, millis(duration)),
            Self::DeadLetter => (3, 0),
            Self::Release => (4, 0),
            Self::Defer { delay } => (5, millis(delay)),
            Self::Start => (6, 0),
        };
        out.put_u8(action);
        out.put_u32(argument);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (action, argument) = (reader.u8()?, reader.u32()?);
        let duration = Duration::from_millis(argument.into());
        Ok(match action {
            0 => Self::Ack,
            1 => Self::Nack { delay: (argument != u32::MAX).then_some(duration) },
            2 => Self::Extend { duration },
            3 => Self::DeadLetter,
            4 => Self::Release,
            5 => Self::Defer { delay: duration },
            6 => Self::Start,
            _ => return Err(DecodeError::Invalid("action")),
        })
    }
}

record! {
    /// The same settlement for messages at consecutive offsets.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SettleItem {
        /// Shard of the messages.
        pub shard: ShardId,
        /// Offset of the first one in its shard.
        pub offset: Offset,
        /// Number of messages; at least 1.
        pub count: u16 [max BATCH_MESSAGES_MAX],
        /// Leader's term in which the lease was granted.
        pub term: Term,
        /// Attempt that is settled.
        pub attempt: Attempt,
        /// What to do with the message.
        pub action: SettleAction,
        /// Consumer's reason, for nacks and dead letters.
        pub reason: String,
    }
}

impl SettleItem {
    /// The offsets of its messages.
    pub fn offsets(&self) -> Range<u64> {
        self.offset.0..self.offset.0.saturating_add(self.count.into())
    }
}

/// Settlements of a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settle {
    /// Number of the subscription.
    pub subscription: u32,
    /// Time that the client waits for the response.
    pub deadline: Duration,
    /// Settlements of at most [`BATCH_MESSAGES_MAX`] messages in all.
    pub items: Vec<SettleItem>,
}

impl Settle {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.subscription);
        put_millis(out, self.deadline);
        out.put_u16(self.items.len() as u16);
        for item in &self.items {
            out.put_u32(item.shard.0);
            out.put_u64(item.offset.0);
            out.put_u16(item.count);
            out.put_u64(item.term.0);
            out.put_u32(item.attempt.0);
            item.action.put(out);
            put_text(out, cut_at(&item.reason, REASON_BYTES_MAX));
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let subscription = reader.u32()?;
        let deadline = read_millis(reader)?;
        let count = usize::from(reader.u16()?);
        if count > BATCH_MESSAGES_MAX {
            return Err(DecodeError::TooLarge("items"));
        }
        let mut messages = 0;
        let items = reader.list(count, 33, "items", |reader| {
            let shard = ShardId(reader.u32()?);
            let (offset, count) = (Offset(reader.u64()?), reader.u16()?);
            messages += usize::from(count);
            if count == 0 || offset.0.checked_add(count.into()).is_none() {
                return Err(DecodeError::Invalid("count"));
            }
            if messages > BATCH_MESSAGES_MAX {
                return Err(DecodeError::TooLarge("count"));
            }
            let term = Term(reader.u64()?);
            let attempt = Attempt(reader.u32()?);
            let action = SettleAction::read(reader)?;
            let reason = reader.text_within(REASON_BYTES_MAX, "reason")?;
            Ok(SettleItem { shard, offset, count, term, attempt, action, reason })
        })?;
        Ok(Self { subscription, deadline, items })
    }
}

record! {
    /// Outcome of the settlements of `count` consecutive messages of a frame.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct SettledRun {
        /// Number of messages.
        pub count: u16,
        /// Outcome that they share.
        pub outcome: Outcome,
        /// Number of the error code; 0 for success.
        pub code: u16,
    }
}

/// Goes through the outcomes of a frame in steps of any size.
#[derive(Clone, Debug)]
pub struct SettledRuns<'a> {
    runs: &'a [SettledRun],
    /// Messages of the first run that are passed.
    passed: u16,
}

impl<'a> SettledRuns<'a> {
    /// Starts at the first message.
    pub fn new(runs: &'a [SettledRun]) -> Self {
        Self { runs, passed: 0 }
    }

    /// Takes the outcome of the first of `keys`, which stand for the next messages, and of as many
    /// more as share it. Removes those from `keys`. `None`: either is used up.
    pub fn take<K: Key>(&mut self, keys: &mut Range<K>) -> Option<(Range<K>, SettledRun)> {
        while self.runs.first()?.count == self.passed {
            (self.runs, self.passed) = (&self.runs[1..], 0);
        }
        let count = count_of(keys).min((self.runs[0].count - self.passed).into());
        let taken = (count > 0).then(|| keys.start.span(count))?;
        (keys.start, self.passed) = (taken.end, self.passed + count as u16);
        Some((taken, SettledRun { count: count as u16, ..self.runs[0] }))
    }
}

/// Response to [`Settle`]: outcomes in the order of the settlements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settled {
    /// Outcomes that together cover every message.
    pub runs: Vec<SettledRun>,
}

impl Settled {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.runs.len() as u16);
        for run in &self.runs {
            out.put_u16(run.count);
            out.put_u8(run.outcome.to_u8());
            out.put_u16(run.code);
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = usize::from(reader.u16()?);
        let runs = reader.list(count, 5, "runs", |reader| {
            Ok(SettledRun {
                count: reader.u16()?,
                outcome: read_outcome(reader)?,
                code: reader.u16()?,
            })
        })?;
        Ok(Self { runs })
    }
}

/// Reports leases that ended without a settlement of the consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseLost {
    /// Number of the subscription.
    pub subscription: u32,
    /// Messages whose leases ended.
    pub items: Vec<Held>,
}

impl LeaseLost {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.subscription);
        out.put_u16(self.items.len() as u16);
        self.items.iter().for_each(|item| item.put(out));
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let subscription = reader.u32()?;
        let count = usize::from(reader.u16()?);
        Ok(Self { subscription, items: reader.list(count, 16, "items", Held::read)? })
    }
}

/// The node ended a subscription, because its address, group or principal changed. All its leases
/// are void.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionEnded {
    /// Number of the subscription.
    pub subscription: u32,
    /// Number of the error code.
    pub code: u16,
    /// Reason as text for people.
    pub message: String,
}

impl SubscriptionEnded {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.subscription);
        out.put_u16(self.code);
        put_text(out, &self.message);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            subscription: reader.u32()?,
            code: reader.u16()?,
            message: reader.text("message")?,
        })
    }
}

/// Reads messages without leasing them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peek {
    /// Address to read from.
    pub address: Address,
    /// Shard to read from.
    pub shard: ShardId,
    /// Earliest position to read from. `None`: no restriction.
    pub start: Option<StartAt>,
    /// Lowest offset to read.
    pub from_offset: Offset,
    /// Most messages in the response.
    pub messages_max: u16,
    /// Approximate limit for the sealed bytes in the response.
    pub bytes_max: u32,
    /// Whether to read the messages that are not due yet, instead of the others. Needs data format
    /// 2.
    pub is_delayed: bool,
}

/// The bit of the encoded [`Peek::bytes_max`] that stands for [`Peek::is_delayed`].
const PEEK_DELAYED: u32 = 1 << 31;

impl Peek {
    pub(super) fn put(&self, out: &mut BytesMut) {
        put_name(out, self.address.as_str());
        out.put_u32(self.shard.0);
        put_start(self.start, out);
        out.put_u64(self.from_offset.0);
        out.put_u16(self.messages_max);
        out.put_u32(
            self.bytes_max.min(!PEEK_DELAYED) | if self.is_delayed { PEEK_DELAYED } else { 0 },
        );
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (address, shard) = (read_address(reader)?, ShardId(reader.u32()?));
        let (start, from_offset) = (read_start(reader)?, Offset(reader.u64()?));
        let (messages_max, bytes) = (reader.u16()?, reader.u32()?);
        let (bytes_max, is_delayed) = (bytes & !PEEK_DELAYED, bytes & PEEK_DELAYED != 0);
        Ok(Self { address, shard, start, from_offset, messages_max, bytes_max, is_delayed })
    }
}

/// One message in the response to a peek.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeekedItem {
    /// Offset of the message in its shard.
    pub offset: Offset,
    /// Reason why the message is a dead letter; empty if it is not one.
    pub reason: String,
    /// The message as its producer sealed it: a batch of one.
    pub sealed: Batch,
}

/// Response to [`Peek`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peeked {
    /// Offset to continue from.
    pub next_offset: Offset,
    /// Whether the shard has no further messages at the moment.
    pub end: bool,
    /// Messages in the order of their offsets.
    pub items: Vec<PeekedItem>,
}

impl Peeked {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.next_offset.0);
        out.put_u8(self.end.into());
        out.put_u16(self.items.len() as u16);
        for item in &self.items {
            out.put_u64(item.offset.0);
            put_name(out, &item.reason);
            item.sealed.put(out);
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let next_offset = Offset(reader.u64()?);
        let end = reader.flag("end")?;
        let count = usize::from(reader.u16()?);
        let items = reader.list(count, 9 + envelope::BATCH_BYTES_MIN, "items", |reader| {
            let offset = Offset(reader.u64()?);
            let reason = reader.name("reason")?;
            Ok(PeekedItem { offset, reason, sealed: read_single(reader)? })
        })?;
        Ok(Self { next_offset, end, items })
    }
}

/// Appends a start that may be left to the cluster.
fn put_start(start: Option<StartAt>, out: &mut BytesMut) {
    let (kind, number) = match start {
        None => (0, 0),
        Some(StartAt::Oldest) => (1, 0),
        Some(StartAt::End) => (2, 0),
        Some(StartAt::Time(time)) => (3, time.0),
        Some(StartAt::Position(mark)) => (4, mark.offset.0),
    };
    out.put_u8(kind);
    out.put_u64(number);
    if let Some(StartAt::Position(mark)) = start {
        out.put_u32(mark.address_hash);
        out.put_u32(mark.shard.0);
        out.put_u8(mark.is_after.into());
    }
}

fn read_start(reader: &mut Reader) -> Result<Option<StartAt>, DecodeError> {
    match (reader.u8()?, reader.u64()?) {
        (0, 0) => Ok(None),
        (1, 0) => Ok(Some(StartAt::Oldest)),
        (2, 0) => Ok(Some(StartAt::End)),
        (3, time) => Ok(Some(StartAt::Time(WallTime(time)))),
        (4, offset) => Ok(Some(StartAt::Position(Mark {
            offset: Offset(offset),
            address_hash: reader.u32()?,
            shard: ShardId(reader.u32()?),
            is_after: reader.flag("after")?,
        }))),
        _ => Err(DecodeError::Invalid("start")),
    }
}
