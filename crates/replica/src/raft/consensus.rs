//! Raft for one replica of a shard: wraps the `raft` crate behind our own inputs and effects.
//!
//! The path is the same with one voter or many: propose, persist, confirm, apply committed entries.
//! A leader sends appends while its own disk writes. A follower sends promises only after its disk
//! has synced them.
//!
//! Election timeouts are seeded here, because the crate would draw them from the process's entropy.
//! The crate's own message encoding is never used on bytes from outside. See
//! docs/decisions/0005-consensus-engine.md for the traps of the crate.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use raft::{
    Config, ProgressState, RawNode, SnapshotStatus, StateRole, Storage,
    eraftpb::{Entry, HardState},
};
use swarmmq_codec::{DecodeError, Field, Reader};
use swarmmq_protocol::{id::Term, split_mix::mix};
use swarmmq_queues::bug::{Bug, Bugs};

use super::{
    membership::{Change, Membership},
    memory::Memory,
    translate,
};
use crate::wire::consensus::{Message, MessageKind, SnapshotMark};

pub use crate::wire::consensus::LogEntry;

/// Ticks between heartbeats. The node ticks every [`tick::PAUSE`](swarmmq_overlay::tick::PAUSE).
const HEARTBEAT_TICKS: usize = 1;
/// Minimum ticks without a heartbeat before an election. The seeded timeout is up to twice as long.
const ELECTION_TICKS: usize = 6;
/// Ticks within which a heartbeat response arrives if nothing is lost. The response can be delayed
/// by one tick.
const RESPONSE_TICKS: u64 = 3;
/// Bytes of entries in one append message.
const APPEND_BYTES_MAX: u64 = 1 << 20;
/// The same on a full uplink, where a heartbeat waits for the whole message before it.
pub const APPEND_BYTES_NARROW: usize = 32 << 10;
/// Append messages in flight to one follower. Together they are smaller than what a link can queue.
const APPENDS_IN_FLIGHT_MAX: usize = 32;
/// Applied entries, in bytes, that a leader keeps in memory for followers that lag. A follower that
/// lags further needs a snapshot, which costs every replica much more than this memory. The node
/// limits the total of all its shards.
const LEADER_RETAINED_BYTES_MAX: u64 = 32 << 20;
/// The same limit for a follower, which can become the next leader.
const FOLLOWER_RETAINED_BYTES_MAX: u64 = 4 << 20;

/// Raft's hard state: what must survive a crash besides the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hard {
    /// Current term.
    pub term: u64,
    /// Replica that got this replica's vote in the term; 0: none.
    pub vote: u64,
    /// Highest index known to be committed.
    pub commit: u64,
}

impl Hard {
    /// Encodes the hard state for the log.
    pub fn to_bytes(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.term.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.vote.to_be_bytes());
        bytes[16..].copy_from_slice(&self.commit.to_be_bytes());
        bytes
    }

    /// Decodes a hard state from the log.
    pub fn read(reader: &mut Reader<&[u8]>) -> Result<Self, DecodeError> {
        Ok(Self { term: reader.u64()?, vote: reader.u64()?, commit: reader.u64()? })
    }
}

/// State of a restarted replica, read from its disk.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    /// Latest hard state in the log.
    pub hard: Hard,
    /// Index that the snapshot covers; 0: no snapshot.
    pub snapshot_index: u64,
    /// Term of that index.
    pub snapshot_term: u64,
    /// Membership at that index; empty if this replica has not received it yet.
    pub membership: Membership,
    /// Entries above the snapshot, without gaps.
    pub entries: Vec<LogEntry>,
    /// The log is damaged. The replica votes, stores and follows, but never leads (safety rule 15).
    pub only_follows: bool,
}

/// One round of work requested by consensus.
#[derive(Debug, Default)]
pub struct Round {
    /// Number to pass to [`Consensus::persisted`].
    pub number: u64,
    /// Snapshot that replaces the state before anything else in this round.
    pub snapshot: Option<SnapshotMark>,
    /// Hard state to sync before `persisted(number)`.
    pub hard: Option<Hard>,
    /// Entries to sync before `persisted(number)`.
    pub entries: Vec<LogEntry>,
    /// Committed entries to apply now, in order.
    pub committed: Vec<LogEntry>,
    /// Whether `persisted(number)` must wait for a sync.
    pub must_sync: bool,
}

