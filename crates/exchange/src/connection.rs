//! One connection of a program: it declares, binds and deletes queues, and owns exclusive ones.
//!
//! A queue that can end by itself is an ephemeral address. An orderly end removes it at once. After
//! a kill the cluster does, once it has had no subscription for [`RETURN_TIME`]. The owner of an
//! exclusive queue shows that it lives by a subscription that takes no message.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::try_join;
use swarmmq_client::{
    self as client, Address, AddressInfo, AddressOptions, AdminRequest, Code, Consumer, StartAt,
    SubscribeOptions, SwarmMq,
};
use tokio::time::Instant;

use crate::{
    GROUP,
    definition::{Binding, Definition, ExchangeKind, Queue, QueueOptions, Table, Value},
    error::{Error, Refusal, unless},
    host::{VirtualHost, check_not_reserved},
    random,
    routes::HEADER_MODES,
    store::Stored,
};

/// Time for the consumers or the owner of a queue to return after a lost connection.
const RETURN_TIME: Duration = Duration::from_secs(10);
/// Time for which a connection that wants an exclusive queue waits for its absent owner.
const OWNER_WAIT: Duration = Duration::from_millis(2500);
const OWNER_CHECK_PAUSE: Duration = Duration::from_millis(100);
/// A subscription counts as use for longer than this, so a queue needs no renewal before.
const RENEWAL_PAUSE: Duration = Duration::from_secs(5);
/// Within this time the cluster notices a use, so one at the last moment of `x-expires` counts.
const USE_REPORT_TIME: Duration = Duration::from_secs(4);
const MESSAGE_BYTES_MAX: u64 = 16 << 20;

/// One connection to a virtual host. Dropped without [`Connection::close`], it counts as killed.
#[derive(Debug)]
pub struct Connection {
    host: VirtualHost,
    id: u64,
    /// The exclusive queues by name, each with the subscription that keeps it.
    owned: Mutex<BTreeMap<String, Consumer>>,
    /// When this connection has last shown the use of a queue with `x-expires`.
    renewed: Mutex<BTreeMap<String, Instant>>,
}

/// What a queue has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Messages that no consumer holds, also delayed ones.
    pub messages: u64,
    /// Those of them that are not due yet.
    pub delayed: u64,
    /// Subscriptions, without that of an owner.
    pub subscriptions: u64,
}

/// Conditions for the deletion of a queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeleteIf {
    /// It has no more subscriptions than these, which only hold messages and consume no more.
    pub unused_but_for: Option<u64>,
    /// It has no message.
    pub empty: bool,
}

/// A queue that exists, and that this connection may use.
struct Found {
    queue: Queue,
    /// 0: nobody has declared it.
    version: u64,
    info: AddressInfo,
}

impl Found {
    fn counts(&self) -> Counts {
        let delayed = self.info.delayed;
        let Some(group) = self.info.group(GROUP) else {
            return Counts { messages: self.info.messages, delayed, subscriptions: 0 };
        };
        Counts {
            messages: group.lag_messages.saturating_sub(group.leased) + delayed,
            delayed,
            subscriptions: group.consumers.saturating_sub(self.queue.owner.is_some().into()),
        }
    }
}

impl Connection {
    /// Sends nothing.
    pub fn new(host: VirtualHost) -> Self {
        Self { host, id: random::id(), owned: Mutex::default(), renewed: Mutex::default() }
    }

    /// Creates a queue. Succeeds too if it exists with these options. Without a name, it gets a
    /// new one. Returns its name and what it has.
    pub async fn declare_queue(
        &self,
        name: &str,
        options: QueueOptions,
    ) -> Result<(String, Counts), Error> {
        options.check()?;
        let generated = format!("amq.gen-{:016x}{:016x}", random::id(), random::id());
        let own_name = if name.is_empty() { &generated } else { name };
        let owner = options.is_exclusive.then_some(self.id);
        let queue = Queue { name: own_name.to_owned(), options, owner, bindings: BTreeSet::new() };
        loop {
            let found = self.find(own_name).await?;
            if let Some(found) = found.as_ref().filter(|found| found.version > 0) {
                found.queue.check_equivalent(&queue.options)?;
                self.renew(found).await?;
                return Ok((queue.name, found.counts()));
            }
            if !name.is_empty() {
                check_not_reserved("queue", name)?;
            }
            if self.create(&queue, found.as_ref()).await? {
                return Ok((queue.name, found.map(|found| found.counts()).unwrap_or_default()));
            }
        }
    }

