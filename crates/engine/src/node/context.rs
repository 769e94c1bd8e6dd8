//! What every component gets with a message, and the actions with which it responds.
//!
//! Components do not call each other. A component changes its own state and appends actions.
//! [`Node`](super::Node) passes each action to the component that it is for, until none is left. So
//! no component is called while it is at work, and each can be tested alone.

use std::collections::{BTreeSet, VecDeque};

use bytes::BytesMut;
use swarmmq_protocol::{
    error::{Code, Outcome},
    export::ExportStep,
    frame::{self, Availability, Body, Resolve, Response as Reply, Subscribe},
    generation::Generation,
    history,
    id::{Attempt, NodeId, Offset, Term},
    overrides::{Override, OverrideList, Subject},
    packet::Class,
    session::guard::Source,
    split_mix::mix,
    time::WallTime,
};

use crate::{
    clients::access::Identity,
    forwarding::{Leaders, Purpose, Requester},
    generations::{Expelled, Generations},
    leader::request::ShardRequest,
    node::{Config, ConnectionId, Now, Seen, shards::ShardIndex, shards::Shards},
    operations::{OperationId, recovery::Query, survey::Wanted},
    peers::{
        Reach,
        message::{Health, PeerMessage, SealedDelivery},
        payload_transfer::PayloadRead,
    },
    reports::capacity::Capacity,
    shard::{Response, Work, clock::Doubt, delivery::SubscriberId},
};

/// The time, the shards, and what all components may know. Each field has one component that
/// changes it; the others read it.
#[derive(Debug)]
pub(crate) struct Context {
    /// Time of the input that is being handled.
    pub(crate) now: Now,
    /// What the wall clocks of a majority show, right or wrong.
    pub(crate) wall_clocks: WallTime,
    /// What of that the cluster does not believe yet.
    pub(crate) doubt: Doubt,
    /// Changes only when the operator replaces keys, addresses or limits.
    pub(crate) config: Config,
    /// Changed by `leader`, `storage`, `placement`, and `Node` itself.
    pub(crate) shards: Shards,
    /// Known leaders of all shards. Changed by `forwarding`.
    pub(crate) leaders: Leaders,
    /// Other nodes that can be reached, and the state of their disks. Changed by `peers`.
    pub(crate) reach: Reach,
    /// State of the disk of this node. Changed by `Node`, as `storage` reports it.
    pub(crate) disk: Health,
    /// Memory of this node and of the others. Changed by `reports`.
    pub(crate) capacity: Capacity,
    /// The node is about to stop and takes no new work.
    pub(crate) is_draining: bool,
    /// What overrides and settings restrict. Changed by `Node`, as `overrides` reports it.
    pub(crate) restricted: BTreeSet<Subject>,
    /// What this node knows about forced recoveries. Changed by `Node`.
    pub(crate) generations: Generations,
    /// What this node cannot serve. Changed by `Node`, as `reports` finds it.
    pub(crate) availability: Availability,
    pub(crate) numbers: Numbers,
    pub(crate) actions: Actions,
}

impl Context {
    /// Number of this node.
    pub(crate) fn me(&self) -> NodeId {
        self.config.node
    }

    /// Sends the response to a request for a shard. `class`: of its packet, if it needs one.
    pub(crate) fn respond(&mut self, requester: Requester, class: Class, response: Response) {
        match requester {
            Requester::Local(0) | Requester::Remote(_, 0) => {}
            Requester::Remote(..) if self.generations.is_fenced() => {}
            Requester::Local(number) => {
                self.actions.push(Action::Respond { number, from: self.me(), response })
            }
            Requester::Remote(node, ticket) => {
                self.actions.send(node, class, PeerMessage::Response { ticket, response });
            }
        }
    }

    /// Reason to refuse every publish and every change, whatever its content.
    pub(crate) fn refuses_writes(&self) -> Option<Code> {
        // Without its log, a node can still forward requests to others.
        if self.disk.has_stopped && self.reach.nodes().is_empty() {
            return Some(Code::LogStopped);
        }
        self.is_draining.then_some(Code::Draining)
    }

    /// Whether the log of `node` has stopped, as far as known.
    pub(crate) fn has_stopped_log(&self, node: NodeId) -> bool {
        if node == self.config.node {
            self.disk.has_stopped
        } else {
            self.reach.has_stopped_log(node)
        }
    }

    /// Whether the disk of `node` accepts no new messages, as far as known.
    pub(crate) fn has_full_disk(&self, node: NodeId) -> bool {
        if node == self.config.node {
            self.disk.is_below_reserve
        } else {
            self.reach.has_full_disk(node)
        }
    }
}

/// Bits of a request number that count within one process. No process gives out 2^40 numbers.
const NUMBER_BITS: u32 = 40;
/// Mask for the remaining bits of a request number. They differ between the processes of one node.
const BOOTS_TOLD_APART: u64 = (1 << (64 - NUMBER_BITS)) - 1;

/// Numbers for requests, tickets and subscriptions. They never repeat, also not after a restart,
/// because other nodes may still respond to requests of an earlier process.
#[derive(Debug)]
pub(crate) struct Numbers(u64);

impl Numbers {
    pub(crate) fn new(config: &Config) -> Self {
        let process = mix(config.incarnation ^ config.boot.rotate_left(32));
        Self((process & BOOTS_TOLD_APART) << NUMBER_BITS)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }
}

/// The client that waits for the response to an operation.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) connection: ConnectionId,
    /// Number of its request. The response repeats it.
    pub(crate) request: u64,
    pub(crate) identity: Identity,
    pub(crate) source: Source,
}

/// A client's request that takes several steps.
#[derive(Debug)]
pub(crate) enum OperationRequest {
    Resolve(Resolve),
    Subscribe(Subscribe),
    Admin(swarmmq_protocol::admin::AdminRequest),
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
        deliveries: Vec<SealedDelivery>,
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

/// A request that has ended.
#[derive(Debug)]
pub(crate) struct Completed {
    pub(crate) purpose: Purpose,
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

    /// Adds a refusal to the audit log.
    pub(crate) fn audit(
        &mut self,
        client: &Client,
        verb: &'static str,
        address: String,
        code: Option<Code>,
    ) {
        let principal = client.identity.as_str().to_owned();
        self.push(Action::Audit(Seen {
            source: Some(client.source),
            principal,
            verb,
            address,
            code,
        }));
    }
}

/// How a shard's response finds its requester.
impl Requester {
    /// Node that sent the request.
    pub(crate) fn node(self, me: NodeId) -> NodeId {
        match self {
            Self::Local(_) => me,
            Self::Remote(node, _) => node,
        }
    }
}
