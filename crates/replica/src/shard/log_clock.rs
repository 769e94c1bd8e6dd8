//! The stamps of a leader's entries, and when it logs a step of the cluster's time.
//!
//! Nodes step at different moments, so a change of the leader can be a step too. Each replica
//! therefore notes when it applied the latest stamp.

use std::time::Duration;

use swarmmq_protocol::time::{Instant, WallTime};
use swarmmq_queues::{clock::Doubt, event::Event, state::State};

use super::entry::Entry;
use crate::{
    raft::consensus::LogEntry,
    time::{Logged, Now, STEP_BACK_MIN},
    wire::consensus::EntryKind,
};

/// Clock for the stamps of a leader's entries.
#[derive(Debug, Default)]
pub(super) struct LogClock {
    /// Stamp of the latest entry.
    stamp: WallTime,
    /// The doubt as of the latest entry.
    logged: Doubt,
    /// The doubt of the node.
    pub(super) doubt: Doubt,
    /// Latest reading of both clocks in this term.
    seen: Option<(Instant, WallTime)>,
    /// When this replica applied the latest stamped entry, and a time that the stamps had reached
    /// by then. `None`: the entry is older than this process, so downtime may have followed it.
    applied: Option<(Instant, WallTime)>,
    /// Term and index of the last entry that the log had at the start.
    restored: (u64, u64),
}

impl LogClock {
    /// The clock at a start, when `entries` after `state` are in the log but not applied yet.
    pub(super) fn of_log(state: &State, entries: &[LogEntry]) -> Self {
        let restored = entries.last().map_or((0, 0), |entry| (entry.term, entry.index));
        let mut clock = Self { restored, ..Self::default() };
        clock.begin(state);
        let stamped = entries.iter().filter(|entry| entry.kind == EntryKind::Normal);
        for (time, doubt) in stamped.filter_map(|entry| Entry::read_clock(&entry.data)) {
            (clock.stamp, clock.logged) = (time, doubt.unwrap_or(clock.logged));
        }
        clock
    }

    pub(super) fn logged(&self) -> Logged {
        Logged { time: self.stamp, doubt: self.logged }
    }

    /// Begins a term, after all earlier entries are applied to `state`.
    pub(super) fn begin(&mut self, state: &State) {
        (self.stamp, self.logged, self.seen) = (state.time, state.doubt, None);
    }

    /// Notes that `entry`, which has a stamp, was applied to `state`.
    pub(super) fn follow(&mut self, now: Now, entry: &LogEntry, state: &State) {
        let time = match Self::is_known(now) {
            _ if (entry.term, entry.index) <= self.restored => None,
            _ if state.doubt.is_open() => Some(state.time),
            true if self.doubt.is_open() => Some(state.time),
            // Without doubts the nodes agree, and an old stamp means that this replica lagged.
            true => Some(state.time.max(now.wall)),
            false => None,
        };
        self.applied = time.map(|time| (now.monotonic, time));
    }

    /// Whether the time is known. After a start, a node learns it from other nodes.
    pub(super) fn is_known(now: Now) -> bool {
        now.wall != WallTime(0)
    }

    /// Whether entries can be stamped: the time is known, and the log tells nothing new about it.
    pub(super) fn is_ready(&self, now: Now) -> bool {
        Self::is_known(now) && self.logged().missed(now.wall, self.doubt).is_none()
    }

    /// The stamp of the next entry. The time must be known.
    pub(super) fn stamp(&mut self, now: Now) -> WallTime {
        debug_assert!(Self::is_known(now));
        self.stamp = self.stamp.max(now.wall);
        self.stamp
    }

