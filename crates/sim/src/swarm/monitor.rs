//! Invariant monitor: examines the whole cluster four times a second, and whenever a node starts to
//! consider another dead. It collects the true state, the beliefs of each node, and since when
//! nothing has disturbed them. The checkers of routes and failure detection then look for
//! contradictions.
//!
//! This file holds the limits of these checkers, and the check of leases, which needs clients and
//! nodes together. Not here: the other checks (`checker/paths`, `checker/link_state`,
//! `checker/false_deaths`, `checker/changes`).

use std::collections::BTreeMap;

use swarmmq_admin::roles::ROLE_ROUTER;
use swarmmq_engine::node::Node;
use swarmmq_overlay::membership::failure_detector::Verdict;
use swarmmq_protocol::id::{Attempt, ConsumerId, GroupName, NodeId};
use swarmmq_replica::shard::delivery::Leased;
use swarmmq_session::consumer::DeliveryId;

use super::{
    Phase, Swarm,
    host::{Host, node_id},
    links::{Pair, pair},
};
use crate::{
    checker::{
        changes::{Changes, Place},
        cluster_view::{ClusterView, Finding, HostState, LinkState, ProcessId, View},
        false_deaths, link_state, paths,
    },
    client::{Client, Role},
    clock::{MILLISECOND, SECOND},
};

/// A packet that takes longer than this to its neighbour is held up by something.
const NORMAL_DELAY_MAX: u64 = 20 * MILLISECOND;
/// Time between two rounds of gossip.
const ROUND: u64 = 100 * MILLISECOND;
/// Most violations of one checker that are reported in one run.
const REPORTED_MAX: u64 = 5;

/// How long a node may hold a wrong belief while nothing prevents a correction, in virtual
/// nanoseconds. It depends on the loss of datagrams, in 1,000; see the simulator's page.
fn bound(loss_permille: u64) -> u64 {
    match loss_permille {
        0..=10 => 20 * ROUND,
        11..=100 => 25 * ROUND,
        _ => 30 * ROUND,
    }
}

/// Number of changes of one path per minute that need no reason.
const CHANGES_MAX: u64 = 2;

/// How long a message may be leased to an active consumer that does not have it, after all faults
/// are repaired. Connections that broke silently before are closed sooner. During faults the check
/// is off, because a deposed leader that has not noticed yet also has leases.
const STRANDED_MAX: u64 = 2 * SECOND;

/// Values of a link whose change means that something happened to it.
type Marks = (u64, [bool; 2], u64, [u64; 2], [u64; 2]);

/// State of the link between two hosts at the latest check.
#[derive(Debug, Default)]
struct PairState {
    marks: Marks,
    disturbed_at: u64,
}

/// State of one host at the latest check.
#[derive(Clone, Copy, Debug, Default)]
struct HostTimes {
    process: Option<ProcessId>,
    since: u64,
    awake: Option<u64>,
}

/// One lease: message, group, attempt number and consumer.
type LeaseKey = (DeliveryId, GroupName, Attempt, ConsumerId);

/// Results of earlier checks.
#[derive(Debug, Default)]
pub(super) struct InvariantMonitor {
    hosts: Vec<HostTimes>,
    between: BTreeMap<Pair, PairState>,
    /// For each host and peer: the state of its link, and the number of the connection.
    links: BTreeMap<Pair, (LinkState, u32)>,
    /// For each host and peer: the known incarnation, and since when it is known.
    known: BTreeMap<Pair, (u64, u64)>,
    /// For each host and peer: since when there is no path.
    lost: BTreeMap<Pair, u64>,
    /// Nodes that each host considers dead, one bit each.
    dead: BTreeMap<usize, u64>,
    changes: Changes,
    /// Since when the same wrong belief has been found at every check.
    wrong: BTreeMap<String, u64>,
    /// Since when each lease has been without its message at the consumer.
    stranded: BTreeMap<LeaseKey, u64>,
    reported: BTreeMap<&'static str, u64>,
    /// By checker: the longest time in nanoseconds that something was wrong without an excuse, or
    /// the number of unexplained path changes.
    pub(super) longest: BTreeMap<&'static str, u64>,
}

