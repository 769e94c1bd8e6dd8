//! Frames of the handshake between client and node: hellos, proofs, welcome and refusal.

use bytes::{BufMut, BytesMut};

use super::{Availability, MAGIC};
use crate::{
    codec::{DecodeError, Reader, put_name, put_text},
    extension::Features,
    generation::{self, Generation},
    id::{ClusterId, NodeId},
    key_pair::SIGNATURE_BYTES,
    time::WallTime,
};

/// First frame of a client. Its fields are the same in every version, so that any two releases can
/// tell each other why they do not fit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientHello {
    /// Lowest protocol version that the client supports.
    pub version_min: u16,
    /// Highest protocol version that the client supports.
    pub version_max: u16,
    /// What the client understands beyond these versions.
    pub features: Features,
    /// Largest sealed message that the client can receive, in bytes.
    pub message_bytes_max: u32,
    /// How the client authenticates: 1, with a signature. 128 is added if the connection is only
    /// for administration.
    pub auth: u8,
    /// Principal that the client claims to be.
    pub principal: String,
    /// Random bytes, new for each connection, except for the [`TaskId`] that they begin with.
    ///
    /// [`TaskId`]: crate::handshake::TaskId
    pub nonce: [u8; 32],
}

impl ClientHello {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_slice(&MAGIC);
        out.put_u16(self.version_min);
        out.put_u16(self.version_max);
        out.put_u64(self.features.0);
        out.put_u32(self.message_bytes_max);
        out.put_u8(self.auth);
        put_name(out, &self.principal);
        out.put_slice(&self.nonce);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        if reader.array::<4>()? != MAGIC {
            return Err(DecodeError::Invalid("magic"));
        }
        Ok(Self {
            version_min: reader.u16()?,
            version_max: reader.u16()?,
            features: Features(reader.u64()?),
            message_bytes_max: reader.u32()?,
            auth: reader.u8()?,
            principal: reader.name("principal")?,
            nonce: reader.array()?,
        })
    }
}

/// First frame of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerHello {
    /// Protocol version that the node chose.
    pub version: u16,
    /// What the node understands beyond that version.
    pub features: Features,
    /// Largest sealed message that the node can receive, in bytes.
    pub message_bytes_max: u32,
    /// Cluster that the node belongs to.
    pub cluster: ClusterId,
    /// Number of the node.
    pub node: NodeId,
    /// Random bytes, new for each connection.
    pub nonce: [u8; 32],
}

impl ServerHello {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.version);
        out.put_u64(self.features.0);
        out.put_u32(self.message_bytes_max);
        out.put_u128(self.cluster.0);
        out.put_u16(self.node.0);
        out.put_slice(&self.nonce);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            version: reader.u16()?,
            features: Features(reader.u64()?),
            message_bytes_max: reader.u32()?,
            cluster: ClusterId(reader.u128()?),
            node: NodeId(reader.u16()?),
            nonce: reader.array()?,
        })
    }
}

/// Client's proof that it has the private key of its principal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientProof {
    /// Signature of both hellos and the TLS session.
    pub signature: [u8; SIGNATURE_BYTES],
    /// Fingerprint of the admission key with which the node is to prove itself.
    pub admission: u32,
    /// Generations that other nodes have announced to the client.
    pub generations: Vec<Generation>,
}

impl ClientProof {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_slice(&self.signature);
        out.put_u32(self.admission);
        generation::put_all(out, &self.generations);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (signature, admission) = (reader.array()?, reader.u32()?);
        Ok(Self { signature, admission, generations: generation::read_all(reader)? })
    }
}

/// Node's proof that it has the admission key, and the limits of the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// HMAC over both hellos and the TLS session.
    pub proof: [u8; 32],
    /// Messages that the client may have unanswered on this connection.
    pub publish_window_messages: u32,
    /// Sealed bytes that the client may have unanswered on this connection.
    pub publish_window_bytes: u64,
    /// Wall clock of the node.
    pub server_time: WallTime,
    /// What the node cannot serve. Changes follow in frames of their own.
    pub availability: Availability,
    /// Of both hellos and the TLS session, by each identity key of the node. Only a client that
    /// announces [`Features::NODE_SIGNATURES`] gets any.
    pub signatures: Vec<[u8; SIGNATURE_BYTES]>,
}

/// A node has two identity keys while one replaces the other.
const NODE_SIGNATURES_MAX: usize = 2;

impl Welcome {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_slice(&self.proof);
        out.put_u32(self.publish_window_messages);
        out.put_u64(self.publish_window_bytes);
        out.put_u64(self.server_time.0);
        self.availability.put(out);
        self.signatures.iter().for_each(|signature| out.put_slice(signature));
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut welcome = Self {
            proof: reader.array()?,
            publish_window_messages: reader.u32()?,
            publish_window_bytes: reader.u64()?,
            server_time: WallTime(reader.u64()?),
            availability: Availability::read(reader)?,
            signatures: Vec::new(),
        };
        while reader.remaining() >= SIGNATURE_BYTES
            && welcome.signatures.len() < NODE_SIGNATURES_MAX
        {
            welcome.signatures.push(reader.array()?);
        }
        Ok(welcome)
    }
}

/// The node refuses the connection and closes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// Number of the error code.
    pub code: u16,
    /// Reason as text for people.
    pub message: String,
}

impl Refused {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.code);
        put_text(out, &self.message);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { code: reader.u16()?, message: reader.text("message")? })
    }
}
