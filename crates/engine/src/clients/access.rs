//! Access control of a node: the identity of a client, and whether its rules allow each frame that
//! it sends.
//!
//! Every request is checked against this node's copy of the cluster shard, so a change also affects
//! open connections. Anything that no rule allows is refused.
//!
//! Rules limit what a node accepts. The keys that follow from them are in `keys`.

use swarmmq_admin::message::MessageState;
use swarmmq_admin::{
    access::{PrincipalInfo, Quota, Rules, Verb},
    dead_letter::DeadLetterRequest,
    frame::{Admin, Frame},
    group::GroupRequest,
    message::{MessageQuery, MessageRef, StoredMessage},
    request::AdminRequest,
    response::AdminResponse,
    roster::Member,
};
use swarmmq_catalog::{
    access::{AccessEvent, Principal},
    event::CatalogEvent,
};
use swarmmq_protocol::{
    envelope::Batch,
    error::Code,
    frame::{Pull, Refused, Subscribe},
    handshake::{Candidates, TaskId},
    id::{Address, ProducerId, ReplyParts},
    key_pair::PublicKey,
    limits::PUBLISH_WINDOW_BYTES,
    mac,
    principal::{PrincipalName, is_root},
    time::WallTime,
};
use swarmmq_queues::owner::Owner;

use super::Clients;
use crate::{
    context::{Context, timers::Timer},
    messages::{
        action::{Action, Identity},
        audit::{Audited, Seen},
        io::ConnectionId,
    },
    replica::{entry::Command, set::Shards},
};

/// Verb in the audit log where a rule with any verb would have been enough.
const ANY_VERB: &str = "look";

/// A refused request, and the reason.
#[derive(Debug)]
pub(crate) struct Denied {
    pub(crate) verb: &'static str,
    pub(crate) address: String,
    pub(crate) code: Code,
    pub(crate) why: &'static str,
}

impl Denied {
    fn rule(verb: Verb, address: Option<&str>) -> Self {
        // Rules for replies follow from those for the requests.
        let (verb, address) = match (verb, address.and_then(ReplyParts::of)) {
            (Verb::Publish, Some(reply)) => (Verb::Settle, Some(reply.service)),
            (Verb::Consume, Some(reply)) => (Verb::Publish, Some(reply.service)),
            _ => (verb, address),
        };
        // A rule for a prefix covers its wildcard.
        let address = address.map_or("*", |it| it.trim_end_matches(".>")).to_owned();
        Self {
            verb: verb.text(),
            address,
            code: Code::NotAllowed,
            why: "no rule of this principal allows it",
        }
    }
}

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
    Nothing,
}

fn need_of_request(request: &AdminRequest) -> Need<'_> {
    match request {
        // The response omits addresses that the client's rules do not cover.
        AdminRequest::AddressMatch { .. } | AdminRequest::MessageFind(_) => Need::Nothing,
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
        | AdminRequest::GroupSeek { address, .. }
        | AdminRequest::Group(GroupRequest::Control { address, .. })
        | AdminRequest::MessageCancel(MessageRef { address, .. })
        | AdminRequest::MessageRun(MessageRef { address, .. })
        | AdminRequest::Restored { address, .. }
        | AdminRequest::GroupRemove { address, .. } => admin_of(address),
        AdminRequest::Group(GroupRequest::Consumers { address, .. }) => {
            Need::Observe(Some(address.as_str()))
        }
        AdminRequest::DeadLetters(DeadLetterRequest::List { address, .. }) => {
            Need::DeadLetters(address)
        }
        AdminRequest::MessageList(query) => need_of_list(query),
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
        | AdminRequest::Access(_) => Need::Rule(Verb::Admin, None),
    }
}

fn need_of_list(query: &MessageQuery) -> Need<'_> {
    match query.state {
        MessageState::DeadLetter => Need::DeadLetters(&query.address),
        _ => Need::Rule(Verb::Consume, Some(query.address.as_str())),
    }
}

fn admin_of(address: &Address) -> Need<'_> {
    Need::Rule(Verb::Admin, Some(address.as_str()))
}

