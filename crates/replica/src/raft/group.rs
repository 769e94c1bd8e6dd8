//! One replica in its consensus group: what Raft leaves open.
//!
//! [`Consensus`] follows the protocol. [`RaftGroup`] decides when to start an election early, when
//! a leader that cannot commit gives up, which replica it passes leadership to, and which
//! membership change comes next.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use swarmmq_admin::settings::ClusterSettings;
use swarmmq_catalog::replicas::{Placement, node_of};
use swarmmq_overlay::tick;
use swarmmq_protocol::{
    id::{NodeId, ShardId, Term},
    time::Instant,
};
use swarmmq_queues::bug::{Bug, Bugs};

use super::{
    consensus::{Consensus, Hard, Progress, Restored, Round},
    membership::{Change, Membership},
    silence::{Silence, Timing},
};
use crate::wire::consensus::{Message, MessageKind};

/// Index and term from which every consensus group starts. Later entries are in the log; earlier
/// ones never existed.
pub const FOUNDING_INDEX: u64 = 1;

/// Election timeouts after which a leader steps down if no proposal commits (safety rule 22).
const STALL_TIMEOUTS: u32 = 2;
/// Delay between candidates after their leader has ended or stalled. The first one starts at once.
const STAGGER: Duration = Duration::from_millis(25);
/// Time for the election of one candidate. Then another one tries, or the same again: the other
/// voters may have given up on the leader only by now.
const CAMPAIGN_TIME: Duration = Duration::from_millis(60);
/// Attempts of an early election. They last about as long as the election timeout.
const CAMPAIGNS_MAX: u8 = 8;
/// Time without requests after which the leader restarts a snapshot transfer.
const SNAPSHOT_SILENCE_MAX: Duration = Duration::from_secs(5);
/// Time before a removed replica can join again under the same id. Its old confirmations must not
/// arrive any more: the leader would count entries that the replica has forgotten.
const RETURN_TIME: Duration = Duration::from_secs(10);
/// Time during which a replica that refused leadership is not chosen again.
const REFUSAL_TIME: Duration = Duration::from_secs(5);
/// Time by which a heartbeat postpones a tick: until the next one is half a tick late.
const SLEEP_TIME: Duration = tick::PAUSE.saturating_mul(3).checked_div(2).unwrap();
/// Entries that a follower can lack and still count as caught up.
const CAUGHT_UP_ENTRIES: u64 = 64;

/// Role of this replica, as of the latest [`RaftGroup::take_role`].
#[derive(Debug)]
enum Role {
    /// Follows a leader, or takes part in an election.
    Follower,
    Leader {
        term: u64,
        /// Since when proposals do not commit, and the commit index at that time.
        stalled_since: Option<(Instant, u64)>,
    },
}

/// What a leader has to remember about the group. Followers note it too, because they can become
/// the leader. Forgotten when a term of this replica ends.
#[derive(Debug, Default)]
struct Notes {
    /// Index of the entry that marks the latest membership change as applied. `None`: it still has
    /// to be proposed.
    membership_marked_at: Option<u64>,
    /// When replicas were removed from the group.
    removed_at: BTreeMap<u64, Instant>,
    /// When each replica that receives a snapshot last sent a request.
    snapshot_requested_at: BTreeMap<u64, Instant>,
    /// Latest target of a leadership transfer, and when it started. A target that has not taken
    /// over has refused.
    transfer: Option<(u64, Instant)>,
}

/// An election that does not wait for the election timeout.
#[derive(Clone, Copy, Debug)]
struct EarlyElection {
    at: Instant,
    /// The term that is to end. In a later one, another campaign would only disturb the candidate.
    term: Term,
    attempts_left: u8,
}

/// Next step towards a placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementStep {
    /// Propose this membership change.
    Change(Change),
    /// Transfer leadership to this replica. Only the leader itself is left to remove.
    Transfer(u64),
    /// Wait: another step is in progress, or replicas are not ready for the next one.
    Wait,
    /// The membership matches the placement as far as it can, or another replica has to continue.
    Done,
}

