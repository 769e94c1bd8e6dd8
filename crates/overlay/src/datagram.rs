//! Datagrams between nodes: a clear header, a body, and a MAC that only the two nodes can compute.
//!
//! ```text
//!  0        4        5         6             10           12               14
//!  | "SWMG" | ver u8 | kind u8 | cluster u32 | origin u16 | destination u16 | incarnation u64 |
//!  22         30                   38            46            54     len - 16
//!  | boot u64 | to incarnation u64 | to boot u64 | counter u64 | body | mac [16] |
//! ```
//! `incarnation` and `boot` identify the sender's process. `to incarnation` and `to boot` identify
//! the receiver's process as the sender knows it; boot 0 means unknown. `counter` increases with
//! every datagram from one process to one node.
//!
//! The MAC covers everything before it. Until it is verified, a node reads only what it needs to
//! find the key. It never responds to an invalid datagram.
//!
//! Not here: sockets, and the choice of receivers and contents. Why it works like this:
//! docs/decisions/0010-gossip-and-node-keys.md.

use bytes::{BufMut, Bytes, BytesMut};
use swarmmq_protocol::{
    codec::{DecodeError, Reader},
    id::{ClusterId, NodeId},
    limits::{DATAGRAM_BYTES_MAX, DATAGRAM_DOCUMENT_BYTES_MAX},
    mac::{DualKey, MacKey, sha256},
};

/// First bytes of every datagram.
pub const DATAGRAM_MAGIC: [u8; 4] = *b"SWMG";
/// Version of the layout that this code implements.
pub const DATAGRAM_VERSION: u8 = 1;
/// Kind of gossip datagrams. Numbers are never reused.
pub const KIND_GOSSIP: u8 = 1;
/// Bytes of the header.
pub const DATAGRAM_HEADER_BYTES: usize = 54;
/// Bytes of the MAC: half of HMAC-SHA256. A forged one is valid with a probability of 1 in 2^128,
/// and the key stays secret.
pub const DATAGRAM_MAC_BYTES: usize = 16;
/// Largest body, in bytes.
pub const DATAGRAM_BODY_BYTES_MAX: usize =
    DATAGRAM_BYTES_MAX - DATAGRAM_HEADER_BYTES - DATAGRAM_MAC_BYTES;
/// Bytes of one entry of a gossip digest.
pub const ENTRY_BYTES: usize = 42;
/// Bytes of a gossip body without entries, wishes and documents: echo, delay, loss and four counts.
pub const GOSSIP_FIXED_BYTES: usize = 18;
/// Bytes that a document needs in addition to its own: its length.
pub const DOCUMENT_FRAMING_BYTES: usize = 2;
/// Number of latest counters for which replays are detected.
const WINDOW: u64 = 128;

const _: () = assert!(
    GOSSIP_FIXED_BYTES + 2 * ENTRY_BYTES + DOCUMENT_FRAMING_BYTES + DATAGRAM_DOCUMENT_BYTES_MAX
        <= DATAGRAM_BODY_BYTES_MAX
);

/// Identifies a process of a node: incarnation of its disk and boot. Later ones are greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProcessId {
    /// Incarnation of the node's disk.
    pub incarnation: u64,
    /// Number of the process start, from 1. 0: unknown.
    pub boot: u64,
}

/// Authenticated header of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Type of the body.
    pub kind: u8,
    /// Node that sends the datagram.
    pub origin: NodeId,
    /// Node that receives the datagram.
    pub destination: NodeId,
    /// Process of the sender.
    pub process: ProcessId,
    /// Process of the receiver as the sender knows it. Boot 0: unknown.
    pub to: ProcessId,
    /// Increases with every datagram from this process to this node; from 1.
    pub counter: u64,
}

