//! Handshake between client and node: the client proves the private key of its principal, and the
//! node the admission key. If the keyring names the identity key of the nodes, which no client has,
//! the node proves that too. A node learns nothing with which it could become a client.
//!
//! ```text
//! client                                   node
//!   ClientHello {versions, nonce}  ------>
//!                                  <------  ServerHello {version, cluster, node, nonce}
//!   ClientProof {signature}        ------>
//!                                  <------  Welcome {HMAC(admission key, ..), limits} or Refused
//! ```
//! Both proofs cover the bytes of both hellos and the [`ChannelBinding`], so neither can be
//! replayed, or forwarded into another TLS session.

use std::{
    net::{IpAddr, SocketAddr},
    ops::{Range, RangeInclusive},
};

use bytes::{Bytes, BytesMut};

use crate::{
    error::Code,
    extension::Features,
    frame::{
        self, Availability, Body, ClientHello, ClientProof, FrameHeader, FrameKind,
        PROTOCOL_VERSIONS, Refused, ServerHello, Welcome,
    },
    generation::Generation,
    id::{ClusterId, NodeId},
    key_pair::{PrivateKey, PublicKey},
    limits::{PUBLISH_WINDOW_BYTES, PUBLISH_WINDOW_MESSAGES, SEALED_BYTES_MAX},
    mac::{DualKey, MacKey, sha256},
    time::WallTime,
};

/// Names one TLS session: its `tls-exporter` value (RFC 9266). All zeros without TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChannelBinding(pub [u8; 32]);

/// What a client needs for a handshake.
#[derive(Clone, Debug)]
pub struct Credential {
    /// Name of its principal.
    pub principal: String,
    /// Private key of that principal.
    pub key: PrivateKey,
    /// What the node has to prove.
    pub admission: MacKey,
    /// The identity key that it has to prove in addition.
    pub node: Option<PublicKey>,
}

/// Random bytes that the connections of one client, or of one of its tasks, have in common. At the
/// quota of connections, a task with two at a node loses the older one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskId(pub [u8; 8]);

impl TaskId {
    /// The nonce of its hello, made from new random bytes.
    pub fn nonce(self, mut random: [u8; 32]) -> [u8; 32] {
        random[..8].copy_from_slice(&self.0);
        random
    }
}

/// Names the client's end of a TCP connection, by a hash of its address and port.
///
/// If client and node see the same one, no proxy or NAT is between them. Then only the client's
/// kernel closes the connection. A living client sends `GoAway` first, so a close without that
/// proves that its process has died. The default is that of a connection in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Endpoint(pub [u8; 8]);

impl Endpoint {
    /// Its place in the nonce of a client's hello.
    const IN_NONCE: Range<usize> = 8..16;

    /// The endpoint of a socket with this address.
    pub fn of(address: SocketAddr) -> Self {
        // A listener for all IPv6 addresses sees those of IPv4 in their mapped form.
        let ip = match address.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let hash = sha256(&[&ip.octets(), &address.port().to_be_bytes()]);
        Self(*hash.first_chunk().expect("8 of 32 bytes"))
    }

    fn of_hello(hello: &ClientHello) -> Option<Self> {
        let bytes = hello.nonce[Self::IN_NONCE].try_into().expect("8 bytes");
        hello.features.has(Features::PROOF_OF_DEATH).then_some(Self(bytes))
    }
}

/// What a connection is for.
///
/// A node that has reached its limit of client connections still accepts a few for administration.
/// An operator can then look for the cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// Any request.
    #[default]
    All,
    /// Administration only. The node refuses other requests.
    Administration,
}

impl Purpose {
    /// As [`ClientHello::auth`].
    fn to_u8(self) -> u8 {
        if self == Self::Administration { 129 } else { 1 }
    }

    fn from_u8(byte: u8) -> Option<Self> {
        [Self::All, Self::Administration].into_iter().find(|purpose| purpose.to_u8() == byte)
    }
}

const CLIENT_LABEL: &str = "swarmmq/auth/client/v1";
const SERVER_LABEL: &[u8] = b"swarmmq/auth/server/v1";
const NODE_LABEL: &str = "swarmmq/auth/node/v1";

