//! Errors that the client library returns to a program.

use std::{convert::Infallible, fmt};

use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::Response,
    id::NameError,
};
use swarmmq_seal::{OpenError, SealError};
use swarmmq_tls::TlsError;

/// Why a call failed. [`Error::outcome`] tells whether it may have taken effect.
///
/// ```
/// use swarmmq_client::{Message, Outcome};
///
/// # swarmmq_testing::doctest(async |client| {
/// # let producer = client.producer(Default::default());
/// let error = producer.send(Message::new("no spaces", "two apples")).await.unwrap_err();
/// assert_eq!((error.code(), error.outcome()), ("invalid_name", Outcome::Failed));
/// # Ok(()) });
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// A URL or an environment variable is missing or invalid. No connection was tried. Cause:
    /// configuration.
    Configuration(String),
    /// No server answered in time. Nothing changed. Cause: network, wrong address, or the cluster
    /// is down.
    Unreachable {
        /// Servers that were tried.
        servers: String,
        /// Error of the last attempt.
        last: String,
    },
    /// A server could not prove that it is a node of this keyring's cluster, or it does not use
    /// TLS. Nothing was sent. Cause: certificates, the keyring, or an impostor.
    Untrusted {
        /// Server that was tried last.
        server: String,
        /// Why the server was rejected.
        error: TlsError,
    },
    /// The keyring does not say how to authenticate nodes, or its setting is unusable. No
    /// connection was tried. Cause: configuration.
    Trust(String),
    /// The cluster refused the request, or the deadline passed before a change was sent. Nothing
    /// changed, and nothing will. Cause: see the code; with `deadline` it is the cluster or the
    /// network.
    Failed {
        /// Machine-readable reason.
        code: Code,
        /// Text for people; empty if the code says it all.
        message: String,
    },
    /// The request was sent and got no response, so it may have taken effect. Cause: the cluster or
    /// the network.
    ///
    /// The client repeats a settlement as long as its consumer exists. Sending a message again
    /// creates a new message: check first, or make the receiver detect duplicates. Administrative
    /// requests that read or create can be repeated safely. Those that remove may remove more.
    Unknown {
        /// Machine-readable reason.
        code: Code,
        /// Text for people; empty if the code says it all.
        message: String,
    },
    /// A name is invalid. Nothing was sent. Cause: the caller.
    Name {
        /// The invalid name.
        given: String,
        /// What is wrong with it.
        error: NameError,
    },
    /// The expression, the zone or the message of a schedule is invalid. Nothing was sent. Cause:
    /// the caller.
    Schedule(String),
    /// The message cannot be encrypted. Nothing was sent. Cause: the caller.
    Seal(SealError),
    /// The keyring file or the new keyring is unusable. A running client keeps the previous keys.
    /// Cause: configuration.
    Keyring {
        /// What is wrong with it, as text for people. It never contains key material.
        message: String,
    },
    /// A message cannot be decrypted. Cause: it was altered, or its key has not arrived.
    ///
    /// After [`Consumer::next`](crate::Consumer::next) the message is settled as
    /// [`SubscribeOptions::unopened`](crate::SubscribeOptions::unopened) says. After
    /// [`SwarmMq::peek`](crate::SwarmMq::peek) nothing changed.
    Open {
        /// Message id, formatted like [`MessageId`](crate::MessageId).
        id: String,
        /// Why decryption failed.
        error: OpenError,
    },
    /// This consumer no longer holds the lease. Nothing was settled; another consumer has or had
    /// the message. Cause: processing took longer than the lease, or the consumer was closed first.
    LeaseLost,
    /// The change of an address could delete stored messages, and
    /// [`AddressOptions::discard`](crate::AddressOptions::discard) does not allow that. Nothing
    /// changed. Cause: the caller.
    WouldDiscard {
        /// The most messages that it could delete.
        messages: u64,
    },
    /// The client or the handle was closed. Nothing was sent. Cause: the caller.
    Closed,
}

/// Why a send failed.
pub type SendError = Error;
/// Why a settlement failed.
pub type SettleError = Error;

/// Lets [`SwarmMq::connect`](crate::SwarmMq::connect) take options as well as a URL.
impl From<Infallible> for Error {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

impl Error {
    /// For a response of another kind than the request has.
    pub(crate) fn unexpected() -> Self {
        let message = "the node's response does not match the request".into();
        Self::Failed { code: Code::Malformed, message }
    }

    /// For a request whose driver vanished. This happens only when the whole runtime ends.
    pub(crate) fn cut_off() -> Self {
        Self::Unknown { code: Code::Deadline, message: "the client ended before the answer".into() }
    }

