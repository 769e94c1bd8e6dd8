//! The crate `exchange` for the transport of Kombu.
//!
//! Unlike other calls, these run on the client's thread and go on if Python stops polling. They
//! share a lock, which a paused greenlet or an interrupted thread must not keep.

use std::{sync::Arc, time::Duration};

use pyo3::{
    prelude::*,
    types::{PyBool, PyDict, PyString},
};
use swarmmq_client::{self as client, Bytes, Producer, ProducerOptions, SwarmMq};
use swarmmq_exchange::{
    self as exchange, Connection, DeleteIf, Error, ExchangeKind, ExchangeOptions, OrderedPublisher,
    Publication, QueueOptions, Table,
};

use crate::{
    arguments::{Value, bytes},
    call::Call,
    error::exchange_exception,
    producer::with_options,
    runtime::{Owned, Runtime},
};

/// Time after which an event of a worker is dropped.
const EVENT_DEADLINE: Duration = Duration::from_secs(5);
const EVENTS_IN_FLIGHT: usize = 1 << 16;

#[pyclass(frozen, module = "swarmmq._native")]
pub(crate) struct VirtualHost(Owned<Publishers>);

struct Publishers {
    host: exchange::VirtualHost,
    producer: Producer,
    unconfirmed: OrderedPublisher,
    /// With a producer of its own, so that events which cannot be sent take nothing from tasks.
    events: OrderedPublisher,
}

/// A message for [`VirtualHost::publish`], from the attributes of a Python object.
#[derive(FromPyObject)]
struct Outgoing<'py> {
    exchange: String,
    routing_key: String,
    headers: Bound<'py, PyDict>,
    data: Value<'py>,
    options: Bound<'py, PyDict>,
    names: Vec<String>,
}

impl Outgoing<'_> {
    fn into_publication(self) -> PyResult<Publication> {
        let message = client::Message::new("", bytes(&self.data)?);
        let message = with_options(message, &self.options, None)?;
        Ok(Publication {
            headers: if self.exchange.is_empty() { Table::new() } else { table(&self.headers)? },
            exchange: self.exchange,
            routing_key: self.routing_key,
            body: message.body,
            delivery: message.delivery,
            names: self.names.into_iter().map(Bytes::from).collect(),
        })
    }
}

