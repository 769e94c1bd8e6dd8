//! What a shard knows of a stored message.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_codec::{DecodeError, Field, Reader, Source, put_name, put_text, record};
use swarmmq_protocol::{
    delivery::Priority,
    envelope::{Batch, Head},
    id::{Address, GroupName, KeyHash, MessageId, Offset, Sequence},
    time::WallTime,
};

use crate::{
    clock::{Horizon, deadline},
    job_details::{JobDetails, Tracking},
    owner::Owner,
    payload::{Live, Position},
};

/// Where a dead letter comes from and why it was given up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// Group that gave it up.
    pub group: GroupName,
    /// Offset in the queue that it comes from.
    pub origin: Offset,
    /// Reason given by the consumer, or by the shard when no attempts were left.
    pub reason: String,
    /// Number of its last lease in the group. Those after a redrive continue from it.
    pub attempts: u32,
    /// Attempts that have failed since the group began to want it, the last one included.
    pub failures: u32,
    /// When the group gave it up.
    pub at: WallTime,
}

impl DeadLetter {
    pub(crate) fn put(&self, out: &mut impl BufMut) {
        put_name(out, self.group.as_str());
        out.put_slice(&self.origin.0.to_be_bytes());
        put_text(out, &self.reason);
        out.put_slice(&self.attempts.to_be_bytes());
        out.put_slice(&self.failures.to_be_bytes());
        out.put_slice(&self.at.0.to_be_bytes());
    }

    pub(crate) fn read(r: &mut Reader<impl Source>) -> Result<Self, DecodeError> {
        let group = r.name_as("group", |text| GroupName::parse(text).ok())?;
        let (origin, reason) = (Offset(r.u64()?), r.text("reason")?);
        Ok(Self {
            group,
            origin,
            reason,
            attempts: r.u32()?,
            failures: r.u32()?,
            at: WallTime(r.u64()?),
        })
    }
}

/// A stored message without its payload, which is in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Position of the sealed row in this node's log. Local: differs between replicas and stays
    /// out of digests.
    pub place: Position,
    /// Length of the sealed row.
    pub length: u32,
    /// CRC32C of the sealed row, checked on every read from disk.
    pub crc: u32,
    /// When the shard stored it, by the leader's clock. Producers' clocks can be wrong.
    pub published_at: WallTime,
    /// Hash of its key. A message without key blocks no other.
    pub key: Option<KeyHash>,
    /// Principal that published it.
    pub owner: Owner,
    /// Details of a dead letter; set only in dead-letter queues.
    pub dead: Option<Box<DeadLetter>>,
    /// Names its payload: the offset at which the shard accepted that. A message that is due, is
    /// given up or is redriven is stored anew, with the same payload. This orders nothing.
    pub accepted_as: Offset,
    /// A redrive has stored it, for one group alone: see `queue/redrives.rs`.
    pub is_redriven: bool,
    /// What it shares with the others of its batch. The log has only its row at `place`.
    pub head: Arc<Head>,
    /// Number within its lane.
    pub sequence: Sequence,
    /// Always the normal one with order `total`.
    pub priority: Priority,
    /// `None`: it has neither a delay nor a time to live.
    pub timing: Option<Box<Timing>>,
    /// `None`: it uses none of the features of jobs.
    pub job: Option<Arc<JobDetails>>,
}

impl Live {
    pub(crate) fn of(message: &Message) -> Self {
        Self { messages: 1, bytes: message.length.into() }
    }
}

impl Message {
    /// A plain message without a payload.
    #[inline]
    pub fn blank(accepted_as: Offset, head: Arc<Head>, sequence: Sequence) -> Self {
        Self {
            place: Position::default(),
            length: 0,
            crc: 0,
            published_at: WallTime(0),
            key: None,
            owner: Owner::default(),
            dead: None,
            accepted_as,
            is_redriven: false,
            head,
            sequence,
            priority: Priority::Normal,
            timing: None,
            job: None,
        }
    }

    /// A blank message of one producer that has sent all, for tests.
    pub fn sample(offset: u64) -> Self {
        use swarmmq_protocol::envelope::samples;
        Self::blank(Offset(offset), samples::head(samples::lane(7, "a")), Sequence(offset + 1))
    }

    /// Its id.
    #[inline]
    pub fn id(&self) -> MessageId {
        self.head.lane.message(self.sequence)
    }

    /// What travels with it as a job. For most messages that is the default.
    pub fn tracking(&self) -> Tracking {
        match self.job.as_deref() {
            Some(JobDetails::Tracked(tracking)) => *tracking,
            _ => Tracking::default(),
        }
    }

