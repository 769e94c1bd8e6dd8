//! The cluster's time: it advances with the monotonic clock, and believes a wall clock only slowly.
//!
//! It is the `Now::wall` of all components, so every stamp and deadline is in this time.
//!
//! | the wall clocks | the cluster's time |
//! | --- | --- |
//! | differ by at most a minute | runs 1 % faster or slower until they agree |
//! | jump by more | ignores that for the grace time, or until an operator accepts it |
//! | are ahead of the log at a start | follows, but deletions ignore that for the grace time |
//! | take that lead back | follows at once |
//! | are behind the log at a start | continues from the log until their correction, which counts as downtime |
//! | jump ahead within the grace time of a start | takes that for downtime, once the jump counts |
//!
//! Not here: which wall clock to believe (`clocks`), and what a shard logs (`queues/clock`).

use std::time::Duration;

use swarmmq_codec::record;
use swarmmq_protocol::{
    id::NodeId,
    time::{Instant, WallTime},
};
use swarmmq_queues::clock::{Basis, Doubt, StartClocks};
use swarmmq_replica::time::Logged;

/// A larger difference to the wall clocks is a jump, in milliseconds.
pub(super) const JUMP_MIN_MS: u64 = 60_000;
/// Time in which a smaller difference shrinks by a millisecond.
const SLEW_PER_MS: Duration = Duration::from_millis(100);

/// 2025-01-01. An earlier time means that the clock was never set: machines without a battery start
/// in 1970.
pub(super) const PLAUSIBLE_FROM: WallTime = WallTime(1_735_689_600_000);

/// A clock, as the milliseconds by which it is ahead of this node's monotonic clock.
pub(super) type Offset = i64;

pub(super) fn offset_of(monotonic: Instant, wall: WallTime) -> Offset {
    (wall.0 as i64).saturating_sub((monotonic.0 / 1_000_000) as i64)
}

pub(super) fn wall_at(monotonic: Instant, offset: Offset) -> WallTime {
    WallTime(offset.saturating_add((monotonic.0 / 1_000_000) as i64).max(0) as u64)
}

/// A difference between clocks that does not count yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PendingJump {
    /// Milliseconds by which the wall clocks are ahead.
    pub(crate) ahead_ms: i64,
    /// For how long it has lasted.
    pub(crate) age: Duration,
}

record! {
    /// The cluster's time as one node tells it to another.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct TimeReport {
        time: WallTime,
        downtime_ms: u64,
        downtime_age_ms: u64,
        jump_age_ms: u64,
        start: StartClocks,
        start_age_ms: u64,
        basis: Basis,
    }
}

impl TimeReport {
    /// Whether this is a guess that `other`, of the same moment, shows to be too early.
    pub(super) fn is_outdated_by(&self, other: &Self) -> bool {
        let doubt = |of: &Self| {
            let downtime = Duration::from_millis(of.downtime_ms);
            Doubt { downtime, jump_ms: 0, start: of.start, basis: of.basis }
        };
        Logged { time: other.time, doubt: doubt(other) }.outdates(self.time, doubt(self))
    }

    /// Whether `other` should replace this time. Among equals, the leader of the cluster shard
    /// decides.
    pub(super) fn yields_to(&self, other: &Self, is_of_leader: bool) -> bool {
        let (own, theirs) = (self.basis.decisions, other.basis.decisions);
        theirs > own || theirs == own && is_of_leader || self.is_outdated_by(other)
    }
}

/// The cluster's time on one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterTime {
    offset: Offset,
    /// The part of the time that only the wall clocks vouch for, because no node was running.
    downtime: Option<PendingJump>,
    jump: Option<PendingJump>,
    start: StartClocks,
    /// Time since the start of all nodes, or the latest step.
    start_age: Duration,
    basis: Basis,
    /// Everything above is as of this instant.
    at: Instant,
}

