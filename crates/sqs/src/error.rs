//! Errors with the codes that the SDKs expect.

use swarmmq_client::{Code, Error};

/// The two names of an error, and its HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Kind {
    /// Its name in the JSON protocol.
    pub(crate) name: &'static str,
    /// Its code in the Query protocol, which most SDKs show for both.
    pub(crate) code: &'static str,
    pub(crate) status: u16,
}

const fn plain(name: &'static str, status: u16) -> Kind {
    Kind { name, code: name, status }
}

const fn renamed(name: &'static str, code: &'static str) -> Kind {
    Kind { name, code, status: 400 }
}

macro_rules! prefixed {
    ($name:literal) => {
        renamed($name, concat!("AWS.SimpleQueueService.", $name))
    };
}

pub(crate) const NO_QUEUE: Kind =
    renamed("QueueDoesNotExist", "AWS.SimpleQueueService.NonExistentQueue");
pub(crate) const QUEUE_EXISTS: Kind = renamed("QueueNameExists", "QueueAlreadyExists");
pub(crate) const PARAMETER: Kind =
    renamed("InvalidParameterValueException", "InvalidParameterValue");
pub(crate) const MISSING: Kind = renamed("MissingRequiredParameterException", "MissingParameter");
pub(crate) const ATTRIBUTE_NAME: Kind = plain("InvalidAttributeName", 400);
pub(crate) const ATTRIBUTE_VALUE: Kind = plain("InvalidAttributeValue", 400);
pub(crate) const CONTENTS: Kind = plain("InvalidMessageContents", 400);
pub(crate) const RECEIPT: Kind = plain("ReceiptHandleIsInvalid", 404);
pub(crate) const NO_RESOURCE: Kind = plain("ResourceNotFoundException", 404);
pub(crate) const EMPTY_BATCH: Kind = prefixed!("EmptyBatchRequest");
pub(crate) const TOO_MANY_ENTRIES: Kind = prefixed!("TooManyEntriesInBatchRequest");
pub(crate) const ENTRY_ID: Kind = prefixed!("InvalidBatchEntryId");
pub(crate) const SAME_ENTRY_IDS: Kind = prefixed!("BatchEntryIdsNotDistinct");
pub(crate) const BATCH_TOO_LONG: Kind = prefixed!("BatchRequestTooLong");
pub(crate) const PURGING: Kind = Kind { status: 403, ..prefixed!("PurgeQueueInProgress") };
pub(crate) const OVER_LIMIT: Kind = plain("OverLimit", 403);
pub(crate) const ACTION: Kind = plain("InvalidAction", 400);
pub(crate) const NO_ACTION: Kind = plain("UnknownOperationException", 404);
pub(crate) const MALFORMED: Kind = plain("SerializationException", 400);
pub(crate) const TOO_LARGE: Kind = plain("RequestEntityTooLarge", 413);
pub(crate) const TIMEOUT: Kind = plain("RequestTimeout", 408);
pub(crate) const DENIED: Kind = plain("AccessDenied", 403);
pub(crate) const UNSIGNED: Kind = plain("MissingAuthenticationToken", 403);
pub(crate) const INCOMPLETE_SIGNATURE: Kind = plain("IncompleteSignature", 400);
pub(crate) const UNKNOWN_KEY: Kind = plain("InvalidClientTokenId", 403);
pub(crate) const SIGNATURE: Kind = plain("SignatureDoesNotMatch", 403);
pub(crate) const UNAVAILABLE: Kind = plain("ServiceUnavailable", 503);
pub(crate) const INTERNAL: Kind = plain("InternalFailure", 500);
// Those that only SNS has.
pub(crate) const NOT_FOUND: Kind = plain("NotFound", 404);
pub(crate) const NO_TAGGED: Kind = plain("ResourceNotFound", 404);
pub(crate) const TOO_MANY_TAGS: Kind = plain("TagLimitExceeded", 400);
pub(crate) const TOO_MANY_SUBSCRIPTIONS: Kind = plain("SubscriptionLimitExceeded", 403);
pub(crate) const VALUE: Kind = plain("ParameterValueInvalid", 400);
pub(crate) const VALIDATION: Kind = plain("ValidationError", 400);

/// Why a request, or an entry of a batch, failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) kind: Kind,
    pub(crate) message: String,
}

pub(crate) type Result<T> = std::result::Result<T, Fault>;

impl Kind {
    pub(crate) fn because(self, message: impl Into<String>) -> Fault {
        Fault { kind: self, message: message.into() }
    }

    pub(crate) fn is_of_sender(self) -> bool {
        self.status < 500
    }
}

impl Fault {
    /// The same fault as SNS names it.
    pub(crate) fn for_sns(self) -> Self {
        let kind = match self.kind {
            NO_QUEUE => return NOT_FOUND.because("Topic does not exist"),
            PARAMETER | MISSING | CONTENTS => plain("InvalidParameter", 400),
            DENIED => plain("AuthorizationError", 403),
            Kind { name, status, .. } => plain(name, status),
        };
        Self { kind, ..self }
    }
}

/// An invalid parameter, in the words of SNS.
pub(crate) fn bad(what: impl std::fmt::Display) -> Fault {
    PARAMETER.because(format!("Invalid parameter: {:.1100}", what.to_string()))
}

pub(crate) fn no_queue() -> Fault {
    NO_QUEUE.because("The specified queue does not exist.")
}

pub(crate) fn missing(name: &str) -> Fault {
    MISSING.because(format!("The request must contain the parameter {name}."))
}

pub(crate) fn invalid(name: &str, value: impl std::fmt::Display, reason: &str) -> Fault {
    PARAMETER
        .because(format!("Value {value:.1100} for parameter {name} is invalid. Reason: {reason}"))
}

impl From<Error> for Fault {
    /// What may pass by itself gets a status of 500 or more, so that SDKs retry.
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Failed { code, .. } => match code {
                Code::NoSuchAddress
                | Code::AddressRemoved
                | Code::NoSuchGroup
                | Code::GroupRemoved => {
                    return no_queue();
                }
                Code::NotAllowed => DENIED,
                Code::Quota => OVER_LIMIT,
                Code::Limit | Code::TooLarge | Code::OrderConflict => PARAMETER,
                _ => UNAVAILABLE,
            },
            Error::Name { .. } | Error::Seal(_) => PARAMETER,
            Error::Unknown { .. } | Error::Open { .. } => INTERNAL,
            _ => UNAVAILABLE,
        };
        kind.because(error.to_string())
    }
}
