//! Time in a shard: the stamps of its entries, and the time up to which deletions may act.
//!
//! Stamps are in the cluster's time (`clocks/cluster_time`), which rarely steps. When it does, or
//! when its doubts change, the leader logs [`Event::ClockSet`] before any entry with the new time.
//! Stamps decrease only there.
//!
//! No step shortens a pause (promise P2).

use std::time::Duration;

use swarmmq_codec::record;
use swarmmq_protocol::time::WallTime;

use super::{
    consumer_group::{Lease, Pause, Retry, Tenure},
    state::State,
};
use crate::{bug::Bug, catalog::expiry::Usage, outcome::Outcome};

/// Smaller changes of a doubt are not logged.
pub(crate) const CHANGE_MIN: Duration = Duration::from_secs(60);

record! {
    /// What the wall clocks claim, and the cluster does not believe yet.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Doubt {
        /// Time for which no node ran. Stamps include it, and deletions do not count it.
        pub downtime: Duration,
        /// A jump of the wall clocks, in milliseconds; negative: back. Stamps do not include it,
        /// also after a restart.
        pub jump_ms: i64,
    }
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
    pub(crate) fn deadline(self, time: &mut WallTime) {
        if *time >= self.wrong_from {
            *time = earlier(*time, self.by);
        }
    }

    /// Moves a time at which something has happened.
    pub(crate) fn stamp(self, time: &mut WallTime) {
        if *time > self.right_until {
            *time = earlier(*time, self.by);
        }
        *time = self.now.min(*time);
    }

    /// Moves a deadline that was set at exactly this time.
    fn deadline_set_at(self, set_at: WallTime, until: &mut WallTime) {
        if set_at > self.right_until {
            *until = earlier(*until, self.by);
        }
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
            self.keep_remaining_delays(by, time);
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

    /// Lets delays of messages and pauses of groups last as long as before a step ahead to `time`.
    fn keep_remaining_delays(&mut self, by: Duration, time: WallTime) {
        let before = self.time;
        let postpone = |set_at: &mut WallTime, until: &mut WallTime| {
            if *until > before {
                (*set_at, *until) = (time, until.plus(by));
            }
        };
        self.catalog.controls_mut().for_each(|it| it.move_pause(postpone));
        for queue in self.queues.values_mut() {
            queue.groups.values_mut().for_each(|group| group.controls.move_pause(postpone));
            queue.delayed.change_all(|message| {
                let Some(timing) = message.timing.as_mut().filter(|it| !it.is_absolute) else {
                    return;
                };
                // Its time to live moves too, or it would expire before it is due.
                for until in [&mut timing.due_at, &mut timing.expires_at].into_iter().flatten() {
                    postpone(&mut timing.set_at, until);
                }
            });
            self.usages.follow_packing(queue);
            if !queue.delayed.is_empty() {
                queue.reindex();
            }
        }
    }

    /// Moves every time that the state stores. A new field with a time must be added here.
    fn step_back(&mut self, step: StepBack) {
        self.producers.move_times(|time| step.stamp(time));
        self.dedup_keys.move_times(|time| step.stamp(time));
        for queue in self.queues.values_mut() {
            for group in queue.groups.values_mut() {
                group.controls.move_pause(|set_at, until| step.period(set_at, until));
                let pauses = group.retries.values_mut().flat_map(|retry| &mut retry.pause);
                pauses.for_each(|Pause { until, set_at }| step.period(set_at, until));
                for Retry { first_leased_at, renewed_at, .. } in group.retries.values_mut() {
                    first_leased_at.iter_mut().chain(renewed_at).for_each(|time| step.stamp(time));
                }
                for Lease { since, tenure } in group.leases.values_mut() {
                    match tenure {
                        Tenure::Pulled { until, .. } => step.period(since, until),
                        Tenure::Pushed { .. } => step.stamp(since),
                    }
                }
            }
            queue.change_all(|message| {
                step.stamp(&mut message.published_at);
                message.dead.iter_mut().for_each(|dead| step.stamp(&mut dead.at));
                if let Some(timing) = &mut message.timing {
                    let due_at = timing.due_at.as_mut().filter(|_| !timing.is_absolute);
                    for until in due_at.into_iter().chain(&mut timing.expires_at) {
                        step.deadline_set_at(timing.set_at, until);
                    }
                    step.stamp(&mut timing.set_at);
                }
            });
            self.usages.follow_packing(queue);
            queue.release_withheld();
            queue.reindex();
        }
        self.catalog
            .controls_mut()
            .for_each(|it| it.move_pause(|at, until| step.period(at, until)));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queues::consumer_group::tests::{check_out, queue_of};
    use swarmmq_protocol::order::Order;

    #[test]
    fn taking_a_downtime_back_moves_only_the_times_that_were_stored_since() {
        let (hour, month) = (3_600_000, 30 * 86_400_000);
        let stop = WallTime(100 * month);
        let mut state = State { time: stop, ..State::default() };
        let expires = |state: &mut State, name, at| {
            let ticket = crate::catalog::access::Ticket { node: None, expires_at: WallTime(at) };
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
            let pause =
                Pause { until: state.time.plus(Duration::from_secs(2)), set_at: state.time };
            queue.groups.get_mut(&name).unwrap().put_back(
                (&queue.messages, queue.order),
                0,
                |retry| retry.pause = Some(pause),
            );
            state.queues = [queue].into_iter().collect();
            let now = stop + month - step_ms;
            state.set_clock(WallTime(now), -(step_ms as i64), Doubt::default());
            let queue = state.queues.values_mut().next().unwrap();
            assert_eq!(check_out(queue, &name, now + 1_999), []);
            assert_eq!(check_out(queue, &name, now + 2_000), [0]);
        }
    }
}
