//! Stores new messages in their queue, with their delays, names and options. They come from a lane
//! (`publish.rs`), or are *owed*: follow-ups and ticks, which nobody could be told a refusal of.

use std::{sync::Arc, time::Duration};

use swarmmq_protocol::{
    delivery::{DeliveryOptions, Due, Priority},
    envelope::{Batch, Head, Row},
    error::Code,
    id::{Address, DedupHash, KeyHash, Offset},
    job::JobOptions,
    limits::DELAY_MAX,
    order::Order,
    time::WallTime,
};

use super::{State, jobs::hold_back};
use crate::{
    bug::{Bug, Bugs},
    clock::deadline,
    dedup_keys::{DedupKeys, Term, UsedKey},
    fact::Fact,
    index::ChunkSize,
    job_details::Tracking,
    jobs::Jobs,
    message::{Message, Timing},
    outcome::Placed,
    owner::Owner,
    payload::{Live, Position, crc32c},
    producers::Producers,
    queue::Queue,
    usage::{Usage, Usages},
};

/// What stores the new messages of one batch. Its queue is looked up once.
pub(super) struct Arrival<'a> {
    queue: &'a mut Queue,
    /// That of the batch, in memory that it shares with the queue.
    head: Arc<Head>,
    usages: &'a mut Usages,
    dedup_keys: &'a mut DedupKeys,
    /// `None`: the data format knows no options of jobs.
    jobs: Option<&'a mut Jobs>,
    /// Seconds for which the address keeps records.
    keep_s: u32,
    next_offset: &'a mut u64,
    time: WallTime,
    deletion_time: WallTime,
    /// Whether the messages may replace those of other principals.
    pub(super) is_admin: bool,
    /// They are owed, and their times to live count from this time.
    owed_since: Option<WallTime>,
    chunk_size: ChunkSize,
    bugs: Bugs,
    stored: Stored,
}

/// What an [`Arrival`] has done that the rest of the state must follow.
pub(super) struct Stored {
    owner: Owner,
    first_offset: u64,
    /// The segment of the new messages, and what they take.
    segment: u32,
    live: Live,
    /// Offsets of the messages that they replace.
    replaced: Vec<u64>,
}

/// What becomes of a message with a name.
enum Naming {
    /// It has the name now, and waits for the end of the job that was accepted at this offset.
    Taken(Option<Offset>),
    Duplicate(UsedKey),
}

impl State {
    /// Begins to store messages with this head. Also returns the lanes, for its caller.
    pub(super) fn arrival(&mut self, head: &Head) -> Result<(Arrival<'_>, &mut Producers), Code> {
        let (lane, deletion_time) = (&head.lane, self.deletion_time());
        let queue = self.queues.get_mut(&lane.address).ok_or(Code::NoSuchAddress)?;
        if !queue.takes_messages() {
            return Err(Code::Moving);
        }
        let stored = Stored {
            owner: Owner::of_message(&lane.address, lane.producer),
            first_offset: self.next_offset,
            segment: 0,
            live: Live::default(),
            replaced: Vec::new(),
        };
        let arrival = Arrival {
            head: queue.share(head),
            queue,
            usages: &mut self.usages,
            dedup_keys: &mut self.dedup_keys,
            keep_s: self.jobs.tables.kept.get(&lane.address).copied().unwrap_or_default(),
            jobs: self.has_jobs.then_some(&mut self.jobs),
            next_offset: &mut self.next_offset,
            time: self.time,
            deletion_time,
            is_admin: false,
            owed_since: None,
            chunk_size: self.chunk_size,
            bugs: self.bugs,
            stored,
        };
        Ok((arrival, &mut self.producers))
    }

    /// Stores owed messages, each a batch of one with the position of its row. Only a name that is
    /// taken keeps one out. The caller has checked that the queue takes messages.
    ///
    /// * `since`: from when their times to live count. `None`: from now.
    pub(super) fn store_owed<'a>(
        &mut self,
        address: &Address,
        messages: impl Iterator<Item = (Position, &'a Batch)>,
        since: Option<WallTime>,
        facts: &mut Vec<Fact>,
    ) {
        let owed_since = since.or(Some(self.time));
        for (place, batch) in messages.filter(|(_, batch)| batch.lane().address == *address) {
            self.free_settled_names(batch);
            let (mut arrival, _) = self.arrival(batch.head()).expect("the queue takes messages");
            arrival.owed_since = owed_since;
            arrival.place(batch.first(), place).expect("an owed message is never refused");
            let stored = arrival.finish();
            self.count_arrived(address, stored, facts);
        }
    }

