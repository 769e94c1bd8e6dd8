//! Operations of several steps: they create addresses, queues and groups before these are used, and
//! change them in every shard that has them.
//!
//! An operation is a goal. After each round of responses it checks what is still missing and
//! requests that. It ends when nothing is missing. So this node or another one can repeat it at any
//! point.

mod clocks;
mod departure;
mod descriptions;
pub(crate) mod expiry;
mod goal;
mod group;
pub(crate) mod recovery;
mod requests;
mod scheduled_rosters;
mod step;
pub(crate) mod survey;
mod trials;
mod window;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use swarmmq_admin::{
    access::{AccessRequest, Quota},
    frame::AdminReply,
    group::GroupRequest,
    message::StoredMessage,
    request::{AdminRequest, ClockCount},
    response::AdminResponse,
};
use swarmmq_catalog::event::CatalogEvent;
use swarmmq_codec::Field;
use swarmmq_protocol::{
    error::{Code, Outcome as MessageOutcome},
    frame::{Resolved, Response as Reply},
    id::{Address, ProducerEpoch},
    mac,
    principal::PrincipalName,
    time::Instant,
};
use swarmmq_queues::outcome::Outcome;
use swarmmq_replica::shard::{Response, entry::Command, set::ShardIndex};

use self::{
    departure::Departure,
    expiry::Expiries,
    goal::Goal,
    recovery::ForcedRecovery,
    step::{Phase, Step},
    survey::Survey,
    window::{WINDOW_REQUESTS, Window},
};
use crate::{
    context::{Context, timers::Timer, why_learning},
    messages::{
        action::{Action, Client, OperationRequest},
        audit::Audited,
        io::ConnectionId,
        purpose::{OperationId, Purpose},
        recovery::{Query, RecoveryAction},
        request::ShardRequest,
    },
    positions,
    rights::{self, Denied, Rights},
    views::{
        addresses,
        tables::{self, Table},
    },
    wording::why_gone,
};

const NO_MEMORY: &str = "this address or group does not fit the memory of a node, or the share that this principal has of it (memory_full)\nnext: let consumers catch up, remove addresses and groups that are not needed, or give the node more memory and raise `limits.memory_mib` if it is set";
const MOVE_PENDING: &str = "the move has begun and ends by itself, but this node cannot tell how\nnext: `swarmmq address info` shows the shard of the address";
const TOO_FEW_NODES: &str = "another node leaves at the same time, or too few others run; nothing was changed\nnext: let one node leave at a time; `swarmmq status` lists the others";
const NO_CHANGES: &str = "this node accepts no changes at the moment";
const WAITED_TOO_LONG: &str = "this request has waited behind others of this principal for too long; nothing was changed\nnext: send fewer at a time";

/// Time after which an operation that could not begin is refused. Its client has given up.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Requests that are sent together.
type Round = Vec<(ShardIndex, ShardRequest)>;

