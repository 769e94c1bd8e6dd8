//! Overrides: restrictions of routing and placement that need no quorum.
//!
//! Each subject is a multi-value register. A version replaces those that its node knew; concurrent
//! ones stay side by side. If they contradict each other, the restriction holds until an operator
//! resolves the conflict. Nodes pass every change on to all that they reach.
//!
//! Like gossip, an override is a hint: no guarantee about messages depends on it.
//!
//! Source: M. Shapiro and others, "A comprehensive study of convergent and commutative replicated
//! data types", 2011, section 3.2.2.

use std::{collections::BTreeSet, time::Duration};

use swarmmq_admin::{
    history::{Body, EventId, Origin, VectorClock},
    overrides::{Override, OverrideChange, OverrideList, OverrideState, Subject},
    status::{Problem, ProblemKind},
};
use swarmmq_catalog::event::CatalogEvent;
use swarmmq_protocol::{error::Code, id::NodeId, time::rfc3339};
use swarmmq_replica::{shard::entry::Command, wire::packet::Class};

use crate::{
    context::Context,
    messages::{
        action::{Action, Client},
        audit::Audited,
        peer::PeerMessage,
        purpose::Purpose,
        request::ShardRequest,
    },
    rights,
};

/// Versions of all subjects: more than the nodes and links of the largest cluster.
const VERSIONS_MAX: usize = 4_096;
/// An override from further in the future was set under a wrong clock. Its time starts again.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Overrides {
    /// By subject and id. Ended versions stay, so that a node that was away cannot revive older
    /// ones.
    versions: Vec<Override>,
    /// The versions that count, each on or off.
    active: Vec<Override>,
    /// Id of the latest version that this process made.
    latest: EventId,
    /// What the settings restrict.
    restricted: BTreeSet<Subject>,
    /// Whether this node led the cluster shard at the last tick.
    was_serving: bool,
}

/// `version` as on or off, if it counts. One that became a setting counts again when a concurrent
/// one contradicts it: otherwise the side with the quorum would hide the conflict.
fn as_active(version: &Override, all: &[Override]) -> Option<Override> {
    let (state, opposite) = match version.state {
        OverrideState::On | OverrideState::Off => return Some(version.clone()),
        OverrideState::Kept => (OverrideState::On, OverrideState::Off),
        OverrideState::Lifted => (OverrideState::Off, OverrideState::On),
        OverrideState::Expired | OverrideState::Replaced => return None,
    };
    let contradicts = |other: &Override| {
        (other.subject, other.state) == (version.subject, opposite)
            && !version.replaces.entries().iter().all(|id| other.replaces.includes(*id))
    };
    all.iter().any(contradicts).then(|| Override { state, ..version.clone() })
}

impl Overrides {
    pub(crate) fn new(process: Origin) -> Self {
        let latest = EventId { process, sequence: 0 };
        Self {
            versions: Vec::new(),
            active: Vec::new(),
            restricted: BTreeSet::new(),
            latest,
            was_serving: false,
        }
    }

    fn active(&self, subject: Subject) -> impl Iterator<Item = &Override> {
        self.active.iter().filter(move |version| version.subject == subject)
    }

    fn subjects(&self) -> BTreeSet<Subject> {
        self.active.iter().map(|version| version.subject).collect()
    }

    /// The rule for conflicts: `On` wins. `None`: the setting decides.
    fn state(&self, subject: Subject) -> Option<OverrideState> {
        self.active(subject).map(|version| version.state).min()
    }

    fn has_conflict(&self, subject: Subject) -> bool {
        self.active(subject).any(|version| Some(version.state) != self.state(subject))
    }

    /// What overrides and settings restrict.
    pub(crate) fn in_force(&self, cx: &Context) -> BTreeSet<Subject> {
        let mut all = &cx.shards.catalog().restricted | &self.subjects();
        all.retain(|subject| self.state(*subject) != Some(OverrideState::Off));
        all
    }

    /// Takes versions of another node, or of the previous process.
    pub(crate) fn merge(&mut self, cx: &mut Context, versions: Vec<Override>) {
        if self.insert(versions) {
            cx.reach.nodes().into_iter().for_each(|node| self.session_begun(cx, node));
            cx.actions.push(Action::OverridesChanged(self.versions.clone()));
        }
    }

    /// Returns whether anything changed. The order of versions does not affect the result.
    fn insert(&mut self, versions: Vec<Override>) -> bool {
        let replaces = |new: &Override, old: &Override| {
            let is_later = new.id.writer() == old.id.writer() && new.id >= old.id;
            new.subject == old.subject
                && (is_later || new.id.writer() != old.id.writer() && new.replaces.includes(old.id))
        };
        let mut has_changed = false;
        for new in versions {
            if self.versions.len() < VERSIONS_MAX
                && !self.versions.iter().any(|known| replaces(known, &new))
            {
                self.versions.retain(|known| !replaces(&new, known));
                self.versions.push(new);
                has_changed = true;
            }
        }
        self.versions.sort_by_key(|version| (version.subject, version.id));
        self.active = self.versions.iter().filter_map(|it| as_active(it, &self.versions)).collect();
        has_changed
    }

