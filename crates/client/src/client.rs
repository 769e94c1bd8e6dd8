//! The handle of a client: connecting, closing, and the calls that all others are built on.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use swarmmq_admin::{request::AdminRequest, response::AdminResponse};
use swarmmq_protocol::{
    frame::{Resolve, Resolved},
    id::{Address, ClusterId, ProducerName, ShardId},
    order::Order,
};
use swarmmq_seal::{ClientKeyring, Keys};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout_at,
};

use crate::{
    ConnectionEvents, ConnectionState, Error, KeyringState, Options, Producer, ProducerOptions,
    clock::after,
    commands::{self, Command, Request},
    events::StateReceiver,
    link::Link,
    requesters::{Requesters, lock},
    tasks::Tasks,
};

/// Longest wait for the cluster status. Shorter than for other requests: operators need it at once.
const STATUS_DEADLINE: Duration = Duration::from_secs(3);

/// Longest wait of a closing client for the removal of its reply addresses. They also expire.
const REMOVAL_TIME_MAX: Duration = Duration::from_secs(1);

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
    pub(crate) commands: mpsc::UnboundedSender<Command>,
    pub(crate) tasks: Arc<Tasks>,
    pub(crate) cluster: ClusterId,
    pub(crate) deadline: Duration,
    pub(crate) states: StateReceiver,
    pub(crate) requesters: Arc<Requesters>,
}

impl SwarmMq {
    /// Connects to the first server that answers and proves that it belongs to the cluster.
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
        let requesters = Requesters::new(options.keyring.principal()).into();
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

    /// The way for its requests about jobs.
    pub(crate) fn link(&self) -> Link {
        Link { commands: self.commands.clone(), deadline: self.deadline }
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
        let resolve = Resolve { address, create, order, publishes: false, outdated: 0, deadline };
        Ok(self.call(deadline, |reply| Request::Resolve(resolve, reply)).await?.order)
    }

    /// The shards of `address`. Fails like [`SwarmMq::resolve`].
    pub(crate) async fn shards_of(&self, address: &Address) -> Result<VecDeque<ShardId>, Error> {
        Ok(self.lookup(address).await?.shards.iter().collect())
    }

    /// Describes an address without creating it. Fails like [`SwarmMq::resolve`].
    pub(crate) async fn lookup(&self, address: &Address) -> Result<Resolved, Error> {
        let (address, deadline) = (address.clone(), self.deadline);
        let resolve = Resolve {
            address,
            create: false,
            order: None,
            publishes: false,
            outdated: 0,
            deadline,
        };
        self.call(deadline, |reply| Request::Resolve(resolve, reply)).await
    }

    pub(crate) async fn call<T>(
        &self,
        deadline: Duration,
        request: impl FnOnce(commands::Reply<T>) -> Request,
    ) -> Result<T, Error> {
        commands::call(&self.commands, deadline, request).await
    }

    /// The keys that the cluster has for this principal now, for tools. Waits for the first ones.
    pub async fn keys(&self) -> Result<Keys, Error> {
        self.call(self.deadline, Request::Keys).await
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
    /// [`Error::Keyring`]: the keyring is another principal's, and nothing changed. Cancel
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

    /// The state of the connection now. Never waits.
    ///
    /// ```
    /// # swarmmq_testing::doctest(async |client| {
    /// let status = if client.connection_state().is_connected() { 200 } else { 503 };
    /// # assert_eq!(status, 200);
    /// # Ok(()) });
    /// ```
    pub fn connection_state(&self) -> ConnectionState {
        self.states.latest()
    }

    /// For a program whose handlers can hang while this client runs on, as those on the event loop
    /// of another language can. Call it twice a second from where the handlers run.
    ///
    /// From the first call on, the consumers of this client extend no lease while the latest call
    /// is older than that lease, and than a second. So their messages go to other consumers.
    pub fn heartbeat(&self) {
        self.tasks.heartbeat();
    }

    /// Returns the state of the connection now, and then each change.
    ///
    /// ```
    /// # swarmmq_testing::doctest(async |client| {
    /// let mut events = client.connection_events();
    /// let logging = tokio::spawn(async move {
    ///     while let Some(state) = events.next().await {
    ///         println!("swarmmq: {state:?}");
    ///     }
    /// });
    /// client.close().await;
    /// logging.await?;
    /// # Ok(()) });
    /// ```
    pub fn connection_events(&self) -> ConnectionEvents {
        self.states.events()
    }

    async fn remove_reply_addresses(&self) {
        let until = after(REMOVAL_TIME_MAX);
        let all = std::mem::take(&mut *lock(&self.requesters.all));
        for address in all.values().filter_map(|cell| Some(cell.get()?.address.clone())) {
            let removal = self.admin(AdminRequest::AddressRemove { address, dry_run: false });
            if !matches!(timeout_at(until, removal).await, Ok(Ok(_))) {
                tracing::debug!("a reply address was not removed; it expires by itself");
            }
        }
    }
}
