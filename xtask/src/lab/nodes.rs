//! Five node processes, one on each machine of the network, and the commands of their clients.
//!
//! `swarmmq cluster prepare` writes their files, as it does for an operator.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use super::{
    json::{self, Fields, Value},
    load::{Load, Running, get, metric},
    net::{HUB, MACHINES, Network, address, call},
};

/// Ports of every node.
const CLIENT: u16 = 7420;
const ADMIN: u16 = 7423;
/// Shards of a new cluster.
pub(super) const SHARDS: u32 = 16;
/// Replicas per shard in a cluster of this size.
const COPIES: usize = 3;
/// Time limit for anything that a cluster does by itself.
const PATIENCE: Duration = Duration::from_secs(60);
/// Time limit for leadership to reach its preferred nodes. A new cluster starts with arbitrary
/// leaders.
const SPREADING: Duration = Duration::from_secs(10);
/// Time without a new term after which leadership counts as stable. Nodes check it every half
/// second.
const QUIET: Duration = Duration::from_millis(1500);
/// Interval between checks.
const CHECK_PAUSE: Duration = Duration::from_millis(100);

/// The node processes. They end when this is dropped.
pub(super) struct Nodes<'a> {
    network: &'a Network,
    program: &'a Path,
    directory: PathBuf,
    processes: Vec<Running>,
}

/// Sums of metrics over all nodes that answer, at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counters {
    /// Number of route changes.
    pub(super) route_changes: f64,
    /// Number of packets relayed for other nodes.
    pub(super) relayed: f64,
    /// Number of leader terms over all shards.
    pub(super) leader_terms: f64,
}

impl<'a> Nodes<'a> {
    /// Creates keys, configuration and the cluster, starts all nodes, and waits until all replicas
    /// are in sync.
    ///
    /// * `directory`: is created.
    /// * `zones`: of each node, or none at all.
    pub(super) fn up(
        network: &'a Network,
        program: &'a Path,
        directory: PathBuf,
        zones: &[&str],
    ) -> Result<Self, String> {
        let host = |node: u16| match zones.get(usize::from(node) - 1) {
            Some(zone) => format!("{}={zone}", address(node)),
            None => address(node).to_string(),
        };
        let hosts = Vec::from_iter((1..=MACHINES).map(host)).join(",");
        let prepare = ["cluster", "prepare", "--hosts", &hosts, "--data", "data", "--out"];
        call(Command::new(program).args(prepare).arg(&directory))?;
        let mut nodes = Self { network, program, directory, processes: Vec::new() };
        for node in 1..=MACHINES {
            let running = nodes.start(node)?;
            nodes.processes.push(running);
        }
        nodes.settle(PATIENCE)?;
        nodes.spread()?;
        Ok(nodes)
    }

