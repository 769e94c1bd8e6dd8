//! Inputs and effects of a node: everything that can happen to it, and everything that it can
//! request.
//!
//! Also its configuration. The code that carries out the effects is not here.

use std::sync::Arc;

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use bytes::{Bytes, BytesMut};
use swarmmq_admin::roster::Roster;
use swarmmq_admin::{format::Formats, history, status::Problem};
use swarmmq_protocol::{
    error::Code,
    handshake::ChannelBinding,
    id::{ClusterId, MessageId, NodeId, ShardId, Zone},
    key_pair::PrivateKey,
    mac::DualKey,
    principal::Source,
    time::WallTime,
};
use swarmmq_queues::payload::Position;
use swarmmq_replica::{
    journal,
    log::Append,
    wire::{handshake::PeerHello, packet::Packet},
};

use super::audit::AuditRecord;

/// Items for which a list that each step fills and empties keeps its memory. Without that bound a
/// node would grow with every burst that is larger than all before.
pub const KEPT_ITEMS_MAX: usize = 256;

/// Id of a client connection, assigned by the shell that accepts it. Never reused within a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Addresses on which a node listens, as host:port. Empty where it does not listen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    /// For clients.
    pub client: String,
    /// For links of other nodes.
    pub peer: String,
    /// For gossip datagrams of other nodes.
    pub gossip: String,
    /// For operators and health probes.
    pub admin: String,
}

/// Identity and limits of a node. Only [`Input::Keys`] and [`Input::Configured`] change it.
#[derive(Clone, Debug)]
pub struct Config {
    /// Cluster that the node belongs to.
    pub cluster: ClusterId,
    /// Number of the node.
    pub node: NodeId,
    /// Incarnation of its disk. Drawn at random when the disk is first used.
    pub incarnation: u64,
    /// Counts the starts of its process on this disk.
    pub boot: u64,
    /// Its disk founded the cluster. With an empty log its shards start here, with this node as the
    /// only replica.
    pub founder: bool,
    /// Replicas of each shard in a cluster that is created now: 1, 3 or 5.
    pub replicas: u8,
    /// Whether nodes may join without a join token, in a cluster that is created now.
    pub open_join: bool,
    /// Nodes that the cluster was planned with. They need no join token.
    pub initial_nodes: Vec<NodeId>,
    /// Its [roles](swarmmq_admin::roles), as a sum of bits.
    pub roles: u8,
    /// Addresses that other nodes and clients use to reach it.
    pub addresses: Addresses,
    /// Where its machine stands. Replicas of a shard go to different zones.
    pub zone: Option<Zone>,
    /// Its share of the load, relative to that of other nodes.
    pub weight: u16,
    /// Number of data shards that the cluster was created with. The catalog has those added since.
    pub shard_count: u32,
    /// The roster that the cluster begins with. Only those of its master key count.
    pub first_roster: Arc<Roster>,
    /// From which the key of backups is derived.
    pub backup_key: DualKey,
    /// Admission key: verifies sealed messages without being able to open them.
    pub admission_key: DualKey,
    /// Identity keys, which prove to clients that this is a node. No client has them.
    pub identities: Vec<PrivateKey>,
    /// Bytes of one log segment.
    pub segment_bytes: u32,
    /// Payload bytes cached in memory, so that deliveries need no disk read.
    pub cache_bytes_max: usize,
    /// Private keys of the node. Other nodes know it by the public half.
    pub secret: PrivateKey,
    /// Secret shared by all nodes of the cluster. The keys of their datagrams are derived from it.
    pub cluster_secret: DualKey,
    /// Free bytes on the disk below which publishes are refused.
    pub reserve_bytes: u64,
    /// Seed of all randomness that is not secret: election timeouts, jitter.
    pub seed: u64,
    /// Data formats that this build reads.
    pub formats: Formats,
    /// Version shown in the node's status.
    pub version: String,
    /// Planted bugs. Always empty outside the simulator.
    pub bugs: swarmmq_queues::bug::Bugs,
}

impl Config {
    pub(crate) fn log(&self) -> swarmmq_replica::log::Config {
        swarmmq_replica::log::Config { segment_bytes: self.segment_bytes, log_id: self.log_id() }
    }

    /// Id of this node's log. Segment headers contain it, and the checksum of every record covers
    /// it, so that foreign segments are detected.
    pub fn log_id(&self) -> u128 {
        log_id(self.cluster, self.node, self.incarnation)
    }

    /// Id of this node in consensus groups: node number and disk incarnation (safety rule 14).
    pub(crate) fn replica(&self) -> u64 {
        swarmmq_catalog::replicas::replica_of(self.node, self.incarnation)
    }
}

/// [`Config::log_id`] of the node with this disk incarnation.
pub fn log_id(cluster: ClusterId, node: NodeId, incarnation: u64) -> u128 {
    cluster.0 ^ (u128::from(node.0) << 64) ^ u128::from(incarnation)
}

