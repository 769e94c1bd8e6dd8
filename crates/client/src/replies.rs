//! Request and reply, on top of a producer and a consumer.
//!
//! A request does not name its reply address. The responder derives it from the principal that has
//! sent the request and from the address of the request, so it can be made to write nowhere else.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use swarmmq_protocol::{
    error::Code,
    id::{Address, ReplyParts},
};
use tokio::{
    sync::{OnceCell, oneshot},
    task::JoinSet,
    time::{Instant, timeout_at},
};

use crate::{
    Consumer, Error, Job, Message, Producer, Received, Reply, SubscribeOptions, SwarmMq,
    clock::after,
    message::header,
    requesters::{Requester, Waiting, lock},
};

/// Header of a request: principal, id of the reply address and number, with dots between them.
const REQUEST_HEADER: &str = "swarmmq-request";
/// Header of a reply: the number of its request.
const REPLY_HEADER: &str = "swarmmq-reply";

/// Where the reply to a request goes, for [`Producer::reply`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyTo {
    address: Address,
    number: u64,
}

impl ReplyTo {
    fn of(sender: &str, service: &str, headers: &[(String, Bytes)]) -> Option<Self> {
        let value = std::str::from_utf8(header(headers, REQUEST_HEADER)?).ok()?;
        let (requester, rest) = value.split_once('.')?;
        let (channel, number) = rest.split_once('.')?;
        let is_sender = requester == sender;
        let address = ReplyParts { requester, id: channel, service }.address().ok()?;
        let number = number.parse().ok().filter(|_| is_sender && !address.is_dead_letter())?;
        Some(Self { address, number })
    }

    /// The reply with this body, to which headers can be added. [`Producer::send`] fails with code
    /// `no_such_address` if the requester has gone.
    pub fn message(&self, body: impl Into<Bytes>) -> Message {
        Message::new(self.address.as_str(), body).header(REPLY_HEADER, self.number.to_string())
    }
}

impl Received {
    /// Where the reply goes. `None`: this is no request, or it names another principal's address.
    pub fn reply_to(&self) -> Option<ReplyTo> {
        ReplyTo::of(&self.sender, &self.address, &self.headers)
    }
}

impl Job {
    /// As [`Received::reply_to`].
    pub fn reply_to(&self) -> Option<ReplyTo> {
        ReplyTo::of(&self.sender, &self.address, &self.headers)
    }
}

