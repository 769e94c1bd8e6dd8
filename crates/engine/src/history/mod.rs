//! What a node records about itself and the cluster, and how its events reach the other nodes.
//!
//! Components append [`Action::Record`]. `observer` and `measurements` add what follows from the
//! state of the node. `recorder` gives each event its place in the order, `exchange` keeps the
//! journals equal. Not here: the files (`journal`).
//!
//! The history has no timer. Its work is done when the node is awake anyway.

mod exchange;
mod flows;
pub(crate) mod measurements;
pub(crate) mod observer;
mod recorder;

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    frame::AdminReply,
    history::{Body, EventId, Kind, Level, LinkState, Measurement, Query, Space},
    overrides::{Override, OverrideList},
    response::AdminResponse,
    settings::ClusterSettings,
    status::{Problem, ProblemKind},
};
use swarmmq_catalog::members::Members;
use swarmmq_protocol::{
    error::Code,
    id::NodeId,
    time::{Instant, WallTime},
};
use swarmmq_replica::{
    journal::{Command, Part, Response},
    time::Now,
    wire::packet::Class,
};

use self::{
    exchange::Exchange,
    flows::FlowRecorder,
    measurements::{Measurements, ProcessTotals},
    observer::{Observation, Observer},
    recorder::Recorder,
};
use crate::{
    clocks::ClockReading,
    context::Context,
    messages::{
        action::{Action, Client},
        audit::{AuditRecord, Audited},
        io::Config,
        peer::{HistoryMessage, PeerMessage},
    },
    rights,
};

/// Pause between two measurements. Changes of the view without a trigger are noticed then.
const SAMPLE_PAUSE: Duration = Duration::from_millis(500);
/// Queries that wait for the journal at once, and for how long.
const QUERIES_MAX: usize = 32;
const QUERY_TIME_MAX: Duration = Duration::from_secs(10);
/// An operator who avoids a node with a stalled disk must not wait for that disk.
const SAVE_TIME_MAX: Duration = Duration::from_secs(2);

/// The events of this process on their way to the journals.
#[derive(Debug)]
pub(crate) struct History {
    recorder: Recorder,
    observer: Observer,
    measurements: Measurements,
    flows: FlowRecorder,
    exchange: Exchange,
    /// For the journal, until the next flush.
    commands: Vec<Command>,
    /// With the kinds that the client may not read.
    queries: BTreeMap<u64, (Client, Instant, Vec<Kind>)>,
    /// Responses that wait until the overrides are saved.
    saves: BTreeMap<u64, (Client, Instant, OverrideList)>,
    /// Why the journal cannot be written.
    failure: Option<String>,
    /// The journal drops all but rare events.
    is_disk_full: bool,
    /// Time of the latest sample at which the journal took all events.
    written_until: WallTime,
    next_sample: Instant,
    /// Members, leaders, routes or settings may have changed.
    is_view_outdated: bool,
    catalog: Option<(Members, ClusterSettings)>,
}

/// The rights of a client that may not read the whole history.
fn restricted_rights<'a>(cx: &'a Context, client: &'a Client) -> Option<rights::Rights<'a>> {
    let rights = rights::Rights::of_client(cx.shards.catalog(), &client.identity);
    rights.filter(|rights| !rights.observes(None))
}

impl History {
    pub(crate) fn new(config: &Config, now: Now) -> Self {
        let mut recorder = Recorder::new(config, now);
        recorder.record(
            now.monotonic,
            Body::Start { version: config.version.clone(), boot: config.boot },
        );
        Self {
            commands: vec![Command::Open(config.cluster, recorder.latest().process)],
            recorder,
            observer: Observer::new(now.monotonic),
            measurements: Measurements::new(now.monotonic),
            flows: FlowRecorder::default(),
            exchange: Exchange::default(),
            queries: BTreeMap::new(),
            saves: BTreeMap::new(),
            failure: None,
            is_disk_full: false,
            written_until: now.wall,
            next_sample: now.monotonic,
            is_view_outdated: true,
            catalog: None,
        }
    }

    /// Records an event that happens now. A warning about the cluster also saves the recent
    /// details.
    pub(crate) fn record(&mut self, cx: &Context, body: Body) {
        let (now, space) = (cx.now.monotonic, body.kind().space());
        if space == Space::Incidents && body.level() > Level::Info {
            for (at, measured) in self.measurements.take_details(now) {
                self.recorder.record_past(now, at, Body::Detail { measured });
            }
        }
        self.is_view_outdated |= space <= Space::Incidents;
        self.recorder.record(now, body);
    }

