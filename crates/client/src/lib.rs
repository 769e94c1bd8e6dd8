//! Client library of SwarmMQ: publish and consume messages with end-to-end encryption.
//!
//! The client encrypts messages before it sends them and decrypts them after it receives them.
//! [`Producer::send`] returns when the message is durable; retries are stored only once.
//! [`Received::ack`] returns an error if the lease was lost. The client reconnects by itself and
//! repeats unanswered requests with the same bytes. Every call ends with its result, or at its
//! deadline with an [`Error`]. The error says whether the operation may have taken effect.
//!
//! ```no_run
//! use std::path::Path;
//!
//! use swarmmq_client::{ClientKeyring, Message, Options, ProducerOptions, SubscribeOptions, SwarmMq};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let keyring = ClientKeyring::load(Path::new(".swarmmq/client.keyring"))?;
//! let client = SwarmMq::connect(Options::new(vec!["127.0.0.1:7420".into()], keyring)).await?;
//!
//! let producer = client.producer(ProducerOptions::default());
//! let receipt = producer.send(Message::new("shop.orders", "two apples").key("anna")).await?;
//! println!("stored as {}", receipt.id);
//!
//! let mut consumer = client.subscribe("shop.orders", SubscribeOptions::default()).await?;
//! while let Some(received) = consumer.next().await {
//!     let received = received?;
//!     println!("attempt {}: {:?}", received.attempt, received.body);
//!     received.ack().await?; // Err(Error::LeaseLost): another consumer has the message
//! }
//! # Ok(())
//! # }
//! ```
//!
//! **Requirements.** A tokio runtime with I/O and time enabled. One [`SwarmMq`] is one task with
//! one gateway connection, to any node. Under load it also opens direct connections to shard
//! leaders. All handles made from a [`SwarmMq`] share these connections and keep them open. They
//! can be used from any task.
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

mod connection;
mod consumer;
mod dead_letters;
mod driver;
mod error;
mod hidden;
mod lease;
mod producer;
mod pull;
mod spans;

use std::time::Duration;

use ring::rand::{SecureRandom, SystemRandom};
use swarmmq_protocol::session::handshake::Purpose;
pub use swarmmq_protocol::{
    access,
    admin::{self, AdminRequest, AdminResponse, Order},
    dead_letter::{DeadLetterFilter, DeadLetterInfo},
    error::{Code, Outcome},
    frame::{LeaseReceipt, ReceiptError, StartAt},
    group::{self, Lifetime},
    id::{
        Address, ClusterId, GroupName, KeyId, MessageId, NameError, Offset, ProducerName, PullId,
        ShardId,
    },
    policy::{self, Policy},
    time::WallTime,
};
pub use swarmmq_seal::{
    ClientKeyring, KeyLimits, KeyState, KeyringError, LoadError, OpenError, PayloadKeyInfo,
    SealError, Trust,
};
pub use swarmmq_tls::TlsError;
use tokio::sync::{mpsc, oneshot};

use self::{
    connection::Access,
    driver::{Command, Driver, Reply, Request, after},
};
pub use self::{
    consumer::{Consumer, Peeking, PendingAck, Received, Seen, SubscribeOptions, Unopened},
    dead_letters::{DeadLetter, DeadLetters, Moving},
    error::{Error, SendError, SettleError},
    lease::Lease,
    producer::{Message, Pending, Producer, ProducerOptions, Receipt},
    pull::{Leased, Puller, ReceiptStatus},
};

/// Longest wait for the cluster status. Shorter than for other requests: operators need it at once.
const STATUS_DEADLINE: Duration = Duration::from_secs(3);

