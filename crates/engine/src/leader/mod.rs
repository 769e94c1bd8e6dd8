//! The leader's part of a node: handles requests for the shards that it leads, and sends their
//! messages to consumers on any node.

mod ack_batcher;
mod admitted;
mod consumers;
mod dead_letters;
mod jobs;
mod lost;
mod moves;
mod peeks;
mod publish;
mod queues;
mod removal;
mod settlements;
mod watches;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use swarmmq_codec::Field;
use swarmmq_protocol::{
    error::Code,
    id::{Address, GroupName, NodeId},
    time::{Instant, WallTime},
};
use swarmmq_queues::{event::Event, lease::ReceiptUse, outcome::Outcome};
use swarmmq_replica::{
    shard::{
        Response, Shard, Ticket, Work, credit::Credits, delivery::SubscriberId, entry::Command,
        set::ShardIndex,
    },
    wire::packet::Class,
};

use self::{
    ack_batcher::AckBatcher, admitted::Admitted, consumers::RemoteConsumer, moves::Moves,
    peeks::PendingPeek, publish::Duplicates, removal::Removals, settlements::PendingSettle,
    watches::Watches,
};
use crate::{
    context::{Context, stored::Promised, timers::Timer},
    messages::{action::Action, purpose::Requester, request::ShardRequest},
    positions,
    views::{addresses, backlog},
};

/// Receiver of a shard's response.
#[derive(Debug)]
enum Waiting {
    /// A request of this node or of another one.
    Reply(Requester),
    /// A receipt or a completion that ends its lease.
    Receipt(Requester),
    /// The messages at these positions in a list of settlements.
    Settle { settlement: u64, positions: Vec<Range<u64>> },
}

/// Counts since the process started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaderTotals {
    pub(crate) delivered: u64,
    pub(crate) redelivered: u64,
    pub(crate) expired: u64,
    pub(crate) settled: u64,
}

/// Responses since the last sample, for the load of this node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ResponseCounts {
    pub(crate) all: u32,
    /// Responses that report a failure of this node.
    pub(crate) failures: u32,
}

impl ResponseCounts {
    /// Counts a response. It is a failure if this node's disk or log is the cause, or if the
    /// outcome is unknown.
    fn count(&mut self, response: &Response) {
        let is_own =
            |code: &Code| matches!(code, Code::DiskFull | Code::LogStopped | Code::Corrupt);
        self.all += 1;
        self.failures += u32::from(match response {
            Response::Unknown(_) => true,
            Response::Refused(code) => is_own(code),
            _ => false,
        });
    }
}

/// Work for the shards that this node leads.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    /// Consumers on any node that receive messages from shards led here.
    remote_consumers: BTreeMap<SubscriberId, RemoteConsumer>,
    /// Ids of these consumers, by their node and the subscription's number there.
    consumer_ids: BTreeMap<(NodeId, u64), SubscriberId>,
    pub(crate) credits: Credits,
    /// Consumers whose new credit [`Leader::take_turns`] has not offered to their shards yet.
    granted: BTreeSet<SubscriberId>,
    ack_batcher: AckBatcher,
    /// Shards led here have written since waiting acknowledgements were last released.
    has_written: bool,
    /// Who gets the responses of shards.
    waiting: BTreeMap<Ticket, Waiting>,
    /// Who gets the responses to steps of pulls. They can wait for long, and are no load.
    pulls: BTreeMap<Ticket, Requester>,
    admitted: Admitted,
    /// Publishes that a limit has refused, and that have duplicates.
    duplicates: BTreeMap<Ticket, Duplicates>,
    settles: BTreeMap<u64, PendingSettle>,
    /// Peeks that wait for the disk.
    peeks: BTreeMap<u64, PendingPeek>,
    removals: Removals,
    moves: Moves,
    jobs: jobs::Jobs,
    pub(crate) watches: Watches,
    /// Addresses that producers have used and the local catalog lacks, with the time of the first
    /// attempt.
    unknown: BTreeMap<Address, Instant>,
    responses: ResponseCounts,
    pub(crate) totals: LeaderTotals,
}

impl Leader {
    /// Takes the settings of batching.
    pub(crate) fn tune(&mut self, settings: &swarmmq_admin::settings::ClusterSettings) {
        self.ack_batcher.linger_max = settings.ack_linger;
    }

    /// What the publishes in flight will take.
    pub(crate) fn promised(&self) -> &Promised {
        &self.admitted.promised
    }

