//! Producers: messages, receipts, and the handle that a program publishes with.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use swarmmq_protocol::{error::Code, id::Address};
use tokio::{
    sync::{Mutex, MutexGuard, Semaphore, mpsc, oneshot},
    task::unconstrained,
    time::timeout_at,
};

use crate::{
    Error, Message, ProducerOptions, Receipt, SendError,
    clock::after,
    commands::{Command, Identity, Outgoing},
    handover::{Appender, Outcome},
    link::Link,
    parse_address, spans,
};

/// Upper limit for [`ProducerOptions::in_flight`].
const IN_FLIGHT_MAX: usize = 1 << 20;

/// One producer session, created with [`SwarmMq::producer`](crate::SwarmMq::producer). Messages of
/// one producer to one shard of an address keep their order.
///
/// The producer repeats unanswered messages with the same bytes. It repeats them at once after a
/// broken connection. After a transient refusal it waits with growing pauses, within a retry
/// budget.
///
/// **Clones** share the session and its in-flight limit. Create one producer, and clone it for each
/// task or request.
///
/// When the last clone is **dropped**, the session ends. Messages already handed over are still
/// sent, and their [`Pending`] reports the outcome. [`Producer::close`] waits for this.
///
/// ```
/// use swarmmq_client::{Message, ProducerOptions};
///
/// # swarmmq_testing::doctest(async |client| {
/// let producer = client.producer(ProducerOptions::default());
/// let clone = producer.clone();
/// let task = tokio::spawn(async move { clone.send(Message::new("shop.orders", "pears")).await });
/// let receipt = producer.send(Message::new("shop.orders", "apples")).await?;
/// assert_ne!(task.await??.id, receipt.id);
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Producer {
    session: Arc<Session>,
    /// See [`Producer::reveal_trace_context`].
    revealed: Vec<String>,
}

/// What the clones of a producer share.
#[derive(Debug)]
struct Session {
    commands: mpsc::UnboundedSender<Command>,
    number: u64,
    window: Arc<Semaphore>,
    /// Held until the handover. The window grants its permits in order too, but a later call could
    /// use its permit while an earlier one has not been polled yet.
    handover: Mutex<Option<OpenBatch>>,
    options: ProducerOptions,
}

/// The latest batch of a producer. The driver may have taken it.
#[derive(Debug)]
struct OpenBatch {
    address: Address,
    appender: Appender<Outgoing, Receipt>,
    /// Bytes of bodies that it still takes.
    free_bytes: usize,
}

/// Bytes of bodies after which a new batch begins.
const BATCH_BYTES: usize = 256 << 10;

impl Producer {
    pub(crate) fn new(
        commands: mpsc::UnboundedSender<Command>,
        mut options: ProducerOptions,
        named: Option<Identity>,
    ) -> Self {
        options.in_flight = options.in_flight.clamp(1, IN_FLIGHT_MAX);
        let number = u64::from_be_bytes(crate::random());
        let window = Arc::new(Semaphore::new(options.in_flight));
        // If the driver has ended, the first send reports it.
        let open = Command::OpenProducer { number, options: options.clone(), named };
        let _gone = commands.send(open).is_err();
        let session =
            Arc::new(Session { commands, number, window, handover: Mutex::new(None), options });
        Self { session, revealed: Vec::new() }
    }

    /// The way for its requests about jobs.
    pub(crate) fn link(&self) -> Link {
        Link { commands: self.session.commands.clone(), deadline: self.session.options.deadline }
    }

    /// Lets nodes read the trace context of messages to `address`, so that their spans link to the
    /// sender's and follow its sampling. They then also learn which messages belong to one trace.
    #[must_use]
    pub fn reveal_trace_context(mut self, address: impl Into<String>) -> Self {
        self.revealed.push(address.into());
        self
    }

