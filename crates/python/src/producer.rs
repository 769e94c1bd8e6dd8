//! Producers, the messages that they send, and their receipts.

use std::sync::Arc;

use pyo3::{exceptions::PyTypeError, prelude::*, types::PyDict};
use swarmmq_client::{
    self as client, Address, Code, Due, Error, Priority, ProducerOptions, keep_seconds,
};
use tokio::sync::Mutex;

use crate::{
    arguments::{Value, bytes, duration, each_option, order, time},
    batch::{Batch, callbacks},
    call::Call,
    error::{exception, invalid},
    message::Message,
    runtime::{Owned, Runtime},
};

/// The headers of a trace context.
pub(crate) type TraceContext = Option<Vec<(String, String)>>;

#[pyclass(frozen, module = "swarmmq._native")]
#[derive(Clone)]
pub(crate) struct Producer(Arc<Owned<client::Producer>>);

impl Producer {
    pub(crate) fn new(runtime: &'static Runtime, producer: client::Producer) -> Self {
        Self(Arc::new(Owned::new(runtime, producer)))
    }

    fn call<T, F>(&self, operation: impl FnOnce(client::Producer) -> F) -> PyResult<Call>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Clone + Send + Sync + 'static,
    {
        Ok(Call::new(self.0.runtime, operation(self.0.get()?.clone())))
    }
}

#[pymethods]
impl Producer {
    /// Its result is a second call, for the receipt.
    fn enqueue(
        &self,
        address: String,
        body: &Value<'_>,
        options: &Bound<'_, PyDict>,
        context: TraceContext,
    ) -> PyResult<Call> {
        let message = with_options(client::Message::new(address, bytes(body)?), options, context)?;
        let runtime = self.0.runtime;
        self.call(|producer| async move {
            let pending = producer.enqueue(message).await?;
            Ok(Call::new(runtime, async { pending.await.map(Receipt::from) }))
        })
    }

    /// Its result is `None` if the requester has gone.
    fn reply(
        &self,
        request: &Message,
        body: &Value<'_>,
        options: &Bound<'_, PyDict>,
        context: TraceContext,
    ) -> PyResult<Call> {
        let message = with_options(request.reply_to()?.message(bytes(body)?), options, context)?;
        self.call(|producer| async move {
            match producer.send(message).await {
                Err(Error::Failed { code: Code::NoSuchAddress, .. }) => Ok(None),
                result => result.map(|receipt| Some(Receipt::from(receipt))),
            }
        })
    }

    fn every(
        &self,
        expression: &str,
        zone: &str,
        address: String,
        body: &Value<'_>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Schedule> {
        let message = with_options(client::Message::new(address, bytes(body)?), options, None)?;
        let schedule = self.0.get()?.every(expression, zone, message);
        let schedule = Arc::new(Mutex::new(schedule.map_err(|error| exception(&error))?));
        Ok(Schedule(Owned::new(self.0.runtime, schedule)))
    }

    fn batch(
        &self,
        on_success: &Value<'_>,
        on_failure: &Value<'_>,
        context: TraceContext,
    ) -> PyResult<Call> {
        let (callbacks, runtime) = (callbacks(on_success, on_failure, context)?, self.0.runtime);
        self.call(|it| async move { Ok(Batch::new(runtime, it.batch(callbacks).await?)) })
    }

    fn flush(&self) -> PyResult<Call> {
        let producer = self.0.get()?.clone();
        Ok(Call::unit(self.0.runtime, async move {
            producer.flush().await;
            Ok(())
        }))
    }

    fn close(&self) -> PyResult<Call> {
        let producer = self.0.get()?.clone();
        Ok(Call::unit(self.0.runtime, async {
            producer.close().await;
            Ok(())
        }))
    }
}

#[pyclass(frozen, module = "swarmmq._native")]
pub(crate) struct Schedule(Owned<Arc<Mutex<client::Schedule>>>);

#[pymethods]
impl Schedule {
    /// Its result is a warning, if there is one.
    fn next(&self) -> PyResult<Call> {
        let schedule = Arc::clone(self.0.get()?);
        Ok(Call::new(
            self.0.runtime,
            async move { Ok(schedule.lock().await.next().await?.warning()) },
        ))
    }
}

