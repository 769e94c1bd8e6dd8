//! Messages as plain values: one to publish, its receipt, and those that were read or pulled.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use swarmmq_admin::transfer::UNTIL_ACTIVATED;
use swarmmq_protocol::{
    delivery::{DeliveryOptions, Due, Priority},
    envelope::Row,
    frame::LeaseReceipt,
    id::{Address, MessageId, Offset, ShardId},
    job::{JobOptions, Membership, keep_seconds},
    position::Position,
    time::WallTime,
};

use swarmmq_seal::{Opened, Origin};
use swarmmq_session::consumer::DeliveryId;

#[cfg(doc)]
use crate::Puller;
use crate::hidden::{Hidden, HiddenHeaders};

/// A message to publish.
///
/// The client encrypts key, headers and body. Nodes see the address, the length, the time, a keyed
/// hash of the key, and delay, time to live and priority.
///
/// ```
/// use swarmmq_client::Message;
///
/// let message = Message::new("shop.orders", "two apples").key("anna").header("source", "till-2");
/// assert_eq!(message.body, "two apples");
/// ```
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message {
    /// Destination, for example `shop.orders`.
    pub address: String,
    /// Messages with the same key keep their order, unless the address has order `none`. At most
    /// 256 bytes.
    pub key: Option<Bytes>,
    /// User headers, encrypted together with the body. At most 32, in total at most 8 KiB.
    pub headers: Vec<(String, Bytes)>,
    /// Payload. Together with the headers at most 1 MiB.
    pub body: Bytes,
    /// See [`Message::dedup_key`]. 1 to 256 bytes.
    pub dedup_key: Option<Bytes>,
    /// See [`Message::traced`].
    pub is_traced: bool,
    /// See [`Message::delay`], [`Message::at`], [`Message::ttl`] and [`Message::priority`].
    pub delivery: DeliveryOptions,
    /// What it is a copy of. Its deduplication key then never comes with another key.
    pub(crate) origin: Option<Box<Origin>>,
    /// The batch that counts it. The one in `delivery` is ignored: that may be copied from a job.
    pub(crate) membership: Option<Box<Membership>>,
}

impl Message {
    /// A message without key and headers.
    pub fn new(address: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Self {
            address: address.into(),
            key: None,
            headers: Vec::new(),
            body: body.into(),
            dedup_key: None,
            is_traced: false,
            delivery: DeliveryOptions::default(),
            origin: None,
            membership: None,
        }
    }

    /// Sets the message key.
    #[must_use]
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets a deduplication key: the name that the application gives the message.
    ///
    /// The name is taken while the message is stored, and then for the deduplication window of the
    /// address, by default 24 hours. Sending another message with it, from whichever process,
    /// stores nothing and returns the id of the first. A cancellation frees it.
    ///
    /// This makes an outbox safe. A process that crashed after sending, but before recording that,
    /// can send again without storing the message twice. It must be unique in the whole address,
    /// also across keys. An address with [several shards](crate::AddressOptions::shards) could not
    /// check that, so there a message with both fails with code `order_conflict`.
    /// Nodes see only a keyed hash.
    ///
    /// ```
    /// # use swarmmq_client::Message;
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// let order = Message::new("shop.orders", "two apples").dedup_key("order-4711");
    /// let (first, second) = (producer.send(order.clone()).await?, producer.send(order).await?);
    /// assert_eq!((second.id, second.deduplicated), (first.id, true));
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn dedup_key(mut self, dedup_key: impl Into<Bytes>) -> Self {
        self.dedup_key = Some(dedup_key.into());
        self
    }

    /// Lets the message take the place of the one that has its [name](Message::dedup_key), in one
    /// step. If the name is free, it is sent as usual. Otherwise nothing changes if it fails:
    ///
    /// * with code `too_late`, if a group has ever leased the other message, or that has gone,
    ///   unless it is [unique](Message::unique) or its address has no deduplication window;
    /// * with code `not_allowed`, if another principal has sent that, and this one is no `admin`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use swarmmq_client::Message;
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// let reminder = |days: u64| {
    ///     Message::new("mail", "pay").dedup_key("bill-7").delay(Duration::from_secs(days * 86_400))
    /// };
    /// let first = producer.send(reminder(1)).await?;
    /// producer.send(reminder(2).replace()).await?;
    /// assert_eq!(client.find_message(first.id).await?, None);
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn replace(mut self) -> Self {
        self.delivery.replaces = true;
        self
    }