/// Runs `future` on the client's thread.
fn spawned<T>(
    runtime: &'static Runtime,
    future: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Call
where
    T: for<'py> IntoPyObject<'py> + Clone + Send + Sync + 'static,
{
    let task = runtime.handle.spawn(future);
    let result = async { task.await.expect("the runtime never stops, and no task panics") };
    Call::raising(runtime, result, exchange_exception)
}

/// Python gets `None`, where `()` would be an empty tuple.
fn spawned_unit(
    runtime: &'static Runtime,
    future: impl Future<Output = Result<(), Error>> + Send + 'static,
) -> Call {
    spawned(runtime, async { future.await.map(|()| None::<bool>) })
}

impl VirtualHost {
    pub(crate) fn new(
        runtime: &'static Runtime,
        client: &SwarmMq,
        prefix: &str,
        deadline: Duration,
    ) -> PyResult<Self> {
        let _entered = runtime.handle.enter();
        let host = exchange::VirtualHost::new(client.clone(), prefix);
        let host = host.map_err(|error| exchange_exception(&error))?;
        let producer = client.producer(ProducerOptions::default().deadline(deadline));
        let unconfirmed = OrderedPublisher::new(host.clone(), producer.clone(), deadline);
        let options =
            ProducerOptions::default().in_flight(EVENTS_IN_FLIGHT).deadline(EVENT_DEADLINE);
        let events = OrderedPublisher::new(host.clone(), client.producer(options), EVENT_DEADLINE);
        Ok(Self(Owned::new(runtime, Publishers { host, producer, unconfirmed, events })))
    }

    fn host(&self) -> PyResult<exchange::VirtualHost> {
        Ok(self.0.get()?.host.clone())
    }
}

#[pymethods]
impl VirtualHost {
    fn connect(&self) -> PyResult<HostConnection> {
        Ok(HostConnection(Owned::new(self.0.runtime, Arc::new(Connection::new(self.host()?)))))
    }

    fn address_of(&self, queue: &str) -> PyResult<String> {
        Ok(self.0.get()?.host.address_of(queue).to_string())
    }

    fn declare_exchange(
        &self,
        name: String,
        kind: String,
        is_durable: bool,
        is_auto_delete: bool,
        alternate: Option<String>,
    ) -> PyResult<Call> {
        let host = self.host()?;
        Ok(spawned_unit(self.0.runtime, async move {
            let kind = ExchangeKind::parse(&kind)?;
            let options = ExchangeOptions { kind, is_durable, is_auto_delete, alternate };
            host.declare_exchange(&name, options).await
        }))
    }

    fn check_exchange(&self, name: String) -> PyResult<Call> {
        let host = self.host()?;
        Ok(spawned_unit(self.0.runtime, async move { host.check_exchange(&name).await }))
    }

    fn delete_exchange(&self, name: String, if_unused: bool) -> PyResult<Call> {
        let host = self.host()?;
        Ok(spawned_unit(
            self.0.runtime,
            async move { host.delete_exchange(&name, if_unused).await },
        ))
    }

    fn bound_to(&self, exchange: String) -> PyResult<Call> {
        let host = self.host()?;
        Ok(spawned(self.0.runtime, async move {
            Ok(Vec::from_iter(host.bound_to(&exchange).await?.iter().map(ToString::to_string)))
        }))
    }

    fn route(&self, message: Outgoing<'_>) -> PyResult<Call> {
        let host = self.host()?;
        let Publication { exchange, routing_key, headers, .. } = message.into_publication()?;
        Ok(spawned(self.0.runtime, async move {
            let queues = host.route(&exchange, &routing_key, &headers).await?;
            Ok(Vec::from_iter(queues.iter().map(ToString::to_string)))
        }))
    }

    /// Its result is the number of queues that have stored the message.
    fn publish(&self, message: Outgoing<'_>) -> PyResult<Call> {
        let host = self.host()?;
        let producer = self.0.get()?.producer.clone();
        let publication = message.into_publication()?;
        Ok(spawned(
            self.0.runtime,
            async move { host.publish(&producer, publication).await?.await },
        ))
    }

    /// Its result comes at once, unless many messages wait. It is a second call, as of `publish`.
    fn publish_later(&self, message: Outgoing<'_>, is_event: bool) -> PyResult<Call> {
        let Publishers { unconfirmed, events, .. } = self.0.get()?;
        let publisher = if is_event { events.clone() } else { unconfirmed.clone() };
        let publication = message.into_publication()?;
        let runtime = self.0.runtime;
        let handed = async move {
            let confirmation = publisher.publish(publication).await?;
            Ok(Call::raising(runtime, confirmation, exchange_exception))
        };
        Ok(Call::raising(runtime, handed, exchange_exception))
    }

    /// Its result has the queue and the data of each message that it has deleted.
    fn withdraw(&self, names: Vec<String>) -> PyResult<Call> {
        let host = self.host()?;
        let names = Vec::from_iter(names.into_iter().map(Bytes::from));
        Ok(spawned(self.0.runtime, async move {
            let withdrawn = host.withdraw(&names).await?.into_iter();
            Ok(Vec::from_iter(withdrawn.map(|message| (message.queue, message.body.to_vec()))))
        }))
    }
}

#[pyclass(frozen, module = "swarmmq._native")]
pub(crate) struct HostConnection(Owned<Arc<Connection>>);

/// A queue as a connection has found it.
#[pyclass(frozen, module = "swarmmq._native")]
#[derive(Clone)]
pub(crate) struct QueueState {
    #[pyo3(get)]
    name: String,
    options: QueueOptions,
    counts: exchange::Counts,
}

#[pymethods]
impl QueueState {
    #[getter]
    fn messages(&self) -> u64 {
        self.counts.messages
    }

    #[getter]
    fn delayed(&self) -> u64 {
        self.counts.delayed
    }

    #[getter]
    fn subscriptions(&self) -> u64 {
        self.counts.subscriptions
    }

    #[getter]
    fn is_auto_delete(&self) -> bool {
        self.options.is_auto_delete
    }

    /// The exchange, and the routing key if it replaces that of a message.
    #[getter]
    fn dead_letter_target(&self) -> Option<(String, Option<String>)> {
        self.options.dead_letter_target().map(|target| (target.exchange, target.routing_key))
    }
}

impl HostConnection {
    fn call<T, F>(&self, operation: impl FnOnce(Arc<Connection>) -> F) -> PyResult<Call>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Clone + Send + Sync + 'static,
    {
        Ok(spawned(self.0.runtime, operation(Arc::clone(self.0.get()?))))
    }

    fn unit<F>(&self, operation: impl FnOnce(Arc<Connection>) -> F) -> PyResult<Call>
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        Ok(spawned_unit(self.0.runtime, operation(Arc::clone(self.0.get()?))))
    }
}

