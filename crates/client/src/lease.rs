//! Follows the lease of a received message, so that a program can stop work that is no longer its
//! own.

use std::{
    future::{pending, poll_fn},
    pin::pin,
    task::Poll,
};

use tokio::{sync::watch, time::Instant};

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
///     () = long_work() => received.ack().await?,
///     () = lease.ending() => received.release().await?,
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
    /// or when it rejects this client.
    pub fn end(&self) -> Option<Instant> {
        Some(self.times()?.end)
    }

    /// Until when work on the message may run: a tenth of the lease before its end, and at most
    /// 2 s. With a node of release 0.2, at most 1.8 s after the latest extension. `None`: that time
    /// is over, or the lease has ended.
    pub fn certain_until(&self) -> Option<Instant> {
        Some(self.times()?.certain_until).filter(|until| *until > Instant::now())
    }

    /// Waits until [`Lease::end`] or [`Lease::certain_until`] gets a new time, or the lease ends.
    /// Returns at once if it has ended. Cancel safe.
    pub async fn changed(&mut self) {
        let _has_ended = self.times.changed().await.is_err();
    }

    /// Polls `work` only while the lease is [certain](Lease::certain_until), so that it does not
    /// run beside the next consumer of the message. It never returns once the lease has ended, so
    /// wait for [`Lease::lost`] too. Tasks and threads that `work` has started continue.
    pub async fn while_certain<F: Future>(mut self, work: F) -> F::Output {
        let mut work = pin!(work);
        while self.end().is_some() {
            let step = poll_fn(|context| match self.certain_until() {
                Some(_) => work.as_mut().poll(context).map(Some),
                None => Poll::Ready(None),
            });
            if let Some(output) = step.await {
                return output;
            }
            self.changed().await;
        }
        pending().await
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

    /// Like [`Lease::lost`], but returns as soon as the lease is not
    /// [certain](Lease::certain_until), which leaves time to stop the work. Cancel safe.
    pub async fn ending(&mut self) {
        while let Some(until) = self.certain_until() {
            let _ran_out = tokio::time::timeout_at(until, self.changed()).await.is_err();
        }
    }
}
