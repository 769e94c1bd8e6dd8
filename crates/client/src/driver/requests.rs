//! Requests without a session: administration, the order of an address, peeking, pulls and
//! receipts.
//!
//! Each request has a deadline. After a broken connection it is repeated on the next one, unless a
//! repeat could change more than a single request. In that case it ends at once with an unknown
//! outcome. A refusal that is about a passing state, such as an election, is repeated too.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::BytesMut;
use swarmmq_admin::{
    access::AccessRequest, dead_letter::DeadLetterRequest, frame::Admin, group::GroupRequest,
    request::AdminRequest, response::AdminResponse,
};
use swarmmq_protocol::{
    envelope::Batch,
    error::{Code, Outcome},
    frame::{
        self, CancelPull, FrameError, LeaseReceipt, Peeked, Pull, Pulled, Resolved, Response,
        SettleAction, SettleReceipt,
    },
    id::{Address, Attempt, Offset, ShardId},
    time::Instant,
};

use swarmmq_seal::{ClientKeyring, Keys, Opener};

use swarmmq_session::consumer::DeliveryId;

use crate::{
    Error, Leased, Seen,
    commands::{PullCall, Request, respond},
    error::{during, refusal},
};

impl PullCall {
    /// The frame to send now: it waits only for what is left of the wait.
    fn frame(&mut self, now: Instant) -> Pull {
        let until = *self.wait_until.get_or_insert(now + self.frame.wait);
        Pull { wait: until.since(now), ..self.frame.clone() }
    }
}

impl Request {
    /// Whether the request can change the cluster.
    #[expect(clippy::too_many_lines, reason = "a table with one arm for each request")]
    fn changes(&self) -> bool {
        match self {
            Self::Admin(request, _) => match request {
                AdminRequest::AddressCreate { .. }
                | AdminRequest::MetadataSet { .. }
                | AdminRequest::AddressMakeEphemeral(_)
                | AdminRequest::GroupLimitWait { .. }
                | AdminRequest::GroupGive { .. }
                | AdminRequest::ConsumerDied(_)
                | AdminRequest::AddressSet { .. }
                | AdminRequest::OwnSettingsChange(_)
                | AdminRequest::WildcardSet { .. }
                | AdminRequest::ProducerTakeOver { .. }
                | AdminRequest::NodeDrain { .. }
                | AdminRequest::NodeDrainIfSafe(_)
                | AdminRequest::NodeOkToStop { .. }
                | AdminRequest::Override(Some(_))
                | AdminRequest::SettingSet { .. }
                | AdminRequest::TrialStart(_)
                | AdminRequest::TrialEnd { .. }
                | AdminRequest::Group(GroupRequest::Create { .. } | GroupRequest::Control { .. })
                | AdminRequest::MessageCancel(_)
                | AdminRequest::MessageRun(_)
                | AdminRequest::MessageActivate(_)
                | AdminRequest::NodeRemove { .. }
                | AdminRequest::ChooseGeneration
                | AdminRequest::Pin { .. }
                | AdminRequest::AddressMove { .. }
                | AdminRequest::ClockAccept(_)
                | AdminRequest::BackupCompleted
                | AdminRequest::BackupFollowed(_)
                | AdminRequest::Restored { .. }
                | AdminRequest::Recover { .. } => true,
                AdminRequest::Access(request) => !request.only_reads(),
                AdminRequest::Job(request) => request.verb.changes(),
                AdminRequest::DeadLetters(request) => {
                    !matches!(request, DeadLetterRequest::List { .. })
                }
                AdminRequest::AddressRemove { dry_run, .. }
                | AdminRequest::AddressPurge { dry_run, .. }
                | AdminRequest::AddressPurgeLost { dry_run, .. }
                | AdminRequest::GroupSeek { dry_run, .. }
                | AdminRequest::GroupRemove { dry_run, .. } => !dry_run,
                AdminRequest::AddressMatch { .. }
                | AdminRequest::OwnSettingsList { .. }
                | AdminRequest::GroupsOfPrincipal { .. }
                | AdminRequest::ClosedGroups { .. }
                | AdminRequest::MetadataGet { .. }
                | AdminRequest::Watch(_)
                | AdminRequest::Export(_)
                | AdminRequest::BackupKey
                | AdminRequest::MessageFind(_)
                | AdminRequest::MessageFindNamed { .. }
                | AdminRequest::MessageList(_)
                | AdminRequest::MessageInventory(_)
                | AdminRequest::History(_)
                | AdminRequest::Overview(_)
                | AdminRequest::Identify
                | AdminRequest::Override(None)
                | AdminRequest::RecoveryPlan { .. }
                | AdminRequest::AddressInfo { .. }
                | AdminRequest::AddressInfoSoFar(_)
                | AdminRequest::GroupList { .. }
                | AdminRequest::Routes
                | AdminRequest::Scrub(_)
                | AdminRequest::Placement { .. }
                | AdminRequest::RouteExplain { .. }
                | AdminRequest::ClockCheck
                | AdminRequest::SettingList
                | AdminRequest::SettingCheck { .. }
                | AdminRequest::NodeRemoveCheck { .. }
                | AdminRequest::SettingsReport
                | AdminRequest::Status
                | AdminRequest::Group(
                    GroupRequest::Consumers { .. } | GroupRequest::Backlog { .. },
                ) => false,
            },
            Self::Resolve(resolve, _) => resolve.create,
            Self::Peek(..) | Self::Keys(_) => false,
            Self::Pull(..) | Self::Receipt(..) => true,
        }
    }

