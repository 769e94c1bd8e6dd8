//! Pulls of the clients at this node, and the use of their receipts.
//!
//! A pull asks the shards of its address what they offer, and takes from as few as it needs. If
//! nothing is ready it waits in line with the other pulls of its group, for which this node keeps
//! one request open at each shard. Leases are replicated state, and not here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use swarmmq_protocol::{
    error::{Code, Outcome},
    frame::{Pull, Pulled, PulledItem, Response as Reply, SettleReceipt},
    limits::{
        LEASE_MIN, PULL_BYTES_MAX, PULL_MESSAGES_MAX, PULLS_PER_CONNECTION_MAX,
        SEALED_BYTES_DEFAULT,
    },
    order::Order,
    time::Instant,
};
use swarmmq_queues::{
    event::Event,
    lease::{ReceiptUse, Take},
    outcome::Outcome as Applied,
};
use swarmmq_replica::shard::{
    Response,
    delivery::{Offer, PullRequest, PullStep, Taken},
    set::ShardIndex,
};

use super::{Clients, connection::Request};
use crate::{
    budget::Reservation,
    context::{Context, timers::Timer, why_learning},
    messages::{io::ConnectionId, peer::GroupKey, purpose::Purpose, request::ShardRequest},
    wording::why_gone,
};

const AT_LIMIT: &str = "messages wait, but the group begins no new ones: it has reached consumer.max_active, or its share of the memory\nnext: settle the messages that it holds, or raise the limit; `swarmmq group ls ADDRESS` names it";

/// A pull without a response yet.
#[derive(Debug)]
struct OpenPull {
    connection: ConnectionId,
    request: u64,
    /// The request, with the lease of the address if it named none.
    frame: Pull,
    /// Catalog revision of the group.
    revision: u64,
    shards: Vec<ShardIndex>,
    /// End of its wait.
    until: Instant,
    /// Requests to shards without a response. Zero: the pull waits in line.
    outstanding: usize,
    /// What shards have offered, and the pull has not tried to take yet.
    offers: Vec<(ShardIndex, Offer)>,
    items: Vec<PulledItem>,
    failure: Option<(Outcome, Code)>,
    /// Shards in which a limit keeps the group from its messages. While the pull waits, its line
    /// has them.
    limited: BTreeSet<ShardIndex>,
    _reserved: Reservation,
}

impl OpenPull {
    fn key(&self) -> GroupKey {
        (self.frame.address.clone(), self.frame.group.clone())
    }

    fn request(&self, step: PullStep) -> ShardRequest {
        let (address, group) = self.key();
        ShardRequest::Pull(PullRequest { address, group, revision: self.revision, step })
    }

    fn query(&self) -> ShardRequest {
        self.request(PullStep::Query(self.frame.id, self.frame.messages_max.into()))
    }
}

/// The pulls of one group that wait for a message.
#[derive(Debug, Default)]
struct Line {
    /// The one that has waited longest is first.
    pulls: VecDeque<u64>,
    /// Shards that will respond when they have a message.
    awaited: BTreeSet<ShardIndex>,
    /// Shards in which a limit keeps the group from its messages.
    limited: BTreeSet<ShardIndex>,
}

/// All pulls at this node.
#[derive(Debug, Default)]
pub(super) struct Pulls {
    open: BTreeMap<u64, OpenPull>,
    lines: BTreeMap<GroupKey, Line>,
    /// Ends of the waits of the pulls in line.
    deadlines: BTreeSet<(Instant, u64)>,
    /// Groups that can expire, and that were used since the last report.
    used: BTreeSet<GroupKey>,
    /// For the groups of addresses with several shards: the one that was taken from last. The next
    /// pull begins after it, so that those with messages take turns.
    served: BTreeMap<GroupKey, ShardIndex>,
}

impl Pulls {
    /// Groups that had a pull or a receipt since the last call, or have a waiting pull.
    pub(super) fn take_used(&mut self) -> impl Iterator<Item = GroupKey> {
        let waiting = self.lines.iter().filter(|(_, line)| !line.pulls.is_empty());
        std::mem::take(&mut self.used).into_iter().chain(waiting.map(|(key, _)| key.clone()))
    }

    fn note_use(&mut self, cx: &Context, key: GroupKey) {
        let expiring = &cx.shards.catalog().expiring;
        let of = [(key.0.base(), None), (key.0.clone(), Some(key.1.clone()))];
        if of.iter().any(|of| expiring.contains_key(of)) {
            self.used.insert(key);
        }
    }

