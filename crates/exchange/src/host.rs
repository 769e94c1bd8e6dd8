//! A virtual host: its exchanges, and what all its connections in one process share.

use std::{collections::BTreeSet, sync::Arc};

use swarmmq_client::{Address, AddressOptions, Code, Order, SwarmMq};

use crate::{
    definition::{Definition, Exchange, ExchangeOptions, Table},
    error::{Error, Refusal, unless},
    names::Names,
    random,
    store::{Store, Stored},
    watch::Watch,
};

/// The exchanges and queues below one prefix. Clones share one copy of the bindings.
///
/// Its principal needs the rules `use` and `admin` for the whole prefix.
#[derive(Clone, Debug)]
pub struct VirtualHost {
    pub(crate) store: Arc<Store>,
    pub(crate) watch: Arc<Watch>,
}

/// An exchange that exists, and the version of its definition.
pub(crate) struct FoundExchange {
    pub(crate) exchange: Exchange,
    pub(crate) version: u64,
}

impl VirtualHost {
    /// Sends nothing. `client` must not create addresses by sending: see
    /// [`Options::sends_create`](swarmmq_client::Options::sends_create).
    pub fn new(client: SwarmMq, prefix: &str) -> Result<Self, Error> {
        let store = Arc::new(Store::new(client, Names::new(prefix)?));
        Ok(Self { watch: Arc::new(Watch::new(Arc::clone(&store))), store })
    }

    /// The address that holds the messages of a queue.
    pub fn address_of(&self, queue: &str) -> Address {
        self.store.names.queue(queue)
    }

    /// Creates an exchange. Succeeds too if it exists with these options.
    pub async fn declare_exchange(
        &self,
        name: &str,
        options: ExchangeOptions,
    ) -> Result<(), Error> {
        if let Some(predeclared) = Exchange::predeclared().find(|it| it.name == name) {
            return predeclared.check_equivalent(&options);
        }
        check_not_reserved("exchange", name)?;
        let address = self.store.names.exchange(name);
        let exchange =
            Exchange { name: name.to_owned(), id: random::id(), options, was_bound: false };
        let definition = Definition::Exchange(exchange.clone());
        loop {
            let stored = self.store.read(&address).await?;
            let version = stored.as_ref().map_or(0, |stored| stored.version);
            if let Some(found) = self.existing_exchange(stored).await? {
                return found.exchange.check_equivalent(&exchange.options);
            }
            self.create_address(&address, AddressOptions::default()).await?;
            // Nobody has to wait: a publisher that lacks an exchange reads the routes again.
            if self.store.write(&address, version, &definition).await? {
                break;
            }
        }
        if exchange.options.is_auto_delete {
            self.remove_ended_exchanges().await?;
        }
        Ok(())
    }

    /// No process may be left to remove an exchange when its last queue ends. So each new one of
    /// its kind clears up, and their number stays bounded.
    async fn remove_ended_exchanges(&self) -> Result<(), Error> {
        for ended in &self.watch.fresh_routes().await?.ended {
            let address = self.store.names.exchange(&ended.name);
            let stored = self.store.read(&address).await?.and_then(|stored| stored.definition);
            if stored == Some(Definition::Exchange(ended.clone())) {
                self.remove_address(&address).await?;
            }
        }
        Ok(())
    }

    /// Fails with [`Refusal::NotFound`] unless the exchange exists.
    pub async fn check_exchange(&self, name: &str) -> Result<(), Error> {
        self.exchange(name).await.map(drop)
    }

    /// Deletes an exchange with its bindings. Succeeds too if there is none.
    pub async fn delete_exchange(&self, name: &str, if_unused: bool) -> Result<(), Error> {
        check_not_reserved("exchange", name)?;
        if if_unused && !self.bound_to(name).await?.is_empty() {
            return Err(Refusal::PreconditionFailed.because(format!("exchange '{name}' in use")));
        }
        if self.remove_address(&self.store.names.exchange(name)).await? {
            self.watch.await_publishers().await?;
        }
        Ok(())
    }

