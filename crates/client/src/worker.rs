//! The worker for Rust: runs the handler of each job in a task, and cancels it by dropping that.
//! When a job starts and ends, `jobs` says.

use std::{
    collections::HashMap,
    fmt,
    future::pending,
    io,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use swarmmq_protocol::{
    id::{MessageId, Offset, ShardId},
    position::Position,
    time::WallTime,
};
use swarmmq_session::worker::{CancelCause, JobId, Settlement, WorkerConfig};
use tokio::{
    signal::unix::{SignalKind, signal},
    task::{self, AbortHandle, JoinSet},
};
use tracing::Instrument;

use crate::{
    BatchId, Callbacks, Consumer, DeliveryOptions, Error, Message, Received,
    hidden::{Hidden, HiddenHeaders},
    jobs::JobEvent,
    message::header,
};

/// A message for the handler of [`Consumer::run`]. The handler's result settles it.
#[derive(Clone)]
#[non_exhaustive]
pub struct Job {
    /// Message id, the same in every delivery. Store it to make processing idempotent.
    pub id: MessageId,
    /// Address that the message comes from; `ADDRESS.dlq` for a dead letter.
    pub address: String,
    /// The principal that has sent it. Only a node together with a reader of the address could
    /// forge that. Empty for a reply.
    pub sender: Arc<str>,
    /// Message key, decrypted.
    pub key: Option<Bytes>,
    /// User headers, decrypted.
    pub headers: Vec<(String, Bytes)>,
    /// Payload, decrypted.
    pub body: Bytes,
    /// Shard that stores the message.
    pub shard: ShardId,
    /// Its offset there.
    pub offset: Offset,
    /// 1, plus one for each failed attempt.
    pub attempt: u32,
    /// The message was delivered to the group before, so a handler may have processed it.
    pub redelivered: bool,
    /// When the message was encrypted, by the producer's clock. For a tick, its time.
    pub published_at: WallTime,
    /// Delay, time to live and priority as the sender has sealed them. A node can ignore them, so
    /// compare them with `published_at` and your clock if that matters.
    pub delivery: DeliveryOptions,
    /// Why the message is a dead letter; empty for other messages.
    pub dead_reason: String,
    received: Arc<Received>,
}

impl Job {
    /// Where it is stored. Store that with your data, and resume [after it](Position::after).
    pub fn position(&self) -> Position {
        Position { address: self.address.clone(), shard: self.shard, offset: self.offset }
    }

    pub(crate) fn of(received: &Arc<Received>) -> Self {
        Self {
            id: received.id,
            address: received.address.clone(),
            sender: received.sender.clone(),
            key: received.key.clone(),
            headers: received.headers.clone(),
            body: received.body.clone(),
            shard: received.shard,
            offset: received.offset,
            attempt: received.attempt,
            redelivered: received.redelivered,
            published_at: received.published_at,
            delivery: received.delivery,
            dead_reason: received.dead_reason.clone(),
            received: Arc::clone(received),
        }
    }

    /// The value of the first header with this name.
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        header(&self.headers, name)
    }

    /// Hands in a follow-up, which is stored if the handler returns `Ok`: see [`Received::send`].
    pub async fn send(&self, message: Message) -> Result<(), Error> {
        self.received.send(message).await
    }

    /// As [`Received::send_batch`].
    pub async fn send_batch(
        &self,
        jobs: impl IntoIterator<Item = Message>,
        callbacks: Callbacks,
    ) -> Result<BatchId, Error> {
        self.received.send_batch(jobs, callbacks).await
    }

    /// As [`Received::batch`].
    pub fn batch(&self) -> Option<BatchId> {
        self.received.batch()
    }

    /// As [`Received::add_to_batch`].
    pub async fn add_to_batch(&self, message: Message) -> Result<(), Error> {
        self.received.add_to_batch(message).await
    }

    /// As [`Received::set_result`].
    pub fn set_result(&self, result: impl Into<Bytes>) -> Result<(), Error> {
        self.received.set_result(result)
    }

    /// As [`Received::progress`].
    pub async fn progress(&self, progress: impl Into<Bytes>) -> Result<(), Error> {
        self.received.progress(progress).await
    }

    /// As [`Received::step`].
    pub async fn step<F, E>(&self, name: &str, function: impl FnOnce() -> F) -> Result<Bytes, E>
    where
        F: Future<Output = Result<Bytes, E>>,
        E: From<Error>,
    {
        self.received.step(name, function).await
    }

    /// As [`Received::redrives`].
    pub async fn redrives(&self) -> Result<u32, Error> {
        self.received.redrives().await
    }
}