    /// Takes a pull out of its line, if it waits there.
    fn leave_line(&mut self, id: u64) {
        let pull = self.open.get_mut(&id).expect("the caller has it");
        if self.deadlines.remove(&(pull.until, id)) {
            let line = self.lines.get_mut(&pull.key()).expect("a pull waits in a line");
            line.pulls.retain(|other| *other != id);
            pull.limited.clone_from(&line.limited);
        }
    }

    /// The client of a pull is gone. If shards still work on it, it ends with their responses.
    pub(super) fn abandon(&mut self, id: u64) {
        self.leave_line(id);
        if self.open[&id].outstanding == 0 {
            self.open.remove(&id);
        }
    }

    fn send(&mut self, cx: &mut Context, id: u64, shard: ShardIndex, request: ShardRequest) {
        self.open.get_mut(&id).expect("the caller has it").outstanding += 1;
        cx.actions.request(shard, request, Purpose::Pull { pull: id, shard });
    }

    /// Asks all shards that can answer for their offers.
    fn query(&mut self, cx: &mut Context, id: u64) {
        let (pull, now) = (&self.open[&id], cx.now.monotonic);
        let (mut shards, request) = (cx.leaders.responding(now, &pull.shards), pull.query());
        let last = self.served.get(&pull.key());
        shards.sort_by_key(|shard| (Some(shard) <= last, *shard));
        self.open.get_mut(&id).expect("found above").offers =
            shards.iter().map(|shard| (*shard, Offer::default())).collect();
        shards.into_iter().for_each(|shard| self.send(cx, id, shard, request.clone()));
    }

    /// Takes from the shards that have offered messages.
    fn take(&mut self, cx: &mut Context, id: u64) {
        let pull = self.open.get_mut(&id).expect("the caller has it");
        let Pull { id: name, messages_max, lease, batches_keys, .. } = pull.frame;
        let lease = lease.expect("set when the pull was accepted");
        let takes = divide(&mut pull.offers, messages_max.into());
        if let Some((last, ..)) = takes.last().filter(|_| pull.shards.len() > 1)
            && self.served.insert(pull.key(), *last).is_none()
        {
            let catalog = cx.shards.catalog();
            self.served.retain(|(address, group), _| catalog.group(address, group).is_some());
        }
        for (shard, messages_max, bytes_max) in takes {
            let take =
                Take { pull: name, gateway: cx.me(), messages_max, bytes_max, lease, batches_keys };
            let request = self.open[&id].request(PullStep::Take(take));
            self.send(cx, id, shard, request);
        }
    }

    /// Lets open pulls wait for the new shards of moved addresses.
    pub(super) fn follow_moves(&mut self, cx: &mut Context) {
        let moves = &cx.shards.catalog().moves;
        let mut keys = BTreeSet::new();
        let open = self.open.values_mut().take_while(|_| !moves.is_empty());
        for pull in open.filter(|pull| moves.contains_key(&pull.frame.address.base())) {
            pull.shards = cx.shards.holding(&pull.frame.address);
            keys.insert(pull.key());
        }
        keys.iter().for_each(|key| self.watch(cx, key));
    }

    /// Makes sure that each shard of a group will wake its line.
    fn watch(&mut self, cx: &mut Context, key: &GroupKey) {
        let Some(line) = self.lines.get_mut(key) else { return };
        let Some(first) = line.pulls.front().map(|id| &self.open[id]) else {
            if line.awaited.is_empty() {
                self.lines.remove(key);
            }
            return;
        };
        for shard in first.shards.iter().copied().filter(|shard| line.awaited.insert(*shard)) {
            let purpose = Purpose::Await { group: Box::new(key.clone()), shard };
            cx.actions.request(shard, first.request(PullStep::Await), purpose);
        }
    }
}

/// Chooses what to take from which shard, and removes those offers: shard, messages and bytes.
///
/// A repeated pull takes only what it has leased before. The first shard may use what the others
/// leave of a response, which holds any usual message: another one may be first by now.
fn divide(offers: &mut Vec<(ShardIndex, Offer)>, max: u32) -> Vec<(ShardIndex, u32, u32)> {
    if offers.iter().any(|(_, offer)| offer.is_leased) {
        offers.retain(|(_, offer)| offer.is_leased);
    }
    let (mut messages_left, mut bytes_left) = (max, PULL_BYTES_MAX);
    let mut takes: Vec<(ShardIndex, u32, u32)> = Vec::new();
    offers.retain(|(shard, offer)| {
        let least =
            if takes.is_empty() && !offer.is_leased { SEALED_BYTES_DEFAULT as u32 } else { 0 };
        let (messages, bytes) = (offer.messages.min(messages_left), offer.bytes.max(least));
        let fits = messages > 0 && (bytes <= bytes_left || takes.is_empty());
        if fits {
            messages_left -= messages;
            bytes_left = bytes_left.saturating_sub(bytes);
            takes.push((*shard, messages, bytes));
        }
        !fits
    });
    if let Some((_, messages, bytes)) = takes.first_mut() {
        (*messages, *bytes) = (*messages + messages_left, *bytes + bytes_left);
    }
    takes
}

