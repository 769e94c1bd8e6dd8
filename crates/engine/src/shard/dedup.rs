//! Deduplication of published messages: one watermark per producer, kept as long as the shard
//! remembers the producer.
//!
//! There is no time window. A sequence at or below the watermark is a copy, and one above the next
//! is a gap. A forgotten producer must open a new session. This is durable state: only `apply`
//! changes it, and it is part of every snapshot.
//!
//! Not here: access control and message contents.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_protocol::{
    error::Code,
    id::{Offset, ProducerEpoch, ProducerId, Salt, Sequence},
    limits::{FORGET_AFTER, PRODUCERS_PER_PRINCIPAL_MAX, PRODUCERS_PER_SHARD_MAX},
    mac::OWNER_SHIFT,
    time::WallTime,
};

/// Runs of recent messages kept per producer, so that a repeated publish gets its offset.
const RUNS_MAX: usize = 32;
/// Ranges of skipped sequences kept per producer: far more than a window of unconfirmed messages
/// can hold. Older ones count as taken, so a skip that is repeated later than that is refused.
const SKIPPED_MAX: usize = 1024;

/// Closed sessions removed at once when the table is full.
const DROPPED_AT_ONCE: usize = 1024;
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

/// Consecutive sequences at consecutive offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub first: Sequence,
    pub offset: Offset,
    pub count: u64,
}

/// What the shard knows about one producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Producer {
    pub epoch: ProducerEpoch,
    pub salt: Salt,
    pub last: Sequence,
    pub seen_at: WallTime,
    pub closed: bool,
    pub recent: VecDeque<Run>,
    /// Sequences closed without a message: first and last of each range, in order and not adjacent.
    pub skipped: VecDeque<(Sequence, Sequence)>,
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
        self.recent.push_back(Run { first: sequence, offset, count: 1 });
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
    /// The shard's limit on producers is reached. Blame: load.
    Full,
    /// The principal's limit on producers is reached. Blame: client, which opens more sessions than
    /// it closes.
    PrincipalFull,
}

impl OpenRefusal {
    /// Error code for the client.
    pub fn code(self) -> Code {
        match self {
            Self::Stale => Code::StaleSession,
            Self::Full => Code::Limit,
            Self::PrincipalFull => Code::TooManyProducers,
        }
    }
}

/// Every producer that this shard remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Producers {
    pub(super) known: BTreeMap<ProducerId, Producer>,
    /// Number of producers per principal; see [`principal_of`].
    counts: BTreeMap<u64, usize>,
}

/// The part of a producer's id that is derived from the name of its principal.
fn principal_of(producer: ProducerId) -> u64 {
    (producer.0 >> OWNER_SHIFT) as u64
}

impl Producers {
    /// Builds the table from the producers in a snapshot.
    pub(super) fn of(known: BTreeMap<ProducerId, Producer>) -> Self {
        let mut counts = BTreeMap::new();
        known.keys().for_each(|id| *counts.entry(principal_of(*id)).or_default() += 1);
        Self { known, counts }
    }