/// Returns the options, and the addresses whose trace context nodes may read.
pub(crate) fn options(given: &Bound<'_, PyDict>) -> PyResult<(ProducerOptions, Vec<String>)> {
    let (mut options, mut revealed) = (ProducerOptions::default(), Vec::new());
    each_option(given, |name, value| {
        match name {
            "in_flight" => options.in_flight = value.extract()?,
            "deadline" => options.deadline = duration(value)?,
            "order" => options.order = Some(order(value)?),
            "compress" => options.compress = value.extract()?,
            "reveal_trace_context" => revealed = value.extract()?,
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    Ok((options, revealed))
}

/// Converts a `NewMessage` of Python.
pub(crate) fn new_message(given: &Value<'_>, context: TraceContext) -> PyResult<client::Message> {
    let Ok(options) = given.getattr("options") else {
        let kind = given.get_type().name()?;
        return Err(PyTypeError::new_err(format!("expected a NewMessage, not {kind}")));
    };
    let address: String = given.getattr("address")?.extract()?;
    let message = client::Message::new(address, bytes(&given.getattr("body")?)?);
    with_options(message, options.cast()?, context)
}

/// Raises for a `NewMessage` with an invalid address, or with an option of a wrong name or type.
#[pyfunction]
pub(crate) fn check_message(message: &Value<'_>) -> PyResult<()> {
    let given = new_message(message, None)?.address;
    Address::parse(&given).map(drop).map_err(|error| exception(&Error::Name { given, error }))
}

/// At least 1, because 0 leaves the pause to the address.
fn pause_ms(value: &Value<'_>) -> PyResult<u32> {
    Ok(u32::try_from(duration(value)?.as_millis()).unwrap_or(u32::MAX).max(1))
}

pub(crate) fn with_options(
    mut message: client::Message,
    options: &Bound<'_, PyDict>,
    context: TraceContext,
) -> PyResult<client::Message> {
    each_option(options, |name, value| {
        match name {
            "key" => message.key = Some(bytes(value)?),
            "dedup_key" => message.dedup_key = Some(bytes(value)?),
            "replace" => message.delivery.replaces = value.extract()?,
            "dedup_for" => message.delivery.dedup_for = Some(duration(value)?),
            "headers" => {
                for header in value.cast::<pyo3::types::PyMapping>()?.items()? {
                    let (name, value): (String, Value<'_>) = header.extract()?;
                    message.headers.push((name, bytes(&value)?));
                }
            }
            "delay" | "at" if message.delivery.due.is_some() => {
                return Err(invalid("a message has either delay or at"));
            }
            "delay" => message.delivery.due = Some(Due::After(duration(value)?)),
            "at" => message.delivery.due = Some(Due::At(time(value)?)),
            "ttl" => message.delivery.ttl = Some(duration(value)?),
            "priority" => {
                message.delivery.priority = Priority::parse(value.extract()?)
                    .ok_or_else(|| invalid("a priority is high, normal or low"))?;
            }
            "keep" => message.delivery.job.keep_s = keep_seconds(duration(value)?),
            "unique" => message.delivery.job.is_unique = value.extract()?,
            "attempts" => match value.extract()? {
                0 => return Err(invalid("a message has at least 1 attempt")),
                count => message.delivery.job.attempts_max = count,
            },
            "backoff" => message.delivery.job.backoff_first_ms = pause_ms(value)?,
            "max_backoff" => message.delivery.job.backoff_max_ms = pause_ms(value)?,
            "traced" => message.is_traced = value.extract()?,
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    if let Some(context) = context {
        message.add_trace_context(context);
    }
    Ok(message)
}

/// Confirms that a message is durable.
#[pyclass(frozen, eq, module = "swarmmq")]
#[derive(Clone)]
pub(crate) struct Receipt {
    /// `None`: this is a pickled copy.
    pub(crate) original: Option<client::Receipt>,
    pub(crate) id: client::MessageId,
    /// Shard that stores the message.
    #[pyo3(get)]
    shard: u32,
    /// Position of the message in its shard. `None` for a copy of an old message.
    #[pyo3(get)]
    offset: Option<u64>,
    /// The message was already stored: by a repetition, or with the same `dedup_key`.
    #[pyo3(get)]
    duplicate: bool,
    /// Another message has its `dedup_key`, so this one was not stored.
    #[pyo3(get)]
    deduplicated: bool,
}

/// A receipt as `pickle` keeps it.
type Pickled = (String, u32, Option<u64>, bool, bool);

impl From<client::Receipt> for Receipt {
    fn from(original: client::Receipt) -> Self {
        let client::Receipt { id, shard, offset, duplicate, deduplicated, .. } = original;
        let (shard, offset) = (shard.0, offset.map(|it| it.0));
        Self { original: Some(original), id, shard, offset, duplicate, deduplicated }
    }
}

impl Receipt {
    fn pickled(&self) -> Pickled {
        (self.id(), self.shard, self.offset, self.duplicate, self.deduplicated)
    }
}

impl PartialEq for Receipt {
    fn eq(&self, other: &Self) -> bool {
        self.pickled() == other.pickled()
    }
}

#[pymethods]
impl Receipt {
    /// Message id, the same in every delivery. If `deduplicated`: that of the other message.
    #[getter]
    fn id(&self) -> String {
        self.id.to_string()
    }

    fn __repr__(&self) -> String {
        format!("<Receipt {}{}>", self.id, if self.duplicate { ", duplicate" } else { "" })
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<(Bound<'py, PyAny>, (Pickled,))> {
        Ok((py.get_type::<Self>().getattr("_of")?, (self.pickled(),)))
    }

    #[staticmethod]
    fn _of(fields: Pickled) -> PyResult<Self> {
        let (id, shard, offset, duplicate, deduplicated) = fields;
        let id = crate::message::parse_id(&id)?;
        Ok(Self { original: None, id, shard, offset, duplicate, deduplicated })
    }

    fn _node_span(&self) -> (u128, u64) {
        (self.id.trace_id(), self.id.span_id())
    }
}
