//! Collects what each node knows only about itself: its routes, its consumers, its clock, its
//! checks of its disk, and the keys that its clients and messages use. This node asks the others,
//! waits for a limited time, and names those that did not respond.
//!
//! Not in this module: the cost of a route and the reason for choosing it (`routing`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use swarmmq_admin::{
    format::FOURTH,
    frame::AdminReply,
    group::{ConsumerInfo, GroupConsumers},
    request::AdminRequest,
    response::AdminResponse,
    roster::Confirmations,
    route::{NodeRoutes, RouteExplanation},
    status::ScrubState,
};
use swarmmq_catalog::{access::AccessEvent, event::CatalogEvent};
use swarmmq_codec::Field;
use swarmmq_protocol::{
    codec::DecodeError,
    error::Code,
    id::{Address, GroupName, KeyId, NodeId},
    time::Instant,
};
use swarmmq_replica::wire::packet::Class;

use super::{Change, Operations, departure::Departure, goal::Goal};
use crate::{
    context::{Context, NOT_CAUGHT_UP, timers::Timer, wanted_stop::WantedStop},
    messages::{
        action::{Action, Client},
        io::ConnectionId,
        peer::{PeerMessage, Wanted},
        purpose::Purpose,
        request::ShardRequest,
    },
    views::keys,
};

/// Time in which a node must respond. The response needs no disk access, so a later one is lost.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(1);
/// Pause before the request is repeated to nodes that have not responded. A change of path may have
/// lost it.
const REQUEST_PAUSE: Duration = Duration::from_millis(300);

/// Time for which a node that stops by itself keeps the others from it, unless it is back earlier.
const OWN_STOP_TIME: Duration = Duration::from_secs(120);

/// Longest pause between two searches for unused key epochs.
const KEYS_PAUSE_MAX: Duration = Duration::from_secs(60);

/// What to do when the cluster cannot spare a node.
const BRING_BACK: &str =
    "bring back the nodes and links that `swarmmq status` names, and let one node leave at a time";

/// A running survey.
#[derive(Debug)]
pub(crate) struct Survey {
    /// `None`: the cluster itself wants to know.
    client: Option<Client>,
    wanted: Wanted,
    /// Nodes that have not responded.
    open: BTreeSet<NodeId>,
    routes: BTreeMap<NodeId, NodeRoutes>,
    explanation: Option<Box<RouteExplanation>>,
    consumers: BTreeMap<NodeId, Vec<ConsumerInfo>>,
    confirmations: BTreeMap<NodeId, Confirmations>,
    unused_keys: BTreeMap<NodeId, BTreeSet<KeyId>>,
    key_uses: keys::ShardUses,
    scrubbers: BTreeMap<NodeId, ScrubState>,
    /// With its verb and object for the audit log.
    departure: Option<(Departure, Change)>,
    /// What waits for the clocks.
    request: Option<AdminRequest>,
    since: Instant,
    sent_at: Instant,
}

impl Survey {
    fn new(cx: &Context, client: Option<Client>, wanted: Wanted, open: BTreeSet<NodeId>) -> Self {
        Self {
            client,
            wanted,
            open,
            routes: BTreeMap::new(),
            explanation: None,
            consumers: BTreeMap::new(),
            confirmations: BTreeMap::new(),
            unused_keys: BTreeMap::new(),
            key_uses: keys::ShardUses::default(),
            scrubbers: BTreeMap::new(),
            departure: None,
            request: None,
            since: cx.now.monotonic,
            sent_at: cx.now.monotonic,
        }
    }

    pub(super) fn is_for(&self, connection: ConnectionId) -> bool {
        self.client.as_ref().is_some_and(|client| client.connection == connection)
    }