/// One replica's part in a consensus group.
#[derive(Debug)]
pub struct RaftGroup {
    replica: u64,
    seed: u64,
    announces_commits: bool,
    bugs: Bugs,
    consensus: Consensus,
    role: Role,
    notes: Notes,
    next_tick: Instant,
    early_election: Option<EarlyElection>,
    silence: Silence,
    /// Commit index of the latest append, or index of the latest snapshot offer, from a leader.
    fed_as_of: u64,
    /// A leader has announced a later membership without this replica.
    is_removed: bool,
    /// Rounds that wait for a sync, in order.
    unsynced: VecDeque<u64>,
    /// Number of the latest round.
    last_round: u64,
}

impl RaftGroup {
    /// Creates `replica` from what its disk holds.
    ///
    /// * `seed` decides election timeouts. Equal seeds and inputs give equal behaviour.
    /// * `announces_commits`: see [`Consensus::announcing_commits`].
    pub fn new(
        replica: u64,
        restored: Restored,
        seed: u64,
        announces_commits: bool,
        bugs: Bugs,
    ) -> Self {
        let consensus =
            Consensus::new(replica, restored, seed, bugs).announcing_commits(announces_commits);
        Self {
            replica,
            seed,
            announces_commits,
            bugs,
            consensus,
            role: Role::Follower,
            notes: Notes::default(),
            next_tick: Instant(0),
            early_election: None,
            silence: Silence::default(),
            fed_as_of: 0,
            is_removed: false,
            unsynced: VecDeque::new(),
            last_round: 0,
        }
    }

    /// Continues from another state. As in a restart of the process, unsent messages are lost. No
    /// round may wait for a sync, because its confirmation would count for the new state.
    pub fn restart(&mut self, restored: Restored) {
        assert!(!self.has_unsynced_rounds(), "rounds of the old state are being written");
        let consensus = Consensus::new(self.replica, restored, self.seed, self.bugs);
        self.consensus = consensus.announcing_commits(self.announces_commits);
        self.last_round = 0;
    }

    /// Continues in a new group, or without state. Earlier announcements and plans do not count.
    pub fn start_over(&mut self, restored: Restored) {
        self.restart(restored);
        self.is_removed = false;
        self.early_election = None;
    }

    /// Whether this replica was removed and can delete its state now.
    pub fn can_retire(&self) -> bool {
        self.is_removed && !self.consensus.is_leader() && !self.has_unsynced_rounds()
    }

    /// Forgets everything but the vote, after this replica was removed.
    pub fn retire(&mut self) {
        let hard = Hard { commit: 0, ..self.consensus.hard() };
        self.start_over(Restored { hard, ..Restored::default() });
        self.fed_as_of = 0;
    }

    /// Takes the timing of elections from the settings.
    pub fn tune(&mut self, settings: &ClusterSettings) {
        self.silence.timing = Timing::of(settings);
    }

    /// See [`Consensus::set_narrow`].
    pub fn set_narrow(&mut self, is_narrow: bool) {
        self.consensus.set_narrow(is_narrow);
    }

    /// Id of this replica.
    pub fn replica(&self) -> u64 {
        self.replica
    }

    /// The protocol's view of the group, read-only.
    #[inline]
    pub fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// The replicas, as of the latest applied change.
    fn membership(&self) -> &Membership {
        self.consensus.membership()
    }

    fn replicas_of(&self, node: NodeId) -> Vec<u64> {
        self.membership().members().filter(|replica| node_of(*replica) == node).collect()
    }

    /// Node of the current leader, as far as this replica knows.
    #[inline]
    pub fn leader(&self) -> Option<NodeId> {
        Some(self.consensus.leader()).filter(|leader| *leader != 0).map(node_of)
    }

    /// When [`RaftGroup::tick`] has work to do next.
    ///
    /// * `is_recovering`: the replica takes no part in consensus at present.
    pub fn next_wake(&self, is_recovering: bool) -> Option<Instant> {
        let alone = self.consensus.is_leader() && self.membership().members().count() == 1;
        let ticks = !self.membership().is_empty() && !alone && !is_recovering;
        let (election, stall) = (self.early_election.map(|it| it.at), self.stalled_at());
        let next_tick = stall.map_or(self.next_tick, |at| at.min(self.next_tick));
        [ticks.then_some(next_tick), election].into_iter().flatten().min()
    }

    /// Starts an election at this time, unless there is a leader by then.
    pub fn campaign_at(&mut self, at: Instant) {
        let term = self.consensus.term();
        self.early_election = Some(EarlyElection { at, term, attempts_left: CAMPAIGNS_MAX });
    }

