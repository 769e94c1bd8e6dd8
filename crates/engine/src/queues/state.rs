//! The replicated state of a shard. [`State::apply`] is its only writer, both in operation and in
//! recovery.
//!
//! `apply` is deterministic: it reads only the event and the state. Positions of payloads in this
//! node's log are passed beside the event. They differ between replicas and stay out of digests.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    ops::{AddAssign, SubAssign},
    time::Duration,
};

use swarmmq_admin::history::DeletionCause;
use swarmmq_codec::record;
use swarmmq_protocol::{
    envelope::{self, HeaderView},
    error::Code,
    id::{Address, DedupHash, GroupName, KeyHash, Offset, ProducerId, Sequence},
    limits::BATCH_MESSAGES_MAX,
    order::Order,
    shard_set::ShardSet,
    time::WallTime,
};

use super::{
    clock::Doubt,
    consumer_group::Loss,
    dedup::{Producers, Verdict},
    dedup_keys::{DedupKeys, DedupLimit, Taken},
    event::{Entry, Event},
    fact::{Deletion, End, Excerpt, Fact},
    index::{Chunk, ChunkSize, Indexed, MessageIndex, Packed},
    leases::has_dead_letters,
    message::{DeadLetter, Message},
    queue::Queue,
    set::Queues,
    usage::{Overdrawn, Usage, Usages, listing_bytes},
};
use crate::{
    bug::{Bug, Bugs},
    catalog::{
        Catalog,
        changes::OldValues,
        controls::VersionedControls,
        event::{CatalogEvent, Settings, Start},
        owner::Owner,
        summary::Summary,
    },
    log::Position,
    outcome::{Outcome, Placed, PlacedRun},
    raft::{group::FOUNDING_INDEX, membership::Membership},
};

/// Position of a payload that this replica does not have. No segment has this number.
pub const NOWHERE: Position = Position { segment: 0, offset: 0 };

/// Content of a log segment that is still needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Live {
    /// Messages with their payload in the segment.
    pub messages: u64,
    /// Sealed bytes of these messages.
    pub bytes: u64,
}

impl Live {
    pub(super) fn of(message: &Message) -> Self {
        Self { messages: 1, bytes: message.length.into() }
    }
}

impl AddAssign for Live {
    fn add_assign(&mut self, other: Self) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

impl SubAssign for Live {
    fn sub_assign(&mut self, other: Self) {
        self.messages -= other.messages;
        self.bytes -= other.bytes;
    }
}

/// What the messages of `queues` need of each segment. Cost: O(chunks + open messages).
pub(crate) fn live_segments(queues: &Queues) -> BTreeMap<u32, Live> {
    let mut all: BTreeMap<u32, Live> = BTreeMap::new();
    let mut add = |(segment, live)| *all.entry(segment).or_default() += live;
    for chunk in queues.active().flat_map(Queue::chunks) {
        match chunk {
            Chunk::Open(all) => {
                all.iter().for_each(|(_, it)| add((it.place.segment, Live::of(it))))
            }
            Chunk::Packed(packed) => packed.live().iter().copied().for_each(&mut add),
        }
    }
    all
}

/// An event that was just applied.
pub(crate) struct Applied<'a> {
    pub(crate) event: &'a Event,
    /// Index and stamp of its entry.
    pub(crate) entry: (u64, WallTime),
    /// The response for its requester.
    pub(crate) outcome: Outcome,
    /// What it has done.
    pub(crate) facts: &'a mut Vec<Fact>,
}

/// The state of a shard: replicated facts, and a local index of payload positions.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// Highest data format of an applied entry; 0 before the first. Snapshots are in this format.
    pub format: u8,
    /// Stamp of the latest entry. It decreases only with [`Event::ClockSet`]. Deletions use
    /// [`State::deletion_time`].
    pub time: WallTime,
    /// What the wall clocks claim, and the cluster does not believe yet.
    pub doubt: Doubt,
    /// Stamp of the last entry before the downtime that is in doubt.
    pub(crate) down_since: WallTime,
    /// Index of the latest applied entry.
    pub applied: u64,
    /// Offset of the next message.
    pub next_offset: u64,
    /// Catalog revision of the latest removal in this shard. A leader with an older catalog cannot
    /// tell what has been removed.
    pub removed_revision: u64,
    /// The replicas of this shard.
    pub membership: Membership,
    /// Sessions and sequences of producers.
    pub producers: Producers,
    /// Deduplication keys in use.
    pub dedup_keys: DedupKeys,
    /// Queues by address.
    pub queues: Queues,
    /// The cluster's catalog; empty outside the cluster shard.
    pub catalog: Catalog,
    /// Local: follows from the catalog.
    pub(crate) summary: Summary,
    /// Local: what the messages of each principal take; follows from the queues.
    pub(crate) usages: Usages,
    /// Local: at most this much memory have new messages taken in groups since it was last counted.
    pub(crate) uncounted_bytes: u64,
    /// Local: segments with payloads of existing messages.
    pub(crate) live: BTreeMap<u32, Live>,
    /// Local: addresses of dead letters and redriven messages. The key is the offset at which the
    /// shard accepted the message, then its current offset.
    pub(crate) renumbered: BTreeMap<(u64, u64), Address>,
    /// Local, while recovering: positions of payloads whose messages belong to entries that are not
    /// applied yet.
    pub(crate) relocated: BTreeMap<(Address, u64), Position>,
    /// Local: how new messages are packed.
    pub(crate) chunk_size: ChunkSize,
    /// Local, and never read by `apply`.
    pub(crate) overdrawn: Overdrawn,
    pub(crate) bugs: Bugs,
}

