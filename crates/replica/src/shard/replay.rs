//! Rebuilds a shard from its log records after a restart.
//!
//! Records are read in log order. The latest complete snapshot counts, with the entries above it.
//! An entry that was written again replaces the older one at its index and everything after that.
//! While the log is read, only positions are kept. The bytes of the few entries above the snapshot
//! are read at the end.
//!
//! If records are damaged, later records show which ones are missing. A shard with other replicas
//! starts without them and is repaired.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use swarmmq_admin::{format::Formats, group::counted};
use swarmmq_codec::{DecodeError, Field, Reader};
use swarmmq_protocol::id::{Address, Sequence, ShardId};
use swarmmq_queues::{
    bug::{Bug, Bugs},
    payload::{NOWHERE, Position},
};

use super::{
    Shard,
    aging::Aging,
    applied_entries::AppliedEntries,
    cache::Cache,
    delivery::Delivery,
    log_clock::LogClock,
    proposals::Proposals,
    repair::{LogDamage, Repair},
    replica_log::{
        ChunkBytes, ENTRY_OVERHEAD_BYTES, RECORD_ENTRY, RECORD_HARD, RECORD_IDENTIFIERS,
        RECORD_INSTALLED, RECORD_MEMBERSHIP, RECORD_MOVED, RECORD_NAMED, RECORD_SNAPSHOT,
        RecoveredLog, ReplicaLog, Unapplied, chunk_bytes, events_of, read_moved_address,
    },
    state::Unusable,
    store::{Status, Store},
};
use crate::{
    log::{Extent, RecordRef},
    raft::{
        consensus::{Hard, LogEntry, Restored},
        group::{FOUNDING_INDEX, RaftGroup},
        identifiers::Identifiers,
        membership::{Change, Membership},
        snapshot_transfer::SnapshotSenders,
    },
    shard::state::ReplicaState,
    wire::consensus::EntryKind,
};

pub use swarmmq_queues::snapshot::ReadLog;

/// Why a shard could not be rebuilt. Nothing on disk changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShardReplayError {
    /// Data is lost and no other replica has it. Blame: disk.
    #[error("shard {}: {what}", .shard.0)]
    Damaged {
        /// The damaged shard.
        shard: ShardId,
        /// The missing data.
        what: String,
    },
    /// All records are readable but contradict each other. Blame: another version, or a program
    /// error.
    #[error("shard {}: {what}", .shard.0)]
    Inconsistent {
        /// The inconsistent shard.
        shard: ShardId,
        /// The contradiction found.
        what: String,
    },
}

/// Damaged ranges of the log, in order. Each one ends at the next readable record.
pub type Damage = [(Position, Position)];

/// The replica to rebuild, and its configuration.
#[derive(Clone, Copy, Debug)]
pub struct Replica<'a> {
    /// Id in the consensus group.
    pub id: u64,
    /// The replicas that the shard begins with. Without a snapshot, this one has the first state
    /// of the shard if it is among them, and otherwise none.
    pub founders: &'a [u64],
    /// Seed for all random choices that are not secret.
    pub seed: u64,
    /// Largest entry in the log, in bytes.
    pub entry_bytes_max: usize,
    /// Data formats that its build reads.
    pub formats: Formats,
    /// Planted bugs.
    pub bugs: Bugs,
}

struct Snapshot {
    index: u64,
    term: u64,
    hard: Hard,
    bytes: Vec<u8>,
    place: Position,
    /// The state includes the copies of payloads before this position.
    moves_to: Position,
    installed: bool,
}

impl Snapshot {
    /// The number of this part and the count of all, and the snapshot without any bytes.
    fn read_head(
        record: &RecordRef<'_>,
        r: &mut Reader<&[u8]>,
    ) -> Result<((u32, u32), Self), DecodeError> {
        let parts = (r.u32()?, r.u32()?);
        let head = Self {
            index: record.index,
            term: record.epoch,
            hard: Hard::read(r)?,
            bytes: Vec::new(),
            place: record.position,
            moves_to: Position { segment: r.u32()?, offset: r.u32()? },
            installed: record.kind == RECORD_INSTALLED,
        };
        Ok((parts, head))
    }
}