    /// Publishes a message. Returns when the message is durable, when it has certainly failed, or
    /// at the deadline.
    ///
    /// * [`Error::Name`], [`Error::Seal`], [`Error::Failed`], [`Error::Closed`]: the message is not
    ///   stored and will not be.
    /// * [`Error::Unknown`]: the message may be stored. Sending the same [`Message`] again creates
    ///   a new message, so it could be stored twice.
    /// * Cancel safety: once handed over, a message is sent even if this future is dropped; only
    ///   the outcome is lost. While the call still waits for the in-flight limit, dropping it
    ///   discards the message.
    pub async fn send(&self, message: Message) -> Result<Receipt, SendError> {
        self.enqueue(message).await?.await
    }

    /// Hands a message over without waiting for its outcome, which the returned handle reports.
    /// More messages can be handed over meanwhile.
    ///
    /// * Waits while [`ProducerOptions::in_flight`] messages have no outcome, at most until the
    ///   deadline. Then it returns [`Error::Failed`] with code `deadline`, and nothing was sent.
    /// * The deadline starts with this call and includes the wait.
    /// * Calls hand over in the order of their first polls. So one that waits holds up the later
    ///   ones until it is polled again or dropped.
    /// * Cancel safe: a message is handed over when this returns, and not at all if the future is
    ///   dropped earlier.
    ///
    /// ```
    /// # use swarmmq_client::Message;
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// let mut pending = Vec::new();
    /// for number in 0..100 {
    ///     pending.push(producer.enqueue(Message::new("jobs", number.to_string())).await?);
    /// }
    /// for outcome in pending {
    ///     outcome.await?;
    /// }
    /// # Ok(()) });
    /// ```
    pub async fn enqueue(&self, message: Message) -> Result<Pending, SendError> {
        self.enqueue_within(message, Duration::MAX).await
    }

    /// The same with a deadline of at most `time`.
    pub(crate) async fn enqueue_within(
        &self,
        mut message: Message,
        time: Duration,
    ) -> Result<Pending, SendError> {
        let Session { handover, window, options, .. } = &*self.session;
        let free = handover.try_lock().ok();
        let latest = free.as_ref().and_then(|it| it.as_ref()).map(|open| &open.address);
        let address = match latest.filter(|it| it.as_str() == message.address) {
            Some(address) => address.clone(),
            None => sendable(&message.address)?,
        };
        let span = spans::send(&mut message);
        let context = spans::clear_context(
            &message.headers,
            self.revealed.contains(&message.address),
            message.is_traced,
        );
        let is_shorter = time < options.deadline;
        let mut until = is_shorter.then(|| after(time));
        let mut open = match free.filter(|_| window.try_acquire().map(|it| it.forget()).is_ok()) {
            Some(open) => open,
            None => {
                let until = *until.get_or_insert_with(|| after(options.deadline));
                self.wait_for_permit(until).await.inspect_err(|error| spans::fail(&span, error))?
            }
        };
        // Deadlines rise within a batch.
        open.take_if(|open| open.address != address || open.free_bytes == 0 || is_shorter);
        let outcome =
            self.session.append(&mut open, address, Outgoing { message, context, until })?;
        Ok(Pending { outcome, span })
    }

    /// The task that serves this producer.
    #[cfg(feature = "schedule")]
    pub(crate) fn commands(&self) -> &mpsc::UnboundedSender<Command> {
        &self.session.commands
    }

    /// The order that it demands of addresses.
    #[cfg(feature = "schedule")]
    pub(crate) fn order(&self) -> Option<crate::Order> {
        self.session.options.order
    }

