//! One connection to a node: TLS, authentication, and frames in both directions.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, Write},
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf, Bytes, BytesMut};
use swarmmq_protocol::{
    frame::{self, FrameError, FrameHeader, FrameReader, Leaders, Ping},
    generation::Generation,
    handshake::{ClientHandshake, ClientReady, Endpoint, HandshakeError, Purpose, TaskId},
};
use swarmmq_seal::{ClientCertificate, ClientKeyring, Trust};
use swarmmq_session::{
    keepalive::{Action, Keepalive, Timeouts},
    reconnect::{Attempt, ConnectFailure},
};
use swarmmq_tls::{Connector, Identity, Stream, TlsError};
use tokio::{
    net::{TcpStream, lookup_host},
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    Error, Options,
    clock::Clock,
    socket::{MemoryNetwork, Socket},
};

/// Most bytes that are read before their frames are handled.
const READ_BYTES: usize = 512 << 10;
/// How long one address of a name may be silent before the next one is tried as well (RFC 8305, 5).
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);
/// How long a known address waits for the lookup of its name, which mostly yields the same one and
/// saves a second connection (RFC 8305, 3).
const LOOKUP_HEAD_START: Duration = Duration::from_millis(50);

/// First two bytes of a TLS alert (RFC 8446, 5.1). A TLS port answers plain text with them. No
/// frame starts with them.
const TLS_ALERT: [u8; 2] = [21, 3];

/// Credentials of this client, and how it authenticates nodes.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    keyring: ClientKeyring,
    purpose: Purpose,
    task: TaskId,
    security: Security,
    memory: Option<Arc<dyn MemoryNetwork>>,
    /// Generations that nodes have announced. Every handshake carries them on.
    pub(crate) generations: Vec<Generation>,
    /// Where the cluster last saw the servers that are known by name.
    present: Arc<BTreeMap<String, SocketAddr>>,
}

#[derive(Clone, Debug)]
enum Security {
    InsecurePlaintext,
    Tls(Arc<Connector>),
    /// With a client certificate. It is read for each connection, because it may be renewed at any
    /// time.
    Certified {
        authorities: String,
        certificate: ClientCertificate,
    },
}

/// A connector with the current certificate.
fn certified(authorities: &str, paths: &ClientCertificate) -> Result<Connector, Error> {
    let identity = Identity::load_for(&paths.certificate, &paths.key, authorities.as_bytes());
    identity
        .and_then(|identity| Connector::new(authorities.as_bytes(), Some(&identity)))
        .map_err(|error| Error::Trust(error.to_string()))
}

impl Access {
    pub(crate) fn new(options: &Options) -> Result<Self, Error> {
        Ok(Self {
            keyring: options.keyring.clone(),
            purpose: if options.administration { Purpose::Administration } else { Purpose::All },
            task: TaskId(crate::random()),
            security: Self::security(&options.keyring)?,
            memory: options.memory.clone(),
            generations: Vec::new(),
            present: Arc::default(),
        })
    }

    /// Takes over the IP addresses in `leaders`.
    pub(crate) fn update_ips(&mut self, leaders: &Leaders) {
        let located = leaders.nodes.iter().filter_map(|(node, server)| {
            let Some((_, ip)) = leaders.ips.iter().find(|(other, _)| other == node) else {
                // A node does not list its own address.
                return Some((server.clone(), *self.present.get(server)?));
            };
            let port = server.rsplit_once(':')?.1.parse().ok()?;
            Some((server.clone(), SocketAddr::new(*ip, port)))
        });
        self.present = Arc::new(located.collect());
    }

    /// A copy with the credentials and trust settings of `keyring`.
    pub(crate) fn with_keyring(&self, keyring: &ClientKeyring) -> Result<Self, Error> {
        Ok(Self { keyring: keyring.clone(), security: Self::security(keyring)?, ..self.clone() })
    }

    fn security(keyring: &ClientKeyring) -> Result<Security, Error> {
        Ok(match keyring.trust() {
            Trust::InsecurePlaintext => Security::InsecurePlaintext,
            Trust::Authorities(pem) => match keyring.certificate() {
                None => {
                    let connector = Connector::new(pem.as_bytes(), None);
                    Security::Tls(Arc::new(
                        connector.map_err(|error| Error::Trust(error.to_string()))?,
                    ))
                }
                Some(certificate) => {
                    certified(pem, &certificate)?;
                    Security::Certified { authorities: pem.clone(), certificate }
                }
            },
            Trust::NotConfigured => {
                return Err(Error::Trust("it names no authority".into()));
            }
        })
    }