    /// The event that must be logged before anything else is stamped. The time must be known.
    pub(super) fn notice(&mut self, now: Now) -> Option<Event> {
        let seen = self.seen.replace((now.monotonic, now.wall));
        let continued = |(at, wall): (Instant, WallTime)| wall.plus(now.monotonic.since(at));
        let back = self.stamp.max(seen.map(continued).unwrap_or_default()).since(now.wall);
        // Stamps from behind the log lack an unknown downtime, so nothing says how old they are.
        let guessed = self.logged.lacks_downtime().then_some(self.stamp);
        let expected = seen.or(self.applied).map(continued).or(guessed);
        let ahead = expected.map_or(Duration::ZERO, |expected| now.wall.since(expected));
        let is_guessed = self.logged.lacks_downtime() || self.doubt.lacks_downtime();
        let step_ms = if back > STEP_BACK_MIN {
            // A new leader has only the latest stamp, and the wrong time has run on since then.
            // That stamp is later than `applied` if it came with a snapshot.
            let idle = self.applied.filter(|_| seen.is_none()).map_or(Duration::ZERO, |applied| {
                now.monotonic.since(applied.0).min(continued(applied).since(self.stamp))
            });
            self.stamp = now.wall;
            -((back + idle).as_millis() as i64)
        } else if ahead > if is_guessed { STEP_AHEAD_MIN_IF_GUESSED } else { STEP_AHEAD_MIN } {
            ahead.as_millis() as i64
        } else if self.doubt.differs_from(self.logged) {
            0
        } else {
            return None;
        };
        self.logged = self.doubt;
        Some(Event::ClockSet { step_ms, doubt: self.doubt })
    }
}

/// Smaller steps ahead are not logged.
const STEP_AHEAD_MIN: Duration = Duration::from_millis(100);

/// The same while a downtime is unknown: the nodes may have guessed different times then.
const STEP_AHEAD_MIN_IF_GUESSED: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64, wall_s: u64) -> Now {
        Now { monotonic: Instant::from_millis(seconds * 1_000), wall: WallTime(wall_s * 1_000) }
    }

    fn step(seconds: i64) -> Option<Event> {
        Some(Event::ClockSet { step_ms: seconds * 1_000, doubt: Doubt::default() })
    }

    #[test]
    fn a_stamp_from_the_future_is_corrected_once_and_a_small_difference_pauses_time() {
        let mut clock = LogClock { stamp: WallTime(9_000_000), ..LogClock::default() };
        assert_eq!(clock.notice(at(2, 2_000)), step(-7_000));
        assert_eq!(clock.stamp(at(2, 2_000)), WallTime(2_000_000));
        assert_eq!(clock.notice(at(2, 1_999)), None);
        assert_eq!(clock.stamp(at(2, 1_999)), WallTime(2_000_000));
    }

    #[test]
    fn a_step_is_distinguished_from_elapsed_time() {
        let mut clock = LogClock::default();
        assert_eq!(clock.notice(at(1, 1_000)), None);
        assert_eq!(clock.notice(at(80_001, 81_000)), None, "an idle day");
        assert_eq!(clock.notice(at(80_002, 581_001)), step(500_000));
        assert_eq!(clock.notice(at(80_003, 581_002)), None);
        assert_eq!(clock.notice(at(90_003, 590_002)), step(-1_000));
    }

    /// A replica that applied entry 2 with the stamp 1,000 s in its second 1, when its own time was
    /// `wall_s`.
    fn follower(wall_s: u64, doubt: Doubt) -> LogClock {
        let mut state = State::default();
        state.pass_time(WallTime(1_000_000));
        let entry =
            LogEntry { term: 1, index: 2, kind: EntryKind::Normal, data: [].to_vec().into() };
        let mut clock = LogClock { doubt, ..LogClock::default() };
        clock.follow(at(1, wall_s), &entry, &state);
        clock.begin(&state);
        clock
    }

    #[test]
    fn a_new_leader_logs_a_step_between_the_terms_but_not_its_own_lag() {
        assert_eq!(follower(1_000, Doubt::default()).notice(at(3, 1_009)), step(7));
        assert_eq!(follower(1_500, Doubt::default()).notice(at(3, 1_502)), None);
        assert_eq!(follower(1_000, Doubt::default()).notice(at(61, 560)), step(-500));
        // It still believes in a downtime that the previous leader has taken back.
        let doubt = Doubt { downtime: Duration::from_secs(500), ..Doubt::default() };
        let logged = follower(1_500, doubt).notice(at(3, 1_502));
        assert_eq!(logged, Some(Event::ClockSet { step_ms: 500_000, doubt }));
    }
}
