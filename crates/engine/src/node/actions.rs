//! Passes the actions of the components to each other, and answers the requests of operators that
//! need several components.

use bytes::Bytes;
use swarmmq_admin::{frame::AdminReply, request::AdminRequest, response::AdminResponse};
use swarmmq_protocol::{error::Code, id::NodeId};
use swarmmq_replica::shard::set::ShardIndex;

use super::{Node, fencing};
use crate::{
    context::{capacity, loads, stored, timers::Timer},
    messages::{
        action::{Action, Client, Completed, OperationRequest},
        peer::{PeerMessage, Wanted},
        purpose::{Purpose, Requester},
    },
    reports::{self, availability, status},
    storage::Reading,
    trials,
};

/// Actions that one input can cause. Far more than all subscriptions of a node need in all shards.
const ACTIONS_MAX: usize = 1 << 28;

impl Node {
    /// Passes the actions of the components to each other until none is left.
    pub(super) fn run(&mut self) {
        let mut count = 0;
        while let Some(action) = self.context.actions.next() {
            count += 1;
            assert!(count < ACTIONS_MAX, "components keep each other busy without an input");
            if !action.is_flow() {
                self.want_upkeep();
            }
            self.dispatch(action);
        }
    }

    fn dispatch(&mut self, action: Action) {
        let cx = &mut self.context;
        match action {
            Action::Request { shard, request, purpose } => {
                self.forwarding.request(cx, shard, request, purpose);
            }
            Action::Dispatch { to, shard, number, mut request } => {
                self.clients.complete_join(shard, &mut request);
                if to == cx.config.node {
                    self.leader.serve(cx, shard, Requester::Local(number), request);
                } else {
                    let (class, shard) = (request.class(), cx.shards[shard].id());
                    let message = PeerMessage::Request { ticket: number, shard, request };
                    self.peers.send(cx, to, class, message);
                }
            }
            Action::Respond { number, from, response } => {
                self.forwarding.responded(cx, number, from, response)
            }
            Action::Complete(completed) => self.complete(completed),
            Action::CancelJoins { subscriber } => {
                self.forwarding.cancel_joins(cx, subscriber);
            }
            Action::LeaderChanged(shard) => self.leader_changed(shard),
            Action::Work { shard, work } => self.leader.carry_out(cx, shard, *work),
            Action::Store { shard, mut work } => self.storage.promise(shard, &mut work),
            Action::Deliver { subscriber, shard, from, deliveries } => {
                self.clients.deliver(cx, subscriber, shard, from, deliveries);
            }
            Action::ExpireLeases { subscriber, shard, from, items } => {
                self.clients.leases_expired(cx, subscriber, shard, from, &items);
            }
            Action::Operate { client, request } => self.operate(client, request),
            Action::Reply { connection, frame } => self.clients.operated(connection, &frame),
            Action::OpenSubscription { client, frame, prepared } => {
                self.clients.open_subscription(cx, &client, &frame, &prepared);
            }
            Action::Abandon(connection) => self.operations.abandon(cx, connection),
            Action::Withdraw(operation) => self.forwarding.withdraw(cx, operation),
            Action::Withdrawn(operation) => self.operations.withdrawn(cx, operation),
            Action::Survey { ticket, wanted } => self.survey_itself(ticket, &wanted),
            Action::Recover { ticket, query } => {
                let response =
                    self.operations.respond_to_query(cx, &mut self.storage.writer, &query);
                self.operations.on_query_response(cx, ticket, cx.config.node, response);
            }
            Action::Expel(disks) => self.expel(disks),
            Action::LearnGenerations(generations) => self.learn_generations(None, &generations),
            Action::Export { shard, requester, step } => {
                self.storage.export(cx, shard, requester, step)
            }
            Action::ReadPayload(read) => {
                let extent = read.extent;
                self.storage.read(Reading::Payload(read), extent.place, extent.length);
            }
            Action::SessionEnded { node, gone } => self.session_ended(node, gone),
            Action::SessionBegun(node) => self.session_begun(node),
            Action::Send { to, class, message } => self.peers.send(cx, to, class, message),
            Action::Audit(seen) => self.reports.audit.note(cx.now, seen),
            Action::Problem(what) => self.reports.fault(what),
            Action::Record(body) => self.history.record(cx, *body),
            Action::MergeOverrides(versions) => self.overrides.merge(cx, versions),
            Action::ConfirmOverrides(reply) => self.history.confirm_overrides(cx, reply.0, reply.1),
            Action::OverridesChanged(versions) => {
                self.history.save_overrides(versions);
                self.follow_settings();
            }
        }
    }

