//! Certificates, and TLS 1.3 connections over non-blocking sockets. No other crate handles either.
//!
//! - `authority` issues and renews certificates.
//! - `certificate` reads their content.
//! - `identity` loads certificate files for the ports of a node and for clients.
//! - `stream` is a TLS session over a socket.
//!
//! Not here: access rules, and the decision when to connect (docs/decisions/0013-tls.md).

#[cfg(any(test, feature = "authority"))]
mod authority;
mod binding;
mod certificate;
mod error;
mod identity;
mod provider;
mod stream;
#[cfg(test)]
mod stream_tests;

#[cfg(any(test, feature = "authority"))]
pub use self::authority::{Authority, DAYS_AUTHORITY, DAYS_CERTIFICATE, DAYS_MAX, Issued};
#[cfg(feature = "tls12")]
pub use self::provider::tls12::install_default_provider_with_tls12;
pub use self::{
    certificate::{Certificate, HOSTS_MAX, Host, Name, NameError, pem_certificates},
    error::{CertificateError, TlsError},
    identity::{Acceptor, Connector, Dialler, Identity},
    provider::{install_default_provider, provider},
    stream::Stream,
};