    /// Stores the response of a node. `Err`: it does not match the request, and the node counts as
    /// not having responded.
    fn take(&mut self, from: NodeId, response: Bytes) -> Result<(), DecodeError> {
        match &self.wanted {
            Wanted::Consumers(..) => {
                self.consumers.insert(from, Field::from_bytes(response)?);
            }
            Wanted::Confirmations(_) => {
                self.confirmations.insert(from, Field::from_bytes(response)?);
            }
            Wanted::UnusedKeys => {
                self.unused_keys.insert(from, Field::from_bytes(response)?);
            }
            Wanted::KeyUses => self.key_uses.merge(Field::from_bytes(response)?),
            Wanted::Scrub(_) => {
                self.scrubbers.insert(from, Field::from_bytes(response)?);
            }
            Wanted::Clock { .. } => {}
            Wanted::Standing { .. } => {
                let (departure, _) = self.departure.as_mut().expect("it has begun the survey");
                departure.standings.insert(from, Field::from_bytes(response)?);
            }
            Wanted::Routes => {
                let routes = NodeRoutes::from_bytes(response)?;
                if routes.from != from {
                    return Err(DecodeError::Invalid("from"));
                }
                self.routes.insert(from, routes);
            }
            Wanted::Explanation(to) => {
                let explanation = RouteExplanation::from_bytes(response)?;
                if (explanation.from, explanation.route.to) != (from, *to) {
                    return Err(DecodeError::Invalid("from"));
                }
                self.explanation = Some(Box::new(explanation));
            }
        }
        self.open.remove(&from);
        Ok(())
    }

    fn due_at(&self) -> Instant {
        (self.sent_at + REQUEST_PAUSE).min(self.since + RESPONSE_TIME_MAX)
    }
}

impl Operations {
    pub(super) fn survey_routes(&mut self, cx: &mut Context, client: Client) {
        let nodes = nodes(cx);
        self.survey(cx, Some(client), Wanted::Routes, nodes);
    }

    pub(super) fn explain_route(
        &mut self,
        cx: &mut Context,
        client: Client,
        from: NodeId,
        to: NodeId,
    ) {
        let nodes = nodes(cx);
        let (code, why) = match [from, to].into_iter().find(|node| !nodes.contains(node)) {
            None if from != to => {
                return self.survey(cx, Some(client), Wanted::Explanation(to), [from].into());
            }
            None => (Code::NotAllowed, "a node sends nothing to itself".to_owned()),
            Some(_) if cx.shards.is_learning() => (Code::NotLeader, NOT_CAUGHT_UP.to_owned()),
            Some(node) => (Code::NoSuchNode, format!("the cluster has no node {}", node.0)),
        };
        cx.actions.fail(&client, code, &why);
    }

    /// Collects the consumers of a group from all nodes.
    pub(super) fn survey_consumers(
        &mut self,
        cx: &mut Context,
        client: Client,
        (address, group): (Address, GroupName),
    ) {
        let cluster = cx.shards.cluster_shard();
        if cluster.state().catalog.group(&address, &group).is_none() {
            let why = if cluster.is_serving() {
                "no such group"
            } else {
                "no such group is known to this node"
            };
            return cx.actions.fail(&client, Code::NoSuchGroup, why);
        }
        let nodes = nodes(cx);
        self.survey(cx, Some(client), Wanted::Consumers(address, group), nodes);
    }

    pub(super) fn survey_confirmations(&mut self, cx: &mut Context, client: Client, version: u64) {
        let nodes = nodes(cx);
        self.survey(cx, Some(client), Wanted::Confirmations(version), nodes);
    }

    pub(super) fn survey_key_uses(&mut self, cx: &mut Context, client: Client) {
        if cx.shards.catalog().members.format < FOURTH {
            let why = "this needs data format 4\nnext: `swarmmq upgrade finalize`";
            return cx.actions.fail(&client, Code::Version, why);
        }
        let nodes = nodes(cx);
        self.survey(cx, Some(client), Wanted::KeyUses, nodes);
    }

    pub(super) fn survey_scrubbers(&mut self, cx: &mut Context, client: Client, pass: Option<u64>) {
        let nodes = nodes(cx);
        self.survey(cx, Some(client), Wanted::Scrub(pass), nodes);
    }

    /// Starts `request` once this node has read the clocks of the others anew.
    pub(super) fn survey_clocks(
        &mut self,
        cx: &mut Context,
        client: Client,
        request: AdminRequest,
    ) {
        let wanted = Wanted::Clock { sent_at: cx.now.monotonic };
        let survey = Survey::new(cx, Some(client), wanted, nodes(cx));
        self.begin_survey(cx, Survey { request: Some(request), ..survey });
    }

    pub(super) fn survey_standings(
        &mut self,
        cx: &mut Context,
        client: impl Into<Option<Client>>,
        departure: (Departure, Change),
    ) {
        let wanted = Wanted::Standing { wants_to_stop: cx.wanted_stop.is_some() };
        let survey = Survey::new(cx, client.into(), wanted, nodes(cx));
        self.begin_survey(cx, Survey { departure: Some(departure), ..survey });
    }