    /// Notes that a request waits for the leader, whose stall is then worth an election.
    pub fn requested(&mut self, now: Instant) {
        self.silence.requested(now);
    }

    /// When this replica has last heard a leader.
    pub(crate) fn leader_heard_at(&self) -> Option<Instant> {
        self.silence.leader_heard_at
    }

    /// When this replica gives up on its leader, unless it hears from it before.
    fn stalled_at(&self) -> Option<Instant> {
        let follows = self.consensus.is_voter() && !self.consensus.is_leader();
        self.silence.matters_at(self.consensus.leader()).filter(|_| follows)
    }

    /// Stops following the leader, and plans a campaign. The voters take turns, so that they do not
    /// split their votes.
    ///
    /// * `shard`: varies the turns, so that the shards of one leader go to different nodes.
    fn replace_leader(&mut self, now: Instant, shard: ShardId) {
        let leader = self.consensus.leader();
        self.consensus.forget_leader();
        self.silence.give_up();
        let others = || self.membership().voters.iter().filter(|voter| **voter != leader);
        if let Some(rank) = others().position(|voter| *voter == self.replica) {
            let slot = (rank + shard.0 as usize % others().count()) % others().count();
            self.campaign_at(now + STAGGER * slot as u32);
        }
    }

    fn campaign_if_due(&mut self, now: Instant) {
        let Some(due) = self.early_election.take_if(|election| election.at <= now) else { return };
        if self.consensus.leader() == 0 && self.consensus.term() == due.term {
            self.consensus.campaign();
            let (at, attempts_left) = (now + CAMPAIGN_TIME, due.attempts_left - 1);
            self.early_election =
                (attempts_left > 0).then_some(EarlyElection { at, attempts_left, ..due });
        }
    }

    /// Postpones the next tick, because the heartbeat of a node stands for that of this group: of
    /// its leader, or of all its followers.
    pub fn sleep(&mut self, now: Instant) {
        self.consensus.sleep();
        self.silence.tick();
        if !self.consensus.is_leader() {
            self.silence.heard(now, self.consensus.leader(), true);
        }
        self.next_tick = now + SLEEP_TIME;
    }

    /// Makes a tick due, if it was postponed.
    pub fn wake(&mut self, now: Instant) {
        self.next_tick = self.next_tick.min(now);
    }

    /// Passes time. Returns whether a tick was due.
    pub fn tick(&mut self, now: Instant, shard: ShardId) -> bool {
        self.silence.woken(now, self.next_tick);
        if self.stalled_at().is_some_and(|at| at <= now) {
            self.replace_leader(now, shard);
        }
        self.campaign_if_due(now);
        if now < self.next_tick {
            return false;
        }
        self.silence.tick();
        self.consensus.stretch_timeout(self.silence.timing.timeout);
        self.consensus.tick();
        self.next_tick = tick::after(node_of(self.replica), now);
        true
    }

    /// Does what only a leader does at each tick: steps down if its proposals do not commit, and
    /// restarts silent snapshot transfers. Returns whether it stepped down.
    pub fn tick_leader(&mut self, now: Instant) -> bool {
        if !self.consensus.is_leader() {
            return false;
        }
        if self.is_stalled(now) {
            self.consensus.step_down();
            return true;
        }
        for replica in self.membership().members().collect::<Vec<_>>() {
            if self.consensus.progress(replica).is_some_and(|progress| progress.takes_snapshot) {
                let heard = self.notes.snapshot_requested_at.entry(replica).or_insert(now);
                if now.since(*heard) > SNAPSHOT_SILENCE_MAX {
                    *heard = now;
                    self.consensus.unreachable(replica);
                }
            }
        }
        false
    }

    fn is_stalled(&mut self, now: Instant) -> bool {
        let (last, committed) = (self.consensus.last_index(), self.consensus.committed());
        let alone = self.membership().voters.len() == 1;
        let Role::Leader { stalled_since, .. } = &mut self.role else { return false };
        match stalled_since {
            _ if last == committed => *stalled_since = None,
            Some((since, mark)) if *mark == committed => {
                return now.since(*since) > self.silence.timing.timeout * STALL_TIMEOUTS && !alone;
            }
            _ => *stalled_since = Some((now, committed)),
        }
        false
    }

    /// The term of this replica as leader, as of the latest [`RaftGroup::take_role`].
    fn led_term(&self) -> Option<u64> {
        match self.role {
            Role::Follower => None,
            Role::Leader { term, .. } => Some(term),
        }
    }