impl Clients {
    /// Starts a pull.
    pub(super) fn pull(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        request: u64,
        frame: Pull,
    ) {
        let pull = match self.accept_pull(cx, connection, request, frame) {
            Ok(pull) => pull,
            Err((code, why)) => return self.fail(connection, request, code, &why),
        };
        let id = cx.numbers.next();
        let state = self.connections.get_mut(&connection).expect("it sent this frame");
        state.pulls.insert(request, id);
        self.pulls.note_use(cx, pull.key());
        let pull = self.pulls.open.entry(id).or_insert(pull);
        if let [only] = pull.shards[..] {
            // There is nothing to choose.
            pull.offers = vec![(only, Offer { messages: 1, ..Offer::default() })];
            self.pulls.take(cx, id);
        } else {
            self.pulls.query(cx, id);
        }
    }

    fn accept_pull(
        &self,
        cx: &Context,
        connection: ConnectionId,
        request: u64,
        mut frame: Pull,
    ) -> Result<OpenPull, (Code, String)> {
        let catalog = cx.shards.catalog();
        let (open, lease_max) = (&self.connections[&connection].pulls, cx.settings.lease_max);
        let refuse = |code, why: &str| Err((code, why.to_owned()));
        if cx.shards.is_learning() {
            return refuse(Code::NotLeader, why_learning(cx));
        } else if open.contains_key(&request) {
            return refuse(Code::Exists, "a pull with this request number is open");
        } else if open.len() >= PULLS_PER_CONNECTION_MAX {
            let why = format!("a connection can have {PULLS_PER_CONNECTION_MAX} pulls open");
            return refuse(Code::Busy, &why);
        } else if !(1..=PULL_MESSAGES_MAX).contains(&frame.messages_max) {
            return refuse(Code::Limit, &format!("a pull takes 1 to {PULL_MESSAGES_MAX} messages"));
        } else if frame.lease.is_some_and(|lease| !(LEASE_MIN..=lease_max).contains(&lease)) {
            let why =
                format!("a lease lasts from {LEASE_MIN:?} to consumer.lease_max ({lease_max:?})");
            return refuse(Code::Limit, &why);
        }
        let entry = catalog.addresses.get(&frame.address);
        let Some((entry, group)) = entry.zip(catalog.group(&frame.address, &frame.group)) else {
            return refuse(Code::NoSuchGroup, "this node knows no such group");
        };
        frame.lease.get_or_insert(entry.settings.lease);
        frame.batches_keys &= entry.order == Order::Key;
        let shards = cx.shards.holding(&frame.address);
        let reserved = self.reserve_consumer(cx, connection, shards.len());
        Ok(OpenPull {
            _reserved: reserved.map_err(|why| (Code::Limit, why))?,
            connection,
            request,
            revision: group.revision,
            shards,
            until: cx.now.monotonic + frame.wait,
            frame,
            outstanding: 0,
            offers: Vec::new(),
            items: Vec::new(),
            failure: None,
            limited: BTreeSet::new(),
        })
    }

    /// Ends the wait of a pull. It gets its response as usual.
    pub(super) fn cancel_pull(&mut self, cx: &mut Context, connection: ConnectionId, request: u64) {
        let Some(id) = self.connections[&connection].pulls.get(&request).copied() else { return };
        self.pulls.leave_line(id);
        let pull = self.pulls.open.get_mut(&id).expect("a connection's pulls are open");
        pull.until = cx.now.monotonic;
        if pull.outstanding == 0 {
            self.advance_pull(cx, id);
        }
    }

