//! Time that the nodes agree on: a single wrong wall clock changes no timestamp in any log.
//!
//! Every node asks the others for their wall clocks. It stores each as an offset from its own
//! monotonic clock, so it notices at once when its own wall clock is set.
//!
//! The agreed time is the latest that the clocks of a majority of the members have reached (safety
//! rule 12). A node uses its own clock as long as it is close to that.
//!
//! Not here: how a shard handles a log with timestamps from the future (`shard/clock`).

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{
    id::NodeId,
    time::{Instant, WallTime},
};

use super::Now;
use crate::history::ClockReading;

/// A clock is wrong if a majority differs from it by more than this.
pub(crate) const CLOCK_DRIFT_MAX: Duration = Duration::from_secs(60);
/// A node uses its own clock while it differs from the agreed time by at most this.
const OWN_DRIFT_MAX_MS: u64 = 30_000;
/// Smaller differences between clocks may come from measuring them.
const MEASURING_ERROR_MS: u64 = 500;
/// Pause between two requests for the clocks of the other nodes.
const REQUEST_PAUSE: Duration = Duration::from_secs(5);
/// A response that took longer says too little about the other clock.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(5);
/// Time after the start for which a node waits for the clocks of a majority. After it, the node's
/// own clock counts.
const ALONE_AFTER: Duration = Duration::from_secs(10);
/// 2025-01-01. An earlier time means that the clock was never set: machines without a battery start
/// in 1970.
const PLAUSIBLE_FROM: WallTime = WallTime(1_735_689_600_000);

/// A wall clock, as the milliseconds by which it is ahead of this node's monotonic clock.
type Offset = i64;

fn offset_of(monotonic: Instant, wall: WallTime) -> Offset {
    wall.0 as i64 - (monotonic.0 / 1_000_000) as i64
}

fn wall_at(monotonic: Instant, offset: Offset) -> WallTime {
    WallTime(offset.saturating_add((monotonic.0 / 1_000_000) as i64).max(0) as u64)
}

/// Wall clocks of all members, as this node knows them.
#[derive(Debug)]
pub(crate) struct Clocks {
    me: NodeId,
    started: Instant,
    next_request: Instant,
    /// Latest timestamp in this node's logs when it started.
    logged: Offset,
    own: Offset,
    others: BTreeMap<NodeId, Offset>,
    /// Number of members, this node included.
    members: usize,
    /// Agreed time. `None`: too few clocks are known.
    agreed: Option<Offset>,
    /// Like `others`, but also before the members are known.
    heard: BTreeMap<NodeId, Offset>,
    reading: ClockReading,
}

impl Clocks {
    /// Creates the clocks without an agreed time. [`Self::know`] supplies the members.
    ///
    /// * `logged`: latest timestamp in any log of this node.
    pub(crate) fn new(me: NodeId, now: Now, logged: WallTime) -> Self {
        let own = offset_of(now.monotonic, now.wall);
        let logged = offset_of(now.monotonic, logged);
        let (started, next_request) = (now.monotonic, now.monotonic);
        let others = BTreeMap::new();
        Self {
            me,
            started,
            next_request,
            logged,
            own,
            others,
            members: 1,
            agreed: None,
            heard: BTreeMap::new(),
            reading: ClockReading { own_ms: own, agreed_ms: None },
        }
    }

    /// Converts the shell's time to the time that the node uses. Cheap unless the wall clock was
    /// set.
    pub(crate) fn correct(&mut self, now: Now) -> Now {
        let own = offset_of(now.monotonic, now.wall);
        if own.abs_diff(self.own) > 1_000 {
            self.own = own;
            self.agree();
        }
        self.corrected(now)
    }

    /// Like [`Self::correct`], but without checking whether the wall clock was set.
    pub(crate) fn corrected(&self, now: Now) -> Now {
        let own = offset_of(now.monotonic, now.wall);
        let offset = match self.agreed {
            Some(agreed) if own.abs_diff(agreed) > OWN_DRIFT_MAX_MS => agreed,
            _ => own,
        };
        Now { wall: wall_at(now.monotonic, offset), ..now }
    }

    /// Time for timestamps in logs. The wall time is 0 while too few clocks are known; nothing is
    /// logged until then.
    pub(crate) fn stamp(&self, now: Now) -> Now {
        let is_known = self.agreed.is_some() || now.monotonic.since(self.started) >= ALONE_AFTER;
        if is_known { now } else { Now { wall: WallTime(0), ..now } }
    }

    /// The clocks for the history. Unlike [`Self::correct`] it follows the agreed time closely, so
    /// that the events of all nodes fit together.
    pub(crate) fn reading(&self) -> ClockReading {
        self.reading
    }

    /// The median of the clocks that were heard. Of two that differ, either may be wrong.
    fn read(&self) -> ClockReading {
        let mut all: Vec<Offset> = self.heard.values().copied().chain([self.own]).collect();
        all.sort_unstable();
        let is_near = |clock: Offset| clock.abs_diff(self.own) <= MEASURING_ERROR_MS;
        let is_known = all.len() > 2 || self.heard.values().copied().any(is_near);
        let median = all[(all.len() - 1) / 2];
        ClockReading {
            own_ms: self.own,
            agreed_ms: is_known.then_some(if is_near(median) { self.own } else { median }),
        }
    }

