//! Follows the lease of a received message, so that a program can stop work that is no longer its
//! own, and suspend work that may not be.
//!
//! Source: the jeopardy of a session in "The Chubby lock service", Burrows, OSDI 2006.

use std::{
    future::{pending, poll_fn},
    pin::pin,
    task::Poll,
    time::Duration,
};

use tokio::{sync::watch, time::Instant};

/// A worker cancels a job when its lease has no more than its duration divided by this left. The
/// client requests an extension twice a second.
const MARGIN_SHARE: u32 = 10;
/// Upper limit of that margin.
const MARGIN_MAX: Duration = Duration::from_secs(2);

/// The lease of one message, from [`Received::lease`](crate::Received::lease).
///
/// ```
/// # swarmmq_testing::doctest(async |client| {
/// # client.producer(Default::default()).send(swarmmq_client::Message::new("jobs", "")).await?;
/// # let mut consumer = client.subscribe("jobs", Default::default()).await?;
/// # let received = consumer.next().await.unwrap()?;
/// # async fn long_work() {}
/// let mut lease = received.lease().await;
/// tokio::select! {
///     () = lease.clone().while_certain(long_work()) => received.ack().await?,
///     () = lease.lost() => received.release().await?,
/// }
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Lease {
    /// The driver drops the sender when the lease has ended.
    pub(crate) times: watch::Receiver<Times>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Times {
    pub(crate) certain_until: Instant,
    pub(crate) end: Instant,
}

impl Lease {
    /// A lease that has ended.
    pub(crate) fn ended() -> Self {
        let now = Instant::now();
        Self { times: watch::channel(Times { certain_until: now, end: now }).1 }
    }

    fn times(&self) -> Option<Times> {
        self.times.has_changed().ok().map(|_| *self.times.borrow())
    }

    /// When the lease ends unless the cluster confirms an extension, by this machine's monotonic
    /// clock. `None`: it has ended, or the message is settled.
    ///
    /// The cluster may end it sooner: at `consumer.lease_max`, when the group is removed or moved,
    /// when it rejects this client, or after the connection has closed.
    pub fn end(&self) -> Option<Instant> {
        Some(self.times()?.end)
    }

    /// Until when no closed connection can give the message to another consumer: 1.8 s from the
    /// cluster's latest confirmation, which the client requests twice a second. `None`: that time
    /// is over, or the lease has ended.
    pub fn certain_until(&self) -> Option<Instant> {
        Some(self.times()?.certain_until).filter(|until| *until > Instant::now())
    }

    /// Waits until [`Lease::end`] or [`Lease::certain_until`] gets a new time, or the lease ends.
    /// Returns at once if it has ended. Cancel safe.
    pub async fn changed(&mut self) {
        let _has_ended = self.times.changed().await.is_err();
    }

    /// Waits until the lease is certain, and returns [`Lease::certain_until`]. Never returns once
    /// it has ended, so wait for [`Lease::ending`] too. Cancel safe.
    pub async fn certain(&mut self) -> Instant {
        loop {
            match (self.certain_until(), self.end()) {
                (Some(until), _) => return until,
                (None, Some(_)) => self.changed().await,
                (None, None) => pending().await,
            }
        }
    }

    /// Polls `work` only while the lease is [certain](Lease::certain), so that it does not run
    /// beside the next consumer of the message. Tasks and threads that it has started continue.
    pub async fn while_certain<F: Future>(mut self, work: F) -> F::Output {
        let mut work = pin!(work);
        loop {
            let step = poll_fn(|context| match self.certain_until() {
                Some(_) => work.as_mut().poll(context).map(Some),
                None => Poll::Ready(None),
            });
            if let Some(output) = step.await {
                return output;
            }
            self.certain().await;
        }
    }

    /// Waits until the lease has been [certain](Lease::certain) for `duration` in all. It is the
    /// timeout for work that is suspended otherwise.
    pub async fn certain_for(mut self, mut duration: Duration) {
        while !duration.is_zero() {
            let part = duration.min(self.certain().await.saturating_duration_since(Instant::now()));
            tokio::time::sleep(part).await;
            duration -= part;
        }
    }

    /// Waits until the lease has ended, or has run out without a confirmed extension. The second
    /// needs no connection. Cancel safe.
    ///
    /// Another consumer may have the message then. Stop working on it, and
    /// [`release`](crate::Received::release) it in case the cluster still counts it as yours.
    pub async fn lost(&mut self) {
        while let Some(end) = self.end().filter(|end| *end > Instant::now()) {
            let _ran_out = tokio::time::timeout_at(end, self.changed()).await.is_err();
        }
    }

    /// Like [`Lease::lost`], but returns shortly before the lease runs out. The cluster began to
    /// count earlier than this client, by the time that its response took.
    ///
    /// The margin is a tenth of the time that is left at this call, and at most 2 s. Cancel safe.
    pub async fn ending(&mut self) {
        let Some(end) = self.end() else { return };
        let margin = (end.saturating_duration_since(Instant::now()) / MARGIN_SHARE).min(MARGIN_MAX);
        while let Some(end) = self.end()
            && tokio::time::timeout_at(end - margin, self.changed()).await.is_ok()
        {}
    }
}
