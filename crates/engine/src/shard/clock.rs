//! Time in a shard: the stamps of its entries, and the time up to which deletions may act.
//!
//! Stamps are in the cluster's time (`clocks/cluster_time`), which rarely steps. When it does, or
//! when its doubts change, the leader logs [`Event::ClockSet`] before any entry with the new time.
//! Stamps decrease only there.
//!
//! No step shortens a pause (promise P2). Nodes step at different moments, so a change of the
//! leader can be a step too. Each replica therefore notes when it applied the latest stamp.

use std::time::Duration;

use swarmmq_protocol::{
    consensus::EntryKind,
    time::{Instant, WallTime},
};

use super::{
    consumer_group::{Lease, Pause, Tenure},
    event::{Entry, Event},
    expiry::Usage,
    state::{Outcome, State},
};
use crate::{
    bug::Bug,
    codec::{Malformed, Reader},
    raft::consensus::LogEntry,
    time::Now,
};

/// After a smaller step back, the stamps stand still until the time has caught up.
const STEP_BACK_MIN: Duration = Duration::from_secs(2);
/// Smaller steps ahead are not logged.
const STEP_AHEAD_MIN: Duration = Duration::from_millis(100);
/// The same while the wall clocks are behind: the nodes may have guessed different times then.
const STEP_AHEAD_MIN_IF_BEHIND: Duration = Duration::from_millis(10);
/// Smaller changes of a doubt are not logged.
pub(super) const CHANGE_MIN: Duration = Duration::from_secs(60);

/// What the wall clocks claim, and the cluster does not believe yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Doubt {
    /// Time for which no node ran. Stamps include it, and deletions do not count it.
    pub downtime: Duration,
    /// A jump of the wall clocks, in milliseconds; negative: back. Stamps do not include it, also
    /// after a restart.
    pub jump_ms: i64,
}

impl Doubt {
    /// Whether the difference is more than one of measuring.
    pub(crate) fn differs_from(self, other: Self) -> bool {
        self.downtime.abs_diff(other.downtime) > CHANGE_MIN
            || Duration::from_millis(self.jump_ms.abs_diff(other.jump_ms)) > CHANGE_MIN
    }

    /// The time up to which deletions may act at `time`.
    pub(crate) fn deletion_time(self, time: WallTime) -> WallTime {
        earlier(time, self.downtime)
    }

    pub(super) fn put(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.downtime.as_millis() as u64).to_be_bytes());
        out.extend_from_slice(&self.jump_ms.to_be_bytes());
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Self { downtime: Duration::from_millis(reader.u64()?), jump_ms: reader.u64()? as i64 })
    }
}

/// What a log says about the time at its end.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Logged {
    /// The latest stamp.
    pub(crate) time: WallTime,
    /// What was in doubt then.
    pub(crate) doubt: Doubt,
}

fn earlier(time: WallTime, by: Duration) -> WallTime {
    WallTime(time.0.saturating_sub(by.as_millis() as u64))
}

/// How stored times change when the cluster's time steps back, so that ages and remaining
/// durations stay the same.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepBack {
    /// The last stamp before the clocks went wrong. What was stored until then stays as it is.
    right_until: WallTime,
    /// Deadlines before this time were set before the clocks went wrong.
    wrong_from: WallTime,
    by: Duration,
    /// The time after the step.
    now: WallTime,
}

impl StepBack {
    /// Moves a time at which something will happen, and of which it is unknown when it was set.
    pub(super) fn deadline(self, time: &mut WallTime) {
        if *time >= self.wrong_from {
            *time = earlier(*time, self.by);
        }
    }

    /// Moves a time at which something has happened.
    pub(super) fn stamp(self, time: &mut WallTime) {
        if *time > self.right_until {
            *time = earlier(*time, self.by);
        }
        *time = self.now.min(*time);
    }