/// State of one shard as far as its log records have been read.
#[derive(Default)]
pub struct ShardReplay {
    hard: Hard,
    snapshot: Option<Snapshot>,
    partial: Option<(u32, Snapshot)>,
    entries: BTreeMap<u64, (u64, EntryKind, Position, u32)>,
    /// The entries below the snapshot.
    applied: AppliedEntries,
    moves: Vec<(Address, u64, Position)>,
    first_segment: Option<u32>,
    /// The entries that should exist. `named`: where they were last written in a record of their
    /// own, and the membership at that time.
    identifiers: Identifiers,
    named: Option<(Position, Membership)>,
    /// The chunk without which the latest snapshot is lost.
    lost_chunk: Option<Position>,
    /// A planted bug.
    keeps_old_entries: bool,
}

impl ShardReplay {
    /// Starts with the given planted bugs.
    pub fn with(bugs: Bugs) -> Self {
        Self { keeps_old_entries: bugs.has(Bug::ReplayReplacedEntries), ..Self::default() }
    }

    /// Handles one record of this shard. An error means that the record is readable but not in our
    /// format.
    pub fn record(&mut self, record: &RecordRef<'_>) -> Result<(), String> {
        self.first_segment.get_or_insert(record.position.segment);
        let mut reader = Reader::new(record.body);
        let malformed =
            |_| format!("record of kind {} at {:?} is malformed", record.kind, record.position);
        match record.kind {
            RECORD_HARD => self.hard = Hard::read(&mut reader).map_err(malformed)?,
            RECORD_ENTRY | RECORD_MEMBERSHIP => {
                let kind = if record.kind == RECORD_ENTRY {
                    EntryKind::Normal
                } else {
                    EntryKind::Membership
                };
                self.entries.split_off(&record.index);
                let entry = (record.epoch, kind, record.position, record.body.len() as u32);
                self.entries.insert(record.index, entry);
                self.identifiers.appended(record.index, record.epoch);
            }
            RECORD_IDENTIFIERS => {
                self.hard = Hard::read(&mut reader).map_err(malformed)?;
                let rest = Bytes::copy_from_slice(reader.peek());
                let (identifiers, membership) = Field::from_bytes(rest).map_err(malformed)?;
                self.identifiers = identifiers;
                self.named = Some((record.position, membership));
            }
            RECORD_SNAPSHOT | RECORD_INSTALLED => {
                let (parts, head) = Snapshot::read_head(record, &mut reader).map_err(malformed)?;
                self.snapshot_part(parts, head, &record.body[reader.position()..]);
            }
            RECORD_NAMED => {}
            RECORD_MOVED => {
                let address = read_moved_address(&mut reader).map_err(malformed)?;
                let place = Position {
                    segment: record.position.segment,
                    offset: record.position.offset + reader.position() as u32,
                };
                self.moves.push((address, record.index, place));
            }
            kind => return Err(format!("unknown record kind {kind} at {:?}", record.position)),
        }
        Ok(())
    }

    fn snapshot_part(&mut self, (part, parts): (u32, u32), head: Snapshot, bytes: &[u8]) {
        let (index, place) = (head.index, head.place);
        if part == 0 {
            self.partial = Some((0, head));
        }
        let Some((next, snapshot)) = &mut self.partial else { return };
        if *next != part || snapshot.index != index {
            // The first parts were in a segment that is gone, so this is an old snapshot that a
            // newer one replaced.
            self.partial = None;
            return;
        }
        *next += 1;
        snapshot.bytes.extend_from_slice(bytes);
        if *next == parts {
            let (_, whole) = self.partial.take().expect("matched above");
            self.hard = whole.hard;
            self.moves.retain(|(.., place)| *place >= whole.moves_to);
            let above = self.entries.split_off(&(whole.index + 1));
            for (index, (term, _, place, length)) in std::mem::replace(&mut self.entries, above) {
                self.applied.push(index, term, Extent { place, length });
            }
            self.applied.end_at(whole.index, whole.term);
            self.identifiers.included(whole.index, whole.term);
            if whole.installed && !self.keeps_old_entries {
                // Another replica's snapshot replaced our state and entries. Entries above it were
                // never committed.
                self.entries.clear();
                self.identifiers = Identifiers::new(whole.index, whole.term);
                self.named = Some((place, Membership::default()));
            }
            self.snapshot = Some(whole);
        }
    }