    /// Handles the response of one shard to a pull.
    pub(super) fn pull_responded(
        &mut self,
        cx: &mut Context,
        id: u64,
        shard: ShardIndex,
        response: Response,
    ) {
        let Some(pull) = self.pulls.open.get_mut(&id) else { return };
        pull.outstanding -= 1;
        pull.limited.remove(&shard);
        let next = match response {
            // Other shards may have messages, and the limit may end during the wait.
            Response::Refused(Code::Limit) => {
                pull.limited.insert(shard);
                None
            }
            Response::Offered(offer) => {
                match pull.offers.iter_mut().find(|(of, _)| *of == shard) {
                    Some((_, place)) => *place = offer,
                    None => pull.offers.push((shard, offer)),
                }
                None
            }
            Response::Taken(taken, first_leases) => {
                let (shard, mut first_leases) = (cx.shards[shard].id(), first_leases.into_iter());
                pull.items.extend(taken.into_iter().map(|taken| {
                    let Taken { lease, remaining, failures, reason, sealed } = taken;
                    let first_leased_at = first_leases.next();
                    PulledItem {
                        shard,
                        lease,
                        remaining,
                        failures,
                        first_leased_at,
                        reason,
                        sealed,
                    }
                }));
                None
            }
            // The shard could not answer when the group was created, or has lost it since.
            Response::Refused(Code::NotOpen) | Response::Unknown(Code::NotOpen) => {
                let Pull { address, group, .. } = &pull.frame;
                let catalog = cx.shards.catalog();
                let exists = catalog
                    .group(address, group)
                    .is_some_and(|known| known.revision == pull.revision);
                let preparation =
                    ShardRequest::preparation(cx.shards.catalog(), address, group, cx.now.wall)
                        .filter(|_| exists);
                if preparation.is_none() {
                    pull.failure = Some((Outcome::Failed, Code::NoSuchGroup));
                }
                preparation
            }
            Response::Refused(code) | Response::Committed(Applied::Refused(code)) => {
                pull.failure.get_or_insert((Outcome::Failed, code));
                None
            }
            Response::Unknown(code) => {
                pull.failure = Some((Outcome::Unknown, code));
                None
            }
            Response::Committed(_) => Some(pull.query()),
            Response::Joined { .. } | Response::Settled(_) | Response::Found(_) => {
                pull.failure = Some((Outcome::Unknown, Code::Malformed));
                None
            }
        };
        match next {
            Some(request) => self.pulls.send(cx, id, shard, request),
            None if pull.outstanding == 0 => self.advance_pull(cx, id),
            None => {}
        }
    }

    /// Takes the next step of a pull whose responses are all there.
    fn advance_pull(&mut self, cx: &mut Context, id: u64) {
        let pull = &self.pulls.open[&id];
        let may =
            self.check_lease(cx, pull.connection, &pull.frame.address, &pull.frame.group).is_ok();
        let pull = self.pulls.open.get_mut(&id).expect("found above");
        pull.offers.retain(|(_, offer)| offer.messages > 0);
        if !may {
            pull.failure.get_or_insert((Outcome::Failed, Code::NotAllowed));
        }
        if may && pull.items.is_empty() && !pull.offers.is_empty() {
            self.pulls.take(cx, id);
        } else if pull.items.is_empty() && pull.failure.is_none() && cx.now.monotonic < pull.until {
            let key = pull.key();
            cx.timers.set_by(Timer::Pulls, pull.until);
            self.pulls.deadlines.insert((pull.until, id));
            let line = self.pulls.lines.entry(key.clone()).or_default();
            line.pulls.push_back(id);
            line.limited.append(&mut pull.limited);
            self.pulls.watch(cx, &key);
        } else {
            self.finish_pull(cx, id);
        }
    }