impl PartialEq for State {
    /// Compares what replicas agree on. Payload positions are local and ignored.
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest()
    }
}

impl State {
    /// Applies one committed event of an entry stamped `time`.
    ///
    /// * `body`: position of the entry's bytes in this node's log. Message positions are relative
    ///   to it.
    /// * `facts`: gets what the event has done.
    /// * Every committed event is applicable. An outdated one changes nothing.
    #[expect(clippy::too_many_lines, reason = "a table with one arm for each event")]
    pub fn apply(
        &mut self,
        time: WallTime,
        body: Position,
        event: &Event,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        if !matches!(event, Event::ClockSet { .. }) {
            self.time = self.time.max(time);
        }
        self.removed_revision = self.removed_revision.max(event.removed_revision());
        match event {
            Event::Opened { producer, epoch, salt, age, producers_max } => {
                let session = (*producer, *epoch, *salt);
                let times = (self.time, self.deletion_time());
                let opened = self.producers.open(times, session, *age, *producers_max as usize);
                opened.map_or_else(|refusal| Outcome::Refused(refusal.code()), |()| Outcome::Done)
            }
            Event::Closed { producer, epoch } => {
                self.producers.close(*producer, *epoch);
                Outcome::Done
            }
            Event::Skipped { producer, epoch, first, last } => {
                skipped(self.producers.skip(self.time, *producer, *epoch, *first, *last))
            }
            Event::Published { messages, at, dedup } => {
                Outcome::Placed(self.publish(body, messages, *at, *dedup, facts))
            }
            Event::QueueCreated { address, order, shards, settings, revision } => {
                self.make_queue(address, (*order, *shards), settings, *revision)
            }
            Event::QueueChanged { address, settings } => {
                self.change_queue(address, settings, facts)
            }
            Event::QueueRemoved { address, revision } => {
                self.remove_queue(address, *revision, facts)
            }
            Event::QueuePurged { address } => self.purge(address, DeletionCause::Purge, facts),
            Event::GroupCreated { address, group, start, revision } => {
                self.make_group((address, group), *start, *revision, facts)
            }
            Event::GroupRemoved { address, group, revision } => {
                self.remove_group((address, group), *revision, facts)
            }
            Event::GroupRepositioned { address, group, start } => {
                self.seek((address, group), *start, facts)
            }
            Event::Checkout { address, group, holder, max } => {
                facts.extend(self.check_out((address, group), *holder, *max));
                Outcome::Done
            }
            Event::Pulled { address, group, take } => {
                facts.extend(self.pull(address, group, take));
                Outcome::Done
            }
            Event::ReceiptUsed { address, group, lease, usage } => {
                self.use_receipt((address, group), lease, usage, facts)
            }
            Event::Prolonged { address, group, lease, duration } => {
                self.prolong((address, group), *lease, *duration)
            }
            Event::Begun { address, group, items } => self.begin(address, group, items),
            Event::Departed { address, group, holder, presumed, is_shared } => {
                let is_shared = *is_shared;
                let loss =
                    |at| Some(Loss { is_shared, is_presumed: *presumed == Some(Offset(at)) });
                self.set_loss((address, group), *holder, loss)
            }
            Event::Reclaimed { address, group, holder } => {
                self.set_loss((address, group), *holder, |_| None)
            }
            Event::Settled { address, group, ranges } => {
                self.settle_ranges((address, group), ranges, facts)
            }
            Event::Returned { address, group, items } => {
                let items = items.iter().filter_map(|it| self.give_back(address, group, it, facts));
                let items = items.collect();
                ended((address, group), items, facts)
            }
            Event::DeadLettered { address, group, offset, reason } => {
                self.give_up((address, group), *offset, reason, facts)
            }
            Event::Redriven { address, to_group, offsets } => {
                self.redrive(address, to_group.as_ref(), offsets, facts)
            }
            Event::DeadLettersPurged { address, offsets } => {
                self.purge_dead_letters(address, offsets, facts)
            }
            Event::Due { address } => self.make_due(address, facts),
            Event::Expired { address, offsets } => self.expire(address, offsets, facts),
            Event::Evicted { address } => self.evict(address, facts),
            Event::Cancelled(message) => self.cancel(message, facts),
            Event::GroupControlled { address, group, revision, controls } => {
                facts.push(Fact::Ready(address.clone()));
                self.control_group((address, group), *revision, *controls)
            }
            Event::Moved { address, of, step } => self.step_move(address, *of, step),
            Event::Ticked => self.forget_old(),
            Event::ClockSet { step_ms, doubt } => {
                facts.push(Fact::ClockSet);
                self.set_clock(time, *step_ms, *doubt)
            }
            Event::Catalog(event) => self.apply_to_catalog(time, event, facts),
        }
    }

