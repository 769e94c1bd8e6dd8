//! Handshake between two nodes: both prove that they know the cluster's secret. Packets follow on
//! the same stream.
//!
//! ```text
//! dialler                                   acceptor
//!   Hello 1 {hello, nonce}         ------>
//!                                  <------  Accept 2 {hello, nonce, HMAC(secret, accept label, h)}
//!   Proof 3 {HMAC(secret, dial label, h, masked), masked}
//!                                  ------>
//!                                  <------  Ready 4   or   Refused 5 {code, message}
//!
//!  message  | len u32 | step u8 | body |                       len counts step and body
//!  hello    | "SWMP" | version_min u16 | version_max u16 | features u64 | packet bytes max u32
//!           | node u16 | incarnation u64 | boot u64 | roles u8
//!           | cluster known u8 | cluster u128 and shards u32 if known
//!           | client name | peer name | admin name | gossip name | version name
//!           | formats oldest u8, newest u8 | format u8 | planned u32 | key [64] | generations
//!           | extensions | nonce [32] |                         name: length u8 and bytes
//!  extension 1: the name of the node's zone
//!  h = SHA-256(dialler's hello, acceptor's hello, channel binding)
//! ```
//! Both proofs cover the bytes of both hellos with their nonces under different labels, so neither
//! can be replayed, reflected, or forwarded into another TLS session.
//!
//! `masked` is present if the dialler has a join token. It is the token's secret, xor HMAC(secret,
//! join label, h), so that an eavesdropper learns nothing about it. The dialler sends it only to an
//! acceptor that has proven itself.
//!
//! Neither end trusts the other's hello before its proof. The handshake authenticates the peer but
//! does not protect later bytes; TLS around the stream does.

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_admin::{
    format::Formats,
    join_token::{self, JoinToken},
};
use swarmmq_codec::Field;
use swarmmq_protocol::{
    codec::{DecodeError, Reader, cut_at, put_name, put_text},
    error::Code,
    extension::{self, Features},
    generation::{self, Generation},
    handshake::ChannelBinding,
    id::{ClusterId, NodeId, Zone},
    key_pair::PublicKey,
    limits::{PACKET_BYTES_DEFAULT, PACKET_BYTES_MAX, UNAUTHENTICATED_BYTES_MAX},
    mac::{DualKey, MacKey, sha256},
};
use zeroize::Zeroizing;

/// First bytes of a hello. They differ from a client's first bytes, so that the two protocols
/// cannot be confused.
pub const PEER_MAGIC: [u8; 4] = *b"SWMP";
/// Version of the protocol between nodes that this code implements.
pub const PEER_VERSION: u16 = 1;
/// Lowest version that this code supports. It allows a cluster to be upgraded node by node.
const PEER_VERSION_MIN: u16 = 1;
/// Longest version text, in bytes.
const VERSION_BYTES_MAX: usize = 64;
/// Longest reason in a refusal, in bytes.
const REFUSAL_BYTES_MAX: usize = 1024;
const LENGTH_BYTES: usize = 4;
const PROOF_BYTES: usize = 32;
const ACCEPT_LABEL: &[u8] = b"swarmmq/peer/accept/v1";
const DIAL_LABEL: &[u8] = b"swarmmq/peer/dial/v1";
const JOIN_LABEL: &[u8] = b"swarmmq/peer/join/v1";
/// The complete `Ready` message.
const READY_MESSAGE: [u8; 5] = [0, 0, 0, 1, READY];

const ZONE_EXTENSION: u8 = 1;

const HELLO: u8 = 1;
const ACCEPT: u8 = 2;
const PROOF: u8 = 3;
const READY: u8 = 4;
const REFUSED: u8 = 5;

/// What a node reports about itself to another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHello {
    /// Cluster of the node. `None`: the node has not joined one yet.
    pub cluster: Option<ClusterId>,
    /// Number of data shards that the cluster was created with, for a node that joins; 0 without a
    /// cluster.
    pub shard_count: u32,
    /// Number of the node.
    pub node: NodeId,
    /// Incarnation of the node's disk.
    pub incarnation: u64,
    /// Boot of the node's process.
    pub boot: u64,
    /// Its [roles](swarmmq_admin::roles), as a sum of bits.
    pub roles: u8,
    /// Address for clients, host:port. This and the other texts have at most 255 bytes; longer ones
    /// are cut.
    pub client: String,
    /// Address for other nodes.
    pub peer: String,
    /// Address of the HTTP endpoint.
    pub admin: String,
    /// Address for datagrams.
    pub gossip: String,
    /// Software version of the node; at most 64 bytes.
    pub version: String,
    /// Data formats that the node reads.
    pub formats: Formats,
    /// Data format that its cluster writes. 0: it knows none.
    pub format: u8,
    /// Checksum of the list of nodes with which this node would create a cluster. 0: it has no
    /// list, or knows a cluster.
    pub planned: u32,
    /// Public keys of the node. All zero: it has none yet.
    pub key: PublicKey,
    /// Generation of the node, and one that fences it.
    pub generations: Vec<Generation>,
    /// Where its machine stands.
    pub zone: Option<Zone>,
    /// SHA-256 of the secret of the node's join token. It is not part of the encoded hello; it
    /// comes with the proof.
    pub join: Option<[u8; 32]>,
}

