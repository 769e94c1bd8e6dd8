//! Why a call has failed, as `lib/errors.ts` takes it.

use serde::Serialize;
use swarmmq_client::{Error, Outcome};

pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Failure {
    code: &'static str,
    message: String,
    /// The call may have taken effect.
    is_unknown: bool,
}

impl Failure {
    pub(crate) fn invalid(why: impl Into<String>) -> Self {
        Self { code: "invalid_argument", message: why.into(), is_unknown: false }
    }

    /// JavaScript replaces it with the reason of its signal.
    pub(crate) fn aborted() -> Self {
        Self { code: "aborted", message: String::new(), is_unknown: false }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let is_unknown = error.outcome() == Outcome::Unknown;
        Self { code: error.code(), message: error.to_string(), is_unknown }
    }
}