    /// The addresses of the queues that would get a message now. The exchange `""` routes to the
    /// queue that `routing_key` names, whether it exists or not.
    ///
    /// Cost: a round trip to the cluster shard after a change, and once in 1.5 s; none for `""`.
    pub async fn route(
        &self,
        exchange: &str,
        routing_key: &str,
        headers: &Table,
    ) -> Result<BTreeSet<Address>, Error> {
        if exchange.is_empty() {
            return Ok(BTreeSet::from([self.address_of(routing_key)]));
        }
        if let Some(queues) = self.watch.routes().await?.route(exchange, routing_key, headers) {
            return Ok(queues);
        }
        let routes = self.watch.fresh_routes().await?;
        routes.route(exchange, routing_key, headers).ok_or_else(|| no_exchange(exchange))
    }

    /// The addresses of the queues that have any binding to an exchange.
    pub async fn bound_to(&self, exchange: &str) -> Result<BTreeSet<Address>, Error> {
        Ok(self.watch.fresh_routes().await?.bound_to(exchange).cloned().unwrap_or_default())
    }

    /// Lets changes of bindings go ahead without this process, until it routes again.
    pub async fn release(&self) -> Result<(), Error> {
        self.watch.release().await
    }

    pub(crate) async fn exchange(&self, name: &str) -> Result<FoundExchange, Error> {
        self.find_exchange(name).await?.ok_or_else(|| no_exchange(name))
    }

    pub(crate) async fn find_exchange(&self, name: &str) -> Result<Option<FoundExchange>, Error> {
        if let Some(exchange) = Exchange::predeclared().find(|it| it.name == name) {
            return Ok(Some(FoundExchange { exchange, version: 0 }));
        }
        if name.is_empty() {
            return Err(on_default_exchange());
        }
        self.existing_exchange(self.store.read(&self.store.names.exchange(name)).await?).await
    }

    /// An exchange that has ended with its last binding can still be stored.
    async fn existing_exchange(
        &self,
        stored: Option<Stored>,
    ) -> Result<Option<FoundExchange>, Error> {
        let Some(Stored { version, definition: Some(Definition::Exchange(exchange)) }) = stored
        else {
            return Ok(None);
        };
        if exchange.needs_a_binding()
            && self.watch.fresh_routes().await?.exchange(exchange.id).is_none()
        {
            return Ok(None);
        }
        Ok(Some(FoundExchange { exchange, version }))
    }

    /// Notes that an exchange has a binding, if it is to end with its last one.
    pub(crate) async fn note_bound(&self, found: FoundExchange) -> Result<(), Error> {
        let FoundExchange { exchange, version } = found;
        if !exchange.options.is_auto_delete || exchange.was_bound {
            return Ok(());
        }
        let address = self.store.names.exchange(&exchange.name);
        let bound = Definition::Exchange(Exchange { was_bound: true, ..exchange });
        // If it has changed, another connection has noted the same, or has deleted it.
        self.store.write(&address, version, &bound).await.map(drop)
    }

    /// Succeeds too if an operator has created the address with another order.
    pub(crate) async fn create_address(
        &self,
        address: &Address,
        options: AddressOptions,
    ) -> Result<(), Error> {
        let created =
            self.store.client.create_address(address.as_str(), Order::None, options).await;
        unless(Code::OrderConflict, created)?;
        Ok(())
    }

    /// Returns whether there was such an address.
    pub(crate) async fn remove_address(&self, address: &Address) -> Result<bool, Error> {
        let removal = self.store.client.remove_address(address.as_str())?;
        Ok(unless(Code::NoSuchAddress, removal.execute().await)?.is_some())
    }
}

pub(crate) fn check_not_reserved(what: &str, name: &str) -> Result<(), Error> {
    if name.is_empty() {
        return Err(on_default_exchange());
    }
    if name.starts_with("amq.") {
        let why = format!("{what} name '{name}' contains reserved prefix 'amq.*'");
        return Err(Refusal::AccessRefused.because(why));
    }
    Ok(())
}

fn on_default_exchange() -> Error {
    Refusal::AccessRefused.because("operation not permitted on the default exchange")
}

fn no_exchange(name: &str) -> Error {
    Refusal::NotFound.because(format!("no exchange '{name}'"))
}
