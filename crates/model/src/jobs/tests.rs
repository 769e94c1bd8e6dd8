//! For each rule, a history that is accepted and similar ones that are rejected.

use std::time::Duration;

use super::*;
use crate::history::{Outcome, Position};

const ACCEPTED: [&str; 0] = [];
const SECOND: Duration = Duration::from_secs(1);
const KEPT: Options = Options {
    keeps_record: true,
    attempts_max: None,
    pause: Duration::ZERO,
    delay: Duration::ZERO,
    expires: false,
    name: None,
    batch: None,
};

/// A history of one address with one group and three attempts. Each request takes a second.
#[derive(Clone)]
struct Story {
    history: History,
    now: Duration,
}

impl Story {
    fn new() -> Self {
        let addresses = vec![Address { groups: 1, attempts_max: 3 }];
        Self { history: History { addresses, ..History::default() }, now: Duration::ZERO }
    }

    /// Job 0 is published, and attempt 0 has it.
    fn running(options: Options) -> Self {
        Self::new().publish(options).deliver(0)
    }

    fn request(&mut self, outcome: Outcome) -> Request {
        self.now += 2 * SECOND;
        Request { invoked: self.now - SECOND, completed: self.now, outcome }
    }

    fn with(mut self, change: impl FnOnce(&mut History)) -> Self {
        change(&mut self.history);
        self
    }

    fn add(self, origin: Origin, options: Options) -> Self {
        let job = Job {
            address: 0,
            origin,
            options,
            cancels: Vec::new(),
            redrives: Vec::new(),
            may_be_purged: false,
        };
        self.with(|it| it.jobs.push(job))
    }

    fn publish(mut self, options: Options) -> Self {
        let request = self.request(Outcome::Done);
        self.add(Origin::Published(request), options)
    }

    /// The offset of a job is its id.
    fn deliver(mut self, job: JobId) -> Self {
        let Request { invoked, completed, .. } = self.request(Outcome::Done);
        let failures = self.history.attempts.iter().filter(|it| it.job == job).count() as u32;
        self.history.attempts.push(Attempt {
            job,
            group: 0,
            position: Position { shard: 0, offset: job as u64 },
            lease: failures + 1,
            failures,
            leased_from: invoked,
            received: completed,
            is_doubtful: false,
            steps: Vec::new(),
            completion: None,
            has_result: false,
            failure: None,
        });
        self
    }

    fn at_offset(self, offset: u64) -> Self {
        self.with(|it| it.attempts.last_mut().unwrap().position.offset = offset)
    }

    fn complete(mut self, attempt: AttemptId, outcome: Outcome) -> Self {
        self.history.attempts[attempt].completion = Some(self.request(outcome));
        self
    }

    fn run(self, job: JobId) -> Self {
        let attempt = self.history.attempts.len();
        self.deliver(job).complete(attempt, Outcome::Done)
    }

    fn fail(mut self, attempt: AttemptId, how: Failure) -> Self {
        self.history.attempts[attempt].failure = Some((how, self.request(Outcome::Done)));
        self
    }

    fn step(mut self, attempt: AttemptId) -> Self {
        let request = self.request(Outcome::Done);
        self.with(|it| it.attempts[attempt].steps.push((7, request)))
    }

    fn read(mut self, reading: Reading) -> Self {
        let Request { invoked, completed, .. } = self.request(Outcome::Done);
        self.with(|it| it.readings.push(Reading { during: invoked..completed, ..reading }))
    }

    fn found(&self) -> Vec<Violation> {
        check(&History { audit_from: self.now, ..self.history.clone() })
    }

    fn rules(&self) -> Vec<&'static str> {
        let mut rules = Vec::from_iter(self.found().into_iter().map(|it| it.rule));
        rules.dedup();
        rules
    }

    /// Asserts that one rule is broken, for a reason with these words.
    #[track_caller]
    fn breaks(&self, rule: &str, words: &str) {
        assert_eq!(self.rules(), [rule]);
        assert!(self.found()[0].what.contains(words), "{}", self.found()[0]);
    }
}

fn state(state: State) -> Reading {
    Reading { state, ..Reading::default() }
}

/// Attempt 0 at job 0 hands in job 1.
fn followed(outcome: Outcome) -> Story {
    Story::running(KEPT).complete(0, outcome).add(Origin::FollowUp(0), KEPT)
}