impl ClusterTime {
    /// The time after no node was running.
    ///
    /// * `started`: when the node read `logged`.
    /// * `wall`: the wall clocks.
    /// * `now`: when the grace time begins.
    pub(super) fn resume(
        me: NodeId,
        (started, logged): (Instant, Logged),
        wall: Offset,
        now: Instant,
    ) -> Self {
        let mut time = Self {
            offset: wall,
            downtime: None,
            jump: None,
            start: StartClocks::Confirmed,
            start_age: Duration::ZERO,
            basis: logged.doubt.basis,
            at: now,
        };
        if logged.time == WallTime(0) {
            return time;
        }
        // A shard must be able to tell what is older than this start.
        let latest = offset_of(started, logged.time).saturating_add(1);
        let confirmed = latest.saturating_sub(logged.doubt.downtime.as_millis() as i64);
        let unjumped = wall.saturating_sub(logged.doubt.jump_ms.max(0));
        let is_before = |a: Offset, b: Offset| a.saturating_add(JUMP_MIN_MS as i64) < b;
        time.offset = match () {
            // A restart does not make a jump count.
            () if !is_before(unjumped, latest) => unjumped.max(latest),
            () if !is_before(wall, confirmed) => wall.max(confirmed),
            () => latest,
        };
        time.downtime = pending(time.offset.saturating_sub(confirmed), Duration::ZERO);
        time.jump = pending(wall.saturating_sub(time.offset), Duration::ZERO);
        time.start = match time.jump {
            Some(jump) if jump.ahead_ms < 0 => StartClocks::Behind,
            // That jump is older than this start, so it does not correct it.
            Some(_) => logged.doubt.start,
            None => StartClocks::Unconfirmed,
        };
        if logged.doubt.is_open() || time.doubt().is_open() || time.offset != wall {
            time.basis.guess = Some((me, wall_at(started, time.offset)));
        }
        time
    }

    pub(super) fn offset(&self) -> Offset {
        self.offset
    }

    /// The time without a downtime in doubt. `None`: the wall clocks have been behind it since the
    /// start, so none of them vouches for it.
    pub(super) fn certain(&self) -> Option<Offset> {
        let downtime_ms = self.downtime.map_or(0, |downtime| downtime.ahead_ms.max(0));
        (self.start != StartClocks::Behind).then(|| self.offset.saturating_sub(downtime_ms))
    }

    /// The jump of the wall clocks that does not count yet.
    pub(crate) fn jump(&self) -> Option<PendingJump> {
        self.jump
    }

    /// The downtime that deletions do not count yet.
    pub(crate) fn downtime(&self) -> Option<PendingJump> {
        self.downtime
    }

    /// What shards have to log.
    pub(crate) fn doubt(&self) -> Doubt {
        let ahead_ms = |of: Option<PendingJump>| of.map_or(0, |pending| pending.ahead_ms);
        let downtime = Duration::from_millis(ahead_ms(self.downtime).max(0) as u64);
        Doubt { downtime, jump_ms: ahead_ms(self.jump), start: self.start, basis: self.basis }
    }

    /// Lets time pass that is no part of a grace time.
    pub(super) fn wait(&mut self, now: Instant) {
        self.at = now;
    }

    /// Lets time pass. Cheap: it runs for every input.
    pub(super) fn advance(&mut self, now: Instant, wall: Offset, grace: Duration) {
        let elapsed = now.since(self.at);
        if elapsed < SLEW_PER_MS {
            return;
        }
        let slew_ms = (elapsed.as_millis() / SLEW_PER_MS.as_millis()) as i64;
        self.at = now;
        self.downtime.iter_mut().chain(&mut self.jump).for_each(|pending| pending.age += elapsed);
        self.start_age = self.start_age.saturating_add(elapsed);
        self.compare(wall);
        match self.jump {
            Some(jump) if jump.age >= grace && !self.awaits_correction() => self.accept(wall),
            Some(_) => {}
            None => {
                self.offset += wall.saturating_sub(self.offset).clamp(-slew_ms, slew_ms);
                self.confirm_start(grace);
            }
        }
    }

    /// Believes the downtime, and the clocks of the start, once they have lasted for `grace`.
    fn confirm_start(&mut self, grace: Duration) {
        let before = (self.downtime, self.start);
        self.downtime.take_if(|downtime| downtime.age >= grace);
        if self.start_age >= grace && self.start != StartClocks::Behind {
            self.start = StartClocks::Confirmed;
        }
        if before != (self.downtime, self.start) {
            self.basis.decisions = self.basis.decisions.saturating_add(1);
        }
    }

    /// Whether only an operator can let the jump count: the wall clocks were behind the log at the
    /// start, or were never set. If the time followed them, their correction would age everything.
    pub(crate) fn awaits_correction(&self) -> bool {
        let is_set = |by_ms| wall_at(self.at, self.offset.saturating_add(by_ms)) >= PLAUSIBLE_FROM;
        self.start == StartClocks::Behind || is_set(0) && !is_set(self.doubt().jump_ms)
    }

    /// Notices whether the wall clocks have jumped, or have returned.
    pub(super) fn compare(&mut self, wall: Offset) {
        let ahead_ms = wall.saturating_sub(self.offset);
        if self.start == StartClocks::Behind && ahead_ms >= 0 {
            let before_ms = self.downtime.map_or(0, |downtime| downtime.ahead_ms);
            self.accept(wall);
            self.downtime = pending(before_ms.saturating_add(ahead_ms), Duration::ZERO);
            return;
        }
        let same = self.jump.filter(|jump| jump.ahead_ms.abs_diff(ahead_ms) <= JUMP_MIN_MS);
        self.jump = pending(ahead_ms, same.map_or(Duration::ZERO, |jump| jump.age));
    }