    fn give_up(
        &mut self,
        (address, name): (&Address, &GroupName),
        at: Offset,
        why: &str,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let group = self.queues.get(address).and_then(|queue| queue.groups.get(name));
        let attempts = group.map_or(1, |group| group.attempt(at.0).0);
        let message = self.dead_letter_message((address, name), at.0, (why, attempts), facts);
        ended((address, name), Vec::from_iter(message.map(|it| (it, End::DeadLettered))), facts)
    }

    fn apply_to_catalog(
        &mut self,
        stamp: WallTime,
        event: &CatalogEvent,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let deletes_by_age = matches!(event, CatalogEvent::Expired(_));
        let time = if deletes_by_age { self.deletion_time() } else { self.time };
        let old_values = OldValues::of(&self.catalog, event);
        let outcome = self.summary.apply(&mut self.catalog, time, event);
        let changes = old_values.changes(&self.catalog, (self.applied + 1, stamp));
        facts.extend(changes.map(|it| Fact::Catalog(Box::new(it))));
        outcome
    }

    fn make_queue(
        &mut self,
        address: &Address,
        (order, shards): (Order, ShardSet),
        settings: &Settings,
        revision: u64,
    ) -> Outcome {
        let order = if self.bugs.has(Bug::IgnoreKeyLocks) { Order::None } else { order };
        let made = || Queue::new(address.clone(), (order, shards), settings.clone(), revision);
        self.queues.get_or_create(address, made);
        Outcome::Done
    }

    fn change_queue(
        &mut self,
        address: &Address,
        settings: &Settings,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let deletion = Deletion::of(queue, DeletionCause::MinimumAge, None);
        if std::mem::replace(&mut queue.settings, settings.clone()).max_age != settings.max_age {
            queue.release_withheld();
            queue.reindex();
        }
        self.dedup_keys.set_window(self.deletion_time(), address, settings.dedup_window);
        self.sweep(deletion, facts);
        Outcome::Done
    }

    pub(crate) fn remove_queue(
        &mut self,
        address: &Address,
        revision: u64,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        if self.queues.get(address).is_none_or(|queue| queue.revision > revision) {
            return Outcome::Refused(Code::NoSuchAddress);
        }
        self.dedup_keys.remove(address);
        let outcome = self.purge(address, DeletionCause::AddressRemoval, facts);
        self.queues.remove(address);
        outcome
    }

    fn make_group(
        &mut self,
        (address, group): (&Address, &GroupName),
        start: Start,
        revision: u64,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let next_offset = self.next_offset;
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let floor = queue.start_offset(start, next_offset);
        let mut deletion = Deletion::of(queue, DeletionCause::FirstGroup, Some(group));
        // Until now the messages have waited for whichever group would come.
        if queue.groups.is_empty() {
            deletion.skipped = queue.wanted_below(None, floor);
        }
        queue.add_group(group, revision, floor);
        self.sweep(deletion, facts);
        Outcome::Done
    }

    fn control_group(
        &mut self,
        (address, name): (&Address, &GroupName),
        revision: u64,
        mut controls: VersionedControls,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let Some(group) = queue.groups.get_mut(name).filter(|it| it.revision == revision) else {
            return Outcome::Refused(Code::NoSuchGroup);
        };
        if self.bugs.has(Bug::ExceedKeyLimit) {
            controls.controls.key_limit *= 2;
        }
        if self.bugs.has(Bug::IgnoreGroupPauses) {
            controls.controls.paused_until = WallTime(0);
        }
        if group.controls.version < controls.version {
            let old = std::mem::replace(&mut group.controls, controls);
            if old.controls.key_limit != controls.controls.key_limit {
                group.reindex((&queue.messages, queue.order));
            }
        }
        Outcome::Done
    }

    fn remove_group(
        &mut self,
        (address, group): (&Address, &GroupName),
        revision: u64,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        if queue.groups.get(group).is_none_or(|known| known.revision > revision) {
            return Outcome::Refused(Code::NoSuchGroup);
        }
        let mut deletion = Deletion::of(queue, DeletionCause::GroupRemoval, Some(group));
        let removed = queue.groups.remove(group).expect("looked at above");
        deletion.skipped = queue.wanted_below(Some(&removed), u64::MAX);
        let lag = deletion.skipped.len() as u64;
        debug_assert_eq!(lag, queue.lag(&removed), "a removed group skips its whole lag");
        facts.push(Fact::Revoked { address: address.clone(), group: group.clone() });
        self.sweep(deletion, facts);
        Outcome::Count(lag)
    }

