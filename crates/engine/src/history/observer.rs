//! Turns changes in the state of a node into events: members, links, problems, damage, and the view
//! that `status --at` rebuilds.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    history::{Body, FULL_VIEW_PAUSE, LinkState, View},
    status::{NodeState, Problem, ProblemKind, StatusReport},
};
use swarmmq_overlay::membership::signed_reports::Load;
use swarmmq_protocol::{
    id::{NodeId, ShardId},
    time::Instant,
};

use crate::{context::Context, wording::shard_name};

/// Time after its start in which a process has not heard all others yet.
const STARTING: Duration = Duration::from_secs(3);
/// A problem becomes an event when it has lasted for this long. Every election causes shorter ones.
const PROBLEM_TIME_MIN: Duration = Duration::from_secs(1);
/// A link is lossy from this loss on, until it is below half of it.
const LOSSY_PERMILLE: u16 = 50;
/// After an outage, the loss of a link is that of the outage until datagrams arrive again.
const LOSS_KNOWN_AFTER: Duration = Duration::from_secs(3);

/// The state of a node at one moment.
#[derive(Debug)]
pub(crate) struct Observation {
    pub(crate) view: View,
    /// State, round trip in microseconds and loss in 1,000.
    pub(crate) links: Vec<(NodeId, LinkState, u32, u16)>,
    pub(crate) loads: BTreeMap<NodeId, Load>,
}

#[derive(Debug)]
struct OpenProblem {
    problem: Problem,
    since: Instant,
    is_recorded: bool,
    /// Since when `status` has not listed it, while something as bad stands in its place.
    replaced_at: Option<Instant>,
}

/// What the events have told so far.
#[derive(Debug)]
pub(super) struct Observer {
    started: Instant,
    view: Option<View>,
    next_full_view: Instant,
    nodes: BTreeMap<NodeId, NodeState>,
    links: BTreeMap<NodeId, LinkState>,
    /// When each link was last seen out of order.
    outages: BTreeMap<NodeId, Instant>,
    problems: BTreeMap<(String, ProblemKind), OpenProblem>,
    damaged: Vec<ShardId>,
}