    /// Handles a request for a shard. The response follows at once or later; some requests have
    /// none.
    #[expect(clippy::too_many_lines, reason = "a table with one arm for each request")]
    pub(crate) fn serve(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        requester: Requester,
        request: ShardRequest,
    ) {
        match request {
            ShardRequest::Publish(is_admin, batch) => {
                let ticket = self.ticket_for(cx, requester);
                match self.publish(cx, shard, (ticket, requester.node(cx.me())), (batch, is_admin))
                {
                    Ok(()) => self.ack_batcher.message_accepted(cx.now.monotonic),
                    Err(code) => self.responded(cx, ticket, Response::Refused(code)),
                }
            }
            ShardRequest::Propose(Command::Catalog(event))
                if cx.shards[shard].is_serving() && !cx.admit(&event, None) =>
            {
                self.reply(cx, requester, Response::Refused(Code::MemoryFull));
            }
            ShardRequest::Propose(command) => {
                match command.event().map_or(Ok(()), |it| self.prepare_change(cx, shard, it)) {
                    Ok(()) => self.propose(cx, shard, requester, command),
                    Err(code) => self.reply(cx, requester, Response::Refused(code)),
                }
            }
            ShardRequest::Prepare { .. } => match self.prepare(cx, shard, request) {
                Ok(Some(event)) => self.propose(cx, shard, requester, event.into()),
                Ok(None) => self.reply(cx, requester, Response::Committed(Outcome::Done)),
                Err(code) => self.reply(cx, requester, Response::Refused(code)),
            },
            ShardRequest::Join { .. } => self.join(cx, shard, requester, request),
            ShardRequest::Leave { subscriber } => self.leave(cx, requester, subscriber),
            ShardRequest::Depart(departure) => {
                let (ticket, mut work) = (self.ticket_for(cx, requester), Work::default());
                cx.shards.get_mut(shard).requests().depart(cx.now, &departure, ticket, &mut work);
                self.carry_out(cx, shard, work);
            }
            ShardRequest::FallSilent(departure) => {
                let response = cx.shards.get_mut(shard).requests().fall_silent(cx.now, &departure);
                self.reply(cx, requester, response);
            }
            ShardRequest::Begun { subscriber, items } => {
                if let Some(id) = self.consumer(cx, requester, subscriber) {
                    cx.shards.get_mut(shard).requests().begun(cx.now, id, &items);
                }
            }
            ShardRequest::Credit { subscriber, messages, bytes, is_awaited } => {
                self.grant(cx, requester, subscriber, (messages, bytes), is_awaited);
            }
            ShardRequest::Withdraw { subscriber, messages } => {
                self.withdraw(cx, requester, subscriber, messages);
            }
            ShardRequest::LimitRuns { subscriber, per_key } => {
                if let Some(id) = self.consumer(cx, requester, subscriber) {
                    cx.shards.get_mut(shard).requests().limit_runs(id, per_key);
                }
            }
            ShardRequest::Settle { subscriber, items } => {
                self.settle(cx, shard, requester, subscriber, &items);
            }
            ShardRequest::Pull(request) => {
                let ticket = Ticket(cx.numbers.next());
                self.pulls.insert(ticket, requester);
                if let Err(code) = cx.shards.get_mut(shard).requests().pull(request, ticket) {
                    self.responded(cx, ticket, Response::Refused(code));
                }
            }
            ShardRequest::Peek(frame) => self.peek(cx, shard, requester, frame, None),
            ShardRequest::PeekLetters { frame, groups } => {
                self.peek(cx, shard, requester, frame, Some(groups))
            }
            ShardRequest::DeadLetters(request) => {
                self.serve_dead_letters(cx, shard, requester, request)
            }
            ShardRequest::RedriveOwn { request, groups } => {
                let own = dead_letters::only_of(&groups, cx.shards[shard].data(), request);
                self.serve_dead_letters(cx, shard, requester, own)
            }
            ShardRequest::PurgeLost { address, dry_run } => {
                self.purge_lost(cx, shard, requester, address, dry_run)
            }
            ShardRequest::Export(request) => {
                cx.actions.push(Action::Export { shard, requester, step: request.step })
            }
            ShardRequest::Search(id, prefixes) => self.find(cx, shard, requester, |it, now| {
                it.data().search(it.id(), (id, &prefixes), now)
            }),
            ShardRequest::SearchName(address, key) => self.find(cx, shard, requester, |it, now| {
                it.data().search_name(it.id(), (address, &key), now)
            }),
            ShardRequest::List(query) => {
                self.find(cx, shard, requester, |it, now| it.data().list(&query, now))
            }
            ShardRequest::Inventory(query) => {
                self.find(cx, shard, requester, |it, _| it.data().inventory(&query))
            }
            ShardRequest::Job(by, verb) => self.serve_job(cx, shard, requester, by, *verb),
            ShardRequest::Watch(request) => self.watches.serve(cx, shard, requester, request),
            ShardRequest::Mark => self.inspect(cx, shard, requester, |shard| {
                Response::Committed(Outcome::Count(shard.state().applied))
            }),
            ShardRequest::Inspect { address, start } => {
                let leader = cx.me();
                self.inspect(cx, shard, requester, |shard| {
                    if positions::is_gone(shard.data(), &address, start) {
                        return Response::Refused(Code::PositionGone);
                    }
                    Response::Found(addresses::encoded(shard, leader, &address, start))
                });
            }
            ShardRequest::Backlog { address } => {
                self.inspect(cx, shard, requester, |shard| {
                    Response::Found(backlog::encoded(shard, &address))
                });
            }
            ShardRequest::CountAged { until, counted_at } => {
                self.count_aged(cx, shard, requester, (until, counted_at))
            }
        }
    }