    fn settle_ranges(
        &mut self,
        (address, group): (&Address, &GroupName),
        ranges: &[(Offset, u32)],
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let mut items = Vec::new();
        for (first, count) in ranges {
            items.reserve(BATCH_MESSAGES_MAX.min(*count as usize));
            for offset in first.0..first.0.saturating_add(u64::from(*count)) {
                let settled = self.settle(address, group, offset);
                items.extend(
                    settled.map(|(it, is_leased)| (it, End::Acknowledged { is_late: !is_leased })),
                );
            }
        }
        if let Some(queue) = self.queues.get_mut(address) {
            queue.raise_floor(group);
        }
        ended((address, group), items, facts)
    }

    /// Forgets producers, deduplication keys and messages that are old enough.
    fn forget_old(&mut self) -> Outcome {
        self.producers.forget(self.deletion_time());
        self.dedup_keys.forget(self.deletion_time());
        let ages = |queue: &&Queue| queue.settings.min_age > Duration::ZERO;
        let aging: Vec<Address> =
            self.queues.active().filter(ages).map(|queue| queue.address.clone()).collect();
        let time = self.deletion_time();
        for address in &aging {
            // A young message before an old one only delays its deletion.
            let queue = &self.queues[address];
            let is_young = |at| !is_aged(time, at, queue.settings.min_age);
            let candidates = queue.messages.scan(0, |chunk| is_young(chunk.times().1));
            let young = { candidates }.find(|(_, it)| is_young(it.published_at));
            self.drop_settled(address, young.map_or(u64::MAX, |(offset, _)| offset));
        }
        Outcome::Done
    }

    /// Applies the committed entry at `index`, and shows `follow` what each of its events has done.
    /// Replicas, restarts, forced recoveries and backups all use this one loop.
    ///
    /// * `entry`: `None` for one without events.
    /// * `body`: position of the entry's bytes in this node's log.
    pub(crate) fn apply_entry(
        &mut self,
        index: u64,
        entry: Option<&Entry>,
        body: Position,
        mut follow: impl FnMut(&Self, Applied<'_>),
    ) {
        assert_eq!(index, self.applied + 1, "entries are applied in the order of the log");
        if let Some(Entry { format, time, events }) = entry {
            self.format = self.format.max(*format);
            let facts = &mut Vec::new();
            for event in events {
                let outcome = self.apply(*time, body, event, facts);
                follow(self, Applied { event, entry: (index, *time), outcome, facts });
                facts.clear();
            }
        }
        self.applied = index;
    }

    /// The initial state of a consensus group with one replica.
    pub fn founded(voters: &[u64], bugs: Bugs) -> Self {
        Self {
            applied: FOUNDING_INDEX,
            membership: Membership { voters: voters.to_vec(), learners: Vec::new() }.sorted(),
            bugs,
            ..Self::default()
        }
    }

    /// Applies a committed membership change.
    pub(crate) fn regroup(&mut self, membership: Membership) {
        self.membership = membership;
    }

    /// Number of messages without payload on this replica.
    pub fn hole_count(&self) -> u64 {
        self.live.get(&NOWHERE.segment).map_or(0, |live| live.messages)
    }

    /// The message at `offset`, if this replica lacks its payload.
    pub(crate) fn hole(&self, address: &Address, offset: u64) -> Option<Cow<'_, Message>> {
        let message = self.queues.get(address)?.stored(offset)?;
        (message.place == NOWHERE).then_some(message)
    }

    /// Messages whose payloads this replica lacks. Cost: O(1) if there are none.
    pub fn holes(&self) -> Vec<(Address, u64)> {
        self.lying_in(&[(NOWHERE, Position { offset: 1, ..NOWHERE })])
    }

