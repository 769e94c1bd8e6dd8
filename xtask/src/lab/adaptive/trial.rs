//! One measurement: a new cluster, one situation, one order, static or adaptive.
//!
//! Both kinds of cluster are static until the leaders are where the hash puts them. Then the fault,
//! the load and, for the adaptive one, its settings begin together.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use serde_json::json;

use super::{
    results::{Addresses, Measured, Start},
    situation::{Situation, Traffic},
};
use crate::lab::{
    Lab,
    cpu_limit::CpuLimit,
    delay::SlowLinks,
    json::{Fields, Value},
    load::Load,
    net::{CLIENTS, MACHINES},
    nodes::{Nodes, SHARDS},
    samples,
};

const STATIC: [(&str, &str); 2] =
    [("routing.policy", "static-hash"), ("placement.planner", "false")];
/// The defaults of every cluster.
const ADAPTIVE: [(&str, &str); 2] =
    [("routing.policy", "least-cost"), ("placement.planner", "true")];
/// Longest wait until a new cluster has the placement of the hash.
const PLACE_TIME_MAX: Duration = Duration::from_secs(60);
const CHECK_PAUSE: Duration = Duration::from_millis(100);
/// Most addresses that are created to find those with the wanted leaders.
const ADDRESSES_MAX: usize = 500;
/// Most unacknowledged messages of a producer. A message that waits for this is late by that time.
const IN_FLIGHT: usize = 1024;

/// What to measure.
#[derive(Clone, Copy)]
pub(super) struct Trial<'a> {
    pub(super) lab: &'a Lab<'a>,
    pub(super) situation: Situation,
    pub(super) order: &'static str,
    pub(super) is_adaptive: bool,
    /// Time under load and fault before the measured time.
    pub(super) settle_s: u64,
    pub(super) duration_s: u64,
}

impl Trial<'_> {
    /// Measures on a new cluster.
    pub(super) fn run(self) -> Result<Measured, String> {
        let Lab { network, directory, program, .. } = self.lab;
        let zones = Vec::from_iter((1..=MACHINES).filter_map(|node| self.situation.zone(node)));
        let nodes = Nodes::up(network, program, directory.join(self.situation.name()), &zones)?;
        self.measure(&nodes).inspect_err(|_| eprint!("{}", nodes.last_log_lines()))
    }

    /// The fault lasts until every message has arrived.
    fn measure(self, nodes: &Nodes<'_>) -> Result<Measured, String> {
        let (network, start) = (&self.lab.network, self.prepare(nodes)?);
        let links = self.situation.shape().map(|it| SlowLinks::make(network, it)).transpose()?;
        let mut limits = Vec::new();
        for node in 1..=MACHINES {
            if let Some(percent) = self.situation.cpu_percent(node) {
                limits.push((node, CpuLimit::begin(network, nodes.pid(node), percent)?));
            }
        }
        let begin = |(number, address): (u16, &String)| self.load(nodes, address, number);
        let loads: Result<Vec<_>, _> = (0..).zip(start.addresses.keys()).map(begin).collect();
        let mut finished = Vec::new();
        for (load, file) in loads? {
            let (_, report) = load.finish()?;
            let text = fs::read_to_string(&file).map_err(|it| format!("{it} after {report}"))?;
            finished.push((report, samples::parse(&text)?));
        }
        let mut measured = Measured::new(&finished, self.settle_s, start)?;
        measured.moved = moved(&measured.start, &nodes.request("placement ls")?);
        for (node, limit) in limits {
            measured.throttled_percent.insert(node, limit.end()?);
        }
        if links.map(|links| links.end(network)).transpose()? == Some(0) {
            return Err("the fault had no effect: no packet took the slow links".into());
        }
        Ok(measured)
    }

    /// Brings a new cluster to the state in which the load begins.
    fn prepare(self, nodes: &Nodes<'_>) -> Result<Start, String> {
        let set = |all: [(&str, &str); 2]| all.into_iter().try_for_each(|it| nodes.set(it.0, it.1));
        set(STATIC)?;
        if let Some(zone) = self.situation.zone(CLIENTS) {
            nodes.set("placement.leader_zones", zone)?;
        }
        let leaders = wait_placed(nodes)?.iter().map(|(shard, on)| (*shard, on[0])).collect();
        let addresses = create_addresses(nodes, self.situation.traffic(), self.order, &leaders)?;
        let start = Start { addresses, replicas: wait_placed(nodes)? };
        if self.is_adaptive {
            set(ADAPTIVE)?;
        }
        Ok(start)
    }

    /// Starts the load of an address, and returns it with the file of its samples.
    fn load(
        self,
        nodes: &Nodes<'_>,
        address: &str,
        number: u16,
    ) -> Result<(Load, PathBuf), String> {
        let Traffic { messages_per_s, size_bytes, .. } = self.situation.traffic();
        let (order, seconds) = (self.order, self.settle_s + self.duration_s);
        let words = format!(
            "bench e2e --address {address} --order {order} --rate {messages_per_s} \
             --size {size_bytes} --duration {seconds} --in-flight {IN_FLIGHT} --samples"
        );
        // Otherwise one node would be the gateway of all clients.
        let servers = (0..MACHINES).map(|at| (number + at) % MACHINES + 1);
        let (mut command, file) = (nodes.client(CLIENTS, servers), nodes.directory().join(address));
        command.args(words.split(' ')).arg(&file);
        command.env("SWARMMQ_ZONE", self.situation.zone(CLIENTS).unwrap_or_default());
        Ok((Load::start(command)?, file))
    }
}

