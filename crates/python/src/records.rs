//! Handles of jobs, their records, and waits with a timeout.

use std::time::Duration;

use pyo3::{exceptions::PyTimeoutError, prelude::*};
use swarmmq_client::{self as client, AddressJobs, Cancellation, Error, JobRecord};

use crate::{
    arguments::{Value, optional_duration},
    call::Call,
    error::exception,
    message::{Message, Time},
    runtime::{Owned, Runtime},
};

#[pyclass(frozen, module = "swarmmq._native")]
pub(crate) struct JobHandle(Owned<client::JobHandle>);

impl JobHandle {
    pub(crate) fn new(runtime: &'static Runtime, handle: client::JobHandle) -> Self {
        Self(Owned::new(runtime, handle))
    }

    fn handle(&self, with_message: bool) -> PyResult<client::JobHandle> {
        let handle = self.0.get()?.clone();
        Ok(if with_message { handle.with_message() } else { handle })
    }
}

#[pymethods]
impl JobHandle {
    fn record(&self, with_message: bool) -> PyResult<Call> {
        let job = self.handle(with_message)?;
        Ok(Call::new(self.0.runtime, async move { Ok(job.record().await?.map(Record)) }))
    }

    fn changed(
        &self,
        known: Option<&Record>,
        with_message: bool,
        timeout: &Value<'_>,
    ) -> PyResult<Call> {
        let (job, known) = (self.handle(with_message)?, known.map(|it| it.0.clone()));
        let is_reached = {
            let (job, known) = (job.clone(), known.clone());
            async move { Ok(job.record().await?.map(summary) != known.map(summary)) }
        };
        let changed = async move { Ok(job.changed(known.as_ref()).await?.map(Record)) };
        within(self.0.runtime, timeout, is_reached, changed)
    }

    fn wait(&self, timeout: &Value<'_>) -> PyResult<Call> {
        let job = self.handle(false)?;
        let is_reached = has_ended(job.clone());
        within(
            self.0.runtime,
            timeout,
            is_reached,
            async move { Ok(job.wait().await?.map(Record)) },
        )
    }

    fn result(&self, timeout: &Value<'_>) -> PyResult<Call> {
        let job = self.handle(false)?;
        let is_reached = has_ended(job.clone());
        let result = async move { Ok(job.result().await?.map(Vec::from)) };
        within(self.0.runtime, timeout, is_reached, result)
    }

    fn cancel(&self) -> PyResult<Call> {
        let job = self.handle(false)?;
        Ok(Call::new(self.0.runtime, async move { job.cancel().await.map(Cancellation::status) }))
    }
}

async fn has_ended(job: client::JobHandle) -> Result<bool, Error> {
    Ok(job.record().await?.is_none_or(|it| it.info.state.has_ended()))
}

/// The parts of a record that count as a change.
fn summary(record: JobRecord) -> (client::MessageId, client::JobState, Option<client::Bytes>) {
    (record.info.id, record.info.state, record.progress)
}

enum Unfinished {
    Timeout(Duration),
    Error(Error),
}

/// Runs `waiting`, and raises `TimeoutError` after `timeout`.
///
/// No response could arrive within a timeout of 0. So with that, `is_reached` decides.
pub(crate) fn within<T>(
    runtime: &'static Runtime,
    timeout: &Value<'_>,
    is_reached: impl Future<Output = Result<bool, Error>> + Send + 'static,
    waiting: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> PyResult<Call>
where
    T: for<'py> IntoPyObject<'py> + Clone + Send + Sync + 'static,
{
    let timeout = optional_duration(timeout)?;
    let limited = async move {
        let result = match timeout {
            None => waiting.await,
            Some(Duration::ZERO) => {
                if !is_reached.await.map_err(Unfinished::Error)? {
                    return Err(Unfinished::Timeout(Duration::ZERO));
                }
                waiting.await
            }
            Some(time) => {
                tokio::time::timeout(time, waiting).await.map_err(|_| Unfinished::Timeout(time))?
            }
        };
        result.map_err(Unfinished::Error)
    };
    Ok(Call::raising(runtime, limited, |unfinished| match unfinished {
        Unfinished::Timeout(time) => {
            PyTimeoutError::new_err(format!("still waiting after {} s", time.as_secs_f64()))
        }
        Unfinished::Error(error) => exception(error),
    }))
}

/// Python keeps it, because `changed` needs what only Rust can read of it.
#[pyclass(frozen, module = "swarmmq._native")]
#[derive(Clone)]
pub(crate) struct Record(JobRecord);

#[pymethods]
impl Record {
    fn fields(&self) -> RecordFields {
        let JobRecord { address, info, progress, result, message, .. } = &self.0;
        RecordFields {
            id: info.id.to_string(),
            address: address.clone(),
            group: info.group.as_ref().map(ToString::to_string),
            state: info.state.name(),
            failures: info.failures,
            attempts: info.attempts.iter().map(|it| (Time(it.at), it.reason.clone())).collect(),
            redrives: info.redrives,
            steps: info.steps,
            batch: info.batch.map(|it| it.to_string()),
            due_at: info.due_at.map(Time),
            ended_at: info.ended_at.map(Time),
            kept_until: info.kept_until.map(Time),
            progress: progress.as_deref().map(<[u8]>::to_vec),
            result: result.as_deref().map(<[u8]>::to_vec),
            message: message.as_ref().map(Message::seen),
        }
    }
}

/// These structs become dictionaries with the fields of the classes in `swarmmq/job_records.py`.
#[derive(IntoPyObject)]
struct RecordFields {
    id: String,
    address: String,
    group: Option<String>,
    state: &'static str,
    failures: u32,
    attempts: Vec<(Time, String)>,
    redrives: u32,
    steps: u32,
    batch: Option<String>,
    due_at: Option<Time>,
    ended_at: Option<Time>,
    kept_until: Option<Time>,
    progress: Option<Vec<u8>>,
    result: Option<Vec<u8>>,
    message: Option<Message>,
}

#[derive(Clone, IntoPyObject)]
pub(crate) struct AddressJobFields {
    keep: Duration,
    records: u64,
    begun: u64,
    in_batches: u64,
    successors: u64,
    incoming: u64,
    schedules: u64,
}

impl From<AddressJobs> for AddressJobFields {
    fn from(jobs: AddressJobs) -> Self {
        let AddressJobs { keep_s, records, begun, in_batches, successors, incoming, schedules } =
            jobs;
        let keep = Duration::from_secs(keep_s.into());
        Self { keep, records, begun, in_batches, successors, incoming, schedules }
    }
}
