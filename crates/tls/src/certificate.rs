//! Reads the content of certificates: name, hosts, validity and issuer.
//!
//! It reads only certificates that [`crate::Authority`] wrote, and it verifies nothing.
//! `rustls-webpki` decides separately whether a certificate is trusted.

use std::{fmt, net::IpAddr};

use rustls_pki_types::{CertificateDer, UnixTime, pem::PemObject};
use swarmmq_protocol::{
    id::NodeId,
    time::{WallTime, rfc3339},
};
use x509_cert::{
    der::{Decode, oid::db::rfc4519::COMMON_NAME},
    ext::pkix::{SubjectAltName, name::GeneralName},
};

use crate::CertificateError;

/// Most hosts in one certificate. A certificate has to fit into the bytes that an unauthenticated
/// peer may send.
pub const HOSTS_MAX: usize = 16;
/// Longest name of a client, in bytes: one segment of an address.
const CLIENT_NAME_BYTES_MAX: usize = 64;
/// Most certificates in one file: an authority with earlier and later ones.
const FILE_CERTIFICATES_MAX: usize = 16;
const NODE_PREFIX: &str = "swarmmq:node:";
const CLIENT_PREFIX: &str = "swarmmq:client:";

/// Holder of a certificate. It is stored in the certificate as a URI: `swarmmq:node:3`,
/// `swarmmq:client:billing`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Name {
    /// A node of the cluster.
    Node(NodeId),
    /// A client with this name.
    Client(String),
}

/// The text is not a valid name. Nothing changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NameError;

impl fmt::Display for NameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name is one to 64 of A-Z a-z 0-9 _ -")
    }
}

impl std::error::Error for NameError {}

impl Name {
    /// Name of a client: 1 to 64 characters of `A-Z a-z 0-9 _ -`.
    pub fn client(name: &str) -> Result<Self, NameError> {
        let fits = (1..=CLIENT_NAME_BYTES_MAX).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'));
        if fits { Ok(Self::Client(name.to_owned())) } else { Err(NameError) }
    }

    /// URI that is stored in a certificate.
    pub(crate) fn to_uri(&self) -> String {
        match self {
            Self::Node(node) => format!("{NODE_PREFIX}{}", node.0),
            Self::Client(name) => format!("{CLIENT_PREFIX}{name}"),
        }
    }

    /// Name for a URI of a certificate. `None`: another kind of URI. Each name has exactly one URI.
    pub(crate) fn from_uri(uri: &str) -> Option<Self> {
        let name = if let Some(number) = uri.strip_prefix(NODE_PREFIX) {
            Self::Node(NodeId(number.parse().ok().filter(|number| *number > 0)?))
        } else {
            Self::client(uri.strip_prefix(CLIENT_PREFIX)?).ok()?
        };
        (name.to_uri() == uri).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {}", node.0),
            Self::Client(name) => write!(f, "client {name}"),
        }
    }
}

/// Host of a node, as clients specify it when they connect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// An IP address.
    Ip(IpAddr),
    /// A DNS name, in lower case.
    Dns(String),
}

impl Host {
    /// Parses `10.0.0.5`, `::1` or `queue.example.com`.
    pub fn parse(text: &str) -> Option<Self> {
        if let Ok(ip) = text.parse() {
            return Some(Self::Ip(ip));
        }
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        // A name that ends in digits only is a mistyped IP address.
        let ends_in_digits = text.rsplit('.').next()?.bytes().all(|byte| byte.is_ascii_digit());
        let fits = text.len() <= 253 && !ends_in_digits && text.split('.').all(is_label);
        fits.then(|| Self::Dns(text.to_ascii_lowercase()))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => ip.fmt(f),
            Self::Dns(name) => f.write_str(name),
        }
    }
}

/// Content of a certificate. Times are in seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// Holder of the certificate. `None`: it belongs to an authority or was not issued by SwarmMQ.
    pub name: Option<Name>,
    /// Hosts that the certificate is valid for.
    pub hosts: Vec<Host>,
    /// Common name of the subject.
    pub subject: String,
    /// Common name of the authority that signed the certificate.
    pub issuer: String,
    /// Start of the validity.
    pub not_before: u64,
    /// End of the validity.
    pub not_after: u64,
}

impl Certificate {
    /// Reads a certificate in DER.
    pub fn read(der: &[u8]) -> Result<Self, CertificateError> {
        read(der).ok_or(CertificateError::Unreadable)
    }

    /// Checks that the certificate is valid at `now`, in seconds since 1970.
    pub fn check_time(&self, now: u64) -> Result<(), CertificateError> {
        if now > self.not_after {
            return Err(CertificateError::Expired { not_after: self.not_after });
        }
        if now < self.not_before {
            return Err(CertificateError::NotValidYet { not_before: self.not_before });
        }
        Ok(())
    }
}

/// Current time in seconds since 1970.
pub(crate) fn now() -> u64 {
    UnixTime::now().as_secs()
}

