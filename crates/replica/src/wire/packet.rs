//! Packets between nodes. Each one contains its whole path, so relays do not make routing
//! decisions.
//!
//! ```text
//!  0        4        5          6        7          8            12                16
//!  | len u32 | ver u8 | class u8 | hop u8 | nodes u8 | origin u32 | destination u32 | number u32 |
//!  20
//!  | node u16 x nodes | body |
//! ```
//! `len` counts the bytes after it. `hop` is the position in the path of the node that sends the
//! packet over this link. `origin`, `destination` and `number` identify the peer session.
//!
//! Not here: the choice of paths, queues and sockets. Why it works like this:
//! docs/decisions/0008-node-to-node-packets.md.

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_codec::{DecodeError, Reader, encoded_as};

use swarmmq_protocol::{
    error::Code,
    id::NodeId,
    limits::{HOPS_MAX, PACKET_BYTES_MAX},
    split_mix,
};

/// Version of the layout that this code implements. Version 1 had no peer sessions.
pub const PACKET_VERSION: u8 = 1;
/// Bytes of the length prefix.
pub const LENGTH_BYTES: usize = 4;
/// Bytes of version, class, hop, number of nodes and peer session.
const FIXED_BYTES: usize = 16;
/// Largest value of the length prefix, for the longest path and the largest body.
const LENGTH_MAX: usize = FIXED_BYTES + 2 * (HOPS_MAX + 1) + PACKET_BYTES_MAX;
/// A received packet of at least this size has a buffer of its own, which its parts may keep.
pub const OWN_BUFFER_BYTES: usize = 16 << 10;

const _: () = assert!(LENGTH_MAX <= u32::MAX as usize);

macro_rules! classes {
    ($($(#[$doc:meta])* $name:ident = $number:literal;)*) => {
        /// Purpose of a packet, which is also its priority: lower classes are sent first. Numbers
        /// are never reused.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum Class { $($(#[$doc])* $name = $number,)* }

        encoded_as!(Class, u8, |class| class.to_u8(), Self::from_u8);

impl Class {
            /// Every class, the highest priority first.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Number on the wire.
            pub const fn to_u8(self) -> u8 {
                self as u8
            }

            /// Class for a number on the wire. `None`: unknown number.
            pub const fn from_u8(number: u8) -> Option<Self> {
                match number { $($number => Some(Self::$name),)* _ => None }
            }
        }
    };
}

classes! {
    /// Heartbeats of leaders. Late ones cause elections.
    Heartbeat = 0;
    /// Log entries and votes.
    Consensus = 1;
    /// Settlements of consumers. They free space and credit.
    Settlement = 2;
    /// Messages for consumers.
    Delivery = 3;
    /// New messages. They wait behind the messages that are already stored.
    Publish = 4;
    /// Snapshots and everything else that is not urgent.
    Bulk = 5;
}

/// Identifies a peer session.
///
/// During a session, two processes receive everything that the other one sends, in order within a
/// class. The session ends when something may have been lost or reordered, because a link broke or
/// the path changed. Both then start the next session, and late packets of earlier ones are
/// recognised by this id and dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionId {
    /// Process of the origin; see [`process_tag`].
    pub origin: u32,
    /// Process of the destination.
    pub destination: u32,
    /// Increases with every session of these two processes, from 1; the highest one is current. 0:
    /// no session, for neighbours that measure their link.
    pub number: u32,
}

/// Short id of a node's process, computed from the incarnation of its disk and its boot.
///
/// Two processes have the same id with a probability of 1 in 2^32. Late packets of the earlier
/// process could then be accepted for the later one.
pub fn process_tag(incarnation: u64, boot: u64) -> u32 {
    split_mix::finalize(incarnation ^ boot.rotate_left(32) ^ split_mix::GAMMA) as u32
}

/// One packet between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// Purpose and priority.
    pub class: Class,
    /// Every node on the path, from the origin to the destination. No node occurs twice; 2 to
    /// [`HOPS_MAX`] + 1 nodes.
    pub path: Vec<NodeId>,
    /// Index in `path` of the node that has the packet now.
    pub hop: u8,
    /// Peer session that the packet belongs to.
    pub session: SessionId,
    /// Payload; at most [`PACKET_BYTES_MAX`] bytes.
    pub body: Bytes,
}