    pub(super) fn count_arrived(
        &mut self,
        address: &Address,
        stored: Stored,
        facts: &mut Vec<Fact>,
    ) {
        let Stored { first_offset, segment, live, replaced, .. } = stored;
        if live.messages == 0 {
            return;
        }
        *self.live.entry(segment).or_default() += live;
        self.follow_relocations(address, first_offset);
        if !replaced.is_empty() {
            self.drop_replaced(address, replaced, facts);
        }
        if !matches!(facts.last(), Some(Fact::Ready(last)) if last == address) {
            facts.push(Fact::Ready(address.clone()));
        }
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
    pub(super) fn finish(self) -> Stored {
        if self.stored.live.messages > 0 {
            self.usages.add(self.stored.owner, Usage::of_published(self.stored.live));
            self.usages.follow_packing(self.queue);
        }
        self.stored
    }

    /// Gives a message the next offset, unless an earlier one has its deduplication key.
    #[inline]
    pub(super) fn place(&mut self, row: Row<'_>, place: Position) -> Result<Placed, Code> {
        let (offset, mut options) = (Offset(*self.next_offset), row.options());
        if self.jobs.is_none() {
            options.job = JobOptions::default();
        }
        let delay = match self.owed_since {
            None => self.check(row, &options)?,
            Some(_) => self.fit(&mut options),
        };
        let mut follows = None;
        if let Some(key) = row.dedup() {
            match self.take_name(key, row, &options)? {
                Naming::Duplicate(original) => return Ok(self.queue.duplicate_of(original)),
                Naming::Taken(predecessor) => follows = predecessor,
            }
        }
        let is_absolute = matches!(options.due, Some(Due::At(_)));
        let due_at = (!delay.is_zero()).then(|| deadline(self.time, delay));
        let expires_at = options.ttl.map(|ttl| deadline(self.owed_since.unwrap_or(self.time), ttl));
        let timing = || Box::new(Timing { set_at: self.time, due_at, is_absolute, expires_at });
        let same_key = self.bugs.has(Bug::LockAllKeysTogether).then_some(KeyHash([0; 16]));
        let mut message = Message {
            place,
            length: row.bytes().len() as u32,
            crc: crc32c(row.bytes()),
            published_at: self.time,
            key: row.key_hash().map(|key| same_key.unwrap_or(key)),
            owner: self.stored.owner,
            priority: options.priority,
            timing: due_at.or(expires_at).map(|_| timing()),
            ..Message::blank(offset, self.head.clone(), row.sequence())
        };
        if row.has_options() || self.keep_s > 0 {
            self.track(&mut message, (options.job, row.dedup()), follows);
        }
        self.stored.segment = place.segment;
        self.stored.live += Live::of(&message);
        *self.next_offset += 1;
        self.queue.insert(offset.0, message, Some(self.chunk_size));
        Ok(Placed::New(offset))
    }

    /// The delay of a message, if its address takes it.
    #[inline]
    fn check(&self, row: Row<'_>, options: &DeliveryOptions) -> Result<Duration, Code> {
        let Queue { settings, order, .. } = &*self.queue;
        if !settings.takes(row.ciphertext_bytes()) {
            return Err(Code::TooLarge);
        }
        options.delay(self.time, *order, settings.delay).map_err(|_| Code::BadDelivery)
    }

    /// The delay of an owed message. It was checked against the address as that was then.
    fn fit(&self, options: &mut DeliveryOptions) -> Duration {
        if self.queue.order == Order::Total {
            options.priority = Priority::Normal;
        }
        match options.due {
            None => self.queue.settings.delay,
            Some(Due::After(delay)) => delay.min(DELAY_MAX),
            Some(Due::At(time)) => time.since(self.time).min(DELAY_MAX),
        }
    }

    /// Gives a message what it needs as a job, if anything.
    fn track(
        &mut self,
        message: &mut Message,
        (options, name): (JobOptions, Option<DedupHash>),
        follows: Option<Offset>,
    ) {
        let Some(jobs) = &mut self.jobs else { return };
        let keep_s = if options.keep_s > 0 { options.keep_s } else { self.keep_s };
        // The other two have had their effect.
        let options = JobOptions { keep_s, is_unique: false, is_tick: false, ..options };
        message.set_tracking(Tracking {
            options,
            name: name.filter(|_| keep_s > 0),
            ..Tracking::default()
        });
        if let Some(of) = follows.zip(name).filter(|_| !self.bugs.has(Bug::RunSuccessorAtOnce)) {
            hold_back(message, of, self.time);
        }
        jobs.track(&self.queue.address, message);
    }

    /// Gives `key` to the message of `row`, unless another one keeps it.
    fn take_name(
        &mut self,
        key: DedupHash,
        row: Row<'_>,
        options: &DeliveryOptions,
    ) -> Result<Naming, Code> {
        self.dedup_keys.forget(self.deletion_time);
        let known = self.dedup_keys.find(&self.queue.address, &key);
        let holder = known
            .and_then(|_| self.dedup_keys.find_at(self.deletion_time, &self.queue.address, &key));
        let mut follows = None;
        if let Some(holder) = holder.filter(|_| !self.bugs.has(Bug::IgnoreDedupKeys)) {
            match self.contest(holder, options)? {
                Naming::Taken(predecessor) => follows = predecessor,
                duplicate => return Ok(duplicate),
            }
        }
        let Queue { address, settings, .. } = &*self.queue;
        // A successor that was cancelled has freed the name, although its predecessor still runs.
        if let Some(jobs) = self.jobs.as_ref().filter(|_| options.job.is_unique) {
            follows =
                follows.or_else(|| jobs.tables.predecessors.get(&(address.clone(), key)).copied());
        }
        if known.is_some() {
            self.dedup_keys.free(address, &key);
        }
        if self.bugs.has(Bug::ShareDedupKeys)
            && let Some((_, taken)) = self.dedup_keys.iter().find(|(_, taken)| taken.key == key)
        {
            return Ok(Naming::Duplicate(taken));
        }
        let own = (self.time, options.dedup_for.map_or(Term::Stored, Term::Fixed));
        // Nothing shortens a fixed term.
        let fixed =
            holder.filter(|it| matches!(it.term, Term::Fixed(_))).map(|it| (it.at, it.term));
        let (at, term) = fixed.unwrap_or(own);
        let (id, offset) = (self.head.lane.message(row.sequence()), Offset(*self.next_offset));
        let taken = UsedKey { at, term, key, id, offset, owner: self.stored.owner };
        self.dedup_keys.take_new(address, settings.dedup_window, taken, self.chunk_size);
        Ok(Naming::Taken(follows))
    }

    /// Decides between a message with these options and the `holder` of its name.
    fn contest(&mut self, holder: UsedKey, options: &DeliveryOptions) -> Result<Naming, Code> {
        // Without a window, a replacement that had waited a little longer would be stored anyway.
        let debounces =
            options.replaces && self.jobs.is_some() && self.queue.settings.dedup_window.is_zero();
        let is_fixed = matches!(holder.term, Term::Fixed(_));
        let is_unique = (options.job.is_unique || debounces) && !is_fixed;
        if !options.replaces && !is_unique {
            return Ok(Naming::Duplicate(holder));
        }
        let waiting = self.untouched(holder);
        let is_awaited = self.queue.is_awaited(holder.offset);
        if is_unique && (waiting.is_none() || !is_awaited) {
            return Ok(Naming::Taken(is_awaited.then_some(holder.offset)));
        }
        let may_replace =
            self.is_admin || Owner::of(holder.id.producer) == Owner::of(self.head.lane.producer);
        let is_owed = self.owed_since.is_some();
        match waiting {
            _ if !options.replaces || is_owed && !may_replace => Ok(Naming::Duplicate(holder)),
            _ if !may_replace => Err(Code::NotAllowed),
            None if is_owed => Ok(Naming::Taken(is_awaited.then_some(holder.offset))),
            None => Err(Code::TooLate),
            Some(offset) => {
                self.stored.replaced.push(offset);
                let follows = self.queue.delayed.get(offset).and_then(|it| it.tracking().follows);
                Ok(Naming::Taken(follows.map(|it| it.of)))
            }
        }
    }

    /// The present offset of the message that has a name, if no group has leased it.
    fn untouched(&self, holder: UsedKey) -> Option<u64> {
        let is_untouched = |at: &u64| {
            !self.queue.may_have_leased(*at) || self.bugs.has(Bug::ReplaceLeasedMessages)
        };
        match Vec::from_iter(self.queue.offsets_of(holder.offset))[..] {
            [only] if is_untouched(&only) => Some(only),
            _ => None,
        }
    }
}
