//! Forwards requests to the leader of a shard, on whatever node it is.
//!
//! If the leader is lost, a request is repeated at the next leader, provided that repeating it is
//! harmless.
//!
//! A request is *unsure* if a leader may have received it but did not answer. If another leader
//! then refuses it, the outcome is unknown instead of failed (safety rule 2).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use swarmmq_admin::dead_letter::DeadLetterRequest;
use swarmmq_catalog::event::CatalogEvent;
use swarmmq_protocol::{
    error::Code,
    id::ShardId,
    id::{NodeId, Term},
    time::Instant,
};
use swarmmq_queues::{bug::Bug, event::Event, outcome::Outcome};
use swarmmq_replica::{
    figures::Counts,
    shard::{Response, delivery::SubscriberId, entry::Command, set::ShardIndex},
};

use crate::{
    context::{Context, leaders::KnownLeader, timers::Timer},
    messages::{
        action::{Action, Completed},
        peer::LeaderReport,
        purpose::{OperationId, Purpose},
        request::ShardRequest,
    },
};

/// Time limit of a request without a response.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
/// Pause between checks for requests over the time limit.
const CHECK_PAUSE: Duration = Duration::from_millis(250);

impl ShardRequest {
    /// Whether it removes a queue or group. Its revision protects what is created later.
    fn removes(&self) -> bool {
        matches!(
            self,
            Self::Propose(Command::Queues(Event::QueueRemoved { .. } | Event::GroupRemoved { .. }))
        )
    }

    /// Whether a repeated request has the same effect as a single one.
    fn is_repeatable(&self) -> bool {
        match self {
            Self::Propose(Command::Queues(event)) => !matches!(
                event,
                Event::QueuePurged { .. }
                    | Event::Cancelled(_)
                    | Event::Expedited(_)
                    | Event::GroupRepositioned { .. }
            ),
            Self::Propose(Command::Catalog(CatalogEvent::Access(event))) => event.is_repeatable(),
            Self::Propose(Command::Catalog(event)) => !matches!(
                event,
                CatalogEvent::GroupControlled { .. } | CatalogEvent::ProducerEpochIssued { .. }
            ),
            // The consumer has another subscriber id at the next leader.
            Self::Settle { .. } => false,
            // The second response would not count what the first request has moved.
            Self::DeadLetters(request) => matches!(request, DeadLetterRequest::List { .. }),
            Self::PurgeLost { dry_run, .. } => *dry_run,
            _ => true,
        }
    }
}

/// A request without a response yet.
#[derive(Debug)]
struct PendingRequest {
    shard: ShardIndex,
    request: ShardRequest,
    purpose: Purpose,
    /// Node that has the request. `None`: no leader is known.
    at: Option<NodeId>,
    /// A lost leader may have received it.
    unsure: bool,
    since: Instant,
}

/// Requests on their way to shard leaders.
#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    /// Requests sent to shard leaders and not answered yet, by number.
    pending: BTreeMap<u64, PendingRequest>,
    /// The joins among them.
    joins: BTreeSet<(SubscriberId, u64)>,
    /// Messages of clients that were forwarded to another node.
    pub(crate) forwarded_total: u64,
}

impl Forwarding {
    /// Counts the messages that have waited for more than a second. Cost: O(requests).
    pub(crate) fn count_waiting(&self, cx: &Context, into: &mut BTreeMap<ShardId, Counts>) {
        for pending in self.pending.values() {
            let waited = cx.now.monotonic.since(pending.since);
            if let ShardRequest::Publish(_, batch) = &pending.request
                && waited > Duration::from_secs(1)
            {
                let counts = into.entry(cx.shards[pending.shard].id()).or_default();
                counts.count(&batch.lane().address, |it| {
                    it.confirm.add(waited, batch.count().into())
                });
            }
        }
    }

    /// Sends a request to the leader of a shard. `purpose` decides who gets the response.
    pub(crate) fn request(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        request: ShardRequest,
        purpose: Purpose,
    ) {
        let since = cx.now.monotonic;
        let pending = PendingRequest { shard, request, purpose, at: None, unsure: false, since };
        let number = self.insert(cx, pending);
        cx.timers.set_by(Timer::Requests, since + CHECK_PAUSE);
        self.dispatch(cx, number);
    }

    /// Keeps a request under a new number, which it returns.
    fn insert(&mut self, cx: &mut Context, pending: PendingRequest) -> u64 {
        let number = cx.numbers.next();
        if let Purpose::Join { subscriber, .. } = pending.purpose {
            self.joins.insert((subscriber, number));
        }
        assert!(self.pending.insert(number, pending).is_none(), "no number is used twice");
        number
    }