/// What a node has to do with a received packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Arrived {
    /// This node is the destination.
    Here(Packet),
    /// This node relays the packet without changes.
    Onward {
        /// Next node on the path.
        next: NodeId,
        /// Packet to relay.
        packet: Packet,
    },
}

/// Reason why bytes are not a valid packet, or why a packet is not for this node. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PacketError {
    /// The bytes cannot be decoded. Blame: the neighbour, or a different version.
    #[error("malformed packet: {0}")]
    Malformed(DecodeError),
    /// The path contains a node twice. Blame: the origin.
    #[error("a packet whose path has a node twice")]
    Loop,
    /// This node is not the next one on the path. Blame: the neighbour.
    #[error("a packet whose path does not lead to this node next")]
    NotForMe,
    /// This node is the next one on the path, but another node had to send the packet. Blame: the
    /// neighbour.
    #[error("a packet from node {} that node {} had to send", .from.0, .named.0)]
    WrongNeighbour {
        /// Node that had to send it.
        named: NodeId,
        /// Node that sent it.
        from: NodeId,
    },
    /// The path has more than [`HOPS_MAX`] links. Blame: the origin.
    #[error("a packet whose path has more than {HOPS_MAX} links")]
    TooLong,
    /// The packet exceeds the size limit. Nothing was allocated for it. Blame: the neighbour.
    #[error("a packet of more than {PACKET_BYTES_MAX} bytes")]
    TooLarge,
}

impl PacketError {
    /// Error code that is sent to the peer.
    pub fn code(&self) -> Code {
        match self {
            Self::TooLarge => Code::TooLarge,
            _ => Code::Malformed,
        }
    }
}

impl From<DecodeError> for PacketError {
    fn from(error: DecodeError) -> Self {
        Self::Malformed(error)
    }
}

/// Checks the rules for a path. Sender and receiver both call this.
fn check_path(path: &[NodeId]) -> Result<(), PacketError> {
    if path.len() < 2 {
        return Err(DecodeError::Invalid("path").into());
    }
    if path.len() > HOPS_MAX + 1 {
        return Err(PacketError::TooLong);
    }
    if path.contains(&NodeId(0)) {
        return Err(DecodeError::Invalid("node").into());
    }
    let twice = path.iter().enumerate().any(|(place, node)| path[..place].contains(node));
    if twice { Err(PacketError::Loop) } else { Ok(()) }
}

impl Packet {
    /// Packet for a neighbour: the path is the direct link. `from` and `to` differ.
    #[inline]
    pub fn direct(class: Class, from: NodeId, to: NodeId, body: Bytes) -> Self {
        debug_assert!(from != to, "a packet from node {} to itself", from.0);
        Self { class, path: vec![from, to], hop: 0, session: SessionId::default(), body }
    }

    /// Packet that follows `path` from its first node to its last.
    pub fn along(class: Class, path: Vec<NodeId>, body: Bytes) -> Result<Self, PacketError> {
        check_path(&path)?;
        if body.len() > PACKET_BYTES_MAX {
            return Err(PacketError::TooLarge);
        }
        Ok(Self { class, path, hop: 0, session: SessionId::default(), body })
    }

    /// Assigns the packet to a peer session.
    pub fn within(mut self, session: SessionId) -> Self {
        self.session = session;
        self
    }

    /// Whether the packet belongs to no peer session, because two neighbours measure their link.
    #[inline]
    pub fn is_between_neighbours(&self) -> bool {
        self.session.number == 0 && self.path.len() == 2
    }

    /// First node of the path.
    #[inline]
    pub fn origin(&self) -> NodeId {
        *self.path.first().expect("a path has at least two nodes")
    }

    /// Last node of the path.
    #[inline]
    pub fn destination(&self) -> NodeId {
        *self.path.last().expect("a path has at least two nodes")
    }

    /// Appends the whole packet, length included, as the node at `hop` sends it. Cost: one copy of
    /// the body.
    ///
    /// The destination must not call this, because the path has no further link.
    pub fn encode(&self, out: &mut BytesMut) {
        out.reserve(LENGTH_BYTES + FIXED_BYTES + 2 * self.path.len() + self.body.len());
        self.encode_head(out);
        out.put_slice(&self.body);
    }