/// Progress of another replica, as known to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Highest index that it has synced.
    pub matched: u64,
    /// Whether the leader heard from it within the last election timeout.
    pub is_active: bool,
    /// Whether it is catching up through a snapshot.
    pub takes_snapshot: bool,
}

/// One replica's part in a shard's consensus group.
pub struct Consensus {
    raw: RawNode<Memory>,
    /// The membership in `raw`, sorted.
    membership: Membership,
    seed: u64,
    bugs: Bugs,
    /// Messages to send only after the round with this number is synced.
    held: VecDeque<(u64, Vec<Message>)>,
    /// Messages to send now.
    outbox: Vec<Message>,
    /// Number of the latest synced round, and of the latest round.
    rounds: (u64, u64),
    /// The hard state changed since it was last returned for storage.
    unsaved: bool,
    /// Round and index of a snapshot that is being written to disk. The crate must not count it as
    /// applied before it is synced.
    installing: Option<(u64, u64)>,
    /// Term and state of the crate, and the election timeout derived from them.
    seeded: ((u64, u64), usize),
    /// A leader expects entries here that this replica does not have: its disk was rolled back.
    lost_state: bool,
    /// The response to the latest heartbeat can wait for the next tick, because nothing depends on
    /// it.
    at_rest: bool,
    /// The response that waits.
    response: Option<Message>,
    /// Number of ticks so far. `active_at`: for each replica, the tick at which this leader last
    /// counted it as active.
    ticks: u64,
    active_at: BTreeMap<u64, u64>,
    only_follows: bool,
    /// See [`Consensus::stretch_timeout`]: what the ticks have added to the next one that counts.
    stretched: Duration,
    /// What the target of a transfer had at the last tick.
    transfer_matched: Option<u64>,
    /// Index up to which all replicas have synced the log, so that no leader sends those entries
    /// again. Followers learn it from heartbeats.
    matched_by_all: u64,
}

impl Consensus {
    /// Creates replica `id` from what its disk holds.
    ///
    /// * `seed` decides election timeouts. Equal seeds and inputs give equal behaviour.
    pub fn new(id: u64, restored: Restored, seed: u64, bugs: Bugs) -> Self {
        let hard = HardState {
            term: restored.hard.term.max(restored.snapshot_term),
            vote: if bugs.has(Bug::ForgetVoteOnRestart) { 0 } else { restored.hard.vote },
            commit: restored.hard.commit.max(restored.snapshot_index),
            ..HardState::default()
        };
        let membership = restored.membership.sorted();
        let mut memory = Memory {
            hard,
            membership: translate::membership_to_raft(membership.clone()),
            floor: (restored.snapshot_index, restored.snapshot_term),
            entries: VecDeque::new(),
            entry_bytes: 0,
            applied: (restored.snapshot_index, restored.snapshot_term),
        };
        let entries: Vec<Entry> = restored.entries.into_iter().map(translate::to_raft).collect();
        memory.append(&entries);
        memory.hard.commit = memory.hard.commit.min(memory.last());
        let config = Config {
            id,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied: restored.snapshot_index,
            max_size_per_msg: APPEND_BYTES_MAX,
            max_inflight_msgs: APPENDS_IN_FLIGHT_MAX,
            check_quorum: true,
            pre_vote: true,
            // The crate merges appends without a limit, into messages larger than a packet. See
            // [`Consensus::say`].
            batch_append: false,
            max_uncommitted_size: u64::MAX,
            max_committed_size_per_ready: 32 << 20,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, memory, &logger)
            .expect("a constant configuration and a checked log");
        let mut consensus = Self {
            raw,
            membership,
            seed,
            bugs,
            held: VecDeque::new(),
            outbox: Vec::new(),
            at_rest: false,
            response: None,
            ticks: 0,
            active_at: BTreeMap::new(),
            rounds: (0, 0),
            unsaved: false,
            installing: None,
            seeded: ((u64::MAX, 0), ELECTION_TICKS),
            lost_state: false,
            only_follows: restored.only_follows,
            stretched: Duration::ZERO,
            transfer_matched: None,
            matched_by_all: 0,
        };
        consensus.reseed();
        consensus
    }