    /// Takes its [name](Message::dedup_key) for exactly this time from when it is stored, at most
    /// 30 days. Neither the window of the address nor a cancellation changes that.
    #[must_use]
    pub fn dedup_for(mut self, time: Duration) -> Self {
        self.delivery.dedup_for = Some(time);
        self
    }

    /// For `restore` and `load`: marks it as a copy. Its deduplication key must name the copied
    /// message.
    #[doc(hidden)]
    #[must_use]
    pub fn copy_of(self, origin: Origin) -> Self {
        Self { origin: Some(Box::new(origin)), ..self }
    }

    /// Whether its key and its deduplication key could each demand another shard.
    pub(crate) fn needs_one_shard(&self) -> bool {
        self.key.is_some() && self.dedup_key.is_some() && self.origin.is_none()
    }

    /// Delivers the message no earlier than `delay` after it is stored; at most 366 days. It then
    /// joins the order of its address at the tail. Zero overrules the default delay of the address.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use swarmmq_client::Message;
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// let reminder = Message::new("mail", "later").delay(Duration::from_millis(500));
    /// producer.send(reminder).await?;
    /// producer.send(Message::new("mail", "now")).await?;
    /// let mut consumer = client.subscribe("mail", Default::default()).await?;
    /// for expected in ["now", "later"] {
    ///     let received = consumer.next().await.unwrap()?;
    ///     assert_eq!(received.body, expected);
    ///     received.ack().await?;
    /// }
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn delay(mut self, delay: Duration) -> Self {
        self.delivery.due = Some(Due::After(delay));
        self
    }

    /// Like [`Message::delay`], until this time of the cluster's clock. A past time: at once.
    #[must_use]
    pub fn at(mut self, time: WallTime) -> Self {
        self.delivery.due = Some(Due::At(time));
        self
    }

    /// Lets the message expire `ttl` after it is stored. No delivery begins after that. It must be
    /// longer than the delay.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.delivery.ttl = Some(ttl);
        self
    }

    /// Sets the priority, for an address of order `key` or `none`. It never reorders one key of
    /// order `key`.
    #[must_use]
    pub fn priority(mut self, priority: Priority) -> Self {
        self.delivery.priority = priority;
        self
    }

    /// Gives the job a [record](crate::SwarmMq::job), which stays for this time after its end: in
    /// whole seconds, and at most 366 days. Without one its result is dropped.
    #[must_use]
    pub fn keep(mut self, time: Duration) -> Self {
        self.delivery.job.keep_s = keep_seconds(time);
        self
    }

    /// Lets its [name](Message::dedup_key) mean "one waiting at a time". While a message with that
    /// name waits for its first delivery, this one is a duplicate, or [replaces](Message::replace)
    /// it. Otherwise it is stored, and is delivered after the other has ended.
    #[must_use]
    pub fn unique(mut self) -> Self {
        self.delivery.job.is_unique = true;
        self
    }

    /// Makes it a dead letter after this many failed attempts, at most 1,000, in place of those of
    /// its address. 0 leaves it to the address.
    #[must_use]
    pub fn attempts(mut self, count: u32) -> Self {
        self.delivery.job.attempts_max = count;
        self
    }

    /// Sets the pause after its first failure. That doubles with each further one, up to `longest`
    /// or else to the longest pause of its address. Both are at most 7 days.
    #[must_use]
    pub fn backoff(mut self, first: Duration, longest: Option<Duration>) -> Self {
        fn millis(time: Duration) -> u32 {
            u32::try_from(time.as_millis()).unwrap_or(u32::MAX).max(1)
        }
        self.delivery.job.backoff_first_ms = millis(first);
        self.delivery.job.backoff_max_ms = longest.map_or(0, millis);
        self
    }

    /// The options that it is sealed with.
    #[inline]
    pub(crate) fn options(&self) -> DeliveryOptions {
        let batch = self.membership.as_deref().copied();
        DeliveryOptions {
            job: JobOptions { batch, ..self.delivery.job.for_copy() },
            ..self.delivery
        }
    }

    /// Asks the nodes to record each step of this message, for `swarmmq trace`.
    #[must_use]
    pub fn traced(mut self) -> Self {
        self.is_traced = true;
        self
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }
}

