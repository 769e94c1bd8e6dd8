//! Deduplication of published messages: one watermark per lane, kept as long as the shard remembers
//! the lane. A producer has at most one lane for an address in a shard. Lanes move with their
//! address, and end with it.
//!
//! There is no time window. A sequence at or below the watermark is a copy, and one above the next
//! is a gap. A forgotten lane must be opened again. This is durable state: only `apply` changes it,
//! and it is part of every snapshot.
//!
//! Not here: access control and message contents.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound,
    time::Duration,
};

use swarmmq_protocol::{
    codec::record,
    envelope::Batch,
    error::Code,
    id::{Address, LaneId, LaneName, MessageId, Offset, ProducerEpoch, ProducerId, Salt, Sequence},
    limits::{FORGET_AFTER, PRODUCERS_PER_PRINCIPAL_MAX, PRODUCERS_PER_SHARD_MAX, SEQUENCE_MAX},
    time::WallTime,
};

use crate::{outcome::Placed, owner::Owner, share::Share};

/// Runs of recent messages kept per lane, so that a repeated publish gets its offset.
const RUNS_MAX: usize = 32;
/// So many of those can be runs of replacements that came too late.
const LATE_RUNS_MAX: usize = RUNS_MAX / 2;

/// One principal has at most one in this many places of the table.
const PRINCIPAL_PARTS: usize = PRODUCERS_PER_SHARD_MAX / PRODUCERS_PER_PRINCIPAL_MAX;
/// Lanes checked for each new one of a principal at its limit, to find some that have ended.
const LOOKED_AT: usize = 256;
/// Time for which a lane without messages is kept after it was opened.
const EMPTY_KEPT: Duration = Duration::from_secs(1);
/// Time for which a closed lane is kept after its last message. Copies of its messages can still
/// be in flight.
const CLOSED_KEPT: Duration = Duration::from_secs(60);
/// Time for which a silent lane is kept after its last message. Its process has probably ended
/// without closing it.
const SILENT_KEPT: Duration = Duration::from_hours(1);

/// Largest age of a lane that is opened. An older one could have been forgotten already and is
/// refused.
pub const OPEN_AGE_MAX: Duration = Duration::from_secs(FORGET_AFTER.as_secs() / 2);

record! {
    /// A request to open a lane.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Opening {
        /// The lane.
        pub lane: LaneName,
        /// Salt of its session.
        pub salt: Salt,
        /// Sequence of its next message. All below count as seen.
        pub first: Sequence [max SEQUENCE_MAX],
        /// Version of the address by which the client has chosen this shard.
        pub version: u64,
        /// Age of the request. The node with the producer's connection measures it, because clocks
        /// of different machines are never compared.
        pub age: Duration,
        /// Lanes that the shard may remember. The memory of the nodes can lower it.
        pub lanes_max: u32,
    }
}

record! {
    /// Consecutive sequences at consecutive offsets.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct SequenceRun {
        first: Sequence,
        offset: Offset,
        count: u64,
    }
}

record! {
    /// What the shard knows about one lane.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct KnownLane {
        epoch: ProducerEpoch,
        id: LaneId,
        pub(crate) salt: Salt,
        /// Its highest sequence that was stored or skipped.
        pub last: Sequence [max SEQUENCE_MAX],
        seen_at: WallTime,
        pub(crate) is_closed: bool,
        /// Rises with each lane that the shard takes. A move copies lanes in this order.
        serial: u64,
        recent: VecDeque<SequenceRun>,
        /// First and last of the latest sequences that its producer has closed without a message. A
        /// producer has one skip open at a time, so it repeats no earlier one.
        skipped: Option<(Sequence, Sequence)>,
        /// First and last of each run of replacements that came too late. They stay until a skip
        /// shows that the producer has those outcomes.
        late: Vec<(Sequence, Sequence)>,
    }
}

impl KnownLane {
    /// Whether it is the lane `name`, or which of them is the earlier one.
    fn check(&self, name: &LaneName) -> Result<(), Code> {
        match (name.epoch, name.id).cmp(&(self.epoch, self.id)) {
            std::cmp::Ordering::Less => Err(Code::Fenced),
            std::cmp::Ordering::Equal => Ok(()),
            std::cmp::Ordering::Greater => Err(Code::NotOpen),
        }
    }

