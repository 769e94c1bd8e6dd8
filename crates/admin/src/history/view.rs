//! The cluster as one node saw it: members, leaders, routes, settings and problems. Nodes record
//! what changes, and readers rebuild the view of any moment.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_protocol::{
    id::{ClusterId, NodeId, ShardId},
    time::WallTime,
};

use super::{Body, Event, Origin};
use crate::{
    json::view,
    route::RouteWhy,
    status::{NodeState, NodeStatus, Problem, ShardStatus, StatusReport},
};

/// A node records its whole view at least this often. Readers need no older events.
pub const FULL_VIEW_PAUSE: Duration = Duration::from_mins(30);

view! {
    /// The path to one node.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RouteInUse {
        /// Destination.
        pub to: NodeId,
        /// Both ends included. Empty: there is none.
        pub path: Vec<NodeId>,
        /// Why it was taken.
        pub reason: RouteWhy,
    }
}

/// What one node knows about the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// Its response to `status`.
    pub status: StatusReport,
    /// Its paths to the other nodes.
    pub routes: Vec<RouteInUse>,
    /// Names and values.
    pub settings: Vec<(String, String)>,
}

view! {
    /// The parts of a view that changed.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct ViewChange {
        /// Set if this is a whole view, which needs no earlier one.
        cluster: Option<ClusterId>,
        nodes: Option<Vec<NodeStatus>>,
        shards: Vec<ShardStatus>,
        problems: Option<Vec<Problem>>,
        routes: Option<Vec<RouteInUse>>,
        settings: Option<Vec<(String, String)>>,
    }
}

impl View {
    /// What has changed since `old`. Without `old`: everything. `None`: nothing.
    ///
    /// The explanation of a problem has figures that change every second. They alone are no change.
    pub fn change_since(&self, old: Option<&Self>) -> Option<ViewChange> {
        fn other<T: Clone + PartialEq>(new: &T, old: Option<&T>) -> Option<T> {
            (Some(new) != old).then(|| new.clone())
        }
        let (status, before) = (&self.status, old.map(|old| &old.status));
        let causes = |of: &StatusReport| -> Vec<_> {
            of.problems.iter().map(|problem| (problem.kind, problem.what.clone())).collect()
        };
        let shard = |shard: &ShardStatus| {
            let known = before.and_then(|before| match shard.id {
                ShardId::CLUSTER => Some(&before.cluster_shard),
                id => before.shards.get(id.0 as usize),
            });
            other(shard, known)
        };
        let mut change = ViewChange {
            cluster: old.is_none().then_some(status.cluster),
            nodes: other(&status.nodes, before.map(|before| &before.nodes)),
            shards: status.all_shards().filter_map(shard).collect(),
            problems: (Some(causes(status)) != before.map(causes)).then(|| status.problems.clone()),
            routes: other(&self.routes, old.map(|old| &old.routes)),
            settings: other(&self.settings, old.map(|old| &old.settings)),
        };
        if !change.shards.is_empty() {
            change.problems = other(&status.problems, before.map(|before| &before.problems));
        }
        (change != ViewChange::default()).then_some(change)
    }

    /// The view after `change`. `None`: that needs an earlier view.
    fn after(old: Option<Self>, change: ViewChange) -> Option<Self> {
        let ViewChange { cluster, nodes, mut shards, problems, routes, settings } = change;
        let cluster_shard = shards.pop_if(|shard| shard.id == ShardId::CLUSTER);
        if let Some(cluster) = cluster {
            let status = StatusReport {
                cluster,
                nodes: nodes?,
                shards,
                cluster_shard: cluster_shard?,
                problems: problems?,
                backup_lag_ms: None,
            };
            return Some(Self { status, routes: routes?, settings: settings? });
        }
        let Self { mut status, routes: old_routes, settings: old_settings } = old?;
        status.nodes = nodes.unwrap_or(status.nodes);
        status.problems = problems.unwrap_or(status.problems);
        status.cluster_shard = cluster_shard.unwrap_or(status.cluster_shard);
        for shard in shards {
            let known = status.shards.get_mut(shard.id.0 as usize)?;
            *known = shard;
        }
        Some(Self {
            status,
            routes: routes.unwrap_or(old_routes),
            settings: settings.unwrap_or(old_settings),
        })
    }

    /// Whether this view shows `node` as running.
    pub fn reaches(&self, node: NodeId) -> bool {
        let runs = |state| !matches!(state, NodeState::Dead | NodeState::Suspect);
        self.status.nodes.iter().any(|known| known.id == node && runs(known.state))
    }
}

/// The latest view of a node before a moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastView {
    /// Process that recorded it. It may have ended before the moment.
    pub process: Origin,
    /// Time of its latest change.
    pub changed_at: WallTime,
    /// The view.
    pub view: View,
}

impl PastView {
    /// Whether `event` shows that later views of this process are missing. No gap marks the lost
    /// end of a stream, but a node derives these events from its view.
    pub fn is_outdated_by(&self, event: &Event) -> bool {
        let status = &self.view.status;
        let differs = match &event.body {
            Body::Node { peer, new, .. } => {
                !status.nodes.iter().any(|node| (node.id, node.state) == (*peer, *new))
            }
            Body::Problem { problem, is_solved } => {
                status.problems.iter().any(|known| known.what == problem.what) == *is_solved
            }
            _ => false,
        };
        differs && event.id.process == self.process && event.time.wall() > self.changed_at
    }
}

/// Rebuilds the view of each node at `time`. A node is left out if a gap makes its view uncertain.
///
/// * `events`: of the kind `view`, with their gaps, in causal order. They must reach back for
///   [`FULL_VIEW_PAUSE`], and should reach as far ahead: a gap shows only at its end.
pub fn views_at(events: &[Event], time: WallTime) -> Vec<PastView> {
    let mut views: BTreeMap<NodeId, (PastView, bool)> = BTreeMap::new();
    for event in events {
        let (node, process, changed_at) = (event.node(), event.id.process, event.time.wall());
        let known = views.get_mut(&node).filter(|(known, _)| known.process == process);
        match (&event.body, known) {
            (Body::Gap { .. }, Some((_, false))) => drop(views.remove(&node)),
            (Body::View { .. }, Some((_, is_final))) if changed_at > time => *is_final = true,
            (Body::View { change }, _) if changed_at <= time => {
                let old = views
                    .remove(&node)
                    .filter(|(old, is_final)| old.process == process && !is_final);
                let view = View::after(old.map(|(old, _)| old.view), change.clone());
                views.extend(
                    view.map(|view| (node, (PastView { process, changed_at, view }, false))),
                );
            }
            _ => {}
        }
    }
    views.into_values().map(|(view, _)| view).collect()
}