    /// Whether this address may be tried. Plain text is allowed only on loopback.
    fn check(&self, server: &str) -> Result<(), ConnectError> {
        let address = server.parse::<SocketAddr>().map(|address| address.ip());
        match (&self.security, address) {
            (Security::InsecurePlaintext, Ok(ip)) if !ip.is_loopback() => {
                Err(not_on_loopback(server))
            }
            _ => Ok(()),
        }
    }

    fn secure(&self, server: &str, socket: TcpStream) -> Result<Stream<Socket>, ConnectError> {
        let peer: IpAddr = socket.peer_addr()?.ip();
        match &self.security {
            Security::Tls(connector) => connect(connector, server, socket),
            Security::Certified { authorities, certificate } => {
                // The renewal of the certificate may still be in progress, so a retry may help.
                let connector = certified(authorities, certificate)
                    .map_err(|error| ConnectError::transient(error.to_string()))?;
                connect(&connector, server, socket)
            }
            Security::InsecurePlaintext if peer.is_loopback() => {
                Ok(Stream::plain(Socket::Tcp(socket)))
            }
            // The name resolved to an address outside of loopback.
            Security::InsecurePlaintext => Err(not_on_loopback(server)),
        }
    }
}

/// Opens a connection with `over`, by the addresses of a name or by the `present` one of its node.
///
/// Either can be wrong: the name may be stale or its server silent, and the address may be one of
/// the cluster's private network. So neither waits for the other.
async fn reach<T, E, F: Future<Output = Result<T, E>>>(
    lookup: impl Future<Output = io::Result<VecDeque<SocketAddr>>>,
    present: Option<SocketAddr>,
    over: impl Fn(io::Result<TcpStream>) -> F,
) -> Result<T, E> {
    let mut lookup = pin!(lookup);
    let early = timeout(LOOKUP_HEAD_START, &mut lookup).await.ok();
    let is_named = |present: &SocketAddr| early.iter().flatten().flatten().any(|it| it == present);
    let present = present.filter(|present| !is_named(present));
    let by_name = async {
        let resolved = match early {
            Some(resolved) => resolved,
            None => lookup.await,
        };
        over(async { dial(resolved?).await }.await).await
    };
    let Some(present) = present else { return by_name.await };
    let by_ip = async {
        let socket = timeout(NEXT_ADDRESS_AFTER, TcpStream::connect(present)).await.ok()?;
        over(socket).await.ok()
    };
    let (mut by_name, mut by_ip) = (pin!(by_name), pin!(by_ip));
    tokio::select! {
        opened = &mut by_name => match opened {
            Ok(opened) => Ok(opened),
            Err(error) => by_ip.await.ok_or(error),
        },
        opened = &mut by_ip => match opened {
            Some(opened) => Ok(opened),
            None => by_name.await,
        },
    }
}

/// Connects to the first of `addresses` that accepts. While one is silent, the next one is tried
/// beside it (RFC 8305, "Happy Eyeballs").
async fn dial(mut addresses: VecDeque<SocketAddr>) -> io::Result<TcpStream> {
    let mut attempts = JoinSet::new();
    let mut failure = io::Error::other("the name has no address");
    loop {
        match addresses.pop_front() {
            Some(address) => _ = attempts.spawn(TcpStream::connect(address)),
            None if attempts.is_empty() => return Err(failure),
            None => {}
        }
        let ended = tokio::select! {
            ended = attempts.join_next() => ended,
            () = sleep(NEXT_ADDRESS_AFTER), if !addresses.is_empty() => None,
        };
        match ended {
            Some(Ok(Ok(stream))) => return Ok(stream),
            Some(Ok(Err(error))) => failure = error,
            Some(Err(error)) => failure = error.into(),
            None => {}
        }
    }
}

fn connect(
    connector: &Connector,
    server: &str,
    socket: TcpStream,
) -> Result<Stream<Socket>, ConnectError> {
    let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
    connector.connect(Socket::Tcp(socket), host).map_err(|error| untrusted(server, error))
}

/// Why a connection attempt failed.
#[derive(Debug)]
pub(crate) struct ConnectError(pub(crate) ConnectFailure<Error>);

impl ConnectError {
    /// Another attempt or another server may succeed.
    pub(crate) fn transient(cause: String) -> Self {
        Self(ConnectFailure::Transient(cause))
    }