    fn offset_of(&self, sequence: Sequence) -> Option<Offset> {
        self.recent
            .iter()
            .rev()
            .find(|run| run.first <= sequence && sequence.0 - run.first.0 < run.count)
            .map(|run| Offset(run.offset.0 + (sequence.0 - run.first.0)))
    }

    /// Whether all of `first..=last` is in the latest skip, or came too late.
    fn has_no_message(&self, first: Sequence, last: Sequence) -> bool {
        let mut runs = Vec::from_iter(self.late.iter().chain(&self.skipped));
        runs.sort();
        let pass = |next: u64, (from, to): &&(Sequence, Sequence)| match from.0 <= next {
            true => next.max(to.0 + 1),
            false => next,
        };
        runs.iter().fold(first.0, pass) > last.0
    }

    /// Uses up the next sequence for a replacement that came too late, so that those behind it
    /// are no gaps. Returns false if it cannot remember one more.
    pub(crate) fn take_late(&mut self, sequence: Sequence) -> bool {
        let is_full = self.late.len() == LATE_RUNS_MAX;
        match self.late.last_mut() {
            Some((_, to)) if to.0 + 1 == sequence.0 => *to = sequence,
            _ if is_full => return false,
            _ => self.late.push((sequence, sequence)),
        }
        if self.recent.len() + self.late.len() > RUNS_MAX {
            self.recent.pop_front();
        }
        self.take(sequence, None);
        true
    }

    /// Closes all sequences up to `last` that have no message.
    fn skip_to(&mut self, last: Sequence) {
        if last > self.last {
            let adjacent = self.skipped.filter(|(_, to)| *to == self.last);
            let first = adjacent.map_or(Sequence(self.last.0 + 1), |(first, _)| first);
            (self.skipped, self.last) = (Some((first, last)), last);
        }
    }

    /// Records the next message. `offset`: where it or the message that it duplicates is stored,
    /// unless that is in another shard.
    #[inline]
    pub(crate) fn take(&mut self, sequence: Sequence, offset: Option<Offset>) {
        assert_eq!(sequence.0, self.last.0 + 1, "only the next sequence is new");
        self.last = sequence;
        let Some(offset) = offset else { return };
        if let Some(run) = self.recent.back_mut()
            && run.first.0 + run.count == sequence.0
            && run.offset.0 + run.count == offset.0
        {
            run.count += 1;
            return;
        }
        if self.recent.len() + self.late.len() == RUNS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(SequenceRun { first: sequence, offset, count: 1 });
    }

    /// Whether the lane can be forgotten early. Silence counts only up to `deletion_time`, because
    /// its process may still run.
    ///
    /// No forgotten lane can lead to messages stored twice:
    /// * A client closes a lane only when all its requests have a response.
    /// * A client that opens a lane again begins behind every message that may have been stored,
    ///   and reports the outcome of those as unknown.
    ///
    /// Lanes of named producers stay, because only this table fences their earlier epochs.
    fn has_ended(&self, (time, deletion_time): (WallTime, WallTime)) -> bool {
        let (time, kept) = match () {
            () if self.last == Sequence(0) => (time, EMPTY_KEPT),
            () if self.is_closed => (time, CLOSED_KEPT),
            () => (deletion_time, SILENT_KEPT),
        };
        self.epoch <= ProducerEpoch(1) && time.since(self.seen_at) >= kept
    }
}

/// The place of a lane in the table.
type Slot = (ProducerId, Address);

fn slot_of(name: &LaneName) -> Slot {
    (name.producer, name.address.clone())
}

/// The bound before all lanes of `producer`.
fn start_of(producer: ProducerId) -> (Bound<Slot>, Bound<Slot>) {
    let lowest = Address::parse("-").expect("no valid address sorts before it");
    (Bound::Included((producer, lowest)), Bound::Unbounded)
}

record! {
    /// Every lane that this shard remembers.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Producers {
        /// Lanes by producer and address.
        pub known: BTreeMap<Slot, KnownLane>,
        /// The latest [`KnownLane::serial`].
        serial: u64,
        counts: BTreeMap<Owner, usize> = BTreeMap::new(),
        /// Lanes by [`expiry_of`] their last activity.
        expiries: BTreeSet<(WallTime, Slot)> = BTreeSet::new(),
        /// The producers of each address, by serial.
        by_address: BTreeMap<(Address, u64), ProducerId> = BTreeMap::new(),
    }
    restore |producers| {
        let known = std::mem::take(&mut producers.known);
        known.into_iter().for_each(|(slot, lane)| producers.index(slot, lane));
    };
}

