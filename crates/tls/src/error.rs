//! Errors of certificates and of TLS connections, each with its cause and the next step.

use std::{fmt, io, path::PathBuf};

use rustls::{
    AlertDescription, CertificateError as Certificate, Error, InvalidMessage, PeerIncompatible,
};

use crate::certificate::date;

/// Reason why a certificate cannot be issued, read or used. Nothing changed. Blame: the certificate
/// files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateError {
    /// The file cannot be read.
    File {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        kind: io::ErrorKind,
    },
    /// The content of a file is wrong.
    In {
        /// Path of the file.
        path: PathBuf,
        /// What is wrong with the content.
        error: Box<CertificateError>,
    },
    /// The bytes are not a certificate, or not one that SwarmMQ issued.
    Unreadable,
    /// The text contains no certificate.
    Empty,
    /// The file has more certificates than allowed.
    TooMany(usize),
    /// The file is larger than allowed. The rest was not read.
    TooLarge,
    /// The text contains no private key in PEM.
    NoKey,
    /// The private key does not belong to the certificate.
    WrongKey,
    /// No authority of the `ca` file signed the certificate.
    WrongAuthority,
    /// The certificate has expired.
    Expired {
        /// End of its validity, in seconds since 1970.
        not_after: u64,
    },
    /// The certificate is not valid yet.
    NotValidYet {
        /// Start of its validity, in seconds since 1970.
        not_before: u64,
    },
    /// The certificate contains no name of a node or client.
    NoName,
    /// The certificate does not belong to an authority.
    NoAuthority,
    /// The number of hosts is wrong: a node needs 1 to 16 of them, a client none.
    Hosts(usize),
    /// The TLS library refused the input. This should not happen with any input.
    Library(String),
}

impl CertificateError {
    /// Adds the path of the file to the error.
    pub(crate) fn of(self, path: impl Into<PathBuf>) -> Self {
        Self::In { path: path.into(), error: Box::new(self) }
    }

    /// Next step for the operator.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::In { error, .. } => error.hint(),
            Self::File { .. } => {
                "check the path and its permissions; `swarmmq certs init` creates ca.pem, `swarmmq certs issue` a node's certificate and key"
            }
            Self::Unreadable
            | Self::Empty
            | Self::NoKey
            | Self::TooLarge
            | Self::NoName
            | Self::NoAuthority => {
                "use the files that `swarmmq certs` wrote: ca.pem, node-N.pem, node-N.key"
            }
            Self::TooMany(_) => "remove the authorities that are no longer in use",
            Self::WrongKey => "use a certificate and key from the same `swarmmq certs issue`",
            Self::WrongAuthority => {
                "use the ca.pem of the authority that issued the certificate, or issue a new certificate with this one"
            }
            Self::Expired { .. } => "renew it: `swarmmq certs renew --ca DIR FILE`",
            Self::NotValidYet { .. } => "correct the clock of this machine, or wait",
            Self::Hosts(_) => {
                "list all hosts of the node, at most 16: --hosts 10.0.0.5,queue.example.com"
            }
            Self::Library(_) => "try again; if it fails again, report this bug",
        }
    }
}

impl fmt::Display for CertificateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, kind } => write!(f, "cannot read {}: {kind}", path.display()),
            Self::In { path, error } => write!(f, "{}: {error}", path.display()),
            Self::Unreadable => f.write_str("this is not a certificate that swarmmq created"),
            Self::Empty => f.write_str("the file contains no certificate"),
            Self::TooMany(most) => write!(f, "the file contains more than {most} certificates"),
            Self::TooLarge => write!(
                f,
                "the file is larger than {} bytes, too large for a certificate or key",
                swarmmq_text::KEY_BYTES_MAX
            ),
            Self::NoKey => f.write_str("the file contains no private key"),
            Self::WrongKey => f.write_str("the private key does not belong to the certificate"),
            Self::WrongAuthority => f.write_str("this authority did not issue the certificate"),
            Self::Expired { not_after } => {
                write!(f, "the certificate expired at {}", date(*not_after))
            }
            Self::NotValidYet { not_before } => {
                write!(f, "the certificate is not valid before {}", date(*not_before))
            }
            Self::NoName => {
                f.write_str("the certificate belongs neither to a node nor to a client")
            }
            Self::NoAuthority => f.write_str("the certificate does not belong to an authority"),
            Self::Hosts(0) => f.write_str("the certificate of a node needs at least one host"),
            Self::Hosts(count) => {
                write!(f, "{count} hosts are too many; a certificate can have 16")
            }
            Self::Library(error) => write!(f, "cannot create the certificate: {error}"),
        }
    }
}

