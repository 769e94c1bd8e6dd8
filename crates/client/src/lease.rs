//! Follows the lease of a received message, so that a program can stop work that is no longer its
//! own.

use std::time::Duration;

use tokio::{sync::watch, time::Instant};

/// A worker cancels a job when its lease has no more than its duration divided by this left. The
/// client requests an extension when a third or more is left.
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
///     () = long_work() => received.ack().await?,
///     () = lease.lost() => received.release().await?,
/// }
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Lease {
    /// The driver drops the sender when the lease has ended.
    pub(crate) end: watch::Receiver<Instant>,
}

impl Lease {
    /// A lease that has ended.
    pub(crate) fn ended() -> Self {
        Self { end: watch::channel(Instant::now()).1 }
    }

    /// When the lease ends unless the cluster confirms an extension, by this machine's monotonic
    /// clock. `None`: it has ended, or the message is settled.
    ///
    /// The cluster may end it sooner: at `consumer.lease_max`, when the group is removed or moved,
    /// when it rejects this client, or after the connection has closed.
    pub fn end(&self) -> Option<Instant> {
        self.end.has_changed().ok().map(|_| *self.end.borrow())
    }

    /// Waits until [`Lease::end`] changes. Returns at once if the lease has ended. Cancel safe.
    pub async fn changed(&mut self) {
        let _has_ended = self.end.changed().await.is_err();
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
