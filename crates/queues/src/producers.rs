//! Deduplication of published messages: one watermark per producer, kept as long as the shard
//! remembers the producer.
//!
//! There is no time window. A sequence at or below the watermark is a copy, and one above the next
//! is a gap. A forgotten producer must open a new session. This is durable state: only `apply`
//! changes it, and it is part of every snapshot.
//!
//! Not here: access control and message contents.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use swarmmq_codec::record;
use swarmmq_protocol::{
    error::Code,
    id::{Offset, ProducerEpoch, ProducerId, Salt, Sequence},
    limits::{FORGET_AFTER, PRODUCERS_PER_PRINCIPAL_MAX, PRODUCERS_PER_SHARD_MAX},
    mac::OWNER_SHIFT,
    time::WallTime,
};

use crate::{owner::Owner, share::Share};

/// Runs of recent messages kept per producer, so that a repeated publish gets its offset.
const RUNS_MAX: usize = 32;
/// Ranges of skipped sequences kept per producer: far more than a window of unconfirmed messages
/// can hold. Older ones count as taken, so a skip that is repeated later than that is refused.
const SKIPPED_MAX: usize = 1024;

/// One principal has at most one in this many places of the table.
const PRINCIPAL_PARTS: usize = PRODUCERS_PER_SHARD_MAX / PRODUCERS_PER_PRINCIPAL_MAX;
/// Sessions checked for each new one of a principal at its limit, to find some that have ended.
const LOOKED_AT: usize = 256;
/// Time for which a session without messages is kept after it was opened.
const EMPTY_KEPT: Duration = Duration::from_secs(1);
/// Time for which a closed session is kept after its last message. Copies of its messages can still
/// be in flight.
const CLOSED_KEPT: Duration = Duration::from_secs(60);
/// Time for which a silent session is kept after its last message. Its process has probably ended
/// without closing it.
const SILENT_KEPT: Duration = Duration::from_secs(3600);

/// Largest age of a session that is opened. An older one could have been forgotten already and is
/// refused.
pub const OPEN_AGE_MAX: Duration = Duration::from_secs(FORGET_AFTER.as_secs() / 2);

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
    /// What the shard knows about one producer.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Producer {
        pub(crate) epoch: ProducerEpoch,
        pub(crate) salt: Salt,
        /// Its highest sequence that was stored or skipped.
        pub last: Sequence,
        pub(crate) seen_at: WallTime,
        pub(crate) closed: bool,
        pub(crate) recent: VecDeque<SequenceRun>,
        /// Sequences closed without a message: first and last of each range, in order and not
        /// adjacent.
        pub(crate) skipped: VecDeque<(Sequence, Sequence)>,
    }
}

impl Producer {
    fn offset_of(&self, sequence: Sequence) -> Option<Offset> {
        self.recent
            .iter()
            .rev()
            .find(|run| run.first <= sequence && sequence.0 - run.first.0 < run.count)
            .map(|run| Offset(run.offset.0 + (sequence.0 - run.first.0)))
    }

    /// Whether all of `first..=last` was skipped. Adjacent ranges are merged, so one range must
    /// contain it.
    fn was_skipped(&self, first: Sequence, last: Sequence) -> bool {
        self.skipped.iter().rev().any(|(from, to)| *from <= first && last <= *to)
    }

    fn remember_skipped(&mut self, first: Sequence, last: Sequence) {
        if let Some((_, to)) = self.skipped.back_mut()
            && to.0 + 1 == first.0
        {
            *to = last;
            return;
        }
        if self.skipped.len() == SKIPPED_MAX {
            self.skipped.pop_front();
        }
        self.skipped.push_back((first, last));
    }

    fn remember(&mut self, sequence: Sequence, offset: Offset) {
        if let Some(run) = self.recent.back_mut()
            && run.first.0 + run.count == sequence.0
            && run.offset.0 + run.count == offset.0
        {
            run.count += 1;
            return;
        }
        if self.recent.len() == RUNS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(SequenceRun { first: sequence, offset, count: 1 });
    }
}