/// Reason why a datagram was dropped. Nothing changed, and the sender gets no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DatagramError {
    /// Too short for header and MAC, or above the size limit. Blame: the sender.
    #[error("a datagram of {0} bytes")]
    Size(usize),
    /// Wrong first bytes: another program sends to this port. Blame: the sender.
    #[error("no datagram of a node")]
    Magic,
    /// A version that this code does not support. Blame: none, or an upgrade that went too far.
    #[error("a datagram of version {0}, not {DATAGRAM_VERSION}")]
    Version(u8),
    /// The datagram is for another cluster. Blame: the configuration of one of the two.
    #[error("a datagram of another cluster")]
    OtherCluster,
    /// The datagram is for another node. Blame: an address that is now used by a different node.
    #[error("a datagram for node {}", .0.0)]
    NotForMe(NodeId),
    /// The sender is not known to this node, or has no usable key. Often the datagram only came too
    /// early.
    #[error("a datagram from node {}, which is unknown", .0.0)]
    UnknownNode(NodeId),
    /// The MAC is wrong: another key, or altered bytes. Blame: sender or network.
    #[error("a datagram whose MAC is wrong")]
    Forged,
    /// The sender's process has ended or was never registered, or the datagram is for an earlier
    /// process of this node.
    #[error("a datagram from or for another process of a node")]
    OtherProcess,
    /// The datagram was already received, or is too old to tell.
    #[error("a datagram that was already received")]
    Replayed,
    /// The MAC is valid, but the body cannot be decoded. Blame: the sender, or a different version.
    #[error("malformed datagram: {0}")]
    Malformed(DecodeError),
}

impl DatagramError {
    /// Name of every reason, in the order of [`DatagramError::index`].
    pub const REASONS: [&str; 10] = [
        "size",
        "magic",
        "version",
        "other_cluster",
        "not_for_me",
        "unknown_node",
        "forged",
        "other_process",
        "replayed",
        "malformed",
    ];

    /// Index of the reason in [`DatagramError::REASONS`], for counters.
    pub const fn index(&self) -> usize {
        match self {
            Self::Size(_) => 0,
            Self::Magic => 1,
            Self::Version(_) => 2,
            Self::OtherCluster => 3,
            Self::NotForMe(_) => 4,
            Self::UnknownNode(_) => 5,
            Self::Forged => 6,
            Self::OtherProcess => 7,
            Self::Replayed => 8,
            Self::Malformed(_) => 9,
        }
    }
}

impl From<DecodeError> for DatagramError {
    fn from(error: DecodeError) -> Self {
        Self::Malformed(error)
    }
}

/// Four bytes that distinguish clusters on the same network. They prove nothing.
pub fn cluster_tag(cluster: ClusterId) -> u32 {
    let hash = sha256(&[b"swarmmq/datagram/cluster/v1", &cluster.0.to_be_bytes()]);
    u32::from_be_bytes(hash[..4].try_into().expect("4 of 32 bytes"))
}

/// Encodes a datagram with its MAC. Cost: 1 us for 300 bytes.
///
/// * `body`: at most [`DATAGRAM_BODY_BYTES_MAX`] bytes.
pub fn seal(tag: u32, header: &Header, body: &[u8], key: &MacKey) -> Bytes {
    assert!(body.len() <= DATAGRAM_BODY_BYTES_MAX, "a body of {} bytes", body.len());
    let mut out = BytesMut::with_capacity(DATAGRAM_HEADER_BYTES + body.len() + DATAGRAM_MAC_BYTES);
    out.put_slice(&DATAGRAM_MAGIC);
    out.put_u8(DATAGRAM_VERSION);
    out.put_u8(header.kind);
    out.put_u32(tag);
    out.put_u16(header.origin.0);
    out.put_u16(header.destination.0);
    out.put_u64(header.process.incarnation);
    out.put_u64(header.process.boot);
    out.put_u64(header.to.incarnation);
    out.put_u64(header.to.boot);
    out.put_u64(header.counter);
    debug_assert_eq!(out.len(), DATAGRAM_HEADER_BYTES);
    out.put_slice(body);
    let mac = key.sign(&[&out]);
    out.put_slice(&mac[..DATAGRAM_MAC_BYTES]);
    out.freeze()
}

