//! A decrypted message, however it was received, and the settlements of a consumer's message.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use pyo3::{
    prelude::*,
    types::{PyBytes, PyDateTime, PyDict, PyTzInfo},
};
use swarmmq_client::{
    BatchId, Bytes, DeliveryOptions, Due, Leased, MessageId, Offset, Position, Received, Reply,
    ReplyTo, Seen, ShardId, WallTime,
};

use crate::{
    arguments::{Value, optional_duration},
    call::Call,
    error::invalid,
    runtime::{Owned, Runtime},
};

/// A message, decrypted.
#[pyclass(frozen, subclass, module = "swarmmq")]
#[derive(Clone)]
pub(crate) struct Message(Arc<Content>);

struct Content {
    id: MessageId,
    address: String,
    sender: Arc<str>,
    delivery: DeliveryOptions,
    batch: Option<BatchId>,
    key: Option<Bytes>,
    headers: Vec<(String, Bytes)>,
    body: Bytes,
    /// The copy for Python, so that a second access costs nothing.
    copied_body: OnceLock<Py<PyBytes>>,
    shard: ShardId,
    offset: Offset,
    /// Only for a peek, which also shows the dead letters of `address`.
    peeked_at: Option<Position>,
    attempt: u32,
    redelivered: bool,
    published_at: WallTime,
    dead_reason: String,
    /// Only for a message of a consumer.
    received: Option<Owned<Arc<Received>>>,
}

/// The content of a `Seen` or a `Received`, whose fields have the same names.
macro_rules! content {
    ($from:expr) => {
        Content {
            id: $from.id,
            address: $from.address.clone(),
            sender: $from.sender.clone(),
            delivery: $from.delivery,
            batch: $from.delivery.job.batch.map(|it| it.batch),
            key: $from.key.clone(),
            headers: $from.headers.clone(),
            body: $from.body.clone(),
            copied_body: OnceLock::new(),
            shard: $from.shard,
            offset: $from.offset,
            peeked_at: None,
            attempt: 0,
            redelivered: false,
            published_at: $from.published_at,
            dead_reason: $from.dead_reason.clone(),
            received: None,
        }
    };
}

/// A message as `pickle` keeps it: its origin, its content, its delivery and its times.
type Pickled = (
    (String, String, String, u64),
    (Vec<u8>, Option<Vec<u8>>, Vec<(String, Vec<u8>)>),
    (u32, bool, String),
    (Option<u64>, Option<Duration>, Option<Duration>),
);

/// The arguments of `Message._of`.
type Reduced = (Pickled, u32, u64, Option<String>);

pub(crate) fn parse_id(text: &str) -> PyResult<MessageId> {
    MessageId::parse(text).ok_or_else(|| invalid("this is no id of a message"))
}

fn date_time(py: Python<'_>, time: WallTime) -> PyResult<Bound<'_, PyDateTime>> {
    PyDateTime::from_timestamp(py, time.0 as f64 / 1e3, Some(&*PyTzInfo::utc(py)?))
}

/// Becomes a `datetime` in UTC.
#[derive(Clone)]
pub(crate) struct Time(pub(crate) WallTime);

impl<'py> IntoPyObject<'py> for Time {
    type Target = PyDateTime;
    type Output = Bound<'py, PyDateTime>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        date_time(py, self.0)
    }
}

impl Message {
    pub(crate) fn seen(seen: &Seen) -> Self {
        Self(Arc::new(Content { peeked_at: Some(seen.position()), ..content!(seen) }))
    }

    pub(crate) fn leased(&Leased { ref message, attempt, redelivered, .. }: &Leased) -> Self {
        Self(Arc::new(Content { attempt, redelivered, ..content!(message) }))
    }

    pub(crate) fn received(runtime: &'static Runtime, received: Arc<Received>) -> Self {
        let Received { attempt, redelivered, .. } = *received;
        let content = Content { attempt, redelivered, ..content!(received) };
        let received = Some(Owned::new(runtime, received));
        Self(Arc::new(Content { received, ..content }))
    }

