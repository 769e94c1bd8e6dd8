//! Time in a shard: the stamps of its entries, and the time up to which deletions may act.
//!
//! Stamps are in the cluster's time (`clocks/cluster_time`), which rarely steps. When it does, or
//! when its doubts change, the leader logs `Event::ClockSet` before any entry with the new time.
//! Stamps decrease only there.
//!
//! A step counts only for what is older than its cause: a jump of the clocks, or a downtime that
//! they had hidden (promise P7). Only the latter ends a pause sooner (P2).

use std::time::Duration;

use swarmmq_codec::{record, variants};
use swarmmq_protocol::{id::NodeId, time::WallTime};

/// Smaller changes of a doubt are not logged.
pub const CHANGE_MIN: Duration = Duration::from_secs(60);

record! {
    /// What the wall clocks claim, and the cluster does not believe yet.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Doubt {
        /// Time for which no node ran. Stamps include it, and deletions do not count it.
        pub downtime: Duration,
        /// A jump of the wall clocks, in milliseconds; negative: back. Stamps do not include it,
        /// also after a restart.
        pub jump_ms: i64,
        /// Whether the clocks may have hidden a part of the latest downtime.
        pub start: StartClocks,
        /// How the time has come about.
        pub basis: Basis,
    }
}

variants! {
    /// What is known of the wall clocks with which all nodes have started. A machine that restores
    /// a saved time looks like one that was down only briefly, until its clock is corrected.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum StartClocks {
        /// They have lasted for the grace time.
        #[default]
        Confirmed = 0,
        /// They looked right or ahead. A jump ahead is their correction.
        Unconfirmed = 1,
        /// They are behind the log, from which the time continues until they have passed it.
        Behind = 2,
        /// They were corrected or accepted. A jump ahead is the rest of that.
        Corrected = 3,
    }
}

record! {
    /// What has moved the cluster's time, apart from its passing.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Basis {
        /// The latest start with doubtful clocks: the node whose guess counts, and that guess.
        pub guess: Option<(NodeId, WallTime)>,
        /// Counts the jumps and downtimes that were decided. Of two nodes, the higher knows more.
        pub decisions: u64,
        /// Sum of the steps by which they have moved the time, in milliseconds.
        pub counted_ms: i64,
    }
}

impl Basis {
    /// The part of a step ahead, to a time with the basis `next`, that corrects the time. The rest
    /// has passed since the last entry, as a new leader finds after it has lagged.
    pub(crate) fn correction(self, next: Self, step: Duration) -> Duration {
        if self.guess != next.guess {
            return step;
        }
        let counted_ms = next.counted_ms.saturating_sub(self.counted_ms);
        step.min(Duration::from_millis(counted_ms.max(0) as u64))
    }
}

record! {
    /// An operator's decision of one doubt. The clocks may have changed again by the time that a
    /// node learns of it, so it has the step.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Acceptance {
        /// The basis of the time that is in doubt.
        pub basis: Basis,
        /// By how much the clocks were ahead of that time, in milliseconds.
        pub step_ms: i64,
    }
}

impl Doubt {
    /// Whether a jump or a downtime is still to be decided.
    pub fn is_open(self) -> bool {
        !self.downtime.is_zero() || self.jump_ms != 0
    }

    /// Whether the time continues from the log, and lacks a downtime of unknown length.
    pub fn lacks_downtime(self) -> bool {
        self.start == StartClocks::Behind && self.jump_ms < 0
    }

    /// Whether the difference is more than one of measuring.
    pub fn differs_from(self, other: Self) -> bool {
        (self.start, self.basis) != (other.start, other.basis)
            || self.downtime.abs_diff(other.downtime) > CHANGE_MIN
            || Duration::from_millis(self.jump_ms.abs_diff(other.jump_ms)) > CHANGE_MIN
    }

    /// The time up to which deletions may act at `time`.
    pub fn deletion_time(self, time: WallTime) -> WallTime {
        earlier(time, self.downtime)
    }
}

record! {
    /// A time for which no node ran, if the clocks were right at the start that ended it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Downtime {
        /// Stamp of the shard's last entry before it.
        pub since: WallTime,
        /// A stamp that only entries after it have reached.
        pub until: WallTime,
        /// Its length. A quiet shard has had no entry for longer.
        pub length: Duration,
    }
}

/// Which ages are certain at some time.
#[derive(Clone, Copy, Debug)]
pub struct Horizon {
    pub(crate) time: WallTime,
    /// Whatever has ended by then has certainly ended.
    pub(crate) deletion_time: WallTime,
    /// If a downtime is in doubt: whatever has begun since then has a certain age at `time`.
    pub(crate) up_since: Option<WallTime>,
}