    /// Directory with the files of this cluster.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    fn folder(&self, node: u16) -> PathBuf {
        self.directory.join(format!("node-{node}"))
    }

    fn start(&self, node: u16) -> Result<Running, String> {
        let log = self.folder(node).join("node.log");
        let output = File::create(&log).map_err(|error| format!("{}: {error}", log.display()))?;
        let errors = output.try_clone().map_err(|error| format!("{}: {error}", log.display()))?;
        let mut command = self.network.on(node, self.program);
        command.args(["node", "--config"]).arg(self.folder(node).join("node.toml"));
        command.env_remove("SWARMMQ_KEYRING");
        let child = command.stdout(output).stderr(errors).spawn();
        child.map(Running).map_err(|error| format!("cannot start node {node}: {error}"))
    }

    /// Process id of a node.
    pub(super) fn pid(&self, node: u16) -> u32 {
        // `nsenter` replaces itself with the node, so both are the same process.
        self.processes[usize::from(node) - 1].0.id()
    }

    /// The program on a machine, as root's client of these nodes, with results in JSON.
    pub(super) fn client(&self, machine: u16, servers: impl Iterator<Item = u16>) -> Command {
        let servers = Vec::from_iter(servers.map(|node| format!("{}:{CLIENT}", address(node))));
        let mut command = self.network.on(machine, self.program);
        command.arg("--json").env("SWARMMQ_SERVERS", servers.join(","));
        command.env("SWARMMQ_KEYRING", self.directory.join("operator/client.keyring"));
        command.env_remove("SWARMMQ_CONTEXT");
        command
    }

    /// The result of a command that must succeed. It runs at the bridge, which no fault affects.
    pub(super) fn request(&self, words: &str) -> Result<Value, String> {
        json::last_line(&call(self.client(HUB, 1..=MACHINES).args(words.split(' ')))?)
    }

    /// The status of the cluster, also of one that is not healthy.
    fn status(&self) -> Result<Value, String> {
        let output = self.client(HUB, 1..=MACHINES).arg("status").output();
        let output = output.map_err(|error| format!("status: {error}"))?;
        json::last_line(&String::from_utf8_lossy(&output.stdout))
    }

    /// Waits until all nodes are members, and every shard has a leader and all replicas in sync.
    /// Returns the seconds this took.
    pub(super) fn settle(&self, limit: Duration) -> Result<f64, String> {
        let began = Instant::now();
        loop {
            let missing = missing(&self.status()?);
            match missing {
                None => return Ok(began.elapsed().as_secs_f64()),
                Some(missing) if began.elapsed() > limit => {
                    return Err(format!("after {} s {missing}", limit.as_secs()));
                }
                Some(_) => std::thread::sleep(CHECK_PAUSE),
            }
        }
    }

    /// Waits until every node has a direct route to all others and leadership is stable, up to a
    /// time limit. Later changes would be attributed to the fault.
    fn spread(&self) -> Result<(), String> {
        let began = Instant::now();
        let (mut leader_terms, mut quiet_since) = (0.0, Instant::now());
        loop {
            let status = self.status()?;
            let now = begun(&status);
            if now > leader_terms {
                (leader_terms, quiet_since) = (now, Instant::now());
            }
            let lead = (1..=MACHINES).all(|node| leads(&status, node) > 0);
            let direct = (1..=MACHINES).all(|node| self.sees_all(node));
            match () {
                () if direct && lead && quiet_since.elapsed() > QUIET => return Ok(()),
                () if direct && began.elapsed() > SPREADING => return Ok(()),
                () if began.elapsed() > PATIENCE => {
                    return Err("the nodes have no direct routes to each other".into());
                }
                () => std::thread::sleep(CHECK_PAUSE),
            }
        }
    }

    fn sees_all(&self, node: u16) -> bool {
        let mut others = (1..=MACHINES).filter(|other| *other != node);
        others.all(|other| self.hops(node, other) == Ok(1.0))
    }

    /// The node without clients that leads the most shards.
    pub(super) fn busiest(&self) -> Result<u16, String> {
        let status = self.status()?;
        Ok((3..=MACHINES)
            .max_by_key(|node| leads(&status, *node))
            .expect("the lab has more than two machines"))
    }

    /// Reads the metrics of all nodes.
    pub(super) fn counters(&self) -> Result<Counters, String> {
        let mut counters = Counters::default();
        for node in 1..=MACHINES {
            let text = self.metrics(node)?;
            let count = |name| {
                metric(&text, name).ok_or_else(|| format!("node {node} has no metric {name}"))
            };
            counters.route_changes += count("swarmmq_route_changes_total")?;
            counters.relayed += count("swarmmq_packets_relayed_total")?;
        }
        counters.leader_terms = begun(&self.status()?);
        Ok(counters)
    }

    /// Number of links on the route from one node to another. 0: there is no route.
    pub(super) fn hops(&self, from: u16, to: u16) -> Result<f64, String> {
        let name = format!("swarmmq_route_hops{{node=\"{to}\"}}");
        let text = self.metrics(from)?;
        let line = text.lines().find_map(|line| line.strip_prefix(&name)?.trim().parse().ok());
        line.ok_or_else(|| format!("node {from} reports no route to node {to}"))
    }

    /// Waits until two nodes reach each other over one link. Returns the seconds this took, rounded
    /// up by at most one second.
    pub(super) fn wait_direct(&self, pair: [u16; 2], limit: Duration) -> Result<f64, String> {
        let began = Instant::now();
        let [a, b] = pair;
        while self.hops(a, b) != Ok(1.0) || self.hops(b, a) != Ok(1.0) {
            if began.elapsed() > limit {
                return Err(format!(
                    "nodes {pair:?} do not use a direct route {} s after the fault",
                    limit.as_secs()
                ));
            }
            std::thread::sleep(CHECK_PAUSE);
        }
        Ok(began.elapsed().as_secs_f64())
    }

    fn metrics(&self, node: u16) -> Result<String, String> {
        let at = format!("{}:{ADMIN}", address(node));
        let token = fs::read_to_string(self.folder(node).join("metrics.token"));
        let token = token.map_err(|error| format!("the token of node {node}: {error}"))?;
        get(&at, "/metrics", token.trim()).ok_or_else(|| format!("node {node} serves no metrics"))
    }

    /// Changes a cluster setting.
    pub(super) fn set(&self, name: &str, value: &str) -> Result<(), String> {
        self.request(&format!("settings set {name}={value}")).map(drop)
    }

    /// Starts a load on the machine of a node and through that node, for `seconds`.
    ///
    /// * `order`: `key`, or `none`, with which any of the 16 shards can store a message.
    /// * `more`: further options of `bench e2e`.
    pub(super) fn load(
        &self,
        node: u16,
        rate: u32,
        seconds: u64,
        order: &str,
        more: &[&str],
    ) -> Result<Load, String> {
        let words = format!(
            "bench e2e --producers 2 --consumers 2 --size 256 --order {order} --shards {SHARDS} \
             --rate {rate} --duration {seconds}"
        );
        let mut command = self.client(node, node..=node);
        command.args(words.split(' ')).args(more);
        Load::start(command)
    }

    /// The last log lines of every node, for finding the cause of a failure.
    pub(super) fn last_log_lines(&self) -> String {
        let mut text = String::new();
        for node in 1..=MACHINES {
            let log = fs::read_to_string(self.folder(node).join("node.log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            for line in &lines[lines.len().saturating_sub(12)..] {
                text.push_str(&format!("    node {node}: {line}\n"));
            }
        }
        text
    }
}