impl Swarm {
    /// Whether a node considers another dead since its latest tick.
    pub(super) fn declares_dead(&mut self, host: usize, node: &Node) -> bool {
        let is_dead = |other: &usize| node.overlay().verdict(node_id(*other)) == Verdict::Dead;
        let others = (0..self.hosts.len()).filter(|other| *other != host);
        let dead = others.filter(is_dead).fold(0, |bits, other| bits | 1 << other);
        let before = self.monitor.dead.insert(host, dead).unwrap_or(0);
        dead & !before != 0
    }

    /// Examines the cluster and runs the checkers.
    pub(super) fn check_invariants(&mut self) {
        // Runs with verbs or greed are many and short, and routes are not their subject.
        if matches!(self.phase, Phase::Verbs | Phase::Scripted) || self.greed.is_some() {
            return;
        }
        let cluster = self.observe();
        let bound = bound(self.plan.datagram_loss_permille);
        let link_state = self.monitor.lasting(cluster.at, link_state::check(&cluster));
        for (checker, checked) in [
            ("paths", paths::check(&cluster)),
            ("link_state", link_state),
            ("false_deaths", false_deaths::check(&cluster)),
        ] {
            checked.into_iter().for_each(|finding| self.check_limit(checker, finding, bound));
        }
        if let Some(finding) = self.monitor.changes.update(&cluster) {
            self.check_limit("changes", finding, CHANGES_MAX);
        }
        if !matches!(self.phase, Phase::Drain { .. }) {
            return;
        }
        self.stranded_leases()
            .into_iter()
            .for_each(|finding| self.check_limit("stranded", finding, STRANDED_MAX));
    }

    fn check_limit(&mut self, checker: &'static str, (value, what): Finding, bound: u64) {
        let longest = self.monitor.longest.entry(checker).or_default();
        *longest = value.max(*longest);
        if value <= bound {
            return;
        }
        let reported = self.monitor.reported.entry(checker).or_default();
        *reported += 1;
        if *reported <= REPORTED_MAX {
            let at = self.at / MILLISECOND;
            let how = if checker == "changes" {
                String::new()
            } else {
                format!(" for {} ms", value / MILLISECOND)
            };
            self.history.violation(checker, format!("{what}{how}, at {at} ms"));
        }
    }

    /// Leases of active consumers that do not have the message, and for how long. A message on its
    /// way, or waiting for credit at a node, does not count. No other consumer can receive such a
    /// message meanwhile.
    fn stranded_leases(&mut self) -> Vec<Finding> {
        let mut now = BTreeMap::new();
        for (_, shard) in self.shard_ids().filter_map(|shard| self.leader(shard)) {
            for leased in shard.leases() {
                let Leased { group, offset, attempt, consumer, .. } = leased;
                let id = DeliveryId { shard: shard.id(), offset };
                let lacks = |(number, client): (usize, &Client)| {
                    matches!(&client.role, Role::Consumer(process) if process.lacks(&leased, id))
                        && !self.awaits_bytes(number)
                };
                let parks = |host: &Host| {
                    host.node.as_ref().is_some_and(|node| node.parks(consumer, shard.id(), offset))
                };
                if self.clients.iter().enumerate().any(lacks) && !self.hosts.iter().any(parks) {
                    let key = (id, group.clone(), attempt, consumer);
                    let since = self.monitor.stranded.get(&key).copied().unwrap_or(self.at);
                    now.insert(key, since);
                }
            }
        }
        self.monitor.stranded = now;
        let words = |((id, group, attempt, _), since): (&LeaseKey, &u64)| {
            let (shard, offset) = (id.shard.0, id.offset.0);
            let what = format!(
                "attempt {} of {shard}/{offset} is leased in {group} to a consumer that does not have it",
                attempt.0
            );
            (self.at - since, what)
        };
        self.monitor.stranded.iter().map(words).collect()
    }

