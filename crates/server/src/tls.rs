//! TLS settings of a node. The certificate is read at startup and again whenever its files change.
//!
//! A new certificate applies only to new connections. If a changed file is unusable, the node keeps
//! the previous certificate and reports this in metrics and log.

use std::{
    collections::BTreeMap,
    fs, io,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use mio::net::TcpStream;
use swarmmq_admin::status::{Problem, ProblemKind};
use swarmmq_protocol::{
    id::NodeId,
    time::{Instant, WallTime},
};
use swarmmq_tls::{Acceptor, CertificateError, Dialler, Identity, Name, Stream, TlsError};

use crate::{StartError, config::NodeConfig, descriptors};

/// Interval between checks of the files.
const CHECK_PAUSE: Duration = Duration::from_secs(2);
/// How long before its expiry a certificate causes a warning.
const WARN_BEFORE_SECONDS: u64 = 14 * 86_400;
/// Shortest time between log lines about failures of one kind.
const LOG_PAUSE: Duration = Duration::from_secs(60);

/// Paths of the certificate, its key, and the certificate authority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
    pub(crate) ca: PathBuf,
}

impl TlsFiles {
    /// Metadata of the files. It stays equal until one of them changes.
    fn marks(&self) -> Marks {
        [&self.certificate, &self.key, &self.ca].map(|path| {
            let metadata = fs::metadata(path).ok()?;
            Some((metadata.modified().ok()?, metadata.len()))
        })
    }

    /// Reads the successor of the identity `in_use`. `Err`: why it is none.
    fn load(&self, node: NodeId, in_use: &Identity) -> Result<(Security, Identity), String> {
        let identity = Identity::load(&self.certificate, &self.key, &self.ca);
        let identity = identity.map_err(|error| error.to_string())?;
        if *identity.name() != Name::Node(node) {
            return Err(format!(
                "{} does not belong to node {}",
                self.certificate.display(),
                node.0
            ));
        }
        // Most likely these are the files of another cluster. No client would trust this node.
        if !identity.shares_authority_with(in_use) {
            let ca = self.ca.display();
            return Err(format!("{ca} has none of the authorities in use; trust both at first"));
        }
        Ok((Security::of(&identity).map_err(|error| error.to_string())?, identity))
    }
}

type Marks = [Option<(SystemTime, u64)>; 3];

/// Protection of new connections.
#[derive(Clone, Debug)]
pub(crate) enum Security {
    /// Plain text. Only on loopback, and only if configured explicitly.
    Plain,
    /// TLS 1.3.
    Tls(Arc<Ports>),
}

/// TLS settings for both ports and for outgoing connections.
#[derive(Debug)]
pub(crate) struct Ports {
    clients: Acceptor,
    peers: Acceptor,
    dialler: Dialler,
}

impl Security {
    /// The settings for a node with this certificate and authority.
    pub(crate) fn of(identity: &Identity) -> Result<Self, CertificateError> {
        let ports = Ports {
            clients: identity.clients()?,
            peers: identity.peers()?,
            dialler: identity.dialler()?,
        };
        Ok(Self::Tls(Arc::new(ports)))
    }

    /// Starts a session with a client that connected.
    pub(crate) fn accept_client(&self, socket: TcpStream) -> io::Result<Stream<TcpStream>> {
        match self {
            Self::Plain => Ok(Stream::plain(socket)),
            Self::Tls(ports) => Ok(ports.clients.accept(socket)?),
        }
    }

    /// Starts a session with a node that connected.
    pub(crate) fn accept_peer(&self, socket: TcpStream) -> io::Result<Stream<TcpStream>> {
        match self {
            Self::Plain => Ok(Stream::plain(socket)),
            Self::Tls(ports) => Ok(ports.peers.accept(socket)?),
        }
    }

    /// Starts a session with a node that was dialled.
    pub(crate) fn dial(
        &self,
        socket: TcpStream,
        address: SocketAddr,
    ) -> io::Result<Stream<TcpStream>> {
        match self {
            Self::Plain if !address.ip().is_loopback() => {
                Err(io::Error::other("plain text works on loopback only"))
            }
            Self::Plain => Ok(Stream::plain(socket)),
            Self::Tls(ports) => Ok(ports.dialler.dial(socket, address.ip())?),
        }
    }
}

/// Checks that the certificate of the other end belongs to the node that it claims to be.
pub(crate) fn is_certified(stream: &Stream<TcpStream>, node: NodeId) -> Result<(), String> {
    if !stream.is_encrypted() {
        return Ok(());
    }
    match stream.peer() {
        Some(Name::Node(certified)) if *certified == node => Ok(()),
        Some(name) => Err(format!(
            "the certificate belongs to {name}, but the peer claims to be node {}",
            node.0
        )),
        None => Err(format!("the peer has no certificate and claims to be node {}", node.0)),
    }
}

/// This node's certificate and the state of its files.
#[derive(Debug)]
pub(crate) struct Certificates {
    node: NodeId,
    files: Option<TlsFiles>,
    security: Security,
    /// `None` without TLS.
    identity: Option<Identity>,
    marks: Marks,
    next_check: Instant,
    failures: u64,
    reloads: u64,
}