    /// Sets the members of the cluster. Only their clocks count.
    pub(crate) fn know(&mut self, members: &[NodeId]) {
        self.members = members.iter().filter(|node| **node != self.me).count() + 1;
        self.others.retain(|node, _| members.contains(node));
        self.heard.retain(|node, _| members.is_empty() || members.contains(node));
        self.agree();
    }

    /// Whether to request the clocks of the other nodes now.
    pub(crate) fn is_request_due(&mut self, now: Instant) -> bool {
        let is_due = now >= self.next_request;
        if is_due {
            self.next_request = now + REQUEST_PAUSE;
        }
        is_due
    }

    /// This node's own wall clock, right or wrong.
    pub(crate) fn own(&self, now: Instant) -> WallTime {
        wall_at(now, self.own)
    }

    /// Takes the response of `node`: its wall clock, for a request sent at `sent_at`.
    pub(crate) fn responded(
        &mut self,
        now: Instant,
        node: NodeId,
        sent_at: Instant,
        wall: WallTime,
    ) {
        let round_trip = now.since(sent_at);
        if sent_at > now || round_trip > ROUND_TRIP_MAX {
            return;
        }
        self.others.insert(node, offset_of(sent_at + round_trip / 2, wall));
        // A slow response shows the clock only roughly, which is no reason to move the times of
        // events.
        let (offset, known) = (self.others[&node], self.heard.entry(node).or_insert(self.own));
        if u128::from(offset.abs_diff(*known)) > round_trip.as_millis() / 2 {
            *known = offset;
        }
        self.agree();
    }

    /// Computes the agreed time. Clocks that were never set are ignored.
    ///
    /// If the own clock was never set, the latest timestamp in the logs replaces it. If too few
    /// clocks are known, the previous agreed time stays valid, so a new member does not make the
    /// time unknown.
    fn agree(&mut self) {
        let now = self.started;
        let is_set = |offset: &Offset| wall_at(now, *offset) >= PLAUSIBLE_FROM;
        let is_any_set = self.all().any(|(_, offset)| is_set(&offset)) || is_set(&self.logged);
        let own =
            if is_any_set && !is_set(&self.own) { self.logged.max(self.own) } else { self.own };
        let others = self.others.values().copied().filter(|offset| !is_any_set || is_set(offset));
        let mut known: Vec<Offset> = others.chain([own]).collect();
        known.sort_unstable_by(|a, b| b.cmp(a));
        // The clocks of a majority have reached this time.
        let majority = self.members / 2 + 1;
        self.agreed = known.get(majority - 1).copied().or(self.agreed);
        self.reading = self.read();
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
        let agreed = self.agreed.filter(|_| against * 2 > self.members)?;
        Some(offset - agreed)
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
    let seconds = ms / 1_000;
    match seconds {
        0..=119 => format!("{seconds} seconds"),
        120..=7_199 => format!("{} minutes", seconds / 60),
        7_200..=172_799 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;
    const NOON: WallTime = WallTime(1_800_000_000_000);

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
        let mut clocks = Clocks::new(NodeId(1), at(0, own), NOON);
        clocks.know(&nodes(others.len() as u16 + 1));
        for (node, off) in (2..).zip(others) {
            let now = at(0, *off);
            clocks.responded(now.monotonic, NodeId(node), now.monotonic, now.wall);
        }
        clocks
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
    fn a_clock_change_while_the_node_runs_is_detected_at_once() {
        let mut clocks = clocks(0, &[0, 0, 0, 0]);
        assert_eq!(clocks.correct(at(5, 20 * DAY)), at(5, 0));
        assert_eq!(clocks.error_ms(NodeId(1)), Some(20 * DAY));
        assert_eq!(clocks.correct(at(6, 0)), at(6, 0));
        assert_eq!(clocks.error_ms(NodeId(1)), None);
    }

    #[test]
    fn timestamps_wait_for_the_clocks_of_a_majority_for_at_most_ten_seconds() {
        let mut early = Clocks::new(NodeId(1), at(0, 20 * DAY), NOON);
        early.know(&nodes(5));
        let respond = |clocks: &mut Clocks, node, off| {
            let now = at(0, off);
            clocks.responded(now.monotonic, NodeId(node), now.monotonic, now.wall);
        };
        respond(&mut early, 2, 20 * DAY);
        assert_eq!(early.stamp(at(1, 0)).wall, WallTime(0));
        respond(&mut early, 3, 0);
        let now = early.correct(at(1, 20 * DAY));
        assert_eq!(early.stamp(now), at(1, 0), "two that are wrong together are no majority");
        let mut alone = Clocks::new(NodeId(1), at(0, 0), NOON);
        alone.know(&nodes(3));
        assert_eq!(alone.stamp(at(9, 0)).wall, WallTime(0));
        assert_eq!(alone.stamp(at(10, 0)), at(10, 0));
    }

    #[test]
    fn small_differences_are_ignored_and_two_clocks_in_dispute_are_both_reported() {
        let mut near = clocks(20_000, &[0, -20_000]);
        assert_eq!(near.correct(at(1, 20_000)), at(1, 20_000));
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
        clocks.responded(now.monotonic, NodeId(2), sent_at.monotonic, sent_at.wall);
        assert_eq!(clocks.error_ms(NodeId(2)), None);
    }
}
