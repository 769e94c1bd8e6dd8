//! Tries out what `status` and `node ok-to-stop` say after random compound failures (promise P8).
//!
//! A seed is its own copy: its story is run again for each claim. A shard serves if it confirms a
//! request of a new client at any node.

use std::collections::BTreeSet;

use swarmmq_admin::{
    request::AdminRequest,
    status::{ClusterState, Problem, ProblemKind, Severity, StatusReport},
};
use swarmmq_engine::node::Input;
use swarmmq_protocol::{
    id::{Address, NodeId, ShardId, Term},
    order::Order,
};

use super::{
    Swarm,
    host::{Arrival, node_id},
    links::pair,
};
use crate::{
    client::{Role, operator::Operator},
    clock::{Clock, MILLISECOND, SECOND},
    history::PublishOutcome,
    plan::{NEVER, Plan},
};

/// Time that the nodes get to notice the last failure. One that hears few others is four times as
/// patient as usual, because the fault may be its own.
const NOTICE_TIME: u64 = 4 * SECOND;
/// Time within which a majority serves again.
const SERVES_WITHIN: u64 = 8 * SECOND;
/// Time within which a problem ends whose advice was followed.
const HEALS_WITHIN: u64 = 60 * SECOND;
/// The producer of the plan.
const PRODUCER: usize = 1;

/// What a seed has tried out.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tried {
    losses: u64,
    zones: u64,
    stops: u64,
    waits: u64,
    removals: u64,
    recoveries: u64,
    repairs: u64,
}

impl Tried {
    /// The counts with their names.
    pub fn situations(self) -> Vec<(&'static str, u64)> {
        vec![
            ("a loss was called harmless", self.losses),
            ("the loss of a zone was called harmless", self.zones),
            ("a node was permitted to stop", self.stops),
            ("the advice was to wait", self.waits),
            ("the advice was to remove a node", self.removals),
            ("the advice was to recover", self.recoveries),
            ("the advice was a repair", self.repairs),
        ]
    }
}

/// A cluster after its failures.
struct Story<'a> {
    swarm: &'a mut Swarm,
    steps: Vec<String>,
}

fn host_of(node: NodeId) -> usize {
    usize::from(node.0) - 1
}

/// The nodes behind `swarmmq COMMAND` in an advice.
fn named(problem: &Problem, command: &str) -> Vec<NodeId> {
    let commands = problem.action.split('`').filter_map(|it| it.strip_prefix("swarmmq "));
    let arguments = commands.filter_map(|it| it.strip_prefix(command)).flat_map(|it| it.split(' '));
    arguments.filter_map(|it| it.parse().ok().map(NodeId)).collect()
}

fn is_wait(problem: &Problem) -> bool {
    problem.action.starts_with("wait")
}

/// A report in a few lines.
fn describe(host: usize, report: &StatusReport) -> String {
    let nodes = report.nodes.iter().map(|it| format!(" {} {}", it.id.0, it.state.text()));
    let shards = report.all_shards().map(|it| {
        format!(" led by {} in {}, {:?} of {:?};", it.leader, it.term.0, it.in_sync, it.replicas)
    });
    let problems = report.problems.iter().map(|it| format!("\n      {}: {}", it.what, it.action));
    let all = String::from_iter(nodes.chain([";".to_owned()]).chain(shards).chain(problems));
    format!("\n    node {}:{all}", host + 1)
}

/// Runs the story of `swarm` and tries out what a random node then says.
pub fn check(swarm: &mut Swarm) -> Tried {
    let (plan, mut tried) = (swarm.plan.clone(), Tried::default());
    let mut story = Story::of(swarm);
    let observer = story.any(Story::is_awake).expect("one is spared");
    let report = story.status(observer);
    let steps = story.steps.join(", ");
    if let Err(lie) = try_out(&plan, &mut story, &report, &mut tried) {
        let said = describe(observer, &report);
        let what = format!("{lie}\n  after {steps}, the claim was{said}");
        swarm.history.violation("survival", what);
    }
    tried
}