impl PeerHello {
    /// Placeholder for a node that has no keys yet.
    pub const NO_KEY: PublicKey = PublicKey { sign: [0; 32], agree: [0; 32] };

    fn bytes(&self, nonce: &[u8; 32]) -> Bytes {
        let mut out = BytesMut::new();
        out.put_slice(&PEER_MAGIC);
        out.put_u16(PEER_VERSION_MIN);
        out.put_u16(PEER_VERSION);
        out.put_u64(Features::THIS_BUILD.0);
        out.put_u32(PACKET_BYTES_MAX as u32);
        out.put_u16(self.node.0);
        out.put_u64(self.incarnation);
        out.put_u64(self.boot);
        out.put_u8(self.roles);
        out.put_u8(self.cluster.is_some().into());
        if let Some(cluster) = self.cluster {
            out.put_u128(cluster.0);
            out.put_u32(self.shard_count);
        }
        for address in [&self.client, &self.peer, &self.admin, &self.gossip] {
            put_name(&mut out, address);
        }
        put_name(&mut out, cut_at(&self.version, VERSION_BYTES_MAX));
        self.formats.put(&mut out);
        out.put_u8(self.format);
        out.put_u32(self.planned);
        out.put_slice(&self.key.to_bytes());
        generation::put_all(&mut out, &self.generations);
        if let Some(zone) = &self.zone {
            extension::put(&mut out, ZONE_EXTENSION, zone.as_str().as_bytes());
        }
        out.put_slice(nonce);
        out.freeze()
    }

    /// Decodes a hello.
    ///
    /// Versions come first and are checked first, because the rest may have a format that this code
    /// cannot read.
    fn read(bytes: Bytes) -> Result<Self, PeerError> {
        let mut reader = Reader::new(bytes);
        if reader.array()? != PEER_MAGIC {
            return Err(PeerError::Malformed);
        }
        let (version_min, version_max) = (reader.u16()?, reader.u16()?);
        if version_max.min(PEER_VERSION) < version_min.max(PEER_VERSION_MIN) {
            return Err(PeerError::Version);
        }
        // Every release takes all that this one sends in a data format that both read.
        let (_features, packet_bytes_max) = (reader.u64()?, reader.u32()?);
        let node = NodeId(reader.u16()?);
        if node == NodeId(0) || (packet_bytes_max as usize) < PACKET_BYTES_DEFAULT {
            return Err(PeerError::Malformed);
        }
        let (incarnation, boot, roles) = (reader.u64()?, reader.u64()?, reader.u8()?);
        let known = reader.flag("cluster known")?;
        let (cluster, shard_count) =
            if known { (Some(ClusterId(reader.u128()?)), reader.u32()?) } else { (None, 0) };
        let hello = Self {
            cluster,
            shard_count,
            node,
            incarnation,
            boot,
            roles,
            client: reader.name("client address")?,
            peer: reader.name("peer address")?,
            admin: reader.name("admin address")?,
            gossip: reader.name("gossip address")?,
            version: reader.name("version")?,
            formats: Formats::read(&mut reader)?,
            format: reader.u8()?,
            planned: reader.u32()?,
            key: PublicKey::from_bytes(&reader.array()?),
            generations: generation::read_all(&mut reader)?,
            zone: None,
            join: None,
        };
        if hello.version.len() > VERSION_BYTES_MAX {
            return Err(PeerError::Malformed);
        }
        // The proofs cover the nonce as part of the hello's bytes.
        let (extensions, _nonce) =
            reader.peek().split_last_chunk::<32>().ok_or(PeerError::Malformed)?;
        let [zone] = extension::read(extensions, [ZONE_EXTENSION])?;
        let parse = |name| str::from_utf8(name).ok().and_then(Zone::parse);
        let zone = zone.map(|name| parse(name).ok_or(PeerError::Malformed)).transpose()?;
        Ok(Self { zone, ..hello })
    }
}

