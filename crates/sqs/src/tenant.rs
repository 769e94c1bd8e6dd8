//! The connections of one principal to the cluster, and its queues and topics.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak, atomic::AtomicUsize},
    time::Duration,
};

use swarmmq_client::{
    Address, Code, Error, Metadata, Options, Order, Producer, ProducerOptions, PublicKey, SwarmMq,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::Instant,
};

use crate::{
    definition::Definition,
    error::{self, Result, no_queue},
    group_queue::GroupQueue,
    names::{self, Service},
};

/// The group that SQS clients receive as, unless their queue stands for another.
pub(crate) const GROUP: &str = "default";
/// Longest wait for the cluster. SDKs give a request a minute, and a long poll needs 20 s of that.
pub(crate) const DEADLINE: Duration = Duration::from_secs(10);
/// Time for which a change of attributes through another front end can go unnoticed.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// A node takes 256 pulls on a connection, and one that was given up counts for a moment longer.
const PULLS_PER_CONNECTION: usize = 200;
const CONNECTIONS_MAX: usize = 128;
/// Long polls of one queue that wait in the cluster. Further ones wait here, which costs less.
const WAITING_PULLS_MAX: usize = 16;
/// Longer than it takes a front end to continue for one that was killed.
const FORWARDING_TIME_MAX: Duration = Duration::from_secs(20);

/// A principal, and the addresses that are its queues.
#[derive(Debug)]
pub struct Tenant {
    pub(crate) prefix: String,
    /// The queues that are no addresses below the prefix, by name.
    group_queues: BTreeMap<String, GroupQueue>,
    options: Options,
    pub(crate) client: SwarmMq,
    pub(crate) producer: Producer,
    /// The connections for pulls, each with the number that it can still take.
    pulling: tokio::sync::Mutex<Vec<(SwarmMq, Arc<Semaphore>)>>,
    /// By service and name.
    resources: Mutex<BTreeMap<(Service, String), Arc<Resource>>>,
    /// Gets what it reads of queues and topics whose messages are to be forwarded.
    pub(crate) sources: Mutex<Option<mpsc::UnboundedSender<Arc<Resource>>>>,
    /// One permit, for the thread that applies its filter policies.
    pub(crate) filtering: Semaphore,
    long_polls: Mutex<BTreeMap<String, Weak<Semaphore>>>,
    pub(crate) buffered: Buffered,
}

/// Bytes of the bodies that a front end holds for one tenant.
#[derive(Debug, Default)]
pub(crate) struct Buffered {
    pub(crate) requests: Arc<AtomicUsize>,
    pub(crate) responses: Arc<AtomicUsize>,
}

/// A queue or a topic as of one moment.
#[derive(Debug)]
pub(crate) struct Resource {
    pub(crate) service: Service,
    pub(crate) name: String,
    pub(crate) address: String,
    /// The group that a queue receives as.
    pub(crate) group: String,
    pub(crate) is_fifo: bool,
    pub(crate) definition: Definition,
    /// Who has signed the definition.
    pub(crate) writer: Option<PublicKey>,
    /// Of the metadata. 0: no front end has completed its creation.
    pub(crate) version: u64,
    read_at: Instant,
}

