//! Loads certificate files and configures TLS for the ports of a node and for clients.
//!
//! TLS 1.3 only, without resumption or early data, so every connection authenticates again. A node
//! uses the same certificate for both of its ports and for dialling.
//!
//! The peer port accepts only nodes, and a node that dials accepts only nodes. At the client port a
//! certificate is optional, but it is verified if present.
//!
//! Clients check the dialled host. Nodes do not, because their certificates contain their numbers
//! (docs/decisions/0013-tls.md).

use std::{fmt, io::ErrorKind, net::IpAddr, path::Path, sync::Arc};

use rustls::{
    CertificateError as Refused, ClientConfig, DigitallySignedStruct, Error, RootCertStore,
    ServerConfig, SignatureScheme,
    client::{
        Resumption, UnbufferedClientConnection, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{CryptoProvider, verify_tls13_signature},
    server::{
        NoServerSessionStorage, ParsedCertificate, UnbufferedServerConnection,
        WebPkiClientVerifier, danger::ClientCertVerifier,
    },
    sign::{CertifiedKey, SingleCertAndKey},
    version::TLS13,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};
use zeroize::Zeroizing;

use crate::{
    Certificate, CertificateError, Host, Name, Stream, TlsError,
    certificate::{now, pem_certificates},
    provider::provider,
};

/// Names of the protocols inside TLS (RFC 7301). With them, a client at a peer port, or a node at a
/// client port, gets a clear error.
const ALPN_CLIENTS: &[u8] = b"swarmmq";
const ALPN_NODES: &[u8] = b"swarmmq-peer";

/// A certificate with its key, and the trusted authorities.
#[derive(Clone)]
pub struct Identity {
    name: Name,
    facts: Certificate,
    key: Arc<CertifiedKey>,
    roots: Arc<RootCertStore>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Identity {
    /// Loads the three files. Checks that they belong together and that the certificate is valid
    /// now.
    ///
    /// * `authorities`: may contain several certificates, for the time in which one authority
    ///   replaces another.
    pub fn load(
        certificate: &Path,
        key: &Path,
        authorities: &Path,
    ) -> Result<Self, CertificateError> {
        let roots = read(authorities)?;
        Self::load_for(certificate, key, &roots).map_err(|error| match error {
            CertificateError::NoAuthority => error.of(authorities),
            error => error,
        })
    }

    /// Like [`Identity::load`], with the authorities as PEM text.
    pub fn load_for(
        certificate: &Path,
        key: &Path,
        authorities: &[u8],
    ) -> Result<Self, CertificateError> {
        let (chain, secret) = (read(certificate)?, read(key)?);
        Self::from_pem(&chain, &secret, authorities).map_err(|error| match error {
            CertificateError::NoKey | CertificateError::WrongKey => error.of(key),
            CertificateError::NoAuthority => error,
            error => error.of(certificate),
        })
    }

    /// Whether an authority exists that both trust.
    pub fn shares_authority_with(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|it| &it.roots.roots);
        let mut keys = own.iter().map(|it| &it.subject_public_key_info);
        keys.any(|key| others.iter().any(|it| it.subject_public_key_info == *key))
    }

    /// Like [`Identity::load`], with the contents of the files.
    pub fn from_pem(
        certificate: &[u8],
        key: &[u8],
        authorities: &[u8],
    ) -> Result<Self, CertificateError> {
        let chain = pem_certificates(certificate)?;
        let facts = Certificate::read(&chain[0])?;
        let name = verified_name(&chain[0]).ok_or(CertificateError::NoName)?;
        let authorities =
            pem_certificates(authorities).map_err(|_| CertificateError::NoAuthority)?;
        let roots = Arc::new(roots(&authorities)?);
        let secret = PrivateKeyDer::from_pem_slice(key).map_err(|_| CertificateError::NoKey)?;
        let key = provider()
            .key_provider
            .load_private_key(secret)
            .map_err(|_| CertificateError::NoKey)?;
        let key = CertifiedKey::new(chain, key);
        key.keys_match().map_err(|_| CertificateError::WrongKey)?;
        facts.check_time(now())?;
        verify(&key.cert[0], &authorities, now())?;
        Ok(Self { name, facts, key: Arc::new(key), roots })
    }

    /// Holder of the certificate.
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// Content of the certificate.
    pub fn facts(&self) -> &Certificate {
        &self.facts
    }

    /// Whether the certificate is valid for clients that connect to `host`.
    pub fn is_at(&self, host: &Host) -> bool {
        let name = match host {
            Host::Ip(ip) => ServerName::IpAddress((*ip).into()),
            Host::Dns(name) => match ServerName::try_from(name.as_str()) {
                Ok(name) => name,
                Err(_) => return false,
            },
        };
        let certificate = webpki::EndEntityCert::try_from(&self.key.cert[0]);
        certificate
            .is_ok_and(|certificate| certificate.verify_is_valid_for_subject_name(&name).is_ok())
    }

    /// TLS configuration for the client port.
    pub fn clients(&self) -> Result<Acceptor, CertificateError> {
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), provider());
        let verifier = verifier.allow_unauthenticated().build().map_err(library)?;
        self.acceptor(verifier, ALPN_CLIENTS)
    }

    /// TLS configuration for the peer port. Peers without a node's certificate are rejected.
    pub fn peers(&self) -> Result<Acceptor, CertificateError> {
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), provider());
        self.acceptor(verifier.build().map_err(library)?, ALPN_NODES)
    }

    /// TLS configuration for connections to other nodes.
    pub fn dialler(&self) -> Result<Dialler, CertificateError> {
        let verifier = NodesOnly { roots: Arc::clone(&self.roots), provider: provider() };
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(library)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = builder
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&self.key))));
        config.enable_sni = false;
        Ok(Dialler(Arc::new(plain(config, ALPN_NODES))))
    }

    fn acceptor(
        &self,
        verifier: Arc<dyn ClientCertVerifier>,
        alpn: &[u8],
    ) -> Result<Acceptor, CertificateError> {
        acceptor(provider(), Arc::clone(&self.key), verifier, alpn)
    }
}

