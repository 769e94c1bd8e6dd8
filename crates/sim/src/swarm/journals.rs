//! The journals of the nodes, and the checks of their history: causal order, convergence, past
//! views and replayed routes. The simulator keeps its own record to compare them with.

use std::collections::BTreeMap;

use swarmmq_admin::history::{Body, Event, EventId, Filter, Kind, Origin, View, views_at};
use swarmmq_engine::node::{Input, Node};
use swarmmq_overlay::routing::replay::{Rules, replay};
use swarmmq_protocol::time::WallTime;
use swarmmq_replica::journal::{Command, Journal, MemoryFiles, VersionVector};

use super::{Phase, Swarm, host::Arrival};
use crate::{
    clock::{MILLISECOND, SECOND},
    rng::{Rng, Stream},
};

/// Problems and replicas in sync are recorded within this time. All else is recorded at once.
const VIEW_DELAY: u64 = 520 * MILLISECOND;

/// What the checks of one run have compared.
#[derive(Clone, Copy, Debug, Default)]
pub struct Compared {
    /// Events whose causal order was checked.
    pub events: u64,
    /// Random moments whose view was rebuilt.
    pub moments: u64,
    /// Routing steps that were replayed.
    pub route_steps: u64,
}

/// A random moment of one node.
struct Moment {
    latest: EventId,
    time: WallTime,
    /// The node's views during [`VIEW_DELAY`]. The last one is that of the moment.
    views: Vec<View>,
}

pub(super) struct Journals {
    journals: Vec<Journal<MemoryFiles>>,
    rng: Rng,
    /// For each process: its latest sequence after a step, and the virtual time of that step.
    recorded: BTreeMap<Origin, Vec<(u64, u64)>>,
    /// The host that is watched for the next moment, from when on, and its views since then.
    watched: (usize, u64, Vec<View>),
    moments: Vec<Moment>,
    /// What the journals had when the clients left.
    expected: Vec<VersionVector>,
}

impl Journals {
    pub(super) fn new(seed: u64, hosts: usize) -> Self {
        Self {
            journals: (0..hosts).map(|_| Journal::new(MemoryFiles::default())).collect(),
            rng: Rng::new(seed, Stream::Journal),
            recorded: BTreeMap::new(),
            watched: (0, 0, Vec::new()),
            moments: Vec::new(),
            expected: Vec::new(),
        }
    }

    pub(super) fn wipe(&mut self, host: usize) {
        self.journals[host] = Journal::new(MemoryFiles::default());
    }

    /// A process starts. One time in four, it finds a file cut, damaged or missing.
    pub(super) fn restart(&mut self, host: usize) {
        let mut files = std::mem::take(self.journals[host].files());
        let which = self.rng.below(4 * files.files.len() as u64 + 1) as usize;
        if let Some(file) = files.files.values_mut().nth(which).filter(|file| !file.is_empty()) {
            let at = self.rng.below(file.len() as u64) as usize;
            match self.rng.below(3) {
                0 => file.truncate(at),
                1 => file[at] ^= 1,
                _ => file.clear(),
            }
        }
        files.files.retain(|_, file| !file.is_empty());
        self.journals[host] = Journal::new(files);
    }

    /// Virtual time at which an event was recorded. `None`: never.
    fn recorded_at(&self, id: EventId) -> Option<u64> {
        let steps = self.recorded.get(&id.process)?;
        steps.get(steps.partition_point(|(sequence, _)| *sequence < id.sequence)).map(|(_, at)| *at)
    }

    /// A vector clock must name only the past and never shrink, and the timeline must follow it.
    fn check_order(&self, events: &[Event]) -> Result<(), String> {
        let mut later: BTreeMap<_, &Event> = BTreeMap::new();
        for event in events.iter().rev().filter(|event| event.body.kind() != Kind::Gap) {
            let at = self
                .recorded_at(event.id)
                .ok_or_else(|| format!("{event:?} was never recorded"))?;
            if let Some(seen) = event
                .seen
                .entries()
                .iter()
                .find(|seen| self.recorded_at(**seen).is_none_or(|then| then > at))
            {
                return Err(format!(
                    "{:?} claims to follow {seen:?}, which had not happened",
                    event.id
                ));
            }
            if let Some(cause) = later.values().find(|other| other.happened_before(event)) {
                return Err(format!(
                    "the timeline shows {:?} before its cause {:?}",
                    event.id, cause.id
                ));
            }
            let next = later
                .insert(event.id.writer(), event)
                .filter(|next| next.id.process == event.id.process);
            if next.is_some_and(|next| {
                !event.seen.entries().iter().all(|seen| next.seen.includes(*seen))
            }) {
                return Err(format!("the vector clock shrinks after {:?}", event.id));
            }
        }
        Ok(())
    }
}