impl Certificates {
    /// Reads the files. A node without a valid certificate does not start.
    pub(crate) fn load(config: &NodeConfig) -> Result<Self, StartError> {
        let mut certificates = Self {
            node: config.node,
            files: config.tls.clone(),
            security: Security::Plain,
            identity: None,
            marks: [None; 3],
            next_check: Instant(0),
            failures: 0,
            reloads: 0,
        };
        let Some(files) = &config.tls else { return Ok(certificates) };
        certificates.marks = files.marks();
        let failed =
            |error: CertificateError| StartError::config(format!("[tls]: {error}"), error.hint());
        let identity = Identity::load(&files.certificate, &files.key, &files.ca).map_err(failed)?;
        if *identity.name() != Name::Node(config.node) {
            return Err(StartError::config(
                format!(
                    "{} is the certificate of {}, but node.id is {}",
                    files.certificate.display(),
                    identity.name(),
                    config.node.0
                ),
                "create one for this node: `swarmmq certs issue --ca DIR --node N --hosts ...`",
            ));
        }
        certificates.security = Security::of(&identity).map_err(failed)?;
        certificates.identity = Some(identity);
        Ok(certificates)
    }

    /// The TLS settings for new connections.
    pub(crate) fn security(&self) -> Security {
        self.security.clone()
    }

    /// Checks the files for changes, every few seconds or when `is_requested`. `Some`: use these
    /// settings from now on.
    pub(crate) fn poll(&mut self, now: Instant, is_requested: bool) -> Option<Security> {
        let files = self.files.as_ref()?;
        if now < self.next_check && !is_requested {
            return None;
        }
        self.next_check = now + CHECK_PAUSE;
        let marks = files.marks();
        if marks == self.marks && !is_requested || descriptors::is_short_of(&files.certificate) {
            return None;
        }
        self.marks = marks;
        let loaded = files.load(self.node, self.identity.as_ref()?);
        match loaded {
            Ok((security, identity)) => {
                let not_after = identity.facts().not_after;
                tracing::info!(
                    event = "certificate_reloaded",
                    not_after,
                    "certificate reloaded; new connections use it"
                );
                self.reloads += 1;
                self.identity = Some(identity);
                self.security = security.clone();
                Some(security)
            }
            Err(error) => {
                tracing::error!(
                    event = "certificate_reload_failed",
                    error,
                    "cannot reload the certificate; the previous one stays in use"
                );
                self.failures += 1;
                None
            }
        }
    }

    /// When [`Certificates::poll`] has something to do. `None` without files.
    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.files.as_ref().map(|_| self.next_check)
    }

    fn not_after(&self) -> Option<u64> {
        self.identity.as_ref().map(|identity| identity.facts().not_after)
    }

    /// A warning if clients would refuse the node at the address that it advertises.
    pub(crate) fn host_problem(&self, config: &NodeConfig) -> Option<Problem> {
        let host = &config.ports.advertised.client.host;
        (config.takes_clients() && !self.identity.as_ref()?.is_at(host)).then(|| Problem {
            kind: ProblemKind::Configuration,
            node: Some(self.node),
            what: format!("advertises {host}, which its certificate does not contain"),
            meaning: "clients that connect to this address refuse the node".to_owned(),
            action: "correct `advertise.client`, or issue a certificate with this host".to_owned(),
        })
    }

    /// A warning if the certificate expires soon.
    pub(crate) fn warning(&self, now: WallTime) -> Option<(ProblemKind, String)> {
        match self.not_after()?.checked_sub(now.0 / 1000) {
            None => Some((
                ProblemKind::CertificateExpired,
                "has a certificate that has expired".to_owned(),
            )),
            Some(left) if left < WARN_BEFORE_SECONDS => {
                let what = format!("has a certificate that expires in {} days", left / 86_400);
                Some((ProblemKind::CertificateExpiring, what))
            }
            Some(_) => None,
        }
    }

    /// Values for `/metrics`.
    pub(crate) fn numbers(&self) -> Numbers {
        Numbers { not_after: self.not_after(), reloads: self.reloads, failures: self.failures }
    }
}

/// Metrics about certificates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Numbers {
    /// Expiry in seconds since 1970. `None` without TLS.
    pub(crate) not_after: Option<u64>,
    pub(crate) reloads: u64,
    pub(crate) failures: u64,
}

/// Failed TLS sessions: counted by port and reason, and logged at most once a minute for each.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    counts: BTreeMap<(&'static str, &'static str), u64>,
    quiet_until: BTreeMap<(&'static str, &'static str), Instant>,
}

impl Failures {
    /// Counts a failure, and logs it if the last line is old enough.
    pub(crate) fn count(
        &mut self,
        now: Instant,
        port: &'static str,
        from: Option<SocketAddr>,
        failure: &TlsError,
    ) {
        let key = (port, failure.kind());
        *self.counts.entry(key).or_default() += 1;
        if self.quiet_until.get(&key).is_none_or(|until| *until <= now) {
            self.quiet_until.insert(key, now + LOG_PAUSE);
            let from = from.map_or_else(|| "?".to_owned(), |from| from.to_string());
            let total = self.counts[&key];
            tracing::warn!(
                event = "tls_failed",
                port, from, why = %failure, total, hint = failure.hint(),
                "no TLS session"
            );
        }
    }

    /// Number of failures by port and reason.
    pub(crate) fn counts(&self) -> BTreeMap<(&'static str, &'static str), u64> {
        self.counts.clone()
    }
}
