//! Frames with which a client gets the keys of its principal. The bytes of the keys themselves are
//! in docs/design/sealing.md.

use bytes::{BufMut, Bytes, BytesMut};

use crate::{
    codec::{DecodeError, Field, Reader},
    key_pair::{PrivateKey, PublicKey, SIGNATURE_BYTES},
};

const LABEL: &str = "swarmmq/confirm/v1";

/// Asks for the keys of each roster after `version`, and confirms that the client seals with those
/// of that one. It has no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchKeys {
    /// The key of the principal that they are to be encrypted for.
    pub holder: PublicKey,
    /// 0: the client has none.
    pub version: u64,
    /// The random id of that version, which tells it from one of another branch. Zeros for 0.
    pub id: [u8; 8],
    /// The holder's signature of both, so that no node can confirm in its place.
    pub signature: [u8; SIGNATURE_BYTES],
}

impl WatchKeys {
    /// The frame of the holder of `key`.
    pub fn signed(key: &PrivateKey, (version, id): (u64, [u8; 8])) -> Self {
        let signature = key.sign(LABEL, &[&version.to_be_bytes(), &id]);
        Self { holder: key.public(), version, id, signature }
    }

    /// Whether its holder has signed it.
    pub fn is_authentic(&self) -> bool {
        self.holder.verify(LABEL, &[&self.version.to_be_bytes(), &self.id], &self.signature)
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        self.holder.put(out);
        out.put_u64(self.version);
        out.put_slice(&self.id);
        out.put_slice(&self.signature);
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (holder, version) = (Field::read(reader)?, reader.u64()?);
        Ok(Self { holder, version, id: reader.array()?, signature: reader.array()? })
    }
}

/// The keys of a principal in one roster, encrypted for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys(pub Bytes);

impl Keys {
    pub(super) fn put(&self, out: &mut BytesMut) {
        self.0.put(out);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Field::read(reader).map(Self)
    }
}