    /// Moves a deadline that was set at `set_at` or later, and that time.
    fn period(self, set_at: &mut WallTime, until: &mut WallTime) {
        if *set_at > self.right_until || *until >= self.wrong_from {
            *until = earlier(*until, self.by);
        }
        self.stamp(set_at);
    }
}

impl State {
    /// The time up to which deletions may act. Everything that deletes by age compares with this,
    /// never with [`State::time`] (promise P7).
    pub fn deletion_time(&self) -> WallTime {
        self.deletion_time_at(self.time)
    }

    /// What [`State::deletion_time`] will be after an entry that is stamped `time`.
    pub fn deletion_time_at(&self, time: WallTime) -> WallTime {
        self.doubt.deletion_time(time)
    }

    /// Applies [`Event::ClockSet`] of an entry stamped `time`. Cost: O(state) for a step back.
    pub fn set_clock(&mut self, time: WallTime, step_ms: i64, doubt: Doubt) -> Outcome {
        let by = Duration::from_millis(step_ms.unsigned_abs());
        if step_ms < 0 {
            let is_taken_back =
                !self.doubt.downtime.is_zero() && by <= self.doubt.downtime + CHANGE_MIN;
            let (right_until, wrong_from) = if is_taken_back {
                (self.down_since, self.down_since.plus(by.min(self.doubt.downtime)))
            } else {
                (time, time)
            };
            self.time = time;
            self.step_back(StepBack { right_until, wrong_from, by, now: time });
        } else if step_ms > 0 && !self.bugs.has(Bug::ShortenPausesAtStep) {
            let groups = self.queues.values_mut().flat_map(|queue| queue.groups.values_mut());
            for group in groups {
                group.delay_pauses(self.time, by, time);
                group.move_deadlines(|until| {
                    *until = if *until > self.time { until.plus(by) } else { *until };
                });
            }
            // Producers that are at work must not count as silent.
            let keep_age = |at: &mut WallTime| *at = at.plus(by).min(time);
            self.producers.move_times(keep_age);
        }
        if self.doubt.downtime.is_zero() || doubt.downtime.is_zero() {
            let is_down = !doubt.downtime.is_zero();
            self.down_since = if is_down { self.time } else { WallTime(0) };
        }
        self.time = self.time.max(time);
        self.doubt = doubt;
        Outcome::Done
    }

