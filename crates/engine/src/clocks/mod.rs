//! The wall clocks of all nodes: a single wrong one changes no timestamp in any log.
//!
//! Every node asks the others for their wall clocks. It stores each as an offset from its own
//! monotonic clock, so it notices at once when its own wall clock is set.
//!
//! The agreed time is the latest that the clocks of a majority of the members have reached (safety
//! rule 12). The cluster's time follows it with care (`cluster_time`). A node that starts takes the
//! cluster's time from one that runs; only if none does, it resumes from its logs.

pub(crate) mod cluster_time;

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{
    id::NodeId,
    time::{Instant, WallTime},
};
use swarmmq_queues::clock::Acceptance;
use swarmmq_replica::time::{Logged, Missed, Now};

use self::cluster_time::{
    ClusterTime, JUMP_MIN_MS, Offset, PLAUSIBLE_FROM, TimeReport, offset_of, wall_at,
};

/// A clock is wrong if a majority differs from it by more than this.
pub(crate) const CLOCK_DRIFT_MAX: Duration = Duration::from_millis(JUMP_MIN_MS);
/// Both clocks are not read at the same instant. A smaller change is no news.
const READING_ERROR_MS: u64 = 20;
/// Smaller differences between clocks may come from measuring them.
const MEASURING_ERROR_MS: u64 = 500;
/// Pause between two requests for the clocks of the other nodes.
const REQUEST_PAUSE: Duration = Duration::from_secs(5);
/// The same while clocks seem to differ. Clocks are often set together, and an outdated reading
/// would blame the wrong node, or let an operator accept a jump that is over.
const DISPUTE_PAUSE: Duration = Duration::from_millis(400);
/// A response that took longer says too little about the other clock.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(5);
/// Time after the start for which a node waits for the clocks of a majority. After it, the node's
/// own clock counts.
const ALONE_AFTER: Duration = Duration::from_secs(10);

/// Wall clocks of all members, as this node knows them.
#[derive(Debug)]
pub(crate) struct Clocks {
    me: NodeId,
    started: Instant,
    next_request: Instant,
    /// The latest end of a log that the time has resumed from, and when it was read.
    logged: (Instant, Logged),
    own: Offset,
    /// The clocks of the other nodes, unless those are lost.
    others: BTreeMap<NodeId, Offset>,
    /// Number of members, this node included. `None`: this node has not learned them yet.
    members: Option<usize>,
    /// Agreed time. `None`: too few clocks are known.
    agreed: Option<Offset>,
    /// Whether known clocks contradict that time, and no majority shows it.
    is_disputed: bool,
    time: ClusterTime,
    /// Whether `time` is that of the cluster. Until then it is a guess from logs and wall clocks.
    is_established: bool,
    /// Whether no clock is still worth waiting for. Until then the agreed time may be too early.
    has_heard_enough: bool,
    grace: Duration,
    /// The latest confirmation by an operator that this node has read.
    accepted: Option<Acceptance>,
    /// The latest monotonic time.
    now: Instant,
}

impl Clocks {
    /// Creates the clocks without an agreed time. [`Self::know`] supplies the members.
    pub(crate) fn new(me: NodeId, now: Now, logged: Logged) -> Self {
        let own = offset_of(now.monotonic, now.wall);
        Self {
            me,
            started: now.monotonic,
            next_request: now.monotonic,
            logged: (now.monotonic, logged),
            own,
            others: BTreeMap::new(),
            members: None,
            agreed: None,
            is_disputed: false,
            time: ClusterTime::resume(me, (now.monotonic, logged), own, now.monotonic),
            is_established: false,
            has_heard_enough: false,
            grace: swarmmq_admin::settings::ClusterSettings::default().clock_grace,
            accepted: None,
            now: now.monotonic,
        }
    }