/// Something that happens to a node.
#[derive(Debug)]
pub enum Input {
    /// A client connected.
    Connected {
        /// The new connection.
        connection: ConnectionId,
        /// Fresh random bytes for the handshake.
        nonce: [u8; 32],
        /// Source address of the client.
        source: Source,
    },
    /// The TLS handshake with a client is complete. Comes before the client's first frame.
    Secured {
        /// Connection of the client.
        connection: ConnectionId,
        /// Names its TLS session.
        binding: ChannelBinding,
        /// Principal that its certificate names, if it has shown one.
        certificate: Option<String>,
    },
    /// Replaces the keys of the configuration.
    Keys {
        /// See [`Config::backup_key`].
        backup_key: DualKey,
        /// See [`Config::admission_key`].
        admission_key: DualKey,
        /// See [`Config::identities`].
        identities: Vec<PrivateKey>,
        /// See [`Config::cluster_secret`].
        cluster_secret: DualKey,
    },
    /// Replaces addresses, zone, weight and limits of the configuration.
    Configured {
        /// See [`Config::addresses`]. Other nodes learn them from the next link.
        addresses: Addresses,
        /// See [`Config::zone`]. Other nodes learn it from the next link.
        zone: Option<Zone>,
        /// See [`Config::weight`].
        weight: u16,
        /// See [`Config::cache_bytes_max`].
        cache_bytes_max: usize,
        /// See [`Config::reserve_bytes`].
        reserve_bytes: u64,
    },
    /// The listener for nodes rejected a connection.
    PeerRefused {
        /// Source address of the connection.
        source: Option<Source>,
        /// Node number that the other side claimed. `None`: the handshake ended before that.
        node: Option<NodeId>,
        /// Reason for the rejection.
        code: Code,
    },
    /// One whole frame arrived. `protocol::frame::FrameReader` has checked framing and length
    /// limits.
    Frame {
        /// Connection that it came from.
        connection: ConnectionId,
        /// Header of the frame.
        header: swarmmq_protocol::frame::FrameHeader,
        /// Body of the frame.
        body: Bytes,
    },
    /// The bytes of a connection broke framing. The client gets an error, then the connection
    /// closes.
    Malformed {
        /// Connection that they came from.
        connection: ConnectionId,
        /// Request number in the header of the frame. 0: there is none.
        request: u64,
        /// What was wrong.
        error: swarmmq_protocol::frame::FrameError,
    },
    /// This end has closed a connection, or it has failed in a way that says nothing about the
    /// client.
    Disconnected {
        /// The closed connection.
        connection: ConnectionId,
    },
    /// The other end has closed or reset a connection.
    ClosedByPeer {
        /// The closed connection.
        connection: ConnectionId,
        /// The other end, as this machine sees it.
        peer: swarmmq_protocol::handshake::Endpoint,
    },
    /// A batch of the log is on stable storage.
    Synced {
        /// Number from [`Append::batch`].
        batch: u64,
    },
    /// A write or sync failed. The log stops for good; nothing is retried.
    DiskFailed {
        /// Description for operators.
        what: String,
    },
    /// A disk read has finished.
    Read {
        /// Number from [`ReadRequest::ticket`].
        ticket: u64,
        /// The requested bytes, or the error.
        result: Result<Bytes, String>,
    },
    /// Space on the log's disk. Reported about once a second and after each change of segments.
    DiskSpace {
        /// Bytes that the node may still use.
        free_bytes: u64,
    },
    /// Changes the memory for the index of messages. Without this input there is no limit.
    Memory {
        /// What is left of the process's memory beside caches and buffers, in bytes.
        budget_bytes: u64,
    },
    /// Problems of this node's machine and files, as the shell sees them. Replaces the previous
    /// list.
    Host {
        /// For example a certificate that ends soon, or a shortage that the log waits for.
        problems: Vec<Problem>,
    },
    /// Changes how many clients may be connected at a time. Without this input there is no limit.
    ConnectionSlots {
        /// Limit for connections, not counting those that only administrate.
        clients_max: usize,
    },
    /// Another node has proven itself in a handshake, whether or not a link comes of it.
    PeerProven {
        /// Authenticated introduction of the other node.
        hello: Box<PeerHello>,
    },
    /// A link to another node is up, in both directions.
    PeerUp {
        /// Authenticated introduction of the other node.
        hello: Box<PeerHello>,
    },
    /// A link is down.
    PeerDown {
        /// Node at the other end.
        node: NodeId,
        /// The node's process has ended: its host refused a connection (safety rule 21).
        gone: bool,
    },
    /// The host of a node whose process had ended no longer refuses connections, and no link came
    /// up. Another process may run there.
    PeerInDoubt {
        /// Node that was dialled.
        node: NodeId,
    },
    /// A node that advertises a name has told its present IP address over its link.
    PeerLocated {
        /// Node at the other end.
        node: NodeId,
        /// Address at which its advertised ports are open.
        ip: IpAddr,
    },
    /// A link had a queue for long enough to measure its throughput.
    PeerPaced {
        /// Node at the other end.
        node: NodeId,
        /// Measured throughput, in bytes per second.
        bytes: u64,
    },
    /// A packet arrived over a link.
    Packet {
        /// Neighbour that sent it over the link.
        from: NodeId,
        /// The whole packet.
        packet: Packet,
    },
    /// A gossip datagram arrived. Its sender is not authenticated yet.
    Datagram {
        /// The whole datagram.
        bytes: Bytes,
    },
    /// The journal responds to [`Effects::journal`].
    Journal(journal::Response),
    /// Processor time that the process has used so far.
    ProcessorTime(std::time::Duration),
    /// Something for the history that only the shell knows.
    Record(Box<history::Body>),
    /// Drain: take no new work, send clients away, finish what is under way.
    Drain,
    /// Find out when all shards serve without this node. See [`crate::node::Node::may_stop`].
    StopWanted,
    /// Time passed. [`crate::node::Node::next_wake`] says when this input is due.
    Woken,
}