    /// The options of a queue that this connection may use, and what it has. It counts as use.
    pub async fn inspect_queue(&self, name: &str) -> Result<(QueueOptions, Counts), Error> {
        let found = self.get(name).await?;
        self.show_use(&found).await?;
        let counts = found.counts();
        Ok((found.queue.options, counts))
    }

    /// Binds a queue to an exchange. From the return on, every publisher routes by the binding.
    pub async fn bind(
        &self,
        queue: &str,
        exchange: &str,
        routing_key: &str,
        arguments: Table,
    ) -> Result<(), Error> {
        let found = self.host.exchange(exchange).await?;
        let is_mode =
            |value: &Value| matches!(value, Value::Text(it) if HEADER_MODES.contains(&it.as_str()));
        let is_for_headers = found.exchange.options.kind == ExchangeKind::Headers;
        if is_for_headers && !arguments.get("x-match").is_none_or(is_mode) {
            let why = format!("'x-match' is one of {}", HEADER_MODES.join(", "));
            return Err(Refusal::PreconditionFailed.because(why));
        }
        let routing_key = routing_key.to_owned();
        let binding = Binding { exchange: found.exchange.id, routing_key, arguments };
        let is_new = self.change_bindings(queue, |all| all.insert(binding.clone())).await?;
        let is_new = is_new.ok_or_else(|| no_queue(queue))?;
        self.host.note_bound(found).await?;
        if is_new { self.host.watch.await_publishers().await } else { self.host.release().await }
    }

    /// The reverse. Succeeds too if there is no such binding, queue or exchange.
    pub async fn unbind(
        &self,
        queue: &str,
        exchange: &str,
        routing_key: &str,
        arguments: Table,
    ) -> Result<(), Error> {
        let Some(found) = self.host.find_exchange(exchange).await? else { return Ok(()) };
        let routing_key = routing_key.to_owned();
        let binding = Binding { exchange: found.exchange.id, routing_key, arguments };
        if self.change_bindings(queue, |all| all.remove(&binding)).await? == Some(true) {
            self.host.watch.await_publishers().await?;
        }
        Ok(())
    }

    /// Deletes the messages of a queue that no consumer holds. Returns their number.
    pub async fn purge_queue(&self, name: &str) -> Result<u64, Error> {
        let found = self.get(name).await?;
        let address = self.host.address_of(name);
        if found.info.group(GROUP).is_some_and(|group| group.leased > 0) {
            return self.host.cancel_waiting(&address, found.counts().messages).await;
        }
        let count = self.client().purge_address(address.as_str())?.execute().await?;
        Ok(count.unwrap_or(found.counts().messages))
    }

    /// Deletes a queue with its messages and bindings. Returns the number of messages that no
    /// consumer held. Succeeds too if there is no such queue.
    pub async fn delete_queue(&self, name: &str, only_if: DeleteIf) -> Result<u64, Error> {
        let Some(found) = self.find(name).await? else { return Ok(0) };
        let counts = found.counts();
        if only_if.unused_but_for.is_some_and(|idle| counts.subscriptions > idle) {
            return Err(Refusal::PreconditionFailed.because(format!("queue '{name}' in use")));
        }
        if only_if.empty && counts.messages > 0 {
            return Err(Refusal::PreconditionFailed.because(format!("queue '{name}' not empty")));
        }
        self.remove(name).await?;
        // A later queue of this name must get nothing by the bindings of this one.
        if !found.queue.bindings.is_empty() {
            self.host.watch.await_publishers().await?;
        }
        Ok(counts.messages)
    }

    /// Call it when a consumer has subscribed to a queue with these options. From then on, an
    /// auto-delete queue ends if its consumers are killed.
    pub async fn consumer_began(&self, name: &str, options: &QueueOptions) -> Result<(), Error> {
        if options.is_auto_delete && !options.is_exclusive {
            self.set_idle_time(name, RETURN_TIME).await?;
        }
        Ok(())
    }

    /// Call it when a consumer of an auto-delete queue is cancelled. The queue ends if that was
    /// its last one.
    ///
    /// * `idle`: subscriptions to it that only hold messages and consume no more.
    pub async fn consumer_ended(&self, name: &str, idle: u64) -> Result<(), Error> {
        let Some(found) = self.find(name).await? else { return Ok(()) };
        if found.queue.options.is_auto_delete && found.counts().subscriptions <= idle {
            self.remove(name).await?;
        }
        Ok(())
    }