    fn remove(&mut self, producer: ProducerId) {
        self.known.remove(&producer);
        let principal = principal_of(producer);
        if let Some(count) = self.counts.get_mut(&principal) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&principal);
            }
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
    pub(super) fn open(
        &mut self,
        time: WallTime,
        producer: ProducerId,
        epoch: ProducerEpoch,
        salt: Salt,
        age: Duration,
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
        let is_new = !self.known.contains_key(&producer);
        let of_principal = self.counts.get(&principal_of(producer)).copied().unwrap_or_default();
        if is_new && of_principal >= PRODUCERS_PER_PRINCIPAL_MAX && !self.drop_ended(time, producer)
        {
            return Err(OpenRefusal::PrincipalFull);
        }
        if is_new && self.known.len() >= PRODUCERS_PER_SHARD_MAX {
            self.forget(time);
            if self.known.len() >= PRODUCERS_PER_SHARD_MAX && !self.drop_closed() {
                return Err(OpenRefusal::Full);
            }
        }
        if is_new {
            *self.counts.entry(principal_of(producer)).or_default() += 1;
        }
        self.known.insert(
            producer,
            Producer {
                epoch,
                salt,
                last: Sequence(0),
                seen_at: time,
                closed: false,
                recent: VecDeque::new(),
                skipped: VecDeque::new(),
            },
        );
        Ok(())
    }

    /// Records a message that [`Producers::classify`] has found to be new.
    pub(super) fn take(
        &mut self,
        time: WallTime,
        producer: ProducerId,
        sequence: Sequence,
        offset: Offset,
    ) {
        let known = self.known.get_mut(&producer).expect("checked new, so a session is open");
        debug_assert_eq!(sequence.0, known.last.0 + 1, "only the next sequence is new");
        known.last = sequence;
        known.seen_at = time;
        known.remember(sequence, offset);
    }

    /// Closes `first..=last` without messages, so that copies of them count as seen.
    ///
    /// Closes none of them if a message was stored with one of these sequences. Repeating a skip is
    /// harmless.
    pub(super) fn skip(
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
        known.seen_at = time;
        if fresh <= last {
            known.remember_skipped(fresh, last);
            known.last = last;
        }
        Verdict::New
    }

    /// Closes a session. Its watermark is kept until the producer is forgotten, so that late copies
    /// are still recognised.
    pub(super) fn close(&mut self, producer: ProducerId, epoch: ProducerEpoch) {
        if let Some(known) = self.known.get_mut(&producer)
            && known.epoch == epoch
        {
            known.closed = true;
            known.recent.clear();
            known.skipped.clear();
        }
    }

    /// Adjusts the producers after the clocks were set ahead by `ahead` or back to `time`. Their
    /// time of silence stays the same.
    pub(super) fn set_clock(&mut self, time: WallTime, ahead: Duration) {
        self.known
            .values_mut()
            .for_each(|known| known.seen_at = known.seen_at.plus(ahead).min(time));
    }

    /// Forgets producers that were silent for [`FORGET_AFTER`].
    pub(super) fn forget(&mut self, time: WallTime) {
        let silent = |known: &Producer| time.since(known.seen_at) > FORGET_AFTER;
        let silent: Vec<ProducerId> =
            self.known.iter().filter(|(_, known)| silent(known)).map(|(id, _)| *id).collect();
        silent.into_iter().for_each(|id| self.remove(id));
    }

    /// Frees a place for a new producer of a principal by forgetting some of its ended sessions.
    /// Returns whether it found any.
    ///
    /// The search covers only a few sessions, starting at the new producer's id. Ids are random,
    /// and a principal that opens thousands of sessions must not make each of them expensive.
    ///
    /// No forgotten session can lead to messages stored twice:
    /// * A session without messages has nothing to repeat.
    /// * A client closes a session only when all its requests have a response.
    /// * A client whose session was forgotten after it had stored messages does not open it again.
    ///   It starts another and reports the outcome of unconfirmed messages as unknown.
    ///
    /// Sessions of named producers stay, because only this table fences their earlier epochs.
    fn drop_ended(&mut self, time: WallTime, newcomer: ProducerId) -> bool {
        let first = ProducerId(newcomer.0 >> OWNER_SHIFT << OWNER_SHIFT);
        let last = ProducerId(first.0 | ((1 << OWNER_SHIFT) - 1));
        let has_ended = |known: &Producer| {
            let kept = match () {
                () if known.last == Sequence(0) => EMPTY_KEPT,
                () if known.closed => CLOSED_KEPT,
                () => SILENT_KEPT,
            };
            known.epoch <= ProducerEpoch(1) && time.since(known.seen_at) >= kept
        };
        let others = self.known.range(newcomer..=last).chain(self.known.range(first..newcomer));
        let ended: Vec<ProducerId> = others
            .take(LOOKED_AT)
            .filter(|(_, known)| has_ended(known))
            .map(|(id, _)| *id)
            .collect();
        let has_freed = !ended.is_empty();
        ended.into_iter().for_each(|id| self.remove(id));
        has_freed
    }

    /// Removes closed sessions, those with the longest silence first. Many are removed at once,
    /// because the search costs O(producers). Returns false if no session is closed.
    fn drop_closed(&mut self) -> bool {
        let closed = self.known.iter().filter(|(_, known)| known.closed);
        let mut closed: Vec<_> = closed.map(|(id, known)| (known.seen_at, *id)).collect();
        closed.sort_unstable();
        closed.truncate(DROPPED_AT_ONCE);
        closed.iter().for_each(|(_, id)| self.remove(*id));
        !closed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: ProducerId = ProducerId(7);
    const E: ProducerEpoch = ProducerEpoch(1);
    const T: WallTime = WallTime(1_000_000_000);
    const NEW: Duration = Duration::ZERO;

    fn opened() -> Producers {
        let mut producers = Producers::default();
        producers.open(T, P, E, Salt([1; 32]), NEW).unwrap();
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
        producers.open(T, P, ProducerEpoch(2), Salt([2; 32]), NEW).unwrap();
        assert_eq!(producers.classify(P, E, Sequence(2)), Verdict::Fenced);
        assert_eq!(producers.classify(P, ProducerEpoch(2), Sequence(1)), Verdict::New);
        assert_eq!(producers.open(T, P, E, Salt([1; 32]), NEW), Err(OpenRefusal::Stale));
    }

    #[test]
    fn opening_the_same_session_again_changes_nothing() {
        let mut producers = opened();
        producers.take(T, P, Sequence(1), Offset(0));
        producers.open(T, P, E, Salt([1; 32]), NEW).unwrap();
        assert_eq!(producers.classify(P, E, Sequence(2)), Verdict::New);
        assert_eq!(
            producers.open(T, P, E, Salt([9; 32]), NEW),
            Err(OpenRefusal::Stale),
            "same epoch, other salt"
        );
    }

    #[test]
    fn a_session_created_too_long_ago_is_refused() {
        let mut producers = Producers::default();
        let old = OPEN_AGE_MAX + Duration::from_secs(1);
        assert_eq!(producers.open(T, P, E, Salt([1; 32]), old), Err(OpenRefusal::Stale));
    }

    #[test]
    fn a_forgotten_producer_is_refused_instead_of_storing_its_messages_again() {
        let mut producers = opened();
        producers.take(T, P, Sequence(1), Offset(0));
        let late = T.plus(FORGET_AFTER + Duration::from_secs(1));
        producers.forget(late);
        assert_eq!(producers.classify(P, E, Sequence(1)), Verdict::NotOpen);
        assert_eq!(
            producers.open(late, P, E, Salt([1; 32]), late.since(T)),
            Err(OpenRefusal::Stale)
        );
    }

    #[test]
    fn setting_the_clocks_does_not_change_how_long_a_producer_is_remembered() {
        let mut producers = opened();
        let ahead = FORGET_AFTER * 3;
        producers.set_clock(T.plus(ahead), ahead);
        producers.forget(T.plus(ahead));
        assert_eq!(producers.known[&P].seen_at, T.plus(ahead));
        producers.set_clock(T, Duration::ZERO);
        assert_eq!(producers.known[&P].seen_at, T);
        producers.forget(T.plus(FORGET_AFTER + Duration::from_secs(1)));
        assert!(producers.known.is_empty());
    }

    #[test]
    fn a_principal_at_its_session_limit_blocks_no_others_and_reuses_its_ended_sessions() {
        let of = |principal: u128, n: usize| ProducerId(principal << OWNER_SHIFT | n as u128);
        let open = |producers: &mut Producers, time: WallTime, id| {
            producers.open(time, id, E, Salt([1; 32]), NEW)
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
            producers.open(T, ProducerId(n), ProducerEpoch(2), Salt([1; 32]), NEW).unwrap();
        }
        let late = T.plus(SILENT_KEPT);
        let newcomer =
            producers.open(late, ProducerId(u128::from(u32::MAX)), E, Salt([1; 32]), NEW);
        assert_eq!(newcomer, Err(OpenRefusal::PrincipalFull));
    }

    #[test]
    fn a_full_table_drops_closed_sessions_and_refuses_new_ones_if_all_are_open() {
        let mut producers = Producers::default();
        for n in 0..PRODUCERS_PER_SHARD_MAX as u128 {
            producers.open(T, ProducerId(n << OWNER_SHIFT), E, Salt([1; 32]), NEW).unwrap();
        }
        let newcomer = ProducerId(u128::MAX);
        assert_eq!(producers.open(T, newcomer, E, Salt([1; 32]), NEW), Err(OpenRefusal::Full));
        producers.close(ProducerId(7 << OWNER_SHIFT), E);
        assert_eq!(producers.open(T, newcomer, E, Salt([1; 32]), NEW), Ok(()));
        assert_eq!(
            producers.classify(ProducerId(7 << OWNER_SHIFT), E, Sequence(1)),
            Verdict::NotOpen
        );
        let late = T.plus(FORGET_AFTER + Duration::from_secs(1));
        assert_eq!(
            producers.open(late, ProducerId(7), E, Salt([1; 32]), NEW),
            Ok(()),
            "the silent are forgotten"
        );
        assert_eq!(producers.known.len(), 1);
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
        assert_eq!(producers.open(T, P, E, Salt([1; 32]), NEW), Err(OpenRefusal::Stale));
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
}
