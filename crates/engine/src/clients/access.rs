//! Access control of a node: the identity of a client, and whether its rules allow each frame that
//! it sends.
//!
//! Every request is checked against this node's copy of the cluster shard, so a change also affects
//! open connections. Anything that no rule allows is refused.
//!
//! Rules limit what a node accepts. The keys that follow from them are in `keys`.

use std::collections::BTreeSet;

use swarmmq_admin::message::MessageState;
use swarmmq_admin::{
    access::{Quota, Verb},
    dead_letter::{DeadLetterFilter, DeadLetterRequest},
    frame::{Admin, Frame},
    group::{DeathReport, GroupRequest},
    job::{Completion, JobVerb, RecordQuery, ScheduleWrite},
    message::{MessageQuery, MessageRef},
    request::AdminRequest,
    roster::Member,
};
use swarmmq_catalog::Catalog;
use swarmmq_protocol::{
    envelope::Batch,
    error::Code,
    frame::{Pull, Refused, Subscribe},
    handshake::{Candidates, NEEDS_KEY_SCHEME_2, TaskId},
    id::{Address, GroupName, ProducerId},
    key_pair::PublicKey,
    limits::PUBLISH_WINDOW_BYTES,
    mac,
    principal::{PrincipalName, is_root},
    time::WallTime,
};

use super::Clients;
use crate::{
    context::{Context, timers::Timer},
    messages::{
        action::{Action, Identity},
        audit::{Audited, Seen},
        io::ConnectionId,
    },
    rights::{Denied, LEASING, Rights},
};

/// Verb in the audit log where a rule with any verb would have been enough.
const ANY_VERB: &str = "look";