impl fmt::Debug for Job {
    /// Prints sizes instead of contents, so that decrypted data stays out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job")
            .field("id", &self.id)
            .field("address", &self.address)
            .field("sender", &self.sender)
            .field("key", &self.key.as_ref().map(Hidden))
            .field("headers", &HiddenHeaders(&self.headers))
            .field("body", &Hidden(&self.body))
            .field("attempt", &self.attempt)
            .finish_non_exhaustive()
    }
}

/// Why a job failed, and what happens to its message.
///
/// `?` converts any error into a retry after the default back-off. The cluster stores reasons
/// **unencrypted**, and the text of an error may quote the body. So the reason then names only the
/// type of the error, and the text goes to the program's own log (`tracing`, level `warn`). The
/// constructors send the reason that you give them, of which the first 256 bytes are kept.
///
/// ```
/// use std::time::Duration;
///
/// use swarmmq_client::{Job, JobError};
///
/// async fn reserve(job: Job) -> Result<(), JobError> {
///     let apples: u32 = std::str::from_utf8(&job.body)?.parse()?;
///     match apples {
///         0 => Err(JobError::dead_letter("empty order")),
///         1..=100 => Ok(()),
///         _ => Err(JobError::retry_in(Duration::from_hours(1), "no stock")),
///     }
/// }
/// ```
#[derive(Debug)]
pub struct JobError {
    settlement: Settlement,
    /// Text of the converted error. It stays in this process.
    detail: Option<String>,
}

impl JobError {
    /// A failed attempt. The message comes again after 1 s, doubling to 60 s. After the last
    /// attempt it becomes a dead letter.
    pub fn retry(reason: impl Into<String>) -> Self {
        Self { settlement: Settlement::retry(None, reason), detail: None }
    }

    /// Like [`JobError::retry`], but the message comes again after `delay`.
    pub fn retry_in(delay: Duration, reason: impl Into<String>) -> Self {
        Self { settlement: Settlement::retry(Some(delay), reason), detail: None }
    }

    /// Retrying would not help. The message moves to `ADDRESS.dlq` now.
    pub fn dead_letter(reason: impl Into<String>) -> Self {
        Self { settlement: Settlement::dead_letter(reason), detail: None }
    }
}

impl<E: fmt::Display> From<E> for JobError {
    fn from(error: E) -> Self {
        let reason = format!("the handler returned {}", std::any::type_name::<E>());
        Self { detail: Some(error.to_string()), ..Self::retry(reason) }
    }
}