    /// When a copy of a delayed message is due. That of a successor waits for no predecessor.
    pub fn copy_due_at(&self) -> Option<WallTime> {
        let own = self.tracking().follows.map(|it| it.due_at.unwrap_or(self.published_at));
        self.due_at().map(|at| own.unwrap_or(at))
    }

    pub(crate) fn set_tracking(&mut self, tracking: Tracking) {
        self.job =
            (tracking != Tracking::default()).then(|| Arc::new(JobDetails::Tracked(tracking)));
    }

    /// The message as a batch of one. `None`: `row` is not its row.
    pub fn sealed(&self, row: Bytes) -> Option<Batch> {
        let batch = Batch::new(self.head.clone(), row).ok();
        batch.filter(|it| it.count() == 1 && it.last_sequence() == self.sequence)
    }

    /// Whether the row of `next` follows its own in the log, and in one batch.
    #[inline]
    pub fn is_followed_by(&self, next: &Self) -> bool {
        (self.end(), self.sequence.0 + 1) == (next.place, next.sequence.0) && self.head == next.head
    }

    /// Position after the last byte of its payload.
    pub(crate) fn end(&self) -> Position {
        Position { offset: self.place.offset.saturating_add(self.length), ..self.place }
    }

    /// Whether no [list](crate::index::Listing) has the message at `offset`.
    #[inline]
    pub(crate) fn is_plain(&self, offset: u64) -> bool {
        let is_first = self.accepted_as.0 == offset && !self.is_redriven;
        is_first && self.key.is_none() && self.timing.is_none()
    }

    /// Appends a byte of flags, and the optional fields that it names.
    pub(crate) fn put_details(&self, out: &mut BytesMut, offset: u64) {
        let moved = self.accepted_as.0 != offset;
        let present = [
            self.key.is_some(),
            self.dead.is_some(),
            moved,
            self.timing.is_some(),
            self.job.is_some(),
        ];
        let flags = present.iter().enumerate().map(|(bit, set)| u8::from(*set) << bit).sum::<u8>();
        out.put_u8(flags | self.priority.to_u8() << 5 | u8::from(self.is_redriven) << 7);
        if let Some(key) = self.key {
            out.put_slice(&key.0);
        }
        self.dead.iter().for_each(|dead| dead.put(out));
        if moved {
            out.put_slice(&self.accepted_as.0.to_be_bytes());
        }
        self.timing.iter().for_each(|timing| timing.put(out));
        self.job.as_deref().into_iter().for_each(|job| job.put(out));
    }

    /// Adds what [`Message::put_details`] has written to a plain message.
    pub(crate) fn read_details(&mut self, r: &mut Reader) -> Result<(), DecodeError> {
        let flags = r.u8()?;
        if flags & 1 != 0 {
            self.key = Some(KeyHash(r.array()?));
        }
        if flags & 2 != 0 {
            self.dead = Some(Box::new(DeadLetter::read(r)?));
        }
        if flags & 4 != 0 {
            self.accepted_as = Offset(r.u64()?);
        }
        if flags & 8 != 0 {
            self.timing = Some(Box::new(Timing::read(r)?));
        }
        if flags & 16 != 0 {
            self.job = Some(Arc::new(JobDetails::read(r)?));
        }
        self.is_redriven = flags & 128 != 0;
        let priority = Priority::from_u8(flags >> 5 & 3);
        self.priority = priority.ok_or(DecodeError::Invalid("priority"))?;
        Ok(())
    }

    /// Group and reason of a dead letter, for people. Empty for other messages.
    pub fn dead_reason(&self) -> String {
        self.dead
            .as_ref()
            .map_or_else(String::new, |dead| format!("group {}: {}", dead.group, dead.reason))
    }

    /// When it is due. `None`: it is not delayed, or not any more.
    pub fn due_at(&self) -> Option<WallTime> {
        self.timing.as_ref()?.due_at
    }

    /// When it reaches `max_age`. Zero: never.
    pub(crate) fn aged_at(&self, max_age: Duration) -> Option<WallTime> {
        (!max_age.is_zero()).then(|| deadline(self.aging_since(), max_age))
    }

    pub(crate) fn aging_since(&self) -> WallTime {
        self.due_at().unwrap_or_else(|| self.dead.as_ref().map_or(self.published_at, |it| it.at))
    }

    /// When it expires, by its time to live or by `max_age`.
    pub(crate) fn expires_at(&self, max_age: Duration) -> Option<WallTime> {
        let by_ttl = self.timing.as_ref().and_then(|timing| timing.expires_at);
        by_ttl.into_iter().chain(self.aged_at(max_age)).min()
    }