    /// Converts the shell's time to the cluster's. Cheap unless the wall clock was set.
    pub(crate) fn correct(&mut self, now: Now) -> Now {
        self.now = now.monotonic;
        let own = offset_of(now.monotonic, now.wall);
        if own.abs_diff(self.own) > READING_ERROR_MS {
            self.own = own;
            self.agree();
        }
        // Until a majority has started, no operator sees a doubt, and no grace time runs.
        match self.others.len() + 1 >= self.majority_size() {
            true => self.time.advance(now.monotonic, self.believed(), self.grace),
            false => self.time.wait(now.monotonic),
        }
        self.take_back();
        self.corrected(now)
    }

    /// One clock that is behind takes no downtime back only because the others are not heard yet.
    fn take_back(&mut self) {
        if self.has_heard_enough {
            self.time.take_back();
        }
    }

    /// Like [`Self::correct`], but without checking whether the wall clock was set.
    pub(crate) fn corrected(&self, now: Now) -> Now {
        Now { wall: wall_at(now.monotonic, self.time.offset()), ..now }
    }

    /// The wall clock that the cluster's time follows. The own one is measured best.
    fn believed(&self) -> Offset {
        self.agreed
            .filter(|agreed| agreed.abs_diff(self.own) > MEASURING_ERROR_MS)
            .unwrap_or(self.own)
    }

    /// What the wall clocks of a majority show. `None`: they differ, and no majority agrees.
    pub(crate) fn majority(&self, now: Instant) -> Option<WallTime> {
        (!self.is_disputed).then(|| wall_at(now, self.believed()))
    }

    /// The cluster's time, and what it does not believe yet.
    pub(crate) fn time(&self) -> &ClusterTime {
        &self.time
    }

    /// Takes `clock.grace`, and the latest confirmation of the wall clocks by an operator.
    ///
    /// A node that catches up or replays its log also finds those of earlier doubts. One that has
    /// not noticed the jump yet, or has another guess of the start, asks the others for the step.
    pub(crate) fn follow(&mut self, grace: Duration, accepted: Option<Acceptance>) {
        self.grace = grace;
        let (doubt, before) = (self.time.doubt(), std::mem::replace(&mut self.accepted, accepted));
        let is_news =
            |it: &Acceptance| accepted != before && it.basis.decisions == doubt.basis.decisions;
        let Some(Acceptance { basis, step_ms }) = accepted.filter(is_news) else { return };
        if doubt.is_open() && basis.guess == doubt.basis.guess {
            self.time.accept(self.time.offset().saturating_add(step_ms));
            self.time.compare(self.believed());
        } else {
            self.next_request = self.now;
        }
    }

    /// Takes what this node has missed from what a shard has `logged`. Returns whether there was
    /// anything.
    pub(crate) fn follow_log(&mut self, now: WallTime, mut logged: Logged) -> bool {
        match logged.missed(now, self.time.doubt()) {
            None => return false,
            Some(Missed::Step(ms)) => self.time.follow_log(logged.doubt, ms, self.believed()),
            Some(Missed::Entries) => {
                // What was certain stays so, or the time could go back.
                let uncertain = logged.time.since(self.time.doubt().deletion_time(now));
                logged.doubt.downtime = logged.doubt.downtime.min(uncertain);
                self.logged = (self.now, logged);
                self.resume();
            }
        }
        true
    }

    fn resume(&mut self) {
        self.time = ClusterTime::resume(self.me, self.logged, self.believed(), self.now);
    }

    /// Time for timestamps in logs. The wall time is 0 while too few clocks are known; nothing is
    /// logged until then.
    pub(crate) fn stamp(&self, now: Now) -> Now {
        let is_known = self.is_established
            || self.agreed.is_some()
            || now.monotonic.since(self.started) >= ALONE_AFTER;
        if is_known { now } else { Now { wall: WallTime(0), ..now } }
    }

    /// The clocks for the history.
    pub(crate) fn reading(&self) -> ClockReading {
        ClockReading {
            own_ms: self.own,
            agreed_ms: self.is_established.then(|| self.time.offset()),
        }
    }

