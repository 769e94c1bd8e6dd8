//! Reads an address without leases, and waits for further messages.

use std::sync::Arc;

use pyo3::prelude::*;
use swarmmq_client::{Error, Peeking};
use tokio::sync::Mutex;

use crate::{
    call::Call,
    message::Message,
    runtime::{Owned, Runtime},
};

#[pyclass(frozen, module = "swarmmq._native")]
#[derive(Clone)]
pub(crate) struct Follower(Arc<Owned<Arc<Mutex<Peeking>>>>);

impl Follower {
    pub(crate) fn new(runtime: &'static Runtime, peeking: Peeking) -> Self {
        Self(Arc::new(Owned::new(runtime, Arc::new(Mutex::new(peeking)))))
    }
}

#[pymethods]
impl Follower {
    /// Its result has the next messages, and the errors of undecryptable ones.
    fn next_page(&self) -> PyResult<Call> {
        let peeking = Arc::clone(self.0.get()?);
        Ok(Call::new(self.0.runtime, async move {
            let page = peeking.lock().await.next_page().await?.ok_or(Error::Closed)?;
            let messages = page.iter().flatten().map(Message::seen);
            let errors = page.iter().filter_map(|seen| Some(seen.as_ref().err()?.to_string()));
            Ok((Vec::from_iter(messages), Vec::from_iter(errors)))
        }))
    }
}
