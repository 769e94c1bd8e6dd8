//! Drives the worker of `swarmmq_session` with a consumer: passes it messages, leases and the time,
//! and settles what it decides. What is left for its caller is to run handlers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use swarmmq_protocol::{frame::SettleAction, id::MessageId};
use swarmmq_session::worker::{Action, CancelCause, JobId, Settlement, Worker, WorkerConfig};
use tokio::{
    sync::mpsc,
    time::{Instant, Sleep, sleep_until},
};

use crate::{
    Consumer, Error, Received, SettleError,
    clock::Clock,
    commands::{Follower, JobChannel, JobNews},
};

/// What the caller of [`Jobs::next`] has to do or know.
#[derive(Debug)]
pub enum JobEvent {
    /// Call the handler now, and [`Jobs::finish`] when it has ended. Do not settle the message.
    Start {
        /// Names the job in later events.
        job: JobId,
        /// Its message.
        message: Arc<Received>,
        /// From then on another worker can get the message, unless the deadline moves.
        deadline: Instant,
    },
    /// A job has another deadline. Only a caller that can kill its handlers needs that.
    Deadline(JobId, Instant),
    /// Stop the handler, and call [`Jobs::finish`] when it has ended.
    Cancel(JobId, CancelCause),
    /// A cancelled handler has not ended in its time for [cleanup](WorkerConfig::cleanup). Its
    /// message goes back all the same.
    Abandon(JobId),
    /// A settlement has ended. That is the last event of a job, also of one that has not started.
    Settled {
        /// The job.
        job: JobId,
        /// Id of its message.
        id: MessageId,
        /// After an error the job may run again.
        result: Result<(), SettleError>,
    },
    /// A message cannot be decrypted: see
    /// [`SubscribeOptions::unopened`](crate::SubscribeOptions::unopened).
    Skipped(Error),
    /// The worker has stopped, and its consumer is closed. An error is the reason why it has
    /// stopped by itself. Every later call returns the same.
    Ended(Result<(), Error>),
}