#[pymethods]
impl HostConnection {
    fn declare_queue(
        &self,
        name: String,
        is_durable: bool,
        is_exclusive: bool,
        is_auto_delete: bool,
        arguments: &Bound<'_, PyDict>,
    ) -> PyResult<Call> {
        let arguments = table(arguments)?;
        let options = QueueOptions { is_durable, is_exclusive, is_auto_delete, arguments };
        self.call(|connection| async move {
            let (name, counts) = connection.declare_queue(&name, options.clone()).await?;
            Ok(QueueState { name, options, counts })
        })
    }

    fn inspect_queue(&self, name: String) -> PyResult<Call> {
        self.call(|connection| async move {
            let (options, counts) = connection.inspect_queue(&name).await?;
            Ok(QueueState { name, options, counts })
        })
    }

    fn bind(
        &self,
        queue: String,
        exchange: String,
        routing_key: String,
        arguments: &Bound<'_, PyDict>,
    ) -> PyResult<Call> {
        let arguments = table(arguments)?;
        self.unit(|it| async move { it.bind(&queue, &exchange, &routing_key, arguments).await })
    }

    fn unbind(
        &self,
        queue: String,
        exchange: String,
        routing_key: String,
        arguments: &Bound<'_, PyDict>,
    ) -> PyResult<Call> {
        let arguments = table(arguments)?;
        self.unit(|it| async move { it.unbind(&queue, &exchange, &routing_key, arguments).await })
    }

    fn purge_queue(&self, name: String) -> PyResult<Call> {
        self.call(|connection| async move { connection.purge_queue(&name).await })
    }

    fn delete_queue(
        &self,
        name: String,
        unused_but_for: Option<u64>,
        empty: bool,
    ) -> PyResult<Call> {
        let only_if = DeleteIf { unused_but_for, empty };
        self.call(|connection| async move { connection.delete_queue(&name, only_if).await })
    }

    fn consumer_began(&self, queue: &QueueState) -> PyResult<Call> {
        let QueueState { name, options, .. } = queue.clone();
        self.unit(|connection| async move { connection.consumer_began(&name, &options).await })
    }

    fn consumer_ended(&self, name: String, idle: u64) -> PyResult<Call> {
        self.unit(|connection| async move { connection.consumer_ended(&name, idle).await })
    }

    fn close(&self) -> PyResult<Call> {
        self.unit(|connection| async move { connection.close().await })
    }
}

fn table(given: &Bound<'_, PyDict>) -> PyResult<Table> {
    given.iter().map(|(name, value)| Ok((name.str()?.to_string(), field(&value)?))).collect()
}

fn field(value: &Value<'_>) -> PyResult<exchange::Value> {
    Ok(if value.is_none() {
        exchange::Value::Void
    } else if let Ok(flag) = value.cast::<PyBool>() {
        exchange::Value::Flag(flag.is_true())
    } else if let Ok(text) = value.cast::<PyString>() {
        exchange::Value::Text(text.to_string_lossy().into_owned())
    } else if let Ok(integer) = value.extract() {
        exchange::Value::Integer(integer)
    } else {
        exchange::Value::Other(value.repr()?.to_string())
    })
}