impl Horizon {
    /// Whether a period has ended, whatever the clocks turn out to be.
    pub(crate) fn has_ended(self, start: WallTime, end: WallTime) -> bool {
        end <= self.deletion_time || end <= self.time && self.is_certain(start)
    }

    pub(crate) fn is_certain(self, stamp: WallTime) -> bool {
        self.up_since.is_none_or(|since| since <= stamp)
    }
}

fn earlier(time: WallTime, by: Duration) -> WallTime {
    WallTime(time.0.saturating_sub(by.as_millis() as u64))
}

/// A step of the cluster's time, and what it does to the times that a machine stores.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Only what is older than the jump ages. No pause or delay ends early.
    Ahead(StepAhead),
    /// All ages stay the same, too.
    Back(StepBack),
}

impl Step {
    /// Moves a time at which something has happened.
    pub fn stamp(self, time: &mut WallTime) {
        match self {
            Self::Back(step) => step.stamp(time),
            Self::Ahead(step) if step.follows_jump(*time) => {
                *time = time.plus(step.correction).min(step.now)
            }
            Self::Ahead(_) => {}
        }
    }

    /// Moves a deadline that was set at exactly this time.
    pub(crate) fn deadline_set_at(self, set_at: WallTime, until: &mut WallTime) {
        match self {
            Self::Back(step) if set_at > step.right_until => *until = earlier(*until, step.by),
            Self::Ahead(step) if step.follows_jump(set_at) => *until = until.plus(step.correction),
            _ => {}
        }
    }
}

/// How stored times change when the cluster's time steps ahead.
#[derive(Clone, Copy, Debug)]
pub struct StepAhead {
    /// The last stamp before the step.
    pub(crate) before: WallTime,
    /// The last stamp that ages by the step. Later ones were made in the time that it corrects.
    pub(crate) missing_at: WallTime,
    /// The last stamp before a downtime that the step corrects, or that stays in doubt.
    pub(crate) down_since: Option<WallTime>,
    pub(crate) by: Duration,
    /// The part of `by` that has not passed since `missing_at`.
    pub(crate) correction: Duration,
    /// The time after the step.
    pub(crate) now: WallTime,
}

impl StepAhead {
    fn follows_jump(self, stamp: WallTime) -> bool {
        self.missing_at < stamp && stamp <= self.before
    }

    /// Moves a deadline that has not passed, and the time at which it was set. One from before a
    /// downtime is right as it is.
    pub fn period(self, set_at: &mut WallTime, until: &mut WallTime) {
        if *until > self.before && self.down_since < Some(*set_at) {
            (*set_at, *until) = (self.now, until.plus(self.by));
        }
    }
}

/// How stored times change when the cluster's time steps back, so that ages and remaining
/// durations stay the same.
#[derive(Clone, Copy, Debug)]
pub struct StepBack {
    /// The last stamp before the clocks went wrong. What was stored until then stays as it is.
    pub(crate) right_until: WallTime,
    /// Deadlines before this time were set before the clocks went wrong.
    pub(crate) wrong_from: WallTime,
    pub(crate) by: Duration,
    /// The time after the step.
    pub(crate) now: WallTime,
}

impl StepBack {
    /// Moves a time at which something will happen, and of which it is unknown when it was set.
    pub fn deadline(self, time: &mut WallTime) {
        if *time >= self.wrong_from {
            *time = earlier(*time, self.by);
        }
    }

    /// Moves a time at which something has happened.
    pub fn stamp(self, time: &mut WallTime) {
        if *time > self.right_until {
            *time = earlier(*time, self.by);
        }
        *time = self.now.min(*time);
    }

    /// Moves a deadline that was set at `set_at`, and that time.
    pub fn period(self, set_at: &mut WallTime, until: &mut WallTime) {
        Step::Back(self).deadline_set_at(*set_at, until);
        self.stamp(set_at);
    }

    /// Moves the start and the end of a lease, which may have been extended at any time.
    pub(crate) fn lease(self, since: &mut WallTime, until: &mut WallTime) {
        if *since <= self.right_until {
            self.deadline(until);
        }
        self.period(since, until);
    }
}

/// The stamp from which `duration` has certainly passed since an entry stamped `time`. Stamps are
/// cut to milliseconds, and nothing may end early.
pub fn deadline(time: WallTime, duration: Duration) -> WallTime {
    time.plus(duration + Duration::from_millis(1))
}