    /// Whether sending the request twice has the same effect as once. This does not hold for
    /// removals: the second one would also remove what was created in between, or report that there
    /// was nothing to remove.
    fn may_repeat(&self) -> bool {
        !self.changes()
            || matches!(
                self,
                Self::Resolve(..)
                    | Self::Pull(..)
                    | Self::Receipt(..)
                    | Self::Admin(
                        AdminRequest::AddressCreate { .. }
                            | AdminRequest::AddressMakeEphemeral(_)
                            | AdminRequest::GroupLimitWait { .. }
                            | AdminRequest::GroupGive { .. }
                            | AdminRequest::ConsumerDied(_)
                            | AdminRequest::AddressSet { .. }
                            | AdminRequest::OwnSettingsChange(_)
                            | AdminRequest::WildcardSet { .. }
                            | AdminRequest::NodeDrain { .. } | AdminRequest::NodeDrainIfSafe(_) | AdminRequest::NodeOkToStop { .. }
                            | AdminRequest::Pin { .. }
                            | AdminRequest::AddressMove { .. }
                            | AdminRequest::TrialStart(_)
                            | AdminRequest::TrialEnd { .. }
                            | AdminRequest::Group(_)
                            | AdminRequest::BackupCompleted
                            | AdminRequest::MessageActivate(_)
                            | AdminRequest::Job(_)
                            | AdminRequest::BackupFollowed(_)
                            // It makes the nodes send all clients away, also its own.
                            | AdminRequest::ClockAccept(_)
                            | AdminRequest::Restored { .. }
                            | AdminRequest::Access(
                                AccessRequest::SetRoster { .. }
                                    | AccessRequest::Bound { .. }
                                    | AccessRequest::Enable { .. }
                                    | AccessRequest::JoinToken { .. }
                            )
                            | AdminRequest::SettingSet { .. }
                            // Each request starts a new epoch; only the last one is used.
                            | AdminRequest::ProducerTakeOver { .. },
                        _
                    )
            )
    }

    /// Whether the effect of one copy can be why the next one is refused.
    fn can_refuse_repetition(&self) -> bool {
        use AdminRequest::{Access, ClockAccept, Group};
        use GroupRequest::Create;
        self.is_about_leases()
            || matches!(self, Self::Admin(AdminRequest::Job(_), _))
            || matches!(self, Self::Admin(Access(AccessRequest::SetRoster { .. }), _))
            || matches!(self, Self::Admin(Group(Create { start: Some(_), .. }) | ClockAccept(_), _))
    }

    fn needs_keys(&self) -> bool {
        matches!(self, Self::Peek(..) | Self::Pull(..) | Self::Keys(_))
    }

    fn is_about_leases(&self) -> bool {
        matches!(self, Self::Pull(..) | Self::Receipt(..))
    }

    /// Whether the node counts it among the open operations or peeks of the connection.
    fn needs_place(&self) -> bool {
        matches!(self, Self::Admin(..) | Self::Resolve(..) | Self::Peek(..))
            && !matches!(self, Self::Admin(AdminRequest::Job(_), _))
    }