    pub(crate) fn session_begun(&self, cx: &mut Context, node: NodeId) {
        if !self.versions.is_empty() {
            cx.actions.send(node, Class::Heartbeat, PeerMessage::Overrides(self.versions.clone()));
        }
    }

    /// Changes the override of a subject.
    fn set(
        &mut self,
        cx: &mut Context,
        subject: Subject,
        state: OverrideState,
        principal: &str,
        duration_ms: Option<u64>,
    ) {
        let until_ms = duration_ms.map(|ms| cx.now.wall.plus(Duration::from_millis(ms)));
        let version = Override {
            principal: principal.to_owned(),
            until_ms,
            ..self.next_version(cx, subject, state)
        };
        cx.actions.record(Body::Override { subject, old: self.state(subject), new: state });
        self.merge(cx, vec![version]);
    }

    /// A version that replaces all known ones of its subject.
    fn next_version(&mut self, cx: &Context, subject: Subject, state: OverrideState) -> Override {
        self.latest.sequence += 1;
        let known = self.versions.iter().filter(|version| version.subject == subject);
        let replaced = known
            .flat_map(|version| version.replaces.entries().iter().copied().chain([version.id]));
        let replaces = VectorClock::default().with(replaced);
        Override {
            subject,
            state,
            id: self.latest,
            replaces,
            principal: String::new(),
            set_ms: cx.now.wall,
            until_ms: None,
        }
    }

    /// Handles the request of an operator.
    pub(crate) fn request(
        &mut self,
        cx: &mut Context,
        client: &Client,
        change: Option<OverrideChange>,
        unreachable: Vec<NodeId>,
    ) {
        if let Some(change) = change {
            if let Err((code, why)) = self.check(cx, change) {
                return cx.actions.fail(client, code, &why);
            }
            let state = if change.is_on { OverrideState::On } else { OverrideState::Off };
            self.set(cx, change.subject, state, client.identity.as_str(), change.duration_ms);
            let verb = if change.resolves { "override resolve" } else { "override" };
            cx.actions.audit(
                client,
                verb,
                format!("{} {}", change.subject.name(), state.name()),
                Audited::Done,
            );
        }
        let mut overrides = self.active.clone();
        // As in the history, only administrators see the names of principals.
        if !rights::is_admin(cx.shards.catalog(), &client.identity) {
            let named = overrides.iter_mut().filter(|version| !version.principal.is_empty());
            named.for_each(|version| version.principal = "(hidden)".to_owned());
        }
        let list = OverrideList {
            overrides,
            in_force: self.in_force(cx).into_iter().collect(),
            warnings: Vec::new(),
            unreachable,
        };
        cx.actions.push(Action::ConfirmOverrides(Box::new((client.clone(), list))));
    }

    fn check(&self, cx: &Context, change: OverrideChange) -> Result<(), (Code, String)> {
        let (subject, catalog) = (change.subject, cx.shards.catalog());
        let unknown =
            subject.nodes().into_iter().find(|node| !catalog.members.nodes.contains_key(node));
        if let Some(node) = unknown.filter(|_| !self.in_force(cx).contains(&subject)) {
            return Err((Code::NoSuchNode, format!("node {} is not a member", node.0)));
        }
        match (self.has_conflict(subject), change.resolves) {
            (true, false) => Err((
                Code::Exists,
                format!(
                    "overrides of {subject} contradict each other\nnext: `swarmmq override resolve {} on`, or `off`",
                    subject.name()
                ),
            )),
            (false, true) => Err((
                Code::Exists,
                format!("this node knows no conflict about {subject}\nnext: `swarmmq override ls`"),
            )),
            _ if change.duration_ms.is_some() => Ok(()),
            _ => match catalog.restriction(subject, change.is_on) {
                Some(_) => Ok(()),
                None => Err((Code::Limit, "the setting routing.avoid is full".to_owned())),
            },
        }
    }

