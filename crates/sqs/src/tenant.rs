//! The connections of one principal to the cluster, and its queues.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak, atomic::AtomicUsize},
    time::Duration,
};

use swarmmq_client::{
    Address, Error, Metadata, Options, Order, Producer, ProducerOptions, SwarmMq,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use crate::{
    definition::{Definition, Redrive, redrive_in},
    error::{self, Result, no_queue},
    names,
};

/// The group that SQS clients receive as.
pub(crate) const GROUP: &str = "default";
/// Longest wait for the cluster. SDKs give a request a minute, and a long poll needs 20 s of that.
const DEADLINE: Duration = Duration::from_secs(10);
/// Time for which a change of attributes through another front end can go unnoticed.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// A node takes 256 pulls on a connection, and one that was given up counts for a moment longer.
const PULLS_PER_CONNECTION: usize = 200;
const CONNECTIONS_MAX: usize = 128;
/// Long polls of one queue that wait in the cluster. Further ones wait here, which costs less.
const WAITING_PULLS_MAX: usize = 16;

/// A principal, and the addresses that are its queues.
#[derive(Debug)]
pub struct Tenant {
    prefix: String,
    options: Options,
    pub(crate) client: SwarmMq,
    pub(crate) producer: Producer,
    /// The connections for pulls, each with the number that it can still take.
    pulling: tokio::sync::Mutex<Vec<(SwarmMq, Arc<Semaphore>)>>,
    queues: Mutex<BTreeMap<String, Arc<Queue>>>,
    long_polls: Mutex<BTreeMap<String, Weak<Semaphore>>>,
    pub(crate) buffered: Buffered,
}

/// Bytes of the bodies that a front end holds for one tenant.
#[derive(Debug, Default)]
pub(crate) struct Buffered {
    pub(crate) requests: Arc<AtomicUsize>,
    pub(crate) responses: Arc<AtomicUsize>,
}

/// A queue as of one moment.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) is_fifo: bool,
    pub(crate) definition: Definition,
    pub(crate) redrive: Option<Redrive>,
    /// Of the metadata. 0: no front end has completed its creation.
    pub(crate) version: u64,
    read_at: Instant,
}

/// No code that can panic runs under these locks.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Tenant {
    /// Connects as the principal of `options`. The queue `NAME` is the address `PREFIX.NAME`.
    ///
    /// Fails like [`SwarmMq::connect`], and with [`Error::Name`] if `prefix` is no address.
    pub async fn connect(options: Options, prefix: &str) -> std::result::Result<Arc<Self>, Error> {
        let longest = names::address_of(prefix, &"x".repeat(80)).expect("a valid name") + ".dlq";
        Address::parse(&longest)
            .map_err(|error| Error::Name { given: prefix.to_owned(), error })?;
        let options = options.deadline(DEADLINE).sends_create(false);
        let client = SwarmMq::connect(options.clone()).await?;
        let producer =
            client.producer(ProducerOptions::default().in_flight(1 << 16).deadline(DEADLINE));
        let pulling = vec![(client.clone(), Arc::new(Semaphore::new(PULLS_PER_CONNECTION)))].into();
        let (prefix, (queues, long_polls, buffered)) = (prefix.to_owned(), Default::default());
        Ok(Arc::new(Self {
            prefix,
            options,
            client,
            producer,
            pulling,
            queues,
            long_polls,
            buffered,
        }))
    }

    pub(crate) fn address_of(&self, name: &str) -> Result<String> {
        names::address_of(&self.prefix, name).ok_or_else(no_queue)
    }

    /// The names of all queues, sorted.
    pub(crate) async fn names(&self) -> Result<Vec<String>> {
        let addresses = self.client.addresses().await?;
        let mut names: Vec<_> =
            addresses.iter().filter_map(|it| names::name_of(&self.prefix, it)).collect();
        names.sort();
        Ok(names)
    }

    /// The queue as it was up to a second ago.
    pub(crate) async fn cached(&self, name: &str) -> Result<Arc<Queue>> {
        let known =
            lock(&self.queues).get(name).filter(|it| it.read_at.elapsed() < CACHE_TIME).cloned();
        match known {
            Some(queue) => Ok(queue),
            None => self.read(name).await,
        }
    }

    /// The queue as it is now.
    pub(crate) async fn read(&self, name: &str) -> Result<Arc<Queue>> {
        let (address, read_at) = (self.address_of(name)?, Instant::now());
        let metadata = self.client.metadata(&address).await.inspect_err(|_| self.forget(name))?;
        let definition = match metadata.content.is_empty() {
            true => Definition::default(),
            false => serde_json::from_slice(&metadata.content).map_err(|_| {
                error::INTERNAL
                    .because(format!("Another program has written the metadata of {address}."))
            })?,
        };
        let (redrive, is_fifo) = (redrive_in(&definition.attributes), names::is_fifo(name));
        let (name, version) = (name.to_owned(), metadata.version);
        if is_fifo && version == 0 && self.client.address_info(&address).await?.order != Order::Key
        {
            return Err(error::PARAMETER.because(format!(
                "A native client has created {address} without the order key, so it can be no FIFO queue. Empty it, remove it with `swarmmq address rm`, and call CreateQueue first."
            )));
        }
        let queue =
            Arc::new(Queue { name, address, is_fifo, definition, redrive, version, read_at });
        let mut queues = lock(&self.queues);
        // A slow read must not undo what a later one has seen.
        if queues.get(&queue.name).is_none_or(|known| known.read_at <= read_at) {
            queues.insert(queue.name.clone(), Arc::clone(&queue));
        }
        Ok(queue)
    }

    pub(crate) fn forget(&self, name: &str) {
        lock(&self.queues).remove(name);
    }

    /// Frees what is kept for queues that nobody uses.
    pub(crate) fn forget_unused(&self) {
        lock(&self.queues).retain(|_, queue| queue.read_at.elapsed() < CACHE_TIME);
        lock(&self.long_polls).retain(|_, slots| slots.strong_count() > 0);
    }

    /// Stores a definition in the place of that of `queue`. Returns false if it has changed since.
    pub(crate) async fn write(&self, queue: &Queue, definition: &Definition) -> Result<bool> {
        let content = serde_json::to_vec(definition).expect("its keys are texts").into();
        let written = self
            .client
            .set_metadata(&queue.address, Metadata { version: queue.version, content })
            .await;
        self.forget(&queue.name);
        Ok(written?)
    }

    /// Changes the definition of a queue, again and again until no other change comes between.
    pub(crate) async fn change<T>(
        &self,
        name: &str,
        change: impl Fn(&mut Definition) -> Result<T>,
    ) -> Result<T> {
        let began = Instant::now();
        while began.elapsed() < DEADLINE {
            let queue = self.read(name).await?;
            let mut definition = queue.definition.clone();
            let result = change(&mut definition)?;
            if self.write(&queue, &definition).await? {
                return Ok(result);
            }
        }
        Err(error::UNAVAILABLE.because("Other requests keep changing this queue."))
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
