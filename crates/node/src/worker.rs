//! The worker of the Rust client, for handlers that JavaScript runs.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    future::poll_fn,
    num::NonZeroU32,
    task::{Context, Poll},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use swarmmq_client::{CancelCause, Error, JobEvent, JobId, Jobs, Settlement, WorkerConfig};

use crate::{
    client::ClientId,
    consumer::{self, Consumer, Verdict},
    failure::Result,
    message::{Held, MessageFields},
    objects::{Id, Objects},
    values::Millis,
};

/// Time in which a cancelled handler has to end. It may ignore its signal.
const CLEANUP: Duration = Duration::from_secs(1);

type Worker = RefCell<Working>;

pub(crate) struct Working {
    jobs: Jobs,
    /// Jobs that were cancelled. That is logged, so the failure of their release is no news.
    cancelled: BTreeSet<JobId>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with options")]
pub(crate) struct GivenOptions {
    concurrency: NonZeroU32,
    grace: Millis,
    job_timeout: Option<Millis>,
}

/// Fails for a closed client, and for options that would be refused later.
pub(crate) async fn check(
    objects: Objects,
    (client, _options): (ClientId, GivenOptions),
) -> Result<()> {
    Ok(objects.get(client).map(drop)?)
}

pub(crate) async fn start(
    objects: Objects,
    (consumer, options): (Id<Consumer>, GivenOptions),
) -> Result<Id<Worker>> {
    let config = WorkerConfig {
        slots: options.concurrency.get(),
        grace: options.grace.0,
        job_timeout: options.job_timeout.map(|it| it.0),
        cleanup: Some(CLEANUP),
    };
    let consumer = consumer::take(&objects, consumer).await.ok_or(Error::Closed)?;
    Ok(objects
        .add(RefCell::new(Working { jobs: consumer.jobs(config), cancelled: BTreeSet::new() })))
}

/// What JavaScript has to do. `lib/worker.ts` has one case for each.
#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "camelCase")]
pub(crate) enum Event {
    Start { job: u64, message: MessageFields },
    Cancel { job: u64, cause: &'static str },
    Abandon { job: u64 },
    Warning { text: String },
}

/// Waits for events, and returns all that there are. `None`: the worker has ended.
pub(crate) async fn events(
    objects: Objects,
    (worker,): (Id<Worker>,),
) -> Result<Option<Vec<Event>>> {
    let worker = objects.get(worker)?;
    Ok(poll_fn(|context| poll_events(&objects, &mut worker.borrow_mut(), context)).await?)
}

fn poll_events(
    objects: &Objects,
    Working { jobs, cancelled }: &mut Working,
    context: &mut Context<'_>,
) -> Poll<Result<Option<Vec<Event>>, Error>> {
    let mut events = Vec::new();
    while let Poll::Ready(event) = jobs.poll_next(context) {
        events.push(match event {
            JobEvent::Start { job, message, .. } => {
                let message = MessageFields::held(objects, message);
                Event::Start { job: job.0, message }
            }
            JobEvent::Cancel(job, cause) => {
                cancelled.insert(job);
                Event::Cancel { job: job.0, cause: code_of(cause) }
            }
            JobEvent::Settled { job, .. } if cancelled.remove(&job) => continue,
            JobEvent::Abandon(job) => Event::Abandon { job: job.0 },
            JobEvent::Settled { id, result: Err(error), .. } => {
                Event::Warning { text: format!("settlement of job {id} not confirmed: {error}") }
            }
            JobEvent::Skipped(error) => {
                Event::Warning { text: format!("message skipped: {error}") }
            }
            JobEvent::Settled { .. } | JobEvent::Deadline(..) => continue,
            // The next call gets the end again.
            JobEvent::Ended(_) if !events.is_empty() => break,
            JobEvent::Ended(result) => return Poll::Ready(result.map(|()| None)),
        });
    }
    if events.is_empty() { Poll::Pending } else { Poll::Ready(Ok(Some(events))) }
}

fn code_of(cause: CancelCause) -> &'static str {
    match cause {
        CancelCause::LeaseLost => "lease_lost",
        CancelCause::Timeout(_) => "job_timeout",
        CancelCause::Stop => "stopped",
    }
}

/// Takes the result of a handler. That of an abandoned one can come after the end of its worker.
pub(crate) async fn finish(
    objects: Objects,
    (worker, job, held, verdict): (Id<Worker>, u64, Id<Held>, Verdict),
) -> Result<()> {
    let settlement = match verdict {
        Verdict::Ack => Settlement::ACK,
        Verdict::Release => Settlement::RELEASE,
        Verdict::Retry { reason, delay } => Settlement::retry(delay.map(|it| it.0), reason),
        Verdict::DeadLetter { reason } => Settlement::dead_letter(reason),
    };
    objects.remove(held);
    if let Ok(worker) = objects.get(worker) {
        worker.borrow_mut().jobs.finish(JobId(job), settlement);
    }
    Ok(())
}

pub(crate) async fn stop(objects: Objects, (worker, is_now): (Id<Worker>, bool)) -> Result<()> {
    if let Ok(worker) = objects.get(worker) {
        let jobs = &mut worker.borrow_mut().jobs;
        if is_now { jobs.stop_now() } else { jobs.stop() }
    }
    Ok(())
}
