//! Tests of the worker, step by step and with random inputs.

use proptest::prelude::*;

use super::{Action::*, *};

const CONFIG: WorkerConfig =
    WorkerConfig { slots: 2, grace: Duration::from_secs(10), job_timeout: None, cleanup: None };
const RATE_PAUSE: Duration = Duration::from_millis(50);

fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

/// A lease that ends at `millis`, with a margin of 2 s.
fn until(millis: u64) -> Option<LeaseTimes> {
    let certain_until = at(millis - 2000);
    Some(LeaseTimes { certain_until, deadline: at(millis - 1000), end: at(millis) })
}

fn actions(worker: &mut Worker, millis: u64) -> Vec<Action> {
    std::iter::from_fn(|| worker.poll(at(millis))).map(|(_, action)| action).collect()
}

/// A worker with a job that has begun at 0, and whose lease ends after 30 s.
fn begun(config: WorkerConfig, start_within: Duration) -> (Worker, JobId) {
    let mut worker = Worker::new(config);
    let job = worker.fetch(start_within);
    assert_eq!(actions(&mut worker, 0), [Begin], "it starts only when that is reported");
    worker.set_lease(job, until(30_000));
    (worker, job)
}

fn running(config: WorkerConfig) -> (Worker, JobId) {
    let (mut worker, job) = begun(config, Duration::ZERO);
    assert_eq!(actions(&mut worker, 0), [Start { deadline: at(29_000) }]);
    (worker, job)
}

#[test]
fn the_result_of_a_handler_settles_its_message_and_frees_its_slot() {
    for result in [Settlement::ACK, Settlement::retry(None, "why"), Settlement::dead_letter("no")] {
        let (mut worker, job) = running(WorkerConfig { slots: 1, ..CONFIG });
        assert!(!worker.wants_message(0));
        worker.finish(job, result.clone());
        assert_eq!(actions(&mut worker, 1), [Settle(result)]);
        assert_eq!((worker.wants_message(0), worker.next_wake()), (true, None));
    }
}

#[test]
fn a_job_runs_through_silence_until_shortly_before_its_lease_ends() {
    let (mut worker, job) = running(CONFIG);
    assert_eq!(actions(&mut worker, 27_999), []);
    worker.set_lease(job, until(50_000));
    assert_eq!(actions(&mut worker, 28_000), [MoveDeadline(at(49_000))]);
    assert_eq!(worker.next_wake(), Some(at(48_000)));
    assert_eq!(actions(&mut worker, 48_000), [Cancel(CancelCause::LeaseLost)]);
    assert_eq!(actions(&mut worker, 99_000), [], "its handler has not ended");
    worker.finish(job, Settlement::ACK);
    assert_eq!(actions(&mut worker, 99_000), [Settle(Settlement::RELEASE)]);
}

#[test]
fn a_job_whose_lease_has_ended_has_no_time_to_stop() {
    let (mut worker, job) = running(CONFIG);
    worker.set_lease(job, None);
    assert_eq!(actions(&mut worker, 5), [MoveDeadline(at(5)), Cancel(CancelCause::LeaseLost)]);
}

#[test]
fn a_job_waits_for_an_extension_if_too_little_of_its_lease_is_left() {
    let (mut worker, job) = begun(CONFIG, Duration::ZERO);
    assert_eq!(actions(&mut worker, 28_000), []);
    worker.set_lease(job, until(60_000));
    assert_eq!(actions(&mut worker, 28_100), [Start { deadline: at(59_000) }]);

    let (mut worker, _) = begun(CONFIG, Duration::ZERO);
    assert_eq!(actions(&mut worker, 30_000), [GiveBack]);
}

#[test]
fn a_timeout_counts_a_failure_also_if_its_handler_is_abandoned() {
    let timeout = Duration::from_millis(1500);
    let cleanup = Some(Duration::from_secs(1));
    let (mut worker, job) = running(WorkerConfig { job_timeout: Some(timeout), cleanup, ..CONFIG });
    assert_eq!(actions(&mut worker, 1500), [Cancel(CancelCause::Timeout(timeout))]);
    let failure = Settlement::retry(None, "timed out after 1.5 s");
    assert_eq!(actions(&mut worker, 2500), [Abandon, Settle(failure)]);
    worker.finish(job, Settlement::ACK);
    assert_eq!(actions(&mut worker, 3000), []);
}

#[test]
fn a_handler_that_has_ended_does_not_time_out_while_its_result_is_open() {
    let job_timeout = Some(Duration::from_secs(1));
    let (mut worker, job) = running(WorkerConfig { job_timeout, ..CONFIG });
    worker.defer_result(job);
    assert_eq!(actions(&mut worker, 2000), []);
    worker.finish(job, Settlement::RELEASE);
    assert_eq!(actions(&mut worker, 2000), [Settle(Settlement::RELEASE)]);
}

