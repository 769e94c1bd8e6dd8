//! Whether a node may drain or stop now.
//!
//! All members say what they lead and who can write there, so the table of what can be lost is
//! fresh, and a node that has frozen a moment ago is noticed. The cluster shard has the last word:
//! only it sees requests that reach different nodes at once.

use std::{collections::BTreeMap, time::Duration};

use swarmmq_admin::{
    roles::ROLE_STORE,
    status::{ShardStatus, StatusReport},
};
use swarmmq_catalog::{
    event::CatalogEvent,
    members::{NodeEvent, Stop},
    replicas::node_of,
};
use swarmmq_protocol::{
    error::Code,
    id::{NodeId, ShardId, Term},
    time::{WallTime, format_duration},
};
use swarmmq_queues::bug::Bug;
use swarmmq_replica::shard::set::ShardIndex;

use crate::{
    context::{Context, timers::Timer},
    messages::{peer::Standing, purpose::Purpose, request::ShardRequest},
    wording::{name_nodes, shard_name},
};

/// Longest reservation of a stop.
const STOP_TIME_MAX: Duration = Duration::from_hours(1);

/// Pause of a node that waits to stop, after it has asked for the reservation, and after a refusal.
const RESERVING_PAUSE: Duration = Duration::from_millis(100);
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// A request that waits for the members.
#[derive(Debug)]
pub(super) struct Departure {
    node: NodeId,
    /// Length of the reservation. `None`: it is a drain.
    stop_time: Option<Duration>,
    /// The reservation and the time before any member has responded. A stop that was permitted
    /// until then shows in the responses.
    before: (Option<Stop>, WallTime),
    pub(super) standings: BTreeMap<NodeId, Standing>,
}

impl Departure {
    pub(super) fn new(cx: &Context, node: NodeId, stop_time: Option<Duration>) -> Self {
        let before = (cx.shards.catalog().members.stop, cx.now.wall);
        Self { node, stop_time, before, standings: BTreeMap::new() }
    }

    /// Whether a shard of the node has no leader, although a majority of its voters responded. Then
    /// it changes its leader just now, and a refusal would be outdated when it arrives.
    pub(super) fn awaits_leader(&self, cx: &Context) -> bool {
        let has_responded = |node: &&u16| self.standings.contains_key(&NodeId(**node));
        cx.shards.indices().map(|index| self.row(cx, index)).any(|shard| {
            let responded = shard.replicas.iter().filter(has_responded).count();
            shard.leader == 0 && shard.is_on(&[self.node]) && 2 * responded > shard.replicas.len()
        })
    }

    /// The code of a refusal because of `shard`. Clients repeat [`Code::NotLeader`] until their
    /// deadline, so it stands for what passes by itself: an election, or a voter that catches up.
    fn code_for(&self, cx: &Context, shard: &ShardStatus) -> Code {
        let will_serve = |voter: &NodeId| match self.standings.get(voter) {
            // It is slow, or will count as unreachable in a moment.
            None => cx.reach.reaches(*voter),
            Some(standing) => standing.is_ready || shard.leader == 0,
        };
        let is_left = |voter: &NodeId| *voter != self.node || self.stop_time.is_none();
        let voters = shard.replicas.iter().copied().map(NodeId).filter(is_left).filter(will_serve);
        if 2 * voters.count() > shard.replicas.len() { Code::NotLeader } else { Code::TooFewNodes }
    }