impl Consumer {
    /// Returns a worker that calls `handler` for each message, in up to `concurrency` tasks at a
    /// time. Await the worker to run it.
    ///
    /// | the handler | the message |
    /// | --- | --- |
    /// | returns `Ok` | is acknowledged, together with its [follow-ups](Job::send) and its result |
    /// | returns an error | is retried, or becomes a dead letter: see [`JobError`] |
    /// | panics, or exceeds [`Worker::job_timeout`] | is retried |
    /// | is cancelled because its lease is lost | goes to the next consumer |
    /// | is cancelled because the worker stops | goes back without a failed attempt |
    /// | crashes the process | is retried alone, as are those that ran beside it |
    ///
    /// * A handler runs on during an outage, until shortly before its lease can have ended.
    /// * In a group with a rate, a handler is called when that allows it.
    /// * To cancel a handler, the worker drops its future. Keep tasks that it spawns in a
    ///   [`JoinSet`], so that they are cancelled with it. Blocking code cannot be cancelled.
    /// * A message that cannot be decrypted is logged, and settled as
    ///   [`SubscribeOptions::unopened`](crate::SubscribeOptions::unopened) says.
    /// * While jobs end within 25 ms, the worker holds about 10 ms of further ones. If they have
    ///   to wait, they go back without a failed attempt.
    /// * Otherwise it fetches one message for each job that it can start, within the
    ///   [credit](crate::SubscribeOptions::credit_messages) of the consumer. Messages that earlier
    ///   calls of [`Consumer::next`] have fetched ahead are not isolated after a crash.
    /// * Panics if `concurrency` is 0.
    ///
    /// ```
    /// # use swarmmq_client::{Message, SubscribeOptions};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), swarmmq_client::Error> {
    /// # let cluster = swarmmq_testing::TestCluster::start().await;
    /// # cluster.send(Message::new("shop.orders", "two apples")).await;
    /// # let (client, stop) = (cluster.connect().await, cluster.settled("shop.orders"));
    /// let orders = client.subscribe("shop.orders", SubscribeOptions::default()).await?;
    /// let worker = orders.run(16, async |order| {
    ///     order.send(Message::new("shop.invoices", order.body.clone())).await?;
    ///     Ok(())
    /// });
    /// worker.until(stop).await?;
    /// # client.subscribe("shop.invoices", Default::default()).await?.next().await.unwrap()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn run<H, F>(self, concurrency: usize, handler: H) -> Worker
    where
        H: Fn(Job) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), JobError>> + Send + 'static,
    {
        assert!(concurrency > 0, "a worker needs a concurrency of at least 1");
        let config = WorkerConfig {
            slots: concurrency.try_into().unwrap_or(u32::MAX),
            grace: Duration::from_secs(10),
            job_timeout: None,
            cleanup: None,
        };
        Worker { consumer: self, handler: Arc::new(move |job| Box::pin(handler(job))), config }
    }
}

type Handler = Arc<dyn Fn(Job) -> BoxFuture<Result<(), JobError>> + Send + Sync>;
type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A worker that has not started, from [`Consumer::run`]. Run it with [`Worker::until`], or await
/// it to run without a stop.
///
/// ```
/// use std::time::Duration;
///
/// # swarmmq_testing::doctest(async |client| {
/// # let consumer = client.subscribe("jobs", Default::default()).await?;
/// let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
/// let worker = consumer.run(16, async |_job| Ok(())).job_timeout(Duration::from_secs(300));
/// let working = tokio::spawn(worker.until(stopped));
///
/// drop(stop);
/// working.await??;
/// # Ok(()) });
/// ```
#[must_use = "a worker does nothing until it is awaited"]
pub struct Worker {
    consumer: Consumer,
    handler: Handler,
    config: WorkerConfig,
}

impl Worker {
    /// Sets the time in which running jobs may finish after the stop. Default 10 s.
    pub fn grace(self, grace: Duration) -> Self {
        Self { config: WorkerConfig { grace, ..self.config }, ..self }
    }

    /// Cancels a job that runs for longer than `timeout`, which counts as a failed attempt. Without
    /// it a job may run for as long as its lease can be extended, by default 12 hours.
    pub fn job_timeout(self, timeout: Duration) -> Self {
        Self { config: WorkerConfig { job_timeout: Some(timeout), ..self.config }, ..self }
    }

