//! A publisher's copy of all bindings, kept current by the catalog watch.
//!
//! Invariant: a copy is used only under its lease, or by calls that began before it was read. An
//! idle publisher holds no lease and sends nothing.
//!
//! A cluster in data format 3 has no watch. There the copy lasts as long as a lease without one,
//! and each change waits for that time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::{StreamExt, TryStreamExt, stream};
use swarmmq_client::{
    self as client, Address, AdminRequest, AdminResponse, Code, Metadata,
    admin::watch::{Edition, WATCH_LEASE, WATCHED_MARK, WatchReply, WatchRequest, WatchStep},
};
use tokio::{sync::Mutex, time::Instant};

use crate::{
    definition::Definition,
    error::Error,
    random,
    routes::Routes,
    store::{Store, unexpected},
};

/// A lease ends here this much earlier than at its leader, whose clock can be faster.
const LEASE_MARGIN: Duration = Duration::from_millis(100);
/// Requests for metadata that are open at a time, in a cluster without the watch.
const READS_AT_ONCE: usize = 32;

#[derive(Debug)]
pub(crate) struct Watch {
    store: Arc<Store>,
    copy: Mutex<Copy>,
}

#[derive(Debug, Default)]
struct Copy {
    /// By version. `None`: it belongs to a longer prefix.
    definitions: BTreeMap<u64, Option<(Address, Definition)>>,
    routes: Arc<Routes>,
    /// When the read began that has found `routes` current.
    read_at: Option<Instant>,
    lease: Option<Arc<Lease>>,
}

#[derive(Debug)]
struct Lease {
    /// `None`: no leader knows of it.
    id: Option<u64>,
    until: Instant,
    has_ended: AtomicBool,
}

