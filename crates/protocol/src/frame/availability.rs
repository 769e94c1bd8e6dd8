//! The frame in which a node says what it cannot serve, so that clients look for one that can.

use bytes::{BufMut, BytesMut};

use crate::{
    codec::{DecodeError, Reader, put_text},
    generation::{self, Generation},
    id::ShardId,
    limits::SHARDS_MAX,
};

/// What a node cannot serve. The default: it serves everything, and knows of no forced recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Availability {
    /// The node serves nothing: a forced recovery has expelled it, or two are in conflict.
    pub is_fenced: bool,
    /// Shards of which it reaches no majority of the replicas. [`ShardId::CLUSTER`] can be one.
    pub without_quorum: Vec<ShardId>,
    /// The cause as text for people. Empty if it serves everything.
    pub reason: String,
    /// Generations that the client is to carry to other nodes.
    pub generations: Vec<Generation>,
}

impl Availability {
    /// Whether the node can serve requests that need `shard`.
    pub fn serves(&self, shard: ShardId) -> bool {
        !self.is_fenced && !self.without_quorum.contains(&shard)
    }

    /// Whether the node can serve every request.
    pub fn is_complete(&self) -> bool {
        !self.is_fenced && self.without_quorum.is_empty()
    }

    /// Appends the encoded value.
    pub fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.is_fenced.into());
        out.put_u16(self.without_quorum.len() as u16);
        self.without_quorum.iter().for_each(|shard| out.put_u32(shard.0));
        put_text(out, &self.reason);
        generation::put_all(out, &self.generations);
    }

    /// Decodes the value.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let is_fenced = reader.flag("fenced")?;
        let count = reader.u16()?;
        if u32::from(count) > SHARDS_MAX + 1 {
            return Err(DecodeError::TooLarge("shards"));
        }
        Ok(Self {
            is_fenced,
            without_quorum: reader
                .list(count.into(), 4, "shards", |reader| reader.u32().map(ShardId))?,
            reason: reader.text("reason")?,
            generations: generation::read_all(reader)?,
        })
    }
}