    /// Whether `response` is about a state that passes by itself, and a further copy does no harm.
    fn outlasts(&self, response: &Response) -> bool {
        use Code::{AddressUnknown, Busy, Draining, LogStopped, Moving, NotLeader, QuorumLost};
        let is_passing = match Code::received(response.code) {
            NotLeader | QuorumLost | Busy | Moving | AddressUnknown | Draining => true,
            LogStopped => self.is_about_leases(),
            _ => false,
        };
        is_passing && (response.outcome == Outcome::Failed || self.may_repeat())
    }

    fn is_awaited(&self) -> bool {
        match self {
            Self::Admin(_, reply) => !reply.is_closed(),
            Self::Resolve(_, reply) => !reply.is_closed(),
            Self::Peek(_, reply) => !reply.is_closed(),
            Self::Keys(reply) => !reply.is_closed(),
            Self::Pull(_, reply) => !reply.is_closed(),
            Self::Receipt(_, reply) => reply.as_ref().is_none_or(|reply| !reply.is_closed()),
        }
    }

    pub(super) fn fail(self, error: Error) {
        match self {
            Self::Admin(_, reply) => respond(reply, Err(error)),
            Self::Resolve(_, reply) => respond(reply, Err(error)),
            Self::Peek(_, reply) => respond(reply, Err(error)),
            Self::Keys(reply) => respond(reply, Err(error)),
            Self::Pull(_, reply) => respond(reply, Err(error)),
            Self::Receipt(_, Some(reply)) => respond(reply, Err(error)),
            // The lease runs out instead.
            Self::Receipt(_, None) => {}
        }
    }

    /// Ends the request without a response.
    fn give_up(self, sent: bool, why: &str) {
        let (code, message) = (Code::Deadline, why.to_owned());
        let unknown = sent && self.changes();
        self.fail(if unknown {
            Error::Unknown { code, message }
        } else {
            Error::Failed { code, message }
        });
    }
}

/// Pause before a refused request is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Requests that are under way at a time, apart from pulls, receipts and those about jobs. A node
/// would refuse more, so the others wait here in their order.
const PLACES_MAX: usize = 256;

struct PendingRequest {
    request: Request,
    until: Instant,
    /// Sent at least once, on any connection.
    sent: bool,
    /// An earlier copy has no known outcome, so a refusal does not prove that nothing changed.
    is_unsure: bool,
    /// When its latest copy was sent. From the first one on, it has one of the [`PLACES_MAX`].
    sent_at: Option<Instant>,
    /// When to repeat it.
    again_at: Option<Instant>,
    /// Why it was last put off. That is its error if no other response comes in time.
    obstacle: Option<Response>,
}

impl PendingRequest {
    fn wait_for_keys(&mut self, now: Instant) {
        let message = "the node has not sent valid keys for this principal in time".to_owned();
        let refusal = Response { outcome: Outcome::Failed, code: Code::Deadline.number(), message };
        self.put_off(now, refusal);
    }

    fn put_off(&mut self, now: Instant, obstacle: Response) {
        self.again_at = Some(now + RETRY_PAUSE);
        self.obstacle = Some(obstacle);
    }

    /// Whether a further copy can be refused in time, if that takes half as long again. One that is
    /// under way at the deadline would turn a certain failure into an unknown outcome.
    fn has_time_for_a_copy(&self, now: Instant) -> bool {
        let took = self.sent_at.map_or(Duration::ZERO, |sent_at| now.since(sent_at));
        let is_known_to_fail = self.request.changes() && !self.is_unsure;
        !is_known_to_fail
            || self.request.is_about_leases()
            || now + RETRY_PAUSE + took + took / 2 < self.until
    }

    fn refuse(self, response: &Response) {
        let is_unsure = self.is_unsure || response.outcome == Outcome::Unknown;
        let is_unknown = is_unsure && self.request.changes();
        let outcome = if is_unknown { Outcome::Unknown } else { Outcome::Failed };
        self.request.fail(refusal(&Response { outcome, ..response.clone() }));
    }
}