#[test]
fn a_follow_up_is_stored_if_and_only_if_its_attempt_settles_the_job() {
    assert_eq!(followed(Outcome::Done).run(1).rules(), ACCEPTED);
    assert_eq!(followed(Outcome::Failed).rules(), ACCEPTED);
    followed(Outcome::Done).breaks("exactly once", "is lost");
    followed(Outcome::Failed).run(1).breaks("settlement", "refused");
}

#[test]
fn an_unknown_completion_happens_whole_or_not_at_all() {
    let unknown = followed(Outcome::Unknown);
    assert_eq!(unknown.clone().run(1).rules(), ACCEPTED);
    assert_eq!(unknown.clone().run(0).rules(), ACCEPTED);
    unknown.clone().run(1).run(0).breaks("settlement", "another one");
    unknown.clone().run(1).deliver(0).breaks("settlement", "a later attempt");
    let succeeded = unknown.read(state(State::Succeeded));
    assert_eq!(check(&succeeded.history)[0].rule, "exactly once");
}

#[test]
fn a_cancelled_attempt_settles_nothing() {
    let mut story = Story::running(KEPT);
    let cancel = story.request(Outcome::Done);
    let cancelled = story.with(|it| it.jobs[0].cancels.push(cancel));
    assert_eq!(cancelled.clone().read(state(State::Cancelled)).rules(), ACCEPTED);
    cancelled.clone().read(state(State::Open)).breaks("record", "was cancelled");
    cancelled.complete(0, Outcome::Done).breaks("settlement", "cancelled");
}

#[test]
fn a_follow_up_is_stored_once_in_order_and_never_early() {
    let stored = followed(Outcome::Done).deliver(1);
    assert_eq!(stored.clone().deliver(1).rules(), ACCEPTED);
    stored.clone().deliver(1).at_offset(9).breaks("exactly once", "twice");
    stored.clone().with(|it| it.jobs[1].options.delay = 9 * SECOND).breaks("exactly once", "early");
    let second = stored.at_offset(5).add(Origin::FollowUp(0), KEPT).deliver(2);
    assert_eq!(second.clone().at_offset(6).rules(), ACCEPTED);
    second.at_offset(4).breaks("order", "overtaken");
}

#[test]
fn a_restore_undoes_a_settlement_together_with_its_follow_ups() {
    let restored = |seconds| {
        let story = followed(Outcome::Done).run(1);
        let now = story.now;
        story.with(|it| it.restore(seconds * SECOND, now))
    };
    assert_eq!(restored(4).run(0).rules(), ACCEPTED);
    restored(4).run(1).breaks("settlement", "refused");
    assert_eq!(restored(7).run(1).rules(), ACCEPTED);
    restored(7).breaks("exactly once", "is lost");
    // Without a record, nothing tells a job that has ended just in time from a lost one.
    let plain = followed(Outcome::Done).run(1).with(|it| it.jobs[1].options.keeps_record = false);
    let blurred = plain.with(|it| it.clock_error = 2 * SECOND);
    assert_eq!(blurred.with(|it| it.restore(9 * SECOND, 20 * SECOND)).rules(), ACCEPTED);
}

#[test]
fn a_record_has_the_state_and_the_result_of_its_job() {
    let running = Story::running(KEPT);
    assert_eq!(running.clone().read(state(State::Open)).rules(), ACCEPTED);
    for wrong in [State::Succeeded, State::Dead, State::Cancelled, State::Expired, State::Gone] {
        assert_eq!(running.clone().read(state(wrong)).rules(), ["record"], "{wrong:?}");
    }
    let open = running.clone().read(state(State::Open));
    assert_eq!(check(&open.history)[0].rule, "progress");
    let done = running.complete(0, Outcome::Done).with(|it| it.attempts[0].has_result = true);
    let record = Reading { result: Some(0), ..state(State::Succeeded) };
    assert_eq!(done.clone().read(record).rules(), ACCEPTED);
    done.clone().read(state(State::Succeeded)).breaks("record", "result");
    done.read(state(State::Open)).breaks("record", "has succeeded");
}