impl Input {
    /// Whether it can belong to the flow of messages, which needs no upkeep of the node.
    pub(crate) fn is_flow(&self) -> bool {
        use swarmmq_protocol::frame::FrameKind::*;
        match self {
            Self::Frame { header, .. } => {
                matches!(
                    header.kind,
                    Publish | Credit | Begun | Settle | Pull | SettleReceipt | Ping
                )
            }
            _ => matches!(self, Self::Packet { .. } | Self::Synced { .. } | Self::Woken),
        }
    }
}

/// A read of log bytes that are needed and not in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadRequest {
    /// Number that [`Input::Read`] repeats.
    pub ticket: u64,
    /// Position of the first byte.
    pub position: Position,
    /// Number of bytes.
    pub length: u32,
    /// It checks the disk, so the page cache must not answer it, and need not keep it.
    pub is_scrub: bool,
}

/// A node to keep a link with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Neighbour {
    /// Number of the node.
    pub node: NodeId,
    /// Address where it accepts links of nodes.
    pub peer: String,
    /// Address where it receives datagrams.
    pub gossip: String,
}

/// What a node wants done. The shell carries it out in the order of the fields. The lists keep
/// their order.
#[derive(Debug, Default)]
pub struct Effects {
    /// The data format that the cluster writes from now on. It must be recorded durably before
    /// anything else in these effects is written: an older build must not read the disk.
    pub format: Option<u8>,
    /// What the node knows about forced recoveries from now on. It must be stored durably before
    /// anything else in these effects, and passed to [`crate::node::Node::restore_generations`]
    /// after every start.
    pub generations: Option<Bytes>,
    /// At most one batch: write all of it, call `fdatasync`, then report [`Input::Synced`].
    pub append: Option<Append>,
    /// Disk reads. [`Input::Read`] may answer them in any order.
    pub reads: Vec<ReadRequest>,
    /// Segments that hold nothing needed any more. This is already durable, so their files may be
    /// recycled. If an older one exists, see
    /// [`Recovery::starting_at`](swarmmq_replica::log::Recovery).
    pub release: Vec<u32>,
    /// A restart needs no records below this segment. This is already durable too. A disk that
    /// forgets it only restarts more slowly.
    pub log_start: Option<u32>,
    /// All segments with known damage, for [`crate::node::Node::restore_damaged_segments`] after a
    /// start. A disk that forgets them only delays their report.
    pub damaged_segments: Option<BTreeSet<u32>>,
    /// Encoded frames, to append to the pending bytes of their connections.
    pub sends: Vec<(ConnectionId, BytesMut)>,
    /// Packets, each with the neighbour that is its next hop. Packets of one class to one neighbour
    /// keep their order.
    pub packets: Vec<(NodeId, Packet)>,
    /// Datagrams, each with the node that receives it. They may get lost.
    pub datagrams: Vec<(NodeId, Bytes)>,
    /// All nodes to keep links with. Set when the list has changed.
    pub peers: Option<Vec<Neighbour>>,
    /// Nodes whose links must end: they are not members and were rejected.
    pub unwanted: Vec<NodeId>,
    /// Lines for the audit log.
    pub audit: Vec<AuditRecord>,
    /// Commands for the journal. Nothing else waits for them.
    pub journal: Vec<journal::Command>,
    /// Responses to the publishes of traced messages, for their spans.
    pub confirmed: Vec<Confirmed>,
    /// Connections to close after their pending bytes are sent.
    pub closes: Vec<ConnectionId>,
    /// The disk was rolled back. The process must end and restart with a new disk incarnation
    /// (safety rule 14).
    pub lost_disk: bool,
    /// Draining is complete; the process may end.
    pub drained: bool,
    /// Positions of the shards that were flushed; all others are unchanged. For monitors, the shell
    /// does nothing with it.
    pub touched: Vec<ShardId>,
}

/// The response of a gateway to the publish of a traced message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confirmed {
    /// The message.
    pub id: MessageId,
    /// Shard that it was sent to.
    pub shard: ShardId,
    /// Its address.
    pub address: String,
    /// The sender's W3C trace context, if it is in the clear header.
    pub context: Option<[u8; 25]>,
    /// Time of the response.
    pub at: WallTime,
    /// Time since the gateway received the message.
    pub took: Duration,
    /// From the gateway to the leader. Empty: the message was not forwarded.
    pub path: Vec<NodeId>,
    /// Why it was refused, or its outcome is unknown.
    pub failure: Option<Code>,
}