/// Permission that a request needs.
enum Need<'a> {
    /// This verb, for an address or for the whole cluster.
    Rule(Verb, Option<&'a str>),
    /// `observe` or `admin`, for an address or for the whole cluster.
    Observe(Option<&'a str>),
    /// Any verb for this address.
    Any(&'a str),
    /// This verb for any address.
    Somewhere(Verb),
    /// `admin` for this address, or `consume` for its dead-letter queue.
    DeadLetters(&'a Address),
    /// These verbs in a group that is open to the principal.
    InGroup(&'static [Verb], &'a Address, &'a GroupName),
    /// `admin` for this address, or that this group is its own. `None`: any group there.
    Own(&'a Address, Option<&'a GroupName>),
    Nothing,
}

impl Need<'_> {
    fn check(self, catalog: &Catalog, rules: Rights<'_>) -> Result<(), Denied> {
        let denied = match self {
            Self::Nothing => None,
            Self::InGroup(verbs, address, group) => {
                rules.check_group(catalog, verbs, address, group).err()
            }
            Self::Rule(verb, address) => {
                (!rules.allows(verb, address)).then(|| Denied::rule(verb, address))
            }
            Self::Observe(address) => {
                (!rules.observes(address)).then(|| Denied::rule(Verb::Observe, address))
            }
            Self::Somewhere(verb) => (!rules.rules.have(verb)).then(|| Denied::rule(verb, None)),
            Self::DeadLetters(address) => {
                let dead = address.dead_letter();
                let consumes =
                    dead.is_some_and(|dead| rules.allows(Verb::Consume, Some(dead.as_str())));
                let is_allowed = consumes || rules.allows(Verb::Admin, Some(address.as_str()));
                (!is_allowed).then(|| Denied::rule(Verb::Admin, Some(address.as_str())))
            }
            Self::Own(address, group) => rules.check_own(catalog, address, group).err(),
            Self::Any(address) => (!rules.touch(address))
                .then(|| Denied { verb: ANY_VERB, ..Denied::rule(Verb::Admin, Some(address)) }),
        };
        denied.map_or(Ok(()), Err)
    }
}

/// What the subscriptions of this node were last checked against.
#[derive(Debug, Default)]
pub(super) struct Enforced {
    roster_version: u64,
    closed_at: u64,
}

#[expect(clippy::too_many_lines, reason = "a table with one arm for each request")]
fn need_of_request(request: &AdminRequest) -> Need<'_> {
    match request {
        // The response omits addresses that the client's rules do not cover.
        AdminRequest::AddressMatch { .. }
        | AdminRequest::OwnSettingsList { .. }
        | AdminRequest::MessageFind(_) => Need::Nothing,
        // Any rule for an address also allows creating it, within quotas. `on_behalf` checks them
        // once the address is known to be new.
        AdminRequest::AddressCreate { address, .. }
        | AdminRequest::AddressInfo { address }
        | AdminRequest::AddressInfoSoFar(address)
        | AdminRequest::GroupList { address }
        | AdminRequest::Group(GroupRequest::Create { address, .. })
        | AdminRequest::Group(GroupRequest::Backlog { address })
        | AdminRequest::MessageFindNamed { address, .. }
        | AdminRequest::MetadataGet { address } => Need::Any(address.as_str()),
        AdminRequest::AddressSet { address, .. }
        | AdminRequest::WildcardSet { address, .. }
        | AdminRequest::MetadataSet { address, .. }
        | AdminRequest::AddressMakeEphemeral(address)
        | AdminRequest::AddressRemove { address, .. }
        | AdminRequest::AddressPurge { address, .. }
        | AdminRequest::AddressPurgeLost { address, .. }
        | AdminRequest::GroupLimitWait { address, .. }
        | AdminRequest::Group(GroupRequest::Control { address, .. })
        | AdminRequest::MessageCancel(MessageRef { address, .. })
        | AdminRequest::MessageRun(MessageRef { address, .. })
        | AdminRequest::Restored { address, .. }
        | AdminRequest::GroupRemove { address, .. } => admin_of(address),
        AdminRequest::OwnSettingsChange(change) => admin_of(&change.address),
        AdminRequest::Group(GroupRequest::Consumers { address, .. }) => {
            Need::Observe(Some(address.as_str()))
        }
        AdminRequest::DeadLetters(DeadLetterRequest::List { address, .. }) => {
            Need::DeadLetters(address)
        }
        AdminRequest::MessageList(query) => need_of_list(query),
        AdminRequest::Job(request) => need_of_job(&request.verb),
        AdminRequest::MessageInventory(query) => admin_of(&query.address),
        AdminRequest::MessageActivate(activations) => admin_of(&activations.address),
        AdminRequest::ConsumerDied(DeathReport { address, group, .. }) => {
            Need::InGroup(&[Verb::Settle], address, group)
        }
        // The response has only the messages that the client has sent or may read.
        AdminRequest::History(query) if query.filter.follows_messages() => Need::Nothing,
        AdminRequest::GroupSeek { address, group, .. } => Need::Own(address, Some(group)),
        // The leader leaves out the dead letters of other groups.
        AdminRequest::DeadLetters(DeadLetterRequest::Redrive { address, to_group, .. }) => {
            Need::Own(address, to_group.as_ref())
        }
        AdminRequest::DeadLetters(request) => admin_of(request.about().0),
        // A lease can delay the changes below its wildcard, so a reader gets none.
        AdminRequest::Watch(watch) => Need::Rule(Verb::Publish, Some(watch.wildcard.as_str())),
        AdminRequest::ProducerTakeOver { .. } => Need::Somewhere(Verb::Publish),
        AdminRequest::Status
        | AdminRequest::Routes
        | AdminRequest::Scrub(None)
        | AdminRequest::Placement { .. }
        | AdminRequest::History(_)
        | AdminRequest::Overview(_)
        | AdminRequest::Identify
        | AdminRequest::Override(None)
        | AdminRequest::RouteExplain { .. }
        | AdminRequest::SettingsReport
        | AdminRequest::SettingCheck { .. }
        | AdminRequest::SettingList => Need::Observe(None),
        AdminRequest::NodeDrain { .. }
        | AdminRequest::NodeDrainIfSafe(_)
        | AdminRequest::NodeOkToStop { .. }
        | AdminRequest::NodeRemove { .. }
        | AdminRequest::NodeRemoveCheck { .. }
        | AdminRequest::Pin { .. }
        | AdminRequest::AddressMove { .. }
        | AdminRequest::ClockAccept(_)
        | AdminRequest::ClockCheck
        | AdminRequest::Scrub(Some(_))
        | AdminRequest::BackupCompleted
        | AdminRequest::BackupFollowed(_)
        | AdminRequest::BackupKey
        | AdminRequest::SettingSet { .. }
        | AdminRequest::TrialStart(_)
        | AdminRequest::TrialEnd { .. }
        | AdminRequest::Export(_)
        | AdminRequest::Override(Some(_))
        | AdminRequest::RecoveryPlan { .. }
        | AdminRequest::Recover { .. }
        | AdminRequest::ChooseGeneration
        | AdminRequest::GroupsOfPrincipal { .. }
        | AdminRequest::GroupGive { .. }
        | AdminRequest::ClosedGroups { .. }
        | AdminRequest::Access(_) => Need::Rule(Verb::Admin, None),
    }
}

/// The leader of the shard checks the rest: whose job, batch or schedule it is.
fn need_of_job(verb: &JobVerb) -> Need<'_> {
    match verb {
        JobVerb::CheckTarget(address) => Need::Rule(Verb::Publish, Some(address.as_str())),
        JobVerb::Complete(Completion { lease, .. }) | JobVerb::Note { lease, .. } => {
            Need::InGroup(LEASING, &lease.address, &lease.group)
        }
        JobVerb::Waiting(query) => Need::InGroup(LEASING, &query.wildcard, &query.group),
        JobVerb::Fingerprint(query) => Need::InGroup(LEASING, &query.wildcard, &query.group),
        JobVerb::Cancel(MessageRef { address, .. }) | JobVerb::Keep { address, .. } => {
            admin_of(address)
        }
        JobVerb::Record(RecordQuery { address, .. })
        | JobVerb::Count(address)
        | JobVerb::PauseSchedule { address, .. }
        | JobVerb::RemoveSchedule(address, _)
        | JobVerb::Schedule(address, _) => Need::Any(address.as_str()),
        JobVerb::WriteSchedule { template, write: ScheduleWrite::Reseal(_), .. } => {
            admin_of(&template.batch.lane().address)
        }
        JobVerb::WriteSchedule { .. } | JobVerb::OpenBatch(_) => Need::Somewhere(Verb::Publish),
        JobVerb::RenewBatch(_)
        | JobVerb::CloseBatch { .. }
        | JobVerb::Batch { .. }
        | JobVerb::ListKept(_)
        | JobVerb::Locate(_)
        | JobVerb::ListSchedules { .. } => Need::Nothing,
    }
}

/// The message that a request cancels.
fn cancelled(request: &AdminRequest) -> Option<&MessageRef> {
    match request {
        AdminRequest::MessageCancel(message) => Some(message),
        AdminRequest::Job(request) => match &request.verb {
            JobVerb::Cancel(message) => Some(message),
            _ => None,
        },
        _ => None,
    }
}

fn need_of_list(query: &MessageQuery) -> Need<'_> {
    match query.state {
        MessageState::DeadLetter => Need::DeadLetters(&query.address),
        _ => Need::Rule(Verb::Consume, Some(query.address.as_str())),
    }
}

