//! The worker loop: runs a handler for each message, and settles the message by how it ended.
//!
//! Invariant: a message is acknowledged only if its handler returned `Ok`. A handler that is
//! cancelled has been dropped before its message is settled.

use std::{
    fmt,
    future::{pending, poll_fn},
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::{Pin, pin},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use swarmmq_protocol::{frame::SettleAction, id::MessageId, time::WallTime};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::{JoinError, JoinSet},
    time::sleep,
};
use tracing::Instrument;

use crate::{
    Consumer, DeliveryOptions, Error, PendingAck, Received,
    hidden::{Hidden, HiddenHeaders},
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
    /// 1, plus one for each failed attempt.
    pub attempt: u32,
    /// The message was delivered to the group before, so a handler may have processed it.
    pub redelivered: bool,
    /// When the message was encrypted, by the producer's clock.
    pub published_at: WallTime,
    /// Delay, time to live and priority as the sender has sealed them. A node can ignore them, so
    /// compare them with `published_at` and your clock if that matters.
    pub delivery: DeliveryOptions,
    /// Why the message is a dead letter; empty for other messages.
    pub dead_reason: String,
}

impl Job {
    pub(crate) fn of(received: &Received) -> Self {
        Self {
            id: received.id,
            address: received.address.clone(),
            sender: received.sender.clone(),
            key: received.key.clone(),
            headers: received.headers.clone(),
            body: received.body.clone(),
            attempt: received.attempt,
            redelivered: received.redelivered,
            published_at: received.published_at,
            delivery: received.delivery,
            dead_reason: received.dead_reason.clone(),
        }
    }

    /// The value of the first header with this name.
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        header(&self.headers, name)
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
    action: SettleAction,
    reason: String,
    /// Text of the converted error. It stays in this process.
    detail: Option<String>,
}

impl JobError {
    /// A failed attempt. The message comes again after 1 s, doubling to 60 s. After the last
    /// attempt it becomes a dead letter.
    pub fn retry(reason: impl Into<String>) -> Self {
        Self { action: SettleAction::Nack { delay: None }, reason: reason.into(), detail: None }
    }

    /// Like [`JobError::retry`], but the message comes again after `delay`.
    pub fn retry_in(delay: Duration, reason: impl Into<String>) -> Self {
        Self { action: SettleAction::Nack { delay: Some(delay) }, ..Self::retry(reason) }
    }

    /// Retrying would not help. The message moves to `ADDRESS.dlq` now.
    pub fn dead_letter(reason: impl Into<String>) -> Self {
        Self { action: SettleAction::DeadLetter, ..Self::retry(reason) }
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
    /// | returns `Ok` | is acknowledged |
    /// | returns an error | is retried, or becomes a dead letter: see [`JobError`] |
    /// | panics, or exceeds [`Worker::job_timeout`] | is retried |
    /// | is cancelled because its lease is lost | goes to the next consumer |
    /// | is cancelled because the worker stops | goes back without a failed attempt |
    /// | crashes the process | is retried alone, as are those that ran beside it |
    ///
    /// * A handler is not polled while its lease is not [certain](crate::Lease::certain_until), as
    ///   in an outage. Tasks that it has spawned continue meanwhile.
    /// * In a group with a rate, a handler is called when that [allows it](Received::start).
    /// * To cancel a handler, the worker drops its future. Keep tasks that it spawns in a
    ///   [`JoinSet`], so that they are cancelled with it. Blocking code cannot be cancelled.
    /// * A message that cannot be decrypted is logged, and settled as
    ///   [`SubscribeOptions::unopened`](crate::SubscribeOptions::unopened) says.
    /// * The worker fetches one message for each job that it can start, within the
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
    /// let producer = client.producer(Default::default());
    /// let orders = client.subscribe("shop.orders", SubscribeOptions::default()).await?;
    /// let worker = orders.run(16, move |order| {
    ///     let producer = producer.clone();
    ///     async move {
    ///         let invoice = Message::new("shop.invoices", order.body);
    ///         producer.send(invoice.dedup_key(order.id.to_string())).await?;
    ///         Ok(())
    ///     }
    /// });
    /// worker.until(stop).await?;
    /// # assert_eq!(client.peek("shop.invoices", None).await?.len(), 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn run<H, F>(self, concurrency: usize, handler: H) -> Worker
    where
        H: Fn(Job) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), JobError>> + Send + 'static,
    {
        assert!(concurrency > 0, "a worker needs a concurrency of at least 1");
        Worker {
            consumer: self,
            concurrency,
            handler: Arc::new(move |job| Box::pin(handler(job))),
            grace: Duration::from_secs(10),
            job_timeout: None,
        }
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
    concurrency: usize,
    handler: Handler,
    grace: Duration,
    job_timeout: Option<Duration>,
}

impl Worker {
    /// Sets the time in which running jobs may finish after the stop. Default 10 s.
    pub fn grace(self, grace: Duration) -> Self {
        Self { grace, ..self }
    }