/// Reason why the handshake between two nodes failed. The connection cannot be used; nothing else
/// changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// Bytes that do not belong here. Blame: the peer, if it is a node at all.
    #[error("unexpected or malformed bytes while two nodes meet")]
    Malformed,
    /// No protocol version in common. Blame: the older node.
    #[error("the releases of the nodes are too far apart: upgrade one release at a time")]
    Version,
    /// The peer does not know the secret. Blame: the configuration of either side, or an attacker.
    #[error("the cluster's secret does not match")]
    WrongSecret,
    /// The peer knows the secret but belongs to another cluster. Blame: configuration.
    #[error("this side belongs to cluster {ours}, the other to {theirs}")]
    WrongCluster {
        /// Cluster of this node.
        ours: ClusterId,
        /// Cluster of the peer.
        theirs: ClusterId,
    },
    /// The peer has the same number as this node, or is this node itself. Blame: configuration.
    #[error("both sides are node {}", .0.0)]
    SameNode(NodeId),
    /// Another node responds at the dialled address. Blame: an outdated address.
    #[error("node {} answers where node {} was expected", .found.0, .wanted.0)]
    Unexpected {
        /// Node that was dialled.
        wanted: NodeId,
        /// Node that responded.
        found: NodeId,
    },
    /// The peer refused the connection.
    ///
    /// The refusal is not authenticated: anyone on the network path can forge it. It may be shown
    /// to people and affect the next attempt, but nothing may be given up or deleted because of it.
    #[error("refused ({code}): {message}")]
    Refused {
        /// Number of the error code.
        code: u16,
        /// Reason as text for people.
        message: String,
    },
    /// The peer sent more bytes than allowed before its proof. Blame: the peer.
    #[error("more than {UNAUTHENTICATED_BYTES_MAX} bytes before the handshake is complete")]
    TooLarge,
}

impl PeerError {
    /// Error code that is sent to the peer.
    pub fn code(&self) -> Code {
        match self {
            Self::Malformed => Code::Malformed,
            Self::Version => Code::Version,
            Self::WrongSecret => Code::Unauthenticated,
            Self::WrongCluster { .. } => Code::WrongCluster,
            Self::SameNode(_) | Self::Unexpected { .. } => Code::NodeConflict,
            Self::Refused { code, .. } => Code::received(*code),
            Self::TooLarge => Code::TooLarge,
        }
    }
}

impl From<DecodeError> for PeerError {
    fn from(error: DecodeError) -> Self {
        if matches!(error, DecodeError::Unsupported(..)) { Self::Version } else { Self::Malformed }
    }
}

/// Writes a refusal for the dialler. The caller has to close the connection afterwards.
///
/// Removes a `Ready` message at the end of `out`. An acceptor that rejects a peer because of its
/// hello therefore calls this before it sends `out`.
pub fn refuse(code: Code, message: &str, out: &mut BytesMut) {
    if out.ends_with(&READY_MESSAGE) {
        out.truncate(out.len() - READY_MESSAGE.len());
    }
    let start = begin(REFUSED, out);
    out.put_u16(code.number());
    put_text(out, cut_at(message, REFUSAL_BYTES_MAX));
    finish(start, out);
}

fn begin(step: u8, out: &mut BytesMut) -> usize {
    let start = out.len();
    out.put_u32(0);
    out.put_u8(step);
    start
}