impl Producer {
    /// Sends a reply. Returns false if it is dropped: its requester has gone, or has filled its
    /// share of the nodes with what it has not read. Fails like [`Producer::send`]. A requester
    /// takes the first reply to a request, and drops others.
    pub async fn reply(&self, to: &ReplyTo, body: impl Into<Bytes>) -> Result<bool, Error> {
        match self.send(to.message(body)).await {
            Ok(_) => Ok(true),
            Err(Error::Failed { code: Code::NoSuchAddress | Code::BacklogFull, .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Forgets a call when it ends or is dropped.
struct Call<'a>(&'a Waiting, u64);

impl Drop for Call<'_> {
    fn drop(&mut self) {
        lock(self.0).as_mut().and_then(|waiting| waiting.remove(&self.1));
    }
}

impl SwarmMq {
    /// Sends a request, and waits for its reply for
    /// [`Options::deadline`](crate::Options::deadline). See [`SwarmMq::request_with`].
    ///
    /// ```
    /// # use swarmmq_client::SubscribeOptions;
    /// # swarmmq_testing::doctest(async |client| {
    /// let requests = client.subscribe("prices", SubscribeOptions::default()).await?;
    /// let producer = client.producer(Default::default());
    /// let responder = requests.run(16, move |request| {
    ///     let producer = producer.clone();
    ///     async move {
    ///         if let Some(requester) = request.reply_to() {
    ///             producer.reply(&requester, "2 euros").await?;
    ///         }
    ///         Ok(())
    ///     }
    /// });
    /// tokio::spawn(responder.into_future());
    ///
    /// assert_eq!(client.request("prices", "apples").await?.body, "2 euros");
    /// # Ok(()) });
    /// ```
    pub async fn request(&self, address: &str, body: impl Into<Bytes>) -> Result<Reply, Error> {
        self.request_with(Message::new(address, body), self.deadline).await
    }

    /// Sends `message` as a request, and waits for its reply for `timeout`. Unless the message has
    /// a time to live, it expires then, so that no responder begins it later.
    ///
    /// The first request to an address creates a reply address, which vanishes with this client.
    ///
    /// * [`Error::Failed`]: no responder gets the request. Code `no_such_address`: none has ever
    ///   subscribed.
    /// * [`Error::Unknown`]: no reply came, but a responder may have done its work. Code `exists`:
    ///   its deduplication key was taken. Only the first request with a key gets a reply; a later
    ///   one waits for `timeout`, because it looks like the first one's repetition in a failover.
    /// * Cancel safe: the request may still be sent, and its reply is dropped.
    pub async fn request_with(
        &self,
        mut message: Message,
        timeout: Duration,
    ) -> Result<Reply, Error> {
        let (until, given) = (after(timeout), message.address.clone());
        let service = Address::parse(&given).map_err(|error| Error::Name { given, error })?;
        let cell = self.requester_of(&service);
        let opening =
            timeout_at(until, cell.get_or_try_init(|| self.open_requester(&service))).await;
        let requester = opening.unwrap_or_else(|_| {
            let message = "no reply address in time; the request was not sent".into();
            Err(Error::Failed { code: Code::Deadline, message })
        })?;
        let (number, (sender, reply)) =
            (requester.next_number.fetch_add(1, Relaxed), oneshot::channel());
        lock(&requester.waiting).as_mut().map(|waiting| waiting.insert(number, sender));
        let _call = Call(&requester.waiting, number);
        let ReplyParts { requester: name, id, .. } =
            requester.address.reply_parts().expect("it is one");
        message.headers.retain(|(header, _)| header != REQUEST_HEADER);
        message.delivery.ttl.get_or_insert(timeout.max(Duration::from_millis(1)));
        let message = message.header(REQUEST_HEADER, format!("{name}.{id}.{number}"));
        let unknown = |code, why: &str| Error::Unknown { code, message: why.to_owned() };
        // With its own deadline, the producer would repeat a refused request after the timeout.
        let left = until.saturating_duration_since(Instant::now());
        let receipt = requester.producer.enqueue_within(message, left).await?.await?;
        // A duplicate may be this client's own repetition after a failover, which gets its reply.
        match timeout_at(until, reply).await {
            Ok(reply) => {
                reply.map_err(|_| unknown(Code::AddressRemoved, "the reply address is gone"))
            }
            Err(_) if receipt.deduplicated => Err(unknown(
                Code::Exists,
                "no reply in time, and a request with this deduplication key was stored already",
            )),
            Err(_) => Err(unknown(Code::Deadline, "no reply in time")),
        }
    }

    fn requester_of(&self, service: &Address) -> Arc<OnceCell<Requester>> {
        let mut all = lock(&self.requesters.all);
        // A reply address expires while its client is cut off for long.
        let is_over = |it: &Requester| lock(&it.waiting).is_none();
        let cell = all.entry(service.clone()).or_default();
        if cell.get().is_some_and(is_over) {
            *cell = Arc::default();
        }
        Arc::clone(cell)
    }

    async fn open_requester(&self, service: &Address) -> Result<Requester, Error> {
        // Fails unless the address exists.
        self.lookup(service).await?;
        let id = format!("{:016x}", u64::from_be_bytes(crate::random()));
        let parts = ReplyParts {
            requester: &self.requesters.principal,
            id: &id,
            service: service.as_str(),
        };
        let address =
            parts.address().map_err(|error| Error::Name { given: service.to_string(), error })?;
        // The address is created with its temporary group. Later replies need not wait for a round
        // trip of credit.
        let options = SubscribeOptions::default().group(ReplyParts::GROUP).prefetch(256);
        let consumer = self.subscribe(address.as_str(), options).await?;
        let (waiting, mut receiving) =
            (Arc::new(Mutex::new(Some(BTreeMap::new()))), JoinSet::new());
        receiving.spawn(receive(consumer, Arc::clone(&waiting)));
        let (producer, next_number) = (self.producer(Default::default()), AtomicU64::new(1));
        Ok(Requester { address, producer, next_number, waiting, _receiving: receiving })
    }
}

/// Passes each reply to the call that waits for it.
async fn receive(mut consumer: Consumer, waiting: Waiting) {
    while let Some(next) = consumer.next().await {
        let reply = match next {
            Ok(reply) => reply,
            Err(error) => {
                tracing::warn!(%error, "a reply is lost");
                continue;
            }
        };
        // The result is ignored: a second copy would find no call.
        drop(reply.ack_later());
        let Received { id, mut headers, body, .. } = reply;
        let number =
            header(&headers, REPLY_HEADER).and_then(|it| str::from_utf8(it).ok()?.parse().ok());
        headers.retain(|(name, _)| name != REPLY_HEADER);
        if let Some(call) = number.and_then(|number| lock(&waiting).as_mut()?.remove(&number)) {
            // The call may have been dropped just now.
            let _gone = call.send(Reply { id, headers, body }).is_err();
        }
    }
    lock(&waiting).take();
}
