//! Accepts each message once: by the sequence of its lane, and by its deduplication key.

use std::sync::Arc;

use swarmmq_protocol::{
    delivery::Due,
    envelope::{Batch, Head, Row},
    error::Code,
    id::{Address, DedupHash, KeyHash, LaneName, Offset, Sequence},
    time::WallTime,
};

use super::State;
use crate::{
    bug::{Bug, Bugs},
    clock::deadline,
    dedup_keys::{DedupKeys, Term, UsedKey},
    fact::Fact,
    index::ChunkSize,
    message::{Message, Timing},
    outcome::{Outcome, Placed, PlacedRun, extend_runs},
    owner::Owner,
    payload::{Live, Position, crc32c},
    producers::Producers,
    producers::{KnownLane, Opening},
    queue::Queue,
    usage::Usage,
};

/// What stores the new messages of one batch. Queue and lane are looked up once.
struct Arrival<'a> {
    queue: &'a mut Queue,
    lane: &'a mut KnownLane,
    /// That of the batch, in memory that it shares with the queue.
    head: Arc<Head>,
    dedup_keys: &'a mut DedupKeys,
    next_offset: &'a mut u64,
    time: WallTime,
    deletion_time: WallTime,
    owner: Owner,
    is_admin: bool,
    /// Offsets of the messages that these replace.
    replaced: Vec<u64>,
    chunk_size: ChunkSize,
    bugs: Bugs,
    /// What the stored messages take.
    live: Live,
}

