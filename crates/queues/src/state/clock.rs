//! What a step of the cluster's time does to the times that a shard stores.

use std::time::Duration;

use swarmmq_protocol::time::WallTime;

use super::State;
use crate::{
    bug::Bug,
    clock::{CHANGE_MIN, Doubt, Downtime, Horizon, StartClocks, Step, StepAhead, StepBack},
    group::Pause,
    lease::{Lease, Tenure},
    message::Timing,
};

impl State {
    /// Follows the stamp of an entry, which never sets the time back. Returns the time.
    pub fn pass_time(&mut self, stamp: WallTime) -> WallTime {
        self.time = self.time.max(stamp);
        self.time
    }

    /// The time up to which deletions may act. Everything that deletes by age compares with this or
    /// with a [`Horizon`], never with [`State::time`] (promise P7).
    pub fn deletion_time(&self) -> WallTime {
        self.deletion_time_at(self.time)
    }

    /// What [`State::deletion_time`] will be after an entry that is stamped `time`.
    pub fn deletion_time_at(&self, time: WallTime) -> WallTime {
        self.doubt.deletion_time(time)
    }

    /// What decides whether an entry that is stamped `time` can let a message expire.
    pub fn horizon_at(&self, time: WallTime) -> Horizon {
        let up_since = self.downtimes.last().map(|latest| latest.until);
        Horizon { time, deletion_time: self.deletion_time_at(time), up_since }
    }

    /// The latest stamp that ages when the clocks are accepted. Any can, while this shard has not
    /// logged a doubt.
    pub fn in_doubt_until(&self) -> WallTime {
        let latest = self.jumped_after.max(self.downtimes.last().map(|it| it.until));
        if self.doubt.is_open() { latest.unwrap_or_default() } else { WallTime(u64::MAX) }
    }

    /// Applies [`Event::ClockSet`] of an entry stamped `time`. Cost: O(state) for a step.
    pub fn set_clock(&mut self, time: WallTime, step_ms: i64, doubt: Doubt) -> Vec<Step> {
        let (by, mut steps) = (Duration::from_millis(step_ms.unsigned_abs()), Vec::new());
        let (mut since, mut until) = (self.time, self.time.max(time));
        if step_ms < 0 {
            (self.time, since, until) = (time, time, time);
            for back in self.steps_back(by) {
                self.step_back(back);
                steps.push(Step::Back(back));
            }
        } else if step_ms > 0 && !self.bugs.has(Bug::ShortenPausesAtStep) {
            let correction = self.doubt.basis.correction(doubt.basis, by);
            let missing_at = self.jumped_after.unwrap_or(since);
            let corrected = (self.doubt.start != StartClocks::Confirmed).then_some(missing_at);
            let in_doubt = self.downtimes.iter().map(|downtime| downtime.since).max();
            let down_since = corrected.max(in_doubt.filter(|_| !doubt.downtime.is_zero()));
            let (before, now) = (since, until);
            let ahead = StepAhead { before, missing_at, down_since, by, correction, now };
            let groups = self.queues.values_mut().flat_map(|queue| queue.groups.values_mut());
            for group in groups {
                group.delay_pauses(ahead);
                group.move_deadlines(|until| {
                    *until = if *until > self.time { until.plus(by) } else { *until };
                });
            }
            self.keep_remaining_delays(ahead);
            if missing_at < since && !correction.is_zero() && !self.bugs.has(Bug::AgeByJump) {
                self.move_stamps(Step::Ahead(ahead));
                // Otherwise stamps would pass them, and go back when a downtime is taken back.
                let edges = self.downtimes.iter_mut().flat_map(|it| [&mut it.since, &mut it.until]);
                edges.for_each(|time| Step::Ahead(ahead).stamp(time));
                (since, until) = (missing_at, missing_at.plus(correction).min(until));
            }
            steps.push(Step::Ahead(ahead));
            // Producers that are at work must not count as silent.
            let keep_age = |at: &mut WallTime| *at = at.plus(by).min(time);
            self.producers.move_times(keep_age);
        }
        self.time = self.time.max(time);
        self.note_missing_time(doubt);
        let longer = doubt.downtime.saturating_sub(self.doubt.downtime);
        match self.downtimes.last_mut().filter(|_| longer <= CHANGE_MIN) {
            _ if doubt.downtime.is_zero() => self.downtimes.clear(),
            Some(latest) if step_ms < 0 || doubt.downtime + CHANGE_MIN < self.doubt.downtime => {
                latest.until = self.time;
            }
            Some(latest) => latest.length += longer,
            None => self.downtimes.push(Downtime { since, until, length: longer }),
        }
        self.doubt = doubt;
        steps
    }