fn try_out(
    plan: &Plan,
    story: &mut Story<'_>,
    report: &StatusReport,
    tried: &mut Tried,
) -> Result<(), String> {
    let all = BTreeSet::from_iter(report.all_shards().map(|it| it.id));
    let served = story.served(&all);
    let is_critical = |it: &Problem| it.severity() == Severity::Critical;
    let admits =
        report.state() == ClusterState::Critical || report.problems.iter().any(is_critical);
    if served != all && !admits {
        return Err(format!("only {served:?} serve"));
    }
    // Full disks refuse publishes with or without a loss, and the report says so.
    let has_full_disk = report.problems.iter().any(|it| it.kind == ProblemKind::DiskFull);
    let all = if has_full_disk { served.clone() } else { all };
    let zones = report.zones().into_values().filter(|zone| zone.len() > 1);
    for lost in report.nodes.iter().map(|node| vec![node.id]).chain(zones) {
        let is_healthy = report.state() == ClusterState::Healthy && lost.len() == 1;
        // The loss of nodes that are down already was tried above.
        let is_new = lost.iter().any(|node| story.swarm.hosts[host_of(*node)].is_up());
        if is_healthy || report.survives(&lost) && (is_new || served != all) {
            *(if lost.len() == 1 { &mut tried.losses } else { &mut tried.zones }) += 1;
            on_copy(plan, |copy| copy.lose(&lost, &all, "its loss was called harmless"))?;
        }
    }
    on_copy(plan, |copy| copy.stop_what_may(&served, tried))?;
    for problem in &report.problems {
        let runs = |node: &NodeId| story.swarm.hosts[host_of(*node)].is_up();
        let lost = named(problem, "recover");
        if lost.iter().any(runs) {
            return Err("the advice is to recover without a node that runs".to_owned());
        }
        if !lost.is_empty() {
            tried.recoveries += 1;
            on_copy(plan, |copy| copy.recover(lost))?;
        }
        // That advice is for a machine that is gone.
        for node in named(problem, "node remove").into_iter().filter(|it| !runs(it)) {
            tried.removals += 1;
            on_copy(plan, |copy| copy.remove(node, &served))?;
        }
    }
    story.wait_as_advised(tried)?;
    story.repair_as_advised(report, tried)
}