impl fmt::Debug for Message {
    /// Prints sizes instead of contents, so that data to be encrypted stays out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("address", &self.address)
            .field("key", &self.key.as_ref().map(Hidden))
            .field("headers", &HiddenHeaders(&self.headers))
            .field("body", &Hidden(&self.body))
            .field("dedup_key", &self.dedup_key.as_ref().map(Hidden))
            .finish()
    }
}

/// Confirms that a message is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Receipt {
    /// Message id, the same for every copy and every delivery. See [`Receipt::deduplicated`].
    pub id: MessageId,
    /// Shard that stores the message.
    pub shard: ShardId,
    /// Position of the message in its shard. `None` for a copy of an old message.
    pub offset: Option<Offset>,
    /// True if the message was already stored, so that this call stored nothing.
    ///
    /// Either an earlier copy was stored and its response was lost, or it is `deduplicated`.
    pub duplicate: bool,
    /// True if another message has its [`dedup_key`](Message::dedup_key). `id` and `offset` are
    /// those of that message.
    pub deduplicated: bool,
}

/// A message as it is stored, decrypted.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Seen {
    /// Message id.
    pub id: MessageId,
    /// Address that the message was sent to.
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
    /// Position of the message in its shard.
    pub offset: Offset,
    /// When the message was encrypted, by the producer's clock. For a tick, its time.
    pub published_at: WallTime,
    /// Delay, time to live and priority as the sender has sealed them. A node can ignore them, so
    /// compare them with `published_at` and your clock if that matters.
    pub delivery: DeliveryOptions,
    /// Why the message is a dead letter; empty for other messages.
    pub dead_reason: String,
    /// The message that `swarmmq restore` or `load` has copied to make this one.
    pub origin: Option<Origin>,
    /// It is stored in the dead-letter queue of `address`.
    pub(crate) is_peeked_letter: bool,
}

impl Seen {
    /// Where it is stored. Store that with your data, and resume [after it](Position::after).
    pub fn position(&self) -> Position {
        let suffix = if self.is_peeked_letter { ".dlq" } else { "" };
        let address = format!("{}{suffix}", self.address);
        Position { address, shard: self.shard, offset: self.offset }
    }

    /// The message with this row and content, at its place in `address`.
    pub(crate) fn of(
        (address, DeliveryId { shard, offset }): (&Address, DeliveryId),
        (id, row): (MessageId, Row<'_>),
        opened: Opened,
        dead_reason: String,
    ) -> Self {
        let mut delivery = row.options();
        // A load has held its copy back, which says nothing about the message.
        delivery.due.take_if(|due| *due == UNTIL_ACTIVATED && opened.origin.is_some());
        // The row of a tick has the time of its template, which can be years ago.
        let published_at =
            if delivery.job.is_tick { WallTime(row.sequence().0) } else { row.published_at() };
        Self {
            id,
            address: address.as_str().to_owned(),
            sender: opened.sender,
            key: opened.key,
            headers: opened.headers.into_iter().map(|header| (header.name, header.value)).collect(),
            body: opened.body,
            shard,
            offset,
            published_at,
            delivery,
            dead_reason,
            origin: opened.origin.map(|it| *it),
            is_peeked_letter: false,
        }
    }
}

impl fmt::Debug for Seen {
    /// Prints sizes instead of contents, so that decrypted data stays out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Seen")
            .field("id", &self.id)
            .field("address", &self.address)
            .field("sender", &self.sender)
            .field("key", &self.key.as_ref().map(Hidden))
            .field("headers", &HiddenHeaders(&self.headers))
            .field("body", &Hidden(&self.body))
            .field("shard", &self.shard)
            .field("offset", &self.offset)
            .field("published_at", &self.published_at)
            .field("dead_reason", &self.dead_reason)
            .finish()
    }
}

/// A message that [`Puller::receive`] has leased. Dropping it changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leased {
    /// The message, decrypted.
    pub message: Seen,
    /// 1, plus one for each failed attempt.
    pub attempt: u32,
    /// The message was delivered to the group before.
    pub redelivered: bool,
    /// When its attempt 1 began, by the clock of the cluster. `None`: unknown.
    pub first_leased_at: Option<WallTime>,
    /// Time that the lease had left when the cluster responded.
    pub lease: Duration,
    /// Settles the message. `to_string` and `parse` carry it to another process.
    pub receipt: LeaseReceipt,
}

pub(crate) fn header<'a>(headers: &'a [(String, Bytes)], name: &str) -> Option<&'a Bytes> {
    headers.iter().find(|(known, _)| known == name).map(|(_, value)| value)
}
