//! Why a call has failed: as RabbitMQ would refuse it, or because of the cluster.

use std::fmt;

use swarmmq_client::{self as client, Code};

/// A refusal of AMQP 0-9-1. Its value is the reply code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The name is reserved.
    AccessRefused = 403,
    /// There is no such queue or exchange.
    NotFound = 404,
    /// The queue is exclusive to another connection.
    ResourceLocked = 405,
    /// It exists with other options, is in use, or an argument is invalid.
    PreconditionFailed = 406,
    /// RabbitMQ would honour the argument, and this crate cannot.
    NotImplemented = 540,
}

/// Why a call has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// Nothing was changed. Blame: the caller.
    Refused(Refusal, String),
    /// The cluster has refused a step, or did not respond. Earlier steps may have taken effect.
    Cluster(client::Error),
}

impl Refusal {
    /// Its name in the specification.
    pub fn name(self) -> &'static str {
        match self {
            Self::AccessRefused => "ACCESS_REFUSED",
            Self::NotFound => "NOT_FOUND",
            Self::ResourceLocked => "RESOURCE_LOCKED",
            Self::PreconditionFailed => "PRECONDITION_FAILED",
            Self::NotImplemented => "NOT_IMPLEMENTED",
        }
    }

    pub(crate) fn because(self, why: impl Into<String>) -> Error {
        Error::Refused(self, why.into())
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Self {
        Self::Cluster(error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(refusal, why) => write!(f, "{} - {why}", refusal.name()),
            Self::Cluster(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for Error {}

/// `None`, if the cluster has refused with `code`.
pub(crate) fn unless<T>(
    code: Code,
    result: Result<T, client::Error>,
) -> Result<Option<T>, client::Error> {
    match result {
        Err(client::Error::Failed { code: refused, .. }) if refused == code => Ok(None),
        other => other.map(Some),
    }
}