impl std::error::Error for CertificateError {}

/// Reason why a TLS connection failed. A failed handshake exchanges no application data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TlsError {
    /// The certificate of the other end has expired.
    Expired {
        /// End of its validity in seconds since 1970, if known.
        not_after: Option<u64>,
    },
    /// The certificate of the other end is not valid yet.
    NotValidYet {
        /// Start of its validity in seconds since 1970, if known.
        not_before: Option<u64>,
    },
    /// The certificate of the other end is not valid for the dialled host.
    WrongHost {
        /// The dialled host.
        host: String,
        /// Hosts in the certificate, in the notation of the TLS library.
        presented: Vec<String>,
    },
    /// No known authority signed the certificate of the other end.
    UnknownAuthority,
    /// The certificate of the other end is not valid for this purpose. Only a node's certificate
    /// can serve.
    WrongUse,
    /// The other end has to send a certificate but did not.
    NoCertificate,
    /// The other end refuses the certificate of this end, or this end has none that the other
    /// accepts.
    Refused(Refusal),
    /// The other end does not use TLS.
    PlainText,
    /// The other end uses TLS, but this end is configured for plain text.
    SpeaksTls,
    /// The other end does not support TLS 1.3.
    OldVersion,
    /// The port belongs to another service, or is the wrong port of a node.
    OtherProtocol,
    /// The other end sent more bytes than allowed before authentication.
    TooMuch,
    /// The name of the server is neither an IP address nor a DNS name.
    BadHost(String),
    /// The received bytes are not valid TLS, or were altered on the way.
    Broken(String),
}

/// Reason why the other end refused the certificate of this end, as far as its alert shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The other end knows no authority that signed the certificate.
    UnknownAuthority,
    /// The certificate has expired.
    Expired,
    /// This end sent no certificate.
    Missing,
    /// Another reason.
    Other,
}

impl TlsError {
    /// Short name for metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Expired { .. } => "expired",
            Self::NotValidYet { .. } => "not_valid_yet",
            Self::WrongHost { .. } => "wrong_host",
            Self::UnknownAuthority => "unknown_authority",
            Self::WrongUse => "wrong_use",
            Self::NoCertificate => "no_certificate",
            Self::Refused(_) => "refused",
            Self::PlainText => "plain_text",
            Self::SpeaksTls => "speaks_tls",
            Self::OldVersion => "old_version",
            Self::OtherProtocol => "other_protocol",
            Self::TooMuch => "too_much",
            Self::BadHost(_) => "bad_host",
            Self::Broken(_) => "broken",
        }
    }

    /// Next step for the operator.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Expired { .. } => {
                "renew the peer's certificate: `swarmmq certs renew --ca DIR FILE`; running nodes load it automatically"
            }
            Self::NotValidYet { .. } => "correct the clocks of both machines",
            Self::WrongHost { .. } => {
                "connect to a host that is in the certificate (`swarmmq certs show FILE`), or issue one with this host in --hosts"
            }
            Self::UnknownAuthority => {
                "check that this is the right cluster; `swarmmq keys trust --keyring FILE --ca ca.pem` replaces the authority of a client, so use a copy of a keyring that another cluster needs; nodes have `[tls] ca`"
            }
            Self::WrongUse => "give the node a certificate from `swarmmq certs issue --node N`",
            Self::NoCertificate => {
                "a node needs a certificate: set `[tls]` in its node.toml; a client must connect to the client port"
            }
            Self::Refused(_) => {
                "use a valid certificate from the cluster's authority: `swarmmq certs issue`"
            }
            Self::PlainText => {
                "use TLS on both sides, or set insecure_plaintext on both, which works on loopback only"
            }
            Self::SpeaksTls => {
                "let the keyring trust the cluster's authority: `swarmmq keys trust --keyring FILE --ca ca.pem`"
            }
            Self::OldVersion => "use a client that supports TLS 1.3",
            Self::OtherProtocol => {
                "check the port: clients use a node's client port, nodes its peer port"
            }
            Self::TooMuch => "check which program connects there",
            Self::BadHost(_) => "write HOST:PORT, where HOST is an IP address or a DNS name",
            Self::Broken(_) => {
                "check for a proxy on the path; if the error returns, report this bug"
            }
        }
    }

    /// TLS error inside an I/O error of a [`crate::Stream`], if there is one.
    pub fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref().and_then(|inner| inner.downcast_ref())
    }
}

