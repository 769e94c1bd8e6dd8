//! Where the response to a request for a shard goes: to which node, and there to whom.

use std::ops::Range;

use swarmmq_protocol::{
    error::Outcome,
    frame::SettledRun,
    id::{Address, Attempt, MessageId, NodeId, Offset, ShardId, Term},
    range_map::{RangeMap, count_of},
    time::Instant,
};

use swarmmq_queues::{moves::AddressMove, owner::Owner, relay::Stream};
use swarmmq_replica::shard::{delivery::SubscriberId, set::ShardIndex};

use super::{io::ConnectionId, peer::GroupKey};
use crate::budget::Reservation;

/// What a request is for, and who gets its response.
#[derive(Debug)]
pub(crate) enum Purpose {
    Publish {
        connection: ConnectionId,
        request: u64,
        count: u16,
        bytes: u64,
        received: Receipt,
        _reserved: Reservation,
    },
    /// A request whose response is only an outcome.
    Plain {
        connection: ConnectionId,
        request: u64,
        _reserved: Reservation,
    },
    Operation(OperationId),
    Join {
        subscriber: SubscriberId,
        shard: ShardIndex,
    },
    Settle {
        settlement: u64,
        /// Positions of its messages in that frame.
        positions: Vec<Range<u64>>,
    },
    /// A message goes back that has waited here for the credit of a consumer.
    ReturnParked {
        subscriber: SubscriberId,
        shard: ShardIndex,
        lease: (Offset, Attempt),
    },
    Peek(PeekRequest),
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
        _reserved: Reservation,
    },
    /// A request about jobs.
    Job {
        connection: ConnectionId,
        request: u64,
        _reserved: Reservation,
    },
    /// A step of a stream of follow-ups or counts.
    Relay(Box<RelayTask>),
    /// A step in the move of an address.
    Move(Box<MoveTask>),
    /// The end of a subscription that the shard has served. It waits for a leader without a time
    /// limit: a shard without one serves no new subscriptions, so these do not pile up.
    Departure,
    /// The response is not needed, for example when a node is to become a member.
    Ignore,
}

/// What a leader has requested for one of its streams.
#[derive(Clone, Debug)]
pub(crate) struct RelayTask {
    /// The shard that has the stream, and the term in which this node leads it.
    pub(crate) source: ShardIndex,
    pub(crate) term: Term,
    pub(crate) stream: Stream,
    /// It went to the source itself, which is to forget what its target has.
    pub(crate) is_confirmation: bool,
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

/// What a gateway remembers of a batch, to measure its publish.
#[derive(Clone, Debug)]
pub(crate) struct Receipt {
    pub(crate) at: Instant,
    pub(crate) shard: ShardId,
    pub(crate) address: Address,
    /// Position, id and trace context of each traced message.
    pub(crate) traced: Vec<(u32, MessageId, Option<[u8; 25]>)>,
}

/// Outcomes of the messages in a list of settlements, by their positions.
#[derive(Debug)]
pub(crate) struct SettleOutcomes {
    count: u16,
    /// Outcome and code of those that are not ok.
    others: RangeMap<u64, (Outcome, u16)>,
}

impl SettleOutcomes {
    pub(crate) fn all_ok(count: u16) -> Self {
        Self { count, others: RangeMap::default() }
    }

    pub(crate) fn set(&mut self, positions: Range<u64>, outcome: Outcome, code: u16) {
        if outcome != Outcome::Ok {
            self.others.insert(positions, (outcome, code));
        }
    }

    pub(crate) fn runs(&self) -> Vec<SettledRun> {
        let run = |count: u64, (outcome, code)| SettledRun { count: count as u16, outcome, code };
        let (mut runs, mut end) = (Vec::new(), 0);
        for (positions, other) in self.others.ranges() {
            runs.extend([
                run(positions.start - end, (Outcome::Ok, 0)),
                run(count_of(&positions), *other),
            ]);
            end = positions.end;
        }
        runs.push(run(u64::from(self.count) - end, (Outcome::Ok, 0)));
        runs.retain(|run| run.count > 0);
        runs
    }
}

/// A peek of a client, with what it has taken from the share of its principal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeekRequest {
    pub(crate) connection: ConnectionId,
    pub(crate) request: u64,
    pub(crate) owner: Owner,
    pub(crate) bytes: u64,
}