#[test]
fn a_record_lists_the_failed_attempts() {
    let retried = Story::running(KEPT).fail(0, Failure::Retry).deliver(0);
    let record = |failures, reasons| Reading { failures, reasons, ..state(State::Open) };
    assert_eq!(retried.clone().read(record(1, vec![0])).rules(), ACCEPTED);
    retried.clone().read(record(1, vec![])).breaks("record", "lacks");
    retried.read(record(0, vec![0])).breaks("record", "too few");
}

#[test]
fn a_stored_step_stays_and_never_runs_again() {
    let retried = Story::running(KEPT).step(0).deliver(0);
    let record = |steps| Reading { failures: 1, steps, ..state(State::Open) };
    assert_eq!(retried.clone().read(record(vec![(7, 0)])).rules(), ACCEPTED);
    retried.clone().read(record(vec![])).breaks("steps", "is lost");
    retried.clone().read(record(vec![(7, 1)])).breaks("steps", "no attempt");
    retried.step(1).breaks("steps", "only run");
    Story::running(KEPT).deliver(0).step(0).breaks("steps", "only run");
}

#[test]
fn a_message_has_its_own_attempts_and_back_off() {
    let retried = |options| Story::running(options).fail(0, Failure::Retry).deliver(0);
    assert_eq!(retried(Options { attempts_max: Some(2), ..KEPT }).rules(), ACCEPTED);
    retried(Options { attempts_max: Some(1), ..KEPT }).breaks("attempts", "the last one");
    retried(Options { pause: 9 * SECOND, ..KEPT }).breaks("attempts", "back-off");
    let dead = Reading { failures: 3, ..state(State::Dead) };
    assert_eq!(Story::running(KEPT).read(dead.clone()).rules(), ACCEPTED);
    let patient = Story::running(Options { attempts_max: Some(4), ..KEPT });
    patient.read(dead).breaks("record", "attempts left");
}

/// A closed batch with job 0, which attempt 0 has. Jobs 1 and 2 are its callbacks for success and
/// for failure.
fn batch(is_success: bool, (succeeded, failed): (u64, u64)) -> Story {
    let mut story = Story::running(Options { batch: Some(0), ..KEPT });
    let [open, close] = [(); 2].map(|()| story.request(Outcome::Done));
    let total = Some(succeeded + failed);
    let counts = Some(Counts { is_success: Some(is_success), total, succeeded, failed });
    let batch = Batch { creator: Creator::Producer { open, close: Some(close) }, counts };
    let story = story.with(|it| it.batches.push(batch));
    story.add(Origin::Callback(0, true), KEPT).add(Origin::Callback(0, false), KEPT)
}

#[test]
fn a_batch_sends_one_callback_after_its_last_job() {
    let done = batch(true, (1, 0)).complete(0, Outcome::Done);
    assert_eq!(done.clone().run(1).rules(), ACCEPTED);
    done.breaks("batch", "callback is lost");
    done.clone().run(1).run(2).breaks("batch", "wrong callback");
    done.deliver(1).deliver(1).at_offset(9).breaks("exactly once", "twice");
    batch(true, (1, 0)).run(1).complete(0, Outcome::Done).breaks("batch", "early");
}

#[test]
fn a_batch_fails_with_a_job_or_its_creator_and_not_otherwise() {
    let dead = Reading { failures: 3, ..state(State::Dead) };
    assert_eq!(batch(false, (0, 1)).read(dead.clone()).run(2).rules(), ACCEPTED);
    batch(true, (1, 0)).read(dead).run(1).breaks("batch", "with a failed job");
    let failed = batch(false, (1, 0)).complete(0, Outcome::Done).run(2);
    failed.breaks("batch", "without a reason");
    let creator = Creator::Producer { open: Request::open(SECOND), close: None };
    assert_eq!(failed.with(|it| it.batches[0].creator = creator).rules(), ACCEPTED);
}

#[test]
fn a_batch_waits_for_the_jobs_that_its_jobs_add_and_counts_them() {
    let added = |counts| {
        let story = batch(true, counts).complete(0, Outcome::Done);
        story.add(Origin::FollowUp(0), Options { batch: Some(0), ..KEPT })
    };
    assert_eq!(added((2, 0)).run(3).run(1).rules(), ACCEPTED);
    added((2, 0)).run(1).run(3).breaks("batch", "early");
    added((1, 0)).run(3).run(1).breaks("batch", "counts");
}

