//! The schedules that the cluster keeps, for Python.

use std::time::Duration;

use pyo3::{prelude::*, types::PyDict};
use swarmmq_client::{self as client, NewSchedule, Priority, ScheduleInfo};

use crate::{
    arguments::{Value, duration, each_option},
    error::exception,
    message::{Time, headers},
    producer::new_message,
};

pub(crate) fn new_schedule(
    name: String,
    expression: String,
    message: &Value<'_>,
    options: &Bound<'_, PyDict>,
) -> PyResult<NewSchedule> {
    let mut schedule = NewSchedule::new(name, expression, new_message(message, None)?);
    each_option(options, |name, value| {
        match name {
            "zone" => schedule.rules.zone = value.extract()?,
            "catch_up" => schedule.rules.catch_up = duration(value)?,
            "skip_overlap" => schedule.rules.skips_overlap = value.extract()?,
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    Ok(schedule)
}

/// Raises for a schedule that no cluster would take.
#[pyfunction]
pub(crate) fn check_schedule(
    name: String,
    expression: String,
    message: &Value<'_>,
    options: &Bound<'_, PyDict>,
) -> PyResult<()> {
    new_schedule(name, expression, message, options)?.check().map_err(|error| exception(&error))
}

/// Becomes the fields of `ScheduleInfo` in Python.
#[derive(Clone, IntoPyObject)]
pub(crate) struct ScheduleFields {
    address: String,
    name: Option<String>,
    expression: String,
    zone: String,
    catch_up: Duration,
    skip_overlap: bool,
    state: &'static str,
    sender: Option<String>,
    last: Option<Time>,
    next: Time,
    skipped: u64,
    missed_at: Option<Time>,
}

impl From<ScheduleInfo> for ScheduleFields {
    fn from(info: ScheduleInfo) -> Self {
        Self {
            address: info.address.to_string(),
            name: info.name,
            expression: info.rules.expression,
            zone: info.rules.zone,
            catch_up: info.rules.catch_up,
            skip_overlap: info.rules.skips_overlap,
            state: info.state.name(),
            sender: info.sender.map(|it| it.to_string()),
            last: info.last.map(Time),
            next: Time(info.next),
            skipped: info.skipped,
            missed_at: info.missed_at.map(Time),
        }
    }
}

/// Becomes the body of a schedule's message, and those of its options that it has.
#[derive(Clone)]
pub(crate) struct Template(pub(crate) client::Message);

impl<'py> IntoPyObject<'py> for Template {
    type Target = pyo3::types::PyTuple;
    type Output = Bound<'py, Self::Target>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let (message, options) = (self.0, PyDict::new(py));
        let job = message.delivery.job;
        if let Some(key) = &message.key {
            options.set_item("key", &key[..])?;
        }
        if !message.headers.is_empty() {
            options.set_item("headers", headers(py, &message.headers)?)?;
        }
        match message.delivery.priority {
            Priority::High => options.set_item("priority", "high")?,
            Priority::Normal => {}
            Priority::Low => options.set_item("priority", "low")?,
        }
        if job.attempts_max > 0 {
            options.set_item("attempts", job.attempts_max)?;
        }
        let durations = [
            ("ttl", message.delivery.ttl.unwrap_or_default()),
            ("keep", job.keep()),
            ("backoff", Duration::from_millis(job.backoff_first_ms.into())),
            ("max_backoff", Duration::from_millis(job.backoff_max_ms.into())),
        ];
        for (name, time) in durations.into_iter().filter(|(_, time)| !time.is_zero()) {
            options.set_item(name, time)?;
        }
        (&message.body[..], options).into_pyobject(py)
    }
}