    /// Begins to wait until this node may stop.
    pub(crate) fn want_stop(&mut self, cx: &mut Context) {
        if cx.wanted_stop.is_none() {
            cx.wanted_stop = Some(WantedStop::new(cx.now.monotonic));
            self.check_wanted_stop(cx);
        }
    }

    /// Asks all members whether they serve without this node.
    pub(crate) fn check_wanted_stop(&mut self, cx: &mut Context) {
        let departure = Departure::new(cx, cx.me(), Some(OWN_STOP_TIME));
        self.survey_standings(cx, None, (departure, None));
    }

    /// Lets the leader of the cluster shard look for unused key epochs, while any has ended.
    pub(crate) fn watch_ended_keys(&mut self, cx: &mut Context) {
        let cluster = cx.shards.cluster_shard();
        let is_wanted = cluster.is_serving() && !cluster.catalog().access.ended_keys.is_empty();
        let at = cx.now.monotonic + cx.settings.key_overlap.min(KEYS_PAUSE_MAX);
        // The setting may have become shorter.
        if is_wanted {
            cx.timers.set_by(Timer::UnusedKeys, at);
        }
    }

    /// Asks all members which of the expired key epochs they can do without.
    pub(crate) fn survey_unused_keys(&mut self, cx: &mut Context) {
        self.watch_ended_keys(cx);
        if cx.shards.cluster_shard().is_serving() && keys::expired(cx).next().is_some() {
            let nodes = nodes(cx);
            self.survey(cx, None, Wanted::UnusedKeys, nodes);
        }
    }

    fn survey(
        &mut self,
        cx: &mut Context,
        client: Option<Client>,
        wanted: Wanted,
        open: BTreeSet<NodeId>,
    ) {
        self.begin_survey(cx, Survey::new(cx, client, wanted, open));
    }

    fn begin_survey(&mut self, cx: &mut Context, survey: Survey) {
        let ticket = cx.numbers.next();
        self.surveys.insert(ticket, survey);
        self.request_missing(cx, ticket);
    }

    /// Sends the request to all nodes that have not responded. Nodes without a path are not waited
    /// for.
    fn request_missing(&mut self, cx: &mut Context, ticket: u64) {
        let Some(survey) = self.surveys.get_mut(&ticket) else { return };
        survey.sent_at = cx.now.monotonic;
        if let Wanted::Clock { sent_at } = &mut survey.wanted {
            *sent_at = survey.sent_at;
        }
        cx.timers.set_by(Timer::Surveys, survey.due_at());
        survey.open.retain(|node| *node == cx.me() || cx.reach.reaches(*node));
        for node in &survey.open {
            let wanted = survey.wanted.clone();
            if *node == cx.me() {
                cx.actions.push(Action::Survey { ticket, wanted });
            } else {
                cx.actions.send(
                    *node,
                    Class::Settlement,
                    PeerMessage::SurveyWanted { ticket, wanted },
                );
            }
        }
        self.conclude(cx, ticket);
    }

    /// Handles the response of `from`. Returns false if it is malformed.
    pub(crate) fn surveyed(
        &mut self,
        cx: &mut Context,
        ticket: u64,
        from: NodeId,
        response: Bytes,
    ) -> bool {
        let Some(survey) =
            self.surveys.get_mut(&ticket).filter(|survey| survey.open.contains(&from))
        else {
            return true;
        };
        let is_valid = survey.take(from, response).is_ok();
        // At once: when the survey ends, a request of that node may have said something newer.
        if let Some(standing) = survey.departure.as_ref().and_then(|it| it.0.standings.get(&from))
            && from != cx.me()
            && let Some(own) = &mut cx.wanted_stop
        {
            own.others.insert(from, standing.wants_to_stop);
        }
        self.conclude(cx, ticket);
        is_valid
    }

    /// Answers the client once no response is outstanding.
    fn conclude(&mut self, cx: &mut Context, ticket: u64) {
        let Some(survey) = self.surveys.get_mut(&ticket).filter(|it| it.open.is_empty()) else {
            return;
        };
        let has_time = survey.due_at() + REQUEST_PAUSE <= survey.since + RESPONSE_TIME_MAX;
        match &mut survey.departure {
            Some((departure, _)) if has_time && departure.awaits_leader(cx) => {
                departure.standings.clear();
                survey.open = nodes(cx);
            }
            _ => self.end_survey(cx, ticket),
        }
    }

