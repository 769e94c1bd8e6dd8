//! Actions: what one component of a node wants from another.
//!
//! Components do not call each other. A component changes its own state and appends actions. The
//! node passes each action to the component that it is for, until none is left. So no component is
//! called while it is at work, and each can be tested alone.

use std::collections::{BTreeMap, VecDeque};

use bytes::BytesMut;
use swarmmq_admin::{
    export::ExportStep,
    history,
    overrides::{Override, OverrideList},
};
use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::{self, Body, DeliverItem, Resolve, Response as Reply, Subscribe},
    generation::{Disk, Generation},
    id::{Attempt, NodeId, Offset, Term},
    principal::{PrincipalName, ROOT, Source},
};
use swarmmq_replica::{
    shard::{Response, Work, delivery::SubscriberId, set::ShardIndex},
    wire::packet::Class,
};

use super::{
    audit::{Audited, Seen},
    io::{ConnectionId, KEPT_ITEMS_MAX},
    payload_read::PayloadRead,
    peer::{PeerMessage, Wanted},
    purpose::{OperationId, Purpose, Requester},
    recovery::Query,
    request::ShardRequest,
};

/// The client that waits for the response to an operation.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) connection: ConnectionId,
    /// Number of its request. The response repeats it.
    pub(crate) request: u64,
    pub(crate) identity: Identity,
    pub(crate) source: Source,
    /// What its request holds.
    pub(crate) reserved: std::sync::Arc<crate::budget::Reservation>,
}

/// A client's request that takes several steps.
#[derive(Debug)]
pub(crate) enum OperationRequest {
    Resolve(Resolve),
    Subscribe(Subscribe),
    Admin(swarmmq_admin::request::AdminRequest),
}

/// What a component wants done. `Node` passes it to another component.
#[derive(Debug)]
pub(crate) enum Action {
    /// `forwarding`: send a request to the leader of a shard.
    Request { shard: ShardIndex, request: ShardRequest, purpose: Purpose },
    /// `leader` or `peers`: pass a request to the node that leads the shard. Number 0: the request
    /// has no response.
    Dispatch { to: NodeId, shard: ShardIndex, number: u64, request: ShardRequest },
    /// `forwarding`: a leader has responded to the request with this number.
    Respond { number: u64, from: NodeId, response: Response },
    /// `clients` or `operations`: a request has ended.
    Complete(Completed),
    /// `forwarding`: cancel the joins of a subscription that has ended.
    CancelJoins { subscriber: SubscriberId },
    /// `clients`: a shard has another leader, or none.
    LeaderChanged(ShardIndex),

    /// `leader`: carry out what a shard has requested.
    Work { shard: ShardIndex, work: Box<Work> },
    /// `storage`: remember what a shard has written, and read what it needs.
    Store { shard: ShardIndex, work: Box<Work> },
    /// `clients`: messages for a consumer of this node, from the leader of a term.
    Deliver {
        subscriber: SubscriberId,
        shard: ShardIndex,
        from: (NodeId, Term),
        deliveries: Vec<DeliverItem>,
    },
    /// `clients`: leases of a consumer of this node have expired.
    ExpireLeases {
        subscriber: SubscriberId,
        shard: ShardIndex,
        from: (NodeId, Term),
        items: Vec<(Offset, Attempt)>,
    },

    /// `operations`: start an operation. It ends with exactly one `Response` or `OpenSubscription`.
    Operate { client: Client, request: OperationRequest },
    /// `clients`: send the response to an operation.
    Reply { connection: ConnectionId, frame: BytesMut },
    /// `clients`: address and group exist. The operation ends, and the subscription joins its
    /// shards. `prepared`: shards that have the group.
    OpenSubscription { client: Client, frame: Subscribe, prepared: Vec<ShardIndex> },
    /// `operations`: the connection is closed. Cancel its operations that have changed nothing.
    Abandon(ConnectionId),
    /// `forwarding`: cancel the requests of this operation, unless a leader may have received one.
    Withdraw(OperationId),
    /// `operations`: no leader has received a request of this operation.
    Withdrawn(OperationId),
    /// `operations`: add the response of this node to a survey.
    Survey { ticket: u64, wanted: Wanted },
    /// `operations`: add the response of this node to a recovery query.
    Recover { ticket: u64, query: Query },
    /// `generations`: a shard here continues without these disks.
    Expel(Expelled),
    /// `generations`: a client carries these.
    LearnGenerations(Vec<Generation>),