/// Servers, credentials and timeouts of a client.
#[derive(Clone, Debug)]
pub struct Options {
    /// `HOST:PORT` of one or more nodes of the same cluster. The client tries them in random order.
    pub servers: Vec<String>,
    /// Payload keys and the access token. The token's principal is the identity of this client.
    pub keyring: ClientKeyring,
    /// Timeout for the first connection. Default 10 s. Later reconnects continue as long as a
    /// handle exists.
    pub connect_timeout: Duration,
    /// Timeout for [`SwarmMq::resolve`], [`SwarmMq::admin`] and [`SwarmMq::peek`]. Default 30 s.
    /// Producers and consumers have their own deadlines.
    pub deadline: Duration,
    /// Time for ending sessions in the cluster. Default 5 s.
    ///
    /// It applies to all sessions together when the client closes, and to one session when a
    /// consumer closes. For a closing producer it starts when the last outcome is known.
    pub close_timeout: Duration,
    /// Time without a sign of life after which a connection counts as broken. Default 10 s, at
    /// least 100 ms.
    ///
    /// After half of this time the client sends a ping. If the client knows another node, it pings
    /// sooner and tries that node as well. It switches after 0.6 s in all, if the other node
    /// accepts it. It waits longer if a recent switch proved premature.
    pub keepalive_timeout: Duration,
    /// Connect to shard leaders directly. Default true.
    ///
    /// The client then asks the cluster for leaders and addresses. It publishes to reachable
    /// leaders, and moves its gateway connection to the leader of the shards that it consumes. It
    /// can fall back to any node that the cluster names. If false, all traffic goes via one of
    /// `servers`.
    pub direct: bool,
    /// Restrict this client to [`SwarmMq::admin`]. Default false. A node at its connection limit
    /// still accepts a few such connections, so that an operator can find the cause.
    pub administration: bool,
    /// Interval between checks of the keyring file for changes. Default 1 s.
    ///
    /// `None`: only [`SwarmMq::reload_keyring`] checks the file. A keyring that was not loaded from
    /// a file is never checked.
    pub keyring_check_interval: Option<Duration>,
    /// How much one session key may encrypt before the session derives a new one. Smaller limits
    /// are safe, larger ones are not.
    pub key_limits: KeyLimits,
}

/// State of a client's keyring, for monitoring.
#[derive(Clone, Debug, PartialEq, Eq)]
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

impl Options {
    /// Options with default timeouts.
    pub fn new(servers: Vec<String>, keyring: ClientKeyring) -> Self {
        Self {
            servers,
            keyring,
            connect_timeout: Duration::from_secs(10),
            deadline: Duration::from_secs(30),
            close_timeout: Duration::from_secs(5),
            keepalive_timeout: Duration::from_secs(10),
            direct: true,
            administration: false,
            keyring_check_interval: Some(Duration::from_secs(1)),
            key_limits: KeyLimits::default(),
        }
    }

    pub(crate) fn purpose(&self) -> Purpose {
        if self.administration { Purpose::Administration } else { Purpose::All }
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
    commands: mpsc::UnboundedSender<Command>,
    cluster: ClusterId,
    shard_count: u32,
    deadline: Duration,
}

impl SwarmMq {
    /// Connects to the first server that answers and proves that it knows the access token.
    ///
    /// * [`Error::Trust`]: the keyring does not say how to authenticate nodes. No connection was
    ///   tried.
    /// * [`Error::Untrusted`]: the client rejects the certificates of all servers. Retrying does
    ///   not help.
    /// * [`Error::Unreachable`]: [`Options::connect_timeout`] has passed, or `servers` is empty.
    /// * [`Error::Failed`] with code `unauthenticated` or `version`: every server refuses the
    ///   client. Retrying does not help.
    /// * Cancel safe: dropping the future closes the connection attempt.
    /// * Panics outside of a tokio runtime.
    pub async fn connect(options: Options) -> Result<Self, Error> {
        // The channel is unbounded because dropping a handle and settling cannot wait. The senders
        // bound its contents: in-flight permits limit submissions, held messages limit settlements,
        // waiting calls limit requests, and the number of handles limits the rest. The driver
        // drains the channel without waiting for the network.
        let (commands, inbox) = mpsc::unbounded_channel();
        let (ready, first) = oneshot::channel();
        let weak_commands = commands.downgrade();
        let deadline = options.deadline;
        let access = Access::new(&options.keyring, options.purpose())?;
        tokio::spawn(Driver::new(options, access, inbox, weak_commands, ready).run());
        let (cluster, shard_count) = first.await.map_err(|_| Error::Closed)??;
        Ok(Self { commands, cluster, shard_count, deadline })
    }

    /// Id of the connected cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Number of data shards, fixed when the cluster is created.
    pub fn shard_count(&self) -> u32 {
        self.shard_count
    }

    /// Creates a producer with its own session. Never waits. If the client is closed, the first
    /// send fails.
    pub fn producer(&self, options: ProducerOptions) -> Producer {
        Producer::new(self.commands.clone(), options, None)
    }