    /// Takes a snapshot of the whole cluster.
    fn observe(&mut self) -> ClusterView {
        self.monitor.hosts.resize(self.hosts.len(), HostTimes::default());
        let hosts = (0..self.hosts.len()).map(|host| self.observe_host(host)).collect();
        let mut cluster = ClusterView { at: self.at, hosts, clean: BTreeMap::new() };
        for a in 0..self.hosts.len() {
            for b in a + 1..self.hosts.len() {
                if let Some(since) = self.clean_since(&cluster, a, b) {
                    cluster.clean.extend([((a, b), since), ((b, a), since)]);
                }
            }
        }
        cluster
    }

    fn observe_host(&mut self, host: usize) -> HostState {
        let (state, at) = (&self.hosts[host], self.at);
        let process = state.node.as_ref().map(|_| (state.config.incarnation, state.boot));
        let times = &mut self.monitor.hosts[host];
        if times.process != process {
            *times = HostTimes { process, since: at, awake: times.awake };
            self.monitor.changes.happened(at, Place::Host(host));
        }
        // A slow node may receive everything late.
        let is_slow = state.tick_delay.at(at) > 0 || state.busy_until.is_some();
        let is_awake = state.paused_until <= at && !is_slow;
        if times.awake.is_some() != is_awake {
            times.awake = is_awake.then_some(at);
            self.monitor.changes.happened(at, Place::Host(host));
        }
        let HostTimes { since, awake, .. } = *times;
        let is_router = state.planned.roles & ROLE_ROUTER != 0;
        let view =
            state.node.as_ref().map(|node| self.monitor.view(at, host, self.hosts.len(), node));
        HostState { process, since, awake, is_router, view: view.unwrap_or_default() }
    }

    /// Since when traffic between two hosts has had only the usual delays. `None`: something
    /// disturbs it now.
    fn clean_since(&mut self, cluster: &ClusterView, a: usize, b: usize) -> Option<u64> {
        let at = self.at;
        let between = self.monitor.between.entry((a, b)).or_default();
        if let Some(link) = self.links.get(&pair(a, b)) {
            let marks = link.marks();
            let is_disturbed = link.disturbed_until(NORMAL_DELAY_MAX) > at;
            let happened =
                between.marks != marks || is_disturbed && at >= between.disturbed_at + SECOND;
            between.marks = marks;
            if happened {
                self.monitor.changes.happened(at, Place::Link(a, b));
            }
            if happened || is_disturbed {
                between.disturbed_at = at;
            }
            if is_disturbed {
                return None;
            }
        }
        let (near, far) = (&cluster.hosts[a], &cluster.hosts[b]);
        let knows = |of: &HostState, subject: usize, process: ProcessId| {
            of.view
                .known
                .get(&subject)
                .filter(|(incarnation, _)| *incarnation == process.0)
                .map(|(_, since)| *since)
        };
        let known = knows(near, b, far.process?)?.max(knows(far, a, near.process?)?);
        let awake = near.awake?.max(far.awake?);
        Some(between.disturbed_at.max(known).max(awake).max(near.since).max(far.since))
    }
}

impl InvariantMonitor {
    /// Limits the age of each finding to the time for which it has been found. A link that is
    /// silent only between two checks changes the reports about it, but not the state that is seen
    /// here.
    fn lasting(&mut self, at: u64, mut found: Vec<Finding>) -> Vec<Finding> {
        let before = std::mem::take(&mut self.wrong);
        for (age, what) in &mut found {
            let since = before.get(what).copied().unwrap_or(at);
            *age = (*age).min(at - since);
            self.wrong.insert(what.clone(), since);
        }
        found
    }