    /// Sets the members of the cluster. Only their clocks count.
    pub(crate) fn know(&mut self, members: &[NodeId]) {
        let count = members.iter().filter(|node| **node != self.me).count() + 1;
        self.members = (!members.is_empty()).then_some(count);
        self.others.retain(|node, _| members.contains(node));
        self.agree();
    }

    /// Forgets the clocks of lost nodes: they may be set without this node hearing of it.
    pub(crate) fn forget(&mut self, is_lost: impl Fn(NodeId) -> bool) {
        if self.others.extract_if(.., |node, _| is_lost(*node)).count() > 0 {
            self.agree();
        }
    }

    /// Whether to request the clocks of the other nodes now.
    pub(crate) fn is_request_due(&mut self, now: Instant) -> bool {
        let mut known = self.others.values().chain(&self.agreed);
        let differs = known.any(|other| other.abs_diff(self.own) > JUMP_MIN_MS);
        let early = if differs { REQUEST_PAUSE - DISPUTE_PAUSE } else { Duration::ZERO };
        let is_due = now + early >= self.next_request;
        if is_due {
            self.next_request = now + REQUEST_PAUSE;
        }
        is_due
    }

    /// This node's own wall clock, right or wrong, and the cluster's time if it knows that.
    pub(crate) fn response(&self, now: Instant) -> (WallTime, Option<TimeReport>) {
        (wall_at(now, self.own), self.is_established.then(|| self.time.report(now)))
    }

    /// Takes the response of `node` to a request sent at `sent_at`.
    ///
    /// * `time`: with whether that node leads the cluster shard.
    pub(crate) fn responded(
        &mut self,
        now: Instant,
        node: NodeId,
        sent_at: Instant,
        (wall, time): (WallTime, Option<(TimeReport, bool)>),
    ) {
        let round_trip = now.since(sent_at);
        if sent_at > now || round_trip > ROUND_TRIP_MAX {
            return;
        }
        let (made_at, error) = (sent_at + round_trip / 2, round_trip / 2);
        let was_established = self.is_established;
        self.others.insert(node, offset_of(made_at, wall));
        self.agree();
        let own = self.time.report(made_at);
        let better = time.filter(|(time, leads)| {
            !time.is_outdated_by(&own) && (!was_established || own.yields_to(time, *leads))
        });
        if let Some((time, _)) = better {
            self.is_established = true;
            self.time.adopt(&time, (made_at, error), self.believed());
            self.take_back();
        }
    }

    fn majority_size(&self) -> usize {
        self.members.unwrap_or(1) / 2 + 1
    }

    /// The clocks that count, and the time that a majority of the members has reached.
    fn reached(&self) -> (Vec<Offset>, Option<Offset>) {
        let mut clocks = Vec::from_iter(self.all().map(|(_, offset)| offset));
        let majority = self.majority_size();
        let has_majority = clocks.len() >= majority;
        let lost = self.members.unwrap_or(1).saturating_sub(clocks.len());
        let is_set = |offset: &Offset| wall_at(self.started, *offset) >= PLAUSIBLE_FROM;
        if clocks.iter().any(is_set) {
            clocks.retain(is_set);
        }
        clocks.sort_unstable_by(|a, b| b.cmp(a));
        let reached = clocks.get(majority - 1).or(clocks.last()).copied();
        // Lost nodes vote for the time that is certain, so only a majority can go back behind it.
        let certain = self.time.certain().filter(|_| self.is_established);
        let with_lost = majority.checked_sub(lost + 1).and_then(|at| clocks.get(at)).copied();
        (clocks, reached.max(with_lost.min(certain)).filter(|_| has_majority))
    }

