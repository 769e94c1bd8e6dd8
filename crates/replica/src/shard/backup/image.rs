//! The state of a shard in a backup, and the files of entries that continue it.
//!
//! ```text
//! state file    | term u64 | state, as in a snapshot |
//! entries file  | index u64 | term u64 | length u32 | entry | ...
//! ```
//! Entries that change only the membership have length 0: a copy has no replicas.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use swarmmq_admin::{export::NOTHING_SAVED, format::Formats};
use swarmmq_catalog::event::CatalogEvent;
use swarmmq_codec::Reader;
use swarmmq_protocol::{
    delivery::Priority,
    envelope::{Batch, Head},
    id::{Address, GroupName, Term},
    time::WallTime,
};

use swarmmq_queues::{
    bug::Bugs,
    clock::CHANGE_MIN,
    event::Event,
    fact::Fact,
    index::MessageIndex,
    message::Message,
    payload::{Position, crc32c},
    state::State,
};

use super::{CopyError, DeletionSearch};
use crate::{
    raft::group::FOUNDING_INDEX,
    shard::{
        entry::{Command, Entry},
        state::{Applied, ReplicaState},
    },
};

/// Bytes before each entry in a file.
const ENTRY_HEAD_BYTES: usize = 20;

/// A shard as of one entry of its log.
#[derive(Clone, Debug)]
pub struct Image {
    pub(super) state: ReplicaState,
    /// Term of the latest applied entry.
    pub(super) term: u64,
}

/// Where the sealed bytes of a message are in a backup.
#[derive(Clone, Debug)]
pub struct Payload {
    /// Queue of the message.
    pub address: Address,
    /// Offset of the message in the shard.
    pub offset: u64,
    /// Number of the file, and first byte in it.
    pub place: Position,
    /// When it is due, if it is still delayed.
    pub due_at: Option<WallTime>,
    /// Its priority.
    pub priority: Priority,
    head: Arc<Head>,
    length: u32,
    crc: u32,
}

/// Where a replay ends. Stamps rise only between two [`TimeStep`]s, so a time alone does not tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stop {
    /// Entries up to this index are applied whatever their stamps.
    pub first: u64,
    /// After these, the replay ends before the first entry with a later stamp.
    pub time: WallTime,
    /// It ends before this index in any case.
    pub end: u64,
}

impl Stop {
    /// All entries are applied.
    pub const NEVER: Self = Self { first: u64::MAX, time: WallTime(u64::MAX), end: u64::MAX };
}

/// An entry at which the time went back, or skipped more than a minute by a jump or a downtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeStep {
    /// Index of the entry.
    pub index: u64,
    /// The time just before it.
    pub from: WallTime,
    /// Its stamp.
    pub to: WallTime,
}

/// What an entry has done to a copy.
#[derive(Debug, Default)]
pub(super) struct Appended {
    pub(super) step: Option<TimeStep>,
    /// False: it only tells the time, or how far a following backup is.
    pub(super) is_change: bool,
}

impl Payload {
    /// The message as a batch of one, if the content of its file has it intact.
    pub fn sealed(&self, file: &[u8]) -> Result<Batch, CopyError> {
        let row = Bytes::copy_from_slice(self.cut_from(file)?);
        Ok(Batch::new(self.head.clone(), row)?)
    }

    /// The same for its row alone.
    pub fn cut_from<'a>(&self, file: &'a [u8]) -> Result<&'a [u8], CopyError> {
        let from = self.place.offset as usize;
        let sealed =
            file.get(from..from + self.length as usize).filter(|sealed| crc32c(sealed) == self.crc);
        sealed.ok_or_else(|| CopyError::Payload(self.address.clone()))
    }
}

impl Image {
    /// Decodes a state file.
    pub fn read(file: &[u8]) -> Result<Self, CopyError> {
        let (term, state) = file.split_first_chunk().ok_or(CopyError::Malformed)?;
        check_format(state)?;
        Ok(Self { term: u64::from_be_bytes(*term), state: ReplicaState::read(state, Bugs::NONE)? })
    }

    /// The state that an added shard begins with. `time` is one before it was added.
    pub fn founded(time: WallTime) -> Self {
        let mut state = ReplicaState::founded(&[], Bugs::NONE);
        state.data.time = time;
        Self { term: FOUNDING_INDEX, state }
    }

