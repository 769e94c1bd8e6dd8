//! The rules for jobs, as part of [`State::apply`]. docs/decisions/0052-jobs.md has the design.
//!
//! This file has the table of their events, and stores and deletes messages outside of the queues.

mod batches;
mod completion;
mod ends;
mod lookup;
mod records;
mod relay;
mod schedules;
mod successors;

use swarmmq_admin::job::Sealed;
use swarmmq_protocol::{
    error::Code,
    id::{Address, Offset, ShardId},
};

pub use self::lookup::FoundRecord;
pub(super) use self::successors::hold_back;
use super::State;
use crate::{
    fact::Fact,
    job_event::JobEvent,
    jobs::Indexes,
    message::Message,
    outcome::Outcome,
    owner::Owner,
    payload::{Live, Position, crc32c},
};

/// Which of the two indexes with payloads is meant.
#[derive(Clone, Copy)]
enum Kept {
    Held,
    Attached,
}

impl State {
    /// * `body`: position of the entry's bytes in this node's log.
    pub(super) fn apply_job(
        &mut self,
        body: Position,
        event: &JobEvent,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let result = match event {
            JobEvent::Completed { lease, result, follow_ups, batches } => {
                self.complete(body, lease, (result.as_ref(), follow_ups, batches), facts)
            }
            JobEvent::Noted { lease, note, sealed } => {
                self.note(body, lease, (*note, sealed), facts)
            }
            JobEvent::Interrupted(message) => return self.interrupt(message, facts),
            JobEvent::Arrived { address, part, handoff, items } => {
                return Outcome::Relayed(self.take_follow_ups(
                    body,
                    (address, *part),
                    handoff,
                    items,
                    facts,
                ));
            }
            JobEvent::Reported(handoff, reports) => {
                return Outcome::Relayed(self.take_reports(handoff, reports, facts));
            }
            JobEvent::Relayed { stream, mark, moved } => {
                self.forget_relayed(stream, *mark, *moved);
                Ok(())
            }
            JobEvent::Kept(address, keep_s) => self.keep_records(address, *keep_s),
            JobEvent::BatchOpened(opening) => {
                self.open_batch(body, opening, facts);
                Ok(())
            }
            JobEvent::BatchClosed(id, count) => self.close_batch(*id, *count, facts),
            JobEvent::ScheduleWritten { key, template, write, by, next } => {
                self.write_schedule(body, (*key, template), (write, *next), by, facts)
            }
            JobEvent::SchedulePaused { key, by, next } => {
                self.pause_schedule(key, by, *next, facts)
            }
            JobEvent::ScheduleRemoved(key, by) => self.remove_schedule(key, by),
            JobEvent::Fired { key, seen, tick, has_missed, next } => {
                self.fire(body, (key, *seen), tick.as_ref(), (*has_missed, *next), facts)
            }
            JobEvent::Aged => {
                self.forget_records();
                self.jobs.tables.batches.forget(self.deletion_time());
                Ok(())
            }
        };
        result.map_or_else(Outcome::Refused, |()| Outcome::Done)
    }

    fn keep_records(&mut self, address: &Address, keep_s: u32) -> Result<(), Code> {
        self.accepting(address)?;
        match keep_s {
            0 => self.jobs.tables.kept.remove(address),
            _ => self.jobs.tables.kept.insert(address.clone(), keep_s),
        };
        Ok(())
    }

    /// Whether a move would leave something of `address` behind.
    pub(super) fn has_job_state(&self, address: &Address) -> bool {
        let indexes = [&self.jobs.attached, &self.jobs.begun, &self.jobs.ended];
        indexes.iter().any(|it| it.count(address) > 0)
            || self.jobs.tables.kept.contains_key(address)
    }

    /// Forgets the records and schedules of an address that is removed. Follow-ups on their way to
    /// it stay.
    pub(super) fn forget_jobs_of(&mut self, address: &Address) {
        let tables = &mut self.jobs.tables;
        tables.kept.remove(address);
        let [first, last] = [0, u32::MAX].map(|it| (address.clone(), ShardId(it), it));
        tables.arrived.extract_if(first..=last, |_, _| true).for_each(drop);
        for key in Vec::from_iter(tables.schedules.of(address).map(|(key, _)| key.clone())) {
            tables.schedules.remove(&key);
        }
        self.jobs.begun.take(address);
        self.jobs.ended.take(address);
        if let Some(attached) = self.jobs.attached.take(address) {
            attached.each_live(|segment, live| self.release(segment, live));
        }
    }

    fn take_offset(&mut self) -> u64 {
        self.next_offset += 1;
        self.next_offset - 1
    }

    /// The message for `sealed`, as if the shard accepted it next.
    fn message_of(&self, body: Position, sealed: &Sealed) -> Message {
        let (batch, row) = (&sealed.batch, sealed.batch.first());
        Message {
            place: place_of(body, sealed),
            length: row.bytes().len() as u32,
            crc: crc32c(row.bytes()),
            published_at: self.time,
            owner: Owner::of(batch.lane().producer),
            ..Message::blank(Offset(self.next_offset), batch.head().clone(), row.sequence())
        }
    }

    fn indexes_of(&mut self, kept: Kept) -> &mut Indexes {
        match kept {
            Kept::Held => &mut self.jobs.held,
            Kept::Attached => &mut self.jobs.attached,
        }
    }

    /// Stores a message with a payload at the next offset, which it returns.
    fn park(&mut self, kept: Kept, mut message: Message) -> u64 {
        let (address, offset) = (message.head.lane.address.clone(), self.take_offset());
        if let Some(place) = self.relocated.remove(&(address.clone(), offset)) {
            message.place = place;
        }
        *self.live.entry(message.place.segment).or_default() += Live::of(&message);
        let size = self.chunk_size;
        self.indexes_of(kept).push(&address, (offset, message), size);
        offset
    }

    /// Deletes such a message, and returns it.
    fn unpark(&mut self, kept: Kept, address: &Address, offset: u64) -> Option<Message> {
        let message = self.indexes_of(kept).remove(address, offset)?;
        self.release(message.place.segment, Live::of(&message));
        Some(message)
    }
}

/// Where the row of `sealed` is, in the entry at `body`.
fn place_of(body: Position, sealed: &Sealed) -> Position {
    Position { offset: body.offset + sealed.at, ..body }
}