/// No code that can panic runs under these locks.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Tenant {
    /// Connects as the principal of `options`. The queue `NAME` is the address `PREFIX.NAME`,
    /// unless `queues` has that name.
    ///
    /// Fails like [`SwarmMq::connect`], and with [`Error::Name`] if `prefix` is no address.
    pub async fn connect(
        options: Options,
        prefix: &str,
        queues: &[GroupQueue],
    ) -> std::result::Result<Arc<Self>, Error> {
        let mut group_queues = BTreeMap::new();
        for queue in queues {
            if group_queues.insert(queue.name.clone(), queue.clone()).is_some() {
                return Err(Error::Configuration(format!(
                    "the queue {} is given twice",
                    queue.name
                )));
            }
        }
        let longest = names::address_of(prefix, Service::Sns, &("x".repeat(200) + ".fifo"));
        Address::parse(&names::filters_of(&longest.expect("a valid name")))
            .map_err(|error| Error::Name { given: prefix.to_owned(), error })?;
        if prefix.contains(".-") {
            let why = format!("a segment of the prefix {prefix} begins with a hyphen");
            return Err(Error::Configuration(why));
        }
        let options = options.deadline(DEADLINE).sends_create(false);
        let client = SwarmMq::connect(options.clone()).await?;
        let producer =
            client.producer(ProducerOptions::default().in_flight(1 << 16).deadline(DEADLINE));
        let pulling = vec![(client.clone(), Arc::new(Semaphore::new(PULLS_PER_CONNECTION)))].into();
        let (resources, sources, long_polls, buffered) = Default::default();
        Ok(Arc::new(Self {
            prefix: prefix.to_owned(),
            group_queues,
            options,
            client,
            producer,
            pulling,
            resources,
            sources,
            filtering: Semaphore::new(1),
            long_polls,
            buffered,
        }))
    }

    /// A producer for copies of stored messages. A full quota does not stop it.
    pub(crate) fn copier(&self, deadline: Duration) -> Producer {
        self.client.producer(ProducerOptions::default().deadline(deadline).forwards(true))
    }

    pub(crate) fn principal(&self) -> &str {
        self.options.keyring.principal()
    }

    pub(crate) fn group_queue(&self, name: &str) -> Option<&GroupQueue> {
        self.group_queues.get(name)
    }

    /// The address of a queue or topic, to send to it or to change it.
    pub(crate) fn address_of(&self, service: Service, name: &str) -> Result<String> {
        if let Some(queue) = self.group_queue(name).filter(|_| service == Service::Sqs) {
            return Err(queue.only_receives());
        }
        names::address_of(&self.prefix, service, name).ok_or_else(no_queue)
    }

    /// The names of all queues or topics, sorted.
    pub(crate) async fn names(&self, service: Service) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for address in self.client.addresses().await? {
            names.extend(names::name_of(&self.prefix, service, &address));
            if service == Service::Sns && names::has_hash(&self.prefix, &address) {
                let content = self.client.metadata(&address).await?.content;
                let Definition { arn, .. } = serde_json::from_slice(&content).unwrap_or_default();
                names.extend(arn.rsplit_once(':').map(|(_, name)| name.to_owned()));
            }
        }
        if service == Service::Sqs {
            names.extend(self.group_queues.keys().cloned());
        }
        names.sort();
        names.dedup();
        Ok(names)
    }

    /// All that the principal can read. Cost: one request for each.
    pub(crate) async fn all(&self, service: Service) -> Result<Vec<Arc<Resource>>> {
        let mut all = Vec::new();
        for name in self.names(service).await? {
            match self.read(service, &name).await {
                // It was deleted, or this address cannot be one.
                Err(fault) if fault.kind.is_of_sender() || fault.kind == error::INTERNAL => {}
                resource => all.push(resource?),
            }
        }
        Ok(all)
    }

    /// The queue or topic as it was up to a second ago.
    pub(crate) async fn cached(&self, service: Service, name: &str) -> Result<Arc<Resource>> {
        let known = lock(&self.resources).get(&(service, name.to_owned())).cloned();
        match known.filter(|it| it.read_at.elapsed() < CACHE_TIME) {
            Some(resource) => Ok(resource),
            None => Box::pin(self.read(service, name)).await,
        }
    }

    /// The queue or topic as it is now.
    pub(crate) async fn read(&self, service: Service, name: &str) -> Result<Arc<Resource>> {
        if let Some(queue) = self.group_queue(name).filter(|_| service == Service::Sqs) {
            return Box::pin(self.read_group_queue(queue)).await;
        }
        let (address, read_at) = (self.address_of(service, name)?, Instant::now());
        let found = self.client.metadata_with_writer(&address).await;
        let (Metadata { version, content }, writer) =
            found.inspect_err(|_| self.forget(service, name))?;
        let definition = match content.is_empty() {
            true => Definition::default(),
            false => serde_json::from_slice(&content).map_err(|_| {
                error::INTERNAL
                    .because(format!("Another program has written the metadata of {address}."))
            })?,
        };
        let (name, is_fifo) = (name.to_owned(), names::is_fifo(name));
        if is_fifo && version == 0 && self.client.address_info(&address).await?.order != Order::Key
        {
            return Err(error::PARAMETER.because(format!(
                "A native client has created {address} without the order key, so it cannot be FIFO. Empty it, remove it with `swarmmq address rm`, and create it here first."
            )));
        }
        let resource = Arc::new(Resource {
            service,
            name,
            address,
            group: GROUP.to_owned(),
            is_fifo,
            definition,
            writer,
            version,
            read_at,
        });
        if let Some(sources) = &*lock(&self.sources)
            && resource.definition.targets().next().is_some()
        {
            let _is_stopping = sources.send(Arc::clone(&resource)).is_err();
        }
        Ok(self.remember(resource))
    }

    /// It has the default attributes: the metadata of its address is another team's.
    async fn read_group_queue(&self, queue: &GroupQueue) -> Result<Arc<Resource>> {
        let read_at = Instant::now();
        let (address, is_fifo) = (queue.address.as_str(), names::is_fifo(&queue.name));
        // Unlike its counts, this shows that the address exists while a shard is away.
        self.client.metadata(address).await?;
        if is_fifo && self.client.address_info(address).await?.order != Order::Key {
            let why = format!("{address} lacks the order key, so no FIFO queue can stand for it.");
            return Err(error::PARAMETER.because(why));
        }
        Ok(self.remember(Arc::new(Resource {
            service: Service::Sqs,
            name: queue.name.clone(),
            address: queue.address.to_string(),
            group: queue.group.to_string(),
            is_fifo,
            definition: Definition::default(),
            writer: None,
            version: 0,
            read_at,
        })))
    }

    fn remember(&self, resource: Arc<Resource>) -> Arc<Resource> {
        let key = (resource.service, resource.name.clone());
        let mut all = lock(&self.resources);
        // A slow read must not undo what a later one has seen.
        if all.get(&key).is_none_or(|known| known.read_at <= resource.read_at) {
            all.insert(key, Arc::clone(&resource));
        }
        resource
    }

    fn forget(&self, service: Service, name: &str) {
        lock(&self.resources).remove(&(service, name.to_owned()));
    }

    /// Frees what is kept for queues that nobody uses.
    pub(crate) fn forget_unused(&self) {
        lock(&self.resources).retain(|_, it| it.read_at.elapsed() < CACHE_TIME);
        lock(&self.long_polls).retain(|_, slots| slots.strong_count() > 0);
    }

    /// Removes an address with all that it has.
    pub(crate) async fn remove(&self, address: &str) -> Result<()> {
        let removed = self.client.remove_address(address)?.execute().await;
        lock(&self.resources).retain(|_, it| it.address != address);
        Ok(removed.map(drop)?)
    }

    /// Lets `status` report the messages of a new group that no front end forwards.
    pub(crate) async fn limit_wait(&self, address: &str, group: &str) -> Result<()> {
        match self.client.limit_group_wait(address, group, Some(FORWARDING_TIME_MAX)).await {
            // In data format 3 the name of the group sets the same limit.
            Ok(()) | Err(Error::Failed { code: Code::Version, .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Stores a definition in the place of that of `old`. Returns false if it has changed since.
    pub(crate) async fn write(&self, old: &Resource, definition: &Definition) -> Result<bool> {
        let address = self.address_of(old.service, &old.name)?;
        let targets = Vec::from_iter(definition.targets());
        self.check_targets(None, targets.clone()).await?;
        let content = serde_json::to_vec(definition).expect("its keys are texts").into();
        let written =
            self.client.set_metadata(&address, Metadata { version: old.version, content }).await;
        self.forget(old.service, &old.name);
        if !targets.is_empty() && matches!(written, Ok(true)) {
            // That starts the forwarding. After an error, its next use or the next search does.
            let _is_postponed = self.read(old.service, &old.name).await.is_err();
        }
        Ok(written?)
    }

    /// Changes a definition, again and again until no other change comes between.
    pub(crate) async fn change<T>(
        &self,
        service: Service,
        name: &str,
        change: impl Fn(&mut Definition) -> Result<T>,
    ) -> Result<T> {
        let began = Instant::now();
        while began.elapsed() < DEADLINE {
            let old = self.read(service, name).await?;
            let mut definition = old.definition.clone();
            let result = change(&mut definition)?;
            if self.write(&old, &definition).await? {
                return Ok(result);
            }
        }
        Err(error::UNAVAILABLE.because("Other requests keep changing it."))
    }

    /// The permits for long polls of a queue.
    pub(crate) fn long_polls(&self, name: &str) -> Arc<Semaphore> {
        let mut all = lock(&self.long_polls);
        all.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let slots = Arc::new(Semaphore::new(WAITING_PULLS_MAX));
            all.insert(name.to_owned(), Arc::downgrade(&slots));
            slots
        })
    }

    /// A connection that takes one more pull while the permit is held.
    pub(crate) async fn for_pull(&self) -> Result<(SwarmMq, OwnedSemaphorePermit)> {
        let mut all = self.pulling.lock().await;
        loop {
            let free = |(client, slots): &(SwarmMq, Arc<Semaphore>)| {
                Arc::clone(slots).try_acquire_owned().ok().map(|permit| (client.clone(), permit))
            };
            if let Some(found) = all.iter().find_map(free) {
                return Ok(found);
            }
            if all.len() == CONNECTIONS_MAX {
                return Err(error::UNAVAILABLE.because("Too many receives are under way."));
            }
            let client = SwarmMq::connect(self.options.clone()).await?;
            all.push((client, Arc::new(Semaphore::new(PULLS_PER_CONNECTION))));
        }
    }

    /// Ends its sessions and connections in order.
    pub(crate) async fn close(&self) {
        for (client, _) in std::mem::take(&mut *self.pulling.lock().await) {
            client.close().await;
        }
    }
}