    /// Records a line of the audit log.
    pub(crate) fn audited(&mut self, cx: &Context, record: &AuditRecord) {
        let seen = record.seen.clone();
        let source = seen.source.map(|source| source.to_string()).unwrap_or_default();
        let (principal, verb, mut object) = (seen.principal, seen.verb.to_owned(), seen.address);
        if seen.outcome == Audited::Unknown {
            object += " (outcome unknown)";
        }
        let body = match (seen.outcome, seen.verb) {
            (Audited::Refused(code), _) => Body::Refused {
                principal,
                source,
                verb,
                object,
                code: code.text().to_owned(),
                count: record.count,
            },
            // Applications can repeat these without end, which must not displace rare events.
            (_, "backup" | "producer take-over" | "address create" | "group create")
            | (_, "address own settings") => Body::Routine { principal, source, verb, object },
            _ => Body::Command { principal, source, verb, object },
        };
        self.record(cx, body);
    }

    /// Records where the cluster comes from, if this is the first start after a restore.
    pub(crate) fn record_restore(&mut self, cx: &Context) {
        let catalog = cx.shards.catalog();
        if cx.config.boot == 1
            && catalog.members.nodes.is_empty()
            && !catalog.restored_from.is_empty()
        {
            let (principal, source) = ("root".to_owned(), String::new());
            let (verb, object) = ("restore".to_owned(), catalog.restored_from.clone());
            self.record(cx, Body::Command { principal, source, verb, object });
        }
    }

    /// Id of the latest event of this process.
    pub(crate) fn latest(&self) -> EventId {
        self.recorder.latest()
    }

    /// The last seconds of this node.
    pub(crate) fn recent(&self) -> Measurement {
        self.measurements.recent()
    }

    pub(crate) fn link_state(&self, peer: NodeId) -> LinkState {
        self.observer.link_state(peer)
    }

    /// The time that an event would get now.
    pub(crate) fn time(&self, now: Instant) -> WallTime {
        self.recorder.time(now).wall()
    }

    pub(crate) fn set_clock(&mut self, reading: ClockReading) {
        if reading == self.recorder.clock() {
            return;
        }
        self.is_view_outdated = true;
        if self.recorder.set_clock(reading) {
            // Readers look for a whole view shortly before their time.
            self.observer.repeat_view();
        }
    }

    pub(crate) fn outdate_view(&mut self) {
        self.is_view_outdated = true;
    }

    /// Most changes of the catalog concern addresses and groups, which the view does not have.
    pub(crate) fn catalog_changed(&mut self, cx: &Context) {
        let catalog = cx.shards.catalog();
        let shown = Some((catalog.members.clone(), cx.settings.clone()));
        self.is_view_outdated |= shown != self.catalog;
        self.catalog = shown;
    }

    pub(crate) fn wants_view(&self, now: Instant) -> bool {
        self.is_view_outdated || self.wants_sample(now)
    }

    pub(crate) fn wants_sample(&self, now: Instant) -> bool {
        now >= self.next_sample
    }

    /// Records what has changed since the previous observation.
    pub(crate) fn observed(&mut self, cx: &Context, observation: Observation) {
        self.observer.compare(cx, observation).into_iter().for_each(|body| self.record(cx, body));
        self.is_view_outdated = false;
    }

    /// Takes the periodic measurements, and does the other periodic work.
    pub(crate) fn sampled(&mut self, cx: &mut Context, reading: ProcessTotals) {
        let now = cx.now.monotonic;
        let time = self.time(now);
        // Equal times on all nodes: their measurements reach a journal together.
        self.next_sample =
            now + (SAMPLE_PAUSE - Duration::from_millis(time.0 % SAMPLE_PAUSE.as_millis() as u64));
        let mut events = self.measurements.add(cx, time, reading);
        events.extend(self.flows.sample(cx, time));
        let was_disk_full = std::mem::replace(&mut self.is_disk_full, cx.disk.is_below_reserve);
        if self.is_writing() {
            self.written_until = time;
        }
        if was_disk_full && !self.is_disk_full {
            self.exchange.pull_from_all(cx);
        }
        if was_disk_full != self.is_disk_full
            || events.iter().any(|body| matches!(body, Body::Measurement { .. }))
        {
            let settings = (!cx.shards.is_learning()).then(|| cx.settings.history());
            self.commands.push(Command::Maintain {
                time: cx.doubt.deletion_time(cx.now.wall),
                settings,
                is_disk_full: cx.disk.is_below_reserve,
            });
        }
        events.into_iter().for_each(|body| self.record(cx, body));
        self.exchange.tick(cx);
        self.expire_requests(cx);
    }

