//! Where the response to a request for a shard goes: to which node, and there to whom.

use swarmmq_protocol::{
    id::{Address, MessageId, NodeId, ShardId},
    time::Instant,
};
use swarmmq_queues::moves::AddressMove;

use super::{io::ConnectionId, peer::GroupKey};
use crate::replica::{delivery::SubscriberId, set::ShardIndex};

/// What a request is for, and who gets its response.
#[derive(Clone, Debug)]
pub(crate) enum Purpose {
    Publish {
        connection: ConnectionId,
        request: u64,
        count: u16,
        bytes: u64,
        received: crate::messages::purpose::Receipt,
    },
    /// A request whose response is only an outcome.
    Plain {
        connection: ConnectionId,
        request: u64,
    },
    Operation(OperationId),
    Join {
        subscriber: SubscriberId,
        shard: ShardIndex,
    },
    Settle {
        settlement: u64,
        items: Vec<u16>,
    },
    Peek {
        connection: ConnectionId,
        request: u64,
    },
    /// One step of the pull with this number.
    Pull {
        pull: u64,
        shard: ShardIndex,
    },
    /// Wakes the pulls that wait for messages of a group.
    Await {
        group: Box<GroupKey>,
        shard: ShardIndex,
    },
    /// The use of a receipt.
    Receipt {
        connection: ConnectionId,
        request: u64,
    },
    /// A step in the move of an address.
    Move(Box<MoveTask>),
    /// The end of a subscription that the shard has served. It waits for a leader without a time
    /// limit: a shard without one serves no new subscriptions, so these do not pile up.
    Departure,
    /// The response is not needed, for example when a node is to become a member.
    Ignore,
}

/// What a leader does for the move of an address.
#[derive(Clone, Debug)]
pub(crate) struct MoveTask {
    pub(crate) address: Address,
    pub(crate) of: AddressMove,
    /// The shard that is asked.
    pub(crate) shard: ShardId,
}

impl Requester {
    /// Node that sent the request.
    pub(crate) fn node(self, me: NodeId) -> NodeId {
        match self {
            Self::Local(_) => me,
            Self::Remote(node, _) => node,
        }
    }
}

/// Origin of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    /// This node, with the request's number. Number 0: no response is needed.
    Local(u64),
    /// Another node, with the request's number there. Number 0: no response is needed.
    Remote(NodeId, u64),
}

/// Identifies a running operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OperationId(pub(crate) u64);

/// When a publish frame came, and those of its messages that are traced or measured by address.
#[derive(Clone, Debug)]
pub(crate) struct Receipt {
    pub(crate) at: Instant,
    pub(crate) count: u16,
    pub(crate) noted: Vec<Noted>,
}

impl Receipt {
    pub(crate) fn new(at: Instant) -> Self {
        Self { at, count: 0, noted: Vec::new() }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Noted {
    pub(crate) position: u16,
    pub(crate) address: Address,
    pub(crate) traced: Option<(MessageId, Option<[u8; 25]>)>,
}