    /// The event that lets the node leave. `Err`: why it may not.
    pub(super) fn event(&self, cx: &Context) -> Result<NodeEvent, (Code, String)> {
        let (node, members) = (self.node, &cx.shards.catalog().members.nodes);
        if !members.contains_key(&node) {
            return Err((Code::NoSuchNode, format!("the cluster has no node {}", node.0)));
        }
        let refusal = |why| (Code::TooFewNodes, why);
        let rows = cx.shards.indices().map(|index| self.row(cx, index));
        let mut held = rows.filter(|shard| shard.is_on(&[node]));
        let Some(time) = self.stop_time else {
            if let Some(shard) = held.find(|shard| shard.leader == 0) {
                let name = shard_name(shard.id);
                let why = format!("{name} has no leader that could move its replicas");
                return Err((self.code_for(cx, &shard), why));
            }
            let silent = members.keys().filter(|it| !self.standings.contains_key(it));
            return Ok(NodeEvent::DrainRequested { node, silent: silent.copied().collect() });
        };
        let (old, then) = self.before;
        let boot = |node| self.standings.get(&node).map(|it| it.boot);
        let has_restarted = |it: &Stop| it.boot.zip(boot(it.node)).is_some_and(|(a, b)| a != b);
        let is_open = |it: &Stop| {
            let is_ignored = cx.config.bugs.has(Bug::IgnoreReservedStop);
            it.until > then && members.contains_key(&it.node) && !is_ignored
        };
        let open = old.filter(|it| is_open(it) && !has_restarted(it));
        if let Some(other) = open.filter(|it| it.node != node) {
            let left = format_duration(Duration::from_secs(other.until.since(then).as_secs() + 1));
            let other_node = other.node.0;
            let end = match other.boot {
                Some(_) => "it is back".to_owned(),
                None => format!("`swarmmq node ok-to-stop {other_node} --undo`"),
            };
            return Err(refusal(format!("node {other_node} may stop, for {left} or until {end}")));
        }
        let unready =
            members.keys().filter(|it| self.standings.get(it).is_none_or(|it| !it.is_ready));
        let lost = Vec::from_iter(unready.copied().filter(|it| *it != node).chain([node]));
        if let Some(shard) = held.find(|shard| !shard.survives(&lost)) {
            let code = self.code_for(cx, &shard);
            if shard.leader == 0 {
                return Err((code, format!("{} has no leader", shard_name(shard.id))));
            }
            let is_lacking = |it: &NodeId| lost.contains(it) || !shard.in_sync.contains(&it.0);
            let lacking = shard.replicas.iter().copied().map(NodeId).filter(is_lacking);
            let (shard, lacking) = (shard_name(shard.id), name_nodes(&Vec::from_iter(lacking)));
            return Err((code, format!("{shard} would lack {lacking}, and have no majority")));
        }
        if let Some(shard) = self.relayed_shard(cx) {
            let shard = shard_name(shard);
            return Err(refusal(format!("replicas of {shard} reach each other only through it")));
        }
        let until = cx.now.wall.plus(time.min(STOP_TIME_MAX));
        let new = match open {
            // Two may now stop it, one after the other, so no start says that both are done.
            Some(earlier) => Stop { node, boot: None, until: until.max(earlier.until) },
            None => Stop { node, boot: boot(node).or(cx.reach.sessions.last_boot(node)), until },
        };
        Ok(NodeEvent::StopReserved { old, new })
    }

    /// Lets this node stop if it holds the reservation and is not needed. Otherwise asks for the
    /// reservation, or notes what is in the way, and checks again later.
    pub(super) fn decide_own_stop(self, cx: &mut Context) {
        let (members, me, now) = (&cx.shards.catalog().members, cx.me(), cx.now);
        // Either nothing depends on this node, or something always will.
        let is_futile = cx.disk.has_stopped
            || cx.generations.is_fenced()
            || !members.nodes.contains_key(&me)
            || members.nodes.values().filter(|it| it.roles & ROLE_STORE != 0).count() < 3
            || members.replicas < 3;
        let is_own = |it: Stop| {
            it.node == me && it.until > now.wall && it.boot.is_none_or(|it| it == cx.config.boot)
        };
        let (has_reserved, event) = (self.before.0.is_some_and(is_own), self.event(cx));
        let stop = cx.wanted_stop.as_mut().expect("it has begun the survey");
        if is_futile || stop.concerns_all(now.monotonic) || has_reserved && event.is_ok() {
            stop.is_permitted = true;
            return;
        }
        let pause = match event {
            Ok(event) => {
                let request = ShardRequest::Propose(CatalogEvent::Node(event).into());
                cx.actions.request(cx.shards.cluster(), request, Purpose::Ignore);
                RESERVING_PAUSE
            }
            Err((_, why)) => {
                stop.obstacle = Some(why);
                REFUSED_PAUSE
            }
        };
        cx.timers.set(Timer::WantedStop, now.monotonic + pause);
    }

    /// A shard that would stop without the node, because links between other nodes are cut.
    fn relayed_shard(&self, cx: &Context) -> Option<ShardId> {
        let report = StatusReport {
            cluster: cx.config.cluster,
            nodes: self.standings.values().filter_map(|it| it.node.clone()).collect(),
            shards: cx.shards.data().map(|index| self.row(cx, index)).collect(),
            cluster_shard: self.row(cx, cx.shards.cluster()),
            problems: Vec::new(),
            backup_lag_ms: None,
        };
        report.all_shards().find(|shard| report.needs(shard, &[self.node])).map(|shard| shard.id)
    }

    /// What the latest leader of a shard says. Without one, no voter can write.
    fn row(&self, cx: &Context, index: ShardIndex) -> ShardStatus {
        let id = cx.shards[index].id();
        let rows = self.standings.values().flat_map(|it| &it.led).filter(|row| row.id == id);
        rows.max_by_key(|row| row.term).cloned().unwrap_or_else(|| {
            let replicas = cx.voters(index).iter().map(|voter| node_of(*voter).0).collect();
            ShardStatus { id, leader: 0, term: Term(0), replicas, in_sync: Vec::new() }
        })
    }
}