    /// Appends the part of the packet before the body.
    pub fn encode_head(&self, out: &mut BytesMut) {
        debug_assert_eq!(check_path(&self.path), Ok(()), "path {:?}", self.path);
        debug_assert!(usize::from(self.hop) + 1 < self.path.len(), "sent on from its destination");
        debug_assert!(self.body.len() <= PACKET_BYTES_MAX, "a packet of {} bytes", self.body.len());
        let length = FIXED_BYTES + 2 * self.path.len() + self.body.len();
        out.put_u32(length as u32);
        out.put_u8(PACKET_VERSION);
        out.put_u8(self.class.to_u8());
        out.put_u8(self.hop);
        out.put_u8(self.path.len() as u8);
        out.put_u32(self.session.origin);
        out.put_u32(self.session.destination);
        out.put_u32(self.session.number);
        self.path.iter().for_each(|node| out.put_u16(node.0));
    }

    /// Decodes a packet after its length, without copying the body.
    pub fn decode(body: Bytes) -> Result<Self, PacketError> {
        let mut reader = Reader::new(body);
        if reader.u8()? != PACKET_VERSION {
            return Err(DecodeError::Invalid("packet version").into());
        }
        let class = Class::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("class"))?;
        let hop = reader.u8()?;
        let nodes = usize::from(reader.u8()?);
        if nodes > HOPS_MAX + 1 {
            return Err(PacketError::TooLong);
        }
        let session =
            SessionId { origin: reader.u32()?, destination: reader.u32()?, number: reader.u32()? };
        let mut path = Vec::with_capacity(nodes);
        for _ in 0..nodes {
            path.push(NodeId(reader.u16()?));
        }
        check_path(&path)?;
        if usize::from(hop) + 1 >= nodes {
            return Err(DecodeError::Invalid("hop").into());
        }
        if reader.remaining() > PACKET_BYTES_MAX {
            return Err(PacketError::TooLarge);
        }
        Ok(Self { class, path, hop, session, body: reader.rest() })
    }

    /// Decides what node `me` does with a packet from its neighbour `from`, and advances `hop`.
    ///
    /// On the path, `from` must be the current node and `me` the next one.
    pub fn arrive(mut self, me: NodeId, from: NodeId) -> Result<Arrived, PacketError> {
        let held = usize::from(self.hop);
        let (Some(named), Some(next)) = (self.path.get(held), self.path.get(held + 1)) else {
            return Err(PacketError::NotForMe);
        };
        if *next != me {
            return Err(PacketError::NotForMe);
        }
        if *named != from {
            return Err(PacketError::WrongNeighbour { named: *named, from });
        }
        self.hop += 1;
        Ok(match self.path.get(held + 2) {
            Some(next) => Arrived::Onward { next: *next, packet: self },
            None => Arrived::Here(self),
        })
    }
}

/// Splits a stream of bytes into packets. The other end of the link is already authenticated.
#[derive(Debug, Default)]
pub struct PacketReader {
    buffer: BytesMut,
}

impl PacketReader {
    /// Reader for a new link.
    pub fn new() -> Self {
        Self::default()
    }

