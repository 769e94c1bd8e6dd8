//! The time that every component is given. None of them reads a clock.

use std::time::Duration;

use swarmmq_protocol::time::{Instant, WallTime};
use swarmmq_queues::clock::{Doubt, StartClocks};

/// Both clocks, read together once per burst of inputs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic clock, for deadlines, leases and timeouts.
    pub monotonic: Instant,
    /// From the shell: the wall clock. Inside a node: the cluster's time, which no wrong clock
    /// moves at once (`clocks/cluster_time`).
    pub wall: WallTime,
}

/// What a log says about the time at its end.
#[derive(Clone, Copy, Debug, Default)]
pub struct Logged {
    /// The latest stamp.
    pub time: WallTime,
    /// What was in doubt then.
    pub doubt: Doubt,
}

/// After a smaller step back, the stamps stand still until the time has caught up.
pub(crate) const STEP_BACK_MIN: Duration = Duration::from_secs(2);

/// What a node has missed, and would take back as a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missed {
    /// Another node has decided its doubt, with a step of so many milliseconds.
    Step(i64),
    /// It has resumed from an older log, and must do so again from this one.
    Entries,
}

impl Logged {
    /// The one of these logs from which a node resumes. A leader learns of a decision some seconds
    /// late, so the latest stamp can still have the doubt that was decided.
    pub fn latest(all: impl IntoIterator<Item = Self>) -> Self {
        all.into_iter().max_by_key(|it| (it.doubt.basis.decisions, it.time)).unwrap_or_default()
    }

    /// What this log tells a node whose time is `now`, with `doubt`.
    pub fn missed(self, now: WallTime, doubt: Doubt) -> Option<Missed> {
        let (own, theirs) = (doubt.basis, self.doubt.basis);
        let is_decided = own.decisions < theirs.decisions && doubt.is_open();
        if is_decided && own.guess == theirs.guess {
            return Some(Missed::Step(theirs.counted_ms.saturating_sub(own.counted_ms)));
        }
        // The stamp may be old, so it only tells how late it is at least.
        (is_decided && self.time > now || self.outdates(now, doubt)).then_some(Missed::Entries)
    }

    /// Whether `now` is the guess of a start, and this shows that it is later.
    pub fn outdates(self, now: WallTime, doubt: Doubt) -> bool {
        let at_least = match doubt.start {
            StartClocks::Confirmed | StartClocks::Corrected => return false,
            // Wall clocks that are not behind the log can take a downtime back.
            StartClocks::Unconfirmed => self.doubt.deletion_time(self.time),
            StartClocks::Behind => self.time,
        };
        doubt.basis.decisions <= self.doubt.basis.decisions && at_least.since(now) > STEP_BACK_MIN
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::id::NodeId;
    use swarmmq_queues::clock::Basis;

    use super::*;

    /// Regression test (promise P8): an accepted downtime was in doubt again after a restart.
    #[test]
    fn a_start_resumes_from_the_latest_log_that_knows_all_decisions() {
        let logged = |(decisions, time)| {
            let basis = Basis { decisions, ..Basis::default() };
            Logged { time: WallTime(time), doubt: Doubt { basis, ..Doubt::default() } }
        };
        let all = [(8, 300), (8, 332), (7, 844)].map(logged);
        assert_eq!(Logged::latest(all).time, WallTime(332));
    }

    #[test]
    fn a_node_has_missed_what_decides_its_doubt_or_is_later_than_its_guess() {
        use Missed::{Entries, Step};
        use StartClocks::{Behind, Confirmed, Unconfirmed};
        let basis = |node, decisions, counted_ms| Basis {
            guess: Some((NodeId(node), WallTime(1))),
            decisions,
            counted_ms,
        };
        let downtime = Duration::from_secs(100);
        let decided = Doubt { basis: basis(1, 4, 700), downtime, ..Doubt::default() };
        let logged = Logged { time: WallTime(500_000), doubt: decided };
        for (now, basis, start, missed) in [
            (900_000, basis(1, 3, 200), Behind, Some(Step(500))),
            (900_000, basis(1, 3, 900), Behind, Some(Step(-200))),
            (499_000, basis(2, 3, 200), Behind, Some(Entries)),
            (900_000, basis(2, 3, 200), Behind, None),
            (499_000, basis(1, 4, 200), Behind, None),
            (497_000, basis(2, 4, 200), Behind, Some(Entries)),
            (497_000, basis(2, 5, 200), Behind, None),
            (497_000, basis(2, 4, 200), Unconfirmed, None),
            (397_000, basis(2, 4, 200), Unconfirmed, Some(Entries)),
            (397_000, basis(1, 3, 200), Confirmed, None),
        ] {
            let jump_ms = if start == Behind { -90_000 } else { 0 };
            let doubt = Doubt { basis, jump_ms, start, ..Doubt::default() };
            assert_eq!(logged.missed(WallTime(now), doubt), missed, "{now}, {doubt:?}");
        }
    }
}