fn acceptor(
    provider: Arc<CryptoProvider>,
    key: Arc<CertifiedKey>,
    verifier: Arc<dyn ClientCertVerifier>,
    alpn: &[u8],
) -> Result<Acceptor, CertificateError> {
    let builder = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(library)?
        .with_client_cert_verifier(verifier);
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.alpn_protocols = vec![alpn.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.key_log = Arc::new(crate::binding::Exporter);
    Ok(Acceptor(Arc::new(config)))
}

/// Creates TLS sessions for accepted connections.
#[derive(Clone, Debug)]
pub struct Acceptor(Arc<ServerConfig>);

impl Acceptor {
    /// Starts a session over an accepted socket that nothing was read from.
    pub fn accept<S>(&self, socket: S) -> Result<Stream<S>, TlsError> {
        Ok(Stream::server(socket, UnbufferedServerConnection::new(Arc::clone(&self.0))?))
    }
}

/// Creates TLS sessions for connections to other nodes.
#[derive(Clone, Debug)]
pub struct Dialler(Arc<ClientConfig>);

impl Dialler {
    /// Starts a session over a socket that is connected, or is being connected, to `ip`.
    pub fn dial<S>(&self, socket: S, ip: IpAddr) -> Result<Stream<S>, TlsError> {
        let session =
            UnbufferedClientConnection::new(Arc::clone(&self.0), ServerName::IpAddress(ip.into()))?;
        Ok(Stream::client(socket, session))
    }
}

/// Creates TLS sessions for clients, with the authorities that they trust.
#[derive(Clone, Debug)]
pub struct Connector(Arc<ClientConfig>);

impl Connector {
    /// Trusts the authorities in this PEM text.
    ///
    /// * `identity`: sent to nodes that request a certificate. Without it the client is anonymous
    ///   in TLS.
    pub fn new(authorities: &[u8], identity: Option<&Identity>) -> Result<Self, CertificateError> {
        let roots = Arc::new(roots(&pem_certificates(authorities)?)?);
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(library)?;
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(library)?
            .with_webpki_verifier(verifier);
        let config = match identity {
            None => builder.with_no_client_auth(),
            Some(identity) => {
                let key = SingleCertAndKey::from(Arc::clone(&identity.key));
                builder.with_client_cert_resolver(Arc::new(key))
            }
        };
        Ok(Self(Arc::new(plain(config, ALPN_CLIENTS))))
    }

    /// Starts a session over a socket that is connected to `host`, an IP address or a DNS name
    /// without a port.
    pub fn connect<S>(&self, socket: S, host: &str) -> Result<Stream<S>, TlsError> {
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| TlsError::BadHost(host.to_owned()))?;
        Ok(Stream::client(socket, UnbufferedClientConnection::new(Arc::clone(&self.0), name)?))
    }
}

fn plain(mut config: ClientConfig, alpn: &[u8]) -> ClientConfig {
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    config.key_log = Arc::new(crate::binding::Exporter);
    config
}

fn roots(authorities: &[CertificateDer<'_>]) -> Result<RootCertStore, CertificateError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone().into_owned()).map_err(|_| CertificateError::NoAuthority)?;
    }
    Ok(roots)
}

