//! Plans of a forced recovery, and what a node says about itself before one.

use bytes::{BufMut, BytesMut};
use swarmmq_protocol::{
    codec::{DecodeError, Reader, put_name},
    frame::Availability,
    id::{NodeId, ShardId, Term},
    time::WallTime,
};

use crate::status::read_nodes;

/// What is left of a shard that has lost its majority for good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRecovery {
    /// Number of the shard.
    pub shard: ShardId,
    /// Node that the shard is restored on. It has the best copy; without any copy it starts with an
    /// empty shard.
    pub node: NodeId,
    /// Index and term of the last entry in that copy. Index 0: no copy is left.
    pub last: (u64, Term),
    /// Time of the last write to that copy.
    pub written_at: WallTime,
    /// Number of messages in that copy.
    pub messages: u64,
    /// Entries that the lost leader had announced and that no copy contains. 0: none are known.
    pub missing: u64,
    /// Whether the copy contains every acknowledged entry.
    pub is_complete: bool,
    /// Lost nodes that were voters of the shard.
    pub lost: Vec<u16>,
}

impl ShardRecovery {
    /// Result for a shard without any copy: `node` starts with an empty shard.
    pub fn none(shard: ShardId, node: NodeId) -> Self {
        let (last, written_at, lost) = ((0, Term(0)), WallTime(0), Vec::new());
        Self { shard, node, last, written_at, messages: 0, missing: 0, is_complete: false, lost }
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u32(self.shard.0);
        out.put_u16(self.node.0);
        for number in [self.last.0, self.last.1.0, self.written_at.0, self.messages, self.missing] {
            out.put_u64(number);
        }
        out.put_u8(self.is_complete.into());
        out.put_u8(self.lost.len() as u8);
        self.lost.iter().for_each(|node| out.put_u16(*node));
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            shard: ShardId(reader.u32()?),
            node: NodeId(reader.u16()?),
            last: (reader.u64()?, Term(reader.u64()?)),
            written_at: WallTime(reader.u64()?),
            messages: reader.u64()?,
            missing: reader.u64()?,
            is_complete: reader.flag("is complete")?,
            lost: read_nodes(reader)?,
        })
    }
}

/// A member of the cluster, and where it can be dialled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberAddress {
    /// Number of the node.
    pub node: NodeId,
    /// Incarnation of its disk.
    pub incarnation: u64,
    /// Address for clients. Empty: it takes none.
    pub client: String,
    /// Address for other nodes.
    pub peer: String,
}

/// What a node says about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Number of the node.
    pub node: NodeId,
    /// Incarnation of its disk.
    pub incarnation: u64,
    /// What it cannot serve.
    pub availability: Availability,
    /// Members as far as it knows. Empty: it has not received the cluster's metadata.
    pub members: Vec<MemberAddress>,
}

impl NodeIdentity {
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u16(self.node.0);
        out.put_u64(self.incarnation);
        self.availability.put(out);
        out.put_u16(self.members.len() as u16);
        for member in &self.members {
            out.put_u16(member.node.0);
            out.put_u64(member.incarnation);
            put_name(out, &member.client);
            put_name(out, &member.peer);
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (node, incarnation) = (NodeId(reader.u16()?), reader.u64()?);
        let availability = Availability::read(reader)?;
        let count = usize::from(reader.u16()?);
        let members = reader.list(count, 12, "members", |reader| {
            Ok(MemberAddress {
                node: NodeId(reader.u16()?),
                incarnation: reader.u64()?,
                client: reader.name("client")?,
                peer: reader.name("peer")?,
            })
        })?;
        Ok(Self { node, incarnation, availability, members })
    }
}

pub(crate) fn put_nodes(out: &mut BytesMut, nodes: &[NodeId]) {
    out.put_u8(nodes.len() as u8);
    nodes.iter().for_each(|node| out.put_u16(node.0));
}

pub(crate) fn put_recover(
    out: &mut BytesMut,
    lost: &[NodeId],
    shard: ShardId,
    on: NodeId,
    last: (u64, Term),
) {
    out.put_u8(54);
    put_nodes(out, lost);
    out.put_u32(shard.0);
    out.put_u16(on.0);
    [last.0, last.1.0].into_iter().for_each(|number| out.put_u64(number));
}

pub(crate) fn read_lost(reader: &mut Reader) -> Result<Vec<NodeId>, DecodeError> {
    Ok(read_nodes(reader)?.into_iter().map(NodeId).collect())
}