/// All certificates in a PEM text, in their order: at least one, at most 16.
pub fn pem_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let mut certificates = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        if certificates.len() == FILE_CERTIFICATES_MAX {
            return Err(CertificateError::TooMany(FILE_CERTIFICATES_MAX));
        }
        certificates.push(certificate.map_err(|_| CertificateError::Unreadable)?);
    }
    if certificates.is_empty() { Err(CertificateError::Empty) } else { Ok(certificates) }
}

/// Formats seconds since 1970 as date and time in UTC.
pub(crate) fn date(seconds: u64) -> String {
    let text = rfc3339(WallTime(seconds.saturating_mul(1000))).replace('T', " ");
    format!("{} UTC", &text[..text.len() - ":00.000Z".len()])
}

fn read(der: &[u8]) -> Option<Certificate> {
    let signed = x509_cert::Certificate::from_der(der).ok()?;
    let content = signed.tbs_certificate();
    let mut certificate = Certificate {
        name: None,
        hosts: Vec::new(),
        subject: common_name(content.subject())?,
        issuer: common_name(content.issuer())?,
        not_before: content.validity().not_before.to_unix_duration().as_secs(),
        not_after: content.validity().not_after.to_unix_duration().as_secs(),
    };
    if let Some((_is_critical, names)) = content.get_extension::<SubjectAltName>().ok()? {
        alternative_names(&names.0, &mut certificate)?;
    }
    Some(certificate)
}

fn alternative_names(names: &[GeneralName], certificate: &mut Certificate) -> Option<()> {
    for name in names {
        match name {
            GeneralName::DnsName(host) => certificate.hosts.push(Host::Dns(host.to_string())),
            GeneralName::IpAddress(bytes) => {
                certificate.hosts.push(Host::Ip(ip(bytes.as_bytes())?))
            }
            GeneralName::UniformResourceIdentifier(uri) => {
                let Some(holder) = Name::from_uri(uri.as_str()) else { continue };
                // A certificate must not have two holders.
                if certificate.name.replace(holder).is_some() {
                    return None;
                }
            }
            _ => {}
        }
    }
    Some(())
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    }
}

/// Common name in a distinguished name; empty if there is none.
fn common_name(name: &x509_cert::name::Name) -> Option<String> {
    let attribute = name.iter().find(|attribute| attribute.oid == COMMON_NAME);
    let bytes = attribute.map(|attribute| attribute.value.value()).unwrap_or_default();
    str::from_utf8(bytes).ok().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_has_exactly_one_uri() {
        for (uri, name) in [
            ("swarmmq:node:3", Some(Name::Node(NodeId(3)))),
            ("swarmmq:node:65535", Some(Name::Node(NodeId(65_535)))),
            ("swarmmq:client:billing-2", Some(Name::Client("billing-2".into()))),
            ("swarmmq:node:0", None),
            ("swarmmq:node:03", None),
            ("swarmmq:node:+3", None),
            ("swarmmq:node:65536", None),
            ("swarmmq:client:", None),
            ("swarmmq:client:a b", None),
            ("swarmmq:other:3", None),
            ("https://example.com", None),
        ] {
            assert_eq!(Name::from_uri(uri), name, "{uri}");
            assert!(name.is_none_or(|name| name.to_uri() == uri));
        }
        assert_eq!(Name::client(&"x".repeat(65)), Err(NameError));
    }

    #[test]
    fn hosts_are_ip_addresses_or_dns_names() {
        assert_eq!(Host::parse("127.0.0.1"), Some(Host::Ip([127, 0, 0, 1].into())));
        assert!(matches!(Host::parse("::1"), Some(Host::Ip(_))));
        assert_eq!(Host::parse("Queue.Example.com"), Some(Host::Dns("queue.example.com".into())));
        for wrong in ["", "a..b", "-a", "a b", "10.0.0.256", "host:7420", "*", "a_b"] {
            assert_eq!(Host::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn dates_match_the_calendar() {
        assert_eq!(date(0), "1970-01-01 00:00 UTC");
        assert_eq!(date(951_782_400 + 3_661), "2000-02-29 01:01 UTC");
        assert_eq!(date(4_102_444_799), "2099-12-31 23:59 UTC");
    }

    #[test]
    fn truncated_or_altered_certificates_never_cause_a_panic() {
        let authority = crate::Authority::make(10).unwrap();
        let hosts = ["127.0.0.1", "localhost", "::1"].map(|host| Host::parse(host).unwrap());
        let issued = authority.issue(&Name::Node(NodeId(7)), &hosts, 5).unwrap();
        let der = pem_certificates(issued.certificate_pem.as_bytes()).unwrap().remove(0);
        let whole = Certificate::read(&der).unwrap();
        assert_eq!((whole.name, whole.hosts), (Some(Name::Node(NodeId(7))), hosts.to_vec()));
        for length in 0..der.len() {
            assert!(Certificate::read(&der[..length]).is_err(), "cut at {length}");
        }
        let mut bytes = der.to_vec();
        for at in 0..bytes.len() {
            for bit in 0..8 {
                bytes[at] ^= 1 << bit;
                let _read_or_refused = Certificate::read(&bytes).is_ok();
                bytes[at] ^= 1 << bit;
            }
        }
    }
}