#[test]
fn a_stop_gives_back_what_has_not_started_and_cancels_the_rest_after_the_grace_time() {
    let (mut worker, job) = running(CONFIG);
    worker.stop(at(1000));
    worker.fetch(Duration::ZERO);
    assert_eq!((actions(&mut worker, 1000), worker.slots()), (vec![GiveBack], 0));
    worker.stop(at(5000));
    assert_eq!(actions(&mut worker, 11_000), [Cancel(CancelCause::Stop)]);
    assert!(!worker.is_done());
    worker.finish(job, Settlement::retry(None, "interrupted"));
    assert_eq!(actions(&mut worker, 11_001), [Settle(Settlement::RELEASE)]);
    assert!(worker.is_done());
}

#[test]
fn under_a_rate_a_job_starts_only_with_a_fresh_grant() {
    let (mut worker, job) = begun(CONFIG, RATE_PAUSE);
    assert_eq!(actions(&mut worker, 0), [RequestStart]);
    worker.on_start_response(job, true);
    assert_eq!(actions(&mut worker, 600), [], "the worker was stalled");
    assert_eq!(actions(&mut worker, 650), [RequestStart]);
    worker.on_start_response(job, true);
    assert_eq!(actions(&mut worker, 660), [Start { deadline: at(29_000) }]);
}

#[test]
fn a_job_whose_start_is_refused_for_a_second_goes_back() {
    let (mut worker, job) = begun(CONFIG, RATE_PAUSE);
    for (millis, expected) in [(0, vec![]), (1000, vec![GiveBack])] {
        assert_eq!(actions(&mut worker, millis), [RequestStart]);
        worker.on_start_response(job, false);
        assert_eq!(actions(&mut worker, millis), expected);
    }
}

/// What a driver knows of a job.
#[derive(Default)]
struct Seen {
    lease: Option<LeaseTimes>,
    is_begun: bool,
    is_running: bool,
    is_cancelled: bool,
    has_succeeded: bool,
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_handler_runs_only_under_a_certain_lease_and_only_its_success_acknowledges(
        inputs in prop::collection::vec((0..40_u8, 0..8_usize, 0..4000_u64), 0..120),
    ) {
        let job_timeout = Some(Duration::from_secs(9));
        let mut worker = Worker::new(WorkerConfig { slots: 3, job_timeout, ..CONFIG });
        let (mut seen, mut now) = (BTreeMap::<JobId, Seen>::new(), 10_000);
        for (kind, which, millis) in inputs {
            let id = seen.keys().nth(which % seen.len().max(1)).copied();
            match (kind, id.map(|id| (id, seen.get_mut(&id).unwrap()))) {
                (0..8, _) if worker.wants_message(0) => {
                    seen.insert(worker.fetch(RATE_PAUSE * u32::from(kind % 2)), Seen::default());
                }
                (8..20, Some((id, job))) if job.is_begun => {
                    job.lease = until(now + millis * 2).filter(|_| kind != 8);
                    worker.set_lease(id, job.lease);
                }
                (20..26, Some((id, _))) => worker.on_start_response(id, kind != 20),
                (26..32, Some((id, job))) if job.is_running => {
                    job.is_running = false;
                    job.has_succeeded = !job.is_cancelled;
                    worker.finish(id, Settlement::ACK);
                }
                (32, _) if which == 0 => worker.stop(at(now)),
                _ => now += millis / 4,
            }
            while let Some((id, action)) = worker.poll(at(now)) {
                let job = seen.get_mut(&id).unwrap();
                match action {
                    Begin => job.is_begun = true,
                    Start { .. } => job.is_running = true,
                    Cancel(_) => job.is_cancelled = true,
                    Settle(settlement) => {
                        prop_assert!(!job.is_running);
                        prop_assert_eq!(settlement == Settlement::ACK, job.has_succeeded);
                        seen.remove(&id);
                    }
                    GiveBack => {
                        prop_assert!(!job.is_running && !job.is_cancelled && !job.has_succeeded);
                        seen.remove(&id);
                    }
                    RequestStart | MoveDeadline(_) | Abandon => {}
                }
            }
            for job in seen.values().filter(|job| job.is_running && !job.is_cancelled) {
                let certain_until = job.lease.unwrap().certain_until;
                prop_assert!(at(now) < certain_until);
                prop_assert!(worker.next_wake().unwrap() <= certain_until);
            }
        }
    }
}