    /// Computes the agreed time. Clocks that were never set are ignored.
    ///
    /// If too few clocks are known, the previous agreed time stays valid, so a new member does not
    /// make the time unknown.
    fn agree(&mut self) {
        let (known, reached) = self.reached();
        self.agreed = reached.or(self.agreed);
        let near = known.iter().filter(|clock| clock.abs_diff(self.believed()) <= JUMP_MIN_MS);
        self.is_disputed = near.count() < self.majority_size().min(known.len());
        if let (Some(members), Some(agreed)) = (self.members, self.agreed) {
            // Of two clocks that differ, either may be wrong: a third one is worth waiting for.
            let alike = known.iter().filter(|clock| clock.abs_diff(agreed) <= MEASURING_ERROR_MS);
            self.has_heard_enough |= alike.count() >= self.majority_size()
                || self.others.len() + 1 >= members
                || self.now.since(self.started) >= ALONE_AFTER;
        }
        if self.is_established {
            self.time.compare(self.believed());
            self.take_back();
        } else {
            self.resume();
            self.is_established = self.has_heard_enough;
        }
    }

    fn all(&self) -> impl Iterator<Item = (NodeId, Offset)> + '_ {
        let others = self.others.iter().map(|(node, offset)| (*node, *offset));
        others.chain([(self.me, self.own)])
    }

    /// Milliseconds by which the clock of `node` is ahead of the agreed time. `None`: no majority
    /// contradicts it.
    pub(crate) fn error_ms(&self, node: NodeId) -> Option<i64> {
        let (_, offset) = self.all().find(|(known, _)| *known == node)?;
        let limit = CLOCK_DRIFT_MAX.as_millis() as u64;
        let against = self.all().filter(|(_, other)| other.abs_diff(offset) > limit).count();
        let agreed = self.agreed.filter(|_| against * 2 > self.members.unwrap_or(1))?;
        // If all clocks differ, most contradict even the one that is used.
        Some(offset - agreed).filter(|error| error.unsigned_abs() > limit)
    }

    /// Whether the clock of `node` is too wrong for a leader.
    pub(crate) fn bars_from_leading(&self, node: NodeId) -> bool {
        let Some((_, offset)) = self.all().find(|(known, _)| *known == node) else { return false };
        let differs = |other: &Offset| other.abs_diff(offset) > CLOCK_DRIFT_MAX.as_millis() as u64;
        self.all().filter(|(_, other)| differs(other)).count() >= self.majority_size()
            && self.reached().1.as_ref().is_some_and(differs)
    }

    /// The two clocks that are furthest apart, if no majority shows which one is wrong.
    ///
    /// Returns the node that is behind, the node that is ahead, and the difference in milliseconds.
    pub(crate) fn dispute(&self) -> Option<(NodeId, NodeId, u64)> {
        let (behind, least) = self.all().min_by_key(|(_, offset)| *offset)?;
        let (ahead, most) = self.all().max_by_key(|(_, offset)| *offset)?;
        let apart = most.abs_diff(least);
        let is_open = apart > CLOCK_DRIFT_MAX.as_millis() as u64
            && self.all().all(|(node, _)| self.error_ms(node).is_none());
        is_open.then_some((behind, ahead, apart))
    }
}

/// Formats a time difference for messages to operators.
pub(crate) fn in_words(ms: u64) -> String {
    // Clocks are often wrong by whole hours, and their jitter must not change the text.
    let rounded = |unit_ms: u64| ms.saturating_add(unit_ms / 2) / unit_ms;
    match [1_000, 60_000, 3_600_000, 86_400_000].map(rounded) {
        [seconds @ ..120, ..] => format!("{seconds} seconds"),
        [_, minutes @ ..120, ..] => format!("{minutes} minutes"),
        [.., hours @ ..48, _] => format!("{hours} hours"),
        [.., days] => format!("{days} days"),
    }
}

/// Wall clocks, as milliseconds by which they are ahead of the monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockReading {
    pub(crate) own_ms: i64,
    /// `None`: too few clocks are known.
    pub(crate) agreed_ms: Option<i64>,
}