const RESTORED: &str = "the cluster was restored, and its backup may have keyrings that were revoked since\nnext: `swarmmq access rotate`, with the master key and the latest master.roster; if that key is lost, restore with --keep-principals";

static NO_RULES: Rules = Rules(std::collections::BTreeSet::new());

/// What a principal may do: by its rules, and what follows from them for reply addresses.
#[derive(Clone, Copy)]
struct Rights<'a> {
    name: &'a str,
    rules: &'a Rules,
}

impl Rights<'_> {
    /// Who may send requests owns its reply addresses. Who may work on them may reply.
    fn allows(self, verb: Verb, address: Option<&str>) -> bool {
        let for_replies = |ReplyParts { requester, service, .. }| match verb {
            Verb::Publish => {
                [Verb::Consume, Verb::Settle].iter().all(|it| self.rules.allows(*it, Some(service)))
            }
            _ => requester == self.name && self.rules.allows(Verb::Publish, Some(service)),
        };
        self.rules.allows(verb, address)
            || address.and_then(ReplyParts::of).is_some_and(for_replies)
    }

    /// The first verb that is missing to lease messages of `address`. A lease that its holder
    /// cannot settle would only keep the message from others.
    fn lacks_to_lease(self, address: &str) -> Option<Verb> {
        [Verb::Consume, Verb::Settle].into_iter().find(|verb| !self.allows(*verb, Some(address)))
    }

    fn touch(self, address: &str) -> bool {
        Verb::ALL.into_iter().any(|verb| self.allows(verb, Some(address)))
    }

    /// Whether it can have a use for a producer session.
    fn publishes_or_replies(self) -> bool {
        self.rules.have(Verb::Publish) || self.rules.have(Verb::Settle)
    }
}

impl Shards {
    /// Whether a client may administrate the whole cluster.
    pub(crate) fn is_admin(&self, identity: &Identity) -> bool {
        self.rules_of(identity).is_none_or(|rules| rules.allows(Verb::Admin, None))
    }

    /// Rules of a client. `None`: root, which may do everything.
    fn rules_of<'a>(&'a self, identity: &'a Identity) -> Option<Rights<'a>> {
        identity.name().map(|name| self.rights(name))
    }

    fn rights<'a>(&'a self, name: &'a PrincipalName) -> Rights<'a> {
        let principal = self.principal(name).filter(|principal| principal.enabled);
        Rights { name: name.as_str(), rules: principal.map_or(&NO_RULES, |it| &it.rules) }
    }

    /// Tells whether the client's rules cover an address.
    pub(crate) fn visible<'a>(&'a self, identity: &'a Identity) -> impl Fn(&Address) -> bool + 'a {
        let rules = self.rules_of(identity);
        move |address| rules.as_ref().is_none_or(|rules| rules.touch(address.as_str()))
    }

    /// Beginnings of the addresses whose messages a client may be shown. None begins with another.
    pub(crate) fn searchable(&self, identity: &Identity) -> Vec<String> {
        let Some(rights) = self.rules_of(identity) else { return vec![String::new()] };
        let patterns = rights.rules.0.iter().map(|rule| rule.pattern.as_str().replace('*', ""));
        let replies = match rights.rules.have(Verb::Settle) {
            true => "_reply.".to_owned(),
            false => format!("_reply.{}.", rights.name),
        };
        let mut all = Vec::from_iter(patterns.chain([replies]));
        all.sort();
        all.dedup_by(|later, earlier| later.starts_with(earlier.as_str()));
        all
    }

    /// Hides a message unless the client has sent it, or may read or observe its address.
    pub(crate) fn visible_message(
        &self,
        identity: &Identity,
        found: Option<Box<StoredMessage>>,
    ) -> Option<Box<StoredMessage>> {
        let Some((rules, name)) = self.rules_of(identity).zip(identity.name()) else {
            return found;
        };
        let allows = |verb: Verb, it: &StoredMessage| {
            let is_own = mac::owned_by(name.as_str(), it.id.producer) == it.id.producer;
            rules.allows(verb, Some(it.address.as_str())) && (is_own || verb != Verb::Publish)
        };
        found.filter(|it| Verb::ALL.into_iter().any(|verb| allows(verb, it)))
    }