/// When a lane is forgotten that is silent since `seen_at`. Whole seconds, so that a busy lane
/// moves in [`Producers::expiries`] once a second and not with every message.
fn expiry_of(seen_at: WallTime) -> WallTime {
    WallTime(seen_at.0 / 1000 * 1000).plus(FORGET_AFTER + Duration::from_secs(1))
}

fn see(lane: &mut KnownLane, slot: &Slot, time: WallTime, all: &mut BTreeSet<(WallTime, Slot)>) {
    if time.0 / 1000 != lane.seen_at.0 / 1000 {
        all.remove(&(expiry_of(lane.seen_at), slot.clone()));
        all.insert((expiry_of(time), slot.clone()));
    }
    lane.seen_at = time;
}

impl Producers {
    fn insert(&mut self, slot: Slot, lane: KnownLane) {
        self.remove(&slot);
        self.serial += 1;
        self.index(slot, KnownLane { serial: self.serial, ..lane });
    }

    fn index(&mut self, slot: Slot, lane: KnownLane) {
        *self.counts.entry(Owner::of(slot.0)).or_default() += 1;
        self.expiries.insert((expiry_of(lane.seen_at), slot.clone()));
        self.by_address.insert((slot.1.clone(), lane.serial), slot.0);
        self.known.insert(slot, lane);
    }