    /// Takes a permit, which the driver gives back with the outcome.
    async fn wait_for_permit(
        &self,
        until: tokio::time::Instant,
    ) -> Result<MutexGuard<'_, Option<OpenBatch>>, SendError> {
        let Session { handover, window, .. } = &*self.session;
        // A task that has used up its budget would yield before it has a place in the line.
        let both = async { (unconstrained(handover.lock()).await, window.acquire().await) };
        match timeout_at(until, both).await {
            Ok((handover, permit)) => {
                permit.map_err(|_| Error::Closed)?.forget();
                Ok(handover)
            }
            Err(_) => Err(Error::Failed {
                code: Code::Deadline,
                message: format!(
                    "{} messages are in flight and none got an outcome in time; nothing was sent",
                    self.session.options.in_flight
                ),
            }),
        }
    }

    /// Waits until every message handed over before has an outcome, good or bad. Their handles
    /// report which. Takes at most until the last deadline. Messages handed over meanwhile wait
    /// until this returns.
    ///
    /// Cancel safe.
    pub async fn flush(&self) {
        let all = self.session.options.in_flight as u32;
        let _handover = self.session.handover.lock().await;
        // The semaphore is never closed. If it were, nothing would be in flight.
        let _permits = self.session.window.acquire_many(all).await;
    }

    /// Ends the session after all messages have an outcome. Takes at most the deadline, plus
    /// [`Options::close_timeout`](crate::Options::close_timeout) to notify the shards. Clones get
    /// [`Error::Closed`] from now on.
    ///
    /// Cancel safety: if this future is dropped, closing continues in the background.
    pub async fn close(self) {
        let (done, closed) = oneshot::channel();
        let close = Command::CloseProducer { number: self.session.number, done: Some(done) };
        if self.session.commands.send(close).is_ok() {
            // An error means that the whole client ended first.
            let _ended: Result<(), _> = closed.await;
        }
    }
}

pub(crate) fn sendable(text: &str) -> Result<Address, Error> {
    let error = || Error::Name { given: text.to_owned(), error: crate::NameError::Character('>') };
    Some(parse_address(text)?).filter(|address| !address.is_wildcard()).ok_or_else(error)
}

impl Session {
    /// Adds a message that has its permit to the `open` batch, or begins the next one.
    fn append(
        &self,
        open: &mut Option<OpenBatch>,
        address: Address,
        mut outgoing: Outgoing,
    ) -> Result<Outcome<Outgoing, Receipt>, Error> {
        let bytes = outgoing.message.body.len();
        if let Some(OpenBatch { appender, free_bytes, .. }) = open {
            *free_bytes = free_bytes.saturating_sub(bytes);
            match appender.append(outgoing, Vec::push) {
                Ok(outcome) => return Ok(outcome),
                Err(back) => outgoing = back,
            }
        }
        let (appender, replies, outcome) = Appender::begin(outgoing, Some(self.window.clone()));
        let free_bytes = BATCH_BYTES.saturating_sub(bytes);
        *open = Some(OpenBatch { address: address.clone(), appender, free_bytes });
        let submit = Command::Submit { producer: self.number, address, replies };
        self.commands.send(submit).map(|()| outcome).map_err(|_| Error::Closed)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // Closing twice is harmless, and a driver that has ended needs no notification.
        let _gone =
            self.commands.send(Command::CloseProducer { number: self.number, done: None }).is_err();
    }
}

/// The outcome of a message handed over with [`Producer::enqueue`]. Await it; it resolves like
/// [`Producer::send`].
///
/// Cancel safe: it can be awaited by reference, and again. **Dropped**, the message is still sent,
/// but its outcome is lost.
#[derive(Debug)]
#[must_use = "a message is known to be stored only when this was awaited"]
pub struct Pending {
    span: tracing::Span,
    outcome: Outcome<Outgoing, Receipt>,
}

impl Future for Pending {
    type Output = Result<Receipt, SendError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = std::task::ready!(self.outcome.poll(context));
        match &result {
            Ok(receipt) => spans::identify(&self.span, receipt.id, receipt.shard),
            Err(error) => spans::fail(&self.span, error),
        }
        Poll::Ready(result)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    fn producer(
        in_flight: usize,
        deadline: Duration,
    ) -> (Producer, mpsc::UnboundedReceiver<Command>) {
        let (commands, inbox) = mpsc::unbounded_channel();
        let options = ProducerOptions { in_flight, deadline, ..ProducerOptions::default() };
        (Producer::new(commands, options, None), inbox)
    }

    fn message() -> Message {
        Message::new("a.b", "x")
    }