    /// Runs jobs until `stop` completes, then stops gracefully.
    ///
    /// After the stop no job starts. Jobs that exceed the [grace time](Worker::grace) are
    /// cancelled. Then the consumer closes, which takes at most
    /// [`Options::close_timeout`](crate::Options::close_timeout).
    ///
    /// * Outages do not end the worker. Settlements that fail because of them are logged.
    /// * [`Error::Failed`]: the cluster ended the subscription, for instance because the group was
    ///   removed, or it does not let this principal settle.
    /// * [`Error::Closed`]: the client was closed.
    /// * Dropping the future cancels all jobs without a grace time. No failed attempt counts.
    pub async fn until(self, stop: impl Future) -> Result<(), Error> {
        let mut tasks = Tasks::new(self.handler);
        let mut jobs = self.consumer.jobs(self.config);
        let mut stop = pin!(stop);
        let mut has_stopped = false;
        loop {
            tokio::select! {
                biased;
                _ = &mut stop, if !has_stopped => {
                    has_stopped = true;
                    jobs.stop();
                }
                Some((job, result)) = tasks.next_ended() => jobs.finish(job, result),
                event = jobs.next() => match event {
                    JobEvent::Start { job, message, .. } => tasks.start(job, &message),
                    JobEvent::Cancel(job, cause) => tasks.cancel(job, cause),
                    JobEvent::Settled { id, result: Err(error), .. } => {
                        tracing::warn!(%id, %error, "settlement not confirmed; the job may run again");
                    }
                    JobEvent::Skipped(error) => tracing::warn!(%error, "message skipped"),
                    JobEvent::Ended(result) => return result,
                    JobEvent::Settled { .. } | JobEvent::Deadline(..) | JobEvent::Abandon(_) => {}
                },
            }
        }
    }
}

impl IntoFuture for Worker {
    type Output = Result<(), Error>;
    type IntoFuture = BoxFuture<Self::Output>;

    /// [`Worker::until`] without a stop: it ends only with an error.
    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.until(pending::<()>()))
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").field("config", &self.config).finish_non_exhaustive()
    }
}

/// Returns a future that completes at SIGTERM or Ctrl-C, for [`Worker::until`].
///
/// From this call on, these signals no longer end the process. Fails if the operating system
/// refuses the signal handlers. Panics outside of a tokio runtime.
///
/// ```no_run
/// # async fn example(worker: swarmmq_client::Worker) -> Result<(), Box<dyn std::error::Error>> {
/// worker.until(swarmmq_client::stop_signal()?).await?;
/// # Ok(())
/// # }
/// ```
pub fn stop_signal() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// The task of one job.
struct Task {
    job: JobId,
    id: MessageId,
    handle: AbortHandle,
}

/// The handlers that run.
struct Tasks {
    handler: Handler,
    running: JoinSet<Settlement>,
    all: HashMap<task::Id, Task>,
}

impl Tasks {
    fn new(handler: Handler) -> Self {
        Self { handler, running: JoinSet::new(), all: HashMap::new() }
    }

    fn start(&mut self, job: JobId, message: &Arc<Received>) {
        let Received { id, attempt, .. } = **message;
        let (handler, argument) = (Arc::clone(&self.handler), Job::of(message));
        let work = async move {
            let Err(JobError { settlement, detail }) = handler(argument).await else {
                return Settlement::ACK;
            };
            tracing::warn!(%id, attempt, reason = settlement.reason, error = detail, "job failed");
            settlement
        };
        let handle = self.running.spawn(work.instrument(message.span().clone()));
        self.all.insert(handle.id(), Task { job, id, handle });
    }

    fn cancel(&mut self, job: JobId, cause: CancelCause) {
        let Some(Task { id, handle, .. }) = self.all.values().find(|task| task.job == job) else {
            return;
        };
        handle.abort();
        match cause {
            CancelCause::LeaseLost => {
                tracing::warn!(%id, "job cancelled: its lease is lost, or its message was cancelled")
            }
            CancelCause::Timeout(time) => tracing::warn!(%id, ?time, "job failed: it timed out"),
            CancelCause::Stop => {}
        }
    }

    /// Waits until a handler has ended, and its future is dropped. Cancel safe.
    async fn next_ended(&mut self) -> Option<(JobId, Settlement)> {
        let (task, result) = match self.running.join_next_with_id().await? {
            Ok(ended) => ended,
            Err(error) if error.is_cancelled() => (error.id(), Settlement::RELEASE),
            // The panic hook has printed its message, which may quote the body.
            Err(error) => (error.id(), Settlement::retry(None, "the handler panicked")),
        };
        Some((self.all.remove(&task).expect("it was started").job, result))
    }
}