/// Why a cluster with key scheme 2 refuses a client.
pub const NEEDS_KEY_SCHEME_2: &str =
    "this cluster has key scheme 2, which clients of release 0.2.0 cannot use: upgrade the client";

/// Reason in a refusal while the node may not know every principal yet.
const LEARNING: &str = "the node does not know every principal yet";

/// Reason why a handshake failed. The connection cannot be used; nothing else changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// A frame that does not belong here or cannot be decoded. Blame: peer.
    #[error("unexpected or malformed {0:?} during the handshake")]
    Malformed(FrameKind),
    /// No protocol version in common. Blame: the older end.
    #[error(
        "the client speaks protocol versions {} to {}, and the node {} to {}: upgrade the {}",
        client.start(), client.end(), node.start(), node.end(),
        match client.end() {
            1 => "client, which is of release 0.1.0",
            _ if client.end() < node.start() => "client",
            _ => "nodes",
        }
    )]
    Version {
        /// Versions of the client.
        client: RangeInclusive<u16>,
        /// Versions of the node.
        node: RangeInclusive<u16>,
    },
    /// The client lacks the key or the certificate of its principal, or there is no such principal.
    /// The node does not reveal which. Blame: the client's configuration, or an attacker.
    #[error("no enabled principal of this name has this key, or this certificate")]
    WrongKey,
    /// The principal authenticated but is disabled. The client gets the same error as for a wrong
    /// key.
    #[error("no enabled principal of this name has this key, or this certificate")]
    Disabled,
    /// The node lacks the client's admission key. Blame: an old keyring, the address, or an
    /// attacker.
    #[error("the node does not have the admission key of this keyring")]
    WrongServer,
    /// The server lacks the identity key that the keyring names. Blame: an old keyring, or an
    /// attacker.
    #[error("the server does not have the identity key that this keyring names as node_public_key")]
    NoNode,
    /// The principal authenticated but cannot connect now. Blame: depends on the code.
    #[error("{1}")]
    NotNow(Code, &'static str),
    /// The node refused the connection.
    #[error("refused ({code}): {message}")]
    Refused {
        /// Number of the error code.
        code: u16,
        /// Reason as text for people.
        message: String,
    },
}

impl HandshakeError {
    /// Error code that is sent to the peer.
    pub fn code(&self) -> Code {
        match self {
            Self::Malformed(_) => Code::Malformed,
            Self::Version { .. } => Code::Version,
            Self::WrongKey | Self::Disabled | Self::WrongServer | Self::NoNode => {
                Code::Unauthenticated
            }
            Self::NotNow(code, _) => *code,
            Self::Refused { code, .. } => Code::received(*code),
        }
    }
}

fn body_bytes<B: Body>(body: &B) -> BytesMut {
    let mut bytes = BytesMut::new();
    body.put(&mut bytes);
    bytes
}

fn read<B: Body>(header: FrameHeader, body: Bytes) -> Result<B, HandshakeError> {
    if header.kind != B::KIND {
        return Err(HandshakeError::Malformed(header.kind));
    }
    frame::decode(body).map_err(|_| HandshakeError::Malformed(header.kind))
}

/// The client's end of the handshake.
#[derive(Debug)]
pub struct ClientHandshake {
    credential: Credential,
    binding: ChannelBinding,
    hello: BytesMut,
    hellos: Option<[u8; 32]>,
    server: Option<(ClusterId, NodeId, Features)>,
    generations: Vec<Generation>,
}

/// Result of a successful handshake for the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientReady {
    /// Cluster of the node.
    pub cluster: ClusterId,
    /// Number of the node.
    pub node: NodeId,
    /// What the node has announced.
    pub features: Features,
    /// Limits of the connection.
    pub welcome: Welcome,
}

impl ClientHandshake {
    /// Starts a handshake without TLS and writes the hello. `nonce`: new random bytes.
    pub fn start(credential: Credential, nonce: [u8; 32], out: &mut BytesMut) -> Self {
        Self::begin(credential, Purpose::All, ChannelBinding::default(), nonce, None, out)
    }