    fn remove(&mut self, number: u64) -> Option<PendingRequest> {
        let pending = self.pending.remove(&number)?;
        if let Purpose::Join { subscriber, .. } = pending.purpose {
            self.joins.remove(&(subscriber, number));
        }
        Some(pending)
    }

    /// Sends a pending request to the known leader. Without one, it waits.
    fn dispatch(&mut self, cx: &mut Context, number: u64) {
        let Some(pending) = self.pending.get_mut(&number) else { return };
        let shard = pending.shard;
        let Some((_, to)) = cx.leaders.of(shard) else { return };
        pending.at = Some(to);
        cx.shards.quiet_mut(shard).group.requested(cx.now.monotonic);
        if let ShardRequest::Publish(_, batch) = &pending.request
            && to != cx.config.node
        {
            self.forwarded_total += u64::from(batch.count());
        }
        cx.actions.push(Action::Dispatch { to, shard, number, request: pending.request.clone() });
    }

    /// Handles the report of a leader on one of its shards.
    pub(crate) fn leader_reported(&mut self, cx: &mut Context, from: NodeId, report: LeaderReport) {
        let Some(shard) = cx.shards.find(report.shard) else { return };
        if !cx.leaders.store_report(shard, report.clone()) {
            return;
        }
        if cx.shards.quiet_mut(shard).group.superseded(report.term) {
            cx.shards.mark(shard);
        }
        cx.shards.quiet_mut(shard).membership_announced(
            &report.voters,
            &report.learners,
            report.applied,
            report.is_settled,
        );
        self.leader_found(cx, shard, report.term, from);
    }

    /// Handles the complete list of shards that `from` leads. A leader may step down without a
    /// successor, and would otherwise still get requests.
    pub(crate) fn leaderships_reported(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        reports: &[LeaderReport],
    ) {
        for index in cx.shards.indices() {
            let shard = cx.shards[index].id();
            if cx.leaders.is(index, from) && reports.iter().all(|report| report.shard != shard) {
                self.leader_lost(cx, index);
            }
        }
    }

    /// Follows a shard of this node that may have gained or lost leadership.
    pub(crate) fn follow_own_shard(&mut self, cx: &mut Context, shard: ShardIndex) {
        let me = cx.config.node;
        if cx.shards[shard].is_serving() {
            self.leader_found(cx, shard, cx.shards[shard].term(), me);
        } else if cx.leaders.is(shard, me) {
            self.leader_lost(cx, shard);
        }
    }

    /// Records a new leader and sends it the requests that are open for its shard.
    pub(crate) fn leader_found(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        term: Term,
        node: NodeId,
    ) {
        match cx.leaders.of(shard) {
            Some((known, of)) if known > term || (known == term && of == node) => return,
            _ => cx.leaders.all[shard] = KnownLeader::Known { term, node },
        }
        // A leader of an earlier term no longer answers, or answers too late.
        for number in self.numbers(|pending| pending.shard == shard) {
            self.retry(cx, number, true);
        }
        cx.actions.push(Action::LeaderChanged(shard));
    }

    /// Records that a shard has no known leader.
    pub(crate) fn leader_lost(&mut self, cx: &mut Context, shard: ShardIndex) {
        if cx.leaders.of(shard).is_some() {
            cx.leaders.all[shard] = KnownLeader::Unknown { since: cx.now.monotonic };
            cx.actions.push(Action::LeaderChanged(shard));
        }
    }

    /// Repeats a request whose leader is lost. `perhaps`: that leader may have received it.
    fn retry(&mut self, cx: &mut Context, mut number: u64, perhaps: bool) {
        let Some(pending) = self.pending.get_mut(&number) else { return };
        if pending.at.take().is_some() {
            pending.unsure |= perhaps;
            if perhaps && !pending.request.is_repeatable() {
                self.finish(cx, number, Response::Unknown(Code::NotLeader));
                return;
            }
        }
        if matches!(pending.purpose, Purpose::Join { .. }) {
            // Each copy of a join needs its own number, because both may reach the same leader. At
            // the second copy the leader takes back its deliveries since the first, so the first
            // response must not open the feed.
            let pending = self.remove(number).expect("found above");
            number = self.insert(cx, pending);
        }
        self.dispatch(cx, number);
    }

