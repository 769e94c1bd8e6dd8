//! Connects, and offers each method of the Rust client as a call.

use std::sync::Arc;

use pyo3::{prelude::*, types::PyDict};
use swarmmq_client::{
    self as client, Address, AdminRequest, Browsed, Cancellation, Code, Cursor, DeadLetterFilter,
    Deletion, Error, GroupName, LeaseReceipt, ListedMessage, MessageId, MessageState, Options,
    ReceiptStatus, RunOutcome, Selector, SwarmMq, Zone,
    admin::message::{LISTED_MAX, MessageRef},
};

use crate::{
    administration::{AddressFields, StatusFields, address_options},
    arguments::{self, Value, bytes, duration, each_option, optional_duration},
    call::Call,
    consumer::{self, Consumer},
    error::{exception, invalid},
    exchange::VirtualHost,
    follower::Follower,
    message::{Message, ReplyFields},
    producer::{self, Producer, TraceContext},
    runtime::{Owned, Runtime},
};

#[pyclass(frozen, module = "swarmmq._native")]
#[derive(Clone)]
pub(crate) struct Client(Arc<Owned<SwarmMq>>);

#[pyfunction]
pub(crate) fn connect(url: Option<&str>, options: &Bound<'_, PyDict>) -> PyResult<Call> {
    let (options, runtime) = (connect_options(url, options)?, Runtime::current()?);
    Ok(Call::new(runtime, async move {
        let client = SwarmMq::connect(options).await?;
        let (mut events, alive) = (client.connection_events(), runtime.clients.subscribe());
        tokio::spawn(async move {
            while events.next().await.is_some() {}
            drop(alive);
        });
        Ok(Client(Arc::new(Owned::new(runtime, client))))
    }))
}