    fn end_survey(&mut self, cx: &mut Context, ticket: u64) {
        let Some(mut survey) = self.surveys.remove(&ticket) else { return };
        let response = match survey.wanted {
            Wanted::Routes => {
                let silent = |from| NodeRoutes { from, routes: None };
                let all = nodes(cx).into_iter();
                let all =
                    all.map(|node| survey.routes.remove(&node).unwrap_or_else(|| silent(node)));
                AdminResponse::Routes(all.collect())
            }
            Wanted::Standing { .. } => {
                let (departure, change) = survey.departure.expect("it has begun the survey");
                let Some(client) = survey.client else { return departure.decide_own_stop(cx) };
                return match departure.event(cx) {
                    Ok(event) => {
                        self.start(cx, client, Goal::Catalog(CatalogEvent::Node(event)), change)
                    }
                    Err((code @ (Code::TooFewNodes | Code::NotLeader), why)) => {
                        let view = format!("as node {} sees it; nothing was changed", cx.me().0);
                        let why = format!("{why}, {view}\nnext: {BRING_BACK}");
                        cx.actions.fail(&client, code, &why)
                    }
                    Err((code, why)) => cx.actions.fail(&client, code, &why),
                };
            }
            Wanted::Clock { .. } => {
                let (client, request) =
                    survey.client.zip(survey.request).expect("they have begun it");
                return self.start_request(cx, client, request);
            }
            Wanted::UnusedKeys => return drop_unused_keys(cx, &survey.unused_keys),
            Wanted::Confirmations(_) => {
                let members = cx.shards.catalog().members.nodes.keys().copied();
                let silent = members.filter(|it| !survey.confirmations.contains_key(it)).collect();
                let mut all = Confirmations { silent, ..Confirmations::default() };
                for one in survey.confirmations.into_values() {
                    all.confirmed.extend(one.confirmed);
                    all.unconfirmed.extend(one.unconfirmed);
                }
                AdminResponse::Confirmations(all)
            }
            Wanted::KeyUses => AdminResponse::KeyUses(survey.key_uses.of_cluster(cx)),
            Wanted::Scrub(_) => AdminResponse::Scrub(survey.scrubbers),
            Wanted::Explanation(_) => AdminResponse::RouteExplanation(survey.explanation),
            Wanted::Consumers(..) => {
                let members = cx.shards.catalog().members.nodes.keys().copied();
                let silent = members.filter(|node| !survey.consumers.contains_key(node)).collect();
                let consumers = survey.consumers.into_values().flatten().collect();
                AdminResponse::Consumers(GroupConsumers { consumers, silent })
            }
        };
        let client = survey.client.expect("the cluster asks only for unused keys");
        cx.actions.respond(&client, &AdminReply(response));
    }

    /// Repeats requests, and ends surveys whose time is over.
    pub(crate) fn continue_surveys(&mut self, cx: &mut Context) {
        let now = cx.now.monotonic;
        let due = |survey: &Survey| survey.due_at() <= now;
        let due: Vec<u64> = self
            .surveys
            .iter()
            .filter(|(_, survey)| due(survey))
            .map(|(ticket, _)| *ticket)
            .collect();
        for ticket in due {
            if now.since(self.surveys[&ticket].since) >= RESPONSE_TIME_MAX {
                self.end_survey(cx, ticket);
            } else {
                self.request_missing(cx, ticket);
            }
        }
        cx.timers.set(Timer::Surveys, self.surveys.values().map(Survey::due_at).min());
    }
}

/// Drops the key epochs that every member has called unused. A silent one may have the only copy of
/// a message.
fn drop_unused_keys(cx: &mut Context, unused: &BTreeMap<NodeId, BTreeSet<KeyId>>) {
    let members = &cx.shards.catalog().members.nodes;
    let is_unused =
        |id: &KeyId| members.keys().all(|it| unused.get(it).is_some_and(|all| all.contains(id)));
    let ids = BTreeSet::from_iter(keys::expired(cx).filter(is_unused));
    if !ids.is_empty() {
        let event = CatalogEvent::Access(AccessEvent::KeysDropped(ids));
        cx.actions.request(
            cx.shards.cluster(),
            ShardRequest::Propose(event.into()),
            Purpose::Ignore,
        );
    }
}

/// All nodes that packets may travel between, as far as this one knows.
fn nodes(cx: &Context) -> BTreeSet<NodeId> {
    let members = cx.shards.catalog().members.nodes.keys().copied();
    members.chain(cx.reach.nodes()).chain([cx.me()]).collect()
}