    /// Starts a handshake with every option.
    ///
    /// * `endpoint`: this end of the connection. `None`: any close counts as the client's death.
    pub fn begin(
        credential: Credential,
        purpose: Purpose,
        binding: ChannelBinding,
        mut nonce: [u8; 32],
        endpoint: Option<Endpoint>,
        out: &mut BytesMut,
    ) -> Self {
        let mut features =
            Features(Features::THIS_BUILD.0 | Features::KEY_SCHEME_2.0 | Features::KEY_RUNS.0);
        if credential.node.is_some() {
            features.0 |= Features::NODE_SIGNATURES.0;
        }
        if let Some(endpoint) = endpoint {
            nonce[Endpoint::IN_NONCE].copy_from_slice(&endpoint.0);
            features.0 |= Features::PROOF_OF_DEATH.0;
        }
        let hello = ClientHello {
            version_min: *PROTOCOL_VERSIONS.start(),
            version_max: *PROTOCOL_VERSIONS.end(),
            features,
            message_bytes_max: SEALED_BYTES_MAX as u32,
            auth: purpose.to_u8(),
            principal: credential.principal.clone(),
            nonce,
        };
        frame::encode(&hello, 0, out);
        Self {
            credential,
            binding,
            hello: body_bytes(&hello),
            hellos: None,
            server: None,
            generations: Vec::new(),
        }
    }

    /// Names the TLS session around the handshake. Call it before the node's first frame.
    pub fn bind(&mut self, binding: ChannelBinding) {
        self.binding = binding;
    }

    /// Shows the node these generations, which other nodes have announced.
    pub fn carry(&mut self, generations: &[Generation]) {
        self.generations = generations.to_vec();
    }

    /// Handles the node's next frame. `Some`: the connection is open.
    pub fn frame(
        &mut self,
        header: FrameHeader,
        body: Bytes,
        out: &mut BytesMut,
    ) -> Result<Option<ClientReady>, HandshakeError> {
        if header.kind == FrameKind::Refused {
            let refused: Refused = read(header, body)?;
            return Err(HandshakeError::Refused { code: refused.code, message: refused.message });
        }
        let Some(hellos) = self.hellos else {
            let bytes = body.clone();
            let hello: ServerHello = read(header, body)?;
            if !PROTOCOL_VERSIONS.contains(&hello.version) {
                let node = hello.version..=hello.version;
                return Err(HandshakeError::Version { client: PROTOCOL_VERSIONS, node });
            }
            let hellos = sha256(&[&self.hello, &bytes, &self.binding.0]);
            frame::encode(
                &ClientProof {
                    signature: self.credential.key.sign(CLIENT_LABEL, &[&hellos]),
                    admission: self.credential.admission.fingerprint(),
                    generations: std::mem::take(&mut self.generations),
                },
                0,
                out,
            );
            self.hellos = Some(hellos);
            self.server = Some((hello.cluster, hello.node, hello.features));
            return Ok(None);
        };
        let welcome: Welcome = read(header, body)?;
        if !self.credential.admission.verify(&[SERVER_LABEL, &hellos], &welcome.proof) {
            return Err(HandshakeError::WrongServer);
        }
        let is_signed_by = |key: PublicKey| {
            welcome.signatures.iter().any(|signature| key.verify(NODE_LABEL, &[&hellos], signature))
        };
        if !self.credential.node.is_none_or(is_signed_by) {
            return Err(HandshakeError::NoNode);
        }
        let (cluster, node, features) = self.server.expect("set together with the hellos");
        Ok(Some(ClientReady { cluster, node, features, welcome }))
    }
}