/// A datagram whose MAC is not verified. Only its claimed sender is known, because that selects the
/// key.
#[derive(Debug)]
pub struct Unproven<'a> {
    bytes: &'a [u8],
    origin: NodeId,
}

impl<'a> Unproven<'a> {
    /// Rejects datagrams that cannot be for this node. The cheapest checks come first. Does not
    /// allocate.
    pub fn read(bytes: &'a [u8], tag: u32, me: NodeId) -> Result<Self, DatagramError> {
        if !(DATAGRAM_HEADER_BYTES + DATAGRAM_MAC_BYTES..=DATAGRAM_BYTES_MAX).contains(&bytes.len())
        {
            return Err(DatagramError::Size(bytes.len()));
        }
        let u16_at = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
        if bytes[..4] != DATAGRAM_MAGIC {
            return Err(DatagramError::Magic);
        }
        if bytes[4] != DATAGRAM_VERSION {
            return Err(DatagramError::Version(bytes[4]));
        }
        if bytes[6..10] != tag.to_be_bytes() {
            return Err(DatagramError::OtherCluster);
        }
        let (origin, destination) = (NodeId(u16_at(10)), NodeId(u16_at(12)));
        if destination != me {
            return Err(DatagramError::NotForMe(destination));
        }
        if origin == me || origin == NodeId(0) {
            return Err(DatagramError::UnknownNode(origin));
        }
        Ok(Self { bytes, origin })
    }

    /// Node that the datagram claims to come from.
    pub fn origin(&self) -> NodeId {
        self.origin
    }

    /// Verifies the MAC in constant time and then decodes the header. Cost: 1 us for 300 bytes and
    /// each key.
    pub fn prove(self, keys: &DualKey) -> Result<(Header, &'a [u8]), DatagramError> {
        let (covered, mac) = self.bytes.split_at(self.bytes.len() - DATAGRAM_MAC_BYTES);
        if !keys.all().any(|key| key.verify_start(&[covered], mac)) {
            return Err(DatagramError::Forged);
        }
        let u64_at =
            |at: usize| u64::from_be_bytes(covered[at..at + 8].try_into().expect("eight bytes"));
        let process = |at: usize| ProcessId { incarnation: u64_at(at), boot: u64_at(at + 8) };
        let header = Header {
            kind: covered[5],
            origin: self.origin,
            destination: NodeId(u16::from_be_bytes([covered[12], covered[13]])),
            process: process(14),
            to: process(30),
            counter: u64_at(46),
        };
        if header.kind != KIND_GOSSIP {
            return Err(DecodeError::Invalid("kind").into());
        }
        if header.process.boot == 0 || header.counter == 0 {
            return Err(DecodeError::Invalid("process or counter").into());
        }
        Ok((header, &covered[DATAGRAM_HEADER_BYTES..]))
    }
}

/// Detects replayed datagrams of one sender process. It accepts each counter once, in any order, if
/// it is at most 127 behind the highest one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayWindow {
    highest: u64,
    /// Bit n is set if the counter `highest` - n was received.
    seen: u128,
}

impl ReplayWindow {
    /// Highest counter so far; 0 before the first datagram.
    pub fn highest(&self) -> u64 {
        self.highest
    }

    /// Records `counter`. Returns whether it is new.
    pub fn takes(&mut self, counter: u64) -> bool {
        if counter > self.highest {
            let ahead = counter - self.highest;
            self.seen = if ahead < WINDOW { self.seen << ahead } else { 0 } | 1;
            self.highest = counter;
            return true;
        }
        let behind = self.highest - counter;
        if counter == 0 || behind >= WINDOW || self.seen & (1 << behind) != 0 {
            return false;
        }
        self.seen |= 1 << behind;
        true
    }
}