/// Checks the group that a request names, if the request needs no verb in it.
fn check_named_group(
    catalog: &Catalog,
    rights: Rights<'_>,
    request: &AdminRequest,
) -> Result<(), Denied> {
    match request {
        // Its creator chooses where a group starts, and when it ends.
        AdminRequest::Group(GroupRequest::Create { address, group, .. })
            if !rights.allows(Verb::Admin, Some(address.as_str())) =>
        {
            rights.check_open(catalog, address, group)
        }
        AdminRequest::MessageList(MessageQuery { address, group: Some(group), .. })
        | AdminRequest::DeadLetters(DeadLetterRequest::List {
            address,
            filter: DeadLetterFilter { group: Some(group), .. },
            ..
        }) => rights.check_reading(catalog, address, group),
        _ => Ok(()),
    }
}

fn admin_of(address: &Address) -> Need<'_> {
    Need::Rule(Verb::Admin, Some(address.as_str()))
}

const RESTORED: &str = "the cluster was restored, and its backup may have keyrings that were revoked since\nnext: `swarmmq access rotate`, with the master key and the latest master.roster; if that key is lost, restore with --keep-principals";

/// The keys with which a member may connect now, each with its end if it has one. With the master
/// key an operator can replace root's own.
fn accepted_keys(
    cx: &Context,
    name: &str,
    member: &Member,
) -> impl Iterator<Item = (PublicKey, Option<WallTime>)> + use<> {
    let until = cx.shards.catalog().access.overlaps.get(name).filter(|it| cx.now.wall < **it);
    let previous = member.previous_key.zip(until).map(|(key, until)| (key, Some(*until)));
    let master = is_root(name).then_some((cx.roster().master, None));
    [(member.key, None)].into_iter().chain(previous).chain(master)
}