    pub(crate) fn has_expired(&self, max_age: Duration, time: WallTime) -> bool {
        self.expires_at(max_age).is_some_and(|at| at <= time)
    }

    /// Whether it has expired, and no correction of the clocks can change that.
    pub(crate) fn has_certainly_expired(&self, max_age: Duration, horizon: Horizon) -> bool {
        let ttl = self.timing.as_ref().and_then(|it| Some((it.set_at, it.expires_at?)));
        let age = self.aged_at(max_age).map(|end| (self.aging_since(), end));
        ttl.into_iter().chain(age).any(|(start, end)| horizon.has_ended(start, end))
    }

    /// The message as a dead letter keeps it: its time to live has no meaning any more.
    pub(crate) fn without_ttl(mut self) -> Self {
        self.timing.iter_mut().for_each(|timing| timing.expires_at = None);
        self
    }
}

/// Whether messages of `address` can become dead letters. Dead letters cannot, and neither can
/// messages whose address is too long for the suffix `.dlq`. They return to their group instead.
pub fn has_dead_letters(address: &Address) -> bool {
    !address.is_dead_letter() && address.dead_letter().is_some()
}

/// The times of a message that has a delay or a time to live.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timing {
    /// Stamp of the entry that stored it.
    pub set_at: WallTime,
    /// When it joins the order of its address. `None`: it has.
    pub due_at: Option<WallTime>,
    /// The producer has named that time, so steps of the clock do not move it.
    pub is_absolute: bool,
    /// When its time to live ends.
    pub expires_at: Option<WallTime>,
}

impl Timing {
    pub(crate) fn put(&self, out: &mut impl BufMut) {
        let [due_at, expires_at] = [self.due_at, self.expires_at].map(|at| at.map(|it| it.0));
        for number in [Some(self.set_at.0), due_at, expires_at] {
            out.put_slice(&number.unwrap_or(0).to_be_bytes());
        }
        out.put_u8(self.is_absolute.into());
    }

    /// Neither of the optional times can be 0: each follows a stamp.
    pub(crate) fn read(r: &mut Reader<impl Source>) -> Result<Self, DecodeError> {
        let set_at = WallTime(r.u64()?);
        let [due_at, expires_at] = [r.u64()?, r.u64()?].map(|it| (it > 0).then_some(WallTime(it)));
        Ok(Self { set_at, due_at, expires_at, is_absolute: r.u8()? != 0 })
    }
}

/// What a fact tells of consecutive messages that were stored together. They may be gone by then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Excerpt {
    /// Offset of the first one in the queue.
    pub offset: u64,
    /// Their number; at least 1.
    pub count: u64,
    /// See [`Message::accepted_as`]; of the first one.
    pub accepted_as: Offset,
    /// Id of the first one.
    pub id: MessageId,
    /// See [`Message::published_at`].
    pub published_at: WallTime,
}

impl Excerpt {
    /// Of the message at `offset`.
    #[inline]
    pub fn of(offset: u64, message: &Message) -> Self {
        let Message { accepted_as, published_at, .. } = *message;
        Self { offset, count: 1, accepted_as, id: message.id(), published_at }
    }

    /// The offsets of its messages.
    pub fn offsets(&self) -> Range<u64> {
        self.offset..self.offset + self.count
    }

    /// Of the one among its messages, or of the next one, that has `offset`.
    #[inline]
    pub fn single(&self, offset: u64) -> Self {
        let ahead = offset - self.offset;
        let (accepted_as, id) = (Offset(self.accepted_as.0 + ahead), self.id.plus(ahead));
        Self { offset, count: 1, accepted_as, id, ..*self }
    }

    /// Of those among its messages that have `offsets`.
    pub fn part(&self, offsets: Range<u64>) -> Self {
        Self { count: offsets.end - offsets.start, ..self.single(offsets.start) }
    }

    /// Includes a single message if it is the next one. Returns whether it is.
    #[inline]
    pub(crate) fn extend(&mut self, next: &Self) -> bool {
        let is_next = self.single(self.offset + self.count) == *next;
        self.count += u64::from(is_next);
        is_next
    }
}

record! {
    /// Identifies a message between replicas.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct MessageName {
        /// Address of its queue.
        pub address: Address,
        /// Offset in that queue.
        pub offset: u64,
        /// Offset at which the shard accepted it. It stays the same when the message is
        /// dead-lettered or redriven.
        pub accepted_as: Offset,
    }
}