    fn principal(&self, name: &PrincipalName) -> Option<&Principal> {
        self.cluster_shard().catalog().access.principals.get(name)
    }

    /// Wraps an event that an operation proposes for `maker`, so that new addresses and groups
    /// count against its quotas.
    ///
    /// `Err`: the principal has neither the rule nor a quota for it.
    pub(crate) fn on_behalf(
        &self,
        maker: &PrincipalName,
        event: Command,
    ) -> Result<Command, Denied> {
        let Command::Catalog(event) = event else { return Ok(event) };
        let may = |address: &str, quota| {
            let Some(principal) = self.principal(maker) else { return false };
            self.rights(maker).allows(Verb::Admin, Some(address)) || principal.quotas.of(quota) > 0
        };
        let has_rule =
            |verb, address: &Address| self.rights(maker).allows(verb, Some(address.as_str()));
        let made = match &event {
            // Its messages count for the requester.
            CatalogEvent::AddressCreated { address, .. }
                if address.reply_parts().is_some_and(|it| it.requester != maker.as_str()) =>
            {
                return Err(Denied {
                    why: "only the principal that a reply address names can create it",
                    ..Denied::rule(Verb::Admin, Some(address.as_str()))
                });
            }
            // A group decides which messages its address keeps, also for other principals.
            CatalogEvent::GroupDefined { address, .. }
            | CatalogEvent::AddressCreated { address, .. }
                if (address.is_wildcard()
                    || matches!(event, CatalogEvent::GroupDefined { .. }))
                    && !has_rule(Verb::Settle, address)
                    && !has_rule(Verb::Admin, address) =>
            {
                return Err(Denied {
                    why: "the group does not exist; creating it needs the rule `admin` for the address, or `settle` and a quota `groups`\nnext: use an existing group, or `swarmmq recv --peek`",
                    ..Denied::rule(Verb::Settle, Some(address.as_str()))
                });
            }
            // A dead-letter queue is created with its address and needs no quota.
            CatalogEvent::AddressCreated { address, .. } if address.is_dead_letter() => {
                return Ok(Command::Catalog(event));
            }
            CatalogEvent::AddressCreated { address, .. } if address.is_wildcard() => {
                Some((address, Quota::Groups))
            }
            CatalogEvent::AddressCreated { address, .. }
            | CatalogEvent::WildcardSet { address, .. } => Some((address, Quota::Addresses)),
            CatalogEvent::GroupDefined { address, .. } => Some((address, Quota::Groups)),
            CatalogEvent::ProducerEpochIssued { .. } => None,
            _ => return Ok(Command::Catalog(event)),
        };
        if let Some((address, quota)) = made
            && !may(address.as_str(), quota)
        {
            return Err(Denied {
                why: "the address or group does not exist; creating it needs the rule `admin` for it, or a quota (`addresses`, `groups`)",
                ..Denied::rule(Verb::Admin, Some(address.as_str()))
            });
        }
        let event = AccessEvent::RequestedBy { name: maker.clone(), event: Box::new(event) };
        Ok(Command::Catalog(CatalogEvent::Access(event)))
    }