    /// `node` is unreachable: repeats all requests that it has not answered.
    pub(crate) fn node_lost(&mut self, cx: &mut Context, node: NodeId) {
        for shard in cx.shards.indices() {
            if cx.leaders.is(shard, node) {
                self.leader_lost(cx, shard);
            }
        }
        for number in self.numbers(|pending| pending.at == Some(node)) {
            self.retry(cx, number, true);
        }
    }

    /// Takes a response. If the node no longer leads the shard, the request goes to the next
    /// leader.
    pub(crate) fn responded(
        &mut self,
        cx: &mut Context,
        number: u64,
        from: NodeId,
        response: Response,
    ) {
        let Some(pending) = self.pending.get(&number) else { return };
        if pending.at != Some(from) {
            return;
        }
        let shard = pending.shard;
        let perhaps = match response {
            Response::Refused(Code::NotLeader) => false,
            Response::Unknown(Code::NotLeader) => true,
            // No client would repeat it at the next leader.
            Response::Refused(Code::LogStopped) | Response::Unknown(Code::LogStopped)
                if matches!(pending.purpose, Purpose::Departure) =>
            {
                true
            }
            response => {
                self.finish(cx, number, response);
                return;
            }
        };
        if cx.leaders.is(shard, from) {
            self.leader_lost(cx, shard);
        }
        self.retry(cx, number, perhaps);
    }

    fn finish(&mut self, cx: &mut Context, number: u64, response: Response) {
        let Some(pending) = self.remove(number) else { return };
        let is_unsure = pending.unsure && !cx.config.bugs.has(Bug::ReportUnknownAsFailed);
        let response = match response {
            // This copy was refused, but an earlier one may have been committed.
            Response::Refused(code) if is_unsure => Response::Unknown(code),
            // The same holds for a removal that finds nothing: that copy's count is lost.
            Response::Committed(Outcome::Refused(code))
                if is_unsure && pending.request.removes() =>
            {
                Response::Unknown(code)
            }
            response => response,
        };
        let from = pending.at.unwrap_or(cx.config.node);
        cx.actions.push(Action::Complete(Completed {
            purpose: pending.purpose,
            shard: pending.shard,
            from,
            response,
            is_unsure,
        }));
    }

    /// Ends requests over the time limit: no leader is known, or it does not answer.
    pub(crate) fn expire(&mut self, cx: &mut Context) {
        let now = cx.now.monotonic;
        cx.timers.set(Timer::Requests, (!self.pending.is_empty()).then_some(now + CHECK_PAUSE));
        let is_overdue = |pending: &PendingRequest| {
            now.since(pending.since) >= REQUEST_TIME_MAX
                && !matches!(pending.purpose, Purpose::Departure)
        };
        for number in self.numbers(is_overdue) {
            let was_sent = self.pending[&number].at.is_some();
            let response = if was_sent {
                Response::Unknown(Code::QuorumLost)
            } else {
                Response::Refused(Code::QuorumLost)
            };
            self.finish(cx, number, response);
        }
    }

    /// Cancels the requests of an operation, unless a leader may have received one.
    pub(crate) fn withdraw(&mut self, cx: &mut Context, operation: OperationId) {
        let is_its = |pending: &PendingRequest| matches!(pending.purpose, Purpose::Operation(id) if id == operation);
        let was_sent =
            |pending: &PendingRequest| is_its(pending) && (pending.at.is_some() || pending.unsure);
        if !self.pending.values().any(was_sent) {
            self.pending.retain(|_, pending| !is_its(pending));
            cx.actions.push(Action::Withdrawn(operation));
        }
    }

    /// Cancels the joins of a subscription that has ended. Leaders that may have received one
    /// remove the consumer.
    pub(crate) fn cancel_joins(&mut self, cx: &mut Context, of: SubscriberId) {
        while let Some((_, number)) = self.joins.range((of, 0)..=(of, u64::MAX)).next().copied() {
            let pending = self.remove(number).expect("a listed join is pending");
            if let Some(node) = pending.at {
                let request = ShardRequest::Leave { subscriber: of.0 };
                cx.actions.notify(node, pending.shard, request);
            }
        }
    }

    fn numbers(&self, is_meant: impl Fn(&PendingRequest) -> bool) -> Vec<u64> {
        self.pending
            .iter()
            .filter(|(_, pending)| is_meant(pending))
            .map(|(number, _)| *number)
            .collect()
    }

    /// Number of the latest request without a response.
    #[cfg(test)]
    pub(crate) fn latest(&self) -> Option<u64> {
        self.pending.last_key_value().map(|(number, _)| *number)
    }
}