    /// Rebuilds the shard. `read` returns bytes that were verified while the log was read.
    pub fn finish(
        mut self,
        id: ShardId,
        replica: &Replica<'_>,
        damage: &Damage,
        read: &mut ReadLog<'_>,
    ) -> Result<Shard, ShardReplayError> {
        let base = self.load_snapshot(id, replica, damage, read)?;
        if !damage.is_empty() {
            // A lost record may have replaced some of them.
            self.applied = AppliedEntries::default();
        }
        self.applied.end_at(base.index, base.term);
        let replayed = self.replay(id, replica, &base, read)?;
        let damage = self.assess_damage(id, replica, &base, &replayed)?;
        Ok(self.build(id, replica, base, replayed, damage))
    }

    /// Reads the latest snapshot and finds out what of it is lost.
    fn load_snapshot(
        &mut self,
        id: ShardId,
        replica: &Replica<'_>,
        damage: &Damage,
        read: &mut ReadLog<'_>,
    ) -> Result<Base, ShardReplayError> {
        let bugs = replica.bugs;
        let cuts = bugs.has(Bug::TruncateCorruption);
        let is_named = |(_, to): &(Position, Position)| {
            self.named.as_ref().is_some_and(|(place, _)| place > to)
        };
        if !cuts && !damage.last().is_none_or(is_named) {
            let what = "what it had stored is not known: no later record tells it".to_owned();
            return Err(ShardReplayError::Damaged { shard: id, what });
        }
        let (mut state, mut index, mut term) = self.read_snapshot(id, replica, read)?;
        let (lost_index, lost_term) = self.identifiers.base();
        let is_stateless = lost_index > index && !cuts;
        // The replica was removed from the shard later, and the record of that is lost. Its older
        // state is void.
        let has_left = !damage.is_empty() && self.named.is_some() && lost_index < index && !cuts;
        let named = self.named.take().map(|(_, membership)| membership);
        let membership = named.filter(|membership| !membership.is_empty());
        if is_stateless || has_left {
            // Entries continue where the lost state ended.
            let membership = membership.clone().unwrap_or_default();
            state = ReplicaState { membership, ..ReplicaState::empty(bugs) };
            (index, term) = (lost_index, lost_term);
        }
        if bugs.has(Bug::ForgetDedupOnRestart) {
            state.data.producers.known.values_mut().for_each(|known| known.last = Sequence(0));
        }
        let (chunks, first_move) =
            (chunk_bytes(&state.data), self.moves.first().map(|it| it.2.segment));
        for (address, offset, place) in std::mem::take(&mut self.moves) {
            state.data.relocate(address, offset, place);
        }
        // Payloads that were already missing in the snapshot are known and do not prevent a start.
        let before_damage = (state.data.hole_count() > 0).then(|| state.clone());
        if !cuts && !damage.is_empty() {
            state.data.lose(damage);
        }
        let membership = membership.unwrap_or_else(|| state.membership.clone());
        Ok(Base { state, index, term, is_stateless, membership, before_damage, chunks, first_move })
    }

    /// State, index and term of the latest snapshot, or of the start of the shard. A snapshot
    /// without one of its chunks is lost as a whole.
    fn read_snapshot(
        &mut self,
        id: ShardId,
        replica: &Replica<'_>,
        read: &mut ReadLog<'_>,
    ) -> Result<(ReplicaState, u64, u64), ShardReplayError> {
        let bugs = replica.bugs;
        let Some(Snapshot { index, term, bytes, place, .. }) = &self.snapshot else {
            return Ok(if replica.founders.contains(&replica.id) {
                (ReplicaState::founded(replica.founders, bugs), FOUNDING_INDEX, FOUNDING_INDEX)
            } else {
                (ReplicaState::empty(bugs), 0, 0)
            });
        };
        let fail = |what: String| ShardReplayError::Inconsistent { shard: id, what };
        let state = match ReplicaState::read_logged(bytes, read, bugs) {
            Ok(state) => state,
            Err(Unusable::Malformed) => {
                return Err(fail(format!("the snapshot at index {index} is malformed")));
            }
            Err(Unusable::ChunkLost(chunk, membership)) => {
                self.lost_chunk = Some(chunk);
                let later = self.named.take().filter(|(at, it)| at > place && !it.is_empty());
                self.named = later.or(Some((*place, membership)));
                return Ok((ReplicaState::empty(bugs), 0, 0));
            }
        };
        if state.applied != *index {
            return Err(fail(format!("snapshot {index} holds the state at {}", state.applied)));
        }
        Ok((state, *index, *term))
    }