    /// All principals, for administrators.
    pub(crate) fn principals(&self, stored_bytes: impl Fn(Owner) -> u64) -> AdminResponse {
        let access = &self.cluster_shard().catalog().access;
        let one = |(name, principal): (&PrincipalName, &Principal)| {
            Some(PrincipalInfo {
                name: name.clone(),
                enabled: principal.enabled,
                key: access.roster.as_ref()?.contents.members.get(name.as_str())?.key,
                needs_certificate: access
                    .roster
                    .as_ref()?
                    .contents
                    .members
                    .get(name.as_str())?
                    .needs_certificate,
                previous_until: access.overlaps.get(name.as_str()).copied(),
                rules: principal.rules.clone(),
                quotas: principal.quotas,
                made: access.made(name),
                stored_bytes: stored_bytes(Owner::named(name)),
            })
        };
        AdminResponse::Principals(access.principals.iter().filter_map(one).collect())
    }
}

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
            && identity.is_some_and(|identity| cx.shards.rules_of(identity).is_none_or(is_admin))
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
        let found =
            parsed.as_ref().and_then(|name| cx.shards.principal(name).map(|found| (name, found)));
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
        let is_enabled = |name| cx.shards.principal(name).is_some_and(|it| it.enabled);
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
        let nobody = Rights { name: "", rules: &NO_RULES };
        identity.map_or(Some(nobody), |identity| cx.shards.rules_of(identity))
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

    /// Whether `connection` may lease messages of `address`, by a subscription or a pull.
    pub(super) fn may_lease(&self, cx: &Context, connection: ConnectionId, address: &str) -> bool {
        self.rules_of(cx, connection).is_none_or(|rules| rules.lacks_to_lease(address).is_none())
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
            Frame::Subscribe(Subscribe { address, .. }) | Frame::Pull(Pull { address, .. }) => {
                let lacking = rules.lacks_to_lease(address.as_str());
                lacking.map_or(Need::Nothing, |verb| Need::Rule(verb, Some(address.as_str())))
            }
            Frame::Peek(peek) => Need::Rule(Verb::Consume, Some(peek.address.as_str())),
            Frame::SettleReceipt(frame) => {
                Need::Rule(Verb::Settle, Some(frame.receipt.address.as_str()))
            }
            // A producer may take back its own messages.
            Frame::Admin(Admin(AdminRequest::MessageCancel(MessageRef {
                id, address, ..
            }))) if self.may_be(connection, id.producer)
                && rules.allows(Verb::Publish, Some(address.as_str())) =>
            {
                Need::Nothing
            }
            Frame::Admin(request) => need_of_request(&request.0),
            // Settlements too: a subscription ends with the rules that it needs.
            _ => Need::Nothing,
        };
        let denied = match need {
            Need::Nothing => None,
            Need::Rule(verb, address) => {
                (!rules.allows(verb, address)).then(|| Denied::rule(verb, address))
            }
            Need::Observe(address) => {
                let is_allowed =
                    [Verb::Observe, Verb::Admin].iter().any(|verb| rules.allows(*verb, address));
                (!is_allowed).then(|| Denied::rule(Verb::Observe, address))
            }
            Need::Somewhere(verb) => (!rules.rules.have(verb)).then(|| Denied::rule(verb, None)),
            Need::DeadLetters(address) => {
                let dead = address.dead_letter();
                let consumes =
                    dead.is_some_and(|dead| rules.allows(Verb::Consume, Some(dead.as_str())));
                let is_allowed = consumes || rules.allows(Verb::Admin, Some(address.as_str()));
                (!is_allowed).then(|| Denied::rule(Verb::Admin, Some(address.as_str())))
            }
            Need::Any(address) => (!rules.touch(address))
                .then(|| Denied { verb: ANY_VERB, ..Denied::rule(Verb::Admin, Some(address)) }),
        };
        denied.map_or(Ok(()), Err)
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
    /// Disabling or removing a principal closes its connections. Removing a rule ends only the
    /// subscriptions that needed it.
    pub(crate) fn enforce_access(&mut self, cx: &mut Context) {
        let (mut ended, mut unsubscribed) = (Vec::new(), Vec::new());
        let has_new_rules = self.principals.take_new_rules(&cx.shards);
        for (id, state) in &self.connections {
            let proven = state.identity.as_ref().zip(state.key.as_ref()).filter(|_| !state.closing);
            let Some((identity, key)) = proven else { continue };
            if let Err(why) = Self::check_identity(cx, identity, key) {
                ended.push((*id, Code::Unauthenticated, why));
                continue;
            }
            let Some(name) = identity.name() else { continue };
            // Any principal can change the catalog, which must not cost a walk over these.
            let doubtful = has_new_rules.contains(name).then(|| state.subscriptions.values());
            let doubtful = doubtful.into_iter().flatten();
            let consumes = doubtful.filter_map(|id| Some((*id, self.address_of(*id)?)));
            unsubscribed.extend(consumes.filter_map(|(id, address)| {
                let verb = cx.shards.rights(name).lacks_to_lease(address)?.text();
                Some((id, format!("principal {name} may no longer {verb} {address}")))
            }));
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