    /// Messages with a byte of their payload in one of these ranges. Cost: O(chunks + open messages
    /// + these), if a range touches a segment with messages.
    pub(crate) fn overlapping<'a>(
        &'a self,
        ranges: &'a [(Position, Position)],
    ) -> impl Iterator<Item = (&'a Address, Indexed<'a>)> {
        let overlaps = move |start, end| ranges.iter().any(|(from, to)| start < *to && end > *from);
        let is_touched =
            |&segment| overlaps(Position { segment, offset: 0 }, Position { segment, offset: !0 });
        let has_any = self.live.keys().any(is_touched);
        self.queues.active().take_while(move |_| has_any).flat_map(move |queue| {
            let may_overlap = move |chunk: &Packed| ranges.iter().any(|it| chunk.may_overlap(*it));
            let some = [&queue.messages, &queue.delayed].map(|index| index.scan(0, may_overlap));
            let there =
                some.into_iter().flatten().filter(move |(_, it)| overlaps(it.place, it.end()));
            there.map(|message| (&queue.address, message))
        })
    }

    /// The same as a list of addresses and offsets.
    pub(crate) fn lying_in(&self, ranges: &[(Position, Position)]) -> Vec<(Address, u64)> {
        self.overlapping(ranges).map(|(address, (offset, _))| (address.clone(), offset)).collect()
    }

    /// Forgets the copies of chunks in these ranges.
    pub(crate) fn lose_chunks(&mut self, ranges: &[(Position, Position)]) {
        let is_lost = |place| ranges.iter().any(|(from, to)| (*from..*to).contains(&place));
        self.packed_mut().for_each(|chunk| chunk.forget_places(is_lost));
    }

    /// The same, and marks the payloads there as missing.
    pub(crate) fn lose(&mut self, ranges: &[(Position, Position)]) {
        self.lose_chunks(ranges);
        for (address, offset) in self.lying_in(ranges) {
            self.moved(&address, offset, NOWHERE);
        }
    }

    fn publish(
        &mut self,
        body: Position,
        messages: &[u8],
        at: u32,
        dedup: DedupLimit,
        facts: &mut Vec<Fact>,
    ) -> Vec<PlacedRun> {
        let mut runs: Vec<PlacedRun> = Vec::new();
        let mut rest = messages;
        let mut address: Result<Address, Code> = Err(Code::NoSuchAddress);
        let same_key = self.bugs.has(Bug::LockAllKeysTogether).then_some(KeyHash([0; 16]));
        while !rest.is_empty() {
            let from = at + (messages.len() - rest.len()) as u32;
            let Ok((sealed, after)) = envelope::split_sealed(rest) else {
                unreachable!("the leader proposes only batches that it has parsed");
            };
            let length = (rest.len() - after.len()) as u32;
            let bytes = &rest[..length as usize];
            rest = after;

            let header = sealed.header();
            let known = address.as_ref().is_ok_and(|known| known.as_str() == header.address());
            if !known {
                address = self.accepting(header.address());
                facts.extend(address.iter().cloned().map(Fact::Ready));
            }
            let mut verdict =
                self.producers.classify(header.producer(), header.epoch(), header.sequence());
            if verdict == Verdict::Gap && self.bugs.has(Bug::AcceptGaps) {
                self.accept_gap(header.producer(), header.sequence());
                verdict = Verdict::New;
            }
            let placed = match verdict {
                Verdict::Seen(offset) => Placed::Seen(offset),
                Verdict::Gap => Placed::Refused(Code::Gap),
                Verdict::Fenced => Placed::Refused(Code::Fenced),
                Verdict::NotOpen => Placed::Refused(Code::NotOpen),
                Verdict::New if !self.producers.salt_matches(header.producer(), &header.salt()) => {
                    Placed::Refused(Code::NotOpen)
                }
                Verdict::New => match &address {
                    Err(code) => Placed::Refused(*code),
                    Ok(address) => {
                        let message = Message {
                            place: Position { segment: body.segment, offset: body.offset + from },
                            length,
                            crc: crate::log::crc32c(bytes),
                            published_at: self.time,
                            key: header.key_hash().map(|key| same_key.unwrap_or(key)),
                            owner: Owner::of_message(address, header.producer()),
                            ..Message::blank(Offset(self.next_offset))
                        };
                        self.place(address, &header, message, dedup)
                    }
                },
            };
            extend_runs(&mut runs, placed);
        }
        runs
    }

    /// The address with this name, if its queue here takes messages.
    fn accepting(&self, name: &str) -> Result<Address, Code> {
        let address = Address::parse_any(name).map_err(|_| Code::NoSuchAddress)?;
        match self.queues.get(&address) {
            None => Err(Code::NoSuchAddress),
            Some(queue) if !queue.takes_messages() => Err(Code::Moving),
            Some(_) => Ok(address),
        }
    }

    /// Gives a message the next offset, unless an earlier one has its deduplication key.
    fn place(
        &mut self,
        address: &Address,
        header: &HeaderView<'_>,
        mut message: Message,
        dedup: DedupLimit,
    ) -> Placed {
        if let Err(code) = self.schedule(address, header, &mut message) {
            return Placed::Refused(code);
        }
        let (producer, sequence) = (header.producer(), header.sequence());
        let offset = Offset(self.next_offset);
        match header.dedup().map(|key| self.take_dedup_key(address, key, message.owner, dedup)) {
            Some(Err(code)) => return Placed::Refused(code),
            Some(Ok(Some(first))) => {
                // The sequence still counts as used: the next one is no gap, and copies get the
                // same response.
                let first = self.queues[address].own(first);
                self.producers.take(self.time, producer, sequence, first);
                return Placed::Seen(first);
            }
            Some(Ok(None)) | None => {}
        }
        self.next_offset += 1;
        self.producers.take(self.time, producer, sequence, offset);
        self.add(address.clone(), offset.0, message);
        Placed::New(offset)
    }

    /// Reserves `key` for the next message, or returns the offset of the message that has
    /// it.
    fn take_dedup_key(
        &mut self,
        address: &Address,
        key: DedupHash,
        owner: Owner,
        limit: DedupLimit,
    ) -> Result<Option<Offset>, Code> {
        self.dedup_keys.forget(self.deletion_time());
        if let Some(first) = self.dedup_keys.find(address, &key)
            && !self.bugs.has(Bug::IgnoreDedupKeys)
        {
            return Ok(Some(first));
        }
        if self.bugs.has(Bug::ShareDedupKeys)
            && let Some((_, taken)) = self.dedup_keys.iter().find(|(_, taken)| taken.key == key)
        {
            return Ok(Some(taken.offset));
        }
        let has_share = limit.has_share && !self.bugs.has(Bug::IgnoreDedupShares);
        if !self.dedup_keys.share(limit.keys_max, has_share.then_some(owner)).has_capacity() {
            return Err(Code::DedupFull);
        }
        let queue = self.queues.get(address).expect("the caller looked the queue up");
        let taken = Taken { at: self.time, key, offset: Offset(self.next_offset), owner };
        self.dedup_keys.take(address, queue.settings.dedup_window, taken);
        Ok(None)
    }

    fn accept_gap(&mut self, producer: ProducerId, sequence: Sequence) {
        if let Some(known) = self.producers.known.get_mut(&producer) {
            known.last = Sequence(sequence.0 - 1);
        }
    }

    pub(crate) fn add(&mut self, address: Address, offset: u64, mut message: Message) {
        if !self.relocated.is_empty()
            && let Some(place) = self.relocated.remove(&(address.clone(), offset))
        {
            message.place = place;
        }
        *self.live.entry(message.place.segment).or_default() += Live::of(&message);
        if message.accepted_as.0 != offset {
            self.renumbered.insert((message.accepted_as.0, offset), address.clone());
        }
        let queue = self.queues.get_mut(&address).expect("the caller looked the queue up");
        self.usages.add(message.owner, Usage::of(&message));
        if message.is_marked() {
            let bytes = listing_bytes(queue.order, queue.groups.len());
            self.uncounted_bytes = self.uncounted_bytes.saturating_add(bytes);
        }
        queue.insert(offset, message, Some(self.chunk_size));
        self.usages.follow_packing(queue);
    }

    /// Deletes a message, and returns it.
    pub(super) fn drop_message(&mut self, address: &Address, offset: u64) -> Option<Message> {
        let queue = self.queues.get_mut(address)?;
        let removed = queue.remove(offset);
        self.usages.follow_packing(queue);
        let message = removed?;
        self.renumbered.remove(&(message.accepted_as.0, offset));
        self.usages.remove(message.owner, Usage::of(&message));
        self.release(message.place.segment, Live::of(&message));
        Some(message)
    }

    /// Deletes the messages at these rising offsets, as part of `deletion`.
    pub(super) fn delete(
        &mut self,
        deletion: &mut Deletion,
        offsets: impl IntoIterator<Item = u64>,
    ) {
        let Queue { address, messages, delayed, .. } = &mut deletion.queue;
        for offset in offsets {
            let Some(message) = self.drop_message(address, offset) else { continue };
            if message.due_at().is_some() { &mut *delayed } else { &mut *messages }
                .keep(offset, message);
        }
    }

    /// Stops counting a chunk that its queue has lost. What its packing saved is counted back.
    fn release_chunk(&mut self, chunk: &Packed) {
        chunk.usages().for_each(|(owner, usage)| self.usages.remove(owner, usage));
        chunk.live().iter().for_each(|(segment, live)| self.release(*segment, *live));
    }

    /// All messages here with the payload that another replica calls `name`.
    ///
    /// The other replica can be behind or ahead: it may not have applied that the message became a
    /// dead letter or was redriven.
    pub(crate) fn copies<'a>(
        &'a self,
        name: &'a MessageName,
    ) -> impl Iterator<Item = Cow<'a, Message>> {
        let names = self.names_of_copies(name);
        names.filter_map(|(address, offset)| self.queues.get(&address)?.stored(offset))
    }

    /// The addresses and offsets at which those can be.
    pub(crate) fn names_of_copies(
        &self,
        MessageName { address, offset, accepted_as }: &MessageName,
    ) -> impl Iterator<Item = (Address, u64)> {
        let renumbered = self.renumbered.range((accepted_as.0, 0)..=(accepted_as.0, u64::MAX));
        let renumbered = renumbered.map(|((_, offset), address)| (address.clone(), *offset));
        [(address.clone(), *offset), (address.base(), accepted_as.0)].into_iter().chain(renumbered)
    }

    fn release(&mut self, segment: u32, freed: Live) {
        let live = self.live.get_mut(&segment).expect("every message is counted in its segment");
        *live -= freed;
        if live.messages == 0 {
            self.live.remove(&segment);
        }
    }

    /// See [`Queue::settle`]. Also deletes the message if that was all it waited for.
    fn settle(
        &mut self,
        address: &Address,
        group: &GroupName,
        offset: u64,
    ) -> Option<(Excerpt, bool)> {
        let time = self.deletion_time();
        let queue = self.queues.get_mut(address)?;
        let (message, is_leased) = queue.settle(group, offset)?;
        let all = queue.settled_by_all(offset) || self.bugs.has(Bug::DeleteAtFirstSettle);
        if all && is_aged(time, message.published_at, queue.settings.min_age) {
            self.drop_message(address, offset);
        }
        Some((message, is_leased))
    }

    /// Completes `deletion` with the messages that every group has settled now, and that have
    /// reached their minimum age.
    fn sweep(&mut self, mut deletion: Deletion, facts: &mut Vec<Fact>) {
        self.raise_floors(&deletion.queue.address);
        deletion.queue.messages = self.drop_settled(&deletion.queue.address, u64::MAX);
        facts.push(deletion.into());
    }

    /// Deletes such messages below the offset `end`, and returns them. Cost: O(chunks + settled
    /// messages that are named singly).
    fn drop_settled(&mut self, address: &Address, end: u64) -> MessageIndex {
        let (time, mut dropped) = (self.deletion_time(), MessageIndex::default());
        let Some(queue) = self.queues.get_mut(address) else { return dropped };
        let Some(slowest) = queue.slowest_group() else { return dropped };
        let (floor, min_age) = (slowest.floor.min(end), queue.settings.min_age);
        let is_old = |published_at| is_aged(time, published_at, min_age);
        let whole = queue.remove_chunks(|it| *it.offsets().end() < floor && is_old(it.times().1));
        self.usages.follow_packing(queue);

        let passed =
            queue.messages.scan(0, |it| is_old(it.times().0)).take_while(|it| it.0 < floor);
        let settled = queue.slowest_group().into_iter().flat_map(|it| it.settled.range(..end));
        let single: Vec<u64> = passed
            .chain(settled.map(|offset| (*offset, queue.messages.at(*offset))))
            .filter(|(offset, it)| is_old(it.published_at) && queue.settled_by_all(*offset))
            .map(|(offset, _)| offset)
            .collect();
        whole.iter().for_each(|chunk| self.release_chunk(chunk));
        let mut whole = whole.into_iter().peekable();
        for offset in single {
            while let Some(chunk) = whole.next_if(|it| *it.offsets().start() < offset) {
                dropped.push_packed(chunk);
            }
            dropped.keep(offset, self.drop_message(address, offset).expect("it was found"));
        }
        whole.for_each(|chunk| dropped.push_packed(chunk));
        dropped
    }

    /// Deletes all messages of a queue. Cost: O(chunks + open messages).
    fn purge(&mut self, address: &Address, cause: DeletionCause, facts: &mut Vec<Fact>) -> Outcome {
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let mut count = queue.count();
        if self.bugs.has(Bug::CountOnlyUnreadInPurge) {
            count -= queue.messages.iter().filter(|it| queue.settled_by_all(it.0)).count() as u64;
        }
        let mut deletion = Deletion::of(queue, cause, None);
        (deletion.queue.messages, deletion.queue.delayed) = queue.purge();
        self.renumbered.retain(|_, of| of != address);
        for chunk in deletion.queue.chunks() {
            match chunk {
                Chunk::Packed(packed) => {
                    self.usages.unpack(packed);
                    self.release_chunk(packed);
                }
                Chunk::Open(all) => all.iter().for_each(|(_, message)| {
                    self.usages.remove(message.owner, Usage::of(message));
                    self.release(message.place.segment, Live::of(message));
                }),
            }
        }
        let groups = deletion.queue.groups.keys().cloned();
        facts.extend(groups.map(|group| Fact::Revoked { address: address.clone(), group }));
        facts.push(deletion.into());
        Outcome::Count(count)
    }

    fn seek(
        &mut self,
        (address, name): (&Address, &GroupName),
        start: Start,
        facts: &mut Vec<Fact>,
    ) -> Outcome {
        let next_offset = self.next_offset;
        let Some(queue) = self.queues.get_mut(address) else {
            return Outcome::Refused(Code::NoSuchAddress);
        };
        let floor = queue.start_offset(start, next_offset);
        let Some(group) = queue.groups.get(name) else {
            return Outcome::Refused(Code::NoSuchGroup);
        };
        let mut deletion = Deletion::of(queue, DeletionCause::Seek, Some(name));
        deletion.skipped = queue.wanted_below(Some(group), floor);
        let group = queue.groups.get_mut(name).expect("found above");
        let kept = self.bugs.has(Bug::SeekKeepsFailures).then(|| group.retries.split_off(&floor));
        group.seek((&queue.messages, queue.order), floor);
        if let Some(kept) = kept {
            group.retries = kept;
            group.reindex((&queue.messages, queue.order));
        }
        let lag = queue.lag(&queue.groups[name]);
        facts.push(Fact::Revoked { address: address.clone(), group: name.clone() });
        self.sweep(deletion, facts);
        Outcome::Count(lag)
    }

    /// Moves the message at `offset` to `ADDRESS.dlq` of this shard. Its payload stays in place.
    /// `None`: the group does not want it, or it cannot become a dead letter.
    pub(super) fn dead_letter_message(
        &mut self,
        (address, name): (&Address, &GroupName),
        offset: u64,
        (reason, attempts): (&str, u32),
        facts: &mut Vec<Fact>,
    ) -> Option<Excerpt> {
        let queue = self.queues.get_mut(address).filter(|_| has_dead_letters(address))?;
        let is_stored = queue.messages.contains(offset);
        let group = queue.groups.get_mut(name).filter(|group| is_stored && group.wants(offset))?;
        group.dead_lettered += 1;
        self.add_dead_letter((address, name), offset, (reason, attempts), facts);
        let (message, _) = self.settle(address, name, offset).expect("the group wants it");
        self.queues.get_mut(address).expect("found above").raise_floor(name);
        Some(message)
    }

    /// Stores a dead letter of the message at `offset`. The caller has checked that it can have
    /// one.
    pub(super) fn add_dead_letter(
        &mut self,
        (address, name): (&Address, &GroupName),
        offset: u64,
        (reason, attempts): (&str, u32),
        facts: &mut Vec<Fact>,
    ) {
        let queue = &self.queues[address];
        let message = queue.messages.at(offset).into_owned().without_ttl();
        let dead_address = address.dead_letter().expect("the caller has checked it");
        let settings = queue.settings.for_dead_letters();
        let (layout, revision) = ((queue.order, queue.shards), queue.revision);
        self.queues.get_or_create(&dead_address, || {
            Queue::new(dead_address.clone(), layout, settings, revision)
        });
        let (group, origin, reason) = (name.clone(), Offset(offset), reason.to_owned());
        let dead = DeadLetter { group, origin, reason, attempts, at: self.time };
        let next = self.next_offset;
        self.next_offset += 1;
        facts.push(Fact::Ready(dead_address.clone()));
        self.add(dead_address, next, Message { dead: Some(Box::new(dead)), ..message });
    }

    /// Points a message at another copy of its payload in the log, so that the old segment can be
    /// reused. Local.
    pub(crate) fn moved(&mut self, address: &Address, offset: u64, place: Position) {
        let Some(queue) = self.queues.get_mut(address) else { return };
        let old = queue.messages.set_place(offset, place);
        let Some(old) = old.or_else(|| queue.delayed.set_place(offset, place)) else { return };
        self.usages.follow_packing(queue);
        *self.live.entry(place.segment).or_default() += Live::of(&old);
        self.release(old.place.segment, Live::of(&old));
    }

    /// Applies a record of a copied payload. Its message can exist already or belong to an entry
    /// that is applied later. The old position may no longer exist.
    pub(crate) fn relocate(&mut self, address: Address, offset: u64, place: Position) {
        if self.queues.get(&address).is_some_and(|queue| queue.stored(offset).is_some()) {
            self.moved(&address, offset, place);
        } else if offset >= self.next_offset {
            self.relocated.insert((address, offset), place);
        }
    }

    /// Segments with payloads of existing messages, in order.
    pub fn live_segments(&self) -> &BTreeMap<u32, Live> {
        &self.live
    }

    /// Asserts the invariants of the state. Runs where debug assertions are on.
    pub fn check(&self) {
        assert_eq!(
            renumbered(&self.queues),
            self.renumbered,
            "messages with another offset than their first"
        );
        self.queues.values().for_each(|queue| queue.check(self.next_offset));
        self.queues.check();
        assert_eq!(Summary::of(&self.catalog).sums, self.summary.sums, "sums of the catalog");
        let live = live_segments(&self.queues);
        assert_eq!(live, self.live, "bytes counted per segment");
        assert_eq!(Usages::count(&self.queues), self.usages, "usage counted per owner");
    }
}