    /// The first bytes of the messages that the driver has received. It drops them.
    fn handed(inbox: &mut mpsc::UnboundedReceiver<Command>) -> Vec<u8> {
        let commands = std::iter::from_fn(|| inbox.try_recv().ok());
        let messages = commands.flat_map(|command| match command {
            Command::Submit { mut replies, .. } => replies.take_items(),
            _ => Vec::new(),
        });
        messages.map(|it| it.message.body[0]).collect()
    }

    #[tokio::test]
    async fn a_message_beyond_the_in_flight_limit_fails_unsent_at_its_deadline() {
        let (producer, mut inbox) = producer(2, Duration::from_millis(20));
        let _first = producer.enqueue(message()).await.unwrap();
        let _second = producer.enqueue(message()).await.unwrap();
        let error = producer.enqueue(message()).await.unwrap_err();
        assert!(matches!(error, Error::Failed { code: Code::Deadline, .. }), "{error:?}");
        assert_eq!(handed(&mut inbox).len(), 2);
    }

    #[tokio::test]
    async fn an_outcome_frees_the_window_for_the_next_message() {
        let (producer, mut inbox) = producer(1, Duration::from_secs(10));
        let first = producer.enqueue(message()).await.unwrap();
        let mut next = Box::pin(producer.enqueue(message()));
        let mut context = Context::from_waker(Waker::noop());
        assert!(next.as_mut().poll(&mut context).is_pending());
        assert_eq!(handed(&mut inbox).len(), 1);
        assert!(first.await.is_err());
        drop(next.await.unwrap());
    }

    #[tokio::test]
    async fn messages_are_handed_over_in_the_order_of_their_calls_however_those_are_polled() {
        // Each digit polls one of three calls, or gives all messages in flight their outcomes.
        for schedule in 0..4_usize.pow(6) {
            let (producer, mut inbox) = producer(2, Duration::from_secs(10));
            let mut context = Context::from_waker(Waker::noop());
            let enqueue = |number: u8| producer.enqueue(Message::new("a", vec![number]));
            let mut calls = [0, 1, 2, 3, 4].map(|it| Some(Box::pin(unconstrained(enqueue(it)))));
            let (mut called, mut sent) = (Vec::new(), Vec::new());
            let digits = (0..6).map(|place| 2 + schedule / 4_usize.pow(place) % 4);
            for step in [0, 1].into_iter().chain(digits).chain((2..6).cycle().take(24)) {
                match calls.get_mut(step) {
                    None => sent.extend(handed(&mut inbox)),
                    Some(call) => {
                        called.extend((!called.contains(&(step as u8))).then_some(step as u8));
                        call.take_if(|call| call.as_mut().poll(&mut context).is_ready());
                    }
                }
            }
            assert_eq!(sent, called, "schedule {schedule}");
        }
    }

    #[tokio::test]
    async fn flush_waits_for_every_outcome() {
        let (producer, mut inbox) = producer(3, Duration::from_secs(10));
        producer.flush().await;
        drop(producer.enqueue(message()).await.unwrap());
        let mut flush = Box::pin(producer.flush());
        let mut context = Context::from_waker(Waker::noop());
        assert!(flush.as_mut().poll(&mut context).is_pending());
        drop(handed(&mut inbox));
        flush.await;
    }

    #[tokio::test]
    async fn a_message_is_unknown_if_the_client_vanishes_after_the_handover() {
        let (producer, mut inbox) = producer(3, Duration::from_secs(10));
        let pending = producer.enqueue(message()).await.unwrap();
        drop(handed(&mut inbox));
        assert!(matches!(pending.await, Err(Error::Unknown { .. })));
        drop(inbox);
        assert_eq!(producer.enqueue(message()).await.unwrap_err(), Error::Closed);
    }

    #[tokio::test]
    async fn an_invalid_address_is_refused_before_the_handover() {
        let (producer, mut inbox) = producer(3, Duration::from_secs(10));
        let error = producer.send(Message::new("a..b", "x")).await.unwrap_err();
        assert_eq!(error.code(), "invalid_name");
        assert!(handed(&mut inbox).is_empty());
    }
}