/// Verb and object of a change, for the audit log. `None`: nothing changes.
type Change = Option<(&'static str, String)>;

/// A running operation.
#[derive(Debug)]
struct Operation {
    client: Client,
    /// The change, as recorded in the audit log.
    change: Change,
    goal: Goal,
    phase: Phase,
    /// When it arrived. `None`: it has taken a step.
    arrived_at: Option<Instant>,
    /// The shards that have not responded yet, once for each request.
    outstanding: Vec<ShardIndex>,
    /// Sum of the counts that shards returned.
    count: u64,
    /// Encoded responses of shards that were asked for information.
    views: Vec<Bytes>,
    /// Some change has already been committed.
    committed: bool,
    /// A shard will do its part of a removal later, so `count` lacks its messages.
    is_count_partial: bool,
    refused: Option<(MessageOutcome, Code)>,
    /// The quota that its latest proposal counts against.
    quota: Option<Quota>,
    /// An event was sent to the cluster shard. This node must have applied it before the operation
    /// continues.
    awaits_cluster: bool,
    /// The request under way asks for the applied index of the cluster shard.
    marking: bool,
    /// Since the operation began, this node has caught up with the cluster shard.
    fresh: bool,
    /// The client is gone. The operation ends at its next step, unless it has changed something.
    is_abandoned: bool,
}

/// Work of several steps: requests of operators, and what the cluster does by itself.
#[derive(Debug, Default)]
pub(crate) struct Operations {
    running: BTreeMap<OperationId, Operation>,
    /// Operations that wait until this node has applied the cluster shard up to an index.
    catching_up: Vec<(OperationId, u64)>,
    /// Of the principals that have open requests or waiting operations. Root has no limit.
    windows: BTreeMap<PrincipalName, Window>,
    expiries: Expiries,
    recoveries: BTreeMap<u64, ForcedRecovery>,
    /// Surveys that are still collecting responses.
    pub(crate) surveys: BTreeMap<u64, Survey>,
    /// When this node has last proposed a scheduled roster.
    roster_proposed_at: Option<swarmmq_protocol::time::Instant>,
}

impl Operations {
    /// Starts what a client requests.
    pub(crate) fn begin(&mut self, cx: &mut Context, client: Client, request: OperationRequest) {
        // These need only this node and its neighbours, so they work in any state of the cluster.
        if let OperationRequest::Admin(request) = &request {
            match request {
                AdminRequest::Routes => return self.survey_routes(cx, client),
                AdminRequest::Scrub(number) => return self.survey_scrubbers(cx, client, *number),
                AdminRequest::Access(AccessRequest::Confirmations { version }) => {
                    return self.survey_confirmations(cx, client, *version);
                }
                AdminRequest::Access(AccessRequest::KeyUses) => {
                    return self.survey_key_uses(cx, client);
                }
                AdminRequest::RouteExplain { from, to } => {
                    return self.explain_route(cx, client, *from, *to);
                }
                AdminRequest::RecoveryPlan { lost } => {
                    let query = Query { lost: lost.clone(), action: RecoveryAction::Copies };
                    return self.recover(cx, client, query);
                }
                AdminRequest::Recover { lost, shard, node, last } => {
                    let action =
                        RecoveryAction::Continue { shard: *shard, node: *node, last: *last };
                    return self.recover(cx, client, Query { lost: lost.clone(), action });
                }
                _ => {}
            }
        }
        if cx.shards.is_learning() {
            let why = why_learning(cx).to_owned();
            return cx.actions.fail(&client, Code::NotLeader, &why);
        }
        let request = match request {
            OperationRequest::Resolve(frame) => {
                return self.start(cx, client, Goal::Resolve(frame), None);
            }
            OperationRequest::Subscribe(frame) => {
                return self.start(cx, client, Goal::subscribe(frame), None);
            }
            OperationRequest::Admin(request) => request,
        };
        let departure = match request {
            AdminRequest::Group(GroupRequest::Consumers { address, group }) => {
                return self.survey_consumers(cx, client, (address, group));
            }
            AdminRequest::ClockCheck | AdminRequest::ClockAccept(_) => {
                return self.survey_clocks(cx, client, request);
            }
            AdminRequest::NodeDrainIfSafe(node) => Departure::new(cx, node, None),
            AdminRequest::NodeOkToStop { node, time } if !time.is_zero() => {
                Departure::new(cx, node, Some(time))
            }
            _ => return self.start_request(cx, client, request),
        };
        self.survey_standings(cx, client, (departure, descriptions::change_of(&request)));
    }

    /// Starts the operation for an operator's request, or refuses that.
    fn start_request(&mut self, cx: &mut Context, client: Client, request: AdminRequest) {
        let change = descriptions::change_of(&request);
        match requests::goal_of(cx, &client.identity, request) {
            Ok(goal) => {
                let change = change.or_else(|| descriptions::roster_change(cx, &goal));
                self.start(cx, client, goal, change)
            }
            Err((code, why)) => cx.actions.fail(&client, code, &why),
        }
    }

    fn start(&mut self, cx: &mut Context, client: Client, goal: Goal, change: Change) {
        if let Some(code) = cx.refuses_writes().filter(|_| !goal.only_reads()) {
            return cx.actions.fail(&client, code, NO_CHANGES);
        }
        let id = OperationId(cx.numbers.next());
        let operation = Operation {
            client,
            change,
            goal,
            phase: Phase::Begun,
            arrived_at: Some(cx.now.monotonic),
            outstanding: Vec::new(),
            count: 0,
            views: Vec::new(),
            committed: false,
            is_count_partial: false,
            refused: None,
            quota: None,
            awaits_cluster: false,
            marking: false,
            fresh: false,
            is_abandoned: false,
        };
        self.running.insert(id, operation);
        self.advance(cx, id);
    }

    /// Handles the response to one request of an operation.
    pub(crate) fn responded(
        &mut self,
        cx: &mut Context,
        (id, shard): (OperationId, ShardIndex),
        response: Response,
    ) {
        let applied = cx.shards.cluster_shard().state().applied;
        let Some(operation) = self.running.get_mut(&id) else { return };
        let may_skip = operation.may_skip_shard(cx, &response);
        let at = operation.outstanding.iter().position(|it| *it == shard).expect("it was asked");
        operation.outstanding.swap_remove(at);
        close(cx, &mut self.windows, operation, &[shard]);
        match response {
            Response::Committed(Outcome::Count(mark)) if operation.marking => {
                operation.marking = false;
                operation.fresh = true;
                if mark > applied {
                    self.catching_up.push((id, mark));
                    return;
                }
            }
            response => operation.take(response, may_skip),
        }
        if operation.outstanding.is_empty() {
            self.advance(cx, id);
        }
    }

    /// Continues operations that waited for the cluster shard to apply more.
    pub(crate) fn resume(&mut self, cx: &mut Context) {
        let applied = cx.shards.cluster_shard().state().applied;
        let ready: Vec<OperationId> = self
            .catching_up
            .iter()
            .filter(|(_, mark)| *mark <= applied)
            .map(|(id, _)| *id)
            .collect();
        self.catching_up.retain(|(_, mark)| *mark > applied);
        ready.into_iter().for_each(|id| self.advance(cx, id));
    }

    /// Cancels the operations of a closed connection that have not committed anything. If they ran
    /// later, once a leader is found, they would undo newer requests of the same client via another
    /// node.
    pub(crate) fn abandon(&mut self, cx: &mut Context, connection: ConnectionId) {
        self.surveys.retain(|_, survey| !survey.is_for(connection));
        for (id, operation) in &mut self.running {
            if operation.client.connection == connection && !operation.committed {
                operation.is_abandoned = true;
                cx.actions.push(Action::Withdraw(*id));
            }
        }
    }

    /// Ends an abandoned operation: no leader has received a request of it.
    pub(crate) fn withdrawn(&mut self, cx: &mut Context, id: OperationId) {
        if let Some(operation) = self.running.remove(&id) {
            close(cx, &mut self.windows, &operation, &operation.outstanding);
        }
        self.catching_up.retain(|(waiting, _)| *waiting != id);
    }

    /// Takes the next step of an operation whose responses are all there, or lets it wait for the
    /// window of its principal. A new one passes none that waits.
    fn advance(&mut self, cx: &mut Context, id: OperationId) {
        let Some(operation) = self.running.get(&id) else { return };
        if let Some(window) = operation.window_owner().and_then(|it| self.windows.get_mut(it))
            && (operation.arrived_at.is_some() && !window.waiting.is_empty()
                || !has_capacity(cx, window))
        {
            window.waiting.insert(id);
        } else {
            self.step(cx, id);
        }
    }

    /// Lets waiting operations take a step, at most a window of each principal. Shards that are led
    /// here respond at once, so without that limit all would run in one iteration.
    pub(crate) fn take_turns(&mut self, cx: &mut Context) {
        for name in Vec::from_iter(self.windows.keys().cloned()) {
            for _ in 0..WINDOW_REQUESTS {
                let window = self.windows.get_mut(&name).filter(|it| has_capacity(cx, it));
                let Some(id) = window.and_then(|it| it.waiting.pop_first()) else { break };
                self.step(cx, id);
            }
        }
        self.windows.retain(|_, window| !window.is_empty());
        self.wake(cx);
    }

    /// Has [`Operations::take_turns`] called if an operation can take a step.
    pub(crate) fn wake(&self, cx: &mut Context) {
        if self.windows.values().any(|it| !it.waiting.is_empty() && has_capacity(cx, it)) {
            cx.timers.set(Timer::Operations, cx.now.monotonic);
        }
    }

    fn step(&mut self, cx: &mut Context, id: OperationId) {
        let Some(mut operation) = self.running.remove(&id) else { return };
        if operation.is_abandoned && !operation.committed {
            return;
        }
        if operation.arrived_at.take().is_some_and(|at| cx.now.monotonic.since(at) >= WAIT_MAX) {
            return cx.actions.fail(&operation.client, Code::Busy, WAITED_TOO_LONG);
        }
        if let Some((outcome, code)) = operation.refused {
            return operation.end_refused(cx, outcome, code);
        }
        let requests = match operation.next_step(cx) {
            Step::Fail(code, what) => return cx.actions.fail(&operation.client, code, what),
            Step::Done => return operation.finish(cx),
            Step::Propose(events) => match operation.on_behalf(cx, events) {
                Ok(requests) => requests,
                Err(denied) => {
                    let Denied { verb, address, code, why } = denied;
                    cx.actions.audit(&operation.client, verb, address, Audited::Refused(code));
                    return cx.actions.fail(&operation.client, code, why);
                }
            },
            Step::Send(requests) => requests,
            Step::Wait => {
                self.catching_up.push((id, cx.shards.cluster_shard().state().applied + 1));
                self.running.insert(id, operation);
                return;
            }
            Step::Mark => {
                operation.marking = true;
                vec![(cx.shards.cluster(), ShardRequest::Mark)]
            }
        };
        let cluster = cx.shards.cluster();
        let may_commit = !operation.marking && !matches!(operation.goal, Goal::Watch(_));
        operation.awaits_cluster =
            may_commit && requests.iter().any(|(shard, _)| *shard == cluster);
        operation.outstanding = requests.iter().map(|(shard, _)| *shard).collect();
        if let Some(name) = operation.window_owner().filter(|_| !requests.is_empty()) {
            let window = self.windows.entry(name.clone()).or_default();
            operation.outstanding.iter().for_each(|shard| window.open(*shard));
        }
        self.running.insert(id, operation);
        for (shard, request) in requests {
            cx.actions.request(shard, request, Purpose::Operation(id));
        }
    }

    #[cfg(test)]
    pub(crate) fn survey_tickets(&self) -> Vec<u64> {
        self.surveys.keys().copied().collect()
    }

    /// Whether no operation is running.
    #[cfg(test)]
    pub(crate) fn is_idle(&self) -> bool {
        self.running.is_empty() && self.windows.is_empty()
    }
}

fn has_capacity(cx: &Context, window: &Window) -> bool {
    window.has_capacity(|shard| cx.leaders.of(shard).is_some())
}

/// Takes requests of `operation` to these shards out of the window of its principal.
fn close(
    cx: &mut Context,
    windows: &mut BTreeMap<PrincipalName, Window>,
    operation: &Operation,
    shards: &[ShardIndex],
) {
    let Some(name) = operation.window_owner() else { return };
    let Some(window) = windows.get_mut(name) else { return };
    shards.iter().for_each(|shard| window.close(*shard));
    if window.is_empty() {
        windows.remove(name);
    } else if !window.waiting.is_empty() && has_capacity(cx, window) {
        cx.timers.set(Timer::Operations, cx.now.monotonic);
    }
}

impl Operation {
    /// The principal in whose window its requests count. A watch that only waits costs the leader
    /// nothing, and would keep out the release that it waits for.
    fn window_owner(&self) -> Option<&PrincipalName> {
        let only_waits = matches!(&self.goal, Goal::Watch(request) if request.step.waits());
        self.client.identity.name().filter(|_| !only_waits)
    }

    /// Whether an operation over several shards continues although one of them has no majority.
    fn may_skip_shard(&self, cx: &Context, response: &Response) -> bool {
        let is_lost = matches!(
            response,
            Response::Refused(Code::QuorumLost) | Response::Unknown(Code::QuorumLost)
        );
        is_lost
            && match &self.goal {
                Goal::Subscribe { group, .. } => group.may_skip_shard(cx),
                Goal::Search(..) => true,
                // The cluster shard has to say whether the address exists.
                Goal::Inspect(AdminRequest::AddressInfoSoFar(_)) => !self.marking,
                Goal::Inspect(request) => {
                    !requests::counts_messages(request)
                        && (self.outstanding.len() > 1 || !self.views.is_empty())
                }
                _ => false,
            }
    }

    /// Records the response of one shard. `may_skip`: the operation continues without this shard.
    fn take(&mut self, response: Response, may_skip: bool) {
        match response {
            Response::Committed(Outcome::Count(count)) => {
                self.count += count;
                // A shard without lost messages commits nothing.
                self.committed |= match self.goal {
                    Goal::PurgeLost { dry_run, .. } => !dry_run && count > 0,
                    Goal::CountAged { .. } => false,
                    _ => true,
                };
            }
            Response::Committed(Outcome::Refused(Code::NoSuchAddress | Code::NoSuchGroup))
                if self.goal.may_be_missing() => {}
            // Another request has created the address first. The next step compares the orders.
            Response::Committed(Outcome::Refused(Code::OrderConflict))
                if matches!(self.goal, Goal::Resolve(_)) => {}
            _ if may_skip => {
                self.is_count_partial |= matches!(self.goal, Goal::Search(..));
                // Repeats the request to the shards that can answer, without this one.
                if let Goal::Subscribe { group, .. } = &mut self.goal {
                    group.prepare_again();
                }
            }
            // A shard that cannot be reached now removes it when it has a leader again.
            Response::Refused(_) | Response::Unknown(_)
                if self.goal.is_removal() && self.phase == Phase::Sent =>
            {
                self.is_count_partial = true
            }
            Response::Committed(Outcome::Refused(code)) | Response::Refused(code) => {
                // Another shard may still commit its part.
                let outcome = self.refused.map_or(MessageOutcome::Failed, |(outcome, _)| outcome);
                self.refused = Some((outcome, code));
            }
            Response::Unknown(code) => self.refused = Some((MessageOutcome::Unknown, code)),
            Response::Found(view) => self.views.push(view),
            Response::Committed(_)
            | Response::Joined { .. }
            | Response::Settled(_)
            | Response::Offered(_)
            | Response::Taken(..) => self.committed = true,
        }
    }

    fn next_step(&mut self, cx: &Context) -> Step {
        let leads = cx.shards.cluster_shard().is_serving();
        if std::mem::take(&mut self.awaits_cluster) && !leads {
            return Step::Mark;
        }
        if let (&Goal::CountAged { of, accepts: true, .. }, Phase::Sent) = (&self.goal, &self.phase)
        {
            match clocks::after_count(cx, of, self.count) {
                Ok(goal) => (self.goal, self.phase) = (goal, Phase::Begun),
                Err(why) => return Step::Fail(Code::State, why),
            }
        }
        let is_fresh = leads || self.fresh;
        match self.goal.step(cx, &mut self.phase, is_fresh) {
            // The cluster shard may know what this node does not know yet.
            Step::Fail(..) if !is_fresh => Step::Mark,
            Step::Done if clocks::is_unlogged(cx, &self.goal) => Step::Wait,
            step => step,
        }
    }

    /// The table that the operation adds to now.
    fn table(&self, cx: &Context) -> Option<Table> {
        let catalog = cx.shards.catalog();
        match &self.goal {
            Goal::Subscribe { group, .. } | Goal::CreateGroup(group) => {
                let groups =
                    if group.address().is_wildcard() { tables::INHERITED } else { tables::GROUPS };
                Some(catalog.addresses.get(group.address()).map_or(tables::ADDRESSES, |_| groups))
            }
            Goal::Resolve(_) | Goal::Create { .. } => Some(tables::ADDRESSES),
            Goal::Catalog(event) => Table::of(event),
            _ => None,
        }
    }

    /// Requests that propose `events` for the principal of the client, within its quotas.
    fn on_behalf(
        &mut self,
        cx: &Context,
        events: Vec<(ShardIndex, Command)>,
    ) -> Result<Round, Denied> {
        self.quota = events.iter().find_map(|(_, event)| tables::quota_of(event));
        let propose = |(shard, event)| match self.client.identity.name() {
            None => Ok((shard, ShardRequest::Propose(event))),
            Some(name) => Ok((
                shard,
                ShardRequest::Propose(rights::on_behalf(cx.shards.catalog(), name, event)?),
            )),
        };
        events.into_iter().map(propose).collect()
    }

    /// Ends an operation that a shard refused.
    fn end_refused(self, cx: &mut Context, outcome: MessageOutcome, code: Code) {
        // A shard has seen a removal that this node does not know yet.
        if let (Goal::Subscribe { frame, .. }, Code::NoSuchGroup | Code::NoSuchAddress) =
            (&self.goal, code)
        {
            let (code, why) = why_gone(&frame.address, &frame.group, code == Code::NoSuchGroup);
            return cx.actions.fail(&self.client, code, &why);
        }
        if code == Code::PositionGone {
            return cx.actions.fail(&self.client, code, positions::GONE);
        }
        // No shard has a group that the catalog refuses. At most its address was committed.
        let is_group_refused = self.awaits_cluster
            && matches!(self.goal, Goal::Subscribe { .. } | Goal::CreateGroup(_));
        // Some shards have committed the change, so the outcome is neither ok nor failed.
        let (outcome, message) = if self.committed && matches!(self.goal, Goal::Move { .. }) {
            (MessageOutcome::Unknown, MOVE_PENDING.into())
        } else if self.committed && !is_group_refused {
            (
                MessageOutcome::Unknown,
                "a shard did not confirm the change, others have applied it".into(),
            )
        } else if code == Code::TooFewNodes {
            (outcome, TOO_FEW_NODES.into())
        } else if self.awaits_cluster && code == Code::MemoryFull {
            (outcome, NO_MEMORY.into())
        } else if let Some(quota) = self.quota.filter(|_| code == Code::Quota) {
            (outcome, tables::beyond_quota(quota))
        } else {
            // Clients explain the other codes.
            let full = self.table(cx).filter(|_| code == Code::Limit);
            (outcome, full.map(Table::refusal).unwrap_or_default())
        };
        if let Some((verb, address)) = self.change {
            let is_unknown = outcome == MessageOutcome::Unknown;
            let audited = if is_unknown { Audited::Unknown } else { Audited::Refused(code) };
            cx.actions.audit(&self.client, verb, address, audited);
        } else if matches!(code, Code::Quota | Code::NotAllowed) {
            // Refusals by the system itself are not recorded in the audit log.
            cx.actions.audit(&self.client, "use", "*".to_owned(), Audited::Refused(code));
        }
        cx.actions.respond(&self.client, &Reply { outcome, code: code.number(), message });
    }

    /// Responds to the client with what one leader has found, as far as it may see that.
    fn forward<T: Field>(mut self, cx: &mut Context, response: fn(T) -> AdminResponse) {
        match self.views.pop().map(Field::from_bytes) {
            Some(Ok(found)) => {
                let mut response = response(found);
                self.hide_letters_of_others(cx, &mut response);
                cx.actions.respond(&self.client, &AdminReply(response))
            }
            _ => cx.actions.fail(
                &self.client,
                Code::Malformed,
                "the leader's response cannot be read",
            ),
        }
    }

    /// Removes what `response` tells of the dead letters of groups that are closed to the client.
    fn hide_letters_of_others(&self, cx: &Context, response: &mut AdminResponse) {
        let catalog = cx.shards.catalog();
        let Some(rights) = Rights::of_client(catalog, &self.client.identity) else { return };
        match (&self.goal, response) {
            (Goal::DeadLetters(request), AdminResponse::DeadLetters(page)) => {
                rights.hide_letters(catalog, request.about().0, page)
            }
            (Goal::List(query), AdminResponse::Messages(page)) => {
                rights.hide_listed(catalog, &query.address, page)
            }
            (_, AdminResponse::Message(Some(message))) => rights.hide_reasons(catalog, message),
            _ => {}
        }
    }

    /// Responds to the client with the message that a shard has found, if it may see that.
    fn found(self, cx: &mut Context) {
        let views = self.views.iter().cloned().map(Option::<Box<StoredMessage>>::from_bytes);
        let Ok(views) = views.collect::<Result<Vec<_>, _>>() else {
            let why = "the leader's response cannot be read";
            return cx.actions.fail(&self.client, Code::Malformed, why);
        };
        let mut found = views.into_iter().flatten().next();
        // A duplicate would learn of a named message too.
        if matches!(self.goal, Goal::Search(goal::Sought::Id(..))) {
            found = rights::visible_message(cx.shards.catalog(), &self.client.identity, found);
        }
        if found.is_none() && self.is_count_partial {
            let why = "a shard without a majority may have the message; the others do not";
            return cx.actions.fail(&self.client, Code::QuorumLost, why);
        }
        let mut response = AdminResponse::Message(found);
        self.hide_letters_of_others(cx, &mut response);
        cx.actions.respond(&self.client, &AdminReply(response));
    }

    /// Responds to the client: nothing is missing any more.
    fn finish(mut self, cx: &mut Context) {
        let existed = match &self.goal {
            Goal::CreateGroup(group) => !group.is_new(),
            Goal::Create { .. } | Goal::Move { .. } => !self.committed,
            _ => false,
        };
        if let Some((verb, address)) = self.change.take().filter(|_| !existed) {
            cx.actions.audit(&self.client, verb, address, Audited::Done);
        }
        let response = match self.goal {
            Goal::Subscribe { frame, group } => {
                let (client, prepared) = (self.client, group.into_prepared());
                return cx.actions.push(Action::OpenSubscription { client, frame, prepared });
            }
            Goal::Resolve(frame) => {
                return cx.actions.respond(&self.client, &resolved(cx, &frame.address.base()));
            }
            Goal::Inspect(request) => {
                let is_visible = rights::visible(cx.shards.catalog(), &self.client.identity);
                match addresses::inspect(cx, &request, self.views, is_visible) {
                    Ok(response) => response,
                    Err((code, why)) => return cx.actions.fail(&self.client, code, why),
                }
            }
            Goal::DeadLetters(_) if !self.views.is_empty() => {
                return self.forward(cx, AdminResponse::DeadLetters);
            }
            Goal::CountAged { of, .. } => {
                AdminResponse::ClockCheck(ClockCount { messages_max: self.count, ..of })
            }
            Goal::Search(_) => return self.found(cx),
            Goal::List(_) => return self.forward(cx, AdminResponse::Messages),
            Goal::Inventory(_) => return self.forward(cx, AdminResponse::Inventory),
            Goal::Export(_) => return self.forward(cx, AdminResponse::Export),
            Goal::Watch(_) => return self.forward(cx, AdminResponse::Watch),
            Goal::Catalog(CatalogEvent::ProducerEpochIssued { name }) => {
                let producer = mac::producer_of(cx.config.cluster, &name);
                let owner = self.client.identity.name();
                AdminResponse::Producer {
                    producer: owner
                        .map_or(producer, |owner| mac::owned_by(owner.as_str(), producer)),
                    epoch: ProducerEpoch(self.count),
                }
            }
            Goal::CreateGroup(_)
            | Goal::Create { .. }
            | Goal::Change { .. }
            | Goal::Control { .. }
            | Goal::Move { .. }
            | Goal::Depart(_)
            | Goal::Catalog(_) => {
                return cx.actions.respond(&self.client, &Reply::ok());
            }
            _ if self.is_count_partial => return cx.actions.respond(&self.client, &Reply::ok()),
            Goal::Remove { .. }
            | Goal::Purge { .. }
            | Goal::PurgeLost { .. }
            | Goal::Seek { .. }
            | Goal::Single(..)
            | Goal::RemoveGroup { .. }
            | Goal::RedriveOwn { .. }
            | Goal::DeadLetters(_) => AdminResponse::Count { messages: self.count, skipped: None },
        };
        cx.actions.respond(&self.client, &AdminReply(response));
    }
}

/// Where clients find an existing address.
fn resolved(cx: &Context, address: &Address) -> Resolved {
    let catalog = cx.shards.catalog();
    let (entry, version) = (&catalog.addresses[address], catalog.version(address));
    Resolved {
        order: entry.order,
        version,
        shards: entry.shards,
        message_bytes_max: entry.settings.message_bytes_max as u32,
    }
}