fn connect_options(url: Option<&str>, given: &Bound<'_, PyDict>) -> PyResult<Options> {
    let options = url.map_or_else(Options::from_env, Options::from_url);
    let options = options.map(|options| options.on_trouble(crate::warnings::keep));
    let mut options = options.map_err(|error| exception(&error))?;
    each_option(given, |name, value| {
        match name {
            "connect_timeout" => options.connect_timeout = duration(value)?,
            "deadline" => options.deadline = duration(value)?,
            "close_timeout" => options.close_timeout = duration(value)?,
            "keepalive_timeout" => options.keepalive_timeout = duration(value)?,
            "direct" => options.direct = value.extract()?,
            "sends_create" => options.sends_create = value.extract()?,
            "zone" => {
                let zone = Zone::parse(value.extract()?);
                options.zone =
                    Some(zone.ok_or_else(|| invalid(format!("a zone has {}", Zone::RULE)))?);
            }
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    Ok(options)
}

/// Has a result when all clients of this process have ended, or after `wait`.
#[pyfunction]
pub(crate) fn clients_ended(wait: &Value<'_>) -> PyResult<Call> {
    let (runtime, wait) = (Runtime::current()?, duration(wait)?);
    Ok(Call::new(runtime, async move {
        Ok(tokio::time::timeout(wait, runtime.clients.closed()).await.is_ok())
    }))
}

impl Client {
    pub(crate) fn parts(&self) -> PyResult<(&SwarmMq, &'static Runtime)> {
        Ok((self.0.get()?, self.0.runtime))
    }

    pub(crate) fn call<T, F>(&self, operation: impl FnOnce(SwarmMq) -> F) -> PyResult<Call>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Clone + Send + Sync + 'static,
    {
        Ok(Call::new(self.0.runtime, operation(self.0.get()?.clone())))
    }

    pub(crate) fn unit<F>(&self, operation: impl FnOnce(SwarmMq) -> F) -> PyResult<Call>
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        Ok(Call::unit(self.0.runtime, operation(self.0.get()?.clone())))
    }

    fn use_receipt<F>(
        &self,
        receipt: &str,
        operation: impl FnOnce(SwarmMq, LeaseReceipt) -> F,
    ) -> PyResult<Call>
    where
        F: Future<Output = Result<ReceiptStatus, Error>> + Send + 'static,
    {
        let receipt = receipt.parse().map_err(|error| invalid(format!("{error}")))?;
        let used = operation(self.0.get()?.clone(), receipt);
        Ok(Call::new(self.0.runtime, async { used.await.map(ReceiptStatus::name) }))
    }

    fn delete(
        &self,
        dry_run: bool,
        prepare: impl FnOnce(&SwarmMq) -> Result<Deletion, Error>,
    ) -> PyResult<Call> {
        let deletion = prepare(self.0.get()?).map_err(|error| exception(&error))?;
        Ok(Call::new(self.0.runtime, async move {
            if dry_run { deletion.count().await.map(Some) } else { deletion.execute().await }
        }))
    }
}

#[pymethods]
impl Client {
    fn connection_state(&self) -> PyResult<&'static str> {
        Ok(self.0.get()?.connection_state().name())
    }

    fn close(&self) -> PyResult<Call> {
        self.unit(|client| async {
            client.close().await;
            Ok(())
        })
    }

    fn producer(&self, options: &Bound<'_, PyDict>) -> PyResult<Producer> {
        let (options, revealed) = producer::options(options)?;
        let producer = self.0.get()?.producer(options);
        let producer = revealed.into_iter().fold(producer, client::Producer::reveal_trace_context);
        Ok(Producer::new(self.0.runtime, producer))
    }

    fn virtual_host(&self, prefix: &str, deadline: &Value<'_>) -> PyResult<VirtualHost> {
        VirtualHost::new(self.0.runtime, self.0.get()?, prefix, duration(deadline)?)
    }

    fn named_producer(&self, name: String, options: &Bound<'_, PyDict>) -> PyResult<Call> {
        let ((options, revealed), runtime) = (producer::options(options)?, self.0.runtime);
        self.call(|client| async move {
            let producer = client.named_producer(&name, options).await?;
            let reveal = client::Producer::reveal_trace_context;
            Ok(Producer::new(runtime, revealed.into_iter().fold(producer, reveal)))
        })
    }

    fn subscribe(&self, addresses: Vec<String>, options: &Bound<'_, PyDict>) -> PyResult<Call> {
        let (options, runtime) = (consumer::options(options)?, self.0.runtime);
        self.call(|client| async move {
            let group = options.group.clone();
            let joined = client.subscribe_all(addresses.clone(), options).await?;
            Ok(Consumer::new(runtime, joined, consumer::Source { client, addresses, group }))
        })
    }

    fn request(
        &self,
        address: String,
        body: &Value<'_>,
        timeout: &Value<'_>,
        options: &Bound<'_, PyDict>,
        context: TraceContext,
    ) -> PyResult<Call> {
        let (message, timeout) = (client::Message::new(address, bytes(body)?), duration(timeout)?);
        let message = producer::with_options(message, options, context)?;
        self.call(
            |client| async move { client.request_with(message, timeout).await.map(ReplyFields) },
        )
    }

    fn peek(&self, address: String, start: &Value<'_>, messages_max: usize) -> PyResult<Call> {
        let start = arguments::start(start)?;
        self.call(|client| async move {
            let seen = client.peek_first(&address, start, messages_max).await?;
            Ok(seen.iter().map(Message::seen).collect::<Vec<_>>())
        })
    }

    fn follow(&self, address: String, start: &Value<'_>) -> PyResult<Call> {
        let (start, runtime) = (arguments::start(start)?, self.0.runtime);
        self.call(|client| async move {
            Ok(Follower::new(runtime, client.follow(&address, start).await?))
        })
    }

    fn create_puller(&self, address: String, group: String) -> PyResult<Call> {
        self.unit(|client| async move { client.puller(&address, &group).await.map(drop) })
    }

    /// Its result has the messages with their receipts, and the errors of undecryptable ones.
    fn pull(
        &self,
        address: String,
        group: String,
        messages_max: usize,
        wait: &Value<'_>,
        lease: &Value<'_>,
    ) -> PyResult<Call> {
        let (wait, lease) = (duration(wait)?, duration(lease)?);
        // The cluster refuses this value too, and names its limit.
        let messages_max = messages_max.try_into().unwrap_or(u16::MAX);
        self.call(|client| async move {
            let puller = client.puller_of_existing(&address, &group)?;
            let (mut messages, mut errors) = (Vec::new(), Vec::new());
            for leased in puller.receive(messages_max, wait, lease).await? {
                match leased {
                    Ok(it) => messages.push((Message::leased(&it), it.receipt.to_string())),
                    Err(error) => errors.push(error.to_string()),
                }
            }
            Ok((messages, errors))
        })
    }

    fn ack(&self, receipt: &str, late: bool) -> PyResult<Call> {
        self.use_receipt(receipt, |client, receipt| async move {
            if late { client.ack_late(&receipt).await } else { client.ack(&receipt).await }
        })
    }

    fn set_lease(&self, receipt: &str, lease: &Value<'_>) -> PyResult<Call> {
        let lease = duration(lease)?;
        self.use_receipt(receipt, |client, it| async move { client.set_lease(&it, lease).await })
    }

    fn release(&self, receipt: &str, delay: &Value<'_>) -> PyResult<Call> {
        let delay = duration(delay)?;
        self.use_receipt(receipt, |client, it| async move { client.release(&it, delay).await })
    }

    fn retry(&self, receipt: &str, delay: &Value<'_>, reason: String) -> PyResult<Call> {
        let delay = optional_duration(delay)?;
        self.use_receipt(receipt, |client, receipt| async move {
            client.retry_in(&receipt, delay, &reason).await
        })
    }

    fn dead_letter(&self, receipt: &str, reason: String) -> PyResult<Call> {
        self.use_receipt(
            receipt,
            |client, it| async move { client.dead_letter(&it, &reason).await },
        )
    }

    fn create_address(
        &self,
        address: String,
        order: &Value<'_>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Call> {
        let (order, options) = (arguments::order(order)?, address_options(options)?);
        self.unit(|client| async move { client.create_address(&address, order, options).await })
    }

    fn update_address(
        &self,
        address: String,
        discard: bool,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Call> {
        let options = address_options(options)?.discard(discard);
        self.unit(|client| async move { client.update_address(&address, options).await })
    }

    fn create_group(&self, address: String, group: String, start: &Value<'_>) -> PyResult<Call> {
        let start = arguments::start(start)?;
        self.unit(|client| async move { client.create_group(&address, &group, start).await })
    }

    fn addresses(&self) -> PyResult<Call> {
        self.call(|client| async move { client.addresses().await })
    }

    fn address_info(&self, address: String) -> PyResult<Call> {
        self.call(
            |client| async move { client.address_info(&address).await.map(AddressFields::from) },
        )
    }

    fn status(&self) -> PyResult<Call> {
        self.call(|client| async move { client.status().await.map(StatusFields::from) })
    }

    fn cancel_message(&self, message: &str, dedup_key: Option<&Value<'_>>) -> PyResult<Call> {
        let message = selector(message, dedup_key)?;
        self.call(
            |client| async move { client.cancel_message(message).await.map(Cancellation::status) },
        )
    }

    fn run_message(&self, message: &str, dedup_key: Option<&Value<'_>>) -> PyResult<Call> {
        let message = selector(message, dedup_key)?;
        self.call(|client| async move { client.run_message(message).await.map(RunOutcome::status) })
    }

    /// Ends the delays of all messages of an address.
    fn run_delayed(&self, address: String) -> PyResult<Call> {
        self.unit(|client| async move {
            let parsed = Address::parse(&address);
            let parsed = parsed.map_err(|error| Error::Name { given: address.clone(), error })?;
            let mut next = Some(Cursor::default());
            while let Some(from) = next {
                let page;
                (page, next) =
                    client.browse(&address, None, MessageState::Delayed, from, LISTED_MAX).await?;
                for Browsed { shard, listed, .. } in page {
                    let ListedMessage { id, accepted_as, .. } = listed;
                    let message = MessageRef { id, address: parsed.clone(), shard, accepted_as };
                    match client.admin(AdminRequest::MessageRun(message)).await {
                        Ok(_)
                        | Err(Error::Failed { code: Code::TooLate | Code::MessageGone, .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
            Ok(())
        })
    }

    fn purge_address(&self, address: &str, dry_run: bool) -> PyResult<Call> {
        self.delete(dry_run, |client| client.purge_address(address))
    }

    fn remove_address(&self, address: &str, dry_run: bool) -> PyResult<Call> {
        self.delete(dry_run, |client| client.remove_address(address))
    }

    fn remove_group(&self, address: &str, group: &str, dry_run: bool) -> PyResult<Call> {
        self.delete(dry_run, |client| client.remove_group(address, group))
    }

    fn seek_group(
        &self,
        address: &str,
        group: &str,
        start: &Value<'_>,
        dry_run: bool,
    ) -> PyResult<Call> {
        let start = arguments::start(start)?.ok_or_else(|| invalid("a seek needs a start"))?;
        self.delete(dry_run, |client| client.seek_group(address, group, start))
    }

    /// Its result has the dead letters that moved, and those that match and stayed.
    fn redrive(
        &self,
        address: String,
        group: Option<&str>,
        reason: Option<String>,
    ) -> PyResult<Call> {
        let mut filter = DeadLetterFilter { reason, ..DeadLetterFilter::default() };
        if let Some(given) = group {
            let invalid = |error| exception(&Error::Name { given: given.to_owned(), error });
            filter.group = Some(GroupName::parse(given).map_err(invalid)?);
        }
        self.call(|client| async move {
            client.redrive_all(&address, filter).await.map(|it| (it.moved, it.stayed))
        })
    }

    fn keyring_problem(&self) -> PyResult<Call> {
        self.call(|client| async move { Ok(client.keyring_state().await?.problem) })
    }
}

/// * `message`: an id, or with a `dedup_key` an address.
pub(crate) fn selector(message: &str, dedup_key: Option<&Value<'_>>) -> PyResult<Selector> {
    match dedup_key {
        Some(key) => Ok(Selector::Name(message.to_owned(), bytes(key)?)),
        None => MessageId::parse(message).map(Selector::Id).ok_or_else(|| {
            invalid("this is not the id of a message; with an address, give a dedup_key")
        }),
    }
}
