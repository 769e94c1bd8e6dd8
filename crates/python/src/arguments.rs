//! Converts the arguments of Python: durations, times, bytes, and options by name.

use std::time::Duration;

use pyo3::{
    exceptions::{PyOverflowError, PyTypeError},
    prelude::*,
    types::{PyByteArray, PyBytes, PyDateTime, PyDelta, PyDict, PyMemoryView, PyString},
};
use swarmmq_client::{Bytes, Order, StartAt, WallTime, parse_duration};

use crate::error::invalid;

pub(crate) type Value<'py> = Bound<'py, PyAny>;

/// A century. Longer durations could overflow a clock.
const DURATION_SECONDS_MAX: f64 = 100.0 * 366.0 * 86_400.0;

/// Calls `set` for each option that is not `None`. It returns false for a name that it lacks.
pub(crate) fn each_option<'py>(
    options: &Bound<'py, PyDict>,
    mut set: impl FnMut(&str, &Value<'py>) -> PyResult<bool>,
) -> PyResult<()> {
    for (name, value) in options.iter().filter(|(_, value)| !value.is_none()) {
        let (py, name) = (options.py(), name.extract::<&str>()?);
        match set(name, &value) {
            Ok(true) => {}
            Ok(false) => return Err(PyTypeError::new_err(format!("there is no option {name:?}"))),
            Err(error) if error.is_instance_of::<PyOverflowError>(py) => {
                return Err(invalid(format!("the option {name:?} is out of range")));
            }
            Err(error) => {
                error.add_note(py, format!("in the option {name:?}"))?;
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Seconds, a `timedelta`, or text as on the command line.
pub(crate) fn duration(value: &Value<'_>) -> PyResult<Duration> {
    let seconds: f64 = if value.is_instance_of::<PyDelta>() {
        value.call_method0("total_seconds")?.extract()?
    } else if let Ok(text) = value.extract::<&str>() {
        let why =
            || invalid(format!("a duration is like 200ms, 30s, 10m, 12h or 7d, not {text:?}"));
        parse_duration(text).ok_or_else(why)?.as_secs_f64()
    } else {
        value.extract()?
    };
    if !(0.0..=DURATION_SECONDS_MAX).contains(&seconds) {
        return Err(invalid(format!("a duration is from 0 s to 100 years, not {seconds} s")));
    }
    Ok(Duration::from_secs_f64(seconds))
}

#[pyfunction]
pub(crate) fn seconds(time: &Value<'_>) -> PyResult<f64> {
    duration(time).map(|it| it.as_secs_f64())
}

pub(crate) fn optional_duration(value: &Value<'_>) -> PyResult<Option<Duration>> {
    (!value.is_none()).then(|| duration(value)).transpose()
}

/// A `datetime` with a time zone. One without could mean two things.
pub(crate) fn time(value: &Value<'_>) -> PyResult<WallTime> {
    if value.cast::<PyDateTime>()?.call_method0("utcoffset")?.is_none() {
        return Err(invalid("a datetime needs a time zone"));
    }
    let seconds: f64 = value.call_method0("timestamp")?.extract()?;
    // Rounded up, so that nothing comes early. Times before 1970 become 0.
    Ok(WallTime(((seconds * 1e6).round() as u64).div_ceil(1_000)))
}

/// A copy of a value of bytes, or of text as UTF-8.
pub(crate) fn bytes(value: &Value<'_>) -> PyResult<Bytes> {
    if let Ok(bytes) = value.cast::<PyBytes>() {
        Ok(Bytes::copy_from_slice(bytes.as_bytes()))
    } else if let Ok(text) = value.cast::<PyString>() {
        Ok(Bytes::copy_from_slice(text.to_str()?.as_bytes()))
    } else if value.is_instance_of::<PyByteArray>() || value.is_instance_of::<PyMemoryView>() {
        Ok(PyByteArray::from(value)?.to_vec().into())
    } else {
        let given = value.get_type().name()?;
        Err(PyTypeError::new_err(format!("expected bytes or str, not {given}")))
    }
}

pub(crate) fn order(value: &Value<'_>) -> PyResult<Order> {
    let text = value.extract()?;
    Order::parse(text)
        .ok_or_else(|| invalid(format!("an order is total, key or none, not {text:?}")))
}

pub(crate) fn start(value: &Value<'_>) -> PyResult<Option<StartAt>> {
    if value.is_none() {
        return Ok(None);
    }
    Ok(Some(match value.extract() {
        Ok("oldest") => StartAt::Oldest,
        Ok("end") => StartAt::End,
        Ok(text) => swarmmq_client::position::parse_start(text).map_err(|_| {
            invalid(format!("a start is oldest, end, a position or a datetime, not {text:?}"))
        })?,
        Err(_) => StartAt::Time(time(value)?),
    }))
}