    /// Responds with the number of messages that can end by age until `time`.
    fn count_aged(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        requester: Requester,
        (time, counted_at): (WallTime, WallTime),
    ) {
        let ending = cx.shards.catalog().expiring.iter().filter(|(_, it)| it.is_over(time));
        let ending = BTreeSet::from_iter(ending.map(|(of, _)| of.clone()));
        let ephemeral = cx.shards.catalog().ephemeral.clone();
        self.inspect(cx, shard, requester, |shard| {
            let stored_until = shard.data().in_doubt_until().max(counted_at);
            let counts = shard.data().queues.values().map(|queue| {
                let base = queue.address.base();
                let ends_whole = ephemeral.contains(&base) && ending.contains(&(base, None));
                let ends = |group: &GroupName| (queue.address.clone(), Some(group.clone()));
                queue.count_aged((time, stored_until), |group| {
                    ends_whole || ending.contains(&ends(group))
                })
            });
            Response::Committed(Outcome::Count(counts.sum()))
        });
    }

    /// Responds with what `find` makes of a shard at the present time.
    fn find<T: Field>(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        requester: Requester,
        find: impl FnOnce(&Shard, WallTime) -> T,
    ) {
        let now = cx.now.wall;
        self.inspect(cx, shard, requester, |it| Response::Found(find(it, now).to_bytes()));
    }

    /// Responds with what `find` finds in a shard led here.
    fn inspect(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        requester: Requester,
        find: impl FnOnce(&Shard) -> Response,
    ) {
        let shard = &cx.shards[shard];
        let response =
            if shard.is_serving() { find(shard) } else { Response::Refused(Code::NotLeader) };
        self.reply(cx, requester, response);
    }

    /// Ticket under which a shard answers `requester`.
    fn ticket_for(&mut self, cx: &mut Context, requester: Requester) -> Ticket {
        match requester {
            // A request of this node: the ticket is the request's own number.
            Requester::Local(number) => Ticket(number),
            Requester::Remote(..) => self.ticket(cx, Waiting::Reply(requester)),
        }
    }

    fn ticket(&mut self, cx: &mut Context, waiting: Waiting) -> Ticket {
        let ticket = Ticket(cx.numbers.next());
        self.waiting.insert(ticket, waiting);
        ticket
    }

    fn propose(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        requester: Requester,
        command: Command,
    ) {
        let ticket = match command.event() {
            Some(Event::ReceiptUsed { usage, .. })
                if !matches!(usage, ReceiptUse::Reschedule { .. }) =>
            {
                self.ticket(cx, Waiting::Receipt(requester))
            }
            _ => self.ticket_for(cx, requester),
        };
        let mut work = Work::default();
        cx.shards.get_mut(shard).requests().propose(command, Some(ticket), &mut work);
        self.carry_out(cx, shard, work);
    }

    /// Proposes events whose outcome does not matter.
    fn propose_all(&mut self, cx: &mut Context, shard: ShardIndex, events: &[Event]) {
        let mut work = Work::default();
        events.iter().for_each(|event| {
            cx.shards.get_mut(shard).requests().propose(event.clone().into(), None, &mut work)
        });
        self.carry_out(cx, shard, work);
    }