impl Observer {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            started: now,
            view: None,
            next_full_view: now,
            nodes: BTreeMap::new(),
            links: BTreeMap::new(),
            outages: BTreeMap::new(),
            problems: BTreeMap::new(),
            damaged: Vec::new(),
        }
    }

    pub(super) fn link_state(&self, peer: NodeId) -> LinkState {
        self.links.get(&peer).copied().unwrap_or(LinkState::Closed)
    }

    pub(super) fn repeat_view(&mut self) {
        self.view = None;
    }

    pub(super) fn compare(&mut self, cx: &Context, seen: Observation) -> Vec<Body> {
        let (now, mut events) = (cx.now.monotonic, Vec::new());
        self.compare_links(now, &seen, &mut events);
        self.compare_nodes(now, &seen, &mut events);
        self.compare_damage(cx, &mut events);
        self.compare_problems(now, &seen.view.status, &mut events);
        if now >= self.next_full_view {
            // A little earlier, because the next observation may come late.
            (self.view, self.next_full_view) =
                (None, now + (FULL_VIEW_PAUSE - Duration::from_secs(60)));
        }
        events
            .extend(seen.view.change_since(self.view.as_ref()).map(|change| Body::View { change }));
        self.view = Some(seen.view);
        events
    }

    fn compare_links(&mut self, now: Instant, seen: &Observation, events: &mut Vec<Body>) {
        for (peer, state, rtt_us, loss_permille) in seen.links.iter().copied() {
            let known = self.links.entry(peer).or_insert(LinkState::Up);
            let limit =
                if *known == LinkState::Lossy { LOSSY_PERMILLE / 2 } else { LOSSY_PERMILLE };
            if state != LinkState::Up {
                self.outages.insert(peer, now);
            }
            let is_known =
                self.outages.get(&peer).is_none_or(|at| now.since(*at) >= LOSS_KNOWN_AFTER);
            let state = if is_known && loss_permille >= limit { LinkState::Lossy } else { state };
            let old = std::mem::replace(known, state);
            if old != state && (old, state) != (LinkState::Ended, LinkState::Closed) {
                events.push(Body::Link { peer, state, rtt_us, loss_permille });
            }
        }
    }

    fn compare_nodes(&mut self, now: Instant, seen: &Observation, events: &mut Vec<Body>) {
        for node in &seen.view.status.nodes {
            let is_unheard = matches!(node.state, NodeState::Dead | NodeState::Suspect)
                && !self.nodes.contains_key(&node.id);
            // Links come a moment after a start, and after a node has joined.
            let is_known = self
                .problems
                .values()
                .any(|open| open.is_recorded && open.problem.node == Some(node.id));
            if is_unheard && (now.since(self.started) < STARTING || !is_known) {
                continue;
            }
            let old = self.nodes.insert(node.id, node.state).unwrap_or(NodeState::Alive);
            if old != node.state {
                let Load { fsync_us, lag_us, errors_permille: failed_permille, .. } =
                    seen.loads.get(&node.id).copied().unwrap_or_default();
                events.push(Body::Node {
                    peer: node.id,
                    old,
                    new: node.state,
                    fsync_us,
                    lag_us,
                    failed_permille,
                });
            }
        }
    }

    fn compare_damage(&mut self, cx: &Context, events: &mut Vec<Body>) {
        let damage = cx.shards.damage();
        for (shard, lacks) in damage.iter().filter(|(shard, _)| !self.damaged.contains(shard)) {
            events.push(Body::Damage {
                what: format!("its disk is damaged: {} lacks {lacks}", shard_name(*shard)),
            });
        }
        let before = std::mem::replace(
            &mut self.damaged,
            damage.into_iter().map(|(shard, _)| shard).collect(),
        );
        events.extend(
            before
                .into_iter()
                .filter(|it| !self.damaged.contains(it))
                .map(|shard| Body::Repair { shard }),
        );
    }

    fn compare_problems(&mut self, now: Instant, status: &StatusReport, events: &mut Vec<Body>) {
        // A list of shards that grows or shrinks is still the same problem.
        let key = |problem: &Problem| {
            use ProblemKind::{NoLeader, ReplicaBehind, ReplicaMissing};
            let is_of_shards = matches!(problem.kind, NoLeader | ReplicaBehind | ReplicaMissing);
            let what = if is_of_shards { problem.kind.name() } else { &problem.what };
            (what.to_owned(), problem.kind)
        };
        let mut ended = std::mem::take(&mut self.problems);
        for problem in &status.problems {
            let new = || OpenProblem {
                problem: problem.clone(),
                since: now,
                is_recorded: false,
                replaced_at: None,
            };
            let open = self
                .problems
                .entry(key(problem))
                .or_insert_with_key(|key| ended.remove(key).unwrap_or_else(new));
            open.replaced_at = None;
            if !open.is_recorded
                && now.since(open.since) >= PROBLEM_TIME_MIN
                && now.since(self.started) >= STARTING
            {
                (open.is_recorded, open.problem) = (true, problem.clone());
                events.push(Body::Problem { problem: problem.clone(), is_solved: false });
            }
        }
        let mut replaced = Vec::new();
        for (key, mut open) in ended.into_iter().filter(|(_, open)| open.is_recorded) {
            if self.problems.keys().any(|(what, _)| *what == key.0) {
                continue;
            }
            let ended_at = *open.replaced_at.get_or_insert(now);
            if self.is_replaced(&open.problem, ended_at, status) {
                replaced.push((key, open));
            } else {
                let problem =
                    Problem { meaning: String::new(), action: String::new(), ..open.problem };
                events.push(Body::Problem { problem, is_solved: true });
            }
        }
        self.problems.extend(replaced);
    }

    /// Whether a problem that `status` no longer lists has only given way to one that is as bad or
    /// worse: its node is gone, or a problem of that node or of the cluster has taken its place.
    fn is_replaced(&self, old: &Problem, ended_at: Instant, status: &StatusReport) -> bool {
        let is_gone = status.nodes.iter().any(|node| {
            Some(node.id) == old.node && matches!(node.state, NodeState::Dead | NodeState::Suspect)
        });
        let follows = |new: &OpenProblem| {
            let is_related = old.node.zip(new.problem.node).is_none_or(|(old, new)| old == new);
            is_related && new.since >= ended_at && new.problem.severity() <= old.severity()
        };
        is_gone || self.problems.values().any(follows)
    }
}