impl ClockReading {
    pub(crate) fn used_ms(self) -> i64 {
        self.agreed_ms.unwrap_or(self.own_ms)
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_queues::clock::{Basis, Doubt, StartClocks};

    use super::*;

    const DAY: i64 = 86_400_000;
    const NOON: WallTime = WallTime(1_800_000_000_000);

    const LOGGED: Logged = Logged {
        time: WallTime(NOON.0 - 1),
        doubt: Doubt {
            downtime: Duration::ZERO,
            jump_ms: 0,
            start: StartClocks::Confirmed,
            basis: Basis { guess: None, decisions: 0, counted_ms: 0 },
        },
    };

    fn at(seconds: u64, off_ms: i64) -> Now {
        let wall = (NOON.0 + seconds * 1_000).saturating_add_signed(off_ms);
        Now { monotonic: Instant::from_millis(500_000 + seconds * 1_000), wall: WallTime(wall) }
    }

    fn nodes(count: u16) -> Vec<NodeId> {
        (1..=count).map(NodeId).collect()
    }

    /// Clocks of node 1, which is `own` ms ahead. The clocks of the other nodes are ahead by
    /// `others`.
    fn clocks(own: i64, others: &[i64]) -> Clocks {
        let mut clocks = Clocks::new(NodeId(1), at(0, own), LOGGED);
        clocks.know(&nodes(others.len() as u16 + 1));
        for (node, off) in (2..).zip(others) {
            let now = at(0, *off);
            clocks.responded(now.monotonic, NodeId(node), now.monotonic, (now.wall, None));
        }
        clocks
    }

    #[test]
    fn old_readings_of_a_lost_node_do_not_decide_who_leads() {
        let views = [0, 3 * DAY].map(|lost| {
            let mut clocks = clocks(0, &[2 * DAY, DAY, lost, 0]);
            let at_first = clocks.bars_from_leading(NodeId(3));
            clocks.forget(|node| node == NodeId(4));
            (at_first, clocks.bars_from_leading(NodeId(3)))
        });
        assert_eq!(views, [(true, true), (false, true)]);
    }

    /// The second log is later, but a node with an old log has put too much of it in doubt.
    #[test]
    fn two_logs_do_not_outdate_each_other_in_turn() {
        let downtime = Duration::from_secs(2_000);
        let doubt = Doubt { downtime, ..LOGGED.doubt };
        let later = Logged { time: NOON.plus(Duration::from_secs(100)), doubt };
        let mut clocks = clocks(-500_000, &[]);
        let followed = [later, LOGGED, later]
            .map(|logged| clocks.follow_log(clocks.corrected(at(0, 0)).wall, logged));
        assert_eq!(followed, [true, false, false]);
        assert!(clocks.corrected(at(0, 0)).wall > later.time);
    }

    #[test]
    fn a_node_with_another_guess_of_a_start_asks_for_the_time_when_that_is_accepted() {
        let (mut clocks, now) = (clocks(DAY, &[DAY, DAY]), at(0, DAY).monotonic);
        assert_eq!([now; 2].map(|it| clocks.is_request_due(it)), [true, false]);
        let basis = Basis { guess: Some((NodeId(2), NOON)), ..clocks.time().doubt().basis };
        clocks.follow(clocks.grace, Some(Acceptance { basis, step_ms: 0 }));
        assert!(clocks.time().doubt().is_open() && clocks.is_request_due(now));
    }

    #[test]
    fn jitter_does_not_change_the_words_for_a_round_difference() {
        for (seconds, text) in [(30, "30 seconds"), (3_600, "60 minutes"), (7_200, "2 hours")] {
            assert_eq!([seconds * 1_000 - 9, seconds * 1_000 + 9].map(in_words), [text; 2]);
        }
    }

    #[test]
    fn one_clock_that_is_weeks_off_changes_no_timestamp_and_is_reported() {
        for off in [20 * DAY, -20 * DAY, -(NOON.0 as i64)] {
            let mut wrong = clocks(off, &[0, 0]);
            assert_eq!(wrong.correct(at(1, off)), at(1, 0));
            assert_eq!(wrong.error_ms(NodeId(1)), Some(off));
            let mut right = clocks(0, &[off, 0]);
            assert_eq!(right.correct(at(1, 0)), at(1, 0));
            assert_eq!((right.error_ms(NodeId(1)), right.error_ms(NodeId(2))), (None, Some(off)));
        }
    }

    #[test]
    fn the_clock_that_is_used_is_not_reported_as_wrong() {
        let mut clocks = clocks(0, &[DAY, -DAY]);
        assert_eq!(clocks.correct(at(1, 0)), at(1, 0));
        assert_eq!([1, 2].map(|node| clocks.error_ms(NodeId(node))), [None, Some(DAY)]);
    }

    #[test]
    fn a_clock_change_while_the_node_runs_is_detected_at_once() {
        let mut clocks = clocks(0, &[0, 0, 0, 0]);
        assert_eq!(clocks.correct(at(5, 20 * DAY)), at(5, 0));
        assert_eq!(clocks.error_ms(NodeId(1)), Some(20 * DAY));
        assert_eq!(clocks.correct(at(6, 0)), at(6, 0));
        assert_eq!(clocks.error_ms(NodeId(1)), None);
    }

    #[test]
    fn timestamps_wait_for_the_clocks_of_a_majority_for_at_most_ten_seconds() {
        let mut early = Clocks::new(NodeId(1), at(0, 20 * DAY), LOGGED);
        early.know(&nodes(5));
        let respond = |clocks: &mut Clocks, node, off| {
            let now = at(0, off);
            clocks.responded(now.monotonic, NodeId(node), now.monotonic, (now.wall, None));
        };
        respond(&mut early, 2, 20 * DAY);
        assert_eq!(early.stamp(at(1, 0)).wall, WallTime(0));
        respond(&mut early, 3, 0);
        let now = early.correct(at(1, 20 * DAY));
        assert_eq!(early.stamp(now), at(1, 0), "two that are wrong together are no majority");
        let mut alone = Clocks::new(NodeId(1), at(0, 0), LOGGED);
        alone.know(&nodes(3));
        assert_eq!(alone.stamp(at(9, 0)).wall, WallTime(0));
        assert_eq!(alone.stamp(at(10, 0)), at(10, 0));
    }

    #[test]
    fn small_differences_are_ignored_and_two_clocks_in_dispute_are_both_reported() {
        let mut near = clocks(20_000, &[0, -20_000]);
        assert_eq!(near.correct(at(1, 20_000)), at(1, 0));
        assert_eq!((near.error_ms(NodeId(1)), near.dispute()), (None, None));
        let mut two = clocks(0, &[20 * DAY]);
        assert_eq!(two.correct(at(1, 0)), at(1, 0), "the earlier one harms less");
        assert_eq!(two.dispute(), Some((NodeId(1), NodeId(2), 20 * DAY as u64)));
    }

    #[test]
    fn a_single_node_with_an_unset_clock_continues_from_the_time_in_its_log() {
        let mut alone = clocks(-(NOON.0 as i64), &[]);
        assert_eq!(alone.correct(at(3, -(NOON.0 as i64))), at(3, 0));
        assert_eq!(alone.correct(at(4, 0)), at(4, 0));
    }

    #[test]
    fn a_clock_response_that_took_too_long_is_ignored() {
        let mut clocks = clocks(0, &[0, 0]);
        let (sent_at, now) = (at(10, 0), at(600, 0));
        clocks.responded(now.monotonic, NodeId(2), sent_at.monotonic, (sent_at.wall, None));
        assert_eq!(clocks.error_ms(NodeId(2)), None);
    }
}
