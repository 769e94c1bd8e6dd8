//! Consumers: joining a group, and receiving messages with their leases.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_core::Stream;
use swarmmq_protocol::{
    frame::SettleAction,
    id::{Address, GroupName},
};
use swarmmq_seal::OpenError;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

#[cfg(doc)]
use crate::SwarmMq;
use crate::{
    DeathToken, Error, Received, SubscribeOptions, Unopened,
    clock::{Clock, after},
    commands::{Command, Handed, OUTBOX_MESSAGES, Settlement, Subscription},
    link::Link,
    outbox::TakenCounter,
    parse_group,
    received::{Settlements, Settler},
};

/// Number of messages taken from the outbox before the driver is notified of free space. Half of
/// the outbox, so that neither side waits for the other while messages flow.
const TAKEN_MESSAGES: u32 = OUTBOX_MESSAGES / 2;

/// The reason stored with the dead letter.
fn why_unopened(error: &OpenError) -> String {
    match error {
        OpenError::Forged => "undecryptable: the seal does not match".into(),
        other => format!("undecryptable: {other}"),
    }
}

/// One consumer of a group, created with [`SwarmMq::subscribe`].
///
/// Most programs hand it to [`Consumer::run`]. For full control, call [`Consumer::next`] or use it
/// as a [`Stream`]:
///
/// ```
/// use futures_util::StreamExt;
/// # use swarmmq_client::{Message, SubscribeOptions};
///
/// # swarmmq_testing::doctest(async |client| {
/// # let producer = client.producer(Default::default());
/// # for body in ["a", "b", "c"] { producer.send(Message::new("shop.orders", body)).await?; }
/// let consumer = client.subscribe("shop.orders", SubscribeOptions::default()).await?;
/// let mut batches = consumer.chunks(3);
/// for received in batches.next().await.unwrap_or_default() {
///     received?.ack().await?;
/// }
/// # Ok(()) });
/// ```
///
/// The client extends the leases of held messages in the background, for at most 12 hours from
/// their delivery (setting `consumer.lease_max`). After a reconnect it reclaims the messages that
/// it holds, so that no message is delivered twice.
///
/// A message is **begun** when [`Consumer::next`] or [`Consumer::try_next`] returns it. If the
/// process ends without settling a begun message, this counts as a failed attempt. Messages that
/// were only fetched ahead go to other consumers unchanged, oldest first.
///
/// **Dropped**, the consumer leaves its group in the background. Unsettled messages are released at
/// once and do not count as failed attempts. [`Consumer::close`] waits for this.
#[derive(Debug)]
pub struct Consumer {
    group: GroupName,
    commands: mpsc::UnboundedSender<Command>,
    number: u64,
    death_token: DeathToken,
    /// That of the driver, once it has joined.
    pub(crate) clock: Clock,
    /// Bounded by [`OUTBOX_MESSAGES`]. Further deliveries wait in the session, bounded by the
    /// credit.
    inbox: mpsc::UnboundedReceiver<Vec<Handed>>,
    /// What is left of the latest list from the inbox.
    arrived: Arrived,
    settlements: Arc<Settlements>,
    taken_counter: Arc<TakenCounter>,
    end: oneshot::Receiver<Error>,
    /// The driver knows that the program waits for a message.
    waits: bool,
    taken: u32,
    unopened: Unopened,
    retries_dropped: bool,
    /// Looks for new addresses below its wildcards, until this is dropped.
    watching: JoinSet<()>,
}

/// Decrypted messages, which stay out of logs.
struct Arrived(std::vec::IntoIter<Handed>);

impl std::fmt::Debug for Arrived {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} messages", self.0.len())
    }
}

impl Consumer {
    pub(crate) async fn join(
        commands: mpsc::UnboundedSender<Command>,
        (named, matched): (Vec<Address>, Vec<Address>),
        options: SubscribeOptions,
        death_token: DeathToken,
    ) -> Result<Self, Error> {
        let group = parse_group(&options.group)?;
        let number = u64::from_be_bytes(crate::random());
        let (outbox, inbox) = mpsc::unbounded_channel();
        let (why, end) = oneshot::channel();
        let (reply, joined) = oneshot::channel();
        let until = after(options.deadline);
        let link = Link { commands: commands.clone(), deadline: options.deadline };
        let (unopened, retries_dropped) = (options.unopened, options.retry_dropped);
        let taken_counter = Arc::new(TakenCounter::default());
        let subscription = Subscription {
            number,
            id: death_token.consumer,
            named,
            matched,
            group: group.clone(),
            options,
            until,
            outbox,
            taken_counter: Arc::clone(&taken_counter),
            end: why,
            joined: reply,
        };
        commands.send(Command::OpenConsumer(Box::new(subscription))).map_err(|_| Error::Closed)?;
        // The consumer exists before the wait. If this future is dropped, the consumer is dropped
        // too and leaves the group.
        let mut consumer = Self {
            settlements: Settlements::new(link, number, group.clone()),
            group,
            clock: Clock::start(),
            arrived: Arrived(Vec::new().into_iter()),
            commands,
            number,
            death_token,
            inbox,
            taken_counter,
            end,
            waits: false,
            taken: 0,
            unopened,
            retries_dropped,
            watching: JoinSet::new(),
        };
        consumer.clock = joined.await.unwrap_or(Err(Error::Closed))?;
        Ok(consumer)
    }

    /// The token with which a supervisor can [report the death](SwarmMq::report_death) of this
    /// consumer.
    pub fn death_token(&self) -> DeathToken {
        self.death_token
    }