    fn expire_requests(&mut self, cx: &mut Context) {
        let now = cx.now.monotonic;
        let late =
            self.saves.iter().filter(|(_, (_, since, _))| now.since(*since) >= SAVE_TIME_MAX);
        for number in late.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.saved(cx, number, Some("its disk does not respond"));
        }
        let why = self.failure.as_deref().unwrap_or("its disk does not respond");
        self.queries.retain(|_, (client, since, _)| {
            let waits = now.since(*since) < QUERY_TIME_MAX;
            if !waits {
                cx.actions.fail(
                    client,
                    Code::Corrupt,
                    &format!(
                        "this node cannot read its journal: {why}\nnext: ask another node with --servers"
                    ),
                );
            }
            waits
        });
    }

    /// Records the end of the process.
    pub(crate) fn stop(&mut self, cx: &mut Context, why: String) {
        self.measurements.failures(cx).into_iter().for_each(|body| self.record(cx, body));
        self.measurements.finish().into_iter().for_each(|body| self.record(cx, body));
        self.flows.finish().into_iter().for_each(|body| self.record(cx, body));
        self.record(cx, Body::Stop { why });
        self.seal(cx, true);
    }

    pub(crate) fn session_begun(&mut self, cx: &mut Context, node: NodeId) {
        self.send_clocks(cx, &[node]);
        self.exchange.pull_soon(node, None);
        self.is_view_outdated = true;
    }

    pub(crate) fn session_ended(&mut self, cx: &Context, node: NodeId) {
        self.exchange.session_ended(cx, node);
        self.is_view_outdated = true;
    }

    fn send_clocks(&self, cx: &mut Context, nodes: &[NodeId]) {
        let (clock, time) = self.recorder.clocks();
        for node in nodes {
            cx.actions.send(
                *node,
                Class::Heartbeat,
                PeerMessage::History(HistoryMessage::Seen(clock.clone(), time)),
            );
        }
    }

    pub(crate) fn peer_message(&mut self, cx: &Context, from: NodeId, message: HistoryMessage) {
        if matches!(message, HistoryMessage::Pulled(_)) {
            self.exchange.pulled(cx.now.monotonic, from);
        }
        match message {
            HistoryMessage::Seen(clock, time) => {
                self.recorder.merge(cx.now.monotonic, &clock, time)
            }
            HistoryMessage::Pull(vector) => self.commands.push(Command::Serve(from, vector)),
            HistoryMessage::Pushed(part) | HistoryMessage::Pulled(part) => {
                part.next.into_iter().for_each(|next| self.exchange.pull_soon(from, next));
                self.commands.push(Command::Append(part.batches));
            }
        }
    }

    /// Passes the query of a client to the journal.
    pub(crate) fn query(&mut self, cx: &mut Context, client: Client, mut query: Box<Query>) {
        if !self.has_capacity_for(cx, &client) {
            return cx.actions.fail(
                &client,
                Code::Busy,
                "too many queries wait for the journal of this node",
            );
        }
        let is_admin = rights::is_admin(cx.shards.catalog(), &client.identity);
        let withheld =
            query.filter.kinds.extract_if(.., |kind| kind.needs_admin() && !is_admin).collect();
        self.seal(cx, true);
        let number = cx.numbers.next();
        self.queries.insert(number, (client, cx.now.monotonic, withheld));
        self.commands.push(Command::Query(number, query));
    }

    /// Principals that only trace their messages have one query at a time, and leave half of the
    /// capacity to operators (promise P4).
    fn has_capacity_for(&self, cx: &Context, client: &Client) -> bool {
        if restricted_rights(cx, client).is_none() {
            return self.queries.len() < QUERIES_MAX;
        }
        let mut names = self.queries.values().map(|(other, ..)| other.identity.name());
        self.queries.len() < QUERIES_MAX / 2 && names.all(|name| name != client.identity.name())
    }

    pub(crate) fn save_overrides(&mut self, overrides: Vec<Override>) {
        self.commands.push(Command::SaveOverrides(overrides));
        self.is_view_outdated = true;
    }

    /// Responds with `list` when the overrides are on disk, or cannot be written.
    pub(crate) fn confirm_overrides(
        &mut self,
        cx: &mut Context,
        client: Client,
        list: OverrideList,
    ) {
        let number = cx.numbers.next();
        self.saves.insert(number, (client, cx.now.monotonic, list));
        self.commands.push(Command::ConfirmOverrides(number));
    }

    fn saved(&mut self, cx: &mut Context, number: u64, failure: Option<&str>) {
        let Some((client, _, mut list)) = self.saves.remove(&number) else { return };
        list.warnings.extend(failure.map(|why| format!("this node cannot save the overrides: {why}; they are in force, but after a restart it knows only those that other nodes have")));
        cx.actions.respond(&client, &AdminReply(AdminResponse::Overrides(list)));
    }

    pub(crate) fn journal_responded(
        &mut self,
        cx: &mut Context,
        response: Response,
        unheard: &[NodeId],
    ) {
        let mut send =
            |node, message| cx.actions.send(node, Class::Bulk, PeerMessage::History(message));
        match response {
            Response::Compared(node, vector) => send(node, HistoryMessage::Pull(vector)),
            Response::Served(node, part) => send(node, HistoryMessage::Pulled(part)),
            Response::Overrides(overrides) => cx.actions.push(Action::MergeOverrides(overrides)),
            Response::Saved(number, failure) => self.saved(cx, number, failure.as_deref()),
            Response::Found(body) => {
                self.record(cx, *body);
                self.exchange.pull_from_all(cx);
            }
            Response::Failure(failure) => {
                if failure.is_none() {
                    // Events that waited in memory could not be pulled until now.
                    Exchange::offer(cx, &Part { batches: Vec::new(), next: Some(None) });
                }
                self.failure = failure;
                self.exchange.pull_from_all(cx);
            }
            Response::Page(number, mut page) => {
                let Some((client, _, withheld)) = self.queries.remove(&number) else { return };
                page.warnings.extend(self.omissions(&withheld, unheard));
                for (process, until) in &mut page.ran_until {
                    let runs = cx.reach.hello(process.node).is_some_and(|hello| {
                        (recorder::disk_of(hello.incarnation), hello.boot)
                            == (process.disk, process.boot)
                    });
                    if runs && !unheard.contains(&process.node) || *process == self.latest().process
                    {
                        // The clock of the reader may be a little ahead.
                        *until = self.time(cx.now.monotonic).plus(SAMPLE_PAUSE);
                    }
                    if !self.is_writing() {
                        *until = self.written_until.min(*until);
                    }
                }
                if let Some(rights) = restricted_rights(cx, &client)
                    && rights.hide_events(cx.shards.catalog(), &mut page).is_err()
                {
                    return cx.actions.fail(&client, Code::Corrupt, "the journal cannot be read");
                }
                cx.actions.respond(&client, &AdminReply(AdminResponse::History(page)));
            }
        }
    }

    fn is_writing(&self) -> bool {
        self.failure.is_none() && !self.is_disk_full
    }

    /// Why the response to a query may lack events.
    fn omissions(&self, withheld: &[Kind], unheard: &[NodeId]) -> Vec<String> {
        let kinds: Vec<&str> =
            Kind::ALL.iter().filter(|it| withheld.contains(it)).map(|it| it.name()).collect();
        let nodes: Vec<u16> = unheard.iter().map(|node| node.0).collect();
        let why = self.failure.as_deref().unwrap_or("its disk is full");
        let all = [
            (!kinds.is_empty()).then(|| {
                format!("events of these kinds need admin:* and are left out: {}", kinds.join(", "))
            }),
            (!nodes.is_empty()).then(|| {
                format!("this node cannot reach the nodes {nodes:?}, so their latest events may be missing")
            }),
            (!self.is_writing()).then(|| {
                format!("this node cannot write its journal, so recent events may be missing: {why}")
            }),
        ];
        all.into_iter().flatten().collect()
    }

    /// Passes events that have waited long enough, or all, to the journal and to the other nodes.
    fn seal(&mut self, cx: &mut Context, all: bool) {
        let batches = self.recorder.seal(cx.now.monotonic, all);
        if batches.iter().any(|batch| batch.stream.space <= Space::Traces) {
            self.send_clocks(cx, &cx.reach.nodes());
        }
        if !batches.is_empty() {
            self.exchange.push(cx, &batches);
            self.commands.push(Command::Append(batches));
        }
    }

    /// Collects the commands for the journal.
    pub(crate) fn flush(&mut self, cx: &mut Context, out: &mut Vec<Command>) {
        if self.recorder.is_due(cx.now.monotonic) {
            self.seal(cx, false);
        }
        out.append(&mut self.commands);
        out.extend(self.exchange.next_pull(cx));
    }

    pub(crate) fn problem(&self, me: NodeId) -> Option<Problem> {
        Some(Problem {
            kind: ProblemKind::Journal,
            node: Some(me),
            what: "cannot write its journal".to_owned(),
            meaning: format!(
                "{}; messages are not affected, and other nodes keep its events",
                self.failure.as_ref()?
            ),
            action:
                "check space and permissions of `journal` in its data directory; it resumes automatically"
                    .to_owned(),
        })
    }
}