/// What a node knows about a principal name, for checking a proof.
#[derive(Debug)]
pub struct Candidates {
    /// Accepted keys. An unknown name has one too, so that the cost of a refusal does not reveal
    /// whether the principal exists.
    pub keys: Vec<PublicKey>,
    /// The admission keys of the node.
    pub admission: DualKey,
    /// Its identity keys: at most two.
    pub identities: Vec<PrivateKey>,
    /// Whether the cluster has key scheme 2.
    pub needs_key_scheme_2: bool,
    /// Whether the principal exists and is enabled, so that a valid proof is enough.
    pub is_known: bool,
    /// Whether the node may not know every principal yet. A client without a valid proof should
    /// then try again, or try another node.
    pub is_learning: bool,
    /// Reason to refuse the principal although its proof is valid, such as a used-up quota of
    /// connections.
    pub not_now: Option<(Code, &'static str)>,
    /// The only one of the keys that is admitted for now, and what the others hear.
    pub only_key: Option<(PublicKey, &'static str)>,
    /// Sealed bytes that the principal may have unanswered on one connection.
    pub publish_window_bytes: u64,
}

impl Candidates {
    /// Accepts exactly this key, for any name and without limits.
    pub fn only(credential: &Credential) -> Self {
        Self {
            keys: vec![credential.key.public()],
            admission: credential.admission.clone().into(),
            identities: Vec::new(),
            needs_key_scheme_2: false,
            is_known: true,
            is_learning: false,
            not_now: None,
            only_key: None,
            publish_window_bytes: PUBLISH_WINDOW_BYTES,
        }
    }
}

/// Result of a successful handshake for the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proven {
    /// Name of the authenticated principal.
    pub principal: String,
    /// The key that it has proven.
    pub key: PublicKey,
}

/// The node's end of the handshake.
#[derive(Debug)]
pub struct ServerHandshake {
    hello: ServerHello,
    message_bytes_max: u32,
    features: Features,
    client: Option<(String, [u8; 32])>,
    binding: ChannelBinding,
    purpose: Purpose,
    task: TaskId,
    endpoint: Option<Endpoint>,
    availability: Availability,
    carried: Vec<Generation>,
}

impl ServerHandshake {
    /// Waits for a client's hello. `nonce`: new random bytes.
    pub fn new(cluster: ClusterId, node: NodeId, nonce: [u8; 32]) -> Self {
        Self {
            hello: ServerHello {
                version: *PROTOCOL_VERSIONS.end(),
                features: Features(Features::THIS_BUILD.0 | Features::WITHDRAWAL.0),
                message_bytes_max: SEALED_BYTES_MAX as u32,
                cluster,
                node,
                nonce,
            },
            message_bytes_max: 0,
            features: Features::default(),
            client: None,
            binding: ChannelBinding::default(),
            purpose: Purpose::All,
            task: TaskId::default(),
            endpoint: None,
            availability: Availability::default(),
            carried: Vec::new(),
        }
    }

    /// Sets what the `Welcome` says about the node.
    pub fn set_availability(&mut self, availability: Availability) {
        self.availability = availability;
    }

    /// Generations that the client carries, once it has authenticated. They are not verified.
    pub fn carried(&self) -> &[Generation] {
        &self.carried
    }

    /// Names the TLS session around the handshake. Call it before the first frame.
    pub fn bind(&mut self, binding: ChannelBinding) {
        self.binding = binding;
    }

    /// What the connection is for, according to the client's hello. [`Purpose::All`] before the
    /// hello.
    pub fn purpose(&self) -> Purpose {
        self.purpose
    }

    /// Whose connection it is, according to the client's hello.
    pub fn task(&self) -> TaskId {
        self.task
    }

    /// The client's end of the connection, according to its hello. `None`: it names none.
    pub fn endpoint(&self) -> Option<Endpoint> {
        self.endpoint
    }

    /// Largest sealed message that the client can receive, in bytes. 0 before the hello.
    pub fn message_bytes_max(&self) -> u32 {
        self.message_bytes_max
    }

    /// What the client has announced in its hello.
    pub fn features(&self) -> Features {
        self.features
    }

    /// Principal that the client claims to be. It is not verified before the proof. Empty before
    /// the hello.
    pub fn claimed(&self) -> &str {
        self.client.as_ref().map_or("", |(principal, _)| principal)
    }