    pub(crate) fn reply_to(&self) -> PyResult<ReplyTo> {
        let reply_to = self.delivery()?.0.reply_to();
        reply_to.ok_or_else(|| invalid("this message is no request; check is_request first"))
    }

    pub(crate) fn delivery(&self) -> PyResult<(Arc<Received>, &'static Runtime)> {
        let received = self.0.received.as_ref();
        let received = received.ok_or_else(|| invalid("this message is not from a consumer"))?;
        Ok((Arc::clone(received.get()?), received.runtime))
    }
}

#[pymethods]
impl Message {
    /// For the subclasses in Python.
    #[new]
    fn new(message: &Self) -> Self {
        message.clone()
    }

    /// Message id, the same in every delivery. Store it to make processing idempotent.
    #[getter]
    fn id(&self) -> String {
        self.0.id.to_string()
    }

    /// Address that the message comes from; `ADDRESS.dlq` for a dead letter.
    #[getter]
    fn address(&self) -> &str {
        &self.0.address
    }

    #[getter]
    fn key(&self) -> Option<&[u8]> {
        self.0.key.as_deref()
    }

    /// The first value of each header.
    #[getter]
    fn headers<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        headers(py, &self.0.headers)
    }

    #[getter]
    fn body(&self, py: Python<'_>) -> Py<PyBytes> {
        self.0.copied_body.get_or_init(|| PyBytes::new(py, &self.0.body).unbind()).clone_ref(py)
    }

    /// Where it is stored. A `start` takes this text, or `"after:" + position`.
    #[getter]
    fn position(&self) -> String {
        let Content { address, shard, offset, peeked_at, .. } = &*self.0;
        let delivered_at = || Position { address: address.clone(), shard: *shard, offset: *offset };
        peeked_at.clone().unwrap_or_else(delivered_at).to_string()
    }

    /// Shard that stores it.
    #[getter]
    fn shard(&self) -> u32 {
        self.0.shard.0
    }

    /// Its offset in that shard. A later message has a higher one.
    #[getter]
    fn offset(&self) -> u64 {
        self.0.offset.0
    }

    /// 1, plus one for each failed attempt. 0 for a message from `peek`.
    #[getter]
    fn attempt(&self) -> u32 {
        self.0.attempt
    }

    /// The message was delivered to the group before, so it may have been processed.
    #[getter]
    fn redelivered(&self) -> bool {
        self.0.redelivered
    }

    /// When the message was encrypted, by the producer's clock.
    #[getter]
    fn published_at<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDateTime>> {
        date_time(py, self.0.published_at)
    }

    /// The principal that has sealed it; empty for a reply.
    #[getter]
    fn sender(&self) -> &str {
        &self.0.sender
    }

    /// The time for which its sender has scheduled it, if any.
    #[getter]
    fn due_at<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyDateTime>>> {
        let Some(Due::At(time)) = self.0.delivery.due else { return Ok(None) };
        date_time(py, time).map(Some)
    }

    /// The delay that its sender has given it, if any.
    #[getter]
    fn delay(&self) -> Option<Duration> {
        if let Some(Due::After(delay)) = self.0.delivery.due { Some(delay) } else { None }
    }

    /// The time to live that its sender has given it, if any.
    #[getter]
    fn ttl(&self) -> Option<Duration> {
        self.0.delivery.ttl
    }

    /// Id of the batch that it is a job of, if any.
    #[getter]
    fn batch(&self) -> Option<String> {
        self.0.batch.map(|it| it.to_string())
    }

    /// Why the message is a dead letter; empty for other messages.
    #[getter]
    fn dead_reason(&self) -> &str {
        &self.0.dead_reason
    }

    /// Whether its sender waits for `Producer.reply`. Only consumers can reply.
    #[getter]
    fn is_request(&self) -> PyResult<bool> {
        Ok(self.0.received.is_some() && self.delivery()?.0.reply_to().is_some())
    }

    /// Has sizes instead of contents, so that decrypted data stays out of logs.
    fn __repr__(&self) -> String {
        let Content { id, address, body, attempt, .. } = &*self.0;
        format!("<Message {id} of {address}, {} bytes, attempt {attempt}>", body.len())
    }

    /// The copy is a plain message, which cannot be settled.
    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<(Bound<'py, PyAny>, Reduced)> {
        let it = &*self.0;
        let headers = it.headers.iter().map(|(name, value)| (name.clone(), value.to_vec()));
        let at = if let Some(Due::At(time)) = it.delivery.due { Some(time.0) } else { None };
        let fields = (
            (self.id(), it.address.clone(), it.sender.to_string(), it.published_at.0),
            (it.body.to_vec(), self.key().map(<[u8]>::to_vec), headers.collect()),
            (it.attempt, it.redelivered, it.dead_reason.clone()),
            (at, self.delay(), self.ttl()),
        );
        Ok((py.get_type::<Self>().getattr("_of")?, (fields, it.shard.0, it.offset.0, self.batch())))
    }

    #[staticmethod]
    #[pyo3(signature = (fields, shard = 0, offset = 0, batch = None))]
    fn _of(fields: Pickled, shard: u32, offset: u64, batch: Option<&str>) -> PyResult<Self> {
        let ((id, address, sender, published_ms), (body, key, headers), delivery, times) = fields;
        let ((attempt, redelivered, dead_reason), (at, delay, ttl)) = (delivery, times);
        let due = at.map(|ms| Due::At(WallTime(ms))).or(delay.map(Due::After));
        Ok(Self(Arc::new(Content {
            id: parse_id(&id)?,
            address,
            sender: sender.into(),
            delivery: DeliveryOptions { due, ttl, ..DeliveryOptions::default() },
            batch: batch.map(crate::batch::parse_id).transpose()?,
            key: key.map(Bytes::from),
            headers: headers.into_iter().map(|(name, value)| (name, value.into())).collect(),
            body: body.into(),
            copied_body: OnceLock::new(),
            shard: ShardId(shard),
            offset: Offset(offset),
            peeked_at: None,
            attempt,
            redelivered,
            published_at: WallTime(published_ms),
            dead_reason,
            received: None,
        })))
    }

    fn _node_span(&self) -> (u128, u64) {
        (self.0.id.trace_id(), self.0.id.span_id())
    }

    /// Unlike the other settlements, it starts before the first poll.
    fn _ack(&self) -> PyResult<Call> {
        let (received, runtime) = self.delivery()?;
        Ok(Call::unit(runtime, received.ack_later()))
    }

    fn _retry(&self, delay: &Value<'_>, reason: String) -> PyResult<Call> {
        let ((received, runtime), delay) = (self.delivery()?, optional_duration(delay)?);
        Ok(Call::unit(runtime, async move { received.retry_in(delay, &reason).await }))
    }

    fn _dead_letter(&self, reason: String) -> PyResult<Call> {
        let (received, runtime) = self.delivery()?;
        Ok(Call::unit(runtime, async move { received.dead_letter(&reason).await }))
    }

    fn _release(&self) -> PyResult<Call> {
        let (received, runtime) = self.delivery()?;
        Ok(Call::unit(runtime, async move { received.release().await }))
    }

    /// For a consumer with job slots. Has its result when the cluster can know of it.
    fn _begin(&self) -> PyResult<Call> {
        let (received, runtime) = self.delivery()?;
        Ok(Call::unit(runtime, async move {
            received.lease().await;
            Ok(())
        }))
    }
}

pub(crate) fn headers<'py>(
    py: Python<'py>,
    all: &[(String, Bytes)],
) -> PyResult<Bound<'py, PyDict>> {
    let headers = PyDict::new(py);
    for (name, value) in all {
        if !headers.contains(name)? {
            headers.set_item(name, &value[..])?;
        }
    }
    Ok(headers)
}

/// Becomes the fields of `Reply` in Python.
#[derive(Clone)]
pub(crate) struct ReplyFields(pub(crate) Reply);

impl<'py> IntoPyObject<'py> for ReplyFields {
    type Target = pyo3::types::PyTuple;
    type Output = Bound<'py, Self::Target>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        (self.0.id.to_string(), headers(py, &self.0.headers)?, &self.0.body[..]).into_pyobject(py)
    }
}