impl fmt::Display for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Expired { not_after: Some(at) } => {
                write!(f, "the peer's certificate expired at {}", date(*at))
            }
            Self::Expired { not_after: None } => f.write_str("the peer's certificate has expired"),
            Self::NotValidYet { not_before: Some(at) } => {
                write!(f, "the peer's certificate is not valid before {}", date(*at))
            }
            Self::NotValidYet { not_before: None } => {
                f.write_str("the peer's certificate is not valid yet")
            }
            Self::WrongHost { host, presented } => {
                write!(
                    f,
                    "the peer's certificate is not valid for {host}, only for {}",
                    presented.join(", ")
                )
            }
            Self::UnknownAuthority => {
                f.write_str("no trusted authority issued the peer's certificate")
            }
            Self::WrongUse => f.write_str("the peer's certificate does not belong to a node"),
            Self::NoCertificate => f.write_str("the peer sent no certificate"),
            Self::Refused(refusal) => {
                let why = match refusal {
                    Refusal::UnknownAuthority => "unknown authority",
                    Refusal::Expired => "expired",
                    Refusal::Missing => "no certificate was sent",
                    Refusal::Other => "no reason given",
                };
                write!(f, "the peer refused this certificate: {why}")
            }
            Self::PlainText => f.write_str("the peer does not use TLS"),
            Self::SpeaksTls => {
                f.write_str("the peer uses TLS, but the keyring has insecure_plaintext")
            }
            Self::OldVersion => f.write_str("the peer does not support TLS 1.3"),
            Self::OtherProtocol => f.write_str("the peer uses TLS, but for another protocol"),
            Self::TooMuch => f.write_str("the peer sent too many bytes before authentication"),
            Self::BadHost(host) => write!(f, "{host:?} is neither an address nor a DNS name"),
            Self::Broken(what) => write!(f, "the TLS session failed: {what}"),
        }
    }
}

impl std::error::Error for TlsError {}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

impl From<Error> for TlsError {
    fn from(error: Error) -> Self {
        match error {
            Error::InvalidCertificate(certificate) => of_certificate(&certificate),
            Error::NoCertificatesPresented => Self::NoCertificate,
            Error::NoApplicationProtocol => Self::OtherProtocol,
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => Self::PlainText,
            Error::PeerIncompatible(
                PeerIncompatible::NoCertificateRequestSignatureSchemesInCommon,
            ) => Self::Refused(Refusal::Other),
            Error::PeerIncompatible(_) => Self::OldVersion,
            Error::AlertReceived(alert) => match alert {
                AlertDescription::UnknownCA => Self::Refused(Refusal::UnknownAuthority),
                AlertDescription::CertificateExpired => Self::Refused(Refusal::Expired),
                AlertDescription::CertificateRequired => Self::Refused(Refusal::Missing),
                AlertDescription::BadCertificate
                | AlertDescription::CertificateUnknown
                | AlertDescription::UnsupportedCertificate
                | AlertDescription::CertificateRevoked
                | AlertDescription::DecryptError
                | AlertDescription::AccessDenied => Self::Refused(Refusal::Other),
                AlertDescription::NoApplicationProtocol => Self::OtherProtocol,
                AlertDescription::ProtocolVersion => Self::OldVersion,
                other => Self::Broken(format!("the peer sent {other:?}")),
            },
            other => Self::Broken(other.to_string()),
        }
    }
}

fn of_certificate(error: &Certificate) -> TlsError {
    match error {
        Certificate::Expired => TlsError::Expired { not_after: None },
        Certificate::ExpiredContext { not_after, .. } => {
            TlsError::Expired { not_after: Some(not_after.as_secs()) }
        }
        Certificate::NotValidYet => TlsError::NotValidYet { not_before: None },
        Certificate::NotValidYetContext { not_before, .. } => {
            TlsError::NotValidYet { not_before: Some(not_before.as_secs()) }
        }
        Certificate::NotValidForName => {
            TlsError::WrongHost { host: "this host".into(), presented: Vec::new() }
        }
        Certificate::NotValidForNameContext { expected, presented } => TlsError::WrongHost {
            host: expected.to_str().into_owned(),
            presented: presented.clone(),
        },
        // A wrong signature means that another authority with the same name signed the certificate.
        Certificate::UnknownIssuer | Certificate::BadSignature => TlsError::UnknownAuthority,
        Certificate::InvalidPurpose
        | Certificate::InvalidPurposeContext { .. }
        | Certificate::ApplicationVerificationFailure => TlsError::WrongUse,
        other => TlsError::Broken(other.to_string()),
    }
}