    /// Beliefs of the node on `host`.
    fn view(&mut self, at: u64, host: usize, hosts: usize, node: &Node) -> View {
        let swarm = node.overlay();
        let index = |node: NodeId| usize::from(node.0).wrapping_sub(1);
        let mut view = View::default();
        for other in (0..hosts).filter(|other| *other != host) {
            let id = node_id(other);
            if let Some(incarnation) = swarm.known_incarnation(id) {
                let known = self.known.entry((host, other)).or_insert((incarnation, at));
                if known.0 != incarnation {
                    *known = (incarnation, at);
                }
                view.known.insert(other, *known);
            } else {
                self.known.remove(&(host, other));
            }
            let link = swarm.links().get(id);
            let (is_open, is_usable) =
                link.map_or((false, false), |link| (link.is_open(), link.is_usable()));
            let session = link.map_or(0, |link| link.session);
            let now = (LinkState { is_open, is_usable, since: at }, session);
            let (own, of) = self.links.entry((host, other)).or_insert(now);
            if (own.is_open, own.is_usable, *of) != (is_open, is_usable, session) {
                (*own, *of) = now;
            }
            view.links.insert(other, *own);
            if let Some(report) = swarm.report(id) {
                let up = report.links.iter().map(|link| (index(link.to), link.is_up)).collect();
                view.reports.insert(other, ((report.incarnation, report.boot), up));
            }
            if swarm.path(id).is_some() {
                self.lost.remove(&(host, other));
            } else {
                view.lost.insert(other, *self.lost.entry((host, other)).or_insert(at));
            }
            if swarm.verdict(id) == Verdict::Dead {
                view.dead.push(other);
            }
        }
        for (to, choice) in swarm.choices() {
            view.changes.insert(index(to), choice.changes);
            if let Some(path) = &choice.path {
                view.paths.insert(index(to), path.iter().copied().map(index).collect());
            }
        }
        view
    }
}

#[cfg(test)]
mod tests {
    use swarmmq_engine::node::bug::Bugs;

    use super::*;
    use crate::{plan::Plan, swarm::Phase};

    /// A cluster of three that has run for some seconds.
    fn grown(seconds: u64) -> Swarm {
        let plan = Plan { datagram_loss_permille: 0, ..Plan::new(12, Bugs::NONE).with_hosts(3) };
        let mut swarm = Swarm::new(plan, false);
        pass(&mut swarm, seconds);
        swarm
    }

    /// Runs all events for some seconds, without clients.
    fn pass(swarm: &mut Swarm, seconds: u64) {
        let until = swarm.at + seconds * SECOND;
        while swarm.at < until {
            let (at, event) = swarm.queue.pop().expect("nodes wake up again and again");
            swarm.at = at;
            swarm.handle_event(event);
            swarm.phase = Phase::Setup;
        }
    }

    #[test]
    fn an_undisturbed_cluster_has_no_violations() {
        let mut swarm = grown(20);
        let cluster = swarm.observe();
        assert_eq!(cluster.clean.len(), 6);
        assert!(
            cluster.clean.values().all(|since| *since + 10 * SECOND < swarm.at),
            "{:?}",
            cluster.clean
        );
        assert!(
            cluster
                .running()
                .all(|(_, seen)| seen.view.paths.len() == 2 && seen.view.reports.len() == 2)
        );
        assert!(swarm.history.violations.is_empty(), "{:?}", swarm.history.violations);
    }

    #[test]
    fn disturbances_are_noticed_and_lasting_wrong_beliefs_are_violations() {
        let mut swarm = grown(20);
        swarm.open_hole(0, 1, 3 * SECOND);
        assert_eq!(swarm.observe().clean.get(&(0, 1)), None);
        pass(&mut swarm, 8);
        assert!(swarm.observe().clean.contains_key(&(0, 1)));
        swarm.pause(2, 5 * SECOND);
        assert_eq!(swarm.observe().hosts[2].awake, None);
        pass(&mut swarm, 10);
        assert!(swarm.history.violations.is_empty(), "{:?}", swarm.history.violations);
        // All datagrams are lost, which is no excuse: no node receives the reports of the next
        // process on host 3.
        swarm.plan.datagram_loss_permille = 1000;
        swarm.kill_for(2, SECOND / 10);
        pass(&mut swarm, 15);
        let checkers: Vec<&str> =
            swarm.history.violations.iter().map(|violation| violation.checker).collect();
        assert!(checkers.contains(&"link_state"), "{:?}", swarm.history.violations);
    }
}