impl Clients {
    /// Whether `batch` replaces messages, and its sender may do that to those of others.
    pub(super) fn administers(
        &self,
        cx: &Context,
        connection: ConnectionId,
        batch: &Batch,
    ) -> bool {
        let identity = self.connections[&connection].identity.as_ref();
        let is_admin = |it: Rights<'_>| it.allows(Verb::Admin, Some(batch.lane().address.as_str()));
        batch.detailed_rows().any(|row| row.options().replaces)
            && identity.is_some_and(|identity| {
                Rights::of_client(cx.shards.catalog(), identity).is_none_or(is_admin)
            })
    }

    /// Principal of a connection. `None`: root, or not authenticated.
    pub(crate) fn name_of(&self, connection: ConnectionId) -> Option<&PrincipalName> {
        self.connections.get(&connection)?.identity.as_ref()?.name()
    }

    /// Whether `connection` may use `producer`. Producers of other principals are refused.
    pub(crate) fn may_be(&self, connection: ConnectionId, producer: ProducerId) -> bool {
        let name = self.name_of(connection);
        name.is_none_or(|name| mac::owned_by(name.as_str(), producer) == producer)
    }

    pub(crate) fn identity_of(&self, connection: ConnectionId) -> &str {
        let state = self.connections.get(&connection);
        state.and_then(|state| state.identity.as_ref()).map_or("", Identity::as_str)
    }

    /// What `name` may authenticate with.
    ///
    /// * `certificate`: principal named by the certificate that the client has shown.
    pub(crate) fn candidates(
        &self,
        cx: &Context,
        name: &str,
        certificate: Option<&str>,
        task: TaskId,
    ) -> Candidates {
        let parsed = PrincipalName::parse(name).ok();
        let principals = &cx.shards.catalog().access.principals;
        let found = parsed.as_ref().and_then(|name| principals.get_key_value(name));
        let member = cx.roster().contents.members.get(name);
        let member = member.filter(|it| !it.needs_certificate || certificate == Some(name));
        let keys = match member {
            Some(member) => accepted_keys(cx, name, member).map(|(key, _)| key).collect(),
            None => vec![cx.roster().master],
        };
        let quota = |quota| found.map_or(0, |(_, principal)| principal.quotas.of(quota));
        let connections = found.map_or(0, |(name, _)| self.principals.connections(name));
        let not_now = match quota(Quota::Connections) {
            0 => self.connection_slots.is_share_used(connections).then_some((
                Code::TooManyConnections,
                "the principal has its share of the node's limit of client connections; a quota `connections` replaces the share",
            )),
            _ if found.is_some_and(|(name, _)| self.principals.has_spare(name, task)) => None,
            max => (connections >= max).then_some((Code::Quota, "the principal has reached its quota of connections")),
        };
        let window = Some(quota(Quota::InFlight)).filter(|bytes| *bytes > 0);
        Candidates {
            keys,
            admission: cx.config.admission_key.clone(),
            identities: cx.config.identities.clone(),
            needs_key_scheme_2: cx.roster().has_scheme_2(),
            is_known: member.is_some()
                && (is_root(name) || found.is_some_and(|(_, principal)| principal.enabled)),
            is_learning: cx.shards.is_learning(),
            not_now,
            only_key: cx
                .shards
                .catalog()
                .access
                .is_restored
                .then(|| (cx.roster().master, RESTORED)),
            publish_window_bytes: window.unwrap_or(PUBLISH_WINDOW_BYTES),
        }
    }