    /// Deletes the exclusive queues of this connection. After a failure the cluster ends them.
    pub async fn close(&self) -> Result<(), Error> {
        let owned = std::mem::take(&mut *lock(&self.owned));
        // The subscriptions end now, also if the cluster does not respond.
        for name in Vec::from_iter(owned.into_keys()) {
            // It may have ended in an outage, and another connection may have its name by now.
            let stored = self.host.store.read(&self.host.address_of(&name)).await?;
            if queue_of(&name, stored).is_some_and(|(queue, _)| queue.owner == Some(self.id)) {
                self.remove(&name).await?;
            }
        }
        self.host.release().await
    }

    fn client(&self) -> &SwarmMq {
        &self.host.store.client
    }

    async fn get(&self, name: &str) -> Result<Found, Error> {
        self.find(name).await?.ok_or_else(|| no_queue(name))
    }

    /// Refuses the exclusive queue of another connection, or deletes it if its owner is dead.
    async fn find(&self, name: &str) -> Result<Option<Found>, Error> {
        let address = self.host.address_of(name);
        let mut absent: Option<(u64, Instant)> = None;
        loop {
            let (stored, info) =
                try_join(self.host.store.read(&address), self.info(&address)).await?;
            let Some(((queue, version), info)) = queue_of(name, stored).zip(info) else {
                return Ok(None);
            };
            let Some(owner) = queue.owner.filter(|owner| *owner != self.id) else {
                return Ok(Some(Found { queue, version, info }));
            };
            if info.group(GROUP).is_some_and(|group| group.consumers > 0) {
                return Err(queue.locked());
            }
            absent.take_if(|(awaited, _)| *awaited != owner);
            if absent.get_or_insert((owner, Instant::now())).1.elapsed() >= OWNER_WAIT {
                self.remove(name).await?;
                return Ok(None);
            }
            tokio::time::sleep(OWNER_CHECK_PAUSE).await;
        }
    }

    async fn info(&self, address: &Address) -> Result<Option<AddressInfo>, Error> {
        Ok(unless(Code::NoSuchAddress, self.client().address_info(address.as_str()).await)?)
    }

    /// False: another connection has declared or deleted it meanwhile.
    ///
    /// * `adopted`: its address, if that exists without a definition.
    async fn create(&self, queue: &Queue, adopted: Option<&Found>) -> Result<bool, Error> {
        let address = self.host.address_of(&queue.name);
        // The name of a message is free again as soon as it is settled, and takes no memory then.
        let harmless = AddressOptions::default()
            .message_bytes_max(MESSAGE_BYTES_MAX)
            .dedup_window(Duration::ZERO);
        self.host.create_address(&address, harmless).await?;
        match self.client().create_group(address.as_str(), GROUP, Some(StartAt::Oldest)).await {
            Ok(())
            | Err(client::Error::Failed { code: Code::Exists, .. })
            | Err(client::Error::Unknown { code: Code::Exists, .. }) => {}
            Err(error) => return Err(error.into()),
        }
        if !self.host.store.write(&address, 0, &Definition::Queue(queue.clone())).await? {
            return Ok(false);
        }
        // Only the declaration that has won may set what deletes messages.
        if queue.options.is_exclusive {
            let subscription = self.subscribe_idle(&address).await?;
            lock(&self.owned).insert(queue.name.clone(), subscription);
        }
        let settings = settings_of(&queue.options, adopted.map(|found| &found.info.options));
        if settings != AddressOptions::default() {
            self.client().update_address(address.as_str(), settings.discard(true)).await?;
        }
        if queue.options.is_ephemeral() {
            // In data format 3 the address expires only once it is empty.
            let request = AdminRequest::AddressMakeEphemeral(address);
            unless(Code::Version, self.client().admin(request).await)?;
        }
        Ok(true)
    }

    /// Follows a further declaration. RabbitMQ would have deleted an auto-delete queue whose
    /// consumers are dead, and created one that waits for its first consumer.
    async fn renew(&self, found: &Found) -> Result<(), Error> {
        let options = &found.queue.options;
        let idle_time = idle_time_of(options);
        let is_abandoned = options.is_auto_delete
            && found.counts().subscriptions == 0
            && found.info.options.expire_after != Some(idle_time);
        if is_abandoned {
            self.set_idle_time(&found.queue.name, idle_time).await?;
        }
        self.show_use(found).await
    }

