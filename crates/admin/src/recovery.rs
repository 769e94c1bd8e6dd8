//! Plans of a forced recovery, and what a node says about itself before one.

use swarmmq_codec::record;
use swarmmq_protocol::{
    frame::Availability,
    id::{NodeId, ShardId, Term},
    time::WallTime,
};

record! {
    /// What is left of a shard that has lost its majority for good.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ShardRecovery {
        /// Number of the shard.
        pub shard: ShardId,
        /// Node that the shard is restored on. It has the best copy; without any copy it starts
        /// with an empty shard.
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
}

impl ShardRecovery {
    /// Result for a shard without any copy: `node` starts with an empty shard.
    pub fn none(shard: ShardId, node: NodeId) -> Self {
        let (last, written_at, lost) = ((0, Term(0)), WallTime(0), Vec::new());
        Self { shard, node, last, written_at, messages: 0, missing: 0, is_complete: false, lost }
    }
}

record! {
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
}

record! {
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
}
