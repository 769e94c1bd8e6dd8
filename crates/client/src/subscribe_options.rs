//! The options of a consumer.

use std::time::Duration;

use swarmmq_admin::group::Lifetime;
use swarmmq_protocol::frame::StartAt;

use crate::options::setters;
#[cfg(doc)]
use crate::{Consumer, Error, Received};

/// What happens to a message that cannot be decrypted, after the program got the error.
///
/// One whose key has not arrived is no error: it comes again until it has.
/// [`KeyringState::missing`](crate::KeyringState::missing) lists such keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Unopened {
    /// The message becomes a dead letter with the error as reason. The group never gets it again.
    ///
    /// A message of another address is treated as with [`Unopened::Retry`], because the fault is
    /// the node's and not the message's.
    #[default]
    DeadLetter,
    /// The delivery counts as a failed attempt. The message comes again after the usual back-off (1
    /// s, doubling to 60 s). After the usual number of
    /// attempts (10) it becomes a dead letter.
    Retry,
}

/// How a consumer joins a group. Each field has a method of the same name that sets it.
///
/// ```
/// use swarmmq_client::{StartAt, SubscribeOptions};
///
/// # swarmmq_testing::doctest(async |client| {
/// let options = SubscribeOptions::default().group("billing").start(StartAt::Oldest);
/// let consumer = client.subscribe("shop.orders", options).await?;
/// # Ok(()) });
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscribeOptions {
    /// Name of the group, by default that of [`SubscribeOptions::default_group`]. Every group gets
    /// all messages of an address; the consumers of one group share them.
    pub group: String,
    /// Whether a missing group is created, with its address. Default true. If false, joining fails
    /// with code `group_removed` or `address_removed` instead. A wildcard that has the group still
    /// gives it to the addresses below it.
    pub create: bool,
    /// Where a new group starts; `None` for an existing group. By default the first group of an
    /// address starts at the oldest message, later groups start at the end. The groups of wildcards
    /// do not count as first, nor does a temporary group for one that lasts.
    pub start: Option<StartAt>,
    /// When a new group is removed automatically. By default never: the group keeps messages until
    /// it is removed.
    ///
    /// Use [`Lifetime::Temporary`] for a short inspection, and [`Lifetime::Idle`] for consumers
    /// that may not come back. For an existing group the value must match the group's.
    pub lifetime: Lifetime,
    /// Allows a temporary group to be the first of an address that stores messages. They are then
    /// gone for later groups, whether it reads or skips them. Default false: joining fails with
    /// [`Error::WouldDiscard`], unless `start` is [`StartAt::Oldest`].
    pub discard: bool,
    /// Whether a message that a crashed consumer had worked on is handed out alone: after all
    /// earlier ones are settled, and before any later one. Then only a message that crashes its
    /// process becomes a dead letter, not those that ran beside it. Default false, because a
    /// program that collects several messages before it settles one would wait for ever.
    /// [`Consumer::run`] always isolates suspects.
    pub isolate_suspects: bool,
    /// Whether a [`Received`] that is dropped without a settlement counts as a failed attempt and
    /// is retried. Default true.
    ///
    /// If false, the message stays leased until the consumer closes, which releases it. This suits
    /// a program that drops messages only when it stops.
    pub retry_dropped: bool,
    /// Largest number of messages held at a time: delivered and not settled. Default 256. With 1,
    /// the next message comes only after the previous settlement is committed.
    pub credit_messages: u32,
    /// Number of messages fetched before the program asks for them.
    ///
    /// `None` (default) adapts to the program's pace, up to [`SubscribeOptions::credit_messages`].
    /// A program with long jobs gets one message at a time, and the group's other consumers get the
    /// rest. `Some(0)` always fetches one at a time, even for a fast program that works on many
    /// messages at once. With any number, [`Consumer::run`] fetches one for each free job slot, and
    /// no run of short jobs. For several addresses it counts for all of them together.
    pub prefetch: Option<u32>,
    /// Largest number of encrypted bytes held at a time. Default 8 MiB. The last message may exceed
    /// the limit.
    pub credit_bytes: u64,
    /// Timeout for joining and for each settlement. Default 30 s.
    pub deadline: Duration,
    /// What happens to messages that cannot be decrypted.
    pub unopened: Unopened,
}

impl Default for SubscribeOptions {
    fn default() -> Self {
        Self {
            group: Self::default_group(Lifetime::Permanent).into(),
            create: true,
            start: None,
            lifetime: Lifetime::Permanent,
            discard: false,
            isolate_suspects: false,
            retry_dropped: true,
            credit_messages: 256,
            prefetch: None,
            credit_bytes: 8 << 20,
            deadline: Duration::from_secs(30),
            unopened: Unopened::default(),
        }
    }
}

impl SubscribeOptions {
    /// The group of a consumer that names none: `default`, or `temporary` for that lifetime.
    /// Otherwise a worker could join the group of a short inspection, which ends with its messages.
    pub fn default_group(lifetime: Lifetime) -> &'static str {
        if lifetime == Lifetime::Temporary { "temporary" } else { "default" }
    }

    /// Sets the field `lifetime`, and with it the name of the group if that is still the default.
    #[must_use]
    pub fn lifetime(mut self, lifetime: Lifetime) -> Self {
        if self.group == Self::default_group(self.lifetime) {
            self.group = Self::default_group(lifetime).into();
        }
        Self { lifetime, ..self }
    }

    setters! {
        group: into String,
        create: bool,
        start: into Option<StartAt>,
        discard: bool,
        isolate_suspects: bool,
        retry_dropped: bool,
        credit_messages: u32,
        prefetch: into Option<u32>,
        credit_bytes: u64,
        deadline: Duration,
        unopened: Unopened,
    }
}