    /// Error code for programs, as in the JSON output.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Configuration(_) => "configuration",
            Self::Unreachable { .. } => "unreachable",
            Self::Untrusted { .. } => "untrusted",
            Self::Trust(_) => "no_trust",
            Self::Failed { code, .. } | Self::Unknown { code, .. } => code.text(),
            Self::Name { .. } => "invalid_name",
            Self::Schedule(_) => "invalid_schedule",
            Self::Seal(_) => "too_large",
            Self::Keyring { .. } => "keyring",
            Self::Open { .. } => "cannot_open",
            Self::LeaseLost => "lease_lost",
            Self::WouldDiscard { .. } => "would_discard",
            Self::Closed => "closed",
        }
    }

    /// Whether the call certainly failed or may have taken effect.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Unknown { .. } => Outcome::Unknown,
            _ => Outcome::Failed,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Configuration(why) | Self::Schedule(why) => f.write_str(why),
            Self::Unreachable { servers, last } => {
                write!(f, "no server of {servers} can be reached: {last}")
            }
            Self::Untrusted { server, error } => write!(f, "{server} is not trusted: {error}"),
            Self::Trust(why) => write!(f, "cannot authenticate nodes with this keyring: {why}"),
            Self::Failed { code: Code::Deadline, message } if !message.is_empty() => {
                f.write_str(message)
            }
            Self::Failed { code, message } if message.is_empty() => write!(f, "refused: {code}"),
            Self::Failed { message, .. } => write!(f, "refused: {message}"),
            Self::Unknown { code, message } if message.is_empty() => {
                write!(f, "the outcome is unknown ({code}): it may have happened")
            }
            Self::Unknown { code, message } => {
                write!(f, "the outcome is unknown ({code}): {message}; it may have happened")
            }
            Self::Name { given, error } => write!(f, "{given:?} is no valid name: {error}"),
            Self::Seal(error) => write!(f, "the message cannot be sealed: {error}"),
            Self::Keyring { message } => write!(f, "the keyring cannot be used: {message}"),
            Self::Open { id, error } => write!(f, "message {id} cannot be opened: {error}"),
            Self::LeaseLost => {
                write!(
                    f,
                    "the lease ended before this settlement, so the message is delivered again unless it was settled or deleted"
                )
            }
            Self::WouldDiscard { messages } => write!(
                f,
                "this could delete up to {messages} of the stored messages; nothing was changed; the option `discard` allows it"
            ),
            Self::Closed => write!(f, "the connection was closed by this program"),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Name { error, .. } => Some(error),
            Self::Seal(error) => Some(error),
            Self::Open { error, .. } => Some(error),
            Self::Untrusted { error, .. } => Some(error),
            Self::Configuration(_)
            | Self::Schedule(_)
            | Self::Unreachable { .. }
            | Self::Keyring { .. }
            | Self::Trust(_)
            | Self::Failed { .. }
            | Self::Unknown { .. }
            | Self::LeaseLost
            | Self::WouldDiscard { .. }
            | Self::Closed => None,
        }
    }
}

/// The error for a response other than ok.
pub(crate) fn refusal(response: &Response) -> Error {
    let code = Code::received(response.code);
    let message = response.message.clone();
    match response.outcome {
        Outcome::Unknown => Error::Unknown { code, message },
        _ => Error::Failed { code, message },
    }
}

/// The message of an error at a deadline, with what the gateway could not serve then.
pub(crate) fn during(outage: Option<&str>, message: &str) -> String {
    match outage {
        Some(outage) => format!("{message}: {outage}, and no other server does better"),
        None => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(code: Code) -> Error {
        Error::Failed { code, message: String::new() }
    }

    #[test]
    fn only_an_unknown_outcome_may_have_taken_effect() {
        let unknown = Error::Unknown { code: Code::Deadline, message: String::new() };
        assert_eq!(unknown.outcome(), Outcome::Unknown);
        assert_eq!(Error::cut_off().outcome(), Outcome::Unknown);
        for certain in [failed(Code::Deadline), Error::LeaseLost, Error::Closed] {
            assert_eq!(certain.outcome(), Outcome::Failed, "{certain}");
        }
    }

    #[test]
    fn an_error_text_says_what_happened_and_whether_anything_changed() {
        let unknown =
            Error::Unknown { code: Code::Deadline, message: "the connection broke".into() };
        assert_eq!(
            unknown.to_string(),
            "the outcome is unknown (deadline): the connection broke; it may have happened"
        );
        assert_eq!(failed(Code::DiskFull).to_string(), "refused: disk_full");
        let late = Error::Failed { code: Code::Deadline, message: "nothing was sent".into() };
        assert_eq!(late.to_string(), "nothing was sent");
    }
}