/// A schedule for every 10 s, of which these ticks have run, each when it was due. It ends at 45 s.
fn ticking(seconds: &[u32]) -> Story {
    let mut story = Story::new();
    let set = story.request(Outcome::Done);
    for (job, at) in seconds.iter().map(|it| *it * SECOND).enumerate() {
        story.now = story.now.max(at);
        story = story.add(Origin::Tick(0, at), KEPT).run(job);
    }
    story.now = 45 * SECOND;
    let (period, catch_up, skips_overlap) = (10 * SECOND, 15 * SECOND, false);
    story.with(|it| {
        it.schedules.push(Schedule { period, catch_up, skips_overlap, set, pauses: vec![] })
    })
}

#[test]
fn a_schedule_stores_each_tick_in_order_and_never_early() {
    let all = ticking(&[10, 20, 30, 40]);
    assert_eq!(all.rules(), ACCEPTED);
    ticking(&[10, 30, 40]).breaks("schedule", "is lost");
    ticking(&[10, 20, 25, 30, 40]).breaks("schedule", "timetable");
    all.clone().with(|it| it.attempts[1].received = 19 * SECOND).breaks("schedule", "early");
    all.at_offset(0).breaks("schedule", "overtaken");
}

#[test]
fn ticks_in_a_pause_or_beyond_the_catch_up_time_are_left_out() {
    let paused = |history: &mut History| {
        let done = |at| Request { invoked: at, completed: at, outcome: Outcome::Done };
        let pause = Pause { begin: done(15 * SECOND), end: Some(done(25 * SECOND)) };
        history.schedules[0].pauses.push(pause);
    };
    assert_eq!(ticking(&[10, 30, 40]).with(paused).rules(), ACCEPTED);
    ticking(&[10, 20, 30, 40]).with(paused).breaks("schedule", "in a pause");
    let down = |history: &mut History| {
        history.outages.push(15 * SECOND..38 * SECOND);
        history.downtimes.push(15 * SECOND..38 * SECOND);
    };
    assert_eq!(ticking(&[10, 30, 40]).with(down).rules(), ACCEPTED);
    ticking(&[10, 40]).with(down).breaks("schedule", "is lost");
    ticking(&[10, 20, 30, 40]).with(down).breaks("schedule", "catch-up");
}

#[test]
fn a_tick_is_skipped_only_while_the_one_before_is_open() {
    let skipping = |history: &mut History| history.schedules[0].skips_overlap = true;
    let slow = |history: &mut History| {
        let (invoked, completed, outcome) = (25 * SECOND, 26 * SECOND, Outcome::Done);
        history.attempts[0].completion = Some(Request { invoked, completed, outcome });
    };
    assert_eq!(ticking(&[10, 30, 40]).with(skipping).with(slow).rules(), ACCEPTED);
    ticking(&[10, 30, 40]).with(skipping).breaks("schedule", "is lost");
    ticking(&[10, 20, 30, 40]).with(skipping).with(slow).breaks("schedule", "overlaps");
}

const UNIQUE: Options = Options { name: Some(Name { key: 1, replaces: false }), ..KEPT };

#[test]
fn one_job_waits_under_a_name() {
    let twice = Story::new().publish(UNIQUE).publish(UNIQUE).run(0);
    assert_eq!(twice.rules(), ACCEPTED);
    twice.run(1).breaks("name", "two jobs");
    let replacing = Options { name: Some(Name { key: 1, replaces: true }), ..KEPT };
    let replaced = Story::new().publish(UNIQUE).publish(replacing);
    assert_eq!(replaced.clone().run(1).rules(), ACCEPTED);
    replaced.run(0).breaks("name", "no run");
}

#[test]
fn a_successor_runs_after_its_predecessor_has_ended() {
    let followed = Story::running(UNIQUE).publish(UNIQUE);
    assert_eq!(followed.clone().complete(0, Outcome::Done).run(1).rules(), ACCEPTED);
    followed.clone().complete(0, Outcome::Done).breaks("name", "no run");
    followed.run(1).complete(0, Outcome::Done).breaks("name", "beside");
}

#[test]
fn a_dead_letter_frees_its_name() {
    let again = Story::running(UNIQUE).fail(0, Failure::GiveUp).publish(UNIQUE);
    assert_eq!(again.clone().run(1).rules(), ACCEPTED);
    again.breaks("name", "no run");
}