    /// Cancels a job that runs for longer than `timeout`, which counts as a failed attempt. Without
    /// it a job may run for as long as its lease can be extended, by default 12 hours. Time for
    /// which the job is suspended does not count.
    pub fn job_timeout(self, timeout: Duration) -> Self {
        Self { job_timeout: Some(timeout), ..self }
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
        let Self { consumer, concurrency, handler, grace, job_timeout } = self;
        let mut jobs = Jobs {
            consumer,
            handler,
            job_timeout,
            phase: watch::Sender::new(Phase::Working),
            running: JoinSet::new(),
            settling: JoinSet::new(),
        };
        let worked = jobs.work(concurrency, stop).await;
        let finished = jobs.finish(grace).await;
        worked.and(finished)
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
        f.debug_struct("Worker")
            .field("concurrency", &self.concurrency)
            .field("grace", &self.grace)
            .field("job_timeout", &self.job_timeout)
            .finish_non_exhaustive()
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Working,
    /// No job starts.
    Finishing,
    /// The grace time is over.
    Cancelling,
}

/// The jobs of a worker, each from its start until its message is settled.
struct Jobs {
    /// The first field, so that it is dropped first and releases the messages. Otherwise the
    /// aborted jobs would drop them, which counts as a failed attempt.
    consumer: Consumer,
    handler: Handler,
    job_timeout: Option<Duration>,
    phase: watch::Sender<Phase>,
    running: JoinSet<(MessageId, PendingAck)>,
    /// Bounded by the credit of the consumer.
    settling: JoinSet<(MessageId, Result<(), Error>)>,
}

impl Jobs {
    /// Starts a job for each message until there is a reason to stop.
    async fn work(&mut self, concurrency: usize, stop: impl Future) -> Result<(), Error> {
        let mut stop = pin!(stop);
        self.consumer.set_job_slots(concurrency.try_into().unwrap_or(u32::MAX));
        loop {
            tokio::select! {
                biased;
                _ = &mut stop => return Ok(()),
                Some(ended) = self.running.join_next() => self.on_ended(ended),
                Some(settled) = self.settling.join_next() => on_settled(settled)?,
                next = self.consumer.next(), if self.running.len() < concurrency => {
                    match next.unwrap_or(Err(Error::Closed)) {
                        Ok(received) => {
                            let (handler, phase) = (self.handler.clone(), self.phase.subscribe());
                            let span = received.span().clone();
                            let job = run_job(received, handler, self.job_timeout, phase);
                            self.running.spawn(job.instrument(span));
                        }
                        Err(error @ Error::Open { .. }) => tracing::warn!(%error, "message skipped"),
                        Err(error) => return Err(error),
                    }
                }
            }
        }
    }