    /// Reads the entries above the snapshot. They are applied once consensus has committed them.
    fn replay(
        &self,
        id: ShardId,
        replica: &Replica<'_>,
        base: &Base,
        read: &mut ReadLog<'_>,
    ) -> Result<Replayed, ShardReplayError> {
        let fail = |what: String| ShardReplayError::Inconsistent { shard: id, what };
        let cuts = replica.bugs.has(Bug::TruncateCorruption);
        let mut replayed = Replayed::new(base);
        for index in base.index + 1..=self.identifiers.last() {
            let known = self.identifiers.term(index);
            let found = self.entries.get(&index).filter(|(term, ..)| cuts || known == Some(*term));
            let Some((term, kind, place, length)) = found.copied() else {
                if cuts {
                    break;
                }
                let term = known.ok_or_else(|| fail(format!("entry {index} is missing")))?;
                replayed.lost.insert(index);
                replayed.add(
                    LogEntry { index, term, kind: EntryKind::Normal, data: Bytes::new() },
                    NOWHERE,
                );
                continue;
            };
            let data = read(place, length)
                .map_err(|error| fail(format!("entry {index} cannot be read: {error}")))?;
            replayed.bytes += u64::from(length) + ENTRY_OVERHEAD_BYTES;
            replayed.add(LogEntry { index, term, kind, data }, place);
        }
        Ok(replayed)
    }

    /// Decides whether the shard can start with its damage. It can if other replicas exist, because
    /// they have what is lost here.
    fn assess_damage(
        &self,
        id: ShardId,
        replica: &Replica<'_>,
        base: &Base,
        replayed: &Replayed,
    ) -> Result<Option<LogDamage>, ShardReplayError> {
        let Replayed { entries, lost, .. } = replayed;
        // A member at the time of that record may have left since. Later membership entries show
        // that.
        let is_known = |entry: &&LogEntry| {
            let is_committed =
                entry.kind == EntryKind::Membership && entry.index <= self.hard.commit;
            is_committed && lost.last().is_none_or(|last| entry.index > *last)
        };
        let changes = entries
            .iter()
            .filter(is_known)
            .filter_map(|entry| Change::from_bytes(entry.data.clone()).ok());
        let membership = changes.fold(base.membership.clone(), Membership::after);
        let others: Vec<u64> =
            membership.members().filter(|member| *member != replica.id).collect();
        // A planted bug: lost entries are skipped as if they had been empty.
        let skips = replica.bugs.has(Bug::SkipLostEntries);
        let lost = if skips { BTreeSet::new() } else { lost.clone() };
        let is_alone = others.is_empty();
        let damage = LogDamage::new(base.is_stateless, lost, others);
        if !is_alone {
            return Ok(damage);
        }
        let known = base.before_damage.as_ref().map_or(0, |state| replayed.missing_payloads(state));
        let missing = replayed.missing_payloads(&base.state) - known;
        if damage.is_none() && missing == 0 {
            return Ok(None);
        }
        let messages = (missing > 0).then(|| counted(missing, "message"));
        let lacks: Vec<String> = damage.iter().map(LogDamage::in_words).chain(messages).collect();
        let mut what = format!("{} lost, and there is no other replica", lacks.join(" and "));
        if let Some(Position { segment, offset }) = self.lost_chunk {
            what +=
                &format!("; its index at byte {offset} of {segment:08x}.seg is damaged or missing");
        }
        Err(ShardReplayError::Damaged { shard: id, what })
    }