    /// This client refuses the server. Retrying does not help.
    fn refused(error: Error) -> Self {
        Self(ConnectFailure::Refused { error, code: None })
    }
}

impl From<io::Error> for ConnectError {
    fn from(error: io::Error) -> Self {
        Self::transient(error.to_string())
    }
}

/// An open, authenticated connection.
pub(crate) struct Connection {
    server: String,
    stream: Stream<Socket>,
    reader: FrameReader,
    /// Bytes waiting to be written. Windows, credit and pending requests bound them.
    pub(crate) out: BytesMut,
    clock: Clock,
    keepalive: Keepalive,
}

impl Connection {
    /// Connects and authenticates both ends.
    pub(crate) async fn open(
        Attempt { server, deadline }: Attempt,
        access: Access,
        clock: Clock,
    ) -> Result<(Self, ClientReady), ConnectError> {
        access.check(&server)?;
        let deadline = clock.at(deadline);
        let late = |_| ConnectError::transient(format!("{server} does not answer"));
        let failed = |error: io::Error| ConnectError::transient(format!("{server}: {error}"));
        if let Some(memory) = &access.memory {
            let stream = Stream::plain(Socket::Memory(memory.connect().map_err(failed)?));
            let opening = Self::authenticate(&server, stream, &access, clock);
            return timeout_at(deadline, opening).await.map_err(late)?;
        }
        let (server, access) = (&server, &access);
        let over = |socket: io::Result<TcpStream>| async move {
            let socket = socket.map_err(failed)?;
            socket.set_nodelay(true)?;
            Self::authenticate(server, access.secure(server, socket)?, access, clock).await
        };
        let lookup = async { lookup_host(server).await.map(VecDeque::from_iter) };
        let opening = reach(lookup, access.present.get(server).copied(), over);
        timeout_at(deadline, opening).await.map_err(late)?
    }

    async fn authenticate(
        server: &str,
        stream: Stream<Socket>,
        access: &Access,
        clock: Clock,
    ) -> Result<(Self, ClientReady), ConnectError> {
        let mut connection = Self {
            server: server.to_owned(),
            stream,
            reader: FrameReader::new(),
            out: BytesMut::new(),
            clock,
            keepalive: Keepalive::new(clock.now()),
        };
        let began = clock.now();
        let ready = connection.handshake(access).await?;
        let now = clock.now();
        connection.keepalive = Keepalive::new(now).after_handshake(now.since(began));
        Ok((connection, ready))
    }

    async fn handshake(&mut self, access: &Access) -> Result<ClientReady, ConnectError> {
        let server = self.server.clone();
        let failed = |error: io::Error| match TlsError::of(&error) {
            Some(failure) => untrusted(&server, failure.clone()),
            None => ConnectError::from(error),
        };
        while !self.stream.handshake().map_err(failed)? {
            if self.stream.has_unsent() {
                self.stream.socket().writable().await?;
            } else {
                self.stream.socket().ready(false).await?;
            }
        }
        let binding = self.stream.binding().expect("the handshake of TLS is complete");
        let (credential, nonce) = (access.keyring.credential(), access.task.nonce(crate::random()));
        let endpoint = Some(match self.stream.socket() {
            Socket::Tcp(socket) => Endpoint::of(socket.local_addr()?),
            Socket::Memory(_) => Endpoint::default(),
        });
        let (purpose, out) = (access.purpose, &mut self.out);
        let mut handshake =
            ClientHandshake::begin(credential, purpose, binding, nonce, endpoint, out);
        handshake.carry(&access.generations);
        loop {
            while self.has_output() {
                self.stream.socket().writable().await?;
                self.write().map_err(failed)?;
            }
            if !self.stream.has_more() {
                self.stream.socket().ready(false).await?;
            }
            if !self.read().map_err(failed)? {
                return Err(ConnectError::transient("the server closed the connection".into()));
            }
            if !self.stream.is_encrypted() && self.reader.buffer().starts_with(&TLS_ALERT) {
                return Err(untrusted(&server, TlsError::SpeaksTls));
            }
            while let Some((header, body)) =
                self.next_frame().map_err(|error| ConnectError::transient(error.to_string()))?
            {
                match handshake.frame(header, body, &mut self.out) {
                    Ok(None) => {}
                    Ok(Some(ready)) => {
                        self.reader.set_authenticated();
                        self.stream.trust();
                        return Ok(ready);
                    }
                    Err(error) => return Err(refusal(error)),
                }
            }
        }
    }

