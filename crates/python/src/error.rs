//! Converts errors of the client into the exceptions of `swarmmq/errors.py`.
//!
//! Raising one must not run Python code or release the interpreter lock. At its exit, CPython
//! before 3.14 stops a daemon thread that takes the lock again by unwinding its stack, and the
//! process aborts if Rust has frames there.

use pyo3::{PyErr, Python, import_exception};
use swarmmq_client::{Code, Error, Outcome};

macro_rules! exceptions {
    ($($name:ident),*) => {
        $(import_exception!(swarmmq.errors, $name);)*

        /// Imports the classes now, because a first use releases the interpreter lock.
        pub(crate) fn import(py: Python<'_>) {
            $(py.get_type::<$name>();)*
        }
    };
}

exceptions!(
    ClosedError,
    ConfigurationError,
    FailedError,
    ForkError,
    InvalidError,
    JobFailedError,
    LeaseLostError,
    NoSuchJobError,
    RecordGoneError,
    UndecryptableError,
    UnknownOutcomeError,
    UnreachableError
);

pub(crate) fn exception(error: &Error) -> PyErr {
    let arguments = (error.to_string(), error.code());
    match error {
        _ if error.outcome() == Outcome::Unknown => UnknownOutcomeError::new_err(arguments),
        Error::Configuration(_)
        | Error::Keyring { .. }
        | Error::Trust(_)
        | Error::Untrusted { .. } => ConfigurationError::new_err(arguments),
        Error::Unreachable { .. } => UnreachableError::new_err(arguments),
        Error::Name { .. } | Error::Schedule(_) | Error::Seal(_) => {
            InvalidError::new_err(arguments)
        }
        Error::Open { .. } => UndecryptableError::new_err(arguments),
        Error::LeaseLost => LeaseLostError::new_err(arguments),
        Error::Closed => ClosedError::new_err(arguments),
        Error::Failed { code: Code::JobFailed, .. } => JobFailedError::new_err(arguments),
        Error::Failed { code: Code::NoSuchJob, .. } => NoSuchJobError::new_err(arguments),
        Error::Failed { code: Code::RecordGone, .. } => RecordGoneError::new_err(arguments),
        _ => FailedError::new_err(arguments),
    }
}

/// A refusal has its name in AMQP as its code.
pub(crate) fn exchange_exception(error: &swarmmq_exchange::Error) -> PyErr {
    match error {
        swarmmq_exchange::Error::Cluster(error) => exception(error),
        swarmmq_exchange::Error::Refused(refusal, _) => {
            FailedError::new_err((error.to_string(), refusal.name()))
        }
    }
}

pub(crate) fn invalid(why: impl Into<String>) -> PyErr {
    InvalidError::new_err((why.into(), "invalid_argument"))
}

pub(crate) fn forked() -> PyErr {
    let why = "this object was created before a fork, and its connection belongs to the parent \
               process; call connect() in this process";
    ForkError::new_err((why, "forked"))
}