    /// Gives a response to the component that has asked.
    fn complete(&mut self, completed: Completed) {
        let cx = &mut self.context;
        match completed.purpose {
            Purpose::Operation(id) => {
                self.operations.responded(cx, (id, completed.shard), completed.response)
            }
            Purpose::Move(task) => self.leader.move_responded(cx, *task, &completed.response),
            Purpose::Relay(task) => self.leader.relay_responded(cx, &task, &completed.response),
            _ => self.clients.completed(cx, completed),
        }
    }

    pub(super) fn respond_to_survey(&mut self, wanted: &Wanted) -> Bytes {
        if let Wanted::Scrub(Some(number)) = wanted {
            self.storage.scrubber.request_pass(self.context.now.monotonic, *number);
        }
        status::survey(&self.components(), wanted)
    }

    fn survey_itself(&mut self, ticket: u64, wanted: &Wanted) {
        let response = self.respond_to_survey(wanted);
        let cx = &mut self.context;
        self.operations.surveyed(cx, ticket, cx.config.node, response);
    }

    fn operate(&mut self, client: Client, request: OperationRequest) {
        let cx = &mut self.context;
        match request {
            request if cx.generations.is_fenced() && !fencing::is_allowed(&request) => {
                cx.actions.fail(&client, Code::Removed, &cx.availability.reason);
            }
            OperationRequest::Admin(AdminRequest::Identify) => {
                let identity = AdminResponse::Identity(availability::identity(cx));
                cx.actions.respond(&client, &AdminReply(identity));
            }
            OperationRequest::Admin(AdminRequest::ChooseGeneration) => {
                self.choose_generation(&client);
            }
            OperationRequest::Admin(AdminRequest::Status) => {
                let status = AdminResponse::Status(self.status());
                self.context.actions.respond(&client, &AdminReply(status));
            }
            OperationRequest::Admin(AdminRequest::Placement { without }) => {
                let mut report = self.placement(true);
                if let Some(node) = without {
                    report.misfits = reports::placement::misfits_without(&self.context, node);
                }
                let report = AdminResponse::Placement(Box::new(report));
                self.context.actions.respond(&client, &AdminReply(report));
            }
            OperationRequest::Admin(AdminRequest::SettingsReport) => {
                let report = AdminResponse::SettingsReport(Box::new(trials::report(cx)));
                cx.actions.respond(&client, &AdminReply(report));
            }
            OperationRequest::Admin(AdminRequest::BackupKey) => {
                let key = swarmmq_protocol::mac::BackupKey::of(&cx.config.backup_key.current);
                cx.actions.respond(&client, &AdminReply(AdminResponse::BackupKey(key)));
            }
            OperationRequest::Admin(AdminRequest::History(query)) => {
                self.history.query(cx, client, query)
            }
            OperationRequest::Admin(AdminRequest::Override(change)) => {
                let unheard = status::unheard(&self.components());
                self.overrides.request(&mut self.context, &client, change, unheard);
            }
            OperationRequest::Admin(AdminRequest::Overview(search)) => match self.overview(&search)
            {
                Some(overview) => self
                    .context
                    .actions
                    .respond(&client, &AdminReply(AdminResponse::Overview(Box::new(overview)))),
                None => self.context.actions.fail(
                    &client,
                    Code::Busy,
                    "this node has too many searches at the moment",
                ),
            },
            request => self.operations.begin(cx, client, request),
        }
    }

    fn session_begun(&mut self, node: NodeId) {
        capacity::session_begun(&mut self.context, node);
        stored::session_begun(&mut self.context, node, self.leader.promised());
        loads::session_begun(&mut self.context, node);
        let cx = &mut self.context;
        self.reports.session_begun(cx, node);
        self.placement.session_begun(cx, node);
        trials::session_begun(cx, node);
        self.history.session_begun(cx, node);
        self.overrides.session_begun(cx, node);
        self.send_generations(node);
    }

    fn leader_changed(&mut self, shard: ShardIndex) {
        self.history.outdate_view();
        let cx = &mut self.context;
        self.placement.leader_changed(cx, shard);
        if cx.leaders.is(shard, cx.me()) {
            self.peers.announce_soon(shard);
            // A new shard or state has no bounds of memory, and must not wait a second for them.
            cx.timers.set(Timer::Grants, cx.now.monotonic);
            if cx.shards[shard].data().jobs.needs_leader() {
                cx.timers.set(Timer::Jobs, cx.now.monotonic);
            }
        }
        self.clients.leader_changed(cx, shard);
        self.operations.wake(cx);
    }

    /// Everything under way between this node and another one is lost.
    fn session_ended(&mut self, node: NodeId, gone: bool) {
        self.context.capacity.node_lost(node);
        self.clocks.forget(|it| it == node);
        let cx = &mut self.context;
        for shard in cx.shards.indices() {
            cx.shards.get_mut(shard).lost_node(cx.now, node, gone);
        }
        self.leader.node_lost(cx, node);
        self.forwarding.node_lost(cx, node);
        self.clients.node_lost(cx, node);
        self.history.session_ended(cx, node);
    }
}