    /// Handles the client's next frame. `Some`: the connection is open.
    ///
    /// After an error the refusal is written to `out`, and the caller has to close the connection.
    ///
    /// * `find`: looks up a principal name. It is called when the proof has arrived.
    pub fn frame(
        &mut self,
        time: WallTime,
        header: FrameHeader,
        body: Bytes,
        find: &dyn Fn(&str) -> Candidates,
        out: &mut BytesMut,
    ) -> Result<Option<Proven>, HandshakeError> {
        let result = self.step(time, header, body, find, out);
        if let Err(error) = &result {
            frame::encode(
                &Refused { code: error.code().number(), message: error.to_string() },
                0,
                out,
            );
        }
        result
    }

    fn step(
        &mut self,
        time: WallTime,
        header: FrameHeader,
        body: Bytes,
        find: &dyn Fn(&str) -> Candidates,
        out: &mut BytesMut,
    ) -> Result<Option<Proven>, HandshakeError> {
        let Some((principal, hellos)) = &self.client else {
            let bytes = body.clone();
            let hello: ClientHello = read(header, body)?;
            let client = hello.version_min..=hello.version_max;
            let Some(version) = PROTOCOL_VERSIONS.rev().find(|it| client.contains(it)) else {
                return Err(HandshakeError::Version { client, node: PROTOCOL_VERSIONS });
            };
            (self.hello.version, self.message_bytes_max) = (version, hello.message_bytes_max);
            self.purpose =
                Purpose::from_u8(hello.auth).ok_or(HandshakeError::Malformed(header.kind))?;
            self.task = TaskId(*hello.nonce.first_chunk().expect("8 of 32 bytes"));
            self.endpoint = Endpoint::of_hello(&hello);
            self.features = hello.features;
            self.hello.features.0 |= hello.features.0 & Features::PROOF_OF_DEATH.0;
            let hellos = sha256(&[&bytes, &body_bytes(&self.hello), &self.binding.0]);
            self.client = Some((hello.principal, hellos));
            frame::encode(&self.hello, 0, out);
            return Ok(None);
        };
        let shown: ClientProof = read(header, body)?;
        let known = find(principal);
        let fits = |key: &&PublicKey| key.verify(CLIENT_LABEL, &[hellos], &shown.signature);
        let key = known.keys.iter().find(fits).copied();
        let Some(key) = key.filter(|_| known.is_known) else {
            return Err(match key {
                _ if known.is_learning => HandshakeError::NotNow(Code::NotLeader, LEARNING),
                Some(_) => HandshakeError::Disabled,
                None => HandshakeError::WrongKey,
            });
        };
        let admission = known.admission.all().find(|it| it.fingerprint() == shown.admission);
        let admission = admission.ok_or(HandshakeError::WrongServer)?;
        if known.needs_key_scheme_2 && !self.features.has(Features::KEY_SCHEME_2) {
            // After any other code, a running client of that release would retry in silence.
            return Err(HandshakeError::NotNow(Code::Unauthenticated, NEEDS_KEY_SCHEME_2));
        }
        let held_back = known.only_key.filter(|(only, _)| *only != key);
        if let Some((code, why)) = held_back.map(|it| (Code::NotAllowed, it.1)).or(known.not_now) {
            return Err(HandshakeError::NotNow(code, why));
        }
        let signers =
            known.identities.iter().filter(|_| self.features.has(Features::NODE_SIGNATURES));
        let welcome = Welcome {
            proof: admission.sign(&[SERVER_LABEL, hellos]),
            publish_window_messages: PUBLISH_WINDOW_MESSAGES,
            publish_window_bytes: known.publish_window_bytes.min(PUBLISH_WINDOW_BYTES),
            server_time: time,
            availability: std::mem::take(&mut self.availability),
            signatures: signers.map(|key| key.sign(NODE_LABEL, &[hellos])).collect(),
        };
        frame::encode(&welcome, 0, out);
        self.carried = shown.generations;
        Ok(Some(Proven { principal: principal.clone(), key }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FrameReader;

    fn frames(bytes: &mut BytesMut) -> Vec<(FrameHeader, Bytes)> {
        let mut reader = FrameReader::new();
        reader.buffer().extend_from_slice(&bytes.split());
        std::iter::from_fn(|| reader.next_frame().unwrap()).collect()
    }

    fn server(nonce: u8) -> ServerHandshake {
        ServerHandshake::new(ClusterId(5), NodeId(1), [nonce; 32])
    }

    fn credential(principal: &str, key: u8) -> Credential {
        let (key, admission) = (PrivateKey::new([key; 32]), MacKey::new([2; 32]));
        Credential { principal: principal.to_owned(), key, admission, node: None }
    }

    /// A node that knows one principal with two keys.
    fn knows(keys: [u8; 2]) -> impl Fn(&str) -> Candidates {
        move |name| Candidates {
            keys: keys.map(|key| credential(name, key).key.public()).into(),
            is_known: name == "app",
            publish_window_bytes: 1000,
            ..Candidates::only(&credential(name, 1))
        }
    }

    type Ends = (Result<Option<ClientReady>, HandshakeError>, Option<Proven>);

    fn run(name: &str, key: u8, find: &dyn Fn(&str) -> Candidates) -> Ends {
        run_in([ChannelBinding([9; 32]); 2], credential(name, key), find)
    }

    fn run_in(
        [of_client, of_node]: [ChannelBinding; 2],
        credential: Credential,
        find: &dyn Fn(&str) -> Candidates,
    ) -> Ends {
        let (mut up, mut down) = (BytesMut::new(), BytesMut::new());
        let mut client =
            ClientHandshake::begin(credential, Purpose::All, of_client, [1; 32], None, &mut up);
        let mut server = server(2);
        server.bind(of_node);
        let mut principal = None;
        let mut last = Ok(None);
        for _ in 0..2 {
            for (header, body) in frames(&mut up) {
                principal =
                    server.frame(WallTime(0), header, body, find, &mut down).unwrap_or_default();
            }
            for (header, body) in frames(&mut down) {
                last = client.frame(header, body, &mut up);
            }
        }
        (last, principal)
    }

    #[test]
    fn a_handshake_succeeds_with_the_current_and_the_previous_key() {
        for keys in [[7, 8], [8, 7]] {
            let (client, principal) = run("app", 7, &knows(keys));
            let key = credential("app", 7).key.public();
            assert_eq!(principal, Some(Proven { principal: "app".into(), key }));
            let ready = client.unwrap().unwrap();
            assert_eq!((ready.cluster, ready.welcome.publish_window_bytes), (ClusterId(5), 1000));
        }
    }

    #[test]
    fn a_handshake_that_is_forwarded_into_another_tls_session_is_refused() {
        let sessions = [1, 2].map(|it| ChannelBinding([it; 32]));
        let (client, principal) = run_in(sessions, credential("app", 7), &knows([7, 8]));
        assert_eq!((client.unwrap_err().code(), principal), (Code::Unauthenticated, None));
    }

    #[test]
    fn a_cluster_with_key_scheme_2_refuses_a_client_that_does_not_announce_it() {
        let (mut up, mut down) = (BytesMut::new(), BytesMut::new());
        let find = |name: &str| Candidates { needs_key_scheme_2: true, ..knows([7, 8])(name) };
        let (mut client, mut server) =
            (ClientHandshake::start(credential("app", 7), [1; 32], &mut up), server(2));
        let (header, body) = frames(&mut up).remove(0);
        let hello = ClientHello { features: Features(0), ..read(header, body).unwrap() };
        client.hello = body_bytes(&hello);
        server.frame(WallTime(0), header, client.hello.clone().freeze(), &find, &mut down).unwrap();
        let (header, body) = frames(&mut down).remove(0);
        client.frame(header, body, &mut up).unwrap();
        let (header, body) = frames(&mut up).remove(0);

        let refusal = server.frame(WallTime(0), header, body, &find, &mut down);

        assert_eq!(refusal, Err(HandshakeError::NotNow(Code::Unauthenticated, NEEDS_KEY_SCHEME_2)));
        assert!(run("app", 7, &find).1.is_some());
    }

    #[test]
    fn the_admission_key_does_not_suffice_for_a_client_that_names_the_key_of_the_nodes() {
        let verdict = |identities: &[u8]| {
            let find = |name: &str| Candidates {
                identities: identities.iter().map(|key| PrivateKey::new([*key; 32])).collect(),
                ..knows([7, 8])(name)
            };
            let node = Some(PrivateKey::new([5; 32]).public());
            let credential = Credential { node, ..credential("app", 7) };
            run_in([ChannelBinding([9; 32]); 2], credential, &find).0.map(|ready| ready.is_some())
        };

        for accepted in [&[5][..], &[5, 6], &[6, 5]] {
            assert_eq!(verdict(accepted), Ok(true));
        }
        for refused in [&[][..], &[6], &[7]] {
            assert_eq!(verdict(refused), Err(HandshakeError::NoNode));
        }
    }

    #[test]
    fn a_node_proves_the_admission_key_that_the_client_has() {
        let find = |name: &str| Candidates {
            admission: DualKey { current: MacKey::new([3; 32]), also: Some(MacKey::new([4; 32])) },
            ..knows([7, 8])(name)
        };
        let is_open = [2, 3, 4].map(|admission| {
            let own =
                Credential { admission: MacKey::new([admission; 32]), ..credential("app", 7) };
            run_in(Default::default(), own, &find).0.is_ok()
        });
        assert_eq!(is_open, [false, true, true]);
    }

    /// The node's response to a hello with these versions and this method of authentication.
    fn greet(versions: RangeInclusive<u16>, auth: u8) -> Result<ServerHello, HandshakeError> {
        let hello = ClientHello {
            version_min: *versions.start(),
            version_max: *versions.end(),
            features: Features(u64::MAX),
            message_bytes_max: u32::MAX,
            auth,
            principal: "app".to_owned(),
            nonce: [1; 32],
        };
        let (mut up, mut down) = (BytesMut::new(), BytesMut::new());
        frame::encode(&hello, 0, &mut up);
        let (header, body) = frames(&mut up).remove(0);
        server(2).frame(WallTime(0), header, body, &knows([7, 8]), &mut down)?;
        let (header, body) = frames(&mut down).remove(0);
        read(header, body)
    }

    #[test]
    fn an_unknown_authentication_method_is_malformed() {
        assert_eq!(greet(2..=2, 3), Err(HandshakeError::Malformed(FrameKind::ClientHello)));
    }

    #[test]
    fn a_later_client_gets_the_common_version_and_others_learn_what_to_upgrade() {
        let hello = greet(1..=9, 1).unwrap();
        let features = Features(Features::PROOF_OF_DEATH.0 | Features::WITHDRAWAL.0);
        assert_eq!((hello.version, hello.features), (2, features));
        let refusal = |versions| greet(versions, 1).unwrap_err().to_string();
        assert!(refusal(8..=9).ends_with("8 to 9, and the node 2 to 2: upgrade the nodes"));
        assert!(refusal(1..=1).ends_with("upgrade the client, which is of release 0.1.0"));
        assert!(refusal(0..=0).ends_with("upgrade the client"));
    }

    #[test]
    fn a_node_learns_the_endpoint_of_a_client_that_names_one() {
        let own = Endpoint::of("192.0.2.1:4000".parse().unwrap());
        for endpoint in [None, Some(own)] {
            let (mut up, mut down) = (BytesMut::new(), BytesMut::new());
            let (credential, binding) = (credential("app", 7), ChannelBinding::default());
            ClientHandshake::begin(credential, Purpose::All, binding, [1; 32], endpoint, &mut up);
            let (header, body) = frames(&mut up).remove(0);
            let mut server = server(2);
            server.frame(WallTime(0), header, body, &knows([7, 8]), &mut down).unwrap();
            let (header, body) = frames(&mut down).remove(0);
            let hello: ServerHello = read(header, body).unwrap();
            assert_eq!(server.endpoint(), endpoint);
            assert_eq!(hello.features.has(Features::PROOF_OF_DEATH), endpoint.is_some());
        }
        assert_eq!(Endpoint::of("[::ffff:192.0.2.1]:4000".parse().unwrap()), own);
        assert_ne!(Endpoint::of("192.0.2.1:4001".parse().unwrap()), own);
    }

    #[test]
    fn an_unknown_principal_gets_the_same_refusal_as_a_wrong_key() {
        let (unknown, principal) = run("nobody", 7, &knows([7, 8]));
        assert_eq!(principal, None);
        assert_eq!(unknown, run("app", 6, &knows([7, 8])).0);
    }

    #[test]
    fn a_node_that_is_still_learning_principals_asks_unknown_clients_to_retry() {
        let learns = |name: &str| Candidates { is_learning: true, ..knows([7, 8])(name) };
        let code = |name, key| match run(name, key, &learns).0 {
            Err(HandshakeError::Refused { code, .. }) => Code::from_number(code),
            Ok(Some(_)) => None,
            other => panic!("{other:?}"),
        };
        assert_eq!(
            (code("nobody", 7), code("app", 6)),
            (Some(Code::NotLeader), Some(Code::NotLeader))
        );
        assert_eq!(code("app", 7), None, "who is known is known");
    }

    #[test]
    fn a_quota_refusal_is_reported_only_after_a_valid_proof() {
        let full = |name: &str| Candidates {
            not_now: Some((Code::Quota, "too many connections")),
            ..knows([7, 8])(name)
        };
        let code = |key| match run("app", key, &full).0 {
            Err(HandshakeError::Refused { code, .. }) => Code::from_number(code),
            other => panic!("{other:?}"),
        };
        assert_eq!((code(7), code(6)), (Some(Code::Quota), Some(Code::Unauthenticated)));
    }

    #[test]
    fn a_wrong_key_is_refused_as_unauthenticated() {
        let (client, principal) = run("app", 7, &knows([8, 9]));
        assert_eq!(principal, None);
        let Err(HandshakeError::Refused { code, .. }) = client else { panic!("{client:?}") };
        assert_eq!(code, Code::Unauthenticated.number());
    }

    #[test]
    fn a_proof_cannot_be_replayed_on_another_connection() {
        let (mut up, mut down) = (BytesMut::new(), BytesMut::new());
        let mut client = ClientHandshake::start(credential("app", 7), [1; 32], &mut up);
        let hello = frames(&mut up);
        let find = knows([7, 8]);
        let mut first = server(2);
        first.frame(WallTime(0), hello[0].0, hello[0].1.clone(), &find, &mut down).unwrap();
        let (header, body) = frames(&mut down).remove(0);
        client.frame(header, body, &mut up).unwrap();
        let proof = frames(&mut up).remove(0);

        let mut second = server(3);
        second.frame(WallTime(0), hello[0].0, hello[0].1.clone(), &find, &mut down).unwrap();
        let replayed = second.frame(WallTime(0), proof.0, proof.1, &find, &mut down);
        assert_eq!(replayed, Err(HandshakeError::WrongKey));
    }

    #[test]
    fn a_client_rejects_a_node_that_lacks_the_admission_key() {
        let (mut up, mut down) = (BytesMut::new(), BytesMut::new());
        let mut client = ClientHandshake::start(credential("app", 7), [1; 32], &mut up);
        let hello = frames(&mut up).remove(0);
        server(2).frame(WallTime(0), hello.0, hello.1, &knows([9, 9]), &mut down).unwrap();
        let (header, body) = frames(&mut down).remove(0);
        client.frame(header, body, &mut up).unwrap();
        let welcome = Welcome {
            proof: [0; 32],
            publish_window_messages: 1,
            publish_window_bytes: 1,
            server_time: WallTime(0),
            availability: Availability::default(),
            signatures: Vec::new(),
        };
        frame::encode(&welcome, 0, &mut down);
        let (header, body) = frames(&mut down).remove(0);
        assert_eq!(client.frame(header, body, &mut up), Err(HandshakeError::WrongServer));
    }

    #[test]
    fn any_unexpected_frame_ends_the_handshake() {
        for kind in FrameKind::ALL.iter().filter(|kind| **kind != FrameKind::ClientHello) {
            let mut down = BytesMut::new();
            let header = FrameHeader { length: 0, kind: *kind, request: 0 };
            let result =
                server(2).frame(WallTime(0), header, Bytes::new(), &knows([7, 8]), &mut down);
            assert_eq!(result, Err(HandshakeError::Malformed(*kind)));
        }
    }
}