    fn build(
        self,
        id: ShardId,
        replica: &Replica<'_>,
        base: Base,
        replayed: Replayed,
        damage: Option<LogDamage>,
    ) -> Shard {
        let Replica { id: replica, seed, entry_bytes_max, formats, bugs, .. } = *replica;
        let Base { state, index, term, before_damage, chunks, first_move, .. } = base;
        let is_ahead = bugs.has(Bug::WriteNewestFormat);
        let format = state.format.max(if is_ahead { formats.newest } else { formats.oldest });
        let clock = LogClock::of_log(&state.data, &replayed.entries);
        let first_entry = replayed.unapplied.front().map(|entry| entry.place.segment);
        let snapshot = self.snapshot.as_ref();
        let first_needed = [first_entry, first_move, snapshot.map(|it| it.place.segment)]
            .into_iter()
            .flatten()
            .min();
        let records = ReplicaLog::new(
            id,
            RecoveredLog {
                applied: self.applied,
                unapplied: replayed.unapplied,
                applied_term: term,
                identifiers: replayed.identifiers,
                entry_bytes: replayed.bytes,
                snapshot_bytes: snapshot.map_or(0, |snapshot| snapshot.bytes.len() as u64),
                chunks,
                holes: before_damage.map_or(0, |state| state.data.hole_count()),
                floor_segment: first_needed.or(self.first_segment).unwrap_or(1),
            },
        );
        let restored = Restored {
            hard: self.hard,
            snapshot_index: index,
            snapshot_term: term,
            membership: state.membership.clone(),
            entries: replayed.entries,
            only_follows: damage.is_some(),
        };
        // Every node answers requests from the cluster shard's state, so its commits are announced
        // at once. In other shards only the leader needs them at once.
        let announces_commits = id == ShardId::CLUSTER;
        Shard {
            id,
            newest_format: formats.newest,
            group: RaftGroup::new(replica, restored, seed, announces_commits, bugs),
            proposals: Proposals::new(entry_bytes_max, format),
            delivery: Delivery::new(bugs),
            clock,
            aging: Aging::default(),
            letters: Default::default(),
            tells_names: false,
            tells_ready: false,
            removal_counts: Default::default(),
            snapshot_senders: SnapshotSenders::default(),
            succession: super::Succession::default(),
            lease_ends: Default::default(),
            tracer: super::Tracer::new(id),
            store: Store {
                replica,
                status: Status::Running,
                repair: Repair::new(damage, &state.data),
                state,
                records,
                cache: Cache::default(),
                snapshot_receiver: None,
                bugs,
            },
            bugs,
        }
    }
}

/// The state that a restart begins with.
struct Base {
    state: ReplicaState,
    index: u64,
    term: u64,
    /// The state was lost. `state` has nothing but its membership.
    is_stateless: bool,
    /// The latest membership that is known to have been in effect.
    membership: Membership,
    /// The state without the new damage, if it lacks payloads anyway.
    before_damage: Option<ReplicaState>,
    chunks: ChunkBytes,
    /// Segment of the first copied payload that the snapshot may not include.
    first_move: Option<u32>,
}

/// The entries above the snapshot.
struct Replayed {
    entries: Vec<LogEntry>,
    /// The same entries with their positions.
    unapplied: VecDeque<Unapplied>,
    identifiers: Identifiers,
    /// Entries of which only index and term are known.
    lost: BTreeSet<u64>,
    bytes: u64,
}

impl Replayed {
    fn new(base: &Base) -> Self {
        Self {
            entries: Vec::new(),
            unapplied: VecDeque::new(),
            identifiers: Identifiers::new(base.index, base.term),
            lost: BTreeSet::new(),
            bytes: 0,
        }
    }

    fn add(&mut self, entry: LogEntry, place: Position) {
        let (index, term) = (entry.index, entry.term);
        self.identifiers.appended(index, term);
        self.unapplied.push_back(Unapplied { index, term, place });
        self.entries.push(entry);
    }

    /// Number of missing payloads after a single replica has applied all its entries to `state`,
    /// which are all committed. Messages settled since the snapshot do not count.
    fn missing_payloads(&self, state: &ReplicaState) -> u64 {
        if state.data.hole_count() == 0 {
            return 0;
        }
        let mut state = state.clone();
        for (entry, Unapplied { place, .. }) in self.entries.iter().zip(&self.unapplied) {
            state.apply_entry(entry.index, events_of(entry).as_ref(), *place, |_, _| {});
        }
        state.data.hole_count()
    }
}