    /// Checks that a client may still be connected with the `key` that it has proven, and sees to
    /// another check when that ends. `Err`: why not.
    pub(super) fn check_identity(
        cx: &mut Context,
        identity: &Identity,
        key: &PublicKey,
    ) -> Result<(), &'static str> {
        let principals = &cx.shards.catalog().access.principals;
        let is_enabled =
            |name: &PrincipalName| principals.get(name).is_some_and(|principal| principal.enabled);
        let member = cx.roster().contents.members.get(identity.as_str());
        let member = member.filter(|_| identity.name().is_none_or(is_enabled));
        let member = member.ok_or("the principal was disabled or removed")?;
        let accepted = accepted_keys(cx, identity.as_str(), member).find(|(it, _)| it == key);
        if let (_, Some(until)) = accepted.ok_or("the key of the principal was replaced")? {
            cx.timers.set_by(Timer::Access, cx.now.monotonic + until.since(cx.now.wall));
        }
        Ok(())
    }

    /// Rules of a connection. `None`: root, which may do everything.
    fn rules_of<'a>(&'a self, cx: &'a Context, connection: ConnectionId) -> Option<Rights<'a>> {
        let identity = self.connections.get(&connection).and_then(|state| state.identity.as_ref());
        identity
            .map_or(Some(Rights::NONE), |identity| Rights::of_client(cx.shards.catalog(), identity))
    }

    /// Whether `connection` may publish to `address`.
    pub(crate) fn may_publish(
        &self,
        cx: &Context,
        connection: ConnectionId,
        address: &str,
    ) -> bool {
        self.rules_of(cx, connection).is_none_or(|rules| rules.allows(Verb::Publish, Some(address)))
    }

    /// Checks that `connection` may lease messages in a group, by a subscription or a pull.
    pub(super) fn check_lease(
        &self,
        cx: &Context,
        connection: ConnectionId,
        address: &Address,
        group: &GroupName,
    ) -> Result<(), Denied> {
        let Some(rules) = self.rules_of(cx, connection) else { return Ok(()) };
        rules.check_group(cx.shards.catalog(), LEASING, address, group)
    }

    /// The groups whose messages a peek at `address` may return. `None`: all messages.
    pub(super) fn peekable_groups(
        &self,
        cx: &Context,
        connection: ConnectionId,
        address: &Address,
    ) -> Option<BTreeSet<GroupName>> {
        let rules = self.rules_of(cx, connection).filter(|_| address.is_dead_letter())?;
        rules.readable_letters(cx.shards.catalog(), &address.base())
    }

    /// Checks a frame against the rules of its connection. A publish is checked message by message
    /// instead.
    pub(crate) fn check_frame(
        &self,
        cx: &Context,
        connection: ConnectionId,
        frame: &Frame,
    ) -> Result<(), Denied> {
        let Some(rules) = self.rules_of(cx, connection) else { return Ok(()) };
        let producer = match frame {
            Frame::OpenLane(open) => Some(open.lane.producer),
            Frame::Skip(skip) => Some(skip.lane.producer),
            Frame::CloseLane(close) => Some(close.lane.producer),
            _ => None,
        };
        if producer.is_some_and(|producer| !self.may_be(connection, producer)) {
            let why = "the producer belongs to another principal";
            return Err(Denied { why, ..Denied::rule(Verb::Publish, None) });
        }
        let need = match frame {
            Frame::Resolve(resolve) if resolve.publishes => {
                Need::Rule(Verb::Publish, Some(resolve.address.as_str()))
            }
            Frame::Resolve(resolve) => Need::Any(resolve.address.as_str()),
            Frame::OpenLane(open) => Need::Rule(Verb::Publish, Some(open.lane.address.as_str())),
            // A producer can end what it has begun under a rule that is gone.
            Frame::Skip(_) | Frame::CloseLane(_) => {
                if rules.publishes_or_replies() {
                    Need::Nothing
                } else {
                    Need::Somewhere(Verb::Publish)
                }
            }
            Frame::Subscribe(Subscribe { address, group, .. })
            | Frame::Pull(Pull { address, group, .. }) => Need::InGroup(LEASING, address, group),
            Frame::Peek(peek) => Need::Rule(Verb::Consume, Some(peek.address.as_str())),
            Frame::SettleReceipt(frame) => {
                Need::InGroup(&[Verb::Settle], &frame.receipt.address, &frame.receipt.group)
            }
            // A producer may take back its own messages.
            Frame::Admin(Admin(request))
                if let Some(MessageRef { id, address, .. }) = cancelled(request)
                    && self.may_be(connection, id.producer)
                    && rules.allows(Verb::Publish, Some(address.as_str())) =>
            {
                Need::Nothing
            }
            Frame::Admin(request) => need_of_request(&request.0),
            // Settlements too: a subscription ends with the rules that it needs.
            _ => Need::Nothing,
        };
        let catalog = cx.shards.catalog();
        need.check(catalog, rules)?;
        match frame {
            Frame::Admin(Admin(request)) => check_named_group(catalog, rules, request),
            _ => Ok(()),
        }
    }

    /// Tells a client that its request is not allowed, and adds the refusal to the audit log.
    pub(crate) fn deny(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        request: u64,
        denied: &Denied,
    ) {
        self.audit_denied(cx, connection, denied);
        let who = self.identity_of(connection);
        let what = match denied.verb {
            ANY_VERB => format!("{who} has no rule for {}", denied.address),
            verb => format!("{who} needs {verb}:{}: {}", denied.address, denied.why),
        };
        self.fail(connection, request, denied.code, &what);
    }

    pub(crate) fn audit_denied(
        &mut self,
        cx: &mut Context,
        connection: ConnectionId,
        denied: &Denied,
    ) {
        let Some(state) = self.connections.get(&connection) else { return };
        let principal = state.identity.as_ref().map_or("", Identity::as_str).to_owned();
        let seen = Seen {
            source: Some(state.source),
            principal,
            verb: denied.verb,
            address: denied.address.clone(),
            outcome: Audited::Refused(denied.code),
        };
        cx.actions.push(Action::Audit(seen));
    }

    /// Enforces changed rules and replaced keys on open connections.
    ///
    /// Disabling or removing a principal closes its connections. A change of rules ends only the
    /// subscriptions that it forbids.
    pub(crate) fn enforce_access(&mut self, cx: &mut Context) {
        let (mut ended, mut unsubscribed) = (Vec::new(), Vec::new());
        let roster_version = cx.roster().version();
        let closed_at = cx.shards.catalog().closed_groups.closed_at();
        let before = std::mem::replace(&mut self.enforced, Enforced { roster_version, closed_at });
        // The rule of one principal can close a group to all others.
        let has_new_rules = before.roster_version != roster_version;
        let has_closed_group = before.closed_at != closed_at;
        for (id, state) in &self.connections {
            let proven = state.identity.as_ref().zip(state.key.as_ref()).filter(|_| !state.closing);
            let Some((identity, key)) = proven else { continue };
            if let Err(why) = Self::check_identity(cx, identity, key) {
                ended.push((*id, Code::Unauthenticated, why));
                continue;
            }
            if cx.roster().has_scheme_2() && !state.knows_key_scheme_2 {
                ended.push((*id, Code::Unauthenticated, NEEDS_KEY_SCHEME_2));
                continue;
            }
            // Any principal can change the catalog, which must not cost a walk over these.
            let Some(name) = identity.name().filter(|_| has_new_rules || has_closed_group) else {
                continue;
            };
            for subscription in state.subscriptions.values() {
                let Some(subscriber) = self.subscribers.get(subscription) else { continue };
                let (address, group, _) = subscriber.of();
                // A new group matters only to those who get the dead letters of all groups.
                if (has_new_rules || address.is_dead_letter())
                    && let Err(denied) = self.check_lease(cx, *id, address, group)
                {
                    let Denied { verb, address, why, .. } = denied;
                    let why = format!("principal {name} may no longer {verb} {address}: {why}");
                    unsubscribed.push((*subscription, why));
                }
            }
        }
        for (id, why) in unsubscribed {
            self.end_subscription(cx, id, Code::NotAllowed, &why);
        }
        for (id, code, why) in ended {
            self.send(id, 0, &Refused { code: code.number(), message: why.to_owned() });
            self.close(id);
        }
    }
}