/// Pending requests. The program's waiting calls bound their number: a request whose caller has
/// gone is dropped.
pub(super) struct Requests {
    pending: BTreeMap<u64, PendingRequest>,
    unsent: VecDeque<u64>,
    next_request: u64,
    opener: Opener,
    /// What the gateway cannot serve, for errors.
    pub(super) outage: Option<String>,
}

impl Requests {
    /// `tag` marks the requests of this module.
    pub(super) fn new(tag: u64, keyring: &ClientKeyring) -> Self {
        Self {
            pending: BTreeMap::new(),
            unsent: VecDeque::new(),
            next_request: (tag << 48) + 1,
            opener: Opener::new(&Keys::none(keyring)),
            outage: None,
        }
    }

    /// Ends all requests with this refusal.
    pub(super) fn refuse(&mut self, response: &Response) {
        self.unsent.clear();
        for mut pending in std::mem::take(&mut self.pending).into_values() {
            pending.is_unsure |= pending.sent;
            pending.refuse(response);
        }
    }

    /// Decrypts with these keys from now on.
    pub(super) fn take_keys(&mut self, keys: &Keys) {
        self.opener.take_keys(keys);
        for pending in self.pending.values_mut().filter(|it| it.request.needs_keys()) {
            pending.again_at = pending.again_at.and(Some(Instant(0)));
            pending.obstacle.take_if(|obstacle| obstacle.code == Code::Deadline.number());
        }
    }