    /// Encodes a state file.
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.term.to_be_bytes()[..], &self.state.to_bytes()].concat()
    }

    /// Queues, groups and catalog.
    pub fn state(&self) -> &ReplicaState {
        &self.state
    }

    /// Its queues.
    pub fn data(&self) -> &State {
        &self.state.data
    }

    /// Number of its [payloads](Image::payloads).
    pub fn count(&self) -> u64 {
        self.state.data.with_payloads().map(|(_, index)| index.len() as u64).sum()
    }

    /// Index and term of the latest entry.
    pub fn last_entry(&self) -> (u64, Term) {
        (self.state.applied, Term(self.term))
    }

    /// All that has a payload: the messages of the queues, and what is kept for jobs.
    pub fn payloads(&self) -> impl Iterator<Item = Payload> {
        Self::payloads_in(self.state.data.with_payloads())
    }

    fn payloads_in<'a>(
        indexes: impl Iterator<Item = (&'a Address, &'a MessageIndex)>,
    ) -> impl Iterator<Item = Payload> {
        let messages =
            indexes.flat_map(|(address, it)| it.iter().map(move |(at, it)| (address, at, it)));
        messages.map(|(address, offset, message)| {
            let Message { place, length, crc, priority, .. } = *message;
            Payload {
                address: address.clone(),
                offset,
                place,
                due_at: message.copy_due_at(),
                priority,
                head: message.head.clone(),
                length,
                crc,
            }
        })
    }

    /// The messages of `address` in their order. With `group`: those that it has not settled, in
    /// the order in which it gets them.
    pub fn payloads_of(&self, address: &Address, group: Option<&GroupName>) -> Vec<Payload> {
        let Some(queue) = self.state.data.queues.get(address) else { return Vec::new() };
        let indexes = [&queue.messages, &queue.delayed].map(|index| (address, index));
        let mut all = Vec::from_iter(Self::payloads_in(indexes.into_iter()));
        match group.and_then(|name| queue.groups.get(name)) {
            Some(group) => all.retain(|one| one.due_at.is_some() || group.wants(one.offset)),
            None => all.retain(|one| !queue.is_double(one.offset)),
        }
        all
    }

    /// Leaves out the queue of `address`.
    pub fn omit(&mut self, address: &Address) {
        self.state.data.remove_queue(address, u64::MAX, &mut Vec::new());
    }

    pub(super) fn messages(&self) -> impl Iterator<Item = (&Address, u64, Cow<'_, Message>)> {
        self.state.data.queues.active().flat_map(|queue| {
            let address = &queue.address;
            queue.all().map(move |(offset, message)| (address, offset, message))
        })
    }

    /// The same with what is kept for jobs: all that has a payload.
    pub(super) fn stored(&self) -> impl Iterator<Item = (&Address, u64, Cow<'_, Message>)> {
        let indexes = self.state.data.with_payloads();
        indexes.flat_map(|(address, it)| it.iter().map(move |(at, it)| (address, at, it)))
    }

    /// Gives every message another position.
    pub(super) fn relocate(&mut self, place_of: impl Fn(&Message) -> Position) {
        self.state.data.relocate_all(place_of);
    }

    /// Applies the entries of file `number` up to `stop`. Returns whether it reached the end of the
    /// file.
    pub fn replay(
        &mut self,
        number: u32,
        file: &Bytes,
        stop: Stop,
        mut deletion: Option<&mut DeletionSearch<'_>>,
    ) -> Result<bool, CopyError> {
        self.replay_with(number, file, stop, |term, state, applied| {
            for fact in applied.facts.drain(..) {
                if let (Fact::Deleted(deleted), Some(search)) = (fact, &mut deletion) {
                    search.follow(*deleted, (applied.entry, term), state);
                }
            }
        })
    }

    /// The same for the entries that the image lacks. `follow` gets each command with its term.
    pub(super) fn replay_with(
        &mut self,
        number: u32,
        file: &Bytes,
        stop: Stop,
        mut follow: impl FnMut(u64, &State, Applied<'_>),
    ) -> Result<bool, CopyError> {
        let mut reader = Reader::new(file.clone());
        while reader.remaining() > 0 {
            let (index, term, length) = (reader.u64()?, reader.u64()?, reader.u32()?);
            let place = Position { segment: number, offset: reader.position() as u32 };
            let data = reader.take(length as usize)?;
            if index <= self.state.applied {
                continue;
            }
            let entry = decode(&data)?;
            let is_later = entry.as_ref().is_some_and(|entry| entry.time > stop.time);
            if index >= stop.end || (index > stop.first && is_later) {
                return Ok(false);
            }
            self.apply((index, term), place, entry, |state, applied| follow(term, state, applied))?;
        }
        Ok(true)
    }

    /// Applies an entry and appends it to file `number`. After an error both are unchanged.
    ///
    /// An entry that was applied before is only compared. After disks were rolled back, a log can
    /// have another entry with the same index and term, but not with the same stamp.
    pub(super) fn append(
        &mut self,
        (index, term): (u64, u64),
        data: &Bytes,
        (number, file): (u32, &mut Vec<u8>),
    ) -> Result<Appended, CopyError> {
        let entry = decode(data)?;
        if index <= self.state.applied {
            let is_same = entry.is_none_or(|entry| entry.time == self.state.data.time);
            return if is_same { Ok(Appended::default()) } else { Err(CopyError::Malformed) };
        }
        let place = Position { segment: number, offset: (file.len() + ENTRY_HEAD_BYTES) as u32 };
        let step = entry.as_ref().and_then(|entry| self.step_at(index, entry));
        let mut commands = entry.iter().flat_map(|entry| &entry.commands);
        let is_change = commands.any(|command| self.is_changed_by(command));
        self.apply((index, term), place, entry, |_, _| {})?;
        file.extend_from_slice(&index.to_be_bytes());
        file.extend_from_slice(&term.to_be_bytes());
        file.extend_from_slice(&(data.len() as u32).to_be_bytes());
        file.extend_from_slice(data);
        Ok(Appended { step, is_change })
    }

    /// Whether a restore would differ by more than its time.
    fn is_changed_by(&self, command: &Command) -> bool {
        match command {
            Command::Queues(Event::Ticked) => false,
            // A restored cluster expects a following backup if this one had one.
            Command::Catalog(CatalogEvent::BackupFollowed(Some(_))) => {
                self.state.catalog.followed_until.is_none_or(|until| until == NOTHING_SAVED)
            }
            _ => true,
        }
    }

    /// The step that `entry` makes, if it is the next one.
    fn step_at(&self, index: u64, entry: &Entry) -> Option<TimeStep> {
        let [Command::Queues(Event::ClockSet { step_ms, doubt })] = &entry.commands[..] else {
            return None;
        };
        let downtime = doubt.downtime.saturating_sub(self.state.data.doubt.downtime);
        let ahead_ms =
            if *step_ms < 0 { *step_ms } else { (downtime.as_millis() as i64).max(*step_ms) };
        let from = WallTime(entry.time.0.saturating_add_signed(ahead_ms.saturating_neg()));
        let step = TimeStep { index, from: from.max(self.state.data.time), to: entry.time };
        (step.to < step.from || step.to.since(step.from) > CHANGE_MIN).then_some(step)
    }

    fn apply(
        &mut self,
        (index, term): (u64, u64),
        place: Position,
        entry: Option<Entry>,
        follow: impl FnMut(&State, Applied<'_>),
    ) -> Result<(), CopyError> {
        if self.state.applied.checked_add(1) != Some(index) {
            return Err(CopyError::Malformed);
        }
        self.state.apply_entry(index, entry.as_ref(), place, follow);
        self.term = term;
        Ok(())
    }
}

/// Refuses an entry or a state of a later release. Both begin with their data format.
pub(super) fn check_format(bytes: &[u8]) -> Result<(), CopyError> {
    let later = bytes.first().filter(|format| **format > Formats::THIS_BUILD.newest);
    later.map_or(Ok(()), |format| Err(CopyError::Format(*format)))
}

/// Decodes an entry. `None`: it has no events.
fn decode(data: &Bytes) -> Result<Option<Entry>, CopyError> {
    if data.is_empty() {
        return Ok(None);
    }
    check_format(data)?;
    Ok(Some(Entry::read(data)?))
}
