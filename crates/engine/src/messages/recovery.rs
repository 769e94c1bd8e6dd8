//! What nodes request of each other for a forced recovery.

use swarmmq_codec::{record, variants};
use swarmmq_protocol::id::{NodeId, ShardId, Term};

record! {
    /// A request to all remaining members.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct Query {
        pub(crate) lost: Vec<NodeId>,
        pub(crate) action: RecoveryAction,
    }
}

variants! {
    /// Request to the members.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) enum RecoveryAction {
        /// List your copies.
        Copies = 0,
        /// The named node continues with its copy, and starts a generation without the lost disks.
        Continue { shard: ShardId, node: NodeId, last: (u64, Term) } = 1,
    }
}
