//! Why a file gives no plan. Nothing has changed then.

use swarmmq_protocol::id::{Address, GroupName, NameError};

/// A mistake in a file, or a change that no cluster can make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The table that it is about, such as `group billing of shop.orders`.
    pub subject: Option<String>,
    /// What is wrong.
    pub cause: Cause,
}

/// What is wrong with a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It is invalid by itself.
    Invalid {
        /// What is wrong.
        message: String,
        /// The next step.
        hint: String,
    },
    /// It contradicts something in the cluster that cannot be changed.
    Conflict {
        /// What the cluster has.
        message: String,
        /// The next step.
        hint: &'static str,
    },
    /// It has an invalid name of an address or a group.
    Name {
        /// The name.
        given: String,
        /// The rule that it breaks.
        error: NameError,
    },
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::invalid_with(message, "correct the file; `swarmmq export` prints a valid one")
    }

    pub(crate) fn invalid_with(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { subject: None, cause: Cause::Invalid { message: message.into(), hint: hint.into() } }
    }

    pub(crate) fn conflict(message: impl Into<String>, hint: &'static str) -> Self {
        Self { subject: None, cause: Cause::Conflict { message: message.into(), hint } }
    }

    pub(crate) fn about(self, subject: impl Into<String>) -> Self {
        Self { subject: Some(subject.into()), ..self }
    }

    fn name(given: &str, error: NameError) -> Self {
        Self { subject: None, cause: Cause::Name { given: given.to_owned(), error } }
    }
}

pub(crate) fn parse_address(text: &str) -> Result<Address> {
    Address::parse_any(text).map_err(|error| Error::name(text, error))
}

pub(crate) fn parse_group(text: &str) -> Result<GroupName> {
    GroupName::parse(text).map_err(|error| Error::name(text, error))
}