    /// Sets whether a leader announces commits at once in separate messages. Otherwise followers
    /// learn of them with the next append or heartbeat, at most one tick later.
    ///
    /// Separate messages cost two more per pair of replicas and wake both. Membership changes are
    /// always announced at once.
    pub fn announcing_commits(mut self, at_once: bool) -> Self {
        self.raw.raft.skip_bcast_commit(!at_once);
        self
    }

    /// Makes the election timeout last about `timeout`, if called before each tick. The crate's own
    /// is fixed, so some ticks do not count for it. Heartbeats keep their pace.
    pub fn stretch_timeout(&mut self, timeout: Duration) {
        self.stretched += swarmmq_overlay::tick::PAUSE * ELECTION_TICKS as u32;
        let elapsed = &mut self.raw.raft.election_elapsed;
        match self.stretched.checked_sub(timeout) {
            Some(rest) => self.stretched = rest,
            None => *elapsed = elapsed.saturating_sub(1),
        }
    }

    /// Sets whether appends are short, so that heartbeats can pass between them.
    pub fn set_narrow(&mut self, is_narrow: bool) {
        self.raw.raft.max_msg_size =
            if is_narrow { APPEND_BYTES_NARROW as u64 } else { APPEND_BYTES_MAX };
    }

    /// Gives a transfer more time while its target gains entries. Behind a full uplink they take
    /// longer than the crate waits. That ends, because nothing is proposed meanwhile.
    fn extend_transfer(&mut self) {
        let target = self.raw.raft.lead_transferee;
        let matched = target.and_then(|replica| Some(self.progress(replica)?.matched));
        let before = std::mem::replace(&mut self.transfer_matched, matched);
        if before.is_some() && matched > before {
            self.raw.raft.election_elapsed = 0;
        }
    }

    /// Advances time by one tick. A single voter elects itself at its first tick.
    pub fn tick(&mut self) {
        self.at_rest = false;
        self.outbox.extend(self.response.take());
        // The crate would keep the capacity of the longest catch-up for ever.
        self.raw.raft.raft_log.unstable.entries.shrink_to(APPENDS_IN_FLIGHT_MAX);
        self.note_active();
        self.extend_transfer();
        if self.installing.is_some() {
            // Before an election the crate searches for unapplied entries. The snapshot being
            // written to disk has none.
            return;
        }
        let alone = self.is_alone() && self.rounds.0 == self.rounds.1;
        let raft = &self.raw.raft;
        if self.only_follows && raft.election_elapsed + 1 >= raft.randomized_election_timeout() {
            // Here the crate would start an election. Other candidates can have this replica's
            // vote.
            self.forget_leader();
        } else if alone && raft.state != StateRole::Leader {
            self.campaign();
        } else {
            self.raw.tick();
        }
        self.reseed();
    }

    /// Whether this leader has nothing to tell: every replica has all entries, and knows that they
    /// are committed.
    pub fn is_settled(&self) -> bool {
        let last = self.last_index();
        let mut others = self.raw.raft.prs().iter().filter(|(id, _)| **id != self.raw.raft.id);
        self.committed() == last
            && !self.is_transferring()
            && others.all(|(_, it)| [it.matched, it.committed_index] == [last; 2])
    }

    /// Does what a heartbeat and its responses would do. The next tick comes late, and only if that
    /// is missing, so it counts for more.
    pub fn sleep(&mut self) {
        // Only a settled group sleeps.
        self.shrink(0);
        let raft = &mut self.raw.raft;
        raft.election_elapsed = 1;
        if raft.state == StateRole::Leader {
            // The next tick begins a new check of the majority.
            raft.election_elapsed = ELECTION_TICKS - 1;
            raft.mut_prs().iter_mut().for_each(|(_, progress)| progress.recent_active = true);
        }
    }

    /// Number of ticks so far.
    #[cfg(feature = "test-hooks")]
    pub fn ticks(&self) -> u64 {
        self.ticks
    }

    fn is_alone(&self) -> bool {
        let voters = self.raw.raft.prs().conf().voters().ids();
        voters.len() == 1 && voters.contains(self.raw.raft.id)
    }

    /// Starts an election, unless this replica must not lead.
    pub fn campaign(&mut self) {
        if self.raw.raft.promotable() && self.installing.is_none() && !self.only_follows {
            self.raw.campaign().expect("campaigning is always allowed to a voter");
        }
        self.reseed();
    }

