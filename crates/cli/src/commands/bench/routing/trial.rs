//! One measurement: a new cluster, one situation, one order, static or adaptive.
//!
//! Both kinds of cluster are static until the leaders are where the hash puts them. Then the fault,
//! the load and, for the adaptive one, its settings begin together.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, ScopedJoinHandle},
    time::{Duration, Instant},
};

use swarmmq_admin::placement::{Goal, PlacementReport};
use swarmmq_client::{AdminRequest, SwarmMq};
use swarmmq_protocol::{
    id::{NodeId, ShardId, Zone},
    order::Order,
};

use super::{
    super::{Plan, Run, Shared, carry_out, random},
    cpu_limit::{CHECK_PAUSE, CpuLimit},
    network::Network,
    results::{Measured, Moved, Sample, Start},
    situation::{Load, NODES, Situation},
};
use crate::support::{
    addresses,
    local_cluster::{self, Cluster, Make, Temporary},
    output::{Failure, Outcomes},
    placement,
};

const STATIC: [(&str, &str); 2] =
    [("routing.policy", "static-hash"), ("placement.planner", "false")];
/// The defaults of every cluster.
const ADAPTIVE: [(&str, &str); 2] =
    [("routing.policy", "least-cost"), ("placement.planner", "true")];
/// Longest wait until a new cluster has the placement of the hash.
const PLACE_TIME_MAX: Duration = Duration::from_secs(60);
const POLL_PAUSE: Duration = Duration::from_millis(50);
/// Most addresses that are created to find those with the wanted leaders.
const ADDRESSES_MAX: usize = 500;
/// Most unacknowledged messages of a producer. A message that waits for this is late by that time.
const IN_FLIGHT: usize = 1024;

/// What to measure.
#[derive(Clone, Copy)]
pub(super) struct Trial<'a> {
    pub(super) situation: Situation,
    pub(super) order: Order,
    pub(super) is_adaptive: bool,
    /// Time under load and fault before the measured time.
    pub(super) settle: Duration,
    pub(super) duration: Duration,
    pub(super) interrupted: &'a AtomicBool,
}

impl Trial<'_> {
    /// Measures. Leaves no process and no file, also after an error.
    pub(super) fn run(self) -> Outcomes<Measured> {
        let network = Network::start()?;
        let temporary = Temporary::create("bench")?;
        let zones: Vec<Zone> = self.situation.zones().iter().copied().map(zone).collect();
        let make = Make { zones: &zones, is_relayed: true, ..Make::default() };
        let base_port = Some(network.first_port());
        let cluster = local_cluster::up(&temporary.directory, Some(NODES), base_port, &[], make)?;
        let start = cluster.with_client(async |client| self.prepare(client).await)?;
        let pids: BTreeMap<u16, i32> =
            cluster.nodes.iter().filter_map(|node| Some((node.id, node.pid?))).collect();
        network.impose(self.situation, pids.clone());
        let (runs, stopped_percent) = self.load(&cluster, &start.addresses, &pids)?;
        let end = cluster.with_client(placement::report)?;
        let moved = moved(&start, &end);
        let samples: Vec<Sample> = runs.iter().flat_map(samples).collect();
        let reports: Vec<_> = runs.iter().map(|run| &run.report).collect();
        Ok(Measured::new(&samples, self.settle, &reports, (start, moved), stopped_percent))
    }

    fn check_interrupted(self) -> Outcomes<()> {
        if self.interrupted.load(Ordering::Relaxed) {
            let message = "interrupted; all processes and files of the benchmark were removed";
            return Err(Failure::interrupted(false, message));
        }
        Ok(())
    }

    /// Brings a new cluster to the state in which the load begins.
    async fn prepare(self, client: &SwarmMq) -> Outcomes<Start> {
        set(client, &STATIC).await?;
        if let Some(zone) = self.situation.client_zone() {
            set(client, &[("placement.leader_zones", zone)]).await?;
        }
        let report = self.wait_placed(client).await?;
        let leaders: BTreeMap<ShardId, NodeId> =
            report.shards.iter().map(|shard| (shard.id, shard.intended[0])).collect();
        let addresses =
            create_addresses(client, self.situation.load(), self.order, &leaders).await?;
        let start = Start::new(addresses, &self.wait_placed(client).await?);
        if self.is_adaptive {
            set(client, &ADAPTIVE).await?;
        }
        Ok(start)
    }

    /// Waits until every shard has the replicas and the leader that the hash gives it.
    async fn wait_placed(self, client: &SwarmMq) -> Outcomes<PlacementReport> {
        let limit = Instant::now() + PLACE_TIME_MAX;
        let set = |nodes: &[NodeId]| nodes.iter().copied().collect::<BTreeSet<_>>();
        loop {
            self.check_interrupted()?;
            let report = placement::report(client).await?;
            let misplaced = report.shards.iter().find(|shard| {
                shard.goal.is_some()
                    || shard.leader.is_none_or(|leader| shard.intended.first() != Some(&leader))
                    || set(&shard.replicas) != set(&shard.intended)
            });
            let Some(shard) = misplaced else { return Ok(report) };
            if Instant::now() > limit {
                return Err(failure(format!(
                    "shard {} did not reach its place in time",
                    shard.id.0
                )));
            }
            tokio::time::sleep(POLL_PAUSE).await;
        }
    }

    /// Runs the load of each address. The fault lasts until every message has arrived.
    ///
    /// Also returns the percentage of that time for which each node with a CPU limit was stopped.
    fn load(
        self,
        cluster: &Cluster,
        addresses: &BTreeMap<String, Vec<u32>>,
        pids: &BTreeMap<u16, i32>,
    ) -> Outcomes<(Vec<Run>, BTreeMap<u16, u64>)> {
        let mut loads = Vec::new();
        for (number, address) in addresses.keys().enumerate() {
            let mut options = cluster.client_options()?;
            // Otherwise one node would be the gateway of all clients.
            options.servers.rotate_left(number);
            options.zone = self.situation.client_zone().map(zone);
            loads.push((Arc::new(self.plan(address)?), options));
        }
        let shared = Arc::new(Shared::default());
        thread::scope(|scope| {
            let shared = &shared;
            let start =
                |(plan, options)| scope.spawn(move || carry_out(&plan, options, shared, async {}));
            let threads: Vec<_> = loads.into_iter().map(start).collect();
            let stopped =
                self.limit_cpus(pids, || threads.iter().all(ScopedJoinHandle::is_finished));
            shared.stop.store(true, Ordering::Relaxed);
            let join =
                |thread: ScopedJoinHandle<'_, _>| thread.join().expect("a load does not panic");
            let runs: Outcomes<Vec<Run>> = threads.into_iter().map(join).collect();
            self.check_interrupted()?;
            let stopped = stopped.map_err(|error| {
                failure(format!("cannot limit the CPU time of a node: {error}"))
            })?;
            Ok((runs?, stopped))
        })
    }

    fn limit_cpus(
        self,
        pids: &BTreeMap<u16, i32>,
        is_over: impl Fn() -> bool,
    ) -> io::Result<BTreeMap<u16, u64>> {
        let mut limits = Vec::new();
        for (node, pid) in pids {
            if let Some(share) = self.situation.cpu_share(*node) {
                limits.push((*node, CpuLimit::new(*pid, share)?, 0));
            }
        }
        let mut checks = 0;
        while !is_over() && !self.interrupted.load(Ordering::Relaxed) {
            for (_, limit, stopped) in &mut limits {
                limit.enforce()?;
                *stopped += u64::from(limit.is_stopped());
            }
            checks += 1;
            thread::sleep(if limits.is_empty() { POLL_PAUSE } else { CHECK_PAUSE });
        }
        Ok(limits.iter().map(|(node, _, stopped)| (*node, stopped * 100 / checks.max(1))).collect())
    }

    fn plan(self, address: &str) -> Outcomes<Plan> {
        let load = self.situation.load();
        Ok(Plan {
            run: u16::from_be_bytes(random()),
            address: addresses::address(address)?,
            fresh: false,
            order: self.order,
            shards: None,
            producers: 1,
            consumers: 1,
            rate: load.messages_per_s.into(),
            size: load.size_bytes,
            duration: self.settle + self.duration,
            in_flight: IN_FLIGHT,
            samples: true,
            started: OnceLock::new(),
        })
    }
}