/// Meaning of a message's producer, epoch and sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The next sequence: accept it.
    New,
    /// A copy of a stored or skipped message. Holds its offset if that is still known.
    Seen(Option<Offset>),
    /// An earlier sequence is missing. Nothing changes.
    Gap,
    /// The session is closed or a later epoch has fenced it. Nothing changes.
    Fenced,
    /// No session is open; it may have been forgotten. Nothing changes.
    NotOpen,
}

/// Why a session was not opened. Nothing changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenRefusal {
    /// Created too long ago, or its epoch is not above the known one. Blame: client, or a replay.
    Stale,
    /// The principal has its share of the table. Blame: client, which opens more sessions than it
    /// closes.
    PrincipalFull,
}

impl OpenRefusal {
    /// Error code for the client.
    pub fn code(self) -> Code {
        match self {
            Self::Stale => Code::StaleSession,
            Self::PrincipalFull => Code::TooManyProducers,
        }
    }
}

record! {
    /// Every producer that this shard remembers.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Producers {
        /// Producers by id.
        pub known: BTreeMap<ProducerId, Producer>,
        counts: BTreeMap<Owner, usize> = BTreeMap::new(),
        /// Producers by [`expiry_of`] their last activity.
        expiries: BTreeSet<(WallTime, ProducerId)> = BTreeSet::new(),
    }
    restore |producers| *producers = Self::of(std::mem::take(&mut producers.known));
}

/// When a producer is forgotten that is silent since `seen_at`. Whole seconds, so that a busy
/// producer moves in [`Producers::expiries`] once a second and not with every message.
fn expiry_of(seen_at: WallTime) -> WallTime {
    WallTime(seen_at.0 / 1000 * 1000).plus(FORGET_AFTER + Duration::from_secs(1))
}

impl Producer {
    fn see(
        &mut self,
        id: ProducerId,
        time: WallTime,
        expiries: &mut BTreeSet<(WallTime, ProducerId)>,
    ) {
        if time.0 / 1000 != self.seen_at.0 / 1000 {
            expiries.remove(&(expiry_of(self.seen_at), id));
            expiries.insert((expiry_of(time), id));
        }
        self.seen_at = time;
    }

    /// Whether the session can be forgotten early. Silence counts only up to `deletion_time`,
    /// because its process may still run.
    ///
    /// No forgotten session can lead to messages stored twice:
    /// * A session without messages has nothing to repeat.
    /// * A client closes a session only when all its requests have a response.
    /// * A client whose session was forgotten after it had stored messages does not open it again.
    ///   It starts another and reports the outcome of unconfirmed messages as unknown.
    ///
    /// Sessions of named producers stay, because only this table fences their earlier epochs.
    fn has_ended(&self, (time, deletion_time): (WallTime, WallTime)) -> bool {
        let (time, kept) = match () {
            () if self.last == Sequence(0) => (time, EMPTY_KEPT),
            () if self.closed => (time, CLOSED_KEPT),
            () => (deletion_time, SILENT_KEPT),
        };
        self.epoch <= ProducerEpoch(1) && time.since(self.seen_at) >= kept
    }
}

impl Producers {
    /// Builds the table from the producers in a snapshot.
    pub fn of(known: BTreeMap<ProducerId, Producer>) -> Self {
        let mut producers = Self::default();
        known.into_iter().for_each(|(id, producer)| producers.insert(id, producer));
        producers
    }

    fn insert(&mut self, id: ProducerId, producer: Producer) {
        self.remove(id);
        *self.counts.entry(Owner::of(id)).or_default() += 1;
        self.expiries.insert((expiry_of(producer.seen_at), id));
        self.known.insert(id, producer);
    }