    /// Waits for the running jobs and their settlements, and closes the consumer.
    async fn finish(mut self, grace: Duration) -> Result<(), Error> {
        self.consumer.set_job_slots(0);
        self.phase.send_replace(Phase::Finishing);
        let mut grace = pin!(sleep(grace));
        while !self.running.is_empty() {
            tokio::select! {
                biased;
                Some(ended) = self.running.join_next() => self.on_ended(ended),
                () = &mut grace, if *self.phase.borrow() == Phase::Finishing => {
                    self.phase.send_replace(Phase::Cancelling);
                }
                // It was requested before the stop. Another worker can start it now.
                Some(next) = self.consumer.next() => match next {
                    Ok(late) => self.on_ended(Ok((late.id, late.settle(SettleAction::Release, "")))),
                    Err(error) => tracing::warn!(%error, "receiving failed during the stop"),
                },
            }
        }
        // Closing bounds the wait for the settlements.
        self.consumer.close().await;
        let mut result = Ok(());
        while let Some(settled) = self.settling.join_next().await {
            result = result.and(on_settled(settled));
        }
        result
    }

    fn on_ended(&mut self, ended: Result<(MessageId, PendingAck), JoinError>) {
        match ended {
            Ok((id, settlement)) => _ = self.settling.spawn(async move { (id, settlement.await) }),
            // A destructor of a cancelled handler panicked. The message was dropped with the task.
            Err(error) => tracing::warn!(%error, "job failed"),
        }
    }
}

fn on_settled(settled: Result<(MessageId, Result<(), Error>), JoinError>) -> Result<(), Error> {
    match settled.map_err(|_| Error::cut_off())? {
        (_, Ok(())) => Ok(()),
        (id, Err(error)) => {
            tracing::warn!(%id, %error, "settlement not confirmed; the job may run again");
            Ok(())
        }
    }
}

/// Runs the handler for one message, and starts the settlement.
async fn run_job(
    received: Received,
    handler: Handler,
    timeout: Option<Duration>,
    mut phase: watch::Receiver<Phase>,
) -> (MessageId, PendingAck) {
    let (id, mut lease) = (received.id, received.lease().await);
    let mut same = lease.clone();
    let may_start = tokio::select! {
        biased;
        may_start = async {
            lease.certain().await;
            received.start().await
        } => may_start,
        () = same.ending() => false,
        _ = phase.wait_for(|it| *it != Phase::Working) => false,
    };
    if !may_start {
        return (id, received.settle(SettleAction::Release, ""));
    }
    let job = catching_panics(async { handler(Job::of(&received)).await });
    let (job, timed) = (lease.clone().while_certain(job), lease.clone());
    let timed_out = async {
        let Some(timeout) = timeout else { return pending().await };
        timed.certain_for(timeout).await;
        JobError::retry(format!("timed out after {timeout:?}"))
    };
    // The lease is checked first, so that a handler never continues without it.
    let result = tokio::select! {
        biased;
        () = lease.ending() => {
            tracing::warn!(%id, "job cancelled: its lease is lost");
            None
        }
        result = job => Some(result),
        _ = phase.wait_for(|it| *it == Phase::Cancelling) => None,
        error = timed_out => Some(Err(error)),
    };
    let settlement = match result {
        Some(Ok(())) => received.ack_later(),
        Some(Err(JobError { action, reason, detail })) => {
            tracing::warn!(%id, attempt = received.attempt, reason, error = detail, "job failed");
            received.settle(action, &reason)
        }
        // After a lost lease too: the cluster may still count it as ours, if it was down.
        None => received.settle(SettleAction::Release, ""),
    };
    (id, settlement)
}

/// Converts a panic into a failed attempt. The panic hook has printed its message, which may quote
/// the body and so is no part of the reason.
async fn catching_panics(job: impl Future<Output = Result<(), JobError>>) -> Result<(), JobError> {
    let mut job = pin!(job);
    poll_fn(|context| {
        catch_unwind(AssertUnwindSafe(|| job.as_mut().poll(context)))
            .unwrap_or_else(|_| Poll::Ready(Err(JobError::retry("the handler panicked"))))
    })
    .await
}