/// Runs `task` at the moment of the report, in a cluster of its own.
fn on_copy(
    plan: &Plan,
    task: impl FnOnce(&mut Story<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let mut swarm = Swarm::new(plan.clone(), false);
    task(&mut Story::of(&mut swarm))?;
    swarm.history.violations.first().map_or(Ok(()), |it| Err(format!("in a copy, {it:?}")))
}

impl<'a> Story<'a> {
    fn of(swarm: &'a mut Swarm) -> Self {
        swarm.set_up();
        let mut story = Self { swarm, steps: Vec::new() };
        let count = story.swarm.chaos.between(1, 7);
        for step in 1..=count {
            story.step();
            let pauses = [0, 100 * MILLISECOND, SECOND, 7 * SECOND];
            let pause = pauses[story.swarm.chaos.below(4) as usize];
            let pause = if step == count { pause.max(NOTICE_TIME) } else { pause };
            story.steps.push(format!("{} ms", pause / MILLISECOND));
            for _ in 0..pause / (100 * MILLISECOND) {
                story.swarm.publish(PRODUCER, 0, None);
                story.swarm.pump(PRODUCER);
                story.swarm.pass(100 * MILLISECOND);
            }
        }
        story
    }

    fn is_awake(&self, host: usize) -> bool {
        self.swarm.hosts[host].is_up() && self.swarm.hosts[host].paused_until <= self.swarm.at
    }

    fn hosts(&self, filter: impl Fn(&Self, usize) -> bool) -> Vec<usize> {
        (0..self.swarm.hosts.len()).filter(|host| filter(self, *host)).collect()
    }

    fn any(&mut self, filter: impl Fn(&Self, usize) -> bool) -> Option<usize> {
        let all = self.hosts(filter);
        all.get(self.swarm.chaos.below(all.len().max(1) as u64) as usize).copied()
    }

    fn status(&self, host: usize) -> StatusReport {
        self.swarm.hosts[host].node.as_ref().expect("it runs").status()
    }

    /// `what`, with what all nodes say now.
    fn lie(&self, what: &str) -> String {
        let all = self.hosts(Self::is_awake).into_iter().map(|it| describe(it, &self.status(it)));
        format!("{what}{}", String::from_iter(all))
    }

    /// One failure that lasts, or one action of an operator.
    fn step(&mut self) {
        let host = self.any(Self::is_awake).expect("one is spared");
        let other = self.any(|it, other| it.is_awake(other) && other != host);
        let down = self.any(|it, host| !it.swarm.hosts[host].is_up());
        let swarm = &mut *self.swarm;
        let mut note = |host: usize, what: &str| self.steps.push(format!("{} {what}", host + 1));
        match (swarm.chaos.below(20), other, down) {
            (0..6, Some(_), _) => {
                note(host, "killed");
                swarm.die(host);
            }
            (6, Some(_), _) => {
                note(host, "frozen");
                swarm.pause(host, NEVER);
            }
            (7, Some(other), _) => {
                note(host, &format!("cut from {}", other + 1));
                swarm.cut_link(pair(host, other), NEVER);
            }
            (8, Some(other), _) => {
                note(host, &format!("not heard by {}", other + 1));
                swarm.open_hole(host, other, NEVER);
            }
            (9, ..) => {
                note(host, "isolated");
                for other in (0..swarm.hosts.len()).filter(|it| *it != host) {
                    swarm.open_hole(host, other, NEVER);
                    swarm.open_hole(other, host, NEVER);
                }
            }
            (10, ..) => {
                note(host, "has a full disk");
                swarm.space(host, false);
            }
            (11, ..) => {
                note(host, "has a failed disk");
                let what = "simulated".to_owned();
                swarm.arrive(host, Arrival::Input(Input::DiskFailed { what }));
            }
            (12, Some(_), _) if swarm.wiped == 0 && swarm.missing_replica().is_none() => {
                note(host, "wiped");
                swarm.wiped += 1;
                swarm.die(host);
                swarm.wipe(host);
                swarm.start(host);
            }
            (12..18, _, Some(down)) => {
                note(down, "started");
                swarm.start(down);
            }
            _ => {
                note(host, "may drain");
                swarm.request_at(host, AdminRequest::NodeDrainIfSafe(node_id(host)));
            }
        }
    }

    /// The shards among `wanted` that confirm a request in time.
    fn served(&mut self, wanted: &BTreeSet<ShardId>) -> BTreeSet<ShardId> {
        let (mut producers, mut operators) = (Vec::new(), Vec::new());
        for host in self.hosts(Self::is_awake) {
            let process = self.swarm.producer_process(Clock::default());
            producers.push(self.swarm.join_at(host, Role::Producer(Box::new(process))));
            let address = Address::parse(&format!("probe.{}", self.swarm.clients.len()));
            let (address, settings) = (address.expect("a good name"), Default::default());
            let create = AdminRequest::AddressCreate { address, order: Order::None, settings };
            operators.push(self.swarm.join_at(host, Role::Operator(Operator::new(vec![create]))));
        }
        let data = wanted.iter().copied().filter(|it| *it != ShardId::CLUSTER);
        let mut unsent =
            Vec::from_iter(data.flat_map(|shard| producers.iter().map(move |it| (*it, shard))));
        let (mut sent, mut served) = (Vec::new(), BTreeSet::new());
        self.swarm.wait(SERVES_WITHIN, |swarm| {
            sent.retain(|(client, (id, shard))| {
                match swarm.history.sent[id].outcome {
                    PublishOutcome::NotReported => return true,
                    PublishOutcome::Stored(_) => _ = served.insert(*shard),
                    _ => unsent.push((*client, *shard)),
                }
                false
            });
            unsent.retain(|(client, shard)| {
                let message = swarm.publish(*client, 0, Some(*shard));
                sent.extend(message.map(|it| (*client, it)));
                message.is_none()
            });
            producers.iter().for_each(|client| swarm.pump(*client));
            if operators.iter().any(|it| swarm.has_succeeded(*it).is_some()) {
                served.insert(ShardId::CLUSTER);
            }
            served.is_superset(wanted)
        });
        served
    }

    /// Kills nodes. `Err`: one of the `wanted` shards then does not serve.
    fn lose(
        &mut self,
        lost: &[NodeId],
        wanted: &BTreeSet<ShardId>,
        why: &str,
    ) -> Result<(), String> {
        for host in self.hosts(|it, host| it.swarm.hosts[host].is_up()) {
            lost.contains(&node_id(host)).then(|| self.swarm.die(host));
        }
        let served = self.served(wanted);
        let lie = || self.lie(&format!("only {served:?} serve without {lost:?}, although {why}"));
        served.is_superset(wanted).then_some(()).ok_or_else(lie)
    }

    /// Requests the stop of all nodes at once, each at another node, and stops those that may.
    fn stop_what_may(
        &mut self,
        served: &BTreeSet<ShardId>,
        tried: &mut Tried,
    ) -> Result<(), String> {
        let (hosts, time) = (self.hosts(Self::is_awake), std::time::Duration::from_secs(60));
        let request = |(host, gateway): (&usize, &usize)| {
            let node = node_id(*host);
            (node, self.swarm.request_at(*gateway, AdminRequest::NodeOkToStop { node, time }))
        };
        let requests = Vec::from_iter(hosts.iter().zip(hosts.iter().rev()).map(request));
        let have_ended =
            |swarm: &mut Swarm| requests.iter().all(|it| swarm.has_succeeded(it.1).is_some());
        self.swarm.wait(2 * SECOND, have_ended);
        let permitted = requests.iter().filter(|it| self.swarm.has_succeeded(it.1) == Some(true));
        let stopped = Vec::from_iter(permitted.map(|(node, _)| *node));
        tried.stops += stopped.len() as u64;
        match stopped.len() {
            0 => Ok(()),
            1 => self.lose(&stopped, served, "it was permitted to stop"),
            _ => Err(format!("{stopped:?} were all permitted to stop")),
        }
    }

    fn remove(&mut self, node: NodeId, served: &BTreeSet<ShardId>) -> Result<(), String> {
        for host in self.hosts(Self::is_awake) {
            self.swarm.request_at(host, AdminRequest::NodeRemove { node });
        }
        self.swarm.pass(SECOND);
        self.lose(&[node], served, "the advice was to remove it")
    }

    /// Repairs everything but the `lost` nodes, and recovers without them.
    fn recover(&mut self, lost: Vec<NodeId>) -> Result<(), String> {
        lost.iter().for_each(|node| self.swarm.hosts[host_of(*node)].gone = true);
        // A recovery gives up the entries that only these nodes had, and uses their indices again.
        self.swarm.digests.retain(|_, (_, host)| !lost.contains(&node_id(*host)));
        self.repair();
        self.swarm.pass(NOTICE_TIME);
        // As the command does, it prefers nodes that know the members.
        let mut survivors = self.hosts(Self::is_awake);
        survivors.sort_by_key(|host| self.status(*host).cluster_shard.term == Term(0));
        let servers = survivors.iter().copied().take(1);
        let servers = servers.map(|host| self.swarm.hosts[host].client_address().to_owned());
        let servers = servers.collect();
        let operator = Operator::new(vec![AdminRequest::RecoveryPlan { lost: lost.clone() }]);
        self.swarm.join(Role::Operator(operator), servers);
        let client = self.swarm.clients.len() - 1;
        if !self.swarm.wait(HEALS_WITHIN, |swarm| swarm.has_succeeded(client).is_some()) {
            let Role::Operator(operator) = &self.swarm.clients[client].role else { unreachable!() };
            return Err(self.lie(&format!("the advised recovery does not end: {operator:?}")));
        }
        let report = self.status(survivors[0]);
        let all = report.all_shards().map(|it| it.id).collect();
        self.lose(&[], &all, "they were recovered as advised")
    }

    /// The problems that a running node has, of those that `filter` selects.
    fn problems(&self, filter: impl Fn(&Problem) -> bool) -> Vec<Problem> {
        let all = self.hosts(Self::is_awake).into_iter().flat_map(|it| self.status(it).problems);
        all.filter(filter).collect()
    }

    /// Lets time pass until no node has a problem that `filter` selects. `Err`: some stay.
    fn outwait(
        &mut self,
        filter: impl Fn(&Problem) -> bool + Copy,
        tried: &mut Tried,
    ) -> Result<(), Vec<Problem>> {
        let (end, before) = (self.swarm.at + HEALS_WITHIN, tried.waits);
        loop {
            let left = self.problems(filter);
            tried.waits = tried.waits.max(before + u64::from(left.iter().any(is_wait)));
            match left {
                left if left.is_empty() => return Ok(()),
                left if self.swarm.at >= end => return Err(left),
                _ => self.swarm.pass(SECOND / 2),
            }
        }
    }

    fn wait_as_advised(&mut self, tried: &mut Tried) -> Result<(), String> {
        let left = self.outwait(is_wait, tried).err();
        left.map_or(Ok(()), |left| Err(self.lie(&format!("waiting leaves {:?}", left[0]))))
    }

    /// Repairs the networks, and all machines that are not gone.
    fn repair(&mut self) {
        self.swarm.repair_cluster();
        self.swarm.pass(NOTICE_TIME / 10);
        for host in self.hosts(|it, host| it.swarm.hosts[host].boot > 0) {
            let has_stopped =
                |it: &Problem| it.kind == ProblemKind::LogStopped && it.node == Some(node_id(host));
            if self.swarm.hosts[host].is_up() && self.status(host).problems.iter().any(has_stopped)
            {
                self.swarm.die(host);
            }
            self.swarm.space(host, true);
            self.swarm.start(host);
        }
    }

    /// After a repair only warnings may stay, and none whose advice is to wait.
    fn repair_as_advised(
        &mut self,
        report: &StatusReport,
        tried: &mut Tried,
    ) -> Result<(), String> {
        tried.repairs += u64::from(!report.problems.is_empty());
        self.repair();
        let must_end = |it: &Problem| it.severity() != Severity::Warning || is_wait(it);
        let left = self.outwait(must_end, tried).err();
        left.map_or(Ok(()), |left| Err(self.lie(&format!("the repair leaves {:?}", left[0]))))
    }
}
