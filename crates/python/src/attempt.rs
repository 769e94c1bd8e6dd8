//! What a handler hands in and stores within one attempt at its job.

use std::sync::Arc;

use pyo3::prelude::*;
use swarmmq_client::{Error, Received};

use crate::{
    arguments::{Value, bytes},
    batch::callbacks,
    call::Call,
    error::exception,
    message::Message,
    producer::{TraceContext, new_message},
};

/// `swarmmq.testing` has a class with the same methods, which needs no cluster.
#[pyclass(frozen, module = "swarmmq._native")]
pub(crate) struct Work(Message);

impl Work {
    fn call<T, F>(&self, operation: impl FnOnce(Arc<Received>) -> F) -> PyResult<Call>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Clone + Send + Sync + 'static,
    {
        let (received, runtime) = self.0.delivery()?;
        Ok(Call::new(runtime, operation(received)))
    }

    fn unit<F>(&self, operation: impl FnOnce(Arc<Received>) -> F) -> PyResult<Call>
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let (received, runtime) = self.0.delivery()?;
        Ok(Call::unit(runtime, operation(received)))
    }
}

#[pymethods]
impl Work {
    #[new]
    fn new(message: &Message) -> Self {
        Self(message.clone())
    }

    fn send(&self, message: &Value<'_>, context: TraceContext) -> PyResult<Call> {
        let message = new_message(message, context)?;
        self.unit(|job| async move { job.send(message).await })
    }

    fn add_to_batch(&self, message: &Value<'_>, context: TraceContext) -> PyResult<Call> {
        let message = new_message(message, context)?;
        self.unit(|job| async move { job.add_to_batch(message).await })
    }

    fn send_batch(
        &self,
        messages: Vec<Value<'_>>,
        on_success: &Value<'_>,
        on_failure: &Value<'_>,
        context: TraceContext,
    ) -> PyResult<Call> {
        let messages = messages.iter().map(|it| new_message(it, context.clone()));
        let messages = messages.collect::<PyResult<Vec<_>>>()?;
        let callbacks = callbacks(on_success, on_failure, context)?;
        self.call(|job| async move { Ok(job.send_batch(messages, callbacks).await?.to_string()) })
    }

    fn set_result(&self, body: &Value<'_>) -> PyResult<()> {
        self.0.delivery()?.0.set_result(bytes(body)?).map_err(|error| exception(&error))
    }

    fn progress(&self, body: &Value<'_>) -> PyResult<Call> {
        let body = bytes(body)?;
        self.unit(|job| async move { job.progress(body).await })
    }

    fn stored_step(&self, name: String) -> PyResult<Call> {
        self.call(|job| async move { Ok(job.stored_step(&name).await?.map(Vec::from)) })
    }

    /// Returns what is stored.
    fn store_step(&self, name: String, result: &Value<'_>) -> PyResult<Call> {
        let result = bytes(result)?;
        self.call(|job| async move {
            job.store_step(&name, result.clone()).await.map(|()| Vec::from(result))
        })
    }

    fn redrives(&self) -> PyResult<Call> {
        self.call(|job| async move { job.redrives().await })
    }
}