    /// Notes since when time may be missing, now that the doubt becomes `next`.
    ///
    /// Nothing tells which of several starts has hidden it, or that a correction between them was
    /// complete. The first one is blamed, so that no stamp becomes older than it is (promise P7).
    fn note_missing_time(&mut self, next: Doubt) {
        // What follows this entry can have the same stamp.
        let since = self.jumped_after.unwrap_or(WallTime(self.time.0.saturating_sub(1)));
        let may_lack_time = next.jump_ms > 0 || next.start != StartClocks::Confirmed;
        self.jumped_after = may_lack_time.then_some(since);
    }

    /// Divides a step back to [`State::time`] among the downtimes that it takes back.
    ///
    /// Nothing tells at which start the clocks went wrong. The latest one is blamed first, so that
    /// no stamp becomes older than it is (promise P7). What goes beyond them is a step of its own.
    fn steps_back(&mut self, mut left: Duration) -> Vec<StepBack> {
        let (now, mut steps) = (self.time, Vec::new());
        let beyond = Some(left.saturating_sub(self.doubt.downtime)).filter(|by| *by > CHANGE_MIN);
        let beyond = if self.downtimes.is_empty() { Some(left) } else { beyond };
        left -= beyond.unwrap_or_default();
        while !left.is_zero() {
            let is_first = self.downtimes.len() == 1;
            let Downtime { since, length, .. } = self.downtimes.last_mut().expect("one stays");
            let taken = left.min(*length);
            let by = if is_first { left } else { taken };
            (left, *length) = (left - by, *length - taken);
            let (right_until, wrong_from) = (*since, since.plus(taken));
            steps.push(StepBack {
                right_until,
                wrong_from,
                by,
                now: now.plus(left + beyond.unwrap_or_default()),
            });
            if length.is_zero() && !is_first {
                self.downtimes.pop();
            }
        }
        steps.extend(beyond.map(|by| StepBack { right_until: now, wrong_from: now, by, now }));
        steps
    }

