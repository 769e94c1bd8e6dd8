//! The worker of the Rust client, for handlers that Python runs.

use std::{
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use pyo3::prelude::*;
use swarmmq_client::{CancelCause, Error, JobEvent, JobId, Jobs, Settlement, WorkerConfig};

use crate::{
    arguments::{Value, optional_duration},
    call::{Bell, Mailbox, lock},
    error::exception,
    message::Message,
    runtime::{Owned, Runtime},
};

/// Time in which a cancelled handler has to end. Python cannot interrupt a call of C code.
const CLEANUP: Duration = Duration::from_secs(1);

/// The jobs of a consumer. `None`: it has no worker, or that has ended.
pub(crate) type SharedJobs = Arc<Mutex<Option<Working>>>;

pub(crate) struct Working {
    jobs: Jobs,
    /// The program has closed the consumer.
    is_closed: bool,
    /// Of the task that runs the handlers, from its first step on.
    bell: Option<Arc<Bell>>,
}

impl Working {
    /// Cancels the jobs, and lets the worker end with [`Error::Closed`].
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
        self.jobs.stop_now();
    }

    /// All events that there are now. `None`: the worker has ended.
    fn advance(
        &mut self,
        runtime: &'static Runtime,
        waker: &Waker,
    ) -> Result<Option<Vec<Event>>, Error> {
        let mut events = Vec::new();
        while let Poll::Ready(event) = self.jobs.poll_next(&mut Context::from_waker(waker)) {
            events.push(match event {
                JobEvent::Start { job, message, .. } => {
                    let message = Some(Message::received(runtime, message));
                    Event { message, ..Event::new("start", job, String::new()) }
                }
                JobEvent::Cancel(job, cause) => Event::new("cancel", job, describe(cause)),
                JobEvent::Abandon(job) => Event::new("abandon", job, String::new()),
                JobEvent::Settled { id, result: Err(error), .. } => {
                    Event::warning(format!("settlement of job {id} not confirmed: {error}"))
                }
                JobEvent::Skipped(error) => Event::warning(format!("message skipped: {error}")),
                JobEvent::Settled { .. } | JobEvent::Deadline(..) => continue,
                // The next call gets the end again.
                JobEvent::Ended(_) if !events.is_empty() => {
                    waker.wake_by_ref();
                    break;
                }
                JobEvent::Ended(Ok(())) if self.is_closed => return Err(Error::Closed),
                JobEvent::Ended(result) => return result.map(|()| None),
            });
        }
        Ok(Some(events))
    }
}

/// What Python has to do. `_worker.py` has one case for each.
#[pyclass(frozen, module = "swarmmq._native")]
#[derive(Clone)]
pub(crate) struct Event {
    #[pyo3(get)]
    kind: &'static str,
    #[pyo3(get)]
    job: u64,
    #[pyo3(get)]
    message: Option<Message>,
    /// For the log.
    #[pyo3(get)]
    text: String,
}

impl Event {
    fn new(kind: &'static str, job: JobId, text: String) -> Self {
        Self { kind, job: job.0, message: None, text }
    }

    fn warning(text: String) -> Self {
        Self::new("warning", JobId(0), text)
    }
}

#[pyclass(frozen, module = "swarmmq._native")]
pub(crate) struct Worker(Owned<SharedJobs>);

/// A duration beyond any clock means never.
fn seconds(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}

pub(crate) fn config(slots: u32, grace: f64, job_timeout: Option<f64>) -> WorkerConfig {
    let job_timeout = job_timeout.map(seconds);
    WorkerConfig { slots, grace: seconds(grace), job_timeout, cleanup: Some(CLEANUP) }
}

impl Worker {
    pub(crate) fn new(runtime: &'static Runtime, shared: &SharedJobs, jobs: Jobs) -> Self {
        *lock(shared) = Some(Working { jobs, is_closed: false, bell: None });
        Self(Owned::new(runtime, Arc::clone(shared)))
    }

    fn change(&self, change: impl FnOnce(&mut Jobs)) -> PyResult<()> {
        if let Some(working) = &mut *lock(self.0.get()?) {
            change(&mut working.jobs);
        }
        Ok(())
    }

    /// Its caller lets [`Worker::advance`] follow, which saves a wake-up through the kernel.
    fn finish(&self, job: u64, result: Settlement) -> PyResult<()> {
        if let Some(Working { jobs, bell, .. }) = &mut *lock(self.0.get()?) {
            bell.iter().for_each(|bell| bell.set_due(true));
            jobs.finish(JobId(job), result);
        }
        Ok(())
    }
}

#[pymethods]
impl Worker {
    /// Returns all that Python has to do now, or `None` when the worker has ended. `mailbox` gets
    /// `token` when there is more. Call it also after the end of a job.
    fn advance(&self, mailbox: &Mailbox, token: u64) -> PyResult<Option<Vec<Event>>> {
        let _entered = self.0.runtime.handle.enter();
        let events = lock(self.0.get()?).as_mut().ok_or(Error::Closed).and_then(|working| {
            let bell = Arc::clone(working.bell.get_or_insert_with(|| Bell::new(mailbox, token)));
            bell.set_due(false);
            working.advance(self.0.runtime, &Waker::from(bell))
        });
        events.map_err(|error| exception(&error))
    }

    fn ack(&self, job: u64) -> PyResult<()> {
        self.finish(job, Settlement::ACK)
    }

    fn release(&self, job: u64) -> PyResult<()> {
        self.finish(job, Settlement::RELEASE)
    }

    fn retry(&self, job: u64, delay: &Value<'_>, reason: String) -> PyResult<()> {
        self.finish(job, Settlement::retry(optional_duration(delay)?, reason))
    }

    fn dead_letter(&self, job: u64, reason: String) -> PyResult<()> {
        self.finish(job, Settlement::dead_letter(reason))
    }

    fn stop(&self) -> PyResult<()> {
        self.change(Jobs::stop)
    }

    fn stop_now(&self) -> PyResult<()> {
        self.change(Jobs::stop_now)
    }

    /// Gives back what it still holds. The traceback of an exception may keep this object for long.
    fn close(&self) -> PyResult<()> {
        lock(self.0.get()?).take();
        Ok(())
    }
}

/// Empty if it is no cause for a warning.
fn describe(cause: CancelCause) -> String {
    match cause {
        CancelCause::LeaseLost => "its lease is lost".to_owned(),
        CancelCause::Timeout(time) => format!("timed out after {} s", time.as_secs_f64()),
        CancelCause::Stop => String::new(),
    }
}