impl State {
    /// Whether the queue of `address` takes messages. Only then can its lanes change: a move takes
    /// them along.
    fn accepting(&self, address: &Address) -> Result<&Queue, Code> {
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
        let (first_offset, mut left) = (self.next_offset, batch.count() - seen);
        let mut arrival = match self.arrival(batch, batch.id().plus(seen.into()).sequence) {
            Ok(arrival) => Arrival { is_admin, ..arrival },
            Err(code) => {
                extend_runs(&mut runs, Placed::Refused(code), left);
                return runs;
            }
        };
        let mut next = place;
        for (number, row) in (0..).zip(batch.rows()) {
            let place = next;
            next.offset += row.bytes().len() as u32;
            if number >= seen {
                let placed = match arrival.place(row, place) {
                    Err(Code::TooLate) if arrival.lane.take_late(row.sequence()) => {
                        Ok(Placed::Late)
                    }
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
        let Arrival { owner, live, replaced, .. } = arrival;
        if live.messages > 0 {
            self.count_arrived(&name.address, (owner, place.segment), live);
            self.follow_relocations(&name.address, first_offset);
            if !replaced.is_empty() {
                self.drop_replaced(&name.address, replaced, facts);
            }
            facts.push(Fact::Ready(name.address.clone()));
        }
        runs
    }

    /// `Err`: why the message of `batch` with the sequence `next` cannot be stored.
    fn arrival(&mut self, batch: &Batch, next: Sequence) -> Result<Arrival<'_>, Code> {
        let (name, deletion_time) = (batch.lane(), self.deletion_time());
        let queue = self.queues.get_mut(&name.address).ok_or(Code::NoSuchAddress)?;
        if !queue.takes_messages() {
            return Err(Code::Moving);
        }
        let lane = self.producers.visit(self.time, name)?;
        if lane.is_closed {
            return Err(Code::Fenced);
        }
        // The session key is derived from the salt.
        if lane.salt != batch.head().salt {
            return Err(Code::NotOpen);
        }
        if self.bugs.has(Bug::AcceptGaps) {
            lane.last = Sequence(next.0 - 1);
        }
        if next.0 != lane.last.0 + 1 {
            return Err(Code::Gap);
        }
        Ok(Arrival {
            head: queue.share(batch.head()),
            owner: Owner::of_message(&name.address, name.producer),
            is_admin: false,
            replaced: Vec::new(),
            queue,
            lane,
            dedup_keys: &mut self.dedup_keys,
            next_offset: &mut self.next_offset,
            time: self.time,
            deletion_time,
            chunk_size: self.chunk_size,
            bugs: self.bugs,
            live: Live::default(),
        })
    }

    /// Counts new messages of one owner in one segment.
    fn count_arrived(&mut self, address: &Address, (owner, segment): (Owner, u32), live: Live) {
        let queue = self.queues.get_mut(address).expect("it has taken them");
        *self.live.entry(segment).or_default() += live;
        self.usages.add(owner, Usage::of_published(live));
        self.usages.follow_packing(queue);
    }

    /// Points the new messages from `first` on at the copies that a recovery has found earlier.
    fn follow_relocations(&mut self, address: &Address, first: u64) {
        if self.relocated.is_empty() {
            return;
        }
        for offset in first..self.next_offset {
            if let Some(place) = self.relocated.remove(&(address.clone(), offset)) {
                self.set_place(address, offset, place);
            }
        }
    }
}

impl Arrival<'_> {
    /// Gives the next message of the lane an offset, unless an earlier one has its deduplication
    /// key.
    #[inline]
    fn place(&mut self, row: Row<'_>, place: Position) -> Result<Placed, Code> {
        let (offset, options) = (Offset(*self.next_offset), row.options());
        let Queue { settings, order, .. } = &*self.queue;
        if !settings.takes(row.ciphertext_bytes()) {
            return Err(Code::TooLarge);
        }
        let delay = options.delay(self.time, *order, settings.delay);
        let delay = delay.map_err(|_| Code::BadDelivery)?;
        if let Some(key) = row.dedup()
            && let Some(original) = self.take_dedup_key(key, row)?
        {
            // The sequence still counts as used: the next one is no gap, and copies get the same
            // response.
            self.lane.take(row.sequence(), self.queue.own(original.offset));
            return Ok(self.queue.duplicate_of(original));
        }
        let is_absolute = matches!(options.due, Some(Due::At(_)));
        let due_at = (!delay.is_zero()).then(|| deadline(self.time, delay));
        let expires_at = options.ttl.map(|ttl| deadline(self.time, ttl));
        let timing = || Box::new(Timing { set_at: self.time, due_at, is_absolute, expires_at });
        let same_key = self.bugs.has(Bug::LockAllKeysTogether).then_some(KeyHash([0; 16]));
        let message = Message {
            place,
            length: row.bytes().len() as u32,
            crc: crc32c(row.bytes()),
            published_at: self.time,
            key: row.key_hash().map(|key| same_key.unwrap_or(key)),
            owner: self.owner,
            priority: options.priority,
            timing: due_at.or(expires_at).map(|_| timing()),
            ..Message::blank(offset, self.head.clone(), row.sequence())
        };
        self.live += Live::of(&message);
        *self.next_offset += 1;
        self.lane.take(row.sequence(), Some(offset));
        self.queue.insert(offset.0, message, Some(self.chunk_size));
        Ok(Placed::New(offset))
    }

    /// Gives `key` to the message of `row`, or returns the message that keeps it.
    fn take_dedup_key(&mut self, key: DedupHash, row: Row<'_>) -> Result<Option<UsedKey>, Code> {
        self.dedup_keys.forget(self.deletion_time);
        let (options, id) = (row.options(), self.head.lane.message(row.sequence()));
        let known = self.dedup_keys.find(&self.queue.address, &key);
        let holder = known
            .and_then(|_| self.dedup_keys.find_at(self.deletion_time, &self.queue.address, &key));
        match holder.filter(|_| !self.bugs.has(Bug::IgnoreDedupKeys)) {
            Some(holder) if options.replaces => self.replaced.push(self.replaceable(holder)?),
            Some(holder) => return Ok(Some(holder)),
            None => {}
        }
        let Queue { address, settings, .. } = &*self.queue;
        if known.is_some() {
            self.dedup_keys.free(address, &key);
        }
        if self.bugs.has(Bug::ShareDedupKeys)
            && let Some((_, taken)) = self.dedup_keys.iter().find(|(_, taken)| taken.key == key)
        {
            return Ok(Some(taken));
        }
        let own = (self.time, options.dedup_for.map_or(Term::Stored, Term::Fixed));
        // Nothing shortens a fixed term.
        let fixed =
            holder.filter(|it| matches!(it.term, Term::Fixed(_))).map(|it| (it.at, it.term));
        let ((at, term), offset) = (fixed.unwrap_or(own), Offset(*self.next_offset));
        let taken = UsedKey { at, term, key, id, offset, owner: self.owner };
        self.dedup_keys.take_new(address, settings.dedup_window, taken, self.chunk_size);
        Ok(None)
    }

    /// The present offset of the message that has a key, if one of this lane may replace it.
    fn replaceable(&self, holder: UsedKey) -> Result<u64, Code> {
        if !self.is_admin && Owner::of(holder.id.producer) != Owner::of(self.head.lane.producer) {
            return Err(Code::NotAllowed);
        }
        let is_untouched = |at: &u64| {
            !self.queue.may_have_leased(*at) || self.bugs.has(Bug::ReplaceLeasedMessages)
        };
        match Vec::from_iter(self.queue.offsets_of(holder.offset))[..] {
            [only] if is_untouched(&only) => Ok(only),
            _ => Err(Code::TooLate),
        }
    }
}