/// Entry of a gossip digest: what a node knows about another one, in numbers. Higher numbers are
/// newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Node that the entry is about.
    pub node: NodeId,
    /// Latest proven process of that node.
    pub process: ProcessId,
    /// Highest heartbeat counter of that process.
    pub heartbeat: u64,
    /// Version of its latest report; 0: none.
    pub report: u64,
    /// Version of its latest accusations; 0: none.
    pub accusations: u64,
}

/// Body of a gossip datagram.
///
/// ```text
///  | echo u64 | held_us u32 | loss u16 | entries u8 | entry x entries
///  | wishes u8 | node u16 x wishes | reports u8 | { len u16 | bytes } x reports
///  | accusations u8 | { len u16 | bytes } x accusations |
///
///  entry: | node u16 | incarnation u64 | boot u64 | heartbeat u64 | report u64
///         | accusations u64 |
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gossiped {
    /// Highest counter that the sender has received from the receiver; 0: none.
    pub echo: u64,
    /// Time between the arrival of that datagram and the sending of this one, in microseconds.
    pub held_us: u32,
    /// Recent loss of datagrams from the receiver to the sender, in thousandths.
    pub loss_permille: u16,
    /// Digest of what the sender knows. In a large cluster it is only a part.
    pub entries: Vec<Entry>,
    /// Nodes for which the receiver has newer documents that the sender needs.
    pub wishes: Vec<NodeId>,
    /// Reports, each signed by the node that it is about. Not decoded here.
    pub reports: Vec<Bytes>,
    /// Accusations, each signed by its accuser. Not decoded here.
    pub accusations: Vec<Bytes>,
}

impl Gossiped {
    /// Bytes of the encoded body.
    pub fn len(&self) -> usize {
        let documents = self.reports.iter().chain(&self.accusations);
        GOSSIP_FIXED_BYTES
            + ENTRY_BYTES * self.entries.len()
            + 2 * self.wishes.len()
            + documents.map(|document| DOCUMENT_FRAMING_BYTES + document.len()).sum::<usize>()
    }

    /// Whether the body contains no information.
    pub fn is_empty(&self) -> bool {
        self.len() == GOSSIP_FIXED_BYTES && self.echo == 0
    }

    /// Appends the encoded body. Lists have at most 255 items, documents at most
    /// [`DATAGRAM_DOCUMENT_BYTES_MAX`] bytes.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u64(self.echo);
        out.put_u32(self.held_us);
        out.put_u16(self.loss_permille);
        out.put_u8(count(self.entries.len()));
        for entry in &self.entries {
            out.put_u16(entry.node.0);
            out.put_u64(entry.process.incarnation);
            out.put_u64(entry.process.boot);
            out.put_u64(entry.heartbeat);
            out.put_u64(entry.report);
            out.put_u64(entry.accusations);
        }
        out.put_u8(count(self.wishes.len()));
        self.wishes.iter().for_each(|node| out.put_u16(node.0));
        for documents in [&self.reports, &self.accusations] {
            out.put_u8(count(documents.len()));
            for document in documents {
                out.put_u16(u16::try_from(document.len()).expect("documents fit in a datagram"));
                out.put_slice(document);
            }
        }
    }

    /// Decodes a whole body.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let (echo, held_us, loss_permille) = (reader.u64()?, reader.u32()?, reader.u16()?);
        if loss_permille > 1000 {
            return Err(DecodeError::Invalid("loss"));
        }
        let entries = reader.u8()?.into();
        let entries = reader.list(entries, ENTRY_BYTES, "entries", read_entry)?;
        let wishes = reader.u8()?.into();
        let wishes = reader.list(wishes, 2, "wishes", read_node)?;
        let mut documents = [Vec::new(), Vec::new()];
        for list in &mut documents {
            let count = reader.u8()?.into();
            *list = reader.list(count, DOCUMENT_FRAMING_BYTES, "documents", |reader| {
                let length = usize::from(reader.u16()?);
                if length > DATAGRAM_DOCUMENT_BYTES_MAX {
                    return Err(DecodeError::TooLarge("document"));
                }
                reader.take(length)
            })?;
        }
        reader.end()?;
        let [reports, accusations] = documents;
        Ok(Self { echo, held_us, loss_permille, entries, wishes, reports, accusations })
    }
}