    fn remove(&mut self, id: ProducerId) {
        let Some(producer) = self.known.remove(&id) else { return };
        self.expiries.remove(&(expiry_of(producer.seen_at), id));
        let count = self.counts.get_mut(&Owner::of(id)).expect("every producer is counted");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&Owner::of(id));
        }
    }

    /// Checks a sequence without changing anything.
    pub fn classify(
        &self,
        producer: ProducerId,
        epoch: ProducerEpoch,
        sequence: Sequence,
    ) -> Verdict {
        let Some(known) = self.known.get(&producer) else { return Verdict::NotOpen };
        if epoch < known.epoch {
            return Verdict::Fenced;
        }
        if epoch > known.epoch {
            return Verdict::NotOpen;
        }
        if sequence <= known.last {
            return Verdict::Seen(known.offset_of(sequence));
        }
        if known.closed {
            return Verdict::Fenced;
        }
        if sequence.0 == known.last.0 + 1 { Verdict::New } else { Verdict::Gap }
    }

    /// Whether `salt` is that of the known session. The message key is derived from it, so it must
    /// match.
    pub fn salt_matches(&self, producer: ProducerId, salt: &Salt) -> bool {
        self.known.get(&producer).is_some_and(|known| known.salt == *salt)
    }

    /// Highest sequence taken in an open session; `None` if there is no such session.
    pub fn last(&self, producer: ProducerId, epoch: ProducerEpoch) -> Option<Sequence> {
        self.known
            .get(&producer)
            .filter(|known| known.epoch == epoch && !known.closed)
            .map(|known| known.last)
    }

    /// Opens a session. Succeeds too if it is open already.
    ///
    /// * `times`: the time of the shard, and that up to which deletions may act.
    /// * `max`: size of the table.
    pub(crate) fn open(
        &mut self,
        times: (WallTime, WallTime),
        (producer, epoch, salt): (ProducerId, ProducerEpoch, Salt),
        age: Duration,
        max: usize,
    ) -> Result<(), OpenRefusal> {
        if let Some(known) = self.known.get(&producer) {
            if known.epoch == epoch && known.salt == salt && !known.closed {
                return Ok(());
            }
            if epoch <= known.epoch {
                return Err(OpenRefusal::Stale);
            }
        }
        if age > OPEN_AGE_MAX {
            return Err(OpenRefusal::Stale);
        }
        if !self.known.contains_key(&producer) && !self.find_place(times, producer, max) {
            return Err(OpenRefusal::PrincipalFull);
        }
        self.insert(
            producer,
            Producer {
                epoch,
                salt,
                last: Sequence(0),
                seen_at: times.0,
                closed: false,
                recent: VecDeque::new(),
                skipped: VecDeque::new(),
            },
        );
        Ok(())
    }

    /// Records a message that [`Producers::classify`] has found to be new. `offset`: where it
    /// or the message that it duplicates is stored, unless that is in another shard.
    pub(crate) fn take(
        &mut self,
        time: WallTime,
        producer: ProducerId,
        sequence: Sequence,
        offset: impl Into<Option<Offset>>,
    ) {
        let known = self.known.get_mut(&producer).expect("checked new, so a session is open");
        debug_assert_eq!(sequence.0, known.last.0 + 1, "only the next sequence is new");
        known.last = sequence;
        known.see(producer, time, &mut self.expiries);
        offset.into().into_iter().for_each(|offset| known.remember(sequence, offset));
    }

    /// Closes `first..=last` without messages, so that copies of them count as seen.
    ///
    /// Closes none of them if a message was stored with one of these sequences. Repeating a skip is
    /// harmless.
    pub(crate) fn skip(
        &mut self,
        time: WallTime,
        producer: ProducerId,
        epoch: ProducerEpoch,
        first: Sequence,
        last: Sequence,
    ) -> Verdict {
        let verdict = self.classify(producer, epoch, first);
        if !matches!(verdict, Verdict::New | Verdict::Seen(_)) {
            return verdict;
        }
        let known = self.known.get_mut(&producer).expect("classified as known above");
        let fresh = if verdict == Verdict::New { first } else { Sequence(known.last.0 + 1) };
        // At or below the watermark every sequence was either taken or skipped.
        if first < fresh && !known.was_skipped(first, last.min(known.last)) {
            return verdict;
        }
        if known.closed && fresh <= last {
            return Verdict::Fenced;
        }
        known.see(producer, time, &mut self.expiries);
        if fresh <= last {
            known.remember_skipped(fresh, last);
            known.last = last;
        }
        Verdict::New
    }

    /// Closes a session. Its watermark is kept until the producer is forgotten, so that late copies
    /// are still recognised.
    pub(crate) fn close(&mut self, producer: ProducerId, epoch: ProducerEpoch) {
        if let Some(known) = self.known.get_mut(&producer)
            && known.epoch == epoch
        {
            known.closed = true;
            known.recent = VecDeque::new();
            known.skipped = VecDeque::new();
        }
    }

    /// Follows a step of the time: `change` moves the time at which each producer was last heard.
    pub(crate) fn move_times(&mut self, change: impl Fn(&mut WallTime)) {
        for (id, known) in &mut self.known {
            let mut seen_at = known.seen_at;
            change(&mut seen_at);
            known.see(*id, seen_at, &mut self.expiries);
        }
    }

    /// The earliest time at which [`Producers::forget`] forgets a producer.
    pub fn next_expiry(&self) -> Option<WallTime> {
        self.expiries.first().map(|(at, _)| *at)
    }

    /// Forgets producers that were silent for [`FORGET_AFTER`]. Cost: O(forgotten producers).
    pub(crate) fn forget(&mut self, time: WallTime) {
        while let Some((_, id)) = self.expiries.first().copied().filter(|(at, _)| *at <= time) {
            self.remove(id);
        }
    }

    /// The sessions of `owner` that cannot be forgotten early at `times`, and how many it can have
    /// in a table of `max` places. `None`: all its sessions are less than three quarters of that.
    /// Cost: O(its sessions) beyond three quarters.
    pub fn crowded(&self, times: (WallTime, WallTime), owner: Owner, max: usize) -> Option<Share> {
        let own = *self.counts.get(&owner)?;
        let most = (max / PRINCIPAL_PARTS).min(max.saturating_sub(self.known.len() - own) / 2);
        let share = |used: usize| Share { max: most as u64, used: used as u64, own: None };
        share(own).is_nearly_used().then(|| {
            let its = self.known.range(owner.first_producer()..).take(own);
            share(its.filter(|(_, known)| !known.has_ended(times)).count())
        })
    }

    /// Finds a place for a new producer in a table of `max` places. Returns whether there is one.
    ///
    /// A principal that has its share frees a place with its own ended sessions. Of other
    /// principals only closed sessions can go, which their clients never use again.
    ///
    /// A search covers only a few sessions, starting at a place that the new id gives. Ids are
    /// random, and a principal that opens thousands of sessions must not make each of them
    /// expensive.
    fn find_place(
        &mut self,
        times: (WallTime, WallTime),
        newcomer: ProducerId,
        max: usize,
    ) -> bool {
        let own = self.counts.get(&Owner::of(newcomer)).copied().unwrap_or_default();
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
        let first = ProducerId(newcomer.0 >> OWNER_SHIFT << OWNER_SHIFT);
        let last = ProducerId(first.0 | ((1 << OWNER_SHIFT) - 1));
        let own = self.known.range(newcomer..=last).chain(self.known.range(first..newcomer));
        let start = ProducerId(newcomer.0.reverse_bits());
        let all = self.known.range(start..).chain(self.known.range(..start));
        let closed =
            all.take(if is_greedy { 0 } else { LOOKED_AT }).filter(|(_, known)| known.closed);
        let ended = own.take(LOOKED_AT).chain(closed).filter(|(_, known)| known.has_ended(times));
        let ended: Vec<ProducerId> = ended.map(|(id, _)| *id).collect();
        ended.iter().for_each(|id| self.remove(*id));
        !ended.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: ProducerId = ProducerId(7);
    const E: ProducerEpoch = ProducerEpoch(1);
    const T: WallTime = WallTime(1_000_000_000);
    const MAX: usize = PRODUCERS_PER_SHARD_MAX;
    const NEW: Duration = Duration::ZERO;

    fn opened() -> Producers {
        let mut producers = Producers::default();
        producers.open((T, T), (P, E, Salt([1; 32])), NEW, MAX).unwrap();
        producers
    }

    #[test]
    fn a_sequence_is_new_once_and_seen_afterwards() {
        let mut producers = opened();
        assert_eq!(producers.classify(P, E, Sequence(1)), Verdict::New);
        producers.take(T, P, Sequence(1), Offset(10));
        assert_eq!(producers.classify(P, E, Sequence(1)), Verdict::Seen(Some(Offset(10))));
        assert_eq!(producers.classify(P, E, Sequence(2)), Verdict::New);
        assert_eq!(producers.classify(P, E, Sequence(3)), Verdict::Gap);
    }

    #[test]
    fn a_higher_epoch_fences_the_lower_one_and_starts_at_sequence_one() {
        let mut producers = opened();
        producers.take(T, P, Sequence(1), Offset(0));
        producers.open((T, T), (P, ProducerEpoch(2), Salt([2; 32])), NEW, MAX).unwrap();
        assert_eq!(producers.classify(P, E, Sequence(2)), Verdict::Fenced);
        assert_eq!(producers.classify(P, ProducerEpoch(2), Sequence(1)), Verdict::New);
        assert_eq!(
            producers.open((T, T), (P, E, Salt([1; 32])), NEW, MAX),
            Err(OpenRefusal::Stale)
        );
    }

    #[test]
    fn opening_the_same_session_again_changes_nothing() {
        let mut producers = opened();
        producers.take(T, P, Sequence(1), Offset(0));
        producers.open((T, T), (P, E, Salt([1; 32])), NEW, MAX).unwrap();
        assert_eq!(producers.classify(P, E, Sequence(2)), Verdict::New);
        assert_eq!(
            producers.open((T, T), (P, E, Salt([9; 32])), NEW, MAX),
            Err(OpenRefusal::Stale),
            "same epoch, other salt"
        );
    }

    #[test]
    fn a_session_created_too_long_ago_is_refused() {
        let mut producers = Producers::default();
        let old = OPEN_AGE_MAX + Duration::from_secs(1);
        assert_eq!(
            producers.open((T, T), (P, E, Salt([1; 32])), old, MAX),
            Err(OpenRefusal::Stale)
        );
    }

    #[test]
    fn a_forgotten_producer_is_refused_instead_of_storing_its_messages_again() {
        let mut producers = opened();
        producers.take(T, P, Sequence(1), Offset(0));
        let late = T.plus(FORGET_AFTER + Duration::from_secs(1));
        producers.forget(late);
        assert_eq!(producers.classify(P, E, Sequence(1)), Verdict::NotOpen);
        assert_eq!(
            producers.open((late, late), (P, E, Salt([1; 32])), late.since(T), MAX),
            Err(OpenRefusal::Stale)
        );
    }

    #[test]
    fn a_principal_at_its_session_limit_blocks_no_others_and_reuses_its_ended_sessions() {
        let of = |principal: u128, n: usize| ProducerId(principal << OWNER_SHIFT | n as u128);
        let open = |producers: &mut Producers, time: WallTime, id| {
            producers.open((time, time), (id, E, Salt([1; 32])), NEW, MAX)
        };
        let mut producers = Producers::default();
        for n in 0..PRODUCERS_PER_PRINCIPAL_MAX {
            open(&mut producers, T, of(1, n)).unwrap();
            producers.take(T, of(1, n), Sequence(1), Offset(n as u64));
        }
        let (another, newcomer) =
            (of(1, PRODUCERS_PER_PRINCIPAL_MAX), of(1, PRODUCERS_PER_PRINCIPAL_MAX + 1));
        assert_eq!(open(&mut producers, T, newcomer), Err(OpenRefusal::PrincipalFull));
        assert_eq!(open(&mut producers, T, of(2, 0)), Ok(()), "others are not affected");
        assert_eq!(open(&mut producers, T, of(1, 7)), Ok(()), "nor are sessions that are open");

        // Closed sessions are dropped after a minute, sessions without messages after
        // [`EMPTY_KEPT`].
        producers.close(of(1, 0), E);
        assert_eq!(open(&mut producers, T, newcomer), Err(OpenRefusal::PrincipalFull));
        let later = T.plus(CLOSED_KEPT);
        assert_eq!(open(&mut producers, later, newcomer), Ok(()));
        assert_eq!(producers.classify(of(1, 0), E, Sequence(1)), Verdict::NotOpen);
        assert_eq!(open(&mut producers, later, another), Err(OpenRefusal::PrincipalFull));
        assert_eq!(open(&mut producers, later.plus(EMPTY_KEPT), another), Ok(()));
        assert_eq!(producers.classify(newcomer, E, Sequence(1)), Verdict::NotOpen);
        assert_eq!(Producers::of(producers.known.clone()), producers);
    }

    #[test]
    fn the_epoch_of_a_named_producer_is_not_forgotten_early() {
        let mut producers = Producers::default();
        for n in 0..PRODUCERS_PER_PRINCIPAL_MAX as u128 {
            producers
                .open((T, T), (ProducerId(n), ProducerEpoch(2), Salt([1; 32])), NEW, MAX)
                .unwrap();
        }
        let late = T.plus(SILENT_KEPT);
        let newcomer = producers.open(
            (late, late),
            (ProducerId(u128::from(u32::MAX)), E, Salt([1; 32])),
            NEW,
            MAX,
        );
        assert_eq!(newcomer, Err(OpenRefusal::PrincipalFull));
    }

    #[test]
    fn in_a_full_table_only_closed_sessions_without_an_earlier_epoch_give_way_to_others() {
        let of = |principal: u128| ProducerId(principal << OWNER_SHIFT);
        let open = |producers: &mut Producers, time, principal, epoch| {
            producers.open(
                (time, time),
                (of(principal), ProducerEpoch(epoch), Salt([1; 32])),
                NEW,
                10,
            )
        };
        let mut producers = Producers::default();
        for principal in 0..10 {
            open(&mut producers, T, principal, 1 + u64::from(principal == 3)).unwrap();
        }
        let later = T.plus(SILENT_KEPT);
        producers.close(of(3), ProducerEpoch(2));
        assert_eq!(open(&mut producers, later, 10, 1), Err(OpenRefusal::PrincipalFull));
        producers.close(of(7), E);
        assert_eq!(open(&mut producers, later, 10, 1), Ok(()));
        assert_eq!(producers.classify(of(7), E, Sequence(1)), Verdict::NotOpen);
        assert_eq!(producers.classify(of(3), E, Sequence(1)), Verdict::Fenced);
        let late = producers.next_expiry().unwrap();
        assert_eq!(open(&mut producers, late, 11, 1), Ok(()), "the silent are forgotten");
        assert_eq!(producers.known.len(), 2);
    }

    #[test]
    fn five_greedy_principals_leave_capacity_for_another() {
        let mut producers = Producers::default();
        let taken = [1, 2, 3, 4, 5, 6].map(|principal: u128| {
            let session = |n: u128| (ProducerId(principal << OWNER_SHIFT | n), E, Salt([1; 32]));
            (0..).take_while(|n| producers.open((T, T), session(*n), NEW, 100).is_ok()).count()
        });
        assert_eq!(taken, [20, 20, 20, 20, 10, 5]);
    }

    #[test]
    fn a_skip_closes_sequences_for_good() {
        let mut producers = opened();
        assert_eq!(producers.skip(T, P, E, Sequence(1), Sequence(3)), Verdict::New);
        assert_eq!(producers.classify(P, E, Sequence(2)), Verdict::Seen(None));
        assert_eq!(producers.classify(P, E, Sequence(4)), Verdict::New);
        assert_eq!(producers.skip(T, P, E, Sequence(6), Sequence(6)), Verdict::Gap);
    }

    #[test]
    fn a_skip_can_be_repeated_and_extended() {
        let mut producers = opened();
        producers.skip(T, P, E, Sequence(1), Sequence(3));
        assert_eq!(producers.skip(T, P, E, Sequence(1), Sequence(3)), Verdict::New);
        assert_eq!(producers.skip(T, P, E, Sequence(2), Sequence(5)), Verdict::New);
        assert_eq!(producers.classify(P, E, Sequence(6)), Verdict::New);
        assert_eq!(producers.known[&P].skipped, [(Sequence(1), Sequence(5))]);
    }

    #[test]
    fn a_skip_of_a_stored_message_changes_nothing() {
        let mut producers = opened();
        producers.take(T, P, Sequence(1), Offset(9));
        let before = producers.clone();
        assert_eq!(
            producers.skip(T, P, E, Sequence(1), Sequence(4)),
            Verdict::Seen(Some(Offset(9)))
        );
        assert_eq!(producers, before);
        producers.skip(T, P, E, Sequence(2), Sequence(2));
        producers.take(T, P, Sequence(3), Offset(10));
        assert_eq!(producers.skip(T, P, E, Sequence(2), Sequence(3)), Verdict::Seen(None));
        assert_eq!(producers.skip(T, P, E, Sequence(2), Sequence(2)), Verdict::New);
    }

    #[test]
    fn forgotten_skips_count_as_taken() {
        let mut producers = opened();
        for n in 0..=SKIPPED_MAX as u64 {
            producers.skip(T, P, E, Sequence(2 * n + 1), Sequence(2 * n + 1));
            producers.take(T, P, Sequence(2 * n + 2), Offset(n));
        }
        assert_eq!(producers.known[&P].skipped.len(), SKIPPED_MAX);
        assert!(matches!(producers.skip(T, P, E, Sequence(1), Sequence(1)), Verdict::Seen(_)));
        assert_eq!(producers.skip(T, P, E, Sequence(3), Sequence(3)), Verdict::New);
    }

    #[test]
    fn a_closed_session_accepts_no_messages_and_cannot_be_reopened() {
        let mut producers = opened();
        producers.take(T, P, Sequence(1), Offset(0));
        producers.close(P, E);
        assert!(matches!(producers.classify(P, E, Sequence(1)), Verdict::Seen(_)));
        assert_eq!(producers.classify(P, E, Sequence(2)), Verdict::Fenced);
        assert_eq!(
            producers.open((T, T), (P, E, Salt([1; 32])), NEW, MAX),
            Err(OpenRefusal::Stale)
        );
    }

    #[test]
    fn offsets_of_recent_messages_are_kept_in_runs() {
        let mut producers = opened();
        for n in 1..=100 {
            producers.take(T, P, Sequence(n), Offset(if n <= 50 { n } else { n + 5 }));
        }
        assert_eq!(producers.known[&P].recent.len(), 2);
        assert_eq!(producers.classify(P, E, Sequence(50)), Verdict::Seen(Some(Offset(50))));
        assert_eq!(producers.classify(P, E, Sequence(51)), Verdict::Seen(Some(Offset(56))));
    }

    #[test]
    fn a_full_table_forgets_no_silent_producer_for_a_downtime_that_is_in_doubt() {
        let mut producers = Producers::default();
        producers.open((T, T), (P, E, Salt([1; 32])), NEW, PRINCIPAL_PARTS).unwrap();
        producers.take(T, P, Sequence(1), Offset(0));
        let (late, next) = (T.plus(2 * FORGET_AFTER), (ProducerId(8), E, Salt([1; 32])));
        let mut open = |times| producers.open(times, next, NEW, PRINCIPAL_PARTS);
        assert_eq!(open((late, T)), Err(OpenRefusal::PrincipalFull));
        assert_eq!(open((late, late)), Ok(()));
    }
}