    /// Carries out what a shard has requested: deliveries first, then responses. `storage` gets the
    /// rest.
    pub(crate) fn carry_out(&mut self, cx: &mut Context, shard: ShardIndex, mut work: Work) {
        self.notify_consumers(cx, shard, &mut work);
        let responses = std::mem::take(&mut work.responses);
        let job_facts = std::mem::take(&mut work.jobs);
        if !work.rounds.is_empty() || !work.reads.is_empty() || work.snapshot.is_some() {
            cx.actions.push(Action::Store { shard, work: Box::new(work) });
        }
        for (ticket, response) in responses {
            if let Response::Taken(taken, _) = &response {
                let bytes = taken.iter().map(|taken| taken.sealed.bytes().len()).sum();
                cx.loads.count(cx.shards[shard].id(), taken.len(), bytes);
            }
            self.responded(cx, ticket, response);
        }
        if !job_facts.is_empty() {
            self.follow_jobs(cx, shard, job_facts);
        }
        if let Some(why) = cx.shards[shard].store.stopped()
            && !cx.disk.has_stopped
        {
            cx.actions.push(Action::Problem(why.to_owned()));
        }
    }

    /// Sends notices of expired leases, then deliveries.
    pub(crate) fn notify_consumers(
        &mut self,
        cx: &mut Context,
        shard: ShardIndex,
        work: &mut Work,
    ) {
        let (expired, delivered) =
            (std::mem::take(&mut work.expired), std::mem::take(&mut work.delivered));
        work.refunds.drain(..).for_each(|refund| self.refund(cx, refund));
        self.totals.expired += std::mem::take(&mut work.overdue);
        if !expired.is_empty() {
            self.announce_expired(cx, shard, expired);
        }
        if !delivered.is_empty() {
            self.deliver(cx, shard, delivered);
        }
    }

    /// Passes the response of a shard to its requester.
    fn responded(&mut self, cx: &mut Context, ticket: Ticket, response: Response) {
        let response = match self.duplicates.remove(&ticket) {
            Some(duplicates) => duplicates.response(response),
            None => response,
        };
        self.responses.count(&response);
        self.admitted.end(cx, ticket);
        if let Response::Taken(taken, _) = &response {
            self.totals.delivered += taken.len() as u64;
            self.totals.redelivered +=
                taken.iter().filter(|taken| taken.lease.attempt.0 > 1).count() as u64;
        }
        match self.waiting.remove(&ticket) {
            None => {
                let requester = self.pulls.remove(&ticket).unwrap_or(Requester::Local(ticket.0));
                self.reply(cx, requester, response);
            }
            Some(Waiting::Receipt(requester)) => {
                self.totals.settled += u64::from(response == Response::Committed(Outcome::Done));
                self.reply(cx, requester, response);
            }
            Some(Waiting::Reply(requester)) => self.reply(cx, requester, response),
            Some(Waiting::Settle { settlement, positions }) => {
                self.settled(cx, settlement, &positions, &response)
            }
        }
    }

    fn reply(&mut self, cx: &mut Context, requester: Requester, response: Response) {
        // Same class as the deliveries, so that they cannot overtake the response that announces
        // them.
        let delivers = matches!(response, Response::Joined { .. } | Response::Taken(..));
        cx.respond(requester, if delivers { Class::Delivery } else { Class::Settlement }, response);
    }

    /// Removes everything that an unreachable node waited for.
    pub(crate) fn node_lost(&mut self, cx: &mut Context, node: NodeId) {
        self.drop_consumers_of(cx, node);
        self.credits.lost(node);
        self.cancel_peeks_of(node);
    }

    /// Notes that a shard led here has written something. Waiting acknowledgements can share the
    /// disk write.
    pub(crate) fn has_written(&mut self) {
        self.has_written = true;
    }

    /// Releases the acknowledgements that have waited for other writes, if they can share one now.
    pub(crate) fn release_acks(&mut self, cx: &mut Context) {
        if std::mem::take(&mut self.has_written) {
            cx.timers.set(Timer::Acks, None);
            self.ack_batcher
                .take()
                .into_iter()
                .for_each(|it| cx.shards.get_mut(it).requests().stop_lingering());
        }
    }

    /// Releases them although no message has arrived in time.
    pub(crate) fn release_overdue_acks(&mut self, cx: &mut Context) {
        let shards = self.ack_batcher.take_overdue();
        shards.into_iter().for_each(|shard| cx.shards.get_mut(shard).requests().stop_lingering());
    }

    /// Whether no request waits for a shard.
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Number of requests that wait for a shard.
    pub(crate) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Responses since the last call.
    pub(crate) fn take_response_counts(&mut self) -> ResponseCounts {
        std::mem::take(&mut self.responses)
    }
}

#[cfg(test)]
impl Leader {
    /// Whether no request waits for a shard or for the disk.
    pub(crate) fn has_no_requests(&self) -> bool {
        self.waiting.is_empty() && self.peeks.is_empty()
    }

    /// Whether consumers at `gateway` receive messages from shards led here.
    pub(crate) fn has_consumers_at(&self, gateway: NodeId) -> bool {
        self.consumer_ids.keys().any(|(node, _)| *node == gateway)
    }
}