enum Source {
    /// `is_exhausted`: no more messages come.
    Open {
        consumer: Consumer,
        is_exhausted: bool,
    },
    Closing(BoxFuture<'static, ()>),
    Closed,
}

/// A worker whose caller runs the handlers, from [`Consumer::jobs`]. It is the base of
/// [`Consumer::run`], of `recv --exec`, and of the workers of other languages.
///
/// **Dropped**, it gives all messages back at once. No failed attempt counts.
///
/// ```
/// use swarmmq_client::{JobEvent, Message, Settlement, WorkerConfig};
///
/// # swarmmq_testing::doctest(async |client| {
/// # client.producer(Default::default()).send(Message::new("jobs", "")).await?;
/// let grace = std::time::Duration::from_secs(10);
/// let config = WorkerConfig { slots: 1, grace, job_timeout: None, cleanup: None };
/// let mut jobs = client.subscribe("jobs", Default::default()).await?.jobs(config);
/// loop {
///     match jobs.next().await {
///         JobEvent::Start { job, .. } => jobs.finish(job, Settlement::ACK),
///         JobEvent::Settled { .. } => jobs.stop(),
///         JobEvent::Ended(result) => break result?,
///         _ => {}
///     }
/// }
/// # Ok(()) });
/// ```
pub struct Jobs {
    /// The first field, so that it is dropped first and releases the messages. A message that is
    /// dropped before counts a failed attempt.
    source: Source,
    clock: Clock,
    worker: Worker,
    messages: BTreeMap<JobId, Arc<Received>>,
    /// Jobs whose follow-ups or results are not stored yet. They keep their slots, so that those
    /// of the next job cannot overtake them.
    completing: BTreeSet<JobId>,
    /// Bounded by the leases: each has two extensions a second.
    news: mpsc::UnboundedReceiver<(JobId, JobNews)>,
    news_sender: mpsc::UnboundedSender<(JobId, JobNews)>,
    /// Bounded by the credit of the consumer.
    settling: FuturesUnordered<BoxFuture<'static, JobEvent>>,
    /// It may fire early. Created by the first poll, because it needs a runtime.
    timer: Option<Pin<Box<Sleep>>>,
    /// Of the caller that waits for an event.
    waker: Option<Waker>,
    result: Result<(), Error>,
}

impl Consumer {
    /// Returns a worker for handlers that [`Consumer::run`] cannot run, such as processes or the
    /// functions of another language.
    pub fn jobs(self, config: WorkerConfig) -> Jobs {
        self.set_job_slots(config.slots);
        self.allow_runs();
        let (news_sender, news) = mpsc::unbounded_channel();
        Jobs {
            clock: self.clock,
            source: Source::Open { consumer: self, is_exhausted: false },
            worker: Worker::new(config),
            messages: BTreeMap::new(),
            completing: BTreeSet::new(),
            news,
            news_sender,
            settling: FuturesUnordered::new(),
            timer: None,
            waker: None,
            result: Ok(()),
        }
    }
}

impl Jobs {
    /// Waits for the next event. The worker advances only within this call. Cancel safe.
    pub async fn next(&mut self) -> JobEvent {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Takes the result of a handler. That of a cancelled one is ignored.
    pub fn finish(&mut self, job: JobId, result: Settlement) {
        self.change(|worker| worker.finish(job, result));
    }

    /// Notes that a handler has ended, and that [`Jobs::finish`] follows later. The job keeps its
    /// slot and its lease, and is no longer cancelled.
    pub fn defer_result(&mut self, job: JobId) {
        self.change(|worker| worker.defer_result(job));
    }

    /// Changes the number of jobs at a time. Those that run continue.
    pub fn set_slots(&mut self, slots: u32) {
        self.change(|worker| worker.set_slots(slots));
    }

    /// Starts no more jobs, and cancels those that still run after the grace time.
    pub fn stop(&mut self) {
        let now = self.clock.now();
        self.change(|worker| worker.stop(now));
    }

    /// Like [`Jobs::stop`], without a grace time.
    pub fn stop_now(&mut self) {
        self.change(Worker::stop_now);
    }

    fn change(&mut self, change: impl FnOnce(&mut Worker)) {
        let slots = self.worker.slots();
        change(&mut self.worker);
        if let Source::Open { consumer, .. } = &self.source
            && self.worker.slots() != slots
        {
            consumer.set_job_slots(self.worker.slots());
        }
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// [`Jobs::next`], for callers that cannot hold a borrow while they wait. The other methods
    /// wake them.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<JobEvent> {
        self.waker = None;
        loop {
            self.take_news(context);
            if let Some((job, action)) = self.worker.poll(self.clock.now()) {
                match self.carry_out(job, action) {
                    Some(event) => return Poll::Ready(event),
                    None => continue,
                }
            }
            if let Poll::Ready(Some(settled)) = self.settling.poll_next_unpin(context) {
                if let JobEvent::Settled { job, .. } = &settled {
                    self.completing.remove(job);
                }
                return Poll::Ready(settled);
            }
            match self.poll_source(context) {
                Poll::Ready(Some(event)) => return Poll::Ready(event),
                Poll::Ready(None) => {}
                Poll::Pending if self.poll_timer(context).is_ready() => {}
                Poll::Pending => {
                    self.waker = Some(context.waker().clone());
                    return Poll::Pending;
                }
            }
        }
    }

    fn take_news(&mut self, context: &mut Context<'_>) {
        // A task that has used up its budget is refused what waits, and a job would be cancelled
        // although its lease is extended.
        let mut next = || match self.news.poll_recv(context) {
            Poll::Ready(news) => news,
            Poll::Pending => self.news.try_recv().ok(),
        };
        while let Some((job, news)) = next() {
            match news {
                JobNews::Lease(times) => self.worker.set_lease(job, times),
                JobNews::Start(is_granted) => self.worker.on_start_response(job, is_granted),
            }
        }
    }

    /// Returns the caller's part of `action`.
    fn carry_out(&mut self, job: JobId, action: Action) -> Option<JobEvent> {
        let message = &self.messages[&job];
        match action {
            Action::Start { deadline } => {
                let deadline = self.clock.at(deadline);
                return Some(JobEvent::Start { job, message: Arc::clone(message), deadline });
            }
            Action::MoveDeadline(at) => return Some(JobEvent::Deadline(job, self.clock.at(at))),
            Action::Cancel(cause) => return Some(JobEvent::Cancel(job, cause)),
            Action::Abandon => return Some(JobEvent::Abandon(job)),
            Action::Begin => {
                let channel = JobChannel { job, news: self.news_sender.clone() };
                message.follow_lease(Follower::Job(channel));
            }
            Action::RequestStart => message.request_start(),
            Action::GiveBack => {
                let (id, pending) = (message.id, message.settle(SettleAction::Release, ""));
                // It went back with the rest of its run.
                let is_back = |error| if error == Error::LeaseLost { Ok(()) } else { Err(error) };
                let ended = move |result: Result<(), Error>| JobEvent::Settled {
                    job,
                    id,
                    result: result.or_else(is_back),
                };
                self.settling.push(pending.map(ended).boxed());
                self.messages.remove(&job);
            }
            Action::Settle(Settlement { action, reason }) => {
                let id = message.id;
                let pending = message.settle(action, &reason);
                self.completing.extend(pending.is_completion().then_some(job));
                self.settling
                    .push(pending.map(move |result| JobEvent::Settled { job, id, result }).boxed());
                self.messages.remove(&job);
            }
        }
        None
    }

    /// Takes a message, or closes the consumer. `None`: something has changed, without an event.
    fn poll_source(&mut self, context: &mut Context<'_>) -> Poll<Option<JobEvent>> {
        match &mut self.source {
            Source::Open { .. } if self.worker.is_done() => {
                if let Source::Open { consumer, .. } =
                    std::mem::replace(&mut self.source, Source::Closed)
                {
                    // Closing bounds the wait for the settlements.
                    self.source = Source::Closing(consumer.close().boxed());
                }
            }
            Source::Open { consumer, is_exhausted } => {
                if *is_exhausted || !self.worker.wants_message(self.completing.len()) {
                    return Poll::Pending;
                }
                match ready!(consumer.poll_next_unpin(context)).unwrap_or(Err(Error::Closed)) {
                    Ok(message) => {
                        let job = self.worker.fetch(message.settler.start_within);
                        self.messages.insert(job, Arc::new(message));
                    }
                    Err(error @ Error::Open { .. }) => {
                        return Poll::Ready(Some(JobEvent::Skipped(error)));
                    }
                    Err(error) => {
                        *is_exhausted = true;
                        if !self.worker.is_stopping() {
                            self.result = Err(error);
                        }
                        self.stop();
                    }
                }
            }
            Source::Closing(closing) => {
                ready!(closing.poll_unpin(context));
                self.source = Source::Closed;
            }
            Source::Closed if self.settling.is_empty() => {
                return Poll::Ready(Some(JobEvent::Ended(self.result.clone())));
            }
            Source::Closed => return Poll::Pending,
        }
        Poll::Ready(None)
    }

    fn poll_timer(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(wake) = self.worker.next_wake() else { return Poll::Pending };
        let wake = self.clock.at(wake);
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(wake)));
        if wake < timer.deadline() || timer.is_elapsed() {
            timer.as_mut().reset(wake);
        }
        timer.as_mut().poll(context)
    }
}

impl fmt::Debug for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jobs").field("worker", &self.worker).finish_non_exhaustive()
    }
}
