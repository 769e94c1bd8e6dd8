//! Client library of SwarmMQ: publish and consume messages with end-to-end encryption.
//!
//! The client encrypts messages before it sends them and decrypts them after it receives them.
//! [`Producer::send`] returns when the message is durable; retries are stored only once.
//! [`Received::ack`] returns an error if the lease was lost. The client reconnects by itself and
//! repeats unanswered requests with the same bytes. Every call ends with its result, or at its
//! deadline with an [`Error`]. The error says whether the operation may have taken effect.
//!
//! ```
//! use swarmmq_client::{Message, ProducerOptions, SubscribeOptions};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), swarmmq_client::Error> {
//! # let cluster = swarmmq_testing::TestCluster::start().await;
//! # let (client, stop) = (cluster.connect().await, cluster.settled("shop.orders"));
//! // let client = SwarmMq::from_env().await?;
//! let producer = client.producer(ProducerOptions::default());
//! let receipt = producer.send(Message::new("shop.orders", "two apples").key("anna")).await?;
//! println!("stored as {}", receipt.id);
//!
//! let consumer = client.subscribe("shop.orders", SubscribeOptions::default()).await?;
//! let worker = consumer.run(16, async |job| {
//!     println!("{}", std::str::from_utf8(&job.body)?);
//!     Ok(()) // Acknowledges. After an error or a panic the message is retried.
//! });
//! worker.until(stop).await?;
//! # Ok(())
//! # }
//! ```
//!
//! | to | start at |
//! | --- | --- |
//! | connect | [`SwarmMq::connect`], [`SwarmMq::from_env`], [`SwarmMq::connection_events`] |
//! | publish | [`Producer`], [`Message`] |
//! | consume | [`Consumer::run`]; by hand [`Consumer`]; without a subscription [`Puller`] |
//! | consume several addresses | [`SwarmMq::subscribe_all`] |
//! | request and reply | [`SwarmMq::request`], [`Producer::reply`] |
//! | administrate | [`SwarmMq::create_address`], [`SwarmMq::address_info`], [`SwarmMq::redrive`] |
//! | test | `TestCluster` of the crate `swarmmq-testing`, on which these examples run |
//!
//! **Features.** `json`: bodies as JSON. `opentelemetry`: carries trace contexts in messages.
//!
//! **Requirements.** A tokio runtime with I/O and time enabled. One [`SwarmMq`] is one task with
//! one gateway connection, to any node. Under load it also opens direct connections to shard
//! leaders. All handles made from a [`SwarmMq`] share these connections and keep them open. They
//! can be used from any task. [`Options::tasks`] makes a client use more processors.
//!
//! **Limits.** A producer has at most [`ProducerOptions::in_flight`] unanswered messages; then it
//! waits. A consumer holds at most [`SubscribeOptions::credit_messages`] messages.
//!
//! **Cancel safety.** Dropping a future of this crate never loses a message and never blocks. An
//! operation that was already handed over continues; only its result is lost. Each method documents
//! the details.
//!
//! The `examples` folder of this crate has programs that run against `swarmmq dev up --nodes 1`.
//! `docs/guides/rust-client.md` is a short guide.

mod administration;
mod connection;
mod consumer;
mod control;
mod dead_letters;
mod driver;
mod error;
mod events;
mod hidden;
#[cfg(feature = "json")]
mod json;
mod lease;
mod options;
mod producer;
mod pull;
mod replies;
#[doc(hidden)]
pub mod socket;
mod spans;
mod subscribing;
mod tasks;
mod worker;

use std::collections::VecDeque;
use std::time::Duration;
use swarmmq_protocol::frame::{Resolve, Resolved};