/// Creates the addresses of a load, and returns them with their shards.
///
/// Only an address of order `total` has one leader. Those are the first names, each in a shard of
/// its own, with the leaders that the load asks for.
async fn create_addresses(
    client: &SwarmMq,
    load: Load,
    order: Order,
    leaders: &BTreeMap<ShardId, NodeId>,
) -> Outcomes<BTreeMap<String, Vec<u32>>> {
    let nodes = (1..=NODES).map(NodeId);
    let mut wanted: Vec<NodeId> = if load.has_one_leader {
        let busiest = nodes.max_by_key(|node| leaders.values().filter(|it| *it == node).count());
        vec![busiest.expect("there are nodes"); load.addresses]
    } else {
        nodes.collect()
    };
    let mut chosen: BTreeMap<String, Vec<u32>> = BTreeMap::new();
    for number in 0..ADDRESSES_MAX {
        let name = format!("bench.{number}");
        let count = if order == Order::Total { 1 } else { leaders.len() as u32 };
        let shards = placement::create_address(client, &name, order, count).await?;
        let numbers: Vec<u32> = shards.iter().map(|shard| shard.0).collect();
        if order == Order::Total {
            let at = wanted.iter().position(|node| Some(node) == leaders.get(&shards[0]));
            let Some(at) = at.filter(|_| chosen.values().all(|it| *it != numbers)) else {
                continue;
            };
            wanted.swap_remove(at);
        }
        chosen.insert(name, numbers);
        if chosen.len() == load.addresses {
            return Ok(chosen);
        }
    }
    Err(failure(format!("no address has the leader {}", wanted[0].0)))
}

/// The shards with load that another node leads at the end.
fn moved(start: &Start, end: &PlacementReport) -> Vec<Moved> {
    let loaded: BTreeSet<u32> = start.addresses.values().flatten().copied().collect();
    let shards = end.shards.iter().filter(|shard| loaded.contains(&shard.id.0));
    shards
        .map(|shard| Moved {
            shard: shard.id.0,
            from: start.replicas[&shard.id.0][0],
            to: shard.leader.map(|node| node.0),
            goal: shard.goal.map(Goal::name),
        })
        .filter(|moved| moved.to != Some(moved.from))
        .collect()
}

fn samples(run: &Run) -> impl Iterator<Item = Sample> {
    run.published.times().map(|(producer, sequence, due_ns, acknowledged_ns)| Sample {
        due_ns,
        acknowledged_ns,
        delivered_ns: run.delivered.times.get(&(producer, sequence)).copied(),
    })
}

async fn set(client: &SwarmMq, settings: &[(&str, &str)]) -> Outcomes<()> {
    for (name, value) in settings {
        let (name, value) = ((*name).to_owned(), (*value).to_owned());
        client.admin(AdminRequest::SettingSet { name, value }).await?;
    }
    Ok(())
}

fn zone(name: &str) -> Zone {
    Zone::parse(name).expect("follows the rule")
}

fn failure(what: String) -> Failure {
    Failure::new(1, "bench", what, "run it again on a machine that does nothing else")
}