/// Waits until every shard has the replicas and the leader that the hash gives it. Returns the
/// nodes of each shard, its leader first.
fn wait_placed(nodes: &Nodes<'_>) -> Result<BTreeMap<u64, Vec<u64>>, String> {
    let limit = Instant::now() + PLACE_TIME_MAX;
    let is_placed = |shard: &Value| {
        let set = |field| BTreeSet::from_iter(numbers(shard, field));
        shard["goal"].is_null()
            && shard["leader"].is_u64()
            && shard["leader"] == shard["intended"][0]
            && set("replicas") == set("intended")
    };
    loop {
        let report = nodes.request("placement ls")?;
        let shards = report.items("shards");
        match shards.iter().find(|shard| !is_placed(shard)) {
            None => return Ok(shards.iter().map(|it| (id(it), numbers(it, "intended"))).collect()),
            Some(shard) if Instant::now() > limit => {
                return Err(format!("a shard did not reach its place in time: {shard}"));
            }
            Some(_) => std::thread::sleep(CHECK_PAUSE),
        }
    }
}

/// Creates the addresses of a load, and returns them with their shards.
///
/// Addresses of order `key` and `none` get all shards. Those of order `total` are the first names,
/// each in a shard of its own, with the leaders that the load asks for.
fn create_addresses(
    nodes: &Nodes<'_>,
    traffic: Traffic,
    order: &str,
    leaders: &BTreeMap<u64, u64>,
) -> Result<Addresses, String> {
    let all = 1..=u64::from(MACHINES);
    let mut wanted: Vec<u64> = if traffic.has_one_leader {
        let busiest = all.max_by_key(|node| leaders.values().filter(|it| *it == node).count());
        vec![busiest.expect("there are nodes"); traffic.addresses]
    } else {
        all.collect()
    };
    let spread = if order == "total" { String::new() } else { format!(" --shards {SHARDS}") };
    let mut chosen = Addresses::new();
    for number in 0..ADDRESSES_MAX {
        let name = format!("bench.{number}");
        nodes.request(&format!("address create {name} --order {order}{spread}"))?;
        let info = nodes.request(&format!("address info {name}"))?;
        let shards = Vec::from_iter(info.items("shards").iter().map(id));
        if order == "total" {
            let leader = shards.first().and_then(|shard| leaders.get(shard));
            let at = wanted.iter().position(|node| Some(node) == leader);
            let Some(at) = at.filter(|_| chosen.values().all(|it| *it != shards)) else { continue };
            wanted.swap_remove(at);
        }
        chosen.insert(name, shards);
        if chosen.len() == traffic.addresses {
            return Ok(chosen);
        }
    }
    Err(format!("no address has the leader {}", wanted[0]))
}

/// The shards with load that another node leads in `end`, each with the goal of the planner's last
/// move, if there was one.
fn moved(start: &Start, end: &Value) -> Vec<Value> {
    let loaded: BTreeSet<u64> = start.addresses.values().flatten().copied().collect();
    let shards = end.items("shards").iter().filter(|shard| loaded.contains(&id(shard)));
    let change = |shard: &Value| {
        let (from, to) = (start.replicas[&id(shard)][0], &shard["leader"]);
        (*to != from)
            .then(|| json!({ "shard": id(shard), "from": from, "to": to, "goal": shard["goal"] }))
    };
    shards.filter_map(change).collect()
}

fn id(shard: &Value) -> u64 {
    shard["id"].as_u64().expect("`swarmmq --json` gives every shard its id")
}

fn numbers(value: &Value, field: &str) -> Vec<u64> {
    value.items(field).iter().filter_map(Value::as_u64).collect()
}