pub use bytes::Bytes;
use ring::rand::{SecureRandom, SystemRandom};
pub use swarmmq_admin::{
    self as admin, access,
    address::Metadata,
    dead_letter::{DeadLetterFilter, DeadLetterInfo},
    group::{self, Lifetime},
    message::{GroupProgress, MessageState, StoredMessage},
    request::AdminRequest,
    response::AdminResponse,
    status::ClusterState,
};
pub use swarmmq_protocol::{
    delivery::{DeliveryOptions, Due, Priority},
    error::{Code, Outcome},
    frame::{LeaseReceipt, ReceiptError, StartAt},
    id::{
        Address, ClusterId, GroupName, KeyId, MessageId, NameError, Offset, ProducerName, PullId,
        ShardId, Zone,
    },
    order::Order,
    policy::Policy,
    time::{WallTime, parse_rfc3339},
};
pub use swarmmq_seal::{
    ClientKeyring, KeyLimits, KeyState, KeyringError, LoadError, OpenError, PayloadKeyInfo,
    SealError, Trust,
};
pub use swarmmq_tls::TlsError;
use tokio::sync::{mpsc, oneshot};

pub use self::{
    administration::{AddressInfo, AddressOptions, ClusterStatus, Deletion, GroupInfo, Problem},
    consumer::{Consumer, Peeking, PendingAck, Received, Seen, SubscribeOptions, Unopened},
    control::Cancellation,
    dead_letters::{DeadLetter, DeadLetters, Moving},
    error::{Error, SendError, SettleError},
    events::{ConnectionEvents, ConnectionState},
    lease::Lease,
    options::Options,
    producer::{Message, Pending, Producer, ProducerOptions, Receipt},
    pull::{Leased, Puller, ReceiptStatus},
    replies::{Reply, ReplyTo},
    worker::{Job, JobError, Worker, stop_signal},
};
use self::{
    driver::{Command, Request, after},
    events::StateReceiver,
    tasks::Tasks,
};

/// Longest wait for the cluster status. Shorter than for other requests: operators need it at once.
const STATUS_DEADLINE: Duration = Duration::from_secs(3);

/// State of a client's keyring, for monitoring.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyringState {
    /// Payload key that currently encrypts.
    pub sealing_key: KeyId,
    /// All payload keys of the keyring, lowest id first.
    pub keys: Vec<PayloadKeyInfo>,
    /// Number of key replacements since the client was created.
    pub replaced: u64,
    /// Why the last check could not use the keyring file. The client keeps using the previous keys.
    pub problem: Option<String>,
    /// Messages reported as [`Error::Open`] by consumers that turn them into dead letters.
    pub undecryptable: u64,
    /// Payload keys that received messages need and the keyring lacks. Consumers wait for them for
    /// [`SubscribeOptions::key_patience`].
    pub missing: Vec<KeyId>,
    /// Why the cluster rejects this client, which it accepted before: its principal was disabled or
    /// removed, or its token was replaced. The client keeps trying, and takes a new keyring from
    /// its file.
    pub rejected: Option<Error>,
}

impl KeyringState {
    /// The state of two tasks together. Keys are replaced only when both have the new ones.
    fn merge(self, other: Self) -> Self {
        let (mut older, newer) =
            if other.replaced < self.replaced { (other, self) } else { (self, other) };
        older.undecryptable += newer.undecryptable;
        older.missing.extend(newer.missing);
        older.missing.sort_unstable();
        older.missing.dedup();
        older.problem = older.problem.or(newer.problem);
        older.rejected = older.rejected.or(newer.rejected);
        older
    }
}

/// A client of one cluster. Clones share its connections.
///
/// The client reconnects by itself when the gateway connection breaks or the node shuts down. It
/// tries the next server at once: first the configured servers, then those that the cluster named.
/// When all have failed it retries after randomized pauses that grow to at most 0.6 s. It refuses
/// servers of another cluster. Messages go directly to shard leaders where these are reachable, and
/// via the gateway connection otherwise: see [`Options::direct`].
///
/// **Dropped**, it stays open while clones, producers, consumers or received messages exist. When
/// the last of them is dropped, it ends in the background like [`SwarmMq::close`].
#[derive(Clone, Debug)]
pub struct SwarmMq {
    /// The task that gets the requests of this handle.
    commands: mpsc::UnboundedSender<Command>,
    tasks: std::sync::Arc<Tasks>,
    cluster: ClusterId,
    deadline: Duration,
    states: StateReceiver,
    requesters: std::sync::Arc<replies::Requesters>,
}