    /// `storage`: serve a backup.
    Export { shard: ShardIndex, requester: Requester, step: ExportStep },
    /// `storage`: read payloads that another node needs.
    ReadPayload(PayloadRead),
    /// All: the session with a node has ended, and everything under way is lost. `gone`: its
    /// process has ended.
    SessionEnded { node: NodeId, gone: bool },
    /// `placement` and `reports`: a session has begun.
    SessionBegun(NodeId),
    /// `peers`: send a message to another node.
    Send { to: NodeId, class: Class, message: PeerMessage },
    /// `reports`: add a refusal or a change to the audit log.
    Audit(Seen),
    /// `reports`: tell operators about a fault of this node.
    Problem(String),
    /// `history`: record an event.
    Record(Box<history::Body>),
    /// `overrides`: take the versions that the previous process had.
    MergeOverrides(Vec<Override>),
    /// `history`, `peers` and `placement`: these are all versions now.
    OverridesChanged(Vec<Override>),
    /// `history`: respond when the overrides are saved.
    ConfirmOverrides(Box<(Client, OverrideList)>),
}

impl Action {
    /// See [`Input::is_flow`](super::io::Input::is_flow).
    pub(crate) fn is_flow(&self) -> bool {
        use Action::*;
        matches!(
            self,
            Request { .. }
                | Dispatch { .. }
                | Respond { .. }
                | Complete(_)
                | Deliver { .. }
                | Send { .. }
        )
    }
}

/// A request that has ended.
#[derive(Debug)]
pub(crate) struct Completed {
    pub(crate) purpose: Purpose,
    pub(crate) shard: ShardIndex,
    /// Node that responded, or this node if none did.
    pub(crate) from: NodeId,
    pub(crate) response: Response,
    /// An earlier copy of the request may have been committed, although this one was refused.
    pub(crate) is_unsure: bool,
}

/// Actions in the order in which they are carried out.
#[derive(Debug, Default)]
pub(crate) struct Actions(VecDeque<Action>);

impl Actions {
    pub(crate) fn push(&mut self, action: Action) {
        self.0.push_back(action);
    }

    pub(crate) fn next(&mut self) -> Option<Action> {
        if self.0.is_empty() && self.0.capacity() > KEPT_ITEMS_MAX {
            self.0.shrink_to(KEPT_ITEMS_MAX);
        }
        self.0.pop_front()
    }

    /// Sends a request to the leader of a shard.
    pub(crate) fn request(&mut self, shard: ShardIndex, request: ShardRequest, purpose: Purpose) {
        self.push(Action::Request { shard, request, purpose });
    }

    /// Sends `node` a request that has no response.
    pub(crate) fn notify(&mut self, node: NodeId, shard: ShardIndex, request: ShardRequest) {
        self.push(Action::Dispatch { to: node, shard, number: 0, request });
    }

    /// Sends a message to another node. Without a path to it, the message is dropped.
    pub(crate) fn send(&mut self, to: NodeId, class: Class, message: PeerMessage) {
        self.push(Action::Send { to, class, message });
    }

    /// Records an event in the history.
    pub(crate) fn record(&mut self, body: history::Body) {
        self.push(Action::Record(Box::new(body)));
    }

    /// Ends an operation with this response.
    pub(crate) fn respond<B: Body>(&mut self, client: &Client, body: &B) {
        let mut frame = BytesMut::new();
        frame::encode(body, client.request, &mut frame);
        self.push(Action::Reply { connection: client.connection, frame });
    }

    /// Ends an operation with an error.
    pub(crate) fn fail(&mut self, client: &Client, code: Code, what: &str) {
        self.respond(
            client,
            &Reply { outcome: Outcome::Failed, code: code.number(), message: what.to_owned() },
        );
    }

    /// Adds a refusal or a change to the audit log.
    pub(crate) fn audit(
        &mut self,
        client: &Client,
        verb: &'static str,
        address: String,
        outcome: Audited,
    ) {
        let principal = client.identity.as_str().to_owned();
        self.push(Action::Audit(Seen {
            source: Some(client.source),
            principal,
            verb,
            address,
            outcome,
        }));
    }
}

/// Authenticated identity of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Identity {
    /// The built-in principal for operators. It may do everything.
    Root,
    /// Another one.
    Named(PrincipalName),
}

impl Identity {
    pub(crate) fn as_str(&self) -> &str {
        match self {
            Self::Root => ROOT,
            Self::Named(name) => name.as_str(),
        }
    }

    /// Principal whose rules and quotas apply. `None`: root, which has neither.
    pub(crate) fn name(&self) -> Option<&PrincipalName> {
        match self {
            Self::Root => None,
            Self::Named(name) => Some(name),
        }
    }
}

/// Disks with their keys for signatures.
pub(crate) type Expelled = BTreeMap<Disk, [u8; 32]>;