impl Drop for Nodes<'_> {
    fn drop(&mut self) {
        self.processes.clear();
        if let (Some(kept), Some(name)) =
            (std::env::var_os("SWARMMQ_KEEP_HISTORY"), self.directory.file_name())
        {
            let (from, to) =
                (self.directory.join("node-1/data/journal"), Path::new(&kept).join(name));
            if let Err(error) = super::net::call(Command::new("cp").arg("-rT").args([from, to])) {
                eprintln!("{error}");
            }
        }
        // Each fault has its own directory. If removing it fails, the cleaner does it at the end.
        if let Err(error) = fs::remove_dir_all(&self.directory) {
            eprintln!("{}: {error}", self.directory.display());
        }
    }
}

fn shards(status: &Value) -> &[Value] {
    status.items("shards")
}

/// Number of shards that a node leads.
fn leads(status: &Value, node: u16) -> usize {
    let leader = |shard: &&Value| shard.number("leader") == Ok(f64::from(node));
    shards(status).iter().filter(leader).count()
}

/// Sum of the leader terms of all shards.
fn begun(status: &Value) -> f64 {
    shards(status).iter().filter_map(|shard| shard.number("term").ok()).sum()
}

/// Why a cluster is not fully healthy.
fn missing(status: &Value) -> Option<String> {
    let members = status.items("nodes").len();
    if members != usize::from(MACHINES) {
        return Some(format!("the cluster has {members} members"));
    }
    let copies = |shard: &&Value| shard.items("in_sync").len() < COPIES;
    if let Some(shard) = shards(status).iter().find(copies) {
        return Some(format!("a shard lacks replicas: {shard:?}"));
    }
    (status.at("healthy") != Some(&Value::Bool(true)))
        .then(|| format!("the cluster is not healthy: {status:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(healthy: bool, members: usize, in_sync: &str) -> Value {
        let nodes = vec!["{\"id\":1}"; members].join(",");
        json::parse(&format!(
            "{{\"healthy\":{healthy},\"nodes\":[{nodes}],\"shards\":[{{\"id\":0,\"leader\":4,\"term\":2,\"in_sync\":[{in_sync}]}}]}}"
        ))
        .unwrap()
    }

    #[test]
    fn a_cluster_is_healthy_with_all_members_and_replicas() {
        assert_eq!(missing(&status(true, 5, "1,2,3")), None);
        assert!(missing(&status(true, 4, "1,2,3")).unwrap().contains("4 members"));
        assert!(missing(&status(true, 5, "1,2")).unwrap().contains("replicas"));
        assert!(missing(&status(false, 5, "1,2,3")).unwrap().contains("not healthy"));
        assert_eq!((leads(&status(true, 5, ""), 4), leads(&status(true, 5, ""), 1)), (1, 0));
    }
}
