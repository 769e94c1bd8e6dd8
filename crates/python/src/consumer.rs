//! Consumers, which several threads or tasks may share.

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use pyo3::{prelude::*, types::PyDict};
use swarmmq_client::{self as client, Error, Lifetime, Received, SubscribeOptions, Unopened};
use tokio::{sync::Notify, time::timeout};

use crate::{
    arguments::{Value, duration, each_option, optional_duration, start},
    call::{Call, lock},
    error::{exception, invalid},
    message::Message,
    runtime::{Owned, Runtime},
    worker::{self, SharedJobs, Worker},
};

#[pyclass(frozen, module = "swarmmq._native")]
#[derive(Clone)]
pub(crate) struct Consumer(Arc<Owned<Arc<Shared>>>);

/// No call holds the lock while it waits. Otherwise a waiting call would delay `close`.
struct Shared {
    /// `None`: it is closed, or its worker has it.
    consumer: Mutex<Option<client::Consumer>>,
    jobs: SharedJobs,
    /// `None`: it is closed, and no longer keeps the client open.
    source: Mutex<Option<Arc<Source>>>,
    changed: Arc<Changed>,
}

/// What a consumer has subscribed to.
pub(crate) struct Source {
    pub(crate) client: client::SwarmMq,
    pub(crate) addresses: Vec<String>,
    pub(crate) group: String,
}

/// Wakes all calls that wait, where the consumer would wake only the last one.
#[derive(Default)]
struct Changed(Notify);

impl Wake for Changed {
    fn wake(self: Arc<Self>) {
        self.0.notify_waiters();
    }
}

impl Shared {
    async fn next(&self) -> Result<Received, Error> {
        loop {
            let changed = self.changed.0.notified();
            match self.poll_next() {
                Poll::Ready(next) => {
                    // The others must tell the consumer again that they wait.
                    self.changed.0.notify_waiters();
                    return next.unwrap_or(Err(Error::Closed));
                }
                Poll::Pending => changed.await,
            }
        }
    }

    /// `None`: no message has arrived within `wait`, and every shard has responded since.
    async fn next_within(&self, wait: Duration) -> Result<Option<Received>, Error> {
        match timeout(wait, self.next()).await {
            Ok(next) => return next.map(Some),
            Err(_) if wait.is_zero() => return Ok(None),
            Err(_) => {}
        }
        let source = lock(&self.source).clone().ok_or(Error::Closed)?;
        let backlogs = source.client.backlogs(source.addresses.clone(), &source.group).await;
        match self.poll_next() {
            Poll::Ready(next) => {
                self.changed.0.notify_waiters();
                next.unwrap_or(Err(Error::Closed)).map(Some)
            }
            Poll::Pending => backlogs.map(|_| None),
        }
    }

    fn poll_next(&self) -> Poll<Option<Result<Received, Error>>> {
        let waker = Waker::from(Arc::clone(&self.changed));
        match &mut *lock(&self.consumer) {
            Some(consumer) => pin!(consumer.next()).poll(&mut Context::from_waker(&waker)),
            None => Poll::Ready(None),
        }
    }
}

impl Consumer {
    pub(crate) fn new(
        runtime: &'static Runtime,
        consumer: client::Consumer,
        source: Source,
    ) -> Self {
        let (consumer, source) = (Mutex::new(Some(consumer)), Mutex::new(Some(Arc::new(source))));
        let shared = Shared { consumer, jobs: Arc::default(), source, changed: Arc::default() };
        Self(Arc::new(Owned::new(runtime, Arc::new(shared))))
    }
}

#[pymethods]
impl Consumer {
    /// Its result is `None` if `wait` passes without a message.
    fn receive(&self, wait: &Value<'_>) -> PyResult<Call> {
        let (shared, runtime) = (Arc::clone(self.0.get()?), self.0.runtime);
        let wait = optional_duration(wait)?;
        Ok(Call::new(runtime, async move {
            let next = match wait {
                Some(wait) => shared.next_within(wait).await?,
                None => Some(shared.next().await?),
            };
            Ok(next.map(|received| Message::received(runtime, Arc::new(received))))
        }))
    }

    fn set_job_slots(&self, slots: u32) -> PyResult<()> {
        if let Some(consumer) = &*lock(&self.0.get()?.consumer) {
            consumer.set_job_slots(slots);
        }
        Ok(())
    }

    /// Hands the consumer to a worker. Times are in seconds.
    fn work(&self, slots: u32, grace: f64, job_timeout: Option<f64>) -> PyResult<Worker> {
        let shared = self.0.get()?;
        let consumer = lock(&shared.consumer).take().ok_or_else(|| exception(&Error::Closed))?;
        lock(&shared.source).take();
        shared.changed.0.notify_waiters();
        let jobs = consumer.jobs(worker::config(slots, grace, job_timeout));
        Ok(Worker::new(self.0.runtime, &shared.jobs, jobs))
    }

    fn close(&self) -> PyResult<Call> {
        let shared = self.0.get()?;
        if let Some(working) = &mut *lock(&shared.jobs) {
            working.close();
        }
        let consumer = lock(&shared.consumer).take();
        lock(&shared.source).take();
        shared.changed.0.notify_waiters();
        Ok(Call::unit(self.0.runtime, async {
            if let Some(consumer) = consumer {
                consumer.close().await;
            }
            Ok(())
        }))
    }
}

pub(crate) fn options(given: &Bound<'_, PyDict>) -> PyResult<SubscribeOptions> {
    let mut options = SubscribeOptions::default();
    each_option(given, |name, value| {
        match name {
            "group" => options.group = value.extract()?,
            "start" => options.start = start(value)?,
            "lifetime" => options.lifetime = lifetime(value)?,
            "discard" => options.discard = value.extract()?,
            "credit_messages" => options.credit_messages = value.extract()?,
            "credit_bytes" => options.credit_bytes = value.extract()?,
            "prefetch" => options.prefetch = Some(value.extract()?),
            "deadline" => options.deadline = duration(value)?,
            "undecryptable" => {
                options.unopened = match value.extract()? {
                    "dead_letter" => Unopened::DeadLetter,
                    "retry" => Unopened::Retry,
                    _ => return Err(invalid("undecryptable is dead_letter or retry")),
                }
            }
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    if !given.contains("group")? {
        options.group = SubscribeOptions::default_group(options.lifetime).into();
    }
    Ok(options)
}

fn lifetime(value: &Value<'_>) -> PyResult<Lifetime> {
    match value.extract() {
        Ok("permanent") => Ok(Lifetime::Permanent),
        Ok("temporary") => Ok(Lifetime::Temporary),
        Ok(_) => Err(invalid("a lifetime is permanent, temporary or a duration")),
        Err(_) => duration(value).map(Lifetime::Idle),
    }
}