/// Checks that one of these authorities signed the certificate, and that it is valid at `at`, in
/// seconds since 1970.
pub(crate) fn verify(
    certificate: &CertificateDer<'_>,
    authorities: &[CertificateDer<'_>],
    at: u64,
) -> Result<(), CertificateError> {
    let anchors: Result<Vec<_>, _> =
        authorities.iter().map(webpki::anchor_from_trusted_cert).collect();
    let anchors = anchors.map_err(|_| CertificateError::NoAuthority)?;
    let end =
        webpki::EndEntityCert::try_from(certificate).map_err(|_| CertificateError::Unreadable)?;
    let algorithms = provider().signature_verification_algorithms;
    let time = UnixTime::since_unix_epoch(std::time::Duration::from_secs(at));
    let usage = webpki::KeyUsage::client_auth();
    match end.verify_for_usage(algorithms.all, &anchors, &[], time, usage, None, None) {
        Ok(_) => Ok(()),
        Err(webpki::Error::CertExpired { not_after, .. }) => {
            Err(CertificateError::Expired { not_after: not_after.as_secs() })
        }
        Err(webpki::Error::CertNotValidYet { not_before, .. }) => {
            Err(CertificateError::NotValidYet { not_before: not_before.as_secs() })
        }
        Err(_) => Err(CertificateError::WrongAuthority),
    }
}

/// Holder of a certificate, read by the library that also verifies it. `None` if the certificate
/// has no name or several.
pub(crate) fn verified_name(certificate: &CertificateDer<'_>) -> Option<Name> {
    let end = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut names = end.valid_uri_names().filter_map(Name::from_uri);
    let name = names.next()?;
    names.next().is_none().then_some(name)
}

/// Accepts every node of the cluster at any address. The certificate contains the node's number,
/// and the dialling node compares it with the number in the node's hello.
#[derive(Debug)]
struct NodesOnly {
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for NodesOnly {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )?;
        match verified_name(end_entity) {
            Some(Name::Node(_)) => Ok(ServerCertVerified::assertion()),
            _ => Err(Error::InvalidCertificate(Refused::ApplicationVerificationFailure)),
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // Never called, because only TLS 1.3 is configured.
        Err(Error::InvalidCertificate(Refused::ApplicationVerificationFailure))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

fn library(error: impl fmt::Display) -> CertificateError {
    CertificateError::Library(error.to_string())
}

fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, CertificateError> {
    swarmmq_text::read_pem(path).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => CertificateError::TooLarge.of(path),
        kind => CertificateError::File { path: path.into(), kind },
    })
}

/// A server with an unchecked certificate, which [`Identity`] would refuse.
#[cfg(test)]
pub(crate) fn serving(authority: &crate::Authority, issued: &crate::Issued) -> Acceptor {
    acceptor(provider(), unchecked(issued), clients_of(authority), ALPN_CLIENTS).unwrap()
}

#[cfg(test)]
fn unchecked(issued: &crate::Issued) -> Arc<CertifiedKey> {
    let secret = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap();
    let chain = pem_certificates(issued.certificate_pem.as_bytes()).unwrap();
    Arc::new(CertifiedKey::new(chain, provider().key_provider.load_private_key(secret).unwrap()))
}

#[cfg(test)]
fn clients_of(authority: &crate::Authority) -> Arc<dyn ClientCertVerifier> {
    let roots = roots(&pem_certificates(authority.certificate_pem().as_bytes()).unwrap()).unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    verifier.allow_unauthenticated().build().unwrap()
}

/// Uses the protocol of nodes but sends no certificate.
#[cfg(test)]
pub(crate) fn nameless(authority: &crate::Authority) -> Dialler {
    let roots = roots(&pem_certificates(authority.certificate_pem().as_bytes()).unwrap()).unwrap();
    let builder =
        ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]).unwrap();
    let config = builder.with_root_certificates(roots).with_no_client_auth();
    Dialler(Arc::new(plain(config, ALPN_NODES)))
}

/// Client and server whose keys are used up after this many records.
#[cfg(test)]
pub(crate) fn with_short_lived_keys(
    authority: &crate::Authority,
    records: u64,
) -> (Connector, Acceptor) {
    use rustls::{SupportedCipherSuite, Tls13CipherSuite, crypto::CipherSuiteCommon};

    let suite = crate::provider::AES_256_GCM.tls13().expect("a suite of TLS 1.3");
    let common = CipherSuiteCommon { confidentiality_limit: records, ..suite.common };
    let short = Tls13CipherSuite { common, ..*suite };
    let mut provider = CryptoProvider::clone(&provider());
    // Leaked on purpose: it has to live until the test process ends.
    provider.cipher_suites = vec![SupportedCipherSuite::Tls13(Box::leak(Box::new(short)))];
    let provider = Arc::new(provider);
    let hosts = [Host::Ip([127, 0, 0, 1].into())];
    let name = Name::Node(swarmmq_protocol::id::NodeId(1));
    let key = unchecked(&authority.issue(&name, &hosts, 10).unwrap());
    let acceptor =
        acceptor(Arc::clone(&provider), key, clients_of(authority), ALPN_CLIENTS).unwrap();
    let roots = roots(&pem_certificates(authority.certificate_pem().as_bytes()).unwrap()).unwrap();
    let builder =
        ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]).unwrap();
    let config = builder.with_root_certificates(roots).with_no_client_auth();
    (Connector(Arc::new(plain(config, ALPN_CLIENTS))), acceptor)
}
