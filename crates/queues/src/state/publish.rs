//! Accepts each message once: by the sequence of its lane, and by its deduplication key.

use swarmmq_protocol::{
    envelope::Batch,
    error::Code,
    id::{Address, LaneName, Sequence},
    time::WallTime,
};

use super::{State, arrival::Arrival};
use crate::{
    bug::Bug,
    fact::Fact,
    outcome::{Outcome, Placed, PlacedRun, extend_runs},
    payload::Position,
    producers::{KnownLane, Opening, Producers},
    queue::Queue,
};

impl State {
    /// Whether the queue of `address` takes messages. Only then can its lanes change: a move takes
    /// them along.
    pub(super) fn accepting(&self, address: &Address) -> Result<&Queue, Code> {
        let queue = self.queues.get(address).ok_or(Code::NoSuchAddress)?;
        if queue.takes_messages() { Ok(queue) } else { Err(Code::Moving) }
    }

    pub(crate) fn open_lane(&mut self, opening: &Opening) -> Outcome {
        let opened = match self.accepting(&opening.lane.address) {
            Err(code) => Err(code),
            // The client has chosen this shard for an earlier address of that name.
            Ok(queue) if opening.version < queue.revision => Err(Code::Moved),
            Ok(_) => self.producers.open((self.time, self.deletion_time()), opening),
        };
        opened.map_or_else(Outcome::Refused, |()| Outcome::Done)
    }

    /// Lets a lane pass sequences without messages, unless a move is copying it.
    pub(crate) fn close_sequences(
        &mut self,
        lane: &LaneName,
        close: impl FnOnce(&mut Producers, WallTime) -> Result<(), Code>,
    ) -> Outcome {
        let skipped = match self.accepting(&lane.address) {
            Err(Code::Moving) => Err(Code::Moving),
            _ => close(&mut self.producers, self.time),
        };
        skipped.map_or_else(Outcome::Refused, |()| Outcome::Done)
    }

    /// Forgets what has arrived at `address`: its lanes and its deduplication keys.
    pub(crate) fn forget_arrivals(&mut self, address: &Address) {
        self.producers.remove_address(address);
        self.dedup_keys.remove(address);
    }

    /// The results for those first messages of `batch` that were stored or skipped before.
    pub fn seen(&self, batch: &Batch) -> Vec<PlacedRun> {
        let (mut runs, address) = (Vec::new(), &batch.lane().address);
        for (placed, row) in self.producers.seen(batch).zip(batch.rows()) {
            let key = row.dedup().filter(|_| !row.options().replaces);
            let original = key.and_then(|key| self.dedup_keys.find(address, &key)).filter(|it| {
                it.id != batch.lane().message(row.sequence())
                    && [None, Some(it.offset)].map(Placed::Seen).contains(&placed)
            });
            let duplicate =
                original.zip(self.queues.get(address)).map(|(it, queue)| queue.duplicate_of(it));
            extend_runs(&mut runs, duplicate.unwrap_or(placed), 1);
        }
        runs
    }

    /// Stores what is new in `batch`, whose rows are at `place`. Its first messages can be copies.
    /// Those behind a refused one are gaps.
    pub(crate) fn publish(
        &mut self,
        place: Position,
        (batch, is_admin): (&Batch, bool),
        facts: &mut Vec<Fact>,
    ) -> Vec<PlacedRun> {
        let (name, mut runs) = (batch.lane(), self.seen(batch));
        let seen: u32 = runs.iter().map(|run| run.count).sum();
        if seen == batch.count() {
            return runs;
        }
        if seen > 0 && self.bugs.has(Bug::TakeBatchForCopy) {
            extend_runs(&mut runs, Placed::Seen(None), batch.count() - seen);
            return runs;
        }
        self.free_settled_names(batch);
        let mut left = batch.count() - seen;
        let (mut arrival, lane) =
            match self.arrival_of(batch, batch.id().plus(seen.into()).sequence) {
                Ok(found) => found,
                Err(code) => {
                    extend_runs(&mut runs, Placed::Refused(code), left);
                    return runs;
                }
            };
        arrival.is_admin = is_admin;
        let mut next = place;
        for (number, row) in (0..).zip(batch.rows()) {
            let place = next;
            next.offset += row.bytes().len() as u32;
            if number >= seen {
                let placed = match arrival.place(row, place) {
                    // The sequence of a duplicate counts as used too: the next one is no gap, and
                    // copies get the same response.
                    Ok(placed @ Placed::Duplicate(_, offset)) => {
                        lane.take(row.sequence(), offset);
                        Ok(placed)
                    }
                    Ok(placed @ Placed::New(offset)) => {
                        lane.take(row.sequence(), Some(offset));
                        Ok(placed)
                    }
                    Err(Code::TooLate) if lane.take_late(row.sequence()) => Ok(Placed::Late),
                    other => other,
                };
                extend_runs(&mut runs, placed.unwrap_or_else(Placed::Refused), 1);
                left -= 1;
                if placed.is_err() {
                    extend_runs(&mut runs, Placed::Refused(Code::Gap), left);
                    break;
                }
            }
        }
        let stored = arrival.finish();
        self.count_arrived(&name.address, stored, facts);
        runs
    }

    /// `Err`: why the message of `batch` with the sequence `next` cannot be stored.
    fn arrival_of(
        &mut self,
        batch: &Batch,
        next: Sequence,
    ) -> Result<(Arrival<'_>, &mut KnownLane), Code> {
        let (time, bugs) = (self.time, self.bugs);
        let (arrival, producers) = self.arrival(batch.head())?;
        let lane = producers.visit(time, batch.lane())?;
        if lane.is_closed {
            return Err(Code::Fenced);
        }
        // The session key is derived from the salt.
        if lane.salt != batch.head().salt {
            return Err(Code::NotOpen);
        }
        if bugs.has(Bug::AcceptGaps) {
            lane.last = Sequence(next.0 - 1);
        }
        if next.0 != lane.last.0 + 1 {
            return Err(Code::Gap);
        }
        Ok((arrival, lane))
    }
}