    /// Restarts the time of `x-expires`.
    async fn show_use(&self, found: &Found) -> Result<(), Error> {
        let Queue { name, options, .. } = &found.queue;
        // Otherwise it ends because its consumers are dead, even if others declare it.
        let is_by_expires = found.info.options.expire_after == Some(idle_time_of(options));
        let can_expire = options.expires().is_some() && !options.is_exclusive && is_by_expires;
        if !can_expire || found.counts().subscriptions > 0 {
            return Ok(());
        }
        let now = Instant::now();
        if lock(&self.renewed).get(name).is_some_and(|at| now - *at < RENEWAL_PAUSE) {
            return Ok(());
        }
        self.subscribe_idle(&self.host.address_of(name)).await?.close().await;
        let mut renewed = lock(&self.renewed);
        renewed.retain(|_, at| now - *at < RENEWAL_PAUSE);
        renewed.insert(name.clone(), now);
        Ok(())
    }

    /// A consumer fetches nothing until it is asked for a message.
    async fn subscribe_idle(&self, address: &Address) -> Result<Consumer, Error> {
        let options = SubscribeOptions::default().group(GROUP).prefetch(0).create(false);
        Ok(self.client().subscribe(address.as_str(), options).await?)
    }

    async fn set_idle_time(&self, name: &str, time: Duration) -> Result<(), Error> {
        let address = self.host.address_of(name);
        let options = AddressOptions::default().expire_after(time);
        unless(Code::NoSuchAddress, self.client().update_address(address.as_str(), options).await)?;
        Ok(())
    }

    /// Returns whether `change` has changed anything. `None`: there is no such queue.
    async fn change_bindings(
        &self,
        name: &str,
        change: impl Fn(&mut BTreeSet<Binding>) -> bool,
    ) -> Result<Option<bool>, Error> {
        let address = self.host.address_of(name);
        loop {
            let Some(Found { mut queue, version, .. }) = self.find(name).await? else {
                return Ok(None);
            };
            if !change(&mut queue.bindings) {
                return Ok(Some(false));
            }
            if self.host.store.write(&address, version, &Definition::Queue(queue)).await? {
                return Ok(Some(true));
            }
        }
    }

    async fn remove(&self, name: &str) -> Result<(), Error> {
        self.host.remove_address(&self.host.address_of(name)).await?;
        lock(&self.owned).remove(name);
        Ok(())
    }
}

/// The queue at an address, and the version of its definition.
fn queue_of(name: &str, stored: Option<Stored>) -> Option<(Queue, u64)> {
    match stored? {
        Stored { definition: Some(Definition::Queue(queue)), version } => Some((queue, version)),
        _ => Some((Queue::undeclared(name), 0)),
    }
}

/// Time without a subscription after which a new queue ends. Zero: never.
fn idle_time_of(options: &QueueOptions) -> Duration {
    match options.expires() {
        _ if options.is_exclusive => RETURN_TIME,
        Some(expires) => expires.saturating_add(USE_REPORT_TIME).max(RETURN_TIME),
        None => Duration::ZERO,
    }
}

/// The settings that a new queue needs beyond those with which its address is created.
///
/// * `adopted`: those of the address, if it existed before. What an operator has chosen stays.
fn settings_of(options: &QueueOptions, adopted: Option<&AddressOptions>) -> AddressOptions {
    let mut settings = AddressOptions::default();
    if options.is_ephemeral() {
        settings = settings.expire_after(idle_time_of(options)).max_age(Duration::ZERO);
    }
    if let Some(ttl) = options.message_ttl() {
        settings = settings.max_age(ttl.max(Duration::from_millis(1)));
    }
    if options.dead_letter_target().is_some() {
        settings = settings.dead_letters_expired(true);
    }
    let default_window = Duration::from_hours(24);
    if adopted.is_some_and(|it| it.dedup_window == Some(default_window)) {
        settings = settings.dedup_window(Duration::ZERO);
    }
    settings
}

fn no_queue(name: &str) -> Error {
    Refusal::NotFound.because(format!("no queue '{name}'"))
}

/// No code under these locks can panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
