//! What `apply` and the commands of its steps share.

use swarmmq_client::SwarmMq;
use swarmmq_definitions::{Cause, Error};
use swarmmq_operate::master_key::Operator;
use swarmmq_seal::ClientKeyring;

use super::{consent::Discard, output::Failure};

/// What the steps of a plan run with. The user has agreed to all of them.
pub(crate) struct StepContext {
    pub(crate) client: SwarmMq,
    /// Only if a step changes the roster.
    pub(crate) master: Option<MasterConnection>,
    pub(crate) discard: Discard,
    pub(crate) as_json: bool,
}

/// A connection as root by the master key, which no change of the roster closes.
pub(crate) struct MasterConnection {
    pub(crate) operator: Operator,
    pub(crate) client: SwarmMq,
    /// That of the user. New keyrings trust what it trusts.
    pub(crate) keyring: ClientKeyring,
}

/// The failure for a mistake in a definition.
pub(crate) fn file_failure(error: Error) -> Failure {
    let failure = match error.cause {
        Cause::Invalid { message, hint } => Failure::usage(message, hint),
        Cause::Conflict { message, hint } => Failure::new(1, "exists", message, hint),
        Cause::Name { given, error } => swarmmq_client::Error::Name { given, error }.into(),
    };
    match error.subject {
        Some(subject) => Failure { message: format!("{subject}: {}", failure.message), ..failure },
        None => failure,
    }
}