    fn remove(&mut self, slot: &Slot) {
        let Some(lane) = self.known.remove(slot) else { return };
        self.expiries.remove(&(expiry_of(lane.seen_at), slot.clone()));
        self.by_address.remove(&(slot.1.clone(), lane.serial));
        let count = self.counts.get_mut(&Owner::of(slot.0)).expect("every lane is counted");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&Owner::of(slot.0));
        }
    }

    fn get(&self, name: &LaneName) -> Option<&KnownLane> {
        self.known.get(&slot_of(name)).filter(|known| known.check(name).is_ok())
    }

    /// The lane `name`, which is heard of at `time`.
    ///
    /// * [`Code::Fenced`]: a later epoch or lane has taken its place.
    /// * [`Code::NotOpen`]: it was not opened, or is forgotten.
    pub(crate) fn visit(
        &mut self,
        time: WallTime,
        name: &LaneName,
    ) -> Result<&mut KnownLane, Code> {
        let slot = slot_of(name);
        let known = self.known.get_mut(&slot).ok_or(Code::NotOpen)?;
        known.check(name)?;
        see(known, &slot, time, &mut self.expiries);
        Ok(known)
    }

    /// The results of those first messages of `batch` whose sequences are used up:
    /// [`Placed::Seen`] or [`Placed::Late`].
    pub(crate) fn seen(&self, batch: &Batch) -> impl Iterator<Item = Placed> {
        self.get(batch.lane()).into_iter().flat_map(|known| {
            let sequences = batch.id().sequence.0..=known.last.min(batch.last_sequence()).0;
            sequences.map(Sequence).map(|sequence| {
                match known.late.iter().any(|(from, to)| (*from..=*to).contains(&sequence)) {
                    true => Placed::Late,
                    false => Placed::Seen(known.offset_of(sequence)),
                }
            })
        })
    }

    /// Highest sequence that was stored or skipped in a lane. `None`: the shard does not know it.
    pub fn last(&self, name: &LaneName) -> Option<Sequence> {
        self.get(name).map(|known| known.last)
    }

    /// The address of `id` and the offset at which it was accepted, if its lane still tells. Cost:
    /// O(lanes of its producer).
    pub(crate) fn offset_of(&self, id: MessageId) -> Option<(&Address, Offset)> {
        let own = self.known.range(start_of(id.producer)).take_while(|(it, _)| it.0 == id.producer);
        let ((_, address), known) =
            { own }.find(|(_, it)| (it.epoch, it.id) == (id.epoch, id.lane))?;
        Some((address, known.offset_of(id.sequence)?))
    }

    /// The address of the lane of `id`. Cost: O(lanes of its producer).
    pub(crate) fn address_of(&self, id: MessageId) -> Option<&Address> {
        let own = self.known.range(start_of(id.producer)).take_while(|(it, _)| it.0 == id.producer);
        { own }.find(|(_, it)| (it.epoch, it.id) == (id.epoch, id.lane)).map(|((_, of), _)| of)
    }

    /// Opens a lane. Succeeds too if it is open already.
    ///
    /// * `times`: the time of the shard, and that up to which deletions may act.
    /// * [`Code::StaleSession`]: the request is too old, or a later epoch or lane is known.
    /// * [`Code::TooManyProducers`]: the principal has its share of the table.
    pub(crate) fn open(
        &mut self,
        times: (WallTime, WallTime),
        opening: &Opening,
    ) -> Result<(), Code> {
        let Opening { lane: ref name, salt, first, age, lanes_max, .. } = *opening;
        let (slot, before) = (slot_of(name), Sequence(first.0.saturating_sub(1)));
        if let Some(known) = self.known.get_mut(&slot) {
            let is_of_other_session = known.epoch == name.epoch && known.salt != salt;
            match known.check(name) {
                Ok(()) if !is_of_other_session && !known.is_closed => {
                    known.skip_to(before);
                    return Ok(());
                }
                Err(Code::NotOpen) if !is_of_other_session => {}
                _ => return Err(Code::StaleSession),
            }
        }
        if age > OPEN_AGE_MAX {
            return Err(Code::StaleSession);
        }
        if !self.known.contains_key(&slot) && !self.find_place(times, slot.0, lanes_max as usize) {
            return Err(Code::TooManyProducers);
        }
        let lane = KnownLane {
            epoch: name.epoch,
            id: name.id,
            salt,
            last: before,
            seen_at: times.0,
            is_closed: false,
            serial: 0,
            recent: VecDeque::new(),
            skipped: None,
            late: Vec::new(),
        };
        self.insert(slot, lane);
        Ok(())
    }

    /// Closes `first..=last` without messages, so that copies of them count as seen. Repeating a
    /// skip is harmless.
    ///
    /// [`Code::Exists`]: a message was stored with one of these sequences. None is closed.
    pub(crate) fn skip(
        &mut self,
        time: WallTime,
        name: &LaneName,
        first: Sequence,
        last: Sequence,
    ) -> Result<(), Code> {
        let known = self.visit(time, name)?;
        // At or below the watermark every sequence was either taken or skipped.
        if first <= known.last && !known.has_no_message(first, last.min(known.last)) {
            Err(Code::Exists)
        } else if known.is_closed && known.last < last {
            Err(Code::Fenced)
        } else if first.0 > known.last.0 + 1 {
            Err(Code::Gap)
        } else {
            known.skip_to(last);
            known.skipped = match known.skipped {
                Some((from, to)) if to >= last && from <= last => Some((from.min(first), to)),
                Some((from, _)) if from > last => known.skipped,
                _ => Some((first, last)),
            };
            // A producer skips only when it has the outcomes of all earlier messages.
            known.late.retain(|(_, to)| *to >= first);
            Ok(())
        }
    }

    /// Takes `first..=last` for messages that are stored under other sequences. It fails as
    /// [`Producers::skip`] does.
    pub(crate) fn take_duplicates(
        &mut self,
        time: WallTime,
        name: &LaneName,
        first: Sequence,
        last: Sequence,
    ) -> Result<(), Code> {
        let known = self.visit(time, name)?;
        let before = (known.skipped, known.late.clone());
        self.skip(time, name, first, last)?;
        let known = self.visit(time, name)?;
        (known.skipped, known.late) = before;
        Ok(())
    }

    /// Closes a lane. Its watermark is kept until it is forgotten, so that late copies are still
    /// recognised.
    pub(crate) fn close(&mut self, name: &LaneName) {
        let known = self.known.get_mut(&slot_of(name));
        if let Some(known) = known.filter(|known| known.check(name).is_ok()) {
            (known.is_closed, known.recent, known.skipped) = (true, [].into(), None);
            known.late = Vec::new();
        }
    }

    /// The lanes of `address` from this serial on, as another shard takes them, with their serials.
    pub(crate) fn of_address(
        &self,
        address: &Address,
        serial: u64,
    ) -> impl Iterator<Item = (u64, ProducerId, KnownLane)> {
        let all = self.by_address.range((address.clone(), serial)..=(address.clone(), u64::MAX));
        all.map(|((address, serial), producer)| {
            let known = &self.known[&(*producer, address.clone())];
            // Offsets mean nothing there.
            (*serial, *producer, KnownLane { recent: VecDeque::new(), ..known.clone() })
        })
    }

    /// Takes a lane of an address that moves here at `time`.
    pub(crate) fn adopt(&mut self, time: WallTime, slot: Slot, lane: KnownLane) {
        self.insert(slot, KnownLane { seen_at: time, ..lane });
    }

    /// Forgets the lanes of `address`. Cost: O(these).
    pub(crate) fn remove_address(&mut self, address: &Address) {
        let all = self.by_address.range((address.clone(), 0)..=(address.clone(), u64::MAX));
        for producer in Vec::from_iter(all.map(|(_, producer)| *producer)) {
            self.remove(&(producer, address.clone()));
        }
    }

    /// Follows a step of the time: `change` moves the time at which each lane was last heard.
    pub(crate) fn move_times(&mut self, change: impl Fn(&mut WallTime)) {
        for (slot, known) in &mut self.known {
            let mut seen_at = known.seen_at;
            change(&mut seen_at);
            see(known, slot, seen_at, &mut self.expiries);
        }
    }

    /// The earliest time at which [`Producers::forget`] forgets a lane.
    pub fn next_expiry(&self) -> Option<WallTime> {
        self.expiries.first().map(|(at, _)| *at)
    }

    /// Forgets lanes that were silent for [`FORGET_AFTER`]. Cost: O(forgotten lanes).
    pub(crate) fn forget(&mut self, time: WallTime) {
        while let Some((_, slot)) = self.expiries.first().filter(|(at, _)| *at <= time).cloned() {
            self.remove(&slot);
        }
    }

    /// The lanes of `owner` that cannot be forgotten early at `times`, and how many it can have in
    /// a table of `max` places. `None`: all its lanes are less than three quarters of that. Cost:
    /// O(its lanes) beyond three quarters.
    pub fn crowded(&self, times: (WallTime, WallTime), owner: Owner, max: usize) -> Option<Share> {
        let own = *self.counts.get(&owner)?;
        let most = (max / PRINCIPAL_PARTS).min(max.saturating_sub(self.known.len() - own) / 2);
        let share = |used: usize| Share { max: most as u64, used: used as u64, own: None };
        share(own).is_nearly_used().then(|| {
            let its = self.known.range(start_of(owner.first_producer())).take(own);
            share(its.filter(|(_, known)| !known.has_ended(times)).count())
        })
    }

    /// Finds a place for a new lane in a table of `max` places. Returns whether there is one.
    ///
    /// A principal that has its share frees a place with its own ended lanes. Of other principals
    /// only closed lanes can go, which their clients never use again.
    ///
    /// A search covers only a few lanes, starting at a place that the producer's id gives. Ids are
    /// random, and a principal that opens thousands of lanes must not make each of them expensive.
    fn find_place(
        &mut self,
        times: (WallTime, WallTime),
        newcomer: ProducerId,
        max: usize,
    ) -> bool {
        let owner = Owner::of(newcomer);
        let own = self.counts.get(&owner).copied().unwrap_or_default();
        let is_greedy = own >= max / PRINCIPAL_PARTS;
        let share = Share { max: max as u64, used: self.known.len() as u64, own: Some(own as u64) };
        if !is_greedy && share.has_capacity() {
            return true;
        }
        let (_, deletion_time) = times;
        if self.next_expiry().is_some_and(|at| at <= deletion_time) {
            self.forget(deletion_time);
            return self.find_place(times, newcomer, max);
        }
        let from = |producer| self.known.range(start_of(producer));
        let later = from(newcomer).take_while(|(slot, _)| Owner::of(slot.0) == owner);
        let own = later.chain(from(owner.first_producer())).take(own.min(LOOKED_AT));
        let all = from(ProducerId(newcomer.0.reverse_bits())).chain(&self.known);
        let closed =
            all.take(if is_greedy { 0 } else { LOOKED_AT }).filter(|(_, known)| known.is_closed);
        let ended = own.chain(closed).filter(|(_, known)| known.has_ended(times));
        let ended: Vec<Slot> = ended.map(|(slot, _)| slot.clone()).collect();
        ended.iter().for_each(|slot| self.remove(slot));
        !ended.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{
        codec::Field,
        envelope::{RowHeader, samples},
        mac::OWNER_SHIFT,
    };

    use super::*;

    const T: WallTime = WallTime(1_000_000_000);
    const FULL: Result<(), Code> = Err(Code::TooManyProducers);
    const STALE: Result<(), Code> = Err(Code::StaleSession);

    fn lane() -> LaneName {
        of(0, 7)
    }

    fn of(principal: u128, number: usize) -> LaneName {
        samples::lane(principal << OWNER_SHIFT | number as u128, "a")
    }

    fn named(lane: LaneName) -> LaneName {
        LaneName { epoch: ProducerEpoch(2), ..lane }
    }

    fn opening(lane: LaneName) -> Opening {
        let (salt, lanes_max) = (Salt([1; 32]), PRODUCERS_PER_SHARD_MAX as u32);
        Opening { lane, salt, first: Sequence(1), version: 1, age: Duration::ZERO, lanes_max }
    }

    fn opened() -> Producers {
        let mut producers = Producers::default();
        producers.opens(T, lane()).unwrap();
        producers
    }

    impl Producers {
        fn opens(&mut self, time: WallTime, lane: LaneName) -> Result<(), Code> {
            self.open((time, time), &opening(lane))
        }

        fn takes(&mut self, lane: &LaneName, sequence: u64, offset: u64) {
            self.visit(T, lane).unwrap().take(Sequence(sequence), Some(Offset(offset)));
        }

        fn skips(&mut self, first: u64, last: u64) -> Result<(), Code> {
            self.skip(T, &lane(), Sequence(first), Sequence(last))
        }

        fn watermark(&self, lane: &LaneName) -> Result<u64, Code> {
            self.clone().visit(T, lane).map(|known| known.last.0)
        }

        /// The offset that a copy of this message is told. `None`: it is no copy.
        fn copy_of(&self, sequence: u64) -> Option<Option<u64>> {
            let header = RowHeader::plain(Sequence(sequence), T);
            let seen = self.seen(&samples::batch(samples::head(lane()), [header], 0)).next();
            let offset = self.offset_of(lane().message(Sequence(sequence))).map(|it| it.1);
            assert!(seen.is_none_or(|seen| seen == Placed::Seen(offset)), "{seen:?}");
            seen.map(|_| offset.map(|it| it.0))
        }
    }

    #[test]
    fn late_replacements_are_remembered_until_a_later_skip_and_can_be_skipped() {
        let mut producers = opened();
        let is_late = |producers: &Producers, sequence| {
            let header = RowHeader::plain(Sequence(sequence), T);
            let copy = samples::batch(samples::head(lane()), [header], 0);
            producers.seen(&copy).eq([Placed::Late])
        };
        let next = 2 * LATE_RUNS_MAX as u64 + 1;
        for sequence in (1..next).step_by(2) {
            assert!(producers.visit(T, &lane()).unwrap().take_late(Sequence(sequence)));
            producers.takes(&lane(), sequence + 1, sequence);
        }
        assert!(!producers.visit(T, &lane()).unwrap().take_late(Sequence(next)));
        assert!(is_late(&producers, 1) && !is_late(&producers, 2));
        assert_eq!(producers.skips(3, 4), Err(Code::Exists));
        assert_eq!([producers.skips(3, 3), producers.skips(3, 3)], [Ok(()); 2]);
        assert!(is_late(&producers, 5));
        assert!(producers.visit(T, &lane()).unwrap().take_late(Sequence(next)));
        assert_eq!([0; 2].map(|_| producers.skips(next, next + 2)), [Ok(()); 2]);
    }

    #[test]
    fn a_sequence_is_new_once_and_seen_afterwards() {
        let mut producers = opened();
        assert_eq!(producers.copy_of(1), None);
        producers.takes(&lane(), 1, 10);
        assert_eq!([1, 2].map(|it| producers.copy_of(it)), [Some(Some(10)), None]);
    }

    #[test]
    fn a_later_epoch_or_lane_fences_the_earlier_one_for_its_address() {
        for later in [named(lane()), LaneName { id: LaneId(2), ..lane() }] {
            let (mut producers, other) =
                (opened(), LaneName { id: LaneId(1), ..samples::lane(7, "b") });
            producers.opens(T, other.clone()).unwrap();
            producers.takes(&lane(), 1, 0);
            assert_eq!(producers.watermark(&later), Err(Code::NotOpen));
            producers.opens(T, later.clone()).unwrap();
            let watermarks = [lane(), later, other].map(|it| producers.watermark(&it));
            assert_eq!(watermarks, [Err(Code::Fenced), Ok(0), Ok(0)]);
            assert_eq!(producers.opens(T, lane()), STALE);
        }
    }

    #[test]
    fn opening_a_lane_again_never_lowers_its_watermark() {
        let mut producers = opened();
        producers.takes(&lane(), 1, 0);
        for (first, watermark) in [(1, 1), (5, 4), (2, 4)] {
            producers.open((T, T), &Opening { first: Sequence(first), ..opening(lane()) }).unwrap();
            assert_eq!(producers.watermark(&lane()), Ok(watermark));
        }
        let clone = Opening { salt: Salt([9; 32]), ..opening(lane()) };
        assert_eq!(producers.open((T, T), &clone), STALE, "same epoch, other salt");
    }

    #[test]
    fn a_forgotten_lane_is_not_opened_by_a_late_copy_of_its_request() {
        let mut producers = opened();
        producers.takes(&lane(), 1, 0);
        let late = T.plus(FORGET_AFTER + Duration::from_secs(1));
        producers.forget(late);
        assert_eq!(producers.watermark(&lane()), Err(Code::NotOpen));
        let age = OPEN_AGE_MAX + Duration::from_secs(1);
        assert_eq!(producers.open((late, late), &Opening { age, ..opening(lane()) }), STALE);
    }

    #[test]
    fn a_principal_at_its_limit_blocks_no_others_and_reuses_its_ended_lanes() {
        let mut producers = Producers::default();
        for n in 0..PRODUCERS_PER_PRINCIPAL_MAX {
            producers.opens(T, of(1, n)).unwrap();
            producers.takes(&of(1, n), 1, n as u64);
        }
        let [another, newcomer] = [0, 1].map(|n| move || of(1, PRODUCERS_PER_PRINCIPAL_MAX + n));
        assert_eq!(producers.opens(T, newcomer()), FULL);
        assert_eq!(producers.opens(T, of(2, 0)), Ok(()), "others are not affected");
        assert_eq!(producers.opens(T, of(1, 7)), Ok(()), "nor are lanes that are open");

        producers.close(&of(1, 0));
        assert_eq!(producers.opens(T, newcomer()), FULL);
        let later = T.plus(CLOSED_KEPT);
        assert_eq!(producers.opens(later, newcomer()), Ok(()));
        assert_eq!(producers.watermark(&of(1, 0)), Err(Code::NotOpen));
        assert_eq!(producers.opens(later, another()), FULL);
        assert_eq!(producers.opens(later.plus(EMPTY_KEPT), another()), Ok(()));
        assert_eq!(producers.watermark(&newcomer()), Err(Code::NotOpen));
        assert_eq!(Producers::from_bytes(producers.to_bytes()), Ok(producers));
    }

    #[test]
    fn the_epoch_of_a_named_producer_is_not_forgotten_early() {
        let mut producers = Producers::default();
        for n in 0..PRODUCERS_PER_PRINCIPAL_MAX {
            producers.opens(T, named(of(0, n))).unwrap();
        }
        assert_eq!(producers.opens(T.plus(SILENT_KEPT), of(0, u32::MAX as usize)), FULL);
    }

    #[test]
    fn in_a_full_table_only_closed_lanes_without_an_earlier_epoch_give_way_to_others() {
        let open = |producers: &mut Producers, time, lane| {
            producers.open((time, time), &Opening { lanes_max: 10, ..opening(lane) })
        };
        let mut producers = Producers::default();
        for lane in (0..10).map(|it| if it == 3 { named(of(it, 0)) } else { of(it, 0) }) {
            open(&mut producers, T, lane).unwrap();
        }
        let later = T.plus(SILENT_KEPT);
        producers.close(&named(of(3, 0)));
        assert_eq!(open(&mut producers, later, of(10, 0)), FULL);
        producers.close(&of(7, 0));
        assert_eq!(open(&mut producers, later, of(10, 0)), Ok(()));
        assert_eq!(producers.watermark(&of(7, 0)), Err(Code::NotOpen));
        assert_eq!(producers.watermark(&of(3, 0)), Err(Code::Fenced));
        let late = producers.next_expiry().unwrap();
        assert_eq!(open(&mut producers, late, of(11, 0)), Ok(()), "the silent are forgotten");
        assert_eq!(producers.known.len(), 2);
    }

    #[test]
    fn five_greedy_principals_leave_capacity_for_another() {
        let mut producers = Producers::default();
        let taken = [1, 2, 3, 4, 5, 6].map(|principal| {
            let lane = |n| Opening { lanes_max: 100, ..opening(of(principal, n)) };
            (0..).take_while(|n| producers.open((T, T), &lane(*n)).is_ok()).count()
        });
        assert_eq!(taken, [20, 20, 20, 20, 10, 5]);
    }

    #[test]
    fn a_skip_closes_sequences_for_good_and_can_be_repeated_and_extended() {
        let mut producers = opened();
        assert_eq!(producers.skips(1, 3), Ok(()));
        assert_eq!([2, 4].map(|it| producers.copy_of(it)), [Some(None), None]);
        assert_eq!(producers.skips(5, 5), Err(Code::Gap));
        assert_eq!([producers.skips(1, 3), producers.skips(2, 5)], [Ok(()), Ok(())]);
        assert_eq!(producers.get(&lane()).unwrap().skipped, Some((Sequence(1), Sequence(5))));
    }

    #[test]
    fn a_skip_of_a_stored_message_changes_nothing() {
        let mut producers = opened();
        producers.takes(&lane(), 1, 9);
        let before = producers.clone();
        assert_eq!(producers.skips(1, 4), Err(Code::Exists));
        assert_eq!(producers, before);
        producers.skips(2, 2).unwrap();
        producers.takes(&lane(), 3, 10);
        assert_eq!([producers.skips(2, 3), producers.skips(2, 2)], [Err(Code::Exists), Ok(())]);
    }

    #[test]
    fn only_a_later_skip_of_its_producer_makes_a_lane_forget_one() {
        let mut producers = opened();
        producers.skips(1, 1).unwrap();
        producers.takes(&lane(), 2, 0);
        producers.take_duplicates(T, &lane(), Sequence(3), Sequence(3)).unwrap();
        assert_eq!([producers.skips(1, 1), producers.skips(3, 3)], [Ok(()), Err(Code::Exists)]);
        assert_eq!([producers.skips(4, 4), producers.skips(1, 1)], [Ok(()), Err(Code::Exists)]);
    }

    #[test]
    fn a_closed_lane_knows_its_copies_and_cannot_be_reopened() {
        let mut producers = opened();
        producers.takes(&lane(), 1, 0);
        producers.close(&lane());
        assert_eq!(producers.copy_of(1), Some(None));
        assert_eq!(producers.skips(2, 2), Err(Code::Fenced));
        assert_eq!(producers.opens(T, lane()), STALE);
    }

    #[test]
    fn offsets_of_recent_messages_are_kept_in_runs() {
        let mut producers = opened();
        for n in 1..=100 {
            producers.takes(&lane(), n, if n <= 50 { n } else { n + 5 });
        }
        assert_eq!(producers.get(&lane()).unwrap().recent.len(), 2);
        assert_eq!([50, 51].map(|it| producers.copy_of(it)), [Some(Some(50)), Some(Some(56))]);
    }

    #[test]
    fn a_full_table_forgets_no_silent_producer_for_a_downtime_that_is_in_doubt() {
        let only = |lane| Opening { lanes_max: PRINCIPAL_PARTS as u32, ..opening(lane) };
        let mut producers = Producers::default();
        producers.open((T, T), &only(lane())).unwrap();
        producers.takes(&lane(), 1, 0);
        let late = T.plus(2 * FORGET_AFTER);
        assert_eq!(producers.open((late, T), &only(of(0, 8))), FULL);
        assert_eq!(producers.open((late, late), &only(of(0, 8))), Ok(()));
    }
}