    /// Turns overrides into settings or lets them expire. Only the leader of the cluster shard does
    /// that, so nothing ends without a quorum.
    pub(crate) fn tick(&mut self, cx: &mut Context) {
        let cluster = cx.shards.cluster_shard();
        self.was_serving = cluster.is_serving();
        // A setting is derived from the current one, so none may be under way.
        if !cluster.is_serving() || cluster.pushed_to() != Some(cluster.state().applied) {
            return;
        }
        for subject in
            self.subjects().into_iter().filter(|it| !self.has_conflict(*it)).collect::<Vec<_>>()
        {
            let catalog = cx.shards.catalog();
            let is_on = self.state(subject) == Some(OverrideState::On);
            if self.active(subject).all(|version| version.until_ms.is_some()) {
                self.expire(cx, subject);
            } else if catalog.restricted.contains(&subject) == is_on {
                let state = if is_on { OverrideState::Kept } else { OverrideState::Lifted };
                let principal =
                    self.active(subject).map(|version| version.principal.clone()).next();
                self.set(cx, subject, state, &principal.unwrap_or_default(), None);
            } else if let Some(setting) = catalog.restriction(subject, is_on) {
                let (cluster, event) =
                    (cx.shards.cluster(), Command::Catalog(CatalogEvent::set(&setting)));
                return cx.actions.request(cluster, ShardRequest::Propose(event), Purpose::Ignore);
            }
        }
    }

    fn expire(&mut self, cx: &mut Context, subject: Subject) {
        let Some(last) = self.active(subject).max_by_key(|version| version.until_ms).cloned()
        else {
            return;
        };
        if last.until_ms <= Some(cx.now.wall) {
            self.set(cx, subject, OverrideState::Expired, "", None);
        } else if last.set_ms.since(cx.now.wall) > CLOCK_ERROR_MAX {
            let duration_ms =
                last.until_ms.map(|until| until.since(last.set_ms).as_millis() as u64);
            self.set(cx, subject, last.state, &last.principal, duration_ms);
        }
    }

    /// Ends the overrides of subjects whose setting an operator has changed. The change becomes a
    /// version too, so that an override from the other side of a partition cannot silently undo it.
    pub(crate) fn follow_settings(&mut self, cx: &mut Context) {
        let cluster = cx.shards.cluster_shard();
        let before =
            std::mem::replace(&mut self.restricted, cluster.state().catalog.restricted.clone());
        // A new leader first applies entries of earlier terms, which may be older than the
        // override.
        if !self.was_serving || !cluster.is_serving() {
            return;
        }
        for subject in &before ^ &self.restricted {
            if !self.has_conflict(subject)
                && self.active(subject).all(|version| version.until_ms.is_some())
            {
                if let old @ Some(_) = self.state(subject) {
                    cx.actions.record(Body::Override {
                        subject,
                        old,
                        new: OverrideState::Replaced,
                    });
                }
                let state = if self.restricted.contains(&subject) {
                    OverrideState::Kept
                } else {
                    OverrideState::Lifted
                };
                // It stands for a change of its own, which an override must know in order to follow
                // it.
                let version = self.next_version(cx, subject, state);
                self.merge(
                    cx,
                    vec![Override { replaces: version.replaces.with([version.id]), ..version }],
                );
            }
        }
    }

    /// Conflicts, and overrides that differ from the settings, unless their node was removed.
    pub(crate) fn problems(&self, cx: &Context) -> Vec<Problem> {
        let catalog = cx.shards.catalog();
        let restricted = &catalog.restricted;
        let has_effect = |subject: &Subject| {
            subject.nodes().iter().all(|node| catalog.members.nodes.contains_key(node))
        };
        let problem = |subject: Subject| {
            let (name, is_on) = (subject.name(), self.state(subject) == Some(OverrideState::On));
            let versions: Vec<String> = self.active(subject).map(version_text).collect();
            let (kind, what, action) = match self.has_conflict(subject) {
                true => (
                    ProblemKind::OverrideConflict,
                    format!(
                        "overrides of {subject} contradict each other, so {}",
                        subject.text(true)
                    ),
                    format!("decide: `swarmmq override resolve {name} on`, or `off`"),
                ),
                false if is_on == restricted.contains(&subject) => return None,
                false => (
                    ProblemKind::Override,
                    format!("{} by an override", subject.text(is_on)),
                    match is_on {
                        true => {
                            format!("when it is no longer needed: `swarmmq override clear {name}`")
                        }
                        false => format!(
                            "to change the setting too: `swarmmq override clear {name} --keep`"
                        ),
                    },
                ),
            };
            Some(Problem { kind, node: None, what, meaning: versions.join("; "), action })
        };
        self.subjects().into_iter().filter(has_effect).filter_map(problem).collect()
    }
}

/// Names no principal: observers can read problems.
fn version_text(version: &Override) -> String {
    let end = version.until_ms.map_or_else(
        || "to become a setting".to_owned(),
        |until| format!("until {}", rfc3339(until)),
    );
    let (state, node) = (version.state.name(), version.id.process.node.0);
    format!("{state}: set on node {node} at {}, {end}", rfc3339(version.set_ms))
}