    /// Whether this replica led at the latest [`RaftGroup::take_role`].
    pub fn was_leader(&self) -> bool {
        self.led_term().is_some()
    }

    /// Whether a term of this replica ended or started since the latest [`RaftGroup::take_role`].
    pub fn is_role_outdated(&self) -> bool {
        self.led_term() != self.consensus.is_leader().then_some(self.consensus.term().0)
    }

    /// Takes the role that the protocol gives to this replica.
    pub fn take_role(&mut self) {
        self.role = if self.consensus.is_leader() {
            Role::Leader { term: self.consensus.term().0, stalled_since: None }
        } else {
            Role::Follower
        };
    }

    /// Ends the term of this replica as leader.
    pub fn end_term(&mut self) {
        self.role = Role::Follower;
        self.notes = Notes::default();
    }

    /// Steps down if another replica leads in the later `term`. Returns whether it did.
    ///
    /// This replica may not have heard of the election itself. Messages that it still delivered
    /// could already be delivered by the new leader.
    pub fn superseded(&mut self, term: Term) -> bool {
        let is_over = self.consensus.is_leader() && self.consensus.term() < term;
        if is_over {
            self.consensus.step_down();
        }
        is_over
    }

    /// Handles a message from another replica. Returns the announcement of a snapshot that this
    /// replica needs. [`RaftGroup::snapshot_received`] takes it back once the snapshot is complete.
    pub fn step(&mut self, now: Instant, message: Message) -> Option<Message> {
        // A replica without state must not vote. It may have been removed and have forgotten its
        // entries. If a candidate still counts it as a voter, its vote could elect a leader without
        // these entries.
        let is_vote_request =
            matches!(message.kind, MessageKind::RequestVote | MessageKind::RequestPreVote);
        if is_vote_request && self.membership().is_empty() {
            return None;
        }
        self.listen(now, &message);
        let feeds = matches!(message.kind, MessageKind::Append | MessageKind::Snapshot);
        if feeds && message.term >= self.consensus.term().0 {
            let as_of = message.snapshot.as_ref().map_or(message.commit, |mark| mark.index);
            self.fed_as_of = self.fed_as_of.max(as_of);
            self.is_removed = false;
        }
        let lags =
            message.snapshot.as_ref().is_some_and(|mark| mark.index > self.consensus.committed());
        if message.kind != MessageKind::Snapshot || !lags {
            self.consensus.step(message);
            return None;
        }
        if message.term < self.consensus.term().0 {
            return None;
        }
        // Until the snapshot is complete, a heartbeat tells consensus who leads.
        self.consensus.step(Message {
            kind: MessageKind::Heartbeat,
            from: message.from,
            to: message.to,
            term: message.term,
            ..Message::default()
        });
        Some(message)
    }

    /// Takes what a message says about the leader's silence, before consensus gets it.
    fn listen(&mut self, now: Instant, message: &Message) {
        let is_current = message.term >= self.consensus.term().0;
        let leads = matches!(message.kind, MessageKind::Append | MessageKind::Heartbeat);
        self.silence.heard(now, message.from, leads && is_current);
        if leads && !message.entries.is_empty() {
            self.silence.requested(now);
        }
        if message.kind != MessageKind::RequestPreVote || !is_current {
            return;
        }
        self.silence.woken(now, self.next_tick);
        let is_silent = self.silence.ends_at(self.consensus.leader()).is_some_and(|at| at <= now);
        if is_silent && !self.consensus.is_leader() {
            self.consensus.forget_leader();
            self.silence.give_up();
            // The candidate may lack entries that this replica has.
            self.campaign_at(now + CAMPAIGN_TIME);
        } else if let Some(own) = &mut self.early_election {
            // A candidate that lacks entries cannot get this vote, so its turn is over.
            own.at = match message.index < self.consensus.last_index() {
                true => now + own.at.since(now + STAGGER),
                false => own.at.max(now + STAGGER),
            };
        }
    }

    /// Tells consensus about a complete snapshot. Returns whether the next round installs it.
    /// Otherwise consensus has found the missing entries in its own log.
    pub fn snapshot_received(&mut self, announcement: Message) -> bool {
        self.consensus.step(announcement);
        self.consensus.has_snapshot()
    }