    /// Runs what `watcher` makes of the number of this consumer, until the consumer is dropped.
    pub(crate) fn watch<F>(&mut self, watcher: impl FnOnce(u64) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.watching.spawn(watcher(self.number));
    }

    /// Returns the next message, decrypted. `None`: the consumer has ended, because the client was
    /// closed.
    ///
    /// * Waits without a deadline. The client reconnects meanwhile if the node fails.
    /// * [`Error::Open`]: a message cannot be decrypted. [`SubscribeOptions::unopened`] decides
    ///   what happens to it. The consumer continues with the next message.
    /// * [`Error::Failed`]: the cluster ended the subscription, for instance because the group was
    ///   removed. The next call returns `None`.
    /// * Cancel safe: no message is lost if this future is dropped.
    pub async fn next(&mut self) -> Option<Result<Received, Error>> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the next message if one is already fetched. Otherwise it returns `None` and makes
    /// the client fetch one.
    pub fn try_next(&mut self) -> Option<Result<Received, Error>> {
        loop {
            if let Some(next) = self.next_arrived() {
                return Some(next);
            }
            let Ok(more) = self.inbox.try_recv() else {
                self.wait();
                return None;
            };
            self.arrived.0 = more.into_iter();
        }
    }

    /// For a framework with a worker of its own: from now on, fetches one message for each of
    /// `slots` that has no unsettled message, and isolates suspects. With 0 it fetches no more.
    ///
    /// A message is then begun only with [`Received::lease`]. Until then it counts no failed
    /// attempt if the process dies. [`Consumer::run`] and [`Consumer::jobs`] do all this.
    pub fn set_job_slots(&self, slots: u32) {
        // If the driver has ended, no more messages come.
        let _gone = self.commands.send(Command::JobSlots { number: self.number, slots }).is_err();
    }

    pub(crate) fn allow_runs(&self) {
        // If the driver has ended, no more messages come.
        let _gone = self.commands.send(Command::AllowRuns(self.number)).is_err();
    }

    /// Notifies the driver that the program waits, so that it fetches a message.
    fn wait(&mut self) {
        if !std::mem::replace(&mut self.waits, true) {
            // If the driver has ended, no more messages come.
            let _gone = self.commands.send(Command::Wait(self.number)).is_err();
        }
    }

    /// The next of the messages that have left the inbox, apart from those that have to go back.
    #[inline]
    fn next_arrived(&mut self) -> Option<Result<Received, Error>> {
        loop {
            let handed = self.arrived.0.next()?;
            self.count_taken();
            let goes_back = |(handout, key)| self.settlements.return_if_follower(handout, key);
            if !handed.ordered().is_some_and(goes_back) {
                return Some(self.take(handed));
            }
        }
    }

    fn count_taken(&mut self) {
        self.waits = false;
        self.taken += 1;
        if self.taken_counter.take() || self.taken == TAKEN_MESSAGES {
            self.taken = 0;
            // If the driver has ended, no more messages come.
            let _gone = self.commands.send(Command::Taken).is_err();
        }
    }

    fn take(&mut self, handed: Handed) -> Result<Received, Error> {
        match handed {
            Handed::Message { message, failures, start_within, handout, key } => {
                let mut settler =
                    Settler::new(self.settlements.clone(), handout, self.retries_dropped);
                settler.start_within = start_within;
                settler.key = key;
                Ok(Received::new(message, failures, settler, &self.group))
            }
            Handed::Unopened { id, delivery, error, key } => {
                // The settlement happens only when the program gets the error. Otherwise a wrong
                // key could dead-letter a whole backlog before an operator notices.
                let reason = why_unopened(&error);
                let action = match self.unopened {
                    Unopened::DeadLetter if error != OpenError::Misplaced => {
                        SettleAction::DeadLetter
                    }
                    Unopened::DeadLetter | Unopened::Retry => SettleAction::Nack { delay: None },
                };
                // The result is ignored: if the settlement fails, the message comes again.
                drop(self.settlements.add(Settlement { handout: delivery, action, reason }, key));
                Err(Error::Open { id: id.to_string(), error })
            }
        }
    }

    /// Releases all unsettled messages and leaves the group. Waits for pending settlements.
    ///
    /// Takes at most [`Options::close_timeout`](crate::Options::close_timeout), and 5 s more for
    /// acknowledgements with follow-ups. If the node is down, messages that were not released by
    /// then become available when their leases expire.
    /// Cancel safety: if this future is dropped, closing continues in the background.
    pub async fn close(self) {
        self.settlements.completer.close().await;
        let (done, closed) = oneshot::channel();
        if self
            .commands
            .send(Command::CloseConsumer { number: self.number, done: Some(done) })
            .is_ok()
        {
            // An error means that the whole client ended first.
            let _ended: Result<(), _> = closed.await;
        }
    }
}

/// Yields what [`Consumer::next`] returns.
impl Stream for Consumer {
    type Item = Result<Received, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // A task that always finds a message still has to let others run.
        let budget = std::task::ready!(tokio::task::coop::poll_proceed(context));
        loop {
            if let Some(next) = self.next_arrived() {
                budget.made_progress();
                return Poll::Ready(Some(next));
            }
            match self.inbox.poll_recv(context) {
                Poll::Ready(Some(more)) => self.arrived.0 = more.into_iter(),
                Poll::Ready(None) => return Poll::Ready(self.end.try_recv().ok().map(Err)),
                Poll::Pending => {
                    self.wait();
                    return Poll::Pending;
                }
            }
        }
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        // Closing twice is harmless, and a driver that has ended needs no notification.
        let _gone =
            self.commands.send(Command::CloseConsumer { number: self.number, done: None }).is_err();
    }
}