    /// Follows a jump back if it shows that the downtime was shorter than the wall clocks had said.
    pub(super) fn take_back(&mut self) {
        let (Some(downtime), Some(jump)) = (self.downtime, self.jump) else { return };
        let left_ms = downtime.ahead_ms.saturating_add(jump.ahead_ms);
        if jump.ahead_ms < 0 && left_ms >= -(JUMP_MIN_MS as i64) {
            // Any further, and what was stored since the start would be older than it.
            self.accept(self.offset.saturating_add(jump.ahead_ms.max(-downtime.ahead_ms)));
            self.downtime = pending(left_ms, Duration::ZERO);
        }
    }

    /// Lets the wall clocks count.
    pub(super) fn accept(&mut self, wall: Offset) {
        let step_ms = wall.saturating_sub(self.offset);
        if self.start != StartClocks::Confirmed {
            (self.start, self.start_age) = (StartClocks::Corrected, Duration::ZERO);
        }
        self.basis.counted_ms = self.basis.counted_ms.saturating_add(step_ms);
        (self.offset, self.jump, self.downtime) = (wall, None, None);
        self.basis.decisions = self.basis.decisions.saturating_add(1);
    }

    pub(super) fn report(&self, now: Instant) -> TimeReport {
        let age_ms =
            |of: Option<PendingJump>| of.map_or(0, |pending| pending.age.as_millis() as u64);
        TimeReport {
            time: wall_at(now, self.offset),
            downtime_ms: self.doubt().downtime.as_millis() as u64,
            downtime_age_ms: age_ms(self.downtime),
            jump_age_ms: age_ms(self.jump),
            start: self.start,
            start_age_ms: self.start_age.as_millis() as u64,
            basis: self.basis,
        }
    }

    /// Repeats the step that another node has made and `logged`.
    pub(super) fn follow_log(&mut self, logged: Doubt, step_ms: i64, wall: Offset) {
        self.offset = self.offset.saturating_add(step_ms);
        (self.basis, self.start, self.start_age) = (logged.basis, logged.start, Duration::ZERO);
        self.downtime = pending(logged.downtime.as_millis() as i64, Duration::ZERO);
        self.jump = pending(wall.saturating_sub(self.offset), Duration::ZERO);
    }

    /// Takes the time of another node, which made `report` within `error` of `made_at`.
    pub(super) fn adopt(
        &mut self,
        report: &TimeReport,
        (made_at, error): (Instant, Duration),
        wall: Offset,
    ) {
        let theirs = offset_of(made_at, report.time);
        // Each reading of a clock is cut to milliseconds.
        let fits = |offset: &Offset| u128::from(offset.abs_diff(theirs)) <= error.as_millis() + 2;
        self.offset = [wall, self.offset].into_iter().find(fits).unwrap_or(theirs);
        (self.basis, self.start) = (report.basis, report.start);
        self.start_age = Duration::from_millis(report.start_age_ms);
        let downtime_ms = report.downtime_ms.min(report.time.0).min(i64::MAX as u64) as i64;
        self.downtime = pending(downtime_ms, Duration::from_millis(report.downtime_age_ms));
        let jump_age = Duration::from_millis(report.jump_age_ms);
        self.jump = pending(wall.saturating_sub(self.offset), jump_age);
        // That node may not know yet that the clocks have returned. A jump must end together with
        // the step that it causes, or the shards would not know what has aged.
        self.compare(wall);
    }
}

