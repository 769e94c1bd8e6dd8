//! `Consumer::run`: results, panics, concurrency, lost leases, stops and crashes.

use std::{future::pending, sync::Arc, time::Duration};

use swarmmq_client::{
    AddressOptions, Consumer, Error, Job, JobError, Message, Options, SwarmMq, Worker,
};
use swarmmq_testing::TestCluster;
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::Instant,
};

use super::{JOBS, cluster_with, dead_letters, seconds, soon, subscribe};

/// A job that runs until the test ends it.
struct Running {
    job: Job,
    result: oneshot::Sender<Result<(), JobError>>,
}

impl Running {
    fn succeed(self) {
        self.result.send(Ok(())).expect("the job still runs");
    }

    fn is_cancelled(&self) -> bool {
        self.result.is_closed()
    }
}

/// The jobs that a worker has started.
struct Started(mpsc::UnboundedReceiver<Running>);

impl Started {
    async fn next(&mut self) -> Running {
        soon(self.0.recv()).await.expect("the worker runs")
    }

    /// The jobs that start within the next second.
    async fn all(&mut self, cluster: &TestCluster) -> Vec<Running> {
        cluster.advance(seconds(1)).await;
        std::iter::from_fn(|| self.0.try_recv().ok()).collect()
    }
}

fn controlled(consumer: Consumer, concurrency: usize) -> (Worker, Started) {
    let (sender, started) = mpsc::unbounded_channel();
    let worker = consumer.run(concurrency, move |job| {
        let (result, ended) = oneshot::channel();
        assert!(sender.send(Running { job, result }).is_ok());
        async move { if let Ok(result) = ended.await { result } else { pending().await } }
    });
    (worker, Started(started))
}

async fn leased(client: &SwarmMq) -> u64 {
    client.address_info(JOBS).await.unwrap().groups[0].leased
}

#[tokio::test(start_paused = true)]
async fn each_ending_of_a_handler_settles_its_message_and_no_reason_quotes_a_body() {
    let bodies = ["panic", "error", "retry", "dead", "hang", "good"];
    let (cluster, client) = cluster_with(AddressOptions::default().attempts_max(2), &bodies).await;
    let worker = subscribe(&client).await.run(2, async |job| match &job.body[..] {
        b"panic" => panic!("secret"),
        b"error" => Err("secret".into()),
        b"retry" => Err(JobError::retry_in(seconds(3), "no stock")),
        b"dead" => Err(JobError::dead_letter("no order")),
        b"hang" => pending().await,
        _ => Ok(()),
    });
    soon(worker.job_timeout(seconds(5)).until(cluster.settled(JOBS))).await.unwrap();

    let mut letters = dead_letters(&client).await;
    letters.sort();
    let expected = [
        ("dead", "no order"),
        ("error", "2 failed attempts, the last: the handler returned &str"),
        ("hang", "2 failed attempts, the last: timed out after 5 s"),
        ("panic", "2 failed attempts, the last: the handler panicked"),
        ("retry", "2 failed attempts, the last: no stock"),
    ];
    assert_eq!(letters, expected.map(|(body, reason)| (body.into(), reason.into())));
}

#[tokio::test(start_paused = true)]
async fn a_worker_fills_every_free_slot_and_holds_nothing_else() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["a"; 40]).await;
    let (worker, mut started) = controlled(subscribe(&client).await, 16);
    tokio::spawn(worker.into_future());
    let mut running = started.all(&cluster).await;
    assert_eq!((running.len(), leased(&client).await), (16, 16));

    running.pop().unwrap().succeed();
    let next = started.all(&cluster).await;
    assert_eq!((next.len(), leased(&client).await), (1, 16));

    // Longer than a lease.
    cluster.advance(seconds(70)).await;
    assert!(!running.iter().any(Running::is_cancelled));
}

#[tokio::test(start_paused = true)]
async fn a_stop_lets_jobs_finish_within_the_grace_time_and_gives_the_others_back() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["quick", "slow"]).await;
    let (worker, mut started) = controlled(subscribe(&client).await, 4);
    let (stop, stopped) = oneshot::channel::<()>();
    let working = tokio::spawn(worker.grace(seconds(5)).until(stopped));
    let (quick, slow) = (started.next().await, started.next().await);

    drop(stop);
    let stopped_at = Instant::now();
    cluster.send(Message::new(JOBS, "late")).await;
    assert!(started.all(&cluster).await.is_empty());
    assert_eq!(leased(&client).await, 2, "the late message is free for other workers");
    quick.succeed();
    soon(working).await.unwrap().unwrap();
    assert!(slow.is_cancelled());
    assert_eq!(stopped_at.elapsed().as_secs(), 5);

    let (worker, mut started) = controlled(subscribe(&client).await, 4);
    tokio::spawn(worker.into_future());
    let again = started.all(&cluster).await;
    let again: Vec<_> = again.iter().map(|it| (&it.job.body[..], it.job.attempt)).collect();
    assert_eq!(again, [(&b"slow"[..], 1), (b"late", 1)]);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_worker_cancels_its_jobs_and_counts_no_failure() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["a"]).await;
    let (worker, mut started) = controlled(subscribe(&client).await, 4);
    let running = tokio::select! {
        ended = worker => panic!("{ended:?}"),
        running = started.next() => running,
    };
    cluster.advance(seconds(1)).await;
    assert!(running.is_cancelled());
    assert_eq!(soon(subscribe(&client).await.next()).await.unwrap().unwrap().attempt, 1);
}