    /// Sends what is left, and keeps the socket open until the node closes it, or `until` then.
    pub(crate) async fn linger(mut self, until: Instant) {
        let draining = async {
            while self.ready().await.is_ok() && self.write().is_ok() && self.read().unwrap_or(false)
            {
                self.reader.buffer().clear();
            }
        };
        let _is_over = timeout_at(until, draining).await.is_err();
    }

    /// Waits until the socket is readable, or writable if there is output.
    pub(crate) async fn ready(&self) -> io::Result<()> {
        if self.stream.has_more() {
            return Ok(());
        }
        self.stream.socket().ready(self.has_output()).await
    }

    /// Like [`Connection::ready`], for callers that wait on several connections. Only the latest
    /// waker is kept.
    pub(crate) fn poll_ready(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.stream.has_more() {
            return Poll::Ready(());
        }
        self.stream.socket().poll_ready(context, self.has_output())
    }

    /// The address that this connection was opened to.
    pub(crate) fn server(&self) -> &String {
        &self.server
    }

    /// Pings a quiet peer with request number `request`. Returns what to do about the connection.
    pub(crate) fn poll_keepalive(&mut self, timeouts: Timeouts, request: u64) -> Option<Action> {
        let action = self.keepalive.poll(self.clock.now(), timeouts);
        if action == Some(Action::SendPing) {
            frame::encode(&Ping, request, &mut self.out);
        }
        action
    }

    /// When [`Connection::poll_keepalive`] may return something new.
    pub(crate) fn next_keepalive(&self, timeouts: Timeouts) -> Instant {
        self.clock.at(self.keepalive.next_poll(self.clock.now(), timeouts))
    }

    /// Reads available bytes. False: the peer closed the connection.
    pub(crate) fn read(&mut self) -> io::Result<bool> {
        let buffer = self.reader.buffer();
        match self.stream.read_pieces(READ_BYTES, |piece| buffer.extend_from_slice(piece)) {
            Ok(0) => return Ok(false),
            Ok(_) => self.keepalive.on_bytes(self.clock.now()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Returns the next complete frame from the read buffer.
    pub(crate) fn next_frame(&mut self) -> Result<Option<(FrameHeader, Bytes)>, FrameError> {
        let next = self.reader.next_frame();
        match &next {
            Ok(Some((header, _))) => self.keepalive.on_frame(header.kind),
            Ok(None) => {
                let missing = self.reader.missing();
                self.reader.buffer().reserve(missing);
            }
            Err(_) => {}
        }
        next
    }

    /// The extensions of the frame that was taken last.
    pub(crate) fn extensions(&self) -> &[u8] {
        self.reader.extensions()
    }

    pub(crate) fn has_output(&self) -> bool {
        !self.out.is_empty() || self.stream.has_unsent()
    }

    /// Records that something other than a ping or its response is being sent.
    pub(crate) fn record_send(&mut self) {
        self.keepalive.on_send(self.clock.now());
    }

    /// Whether a ping is pending and nothing has arrived since.
    pub(crate) fn is_ping_pending(&self) -> bool {
        self.keepalive.is_ping_pending()
    }

    /// Writes as much as the socket accepts.
    pub(crate) fn write(&mut self) -> io::Result<()> {
        while !self.out.is_empty() {
            match self.stream.write(&self.out) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => self.out.advance(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        match self.stream.flush() {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.stream.close();
    }
}

fn not_on_loopback(server: &str) -> ConnectError {
    let why = format!("it sets insecure_plaintext, and {server} is not on loopback");
    ConnectError::refused(Error::Trust(why))
}

/// An authentication failure in either direction. Retrying does not help; another server may.
fn untrusted(server: &str, error: TlsError) -> ConnectError {
    ConnectError::refused(Error::Untrusted { server: server.to_owned(), error })
}

fn refusal(error: HandshakeError) -> ConnectError {
    let code = error.code();
    let message = match &error {
        HandshakeError::Refused { message, .. } => message.clone(),
        other => other.to_string(),
    };
    ConnectError(ConnectFailure::of_handshake(code, message, |message| Error::Failed {
        code,
        message,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_known_address_is_dialled_while_the_name_server_is_silent() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let present = listener.local_addr().unwrap();
        let reached =
            reach(std::future::pending(), Some(present), |socket| async { socket?.peer_addr() });
        assert_eq!(timeout(Duration::from_secs(60), reached).await.unwrap().unwrap(), present);
    }
}