impl SwarmMq {
    /// Connects to the first server that answers and proves that it knows the access token.
    ///
    /// Takes a URL (see [`Options::from_url`]) or [`Options`].
    ///
    /// ```no_run
    /// # use swarmmq_client::SwarmMq;
    /// # async fn example() -> Result<(), swarmmq_client::Error> {
    /// let url = "swarmmq://a.example,b.example,c.example?keyring=/etc/shop/client.keyring";
    /// let client = SwarmMq::connect(url).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// * [`Error::Configuration`], [`Error::Keyring`]: the URL or its keyring is unusable.
    /// * [`Error::Trust`]: the keyring does not say how to authenticate nodes. No connection was
    ///   tried.
    /// * [`Error::Untrusted`]: the client rejects the certificates of all servers. Retrying does
    ///   not help.
    /// * [`Error::Unreachable`]: [`Options::connect_timeout`] has passed, or `servers` is empty.
    /// * [`Error::Failed`] with code `unauthenticated` or `version`: every server refuses the
    ///   client. Retrying does not help.
    /// * Cancel safe: dropping the future closes the connection attempt.
    /// * Panics outside of a tokio runtime.
    pub async fn connect(
        options: impl TryInto<Options, Error: Into<Error>>,
    ) -> Result<Self, Error> {
        let options: Options = options.try_into().map_err(Into::into)?;
        let (tasks, cluster, states) = Tasks::start(&options).await?;
        let requesters = replies::Requesters::new(options.keyring.principal()).into();
        let (commands, deadline) = (tasks.next(), options.deadline);
        Ok(Self { commands, tasks: tasks.into(), cluster, deadline, states, requesters })
    }

    /// Connects to the cluster that the environment names: see [`Options::from_env`]. Fails like
    /// [`SwarmMq::connect`].
    pub async fn from_env() -> Result<Self, Error> {
        Self::connect(Options::from_env()?).await
    }

    /// A handle for a background task. It does not keep the reply addresses of this one alive.
    pub(crate) fn detached(&self) -> Self {
        Self { requesters: Default::default(), ..self.clone() }
    }

    /// A handle whose requests go to the next of the client's tasks.
    pub(crate) fn on_next_task(&self) -> Self {
        Self { commands: self.tasks.next(), ..self.clone() }
    }

    /// Id of the connected cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Creates a producer with its own session. Never waits. If the client is closed, the first
    /// send fails.
    pub fn producer(&self, options: ProducerOptions) -> Producer {
        Producer::new(self.tasks.next(), options, None)
    }

    /// Takes over the named producer `name`, so that at most one process publishes under this name.
    ///
    /// The takeover starts a new producer epoch. From its first message to a shard on, the shard
    /// refuses earlier epochs with [`Code::Fenced`], or with [`Code::StaleSession`] if they had not
    /// used it. The fenced process learns this at its next send. It does not get a new session,
    /// unlike a producer without a name.
    ///
    /// Unanswered messages of an earlier process are not repeated.
    ///
    /// * [`Error::Name`]: the name is invalid. The same rules apply as for group names.
    /// * [`Error::Failed`]: the cluster refused; no producer was fenced.
    /// * [`Error::Unknown`]: the new epoch may have started. Calling this again is safe.
    ///
    /// ```
    /// # use swarmmq_client::{Message, ProducerOptions};
    /// # swarmmq_testing::doctest(async |client| {
    /// let old = client.named_producer("importer", ProducerOptions::default()).await?;
    /// old.send(Message::new("prices", "apples 1")).await?;
    /// let new = client.named_producer("importer", ProducerOptions::default()).await?;
    /// new.send(Message::new("prices", "apples 2")).await?;
    /// let refused = old.send(Message::new("prices", "apples 3")).await.unwrap_err();
    /// assert_eq!(refused.code(), "fenced");
    /// # Ok(()) });
    /// ```
    pub async fn named_producer(
        &self,
        name: &str,
        options: ProducerOptions,
    ) -> Result<Producer, Error> {
        let name = ProducerName::parse(name)
            .map_err(|error| Error::Name { given: name.to_owned(), error })?;
        match self.admin(AdminRequest::ProducerTakeOver { name }).await? {
            Some(AdminResponse::Producer { producer, epoch }) => {
                Ok(Producer::new(self.tasks.next(), options, Some((producer, epoch))))
            }
            _ => Err(Error::unexpected()),
        }
    }