fn count(count: usize) -> u8 {
    u8::try_from(count).expect("lists of a datagram have at most 255 items")
}

fn read_node(reader: &mut Reader) -> Result<NodeId, DecodeError> {
    match reader.u16()? {
        0 => Err(DecodeError::Invalid("node")),
        node => Ok(NodeId(node)),
    }
}

fn read_entry(reader: &mut Reader) -> Result<Entry, DecodeError> {
    Ok(Entry {
        node: read_node(reader)?,
        process: ProcessId { incarnation: reader.u64()?, boot: reader.u64()? },
        heartbeat: reader.u64()?,
        report: reader.u64()?,
        accusations: reader.u64()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAG: u32 = 0x0a0b_0c0d;

    fn key() -> MacKey {
        MacKey::new([7; 32])
    }

    fn header() -> Header {
        Header {
            kind: KIND_GOSSIP,
            origin: NodeId(1),
            destination: NodeId(2),
            process: ProcessId { incarnation: 3, boot: 4 },
            to: ProcessId { incarnation: 5, boot: 0 },
            counter: 6,
        }
    }

    fn body() -> Gossiped {
        let entry = |node| Entry {
            node: NodeId(node),
            process: ProcessId { incarnation: 3, boot: 4 },
            heartbeat: 70,
            report: 8,
            accusations: 0,
        };
        Gossiped {
            echo: 9,
            held_us: 10,
            loss_permille: 11,
            entries: vec![entry(1), entry(2)],
            wishes: vec![NodeId(3)],
            reports: vec![Bytes::from_static(b"report")],
            accusations: vec![Bytes::new(), Bytes::from_static(b"a")],
        }
    }

    fn encoded(body: &Gossiped) -> Bytes {
        let mut out = BytesMut::new();
        body.encode(&mut out);
        out.freeze()
    }

    fn opened(bytes: &[u8]) -> Result<(Header, Bytes), DatagramError> {
        let (header, body) = Unproven::read(bytes, TAG, NodeId(2))?.prove(&key().into())?;
        Ok((header, Bytes::copy_from_slice(body)))
    }

    #[test]
    fn a_datagram_survives_a_round_trip() {
        let bytes = seal(TAG, &header(), &encoded(&body()), &key());
        let (read, rest) = opened(&bytes).unwrap();
        assert_eq!(read, header());
        assert_eq!(rest.len(), body().len());
        assert_eq!(Gossiped::decode(rest), Ok(body()));
    }

    #[test]
    fn the_encoding_matches_the_documented_layout() {
        let bytes = seal(TAG, &header(), &[0xee], &key());
        let hex = base16ct::lower::encode_string(&bytes[..55]);
        let expected = "53574d47010" // magic, version, kind
            .to_owned()
            + "10a0b0c0d00010002"
            + "00000000000000030000000000000004"
            + "00000000000000050000000000000000"
            + "0000000000000006ee";
        assert_eq!(hex, expected);
        assert_eq!(bytes[55..], key().sign(&[&bytes[..55]])[..16]);
        let hex = base16ct::lower::encode_string(&encoded(&body()));
        let entry = |node| {
            format!(
                "000{node}0000000000000003000000000000000400000000000000460000000000000008{:016}",
                0
            )
        };
        let expected = format!(
            "00000000000000090000000a000b02{}{}010003010006{}0200000001{}",
            entry(1),
            entry(2),
            "7265706f7274",
            "61"
        );
        assert_eq!(hex, expected);
    }

    #[test]
    fn flipped_bits_and_truncated_datagrams_are_rejected() {
        let bytes = seal(TAG, &header(), &encoded(&body()), &key());
        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut changed = bytes.to_vec();
                changed[at] ^= 1 << bit;
                assert!(opened(&changed).is_err(), "byte {at} bit {bit}");
            }
            assert!(opened(&bytes[..at]).is_err(), "cut at {at}");
        }
        let whole = encoded(&body());
        for at in 0..whole.len() {
            assert!(Gossiped::decode(whole.slice(..at)).is_err(), "cut at {at}");
        }
        let longer = [&whole[..], &[0]].concat();
        assert_eq!(Gossiped::decode(longer.into()), Err(DecodeError::TrailingBytes(1)));
    }

    #[test]
    fn datagrams_for_other_nodes_are_dropped_before_the_mac_check() {
        let bytes = seal(TAG, &header(), &[], &key());
        let read = |bytes: &[u8], tag, me| {
            Unproven::read(bytes, tag, NodeId(me)).map(|read| read.origin())
        };
        assert_eq!(read(&bytes, TAG, 2), Ok(NodeId(1)));
        assert_eq!(read(&bytes[1..], TAG, 2), Err(DatagramError::Size(69)));
        assert_eq!(read(&[0; DATAGRAM_BYTES_MAX + 1], TAG, 2), Err(DatagramError::Size(1201)));
        assert_eq!(read(&bytes, TAG + 1, 2), Err(DatagramError::OtherCluster));
        assert_eq!(read(&bytes, TAG, 3), Err(DatagramError::NotForMe(NodeId(2))));
        assert_eq!(read(&[0; 70], TAG, 2), Err(DatagramError::Magic));
        let mut newer = bytes.to_vec();
        newer[4] = 2;
        assert_eq!(read(&newer, TAG, 2), Err(DatagramError::Version(2)));
        let mirrored = Header { origin: NodeId(2), ..header() };
        assert_eq!(
            read(&seal(TAG, &mirrored, &[], &key()), TAG, 2),
            Err(DatagramError::UnknownNode(NodeId(2)))
        );
    }

    #[test]
    fn a_datagram_with_a_wrong_key_is_refused_whatever_it_contains() {
        let bytes = seal(TAG, &header(), &encoded(&body()), &MacKey::new([8; 32]));
        assert_eq!(opened(&bytes).unwrap_err(), DatagramError::Forged);
        let odd = Header { kind: 9, ..header() };
        assert_eq!(
            opened(&seal(TAG, &odd, &[], &key())).unwrap_err(),
            DecodeError::Invalid("kind").into()
        );
    }

    #[test]
    fn each_counter_is_accepted_once_in_any_order() {
        let mut window = ReplayWindow::default();
        let mut takes = |counter| window.takes(counter);
        assert!(!takes(0));
        assert!(takes(5) && takes(3) && takes(6) && takes(4));
        assert!(!takes(5) && !takes(3) && !takes(6) && !takes(4));
        assert!(takes(131), "a hundred and twenty-five ahead");
        assert!(!takes(3) && !takes(6) && takes(7) && !takes(7));
        assert!(takes(1_000_000) && !takes(131) && takes(999_999));
        assert!(!takes(1_000_000 - 128) && takes(1_000_000 - 127));
        assert!(takes(u64::MAX) && !takes(u64::MAX));
        assert_eq!(window.highest(), u64::MAX);
    }

    #[test]
    fn every_reason_has_its_own_name() {
        let errors = [
            DatagramError::Size(1),
            DatagramError::Magic,
            DatagramError::Version(2),
            DatagramError::OtherCluster,
            DatagramError::NotForMe(NodeId(1)),
            DatagramError::UnknownNode(NodeId(1)),
            DatagramError::Forged,
            DatagramError::OtherProcess,
            DatagramError::Replayed,
            DatagramError::Malformed(DecodeError::Truncated),
        ];
        assert!(errors.iter().enumerate().all(|(at, error)| error.index() == at));
        assert_eq!(errors.len(), DatagramError::REASONS.len());
    }
}