#[tokio::test(start_paused = true)]
async fn a_job_is_cancelled_before_its_lease_runs_out_in_an_outage_and_the_worker_continues() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["a"]).await;
    let (worker, mut started) = controlled(subscribe(&client).await, 1);
    let working = tokio::spawn(worker.until(cluster.settled(JOBS)));
    let mut running = started.next().await;
    let began = Instant::now();

    cluster.stop().await;
    soon(running.result.closed()).await;
    assert!((seconds(25)..seconds(29)).contains(&began.elapsed()), "{:?}", began.elapsed());
    cluster.advance(seconds(60)).await;
    cluster.restart().await;
    let again = started.next().await;
    assert_eq!(again.job.id, running.job.id);
    again.succeed();
    soon(working).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_job_runs_once_and_without_a_pause_through_an_outage() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["a"]).await;
    let (sender, steps) = tokio::sync::watch::channel((0, 0));
    let worker = subscribe(&client).await.run(1, move |job| {
        let sender = sender.clone();
        async move {
            for _ in 0..200 {
                tokio::time::sleep(Duration::from_millis(100)).await;
                sender.send_modify(|it| *it = (it.0 + 1, job.attempt));
            }
            Ok(())
        }
    });
    let working = tokio::spawn(worker.until(cluster.settled(JOBS)));
    cluster.advance(seconds(3)).await;
    cluster.stop().await;
    let before = steps.borrow().0;
    cluster.advance(seconds(10)).await;
    assert!(steps.borrow().0 - before >= 98, "{before}, {:?}", *steps.borrow());
    cluster.restart().await;
    soon(working).await.unwrap().unwrap();
    assert_eq!(*steps.borrow(), (200, 1));
}

#[tokio::test(start_paused = true)]
async fn a_job_is_cancelled_when_the_cluster_ends_its_lease() {
    let (cluster, client) = cluster_with(AddressOptions::default(), &["purged"]).await;
    let (worker, mut started) = controlled(subscribe(&client).await, 1);
    tokio::spawn(worker.into_future());
    let mut running = started.next().await;
    client.purge_address(JOBS).unwrap().execute().await.unwrap();
    soon(running.result.closed()).await;
    cluster.send(Message::new(JOBS, "next")).await;
    assert_eq!(started.next().await.job.body, "next");
}

#[tokio::test(start_paused = true)]
async fn a_worker_ends_with_an_error_when_its_group_is_removed_or_its_client_closed() {
    let (_cluster, client) = cluster_with(AddressOptions::default(), &["a"]).await;
    let (worker, mut started) = controlled(subscribe(&client).await, 1);
    let working = tokio::spawn(worker.into_future());
    let running = started.next().await;
    client.remove_group(JOBS, "default").unwrap().execute().await.unwrap();
    assert_eq!(soon(working).await.unwrap().unwrap_err().code(), "group_removed");
    assert!(running.is_cancelled());

    let (worker, _started) = controlled(subscribe(&client).await, 1);
    client.close().await;
    assert_eq!(soon(worker).await, Err(Error::Closed));
}

/// Runs a worker in a runtime of its own, until `stop` or until a job crashes it. After a crash no
/// task of that runtime runs again, as if its process had died. Returns whether it crashed.
fn work_until_crash(options: Options, stop: impl Future) -> bool {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    // The runtime looks for the crash after every task.
    runtime.enable_all().event_interval(1).build().unwrap().block_on(async {
        let (client, crash) = (SwarmMq::connect(options).await.unwrap(), Arc::new(Notify::new()));
        let crashed = crash.clone();
        let worker = subscribe(&client).await.run(8, move |job| {
            let crash = crash.clone();
            async move {
                if job.body == "poison" {
                    crash.notify_one();
                    return pending().await;
                }
                // Work that lasts long enough to be hit by a crash beside it.
                tokio::time::sleep(Duration::from_millis(50)).await;
                Ok(())
            }
        });
        tokio::select! {
            biased;
            () = crashed.notified() => true,
            ended = soon(worker.until(stop)) => ended.map(|()| false).unwrap(),
        }
    })
}

#[tokio::test]
async fn only_the_job_that_crashes_its_process_becomes_a_dead_letter() {
    let bodies = ["a", "b", "poison", "c", "d"];
    let (cluster, client) = cluster_with(AddressOptions::default().attempts_max(2), &bodies).await;
    let mut crashes = 0;
    loop {
        let (options, settled) = (cluster.options(), cluster.settled(JOBS));
        let process = tokio::task::spawn_blocking(move || work_until_crash(options, settled));
        if !process.await.unwrap() {
            break;
        }
        crashes += 1;
        assert!(crashes <= 2, "every crash counts against the job that caused it");
        // The time in which a consumer may reclaim its messages.
        cluster.advance(seconds(3)).await;
    }
    let letters = dead_letters(&client).await;
    assert_eq!(letters.iter().map(|(body, _)| body).collect::<Vec<_>>(), ["poison"]);
}