    /// Lets delays of messages and pauses of groups last as long as before a step ahead.
    fn keep_remaining_delays(&mut self, step: StepAhead) {
        let postpone = |set_at: &mut WallTime, until: &mut WallTime| step.period(set_at, until);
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
        }
    }

    /// Moves every time that the state stores. A new field with a time must be added here.
    pub(crate) fn step_back(&mut self, step: StepBack) {
        self.jumped_after.iter_mut().for_each(|time| step.stamp(time));
        self.producers.move_times(|time| step.stamp(time));
        for queue in self.queues.values_mut() {
            for group in queue.groups.values_mut() {
                group.controls.move_pause(|set_at, until| step.period(set_at, until));
                let pauses = group.retries.values_mut().flat_map(|retry| &mut retry.pause);
                pauses.for_each(|Pause { until, set_at }| step.period(set_at, until));
                group.leases.update_all(|_, Lease { since, tenure }| match tenure {
                    Tenure::Pulled { until, .. } => step.lease(since, until),
                    Tenure::Pushed { .. } => step.stamp(since),
                });
            }
        }
        self.jobs.tables.schedules.rewind(self.time);
        self.move_stamps(Step::Back(step));
    }

    /// Moves the times from which messages and their names age.
    fn move_stamps(&mut self, step: Step) {
        self.dedup_keys.move_times(|time| step.stamp(time));
        self.jobs.tables.batches.move_times(|time| step.stamp(time));
        self.jobs.held.change_all(|message| step.stamp(&mut message.published_at));
        self.jobs.ended.change_all(|stub| {
            step.stamp(&mut stub.published_at);
            if let Some(Timing { set_at, expires_at: Some(until), .. }) = stub.timing.as_deref_mut()
            {
                step.deadline_set_at(*set_at, until);
                step.stamp(set_at);
            }
        });
        for queue in self.queues.values_mut() {
            let retries = queue.groups.values_mut().flat_map(|group| group.retries.values_mut());
            retries.flat_map(|retry| &mut retry.first_leased_at).for_each(|time| step.stamp(time));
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
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{id::NodeId, order::Order};

    use super::*;
    use crate::{
        clock::Basis,
        group::tests::{check_out, queue_of},
    };

    #[test]
    fn a_pause_from_the_time_of_wrong_clocks_keeps_its_end_however_far_they_go_back() {
        let (month, stop) = (30 * 86_400_000, 3_000 * 86_400_000);
        // The clocks were wrong at two starts, or they now go back a little too far.
        for (downtime_ms, step_ms) in [(month + 9_000, month + 9_000), (month, month + 28_000)] {
            let mut state = State { time: WallTime(stop), ..State::default() };
            let downtime = Duration::from_millis(downtime_ms);
            state.set_clock(WallTime(stop + month), 0, Doubt { downtime, ..Doubt::default() });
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
            assert_eq!(check_out(queue, &name, now + 1_999), [0_u64; 0]);
            assert_eq!(check_out(queue, &name, now + 2_000), [0]);
        }
    }

    /// Promise P7. Found bug: a pause that outlasted the wrong time was shortened by it.
    #[test]
    fn a_pause_from_before_wrong_clocks_keeps_its_end_when_they_return() {
        let (day, stop) = (86_400_000, 3_000 * 86_400_000);
        let mut state = State { time: WallTime(stop), ..State::default() };
        let (mut queue, name) = queue_of(Order::None, [1]);
        check_out(&mut queue, &name, stop);
        let pause = Pause { until: WallTime(stop + 3 * day), set_at: state.time };
        let group = queue.groups.get_mut(&name).unwrap();
        group.put_back((&queue.messages, queue.order), 0, |retry| retry.pause = Some(pause));
        state.queues = [queue].into_iter().collect();
        let downtime = Duration::from_millis(day);
        state.set_clock(WallTime(stop + day), 0, Doubt { downtime, ..Doubt::default() });
        state.set_clock(WallTime(stop), -(day as i64), Doubt::default());
        let queue = state.queues.values_mut().next().unwrap();
        assert_eq!(check_out(queue, &name, pause.until.0 - 1), [0_u64; 0]);
        assert_eq!(check_out(queue, &name, pause.until.0), [0]);
    }

    /// Regression test (promise P7): messages outlived their time to live by the lag of a
    /// new leader.
    #[test]
    fn what_is_younger_than_a_jump_ages_by_all_of_a_step_but_that_jump() {
        let (day, jumped_at) = (86_400_000, 3_000 * 86_400_000);
        let basis = |node, days| Basis {
            guess: Some((NodeId(node), WallTime(9))),
            decisions: 0,
            counted_ms: days * day,
        };
        let ahead = Doubt { jump_ms: day, basis: basis(1, -7), ..Doubt::default() };
        let behind = Doubt { jump_ms: -day, start: StartClocks::Behind, ..ahead };
        let returned = Doubt { jump_ms: 0, ..ahead };
        let counted = Doubt { basis: basis(1, -6), ..returned };
        for (before, doubt, step_ms, age_ms) in [
            (ahead, ahead, 2_000, 2_010),
            (ahead, ahead, day, day as u64 + 10),
            (ahead, returned, day, day as u64 + 10),
            (ahead, counted, day - 9, 10),
            (ahead, counted, day + 2_000, 2_010),
            (behind, behind, 2_000, 2_010),
            (behind, counted, day + 2_000, 2_010),
            (behind, Doubt { basis: basis(2, -7), ..behind }, 2_000, 10),
        ] {
            let mut state = State::default();
            state.set_clock(WallTime(jumped_at), 0, before);
            let mut stamp = state.pass_time(WallTime(jumped_at + 5));
            state.pass_time(WallTime(jumped_at + 15));
            let now = WallTime(jumped_at + 15 + step_ms as u64);
            state.set_clock(now, step_ms, doubt)[0].stamp(&mut stamp);
            assert_eq!(now.0 - stamp.0, age_ms, "after a step of {step_ms} ms to {doubt:?}");
        }
    }

    const HOUR_MS: i64 = 3_600_000;

    /// What moves the cluster's time while the clocks are ahead.
    #[derive(Clone, Copy, Debug)]
    enum Change {
        /// All nodes start with clocks that are further ahead. A leader that has lagged logs a
        /// step.
        Start { is_step: bool },
        /// Another node's guess of that start counts.
        Guess,
        /// A new leader has lagged.
        Lag,
        /// Clocks that were behind at a start are set ahead.
        Correction,
        /// The clocks take back one in so many parts of their lead.
        Back { parts: i64 },
        /// They go back by five minutes more, which is accepted as the true time.
        Beyond,
    }

    /// A shard, and a delayed message from before each change.
    struct Story {
        state: State,
        true_ms: i64,
        ahead_ms: i64,
        /// When each was truly sent, its stamp, and when it is due.
        messages: Vec<(i64, WallTime, WallTime)>,
    }

    impl Story {
        const DELAY_MS: i64 = 100 * HOUR_MS;

        fn now(&self) -> WallTime {
            WallTime((self.true_ms + self.ahead_ms) as u64)
        }

        fn change(&mut self, change: Change) {
            self.true_ms += 1_000;
            let set_at = self.state.pass_time(self.now());
            self.messages.push((self.true_ms, set_at, WallTime(set_at.0 + Self::DELAY_MS as u64)));
            let Doubt { mut basis, mut start, .. } = self.state.doubt;
            let (lead_ms, step_ms) = match change {
                Change::Start { is_step } => (4 * HOUR_MS, i64::from(is_step) * 4 * HOUR_MS),
                Change::Guess => (150, 150),
                Change::Lag => (0, 150),
                Change::Correction => (HOUR_MS, HOUR_MS),
                Change::Back { parts } => (-self.ahead_ms / parts, -self.ahead_ms / parts),
                Change::Beyond => {
                    let sent = self.messages.iter_mut().map(|(sent_ms, ..)| sent_ms);
                    sent.chain([&mut self.true_ms]).for_each(|ms| *ms -= 300_000);
                    (-self.ahead_ms, -self.ahead_ms - 300_000)
                }
            };
            match change {
                Change::Start { .. } | Change::Guess => {
                    (basis.guess, start) = (Some((NodeId(1), set_at)), StartClocks::Unconfirmed)
                }
                Change::Lag => self.true_ms += step_ms,
                Change::Correction | Change::Back { .. } | Change::Beyond => {
                    (basis.decisions, start) = (basis.decisions + 1, StartClocks::Corrected);
                    basis.counted_ms += step_ms;
                }
            }
            self.ahead_ms += lead_ms;
            let downtime = Some(Duration::from_millis(self.ahead_ms as u64));
            let downtime = downtime.filter(|it| *it > CHANGE_MIN).unwrap_or_default();
            let doubt = Doubt { downtime, jump_ms: 0, start, basis };
            for step in self.state.set_clock(self.now(), step_ms, doubt) {
                for (_, set_at, until) in &mut self.messages {
                    if let Step::Ahead(step) = step {
                        step.period(set_at, until);
                    }
                    step.deadline_set_at(*set_at, until);
                    step.stamp(set_at);
                }
            }
        }
    }

    /// Regression test (promise P7): a small step moved the last messages before a start behind
    /// it. When the clocks then came back by two hours, these aged by that a second time.
    #[test]
    fn no_order_of_steps_leaves_anything_older_than_it_is_once_the_clocks_have_returned() {
        use Change::{Back, Beyond, Correction, Guess, Lag, Start};
        let [plain, lagging] = [false, true].map(|is_step| Start { is_step });
        let [half, whole] = [2, 1].map(|parts| Back { parts });
        let all = [plain, lagging, Guess, Lag, Correction, half, whole, Beyond];
        for number in 0..all.len().pow(5) {
            let changes = [0, 1, 2, 3, 4].map(|at| all[number / all.len().pow(at) % all.len()]);
            let (state, messages) = (State::default(), Vec::new());
            let mut story = Story { state, true_ms: 100_000 * HOUR_MS, ahead_ms: 0, messages };
            changes.into_iter().chain([whole]).for_each(|change| story.change(change));
            for (sent_ms, set_at, until) in story.messages {
                let early_ms =
                    [sent_ms - set_at.0 as i64, sent_ms + Story::DELAY_MS - until.0 as i64];
                assert!(early_ms.iter().all(|ms| *ms < 1_000), "{early_ms:?} after {changes:?}");
            }
        }
    }

    #[test]
    fn a_hidden_downtime_counts_for_the_retry_pauses_before_it() {
        hide_an_hour(StartClocks::Behind, -3_600_000);
        hide_an_hour(StartClocks::Unconfirmed, 0);
    }

    fn hide_an_hour(start: StartClocks, jump_ms: i64) {
        let (hour, stop) = (3_600_000, 3_000 * 86_400_000);
        let mut state = State { time: WallTime(stop), ..State::default() };
        let behind = Doubt { jump_ms, start, ..Doubt::default() };
        state.set_clock(WallTime(stop + 1_000), 0, behind);
        let (mut queue, name) = queue_of(Order::None, [1, 2]);
        check_out(&mut queue, &name, stop);
        for (offset, set_at) in [(0, stop), (1, stop + 1_000)] {
            let pause = Pause { until: WallTime(set_at + 60_000), set_at: WallTime(set_at) };
            let (group, messages) = (queue.groups.get_mut(&name).unwrap(), &queue.messages);
            group.put_back((messages, queue.order), offset, |retry| retry.pause = Some(pause));
        }
        state.queues = [queue].into_iter().collect();
        // The lag of a new leader must not make the first one younger than the start.
        state.set_clock(WallTime(stop + 1_020), 20, behind);
        let now = stop + 1_020 + hour;
        let basis = Basis { guess: None, decisions: 1, counted_ms: hour as i64 };
        state.set_clock(WallTime(now), hour as i64, Doubt { basis, ..Doubt::default() });
        let queue = state.queues.values_mut().next().unwrap();
        let leased = [0, 59_999, 60_000].map(|ms| check_out(queue, &name, now + ms));
        assert_eq!(leased, [vec![0], vec![], vec![1]]);
    }
}