    /// Moves every time that the state stores. A new field with a time must be added here.
    fn step_back(&mut self, step: StepBack) {
        self.producers.move_times(|time| step.stamp(time));
        self.dedup_keys.move_times(|time| step.stamp(time));
        for queue in self.queues.values_mut() {
            for group in queue.groups.values_mut() {
                let pauses = group.retries.values_mut().flat_map(|retry| &mut retry.pause);
                pauses.for_each(|Pause { until, set_at }| step.period(set_at, until));
                for Lease { since, tenure } in group.leases.values_mut() {
                    match tenure {
                        Tenure::Pulled { until, .. } => step.period(since, until),
                        Tenure::Pushed { .. } => step.stamp(since),
                    }
                }
            }
            queue.reindex();
            for message in queue.messages.values_mut() {
                step.stamp(&mut message.published_at);
                message.dead.iter_mut().for_each(|dead| step.stamp(&mut dead.at));
            }
        }
        let catalog = &mut self.catalog;
        for expiry in catalog.expiring.values_mut() {
            if let Usage::Unused(since) | Usage::Idle(since) = &mut expiry.usage {
                step.stamp(since);
            }
        }
        step.stamp(&mut catalog.backup_at);
        let access = &mut catalog.access;
        access.tickets.values_mut().for_each(|ticket| step.deadline(&mut ticket.expires_at));
        let overlaps = access.principals.values_mut().flat_map(|known| &mut known.previous);
        overlaps.for_each(|(_, until)| step.deadline(until));
    }
}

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
        let is_in_doubt = |doubt| doubt != Doubt::default();
        let time = match Self::is_known(now) {
            _ if (entry.term, entry.index) <= self.restored => None,
            _ if is_in_doubt(state.doubt) => Some(state.time),
            true if is_in_doubt(self.doubt) => Some(state.time),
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
        let guessed = (self.logged.jump_ms < 0).then_some(self.stamp);
        let expected = seen.or(self.applied).map(continued).or(guessed);
        let ahead = expected.map_or(Duration::ZERO, |expected| now.wall.since(expected));
        let is_behind = self.logged.jump_ms.min(self.doubt.jump_ms) < 0;
        let step_ms = if back > STEP_BACK_MIN {
            self.stamp = now.wall;
            -(back.as_millis() as i64)
        } else if ahead > if is_behind { STEP_AHEAD_MIN_IF_BEHIND } else { STEP_AHEAD_MIN } {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::{
        consumer_group::tests::{check_out, queue_of},
        event::Order,
    };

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
        let state = State { time: WallTime(1_000_000), ..State::default() };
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
        // It still believes in a downtime that the previous leader has taken back.
        let doubt = Doubt { downtime: Duration::from_secs(500), ..Doubt::default() };
        let logged = follower(1_500, doubt).notice(at(3, 1_502));
        assert_eq!(logged, Some(Event::ClockSet { step_ms: 500_000, doubt }));
    }

    #[test]
    fn taking_a_downtime_back_moves_only_the_times_that_were_stored_since() {
        let (hour, month) = (3_600_000, 30 * 86_400_000);
        let stop = WallTime(100 * month);
        let mut state = State { time: stop, ..State::default() };
        let expires = |state: &mut State, name, at| {
            let ticket = crate::shard::access::Ticket { node: None, expires_at: WallTime(at) };
            state.catalog.access.tickets.insert([name; 32], ticket);
        };
        expires(&mut state, 1, stop.0 + hour);
        let doubt = Doubt { downtime: Duration::from_millis(month), ..Doubt::default() };
        state.set_clock(WallTime(stop.0 + month), 0, doubt);
        assert_eq!(state.deletion_time(), stop);
        expires(&mut state, 2, stop.0 + month + 2 * hour);
        state.set_clock(WallTime(stop.0 + 9), -(month as i64), Doubt::default());
        let tickets = state.catalog.access.tickets.values();
        let left: Vec<u64> = tickets.map(|ticket| ticket.expires_at.0 - stop.0).collect();
        assert_eq!((state.deletion_time().0 - stop.0, left), (9, vec![hour, 2 * hour]));
    }

    #[test]
    fn a_pause_from_the_time_of_wrong_clocks_keeps_its_end_however_far_they_go_back() {
        let (month, stop) = (30 * 86_400_000, 3_000 * 86_400_000);
        // The clocks were wrong at two starts, or they now go back a little too far.
        for (downtime_ms, step_ms) in [(month + 9_000, month + 9_000), (month, month + 28_000)] {
            let mut state = State { time: WallTime(stop), ..State::default() };
            let downtime = Duration::from_millis(downtime_ms);
            state.set_clock(WallTime(stop + month), 0, Doubt { downtime, jump_ms: 0 });
            let (mut queue, name) = queue_of(Order::None, [1]);
            check_out(&mut queue, &name, stop + month);
            let pause = Pause { until: state.time.plus(STEP_BACK_MIN), set_at: state.time };
            queue.groups.get_mut(&name).unwrap().put_back(0, |retry| retry.pause = Some(pause));
            state.queues.insert(queue.address.clone(), queue);
            let now = stop + month - step_ms;
            state.set_clock(WallTime(now), -(step_ms as i64), Doubt::default());
            let queue = state.queues.values_mut().next().unwrap();
            assert_eq!(check_out(queue, &name, now + 1_999), []);
            assert_eq!(check_out(queue, &name, now + 2_000), [0]);
        }
    }
}
