//! A batch that a producer fills, and the counts of a batch.

use std::sync::Arc;

use pyo3::prelude::*;
use swarmmq_client::{BatchId, BatchInfo, Callbacks, Error, JobBatch};
use tokio::sync::Mutex;

use crate::{
    arguments::Value,
    call::Call,
    error::invalid,
    message::Time,
    producer::{TraceContext, new_message},
    runtime::{Owned, Runtime},
};

#[pyclass(frozen, module = "swarmmq._native")]
#[derive(Clone)]
pub(crate) struct Batch {
    #[pyo3(get)]
    id: String,
    /// `None`: it is closed or given up.
    open: Arc<Owned<Arc<Mutex<Option<JobBatch>>>>>,
}

impl Batch {
    pub(crate) fn new(runtime: &'static Runtime, batch: JobBatch) -> Self {
        let id = batch.id().to_string();
        Self { id, open: Arc::new(Owned::new(runtime, Arc::new(Mutex::new(Some(batch))))) }
    }
}

#[pymethods]
impl Batch {
    fn send(&self, message: &Value<'_>, context: TraceContext) -> PyResult<Call> {
        let (open, message) = (Arc::clone(self.open.get()?), new_message(message, context)?);
        Ok(Call::unit(self.open.runtime, async move {
            open.lock().await.as_mut().ok_or(Error::Closed)?.send(message).await
        }))
    }

    fn close(&self) -> PyResult<Call> {
        let open = Arc::clone(self.open.get()?);
        Ok(Call::unit(self.open.runtime, async move {
            let batch = open.lock().await.take().ok_or(Error::Closed)?;
            batch.close().await.map(drop)
        }))
    }

    /// Lets it fail, unless it is closed.
    fn give_up(&self) -> PyResult<Call> {
        let open = Arc::clone(self.open.get()?);
        Ok(Call::unit(self.open.runtime, async move {
            open.lock().await.take();
            Ok(())
        }))
    }
}

pub(crate) fn callbacks(
    on_success: &Value<'_>,
    on_failure: &Value<'_>,
    context: TraceContext,
) -> PyResult<Callbacks> {
    let message =
        |it: &Value<'_>| (!it.is_none()).then(|| new_message(it, context.clone())).transpose();
    let mut callbacks = Callbacks::default();
    callbacks.on_success = message(on_success)?;
    callbacks.on_failure = message(on_failure)?;
    Ok(callbacks)
}

pub(crate) fn parse_id(text: &str) -> PyResult<BatchId> {
    BatchId::parse(text).ok_or_else(|| invalid("the id of a batch has 32 hexadecimal digits"))
}

/// Becomes the fields of `BatchInfo` in Python.
#[derive(Clone, IntoPyObject)]
pub(crate) struct BatchFields {
    id: String,
    state: &'static str,
    total: Option<u64>,
    succeeded: u64,
    failed: u64,
    opened_at: Time,
    ended_at: Option<Time>,
}

impl From<BatchInfo> for BatchFields {
    fn from(info: BatchInfo) -> Self {
        Self {
            id: info.id.to_string(),
            state: info.state.name(),
            total: info.total,
            succeeded: info.succeeded,
            failed: info.failed,
            opened_at: Time(info.opened_at),
            ended_at: info.ended_at.map(Time),
        }
    }
}