    /// Buffer that the caller appends received bytes to, starting with those that the handshake
    /// left over.
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Takes the next whole packet without copying its body. `None`: more bytes are needed. After
    /// an error the link must be closed.
    #[allow(
        clippy::should_implement_trait,
        reason = "an iterator would be over after the first `None`"
    )]
    pub fn next(&mut self) -> Result<Option<Packet>, PacketError> {
        let Some(length) = self.length() else { return Ok(None) };
        if length > LENGTH_MAX {
            return Err(PacketError::TooLarge);
        }
        if self.buffer.len() < LENGTH_BYTES + length {
            return Ok(None);
        }
        let mut packet = self.buffer.split_to(LENGTH_BYTES + length);
        bytes::Buf::advance(&mut packet, LENGTH_BYTES);
        Packet::decode(packet.freeze()).map(Some)
    }

    fn length(&self) -> Option<usize> {
        let head = self.buffer.get(..LENGTH_BYTES)?;
        Some(u32::from_be_bytes(head.try_into().expect("4 bytes")) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(nodes: &[u16]) -> Vec<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    fn along(nodes: &[u16]) -> Packet {
        Packet::along(Class::Publish, path(nodes), Bytes::from_static(b"body"))
            .expect("a good path")
    }

    fn encoded(packet: &Packet) -> BytesMut {
        let mut out = BytesMut::new();
        packet.encode(&mut out);
        out
    }

    fn received(bytes: &[u8]) -> Result<Option<Packet>, PacketError> {
        let mut reader = PacketReader::new();
        reader.buffer().extend_from_slice(bytes);
        reader.next()
    }

    fn hopped(mut packet: Packet, hop: u8) -> Packet {
        packet.hop = hop;
        packet
    }

    #[test]
    fn classes_keep_their_numbers_and_lower_ones_have_priority() {
        for (number, class) in Class::ALL.iter().enumerate() {
            assert_eq!(usize::from(class.to_u8()), number);
            assert_eq!(Class::from_u8(class.to_u8()), Some(*class));
        }
        assert_eq!(Class::from_u8(6), None);
        assert!(Class::Heartbeat < Class::Consensus && Class::Publish < Class::Bulk);
    }

    #[test]
    fn the_encoding_matches_the_documented_layout() {
        let bytes = encoded(&hopped(along(&[1, 0x0203, 9]), 1));
        let drawn =
            [&[0, 0, 0, 26, 1, 4, 1, 3], &[0; 12][..], &[0, 1, 2, 3, 0, 9], &b"body"[..]].concat();
        assert_eq!(bytes, drawn);
        let session = SessionId { origin: 0x0102_0304, destination: 5, number: 0x0607_0809 };
        let bytes = encoded(&along(&[1, 2]).within(session));
        assert_eq!(&bytes[8..20], [1, 2, 3, 4, 0, 0, 0, 5, 6, 7, 8, 9]);
        assert_eq!(received(&bytes).unwrap().unwrap().session, session);
    }

    #[test]
    fn every_packet_survives_a_round_trip_without_copying_its_body() {
        for class in Class::ALL {
            for nodes in 2..=HOPS_MAX as u16 + 1 {
                let nodes: Vec<u16> = (1..=nodes).collect();
                let packet =
                    Packet::along(*class, path(&nodes), Bytes::from_static(b"body")).unwrap();
                assert_eq!(received(&encoded(&packet)), Ok(Some(packet)));
            }
        }
        let bytes = encoded(&along(&[1, 2])).freeze();
        let packet = Packet::decode(bytes.slice(LENGTH_BYTES..)).unwrap();
        assert_eq!(packet.body.as_ptr(), bytes[bytes.len() - 4..].as_ptr());
    }

    #[test]
    fn a_packet_is_relayed_along_its_path_to_the_destination() {
        let sent = along(&[5, 3, 8]);
        assert_eq!((sent.origin(), sent.destination()), (NodeId(5), NodeId(8)));
        let Ok(Arrived::Onward { next, packet }) = sent.arrive(NodeId(3), NodeId(5)) else {
            panic!()
        };
        assert_eq!((next, packet.hop), (NodeId(8), 1));
        let packet = received(&encoded(&packet)).unwrap().unwrap();
        let Ok(Arrived::Here(packet)) = packet.arrive(NodeId(8), NodeId(3)) else { panic!() };
        assert_eq!(packet, hopped(along(&[5, 3, 8]), 2));
        // The packet has reached its destination, so no other node may accept it.
        assert_eq!(packet.arrive(NodeId(5), NodeId(8)), Err(PacketError::NotForMe));
    }

    #[test]
    fn a_packet_at_the_wrong_node_or_from_the_wrong_neighbour_is_refused() {
        let packet = along(&[5, 3, 8]);
        assert_eq!(packet.clone().arrive(NodeId(8), NodeId(5)), Err(PacketError::NotForMe));
        assert_eq!(packet.clone().arrive(NodeId(5), NodeId(5)), Err(PacketError::NotForMe));
        let named = NodeId(5);
        let wrong = PacketError::WrongNeighbour { named, from: NodeId(8) };
        assert_eq!(packet.arrive(NodeId(3), NodeId(8)), Err(wrong));
        assert_eq!(
            hopped(along(&[5, 3]), 255).arrive(NodeId(3), NodeId(5)),
            Err(PacketError::NotForMe)
        );
    }

    #[test]
    fn invalid_paths_are_refused_by_sender_and_receiver() {
        let nine: Vec<u16> = (1..=9).collect();
        let invalid = |field| PacketError::Malformed(DecodeError::Invalid(field));
        for (nodes, why) in [
            (&[][..], invalid("path")),
            (&[1], invalid("path")),
            (&[1, 0], invalid("node")),
            (&[1, 2, 1], PacketError::Loop),
            (&[4, 4], PacketError::Loop),
            (&nine, PacketError::TooLong),
        ] {
            let made = Packet::along(Class::Bulk, path(nodes), Bytes::new());
            assert_eq!(made, Err(why.clone()), "{nodes:?}");
            let mut bytes = vec![PACKET_VERSION, 5, 0, nodes.len() as u8];
            bytes.extend([0; 12]);
            nodes.iter().for_each(|node| bytes.extend(node.to_be_bytes()));
            assert_eq!(Packet::decode(bytes.into()), Err(why), "{nodes:?}");
        }
    }

    #[test]
    fn unknown_versions_classes_and_hops_are_refused() {
        let good = encoded(&along(&[1, 2]));
        for (place, value, field) in [(4, 2, "packet version"), (5, 6, "class"), (6, 1, "hop")] {
            let mut bytes = good.clone();
            bytes[place] = value;
            assert_eq!(received(&bytes), Err(PacketError::Malformed(DecodeError::Invalid(field))));
        }
    }

    #[test]
    fn a_truncated_header_is_an_error_and_a_truncated_stream_waits() {
        let good = encoded(&along(&[1, 2, 3])).freeze();
        let header = FIXED_BYTES + 6;
        for length in 0..header {
            let cut = good.slice(LENGTH_BYTES..LENGTH_BYTES + length);
            assert_eq!(
                Packet::decode(cut),
                Err(PacketError::Malformed(DecodeError::Truncated)),
                "{length}"
            );
        }
        let mut reader = PacketReader::new();
        for byte in &good[..good.len() - 1] {
            reader.buffer().put_u8(*byte);
            assert_eq!(reader.next(), Ok(None));
        }
        reader.buffer().put_slice(&[good[good.len() - 1], 0, 0]);
        assert_eq!(reader.next(), Ok(Some(along(&[1, 2, 3]))));
        assert_eq!(reader.next(), Ok(None));
        assert_eq!(reader.buffer().len(), 2, "the next packet's beginning stays");
    }

    #[test]
    fn a_length_above_the_limit_is_refused_before_anything_is_allocated() {
        let mut reader = PacketReader::new();
        reader.buffer().put_u32(LENGTH_MAX as u32 + 1);
        assert_eq!(reader.next(), Err(PacketError::TooLarge));
        let mut reader = PacketReader::new();
        reader.buffer().put_u32(LENGTH_MAX as u32);
        assert_eq!(reader.next(), Ok(None));
        assert!(reader.buffer().capacity() < 1024);
    }

    #[test]
    fn a_body_of_the_maximum_size_is_accepted_and_a_larger_one_refused() {
        let body = Bytes::from(vec![7; PACKET_BYTES_MAX + 1]);
        let large = Packet::along(Class::Bulk, path(&[1, 2]), body.slice(1..)).unwrap();
        let bytes = encoded(&large);
        assert_eq!(received(&bytes), Ok(Some(large)));
        assert_eq!(Packet::along(Class::Bulk, path(&[1, 2]), body), Err(PacketError::TooLarge));
        let header = LENGTH_BYTES + FIXED_BYTES + 4;
        let larger = [&bytes[LENGTH_BYTES..header], &[7], &bytes[header..]].concat();
        assert_eq!(Packet::decode(larger.into()), Err(PacketError::TooLarge));
    }

    #[test]
    fn processes_of_all_incarnations_and_boots_have_different_tags() {
        let names: std::collections::BTreeSet<u32> =
            (0..64).flat_map(|disk| (0..64).map(move |boot| process_tag(disk, boot))).collect();
        assert_eq!(names.len(), 64 * 64);
    }

    #[test]
    fn error_messages_name_the_nodes_involved() {
        let error = PacketError::WrongNeighbour { named: NodeId(5), from: NodeId(8) };
        assert_eq!(error.to_string(), "a packet from node 8 that node 5 had to send");
        assert_eq!(PacketError::TooLarge.code(), Code::TooLarge);
        assert_eq!(PacketError::Loop.code(), Code::Malformed);
    }
}