    /// Handles the leader's announcement of the group's membership.
    ///
    /// * `applied`: index of the leader's state. The announcement counts only if that is newer than
    ///   ours.
    /// * `may_leave`: the announcement can prove that this replica was removed.
    pub fn membership_announced(
        &mut self,
        voters: &[u64],
        learners: &[u64],
        applied: u64,
        may_leave: bool,
    ) {
        let belongs = voters.contains(&self.replica) || learners.contains(&self.replica);
        // Appends and announcements can overtake each other. A replica that receives entries was a
        // member then, even before it has the entry that says so, and may have confirmed some. Only
        // a later state can prove the opposite.
        let is_news = applied > self.consensus.last_index() && applied >= self.fed_as_of;
        self.is_removed = may_leave && !belongs && !self.membership().is_empty() && is_news;
    }

    /// Handles an unreachable node.
    ///
    /// * `gone`: its process has ended.
    pub fn lost_node(&mut self, now: Instant, node: NodeId, gone: bool, shard: ShardId) {
        for replica in self.replicas_of(node) {
            self.consensus.unreachable(replica);
        }
        if gone && self.leader() == Some(node) && !self.consensus.is_leader() {
            self.replace_leader(now, shard);
        }
    }

    /// Proposes an entry. Returns its index, or `None` if this replica cannot propose.
    pub fn propose(&mut self, data: Vec<u8>) -> Option<u64> {
        self.consensus.propose(data)
    }

    /// The next round of work, if there is any.
    pub fn round(&mut self) -> Option<Round> {
        self.consensus.round()
    }

    /// The records of a round are appended to the log.
    ///
    /// * `waits`: the round counts only after a sync, which [`RaftGroup::persisted`] reports.
    pub fn round_written(&mut self, round: u64, waits: bool) {
        self.last_round = round;
        if waits {
            self.unsynced.push_back(round);
        } else if self.unsynced.is_empty() {
            // Confirming a round confirms all earlier ones, so this round waits while an earlier
            // one waits for the disk.
            self.consensus.persisted(round);
        }
    }

    /// A round is synced. Confirms it and all later rounds that waited only for it.
    pub fn persisted(&mut self, round: u64) {
        while self.unsynced.front().is_some_and(|first| *first <= round) {
            self.unsynced.pop_front();
        }
        let through = self.unsynced.front().map_or(self.last_round, |next| next - 1);
        self.consensus.persisted(through);
    }

