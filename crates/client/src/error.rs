//! Errors that the client library returns to a program.

use std::fmt;

use swarmmq_protocol::{
    error::{Code, Outcome},
    id::NameError,
};
use swarmmq_seal::{OpenError, SealError};
use swarmmq_tls::TlsError;

/// Why a call failed. [`Error::outcome`] tells whether it may have taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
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
    /// The message cannot be encrypted. Nothing was sent. Cause: the caller.
    Seal(SealError),
    /// The keyring file or the new keyring is unusable. The client keeps the previous keys. Cause:
    /// configuration.
    Keyring {
        /// What is wrong with it, as text for people. It never contains key material.
        message: String,
    },
    /// A message cannot be decrypted. Cause: the keyring, or the message was altered.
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
    /// The client or the handle was closed. Nothing was sent. Cause: the caller.
    Closed,
}

/// Why a send failed.
pub type SendError = Error;
/// Why a settlement failed.
pub type SettleError = Error;

impl Error {
    /// For a request whose driver vanished. This happens only when the whole runtime ends.
    pub(crate) fn cut_off() -> Self {
        Self::Unknown { code: Code::Deadline, message: "the client ended before the answer".into() }
    }

    /// Error code for programs, as in the JSON output.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Unreachable { .. } => "unreachable",
            Self::Untrusted { .. } => "untrusted",
            Self::Trust(_) => "no_trust",
            Self::Failed { code, .. } | Self::Unknown { code, .. } => code.text(),
            Self::Name { .. } => "invalid_name",
            Self::Seal(_) => "too_large",
            Self::Keyring { .. } => "keyring",
            Self::Open { .. } => "cannot_open",
            Self::LeaseLost => "lease_lost",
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

    /// Exit code of a command that ends with this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Unreachable { .. } => 3,
            Self::Unknown { .. } => 5,
            Self::Name { .. } | Self::Trust(_) => 2,
            Self::Untrusted { .. } => 4,
            Self::Seal(_) => 6,
            Self::Open { .. } => 4,
            Self::Keyring { .. } => 7,
            Self::Failed { code, .. } => match code {
                Code::Unauthenticated | Code::NotAllowed | Code::Forged | Code::Throttled => 4,
                Code::Limit
                | Code::Quota
                | Code::TooManyConnections
                | Code::TooManyProducers
                | Code::TooLarge
                | Code::BacklogFull
                | Code::DedupFull
                | Code::MemoryFull
                | Code::StorageQuota
                | Code::DiskFull
                | Code::Busy => 6,
                Code::NotLeader | Code::QuorumLost | Code::Draining | Code::Deadline => 3,
                _ => 1,
            },
            Self::LeaseLost | Self::Closed => 1,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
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
                    "the lease ended before this settlement, so the message is delivered again unless it was deleted"
                )
            }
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
            Self::Unreachable { .. }
            | Self::Keyring { .. }
            | Self::Trust(_)
            | Self::Failed { .. }
            | Self::Unknown { .. }
            | Self::LeaseLost
            | Self::Closed => None,
        }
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
    fn exit_codes_match_those_of_the_cli() {
        let unknown = Error::Unknown { code: Code::Draining, message: String::new() };
        for (error, exit) in [
            (unknown, 5),
            (failed(Code::NotAllowed), 4),
            (failed(Code::DiskFull), 6),
            (failed(Code::Deadline), 3),
            (failed(Code::NoSuchGroup), 1),
            (Error::LeaseLost, 1),
            (Error::Trust("nothing".into()), 2),
            (Error::Untrusted { server: "a:1".into(), error: TlsError::UnknownAuthority }, 4),
        ] {
            assert_eq!(error.exit_code(), exit, "{error}");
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
