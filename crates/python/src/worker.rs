//! The worker of the Rust client, for handlers that Python runs.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex},
    task::{Poll, ready},
    time::Duration,
};

use pyo3::prelude::*;
use swarmmq_client::{CancelCause, Error, JobEvent, JobId, Jobs, Settlement, WorkerConfig};

use crate::{
    arguments::{Value, optional_duration},
    call::{Call, lock},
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
}

impl Working {
    /// Cancels the jobs, and lets the worker end with [`Error::Closed`].
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
        self.jobs.stop_now();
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
        *lock(shared) = Some(Working { jobs, is_closed: false });
        Self(Owned::new(runtime, Arc::clone(shared)))
    }

    fn change(&self, change: impl FnOnce(&mut Jobs)) -> PyResult<()> {
        if let Some(working) = &mut *lock(self.0.get()?) {
            change(&mut working.jobs);
        }
        Ok(())
    }

    fn finish(&self, job: u64, result: Settlement) -> PyResult<()> {
        self.change(|jobs| jobs.finish(JobId(job), result))
    }
}

#[pymethods]
impl Worker {
    /// Its result is `None` when the worker has ended.
    fn next(&self) -> PyResult<Call> {
        let (shared, runtime) = (Arc::clone(self.0.get()?), self.0.runtime);
        let next = poll_fn(move |context| {
            let mut working = lock(&shared);
            let Some(Working { jobs, is_closed }) = &mut *working else {
                return Poll::Ready(Err(Error::Closed));
            };
            loop {
                let event = match ready!(jobs.poll_next(context)) {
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
                    JobEvent::Ended(Ok(())) if *is_closed => {
                        return Poll::Ready(Err(Error::Closed));
                    }
                    JobEvent::Ended(result) => return Poll::Ready(result.map(|()| None)),
                };
                return Poll::Ready(Ok(Some(event)));
            }
        });
        Ok(Call::new(runtime, next))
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