impl Moment {
    /// Compares the rebuilt view with the real one. `Ok(false)`: the history cannot know it.
    fn check(&self, views: &[Event], all: &[Event]) -> Result<bool, String> {
        let own: Vec<Event> =
            views.iter().filter(|event| event.id.process == self.latest.process).cloned().collect();
        // The same millisecond, or a clock that was set back, can have two views.
        let is_ambiguous =
            own.iter().any(|event| (event.id <= self.latest) != (event.time.wall() <= self.time));
        // The last views of a process that was killed may not have been written.
        if is_ambiguous || own.last().is_none_or(|last| last.id <= self.latest) {
            return Ok(false);
        }
        let Some(past) = views_at(&own, self.time).pop() else {
            let has_gap = own.iter().any(|event| event.body.kind() == Kind::Gap);
            return if has_gap {
                Ok(false)
            } else {
                Err(format!("no view after {:?}", self.latest))
            };
        };
        if let Some(event) = all.iter().find(|it| it.id <= self.latest && past.is_outdated_by(it)) {
            return Err(format!("{event:?} makes a current view look outdated"));
        }
        let (rebuilt, real) = (&past.view, self.views.last().expect("a moment has a view"));
        let at_once = |view: &View| {
            let leaders: Vec<_> = view
                .status
                .shards
                .iter()
                .map(|shard| (shard.leader != 0).then_some((shard.leader, shard.term)))
                .collect();
            // Cut links come from the reports of others. Like problems, they are sampled.
            let mut nodes = view.status.nodes.clone();
            nodes.iter_mut().for_each(|node| node.cut_from.clear());
            (nodes, leaders, view.routes.clone(), view.settings.clone())
        };
        if at_once(rebuilt) == at_once(real)
            && self.views.iter().any(|view| view.change_since(Some(rebuilt)).is_none())
        {
            return Ok(true);
        }
        Err(format!(
            "after {:?} the history has {:?} instead of {:?}",
            self.latest,
            rebuilt.change_since(Some(real)),
            real.change_since(Some(rebuilt))
        ))
    }
}

impl Swarm {
    /// Adds a step of a node to the simulator's own record.
    pub(super) fn watch_history(&mut self, host: usize, node: &Node) {
        let (all, latest) = (&mut self.journals, node.latest_event());
        let steps = all.recorded.entry(latest.process).or_default();
        if steps.last().is_none_or(|(sequence, _)| *sequence < latest.sequence) {
            steps.push((latest.sequence, self.at));
        }
        let (watched, from, views) = &mut all.watched;
        let is_special = self.mask.is_some() || self.greed.is_some();
        if self.at < *from || is_special || !matches!(self.phase, Phase::Chaos { .. }) {
            return;
        }
        if *watched == host {
            let (time, view) = node.view();
            if views.is_empty() {
                *from = self.at;
            }
            views.push(view);
            views.dedup();
            if self.at < *from + VIEW_DELAY {
                return;
            }
            all.moments.push(Moment { latest, time, views: std::mem::take(views) });
        } else if self.at < *from + 2 * SECOND {
            return;
        }
        let next = all.rng.below(self.hosts.len() as u64) as usize;
        all.watched = (next, self.at + all.rng.between(1, 10 * SECOND), Vec::new());
    }

    pub(super) fn run_journal(&mut self, host: usize, commands: Vec<Command>) {
        let mut responses = Vec::new();
        commands
            .into_iter()
            .for_each(|command| self.journals.journals[host].handle(command, &mut responses));
        responses
            .into_iter()
            .for_each(|response| self.arrive(host, Arrival::Input(Input::Journal(response))));
    }

    fn version_vectors(&self) -> impl Iterator<Item = (usize, VersionVector)> {
        let running = (0..self.hosts.len())
            .filter(|host| self.hosts[*host].is_up() && !self.hosts[*host].gone);
        running.map(|host| (host, self.journals.journals[host].version_vector(None)))
    }

    /// From now on, every journal must get what any has now.
    pub(super) fn expect_convergence(&mut self) {
        self.journals.expected = self.version_vectors().map(|(_, vector)| vector).collect();
    }

    /// Events that a journal still lacks.
    pub(super) fn journal_difference(&self) -> Option<String> {
        self.version_vectors().find_map(|(host, has)| {
            let mut expected = self.journals.expected.iter().flat_map(|vector| &vector.streams);
            let (stream, _) = expected
                .find(|(stream, ranges)| ranges.iter().any(|range| has.lacks(*stream, &range)))?;
            Some(format!("the journal of node {} lacks events of {stream:?}", host + 1))
        })
    }

    /// Checks the history of all nodes, as the journal of one has it.
    pub(super) fn check_history(&mut self) {
        let Some((host, _)) = self.version_vectors().last() else { return };
        let mut read = |kinds| {
            self.journals.journals[host].events(&Filter::of(kinds)).expect("memory can be read")
        };
        let (events, views) = (read(Kind::ALL), read(&[Kind::View]));
        if let Err(what) = self.journals.check_order(&events) {
            self.history.violation("causal order", what);
        }
        for moment in &self.journals.moments {
            match moment.check(&views, &events) {
                Ok(is_compared) => self.compared.moments += u64::from(is_compared),
                Err(what) => self.history.violation("past view", what),
            }
        }
        let replayed = replay(&events, Rules::default());
        if replayed.differences > 0
            || replayed.routes.values().any(|(ran, again)| ran.changes != again.changes)
        {
            self.history.violation(
                "route replay",
                format!("the replay differs from what ran: {replayed:?}"),
            );
        }
        if let Some(event) =
            events.iter().find(|event| matches!(event.body, Body::Gap { space: None, .. }))
        {
            self.history.violation("causal order", format!("{:?} cannot be read back", event.id));
        }
        (self.compared.events, self.compared.route_steps) = (events.len() as u64, replayed.steps);
    }
}