    /// Whether a round waits for a sync.
    pub fn has_unsynced_rounds(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// All entries up to `index` are applied.
    pub fn applied(&mut self, index: u64) {
        self.consensus.applied(index);
    }

    /// Moves the messages to send now into `out`.
    pub fn take_messages(&mut self, out: &mut Vec<Message>) {
        self.consensus.take_messages(out);
    }

    /// Drops applied entries until at most `bytes_max` are in memory.
    pub fn shrink(&mut self, bytes_max: u64) {
        self.consensus.shrink(bytes_max);
    }

    /// The damage of the log is repaired or void, so this replica can lead again.
    pub fn may_lead_again(&mut self) {
        self.consensus.may_lead_again();
    }

    /// Applies a committed membership change and returns the new membership.
    pub fn apply_change(&mut self, now: Instant, change: Change) -> Membership {
        if let Change::Remove(replica) = change {
            self.notes.removed_at.insert(replica, now);
        }
        self.notes.membership_marked_at = None;
        self.consensus.apply_change(change);
        self.membership().clone()
    }

    /// Proposes an empty entry after a membership change or at the start of a term.
    pub fn mark_membership(&mut self) {
        if self.notes.membership_marked_at.is_none() {
            self.notes.membership_marked_at = self.consensus.propose(Vec::new());
        }
    }

    /// Whether the current membership would survive a restart of all replicas.
    ///
    /// For that, a majority of voters must have stored an entry proposed after the latest change
    /// was applied. With it they store that the change is committed.
    pub fn is_membership_settled(&self) -> bool {
        let Some(index) = self.notes.membership_marked_at else { return false };
        let has_mark = |voter| self.consensus.progress(voter).is_some_and(|it| it.matched >= index);
        !self.membership().is_joint() && self.membership().has_quorum(has_mark)
    }

    /// Node `to` has requested a part of a snapshot: it is still catching up.
    pub fn snapshot_requested(&mut self, now: Instant, to: NodeId) {
        for replica in self.replicas_of(to) {
            self.notes.snapshot_requested_at.insert(replica, now);
        }
    }

    /// Replicas that lack at most a few of the latest entries, as known to the leader.
    pub fn in_sync(&self) -> Vec<u64> {
        self.membership().members().filter(|replica| self.is_caught_up(*replica)).collect()
    }

    fn is_caught_up(&self, replica: u64) -> bool {
        let progress = self.consensus.progress(replica);
        progress.is_some_and(|Progress { matched, is_active, takes_snapshot }| {
            // In a short log every replica is close to the end, even one that has confirmed
            // nothing.
            let has_begun = matched >= FOUNDING_INDEX;
            is_active
                && has_begun
                && !takes_snapshot
                && matched + CAUGHT_UP_ENTRIES >= self.consensus.last_index()
        })
    }

    /// Whether a majority of the other voters is up and has all entries. A smaller group could
    /// otherwise need a voter that is lost.
    fn can_spare(&self, voter: u64, is_up: &dyn Fn(NodeId) -> bool) -> bool {
        let rest = || self.membership().voters.iter().copied().filter(|other| *other != voter);
        let is_here =
            |it: &u64| is_up(node_of(*it)) && (*it == self.replica || self.is_caught_up(*it));
        rest().filter(is_here).count() * 2 > rest().count()
    }

    /// Decides the next step towards `placement`. Only for the leader.
    ///
    /// * `may_lead`: nodes preferred as the next leader.
    /// * `may_stay`: members that no operator drains.
    pub fn next_step(
        &self,
        now: Instant,
        placement: &Placement,
        is_up: &dyn Fn(NodeId) -> bool,
        may_lead: &dyn Fn(NodeId) -> bool,
        may_stay: &dyn Fn(NodeId) -> bool,
    ) -> PlacementStep {
        if self.consensus.is_transferring() || self.membership().meets(placement) {
            return PlacementStep::Done;
        }
        if self.consensus.is_changing() {
            return PlacementStep::Wait;
        }
        let (voters, is_joint) = (&self.membership().voters, self.membership().is_joint());
        if is_joint && voters.contains(&self.replica) {
            return PlacementStep::Change(Change::CompleteSwap);
        }
        if !is_joint && let Some(change) = self.next_change(now, placement, is_up, may_stay) {
            return PlacementStep::Change(change);
        }
        if !is_joint && placement.voters.contains(&self.replica) {
            // A change can wait for as long as a node is down, or a ready learner waits for a spare
            // voter. Leadership may move meanwhile.
            let waits =
                |it: &u64| !is_up(node_of(*it)) || !voters.contains(it) && self.is_caught_up(*it);
            let stays = placement.voters.iter().all(|it| voters.contains(it) || waits(it))
                && voters.iter().chain(&placement.voters).any(waits);
            return if stays { PlacementStep::Done } else { PlacementStep::Wait };
        }
        // Only this replica itself is left to remove. Another one has to become leader first.
        let has_all = |replica: &u64| voters.contains(replica) && self.is_caught_up(*replica);
        // A swap has to end, also if the placement has changed since it began.
        let any = voters.iter().filter(|it| is_joint && !placement.voters.contains(it));
        let targets = || placement.voters.iter().chain(any.clone()).copied().filter(has_all);
        let target =
            targets().find(|replica| may_lead(node_of(*replica))).or_else(|| targets().next());
        target.map_or(PlacementStep::Wait, PlacementStep::Transfer)
    }

    /// The next membership change towards `placement`. `None`: none is possible now.
    fn next_change(
        &self,
        now: Instant,
        placement: &Placement,
        is_up: &dyn Fn(NodeId) -> bool,
        may_stay: &dyn Fn(NodeId) -> bool,
    ) -> Option<Change> {
        let Membership { voters, learners, .. } = self.membership();
        let wanted = || placement.voters.iter().chain(&placement.learners).copied();
        let is_wanted = |replica: &u64| wanted().any(|new| new == *replica);
        let may_come = |replica: &u64| {
            let just_left = self.notes.removed_at.get(replica);
            let is_late = just_left.is_none_or(|at| now.since(*at) > RETURN_TIME);
            !self.membership().contains(*replica) && is_late && is_up(node_of(*replica))
        };
        if let Some(new) = wanted().find(may_come) {
            return Some(Change::AddLearner(new));
        }
        let is_ready = |replica: &u64| {
            learners.contains(replica)
                && (self.is_caught_up(*replica) || self.bugs.has(Bug::PromoteEmptyReplica))
        };
        if let Some(new) = placement.voters.iter().copied().find(is_ready) {
            // A group that grows keeps the voters that work. A replaced disk never returns.
            let works = |old: u64| node_of(old) != node_of(new) && self.is_caught_up(old);
            let grows = voters.len() < placement.voters.len();
            let unwanted = voters.iter().copied().filter(|it| !placement.voters.contains(it));
            // Without a spare voter the shard would depend on the new one, whose loss `status` may
            // just have called harmless. Only an operator may ask for that.
            let is_held = |old| {
                let is_needed = voters.len() > 1 && !self.can_spare(old, is_up);
                works(old) && is_needed && may_stay(node_of(old))
            };
            let old = unwanted.filter(|old| !(grows && works(*old))).min_by_key(|old| {
                (is_held(*old), node_of(*old) != node_of(new), *old == self.replica, works(*old))
            });
            match old {
                None => return Some(Change::Promote(new)),
                Some(old) if is_held(old) => {}
                Some(old) => return Some(Change::Swap { old, new }),
            }
        }
        if let Some(gone) = learners.iter().copied().find(|replica| !is_wanted(replica)) {
            return Some(Change::Remove(gone));
        }
        self.surplus_voter(placement, is_up).map(|gone| match placement.learners.contains(&gone) {
            // A demoted voter keeps its log. A removed one would forget entries that it has just
            // promised to have.
            true => Change::AddLearner(gone),
            false => Change::Remove(gone),
        })
    }

    /// A voter that the group can lose because all wanted ones have joined.
    fn surplus_voter(&self, placement: &Placement, is_up: &dyn Fn(NodeId) -> bool) -> Option<u64> {
        let voters = &self.membership().voters;
        let is_complete = placement.voters.iter().all(|replica| voters.contains(replica));
        let is_surplus = |replica: &u64| {
            !placement.voters.contains(replica)
                && *replica != self.replica
                && self.can_spare(*replica, is_up)
                && !self.membership().is_weakened_without(*replica, is_up)
        };
        // No running replica makes way for one that is down. If an even number has to shrink, that
        // one goes instead, and is added again when its node is back.
        let is_down = |replica: &u64| !is_up(node_of(*replica));
        let down = placement.voters.iter().copied().find(is_down);
        let instead =
            down.filter(|it| voters.len().is_multiple_of(2) && self.can_spare(*it, is_up));
        let surplus =
            voters.iter().copied().filter(is_surplus).find(|it| down.is_none() || is_down(it));
        surplus.or(instead).filter(|_| is_complete)
    }

    /// Proposes a membership change. Does nothing while another one is in progress.
    pub fn propose_change(&mut self, change: Change) {
        self.consensus.propose_change(change);
    }

    /// Starts a leadership transfer to `replica`, which completes once that replica has all
    /// entries.
    pub fn transfer(&mut self, replica: u64) {
        self.consensus.transfer(replica);
    }

    /// The target of a recent transfer that has not taken over. It is not asked again at once: a
    /// replica under repair refuses leadership, and nothing can be written during the attempt.
    pub fn refused_by(&self, now: Instant) -> Option<u64> {
        self.notes.transfer.filter(|(_, at)| now.since(*at) < REFUSAL_TIME).map(|it| it.0)
    }

    /// Starts a leadership transfer to a caught-up replica on another node, or only to `preferred`
    /// if that is given. Returns whether there is one.
    pub fn hand_over(&mut self, now: Instant, preferred: Option<u64>) -> bool {
        if !self.consensus.is_leader() || self.consensus.is_transferring() {
            return self.consensus.is_leader();
        }
        let refused_by = self.refused_by(now);
        let fits = |replica: &u64| {
            *replica != self.replica && self.is_caught_up(*replica) && Some(*replica) != refused_by
        };
        let voters = &self.membership().voters;
        let target = match preferred {
            Some(replica) => {
                Some(replica).filter(|replica| voters.contains(replica) && fits(replica))
            }
            None => voters.iter().copied().find(fits),
        };
        if let Some(target) = target {
            self.notes.transfer = Some((target, now));
            self.consensus.transfer(target);
        }
        target.is_some()
    }
}
