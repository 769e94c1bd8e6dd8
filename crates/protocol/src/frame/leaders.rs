//! The frame that lists the leaders of all shards and their client addresses. It is only a hint:
//! every node accepts every frame.

use core::net::{IpAddr, Ipv6Addr};

use bytes::{BufMut, Bytes, BytesMut};

use crate::{
    codec::{DecodeError, Reader, put_name},
    extension,
    id::{NodeId, Zone},
    limits::NODES_MAX,
    policy::Policy,
};

/// Leaders of all shards, as far as the node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leaders {
    /// Nodes that accept clients, with their client addresses.
    pub nodes: Vec<(NodeId, String)>,
    /// Leader of each data shard, by shard number. `None`: unknown.
    pub shards: Vec<Option<NodeId>>,
    /// Policy for choosing a shard where any shard may take the message. An unknown policy of a
    /// later version counts as the default.
    pub policy: Policy,
    /// Present IP addresses of nodes whose client address is a name. A DNS cache may still have an
    /// earlier one.
    pub ips: Vec<(NodeId, IpAddr)>,
    /// Zones of those of `nodes` that have one. They travel in an extension: see
    /// [`Leaders::read_extensions`].
    pub zones: Vec<(NodeId, Zone)>,
}

const ZONES_EXTENSION: u8 = 1;

/// Appends the IP addresses of nodes, at most [`NODES_MAX`]. IPv4 is written in its IPv6 form.
pub fn put_node_ips(out: &mut BytesMut, ips: &[(NodeId, IpAddr)]) {
    let ips = &ips[..ips.len().min(NODES_MAX)];
    out.put_u16(ips.len() as u16);
    for (node, ip) in ips {
        out.put_u16(node.0);
        out.put_u128(match ip {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
            IpAddr::V6(ip) => ip.to_bits(),
        });
    }
}

/// Reads what [`put_node_ips`] wrote.
///
/// # Errors
///
/// The list is cut off, or has more than [`NODES_MAX`] entries.
pub fn read_node_ips(reader: &mut Reader) -> Result<Vec<(NodeId, IpAddr)>, DecodeError> {
    let count = usize::from(reader.u16()?);
    if count > NODES_MAX {
        return Err(DecodeError::TooLarge("ips"));
    }
    reader.list(count, 18, "ips", |reader| {
        Ok((NodeId(reader.u16()?), Ipv6Addr::from_bits(reader.u128()?).to_canonical()))
    })
}

impl Leaders {
    /// Adds what the extensions of its frame say.
    ///
    /// # Errors
    ///
    /// The list of zones is malformed, or has more than [`NODES_MAX`] entries.
    pub fn read_extensions(&mut self, extensions: &[u8]) -> Result<(), DecodeError> {
        let [Some(zones)] = extension::read(extensions, [ZONES_EXTENSION])? else { return Ok(()) };
        let mut reader = Reader::new(Bytes::copy_from_slice(zones));
        let count = usize::from(reader.u16()?);
        if count > NODES_MAX {
            return Err(DecodeError::TooLarge("zones"));
        }
        self.zones = reader.list(count, 4, "zones", |reader| {
            let (node, name) = (NodeId(reader.u16()?), reader.name("zone")?);
            Ok((node, Zone::parse(&name).ok_or(DecodeError::Invalid("zone"))?))
        })?;
        reader.end()
    }

    pub(super) fn put_zones(&self, out: &mut BytesMut) {
        if self.zones.is_empty() {
            return;
        }
        let (zones, mut value) = (&self.zones[..self.zones.len().min(NODES_MAX)], BytesMut::new());
        value.put_u16(zones.len() as u16);
        for (node, zone) in zones {
            value.put_u16(node.0);
            put_name(&mut value, zone.as_str());
        }
        extension::put(out, ZONES_EXTENSION, &value);
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        let nodes = &self.nodes[..self.nodes.len().min(NODES_MAX)];
        out.put_u16(nodes.len() as u16);
        for (node, client) in nodes {
            out.put_u16(node.0);
            put_name(out, client);
        }
        out.put_u32(self.shards.len() as u32);
        self.shards.iter().for_each(|leader| out.put_u16(leader.map_or(0, |node| node.0)));
        out.put_u8(self.policy.number());
        put_node_ips(out, &self.ips);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = usize::from(reader.u16()?);
        if count > NODES_MAX {
            return Err(DecodeError::TooLarge("nodes"));
        }
        let nodes = reader.list(count, 3, "nodes", |reader| {
            Ok((NodeId(reader.u16()?), reader.name("client")?))
        })?;
        let count = reader.u32()? as usize;
        let shards = reader.list(count, 2, "shards", |reader| {
            Ok(Some(NodeId(reader.u16()?)).filter(|node| node.0 > 0))
        })?;
        let policy = Policy::from_number(reader.u8()?).unwrap_or_default();
        let ips = read_node_ips(reader)?;
        Ok(Self { nodes, shards, policy, ips, zones: Vec::new() })
    }
}