fn finish(start: usize, out: &mut BytesMut) {
    let length = out.len() - start - LENGTH_BYTES;
    out[start..start + LENGTH_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
}

fn put(step: u8, parts: &[&[u8]], out: &mut BytesMut) {
    let start = begin(step, out);
    parts.iter().for_each(|part| out.put_slice(part));
    finish(start, out);
}

/// One end of a handshake between two nodes.
#[derive(Debug)]
pub struct PeerHandshake {
    /// An acceptor proves itself with the current key, because it does not know the dialler yet. A
    /// dialler uses the same key as the acceptor.
    secret: DualKey,
    me: PeerHello,
    /// Join token of this node, if it has one.
    token: Option<JoinToken>,
    state: State,
    /// Hello of an acceptor that proved itself and then refused.
    refused_by: Option<Box<PeerHello>>,
    taken_bytes: usize,
    binding: ChannelBinding,
}

#[derive(Debug)]
enum State {
    /// Dialler: has sent its hello.
    Dialled { hello: Bytes, expected: Option<NodeId> },
    /// Dialler: both ends have sent their proofs.
    Proven { peer: PeerHello },
    /// Acceptor: has received nothing.
    Waiting { nonce: [u8; 32] },
    /// Acceptor: has sent its proof. The peer has not, so `claimed` is not verified.
    Challenged { claimed: PeerHello, hellos: [u8; 32] },
    /// The handshake is complete or has failed.
    Over,
}

impl PeerHandshake {
    /// Starts a handshake as the dialler and writes the hello.
    ///
    /// * `expected`: node that should respond, if known.
    /// * `nonce`: new random bytes.
    /// * `token`: sent to the acceptor once it has proven itself.
    pub fn dial(
        secret: impl Into<DualKey>,
        me: PeerHello,
        expected: Option<NodeId>,
        nonce: [u8; 32],
        token: Option<JoinToken>,
        out: &mut BytesMut,
    ) -> Self {
        let hello = me.bytes(&nonce);
        put(HELLO, &[&hello], out);
        let secret = secret.into();
        Self {
            secret,
            me,
            token,
            state: State::Dialled { hello, expected },
            refused_by: None,
            taken_bytes: 0,
            binding: ChannelBinding::default(),
        }
    }

    /// Starts a handshake as the acceptor. `nonce`: new random bytes.
    pub fn accept(secret: impl Into<DualKey>, me: PeerHello, nonce: [u8; 32]) -> Self {
        let secret = secret.into();
        Self {
            secret,
            me,
            token: None,
            state: State::Waiting { nonce },
            refused_by: None,
            taken_bytes: 0,
            binding: ChannelBinding::default(),
        }
    }

    /// Names the TLS session around the handshake. Call it before the first bytes are taken.
    pub fn bind(&mut self, binding: ChannelBinding) {
        self.binding = binding;
    }

    /// Takes received bytes from `buffer` and writes responses to `out`.
    ///
    /// * `Ok(None)`: more bytes are needed.
    /// * `Ok(Some(hello))`: the peer is authenticated. The caller sends `out`; the rest of `buffer`
    ///   belongs to packets. To reject this peer, an acceptor first calls [`refuse`] with the same
    ///   `out`.
    /// * `Err`: `out` contains the reason for the peer, unless the peer itself refused. The caller
    ///   has to close the connection.
    ///
    /// After an error or a successful end, nothing more is read or written.
    pub fn advance(
        &mut self,
        buffer: &mut BytesMut,
        out: &mut BytesMut,
    ) -> Result<Option<PeerHello>, PeerError> {
        if matches!(self.state, State::Over) {
            return Err(PeerError::Malformed);
        }
        let result = self.steps(buffer, out);
        if let Err(error) = &result {
            self.state = State::Over;
            if !matches!(error, PeerError::Refused { .. }) {
                refuse(error.code(), &error.to_string(), out);
            }
        }
        result
    }

    /// Hello of the acceptor, if it proved itself before it refused this node. Unlike the refusal,
    /// the hello is authenticated.
    pub fn refused_by(&self) -> Option<&PeerHello> {
        self.refused_by.as_deref()
    }

    fn steps(
        &mut self,
        buffer: &mut BytesMut,
        out: &mut BytesMut,
    ) -> Result<Option<PeerHello>, PeerError> {
        while let Some((step, body)) = self.next_message(buffer)? {
            match (std::mem::replace(&mut self.state, State::Over), step) {
                (State::Dialled { hello, expected }, ACCEPT) => {
                    let peer = self.accepted(&hello, expected, body, out)?;
                    self.state = State::Proven { peer };
                }
                (State::Proven { peer }, READY) if body.is_empty() => return Ok(Some(peer)),
                (State::Waiting { nonce }, HELLO) => {
                    let claimed = PeerHello::read(body.clone())?;
                    let hello = self.me.bytes(&nonce);
                    let hellos = sha256(&[&body, &hello, &self.binding.0]);
                    put(
                        ACCEPT,
                        &[&hello, &self.secret.current.sign(&[ACCEPT_LABEL, &hellos])],
                        out,
                    );
                    self.state = State::Challenged { claimed, hellos };
                }
                (State::Challenged { claimed, hellos }, PROOF) => {
                    let (proof, masked) = body.split_at(body.len().min(PROOF_BYTES));
                    let secret = self.secret.of_mac(&[DIAL_LABEL, &hellos, masked], proof);
                    let secret = secret.ok_or(PeerError::WrongSecret)?;
                    let join = unmask(secret, &hellos, masked);
                    self.check(&claimed)?;
                    let join = join?;
                    out.put_slice(&READY_MESSAGE);
                    return Ok(Some(PeerHello { join, ..claimed }));
                }
                (State::Proven { peer }, REFUSED) => {
                    self.refused_by = Some(Box::new(peer));
                    return Err(refusal(body));
                }
                (_, REFUSED) => return Err(refusal(body)),
                _ => return Err(PeerError::Malformed),
            }
        }
        Ok(None)
    }

    /// Checks the acceptor's hello and proof as the dialler, and writes the dialler's proof.
    fn accepted(
        &self,
        hello: &Bytes,
        expected: Option<NodeId>,
        mut body: Bytes,
        out: &mut BytesMut,
    ) -> Result<PeerHello, PeerError> {
        let hello_bytes = body.len().checked_sub(PROOF_BYTES).ok_or(PeerError::Malformed)?;
        let proof = body.split_off(hello_bytes);
        let claimed = PeerHello::read(body.clone())?;
        let hellos = sha256(&[hello, &body, &self.binding.0]);
        let secret =
            self.secret.of_mac(&[ACCEPT_LABEL, &hellos], &proof).ok_or(PeerError::WrongSecret)?;
        self.check(&claimed)?;
        if let Some(wanted) = expected.filter(|wanted| *wanted != claimed.node) {
            return Err(PeerError::Unexpected { wanted, found: claimed.node });
        }
        let masked = self.token.as_ref().map(|token| mask(secret, &hellos, token.secret()));
        let masked = masked.as_ref().map_or(&[][..], |masked| &masked[..]);
        put(PROOF, &[&secret.sign(&[DIAL_LABEL, &hellos, masked]), masked], out);
        Ok(claimed)
    }

    /// Whether an authenticated peer can be a peer of this node. A node without a cluster fits any
    /// cluster.
    fn check(&self, peer: &PeerHello) -> Result<(), PeerError> {
        if let (Some(ours), Some(theirs)) = (self.me.cluster, peer.cluster)
            && ours != theirs
        {
            return Err(PeerError::WrongCluster { ours, theirs });
        }
        if peer.node == self.me.node { Err(PeerError::SameNode(peer.node)) } else { Ok(()) }
    }

    /// Takes the next whole message. All messages together may have [`UNAUTHENTICATED_BYTES_MAX`]
    /// bytes.
    fn next_message(&mut self, buffer: &mut BytesMut) -> Result<Option<(u8, Bytes)>, PeerError> {
        let Some(head) = buffer.get(..LENGTH_BYTES) else { return Ok(None) };
        let length = u32::from_be_bytes(head.try_into().expect("4 bytes")) as usize;
        let total = LENGTH_BYTES + length;
        if self.taken_bytes + total > UNAUTHENTICATED_BYTES_MAX {
            return Err(PeerError::TooLarge);
        }
        if length == 0 {
            return Err(PeerError::Malformed);
        }
        if buffer.len() < total {
            return Ok(None);
        }
        self.taken_bytes += total;
        let mut message = buffer.split_to(total).freeze();
        let body = message.split_off(LENGTH_BYTES + 1);
        Ok(Some((message[LENGTH_BYTES], body)))
    }
}

/// Encrypts or decrypts the secret of a join token with a key stream that is used only once.
fn mask(key: &MacKey, hellos: &[u8; 32], secret: &[u8; 32]) -> Zeroizing<[u8; 32]> {
    let mut masked = Zeroizing::new(key.sign(&[JOIN_LABEL, hellos]));
    masked.iter_mut().zip(secret).for_each(|(byte, of_secret)| *byte ^= of_secret);
    masked
}

/// Hash of a join token's secret. The acceptor keeps only this hash.
fn unmask(key: &MacKey, hellos: &[u8; 32], masked: &[u8]) -> Result<Option<[u8; 32]>, PeerError> {
    if masked.is_empty() {
        return Ok(None);
    }
    let masked: &[u8; 32] = masked.try_into().map_err(|_| PeerError::Malformed)?;
    Ok(Some(join_token::hash(&mask(key, hellos, masked))))
}

fn refusal(body: Bytes) -> PeerError {
    let read = || {
        let mut reader = Reader::new(body);
        let refused = PeerError::Refused { code: reader.u16()?, message: reader.text("message")? };
        reader.end().map(|()| refused)
    };
    read().unwrap_or(PeerError::Malformed)
}

#[cfg(test)]
#[path = "handshake_tests.rs"]
mod tests;