    /// Sends an administrative request. `None`: it succeeded and has no result to return.
    ///
    /// These are the types of the wire protocol, which change with it. For addresses and groups
    /// prefer the typed methods, such as [`SwarmMq::create_address`].
    ///
    /// * [`Error::Failed`]: nothing changed. Code `deadline` comes after [`Options::deadline`], or
    ///   after 3 s for the cluster status.
    /// * [`Error::Unknown`]: the change may have happened. After a broken connection the client
    ///   repeats most requests. It does not repeat purging, removing and seeking, because a repeat
    ///   could remove more than intended.
    /// * Cancel safety: a request that was already sent may still take effect; an unsent one does
    ///   not.
    pub async fn admin(&self, request: AdminRequest) -> Result<Option<AdminResponse>, Error> {
        let deadline = match request {
            AdminRequest::Status => self.deadline.min(STATUS_DEADLINE),
            _ => self.deadline,
        };
        self.call(deadline, |reply| Request::Admin(request, reply)).await
    }

    /// Returns the order of an address. With `create`, a missing address is created with `order`,
    /// or with `total` if that is `None`.
    ///
    /// [`Error::Failed`] has code `order_conflict` if the address has another order. It has code
    /// `no_such_address` if the address does not exist and `create` is false. The client repeats
    /// the request after a broken connection.
    pub async fn resolve(
        &self,
        address: &Address,
        create: bool,
        order: Option<Order>,
    ) -> Result<Order, Error> {
        let (address, deadline) = (address.clone(), self.deadline);
        let resolve = Resolve { address, create, order, outdated: 0, deadline };
        Ok(self.call(deadline, |reply| Request::Resolve(resolve, reply)).await?.order)
    }

    /// The shards of `address`. Fails like [`SwarmMq::resolve`].
    pub(crate) async fn shards_of(&self, address: &Address) -> Result<VecDeque<ShardId>, Error> {
        Ok(self.lookup(address).await?.shards.iter().collect())
    }

    /// Describes an address without creating it. Fails like [`SwarmMq::resolve`].
    pub(crate) async fn lookup(&self, address: &Address) -> Result<Resolved, Error> {
        let (address, deadline) = (address.clone(), self.deadline);
        let resolve = Resolve { address, create: false, order: None, outdated: 0, deadline };
        self.call(deadline, |reply| Request::Resolve(resolve, reply)).await
    }

    /// Reads all messages of an address without leasing them, oldest first in each shard. Changes
    /// nothing.
    ///
    /// All messages are held in memory at once. For large addresses use [`SwarmMq::peek_first`] or
    /// [`SwarmMq::peek_pages`].
    ///
    /// ```
    /// # use swarmmq_client::Message;
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// producer.send(Message::new("shop.orders", "two apples")).await?;
    /// assert_eq!(client.peek("shop.orders", None).await?[0].body, "two apples");
    /// # Ok(()) });
    /// ```
    pub async fn peek(&self, address: &str, start: Option<StartAt>) -> Result<Vec<Seen>, Error> {
        consumer::peek(self, address, start, usize::MAX).await
    }