    /// Repeats `request` later if one of its messages is newer than the keys, which are on their
    /// way then. A repeated pull gets the same messages.
    fn awaits_keys<'a>(
        &mut self,
        now: Instant,
        request: u64,
        mut sealed: impl Iterator<Item = &'a Batch>,
    ) -> bool {
        let is_early = sealed.any(|it| self.opener.keys().precede(it.head().key_id));
        if let Some(pending) = self.pending.get_mut(&request).filter(|_| is_early) {
            pending.wait_for_keys(now);
        }
        is_early
    }

    /// Whether there are requests, and another connection could only leave their outcomes unknown.
    pub(super) fn are_bound(&self) -> bool {
        !self.is_idle() && self.pending.values().all(|it| it.sent && !it.request.may_repeat())
    }

    /// Whether no request is pending.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn submit(&mut self, request: Request, until: Instant) {
        let pending = PendingRequest {
            request,
            until,
            sent: false,
            is_unsure: false,
            sent_at: None,
            again_at: None,
            obstacle: None,
        };
        self.pending.insert(self.next_request, pending);
        self.unsent.push_back(self.next_request);
        self.next_request += 1;
    }

    /// Writes unsent requests, and ends those past their deadline.
    pub(super) fn pump(&mut self, now: Instant, out: &mut BytesMut) {
        self.expire(now);
        for (request, pending) in &mut self.pending {
            if pending.again_at.take_if(|at| *at <= now).is_some() {
                self.unsent.push_back(*request);
            } else if let Request::Pull(call, reply) = &mut pending.request
                && pending.sent
                && reply.is_closed()
                && !std::mem::replace(&mut call.is_cancelled, true)
            {
                frame::encode(&CancelPull, *request, out);
            }
        }
        let has_place =
            |pending: &&PendingRequest| pending.request.needs_place() && pending.sent_at.is_some();
        let mut places_taken = self.pending.values().filter(has_place).count();
        for request in std::mem::take(&mut self.unsent) {
            let Some(pending) = self.pending.get_mut(&request) else { continue };
            if !pending.request.is_awaited() {
                // The program stopped waiting before the request was sent, so it is not sent.
                self.pending.remove(&request);
                continue;
            }
            // Nothing is leased that could not be opened.
            if pending.request.needs_keys() && self.opener.keys().version() == 0 {
                pending.wait_for_keys(now);
                continue;
            }
            if pending.request.needs_place() && pending.sent_at.is_none() {
                if places_taken >= PLACES_MAX {
                    self.unsent.push_back(request);
                    continue;
                }
                places_taken += 1;
            }
            pending.sent = true;
            pending.sent_at = Some(now);
            match &mut pending.request {
                Request::Keys(_) => {
                    let Some(Request::Keys(reply)) = self.take(request) else { continue };
                    respond(reply, Ok(self.opener.keys().clone()));
                }
                Request::Admin(admin, _) => frame::encode(&Admin(admin.clone()), request, out),
                Request::Resolve(resolve, _) => frame::encode(&*resolve, request, out),
                Request::Peek(peek, _) => frame::encode(&*peek, request, out),
                Request::Pull(call, _) => frame::encode(&call.frame(now), request, out),
                Request::Receipt(receipt, _) => frame::encode(&*receipt, request, out),
            }
        }
    }

    /// Ends requests past their deadline. Deadlines expire without a connection too.
    pub(super) fn expire(&mut self, now: Instant) {
        for mut pending in self.take_where(|pending| pending.until <= now) {
            match pending.obstacle.take() {
                Some(obstacle) => {
                    pending.is_unsure |= pending.sent && pending.again_at.is_none();
                    pending.refuse(&obstacle)
                }
                None => {
                    let why = during(self.outage.as_deref(), "no answer in time");
                    pending.request.give_up(pending.sent || pending.is_unsure, &why);
                }
            }
        }
    }

    fn take_where(&mut self, which: impl Fn(&PendingRequest) -> bool) -> Vec<PendingRequest> {
        let requests: Vec<u64> = self
            .pending
            .iter()
            .filter(|(_, pending)| which(pending))
            .map(|(request, _)| *request)
            .collect();
        requests.iter().filter_map(|request| self.pending.remove(request)).collect()
    }

    /// The connection broke: ends requests that cannot be repeated, and queues the others.
    pub(super) fn disconnected(&mut self) {
        let lost = |pending: &PendingRequest| {
            !pending.request.is_awaited() || pending.sent && !pending.request.may_repeat()
        };
        for pending in self.take_where(lost) {
            pending.request.give_up(
                true,
                "the connection broke before the answer; the request was not repeated",
            );
        }
        for pending in self.pending.values_mut() {
            pending.again_at = None;
            pending.obstacle = None;
            pending.is_unsure |= pending.sent && pending.request.can_refuse_repetition();
        }
        self.unsent = self.pending.keys().copied().collect();
    }

    /// Ends all requests, because the client ends.
    pub(super) fn end(&mut self) {
        for (_, pending) in std::mem::take(&mut self.pending) {
            if (pending.sent || pending.is_unsure) && pending.request.changes() {
                pending.request.give_up(true, "the client was closed before the answer");
            } else {
                pending.request.fail(Error::Closed);
            }
        }
    }

    fn take(&mut self, request: u64) -> Option<Request> {
        self.pending.remove(&request).map(|pending| pending.request)
    }

    pub(super) fn resolved(&mut self, request: u64, resolved: Resolved) {
        if let Some(Request::Resolve(_, reply)) = self.take(request) {
            respond(reply, Ok(resolved));
        }
    }

    pub(super) fn admin(&mut self, request: u64, response: AdminResponse) {
        if let Some(Request::Admin(_, reply)) = self.take(request) {
            respond(reply, Ok(Some(response)));
        }
    }

    pub(super) fn peeked(&mut self, now: Instant, request: u64, peeked: Peeked) {
        if self.awaits_keys(now, request, peeked.items.iter().map(|item| &item.sealed)) {
            return;
        }
        let Some(Request::Peek(peek, reply)) = self.take(request) else { return };
        let seen = peeked
            .items
            .into_iter()
            .map(|item| {
                let place = (&peek.address, peek.shard);
                (item.offset, self.see(place, item.offset, item.reason, &item.sealed))
            })
            .collect();
        respond(reply, Ok((seen, peeked.next_offset, peeked.end)));
    }

    pub(super) fn pulled(&mut self, now: Instant, request: u64, pulled: Pulled) {
        if self.awaits_keys(now, request, pulled.items.iter().map(|item| &item.sealed)) {
            return;
        }
        let Some(PendingRequest { request: Request::Pull(call, reply), until, .. }) =
            self.pending.remove(&request)
        else {
            return;
        };
        let Pull { address, group, .. } = call.frame;
        let (mut messages, mut receipts) = (Vec::new(), Vec::new());
        for item in pulled.items {
            let (cluster, shard, lease) = (call.cluster, item.shard, item.lease);
            let receipt = LeaseReceipt {
                cluster,
                address: address.clone(),
                group: group.clone(),
                shard,
                lease,
            };
            receipts.push(receipt.clone());
            let seen = self.see((&address, shard), lease.offset, item.reason, &item.sealed);
            messages.push(seen.map(|message| Leased {
                message,
                attempt: item.failures.saturating_add(1),
                redelivered: lease.attempt > Attempt(1),
                first_leased_at: item.first_leased_at,
                lease: item.remaining,
                receipt,
            }));
        }
        if reply.send(Ok(messages)).is_err() && !call.is_repeatable {
            for receipt in receipts {
                let (action, reason) = (SettleAction::Release, String::new());
                let frame = SettleReceipt { receipt, action, is_late: false, reason };
                self.submit(Request::Receipt(frame, None), until);
            }
        }
    }

    /// Ends a request whose response cannot be read. A repetition would get the same one.
    pub(super) fn unreadable(&mut self, request: u64, error: &FrameError) {
        let Some(request) = self.take(request) else { return };
        let outcome = if request.changes() { Outcome::Unknown } else { Outcome::Failed };
        let message = format!("this client cannot read the response: {error}");
        request.fail(refusal(&Response { outcome, code: error.code().number(), message }));
    }

    /// Handles a response without data. After a refusal because of an election, a move or a busy
    /// node, the request is repeated as long as its deadline allows.
    pub(super) fn responded(&mut self, now: Instant, request: u64, response: &Response) {
        let Some(mut pending) = self.pending.remove(&request) else { return };
        pending.is_unsure |= response.outcome == Outcome::Unknown;
        if pending.request.outlasts(response) && pending.has_time_for_a_copy(now) {
            pending.put_off(now, response.clone());
            pending.sent = false;
            self.pending.insert(request, pending);
            return;
        }
        match pending.request {
            Request::Admin(_, reply) if response.outcome == Outcome::Ok => respond(reply, Ok(None)),
            Request::Receipt(_, Some(reply)) if response.outcome == Outcome::Ok => {
                respond(reply, Ok(()))
            }
            // No repetition could fetch what an earlier copy may have leased.
            Request::Pull(..) if response.outcome == Outcome::Failed => {
                pending.request.fail(refusal(response))
            }
            _ => pending.refuse(response),
        }
    }

    /// When [`Requests::expire`] or [`Requests::pump`] has something to do.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        let at = |pending: &PendingRequest| {
            pending.again_at.map_or(pending.until, |at| pending.until.min(at))
        };
        self.pending.values().map(at).min()
    }

    fn see(
        &mut self,
        (address, shard): (&Address, ShardId),
        offset: Offset,
        reason: String,
        sealed: &Batch,
    ) -> Result<Seen, Error> {
        let (id, opened) = (sealed.id(), self.opener.open_from(address, sealed));
        let opened = opened.map_err(|error| Error::Open { id: id.to_string(), error })?;
        let place = (&sealed.lane().address, DeliveryId { shard, offset });
        let seen = Seen::of(place, (id, sealed.first()), opened, reason);
        Ok(Seen { is_peeked_letter: address.is_dead_letter() && place.0 != address, ..seen })
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_protocol::{
        frame::{FrameKind, FrameReader},
        id::Address,
    };
    use tokio::sync::oneshot;

    use super::*;

    const UNTIL: Instant = Instant::from_millis(100);

    fn requests() -> Requests {
        Requests::new(9, &swarmmq_seal::ClusterKeys::sample(1).root)
    }

    fn sent(requests: &mut Requests, now: Instant) -> Vec<FrameKind> {
        let mut out = BytesMut::new();
        requests.pump(now, &mut out);
        let mut reader = FrameReader::new();
        reader.set_authenticated();
        reader.buffer().extend_from_slice(&out);
        std::iter::from_fn(|| reader.next_frame().unwrap()).map(|(header, _)| header.kind).collect()
    }

    fn admin(
        requests: &mut Requests,
        request: AdminRequest,
    ) -> oneshot::Receiver<Result<Option<AdminResponse>, Error>> {
        let (reply, response) = oneshot::channel();
        requests.submit(Request::Admin(request, reply), UNTIL);
        response
    }

    fn purge() -> AdminRequest {
        AdminRequest::AddressPurge { address: Address::parse("a.b").unwrap(), dry_run: false }
    }

    fn code_and_outcome<T: std::fmt::Debug>(result: Result<T, Error>) -> (&'static str, Outcome) {
        let error = result.unwrap_err();
        (error.code(), error.outcome())
    }

    #[test]
    fn an_unsent_request_fails_at_its_deadline_and_is_never_sent() {
        let mut requests = requests();
        let mut response = admin(&mut requests, purge());
        assert_eq!(requests.next_wake(), Some(UNTIL));
        requests.expire(UNTIL);
        assert_eq!(code_and_outcome(response.try_recv().unwrap()), ("deadline", Outcome::Failed));
        assert_eq!(sent(&mut requests, UNTIL), []);
    }

    #[test]
    fn at_the_deadline_a_sent_change_is_unknown_and_a_sent_read_has_failed() {
        let mut requests = requests();
        let mut change = admin(&mut requests, purge());
        let mut listing = admin(&mut requests, AdminRequest::SettingList);
        assert_eq!(sent(&mut requests, Instant(1)), [FrameKind::Admin, FrameKind::Admin]);
        requests.expire(UNTIL);
        assert_eq!(code_and_outcome(change.try_recv().unwrap()), ("deadline", Outcome::Unknown));
        assert_eq!(code_and_outcome(listing.try_recv().unwrap()), ("deadline", Outcome::Failed));
    }

    #[test]
    fn a_read_that_no_leader_has_answered_has_failed() {
        for (request, expected) in
            [(purge(), Outcome::Unknown), (AdminRequest::SettingList, Outcome::Failed)]
        {
            let mut requests = requests();
            let mut result = admin(&mut requests, request);
            sent(&mut requests, Instant(1));
            let (outcome, code) = (Outcome::Unknown, Code::QuorumLost.number());
            let request = *requests.pending.keys().next().unwrap();
            requests.responded(
                Instant(2),
                request,
                &Response { outcome, code, message: String::new() },
            );
            requests.expire(UNTIL);
            assert_eq!(code_and_outcome(result.try_recv().unwrap()), ("quorum_lost", expected));
        }
    }

    #[test]
    fn after_a_broken_connection_reads_are_repeated_and_removals_are_not() {
        let mut requests = requests();
        let mut change = admin(&mut requests, purge());
        let mut listing = admin(&mut requests, AdminRequest::SettingList);
        assert_eq!(sent(&mut requests, Instant(1)).len(), 2);
        let mut later = admin(&mut requests, purge());
        requests.disconnected();
        assert_eq!(code_and_outcome(change.try_recv().unwrap()).1, Outcome::Unknown);
        assert!(listing.try_recv().is_err(), "still open");
        assert!(later.try_recv().is_err(), "was not sent before, so it may be sent now");
        assert_eq!(sent(&mut requests, Instant(2)).len(), 2);
    }

    #[test]
    fn a_repeated_creation_that_finds_its_group_may_have_created_it() {
        let mut requests = requests();
        let create = GroupRequest::Create {
            address: Address::parse("a").unwrap(),
            group: crate::parse_group("g").unwrap(),
            start: Some(crate::StartAt::End),
            lifetime: Default::default(),
        };
        let mut result = admin(&mut requests, AdminRequest::Group(create));
        sent(&mut requests, Instant(1));
        requests.disconnected();
        assert_eq!(sent(&mut requests, Instant(2)), [FrameKind::Admin]);
        let (outcome, code) = (Outcome::Failed, Code::Exists.number());
        let request = *requests.pending.keys().next().unwrap();
        requests.responded(
            Instant(3),
            request,
            &Response { outcome, code, message: String::new() },
        );
        assert_eq!(code_and_outcome(result.try_recv().unwrap()), ("exists", Outcome::Unknown));
    }

    /// Regression test: a freshly started node refused a request, and the program got a failure.
    #[test]
    fn a_request_is_repeated_while_the_node_still_learns_the_cluster_state() {
        let mut requests = requests();
        let mut change = admin(&mut requests, purge());
        assert_eq!(sent(&mut requests, Instant(1)), [FrameKind::Admin]);
        let request = *requests.pending.keys().next().unwrap();
        let learning = Response {
            outcome: Outcome::Failed,
            code: Code::NotLeader.number(),
            message: "the node does not know everything yet".into(),
        };
        requests.responded(Instant(1), request, &learning);
        assert!(change.try_recv().is_err(), "still open");
        let again = Instant(1) + RETRY_PAUSE;
        assert_eq!((requests.next_wake(), sent(&mut requests, Instant(2))), (Some(again), vec![]));
        assert_eq!(sent(&mut requests, again), [FrameKind::Admin]);
        requests.responded(again, request, &learning);
        requests.expire(UNTIL);
        assert_eq!(
            code_and_outcome(change.try_recv().unwrap()),
            ("not_leader", Outcome::Failed),
            "to the end"
        );
    }

    /// Refuses the oldest pending request.
    fn refuse(requests: &mut Requests, now: Instant, outcome: Outcome, code: Code) {
        let request = *requests.pending.keys().next().unwrap();
        let response = Response { outcome, code: code.number(), message: String::new() };
        requests.responded(now, request, &response);
    }

    #[test]
    fn a_refusal_about_a_passing_state_is_repeated_unless_a_removal_may_have_happened() {
        use Code::{AddressUnknown, Busy, Draining, Moving, NotLeader, QuorumLost};
        let drain = || AdminRequest::NodeDrainIfSafe(swarmmq_protocol::id::NodeId(1));
        let copies = |request, outcome, code| {
            let mut requests = requests();
            let _result = admin(&mut requests, request);
            sent(&mut requests, Instant(1));
            refuse(&mut requests, Instant(2), outcome, code);
            sent(&mut requests, Instant(2) + RETRY_PAUSE).len()
        };
        for code in [NotLeader, QuorumLost, Busy, Moving, AddressUnknown, Draining] {
            assert_eq!(copies(AdminRequest::SettingList, Outcome::Failed, code), 1, "{code}");
            assert_eq!(copies(purge(), Outcome::Failed, code), 1, "{code}");
            assert_eq!(copies(drain(), Outcome::Unknown, code), 1, "{code}");
            assert_eq!(copies(purge(), Outcome::Unknown, code), 0, "{code}");
        }
        assert_eq!(copies(drain(), Outcome::Failed, Code::TooFewNodes), 0);
    }

    #[test]
    fn a_change_fails_for_certain_if_a_further_copy_could_not_be_refused_in_time() {
        let mut requests = requests();
        let mut change = admin(&mut requests, purge());
        sent(&mut requests, Instant(0));
        refuse(&mut requests, Instant::from_millis(30), Outcome::Failed, Code::QuorumLost);
        assert_eq!(code_and_outcome(change.try_recv().unwrap()), ("quorum_lost", Outcome::Failed));
    }

    #[test]
    fn a_copy_that_is_under_way_at_the_deadline_is_unknown_and_names_the_last_refusal() {
        let mut requests = requests();
        let mut change = admin(&mut requests, purge());
        sent(&mut requests, Instant(1));
        refuse(&mut requests, Instant(2), Outcome::Failed, Code::Busy);
        assert_eq!(sent(&mut requests, Instant(2) + RETRY_PAUSE).len(), 1);
        requests.expire(UNTIL);
        assert_eq!(code_and_outcome(change.try_recv().unwrap()), ("busy", Outcome::Unknown));
    }

    #[test]
    fn requests_beyond_what_a_node_takes_wait_for_a_free_place() {
        let mut requests = requests();
        let _results = Vec::from_iter((0..PLACES_MAX + 2).map(|_| admin(&mut requests, purge())));
        assert_eq!(sent(&mut requests, Instant(1)).len(), PLACES_MAX);
        refuse(&mut requests, Instant(2), Outcome::Failed, Code::NoSuchAddress);
        assert_eq!(sent(&mut requests, Instant(3)).len(), 1);
    }

    #[test]
    fn a_request_without_a_waiting_caller_is_not_sent() {
        let mut requests = requests();
        drop(admin(&mut requests, purge()));
        assert_eq!(sent(&mut requests, Instant(1)), []);
        assert_eq!(requests.next_wake(), None);
    }

    #[test]
    fn a_closing_client_reports_which_changes_may_have_happened() {
        let mut requests = requests();
        let mut before = admin(&mut requests, purge());
        assert_eq!(sent(&mut requests, Instant(1)).len(), 1);
        let mut never = admin(&mut requests, purge());
        requests.end();
        assert_eq!(code_and_outcome(before.try_recv().unwrap()).1, Outcome::Unknown);
        assert_eq!(code_and_outcome(never.try_recv().unwrap()), ("closed", Outcome::Failed));
    }
}