    /// The damage is repaired or void, so this replica can lead again.
    pub fn may_lead_again(&mut self) {
        self.only_follows = false;
    }

    /// The leader's process has ended. This replica stops following it and can vote for others.
    pub fn forget_leader(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Follower {
            let term = raft.term;
            raft.become_follower(term, 0);
        }
        self.reseed();
    }

    /// Steps down as a leader whose proposals do not commit, so that another replica can lead.
    pub fn step_down(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Leader {
            let term = raft.term;
            raft.become_follower(term, 0);
        }
        self.reseed();
    }

    /// Records which replicas are active. The crate resets this information whenever it checks for
    /// a majority, and responses can arrive two ticks later.
    fn note_active(&mut self) {
        self.ticks += 1;
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            self.active_at.clear();
            return;
        }
        let active = raft.prs().iter().filter(|(_, progress)| progress.recent_active);
        self.active_at.extend(active.map(|(replica, _)| (*replica, self.ticks)));
    }

    /// Starts a leadership transfer to `replica`, which completes once that replica has all
    /// entries.
    pub fn transfer(&mut self, replica: u64) {
        self.raw.transfer_leader(replica);
    }

    /// Whether a leadership transfer is in progress. Nothing can be proposed meanwhile.
    pub fn is_transferring(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// Handles a message from another replica. Invalid messages are dropped.
    pub fn step(&mut self, message: Message) {
        let held = self.raw.raft.raft_log.last_index();
        if message.kind == MessageKind::Heartbeat && message.commit > held {
            // The leader expects entries that this replica once promised to have. Two cases prove
            // nothing: a leader of an earlier term, and a replica that was removed and has
            // forgotten its state.
            self.lost_state |= message.term >= self.raw.raft.term && !self.membership().is_empty();
            return;
        }
        if message.kind == MessageKind::TimeoutNow
            && (self.installing.is_some() || self.only_follows)
        {
            return;
        }
        self.at_rest =
            message.kind == MessageKind::Heartbeat && [message.index, message.commit] == [held; 2];
        if message.kind == MessageKind::Heartbeat && message.term >= self.raw.raft.term {
            self.matched_by_all = message.match_hint;
        }
        // The crate can add entries to an empty append that it has not sent yet. If its view of the
        // follower was reset in between, they start before the append's index. Such an append
        // counts as lost and is sent again.
        if message.kind == MessageKind::Append
            && message.entries.first().is_some_and(|first| first.index != message.index + 1)
        {
            return;
        }
        // The crate refuses messages from replicas that are no longer members.
        let _ = self.raw.step(translate::message_to_raft(message));
        self.reseed();
    }

    /// Whether the next round replaces the state by a snapshot.
    pub fn has_snapshot(&self) -> bool {
        self.raw.snap().is_some_and(|snapshot| !snapshot.is_empty())
    }

    /// Whether a leader expects entries that are missing on this disk: the disk was rolled back.
    #[inline]
    pub fn has_lost_state(&self) -> bool {
        self.lost_state
    }

    /// `replica` is unreachable. Appends to it are not pipelined until it responds.
    pub fn unreachable(&mut self, replica: u64) {
        if self.raw.raft.state == StateRole::Leader {
            self.raw.report_unreachable(replica);
            if self.progress(replica).is_some_and(|progress| progress.takes_snapshot) {
                self.raw.report_snapshot(replica, SnapshotStatus::Failure);
            }
        }
    }

    /// Whether this replica is the leader and can propose.
    #[inline]
    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Whether this replica is a voter.
    pub fn is_voter(&self) -> bool {
        self.raw.raft.promotable()
    }

    /// Latest term that this replica knows.
    #[inline]
    pub fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    /// Replica that it voted for in this term; 0: none.
    pub fn vote(&self) -> u64 {
        self.raw.raft.vote
    }

    /// Current leader as far as known; 0: none.
    #[inline]
    pub fn leader(&self) -> u64 {
        self.raw.raft.leader_id
    }

    /// Highest index in the log, synced or not.
    #[inline]
    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// Highest index known to be committed.
    #[inline]
    pub fn committed(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Progress of `replica`; `None` unless this replica leads.
    pub fn progress(&self, replica: u64) -> Option<Progress> {
        let raft = &self.raw.raft;
        let progress = raft.prs().get(replica)?;
        let was_active =
            self.active_at.get(&replica).is_some_and(|at| self.ticks - at < RESPONSE_TICKS);
        Some(Progress {
            matched: progress.matched,
            is_active: progress.recent_active || replica == raft.id || was_active,
            takes_snapshot: progress.state == ProgressState::Snapshot,
        })
    }

    /// Appends `data` to the leader's log. Returns its index, or `None` if this replica cannot
    /// propose.
    pub fn propose(&mut self, data: Vec<u8>) -> Option<u64> {
        self.raw.propose(Vec::new(), data).ok()?;
        Some(self.last_index())
    }

    /// Proposes a membership change. Returns false if it was refused, for example because another
    /// change is in progress.
    pub fn propose_change(&mut self, change: Change) -> bool {
        !self.is_changing()
            && self
                .raw
                .propose_conf_change(change.to_bytes().to_vec(), translate::change_to_raft(change))
                .is_ok()
    }

    /// Whether a membership change is in progress.
    pub fn is_changing(&self) -> bool {
        self.raw.raft.has_pending_conf()
    }

    /// The next round of work, if there is any. Its entries are already in memory afterwards.
    pub fn round(&mut self) -> Option<Round> {
        if !self.raw.has_ready() {
            return None;
        }
        let mut ready = self.raw.ready();
        let number = ready.number();
        let snapshot = (!ready.snapshot().is_empty()).then(|| translate::mark_of(ready.snapshot()));
        if let Some(mark) = &snapshot {
            let membership = ready.snapshot().get_metadata().get_conf_state().clone();
            self.raw.mut_store().restore(mark.index, mark.term, membership);
            self.update_membership();
            self.installing = Some((number, mark.index));
        }
        let entries = ready.take_entries();
        self.raw.mut_store().append(&entries);
        if let Some(hard) = ready.hs() {
            self.raw.mut_store().hard = hard.clone();
            self.unsaved = true;
        }
        // The commit index needs no sync of its own and is saved with the next one. A restarted
        // replica therefore lags at most one membership change behind replicas that already act on
        // it.
        let save = ready.must_sync() && std::mem::take(&mut self.unsaved);
        let hard = save.then(|| self.hard());
        let committed = ready.take_committed_entries();
        for message in ready.take_messages().into_iter().filter_map(translate::message_from_raft) {
            self.say(message);
        }
        let promises: Vec<Message> = ready
            .take_persisted_messages()
            .into_iter()
            .filter_map(translate::message_from_raft)
            .collect();
        if self.bugs.has(Bug::AckEntriesBeforeSync) {
            self.outbox.extend(promises);
        } else if !promises.is_empty() {
            self.held.push_back((number, promises));
        }
        let round = Round {
            number,
            snapshot,
            hard,
            must_sync: ready.must_sync(),
            entries: translate::all_from_raft(entries),
            committed: translate::all_from_raft(committed),
        };
        self.rounds.1 = number;
        self.raw.advance_append_async(ready);
        self.reseed();
        Some(round)
    }

    /// Confirms that all rounds up to `number` are synced.
    pub fn persisted(&mut self, number: u64) {
        self.rounds.0 = number;
        self.raw.on_persist_ready(number);
        if let Some((_, index)) = self.installing.take_if(|(round, _)| *round <= number)
            && self.raw.raft.raft_log.applied < index
        {
            self.raw.advance_apply_to(index);
        }
        while self.held.front().is_some_and(|(round, _)| *round <= number) {
            let (_, promises) = self.held.pop_front().expect("looked at above");
            self.outbox.extend(promises);
        }
        self.reseed();
    }

    /// Adds a message to the outbox. An append that continues the previous one to the same replica
    /// is merged into it, up to the size limit. Entries proposed together then cost each follower
    /// one message.
    fn say(&mut self, mut message: Message) {
        let before = self.outbox.iter_mut().rev().find(|before| before.to == message.to);
        if let Some(before) = before
            && message.kind == MessageKind::Append
            && before.is_continued_by(&message)
            && before.encoded_bytes() + message.encoded_bytes() <= APPEND_BYTES_MAX as usize
        {
            before.commit = before.commit.max(message.commit);
            before.entries.append(&mut message.entries);
            return;
        }
        self.outbox.push(message);
    }

    /// Moves the messages to send now into `out`.
    ///
    /// A heartbeat carries the length of the leader's log. A follower whose log is complete and
    /// committed responds with its next tick. Its node then sends heartbeats of its own, and both
    /// share a packet.
    pub fn take_messages(&mut self, out: &mut Vec<Message>) {
        let (last, matched) = (self.last_index(), self.matched_by_all);
        for mut message in self.outbox.drain(..) {
            match message.kind {
                MessageKind::HeartbeatResponse if self.at_rest => {
                    self.response = Some(message);
                    continue;
                }
                MessageKind::Heartbeat => (message.index, message.match_hint) = (last, matched),
                _ => {}
            }
            out.push(message);
        }
    }

    /// Applies a committed membership change.
    pub fn apply_change(&mut self, change: Change) {
        // A change that is already in effect, or that would remove the last voter, changes nothing.
        if let Ok(membership) = self.raw.apply_conf_change(&translate::change_to_raft(change)) {
            self.raw.mut_store().membership = membership;
            self.update_membership();
        }
        // The removed replica may have been elected before it applied its removal. The crate does
        // not expect a leader outside the membership and panics when that leader's disk write
        // completes.
        if self.raw.raft.prs().get(self.raw.raft.id).is_none() {
            self.step_down();
        }
        self.reseed();
    }

    fn update_membership(&mut self) {
        self.membership = translate::membership_from_raft(&self.raw.store().membership);
    }

    /// Membership as of the latest applied change.
    #[inline]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// All entries up to `index` are applied and can be dropped from memory.
    pub fn applied(&mut self, index: u64) {
        let term = self.raw.store().term(index).unwrap_or(self.raw.store().applied.1);
        self.raw.advance_apply_to(index);
        let raft = &self.raw.raft;
        let (needed_above, bytes_max) = if raft.prs().iter().count() <= 1 {
            (index, 0)
        } else if raft.state == StateRole::Leader {
            let matched = raft.prs().iter().map(|(_, progress)| progress.matched);
            self.matched_by_all = matched.min().unwrap_or(index);
            (self.matched_by_all, LEADER_RETAINED_BYTES_MAX)
        } else {
            (self.matched_by_all, FOLLOWER_RETAINED_BYTES_MAX)
        };
        let memory = self.raw.mut_store();
        memory.applied = (index, term);
        memory.forget(needed_above, bytes_max);
    }

    /// The entries above `index`, if the log has or had an entry of `term` at `index`. `None` if
    /// another log would continue there.
    pub fn entries_above(&self, index: u64, term: u64) -> Option<Vec<LogEntry>> {
        let memory = self.raw.store();
        memory.term(index).ok().filter(|known| *known == term)?;
        let above = memory.entries.iter().filter(|entry| entry.index > index);
        Some(translate::all_from_raft(above.cloned().collect()))
    }

    /// Bytes of entries kept in memory.
    pub fn retained_bytes(&self) -> u64 {
        self.raw.store().entry_bytes
    }

    /// Drops applied entries until at most `bytes_max` are in memory.
    pub fn shrink(&mut self, bytes_max: u64) {
        self.raw.mut_store().forget(0, bytes_max);
    }

    /// Latest hard state, for snapshots.
    pub fn hard(&self) -> Hard {
        let hard = &self.raw.store().hard;
        Hard { term: hard.term, vote: hard.vote, commit: hard.commit }
    }

    /// Sets the election timeout from seed, replica, term and state. The crate would draw a new one
    /// from the process's entropy whenever its state changes.
    fn reseed(&mut self) {
        let raft = &mut self.raw.raft;
        let now = (raft.term, raft.state as u64);
        if self.seeded.0 != now {
            let mixed = mix(self.seed ^ raft.id.rotate_left(17) ^ (now.0 << 8) ^ now.1);
            self.seeded = (now, ELECTION_TICKS + (mixed % ELECTION_TICKS as u64) as usize);
        }
        raft.set_randomized_election_timeout(self.seeded.1);
    }
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus")
            .field("term", &self.term())
            .field("leader", &self.leader())
            .finish()
    }
}

#[cfg(test)]
#[path = "consensus_tests.rs"]
mod tests;