impl Watch {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self { store, copy: Mutex::default() }
    }

    /// The routes with every change that was confirmed before this call.
    pub(crate) async fn routes(&self) -> Result<Arc<Routes>, Error> {
        let asked_at = Instant::now();
        let mut copy = self.copy.lock().await;
        let is_leased = copy.lease.as_ref().is_some_and(|lease| lease.holds_at(asked_at));
        if !is_leased && copy.read_at <= Some(asked_at) {
            self.read(&mut copy).await?;
        }
        Ok(Arc::clone(&copy.routes))
    }

    /// The routes with every change that was committed before this call.
    pub(crate) async fn fresh_routes(&self) -> Result<Arc<Routes>, Error> {
        let mut copy = self.copy.lock().await;
        self.read(&mut copy).await?;
        Ok(Arc::clone(&copy.routes))
    }

    /// Returns when no publisher routes by a copy from before this call any more.
    pub(crate) async fn await_publishers(&self) -> Result<(), Error> {
        if request(&self.store, WatchStep::AwaitWatchers).await?.is_none() {
            tokio::time::sleep(WATCH_LEASE).await;
        }
        Ok(())
    }

    /// Ends the lease, so that no change has to wait for a process that is about to exit.
    pub(crate) async fn release(&self) -> Result<(), Error> {
        let lease = self.copy.lock().await.lease.take();
        match lease.filter(|lease| lease.holds_at(Instant::now())) {
            Some(lease) => lease.release(&self.store).await,
            None => Ok(()),
        }
    }

    async fn read(&self, copy: &mut Copy) -> Result<(), Error> {
        let mut has_changed = copy.read_at.take().is_none();
        copy.lease = None;
        loop {
            let began_at = Instant::now();
            let id = random::id();
            let known = Edition::of(copy.definitions.keys().copied());
            let reply = request(&self.store, WatchStep::Read { lease: id, known }).await?;
            let id = reply.is_some().then_some(id);
            let reply = match reply {
                Some(reply) => reply,
                None => self.read_without_watch(copy).await?,
            };
            let is_leased = match reply {
                WatchReply::Unchanged { is_leased } => is_leased,
                WatchReply::Changed { is_leased, versions, newer } => {
                    has_changed = true;
                    if !self.update(copy, versions, newer).await? {
                        continue;
                    }
                    is_leased
                }
                WatchReply::Outdated | WatchReply::Ended => return Err(unexpected()),
            };
            if has_changed {
                let own = copy.definitions.values().flatten();
                copy.routes = Arc::new(Routes::of(own.map(|(address, it)| (address, it))));
            }
            copy.read_at = Some(began_at);
            copy.lease = is_leased.then(|| self.hold(id, began_at));
            return Ok(());
        }
    }

    /// Applies one response. Returns whether the copy is complete.
    async fn update(
        &self,
        copy: &mut Copy,
        versions: Vec<u64>,
        newer: Vec<(Address, Metadata)>,
    ) -> Result<bool, Error> {
        let versions = BTreeSet::from_iter(versions);
        copy.definitions.retain(|version, _| versions.contains(version));
        // A forced recovery can bring back versions that are older than the copy's.
        if newer.is_empty() && copy.definitions.len() < versions.len() {
            if copy.definitions.is_empty() {
                return Err(unexpected());
            }
            copy.definitions.clear();
        }
        for (address, metadata) in newer {
            let definition = match self.store.names.has(&address) {
                true => Some(self.store.open(&address, &metadata).await?),
                false => None,
            };
            copy.definitions.insert(metadata.version, definition.map(|it| (address, it)));
        }
        Ok(copy.definitions.len() >= versions.len())
    }

    /// What the watch would respond. Cost: one request for each queue and exchange.
    async fn read_without_watch(&self, copy: &Copy) -> Result<WatchReply, Error> {
        let Store { client, names, .. } = &*self.store;
        let listed = client.list_below(&names.wildcard).await?;
        let own = listed.into_iter().map(|(address, _)| address).filter(|it| names.has(it));
        let read = async |address: Address| {
            let metadata = self.store.metadata(&address).await?;
            Ok::<_, Error>((address, metadata.unwrap_or_default()))
        };
        let reads = Vec::from_iter(own.map(read));
        let mut all: Vec<_> =
            stream::iter(reads).buffer_unordered(READS_AT_ONCE).try_collect().await?;
        all.retain(|(_, metadata)| metadata.content.first() == Some(&WATCHED_MARK));
        let versions = all.iter().map(|(_, metadata)| metadata.version).collect();
        all.retain(|(_, metadata)| !copy.definitions.contains_key(&metadata.version));
        Ok(WatchReply::Changed { is_leased: true, versions, newer: all })
    }

    /// Keeps a lease that was requested at `began_at`, and gives it up at the first change.
    fn hold(&self, id: Option<u64>, began_at: Instant) -> Arc<Lease> {
        let until = began_at + (WATCH_LEASE - LEASE_MARGIN);
        let lease = Arc::new(Lease { id, until, has_ended: AtomicBool::new(false) });
        if let Some(id) = id {
            let store = Arc::clone(&self.store);
            let lease = Arc::clone(&lease);
            tokio::spawn(async move {
                let reply = request(&store, WatchStep::AwaitChange(id)).await;
                lease.has_ended.store(true, SeqCst);
                if reply == Ok(Some(WatchReply::Outdated)) {
                    // Otherwise the lease lapses, which only delays the change.
                    let _is_released = lease.release(&store).await.is_ok();
                }
            });
        }
        lease
    }
}

impl Lease {
    fn holds_at(&self, time: Instant) -> bool {
        time < self.until && !self.has_ended.load(SeqCst)
    }

    async fn release(&self, store: &Store) -> Result<(), Error> {
        let Some(id) = self.id else { return Ok(()) };
        request(store, WatchStep::Release(id)).await.map(drop)
    }
}

/// `None`: the cluster, or this client's node, has no watch.
async fn request(store: &Store, step: WatchStep) -> Result<Option<WatchReply>, Error> {
    let request = WatchRequest { wildcard: store.names.wildcard.clone(), step };
    match store.client.admin(AdminRequest::Watch(request)).await {
        Ok(Some(AdminResponse::Watch(reply))) => Ok(Some(reply)),
        Ok(_) => Err(unexpected()),
        Err(client::Error::Failed { code: Code::Version, .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