    fn finish_pull(&mut self, cx: &mut Context, id: u64) {
        let pull = self.pulls.open.remove(&id).expect("the caller has it");
        let OpenPull { connection, request, frame, shards, mut items, failure, limited, .. } = pull;
        let Some(state) = self.connections.get_mut(&connection) else {
            for PulledItem { shard, lease, .. } in items {
                let (address, group) = (frame.address.clone(), frame.group.clone());
                let event =
                    Event::ReceiptUsed { address, group, lease, usage: ReceiptUse::Abandon };
                let shard = cx.shards.find(shard).expect("it has responded");
                cx.actions.request(shard, ShardRequest::Propose(event.into()), Purpose::Ignore);
            }
            return;
        };
        state.pulls.remove(&request);
        // An empty response says that nothing was ready, in any shard (promise P8).
        let is_partial = cx.leaders.responding(cx.now.monotonic, &shards).len() < shards.len();
        let failure = failure.or(is_partial.then_some((Outcome::Failed, Code::QuorumLost)));
        let failure = failure.or(limited.first().map(|_| (Outcome::Failed, Code::Limit)));
        let Some((outcome, code)) = failure.filter(|_| items.is_empty()) else {
            // Copies of a pull at several nodes can have leased more than one response holds.
            let mut bytes = 0;
            items.truncate(frame.messages_max.into());
            items.retain(|item| {
                bytes += item.sealed.bytes().len();
                bytes <= PULL_BYTES_MAX as usize || bytes == item.sealed.bytes().len()
            });
            return self.send(connection, request, &Pulled { items });
        };
        let addresses = &cx.shards.catalog().addresses;
        let (outcome, (code, message)) = match code {
            Code::NoSuchGroup | Code::NoSuchAddress => {
                let has_address =
                    code == Code::NoSuchGroup && addresses.contains_key(&frame.address.base());
                (Outcome::Failed, why_gone(&frame.address, &frame.group, has_address))
            }
            Code::NotAllowed => (outcome, (code, "the rules no longer allow this pull".into())),
            Code::Limit => (outcome, (code, AT_LIMIT.into())),
            Code::Corrupt => (outcome, (code, "the next message is damaged on disk".into())),
            _ => (outcome, (code, "a shard of the address does not serve now".into())),
        };
        self.send(connection, request, &Reply { outcome, code: code.number(), message });
    }

    /// A shard has ended its wait for the line of a group.
    pub(super) fn line_woken(
        &mut self,
        cx: &mut Context,
        key: &GroupKey,
        shard: ShardIndex,
        response: &Response,
    ) {
        let line = self.pulls.lines.get_mut(key).expect("a line lasts while it awaits a shard");
        line.awaited.remove(&shard);
        line.limited.remove(&shard);
        let mut offer = match response {
            Response::Offered(offer) => Some(*offer),
            Response::Refused(Code::Limit) | Response::Unknown(Code::Limit) => {
                line.limited.insert(shard);
                Some(Offer::default())
            }
            Response::Refused(Code::QuorumLost) | Response::Unknown(Code::QuorumLost) => {
                Some(Offer::default())
            }
            // The group is missing there. Each pull finds out why.
            _ => None,
        };
        while offer.is_none_or(|offer| offer.messages > 0)
            && let Some(id) = self.pulls.lines.get(key).and_then(|line| line.pulls.front().copied())
        {
            self.pulls.leave_line(id);
            let Some(offer) = &mut offer else {
                self.pulls.query(cx, id);
                continue;
            };
            let pull = self.pulls.open.get_mut(&id).expect("a pull in line is open");
            pull.offers = vec![(shard, *offer)];
            offer.messages = offer.messages.saturating_sub(pull.frame.messages_max.into());
            self.advance_pull(cx, id);
        }
        self.pulls.watch(cx, key);
    }

    /// Responds to the pulls whose wait is over.
    pub(crate) fn end_waits(&mut self, cx: &mut Context) {
        while let Some((at, id)) = self.pulls.deadlines.first().copied()
            && at <= cx.now.monotonic
        {
            self.pulls.leave_line(id);
            self.advance_pull(cx, id);
        }
        cx.timers.set(Timer::Pulls, self.pulls.deadlines.first().map(|(at, _)| *at));
    }

    /// Proposes the use of a receipt. Only the log can tell whether its lease lasts.
    pub(super) fn settle_receipt(
        &mut self,
        cx: &mut Context,
        open: Request,
        frame: &SettleReceipt,
    ) {
        let Request { connection, number: request, reserved: _reserved } = open;
        let receipt = &frame.receipt;
        if receipt.cluster != cx.config.cluster {
            let why = "the receipt is from another cluster";
            return self.fail(connection, request, Code::WrongCluster, why);
        }
        let format = cx.shards.catalog().members.format;
        let Some(usage) = ReceiptUse::of(frame, cx.settings.lease_max, format) else {
            return self.fail(connection, request, Code::Malformed, "a receipt starts no job");
        };
        let index = match cx.shards.find_data(receipt.shard) {
            Ok(index) => index,
            Err(code) => return self.fail(connection, request, code, "no such shard"),
        };
        if cx.shards.is_learning() {
            return self.fail(connection, request, Code::NotLeader, why_learning(cx));
        }
        let (address, group) = (receipt.address.clone(), receipt.group.clone());
        self.pulls.note_use(cx, (address.clone(), group.clone()));
        let event = Event::ReceiptUsed { address, group, lease: receipt.lease, usage };
        let purpose = Purpose::Receipt { connection, request, _reserved };
        cx.actions.request(index, ShardRequest::Propose(event.into()), purpose);
    }
}