    /// Takes over the named producer `name`, so that at most one process publishes under this name.
    ///
    /// The takeover starts a new producer epoch. From its first message to a shard on, the shard
    /// refuses earlier epochs with [`Code::Fenced`]. The fenced process learns this at its next
    /// send. It does not get a new session, unlike a producer without a name.
    ///
    /// Unanswered messages of an earlier process are not repeated.
    ///
    /// * [`Error::Name`]: the name is invalid. The same rules apply as for group names.
    /// * [`Error::Failed`]: the cluster refused; no producer was fenced.
    /// * [`Error::Unknown`]: the new epoch may have started. Calling this again is safe.
    pub async fn named_producer(
        &self,
        name: &str,
        options: ProducerOptions,
    ) -> Result<Producer, Error> {
        let name = ProducerName::parse(name)
            .map_err(|error| Error::Name { given: name.to_owned(), error })?;
        match self.admin(AdminRequest::ProducerTakeOver { name }).await? {
            Some(AdminResponse::Producer { producer, epoch }) => {
                Ok(Producer::new(self.commands.clone(), options, Some((producer, epoch))))
            }
            _ => {
                let message = "the node's response does not match the request".into();
                Err(Error::Failed { code: Code::Malformed, message })
            }
        }
    }

    /// Joins a group of an address and creates the group if it does not exist. Returns when the
    /// subscription is active.
    ///
    /// * [`Error::Name`]: the address or group name is invalid; nothing was sent.
    /// * [`Error::Failed`]: the cluster refused. Code `exists` means that the group exists with
    ///   another lifetime. After code `deadline` a new group may exist all the same.
    /// * Cancel safe: if this future is dropped, the consumer leaves the group by itself.
    pub async fn subscribe(
        &self,
        address: &str,
        mut options: SubscribeOptions,
    ) -> Result<Consumer, Error> {
        if options.lifetime != Lifetime::Permanent {
            let name = options.group.as_str();
            let group = GroupName::parse(name)
                .map_err(|error| Error::Name { given: name.to_owned(), error })?;
            let (address, start, lifetime) =
                (parse_address(address)?, options.start.take(), options.lifetime);
            let create = |start| {
                let (address, group) = (address.clone(), group.clone());
                let request = AdminRequest::Group(group::GroupRequest::Create {
                    address,
                    group,
                    start,
                    lifetime,
                });
                self.request(options.deadline, |reply| Request::Admin(request, reply))
            };
            match create(start).await {
                // The start is for a new group. This one exists, because the service was restarted
                // for instance.
                Err(Error::Failed { code: Code::Exists, .. }) if start.is_some() => {
                    create(None).await?
                }
                result => result?,
            };
        }
        Consumer::join(self.commands.clone(), address, options).await
    }

    /// Sends an administrative request. `None`: it succeeded and has no result to return.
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
        self.request(deadline, |reply| Request::Admin(request, reply)).await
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
        let resolve = swarmmq_protocol::frame::Resolve {
            address: address.clone(),
            create,
            order,
            deadline: self.deadline,
        };
        self.request(self.deadline, |reply| Request::Resolve(resolve, reply)).await
    }

    /// Reads all messages of an address without leasing them, oldest first in each shard. Changes
    /// nothing.
    ///
    /// All messages are held in memory at once. For large addresses use [`SwarmMq::peek_first`] or
    /// [`SwarmMq::peek_pages`].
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

    pub(crate) async fn request<T>(
        &self,
        deadline: Duration,
        request: impl FnOnce(Reply<T>) -> Request,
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
        self.change_keyring(|reply| Command::UseKeyring(keyring, reply)).await
    }

    async fn change_keyring(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<bool, Error>>) -> Command,
    ) -> Result<bool, Error> {
        let (reply, response) = oneshot::channel();
        self.commands.send(command(reply)).map_err(|_| Error::Closed)?;
        response.await.unwrap_or(Err(Error::Closed))
    }

    /// Returns the keys in use and the result of the last keyring check. [`Error::Closed`] if the
    /// client has ended.
    pub async fn keyring_state(&self) -> Result<KeyringState, Error> {
        let (reply, response) = oneshot::channel();
        self.commands.send(Command::KeyringState(reply)).map_err(|_| Error::Closed)?;
        response.await.map_err(|_| Error::Closed)
    }

    /// Closes the client and all its sessions, even if other handles still exist. Producers finish
    /// their unanswered messages, consumers release what they hold.
    ///
    /// Takes at most [`Options::close_timeout`]. Messages that were sent and have no response by
    /// then end as unknown. To wait longer for them, call [`Producer::close`] or
    /// [`Producer::flush`] first. Cancel safety: if this future is dropped, closing continues in
    /// the background.
    pub async fn close(self) {
        let (done, ended) = oneshot::channel();
        if self.commands.send(Command::Close { done }).is_ok() {
            // An error means that the client had already ended.
            let _ended: Result<(), _> = ended.await;
        }
    }
}

pub(crate) fn parse_address(text: &str) -> Result<Address, Error> {
    Address::parse(text).map_err(|error| Error::Name { given: text.to_owned(), error })
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system gives random bytes");
    bytes
}