/// Computes [`State::renumbered`] from the queues.
pub(super) fn renumbered(queues: &Queues) -> BTreeMap<(u64, u64), Address> {
    let of_queue = |queue: &'_ Queue| {
        let moved =
            queue.messages.detailed(0).filter(|(offset, message)| message.accepted_as.0 != *offset);
        let named =
            moved.map(|(offset, message)| ((message.accepted_as.0, offset), queue.address.clone()));
        named.collect::<Vec<_>>()
    };
    queues.values().flat_map(of_queue).collect()
}

/// Reports the deliveries that an event has ended.
fn ended(
    (address, group): (&Address, &GroupName),
    items: Vec<(Excerpt, End)>,
    facts: &mut Vec<Fact>,
) -> Outcome {
    if !items.is_empty() {
        facts.push(Fact::Ended { address: address.clone(), group: group.clone(), items });
    }
    Outcome::Done
}

fn skipped(verdict: Verdict) -> Outcome {
    match verdict {
        Verdict::New => Outcome::Done,
        Verdict::Seen(_) => Outcome::Refused(Code::Exists),
        Verdict::Gap => Outcome::Refused(Code::Gap),
        Verdict::Fenced => Outcome::Refused(Code::Fenced),
        Verdict::NotOpen => Outcome::Refused(Code::NotOpen),
    }
}

fn is_aged(time: WallTime, published_at: WallTime, min_age: Duration) -> bool {
    min_age.is_zero() || time.since(published_at) >= min_age
}

fn extend_runs(runs: &mut Vec<PlacedRun>, placed: Placed) {
    if let Some(run) = runs.last_mut() {
        let next = match run.placed {
            Placed::New(first) => Placed::New(Offset(first.0 + u64::from(run.count))),
            Placed::Seen(Some(first)) => Placed::Seen(Some(Offset(first.0 + u64::from(run.count)))),
            other => other,
        };
        if next == placed {
            run.count += 1;
            return;
        }
    }
    runs.push(PlacedRun { count: 1, placed });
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