    /// Like [`SwarmMq::peek`], but returns at most `messages_max` messages.
    ///
    /// [`Error::Open`] names the first message that cannot be decrypted. The deadline starts anew
    /// for each request of up to 256 messages.
    pub async fn peek_first(
        &self,
        address: &str,
        start: Option<StartAt>,
        messages_max: usize,
    ) -> Result<Vec<Seen>, Error> {
        consumer::peek(self, address, start, messages_max).await
    }

    pub(crate) async fn call<T>(
        &self,
        deadline: Duration,
        request: impl FnOnce(driver::Reply<T>) -> Request,
    ) -> Result<T, Error> {
        let (reply, response) = oneshot::channel();
        self.commands
            .send(Command::Request(request(reply), after(deadline)))
            .map_err(|_| Error::Closed)?;
        // The driver enforces the deadline, because only it knows whether the request was sent.
        response.await.unwrap_or(Err(Error::cut_off()))
    }

    /// Checks the keyring file now. True: the client uses new keys from now on.
    ///
    /// * [`Error::Keyring`]: the keyring has no file, or the file is unusable. The client keeps the
    ///   previous keys.
    /// * Cancel safe: the check continues, and only its result is lost.
    pub async fn reload_keyring(&self) -> Result<bool, Error> {
        self.change_keyring(Command::ReloadKeyring).await
    }

    /// Replaces the keyring, for programs that do not keep keys in a file. True: the keys differ
    /// from the previous ones.
    ///
    /// Sessions continue, and messages that are already encrypted are repeated unchanged.
    /// [`Error::Keyring`]: the keyring belongs to another cluster, and nothing changed. Cancel
    /// safety as for [`SwarmMq::reload_keyring`].
    pub async fn use_keyring(&self, keyring: ClientKeyring) -> Result<bool, Error> {
        self.change_keyring(|reply| Command::UseKeyring(keyring.clone(), reply)).await
    }

    async fn change_keyring(
        &self,
        command: impl Fn(oneshot::Sender<Result<bool, Error>>) -> Command,
    ) -> Result<bool, Error> {
        let mut results = self.tasks.call_all(command).await?.into_iter();
        results.try_fold(false, |is_new, result| Ok(result? || is_new))
    }

    /// Returns the keys in use and the result of the last keyring check. [`Error::Closed`] if the
    /// client has ended.
    ///
    /// ```
    /// # swarmmq_testing::doctest(async |client| {
    /// let state = client.keyring_state().await?;
    /// assert!(state.problem.is_none() && state.missing.is_empty());
    /// # Ok(()) });
    /// ```
    pub async fn keyring_state(&self) -> Result<KeyringState, Error> {
        let states = self.tasks.call_all(Command::KeyringState).await?;
        Ok(states.into_iter().reduce(KeyringState::merge).expect("a client has a task"))
    }

    /// Closes the client and all its sessions, even if other handles still exist. Producers finish
    /// their unanswered messages, consumers release what they hold.
    ///
    /// Takes at most [`Options::close_timeout`]. Messages that were sent and have no response by
    /// then end as unknown. To wait longer for them, call [`Producer::close`] or
    /// [`Producer::flush`] first. Cancel safety: if this future is dropped, closing continues in
    /// the background.
    pub async fn close(self) {
        self.remove_reply_addresses().await;
        // An error means that the client had already ended.
        let _ended: Result<_, _> = self.tasks.call_all(|done| Command::Close { done }).await;
    }
}

pub(crate) fn parse_address(text: &str) -> Result<Address, Error> {
    Address::parse_any(text).map_err(|error| Error::Name { given: text.to_owned(), error })
}

pub(crate) fn parse_group(text: &str) -> Result<GroupName, Error> {
    GroupName::parse(text).map_err(|error| Error::Name { given: text.to_owned(), error })
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system gives random bytes");
    bytes
}