fn pending(ahead_ms: i64, age: Duration) -> Option<PendingJump> {
    (ahead_ms.unsigned_abs() > JUMP_MIN_MS).then_some(PendingJump { ahead_ms, age })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_hours(1);
    const DAY: i64 = 86_400_000;
    /// The right time. The latest stamp at the start is a millisecond older.
    const RIGHT: Offset = 1_800_000_000_000;

    fn resumed(wall: Offset, doubt: Doubt) -> ClusterTime {
        let logged = Logged { time: WallTime(RIGHT as u64 - 1), doubt };
        ClusterTime::resume(NodeId(1), (Instant(0), logged), wall, Instant(0))
    }

    fn pass(time: &mut ClusterTime, seconds: u64, wall: Offset) {
        for _ in 0..seconds {
            time.advance(time.at + Duration::from_secs(1), wall, HOUR);
            time.take_back();
        }
    }

    #[test]
    fn a_jump_counts_only_after_it_has_lasted_without_a_break() {
        for by in [61_000, 30 * DAY, -30 * DAY] {
            let mut time = resumed(RIGHT, Doubt::default());
            pass(&mut time, 3_000, RIGHT + by);
            pass(&mut time, 1, RIGHT);
            assert_eq!((time.offset, time.jump), (RIGHT, None));
            pass(&mut time, 3_000, RIGHT + 3 * by);
            pass(&mut time, 3_600, RIGHT + by);
            assert_eq!(
                (time.offset, time.basis.counted_ms),
                (RIGHT, 0),
                "another jump begins anew"
            );
            pass(&mut time, 1, RIGHT + by);
            assert_eq!((time.offset, time.jump, time.basis.counted_ms), (RIGHT + by, None, by));
            let mut other = resumed(RIGHT, Doubt::default());
            other.adopt(&time.report(time.at), (time.at, Duration::ZERO), RIGHT + by);
            assert_eq!(other.doubt(), time.doubt());
        }
    }

    #[test]
    fn a_small_difference_changes_durations_by_one_percent() {
        for sign in [1, -1] {
            let mut time = resumed(RIGHT, Doubt::default());
            pass(&mut time, 100, RIGHT + sign * 50_000);
            assert_eq!((time.offset, time.jump), (RIGHT + sign * 1_000, None));
            pass(&mut time, 6_000, RIGHT + sign * 50_000);
            assert_eq!(time.offset, RIGHT + sign * 50_000);
        }
    }

    #[test]
    fn downtime_is_in_doubt_for_the_grace_time_and_can_be_taken_back() {
        let mut time = resumed(RIGHT + 30 * DAY, Doubt::default());
        assert_eq!(time.offset, RIGHT + 30 * DAY);
        pass(&mut time, 3_599, RIGHT + 30 * DAY);
        assert_eq!(time.doubt().downtime.as_millis() as i64, 30 * DAY);
        pass(&mut time, 3_600, RIGHT + DAY);
        assert_eq!((time.offset, time.doubt().downtime.as_millis() as i64), (RIGHT + DAY, DAY));
        pass(&mut time, 1, RIGHT + DAY);
        assert_eq!((time.doubt().is_open(), time.basis.counted_ms), (false, -29 * DAY));
    }

    #[test]
    fn a_restart_confirms_neither_a_jump_nor_a_downtime() {
        let month = Duration::from_millis(30 * DAY as u64);
        let jumped = Doubt { jump_ms: 30 * DAY, ..Doubt::default() };
        // Each of these starts is a guess.
        let guessed = |time: Offset, doubt: Doubt| {
            let guess = Some((NodeId(1), WallTime(time as u64)));
            let start = if doubt.jump_ms > 0 { doubt.start } else { StartClocks::Unconfirmed };
            (time, Doubt { start, basis: Basis { guess, ..Basis::default() }, ..doubt })
        };
        let after = |wall, doubt| {
            let time = resumed(wall, doubt);
            (time.offset, time.doubt())
        };
        assert_eq!(after(RIGHT + 30 * DAY + 5_000, jumped), guessed(RIGHT + 5_000, jumped));
        assert_eq!(after(RIGHT + 5_000, jumped), guessed(RIGHT + 5_000, Doubt::default()));

        let down = Doubt { downtime: month, ..Doubt::default() };
        assert_eq!(after(RIGHT, down), guessed(RIGHT, down));
        assert_eq!(after(RIGHT - 30 * DAY, down), guessed(RIGHT - 30 * DAY, Doubt::default()));
    }

    #[test]
    fn the_time_of_a_node_that_has_not_seen_the_clocks_return_is_corrected_at_once() {
        let (report, mut time) = (resumed(0, Doubt::default()), resumed(0, Doubt::default()));
        time.adopt(&report.report(Instant(0)), (Instant(0), Duration::ZERO), RIGHT + 2_000);
        assert_eq!((time.offset, time.jump), (RIGHT + 2_000, None));
    }

    #[test]
    fn a_clock_that_was_never_set_never_counts_and_its_correction_is_downtime() {
        let mut time = resumed(0, Doubt::default());
        pass(&mut time, 7_200, 0);
        assert_eq!((time.offset, time.jump.map(|jump| jump.ahead_ms)), (RIGHT, Some(-RIGHT)));
        pass(&mut time, 1, RIGHT + DAY);
        assert_eq!((time.offset, time.doubt().downtime.as_millis() as i64), (RIGHT + DAY, DAY));
        pass(&mut time, 1, RIGHT + 2 * DAY);
        assert_eq!(time.offset, RIGHT + DAY, "a later change is a jump");
    }
}
