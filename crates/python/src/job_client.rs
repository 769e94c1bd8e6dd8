//! The calls of a client about records, batches and schedules.

use std::collections::BTreeMap;

use pyo3::{prelude::*, types::PyDict};

use crate::{
    arguments::{self, Value, duration},
    batch::{self, BatchFields},
    call::Call,
    client::{Client, selector},
    producer::Receipt,
    records::{AddressJobFields, JobHandle, within},
    schedules::{ScheduleFields, Template, new_schedule},
};

#[pyclass(frozen, module = "swarmmq._native")]
pub(crate) struct JobClient(Client);

#[pymethods]
impl JobClient {
    #[new]
    fn new(client: &Client) -> Self {
        Self(client.clone())
    }

    /// * `job`: a receipt, an id, or with a `dedup_key` an address.
    fn job(
        &self,
        job: &Value<'_>,
        address: Option<&str>,
        dedup_key: Option<&Value<'_>>,
        group: Option<String>,
    ) -> PyResult<JobHandle> {
        let (client, runtime) = self.0.parts()?;
        let mut handle = match job.cast::<Receipt>().map(Bound::get) {
            Ok(receipt) => match address.zip(receipt.original.as_ref()) {
                Some((address, original)) => client.sent_job(address, original),
                None => client.job(receipt.id),
            },
            Err(_) => client.job(selector(job.extract()?, dedup_key)?),
        };
        if let Some(address) = address {
            handle = handle.at(address);
        }
        if let Some(group) = group {
            handle = handle.group(group);
        }
        Ok(JobHandle::new(runtime, handle))
    }

    fn ensure_address(&self, address: String, order: &Value<'_>) -> PyResult<Call> {
        let order = (!order.is_none()).then(|| arguments::order(order)).transpose()?;
        self.0.unit(|client| async move { client.ensure_address(&address, order).await })
    }

    fn keep_records(&self, address: String, time: &Value<'_>) -> PyResult<Call> {
        let time = duration(time)?;
        self.0.unit(|client| async move { client.keep_records(&address, time).await })
    }

    fn kept_records(&self) -> PyResult<Call> {
        self.0.call(|client| async move {
            let all = client.kept_records().await?.into_iter();
            Ok(BTreeMap::from_iter(all.map(|(address, time)| (address.to_string(), time))))
        })
    }

    fn address_jobs(&self, address: String) -> PyResult<Call> {
        self.0.call(|client| async move {
            client.address_jobs(&address).await.map(AddressJobFields::from)
        })
    }

    fn batch_info(&self, id: &str) -> PyResult<Call> {
        let id = batch::parse_id(id)?;
        self.0.call(|client| async move { client.batch_info(id).await.map(BatchFields::from) })
    }

    fn wait_for_batch(&self, id: &str, timeout: &Value<'_>) -> PyResult<Call> {
        let (id, (client, runtime)) = (batch::parse_id(id)?, self.0.parts()?);
        let (reader, waiter) = (client.clone(), client.clone());
        let has_ended = async move { Ok(reader.batch_info(id).await?.state.has_ended()) };
        let ended = async move { waiter.wait_for_batch(id).await.map(BatchFields::from) };
        within(runtime, timeout, has_ended, ended)
    }

    fn set_schedule(
        &self,
        name: String,
        expression: String,
        message: &Value<'_>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Call> {
        let schedule = new_schedule(name, expression, message, options)?;
        self.0.call(|client| async move {
            client.set_schedule(&schedule).await.map(ScheduleFields::from)
        })
    }

    fn schedules(&self, address: Option<String>) -> PyResult<Call> {
        self.0.call(|client| async move {
            let all = client.schedules(address.as_deref()).await?;
            Ok(Vec::from_iter(all.into_iter().map(ScheduleFields::from)))
        })
    }

    fn schedule_message(&self, address: String, name: String) -> PyResult<Call> {
        self.0.call(|it| async move { Ok(Template(it.schedule(&address, &name).await?.message)) })
    }

    fn run_schedule(&self, address: String, name: String) -> PyResult<Call> {
        self.0.call(|it| async move { it.run_schedule(&address, &name).await.map(Receipt::from) })
    }

    fn pause_schedule(&self, address: String, name: String) -> PyResult<Call> {
        self.0.unit(|client| async move { client.pause_schedule(&address, &name).await })
    }

    fn resume_schedule(&self, address: String, name: String) -> PyResult<Call> {
        self.0.unit(|client| async move { client.resume_schedule(&address, &name).await })
    }

    fn remove_schedule(&self, address: String, name: String) -> PyResult<Call> {
        self.0.unit(|client| async move { client.remove_schedule(&address, &name).await })
    }
}
